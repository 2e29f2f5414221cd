//! The views through which a DML statement modifies rows, and the base tables and columns behind them.

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_parser::ast;
use rutile_parser::ast::CheckOption;
use rutile_schema::model::ViewInfo;

use super::update::{DmlSource, find_source_column};
use super::view_check::{ViewCondition, row_check};
use crate::binder::BindContext;
use crate::binder::ids::IdAllocator;
use crate::binder::mode::{BindMode, ScanPurpose};
use crate::binder::query::locking::for_each_scan;
use crate::binder::query::subquery::PendingApply;
use crate::binder::scope::{ScopeColumn, names_table};
use crate::binder::view::{NamedView, ViewStack};
use crate::plan::dml::ViewCheck;
use crate::plan::logical::{LogicalPlan, LogicalScan};
use crate::plan::schema::{ColumnId, OutputColumn};

/// State for a statement that modifies rows through views.
#[derive(Default)]
pub(in crate::binder) struct ViewTargets {
    /// Row keys of the tables in the FROM clause being bound.
    keys: Vec<ColumnId>,
    views: Vec<TargetView>,
    /// View columns that are computed rather than base table columns.
    computed: Vec<ColumnId>,
    /// View columns of the form `column COLLATE name`, each with the underlying column.
    collated: Vec<(ColumnId, ColumnId)>,
    /// The WHERE and ON conditions of the view being bound.
    conditions: Vec<ViewCondition>,
    /// The conditions that modified rows must satisfy.
    checks: Vec<ViewCondition>,
    /// Whether an enclosing view has WITH CASCADED CHECK OPTION.
    cascades: bool,
}

/// A view among the tables of a DML statement.
pub(in crate::binder) struct TargetView {
    /// `db.view`
    pub name: String,
    db: String,
    /// Index of the view's entry in `Plan::uses`.
    pub reference: usize,
    alias: String,
    /// Row key columns of the view's base tables.
    keys: Vec<ColumnId>,
    /// Whether the view joins several tables.
    pub is_join: bool,
    pub checks: Vec<ViewCondition>,
}

/// The state of [`ViewTargets`] outside the view that is being bound.
pub(in crate::binder) struct OuterTargetState {
    key_count: usize,
    conditions: Vec<ViewCondition>,
    cascades: bool,
}

impl ViewTargets {
    /// Records the row key of a table whose rows may be modified.
    pub fn add_row_key(&mut self, key: ColumnId) {
        self.keys.push(key);
    }

    /// Starts to collect the conditions of a view.
    pub fn enter_view(&mut self, view: &ViewInfo) -> OuterTargetState {
        let conditions = std::mem::take(&mut self.conditions);
        let outer = OuterTargetState { key_count: self.keys.len(), conditions, cascades: self.cascades };
        self.cascades |= view.check == Some(CheckOption::Cascaded);
        outer
    }

    /// Ends a view. Its conditions become checks if it has a CHECK OPTION, or if an enclosing view has a
    /// cascaded CHECK OPTION. Returns the row keys of its base tables.
    pub fn leave_view(&mut self, view: &ViewInfo, outer: OuterTargetState) -> Vec<ColumnId> {
        self.cascades = outer.cascades;
        let conditions = std::mem::replace(&mut self.conditions, outer.conditions);
        if view.check.is_some() || outer.cascades {
            self.checks.extend(conditions);
        }
        self.keys[outer.key_count..].to_vec()
    }

    /// Adds a view that the statement itself names, with the checks that were collected inside it.
    pub fn add_view(&mut self, named: NamedView<'_>, reference: usize, keys: Vec<ColumnId>, is_join: bool) {
        self.views.push(TargetView {
            name: format!("{}.{}", named.db, named.table.name),
            db: named.db.to_owned(),
            reference,
            alias: named.alias.to_owned(),
            keys,
            is_join,
            checks: std::mem::take(&mut self.checks),
        });
    }

    /// Removes and returns the view that was added last.
    pub fn pop_view(&mut self) -> Option<TargetView> {
        self.views.pop()
    }

    /// Records a view column that is an expression. `collated` is the operand if that is
    /// `column COLLATE name`.
    pub fn add_expression_column(&mut self, column: ColumnId, collated: Option<ColumnId>) {
        let base = collated.map(|id| self.assigned_column(id));
        match base.filter(|base| !self.is_computed(*base)) {
            Some(base) => self.collated.push((column, base)),
            None => self.computed.push(column),
        }
    }

    pub fn is_computed(&self, column: ColumnId) -> bool {
        self.computed.contains(&column)
    }

    pub fn has_computed_columns(&self) -> bool {
        !self.computed.is_empty()
    }

