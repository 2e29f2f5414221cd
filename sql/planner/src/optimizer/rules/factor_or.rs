//! OR factoring: extracts the conjuncts common to all disjuncts, and derives single-table filters from a
//! disjunction.
//!
//! `(a = b AND x) OR (a = b AND y)` becomes `a = b AND (x OR y)`, which gives the join a hash key. `(t.a = 1
//! AND u.b = 2) OR (t.a = 3 AND u.b = 4)` implies `t.a = 1 OR t.a = 3` and `u.b = 2 OR u.b = 4`, which filter
//! the tables before the join.
//!
//! Disjunctions that applications generate are simplified first: constant disjuncts are evaluated,
//! `a = b OR (a IS NULL AND b IS NULL)` becomes `a <=> b`, and many equalities on one column become an IN
//! list.

use std::collections::HashSet;

use rutile_expr::{Call, EvalContext, Expr, Volatility, registry};
use rutile_types::field_type::Family;

use super::push_down::{constant_truth, split_and};
use crate::plan::exprs::{children, children_mut, same_expr};
use crate::plan::logical::{JoinKind, LogicalPlan};
use crate::plan::schema::ColumnId;

/// Minimum number of equalities that become an IN list, which is searched instead of being tested one by one.
const LIST_EQUALITIES_MIN: usize = 8;

/// Applies the rule to a whole tree.
pub fn factor_or(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = factor_or(input, eval);
    }
    match &mut plan {
        LogicalPlan::Filter { input, predicates } => {
            let mut tables = Vec::new();
            collect_tables(input, &mut tables);
            *predicates = factor_all(std::mem::take(predicates), &tables, eval);
        }
        LogicalPlan::Join(join) => {
            let mut tables = Vec::new();
            if join.kind == JoinKind::Inner {
                collect_tables(&join.left, &mut tables);
                collect_tables(&join.right, &mut tables);
            }
            join.filter = factor_all(std::mem::take(&mut join.filter), &tables, eval);
        }
        _ => {}
    }
    plan
}

/// Collects the column set of each input of a tree of inner joins.
fn collect_tables(plan: &LogicalPlan, tables: &mut Vec<HashSet<ColumnId>>) {
    match plan {
        LogicalPlan::Join(join) if join.kind == JoinKind::Inner => {
            children(plan).into_iter().for_each(|child| collect_tables(child, tables));
        }
        LogicalPlan::Filter { input, .. } => collect_tables(input, tables),
        other => tables.push(other.schema().ids().collect()),
    }
}

fn factor_all(conditions: Vec<Expr>, tables: &[HashSet<ColumnId>], eval: &EvalContext) -> Vec<Expr> {
    let mut out: Vec<Expr> = Vec::with_capacity(conditions.len());
    for condition in conditions {
        let mut parts = Vec::new();
        split_and(condition, &mut |part| parts.push(part));
        for part in parts {
            let part = simplify(&part, eval).unwrap_or(part);
            split_and(part, &mut |part| factor_one(part, tables, eval, &mut out));
        }
    }
    out
}

/// Returns a simpler condition that is true for the same rows as a disjunction, if there is one.
fn simplify(condition: &Expr, eval: &EvalContext) -> Option<Expr> {
    if condition.function_name() != Some("or") || condition.volatility() == Volatility::Volatile {
        return None;
    }
    let mut disjuncts = Vec::new();
    split_or(condition.clone(), &mut |part| disjuncts.push(part));
    let count = disjuncts.len();
    let mut always_true = false;
    disjuncts.retain(|part| {
        let truth = if part.is_constant() { constant_truth(&part.clone().fold(eval, false)) } else { None };
        always_true |= truth == Some(true);
        truth.is_none()
    });
    if always_true || disjuncts.is_empty() {
        return Some(Expr::bool(always_true));
    }
    let merged = match disjuncts.as_slice() {
        [a, b] => null_safe_equality(a, b, eval).or_else(|| null_safe_equality(b, a, eval)),
        many if many.len() >= LIST_EQUALITIES_MIN => in_list(many, eval),
        _ => None,
    };
    if merged.is_some() || disjuncts.len() == count {
        return merged;
    }
    registry::connect(eval, "or", disjuncts).ok()
}

/// Returns `a <=> b` if `equality` is `a = b` and `both_null` is `a IS NULL AND b IS NULL`.
fn null_safe_equality(equality: &Expr, both_null: &Expr, eval: &EvalContext) -> Option<Expr> {
    let (Expr::Call(call), Some("and"), [first, second]) =
        (equality, both_null.function_name(), both_null.args())
    else {
        return None;
    };
    let ("=", [a, b]) = (call.func.name, call.args.as_slice()) else { return None };
    let tests = |test: &Expr, value: &Expr| {
        test.function_name() == Some("is_null") && same_expr(&test.args()[0], value)
    };
    let is_match = (tests(first, a) && tests(second, b)) || (tests(first, b) && tests(second, a));
    is_match.then(|| same_comparison("<=>", call, call.args.clone(), eval))?
}

