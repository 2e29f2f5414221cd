//! Cluster-wide metadata locks, with MySQL's modes, queue priorities and deadlock victims (MySQL manual,
//! "Metadata Locking").
//!
//! **Invariant:** two conflicting locks are never held at once by servers that are both in the
//! registry of SQL servers.
//!
//! Every server has a lock table. A *weak* lock, which is all that an ordinary statement takes, is granted
//! from that table alone. A *strong* lock takes a round through the registry:
//!
//! 1. The requester writes a *claim* into its entry.
//! 2. Every server reads the registry, and grants no conflicting lock from then on. It writes an
//!    acknowledgement into its own entry, together with the conflicting locks and claims that it has.
//! 3. The lock is granted once one read of the registry shows the claim, an acknowledgement from every other
//!    server, and no conflict. On a conflict the claim becomes a *pending* request, which holds up requests
//!    of lower priority, and is made again later.
//!
//! A server that joins writes its entry before it reads the registry, so it either sees a claim or is waited
//! for. It loads the catalog between reading the registry and acting on it, so the next holder of a lock sees
//! what the previous holder has changed. Entries hold states, not events, and notifications only prompt a
//! read, so messages may be lost, repeated or late. The locks of a dead or stalled server end when the others
//! delete its entry; nothing that it began before then commits (see `rutile_catalog::service::commit_gate`).
//!
//! A server that sees no other server only notes in its entry that it is alone, and then needs no writes for
//! its locks. A server that joins grants nothing until that entry lists them again.
//!
//! The entries also hold all waits, so each server finds the cluster's deadlocks by itself, and aborts its
//! own victims. Prepared XA transactions and multi-step schema changes need no server: their catalog records
//! are their locks.

mod published;
mod queue;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use rutile_base::stage::ExecutionStage;
use rutile_client::Client;
use rutile_error::{Error, Result};
use rutile_schema::model::lock::{LockKey, LockMode, LockRequest};
use rutile_schema::model::{InfoSchema, TableChange};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub use self::published::{Audience, ClusterView, RegisteredServer, ServerLocks};
use self::queue::{Goal, HeldLock, Holder, Progress, Queue, Step, Waiter};
use crate::schema_use::TouchedTables;

/// Interval at which a waiter checks that its server still reads the registry.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a read of the registry after which waits fail.
const OUTAGE_WAIT_MAX: Duration = Duration::from_secs(50);

/// The metadata locks of one server.
pub struct LockManager {
    client: Client,
    queue: RwLock<Queue>,
    next_owner: AtomicU64,
    /// Notified when the registry entry is due to be written.
    outdated: Notify,
    /// Notified when the registry is due to be read.
    has_news: Notify,
    /// When the last view took effect.
    viewed_at: watch::Sender<Instant>,
}

/// A row of `performance_schema.metadata_locks`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedLock {
    pub connection: u64,
    pub request: LockRequest,
    pub is_granted: bool,
}

impl LockManager {
    /// Creates the manager. `may_be_alone` requires that a restart ends the server's entry at once, because
    /// the successor would otherwise wait for it before it runs any statement.
    pub fn new(client: Client, server: u64, may_be_alone: bool) -> Arc<LockManager> {
        Arc::new(LockManager {
            client,
            queue: RwLock::new(Queue::new(server, may_be_alone)),
            next_owner: AtomicU64::new(0),
            outdated: Notify::new(),
            has_news: Notify::new(),
            viewed_at: watch::Sender::new(Instant::now()),
        })
    }

    /// Creates the owner of a connection's locks. Background work passes 0.
    pub fn new_owner(self: &Arc<Self>, connection: u64) -> Arc<LockOwner> {
        let id = self.next_owner.fetch_add(1, Ordering::Relaxed);
        let holder = Arc::new(Holder { id, connection, locks: Mutex::default() });
        self.queue.write().register(Arc::clone(&holder));
        Arc::new(LockOwner { manager: Arc::clone(self), holder, next_set: AtomicU64::new(0) })
    }

