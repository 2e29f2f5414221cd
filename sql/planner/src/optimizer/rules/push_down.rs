//! Predicate pushdown: moves filters as close to the scans as possible, evaluates constant ones, and converts
//! outer joins to inner joins under null-rejecting filters.
//!
//! Predicates that call subqueries or use assigned user variables stay in their filter, which evaluates them
//! row by row after the others.

use std::collections::HashSet;

use rutile_expr::func::fulltext;
use rutile_expr::{EvalContext, Expr, Volatility};
use rutile_types::Datum;

use crate::plan::ApplyKind;
use crate::plan::exprs::with_filter;
use crate::plan::logical::{
    JoinKind, LogicalAggregate, LogicalApply, LogicalJoin, LogicalPlan, LogicalWindow,
};
use crate::plan::schema::{ColumnId, OutputColumn, Schema, SchemaRef};

/// Maximum number of nodes by which a predicate may grow when it moves below a projection or an aggregate.
const SUBSTITUTED_NODES_MAX: usize = 2000;

/// Applies the rule to a whole tree.
pub fn push_down(plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    push(plan, Vec::new(), eval)
}

/// Returns `plan` with `predicates` applied to its output.
fn push(plan: LogicalPlan, predicates: Vec<Expr>, eval: &EvalContext) -> LogicalPlan {
    match plan {
        LogicalPlan::Filter { input, predicates: filter_predicates } => {
            push_filter(*input, filter_predicates, predicates, eval)
        }
        LogicalPlan::Scan(mut scan) => {
            scan.filters.extend(predicates);
            LogicalPlan::Scan(scan)
        }
        LogicalPlan::Project { input, exprs, schema } => {
            push_project(*input, exprs, schema, predicates, eval)
        }
        LogicalPlan::Join(join) => push_join(join, predicates, eval),
        LogicalPlan::Aggregate(aggregate) => push_aggregate(aggregate, predicates, eval),
        LogicalPlan::Distinct { input } => {
            LogicalPlan::Distinct { input: Box::new(push(*input, predicates, eval)) }
        }
        LogicalPlan::Sort { input, keys } => {
            LogicalPlan::Sort { input: Box::new(push(*input, predicates, eval)), keys }
        }
        LogicalPlan::Limit { input, limit } => {
            let input = Box::new(push(*input, Vec::new(), eval));
            with_filter(LogicalPlan::Limit { input, limit }, predicates)
        }
        LogicalPlan::Union { inputs, schema } => push_union(inputs, schema, predicates, eval),
        LogicalPlan::Apply(apply) => push_apply(apply, predicates, eval),
        LogicalPlan::JsonTable(mut table) => {
            let ids: HashSet<ColumnId> = table.input.schema().ids().collect();
            let movable =
                |part: &Expr| references_only(part, &ids) && part.volatility() < Volatility::Volatile;
            let (below, above) = predicates.into_iter().partition(movable);
            table.input = Box::new(push(*table.input, below, eval));
            with_filter(LogicalPlan::JsonTable(table), above)
        }
        // The steps must see all rows of the recursion, so predicates stay above it.
        LogicalPlan::Recursion(mut recursion) => {
            for child in std::iter::once(&mut *recursion.seed).chain(&mut recursion.steps) {
                let input = std::mem::replace(child, LogicalPlan::dual());
                *child = push(input, Vec::new(), eval);
            }
            with_filter(LogicalPlan::Recursion(recursion), predicates)
        }
        LogicalPlan::Window(window) => {
            // Only predicates that remove whole partitions can move below a window.
            let ids: HashSet<ColumnId> = window.partition_by.iter().flat_map(Expr::columns).collect();
            let movable = |part: &Expr| {
                !ids.is_empty() && references_only(part, &ids) && part.volatility() < Volatility::Volatile
            };
            let (below, above) = predicates.into_iter().partition(movable);
            let input = push(*window.input, below, eval);
            with_filter(LogicalPlan::Window(LogicalWindow { input: Box::new(input), ..window }), above)
        }
        leaf @ (LogicalPlan::Values { .. } | LogicalPlan::CteRead(_)) => with_filter(leaf, predicates),
    }
}

