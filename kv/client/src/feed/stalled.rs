//! Frees resolved timestamps from the locks that hold them back.
//!
//! | The lock's transaction | Action |
//! |---|---|
//! | has finished or expired | Its locks in the region are resolved. |
//! | is large and has finished | Its outcome is first copied to the lock as a bound, because the resolution takes long. |
//! | is alive and uses 2PC | The primary's `min_commit_ts` is pushed and copied to the lock. |
//! | uses async commit | It cannot be pushed, so the lock resolver recovers it once it has stalled. |
//!
//! A store applies the largest `min_commit_ts` among a transaction's locks to all of them, so one lock per
//! region is enough. Prepared XA transactions hold only pessimistic locks, which do not affect resolved
//! timestamps.

use std::collections::BTreeMap;

use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::{
    Action, CheckTxnStatusRequest, CheckTxnStatusResponse, LockInfo, Op, ScanLockRequest, TxnHeartBeatRequest,
};
use rutile_proto::lock::is_of_large_txn;
use tokio::sync::Semaphore;

use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::Result;
use crate::txn::heartbeat::{ENDLESS_TTL_MS, LOCK_TTL_MS};
use crate::txn::resolver::ResolveScope;

/// Minimum time between two pushes of a primary lock, however many regions and feeds ask for them. It leaves
/// the transaction time to commit.
const PUSH_INTERVAL_MS: u64 = 400;
/// Maximum number of a region's locks that are examined besides the reported one.
const SCAN_LIMIT: u32 = 256;
/// Time by which the locks of a rolled-back transaction are pushed, which outlasts their resolution.
const ROLLED_BACK_PUSH_MS: u64 = 24 * 3600 * 1000;

/// Returns whether a lock belongs to a large two-phase commit.
fn is_large(lock: &LockInfo) -> bool {
    is_of_large_txn(lock) && !lock.use_async_commit
}

/// Returns the `min_commit_ts` that a transaction's locks may get, if its primary key records an outcome.
fn decided_bound(status: &CheckTxnStatusResponse, now: Timestamp) -> Option<u64> {
    if status.error.is_some() || status.lock_info.is_some() || status.lock_ttl > 0 {
        return None;
    }
    match status.action() {
        _ if status.commit_version > 0 => Some(status.commit_version),
        Action::NoAction | Action::TtlExpireRollback => {
            Some(Timestamp::compose(now.physical_ms() + ROLLED_BACK_PUSH_MS, 0).0)
        }
        _ => None,
    }
}

/// Returns whether the `min_commit_ts` of a lock's transaction may be pushed at `now`.
fn may_push(lock: &LockInfo, primary: &LockInfo, now: Timestamp) -> bool {
    let expires_ms = Timestamp(primary.lock_version).physical_ms().saturating_add(primary.lock_ttl);
    // A commit with a slow validation renews its lock in advance, to ask for a pause.
    let is_paused =
        expires_ms.saturating_sub(LOCK_TTL_MS) > now.physical_ms() && primary.lock_ttl < ENDLESS_TTL_MS;
    !(lock.use_async_commit || primary.use_async_commit || is_paused)
}

impl Client {
    /// Lets the resolved timestamp of a region advance past `lock`, if possible. It also handles the other
    /// old transactions in the region, because a failed server leaves many. It does not wait for a live
    /// transaction, so the caller repeats it while the region is stalled. Resolving a large transaction takes
    /// one of `large_resolutions`, and is left out if there is none.
    ///
    /// # Errors
    ///
    /// Fails if PD or a region stays unavailable.
    pub(crate) async fn push_lock(&self, lock: LockInfo, large_resolutions: &Semaphore) -> Result<()> {
        let now = self.timestamp().await?;
        let old = Timestamp::compose(now.physical_ms().saturating_sub(PUSH_INTERVAL_MS), 0);
        // A scan would find only more of its locks. The store reports the other transactions in turn.
        if is_large(&lock) {
            return self.push_txn(lock, old, now, large_resolutions).await;
        }
        let request = ScanLockRequest { max_version: old.0, limit: SCAN_LIMIT, ..Default::default() };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let response = self.core.cluster.call(&txn_pd_key(&lock.key), &request, |_| (), &mut backoff).await?;
        let is_stalling = |lock: &LockInfo| {
            matches!(lock.lock_type(), Op::Put | Op::Del | Op::Lock) && lock.min_commit_ts <= old.0
        };
        let locks = response.locks.into_iter().filter(is_stalling).chain([lock]);
        let by_txn: BTreeMap<u64, LockInfo> = locks.map(|lock| (lock.lock_version, lock)).collect();
        let pushes: Vec<_> =
            by_txn.into_values().map(|lock| self.push_txn(lock, old, now, large_resolutions)).collect();
        futures::future::join_all(pushes).await.into_iter().collect()
    }

