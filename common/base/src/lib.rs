//! Resource control for all servers and tools: memory quotas, spill files, cancellation, CPU scheduling,
//! the progress and traces of statements, supervision and process exit, the units in which limits are
//! configured, the time, helpers for futures, and a stable hash.

pub mod background;
pub mod checkpoint;
pub mod clock;
pub mod cpu;
pub mod disk;
pub mod encryption;
pub mod exit;
pub mod faults;
pub mod future;
pub mod hash;
pub mod memory;
pub mod redact;
pub mod signals;
mod span_context;
pub mod spill;
pub mod stage;
pub mod stderr;
pub mod supervisor;
pub mod system_memory;
pub mod temp_file;
pub mod trace;
pub mod units;
pub mod usage;

pub use self::memory::{MemoryBudget, MemoryTracker, Reservation};

/// Keeps a value off the cache lines of its neighbors.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct CachePadded<T>(pub T);

/// The result of work that is subject to limits.
pub type Result<T> = std::result::Result<T, Error>;

/// The reason why a computation was stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the memory quota is exceeded")]
    MemoryQuotaExceeded,
    #[error("the computation was killed or has timed out")]
    Interrupted,
    #[error("the input is nested too deeply")]
    TooDeep,
}
