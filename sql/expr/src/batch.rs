//! Filter and projection over a record batch.

use arrow::array::{Array, BooleanArray};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use rutile_error::Result;
use rutile_types::array::from_arrays;

use crate::context::EvalContext;
use crate::expr::Expr;

/// Returns the rows that satisfy all predicates. Each predicate is evaluated only on the rows that passed the
/// previous ones.
///
/// # Errors
///
/// Fails if evaluating a predicate fails.
pub fn filter(mut batch: RecordBatch, predicates: &[Expr], ctx: &EvalContext) -> Result<RecordBatch> {
    for predicate in predicates {
        if batch.num_rows() == 0 {
            break;
        }
        let passes: BooleanArray = predicate.eval_predicate(ctx, &batch)?;
        if passes.true_count() < batch.num_rows() {
            batch = filter_record_batch(&batch, &passes)?;
        }
    }
    Ok(batch)
}

/// Evaluates `exprs` over `input` and returns the results as a batch.
///
/// # Errors
///
/// Fails if evaluating an expression fails or the memory quota is exceeded.
pub fn project(
    input: &RecordBatch,
    exprs: &[Expr],
    schema: &SchemaRef,
    ctx: &EvalContext,
) -> Result<RecordBatch> {
    let mut arrays = Vec::with_capacity(exprs.len());
    let mut reservation = ctx.memory.reserve();
    for expr in exprs {
        let array = expr.eval_uncharged(ctx, input)?;
        if !matches!(expr, Expr::Column { .. }) {
            reservation.grow(array.get_array_memory_size())?;
        }
        arrays.push(array);
    }
    from_arrays(schema, arrays, input.num_rows())
}
