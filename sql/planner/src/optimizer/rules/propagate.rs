//! Constant propagation: from `a = b AND a = 5` derives `b = 5`, so that the table of `b` can be read by key.

use std::collections::HashMap;

use rutile_expr::Expr;

use crate::plan::exprs::{children_mut, same_expr};
use crate::plan::logical::{JoinKind, LogicalPlan};
use crate::plan::schema::ColumnId;

/// Applies the rule to a whole tree.
pub fn propagate(mut plan: LogicalPlan) -> LogicalPlan {
    for child in children_mut(&mut plan) {
        let whole = std::mem::replace(child, LogicalPlan::dual());
        *child = propagate(whole);
    }
    if let LogicalPlan::Filter { input, predicates } = &mut plan {
        let mut all = predicates.clone();
        inner_conditions(input, &mut all);
        let new = consequences(&all);
        predicates.extend(new);
    }
    plan
}

/// Collects the conditions of the inner joins below, which every output row satisfies.
fn inner_conditions(plan: &LogicalPlan, found: &mut Vec<Expr>) {
    if let LogicalPlan::Join(join) = plan
        && join.kind == JoinKind::Inner
    {
        found.extend(join.filter.iter().cloned());
        inner_conditions(&join.left, found);
        inner_conditions(&join.right, found);
    }
}

/// Maximum number of derived conditions.
const CONSEQUENCES_MAX: usize = 1000;

fn consequences(conditions: &[Expr]) -> Vec<Expr> {
    let mut parts = Vec::new();
    for condition in conditions {
        super::push_down::split_and(condition.clone(), &mut |part| parts.push(part));
    }
    // `links` holds the column equalities, under each of their columns. `constants` holds each column's
    // equalities with constants.
    let (mut links, mut facts): (HashMap<_, Vec<_>>, HashMap<_, Vec<_>>) = Default::default();
    for part in &parts {
        match (part.function_name(), part.args()) {
            (Some("="), [Expr::Column { index: left, .. }, Expr::Column { index: right, .. }]) => {
                for column in [left, right] {
                    let known = links.entry(*column).or_default();
                    if !known.iter().any(|known| same_expr(known, part)) {
                        known.push(part.clone());
                    }
                }
            }
            (Some("="), [Expr::Column { index, .. }, _]) => {
                facts.entry(*index).or_default().push(part.clone())
            }
            _ => {}
        }
    }
    let given = parts.len();
    let mut at = 0;
    while at < parts.len() && parts.len() < given + CONSEQUENCES_MAX {
        let column = fact_column(&parts[at]);
        for link in column.and_then(|column| links.get(&column)).into_iter().flatten() {
            let Some(new) = substitute(&parts[at], link) else { continue };
            let known = fact_column(&new).map(|column| facts.entry(column).or_default());
            if let Some(known) = known.filter(|known| !known.iter().any(|known| same_expr(known, &new))) {
                known.push(new.clone());
                parts.push(new);
            }
        }
        at += 1;
    }
    parts.split_off(given)
}

/// Returns the column on the left of an equality.
fn fact_column(fact: &Expr) -> Option<ColumnId> {
    match (fact.function_name(), fact.args()) {
        (Some("="), [Expr::Column { index, .. }, _]) => Some(*index),
        _ => None,
    }
}

/// Derives `other = constant` from `column = constant` and `column = other`.
fn substitute(constant: &Expr, link: &Expr) -> Option<Expr> {
    let (Expr::Call(fact), Expr::Call(pair)) = (constant, link) else { return None };
    if fact.func.name != "=" || pair.func.name != "=" || fact.collation != pair.collation {
        return None;
    }
    let [column @ Expr::Column { .. }, value] = fact.args.as_slice() else { return None };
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
    let mut new = fact.clone();
    new.args[0] = other.clone();
    Some(Expr::Call(new))
}
