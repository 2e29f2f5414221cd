//! Eager aggregation: groups one side of an inner join before the join, if that shrinks it a lot. See Yan and
//! Larson, "Eager Aggregation and Lazy Aggregation" (VLDB 1995).
//!
//! The side is grouped by its columns that the join and the aggregate's keys read. All rows of such a group
//! join with the same rows and end up in the same final groups, so the aggregate above only has to merge the
//! partial results. `SELECT name, SUM(price) FROM sale JOIN customer … GROUP BY name` then joins and groups one
//! row per customer instead of one per sale, and the stores can compute the first stage.

use std::collections::BTreeSet;

use rutile_expr::{EvalContext, Expr, registry};
use rutile_types::field_type::Family;

use super::push_down::join_schema;
use crate::optimizer::cardinality::Estimates;
use crate::optimizer::nested_loop::first_unused_id;
use crate::plan::exprs::{children_mut, column_expr, for_each_expr, locks_rows, varies};
use crate::plan::logical::{BoundAggregateCall, JoinKind, LogicalAggregate, LogicalJoin, LogicalPlan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::two_stage::{Stage, TwoStages, is_exact_sum};

/// Minimum number of rows of the side and of the join for which a second aggregation pays off.
const ROWS_MIN: f64 = 20_000.0;
/// Minimum number of those rows for each group.
const ROWS_PER_GROUP_MIN: f64 = 4.0;

/// Applies the rule to a whole tree.
pub fn aggregate_below_joins(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    let mut next_id = first_unused_id(&plan);
    let mut new_id = || {
        next_id += 1;
        next_id - 1
    };
    visit(&mut plan, eval, &mut new_id);
    plan
}

fn visit(plan: &mut LogicalPlan, eval: &EvalContext, new_id: &mut dyn FnMut() -> ColumnId) {
    let mut inputs = vec![plan];
    if let Some(rewritten) = rewrite(inputs[0], eval, new_id) {
        *inputs[0] = rewritten;
        // Skip the projection and the second stage. The first stage may move further down.
        inputs = inputs.into_iter().flat_map(children_mut).collect();
    }
    inputs.into_iter().flat_map(children_mut).for_each(|input| visit(input, eval, new_id));
}

/// Returns an aggregate over a join in two stages, if that is possible and cheaper.
fn rewrite(
    plan: &LogicalPlan,
    eval: &EvalContext,
    new_id: &mut dyn FnMut() -> ColumnId,
) -> Option<LogicalPlan> {
    let LogicalPlan::Aggregate(aggregate) = plan else { return None };
    let LogicalPlan::Join(join) = &*aggregate.input else { return None };
    let estimates = Estimates::default();
    let joined_rows = estimates.rows(&aggregate.input);
    if join.kind != JoinKind::Inner || join.straight || joined_rows < ROWS_MIN || locks_rows(plan) {
        return None;
    }
    let mut is_stable = !join.filter.iter().any(varies);
    for_each_expr(plan, &mut |expr| is_stable &= !varies(expr));
    if !is_stable {
        return None;
    }
    let is_left = estimates.rows(&join.left) >= estimates.rows(&join.right);
    let side = if is_left { &*join.left } else { &*join.right };

    let mut stages = TwoStages::new(eval, new_id);
    let results = aggregate.calls.iter().map(|call| split(call, side.schema(), &mut stages, eval));
    let results: Vec<Expr> = results.collect::<Option<_>>()?;
    let (first_calls, second_calls) = stages.finish();
    let read: BTreeSet<ColumnId> =
        join.filter.iter().chain(&aggregate.group).flat_map(Expr::columns).collect();
    let keys: Vec<OutputColumn> = read
        .into_iter()
        .filter_map(|id| Some(side.schema().columns[side.schema().position(id)?].clone()))
        .collect();
    // The first stage also sees the rows that the join discards, and the join sees each of its groups once.
    let mut moved_exprs =
        first_calls.iter().flat_map(|call| &call.args).chain(&join.filter).chain(&aggregate.group);
    if keys.is_empty() || !keys.iter().all(has_one_form) || moved_exprs.any(Expr::may_raise) {
        return None;
    }
    let first =
        LogicalAggregate::new(side.clone(), keys.iter().map(column_expr).collect(), keys, first_calls);
    let first = Box::new(LogicalPlan::Aggregate(first));
    let rows = joined_rows.min(estimates.rows(side));
    if rows < ROWS_MIN || Estimates::default().rows(&first) * ROWS_PER_GROUP_MIN > rows {
        return None;
    }

    let (left, right) = if is_left { (first, join.right.clone()) } else { (join.left.clone(), first) };
    let mut join = LogicalJoin { left, right, filter: join.filter.clone(), schema: Schema::empty(), ..*join };
    join.schema = join_schema(&join);
    let keys = &aggregate.schema.columns[..aggregate.group.len()];
    let second =
        LogicalAggregate::new(LogicalPlan::Join(join), aggregate.group.clone(), keys.to_vec(), second_calls);
    let exprs = keys.iter().map(column_expr).chain(results).collect();
    let input = Box::new(LogicalPlan::Aggregate(second));
    Some(LogicalPlan::Project { input, exprs, schema: aggregate.schema.clone() })
}

/// Returns whether the values of a column that fall into one group are identical, unlike 'a' and 'A'.
fn has_one_form(column: &OutputColumn) -> bool {
    match column.ty.family() {
        Family::Int | Family::Decimal | Family::Time | Family::Duration => true,
        Family::String => column.ty.collation.is_bytewise(),
        _ => false,
    }
}

/// Adds a call to the stages, of which the first sees only the columns of `side`. Returns its result.
fn split(
    call: &BoundAggregateCall,
    side: &Schema,
    stages: &mut TwoStages<'_>,
    eval: &EvalContext,
) -> Option<Expr> {
    let is_on_side = |expr: &Expr| expr.columns().iter().all(|id| side.contains(*id));
    let avoids_side = |expr: &Expr| !expr.columns().iter().any(|id| side.contains(*id)) && !expr.may_raise();
    match (call.name.as_str(), &call.args[..]) {
        (_, args) if args.iter().all(is_on_side) => stages.split(call),
        // These do not depend on how often a row occurs.
        ("min" | "max" | "first_row", [arg]) if avoids_side(arg) => {
            stages.add(Stage::Second, &call.name, vec![arg.clone()])
        }
        // In `SUM(CASE WHEN day = 'Sunday' THEN price END)`, the other side only selects among the sums.
        ("sum", [Expr::Call(case)])
            if matches!(case.func.name, "case" | "if") && !call.distinct && is_exact_sum(call) =>
        {
            let mut sum = |value: &Expr| match value.field_type().family() {
                Family::Null => Some(value.clone()),
                _ if matches!(value, Expr::Literal { value, .. } if value.is_null()) => Some(Expr::null()),
                _ => is_on_side(value).then(|| stages.add(Stage::First, "sum", vec![value.clone()]))?,
            };
            let (pairs, otherwise) = case.args.as_chunks::<2>();
            let branch = |[condition, value]: &[Expr; 2]| {
                avoids_side(condition).then_some((condition.clone(), sum(value)?))
            };
            let branches = pairs.iter().map(branch).collect::<Option<_>>()?;
            let otherwise = otherwise.first().map_or(Some(Expr::null()), sum)?;
            let selected = registry::case(eval, None, branches, Some(otherwise)).ok()?;
            Some(registry::cast(stages.add(Stage::Second, "sum", vec![selected])?, call.output.ty.clone()))
        }
        _ => None,
    }
}
