//! Dirty-key tracking: records which keys of a region have changed, so that cached data for the other keys
//! stays valid.
//!
//! A cache subscribes to a key prefix. From then on, each command records the keys that it changes, with its
//! log index, before its effects become visible. A reader that takes a snapshot and then queries the tracker
//! therefore learns of every change in that snapshot.
//!
//! Dirty keys are grouped into segments of the key space, so that heavy writes in one range do not affect
//! others. A segment that overflows drops its keys and remembers only the index at which that happened.
//! Memory is bounded by the number of segments, which follows the cached ranges
//! (`DirtyKeyTracker::mark_clean`).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rutile_kv_engine::Cf;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::metapb::Region;
use smallvec::SmallVec;

use super::commit_buffer::{CommitBuffer, KeyFilter};
use super::empty_ranges::{EmptyRanges, Probe};
use super::late_commits::{LateCommits, ResolvedMark};
use crate::metrics;

/// Length of the timestamp suffix of a versioned key.
const TS_LEN: usize = 8;
/// Maximum number of dirty keys tracked per segment. Beyond this, reading them one by one is as slow as
/// rescanning the segment.
const KEYS_MAX: usize = 128;
/// Once this many segments exist, appends no longer create new segments.
const SEGMENTS_MAX: usize = 8192;
/// Tracking stops after this many changes without a query.
const UNQUERIED_CHANGES_MAX: u32 = 1 << 20;

/// The change subscribers of a region: its dirty-key trackers, its empty ranges and its change feeds.
#[derive(Debug, Default)]
pub struct RegionChanges(Mutex<Subscribers>);

#[derive(Debug, Default)]
struct Subscribers {
    /// Index of the last command that has started to apply.
    latest_index: u64,
    trackers: Vec<Weak<DirtyKeyTracker>>,
    feeds: Vec<Weak<CommitBuffer>>,
    /// The highest resolved timestamp that any feed has reported.
    resolved: Option<ResolvedMark>,
    /// Timestamps that feeds report for many regions at once, and that hold for the epoch version of
    /// `resolved`.
    shared_resolved: Vec<Arc<AtomicU64>>,
    late_commits: LateCommits,
    empty_ranges: Option<Arc<EmptyRanges>>,
}

/// Makes a timestamp that a feed keeps raising count as resolved in a region, until this is dropped.
pub struct SharedMark {
    changes: Arc<RegionChanges>,
    ts: Arc<AtomicU64>,
}

impl Drop for SharedMark {
    fn drop(&mut self) {
        let mut state = self.changes.0.lock();
        if let Some(index) = state.shared_resolved.iter().position(|ts| Arc::ptr_eq(ts, &self.ts)) {
            state.resolved = state.highest_mark();
            state.shared_resolved.swap_remove(index);
        }
    }
}

/// Tracks changes to the keys with one prefix. All keys are encoded and have no timestamp.
#[derive(Debug)]
pub struct DirtyKeyTracker {
    prefix: Vec<u8>,
    /// Number of changes since the last query.
    unqueried_changes: AtomicU32,
    /// Segments by start key. Each segment ends where the next segment starts.
    segments: Mutex<BTreeMap<Vec<u8>, Segment>>,
}

#[derive(Debug, Clone)]
struct Segment {
    /// All changes after this log index are tracked.
    since: u64,
    /// Index of the last command that changed each key.
    keys: BTreeMap<Vec<u8>, u64>,
}

/// Records the changes of one command while it is applied.
pub struct ChangeRecorder {
    index: u64,
    trackers: SmallVec<Arc<DirtyKeyTracker>, 1>,
    feeds: SmallVec<Arc<CommitBuffer>, 2>,
    /// Whether the region has or had a change feed.
    checks_commits: bool,
    empty_ranges: Option<Arc<EmptyRanges>>,
}

impl RegionChanges {
    /// Starts recording the command at `index`.
    pub fn begin(&self, index: u64) -> ChangeRecorder {
        let mut state = self.0.lock();
        state.latest_index = index;
        let trackers = if state.trackers.is_empty() { SmallVec::new() } else { state.live_trackers() };
        let mut feeds = SmallVec::new();
        state.feeds.retain(|feed| feed.upgrade().map(|feed| feeds.push(feed)).is_some());
        let checks_commits = !feeds.is_empty() || state.resolved.is_some();
        ChangeRecorder { index, trackers, feeds, checks_commits, empty_ranges: state.empty_ranges.clone() }
    }

