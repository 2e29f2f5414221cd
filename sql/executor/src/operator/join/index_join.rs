//! Index join: looks up the keys of a batch of outer rows together, then hash-joins the fetched rows with
//! that batch.

use std::sync::Arc;

use arrow::datatypes::Schema;
use arrow::record_batch::RecordBatch;
use datafusion_common::{JoinSide, JoinType, NullEquality};
use datafusion_physical_plan::joins::{HashJoinExec, PartitionMode};
use futures::{StreamExt, TryStreamExt};
use rutile_expr::Expr;
use rutile_expr::array::datum_at;
use rutile_expr::physical::PhysicalExpression;
use rutile_expr::types::Datum;

use crate::operator;
use crate::operator::demand::Demand;
use crate::operator::explain::OriginalNodes;
use crate::operator::limit::Bounds;
use crate::operator::{ExecContext, RowStream};
use crate::operator::{datafusion, demand, filter, join, limit};
use rutile_catalog::model::{HandleKind, IndexInfo};
use rutile_error::{Error, Result};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::{INDEX_JOIN_OUTER_ROWS_MAX, IndexJoin, PhysicalNode, PhysicalPlan};
use rutile_planner::plan::range::RangeExpr;

/// Number of outer rows in the first lookup batch.
const OUTER_ROWS_MIN: usize = 64;

pub(crate) fn open(node: &IndexJoin, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let may_fan_out = !matches!(node.kind, JoinKind::Semi | JoinKind::Anti) && !has_unique_inner(node);
    let reads_ahead = !ctx.may_lock() || !node.outer.locks_rows();
    let mut outer_ctx = if may_fan_out { ctx.with_fan_out() } else { ctx.clone() };
    if !reads_ahead && node.inner.locks_rows() {
        outer_ctx = outer_ctx.paced();
    }
    let outer = operator::open(&node.outer, &outer_ctx)?;
    let originals = ctx.profile.as_ref().map(|_| OriginalNodes::from_plan(&node.inner));
    let (node, schema, ctx) = (Arc::new(node.clone()), Arc::clone(&plan.schema), ctx.clone());
    let joined = chunks(outer, node.outer.schema.arrow(), reads_ahead, outer_ctx.demand)
        .map(move |chunk| join_chunk(&node, chunk?, &schema, originals.as_ref(), &ctx));
    Ok(joined.try_flatten().boxed())
}

/// Returns the key by which the inner side is read.
fn inner_key(inner: &PhysicalPlan) -> Option<&Arc<IndexInfo>> {
    let index = match &inner.node {
        PhysicalNode::TableReader(reader) => reader.access.table.primary()?,
        PhysicalNode::IndexReader(reader) => &reader.index,
        PhysicalNode::IndexLookup(reader) => &reader.index,
        _ => return inner_key(inner.inputs().into_iter().next()?),
    };
    Some(index)
}

/// Returns whether each outer row has at most one inner row.
fn has_unique_inner(node: &IndexJoin) -> bool {
    inner_key(&node.inner).is_some_and(|key| key.unique && key.columns.len() == node.keys.len())
}

/// Returns whether every inner row that is found for an outer row joins with it.
fn joins_every_inner_row(node: &IndexJoin) -> bool {
    node.filter.is_empty()
        && node.on.iter().map(|(outer, _)| outer).eq(&node.keys)
        && inner_key(&node.inner).is_some_and(|key| key.columns.iter().all(|part| part.prefix.is_none()))
}

/// Regroups the outer rows into lookup batches. The batches start small and grow, because the query may need
/// only a few rows. Unless `reads_ahead` is set, a batch ends with the outer batch that it starts in.
fn chunks(
    outer: RowStream,
    schema: arrow::datatypes::SchemaRef,
    reads_ahead: bool,
    demand: Option<Demand>,
) -> RowStream {
    let state = (outer.fuse(), Vec::<RecordBatch>::new(), OUTER_ROWS_MIN, 0);
    futures::stream::try_unfold(state, move |(mut outer, mut buffered, size_max, returned)| {
        let schema = Arc::clone(&schema);
        let size = demand.as_ref().map_or(size_max, |demand| demand.batch_rows(returned).min(size_max));
        async move {
            let mut rows: usize = buffered.iter().map(RecordBatch::num_rows).sum();
            while rows == 0 || (reads_ahead && rows < size) {
                let Some(batch) = outer.next().await else { break };
                let batch = batch?;
                rows += batch.num_rows();
                buffered.push(batch);
            }
            if rows == 0 {
                return Ok(None);
            }
            let batch = arrow::compute::concat_batches(&schema, &buffered)?;
            let len = size.min(rows);
            let rest = batch.slice(len, rows - len);
            let buffered = if rest.num_rows() > 0 { vec![rest] } else { Vec::new() };
            let size_max = (size_max * 4).min(INDEX_JOIN_OUTER_ROWS_MAX);
            Ok(Some((batch.slice(0, len), (outer, buffered, size_max, returned + len))))
        }
    })
    .boxed()
}

