//! Batched calls: subqueries that are planned apart from their query, and still run as index joins.
//!
//! The subqueries of a select list form a chain of joins, each of which passes on the values of all earlier
//! ones. Planning such a chain takes quadratic time. A called subquery has a plan of its own instead, and this
//! rule gives that plan the form of an index join whose outer side is the row of arguments:
//!
//! ```text
//! Projection            the value of the subquery
//! └─IndexJoin           left or mark; one output row for each outer row
//!   ├─Values            the arguments of one call
//!   └─…                 the subquery without its correlated conditions
//! ```
//!
//! The executor replaces that row by the arguments of a whole batch of calls. The binder applies the rule.

use rutile_expr::{EvalContext, Expr};
use rutile_types::FieldType;

use super::decorrelate::{append_value, subquery_join};
use super::push_down::push_down;
use crate::optimizer::index_join::find_lookup;
use crate::optimizer::join_order::FIRST_MATCH_ROWS_MIN;
use crate::optimizer::nested_loop::project;
use crate::plan::SubqueryKind;
use crate::plan::exprs::{any_expr, column_id, for_all_exprs_mut};
use crate::plan::logical::LogicalPlan;
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

/// Returns the plan of a scalar subquery that computes the value of `subquery` by an index join. `arguments`
/// are the outer columns that it reads. Returns `None` if no index finds few rows for the arguments.
pub fn as_index_join(
    subquery: &LogicalPlan,
    kind: SubqueryKind,
    result_type: &FieldType,
    arguments: &[Expr],
    eval: &EvalContext,
    new_id: &mut dyn FnMut() -> ColumnId,
) -> Option<LogicalPlan> {
    if any_expr(subquery, &Expr::is_row_wise) {
        return None;
    }
    let new_column = |argument: &Expr| OutputColumn::computed(new_id(), "", argument.field_type().clone());
    let schema = Schema::new(arguments.iter().map(new_column).collect());
    let renamed = |id| {
        let position = arguments.iter().position(|argument| column_id(argument) == Some(id));
        position.map_or(id, |position| schema.columns[position].id)
    };
    let mut inner = subquery.clone();
    for_all_exprs_mut(&mut inner, &mut |expr| {
        *expr = std::mem::replace(expr, Expr::null()).map_columns(&renamed);
    });
    let join = subquery_join(&schema, &inner, kind, result_type, eval, new_id)?;
    let lookup = find_lookup(&schema, &push_down(join.right.clone(), eval), &join.conditions)?;
    if lookup.rows >= FIRST_MATCH_ROWS_MIN {
        return None;
    }
    let output = OutputColumn::computed(new_id(), "", result_type.clone());
    let outer = LogicalPlan::Values { rows: vec![arguments.to_vec()], schema };
    let mut plan = append_value(outer, join, output.clone());
    require_lookups(&mut plan);
    Some(project(plan, vec![output]))
}

/// Makes the topmost join of a plan an index join.
fn require_lookups(plan: &mut LogicalPlan) {
    match plan {
        LogicalPlan::Join(join) => {
            join.straight = true;
            join.looks_up = true;
        }
        LogicalPlan::Project { input, .. } => require_lookups(input),
        _ => {}
    }
}
