//! The in-flight locks of a large prewrite, as a sorted list. Appending to it is several times cheaper than
//! inserting into the shared maps.

use std::ops::Range;

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LockInfo;

use crate::mvcc::key::Key;
use crate::mvcc::lock::Lock;

/// Locks in ascending key order.
pub(super) struct InFlightBatch {
    /// The concatenated encoded keys.
    keys: Vec<u8>,
    /// The position of each key in `keys`, and the index of the key's lock in `locks`.
    entries: Vec<(Range<usize>, usize)>,
    /// The locks without their values. Consecutive keys usually share one.
    locks: Vec<Lock>,
}

impl InFlightBatch {
    /// Creates a batch with room for `count` keys of `key_bytes` in total.
    pub fn with_capacity(count: usize, key_bytes: usize) -> InFlightBatch {
        InFlightBatch {
            keys: Vec::with_capacity(key_bytes),
            entries: Vec::with_capacity(count),
            locks: Vec::new(),
        }
    }

    /// Returns whether `key` is greater than all keys of the batch, and at least `first`.
    pub fn accepts(&self, key: &Key, first: &[u8]) -> bool {
        match self.entries.last() {
            Some((last, _)) => self.keys[last.clone()] < *key.encoded(),
            None => first <= key.encoded(),
        }
    }

    /// Appends a key that the batch [accepts](InFlightBatch::accepts).
    pub fn push(&mut self, key: &Key, lock: &Lock) {
        if self.locks.last() != Some(lock) {
            self.locks.push(lock.clone());
        }
        let start = self.keys.len();
        self.keys.extend_from_slice(key.encoded());
        self.entries.push((start..self.keys.len(), self.locks.len() - 1));
    }

    /// Returns the locks, without repetitions for consecutive keys.
    pub fn locks(&self) -> &[Lock] {
        &self.locks
    }

    /// Returns the first lock that blocks a read of the encoded keys from `start` on, as long as they pass
    /// `is_read`.
    pub fn blocking(
        &self,
        start: &[u8],
        is_read: impl Fn(&[u8]) -> bool,
        read_ts: Timestamp,
        bypass: &[u64],
    ) -> Option<(Key, LockInfo)> {
        let first = self.entries.partition_point(|(key, _)| self.keys[key.clone()] < *start);
        let entries =
            self.entries[first..].iter().map(|(key, lock)| (&self.keys[key.clone()], &self.locks[*lock]));
        let (encoded, lock) = entries
            .take_while(|(encoded, _)| is_read(encoded))
            .find(|(_, lock)| lock.blocks_read(read_ts, bypass))?;
        let key = Key::from_encoded(encoded).expect("the batch holds encoded keys");
        let info = lock.to_info(key.raw().clone());
        Some((key, info))
    }
}
