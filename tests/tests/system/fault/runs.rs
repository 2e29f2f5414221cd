//! Randomized fault injection under a client workload, and self-tests that the checkers detect anomalies.
//!
//! A run injects at least `FAULTS` faults and continues until `FAULT_SECONDS` have passed:
//! `FAULTS=200 FAULT_SECONDS=3600 FAULT_SEED=7 cargo test --release --workspace --test fault -- clients_see
//! --nocapture`

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rutile_tests::cluster::{Cluster, NodeId, Plan, Role};
use rutile_tests::tools::setting;

use super::nemesis::{Fault, Nemesis};
use super::workload::{Mistake, Work};

/// Small regions, so that splits happen during faults, and short Raft logs, so that lagging stores need
/// snapshots.
const SMALL: &str = "region-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'\n\
    log-gc-interval = '1s'\nlog-gc-keep = 32\nlog-gc-lag-max = 512\n";

fn plan() -> Plan {
    Plan { network: true, slow_disks: true, raft_config: SMALL, ..Plan::default() }
}

/// Returns `FAULT_SEED` if it is set, otherwise a different seed for each run.
fn seed() -> u64 {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |d| d.subsec_nanos());
    setting("FAULT_SEED", u64::from(clock))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_no_fault() {
    let (faults, seed) = (setting("FAULTS", 8), seed());
    let longest = Duration::from_secs(setting("FAULT_SECONDS", 0));
    let cluster = Cluster::launch(plan()).await;
    let work = Work::start(&cluster, Mistake::None).await;
    println!("FAULT_SEED={seed}");
    let mut nemesis = Nemesis::new(&cluster, seed);
    work.goes_on().await;
    let begun = Instant::now();
    let mut fault = 0;
    while fault < faults || begun.elapsed() < longest {
        fault += 1;
        nemesis.strike(&cluster).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        // In long runs, check periodically that the cluster recovers.
        if fault % 8 == 0 {
            work.goes_on().await;
        }
    }
    cluster.heal().await;
    let healed = Instant::now();
    work.goes_on().await;
    println!("all clients resumed {} ms after the last of {fault} faults", healed.elapsed().as_millis());
    cluster.recovers(3).await;
    let wrong = work.check().await;
    assert!(wrong.is_empty(), "FAULT_SEED={seed}: {wrong:#?}");
    cluster.assert_sound();
}

/// Runs the workload with an injected bug and returns the violations found.
async fn found(mistake: Mistake, faults: &[Fault]) -> Vec<String> {
    let cluster = Cluster::launch(Plan { pds: 1, raft_config: SMALL, ..Plan::default() }).await;
    let work = Work::start(&cluster, mistake).await;
    let mut nemesis = Nemesis::new(&cluster, 1).only(faults);
    for _ in faults {
        nemesis.strike(&cluster).await;
        work.goes_on().await;
    }
    // Run long enough to trigger the bug.
    for _ in 0..5 {
        work.goes_on().await;
    }
    work.check().await
}

fn assert_found(wrong: &[String], what: &str) {
    assert!(wrong.iter().any(|text| text.contains(what)), "not found: {what}, but {wrong:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checks_find_mistakes_of_clients() {
    let wrong = found(Mistake::TornTransfers, &[]).await;
    assert_found(&wrong, "a reader saw the total");
    let wrong = found(Mistake::StaleReads, &[]).await;
    assert_found(&wrong, "non-linearizable history");
    let wrong = found(Mistake::EarlyAcknowledgement, &[Fault::KillSql, Fault::KillSql]).await;
    assert_found(&wrong, "acknowledged rows are lost");
}

/// Simulates disks that ignore fsync: after a power failure, two stores revert to an earlier state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checks_find_disks_that_lose_what_was_synced() {
    let cluster = Cluster::launch(Plan { pds: 1, ..Plan::default() }).await;
    let work = Work::start(&cluster, Mistake::None).await;
    work.goes_on().await;
    let victims: Vec<NodeId> = cluster.of(Role::Kv).take(2).collect();
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        drop(std::fs::remove_dir_all(to));
        let copied = std::process::Command::new("cp").arg("-a").args([from, to]).status();
        assert!(copied.expect("cp runs").success());
    };
    let stash = |at: NodeId| cluster.data(at).with_extension("stash");
    let kill_stores = || cluster.of(Role::Kv).for_each(|at| cluster[at].kill());
    kill_stores();
    victims.iter().for_each(|at| copy(&cluster.data(*at), &stash(*at)));
    cluster.heal().await;
    work.goes_on().await;
    kill_stores();
    victims.iter().for_each(|at| copy(&stash(*at), &cluster.data(*at)));
    // Keep the intact store down; otherwise it would become leader and repair the other two.
    let third = cluster.of(Role::Kv).nth(2).expect("three stores");
    victims.iter().for_each(|at| cluster[*at].spawn().unwrap());
    work.goes_on().await;
    cluster[third].spawn().unwrap();
    let wrong = work.check().await;
    assert_found(&wrong, "acknowledged");
}
