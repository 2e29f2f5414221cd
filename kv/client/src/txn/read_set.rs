//! Read-set validation: the commit-time check that takes the place of range locks in optimistic transactions
//! and on stores that have none.
//!
//! Each page of a locking scan is read at its own timestamp. The transaction is equivalent to one that ran
//! entirely at its commit timestamp if none of these ranges was written between the read and that timestamp.
//! The validation is itself a read at the commit timestamp, so concurrent writers to those ranges can no
//! longer commit before it.
//!
//! A new key that the scan's filter rejects does not count as a change, because the scan would have had the
//! same result with it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use crate::error::{Error, Result};
use crate::txn::state::RangeRead;
use crate::txn::{KvPair, ScanOptions, Snapshot, TxnCore};

/// Number of ranges validated concurrently.
const CHECK_CONCURRENCY: usize = 8;

/// Adds a range to a map from start keys to end keys, whose ranges neither overlap nor touch.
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
async fn compare_snapshots(snapshots: [&Snapshot; 2], read: &RangeRead) -> Result<()> {
    let RangeRead { range, filter, .. } = read;
    let mut sides =
        snapshots.map(|snapshot| (snapshot.scan(range.clone(), ScanOptions::default()), VecDeque::new()));
    loop {
        for (scanner, pairs) in &mut sides {
            while pairs.is_empty()
                && let Some(page) = scanner.next_page().await?
            {
                pairs.extend(page);
            }
        }
        let [(_, old), (_, new)] = &mut sides;
        let is_irrelevant_insert = |pair: &mut KvPair| {
            old.front().is_none_or(|next| pair.key < next.key)
                && filter.as_ref().is_some_and(|filter| !filter(pair))
        };
        if new.pop_front_if(is_irrelevant_insert).is_some() {
            continue;
        }
        match sides.each_mut().map(|(_, pairs)| pairs.pop_front()) {
            [None, None] => return Ok(()),
            [before, after] if before == after => {}
            [_, Some(pair)] | [Some(pair), _] => return Err(Error::LockLost { key: pair.key }),
        }
    }
}

/// The ranges that a finishing transaction has scanned without range locks.
pub(crate) struct ReadValidator {
    core: Arc<TxnCore>,
    start_ts: Timestamp,
    reads: Vec<RangeRead>,
}

impl ReadValidator {
    /// Returns `None` if there are no reads to validate.
    pub fn new(core: &Arc<TxnCore>, start_ts: Timestamp, mut reads: Vec<RangeRead>) -> Option<Self> {
        if reads.is_empty() {
            return None;
        }
        let unfiltered = reads.extract_if(.., |read| read.filter.is_none());
        let merged = merge(unfiltered.map(|read| (read.ts, read.range)).collect());
        reads.extend(merged.into_iter().map(|(ts, range)| RangeRead { ts, range, filter: None }));
        Some(ReadValidator { core: core.clone(), start_ts, reads })
    }

    /// Validates that nothing that was read has changed by `now`.
    ///
    /// # Errors
    ///
    /// Returns `Error::LockLost` if something changed. Also fails if a scan fails.
    pub fn run(&self, now: Timestamp) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let snapshot = Snapshot::new(self.core.clone(), now).ignoring_locks_of(self.start_ts);
            for reads in self.reads.chunks(CHECK_CONCURRENCY) {
                let checks = reads.iter().map(|read| self.check(&snapshot, read));
                futures::future::try_join_all(checks).await?;
            }
            Ok(())
        })
    }

    /// Validates that nothing that was read has changed so far.
    ///
    /// # Errors
    ///
    /// Fails as [`ReadValidator::run`] does, or if PD is unavailable.
    pub async fn run_now(&self) -> Result<()> {
        self.run(self.core.cluster.timestamp().await?).await
    }

    async fn check(&self, snapshot: &Snapshot, read: &RangeRead) -> Result<()> {
        let read_at = read.ts;
        let range = &read.range;
        if read_at >= snapshot.ts() {
            return Ok(());
        }
        if self.core.is_on_tikv() {
            let old_snapshot = Snapshot::new(self.core.clone(), read_at).ignoring_locks_of(self.start_ts);
            return compare_snapshots([&old_snapshot, snapshot], read).await;
        }
        let options = ScanOptions { changed_since: Some(read_at), limit: Some(1), ..ScanOptions::default() };
        let changed = snapshot.scan(range.clone(), options).collect().await?.pop();
        changed.map_or(Ok(()), |pair| Err(Error::LockLost { key: pair.key }))
    }
}

/// Merges the adjacent ranges that were read at the same timestamp.
fn merge(reads: Vec<(Timestamp, KeyRange)>) -> Vec<(Timestamp, KeyRange)> {
    let mut by_timestamp: BTreeMap<Timestamp, BTreeMap<Bytes, Bytes>> = BTreeMap::new();
    for (ts, range) in reads {
        insert(by_timestamp.entry(ts).or_default(), range);
    }
    let flatten = |(ts, ranges): (Timestamp, BTreeMap<Bytes, Bytes>)| {
        ranges.into_iter().map(move |(start, end)| (ts, KeyRange { start, end }))
    };
    by_timestamp.into_iter().flat_map(flatten).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(ts: u64, ranges: &[(&'static str, &'static str)]) -> Vec<(Timestamp, KeyRange)> {
        ranges.iter().map(|(start, end)| (Timestamp(ts), KeyRange::new(*start, *end))).collect()
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut all = reads(1, &[("d", "f"), ("a", "b"), ("x", "y"), ("b", "c"), ("e", "g")]);
        assert_eq!(merge(all.clone()), reads(1, &[("a", "c"), ("d", "g"), ("x", "y")]));
        all.extend(reads(1, &[("b", "e")]));
        assert_eq!(merge(all.clone()), reads(1, &[("a", "g"), ("x", "y")]));
        all.extend(reads(1, &[("c", ""), ("k", "m")]));
        assert_eq!(merge(all), reads(1, &[("a", "")]));
    }

    #[test]
    fn ranges_of_different_timestamps_stay_apart() {
        let all = [reads(1, &[("a", "c")]), reads(2, &[("b", "d")])].concat();
        assert_eq!(merge(all.clone()), all);
    }
}
