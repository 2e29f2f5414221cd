//! Requests that release, validate or renew the locks of a transaction, in all of their regions at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_proto::codec;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::{PendingVersion, PessimisticRollbackRequest, RangeLock, UpdateLocksRequest};

use crate::backoff::Backoff;
use crate::batch;
use crate::error::{Result, from_key_error};
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::txn::TxnCore;
use crate::txn::heartbeat::LOCK_TTL_MS;

/// Maximum number of concurrent requests of one operation.
pub(super) const PARALLEL_REQUESTS: usize = 32;

/// Key locks and range locks of one transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockSet {
    pub keys: Vec<Bytes>,
    pub ranges: Vec<RangeLock>,
}

impl LockSet {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    pub fn append(&mut self, other: LockSet) {
        self.keys.extend(other.keys);
        self.ranges.extend(other.ranges);
    }
}

/// A key lock, or the part of a range lock in one region.
enum RegionLock {
    Key(Bytes),
    Range(RangeLock),
}

/// The action of an `UpdateLocks` request.
#[derive(Clone, Copy)]
pub(crate) struct Update<'a> {
    pub action: Action,
    /// Later writes commit after this timestamp.
    pub commit_ts: Timestamp,
    pub ttl_ms: u64,
    /// Returns the grant that the validation of a key lock requires.
    pub grant: Option<&'a (dyn Fn(&[u8]) -> GrantId + Sync)>,
}

impl Update<'_> {
    pub fn new(action: Action, commit_ts: Timestamp) -> Self {
        Update { action, commit_ts, ttl_ms: 0, grant: None }
    }
}

/// Identifies a transaction in its lock requests. It may outlive the transaction.
#[derive(Clone)]
pub(crate) struct LockOwner {
    pub core: Arc<TxnCore>,
    pub start_ts: Timestamp,
    /// The local time from which lock TTLs are measured.
    pub started: Instant,
    /// Whether the transaction uses `LockRead` and `UpdateLocks`.
    pub uses_range_locks: bool,
}

