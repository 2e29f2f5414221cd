//! `GROUP BY … WITH ROLLUP`: groups by all columns, then by all but the last, and so on up to the grand
//! total.
//!
//! Each row has one flag per grouping column, which is 1 if the row is a super-aggregate over that column.
//! GROUPING() is computed from these flags.
//!
//! If the aggregates can be computed in two stages, the input is read once, and every level aggregates the
//! groups of the first. Otherwise each level aggregates the input itself.

use rutile_error::{Error, Result};
use rutile_expr::func::control::guarded;
use rutile_expr::{EvalContext, Expr, registry};
use rutile_parser::ast;
use rutile_types::FieldType;

use crate::binder::builder::ExprBuilder;
use crate::binder::column_facts::ColumnFacts;
use crate::binder::ids::IdAllocator;
use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{column_expr, same_expr, with_filter};
use crate::plan::logical::{JoinKind, LogicalAggregate, LogicalJoin, LogicalPlan, SortKey};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use crate::plan::two_stage::TwoStages;

/// A call of GROUPING().
#[derive(Debug, Clone)]
pub(crate) struct GroupingCall {
    /// The placeholder column for the call's value.
    pub id: ColumnId,
    pub args: Vec<Expr>,
}

/// Returns the rows of all rollup levels under the aggregate's column ids, the flag expressions, and the
/// sort keys for MySQL's order, in which each super-aggregate row follows its groups.
pub(super) fn roll_up(
    eval: &EvalContext,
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
    let mut keys = Vec::with_capacity(levels * 2);
    for (column, flag) in columns.iter().zip(&flags) {
        keys.push(SortKey { expr: column_expr(flag), desc: false });
        keys.push(SortKey { expr: column_expr(column), desc: false });
    }
    let flag_exprs = flags.iter().map(column_expr).collect();
    let schema = Schema::new(columns.iter().cloned().chain(flags).collect());
    if let Some((input, exprs)) = regroup(eval, ids, &aggregate) {
        return Ok((LogicalPlan::Project { input: Box::new(input), exprs, schema }, flag_exprs, keys));
    }
    let mut inputs = Vec::with_capacity(levels + 1);
    for prefix_len in (0..=levels).rev() {
        inputs.push(build_rollup_level(ids, &aggregate, &columns, levels, prefix_len)?);
    }
    Ok((LogicalPlan::Union { inputs, schema }, flag_exprs, keys))
}

/// Builds all levels from one aggregation of the input. Each of its groups is repeated for every level, with
/// NULL for the keys beyond that level, and the copies are aggregated again. Returns that plan, and the
/// expressions of the keys, the calls and the flags. Returns `None` if a call cannot be computed that way.
fn regroup(
    eval: &EvalContext,
    ids: &mut IdAllocator,
    full: &LogicalAggregate,
) -> Option<(LogicalPlan, Vec<Expr>)> {
    let call = |name: &str, args: Vec<Expr>| registry::resolve(eval, name, args).ok();
    let levels = full.group.len();
    let mut new_id = || ids.new_column();
    let mut stages = TwoStages::new(eval, &mut new_id);
    // Any value of the groups need not be the value of the first row.
    let split = full.calls.iter().map(|call| stages.split(call).filter(|_| call.name != "first_row"));
    let results: Vec<Expr> = split.collect::<Option<_>>()?;
    let row_count = stages.row_count()?;
    let (first_calls, second_calls) = stages.finish();

    let keys: Vec<OutputColumn> = full.schema.columns[..levels]
        .iter()
        .map(|key| OutputColumn { id: ids.new_column(), ..key.clone() })
        .collect();
    let groups = LogicalAggregate::new((*full.input).clone(), full.group.clone(), keys.clone(), first_calls);
    let level = ids.output("", FieldType::bigint());
    let prefix_len = column_expr(&level);
    let level_rows = (0..=levels as i64).rev().map(|prefix_len| vec![Expr::int(prefix_len)]).collect();
    let copies = LogicalPlan::Join(LogicalJoin {
        kind: JoinKind::Left,
        schema: Schema::new([&level].into_iter().chain(&groups.schema.columns).cloned().collect()),
        left: Box::new(LogicalPlan::Values { rows: level_rows, schema: Schema::new(vec![level.clone()]) }),
        right: Box::new(LogicalPlan::Aggregate(groups)),
        filter: Vec::new(),
        straight: false,
        looks_up: false,
    });
    // An empty input has only the grand total.
    let is_group = call("not", vec![call("is_null", vec![row_count])?])?;
    let is_total = call("=", vec![prefix_len.clone(), Expr::int(0)])?;
    let copies = with_filter(copies, vec![call("or", vec![is_group, is_total])?]);

    let mut group = Vec::with_capacity(levels + 1);
    let mut group_columns = Vec::with_capacity(levels + 1);
    let mut flags = Vec::with_capacity(levels);
    for (position, key) in (0..).zip(&keys) {
        group.push(guarded(call(">", vec![prefix_len.clone(), Expr::int(position)])?, column_expr(key)));
        let ty = key.ty.clone().with_not_null(false);
        group_columns.push(OutputColumn { id: ids.new_column(), ty, ..key.clone() });
        flags.push(call("<=", vec![prefix_len.clone(), Expr::int(position)])?);
    }
    let exprs = group_columns.iter().map(column_expr).chain(results).chain(flags).collect();
    group.push(prefix_len);
    group_columns.push(level);
    Some((LogicalPlan::Aggregate(LogicalAggregate::new(copies, group, group_columns, second_calls)), exprs))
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