/// Pushes down the `own` predicates of a filter, together with the `outer` predicates from above the filter.
fn push_filter(input: LogicalPlan, own: Vec<Expr>, mut outer: Vec<Expr>, eval: &EvalContext) -> LogicalPlan {
    let mut pushed = Vec::new();
    let mut row_wise = Vec::new();
    let mut always_false = false;
    for predicate in own {
        split_and(predicate.fold(eval, false), &mut |part| match constant_truth(&part) {
            Some(true) => {}
            Some(false) => always_false = true,
            None if part.is_row_wise() => row_wise.push(part),
            None => pushed.push(part),
        });
    }
    if always_false {
        return empty_plan(input.schema());
    }
    if row_wise.iter().any(Expr::may_assign_directly) {
        row_wise.append(&mut outer);
    }
    // As in MySQL, the outer predicates come first, except that they do not overtake simple comparisons.
    let mut ordered = Vec::new();
    if outer.iter().any(Expr::may_raise) {
        (pushed, ordered) = pushed.into_iter().partition(Expr::may_raise);
    }
    ordered.extend(outer.into_iter().chain(pushed));
    with_filter(push(input, ordered, eval), row_wise)
}

/// Returns an empty plan with this schema.
fn empty_plan(schema: &SchemaRef) -> LogicalPlan {
    LogicalPlan::Values { rows: Vec::new(), schema: schema.clone() }
}

/// Calls `visit` on every conjunct of a conjunction.
pub fn split_and(expr: Expr, visit: &mut dyn FnMut(Expr)) {
    match expr {
        Expr::Call(call) if call.func.name == "and" => {
            call.args.into_iter().for_each(|arg| split_and(arg, visit))
        }
        part => visit(part),
    }
}

/// Returns the truth value of a constant condition.
pub fn constant_truth(expr: &Expr) -> Option<bool> {
    match expr {
        Expr::Literal { value: Datum::Null, .. } => Some(false),
        Expr::Literal { value: Datum::Int(value), .. } => Some(*value != 0),
        Expr::Literal { value: Datum::UInt(value), .. } => Some(*value != 0),
        _ => None,
    }
}

fn references_only(expr: &Expr, ids: &HashSet<ColumnId>) -> bool {
    expr.columns().iter().all(|id| ids.contains(id))
}

/// Returns whether a predicate stays small when the columns of `schema` are replaced by their `exprs`. Nested
/// projections such as `c + c` would otherwise double it at each level.
fn is_cheap_to_substitute(predicate: &Expr, schema: &Schema, exprs: &[Expr]) -> bool {
    let mut added = 0;
    predicate.visit(&mut |part| {
        if let Expr::Column { index, .. } = part
            && let Some(expr) = schema.position(*index).and_then(|position| exprs.get(position))
        {
            expr.visit(&mut |node| {
                added += node.args().len();
                added <= SUBSTITUTED_NODES_MAX
            });
        }
        added <= SUBSTITUTED_NODES_MAX
    });
    added <= SUBSTITUTED_NODES_MAX
}

fn push_project(
    input: LogicalPlan,
    exprs: Vec<Expr>,
    schema: SchemaRef,
    predicates: Vec<Expr>,
    eval: &EvalContext,
) -> LogicalPlan {
    let mut below = Vec::new();
    let mut above = Vec::new();
    // A predicate moves below the calls of stored functions, so that they do not run for the rows that it
    // rejects, unless the predicate could get no further down anyway.
    let assigns = match input {
        LogicalPlan::Limit { .. } | LogicalPlan::Window(_) => exprs.iter().any(Expr::may_assign),
        _ => exprs.iter().any(Expr::may_assign_directly),
    };
    for predicate in predicates {
        if assigns || !is_cheap_to_substitute(&predicate, &schema, &exprs) {
            above.push(predicate);
            continue;
        }
        let mut movable = true;
        let moved = predicate.clone().transform(&mut |part| match part {
            Expr::Column { index, .. } => match schema.position(index) {
                Some(position)
                    if exprs[position].volatility() < Volatility::Volatile
                        && !exprs[position].runs_subquery() =>
                {
                    exprs[position].clone()
                }
                Some(_) => {
                    movable = false;
                    part
                }
                None => part,
            },
            other => other,
        });
        if movable { below.push(moved) } else { above.push(predicate) }
    }
    let input = Box::new(push(input, below, eval));
    with_filter(LogicalPlan::Project { input, exprs, schema }, above)
}