    /// Returns the locks that this server's sessions hold or wait for.
    pub fn list(&self) -> Vec<ListedLock> {
        self.queue.read().list()
    }

    /// Returns whether a session on any server holds or requests `LOCK TABLES … WRITE` on the key.
    pub fn is_write_locked(&self, key: &LockKey) -> bool {
        self.queue.read().table().strong(key).iter().any(|entry| entry.mode == LockMode::SharedNoReadWrite)
    }

    /// Changes the queue and advances it. A change that concerns no other server is written with the next
    /// change that does, or at the next poll.
    fn update<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.queue.write();
        let before = queue.published();
        let sequence = queue.sequence();
        let result = change(&mut queue);
        queue.advance(Instant::now());
        if !queue.published().audience(&before).is_empty() {
            self.outdated.notify_one();
        } else if queue.sequence() != sequence {
            self.has_news.notify_one();
        }
        result
    }

    /// Returns the state for this server's registry entry.
    pub fn published(&self) -> ServerLocks {
        self.queue.read().published()
    }

    /// Returns the signal for the task that writes the registry entry.
    pub fn outdated(&self) -> &Notify {
        &self.outdated
    }

    /// Returns the signal for the task that reads the registry.
    pub fn has_news(&self) -> &Notify {
        &self.has_news
    }

    /// Returns the number for [`ClusterView::sequence`].
    pub fn sequence(&self) -> u64 {
        self.queue.read().sequence()
    }

    /// Returns whether a strong request of this server has not been granted.
    pub fn has_strong_request(&self) -> bool {
        self.queue.read().has_strong_request()
    }

    /// Acts on a read of the registry. The catalog must have been loaded since that read.
    pub fn set_view(&self, view: ClusterView) {
        self.update(|queue| queue.set_view(view));
        self.viewed_at.send_replace(Instant::now());
    }

    /// Returns the time since the last view took effect.
    pub fn view_age(&self) -> Duration {
        self.viewed_at.borrow().elapsed()
    }

    pub fn set_schema(&self, schema: Arc<InfoSchema>) {
        self.update(|queue| queue.set_schema(schema));
    }

    /// Discards all locks, after the other servers have deleted this server's entry.
    pub fn lose_all(&self) {
        self.update(Queue::lose_all);
    }

    /// Waits until every server with a valid lease has acted on this server's current locks and catalog
    /// version.
    pub async fn await_acknowledgement(&self) {
        let mut viewed = self.viewed_at.subscribe();
        let sequence = self.update(Queue::next_sequence);
        while !self.queue.read().is_acknowledged(sequence, |other| other.is_live) {
            viewed.changed().await.expect("the sender outlives the wait");
        }
    }
}

/// A session or a background job. Its locks do not conflict with each other.
pub struct LockOwner {
    manager: Arc<LockManager>,
    holder: Arc<Holder>,
    next_set: AtomicU64,
}

impl LockOwner {
    /// Returns the ID of the owner's connection.
    pub fn connection(&self) -> u64 {
        self.holder.connection
    }

    /// Returns whether the owner holds this lock or a stronger lock.
    pub fn holds(&self, request: &LockRequest) -> bool {
        self.holder.locks.lock().iter().any(|held| held.covers(request))
    }

    /// Returns whether others may be waiting for the owner: it holds a strong lock, or a weak lock that a
    /// strong request waits for.
    pub fn is_awaited(&self) -> bool {
        let queue = self.manager.queue.read();
        let locks = self.holder.locks.lock();
        locks.iter().any(|held| held.request.mode.is_strong() || queue.table().is_contested(&held.request))
    }

    /// Creates an empty set of locks.
    pub fn new_set(self: &Arc<Self>) -> LockSet {
        LockSet { owner: Arc::clone(self), id: self.next_set.fetch_add(1, Ordering::Relaxed) }
    }
}

impl Drop for LockOwner {
    fn drop(&mut self) {
        self.manager.queue.write().unregister(self.holder.id);
    }
}

