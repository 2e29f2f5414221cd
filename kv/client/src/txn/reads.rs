//! What a serializable transaction has read: at its end all of it must be as it was.
//!
//! Each statement reads at a timestamp of its own. The transaction is as good as if it had happened at its commit timestamp when nobody
//! has written in the ranges it read between then and there; the check is itself a read at the commit timestamp, so that nobody who is
//! about to write there can commit before it any more.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

use crate::error::{Error, Result};
use crate::txn::transaction::LockedKey;
use crate::txn::{KeyRange, ScanOptions, Snapshot, TxnCore};

/// Beyond so many ranges of one statement, neighbours become one: more is checked than was read.
const RANGES_MAX: usize = 4096;
/// Ranges that are checked at once.
const CHECKS_AT_ONCE: usize = 8;

/// Ranges that one try of a statement has read at one timestamp. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    try_number: u64,
    ts: Timestamp,
    /// Ends (empty: unbounded) by starts; they neither overlap nor touch.
    ranges: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
}

impl Reads {
    pub fn new(try_number: u64, ts: Timestamp) -> Self {
        Reads { try_number, ts, ranges: Arc::default() }
    }

    /// The try of a statement that reads.
    pub fn try_number(&self) -> u64 {
        self.try_number
    }

    /// Notes that a range was read.
    pub fn add(&self, range: KeyRange) {
        if range.is_empty() {
            return;
        }
        let mut ranges = self.ranges.lock();
        insert(&mut ranges, range);
        if ranges.len() > RANGES_MAX {
            let all = std::mem::take(&mut *ranges);
            let mut all = all.into_iter();
            while let Some((start, end)) = all.next() {
                let end = all.next().map_or(end, |(_, end)| end);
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
    if let Some((before, its_end)) = ranges.range(..=start.clone()).next_back()
        && reaches(its_end, &start)
    {
        start = before.clone();
    }
    while let Some((next, its_end)) = ranges.range(start.clone()..).next()
        && reaches(&end, next)
    {
        if !reaches(&end, its_end) || its_end.is_empty() {
            end = its_end.clone();
        }
        let next = next.clone();
        ranges.remove(&next);
    }
    ranges.insert(start, end);
}

/// Stores of another make do not tell what has changed: the range is read as it was and as it is.
async fn compare(
    snapshots: [&Snapshot; 2],
    range: &KeyRange,
    is_guarded: impl Fn(&Bytes) -> bool,
) -> Result<()> {
    let mut sides =
        snapshots.map(|snapshot| (snapshot.scan(range.clone(), ScanOptions::default()), VecDeque::new()));
    loop {
        for (scanner, pairs) in &mut sides {
            while pairs.is_empty()
                && let Some(page) = scanner.next_page().await?
            {
                pairs.extend(page.into_iter().filter(|pair| !is_guarded(&pair.key)));
            }
        }
        match sides.each_mut().map(|(_, pairs)| pairs.pop_front()) {
            [None, None] => return Ok(()),
            [then, now] if then == now => {}
            [_, Some(pair)] | [Some(pair), _] => return Err(Error::ReadsChanged { key: pair.key }),
        }
    }
}

/// All reads of a transaction that ends, and what it has locked.
pub(crate) struct ReadCheck {
    core: Arc<TxnCore>,
    start_ts: Timestamp,
    reads: Vec<Reads>,
    /// The try of a statement that locked a key.
    locked: BTreeMap<Bytes, u64>,
    /// When the last of it was read.
    read_at: Timestamp,
}

impl ReadCheck {
    /// `None`: nothing was read that must be checked.
    pub fn new(
        core: &Arc<TxnCore>,
        start_ts: Timestamp,
        reads: Vec<Reads>,
        locked: &BTreeMap<Bytes, LockedKey>,
    ) -> Option<Self> {
        let reads: Vec<Reads> = reads.into_iter().filter(|reads| !reads.ranges.lock().is_empty()).collect();
        if reads.is_empty() {
            return None;
        }
        let locked_at = locked.values().map(|lock| lock.locked_at);
        let read_at = reads.iter().map(|reads| reads.ts).chain(locked_at).max().unwrap_or_default();
        let certain = locked.iter().filter(|(_, lock)| !lock.uncertain);
        let locked = certain.map(|(key, lock)| (key.clone(), lock.tries.0)).collect();
        Some(ReadCheck { core: core.clone(), start_ts, reads, locked, read_at })
    }

    /// Fails unless everything that was read was there at one moment: enough for a transaction that writes nothing.
    pub async fn run_at_last_read(&self) -> Result<()> {
        self.run(self.read_at).await
    }

    /// Fails if anybody has changed by `now` what was read before.
    pub async fn run(&self, now: Timestamp) -> Result<()> {
        let snapshot = Snapshot::new(self.core.clone(), now).ignoring(self.start_ts);
        for reads in self.reads.iter().filter(|reads| reads.ts < now) {
            for ranges in reads.ranges().chunks(CHECKS_AT_ONCE) {
                let checks = ranges.iter().map(|range| self.check(&snapshot, reads, range));
                futures::future::try_join_all(checks).await?;
            }
        }
        Ok(())
    }

    async fn check(&self, snapshot: &Snapshot, reads: &Reads, range: &KeyRange) -> Result<()> {
        // What was locked by then was judged again under its lock.
        let is_guarded = |key: &Bytes| self.locked.get(key).is_some_and(|by| *by <= reads.try_number);
        if !self.core.has(crate::Feature::Files) {
            let then = Snapshot::new(self.core.clone(), reads.ts).ignoring(self.start_ts);
            return compare([&then, snapshot], range, is_guarded).await;
        }
        let options = ScanOptions { changed_since: Some(reads.ts), ..ScanOptions::default() };
        let mut changed = snapshot.scan(range.clone(), options);
        while let Some(page) = changed.next_page().await? {
            if let Some(pair) = page.into_iter().find(|pair| !is_guarded(&pair.key)) {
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
    fn ranges_that_touch_become_one() {
        let reads = Reads::new(0, Timestamp(1));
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
        let reads = Reads::new(0, Timestamp(1));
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
