//! Postponed write locks: a large statement locks the index entries that it has written in one pass, in key order.
//!
//! In the order of its rows, each entry would cost a random lookup in the spilled locks and in the store's `lock` column
//! family, and each of their runs and files would overlap all others. In key order, both are only appended to.
//!
//! Invariant: a write before [`OwedLocks::writes_locked_until`](super::OwedLocks::writes_locked_until) has a key lock, is
//! covered by a range lock, or has its key in [`PostponedLocks`]. That set is empty after [`Transaction::lock_writes`] has
//! succeeded and before any key is prewritten, and has no key whose writes were all undone.
//!
//! Only a statement that has locked its rows ahead, as whole ranges, postpones locks. To other transactions, an entry that
//! is not locked yet looks like that of a row which the statement has locked but not reached.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::key::KeyRange;

use super::LockWait;
use crate::error::Result;
use crate::spill::{SpillMap, range_after};
use crate::txn::Transaction;

/// Maximum number of keys that are read and locked in one step.
const STEP_KEYS_MAX: usize = 32_768;

/// The written keys whose locks are postponed.
#[derive(Default)]
pub(crate) struct PostponedLocks {
    /// The values are empty.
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
    pub(super) fn add(&mut self, key: &[u8], written: Range<usize>) {
        assert!(!written.is_empty(), "a postponed lock belongs to a write");
        self.keys.put(Bytes::copy_from_slice(key), Bytes::new());
        let old = self.writes.take().unwrap_or_else(|| written.clone());
        self.writes = Some(old.start.min(written.start)..old.end.max(written.end));
    }

    /// Forgets all keys if a rollback to `savepoint` may have undone one. Returns the savepoint from which the writes must
    /// be examined again.
    pub(super) fn on_rollback(&mut self, savepoint: usize) -> usize {
        let Some(undone) = self.writes.take_if(|writes| savepoint < writes.end) else { return savepoint };
        *self = PostponedLocks::default();
        undone.start.min(savepoint)
    }
}

impl Transaction {
    /// Returns whether [`Transaction::lock_writes_or_postpone`] has left locks to [`Transaction::lock_writes`].
    #[must_use]
    pub fn has_postponed_locks(&self) -> bool {
        self.with_state(|state| !state.owed.postponed.is_empty())
    }

    /// Takes the postponed locks in key order. After a failure, the next call skips those that were granted.
    ///
    /// # Errors
    ///
    /// Fails as [`Transaction::lock_writes`] does.
    pub(crate) fn take_postponed_locks(&self, wait: LockWait) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut rest = Some(KeyRange::default());
            let mut keys_locked = 0;
            while let Some(range) = rest {
                let (keys, last) = self.with_state(|state| {
                    state.owed.postponed.keys_locked = Some(keys_locked);
                    let (page, last) = state.owed.postponed.keys.page(&range, false, STEP_KEYS_MAX);
                    keys_locked += page.len() as u64;
                    let mut keys: Vec<Bytes> = page.into_iter().map(|(key, _)| key).collect();
                    keys.retain(|key| state.locks.needs_write_lock(key));
                    state.owed.postponed.keys.check().map(|()| (keys, last))
                })?;
                if !keys.is_empty() {
                    self.lock_written_keys(&keys, wait).await?;
                }
                rest = range_after(&range, last, false);
                tokio::task::yield_now().await;
                self.spill_if_needed().await?;
            }
            self.with_state(|state| state.owed.postponed = PostponedLocks::default());
            Ok(())
        })
    }
}
