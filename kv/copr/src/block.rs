//! Column cache blocks: consecutive rows stored as Arrow arrays, and their patching after writes.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, BinaryBuilder, MutableArrayData, make_array};
use bytes::Bytes;
use rutile_expr::expr::dictionary;
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_txn::mvcc::ReadOptions;
use rutile_kv_txn::mvcc::pair::PairKey;
use rutile_kv_txn::mvcc::scanner::MvccScanner;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_types::scan::{ScanDecoder, ScanSpec};

use super::column::CachedColumn;
use super::error::Error;
use super::range::Range;
use super::spill::SpillFiles;

/// Maximum number of rows in a batch of a scan, and so in a cached block.
pub const BATCH_ROWS_MAX: usize = 4096;
/// Number of rows after a known position that are searched first.
const NEAR_ROWS: usize = 3;

/// A range of row positions in a block.
pub type RowRange = std::ops::Range<usize>;

/// The rows of a key range as of one snapshot.
#[derive(Debug, Clone)]
pub struct ColumnBlock {
    pub range: Range,
    pub rows: usize,
    /// The row keys, without the prefix common to the whole range.
    pub keys: CachedColumn,
    /// The oldest timestamp known to see exactly these rows.
    pub ts: Timestamp,
    /// Applied index of the snapshot that the rows were read from.
    pub applied: u64,
    /// Description of the columns.
    pub spec: Arc<ScanSpec>,
    pub columns: Vec<CachedColumn>,
}

/// A block whose changed rows have been reread.
pub struct PatchedBlock {
    pub block: ColumnBlock,
    /// Whether later snapshots see the same rows until the next write, so that the block can be cached.
    pub cacheable: bool,
}

