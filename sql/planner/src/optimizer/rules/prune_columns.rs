//! Column pruning: removes columns that no operator reads. Virtual columns that depend on the time zone are
//! replaced by their expressions here, where it is known whether they are read.
//!
//! A left join none of whose right columns is read is removed too, if it cannot repeat a left row or repeated
//! rows do not affect the result. ORMs generate such joins when they count the rows of a list.
//!
//! The ORDER BY of a view or derived table is removed, with the columns that it reads, if the result is
//! sorted again.

use std::collections::HashSet;

use rutile_expr::Expr;

use crate::optimizer::cardinality::Estimates;
use crate::optimizer::rules::push_down::{apply_schema, join_schema};
use crate::plan::ApplyKind;
use crate::plan::exprs::{column_expr, for_each_expr, is_volatile, locks_rows, substitute_column, varies};
use crate::plan::logical::{
    BoundAggregateCall, JoinKind, LogicalAggregate, LogicalJoin, LogicalPlan, LogicalScan,
};
use crate::plan::schema::{ColumnId, Schema};

/// Applies the rule to a whole tree. All output columns of the root are needed.
pub fn prune(plan: LogicalPlan) -> LogicalPlan {
    let needed = plan.schema().ids().collect();
    prune_node(plan, &needed, false)
}

type ColumnSet = HashSet<ColumnId>;

fn with_columns<'e>(needed: &ColumnSet, exprs: impl IntoIterator<Item = &'e Expr>) -> ColumnSet {
    let mut columns = needed.clone();
    exprs.into_iter().for_each(|expr| columns.extend(expr.columns()));
    columns
}

/// Removes the sort of a query that MySQL would merge into its parent. Volatile expressions can observe the
/// order.
fn drop_order(plan: &mut LogicalPlan) {
    match plan {
        LogicalPlan::Project { input, exprs, .. } if !exprs.iter().any(varies) => drop_order(input),
        LogicalPlan::Sort { input, .. } if is_scan_or_join(input) && !is_volatile(input) => {
            *plan = std::mem::replace(&mut **input, LogicalPlan::dual());
        }
        _ => {}
    }
}

fn is_scan_or_join(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Project { input, .. } | LogicalPlan::Filter { input, .. } => is_scan_or_join(input),
        other => matches!(other, LogicalPlan::Scan(_) | LogicalPlan::Join(_)),
    }
}

