//! The scan source of a coprocessor plan: yields the visible rows of key ranges as Arrow batches.
//!
//! Rows come from the engine or, for repeatedly scanned ranges, from the column cache.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{Array, ArrayRef, BinaryBuilder, UInt32Array};
use arrow::compute::take_arrays;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use rutile_base::cpu;
use rutile_expr::expr::dictionary;
use rutile_expr::{EvalContext, Expr};
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_txn::mvcc::ReadOptions;
use rutile_kv_txn::mvcc::pair::PairKey;
use rutile_kv_txn::mvcc::scanner::MvccScanner;
use rutile_kv_txn::read::encoded_bound;
use rutile_proto::kvrpcpb::IsolationLevel;
use rutile_types::scan::{PREFIX_LEN, ScanDecoder, ScanSpec};

use super::block::{BATCH_ROWS_MAX, ColumnBlock, PatchedBlock, RowRange};
use super::cache::{CacheReader, ColumnCache, ScanInfo, ScanSegment};
use super::column::{CachedColumn, ZoneMapFilter};
use super::error::Error;
use super::range::Range;
use super::split_keys;

/// Number of rows in the first batch. Later batches grow.
const BATCH_ROWS_MIN: usize = 64;
/// Size at which a batch of long values ends early, to fit in the CPU cache.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Number of scanned rows after which a scan starts filling the column cache.
const CACHE_AFTER_ROWS: u64 = 4096;
const CACHE_AFTER_BYTES: u64 = 4 << 20;
/// A request with more ranges than this is treated as a lookup rather than a scan.
const SCANNED_RANGES_MAX: usize = 4;
/// Number of keys that a page scans before it ends for the sake of other work, so that it is worth its
/// request.
const CONTENDED_KEYS_MIN: u64 = 1024;

/// Limits at which a page ends.
#[derive(Debug, Clone, Copy)]
pub struct PageBounds {
    /// Maximum number of output rows. `usize::MAX` for steps that reduce their input.
    pub rows: usize,
    pub bytes: usize,
    /// Maximum memory of the steps that consume the rows.
    pub memory_bytes: usize,
    /// Maximum number of scanned keys.
    pub keys: u64,
    pub time: Duration,
    /// A shorter time, which applies while long work has to wait for turns.
    pub contended_time: Duration,
}

/// Parameters of a scan.
pub struct ScanInput {
    pub snapshot: RegionSnapshot,
    pub options: ReadOptions,
    /// The ranges, in scan order.
    pub ranges: VecDeque<Range>,
    pub desc: bool,
    pub spec: Arc<ScanSpec>,
    pub ctx: Arc<EvalContext>,
    /// Conditions on the scan's columns.
    pub filter: Vec<Expr>,
    /// Indexes of the columns needed from rows that pass the filter.
    pub projection: Vec<usize>,
    /// Whether decoded columns may be added to the column cache.
    pub fill_cache: bool,
    /// The store's column cache.
    pub cache: Arc<ColumnCache>,
}

impl ScanInput {
    fn scan<'a>(&'a self, first: &'a Range) -> ScanInfo<'a> {
        ScanInfo { snapshot: &self.snapshot, spec: &self.spec, first, ts: self.options.ts }
    }
}

/// Progress and statistics of a scan.
#[derive(Debug, Default, Clone)]
pub struct ScanProgress {
    pub scanned_keys: u64,
    pub scanned_bytes: u64,
    /// Number of scanned keys served from the column cache.
    pub cached_keys: u64,
    /// Number of cached keys read from spill files.
    pub spilled_keys: u64,
    /// Number of cached keys skipped because no row of their block could pass the filter.
    pub skipped_keys: u64,
    /// Position of an early stop: the first unread key, or the end of the unread part in a descending
    /// scan.
    pub stopped_at: Option<Bytes>,
    /// Whether a scanned key had a version newer than the snapshot.
    pub newer_seen: bool,
}

