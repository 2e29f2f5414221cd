//! Functional dependencies between columns, for ONLY_FULL_GROUP_BY (MySQL manual, "Detection of Functional
//! Dependence").

use std::collections::HashSet;

use rutile_base::checkpoint::checkpoint;
use rutile_expr::Expr;

use super::cte::Ctes;
use crate::binder::column_facts::ColumnFacts;
use crate::plan::exprs::varies_by_itself;
use crate::plan::logical::{CteRows, JoinKind, LogicalPlan};
use crate::plan::schema::ColumnId;

/// Returns the columns that are constant within a group: the grouping columns and those that functionally
/// depend on them through keys and equalities.
pub(super) fn determined_columns(
    ctes: &Ctes,
    facts: &ColumnFacts,
    plan: &LogicalPlan,
    group: &[Expr],
) -> HashSet<ColumnId> {
    let mut determined: HashSet<ColumnId> = group
        .iter()
        .filter_map(|expr| if let Expr::Column { index, .. } = expr { Some(*index) } else { None })
        .collect();
    let mut equalities = Vec::new();
    collect_equalities(ctes, plan, &mut equalities);
    loop {
        let before = determined.len();
        for (column, sources) in &equalities {
            checkpoint(sources.len());
            if sources.iter().all(|source| determined.contains(source)) {
                determined.insert(*column);
            }
        }
        for table in facts.table_keys() {
            if table.keys.iter().any(|key| key.iter().all(|id| determined.contains(id))) {
                determined.extend(&table.columns);
            }
        }
        if determined.len() == before {
            return determined;
        }
    }
}

/// Collects functional dependencies `column = f(sources)` from equalities that hold for every row of the
/// plan and from computed columns of derived tables.
fn collect_equalities(ctes: &Ctes, plan: &LogicalPlan, dependencies: &mut Vec<(ColumnId, Vec<ColumnId>)>) {
    match plan {
        LogicalPlan::Filter { input, predicates } => {
            predicates.iter().for_each(|predicate| collect_equality(predicate, dependencies));
            collect_equalities(ctes, input, dependencies);
        }
        LogicalPlan::Join(join) => {
            let (preserved, nullable) = match join.kind {
                JoinKind::Left => (&join.left, Some(&join.right)),
                _ => (&join.left, None),
            };
            collect_equalities(ctes, preserved, dependencies);
            match nullable {
                Some(nullable) => {
                    collect_nullable_side(ctes, preserved, nullable, &join.filter, dependencies)
                }
                None if matches!(join.kind, JoinKind::Inner | JoinKind::Semi) => {
                    join.filter.iter().for_each(|predicate| collect_equality(predicate, dependencies));
                    if join.kind == JoinKind::Inner {
                        collect_equalities(ctes, &join.right, dependencies);
                    }
                }
                None => {}
            }
        }
        LogicalPlan::Project { input, exprs, schema } => {
            for (expr, column) in exprs.iter().zip(&schema.columns) {
                if !varies_by_itself(expr) {
                    dependencies.push((column.id, expr.columns()));
                }
            }
            collect_equalities(ctes, input, dependencies);
        }
        LogicalPlan::Aggregate(aggregate) => {
            let group: Vec<ColumnId> = aggregate.schema.ids().take(aggregate.group.len()).collect();
            dependencies.extend(aggregate.schema.ids().skip(group.len()).map(|id| (id, group.clone())));
            collect_equalities(ctes, &aggregate.input, dependencies);
        }
        LogicalPlan::Distinct { input }
        | LogicalPlan::Sort { input, .. }
        | LogicalPlan::Limit { input, .. } => {
            collect_equalities(ctes, input, dependencies);
        }
        LogicalPlan::Apply(apply) => collect_equalities(ctes, &apply.outer, dependencies),
        // The first reference uses the column ids of the CTE's own plan.
        LogicalPlan::CteRead(read) => {
            let CteRows::All(cte) = read.source else { return };
            let cte_plan = ctes.plan(cte);
            if read.schema.ids().eq(cte_plan.schema().ids()) {
                collect_equalities(ctes, cte_plan, dependencies);
            }
        }
        LogicalPlan::JsonTable(table) => collect_equalities(ctes, &table.input, dependencies),
        LogicalPlan::Window(window) => collect_equalities(ctes, &window.input, dependencies),
        LogicalPlan::Scan(_)
        | LogicalPlan::Values { .. }
        | LogicalPlan::Union { .. }
        | LogicalPlan::Recursion(_) => {}
    }
}

/// Collects dependencies from the nullable side of an outer join. A dependency holds only among rows that all
/// have a match, or all have none. The preserved side's join columns decide whether a row has a match, so
/// they are added to the sources of each dependency.
fn collect_nullable_side(
    ctes: &Ctes,
    preserved: &LogicalPlan,
    nullable: &LogicalPlan,
    filter: &[Expr],
    dependencies: &mut Vec<(ColumnId, Vec<ColumnId>)>,
) {
    if filter.iter().any(|part| part.volatility() == rutile_expr::Volatility::Volatile) {
        return;
    }
    let mut nullable_dependencies = Vec::new();
    collect_equalities(ctes, nullable, &mut nullable_dependencies);
    filter.iter().for_each(|predicate| collect_equality(predicate, &mut nullable_dependencies));
    nullable_dependencies.retain(|(column, _)| nullable.schema().contains(*column));
    let join_columns: HashSet<ColumnId> =
        filter.iter().flat_map(Expr::columns).filter(|id| preserved.schema().contains(*id)).collect();
    for (column, mut sources) in nullable_dependencies {
        checkpoint(join_columns.len());
        sources.extend(&join_columns);
        dependencies.push((column, sources));
    }
}

fn collect_equality(predicate: &Expr, dependencies: &mut Vec<(ColumnId, Vec<ColumnId>)>) {
    if predicate.function_name() == Some("and") {
        predicate.args().iter().for_each(|part| collect_equality(part, dependencies));
    }
    let (Some("="), [left, right]) = (predicate.function_name(), predicate.args()) else { return };
    for (column, other) in [(left, right), (right, left)] {
        if let Expr::Column { index, .. } = rutile_expr::timestamp::instant_of(column).unwrap_or(column)
            && !other.columns().contains(index)
            && other.volatility() < rutile_expr::Volatility::Volatile
        {
            dependencies.push((*index, other.columns()));
        }
    }
}
