//! Lets DataFusion operators reserve from a statement's [`MemoryTracker`].

use std::fmt;
use std::sync::Arc;

use datafusion_common::{DataFusionError, Result};
use datafusion_execution::memory_pool::{MemoryLimit, MemoryPool, MemoryReservation};
use rutile_base::MemoryTracker;

#[derive(Debug)]
pub struct StatementPool {
    pub memory: Arc<MemoryTracker>,
    /// Whether the pool serves one sort. Its buffered rows may use at most a third of the statement's quota: merging also
    /// needs their sorted copies and sort keys, which can be larger than the rows, and at that point it is too late to spill.
    pub is_for_sort: bool,
}

impl fmt::Display for StatementPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.memory.fmt(f)
    }
}

impl MemoryPool for StatementPool {
    fn name(&self) -> &str {
        "statement"
    }

    fn grow(&self, _: &MemoryReservation, additional: usize) {
        self.memory.force_grow(additional);
    }

    fn shrink(&self, _: &MemoryReservation, shrink: usize) {
        self.memory.shrink(shrink);
    }

    fn try_grow(&self, reservation: &MemoryReservation, additional: usize) -> Result<()> {
        let quota = self.memory.quota_bytes();
        let is_buffering = self.is_for_sort && reservation.consumer().can_spill();
        // Operators use all the memory they can get before spilling, so leave headroom for computing their input.
        let fits = self.memory.used_bytes().saturating_add(additional) <= quota - quota / 4
            && !(is_buffering && reservation.size().saturating_add(additional) > quota / 3);
        match fits && self.memory.grow(additional).is_ok() {
            true => Ok(()),
            // Operators that can spill match on this error variant.
            false => Err(DataFusionError::ResourcesExhausted(self.to_string())),
        }
    }

    fn reserved(&self) -> usize {
        self.memory.used_bytes()
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(self.memory.quota_bytes())
    }
}
