//! Collects the tables and columns that a bound statement reads and writes.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use rutile_expr::Expr;

use crate::plan::dml::{Assignment, DmlTarget, InsertPlan, InsertValue};
use crate::plan::exprs::{children, for_each_expr};
use crate::plan::logical::{BoundStatement, LogicalPlan, LogicalScan, LogicalStatement, ROW_KEY_OFFSET};
use crate::plan::schema::ColumnId;
use crate::plan::{Definer, TableAction, TableUse};
use rutile_catalog::model::TableInfo;

/// Returns the table accesses of a statement: writes first, then reads.
pub(super) fn collect(bound: &BoundStatement, views: Vec<(TableUse, Vec<ColumnId>)>) -> Vec<TableUse> {
    let mut collector = UseCollector { views, ..UseCollector::default() };
    match &bound.statement {
        LogicalStatement::Query(plan) => collector.read(plan),
        LogicalStatement::Insert(insert) => collector.insert(insert),
        LogicalStatement::Update(update) => {
            for (index, target) in update.targets.iter().enumerate() {
                let assignments = update.assignments.iter().filter(|assignment| assignment.target == index);
                collector.record_write(
                    TableAction::Update,
                    target,
                    assignments.map(|assignment| assignment.column),
                );
            }
            collector.assign(&update.assignments);
            collector.read_source(&update.reader);
        }
        LogicalStatement::Delete(delete) => {
            for target in &delete.targets {
                collector.record_write(TableAction::Delete, target, []);
            }
            collector.read_source(&delete.reader);
        }
    }
    bound.ctes.iter().for_each(|cte| collector.read(&cte.plan));
    bound.subqueries.iter().for_each(|subquery| collector.read(&subquery.plan));
    collector.finish()
}

#[derive(Default)]
struct UseCollector<'p> {
    writes: Vec<TableUse>,
    scans: Vec<&'p LogicalScan>,
    /// Columns that some expression reads.
    read: HashSet<ColumnId>,
    /// The accesses to views, each with the ids of the view's columns.
    views: Vec<(TableUse, Vec<ColumnId>)>,
}

impl<'p> UseCollector<'p> {
    fn read(&mut self, plan: &'p LogicalPlan) {
        if let LogicalPlan::Scan(scan) = plan {
            self.scans.push(scan);
        }
        for_each_expr(plan, &mut |expr| self.read.extend(expr.columns()));
        children(plan).into_iter().for_each(|child| self.read(child));
    }

    /// Visits the reader of UPDATE or DELETE. Its top projection passes complete rows along, which does not
    /// count as reading their columns.
    fn read_source(&mut self, reader: &'p LogicalPlan) {
        match reader {
            LogicalPlan::Project { input, .. } => self.read(input),
            other => self.read(other),
        }
    }

    fn insert(&mut self, insert: &'p InsertPlan<LogicalPlan>) {
        let definer = insert.view.as_ref().and_then(|view| view.definer.clone());
        let mut add = |action, columns| {
            self.writes.push(table_use(action, &insert.db, &insert.table, columns, definer.clone()));
        };
        add(TableAction::Insert, insert.columns.iter().copied().collect());
        if insert.replace {
            add(TableAction::Delete, BTreeSet::new());
        }
        if !insert.on_duplicate.is_empty() {
            let assigned = insert.on_duplicate.iter().map(|assignment| assignment.column);
            add(TableAction::Update, assigned.collect());
            // The first ids are the table's columns by offset, the next ones the new row's.
            let width = insert.table.columns.len();
            let values = insert.on_duplicate.iter().filter_map(|assignment| match &assignment.value {
                InsertValue::Expr(expr) => Some(Expr::columns(expr)),
                _ => None,
            });
            let read: BTreeSet<usize> =
                values.flatten().filter(|id| *id < 2 * width).map(|id| id % width).collect();
            if !read.is_empty() {
                add(TableAction::Select, read);
            }
        }
        let checks = insert.view.iter().flat_map(|view| &view.checks);
        checks.flat_map(|check| &check.subqueries).for_each(|subquery| self.read(&subquery.plan));
        if let crate::plan::InsertSource::Query(plan) = &insert.source {
            self.assign(&insert.on_duplicate);
            self.read(plan);
        }
    }

    fn record_write(
        &mut self,
        action: TableAction,
        target: &DmlTarget,
        columns: impl IntoIterator<Item = usize>,
    ) {
        let (columns, definer) = (columns.into_iter().collect(), target.definer.clone());
        self.writes.push(table_use(action, &target.db, &target.table, columns, definer));
    }

    fn assign(&mut self, assignments: &[Assignment]) {
        for assignment in assignments {
            if let InsertValue::Expr(expr) = &assignment.value {
                self.read.extend(Expr::columns(expr));
            }
        }
    }

    fn finish(self) -> Vec<TableUse> {
        let mut uses = self.writes;
        let write_count = uses.len();
        for scan in self.scans {
            let columns = scan.offsets.iter().zip(scan.schema.ids());
            let read = columns.filter(|(offset, id)| **offset != ROW_KEY_OFFSET && self.read.contains(id));
            let columns: BTreeSet<usize> = read.map(|(offset, _)| *offset).collect();
            let is_same = |existing: &&mut TableUse| {
                Arc::ptr_eq(&existing.table, &scan.table) && existing.definer == scan.definer
            };
            match uses[write_count..].iter_mut().find(is_same) {
                Some(existing) => {
                    let merged: BTreeSet<usize> = existing.columns.iter().copied().chain(columns).collect();
                    existing.columns = merged.into_iter().collect();
                }
                None => {
                    let definer = scan.definer.clone();
                    uses.push(table_use(TableAction::Select, &scan.db, &scan.table, columns, definer));
                }
            }
        }
        for (mut view, columns) in self.views {
            let read = columns.iter().enumerate().filter(|(_, id)| self.read.contains(id));
            view.columns = read.map(|(offset, _)| offset).collect();
            uses.push(view);
        }
        uses
    }
}

fn table_use(
    action: TableAction,
    db: &str,
    table: &Arc<TableInfo>,
    columns: BTreeSet<usize>,
    definer: Option<Definer>,
) -> TableUse {
    let (db, table) = (db.to_owned(), Arc::clone(table));
    TableUse { action, db, table, columns: columns.into_iter().collect(), definer }
}
