//! Adds single keys to the version cache, as part of the request that reads them.
//!
//! Many loads run at once, so unlike a fill they do not collect the keys that change meanwhile. Each instead
//! checks a table with the time of the last change for each hash value, and discards its entry if it may be
//! outdated.

use std::sync::atomic::Ordering;

use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::RegionSnapshot;
use rutile_proto::ids::Timestamp;

use super::chunk::{is_on_key, newest_entry};
use super::{CacheView, CachedValue, Entry};
use crate::mvcc::Result;
use crate::mvcc::key::Key;
use crate::mvcc::pair::Arena;

const SLOTS: usize = 256;
/// Nothing is loaded while more changes than this are being applied, because the load has to search them.
const PENDING_CHANGES_MAX: usize = 256;

/// The logical time at which keys have last changed, by hash.
#[derive(Default)]
pub(super) struct RecentChanges {
    now: u64,
    /// Empty until the first change.
    changed_at: Vec<u64>,
}

fn slot(key: &[u8]) -> usize {
    crc32fast::hash(key) as usize % SLOTS
}

impl RecentChanges {
    /// Records that a change of `key` has become visible.
    pub(super) fn record(&mut self, key: &[u8]) {
        self.now += 1;
        self.changed_at.resize(SLOTS, 0);
        self.changed_at[slot(key)] = self.now;
    }

    fn may_have_changed(&self, key: &[u8], since: u64) -> bool {
        self.changed_at.get(slot(key)).is_some_and(|changed_at| *changed_at > since)
    }
}

/// Loads keys from a snapshot that is taken after the loader was created.
pub struct RowLoader {
    cache: CacheView,
    generation: u64,
    created_at: u64,
}

impl RowLoader {
    /// Creates a loader, unless the cache is full.
    #[must_use]
    pub fn new(cache: CacheView) -> Option<Self> {
        let state = cache.state.read();
        if !cache.has_capacity() {
            return None;
        }
        if !cache.is_active.load(Ordering::SeqCst) {
            cache.is_active.store(true, Ordering::SeqCst);
        }
        let generation = state.generation;
        let created_at = state.recent_changes.now;
        drop(state);
        Some(RowLoader { cache, generation, created_at })
    }

    /// Returns the `keys` that are not cached, in encoded form.
    #[must_use]
    pub fn uncached(&self, keys: &[Key]) -> Vec<Vec<u8>> {
        let state = self.cache.state.read();
        keys.iter().map(Key::encoded).filter(|key| state.is_unknown(key)).map(<[u8]>::to_vec).collect()
    }

    /// Loads the `keys` that are in the snapshot's region and not cached.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn load(&self, snapshot: &RegionSnapshot, keys: &[Key]) -> Result<()> {
        let mut cursor = None;
        let mut arena = Arena::default();
        for key in keys {
            let encoded = key.encoded();
            if !snapshot.contains(encoded) || !self.cache.state.read().is_unknown(encoded) {
                continue;
            }
            let options = IterOptions { prefix_seek: true, ..IterOptions::default() };
            let cursor = cursor.get_or_insert_with(|| snapshot.iter(Cf::Write, options));
            let mut entry = if cursor.seek(&key.with_ts(Timestamp::MAX))? && is_on_key(cursor, encoded) {
                newest_entry(cursor, snapshot, encoded, &mut arena, true)?
            } else {
                Entry { cached: CachedValue::Absent, ..Entry::default() }
            };
            entry.lock = snapshot.get(Cf::Lock, encoded)?.as_deref().map(Box::from);
            entry.leave_arena();
            self.insert(encoded, entry);
        }
        Ok(())
    }

    fn insert(&self, key: &[u8], entry: Entry) {
        let mut state = self.cache.state.write();
        if state.generation != self.generation
            || state.recent_changes.may_have_changed(key, self.created_at)
            || state.changes.len() > PENDING_CHANGES_MAX
            || state.changes.iter().any(|(changed, ..)| changed[..] == *key)
        {
            return;
        }
        let added = entry.bytes(key);
        let mut removed = 0;
        match state.entries.seek_mut(key) {
            Some((old @ Entry { cached: CachedValue::Unknown, .. }, true)) => {
                removed = old.bytes(key);
                *old = Entry { continuous: old.continuous, ..entry };
            }
            // A fill was faster.
            Some((_, true) | (Entry { continuous: true, .. }, _)) => return,
            _ => state.entries.insert(key, Entry { continuous: false, ..entry }),
        }
        state.bytes = state.bytes + added - removed;
        self.cache.quota.resize(removed, added);
    }
}
