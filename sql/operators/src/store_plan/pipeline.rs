//! Executes the steps of a coprocessor plan over a stream of batches.

use std::sync::Arc;

use arrow::array::BooleanArray;
use arrow::compute::{SortOptions, filter_record_batch};
use arrow::datatypes::{Field, Schema, SchemaRef};
use arrow::record_batch::RecordBatch;
use datafusion_execution::TaskContext;
use datafusion_physical_expr_common::sort_expr::PhysicalSortExpr;
use futures::StreamExt;
use rand::RngExt as _;
use rutile_error::Result;
use rutile_expr::batch;
use rutile_expr::context::EvalContext;
use rutile_expr::expr::{Expr, dictionary};
use rutile_expr::func::registry;

use super::StoreStep;
use super::aggregate::{AggregatePhase, Grouping};
use crate::adapter::{self, Batches};
use crate::physical::PhysicalExpression;

/// Returns the output schema of a projection.
#[must_use]
pub fn project_schema(exprs: &[Expr]) -> SchemaRef {
    let field = |(i, expr): (usize, &Expr)| Field::new(format!("c{i}"), expr.field_type().arrow(), true);
    Arc::new(Schema::new(exprs.iter().enumerate().map(field).collect::<Vec<_>>()))
}

/// Applies the steps and returns the output stream and its schema. Nothing runs until the stream is polled.
///
/// The input may be dictionary-encoded, and only needs to contain the columns that the first step reads.
///
/// # Errors
///
/// Fails if an aggregate cannot be resolved or an operator cannot be built.
pub fn run(
    steps: &[StoreStep],
    mut rows: Batches,
    mut schema: SchemaRef,
    ctx: &Arc<EvalContext>,
    task: &Arc<TaskContext>,
) -> Result<(Batches, SchemaRef)> {
    if steps.first().and_then(StoreStep::required_columns).is_none() {
        let schema = Arc::clone(&schema);
        rows = rows.map(move |rows| dictionary::decode_batch(&rows?, &schema)).boxed();
    }
    for step in steps {
        (rows, schema) = apply_step(step, rows, schema, ctx, task)?;
    }
    Ok((rows, schema))
}

fn apply_step(
    step: &StoreStep,
    rows: Batches,
    schema: SchemaRef,
    ctx: &Arc<EvalContext>,
    task: &Arc<TaskContext>,
) -> Result<(Batches, SchemaRef)> {
    let ctx = Arc::clone(ctx);
    Ok(match step {
        StoreStep::Filter(predicates) => {
            let predicates = predicates.clone();
            (rows.map(move |rows| batch::filter(rows?, &predicates, &ctx)).boxed(), schema)
        }
        StoreStep::Project(exprs) => {
            let output = project_schema(exprs);
            let exprs = exprs.clone();
            let schema = Arc::clone(&output);
            (rows.map(move |rows| batch::project(&rows?, &exprs, &schema, &ctx)).boxed(), output)
        }
        StoreStep::Aggregate { group, calls, streaming } => {
            let grouping = Grouping::new(group, calls, &schema, &ctx)?;
            let schema = grouping.partial_schema()?;
            let phase = AggregatePhase::Partial;
            let groups = match (group.is_empty(), streaming) {
                (true, _) => grouping.single_group(phase, rows)?,
                (false, true) => grouping.stream_aggregate(phase, rows)?,
                (false, false) => grouping.hash_aggregate(phase, rows)?,
            };
            (groups, schema)
        }
        StoreStep::TopN { keys, limit } => {
            let ordering = keys.iter().map(|(expr, desc)| PhysicalSortExpr {
                expr: PhysicalExpression::with_schema(registry::sort_key(expr.clone()), &schema, &ctx),
                options: SortOptions { descending: *desc, nulls_first: !*desc },
            });
            (adapter::stable_top_n(rows, &schema, ordering.collect(), Some(*limit), task)?, schema)
        }
        StoreStep::Limit(limit) => (apply_limit(rows, *limit), schema),
        StoreStep::Sample(rate) => {
            let rate = *rate;
            (rows.map(move |rows| sample_rows(&rows?, rate)).boxed(), schema)
        }
    })
}

fn apply_limit(rows: Batches, limit: usize) -> Batches {
    let state = (rows, limit);
    futures::stream::try_unfold(state, |(mut rows, remaining)| async move {
        if remaining == 0 {
            return Ok(None);
        }
        let Some(batch) = rows.next().await.transpose()? else { return Ok(None) };
        let batch = batch.slice(0, batch.num_rows().min(remaining));
        let remaining = remaining - batch.num_rows();
        Ok(Some((batch, (rows, remaining))))
    })
    .boxed()
}

fn sample_rows(rows: &RecordBatch, rate: f64) -> Result<RecordBatch> {
    let mut random = rand::rng();
    let keep: BooleanArray = (0..rows.num_rows()).map(|_| Some(random.random_bool(rate))).collect();
    Ok(filter_record_batch(rows, &keep)?)
}
