//! The metadata locks that a session holds beyond its transaction: those of LOCK TABLES, FLUSH TABLES WITH
//! READ LOCK and LOCK INSTANCE FOR BACKUP.

use rutile_catalog::service::leased_locks::LeasedLock;
use rutile_cluster::metadata_lock::{LockOwner, LockSet};
use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_schema::model::lock::{LockKey, LockMode, LockRequest};

/// The locks of one such statement. A session that loses them is disconnected.
pub struct ExplicitLocks {
    pub(crate) set: LockSet,
    /// The tables that LOCK TABLES has reached without naming them.
    pub(crate) unnamed: Vec<LockKey>,
    pub(crate) _lease: LeasedLock,
}

/// Checks that the locks of a session in LOCK TABLES mode allow reading the table, or writing it if
/// `is_write` is set.
pub(crate) fn check_locked(
    locks: &LockOwner,
    case: NameCase,
    database: &str,
    table: &str,
    is_write: bool,
) -> Result<()> {
    if !locks.holds(&LockRequest::table(case, database, table, LockMode::SharedReadOnly)) {
        return Err(Error::TableNotLocked { table: table.to_string() });
    }
    if is_write && !locks.holds(&LockRequest::table(case, database, table, LockMode::SharedNoReadWrite)) {
        return Err(Error::TableNotLockedForWrite { table: table.to_string() });
    }
    Ok(())
}
