//! OR factoring: extracts the conjuncts common to all disjuncts, and derives single-table filters from a
//! disjunction.
//!
//! `(a = b AND x) OR (a = b AND y)` becomes `a = b AND (x OR y)`, which gives the join a hash key. `(t.a = 1
//! AND u.b = 2) OR (t.a = 3 AND u.b = 4)` implies `t.a = 1 OR t.a = 3` and `u.b = 2 OR u.b = 4`, which filter
//! the tables before the join.

use std::collections::HashSet;

use rutile_expr::{EvalContext, Expr, Volatility, registry};

use super::push_down::split_and;
use crate::plan::exprs::{children, children_mut, same_expr};
use crate::plan::logical::{JoinKind, LogicalPlan};
use crate::plan::schema::ColumnId;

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
            factor_one(part, tables, eval, &mut out);
        }
    }
    out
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
    // A conjunct must not overtake one that guards it, unless it is needed as a join key.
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
    let rest = match common.is_empty() {
        true => Some(condition.clone()),
        // If a disjunct consists only of the common conjuncts, the rest of the disjunction is always true.
        false if residuals.iter().any(Vec::is_empty) => None,
        false => match build_disjunction(&residuals, eval) {
            Some(rest) => Some(rest),
            None => return out.push(condition),
        },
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
