//! The snapshot overlay: corrections that a transaction's snapshot reads see, but that are never committed.
//!
//! A transaction writes on top of the newest data, while its plain reads see an older snapshot merged with
//! those writes. Keys that are derived from other keys, such as index entries, can disagree with that mixture.
//! The layer that derives them puts the right values here.

use std::collections::HashMap;

use bytes::Bytes;
use rutile_proto::key::KeyRange;

use crate::error::Result;
use crate::spill::SpillMap;
use crate::txn::Transaction;

/// The state of a key that takes precedence over both the snapshot and the write buffer.
#[derive(Debug, Default)]
pub(crate) struct SnapshotOverlay {
    /// `None` hides a key. It spills together with the write buffer.
    pub entries: SpillMap<Option<Bytes>>,
    /// For the start key of each range, the length of the undo log that the overlay accounts for.
    covered: HashMap<Bytes, usize>,
    /// The length of the undo log at the last change. Entries may depend on all writes before it.
    changed_at: usize,
}

impl SnapshotOverlay {
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.entries.get(key).as_deref().cloned()
    }

    /// Returns `false` if a range certainly has no entries.
    pub fn may_have_entries_in(&self, range: &KeyRange) -> bool {
        self.entries.page(range, false, 1).1.is_some() || self.entries.check().is_err()
    }

    /// Discards the overlay if it depends on writes that a rollback to `savepoint` undoes.
    pub fn rollback_to(&mut self, savepoint: usize) {
        if self.changed_at > savepoint {
            *self = SnapshotOverlay::default();
        }
    }
}

impl Transaction {
    /// Returns whether a locking read has seen data that is newer than the snapshot. Only then can derived
    /// keys need corrections.
    #[must_use]
    pub fn is_ahead_of_snapshot(&self) -> bool {
        self.try_read_ts().is_some_and(|read_ts| read_ts < self.newest_commit_ts())
    }

    /// Examines a bounded number of the writes that the overlay does not account for in `range`. Returns their keys in
    /// `range`, sorted and without duplicates, and the position for [`Transaction::advance_overlay`]. Returns `None` if
    /// there are no such writes.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn writes_since_overlay(&self, range: &KeyRange) -> Result<Option<(Vec<Bytes>, usize)>> {
        self.with_buffer(|buffer| {
            let start = buffer.overlay.covered.get(&range.start).copied().unwrap_or_default();
            if start >= buffer.savepoint() {
                return Ok(None);
            }
            let (mut keys, position) = buffer.written_from(start, |key| range.contains(key))?;
            keys.sort_unstable();
            keys.dedup();
            Ok(Some((keys, position)))
        })
    }

    /// Records that the overlay accounts for the writes in `range` before `position`.
    pub fn advance_overlay(&self, range: &KeyRange, position: usize) {
        self.with_state(|state| {
            state.buffer.overlay.covered.insert(range.start.clone(), position);
            state.buffer.overlay.changed_at = state.buffer.savepoint();
        });
    }

    /// Returns the overlay's entry for `key`: `Some(None)` if it hides the key, and `None` if it has none.
    #[must_use]
    pub fn overlay_entry(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.with_buffer(|buffer| buffer.overlay.get(key))
    }

    /// Sets what reads at [`Transaction::read_ts`] see for some keys. A value of `None` hides the key.
    pub fn update_overlay(&self, entries: Vec<(Bytes, Option<Bytes>)>) {
        self.with_state(|state| {
            let buffer = &mut state.buffer;
            for (key, value) in entries {
                if buffer.get(&key).as_ref() == Some(&value) {
                    buffer.overlay.entries.delete(&key);
                } else {
                    buffer.overlay.entries.put(key, value);
                }
            }
            buffer.overlay.changed_at = buffer.savepoint();
        });
    }
}