    /// Buffers the keys of new write records until the returned buffer is dropped. The subscriber has the
    /// changes up to `since`.
    #[must_use]
    pub fn buffer_commits(&self, filter: KeyFilter, since: Timestamp) -> Arc<CommitBuffer> {
        let mut state = self.0.lock();
        let buffer = Arc::new(CommitBuffer::new(filter, state.latest_index));
        if let Some(late) = state.late_commits.missed(buffer.filter(), since) {
            buffer.set_late_commit(late);
        }
        state.feeds.retain(|feed| feed.strong_count() > 0);
        state.feeds.push(Arc::downgrade(&buffer));
        buffer
    }

    /// Records a resolved timestamp. A feed calls this before it takes the keys up to that timestamp from its
    /// buffer.
    pub fn mark_resolved(&self, mark: ResolvedMark) {
        let mut state = self.0.lock();
        if state.resolved.is_some_and(|old| old.epoch_version < mark.epoch_version) {
            state.shared_resolved.clear();
        }
        if state.resolved.is_none_or(|old| (old.epoch_version, old.ts) < (mark.epoch_version, mark.ts)) {
            state.resolved = Some(mark);
        }
    }

    /// Makes `ts` count as resolved at an epoch version for which [`RegionChanges::mark_resolved`] has been
    /// called.
    #[must_use]
    pub fn share_resolved(self: &Arc<Self>, epoch_version: u64, ts: &Arc<AtomicU64>) -> SharedMark {
        let mut state = self.0.lock();
        if state.resolved.is_some_and(|mark| mark.epoch_version == epoch_version) {
            state.shared_resolved.push(Arc::clone(ts));
        }
        SharedMark { changes: Arc::clone(self), ts: Arc::clone(ts) }
    }

    /// Reports a write record if it is a [late commit](super::late_commits). `stored` reads the record that
    /// it replaces.
    ///
    /// This must follow [`ChangeRecorder::put`], so that a feed either takes the key or has marked its
    /// timestamp before.
    pub(crate) fn check_commit<V: AsRef<[u8]>>(
        &self,
        region: &Region,
        version: &[u8],
        record: &[u8],
        stored: impl FnOnce() -> Option<V>,
    ) {
        let epoch_version = region.region_epoch.unwrap_or_default().version;
        let mark = self.0.lock().highest_mark().filter(|mark| mark.epoch_version == epoch_version);
        let Some(late) = mark.and_then(|mark| mark.check(version, record, stored)) else { return };
        let mut state = self.0.lock();
        if state.late_commits.add(version, late) {
            metrics::LATE_COMMITS.inc();
            tracing::error!(
                region_id = %region.id(),
                start_ts = late.start_ts,
                commit_ts = late.commit_ts,
                resolved_ts = late.resolved_ts,
                "a transaction has committed at or below a resolved timestamp; the change feeds of its keys stop"
            );
        }
        let feeds = state.feeds.iter().filter_map(Weak::upgrade);
        feeds
            .filter(|feed| feed.filter().commit_ts(version).is_some())
            .for_each(|feed| feed.set_late_commit(late));
    }

    /// Returns the region's empty ranges, unless no scan has looked for any.
    pub(super) fn empty_ranges(&self) -> Option<Arc<EmptyRanges>> {
        self.0.lock().empty_ranges.clone()
    }

    /// Starts to verify an empty range around `key` in a snapshot at `applied_index`, if that is recent
    /// enough.
    pub(super) fn probe_empty_range(&self, key: &[u8], applied_index: u64) -> Option<Probe> {
        let mut state = self.0.lock();
        let latest_index = state.latest_index;
        state.empty_ranges.get_or_insert_default().probe(key, applied_index, latest_index)
    }

    /// Records that the command at `index` changes the entire region.
    pub fn invalidate_all(&self, index: u64) {
        self.begin(index).record_range(&[], &[]);
    }

    /// Records that the keys in `[start, end)` were deleted outside Raft.
    pub(crate) fn record_destroyed_range(&self, start: &[u8], end: &[u8]) {
        let mut state = self.0.lock();
        // Earlier snapshots may already include the last command, so use the next index.
        let index = state.latest_index + 1;
        let trackers = state.live_trackers();
        ChangeRecorder { index, trackers, feeds: SmallVec::new(), checks_commits: false, empty_ranges: None }
            .record_range(start, end);
    }

