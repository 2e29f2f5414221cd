//! Tests of the raftstore with single-voter regions: reads, writes, splits, restarts and crashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_base::disk::DiskSpace;
use rutile_base::units::ByteSize;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{Modify, RaftKv, RegionEvent, RegionObserver, WriteData};
use rutile_proto::metapb;

use crate::support::cluster::wait_until;
use crate::support::{MemoryPd, TestStore, config};

#[tokio::test(flavor = "multi_thread")]
async fn reads_return_written_values() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config(dir.path()), &pd).await;
    store.put(b"k", b"v1").await;
    store.put(b"k", b"v2").await;
    assert_eq!(store.get(b"k").await.unwrap(), "v2");
    assert_eq!(store.get(b"nothing").await, None);
    let lease = store.store.try_snapshot(&store.ctx(b"k"));
    assert!(lease.is_some(), "a sole voter's lease holds once it has applied an entry of its term");

    let modifies = vec![
        Modify::Put(Cf::Write, "a".into(), "1".into()),
        Modify::Put(Cf::Write, "b".into(), "2".into()),
        Modify::Put(Cf::Write, "c".into(), "3".into()),
        Modify::Delete(Cf::Write, "a".into()),
        Modify::DeleteRange(Cf::Write, "c".into(), Bytes::new()),
    ];
    store.store.write(&store.ctx(b"a"), WriteData::new(modifies)).await.unwrap();
    let snapshot = store.store.snapshot(&store.ctx(b"a")).await.unwrap();
    let mut iter = snapshot.iter(Cf::Write, IterOptions::default());
    assert!(iter.seek(b"").unwrap());
    assert_eq!((iter.key(), iter.value()), (&b"b"[..], &b"2"[..]));
    assert!(!iter.next().unwrap());
    drop(iter);
    drop((lease, snapshot));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_and_crashes_keep_acknowledged_writes() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let config = config(dir.path());
    let mut rng = StdRng::seed_from_u64(42);
    let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for run in 0..12 {
        let store = TestStore::start(&config, &pd).await;
        for (key, value) in &model {
            assert_eq!(store.get(key).await.as_deref(), Some(&value[..]), "run {run}, key {key:?}");
        }
        for i in 0..rng.random_range(1..200) {
            let key = format!("key{:04}", rng.random_range(0..500)).into_bytes();
            let value = format!("{run}-{i}").into_bytes();
            store.put(&key, &value).await;
            model.insert(key, value);
        }
        if rng.random_bool(0.4) {
            let split_key = format!("key{:04}", rng.random_range(0..500));
            store.split(&[split_key.as_bytes()]).await;
            store.put(split_key.as_bytes(), b"after the split").await;
            model.insert(split_key.into_bytes(), b"after the split".to_vec());
        }
        match rng.random_range(0..4) {
            0 => store.close().await,
            1 => {
                store.engine.flush().unwrap();
                store.store.truncate_logs();
                store.put(b"key0000", b"after truncation").await;
                model.insert(b"key0000".to_vec(), b"after truncation".to_vec());
                store.crash().await;
            }
            _ => store.crash().await,
        }
    }
}

