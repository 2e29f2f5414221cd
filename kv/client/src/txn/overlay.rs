//! The snapshot overlay: corrections that a transaction's snapshot reads see, but that are never committed.
//!
//! A transaction writes on top of the newest data, while its plain reads see an older snapshot merged with
//! those writes. Keys that are derived from other keys, such as index entries, can disagree with that mixture.
//! The layer that derives them puts the right values here.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::spill::entries_in;
use crate::txn::{KeyRange, Transaction};

/// The state of a key that takes precedence over both the snapshot and the write buffer.
#[derive(Debug, Default)]
pub(crate) struct SnapshotOverlay {
    /// `None` hides a key.
    entries: BTreeMap<Bytes, Option<Bytes>>,
    /// For the start key of each range, the length of the undo log that the overlay accounts for.
    covered: HashMap<Bytes, usize>,
}

impl SnapshotOverlay {
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.entries.get(key).cloned()
    }

    /// Iterates over the entries in a range, in key order.
    pub fn range(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        entries_in(&self.entries, range)
    }

    /// Applies the entries in a range to the buffered writes in it, which are in key order.
    pub fn apply(
        &self,
        range: &KeyRange,
        writes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Vec<(Bytes, Option<Bytes>)> {
        if self.range(range).next().is_none() {
            return writes;
        }
        let mut merged: BTreeMap<Bytes, Option<Bytes>> = writes.into_iter().collect();
        merged.extend(self.range(range).map(|(key, value)| (key.clone(), value.clone())));
        merged.into_iter().collect()
    }

    /// Discards the overlay if it depends on writes that a rollback to `savepoint` undoes.
    pub fn rollback_to(&mut self, savepoint: usize) {
        if self.covered.values().any(|covered| *covered > savepoint) {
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

    /// Returns the keys in `range` that were written since [`Transaction::update_overlay`] was last called for
    /// it, sorted and without duplicates. See [`Transaction::check_spill`].
    #[must_use]
    pub fn writes_since_overlay(&self, range: &KeyRange) -> Vec<Bytes> {
        let mut keys: Vec<Bytes> = self.with_buffer(|buffer| {
            let mut position = buffer.overlay.covered.get(&range.start).copied().unwrap_or_default();
            let mut keys = Vec::new();
            while position < buffer.savepoint()
                && let Ok((written, next)) = buffer.written_from(position, |key| range.contains(key))
            {
                keys.extend(written);
                position = next;
            }
            keys
        });
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the overlay's entry for `key`: `Some(None)` if it hides the key, and `None` if it has none.
    #[must_use]
    pub fn overlay_entry(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.with_buffer(|buffer| buffer.overlay.get(key))
    }

    /// Sets what reads at [`Transaction::read_ts`] see for keys of `range`, and records that this accounts for
    /// all writes so far. A value of `None` hides the key.
    pub fn update_overlay(&self, range: &KeyRange, entries: Vec<(Bytes, Option<Bytes>)>) {
        self.with_state(|state| {
            let buffer = &mut state.buffer;
            for (key, value) in entries {
                if buffer.get(&key).as_ref() == Some(&value) {
                    buffer.overlay.entries.remove(&key);
                } else {
                    buffer.overlay.entries.insert(key, value);
                }
            }
            let covered = buffer.savepoint();
            buffer.overlay.covered.insert(range.start.clone(), covered);
        });
    }
}
