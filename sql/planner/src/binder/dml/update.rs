//! Binding of UPDATE, and the part shared with DELETE: a reader plan whose output starts with the complete
//! rows of the target tables.

use std::rc::Rc;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_schema::model::ColumnDefault;

use super::insert::bind_value;
use crate::binder::default::bind_default;
use crate::binder::mode::ScanPurpose;
use crate::binder::query::from::BoundFrom;
use crate::binder::query::locking::for_each_scan;
use crate::binder::query::subquery::PendingApply;
use crate::binder::query::with_limit;
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{Binder, ExprScope};
use crate::plan::dml::{Assignment, DmlTarget, InsertValue, UpdatePlan};
use crate::plan::exprs::column_expr;
use crate::plan::logical::{LockClause, LogicalPlan, LogicalScan, SortKey};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

/// The rows that a DML statement modifies, before their columns are arranged by target.
pub(crate) struct DmlSource {
    pub plan: LogicalPlan,
    pub chain: Rc<ScopeChain>,
    /// The scans of the FROM clause.
    pub scans: Vec<LogicalScan>,
}

pub(in crate::binder) fn bind_update(
    binder: &mut Binder<'_>,
    update: &ast::Update,
) -> Result<UpdatePlan<LogicalPlan>> {
    if !matches!(update.from.as_slice(), [ast::TableRef::Table(_)]) {
        let wrong_usage = |clause: &str| Error::WrongUsage { left: "UPDATE".into(), right: clause.into() };
        if !update.order_by.is_empty() {
            return Err(wrong_usage("ORDER BY"));
        }
        if update.limit.is_some() {
            return Err(wrong_usage("LIMIT"));
        }
    }
    if let Some(with) = &update.with {
        binder.ctes.enter_scope(binder.ctx, &mut binder.resolved_names, with, None)?;
    }
    // A multiple-table UPDATE is checked by column only, as in MySQL.
    let required = if matches!(update.from.as_slice(), [ast::TableRef::Table(_)]) {
        binder.uses.set_target_privileges(&[Privileges::UPDATE]);
        Privileges::UPDATE
    } else {
        binder.uses.set_target_privileges(&[
            Privileges::SELECT,
            Privileges::INSERT,
            Privileges::UPDATE,
            Privileges::DELETE,
        ]);
        Privileges::NONE
    };
    let mut source = bind_source(binder, &update.from, &update.hints, update.where_.as_ref())?;
    let mut targets: Vec<usize> = Vec::new();
    let mut assignments = Vec::with_capacity(update.assignments.len());
    let chain = Rc::clone(&source.chain);
    let mut names = ExprScope::new(&chain, Clause::FieldList);
    for assignment in &update.assignments {
        let position = binder.uses.position();
        let column = chain.scope.find(&assignment.column, Clause::FieldList)?;
        for assigned in binder.uses.take_reads(position) {
            binder.uses.require_column(assigned, Privileges::UPDATE);
        }
        let column = column
            .ok_or_else(|| Error::bad_field(assignment.column.to_string(), Clause::FieldList.name()))?;
        let assigned = binder.view_targets.assigned_column(column.id);
        let (scan, offset) = find_source_column(&source.scans, assigned)
            .ok_or_else(|| binder.view_targets.not_updatable(column))?;
        let target = match targets.iter().position(|existing| *existing == scan) {
            Some(target) => target,
            None => {
                targets.push(scan);
                targets.len() - 1
            }
        };
        let info = &source.scans[scan];
        binder.uses.record_write(info.reference, required);
        if !matches!(assignment.value, ast::Expr::Default(None)) {
            super::insert::reject_generated_value(&info.table, offset)?;
        }
        binder.params.deriver().assign(&assignment.value, &info.table.columns[offset].ty);
        let value = match (&assignment.value, &info.table.columns[offset].default) {
            (ast::Expr::Default(None), ColumnDefault::Expr(text)) => {
                let columns = info.schema.columns.iter();
                let public = columns.zip(&info.offsets).filter(|(_, column_offset)| {
                    info.table.columns.get(**column_offset).is_some_and(|c| c.state.is_public())
                });
                let row: Vec<_> = public.map(|(column, _)| column.clone()).collect();
                InsertValue::Expr(bind_default(binder.ctx, binder.mode, &mut binder.properties, text, row)?)
            }
            (value, _) => bind_value(binder, value, &info.table.columns[offset].ty, &mut names)?,
        };
        if source.scans.len() == 1 {
            names.assigned_columns.push(assigned);
        }
        assignments.push(Assignment { target, column: offset, value });
    }
    check_updated_twice(&source.scans, &targets, &assignments)?;
    let checks = binder.view_targets.view_checks(&mut binder.ids, &source.scans, &targets)?;
    if update.limit.is_some()
        && let [target] = &targets[..]
    {
        binder.view_targets.check_view_key(binder.ctx, &source, *target, "UPDATE")?;
    }
    source.plan = PendingApply::attach_all(std::mem::take(&mut names.applies), source.plan);
    sort_and_limit(binder, &mut source, &update.order_by, update.limit.as_ref())?;
    let mut used: Vec<ColumnId> = Vec::new();
    for assignment in &assignments {
        if let InsertValue::Expr(expr) = &assignment.value {
            used.extend(expr.columns());
        }
    }
    used.extend(checks.iter().flat_map(|check| check.check.columns()));
    let (reader, targets) = build_reader(source, &targets, &used);
    Ok(UpdatePlan { reader, targets, assignments, checks, ignore: update.ignore, unread_columns: Vec::new() })
}

/// Binds the FROM and WHERE clauses of UPDATE or DELETE.
pub(super) fn bind_source(
    binder: &mut Binder<'_>,
    from: &[ast::TableRef],
    hints: &[ast::Hint],
    condition: Option<&ast::Expr>,
) -> Result<DmlSource> {
    let bound = binder
        .with_mode(binder.mode.with_purpose(ScanPurpose::Modify), |binder| binder.bind_from(from, None));
    let BoundFrom { plan, scope } = bound?;
    let mut plan = crate::binder::hints::apply(plan, hints, false, &scope, &binder.ctx.eval.warnings);
    let scans = binder.view_targets.modifiable_scans(&mut plan);
    let chain = Rc::new(ScopeChain::new(scope, None));
    if let Some(condition) = condition {
        plan = binder.bind_where(plan, condition, &chain)?;
    }
    Ok(DmlSource { plan, chain, scans })
}

pub(super) fn sort_and_limit(
    binder: &mut Binder<'_>,
    source: &mut DmlSource,
    order_by: &[ast::OrderItem],
    limit: Option<&ast::Limit>,
) -> Result<()> {
    let mut plan = std::mem::replace(&mut source.plan, LogicalPlan::dual());
    let mut names = ExprScope::new(&source.chain, Clause::OrderBy);
    let mut keys = Vec::with_capacity(order_by.len());
    for item in order_by {
        keys.push(SortKey { expr: binder.bind_expr(&item.expr, &mut names)?, desc: item.desc });
    }
    for apply in std::mem::take(&mut names.applies) {
        plan = apply.attach_to(plan);
    }
    if !keys.is_empty() {
        plan = LogicalPlan::Sort { input: Box::new(plan), keys };
    }
    source.plan = with_limit(plan, binder.bind_limit(limit)?);
    Ok(())
}

/// Builds the reader plan: the complete rows of the targets, followed by the other columns that the
/// assignments use. The targets are locked exclusively.
pub(super) fn build_reader(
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
    let reader = LogicalPlan::Project { input: Box::new(source.plan), exprs, schema: Schema::new(columns) };
    (reader, bound)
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
