//! The table definitions at the sequencer's position in the change feed. The server's own schema cannot be used,
//! because it may be ahead of that position.

use std::sync::{Arc, OnceLock};

use crate::TableMap;
use ahash::AHashMap;
use rutile_catalog::model::{CatalogChange, DatabaseId, DatabaseInfo, TableId, TableInfo};
use rutile_catalog::table::row;
use rutile_catalog::{Catalog, meta};
use rutile_client::Snapshot;
use rutile_error::Result;

/// One version of a table whose rows are logged.
pub struct LoggedTable {
    pub info: Arc<TableInfo>,
    database_id: DatabaseId,
    database: String,
    map: OnceLock<TableMap>,
}

impl LoggedTable {
    pub fn map(&self) -> &TableMap {
        self.map.get_or_init(|| TableMap::new(self.info.id.0 as u64, &self.database, &self.info))
    }
}

/// The logged tables.
#[derive(Default)]
pub struct LoggedTables {
    databases: AHashMap<DatabaseId, DatabaseInfo>,
    by_id: AHashMap<TableId, Arc<LoggedTable>>,
    by_physical_id: AHashMap<TableId, Arc<LoggedTable>>,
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
            loaded.databases.insert(entry.info.id, DatabaseInfo::clone(&entry.info));
            entry.tables.values().for_each(|table| loaded.put(entry.info.id, Arc::clone(table)));
        }
        Ok(loaded)
    }

    pub fn get(&self, id: TableId) -> Option<&Arc<LoggedTable>> {
        self.by_id.get(&id)
    }

    /// Returns the table of a row key. Returns `None` for other keys and for rows that no table shows, such as
    /// the copies that a rebuild makes.
    pub fn of_row(&self, key: &[u8]) -> Option<&Arc<LoggedTable>> {
        let is_row = key.get(..row::PREFIX_LEN)?.ends_with(&row::RECORD_PREFIX_SEP[..]);
        self.by_physical_id.get(&row::table_of_key(key)).filter(|_| is_row)
    }

    /// Applies a changed record. A table may move to another database, and a partition to another table, with
    /// the two records in either order.
    pub fn apply(&mut self, change: CatalogChange) {
        match change {
            CatalogChange::PutDatabase(database) => {
                self.databases.insert(database.id, database);
            }
            // The same transaction deletes the records of its tables.
            CatalogChange::DropDatabase(database) => {
                self.databases.remove(&database);
            }
            CatalogChange::PutTable(database, table) => self.put(database, table),
            CatalogChange::DetachTable(database, id)
                if self.get(id).is_some_and(|table| table.database_id == database) =>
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
        let table = Arc::new(LoggedTable {
            info,
            database_id,
            database: database.name.clone(),
            map: OnceLock::new(),
        });
        for id in table.info.physical_ids() {
            self.by_physical_id.insert(id, Arc::clone(&table));
        }
        self.by_id.insert(table.info.id, table);
    }

    fn remove(&mut self, id: TableId) {
        let Some(table) = self.by_id.remove(&id) else { return };
        for id in table.info.physical_ids() {
            if self.by_physical_id.get(&id).is_some_and(|owner| Arc::ptr_eq(owner, &table)) {
                self.by_physical_id.remove(&id);
            }
        }
    }
}
