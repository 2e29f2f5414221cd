//! Read-set validation for serializable transactions: everything that a transaction read must be unchanged
//! when it ends.
//!
//! Each statement reads at its own timestamp. The transaction is equivalent to one that ran entirely at its
//! commit timestamp if none of the ranges it read was written between the read and that timestamp. The
//! validation is itself a read at the commit timestamp, so concurrent writers to those ranges can no longer
//! commit before it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

use crate::error::{Error, Result};
use crate::txn::transaction::HeldLock;
use crate::txn::{KeyRange, ScanOptions, Snapshot, TxnCore};

/// Maximum number of ranges per read set. Beyond it, adjacent ranges are merged, so more is validated than
/// was read.
const RANGES_MAX: usize = 4096;
/// Number of ranges validated concurrently.
const CHECK_CONCURRENCY: usize = 8;

/// The ranges that one attempt of a statement read at one timestamp. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ReadSet {
    attempt: u64,
    ts: Timestamp,
    /// Maps start keys to end keys, where empty means unbounded. The ranges neither overlap nor touch.
    ranges: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
}

impl ReadSet {
    pub fn new(attempt: u64, ts: Timestamp) -> Self {
        ReadSet { attempt, ts, ranges: Arc::default() }
    }

    /// Returns the number of the statement attempt that made these reads.
    pub fn attempt(&self) -> u64 {
        self.attempt
    }

    /// Records that a range was read.
    pub fn add(&self, range: KeyRange) {
        if range.is_empty() {
            return;
        }
        let mut ranges = self.ranges.lock();
        insert(&mut ranges, range);
        if ranges.len() > RANGES_MAX {
            let old_ranges = std::mem::take(&mut *ranges);
            let mut old_ranges = old_ranges.into_iter();
            while let Some((start, end)) = old_ranges.next() {
                let end = old_ranges.next().map_or(end, |(_, end)| end);
                ranges.insert(start, end);
            }
        }
    }

    fn ranges(&self) -> Vec<KeyRange> {
        self.ranges.lock().iter().map(|(start, end)| KeyRange::new(start.clone(), end.clone())).collect()
    }
}

fn insert(ranges: &mut BTreeMap<Bytes, Bytes>, KeyRange { mut start, mut end }: KeyRange) {
    let reaches = |end: &Bytes, key: &Bytes| end.is_empty() || end >= key;
    if let Some((before, other_end)) = ranges.range(..=start.clone()).next_back()
        && reaches(other_end, &start)
    {
        start = before.clone();
    }
    while let Some((next, other_end)) = ranges.range(start.clone()..).next()
        && reaches(&end, next)
    {
        if !reaches(&end, other_end) || other_end.is_empty() {
            end = other_end.clone();
        }
        let next = next.clone();
        ranges.remove(&next);
    }
    ranges.insert(start, end);
}

/// Validates a range by scanning it at both timestamps, for stores such as TiKV that cannot scan for changes.
async fn compare_snapshots(
    snapshots: [&Snapshot; 2],
    range: &KeyRange,
    is_locked: impl Fn(&Bytes) -> bool,
) -> Result<()> {
    let mut sides =
        snapshots.map(|snapshot| (snapshot.scan(range.clone(), ScanOptions::default()), VecDeque::new()));
    loop {
        for (scanner, pairs) in &mut sides {
            while pairs.is_empty()
                && let Some(page) = scanner.next_page().await?
            {
                pairs.extend(page.into_iter().filter(|pair| !is_locked(&pair.key)));
            }
        }
        match sides.each_mut().map(|(_, pairs)| pairs.pop_front()) {
            [None, None] => return Ok(()),
            [before, after] if before == after => {}
            [_, Some(pair)] | [Some(pair), _] => return Err(Error::ReadsChanged { key: pair.key }),
        }
    }
}

/// The read sets and locked keys of a finishing transaction.
pub(crate) struct ReadValidator {
    core: Arc<TxnCore>,
    start_ts: Timestamp,
    reads: Vec<ReadSet>,
    /// The statement attempt that locked each key.
    locked: BTreeMap<Bytes, u64>,
    /// Timestamp of the latest read or lock.
    read_at: Timestamp,
}

