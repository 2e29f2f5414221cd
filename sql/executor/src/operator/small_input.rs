//! Telling few rows from many before an operator is built for them.

use arrow::record_batch::RecordBatch;
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use futures::StreamExt;

use super::RowStream;
use rutile_error::Result;

/// Up to so many rows are few,
const ROWS_MAX: usize = 1024;
/// unless they take more than this: an operator charges what it holds, and writes it to disk before there is too much of it.
const BYTES_MAX: usize = 4 << 20;

/// What an input turned out to be.
pub enum Read {
    /// Few rows, all of them.
    All(Vec<RecordBatch>),
    /// All rows, from the first.
    Many(RowStream),
}

/// Reads until it is clear which of both an input is.
pub async fn read(input: RowStream) -> Result<Read> {
    read_up_to(ROWS_MAX, input).await
}

/// The same where few is up to `rows_max`.
pub async fn read_up_to(rows_max: usize, mut input: RowStream) -> Result<Read> {
    let (mut batches, mut rows, mut bytes) = (Vec::new(), 0, 0);
    // Batches of one page share its memory.
    let mut memory = RecordBatchMemoryCounter::new();
    while let Some(batch) = input.next().await {
        let batch = batch?;
        rows += batch.num_rows();
        bytes += memory.count_batch(&batch);
        batches.push(batch);
        if rows > rows_max || bytes > BYTES_MAX {
            let read = futures::stream::iter(batches.into_iter().map(Ok));
            return Ok(Read::Many(read.chain(input).boxed()));
        }
    }
    Ok(Read::All(batches))
}
