//! The changes of tables that somebody in this server is at.
//!
//! A table names its change and that one's server until the last step is written, which may not be possible when it is due: the stores
//! may be away. What names this server and is not listed here was left behind, and is treated as if its server were gone.

use std::ops::Deref;
use std::sync::Arc;

use dashmap::DashSet;

use crate::model::TableChange;

/// Whether a change has a record, and its number.
type Key = (bool, u64);

fn key(change: &TableChange) -> Key {
    (change.recorded, change.job)
}

/// All of them.
#[derive(Default)]
pub struct Underway(Arc<DashSet<Key>>);

impl Underway {
    /// Lists a change, unless somebody else is at it.
    pub fn take(&self, change: TableChange) -> Option<OwnChange> {
        self.0.insert(key(&change)).then(|| OwnChange { change, all: Arc::clone(&self.0) })
    }

    /// Whether somebody is at a change of this server.
    pub fn has(&self, change: &TableChange) -> bool {
        self.0.contains(&key(change))
    }

    /// How many of them are jobs.
    pub fn jobs(&self) -> usize {
        self.0.iter().filter(|key| key.0).count()
    }
}

/// A change that is listed as long as this lives.
pub struct OwnChange {
    change: TableChange,
    all: Arc<DashSet<Key>>,
}

impl Deref for OwnChange {
    type Target = TableChange;

    fn deref(&self) -> &TableChange {
        &self.change
    }
}

impl Drop for OwnChange {
    fn drop(&mut self) {
        self.all.remove(&key(&self.change));
    }
}
