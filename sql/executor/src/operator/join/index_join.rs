//! Index nested-loop join: looks up the keys of a batch of outer rows together, then matches the fetched rows
//! with that batch. The output has the order of the outer rows.

use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::{Expr, registry};
use rutile_planner::plan::logical::{JoinKind, LockWaitPolicy};
use rutile_planner::plan::physical::{INDEX_JOIN_OUTER_ROWS_MAX, IndexJoin, PhysicalNode, PhysicalPlan};
use rutile_planner::plan::range::RangeExpr;
use rutile_schema::model::HandleKind;
use rutile_types::Datum;
use rutile_types::array::datum_at;
use rutile_types::batch_size::{BATCH_BYTES_MAX, string_bytes};

use super::fallback::AdaptiveJoin;
use super::matcher::{JoinSpec, Matcher};
use crate::operator;
use crate::operator::demand::{self, Demand};
use crate::operator::{ExecContext, RowStream, limit, parallel};

/// Number of outer rows in the first lookup batch, unless fewer rows are wanted.
pub(crate) const FIRST_OUTER_ROWS: usize = 1024;
/// Number of outer rows in the first lookup batch of a statement that may lock rows.
const FIRST_LOCKING_OUTER_ROWS: usize = 64;
/// Factor by which a join that discards rows reads more outer rows at first than it is estimated to need.
const OUTER_ROWS_MARGIN: f64 = 1.25;
/// Maximum number of outer rows that a join that discards rows reads at first for each result row that is
/// wanted.
const OUTER_ROWS_PER_WANTED_MAX: f64 = 4.0;
/// Estimated number of inner rows that a lookup batch should find at most, if the query may stop early.
const READ_AHEAD_ROWS_MAX: f64 = 65_536.0;

pub(crate) fn open(node: &IndexJoin, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    if matches!(node.kind, JoinKind::Right | JoinKind::NullAwareAnti) {
        return Err(Error::internal("unsupported join kind for an index join"));
    }
    let tests_existence = !matches!(node.kind, JoinKind::Inner | JoinKind::Left);
    let may_fan_out = !tests_existence && !has_unique_inner(node);
    // In a batch of another index join, the statement already holds later rows while it waits.
    let reads_ahead = !ctx.may_lock() || !node.outer.locks_rows() || ctx.combines_ranges;
    let mut outer_ctx = if may_fan_out { ctx.with_fan_out() } else { ctx.clone() };
    if !reads_ahead && node.inner.locks_rows() && (ctx.properties.writes || !skips_locked_rows(&node.inner)) {
        outer_ctx = outer_ctx.paced();
    }
    if !may_fan_out && !node.is_one_to_one && !ctx.may_lock() {
        outer_ctx.rows_wanted = ctx.rows_wanted.map(|rows| outer_rows_for(rows, node.outer.rows / plan.rows));
    }
    outer_ctx.offset = outer_ctx.offset.take().filter(|_| limit::takes_offset(&node.outer));
    let filtered = if reads_ahead { None } else { without_null_keys(node, ctx)? };
    let mut outer = operator::open(filtered.as_ref().unwrap_or(&*node.outer), &outer_ctx)?;
    // The rows of an OFFSET are not looked up, and the offset does not apply to the inner side.
    let mut ctx = ExecContext { rows_wanted: ctx.first_batch_rows(), ..ctx.clone() };
    if let Some(offset) = ctx.offset.take() {
        outer = offset.discard_from(outer);
    }
    let first_rows = match ctx.rows_wanted {
        _ if ctx.combines_ranges => FIRST_OUTER_ROWS,
        _ if ctx.may_lock() => FIRST_LOCKING_OUTER_ROWS,
        Some(rows) if may_fan_out => (rows as f64 / node.inner.rows.max(1.0)).ceil() as usize,
        Some(rows) if node.is_one_to_one => rows,
        Some(rows) => outer_ctx.rows_wanted.unwrap_or(rows),
        None => FIRST_OUTER_ROWS,
    };
    ctx.combines_ranges = false;
    let lookups = Box::new(Lookups::new(node, plan, ctx));
    let schema = node.outer.schema.arrow();
    if suits_parallel_jobs(node, &lookups.ctx) {
        let ctx = lookups.ctx.clone();
        let outer = lookups.watch(outer);
        return Ok(parallel::flat_map(outer, INDEX_JOIN_OUTER_ROWS_MAX, &ctx, move |rows, ctx| {
            let mut lookups = lookups.clone();
            lookups.ctx = ctx.clone();
            let sizes = INDEX_JOIN_OUTER_ROWS_MAX..=INDEX_JOIN_OUTER_ROWS_MAX;
            let chunks = chunks(rows, Arc::clone(&schema), sizes, true, None);
            Ok(chunks.map(move |chunk| lookups.join(chunk?)).try_flatten().boxed())
        }));
    }
    let rows_max = outer_rows_max(node.inner.rows, lookups.ctx.rows_wanted.is_some());
    let sizes = first_rows.clamp(1, FIRST_OUTER_ROWS.min(rows_max))..=rows_max;
    Ok(lookups.join_all(chunks(outer, schema, sizes, reads_ahead, outer_ctx.demand)))
}

