//! Owed locks: everything that a transaction relies on, but has neither locked nor checked yet.
//!
//! Every lock shortcut records what it leaves out in [`OwedLocks`], and every way to end a transaction
//! successfully calls [`Locker::settle`](crate::Locker::settle). A prewrite locks and checks keys itself, so
//! it settles some of these debts at no cost:
//!
//! | Debt | Settled by a prewrite | Otherwise settled by |
//! |---|---|---|
//! | The locks of written keys, whether deferred or not requested yet | Always | Lock requests |
//! | [Postponed locks](super::postponed) | Never | Lock requests in key order |
//! | Deferred locks that could not be taken | Never | Nothing: a write conflict |
//! | The keys and ranges of an optimistic transaction's locking reads | Always | Nothing: a write conflict |
//! | An early read | If the transaction is not large, and prewrites the key | A read at the start timestamp |
//! | A version that was read before it was durable | If the transaction is not large, and writes the key | Waiting for that commit |
//!
//! Invariant: no commit or prepare begins while [`TxnState::next_debt`] returns a debt.
//!
//! An optimistic transaction without any effects owes nothing for its locking reads, because it is equivalent
//! to a snapshot read at its start timestamp. Writes that were [handed over](crate::Locker::hand_over_writes)
//! count as effects.

use bytes::Bytes;
use rutile_proto::kvrpcpb::{PendingVersion, ReadVersion};

use super::{LockPages, PostponedLocks, TxnState};
use crate::error::Result;
use crate::txn::TxnMode;

/// The locks and checks that a transaction has left out so far.
#[derive(Default)]
pub(crate) struct OwedLocks {
    /// The savepoint before which all writes are locked, or their locks are in `postponed`.
    pub writes_locked_until: usize,
    /// Whether the locks of the later writes are left to the commit.
    pub deferral: Deferral,
    pub postponed: PostponedLocks,
    /// The version that an early read has returned before there was a start timestamp. `None` once it has
    /// been checked.
    pub early_read: Option<ReadVersion>,
    /// The versions that were read before they were durable, and have not been confirmed since.
    pub pending_versions: Vec<PendingVersion>,
    /// Whether some writes take effect outside of the transaction, and depend on its locking reads.
    pub has_handed_over_writes: bool,
}

/// The state of [`TxnOptions::defers_write_locks`](crate::TxnOptions::defers_write_locks).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Deferral {
    /// [`Locker::lock_writes`](crate::Locker::lock_writes) locks the written keys.
    #[default]
    Off,
    /// The written keys are left unlocked.
    Active,
    /// An attempt to take the deferred locks has begun, and has not succeeded.
    Incomplete,
}

/// The step that needs the debts to be settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// A commit, which prewrites the buffered writes if there are any.
    Commit,
    /// An XA prepare or a hand-over of the writes, which no prewrite follows.
    WithoutPrewrite,
}

/// One kind of owed locks. See the table in the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Debt {
    IncompleteDeferral,
    OptimisticReads,
    PostponedLocks,
    WriteLocks,
    PendingVersions,
    EarlyRead,
}

impl OwedLocks {
    /// Notes that the writes from `savepoint` on were undone.
    pub fn on_rollback(&mut self, savepoint: usize) {
        self.writes_locked_until = self.writes_locked_until.min(self.postponed.on_rollback(savepoint));
    }
}

impl TxnState {
    /// Returns a debt that must be settled before `ending`, or `None` if nothing is owed that its prewrite
    /// does not settle.
    pub fn next_debt(&self, mode: TxnMode, ending: Ending) -> Option<Debt> {
        let owed = &self.owed;
        let has_writes = !self.buffer.is_empty();
        let prewrites = has_writes && ending == Ending::Commit;
        // The chunks of a large prewrite carry no versions to check.
        let checks_versions = prewrites && !self.is_large();
        let is_written = |key: &Bytes| self.buffer.get(key).is_some();
        let is_confirmed = |version: &PendingVersion| checks_versions && is_written(&version.key);
        let is_checked = |read: &ReadVersion| {
            checks_versions && (is_written(&read.key) || self.locks.get(&read.key).is_some())
        };
        let has_unchecked_reads = mode == TxnMode::Optimistic && !prewrites && !self.locks.is_empty();
        let has_unlocked_writes =
            mode == TxnMode::Pessimistic && has_writes && owed.writes_locked_until < self.buffer.savepoint();
        if owed.deferral == Deferral::Incomplete {
            Some(Debt::IncompleteDeferral)
        } else if has_unchecked_reads && owed.has_handed_over_writes {
            Some(Debt::OptimisticReads)
        } else if !owed.postponed.is_empty() {
            Some(Debt::PostponedLocks)
        } else if has_unlocked_writes && !prewrites {
            Some(Debt::WriteLocks)
        } else if !owed.pending_versions.iter().all(is_confirmed) {
            Some(Debt::PendingVersions)
        } else if !owed.early_read.iter().all(is_checked) {
            Some(Debt::EarlyRead)
        } else {
            None
        }
    }

