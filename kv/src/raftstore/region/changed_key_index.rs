//! Which keys of a region were committed lately, so that who follows its changes (a continuous backup, a copy of a table) need not look at the others.
//!
//! Invariant: every version after `complete_after` that can be seen has its key here. A journal is begun, and then given a fresh timestamp: what was
//! applied before it began was committed no later than that. Whatever is not a plain write ends it, and so does a lack of room or of readers.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

/// All journals of a process.
const BYTES_MAX: usize = 256 << 20;
/// Of a key's place in the tree, about.
const PLACE_BYTES: usize = 64;
/// For a reader that is behind another.
const KEPT_MS: u64 = 30_000;
/// Nobody has asked for what is so old: nobody will.
const UNASKED_MS: u64 = 600_000;

static BYTES: AtomicUsize = AtomicUsize::new(0);

/// The keys, in PD form, with their last commits.
#[derive(Debug, Default)]
pub struct Journal(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    complete_after: Option<Timestamp>,
    has_ended: bool,
    keys: BTreeMap<Vec<u8>, Timestamp>,
}

impl State {
    fn forget(&mut self, until: Timestamp) {
        let gone = self.keys.extract_if(.., |_, ts| *ts <= until);
        BYTES.fetch_sub(gone.map(|(key, _)| key.len() + PLACE_BYTES).sum(), Ordering::Relaxed);
        self.complete_after = Some(until);
    }

    fn end(&mut self) {
        self.forget(Timestamp::MAX);
        self.has_ended = true;
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.end();
    }
}

impl Journal {
    /// Whether it waits for [`Journal::open`].
    pub fn is_new(&self) -> bool {
        self.0.lock().complete_after.is_none()
    }

    /// Gives it a timestamp that was taken after it had begun.
    pub fn open(&self, fresh: Timestamp) {
        self.0.lock().complete_after.get_or_insert(fresh);
    }

    pub(in crate::raftstore) fn has_ended(&self) -> bool {
        self.0.lock().has_ended
    }

    pub(in crate::raftstore) fn end(&self) {
        self.0.lock().end();
    }

    /// A version is about to be seen.
    pub(in crate::raftstore) fn note(&self, key: &[u8], commit_ts: Timestamp) {
        let mut state = self.0.lock();
        let is_unasked =
            state.complete_after.is_some_and(|ts| ts.physical_ms() + UNASKED_MS < commit_ts.physical_ms());
        if state.has_ended || is_unasked || BYTES.load(Ordering::Relaxed) > BYTES_MAX {
            state.end();
        } else if let Some(last) = state.keys.get_mut(key) {
            *last = commit_ts.max(*last);
        } else {
            state.keys.insert(key.to_vec(), commit_ts);
            BYTES.fetch_add(key.len() + PLACE_BYTES, Ordering::Relaxed);
        }
    }

    /// The first `limit` keys of `[start, end)` with a version after `since`, if all are known. To be asked after the snapshot is taken.
    pub fn changed(&self, start: &[u8], end: &[u8], since: Timestamp, limit: usize) -> Option<Vec<Vec<u8>>> {
        let mut state = self.0.lock();
        let complete_after = state.complete_after.filter(|ts| *ts <= since)?;
        let old = Timestamp::compose(since.physical_ms().saturating_sub(KEPT_MS), 0);
        if old > complete_after {
            state.forget(old);
        }
        let keys = state.keys.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        Some(keys.filter(|(_, ts)| **ts > since).map(|(key, _)| key.clone()).take(limit).collect())
    }
}
