//! Row sampling for ANALYZE.
//!
//! The table is scanned region by region into a reservoir (Vitter's algorithm R), so that every row is equally
//! likely to be sampled, whatever the distribution of the keys. Of a table with more than `SCAN_ROWS_MAX` rows,
//! only the first rows of each region are scanned. Regions have similar sizes, so that sample is still spread
//! evenly.

use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rutile_base::{MemoryTracker, Reservation};
use rutile_client::{Client, KeyRange, KvPair, ScanOptions, Snapshot, Timestamp};

use super::model::SAMPLE_ROWS_MAX;
use crate::model::TableInfo;
use crate::table::row;
use rutile_error::Result;

/// Approximate maximum size of a sample; lower if the memory quota is small.
const BYTES_MAX: usize = 128 << 20;
/// Approximate maximum number of rows that are scanned for one sample.
const SCAN_ROWS_MAX: usize = 20_000_000;
/// Number of sampled rows that share one allocation.
const ROWS_PER_BUFFER: usize = 256;

/// A uniform sample of a table's rows.
#[derive(Debug)]
pub struct RowSample {
    /// The sampled rows, in key order.
    pub pairs: Vec<KvPair>,
    /// Row count of the table.
    pub rows: f64,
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
}

/// Samples a table. `counted` is its row count according to the modification counters, if known.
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
    let mut ranges = Vec::new();
    for id in table.physical_ids() {
        ranges.extend(client.regions(&row::row_range(id)).await?.into_iter().map(|(_, range)| range));
    }
    let counted = counted.filter(|rows| *rows > SCAN_ROWS_MAX as f64);
    let limit = counted.map(|_| SCAN_ROWS_MAX.div_ceil(ranges.len().max(1)));
    let mut reservoir = Reservoir::new(SAMPLE_ROWS_MAX, bytes_max);
    let mut is_truncated = false;
    for range in ranges {
        // Statistics need no consistent snapshot, and a single one could fall behind the GC safe point.
        let snapshot = client.snapshot(client.timestamp().await?);
        let mut scanner = snapshot.scan(range, ScanOptions { limit, ..ScanOptions::default() });
        let offered_before = reservoir.offered;
        while let Some(page) = scanner.next_page().await? {
            page.iter().for_each(|pair| reservoir.offer(pair));
            rutile_base::cpu::yield_turn().await;
        }
        is_truncated |= limit == Some(reservoir.offered - offered_before);
    }
    reservation.force_resize(reservoir.bytes);
    let rows = counted.filter(|_| is_truncated).unwrap_or(reservoir.offered as f64);
    let mut pairs = reservoir.pairs;
    pairs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    pairs.chunks_mut(ROWS_PER_BUFFER).for_each(make_contiguous);
    Ok(RowSample { pairs, rows, ts, reservation })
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
        let (key, value) = (Bytes::copy_from_slice(&pair.key), Bytes::copy_from_slice(&pair.value));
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
