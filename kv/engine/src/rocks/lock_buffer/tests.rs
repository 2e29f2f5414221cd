//! Compares the `lock` column family with a sorted map, across snapshots, crashes and concurrent writers.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::config::EngineConfig;
use crate::unit_tests::inject;
use crate::{EngineSnapshot, FirstKey, IterOptions};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

const KEYS: u8 = 24;

fn open(dir: &Path) -> Engine {
    let engine = Engine::open(&dir.join("db"), &EngineConfig::default()).unwrap();
    engine.enable_lock_buffer();
    engine
}

fn key_of(number: u8) -> Vec<u8> {
    vec![b'z', number]
}

fn random_key(rng: &mut StdRng) -> Vec<u8> {
    key_of(rng.random_range(0..KEYS))
}

fn random_range(rng: &mut StdRng) -> (Vec<u8>, Vec<u8>) {
    let start = rng.random_range(0..KEYS);
    (key_of(start), key_of(rng.random_range(start + 1..=KEYS)))
}

fn write_random_batch(engine: &Engine, model: &mut Model, rng: &mut StdRng) {
    let mut batch = engine.batch();
    let change_count = if rng.random_bool(0.03) { 30 } else { rng.random_range(1..5) };
    for _ in 0..change_count {
        match rng.random_range(0..100) {
            0 => {
                let (start, end) = random_range(rng);
                batch.delete_range(Cf::Lock, &start, &end);
                model.retain(|key, _| !(&start..&end).contains(&key));
            }
            1..50 => {
                let key = random_key(rng);
                // An empty value must not be taken for a removal.
                let value: Vec<u8> = (0..rng.random_range(0..4)).map(|_| rng.random()).collect();
                batch.put(Cf::Lock, &key, &value);
                model.insert(key, value);
            }
            _ => {
                let key = random_key(rng);
                batch.delete(Cf::Lock, &key);
                model.remove(&key);
            }
        }
    }
    engine.write(batch).unwrap();
}

/// Checks point reads of all keys, and random moves of an iterator with random bounds.
fn check_reads(snapshot: &Arc<EngineSnapshot>, model: &Model, rng: &mut StdRng) {
    for key in (0..KEYS).map(key_of) {
        assert_eq!(snapshot.get(Cf::Lock, &key).unwrap().as_deref(), model.get(&key).map(Vec::as_slice));
    }
    let (lower, upper) = random_range(rng);
    let first = model.range(lower.clone()..upper.clone()).next();
    let expected = first.map_or(FirstKey::Absent, |(key, _)| FirstKey::Found(key.clone()));
    assert_eq!(snapshot.first_key(Cf::Lock, &lower, &upper, 1 << 20).unwrap(), expected);

    let lower = if rng.random_bool(0.3) { Vec::new() } else { lower };
    let upper = if rng.random_bool(0.3) { Vec::new() } else { upper };
    let keys: Vec<&Vec<u8>> =
        model.keys().filter(|key| **key >= lower && (upper.is_empty() || **key < upper)).collect();
    let mut cursor = snapshot.iter(Cf::Lock, IterOptions { lower, upper, ..IterOptions::default() });
    let mut position: Option<usize> = None;
    for _ in 0..30 {
        let key = random_key(rng);
        let (is_valid, index) = match (position, rng.random_range(0..3), rng.random_range(0..4)) {
            (Some(index), 0, _) => (cursor.next(), Some(index + 1)),
            (Some(index), 1, _) => (cursor.prev(), index.checked_sub(1)),
            (_, _, 0) => (cursor.seek_to_first(), Some(0)),
            (_, _, 1) => (cursor.seek_to_last(), keys.len().checked_sub(1)),
            (_, _, 2) => (cursor.seek(&key), Some(keys.partition_point(|other| **other < key))),
            _ => (cursor.seek_for_prev(&key), keys.partition_point(|other| **other <= key).checked_sub(1)),
        };
        position = index.filter(|index| *index < keys.len());
        assert_eq!(is_valid.unwrap(), position.is_some());
        let expected = position.map(|index| (&keys[index][..], &model[keys[index]][..]));
        assert_eq!(cursor.valid().then(|| (cursor.key(), cursor.value())), expected);
    }
}

fn run_against_model(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(dir.path());
    let mut model = Model::new();
    let mut flushed = Model::new();
    let mut old_snapshot = (Arc::new(engine.snapshot()), model.clone());
    for _ in 0..400 {
        write_random_batch(&engine, &mut model, &mut rng);
        let snapshot = Arc::new(engine.snapshot());
        check_reads(&snapshot, &model, &mut rng);
        check_reads(&old_snapshot.0, &old_snapshot.1, &mut rng);
        let key = random_key(&mut rng);
        assert_eq!(engine.get(Cf::Lock, &key).unwrap().as_deref(), model.get(&key).map(Vec::as_slice));
        match rng.random_range(0..100) {
            0..10 => old_snapshot = (snapshot, model.clone()),
            10..14 => {
                engine.flush().unwrap();
                flushed = model.clone();
            }
            14..16 => {
                let image = engine.crash_image().unwrap();
                drop((snapshot, old_snapshot, engine));
                image.restore().unwrap();
                engine = open(dir.path());
                model = flushed.clone();
                old_snapshot = (Arc::new(engine.snapshot()), model.clone());
            }
            _ => {}
        }
    }
}

