//! The client's side of a lock wait: the timeout, the place in the store's queue, and the removal of locks
//! whose transactions have ended.
//!
//! A store lets a request wait for at most half a second at a time. In between, the client checks whether the
//! lock's owner is still alive.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::lock_read_request::OnConflict;
use rutile_proto::kvrpcpb::{LockInfo, LockReadRequest};
use tokio::time::Instant;

use super::{LockWait, Locker};
use crate::backoff::{Backoff, BackoffKind};
use crate::error::{Error, Result};
use crate::txn::LongWait;
use crate::txn::lock_owner::LockOwner;
use crate::txn::resolver::{ResolutionCount, flatten_shared_locks};

/// Time for which a request that must not wait still retries async-commit locks. Their transaction may
/// already have reported its commit, which other transactions cannot detect without aborting it.
const ASYNC_COMMIT_GRACE_MS: u64 = 1000;
/// Age from which an async-commit lock is no longer retried, because its commit is evidently stuck.
const ASYNC_COMMIT_AGE_MS_MAX: u64 = 1500;

/// Time from which a wait is reported. It is a little less than the time after which a store answers.
const LONG_WAIT: Duration = Duration::from_millis(400);

/// The waiting state of one locking operation.
pub(super) struct Waiter {
    wait: LockWait,
    /// The start of the current wait.
    since: Instant,
    /// The key that the operation is waiting for.
    key: Option<Bytes>,
    /// The place in the queue of `key`, or 0.
    ticket: u64,
    /// Whether a lock is inspected before waiting for it, because one abandoned lock usually means more.
    inspects_first: bool,
    grace: Backoff,
    /// Transactions that were found alive, whose locks are skipped without asking again.
    alive: Vec<u64>,
    resolutions: ResolutionCount,
}

impl Waiter {
    pub fn new(wait: LockWait) -> Self {
        Waiter {
            wait,
            since: Instant::now(),
            key: None,
            ticket: 0,
            inspects_first: false,
            grace: Backoff::new(ASYNC_COMMIT_GRACE_MS),
            alive: Vec::new(),
            resolutions: ResolutionCount::default(),
        }
    }

    /// Returns the key that the operation is waiting for.
    pub fn key(&self) -> Option<&Bytes> {
        self.key.as_ref()
    }

    /// Ends the current wait.
    pub fn reset(&mut self) {
        self.since = Instant::now();
        self.key = None;
        self.ticket = 0;
    }

    /// Sets the conflict handling of a request. `may_wait` allows the request to wait even though no earlier
    /// request has met a lock.
    pub fn configure(&self, locker: &Locker, request: &mut LockReadRequest, may_wait: bool) {
        let may_wait = may_wait && !locker.defers_write_locks();
        let on_conflict = match self.wait {
            LockWait::SkipLocked => OnConflict::Skip,
            LockWait::TimeoutMs(ms) if self.key.is_some() || (may_wait && !self.inspects_first) => {
                request.wait_timeout_ms = ms.saturating_sub(self.since.elapsed().as_millis() as u64).max(1);
                request.wait_ticket = self.ticket;
                OnConflict::Wait
            }
            LockWait::TimeoutMs(_) | LockWait::NoWait => OnConflict::Stop,
        };
        request.set_on_conflict(on_conflict);
    }

