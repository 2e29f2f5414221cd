//! The tables that a statement may reach without naming them: through foreign keys, triggers, stored
//! functions and views. As in MySQL, they are locked before the statement starts, so that it can still back
//! off from a deadlock.

use std::sync::Arc;

use ahash::{AHashMap, AHashSet};
use parking_lot::RwLock;
use rutile_parser::ast::{
    ObjectName, ObjectReference, ProgramKind, ReferentialAction, Statement, TriggerEvent,
};

use super::lock::{LockMode, LockRequest};
use crate::model::{InfoSchema, StoredProgram, TableId, TableInfo, TableKind};

/// Number of cached results and their locks at which the cache starts over. Each of many results can have
/// many locks.
const ITEMS_MAX: usize = 131_072;

/// The ways in which a statement may change the rows of a table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RowChanges {
    pub inserts: bool,
    pub updates: bool,
    pub deletes: bool,
}

impl RowChanges {
    pub const NONE: RowChanges = RowChanges { inserts: false, updates: false, deletes: false };
    pub const ALL: RowChanges = RowChanges { inserts: true, updates: true, deletes: true };

    fn includes(self, event: TriggerEvent) -> bool {
        match event {
            TriggerEvent::Insert => self.inserts,
            TriggerEvent::Update => self.updates,
            TriggerEvent::Delete => self.deletes,
        }
    }
}

/// The results for one schema version, by starting point and `foreign_key_checks`.
#[derive(Debug, Default)]
pub(crate) struct ImpliedLocks(RwLock<Results>);

#[derive(Debug, Default)]
struct Results {
    by_start: AHashMap<(Start, bool), Arc<[LockRequest]>>,
    /// The number of results and their locks.
    items: usize,
}

#[derive(Debug, PartialEq, Eq, Hash)]
enum Start {
    Table(TableId, RowChanges),
    Function(String, String),
}

impl InfoSchema {
    /// Returns the weak locks that using a table or view implies, besides its own.
    pub fn locks_implied_by_table(
        &self,
        database: &str,
        table: &TableInfo,
        changes: RowChanges,
        foreign_key_checks: bool,
    ) -> Option<Arc<[LockRequest]>> {
        let has_keys = !table.foreign_keys.is_empty() || !self.referrers(table.id).is_empty();
        (has_keys || !table.triggers.is_empty() || table.view.is_some()).then(|| {
            self.implied(Start::Table(table.id, changes), foreign_key_checks, |search| {
                search.expand(database, table, changes);
            })
        })
    }

    /// Returns the weak locks that calling a stored function implies.
    pub fn locks_implied_by_function(
        &self,
        database: &str,
        name: &str,
        foreign_key_checks: bool,
    ) -> Arc<[LockRequest]> {
        let start = Start::Function(database.to_owned(), name.to_owned());
        self.implied(start, foreign_key_checks, |search| {
            search.routine(database, ProgramKind::Function, name)
        })
    }

    fn implied(
        &self,
        start: Start,
        foreign_key_checks: bool,
        begin: impl FnOnce(&mut Search),
    ) -> Arc<[LockRequest]> {
        let key = (start, foreign_key_checks);
        if let Some(locks) = self.implied_locks.0.read().by_start.get(&key) {
            return Arc::clone(locks);
        }
        let mut search = Search {
            schema: self,
            foreign_key_checks,
            tables: Vec::new(),
            routines: Vec::new(),
            seen_tables: AHashSet::new(),
            seen_routines: AHashSet::new(),
        };
        begin(&mut search);
        let locks: Arc<[LockRequest]> = search.finish().into();
        let mut results = self.implied_locks.0.write();
        if results.items >= ITEMS_MAX {
            *results = Results::default();
        }
        results.items += 1 + locks.len();
        results.by_start.insert(key, Arc::clone(&locks));
        locks
    }
}

