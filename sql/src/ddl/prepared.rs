//! Makes changes that affect only metadata wait for prepared XA transactions. Such changes do not wait for open
//! transactions, but a prepared one may have to be examined and finished by hand, under the names that it used.

use std::time::{Duration, Instant};

use rutile_catalog::meta::prepared;
use rutile_catalog::model::TableId;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_parser::ast::ObjectName;
use rutile_planner::context::StatementContext;

use super::database_name;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for the prepared transactions that use the named tables now. Later ones are ignored, so that a stream of
/// them cannot starve the statement.
///
/// # Errors
///
/// Fails with `LockWaitTimeout` after `lock_wait_timeout`, on cancellation, or if the catalog cannot be read.
pub async fn wait_for_users(names: &[&ObjectName], ctx: &StatementContext, catalog: &Catalog) -> Result<()> {
    let id = |name: &&ObjectName| Some(ctx.schema.table(&database_name(name, ctx).ok()?, &name.name)?.id);
    let tables: Vec<TableId> = names.iter().filter_map(id).collect();
    let (started, now) = (Instant::now(), catalog.client().timestamp().await?);
    let mut stage = None;
    loop {
        let branches = prepared::branches(catalog.client()).await?;
        if !branches.iter().any(|branch| branch.id < now.0 && branch.uses_older(&tables, i64::MAX)) {
            return Ok(());
        }
        if started.elapsed() >= Duration::from_millis(ctx.settings.table_wait_timeout_ms) {
            return Err(Error::LockWaitTimeout);
        }
        ctx.check_cancelled()?;
        stage.get_or_insert_with(|| ctx.eval.stage.enter("waiting for a prepared XA transaction"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
