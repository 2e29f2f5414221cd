//! `kill -9` under load: measures the time until writes resume and the errors that clients see.
//!
//! `KILLS=10 cargo test --release --workspace --test fault -- kill --nocapture` prints the measurements.

use std::time::{Duration, Instant};

use rutile_tests::cluster::{Cluster, NodeId, Plan, Role};
use rutile_tests::tools::setting;
use rutile_tests::wait::eventually;

use super::load::Load;

fn figures(what: &str, mut spans: Vec<Duration>, failures: usize) {
    spans.sort();
    let ms = |at: usize| spans[at].as_millis();
    println!(
        "{what}: writes resumed after {} / {} / {} ms (min, median, max of {}); {failures} statements failed",
        ms(0),
        ms(spans.len() / 2),
        ms(spans.len() - 1),
        spans.len(),
    );
    // The target is 3 s; the limit allows for slow test machines.
    assert!(spans[spans.len() / 2] < Duration::from_secs(10), "{what}: {spans:?}");
}

/// Waits until a restarted process accepts connections and every region has three up-to-date replicas.
async fn is_back(cluster: &Cluster, at: NodeId) {
    let address = cluster[at].address;
    eventually("the process is back", || async {
        assert_eq!(cluster.ended(), None);
        tokio::net::TcpStream::connect(address).await.is_ok()
    })
    .await;
    eventually("all stores are up", || async {
        cluster.stores().await.len() == cluster.of(Role::Kv).count()
    })
    .await;
    cluster.recovers(3).await;
}

/// Repeatedly kills and restarts the process that `choose` returns.
async fn kills<F: Future<Output = Option<NodeId>>>(
    what: &str,
    cluster: &Cluster,
    load: &Load,
    choose: impl Fn() -> F,
) {
    let (mut spans, mut failed) = (vec![], 0);
    for _ in 0..setting("KILLS", 2) {
        let mut victim = None;
        while victim.is_none() {
            eventually("there is a leader", || async { choose().await.is_some() }).await;
            victim = choose().await;
        }
        let victim = victim.expect("found");
        load.take_failures();
        cluster[victim].kill();
        let took = load.goes_on(Instant::now()).await;
        println!("{} killed: {} ms", cluster[victim].name, took.as_millis());
        spans.push(took);
        let failures = load.take_failures();
        failures.iter().for_each(|(w, failure)| println!("writer {w}: {failure}"));
        failed += failures.len();
        cluster[victim].spawn().unwrap();
        is_back(cluster, victim).await;
    }
    figures(what, spans, failed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_under_load() {
    let cluster = Cluster::launch(Plan::default()).await;
    let load = Load::start(&cluster, &cluster.sql_addresses(), 0).await;
    kills("the leader store is killed", &cluster, &load, || cluster.leader_of("test.written")).await;
    kills("the PD leader is killed", &cluster, &load, || cluster.pd_leader()).await;
    let servers: Vec<NodeId> = cluster.of(Role::Sql).collect();
    let (mut spans, mut failed) = (vec![], 0);
    for kill in 0..setting("KILLS", 2) as usize {
        load.spread(servers.len()).await;
        load.take_failures();
        let victim = kill % servers.len();
        cluster[servers[victim]].kill();
        spans.push(load.goes_on(Instant::now()).await);
        let failures = load.take_failures();
        let others: Vec<_> = failures.iter().filter(|(w, _)| w % servers.len() != victim).collect();
        assert!(others.is_empty(), "clients of the other server saw errors: {others:?}");
        failed += failures.len();
        cluster[servers[victim]].spawn().unwrap();
        is_back(&cluster, servers[victim]).await;
    }
    figures("a SQL server is killed", spans, failed);
    load.check(&cluster).await;
    cluster.assert_sound();
}
