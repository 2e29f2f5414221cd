//! Foreign key metadata, with lookup from both the child and the parent table.

use std::sync::Arc;

use ahash::AHashMap;
pub use rutile_parser::ast::ReferentialAction;
use serde::{Deserialize, Serialize};

use super::{ColumnId, DatabaseInfo, InfoSchema, SchemaState, TableId, TableInfo};

/// A foreign key. The parent is referenced by name and may not exist if `foreign_key_checks` was off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignKeyInfo {
    pub name: String,
    pub columns: Vec<ColumnId>,
    pub parent_database: String,
    pub parent: String,
    pub parent_columns: Vec<String>,
    pub on_delete: ReferentialAction,
    pub on_update: ReferentialAction,
    /// Write-only while existing rows are being validated.
    pub state: SchemaState,
}

impl ForeignKeyInfo {
    /// Returns the parent's database, table and columns.
    pub fn parent_name(&self) -> (&str, &str, &[String]) {
        (&self.parent_database, &self.parent, &self.parent_columns)
    }
}

/// A foreign key, seen from its parent.
#[derive(Debug, Clone)]
pub struct Referrer {
    pub database: Arc<DatabaseInfo>,
    pub table: Arc<TableInfo>,
    /// Index into `table.foreign_keys`.
    pub key: usize,
}

impl Referrer {
    /// Returns the foreign key's definition.
    pub fn foreign_key(&self) -> &ForeignKeyInfo {
        &self.table.foreign_keys[self.key]
    }
}

impl InfoSchema {
    /// Returns the foreign keys that reference a table, ordered by table and name.
    pub fn referrers(&self, parent: TableId) -> &[Referrer] {
        let referrers = self.referrers.get_or_init(|| Arc::new(self.find_referrers()));
        referrers.get(&parent).map_or(&[], Vec::as_slice)
    }

    fn find_referrers(&self) -> AHashMap<TableId, Vec<Referrer>> {
        let mut by_parent: AHashMap<TableId, Vec<Referrer>> = AHashMap::new();
        for referrer in self.all_referrers() {
            let key = referrer.foreign_key();
            if let Some(parent) = self.permanent(&key.parent_database, &key.parent) {
                by_parent.entry(parent.id).or_default().push(referrer);
            }
        }
        by_parent
    }

    fn all_referrers(&self) -> Vec<Referrer> {
        let mut referrers = Vec::new();
        for entry in self.databases() {
            for table in entry.tables.values() {
                for key in 0..table.foreign_keys.len() {
                    referrers.push(Referrer {
                        database: Arc::clone(&entry.info),
                        table: Arc::clone(table),
                        key,
                    });
                }
            }
        }
        referrers
    }

    /// Returns the foreign keys that reference a table by name, for a table that does not exist yet.
    pub fn referrers_by_name(&self, database: &str, table: &str) -> Vec<Referrer> {
        let references_table = |referrer: &Referrer| {
            let key = referrer.foreign_key();
            key.parent_database.eq_ignore_ascii_case(database) && key.parent.eq_ignore_ascii_case(table)
        };
        self.all_referrers().into_iter().filter(references_table).collect()
    }

    /// Returns the tables that a write to `table` may also read or modify through foreign keys.
    pub fn related_tables(&self, table: &Arc<TableInfo>) -> Vec<Arc<TableInfo>> {
        if table.foreign_keys.is_empty() && self.referrers(table.id).is_empty() {
            return Vec::new();
        }
        let mut changed = vec![Arc::clone(table)];
        let mut read: Vec<Arc<TableInfo>> = Vec::new();
        let mut next = 0;
        while let Some(table) = changed.get(next).cloned() {
            next += 1;
            for referrer in self.referrers(table.id) {
                if changed.iter().all(|visited| visited.id != referrer.table.id) {
                    changed.push(Arc::clone(&referrer.table));
                }
            }
            let parents =
                table.foreign_keys.iter().filter_map(|key| self.permanent(&key.parent_database, &key.parent));
            read.extend(parents.cloned());
        }
        changed.extend(read);
        changed
    }
}