/// Waits until there are `count` regions and all of them have a leader.
async fn wait_for_leaders(store: &TestStore, count: usize) {
    let done = || {
        let regions = store.store.regions();
        regions.len() == count && regions.iter().all(|(_, is_leader)| *is_leader)
    };
    wait_until(&format!("the store leads {count} regions"), done).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_under_concurrent_writes_lose_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let config = config(dir.path());
    let store = Arc::new(TestStore::start(&config, &pd).await);
    let writers: Vec<_> = (0..8)
        .map(|w| {
            let store = Arc::clone(&store);
            tokio::spawn(async move {
                for i in 0..200 {
                    store
                        .put(format!("{:03}-{w}", i * 5 % 200).as_bytes(), format!("{w}{i}").as_bytes())
                        .await;
                }
            })
        })
        .collect();
    for at in (10..200).step_by(10) {
        store.split(&[format!("{at:03}").as_bytes()]).await;
    }
    for writer in writers {
        writer.await.unwrap();
    }
    wait_for_leaders(&store, 20).await;
    let regions: Vec<_> = store.store.regions().into_iter().collect();
    assert!(regions.windows(2).all(|w| w[0].0.end_key == w[1].0.start_key), "the regions tile the key space");
    let read_all = async |store: &TestStore| {
        for w in 0..8 {
            for i in 160..200 {
                let key = format!("{:03}-{w}", i * 5 % 200);
                assert_eq!(store.get(key.as_bytes()).await.unwrap(), format!("{w}{i}"), "{key}");
            }
        }
    };
    read_all(&store).await;
    Arc::into_inner(store).unwrap().crash().await;
    let store = TestStore::start(&config, &pd).await;
    // Unflushed entries, including splits, are replayed.
    wait_for_leaders(&store, 20).await;
    read_all(&store).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_epochs_and_out_of_range_keys_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config(dir.path()), &pd).await;
    let old = store.ctx(b"x");
    let regions = store.split(&[b"m"]).await;
    assert_eq!(regions.len(), 2);
    let error = store.store.try_snapshot(&old).unwrap().unwrap_err().epoch_not_match.unwrap();
    let mut bounds: Vec<_> = error.current_regions.iter().map(|r| r.start_key.clone()).collect();
    bounds.sort();
    assert_eq!(bounds, ["", "m"], "the error lists both regions");
    let put = |key: &'static str| WriteData::new(vec![Modify::Put(Cf::Default, key.into(), "v".into())]);
    assert!(store.store.write(&old, put("x")).await.unwrap_err().epoch_not_match.is_some());
    assert!(store.store.write(&store.ctx(b"a"), put("x")).await.unwrap_err().key_not_in_region.is_some());
    assert_eq!(store.split(&[b"m"]).await.len(), 1, "splitting at an existing boundary is a no-op");
    store.close().await;
}

#[derive(Default)]
struct Recorder(Mutex<Vec<String>>);

