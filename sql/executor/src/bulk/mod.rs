//! Bulk load: key-value pairs are sorted, spilling to disk if needed, and ingested into the stores as SST
//! files, bypassing transactions.

mod duplicates;
pub mod ingest;
pub mod load;
mod publish;
pub mod sort;

use rutile_base::background;

use self::sort::{MergeIterator, Run, SortedSource};
use rutile_error::{Error, Result};

/// Maximum size of the pairs buffered in memory, regardless of the statement's memory quota.
pub const MEMORY_BYTES_MAX: usize = 512 << 20;

/// Scheduling priority of long-running work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// Yields to foreground requests.
    Background,
    /// Runs at full speed because a client is waiting.
    Foreground,
}

impl Priority {
    /// Blocks the thread until its next turn, if it does background work.
    pub fn throttle(self) {
        if self == Priority::Background {
            background::throttle();
        }
    }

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
                tokio::task::spawn_blocking(work).await.map_err(|error| failed(&error))?
            }
        }
    }
}

/// Merges the in-memory chunks into one run on disk. All keys share their first `prefix_len` bytes.
///
/// # Errors
///
/// Fails if the temporary file cannot be written.
pub async fn spill(sorted: &mut Vec<SortedSource>, prefix_len: usize, priority: Priority) -> Result<()> {
    let in_memory: Vec<SortedSource> =
        sorted.extract_if(.., |sorted| matches!(sorted, SortedSource::InMemory(_))).collect();
    let run =
        priority.run(move || Run::write(&mut MergeIterator::new(in_memory, prefix_len)?, priority)).await?;
    sorted.push(SortedSource::OnDisk(run));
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