impl ReadValidator {
    /// Returns `None` if there are no reads to validate.
    pub fn new(
        core: &Arc<TxnCore>,
        start_ts: Timestamp,
        reads: Vec<ReadSet>,
        locked: &BTreeMap<Bytes, HeldLock>,
    ) -> Option<Self> {
        let reads: Vec<ReadSet> = reads.into_iter().filter(|reads| !reads.ranges.lock().is_empty()).collect();
        if reads.is_empty() {
            return None;
        }
        let locked_at = locked.values().map(|lock| lock.locked_at);
        let read_at = reads.iter().map(|reads| reads.ts).chain(locked_at).max().unwrap_or_default();
        let certain = locked.iter().filter(|(_, lock)| !lock.uncertain);
        let locked = certain.map(|(key, lock)| (key.clone(), lock.attempts.0)).collect();
        Some(ReadValidator { core: core.clone(), start_ts, reads, locked, read_at })
    }

    /// Validates that all reads were consistent at a single timestamp, which suffices for a read-only
    /// transaction.
    ///
    /// # Errors
    ///
    /// Returns `Error::ReadsChanged` if they were not. Also fails if a scan fails.
    pub async fn run_at_last_read(&self) -> Result<()> {
        self.run(self.read_at).await
    }

    /// Validates that nothing that was read has changed by `now`.
    ///
    /// # Errors
    ///
    /// Returns `Error::ReadsChanged` if something changed. Also fails if a scan fails.
    pub async fn run(&self, now: Timestamp) -> Result<()> {
        let snapshot = Snapshot::new(self.core.clone(), now).ignoring_locks_of(self.start_ts);
        for reads in self.reads.iter().filter(|reads| reads.ts < now) {
            for ranges in reads.ranges().chunks(CHECK_CONCURRENCY) {
                let checks = ranges.iter().map(|range| self.check(&snapshot, reads, range));
                futures::future::try_join_all(checks).await?;
            }
        }
        Ok(())
    }

    async fn check(&self, snapshot: &Snapshot, reads: &ReadSet, range: &KeyRange) -> Result<()> {
        // Keys that were locked by then were re-evaluated under their lock.
        let is_locked = |key: &Bytes| self.locked.get(key).is_some_and(|attempt| *attempt <= reads.attempt);
        if !self.core.supports(crate::Feature::Files) {
            let old_snapshot = Snapshot::new(self.core.clone(), reads.ts).ignoring_locks_of(self.start_ts);
            return compare_snapshots([&old_snapshot, snapshot], range, is_locked).await;
        }
        let options = ScanOptions { changed_since: Some(reads.ts), ..ScanOptions::default() };
        let mut changed = snapshot.scan(range.clone(), options);
        while let Some(page) = changed.next_page().await? {
            if let Some(pair) = page.into_iter().find(|pair| !is_locked(&pair.key)) {
                return Err(Error::ReadsChanged { key: pair.key });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange::new(start.to_owned(), end.to_owned())
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let reads = ReadSet::new(0, Timestamp(1));
        for (start, end) in [("d", "f"), ("a", "b"), ("x", "y"), ("b", "c"), ("e", "g"), ("h", "h")] {
            reads.add(range(start, end));
        }
        assert_eq!(reads.ranges(), [range("a", "c"), range("d", "g"), range("x", "y")]);
        reads.add(range("b", "e"));
        assert_eq!(reads.ranges(), [range("a", "g"), range("x", "y")]);
        reads.add(range("c", ""));
        assert_eq!(reads.ranges(), [range("a", "")]);
        reads.add(range("k", "m"));
        assert_eq!(reads.ranges(), [range("a", "")]);
    }

    #[test]
    fn too_many_ranges_are_widened() {
        let reads = ReadSet::new(0, Timestamp(1));
        for i in 0..RANGES_MAX as u32 * 3 {
            reads.add(KeyRange::point(&i.to_be_bytes().map(|byte| byte / 2 * 2)));
            reads.add(KeyRange::point(&(i * 3).to_be_bytes()));
        }
        let ranges = reads.ranges();
        assert!(ranges.len() <= RANGES_MAX);
        for i in 0..RANGES_MAX as u32 * 3 {
            assert!(ranges.iter().any(|range| range.contains(&(i * 3).to_be_bytes())), "{i}");
        }
    }
}
