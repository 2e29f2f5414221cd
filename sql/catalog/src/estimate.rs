//! Approximate row counts and row sizes for `information_schema.TABLES`.

use rutile_client::{Client, KeyRange, ScanOptions};

use crate::model::{HandleKind, TableInfo};
use crate::table::{index, row};
use rutile_error::Result;

/// Number of keys sampled. Counts up to this value are exact.
pub const SAMPLE_ROWS: usize = 1000;
/// Number of rows, and of entries of each index, whose sizes are averaged.
const SIZE_SAMPLE_ROWS: usize = 32;

/// The average size of the keys and values that are stored for one row, before compression.
#[derive(Debug, Clone, Copy, Default)]
pub struct RowSize {
    pub data_bytes: f64,
    /// The sum over all secondary indexes.
    pub index_bytes: f64,
}

/// Estimates the size of a row from the first rows and index entries of the first partition that has any.
///
/// # Errors
///
/// Fails if a timestamp or scan request fails.
pub async fn row_size(client: &Client, table: &TableInfo) -> Result<RowSize> {
    let snapshot = client.snapshot(client.timestamp().await?);
    for table in table.physical_tables() {
        let mut ranges = vec![row::row_range(table.id)];
        for index in &table.indexes {
            if index.state.is_public() && !table.is_clustered(index) {
                ranges.push(index::index_range(table, index));
            }
        }
        let options = || ScanOptions { limit: Some(SIZE_SAMPLE_ROWS), ..ScanOptions::default() };
        let scans: Vec<_> =
            ranges.into_iter().map(|range| snapshot.scan(range, options()).collect()).collect();
        let samples = futures::future::try_join_all(scans).await?;
        let mut averages = samples.iter().map(|pairs| {
            let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
            bytes as f64 / pairs.len().max(1) as f64
        });
        if let Some(data_bytes) = averages.next().filter(|bytes| *bytes > 0.0) {
            return Ok(RowSize { data_bytes, index_bytes: averages.sum() });
        }
    }
    Ok(RowSize::default())
}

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
