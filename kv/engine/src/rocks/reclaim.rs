//! Compaction of deleted data on a full disk.
//!
//! A deletion only adds tombstones, and the space returns when a compaction drops the data beneath them. On a
//! full disk none would run: refused writes cause no flush, and the input does not fit under the
//! [limit](super::compaction_space), although the output is small. The engine therefore remembers where data
//! was deleted, and can compact such a range while it watches the free space.
//!
//! Invariant: a compaction starts either within the limit on its input, or under that watch. RocksDB can only
//! cancel manual compactions, so automatic compactions are turned off while the limit is lifted.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::AsRawPtr;

use crate::{Cf, Engine, Result};

/// Maximum number of ranges that are remembered. Ordinary compactions have probably reached any older ranges.
const RANGES_MAX: usize = 1024;
/// Interval at which a compaction is checked for whether it may continue.
const WATCH_INTERVAL: Duration = Duration::from_millis(5);

/// The start and the end of a range of data keys.
pub type DataRange = (Bytes, Bytes);

/// The ranges in which data was deleted, most recent last.
#[derive(Default)]
pub(super) struct DeletedRanges(Mutex<VecDeque<DataRange>>);

impl DeletedRanges {
    /// Makes a range the most recent one.
    pub(super) fn push(&self, range: DataRange) {
        let mut ranges = self.0.lock();
        if let Some(position) = ranges.iter().rposition(|other| *other == range) {
            ranges.remove(position);
        } else if ranges.len() >= RANGES_MAX {
            ranges.pop_front();
        }
        ranges.push_back(range);
    }
}

impl Engine {
    /// Removes and returns the range with the most recent deletions, among the ranges for which `is_wanted`
    /// holds.
    pub fn take_deleted(&self, is_wanted: impl Fn(&DataRange) -> bool) -> Option<DataRange> {
        let mut ranges = self.inner.deleted.0.lock();
        let position = ranges.iter().rposition(is_wanted)?;
        ranges.remove(position)
    }

    /// Puts back a range that could not be compacted, so that it is taken last.
    pub fn defer_deleted(&self, range: DataRange) {
        let mut ranges = self.inner.deleted.0.lock();
        if !ranges.contains(&range) {
            ranges.push_front(range);
        }
    }

    /// Flushes, and compacts a range whatever the size of its files, for as long as `may_continue` holds.
    /// Returns whether it finished. Only one call may run at a time.
    ///
    /// # Errors
    ///
    /// Fails if the flush does, which also marks the engine as failed.
    pub fn reclaim(&self, range: &DataRange, may_continue: impl Fn() -> bool) -> Result<bool> {
        // This comes first, because the flush would otherwise wait for postponed compactions of level 0.
        let result = if self.disable_auto_compactions(true) {
            self.flush().map(|()| self.compact_while(range, may_continue))
        } else {
            Ok(false)
        };
        self.disable_auto_compactions(false);
        result
    }

    /// Returns `false` if RocksDB could not write its options file. The option is in effect nevertheless.
    fn disable_auto_compactions(&self, is_disabled: bool) -> bool {
        let option = [("disable_auto_compactions", if is_disabled { "true" } else { "false" })];
        let results = Cf::ALL.map(|cf| self.inner.db.set_options_cf(self.inner.handle(cf), &option));
        results.iter().all(|result| result.is_ok())
    }

