//! Binding of UPDATE, and the part shared with DELETE: a reader plan whose output starts with the complete
//! rows of the target tables.

use std::rc::Rc;
use std::sync::Arc;

use crate::binder::query::from::BoundFrom;
use crate::binder::query::locking::for_each_scan;
use crate::binder::query::with_limit;
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{Binder, ExprScope, ScanPurpose};
use crate::plan::dml::{Assignment, DmlTarget, InsertValue, UpdatePlan};
use crate::plan::exprs::column_expr;
use crate::plan::logical::{LockClause, LogicalPlan, LogicalScan, SortKey};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};
use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_schema::model::ColumnDefault;

/// The rows that a DML statement modifies, before their columns are arranged by target.
pub(crate) struct DmlSource {
    pub plan: LogicalPlan,
    pub chain: Rc<ScopeChain>,
    /// The scans of the FROM clause.
    pub scans: Vec<LogicalScan>,
}

impl Binder<'_> {
    pub(crate) fn bind_update(&mut self, update: &ast::Update) -> Result<UpdatePlan<LogicalPlan>> {
        if !matches!(update.from.as_slice(), [ast::TableRef::Table(_)]) {
            let clause = match (update.order_by.is_empty(), &update.limit) {
                (false, _) => Some("ORDER BY"),
                (true, Some(_)) => Some("LIMIT"),
                (true, None) => None,
            };
            if let Some(clause) = clause {
                return Err(Error::WrongUsage { left: "UPDATE".into(), right: clause.into() });
            }
        }
        if let Some(with) = &update.with {
            self.add_ctes(with, None)?;
        }
        // A multiple-table UPDATE is checked by column only, as in MySQL.
        let required;
        (self.target_privileges, required) = match update.from.as_slice() {
            [ast::TableRef::Table(_)] => (&[Privileges::UPDATE][..], Privileges::UPDATE),
            _ => (
                &[Privileges::SELECT, Privileges::INSERT, Privileges::UPDATE, Privileges::DELETE][..],
                Privileges::NONE,
            ),
        };
        let mut source = self.bind_source(&update.from, &update.hints, update.where_.as_ref())?;
        let mut targets: Vec<usize> = Vec::new();
        let mut assignments = Vec::with_capacity(update.assignments.len());
        let chain = Rc::clone(&source.chain);
        let mut names = ExprScope::new(&chain, Clause::FieldList);
        for assignment in &update.assignments {
            let position = self.uses.position();
            let column = chain.scope.find(&assignment.column, Clause::FieldList)?;
            for assigned in self.uses.take_reads(position) {
                self.uses.require_column(assigned, Privileges::UPDATE);
            }
            let column = column
                .ok_or_else(|| Error::bad_field(assignment.column.to_string(), Clause::FieldList.name()))?;
            let assigned = self.view_targets.assigned_column(column.id);
            let (scan, offset) =
                find_source_column(&source.scans, assigned).ok_or_else(|| self.not_updatable(column))?;
            let target = targets.iter().position(|existing| *existing == scan).unwrap_or_else(|| {
                targets.push(scan);
                targets.len() - 1
            });
            let info = &source.scans[scan];
            self.uses.record_write(info.reference, required);
            if !matches!(assignment.value, ast::Expr::Default(None)) {
                super::insert::reject_generated_value(&info.table, offset)?;
            }
            self.param_deriver.assign(&assignment.value, &info.table.columns[offset].ty);
            let value = match (&assignment.value, &info.table.columns[offset].default) {
                (ast::Expr::Default(None), ColumnDefault::Expr(text)) => {
                    let columns = info.schema.columns.iter();
                    let public = columns.zip(&info.offsets).filter(|(_, column_offset)| {
                        info.table.columns.get(**column_offset).is_some_and(|c| c.state.is_public())
                    });
                    let row: Vec<_> = public.map(|(column, _)| column.clone()).collect();
                    InsertValue::Expr(self.bind_default(text, row)?)
                }
                (value, _) => self.bind_value(value, &info.table.columns[offset].ty, &mut names)?,
            };
            if source.scans.len() == 1 {
                names.assigned_columns.push(assigned);
            }
            assignments.push(Assignment { target, column: offset, value });
        }
        check_updated_twice(&source.scans, &targets, &assignments)?;
        let checks = self.view_checks(&source.scans, &targets)?;
        if let (Some(_), [target]) = (&update.limit, &targets[..]) {
            self.check_view_key(&source, *target, "UPDATE")?;
        }
        for apply in std::mem::take(&mut names.applies) {
            source.plan = self.apply(source.plan, apply)?;
        }
        self.sort_and_limit(&mut source, &update.order_by, update.limit.as_ref())?;
        let mut used: Vec<ColumnId> = Vec::new();
        for assignment in &assignments {
            if let InsertValue::Expr(expr) = &assignment.value {
                used.extend(expr.columns());
            }
        }
        used.extend(checks.iter().flat_map(|check| check.check.columns()));
        let (reader, targets) = self.build_reader(source, &targets, &used);
        Ok(UpdatePlan { reader, targets, assignments, checks, ignore: update.ignore })
    }

    /// Binds the FROM and WHERE clauses of UPDATE or DELETE.
    pub(crate) fn bind_source(
        &mut self,
        from: &[ast::TableRef],
        hints: &[ast::Hint],
        condition: Option<&ast::Expr>,
    ) -> Result<DmlSource> {
        self.purpose = ScanPurpose::Modify;
        let bound = self.bind_from(from, None);
        self.purpose = ScanPurpose::Read;
        let BoundFrom { plan, scope } = bound?;
        let mut plan = crate::binder::hints::apply(plan, hints, false, &scope, &self.ctx.eval.warnings);
        let scans = self.modifiable_scans(&mut plan);
        let chain = Rc::new(ScopeChain::new(scope, None));
        if let Some(condition) = condition {
            plan = self.bind_where(plan, condition, &chain)?;
        }
        Ok(DmlSource { plan, chain, scans })
    }

    pub(crate) fn sort_and_limit(
        &mut self,
        source: &mut DmlSource,
        order_by: &[ast::OrderItem],
        limit: Option<&ast::Limit>,
    ) -> Result<()> {
        let mut plan = std::mem::replace(&mut source.plan, LogicalPlan::dual());
        let mut names = ExprScope::new(&source.chain, Clause::OrderBy);
        let mut keys = Vec::with_capacity(order_by.len());
        for item in order_by {
            keys.push(SortKey { expr: self.bind_expr(&item.expr, &mut names)?, desc: item.desc });
        }
        for apply in std::mem::take(&mut names.applies) {
            plan = self.apply(plan, apply)?;
        }
        if !keys.is_empty() {
            plan = LogicalPlan::Sort { input: Box::new(plan), keys };
        }
        source.plan = with_limit(plan, self.bind_limit(limit)?);
        Ok(())
    }

    /// Builds the reader plan: the complete rows of the targets, followed by the other columns that the
    /// assignments use. The targets are locked exclusively.
    pub(crate) fn build_reader(
        &mut self,
        mut source: DmlSource,
        targets: &[usize],
        used: &[ColumnId],
    ) -> (LogicalPlan, Vec<DmlTarget>) {
        let mut columns: Vec<OutputColumn> = Vec::new();
        let mut bound = Vec::with_capacity(targets.len());
        for &target in targets {
            let scan = &source.scans[target];
            let first_column = columns.len();
            columns.extend(scan.schema.columns.iter().cloned());
            let db = scan.db.clone();
            let table = Arc::clone(&scan.table);
            let partitions = scan.partitions.as_ref().and_then(|read| read.named.clone());
            bound.push(DmlTarget { db, table, first_column, partitions });
        }
        for_each_scan(&mut source.plan, &mut |scan| {
            match source.scans.iter().position(|joined| joined.reference == scan.reference) {
                Some(joined) if targets.contains(&joined) => scan.lock = Some(LockClause::EXCLUSIVE),
                // A statement on a join view is a multiple-table statement.
                Some(_) => scan.lock = scan.lock.and(Some(LockClause::SHARED)),
                None => {}
            }
        });
        let source_schema = source.plan.schema();
        for &id in used {
            if let Some(position) =
                source_schema.position(id).filter(|_| !columns.iter().any(|column| column.id == id))
            {
                columns.push(source_schema.columns[position].clone());
            }
        }
        let exprs = columns.iter().map(column_expr).collect();
        let reader =
            LogicalPlan::Project { input: Box::new(source.plan), exprs, schema: Schema::new(columns) };
        (reader, bound)
    }
}

