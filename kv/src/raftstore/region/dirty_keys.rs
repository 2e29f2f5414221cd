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
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use smallvec::SmallVec;

use super::changed_key_index::Journal;
use crate::engine::Cf;

/// Length of the timestamp suffix of a versioned key.
const TS_LEN: usize = 8;
/// Maximum number of dirty keys tracked per segment. Beyond this, reading them one by one is as slow as
/// rescanning the segment.
const KEYS_MAX: usize = 128;
/// Once this many segments exist, appends no longer create new ones.
const AREAS_MAX: usize = 8192;
/// Tracking stops after this many changes without a query.
const UNASKED_MAX: u32 = 1 << 20;

/// The change subscribers of a region: its dirty-key trackers and its change journal.
#[derive(Debug, Default)]
pub struct Changed(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Index of the last command that has started to apply.
    latest: u64,
    watched: Vec<Weak<Notes>>,
    journal: Option<Arc<Journal>>,
}

/// Tracks changes to the keys with one prefix. All keys are encoded and have no timestamp.
#[derive(Debug)]
pub struct Notes {
    prefix: Vec<u8>,
    /// Number of changes since the last query.
    unasked: AtomicU32,
    /// Segments by start key. Each ends where the next one starts.
    areas: Mutex<BTreeMap<Vec<u8>, Area>>,
}

#[derive(Debug, Clone)]
struct Area {
    /// All changes after this log index are tracked.
    since: u64,
    /// Index of the last command that changed each key.
    keys: BTreeMap<Vec<u8>, u64>,
}

/// Records the changes of one command while it is applied.
pub(crate) struct Noting {
    index: u64,
    watched: SmallVec<[Arc<Notes>; 1]>,
    journal: Option<Arc<Journal>>,
}

impl Changed {
    /// Starts recording the command at `index`.
    pub(crate) fn begin(&self, index: u64) -> Noting {
        let mut state = self.0.lock();
        state.latest = index;
        let watched = if state.watched.is_empty() { SmallVec::new() } else { state.watched() };
        state.journal.take_if(|journal| journal.has_ended());
        Noting { index, watched, journal: state.journal.clone() }
    }

    /// Returns the region's change journal, creating it if necessary.
    #[must_use]
    pub fn journal(&self) -> Arc<Journal> {
        let mut state = self.0.lock();
        state.journal.take_if(|journal| journal.has_ended());
        Arc::clone(state.journal.get_or_insert_default())
    }

    /// Records that the command at `index` changes the entire region.
    pub(crate) fn note_all(&self, index: u64) {
        self.begin(index).note_range(&[], &[]);
    }

    /// Records that the keys in `[start, end)` were deleted outside Raft.
    pub(crate) fn note_removed(&self, start: &[u8], end: &[u8]) {
        let mut state = self.0.lock();
        // Earlier snapshots may already include the last command, so use the next index.
        let index = state.latest + 1;
        Noting { index, watched: state.watched(), journal: None }.note_range(start, end);
    }

    /// Starts tracking the keys that extend the raw key prefix `raw_prefix`.
    #[must_use]
    pub fn watch(&self, beginning: &[u8]) -> Arc<Notes> {
        let mut prefix = codec::encoded_bytes(beginning);
        // Drop the final padding and marker, which differ in longer keys.
        prefix.truncate(beginning.len() + beginning.len() / 8);
        let mut state = self.0.lock();
        let whole = Area { since: state.latest, keys: BTreeMap::new() };
        let notes = Arc::new(Notes {
            prefix,
            unasked: AtomicU32::new(0),
            areas: Mutex::new(BTreeMap::from([(Vec::new(), whole)])),
        });
        state.watched.push(Arc::downgrade(&notes));
        notes
    }
}

impl State {
    fn watched(&mut self) -> SmallVec<[Arc<Notes>; 1]> {
        let watched: SmallVec<[Arc<Notes>; 1]> = self.watched.iter().filter_map(Weak::upgrade).collect();
        let is_wanted = |notes: &Arc<Notes>| !notes.have_ended();
        if watched.len() < self.watched.len() || !watched.iter().all(is_wanted) {
            self.watched = watched.iter().filter(|notes| is_wanted(notes)).map(Arc::downgrade).collect();
        }
        watched
    }
}

impl Noting {
    /// Records a put.
    pub(crate) fn put(&self, cf: Cf, key: &[u8]) {
        match cf {
            Cf::Lock => self.note(key),
            Cf::Write => {
                let (key, mut ts) = key.split_at(key.len().saturating_sub(TS_LEN));
                self.note(key);
                if let Some(journal) = &self.journal
                    && let Ok(ts) = codec::decode_u64_desc(&mut ts)
                {
                    journal.note(key, Timestamp(ts));
                }
            }
            // A value only becomes visible through its write record, which is tracked separately.
            Cf::Default | Cf::Raft => {}
        }
    }

