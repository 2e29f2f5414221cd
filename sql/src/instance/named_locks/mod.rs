//! The cluster-wide locks behind `GET_LOCK()`.
//!
//! Each lock is a replicated record: a `queue` of sessions, the first of which is the holder. Queues are changed
//! by short optimistic transactions, so a lock survives any store failure and no transaction stays open. An
//! entry is valid as long as the `lease` of its server.
//!
//! Removing the first entry hands the lock to the next one. A waiter on the same server is woken; others poll.

mod lease;
mod queue;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rutile_client::{KeyRange, ScanOptions, Timestamp, TxnOptions};
use tokio::sync::{Mutex, Notify};

use self::lease::{Lease, LeaseId};
use self::queue::QueueEntry;
use super::connection::ConnectionHandle;
use rutile_catalog::{Catalog, meta};
use rutile_error::{Error, Result};

/// Number of latches that serialize this server's changes to a queue.
const LATCHES: usize = 64;
/// Time limit for retrying a change to a queue after conflicts with other servers.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const CONFLICT_BACKOFF_MS_MAX: u64 = 8;
/// Bounds of the polling interval of the first waiter. The interval grows with the time waited.
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(20);
/// Interval between a waiter's checks for deadlocks and expired entries. No waiter sleeps longer.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a failed release is retried.
const RELEASE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The named locks of one SQL server.
pub struct NamedLockManager {
    catalog: Arc<Catalog>,
    lease: Mutex<Option<Arc<Lease>>>,
    latches: [Mutex<()>; LATCHES],
}

/// A session's request for a lock.
pub struct LockRequest<'a> {
    pub name: &'a str,
    pub connection: &'a Arc<ConnectionHandle>,
    /// The name and [`NamedLock::ticket`] of each lock that the session holds. It is called only before a wait.
    pub holds: &'a (dyn Fn() -> Vec<(String, u64)> + Sync),
    /// The end of the wait, or `None` to wait forever.
    pub deadline: Option<Instant>,
    pub killed: &'a AtomicBool,
}

/// The result of a request for a lock.
pub enum Acquisition<T> {
    Granted(T),
    TimedOut,
    Killed,
    Deadlock,
}

/// An entry in a lock's queue. Dropping it removes the entry in the background.
pub struct NamedLock {
    manager: Arc<NamedLockManager>,
    lease: Arc<Lease>,
    name: String,
    ticket: u64,
    /// Whether the entry may be stored.
    is_queued: bool,
}

impl NamedLockManager {
    /// Creates the manager. It takes a lease when the first lock is requested.
    pub fn new(catalog: Arc<Catalog>) -> Arc<NamedLockManager> {
        let latches = std::array::from_fn(|_| Mutex::new(()));
        Arc::new(NamedLockManager { catalog, lease: Mutex::new(None), latches })
    }

    async fn lease(&self) -> Result<Arc<Lease>> {
        let mut current = self.lease.lock().await;
        match current.as_ref().filter(|lease| lease.touch()).cloned() {
            Some(lease) => Ok(lease),
            None => Ok(Arc::clone(current.insert(Lease::start(&self.catalog).await?))),
        }
    }

