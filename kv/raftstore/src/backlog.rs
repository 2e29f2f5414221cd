//! Accounting of the entries that wait to be sent, received or applied. Appends beyond the limit are dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft::eraftpb::Entry;

/// Above this backlog, or less in a small process, appends are dropped; their leaders resend them.
const BYTES_MAX: usize = 64 << 20;
/// A smaller message joins even a full backlog, so that heartbeats, votes and responses are not lost.
const LARGE_MESSAGE_BYTES_MIN: usize = 8 << 10;

/// Total size of the entries or Raft messages in a queue. Cheap to clone.
#[derive(Clone, Default)]
pub struct Backlog(Arc<AtomicUsize>);

/// Counts bytes towards the backlog until it is dropped.
pub struct BacklogGuard {
    backlog: Backlog,
    bytes: usize,
}

impl Backlog {
    /// Adds entries to the backlog.
    pub(crate) fn add(&self, entries: &[Entry]) -> BacklogGuard {
        self.add_bytes(entries.iter().map(|entry| entry.data.len() + entry.context.len()).sum())
    }

    pub fn add_bytes(&self, bytes: usize) -> BacklogGuard {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        BacklogGuard { backlog: self.clone(), bytes }
    }

    /// Adds a Raft message of this size to the backlog. Returns `None` if it must be dropped.
    pub fn admit_message(&self, bytes: usize) -> Option<BacklogGuard> {
        (bytes < LARGE_MESSAGE_BYTES_MIN || !self.is_full()).then(|| self.add_bytes(bytes))
    }

    /// Returns the size of the queued entries.
    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns whether the backlog exceeds its limit.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes() > BYTES_MAX.min(rutile_base::memory::limit_bytes() / 32)
    }
}

impl Drop for BacklogGuard {
    fn drop(&mut self) {
        self.backlog.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