/// Returns the IN list for equalities of one integer or string column with constants of the same kind.
pub fn in_list(equalities: &[Expr], eval: &EvalContext) -> Option<Expr> {
    let Expr::Call(first) = equalities.first()? else { return None };
    let column = first.args.first().filter(|column| matches!(column, Expr::Column { .. }))?;
    let family = column.field_type().family();
    let mut args = vec![column.clone()];
    for equality in equalities {
        let Expr::Call(call) = equality else { return None };
        let ("=", [left, value]) = (call.func.name, call.args.as_slice()) else { return None };
        let is_alike = call.collation == first.collation && value.field_type().family() == family;
        if !is_alike || !same_expr(left, column) || !value.is_constant() || value.may_raise() {
            return None;
        }
        args.push(value.clone());
    }
    matches!(family, Family::Int | Family::String).then(|| same_comparison("in", first, args, eval))?
}

/// Builds the comparison `name` of `args`, if it converts and collates them as `original` does.
pub fn same_comparison(name: &str, original: &Call, args: Vec<Expr>, eval: &EvalContext) -> Option<Expr> {
    let built = registry::resolve(eval, name, args.clone()).ok()?;
    let Expr::Call(call) = &built else { return None };
    let is_same = call.collation == original.collation
        && call.args.len() == args.len()
        && call.args.iter().zip(&args).all(|(a, b)| same_expr(a, b));
    is_same.then_some(built)
}

fn factor_one(condition: Expr, tables: &[HashSet<ColumnId>], eval: &EvalContext, out: &mut Vec<Expr>) {
    if condition.function_name() != Some("or") || condition.volatility() == Volatility::Volatile {
        out.push(condition);
        return;
    }
    let mut alternatives: Vec<Vec<Expr>> = Vec::new();
    split_or(condition.clone(), &mut |part| {
        let mut conjuncts = Vec::new();
        split_and(part, &mut |conjunct| conjuncts.push(conjunct));
        alternatives.push(conjuncts);
    });
    let (first, remaining) = alternatives.split_at(1);
    let in_every_disjunct =
        |part: &&Expr| remaining.iter().all(|conjuncts| conjuncts.iter().any(|other| same_expr(other, part)));
    // A conjunct must not move ahead of a conjunct that guards it, unless it is needed as a join key.
    let is_movable = |position: usize, part: &Expr| {
        let reads = |table: &&HashSet<ColumnId>| part.columns().iter().any(|id| table.contains(id));
        position == 0
            || is_harmless(part, eval)
            || (part.function_name() == Some("=") && tables.iter().filter(reads).count() != 1)
    };
    let movable = first[0].iter().enumerate().filter(|(position, part)| is_movable(*position, part));
    let common: Vec<Expr> = movable.map(|(_, part)| part).filter(in_every_disjunct).cloned().collect();
    let is_common = |part: &Expr| common.iter().any(|candidate| same_expr(candidate, part));
    let residuals: Vec<Vec<Expr>> = alternatives
        .iter()
        .map(|conjuncts| conjuncts.iter().filter(|part| !is_common(part)).cloned().collect())
        .collect();
    let rest = if common.is_empty() {
        Some(condition.clone())
    } else if residuals.iter().any(Vec::is_empty) {
        // If a disjunct consists only of the common conjuncts, the rest of the disjunction is always true.
        None
    } else {
        match build_disjunction(&residuals, eval) {
            Some(rest) => Some(rest),
            None => return out.push(condition),
        }
    };
    let Some(rest) = rest else { return out.extend(common) };
    out.extend(common);
    if tables.len() > 1 {
        derive(&rest, &residuals, tables, eval, out);
    }
    out.push(rest);
}

/// Returns whether a condition may be evaluated for rows that its guards exclude.
fn is_harmless(condition: &Expr, eval: &EvalContext) -> bool {
    !condition.clone().fold(eval, false).may_raise()
}

/// Derives the filters that a disjunction implies for each table alone.
fn derive(
    disjunction: &Expr,
    alternatives: &[Vec<Expr>],
    tables: &[HashSet<ColumnId>],
    eval: &EvalContext,
    out: &mut Vec<Expr>,
) {
    for table in tables {
        let is_table_local = |expr: &&Expr| {
            let columns = expr.columns();
            !columns.is_empty() && columns.iter().all(|id| table.contains(id))
        };
        if is_table_local(&disjunction) {
            return;
        }
        let table_conjuncts: Vec<Vec<Expr>> = alternatives
            .iter()
            .map(|conjuncts| {
                let local = conjuncts.iter().filter(is_table_local);
                local.filter(|part| is_harmless(part, eval)).cloned().collect()
            })
            .collect();
        if table_conjuncts.iter().all(|conjuncts| !conjuncts.is_empty())
            && let Some(derived) = build_disjunction(&table_conjuncts, eval)
        {
            out.push(derived);
        }
    }
}

/// Calls `visit` on every disjunct of a disjunction.
pub fn split_or(expr: Expr, visit: &mut dyn FnMut(Expr)) {
    match expr {
        Expr::Call(call) if call.func.name == "or" => {
            call.args.into_iter().for_each(|arg| split_or(arg, visit));
        }
        part => visit(part),
    }
}

/// `(a AND b) OR (c AND d) …`
fn build_disjunction(alternatives: &[Vec<Expr>], eval: &EvalContext) -> Option<Expr> {
    let conjunctions =
        alternatives.iter().map(|conjuncts| registry::connect(eval, "and", conjuncts.clone()).ok());
    registry::connect(eval, "or", conjunctions.collect::<Option<_>>()?).ok()
}
