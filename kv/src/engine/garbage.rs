//! Compactions leave old versions out: what they read anyway costs no search, no raft entry and no write of its own.
//!
//! Replicas compact at different times, so only records go whose absence no read at or above the safe point can tell, whatever else
//! the replica has or has not applied yet: marks, and versions beneath another one. A key's newest removal stays, and so do versions whose
//! values lie in another column family: these go through raft (`txn/gc.rs`).

use std::ffi::CStr;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use rutile_proto::ids::Timestamp;

use super::rocks::TS_SIZE_BYTES;
use super::{Cf, Engine, IterOptions, Result};

const NAME: &CStr = c"rutile.Garbage";

/// What a record of the write family is, as far as it matters here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// A value within the record, or a removal.
    Version,
    /// A value that lies elsewhere.
    LongVersion,
    /// Of a lock or a rollback: readers step over it.
    Mark,
}

/// What is garbage. The engine does not know the form of records.
#[derive(Clone, Copy, Debug)]
pub struct GarbageRule {
    /// Nobody reads below it.
    pub safe_point: Timestamp,
    /// `None` for what is no record.
    pub record: fn(&[u8]) -> Option<Record>,
}

impl Default for GarbageRule {
    fn default() -> Self {
        GarbageRule { safe_point: Timestamp::ZERO, record: |_| None }
    }
}

/// Judges records of the write family in their order.
pub struct GarbageFilter {
    rule: GarbageRule,
    /// The last key of which a version at or below the safe point was seen.
    covered: Vec<u8>,
}

impl GarbageFilter {
    #[must_use]
    pub fn new(rule: GarbageRule) -> Self {
        GarbageFilter { rule, covered: Vec::new() }
    }

    /// Whether a compaction may leave the next record out.
    pub fn drops(&mut self, key: &[u8], value: &[u8]) -> bool {
        let Some((key, ts)) = key.split_last_chunk::<TS_SIZE_BYTES>() else { return false };
        if Timestamp(!u64::from_be_bytes(*ts)) > self.rule.safe_point {
            return false;
        }
        match (self.rule.record)(value) {
            None => false,
            Some(Record::Mark) => true,
            Some(record) if self.covered == key => record == Record::Version,
            Some(_) => {
                key.clone_into(&mut self.covered);
                false
            }
        }
    }
}

impl CompactionFilter for GarbageFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        if self.drops(key, value) { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// The rule that compactions begin with.
#[derive(Clone, Default)]
pub(super) struct Garbage(Arc<Mutex<GarbageRule>>);

impl CompactionFilterFactory for Garbage {
    type Filter = GarbageFilter;

    fn create(&mut self, _: CompactionFilterContext) -> GarbageFilter {
        GarbageFilter::new(*self.0.lock())
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

impl Engine {
    /// For compactions from now on. What they leave out is gone for snapshots, too, that were taken before.
    pub fn set_garbage_rule(&self, rule: GarbageRule) {
        let mut known = self.inner.garbage.0.lock();
        *known = GarbageRule { safe_point: rule.safe_point.max(known.safe_point), ..rule };
    }

    /// Nothing else has been left out.
    #[must_use]
    pub fn garbage_rule(&self) -> GarbageRule {
        *self.inner.garbage.0.lock()
    }

    /// Compacts the write family now.
    pub fn compact_versions(&self) {
        self.inner.db.compact_range_cf(self.inner.handle(Cf::Write), None::<&[u8]>, None::<&[u8]>);
    }

    /// The data keys of a record of the write family and of all older ones of its key, as far as they are there.
    pub fn versions_from(&self, newest: &[u8]) -> Result<Vec<Vec<u8>>> {
        let key = &newest[..newest.len().saturating_sub(TS_SIZE_BYTES)];
        let upper = [key, &[u8::MAX; TS_SIZE_BYTES + 1]].concat();
        let options = IterOptions { upper, prefix_seek: true, ..IterOptions::default() };
        let mut cursor = Arc::new(self.snapshot()).iter(Cf::Write, options);
        let (mut found, mut valid) = (Vec::new(), cursor.seek(newest)?);
        while valid {
            found.push(cursor.key().to_vec());
            valid = cursor.next()?;
        }
        Ok(found)
    }
}
