//! Tests of SST ingestion on one and three stores, with crashes, splits and an unavailable store.

use std::time::Duration;

use bytes::Bytes;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::RaftKv;
use rutile_kv_server::config::Config;
use rutile_kv_txn::import::Importer;
use rutile_proto::import_sstpb::{Pair, SstMeta, WriteBatch};
use rutile_proto::key::{data_key, txn_pd_key};
use rutile_proto::{codec, errorpb, metapb};

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::{MemoryPd, TestStore};

const TS: u64 = 77;
/// A value length that is too long to inline in a write record.
const LONG: usize = 5000;

fn key(i: usize) -> Bytes {
    format!("row{i:05}").into()
}

fn value(i: usize) -> Bytes {
    let len = if i.is_multiple_of(7) { LONG } else { 5 };
    vec![b'a' + (i % 26) as u8; len].into()
}

fn pairs(rows: std::ops::Range<usize>) -> Vec<WriteBatch> {
    let pair = |i| Pair { key: key(i), value: value(i) };
    let rows: Vec<usize> = rows.collect();
    rows.chunks(100)
        .map(|rows| WriteBatch { commit_ts: TS, pairs: rows.iter().map(|i| pair(*i)).collect() })
        .collect()
}

fn meta(region: &metapb::Region, id: u8) -> SstMeta {
    SstMeta {
        uuid: vec![id; 16].into(),
        region_id: region.id,
        region_epoch: region.region_epoch,
        ..SstMeta::default()
    }
}

fn write(store: &TestStore, region: &metapb::Region, id: u8, rows: std::ops::Range<usize>) -> Vec<SstMeta> {
    Importer::new(store.store.clone()).write(&meta(region, id), pairs(rows).into_iter()).unwrap()
}

async fn ingest(
    store: &TestStore,
    region: &metapb::Region,
    files: Vec<SstMeta>,
) -> Result<(), errorpb::Error> {
    let ctx = store.store.context_for(region);
    Importer::new(store.store.clone()).ingest(&ctx, files).await
}

/// Returns whether a store's engine contains row `i` as it was written.
fn has_row(store: &TestStore, i: usize) -> bool {
    let mut versioned_key = data_key(&txn_pd_key(&key(i)));
    codec::encode_u64_desc(&mut versioned_key, TS);
    let record = store.engine.get(Cf::Write, &versioned_key).unwrap();
    match value(i).len() {
        LONG => record.is_some() && store.engine.get(Cf::Default, &versioned_key).unwrap() == Some(value(i)),
        _ => record.is_some_and(|record| record.ends_with(&value(i))),
    }
}

