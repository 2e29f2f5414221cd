//! Publishing a bulk load: a staging table is filled under a new ID and then atomically replaces the original
//! table.
//!
//! Until then, the staging data is registered as garbage, because the loader may fail or crash at any time.
//! GC does not delete it while a snapshot older than the registration is held.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::{ScanOptions, Snapshot};

use crate::context::StatementContext;
use rutile_catalog::Catalog;
use rutile_catalog::identity::{OldTable, Replacement, UsedValues};
use rutile_cluster::metadata_lock::{LockOwner, LockSet, LockWait, Precedence};
use rutile_error::{Error, Result};
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{CatalogChange, DatabaseInfo, InfoSchema, LoggedStatement, TableInfo};
use rutile_schema::table::row;

/// Time for which one request for the exclusive lock holds up other statements. It is below the smallest
/// `lock_wait_timeout`, so none of them times out.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(600);
/// Time for which other statements run freely before the next request.
const LOCK_PAUSE: Duration = Duration::from_millis(400);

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
/// Returns `QueryInterrupted` if cancelled, `LockLost` or `SchemaChanged` if the exclusive lock was lost, or
/// an error of [`end_transaction`].
pub async fn replace(
    table: &TableInfo,
    staging: &TableInfo,
    timeout: Duration,
    locks: &Arc<LockOwner>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<bool> {
    let Some(lock) = lock_exclusively(table, timeout, locks, ctx, catalog).await? else { return Ok(false) };
    if !is_empty(table, &ctx.client.snapshot(ctx.client.timestamp().await?)).await? {
        return Ok(false);
    }
    let used = UsedValues::of(&[table], catalog).await?;
    end_transaction(ctx).await?;
    let change = catalog.change(|schema, _| {
        let database = database_if_unchanged(table, schema).ok_or(Error::SchemaChanged)?;
        let new = TableInfo { original_id: table.original_id.or(Some(table.id)), ..staging.clone() };
        let replacement = Replacement {
            old: table.id,
            old_table: OldTable::Forgotten,
            database: database.id,
            new,
            used: &used,
        };
        let mut changes = replacement.changes(lock.owner(), schema)?;
        changes.extend(table.physical_ids().into_iter().map(CatalogChange::DropData));
        changes.extend(staging.physical_ids().into_iter().map(CatalogChange::KeepData));
        // The binary log has not seen the ingested rows. The catalog drops this request if the log is off.
        if ctx.settings.log_bin && !staging.is_unpublished {
            let rows = LoggedStatement { contents: vec![staging.id], ..LoggedStatement::default() };
            changes.push(CatalogChange::Log(Box::new(rows)));
        }
        Ok(changes)
    });
    change.await?;
    Ok(true)
}

/// Returns the database of a table, if `schema` still has this version of the table.
fn database_if_unchanged<'a>(table: &TableInfo, schema: &'a InfoSchema) -> Option<&'a DatabaseInfo> {
    let (database, current) = schema.table_by_id(table.id)?;
    (current.version == table.version).then_some(&**database)
}

/// Takes the table's exclusive lock with short requests that make no other statement fail. Returns `None` if
/// the table changes, or stays in use for longer than `timeout`.
async fn lock_exclusively(
    table: &TableInfo,
    timeout: Duration,
    locks: &Arc<LockOwner>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<Option<LockSet>> {
    let deadline = Instant::now() + timeout;
    loop {
        let schema = catalog.snapshot();
        let Some(database) = database_if_unchanged(table, &schema) else { return Ok(None) };
        let request =
            LockRequest::table(schema.name_case(), &database.name, &table.name, LockMode::Exclusive);
        let wait = LockWait { timeout: LOCK_WAIT_MAX, precedence: Precedence::Lowest, ..ctx.lock_wait() };
        let lock = locks.new_set();
        match lock.acquire(&[request], wait).await {
            Ok(()) => return Ok(database_if_unchanged(table, &catalog.snapshot()).map(|_| lock)),
            Err(Error::LockWaitTimeout) if Instant::now() < deadline => drop(lock),
            Err(Error::LockWaitTimeout | Error::Deadlock) => return Ok(None),
            Err(error) => return Err(error),
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
}

/// Validates and releases the statement's locks on the source of its rows and on their parents. No session
/// can use the loaded table at this point, so the release is not noticeable before the rows are visible.
///
/// # Errors
///
/// Returns `LockLost` if a store has lost a lock, or a storage error.
pub async fn end_transaction(ctx: &StatementContext) -> Result<()> {
    ctx.environment.permit_effects().await?;
    if let Some(txn) = ctx.txn.active_transaction() {
        Box::pin(txn.commit()).await?;
    }
    Ok(())
}
