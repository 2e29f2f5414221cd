//! Row sampling for ANALYZE.
//!
//! A table of up to [`ROWS_MAX`] rows is read completely. From a larger table, blocks of adjacent rows are
//! read at evenly spaced points between its first and last key. The key density in each block gives an
//! estimate of the row count.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{Client, KeyRange, KvPair, ScanOptions, Snapshot, Timestamp};
use rutile_expr::{MemoryTracker, Reservation};
use rutile_proto::codec;

use crate::model::{HandleKind, TableInfo};
use crate::table::row;
use rutile_error::Result;

/// Maximum number of rows in a sample. Tables up to this size are read completely.
pub const ROWS_MAX: usize = 100_000;
/// Approximate maximum size of a sample; lower if the memory quota is small.
const BYTES_MAX: usize = 128 << 20;
/// Number of blocks in a sample.
const BLOCKS: usize = 250;
/// Number of blocks read concurrently.
const READ_CONCURRENCY: usize = 4;

/// A block of adjacent sampled rows.
#[derive(Debug, Clone)]
pub struct SampleBlock {
    pub pairs: Vec<KvPair>,
    /// Number of table rows that each sampled row represents.
    pub weight: f64,
}

impl SampleBlock {
    fn bytes(blocks: &[SampleBlock]) -> usize {
        let bytes = |pair: &KvPair| size_of::<KvPair>() + pair.key.len() + pair.value.len();
        blocks.iter().flat_map(|block| &block.pairs).map(bytes).sum()
    }
}

/// A sample of a table's rows.
#[derive(Debug)]
pub struct RowSample {
    /// The blocks, in key order.
    pub blocks: Vec<SampleBlock>,
    /// Estimated row count of the table.
    pub rows: f64,
    /// Whether the sample contains all rows, so that all counts are exact.
    pub complete: bool,
    /// Timestamp of the snapshot that was sampled.
    pub ts: Timestamp,
    /// The memory reserved for the sample.
    pub reservation: Reservation,
}

impl RowSample {
    /// Returns the number of sampled rows.
    pub fn len(&self) -> usize {
        self.blocks.iter().map(|block| block.pairs.len()).sum()
    }

    /// Returns whether the sample has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the fraction of the table's rows that were sampled, in `(0, 1]`.
    pub fn sample_rate(&self) -> f64 {
        if self.complete { 1.0 } else { (self.len() as f64 / self.rows.max(1.0)).clamp(1e-9, 1.0) }
    }
}

/// Samples a table at the current timestamp. `counted` is its row count according to the modification
/// counters, if known.
///
/// # Errors
///
/// Fails if the memory quota is exceeded or a read from the cluster fails.
pub async fn read(
    client: &Client,
    table: &TableInfo,
    counted: Option<f64>,
    memory: &Arc<MemoryTracker>,
) -> Result<RowSample> {
    let bytes_max = BYTES_MAX.min(memory.quota_bytes() / 8);
    let mut reservation = memory.reserve();
    reservation.grow(bytes_max)?;
    let ts = client.timestamp().await?;
    let snapshot = client.snapshot(ts);
    let ranges: Vec<KeyRange> = table.physical_ids().into_iter().map(row::row_range).collect();
    if counted.is_none_or(|rows| rows <= ROWS_MAX as f64) {
        let (mut pairs, mut truncated) = (Vec::new(), false);
        for range in &ranges {
            let block = read_block(&snapshot, range.clone(), ROWS_MAX + 1 - pairs.len(), bytes_max).await?;
            truncated = block.truncated;
            pairs.extend(block.pairs);
            if truncated {
                break;
            }
        }
        if !truncated {
            let rows = pairs.len() as f64;
            let blocks = vec![SampleBlock { pairs, weight: 1.0 }];
            reservation.force_resize(SampleBlock::bytes(&blocks));
            return Ok(RowSample { blocks, rows, complete: true, ts, reservation });
        }
    }
    let parts = ranges.len();
    let (mut blocks, mut rows, mut complete) = (Vec::new(), 0.0, true);
    for range in ranges {
        let counted = counted.map(|rows| rows / parts as f64);
        let sampled =
            sample_range(&snapshot, table, range, counted, (BLOCKS / parts).max(1), bytes_max / parts)
                .await?;
        blocks.extend(sampled.0);
        rows += sampled.1;
        complete &= sampled.2;
    }
    reservation.force_resize(SampleBlock::bytes(&blocks));
    Ok(RowSample { blocks, rows, complete, ts, reservation })
}

