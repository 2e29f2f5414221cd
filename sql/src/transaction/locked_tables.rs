//! The tables that a session has locked with LOCK TABLES or FLUSH TABLES WITH READ LOCK.

use rutile_catalog::model::LockHolder;
use rutile_catalog::service::liveness::LeasedLock;
use rutile_error::{Error, Result};

/// The tables that a session has locked.
pub struct LockedTables {
    pub(crate) holder: LockHolder,
    pub(crate) scope: LockScope,
    pub(crate) _lease: LeasedLock,
}

pub(crate) enum LockScope {
    /// FLUSH TABLES WITH READ LOCK.
    All,
    /// LOCK TABLES. Database and table names are lowercase.
    Named(Vec<LockedTable>),
}

pub(crate) struct LockedTable {
    pub(crate) database: String,
    pub(crate) table: String,
    pub(crate) writable: bool,
}

impl LockScope {
    /// Checks that the locks allow reading the table, or writing it if `is_write` is set.
    pub(crate) fn check(&self, database: &str, table: &str, is_write: bool) -> Result<()> {
        let LockScope::Named(tables) = self else {
            return if is_write { Err(Error::CantUpdateWithReadlock) } else { Ok(()) };
        };
        let (lower_database, lower_table) = (database.to_lowercase(), table.to_lowercase());
        let matching = || {
            tables.iter().filter(|locked| locked.database == lower_database && locked.table == lower_table)
        };
        if matching().next().is_none() {
            return Err(Error::TableNotLocked { table: table.to_string() });
        }
        if is_write && !matching().any(|locked| locked.writable) {
            return Err(Error::TableNotLockedForWrite { table: table.to_string() });
        }
        Ok(())
    }
}