/// Reads a scan batch by batch. Batches may be dictionary-encoded and contain only the projected columns.
pub struct BatchSource {
    input: ScanInput,
    /// The zone map filter of each filter condition, if it has one.
    zone_filters: Vec<Option<ZoneMapFilter>>,
    /// Scanner over the first range.
    scanner: Option<MvccScanner>,
    decoder: ScanDecoder,
    /// Size of the pairs in the decoder.
    decoded_bytes: usize,
    /// The first range, or `None` if the scan must not fill the cache.
    cache_range: Option<Range>,
    cache_reader: Option<CacheReader>,
    /// Whether the request is a lookup of a few rows in each of many ranges.
    is_lookup: bool,
    /// Whether the scan has read enough to start filling the cache.
    is_long: bool,
    batch_rows: usize,
    /// Row count of the cached block being reread for additional columns, or 0.
    block_rows: usize,
    bounds: PageBounds,
    started: Instant,
    output_rows: usize,
    output_bytes: usize,
    progress: ScanProgress,
}

impl BatchSource {
    /// Creates a source positioned at the start of its ranges.
    #[must_use]
    pub fn new(mut input: ScanInput, bounds: PageBounds) -> BatchSource {
        input.ranges.retain(|range| range.start < range.end);
        let plain = input.options.isolation == IsolationLevel::Si && input.options.access_locks.is_empty();
        // Cache entries are per table.
        let table =
            |range: Option<&Range>| range.and_then(|range| range.start.get(..PREFIX_LEN).map(<[u8]>::to_vec));
        let is_single_table = table(input.ranges.front()) == table(input.ranges.back());
        // A filter may have to scan many rows to fill even a small page.
        let may_be_long = bounds.rows >= BATCH_ROWS_MAX || !input.filter.is_empty();
        let can_use_cache = plain && is_single_table && !input.desc && may_be_long;
        let first = input.ranges.front().filter(|_| can_use_cache).cloned();
        let cache_reader = first.as_ref().and_then(|first| input.cache.open(&input.scan(first)));
        let is_lookup = input.ranges.len() > SCANNED_RANGES_MAX;
        let decoder = ScanDecoder::new(Arc::clone(&input.spec), BATCH_ROWS_MIN);
        input.options.key_only = !decoder.needs_value();
        BatchSource {
            zone_filters: input
                .filter
                .iter()
                .map(|condition| ZoneMapFilter::from_condition(condition, &input.spec, &input.ctx))
                .collect(),
            scanner: None,
            decoder,
            decoded_bytes: 0,
            cache_range: first.filter(|_| input.fill_cache && !is_lookup),
            batch_rows: if cache_reader.is_some() { BATCH_ROWS_MAX } else { BATCH_ROWS_MIN },
            cache_reader,
            is_lookup,
            is_long: false,
            block_rows: 0,
            bounds,
            started: Instant::now(),
            output_rows: 0,
            output_bytes: 0,
            progress: ScanProgress::default(),
            input,
        }
    }

    /// Returns the progress so far.
    #[must_use]
    pub fn progress(&self) -> &ScanProgress {
        &self.progress
    }