/// Prunes `plan` to the `needed` columns. If `is_set`, the parent ignores how often each row occurs.
fn prune_node(plan: LogicalPlan, needed: &ColumnSet, is_set: bool) -> LogicalPlan {
    // A volatile expression tells equal rows apart.
    let mut is_stable = true;
    for_each_expr(&plan, &mut |expr| is_stable = is_stable && !varies(expr));
    let is_set = is_set && is_stable;
    match plan {
        LogicalPlan::Scan(scan) if !scan.session_columns.is_empty() => compute_session_columns(scan, needed),
        LogicalPlan::Scan(scan) => LogicalPlan::Scan(prune_scan(scan, needed)),
        LogicalPlan::Values { rows, schema } => LogicalPlan::Values { rows, schema },
        LogicalPlan::CteRead(mut read) => {
            let columns = read.schema.columns.iter().zip(&read.positions);
            let (columns, positions) = columns
                .filter(|(column, _)| needed.contains(&column.id))
                .map(|(c, position)| (c.clone(), *position))
                .unzip();
            read.schema = Schema::new(columns);
            read.positions = positions;
            LogicalPlan::CteRead(read)
        }
        LogicalPlan::Filter { input, predicates } => {
            let child_needed = with_columns(needed, &predicates);
            LogicalPlan::Filter { input: Box::new(prune_node(*input, &child_needed, is_set)), predicates }
        }
        LogicalPlan::Project { input, exprs, schema } => {
            // An expression that assigns a user variable is evaluated even if its value is unused.
            let columns = schema.columns.iter().cloned().zip(exprs);
            let retained = columns.filter(|(column, expr)| needed.contains(&column.id) || expr.may_assign());
            let (columns, exprs): (Vec<_>, Vec<_>) = retained.unzip();
            let child_needed = with_columns(&ColumnSet::new(), &exprs);
            let input = Box::new(prune_node(*input, &child_needed, is_set));
            LogicalPlan::Project { input, exprs, schema: Schema::new(columns) }
        }
        LogicalPlan::Join(mut join) => {
            if is_redundant(&join, needed, is_set) {
                return prune_node(*join.left, needed, is_set);
            }
            let child_needed = with_columns(needed, &join.filter);
            join.left = Box::new(prune_node(*join.left, &child_needed, is_set));
            join.right = Box::new(prune_node(*join.right, &child_needed, is_set));
            join.schema = join_schema(&join);
            LogicalPlan::Join(join)
        }
        LogicalPlan::JsonTable(mut table) => {
            let child_needed = with_columns(needed, [&table.document]);
            let input = std::mem::replace(&mut *table.input, LogicalPlan::dual());
            LogicalPlan::JsonTable(table.with_input(prune_node(input, &child_needed, false)))
        }
        LogicalPlan::Window(mut window) => {
            window.calls.retain(|call| needed.contains(&call.output.id));
            let child_needed =
                with_columns(needed, window.calls.iter().flat_map(|call| call.function.exprs()));
            let input = std::mem::replace(&mut *window.input, LogicalPlan::dual());
            if window.calls.is_empty() {
                // No function of this window is used, but its sort is kept. Drizzle, for example, relies on
                // that sort to order the rows of a derived table.
                let keys = window.order();
                let sorted =
                    if keys.is_empty() { input } else { LogicalPlan::Sort { input: Box::new(input), keys } };
                return prune_node(sorted, &child_needed, false);
            }
            let child_needed = with_columns(&child_needed, window.order().iter().map(|key| &key.expr));
            LogicalPlan::Window(window.with_input(prune_node(input, &child_needed, false)))
        }
        LogicalPlan::Aggregate(aggregate) => prune_aggregate(aggregate, needed, is_stable),
        LogicalPlan::Distinct { input } => {
            let child_needed = input.schema().ids().collect();
            LogicalPlan::Distinct { input: Box::new(prune_node(*input, &child_needed, true)) }
        }
        LogicalPlan::Sort { mut input, keys } => {
            drop_order(&mut input);
            let child_needed = with_columns(needed, keys.iter().map(|key| &key.expr));
            LogicalPlan::Sort { input: Box::new(prune_node(*input, &child_needed, is_set)), keys }
        }
        LogicalPlan::Limit { input, limit } => {
            LogicalPlan::Limit { input: Box::new(prune_node(*input, needed, false)), limit }
        }
        LogicalPlan::Union { inputs, schema } => {
            LogicalPlan::Union { inputs: inputs.into_iter().map(prune).collect(), schema }
        }
        LogicalPlan::Recursion(mut recursion) => {
            recursion.seed = Box::new(prune(*recursion.seed));
            recursion.steps = recursion.steps.into_iter().map(prune).collect();
            LogicalPlan::Recursion(recursion)
        }
        LogicalPlan::Apply(mut apply) => {
            let mut child_needed = needed.clone();
            child_needed.extend(apply.bindings.iter().map(|(id, _)| *id));
            let output = apply.schema.columns.last().cloned();
            apply.outer = Box::new(prune_node(*apply.outer, &child_needed, false));
            apply.inner = Box::new(match apply.kind {
                ApplyKind::Rows { .. } => prune_node(*apply.inner, needed, false),
                ApplyKind::Value(_) => prune(*apply.inner),
            });
            if let Some(join) = &mut apply.fallback {
                let mut read: ColumnSet = join.columns().collect();
                if matches!(apply.kind, ApplyKind::Rows { .. }) {
                    read.extend(apply.inner.schema().ids());
                }
                let right = std::mem::replace(&mut join.right, LogicalPlan::dual());
                join.right = prune_node(right, &read, false);
            }
            apply.schema = apply_schema(&apply, output);
            LogicalPlan::Apply(apply)
        }
    }
}

