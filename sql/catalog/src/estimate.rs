//! Approximate row counts and row sizes for `information_schema.TABLES`.

use rutile_client::{Client, ScanOptions, Snapshot};
use rutile_proto::key::KeyRange;

use rutile_error::Result;
use rutile_schema::model::{HandleKind, TableInfo};
use rutile_schema::table::{index, row};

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

/// The required detail of a table's size. Each level includes the levels before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Rows,
    DataBytes,
    IndexBytes,
}

/// Estimates the number of rows in a table, summed over its partitions, and the size of a row. The size is
/// that of the first rows and index entries of the first partition that has any, or 0 if `detail` does not
/// include it.
///
/// # Errors
///
/// Fails if a scan or region lookup request fails.
pub async fn size(
    client: &Client,
    snapshot: &Snapshot,
    table: &TableInfo,
    detail: Detail,
) -> Result<(u64, RowSize)> {
    let mut rows = 0;
    let mut size = None;
    let physical_tables: Vec<&TableInfo> = table.physical_tables().collect();
    for table in physical_tables {
        if detail == Detail::Rows || size.is_some() {
            rows += physical_table_rows(client, snapshot, table).await?;
            continue;
        }
        let (sampled, data_bytes) = sample_sizes(snapshot, row::row_range(table.id)).await?;
        if sampled == 0 {
            continue;
        }
        rows += if sampled < SIZE_SAMPLE_ROWS {
            sampled as u64
        } else {
            physical_table_rows(client, snapshot, table).await?
        };
        let mut scans = Vec::new();
        for index in &table.indexes {
            if detail == Detail::IndexBytes && index.state.is_public() && !table.is_clustered(index) {
                scans.push(sample_sizes(snapshot, index::index_range(table, index)));
            }
        }
        let samples = futures::future::try_join_all(scans).await?;
        size = Some(RowSize { data_bytes, index_bytes: samples.iter().map(|(_, bytes)| *bytes).sum() });
    }
    Ok((rows, size.unwrap_or_default()))
}

/// Reads the first pairs of a range, and returns their number and average size.
async fn sample_sizes(snapshot: &Snapshot, range: KeyRange) -> Result<(usize, f64)> {
    let options = ScanOptions { limit: Some(SIZE_SAMPLE_ROWS), ..ScanOptions::default() };
    let mut scanner = snapshot.scan(range, options);
    let mut count = 0usize;
    let mut bytes = 0usize;
    while let Some(page) = scanner.next_page().await? {
        count += page.len();
        bytes += page.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
    }
    Ok((count, bytes as f64 / count.max(1) as f64))
}

/// Counts the rows of a small table exactly. For a larger table, extrapolates the density of the first
/// handles up to the last handle, or uses the region count if handles are not integers.
async fn physical_table_rows(client: &Client, snapshot: &Snapshot, table: &TableInfo) -> Result<u64> {
    let range = row::row_range(table.id);
    let options = |limit, reverse| ScanOptions {
        limit: Some(limit),
        reverse,
        key_only: true,
        ..ScanOptions::default()
    };
    let sample = snapshot.scan(range.clone(), options(SAMPLE_ROWS, false)).collect().await?;
    let Some(first) = sample.first() else { return Ok(0) };
    let Some(last) = sample.last() else { return Ok(0) };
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
    let low = number(&first.key)?;
    let high = number(&last.key)?;
    let top = number(&end.key)?;
    let estimate = (top - low + 1) * SAMPLE_ROWS as i128 / (high - low + 1).max(1);
    Ok(u64::try_from(estimate).unwrap_or(u64::MAX))
}

async fn estimate_from_regions(client: &Client, range: &KeyRange) -> Result<u64> {
    let regions = client.regions(range).await?.len() as u64;
    Ok(regions.max(1) * SAMPLE_ROWS as u64)
}
