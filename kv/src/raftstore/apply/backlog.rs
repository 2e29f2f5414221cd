//! How much the apply threads of a store have before them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft::eraftpb::Entry;

/// From here on followers take no more entries: their leaders send them again.
const BYTES_MAX: usize = 64 << 20;

/// Bytes of committed entries that wait for a store's apply threads. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Backlog(Arc<AtomicUsize>);

/// Some of them; counted until it is dropped.
pub(crate) struct Queued {
    backlog: Backlog,
    bytes: usize,
}

impl Backlog {
    /// Counts entries.
    pub(crate) fn add(&self, entries: &[Entry]) -> Queued {
        self.add_bytes(entries.iter().map(|entry| entry.data.len() + entry.context.len()).sum())
    }

    pub(crate) fn add_bytes(&self, bytes: usize) -> Queued {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Queued { backlog: self.clone(), bytes }
    }

    /// Whether there is so much that no more should come.
    pub(crate) fn is_full(&self) -> bool {
        self.0.load(Ordering::Relaxed) > BYTES_MAX
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.backlog.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
