//! The lock resolver: determines the status of the transaction that owns a lock, and commits or rolls back
//! the lock if that transaction has finished or expired.
//!
//! The record of the primary key decides the status. A transaction is left alone until its lock TTL has
//! elapsed, measured in TSO time from its start timestamp, or its owner's liveness lease has ended. An async
//! commit, which blocks readers, is also recovered when it stalls.
//!
//! A shared lock is committed only after the primary key, because it leaves no lasting record. A recovery
//! that comes too late may therefore write a rollback record on its key, which says nothing about the
//! transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::{DashMap, DashSet};
use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::update_locks_request;
use rutile_proto::kvrpcpb::{
    Action, CheckSecondaryLocksRequest, CheckTxnStatusRequest, CheckTxnStatusResponse, CommitRequest,
    LockInfo, Op, PessimisticRollbackRequest, RangeLock, ResolveLockRequest, ScanLockRequest,
    UpdateLocksRequest,
};
use rutile_proto::lock::is_of_large_txn;

use crate::backoff::{Backoff, BackoffKind};
use crate::batch::{self, BatchQueue};
use crate::error::{Error, Result};
use crate::sender::{ClusterHandle, SendOutcome};
use crate::txn::heartbeat::ENDLESS_TTL_MS;

/// Time after its prewrite from which an async commit is overdue, and any reader may recover it.
const ASYNC_COMMIT_STALL_MS: u64 = 1000;
/// Time on its own clock for which a resolver then still waits, because timestamps jump ahead at a PD
/// failover.
const OVERDUE_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of cached transaction statuses.
const CACHE_MAX: usize = 4096;
/// Number of times that an operation resolves only the locks that it has met.
const KEY_RESOLUTIONS_MAX: u32 = 2;
/// Number of resolutions after which an operation resolves whole regions.
const PARTIAL_RESOLUTIONS_MAX: u32 = 32;
/// Number of locks in the first and in the largest [`ResolveScope::Following`].
const FOLLOWING_MIN: u32 = 64;
const FOLLOWING_MAX: u32 = 4096;
/// Number of further pessimistic locks of a dead client that are removed together with the first lock that is
/// met. A statement that writes rows locks each contended key in a separate operation, so its
/// [`ResolutionCount`] would never widen the scope.
const ORPHANED_FOLLOWING: u32 = 512;

/// The locks of a large finished transaction that a resolution covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResolveScope {
    /// Only the given locks.
    Keys,
    /// The given locks, and up to this many locks from the first given lock on.
    Following(u32),
    /// All of the transaction's locks in the regions of the given locks.
    Regions,
}

/// Counts the resolutions of one operation. A region can hold millions of locks, so the scope grows with the
/// number of resolutions: the first two cover only the given locks, the next cover 64, 128 and up to 4,096
/// following locks, and after 32 resolutions they cover whole regions.
#[derive(Default)]
pub(crate) struct ResolutionCount(u32);

impl ResolutionCount {
    /// Returns the scope of the next resolution.
    pub fn scope(&self) -> ResolveScope {
        match self.0 {
            ..KEY_RESOLUTIONS_MAX => ResolveScope::Keys,
            PARTIAL_RESOLUTIONS_MAX.. => ResolveScope::Regions,
            count => {
                let growth = 1 << (count - KEY_RESOLUTIONS_MAX);
                ResolveScope::Following(FOLLOWING_MIN.saturating_mul(growth).min(FOLLOWING_MAX))
            }
        }
    }

    /// Counts a resolution, unless it has found a live transaction to wait for.
    pub fn record(&mut self, resolution: &Resolution) {
        self.0 = self.0.saturating_add(u32::from(!resolution.wait));
    }
}

/// Status of the transaction that owns a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TxnStatus {
    Committed(Timestamp),
    RolledBack,
    /// Only this pessimistic lock is stale; its transaction may still be alive.
    StaleLock,
    /// The transaction is alive. If `pushed` is set, its `min_commit_ts` is above the reader's timestamp, so
    /// the reader may ignore the lock.
    Alive {
        pushed: bool,
        ttl_ms_left: u64,
    },
}

impl TxnStatus {
    /// Returns the commit version for a `ResolveLock` request, where 0 means rollback.
    fn commit_version(self) -> u64 {
        match self {
            TxnStatus::Committed(ts) => ts.0,
            _ => 0,
        }
    }
}

/// The status and the locks of finished transactions, by start timestamp and primary key.
type FinishedTxns = BTreeMap<(u64, Bytes), (TxnStatus, Vec<LockInfo>)>;

