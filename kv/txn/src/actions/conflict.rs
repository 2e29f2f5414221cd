//! Decides whether a request for one key must wait. Every command that locks or writes a key asks here; see
//! [`mode`](crate::lock_manager::mode) for the compatibility table.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{LockInfo, Op};

use super::reader::{CommandReader, FoundLock};
use crate::error::{Error, Result};
use crate::lock_manager::lock_wait::WaitHandle;
use crate::lock_manager::mode::{Holder, LockMode, Standing};
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, to_lock_info};

/// A transaction's request for access to a key.
#[derive(Clone, Copy)]
pub struct Claim<'a> {
    pub start_ts: Timestamp,
    pub mode: LockMode,
    /// The request's place in a wait queue, if it has waited before.
    pub place: Option<&'a WaitHandle>,
}

/// Returns what blocks `claim`: the key locks of other transactions, or else a range lock, or else an earlier
/// waiter. `locks` are the locks on `key`, and `exists` is its state if the caller knows it.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn find_conflict(
    reader: &mut CommandReader,
    key: &Key,
    locks: &[FoundLock],
    exists: Option<bool>,
    claim: Claim<'_>,
) -> Result<Option<LockInfo>> {
    let own_lock = locks.iter().find(|found| found.lock.start_ts == claim.start_ts);
    if own_lock.is_some_and(|found| !found.lock.shared) {
        return Ok(None);
    }
    let ranges = reader.memory().range_holders(key.encoded());
    let has_waiters = reader.waiters().has_waiters(key);
    let mut holders =
        locks.iter().map(|found| found.lock.start_ts).chain(ranges.iter().map(|holder| holder.start_ts));
    if !has_waiters && holders.all(|holder| holder == claim.start_ts) {
        return Ok(None);
    }
    let exists = exists.map_or_else(|| reader.exists(key), Ok)?;
    let access = claim.mode.access(exists);
    let blocks = |holder: &Holder| holder.start_ts != claim.start_ts && holder.blocks(access, exists);
    let key_locks = locks.iter().map(|found| &found.lock);
    let blocking: Vec<Lock> = key_locks.filter(|lock| blocks(&Holder::of_key_lock(lock))).cloned().collect();
    if !blocking.is_empty() {
        return Ok(Some(to_lock_info(&blocking, key.raw())));
    }
    if let Some(holder) = ranges.iter().find(|holder| blocks(holder)) {
        let info = unresolvable(key, holder.start_ts, holder.ttl);
        return Ok(Some(LockInfo { lease_id: holder.lease.get(), ..info }));
    }
    if !has_waiters {
        return Ok(None);
    }
    let own_ranges = ranges.iter().copied().filter(|holder| holder.start_ts == claim.start_ts);
    let own = own_ranges.chain(own_lock.map(|found| Holder::of_key_lock(&found.lock)));
    let standing = Standing::new(access, exists, own);
    let ahead = reader.waiters().first_ahead(key, claim.place, |waiter| {
        waiter.start_ts != claim.start_ts && standing.queues_behind(waiter.mode.access(exists))
    });
    Ok(ahead.map(|waiter| {
        let info = unresolvable(key, waiter.start_ts, waiter.ttl);
        if waiter.primary.is_empty() { info } else { LockInfo { primary_lock: waiter.primary, ..info } }
    }))
}

/// Checks that an exclusive lock on `key`, or a write intent if it is absent, would not have to wait.
///
/// # Errors
///
/// Fails with `KeyIsLocked` if it would, or if storage cannot be read.
pub fn check_uncontended(reader: &mut CommandReader, key: &Key, start_ts: Timestamp) -> Result<()> {
    let locks = reader.locks(key)?;
    let claim = Claim { start_ts, mode: LockMode::key(false), place: None };
    find_conflict(reader, key, &locks, None, claim)?.map_or(Ok(()), |info| Err(Error::locked(info)))
}

/// Returns whether a client could find out that the lock's owner is gone, from its primary key or its lease.
pub fn can_be_abandoned(info: &LockInfo) -> bool {
    !info.unresolvable || info.lease_id != 0
}

/// Describes a range lock or a waiter. To a TiKV client it looks like a live pessimistic lock, so it retries.
fn unresolvable(key: &Key, start_ts: Timestamp, ttl: u64) -> LockInfo {
    LockInfo {
        primary_lock: key.raw().clone(),
        lock_version: start_ts.0,
        key: key.raw().clone(),
        lock_ttl: ttl,
        lock_type: Op::PessimisticLock as i32,
        unresolvable: true,
        ..LockInfo::default()
    }
}
