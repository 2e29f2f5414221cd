//! Determines a transaction's status from its primary key, and rolls it back if its lock has expired.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Action, LockInfo};
use rutile_proto::lock::LARGE_TXN_SIZE_MIN;

use super::find_undecided_lock;
use super::reader::{CommandReader, FoundLock};
use super::rollback::{MissingLock, recorded_status, rollback_lock, rollback_missing_lock};
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;

/// The parameters of a status check.
#[derive(Debug, Clone)]
pub struct CheckTxnStatus {
    pub primary: Key,
    /// Start timestamp of the transaction being checked.
    pub lock_ts: Timestamp,
    /// Start timestamp of the reader: zero for none, `MAX` for a read of the latest version.
    pub caller_start_ts: Timestamp,
    /// The current time for the TTL check. `MAX` treats the lock as expired.
    pub current_ts: Timestamp,
    pub rollback_if_not_exist: bool,
    pub force_sync_commit: bool,
    pub resolving_pessimistic_lock: bool,
    pub verify_is_primary: bool,
}

/// The status of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub enum TxnStatus {
    Committed(Timestamp),
    RolledBack(Action),
    Locked(LockInfo, Action),
}

/// Checks the primary key. Rolls back an expired transaction, or pushes the `min_commit_ts` of a live one.
/// `max_ts` is the largest timestamp of any reader so far.
///
/// # Errors
///
/// Fails with `TxnNotFound` or `PrimaryMismatch`, or if storage cannot be read.
pub fn check_txn_status(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    request: &CheckTxnStatus,
    max_ts: Timestamp,
) -> Result<TxnStatus> {
    match find_undecided_lock(txn, reader, &request.primary, request.lock_ts)? {
        Some(found) if found.lock.start_ts == request.lock_ts => {
            if request.verify_is_primary && found.lock.primary != request.primary.raw() {
                if found.lock.is_pessimistic() && !request.resolving_pessimistic_lock {
                    // A stale lock from an attempt that used another primary key.
                    txn.unlock(&request.primary, &found.lock, found.in_memory);
                    return check_missing_lock(txn, reader, request, None);
                }
                let info = found.lock.to_info(request.primary.raw().clone());
                return Err(Error::PrimaryMismatch(Box::new(info)));
            }
            check_existing_lock(txn, reader, request, max_ts, found)
        }
        other => check_missing_lock(txn, reader, request, other.as_ref()),
    }
}

fn check_existing_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    request: &CheckTxnStatus,
    max_ts: Timestamp,
    mut found: FoundLock,
) -> Result<TxnStatus> {
    let key = &request.primary;
    if found.lock.use_async_commit && !request.force_sync_commit {
        // The status depends on all keys, so the caller must check the secondaries.
        return Ok(TxnStatus::Locked(found.lock.to_info(key.raw().clone()), Action::NoAction));
    }
    if found.lock.is_expired(request.current_ts) {
        if request.resolving_pessimistic_lock && found.lock.is_pessimistic() {
            txn.unlock(key, &found.lock, found.in_memory);
            return Ok(TxnStatus::RolledBack(Action::TtlExpirePessimisticRollback));
        }
        rollback_lock(txn, reader, key, &found, true)?;
        return Ok(TxnStatus::RolledBack(Action::TtlExpireRollback));
    }
    let caller = request.caller_start_ts;
    let lock = &mut found.lock;
    if !lock.min_commit_ts.is_zero() && caller != Timestamp::MAX && caller >= lock.min_commit_ts {
        // A lock with an endless TTL survives even a forced check, and must still be able to commit.
        let now = if request.current_ts == Timestamp::MAX { caller } else { request.current_ts };
        lock.min_commit_ts = caller.next().max(now);
        if lock.txn_size >= LARGE_TXN_SIZE_MIN {
            // Many readers meet a large transaction. One write pushes the lock for all the readers that are
            // queued on the latch.
            lock.min_commit_ts = lock.min_commit_ts.max(max_ts.next());
        }
        txn.update_lock(key, lock, found.in_memory);
    }
    // The reader may ignore all locks of a transaction that will commit above its snapshot.
    let pushed = (!caller.is_zero() && lock.min_commit_ts > caller) || caller == Timestamp::MAX;
    let action = if pushed { Action::MinCommitTsPushed } else { Action::NoAction };
    Ok(TxnStatus::Locked(lock.to_info(key.raw().clone()), action))
}

fn check_missing_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    request: &CheckTxnStatus,
    other: Option<&FoundLock>,
) -> Result<TxnStatus> {
    let key = &request.primary;
    match recorded_status(reader, key, request.lock_ts)? {
        Ok(MissingLock::Committed(commit_ts)) => return Ok(TxnStatus::Committed(commit_ts)),
        Ok(_) => return Ok(TxnStatus::RolledBack(Action::NoAction)),
        Err(_) => {}
    }
    if !request.rollback_if_not_exist {
        return Err(Error::TxnNotFound { start_ts: request.lock_ts, primary: key.raw().clone() });
    }
    if request.resolving_pessimistic_lock {
        return Ok(TxnStatus::RolledBack(Action::LockNotExistDoNothing));
    }
    rollback_missing_lock(txn, reader, key, request.lock_ts, other, true)?;
    Ok(TxnStatus::RolledBack(Action::LockNotExistRollback))
}
