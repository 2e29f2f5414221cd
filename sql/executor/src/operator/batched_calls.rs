//! Makes the subquery calls of a projection for a batch of rows at a time.
//!
//! The plan of a batched subquery is an index join whose outer side is the row of arguments. The arguments of
//! all rows of a batch take the place of that row. The join returns one value for each of them, in order.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::datatypes::SchemaRef as ArrowSchemaRef;
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::batch::project;
use rutile_expr::{Expr, Volatility};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::{INDEX_JOIN_OUTER_ROWS_MAX, PhysicalNode, PhysicalPlan};
use rutile_planner::plan::schema::{OutputColumn, Schema};
use rutile_types::array::from_arrays;
use rutile_types::batch_size::string_bytes;

use super::join::index_join::{self, FIRST_OUTER_ROWS, Lookups};
use super::{ExecContext, RowStream, explain, filter};
use crate::operator;

/// The calls of one subquery.
struct BatchedCall {
    /// The arguments, over the input of the projection.
    arguments: Vec<Expr>,
    argument_schema: ArrowSchemaRef,
    lookups: Box<Lookups>,
    plan: Arc<PhysicalPlan>,
}

impl BatchedCall {
    /// Returns `None` if `expr` is not a call that can be batched for an input of `width` columns.
    fn new(expr: &Expr, width: usize, ctx: &ExecContext) -> Option<BatchedCall> {
        let Expr::Call(call) = expr else { return None };
        let plan = ctx.batched_plan(call)?;
        let arguments = &call.args[1..];
        let can_run_early = |argument: &Expr| {
            !argument.may_raise()
                && argument.volatility() < Volatility::Volatile
                && argument.columns().iter().all(|position| *position < width)
        };
        let mut join_plan = &**plan;
        while let PhysicalNode::Project { input, .. } = &join_plan.node {
            join_plan = input;
        }
        let PhysicalNode::IndexJoin(join) = &join_plan.node else { return None };
        let joins_arguments = join.is_one_to_one && matches!(join.outer.node, PhysicalNode::Values { .. });
        (joins_arguments && arguments.iter().all(can_run_early)).then(|| BatchedCall {
            arguments: arguments.to_vec(),
            argument_schema: join.outer.schema.arrow(),
            lookups: Box::new(Lookups::new(join, join_plan, ctx.without_demand())),
            plan: Arc::clone(plan),
        })
    }

    /// Returns the rows of `plan`, a part of the subquery's plan, for the rows of `input`.
    fn open(&self, plan: &PhysicalPlan, input: &RecordBatch, ctx: &ExecContext) -> RowStream {
        let rows = if let PhysicalNode::Project { input: below, exprs } = &plan.node {
            filter::project_all(
                self.open(below, input, ctx),
                exprs[..].into(),
                plan.schema.arrow(),
                &ctx.eval,
            )
        } else {
            let arguments = project(input, &self.arguments, &self.argument_schema, &ctx.eval);
            self.lookups.clone().join_all(futures::stream::iter([arguments]).boxed())
        };
        match &ctx.profile {
            Some(profile) => explain::instrumented(rows, plan, Arc::clone(profile)),
            None => rows,
        }
    }
}

