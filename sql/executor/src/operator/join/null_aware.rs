//! The hash join for `NOT IN` with operands that can be NULL.
//!
//! A single NULL on the right side affects all rows, so the join cannot be partitioned as it is. The NULLs are
//! therefore handled here, around a plain anti join that can spill and run in parallel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::Array;
use arrow::compute::{filter_record_batch, is_not_null};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::HashJoin;
use rutile_types::array;

use super::spill;
use crate::operator::{ExecContext, RowStream, small_input};

/// Joins the two sides. The left one is the build side.
pub(super) fn run(
    join: &HashJoin,
    sides: (RowStream, RowStream),
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> RowStream {
    let joined = as_anti_join(join.without_inputs(), sides, Arc::clone(schema), ctx.without_demand());
    futures::stream::once(joined).try_flatten().boxed()
}

async fn as_anti_join(
    join: HashJoin,
    (left, right): (RowStream, RowStream),
    schema: SchemaRef,
    ctx: ExecContext,
) -> Result<RowStream> {
    let ([(left_key, right_key)], [], false) = (&join.on[..], &join.filter[..], join.null_equal) else {
        return Err(Error::internal("the condition of a null-aware join must be one equality"));
    };
    let left_key = left_key.clone();
    let right_key = right_key.clone();
    let (first_left, left) = small_input::peek(left).await?;
    if first_left.is_none() {
        // The right side is neither read nor locked.
        return Ok(left);
    }
    let (first_right, right) = small_input::peek(right).await?;
    if first_right.is_none() {
        let output = schema.arrow();
        let rename = move |batch: Result<RecordBatch>| {
            let batch = batch?;
            array::from_arrays(&output, batch.columns().to_vec(), batch.num_rows())
        };
        return Ok(left.map(rename).boxed());
    }
    let eval = Arc::clone(&ctx.eval);
    let left = left.map(move |batch| -> Result<RecordBatch> {
        let batch = batch?;
        let keys = left_key.eval(&eval, &batch)?;
        Ok(filter_record_batch(&batch, &is_not_null(keys.as_ref())?)?)
    });
    let has_null = Arc::new(AtomicBool::new(false));
    let eval = Arc::clone(&ctx.eval);
    let found_null = Arc::clone(&has_null);
    let right = right.map(move |batch| -> Result<RecordBatch> {
        let batch = batch?;
        found_null.fetch_or(right_key.eval(&eval, &batch)?.logical_null_count() > 0, Ordering::Relaxed);
        Ok(batch)
    });
    let join = Arc::new(HashJoin { kind: JoinKind::Anti, ..join });
    let rows = spill::run(join, (left.boxed(), right.boxed()), schema, ctx, 0);
    // An anti join that builds on its left side returns no row before it has read the whole right side.
    Ok(rows.try_filter(move |_| std::future::ready(!has_null.load(Ordering::Relaxed))).boxed())
}
