//! Row list conversion: turns a long list such as `(a, b) IN ((1, 2), (3, 4), …)` into a semi join with its
//! rows.
//!
//! The list is bound as a disjunction, which a filter tests branch by branch for every row. Unless key ranges
//! make that filter redundant, a hash table is faster. The IN lists that the row list implies for single
//! columns, here `a IN (1, 3, …)`, remain as filters, so that indexes on those columns can still be used.
//!
//! A very long IN or NOT IN list of single values also becomes a join if a filter would search it linearly.

use rutile_expr::{EvalContext, Expr};
use rutile_types::field_type::Family;
use rutile_types::{Collation, FieldType};

use super::factor_or::{in_list, same_comparison, split_or};
use super::push_down::split_and;
use crate::optimizer::access_path;
use crate::optimizer::join_key::hash_keys;
use crate::optimizer::nested_loop::first_unused_id;
use crate::plan::exprs::{children_mut, column_id, same_expr};
use crate::plan::logical::{JoinKind, LogicalJoin, LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

/// Minimum number of rows in a list that becomes a join.
const ROWS_MIN: usize = 100;
/// Minimum number of single values in a list that becomes a join.
const VALUES_MIN: usize = 1000;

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
        && let Some(join) = list_join(scan, next_id, eval)
    {
        *plan = LogicalPlan::Join(join);
    }
}

/// Returns the join that replaces the first long list among the filters of a scan.
fn list_join(scan: &LogicalScan, next_id: &mut ColumnId, eval: &EvalContext) -> Option<LogicalJoin> {
    let mut filters = scan.filters.iter().enumerate();
    let (position, (kind, rows)) =
        filters.find_map(|(position, filter)| Some((position, list(filter, eval)?)))?;
    if access_path::choose(scan, &[], None).key_match.exact.contains(&position) {
        return None;
    }
    let mut scan = scan.clone();
    scan.filters.remove(position);
    let mut columns = Vec::new();
    let mut filter = Vec::new();
    for (column, first) in rows[0].iter().enumerate() {
        let Expr::Call(mut call) = first.clone() else { return None };
        let equalities: Vec<Expr> = rows.iter().map(|row| row[column].clone()).collect();
        scan.filters.extend((rows[0].len() > 1).then(|| in_list(&equalities, eval)).flatten());
        let types = equalities.iter().map(|equality| equality.args()[1].field_type());
        let mut ty = types.max_by_key(|ty| ty.flen)?.clone().with_not_null(false);
        if ty.is_string() && !ty.is_binary_string() && call.collation != Collation::Binary {
            ty.collation = call.collation;
        }
        call.args[1] = Expr::column(*next_id, "", ty.clone());
        hash_keys(call.args[0].clone(), call.args[1].clone(), call.collation)?;
        columns.push(OutputColumn::computed(*next_id, "", ty));
        filter.push(Expr::Call(call));
        *next_id += 1;
    }
    let rows =
        rows.iter().map(|row| row.iter().map(|equality| equality.args()[1].clone()).collect()).collect();
    let right = Box::new(LogicalPlan::Values { rows, schema: Schema::new(columns) });
    let schema = scan.schema.clone();
    let left = Box::new(LogicalPlan::Scan(scan));
    Some(LogicalJoin { kind, left, right, filter, schema, straight: false, looks_up: false })
}

/// Returns the kind of join for a long list, and the equalities of each of its rows.
fn list(filter: &Expr, eval: &EvalContext) -> Option<(JoinKind, Vec<Vec<Expr>>)> {
    let (kind, filter) = match (filter.function_name(), filter.args()) {
        (Some("not"), [negated]) => (JoinKind::NullAwareAnti, negated),
        _ => (JoinKind::Semi, filter),
    };
    let Expr::Call(call) = filter else { return None };
    let mut rows: Vec<Vec<Expr>> = Vec::new();
    match (call.func.name, call.args.as_slice()) {
        ("or", _) if kind == JoinKind::Semi => split_or(filter.clone(), &mut |branch| {
            let mut row = Vec::new();
            split_and(branch, &mut |part| row.push(part));
            rows.push(row);
        }),
        ("in", [column, values @ ..]) if values.len() >= VALUES_MIN && !is_searched(column.field_type()) => {
            for value in values {
                rows.push(vec![same_comparison("=", call, vec![column.clone(), value.clone()], eval)?]);
            }
        }
        _ => return None,
    }
    let is_like_first =
        |row: &Vec<Expr>| row.len() == rows[0].len() && row.iter().zip(&rows[0]).all(|(a, b)| is_alike(a, b));
    let is_list = rows.len() >= ROWS_MIN && rows.iter().all(is_like_first);
    is_list.then_some((kind, rows))
}

/// Returns whether a filter finds a value of this type in an IN list without comparing it with each item.
fn is_searched(ty: &FieldType) -> bool {
    ty.is_string() || (ty.family() == Family::Int && !ty.unsigned)
}

/// Returns whether both conditions equate the same column with constants of one representation.
fn is_alike(condition: &Expr, other: &Expr) -> bool {
    let Expr::Call(call) = condition else { return false };
    let Expr::Call(other) = other else { return false };
    let ([column, value], [other_column, other_value]) = (call.args.as_slice(), other.args.as_slice()) else {
        return false;
    };
    let ty = value.field_type();
    let other_ty = other_value.field_type();
    call.func.name == "="
        && call.collation == other.collation
        && column_id(column).is_some()
        && same_expr(column, other_column)
        && value.is_constant()
        && !value.may_raise()
        && ty.decimals == other_ty.decimals
        && (ty.family(), ty.collation, ty.arrow())
            == (other_ty.family(), other_ty.collation, other_ty.arrow())
}
