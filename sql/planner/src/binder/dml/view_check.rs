//! WITH CHECK OPTION: binds the conditions of views as checks on the rows written through them.

use rutile_error::{Error, Result};
use rutile_expr::Expr;

use crate::binder::ids::IdAllocator;
use crate::binder::query::subquery::PendingApply;
use crate::plan::dml::{RowCheck, RowSubquery};
use crate::plan::exprs::{bind_outer, children, free_columns};
use crate::plan::logical::{LogicalPlan, LogicalScan};
use crate::plan::schema::ColumnId;

/// A view's condition, with its correlated subqueries.
#[derive(Debug, Clone)]
pub(crate) struct ViewCondition {
    expr: Expr,
    applies: Vec<PendingApply>,
}

impl ViewCondition {
    /// Pairs a condition with the subqueries that it reads. `applies` holds all subqueries of its clause.
    pub fn new(expr: &Expr, applies: &[PendingApply]) -> Self {
        let read = expr.columns();
        let applies = applies.iter().filter(|apply| read.contains(&apply.output.id)).cloned().collect();
        ViewCondition { expr: expr.clone(), applies }
    }
}

/// Builds a check over the inserted row. A condition that references another table of a join view
/// evaluates to NULL.
pub(super) fn inserted_row_check(
    ids: &mut IdAllocator,
    condition: &ViewCondition,
    scan: &LogicalScan,
    scans: &[LogicalScan],
) -> Result<RowCheck<LogicalPlan>> {
    let check = row_check(ids, condition, scans)?;
    if !check.columns().iter().all(|id| scan.schema.contains(*id)) {
        return Ok(RowCheck { condition: Expr::null(), subqueries: Vec::new() });
    }
    let offset = |id| scan.schema.position(id).map_or(id, |position| scan.offsets[position]);
    check.map_plans(&offset, &mut Ok)
}

/// Builds a check over the columns of `scans`. Correlated columns are passed to its subqueries as
/// parameters.
pub(super) fn row_check(
    ids: &mut IdAllocator,
    condition: &ViewCondition,
    scans: &[LogicalScan],
) -> Result<RowCheck<LogicalPlan>> {
    let mut expr = condition.expr.clone();
    let mut subqueries = Vec::with_capacity(condition.applies.len());
    for PendingApply { plan, kind, output } in &condition.applies {
        if reads_correlated_cte(plan) {
            return Err(Error::not_supported("such a subquery in a view WITH CHECK OPTION"));
        }
        let mut plan = plan.clone();
        let slot = ids.new_slot();
        let correlated: Vec<ColumnId> = free_columns(&plan).iter().flat_map(Expr::columns).collect();
        let bindings: Vec<_> = correlated.into_iter().map(|id| (id, ids.new_slot())).collect();
        bind_outer(&mut plan, &bindings);
        expr = expr.transform(&mut |part| match part {
            Expr::Column { index, field_type, .. } if index == output.id => Expr::variable(slot, field_type),
            other => other,
        });
        subqueries.push(RowSubquery { plan, kind: *kind, slot, bindings });
    }
    let check = RowCheck { condition: expr, subqueries };
    let is_scan_column = |id: &ColumnId| scans.iter().any(|scan| scan.schema.contains(*id));
    if check.columns().iter().all(is_scan_column) {
        Ok(check)
    } else {
        Err(Error::not_supported("such a subquery in a view WITH CHECK OPTION"))
    }
}

/// Returns whether a plan reads a common table expression that depends on an outer row.
fn reads_correlated_cte(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::CteRead(read) if !read.outer_columns.is_empty())
        || children(plan).into_iter().any(reads_correlated_cte)
}
