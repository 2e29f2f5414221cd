//! Binding of aggregate calls.

use std::collections::HashSet;
use std::rc::Rc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;

use super::rollup::GroupingCall;
use super::window::Windows;
use crate::binder::scope::Scope;
use crate::binder::types::aggregate_type;
use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{column_expr, same_expr};
use crate::plan::logical::{BoundAggregateCall, SortKey};
use crate::plan::schema::ColumnId;

/// Aggregate and window calls collected while binding the clauses of a query block.
#[derive(Debug, Default)]
pub(crate) struct Aggregates {
    pub calls: Vec<BoundAggregateCall>,
    pub windows: Windows,
    /// Columns inside ANY_VALUE, which are exempt from the ONLY_FULL_GROUP_BY check.
    pub any_value: HashSet<ColumnId>,
    /// Results of subqueries inside aggregate arguments; they are computed before grouping.
    pub argument_subqueries: Vec<ColumnId>,
    pub groupings: Vec<GroupingCall>,
    pub group_ids: Vec<ColumnId>,
    pub is_grouped: bool,
    /// The name scope of the FROM clause.
    pub scope: Rc<Scope>,
    pub has_group_by: bool,
}

/// Binds an aggregate call and returns a reference to its output column.
pub(in crate::binder) fn bind_aggregate(
    binder: &mut Binder<'_>,
    function: &ast::Function,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    if names.in_aggregate || !(names.aggregates.is_some() || names.chain.outer_allows_aggregates()) {
        return Err(Error::InvalidGroupFunction);
    }
    let applies_before = names.applies.len();
    names.in_aggregate = true;
    let bound = bind_call(binder, function, names);
    names.in_aggregate = false;
    let call = bound?;
    let argument_subqueries: Vec<ColumnId> =
        names.applies[applies_before..].iter().map(|apply| apply.output.id).collect();
    let keys = call.order_by.iter().map(|key| &key.expr);
    let columns: Vec<ColumnId> = call.args.iter().chain(keys).flat_map(Expr::columns).collect();
    if argument_subqueries.is_empty()
        && let Some(outer) = names.chain.aggregation_scope(&columns, names.aggregates.is_some())
        && let Some(calls) = &mut *outer.aggregates.borrow_mut()
    {
        let expr = column_expr(&call.output);
        calls.push(call);
        return Ok(expr);
    }
    let Some(aggregates) = &mut names.aggregates else { return Err(Error::InvalidGroupFunction) };
    aggregates.argument_subqueries.extend(argument_subqueries);
    if let Some(existing) = aggregates.calls.iter().find(|other| is_same_call(other, &call)) {
        return Ok(column_expr(&existing.output));
    }
    let expr = column_expr(&call.output);
    aggregates.calls.push(call);
    Ok(expr)
}

fn bind_call(
    binder: &mut Binder<'_>,
    function: &ast::Function,
    names: &mut ExprScope<'_>,
) -> Result<BoundAggregateCall> {
    let name = canonical_name(&function.name.to_ascii_lowercase()).to_owned();
    let mut args = Vec::with_capacity(function.args.len());
    for arg in &function.args {
        args.push(binder.bind_expr(arg, names)?);
    }
    let mut order_by = Vec::with_capacity(function.order_by.len());
    for item in &function.order_by {
        let expr = match super::ordinal(&item.expr) {
            Some(number) => super::at_ordinal(&args, number, crate::binder::scope::Clause::OrderBy)?.clone(),
            None => binder.bind_expr(&item.expr, names)?,
        };
        order_by.push(SortKey { expr, desc: item.desc });
    }
    let args = rutile_expr::timestamp::convert_args(&name, args);
    let separator = function.separator.as_ref().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    // DISTINCT does not affect the result of MIN, MAX, BIT_AND and BIT_OR.
    let distinct = function.distinct && !matches!(name.as_str(), "min" | "max" | "bit_and" | "bit_or");
    let ty = aggregate_type(
        binder.ctx.eval,
        rutile_operators::agg::AggregateCall {
            name: name.clone(),
            args: args.clone(),
            distinct,
            order_by: order_by.iter().map(|key| (key.expr.clone(), key.desc)).collect(),
            separator: separator.clone(),
        },
    )?;
    let output = binder.ids.output("", ty).derived_from(&args);
    binder.facts.describe_aggregate(binder.ctx.eval, &output, &name, &args);
    Ok(BoundAggregateCall { name, args, distinct, order_by, separator, output })
}

fn canonical_name(name: &str) -> &str {
    match name {
        "std" | "stddev" => "stddev_pop",
        "variance" => "var_pop",
        other => other,
    }
}

fn is_same_call(a: &BoundAggregateCall, b: &BoundAggregateCall) -> bool {
    a.name == b.name
        && a.distinct == b.distinct
        && a.separator == b.separator
        && a.args.len() == b.args.len()
        && a.args.iter().zip(&b.args).all(|(x, y)| same_expr(x, y))
        && a.order_by.len() == b.order_by.len()
        && a.order_by.iter().zip(&b.order_by).all(|(x, y)| x.desc == y.desc && same_expr(&x.expr, &y.expr))
}
