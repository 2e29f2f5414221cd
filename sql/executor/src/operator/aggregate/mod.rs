//! GROUP BY, DISTINCT and aggregate functions, in one stage or in two.
//!
//! DataFusion's operator, which is costly to start, runs only for a hash aggregation of a large input.

mod distinct;
mod distinct_args;
mod parallel;
pub(crate) mod window;

use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef as ArrowSchemaRef;
use arrow::record_batch::RecordBatch;
use arrow::row::{RowConverter, Rows, SortField};
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::{Expr, batch, registry};
use rutile_operators::adapter;
use rutile_operators::store_plan::aggregate::{AggregatePhase, ComputedInput, Grouping};
use rutile_planner::plan::logical::BoundAggregateCall;
use rutile_planner::plan::physical::{AggregateNode, PhysicalNode, PhysicalPlan};
use rutile_types::field_type::Family;
use rutile_types::{array, batch_size};

use self::distinct::SeenRows;
use super::scan::gather;
use super::small_input::Buffered;
use super::{ExecContext, RowStream, filter, memory_queue, small_input, sort};
use crate::operator;

pub(crate) fn open(node: &AggregateNode, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let schema = plan.schema.arrow();
    if node.group.is_empty() && node.calls.is_empty() {
        // A single group with no output columns.
        let batch = array::from_arrays(&schema, Vec::new(), 1)?;
        return Ok(futures::stream::once(async move { Ok(batch) }).boxed());
    }
    let hashed = (!node.is_streaming && ctx.has_demand()).then(|| input_context(node, plan, ctx));
    let ctx = hashed.as_ref().unwrap_or(ctx);
    let mut node = node;
    let mut stage = node.stage;
    if stage == AggregatePhase::Final
        && let PhysicalNode::Gather(gather) = &node.input.node
        && let PhysicalNode::Aggregate(partial) = &gather.input.node
        && gather::runs_locally(gather, ctx)?
    {
        // The plan is not pushed down, so a single stage is enough.
        node = partial;
        stage = AggregatePhase::Complete;
    }
    let input = operator::open(&node.input, ctx)?;
    if !node.is_streaming && ctx.has_demand() {
        let rows = match stage {
            AggregatePhase::Final => {
                in_plan_order(input, grouping(node, ctx)?.order().to_vec(), Arc::clone(&schema))
            }
            AggregatePhase::Complete | AggregatePhase::Partial => {
                let group = node.group.clone();
                let schema = Arc::clone(&schema);
                let eval = Arc::clone(&ctx.eval);
                input.map(move |batch| batch::project(&batch?, &group, &schema, &eval)).boxed()
            }
        };
        let seen = SeenRows::new(node.group.iter().map(Expr::field_type), ctx);
        return Ok(distinct::incremental(rows, seen, schema, ctx));
    }
    if stage == AggregatePhase::Complete && parallel::suits(node, ctx) {
        return parallel::open(node, input, schema, ctx);
    }
    if is_bytewise_distinct(node) && stage == AggregatePhase::Complete && !ctx.has_demand() {
        return Ok(distinct(node, input, schema, ctx));
    }
    let grouping = grouping(node, ctx)?;
    let input = match grouping.computed_input() {
        Some(columns) => distinct_args::open(compute(input, columns, ctx), columns, node.is_streaming, ctx),
        None => input,
    };
    run(grouping, stage, node.is_streaming, input, schema, ctx)
}

/// Computes the columns that a grouping reads instead of `rows`.
fn compute(rows: RowStream, columns: &ComputedInput, ctx: &ExecContext) -> RowStream {
    // Without rows, a constant argument must raise no warning.
    let rows = rows.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).boxed();
    filter::project_all(rows, Arc::clone(&columns.exprs), Arc::clone(&columns.schema), &ctx.eval)
}

/// Runs one stage over an input that has the columns of [`Grouping::input_schema`].
fn run(
    grouping: Grouping,
    stage: AggregatePhase,
    is_streaming: bool,
    input: RowStream,
    schema: ArrowSchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let order = grouping.order().to_vec();
    let groups = match stage {
        _ if !grouping.has_keys() => grouping.single_group(stage, input)?,
        _ if is_streaming => grouping.stream_aggregate(stage, input)?,
        AggregatePhase::Partial => grouping.hash_aggregate(stage, input)?,
        AggregatePhase::Complete | AggregatePhase::Final => {
            let ctx = ctx.clone();
            let groups = async move {
                match small_input::read(input, &ctx.statement).await? {
                    Buffered::Small(batches) => {
                        let rows = futures::stream::iter(batches.into_iter().map(Ok)).boxed();
                        grouping.hash_aggregate(stage, rows)
                    }
                    Buffered::Large(rows) => spilling(&grouping, stage, rows, &ctx).await,
                }
            };
            futures::stream::once(groups).try_flatten().boxed()
        }
    };
    Ok(if stage == AggregatePhase::Partial { groups } else { in_plan_order(groups, order, schema) })
}

/// Returns whether a node is a DISTINCT whose rows [`SeenRows`] can compare. It would tell positive from
/// negative zero.
fn is_bytewise_distinct(node: &AggregateNode) -> bool {
    node.calls.is_empty() && node.group.iter().all(|expr| expr.field_type().family() != Family::Double)
}