    /// Notes that the writes before `savepoint` are locked, or that their locks are postponed.
    pub fn on_writes_locked(&mut self, savepoint: usize) {
        self.owed.writes_locked_until = savepoint.min(self.buffer.savepoint());
        if savepoint >= self.buffer.savepoint() {
            self.locks.forget_covered_writes();
        }
    }

    /// Examines a bounded number of writes from the savepoint `start` on. Returns the deferred inserts whose
    /// keys already have blind locks, so that locking them would not find a duplicate, and the savepoint at
    /// which to continue.
    pub(crate) fn unchecked_inserts(&self, start: usize) -> Result<(Vec<Bytes>, Option<usize>)> {
        let is_unchecked = |key: &Bytes| {
            self.locks.get(key).is_some_and(|lock| lock.blind) && self.buffer.must_not_exist(key)
        };
        let (keys, next) = self.buffer.written_from(start, is_unchecked)?;
        Ok((keys, (next < self.buffer.savepoint()).then_some(next)))
    }

    /// Removes the written keys from the keys that an optimistic transaction checks at commit.
    pub(crate) fn forget_checks_of_writes(&mut self) -> Result<()> {
        let mut pages = LockPages::new(Bytes::new());
        while let Some(page) = pages.next(self.locks.keys())? {
            let mut keys: Vec<Bytes> = page.into_iter().map(|(key, _)| key).collect();
            keys.retain(|key| self.buffer.get(key).is_some());
            self.locks.forget_keys(&mut keys, true);
        }
        self.check_spill()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spill::SpillConfig;
    use crate::txn::state::HeldLock;

    const KEY: Bytes = Bytes::from_static(b"key");
    const OTHER_KEY: Bytes = Bytes::from_static(b"other");

    /// Returns the debt after `shortcut` at five endings: a commit that writes [`KEY`], a commit that writes
    /// another key, a large commit that writes [`KEY`], a commit without writes, and a prepare that writes
    /// [`KEY`].
    fn debts(mode: TxnMode, shortcut: impl Fn(&mut TxnState)) -> [Option<Debt>; 5] {
        let debt = |written: Option<Bytes>, is_large: bool, ending: Ending| {
            let mut state = TxnState::default();
            if let Some(key) = written {
                state.buffer.put(key, Bytes::from_static(b"value"));
            }
            if is_large {
                state.buffer.flush(&SpillConfig::tiny());
            }
            state.on_writes_locked(state.buffer.savepoint());
            shortcut(&mut state);
            state.next_debt(mode, ending)
        };
        [
            debt(Some(KEY), false, Ending::Commit),
            debt(Some(OTHER_KEY), false, Ending::Commit),
            debt(Some(KEY), true, Ending::Commit),
            debt(None, false, Ending::Commit),
            debt(Some(KEY), false, Ending::WithoutPrewrite),
        ]
    }

    #[test]
    fn pessimistic_shortcuts_are_owed_unless_the_prewrite_settles_them() {
        let debts = |shortcut: fn(&mut TxnState)| debts(TxnMode::Pessimistic, shortcut);
        assert_eq!(debts(|_| ()), [None; 5]);
        assert_eq!(
            debts(|state| state.owed.writes_locked_until = 0),
            [None, None, None, None, Some(Debt::WriteLocks)]
        );
        assert_eq!(
            debts(|state| state.owed.deferral = Deferral::Incomplete),
            [Some(Debt::IncompleteDeferral); 5]
        );
        assert_eq!(debts(|state| state.owed.postponed.add(&KEY, 0..1)), [Some(Debt::PostponedLocks); 5]);
        let owed = Some(Debt::PendingVersions);
        assert_eq!(
            debts(
                |state| state.owed.pending_versions = vec![PendingVersion { key: KEY, ..Default::default() }]
            ),
            [None, owed, owed, owed, owed]
        );
    }

    #[test]
    fn optimistic_reads_are_owed_unless_the_prewrite_checks_them() {
        let debts = |shortcut: fn(&mut TxnState)| debts(TxnMode::Optimistic, shortcut);
        let owed = Some(Debt::EarlyRead);
        assert_eq!(
            debts(|state| state.owed.early_read = Some(ReadVersion { key: KEY, commit_version: 1 })),
            [None, owed, owed, owed, owed]
        );
        assert_eq!(debts(|state| assert!(state.locks.hold(b"parent", HeldLock::default()))), [None; 5]);
        let after_hand_over = debts(|state| {
            state.owed.has_handed_over_writes = true;
            state.locks.hold(b"parent", HeldLock::default());
        });
        let owed = Some(Debt::OptimisticReads);
        assert_eq!(after_hand_over, [None, None, None, owed, owed]);
    }
}
