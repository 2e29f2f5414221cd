//! Bulk load: key-value pairs are sorted, spilling to disk if needed, and ingested into the stores as SST
//! files, bypassing transactions.

pub mod files;
pub mod load;
mod publish;
pub mod sort;
mod twins;

use rutile_expr::background;

use self::sort::{Merge, Run, Sorted};
use rutile_error::{Error, Result};

/// Maximum size of the pairs buffered in memory, regardless of the statement's memory quota.
pub const MEMORY_BYTES_MAX: usize = 512 << 20;

/// Scheduling priority of long-running work.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Yields to foreground requests.
    MakesWay,
    /// Runs at full speed because a client is waiting.
    Straight,
}

impl Pace {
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
            Pace::MakesWay => background::run(work).await.map_err(|error| failed(&error))?,
            Pace::Straight => tokio::task::spawn_blocking(work).await.map_err(|error| failed(&error))?,
        }
    }
}

/// Merges the in-memory chunks into one run on disk. All keys share their first `prefix_len` bytes.
///
/// # Errors
///
/// Fails if the temporary file cannot be written.
pub async fn spill(sorted: &mut Vec<Sorted>, common: usize, pace: Pace) -> Result<()> {
    let here: Vec<Sorted> = sorted.extract_if(.., |sorted| matches!(sorted, Sorted::Here(_))).collect();
    let run = pace.run(move || Run::write(&mut Merge::new(here, common)?)).await?;
    sorted.push(Sorted::OnDisk(run));
    Ok(())
}

/// Runs CPU-bound work at background priority.
///
/// # Errors
///
/// Returns the error of `work`, or an internal error if it panics.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    Pace::MakesWay.run(work).await
}
