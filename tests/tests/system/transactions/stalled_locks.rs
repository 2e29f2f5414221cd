//! The locks of an unfinished commit do not stall others. A change feed pushes live transactions and recovers
//! abandoned ones, and a commit in a deadlock is aborted.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rutile_client::{
    ChangeFeed, Client, Error, FeedEvent, FeedOptions, LockOptions, LockWait, TxnMode, TxnOptions,
};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::{CommitRequest, Mutation, PrewriteRequest};
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_tests::cluster::Cluster;

/// Well below the TTL of the locks.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Reads until `ts` is resolved, and returns the changed keys.
async fn read_until(feed: &mut ChangeFeed, ts: Timestamp) -> Result<Vec<Bytes>> {
    let mut keys = Vec::new();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        match tokio::time::timeout_at(deadline, feed.next()).await.context("the feed is stalled")?? {
            FeedEvent::Changes(changes) => keys.extend(changes.into_iter().map(|change| change.key)),
            FeedEvent::Resolved(resolved) if resolved >= ts => return Ok(keys),
            FeedEvent::Resolved(_) | FeedEvent::Ingested { .. } => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn optimistic_commit_is_the_victim_of_a_deadlock() -> Result<()> {
    let cluster = Cluster::with_stores(1)?;
    let client = Client::connect(&[format!("127.0.0.1:{}", cluster.pds[0].port)]).await?;
    client.split_region(b"k2").await?;
    let begin = async |mode| client.begin(TxnOptions { mode, ..TxnOptions::default() }).await;
    let options = || LockOptions { wait: LockWait::TimeoutMs(8000), ..LockOptions::default() };
    let pessimistic = begin(TxnMode::Pessimistic).await?;
    pessimistic.locker().lock_keys(vec!["k2".into()], options()).await?;
    let optimistic = begin(TxnMode::Optimistic).await?;
    optimistic.put("k1", "v")?;
    optimistic.put("k2", "v")?;
    let (committed, locked) = tokio::join!(optimistic.commit(), async {
        // The commit prewrites `k1` meanwhile.
        tokio::time::sleep(Duration::from_millis(200)).await;
        pessimistic.locker().lock_keys(vec!["k1".into()], options()).await
    });
    locked?;
    ensure!(matches!(committed, Err(Error::WriteConflict { .. })), "{committed:?}");
    Ok(pessimistic.rollback().await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feed_passes_live_and_abandoned_transactions() -> Result<()> {
    let cluster = Cluster::with_stores(1)?;
    let client = Client::connect(&[format!("127.0.0.1:{}", cluster.pds[0].port)]).await?;
    client.split_region(b"k2").await?;
    let mut store = TikvClient::connect(format!("http://127.0.0.1:{}", cluster.stores[0].port)).await?;
    // The feed does not cover the region of the primary key `k1`.
    let range = KeyRange::new("k2", "k9");
    let mut feed = client.change_feed(vec![range], client.timestamp().await?, FeedOptions::default());
    for use_async_commit in [false, true] {
        let start_ts = client.timestamp().await?;
        let mut contexts = Vec::new();
        for keys in [&["k1"][..], &["k2", "k3"]] {
            let range = KeyRange::point(keys[0].as_bytes());
            // A read waits for the region's leader and refreshes the cached region.
            client.snapshot(start_ts).batch_get(vec![range.start.clone()]).await?;
            contexts.push(client.regions(&range).await?[0].0.context());
            let put = |key: &&'static str| Mutation {
                key: Bytes::from(*key),
                value: "v".into(),
                ..Default::default()
            };
            let request = PrewriteRequest {
                context: contexts.last().cloned(),
                mutations: keys.iter().map(put).collect(),
                pessimistic_actions: vec![PessimisticAction::SkipPessimisticCheck as i32; keys.len()],
                primary_lock: "k1".into(),
                secondaries: if use_async_commit { vec!["k2".into(), "k3".into()] } else { Vec::new() },
                start_version: start_ts.0,
                for_update_ts: start_ts.0,
                min_commit_ts: start_ts.0 + 1,
                lock_ttl: 20_000,
                use_async_commit,
                ..Default::default()
            };
            let response = store.kv_prewrite(request).await?.into_inner();
            ensure!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
        }
        let prewritten = client.timestamp().await?;
        if !use_async_commit {
            ensure!(read_until(&mut feed, prewritten).await?.is_empty());
            let mut request = CommitRequest {
                context: Some(contexts.swap_remove(0)),
                start_version: start_ts.0,
                keys: vec!["k1".into()],
                commit_version: prewritten.0,
                ..Default::default()
            };
            let mut attempts = 0;
            while let Some(error) = store.kv_commit(request.clone()).await?.into_inner().error {
                ensure!(error.commit_ts_expired.is_some(), "{error:?}");
                request.commit_version = client.timestamp().await?.0;
                attempts += 1;
            }
            ensure!(attempts > 0, "the transaction committed at a resolved timestamp");
        }
        // Nobody commits the secondary keys.
        let keys = read_until(&mut feed, client.timestamp().await?).await?;
        ensure!(keys == ["k2", "k3"], "async commit: {use_async_commit}, keys: {keys:?}");
    }
    Ok(())
}