fn push_aggregate(aggregate: LogicalAggregate, predicates: Vec<Expr>, eval: &EvalContext) -> LogicalPlan {
    let LogicalAggregate { input, group, calls, schema } = aggregate;
    let ids: HashSet<ColumnId> = schema.ids().take(group.len()).collect();
    let movable = |predicate: &Expr| {
        !group.is_empty()
            && references_only(predicate, &ids)
            && predicate.volatility() < Volatility::Volatile
            && is_cheap_to_substitute(predicate, &schema, &group)
    };
    let (below, above): (Vec<_>, Vec<_>) = predicates.into_iter().partition(movable);
    let below = below.into_iter().map(|predicate| {
        predicate.transform(&mut |part| match &part {
            Expr::Column { index, .. } => match schema.position(*index) {
                Some(position) => group[position].clone(),
                None => part,
            },
            _ => part,
        })
    });
    let input = Box::new(push(*input, below.collect(), eval));
    with_filter(LogicalPlan::Aggregate(LogicalAggregate { input, group, calls, schema }), above)
}

fn push_union(
    inputs: Vec<LogicalPlan>,
    schema: SchemaRef,
    predicates: Vec<Expr>,
    eval: &EvalContext,
) -> LogicalPlan {
    let inputs = inputs.into_iter().map(|input| {
        let columns = input.schema().clone();
        let moved = predicates.iter().map(|predicate| {
            predicate.clone().transform(&mut |part| match &part {
                Expr::Column { index, .. } => match schema.position(*index) {
                    Some(position) => {
                        let column = &columns.columns[position];
                        Expr::column(column.id, &column.name, column.ty.clone())
                    }
                    None => part,
                },
                _ => part,
            })
        });
        let moved = moved.collect();
        push(input, moved, eval)
    });
    LogicalPlan::Union { inputs: inputs.collect(), schema }
}

fn push_apply(apply: LogicalApply, predicates: Vec<Expr>, eval: &EvalContext) -> LogicalPlan {
    let ids: HashSet<ColumnId> = apply.outer.schema().ids().collect();
    let (below, above): (Vec<_>, Vec<_>) =
        predicates.into_iter().partition(|predicate| references_only(predicate, &ids));
    let outer = Box::new(push(*apply.outer, below, eval));
    let inner = Box::new(push(*apply.inner, Vec::new(), eval));
    with_filter(LogicalPlan::Apply(LogicalApply { outer, inner, ..apply }), above)
}

