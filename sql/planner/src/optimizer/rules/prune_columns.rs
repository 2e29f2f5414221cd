//! Column pruning: removes columns that no operator reads. Virtual columns that depend on the time zone are
//! replaced by their expressions here, where it is known whether they are read.

use std::collections::HashSet;

use rutile_expr::Expr;

use crate::optimizer::rules::push_down::{apply_schema, join_schema};
use crate::plan::ApplyKind;
use crate::plan::exprs::substitute_column;
use crate::plan::logical::{JoinKind, LogicalAggregate, LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, Schema};

/// Applies the rule to a whole tree. All output columns of the root are needed.
pub fn prune(plan: LogicalPlan) -> LogicalPlan {
    let needed = plan.schema().ids().collect();
    prune_node(plan, &needed)
}

type ColumnSet = HashSet<ColumnId>;

fn with_columns<'e>(needed: &ColumnSet, exprs: impl IntoIterator<Item = &'e Expr>) -> ColumnSet {
    let mut columns = needed.clone();
    exprs.into_iter().for_each(|expr| columns.extend(expr.columns()));
    columns
}

fn prune_node(plan: LogicalPlan, needed: &ColumnSet) -> LogicalPlan {
    match plan {
        LogicalPlan::Scan(scan) if !scan.zoned_columns.is_empty() => compute_zoned_columns(scan, needed),
        LogicalPlan::Scan(scan) => LogicalPlan::Scan(prune_scan(scan, needed)),
        LogicalPlan::Values { rows, schema } => LogicalPlan::Values { rows, schema },
        LogicalPlan::CteRead(mut read) => {
            let columns = read.schema.columns.iter().zip(&read.positions);
            let (columns, positions) = columns
                .filter(|(column, _)| needed.contains(&column.id))
                .map(|(c, position)| (c.clone(), *position))
                .unzip();
            (read.schema, read.positions) = (Schema::new(columns), positions);
            LogicalPlan::CteRead(read)
        }
        LogicalPlan::Filter { input, predicates } => {
            let child_needed = with_columns(needed, &predicates);
            LogicalPlan::Filter { input: Box::new(prune_node(*input, &child_needed)), predicates }
        }
        LogicalPlan::Project { input, exprs, schema } => {
            // An expression that assigns a user variable is evaluated even if its value is unused.
            let columns = schema.columns.iter().cloned().zip(exprs);
            let retained = columns.filter(|(column, expr)| needed.contains(&column.id) || expr.may_assign());
            let (columns, exprs): (Vec<_>, Vec<_>) = retained.unzip();
            let child_needed = with_columns(&ColumnSet::new(), &exprs);
            let input = Box::new(prune_node(*input, &child_needed));
            LogicalPlan::Project { input, exprs, schema: Schema::new(columns) }
        }
        LogicalPlan::Join(mut join) => {
            // A mark join whose mark is unused can be removed.
            if join.kind == JoinKind::Mark
                && join.schema.columns.last().is_some_and(|mark| !needed.contains(&mark.id))
            {
                return prune_node(*join.left, needed);
            }
            let child_needed = with_columns(needed, &join.filter);
            join.left = Box::new(prune_node(*join.left, &child_needed));
            join.right = Box::new(prune_node(*join.right, &child_needed));
            join.schema = join_schema(&join);
            LogicalPlan::Join(join)
        }
        LogicalPlan::JsonTable(mut table) => {
            let child_needed = with_columns(needed, [&table.document]);
            let input = std::mem::replace(&mut *table.input, LogicalPlan::dual());
            LogicalPlan::JsonTable(table.with_input(prune_node(input, &child_needed)))
        }
        LogicalPlan::Window(mut window) => {
            window.calls.retain(|call| needed.contains(&call.output.id));
            let child_needed =
                with_columns(needed, window.calls.iter().flat_map(|call| call.function.exprs()));
            let input = std::mem::replace(&mut *window.input, LogicalPlan::dual());
            if window.calls.is_empty() {
                return prune_node(input, &child_needed);
            }
            let child_needed = with_columns(&child_needed, window.order().iter().map(|key| &key.expr));
            LogicalPlan::Window(window.with_input(prune_node(input, &child_needed)))
        }
        LogicalPlan::Aggregate(aggregate) => prune_aggregate(aggregate, needed),
        LogicalPlan::Distinct { input } => {
            let child_needed = input.schema().ids().collect();
            LogicalPlan::Distinct { input: Box::new(prune_node(*input, &child_needed)) }
        }
        LogicalPlan::Sort { input, keys } => {
            let child_needed = with_columns(needed, keys.iter().map(|key| &key.expr));
            LogicalPlan::Sort { input: Box::new(prune_node(*input, &child_needed)), keys }
        }
        LogicalPlan::Limit { input, limit } => {
            LogicalPlan::Limit { input: Box::new(prune_node(*input, needed)), limit }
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
            apply.outer = Box::new(prune_node(*apply.outer, &child_needed));
            apply.inner = Box::new(match apply.kind {
                ApplyKind::Rows { .. } => prune_node(*apply.inner, needed),
                ApplyKind::Value(_) => prune(*apply.inner),
            });
            apply.schema = apply_schema(&apply, output);
            LogicalPlan::Apply(apply)
        }
    }
}

fn prune_scan(mut scan: LogicalScan, needed: &ColumnSet) -> LogicalScan {
    let needed = with_columns(needed, &scan.filters);
    let (mut offsets, mut columns) = (Vec::new(), Vec::new());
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

/// Prunes a scan, and computes its needed virtual columns that depend on the time zone in a projection above
/// it. An indexed column that a filter tests keeps its stored value, so that the index can be used.
fn compute_zoned_columns(mut scan: LogicalScan, needed: &ColumnSet) -> LogicalPlan {
    let filtered = with_columns(&ColumnSet::new(), &scan.filters);
    let mut zoned = std::mem::take(&mut scan.zoned_columns);
    zoned.retain(|column| !(column.indexed && filtered.contains(&column.id)));
    let columns: Vec<_> =
        scan.schema.columns.iter().filter(|column| needed.contains(&column.id)).cloned().collect();
    let mut exprs: Vec<Expr> =
        columns.iter().map(|column| Expr::column(column.id, &column.name, column.ty.clone())).collect();
    for column in &zoned {
        for expr in scan.filters.iter_mut().chain(&mut exprs) {
            substitute_column(expr, column.id, &column.expr);
        }
    }
    let input = LogicalPlan::Scan(prune_scan(scan, &with_columns(&ColumnSet::new(), &exprs)));
    match zoned.iter().any(|column| needed.contains(&column.id)) {
        true => LogicalPlan::Project { input: Box::new(input), exprs, schema: Schema::new(columns) },
        false => input,
    }
}

fn prune_aggregate(aggregate: LogicalAggregate, needed: &ColumnSet) -> LogicalPlan {
    let LogicalAggregate { input, group, calls, schema } = aggregate;
    let calls: Vec<_> = calls.into_iter().filter(|call| needed.contains(&call.output.id)).collect();
    let mut child_needed = with_columns(&ColumnSet::new(), &group);
    for call in &calls {
        child_needed = with_columns(&child_needed, &call.args);
        child_needed = with_columns(&child_needed, call.order_by.iter().map(|key| &key.expr));
    }
    let mut columns: Vec<_> = schema.columns.iter().take(group.len()).cloned().collect();
    columns.extend(calls.iter().map(|call| call.output.clone()));
    let input = Box::new(prune_node(*input, &child_needed));
    LogicalPlan::Aggregate(LogicalAggregate { input, group, calls, schema: Schema::new(columns) })
}