    /// Starts tracking the keys that extend the raw key prefix `raw_prefix`.
    #[must_use]
    pub fn watch(&self, raw_prefix: &[u8]) -> Arc<DirtyKeyTracker> {
        let mut prefix = codec::encoded_bytes(raw_prefix);
        // Drop the final padding and marker, which differ in longer keys.
        prefix.truncate(raw_prefix.len() + raw_prefix.len() / 8);
        let mut state = self.0.lock();
        let full_range = Segment { since: state.latest_index, keys: BTreeMap::new() };
        let tracker = Arc::new(DirtyKeyTracker {
            prefix,
            unqueried_changes: AtomicU32::new(0),
            segments: Mutex::new(BTreeMap::from([(Vec::new(), full_range)])),
        });
        state.trackers.push(Arc::downgrade(&tracker));
        tracker
    }
}

impl Subscribers {
    fn highest_mark(&self) -> Option<ResolvedMark> {
        let mark = self.resolved?;
        let shared = self.shared_resolved.iter().map(|ts| Timestamp(ts.load(Ordering::SeqCst)));
        Some(ResolvedMark { ts: shared.fold(mark.ts, Ord::max), ..mark })
    }

    fn live_trackers(&mut self) -> SmallVec<Arc<DirtyKeyTracker>, 1> {
        let trackers: SmallVec<Arc<DirtyKeyTracker>, 1> =
            self.trackers.iter().filter_map(Weak::upgrade).collect();
        let is_active = |tracker: &Arc<DirtyKeyTracker>| !tracker.is_expired();
        if trackers.len() < self.trackers.len() || !trackers.iter().all(is_active) {
            self.trackers =
                trackers.iter().filter(|tracker| is_active(tracker)).map(Arc::downgrade).collect();
        }
        trackers
    }
}

impl ChangeRecorder {
    /// Records a put.
    pub fn put(&self, cf: Cf, key: &[u8]) {
        match cf {
            Cf::Lock => self.record(key),
            Cf::Write => {
                self.record(&key[..key.len().saturating_sub(TS_LEN)]);
                self.feeds.iter().for_each(|feed| feed.add(key, self.index));
            }
            // A value only becomes visible through its write record, which is tracked separately.
            Cf::Default | Cf::Raft => {}
        }
    }

    /// Returns whether write records must be passed to [`RegionChanges::check_commit`].
    pub(crate) fn checks_commits(&self) -> bool {
        self.checks_commits
    }

    /// Tells the change feeds that SST files are ingested.
    pub(crate) fn record_ingestion(&self) {
        self.feeds.iter().for_each(|feed| feed.add_ingestion(self.index));
    }

    /// Records a delete. Versions are only deleted once they are no longer readable, so only locks matter.
    pub fn delete(&self, cf: Cf, key: &[u8]) {
        if cf == Cf::Lock {
            self.record(key);
        }
    }

    fn record(&self, key: &[u8]) {
        if let Some(empty_ranges) = &self.empty_ranges {
            empty_ranges.record(key);
        }
        for tracker in self.trackers.iter().filter(|notes| key.starts_with(&notes.prefix)) {
            tracker.add(key, self.index);
        }
    }

    /// Records that any key in `[start, end)` may have changed. An empty end means unbounded.
    pub fn record_range(&self, start: &[u8], end: &[u8]) {
        if let Some(empty_ranges) = &self.empty_ranges {
            empty_ranges.clear();
        }
        let overlaps = |tracker: &&Arc<DirtyKeyTracker>| {
            let prefix = &tracker.prefix[..];
            (end.is_empty() || prefix < end) && (prefix >= start || start.starts_with(prefix))
        };
        for tracker in self.trackers.iter().filter(overlaps) {
            let full_range = Segment { since: self.index, keys: BTreeMap::new() };
            *tracker.segments.lock() = BTreeMap::from([(Vec::new(), full_range)]);
        }
    }
}

