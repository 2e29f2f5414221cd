//! Registry of the table changes that this server is currently running.
//!
//! A table records its change and the owning server until the last step is committed, which can fail if the
//! stores are unavailable. A change that names this server but is not registered here has been abandoned, and
//! is treated as if its server had died.

use std::ops::Deref;
use std::sync::Arc;

use dashmap::DashSet;
use rutile_schema::model::TableChange;

/// Whether the change has a job record, and its ID.
type ChangeKey = (bool, u64);

fn key(change: &TableChange) -> ChangeKey {
    (change.recorded, change.job)
}

/// The table changes running on this server.
#[derive(Default)]
pub struct ActiveChanges(Arc<DashSet<ChangeKey>>);

impl ActiveChanges {
    /// Registers a change. Returns `None` if it is already registered.
    pub fn register(&self, change: TableChange) -> Option<ChangeGuard> {
        self.0.insert(key(&change)).then(|| ChangeGuard { change, registry: Arc::clone(&self.0) })
    }

    /// Returns whether a change of this server is registered.
    pub fn contains(&self, change: &TableChange) -> bool {
        self.0.contains(&key(change))
    }

    /// Returns the number of registered changes that are DDL jobs.
    pub fn job_count(&self) -> usize {
        self.0.iter().filter(|key| key.0).count()
    }
}

/// Holds a change's registration until dropped.
pub struct ChangeGuard {
    change: TableChange,
    registry: Arc<DashSet<ChangeKey>>,
}

impl Deref for ChangeGuard {
    type Target = TableChange;

    fn deref(&self) -> &TableChange {
        &self.change
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        self.registry.remove(&key(&self.change));
    }
}
