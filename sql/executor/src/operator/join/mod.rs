//! Join operators: hash join and merge join for equi-joins, and otherwise a nested loop join over one side
//! held in memory, whole or in blocks. Small inputs are joined by the `matcher`, and large ones by DataFusion's operators.
//! DataFusion's operators have a fixed number of rows per batch, so the matcher also joins large inputs whose
//! rows can be very wide.

pub mod apply;
mod block_loop;
pub mod index_join;
mod matcher;
mod null_aware;
mod parallel;
pub(crate) mod runtime_filter;
pub(crate) mod spill;

use std::sync::Arc;

use arrow::array::{Array, BooleanArray};
use arrow::compute::SortOptions;
use arrow::datatypes::Schema as ArrowSchema;
use arrow::record_batch::RecordBatch;
use datafusion_common::{JoinSide, JoinType, NullEquality};
use datafusion_execution::TaskContext;
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::joins::utils::{ColumnIndex, JoinFilter, JoinOn};
use datafusion_physical_plan::joins::{
    CrossJoinExec, HashJoinExec, NestedLoopJoinExec, PartitionMode, SortMergeJoinExec,
};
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
use super::cooperative::with_yielding;
use super::explain::OriginalNodes;
use super::small_input::Buffered;
use super::{ExecContext, RowStream, small_input};
use crate::operator;

