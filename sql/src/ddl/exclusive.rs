//! Changes that end a table: DROP and TRUNCATE.
//!
//! What a transaction has written to the table, and reports as committed, must not be gone: the change waits for everybody who
//! uses the table, in every server, and whoever comes meanwhile waits for the change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use rutile_catalog::model::{Access, Change, DatabaseId, InfoSchema, TableChange, TableId, TableInfo};
use rutile_catalog::service::{Catalog, Ids};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// How often a change looks whether the one before it is through.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A table and its database.
pub type Found = (DatabaseId, Arc<TableInfo>);

/// Changes the schema once nobody uses the tables that `find` gives.
pub async fn exclusively(
    ctx: &StatementContext,
    catalog: &Catalog,
    find: impl Fn(&InfoSchema) -> Result<Vec<Found>>,
    decide: impl FnMut(&InfoSchema, &mut Ids) -> Result<Vec<Change>>,
) -> Result<()> {
    let own = catalog.new_change(Access::None);
    exclusively_after(*own, ctx, catalog, find, async { Ok(()) }, decide).await
}

/// The same after something that needs the tables at rest.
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

/// Tries a change again, with each new version of the schema, as long as others have one of its tables.
pub async fn when_free<T, F: Future<Output = Result<T>>>(
    ctx: &StatementContext,
    catalog: &Catalog,
    change: impl FnMut() -> F,
) -> Result<T> {
    when_free_unless(|| false, ctx, catalog, change).await
}

/// The same; it is tried once more when `is_unwanted` says so, and is to refuse then.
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

/// Keeps new statements away from the tables, as soon as no other change of them is going on.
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
