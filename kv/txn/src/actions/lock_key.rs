//! Locks one key of a locking read and returns its newest committed value.

use bytes::Bytes;
use rutile_proto::ids::{GrantId, LeaseId, Timestamp};
use rutile_proto::kvrpcpb::LockInfo;
use rutile_proto::kvrpcpb::lock_read_request::{self, AbsentKey};

use super::check_undecided;
use super::conflict::{Claim, find_conflict};
use super::reader::{CommandReader, FoundLock};
use super::validate_locks::is_granted;
use crate::error::{Error, Result};
use crate::lock_manager::lock_wait::WaitHandle;
use crate::lock_manager::mode::{Access, LockMode};
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, LockType};
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::write::Write;

/// Parameters shared by all keys of a locking read.
#[derive(Debug, Clone)]
pub struct KeyLockProps {
    pub start_ts: Timestamp,
    /// If empty, it becomes the first key that is locked.
    pub primary: Bytes,
    pub ttl: u64,
    pub lease: LeaseId,
    /// The grant of new locks.
    pub grant: GrantId,
    pub for_update_ts: Timestamp,
    /// Whether the locks are replicated instead of kept in memory, as a prepared transaction requires.
    pub durable: bool,
    /// Replicate new locks, to save memory.
    pub overflows: bool,
    /// Do not read the keys that get an exclusive lock whether or not they exist.
    pub blind: bool,
}

/// The outcome of locking one key.
pub struct KeyRead {
    /// The newest version, if the key exists.
    pub put: Option<Write>,
    /// Timestamp of the key's newest record of any type, or an upper bound that precedes the start timestamp.
    pub newest_ts: Timestamp,
    /// The obstacle, if the key could not be locked.
    pub conflict: Option<LockInfo>,
    /// The grant of the key lock, if the request has one now.
    pub grant: GrantId,
}

/// Returns the lock mode that a key of a request asks for.
#[must_use]
pub fn requested_mode(request: &lock_read_request::Key) -> LockMode {
    let mode = LockMode::read(request.shared);
    match request.absent() {
        AbsentKey::WriteIntent => LockMode { if_absent: Access::Exclusive, ..mode },
        AbsentKey::Gap | AbsentKey::Ignore => mode,
    }
}

/// Takes the key lock that `request` needs, unless something blocks it. The caller locks gaps.
///
/// # Errors
///
/// Fails with `LockLost`, `Committed`, `PessimisticLockRolledBack` or `LockTypeNotMatch`, or if storage
/// cannot be read.
pub fn lock_key(
    txn: &mut MvccTxn,
    reader: &mut CommandReader,
    props: &mut KeyLockProps,
    key: &Key,
    request: &lock_read_request::Key,
    place: Option<&WaitHandle>,
) -> Result<KeyRead> {
    let start_ts = props.start_ts;
    let mode = requested_mode(request);
    let relock = request.grant != 0;
    // The primary key is always read, because it may record that the transaction was rolled back.
    let is_primary = props.primary.is_empty() || props.primary == key.raw();
    let is_blind = props.blind && !relock && !is_primary && mode == LockMode::key(false);
    let (newest_ts, put) = if is_blind { (Timestamp::ZERO, None) } else { reader.newest(key, start_ts)? };
    let locks = reader.locks(key)?;
    let own_lock = locks.iter().find(|found| found.lock.start_ts == start_ts);
    if own_lock.is_some_and(|found| !found.lock.is_pessimistic()) {
        return Err(Error::LockTypeNotMatch { start_ts, key: key.raw().clone(), pessimistic: false });
    }
    if relock && !own_lock.is_some_and(|found| is_granted(&found.lock, GrantId(request.grant))) {
        return Err(Error::LockLost { start_ts, key: key.raw().clone() });
    }
    let exists = put.is_some();
    let conflict =
        find_conflict(reader, key, &locks, (!is_blind).then_some(exists), Claim { start_ts, mode, place })?;
    let access = mode.access(exists);
    if conflict.is_some() || (access == Access::Gap && !relock) {
        return Ok(KeyRead { put, newest_ts, conflict, grant: GrantId::UNSET });
    }
    if own_lock.is_none() && newest_ts >= start_ts {
        check_undecided(reader, key, start_ts)?;
    }
    if props.primary.is_empty() {
        props.primary = key.raw().clone();
    }
    let mut lock = Lock::new(LockType::Pessimistic, props.primary.clone(), start_ts, props.ttl);
    // Prewrite derives the commit timestamp from these timestamps, so the commit is ordered after the version
    // that was read.
    lock.for_update_ts = props.for_update_ts.max(newest_ts);
    lock.min_commit_ts = lock.for_update_ts.next();
    lock.shared = access != Access::Exclusive;
    let grant = own_lock.and_then(|found| found.lock.grant.if_set()).unwrap_or(props.grant);
    lock.lease = props.lease;
    lock.grant = grant;
    lock.is_prepared = props.durable;
    match own_lock {
        Some(found) => update_own_lock(txn, key, found, lock, relock, props.durable),
        None if props.durable || props.overflows => txn.put_lock(key, &lock),
        None => txn.put_memory_lock(key, lock),
    }
    Ok(KeyRead { put, newest_ts, conflict: None, grant })
}

/// Merges a request into the lock that the transaction already holds. The lock is never weakened.
fn update_own_lock(txn: &mut MvccTxn, key: &Key, found: &FoundLock, new: Lock, relock: bool, durable: bool) {
    let old = &found.lock;
    // A delayed request must not point a prepared transaction's lock back at its former primary key.
    if old.is_prepared && !durable {
        return;
    }
    let is_needed = (old.shared && !new.shared)
        || old.primary != new.primary
        || old.grant != new.grant
        || old.is_prepared != new.is_prepared
        || ((relock || durable) && old.ttl < new.ttl);
    // Rewriting a replicated lock is costly, so it is not done for newer timestamps alone.
    if !is_needed && !found.in_memory {
        return;
    }
    let lock = Lock {
        shared: old.shared && new.shared,
        ttl: old.ttl.max(new.ttl),
        for_update_ts: old.for_update_ts.max(new.for_update_ts),
        min_commit_ts: old.min_commit_ts.max(new.min_commit_ts),
        ..new
    };
    if found.in_memory && durable {
        txn.replace_memory_lock(key, lock.start_ts);
    }
    txn.update_lock(key, &lock, found.in_memory && !durable);
}
