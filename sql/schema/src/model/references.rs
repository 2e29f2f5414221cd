//! Foreign key metadata, with lookup from both the child and the parent table.

use std::sync::Arc;

use ahash::AHashSet;
use rutile_parser::ast::ReferentialAction;
use serde::{Deserialize, Serialize};

use super::{
    ColumnId, DatabaseInfo, IndexInfo, InfoSchema, NameHash, SchemaState, TableId, TableInfo, TableKey,
};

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

    /// Returns the referenced columns, if the parent has them all.
    pub fn referenced_columns(&self, parent: &TableInfo) -> Option<Vec<ColumnId>> {
        self.parent_columns.iter().map(|name| Some(parent.columns[parent.column_offset(name)?].id)).collect()
    }
}

impl TableInfo {
    /// Returns an index that starts with these columns only because InnoDB appends the primary key to it. In
    /// a table without a primary key, InnoDB appends the first unique key whose columns are NOT NULL.
    pub fn extended_key(&self, columns: &[ColumnId]) -> Option<&Arc<IndexInfo>> {
        let is_whole = |index: &IndexInfo| index.leading_columns().count() == index.columns.len();
        let implicit = self.indexes.iter().find(|index| {
            index.unique
                && is_whole(index)
                && index.columns.iter().all(|part| self.columns[part.offset].ty.not_null)
        });
        let primary = self.primary().or(implicit).filter(|index| is_whole(index))?;
        let candidates = self.indexes.iter().filter(|index| {
            let Some((declared, rest)) = columns.split_at_checked(index.columns.len()) else { return false };
            let appended =
                primary.columns.iter().map(|part| &part.column).filter(|id| !declared.contains(id));
            !rest.is_empty() && index.supports_foreign_key(declared) && appended.take(rest.len()).eq(rest)
        });
        candidates.min_by_key(|index| (index.state.distance_from_public(), index.id))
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
        let Some(cell) = self.objects.referrers.get(&parent) else { return &[] };
        let find = || match self.table_by_id(parent) {
            Some((database, table)) => self.referrers_by_name(&database.name, &table.name),
            None => Vec::new(),
        };
        cell.get_or_init(find).as_slice()
    }

    /// Returns the foreign keys that reference a table by name, for a table that need not exist.
    pub fn referrers_by_name(&self, database: &str, table: &str) -> Vec<Referrer> {
        let candidates = self.tables_with(TableKey::Parent(NameHash::of(&[database, table])));
        let case = self.name_case();
        let parent = (database, table);
        let mut referrers = Vec::new();
        for (database, table) in candidates {
            for (key, info) in table.foreign_keys.iter().enumerate() {
                if case.same_table((&info.parent_database, &info.parent), parent) {
                    referrers.push(Referrer {
                        database: Arc::clone(database),
                        table: Arc::clone(table),
                        key,
                    });
                }
            }
        }
        referrers.sort_by_cached_key(|child| {
            (case.key(&child.database.name).into_owned(), case.key(&child.table.name).into_owned())
        });
        referrers
    }

    /// Returns the tables that a write to `table` may also read or modify through foreign keys.
    pub fn related_tables(&self, table: &Arc<TableInfo>) -> Vec<Arc<TableInfo>> {
        if table.foreign_keys.is_empty() && self.referrers(table.id).is_empty() {
            return Vec::new();
        }
        let mut changed = vec![Arc::clone(table)];
        let mut read: Vec<Arc<TableInfo>> = Vec::new();
        let mut visited: AHashSet<TableId> = AHashSet::from_iter([table.id]);
        let mut next = 0;
        while let Some(table) = changed.get(next).cloned() {
            next += 1;
            for referrer in self.referrers(table.id) {
                if visited.insert(referrer.table.id) {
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
