//! The hash join for `NOT IN` with operands that can be NULL.
//!
//! A single NULL on the right side affects all rows, so the join cannot be partitioned as it is. The NULLs
//! are therefore handled here, around a plain anti join that can spill and run in parallel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::Array;
use arrow::compute::{filter_record_batch, is_not_null};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr};
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::{HashJoin, PhysicalPlan};
use rutile_planner::plan::{OutputColumn, Schema, SchemaRef};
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
    mut join: HashJoin,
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
    let output = schema.arrow();
    let to_output = move |batch: RecordBatch| {
        array::from_arrays(&output, batch.columns()[..output.fields().len()].to_vec(), batch.num_rows())
    };
    if first_right.is_none() {
        return Ok(left.map(move |batch| to_output(batch?)).boxed());
    }
    let (left, left_key) = with_key_column(left, &mut join.left, left_key, &ctx.eval);
    let (right, right_key) = with_key_column(right, &mut join.right, right_key, &ctx.eval);
    let left = left.map(|batch| -> Result<RecordBatch> {
        let batch = batch?;
        Ok(filter_record_batch(&batch, &is_not_null(key_column(&batch))?)?)
    });
    let has_null = Arc::new(AtomicBool::new(false));
    let found_null = Arc::clone(&has_null);
    let right = right.inspect_ok(move |batch| {
        found_null.fetch_or(key_column(batch).logical_null_count() > 0, Ordering::Relaxed);
    });
    let keyed_schema = Arc::clone(&join.left.schema);
    let join = Arc::new(HashJoin { kind: JoinKind::Anti, on: vec![(left_key, right_key)], ..join });
    // An anti join that builds on its left side returns no row before it has read the whole right side.
    let rows = spill::run(join, (left.boxed(), right.boxed()), keyed_schema, ctx, 0).map(move |batch| {
        let batch = batch?;
        // An empty batch still lets the statement yield.
        to_output(if has_null.load(Ordering::Relaxed) { batch.slice(0, 0) } else { batch })
    });
    Ok(rows.boxed())
}

/// Appends the key to the rows of one side and to the schema of its `plan`, so that the key is evaluated only
/// once. Returns the rows, and the expression that reads the new column.
fn with_key_column(
    rows: RowStream,
    plan: &mut PhysicalPlan,
    key: Expr,
    eval: &Arc<EvalContext>,
) -> (RowStream, Expr) {
    let position = plan.schema.len();
    let mut columns = plan.schema.columns.clone();
    columns.push(OutputColumn::computed(position, "", key.field_type().clone()));
    plan.schema = Schema::new(columns);
    let schema = plan.schema.arrow();
    let column = Expr::column(position, "", key.field_type().clone());
    let eval = Arc::clone(eval);
    let rows = rows.map(move |batch| {
        let batch = batch?;
        let mut columns = batch.columns().to_vec();
        columns.push(key.eval(&eval, &batch)?);
        array::from_arrays(&schema, columns, batch.num_rows())
    });
    (rows.boxed(), column)
}

fn key_column(batch: &RecordBatch) -> &dyn Array {
    batch.column(batch.num_columns() - 1).as_ref()
}
