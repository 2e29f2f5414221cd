//! `information_schema.RUTILE_TTL_STATUS`: the latest row expiry job of each table that has a TTL.

use rutile_catalog::meta::ttl_jobs;
use rutile_error::Result;
use rutile_schema::model::TableKey;
use rutile_types::Datum;

use super::{Row, opt_string, opt_uint, string, timestamp_from_micros, yes_no};
use crate::context::StatementContext;

/// Returns the rows of `RUTILE_TTL_STATUS`.
///
/// # Errors
///
/// Fails if the records of the jobs cannot be read.
pub async fn status(ctx: &StatementContext) -> Result<Vec<Row>> {
    let jobs = ttl_jobs::load(&ctx.client).await?;
    let access = ctx.environment.security_context();
    let time = |ms: Option<i64>| ms.map_or(Datum::Null, |ms| timestamp_from_micros(ms * 1000));
    let mut rows = Vec::new();
    for (database, table) in ctx.schema.tables_with(TableKey::Expiring) {
        if !access.can_see_table(&database.name, &table.name) {
            continue;
        }
        let job = jobs.get(&table.id);
        rows.push(vec![
            string(&database.name),
            string(&table.name),
            yes_no(table.ttl.as_ref().is_some_and(|ttl| ttl.enabled)),
            time(job.map(|job| job.started_ms)),
            time(job.filter(|job| job.cursor.is_none()).map(|job| job.updated_ms)),
            opt_uint(job.map(|job| job.deleted)),
            opt_uint(job.map(|job| job.skipped)),
            opt_string(job.and_then(|job| job.error.as_deref())),
        ]);
    }
    Ok(rows)
}
