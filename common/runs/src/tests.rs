//! Runs and merges are compared with a sorted vector.

use std::cmp::Reverse;
use std::sync::Arc;

use proptest::prelude::*;
use rutile_base::spill::SpillFile;

use super::*;

/// A key, a sequence number and a payload.
type Record = (Vec<u8>, u64, Vec<u8>);

/// The prefix of all keys.
const PREFIX: &[u8] = b"p";

/// The storage of a run.
#[derive(Clone, Copy, Debug)]
enum Place {
    Memory,
    CopiedToFile,
    SharedFile,
}

fn place() -> impl Strategy<Value = Place> {
    prop::sample::select(vec![Place::Memory, Place::CopiedToFile, Place::SharedFile])
}

/// Generates keys that are often equal, end in zeros, or differ only after their abbreviation.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let padding = prop::sample::select(vec![0usize, 15]);
    let suffix = prop::collection::vec(0u8..3, 0..4);
    (padding, suffix).prop_map(|(padding, suffix)| [PREFIX, &vec![0; padding], &suffix].concat())
}

fn sorted_records() -> impl Strategy<Value = Vec<Record>> {
    let record = (key(), 0u64..3, prop::collection::vec(any::<u8>(), 0..40));
    prop::collection::vec(record, 0..60).prop_map(|mut records| {
        records.sort_by_key(|(key, seq, _)| (key.clone(), Reverse(*seq)));
        records
    })
}

fn write(records: &[Record], block_bytes: usize, place: Place, shared: &Arc<SpillFile>) -> Arc<Run> {
    let file = matches!(place, Place::SharedFile).then(|| Arc::clone(shared));
    let mut writer = RunWriter::new(block_bytes, file);
    for (key, seq, payload) in records {
        if payload.len() > 35 {
            writer.end_block();
        }
        writer.add(key, *seq, |out| out.extend_from_slice(payload));
        writer.write_blocks().unwrap();
    }
    let run = writer.finish().unwrap();
    Arc::new(if matches!(place, Place::CopiedToFile) { run.copy_to_file().unwrap() } else { run })
}

fn current(cursor: &Cursor) -> Option<Record> {
    cursor.current().map(|entry| (entry.key.to_vec(), entry.seq, entry.payload.to_vec()))
}

proptest! {
    /// After each run is added, some records are taken. The model sorts the remaining records stably.
    #[test]
    fn merge_matches_a_stable_sort(
        steps in prop::collection::vec((sorted_records(), place(), 0usize..20), 0..8),
        block_bytes in 1usize..300,
        prefix_len in 0..=PREFIX.len(),
    ) {
        let file = Arc::new(SpillFile::create().unwrap());
        let mut merge = Merge::new(prefix_len);
        let mut model: Vec<Record> = Vec::new();
        let take_all = (Vec::new(), Place::Memory, usize::MAX);
        for (records, place, taken) in steps.into_iter().chain([take_all]) {
            merge.add(write(&records, block_bytes, place, &file).scan().unwrap());
            model.extend(records);
            model.sort_by(|a, b| a.0.cmp(&b.0));
            for expected in model.drain(..taken.min(model.len())) {
                prop_assert_eq!(merge.first().and_then(current), Some(expected));
                merge.next().unwrap();
            }
        }
        prop_assert_eq!(merge.source_count(), 0);
        prop_assert_eq!(Arc::strong_count(&file), 1);
    }

    #[test]
    fn cursor_matches_a_position_in_a_vector(
        records in sorted_records(),
        place in place(),
        block_bytes in 1usize..300,
        targets in prop::collection::vec((key(), 0u64..4), 1..10),
    ) {
        let file = Arc::new(SpillFile::create().unwrap());
        file.append(b"another run").unwrap();
        let run = write(&records, block_bytes, place, &file);
        for (key, below) in targets {
            let position = records.partition_point(|record| record.0 < key || (record.0 == key && record.1 >= below));
            let mut advanced = run.scan().unwrap();
            advanced.advance(&key, below).unwrap();
            prop_assert_eq!(current(&advanced), records.get(position).cloned());

            let mut cursor = run.cursor();
            cursor.seek(&key, below).unwrap();
            prop_assert_eq!(current(&cursor), records.get(position).cloned());
            for expected in records[..position].iter().rev() {
                prop_assert!(cursor.previous().unwrap());
                prop_assert_eq!(current(&cursor), Some(expected.clone()));
            }
            prop_assert!(!cursor.previous().unwrap());
        }
    }
}

#[test]
fn long_run_is_written_as_it_grows() {
    let file = Arc::new(SpillFile::create().unwrap());
    let mut writer = RunWriter::new(4096, Some(Arc::clone(&file)));
    for number in 0..100_000u64 {
        writer.add(&number.to_be_bytes(), 0, |_| ());
        writer.write_blocks().unwrap();
    }
    assert!(file.len() > 1 << 20);
    let run = Arc::new(writer.finish().unwrap());
    assert_eq!(run.size_bytes(), file.len());
    let idle_bytes = run.memory_bytes();
    let mut cursor = run.scan().unwrap();
    for number in 0..100_000u64 {
        assert_eq!(cursor.key(), Some(&number.to_be_bytes()[..]));
        cursor.next().unwrap();
    }
    assert_eq!(cursor.key(), None);
    assert_eq!(run.memory_bytes(), idle_bytes, "a scan has filled the cache");
}

#[test]
fn damaged_block_is_an_error() {
    let file = Arc::new(SpillFile::create().unwrap());
    let run = write(&[(b"key".to_vec(), 0, Vec::new())], 64, Place::Memory, &file);
    let mut run = Arc::into_inner(run).unwrap();
    run.corrupt(5);
    assert!(Arc::new(run).scan().is_err());
}
