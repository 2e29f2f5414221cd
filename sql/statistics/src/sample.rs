//! Row sampling for ANALYZE.
//!
//! A small table is scanned region by region into a reservoir (Vitter's algorithm R), so that every row is
//! equally likely to be sampled, whatever the distribution of the keys. A large table is sampled by the
//! stores (`store_sample`).
//!
//! TiKV's stores cannot sample. On TiKV, only the first rows of each region are scanned if a table has more
//! than `SCAN_ROWS_MAX` rows. Regions have similar sizes, so that sample is still spread evenly.

use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_base::{MemoryTracker, Reservation};
use rutile_client::{Client, KvPair, ScanOptions, Snapshot};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use super::distinct::{SampledCells, estimate_ndv};
use super::store_sample::{self, Estimate};
use rutile_error::Result;
use rutile_schema::model::TableInfo;
use rutile_schema::statistics::model::SAMPLE_ROWS_MAX;
use rutile_schema::table::row;

/// Approximate maximum size of a sample; lower if the memory quota is small.
const BYTES_MAX: usize = 128 << 20;
/// Tables with more rows are sampled by the stores.
const SMALL_TABLE_ROWS_MAX: usize = 200_000;
/// Approximate maximum number of rows that are scanned for one sample on TiKV.
const SCAN_ROWS_MAX: usize = 20_000_000;
/// Number of sampled rows that share one allocation.
const ROWS_PER_BUFFER: usize = 256;

/// A sample in which every row of a table is equally likely.
#[derive(Debug)]
pub struct RowSample {
    /// The sampled rows, in key order.
    pub pairs: Vec<KvPair>,
    /// Row count of the table.
    pub rows: f64,
    /// Set if the rows come from only some parts of the table.
    pub cells: Option<SampledCells>,
    /// Timestamp at which sampling started.
    pub ts: Timestamp,
    /// The memory reserved for the sample.
    pub reservation: Reservation,
}

impl RowSample {
    /// Returns whether the sample contains all rows, so that all counts are exact.
    pub fn is_complete(&self) -> bool {
        self.pairs.len() as f64 >= self.rows
    }

    /// Returns the fraction of the table's rows that were sampled, in `(0, 1]`.
    pub fn sample_rate(&self) -> f64 {
        if self.is_complete() { 1.0 } else { (self.pairs.len() as f64 / self.rows).max(1e-9) }
    }

    /// Estimates the table's number of distinct values, given the indexes of the sampled rows that have each
    /// value.
    pub fn ndv(&self, values: impl Iterator<Item = impl Iterator<Item = usize>>) -> f64 {
        match &self.cells {
            Some(cells) => cells.estimate_ndv(values, self.sample_rate()),
            None => estimate_ndv(values.map(Iterator::count), self.sample_rate()),
        }
    }
}

/// Samples a table. `counted` is its row count according to the modification counters, if known. The stores
/// give low priority to a sample that `is_automatic`.
///
/// # Errors
///
/// Fails if the memory quota is exceeded or a read from the cluster fails.
pub async fn read(
    client: &Client,
    table: &TableInfo,
    counted: Option<f64>,
    memory: &Arc<MemoryTracker>,
    is_automatic: bool,
) -> Result<RowSample> {
    let bytes_max = BYTES_MAX.min(memory.quota_bytes() / 8);
    let mut reservation = memory.reserve();
    reservation.grow(bytes_max)?;
    let ts = client.timestamp().await?;
    let mut partitions: Vec<Vec<KeyRange>> = Vec::new();
    for id in table.physical_ids() {
        partitions
            .push(client.regions(&row::row_range(id)).await?.into_iter().map(|(_, range)| range).collect());
    }
    let mut reservoir = Reservoir::new(SAMPLE_ROWS_MAX, bytes_max);
    let rows_max = if client.is_on_tikv() { usize::MAX } else { SMALL_TABLE_ROWS_MAX };
    let scanned = match counted {
        Some(rows) if rows > rows_max as f64 => None,
        _ => scan(client, partitions.concat(), counted, rows_max, &mut reservoir).await?,
    };
    let mut partial = None;
    let rows = match scanned {
        Some(rows) => rows,
        None => {
            reservoir = Reservoir::new(SAMPLE_ROWS_MAX, bytes_max);
            let offer = |pair: &KvPair| reservoir.offer(pair);
            let estimate = store_sample::read(client, &partitions, bytes_max, is_automatic, offer).await?;
            let mut rows = estimate.rows;
            if rows > estimate.scanned_rows {
                // The counters are exact unless changes were lost, which the estimate would reveal.
                let agreeing = counted.filter(|counted| (counted - rows).abs() <= 0.1 * rows);
                rows = agreeing.unwrap_or(rows.round()).max(reservoir.pairs.len() as f64 + 1.0);
                partial = Some(estimate);
            }
            rows
        }
    };
    reservation.force_resize(reservoir.bytes);
    let mut pairs = reservoir.pairs;
    pairs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    pairs.chunks_mut(ROWS_PER_BUFFER).for_each(make_contiguous);
    let cells = partial.map(|estimate| cells_of(&pairs, estimate));
    Ok(RowSample { pairs, rows, cells, ts, reservation })
}