/// A breadth-first search.
struct Search<'a> {
    schema: &'a InfoSchema,
    foreign_key_checks: bool,
    /// The tables found so far, with their databases.
    tables: Vec<(&'a str, &'a TableInfo, RowChanges)>,
    /// The routines that have yet to be examined, with their databases.
    routines: Vec<(&'a str, &'a StoredProgram)>,
    seen_tables: AHashSet<(TableId, RowChanges)>,
    seen_routines: AHashSet<*const StoredProgram>,
}

impl Search<'_> {
    fn finish(mut self) -> Vec<LockRequest> {
        let mut locks = Vec::new();
        loop {
            if let Some((database, routine)) = self.routines.pop() {
                self.program(database, routine);
            } else if let Some(&(database, table, changes)) = self.tables.get(locks.len()) {
                let mode =
                    if changes == RowChanges::NONE { LockMode::SharedRead } else { LockMode::SharedWrite };
                locks.push(LockRequest::table(self.schema.name_case(), database, &table.name, mode));
                self.expand(database, table, changes);
            } else {
                return locks;
            }
        }
    }

    fn table(&mut self, database: &str, name: &str, changes: RowChanges) {
        let schema = self.schema;
        if let Some((entry, table)) = schema.database(database).zip(schema.permanent(database, name))
            && table.id.0 > 0
            && self.seen_tables.insert((table.id, changes))
        {
            self.tables.push((&entry.info.name, table, changes));
        }
    }

    fn expand(&mut self, database: &str, table: &TableInfo, changes: RowChanges) {
        if let Some(view) = &table.view {
            view.tables.iter().for_each(|(database, name)| self.table(database, name, changes));
            for reference in view.parse().iter().flat_map(Statement::references) {
                if let ObjectReference::Routine(kind, name) = reference {
                    self.routine(name.schema.as_deref().unwrap_or(database), kind, &name.name);
                }
            }
        }
        for trigger in &table.triggers {
            if trigger.trigger().is_some_and(|occasion| changes.includes(occasion.event)) {
                self.program(database, trigger);
            }
        }
        if !self.foreign_key_checks || table.kind != TableKind::Base {
            return;
        }
        // A key that a job has only announced is not enforced.
        let keys = table.foreign_keys.iter().filter(|key| key.state.is_writable());
        for key in keys.filter(|_| changes.inserts || changes.updates) {
            self.table(&key.parent_database, &key.parent, RowChanges::NONE);
        }
        let children =
            self.schema.referrers(table.id).iter().filter(|child| child.foreign_key().state.is_writable());
        for child in children.filter(|_| changes.updates || changes.deletes) {
            let key = child.foreign_key();
            let acts = |action| matches!(action, ReferentialAction::Cascade | ReferentialAction::SetNull);
            let updates = changes.updates && acts(key.on_update)
                || changes.deletes && key.on_delete == ReferentialAction::SetNull;
            let deletes = changes.deletes && key.on_delete == ReferentialAction::Cascade;
            self.table(
                &child.database.name,
                &child.table.name,
                RowChanges { inserts: false, updates, deletes },
            );
        }
    }

    /// Adds what the body of a program names. A body that cannot be parsed fails when it runs.
    fn program(&mut self, database: &str, program: &StoredProgram) {
        let Ok(body) = program.parse() else { return };
        let database_of = |name: &ObjectName| name.schema.clone().unwrap_or_else(|| database.to_owned());
        for reference in body.fragments.iter().flat_map(|part| part.statement.references()) {
            match reference {
                ObjectReference::Table { name, may_write } => {
                    let changes = if may_write { RowChanges::ALL } else { RowChanges::NONE };
                    self.table(&database_of(&name), &name.name, changes);
                }
                ObjectReference::PastTable => {}
                ObjectReference::Routine(kind, name) => self.routine(&database_of(&name), kind, &name.name),
            }
        }
    }

    fn routine(&mut self, database: &str, kind: ProgramKind, name: &str) {
        if let Some((database, routine)) = self.schema.program(database, kind, name)
            && self.seen_routines.insert(Arc::as_ptr(routine))
        {
            self.routines.push((&database.name, routine));
        }
    }
}
