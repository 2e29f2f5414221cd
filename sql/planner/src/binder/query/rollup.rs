//! `GROUP BY … WITH ROLLUP`: groups by all columns, then by all but the last, and so on up to the grand
//! total.
//!
//! Each row has one flag per grouping column, which is 1 if the row is a super-aggregate over that column.
//! GROUPING() is computed from these flags.

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;

use crate::binder::builder::ExprBuilder;
use crate::binder::column_facts::ColumnFacts;
use crate::binder::ids::IdAllocator;
use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{column_expr, same_expr};
use crate::plan::logical::{LogicalAggregate, LogicalPlan, SortKey};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

/// A call of GROUPING().
#[derive(Debug, Clone)]
pub(crate) struct GroupingCall {
    /// The placeholder column for the call's value.
    pub id: ColumnId,
    pub args: Vec<Expr>,
}

/// Returns the union of all rollup levels under the aggregate's column ids, the flag expressions, and the
/// sort keys for MySQL's order, in which each super-aggregate row follows its groups.
pub(super) fn roll_up(
    ids: &mut IdAllocator,
    facts: &mut ColumnFacts,
    aggregate: LogicalAggregate,
    levels: usize,
) -> Result<(LogicalPlan, Vec<Expr>, Vec<SortKey>)> {
    let flag_type = Expr::int(0).field_type().clone();
    let mut columns: Vec<OutputColumn> = aggregate.schema.columns.clone();
    for column in &mut columns[..levels] {
        column.ty.not_null = false;
        facts.describe_as_expression(column);
    }
    let flags: Vec<OutputColumn> = (0..levels).map(|_| ids.output("", flag_type.clone())).collect();
    let mut inputs = Vec::with_capacity(levels + 1);
    for prefix_len in (0..=levels).rev() {
        inputs.push(build_rollup_level(ids, &aggregate, &columns, levels, prefix_len)?);
    }
    let mut keys = Vec::with_capacity(levels * 2);
    for (column, flag) in columns.iter().zip(&flags) {
        keys.push(SortKey { expr: column_expr(flag), desc: false });
        keys.push(SortKey { expr: column_expr(column), desc: false });
    }
    let flag_exprs = flags.iter().map(column_expr).collect();
    columns.extend(flags);
    Ok((LogicalPlan::Union { inputs, schema: Schema::new(columns) }, flag_exprs, keys))
}

/// Binds `GROUPING(a, b)` to a placeholder column, because the grouping keys are not known yet.
pub(in crate::binder) fn bind_grouping(
    binder: &mut Binder<'_>,
    function: &ast::Function,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    if names.aggregates.is_none() {
        return Err(Error::InvalidGroupFunction);
    }
    if names.in_aggregate {
        // Input rows of an aggregate are never super-aggregate rows.
        return Ok(Expr::int(0));
    }
    let args = function.args.iter().map(|arg| binder.bind_expr(arg, names)).collect::<Result<_>>()?;
    let output = binder.ids.output("", Expr::int(0).field_type().clone());
    let column = column_expr(&output);
    if let Some(aggregates) = &mut names.aggregates {
        aggregates.groupings.push(GroupingCall { id: output.id, args });
    }
    Ok(column)
}

/// Builds the value of a GROUPING() call from the flags of the grouping columns. `flags` is empty without
/// ROLLUP.
pub(super) fn grouping_value(
    builder: ExprBuilder<'_>,
    call: &GroupingCall,
    group: &[Expr],
    flags: &[Expr],
) -> Result<Expr> {
    let mut bits = Expr::int(0);
    for (i, arg) in call.args.iter().enumerate() {
        let position = group.iter().position(|key| same_expr(key, arg) || key == arg);
        let position = position.ok_or(Error::NotGroupingColumn { number: i + 1 })?;
        let Some(flag) = flags.get(position) else { continue };
        let bit = Expr::int(1 << (call.args.len() - 1 - i));
        let bit = builder.call("*", vec![flag.clone(), bit])?;
        bits = builder.call("+", vec![bits, bit])?;
    }
    Ok(bits)
}

/// Builds one rollup level: groups by the first `prefix_len` columns and outputs NULL for the others.
fn build_rollup_level(
    ids: &mut IdAllocator,
    full: &LogicalAggregate,
    columns: &[OutputColumn],
    levels: usize,
    prefix_len: usize,
) -> Result<LogicalPlan> {
    let calls = full.schema.columns[levels..].to_vec();
    let schema = full.schema.columns[..prefix_len].iter().chain(&calls).cloned().collect();
    let aggregate = LogicalPlan::Aggregate(LogicalAggregate {
        input: full.input.clone(),
        group: full.group[..prefix_len].to_vec(),
        calls: full.calls.clone(),
        schema: Schema::new(schema),
    });
    let mut exprs = Vec::new();
    let mut outputs = Vec::new();
    for (position, column) in columns.iter().enumerate() {
        exprs.push(match position {
            rolled if rolled >= prefix_len && rolled < levels => {
                Expr::literal(rutile_types::Datum::Null, column.ty.clone())
            }
            _ => column_expr(column),
        });
        outputs.push(ids.output(&column.name, column.ty.clone()));
    }
    for position in 0..levels {
        let flag = Expr::int(i64::from(position >= prefix_len));
        outputs.push(ids.output("", flag.field_type().clone()));
        exprs.push(flag);
    }
    Ok(LogicalPlan::Project { input: Box::new(aggregate), exprs, schema: Schema::new(outputs) })
}
