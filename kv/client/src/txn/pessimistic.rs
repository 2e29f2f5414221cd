//! Pessimistic locks: acquisition, TTL heartbeats and release.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::{
    KeyError, LockInfo, Mutation, Op, PessimisticLockRequest, PessimisticLockResponse,
    PessimisticRollbackRequest, TxnHeartBeatRequest,
};

use crate::backoff::{Backoff, BackoffKind};
use crate::error::{Error, Result};
use crate::region_cache::Region;
use crate::sender::SendOutcome;
use crate::txn::committer::write_conflict_error;
use crate::txn::resolver::{flatten_shared_locks, key_is_locked, ttl_ms_left};
use crate::txn::transaction::HeldLock;
use crate::txn::{LockOptions, LockWait, Transaction, TxnCore};

/// Time for which a lock stays valid after its owner's last heartbeat.
const LOCK_TTL_MS: u64 = 20_000;
/// Maximum number of keys per request.
const KEYS_MAX: usize = 2048;

/// Locks `keys` and records them in the transaction state. Returns the keys skipped by `SKIP LOCKED`.
pub(crate) async fn lock_keys(
    txn: &Transaction,
    keys: &[Bytes],
    options: LockOptions,
) -> Result<HashSet<Bytes>> {
    txn.start_ts().await?;
    let mut to_lock: Vec<Bytes> = txn.with_state(|state| {
        for key in keys {
            if let Some(lock) = state.locked.get_mut(key) {
                lock.attempts.1 = state.attempt;
            }
        }
        let already_locked = |key: &&Bytes| {
            let lock = state.locked.get(*key).filter(|l| !l.uncertain);
            let is_strong_enough = |l: &HeldLock| options.shared || !l.shared;
            lock.is_some_and(|l| is_strong_enough(l) && (l.value_known || !options.return_values))
        };
        keys.iter().filter(|key| !already_locked(key)).cloned().collect()
    });
    to_lock.sort_unstable();
    to_lock.dedup();
    if to_lock.is_empty() {
        return Ok(HashSet::new());
    }
    let locker = Locker { txn, options, deadline: deadline(options.wait), skipped: Mutex::default() };
    let result = locker.lock(to_lock).await;
    txn.with_state(|state| {
        if state.locked.is_empty() {
            // No lock refers to the primary, so the next statement may choose another.
            state.primary = None;
        } else if state.heartbeat.is_none()
            && result.is_ok()
            && let Some(primary) = state.primary.clone()
        {
            state.heartbeat = Some(spawn_heartbeat(txn, primary));
        }
    });
    result?;
    Ok(locker.skipped.into_inner())
}

/// Returns the lock wait deadline, or `None` if the request must not wait.
fn deadline(wait: LockWait) -> Option<Instant> {
    match wait {
        LockWait::NoWait | LockWait::SkipLocked => None,
        LockWait::TimeoutMs(ms) => Some(Instant::now() + Duration::from_millis(ms)),
    }
}

struct Locker<'a> {
    txn: &'a Transaction,
    options: LockOptions,
    deadline: Option<Instant>,
    skipped: Mutex<HashSet<Bytes>>,
}

