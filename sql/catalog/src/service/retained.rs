//! Dropped and replaced definitions that are still in memory, because a transaction or a plan holds an older
//! snapshot.
//!
//! An account could otherwise fill its database, open a transaction, drop everything and start again. Each
//! server publishes the sizes in its registry entry, and they have [limits](super::definition_limits) of
//! their own.

use std::any::Any;
use std::sync::{Arc, Weak};

use ahash::AHashMap;
use parking_lot::Mutex;
use rutile_cluster::registry::RetainedSizes;
use rutile_parser::ast::ProgramKind;
use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo, InfoSchema, TableId};

/// Size from which a database is listed in [`RetainedSizes`], which keeps the registry entry small.
const LISTED_BYTES_MIN: usize = 4 << 20;

/// The definitions that this server has replaced, by their addresses.
#[derive(Default)]
pub(super) struct RetainedDefinitions(Mutex<AHashMap<usize, Retained>>);

struct Retained {
    database: Arc<DatabaseInfo>,
    definition: Weak<dyn Any + Send + Sync>,
    bytes: usize,
}

impl RetainedDefinitions {
    /// Records the definitions of `old` that the committed `changes` drop or replace.
    pub(super) fn record(&self, old: &InfoSchema, changes: &[CatalogChange]) {
        let add_table = |id: TableId| {
            if let Some((database, table)) = old.table_by_id(id) {
                self.add(database, table, table.definition_bytes());
            }
        };
        let add_program = |database: DatabaseId, kind: ProgramKind, name: &str| {
            if let Some(entry) = old.database_by_id(database)
                && let Some((database, program)) = old.program(&entry.info.name, kind, name)
            {
                self.add(database, program, program.definition_bytes());
            }
        };
        for change in changes {
            match change {
                CatalogChange::PutTable(_, table) => add_table(table.id),
                CatalogChange::DropTable(_, id) | CatalogChange::DetachTable(_, id) => add_table(*id),
                CatalogChange::PutProgram(database, program) => {
                    add_program(*database, program.kind(), &program.name)
                }
                CatalogChange::DropProgram(key) => add_program(key.database, key.kind, &key.name),
                CatalogChange::DropDatabase(id) => {
                    for table in old.database_by_id(*id).into_iter().flat_map(|entry| entry.tables.values()) {
                        add_table(table.id);
                    }
                    for program in old.programs(*id) {
                        add_program(*id, program.kind(), &program.name);
                    }
                }
                _ => {}
            }
        }
    }

    fn add<T: Any + Send + Sync>(&self, database: &Arc<DatabaseInfo>, definition: &Arc<T>, bytes: usize) {
        let definition: Weak<T> = Arc::downgrade(definition);
        let address = definition.as_ptr().addr();
        self.0.lock().insert(address, Retained { database: Arc::clone(database), definition, bytes });
    }

    /// Forgets the definitions that have been freed, and returns the sizes of the others.
    pub(super) fn sizes(&self) -> RetainedSizes {
        let mut definitions = self.0.lock();
        definitions.retain(|_, retained| retained.definition.strong_count() > 0);
        let mut by_database: AHashMap<&str, usize> = AHashMap::new();
        for retained in definitions.values() {
            *by_database.entry(&retained.database.name).or_default() += retained.bytes;
        }
        let listed = by_database.iter().filter(|(_, bytes)| **bytes >= LISTED_BYTES_MIN);
        RetainedSizes {
            total_bytes: by_database.values().sum(),
            database_bytes: listed.map(|(name, bytes)| ((*name).to_owned(), *bytes)).collect(),
        }
    }
}
