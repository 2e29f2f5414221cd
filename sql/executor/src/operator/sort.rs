//! The Sort and TopN operators. A small input is sorted directly as one batch, which is cheaper than building
//! an operator.

use std::sync::Arc;

use arrow::array::UInt32Array;
use arrow::compute::{SortColumn, SortOptions, concat_batches, lexsort_to_indices, take_record_batch};
use arrow::record_batch::RecordBatch;
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use datafusion_physical_expr_common::sort_expr::{LexOrdering, PhysicalSortExpr};
use datafusion_physical_plan::sorts::sort::SortExec;
use futures::{StreamExt, TryStreamExt};
use rutile_base::MemoryTracker;
use rutile_error::Result;
use rutile_expr::registry;
use rutile_operators::physical::PhysicalExpression;
use rutile_operators::{adapter, memory_pool, spill};
use rutile_planner::plan::logical::{LimitClause, SortKey};
use rutile_planner::plan::physical::PhysicalPlan;
use rutile_types::batch_size;

use super::small_input::Buffered;
use super::{ExecContext, RowStream, limit, small_input};
use crate::operator;

/// Maximum limit for a TopN heap. With a larger limit, all rows are sorted.
const HEAP_ROWS_MAX: usize = 16_384;
/// Limit up to which a heap is used however wide the rows are.
const WIDE_HEAP_ROWS_MAX: usize = 1024;

pub(crate) fn open(
    input: &PhysicalPlan,
    keys: &[SortKey],
    clause: Option<&LimitClause>,
    ctx: &ExecContext,
) -> Result<RowStream> {
    sorted(operator::open(input, ctx)?, input.schema.arrow(), keys, clause, ctx)
}

/// Sorts `rows`, and applies the limit.
pub(super) fn sorted(
    rows: RowStream,
    schema: arrow::datatypes::SchemaRef,
    keys: &[SortKey],
    clause: Option<&LimitClause>,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let stage = Arc::clone(&ctx.eval.stage);
    let stream = rows.inspect_ok(move |batch| stage.add_sorted(batch.num_rows() as u64));
    let bounds = clause.map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    if bounds.is_some_and(|bounds| bounds.count == 0) {
        return Ok(Box::pin(futures::stream::empty()));
    }
    let limit_ctx = ctx;
    let ctx = ctx.clone();
    let keys = keys.to_vec();
    let fetch = bounds.map(|bounds| bounds.fetch()).filter(|fetch| *fetch != usize::MAX);
    let sorted = async move {
        match small_input::read(stream.boxed(), &ctx.statement).await? {
            Buffered::Small(batches) => {
                let batch = concat_batches(&schema, &batches)?;
                let sorted = sort_batch(&batch, &keys, fetch, &ctx)?;
                Ok(futures::stream::once(async move { Ok(sorted) }).boxed())
            }
            Buffered::Large(rows) => {
                let memory = &ctx.statement.memory;
                let batch_bytes_max = memory_pool::working_bytes(memory) / 4;
                let (sample, rows) = small_input::peek(rows).await?;
                // A TopN heap cannot spill to disk.
                let fitting_rows = memory_pool::working_bytes(memory) / row_bytes(sample.as_slice());
                let fetch =
                    fetch.filter(|fetch| *fetch <= fitting_rows.clamp(WIDE_HEAP_ROWS_MAX, HEAP_ROWS_MAX));
                let (rows, batch_rows) = match fetch {
                    Some(_) => (rows, batch_size::BATCH_ROWS_MAX),
                    None => read_ahead(rows, &ctx).await?,
                };
                let batches = split_batches(rows, batch_bytes_max);
                let task = adapter::sort_context(memory, batch_rows);
                if bounds.is_some() {
                    return adapter::stable_top_n(batches, &schema, ordering(&keys, &ctx), fetch, &task);
                }
                let Some(ordering) = LexOrdering::new(ordering(&keys, &ctx)) else { return Ok(batches) };
                let sort = SortExec::new(ordering, adapter::input(batches, schema));
                adapter::execute(Arc::new(sort), &task)
            }
        }
    };
    let sorted = futures::stream::once(sorted).try_flatten().boxed();
    Ok(match clause.zip(bounds) {
        Some((clause, bounds)) => limit::apply(sorted, clause, bounds, limit_ctx),
        None => sorted,
    })
}

/// Reads until the input ends or the statement is large, and then waits for memory, before the sort reserves
/// any. Returns the whole input, and the number of rows for the sort's batches.
async fn read_ahead(rows: RowStream, ctx: &ExecContext) -> Result<(RowStream, usize)> {
    let mut rows = rows.fuse();
    let mut reservation = ctx.statement.memory.reserve();
    let mut counter = RecordBatchMemoryCounter::new();
    let mut bytes = 0;
    let mut batches = Vec::new();
    while let Some(batch) = rows.try_next().await? {
        bytes += counter.count_batch(&batch);
        reservation.force_resize(bytes);
        batches.push(batch);
        if ctx.is_large() {
            break;
        }
    }
    ctx.wait_for_memory().await?;
    let batch_rows = merge_batch_rows(&batches, &ctx.statement.memory);
    Ok((futures::stream::iter(batches.into_iter().map(Ok)).chain(rows).boxed(), batch_rows))
}

