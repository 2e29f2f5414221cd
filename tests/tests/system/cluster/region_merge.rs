//! Region merging: only small regions that have not been split recently are merged.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::Rng;
use rutile_client::{Client, TxnOptions};
use rutile_proto::key::KeyRange;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::ServerProcess;
use rutile_tests::wait::wait_until;

/// Time during which no merge may happen. It is long enough for several heartbeats of each region and
/// many PD scheduling rounds.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(5);
const NAMES: [&str; 4] = ["ka", "kb", "kc", "kd"];

/// Returns the number of regions that start at one of [`NAMES`].
fn bounds(cluster: &Cluster) -> Result<usize> {
    let is_named = |start: &str| NAMES.iter().any(|name| start.contains(name));
    Ok(cluster.regions()?.iter().filter(|region| is_named(&region.start)).count())
}

/// Starts a cluster with one region per name.
async fn split_cluster() -> Result<(Cluster, Client)> {
    split(Cluster::with_stores(2)?).await
}

async fn split(cluster: Cluster) -> Result<(Cluster, Client)> {
    let client = Client::connect(&[format!("127.0.0.1:{}", cluster.pds[0].port)]).await?;
    for name in NAMES {
        client.split_region(name.as_bytes()).await?;
    }
    wait_until("the splits are known", || Ok(bounds(&cluster)? == NAMES.len()))?;
    Ok((cluster, client))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_regions_are_not_merged_within_interval() -> Result<()> {
    let (cluster, _) = split_cluster().await?;
    tokio::time::sleep(OBSERVATION_PERIOD).await;
    ensure!(bounds(&cluster)? == NAMES.len(), "{:?}", cluster.regions()?);
    cluster.ctl(&["config", "set", "split-merge-interval", "1s"])?;
    wait_until("the regions are merged", || Ok(bounds(&cluster)? == 0))
}

/// Fills each region with incompressible values.
async fn fill(client: &Client) -> Result<()> {
    for name in NAMES {
        let txn = client.begin(TxnOptions::default()).await?;
        for number in 0..100 {
            let mut value = vec![0; 10_000];
            rand::rng().fill_bytes(&mut value);
            txn.put(format!("{name}{number}").into_bytes(), value)?;
        }
        txn.commit().await?;
    }
    Ok(())
}

/// Allows small regions to merge immediately, and checks that none does.
async fn assert_no_merges(cluster: &Cluster) -> Result<()> {
    // PD learns the sizes from periodic heartbeats.
    tokio::time::sleep(OBSERVATION_PERIOD).await;
    cluster.ctl(&["config", "set", "max-merge-region-size", "200000B"])?;
    cluster.ctl(&["config", "set", "split-merge-interval", "1s"])?;
    tokio::time::sleep(OBSERVATION_PERIOD).await;
    ensure!(bounds(cluster)? == NAMES.len(), "{:?}", cluster.regions()?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_regions_are_not_merged_after_restart() -> Result<()> {
    let (mut cluster, client) = split_cluster().await?;
    fill(&client).await?;
    cluster.stores.iter_mut().try_for_each(ServerProcess::stop)?;
    cluster.stores.iter_mut().try_for_each(ServerProcess::restart)?;
    assert_no_merges(&cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_regions_are_merged() -> Result<()> {
    let (cluster, client) = split_cluster().await?;
    fill(&client).await?;
    assert_no_merges(&cluster).await?;
    client.unsafe_destroy_range(&KeyRange::prefix(b"k")).await?;
    wait_until("the regions are merged", || Ok(bounds(&cluster)? == 0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_of_collected_rows_are_merged_on_a_single_store() -> Result<()> {
    let mut cluster = Cluster::start_configured("[gc]\npoll-interval = '50ms'\n")?;
    cluster.add_stores(1)?;
    let (cluster, client) = split(cluster).await?;
    fill(&client).await?;
    assert_no_merges(&cluster).await?;
    let txn = client.begin(TxnOptions::default()).await?;
    for name in NAMES {
        (0..100).try_for_each(|number| txn.delete(format!("{name}{number}").into_bytes()))?;
    }
    txn.commit().await?;
    client.pd().update_gc_safe_point(client.resolve_locks_for_gc(client.timestamp().await?).await?).await?;
    wait_until("the regions are merged", || Ok(bounds(&cluster)? == 0))
}