    /// Pushes the lock's transaction to `now` unless it is already beyond `old`, or resolves it.
    async fn push_txn(
        &self,
        mut lock: LockInfo,
        old: Timestamp,
        now: Timestamp,
        large_resolutions: &Semaphore,
    ) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let is_pushable = |primary: &LockInfo| may_push(&lock, primary, now);
        let status = self.primary_status(&lock, Timestamp::ZERO, now).await?;
        if status.lock_info.as_ref().is_some_and(is_pushable)
            && let Some(primary) = self.primary_status(&lock, old, now).await?.lock_info.filter(is_pushable)
        {
            return self.raise_min_commit_ts(&lock, primary.min_commit_ts).await;
        }
        let _permit = if is_large(&lock) {
            if let Some(bound) = decided_bound(&status, now) {
                self.raise_min_commit_ts(&lock, bound).await?;
            }
            let Ok(permit) = large_resolutions.try_acquire() else { return Ok(()) };
            Some(permit)
        } else {
            None
        };
        // Only a reader recovers a stalled async commit, but a reader would also push a commit that has asked
        // for a pause.
        let is_async =
            lock.use_async_commit || status.lock_info.is_some_and(|primary| primary.use_async_commit);
        let reader_ts = if is_async { now } else { Timestamp::ZERO };
        // Resolve all of the transaction's locks in the region, however few it has.
        lock.txn_size = u64::MAX;
        self.core.resolver.resolve(vec![lock], reader_ts, ResolveScope::Regions, &mut backoff).await?;
        Ok(())
    }

    /// Raises a lock's `min_commit_ts`, which must not exceed the commit timestamp of its transaction.
    async fn raise_min_commit_ts(&self, lock: &LockInfo, min_commit_ts: u64) -> Result<()> {
        let request = TxnHeartBeatRequest {
            primary_lock: lock.key.clone(),
            start_version: lock.lock_version,
            min_commit_ts,
            ..Default::default()
        };
        let pd_key = txn_pd_key(&lock.key);
        let mut backoff = Backoff::new(Backoff::READ_MS);
        // A key error means that the lock is gone.
        self.core.cluster.call(&pd_key, &request, |_| (), &mut backoff).await.map(drop)
    }

    /// Returns the status of a lock's transaction, after pushing it as a reader at `reader_ts` does.
    async fn primary_status(
        &self,
        lock: &LockInfo,
        reader_ts: Timestamp,
        now: Timestamp,
    ) -> Result<CheckTxnStatusResponse> {
        let request = CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: reader_ts.0,
            current_ts: now.0,
            verify_is_primary: true,
            ..Default::default()
        };
        let pd_key = txn_pd_key(&lock.primary_lock);
        let mut backoff = Backoff::new(Backoff::READ_MS);
        self.core.cluster.call(&pd_key, &request, |_| (), &mut backoff).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp::compose(100_000 + ms, 0)
    }

    /// Returns a lock of a pessimistic transaction that started at 0 and was prewritten at 100.
    fn prewritten() -> LockInfo {
        LockInfo {
            lock_version: at(0).0,
            lock_for_update_ts: at(50).0,
            min_commit_ts: at(100).0,
            lock_ttl: LOCK_TTL_MS + 50,
            ..LockInfo::default()
        }
    }

    #[test]
    fn two_phase_commit_is_pushed_unless_it_asked_for_a_pause() {
        let lock = prewritten();
        assert!(may_push(&lock, &lock, at(10_000)));
        let paused = LockInfo { lock_ttl: LOCK_TTL_MS + 5000, ..prewritten() };
        assert!(!may_push(&lock, &paused, at(4000)));
        assert!(may_push(&lock, &paused, at(6000)));
        let xa = LockInfo { lock_ttl: ENDLESS_TTL_MS, ..prewritten() };
        assert!(may_push(&lock, &xa, at(4000)));
    }

    #[test]
    fn only_a_recorded_outcome_gives_a_bound() {
        let status = |action: Action| CheckTxnStatusResponse { action: action.into(), ..Default::default() };
        let plain = || status(Action::NoAction);
        let far = Some(at(ROLLED_BACK_PUSH_MS).0);
        for (status, expected) in [
            (CheckTxnStatusResponse { commit_version: 7, ..plain() }, Some(7)),
            (plain(), far),
            (status(Action::TtlExpireRollback), far),
            (status(Action::TtlExpirePessimisticRollback), None),
            (status(Action::LockNotExistDoNothing), None),
            (CheckTxnStatusResponse { lock_info: Some(prewritten()), ..plain() }, None),
            (CheckTxnStatusResponse { error: Some(Default::default()), ..plain() }, None),
        ] {
            assert_eq!(decided_bound(&status, at(0)), expected, "{status:?}");
        }
    }

    #[test]
    fn async_commit_is_not_pushed() {
        let lock = LockInfo { use_async_commit: true, ..prewritten() };
        assert!(!may_push(&prewritten(), &lock, at(1000)));
        assert!(!may_push(&lock, &prewritten(), at(1000)));
    }
}
