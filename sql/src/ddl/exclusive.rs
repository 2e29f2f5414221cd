//! Schema changes under an exclusive metadata lock, such as DROP and TRUNCATE.
//!
//! A transaction must not report a successful commit to a table that no longer exists. The change therefore
//! waits for all users of the table on all servers, and new statements wait for the change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use rutile_catalog::model::{Access, Change, DatabaseId, InfoSchema, TableChange, TableId, TableInfo};
use rutile_catalog::service::{Catalog, Ids};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// Polling interval while waiting for another change to the table.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A table and its database.
pub type Found = (DatabaseId, Arc<TableInfo>);

/// Commits a schema change once no session uses the tables returned by `find`.
///
/// # Errors
///
/// Returns the error of `find` or `decide`, or fails on a metadata lock timeout or cancellation.
pub async fn exclusively(
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<Found>>,
    decide: impl FnMut(&InfoSchema, &mut Ids) -> Result<Vec<Change>>,
) -> Result<()> {
    let own = catalog.new_change(Access::None);
    exclusively_after(*own, ctx, catalog, find, async { Ok(()) }, decide).await
}

/// Like [`exclusively`], but first runs `prepare` while the tables are locked.
///
/// # Errors
///
/// Returns the error of `find`, `prepare` or `decide`, or fails on a metadata lock timeout or cancellation.
pub async fn exclusively_after(
    own: TableChange,
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<Found>>,
    first: impl Future<Output = Result<()>>,
    decide: impl FnMut(&InfoSchema, &mut Ids) -> Result<Vec<Change>>,
) -> Result<()> {
    let timeout = Duration::from_millis(ctx.settings.table_wait_timeout_ms);
    let closed = close(own, ctx, catalog, find).await?;
    let changed = async {
        if !closed.is_empty() {
            tokio::select! {
                waited = catalog.wait_for_users(&closed, timeout, &ctx.eval.stage) => waited?,
                () = ctx.cancel.cancelled() => return Err(Error::QueryInterrupted),
            }
        }
        first.await?;
        catalog.change(decide).await
    };
    match changed.await {
        Ok(_) => Ok(()),
        Err(error) => {
            catalog.reopen(own).await?;
            Err(error)
        }
    }
}

/// Runs `change`, retrying at each new schema version while another change or lock holds one of its tables.
///
/// # Errors
///
/// Returns the error of `change`, `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn when_free<T, F: Future<Output = Result<T>>>(
    ctx: &StatementContext,
    catalog: &Catalog,
    change: impl FnMut() -> F,
) -> Result<T> {
    when_free_unless(|| false, ctx, catalog, change).await
}

/// Like [`retry_while_busy`], but retries immediately once `is_cancelled` returns true. `change` must then
/// fail.
///
/// # Errors
///
/// Returns the error of `change`, `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn when_free_unless<T, F: Future<Output = Result<T>>>(
    is_unwanted: impl Fn() -> bool,
    ctx: &StatementContext,
    catalog: &Catalog,
    mut change: impl FnMut() -> F,
) -> Result<T> {
    let begun = Instant::now();
    let timeout = Duration::from_millis(ctx.settings.table_wait_timeout_ms);
    let mut stage = None;
    loop {
        let version = catalog.snapshot().version();
        match change().await {
            Err(Error::TableChanging) => {}
            result => return result,
        }
        stage.get_or_insert_with(|| ctx.eval.stage.enter("Waiting for table metadata lock"));
        while catalog.snapshot().version() == version && !is_unwanted() {
            ctx.check_cancelled()?;
            if begun.elapsed() > timeout {
                return Err(Error::TableChanging);
            }
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }
}

/// Blocks new statements from accessing the tables, after waiting for any other change to them. Returns their
/// IDs.
///
/// # Errors
///
/// Returns the error of `find`, `TableChanging` after `lock_wait_timeout`, or `QueryInterrupted`.
pub async fn close(
    own: TableChange,
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<Found>>,
) -> Result<Vec<TableId>> {
    let closed = Mutex::new(Vec::new());
    when_free(ctx, catalog, || {
        catalog.change(|schema, _| {
            let mut ids = Vec::new();
            let mut changes = Vec::new();
            for (database, table) in find(schema)? {
                if table.change.is_some() || table.is_locked_by_others(ctx.locks) {
                    return Err(Error::TableChanging);
                }
                ids.push(table.id);
                let table = TableInfo { change: Some(own), ..TableInfo::clone(&table) };
                changes.push(Change::PutTable(database, Arc::new(table)));
            }
            *closed.lock() = ids;
            Ok(changes)
        })
    })
    .await?;
    Ok(closed.into_inner())
}