    /// Returns whether a server of an earlier release, which ignores the queues, may be running.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn has_legacy_peers(&self) -> Result<bool> {
        Ok(self.lease().await?.has_legacy_peers())
    }

    /// Acquires a lock that the session does not hold yet. Waiters are served in order.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn acquire(self: &Arc<Self>, request: &LockRequest<'_>) -> Result<Acquisition<NamedLock>> {
        let lease = self.lease().await?;
        let ticket = self.catalog.client().timestamp().await?.0;
        let wake = lease.join(ticket);
        let mut entry =
            QueueEntry { ticket, lease: lease.id, connection: request.connection.id, holds: Vec::new() };
        let mut lock = NamedLock {
            manager: Arc::clone(self),
            lease,
            name: request.name.to_owned(),
            ticket,
            is_queued: true,
        };
        let enqueue = |queue: &mut Vec<QueueEntry>| {
            if !queue.is_empty() {
                if request.has_timed_out() {
                    return false;
                }
                entry.holds = (request.holds)();
            }
            queue.push(entry.clone());
            true
        };
        let queue = self.update(request.name, Some(&lock.lease), enqueue).await?;
        if queue.iter().all(|other| other.ticket != ticket) {
            lock.is_queued = false;
            return Ok(Acquisition::TimedOut);
        }
        match self.wait(request, &lock.lease, &entry, &wake, queue).await? {
            None => Ok(Acquisition::Granted(lock)),
            Some(refusal) => {
                lock.release().await;
                Ok(refusal)
            }
        }
    }

    /// Waits until `entry` is the first of its queue. Returns the reason if it gives up.
    async fn wait(
        &self,
        request: &LockRequest<'_>,
        lease: &Lease,
        entry: &QueueEntry,
        wake: &Notify,
        mut queue: Vec<QueueEntry>,
    ) -> Result<Option<Acquisition<NamedLock>>> {
        let (client, started) = (self.catalog.client(), Instant::now());
        let mut next_check = started;
        loop {
            let position = match queue.iter().position(|other| other.ticket == entry.ticket) {
                Some(0) if lease.grant(entry.ticket, request.connection) => return Ok(None),
                Some(position @ 1..) if lease.is_valid() => position as u32,
                _ => {
                    let reason = "the lease of this server's named locks has expired".to_owned();
                    return Err(Error::RegionUnavailable { reason });
                }
            };
            if request.killed.load(Ordering::Relaxed) {
                return Ok(Some(Acquisition::Killed));
            }
            if request.has_timed_out() {
                return Ok(Some(Acquisition::TimedOut));
            }
            if Instant::now() >= next_check {
                next_check = Instant::now() + CHECK_INTERVAL;
                let ts = client.timestamp().await?;
                let snapshot = client.snapshot(ts);
                if queue[0].lease != lease.id && queue[0].lease.is_expired(&snapshot, ts).await? {
                    queue = self.update(request.name, Some(lease), |_| false).await?;
                    continue;
                }
                if queue::closes_cycle(&snapshot, request.name, entry).await? {
                    return Ok(Some(Acquisition::Deadlock));
                }
            }
            let interval = (started.elapsed() / 16).clamp(POLL_MIN, POLL_MAX) * position;
            let wake_at = next_check.min(Instant::now() + interval);
            let wake_at = request.deadline.map_or(wake_at, |deadline| deadline.min(wake_at));
            let _ = tokio::time::timeout_at(wake_at.into(), wake.notified()).await;
            queue = queue::read(&client.snapshot(Timestamp::MAX), request.name).await?;
        }
    }

    /// Returns the connection id of a lock's holder.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn holder(&self, name: &str) -> Result<Option<u64>> {
        let ts = self.catalog.client().timestamp().await?;
        let snapshot = self.catalog.client().snapshot(ts);
        let mut queue = queue::read(&snapshot, name).await?;
        queue::remove_expired(&mut queue, &snapshot, ts, None).await?;
        Ok(queue.first().map(|entry| entry.connection))
    }

    /// Deletes what dead servers and idle leases have left behind.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn delete_expired(&self) -> Result<()> {
        let ts = self.catalog.client().timestamp().await?;
        let (snapshot, prefix) = (self.catalog.client().snapshot(ts), queue::prefix());
        for pair in snapshot.scan(KeyRange::prefix(&prefix), ScanOptions::default()).collect().await? {
            self.update(&String::from_utf8_lossy(&pair.key[prefix.len()..]), None, |_| false).await?;
        }
        lease::delete_expired(&self.catalog, &snapshot, ts).await
    }

    /// Removes the expired entries of a queue, applies `change` and returns the new queue. `change` returns
    /// whether the queue must be written, and may run several times.
    async fn update(
        &self,
        name: &str,
        lease: Option<&Lease>,
        mut change: impl FnMut(&mut Vec<QueueEntry>) -> bool,
    ) -> Result<Vec<QueueEntry>> {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let _latch = self.latches[hasher.finish() as usize % LATCHES].lock().await;
        let (client, key, started) = (self.catalog.client(), queue::key(name), Instant::now());
        loop {
            let own: Option<LeaseId> = lease.filter(|lease| lease.is_valid()).map(|lease| lease.id);
            let txn =
                client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
            let ts = txn.start_ts().await?;
            let snapshot = client.snapshot(ts);
            let mut queue = queue::read(&snapshot, name).await?;
            let stored_len = queue.len();
            queue::remove_expired(&mut queue, &snapshot, ts, own).await?;
            let has_expired = queue.len() < stored_len;
            if !change(&mut queue) && !has_expired {
                return Ok(queue);
            }
            match queue.is_empty() {
                true => txn.delete(key.clone())?,
                false => txn.put(key.clone(), meta::encode(&queue)?)?,
            }
            match txn.commit().await {
                Ok(_) => return Ok(queue),
                Err(error)
                    if error.is_retryable_transaction() && started.elapsed() < CONFLICT_RETRY_TIMEOUT =>
                {
                    let backoff_ms = rand::random_range(0..=CONFLICT_BACKOFF_MS_MAX);
                    tokio::time::sleep(Duration::from_millis(backoff_ms)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Removes an entry and wakes the next waiters. It writes the queue even if the entry is missing, so that an
    /// insertion whose result was undetermined cannot succeed later.
    async fn dequeue(&self, name: &str, lease: &Lease, ticket: u64) -> Result<()> {
        let remove = |queue: &mut Vec<QueueEntry>| {
            queue.retain(|entry| entry.ticket != ticket);
            true
        };
        let queue = self.update(name, Some(lease), remove).await?;
        // The second entry is woken too, because it must now poll more often.
        queue.iter().take(2).for_each(|entry| lease.wake(entry.ticket));
        Ok(())
    }
}

impl LockRequest<'_> {
    /// Returns whether the deadline has passed.
    pub fn has_timed_out(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

impl NamedLock {
    /// Returns the id of this acquisition.
    pub fn ticket(&self) -> u64 {
        self.ticket
    }

    /// Returns whether the server's lease has expired, so that others may acquire the lock.
    pub fn is_lost(&self) -> bool {
        !self.lease.is_valid()
    }

    /// Releases the lock. If the cluster is unavailable, the release is retried in the background.
    pub async fn release(mut self) {
        self.lease.leave(self.ticket);
        self.is_queued = self.manager.dequeue(&self.name, &self.lease, self.ticket).await.is_err();
    }
}

impl Drop for NamedLock {
    fn drop(&mut self) {
        self.lease.leave(self.ticket);
        let (true, Ok(runtime)) = (self.is_queued, tokio::runtime::Handle::try_current()) else { return };
        let (manager, lease) = (Arc::clone(&self.manager), Arc::clone(&self.lease));
        let (name, ticket) = (std::mem::take(&mut self.name), self.ticket);
        runtime.spawn(async move {
            while lease.is_valid()
                && let Err(error) = manager.dequeue(&name, &lease, ticket).await
            {
                tracing::debug!(%error, "failed to release a named lock; retrying");
                tokio::time::sleep(RELEASE_RETRY_DELAY).await;
            }
        });
    }
}
