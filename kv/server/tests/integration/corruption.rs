//! Tests with corrupted files. A store tolerates the damage that a crash can cause, and salvages other
//! damage. If it has no other store to turn to, it refuses to give up a replica, and names the file. It never
//! gives a wrong answer.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{ConfChangeType, HardState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_health::checks;
use rutile_kv_engine::{Cf, DataGap, Error, RaftLog};
use rutile_kv_raftstore::RaftKv;
use rutile_kv_server::config::Config;
use rutile_kv_server::node::StoreNode;
use rutile_proto::key::data_key;
use rutile_proto::raft_serverpb::{RaftSnapshotData, RaftTruncatedState};

use crate::support::cluster::{TestCluster, wait_until};
use crate::support::nodes::start_node;
use crate::support::{MemoryPd, TestStore, config};

/// A value that compression leaves as it is.
const MARKER: &[u8] = b"the-quick_brown+fox";
const REFUSAL: &str = "No other node has this data";

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.extension().is_some_and(|e| e == extension))
        .collect();
    paths.sort();
    paths
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

fn flip(path: &Path, byte: usize, bit: u8) {
    let mut data = fs::read(path).unwrap();
    data[byte] ^= 1 << bit;
    fs::write(path, data).unwrap();
}

/// Damages each copy of `MARKER` in some files, by more than one bit.
fn damage_marker(paths: &[PathBuf]) {
    let mut is_found = false;
    for path in paths {
        let mut data = fs::read(path).unwrap();
        while let Some(offset) = data.windows(MARKER.len()).position(|bytes| bytes == MARKER) {
            data[offset..offset + 8].fill(b'#');
            is_found = true;
        }
        fs::write(path, data).unwrap();
    }
    assert!(is_found, "the marker is not in {paths:?}");
}

/// Returns the path of the MANIFEST of a stopped store.
fn manifest(dir: &Path) -> PathBuf {
    dir.join("db").join(fs::read_to_string(dir.join("db/CURRENT")).unwrap().trim_end())
}

fn reports_damage(store: &TestStore) -> bool {
    let mut findings = Vec::new();
    store.store.report_health(&mut findings);
    findings.iter().any(|finding| finding.check == checks::DATA_DAMAGED.name)
}

const ENTRIES: usize = 40;

/// Prepares a directory as a killed store leaves it: nothing is flushed, and all acknowledged writes are in
/// the log.
async fn prepare_killed_store(dir: &Path) -> (Config, MemoryPd) {
    let config = config(dir);
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config, &pd).await;
    for i in 0..ENTRIES {
        store.put(format!("k{i:02}").as_bytes(), &[b'a' + (i % 26) as u8; 100]).await;
    }
    // Copy the log as it is while the store runs: preallocated, with zeros after the last record.
    let copy = dir.with_extension("copy");
    copy_dir(dir, &copy);
    store.crash().await;
    fs::remove_dir_all(dir).unwrap();
    fs::rename(copy, dir).unwrap();
    (config, pd)
}

async fn count(store: &TestStore) -> usize {
    let mut present = 0;
    for i in 0..ENTRIES {
        present += usize::from(store.get(format!("k{i:02}").as_bytes()).await.is_some());
    }
    present
}