/// Returns the number of outer rows to which the lookup batches grow, if each is estimated to find `fan_out`
/// rows. A batch reads all of its inner rows before it returns one, which is wasted if the query stops early.
fn outer_rows_max(fan_out: f64, may_stop_early: bool) -> usize {
    if may_stop_early {
        ((READ_AHEAD_ROWS_MAX / fan_out) as usize).clamp(FIRST_LOCKING_OUTER_ROWS, INDEX_JOIN_OUTER_ROWS_MAX)
    } else {
        INDEX_JOIN_OUTER_ROWS_MAX
    }
}

/// Returns the number of outer rows that will probably yield `wanted` rows, if `ratio` outer rows are
/// estimated to yield one result row. For example, 10 wanted rows at a ratio of 2 give 10 × 2 × 1.25 = 25
/// outer rows. If a batch yields too few rows, the next batch is four times as large. If only one row is
/// wanted, one outer row is tried first.
fn outer_rows_for(wanted: usize, ratio: f64) -> usize {
    if wanted > 1 && ratio > 1.01 {
        (wanted as f64 * (ratio * OUTER_ROWS_MARGIN).min(OUTER_ROWS_PER_WANTED_MAX)).ceil() as usize
    } else {
        wanted
    }
}

/// Returns whether several batches of outer rows should be looked up at once.
fn suits_parallel_jobs(node: &IndexJoin, ctx: &ExecContext) -> bool {
    parallel::suits_input(&node.outer, ctx)
        && node.keys.iter().chain(&node.filter).all(parallel::can_evaluate)
        && node.on.iter().all(|(outer, inner)| parallel::can_evaluate(outer) && parallel::can_evaluate(inner))
        && can_run_in_jobs(&node.inner)
}

fn can_run_in_jobs(inner: &PhysicalPlan) -> bool {
    let all = |exprs: &[Expr]| exprs.iter().all(parallel::can_evaluate);
    let can_run = match &inner.node {
        PhysicalNode::Filter { predicates, .. } => all(predicates),
        PhysicalNode::Project { exprs, .. } => all(exprs),
        PhysicalNode::Aggregate(aggregate) => parallel::can_aggregate(aggregate),
        PhysicalNode::Gather(_) => true,
        PhysicalNode::TableReader(reader) => all(&reader.filter),
        PhysicalNode::IndexReader(reader) => all(&reader.filter),
        PhysicalNode::IndexLookup(reader) => all(&reader.filter),
        _ => false,
    };
    // The rows of a lookup cannot spill, and several lookups are in memory at once.
    can_run && inner.schema.declared_row_bytes().is_some() && inner.inputs().into_iter().all(can_run_in_jobs)
}

