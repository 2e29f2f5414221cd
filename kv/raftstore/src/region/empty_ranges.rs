//! Empty ranges: the parts of a region that are known to hold only deleted keys and no locks, so that scans
//! can skip them. The head of a queue table is the typical case.
//!
//! A scan that has passed many deleted keys starts a [`Probe`], verifies the run in its snapshot (see
//! `mvcc::deleted_keys`) and records it as short adjoining ranges. Each command reports its keys before they
//! become visible. That cuts a key out of its range, and narrows the probes so that they exclude it.
//!
//! Invariant: no key of a recorded range has been written since the log index at which it was verified. All
//! keys are encoded and have no timestamp.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::Timestamp;

/// Maximum number of deleted keys in a new range. Writes into the range can make scans read them again.
fn range_keys_max() -> usize {
    if in_unit_tests!() { 3 } else { 2048 }
}

/// Number of ranges above which adjacent ranges are merged.
fn ranges_max() -> usize {
    if in_unit_tests!() { 8 } else { 256 }
}

/// Maximum number of watches. A watch outlives its probe, so that a scan can start another with the same
/// snapshot.
const PROBES_MAX: usize = 8;
/// The end of the key space that a probe watches.
const PROBE_END: &[u8] = &[0xff; 16];

/// The empty ranges of a region.
#[derive(Debug, Default)]
pub struct EmptyRanges(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Disjoint ranges by start key.
    ranges: BTreeMap<Bytes, EmptyRange>,
    probes: VecDeque<Watch>,
    last_probe_id: u64,
}

#[derive(Clone, Debug)]
struct EmptyRange {
    end: Bytes,
    /// Timestamp of the newest record in the range. Earlier reads may see its keys.
    newest_ts: Timestamp,
    /// The applied index of the snapshot in which the range was verified.
    verified_at: u64,
    /// Approximate number of deleted keys in the range.
    keys: u32,
    cut: Cut,
}

/// The edge of a range that a write has cut. The first write splits a range, and later writes only move that
/// edge. So the number of ranges at most doubles, and ascending or descending inserts lose nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    None,
    Start,
    End,
}

/// The keys around `key` that have not been written after the log index `since`.
#[derive(Debug)]
struct Watch {
    id: u64,
    key: Bytes,
    unchanged: Range<Bytes>,
    since: u64,
}

/// Permission to record the deleted keys around one key, as a snapshot shows them.
pub struct Probe {
    ranges: Arc<EmptyRanges>,
    id: u64,
    applied_index: u64,
}

/// The ranges that a scan may skip, in key order.
#[derive(Default)]
pub struct SkippedRanges {
    pub ranges: Vec<Range<Bytes>>,
    /// Timestamp of their newest record.
    pub newest_ts: Timestamp,
}

/// Returns a bound between the versions of an encoded key and the next key.
#[must_use]
pub fn after_versions(key: &[u8]) -> Bytes {
    [key, &[0xff; 9]].concat().into()
}