    /// Records a delete. Versions are only deleted once they are no longer readable, so only locks matter.
    pub(crate) fn delete(&self, cf: Cf, key: &[u8]) {
        if cf == Cf::Lock {
            self.note(key);
        }
    }

    fn note(&self, key: &[u8]) {
        for notes in self.watched.iter().filter(|notes| key.starts_with(&notes.prefix)) {
            notes.add(key, self.index);
        }
    }

    /// Records that any key in `[start, end)` may have changed. An empty end means unbounded.
    pub(crate) fn note_range(&self, start: &[u8], end: &[u8]) {
        if let Some(journal) = &self.journal {
            journal.end();
        }
        let touches = |notes: &&Arc<Notes>| {
            let prefix = &notes.prefix[..];
            (end.is_empty() || prefix < end) && (prefix >= start || start.starts_with(prefix))
        };
        for notes in self.watched.iter().filter(touches) {
            let whole = Area { since: self.index, keys: BTreeMap::new() };
            *notes.areas.lock() = BTreeMap::from([(Vec::new(), whole)]);
        }
    }
}

impl Notes {
    /// Returns whether tracking has stopped because the tracker was not queried for too long.
    #[must_use]
    pub fn have_ended(&self) -> bool {
        self.unasked.load(Ordering::Relaxed) >= UNASKED_MAX
    }

    fn add(&self, key: &[u8], index: u64) {
        let mut areas = self.areas.lock();
        if self.have_ended() || self.unasked.fetch_add(1, Ordering::Relaxed) + 1 == UNASKED_MAX {
            areas.clear();
            return;
        }
        let count = areas.len();
        let area =
            areas.range_mut::<[u8], _>(up_to(key)).next_back().expect("the first segment starts at the empty key").1;
        if let Some(last) = area.keys.get_mut(key) {
            *last = index;
            return;
        }
        if area.keys.len() < KEYS_MAX {
            area.keys.insert(key.to_vec(), index);
            return;
        }
        let is_appended = area.keys.last_key_value().is_some_and(|(last, _)| key > &last[..]);
        let since = area.since;
        area.since = area.keys.values().copied().fold(since, u64::max);
        area.keys.clear();
        if is_appended && count < AREAS_MAX {
            // Keys beyond the last appended row have not changed yet.
            let keys = BTreeMap::from([(key.to_vec(), index)]);
            areas.insert(key.to_vec(), Area { since, keys });
        } else {
            area.since = index;
        }
    }

    /// Returns the keys in `[start, end)` that changed after log index `since`, or `None` if they are not all
    /// tracked.
    #[must_use]
    pub fn changed(&self, start: &[u8], end: &[u8], since: u64) -> Option<Vec<Vec<u8>>> {
        let areas = self.areas.lock();
        if self.have_ended() {
            return None;
        }
        self.unasked.store(0, Ordering::Relaxed);
        let mut found = Vec::new();
        for (_, area) in over(&areas, start, end) {
            if area.since > since {
                return None;
            }
            if !area.keys.is_empty() {
                let keys = area.keys.range::<[u8], _>(bounds(start, end));
                found.extend(keys.filter(|(_, index)| **index > since).map(|(key, _)| key.clone()));
            }
        }
        Some(found)
    }