/// Rejects changes to the primary key or partitioning columns of a table that is updated under two aliases,
/// because one update would move the row that the other refers to.
fn check_updated_twice(scans: &[LogicalScan], targets: &[usize], assignments: &[Assignment]) -> Result<()> {
    let updates_key = |target: usize| {
        let table = &scans[targets[target]].table;
        let key = table.primary().into_iter().flat_map(|primary| &primary.columns);
        let partitions = scans[targets[target]].partitions.iter().flat_map(|read| read.router.offsets());
        let key: Vec<usize> = key.map(|part| part.offset).chain(partitions).collect();
        assignments.iter().any(|assigned| assigned.target == target && key.contains(&assigned.column))
    };
    for second in 0..targets.len() {
        for first in 0..second {
            let a = &scans[targets[first]];
            let b = &scans[targets[second]];
            if a.table.id == b.table.id && (updates_key(first) || updates_key(second)) {
                return Err(Error::MultiUpdateKeyConflict {
                    first: a.alias.clone(),
                    second: b.alias.clone(),
                });
            }
        }
    }
    Ok(())
}

/// Returns the index of the scan that produces a column, and the column's offset in its table.
pub(crate) fn find_source_column(scans: &[LogicalScan], id: ColumnId) -> Option<(usize, usize)> {
    scans.iter().enumerate().find_map(|(i, scan)| Some((i, scan.offsets[scan.schema.position(id)?])))
}
