//! Memory accounting: buffered rows and large values are charged to a tracker, and through it to a tree of
//! budgets.
//!
//! The process has one [`MemoryBudget`], which may have children, and each statement has a [`MemoryTracker`]
//! with its own quota within a budget. A charge that exceeds any of these limits fails only that statement
//! (error 8175). Whatever can spill does so earlier, at its tracker's *share*. Data that outlives its
//! statement, such as cursor rows, keeps its [`Reservation`].

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use super::Pressure;
use crate::{Error, Result};

/// A consumer of this size is large: it has to share the budget with the other large ones, and may not
/// overdraw it.
const LARGE_BYTES_MIN: usize = 1 << 20;

/// A memory limit that trackers share.
#[derive(Debug)]
pub struct MemoryBudget {
    parent: Option<Arc<MemoryBudget>>,
    counters: Arc<BudgetCounters>,
}

/// The limit and the usage of a budget.
#[derive(Debug)]
struct BudgetCounters {
    limit_bytes: AtomicUsize,
    used_bytes: AtomicUsize,
    /// The number of large trackers, here and in the children, that have asked for their share.
    sharers: AtomicUsize,
}

impl MemoryBudget {
    /// Creates a budget of `limit_bytes` that has no parent.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Arc<MemoryBudget> {
        MemoryBudget::with_parent(None, limit_bytes)
    }

    /// Creates a budget whose charges also count in `parent`.
    #[must_use]
    pub fn child(parent: &Arc<MemoryBudget>, limit_bytes: usize) -> Arc<MemoryBudget> {
        MemoryBudget::with_parent(Some(Arc::clone(parent)), limit_bytes)
    }

    fn with_parent(parent: Option<Arc<MemoryBudget>>, limit_bytes: usize) -> Arc<MemoryBudget> {
        let counters = Arc::new(BudgetCounters {
            limit_bytes: AtomicUsize::new(limit_bytes),
            used_bytes: AtomicUsize::new(0),
            sharers: AtomicUsize::new(0),
        });
        Arc::new(MemoryBudget { parent, counters })
    }

    /// Returns a budget that shares the limit and the usage of `self`, but has another parent. A tracker can
    /// thus be charged to two budgets of which neither contains the other.
    #[must_use]
    pub fn under(&self, parent: &Arc<MemoryBudget>) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { parent: Some(Arc::clone(parent)), counters: Arc::clone(&self.counters) })
    }

    /// Returns the budget for all work of this process, which is half of its memory limit.
    #[must_use]
    pub fn process() -> &'static Arc<MemoryBudget> {
        static PROCESS: LazyLock<Arc<MemoryBudget>> =
            LazyLock::new(|| MemoryBudget::new(super::limit_bytes() / 2));
        &PROCESS
    }

    /// Returns the limit.
    #[must_use]
    pub fn limit_bytes(&self) -> usize {
        self.counters.limit_bytes.load(Ordering::Relaxed)
    }

    /// Changes the limit for future charges.
    pub fn set_limit_bytes(&self, bytes: usize) {
        self.counters.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes currently charged, including those of the children.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.counters.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the part of the limit for what can spill or shrink. The last quarter is for what cannot.
    fn shared_bytes(&self) -> usize {
        self.limit_bytes() / 4 * 3
    }

    /// Charges this budget and its ancestors, or none of them, for a tracker whose new total is
    /// `tracker_bytes`.
    ///
    /// Small consumers may overdraw by an eighth, so that reports which fill a budget do not fail short
    /// transactions.
    fn try_charge(&self, bytes: usize, tracker_bytes: usize) -> bool {
        let limit = self.limit_bytes();
        let is_small = tracker_bytes <= (limit / 1024).min(LARGE_BYTES_MIN);
        let bound = if is_small { limit.saturating_add(limit / 8) } else { limit };
        if try_add(&self.counters.used_bytes, bytes, bound).is_none() {
            return false;
        }
        let is_charged = self.parent.as_ref().is_none_or(|parent| parent.try_charge(bytes, tracker_bytes));
        if !is_charged {
            self.counters.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        is_charged
    }
}

/// Tracks the memory used by one statement. Dropping it returns all charges to the budget.
#[derive(Debug)]
pub struct MemoryTracker {
    budget: Option<Arc<MemoryBudget>>,
    quota_bytes: usize,
    used_bytes: AtomicUsize,
    /// Whether the budgets count this tracker among their sharers.
    is_sharer: AtomicBool,
}

impl Default for MemoryTracker {
    fn default() -> MemoryTracker {
        MemoryTracker::with_quota(usize::MAX)
    }
}

/// Adds `bytes` to a counter and returns the sum, unless that would exceed the limit.
fn try_add(counter: &AtomicUsize, bytes: usize, limit_bytes: usize) -> Option<usize> {
    let sum = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= limit_bytes);
    counter.try_update(Ordering::Relaxed, Ordering::Relaxed, sum).ok().map(|before| before + bytes)
}