/// Returns the context for the input of a hash aggregation below a LIMIT. A demand remains only for a
/// DISTINCT that is expected to stop early.
fn input_context(node: &AggregateNode, plan: &PhysicalPlan, ctx: &ExecContext) -> ExecContext {
    let may_stop =
        is_bytewise_distinct(node) && node.stage != AggregatePhase::Partial && ctx.demand.is_none();
    let wanted = ctx.rows_wanted.filter(|wanted| may_stop && (*wanted as f64) < plan.rows);
    // The duplicates of a row may be adjacent or spread evenly, so take the geometric mean.
    let duplicates = source_plan(node).map_or(1.0, |source| source.rows / plan.rows).max(1.0).sqrt();
    ExecContext {
        rows_wanted: wanted.map(|rows| (rows as f64 * duplicates) as usize),
        ..ctx.without_demand()
    }
}

/// Runs DataFusion's hash aggregation, which can spill to disk.
async fn spilling(
    grouping: &Grouping,
    stage: AggregatePhase,
    input: RowStream,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let input_schema = grouping.input_schema(stage)?;
    let (sample, input) = small_input::peek(input).await?;
    // Spilled groups are merged like sorted rows.
    let memory = &ctx.statement.memory;
    let task = match sort::merge_batch_rows(sample.as_slice(), memory) {
        batch_size::BATCH_ROWS_MAX => ctx.task(),
        rows => adapter::task_context_with_batches(memory, rows),
    };
    let input = memory_queue::with_waiting(input, ctx);
    adapter::execute(grouping.operator(stage, adapter::input(input, input_schema))?, &task)
}

/// Converts complete groups to the plan's schema; see [`Grouping::order`].
fn in_plan_order(groups: RowStream, order: Vec<usize>, schema: ArrowSchemaRef) -> RowStream {
    groups.map(move |batch| filter::select(&batch?, &order, &schema)).boxed()
}

/// Runs DISTINCT (grouping without calls). A small input is deduplicated directly as one batch.
fn distinct(node: &AggregateNode, input: RowStream, schema: ArrowSchemaRef, ctx: &ExecContext) -> RowStream {
    let group = node.group.clone();
    let is_streaming = node.is_streaming;
    let input_schema = node.input.schema.arrow();
    let ctx = ctx.clone();
    let rows = async move {
        match small_input::read(input, &ctx.statement).await? {
            Buffered::Small(batches) => {
                let rows =
                    batch::project(&concat_batches(&input_schema, &batches)?, &group, &schema, &ctx.eval)?;
                let distinct = SeenRows::new(group.iter().map(Expr::field_type), &ctx).insert(&rows, &ctx);
                Ok::<_, Error>(futures::stream::iter([distinct]).boxed())
            }
            Buffered::Large(rows) => {
                let grouping = Grouping::new(&group, &[], &input_schema, &ctx.eval)?;
                let stage = AggregatePhase::Complete;
                let order = grouping.order().to_vec();
                let groups = if is_streaming {
                    grouping.stream_aggregate(stage, rows)?
                } else {
                    spilling(&grouping, stage, rows, &ctx).await?
                };
                Ok(in_plan_order(groups, order, schema))
            }
        }
    };
    futures::stream::once(rows).try_flatten().boxed()
}

/// Encodes row keys that are bytewise equal exactly when SQL considers the rows equal. `values` are the
/// results of `exprs` on the batch.
pub(crate) fn keys(
    exprs: &[Expr],
    values: &[ArrayRef],
    batch: &RecordBatch,
    ctx: &ExecContext,
) -> Result<Rows> {
    let mut fields = Vec::with_capacity(exprs.len());
    let mut keys = Vec::with_capacity(exprs.len());
    for (expr, value) in exprs.iter().zip(values) {
        let key_expr = registry::sort_key(expr.clone());
        let key = if key_expr == *expr { Arc::clone(value) } else { key_expr.eval(&ctx.eval, batch)? };
        fields.push(SortField::new(key.data_type().clone()));
        keys.push(key);
    }
    Ok(RowConverter::new(fields)?.convert_columns(&keys)?)
}

/// Returns the output schema of a partial stage.
pub(crate) fn partial_schema(node: &AggregateNode, ctx: &ExecContext) -> Result<ArrowSchemaRef> {
    grouping(node, ctx)?.partial_schema()
}

fn grouping(node: &AggregateNode, ctx: &ExecContext) -> Result<Grouping> {
    let calls: Vec<_> = node.calls.iter().map(BoundAggregateCall::to_agg_call).collect();
    let rows = source_plan(node)?.schema.arrow();
    Grouping::new(&node.group, &calls, &rows, &ctx.eval)
}

/// Returns the plan that produces the rows to aggregate.
fn source_plan(node: &AggregateNode) -> Result<&PhysicalPlan> {
    if node.stage != AggregatePhase::Final {
        return Ok(&node.input);
    }
    if let PhysicalNode::Gather(gather) = &node.input.node
        && let PhysicalNode::Aggregate(partial) = &gather.input.node
    {
        return Ok(&partial.input);
    }
    Err(Error::internal("final aggregation has no partial aggregation below it"))
}
