//! The resources that this process has used.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

static DISK_SYNCS: AtomicU64 = AtomicU64::new(0);
static DISK_SYNC_US: AtomicU64 = AtomicU64::new(0);

/// The resident memory of a process, and its totals since it has started.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ResourceUsage {
    pub memory_bytes: u64,
    pub cpu_ms: u64,
    /// The number of Raft log syncs, and their total time.
    pub disk_syncs: u64,
    pub disk_sync_us: u64,
}

impl ResourceUsage {
    /// Returns the usage of this process.
    #[must_use]
    pub fn current() -> ResourceUsage {
        ResourceUsage {
            memory_bytes: crate::system_memory::resident_bytes() as u64,
            cpu_ms: crate::cpu::process_time().as_millis() as u64,
            disk_syncs: DISK_SYNCS.load(Ordering::Relaxed),
            disk_sync_us: DISK_SYNC_US.load(Ordering::Relaxed),
        }
    }
}

/// Counts a sync of the Raft log.
pub fn add_disk_sync(duration: Duration) {
    DISK_SYNCS.fetch_add(1, Ordering::Relaxed);
    DISK_SYNC_US.fetch_add(duration.as_micros() as u64, Ordering::Relaxed);
}