/// The circumstances of a wait for locks.
pub struct LockWait<'a> {
    pub timeout: Duration,
    pub cancel: &'a CancellationToken,
    /// Receives the state for the process list.
    pub stage: &'a ExecutionStage,
    /// The definitions that the owner's transaction holds, for which schema changes may be waiting.
    pub uses: Option<TouchedTables>,
    /// The schema change on whose behalf the owner waits.
    pub runs: Option<TableChange>,
    pub precedence: Precedence,
}

/// The priority of a waiting request in deadlocks and in the lock queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Precedence {
    /// MySQL's rules for the request's mode apply.
    #[default]
    Normal,
    /// The owner ranks with sessions that only read or write rows as a deadlock victim, because it can
    /// [back off](LockSet::back_off).
    GivesWay,
    /// The request makes no other session fail. Its owner is the victim of any deadlock, and an exclusive
    /// request does not hold up the transactions that it waits for.
    Lowest,
}

/// Locks of one owner that have the same duration, such as the locks of a statement. Dropping the set
/// releases them.
pub struct LockSet {
    owner: Arc<LockOwner>,
    id: u64,
}

impl LockSet {
    /// Returns the owner.
    pub fn owner(&self) -> &Arc<LockOwner> {
        &self.owner
    }

    /// Takes weak locks in the given order, in local memory. Returns false at the first lock that must be
    /// waited for.
    pub fn try_acquire<'a>(&self, requests: impl IntoIterator<Item = &'a LockRequest>) -> bool {
        let queue = self.owner.manager.queue.read();
        let mut requests = requests.into_iter();
        requests
            .all(|request| !request.mode.is_strong() && queue.try_grant(&self.owner.holder, self.id, request))
    }

    /// Takes locks in the given order. The locks that have been granted stay in the set after an error, or if
    /// the future is dropped.
    ///
    /// # Errors
    ///
    /// Returns `LockWaitTimeout`, `QueryInterrupted`, `Deadlock`, `LockLost` if the server lost its lease
    /// meanwhile, or another error if the cluster is unavailable.
    pub async fn acquire(&self, requests: &[LockRequest], wait: LockWait<'_>) -> Result<()> {
        self.acquire_with_optional(requests, &[], wait).await
    }

    /// Like [`LockSet::acquire`], and takes the strong locks `optional` in the same round of
    /// acknowledgements, unless a strong request has to wait. [`LockSet::requests`] tells which of them have
    /// been granted.
    ///
    /// # Errors
    ///
    /// Fails as [`LockSet::acquire`] does.
    pub async fn acquire_with_optional(
        &self,
        requests: &[LockRequest],
        optional: &[LockRequest],
        wait: LockWait<'_>,
    ) -> Result<()> {
        if self.try_acquire(requests) {
            return Ok(());
        }
        let requests =
            requests.iter().chain(optional).map(|request| (request.clone(), Step::Unsent)).collect();
        Box::pin(self.wait(Goal::Locks(requests), optional.len(), wait)).await
    }

    /// Waits for a schema version after `version`, in which `change` denies the owner access to a table.
    ///
    /// # Errors
    ///
    /// Fails as [`LockSet::acquire`] does.
    pub async fn await_step(&self, change: TableChange, version: i64, wait: LockWait<'_>) -> Result<()> {
        Box::pin(self.wait(Goal::NextStep(change.into(), version), 0, wait)).await
    }

    async fn wait(&self, goal: Goal, optional_count: usize, wait: LockWait<'_>) -> Result<()> {
        /// Withdraws the requests that have not been granted.
        struct Withdrawal<'a>(&'a LockSet);
        impl Drop for Withdrawal<'_> {
            fn drop(&mut self) {
                let LockSet { owner, id } = self.0;
                owner.manager.update(|queue| queue.dequeue(owner.holder.id, *id));
            }
        }

        let LockWait { timeout, cancel, stage, uses, runs, precedence } = wait;
        let manager = &self.owner.manager;
        let waiting = async {
            let since = manager.client.timestamp().await?.0;
            let (sender, mut progress) = watch::channel(Progress::Announcing);
            let holder = Arc::clone(&self.owner.holder);
            let runs = runs.map(Into::into);
            let waiter = Waiter {
                holder,
                set: self.id,
                goal,
                optional_count,
                since,
                advanced_at: 0,
                precedence,
                runs,
                uses,
                sequence: None,
                progress: sender,
            };
            manager.update(|queue| queue.enqueue(waiter));
            let withdrawal = Withdrawal(self);
            let mut shown = None;
            let result = loop {
                let current = *progress.borrow_and_update();
                drop(shown.take());
                match current {
                    Progress::Announcing => shown = Some(stage.enter("Waiting for other SQL servers")),
                    Progress::Queued(state) => shown = Some(stage.enter(state)),
                    Progress::Granted => break Ok(()),
                    Progress::Deadlock => break Err(Error::Deadlock),
                    Progress::Lost => break Err(Error::LockLost),
                }
                if tokio::time::timeout(CONTACT_CHECK_INTERVAL, progress.changed()).await.is_err()
                    && manager.view_age() > OUTAGE_WAIT_MAX
                {
                    return Err(Error::SchemaOutOfDate);
                }
            };
            // The queue has removed the waiter.
            std::mem::forget(withdrawal);
            result
        };
        match cancel.run_until_cancelled(tokio::time::timeout(timeout, waiting)).await {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(Error::LockWaitTimeout),
            None => Err(Error::QueryInterrupted),
        }
    }

    /// Releases all locks of a deadlock victim, and waits until the requests that they held up have had their
    /// turn. A victim that started over at once could overtake these requests by its priority, and meet the
    /// same deadlock again.
    pub async fn back_off(&self) {
        let manager = &self.owner.manager;
        let mut keys = Vec::new();
        self.release(|lock| {
            keys.push(lock.key.clone());
            true
        });
        loop {
            manager.await_acknowledgement().await;
            if !keys.iter().any(|key| manager.queue.read().table().is_claimed(key)) {
                return;
            }
        }
    }

    /// Returns the locks in the set.
    pub fn requests(&self) -> Vec<LockRequest> {
        let locks = self.owner.holder.locks.lock();
        locks.iter().filter(|held| held.set == self.id).map(|held| held.request.clone()).collect()
    }

    /// Returns the number of locks in the set that satisfy `test`.
    pub fn count(&self, test: impl Fn(&LockRequest) -> bool) -> usize {
        self.owner
            .holder
            .locks
            .lock()
            .iter()
            .filter(|held| held.set == self.id && test(&held.request))
            .count()
    }

    /// Returns whether the owner has no other locks.
    pub fn is_alone(&self) -> bool {
        self.owner.holder.locks.lock().iter().all(|held| held.set == self.id)
    }

    /// Returns whether a strong request waits for a lock in the set.
    pub fn is_contested(&self) -> bool {
        let queue = self.owner.manager.queue.read();
        self.count(|request| queue.table().is_contested(request)) > 0
    }

    /// Moves the locks on tables to another set of the same owner.
    pub fn move_table_locks(&self, to: &LockSet) {
        let mut locks = self.owner.holder.locks.lock();
        let mut index = 0;
        while let Some(HeldLock { request, set, .. }) = locks.get(index) {
            if *set == self.id && matches!(request.key, LockKey::Table(_)) {
                if locks.iter().any(|held| held.set == to.id && held.covers(request)) {
                    locks.remove(index);
                    continue;
                }
                locks[index].set = to.id;
            }
            index += 1;
        }
    }

    /// Releases the locks for which `is_released` returns true. It sees them in the order in which they were
    /// granted.
    pub fn release(&self, mut is_released: impl FnMut(&LockRequest) -> bool) {
        let manager = &self.owner.manager;
        let mut concerns_others = false;
        {
            let queue = manager.queue.read();
            self.owner.holder.locks.lock().retain(|held| {
                let goes = held.set == self.id && is_released(&held.request);
                concerns_others |=
                    goes && (held.request.mode.is_strong() || queue.table().is_contested(&held.request));
                !goes
            });
        }
        if concerns_others {
            manager.update(|_| ());
        }
    }
}

impl Drop for LockSet {
    fn drop(&mut self) {
        self.release(|_| true);
    }
}
