//! The databases and tables that a backup, restore or clone covers.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rutile_error::Result;
use rutile_executor::context::StatementContext;
use rutile_parser::NameCase;
use rutile_parser::ast::BackupObjects;
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_proto::reserved;
use rutile_schema::model::{InfoSchema, TableId, TableInfo, TableKind};
use serde::{Deserialize, Serialize};

/// The databases or tables of a backup, by the [keys](NameCase::key) of their names under the rules of the
/// backup. An empty scope means everything, including accounts and plan bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScope(BTreeSet<(String, Option<String>)>);

impl BackupScope {
    /// Builds the scope named by a statement.
    ///
    /// # Errors
    ///
    /// Returns `NoDatabase` if a table name is unqualified and no database is selected.
    pub fn from_objects(
        case: NameCase,
        objects: &BackupObjects,
        ctx: &StatementContext,
    ) -> Result<BackupScope> {
        let mut names = BTreeSet::new();
        match objects {
            BackupObjects::AllDatabases => {}
            BackupObjects::Databases(databases) => {
                names.extend(databases.iter().map(|name| (case.database_key(name).into_owned(), None)))
            }
            BackupObjects::Tables(tables) => {
                for table in tables {
                    let database = ctx.database_of(table)?;
                    let name = case.table_key(database, &table.name).into_owned();
                    names.insert((case.database_key(database).into_owned(), Some(name)));
                }
            }
        }
        Ok(BackupScope(names))
    }

    /// Returns the scope of one database, or of one of its tables.
    pub fn single(case: NameCase, database: &str, table: Option<&str>) -> BackupScope {
        let table = table.map(|table| case.table_key(database, table).into_owned());
        BackupScope(BTreeSet::from([(case.database_key(database).into_owned(), table)]))
    }

    pub fn is_everything(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the scope includes the database or any of its tables.
    pub fn has_database(&self, case: NameCase, name: &str) -> bool {
        self.is_everything() || self.0.iter().any(|(database, _)| case.same_database(database, name))
    }

    /// Returns whether the scope includes the whole database, and thus its routines and events.
    pub fn has_programs(&self, case: NameCase, database: &str) -> bool {
        self.is_everything() || self.0.contains(&(case.database_key(database).into_owned(), None))
    }

    pub fn has_table(&self, case: NameCase, database: &str, table: &TableInfo) -> bool {
        let is_named = |table| self.0.contains(&(case.database_key(database).into_owned(), table));
        let exists = table.kind != TableKind::System && !table.is_being_filled();
        exists
            && (self.is_everything()
                || is_named(None)
                || is_named(Some(case.table_key(database, &table.name).into_owned())))
    }

    /// Returns key ranges that cover the scope's tables in `schema`, in order.
    pub fn table_ranges(&self, schema: &InfoSchema) -> Vec<KeyRange> {
        if self.is_everything() {
            return vec![KeyRange::prefix(reserved::TABLES)];
        }
        let mut ids: BTreeSet<TableId> = BTreeSet::new();
        for (database, name) in &self.0 {
            let Some(entry) = schema.database(database) else { continue };
            let tables: Vec<&Arc<TableInfo>> = match name {
                Some(name) => entry.tables.get(name).into_iter().collect(),
                None => entry.tables.values().collect(),
            };
            for table in tables.into_iter().filter(|table| table.kind == TableKind::Base) {
                ids.extend(table.physical_ids());
            }
        }
        let mut ranges: Vec<KeyRange> = Vec::new();
        for id in ids {
            let start = table_prefix(id.0);
            let end = table_prefix(id.0 + 1);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(KeyRange::new(start, end)),
            }
        }
        ranges
    }

    /// Returns whether the scope names a system database or a built-in table or view, which have no stored
    /// rows.
    pub fn names_system_object(&self, schema: &InfoSchema) -> bool {
        self.0.iter().any(|(database, table)| match table {
            Some(table) => schema.permanent(database, table).is_some_and(|table| table.id.0 < 0),
            None => schema.database(database).is_some_and(|entry| {
                entry.info.id.0 < 0 || entry.tables.values().any(|table| table.id.0 < 0)
            }),
        })
    }

    /// Checks that everything in the scope exists.
    ///
    /// # Errors
    ///
    /// Returns `BadDb` or `NoSuchTable` for a missing object.
    pub fn check(&self, schema: &InfoSchema) -> Result<()> {
        self.0.iter().try_for_each(|(db, table)| match table {
            None if schema.database(db).is_none() => Err(rutile_error::Error::BadDb { db: db.clone() }),
            Some(table) if schema.permanent(db, table).is_none() => {
                Err(rutile_error::Error::NoSuchTable { db: db.clone(), table: table.clone() })
            }
            _ => Ok(()),
        })
    }
}

impl std::fmt::Display for BackupScope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self
            .0
            .iter()
            .map(|(db, table)| table.as_ref().map_or_else(|| db.clone(), |table| format!("{db}.{table}")))
            .collect();
        f.write_str(&if names.is_empty() { "everything".to_owned() } else { names.join(", ") })
    }
}

fn table_prefix(id: i64) -> Bytes {
    let mut key = vec![b't'];
    codec::encode_i64(&mut key, id);
    key.into()
}
