//! Registry of the table changes without a job record that this server is currently running, such as
//! CREATE TABLE … SELECT.
//!
//! A table records its change and the owning server until the last step is committed, which can fail if the
//! stores are unavailable. A change that names this server but is not registered here has been abandoned, and
//! is treated as if its server had died.

use std::ops::Deref;
use std::sync::Arc;

use dashmap::DashSet;
use rutile_schema::model::TableChange;

/// The table changes running on this server.
#[derive(Default)]
pub struct ActiveChanges(Arc<DashSet<u64>>);

impl ActiveChanges {
    /// Registers a change. Returns `None` if it is already registered.
    pub fn register(&self, change: TableChange) -> Option<ChangeGuard> {
        self.0.insert(change.job).then(|| ChangeGuard { change, registry: Arc::clone(&self.0) })
    }

    /// Returns whether a change of this server is registered.
    pub fn contains(&self, change: &TableChange) -> bool {
        self.0.contains(&change.job)
    }
}

/// Holds a change's registration until dropped.
pub struct ChangeGuard {
    change: TableChange,
    registry: Arc<DashSet<u64>>,
}

impl Deref for ChangeGuard {
    type Target = TableChange;

    fn deref(&self) -> &TableChange {
        &self.change
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        self.registry.remove(&self.change.job);
    }
}