impl RegionObserver for Recorder {
    fn on_region_event(&self, event: &RegionEvent) {
        let text = match event {
            RegionEvent::BecameLeader { region, .. } => format!("leads {:?}", region.start_key),
            RegionEvent::Split { regions, .. } => format!("split into {}", regions.len()),
            other => format!("{other:?}"),
        };
        self.0.lock().push(text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn observers_and_pd_are_notified_of_events() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config(dir.path()), &pd).await;
    let recorder = Arc::new(Recorder::default());
    store.store.observe(recorder.clone());
    assert_eq!(*recorder.0.lock(), ["leads b\"\""]);
    store.split(&[b"m"]).await;
    store.put(b"a", b"v").await;
    assert_eq!(recorder.0.lock()[1..], ["split into 2", "leads b\"\""]);
    wait_until("the split is reported to PD", || {
        let has_heartbeat =
            pd.heartbeats.lock().iter().any(|h| h.region.as_ref().is_some_and(|r| r.end_key == "m"));
        has_heartbeat && !pd.reported.lock().is_empty()
    })
    .await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_regions_split_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let mut config = config(dir.path());
    config.raft.region_size_max = ByteSize(256 << 10);
    config.raft.region_split_size = ByteSize(128 << 10);
    config.raft.split_check_diff = ByteSize(32 << 10);
    let store = TestStore::start(&config, &pd).await;
    for i in 0u32..1000 {
        let key = rutile_proto::codec::encoded_bytes(format!("key{i:05}").as_bytes());
        store.put(&key, &[b'v'; 1000]).await;
    }
    wait_until("the region has split into four", || store.store.regions().len() >= 4).await;
    let regions: Vec<Arc<metapb::Region>> = store.store.regions().into_iter().map(|(r, _)| r).collect();
    assert!(regions.len() >= 4, "{} regions", regions.len());
    for region in &regions[1..] {
        assert!(rutile_proto::codec::decode_bytes_exact(&region.start_key).is_ok());
    }
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_measured_close_to_the_maximum_splits() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let mut config = config(dir.path());
    config.raft.region_size_max = ByteSize(256 << 10);
    config.raft.region_split_size = ByteSize(128 << 10);
    config.raft.split_check_diff = ByteSize(32 << 10);
    let store = TestStore::start(&config, &pd).await;
    let regions_before = store.store.regions().len();
    let lock = |i: u32| {
        let key = rutile_proto::codec::encoded_bytes(format!("key{i:05}").as_bytes());
        Modify::Put(Cf::Lock, key.into(), vec![b'v'; 1000].into())
    };
    // Each key is written twice, so the bound exceeds the maximum and the size does not.
    let writes = WriteData::new((0..220).chain(0..220).map(lock).collect());
    store.store.write(&store.ctx(b"key"), writes).await.unwrap();
    wait_until("the region has split", || store.store.regions().len() > regions_before).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_full_of_locks_split() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let mut config = config(dir.path());
    config.raft.region_size_max = ByteSize(256 << 10);
    config.raft.region_split_size = ByteSize(128 << 10);
    config.raft.split_check_diff = ByteSize(32 << 10);
    let store = TestStore::start(&config, &pd).await;
    let lock = |i: u32| {
        let key = rutile_proto::codec::encoded_bytes(format!("key{i:05}").as_bytes());
        Modify::Put(Cf::Lock, key.into(), vec![b'v'; 1000].into())
    };
    store.store.write(&store.ctx(b"key"), WriteData::new((0..600).map(lock).collect())).await.unwrap();
    wait_until("the region has split into four", || store.store.regions().len() >= 4).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn destroyed_range_stays_deleted_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let config = config(dir.path());
    let store = TestStore::start(&config, &pd).await;
    for key in [b"a", b"b", b"c"] {
        store.put(key, b"v").await;
    }
    store.store.unsafe_destroy_range(b"b", b"c").unwrap();
    store.crash().await;
    let store = TestStore::start(&config, &pd).await;
    assert!(store.get(b"a").await.is_some() && store.get(b"c").await.is_some());
    assert_eq!(store.get(b"b").await, None);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_dir_of_another_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    TestStore::start(&config, &MemoryPd::new(7)).await.close().await;
    let error = TestStore::try_start(&config, &MemoryPd::new(8)).await.err().unwrap();
    assert!(error.contains("belongs to cluster 7, not to cluster 8"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_logs_remain_replayable() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let config = config(dir.path());
    let store = TestStore::start(&config, &pd).await;
    for i in 0..300 {
        store.put(format!("k{i}").as_bytes(), b"v").await;
    }
    store.store.truncate_logs();
    store.put(b"not flushed yet", b"v").await;
    store.engine.flush().unwrap();
    store.store.truncate_logs();
    store.put(b"last", b"v").await;
    store.crash().await;
    let store = TestStore::start(&config, &pd).await;
    for i in 0..300 {
        assert!(store.get(format!("k{i}").as_bytes()).await.is_some());
    }
    assert!(store.get(b"not flushed yet").await.is_some() && store.get(b"last").await.is_some());
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_writes_and_serves_reads() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let mut config = config(dir.path());
    let store = TestStore::start(&config, &pd).await;
    store.put(b"k", b"v").await;
    store.close().await;
    config.raft.disk_reserve = Some(ByteSize(u64::MAX));
    let store = TestStore::start(&config, &pd).await;
    let put = WriteData::new(vec![Modify::Put(Cf::Default, "k".into(), "w".into())]);
    let error = store.store.write(&store.ctx(b"k"), put).await.unwrap_err();
    assert!(error.disk_full.is_some() && error.message.contains("full"), "{error:?}");
    assert_eq!(store.get(b"k").await.unwrap(), "v");
    store.close().await;
    // Writes that free space may use the reserve.
    config.raft.disk_reserve = Some(ByteSize(DiskSpace::of(dir.path()).unwrap().available_bytes * 2));
    let store = TestStore::start(&config, &pd).await;
    let put = WriteData::new(vec![Modify::Put(Cf::Default, "k".into(), "w".into())]);
    assert!(store.store.write(&store.ctx(b"k"), put).await.is_err());
    let delete = WriteData::new(vec![Modify::Delete(Cf::Default, "k".into())]);
    store.store.write(&store.ctx(b"k"), delete).await.unwrap();
    assert_eq!(store.get(b"k").await, None);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_and_data_of_different_stores_are_rejected() {
    let pd = MemoryPd::new(7);
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    for dir in [&first, &second] {
        TestStore::start(&config(dir.path()), &pd).await.close().await;
    }
    std::fs::rename(first.path().join("db"), first.path().join("old")).unwrap();
    std::fs::rename(second.path().join("db"), first.path().join("db")).unwrap();
    let error = TestStore::try_start(&config(first.path()), &pd).await.err().unwrap();
    assert!(error.contains("is inconsistent"), "{error}");
}