impl MemoryTracker {
    fn new(budget: Option<Arc<MemoryBudget>>, quota_bytes: usize) -> MemoryTracker {
        MemoryTracker {
            budget,
            quota_bytes,
            used_bytes: AtomicUsize::new(0),
            is_sharer: AtomicBool::new(false),
        }
    }

    /// Creates a standalone tracker that is not part of a budget.
    #[must_use]
    pub fn with_quota(quota_bytes: usize) -> MemoryTracker {
        MemoryTracker::new(None, quota_bytes)
    }

    /// Creates a tracker that also charges `budget`.
    #[must_use]
    pub fn with_budget(budget: &Arc<MemoryBudget>, quota_bytes: usize) -> MemoryTracker {
        MemoryTracker::new(Some(Arc::clone(budget)), quota_bytes)
    }

    /// Creates a tracker for another statement that shares this tracker's budget.
    #[must_use]
    pub fn sibling(&self, quota_bytes: usize) -> MemoryTracker {
        MemoryTracker::new(self.budget.clone(), quota_bytes)
    }

    /// Returns the tracker's budget and its ancestors.
    fn budgets(&self) -> impl Iterator<Item = &MemoryBudget> {
        std::iter::successors(self.budget.as_deref(), |budget| budget.parent.as_deref())
    }