fn join_chunk(
    node: &Arc<IndexJoin>,
    chunk: RecordBatch,
    schema: &SchemaRef,
    originals: Option<&OriginalNodes>,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let mut inner = (*node.inner).clone();
    set_keys(&mut inner, lookup_keys(&node.keys, std::slice::from_ref(&chunk), ctx)?)?;
    if let (Some(profile), Some(originals)) = (&ctx.profile, originals) {
        profile.add_copy(originals, &inner);
    }
    let is_single_lookup = chunk.num_rows() == 1 && ctx.may_lock() && inner.locks_rows();
    match node.kind {
        JoinKind::Semi | JoinKind::Anti if is_single_lookup && joins_every_inner_row(node) => {
            let first = limit::limited(demand::open(&inner, 1, ctx)?, Bounds { skip: 0, count: 1 });
            hash_join(node, chunk, first, schema, ctx)
        }
        JoinKind::Inner if is_single_lookup && ctx.demand.is_some() => {
            // The inner scan locks only as many rows as are pulled from it.
            let inner_rows = operator::open(&inner, ctx)?;
            let (node, schema, ctx) = (Arc::clone(node), Arc::clone(schema), ctx.clone());
            let joined = inner_rows.map(move |batch| {
                hash_join(&node, chunk.clone(), futures::stream::iter([batch]).boxed(), &schema, &ctx)
            });
            Ok(joined.try_flatten().boxed())
        }
        _ => hash_join(node, chunk, operator::open(&inner, &ctx.without_demand())?, schema, ctx),
    }
}

/// Joins a batch of outer rows with the inner rows that were found for it.
fn hash_join(
    node: &IndexJoin,
    chunk: RecordBatch,
    inner: RowStream,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let inner_input = datafusion::input(inner, node.inner.schema.arrow());
    let outer = futures::stream::once(async move { Ok(chunk) }).boxed();
    let outer = datafusion::input(outer, node.outer.schema.arrow());
    let (outer_schema, inner_schema) = (node.outer.schema.arrow(), node.inner.schema.arrow());
    let key = |expr: &Expr, names: &Schema| PhysicalExpression::with_schema(expr.clone(), names, &ctx.eval);
    let on = node
        .on
        .iter()
        .map(|(outer, inner)| (key(inner, inner_schema.as_ref()), key(outer, outer_schema.as_ref())))
        .collect();
    let inputs = [(&*node.outer, JoinSide::Right), (&*node.inner, JoinSide::Left)];
    let condition = join::condition(&node.filter, inputs, ctx);
    let kind = match node.kind {
        JoinKind::Inner => JoinType::Inner,
        JoinKind::Left => JoinType::Right,
        JoinKind::Semi => JoinType::RightSemi,
        JoinKind::Anti => JoinType::RightAnti,
        JoinKind::Right | JoinKind::NullAwareAnti | JoinKind::Mark => {
            return Err(Error::internal("unsupported join kind for an index join"));
        }
    };
    let (mode, nulls) = (PartitionMode::CollectLeft, NullEquality::NullEqualsNothing);
    let operator = HashJoinExec::try_new(inner_input, outer, on, condition, &kind, None, mode, nulls, false)?;
    let rows = datafusion::run(Arc::new(operator), ctx.task())?;
    // The operator outputs the inner columns first.
    let split =
        if matches!(node.kind, JoinKind::Inner | JoinKind::Left) { node.inner.schema.len() } else { 0 };
    let schema = schema.arrow();
    Ok(rows
        .map(move |batch| {
            let batch = batch?;
            let (inner_columns, outer) = batch.columns().split_at(split);
            filter::batch(&schema, outer.iter().chain(inner_columns).cloned().collect(), batch.num_rows())
        })
        .boxed())
}

/// Evaluates the lookup keys of `rows`, omitting keys that contain NULL.
pub(crate) fn lookup_keys(keys: &[Expr], rows: &[RecordBatch], ctx: &ExecContext) -> Result<Vec<Vec<Datum>>> {
    let mut values: Vec<Vec<Datum>> = Vec::with_capacity(rows.iter().map(RecordBatch::num_rows).sum());
    for batch in rows {
        let columns = keys.iter().map(|key| Ok((key.eval(&ctx.eval, batch)?, key.field_type())));
        let columns = columns.collect::<Result<Vec<_>>>()?;
        for row in 0..batch.num_rows() {
            let key: Vec<Datum> = columns.iter().map(|(array, ty)| datum_at(array, ty, row)).collect();
            // Adjacent keys are often equal. Other duplicates are removed when the ranges are built.
            if !key.iter().any(Datum::is_null) && values.last() != Some(&key) {
                values.push(key);
            }
        }
    }
    Ok(values)
}

/// Sets the lookup keys of the reader below a chain of operators.
pub(crate) fn set_keys(chain: &mut PhysicalPlan, keys: Vec<Vec<Datum>>) -> Result<()> {
    let (access, index, conditions) = match &mut chain.node {
        PhysicalNode::Filter { input, .. } | PhysicalNode::Project { input, .. } => {
            return set_keys(input, keys);
        }
        PhysicalNode::Aggregate(aggregate) => return set_keys(&mut aggregate.input, keys),
        PhysicalNode::Gather(gather) => return set_keys(&mut gather.input, keys),
        PhysicalNode::TableReader(reader) => (&mut reader.access, None, &mut reader.conditions),
        PhysicalNode::IndexReader(reader) => {
            (&mut reader.access, Some(&reader.index), &mut reader.conditions)
        }
        PhysicalNode::IndexLookup(reader) => {
            (&mut reader.access, Some(&reader.index), &mut reader.conditions)
        }
        _ => return Err(Error::internal("inner side of an index join is not a reader")),
    };
    if let Some(read) = &mut access.partitions {
        let first = match (index, &access.table.handle) {
            (None, HandleKind::Int { offset }) => Some(*offset),
            (index, _) => {
                let index = index.or_else(|| access.table.primary());
                index.and_then(|index| index.columns.first()).map(|part| part.offset)
            }
        };
        // Prune to the partitions that can hold these keys.
        if let Some((offset, conditions)) =
            read.conditions.iter_mut().find(|(offset, _)| Some(*offset) == first)
        {
            let ty = &access.table.columns[*offset].ty;
            let first = keys.iter().filter_map(|key| key.first());
            conditions.push(RangeExpr::In(first.map(|key| Expr::literal(key.clone(), ty.clone())).collect()));
        }
    }
    conditions.keys = Some(keys);
    Ok(())
}
