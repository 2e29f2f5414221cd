//! Validates existing rows against foreign keys that are being added. All writers already enforce the keys.

use rutile_client::{ScanOptions, Snapshot};
use rutile_proto::key::KeyRange;

use crate::job_context::progress::ProgressTracker;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_schema::model::{InfoSchema, TableId, TableInfo};
use rutile_schema::table::foreign_key::{Parent, ParentKey, missing_parent_error};
use rutile_schema::table::{Row, row};

/// Checks that every row has its parents, and returns the number of rows.
///
/// # Errors
///
/// Returns `NoReferencedRow` (1452) for a row without a parent. Also fails on cancellation or a storage
/// error.
pub async fn validate_foreign_keys(
    table: TableId,
    schema: &InfoSchema,
    progress: &ProgressTracker,
    ctx: &StatementContext,
) -> Result<u64> {
    let (database, table) = schema.table_by_id(table).ok_or(Error::SchemaChanged)?;
    let new = table.foreign_keys.iter().filter(|key| !key.state.is_public());
    let keys: Vec<ParentKey<'_>> = new.map(|key| ParentKey::new(table, key, schema)).collect();
    check_rows(&database.name, table, &keys, ctx, |rows| progress.add_rows(rows)).await
}

/// Checks the rows of a table against `keys`, reports the rows of each page to `on_rows`, and returns their
/// total.
///
/// # Errors
///
/// Fails as [`validate_foreign_keys`] does.
pub async fn check_rows(
    database: &str,
    table: &TableInfo,
    keys: &[ParentKey<'_>],
    ctx: &StatementContext,
    on_rows: impl Fn(u64),
) -> Result<u64> {
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    let mut scanner = snapshot.scan(row::row_range(table.id), ScanOptions::default());
    let mut count = 0;
    while let Some(page) = scanner.next_page().await? {
        ctx.check_cancelled()?;
        let mut rows = Vec::with_capacity(page.len());
        for pair in &page {
            let handle = row::handle_of_row_key(table, &pair.key)?;
            rows.push(row::decode_row(&ctx.eval, table, &handle, &pair.value)?);
        }
        for key in keys {
            if !have_parents(&rows, key, &snapshot, ctx).await? {
                return Err(missing_parent_error(database, table, key.key));
            }
        }
        count += page.len() as u64;
        on_rows(page.len() as u64);
    }
    Ok(count)
}

async fn have_parents(
    rows: &[Row],
    key: &ParentKey<'_>,
    snapshot: &Snapshot,
    ctx: &StatementContext,
) -> Result<bool> {
    let mut parent_keys = Vec::new();
    let mut ranges = Vec::new();
    for row in rows {
        match key.parent_of(&ctx.eval, row)? {
            Parent::None => {}
            Parent::Missing => return Ok(false),
            Parent::Key(key) => parent_keys.push(key),
            Parent::Range(range) => ranges.push(range),
            Parent::Candidates(range) => {
                if !has_parent_among(row, key, range, snapshot, ctx).await? {
                    return Ok(false);
                }
            }
        }
    }
    ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    ranges.dedup();
    for range in ranges {
        let options = ScanOptions { limit: Some(1), key_only: true, ..ScanOptions::default() };
        if snapshot.scan(range, options).next_page().await?.is_none_or(|page| page.is_empty()) {
            return Ok(false);
        }
    }
    parent_keys.sort_unstable();
    parent_keys.dedup();
    let count = parent_keys.len();
    Ok(snapshot.batch_get(parent_keys).await?.len() == count)
}

/// Returns whether one of the candidates in `range` is the parent of a row.
async fn has_parent_among(
    row: &Row,
    key: &ParentKey<'_>,
    range: KeyRange,
    snapshot: &Snapshot,
    ctx: &StatementContext,
) -> Result<bool> {
    let mut scanner = snapshot.scan(range, ScanOptions::default());
    while let Some(page) = scanner.next_page().await? {
        ctx.check_cancelled()?;
        for pair in &page {
            let row_key = key.candidate_key(&pair.key, &pair.value)?;
            if let Some(value) = snapshot.get(&row_key).await?
                && key.is_parent(&ctx.eval, row, &row_key, &value)?
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