impl DirtyKeyTracker {
    /// Returns whether tracking has stopped because the tracker was not queried for too long.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.unqueried_changes.load(Ordering::Relaxed) >= UNQUERIED_CHANGES_MAX
    }

    fn add(&self, key: &[u8], index: u64) {
        let mut segments = self.segments.lock();
        if self.is_expired()
            || self.unqueried_changes.fetch_add(1, Ordering::Relaxed) + 1 == UNQUERIED_CHANGES_MAX
        {
            segments.clear();
            return;
        }
        let count = segments.len();
        let segment = segments
            .range_mut::<[u8], _>(up_to(key))
            .next_back()
            .expect("the first segment starts at the empty key")
            .1;
        if let Some(last) = segment.keys.get_mut(key) {
            *last = index;
            return;
        }
        if segment.keys.len() < KEYS_MAX {
            segment.keys.insert(key.to_vec(), index);
            return;
        }
        let is_appended = segment.keys.last_key_value().is_some_and(|(last, _)| key > &last[..]);
        let since = segment.since;
        segment.since = segment.keys.values().copied().fold(since, u64::max);
        segment.keys.clear();
        if is_appended && count < SEGMENTS_MAX {
            // Keys beyond the last appended row have not changed yet.
            let keys = BTreeMap::from([(key.to_vec(), index)]);
            segments.insert(key.to_vec(), Segment { since, keys });
        } else {
            segment.since = index;
        }
    }

    /// Returns the keys in `[start, end)` that changed after log index `since`, or `None` if they are not all
    /// tracked.
    #[must_use]
    pub fn changed_since(&self, start: &[u8], end: &[u8], since: u64) -> Option<Vec<Vec<u8>>> {
        let segments = self.segments.lock();
        if self.is_expired() {
            return None;
        }
        self.unqueried_changes.store(0, Ordering::Relaxed);
        let mut changed_keys = Vec::new();
        for (_, segment) in overlapping(&segments, start, end) {
            if segment.since > since {
                return None;
            }
            if !segment.keys.is_empty() {
                let keys = segment.keys.range::<[u8], _>(bounds(start, end));
                changed_keys.extend(keys.filter(|(_, index)| **index > since).map(|(key, _)| key.clone()));
            }
        }
        Some(changed_keys)
    }

    /// Makes `[start, end)` a segment of its own and drops its changes up to log index `since`, because a
    /// cache now reflects them. Returns false if later changes are not all tracked.
    pub fn mark_clean(&self, start: &[u8], end: &[u8], since: u64) -> bool {
        let mut segments = self.segments.lock();
        if self.is_expired() || overlapping(&segments, start, end).any(|(_, segment)| segment.since > since) {
            return false;
        }
        for boundary in [start, end] {
            let (from, segment) = segments
                .range_mut::<[u8], _>(up_to(boundary))
                .next_back()
                .expect("a segment covers every key");
            if from != boundary {
                let rest = Segment { since: segment.since, keys: segment.keys.split_off(boundary) };
                segments.insert(boundary.to_vec(), rest);
            }
        }
        let mut merged = Segment { since: 0, keys: BTreeMap::new() };
        let inside: Vec<Vec<u8>> =
            segments.range::<[u8], _>(bounds(start, end)).map(|(start_key, _)| start_key.clone()).collect();
        for segment in inside.iter().filter_map(|start_key| segments.remove(start_key)) {
            merged.since = merged.since.max(segment.since);
            for (key, index) in segment.keys {
                if index > since {
                    merged.keys.insert(key, index);
                } else {
                    merged.since = merged.since.max(index);
                }
            }
        }
        segments.insert(start.to_vec(), merged);
        true
    }
}

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> Bounds<'a> {
    (Bound::Included(start), Bound::Excluded(end))
}

fn up_to(last: &[u8]) -> Bounds<'_> {
    (Bound::Unbounded, Bound::Included(last))
}

