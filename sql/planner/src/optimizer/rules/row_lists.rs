//! Row list conversion: turns a long list such as `(a, b) IN ((1, 2), (3, 4), …)` into a semi join with its rows.
//!
//! The list is bound as a disjunction, which a filter tests branch by branch for every row. Unless key ranges make
//! that filter redundant, a hash table is faster. The IN lists that it implies for single columns remain as
//! filters, so that their indexes can still be used.

use rutile_expr::{EvalContext, Expr};

use super::factor_or::{in_list, split_or};
use super::push_down::split_and;
use crate::optimizer::access_path;
use crate::optimizer::nested_loop::first_unused_id;
use crate::plan::exprs::{children_mut, column_id, same_expr};
use crate::plan::logical::{JoinKind, LogicalJoin, LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

/// Minimum number of rows in a list that becomes a join.
const ROWS_MIN: usize = 100;

/// Applies the rule to a whole tree.
pub fn join_row_lists(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    let mut next_id = first_unused_id(&plan);
    visit(&mut plan, &mut next_id, eval);
    plan
}

fn visit(plan: &mut LogicalPlan, next_id: &mut ColumnId, eval: &EvalContext) {
    children_mut(plan).into_iter().for_each(|child| visit(child, next_id, eval));
    if let LogicalPlan::Scan(scan) = plan
        && scan.lock.is_none()
        && let Some(join) = semi_join(scan, next_id, eval)
    {
        *plan = LogicalPlan::Join(join);
    }
}

/// Returns the join that replaces the first long row list among the filters of a scan.
fn semi_join(scan: &LogicalScan, next_id: &mut ColumnId, eval: &EvalContext) -> Option<LogicalJoin> {
    let mut filters = scan.filters.iter().enumerate();
    let (position, equalities) =
        filters.find_map(|(position, filter)| Some((position, equalities(filter)?)))?;
    if access_path::choose(scan, &[], None).key_match.exact.contains(&position) {
        return None;
    }
    let mut scan = scan.clone();
    scan.filters.remove(position);
    scan.filters.extend(equalities.iter().filter_map(|on_column| in_list(on_column, eval)));
    let (mut columns, mut filter) = (Vec::new(), Vec::new());
    for on_column in &equalities {
        let Expr::Call(mut call) = on_column[0].clone() else { return None };
        let ty = call.args[1].field_type().clone().with_not_null(false);
        call.args[1] = Expr::column(*next_id, "", ty.clone());
        columns.push(OutputColumn::computed(*next_id, "", ty));
        filter.push(Expr::Call(call));
        *next_id += 1;
    }
    let row = |row: usize| equalities.iter().map(|on_column| on_column[row].args()[1].clone()).collect();
    let list = LogicalPlan::Values {
        rows: (0..equalities[0].len()).map(row).collect(),
        schema: Schema::new(columns),
    };
    let (schema, left, right) = (scan.schema.clone(), Box::new(LogicalPlan::Scan(scan)), Box::new(list));
    Some(LogicalJoin { kind: JoinKind::Semi, left, right, filter, schema, straight: false })
}

/// Returns the equalities of a long row list: for each column, one per row.
fn equalities(filter: &Expr) -> Option<Vec<Vec<Expr>>> {
    if filter.function_name() != Some("or") {
        return None;
    }
    let mut rows: Vec<Vec<Expr>> = Vec::new();
    split_or(filter.clone(), &mut |branch| {
        let mut row = Vec::new();
        split_and(branch, &mut |part| row.push(part));
        rows.push(row);
    });
    let is_like_first =
        |row: &Vec<Expr>| row.len() == rows[0].len() && row.iter().zip(&rows[0]).all(|(a, b)| is_alike(a, b));
    if rows.len() < ROWS_MIN || !rows.iter().all(is_like_first) {
        return None;
    }
    Some((0..rows[0].len()).map(|column| rows.iter().map(|row| row[column].clone()).collect()).collect())
}

/// Returns whether both conditions equate the same column with constants of one representation.
fn is_alike(condition: &Expr, other: &Expr) -> bool {
    let (Expr::Call(call), Expr::Call(other)) = (condition, other) else { return false };
    let ([column, value], [other_column, other_value]) = (call.args.as_slice(), other.args.as_slice()) else {
        return false;
    };
    let (ty, other_ty) = (value.field_type(), other_value.field_type());
    call.func.name == "="
        && call.collation == other.collation
        && column_id(column).is_some()
        && same_expr(column, other_column)
        && value.is_constant()
        && !value.may_raise()
        && (ty.family(), ty.collation, ty.arrow())
            == (other_ty.family(), other_ty.collation, other_ty.arrow())
}
