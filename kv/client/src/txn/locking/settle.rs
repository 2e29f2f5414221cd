//! Settles [owed locks](crate::txn::state::OwedLocks): takes the locks and makes the checks that shortcuts
//! have left out.

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::key::KeyRange;

use super::{LockWait, Locker, early_read};
use crate::error::{Error, Result};
use crate::spill::range_after;
use crate::txn::TxnMode;
use crate::txn::state::{Debt, Deferral, Ending, PostponedLocks};

/// Maximum number of keys that are read and locked in one step.
const STEP_KEYS_MAX: usize = 32_768;

impl Locker {
    /// Settles every debt that `ending` does not settle itself. It never waits for a lock.
    ///
    /// # Errors
    ///
    /// Fails with `WriteConflict` if a debt cannot be settled, and otherwise as [`Locker::lock_writes`] and
    /// [`Locker::confirm_reads`] do.
    pub(crate) async fn settle(&self, ending: Ending) -> Result<()> {
        while let Some(debt) = self.txn.with_state(|state| state.next_debt(self.txn.mode(), ending)) {
            Box::pin(self.settle_debt(debt)).await?;
        }
        Ok(())
    }

    async fn settle_debt(&self, debt: Debt) -> Result<()> {
        match debt {
            Debt::IncompleteDeferral | Debt::OptimisticReads => Err(self.txn.lacks_lock(Bytes::new())),
            Debt::PostponedLocks => self.take_postponed_locks(LockWait::NoWait).await,
            Debt::WriteLocks => {
                self.take_deferred_locks().await?;
                self.lock_writes(LockWait::NoWait).await
            }
            Debt::PendingVersions => self.confirm_reads().await,
            Debt::EarlyRead => match self.txn.with_state(|state| state.owed.early_read.clone()) {
                Some(read) => early_read::settle_early_read(&self.txn, &read).await,
                None => Ok(()),
            },
        }
    }

    /// Undoes all writes and releases the locks that only protected them, because the caller will apply the
    /// writes by other means, such as a bulk load. The caller must detect conflicts on the written keys
    /// itself. For everything else that the writes depend on, it must still commit the transaction, which
    /// succeeds only if that data was locked throughout.
    ///
    /// # Errors
    ///
    /// Fails with `WriteConflict` if an optimistic transaction has made a locking read of anything that it
    /// has not written, because only a prewrite could check such a read. Otherwise fails as
    /// [`Locker::release_undone_locks`] does.
    pub async fn hand_over_writes(&self) -> Result<()> {
        self.txn.with_state(|state| {
            state.owed.has_handed_over_writes = true;
            if self.txn.mode() == TxnMode::Optimistic { state.forget_checks_of_writes() } else { Ok(()) }
        })?;
        self.txn.with_state(|state| state.rollback_to(0));
        self.release_undone_locks().await?;
        self.settle(Ending::WithoutPrewrite).await
    }

    /// Takes the write locks that were deferred, without waiting, and defers no more.
    ///
    /// # Errors
    ///
    /// Fails with `WriteConflict` if a written key is locked or a duplicate, and otherwise as
    /// [`Locker::lock_keys`] does. After a failure or cancellation, this method keeps failing with
    /// `WriteConflict`, and so does the commit.
    pub fn take_deferred_locks(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let begins = self.txn.with_state(|state| match state.owed.deferral {
                Deferral::Incomplete => Err(self.txn.lacks_lock(Bytes::new())),
                Deferral::Active if self.txn.uses_range_locks() => {
                    state.owed.deferral = Deferral::Incomplete;
                    Ok(true)
                }
                Deferral::Active | Deferral::Off => Ok(false),
            })?;
            if !begins {
                return Ok(());
            }
            // Locking a key that already has a blind lock would not find a duplicate, so such an insert is a
            // conflict.
            let mut next = self
                .txn
                .with_state(|state| state.locks.has_blind_locks.then_some(state.owed.writes_locked_until));
            while let Some(start) = next {
                let (keys, rest) = self.txn.with_state(|state| state.unchecked_inserts(start))?;
                if let Some(key) = keys.into_iter().next() {
                    return Err(self.txn.lacks_lock(key));
                }
                next = rest;
                if next.is_some() {
                    tokio::task::yield_now().await;
                }
            }
            self.lock_writes(LockWait::NoWait).await.map_err(|error| match error {
                Error::LockNoWait { key, .. } | Error::AlreadyExists { key } => self.txn.lacks_lock(key),
                error => error,
            })?;
            self.txn.with_state(|state| state.owed.deferral = Deferral::Off);
            Ok(())
        })
    }

    /// Returns whether written keys are still left unlocked. See
    /// [`TxnOptions::defers_write_locks`](crate::TxnOptions::defers_write_locks).
    #[must_use]
    pub fn defers_write_locks(&self) -> bool {
        self.txn.defers_write_locks()
    }

    /// Returns whether a [pipelined](crate::TxnOptions::pipelined) transaction has read a version that was
    /// not durable yet, which shows that the key is hot.
    #[must_use]
    pub fn has_unconfirmed_reads(&self) -> bool {
        self.txn.with_state(|state| !state.owed.pending_versions.is_empty())
    }

    /// Waits until everything that a [pipelined](crate::TxnOptions::pipelined) transaction has read is
    /// durable.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost` if it has read a version whose commit failed, or if a region stays unavailable.
    pub async fn confirm_reads(&self) -> Result<()> {
        let pending = self.txn.with_state(|state| state.owed.pending_versions.clone());
        if !pending.is_empty() {
            Box::pin(self.txn.lock_owner().await?.confirm(&pending)).await?;
            self.txn
                .with_state(|state| state.owed.pending_versions.retain(|version| !pending.contains(version)));
        }
        Ok(())
    }

    /// Returns whether [`Locker::lock_writes_or_postpone`] has left locks to [`Locker::lock_writes`].
    #[must_use]
    pub fn has_postponed_locks(&self) -> bool {
        self.txn.with_state(|state| !state.owed.postponed.is_empty())
    }

    /// Takes the postponed locks in key order. After a failure, the next call skips the locks that were
    /// granted.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_writes`] does.
    pub(super) fn take_postponed_locks(&self, wait: LockWait) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut rest = Some(KeyRange::default());
            let mut keys_locked = 0;
            while let Some(range) = rest {
                let (keys, last) = self.txn.with_state(|state| {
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
            self.txn.with_state(|state| state.owed.postponed = PostponedLocks::default());
            Ok(())
        })
    }
}
