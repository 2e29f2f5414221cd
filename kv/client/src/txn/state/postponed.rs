//! Postponed write locks: a large statement locks the index entries that it has written in one pass, in key
//! order.
//!
//! If the entries were locked in the order of their rows, each would cost a random lookup in the spilled
//! locks and in the store's `lock` column family, and every run or file there would overlap all others. In
//! key order, the locks are only appended in both places.
//!
//! Invariant: a write before [`OwedLocks::writes_locked_until`](super::OwedLocks::writes_locked_until) has a
//! key lock, is covered by a range lock, or has its key in [`PostponedLocks`]. That set is empty after
//! [`Locker::lock_writes`](crate::Locker::lock_writes) has succeeded and before any key is prewritten, and
//! has no key whose writes were all undone.
//!
//! Only a statement that has locked its rows ahead, as whole ranges, postpones locks. To other transactions,
//! an entry that is not locked yet looks like the entry of a row that the statement has locked but not
//! reached.

use std::ops::Range;

use bytes::Bytes;

use crate::spill::SpillMap;

/// The written keys whose locks are postponed.
#[derive(Default)]
pub(crate) struct PostponedLocks {
    /// The set of keys, as a map with empty values.
    pub keys: SpillMap,
    /// The savepoints between which the keys were written, or `None` if there are no keys.
    writes: Option<Range<usize>>,
    /// The number of keys that the latest pass has locked, or `None` if none has begun.
    pub keys_locked: Option<u64>,
}

impl PostponedLocks {
    pub fn is_empty(&self) -> bool {
        self.writes.is_none()
    }

    /// Adds a key that was written between two savepoints.
    pub fn add(&mut self, key: &[u8], written: Range<usize>) {
        assert!(!written.is_empty(), "a postponed lock belongs to a write");
        self.keys.put(Bytes::copy_from_slice(key), Bytes::new());
        let old = self.writes.take().unwrap_or_else(|| written.clone());
        self.writes = Some(old.start.min(written.start)..old.end.max(written.end));
    }

    /// Forgets all keys if a rollback to `savepoint` may have undone the write of any of them. Returns the
    /// savepoint from which the writes must be examined again.
    pub(super) fn on_rollback(&mut self, savepoint: usize) -> usize {
        let Some(undone) = self.writes.take_if(|writes| savepoint < writes.end) else { return savepoint };
        *self = PostponedLocks::default();
        undone.start.min(savepoint)
    }
}
