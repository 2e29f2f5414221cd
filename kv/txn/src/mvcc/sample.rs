//! Samples the rows of a range for table statistics, without reading all of them.
//!
//! The range is halved recursively into *cells* of similar stored size, going by RocksDB's estimates, and a
//! systematic sample of whole cells is read. Each row counts as the inverse of its cell's probability (the
//! Horvitz-Thompson estimator). Wrong size estimates, gaps in the keys and deleted rows therefore add
//! variance, but no bias.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_base::background;
use rutile_kv_engine::{Cf, IterOptions, in_unit_tests};
use rutile_kv_raftstore::RegionSnapshot;
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{CommandPri, KvPair, SampleRowsRequest, SampleRowsResponse};

use super::key::{between, split_ts};
use super::pair::PairKey;
use super::scanner::MvccScanner;
use super::{ReadOptions, Result};

/// Stored size up to which a range is a cell.
fn cell_bytes() -> f64 {
    if in_unit_tests!() { 256.0 } else { 32_768.0 }
}

/// Added to each size estimate, so that every row has a chance.
fn estimate_bytes_min() -> f64 {
    cell_bytes() / 64.0
}

/// Number of halvings after which a range is a cell, whatever its size.
const DEPTH_MAX: u32 = 64;
/// Maximum size of the returned pairs, and of the rows that are read if there are no cells.
const READ_BYTES_MAX: u64 = 32 << 20;
/// Number of rows between yields of a low-priority request, which is a few milliseconds of work.
const ROWS_PER_YIELD: u64 = 8192;

/// A range of raw keys. It occupies `[position, position + weight)` of the stored bytes, in which the sample
/// points lie.
struct Node {
    keys: KeyRange,
    position: f64,
    weight: f64,
    depth: u32,
    /// Whether the stored keys may fill only a small part of `keys`.
    is_sparse: bool,
}

struct Sampler<'a> {
    snapshot: &'a RegionSnapshot,
    options: &'a ReadOptions,
    request: &'a SampleRowsRequest,
    random: StdRng,
    /// Size of the pairs in the response.
    pair_bytes: u64,
    response: SampleRowsResponse,
}

/// Samples the start of `keys`, which are raw, bounded and within the region.
///
/// # Errors
///
/// Fails if a lock blocks the read of a cell, a record is malformed or its value is missing, or the engine
/// fails.
pub fn sample(
    snapshot: &RegionSnapshot,
    keys: &KeyRange,
    options: &ReadOptions,
    request: &SampleRowsRequest,
) -> Result<SampleRowsResponse> {
    let random = StdRng::seed_from_u64(request.seed);
    let response = SampleRowsResponse::default();
    let mut sampler = Sampler { snapshot, options, request, random, pair_bytes: 0, response };
    let weight = sampler.stored_bytes(keys) as f64;
    let step = (cell_bytes() / request.cell_rate).min(weight / f64::from(request.cells_min.max(1)));
    let end_key = if step <= 2.0 * cell_bytes() {
        sampler.read(keys, 1.0, true)?
    } else {
        sampler
            .read_cells(Node { keys: keys.clone(), position: 0.0, weight, depth: 0, is_sparse: true }, step)?
    };
    let stored_bytes = sampler.stored_bytes(&KeyRange::new(keys.start.clone(), end_key.clone()));
    Ok(SampleRowsResponse { end_key, stored_bytes, ..sampler.response })
}

fn encoded(keys: &KeyRange) -> (Vec<u8>, Vec<u8>) {
    (codec::encoded_bytes(&keys.start), codec::encoded_bytes(&keys.end))
}

