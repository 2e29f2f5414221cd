//! The locks of a session that last only as long as the server's entry in the registry.
//!
//! Named locks and metadata locks end when the server starts a new [generation](rutile_cluster::liveness).
//! A session that held such a lock in an earlier generation commits nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rutile_client::CommitGate;
use rutile_error::{Error, Result};

use super::Catalog;
use super::commit_gate::SchemaGate;
use crate::meta::replica::ReplicaAccess;

tokio::task_local! {
    /// The locks of the session that the task serves, on which its catalog changes depend.
    static SESSION: Option<(Arc<Catalog>, Arc<LeasedLocks>)>;
}

/// Returns the gate for a catalog change by the current task, if its session or its statement holds locks.
///
/// # Errors
///
/// See [`LeasedLocks::confirm`].
pub(super) async fn session_gate() -> Result<Option<Arc<dyn CommitGate>>> {
    let Some((catalog, locks)) = SESSION.try_with(Clone::clone).ok().flatten() else { return Ok(None) };
    locks.has_changed_catalog.store(true, Ordering::Relaxed);
    let Some(generation) = locks.generation().or(*locks.statement.lock()) else { return Ok(None) };
    catalog.membership.await_recent_renewal().await?;
    if generation != catalog.membership().lease().generation {
        return Err(Error::LockLost);
    }
    Ok(Some(SchemaGate::for_generation(&catalog, generation)))
}

/// Returns what the current task may do to replicated databases, if it serves a session.
pub fn session_replica_access() -> Option<ReplicaAccess> {
    SESSION.try_with(|session| session.as_ref().map(|(_, locks)| locks.replica_access())).ok().flatten()
}

/// Runs `cleanup`, whose catalog changes commit even if the session has lost its locks.
pub async fn unfenced<T>(cleanup: impl Future<Output = T>) -> T {
    SESSION.scope(None, cleanup).await
}

/// Tracks the generation in which one session has taken its named locks and table locks.
#[derive(Debug, Default)]
pub struct LeasedLocks {
    held: Mutex<Option<Held>>,
    /// The generation in which the running statement has taken its metadata locks, if it may change the
    /// catalog.
    statement: Mutex<Option<u64>>,
    /// Whether the session has tried to change the catalog since [`LeasedLocks::take_catalog_change`].
    has_changed_catalog: AtomicBool,
    /// The session's catalog changes depend on this too.
    replica_access: Mutex<ReplicaAccess>,
}

/// Makes the catalog changes of a session depend on its statement's metadata locks, until it is dropped.
pub struct StatementFence(Arc<LeasedLocks>);

impl Drop for StatementFence {
    fn drop(&mut self) {
        *self.0.statement.lock() = None;
    }
}

#[derive(Debug)]
struct Held {
    count: usize,
    /// The generation of the first lock.
    generation: u64,
}

/// Counts one lock in a session's [`LeasedLocks`] until it is dropped. A lock that has been lost counts
/// forever.
pub struct LeasedLock {
    locks: Arc<LeasedLocks>,
    catalog: Arc<Catalog>,
}

impl LeasedLocks {
    /// Adds a lock, before it is requested.
    pub fn add(self: &Arc<Self>, catalog: &Arc<Catalog>) -> LeasedLock {
        let generation = catalog.membership().lease().generation;
        self.held.lock().get_or_insert(Held { count: 0, generation }).count += 1;
        LeasedLock { locks: Arc::clone(self), catalog: Arc::clone(catalog) }
    }

    /// Fences a statement, before it requests its locks. Unlike with [`LeasedLocks::add`], only the statement
    /// fails if they are lost.
    pub fn fence_statement(self: &Arc<Self>, catalog: &Catalog) -> StatementFence {
        *self.statement.lock() = Some(catalog.membership().lease().generation);
        StatementFence(Arc::clone(self))
    }

    /// Like [`LeasedLocks::fence_statement`], unless an enclosing statement is fenced already.
    pub fn fence_outermost(self: &Arc<Self>, catalog: &Catalog) -> Option<StatementFence> {
        let is_fenced = self.statement.lock().is_some();
        (!is_fenced).then(|| self.fence_statement(catalog))
    }

    /// Returns whether the session has tried to change the catalog since the last call.
    pub fn take_catalog_change(&self) -> bool {
        self.has_changed_catalog.swap(false, Ordering::Relaxed)
    }

    /// Returns what the session may do to replicated databases.
    pub fn replica_access(&self) -> ReplicaAccess {
        self.replica_access.lock().clone()
    }

    pub fn set_replica_access(&self, access: ReplicaAccess) {
        *self.replica_access.lock() = access;
    }

    /// Runs the session's `work`, whose catalog changes fail with `LockLost` once the session has lost a
    /// lock.
    pub fn fence<F: Future>(
        self: &Arc<Self>,
        catalog: &Arc<Catalog>,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        SESSION.scope(Some((Arc::clone(catalog), Arc::clone(self))), work)
    }

    /// Returns the generation on which the session depends, if it holds any lock.
    pub fn generation(&self) -> Option<u64> {
        self.held.lock().as_ref().map(|held| held.generation)
    }

    /// Returns whether the server knows that the session has lost a lock.
    pub fn are_lost(&self, catalog: &Catalog) -> bool {
        self.generation().is_some_and(|generation| generation != catalog.membership().lease().generation)
    }

    /// Checks that the session still holds its locks. It waits if the server has not reached the cluster
    /// lately.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if the cluster stays unavailable.
    pub async fn confirm(&self, catalog: &Catalog) -> Result<()> {
        if self.generation().is_some() {
            catalog.membership.await_recent_renewal().await?;
        }
        if self.are_lost(catalog) { Err(Error::LockLost) } else { Ok(()) }
    }
}

impl Drop for LeasedLock {
    fn drop(&mut self) {
        let generation = self.catalog.membership().lease().generation;
        self.locks.held.lock().take_if(|held| {
            held.count -= 1;
            held.count == 0 && held.generation == generation
        });
    }
}
