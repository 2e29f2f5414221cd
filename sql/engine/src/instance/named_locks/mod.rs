//! The cluster-wide locks behind `GET_LOCK()`.
//!
//! Each lock is a replicated record: a `queue` of sessions, the first of which is the holder. Queues are
//! changed by short optimistic transactions, so a lock survives any store failure and no transaction stays
//! open. An entry is valid as long as its server is [registered](rutile_cluster::liveness).
//!
//! Removing the first entry hands the lock to the next one. A waiter on the same server is woken; others
//! poll.

mod queue;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use rutile_client::{ScanOptions, TxnOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use tokio::sync::{Mutex, Notify};

use self::queue::QueueEntry;
use super::connection::ConnectionHandle;
use rutile_catalog::Catalog;
use rutile_catalog::service::leased_locks::LeasedLock;
use rutile_cluster::records;
use rutile_error::{Error, Result};

/// Number of latches that serialize this server's changes to a queue.
const LATCHES: usize = 64;
/// Time limit for retrying a change to a queue after conflicts with other servers.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const CONFLICT_BACKOFF_MS_MAX: u64 = 8;
/// Bounds of the polling interval of the first waiter. The interval grows with the time waited.
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(20);
/// Interval between a waiter's checks for deadlocks and void entries. No waiter sleeps longer.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a failed release is retried.
const RELEASE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The named locks of one SQL server.
pub struct NamedLockManager {
    catalog: Arc<Catalog>,
    /// The signals that wake this server's waiters, by ticket.
    waiters: DashMap<u64, Arc<Notify>>,
    latches: [Mutex<()>; LATCHES],
}

/// A session's request for a lock.
pub struct LockRequest<'a> {
    pub name: &'a str,
    pub connection: &'a Arc<ConnectionHandle>,
    /// The name and [`NamedLock::ticket`] of each lock that the session holds. It is called only before a
    /// wait.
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
    _lease: LeasedLock,
    name: String,
    ticket: u64,
    /// Whether the entry may be stored.
    is_queued: bool,
}

impl NamedLockManager {
    /// Creates the manager.
    pub fn new(catalog: Arc<Catalog>) -> Arc<NamedLockManager> {
        let latches = std::array::from_fn(|_| Mutex::new(()));
        Arc::new(NamedLockManager { catalog, waiters: DashMap::new(), latches })
    }

    /// Acquires a lock that the session does not hold yet. Waiters are served in order.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn acquire(self: &Arc<Self>, request: &LockRequest<'_>) -> Result<Acquisition<NamedLock>> {
        let ticket = self.catalog.client().timestamp().await?.0;
        let wake = Arc::clone(&self.waiters.entry(ticket).or_default());
        let server = self.catalog.membership().server_id();
        let mut entry = QueueEntry { ticket, server, connection: request.connection.id, holds: Vec::new() };
        let mut lock = NamedLock {
            manager: Arc::clone(self),
            _lease: request.connection.leased_locks.add(&self.catalog),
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
        let queue = self.update(request.name, enqueue).await?;
        if queue.iter().all(|other| other.ticket != ticket) {
            lock.is_queued = false;
            return Ok(Acquisition::TimedOut);
        }
        match self.wait(request, &entry, &wake, queue).await? {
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
        entry: &QueueEntry,
        wake: &Notify,
        mut queue: Vec<QueueEntry>,
    ) -> Result<Option<Acquisition<NamedLock>>> {
        let client = self.catalog.client();
        let started = Instant::now();
        let mut next_check = started;
        loop {
            let position = match queue.iter().position(|other| other.ticket == entry.ticket) {
                Some(0) => {
                    return request.connection.leased_locks.confirm(&self.catalog).await.map(|()| None);
                }
                Some(position) => position as u32,
                None => {
                    let reason = "the other servers have taken this server for dead".to_owned();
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
                if queue::remove_void(&mut vec![queue[0].clone()], &self.catalog).await? {
                    queue = self.update(request.name, |_| false).await?;
                    continue;
                }
                let snapshot = client.snapshot(client.timestamp().await?);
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
        queue::remove_void(&mut queue, &self.catalog).await?;
        Ok(queue.first().map(|entry| entry.connection))
    }

    /// Deletes what dead servers have left behind.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable.
    pub async fn delete_expired(&self) -> Result<()> {
        let ts = self.catalog.client().timestamp().await?;
        let snapshot = self.catalog.client().snapshot(ts);
        let prefix = queue::prefix();
        for pair in snapshot.scan(KeyRange::prefix(&prefix), ScanOptions::default()).collect().await? {
            self.update(&String::from_utf8_lossy(&pair.key[prefix.len()..]), |_| false).await?;
        }
        Ok(())
    }

    /// Removes the void entries of a queue, applies `change` and returns the new queue. `change` returns
    /// whether the queue must be written, and may run several times.
    async fn update(
        &self,
        name: &str,
        mut change: impl FnMut(&mut Vec<QueueEntry>) -> bool,
    ) -> Result<Vec<QueueEntry>> {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let _latch = self.latches[hasher.finish() as usize % LATCHES].lock().await;
        let client = self.catalog.client();
        let key = queue::key(name);
        let started = Instant::now();
        loop {
            let txn =
                client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
            let ts = txn.start_ts().await?;
            let snapshot = client.snapshot(ts);
            let mut queue = queue::read(&snapshot, name).await?;
            let has_void_entries = queue::remove_void(&mut queue, &self.catalog).await?;
            if !change(&mut queue) && !has_void_entries {
                return Ok(queue);
            }
            if queue.is_empty() {
                txn.delete(key.clone())?
            } else {
                txn.put(key.clone(), records::encode(&queue)?)?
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

    /// Removes an entry and wakes the next waiters. It writes the queue even if the entry is missing, so that
    /// an insertion whose result was undetermined cannot succeed later.
    async fn dequeue(&self, name: &str, ticket: u64) -> Result<()> {
        let remove = |queue: &mut Vec<QueueEntry>| {
            queue.retain(|entry| entry.ticket != ticket);
            true
        };
        let queue = self.update(name, remove).await?;
        // The second entry is woken too, because it must now poll more often.
        let waiters = queue.iter().take(2).filter_map(|entry| self.waiters.get(&entry.ticket));
        waiters.for_each(|wake| wake.notify_one());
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

    /// Releases the lock. If the cluster is unavailable, the release is retried in the background.
    pub async fn release(mut self) {
        self.is_queued = self.manager.dequeue(&self.name, self.ticket).await.is_err();
    }
}

impl Drop for NamedLock {
    fn drop(&mut self) {
        self.manager.waiters.remove(&self.ticket);
        if !self.is_queued {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let manager = Arc::clone(&self.manager);
        let name = std::mem::take(&mut self.name);
        let ticket = self.ticket;
        runtime.spawn(async move {
            while let Err(error) = manager.dequeue(&name, ticket).await {
                tracing::debug!(%error, "failed to release a named lock; retrying");
                tokio::time::sleep(RELEASE_RETRY_DELAY).await;
            }
        });
    }
}
