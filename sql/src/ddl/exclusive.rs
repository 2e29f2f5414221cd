//! Schema changes under an exclusive metadata lock, such as DROP and TRUNCATE.
//!
//! A transaction must not report a successful commit to a table that no longer exists. The change therefore
//! waits for all users of the table on all servers, and new statements wait for the change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use rutile_catalog::model::{
    CatalogChange, DatabaseId, InfoSchema, TableAccess, TableChange, TableId, TableInfo,
};
use rutile_catalog::service::{Catalog, IdAllocator};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// Polling interval while waiting for another change to the table.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A table and its database.
pub type ResolvedTable = (DatabaseId, Arc<TableInfo>);

/// Commits a schema change once no session uses the tables returned by `find`.
///
/// # Errors
///
/// Returns the error of `find` or `decide`, or fails on a metadata lock timeout or cancellation. Returns
/// `SchemaOutOfDate` if another server has unblocked the tables, because this server's lease had expired.
pub async fn exclusively(
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<ResolvedTable>>,
    decide: impl FnMut(&InfoSchema, &mut IdAllocator) -> Result<Vec<CatalogChange>>,
) -> Result<()> {
    let guard = catalog.new_change(TableAccess::None);
    exclusively_after(*guard, ctx, catalog, find, async { Ok(()) }, decide).await
}

/// Like [`exclusively`], but first runs `prepare` while the tables are locked.
///
/// # Errors
///
/// Returns the error of `prepare`, or fails as [`exclusively`] does.
pub async fn exclusively_after(
    table_change: TableChange,
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<ResolvedTable>>,
    prepare: impl Future<Output = Result<()>>,
    mut decide: impl FnMut(&InfoSchema, &mut IdAllocator) -> Result<Vec<CatalogChange>>,
) -> Result<()> {
    let timeout = Duration::from_millis(ctx.settings.table_wait_timeout_ms);
    let blocked = block_access(table_change, ctx, catalog, find).await?;
    let changed = async {
        if !blocked.is_empty() {
            tokio::select! {
                waited = catalog.wait_for_older_users(&blocked, timeout, &ctx.eval.stage) => waited?,
                () = ctx.cancel.cancelled() => return Err(Error::QueryInterrupted),
            }
        }
        prepare.await?;
        let commit = catalog.change(|schema, ids| {
            let change_of = |id: &TableId| schema.table_by_id(*id)?.1.change;
            match blocked
                .iter()
                .all(|id| change_of(id).is_some_and(|change| change.is_same_change(table_change)))
            {
                true => decide(schema, ids),
                false => Err(Error::SchemaOutOfDate),
            }
        });
        commit.await
    };
    match changed.await {
        Ok(_) => Ok(()),
        Err(error) => {
            catalog.unblock_tables(table_change).await?;
            Err(error)
        }
    }
}

/// Runs `change`, retrying at each new schema version while another change or lock holds one of its tables.
///
/// # Errors
///
/// Returns the error of `change`, `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn retry_while_busy<T, F: Future<Output = Result<T>>>(
    ctx: &StatementContext,
    catalog: &Catalog,
    change: impl FnMut() -> F,
) -> Result<T> {
    retry_while_busy_unless(|| false, ctx, catalog, change).await
}

/// Like [`retry_while_busy`], but retries immediately once `is_cancelled` returns true. `change` must then
/// fail.
///
/// # Errors
///
/// Returns the error of `change`, `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn retry_while_busy_unless<T, F: Future<Output = Result<T>>>(
    is_cancelled: impl Fn() -> bool,
    ctx: &StatementContext,
    catalog: &Catalog,
    mut change: impl FnMut() -> F,
) -> Result<T> {
    let started_at = Instant::now();
    let timeout = Duration::from_millis(ctx.settings.table_wait_timeout_ms);
    let mut stage = None;
    loop {
        let version = catalog.snapshot().version();
        match change().await {
            Err(Error::TableChanging) => {}
            result => return result,
        }
        stage.get_or_insert_with(|| ctx.eval.stage.enter("Waiting for table metadata lock"));
        while catalog.snapshot().version() == version && !is_cancelled() {
            ctx.check_cancelled()?;
            if started_at.elapsed() > timeout {
                return Err(Error::TableChanging);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Blocks new statements from accessing the tables, after waiting for any other change to them. Returns their
/// IDs.
///
/// # Errors
///
/// Returns the error of `find`, `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn block_access(
    table_change: TableChange,
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<ResolvedTable>>,
) -> Result<Vec<TableId>> {
    let blocked = Mutex::new(Vec::new());
    retry_while_busy(ctx, catalog, || {
        catalog.change(|schema, _| {
            let mut ids = Vec::new();
            let mut changes = Vec::new();
            for (database, table) in find(schema)? {
                if table.change.is_some() || table.is_locked_by_others(ctx.locks) {
                    return Err(Error::TableChanging);
                }
                ids.push(table.id);
                let table = TableInfo { change: Some(table_change), ..TableInfo::clone(&table) };
                changes.push(CatalogChange::PutTable(database, Arc::new(table)));
            }
            *blocked.lock() = ids;
            Ok(changes)
        })
    })
    .await?;
    Ok(blocked.into_inner())
}
