//! Holds the table definitions that a statement uses, and validates its reads against the schema lease.
//!
//! Schema changes do not wait for a server whose lease has lapsed, so a statement that stalls may go on to
//! read rows that its definitions no longer describe. Results are therefore checked after they are read and
//! before they are returned. They are valid in three cases:
//!
//! - The lease has not lapsed, so every schema change has waited for the read.
//! - The tables are still unchanged.
//! - The read's snapshot lies within the lease, and its data has not been destroyed, which would make rows
//!   disappear.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use rutile_catalog::{Catalog, gc};
use rutile_cluster::membership::SchemaLease;
use rutile_cluster::schema_use::{SchemaPin, TouchedTables};
use rutile_error::{Error, Result};
use rutile_executor::context::{Output, ResultRows, StatementContext};
use rutile_planner::plan::{Plan, PlanProperties};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::{TableInfo, TableKind};

use super::Runner;

/// Returns whether a statement reads only its snapshot, and no current rows.
pub(super) fn is_snapshot_read(plan: PlanProperties, ctx: &StatementContext) -> bool {
    !plan.writes && !plan.locks_rows && ctx.txn.effective_lock(plan.implicit_lock).is_none()
}

impl Runner<'_> {
    /// Holds the definitions of the statement's tables and releases the pin on the whole schema.
    pub(super) fn hold_definitions<'t>(
        &self,
        tables: impl Iterator<Item = (&'t Arc<TableInfo>, bool)>,
        ctx: &StatementContext,
        pin: SchemaPin,
    ) {
        match &self.txn.open {
            Some(open) => open.touch(tables),
            None => {
                let txn_schema =
                    self.frame.instance().catalog.begin_transaction(self.frame.state.connection.id);
                txn_schema.touch(tables);
                ctx.hold_definitions(txn_schema);
            }
        }
        drop(pin);
    }

    /// Returns the check for a statement's reads, or `None` if it needs none.
    pub(super) fn read_check(&self, plan: &Plan, ctx: &Arc<StatementContext>) -> Option<ReadCheck> {
        if !plan.tables().any(|table| table.kind == TableKind::Base && !table.id.is_temporary()) {
            return None;
        }
        let (lease, tables) = match &self.txn.open {
            Some(open) => (open.lease, open.definitions()?),
            // The commit is validated instead. A bulk load has already published its rows.
            None if ctx.txn.active_transaction().is_some_and(|txn| txn.is_dirty() || txn.is_ended()) => {
                return None;
            }
            None => (ctx.lease, ctx.definitions.get()?.tables()),
        };
        let is_snapshot_read = is_snapshot_read(plan.properties, ctx);
        Some(ReadCheck { ctx: Arc::clone(ctx), lease, tables, is_snapshot_read })
    }
}

/// Validates the reads of one statement.
pub(super) struct ReadCheck {
    ctx: Arc<StatementContext>,
    /// The lease from before the transaction obtained its first definition.
    lease: SchemaLease,
    tables: TouchedTables,
    is_snapshot_read: bool,
}

impl ReadCheck {
    /// Checks a complete output. A stream is checked before each of its batches, and before its end.
    ///
    /// # Errors
    ///
    /// Returns the error of `output` or of [`ReadCheck::check`].
    pub async fn apply(self, output: Result<Output>) -> Result<Output> {
        let output = output.map_err(|error| self.explain(error))?;
        let Output::Rows { schema, rows: ResultRows::Stream(rows) } = output else {
            return self.check().await.map(|()| output);
        };
        let rows = stream::try_unfold((rows, self), |(mut rows, check)| async move {
            let batch = rows.try_next().await.map_err(|error| check.explain(error))?;
            check.check().await?;
            Ok(batch.map(|batch| (batch, (rows, check))))
        });
        Ok(Output::Rows { schema, rows: ResultRows::Stream(rows.boxed()) })
    }

    /// Checks the reads so far.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost` if the lease has lapsed, and a table of the transaction has changed in a way
    /// that affects the reads.
    pub async fn check(&self) -> Result<()> {
        let catalog = self.ctx.server_catalog()?;
        if catalog.membership().lease_covers_read(&self.lease) {
            return Ok(());
        }
        let validation = Box::pin(self.ctx.cancel.run_until_cancelled(self.is_valid_without_lease(catalog)));
        let is_valid = validation.await.ok_or(Error::QueryInterrupted)??;
        if is_valid { Ok(()) } else { Err(Error::LockLost) }
    }

    /// Returns whether the reads so far are valid although schema changes have not waited for them.
    async fn is_valid_without_lease(&self, catalog: &Catalog) -> Result<bool> {
        catalog.refresh().await?;
        if self.tables.are_current(&catalog.snapshot()) {
            return Ok(true);
        }
        let Some(ts) = self.snapshot_within_lease() else { return Ok(false) };
        // The record of a purge is kept until the GC safe point has passed the time of the drop. The safe
        // point is therefore read after the records. It must be checked anyway, because this server's hold on
        // the safe point may have expired together with its lease.
        Ok(gc::is_intact(catalog, &self.tables.physical_ids()).await?
            && catalog.client().pd().gc_safe_point().await? <= ts)
    }

    /// Replaces an error that an outdated definition may have caused. It does not reload the catalog, because
    /// the error may be that the cluster is unavailable.
    fn explain(&self, error: Error) -> Error {
        let is_outdated = |catalog: &Catalog| {
            self.snapshot_within_lease().is_none()
                && !catalog.membership().lease_covers_read(&self.lease)
                && !self.tables.are_current(&catalog.snapshot())
        };
        if self.ctx.server_catalog().is_ok_and(is_outdated) { Error::LockLost } else { error }
    }

    /// Returns the timestamp of the statement's snapshot, if it reads nothing else and the definitions
    /// describe that snapshot.
    fn snapshot_within_lease(&self) -> Option<Timestamp> {
        self.ctx.txn.snapshot_ts().filter(|ts| self.is_snapshot_read && *ts <= self.lease.until)
    }
}
