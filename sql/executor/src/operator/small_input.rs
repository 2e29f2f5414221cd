//! Buffers the start of an input to find out whether it is small, before an operator is chosen for it.

use arrow::record_batch::RecordBatch;
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use futures::{StreamExt, TryStreamExt};

use super::RowStream;
use crate::context::StatementContext;
use rutile_error::Result;
use rutile_planner::context::FastPath;

/// Maximum number of rows in a small input.
pub const ROWS_MAX: usize = 1024;
/// Maximum size of a small input. Larger inputs need an operator that tracks its memory and can spill.
const BYTES_MAX: usize = 4 << 20;

/// The result of buffering an input.
pub enum Buffered {
    /// The complete input, which is small.
    Small(Vec<RecordBatch>),
    /// A large input, as a stream that starts again at the first row.
    Large(RowStream),
}

/// Reads until the input ends or turns out to be large.
///
/// # Errors
///
/// Returns the input's error.
pub async fn read(input: RowStream, ctx: &StatementContext) -> Result<Buffered> {
    if ctx.allows(FastPath::SmallInputs) {
        read_up_to(ROWS_MAX, input).await
    } else {
        Ok(Buffered::Large(input))
    }
}

/// Returns the first batch that has rows, if there is one, and the whole input.
///
/// # Errors
///
/// Returns the input's error.
pub async fn peek(mut input: RowStream) -> Result<(Option<RecordBatch>, RowStream)> {
    while let Some(batch) = input.try_next().await? {
        if batch.num_rows() > 0 {
            return Ok((Some(batch.clone()), futures::stream::iter([Ok(batch)]).chain(input).boxed()));
        }
    }
    Ok((None, futures::stream::empty().boxed()))
}

/// Like [`read`], with a custom row limit, and regardless of `rutile_fast_paths`.
///
/// # Errors
///
/// Returns the input's error.
pub async fn read_up_to(rows_max: usize, mut input: RowStream) -> Result<Buffered> {
    let mut batches = Vec::new();
    let mut rows = 0;
    let mut bytes = 0;
    // Batches from one page share their buffers, which must be counted only once.
    let mut memory = RecordBatchMemoryCounter::new();
    while let Some(batch) = input.next().await {
        let batch = batch?;
        rows += batch.num_rows();
        bytes += memory.count_batch(&batch);
        batches.push(batch);
        if rows > rows_max || bytes > BYTES_MAX {
            let read = futures::stream::iter(batches.into_iter().map(Ok));
            return Ok(Buffered::Large(read.chain(input).boxed()));
        }
    }
    Ok(Buffered::Small(batches))
}