    fn compact_while(&self, (start, end): &DataRange, may_continue: impl Fn() -> bool) -> bool {
        let inner = &*self.inner;
        let compact = || {
            for cf in Cf::DATA {
                inner.db.compact_range_cf(inner.handle(cf), Some(start), Some(end));
            }
        };
        inner.compaction_space.set_unlimited(true);
        let is_finished = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("reclaim".to_owned());
            let Ok(compaction) = thread.spawn_scoped(scope, compact) else { return false };
            while may_continue() {
                if compaction.is_finished() {
                    return true;
                }
                std::thread::sleep(WATCH_INTERVAL);
            }
            // RocksDB deletes the output of the cancelled compaction, and refuses the following ones.
            // SAFETY: the database is open while `self` is borrowed, and the function locks its mutex.
            unsafe { ffi::rocksdb_disable_manual_compaction(inner.db.as_raw_ptr()) };
            let _ = compaction.join();
            // SAFETY: as above. RocksDB counts these calls, and this call undoes the previous call.
            unsafe { ffi::rocksdb_enable_manual_compaction(inner.db.as_raw_ptr()) };
            false
        });
        inner.compaction_space.set_unlimited(false);
        is_finished
    }
}

#[cfg(test)]
mod tests {
    use rand::Rng;

    use super::*;
    use crate::config::EngineConfig;

    const KEYS: u32 = 1024;
    const VALUE_BYTES: usize = 4096;

    fn key(number: u32) -> Bytes {
        format!("z{number:016}").into()
    }

    /// Opens an engine that has 4 MiB in a file, and no space for ordinary compactions.
    fn full_engine(dir: &std::path::Path) -> Engine {
        let engine = Engine::open(dir, &EngineConfig::default()).unwrap();
        engine.limit_compactions(0);
        let mut batch = engine.batch();
        let mut value = vec![0_u8; VALUE_BYTES];
        for number in 0..KEYS {
            rand::rng().fill_bytes(&mut value);
            batch.put(Cf::Default, &key(number), &value);
        }
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        engine
    }

    /// Checks that only the first key is left, and takes no more space than the tombstones could.
    fn assert_reclaimed(engine: &Engine) {
        let bytes: usize = engine.inner.db.live_files().unwrap().iter().map(|file| file.size).sum();
        assert!(bytes < 1 << 20, "{bytes} bytes");
        assert!(engine.get(Cf::Default, &key(0)).unwrap().is_some());
        assert!(engine.get(Cf::Default, &key(1)).unwrap().is_none());
    }

    #[test]
    fn deleted_keys_are_compacted_also_after_a_cancelled_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let engine = full_engine(dir.path());
        let mut batch = engine.batch();
        (1..KEYS).for_each(|number| batch.delete(Cf::Default, &key(number)));
        batch.note_deleted((key(0), key(KEYS)));
        assert_eq!(engine.take_deleted(|_| true), None, "the batch has not been written");
        engine.write(batch).unwrap();
        let range = engine.take_deleted(|_| true).unwrap();
        assert!(!engine.reclaim(&range, || false).unwrap());
        assert!(engine.reclaim(&range, || true).unwrap());
        assert!(engine.failure().is_none());
        assert_reclaimed(&engine);
    }

    #[test]
    fn destroyed_range_is_compacted() {
        let dir = tempfile::tempdir().unwrap();
        let engine = full_engine(dir.path());
        engine.destroy_range(&key(1), &key(KEYS)).unwrap();
        let range = engine.take_deleted(|_| true).unwrap();
        assert!(engine.reclaim(&range, || true).unwrap());
        assert_reclaimed(&engine);
        assert_eq!(engine.take_deleted(|_| true), None);
    }

    #[test]
    fn most_recent_range_is_taken_first() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let range = |number: u32| (key(number), key(number + 1));
        for number in [1, 2, 3, 1] {
            engine.inner.deleted.push(range(number));
        }
        assert_eq!(engine.take_deleted(|other| *other != range(1)), Some(range(3)));
        engine.defer_deleted(range(3));
        let rest: Vec<_> = std::iter::from_fn(|| engine.take_deleted(|_| true)).collect();
        assert_eq!(rest, [1, 2, 3].map(range));
        (0..2 * RANGES_MAX as u32).for_each(|number| engine.inner.deleted.push(range(number)));
        assert_eq!(engine.inner.deleted.0.lock().len(), RANGES_MAX);
    }
}