/// Returns a copy of a locking outer side whose scan rejects NULL keys, if that releases their rows. MySQL
/// adds this condition to the outer table of an inner join.
fn without_null_keys(node: &IndexJoin, ctx: &ExecContext) -> Result<Option<PhysicalPlan>> {
    if node.kind != JoinKind::Inner || ctx.statement.txn.locks_gaps() {
        return Ok(None);
    }
    let mut outer = None;
    for key in node.keys.iter().filter(|key| !key.field_type().not_null) {
        reject_null(outer.get_or_insert_with(|| (*node.outer).clone()), key, ctx)?;
    }
    Ok(outer)
}

/// Adds `column IS NOT NULL` to the scan that provides a column of `plan`, if only columns are selected in
/// between.
fn reject_null(plan: &mut PhysicalPlan, column: &Expr, ctx: &ExecContext) -> Result<()> {
    let Expr::Column { index, .. } = column else { return Ok(()) };
    let filter = match &mut plan.node {
        PhysicalNode::Project { input, exprs }
            if exprs.iter().all(|expr| matches!(expr, Expr::Column { .. })) =>
        {
            return reject_null(input, &exprs[*index], ctx);
        }
        PhysicalNode::Gather(gather) => return reject_null(&mut gather.input, column, ctx),
        PhysicalNode::BatchPointGet(get) => &mut get.filter,
        PhysicalNode::TableReader(scan) if scan.limit.is_none() => &mut scan.filter,
        PhysicalNode::IndexReader(scan) if scan.limit.is_none() => &mut scan.filter,
        PhysicalNode::IndexLookup(scan) if scan.limit.is_none() => &mut scan.filter,
        _ => return Ok(()),
    };
    let is_null = registry::resolve(&ctx.eval, "is_null", vec![column.clone()])?;
    filter.push(registry::resolve(&ctx.eval, "not", vec![is_null])?);
    Ok(())
}

/// Returns whether a plan never waits for a lock or fails at one, so that its lock order is not observable.
fn skips_locked_rows(plan: &PhysicalPlan) -> bool {
    plan.access().and_then(|access| access.lock).is_none_or(|lock| lock.wait == LockWaitPolicy::SkipLocked)
        && plan.inputs().into_iter().all(skips_locked_rows)
}

fn has_partitions(inner: &PhysicalPlan) -> bool {
    match inner.access() {
        Some(access) => access.partitions.is_some(),
        None => inner.inputs().into_iter().any(has_partitions),
    }
}

/// Returns whether each outer row has at most one inner row.
fn has_unique_inner(node: &IndexJoin) -> bool {
    group_columns(&node.inner) == Some(node.keys.len()) || node.looks_up_unique_key()
}

/// Returns the number of grouping columns if the inner side aggregates. They include the lookup keys.
fn group_columns(inner: &PhysicalPlan) -> Option<usize> {
    match &inner.node {
        PhysicalNode::Aggregate(aggregate) => Some(aggregate.group.len()),
        PhysicalNode::IndexJoin(_) | PhysicalNode::Union { .. } => None,
        _ => group_columns(inner.inputs().into_iter().next()?),
    }
}

/// Returns whether every inner row that is found for an outer row joins with it.
fn joins_every_inner_row(node: &IndexJoin) -> bool {
    node.filter.is_empty()
        && node.on.iter().map(|(outer, _)| outer).eq(&node.keys)
        && node.inner_key().is_some_and(|key| key.columns.iter().all(|part| part.prefix.is_none()))
}