/// Result of resolving a set of locks.
#[derive(Debug, Default)]
pub(crate) struct Resolution {
    /// Whether a live lock remains, so that the caller must wait before retrying.
    pub wait: bool,
    /// Start timestamps of remaining locks that a reader may ignore, because their transactions do not commit
    /// before it.
    pub ignore: Vec<u64>,
    /// Start timestamps of remaining locks whose transactions have committed before the reader.
    pub committed: Vec<u64>,
    /// Time until the first live lock may expire.
    pub ttl_ms_left: u64,
    /// Start timestamp of the oldest live transaction.
    pub oldest_alive: Option<Timestamp>,
}

/// Resolves locks and caches final transaction statuses.
pub(crate) struct LockResolver {
    cluster: Arc<ClusterHandle>,
    status_cache: DashMap<u64, TxnStatus>,
    /// Start timestamps of the transactions for which a background task is resolving whole regions.
    region_cleanups: DashSet<u64>,
    /// The time at which each async commit was first found overdue, by start timestamp.
    overdue: DashMap<u64, Instant>,
}

impl LockResolver {
    pub fn new(cluster: Arc<ClusterHandle>) -> Self {
        LockResolver {
            cluster,
            status_cache: DashMap::new(),
            region_cleanups: DashSet::new(),
            overdue: DashMap::new(),
        }
    }

    /// Records the commit of one of this client's transactions, so that its locks can be resolved without a
    /// request. An async commit has no commit record until its primary key is committed.
    pub fn on_committed(&self, start_ts: Timestamp, commit_ts: Timestamp) {
        self.cache_status(start_ts.0, TxnStatus::Committed(commit_ts));
    }

    /// Returns whether a lock may be removed at `now`, unless its primary key says otherwise.
    pub fn has_expired(&self, lock: &LockInfo, now: Timestamp) -> bool {
        ttl_ms_left(lock.lock_version, lock.lock_ttl, now) == 0 || self.is_orphaned(lock)
    }

    /// Returns whether a lock's transaction is alive at `now`, as far as that is evident without asking its
    /// primary. A prewrite lock may be left over from a transaction that has committed.
    pub fn is_surely_held(&self, lock: &LockInfo, now: Timestamp) -> bool {
        if lock.unresolvable {
            !self.is_orphaned(lock)
        } else {
            is_pessimistic(lock) && !self.has_expired(lock, now)
        }
    }

    /// Returns whether the lease of a lock's owner has ended, and the lock ends with it.
    fn is_orphaned(&self, lock: &LockInfo) -> bool {
        lock.lock_ttl < ENDLESS_TTL_MS && self.cluster.liveness.has_ended(lock.lease_id())
    }

    /// Returns whether a lock belongs to an async commit that should have finished by `now`. The lock's
    /// `min_commit_ts` is the time of its prewrite. Only readers recover a stalled commit, because writers
    /// wait for a live transaction anyway.
    fn has_stalled(&self, lock: &LockInfo, now: Timestamp) -> bool {
        if !lock.use_async_commit || ttl_ms_left(lock.min_commit_ts, ASYNC_COMMIT_STALL_MS, now) > 0 {
            return false;
        }
        if self.overdue.len() >= CACHE_MAX {
            self.overdue.clear();
        }
        self.overdue.entry(lock.lock_version).or_insert_with(Instant::now).elapsed() >= OVERDUE_WAIT
    }

    /// Ends a transaction now, and returns its commit timestamp, or `None` if it is rolled back. The outcome
    /// is recorded at the primary key, so no request that is still on its way can change it.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, or a store returns an unexpected key error.
    pub async fn decide(
        &self,
        start_ts: Timestamp,
        primary: &Bytes,
        budget_ms: u64,
    ) -> Result<Option<Timestamp>> {
        let lock =
            LockInfo { primary_lock: primary.clone(), lock_version: start_ts.0, ..LockInfo::default() };
        match self.txn_status(&lock, Timestamp::ZERO, &mut Backoff::new(budget_ms)).await? {
            TxnStatus::Committed(commit_ts) => Ok(Some(commit_ts)),
            TxnStatus::RolledBack => Ok(None),
            status => {
                Err(Error::Protocol(format!("transaction {start_ts} is {status:?} after a forced check")))
            }
        }
    }

    /// Like [`LockResolver::decide`], for a transaction that may have committed. A missing record proves a
    /// rollback only above the GC safe point.
    ///
    /// # Errors
    ///
    /// Also fails with `Aborted` if the commit record may have been removed.
    pub async fn decide_in_doubt(&self, start_ts: Timestamp, primary: &Bytes) -> Result<Option<Timestamp>> {
        let outcome = self.decide(start_ts, primary, Backoff::READ_MS).await?;
        if outcome.is_none() && start_ts < self.cluster.pd().gc_safe_point().await? {
            let message = "garbage collection may have removed the commit record".to_owned();
            return Err(Error::Aborted { start_ts: start_ts.0, message });
        }
        Ok(outcome)
    }