/// Number of rows that a nested loop join compares with the other side at a time.
const LOOP_ROWS_MAX: usize = 64;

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
    let originals =
        ctx.profile.as_ref().map(|_| (OriginalNodes::from_plan(probe), OriginalNodes::root(probe)));
    let join = Arc::new(join.clone());
    let schema = plan.schema.clone();
    let ctx = ctx.clone();
    let joined = async move {
        let register_copy = |copy: &PhysicalPlan, root: bool| {
            if let (Some(profile), Some(originals)) = (&ctx.profile, &originals) {
                profile.add_copy(if root { &originals.1 } else { &originals.0 }, copy);
            }
        };
        let build = match join.lookup.as_ref().filter(|_| ctx.statement.allows(FastPath::AdaptiveJoins)) {
            None => build,
            Some(lookup) => match small_input::read_up_to(lookup.rows_max, build).await? {
                Buffered::Large(build_rows) => build_rows,
                Buffered::Small(batches) => {
                    let mut side = (*lookup.plan).clone();
                    index_join::set_keys(&mut side, index_join::lookup_keys(&lookup.keys, &batches, &ctx)?)?;
                    register_copy(&side, true);
                    let build_rows = futures::stream::iter(batches.into_iter().map(Ok)).boxed();
                    return run_hash_join(&join, (build_rows, operator::open(&side, &ctx)?), &schema, &ctx);
                }
            },
        };
        register_copy(join.build_and_probe().1, false);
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

/// Joins a build and a probe stream with the matcher if both are small, and otherwise with `join_large`.
/// `follows_probe` says that the matcher's probe side is the probe stream.
///
/// If few rows are needed, the probe stream may then have any size. DataFusion's joins read ahead to fill their
/// output batches, which would read and lock rows that are not needed.
fn by_size(
    matcher: Arc<Matcher>,
    (build, probe): (RowStream, RowStream),
    follows_probe: bool,
    ctx: &ExecContext,
    join_large: impl FnOnce((RowStream, RowStream)) -> Result<RowStream> + Send + 'static,
) -> RowStream {
    let streams_probe = follows_probe && ctx.has_demand();
    let statement = Arc::clone(&ctx.statement);
    let replay = |batches: Vec<RecordBatch>| -> RowStream {
        futures::stream::iter(batches.into_iter().map(Ok)).boxed()
    };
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

/// Returns the declared length of the strings in a pair of rows, unless they can be very wide.
fn declared_pair_bytes(left: &PhysicalPlan, right: &PhysicalPlan) -> Option<usize> {
    Some(left.schema.declared_row_bytes()? + right.schema.declared_row_bytes()?)
}

/// Hash-joins the build and probe streams with the whole build side in memory. `row_bytes` is the size of the widest
/// output row.
pub(crate) fn in_memory(
    join: &HashJoin,
    (build, probe): (RowStream, RowStream),
    row_bytes: usize,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let build = adapter::input(build, join.build_and_probe().0.schema.arrow());
    let operator = hash_operator(join, join.kind, (build, probe_input(join, probe)), None, ctx)?;
    output(Arc::new(operator), row_bytes, schema, ctx)
}

/// Builds DataFusion's operator for the conditions of `join`. It outputs the columns of `projection`, or else all.
fn hash_operator(
    join: &HashJoin,
    kind: JoinKind,
    (build, probe): (Arc<dyn ExecutionPlan>, Arc<dyn ExecutionPlan>),
    projection: Option<Vec<usize>>,
    ctx: &ExecContext,
) -> Result<HashJoinExec> {
    let null_aware = kind == JoinKind::NullAwareAnti;
    let mut on = keys(join, ctx);
    let mut sides = [(&*join.left, JoinSide::Left), (&*join.right, JoinSide::Right)];
    let mut kind = join_type(kind);
    if join.build_right {
        on.iter_mut().for_each(|(l, r)| std::mem::swap(l, r));
        sides = [(&*join.left, JoinSide::Right), (&*join.right, JoinSide::Left)];
        kind = kind.swap();
    }
    let residual = condition(&join.filter, sides, ctx);
    let nulls = if join.null_equal { NullEquality::NullEqualsNull } else { NullEquality::NullEqualsNothing };
    let mode = PartitionMode::CollectLeft;
    // DataFusion builds on the left side.
    HashJoinExec::try_new(build, probe, on, residual, &kind, projection, mode, nulls, null_aware)
        .map_err(from_datafusion)
}

/// Wraps the probe side of a hash join, so that the order of the result does not depend on the sizes of its batches.
fn probe_input(join: &HashJoin, rows: RowStream) -> Arc<dyn ExecutionPlan> {
    let schema = join.build_and_probe().1.schema.arrow();
    match join.kind {
        JoinKind::Right => adapter::input_in_order(rows, schema),
        _ => adapter::input(rows, schema),
    }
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
    let row_bytes = declared_pair_bytes(&join.left, &join.right).unwrap_or(usize::MAX);
    output(Arc::new(operator), row_bytes, schema, ctx)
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
        let is_for_matcher = declared_pair_bytes(&join.left, &join.right).is_none();
        let left = block_loop::read_left(left, is_for_matcher, &ctx).await?;
        match left {
            Buffered::Small(batches) => {
                let left = futures::stream::iter(batches.into_iter().map(Ok)).boxed();
                loop_join_in_memory(&join, (left, right), &schema, &ctx)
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

/// Joins the left and right streams with the whole left side in memory.
fn loop_join_in_memory(
    join: &LoopJoin,
    (left, right): (RowStream, RowStream),
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let Some(row_bytes) = declared_pair_bytes(&join.left, &join.right) else {
        let matcher = loop_matcher(join, false, schema, ctx);
        let joined = async move {
            let table = matcher.read_table(left).await;
            table.map(|table| matcher.join(table, right))
        };
        return Ok(futures::stream::once(joined).try_flatten().boxed());
    };
    let left = adapter::input(left, join.left.schema.arrow());
    let right = with_yielding(in_slices(right), ctx);
    let right = adapter::input(right, join.right.schema.arrow());
    if join.kind == JoinKind::Inner && join.filter.is_empty() {
        return output(Arc::new(CrossJoinExec::new(left, right)), row_bytes, schema, ctx);
    }
    let condition = join_filter(&join.filter, &join.left, &join.right, ctx);
    let operator = NestedLoopJoinExec::try_new(left, right, condition, &join_type(join.kind), None)
        .map_err(from_datafusion)?;
    output(Arc::new(operator), row_bytes, schema, ctx)
}

/// Splits batches into small slices. Each row is compared with the whole other side, and the task cannot
/// yield within a batch.
fn in_slices(rows: RowStream) -> RowStream {
    let slices = |batch: Result<RecordBatch>| {
        let starts = match &batch {
            Ok(batch) => (0..batch.num_rows().max(1)).step_by(LOOP_ROWS_MAX),
            Err(_) => (0..1).step_by(1),
        };
        let slice = move |start: usize| {
            let batch = batch.clone()?;
            Ok(batch.slice(start, LOOP_ROWS_MAX.min(batch.num_rows() - start)))
        };
        futures::stream::iter(starts.map(slice))
    };
    rows.flat_map(slices).boxed()
}

/// Runs the operator, with batches that suit rows of `row_bytes`, and converts them to the plan's schema.
fn output(
    operator: Arc<dyn ExecutionPlan>,
    row_bytes: usize,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let schema = schema.arrow();
    let rows = adapter::execute(operator, &task_for_rows(row_bytes, ctx))?;
    let renamed = rows.map(move |batch| {
        let batch = batch?;
        let mut columns = batch.columns().to_vec();
        // DataFusion outputs the mark column as a boolean.
        if let Some(last) = columns.last_mut()
            && let Some(marks) = last.as_any().downcast_ref::<BooleanArray>()
        {
            *last = rutile_expr::expr::eval::bools_to_ints(marks);
        }
        array::from_arrays(&schema, columns, batch.num_rows())
    });
    Ok(renamed.boxed())
}

/// Returns a task context whose batches suit rows of `row_bytes`.
fn task_for_rows(row_bytes: usize, ctx: &ExecContext) -> Arc<TaskContext> {
    match rows_per_batch(row_bytes) {
        BATCH_ROWS_MAX => ctx.task(),
        rows => task_context_with_batches(&ctx.statement.memory, rows),
    }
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
    condition(conditions, [(left, JoinSide::Left), (right, JoinSide::Right)], ctx)
}

/// Builds a join filter over the concatenated columns of two inputs, each assigned to a side of the operator.
fn condition(
    conditions: &[Expr],
    inputs: [(&PhysicalPlan, JoinSide); 2],
    ctx: &ExecContext,
) -> Option<JoinFilter> {
    let predicate = conjunction(conditions, ctx)?;
    let [(first, first_side), (second, second_side)] = inputs;
    let split = first.schema.len();
    let used = predicate.columns();
    let column = |position: &usize| match position.checked_sub(split) {
        Some(index) => ColumnIndex { index, side: second_side },
        None => ColumnIndex { index: *position, side: first_side },
    };
    let first = first.schema.arrow();
    let second = second.schema.arrow();
    let field = |position: &usize| match position.checked_sub(split) {
        Some(index) => second.field(index).clone(),
        None => first.field(*position).clone(),
    };
    let schema = ArrowSchema::new(used.iter().map(field).collect::<Vec<_>>());
    let columns = used.iter().map(column).collect();
    let compact = predicate
        .map_columns(&|position| used.iter().position(|column| *column == position).unwrap_or(position));
    Some(JoinFilter::new(PhysicalExpression::predicate(compact, &ctx.eval), columns, Arc::new(schema)))
}

/// Returns the conjunction of `conditions`.
fn conjunction(conditions: &[Expr], ctx: &ExecContext) -> Option<Expr> {
    rutile_expr::registry::connect(&ctx.eval, "and", conditions.to_vec()).ok()
}
