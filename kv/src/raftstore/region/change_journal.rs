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
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Retention time of keys that have been read, for readers that lag behind.
const RETENTION_MS: u64 = 30_000;
/// A journal whose oldest changes have gone unread for this long is invalidated.
const IDLE_TIMEOUT_MS: u64 = 600_000;

static BYTES: AtomicUsize = AtomicUsize::new(0);

/// Maps each recently committed encoded key to its latest commit timestamp.
#[derive(Debug, Default)]
pub struct ChangeJournal(Mutex<JournalState>);

#[derive(Debug, Default)]
struct JournalState {
    complete_after: Option<Timestamp>,
    is_invalidated: bool,
    keys: BTreeMap<Vec<u8>, Timestamp>,
}

impl JournalState {
    fn trim(&mut self, until: Timestamp) {
        let removed = self.keys.extract_if(.., |_, ts| *ts <= until);
        BYTES.fetch_sub(removed.map(|(key, _)| key.len() + ENTRY_OVERHEAD_BYTES).sum(), Ordering::Relaxed);
        self.complete_after = Some(until);
    }

    fn invalidate(&mut self) {
        self.trim(Timestamp::MAX);
        self.is_invalidated = true;
    }
}

impl Drop for JournalState {
    fn drop(&mut self) {
        self.invalidate();
    }
}

impl ChangeJournal {
    /// Returns whether the journal still needs to be opened with `open`.
    pub fn is_new(&self) -> bool {
        self.0.lock().complete_after.is_none()
    }

    /// Opens the journal with a timestamp that was allocated after the journal was created.
    pub fn open(&self, fresh_ts: Timestamp) {
        self.0.lock().complete_after.get_or_insert(fresh_ts);
    }

    pub(in crate::raftstore) fn is_invalidated(&self) -> bool {
        self.0.lock().is_invalidated
    }

    pub(in crate::raftstore) fn invalidate(&self) {
        self.0.lock().invalidate();
    }

    /// Records a version that is about to become visible.
    pub(in crate::raftstore) fn record(&self, key: &[u8], commit_ts: Timestamp) {
        let mut state = self.0.lock();
        let is_idle = state
            .complete_after
            .is_some_and(|ts| ts.physical_ms() + IDLE_TIMEOUT_MS < commit_ts.physical_ms());
        if state.is_invalidated || is_idle || BYTES.load(Ordering::Relaxed) > BYTES_MAX {
            state.invalidate();
        } else if let Some(last) = state.keys.get_mut(key) {
            *last = commit_ts.max(*last);
        } else {
            state.keys.insert(key.to_vec(), commit_ts);
            BYTES.fetch_add(key.len() + ENTRY_OVERHEAD_BYTES, Ordering::Relaxed);
        }
    }

    /// Returns the first `limit` keys in `[start, end)` that have a version newer than `since`, or `None` if
    /// the journal does not cover that period. Must be called after the snapshot is taken.
    pub fn changed_since(
        &self,
        start: &[u8],
        end: &[u8],
        since: Timestamp,
        limit: usize,
    ) -> Option<Vec<Vec<u8>>> {
        let mut state = self.0.lock();
        let complete_after = state.complete_after.filter(|ts| *ts <= since)?;
        let retained_from = Timestamp::compose(since.physical_ms().saturating_sub(RETENTION_MS), 0);
        if retained_from > complete_after {
            state.trim(retained_from);
        }
        let keys = state.keys.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        Some(keys.filter(|(_, ts)| **ts > since).map(|(key, _)| key.clone()).take(limit).collect())
    }
}