    /// Returns whether the transaction of a lock has committed, without resolving the lock.
    ///
    /// # Errors
    ///
    /// Fails as [`LockResolver::resolve`] does.
    pub async fn has_committed(&self, lock: &LockInfo) -> Result<bool> {
        let status = self.txn_status(lock, Timestamp::ZERO, &mut Backoff::new(Backoff::WRITE_MS)).await?;
        Ok(matches!(status, TxnStatus::Committed(_)))
    }

    /// Commits the locks that a transaction has on any of `keys`. Does nothing unless its commit is cached.
    ///
    /// # Errors
    ///
    /// Fails as [`LockResolver::resolve`] does.
    pub async fn commit_known(&self, lock_ts: u64, keys: Vec<Bytes>, backoff: &mut Backoff) -> Result<()> {
        let status = self.status_cache.get(&lock_ts).map(|status| *status);
        match status {
            Some(status @ TxnStatus::Committed(_)) => self.resolve_keys(lock_ts, status, keys, backoff).await,
            _ => Ok(()),
        }
    }

    /// Like [`LockResolver::resolve`] for a reader that can read through locks, and so need not wait until
    /// they are resolved.
    ///
    /// # Errors
    ///
    /// Fails as [`LockResolver::resolve`] does.
    pub fn resolve_in_background<'a>(
        self: &'a Arc<Self>,
        locks: Vec<LockInfo>,
        reader_ts: Timestamp,
        backoff: &'a mut Backoff,
    ) -> BoxFuture<'a, Result<Resolution>> {
        Box::pin(async move {
            let (mut resolution, finished) =
                self.check(locks, reader_ts, ResolveScope::Keys, backoff).await?;
            for ((lock_ts, _), (status, locks)) in finished {
                match status {
                    TxnStatus::Committed(commit_ts) if commit_ts <= reader_ts => {
                        resolution.committed.push(lock_ts)
                    }
                    _ => resolution.ignore.push(lock_ts),
                }
                let resolver = Arc::clone(self);
                tokio::spawn(async move {
                    if let Err(error) = resolver.clean_up(status, locks).await {
                        tracing::debug!(%error, lock_ts, "locks of a finished transaction are left to later readers");
                    }
                });
            }
            Ok(resolution)
        })
    }

    /// Resolves the locks that a reader has passed. The other locks of a large transaction are left to its
    /// own client, unless they have expired, which suggests that the client is gone.
    async fn clean_up(&self, status: TxnStatus, locks: Vec<LockInfo>) -> Result<()> {
        let first = &locks[0];
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let lock_ts = first.lock_version;
        let cleans_regions = locks.iter().any(is_of_large_txn)
            && self.has_expired(first, self.cluster.timestamp().await?)
            && self.region_cleanups.insert(lock_ts);
        if !cleans_regions {
            return self.finish(status, locks, ResolveScope::Keys, &mut backoff).await;
        }
        let finished = self.finish(status, locks, ResolveScope::Regions, &mut backoff).await;
        self.region_cleanups.remove(&lock_ts);
        finished
    }

    /// Resolves the locks of finished or expired transactions. A reader passes its timestamp as `reader_ts`,
    /// and a writer passes zero.
    ///
    /// # Errors
    ///
    /// Fails if PD or a region stays unavailable, or a store returns an unexpected key error.
    pub fn resolve<'a>(
        &'a self,
        locks: Vec<LockInfo>,
        reader_ts: Timestamp,
        scope: ResolveScope,
        backoff: &'a mut Backoff,
    ) -> BoxFuture<'a, Result<Resolution>> {
        Box::pin(async move {
            let (resolution, finished) = self.check(locks, reader_ts, scope, backoff).await?;
            for (status, locks) in finished.into_values() {
                self.finish(status, locks, scope, backoff).await?;
            }
            Ok(resolution)
        })
    }

    /// Determines the status of the locks' transactions, and removes stale pessimistic locks.
    async fn check(
        &self,
        locks: Vec<LockInfo>,
        reader_ts: Timestamp,
        scope: ResolveScope,
        backoff: &mut Backoff,
    ) -> Result<(Resolution, FinishedTxns)> {
        let mut resolution = Resolution { ttl_ms_left: u64::MAX, ..Resolution::default() };
        let mut finished = FinishedTxns::new();
        // The stale pessimistic locks, by start timestamp and primary key.
        let mut stale: BTreeMap<(u64, Bytes), Vec<LockInfo>> = BTreeMap::new();
        // One response can report thousands of locks of a live transaction, and each check takes a round
        // trip.
        let mut alive: BTreeSet<(u64, Bytes)> = BTreeSet::new();
        for lock in flatten_shared_locks(locks) {
            let owner = (lock.lock_version, lock.primary_lock.clone());
            let txn_status = match finished.get(&owner) {
                _ if lock.unresolvable && self.is_orphaned(&lock) => {
                    self.evict_range_locks(&lock, backoff).await?;
                    continue;
                }
                _ if lock.unresolvable => TxnStatus::Alive { pushed: false, ttl_ms_left: u64::MAX },
                Some((status @ (TxnStatus::Committed(_) | TxnStatus::RolledBack), _)) => *status,
                _ if is_pessimistic(&lock) && stale.contains_key(&owner) => TxnStatus::StaleLock,
                _ if alive.contains(&owner) => continue,
                _ => self.txn_status(&lock, reader_ts, backoff).await?,
            };
            if !lock.unresolvable && matches!(txn_status, TxnStatus::Alive { .. }) {
                alive.insert(owner.clone());
            }
            match txn_status {
                TxnStatus::Alive { pushed: true, .. } if !reader_ts.is_zero() => {
                    resolution.ignore.push(lock.lock_version);
                }
                TxnStatus::Alive { ttl_ms_left, .. } => {
                    resolution.wait = true;
                    let start_ts = Timestamp(lock.lock_version);
                    resolution.oldest_alive =
                        Some(resolution.oldest_alive.map_or(start_ts, |ts| ts.min(start_ts)));
                    resolution.ttl_ms_left = resolution.ttl_ms_left.min(ttl_ms_left);
                }
                TxnStatus::StaleLock => stale.entry(owner).or_default().push(lock),
                TxnStatus::Committed(_) | TxnStatus::RolledBack => {
                    let entry = finished.entry(owner).or_insert((txn_status, Vec::new()));
                    entry.1.push(lock);
                }
            }
        }
        for locks in stale.into_values() {
            self.release_pessimistic(TxnStatus::StaleLock, locks, scope, backoff).await?;
        }
        Ok((resolution, finished))
    }

    async fn txn_status(
        &self,
        lock: &LockInfo,
        reader_ts: Timestamp,
        backoff: &mut Backoff,
    ) -> Result<TxnStatus> {
        if let Some(status) = self.status_cache.get(&lock.lock_version) {
            return Ok(*status);
        }
        let mut request = CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: reader_ts.0,
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            ..Default::default()
        };
        loop {
            // At the largest timestamp, every lock has expired unless its TTL is endless.
            let now = if lock.lock_ttl == 0 { Timestamp::MAX } else { self.cluster.timestamp().await? };
            if reader_ts == Timestamp::MAX {
                // A store lets a reader at the largest timestamp pass without a push. The transaction could
                // then still commit at a timestamp from before the read, such as a time at which it still
                // held a named lock.
                request.caller_start_ts = now.0;
            }
            let is_abandoned =
                self.is_orphaned(lock) || (!reader_ts.is_zero() && self.has_stalled(lock, now));
            let now = if is_abandoned { Timestamp::MAX } else { now };
            request.current_ts = now.0;
            request.rollback_if_not_exist |= now == Timestamp::MAX;
            let pd_key = txn_pd_key(&request.primary_key);
            let response = self.cluster.call(&pd_key, &request, |_| (), backoff).await?;
            if let Some(error) = &response.error {
                if let Some(mismatch) = &error.primary_mismatch
                    && request.resolving_pessimistic_lock
                {
                    // A commit in progress may have chosen another primary key.
                    return Ok(match &mismatch.lock_info {
                        Some(found) if !is_pessimistic(found) && !self.has_expired(found, now) => {
                            let ttl_ms_left = ttl_ms_left(found.lock_version, found.lock_ttl, now);
                            TxnStatus::Alive { pushed: false, ttl_ms_left }
                        }
                        _ => TxnStatus::StaleLock,
                    });
                }
                if error.txn_not_found.is_none() {
                    return Err(Error::Protocol(format!("transaction status: {error:?}")));
                }
                let ttl_ms_left = ttl_ms_left(lock.lock_version, lock.lock_ttl, now);
                if ttl_ms_left == 0 {
                    request.rollback_if_not_exist = true;
                } else if request.resolving_pessimistic_lock || reader_ts.is_zero() {
                    // A writer may hold the very lock that keeps the primary from being prewritten.
                    return Ok(TxnStatus::Alive { pushed: false, ttl_ms_left });
                } else {
                    backoff.wait(BackoffKind::TxnLock, key_is_locked(lock)).await?;
                }
                continue;
            }
            match self.interpret(&response, &request, now, backoff).await? {
                Some(status) => {
                    // A pessimistic lock may refer to a former primary key, which the commit held as a shared
                    // lock.
                    if !(request.resolving_pessimistic_lock && status == TxnStatus::RolledBack) {
                        self.cache_status(lock.lock_version, status);
                    }
                    return Ok(status);
                }
                None => request.force_sync_commit = true,
            }
        }
    }

    /// Interprets a `CheckTxnStatus` response. `None` means that the check must be repeated with
    /// `force_sync_commit`.
    async fn interpret(
        &self,
        response: &CheckTxnStatusResponse,
        request: &CheckTxnStatusRequest,
        now: Timestamp,
        backoff: &mut Backoff,
    ) -> Result<Option<TxnStatus>> {
        if response.lock_ttl > 0 {
            let ttl_ms_left = ttl_ms_left(request.lock_ts, response.lock_ttl, now);
            let is_recoverable = |primary: &LockInfo| {
                let is_reader = request.caller_start_ts != 0;
                primary.use_async_commit
                    && !request.force_sync_commit
                    && (self.has_expired(primary, now) || (is_reader && self.has_stalled(primary, now)))
            };
            return match &response.lock_info {
                Some(primary) if is_recoverable(primary) => self.recover_async_commit(primary, backoff).await,
                _ => {
                    let pushed = response.action() == Action::MinCommitTsPushed;
                    Ok(Some(TxnStatus::Alive { pushed, ttl_ms_left }))
                }
            };
        }
        if response.commit_version > 0 {
            return Ok(Some(TxnStatus::Committed(Timestamp(response.commit_version))));
        }
        Ok(Some(match response.action() {
            Action::TtlExpirePessimisticRollback | Action::LockNotExistDoNothing => TxnStatus::StaleLock,
            _ => TxnStatus::RolledBack,
        }))
    }

    /// Recovers an expired async-commit transaction: it is committed if all its keys are locked, and rolled
    /// back otherwise.
    async fn recover_async_commit(
        &self,
        primary: &LockInfo,
        backoff: &mut Backoff,
    ) -> Result<Option<TxnStatus>> {
        let mut pending = primary.secondaries.clone();
        let mut commit_ts = primary.min_commit_ts;
        while !pending.is_empty() {
            let groups = self.cluster.group_by_region(std::mem::take(&mut pending), encode, backoff).await?;
            for (region, keys) in groups {
                let request = CheckSecondaryLocksRequest {
                    keys: keys.clone(),
                    start_version: primary.lock_version,
                    ..Default::default()
                };
                let response = match self.cluster.send(&region, request, |_| (), backoff).await? {
                    SendOutcome::Response(reply) => reply,
                    SendOutcome::Relocate => {
                        pending.extend(keys);
                        continue;
                    }
                };
                if let Some(error) = response.error {
                    return Err(Error::Protocol(format!("secondary locks: {error:?}")));
                }
                if response.commit_ts > 0 {
                    return self.finish_async_commit(primary, Some(response.commit_ts), backoff).await;
                }
                if response.locks.len() < keys.len() {
                    // The check wrote a rollback record for the missing lock, so it can never be prewritten.
                    return self.finish_async_commit(primary, None, backoff).await;
                }
                if response.locks.iter().any(|l| !l.use_async_commit) {
                    return Ok(None);
                }
                commit_ts = response.locks.iter().map(|l| l.min_commit_ts).fold(commit_ts, u64::max);
            }
        }
        self.finish_async_commit(primary, Some(commit_ts), backoff).await
    }

    /// Commits an async commit at `commit_ts`, or rolls it back, as its secondary keys suggest. The secondary
    /// keys are conclusive only while the primary key is still locked, so the result is whatever the primary
    /// key records.
    async fn finish_async_commit(
        &self,
        primary: &LockInfo,
        commit_ts: Option<u64>,
        backoff: &mut Backoff,
    ) -> Result<Option<TxnStatus>> {
        let committed = match commit_ts {
            Some(commit_ts) => self.commit_primary(primary, commit_ts, backoff).await?,
            None => None,
        };
        let status = match committed {
            Some(commit_ts) => TxnStatus::Committed(commit_ts),
            None => self.roll_back_primary(primary, backoff).await?,
        };
        self.resolve_keys(primary.lock_version, status, primary.secondaries.clone(), backoff).await?;
        Ok(Some(status))
    }

    /// Commits the primary key of `lock`, and returns its actual commit timestamp, or `None` if it was rolled
    /// back.
    async fn commit_primary(
        &self,
        lock: &LockInfo,
        commit_ts: u64,
        backoff: &mut Backoff,
    ) -> Result<Option<Timestamp>> {
        let request = CommitRequest {
            start_version: lock.lock_version,
            keys: vec![lock.primary_lock.clone()],
            commit_version: commit_ts,
            ..Default::default()
        };
        let response = self.cluster.call(&txn_pd_key(&lock.primary_lock), &request, |_| (), backoff).await?;
        match response.error {
            None => Ok(Some(Timestamp(response.commit_version))),
            Some(error) if error.txn_lock_not_found.is_some() => Ok(None),
            Some(error) => Err(Error::Protocol(format!("committing a primary key: {error:?}"))),
        }
    }

    /// Rolls back the primary key of `lock` unless it is committed, and returns its status.
    async fn roll_back_primary(&self, lock: &LockInfo, backoff: &mut Backoff) -> Result<TxnStatus> {
        let request = CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            current_ts: Timestamp::MAX.0,
            rollback_if_not_exist: true,
            force_sync_commit: true,
            verify_is_primary: true,
            ..Default::default()
        };
        let response = self.cluster.call(&txn_pd_key(&lock.primary_lock), &request, |_| (), backoff).await?;
        match response.commit_version {
            _ if response.error.is_some() || response.lock_ttl > 0 => {
                Err(Error::Protocol(format!("rolling back a primary key: {response:?}")))
            }
            0 => Ok(TxnStatus::RolledBack),
            commit_ts => Ok(TxnStatus::Committed(Timestamp(commit_ts))),
        }
    }

    /// Commits or rolls back the given locks of one transaction.
    async fn finish(
        &self,
        status: TxnStatus,
        locks: Vec<LockInfo>,
        scope: ResolveScope,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let lock_ts = locks[0].lock_version;
        let (pessimistic, prewritten): (Vec<_>, Vec<_>) = locks.into_iter().partition(is_pessimistic);
        self.release_pessimistic(status, pessimistic, scope, backoff).await?;
        // The client of an async commit knows the outcome before the primary key records it.
        let may_cover_shared_lock = |lock: &&LockInfo| {
            lock.use_async_commit && (lock.lock_type() == Op::Lock || is_of_large_txn(lock))
        };
        if status != TxnStatus::RolledBack
            && let Some(lock) = prewritten.iter().find(may_cover_shared_lock)
        {
            self.resolve_keys(lock_ts, status, vec![lock.primary_lock.clone()], backoff).await?;
        }
        let mut keys = match (scope, prewritten.iter().find(|lock| is_of_large_txn(lock))) {
            (ResolveScope::Regions, Some(_)) => {
                return self.resolve_regions(lock_ts, status, prewritten, backoff).await;
            }
            (ResolveScope::Following(limit), Some(first)) => {
                let following = self.following_locks(first, limit, backoff).await;
                following.into_iter().filter(|lock| !is_pessimistic(lock)).map(|lock| lock.key).collect()
            }
            _ => Vec::new(),
        };
        keys.extend(prewritten.into_iter().map(|l| l.key));
        keys.sort_unstable();
        keys.dedup();
        self.resolve_keys(lock_ts, status, keys, backoff).await
    }

    /// Scans up to `limit` locks in the region of `first`, from that lock on, and returns the locks of the
    /// same transaction. For a pessimistic lock the scan wraps around, because a writer may meet such locks
    /// singly and in descending order.
    async fn following_locks(&self, first: &LockInfo, limit: u32, backoff: &Backoff) -> Vec<LockInfo> {
        // The scan only saves requests, and a client may lack the permission for it.
        let mut locks = Vec::new();
        let _ = self.scan_locks(first, limit, &mut locks, &mut backoff.clone()).await;
        locks
    }

    async fn scan_locks(
        &self,
        first: &LockInfo,
        limit: u32,
        found: &mut Vec<LockInfo>,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let region = self.cluster.locate(&txn_pd_key(&first.key), backoff).await?;
        let (start, end) = region.txn_bounds()?;
        let before = (is_pessimistic(first) && start < first.key).then(|| (start, first.key.clone()));
        for (start_key, end_key) in std::iter::once((first.key.clone(), end)).chain(before) {
            let limit @ 1.. = limit.saturating_sub(found.len() as u32) else { break };
            let request = ScanLockRequest {
                max_version: first.lock_version + 1,
                start_key,
                end_key,
                limit,
                ..Default::default()
            };
            let SendOutcome::Response(response) =
                self.cluster.send(&region, request, |_| (), backoff).await?
            else {
                break;
            };
            let locks = flatten_shared_locks(response.locks).into_iter();
            found.extend(locks.filter(|lock| lock.lock_version == first.lock_version));
        }
        Ok(())
    }

    async fn resolve_keys(
        &self,
        lock_ts: u64,
        status: TxnStatus,
        keys: Vec<Bytes>,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let entry_bytes = |key: &Bytes| batch::unlock_entry_bytes(key, None);
        let request = |keys: &[Bytes]| resolve_request(lock_ts, status.commit_version(), keys.to_vec());
        let mut queue = BatchQueue::new(keys);
        while !queue.is_empty() {
            let (_, response) = queue.send(&self.cluster, entry_bytes, request, |_| (), backoff).await?;
            check_resolved(response.error)?;
        }
        Ok(())
    }

    /// Resolves all locks of a large transaction in the regions of `locks`.
    async fn resolve_regions(
        &self,
        lock_ts: u64,
        status: TxnStatus,
        locks: Vec<LockInfo>,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let pd_key = |l: &LockInfo, out: &mut Vec<u8>| encode(&l.key, out);
        for (region, _) in self.cluster.group_by_region(locks, pd_key, backoff).await? {
            let span = KeyRange::new(region.start_key().clone(), region.end_key().clone());
            self.resolve_span(lock_ts, status.commit_version(), span).await?;
        }
        Ok(())
    }

    /// Resolves all locks of a finished transaction in `span`, whose bounds are in PD form, and perhaps
    /// others in the same regions. A `commit_version` of 0 rolls them back.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, or a store returns a key error.
    async fn resolve_span(&self, lock_ts: u64, commit_version: u64, span: KeyRange) -> Result<()> {
        let mut rest = Some(span);
        while let Some(span) = rest {
            rest = self.resolve_page(lock_ts, commit_version, span).await?;
        }
        Ok(())
    }

    /// Resolves one page of a finished transaction's locks, from the start of `span`, whose bounds are in PD
    /// form. Returns the rest of the span, if any. A `commit_version` of 0 rolls the locks back.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, or a store returns a key error.
    pub async fn resolve_page(
        &self,
        lock_ts: u64,
        commit_version: u64,
        span: KeyRange,
    ) -> Result<Option<KeyRange>> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        loop {
            let region = self.cluster.locate(&span.start, &mut backoff).await?;
            // TiKV knows no pages, and resolves the whole region.
            let request = ResolveLockRequest {
                page_start: Some(span.start.clone()),
                ..resolve_request(lock_ts, commit_version, Vec::new())
            };
            let sent = self.cluster.send(&region, request, |_| (), &mut backoff).await?;
            let SendOutcome::Response(response) = sent else { continue };
            check_resolved(response.error)?;
            let start = match response.next_page_start {
                Some(start) => start,
                None if region.end_key().is_empty() => return Ok(None),
                None => region.end_key().clone(),
            };
            return Ok(Some(KeyRange::new(start, span.end)).filter(|rest| !rest.is_empty()));
        }
    }

    /// Removes pessimistic locks of one transaction. Unless the transaction has finished, all of the locks
    /// must refer to the same primary key.
    async fn release_pessimistic(
        &self,
        status: TxnStatus,
        mut locks: Vec<LockInfo>,
        scope: ResolveScope,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let Some(first) = locks.first() else { return Ok(()) };
        let lock_ts = first.lock_version;
        let has_finished = status != TxnStatus::StaleLock;
        let limit = match scope {
            ResolveScope::Keys if self.is_orphaned(first) => ORPHANED_FOLLOWING,
            ResolveScope::Keys => 0,
            ResolveScope::Following(limit) => limit,
            ResolveScope::Regions => FOLLOWING_MAX,
        };
        if limit > 0 && (has_finished || self.is_orphaned(first)) {
            let mut following = self.following_locks(first, limit, backoff).await;
            // The locks of a prepared transaction have another primary key.
            following.retain(|lock| is_pessimistic(lock) && lock.primary_lock == first.primary_lock);
            locks.append(&mut following);
        }
        let newest_ts = locks.iter().map(for_update_ts).max().unwrap_or_default();
        let mut requests: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for lock in locks {
            // A live transaction may have locked the key again since, at a later timestamp.
            let ts = if has_finished { newest_ts } else { for_update_ts(&lock) };
            requests.entry(ts).or_default().push(lock.key);
        }
        for (ts, mut keys) in requests {
            keys.sort_unstable();
            keys.dedup();
            self.release_keys(lock_ts, ts, keys, backoff).await?;
        }
        Ok(())
    }

    async fn release_keys(
        &self,
        lock_ts: u64,
        for_update_ts: u64,
        keys: Vec<Bytes>,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let entry_bytes = |key: &Bytes| batch::unlock_entry_bytes(key, Some(0));
        let request = |keys: &[Bytes]| PessimisticRollbackRequest {
            start_version: lock_ts,
            for_update_ts,
            keys: keys.to_vec(),
            ..Default::default()
        };
        let mut queue = BatchQueue::new(keys);
        while !queue.is_empty() {
            let (_, response) = queue.send(&self.cluster, entry_bytes, request, |_| (), backoff).await?;
            check_resolved(response.errors.into_iter().next())?;
        }
        Ok(())
    }

    /// Removes the range locks that the transaction of `lock` has in its region.
    async fn evict_range_locks(&self, lock: &LockInfo, backoff: &mut Backoff) -> Result<()> {
        let KeyRange { start, end } = KeyRange::point(&lock.key);
        let request = UpdateLocksRequest {
            start_version: lock.lock_version,
            action: update_locks_request::Action::Evict.into(),
            range_locks: vec![RangeLock { start_key: start, end_key: end, ..RangeLock::default() }],
            ..Default::default()
        };
        check_resolved(self.cluster.call(&txn_pd_key(&lock.key), &request, |_| (), backoff).await?.error)
    }

    fn cache_status(&self, lock_ts: u64, status: TxnStatus) {
        if matches!(status, TxnStatus::Committed(_) | TxnStatus::RolledBack) {
            if self.status_cache.len() >= CACHE_MAX {
                self.status_cache.clear();
            }
            self.status_cache.insert(lock_ts, status);
        }
    }
}

