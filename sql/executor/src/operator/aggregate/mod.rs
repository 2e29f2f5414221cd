//! GROUP BY, DISTINCT and aggregate functions, in one stage or in two.

pub(crate) mod window;

use std::sync::Arc;

use ahash::AHashSet;
use arrow::array::{Array, ArrayRef, UInt32Array};
use arrow::compute::{concat_batches, take};
use arrow::datatypes::SchemaRef as ArrowSchemaRef;
use arrow::record_batch::RecordBatch;
use arrow::row::{RowConverter, Rows, SortField};
use futures::{StreamExt, TryStreamExt};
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
    if node.stage == AggregatePhase::Final
        && let PhysicalNode::Gather(gather) = &node.input.node
        && let PhysicalNode::Aggregate(partial) = &gather.input.node
        && gather::runs_locally(gather, ctx)?
    {
        // The plan is not pushed down, so a single stage is enough.
        let single_stage = AggregateNode { stage: AggregatePhase::Complete, ..partial.clone() };
        return open(&single_stage, plan, ctx);
    }
    // Positive and negative zero are equal, but the byte keys of the small-input path would distinguish them.
    let bytewise = node.group.iter().all(|expr| expr.field_type().family() != Family::Double);
    if node.calls.is_empty() && node.stage == AggregatePhase::Complete && bytewise {
        return distinct(node, plan, ctx);
    }
    grouped(node, plan, ctx, None)
}

/// Runs DISTINCT (grouping without calls). A small input is deduplicated directly as one batch.
fn distinct(node: &AggregateNode, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let input = operator::open(&node.input, ctx)?;
    let (node, plan, ctx) = (node.clone(), plan.clone(), ctx.clone());
    let rows = async move {
        match small_input::read(input).await? {
            Buffered::Small(batches) => {
                let batch = concat_batches(&node.input.schema.arrow(), &batches)?;
                let distinct = distinct_rows(&batch, &node, &plan, &ctx)?;
                Ok(futures::stream::once(async move { Ok(distinct) }).boxed())
            }
            Buffered::Large(rows) => grouped(&node, &plan, &ctx, Some(rows)),
        }
    };
    Ok(futures::stream::once(rows).try_flatten().boxed())
}

/// Returns the first row of each set of rows with equal keys.
fn distinct_rows(
    batch: &RecordBatch,
    node: &AggregateNode,
    plan: &PhysicalPlan,
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    let values =
        node.group.iter().map(|expr| Ok(expr.eval(&ctx.eval, batch)?)).collect::<Result<Vec<_>>>()?;
    let rows = keys(&node.group, &values, batch, ctx)?;
    let mut seen = AHashSet::with_capacity(rows.num_rows());
    let first: UInt32Array =
        (0..rows.num_rows()).filter(|row| seen.insert(rows.row(*row).data())).map(|row| row as u32).collect();
    let columns = values.iter().map(|value| take(value, &first, None)).collect::<Result<Vec<_>, _>>()?;
    filter::batch(&plan.schema.arrow(), columns, first.len())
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

/// Runs the general aggregation operator. `input` is the input stream, if it is already open.
fn grouped(
    node: &AggregateNode,
    plan: &PhysicalPlan,
    ctx: &ExecContext,
    input: Option<RowStream>,
) -> Result<RowStream> {
    let schema = plan.schema.arrow();
    let grouping = grouping(node, ctx)?;
    let input_schema = match node.stage {
        AggregatePhase::Final => grouping.partial_schema()?,
        AggregatePhase::Complete | AggregatePhase::Partial => node.input.schema.arrow(),
    };
    let input = match input {
        Some(input) => input,
        None => operator::open(&node.input, ctx)?,
    };
    let order = grouping.order().to_vec();
    let rows = match node.is_streaming {
        true => {
            grouping.stream_aggregate(node.stage, datafusion::batches(input))?.map_err(Error::from).boxed()
        }
        false => datafusion::run(
            grouping.operator(node.stage, datafusion::input(input, input_schema))?,
            ctx.task(),
        )?,
    };
    if node.stage == AggregatePhase::Partial {
        return Ok(rows);
    }
    Ok(rows
        .map(move |batch| {
            let batch = batch?;
            let columns = order.iter().map(|position| Arc::clone(batch.column(*position))).collect();
            filter::batch(&schema, columns, batch.num_rows())
        })
        .boxed())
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
