//! Approximate row counts for `information_schema.TABLES.TABLE_ROWS`.

use rutile_client::{Client, KeyRange, ScanOptions};

use super::row;
use crate::model::{HandleKind, TableInfo};
use rutile_error::Result;

/// Number of keys sampled. Counts up to this value are exact.
pub const SAMPLE_ROWS: usize = 1000;

/// Estimates the number of rows in a table, summed over its partitions.
///
/// # Errors
///
/// Fails if a timestamp, scan or region lookup request fails.
pub async fn rows(client: &Client, table: &TableInfo) -> Result<u64> {
    let mut rows = 0;
    for table in table.physical_tables() {
        rows += physical_table_rows(client, table).await?;
    }
    Ok(rows)
}

/// Counts the rows of a small table exactly. For a larger table, extrapolates the density of the first
/// handles up to the last handle, or uses the region count if handles are not integers.
async fn physical_table_rows(client: &Client, table: &TableInfo) -> Result<u64> {
    let range = row::row_range(table.id);
    let snapshot = client.snapshot(client.timestamp().await?);
    let options = |limit, reverse| ScanOptions {
        limit: Some(limit),
        reverse,
        key_only: true,
        ..ScanOptions::default()
    };
    let sample = snapshot.scan(range.clone(), options(SAMPLE_ROWS, false)).collect().await?;
    let (Some(first), Some(last)) = (sample.first(), sample.last()) else { return Ok(0) };
    if sample.len() < SAMPLE_ROWS {
        return Ok(sample.len() as u64);
    }
    let number = |key: &[u8]| -> Result<i128> {
        Ok(row::handle_of_row_key(table, key)?.as_i64().map_or(0, i128::from))
    };
    if table.handle == HandleKind::Common {
        return estimate_from_regions(client, &range).await;
    }
    let end = snapshot.scan(range.clone(), options(1, true)).collect().await?;
    let Some(end) = end.first() else { return Ok(SAMPLE_ROWS as u64) };
    let (low, high, top) = (number(&first.key)?, number(&last.key)?, number(&end.key)?);
    let estimate = (top - low + 1) * SAMPLE_ROWS as i128 / (high - low + 1).max(1);
    Ok(u64::try_from(estimate).unwrap_or(u64::MAX))
}

async fn estimate_from_regions(client: &Client, range: &KeyRange) -> Result<u64> {
    let regions = client.regions(range).await?.len() as u64;
    Ok(regions.max(1) * SAMPLE_ROWS as u64)
}