/// Scans a table into a reservoir, and returns its row count. Gives up if it has more than `rows_max` rows.
async fn scan(
    client: &Client,
    ranges: Vec<KeyRange>,
    counted: Option<f64>,
    rows_max: usize,
    reservoir: &mut Reservoir,
) -> Result<Option<f64>> {
    let counted = counted.filter(|rows| *rows > SCAN_ROWS_MAX as f64);
    let limit = counted.map(|_| SCAN_ROWS_MAX.div_ceil(ranges.len().max(1)));
    let mut is_truncated = false;
    for range in ranges {
        // Statistics need no consistent snapshot, and a single snapshot could fall behind the GC safe point.
        let snapshot = client.snapshot(client.timestamp().await?);
        let mut scanner = snapshot.scan(range, ScanOptions { limit, ..ScanOptions::default() });
        let offered_before = reservoir.offered;
        while let Some(page) = scanner.next_page().await? {
            page.iter().for_each(|pair| reservoir.offer(pair));
            if reservoir.offered > rows_max {
                return Ok(None);
            }
            rutile_base::cpu::yield_turn().await;
        }
        is_truncated |= limit == Some(reservoir.offered - offered_before);
    }
    Ok(Some(counted.filter(|_| is_truncated).unwrap_or(reservoir.offered as f64)))
}

/// Finds the cell of each sampled row.
fn cells_of(pairs: &[KvPair], mut estimate: Estimate) -> SampledCells {
    estimate.cell_starts.sort_unstable();
    let cell = |pair: &KvPair| estimate.cell_starts.partition_point(|start| *start <= pair.key) as u32;
    SampledCells {
        of_row: pairs.iter().map(cell).collect(),
        scan_rate: estimate.scanned_rows / estimate.rows,
    }
}

/// Moves rows into one buffer. They are read in order once per column, which is slow if they are scattered.
fn make_contiguous(pairs: &mut [KvPair]) {
    let parts: Vec<&[u8]> = pairs.iter().flat_map(|pair| [&pair.key[..], &pair.value[..]]).collect();
    let mut buffer = Bytes::from(parts.concat());
    for pair in pairs {
        *pair = KvPair { key: buffer.split_to(pair.key.len()), value: buffer.split_to(pair.value.len()) };
    }
}

/// A uniform sample of the rows offered so far, bounded in rows and bytes.
struct Reservoir {
    pairs: Vec<KvPair>,
    rows_max: usize,
    bytes: usize,
    bytes_max: usize,
    offered: usize,
    random: StdRng,
}

impl Reservoir {
    fn new(rows_max: usize, bytes_max: usize) -> Reservoir {
        // With a fixed seed, the same rows give the same statistics and plans.
        let random = StdRng::seed_from_u64(0);
        Reservoir { pairs: Vec::new(), rows_max, bytes: 0, bytes_max, offered: 0, random }
    }

    fn offer(&mut self, pair: &KvPair) {
        self.offered += 1;
        if self.pairs.len() == self.rows_max {
            let position = self.random.random_range(0..self.offered);
            if position >= self.rows_max {
                return;
            }
            self.remove(position);
        }
        // A slice would keep its whole page in memory.
        let key = Bytes::copy_from_slice(&pair.key);
        let value = Bytes::copy_from_slice(&pair.value);
        self.pairs.push(KvPair { key, value });
        self.bytes += size_bytes(pair);
        while self.bytes > self.bytes_max && self.pairs.len() > 1 {
            let position = self.random.random_range(0..self.pairs.len());
            self.remove(position);
            self.rows_max = self.pairs.len();
        }
    }

    fn remove(&mut self, position: usize) {
        self.bytes -= size_bytes(&self.pairs.swap_remove(position));
    }
}

fn size_bytes(pair: &KvPair) -> usize {
    size_of::<KvPair>() + pair.key.len() + pair.value.len()
}

async fn boundary_key(snapshot: &Snapshot, range: &KeyRange, reverse: bool) -> Result<Option<Bytes>> {
    let options = ScanOptions { limit: Some(1), reverse, key_only: true, ..ScanOptions::default() };
    Ok(snapshot.scan(range.clone(), options).collect().await?.into_iter().next().map(|pair| pair.key))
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
        space.low = space.number(first);
        space.high = space.number(last);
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
    fn reservoir_is_uniform_under_either_bound() {
        for (rows_max, bytes_max) in [(2000, usize::MAX), (usize::MAX, 2000 * size_bytes(&pair(0)))] {
            let mut reservoir = Reservoir::new(rows_max, bytes_max);
            (0..20_000).for_each(|number| reservoir.offer(&pair(number)));
            assert_eq!((reservoir.pairs.len(), reservoir.offered), (2000, 20_000));
            for start in (0..20_000).step_by(5000) {
                let quarter = pair(start).key..pair(start + 5000).key;
                let sampled = reservoir.pairs.iter().filter(|pair| quarter.contains(&pair.key)).count();
                assert!((400..600).contains(&sampled), "{sampled} rows from {start}");
            }
        }
    }
}