    /// Returns keys that split the unread ranges into at most `parts` parts, aligned to cached block
    /// boundaries.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn split_keys(&self, parts: usize) -> Result<Vec<Bytes>, Error> {
        let (Some(start), Some(last)) = (&self.progress.stopped_at, self.input.ranges.back()) else {
            return Ok(Vec::new());
        };
        let remaining = Range { start: start.clone(), end: last.end.clone() };
        let keys = split_keys::for_range(&remaining, parts, &self.input.snapshot)?.into_iter();
        let align = |key: Bytes| {
            self.cache_reader.as_ref().and_then(|reader| reader.block_start(&key)).unwrap_or(key)
        };
        let mut keys: Vec<Bytes> = keys.map(align).filter(|key| key > start).collect();
        keys.dedup();
        Ok(keys)
    }

    fn page_is_full(&self) -> bool {
        let yields = self.progress.scanned_keys >= CONTENDED_KEYS_MIN && cpu::is_contended();
        let time = if yields { self.bounds.time.min(self.bounds.contended_time) } else { self.bounds.time };
        let is_memory_full = self.input.ctx.memory.used_bytes() >= self.bounds.memory_bytes;
        self.output_rows >= self.bounds.rows
            || self.output_bytes >= self.bounds.bytes
            || self.progress.scanned_keys >= self.bounds.keys
            || (self.progress.scanned_keys > 0 && (is_memory_full || self.started.elapsed() >= time))
    }

    fn is_caching(&self) -> bool {
        self.cache_reader.is_some() && self.cache_range.is_some()
    }

    /// Returns the next batch of rows that pass the filter, or `None` at the end of the ranges or of the
    /// page.
    ///
    /// # Errors
    ///
    /// Fails on a blocking lock, a storage or evaluation error, or cancellation.
    pub fn next(&mut self) -> Result<Option<RecordBatch>, Error> {
        loop {
            self.input.ctx.check_killed()?;
            let next = self.input.ranges.front();
            let batch = if next.is_some() && !self.page_is_full() {
                self.step()?
            } else if self.decoder.rows() > 0 {
                self.flush_decoder()?
            } else {
                let resume_key =
                    |range: &Range| if self.input.desc { range.end.clone() } else { range.start.clone() };
                self.progress.stopped_at = next.map(resume_key);
                return Ok(None);
            };
            if let Some(found) = batch {
                let size = |column: &usize| dictionary::decoded_size(found.column(*column));
                self.output_rows += found.num_rows();
                self.output_bytes += self.input.projection.iter().map(size).sum::<usize>();
                return Ok(Some(found));
            }
        }
    }

    /// Reads the next segment of the ranges, from a cached block or from the engine.
    fn step(&mut self) -> Result<Option<RecordBatch>, Error> {
        let Some(reader) = self.cache_reader.as_ref().filter(|_| self.scanner.is_none()) else {
            return self.read();
        };
        let (result, block) = match reader.next(&self.input.ranges) {
            ScanSegment::Uncached { end, rows } => return self.read_to(&end, rows),
            // Patching a block costs more than reading a few rows.
            ScanSegment::Dirty { block, .. } if self.is_lookup => return self.read_to(&block.range.end, 0),
            // Emit the rows already decoded first, to preserve order.
            _ if self.decoder.rows() > 0 => return self.flush_decoder(),
            ScanSegment::Cached { block, ranges } => (self.read_block(&block, ranges, 0), block),
            ScanSegment::Dirty { block, keys } => (
                self.patch(&block, &keys).and_then(|patched| self.read_block(&patched, 1, keys.len())),
                block,
            ),
        };
        if let Err(Error::Unreadable(error)) = &result
            && let Some(reader) = &self.cache_reader
        {
            tracing::warn!(%error, "failed to read a column cache spill file; reading from the engine instead");
            reader.evict(&block);
            return self.read_to(&block.range.end, 0);
        }
        result
    }

    /// Rereads a cached block's changed keys in the first range, and replaces the block in the cache if
    /// possible.
    fn patch(&mut self, block: &ColumnBlock, keys: &[Vec<u8>]) -> Result<Arc<ColumnBlock>, Error> {
        let ScanInput { snapshot, options, ranges, .. } = &self.input;
        let part =
            Range { start: ranges[0].start.clone(), end: (&block.range.end).min(&ranges[0].end).clone() };
        let PatchedBlock { block, cacheable } = block.patched(&part, keys, snapshot, options)?;
        let block = Arc::new(block);
        self.progress.newer_seen |= !cacheable;
        if let Some(reader) = self.cache_reader.as_ref().filter(|_| cacheable && part == block.range) {
            reader.put(Arc::clone(&block));
        }
        Ok(block)
    }

    /// Returns a block's rows for the first `ranges` ranges. `changed` is the number of rows that were
    /// reread.
    fn read_block(
        &mut self,
        block: &ColumnBlock,
        ranges: usize,
        changed: usize,
    ) -> Result<Option<RecordBatch>, Error> {
        let Some(columns) = block.columns(&self.input.spec) else {
            return self.read_to(&block.range.end, block.rows);
        };
        let row_ranges = block.rows_in(self.input.ranges.iter().take(ranges))?;
        let rows: usize = row_ranges.iter().map(RowRange::len).sum();
        let evaluate =
            |zone_filter: &ZoneMapFilter| zone_filter.evaluate(columns[zone_filter.column], &self.input.ctx);
        let zone_results: Vec<Option<bool>> =
            self.zone_filters.iter().map(|filter| filter.as_ref().and_then(evaluate)).collect();
        let mut batch = None;
        if zone_results.contains(&Some(false)) {
            self.progress.skipped_keys += rows as u64;
        } else {
            let arrays = select_rows(
                columns.iter().map(|column| column.read()).collect::<Result<_, _>>()?,
                &row_ranges,
            )?;
            let bytes = arrays.iter().map(dictionary::decoded_size).sum();
            self.progress.scanned_bytes += bytes as u64;
            self.progress.spilled_keys +=
                if columns.iter().any(|column| column.is_spilled()) { rows as u64 } else { 0 };
            self.input.snapshot.count_read(rows, bytes);
            batch = self.filtered(arrays, rows, &zone_results)?;
        }
        self.progress.scanned_keys += rows as u64;
        self.progress.cached_keys += rows.saturating_sub(changed) as u64;
        self.input.ranges.drain(..ranges - 1);
        self.split_first_range(&block.range.end);
        self.input.ranges.pop_front();
        Ok(batch)
    }

    /// Filters and projects stored columns, or returns `None` if no row passes. Conditions already decided by
    /// the zone map are skipped.
    fn filtered(
        &self,
        arrays: Vec<ArrayRef>,
        rows: usize,
        zone_results: &[Option<bool>],
    ) -> Result<Option<RecordBatch>, Error> {
        let ScanInput { ctx, filter, projection, .. } = &self.input;
        let batch = dictionary::batch_from_columns(arrays, rows)?;
        let undecided =
            filter.iter().enumerate().filter(|(i, _)| zone_results.get(*i).is_none_or(Option::is_none));
        let passing = dictionary::filter_mask(
            &batch,
            &undecided.map(|(_, condition)| condition).collect::<Vec<_>>(),
            ctx,
        )?;
        Ok((passing.count_set_bits() > 0)
            .then(|| dictionary::select(&batch, &passing, projection))
            .transpose()?)
    }

    /// Splits the first range in two at `end`.
    fn split_first_range(&mut self, end: &Bytes) {
        let first = &mut self.input.ranges[0];
        if *end < first.end {
            let start = std::mem::replace(&mut first.start, end.clone());
            self.input.ranges.push_front(Range { start, end: end.clone() });
        }
    }

    /// Starts reading from the engine up to `end`. `block_rows` is the expected row count if `end` is the end
    /// of a block.
    fn read_to(&mut self, end: &Bytes, block_rows: usize) -> Result<Option<RecordBatch>, Error> {
        self.split_first_range(end);
        self.block_rows = block_rows;
        self.read()
    }

    /// Decodes pairs of the first range. Rows of short ranges accumulate into one batch, unless they are
    /// being cached.
    fn read(&mut self) -> Result<Option<RecordBatch>, Error> {
        let mut covered = self.input.ranges[0].clone();
        let mut keys = self.is_caching().then(BinaryBuilder::new);
        let mut scanner = self.scanner.take().unwrap_or_else(|| {
            let ScanInput { snapshot, options, desc, .. } = &self.input;
            MvccScanner::new(
                snapshot,
                &encoded_bound(&covered.start),
                &encoded_bound(&covered.end),
                *desc,
                options.clone(),
            )
        });
        let more = self.decode(&mut scanner, keys.as_mut())?;
        let stable_since = scanner.take_stable_since();
        self.progress.newer_seen |= stable_since.is_none();
        let left = &mut self.input.ranges[0];
        match if more { scanner.last_key()? } else { None } {
            Some(last) if self.input.desc => left.end = last.into(),
            Some(last) => left.start = [&last[..], &[0]].concat().into(),
            None => left.start = left.end.clone(),
        }
        covered.end = left.start.clone();
        if left.start < left.end {
            self.scanner = Some(scanner);
        } else {
            self.input.ranges.pop_front();
        }
        let rows = self.decoder.rows();
        if let (Some(reader), Some(mut keys), Some(ts)) = (&self.cache_reader, keys, stable_since)
            && rows > 0
        {
            let columns: Vec<CachedColumn> =
                self.decoder.finish().into_iter().map(CachedColumn::new).collect();
            let arrays = columns.iter().map(CachedColumn::read).collect::<Result<_, _>>()?;
            reader.insert_rows(covered, &keys.finish(), ts, columns);
            self.decoded_bytes = 0;
            self.maybe_start_caching();
            return self.filtered(arrays, rows, &[]);
        }
        self.maybe_start_caching();
        if rows > 0 && (more || self.is_caching()) { self.flush_decoder() } else { Ok(None) }
    }

    /// Fills the decoder. Returns `false` if the scanner is exhausted first.
    fn decode(
        &mut self,
        scanner: &mut MvccScanner,
        mut keys: Option<&mut BinaryBuilder>,
    ) -> Result<bool, Error> {
        let (rows_max, bytes_max) = match std::mem::take(&mut self.block_rows) {
            0 => (self.batch_rows, BATCH_BYTES_MAX),
            rows => (rows.max(self.batch_rows) + 1, 2 * BATCH_BYTES_MAX),
        };
        self.batch_rows = (self.batch_rows * 4).min(BATCH_ROWS_MAX);
        let decoder = &mut self.decoder;
        let bytes = &mut self.decoded_bytes;
        let with_key = decoder.needs_key() || keys.is_some();
        let before = (decoder.rows(), *bytes);
        let mut raw = Vec::with_capacity(64);
        let more = scanner.visit(&mut |key: PairKey<'_>, value: &[u8]| {
            *bytes += key.len() + value.len();
            raw.clear();
            if with_key {
                key.raw_into(&mut raw)?;
            }
            decoder.push(&raw, value).map_err(Error::Expr)?;
            if let Some(keys) = &mut keys {
                keys.append_value(&raw);
            }
            Ok::<bool, Error>(decoder.rows() < rows_max && *bytes + decoder.default_bytes() < bytes_max)
        })?;
        let rows = decoder.rows() - before.0;
        let bytes = *bytes - before.1;
        self.progress.scanned_keys += rows as u64;
        self.progress.scanned_bytes += bytes as u64;
        self.input.snapshot.count_read(rows, bytes);
        Ok(more)
    }

    /// Drains the decoder and returns the rows that pass the filter.
    fn flush_decoder(&mut self) -> Result<Option<RecordBatch>, Error> {
        let rows = self.decoder.rows();
        let arrays = self.decoder.finish();
        self.decoded_bytes = 0;
        self.filtered(arrays, rows, &[])
    }

    /// Once the scan is long, starts filling the column cache and stops filling the engine's block cache.
    fn maybe_start_caching(&mut self) {
        let is_long = self.progress.scanned_keys >= CACHE_AFTER_ROWS
            || self.progress.scanned_bytes >= CACHE_AFTER_BYTES;
        let Some(first) = self.cache_range.as_ref().filter(|_| is_long && !self.is_long) else { return };
        self.is_long = true;
        self.cache_reader = self.input.cache.start_caching(&self.input.scan(first));
        self.input.options.skip_cache |= self.cache_reader.is_some();
        self.scanner = None;
    }
}

/// Selects the given row ranges from each array.
fn select_rows(arrays: Vec<ArrayRef>, row_ranges: &[RowRange]) -> Result<Vec<ArrayRef>, rutile_error::Error> {
    if let [rows] = row_ranges {
        let slice = |array: ArrayRef| {
            if array.len() == rows.len() { array } else { array.slice(rows.start, rows.len()) }
        };
        return Ok(arrays.into_iter().map(slice).collect());
    }
    let rows = UInt32Array::from_iter_values(row_ranges.iter().cloned().flatten().map(|row| row as u32));
    Ok(take_arrays(&arrays, &rows, None)?)
}
