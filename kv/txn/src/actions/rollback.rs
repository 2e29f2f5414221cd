//! Rolls back one key, and writes the rollback records that stop a late prewrite from succeeding.

use rutile_kv_engine::test_assert;
use rutile_proto::ids::Timestamp;

use super::find_undecided_lock;
use super::reader::{CommandReader, FoundLock};
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, LockType};
use crate::mvcc::reader::TxnRecord;
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::{Write, WriteType};

/// The status of a transaction that has no lock on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingLock {
    Committed(Timestamp),
    RolledBack,
    /// No record existed, and a rollback record has now been written.
    NowRolledBack,
}

/// Rolls back `key` for transaction `start_ts`, unless its lock is still live at `current_ts`. A zero
/// `current_ts` ignores the TTL.
///
/// # Errors
///
/// Fails with `KeyIsLocked` if the lock has not expired, or `Committed` if the transaction has committed.
pub fn cleanup(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
    current_ts: Timestamp,
    protected: bool,
) -> Result<()> {
    match find_undecided_lock(txn, reader, key, start_ts)? {
        Some(found) if found.lock.start_ts == start_ts => {
            if !current_ts.is_zero() && !found.lock.is_expired(current_ts) {
                return Err(Error::locked(found.lock.to_info(key.raw().clone())));
            }
            rollback_lock(txn, reader, key, &found, protected)
        }
        other => match rollback_missing_lock(txn, reader, key, start_ts, other.as_ref(), protected)? {
            MissingLock::Committed(commit_ts) => {
                Err(Error::Committed { start_ts, commit_ts, key: key.raw().clone() })
            }
            MissingLock::RolledBack | MissingLock::NowRolledBack => Ok(()),
        },
    }
}

/// Removes the transaction's lock and value, and writes a rollback record.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn rollback_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    found: &FoundLock,
    protected: bool,
) -> Result<()> {
    let lock = &found.lock;
    txn.unlock(key, lock, found.in_memory);
    let overlapped = match reader.txn_record(key, lock.start_ts)? {
        TxnRecord::Own { commit_ts, write } => {
            // See `find_undecided_lock`.
            let consistent = write.write_type == WriteType::Rollback || lock.is_pessimistic() || lock.shared;
            test_assert!(consistent, "prewritten lock of a transaction committed at {commit_ts}");
            return Ok(());
        }
        TxnRecord::OverlappedRollback => return Ok(()),
        TxnRecord::None { overlapped } => overlapped,
    };
    if lock.lock_type == LockType::Put && lock.short_value.is_none() {
        txn.delete_value(key, lock.start_ts);
    }
    let protected = protected || lock.primary == key.raw();
    put_rollback(txn, reader, key, lock.start_ts, overlapped, protected)
}

/// Returns the status of a transaction without a lock on `key`, rolling it back if it has no record. `other`
/// is another transaction's lock on the key.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn rollback_missing_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
    other: Option<&FoundLock>,
    protected: bool,
) -> Result<MissingLock> {
    let overlapped = match recorded_status(reader, key, start_ts)? {
        Ok(status) => return Ok(status),
        Err(overlapped) => overlapped,
    };
    if let Some(found) = other
        && protected
        && overlapped.is_none()
        && may_commit_at(&found.lock, start_ts)
    {
        let mut lock = found.lock.clone();
        if !lock.rollback_ts.contains(&start_ts) {
            lock.rollback_ts.push(start_ts);
        }
        txn.update_lock(key, &lock, found.in_memory);
    }
    put_rollback(txn, reader, key, start_ts, overlapped, protected)?;
    Ok(MissingLock::NowRolledBack)
}

/// Returns the recorded status of a transaction without a lock. If there is none, the inner `Err` holds
/// another transaction's record whose `commit_ts` equals `start_ts`, if any.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn recorded_status(
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
) -> Result<std::result::Result<MissingLock, Option<Write>>> {
    Ok(match reader.txn_record(key, start_ts)? {
        TxnRecord::Own { write, .. } if write.write_type == WriteType::Rollback => {
            Ok(MissingLock::RolledBack)
        }
        TxnRecord::Own { commit_ts, .. } => Ok(MissingLock::Committed(commit_ts)),
        TxnRecord::OverlappedRollback => Ok(MissingLock::RolledBack),
        TxnRecord::None { overlapped } => Err(overlapped),
    })
}

/// Like [`recorded_status`], for callers that expect no record and will not write one. It seldom reads
/// storage.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn own_status(reader: &mut CommandReader, key: &Key, start_ts: Timestamp) -> Result<Option<MissingLock>> {
    // A transaction's rollback is recorded at `start_ts`, and its commit later.
    if !reader.may_have_record_since(key, start_ts) {
        return Ok(None);
    }
    Ok(recorded_status(reader, key, start_ts)?.ok())
}

/// Returns whether a lock may commit at `ts`. An async-commit timestamp is derived, so it can equal another
/// transaction's `start_ts`.
fn may_commit_at(lock: &Lock, ts: Timestamp) -> bool {
    lock.use_async_commit && lock.min_commit_ts <= ts
}

fn put_rollback(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
    overlapped: Option<Write>,
    protected: bool,
) -> Result<()> {
    match overlapped {
        Some(mut write) if protected => {
            write.has_overlapped_rollback = true;
            txn.put_write(key, start_ts, &write);
        }
        // Another transaction's record has this timestamp. An unprotected rollback may be omitted.
        Some(_) => {}
        None => {
            collapse_previous(txn, reader, key, start_ts)?;
            txn.put_write(key, start_ts, &Write::new_rollback(start_ts, protected));
        }
    }
    Ok(())
}

/// Removes the previous rollback record if it is unprotected, because the new rollback record supersedes it.
fn collapse_previous(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
) -> Result<()> {
    if let Some((commit_ts, write)) = reader.seek_write(key, start_ts)?
        && write.write_type == WriteType::Rollback
        && !write.is_protected_rollback()
        && commit_ts < start_ts
    {
        txn.delete_write(key, commit_ts);
    }
    Ok(())
}
