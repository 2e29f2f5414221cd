//! Publishing a bulk load: a staging table is filled under a new ID and then atomically replaces the original
//! table.
//!
//! Until then, the staging data is registered as garbage, because the loader may fail or crash at any time.
//! GC does not delete it while a snapshot older than the registration is held.

use std::sync::Arc;
use std::time::Duration;

use rutile_client::ScanOptions;

use rutile_catalog::Catalog;
use rutile_catalog::model::{Access, Change, TableChange, TableInfo};
use rutile_catalog::table::{auto_id, row};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// Creates a staging table: a copy of the definition with new, unpublished IDs.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed.
pub async fn aside(table: &TableInfo, catalog: &Catalog) -> Result<TableInfo> {
    let mut aside = table.clone();
    catalog
        .change(|_, ids| {
            aside.renumber(ids.take(&aside));
            Ok(aside.physical_ids().into_iter().map(Change::DropData).collect())
        })
        .await?;
    Ok(aside)
}

/// Returns whether a table has no committed rows.
///
/// # Errors
///
/// Fails if a timestamp or scan request fails.
pub async fn is_empty(table: &TableInfo, ctx: &StatementContext) -> Result<bool> {
    let now = ctx.client.snapshot(ctx.client.timestamp().await?);
    for id in table.physical_ids() {
        let options = ScanOptions { limit: Some(1), key_only: true, ..ScanOptions::default() };
        if !now.scan(row::row_range(id), options).collect().await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replaces a table that the statement found empty with `staging`. Returns `false` if the table has been
/// altered, has rows by now, or stays in use for longer than `timeout`.
///
/// # Errors
///
/// Returns `QueryInterrupted` if cancelled, `SchemaChanged` if the exclusive access was lost, or a storage
/// error.
pub async fn replace(
    table: &Arc<TableInfo>,
    full: &TableInfo,
    patience: Duration,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<bool> {
    let own = catalog.new_change(Access::None);
    if !close(table, *own, catalog).await? {
        return Ok(false);
    }
    let replaced = replace_closed(table, full, *own, patience, ctx, catalog).await;
    if !matches!(replaced, Ok(true)) {
        // The table is unchanged. Reacquire its metadata lock before other sessions can alter it.
        if let Some(used) = ctx.used.get() {
            used.touch([table]);
        }
        catalog.reopen(*own).await?;
    }
    replaced
}

async fn close(table: &TableInfo, own: TableChange, catalog: &Catalog) -> Result<bool> {
    let mut is_closed = false;
    catalog
        .change(|schema, _| {
            is_closed = false;
            let Some((database, present)) = schema.table_by_id(table.id) else { return Ok(Vec::new()) };
            if present.version != table.version || present.change.is_some() || !present.locks.is_empty() {
                return Ok(Vec::new());
            }
            is_closed = true;
            let closed = TableInfo { change: Some(own), ..TableInfo::clone(present) };
            Ok(vec![Change::PutTable(database.id, Arc::new(closed))])
        })
        .await?;
    Ok(is_closed)
}

async fn replace_closed(
    table: &TableInfo,
    full: &TableInfo,
    own: TableChange,
    patience: Duration,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<bool> {
    if let Some(used) = ctx.used.get() {
        used.leave(table.id);
    }
    let tables = [table.id];
    let waited = tokio::select! {
        waited = catalog.wait_for_users(&tables, patience, &ctx.eval.stage) => waited,
        () = ctx.cancel.cancelled() => return Err(Error::QueryInterrupted),
    };
    match waited {
        Err(Error::LockWaitTimeout) => return Ok(false),
        waited => waited?,
    }
    if !is_empty(table, ctx).await? {
        return Ok(false);
    }
    go_on_numbering(table, full, ctx).await?;
    catalog
        .change(|schema, _| {
            let (database, present) = schema.table_by_id(table.id).ok_or(Error::SchemaChanged)?;
            if !present.change.is_some_and(|change| change.is(own)) {
                return Err(Error::SchemaChanged);
            }
            let mut changes = vec![Change::ForgetTable(database.id, table.id)];
            changes.extend(table.physical_ids().into_iter().map(Change::DropData));
            changes.extend(full.physical_ids().into_iter().map(Change::KeepData));
            let full = TableInfo { change: None, ..full.clone() };
            changes.push(Change::PutTable(database.id, Arc::new(full)));
            Ok(changes)
        })
        .await?;
    Ok(true)
}

/// Carries the AUTO_INCREMENT and row ID counters over to the staging table, so that values in use are not
/// allocated again.
async fn go_on_numbering(table: &TableInfo, full: &TableInfo, ctx: &StatementContext) -> Result<()> {
    let next = auto_id::peek(&ctx.client, table).await?;
    if table.auto_column().is_some() && next > 1 {
        auto_id::rebase(&ctx.client, full.id, next - 1).await?;
    }
    let last = auto_id::last_row_id(&ctx.client, table.id).await?;
    if last > 0 {
        auto_id::begin_row_ids_above(&ctx.client, full.id, last).await?;
    }
    Ok(())
}