impl State {
    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &EmptyRange)> {
        let before = self.ranges.range::<[u8], _>((Unbounded, Included(key))).next_back();
        before.filter(|(_, range)| *key < range.end[..])
    }

    /// Halves the number of ranges by merging adjacent ranges, or else by forgetting the shorter ranges.
    fn compact(&mut self) {
        let mut ranges = std::mem::take(&mut self.ranges).into_iter().peekable();
        while let Some((start, mut range)) = ranges.next() {
            if let Some((_, next)) = ranges.next_if(|(next_start, _)| *next_start == range.end) {
                range = EmptyRange {
                    end: next.end,
                    newest_ts: range.newest_ts.max(next.newest_ts),
                    verified_at: range.verified_at.max(next.verified_at),
                    keys: range.keys.saturating_add(next.keys),
                    cut: Cut::None,
                };
            }
            self.ranges.insert(start, range);
        }
        if self.ranges.len() > ranges_max() {
            let mut ranges: Vec<_> = std::mem::take(&mut self.ranges).into_iter().collect();
            ranges.sort_by_key(|(_, range)| Reverse(range.keys));
            self.clear();
            self.ranges.extend(ranges.into_iter().take(ranges_max() / 2));
        }
    }

    /// Replaces the range that begins at `start` by one or both of its parts around `key`.
    fn cut_out(&mut self, start: &Bytes, key: &[u8]) {
        let Some(mut range) = self.ranges.remove(start) else { return };
        if range.cut == Cut::None {
            range.keys /= 2;
        }
        if range.cut != Cut::Start && start[..] < *key {
            let below = EmptyRange { end: Bytes::copy_from_slice(key), cut: Cut::End, ..range.clone() };
            self.ranges.insert(start.clone(), below);
        }
        let after = after_versions(key);
        if range.cut != Cut::End && after < range.end {
            self.ranges.insert(after, EmptyRange { cut: Cut::Start, ..range });
        }
    }

    /// Forgets all ranges, and the probes, which may have skipped them.
    fn clear(&mut self) {
        self.ranges.clear();
        self.probes.clear();
    }
}

impl EmptyRanges {
    /// Notes that a lock or a write record of `key` is about to be written.
    pub(super) fn record(&self, key: &[u8]) {
        let mut state = self.0.lock();
        let removed = state.containing(key).map(|(start, range)| start.clone()..range.end.clone());
        if let Some(removed) = &removed {
            state.cut_out(&removed.start, key);
        } else if !state
            .probes
            .iter()
            .any(|watch| watch.unchanged.start <= *key && watch.unchanged.end > *key)
        {
            return;
        }
        // A probe may have skipped the removed range, and then does not know its timestamps.
        let changed = removed.unwrap_or_else(|| Bytes::copy_from_slice(key)..after_versions(key));
        state.probes.retain_mut(|Watch { key, unchanged, .. }| {
            if changed.end <= *key {
                unchanged.start = changed.end.clone().max(unchanged.start.clone());
            } else {
                unchanged.end = changed.start.clone().min(unchanged.end.clone());
            }
            unchanged.contains(&*key)
        });
    }

    /// Notes that any key may change.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns a probe around `key` for a snapshot at `applied_index`. Commands up to `latest_index` may not
    /// report their keys. If the snapshot lacks one of them, this returns `None`, and a later snapshot gets
    /// the probe.
    pub(super) fn probe(
        self: &Arc<Self>,
        key: &[u8],
        applied_index: u64,
        latest_index: u64,
    ) -> Option<Probe> {
        let key = Bytes::copy_from_slice(key);
        let mut state = self.0.lock();
        let is_usable = |watch: &&mut Watch| watch.since <= applied_index && watch.unchanged.contains(&key);
        let id = if let Some(watch) = state.probes.iter_mut().rev().find(is_usable) {
            watch.key = key;
            watch.id
        } else {
            if state.probes.len() == PROBES_MAX {
                state.probes.pop_front();
            }
            state.last_probe_id += 1;
            let id = state.last_probe_id;
            let unchanged = Bytes::new()..Bytes::from_static(PROBE_END);
            state.probes.push_back(Watch { id, key, unchanged, since: latest_index });
            (latest_index <= applied_index).then_some(id)?
        };
        Some(Probe { ranges: Arc::clone(self), id, applied_index })
    }

    /// Returns whether any range overlaps `[lower, upper)`. An empty `upper` is unbounded.
    pub(super) fn overlaps(&self, lower: &[u8], upper: &[u8]) -> bool {
        let upper = if upper.is_empty() { Unbounded } else { Excluded(upper) };
        let state = self.0.lock();
        let last = state.ranges.range::<[u8], _>((Unbounded, upper)).next_back();
        last.is_some_and(|(_, range)| range.end > *lower)
    }

