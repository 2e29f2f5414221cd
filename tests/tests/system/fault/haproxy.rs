//! Failover behind HAProxy with its MySQL health check: one of two SQL servers is killed, and clients
//! continue after reconnecting.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rutile_tests::cluster::{Cluster, ClusterSpec, NodeId, Role, sql};
use rutile_tests::tools::env_number;
use rutile_tests::wait::eventually;

use super::load::WriteLoad;

/// A running HAProxy; killed when dropped.
struct Proxy {
    child: Child,
    address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Proxy {
    fn start(servers: &[SocketAddr]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [port] = rutile_tests::ports::free().unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let server_lines = (1..).zip(servers).map(|(i, server)| format!("  server sql-{i} {server} check\n"));
        let config = format!(
            "defaults\n  mode tcp\n  timeout connect 2s\n  timeout client 1h\n  timeout server 1h\n  retries 3\n  option redispatch\n\
             listen mysql\n  bind {address}\n  balance leastconn\n  option mysql-check user haproxy_check\n  \
             default-server inter 300ms fall 2 rise 2 on-marked-down shutdown-sessions\n{}",
            server_lines.collect::<String>()
        );
        let file = dir.path().join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f"]).arg(&file).stdout(Stdio::null()).stderr(Stdio::null());
        Proxy { child: command.spawn().unwrap(), address, _dir: dir }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_behind_haproxy_survive_server_crash() {
    let cluster = Cluster::launch(ClusterSpec { pds: 1, ..ClusterSpec::default() }).await;
    cluster.query("CREATE USER 'haproxy_check'@'%'").await;
    let proxy = Proxy::start(&cluster.sql_addresses());
    eventually("the proxy accepts connections", || async {
        sql::connect(proxy.address, "test").await.is_ok()
    })
    .await;
    let load = WriteLoad::start(&cluster, &[proxy.address], 0).await;
    let servers: Vec<NodeId> = cluster.with_role(Role::Sql).collect();
    for round in 0..env_number("KILLS", 2) as usize {
        let victim = servers[round % servers.len()];
        cluster[victim].kill();
        let took = load.wait_for_progress(Instant::now()).await;
        let failures = load.take_failures();
        println!(
            "server killed behind HAProxy: all clients resumed after {} ms; {} statements failed",
            took.as_millis(),
            failures.len()
        );
        cluster[victim].spawn().unwrap();
        let address = cluster[victim].address;
        eventually("the server is back", || async { sql::connect(address, "").await.is_ok() }).await;
    }
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}