    /// Returns the column that an assignment to `column` changes.
    pub fn assigned_column(&self, column: ColumnId) -> ColumnId {
        self.collated.iter().find(|(collated, _)| *collated == column).map_or(column, |(_, base)| *base)
    }

    /// Returns the scans of a DML statement's FROM clause whose rows it can modify.
    pub fn modifiable_scans(&self, plan: &mut LogicalPlan) -> Vec<LogicalScan> {
        let mut scans = Vec::new();
        for_each_scan(plan, &mut |scan| {
            if scan.schema.ids().any(|id| self.keys.contains(&id)) {
                scans.push(scan.clone());
            }
        });
        scans
    }

    /// Returns the error for an assignment to a column that is not a base table column.
    pub fn not_updatable(&self, column: &OutputColumn) -> Error {
        if self.computed.contains(&column.id) {
            Error::ColumnNotUpdatable { column: column.name.clone() }
        } else {
            Error::NonUpdatableTable { table: column.table.clone(), statement: "UPDATE" }
        }
    }

    /// Returns the index of the scan that a DELETE target names, or `None` if there is no such table.
    pub fn delete_target(
        &self,
        ctx: BindContext<'_>,
        scans: &[LogicalScan],
        name: &ast::ObjectName,
    ) -> Result<Option<usize>> {
        let target = (name.schema.as_deref(), name.name.as_str());
        let is_named = |db: &str, alias: &str| names_table(ctx.schema.name_case(), target, (db, alias));
        let views = &self.views;
        let Some(view) = views.iter().find(|view| is_named(&view.db, &view.alias)) else {
            let is_target = |scan: &LogicalScan| {
                is_named(&scan.db, &scan.alias) && !views.iter().any(|view| view.has_base_scan(scan))
            };
            return Ok(scans.iter().position(is_target));
        };
        match scans.iter().position(|scan| view.has_base_scan(scan)) {
            None => Err(Error::NonUpdatableTable { table: view.alias.clone(), statement: "DELETE" }),
            Some(_) if view.is_join => Err(Error::DeleteFromJoinView { view: view.name.clone() }),
            position => Ok(position),
        }
    }

    /// Applies `updatable_views_with_limit` to an UPDATE or DELETE with LIMIT that changes the scan `target`.
    /// A view identifies its rows only if it selects all columns of the table, or all columns of a unique key
    /// that cannot be NULL.
    pub fn check_view_key(
        &self,
        ctx: BindContext<'_>,
        source: &DmlSource,
        target: usize,
        statement: &'static str,
    ) -> Result<()> {
        let Some(view) = self.views.first() else { return Ok(()) };
        let table = &source.scans[target].table;
        let mut is_selected = vec![false; table.columns.len()];
        for ScopeColumn { column, .. } in &source.chain.scope.columns {
            let base = find_source_column(&source.scans, self.assigned_column(column.id));
            if let Some((scan, offset)) = base
                && scan == target
                && let Some(flag) = is_selected.get_mut(offset)
            {
                *flag = true;
            }
        }
        let has_key = table.indexes.iter().filter(|index| index.unique).any(|index| {
            index
                .columns
                .iter()
                .all(|part| is_selected[part.offset] && table.columns[part.offset].ty.not_null)
        });
        if has_key || table.visible_columns().all(|(offset, _)| is_selected[offset]) {
            return Ok(());
        }
        if !ctx.settings.updatable_views_with_limit {
            return Err(Error::NonUpdatableTable { table: view.alias.clone(), statement });
        }
        let note = Error::ViewWithoutKey;
        ctx.eval.note(&note);
        Ok(())
    }

    /// Records conditions of the view being bound, if its rows may be modified.
    pub fn record_conditions(
        &mut self,
        mode: BindMode<'_>,
        views: &ViewStack,
        conditions: &[Expr],
        applies: &[PendingApply],
    ) {
        if mode.purpose != ScanPurpose::Modify || !views.in_view() {
            return;
        }
        for expr in conditions {
            self.conditions.push(ViewCondition::new(expr, applies));
        }
    }

    /// Builds the checks for the modified rows of the target scans. Only one base table can be modified
    /// through a view.
    pub fn view_checks(
        &self,
        ids: &mut IdAllocator,
        scans: &[LogicalScan],
        targets: &[usize],
    ) -> Result<Vec<ViewCheck<LogicalPlan>>> {
        let mut checks = Vec::new();
        for view in &self.views {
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
                let check = row_check(ids, condition, scans)?;
                checks.push(ViewCheck { view: view.name.clone(), check, targets: view_targets.clone() });
            }
        }
        Ok(checks)
    }
}

impl TargetView {
    /// Returns whether `scan` reads one of the view's base tables.
    pub fn has_base_scan(&self, scan: &LogicalScan) -> bool {
        scan.schema.ids().any(|id| self.keys.contains(&id))
    }
}
