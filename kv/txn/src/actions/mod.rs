//! Transaction actions: pure functions from a reader and arguments to changes and a result. They read no
//! clock and do no I/O other than reading the snapshot. Counterpart of TiKV's `txn::actions`.

pub mod acquire_pessimistic_lock;
pub mod check_secondary_locks;
pub mod check_txn_status;
pub mod commit;
pub mod conflict;
pub mod gc;
pub mod lock_key;
pub mod lock_scan;
pub mod pessimistic_rollback;
pub mod prewrite;
pub mod reader;
pub mod resolve_lock;
pub mod rollback;
pub mod txn_heart_beat;
pub mod validate_locks;

use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LockInfo;

use self::conflict::{Claim, find_conflict};
use self::reader::{CommandReader, FoundLock};
use self::rollback::{MissingLock, own_status};
use super::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::{Write, WriteType};

/// Returns the transaction's own lock on `key`, and what blocks its claim.
fn own_lock_and_conflict(
    reader: &mut CommandReader,
    key: &Key,
    claim: Claim<'_>,
) -> Result<(Option<FoundLock>, Option<LockInfo>)> {
    let is_uncontended = reader.is_known_uncontended(key);
    if is_uncontended && !in_unit_tests!() {
        return Ok((None, None));
    }
    let locks = reader.locks(key)?;
    let conflict = find_conflict(reader, key, &locks, None, claim)?;
    assert!(!is_uncontended || (locks.is_empty() && conflict.is_none()), "a latched span has changed");
    Ok((locks.into_iter().find(|found| found.lock.start_ts == claim.start_ts), conflict))
}

/// Like [`CommandReader::find_lock`], but lets a record of the transaction take precedence over its lock,
/// which is then removed. Only a late request for a pessimistic or shared lock can leave a lock next to a
/// record.
fn find_undecided_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    key: &Key,
    start_ts: Timestamp,
) -> Result<Option<FoundLock>> {
    let found = reader.find_lock(key, start_ts)?;
    if let Some(FoundLock { lock, in_memory }) = &found
        && lock.start_ts == start_ts
        && (lock.is_pessimistic() || lock.shared)
        && own_status(reader, key, start_ts)?.is_some()
    {
        txn.unlock(key, lock, *in_memory);
        return Ok(None);
    }
    Ok(found)
}

/// Refuses a lock for a transaction that has a record on the key, with `Committed` or
/// `PessimisticLockRolledBack`.
fn check_undecided(reader: &mut CommandReader, key: &Key, start_ts: Timestamp) -> Result<()> {
    match own_status(reader, key, start_ts)? {
        Some(MissingLock::Committed(commit_ts)) => {
            Err(Error::Committed { start_ts, commit_ts, key: key.raw().clone() })
        }
        Some(_) => Err(Error::PessimisticLockRolledBack { start_ts, key: key.raw().clone() }),
        None => Ok(()),
    }
}

/// Fails with `AlreadyExists` if the key exists. `newest` is its newest write record.
fn check_not_exists(
    reader: &mut CommandReader,
    key: &Key,
    commit_ts: Timestamp,
    newest: &Write,
) -> Result<()> {
    let exists = match newest.write_type {
        WriteType::Put => true,
        WriteType::Delete => false,
        WriteType::Lock | WriteType::Rollback => {
            let older = reader.visible_write(key, commit_ts.prev())?;
            older.is_some_and(|(_, w)| w.write_type == WriteType::Put)
        }
    };
    if exists { Err(Error::AlreadyExists { key: key.raw().clone() }) } else { Ok(()) }
}

/// Returns whether the record marks transaction `start_ts` as rolled back.
fn is_rollback_of(start_ts: Timestamp, commit_ts: Timestamp, write: &Write) -> bool {
    commit_ts == start_ts && (write.write_type == WriteType::Rollback || write.has_overlapped_rollback)
}
