//! The write checks of `read_only`, `super_read_only` and `offline_mode`.
//!
//! Invariant: once SET GLOBAL has turned one of them on, no session that it covers commits a write.
//!
//! A statement checks them while it holds the global intention lock, and a commit while it holds the commit
//! intention lock. SET GLOBAL takes the global read lock, which conflicts with both, and releases it when every
//! server has the new value. A write therefore either ends before SET GLOBAL returns or sees the value. A server that
//! stalls meanwhile loses its locks with its lease, and cannot commit what it began before.

use rutile_client::{KeyRange, Timestamp, Transaction};
use rutile_error::{Error, Result};
use rutile_planner::plan::{Plan, TableUse};
use rutile_proto::reserved;

use super::Identity;

impl Identity {
    /// Checks that the session may change stored data or definitions.
    ///
    /// # Errors
    ///
    /// Fails with error 1290 if the cluster is read-only for the current account, and with 3032 if `offline_mode`
    /// is closing the connection.
    pub fn check_writable(&self) -> Result<()> {
        let modes = self.session.instance.modes();
        if modes.offline && self.session.connection.is_ordinary_client() {
            return Err(Error::ServerOfflineMode);
        }
        if !modes.read_only {
            return Ok(());
        }
        let option = match self.security_context().is_connection_admin() && !self.is_system {
            false => "--read-only",
            true if modes.super_read_only => "--super-read-only",
            true => return Ok(()),
        };
        Err(Error::OptionPreventsStatement { option: option.to_owned() })
    }

    /// Checks that the session may run a plan, if it changes a permanent table or locks its rows for update.
    ///
    /// # Errors
    ///
    /// See [`Identity::check_writable`].
    pub fn check_plan_writable(&self, plan: &Plan) -> Result<()> {
        let writes =
            |used: &TableUse| (used.writes || used.locks_exclusively) && !used.table.id.is_temporary();
        if plan.uses.iter().any(writes) { self.check_writable() } else { Ok(()) }
    }

    /// Checks that the session may commit or prepare a transaction, if it has changed a permanent table.
    ///
    /// # Errors
    ///
    /// See [`Identity::check_writable`].
    pub fn check_commit_writable(&self, txn: &Transaction) -> Result<()> {
        self.check_writable().or_else(|error| {
            let writes = txn.view(Timestamp::MAX).has_local_data(&[KeyRange::prefix(reserved::TABLES)]);
            if writes { Err(error) } else { Ok(()) }
        })
    }
}
