//! Publishing a bulk load: a staging table is filled under a new ID and then atomically replaces the original
//! table.
//!
//! Until then, the staging data is registered as garbage, because the loader may fail or crash at any time.
//! GC does not delete it while a snapshot older than the registration is held.

use std::sync::Arc;
use std::time::Duration;

use rutile_client::{ScanOptions, Snapshot};

use crate::context::StatementContext;
use rutile_catalog::model::{CatalogChange, LoggedStatement, TableAccess, TableChange, TableInfo};
use rutile_catalog::table::row;
use rutile_catalog::{Catalog, auto_id};
use rutile_error::{Error, Result};

/// Creates a staging table: a copy of the definition with new, unpublished IDs.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed.
pub async fn create_staging_table(table: &TableInfo, catalog: &Catalog) -> Result<TableInfo> {
    let mut staging = table.clone();
    catalog
        .change(|_, ids| {
            staging.renumber(ids.allocate_for(&staging));
            Ok(staging.physical_ids().into_iter().map(CatalogChange::DropData).collect())
        })
        .await?;
    Ok(staging)
}

/// Returns whether a table has no rows in a snapshot.
///
/// # Errors
///
/// Fails if a scan request fails.
pub async fn is_empty(table: &TableInfo, snapshot: &Snapshot) -> Result<bool> {
    for id in table.physical_ids() {
        let options = ScanOptions { limit: Some(1), key_only: true, ..ScanOptions::default() };
        if !snapshot.scan(row::row_range(id), options).collect().await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether the statement checks foreign keys of the table.
pub(super) fn has_parents(table: &TableInfo, ctx: &StatementContext) -> bool {
    ctx.settings.foreign_key_checks && !table.foreign_keys.is_empty()
}

/// Replaces a table that the statement found empty with `staging`. Returns `false` if the table has been
/// altered, has rows by now, or stays in use for longer than `timeout`.
///
/// # Errors
///
/// Returns `QueryInterrupted` if cancelled, `SchemaChanged` if the exclusive access was lost, or an error of
/// [`end_transaction`].
pub async fn replace(
    table: &Arc<TableInfo>,
    staging: &TableInfo,
    timeout: Duration,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<bool> {
    let table_change = catalog.new_change(TableAccess::None);
    if !block_access(table, *table_change, catalog).await? {
        return Ok(false);
    }
    let replaced = replace_blocked(table, staging, *table_change, timeout, ctx, catalog).await;
    if !matches!(replaced, Ok(true)) {
        // The table is unchanged. Hold its definition again before other sessions can alter it.
        if let Some(locks) = ctx.definitions.get() {
            locks.touch([(table, true)]);
        }
        catalog.unblock_tables(*table_change).await?;
    }
    replaced
}

async fn block_access(table: &TableInfo, table_change: TableChange, catalog: &Catalog) -> Result<bool> {
    let mut is_blocked = false;
    catalog
        .change(|schema, _| {
            is_blocked = false;
            let Some((database, current)) = schema.table_by_id(table.id) else { return Ok(Vec::new()) };
            if current.version != table.version || current.change.is_some() {
                return Ok(Vec::new());
            }
            is_blocked = true;
            let blocked = TableInfo { change: Some(table_change), ..TableInfo::clone(current) };
            Ok(vec![CatalogChange::PutTable(database.id, Arc::new(blocked))])
        })
        .await?;
    Ok(is_blocked)
}

async fn replace_blocked(
    table: &TableInfo,
    staging: &TableInfo,
    table_change: TableChange,
    timeout: Duration,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<bool> {
    if let Some(locks) = ctx.definitions.get() {
        locks.release(table.id);
    }
    let tables = [table.id];
    let waited = tokio::select! {
        waited = catalog.wait_for_older_users(&tables, timeout, &ctx.eval.stage) => waited,
        () = ctx.cancel.cancelled() => return Err(Error::QueryInterrupted),
    };
    match waited {
        Err(Error::LockWaitTimeout) => return Ok(false),
        waited => waited?,
    }
    if !is_empty(table, &ctx.client.snapshot(ctx.client.timestamp().await?)).await? {
        return Ok(false);
    }
    rebase_auto_ids(table, staging, ctx).await?;
    end_transaction(ctx).await?;
    catalog
        .change(|schema, _| {
            let (database, current) = schema.table_by_id(table.id).ok_or(Error::SchemaChanged)?;
            if !current.change.is_some_and(|change| change.is_same_change(table_change)) {
                return Err(Error::SchemaChanged);
            }
            let mut changes = vec![CatalogChange::DetachTable(database.id, table.id)];
            changes.extend(table.physical_ids().into_iter().map(CatalogChange::DropData));
            changes.extend(staging.physical_ids().into_iter().map(CatalogChange::KeepData));
            // The binary log has not seen the ingested rows. The catalog drops this request if the log is off.
            if ctx.settings.log_bin {
                let rows = LoggedStatement { contents: vec![staging.id], ..LoggedStatement::default() };
                changes.push(CatalogChange::Log(Box::new(rows)));
            }
            let original_id = table.original_id.or(Some(table.id));
            let staging = TableInfo { change: None, original_id, ..staging.clone() };
            changes.push(CatalogChange::PutTable(database.id, Arc::new(staging)));
            Ok(changes)
        })
        .await?;
    Ok(true)
}

/// Validates and releases the statement's locks on the source of its rows and on their parents. No session can use
/// the loaded table at this point, so the release is not noticeable before the rows are visible.
///
/// # Errors
///
/// Returns `LockLost` if a store has lost a lock, or a storage error.
pub async fn end_transaction(ctx: &StatementContext) -> Result<()> {
    if let Some(txn) = ctx.txn.active_transaction() {
        Box::pin(txn.commit()).await?;
    }
    Ok(())
}

/// Carries the AUTO_INCREMENT and row ID counters over to the staging table, so that values in use are not
/// allocated again.
async fn rebase_auto_ids(table: &TableInfo, staging: &TableInfo, ctx: &StatementContext) -> Result<()> {
    let next = auto_id::next_unused(ctx.server_catalog()?, table).await?;
    if table.auto_column().is_some() && next > 1 {
        auto_id::rebase(ctx.server_catalog()?, None, staging, next - 1).await?;
    }
    let last = auto_id::last_row_id(&ctx.client, table.id).await?;
    if last > 0 {
        auto_id::rebase_row_id(&ctx.client, staging.id, last).await?;
    }
    Ok(())
}
