//! The result types of UNION, INTERSECT and EXCEPT, and the conversion of their operands to those types.

use rutile_error::{Error, Result};
use rutile_expr::result_metadata::Metadata;
use rutile_expr::{EvalContext, Expr};
use rutile_types::FieldType;

use crate::binder::column_facts::ColumnFacts;
use crate::binder::ids::IdAllocator;
use crate::binder::types::{cast, same_representation, unify};
use crate::plan::exprs::column_expr;
use crate::plan::logical::LogicalPlan;
use crate::plan::schema::{OutputColumn, Schema};

/// Builds the UNION of two plans, with columns of `types`. A chain of unions becomes one node.
pub(super) fn build_union(
    ids: &mut IdAllocator,
    facts: &mut ColumnFacts,
    all: bool,
    left: LogicalPlan,
    right: LogicalPlan,
    types: &[FieldType],
) -> Result<LogicalPlan> {
    let (left, right, columns) = unify_sides(ids, facts, left, right, types)?;
    let left = match left {
        LogicalPlan::Distinct { input } if !all && matches!(*input, LogicalPlan::Union { .. }) => *input,
        left => left,
    };
    let mut inputs = match left {
        LogicalPlan::Union { inputs, .. } => inputs,
        left => vec![left],
    };
    inputs.push(right);
    let union = LogicalPlan::Union { inputs, schema: Schema::new(columns) };
    Ok(if all { union } else { LogicalPlan::Distinct { input: Box::new(union) } })
}

/// Returns the column types of a set operation over `operands`.
pub(super) fn common_types(eval: &EvalContext, operands: &[&LogicalPlan]) -> Result<Vec<FieldType>> {
    let width = operands[0].schema().len();
    if operands.iter().any(|operand| operand.schema().len() != width) {
        return Err(Error::WrongNumberOfColumns);
    }
    let unify = |position: usize| {
        let sources: Vec<Expr> = operands.iter().map(|operand| column_source(operand, position)).collect();
        unify(eval, &sources.iter().collect::<Vec<_>>())
    };
    (0..width).map(unify).collect()
}

/// Casts both sides of a set operation to `types`. Also returns the result columns.
pub(super) fn unify_sides(
    ids: &mut IdAllocator,
    facts: &mut ColumnFacts,
    left: LogicalPlan,
    right: LogicalPlan,
    types: &[FieldType],
) -> Result<(LogicalPlan, LogicalPlan, Vec<OutputColumn>)> {
    let mut columns = Vec::with_capacity(types.len());
    for (position, ty) in types.iter().enumerate() {
        let sources = [&left, &right].map(|side| column_source(side, position));
        let sides = [&left.schema().columns[position], &right.schema().columns[position]];
        let not_null = sides.iter().all(|side| side.ty.not_null);
        let ty = FieldType { not_null, boolean: false, ..ty.clone() };
        let metadata =
            Metadata::set_operation(sides.map(|side| facts.metadata().describe(&column_expr(side))), &ty);
        let column = ids.output(&sides[0].name, ty).derived_from(&sources);
        columns.push(facts.described(column, metadata));
    }
    Ok((cast_to(ids, facts, left, &columns)?, cast_to(ids, facts, right, &columns)?, columns))
}

/// Casts a plan's columns to the types of `columns`.
fn cast_to(
    ids: &mut IdAllocator,
    facts: &mut ColumnFacts,
    plan: LogicalPlan,
    columns: &[OutputColumn],
) -> Result<LogicalPlan> {
    let schema = plan.schema().clone();
    let same_types = schema
        .columns
        .iter()
        .zip(columns)
        .all(|(actual, expected)| same_representation(&actual.ty, &expected.ty));
    if same_types {
        return Ok(plan);
    }
    let mut exprs = Vec::new();
    let mut outputs = Vec::new();
    for (actual, expected) in schema.columns.iter().zip(columns) {
        let cast = cast(column_expr(actual), &expected.ty)?;
        let output = ids.output(&expected.name, expected.ty.clone()).derived_from([&column_expr(expected)]);
        outputs.push(facts.described(output, expected.describe()));
        exprs.push(cast);
    }
    Ok(LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs) })
}

/// Returns the expression that computes a column of a plan. Its coercibility determines the collation of a
/// UNION column.
fn column_source(plan: &LogicalPlan, position: usize) -> Expr {
    match plan {
        LogicalPlan::Project { exprs, .. } => exprs[position].clone(),
        LogicalPlan::Values { rows, .. } if !rows.is_empty() => rows[0][position].clone(),
        LogicalPlan::Distinct { input }
        | LogicalPlan::Sort { input, .. }
        | LogicalPlan::Limit { input, .. } => column_source(input, position),
        other => column_expr(&other.schema().columns[position]),
    }
}