fn import_file_count(config: &Config) -> usize {
    std::fs::read_dir(config.data_dir.join("import")).map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread")]
async fn ingested_files_survive_crash_before_flush() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let config = crate::support::config(dir.path());
    let store = TestStore::start(&config, &pd).await;
    store.put(b"before", b"1").await;
    store.engine.flush().unwrap();
    let region = store.store.region_by_key(b"").unwrap();
    // The writes before and after the ingestion are only in the memtable.
    store.put(b"memory", b"2").await;
    let files = write(&store, &region, 1, 0..1000);
    assert_eq!(files.iter().map(|file| file.total_kvs).collect::<Vec<_>>(), [143, 1000]);
    // These files are never ingested.
    write(&store, &region, 2, 0..10);
    ingest(&store, &region, files.clone()).await.unwrap();
    store.put(b"after", b"3").await;
    assert!((0..1000).all(|i| has_row(&store, i)));
    assert_eq!(import_file_count(&config), 4);
    store.crash().await;

    let store = TestStore::start(&config, &pd).await;
    wait_until("the log is replayed", || store.engine.get(Cf::Default, b"zafter").unwrap().is_some()).await;
    assert!((0..1000).all(|i| has_row(&store, i)));
    assert_eq!(store.get(b"memory").await.as_deref(), Some(&b"2"[..]));
    assert_eq!(import_file_count(&config), 4, "a future entry may still reference the other files");
    // Ingestion is idempotent.
    ingest(&store, &region, files).await.unwrap();
    store.engine.flush().unwrap();
    wait_until("flushed files are deleted", || import_file_count(&config) == 2).await;
    store.crash().await;
    let store = TestStore::start(&config, &pd).await;
    assert!((0..1000).all(|i| has_row(&store, i)));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_flushes_only_memtables_that_it_overlaps() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&crate::support::config(dir.path()), &pd).await;
    let region = store.store.region_by_key(b"").unwrap();
    ingest(&store, &region, write(&store, &region, 1, 0..100)).await.unwrap();
    let mut versioned_key = data_key(&txn_pd_key(&key(150)));
    codec::encode_u64_desc(&mut versioned_key, TS + 1);
    let mut batch = store.engine.batch();
    batch.put(Cf::Write, &versioned_key, b"record");
    store.engine.write(batch).unwrap();
    let is_flushed = || store.engine.get_flushed(Cf::Write, &versioned_key).unwrap().is_some();
    let importer = Importer::new(store.store.clone());
    importer.prepare(write(&store, &region, 2, 0..100), Duration::ZERO).await.unwrap();
    assert!(!is_flushed());
    importer.prepare(write(&store, &region, 3, 100..200), Duration::ZERO).await.unwrap();
    assert!(is_flushed());
    drop(importer);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_upload_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let config = crate::support::config(dir.path());
    let store = TestStore::start(&config, &pd).await;
    let announced = SstMeta { total_kvs: 300, ..meta(&store.store.region_by_key(b"").unwrap(), 1) };
    let upload =
        |rows: usize| Importer::new(store.store.clone()).write(&announced, pairs(0..rows).into_iter());
    assert_eq!(upload(200).unwrap_err(), "the upload ended after 200 of 300 pairs");
    assert_eq!(import_file_count(&config), 0);
    assert_eq!(upload(300).unwrap().len(), 2);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ingest_is_rejected_after_split() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&crate::support::config(dir.path()), &pd).await;
    let region = store.store.region_by_key(b"").unwrap();
    let files = write(&store, &region, 1, 0..100);
    store.split(&[&txn_pd_key(&key(50))]).await;
    let error = ingest(&store, &region, files.clone()).await.unwrap_err();
    assert!(error.epoch_not_match.is_some(), "{error:?}");
    let right = store.store.region_by_key(&txn_pd_key(&key(50))).unwrap();
    let error = ingest(&store, &right, files).await.unwrap_err();
    assert!(error.epoch_not_match.is_some(), "{error:?}");
    let files = write(&store, &right, 2, 40..100);
    let error = ingest(&store, &right, files).await.unwrap_err();
    assert!(error.key_not_in_region.is_some(), "{error:?}");
    let files = write(&store, &right, 3, 50..100);
    ingest(&store, &right, files.clone()).await.unwrap();
    assert!(has_row(&store, 50) && !has_row(&store, 49));
    let unknown = SstMeta { uuid: vec![9; 16].into(), ..files[0].clone() };
    assert!(ingest(&store, &right, vec![unknown]).await.unwrap_err().message.contains("not found"));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_that_missed_the_files_gets_a_snapshot() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, region) = cluster.wait_leader(b"").await;
    let offline = (leader + 1) % 3;
    cluster.crash(offline).await;
    let mut files = Vec::new();
    for i in cluster.running() {
        files = write(cluster.store(i), &region, 1, 0..500);
    }
    ingest(cluster.store(leader), &region, files).await.unwrap();
    cluster.put(b"after", b"1").await;
    for i in cluster.running() {
        cluster.wait_value(i, b"after", Some(b"1")).await;
        assert!((0..500).all(|row| has_row(cluster.store(i), row)));
    }
    cluster.restart(offline).await;
    // Its log has an entry that references files that it lacks.
    cluster.wait_value(offline, b"after", Some(b"1")).await;
    wait_until("all rows are present", || (0..500).all(|row| has_row(cluster.store(offline), row))).await;
    cluster.put(b"later", b"2").await;
    cluster.wait_value(offline, b"later", Some(b"2")).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_the_files_transfers_leadership() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, region) = cluster.wait_leader(b"").await;
    let without = (leader + 1) % 3;
    let with = (leader + 2) % 3;
    write(cluster.store(with), &region, 1, 0..500);
    let files = write(cluster.store(leader), &region, 1, 0..500);
    ingest(cluster.store(leader), &region, files).await.unwrap();
    cluster.crash(leader).await;
    // Acknowledged data survives, whichever of the two is elected.
    cluster.put(b"after", b"1").await;
    for i in [with, without] {
        cluster.wait_value(i, b"after", Some(b"1")).await;
        wait_until("all rows are present", || (0..500).all(|row| has_row(cluster.store(i), row))).await;
    }
    cluster.restart(leader).await;
    cluster.wait_value(leader, b"after", Some(b"1")).await;
    cluster.shutdown().await;
}
