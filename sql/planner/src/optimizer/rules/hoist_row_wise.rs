//! Hoisting of row-wise expressions: subquery calls and user variable assignments.
//!
//! Only filters, projections and VALUES evaluate expressions one row at a time. Where another operator has
//! such an expression, a projection below the operator computes it. The binder does this for join conditions.

use crate::optimizer::nested_loop::first_unused_id;
use crate::plan::exprs::{append_columns, children_mut, column_expr, for_each_expr, for_each_expr_mut};
use crate::plan::logical::LogicalPlan;
use crate::plan::schema::{ColumnId, OutputColumn, SchemaRef};

/// Applies the rule to a whole tree.
pub fn hoist_row_wise(mut plan: LogicalPlan) -> LogicalPlan {
    let mut next_id = first_unused_id(&plan);
    visit(&mut plan, &mut next_id);
    plan
}

fn visit(plan: &mut LogicalPlan, next_id: &mut ColumnId) {
    children_mut(plan).into_iter().for_each(|child| visit(child, next_id));
    let is_vectorized = matches!(
        plan,
        LogicalPlan::Aggregate(_)
            | LogicalPlan::Sort { .. }
            | LogicalPlan::Window(_)
            | LogicalPlan::JsonTable(_)
    );
    let mut is_needed = false;
    if is_vectorized {
        for_each_expr(plan, &mut |expr| is_needed |= expr.runs_subquery() || expr.may_assign());
    }
    if !is_needed {
        return;
    }
    let mut hoisted = Vec::new();
    for_each_expr_mut(plan, &mut |expr| {
        if expr.is_row_wise() {
            let column = OutputColumn::computed(*next_id, "", expr.field_type().clone());
            *next_id += 1;
            hoisted.push((std::mem::replace(expr, column_expr(&column)), column));
        }
    });
    let schema = plan.schema().clone();
    let Some(input) = children_mut(plan).pop() else { return };
    let input = append_columns(std::mem::replace(input, LogicalPlan::dual()), hoisted);
    *plan = match std::mem::replace(plan, LogicalPlan::dual()) {
        LogicalPlan::Aggregate(mut aggregate) => {
            *aggregate.input = input;
            LogicalPlan::Aggregate(aggregate)
        }
        LogicalPlan::Sort { keys, .. } => select(LogicalPlan::Sort { input: Box::new(input), keys }, schema),
        LogicalPlan::Window(window) => select(LogicalPlan::Window(window.with_input(input)), schema),
        LogicalPlan::JsonTable(table) => select(LogicalPlan::JsonTable(table.with_input(input)), schema),
        other => other,
    };
}

/// Removes the hoisted columns from a plan's output.
fn select(plan: LogicalPlan, schema: SchemaRef) -> LogicalPlan {
    LogicalPlan::Project {
        input: Box::new(plan),
        exprs: schema.columns.iter().map(column_expr).collect(),
        schema,
    }
}
