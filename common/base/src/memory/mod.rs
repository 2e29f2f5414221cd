//! Memory control: one limit for the whole process.
//!
//! Two quantities are compared with the limit. *Charges* to the [`MemoryBudget`], which is half of the limit,
//! decide which consumer spills or fails. *Resident memory* decides when the process as a whole must free
//! memory, and also covers what is not charged: the storage engine, Raft, idle sessions, fragmentation and
//! the executable.
//!
//! | resident, % of the limit | [`Pressure`] | effect, in addition to those above |
//! |---|---|---|
//! | 70 | `Shrink` | caches shrink step by step to an eighth, and the allocators return free pages |
//! | 76 | `Spill` | caches shrink at once, and everything that can spill does |
//! | 80 | `Queue` | new transactions wait, and stores throttle writes |
//! | 85 | `Cancel` | the largest statement is cancelled |
//!
//! A monitor thread of the server publishes the pressure. Without it (in tools, unit tests and simulations)
//! the pressure is `None` and caches have their full size.

mod allocator;
mod budget;
mod pressure;
mod thread_cache;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) use self::allocator::AllocationMeter;
pub use self::allocator::{CountingAllocator, measure};
pub use self::budget::{MemoryBudget, MemoryTracker, Reservation};
pub use self::pressure::{
    Cache, Pressure, PressureState, cache_bytes, pressure, register_cache, trim_caches,
};
pub use self::thread_cache::ThreadCache;
use crate::system_memory;

/// The configured limit, or 0 if there is none.
static LIMIT_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns the memory limit of the process: `memory-limit`, or else the size of the machine or container.
/// Fixed sizes are fractions of it.
#[must_use]
pub fn limit_bytes() -> usize {
    static DETECTED_BYTES: LazyLock<usize> = LazyLock::new(system_memory::memory_bytes);
    match LIMIT_BYTES.load(Ordering::Relaxed) {
        0 => *DETECTED_BYTES,
        bytes => bytes,
    }
}

/// Sets the memory limit of the process. Call it at startup, before anything derives a size from the limit.
pub fn set_limit_bytes(bytes: usize) {
    LIMIT_BYTES.store(bytes, Ordering::Relaxed);
    MemoryBudget::process().set_limit_bytes(bytes / 2);
}