/// Binary-searches the sorted keys from position `low` on. `Err` holds the insertion position.
fn search_keys(keys: &BinaryArray, mut low: usize, key: &[u8]) -> Result<usize, usize> {
    let mut high = keys.len();
    // The end of a short range is close to its start.
    if low > 0 && low + NEAR_ROWS < high && keys.value(low + NEAR_ROWS) > key {
        high = low + NEAR_ROWS;
    }
    while low < high {
        let middle = low.midpoint(high);
        match keys.value(middle).cmp(key) {
            std::cmp::Ordering::Less => low = middle + 1,
            std::cmp::Ordering::Equal => return Ok(middle),
            std::cmp::Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

/// Returns the length of the prefix shared by all keys in a range.
fn common_len(range: &Range) -> usize {
    range.start.iter().zip(range.end.iter()).take_while(|(a, b)| a == b).count()
}

impl ColumnBlock {
    /// Builds a block's key column by stripping the range's common prefix.
    #[must_use]
    pub fn key_column(range: &Range, keys: &BinaryArray) -> CachedColumn {
        let common = common_len(range);
        let mut suffixes =
            BinaryBuilder::with_capacity(keys.len(), keys.value_data().len() - keys.len() * common);
        (0..keys.len()).for_each(|at| suffixes.append_value(&keys.value(at)[common..]));
        CachedColumn::unencoded(Arc::new(suffixes.finish()))
    }

    /// Returns the columns of a scan, or `None` if any is missing.
    #[must_use]
    pub fn columns(&self, requested: &ScanSpec) -> Option<Vec<&CachedColumn>> {
        if self.spec.source != requested.source {
            return None;
        }
        let find = |column| self.spec.columns.iter().position(|cached| cached == column);
        requested.columns.iter().map(|column| find(column).map(|at| &self.columns[at])).collect()
    }

    /// Returns the row positions for ranges that each overlap the block.
    ///
    /// # Errors
    ///
    /// Fails if the spilled key column cannot be read.
    pub fn rows_in<'r>(&self, ranges: impl Iterator<Item = &'r Range>) -> Result<Vec<RowRange>, Error> {
        let common = common_len(&self.range);
        let mut keys = None;
        let mut position = |key: &Bytes, low: usize| -> Result<usize, Error> {
            let keys: &ArrayRef = match &keys {
                Some(keys) => keys,
                None => keys.insert(self.keys.read()?),
            };
            let (Ok(position) | Err(position)) = search_keys(keys.as_binary(), low, &key[common..]);
            Ok(position)
        };
        let rows = |range: &Range| {
            let start = if range.start <= self.range.start { 0 } else { position(&range.start, 0)? };
            Ok(start..if range.end >= self.range.end { self.rows } else { position(&range.end, start)? })
        };
        ranges.map(rows).collect()
    }

    /// Returns a copy spilled to files, or `None` if there is no space.
    #[must_use]
    pub fn spill(&self, files: &SpillFiles) -> Option<ColumnBlock> {
        let columns = self.columns.iter().map(|column| column.spill(files)).collect::<Option<_>>()?;
        Some(ColumnBlock { keys: self.keys.spill(files)?, columns, ..self.clone() })
    }

    /// Returns this block extended with the columns of another block of the same rows, with the later
    /// timestamp and applied index of the two.
    #[must_use]
    pub fn with_columns(&self, other: &ColumnBlock) -> ColumnBlock {
        let mut spec = ScanSpec::clone(&self.spec);
        let mut columns = self.columns.clone();
        for (column, array) in other.spec.columns.iter().zip(&other.columns) {
            if spec.source == other.spec.source && !spec.columns.contains(column) {
                spec.columns.push(column.clone());
                columns.push(array.clone());
            }
        }
        ColumnBlock {
            range: self.range.clone(),
            rows: self.rows,
            keys: self.keys.clone(),
            ts: self.ts.max(other.ts),
            applied: self.applied.max(other.applied),
            spec: Arc::new(spec),
            columns,
        }
    }

    /// Returns the memory usage in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let arrays = self.columns.iter().map(CachedColumn::size);
        arrays.sum::<usize>() + self.keys.size() + self.range.start.len() + 512
    }

    /// Rebuilds the block for a snapshot that differs from it, within `part`, only in the `changed` keys (in
    /// PD form).
    ///
    /// # Errors
    ///
    /// Fails if a changed key is locked, a row cannot be read or decoded, or a spilled column is unreadable.
    pub fn patched(
        &self,
        part: &Range,
        changed: &[Vec<u8>],
        snapshot: &RegionSnapshot,
        options: &ReadOptions,
    ) -> Result<PatchedBlock, Error> {
        let selected = (0..self.spec.columns.len()).collect();
        let mut decoder = ScanDecoder::with_columns(Arc::clone(&self.spec), selected, changed.len());
        let options = ReadOptions { key_only: !decoder.needs_value(), ..options.clone() };
        let bounds = [&part.start, &part.end].map(|key| codec::encoded_bytes(key));
        let mut scanner = MvccScanner::new(snapshot, &bounds[0], &bounds[1], false, options.clone());
        let common = common_len(&self.range);
        let mut visible = BinaryBuilder::new();
        let mut raw = Vec::with_capacity(64);
        scanner.visit_keys(changed, &mut |key: PairKey<'_>, value: &[u8]| {
            raw.clear();
            key.raw_into(&mut raw)?;
            decoder.push(&raw, value)?;
            visible.append_value(&raw[common..]);
            Ok::<bool, Error>(true)
        })?;
        let keys = self.keys.read()?;
        let visible = visible.finish();
        let mut splice = Splice::default();
        let mut old_row = 0;
        let mut new_row = 0;
        for key in changed {
            let key = codec::decode_bytes_exact(key).map_err(rutile_kv_txn::mvcc::Error::from)?;
            let key = &key[common..];
            let position = search_keys(keys.as_binary(), 0, key);
            let (Ok(to) | Err(to)) = position;
            splice.push(0, old_row, to);
            old_row = to + usize::from(position.is_ok());
            if new_row < visible.len() && visible.value(new_row) == key {
                splice.push(1, new_row, new_row + 1);
                new_row += 1;
            }
        }
        splice.push(0, old_row, self.rows);
        let columns = self.columns.iter().zip(decoder.finish());
        let columns = columns
            .map(|(old, new)| Ok(CachedColumn::new(splice.apply(&dictionary::decode(&old.read()?)?, &new)?)));
        let stable_since = scanner.take_stable_since();
        let block = ColumnBlock {
            range: self.range.clone(),
            rows: splice.rows(),
            keys: CachedColumn::unencoded(splice.apply(&keys, &visible)?),
            ts: self.ts.max(stable_since.unwrap_or_default()),
            applied: snapshot.applied_index().map_err(rutile_kv_txn::Error::from)?,
            spec: Arc::clone(&self.spec),
            columns: columns.collect::<Result<_, Error>>()?,
        };
        Ok(PatchedBlock { block, cacheable: stable_since.is_some() })
    }
}

/// A sequence of row ranges `(source, start, end)`, each taken from one of two arrays.
#[derive(Default)]
struct Splice(Vec<(usize, usize, usize)>);

impl Splice {
    fn push(&mut self, source: usize, start: usize, end: usize) {
        if start < end {
            self.0.push((source, start, end));
        }
    }

    fn rows(&self) -> usize {
        self.0.iter().map(|(_, start, end)| end - start).sum()
    }

    fn apply(&self, old: &dyn Array, new: &dyn Array) -> Result<ArrayRef, rutile_error::Error> {
        let old = old.to_data();
        let new = new.to_data();
        let mut out = MutableArrayData::new(vec![&old, &new], false, self.rows());
        for (source, start, end) in &self.0 {
            out.try_extend(*source, *start, *end)?;
        }
        Ok(make_array(out.freeze()))
    }
}
