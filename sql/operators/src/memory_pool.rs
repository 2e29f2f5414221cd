//! Lets DataFusion operators reserve from a statement's [`MemoryTracker`].

use std::fmt;
use std::sync::Arc;

use datafusion_common::{DataFusionError, Result};
use datafusion_execution::memory_pool::{MemoryLimit, MemoryPool, MemoryReservation};
use rutile_base::MemoryTracker;

/// Returns the memory with which each buffer of a statement must be able to work, whatever the others hold.
#[must_use]
pub fn working_bytes(memory: &MemoryTracker) -> usize {
    memory.share_bytes_min().min(memory.quota_bytes() / 16)
}

/// Returns whether a buffer of `held_bytes` may grow by `additional_bytes`, or should spill instead.
///
/// The first operator to fill its buffer may take all that it can get, and keeps it while it returns its
/// rows. The last quarter of the quota is therefore left for the [`working_bytes`] of the others, and for
/// what cannot spill.
#[must_use]
pub fn may_buffer(memory: &MemoryTracker, held_bytes: usize, additional_bytes: usize) -> bool {
    let quota = memory.quota_bytes();
    held_bytes.saturating_add(additional_bytes) <= working_bytes(memory)
        || memory.used_bytes().saturating_add(additional_bytes) <= quota - quota / 4
}

#[derive(Debug)]
pub struct StatementPool {
    pub memory: Arc<MemoryTracker>,
    /// Whether the pool serves one sort. Its buffered rows may use at most a third of the statement's quota:
    /// merging also needs their sorted copies and sort keys, which can be larger than the rows, and at that
    /// point it is too late to spill.
    pub is_for_sort: bool,
}

impl StatementPool {
    /// Returns whether an operator should spill to make room for other statements. An operator that has just
    /// spilled holds less than the minimum share, so it can always continue.
    fn exceeds_share(&self, reservation: &MemoryReservation, additional: usize) -> bool {
        if !reservation.consumer().can_spill() || reservation.size() < self.memory.share_bytes_min() {
            return false;
        }
        let share = self.memory.share_bytes();
        let divisor = if self.is_for_sort { 3 } else { 2 };
        share < self.memory.quota_bytes() && reservation.size().saturating_add(additional) > share / divisor
    }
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
        // A sort's buffers may have taken all that they can get by the time that its merge needs more. The
        // merge cannot spill, so it gets half of the last quarter.
        let is_merging = self.is_for_sort && !is_buffering;
        let fits_merge =
            is_merging && self.memory.used_bytes().saturating_add(additional) <= quota - quota / 8;
        let fits = (fits_merge || may_buffer(&self.memory, reservation.size(), additional))
            && !(is_buffering && reservation.size().saturating_add(additional) > quota / 3)
            && !self.exceeds_share(reservation, additional);
        if fits && self.memory.grow(additional).is_ok() {
            Ok(())
        } else {
            // Operators that can spill match on this error variant.
            Err(DataFusionError::ResourcesExhausted(self.to_string()))
        }
    }

    fn reserved(&self) -> usize {
        self.memory.used_bytes()
    }

    fn memory_limit(&self) -> MemoryLimit {
        MemoryLimit::Finite(self.memory.quota_bytes())
    }
}

#[cfg(test)]
mod tests {
    use datafusion_execution::memory_pool::MemoryConsumer;
    use rutile_base::MemoryBudget;

    use super::*;

    #[test]
    fn operator_spills_at_its_share_of_a_contended_budget() {
        let budget = MemoryBudget::new(512 << 20);
        let memory = Arc::new(MemoryTracker::with_budget(&budget, 256 << 20));
        let other = memory.sibling(usize::MAX);
        let pool: Arc<dyn MemoryPool> = Arc::new(StatementPool { memory, is_for_sort: false });
        let groups = MemoryConsumer::new("groups").with_can_spill(true).register(&pool);
        groups.try_grow(100 << 20).unwrap();
        groups.try_grow(50 << 20).unwrap();

        other.force_grow(300 << 20);
        assert!(matches!(groups.try_grow(1), Err(DataFusionError::ResourcesExhausted(_))));
        groups.free();
        groups.try_grow(50 << 20).unwrap();
    }

    #[test]
    fn merge_of_a_sort_can_grow_after_its_buffers_are_full() {
        let memory = Arc::new(MemoryTracker::with_quota(64 << 20));
        memory.force_grow(20 << 20);
        let pool: Arc<dyn MemoryPool> = Arc::new(StatementPool { memory, is_for_sort: true });
        let merge = MemoryConsumer::new("merge").register(&pool);
        let output = MemoryConsumer::new("output").with_can_spill(true).register(&pool);
        merge.try_grow(8 << 20).unwrap();
        output.try_grow(20 << 20).unwrap();
        assert!(output.try_grow(1).is_err());
        merge.try_grow(8 << 20).unwrap();
        assert!(merge.try_grow(1).is_err());
    }

    #[test]
    fn operator_gets_working_memory_above_one_that_is_full() {
        let memory = Arc::new(MemoryTracker::with_quota(64 << 20));
        let pool: Arc<dyn MemoryPool> = Arc::new(StatementPool { memory, is_for_sort: false });
        let [lower, upper] =
            ["lower", "upper"].map(|name| MemoryConsumer::new(name).with_can_spill(true).register(&pool));
        lower.try_grow(48 << 20).unwrap();
        assert!(lower.try_grow(1).is_err());
        upper.try_grow(4 << 20).unwrap();
        assert!(upper.try_grow(1).is_err());
    }
}
