//! Constant propagation: from `a = b AND a = 5` derives `b = 5`, so that the table of `b` can be read by key.
//! It also finds contradictions such as `a = 5 AND a > 7`, for which MySQL reports "Impossible WHERE".

use std::collections::HashMap;

use rutile_expr::{Call, EvalContext, Expr};
use rutile_types::MysqlType;
use rutile_types::field_type::Family;

use super::push_down::{constant_truth, split_and};
use crate::plan::exprs::{children_mut, same_expr};
use crate::plan::logical::{JoinKind, LogicalPlan};
use crate::plan::schema::ColumnId;

/// Applies the rule to a whole tree.
pub fn propagate(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = propagate(input, eval);
    }
    if let LogicalPlan::Filter { input, predicates } = &mut plan {
        let mut conditions = predicates.clone();
        inner_conditions(input, &mut conditions);
        let new = derive_conditions(&conditions);
        conditions.extend(new.iter().cloned());
        restrict_system_tables(input, &conditions);
        predicates.extend(new);
        if is_contradictory(&conditions, eval) {
            predicates.push(Expr::bool(false));
        }
    }
    plan
}

/// Returns whether one condition equates a column with a literal that fails another comparison of that column.
fn is_contradictory(conditions: &[Expr], eval: &EvalContext) -> bool {
    let comparisons: Vec<(ColumnId, &Call)> =
        conditions.iter().filter_map(comparison_with_literals).collect();
    let equalities = comparisons.iter().filter(|(_, call)| call.func.name == "=");
    let fixed: HashMap<ColumnId, &Call> = equalities.copied().collect();
    comparisons.iter().any(|(column, call)| {
        fixed.get(column).is_some_and(|equality| {
            if std::ptr::eq(*equality, *call) || equality.collation != call.collation {
                return false;
            }
            let mut test = Call::clone(call);
            test.args[0] = equality.args[1].clone();
            constant_truth(&Expr::Call(Box::new(test)).fold(eval, false)) == Some(false)
        })
    })
}

/// Returns the column and the call of a comparison of an integer or a string column with literals of its own
/// representation. Any of these literals can stand for the column's value.
fn comparison_with_literals(condition: &Expr) -> Option<(ColumnId, &Call)> {
    let Expr::Call(call) = condition else { return None };
    let [Expr::Column { index, field_type, .. }, values @ ..] = call.args.as_slice() else { return None };
    let is_like_column = |value: &Expr| {
        let ty = value.field_type();
        matches!(value, Expr::Literal { .. })
            && ty.arrow() == field_type.arrow()
            && ty.family() == field_type.family()
    };
    let is_comparison = matches!(call.func.name, "=" | "<>" | "<" | "<=" | ">" | ">=" | "between" | "in");
    let is_plain = match field_type.family() {
        Family::Int => !matches!(field_type.tp, MysqlType::Year | MysqlType::Bit),
        Family::String => field_type.tp == MysqlType::Varchar && field_type.collation == call.collation,
        _ => false,
    };
    (is_comparison && is_plain && values.iter().all(is_like_column)).then_some((*index, call))
}

/// Derives constants for the system tables on the right of left joins, which have no indexes that a join
/// could use. Every output row satisfies `conditions`.
fn restrict_system_tables(plan: &mut LogicalPlan, conditions: &[Expr]) {
    let LogicalPlan::Join(join) = plan else { return };
    if !matches!(join.kind, JoinKind::Inner | JoinKind::Left) {
        return;
    }
    restrict_system_tables(&mut join.left, conditions);
    if join.kind == JoinKind::Inner || !matches!(&*join.right, LogicalPlan::Scan(scan) if scan.is_virtual) {
        return;
    }
    // The matches of a left row that fails its own conditions do not matter.
    let is_left = |id: ColumnId| join.left.schema().position(id).is_some();
    let mut known = join.filter.clone();
    for condition in conditions {
        split_and(condition.clone(), &mut |part| {
            if part.columns().into_iter().all(is_left) {
                known.push(part);
            }
        });
    }
    let mut derived = derive_conditions(&known);
    derived.retain(|condition| !equated_column(condition).is_some_and(is_left));
    join.filter.extend(derived);
}

/// Collects the conditions of the inner joins below, which every output row satisfies.
fn inner_conditions(plan: &LogicalPlan, conditions: &mut Vec<Expr>) {
    if let LogicalPlan::Join(join) = plan
        && join.kind == JoinKind::Inner
    {
        conditions.extend(join.filter.iter().cloned());
        inner_conditions(&join.left, conditions);
        inner_conditions(&join.right, conditions);
    }
}

/// Maximum number of derived conditions.
const DERIVED_CONDITIONS_MAX: usize = 1000;

fn derive_conditions(conditions: &[Expr]) -> Vec<Expr> {
    let mut parts = Vec::new();
    for condition in conditions {
        split_and(condition.clone(), &mut |part| parts.push(part));
    }
    // `links` holds the column equalities, under each of their columns. `constants` holds each column's
    // equalities with constants.
    let mut links: HashMap<_, Vec<_>> = HashMap::new();
    let mut constants: HashMap<_, Vec<_>> = HashMap::new();
    for part in &parts {
        match (part.function_name(), part.args()) {
            (Some("="), [Expr::Column { index: left, .. }, Expr::Column { index: right, .. }]) => {
                for column in [left, right] {
                    let equalities = links.entry(*column).or_default();
                    if !equalities.iter().any(|equality| same_expr(equality, part)) {
                        equalities.push(part.clone());
                    }
                }
            }
            (Some("="), [Expr::Column { index, .. }, _]) => {
                constants.entry(*index).or_default().push(part.clone())
            }
            _ => {}
        }
    }
    let original_len = parts.len();
    let mut next = 0;
    while next < parts.len() && parts.len() < original_len + DERIVED_CONDITIONS_MAX {
        let column = equated_column(&parts[next]);
        for link in column.and_then(|column| links.get(&column)).into_iter().flatten() {
            let Some(new) = substitute(&parts[next], link) else { continue };
            let existing = equated_column(&new).map(|column| constants.entry(column).or_default());
            if let Some(existing) = existing.filter(|list| !list.iter().any(|other| same_expr(other, &new))) {
                existing.push(new.clone());
                parts.push(new);
            }
        }
        next += 1;
    }
    parts.split_off(original_len)
}

/// Returns the column on the left of an equality.
fn equated_column(condition: &Expr) -> Option<ColumnId> {
    match (condition.function_name(), condition.args()) {
        (Some("="), [Expr::Column { index, .. }, _]) => Some(*index),
        _ => None,
    }
}

/// Derives `other = constant` from `column = constant` and `column = other`.
fn substitute(constant: &Expr, link: &Expr) -> Option<Expr> {
    let Expr::Call(equality) = constant else { return None };
    let Expr::Call(pair) = link else { return None };
    if equality.func.name != "=" || pair.func.name != "=" || equality.collation != pair.collation {
        return None;
    }
    let [column @ Expr::Column { .. }, value] = equality.args.as_slice() else { return None };
    if !value.is_constant() {
        return None;
    }
    let [left @ Expr::Column { .. }, right @ Expr::Column { .. }] = pair.args.as_slice() else { return None };
    let other = match (same_expr(left, column), same_expr(right, column)) {
        (true, false) => right,
        (false, true) => left,
        _ => return None,
    };
    // The comparison can be reused only if both columns have the same representation.
    if other.field_type().arrow() != column.field_type().arrow() {
        return None;
    }
    let mut new = equality.clone();
    new.args[0] = other.clone();
    Some(Expr::Call(new))
}
