//! Two nodes that cannot reach each other keep serving through the third.

use std::net::SocketAddr;

use mysql_async::prelude::Queryable;
use rutile_health::checks;
use rutile_tests::cluster::{Cluster, ClusterSpec, Role, sql};
use rutile_tests::devices::Devices;
use rutile_tests::wait::eventually;

/// Drops what the node with the index `from` sends on its connections to the node `to`.
fn mute(cluster: &Cluster, from: usize, to: usize) {
    let [pd, store, server] =
        [Role::Pd, Role::Kv, Role::Sql].map(|role| cluster.with_role(role).nth(to).expect("the node exists"));
    let addresses = [cluster.address(pd), cluster.address(store), cluster.status_address(server)];
    let muted_ports = addresses.iter().map(SocketAddr::port).collect();
    cluster.nodes[from].set_devices(&Devices { muted_ports, ..Devices::default() });
}

async fn insert_on(server: SocketAddr) {
    eventually("the node serves", || async move {
        let Ok(mut conn) = sql::connect(server, "test").await else { return false };
        conn.query_drop("INSERT INTO t VALUES (NULL)").await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_link_is_bypassed_and_reported() {
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, devices: true, ..ClusterSpec::default() }).await;
    cluster.query("CREATE TABLE test.t (id BIGINT PRIMARY KEY AUTO_INCREMENT)").await;
    let servers = cluster.sql_addresses();
    let leader = cluster.pd_leader().await;
    let leader = cluster.with_role(Role::Pd).position(|pd| Some(pd) == leader).unwrap_or(0);
    let cut_off = (leader + 1) % 3;
    let relay = (leader + 2) % 3;

    // PD's leader keeps its majority, so the other node gets timestamps only through the relay.
    mute(&cluster, cut_off, leader);
    mute(&cluster, leader, cut_off);
    for node in [cut_off, leader, relay] {
        insert_on(servers[node]).await;
    }
    eventually("doctor names the link", || async {
        cluster.doctor().await.iter().any(|(check, _)| check == checks::LINK_BROKEN.name)
    })
    .await;
    cluster.assert_no_crashes();

    cluster.heal().await;
    cluster.nodes[relay].kill();
    for node in [cut_off, leader] {
        insert_on(servers[node]).await;
    }
}