/// Expands shared locks into one entry per owning transaction.
pub(crate) fn flatten_shared_locks(locks: Vec<LockInfo>) -> Vec<LockInfo> {
    let expand = |mut lock: LockInfo| match std::mem::take(&mut lock.shared_lock_infos) {
        shared if shared.is_empty() => vec![lock],
        shared => shared,
    };
    locks.into_iter().flat_map(expand).collect()
}

fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

/// Returns the smallest `for_update_ts` of a request that releases a pessimistic lock.
fn for_update_ts(lock: &LockInfo) -> u64 {
    if lock.lock_for_update_ts == 0 { u64::MAX } else { lock.lock_for_update_ts }
}

/// Builds the error returned when the wait for a lock is abandoned.
pub(crate) fn key_is_locked(lock: &LockInfo) -> Error {
    Error::KeyIsLocked { key: lock.key.clone(), lock_ts: lock.lock_version }
}

fn encode(key: &Bytes, out: &mut Vec<u8>) {
    rutile_proto::codec::encode_bytes(out, key);
}

/// Builds a request that resolves one transaction's locks on `keys`, or in the whole region if `keys` is
/// empty. A `commit_version` of 0 rolls them back.
pub(crate) fn resolve_request(lock_ts: u64, commit_version: u64, keys: Vec<Bytes>) -> ResolveLockRequest {
    ResolveLockRequest { start_version: lock_ts, commit_version, keys, ..Default::default() }
}

fn check_resolved(error: Option<rutile_proto::kvrpcpb::KeyError>) -> Result<()> {
    match error {
        Some(error) => Err(Error::Protocol(format!("resolving a lock: {error:?}"))),
        None => Ok(()),
    }
}

/// Returns the milliseconds until a lock expires, or 0 if it has expired.
fn ttl_ms_left(lock_ts: u64, ttl_ms: u64, now: Timestamp) -> u64 {
    let expires_ms = Timestamp(lock_ts).physical_ms().saturating_add(ttl_ms);
    expires_ms.saturating_add(1).saturating_sub(now.physical_ms())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_alive_through_its_last_millisecond() {
        let lock_ts = Timestamp::compose(1000, 5).0;
        assert_eq!(ttl_ms_left(lock_ts, 10, Timestamp::compose(1000, 0)), 11);
        assert_eq!(ttl_ms_left(lock_ts, 10, Timestamp::compose(1010, 0)), 1);
        assert_eq!(ttl_ms_left(lock_ts, 10, Timestamp::compose(1011, 0)), 0);
        assert_eq!(ttl_ms_left(lock_ts, u64::MAX, Timestamp::compose(1011, 0)), u64::MAX - 1011);
    }
}
