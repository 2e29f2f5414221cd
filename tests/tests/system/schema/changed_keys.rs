//! Incremental scans, with which a table rebuild finds concurrent writes where it has no change feed.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_client::{Client, LockOptions, ScanOptions, TxnOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_tests::cluster::Cluster;

use super::*;

const KEYS: u32 = 3000;

fn key(number: u32) -> Vec<u8> {
    format!("k{number:05}").into_bytes()
}

/// Randomly puts, deletes or only locks some keys. Returns the keys that changed.
async fn write_some(client: &Client, rng: &mut StdRng) -> Result<BTreeSet<Vec<u8>>> {
    let count = [0, 3, 1500][rng.random_range(0..3)];
    let keys: BTreeSet<_> = (0..count).map(|_| key(rng.random_range(0..KEYS))).collect();
    let (changed, locked): (BTreeSet<_>, BTreeSet<_>) = keys.into_iter().partition(|_| rng.random_bool(0.6));
    let txn = client.begin(TxnOptions::default()).await?;
    for key in &changed {
        if rng.random_bool(0.7) { txn.put(key.clone(), "value")? } else { txn.delete(key.clone())? }
    }
    txn.locker().lock_keys(locked.into_iter().map(Into::into).collect(), LockOptions::default()).await?;
    txn.commit().await?;
    Ok(changed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incremental_scan_returns_exactly_the_changed_keys() -> Result<()> {
    let cluster = Cluster::with_stores(1)?;
    let client = Client::connect(&[format!("127.0.0.1:{}", cluster.pds[0].port)]).await?;
    let mut rng = StdRng::seed_from_u64(1);
    // Each timestamp, with the keys that changed since the previous one.
    let mut history: Vec<(Timestamp, BTreeSet<Vec<u8>>)> = vec![(client.timestamp().await?, BTreeSet::new())];
    for round in 1..60_usize {
        let changed = write_some(&client, &mut rng).await?;
        history.push((client.timestamp().await?, changed));
        if round % 20 == 0 {
            client.split_region(&key(rng.random_range(0..KEYS))).await?;
        }
        let from = rng.random_range(round.saturating_sub(4)..round);
        let to = rng.random_range(from + 1..=round);
        let expected: BTreeSet<_> =
            history[from + 1..=to].iter().flat_map(|(_, keys)| keys.clone()).collect();
        let options = ScanOptions { changed_since: Some(history[from].0), ..ScanOptions::default() };
        let actual = client.snapshot(history[to].0).scan(KeyRange::prefix(b"k"), options).collect().await?;
        ensure!(
            actual.iter().map(|pair| pair.key.to_vec()).eq(expected),
            "round {round}: from {from} to {to}"
        );
    }
    Ok(())
}
