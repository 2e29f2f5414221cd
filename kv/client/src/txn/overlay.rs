//! The snapshot overlay: corrections that a transaction's snapshot reads see, but that are never committed.
//!
//! A transaction writes on top of the newest data, while its plain reads see an older snapshot merged with
//! those writes. Keys that are derived from other keys, such as index entries, can disagree with the merged
//! rows. For example, the snapshot has the index entry `(10, row 1)`, another transaction changes the indexed
//! column to 20, and this transaction then updates another column of row 1. It now sees the row with 20, so
//! the overlay must hide `(10, row 1)` and add `(20, row 1)`. The layer that derives the keys computes these
//! corrections.

use bytes::Bytes;
use rutile_proto::key::KeyRange;

use crate::error::Result;
use crate::txn::context::TxnContext;

/// The corrections to a transaction's snapshot reads. Created by
/// [`Transaction::overlay`](crate::Transaction::overlay).
#[derive(Clone, Copy)]
pub struct Overlay<'a> {
    pub(super) txn: &'a TxnContext,
}

impl Overlay<'_> {
    /// Returns whether a locking read has seen data that is newer than the snapshot. Only then can derived
    /// keys need corrections.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.txn.try_read_ts().is_some_and(|read_ts| read_ts < self.txn.newest_commit_ts())
    }

    /// Examines a bounded number of the writes that the overlay does not account for in `range`. Returns
    /// their keys in `range`, sorted and without duplicates, and the position for [`Overlay::advance`].
    /// Returns `None` if there are no such writes.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn unaccounted_writes(&self, range: &KeyRange) -> Result<Option<(Vec<Bytes>, usize)>> {
        self.txn.with_buffer(|buffer| {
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
    pub fn advance(&self, range: &KeyRange, position: usize) {
        self.txn.with_state(|state| {
            state.buffer.overlay.covered.insert(range.start.clone(), position);
            state.buffer.overlay.changed_at = state.buffer.savepoint();
        });
    }

    /// Returns the overlay's entry for `key`: `Some(None)` if it hides the key, and `None` if it has none.
    #[must_use]
    pub fn entry(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.txn.with_buffer(|buffer| buffer.overlay.get(key))
    }

    /// Sets what reads at [`Transaction::read_ts`](crate::Transaction::read_ts) see for some keys. A value of
    /// `None` hides the key.
    pub fn update(&self, entries: Vec<(Bytes, Option<Bytes>)>) {
        self.txn.with_state(|state| {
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