    /// Makes `[start, end)` a segment of its own and drops its changes up to log index `since`, because a
    /// cache now reflects them. Returns false if later changes are not all tracked.
    pub fn claim(&self, start: &[u8], end: &[u8], since: u64) -> bool {
        let mut areas = self.areas.lock();
        if self.have_ended() || over(&areas, start, end).any(|(_, area)| area.since > since) {
            return false;
        }
        for at in [start, end] {
            let (from, area) = areas.range_mut::<[u8], _>(up_to(at)).next_back().expect("a segment covers every key");
            if from != at {
                let rest = Area { since: area.since, keys: area.keys.split_off(at) };
                areas.insert(at.to_vec(), rest);
            }
        }
        let mut claimed = Area { since: 0, keys: BTreeMap::new() };
        let inside: Vec<Vec<u8>> =
            areas.range::<[u8], _>(bounds(start, end)).map(|(at, _)| at.clone()).collect();
        for area in inside.iter().filter_map(|at| areas.remove(at)) {
            claimed.since = claimed.since.max(area.since);
            for (key, index) in area.keys {
                if index > since {
                    claimed.keys.insert(key, index);
                } else {
                    claimed.since = claimed.since.max(index);
                }
            }
        }
        areas.insert(start.to_vec(), claimed);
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
fn over<'a>(
    areas: &'a BTreeMap<Vec<u8>, Area>,
    start: &[u8],
    end: &'a [u8],
) -> impl Iterator<Item = (&'a Vec<u8>, &'a Area)> {
    let first = areas.range::<[u8], _>(up_to(start)).next_back().map_or(&[][..], |(at, _)| &at[..]);
    areas.range::<[u8], _>(bounds(first, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Vec<u8> {
        [b"t", &number.to_be_bytes()[..]].concat()
    }

    fn note(changed: &Changed, index: u64, numbers: std::ops::Range<u32>) {
        let noting = changed.begin(index);
        numbers.for_each(|number| noting.put(Cf::Lock, &key(number)));
    }

    #[test]
    fn changes_are_known_from_the_watch_on() {
        let changed = Changed::default();
        note(&changed, 5, 1..2);
        let notes = changed.watch(b"t");
        note(&changed, 6, 2..4);
        changed.begin(7).put(Cf::Lock, b"other");
        changed.begin(8).delete(Cf::Write, &key(5));
        changed.begin(9).put(Cf::Write, &[key(3), vec![0; TS_LEN]].concat());
        assert_eq!(notes.changed(&key(0), &key(9), 4), None);
        assert_eq!(notes.changed(&key(0), &key(9), 5), Some(vec![key(2), key(3)]));
        assert_eq!(notes.changed(&key(0), &key(9), 6), Some(vec![key(3)]));
        assert_eq!(notes.changed(&key(0), &key(3), 6), Some(vec![]));
        changed.note_all(10);
        assert_eq!(notes.changed(&key(0), &key(1), 9), None);
        assert_eq!(notes.changed(&key(0), &key(1), 10), Some(vec![]));
        changed.note_removed(b"u", b"v");
        assert_eq!(notes.changed(&key(0), &key(1), 10), Some(vec![]));
        changed.note_removed(b"s", b"u");
        assert_eq!(notes.changed(&key(0), &key(1), 10), None);
        drop(notes);
        assert!(changed.begin(12).watched.is_empty());
    }

    #[test]
    fn what_is_kept_forgets_what_it_has() {
        let changed = Changed::default();
        let notes = changed.watch(b"t");
        note(&changed, 5, 10..20);
        note(&changed, 6, 15..25);
        assert!(notes.claim(&key(12), &key(18), 5));
        assert_eq!(notes.changed(&key(12), &key(18), 5), Some((15..18).map(key).collect()));
        // The changes since an older snapshot are no longer known.
        assert_eq!(notes.changed(&key(12), &key(18), 4), None);
        assert!(!notes.claim(&key(11), &key(13), 4));
        assert_eq!(notes.changed(&key(18), &key(30), 4), Some((18..25).map(key).collect()));
        assert!(notes.claim(&key(0), &key(30), 6));
        assert_eq!(notes.changed(&key(0), &key(30), 6), Some(vec![]));
    }

    #[test]
    fn notes_end_when_nobody_asks() {
        let changed = Changed::default();
        let notes = changed.watch(b"t");
        note(&changed, 1, 0..UNASKED_MAX / 2);
        assert_eq!(notes.changed(&key(UNASKED_MAX), &key(UNASKED_MAX + 1), 0), Some(vec![]));
        note(&changed, 2, 0..UNASKED_MAX);
        assert!(notes.have_ended());
        assert_eq!(notes.changed(&key(0), &key(1), 2), None);
        assert!(!notes.claim(&key(0), &key(1), 2));
        note(&changed, 3, 0..1);
        assert!(changed.begin(4).watched.is_empty() && notes.have_ended());
    }

    #[test]
    fn many_changes_are_forgotten_where_they_are() {
        let changed = Changed::default();
        let notes = changed.watch(b"t");
        assert!(notes.claim(&key(0), &key(1000), 0));
        assert!(notes.claim(&key(1000), &key(2000), 0));
        note(&changed, 3, 1000..1001);
        for number in (0..1000).rev() {
            note(&changed, 4, number..number + 1);
        }
        assert_eq!(notes.changed(&key(0), &key(1000), 3), None);
        assert_eq!(notes.changed(&key(1000), &key(2000), 0), Some(vec![key(1000)]));
        // Appends do not invalidate rows that were appended much earlier.
        for number in 3000..10_000 {
            note(&changed, u64::from(number), number..number + 1);
        }
        assert_eq!(notes.changed(&key(3000), &key(9000), 9500), Some(vec![]));
        assert_eq!(notes.changed(&key(9500), &key(10_000), 9500), None);
        assert!(notes.claim(&key(3000), &key(9500), 9800));
        assert!(!notes.claim(&key(9500), &key(10_000), 9500));
    }
}
