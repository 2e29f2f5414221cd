//! Checks whether an async-commit transaction prewrote its secondary keys. A key that was not prewritten is
//! rolled back, so that it never will be.
//!
//! A committed shared lock whose marker has been replaced looks the same. The primary key is committed by
//! then, and the caller takes the outcome from there.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LockInfo;

use super::find_undecided_lock;
use super::reader::CommandReader;
use super::rollback::{MissingLock, rollback_lock, rollback_missing_lock};
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;

/// The transaction status implied by a set of secondary keys.
#[derive(Debug, Clone, PartialEq)]
pub enum SecondaryLocks {
    /// Every key is locked.
    Locked(Vec<LockInfo>),
    Committed(Timestamp),
    RolledBack,
}

/// Checks the keys in order until one determines the transaction's status.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn check_secondary_locks(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    keys: &[Key],
    start_ts: Timestamp,
) -> Result<SecondaryLocks> {
    let mut locks = Vec::with_capacity(keys.len());
    for key in keys {
        match find_undecided_lock(txn, reader, key, start_ts)? {
            Some(found) if found.lock.start_ts == start_ts => {
                if found.lock.is_pessimistic() {
                    rollback_lock(txn, reader, key, &found, true)?;
                    return Ok(SecondaryLocks::RolledBack);
                }
                locks.push(found.lock.to_info(key.raw().clone()));
            }
            other => {
                return Ok(match rollback_missing_lock(txn, reader, key, start_ts, other.as_ref(), true)? {
                    MissingLock::Committed(commit_ts) => SecondaryLocks::Committed(commit_ts),
                    MissingLock::RolledBack | MissingLock::NowRolledBack => SecondaryLocks::RolledBack,
                });
            }
        }
    }
    Ok(SecondaryLocks::Locked(locks))
}