    /// Returns all ranges that a read of `[lower, upper)` at `ts` may skip in a snapshot at `applied_index`.
    pub(super) fn skippable(
        &self,
        (lower, upper): (&[u8], &[u8]),
        ts: Timestamp,
        applied_index: u64,
    ) -> SkippedRanges {
        let state = self.0.lock();
        let first = state.containing(lower).map_or(lower, |(start, _)| &start[..]);
        let upper = if upper.is_empty() { Unbounded } else { Excluded(upper.max(first)) };
        let candidates = state
            .ranges
            .range::<[u8], _>((Included(first), upper))
            .filter(|(_, range)| range.newest_ts <= ts && range.verified_at <= applied_index);
        let mut joined: Vec<Range<&Bytes>> = Vec::new();
        let mut newest_ts = Timestamp::ZERO;
        for (start, range) in candidates {
            match joined.last_mut() {
                Some(last) if last.end == start => last.end = &range.end,
                _ => joined.push(start..&range.end),
            }
            newest_ts = newest_ts.max(range.newest_ts);
        }
        let ranges = joined.into_iter().map(|range| range.start.clone()..range.end.clone()).collect();
        SkippedRanges { ranges, newest_ts }
    }
}

impl Probe {
    /// Records that the snapshot has no locks and no existing keys in `verified`. `deleted` are the keys in
    /// it, in order and with their newest timestamps, apart from the keys in ranges that were known after the
    /// probe began.
    pub fn finish(self, verified: Range<Bytes>, deleted: &[(Bytes, Timestamp)]) {
        let mut state = self.ranges.0.lock();
        let Some(watch) = state.probes.iter().find(|watch| watch.id == self.id) else { return };
        let unchanged = watch.unchanged.clone();
        let verified = verified.start.max(unchanged.start)..verified.end.min(unchanged.end);
        let mut deleted = deleted.iter().filter(|(key, _)| verified.contains(key)).peekable();
        while let Some((first, first_ts)) = deleted.next() {
            if state.containing(first).is_some() {
                continue;
            }
            // The new range starts as early as possible, to cover the engine's tombstones of keys that
            // garbage collection has removed. It leaves the space after its last key to appends, unless it
            // reaches the next range.
            let previous = state.ranges.range::<Bytes, _>(..first).next_back().map(|(_, range)| &range.end);
            let start = previous.filter(|end| **end >= verified.start).unwrap_or(&verified.start).clone();
            let next = state.ranges.range::<Bytes, _>(first..).next().map(|(start, _)| start.clone());
            let precedes_next = |(key, _): &&(Bytes, Timestamp)| next.as_ref().is_none_or(|next| key < next);
            let mut last = first;
            let mut newest_ts = *first_ts;
            let mut keys = 1;
            for _ in 1..range_keys_max() {
                let Some((key, ts)) = deleted.next_if(precedes_next) else { break };
                last = key;
                newest_ts = newest_ts.max(*ts);
                keys += 1;
            }
            let reaches_next = !deleted.peek().is_some_and(precedes_next);
            let end = next.filter(|next| reaches_next && *next <= verified.end);
            let end = end.unwrap_or_else(|| after_versions(last));
            let range = EmptyRange { end, newest_ts, verified_at: self.applied_index, keys, cut: Cut::None };
            state.ranges.insert(start, range);
        }
        if state.ranges.len() > ranges_max() {
            state.compact();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> Bytes {
        Bytes::from(vec![number])
    }

    /// Finishes a probe that found the keys of `numbers` deleted, each at the timestamp of its number.
    fn finish(probe: Probe, numbers: Range<u8>) {
        let deleted: Vec<_> = numbers.clone().map(|number| (key(number), Timestamp(number.into()))).collect();
        probe.finish(key(numbers.start)..key(numbers.end), &deleted);
    }

    fn skipped(ranges: &EmptyRanges, ts: u64, applied_index: u64) -> Vec<u8> {
        let ranges = ranges.skippable((&[], &[]), Timestamp(ts), applied_index).ranges;
        (0..100).filter(|number| ranges.iter().any(|range| range.contains(&key(*number)))).collect()
    }

    #[test]
    fn range_is_skipped_only_where_it_is_known_to_be_empty() {
        let ranges = Arc::new(EmptyRanges::default());
        finish(ranges.probe(&key(3), 7, 7).unwrap(), 1..8);
        assert_eq!(skipped(&ranges, 9, 7), [1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(skipped(&ranges, 5, 7), [1, 2, 3], "an earlier read may see the other keys");
        assert!(skipped(&ranges, 9, 6).is_empty(), "an earlier snapshot may have locks");
        ranges.record(&key(5));
        assert_eq!(skipped(&ranges, 9, 8), [1, 2, 3, 4, 6, 7]);
        ranges.record(&key(2));
        assert_eq!(skipped(&ranges, 9, 9), [1, 3, 4, 6, 7]);
    }

    #[test]
    fn range_covers_the_collected_keys_before_its_run() {
        let ranges = Arc::new(EmptyRanges::default());
        let deleted = [5, 6].map(|number| (key(number), Timestamp(1)));
        ranges.probe(&key(5), 7, 7).unwrap().finish(key(1)..key(9), &deleted);
        assert_eq!(skipped(&ranges, 9, 7), [1, 2, 3, 4, 5, 6]);
        ranges.record(&key(3));
        assert_eq!(skipped(&ranges, 9, 8), [1, 2, 4, 5, 6]);
    }

    #[test]
    fn one_snapshot_gets_several_probes_despite_later_writes() {
        let ranges = Arc::new(EmptyRanges::default());
        finish(ranges.probe(&key(1), 7, 7).unwrap(), 1..3);
        ranges.record(&key(6));
        finish(ranges.probe(&key(3), 7, 8).unwrap(), 3..9);
        assert_eq!(skipped(&ranges, 9, 8), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn longest_of_too_many_separate_ranges_are_kept() {
        let ranges = Arc::new(EmptyRanges::default());
        finish(ranges.probe(&key(90), 1, 1).unwrap(), 90..93);
        for number in (0..ranges_max() as u8).map(|index| 2 * index) {
            finish(ranges.probe(&key(number), 1, 1).unwrap(), number..number + 1);
        }
        assert_eq!(ranges.0.lock().ranges.len(), ranges_max() / 2);
        assert!(skipped(&ranges, 100, 1).ends_with(&[90, 91, 92]));
    }

    #[test]
    fn range_behind_many_separate_ones_is_skipped() {
        let ranges = Arc::new(EmptyRanges::default());
        finish(ranges.probe(&key(97), 1, 1).unwrap(), 97..100);
        let last = ranges.0.lock().ranges[&key(97)].clone();
        // Tests have a small `ranges_max`, so probes cannot record this many.
        let short = |number| (key(number), EmptyRange { end: key(number + 1), ..last.clone() });
        ranges.0.lock().ranges.extend((0..96).step_by(2).map(short));
        assert!(skipped(&ranges, 100, 1).ends_with(&[94, 97, 98, 99]));
    }

    #[test]
    fn probe_excludes_keys_that_are_written_meanwhile() {
        let ranges = Arc::new(EmptyRanges::default());
        assert!(ranges.probe(&key(5), 6, 7).is_none(), "the snapshot lacks a command");
        ranges.record(&key(2));
        let probe = ranges.probe(&key(5), 7, 8).unwrap();
        ranges.record(&key(7));
        finish(probe, 1..9);
        assert_eq!(skipped(&ranges, 9, 9), [3, 4, 5, 6]);
    }

    #[test]
    fn adjoining_ranges_are_merged_to_bound_their_number() {
        let ranges = Arc::new(EmptyRanges::default());
        for end in 1..100 {
            finish(ranges.probe(&key(0), 1, 1).unwrap(), 0..end);
            assert!(ranges.0.lock().ranges.len() <= ranges_max());
        }
        assert_eq!(skipped(&ranges, 100, 1).len(), 99);
    }
}
