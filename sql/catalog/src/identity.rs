//! The identity of a table: the IDs under which its rows and its partitions' rows are stored.
//!
//! A rebuild, `TRUNCATE`, a bulk load and the partition actions all change these IDs. Row locks name keys,
//! and ID counters are stored by table ID, so neither follows the rows by itself. Every such change therefore
//! goes through [`Replacement::changes`], and the catalog refuses a change that bypasses it.
//!
//! **Invariants:**
//!
//! - The IDs change only under the table's exclusive metadata lock. No transaction then holds a row lock, a
//!   write or a definition that refers to the old IDs.
//! - The counters are committed in the same transaction as the IDs, so a crash cannot make the table repeat a
//!   value.

use std::sync::Arc;

use rutile_cluster::metadata_lock::LockOwner;
use rutile_error::{Error, Result};
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{CatalogChange, DatabaseId, InfoSchema, TableId, TableInfo};

use crate::{Catalog, auto_id};

/// The values that a table with new IDs must not generate. The default excludes none.
#[derive(Debug, Clone, Default)]
pub struct UsedValues {
    /// The AUTO_INCREMENT values below this one.
    pub next_auto_id: u64,
    /// The hidden row IDs that these tables have allocated.
    pub row_ids_of: Vec<TableId>,
}

impl UsedValues {
    /// Reads the counters of `tables`, whose writers must be locked out.
    ///
    /// # Errors
    ///
    /// Fails if an AUTO_INCREMENT counter cannot be read.
    pub async fn of(tables: &[&TableInfo], catalog: &Catalog) -> Result<UsedValues> {
        let mut used = UsedValues::default();
        for table in tables {
            used.next_auto_id = used.next_auto_id.max(auto_id::next_unused(catalog, table).await?);
            used.row_ids_of.push(table.id);
        }
        Ok(used)
    }
}

/// The disposal of the definition that is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldTable {
    /// It moves into the recycle bin with all its rows.
    Recycled,
    /// It is forgotten. The caller disposes of the rows that the new definition does not take over.
    Forgotten,
}

/// The replacement of a table's definition by one with another table ID or other partition IDs.
pub struct Replacement<'a> {
    pub old: TableId,
    pub old_table: OldTable,
    /// The database of the new definition.
    pub database: DatabaseId,
    pub new: TableInfo,
    pub used: &'a UsedValues,
}

impl Replacement<'_> {
    /// Returns the catalog changes that carry out the replacement. They must be committed while `locks` still
    /// holds the exclusive lock.
    ///
    /// # Errors
    ///
    /// Returns `SchemaChanged` if the old table does not exist, and `LockLost` unless `locks` holds its
    /// exclusive lock.
    pub fn changes(self, locks: &LockOwner, schema: &InfoSchema) -> Result<Vec<CatalogChange>> {
        let Replacement { old, old_table, database, mut new, used } = self;
        let (old_database, old) = schema.table_by_id(old).ok_or(Error::SchemaChanged)?;
        let lock = LockRequest::table(schema.name_case(), &old_database.name, &old.name, LockMode::Exclusive);
        if !locks.holds(&lock) {
            return Err(Error::LockLost);
        }
        if used.next_auto_id > 1 {
            new.auto_increment = auto_id::raised_minimum(&new, used.next_auto_id);
        }
        let mut changes =
            vec![CatalogChange::AssignIds { table: new.id, row_ids_of: used.row_ids_of.clone() }];
        if old_table == OldTable::Recycled {
            changes.push(CatalogChange::DropTable(old_database.id, old.id));
        } else if new.id != old.id || database != old_database.id {
            changes.push(CatalogChange::DetachTable(old_database.id, old.id));
        }
        changes.push(CatalogChange::PutTable(database, Arc::new(new)));
        Ok(changes)
    }
}
