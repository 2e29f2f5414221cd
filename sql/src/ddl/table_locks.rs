//! LOCK TABLES. Locks are stored in the table definitions, and every server enforces them like the access
//! limits of a schema change.
//!
//! A lock lasts only as long as its server's schema lease. Acquiring it waits for the users of the previous
//! table definition.

use std::sync::Arc;
use std::time::Duration;

use rutile_catalog::model::{
    CatalogChange, DatabaseId, InfoSchema, LockHolder, TableAccess, TableId, TableInfo, TableLockInfo,
};
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

use super::exclusive;

/// A table to lock and the access that remains for other sessions.
pub type LockRequest = (DatabaseId, Arc<TableInfo>, TableAccess);

/// Atomically locks all tables returned by `find`.
///
/// # Errors
///
/// Returns the error of `find`, or fails on a metadata lock timeout or cancellation.
pub async fn lock(
    holder: LockHolder,
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<LockRequest>>,
) -> Result<()> {
    let schema = exclusive::retry_while_busy(ctx, catalog, || {
        catalog.change(|schema, _| {
            let mut changes = Vec::new();
            for (database, table, allowed_access) in find(schema)? {
                let current_access = table.access(None);
                if table.change.is_some()
                    || current_access == TableAccess::None
                    || allowed_access == TableAccess::None && current_access != TableAccess::All
                {
                    return Err(Error::TableChanging);
                }
                let mut table = TableInfo::clone(&table);
                table.locks.push(TableLockInfo { holder, allowed_access });
                changes.push(CatalogChange::PutTable(database, Arc::new(table)));
            }
            Ok(changes)
        })
    })
    .await?;
    let locked = schema.all_tables().map(|(_, table)| table).filter(|table| is_locked_by(table, holder));
    let locked: Vec<TableId> = locked.map(|table| table.id).collect();
    if locked.is_empty() {
        return Ok(());
    }
    let timeout = Duration::from_millis(ctx.settings.table_wait_timeout_ms);
    let waited = tokio::select! {
        waited = catalog.wait_for_metadata_locks(&locked, timeout, &ctx.eval.stage) => waited,
        () = ctx.cancel.cancelled() => Err(Error::QueryInterrupted),
    };
    if waited.is_err() {
        unlock(holder, catalog).await?;
    }
    waited
}

fn is_locked_by(table: &TableInfo, holder: LockHolder) -> bool {
    table.locks.iter().any(|lock| lock.holder == holder)
}

/// Releases all locks of a holder.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed.
pub async fn unlock(holder: LockHolder, catalog: &Catalog) -> Result<()> {
    catalog
        .change(|schema, _| {
            let locked = schema.all_tables().filter(|(_, table)| is_locked_by(table, holder));
            let changes = locked.map(|(database, table)| {
                let table = table.without_locks(|lock| lock.holder == holder);
                CatalogChange::PutTable(database.id, Arc::new(table))
            });
            Ok(changes.collect())
        })
        .await?;
    Ok(())
}