#[tokio::test(flavor = "multi_thread")]
async fn bit_flip_in_raft_log_is_corrected() {
    let base = tempfile::tempdir().unwrap();
    let original = base.path().join("original");
    let (config, pd) = prepare_killed_store(&original).await;
    let log = files(&original.join("raft"), "raftlog").pop().unwrap();
    let used = fs::read(&log).unwrap().iter().rposition(|b| *b != 0).unwrap() + 1;
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..8 {
        let dir = base.path().join(format!("flip{round}"));
        copy_dir(&original, &dir);
        let path = dir.join("raft").join(log.file_name().unwrap());
        // Include the last record, which a naive recovery would mistake for a torn write.
        let byte = match round {
            0 => 3,
            1..4 => used - 1 - (round - 1) * 60,
            _ => rng.random_range(0..used),
        };
        // No checksum covers the lowest bit of a record's compression type.
        flip(&path, byte, rng.random_range(1..8));
        let store = TestStore::start(&Config { data_dir: dir, ..config.clone() }, &pd).await;
        assert_eq!(count(&store).await, ENTRIES, "after a flip of byte {byte} of {used}");
        store.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_tail_is_tolerated_but_hole_is_rejected() {
    let base = tempfile::tempdir().unwrap();
    let original = base.path().join("original");
    let (config, pd) = prepare_killed_store(&original).await;
    let log = files(&original.join("raft"), "raftlog").pop().unwrap();
    let data = fs::read(&log).unwrap();
    let used = data.iter().rposition(|b| *b != 0).unwrap() + 1;
    let start = |name: &str, data: Vec<u8>| {
        let dir = base.path().join(name);
        copy_dir(&original, &dir);
        fs::write(dir.join("raft").join(log.file_name().unwrap()), data).unwrap();
        let config = Config { data_dir: dir, ..config.clone() };
        let pd = pd.clone();
        async move { TestStore::try_start(&config, &pd).await }
    };
    // Simulate a torn append, of which only the first bytes were written.
    let mut torn = data.clone();
    let record: Vec<u8> = data[used - 150..used].iter().map(|b| b ^ 0x5A).collect();
    let header = (1500_u64 << 8).to_be_bytes();
    torn[used..used + 8].copy_from_slice(&header);
    torn[used + 8..used + 16].copy_from_slice(&1400_u64.to_be_bytes());
    torn[used + 16..used + 166].copy_from_slice(&record);
    let store = start("torn", torn).await.unwrap();
    assert_eq!(count(&store).await, ENTRIES);
    store.close().await;
    // The file ends inside the last append.
    let store = start("truncated", data[..used - 20].to_vec()).await.unwrap();
    assert!(count(&store).await >= ENTRIES - 1);
    store.close().await;
    // Zero some bytes in the middle.
    let mut hole = data.clone();
    hole[used / 2..used / 2 + 64].fill(0);
    let error = start("hole", hole).await.err().unwrap();
    assert!(error.contains("raftlog") && error.contains(REFUSAL), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_replica_needs_no_log_after_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config, &pd).await;
    store.put(b"k00", b"v").await;
    store.close().await;
    let log = files(&dir.path().join("raft"), "raftlog").pop().unwrap();
    let data = fs::read(&log).unwrap();
    fs::write(&log, &data[..data.len() - 1]).unwrap();
    let store = TestStore::start(&config, &pd).await;
    store.put(b"k01", b"v").await;
    store.close().await;

    // A crash between the two renames of a salvage, and a damaged marker of the clean shutdown.
    flip(&dir.path().join("raft/CLEAN"), 3, 7);
    fs::rename(dir.path().join("raft"), dir.path().join("raft.new")).unwrap();
    let store = TestStore::start(&config, &pd).await;
    assert_eq!(count(&store).await, 2);
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_store_serves_around_a_gap_but_keeps_its_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config, &pd).await;
    store.put(b"intact", b"v").await;
    store.engine.flush().unwrap();
    store.put(b"lost", MARKER).await;
    store.close().await;

    let path = manifest(dir.path());
    let data = fs::read(&path).unwrap();
    flip(&path, 10, 3);
    let error = TestStore::try_start(&config, &pd).await.err().unwrap();
    assert!(error.contains("MANIFEST") && error.contains(REFUSAL), "{error}");
    fs::write(&path, data).unwrap();

    damage_marker(&files(&dir.path().join("db"), "sst"));
    let store = TestStore::start(&config, &pd).await;
    assert_eq!(store.get(b"intact").await.unwrap(), "v");
    let read = || store.engine.snapshot().get(Cf::Default, &data_key(b"lost"));
    wait_until("the loss is final", || matches!(read(), Err(Error::Lost { is_final: true, .. }))).await;
    assert!(reports_damage(&store) && dir.path().join("damaged/salvage-1/db").exists());
    store.engine.forget_gaps().unwrap();
    assert_eq!(store.get(b"lost").await, None);
    wait_until("the finding has ended", || !reports_damage(&store)).await;
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn background_verification_finds_damage_without_a_request() {
    let dir = tempfile::tempdir().unwrap();
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config(dir.path()), &pd).await;
    store.put(b"unread", MARKER).await;
    store.close().await;
    let node = start_node(dir.path(), &pd, |config| {
        config.engine.verify_interval = ReadableDuration::ms(200);
        config.engine.verify_rate = ByteSize::mib(64);
    })
    .await;
    damage_marker(&files(&dir.path().join("db"), "sst"));
    let is_found = || matches!(node.raft().engine().failure(), Some(Error::Corruption(_)));
    wait_until("a pass finds the damage", is_found).await;
    assert!(node.failed().await.is_repairable);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn log_that_is_older_than_the_data_is_salvaged_in_the_same_start() {
    let dir = tempfile::tempdir().unwrap();
    let old = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let pd = MemoryPd::new(7);
    let log_dir = dir.path().join("raft");
    TestStore::start(&config, &pd).await.close().await;
    copy_dir(&log_dir, old.path());
    let store = TestStore::start(&config, &pd).await;
    store.put(b"k00", b"v").await;
    store.close().await;
    fs::remove_dir_all(&log_dir).unwrap();
    copy_dir(old.path(), &log_dir);
    let error = StoreNode::start(config, Arc::new(pd)).await.err().unwrap().to_string();
    assert!(error.contains("files were lost") && error.contains(REFUSAL), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_snapshot_file_becomes_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let pd = MemoryPd::new(7);
    let store = TestStore::start(&config, &pd).await;
    let region = (*store.store.region_by_key(b"").unwrap()).clone();
    store.close().await;
    let log = RaftLog::open(&dir.path().join("raft"), &config.raft_log).unwrap();
    let mut batch = log.batch();
    let id = region.id();
    batch.clean(id);
    batch.put_truncated(id, &RaftTruncatedState { index: 100, term: 9 }).unwrap();
    batch.put_hard_state(id, &HardState { term: 9, commit: 100, ..HardState::default() }).unwrap();
    let snapshot = RaftSnapshotData { region: Some(region), version: 1, cfs: vec!["write".to_owned()] };
    batch.put_applying(id, &snapshot).unwrap();
    log.write(&mut batch, true).unwrap();
    drop(log);
    let store = TestStore::start(&config, &pd).await;
    assert!(store.engine.snapshot().get(Cf::Write, &data_key(b"any")).is_err() && reports_damage(&store));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_is_reported_and_replaced_after_damage_to_its_data_or_metadata() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    cluster.put(b"k", MARKER).await;
    cluster.wait_value(2, b"k", Some(MARKER)).await;
    let dir = cluster.config(2).data_dir.clone();
    for is_fenced in [false, true] {
        cluster.transfer_leader(b"", 0).await;
        cluster.stop(2).await;
        if is_fenced {
            fs::remove_file(manifest(&dir)).unwrap();
        } else {
            damage_marker(&files(&dir.join("db"), "sst"));
        }
        cluster.restart(2).await;
        let is_reported =
            || cluster.pd.broken_peers(cluster.id(2)).iter().any(|peer| peer.is_fenced == is_fenced);
        wait_until("the store reports its replica", is_reported).await;
        assert!(reports_damage(cluster.store(2)));
        if !is_fenced {
            cluster.put(b"applied", b"v").await;
            cluster.wait_value(2, b"applied", Some(b"v")).await;
        }
        cluster.transfer_leader(b"", 0).await;
        cluster.remove_peer(b"", 2).await;
        cluster.add_peer(b"", 2).await;
        cluster.wait_value(2, b"k", Some(MARKER)).await;
        wait_until("the repair is complete", || !reports_damage(cluster.store(2))).await;
        assert!(!dir.join("damaged").exists());
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_leader_removes_no_peer() {
    let cluster = TestCluster::start(2).await;
    cluster.replicate(b"").await;
    for (i, start, end) in [(0, b"a", b"b"), (1, b"c", b"d")] {
        let engine = &cluster.store(i).engine;
        let mut batch = engine.batch();
        batch.add_gap(DataGap { cf: Cf::Write, start: data_key(start), end: data_key(end) });
        engine.write(batch).unwrap();
    }
    // The leader may change meanwhile.
    for attempt in 0.. {
        let (leader, region) = cluster.wait_leader(b"").await;
        let other = *region.peers.iter().find(|peer| peer.store_id != cluster.id(leader)).unwrap();
        let removal = vec![(ConfChangeType::RemoveNode, other)];
        let error = cluster.store(leader).store.change_peers(region.id(), None, removal).await.unwrap_err();
        if error.message.contains("damaged leader") {
            break;
        }
        assert!(attempt < 100, "{error:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_entries_fence_only_their_region() {
    let mut cluster = TestCluster::start(3).await;
    cluster.replicate(b"").await;
    let (leader, _) = cluster.wait_leader(b"").await;
    let regions = cluster.store(leader).split(&[b"m"]).await;
    cluster.put(b"a", b"1").await;
    cluster.put(b"x", b"1").await;
    cluster.wait_value(2, b"a", Some(b"1")).await;
    cluster.wait_value(2, b"x", Some(b"1")).await;
    cluster.store(2).engine.flush().unwrap();
    for (key, value) in [(b"a", MARKER), (b"x", &b"2"[..])] {
        cluster.put(key, value).await;
        cluster.wait_value(2, key, Some(value)).await;
    }
    cluster.crash(2).await;
    damage_marker(&files(&cluster.config(2).data_dir.join("raft"), "raftlog"));
    cluster.restart(2).await;
    let is_fenced = |index: usize| cluster.store(2).log.is_fenced(regions[index].id()).unwrap();
    assert_eq!([0, 1].map(is_fenced), [true, false]);
    cluster.put(b"x", b"3").await;
    cluster.wait_value(2, b"x", Some(b"3")).await;
    cluster.shutdown().await;
}
