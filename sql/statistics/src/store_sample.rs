//! Sampling of a large table by the stores, which read only a part of it (the `SampleRows` request).
//!
//! A first pass estimates the table's size from a few cells of neighboring rows. That gives the rates of the
//! second pass, which returns the rows. The work of both is bounded, however large the table is.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::try_join_all;
use rutile_client::{Client, KvPair};
use rutile_error::Result;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::SampleRowsRequest;
use rutile_schema::statistics::model::SAMPLE_ROWS_MAX;

/// Number of regions that are sampled. A partitioned table can have one more for each partition.
const REGIONS_MAX: usize = 256;
/// Number of cells that the first pass reads.
const FIRST_PASS_CELLS: usize = 256;
/// The rows and the stored bytes that the second pass aims to read. A table of up to twice that size is read
/// completely.
const SCAN_ROWS_MAX: f64 = 1e6;
const SCAN_BYTES_MAX: f64 = 128.0 * 1024.0 * 1024.0;
const RESPONSE_BYTES_MAX: u64 = 2 << 20;
const CONCURRENT_REQUESTS: usize = 4;

/// The keys of a table in one region.
#[derive(Clone)]
struct ChosenRange {
    keys: KeyRange,
    /// Number of regions that this region stands for.
    scale: f64,
}

/// The estimates of one pass for the whole table.
#[derive(Default)]
pub(super) struct Estimate {
    pub rows: f64,
    /// Number of rows that the stores have read. It equals `rows` if the row count is exact.
    pub scanned_rows: f64,
    scanned_bytes: f64,
    stored_bytes: f64,
    /// The first keys of the cells that have sampled rows, in any order.
    pub cell_starts: Vec<Bytes>,
}

/// The parameters of a pass, for the whole table. See `SampleRowsRequest`.
#[derive(Clone, Copy)]
struct Rates {
    cell_rate: f64,
    row_rate: f64,
    cells_min: u32,
}

/// Chooses evenly spaced ranges from the regions of each partition.
fn choose_ranges(partitions: &[Vec<KeyRange>]) -> Vec<ChosenRange> {
    let total: usize = partitions.iter().map(Vec::len).sum();
    let mut chosen = Vec::new();
    for ranges in partitions {
        let count = (REGIONS_MAX * ranges.len()).div_ceil(total.max(REGIONS_MAX));
        for position in 0..count {
            let keys = ranges[(2 * position + 1) * ranges.len() / (2 * count)].clone();
            chosen.push(ChosenRange { keys, scale: ranges.len() as f64 / count as f64 });
        }
    }
    chosen
}

/// Returns the rates that give a sample of at most about `bytes_max`.
fn rates_for(table: &Estimate, bytes_max: usize) -> Rates {
    let rows = table.rows.max(1.0);
    let cell_rate = (SCAN_ROWS_MAX / rows).min(SCAN_BYTES_MAX / table.stored_bytes.max(1.0)).min(1.0);
    let row_bytes = table.scanned_bytes / table.scanned_rows.max(1.0) + size_of::<KvPair>() as f64;
    let wanted = (SAMPLE_ROWS_MAX as f64).min(bytes_max as f64 / row_bytes);
    // A row cannot be more likely than its cell, and small cells have half the nominal rate.
    let row_rate = (wanted / rows).min(if cell_rate < 0.5 { cell_rate / 2.0 } else { 1.0 });
    Rates { cell_rate, row_rate, cells_min: 1 }
}

/// Passes a sample of about `bytes_max` at most to `offer`. `partitions` has the region ranges of each
/// partition.
pub(super) async fn read(
    client: &Client,
    partitions: &[Vec<KeyRange>],
    bytes_max: usize,
    is_automatic: bool,
    mut offer: impl FnMut(&KvPair),
) -> Result<Estimate> {
    let ranges = choose_ranges(partitions);
    let cells_min = (FIRST_PASS_CELLS / ranges.len().max(1)).max(2) as u32;
    let first_rates = Rates { cell_rate: 0.0, row_rate: 0.0, cells_min };
    let first = pass(client, &ranges, first_rates, is_automatic, &mut offer).await?;
    pass(client, &ranges, rates_for(&first, bytes_max), is_automatic, &mut offer).await
}

async fn pass(
    client: &Client,
    ranges: &[ChosenRange],
    rates: Rates,
    is_automatic: bool,
    offer: &mut impl FnMut(&KvPair),
) -> Result<Estimate> {
    let mut estimate = Estimate::default();
    let mut seed = 0;
    let mut unread: VecDeque<ChosenRange> = ranges.iter().cloned().collect();
    while !unread.is_empty() {
        let batch: Vec<ChosenRange> = unread.drain(..unread.len().min(CONCURRENT_REQUESTS)).collect();
        let snapshot = client.snapshot(client.timestamp().await?);
        let snapshot = if is_automatic { snapshot.in_background() } else { snapshot };
        let mut requests = Vec::new();
        for ChosenRange { keys, scale } in &batch {
            seed += 1;
            requests.push(snapshot.sample_rows(SampleRowsRequest {
                start_key: keys.start.clone(),
                end_key: keys.end.clone(),
                cell_rate: (rates.cell_rate * scale).min(1.0),
                row_rate: (rates.row_rate * scale).min(1.0),
                cells_min: rates.cells_min,
                seed,
                max_bytes: RESPONSE_BYTES_MAX,
                ..SampleRowsRequest::default()
            }));
        }
        let responses = try_join_all(requests).await?;
        for (ChosenRange { keys, scale }, response) in batch.into_iter().zip(responses) {
            estimate.rows += response.rows * scale;
            estimate.stored_bytes += response.stored_bytes as f64 * scale;
            estimate.scanned_rows += response.scanned_rows as f64;
            estimate.scanned_bytes += response.scanned_bytes as f64;
            estimate.cell_starts.extend(response.cell_starts.iter().map(|key| Bytes::copy_from_slice(key)));
            for pair in response.pairs {
                offer(&KvPair { key: pair.key, value: pair.value });
            }
            // The response was full, or the region has split.
            if response.end_key < keys.end {
                let rest = KeyRange::new(Bytes::copy_from_slice(&response.end_key), keys.end);
                unread.push_back(ChosenRange { keys: rest, scale });
            }
        }
    }
    Ok(estimate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_ranges_are_few_and_stand_for_all() {
        for sizes in [vec![1_u32], vec![256], vec![257], vec![100_000], vec![1, 5000, 3]] {
            let ranges =
                |size: &u32| (0..*size).map(|number| KeyRange::point(&number.to_be_bytes())).collect();
            let partitions: Vec<Vec<KeyRange>> = sizes.iter().map(ranges).collect();
            let chosen = choose_ranges(&partitions);
            let total = f64::from(sizes.iter().sum::<u32>());
            assert!(chosen.len() < REGIONS_MAX + sizes.len(), "{sizes:?}");
            assert!((chosen.iter().map(|range| range.scale).sum::<f64>() - total).abs() < 1e-3, "{sizes:?}");
        }
    }

    #[test]
    fn work_does_not_grow_with_the_table() {
        for rows in [3e5, 5e6, 1e10] {
            let stored_bytes = rows * 100.0;
            let table = Estimate {
                rows,
                stored_bytes,
                scanned_rows: 1.0,
                scanned_bytes: 200.0,
                ..Estimate::default()
            };
            let rates = rates_for(&table, 128 << 20);
            assert!(rates.cell_rate * rows <= SCAN_ROWS_MAX + 1.0, "{rows} rows");
            assert_eq!((rates.row_rate * rows).round(), SAMPLE_ROWS_MAX as f64);
        }
    }
}
