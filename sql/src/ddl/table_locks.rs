//! LOCK TABLES. Locks are stored in the table definitions, and every server enforces them like the access
//! limits of a schema change.
//!
//! A lock lasts only as long as its server is registered. Acquiring it waits for the users of the previous
//! table definition.
//!
//! FLUSH TABLES WITH READ LOCK and LOCK INSTANCE FOR BACKUP take a *global* lock: a lock on every table, for which
//! all new DDL statements wait.

use std::sync::Arc;
use std::time::Duration;

use rutile_catalog::model::{
    CatalogChange, DatabaseId, InfoSchema, LockHolder, TableAccess, TableId, TableInfo, TableKind,
    TableLockInfo,
};
use rutile_catalog::service::{Catalog, liveness};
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
    acquire(holder, false, ctx, catalog, find).await
}

/// Takes a global lock that leaves `allowed_access` to other sessions.
///
/// # Errors
///
/// Fails on a metadata lock timeout or cancellation.
pub async fn lock_globally(
    holder: LockHolder,
    allowed_access: TableAccess,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let find = |schema: &InfoSchema| {
        let tables = schema.all_tables().filter(|(_, table)| table.kind == TableKind::Base);
        Ok(tables.map(|(database, table)| (database.id, Arc::clone(table), allowed_access)).collect())
    };
    acquire(holder, true, ctx, catalog, find).await
}

/// Waits until no session holds a global lock.
///
/// # Errors
///
/// Returns `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn wait_for_global_locks(ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    exclusive::retry_while_busy(ctx, catalog, || {
        let schema = catalog.snapshot();
        let is_locked = schema.all_tables().flat_map(|(_, table)| &table.locks).any(|lock| lock.is_global);
        std::future::ready(if is_locked { Err(Error::TableChanging) } else { Ok(()) })
    })
    .await
}

async fn acquire(
    holder: LockHolder,
    is_global: bool,
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<LockRequest>>,
) -> Result<()> {
    let schema = exclusive::retry_while_busy(ctx, catalog, || {
        catalog.change(|schema, _| {
            let mut changes = Vec::new();
            for (database, table, allowed_access) in find(schema)? {
                if table.change.is_some()
                    || table.access(None) == TableAccess::None
                    || allowed_access == TableAccess::None && !table.locks.is_empty()
                {
                    return Err(Error::TableChanging);
                }
                let mut table = TableInfo::clone(&table);
                table.locks.push(TableLockInfo { holder, allowed_access, is_global });
                changes.push(CatalogChange::PutTable(database, Arc::new(table)));
            }
            Ok(changes)
        })
    })
    .await?;
    let locked: Vec<&Arc<TableInfo>> =
        schema.all_tables().map(|(_, table)| table).filter(|table| is_locked_by(table, holder)).collect();
    let Some(version) = locked.iter().map(|table| table.version).max() else { return Ok(()) };
    // A lock that restricts no access does not wait for transactions, only for all servers to load it.
    let restricts = |lock: &TableLockInfo| lock.holder == holder && lock.allowed_access != TableAccess::All;
    let restricted: Vec<TableId> =
        locked.iter().filter(|table| table.locks.iter().any(restricts)).map(|table| table.id).collect();
    let timeout = Duration::from_millis(ctx.settings.table_wait_timeout_ms);
    let waited = tokio::select! {
        waited = catalog.wait_for_version(version, &restricted, timeout, &ctx.eval.stage) => waited,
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
    let release = catalog.change(|schema, _| {
        let locked = schema.all_tables().filter(|(_, table)| is_locked_by(table, holder));
        let changes = locked.map(|(database, table)| {
            let table = table.without_locks(|lock| lock.holder == holder);
            CatalogChange::PutTable(database.id, Arc::new(table))
        });
        Ok(changes.collect())
    });
    liveness::unfenced(release).await?;
    Ok(())
}