/// Returns the segments that overlap the non-empty range `[start, end)`.
fn overlapping<'a>(
    segments: &'a BTreeMap<Vec<u8>, Segment>,
    start: &[u8],
    end: &'a [u8],
) -> impl Iterator<Item = (&'a Vec<u8>, &'a Segment)> {
    let first =
        segments.range::<[u8], _>(up_to(start)).next_back().map_or(&[][..], |(start_key, _)| &start_key[..]);
    segments.range::<[u8], _>(bounds(first, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Vec<u8> {
        [b"t", &number.to_be_bytes()[..]].concat()
    }

    fn record(changes: &RegionChanges, index: u64, numbers: std::ops::Range<u32>) {
        let recorder = changes.begin(index);
        numbers.for_each(|number| recorder.put(Cf::Lock, &key(number)));
    }

    #[test]
    fn changes_are_tracked_after_subscribing() {
        let changes = RegionChanges::default();
        record(&changes, 5, 1..2);
        let tracker = changes.watch(b"t");
        record(&changes, 6, 2..4);
        changes.begin(7).put(Cf::Lock, b"other");
        changes.begin(8).delete(Cf::Write, &key(5));
        changes.begin(9).put(Cf::Write, &[key(3), vec![0; TS_LEN]].concat());
        assert_eq!(tracker.changed_since(&key(0), &key(9), 4), None);
        assert_eq!(tracker.changed_since(&key(0), &key(9), 5), Some(vec![key(2), key(3)]));
        assert_eq!(tracker.changed_since(&key(0), &key(9), 6), Some(vec![key(3)]));
        assert_eq!(tracker.changed_since(&key(0), &key(3), 6), Some(vec![]));
        changes.invalidate_all(10);
        assert_eq!(tracker.changed_since(&key(0), &key(1), 9), None);
        assert_eq!(tracker.changed_since(&key(0), &key(1), 10), Some(vec![]));
        changes.record_destroyed_range(b"u", b"v");
        assert_eq!(tracker.changed_since(&key(0), &key(1), 10), Some(vec![]));
        changes.record_destroyed_range(b"s", b"u");
        assert_eq!(tracker.changed_since(&key(0), &key(1), 10), None);
        drop(tracker);
        assert!(changes.begin(12).trackers.is_empty());
    }

    #[test]
    fn mark_clean_drops_cached_changes() {
        let changes = RegionChanges::default();
        let tracker = changes.watch(b"t");
        record(&changes, 5, 10..20);
        record(&changes, 6, 15..25);
        assert!(tracker.mark_clean(&key(12), &key(18), 5));
        assert_eq!(tracker.changed_since(&key(12), &key(18), 5), Some((15..18).map(key).collect()));
        // The changes since an older snapshot are no longer known.
        assert_eq!(tracker.changed_since(&key(12), &key(18), 4), None);
        assert!(!tracker.mark_clean(&key(11), &key(13), 4));
        assert_eq!(tracker.changed_since(&key(18), &key(30), 4), Some((18..25).map(key).collect()));
        assert!(tracker.mark_clean(&key(0), &key(30), 6));
        assert_eq!(tracker.changed_since(&key(0), &key(30), 6), Some(vec![]));
    }

    #[test]
    fn tracker_expires_without_queries() {
        let changes = RegionChanges::default();
        let tracker = changes.watch(b"t");
        record(&changes, 1, 0..UNQUERIED_CHANGES_MAX / 2);
        assert_eq!(
            tracker.changed_since(&key(UNQUERIED_CHANGES_MAX), &key(UNQUERIED_CHANGES_MAX + 1), 0),
            Some(vec![])
        );
        record(&changes, 2, 0..UNQUERIED_CHANGES_MAX);
        assert!(tracker.is_expired());
        assert_eq!(tracker.changed_since(&key(0), &key(1), 2), None);
        assert!(!tracker.mark_clean(&key(0), &key(1), 2));
        record(&changes, 3, 0..1);
        assert!(changes.begin(4).trackers.is_empty() && tracker.is_expired());
    }

    #[test]
    fn overflow_affects_only_its_segment() {
        let changes = RegionChanges::default();
        let tracker = changes.watch(b"t");
        assert!(tracker.mark_clean(&key(0), &key(1000), 0));
        assert!(tracker.mark_clean(&key(1000), &key(2000), 0));
        record(&changes, 3, 1000..1001);
        for number in (0..1000).rev() {
            record(&changes, 4, number..number + 1);
        }
        assert_eq!(tracker.changed_since(&key(0), &key(1000), 3), None);
        assert_eq!(tracker.changed_since(&key(1000), &key(2000), 0), Some(vec![key(1000)]));
        // Appends do not invalidate rows that were appended much earlier.
        for number in 3000..10_000 {
            record(&changes, u64::from(number), number..number + 1);
        }
        assert_eq!(tracker.changed_since(&key(3000), &key(9000), 9500), Some(vec![]));
        assert_eq!(tracker.changed_since(&key(9500), &key(10_000), 9500), None);
        assert!(tracker.mark_clean(&key(3000), &key(9500), 9800));
        assert!(!tracker.mark_clean(&key(9500), &key(10_000), 9500));
    }
}