    /// Charges memory that is about to be allocated.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if the statement quota or a budget would be exceeded.
    pub fn grow(&self, bytes: usize) -> Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let total = try_add(&self.used_bytes, bytes, self.quota_bytes).ok_or(Error::MemoryQuotaExceeded)?;
        if let Some(budget) = &self.budget
            && !budget.try_charge(bytes, total)
        {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(Error::MemoryQuotaExceeded);
        }
        Ok(())
    }

    /// Charges memory that is already allocated, ignoring the limits.
    pub fn force_grow(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        for budget in self.budgets() {
            budget.counters.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Releases previously charged memory.
    pub fn shrink(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let before = self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        for budget in self.budgets() {
            budget.counters.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        if before == bytes {
            self.stop_sharing();
        }
    }

    fn stop_sharing(&self) {
        if self.is_sharer.load(Ordering::Relaxed) && self.is_sharer.swap(false, Ordering::Relaxed) {
            for budget in self.budgets() {
                budget.counters.sharers.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Returns how much this tracker may hold before it should spill. That is its quota, unless the budget
    /// has to be divided among several large consumers or the process is short of memory.
    #[must_use]
    pub fn share_bytes(&self) -> usize {
        self.share_at(super::pressure())
    }

    /// Returns the share that no contention or pressure takes away, so that every operator makes progress.
    #[must_use]
    pub fn share_bytes_min(&self) -> usize {
        let smallest = self.budgets().map(MemoryBudget::limit_bytes).min();
        smallest.map_or(usize::MAX, |limit| (limit / 32).clamp(4 << 20, 64 << 20)).min(self.quota_bytes)
    }

    /// Returns the number of unused bytes in the shared part of the budgets, or 0 if the process is short
    /// of memory. Buffers that only speed work up take a small fraction of it, so that any number of them fit.
    #[must_use]
    pub fn spare_bytes(&self) -> usize {
        if super::pressure() >= Pressure::Spill {
            return 0;
        }
        let spare = |budget: &MemoryBudget| budget.shared_bytes().saturating_sub(budget.used_bytes());
        self.budgets().map(spare).min().unwrap_or(usize::MAX)
    }

    fn share_at(&self, pressure: Pressure) -> usize {
        if pressure >= Pressure::Spill {
            return self.share_bytes_min();
        }
        let used = self.used_bytes();
        if used >= LARGE_BYTES_MIN && !self.is_sharer.swap(true, Ordering::Relaxed) {
            for budget in self.budgets() {
                budget.counters.sharers.fetch_add(1, Ordering::Relaxed);
            }
        }
        let share = |budget: &MemoryBudget| {
            let shared = budget.shared_bytes();
            let left = shared.saturating_sub(budget.used_bytes().saturating_sub(used));
            left.min(shared / budget.counters.sharers.load(Ordering::Relaxed).max(1))
        };
        self.budgets().map(share).fold(self.quota_bytes, usize::min).max(self.share_bytes_min())
    }

    /// Checks that a short-lived allocation fits, without keeping it charged.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if it does not fit.
    pub fn check_available(&self, bytes: usize) -> Result<()> {
        self.grow(bytes)?;
        self.shrink(bytes);
        Ok(())
    }

    /// Returns an empty reservation, which releases its charges when dropped.
    #[must_use]
    pub fn reserve(self: &Arc<Self>) -> Reservation {
        Reservation { memory: Arc::clone(self), bytes: 0 }
    }

    /// Returns the bytes currently charged.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the statement's memory quota.
    #[must_use]
    pub fn quota_bytes(&self) -> usize {
        self.quota_bytes
    }
}

impl Drop for MemoryTracker {
    fn drop(&mut self) {
        self.shrink(self.used_bytes());
        self.stop_sharing();
    }
}

/// A part of a tracker's memory that is released on drop.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<MemoryTracker>,
    bytes: usize,
}

impl Reservation {
    /// Returns an empty reservation that counts against no limit, for work that must not fail.
    #[must_use]
    pub fn unlimited() -> Reservation {
        Arc::new(MemoryTracker::default()).reserve()
    }

    /// Returns an empty reservation that belongs to no statement, and is limited only by the budget of the
    /// process.
    #[must_use]
    pub fn in_process() -> Reservation {
        Arc::new(MemoryTracker::with_budget(MemoryBudget::process(), usize::MAX)).reserve()
    }

    /// Grows the reservation by `bytes`.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if the statement quota or a budget would be exceeded.
    pub fn grow(&mut self, bytes: usize) -> Result<()> {
        self.memory.grow(bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Grows or shrinks the reservation to `bytes`.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if growing would exceed a limit.
    pub fn resize(&mut self, bytes: usize) -> Result<()> {
        match bytes.checked_sub(self.bytes) {
            Some(additional) => self.grow(additional),
            None => {
                self.memory.shrink(self.bytes - bytes);
                self.bytes = bytes;
                Ok(())
            }
        }
    }

    /// Like [`Reservation::resize`], but ignores the limits. For memory that is already allocated.
    pub fn force_resize(&mut self, bytes: usize) {
        self.memory.force_grow(bytes.saturating_sub(self.bytes));
        self.memory.shrink(self.bytes.saturating_sub(bytes));
        self.bytes = bytes;
    }

    /// Like [`Reservation::force_resize`], for an owner that can spill. Returns false if it should spill now,
    /// and then resize the reservation to what is left. That is never asked of less than 1 MiB.
    pub fn resize_or_spill(&mut self, bytes: usize) -> bool {
        self.force_resize(bytes);
        // The last condition prevents tiny runs while something else fills the tracker.
        bytes < LARGE_BYTES_MIN
            || self.memory.used_bytes() <= self.memory.share_bytes()
            || bytes < self.memory.share_bytes_min() / 4
    }

    /// Returns the size of the reservation.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.shrink(self.bytes);
    }
}

impl fmt::Display for MemoryTracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} bytes", self.used_bytes(), self.quota_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_statement_quota_and_server_budget() {
        let budget = MemoryBudget::new(100);
        let a = Arc::new(MemoryTracker::with_budget(&budget, 80));
        let b = Arc::new(MemoryTracker::with_budget(&budget, 80));
        assert_eq!(a.grow(81), Err(Error::MemoryQuotaExceeded));
        a.grow(60).unwrap();
        let mut rows = b.reserve();
        assert_eq!(rows.grow(41), Err(Error::MemoryQuotaExceeded));
        assert_eq!((b.used_bytes(), budget.used_bytes()), (0, 60));
        rows.grow(40).unwrap();
        rows.resize(10).unwrap();
        assert_eq!(budget.used_bytes(), 70);
        drop(a);
        assert_eq!(budget.used_bytes(), 10);
        // A reservation that outlives its statement stays charged.
        drop(b);
        assert_eq!(budget.used_bytes(), 10);
        rows.force_resize(200);
        assert_eq!(budget.used_bytes(), 200);
        drop(rows);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn child_budget_is_charged_with_its_parent_or_not_at_all() {
        let parent = MemoryBudget::new(100);
        let child = MemoryBudget::child(&parent, 80);
        let outside = MemoryTracker::with_budget(&parent, usize::MAX);
        let inside = MemoryTracker::with_budget(&child, usize::MAX);
        assert_eq!(inside.grow(81), Err(Error::MemoryQuotaExceeded));
        outside.grow(50).unwrap();
        inside.grow(30).unwrap();
        assert_eq!(inside.grow(21), Err(Error::MemoryQuotaExceeded));
        assert_eq!((inside.used_bytes(), child.used_bytes(), parent.used_bytes()), (30, 30, 80));
        drop(inside);
        assert_eq!((child.used_bytes(), parent.used_bytes()), (0, 50));
    }

    #[test]
    fn only_small_consumers_overdraw_a_budget() {
        let budget = MemoryBudget::new(64 << 20);
        let report = MemoryTracker::with_budget(&budget, usize::MAX);
        let short = report.sibling(usize::MAX);
        report.grow(64 << 20).unwrap();
        assert_eq!(report.grow(1), Err(Error::MemoryQuotaExceeded));
        short.grow(64 << 10).unwrap();
        assert_eq!(short.grow(1), Err(Error::MemoryQuotaExceeded));
    }

    #[test]
    fn large_consumers_share_a_budget() {
        let budget = MemoryBudget::child(&MemoryBudget::new(512 << 20), usize::MAX);
        let first = Arc::new(MemoryTracker::with_budget(&budget, 256 << 20));
        let mut rows = first.reserve();
        assert!(rows.resize_or_spill(100 << 20));
        assert_eq!(first.share_at(Pressure::Shrink), 256 << 20);
        assert_eq!(first.share_at(Pressure::Spill), 16 << 20);

        let mut others: Vec<_> = (0..3).map(|_| Arc::new(first.sibling(256 << 20)).reserve()).collect();
        for other in &mut others {
            assert!(other.resize_or_spill(2 << 20));
        }
        assert_eq!(first.share_bytes(), 96 << 20);
        assert!(!rows.resize_or_spill(100 << 20));
        others[0].force_resize(0);
        assert_eq!(first.share_bytes(), 128 << 20);
        drop(others);
        assert_eq!(first.share_bytes(), 256 << 20);

        // Memory that cannot spill reduces the share too.
        let cursor = first.sibling(usize::MAX);
        cursor.force_grow(300 << 20);
        assert_eq!(first.share_bytes(), 84 << 20);
    }
}