impl Locker<'_> {
    /// Returns whether the transaction holds no lock yet, and therefore has no primary.
    fn holds_no_locks(&self) -> bool {
        self.txn.with_state(|state| state.locked.is_empty())
    }

    async fn lock(&self, keys: Vec<Bytes>) -> Result<()> {
        let cluster = &self.txn.core().cluster;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let mut pending = keys;
        let mut attempt = 0u32;
        while !pending.is_empty() {
            let encode = |key: &Bytes, out: &mut Vec<u8>| codec::encode_bytes(out, key);
            let groups = cluster.group_by_region(std::mem::take(&mut pending), encode, &mut backoff).await?;
            let mut batches: Vec<(Arc<Region>, Vec<Bytes>)> = Vec::new();
            for (region, keys) in groups {
                batches.extend(keys.chunks(KEYS_MAX).map(|chunk| (region.clone(), chunk.to_vec())));
            }
            let is_first_lock = batches.len() == 1 && attempt == 0 && self.holds_no_locks();
            let mut batches = batches.into_iter();
            // Lock the primary's batch first, because the other locks refer to it.
            while self.holds_no_locks()
                && let Some((region, keys)) = batches.next()
            {
                pending.extend(self.lock_batch(region, keys, is_first_lock, &mut backoff).await?);
            }
            let calls = batches.map(|(region, keys)| {
                let mut backoff = backoff.clone();
                async move { self.lock_batch(region, keys, false, &mut backoff).await }
            });
            for to_retry in futures::future::join_all(calls).await {
                pending.extend(to_retry?);
            }
            attempt += 1;
        }
        Ok(())
    }

    /// Locks keys of one region, waiting as the options allow. Returns the keys to retry after a region
    /// error.
    async fn lock_batch(
        &self,
        region: Arc<Region>,
        mut keys: Vec<Bytes>,
        is_first_lock: bool,
        backoff: &mut Backoff,
    ) -> Result<Vec<Bytes>> {
        let core = self.txn.core();
        let start_ts = self.txn.start_ts().await?;
        loop {
            let request = self.request(&keys, start_ts, is_first_lock);
            let for_update_ts = request.for_update_ts;
            let sent = core.cluster.send(&region, request, |_| (), backoff).await;
            if backoff.maybe_executed() {
                self.record_uncertain(&keys);
            }
            let mut response = match sent? {
                SendOutcome::Response(reply) => reply,
                SendOutcome::Relocate => {
                    self.clear_unused_primary(&keys);
                    return Ok(keys);
                }
            };
            let errors = std::mem::take(&mut response.errors);
            if errors.is_empty() {
                self.record_locks(&keys, response, Timestamp(for_update_ts))?;
                return Ok(Vec::new());
            }
            for error in errors {
                match error.locked {
                    Some(lock) if self.options.wait == LockWait::SkipLocked => {
                        Box::pin(self.skip_locked(lock, &mut keys, backoff)).await?;
                    }
                    _ => Box::pin(self.on_error(error, start_ts, Timestamp(for_update_ts), backoff)).await?,
                }
            }
            if keys.is_empty() {
                return Ok(Vec::new());
            }
        }
    }

    /// Drops a locked key from the request, unless the lock's owner has finished or expired.
    async fn skip_locked(&self, lock: LockInfo, keys: &mut Vec<Bytes>, backoff: &mut Backoff) -> Result<()> {
        let key = lock.key.clone();
        let now = self.txn.for_update_ts();
        // A prewrite lock may be left over from a transaction that has already committed.
        let locks = flatten_shared_locks(vec![lock]);
        let is_live = |l: &LockInfo| {
            l.lock_type() == Op::PessimisticLock && ttl_ms_left(l.lock_version, l.lock_ttl, now) > 0
        };
        if !locks.iter().any(is_live) {
            let resolution = self.txn.core().resolver.resolve(locks, Timestamp::ZERO, backoff).await?;
            if !resolution.wait {
                return Ok(());
            }
        }
        self.clear_unused_primary(std::slice::from_ref(&key));
        keys.retain(|other| *other != key);
        self.skipped.lock().insert(key);
        Ok(())
    }

    /// Clears the primary if it was chosen from `keys`, which were not locked, and no lock refers to it yet.
    fn clear_unused_primary(&self, keys: &[Bytes]) {
        self.txn.with_state(|state| {
            if state.locked.is_empty() && state.primary.as_ref().is_some_and(|primary| keys.contains(primary))
            {
                state.primary = None;
            }
        });
    }

    /// Returns whether `lock_only_if_exists` applies. It needs a single key; otherwise an absent key could be
    /// the primary of the other locks.
    fn only_existing(&self, keys: &[Bytes]) -> bool {
        self.options.only_existing && self.options.return_values && keys.len() == 1
    }

    fn request(&self, keys: &[Bytes], start_ts: Timestamp, is_first_lock: bool) -> PessimisticLockRequest {
        let for_update_ts = self.txn.for_update_ts();
        let primary =
            self.txn.with_state(|state| state.primary.get_or_insert_with(|| keys[0].clone()).clone());
        let op = if self.options.shared { Op::SharedPessimisticLock } else { Op::PessimisticLock };
        let mutation = |key: &Bytes| Mutation { op: op as i32, key: key.clone(), ..Default::default() };
        let wait_ms = match self.deadline {
            None => -1,
            Some(deadline) => (deadline.saturating_duration_since(Instant::now()).as_millis() as i64).max(1),
        };
        PessimisticLockRequest {
            mutations: keys.iter().map(mutation).collect(),
            primary_lock: primary,
            start_version: start_ts.0,
            lock_ttl: self.txn.elapsed_ms() + LOCK_TTL_MS,
            for_update_ts: for_update_ts.0,
            is_first_lock,
            wait_timeout: wait_ms,
            return_values: self.options.return_values,
            check_existence: true,
            lock_only_if_exists: self.only_existing(keys),
            min_commit_ts: for_update_ts.0 + 1,
            ..Default::default()
        }
    }

    /// Records the locked keys and the values that the store returned.
    fn record_locks(
        &self,
        keys: &[Bytes],
        response: PessimisticLockResponse,
        locked_at: Timestamp,
    ) -> Result<()> {
        let with_values = self.options.return_values;
        if response.not_founds.len() != keys.len() || (with_values && response.values.len() != keys.len()) {
            return Err(Error::Protocol("wrong number of values for locked keys".to_owned()));
        }
        let mut values = response.values.into_iter();
        self.txn.with_state(|state| {
            for (key, not_found) in keys.iter().zip(response.not_founds) {
                let value = values.next().filter(|_| with_values && !not_found);
                // A key that is locked again to fetch its value keeps its original lock timestamp.
                let existing = state.locked.get(key).filter(|lock| !lock.uncertain);
                if not_found && existing.is_none() && self.only_existing(keys) {
                    continue;
                }
                let locked_at = existing.map_or(locked_at, |lock| lock.locked_at.min(locked_at));
                let locked_in = existing.map_or(state.attempt, |lock| lock.attempts.0);
                let shared = state.stays_shared(key, self.options.shared);
                let lock = HeldLock {
                    exists: Some(!not_found),
                    value,
                    value_known: with_values,
                    uncertain: false,
                    shared,
                    locked_at,
                    attempts: (locked_in, state.attempt),
                };
                state.hold_lock(key, lock);
            }
        });
        Ok(())
    }

    /// Records that the keys may be locked, so that a rollback releases them.
    fn record_uncertain(&self, keys: &[Bytes]) {
        self.txn.with_state(|state| {
            for key in keys {
                let shared = self.options.shared;
                let attempts = (state.attempt, state.attempt);
                let uncertain = || HeldLock { uncertain: true, shared, attempts, ..HeldLock::default() };
                state.locked.entry(key.clone()).or_insert_with(uncertain);
            }
        });
    }

    /// Handles a key error by waiting, resolving the lock or refreshing `for_update_ts` so that a retry can
    /// succeed. Otherwise fails.
    async fn on_error(
        &self,
        error: KeyError,
        start_ts: Timestamp,
        requested_ts: Timestamp,
        backoff: &mut Backoff,
    ) -> Result<()> {
        if let Some(lock) = error.locked {
            let resolution =
                self.txn.core().resolver.resolve(vec![lock.clone()], Timestamp::ZERO, backoff).await?;
            if !resolution.wait {
                return Ok(());
            }
            let lock_ts = Timestamp(lock.lock_version);
            return match self.deadline {
                None => Err(Error::LockNoWait { key: lock.key, lock_ts }),
                Some(deadline) if Instant::now() >= deadline => Err(Error::LockWaitTimeout { key: lock.key }),
                // The store has already waited and keeps the queue fair, so retry almost immediately.
                Some(_) => {
                    let mut brief_backoff = Backoff::new(Backoff::WRITE_MS);
                    brief_backoff.wait(BackoffKind::TxnLock, key_is_locked(&lock)).await
                }
            };
        }
        if let Some(conflicting) = &error.conflict {
            if !self.options.refresh_on_conflict {
                return Err(write_conflict_error(conflicting));
            }
            // Another batch of this call may have refreshed it already.
            if self.txn.for_update_ts() <= requested_ts {
                self.txn.refresh_for_update_ts().await?;
            }
            // A 1PC or async commit timestamp may be one greater than the latest allocated timestamp.
            let commit_ts = Timestamp(conflicting.conflict_commit_ts);
            self.txn.with_state(|state| state.for_update_ts = state.for_update_ts.max(commit_ts));
            return Ok(());
        }
        if let Some(deadlock) = error.deadlock {
            return Err(Error::Deadlock { key: deadlock.lock_key, lock_ts: Timestamp(deadlock.lock_ts) });
        }
        if let Some(exists) = error.already_exist {
            return Err(Error::AlreadyExists { key: exists.key });
        }
        let message = if error.abort.is_empty() { error.retryable } else { error.abort };
        Err(Error::Aborted { start_ts, message })
    }
}

