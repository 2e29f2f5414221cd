//! Which keys of a region have changed: what was made of the others before still holds.
//!
//! Whoever keeps something watches what it belongs to. From then on each command notes the keys that it changes, with its index, before
//! its effects can be seen. Whoever takes a snapshot first and then asks hears of every change that the snapshot has.
//!
//! Notes lie in areas of keys, so that many changes in one place cost nothing elsewhere. An area with too many forgets them and only
//! knows since when. Memory is bounded by the number of areas, which follows what is kept ([`Notes::claim`]).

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

/// What the key of a version ends with.
const TS_LEN: usize = 8;
/// More changes in an area are not told apart: to read so many keys one by one takes as long as to read them all.
const KEYS_MAX: usize = 128;
/// With so many areas, none is made for what is appended.
const AREAS_MAX: usize = 8192;
/// After so many changes about which nobody has asked, nothing is noted any more.
const UNASKED_MAX: u32 = 1 << 20;

/// The commands of a region, and who wants to know what they change.
#[derive(Debug, Default)]
pub struct Changed(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The last command that has begun to take effect.
    latest: u64,
    watched: Vec<Weak<Notes>>,
    journal: Option<Arc<Journal>>,
}

/// Changes of keys with one beginning. All keys are in PD form, without timestamp.
#[derive(Debug)]
pub struct Notes {
    prefix: Vec<u8>,
    /// Changes since somebody has asked.
    unasked: AtomicU32,
    /// By their first keys; each ends where the next begins.
    areas: Mutex<BTreeMap<Vec<u8>, Area>>,
}

#[derive(Debug, Clone)]
struct Area {
    /// All changes of later commands are known.
    since: u64,
    /// The last command that changed each key.
    keys: BTreeMap<Vec<u8>, u64>,
}

/// A command that takes effect.
pub(crate) struct Noting {
    index: u64,
    watched: SmallVec<[Arc<Notes>; 1]>,
    journal: Option<Arc<Journal>>,
}

impl Changed {
    /// A command begins to take effect.
    pub(crate) fn begin(&self, index: u64) -> Noting {
        let mut state = self.0.lock();
        state.latest = index;
        let watched = if state.watched.is_empty() { SmallVec::new() } else { state.watched() };
        state.journal.take_if(|journal| journal.has_ended());
        Noting { index, watched, journal: state.journal.clone() }
    }

    /// The region's journal; begun now if there is none.
    #[must_use]
    pub fn journal(&self) -> Arc<Journal> {
        let mut state = self.0.lock();
        state.journal.take_if(|journal| journal.has_ended());
        Arc::clone(state.journal.get_or_insert_default())
    }

    /// A command changes the region as a whole.
    pub(crate) fn note_all(&self, index: u64) {
        self.begin(index).note_range(&[], &[]);
    }

    /// Keys of `[start, end)` were removed, but by no command.
    pub(crate) fn note_removed(&self, start: &[u8], end: &[u8]) {
        let mut state = self.0.lock();
        // Snapshots from before may have seen the last command as well.
        let index = state.latest + 1;
        Noting { index, watched: state.watched(), journal: None }.note_range(start, end);
    }

    /// Notes changes of longer keys that begin so (in request form), from now on.
    #[must_use]
    pub fn watch(&self, beginning: &[u8]) -> Arc<Notes> {
        let mut prefix = codec::encoded_bytes(beginning);
        // Behind it, where they go on.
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
    /// The command puts a record.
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
            // A value is seen by its version, which is a record of its own.
            Cf::Default | Cf::Raft => {}
        }
    }

    /// The command removes a record. A version goes when nobody may read it any more.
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

    /// The command changes any keys of `[start, end)`; without an end, all behind the start.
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
    /// Nothing is noted any more, because nobody has asked for long.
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
            areas.range_mut::<[u8], _>(up_to(key)).next_back().expect("an area begins at the least key").1;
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
            // What is behind the last rows has not changed yet.
            let keys = BTreeMap::from([(key.to_vec(), index)]);
            areas.insert(key.to_vec(), Area { since, keys });
        } else {
            area.since = index;
        }
    }

    /// The keys of `[start, end)` that later commands than `since` changed; `None` if that is not known.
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

    /// Makes `[start, end)` an area that forgets what the command `since`, and those before, have changed: something is kept
    /// that has it all. False if later changes are not known.
    pub fn claim(&self, start: &[u8], end: &[u8], since: u64) -> bool {
        let mut areas = self.areas.lock();
        if self.have_ended() || over(&areas, start, end).any(|(_, area)| area.since > since) {
            return false;
        }
        for at in [start, end] {
            let (from, area) = areas.range_mut::<[u8], _>(up_to(at)).next_back().expect("an area");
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

/// The areas that have something of `[start, end)`, which is not empty.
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
        // An older snapshot cannot know any more what it lacks.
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
        // What is appended does not touch what was appended long before.
        for number in 3000..10_000 {
            note(&changed, u64::from(number), number..number + 1);
        }
        assert_eq!(notes.changed(&key(3000), &key(9000), 9500), Some(vec![]));
        assert_eq!(notes.changed(&key(9500), &key(10_000), 9500), None);
        assert!(notes.claim(&key(3000), &key(9500), 9800));
        assert!(!notes.claim(&key(9500), &key(10_000), 9500));
    }
}
