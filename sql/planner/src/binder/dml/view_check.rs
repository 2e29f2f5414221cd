//! WITH CHECK OPTION: binds the conditions of views as checks on the rows written through them.

use rutile_expr::Expr;

use crate::binder::query::subquery::PendingApply;
use crate::binder::{Binder, ScanPurpose};
use crate::plan::dml::{RowCheck, RowSubquery, ViewCheck};
use crate::plan::exprs::{bind_outer, children, free_columns};
use crate::plan::logical::{LogicalPlan, LogicalScan};
use crate::plan::schema::ColumnId;
use rutile_error::{Error, Result};

/// A view's condition, with its correlated subqueries.
#[derive(Debug, Clone)]
pub(crate) struct ViewCondition {
    expr: Expr,
    applies: Vec<PendingApply>,
}

impl Binder<'_> {
    /// Records conditions of the view being bound, if its rows may be modified.
    pub(crate) fn record_view_conditions(&mut self, conditions: &[Expr], applies: &[PendingApply]) {
        if self.purpose != ScanPurpose::Modify || self.views.is_empty() {
            return;
        }
        for expr in conditions {
            let read = expr.columns();
            let applies = applies.iter().filter(|apply| read.contains(&apply.output.id)).cloned().collect();
            self.view_targets.conditions.push(ViewCondition { expr: expr.clone(), applies });
        }
    }

    /// Builds the checks for the modified rows of the target scans. Only one base table can be modified
    /// through a view.
    pub(crate) fn view_checks(
        &mut self,
        scans: &[LogicalScan],
        targets: &[usize],
    ) -> Result<Vec<ViewCheck<LogicalPlan>>> {
        let mut checks = Vec::new();
        let views = std::mem::take(&mut self.view_targets.views);
        for view in &views {
            let is_base_table = |target: &usize| view.has_base_scan(&scans[*target]);
            let view_targets: Vec<usize> =
                (0..targets.len()).filter(|i| is_base_table(&targets[*i])).collect();
            if view_targets.len() > 1 {
                return Err(Error::ViewMultiUpdate { view: view.name.clone() });
            }
            if view_targets.is_empty() {
                continue;
            }
            for condition in &view.checks {
                let check = self.row_check(condition, scans)?;
                checks.push(ViewCheck { view: view.name.clone(), check, targets: view_targets.clone() });
            }
        }
        self.view_targets.views = views;
        Ok(checks)
    }

    /// Builds a check over the inserted row. A condition that references another table of a join view
    /// evaluates to NULL.
    pub(crate) fn inserted_row_check(
        &mut self,
        condition: &ViewCondition,
        scan: &LogicalScan,
        scans: &[LogicalScan],
    ) -> Result<RowCheck<LogicalPlan>> {
        let check = self.row_check(condition, scans)?;
        if !check.columns().iter().all(|id| scan.schema.contains(*id)) {
            return Ok(RowCheck { condition: Expr::null(), subqueries: Vec::new() });
        }
        let offset = |id| scan.schema.position(id).map_or(id, |position| scan.offsets[position]);
        check.map_plans(&offset, &mut Ok)
    }

    /// Builds a check over the columns of `scans`. Correlated columns are passed to its subqueries as
    /// parameters.
    fn row_check(
        &mut self,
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
            let slot = self.new_slot();
            let correlated: Vec<ColumnId> = free_columns(&plan).iter().flat_map(Expr::columns).collect();
            let bindings: Vec<_> = correlated.into_iter().map(|id| (id, self.new_slot())).collect();
            bind_outer(&mut plan, &bindings);
            expr = expr.transform(&mut |part| match part {
                Expr::Column { index, field_type, .. } if index == output.id => {
                    Expr::variable(slot, field_type)
                }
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
}

/// Returns whether a plan reads a common table expression that depends on an outer row.
fn reads_correlated_cte(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::CteRead(read) if !read.outer_columns.is_empty())
        || children(plan).into_iter().any(reads_correlated_cte)
}
