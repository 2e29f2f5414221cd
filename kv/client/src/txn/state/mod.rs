//! The mutable state of a transaction: its buffered writes, the locks that it holds and the locks that it
//! owes.
//!
//! One mutex protects all of [`TxnState`], because its parts must agree. For example, a rollback to a
//! savepoint changes the writes and both kinds of locks in one step.

mod held;
mod memory;
mod owed;
mod postponed;

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::WaitForEntry;

pub(crate) use self::held::{HeldLock, HeldLocks, LockPages, Protection, RangeRead};
pub use self::held::{RangeSlot, ScanFilter};
pub(crate) use self::memory::{SharedProgress, SpillState};
pub use self::memory::{TxnPhase, TxnProgress};
pub(crate) use self::owed::{Debt, Deferral, Ending, OwedLocks};
pub(crate) use self::postponed::PostponedLocks;
use crate::error::{Error, Result};
use crate::txn::membuffer::MemBuffer;

/// Number of writes and locks below which transactions are equally cheap to roll back.
const WEIGHT_MIN: usize = 1024;

/// The last lock request of a transaction.
#[derive(Default)]
pub(crate) struct LastRequest {
    pub shared: bool,
    /// The time of the wait so far, which may span several requests.
    pub wait_us: u64,
    pub deadlock: Vec<WaitForEntry>,
}

/// The state that a transaction changes while it runs. Its commit or rollback takes the state away.
#[derive(Default)]
pub(crate) struct TxnState {
    pub buffer: MemBuffer,
    pub locks: HeldLocks,
    pub owed: OwedLocks,
    pub last_request: LastRequest,
    /// The newest timestamp that was allocated for a lock, or zero.
    pub for_update_ts: Timestamp,
    pub spill: SpillState,
    ended: bool,
}

impl TxnState {
    /// Checks that the transaction can go on.
    ///
    /// # Errors
    ///
    /// Fails with `TransactionEnded` after commit or rollback, and with `Spill` after a failed read of a
    /// spill file.
    pub fn check_running(&self) -> Result<()> {
        if self.ended { Err(Error::TransactionEnded) } else { self.check_spill() }
    }

    pub fn is_ended(&self) -> bool {
        self.ended
    }

    /// Marks the transaction as ended, and returns the state that it had. A large transaction reports `phase`
    /// from now on.
    ///
    /// # Errors
    ///
    /// Fails with `TransactionEnded` if the transaction has already ended.
    pub fn end(self: &mut Box<Self>, phase: TxnPhase) -> Result<Box<TxnState>> {
        if self.ended {
            return Err(Error::TransactionEnded);
        }
        let spill = self.share_progress(phase);
        let mut empty = Box::<TxnState>::default();
        empty.ended = true;
        empty.spill = spill;
        Ok(std::mem::replace(self, empty))
    }

    /// Undoes the writes made after `savepoint`. The locks stay held.
    pub fn rollback_to(&mut self, savepoint: usize) {
        self.buffer.rollback_to(savepoint);
        self.locks.on_rollback(savepoint, &self.buffer);
        self.owed.on_rollback(savepoint);
    }

    /// Returns the weight by which the victim of a deadlock is chosen: the number of writes and locks, or
    /// zero if they are few and have not spilled.
    pub fn deadlock_weight(&self) -> u64 {
        let count = self.buffer.savepoint() + self.locks.key_count() + self.locks.range_count();
        if count >= WEIGHT_MIN || self.is_large() { count.max(WEIGHT_MIN) as u64 } else { 0 }
    }
}
