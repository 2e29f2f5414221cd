//! GROUP BY, DISTINCT and aggregate functions, in one stage or in two.
//!
//! DataFusion's operator, which is costly to start, runs only for a hash aggregation of a large input.

pub(crate) mod window;

use std::sync::Arc;

use ahash::AHashSet;
use arrow::array::{Array, ArrayRef, UInt32Array};
use arrow::compute::{concat_batches, take};
use arrow::datatypes::SchemaRef as ArrowSchemaRef;
use arrow::record_batch::RecordBatch;
use arrow::row::{RowConverter, Rows, SortField};
use futures::{StreamExt, TryStreamExt};
use rutile_expr::operator::Batches;
use rutile_expr::store_plan::aggregate::{AggregatePhase, Grouping};
use rutile_expr::types::field_type::Family;
use rutile_expr::{Expr, registry};

use super::scan::gather;
use super::small_input;
use super::small_input::Buffered;
use super::{ExecContext, RowStream};
use super::{datafusion, filter};
use crate::operator;
use rutile_error::{Error, Result};
use rutile_planner::plan::logical::BoundAggregateCall;
use rutile_planner::plan::physical::{AggregateNode, PhysicalNode, PhysicalPlan};

pub(crate) fn open(node: &AggregateNode, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let schema = plan.schema.arrow();
    if node.group.is_empty() && node.calls.is_empty() {
        // A single group with no output columns.
        let batch = filter::batch(&schema, Vec::new(), 1)?;
        return Ok(futures::stream::once(async move { Ok(batch) }).boxed());
    }
    let (mut node, mut stage) = (node, node.stage);
    if stage == AggregatePhase::Final
        && let PhysicalNode::Gather(gather) = &node.input.node
        && let PhysicalNode::Aggregate(partial) = &gather.input.node
        && gather::runs_locally(gather, ctx)?
    {
        // The plan is not pushed down, so a single stage is enough.
        (node, stage) = (partial, AggregatePhase::Complete);
    }
    let input = operator::open(&node.input, ctx)?;
    // Positive and negative zero are equal, but the byte keys of the small-input path would distinguish them.
    let bytewise = node.group.iter().all(|expr| expr.field_type().family() != Family::Double);
    let stops_early = node.is_streaming && ctx.has_demand();
    if node.calls.is_empty() && stage == AggregatePhase::Complete && bytewise && !stops_early {
        return Ok(distinct(node, input, schema, ctx));
    }
    let grouping = grouping(node, ctx)?;
    let order = grouping.order().to_vec();
    let groups = match stage {
        _ if node.group.is_empty() => from_batches(grouping.single_group(stage, datafusion::batches(input))?),
        _ if node.is_streaming => from_batches(grouping.stream_aggregate(stage, datafusion::batches(input))?),
        AggregatePhase::Partial => from_batches(grouping.hash_aggregate(stage, datafusion::batches(input))?),
        AggregatePhase::Complete | AggregatePhase::Final => {
            let (input_schema, ctx) = (node.input.schema.arrow(), ctx.clone());
            let groups = async move {
                match small_input::read(input).await? {
                    Buffered::Small(batches) => {
                        let rows = futures::stream::iter(batches.into_iter().map(Ok)).boxed();
                        Ok(from_batches(grouping.hash_aggregate(stage, rows)?))
                    }
                    Buffered::Large(rows) => spilling(&grouping, stage, rows, input_schema, &ctx),
                }
            };
            futures::stream::once(groups).try_flatten().boxed()
        }
    };
    Ok(if stage == AggregatePhase::Partial { groups } else { in_plan_order(groups, order, schema) })
}

fn from_batches(batches: Batches) -> RowStream {
    batches.map_err(Error::from).boxed()
}

/// Runs DataFusion's hash aggregation, which can spill to disk. `input_schema` describes the input of the
/// complete phase.
fn spilling(
    grouping: &Grouping,
    stage: AggregatePhase,
    input: RowStream,
    input_schema: ArrowSchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let input_schema = if stage == AggregatePhase::Final { grouping.partial_schema()? } else { input_schema };
    datafusion::run(grouping.operator(stage, datafusion::input(input, input_schema))?, ctx.task())
}

/// Converts complete groups to the plan's schema; see [`Grouping::order`].
fn in_plan_order(groups: RowStream, order: Vec<usize>, schema: ArrowSchemaRef) -> RowStream {
    let reordered = groups.map(move |batch| {
        let batch = batch?;
        let columns = order.iter().map(|position| Arc::clone(batch.column(*position))).collect();
        filter::batch(&schema, columns, batch.num_rows())
    });
    reordered.boxed()
}

/// Runs DISTINCT (grouping without calls). A small input is deduplicated directly as one batch.
fn distinct(node: &AggregateNode, input: RowStream, schema: ArrowSchemaRef, ctx: &ExecContext) -> RowStream {
    let (group, is_streaming) = (node.group.clone(), node.is_streaming);
    let (input_schema, ctx) = (node.input.schema.arrow(), ctx.clone());
    let rows = async move {
        match small_input::read(input).await? {
            Buffered::Small(batches) => {
                let distinct =
                    distinct_rows(&concat_batches(&input_schema, &batches)?, &group, &schema, &ctx);
                Ok::<_, Error>(futures::stream::iter([distinct]).boxed())
            }
            Buffered::Large(rows) => {
                let (grouping, stage) =
                    (Grouping::new(&group, &[], &input_schema, &ctx.eval)?, AggregatePhase::Complete);
                let order = grouping.order().to_vec();
                let groups = match is_streaming {
                    true => from_batches(grouping.stream_aggregate(stage, datafusion::batches(rows))?),
                    false => spilling(&grouping, stage, rows, input_schema, &ctx)?,
                };
                Ok(in_plan_order(groups, order, schema))
            }
        }
    };
    futures::stream::once(rows).try_flatten().boxed()
}

/// Returns the first row of each set of rows with equal keys.
fn distinct_rows(
    batch: &RecordBatch,
    group: &[Expr],
    schema: &ArrowSchemaRef,
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    let values = group.iter().map(|expr| Ok(expr.eval(&ctx.eval, batch)?)).collect::<Result<Vec<_>>>()?;
    let rows = keys(group, &values, batch, ctx)?;
    let mut seen = AHashSet::with_capacity(rows.num_rows());
    let first: UInt32Array =
        (0..rows.num_rows()).filter(|row| seen.insert(rows.row(*row).data())).map(|row| row as u32).collect();
    let columns = values.iter().map(|value| take(value, &first, None)).collect::<Result<Vec<_>, _>>()?;
    filter::batch(schema, columns, first.len())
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
    Ok(grouping(node, ctx)?.partial_schema()?)
}

fn grouping(node: &AggregateNode, ctx: &ExecContext) -> Result<Grouping> {
    let calls: Vec<_> = node.calls.iter().map(BoundAggregateCall::to_agg_call).collect();
    let rows = source_plan(node)?.schema.arrow();
    Ok(Grouping::new(&node.group, &calls, &rows, &ctx.eval)?)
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
