//! Adds and then removes a store or a node under write load. Clients see no errors and no region is ever
//! under-replicated.

use std::collections::BTreeMap;
use std::time::Instant;

use rutile_tests::cluster::{Cluster, ClusterSpec};
use rutile_tests::tools::env_number;
use rutile_tests::wait::eventually;

use super::load::WriteLoad;

const SMALL_REGIONS_CONFIG: &str =
    "region-size-max = '192KiB'\nregion-split-size = '96KiB'\nsplit-check-diff = '32KiB'\n";
/// Size of a row.
const ROW_BYTES: usize = 2000;

/// Returns whether every count is within 10% of the average, or within 1 of it.
fn is_balanced(counts: impl Iterator<Item = i64> + Clone) -> bool {
    let average = counts.clone().sum::<i64>() as f64 / counts.clone().count() as f64;
    counts.into_iter().all(|count| (count as f64 - average).abs() <= (average * 0.1).max(1.0))
}

async fn is_cluster_balanced(cluster: &Cluster, stores: usize) -> bool {
    let counts = cluster.stores().await;
    counts.len() == stores
        && is_balanced(counts.values().map(|c| c.0))
        && is_balanced(counts.values().map(|c| c.1))
}

/// Asserts that every region has at least three voting replicas.
async fn assert_fully_replicated(cluster: &Cluster) {
    for region in cluster.region_infos().await {
        assert!(region.voting.len() >= 3, "a replica is missing: {region:?}");
    }
}

fn print_distribution(label: &str, counts: &BTreeMap<u64, (i64, i64)>, start: Instant) {
    let lines: Vec<String> =
        counts.iter().map(|(id, (l, r))| format!("{id}: {l} leaders, {r} regions")).collect();
    println!("{label} after {:.1} s: {}", start.elapsed().as_secs_f64(), lines.join("; "));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scale_out_and_in_keeps_regions_fully_replicated() {
    let mut cluster =
        Cluster::launch(ClusterSpec { raft_config: SMALL_REGIONS_CONFIG, ..ClusterSpec::default() }).await;
    let load = WriteLoad::start(&cluster, &cluster.sql_addresses(), ROW_BYTES).await;
    let regions = env_number("SCALE_OUT_REGIONS", 40) as usize;
    eventually("there are many regions", || async { cluster.region_infos().await.len() >= regions }).await;
    load.throttle();
    cluster.wait_for_recovery(3).await;

    let start = Instant::now();
    let added = cluster.define_store(|port| port).unwrap();
    cluster[added].spawn().unwrap();
    eventually("four stores are balanced", || async {
        assert_fully_replicated(&cluster).await;
        is_cluster_balanced(&cluster, 4).await
    })
    .await;
    print_distribution("four stores are balanced", &cluster.stores().await, start);

    let id = cluster.store_id(added).await.expect("the store is known");
    let start = Instant::now();
    let output = cluster.ctl_output(&["store", "decommission", &id.to_string()]).unwrap();
    assert!(output.status.success(), "{output:?}");
    eventually("the store is empty", || async {
        assert_fully_replicated(&cluster).await;
        let progress = cluster.ctl_output(&["store", "progress", &id.to_string()]).unwrap();
        String::from_utf8_lossy(&progress.stdout).contains("Tombstone")
    })
    .await;
    cluster[added].kill();
    assert!(cluster.region_infos().await.iter().all(|region| !region.voting.contains(&id)));
    cluster.wait_for_recovery(3).await;
    print_distribution("the fourth store is gone", &cluster.stores().await, start);
    load.wait_for_progress(Instant::now()).await;

    let failures = load.take_failures();
    assert!(failures.is_empty(), "clients saw errors: {failures:?}");
    // Two stores cannot hold three replicas.
    let first = *cluster.stores().await.keys().next().expect("three stores");
    let rejected = cluster.ctl_output(&["store", "decommission", &first.to_string()]).unwrap();
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("cannot leave"), "{rejected:?}");
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_replaced_under_load() {
    let spec = ClusterSpec { nodes: 3, raft_config: SMALL_REGIONS_CONFIG, ..ClusterSpec::default() };
    let mut cluster = Cluster::launch(spec).await;
    // No writer is connected to the third node, which is removed.
    let load = WriteLoad::start(&cluster, &cluster.sql_addresses()[..2], ROW_BYTES).await;
    eventually("there are several regions", || async { cluster.region_infos().await.len() >= 12 }).await;
    load.throttle();
    cluster.wait_for_recovery(3).await;

    let added = cluster.define_node().unwrap();
    cluster[added].spawn().unwrap();
    eventually("every one of four nodes has replicas", || async {
        assert_fully_replicated(&cluster).await;
        let counts = cluster.stores().await;
        counts.len() == 4 && counts.values().all(|(_, regions)| *regions > 0)
    })
    .await;

    let removed = &cluster.nodes[2];
    cluster.ctl(&["node", "remove", &removed.address.to_string()]).unwrap();
    eventually("the removed node exits", || async {
        assert_fully_replicated(&cluster).await;
        removed.unexpected_exit().is_some()
    })
    .await;
    removed.kill();
    eventually("the three remaining nodes vote", || async {
        let nodes = cluster.ctl_table(&["nodes"]);
        nodes.len() == 3 && nodes.iter().all(|columns| columns[4] != "learner")
    })
    .await;
    cluster.wait_for_recovery(3).await;
    let stores = cluster.stores().await;
    for region in cluster.region_infos().await {
        assert!(region.voting.iter().all(|store| stores.contains_key(store)), "{region:?} of {stores:?}");
    }
    load.wait_for_progress(Instant::now()).await;

    let failures = load.take_failures();
    assert!(failures.is_empty(), "clients saw errors: {failures:?}");
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}
