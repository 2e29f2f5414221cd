//! Records the tables that a statement references and the privileges that it needs on them.
//!
//! As in MySQL, a column needs SELECT when a name resolves to it, so every lookup in a [`Scope`] is logged.
//! Each column of a view lists the columns that it is computed from, and a privilege on the view's column
//! extends to those columns. For example, if `v` is `SELECT a + 1 AS x, b FROM t`, then `SELECT x FROM v`
//! needs SELECT on `v.x` from the session's account, and SELECT on `t.a` from the view's definer. It needs
//! nothing on `t.b`, because `v` is mergeable and `b` is unused.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use rutile_auth::Privileges;
use rutile_parser::ast;
use rutile_schema::model::{TableInfo, ViewInfo};

use super::mode::ScanPurpose;
use super::scope::Scope;
use crate::plan::{AsOf, Definer, TableUse};

/// A column of one table reference.
#[derive(Debug, Clone, Copy)]
pub(super) struct ColumnRef {
    /// Index into `Plan::uses`.
    pub reference: usize,
    pub offset: usize,
}

/// The table or view column behind a column in scope.
#[derive(Debug, Clone)]
pub struct ColumnSource {
    pub(super) column: ColumnRef,
    reads: Rc<RefCell<Vec<ColumnRef>>>,
}

impl ColumnSource {
    /// Records that the statement reads the column.
    pub(super) fn record_read(&self) {
        self.reads.borrow_mut().push(self.column);
    }
}

/// One occurrence of a table or view in the statement or in one of its views.
struct Reference {
    used: TableUse,
    /// The view whose query contains the reference.
    parent: Option<usize>,
    /// For a view: the columns that each of its columns is computed from.
    inputs: Vec<Vec<ColumnRef>>,
}

/// A view whose query is being bound.
struct OpenView {
    reference: usize,
    /// The account whose privileges apply inside the view; `None` is the session's account.
    principal: Option<Definer>,
    /// The query block whose items are the view's columns. `None` if the inputs of all columns need
    /// privileges, whether or not the columns are used. The pointer is only compared.
    select: Option<*const ast::Select>,
}

/// Collects the [`TableUse`] entries of a statement while it is bound.
#[derive(Default)]
pub(super) struct UseRecorder {
    references: Vec<Reference>,
    reads: Rc<RefCell<Vec<ColumnRef>>>,
    /// The views being bound, outermost first.
    views: Vec<OpenView>,
    /// The account needs at least one of these privileges on each table that the statement may modify.
    target_privileges: &'static [Privileges],
}

impl UseRecorder {
    /// Sets the privileges of which the account needs at least one on each table that UPDATE or DELETE names.
    pub fn set_target_privileges(&mut self, one_of: &'static [Privileges]) {
        self.target_privileges = one_of;
    }

