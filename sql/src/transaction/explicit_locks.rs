//! The metadata locks that a session holds beyond its transaction: those of LOCK TABLES, FLUSH TABLES WITH READ LOCK and
//! LOCK INSTANCE FOR BACKUP.

use rutile_catalog::metadata_lock::{LockKey, LockMode, LockSet};
use rutile_catalog::service::liveness::LeasedLock;
use rutile_error::{Error, Result};

/// The locks of one such statement. A session that loses them is disconnected.
pub struct ExplicitLocks {
    pub(crate) set: LockSet,
    pub(crate) _lease: LeasedLock,
}

impl ExplicitLocks {
    /// Checks that LOCK TABLES allows reading the table, or writing it if `is_write` is set.
    pub(crate) fn check_table(&self, database: &str, table: &str, is_write: bool) -> Result<()> {
        let key = LockKey::table(database, table);
        if self.set.count(|lock| lock.key == key) == 0 {
            return Err(Error::TableNotLocked { table: table.to_string() });
        }
        if is_write && self.set.count(|lock| lock.key == key && lock.mode == LockMode::SharedNoReadWrite) == 0
        {
            return Err(Error::TableNotLockedForWrite { table: table.to_string() });
        }
        Ok(())
    }
}
