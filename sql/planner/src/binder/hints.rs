//! Optimizer hints of SELECT, UPDATE and DELETE.
//!
//! - Join order: `STRAIGHT_JOIN`, `JOIN_FIXED_ORDER()`, `JOIN_ORDER(t, …)`, `JOIN_PREFIX(t, …)`, `LEADING(t,
//!   …)`.
//! - Join method: `HASH_JOIN(t, …)`, `MERGE_JOIN(t, …)`, `INL_JOIN(t, …)`, `INL_HASH_JOIN(t, …)`.
//! - Indexes: `INDEX(t i, …)`, `NO_INDEX(t i, …)` and their variants.
//!
//! Other hints are ignored. A name that matches no table or index of the query block raises a warning.

use rutile_expr::context::Warnings;

use super::scope::Scope;
use crate::plan::exprs::with_filter;
use crate::plan::logical::{IndexHint, JoinKind, JoinMethod, LogicalJoin, LogicalPlan};
use crate::plan::schema::Schema;
use rutile_error::Error;
use rutile_parser::ast::{Hint, IndexHintKind};
use rutile_parser::{NameCase, ast};

/// Returns the `MAX_EXECUTION_TIME(n)` hint of the top-level SELECT, in milliseconds.
pub fn execution_time_ms(query: &ast::Query) -> Option<u64> {
    let mut body = &query.body;
    while let ast::SetExpr::SetOp { left, .. } = body {
        body = left;
    }
    let ast::SetExpr::Select(select) = body else { return None };
    select.hints.iter().find(|hint| hint.name == "MAX_EXECUTION_TIME")?.number
}

/// Applies the hints of a query block to the plan of its FROM clause.
pub(super) fn apply(
    mut plan: LogicalPlan,
    hints: &[Hint],
    straight_join: bool,
    scope: &Scope,
    warnings: &Warnings,
) -> LogicalPlan {
    if straight_join {
        fix_join_order(&mut plan);
    }
    let case = scope.name_case;
    let mut orders = Vec::new();
    for hint in hints {
        let tables = resolve_hint_tables(&plan, hint, scope, warnings);
        match hint.name.as_str() {
            "JOIN_FIXED_ORDER" | "STRAIGHT_JOIN" => fix_join_order(&mut plan),
            "JOIN_ORDER" | "JOIN_PREFIX" | "LEADING" => orders.push(tables),
            "HASH_JOIN" | "BNL" => set_method(case, &mut plan, &tables, JoinMethod::Hash),
            "MERGE_JOIN" => set_method(case, &mut plan, &tables, JoinMethod::Merge),
            "INL_JOIN" | "TIDB_INLJ" | "INL_HASH_JOIN" => {
                set_method(case, &mut plan, &tables, JoinMethod::Index)
            }
            "INDEX" | "JOIN_INDEX" => choose_indexes(case, &mut plan, hint, IndexHintKind::Force, warnings),
            "NO_INDEX" | "NO_JOIN_INDEX" => {
                choose_indexes(case, &mut plan, hint, IndexHintKind::Ignore, warnings)
            }
            _ => {}
        }
    }
    // Reordering comes last: it puts the join below a filter, where the other hints do not find its tables.
    for tables in orders {
        plan = apply_leading(case, plan, &tables);
    }
    plan
}

/// Returns the hint's tables that exist in the query block, and raises a warning for each of the others.
fn resolve_hint_tables(plan: &LogicalPlan, hint: &Hint, scope: &Scope, warnings: &Warnings) -> Vec<String> {
    let takes_tables = !matches!(hint.name.as_str(), "QB_NAME" | "RESOURCE_GROUP");
    let mut resolved = Vec::new();
    for table in hint.tables.iter().filter(|_| takes_tables) {
        if let Some(block) = table.block.as_ref().or(hint.block.as_ref()) {
            warnings.warn(&Error::UnknownQbName { block: block.to_string(), hint: hint.name.to_string() });
        } else if has_table(scope.name_case, plan, &table.name) {
            resolved.push(table.name.clone());
        } else if !scope.has_table(None, &table.name) {
            let block_suffix = match hint.name.as_str() {
                // Join order hints do not apply to a single table.
                "JOIN_ORDER" | "JOIN_PREFIX" | "JOIN_SUFFIX" | "LEADING" => match plan {
                    LogicalPlan::Join(_) => String::new(),
                    _ => continue,
                },
                _ => format!("@`select#{}`", hint.select),
            };
            let warning = Error::UnresolvedHintTable {
                table: table.name.to_string(),
                place: block_suffix.to_string(),
                hint: hint.name.to_string(),
            };
            warnings.warn(&warning);
        }
    }
    resolved
}

