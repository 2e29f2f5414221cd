//! A node that has restarted but cannot catch up is unready, is reported, and keeps the others from being
//! stopped.

use std::net::SocketAddr;

use rutile_health::checks;
use rutile_net::http;
use rutile_tests::cluster::{Cluster, ClusterSpec, NodeId, Role};
use rutile_tests::devices::Devices;
use rutile_tests::wait::{eventually, wait_until};

/// Returns whether the state that `/ready` and `/status` report is `state`.
async fn has_state(status: SocketAddr, state: &str) -> bool {
    http::call(&status.to_string(), "GET", "/status", None).await.is_ok_and(|status| status["state"] == state)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_is_ready_once_it_has_caught_up() {
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, devices: true, ..ClusterSpec::default() }).await;
    let nodes: Vec<NodeId> = cluster.with_role(Role::Kv).collect();
    let healthy = nodes[0];
    let lagging = nodes[2];
    let status = cluster.status_address(lagging);
    let store = cluster.address(lagging);
    let can_stop = |node: NodeId| cluster.ctl(&["node", "can-stop", &cluster[node].address.to_string()]);
    // A transfer to the lagging store would hold up writes until it times out.
    for scheduler in ["balance-leader", "leader-affinity"] {
        wait_until("the scheduler is off", || cluster.ctl(&["scheduler", "off", scheduler]).map(|_| true))
            .unwrap();
    }

    // The SQL servers keep writing their leases, which its store now misses. Its own node must not relay to
    // it either.
    cluster[lagging].kill();
    for node in &nodes {
        cluster[*node].set_devices(&Devices { muted_ports: vec![store.port()], ..Devices::default() });
    }
    cluster[lagging].spawn().unwrap();
    eventually("the node is catching up", || has_state(status, checks::CATCHING_UP.name)).await;
    eventually("doctor names the cause", || async {
        // Doctor runs while the other command blocks.
        let (findings, verdict) = tokio::join!(cluster.doctor(), async { can_stop(healthy) });
        assert!(verdict.is_err(), "{verdict:?}");
        [checks::REPLICAS_BEHIND, checks::LINK_BROKEN, checks::NO_REDUNDANCY].iter().all(|expected| {
            findings
                .iter()
                .any(|(check, message)| check == expected.name && message.contains(&store.to_string()))
        })
    })
    .await;

    cluster.heal().await;
    eventually("the node is ready", || has_state(status, "ready")).await;
    wait_until("another node can be stopped", || can_stop(healthy).map(|_| true)).unwrap();
    cluster.assert_no_crashes();
}