/// Returns whether the left side alone provides all that the parent needs of a join.
fn is_redundant(join: &LogicalJoin, needed: &ColumnSet, is_set: bool) -> bool {
    match join.kind {
        JoinKind::Mark => join.schema.columns.last().is_some_and(|mark| !needed.contains(&mark.id)),
        JoinKind::Left => {
            let has_effects =
                || locks_rows(&join.right) || is_volatile(&join.right) || join.filter.iter().any(varies);
            let keeps_rows = || is_set || !Estimates::default().may_duplicate_left(join);
            join.right.schema().ids().all(|id| !needed.contains(&id)) && keeps_rows() && !has_effects()
        }
        _ => false,
    }
}

fn prune_scan(mut scan: LogicalScan, needed: &ColumnSet) -> LogicalScan {
    let needed = with_columns(needed, &scan.filters);
    let mut offsets = Vec::new();
    let mut columns = Vec::new();
    for (offset, column) in scan.offsets.iter().zip(&scan.schema.columns) {
        if needed.contains(&column.id) {
            offsets.push(*offset);
            columns.push(column.clone());
        }
    }
    scan.offsets = offsets;
    scan.schema = Schema::new(columns);
    scan
}

/// Prunes a scan, and computes its needed virtual columns that depend on the session in a projection above
/// it. A column of an index or of the partitioning key keeps its stored value if a filter tests it, so that
/// ranges and pruning can be used.
fn compute_session_columns(mut scan: LogicalScan, needed: &ColumnSet) -> LogicalPlan {
    let filtered = with_columns(&ColumnSet::new(), &scan.filters);
    let mut dependent = std::mem::take(&mut scan.session_columns);
    dependent.retain(|column| !(column.is_key && filtered.contains(&column.id)));
    let columns: Vec<_> =
        scan.schema.columns.iter().filter(|column| needed.contains(&column.id)).cloned().collect();
    let mut exprs: Vec<Expr> = columns.iter().map(column_expr).collect();
    for column in &dependent {
        for expr in scan.filters.iter_mut().chain(&mut exprs) {
            substitute_column(expr, column.id, &column.expr);
        }
    }
    let input = LogicalPlan::Scan(prune_scan(scan, &with_columns(&ColumnSet::new(), &exprs)));
    if dependent.iter().any(|column| needed.contains(&column.id)) {
        LogicalPlan::Project { input: Box::new(input), exprs, schema: Schema::new(columns) }
    } else {
        input
    }
}

fn prune_aggregate(aggregate: LogicalAggregate, needed: &ColumnSet, is_stable: bool) -> LogicalPlan {
    let LogicalAggregate { input, group, calls, schema } = aggregate;
    let calls: Vec<_> = calls.into_iter().filter(|call| needed.contains(&call.output.id)).collect();
    let mut child_needed = with_columns(&ColumnSet::new(), &group);
    for call in &calls {
        child_needed = with_columns(&child_needed, &call.args);
        child_needed = with_columns(&child_needed, call.order_by.iter().map(|key| &key.expr));
    }
    let mut columns: Vec<_> = schema.columns.iter().take(group.len()).cloned().collect();
    columns.extend(calls.iter().map(|call| call.output.clone()));
    let ignores_duplicates = |call: &BoundAggregateCall| {
        call.distinct || matches!(call.name.as_str(), "min" | "max" | "first_row")
    };
    let is_set = is_stable && calls.iter().all(ignores_duplicates);
    let input = Box::new(prune_node(*input, &child_needed, is_set));
    LogicalPlan::Aggregate(LogicalAggregate { input, group, calls, schema: Schema::new(columns) })
}