impl Sampler<'_> {
    fn stored_bytes(&self, keys: &KeyRange) -> u64 {
        let (lower, upper) = encoded(keys);
        self.snapshot.approximate_bytes(&lower, &upper)
    }

    fn is_full(&self) -> bool {
        self.pair_bytes > self.request.max_bytes.min(READ_BYTES_MAX)
    }

    /// Reads the cells that contain sample points, which are `step` apart. Returns the key at which it has
    /// stopped.
    fn read_cells(&mut self, root: Node, step: f64) -> Result<Bytes> {
        let offset = self.random.random::<f64>() * step;
        let end_key = root.keys.end.clone();
        let mut stack = vec![root];
        while let Some(node) = stack.pop() {
            let next_point = offset + ((node.position - offset) / step).ceil() * step;
            if next_point >= node.position + node.weight {
                continue;
            }
            if let Some([left, right]) = self.halve(&node)? {
                stack.extend([right, left]);
                continue;
            }
            self.read(&node.keys, (node.weight / step).min(1.0), false)?;
            if self.is_full() {
                return Ok(node.keys.end);
            }
        }
        Ok(end_key)
    }

    /// Divides a node and its weight in two, unless it is a cell.
    fn halve(&self, node: &Node) -> Result<Option<[Node; 2]>> {
        if node.weight <= cell_bytes() || node.depth == DEPTH_MAX {
            return Ok(None);
        }
        let Some(middle) = self.middle_key(node)? else { return Ok(None) };
        let left = KeyRange::new(node.keys.start.clone(), middle.clone());
        let right = KeyRange::new(middle, node.keys.end.clone());
        let [left_bytes, right_bytes] =
            [&left, &right].map(|keys| self.stored_bytes(keys) as f64 + estimate_bytes_min());
        let share = left_bytes / (left_bytes + right_bytes);
        let depth = node.depth + 1;
        let is_sparse = share.min(1.0 - share) < 1.0 / 16.0;
        let position = node.position;
        let weight = node.weight * share;
        Ok(Some([
            Node { keys: left, position, weight, depth, is_sparse },
            Node { keys: right, position: position + weight, weight: node.weight - weight, depth, is_sparse },
        ]))
    }

    /// Returns a key in the middle of a node, unless it turns out to have fewer than two stored keys.
    fn middle_key(&self, node: &Node) -> Result<Option<Bytes>> {
        if !node.is_sparse
            && let Some(middle) = between(&node.keys.start, &node.keys.end, 2).pop()
        {
            return Ok(Some(middle));
        }
        let (lower, upper) = encoded(&node.keys);
        let bounds = IterOptions { lower, upper, prefix_seek: false, skip_cache: true };
        let mut cursor = self.snapshot.iter(Cf::Write, bounds);
        if !cursor.seek_to_first()? {
            return Ok(None);
        }
        let first = codec::decode_bytes_exact(split_ts(cursor.key())?.0)?;
        if !cursor.seek_to_last()? {
            return Ok(None);
        }
        let last = codec::decode_bytes_exact(split_ts(cursor.key())?.0)?;
        if first >= last {
            return Ok(None);
        }
        let common = first.iter().zip(&last).take_while(|(a, b)| a == b).count();
        Ok(between(&first, &last, 2).pop().or_else(|| Some(Bytes::copy_from_slice(&last[..=common]))))
    }

    /// Reads a range that was chosen with `probability`. Returns the key at which it has stopped, which is
    /// the range's end unless it `may_stop`.
    fn read(&mut self, keys: &KeyRange, probability: f64, may_stop: bool) -> Result<Bytes> {
        let (lower, upper) = encoded(keys);
        let mut scanner = MvccScanner::new(self.snapshot, &lower, &upper, false, self.options.clone());
        let keep_rate = self.request.row_rate / probability;
        let pairs_before = self.response.pairs.len();
        let is_low_priority =
            self.request.context.as_ref().is_some_and(|context| context.priority() == CommandPri::Low);
        let mut visit = |key: PairKey<'_>, value: &[u8]| -> Result<bool> {
            let bytes = (key.len() + value.len()) as u64;
            self.response.rows += 1.0 / probability;
            self.response.scanned_rows += 1;
            self.response.scanned_bytes += bytes;
            if self.random.random::<f64>() < keep_rate {
                let mut raw = Vec::new();
                key.raw_into(&mut raw)?;
                let value = Bytes::copy_from_slice(value);
                self.response.pairs.push(KvPair { key: raw.into(), value, ..KvPair::default() });
                self.pair_bytes += bytes;
            }
            if is_low_priority && self.response.scanned_rows.is_multiple_of(ROWS_PER_YIELD) {
                background::throttle();
            }
            let has_enough = self.is_full() || self.response.scanned_bytes > READ_BYTES_MAX;
            Ok(!may_stop || !has_enough)
        };
        let has_stopped = scanner.visit(&mut visit)?;
        if self.response.pairs.len() > pairs_before {
            self.response.cell_starts.push(keys.start.clone());
        }
        let last_key = if has_stopped { scanner.last_key()? } else { None };
        Ok(last_key.map_or_else(|| keys.end.clone(), |key| KeyRange::point(&key).end))
    }
}