/// Regroups the outer rows into lookup batches. The batches grow through `sizes`, because the query may need
/// only a few rows. Unless `reads_ahead` is set, a batch ends with the outer batch that it starts in.
pub(crate) fn chunks(
    outer: RowStream,
    schema: arrow::datatypes::SchemaRef,
    sizes: RangeInclusive<usize>,
    reads_ahead: bool,
    demand: Option<Demand>,
) -> RowStream {
    let (first_rows, rows_max) = sizes.into_inner();
    let state = (outer.fuse(), Vec::<RecordBatch>::new(), first_rows, 0);
    futures::stream::try_unfold(state, move |(mut outer, mut buffered, size_max, returned)| {
        let schema = Arc::clone(&schema);
        let size = demand.as_ref().map_or(size_max, |demand| demand.batch_rows(returned).min(size_max));
        async move {
            let mut rows: usize = buffered.iter().map(RecordBatch::num_rows).sum();
            let mut bytes: usize = buffered.iter().map(|batch| string_bytes(batch.columns())).sum();
            while rows == 0 || (reads_ahead && rows < size && bytes < BATCH_BYTES_MAX) {
                let Some(batch) = outer.next().await else { break };
                let batch = batch?;
                rows += batch.num_rows();
                bytes += string_bytes(batch.columns());
                buffered.push(batch);
            }
            if rows == 0 {
                return Ok(None);
            }
            let mut batch = match buffered.len() {
                1 => buffered.swap_remove(0),
                _ => arrow::compute::concat_batches(&schema, &std::mem::take(&mut buffered))?,
            };
            let len = size.min(rows);
            if len < rows {
                buffered.push(batch.slice(len, rows - len));
                batch = batch.slice(0, len);
            }
            let size_max = (size_max * 4).min(rows_max);
            Ok(Some((batch, (outer, buffered, size_max, returned + len))))
        }
    })
    .boxed()
}

/// The inner side of an index join. Its copies share the state of the switch to a hash join.
#[derive(Clone)]
pub(crate) struct Lookups {
    kind: JoinKind,
    keys: Vec<Expr>,
    /// A copy of the inner plan, whose keys are replaced for each batch.
    inner: PhysicalPlan,
    is_partitioned: bool,
    /// Whether the first inner row decides a semi or anti join.
    first_row_decides: bool,
    matcher: Arc<Matcher>,
    adaptive: Option<Arc<AdaptiveJoin>>,
    ctx: ExecContext,
}

impl Lookups {
    /// Creates the state of one execution of `node`, which is the operator of `plan`.
    pub(crate) fn new(node: &IndexJoin, plan: &PhysicalPlan, ctx: ExecContext) -> Lookups {
        let spec = JoinSpec {
            kind: node.kind,
            left: &node.outer,
            right: &node.inner,
            on: &node.on,
            null_equal: false,
            filter: &node.filter,
            probes_with_left: true,
        };
        let tests_existence = !matches!(node.kind, JoinKind::Inner | JoinKind::Left);
        Lookups {
            adaptive: AdaptiveJoin::new(node.fallback.as_ref(), plan, &node.outer, &ctx),
            kind: node.kind,
            keys: node.keys.clone(),
            inner: (*node.inner).clone(),
            is_partitioned: has_partitions(&node.inner),
            first_row_decides: tests_existence && joins_every_inner_row(node),
            matcher: Matcher::new(&spec, plan.schema.arrow(), &ctx),
            ctx,
        }
    }

    /// Joins batches of outer rows, one after the other.
    pub(crate) fn join_all(mut self: Box<Self>, chunks: RowStream) -> RowStream {
        self.watch(chunks).map(move |chunk| self.join(chunk?)).try_flatten().boxed()
    }

    /// Passes the outer rows on, and counts the cost of their lookups.
    fn watch(&self, outer: RowStream) -> RowStream {
        match &self.adaptive {
            Some(join) => join.watch(outer, &self.keys),
            None => outer,
        }
    }

