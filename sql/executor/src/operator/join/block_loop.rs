//! Block nested loop join, for a left side that exceeds the statement's memory.
//!
//! Both sides are buffered. Each block of the outer side is then joined with the whole inner side. The outer
//! side is the preserved side, so whether a row has a match is known at the end of its block.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_operators::memory_pool::{may_buffer, working_bytes};
use rutile_types::batch_size::row_bytes_max;

use super::hash_index::INDEX_BYTES_PER_ROW;
use super::matcher::Matcher;
use super::replay;
use crate::context::RowBuffer;
use crate::operator::cooperative::with_yielding;
use crate::operator::small_input::Buffered;
use crate::operator::{ExecContext, RowStream};

/// Upper bound on the size of a value, apart from the bytes of a string.
const VALUE_BYTES_MAX: usize = 40;

/// Reads the left side until it ends or no longer fits in memory. Rows are charged as their table will be.
pub(super) async fn read_left(mut rows: RowStream, ctx: &ExecContext) -> Result<Buffered> {
    let mut memory = ctx.statement.memory.reserve();
    let mut batches = Vec::new();
    let mut counter = RecordBatchMemoryCounter::new();
    while let Some(batch) = rows.try_next().await? {
        let bytes = counter.count_batch(&batch) + batch.num_rows() * INDEX_BYTES_PER_ROW;
        batches.push(batch);
        if !may_buffer(&ctx.statement.memory, memory.bytes(), bytes) || memory.grow(bytes).is_err() {
            return Ok(Buffered::Large(replay(batches).chain(rows).boxed()));
        }
    }
    Ok(Buffered::Small(batches))
}

/// Joins two sides of any size. The matcher's table must be on the preserved side, if there is one.
pub(super) async fn run(
    matcher: Arc<Matcher>,
    (left, right): (RowStream, RowStream),
    probes_with_left: bool,
    ctx: ExecContext,
) -> Result<RowStream> {
    let left = buffer(left, &ctx).await?;
    let right = buffer(right, &ctx).await?;
    let (outer, inner) = if probes_with_left { (right, left) } else { (left, right) };
    let block_bytes = working_bytes(&ctx.statement.memory);
    let outer = with_yielding(futures::stream::iter(outer.batches()).boxed(), &ctx);
    let outer = outer.map_ok(move |batch| blocks(&batch, block_bytes)).try_flatten();
    let joined = outer.map(move |block| {
        let table = matcher.table(vec![block?])?;
        let inner = futures::stream::iter(Arc::clone(&inner).batches()).boxed();
        Ok::<_, Error>(Arc::clone(&matcher).join(table, inner))
    });
    Ok(with_yielding(joined.try_flatten().boxed(), &ctx))
}

async fn buffer(mut rows: RowStream, ctx: &ExecContext) -> Result<Arc<RowBuffer>> {
    let mut buffer = RowBuffer::new(&ctx.statement.memory);
    while let Some(batch) = rows.try_next().await? {
        buffer.push(batch)?;
    }
    Ok(Arc::new(buffer))
}

/// Splits a batch into blocks whose tables need at most `block_bytes`, or have one row.
fn blocks(batch: &RecordBatch, block_bytes: usize) -> RowStream {
    let row_bytes = row_bytes_max(batch) + batch.num_columns() * VALUE_BYTES_MAX + INDEX_BYTES_PER_ROW;
    let batch = batch.clone();
    let count = batch.num_rows();
    let step = (block_bytes / row_bytes).max(1);
    let block = move |start: usize| Ok(batch.slice(start, step.min(count - start)));
    futures::stream::iter((0..count).step_by(step).map(block)).boxed()
}