impl LockOwner {
    /// Returns the TTL for a lock that is taken or renewed now.
    pub fn lock_ttl_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64 + LOCK_TTL_MS
    }

    /// Estimates PD's current time without asking it.
    pub fn estimated_now(&self) -> Timestamp {
        Timestamp::compose(self.start_ts.physical_ms() + self.started.elapsed().as_millis() as u64, 0)
    }

    /// Releases locks. A lock that is not held is ignored.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn release(&self, locks: LockSet) -> Result<()> {
        self.release_at(locks, Timestamp::ZERO).await
    }

    /// Releases locks, and makes later writes to the keys that they covered commit after `commit_ts`.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn release_at(&self, locks: LockSet, commit_ts: Timestamp) -> Result<()> {
        self.apply(Update::new(Action::Release, commit_ts), locks).await
    }

    /// Releases locks in a background task, and returns the task.
    pub fn release_in_background(self, locks: LockSet) -> tokio::task::JoinHandle<()> {
        tokio::spawn(async move {
            if let Err(error) = self.release(locks).await {
                tracing::warn!(%error, start_ts = %self.start_ts, "locks are left to expire");
            }
        })
    }

    /// Checks that range locks are still held, and makes later writes there commit after `commit_ts`.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn validate(&self, ranges: Vec<RangeLock>, commit_ts: Timestamp) -> Result<()> {
        self.apply(Update::new(Action::Validate, commit_ts), LockSet { keys: Vec::new(), ranges }).await
    }

    /// Checks that a key lock is still held under `grant`.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn validate_key(&self, key: Bytes, grant: GrantId) -> Result<()> {
        let grant = move |_: &[u8]| grant;
        let update = Update { grant: Some(&grant), ..Update::new(Action::Validate, Timestamp::ZERO) };
        self.apply(update, LockSet { keys: vec![key], ranges: Vec::new() }).await
    }

    /// Checks that range locks are still held, and releases them in any case.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn validate_and_release(&self, locks: LockSet) -> Result<()> {
        self.apply(Update::new(Action::ValidateAndRelease, Timestamp::ZERO), locks).await
    }

    /// Waits until pending versions are durable.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost` if the commit of a version has failed, or if a region stays unavailable.
    pub async fn confirm(self, versions: &[PendingVersion]) -> Result<()> {
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        for version in versions {
            let request = UpdateLocksRequest {
                start_version: self.start_ts.0,
                // Without range locks, this action changes nothing.
                action: Action::Renew.into(),
                keys: vec![version.key.clone()],
                pending_versions: vec![version.clone()],
                ..Default::default()
            };
            let response =
                self.core.cluster.call(&txn_pd_key(&version.key), &request, |_| (), &mut backoff).await?;
            if let Some(error) = response.error {
                return Err(from_key_error(self.start_ts, error));
            }
        }
        Ok(())
    }

    /// Extends the TTL of range locks to `ttl_ms`.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn renew(&self, ranges: Vec<RangeLock>, ttl_ms: u64) -> Result<()> {
        let update = Update { ttl_ms, ..Update::new(Action::Renew, Timestamp::ZERO) };
        self.apply(update, LockSet { keys: Vec::new(), ranges }).await
    }

    /// Applies `update` to all locks, even if it fails for some, and returns the first error.
    pub fn apply<'a>(&'a self, update: Update<'a>, mut pending: LockSet) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut backoff = Backoff::new(Backoff::WRITE_MS);
            let mut result = Ok(());
            while !pending.is_empty() {
                let batches = self.batches(std::mem::take(&mut pending), &mut backoff).await?;
                for batches in batches.chunks(PARALLEL_REQUESTS) {
                    let calls = batches.iter().map(|(region, locks)| {
                        let mut backoff = backoff.clone();
                        async move { (self.send(update, region, locks, &mut backoff).await, locks, backoff) }
                    });
                    for (sent, locks, batch_backoff) in futures::future::join_all(calls).await {
                        match sent {
                            Ok(SendOutcome::Response(())) => {}
                            Ok(SendOutcome::Relocate) => {
                                pending.append(locks.clone());
                                backoff = batch_backoff;
                            }
                            Err(error) => result = result.and(Err(error)),
                        }
                    }
                }
            }
            result
        })
    }

    /// Groups locks into requests, cutting ranges at region boundaries.
    async fn batches(&self, locks: LockSet, backoff: &mut Backoff) -> Result<Vec<(Arc<Region>, LockSet)>> {
        let cluster = &self.core.cluster;
        let mut parts: Vec<RegionLock> = locks.keys.into_iter().map(RegionLock::Key).collect();
        let pd_key = |lock: &RegionLock, out: &mut Vec<u8>| match lock {
            RegionLock::Key(key) | RegionLock::Range(RangeLock { start_key: key, .. }) => {
                codec::encode_bytes(out, key);
            }
        };
        parts.extend(locks.ranges.into_iter().map(RegionLock::Range));
        let mut groups = cluster.group_by_region(parts, pd_key, backoff).await?;
        let mut overhangs = Vec::new();
        for (region, locks) in &mut groups {
            for lock in locks {
                if let RegionLock::Range(lock) = lock {
                    overhangs.extend(cut_at_region_end(lock, region)?);
                }
            }
        }
        let mut later: BTreeMap<Bytes, (Arc<Region>, Vec<RegionLock>)> = BTreeMap::new();
        while let Some(mut lock) = overhangs.pop() {
            let region = cluster.locate(&txn_pd_key(&lock.start_key), backoff).await?;
            overhangs.extend(cut_at_region_end(&mut lock, &region)?);
            match later.get_mut(region.start_key()) {
                Some((known, locks)) if Arc::ptr_eq(known, &region) => locks.push(RegionLock::Range(lock)),
                _ => groups.extend(
                    later.insert(region.start_key().clone(), (region, vec![RegionLock::Range(lock)])),
                ),
            }
        }
        groups.extend(later.into_values());
        let entry_bytes = |lock: &RegionLock| match lock {
            RegionLock::Key(key) => batch::unlock_entry_bytes(key, Some(0)),
            RegionLock::Range(lock) => lock.start_key.len() + lock.end_key.len(),
        };
        let into_set = |(region, locks): (Arc<Region>, Vec<RegionLock>)| {
            let mut set = LockSet::default();
            for lock in locks {
                match lock {
                    RegionLock::Key(key) => set.keys.push(key),
                    RegionLock::Range(lock) => set.ranges.push(lock),
                }
            }
            (region, set)
        };
        Ok(batch::split(groups, entry_bytes).into_iter().map(into_set).collect())
    }

    async fn send(
        &self,
        Update { action, commit_ts, ttl_ms, grant }: Update<'_>,
        region: &Arc<Region>,
        locks: &LockSet,
        backoff: &mut Backoff,
    ) -> Result<SendOutcome<()>> {
        let cluster = &self.core.cluster;
        let start_version = self.start_ts.0;
        let keys = locks.keys.clone();
        let sent = if self.uses_range_locks {
            let request = UpdateLocksRequest {
                start_version,
                action: action.into(),
                range_locks: locks.ranges.clone(),
                grants: grant
                    .map_or_else(Vec::new, |grant| keys.iter().map(|key| grant(key).get()).collect()),
                keys,
                commit_version: commit_ts.0,
                lock_ttl: ttl_ms,
                ..Default::default()
            };
            Box::pin(cluster.send(region, request, |_| (), backoff)).await?.map(|response| response.error)
        } else {
            assert!(action == Action::Release && locks.ranges.is_empty(), "{action:?} needs range locks");
            let request = PessimisticRollbackRequest {
                start_version,
                for_update_ts: u64::MAX,
                keys,
                ..Default::default()
            };
            let sent = Box::pin(cluster.send(region, request, |_| (), backoff)).await?;
            sent.map(|response| response.errors.into_iter().next())
        };
        match sent {
            SendOutcome::Response(Some(error)) => Err(from_key_error(self.start_ts, error)),
            sent => Ok(sent.map(drop)),
        }
    }
}

/// Shortens a range lock that starts in `region` to that region, and returns the rest.
fn cut_at_region_end(lock: &mut RangeLock, region: &Region) -> Result<Option<RangeLock>> {
    let end = region.clip(&KeyRange::new(lock.start_key.clone(), lock.end_key.clone()))?.end;
    if end == lock.end_key {
        return Ok(None);
    }
    let end_key = std::mem::replace(&mut lock.end_key, end.clone());
    Ok(Some(RangeLock { start_key: end, end_key, ..*lock }))
}
