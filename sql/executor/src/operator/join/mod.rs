//! Join operators: hash join and merge join for equi-joins, and otherwise a nested loop join over one side
//! held in memory, whole or in blocks. The `matcher` runs the hash joins and nested loop joins of every size.
//! Only the merge join is DataFusion's.

pub mod apply;
mod block_loop;
mod fallback;
mod hash_index;
pub mod index_join;
mod matcher;
mod null_aware;
pub(crate) mod runtime_filter;
mod spill;

use std::sync::Arc;

use arrow::compute::SortOptions;
use arrow::datatypes::Schema as ArrowSchema;
use arrow::record_batch::RecordBatch;
use datafusion_common::{JoinSide, JoinType, NullEquality};
use datafusion_physical_plan::joins::SortMergeJoinExec;
use datafusion_physical_plan::joins::utils::{ColumnIndex, JoinFilter, JoinOn};
use futures::{StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_expr::Expr;
use rutile_operators::adapter;
use rutile_operators::adapter::task_context_with_batches;
use rutile_operators::error::from_datafusion;
use rutile_operators::physical::PhysicalExpression;
use rutile_planner::context::FastPath;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::{HashJoin, LoopJoin, PhysicalPlan};
use rutile_types::array;
use rutile_types::batch_size::{BATCH_ROWS_MAX, rows_per_batch};

use self::matcher::{JoinSpec, Matcher};
use super::small_input::Buffered;
use super::{ExecContext, RowStream, parallel, small_input};
use crate::operator;

pub(crate) fn hash_join(join: &HashJoin, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    if ctx.demand.is_some() {
        return hash_join_on_demand(join, plan, ctx);
    }
    if join.is_merge_join {
        return merge_join(join, &plan.schema, &ctx.without_demand());
    }
    let (build, probe) = join.build_and_probe();
    let whole = ctx.without_demand();
    let build = operator::open(build, &whole)?;
    let ctx = if follows_probe(join) { ctx } else { &whole };
    if join.lookup.is_none() && join.runtime_filters.is_empty() {
        return run_hash_join(join, (build, operator::open(probe, ctx)?), &plan.schema, ctx);
    }
    // The best way to read the probe side is known only once the build side has been read.
    let join = Arc::new(join.clone());
    let schema = plan.schema.clone();
    let ctx = ctx.clone();
    let joined = async move {
        let build = match join.lookup.as_ref().filter(|_| ctx.statement.allows(FastPath::AdaptiveJoins)) {
            None => build,
            Some(lookup) => match small_input::read_up_to(lookup.rows_max, build).await? {
                Buffered::Large(build_rows) => build_rows,
                Buffered::Small(batches) => {
                    let mut side = (*lookup.plan).clone();
                    index_join::set_keys(&mut side, index_join::lookup_keys(&lookup.keys, &batches, &ctx)?)?;
                    let build_rows = replay(batches);
                    return run_hash_join(&join, (build_rows, operator::open(&side, &ctx)?), &schema, &ctx);
                }
            },
        };
        run_hash_join(&join, runtime_filter::with_runtime_filters(&join, build, &ctx)?, &schema, &ctx)
    };
    Ok(futures::stream::once(joined).try_flatten().boxed())
}

/// Returns whether each output row of a hash join is produced for a row of its probe side.
fn follows_probe(join: &HashJoin) -> bool {
    match join.kind {
        JoinKind::Inner => true,
        JoinKind::Right => !join.build_right,
        JoinKind::Left | JoinKind::Semi | JoinKind::Anti | JoinKind::Mark => join.build_right,
        JoinKind::NullAwareAnti => false,
    }
}

/// Opens a hash join below a LIMIT, which passes its demand to the probe side if that drives the output.
fn hash_join_on_demand(join: &HashJoin, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let (build, probe) = join.build_and_probe();
    if !follows_probe(join) || join.is_merge_join || join.lookup.is_some() || !probe.locks_rows() {
        return hash_join(join, plan, &ctx.without_demand());
    }
    let build = operator::open(build, &ctx.without_demand())?;
    let join = Arc::new(join.clone());
    let sides = runtime_filter::with_runtime_filters(&join, build, &ctx.with_fan_out())?;
    run_hash_join(&join, sides, &plan.schema, ctx)
}

/// Returns a stream of batches that have been buffered.
fn replay(batches: Vec<RecordBatch>) -> RowStream {
    futures::stream::iter(batches.into_iter().map(Ok)).boxed()
}

/// Joins a build and a probe stream in the order of a nested loop if both are small. Otherwise it calls
/// `join_large`, which keeps only the build side in memory, and can spill. `follows_probe` says that the
/// matcher's probe side is the probe stream.
///
/// If few rows are needed, the probe stream may have any size, because it is not buffered. Buffering would
/// read and lock rows that are not needed.
fn by_size(
    matcher: Arc<Matcher>,
    (build, probe): (RowStream, RowStream),
    follows_probe: bool,
    ctx: &ExecContext,
    join_large: impl FnOnce((RowStream, RowStream)) -> Result<RowStream> + Send + 'static,
) -> RowStream {
    let streams_probe = follows_probe && ctx.has_demand();
    let statement = Arc::clone(&ctx.statement);
    let joined = async move {
        let build = match small_input::read(build, &statement).await? {
            Buffered::Small(batches) => batches,
            Buffered::Large(build) => return join_large((build, probe)),
        };
        let (table, rows) = if streams_probe {
            (build, probe)
        } else {
            match small_input::read(probe, &statement).await? {
                Buffered::Small(probe) if follows_probe => (build, replay(probe)),
                Buffered::Small(probe) => (probe, replay(build)),
                Buffered::Large(probe) => return join_large((replay(build), probe)),
            }
        };
        let table = matcher.table(table)?;
        Ok(matcher.join(table, rows))
    };
    futures::stream::once(joined).try_flatten().boxed()
}

/// Hash-joins the build and probe streams, spilling to disk if necessary.
fn run_hash_join(
    join: &HashJoin,
    sides: (RowStream, RowStream),
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    if join.kind == JoinKind::NullAwareAnti {
        return Ok(null_aware::run(join, sides, schema, ctx));
    }
    let follows_probe = follows_probe(join);
    let matcher = hash_matcher(join, follows_probe == join.build_right, schema, ctx);
    // Parallel jobs would read far more probe rows than are wanted.
    let whole = ExecContext { is_serial: ctx.is_serial || ctx.has_demand(), ..ctx.without_demand() };
    let join = join.without_inputs();
    let schema = Arc::clone(schema);
    let join_large = move |sides| Ok(spill::run(Arc::new(join), sides, schema, whole, 0));
    Ok(by_size(matcher, sides, follows_probe, ctx, join_large))
}

fn hash_matcher(
    join: &HashJoin,
    probes_with_left: bool,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Arc<Matcher> {
    let spec = JoinSpec {
        kind: join.kind,
        left: &join.left,
        right: &join.right,
        on: &join.on,
        null_equal: join.null_equal,
        filter: &join.filter,
        probes_with_left,
    };
    Matcher::new(&spec, schema.arrow(), ctx)
}

fn loop_matcher(
    join: &LoopJoin,
    probes_with_left: bool,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Arc<Matcher> {
    let LoopJoin { kind, left, right, filter } = join;
    let spec = JoinSpec { kind: *kind, left, right, on: &[], null_equal: false, filter, probes_with_left };
    Matcher::new(&spec, schema.arrow(), ctx)
}

/// Hash-joins a build side that fits into memory with the probe stream. Parallel jobs share one hash table.
fn hash_join_in_memory(
    join: &HashJoin,
    build: Vec<RecordBatch>,
    probe: RowStream,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let matcher = hash_matcher(join, join.build_right, schema, ctx);
    let table = matcher.table(build)?;
    if matcher.has_no_output(&table) {
        // The probe side is neither read nor locked.
        return Ok(futures::stream::empty().boxed());
    }
    if !suits_jobs(join, ctx) {
        return Ok(matcher.join(table, probe));
    }
    let preserved_rows = matcher.rows_after_last_probe(&table);
    let joined = parallel::flat_map(probe, parallel::MORSEL_ROWS_MAX, ctx, move |morsel, _| {
        Ok(matcher.probe_stream(&table, morsel))
    });
    Ok(joined.chain(preserved_rows).boxed())
}

/// Returns whether a hash join should probe in [parallel jobs](parallel).
fn suits_jobs(join: &HashJoin, ctx: &ExecContext) -> bool {
    parallel::is_allowed(ctx)
        && join.filter.iter().all(parallel::can_evaluate)
        && join.on.iter().all(|(left, right)| parallel::can_evaluate(left) && parallel::can_evaluate(right))
}

/// Returns the join keys of the left and right sides.
fn keys(join: &HashJoin, ctx: &ExecContext) -> JoinOn {
    // Bare columns take their names from their input schemas.
    let key = |expr: &Expr, side: &PhysicalPlan| {
        PhysicalExpression::with_schema(expr.clone(), &side.schema.arrow(), &ctx.eval)
    };
    join.on.iter().map(|(l, r)| (key(l, &join.left), key(r, &join.right))).collect()
}

/// Merge-joins two inputs that are sorted by their keys.
fn merge_join(join: &HashJoin, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let left = adapter::input(operator::open(&join.left, ctx)?, join.left.schema.arrow());
    let right = adapter::input(operator::open(&join.right, ctx)?, join.right.schema.arrow());
    let residual = join_filter(&join.filter, &join.left, &join.right, ctx);
    let order = vec![SortOptions { descending: false, nulls_first: true }; join.on.len()];
    let kind = join_type(join.kind);
    let nulls = NullEquality::NullEqualsNothing;
    let operator = SortMergeJoinExec::try_new(left, right, keys(join, ctx), residual, kind, order, nulls)
        .map_err(from_datafusion)?;
    // The operator fixes the number of rows per batch in advance, so it goes by the declared lengths.
    let declared = join.left.schema.declared_row_bytes().zip(join.right.schema.declared_row_bytes());
    let task = match rows_per_batch(declared.map_or(usize::MAX, |(left, right)| left + right)) {
        BATCH_ROWS_MAX => ctx.task(),
        rows => task_context_with_batches(&ctx.statement.memory, rows),
    };
    let schema = schema.arrow();
    let renamed = adapter::execute(Arc::new(operator), &task)?.map(move |batch| {
        let batch = batch?;
        array::from_arrays(&schema, batch.columns().to_vec(), batch.num_rows())
    });
    Ok(renamed.boxed())
}

pub(crate) fn loop_join(join: &LoopJoin, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let whole = ctx.without_demand();
    let left = operator::open(&join.left, &whole)?;
    let follows_right =
        join.kind == JoinKind::Right || (join.kind == JoinKind::Inner && ctx.demand.is_some());
    let right = if follows_right {
        operator::open(&join.right, &ctx.with_fan_out())?
    } else {
        operator::open(&join.right, &whole)?
    };
    let matcher = loop_matcher(join, !follows_right, &plan.schema, ctx);
    let join = join.clone();
    let schema = Arc::clone(&plan.schema);
    let join_large = move |sides| Ok(run_loop_join(join, sides, schema, whole));
    Ok(by_size(matcher, (left, right), follows_right, ctx, join_large))
}

/// Joins the left and right streams with a nested loop, spilling to disk if necessary.
fn run_loop_join(
    join: LoopJoin,
    (left, right): (RowStream, RowStream),
    schema: SchemaRef,
    ctx: ExecContext,
) -> RowStream {
    let joined = async move {
        match block_loop::read_left(left, &ctx).await? {
            Buffered::Small(batches) => {
                let matcher = loop_matcher(&join, false, &schema, &ctx);
                let table = matcher.table(batches)?;
                if matcher.has_no_output(&table) {
                    return Ok(futures::stream::empty().boxed());
                }
                Ok(matcher.join(table, right))
            }
            Buffered::Large(left) => {
                let probes_with_left = join.kind == JoinKind::Right;
                let matcher = loop_matcher(&join, probes_with_left, &schema, &ctx);
                block_loop::run(matcher, (left, right), probes_with_left, ctx).await
            }
        }
    };
    futures::stream::once(joined).try_flatten().boxed()
}

fn join_type(kind: JoinKind) -> JoinType {
    match kind {
        JoinKind::Inner => JoinType::Inner,
        JoinKind::Left => JoinType::Left,
        JoinKind::Right => JoinType::Right,
        JoinKind::Semi => JoinType::LeftSemi,
        JoinKind::Anti | JoinKind::NullAwareAnti => JoinType::LeftAnti,
        JoinKind::Mark => JoinType::LeftMark,
    }
}

/// Builds a join filter over the concatenated columns of both sides.
fn join_filter(
    conditions: &[Expr],
    left: &PhysicalPlan,
    right: &PhysicalPlan,
    ctx: &ExecContext,
) -> Option<JoinFilter> {
    let predicate = rutile_expr::registry::connect(&ctx.eval, "and", conditions.to_vec()).ok()?;
    let split = left.schema.len();
    let used = predicate.columns();
    let column = |position: &usize| match position.checked_sub(split) {
        Some(index) => ColumnIndex { index, side: JoinSide::Right },
        None => ColumnIndex { index: *position, side: JoinSide::Left },
    };
    let left = left.schema.arrow();
    let right = right.schema.arrow();
    let field = |position: &usize| match position.checked_sub(split) {
        Some(index) => right.field(index).clone(),
        None => left.field(*position).clone(),
    };
    let schema = ArrowSchema::new(used.iter().map(field).collect::<Vec<_>>());
    let columns = used.iter().map(column).collect();
    let compact = predicate
        .map_columns(&|position| used.iter().position(|column| *column == position).unwrap_or(position));
    Some(JoinFilter::new(PhysicalExpression::predicate(compact, &ctx.eval), columns, Arc::new(schema)))
}