struct ScannedPairs {
    pairs: Vec<KvPair>,
    /// Whether the scan stopped at a limit, so that the range may have more rows.
    truncated: bool,
}

async fn read_block(
    snapshot: &Snapshot,
    range: KeyRange,
    rows_max: usize,
    bytes_max: usize,
) -> Result<ScannedPairs> {
    let options = ScanOptions { limit: Some(rows_max), ..ScanOptions::default() };
    let mut scanner = snapshot.scan(range, options);
    let (mut pairs, mut bytes) = (Vec::new(), 0);
    while let Some(page) = scanner.next_page().await? {
        bytes += page.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
        pairs.extend(page);
        if pairs.len() >= rows_max || bytes >= bytes_max {
            return Ok(ScannedPairs { pairs, truncated: true });
        }
    }
    Ok(ScannedPairs { pairs, truncated: false })
}

async fn boundary_key(snapshot: &Snapshot, range: &KeyRange, reverse: bool) -> Result<Option<Bytes>> {
    let options = ScanOptions { limit: Some(1), reverse, key_only: true, ..ScanOptions::default() };
    Ok(snapshot.scan(range.clone(), options).collect().await?.into_iter().next().map(|pair| pair.key))
}

async fn sample_range(
    snapshot: &Snapshot,
    table: &TableInfo,
    range: KeyRange,
    counted: Option<f64>,
    blocks: usize,
    bytes_max: usize,
) -> Result<(Vec<SampleBlock>, f64, bool)> {
    let (first, last) =
        (boundary_key(snapshot, &range, false).await?, boundary_key(snapshot, &range, true).await?);
    let (Some(first), Some(last)) = (first, last) else {
        return Ok((Vec::new(), 0.0, true));
    };
    let space = KeySpace::between(&first, &last);
    let split_points = space.split_points(blocks);
    let rows_max = ROWS_MAX * blocks / BLOCKS / split_points.len().max(1);
    let bytes_max = bytes_max / split_points.len().max(1);
    let ranges = split_points.iter().enumerate().map(|(i, from)| {
        let start = if i == 0 { first.clone() } else { space.key(*from) };
        let end = split_points.get(i + 1).map_or_else(|| codec::prefix_next(&last), |to| space.key(*to));
        KeyRange::new(start, end)
    });
    let reads = ranges.map(|range| read_block(snapshot, range, rows_max.max(1), bytes_max));
    let scanned: Vec<ScannedPairs> =
        futures::stream::iter(reads.collect::<Vec<_>>()).buffered(READ_CONCURRENCY).try_collect().await?;
    let complete = scanned.iter().all(|block| !block.truncated);
    let mut blocks = Vec::with_capacity(scanned.len());
    for (i, ScannedPairs { pairs, truncated }) in scanned.into_iter().enumerate() {
        let to = split_points.get(i + 1).copied().unwrap_or(space.high);
        let weight = if truncated { space.row_weight(&pairs, split_points[i], to) } else { 1.0 };
        blocks.push(SampleBlock { pairs, weight });
    }
    blocks.retain(|block| !block.pairs.is_empty());
    let estimated: f64 = blocks.iter().map(|block| block.pairs.len() as f64 * block.weight).sum();
    // Key density is a poor estimate for non-integer handles.
    let rows = match counted {
        Some(counted) if !complete && table.handle == HandleKind::Common => counted.max(1.0),
        _ => estimated,
    };
    let scale = if estimated > 0.0 && !complete { rows / estimated } else { 1.0 };
    blocks.iter_mut().for_each(|block| block.weight *= scale);
    Ok((blocks, rows, complete))
}

