//! Statement memory tracking: buffered rows and large values are charged against a quota.
//!
//! A server has one [`MemoryBudget`], and each statement has a [`MemoryTracker`] with its own quota within
//! that budget. A charge that exceeds either limit fails only that statement (error 8175). DataFusion
//! operators reserve from the same tracker and spill to disk before they fail. Data that outlives its
//! statement, such as cursor rows or transaction writes, keeps its [`Reservation`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::{Error, Result};

/// Server-wide memory limit shared by all statements.
#[derive(Debug)]
pub struct MemoryBudget {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
}

impl MemoryBudget {
    /// Creates a budget of `limit_bytes`.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { limit_bytes, used_bytes: AtomicUsize::new(0) })
    }

    /// Returns the limit.
    #[must_use]
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the bytes currently charged by all statements.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

/// Tracks the memory used by one statement. Dropping it returns all charges to the budget.
#[derive(Debug)]
pub struct MemoryTracker {
    budget: Option<Arc<MemoryBudget>>,
    quota_bytes: usize,
    used_bytes: AtomicUsize,
}

impl Default for MemoryTracker {
    fn default() -> MemoryTracker {
        MemoryTracker::with_quota(usize::MAX)
    }
}

/// Adds `bytes` to a counter unless the sum would exceed the limit. Returns true on success.
fn try_add(counter: &AtomicUsize, bytes: usize, limit_bytes: usize) -> bool {
    let sum = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= limit_bytes);
    counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, sum).is_ok()
}

impl MemoryTracker {
    /// Creates a standalone tracker that is not part of a budget.
    #[must_use]
    pub fn with_quota(quota_bytes: usize) -> MemoryTracker {
        MemoryTracker { budget: None, quota_bytes, used_bytes: AtomicUsize::new(0) }
    }

    /// Creates a tracker that also charges the server-wide budget.
    #[must_use]
    pub fn with_budget(budget: &Arc<MemoryBudget>, quota_bytes: usize) -> MemoryTracker {
        MemoryTracker { budget: Some(Arc::clone(budget)), quota_bytes, used_bytes: AtomicUsize::new(0) }
    }

    /// Creates a tracker for another statement that shares this tracker's budget.
    #[must_use]
    pub fn sibling(&self, quota_bytes: usize) -> MemoryTracker {
        MemoryTracker { budget: self.budget.clone(), quota_bytes, used_bytes: AtomicUsize::new(0) }
    }

    /// Charges memory that is about to be allocated.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if the statement quota or the server budget would be exceeded.
    pub fn grow(&self, bytes: usize) -> Result<()> {
        if !try_add(&self.used_bytes, bytes, self.quota_bytes) {
            return Err(Error::MemoryQuotaExceeded);
        }
        if let Some(budget) = &self.budget
            && !try_add(&budget.used_bytes, bytes, budget.limit_bytes)
        {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(Error::MemoryQuotaExceeded);
        }
        Ok(())
    }

    /// Charges memory that is already allocated, ignoring the limits.
    pub fn force_grow(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Some(budget) = &self.budget {
            budget.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Releases previously charged memory.
    pub fn shrink(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(budget) = &self.budget {
            budget.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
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
        if let Some(budget) = &self.budget {
            budget.used_bytes.fetch_sub(self.used_bytes(), Ordering::Relaxed);
        }
    }
}

/// A share of a statement's memory that is released on drop.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<MemoryTracker>,
    bytes: usize,
}

impl Reservation {
    /// Grows the reservation by `bytes`.
    ///
    /// # Errors
    ///
    /// Returns `MemoryQuotaExceeded` if the statement quota or the server budget would be exceeded.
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
        self.memory.force_grow(bytes);
        self.memory.shrink(self.bytes);
        self.bytes = bytes;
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
        let (a, b) = (
            Arc::new(MemoryTracker::with_budget(&budget, 80)),
            Arc::new(MemoryTracker::with_budget(&budget, 80)),
        );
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
}