/// Returns the average size of the rows of `sample`, and at least 1.
fn row_bytes(sample: &[RecordBatch]) -> usize {
    let size = |batch: &RecordBatch| {
        batch_size::string_bytes(batch.columns()) + batch.num_rows() * batch.num_columns() * size_of::<u64>()
    };
    let rows: usize = sample.iter().map(RecordBatch::num_rows).sum();
    (sample.iter().map(size).sum::<usize>() / rows.max(1)).max(1)
}

/// Returns how many rows like those of `sample` a sorted batch may have, so that a merge of spill files fits
/// in twice the working memory. A merge reserves four batches for each file.
pub(super) fn merge_batch_rows(sample: &[RecordBatch], memory: &MemoryTracker) -> usize {
    let batch_bytes = memory_pool::working_bytes(memory) / (2 * spill::MERGE_FILES_MAX);
    (batch_bytes / row_bytes(sample)).clamp(1, batch_size::BATCH_ROWS_MAX)
}

/// Splits batches to at most `bytes_max` bytes each where the row size allows, because a sort must hold
/// several at once.
///
/// A batch is charged for all buffers that it retains. Even a batch of one short row is therefore copied if
/// it points into a coprocessor page of 4 MiB.
fn split_batches(rows: RowStream, bytes_max: usize) -> RowStream {
    let split = move |batch: RecordBatch| {
        let slice_count = batch.get_array_memory_size().div_ceil(bytes_max.max(1)).max(1);
        let batch_rows = batch.num_rows();
        let step = batch_rows.div_ceil(slice_count).max(1);
        let slice = move |from: usize| {
            if slice_count == 1 {
                return Ok(batch.clone());
            }
            // Copy the rows, as a slice would retain and be charged for the whole batch.
            let to = batch_rows.min(from + step);
            Ok(take_record_batch(&batch, &UInt32Array::from_iter_values(from as u32..to as u32))?)
        };
        futures::stream::iter((0..batch_rows).step_by(step).map(slice))
    };
    rows.map_ok(split).try_flatten().boxed()
}

/// Sorts a batch and returns the first `fetch` rows.
fn sort_batch(
    batch: &RecordBatch,
    keys: &[SortKey],
    fetch: Option<usize>,
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    if batch.num_rows() < 2 || keys.is_empty() {
        return Ok(batch.slice(0, batch.num_rows().min(fetch.unwrap_or(usize::MAX))));
    }
    let mut columns = Vec::with_capacity(keys.len());
    for key in keys {
        let values = registry::sort_key(key.expr.clone()).eval(&ctx.eval, batch)?;
        columns.push(SortColumn { values, options: Some(options(key)) });
    }
    if fetch.is_some() {
        // Break ties by input position, so that paginated results neither repeat nor lose rows with equal
        // keys.
        let numbers = UInt32Array::from_iter_values(0..batch.num_rows() as u32);
        columns.push(SortColumn { values: Arc::new(numbers), options: None });
    }
    Ok(take_record_batch(batch, &lexsort_to_indices(&columns, fetch)?)?)
}

/// Returns the sort options of a key. MySQL sorts NULL below every value.
fn options(key: &SortKey) -> SortOptions {
    SortOptions { descending: key.desc, nulls_first: !key.desc }
}

fn ordering(keys: &[SortKey], ctx: &ExecContext) -> Vec<PhysicalSortExpr> {
    let order = |key: &SortKey| PhysicalSortExpr {
        expr: PhysicalExpression::key(key.expr.clone(), &ctx.eval),
        options: options(key),
    };
    keys.iter().map(order).collect()
}

#[cfg(test)]
mod tests {
    use arrow::array::{ArrayRef, StringArray};
    use rutile_base::MemoryBudget;

    use super::*;

    #[tokio::test]
    async fn short_batches_do_not_retain_their_page() {
        const BYTES_MAX: usize = 100_000;
        let text: ArrayRef = Arc::new(StringArray::from(vec!["x".repeat(100); 40_000]));
        let page = RecordBatch::try_from_iter([("text", text)]).unwrap();
        for rows in [0, 1, 2, 3, 100, 4096] {
            let input = futures::stream::iter([Ok(page.slice(7, rows))]).boxed();
            let batches: Vec<RecordBatch> = split_batches(input, BYTES_MAX).try_collect().await.unwrap();
            assert_eq!(batches.iter().map(RecordBatch::num_rows).sum::<usize>(), rows);
            assert!(batches.iter().all(|batch| batch.get_array_memory_size() <= BYTES_MAX), "{rows} rows");
        }
    }

    #[tokio::test]
    async fn merge_of_wide_rows_stays_near_the_minimum_share() {
        let memory = Arc::new(MemoryTracker::with_budget(&MemoryBudget::new(128 << 20), 64 << 20));
        let others = memory.sibling(usize::MAX);
        others.force_grow(90 << 20);
        let text: ArrayRef = Arc::new(StringArray::from(vec!["x".repeat(1000); 256]));
        let batch = RecordBatch::try_from_iter([("text", text)]).unwrap();
        let schema = batch.schema();
        let batches = vec![batch; 64];
        let task = adapter::sort_context(&memory, merge_batch_rows(&batches, &memory));
        let input: RowStream = futures::stream::iter(batches.into_iter().map(Ok)).boxed();
        let mut sorted = adapter::stable_top_n(input, &schema, Vec::new(), None, &task).unwrap();
        let mut rows = 0;
        while let Some(batch) = sorted.try_next().await.unwrap() {
            rows += batch.num_rows();
            assert!(memory.used_bytes() <= 3 * memory.share_bytes_min(), "{memory}");
        }
        assert_eq!(rows, 64 * 256);
    }
}
