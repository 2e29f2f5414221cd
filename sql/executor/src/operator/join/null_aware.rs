//! The hash join for `NOT IN` with operands that can be NULL.
//!
//! A single NULL on the right side affects all rows, so the join cannot be partitioned as it is. For large inputs, the
//! NULLs are therefore handled here, around a plain anti join that can spill and run in parallel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::Array;
use arrow::compute::{concat_batches, filter_record_batch, is_not_null};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::HashJoin;
use rutile_types::array;

use super::{in_memory, parallel, spill};
use crate::operator::small_input::{self, Buffered};
use crate::operator::{ExecContext, RowStream};

/// Joins the two sides. The left one is the build side.
pub(super) fn run(
    join: &HashJoin,
    (left, right): (RowStream, RowStream),
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> RowStream {
    let join = join.without_inputs();
    let schema = Arc::clone(schema);
    let ctx = ctx.without_demand();
    let is_one_equality = join.on.len() == 1 && join.filter.is_empty() && !join.null_equal;
    let joined = async move {
        let left: RowStream = match small_input::read_up_to(usize::MAX, left).await? {
            Buffered::Large(left) if is_one_equality => {
                return as_anti_join(join, (left, right), schema, ctx).await;
            }
            Buffered::Large(left) => left,
            Buffered::Small(batches) => {
                let rows = concat_batches(&join.left.schema.arrow(), &batches)?;
                let is_parallel = is_one_equality
                    && rows.num_rows() > 0
                    && join.right.rows > small_input::ROWS_MAX as f64
                    && parallel::suits(&join, &ctx);
                let left: RowStream = futures::stream::iter([Ok(rows)]).boxed();
                if is_parallel {
                    return as_anti_join(join, (left, right), schema, ctx).await;
                }
                left
            }
        };
        in_memory(&join, (left, right), 0, &schema, &ctx)
    };
    futures::stream::once(joined).try_flatten().boxed()
}

async fn as_anti_join(
    join: HashJoin,
    (left, right): (RowStream, RowStream),
    schema: SchemaRef,
    ctx: ExecContext,
) -> Result<RowStream> {
    let (first, right) = small_input::peek(right).await?;
    if first.is_none() {
        let output = schema.arrow();
        let rename = move |batch: Result<RecordBatch>| {
            let batch = batch?;
            array::from_arrays(&output, batch.columns().to_vec(), batch.num_rows())
        };
        return Ok(left.map(rename).boxed());
    }
    let (left_key, right_key) = join.on[0].clone();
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
