//! Much at once: pairs are sorted, on disk where memory does not do, and go to the stores as files, past transactions.

pub mod files;
pub mod load;
mod publish;
pub mod sort;
mod twins;

use rutile_expr::background;

use self::sort::{Merge, Run, Sorted};
use rutile_error::{Error, Result};

/// Pairs kept in memory, whatever a statement may take.
pub const MEMORY_BYTES_MAX: usize = 512 << 20;

/// Whom long work gives way to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// What clients wait for.
    MakesWay,
    /// Nobody: a client waits for it.
    Straight,
}

impl Pace {
    /// Does what keeps a processor busy.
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

/// Puts what is in memory on disk. All keys have their first `common` bytes in common.
pub async fn spill(sorted: &mut Vec<Sorted>, common: usize, pace: Pace) -> Result<()> {
    let here: Vec<Sorted> = sorted.extract_if(.., |sorted| matches!(sorted, Sorted::Here(_))).collect();
    let run = pace.run(move || Run::write(&mut Merge::new(here, common)?)).await?;
    sorted.push(Sorted::OnDisk(run));
    Ok(())
}

/// Work that keeps a processor busy, and gives way to what clients wait for.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    Pace::MakesWay.run(work).await
}