fn push_join(mut join: LogicalJoin, predicates: Vec<Expr>, eval: &EvalContext) -> LogicalPlan {
    let left_ids: HashSet<ColumnId> = join.left.schema().ids().collect();
    let right_ids: HashSet<ColumnId> = join.right.schema().ids().collect();
    if join.kind == JoinKind::Left && predicates.iter().any(|predicate| rejects_null(predicate, &right_ids)) {
        join.kind = JoinKind::Inner;
    }
    let mut on = Vec::new();
    for condition in std::mem::take(&mut join.filter) {
        split_and(condition.fold(eval, false), &mut |part| {
            if constant_truth(&part) != Some(true) {
                on.push(part);
            }
        });
    }
    let mut left = Vec::new();
    let mut right = Vec::new();
    let mut above = Vec::new();
    // Predicates above the join move only into sides that are not padded with NULLs.
    for predicate in predicates {
        let volatile = predicate.volatility() == Volatility::Volatile;
        match join.kind {
            _ if volatile => above.push(predicate),
            JoinKind::Inner if references_only(&predicate, &left_ids) => left.push(predicate),
            JoinKind::Inner if references_only(&predicate, &right_ids) => right.push(predicate),
            JoinKind::Inner => on.push(predicate),
            _ if references_only(&predicate, &left_ids) => left.push(predicate),
            _ => above.push(predicate),
        }
    }
    // A repeated condition would be another join key, and its selectivity would be applied again.
    let mut seen = HashSet::new();
    on.retain(|condition| condition.volatility() == Volatility::Volatile || seen.insert(condition.clone()));
    // Join conditions move only into sides whose unmatched rows are discarded.
    for condition in on {
        let to_left = matches!(join.kind, JoinKind::Inner | JoinKind::Semi);
        let to_right = join.kind != JoinKind::NullAwareAnti;
        if to_left && references_only(&condition, &left_ids) {
            left.push(condition);
        } else if to_right && references_only(&condition, &right_ids) {
            right.push(condition);
        } else {
            join.filter.push(condition);
        }
    }
    join.left = Box::new(push(*join.left, left, eval));
    join.right = Box::new(push(*join.right, right, eval));
    with_filter(LogicalPlan::Join(join), above)
}

/// Returns whether a condition is null-rejecting: never true when all `ids` are NULL.
fn rejects_null(expr: &Expr, ids: &HashSet<ColumnId>) -> bool {
    let null = |arg: &Expr| propagates_null(arg, ids);
    if let Some((_, columns)) = fulltext::required_match(expr).and_then(fulltext::as_match) {
        return columns.iter().all(null);
    }
    match (expr.function_name(), expr.args()) {
        (Some("and"), args) => args.iter().any(|arg| rejects_null(arg, ids)),
        (Some("or"), args) => args.iter().all(|arg| rejects_null(arg, ids)),
        (Some("=" | "<" | "<=" | ">" | ">=" | "<>" | "like"), args) => args.iter().any(null),
        (Some("between" | "in"), args) => args.first().is_some_and(null),
        (Some("not"), [inner]) => match (inner.function_name(), inner.args()) {
            (Some("is_null"), [arg]) => null(arg),
            (Some("=" | "<" | "<=" | ">" | ">=" | "<>" | "like"), args) => args.iter().any(null),
            (Some("between" | "in"), args) => args.first().is_some_and(null),
            _ => false,
        },
        _ => false,
    }
}

/// Returns whether an expression is always NULL when all `ids` are NULL.
fn propagates_null(expr: &Expr, ids: &HashSet<ColumnId>) -> bool {
    match expr {
        Expr::Column { index, .. } => ids.contains(index),
        Expr::Call(call) => {
            call.func.null_in_null_out && call.args.iter().any(|arg| propagates_null(arg, ids))
        }
        _ => false,
    }
}

/// Rebuilds an Apply's schema from its inputs and its result column, if it has one.
pub fn apply_schema(apply: &LogicalApply, value: Option<OutputColumn>) -> SchemaRef {
    let mut columns = apply.outer.schema().columns.clone();
    match apply.kind {
        ApplyKind::Value(_) => columns.extend(value),
        ApplyKind::Rows { optional } => {
            columns.extend(apply.inner.schema().columns.iter().cloned().map(|mut column| {
                column.ty.not_null &= !optional;
                column
            }));
        }
    }
    Schema::new(columns)
}

/// Rebuilds a join's schema from its sides.
pub fn join_schema(join: &LogicalJoin) -> SchemaRef {
    if matches!(join.kind, JoinKind::Semi | JoinKind::Anti | JoinKind::NullAwareAnti) {
        return join.left.schema().clone();
    }
    let mut columns = join.left.schema().columns.clone();
    if join.kind == JoinKind::Mark {
        columns.extend(join.schema.columns.last().cloned());
        return Schema::new(columns);
    }
    let split = columns.len();
    columns.extend(join.right.schema().columns.iter().cloned());
    if join.kind == JoinKind::Left {
        columns[split..].iter_mut().for_each(|column| column.ty.not_null = false);
    }
    Schema::new(columns)
}
