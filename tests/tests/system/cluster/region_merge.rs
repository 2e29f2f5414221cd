//! Region merging: only small regions that have not been split recently are merged.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngCore;
use rutile_client::{Client, KeyRange, TxnOptions};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::Process;
use rutile_tests::wait::until;

/// Long enough for several heartbeats of each region and many PD scheduling rounds.
const WATCHED: Duration = Duration::from_secs(5);
const NAMES: [&str; 4] = ["ka", "kb", "kc", "kd"];

/// Returns the number of regions that start at one of [`NAMES`].
fn bounds(cluster: &Cluster) -> Result<usize> {
    let is_named = |start: &str| NAMES.iter().any(|name| start.contains(name));
    Ok(cluster.regions()?.iter().filter(|region| is_named(&region.start)).count())
}

/// Starts a cluster with one region per name. It has two stores, because PD schedules nothing with only one.
async fn divided() -> Result<(Cluster, Client)> {
    let cluster = Cluster::with_stores(2)?;
    let client = Client::connect(&[format!("127.0.0.1:{}", cluster.pds[0].port)]).await?;
    for name in NAMES {
        client.split_region(name.as_bytes()).await?;
    }
    until("the splits are known", || Ok(bounds(&cluster)? == NAMES.len()))?;
    Ok((cluster, client))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_split_stays_apart_for_the_interval() -> Result<()> {
    let (cluster, _) = divided().await?;
    tokio::time::sleep(WATCHED).await;
    ensure!(bounds(&cluster)? == NAMES.len(), "{:?}", cluster.regions()?);
    cluster.ctl(&["config", "set", "split-merge-interval-s", "1"])?;
    until("the regions are merged", || Ok(bounds(&cluster)? == 0))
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
async fn none_is_small(cluster: &Cluster) -> Result<()> {
    tokio::time::sleep(WATCHED).await;
    cluster.ctl(&["config", "set", "max-merge-region-size-bytes", "200000"])?;
    cluster.ctl(&["config", "set", "split-merge-interval-s", "1"])?;
    tokio::time::sleep(WATCHED).await;
    ensure!(bounds(cluster)? == NAMES.len(), "{:?}", cluster.regions()?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_are_large_after_a_restart() -> Result<()> {
    let (mut cluster, client) = divided().await?;
    fill(&client).await?;
    cluster.stores.iter_mut().try_for_each(Process::stop)?;
    cluster.stores.iter_mut().try_for_each(Process::restart)?;
    none_is_small(&cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_are_small_once_emptied() -> Result<()> {
    let (cluster, client) = divided().await?;
    fill(&client).await?;
    none_is_small(&cluster).await?;
    client.unsafe_destroy_range(&KeyRange::prefix(b"k")).await?;
    until("the regions are merged", || Ok(bounds(&cluster)? == 0))
}