/// Splits a range into up to `count` parts of equal key width, as an approximation of equal row counts.
///
/// # Errors
///
/// Fails if the first or last key of the range cannot be read.
pub async fn split_range(snapshot: &Snapshot, range: KeyRange, count: usize) -> Result<Vec<KeyRange>> {
    let ends = (boundary_key(snapshot, &range, false).await?, boundary_key(snapshot, &range, true).await?);
    let (Some(first), Some(last)) = ends else { return Ok(Vec::new()) };
    let space = KeySpace::between(&first, &last);
    let mut parts = Vec::with_capacity(count);
    let mut start = first;
    for point in space.split_points(count).into_iter().skip(1) {
        let end = space.key(point);
        parts.push(KeyRange::new(std::mem::replace(&mut start, end.clone()), end));
    }
    parts.push(KeyRange::new(start, range.end));
    Ok(parts)
}

/// Maps the keys between two bounds to numbers, using the 8 bytes after their common prefix.
struct KeySpace {
    prefix: Vec<u8>,
    low: u64,
    high: u64,
}

impl KeySpace {
    fn between(first: &[u8], last: &[u8]) -> KeySpace {
        let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        let mut space = KeySpace { prefix: first[..common].to_vec(), low: 0, high: 0 };
        (space.low, space.high) = (space.number(first), space.number(last));
        space
    }

    fn number(&self, key: &[u8]) -> u64 {
        let rest = key.get(self.prefix.len()..).unwrap_or_default();
        let mut bytes = [0; 8];
        let len = rest.len().min(8);
        bytes[..len].copy_from_slice(&rest[..len]);
        u64::from_be_bytes(bytes)
    }

    fn key(&self, number: u64) -> Bytes {
        [self.prefix.as_slice(), &number.to_be_bytes()].concat().into()
    }

    /// Returns up to `count` evenly spaced numbers, starting at the low end.
    fn split_points(&self, count: usize) -> Vec<u64> {
        let width = u128::from(self.high - self.low) + 1;
        let count = (count as u128).min(width);
        (0..count).map(|i| self.low + (width * i / count) as u64).collect()
    }

    /// Estimates how many rows each of `pairs` represents, given that they are the first rows between `from`
    /// and `to`.
    fn row_weight(&self, pairs: &[KvPair], from: u64, to: u64) -> f64 {
        let (Some(first), Some(last)) = (pairs.first(), pairs.last()) else { return 1.0 };
        let covered = self.number(&last.key).saturating_sub(self.number(&first.key)) as f64;
        let width = to.saturating_sub(from.min(self.number(&first.key))) as f64;
        if covered <= 0.0 { 1.0 } else { (width / covered).max(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(number: u64) -> KvPair {
        KvPair { key: [b"t".as_slice(), &number.to_be_bytes()].concat().into(), value: Bytes::new() }
    }

    #[test]
    fn split_points_divide_key_space() {
        let space = KeySpace::between(&pair(100).key, &pair(1099).key);
        let points = space.split_points(4);
        let keys: Vec<Bytes> = points.iter().map(|point| space.key(*point)).collect();
        assert_eq!(keys.len(), 4);
        assert!(keys[0].starts_with(&pair(100).key));
        assert!(keys.windows(2).all(|two| two[0] < two[1]) && keys[3] < pair(1099).key);
        // There are no more split points than keys.
        assert_eq!(KeySpace::between(&pair(5).key, &pair(5).key).split_points(4).len(), 1);
    }

    #[test]
    fn block_weight_covers_space_up_to_next_block() {
        let space = KeySpace { prefix: b"t".to_vec(), low: 0, high: 10_000 };
        let pairs: Vec<KvPair> = (0..101).map(pair).collect();
        assert!((space.row_weight(&pairs, 0, 1000) - 10.0).abs() < 0.01);
    }
}