#[test]
fn locks_match_a_model_across_snapshots_and_crashes() {
    for seed in 0..8 {
        println!("seed {seed}");
        run_against_model(seed);
    }
}

#[test]
fn model_detects_missing_safeguards() {
    for bug in [EngineBug::BufferOverStoredLock, EngineBug::IgnoreLockJournal] {
        inject(Some(bug));
        let is_detected =
            (0..8).any(|seed| catch_unwind(AssertUnwindSafe(|| run_against_model(seed))).is_err());
        inject(None);
        assert!(is_detected, "{bug:?}");
    }
}

#[test]
fn only_long_lived_locks_reach_the_column_family() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut batch = engine.batch();
    batch.put(Cf::Lock, b"zlong", b"lock");
    engine.write(batch).unwrap();
    for number in 1..100 {
        let mut batch = engine.batch();
        batch.put(Cf::Lock, &key_of(number), b"lock");
        if number > 1 {
            batch.delete(Cf::Lock, &key_of(number - 1));
        }
        engine.write(batch).unwrap();
    }
    assert_eq!(engine.property(Cf::Lock, rocksdb::properties::NUM_ENTRIES_ACTIVE_MEM_TABLE), 1);
}

/// Many small records fill many slots, and then large records fill few.
#[test]
fn journal_keeps_few_released_locks() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for value_len in [0, 800] {
        for number in 0..100 {
            let mut batch = engine.batch();
            batch.put(Cf::Lock, &key_of(number + 1), &vec![0; value_len]);
            batch.delete(Cf::Lock, &key_of(number));
            engine.write(batch).unwrap();
        }
    }
    let mut cursor = Arc::new(engine.snapshot()).iter(Cf::Raft, IterOptions::default());
    let mut sizes = Vec::new();
    cursor.seek_to_first().unwrap();
    while cursor.valid() {
        sizes.push(cursor.value().len());
        cursor.next().unwrap();
    }
    assert!(sizes.len() <= 4, "{sizes:?}");
}

#[test]
fn nothing_is_journaled_until_the_buffer_is_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
    let mut batch = engine.batch();
    batch.put(Cf::Lock, b"zk", b"lock");
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    assert!(engine.get_flushed(Cf::Lock, b"zk").unwrap().is_some());
    assert!(Journal::read(&engine).unwrap().1.is_empty());
}

/// Takes the steps of a write one by one, which concurrent threads would interleave with a reader only by chance.
#[test]
fn snapshot_has_the_locks_of_a_write_in_progress_once_it_has_its_record() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let has_lock = || engine.snapshot().get(Cf::Lock, b"zk").unwrap().is_some();
    let change = LockChange { key: Bytes::from_static(b"zk"), value: Some(Bytes::new()) };
    let mut locks = BufferedLocks::default();
    replay(&mut locks, &change, 1);
    let mut batch = engine.batch();
    let slot = Journal::default().append_checkpoint(&mut batch, vec![change]);
    let earlier_sequence = engine.inner.db.latest_sequence_number();
    let write = WriteInProgress { locks, record_number: 1, slot, earlier_sequence };
    engine.inner.lock_buffer.publish(BufferedLocks::default(), Some(write));
    assert!(!has_lock());

    let mut other_batch = engine.batch();
    other_batch.put(Cf::Default, b"zother", b"value");
    engine.write(other_batch).unwrap();
    assert!(!has_lock());

    engine.write(batch).unwrap();
    assert!(has_lock());
}

#[test]
fn snapshot_has_the_locks_of_a_write_that_overtakes_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let overtake = std::sync::Once::new();
    let (_, locks) = engine.inner.lock_buffer.pair_with(&engine.inner, || {
        overtake.call_once(|| {
            let mut batch = engine.batch();
            batch.put(Cf::Lock, b"zk", b"lock");
            engine.write(batch).unwrap();
        });
        Arc::new(engine.inner.db.snapshot())
    });
    assert!(locks.contains_key(&b"zk"[..]));
}

/// Each batch writes the same counter to a lock and to another column family. One more writer changes no locks,
/// so that a later sequence number does not imply a change of the buffer.
#[test]
fn snapshots_have_whole_batches_during_concurrent_writes() {
    const WRITERS: u8 = 2;
    let dir = tempfile::tempdir().unwrap();
    let engine = &open(dir.path());
    let write_counters = |families: &[Cf], key: &[u8]| {
        for counter in 0..20_000_u32 {
            let mut batch = engine.batch();
            for cf in families {
                if counter % 3 == 0 {
                    batch.delete(*cf, key);
                } else {
                    batch.put(*cf, key, &counter.to_be_bytes());
                }
            }
            engine.write(batch).unwrap();
        }
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| scope.spawn(move || write_counters(&[Cf::Lock, Cf::Default], &key_of(writer))))
            .collect();
        scope.spawn(|| write_counters(&[Cf::Default], &key_of(WRITERS)));
        while !writers.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            let snapshot = engine.snapshot();
            for key in (0..WRITERS).map(key_of) {
                assert_eq!(snapshot.get(Cf::Lock, &key).unwrap(), snapshot.get(Cf::Default, &key).unwrap());
            }
        }
    });
}
