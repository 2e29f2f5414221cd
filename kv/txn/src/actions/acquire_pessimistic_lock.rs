//! Acquires a pessimistic lock on one key, which prevents changes to it until the transaction ends.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::write_conflict::Reason;

use super::conflict::Claim;
use super::reader::{CommandReader, FoundLock};
use super::{check_not_exists, check_undecided, own_lock_and_conflict};
use crate::error::{Error, Result, WriteConflictInfo};
use crate::lock_manager::lock_wait::WaitHandle;
use crate::lock_manager::mode::LockMode;
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, LockType};
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::{Write, WriteType};

/// Parameters shared by all keys of a lock request.
#[derive(Debug, Clone)]
pub struct LockProps {
    pub start_ts: Timestamp,
    pub primary: Bytes,
    pub ttl: u64,
    pub for_update_ts: Timestamp,
    pub min_commit_ts: Timestamp,
    pub return_value: bool,
    pub check_existence: bool,
    pub lock_only_if_exists: bool,
    /// Acquire the lock even if a version newer than `for_update_ts` exists, and report the conflict.
    pub force: bool,
}

/// A key to lock.
#[derive(Debug, Clone)]
pub struct KeyLockRequest {
    pub key: Key,
    /// Fail if the key exists.
    pub must_not_exist: bool,
    /// Request a shared lock.
    pub shared: bool,
}

/// The result of locking one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyLockResult {
    /// The value, if it was requested or the lock was forced.
    pub value: Option<Bytes>,
    pub exists: bool,
    /// Commit timestamp of the conflicting version, if the lock was forced.
    pub conflict_ts: Option<Timestamp>,
}

/// Acquires a pessimistic lock on a key. `place` is the request's place in a wait queue, if it has one.
///
/// # Errors
///
/// Fails with `KeyIsLocked`, `WriteConflict`, `AlreadyExists`, `LockTypeNotMatch`, `Committed` or
/// `PessimisticLockRolledBack`, or if the request is invalid.
pub fn acquire_pessimistic_lock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    props: &LockProps,
    request: &KeyLockRequest,
    place: Option<&WaitHandle>,
) -> Result<KeyLockResult> {
    let key = &request.key;
    if props.lock_only_if_exists && !props.return_value {
        return Err(Error::InvalidRequest("lock_only_if_exists without return_values".into()));
    }
    let claim = Claim { start_ts: props.start_ts, mode: LockMode::key(request.shared), place };
    match own_lock_and_conflict(reader, key, claim)? {
        (_, Some(conflict)) => return Err(Error::locked(conflict)),
        (Some(found), None) => return relock(txn, reader, props, request, found),
        (None, None) => {}
    }
    let newest = if request.shared {
        // Lock records do not conflict with a shared lock, which only needs the value to stay unchanged.
        reader.visible_write(key, Timestamp::MAX)?
    } else {
        reader.seek_write(key, Timestamp::MAX)?
    };
    let mut for_update_ts = props.for_update_ts;
    let mut conflict_ts = None;
    if let Some((commit_ts, write)) = &newest
        && *commit_ts > props.for_update_ts
    {
        if !props.force {
            return Err(write_conflict(props, key, *commit_ts, write));
        }
        conflict_ts = Some(*commit_ts);
        for_update_ts = *commit_ts;
    }
    if request.shared || newest.as_ref().is_some_and(|(commit_ts, _)| *commit_ts >= props.start_ts) {
        check_undecided(reader, key, props.start_ts)?;
    }
    if let Some((commit_ts, write)) = newest.as_ref().filter(|_| request.must_not_exist) {
        check_not_exists(reader, key, *commit_ts, write)?;
    }
    let mut locked = load_result(reader, props, key, newest, conflict_ts.is_some())?;
    locked.conflict_ts = conflict_ts;
    if props.lock_only_if_exists && !locked.exists {
        return Ok(locked);
    }
    let mut lock = Lock::new(LockType::Pessimistic, props.primary.clone(), props.start_ts, props.ttl);
    lock.for_update_ts = for_update_ts;
    lock.min_commit_ts = props.min_commit_ts;
    lock.locked_with_conflict = conflict_ts.is_some();
    lock.shared = request.shared;
    txn.put_memory_lock(key, lock);
    Ok(locked)
}

/// Handles a key that the transaction has already locked. Returns the result again, and upgrades a shared
/// lock to exclusive if requested.
fn relock(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    props: &LockProps,
    request: &KeyLockRequest,
    found: FoundLock,
) -> Result<KeyLockResult> {
    let key = &request.key;
    let FoundLock { mut lock, in_memory } = found;
    if !lock.is_pessimistic() {
        return Err(Error::LockTypeNotMatch {
            start_ts: props.start_ts,
            key: key.raw().clone(),
            pessimistic: false,
        });
    }
    let newest = reader.seek_write(key, Timestamp::MAX)?;
    if request.must_not_exist
        && let Some((commit_ts, write)) = &newest
    {
        check_not_exists(reader, key, *commit_ts, write)?;
    }
    let conflict_ts = newest.as_ref().map(|(c, _)| *c).filter(|c| *c > props.for_update_ts && props.force);
    let newest = reader.seek_write(key, Timestamp::MAX)?;
    let mut locked = load_result(reader, props, key, newest, conflict_ts.is_some())?;
    locked.conflict_ts = conflict_ts;
    let upgrade = lock.shared && !request.shared;
    if props.for_update_ts > lock.for_update_ts || upgrade {
        lock.shared &= !upgrade;
        lock.for_update_ts = lock.for_update_ts.max(props.for_update_ts);
        lock.ttl = lock.ttl.max(props.ttl);
        lock.min_commit_ts = lock.min_commit_ts.max(props.min_commit_ts);
        txn.update_lock(key, &lock, in_memory);
    }
    Ok(locked)
}

fn write_conflict(props: &LockProps, key: &Key, commit_ts: Timestamp, write: &Write) -> Error {
    Error::WriteConflict(Box::new(WriteConflictInfo {
        start_ts: props.start_ts,
        conflict_start_ts: write.start_ts,
        conflict_commit_ts: commit_ts,
        key: key.raw().clone(),
        primary: props.primary.clone(),
        reason: Reason::PessimisticRetry,
    }))
}

/// Loads the value and existence of the newest version, as far as they were requested.
fn load_result(
    reader: &mut CommandReader,
    props: &LockProps,
    key: &Key,
    newest: Option<(Timestamp, Write)>,
    forced: bool,
) -> Result<KeyLockResult> {
    let needs_value = props.return_value || forced;
    if !needs_value && !props.check_existence {
        return Ok(KeyLockResult::default());
    }
    let data = match newest {
        Some((commit_ts, write)) if matches!(write.write_type, WriteType::Lock | WriteType::Rollback) => {
            reader.visible_write(key, commit_ts)?
        }
        other => other,
    };
    let Some((_, write)) = data.filter(|(_, w)| w.write_type == WriteType::Put) else {
        return Ok(KeyLockResult::default());
    };
    let value = if needs_value { reader.load_value(key, &write)? } else { None };
    Ok(KeyLockResult { value, exists: true, conflict_ts: None })
}