fn has_table(case: NameCase, plan: &LogicalPlan, name: &str) -> bool {
    match plan {
        LogicalPlan::Join(join) => has_table(case, &join.left, name) || has_table(case, &join.right, name),
        other => is_named(case, other, name),
    }
}

/// Adds an index hint to the matching scans. A hint without index names applies to all indexes.
fn choose_indexes(
    case: NameCase,
    plan: &mut LogicalPlan,
    hint: &Hint,
    kind: IndexHintKind,
    warnings: &Warnings,
) {
    match plan {
        LogicalPlan::Scan(scan) if hint.tables.iter().any(|table| case.equal(&table.name, &scan.alias)) => {
            let indexes = || scan.table.indexes.iter().map(|index| index.name.clone());
            let exists = |name: &String| indexes().any(|existing| existing.eq_ignore_ascii_case(name));
            let (resolved, unresolved): (Vec<_>, Vec<_>) = hint.indexes.iter().cloned().partition(exists);
            for index in unresolved {
                let qualified_name = format!("`{}`@`select#{}` `{index}`", scan.alias, hint.select);
                let warning = Error::UnresolvedHintName { name: qualified_name, hint: hint.name.to_string() };
                warnings.warn(&warning);
            }
            let indexes: Vec<_> = if hint.indexes.is_empty() { indexes().collect() } else { resolved };
            if !indexes.is_empty() {
                scan.hints.push(IndexHint { kind, indexes });
            }
        }
        LogicalPlan::Join(join) => {
            choose_indexes(case, &mut join.left, hint, kind, warnings);
            choose_indexes(case, &mut join.right, hint, kind, warnings);
        }
        _ => {}
    }
}

fn fix_join_order(plan: &mut LogicalPlan) {
    if let LogicalPlan::Join(join) = plan {
        join.straight = true;
        fix_join_order(&mut join.left);
        fix_join_order(&mut join.right);
    }
}

fn set_method(case: NameCase, plan: &mut LogicalPlan, tables: &[String], method: JoinMethod) {
    match plan {
        LogicalPlan::Scan(scan) if tables.iter().any(|name| case.equal(name, &scan.alias)) => {
            scan.join_method = Some(method);
        }
        LogicalPlan::Join(join) => {
            set_method(case, &mut join.left, tables, method);
            set_method(case, &mut join.right, tables, method);
        }
        _ => {}
    }
}

/// Reorders a join so that the named tables come first, in the given order, followed by the others as
/// written. Outer joins are not reordered.
fn apply_leading(case: NameCase, plan: LogicalPlan, tables: &[String]) -> LogicalPlan {
    let hint_position = |plan: &LogicalPlan| tables.iter().position(|name| is_named(case, plan, name));
    let mut nodes = Vec::new();
    let mut conditions = Vec::new();
    flatten(plan, &mut nodes, &mut conditions);
    nodes.sort_by_key(|node| hint_position(node).unwrap_or(usize::MAX));
    let mut nodes = nodes.into_iter();
    let Some(mut joined) = nodes.next() else { return LogicalPlan::dual() };
    for right in nodes {
        let columns = joined.schema().columns.iter().chain(&right.schema().columns).cloned().collect();
        joined = LogicalPlan::Join(LogicalJoin {
            kind: JoinKind::Inner,
            left: Box::new(joined),
            right: Box::new(right),
            filter: Vec::new(),
            schema: Schema::new(columns),
            straight: true,
            looks_up: false,
        });
    }
    with_filter(joined, conditions)
}

fn is_named(case: NameCase, plan: &LogicalPlan, name: &str) -> bool {
    let columns = &plan.schema().columns;
    match plan {
        LogicalPlan::Scan(scan) => case.equal(&scan.alias, name),
        _ => columns.iter().any(|column| case.equal(&column.table, name)),
    }
}

fn flatten(plan: LogicalPlan, nodes: &mut Vec<LogicalPlan>, conditions: &mut Vec<rutile_expr::Expr>) {
    match plan {
        LogicalPlan::Join(join) if join.kind == JoinKind::Inner => {
            flatten(*join.left, nodes, conditions);
            flatten(*join.right, nodes, conditions);
            conditions.extend(join.filter);
        }
        other => nodes.push(other),
    }
}
