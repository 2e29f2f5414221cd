//! Charges the computed strings that operators hold at the same time, such as the keys of a sort or an
//! aggregation.
//!
//! DataFusion evaluates all keys of a batch before it charges anything, and each key can repeat a constant
//! for every row.

use std::sync::{Arc, Weak};

use arrow::array::{Array, ArrayRef};
use parking_lot::Mutex;
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::Result;

/// Size from which an array is tracked. A batch of numbers is smaller.
const TRACKED_BYTES_MIN: usize = 64 << 10;
/// Total size of the tracked arrays that is not charged, so that ordinary keys do not depend on the quota.
const UNCHARGED_BYTES_MAX: usize = 32 << 20;

/// The large results of one statement's expressions. A result that has been dropped stays charged until the
/// next result is added.
#[derive(Debug, Default)]
pub(crate) struct LiveResults(Mutex<Option<Box<Tracked>>>);

#[derive(Debug)]
struct Tracked {
    arrays: Vec<(Weak<dyn Array>, usize)>,
    /// Has a quota of its own, because an operator that keeps a result charges it to the statement too.
    reservation: Reservation,
}

impl LiveResults {
    /// Adds an array of `bytes`. Fails if the arrays that still exist exceed the quota or the budget of
    /// `memory`.
    pub(crate) fn add(&self, array: &ArrayRef, bytes: usize, memory: &MemoryTracker) -> Result<()> {
        if bytes < TRACKED_BYTES_MIN {
            return Ok(());
        }
        let mut tracked = self.0.lock();
        let tracked = tracked.get_or_insert_with(|| {
            let reservation = Arc::new(memory.sibling(memory.quota_bytes())).reserve();
            Box::new(Tracked { arrays: Vec::new(), reservation })
        });
        tracked.arrays.retain(|(array, _)| array.strong_count() > 0);
        tracked.arrays.push((Arc::downgrade(array), bytes));
        let total_bytes: usize = tracked.arrays.iter().map(|(_, bytes)| bytes).sum();
        Ok(tracked.reservation.resize(total_bytes.saturating_sub(UNCHARGED_BYTES_MAX))?)
    }
}