    /// Joins a batch of outer rows. If the batch has a single row, its inner rows are streamed, so that
    /// reading them can stop early.
    fn join(&mut self, chunk: RecordBatch) -> Result<RowStream> {
        if let Some(joined) = self.adaptive.as_ref().and_then(|join| join.join(&chunk)) {
            return joined;
        }
        let ctx = &self.ctx;
        let matcher = Arc::clone(&self.matcher);
        // The keys of a batch also narrow the partition pruning, which the next batch must not inherit.
        let mut copy = self.is_partitioned.then(|| self.inner.clone());
        let inner = copy.as_mut().unwrap_or(&mut self.inner);
        set_keys(inner, lookup_keys(&self.keys, std::slice::from_ref(&chunk), ctx)?)?;
        let is_single = chunk.num_rows() == 1;
        match self.kind {
            JoinKind::Semi | JoinKind::Anti if is_single => {
                let rows = if self.first_row_decides {
                    demand::open(inner, 1, ctx)?
                } else {
                    operator::open(inner, &ctx.without_demand())?
                };
                let keeps_matched = self.kind == JoinKind::Semi;
                Ok(futures::stream::once(test_existence(matcher, chunk, rows, keeps_matched)).boxed())
            }
            // A locking scan locks only as many rows as are pulled from it.
            JoinKind::Inner if is_single => {
                let joined = operator::open(inner, ctx)?.map(move |batch| {
                    let table = matcher.table(vec![batch?])?;
                    matcher.probe(&table, chunk.clone()).map(futures::stream::iter)
                });
                Ok(joined.try_flatten().boxed())
            }
            _ => {
                let rows = operator::open(inner, &ctx.without_demand().for_lookup_batch(inner))?;
                let adaptive = self.adaptive.clone();
                let joined = async move {
                    let table = matcher.read_table(rows).await?;
                    if let Some(join) = adaptive {
                        // Frequent keys find more rows than the average.
                        join.spend(0, table.len() as u64);
                    }
                    matcher.probe(&table, chunk).map(futures::stream::iter)
                };
                Ok(futures::stream::once(joined).try_flatten().boxed())
            }
        }
    }
}

/// Runs a semi or anti join of one outer row, reading inner rows only until one matches.
async fn test_existence(
    matcher: Arc<Matcher>,
    outer: RecordBatch,
    mut inner: RowStream,
    keeps_matched: bool,
) -> Result<RecordBatch> {
    let join = |inner: Vec<RecordBatch>| -> Result<RecordBatch> {
        let last = matcher
            .probe(&matcher.table(inner)?, outer.clone())?
            .try_fold(None, |_, batch| batch.map(Some))?;
        last.ok_or_else(|| Error::internal("a join of one row has no result"))
    };
    while let Some(batch) = inner.try_next().await? {
        let joined = join(vec![batch])?;
        if (joined.num_rows() > 0) == keeps_matched {
            return Ok(joined);
        }
    }
    join(Vec::new())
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

/// Sets the lookup keys of the readers on the inner side of an index join.
pub(crate) fn set_keys(chain: &mut PhysicalPlan, keys: Vec<Vec<Datum>>) -> Result<()> {
    let (access, index, conditions) = match &mut chain.node {
        PhysicalNode::Filter { input, .. } | PhysicalNode::Project { input, .. } => {
            return set_keys(input, keys);
        }
        PhysicalNode::Aggregate(aggregate) => return set_keys(&mut aggregate.input, keys),
        PhysicalNode::Gather(gather) => return set_keys(&mut gather.input, keys),
        PhysicalNode::IndexJoin(join) => return set_keys(&mut join.outer, keys),
        PhysicalNode::Union { inputs } => {
            return inputs.iter_mut().try_for_each(|input| set_keys(input, keys.clone()));
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_batch_allows_for_discarded_rows() {
        assert_eq!(outer_rows_for(20, 1.0), 20);
        assert_eq!(outer_rows_for(20, 2.0), 50);
        assert_eq!(outer_rows_for(20, f64::INFINITY), 80);
        assert_eq!(outer_rows_for(1, 2.0), 1);
    }

    #[test]
    fn batches_under_a_limit_shrink_with_the_fan_out() {
        assert_eq!(outer_rows_max(256.0, false), INDEX_JOIN_OUTER_ROWS_MAX);
        assert_eq!(outer_rows_max(1.0, true), INDEX_JOIN_OUTER_ROWS_MAX);
        assert_eq!(outer_rows_max(256.0, true), 256);
        assert_eq!(outer_rows_max(1e9, true), FIRST_LOCKING_OUTER_ROWS);
    }
}
