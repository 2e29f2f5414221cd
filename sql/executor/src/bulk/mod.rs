//! Bulk load: key-value pairs are sorted, spilling to disk if needed, and ingested into the stores as SST
//! files, bypassing transactions.

mod duplicates;
pub mod ingest;
pub mod load;
mod publish;
pub mod ranges;
pub mod sort;

use rutile_base::{MemoryTracker, Reservation, background, cpu};
use rutile_operators::memory_pool::may_buffer;

pub use self::publish::is_empty;
use self::sort::SortedSource;
use rutile_error::{Error, Result};

/// Maximum size of the pairs buffered in memory, regardless of the statement's memory quota.
const MEMORY_BYTES_MAX: usize = 512 << 20;

/// Scheduling priority of long-running work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Background work, which always yields to short statements.
    Background,
    /// Part of the calling statement, which yields once it is long.
    Foreground,
}

impl Priority {
    /// Runs CPU-bound work off the async runtime at this priority.
    ///
    /// # Errors
    ///
    /// Returns the error of `work`, or an internal error if it panics.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let failed = |error: &dyn std::fmt::Display| Error::internal(error.to_string());
        match self {
            Priority::Background => background::run(work).await.map_err(|error| failed(&error))?,
            Priority::Foreground => {
                let task = cpu::current();
                let paced = move || match task {
                    Some(task) => cpu::paced(task, work),
                    None => work(),
                };
                tokio::task::spawn_blocking(paced).await.map_err(|error| failed(&error))?
            }
        }
    }
}

/// Charges `bytes` of new pairs to the reservation of the buffered ones. Returns false if they must all be
/// spilled instead.
#[must_use]
pub fn try_buffer(reservation: &mut Reservation, bytes: usize, memory: &MemoryTracker) -> bool {
    may_buffer(memory, reservation.bytes(), bytes)
        && reservation.grow(bytes).is_ok()
        && reservation.bytes() <= MEMORY_BYTES_MAX.min(memory.share_bytes() / 3)
}

/// Merges the in-memory chunks into one run on disk. All keys share their first `prefix_len` bytes.
///
/// # Errors
///
/// Fails if the temporary file cannot be written.
pub async fn spill(sorted: &mut Vec<SortedSource>, prefix_len: usize, priority: Priority) -> Result<()> {
    let sources = std::mem::take(sorted);
    *sorted = priority.run(move || sort::spill(sources, prefix_len)).await?;
    Ok(())
}

/// Runs CPU-bound work at background priority.
///
/// # Errors
///
/// Returns the error of `work`, or an internal error if it panics.
pub async fn run_in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    Priority::Background.run(work).await
}
