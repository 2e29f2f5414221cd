//! Change journal: an in-memory index of a region's recently committed keys, so that incremental readers
//! (continuous backup, table copy) can skip unchanged keys.
//!
//! Invariant: the key of every visible version newer than `complete_after` is in the journal. A journal is
//! first created and then opened with a fresh timestamp, so everything applied before its creation was
//! committed at or before that timestamp. It is invalidated by any command other than a plain write, by
//! exceeding the memory quota, or by going unread.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

/// Memory quota for all journals in the process.
const BYTES_MAX: usize = 256 << 20;
/// Approximate memory overhead per key.
const PLACE_BYTES: usize = 64;
/// How long keys are retained after being read, for readers that lag behind.
const KEPT_MS: u64 = 30_000;
/// A journal whose oldest changes have gone unread for this long is invalidated.
const UNASKED_MS: u64 = 600_000;

static BYTES: AtomicUsize = AtomicUsize::new(0);

/// Maps each recently committed encoded key to its latest commit timestamp.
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
    /// Returns whether the journal still needs to be opened with `open`.
    pub fn is_new(&self) -> bool {
        self.0.lock().complete_after.is_none()
    }

    /// Opens the journal with a timestamp that was allocated after the journal was created.
    pub fn open(&self, fresh: Timestamp) {
        self.0.lock().complete_after.get_or_insert(fresh);
    }

    pub(in crate::raftstore) fn has_ended(&self) -> bool {
        self.0.lock().has_ended
    }

    pub(in crate::raftstore) fn end(&self) {
        self.0.lock().end();
    }

    /// Records a version that is about to become visible.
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

    /// Returns the first `limit` keys in `[start, end)` that have a version newer than `since`, or `None` if
    /// the journal does not cover that period. Must be called after the snapshot is taken.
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
