//! The GC compaction filter, which drops old MVCC versions during compaction without extra reads, Raft
//! entries or writes. Its counterpart is TiKV's `WriteCompactionFilter`.
//!
//! Replicas compact at different times. The filter therefore drops only records that no read at or above the
//! safe point can observe, regardless of what the replica has applied: Lock and Rollback records, and
//! versions shadowed by a newer one. It keeps a key's latest delete and versions whose values are in the
//! default column family; `txn::gc` removes those through Raft.

use std::ffi::CStr;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rutile_proto::ids::Timestamp;

use super::TS_SIZE_BYTES;
use crate::{Cf, Engine, EngineIterator, IterOptions, Result};

const NAME: &CStr = c"rutile.Garbage";

/// Classification of a write record, for GC purposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteRecordKind {
    /// A put with an inline value.
    Version,
    Deletion,
    /// A put whose value is in the default column family.
    LongVersion,
    /// A Lock or Rollback record, which readers skip.
    LockOrRollback,
}

/// Defines which records are garbage. The caller supplies it, because the engine does not know the record
/// format.
#[derive(Clone, Copy, Debug)]
pub struct GcRule {
    /// The GC safe point, below which there are no reads.
    pub safe_point: Timestamp,
    /// Classifies a record, or returns `None` if it cannot be parsed.
    pub classify: fn(&[u8]) -> Option<WriteRecordKind>,
}

impl Default for GcRule {
    fn default() -> Self {
        GcRule { safe_point: Timestamp::ZERO, classify: |_| None }
    }
}

/// Decides which records of the write column family to drop. Records must be passed in key order.
pub struct GcFilter {
    rule: GcRule,
    /// The last key for which a version at or below the safe point was seen.
    covered: Vec<u8>,
}

impl GcFilter {
    /// Creates a filter for one compaction.
    #[must_use]
    pub fn new(rule: GcRule) -> Self {
        GcFilter { rule, covered: Vec::new() }
    }

    /// Returns whether a compaction may drop the next record.
    pub fn should_drop(&mut self, key: &[u8], value: &[u8]) -> bool {
        let Some((key, ts)) = key.split_last_chunk::<TS_SIZE_BYTES>() else { return false };
        if Timestamp(!u64::from_be_bytes(*ts)) > self.rule.safe_point {
            return false;
        }
        match (self.rule.classify)(value) {
            None => false,
            Some(WriteRecordKind::LockOrRollback) => true,
            Some(record) if self.covered == key => record != WriteRecordKind::LongVersion,
            Some(_) => {
                key.clone_into(&mut self.covered);
                false
            }
        }
    }
}

impl CompactionFilter for GcFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        if self.should_drop(key, value) { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// Creates the filter for each compaction from the current rule.
#[derive(Clone, Default)]
pub(super) struct GcFilterFactory(Arc<Mutex<GcRule>>);

impl CompactionFilterFactory for GcFilterFactory {
    type Filter = GcFilter;

    fn create(&mut self, _: CompactionFilterContext) -> GcFilter {
        // No other code of the store runs on RocksDB's compaction threads.
        super::disable_perf_counters();
        GcFilter::new(*self.0.lock())
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

impl Engine {
    /// Sets the rule for future compactions. The safe point never decreases. Dropped records also disappear
    /// from snapshots taken earlier.
    pub fn set_gc_rule(&self, rule: GcRule) {
        let mut current = self.inner.gc_filter.0.lock();
        *current = GcRule { safe_point: rule.safe_point.max(current.safe_point), ..rule };
    }

    /// Returns the current rule. Compactions have dropped only records that it allows.
    #[must_use]
    pub fn gc_rule(&self) -> GcRule {
        *self.inner.gc_filter.0.lock()
    }

    /// Compacts the write column family immediately.
    pub fn compact_versions(&self) {
        self.inner.db.compact_range_cf(self.inner.handle(Cf::Write), None::<&[u8]>, None::<&[u8]>);
    }

    /// Returns a cursor over the write records that exist now. It ignores gaps.
    #[must_use]
    pub fn versions(&self) -> VersionCursor {
        let mut snapshot = self.snapshot();
        snapshot.gaps = None;
        let options = IterOptions { prefix_seek: true, ..IterOptions::default() };
        VersionCursor(Arc::new(snapshot).iter(Cf::Write, options))
    }
}

/// Lists the write records of one key after another.
pub struct VersionCursor(EngineIterator);

impl VersionCursor {
    /// Returns the data keys of the write record `newest` and of all older records of the same key.
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot be read.
    pub fn at_or_before(&mut self, newest: &[u8]) -> Result<Vec<Vec<u8>>> {
        let key = &newest[..newest.len().saturating_sub(TS_SIZE_BYTES)];
        let mut keys = Vec::new();
        let mut valid = self.0.seek(newest)?;
        while valid && self.0.key().starts_with(key) {
            keys.push(self.0.key().to_vec());
            valid = self.0.next()?;
        }
        Ok(keys)
    }
}