    /// Handles the obstacle at which a request stopped. On success, the request should be sent again.
    ///
    /// # Errors
    ///
    /// Fails with `LockNoWait` or `LockWaitTimeout`, or if the lock cannot be resolved. Also fails as
    /// [`Locker::take_deferred_locks`] does.
    pub async fn on_blocked(&mut self, locker: &Locker, owner: &LockOwner, obstacle: Obstacle) -> Result<()> {
        let Obstacle { lock, ticket, waited } = obstacle;
        let key = lock.key.clone();
        locker.txn.with_state(|state| state.locks.has_waited = true);
        let LockWait::TimeoutMs(timeout_ms) = self.wait else {
            let lock_ts = lock.lock_version;
            let removed = self.remove_leftovers(owner, vec![lock]).await?;
            return if removed { Ok(()) } else { Err(Error::LockNoWait { key, lock_ts }) };
        };
        if locker.defers_write_locks() {
            // A committed transaction may have left the lock, in which case there is no wait.
            let is_held = owner.core.resolver.is_surely_held(&lock, owner.estimated_now());
            if !is_held && self.remove_leftovers(owner, vec![lock.clone()]).await? {
                return Ok(());
            }
            locker.take_deferred_locks().await?;
        }
        if self.key.as_ref().is_some_and(|previous| *previous != key) {
            self.reset();
        }
        self.key = Some(key.clone());
        self.ticket = ticket;
        let locks = flatten_shared_locks(vec![lock]);
        let holder = locks.iter().map(|lock| lock.lock_version).find(|ts| *ts != owner.start_ts.0);
        if let Some(holder) = holder.filter(|_| waited && self.since.elapsed() >= LONG_WAIT) {
            let elapsed = self.since.elapsed();
            owner.core.lock_waits.report(LongWait {
                waiter: owner.start_ts.0,
                holder,
                key: key.clone(),
                elapsed,
            });
        }
        let now = owner.estimated_now();
        let is_expired = |lock: &LockInfo| owner.core.resolver.has_expired(lock, now);
        if waited || self.inspects_first || locks.iter().any(is_expired) {
            let scope = self.resolutions.scope();
            let mut backoff = Backoff::new(Backoff::WRITE_MS);
            let resolution = owner.core.resolver.resolve(locks, Timestamp::ZERO, scope, &mut backoff).await?;
            self.resolutions.record(&resolution);
            if !resolution.wait {
                self.inspects_first = true;
                if ticket == 0 {
                    self.key = None;
                }
                return Ok(());
            }
        }
        if waited {
            if self.since.elapsed() >= Duration::from_millis(timeout_ms) {
                return Err(Error::LockWaitTimeout { key });
            }
            if ticket == 0 {
                // The store may have returned without waiting.
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(())
    }

    /// Removes the `locks` whose transactions have ended. Returns whether the request that met them may now
    /// get further.
    ///
    /// # Errors
    ///
    /// Fails if a lock cannot be resolved.
    pub async fn remove_leftovers(&mut self, owner: &LockOwner, locks: Vec<LockInfo>) -> Result<bool> {
        let now = owner.estimated_now();
        let mut by_txn: BTreeMap<u64, Vec<LockInfo>> = BTreeMap::new();
        for lock in flatten_shared_locks(locks) {
            // Skipping is routine, so it must not cost a status check for each ordinary lock.
            let is_routine =
                self.wait == LockWait::SkipLocked && owner.core.resolver.is_surely_held(&lock, now);
            if !is_routine && !self.alive.contains(&lock.lock_version) {
                by_txn.entry(lock.lock_version).or_default().push(lock);
            }
        }
        let resolver = &owner.core.resolver;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut removed = false;
        let mut committing = false;
        for (lock_ts, mut locks) in by_txn {
            let others = locks.split_off(1);
            let async_locks = locks.iter().chain(&others).filter(|lock| lock.use_async_commit);
            let prewritten_ms = async_locks.map(|lock| Timestamp(lock.min_commit_ts).physical_ms()).max();
            let scope = self.resolutions.scope();
            let resolution = resolver.resolve(locks, Timestamp::ZERO, scope, &mut backoff).await?;
            self.resolutions.record(&resolution);
            if !resolution.wait {
                resolver.resolve(others, Timestamp::ZERO, scope, &mut backoff).await?;
                removed = true;
            } else if let Some(prewritten_ms) = prewritten_ms
                && owner.core.cluster.timestamp().await?.physical_ms()
                    < prewritten_ms + ASYNC_COMMIT_AGE_MS_MAX
            {
                committing = true;
            } else {
                self.alive.push(lock_ts);
            }
        }
        if !removed
            && committing
            && let Some(delay_ms) = self.grace.next_delay_ms(BackoffKind::TxnLock, 0)
        {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            return Ok(true);
        }
        Ok(removed)
    }
}

/// The lock at which a request stopped.
pub(super) struct Obstacle {
    pub lock: LockInfo,
    /// The request's place in the queue, or 0.
    pub ticket: u64,
    /// Whether the store has let the request wait for the lock.
    pub waited: bool,
}