/// Sends heartbeats for the primary lock until the commit starts and takes over.
fn spawn_heartbeat(txn: &Transaction, primary: Bytes) -> tokio::task::AbortHandle {
    let start_ts = txn.try_start_ts().unwrap_or_default();
    let heartbeats = keep_alive(txn.core().clone(), start_ts, txn.started(), primary, LOCK_TTL_MS);
    tokio::spawn(heartbeats).abort_handle()
}

/// Extends the primary lock's TTL until the future is dropped. The lock outlives this process by at most
/// `ttl_ms`. It is not an error if the primary is not locked yet.
pub(crate) async fn keep_alive(
    core: Arc<TxnCore>,
    start_ts: Timestamp,
    started: Instant,
    primary: Bytes,
    ttl_ms: u64,
) -> Infallible {
    let interval = Duration::from_millis(ttl_ms / 2);
    let mut delay = interval;
    loop {
        tokio::time::sleep(delay).await;
        // Retry sooner unless the heartbeat succeeds.
        delay = interval / 3;
        let request = TxnHeartBeatRequest {
            primary_lock: primary.clone(),
            start_version: start_ts.0,
            advise_lock_ttl: started.elapsed().as_millis() as u64 + ttl_ms,
            ..Default::default()
        };
        let mut backoff = Backoff::new(Backoff::READ_MS);
        let key = txn_pd_key(&primary);
        match Box::pin(core.cluster.call(&key, &request, |_| (), &mut backoff)).await {
            Ok(response) if response.error.is_none() => delay = interval,
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, %start_ts, "heartbeat of a transaction failed"),
        }
    }
}

/// Releases pessimistic locks. Keys that are not locked are ignored.
pub(crate) async fn release(core: &Arc<TxnCore>, start_ts: Timestamp, keys: Vec<Bytes>) -> Result<()> {
    let mut backoff = Backoff::new(Backoff::WRITE_MS);
    let mut pending = keys;
    while !pending.is_empty() {
        let encode = |key: &Bytes, out: &mut Vec<u8>| codec::encode_bytes(out, key);
        let groups = core.cluster.group_by_region(std::mem::take(&mut pending), encode, &mut backoff).await?;
        for (region, keys) in groups {
            for chunk in keys.chunks(KEYS_MAX) {
                let request = PessimisticRollbackRequest {
                    start_version: start_ts.0,
                    for_update_ts: u64::MAX,
                    keys: chunk.to_vec(),
                    ..Default::default()
                };
                match core.cluster.send(&region, request, |_| (), &mut backoff).await? {
                    SendOutcome::Relocate => pending.extend_from_slice(chunk),
                    SendOutcome::Response(response) => {
                        if let Some(error) = response.errors.first() {
                            return Err(Error::Protocol(format!("releasing locks: {error:?}")));
                        }
                    }
                }
            }
        }
    }
    Ok(())
}
