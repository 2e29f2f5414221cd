//! Adapters for running DataFusion operators over the executor's streams.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion_common::DataFusionError;
use datafusion_execution::TaskContext;
use datafusion_physical_expr_common::sort_expr::PhysicalSortExpr;
use datafusion_physical_plan::ExecutionPlan;
use futures::StreamExt;
use rutile_expr::operator::Batches;
pub use rutile_expr::operator::{BATCH_ROWS_MAX, sort_context, task_context};

use super::RowStream;
use rutile_error::{Error, Result};

/// Runs an operator whose inputs were created by [`input`].
///
/// # Errors
///
/// Fails if DataFusion cannot start the operator.
pub fn run(operator: Arc<dyn ExecutionPlan>, task: Arc<TaskContext>) -> Result<RowStream> {
    let stream = rutile_expr::operator::execute(operator, &task)?;
    Ok(stream.map(|batch| batch.map_err(Error::from)).boxed())
}

/// Sorts `rows` and returns the first `fetch` of them, or all if `fetch` is `None`.
///
/// # Errors
///
/// Fails if the sort operator cannot be built.
pub fn top_n(
    rows: RowStream,
    schema: SchemaRef,
    ordering: Vec<PhysicalSortExpr>,
    fetch: Option<usize>,
    task: &Arc<TaskContext>,
) -> Result<RowStream> {
    let sorted = rutile_expr::operator::stable_top_n(batches(rows), &schema, ordering, fetch, task)?;
    Ok(sorted.map(|batch| batch.map_err(Error::from)).boxed())
}

/// Wraps a stream as an operator input, which can be executed only once.
pub fn input(stream: RowStream, schema: SchemaRef) -> Arc<dyn ExecutionPlan> {
    rutile_expr::operator::input(batches(stream), schema)
}

/// Converts a stream's errors to DataFusion errors.
pub fn batches(rows: RowStream) -> Batches {
    rows.map(|batch| batch.map_err(DataFusionError::from)).boxed()
}
