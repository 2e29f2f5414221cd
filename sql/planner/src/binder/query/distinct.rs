//! SELECT DISTINCT with ORDER BY keys that are not in the select list.

use rutile_error::{Error, Result};
use rutile_expr::Expr;

use crate::binder::column_facts::ColumnFacts;
use crate::binder::mode::BindMode;
use crate::plan::ApplyKind;
use crate::plan::exprs::{column_expr, free_columns};
use crate::plan::logical::{BoundAggregateCall, LogicalAggregate, LogicalPlan, SortKey};
use crate::plan::schema::{OutputColumn, Schema};

/// Tries to rewrite a sort key in terms of the select list and returns whether that succeeded. Otherwise
/// the key comes from an arbitrary row among the duplicates, which ONLY_FULL_GROUP_BY rejects.
pub(super) fn rewrite_distinct_sort_key(
    mode: BindMode<'_>,
    facts: &ColumnFacts,
    key: &mut SortKey,
    number: usize,
    plan: &LogicalPlan,
    exprs: &[Expr],
    outputs: &[OutputColumn],
) -> Result<bool> {
    let is_exempt = |id: &usize| facts.is_in_any_value(*id) || !plan.schema().contains(*id);
    let strict = mode.checks_grouping && !key.expr.columns().iter().all(is_exempt);
    if strict && references_aggregate(&key.expr, plan) {
        return Err(Error::DistinctOrderByAggregate { number });
    }
    let mut rewritten = key.expr.clone();
    crate::plan::exprs::replace(&mut rewritten, exprs, &outputs[..exprs.len()]);
    let is_selected = |id: &usize| outputs[..exprs.len()].iter().any(|column| column.id == *id);
    if rewritten.columns().iter().all(is_selected) {
        key.expr = rewritten;
        return Ok(true);
    }
    // Duplicate rows yield the same subquery result if all of its correlated columns are selected.
    let is_hidden = |id: &usize| !is_selected(id) && !is_exempt(id);
    if strict && sources(rewritten.columns(), plan).iter().any(is_hidden) {
        let hidden = sources(key.expr.columns(), plan).into_iter().find(is_hidden);
        return Err(Error::DistinctOrderBy { number, column: qualified_column_name(hidden, plan) });
    }
    Ok(false)
}

/// Deduplicates rows on `selected`, taking the `extra` columns from an arbitrary row of each group.
pub(crate) fn distinct_on(
    plan: LogicalPlan,
    selected: &[OutputColumn],
    extra: &[OutputColumn],
) -> LogicalPlan {
    let mut columns: Vec<OutputColumn> = Vec::with_capacity(selected.len() + extra.len());
    for column in selected {
        if columns.iter().all(|existing| existing.id != column.id) {
            columns.push(column.clone());
        }
    }
    let group = columns.iter().map(column_expr).collect();
    let first = |column: &OutputColumn| {
        BoundAggregateCall::new("first_row", vec![column_expr(column)], column.clone())
    };
    let calls = extra.iter().map(first).collect();
    columns.extend(extra.iter().cloned());
    LogicalPlan::Aggregate(LogicalAggregate {
        input: Box::new(plan),
        group,
        calls,
        schema: Schema::new(columns),
    })
}

/// Returns whether `expr` references the result of an aggregate function.
fn references_aggregate(expr: &Expr, plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Filter { input, .. } => references_aggregate(expr, input),
        LogicalPlan::Aggregate(aggregate) => {
            let mut calls = aggregate.calls.iter().filter(|call| call.name != "first_row");
            calls.any(|call| expr.columns().contains(&call.output.id))
        }
        _ => false,
    }
}

/// Returns the source columns of a value, replacing each subquery result by that subquery's correlated
/// columns.
fn sources(mut columns: Vec<usize>, plan: &LogicalPlan) -> Vec<usize> {
    match plan {
        LogicalPlan::Filter { input, .. } => sources(columns, input),
        LogicalPlan::Apply(apply) if matches!(apply.kind, ApplyKind::Value(_)) => {
            let result = apply.schema.columns.last().map(|column| column.id);
            if let Some(position) = columns.iter().position(|id| Some(*id) == result) {
                let outer = apply.outer.schema();
                let read = free_columns(&apply.inner).iter().flat_map(Expr::columns).collect::<Vec<_>>();
                columns.splice(position..=position, read.into_iter().filter(|id| outer.contains(*id)));
            }
            sources(columns, &apply.outer)
        }
        _ => columns,
    }
}

fn qualified_column_name(column: Option<usize>, plan: &LogicalPlan) -> String {
    let schema = plan.schema();
    let column = column.and_then(|id| schema.position(id)).map(|position| &schema.columns[position]);
    column.map_or_else(String::new, |c| match (c.db.as_str(), c.table.as_str()) {
        ("", "") => c.name.clone(),
        ("", table) => format!("{table}.{}", c.name),
        (db, table) => format!("{db}.{table}.{}", c.name),
    })
}
