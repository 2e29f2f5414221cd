//! Binding of the target of an INSERT, REPLACE or LOAD DATA that names a view.

use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;

use super::update::find_source_column;
use super::view_check::inserted_row_check;
use crate::binder::Binder;
use crate::binder::mode::ScanPurpose;
use crate::binder::query::from::BoundFrom;
use crate::binder::scope::{ScopeColumn, names_equal};
use crate::plan::dml::{InsertTarget, InsertView, RowCheck, TargetColumn};
use crate::plan::logical::LogicalPlan;

/// Resolves the base table of an INSERT into a view. A `column_list` of `None` means all columns.
pub(super) fn bind_insert_view(
    binder: &mut Binder<'_>,
    name: &ast::ObjectName,
    column_list: Option<&[String]>,
    required: Privileges,
    statement: &'static str,
) -> Result<InsertTarget<LogicalPlan>> {
    let factor = ast::TableFactor::new(name.clone());
    let subquery_count = binder.subqueries.count();
    let bound = binder.with_mode(binder.mode.with_purpose(ScanPurpose::Modify), |binder| {
        binder.bind_from(&[ast::TableRef::Table(factor)], None)
    });
    let BoundFrom { mut plan, scope } = bound?;
    let scans = binder.view_targets.modifiable_scans(&mut plan);
    let mut tables = 0;
    count_sources(&plan, &mut tables);
    let view = binder
        .view_targets
        .pop_view()
        .ok_or_else(|| Error::internal("insert target was not bound as a view"))?;
    if view.is_join && statement == "LOAD" {
        return Err(Error::NonUpdatableTable { table: name.name.clone(), statement });
    }
    if view.is_join && column_list.is_none() {
        return Err(Error::JoinViewWithoutColumns { view: view.name });
    }
    let not_insertable = || Error::NotInsertable { table: name.name.clone(), statement };
    let is_listed =
        |column: &str| column_list.is_none_or(|listed| listed.iter().any(|name| names_equal(name, column)));
    let mut computed = scope.columns.iter().filter(|c| binder.view_targets.is_computed(c.column.id));
    if let Some(computed) = computed.find(|c| is_listed(&c.column.name)) {
        return Err(Error::ColumnNotUpdatable { column: computed.column.name.clone() });
    }
    if binder.view_targets.has_computed_columns() || scans.is_empty() || tables != scans.len() {
        return Err(not_insertable());
    }
    let mut columns: Vec<(usize, TargetColumn)> = Vec::with_capacity(scope.columns.len());
    for ScopeColumn { column, .. } in &scope.columns {
        let base = binder.view_targets.assigned_column(column.id);
        let (owner, offset) = find_source_column(&scans, base).ok_or_else(not_insertable)?;
        if columns.iter().any(|(scan, other)| *scan == owner && other.offset == offset) {
            return Err(not_insertable());
        }
        columns.push((owner, TargetColumn { name: column.name.clone(), offset, in_default_list: true }));
    }
    let mut target_scans: Vec<usize> =
        columns.iter().filter(|(_, column)| is_listed(&column.name)).map(|(scan, _)| *scan).collect();
    target_scans.dedup();
    let target = match target_scans[..] {
        [] => 0,
        [index] => index,
        _ => return Err(Error::ViewMultiUpdate { view: view.name }),
    };
    if view.is_join && required.has(Privileges::DELETE) {
        return Err(Error::DeleteFromJoinView { view: view.name });
    }
    let scan = &scans[target];
    let checks =
        view.checks.iter().map(|condition| inserted_row_check(&mut binder.ids, condition, scan, &scans));
    let checks: Vec<RowCheck<LogicalPlan>> = checks.collect::<Result<_>>()?;
    if checks.is_empty() {
        binder.subqueries.truncate(subquery_count);
    }
    binder.uses.record_write(scan.reference, required);
    let columns: Vec<TargetColumn> =
        columns.into_iter().filter(|(scan, _)| *scan == target).map(|(_, column)| column).collect();
    let has_auto_increment = columns.iter().any(|column| scan.table.columns[column.offset].auto_increment);
    Ok(InsertTarget {
        db: scan.db.clone(),
        table: Arc::clone(&scan.table),
        name: name.name.clone(),
        columns,
        view: Some(InsertView { name: view.name, checks, has_auto_increment }),
        reference: view.reference,
    })
}

/// Counts the tables and derived tables that a FROM clause joins.
fn count_sources(plan: &LogicalPlan, count: &mut usize) {
    match plan {
        LogicalPlan::Filter { input, .. } | LogicalPlan::Project { input, .. } => count_sources(input, count),
        LogicalPlan::Join(join) => {
            count_sources(&join.left, count);
            count_sources(&join.right, count);
        }
        LogicalPlan::Apply(apply) => count_sources(&apply.outer, count),
        _ => *count += 1,
    }
}
