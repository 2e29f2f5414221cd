//! The table definitions at the sequencer's position in the change feed. The server's own schema cannot be
//! used, because it may be ahead of that position.

use std::sync::Arc;

use rutile_catalog::{Catalog, meta};
use rutile_client::Snapshot;
use rutile_error::Result;
use rutile_schema::model::{
    CatalogChange, DatabaseId, DatabaseInfo, InfoSchema, TableEntry, TableId, TableInfo,
};
use rutile_schema::table::row;
use rutile_types::scan;

use crate::TableMap;
use ahash::AHashMap;

/// Number of cached descriptions at which the cache starts over.
const DESCRIBED_MAX: usize = 16_384;

/// One version of a table whose rows are logged.
pub struct LoggedTable {
    pub info: Arc<TableInfo>,
    pub map: TableMap,
}

/// The logged tables.
#[derive(Default)]
pub struct LoggedTables {
    databases: AHashMap<DatabaseId, Arc<DatabaseInfo>>,
    by_id: AHashMap<TableId, TableEntry>,
    /// The table of each physical ID.
    owners: AHashMap<TableId, TableId>,
    /// The descriptions of some tables whose rows have been logged.
    described: AHashMap<TableId, LoggedTable>,
}

impl LoggedTables {
    /// Returns the logged tables of `snapshot`.
    ///
    /// # Errors
    ///
    /// Fails if the catalog cannot be read or decoded.
    pub async fn load(catalog: &Catalog, snapshot: &Snapshot) -> Result<LoggedTables> {
        let schema = catalog.schema_at(snapshot).await?;
        let mut loaded = LoggedTables::default();
        for entry in schema.databases() {
            loaded.databases.insert(entry.info.id, Arc::clone(&entry.info));
            entry.tables.values().for_each(|table| loaded.put(entry.info.id, Arc::clone(table)));
        }
        Ok(loaded)
    }

    /// Returns a table, and describes it if necessary.
    pub fn describe(&mut self, id: TableId) -> Option<&LoggedTable> {
        let (database, info) = self.by_id.get(&id)?;
        if self.described.len() >= DESCRIBED_MAX {
            self.described.clear();
        }
        let describe =
            || LoggedTable { info: Arc::clone(info), map: TableMap::new(id.0 as u64, &database.name, info) };
        let table: &LoggedTable = self.described.entry(id).or_insert_with(describe);
        Some(table)
    }

    /// Returns the table of a row key. Returns `None` for other keys and for rows that no table shows, such
    /// as the copies that a rebuild makes.
    pub fn describe_row(&mut self, key: &[u8]) -> Option<&LoggedTable> {
        let is_row = key.get(..scan::PREFIX_LEN)?.ends_with(&scan::RECORD_PREFIX_SEP[..]);
        let id = *self.owners.get(&row::table_of_key(key)).filter(|_| is_row)?;
        self.describe(id)
    }

    /// Applies a changed record. A table may move to another database, and a partition to another table, with
    /// the two records in either order. A definition that the server's own schema also has is shared with it.
    pub fn apply(&mut self, change: CatalogChange, own: &InfoSchema) {
        match change {
            CatalogChange::PutDatabase(database) => {
                self.databases.insert(database.id, Arc::new(database));
            }
            // The same transaction deletes the records of its tables.
            CatalogChange::DropDatabase(database) => {
                self.databases.remove(&database);
            }
            CatalogChange::PutTable(database, table) => match own.table_by_id(table.id) {
                Some((_, known)) if *known == table => self.put(database, Arc::clone(known)),
                _ => self.put(database, table),
            },
            CatalogChange::DetachTable(database, id)
                if self.by_id.get(&id).is_some_and(|(info, _)| info.id == database) =>
            {
                self.remove(id);
            }
            _ => {}
        }
    }

    fn put(&mut self, database_id: DatabaseId, info: Arc<TableInfo>) {
        self.remove(info.id);
        let database = self.databases.get(&database_id);
        let Some(database) = database.filter(|database| meta::binlog::is_logged(database, &info)) else {
            return;
        };
        for id in info.physical_ids() {
            self.owners.insert(id, info.id);
        }
        self.by_id.insert(info.id, (Arc::clone(database), info));
    }

    fn remove(&mut self, id: TableId) {
        let Some((_, table)) = self.by_id.remove(&id) else { return };
        self.described.remove(&id);
        for physical in table.physical_ids() {
            if self.owners.get(&physical) == Some(&id) {
                self.owners.remove(&physical);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rutile_schema::model::TableKind;
    use rutile_types::Collation;

    use super::*;

    #[test]
    fn definitions_are_shared_with_the_server_only_if_equal() {
        let database = DatabaseId(1);
        let id = TableId(2);
        let collation = Collation::DEFAULT;
        let info = DatabaseInfo { id: database, name: "d".to_owned(), collation };
        let table = |name: &str| Arc::new(TableInfo::new(id, name.to_owned(), TableKind::Base, collation));
        let known = table("new");
        let own = InfoSchema::new(1, [(info.clone(), vec![Arc::clone(&known)])]);
        let mut tables = LoggedTables::default();
        tables.apply(CatalogChange::PutDatabase(info), &own);
        tables.apply(CatalogChange::PutTable(database, table("old")), &own);
        assert_eq!(tables.describe(id).unwrap().info.name, "old");
        tables.apply(CatalogChange::PutTable(database, table("new")), &own);
        assert!(Arc::ptr_eq(&tables.describe(id).unwrap().info, &known));
        tables.apply(CatalogChange::DetachTable(database, id), &own);
        assert!(tables.describe(id).is_none() && tables.owners.is_empty());
    }
}
