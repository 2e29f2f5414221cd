//! Commits one key by turning its lock into a write record.

use rutile_proto::ids::Timestamp;

use super::find_undecided_lock;
use super::reader::{CommandReader, FoundLock};
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::lock::Lock;
use crate::mvcc::reader::TxnRecord;
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::{Write, WriteType};

/// Commits `key` for transaction `start_ts` at `commit_ts`. Returns the actual commit timestamp, which may
/// differ if the lock was already resolved.
///
/// # Errors
///
/// Fails with `TxnLockNotFound` if the key was rolled back or never prewritten, or with `CommitTsExpired`.
pub fn commit(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
    commit_ts: Timestamp,
) -> Result<Timestamp> {
    match find_undecided_lock(txn, reader, key, start_ts)? {
        // Removing a primary lock that was never prewritten would report a commit without recording one.
        Some(FoundLock { lock, .. })
            if lock.start_ts == start_ts && lock.is_pessimistic() && lock.primary == key.raw() =>
        {
            Err(Error::TxnLockNotFound { start_ts, key: key.raw().clone() })
        }
        Some(found) if found.lock.start_ts == start_ts => {
            commit_lock(txn, reader, key, &found, commit_ts)?;
            Ok(commit_ts)
        }
        _ => match reader.txn_record(key, start_ts)? {
            TxnRecord::Own { write, commit_ts } if write.write_type != WriteType::Rollback => Ok(commit_ts),
            _ => Err(Error::TxnLockNotFound { start_ts, key: key.raw().clone() }),
        },
    }
}

/// Commits the transaction's own lock. A pessimistic lock that was never prewritten is simply removed.
///
/// # Errors
///
/// Fails with `CommitTsExpired` if the lock requires a larger commit timestamp.
pub fn commit_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    found: &FoundLock,
    commit_ts: Timestamp,
) -> Result<()> {
    let lock = &found.lock;
    let commit_ts_expired = |min_commit_ts| {
        let key = key.raw().clone();
        Error::CommitTsExpired { start_ts: lock.start_ts, commit_ts, key, min_commit_ts }
    };
    // A late prewrite may have taken a shared lock again after its async commit, with a later
    // `min_commit_ts`. It may also have fallen back to two-phase commit.
    let is_exempt = lock.is_pessimistic() || (lock.shared && lock.primary != key.raw());
    if commit_ts < lock.min_commit_ts && !is_exempt {
        return Err(commit_ts_expired(lock.min_commit_ts));
    }
    // The primary's record determines the transaction's status, so it needs a commit timestamp of its own.
    if !put_commit_record(txn, reader, key, lock, commit_ts)? && lock.primary == key.raw() {
        return Err(commit_ts_expired(commit_ts.next()));
    }
    txn.unlock(key, lock, found.in_memory);
    Ok(())
}

/// Returns the record that commits a lock at `commit_ts`. A pessimistic lock has none.
#[must_use]
pub fn commit_record(lock: &Lock, commit_ts: Timestamp) -> Option<Write> {
    let mut write =
        Write::new(WriteType::from_lock(lock.lock_type)?, lock.start_ts, lock.short_value.clone());
    write.has_overlapped_rollback = lock.rollback_ts.contains(&commit_ts);
    Some(write)
}

/// Writes the commit record of a lock. Returns false for a shared lock if another transaction's record
/// already exists at `commit_ts` and serves the same purpose.
///
/// # Errors
///
/// Fails if `commit_ts` does not exceed the start timestamp, or storage cannot be read.
pub fn put_commit_record(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    lock: &Lock,
    commit_ts: Timestamp,
) -> Result<bool> {
    let Some(mut write) = commit_record(lock, commit_ts) else { return Ok(true) };
    if commit_ts <= lock.start_ts {
        return Err(Error::InvalidRequest(format!("commit_ts {commit_ts} <= start_ts {}", lock.start_ts)));
    }
    if lock.shared {
        let previous = reader.seek_write(key, commit_ts)?;
        if previous.as_ref().is_some_and(|(ts, _)| *ts == commit_ts) {
            return Ok(false);
        }
        if let Some((ts, _)) =
            previous.filter(|(_, w)| w.is_shared_lock_record() && !w.has_overlapped_rollback)
        {
            txn.delete_write(key, ts);
        }
        if lock.primary != key.raw() {
            let has_overlapped_rollback = write.has_overlapped_rollback;
            write = Write { has_overlapped_rollback, ..Write::new_shared_lock_record(lock.start_ts) };
        }
    }
    txn.put_write(key, commit_ts, &write);
    Ok(true)
}
