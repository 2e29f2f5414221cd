//! Tests with corrupted files. A store either refuses to start and names the file, or tolerates the damage
//! that a crash can cause. It never loses an acknowledged write.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{MemoryPd, TestStore, config};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rutile_kv::config::Config;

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

const ENTRIES: usize = 40;

/// Prepares a directory as a killed store leaves it: nothing is flushed, and all acknowledged writes are in
/// the log.
async fn prepare_killed_store(dir: &Path) -> (Config, MemoryPd) {
    let (config, pd) = (config(dir), MemoryPd::new(7));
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
async fn bit_flip_in_raft_log_is_detected() {
    let base = tempfile::tempdir().unwrap();
    let original = base.path().join("original");
    let (config, pd) = prepare_killed_store(&original).await;
    let log = files(&original.join("raft"), "raftlog").pop().unwrap();
    let used = fs::read(&log).unwrap().iter().rposition(|b| *b != 0).unwrap() + 1;
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..30 {
        let dir = base.path().join(format!("flip{round}"));
        copy_dir(&original, &dir);
        let path = dir.join("raft").join(log.file_name().unwrap());
        // Include the last record, which a naive recovery would mistake for a torn write.
        let byte = if round < 10 { used - 1 - round * 7 } else { rng.random_range(0..used) };
        flip(&path, byte, rng.random_range(0..8));
        let config = Config { data_dir: dir, ..config.clone() };
        match TestStore::try_start(&config, &pd).await {
            Err(error) => assert!(error.contains(&*path.to_string_lossy()), "{error}"),
            Ok(_) => panic!("a flip of byte {byte} of {used} went unnoticed"),
        }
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
        let (config, pd) = (Config { data_dir: dir, ..config.clone() }, pd.clone());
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
    assert!(error.contains("raftlog"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_log_is_rejected_after_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let (config, pd) = (config(dir.path()), MemoryPd::new(7));
    let store = TestStore::start(&config, &pd).await;
    store.put(b"k00", b"v").await;
    store.close().await;
    let log = files(&dir.path().join("raft"), "raftlog").pop().unwrap();
    let data = fs::read(&log).unwrap();
    fs::write(&log, &data[..data.len() - 1]).unwrap();
    let error = TestStore::try_start(&config, &pd).await.err().unwrap();
    assert!(error.contains(&*log.to_string_lossy()), "{error}");
    fs::write(&log, &data).unwrap();
    TestStore::start(&config, &pd).await.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_sst_file_is_detected() {
    let base = tempfile::tempdir().unwrap();
    let original = base.path().join("original");
    let (config, pd) = (config(&original), MemoryPd::new(7));
    let store = TestStore::start(&config, &pd).await;
    for i in 0..ENTRIES {
        store.put(format!("k{i:02}").as_bytes(), &[b'v'; 200]).await;
    }
    store.close().await;
    let largest = files(&original.join("db"), "sst")
        .into_iter()
        .max_by_key(|p| fs::metadata(p).unwrap().len())
        .unwrap();
    let size = fs::metadata(&largest).unwrap().len() as usize;
    let name = largest.file_name().unwrap();
    for (i, byte) in [10, size / 3, size - 60].into_iter().enumerate() {
        let dir = base.path().join(format!("flip{i}"));
        copy_dir(&original, &dir);
        flip(&dir.join("db").join(name), byte, 3);
        let error =
            TestStore::try_start(&Config { data_dir: dir, ..config.clone() }, &pd).await.err().unwrap();
        assert!(error.contains(&*name.to_string_lossy()), "byte {byte}: {error}");
    }
    let dir = base.path().join("truncated");
    copy_dir(&original, &dir);
    let path = dir.join("db").join(name);
    let data = fs::read(&path).unwrap();
    fs::write(&path, &data[..size / 2]).unwrap();
    let error = TestStore::try_start(&Config { data_dir: dir, ..config.clone() }, &pd).await.err().unwrap();
    assert!(error.contains(&*name.to_string_lossy()), "{error}");
    let dir = base.path().join("missing");
    copy_dir(&original, &dir);
    fs::remove_file(dir.join("db").join(name)).unwrap();
    let error = TestStore::try_start(&Config { data_dir: dir, ..config.clone() }, &pd).await.err().unwrap();
    assert!(error.contains(&*name.to_string_lossy()), "{error}");
}
