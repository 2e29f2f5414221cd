//! The Sort and TopN operators. A small input is sorted directly as one batch, which is cheaper than building
//! an operator.

use std::sync::Arc;

use arrow::array::UInt32Array;
use arrow::compute::{SortColumn, SortOptions, concat_batches, lexsort_to_indices, take_record_batch};
use arrow::record_batch::RecordBatch;
use datafusion_physical_expr_common::sort_expr::{LexOrdering, PhysicalSortExpr};
use datafusion_physical_plan::sorts::sort::SortExec;
use futures::{StreamExt, TryStreamExt};
use rutile_expr::physical::PhysicalExpression;
use rutile_expr::registry;

use super::small_input::Buffered;
use super::{ExecContext, RowStream, datafusion, limit, small_input};
use crate::operator;
use rutile_error::Result;
use rutile_planner::plan::logical::{LimitClause, SortKey};
use rutile_planner::plan::physical::PhysicalPlan;

/// Maximum limit for a TopN heap. With a larger limit, all rows are sorted.
const HEAP_ROWS_MAX: usize = 16_384;

pub(crate) fn open(
    input: &PhysicalPlan,
    keys: &[SortKey],
    clause: Option<&LimitClause>,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let stage = Arc::clone(&ctx.eval.stage);
    let stream =
        operator::open(input, ctx)?.inspect_ok(move |batch| stage.add_sorted(batch.num_rows() as u64));
    let bounds = clause.map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    if bounds.is_some_and(|bounds| bounds.count == 0) {
        return Ok(Box::pin(futures::stream::empty()));
    }
    let limit_ctx = ctx;
    let (ctx, keys, schema) = (ctx.clone(), keys.to_vec(), input.schema.arrow());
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
                let batch_bytes_max = (memory.quota_bytes() / 16).min(memory.share_bytes_min() / 4);
                let (batches, task) =
                    (split_batches(rows, batch_bytes_max), datafusion::sort_context(memory));
                if bounds.is_some() {
                    // A TopN heap cannot spill to disk.
                    let fetch = fetch.filter(|fetch| *fetch <= HEAP_ROWS_MAX);
                    return datafusion::stable_top_n(batches, &schema, ordering(&keys, &ctx), fetch, &task);
                }
                let Some(ordering) = LexOrdering::new(ordering(&keys, &ctx)) else { return Ok(batches) };
                let sort = SortExec::new(ordering, datafusion::input(batches, schema));
                datafusion::execute(Arc::new(sort), &task)
            }
        }
    };
    let sorted = futures::stream::once(sorted).try_flatten().boxed();
    Ok(match clause.zip(bounds) {
        Some((clause, bounds)) => limit::apply(sorted, clause, bounds, limit_ctx),
        None => sorted,
    })
}

/// Splits batches to at most `bytes_max` bytes each where the row size allows, because a sort must hold
/// several at once.
fn split_batches(rows: RowStream, bytes_max: usize) -> RowStream {
    let split = move |batch: RecordBatch| {
        let slice_count =
            batch.get_array_memory_size().div_ceil(bytes_max.max(1)).clamp(1, batch.num_rows().max(1));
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
