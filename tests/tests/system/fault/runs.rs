//! Randomized fault injection under a client workload, and self-tests that the checkers detect anomalies.
//!
//! A run injects at least `FAULTS` faults and continues until `FAULT_SECONDS` have passed:
//!
//! ```text
//! FAULTS=200 FAULT_SECONDS=3600 FAULT_SEED=7 \
//!   cargo test --release --workspace --test system -- clients_see_no_fault --nocapture
//! ```

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rutile_proto::metapb::Store;
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::pdpb::{PutStoreRequest, RequestHeader};
use rutile_tests::cluster::{Cluster, ClusterSpec, NodeId, Role};
use rutile_tests::tools::env_number;
use rutile_tests::wait::eventually;

use super::nemesis::Nemesis;
use super::region_changes::RegionChanges;
use super::workload::Workloads;

/// Small regions, so that splits happen during faults, and short Raft logs, so that lagging stores need
/// snapshots.
const SMALL_REGIONS_CONFIG: &str = "region-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'\n\
    log-gc-interval = '1s'\nlog-gc-keep = 32\nlog-gc-lag-max = 512\n";

fn cluster_spec() -> ClusterSpec {
    ClusterSpec { network: true, devices: true, raft_config: SMALL_REGIONS_CONFIG, ..ClusterSpec::default() }
}

/// Returns `FAULT_SEED` if it is set, otherwise a different seed for each run.
pub(super) fn seed() -> u64 {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |d| d.subsec_nanos());
    env_number("FAULT_SEED", u64::from(clock))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_no_fault() {
    run_with_faults(cluster_spec()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_no_fault_on_nodes() {
    run_with_faults(ClusterSpec { nodes: 3, ..cluster_spec() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_no_fault_beside_schema_changes() {
    let cluster = Cluster::launch(ClusterSpec {
        nodes: 3,
        raft_config: SMALL_REGIONS_CONFIG,
        ..ClusterSpec::default()
    })
    .await;
    let workload = Workloads::start_with_schema_changes(&cluster).await;
    inject_faults_and_check(&cluster, workload).await;
}

async fn run_with_faults(spec: ClusterSpec) {
    let cluster = Cluster::launch(spec).await;
    let workload = Workloads::start(&cluster).await;
    inject_faults_and_check(&cluster, workload).await;
}

async fn inject_faults_and_check(cluster: &Cluster, workload: Workloads) {
    let faults_min = env_number("FAULTS", 5);
    let seed = seed();
    let duration_min = Duration::from_secs(env_number("FAULT_SECONDS", 0));
    println!("FAULT_SEED={seed}");
    let mut nemesis = Nemesis::new(cluster, seed);
    let region_changes = RegionChanges::new(&workload.split_keys);
    let inject_faults = async {
        workload.wait_for_progress().await;
        let start = Instant::now();
        let mut faults = 0;
        while faults < faults_min || start.elapsed() < duration_min {
            faults += 1;
            workload.announce_fault();
            nemesis.inject_and_heal(cluster).await;
            let healed = Instant::now();
            workload.wait_for_progress().await;
            println!("    all clients made progress after {} ms", healed.elapsed().as_millis());
        }
        eventually("regions have changed in every way", || async { region_changes.has_made_all() }).await;
        println!("{faults} faults; region changes: {region_changes}");
    };
    tokio::select! {
        () = inject_faults => {}
        () = region_changes.run(cluster, seed) => {}
    }
    cluster.wait_for_recovery(3).await;
    let violations = workload.check().await;
    assert!(violations.is_empty(), "FAULT_SEED={seed}: {violations:#?}");
    cluster.assert_no_crashes();
}

fn assert_found(violations: &[String], expected: &str) {
    assert!(
        violations.iter().any(|text| text.contains(expected)),
        "not found: {expected}, but {violations:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkers_detect_weakened_workloads() {
    let cluster = Cluster::launch(ClusterSpec { pds: 1, stores: 1, ..ClusterSpec::default() }).await;
    let workload = Workloads::start_weakened(&cluster).await;
    // Some violations need a race between two clients.
    for _ in 0..25 {
        workload.wait_for_progress().await;
    }
    let violations = workload.check().await;
    for expected in [
        "a reader saw the total",
        "increments are lost",
        "increments were not acknowledged",
        "acknowledged rows are lost",
        "dependency cycle",
        "range mutex: tickets were issued twice",
        "key mutex: tickets were issued twice",
        "named mutex: tickets were issued twice",
        "jobs were done more than once",
        "non-linearizable history",
    ] {
        assert_found(&violations, expected);
    }
}

/// Makes PD forget the generations of the stopped stores, so that old copies of their directories go
/// unnoticed.
async fn forget_generations(cluster: &Cluster) {
    let client = cluster.client().await;
    let mut pd = PdClient::connect(rutile_net::endpoint(&cluster.pd_endpoints()[0]).unwrap()).await.unwrap();
    for store in client.pd().all_stores().await.unwrap() {
        let header = Some(RequestHeader { cluster_id: client.cluster_id().get(), ..Default::default() });
        let store = Some(Store { log_generation: 0, ..store });
        pd.put_store(PutStoreRequest { header, store }).await.unwrap();
    }
}

/// Simulates disks that ignore fsync: after a power failure, two stores revert to an earlier state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkers_detect_lost_synced_writes() {
    let cluster = Cluster::launch(ClusterSpec { pds: 1, ..ClusterSpec::default() }).await;
    // The other workloads could stall: a named lock may revert to a holder that has long released it.
    let workload = Workloads::start_only(&cluster, &["transfers", "inserts"]).await;
    workload.wait_for_progress().await;
    let victims: Vec<NodeId> = cluster.with_role(Role::Kv).take(2).collect();
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        drop(std::fs::remove_dir_all(to));
        let copied = std::process::Command::new("cp").arg("-a").args([from, to]).status();
        assert!(copied.expect("cp runs").success());
    };
    let stash = |node: NodeId| cluster.data_dir(node).with_extension("stash");
    let kill_stores = || cluster.with_role(Role::Kv).for_each(|node| cluster[node].kill());
    kill_stores();
    victims.iter().for_each(|node| copy(&cluster.data_dir(*node), &stash(*node)));
    cluster.heal().await;
    workload.wait_for_progress().await;
    kill_stores();
    victims.iter().for_each(|node| copy(&stash(*node), &cluster.data_dir(*node)));
    forget_generations(&cluster).await;
    // The intact store stays down. It would either repair the other two or, once their committed logs differ
    // from its own, stall a region for good.
    victims.iter().for_each(|node| cluster[*node].spawn().unwrap());
    workload.wait_for_progress().await;
    let violations = workload.check().await;
    assert_found(&violations, "acknowledged");
}
