//! The write checks of `read_only`, `super_read_only` and `offline_mode`.
//!
//! Invariant: once SET GLOBAL has turned one of them on, no session that it covers commits a write.
//!
//! A statement checks them while it holds the global intention lock, and a commit while it holds the commit
//! intention lock. SET GLOBAL takes the global read lock, which conflicts with both, and releases it when
//! every server has the new value. A write therefore either ends before SET GLOBAL returns or sees the value.
//! A server that stalls meanwhile loses its locks with its lease, and cannot commit what it began before.
//!
//! The databases that the [replication job](crate::replica) follows are read-only whatever these variables
//! say. Their rows are checked here, and their definitions by the catalog. The job's own sessions are exempt
//! from both, but fenced.

use rutile_catalog::meta::replica::ReplicaAccess;
use rutile_client::Transaction;
use rutile_error::{Error, Result};
use rutile_planner::plan::{Plan, TableUse};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::reserved;
use rutile_schema::model::InfoSchema;
use rutile_schema::model::replica::{BinlogPosition, POSITION_VARIABLE};

use super::{Frame, Identity};
use crate::transaction::OpenTransaction;

impl Identity {
    /// Checks that the session may change stored data or definitions.
    ///
    /// # Errors
    ///
    /// Fails with error 1290 if the cluster is read-only for the current account, and with 3032 if
    /// `offline_mode` is closing the connection.
    pub fn check_writable(&self) -> Result<()> {
        let modes = self.session.instance.modes();
        if modes.offline && self.session.connection.is_ordinary_client() {
            return Err(Error::ServerOfflineMode);
        }
        if !modes.read_only || self.session.connection.is_applier() {
            return Ok(());
        }
        let option = if !self.security_context().is_connection_admin() || self.is_system {
            "--read-only"
        } else if modes.super_read_only {
            "--super-read-only"
        } else {
            return Ok(());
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

impl Frame {
    /// Checks that a plan neither changes nor locks the rows of a replicated database, unless the session may
    /// do so.
    pub(super) fn check_plan_unreplicated(&self, plan: &Plan, schema: &InfoSchema) -> Result<()> {
        if schema.replica_job().is_none() {
            return Ok(());
        }
        let access = self.state.connection.leased_locks.replica_access();
        let writes =
            |used: &&TableUse| (used.writes || used.locks_exclusively) && !used.table.id.is_temporary();
        plan.uses.iter().filter(writes).try_for_each(|used| access.check(schema, &used.db))
    }

    /// Checks that a transaction has not written to a database that has become replicated since.
    pub(super) fn check_commit_unreplicated(&self, open: &OpenTransaction) -> Result<()> {
        let schema = self.instance().catalog.snapshot();
        if schema.replica_job().is_none() {
            return Ok(());
        }
        let access = self.state.connection.leased_locks.replica_access();
        open.written_databases().iter().try_for_each(|database| access.check(&schema, database))
    }

    /// Adds the fence and the position of the replication job to a transaction, if the session belongs to the
    /// job.
    pub(super) async fn fence_commit(&self, txn: &Transaction) -> Result<()> {
        let access = self.state.connection.leased_locks.replica_access();
        let ReplicaAccess::Apply(fence) = access else { return Ok(()) };
        let position = match self.user_vars.get(POSITION_VARIABLE) {
            Some((text, _)) => {
                let text = String::from_utf8_lossy(text.as_bytes().unwrap_or_default()).into_owned();
                Some(BinlogPosition::try_from(text).map_err(Error::internal)?)
            }
            None => None,
        };
        fence.add_to(txn, position).await
    }
}