/// Opens the `input` of a projection, and appends the values of the batched calls among `exprs` to its rows.
/// Replaces those calls by references to the new columns. Also returns the schema of the rows.
///
/// # Errors
///
/// Fails if the input cannot be opened.
pub(super) fn precompute(
    input: &PhysicalPlan,
    exprs: &mut [Expr],
    ctx: &ExecContext,
) -> Result<(RowStream, SchemaRef)> {
    let rows = operator::open(input, ctx)?;
    let width = input.schema.len();
    let mut calls = Vec::new();
    let mut columns = Vec::new();
    let mut positions = HashMap::new();
    for expr in exprs.iter_mut().filter(|expr| ctx.on_demand.is_some() && expr.runs_subquery()) {
        *expr = std::mem::replace(expr, Expr::null()).transform(&mut |part| {
            let Some(call) = BatchedCall::new(&part, width, ctx) else { return part };
            let field_type = part.field_type().clone();
            let position = *positions.entry(part).or_insert_with(|| {
                let position = width + calls.len();
                calls.push(call);
                columns.push(OutputColumn::computed(position, "", field_type.clone()));
                position
            });
            Expr::column(position, "", field_type)
        });
    }
    if calls.is_empty() {
        return Ok((rows, Arc::clone(&input.schema)));
    }
    let schema = Schema::new(input.schema.columns.iter().cloned().chain(columns).collect());
    let reads_ahead = !input.locks_rows() && !exprs.iter().any(Expr::depends_on_row_order);
    let first_rows = ctx.rows_wanted.unwrap_or(FIRST_OUTER_ROWS).clamp(1, FIRST_OUTER_ROWS);
    let sizes = first_rows..=INDEX_JOIN_OUTER_ROWS_MAX;
    let chunks = index_join::chunks(rows, input.schema.arrow(), sizes, reads_ahead, None);
    let arrow_schema = schema.arrow();
    let ctx = ctx.clone();
    let extended = chunks.map_ok(move |chunk| {
        let open =
            |call: &BatchedCall| CallResults { batches: call.open(&call.plan, &chunk, &ctx), rest: None };
        let results = calls.iter().map(open).collect();
        let batch =
            ExtendedBatch { rest: chunk, results, schema: Arc::clone(&arrow_schema), ctx: ctx.clone() };
        futures::stream::try_unfold(batch, ExtendedBatch::next_rows)
    });
    Ok((extended.try_flatten().boxed(), schema))
}

/// The values of one subquery for the rows of a batch. Long values arrive in several parts.
struct CallResults {
    batches: RowStream,
    /// The values that have arrived and have not been returned.
    rest: Option<ArrayRef>,
}

impl CallResults {
    /// Removes and returns at least one value.
    async fn take(&mut self) -> Result<ArrayRef> {
        loop {
            if let Some(values) = self.rest.take().filter(|values| !values.is_empty()) {
                return Ok(values);
            }
            let batch = self.batches.try_next().await?;
            let batch = batch.ok_or_else(|| Error::internal("a batched subquery has too few values"))?;
            self.rest = Some(Arc::clone(batch.column(0)));
        }
    }
}

/// A batch of input rows that is being extended by the values of the subqueries.
struct ExtendedBatch {
    /// The rows that have not been returned.
    rest: RecordBatch,
    results: Vec<CallResults>,
    schema: ArrowSchemaRef,
    ctx: ExecContext,
}

impl ExtendedBatch {
    /// Returns the next rows for which all values have arrived.
    async fn next_rows(mut self) -> Result<Option<(RecordBatch, ExtendedBatch)>> {
        let rows_left = self.rest.num_rows();
        if rows_left == 0 {
            return Ok(None);
        }
        let mut reservation = self.ctx.statement.memory.reserve();
        let mut arrived = Vec::with_capacity(self.results.len());
        for results in &mut self.results {
            let values = results.take().await?;
            reservation.grow(string_bytes(std::slice::from_ref(&values)))?;
            if values.len() >= rows_left {
                assert_eq!(values.len(), rows_left, "a batched subquery has one value for each row");
                // This frees the rows that the join has looked up.
                results.batches = futures::stream::empty().boxed();
            }
            arrived.push(values);
        }
        let rows = arrived.iter().map(|values| values.len()).fold(rows_left, usize::min);
        let mut columns = self.rest.slice(0, rows).columns().to_vec();
        for (results, values) in self.results.iter_mut().zip(arrived) {
            columns.push(values.slice(0, rows));
            results.rest = Some(values.slice(rows, values.len() - rows));
        }
        self.rest = self.rest.slice(rows, rows_left - rows);
        Ok(Some((from_arrays(&self.schema, columns, rows)?, self)))
    }
}
