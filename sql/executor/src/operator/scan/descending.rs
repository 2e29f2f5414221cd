//! Continues a descending scan with a selective filter as ascending coprocessor scans of growing key windows.
//!
//! RocksDB iterates backwards several times more slowly than forwards, and the column cache serves only
//! ascending scans. The few rows that pass the filter in a window are buffered and reversed. If they turn out
//! to be many, the rest is scanned backwards after all.

use arrow::array::UInt32Array;
use arrow::compute::take;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{CoprRequest, KvPair, ReadView, ScanOptions};
use rutile_error::{Error, Result};
use rutile_proto::key::KeyRange;
use rutile_types::array;

use super::gather;
use crate::operator::small_input::{self, Buffered};
use crate::operator::{ExecContext, RowStream};

/// Expected number of keys in the first window, which is enough for the store to cache their columns.
const FIRST_WINDOW_KEYS: u64 = 8192;
/// Factor by which each window is wider than the previous one.
const GROWTH: u64 = 4;
/// Maximum number of rows that are buffered for one window.
const WINDOW_ROWS_MAX: usize = 8192;
/// Number of leading bytes that a position shares across the page from which it was derived.
const SHARED_BYTES: usize = 5;

/// Yields descending lower bounds of windows, by reading eight bytes of a key as a number. Any bound is
/// correct, so keys that are not evenly spaced only cost time.
pub(super) struct Windows {
    prefix: Vec<u8>,
    position: u64,
    width: u64,
}

impl Windows {
    /// Extrapolates from the page that a descending scan has just read.
    pub(super) fn after(page: &[KvPair]) -> Option<Windows> {
        let high = &page.first()?.key;
        let low = &page.last()?.key;
        let shared = high.iter().zip(low.iter()).take_while(|(a, b)| a == b).count();
        let at = shared.saturating_sub(SHARED_BYTES).min(high.len().min(low.len()).checked_sub(8)?);
        let number = |key: &[u8]| Some(u64::from_be_bytes(*key.get(at..)?.first_chunk()?));
        let position = number(low)?;
        let distance = number(high)?.checked_sub(position)?.saturating_add(1);
        let width = distance.saturating_mul(FIRST_WINDOW_KEYS.div_ceil(page.len() as u64));
        Some(Windows { prefix: low[..at].to_vec(), position, width })
    }

    /// Removes the next window from the end of ascending `ranges`.
    fn take(&mut self, ranges: &mut Vec<KeyRange>) -> Vec<KeyRange> {
        let Some(position) = self.position.checked_sub(self.width) else { return std::mem::take(ranges) };
        self.position = position;
        self.width = self.width.saturating_mul(GROWTH);
        let bound = Bytes::from([&self.prefix[..], &position.to_be_bytes()].concat());
        let mut window = ranges.split_off(ranges.partition_point(|range| range.end <= bound));
        if let Some(first) = window.first_mut().filter(|first| first.start < bound) {
            ranges.push(KeyRange::new(std::mem::replace(&mut first.start, bound.clone()), bound));
        }
        window
    }
}

/// The rest of a descending scan.
pub(super) struct DescendingScan {
    pub view: ReadView,
    /// The unread ranges in ascending order.
    pub ranges: Vec<KeyRange>,
    pub windows: Windows,
    /// The request that filters the rows in ascending order.
    pub forward: CoprRequest,
    /// The request that filters the rows in descending order.
    pub backward: CoprRequest,
    pub schema: SchemaRef,
    /// The key of the reader in the EXPLAIN ANALYZE profile.
    pub node: usize,
    pub ctx: ExecContext,
}

impl DescendingScan {
    pub(super) fn into_rows(self) -> RowStream {
        let parts = futures::stream::try_unfold(Box::new(self), |mut scan| async move {
            Ok::<_, Error>(scan.next_window().await?.map(|rows| (rows, scan)))
        });
        parts.try_flatten().boxed()
    }

    async fn next_window(&mut self) -> Result<Option<RowStream>> {
        // Start the ranges at their first key, or the windows would go on through the empty space below it.
        let options = ScanOptions { limit: Some(1), key_only: true, ..ScanOptions::default() };
        let mut scanner = self.view.scan_ranges(self.ranges.iter().cloned().collect(), options);
        let page = scanner.next_page().await?;
        let Some(first) = page.and_then(|page| page.into_iter().next()) else { return Ok(None) };
        self.ranges.retain(|range| range.end > first.key);
        if let Some(range) = self.ranges.first_mut() {
            range.start = first.key;
        }
        let window = self.windows.take(&mut self.ranges);
        let rows = self.send(window.clone(), self.forward.clone());
        if let Buffered::Small(batches) = small_input::read_up_to(WINDOW_ROWS_MAX, rows).await? {
            return Ok(Some(futures::stream::iter(batches.into_iter().rev().map(reversed)).boxed()));
        }
        let mut rest = std::mem::take(&mut self.ranges);
        rest.extend(window);
        Ok(Some(self.send(rest, self.backward.clone())))
    }

    fn send(&self, ranges: Vec<KeyRange>, request: CoprRequest) -> RowStream {
        gather::send_request(&self.view, ranges, request, self.schema.clone(), self.node, &self.ctx)
    }
}

fn reversed(batch: RecordBatch) -> Result<RecordBatch> {
    let indices = UInt32Array::from_iter_values((0..batch.num_rows() as u32).rev());
    let columns = batch.columns().iter().map(|column| take(column, &indices, None));
    array::from_arrays(&batch.schema(), columns.collect::<Result<_, _>>()?, batch.num_rows())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_grow_and_cover_the_ranges() {
        let key = |handle: u64| Bytes::from([&b"table prefix"[..], &handle.to_be_bytes()].concat());
        let range = |start, end| KeyRange::new(key(start), key(end));
        let page = [100_001, 100_000].map(|handle| KvPair { key: key(handle), value: Bytes::new() });
        let mut windows = Windows::after(&page).unwrap();
        let mut ranges = vec![range(5, 10), range(80_000, 95_000), range(99_000, 100_000)];
        assert_eq!(windows.take(&mut ranges), [range(91_808, 95_000), range(99_000, 100_000)]);
        assert_eq!(windows.take(&mut ranges), [range(80_000, 91_808)]);
        assert_eq!(windows.take(&mut ranges), [range(5, 10)]);
        assert!(ranges.is_empty());
    }
}
