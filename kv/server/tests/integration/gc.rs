//! Tests of the progress of garbage collection, which every replica stores.

use std::time::Duration;

use bytes::Bytes;
use rutile_base::units::ReadableDuration;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_raftstore::{GcProgress, Modify, RaftKv, RaftStore, WriteData};
use rutile_proto::key::{data_key, txn_pd_key};

use crate::support::cluster::wait_until;
use crate::support::nodes::TestNodes;
use crate::support::{MemoryPd, TestStore, config};

fn progress(store: &RaftStore, pd_key: &[u8]) -> Option<GcProgress> {
    store.gc_progress(store.region_by_key(pd_key)?.id())
}

/// Returns the number of write records of a key.
fn versions(store: &RaftStore, key: &str) -> usize {
    let newest = [&data_key(&txn_pd_key(key.as_bytes()))[..], &[0; 8][..]].concat();
    store.engine().versions().at_or_before(&newest).unwrap().len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_resumes_a_sweep_and_all_replicas_count_later_writes() {
    let cluster = TestNodes::start(3, |config| config.gc.poll_interval = ReadableDuration::ms(20)).await;
    // A commit timestamp can be just above the last one that PD has issued.
    let later_ts = async || cluster.pd.timestamps(10).await.unwrap();
    for key in ["a", "a", "x", "x"] {
        cluster.write(key, "v", later_ts().await).await;
    }
    let safe_point = later_ts().await;
    let resume_key = Some(Bytes::from(txn_pd_key(b"m")));
    let unfinished = GcProgress { safe_point: safe_point.0, resume_key, ..GcProgress::default() };
    let leader = loop {
        let (leader, ctx) = cluster.wait_leader("a").await;
        let store = cluster.nodes[leader].raft();
        if let Ok((_, term)) = store.check(&ctx)
            && store.record_gc_progress(&ctx, term, unfinished.clone(), true).await.is_ok()
        {
            break leader;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    cluster.transfer_leader("a", (leader + 1) % 3).await;

    *cluster.pd.safe_point.lock() = safe_point;
    for node in &cluster.nodes {
        let is_finished = || progress(node.raft(), b"").is_some_and(|stored| stored.resume_key.is_none());
        wait_until("the sweep has finished", is_finished).await;
        assert_eq!(["a", "x"].map(|key| versions(node.raft(), key)), [2, 1]);
    }

    cluster.write("x", "w", later_ts().await).await;
    for node in &cluster.nodes {
        let is_counted = || progress(node.raft(), b"").is_some_and(|stored| stored.written > 0);
        wait_until("the write is counted", is_counted).await;
    }
    let safe_point = later_ts().await;
    *cluster.pd.safe_point.lock() = safe_point;
    for node in &cluster.nodes {
        let is_swept = || ["a", "x"].map(|key| versions(node.raft(), key)) == [1, 1];
        wait_until("the whole region is swept", is_swept).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_survives_a_restart_and_a_split() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config, &pd).await;
    store.put(b"k", b"v").await;
    let ctx = store.ctx(b"");
    let swept = GcProgress { safe_point: 9, records: 100, ..GcProgress::default() };
    let (_, term) = store.store.check(&ctx).unwrap();
    store.store.record_gc_progress(&ctx, term, swept.clone(), false).await.unwrap();
    assert!(store.store.record_gc_progress(&ctx, term - 1, swept.clone(), true).await.is_err());
    assert_eq!(progress(&store.store, b""), None, "no sweep has begun in this term");
    store.store.record_gc_progress(&ctx, term, swept.clone(), true).await.unwrap();
    store.close().await;

    let store = TestStore::start(&config, &pd).await;
    store.put(b"k", b"v").await;
    assert_eq!(progress(&store.store, b""), Some(swept.clone()));
    let record = Modify::Put(Cf::Write, "key and timestamp".into(), "record".into());
    store.store.write(&store.ctx(b""), WriteData::new(vec![record])).await.unwrap();
    for region in store.split(&[b"m"]).await {
        let half = GcProgress { records: 50, written: 1, ..swept.clone() };
        assert_eq!(store.store.gc_progress(region.id()), Some(half));
    }
    store.close().await;
}
