//! Resolves a lock whose transaction status is known.

use rutile_proto::ids::Timestamp;

use super::commit::commit_lock;
use super::reader::{CommandReader, FoundLock};
use super::rollback::rollback_lock;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;

/// Commits the transaction's lock on `key` at `commit_ts`, or rolls it back if that is zero. Does nothing if
/// there is no lock.
///
/// # Errors
///
/// Fails with `CommitTsExpired`, or if storage cannot be read.
pub fn resolve_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
    commit_ts: Timestamp,
) -> Result<()> {
    match reader.find_lock(key, start_ts)? {
        Some(found) if found.lock.start_ts == start_ts => {
            resolve_found_lock(txn, reader, key, &found, commit_ts)
        }
        _ => Ok(()),
    }
}

/// Like [`resolve_lock`], for a lock that was read under the key's latch.
///
/// # Errors
///
/// Fails as [`resolve_lock`] does.
pub fn resolve_found_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    found: &FoundLock,
    commit_ts: Timestamp,
) -> Result<()> {
    if commit_ts.is_zero() {
        rollback_lock(txn, reader, key, found, false)
    } else {
        commit_lock(txn, reader, key, found, commit_ts)
    }
}