    /// Returns the privileges of which the account needs at least one before a table's name is resolved.
    pub fn privileges_to_resolve(&self, purpose: ScanPurpose) -> &'static [Privileges] {
        match purpose {
            ScanPurpose::Modify => self.target_privileges,
            ScanPurpose::Read => &[Privileges::SELECT],
        }
    }

    /// Adds a reference to a table or view, and returns its index.
    pub fn add(&mut self, db: &str, table: &Arc<TableInfo>) -> usize {
        let used = TableUse {
            db: db.to_owned(),
            table: Arc::clone(table),
            as_of: None,
            definer: self.views.last().and_then(|view| view.principal.clone()),
            view: self.views.first().map(|view| view.reference),
            writes: false,
            locks_exclusively: false,
            privileges: Privileges::NONE,
            column_privileges: vec![Privileges::NONE; table.columns.len()],
            wildcard_privileges: Privileges::NONE,
        };
        let parent = self.views.last().map(|view| view.reference);
        self.references.push(Reference { used, parent, inputs: Vec::new() });
        self.references.len() - 1
    }

    /// Returns the view definer whose privileges apply here, and the reference of the outermost enclosing
    /// view.
    pub fn principal(&self) -> (Option<Definer>, Option<usize>) {
        (
            self.views.last().and_then(|view| view.principal.clone()),
            self.views.first().map(|view| view.reference),
        )
    }

    /// Returns the database of the innermost enclosing view.
    pub fn view_database(&self) -> Option<&str> {
        self.views.last().map(|view| self.references[view.reference].used.db.as_str())
    }

    /// Returns the table or view of a reference.
    pub fn table(&self, reference: usize) -> &TableInfo {
        &self.references[reference].used.table
    }

    /// Records the past time at which a reference is read.
    pub fn set_as_of(&mut self, reference: usize, as_of: Option<Arc<AsOf>>) {
        self.references[reference].used.as_of = as_of;
    }

    /// Returns the past time at which a reference is read.
    pub fn as_of(&self, reference: usize) -> Option<Arc<AsOf>> {
        self.references[reference].used.as_of.clone()
    }

    /// Links the columns of `scope` to the columns of a reference at `offsets`.
    pub fn track(&self, scope: &mut Scope, reference: usize, offsets: impl IntoIterator<Item = usize>) {
        for (column, offset) in scope.columns.iter_mut().zip(offsets) {
            let reads = Rc::clone(&self.reads);
            column.source = Some(ColumnSource { column: ColumnRef { reference, offset }, reads });
        }
    }

    /// Starts the query of a view. `select` is its query block if the view is mergeable.
    pub fn enter_view(&mut self, reference: usize, view: &ViewInfo, select: Option<&ast::Select>) {
        let principal = if view.by_invoker {
            self.references[reference].used.definer.clone()
        } else {
            Some(Arc::new(view.definer.clone()))
        };
        self.views.push(OpenView { reference, principal, select: select.map(std::ptr::from_ref) });
    }

    /// Ends the query of the innermost view.
    pub fn leave_view(&mut self) {
        let Some(view) = self.views.pop() else { return };
        let Reference { used, inputs, .. } = &mut self.references[view.reference];
        if inputs.len() != used.table.columns.len() {
            // A wildcard stands for several columns, so the inputs cannot be attributed.
            self.reads.borrow_mut().extend(inputs.drain(..).flatten());
        }
    }

    /// Returns the current position in the log of reads.
    pub fn position(&self) -> usize {
        self.reads.borrow().len()
    }

    /// Removes and returns the reads since `position`.
    pub fn take_reads(&mut self, position: usize) -> Vec<ColumnRef> {
        self.reads.borrow_mut().split_off(position)
    }

    /// Ends an item of a select list that started at `position`. If the item is a column of a view, its
    /// reads count only when that column is used.
    pub fn end_select_item(&mut self, select: &ast::Select, position: usize) {
        if let Some(view) = self.views.last().filter(|view| view.select == Some(std::ptr::from_ref(select))) {
            let reference = view.reference;
            let reads = self.take_reads(position);
            self.references[reference].inputs.push(reads);
        }
    }

    /// Records that the inputs of every column of every view are read, whether the column is used or not.
    pub fn read_all_view_columns(&mut self) {
        let inputs = self.references.iter().flat_map(|reference| reference.inputs.iter().flatten());
        self.reads.borrow_mut().extend(inputs);
    }

    /// Requires a privilege on a column and, for a view, on the columns that it is computed from.
    pub fn require_column(&mut self, column: ColumnRef, privilege: Privileges) {
        let mut pending = vec![column];
        while let Some(ColumnRef { reference, offset }) = pending.pop() {
            let Reference { used, inputs, .. } = &mut self.references[reference];
            let required = &mut used.column_privileges[offset];
            if !required.has(privilege) {
                *required = required.or(privilege);
                pending.extend(inputs.get(offset).into_iter().flatten());
            }
        }
    }

    /// Records a column that is included by `*`.
    pub fn read_by_wildcard(&mut self, source: &ColumnSource) {
        source.record_read();
        self.set_wildcard(source.column.reference, Privileges::SELECT);
    }

    /// Records that the statement needs `privilege` on columns that it does not name.
    pub fn set_wildcard(&mut self, reference: usize, privilege: Privileges) {
        let wildcard = &mut self.references[reference].used.wildcard_privileges;
        *wildcard = wildcard.or(privilege);
    }

    /// Records that the statement modifies a base table. `privileges` are required on the table and on each
    /// view through which it is modified.
    pub fn record_write(&mut self, reference: usize, privileges: Privileges) {
        let mut next = Some(reference);
        while let Some(index) = next {
            let Reference { used, parent, .. } = &mut self.references[index];
            used.writes = true;
            used.privileges = used.privileges.or(privileges);
            next = *parent;
        }
    }

    /// Records `FOR UPDATE` on a base table. The privilege is required on the table or outermost view that
    /// the statement names.
    pub fn record_exclusive_lock(&mut self, reference: usize) {
        let named = self.references[reference].used.view.unwrap_or(reference);
        self.references[named].used.locks_exclusively = true;
    }

    /// Returns the table uses in the order of their references.
    pub fn finish(mut self) -> Vec<TableUse> {
        for column in self.take_reads(0) {
            self.require_column(column, Privileges::SELECT);
        }
        let finish = |Reference { mut used, .. }: Reference| {
            if !used.writes {
                used.privileges = Privileges::SELECT;
            }
            used
        };
        self.references.into_iter().map(finish).collect()
    }
}
