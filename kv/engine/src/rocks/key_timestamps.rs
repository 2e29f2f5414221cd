//! An in-memory upper bound on the timestamps of each key's write records, which saves a seek through every
//! level.
//!
//! Keys are hashed to slots, and each slot holds the largest timestamp that a write batch has put for any of
//! its keys. A collision can only raise a bound. Records that did not come through a batch of this process,
//! because they were ingested or stored before the engine was opened, share
//! [one bound](super::recent_versions).
//!
//! Invariant: a bound is raised before the record becomes visible. A caller that takes a snapshot and then
//! asks for a bound therefore gets one that covers the snapshot.

use std::sync::atomic::{AtomicU64, Ordering};

use rutile_proto::ids::Timestamp;

use super::TS_SIZE_BYTES;
use crate::{EngineSnapshot, in_unit_tests};

/// Not seeded at random, so that a simulation is repeatable.
static HASHER: ahash::RandomState = ahash::RandomState::with_seeds(1, 2, 3, 4);

/// Number of slots. Bounds stop being useful to a transaction once about as many keys were written since its
/// start.
fn slots() -> usize {
    if in_unit_tests!() { 1 << 10 } else { 1 << 18 }
}

/// The largest timestamps that write batches have put into the write column family, by hash of the key.
pub(super) struct KeyTimestamps(Box<[AtomicU64]>);

impl Default for KeyTimestamps {
    fn default() -> Self {
        KeyTimestamps(std::iter::repeat_with(AtomicU64::default).take(slots()).collect())
    }
}

impl KeyTimestamps {
    fn slot(&self, key: &[u8]) -> &AtomicU64 {
        &self.0[HASHER.hash_one(key) as usize % slots()]
    }

    /// Records the key of a write record, which ends in its inverted timestamp.
    pub(super) fn record(&self, version: &[u8]) {
        if let Some((key, ts)) = version.split_last_chunk::<TS_SIZE_BYTES>() {
            self.slot(key).fetch_max(!u64::from_be_bytes(*ts), Ordering::SeqCst);
        }
    }
}

impl EngineSnapshot {
    /// Returns a timestamp that no write record of a data key exceeds, without reading. It is
    /// [`Timestamp::MAX`] if none is known.
    #[must_use]
    pub fn timestamp_bound(&self, key: &[u8]) -> Timestamp {
        // A read in a gap must fail.
        let Some(stored) = self.inner.ingested.bound().filter(|_| self.gaps.is_none()) else {
            return Timestamp::MAX;
        };
        stored.max(Timestamp(self.inner.key_timestamps.slot(key).load(Ordering::SeqCst)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineConfig;
    use crate::{Cf, Engine, SstWriter};

    fn append_ts(key: &[u8], ts: Timestamp) -> Vec<u8> {
        [key, &(!ts.0).to_be_bytes()].concat()
    }

    #[test]
    fn bounds_cover_written_ingested_and_reopened_records() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Engine::open(&dir.path().join("db"), &EngineConfig::default()).unwrap();
        let bound = |engine: &Engine, key: &[u8]| engine.snapshot().timestamp_bound(key);
        let engine = open();
        engine.bound_files(engine.file_set().unwrap(), Timestamp(10)).unwrap();
        let mut batch = engine.batch();
        for ts in [30, 20] {
            batch.put(Cf::Write, &append_ts(b"a", Timestamp(ts)), b"");
        }
        engine.write(batch).unwrap();
        assert_eq!(bound(&engine, b"a"), Timestamp(30));
        assert!((0..=u8::MAX).any(|key| bound(&engine, &[key]) == Timestamp(10)));

        let options = engine.sst_options(Cf::Write);
        let path = dir.path().join("external.sst");
        let mut writer = SstWriter::create(&options, &path).unwrap();
        writer.put(&append_ts(b"b", Timestamp(40)), b"").unwrap();
        writer.finish().unwrap();
        let listed_before = engine.file_set().unwrap();
        engine.ingest(&[(Cf::Write, path)]).unwrap();
        engine.bound_files(listed_before, Timestamp(35)).unwrap();
        assert_eq!(bound(&engine, b"b"), Timestamp::MAX);
        engine.bound_files(engine.file_set().unwrap(), Timestamp(50)).unwrap();
        assert_eq!(bound(&engine, b"b"), Timestamp(50));

        engine.flush().unwrap();
        drop(engine);
        assert_eq!(bound(&open(), b"a"), Timestamp::MAX);
    }
}
