//! `kill -9` under load: measures the time until writes resume and the errors that clients see.
//!
//! `KILLS=10 cargo test --release --workspace --test system -- fault::kill --nocapture` prints the
//! measurements.

use std::time::{Duration, Instant};

use rutile_tests::cluster::{Cluster, ClusterSpec, NodeId, Role};
use rutile_tests::tools::env_number;
use rutile_tests::wait::eventually;

use super::load::WriteLoad;

fn report_recovery_times(scenario: &str, mut durations: Vec<Duration>, failures: usize) {
    durations.sort();
    let ms = |index: usize| durations[index].as_millis();
    println!(
        "{scenario}: writes resumed after {} / {} / {} ms (min, median, max of {}); {failures} statements failed",
        ms(0),
        ms(durations.len() / 2),
        ms(durations.len() - 1),
        durations.len(),
    );
}

/// Waits until a restarted process accepts connections and every region has three up-to-date replicas.
async fn wait_for_restart(cluster: &Cluster, node: NodeId) {
    // A node opens its SQL port after its other ports.
    for address in std::iter::once(cluster.address(node)).chain(cluster.sql_addresses()) {
        eventually("the process is back", || async {
            assert_eq!(cluster.unexpected_exit(), None);
            tokio::net::TcpStream::connect(address).await.is_ok()
        })
        .await;
    }
    eventually("all stores are up", || async {
        cluster.stores().await.len() == cluster.with_role(Role::Kv).count()
    })
    .await;
    cluster.wait_for_recovery(3).await;
}

/// Kills and restarts a process. Returns the pause of the writes, and the number of failures meanwhile.
async fn kill_and_restart(cluster: &Cluster, load: &WriteLoad, victim: NodeId) -> (Duration, usize) {
    load.take_failures();
    cluster[victim].kill();
    let took = load.wait_for_progress(Instant::now()).await;
    println!("{} killed: {} ms", cluster[victim].name, took.as_millis());
    let failures = load.take_failures();
    failures.iter().for_each(|(w, failure)| println!("writer {w}: {failure}"));
    cluster[victim].spawn().unwrap();
    wait_for_restart(cluster, victim).await;
    (took, failures.len())
}

/// Repeatedly kills and restarts the process that `choose` returns.
async fn kill_repeatedly<F: Future<Output = Option<NodeId>>>(
    scenario: &str,
    cluster: &Cluster,
    load: &WriteLoad,
    choose: impl Fn() -> F,
) {
    let mut durations = vec![];
    let mut failed = 0;
    for _ in 0..env_number("KILLS", 1) {
        let mut victim = None;
        while victim.is_none() {
            eventually("there is a leader", || async { choose().await.is_some() }).await;
            victim = choose().await;
        }
        let (took, failures) = kill_and_restart(cluster, load, victim.expect("found")).await;
        durations.push(took);
        failed += failures;
    }
    report_recovery_times(scenario, durations, failed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_under_load() {
    let cluster = Cluster::launch(ClusterSpec::default()).await;
    let load = WriteLoad::start(&cluster, &cluster.sql_addresses(), 0).await;
    kill_repeatedly("the leader store is killed", &cluster, &load, || cluster.leader_of("test.written"))
        .await;
    kill_repeatedly("the PD leader is killed", &cluster, &load, || cluster.pd_leader()).await;
    let servers: Vec<NodeId> = cluster.with_role(Role::Sql).collect();
    let mut durations = vec![];
    let mut failed = 0;
    for kill in 0..env_number("KILLS", 1) as usize {
        load.rebalance(servers.len()).await;
        load.take_failures();
        let victim = kill % servers.len();
        cluster[servers[victim]].kill();
        durations.push(load.wait_for_progress(Instant::now()).await);
        let failures = load.take_failures();
        let unaffected: Vec<_> = failures.iter().filter(|(w, _)| w % servers.len() != victim).collect();
        assert!(unaffected.is_empty(), "clients of the other server saw errors: {unaffected:?}");
        failed += failures.len();
        cluster[servers[victim]].spawn().unwrap();
        wait_for_restart(&cluster, servers[victim]).await;
    }
    report_recovery_times("a SQL server is killed", durations, failed);
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}

/// Kills each node in turn, while clients on all of them contend for the same rows. The pause includes the
/// wait for the locks of the killed node, which stays down meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_node_under_load() {
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, ..ClusterSpec::default() }).await;
    let load = WriteLoad::start_contended(&cluster).await;
    let nodes: Vec<NodeId> = cluster.with_role(Role::Kv).collect();
    let mut durations = vec![];
    let mut failed = 0;
    for victim in nodes.iter().cycle().take(nodes.len().max(env_number("KILLS", 0) as usize)) {
        load.rebalance(nodes.len()).await;
        let (took, failures) = kill_and_restart(&cluster, &load, *victim).await;
        durations.push(took);
        failed += failures;
    }
    report_recovery_times("each node is killed in turn", durations, failed);
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}
