//! Visible rows of ranges as batches.
//!
//! They come from the engine, or, where a range is scanned again and again, from its decoded columns ([`super::cache`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{Array, ArrayRef, BinaryBuilder, UInt32Array};
use arrow::compute::take_arrays;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use rutile_expr::expr::dictionary;
use rutile_expr::store_plan::scan::{PREFIX_LEN, ScanDecoder, ScanSpec};
use rutile_expr::{EvalContext, Expr};
use rutile_proto::codec;
use rutile_proto::kvrpcpb::IsolationLevel;

use super::block::{Block, Patched, Rows};
use super::cache::{ColumnCache, Piece, Reading, Scan};
use super::column::{Column, Limits};
use super::cuts;
use crate::mvcc::ReadOptions;
use crate::mvcc::pair::PairKey;
use crate::mvcc::scanner::Scanner;
use crate::raftstore::RegionSnapshot;
use crate::txn;

/// Rows of the first batch; later ones grow.
const BATCH_ROWS_MIN: usize = 64;
pub const BATCH_ROWS_MAX: usize = 4096;
/// A batch of long values ends earlier, to stay in the processor's cache.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A scan that has read so much may leave its columns to the next one.
const KEPT_AFTER_ROWS: u64 = 4096;
const KEPT_AFTER_BYTES: u64 = 4 << 20;
/// More ranges are keys that are looked up.
const SCANNED_RANGES_MAX: usize = 4;

/// `[start, end)` in request form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Range {
    pub start: Bytes,
    pub end: Bytes,
}

/// When a page ends.
#[derive(Debug, Clone, Copy)]
pub struct PageBounds {
    /// Rows given; `usize::MAX` for steps that give fewer than they take.
    pub rows: usize,
    pub bytes: usize,
    /// Keys looked at.
    pub keys: u64,
    pub time: Duration,
}

/// What to read.
pub struct Input {
    pub snapshot: RegionSnapshot,
    pub options: ReadOptions,
    /// In scan order.
    pub ranges: VecDeque<Range>,
    pub desc: bool,
    pub spec: Arc<ScanSpec>,
    pub ctx: Arc<EvalContext>,
    /// Conditions on the scan's columns.
    pub filter: Vec<Expr>,
    /// The columns that are needed of rows that pass.
    pub wanted: Vec<usize>,
    /// What is decoded may be asked for again.
    pub keeps: bool,
    /// What earlier scans have decoded.
    pub cache: Arc<ColumnCache>,
}

impl Input {
    fn scan<'a>(&'a self, first: &'a Range) -> Scan<'a> {
        Scan { snapshot: &self.snapshot, spec: &self.spec, first, ts: self.options.ts }
    }
}

/// What has been read so far.
#[derive(Debug, Default, Clone)]
pub struct Progress {
    pub scanned_keys: u64,
    pub scanned_bytes: u64,
    /// Of the keys, those whose columns were decoded already.
    pub kept_keys: u64,
    /// Of these, those that came from files, and those of blocks in which no row could pass.
    pub filed_keys: u64,
    pub skipped_keys: u64,
    /// Where the scan stopped before its end: the first key not read (the end of what is not read, backwards).
    pub stopped_at: Option<Bytes>,
    /// Of a key that was read, a version newer than the snapshot was met.
    pub newer_seen: bool,
}

/// What can stop a page.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Txn(#[from] txn::Error),
    #[error(transparent)]
    Expr(#[from] rutile_expr::Error),
    /// A file of kept columns is damaged; the engine has their rows.
    #[error("kept columns: {0}")]
    Unreadable(std::io::Error),
    /// The caller does not wait any more.
    #[error("cancelled")]
    Cancelled,
}

impl From<crate::mvcc::Error> for Error {
    fn from(error: crate::mvcc::Error) -> Self {
        Error::Txn(error.into())
    }
}

/// Reads batch by batch. Batches are coded ([`coded`]), and have the wanted columns only.
pub struct Source {
    input: Input,
    /// Of each condition of the filter.
    limits: Vec<Option<Limits>>,
    /// Over the first range.
    scanner: Option<Scanner>,
    decoder: ScanDecoder,
    /// Of the pairs in the decoder.
    decoded_bytes: usize,
    /// The first range; `None` where nothing is to be kept.
    scanned: Option<Range>,
    reading: Option<Reading>,
    /// Rows are looked up: there are few in each of many ranges.
    looks_up: bool,
    /// It has come so far that it keeps what it reads.
    is_long: bool,
    batch_rows: usize,
    /// A kept block of so many rows is being read, for further columns.
    block_rows: usize,
    bounds: PageBounds,
    started: Instant,
    given_rows: usize,
    given_bytes: usize,
    progress: Progress,
}

impl Source {
    /// A source at the beginning of its ranges.
    #[must_use]
    pub fn new(mut input: Input, bounds: PageBounds) -> Source {
        input.ranges.retain(|range| range.start < range.end);
        let plain = input.options.isolation == IsolationLevel::Si && input.options.access_locks.is_empty();
        // What is kept belongs to one table.
        let table =
            |range: Option<&Range>| range.and_then(|range| range.start.get(..PREFIX_LEN).map(<[u8]>::to_vec));
        let is_of_one = table(input.ranges.front()) == table(input.ranges.back());
        let takes_any = plain && is_of_one && !input.desc && bounds.rows >= BATCH_ROWS_MAX;
        let first = input.ranges.front().filter(|_| takes_any).cloned();
        let reading = first.as_ref().and_then(|first| input.cache.open(&input.scan(first)));
        let looks_up = input.ranges.len() > SCANNED_RANGES_MAX;
        let decoder = ScanDecoder::new(Arc::clone(&input.spec), Arc::clone(&input.ctx), BATCH_ROWS_MIN);
        input.options.key_only = !decoder.needs_value();
        Source {
            limits: input
                .filter
                .iter()
                .map(|condition| Limits::of(condition, &input.spec, &input.ctx))
                .collect(),
            scanner: None,
            decoder,
            decoded_bytes: 0,
            scanned: first.filter(|_| input.keeps && !looks_up),
            batch_rows: if reading.is_some() { BATCH_ROWS_MAX } else { BATCH_ROWS_MIN },
            reading,
            looks_up,
            is_long: false,
            block_rows: 0,
            bounds,
            started: Instant::now(),
            given_rows: 0,
            given_bytes: 0,
            progress: Progress::default(),
            input,
        }
    }

    /// What has been read so far.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Keys that cut what the page has left into so many parts at most, between kept blocks.
    pub fn cuts(&self, parts: usize) -> Result<Vec<Bytes>, Error> {
        let (Some(start), Some(last)) = (&self.progress.stopped_at, self.input.ranges.back()) else {
            return Ok(Vec::new());
        };
        let left = Range { start: start.clone(), end: last.end.clone() };
        let cuts = cuts::of(&left, parts, &self.input.snapshot)?.into_iter();
        let between =
            |cut: Bytes| self.reading.as_ref().and_then(|reading| reading.block_start(&cut)).unwrap_or(cut);
        let mut cuts: Vec<Bytes> = cuts.map(between).filter(|cut| cut > start).collect();
        cuts.dedup();
        Ok(cuts)
    }

    fn page_is_full(&self) -> bool {
        self.given_rows >= self.bounds.rows
            || self.given_bytes >= self.bounds.bytes
            || self.progress.scanned_keys >= self.bounds.keys
            || (self.progress.scanned_keys > 0 && self.started.elapsed() >= self.bounds.time)
    }

    fn keeps(&self) -> bool {
        self.reading.is_some() && self.scanned.is_some()
    }

    /// The next rows that pass the filter; `None` at the end of the ranges, or of the page.
    pub fn next(&mut self) -> Result<Option<RecordBatch>, Error> {
        loop {
            self.input.ctx.check_killed()?;
            let next = self.input.ranges.front();
            let found = if next.is_some() && !self.page_is_full() {
                self.step()?
            } else if self.decoder.rows() > 0 {
                self.decoded()?
            } else {
                let at =
                    |range: &Range| if self.input.desc { range.end.clone() } else { range.start.clone() };
                self.progress.stopped_at = next.map(at);
                return Ok(None);
            };
            if let Some(found) = found {
                let size = |at: &usize| dictionary::plain_size(found.column(*at));
                self.given_rows += found.num_rows();
                self.given_bytes += self.input.wanted.iter().map(size).sum::<usize>();
                return Ok(Some(found));
            }
        }
    }

    /// Goes on at the beginning of the ranges, in a block or in the engine.
    fn step(&mut self) -> Result<Option<RecordBatch>, Error> {
        let Some(reading) = self.reading.as_ref().filter(|_| self.scanner.is_none()) else {
            return self.read();
        };
        let (taken, block) = match reading.next(&self.input.ranges) {
            Piece::Unread { end, rows } => return self.read_to(&end, rows),
            // To patch a block costs more than to read a few rows.
            Piece::Changed { block, .. } if self.looks_up => return self.read_to(&block.range.end, 0),
            // Rows come in their order.
            _ if self.decoder.rows() > 0 => return self.decoded(),
            Piece::Kept { block, ranges } => (self.take(&block, ranges, 0), block),
            Piece::Changed { block, keys } => {
                (self.patch(&block, &keys).and_then(|patched| self.take(&patched, 1, keys.len())), block)
            }
        };
        if let (Err(Error::Unreadable(error)), Some(reading)) = (&taken, &self.reading) {
            tracing::warn!(%error, "kept columns cannot be read from their file; they are decoded anew");
            reading.forget(&block);
            return self.read_to(&block.range.end, 0);
        }
        taken
    }

    /// A kept block with what has changed in the first range read anew, which takes its place.
    fn patch(&mut self, block: &Block, keys: &[Vec<u8>]) -> Result<Arc<Block>, Error> {
        let Input { snapshot, options, ctx, ranges, .. } = &self.input;
        let part =
            Range { start: ranges[0].start.clone(), end: (&block.range.end).min(&ranges[0].end).clone() };
        let Patched { block, lasts } = block.patched(&part, keys, snapshot, options, ctx)?;
        let block = Arc::new(block);
        self.progress.newer_seen |= !lasts;
        if let Some(reading) = self.reading.as_ref().filter(|_| lasts && part == block.range) {
            reading.put(Arc::clone(&block));
        }
        Ok(block)
    }

    /// The rows that a block has of the first so many ranges; `changed` were read anew.
    fn take(&mut self, block: &Block, ranges: usize, changed: usize) -> Result<Option<RecordBatch>, Error> {
        let Some(columns) = block.columns(&self.input.spec) else {
            return self.read_to(&block.range.end, block.rows);
        };
        let places = block.rows_in(self.input.ranges.iter().take(ranges))?;
        let rows: usize = places.iter().map(Rows::len).sum();
        let verdict = |limits: &Limits| limits.verdict(columns[limits.column], &self.input.ctx);
        let verdicts: Vec<Option<bool>> =
            self.limits.iter().map(|limits| limits.as_ref().and_then(verdict)).collect();
        let mut found = None;
        if verdicts.contains(&Some(false)) {
            self.progress.skipped_keys += rows as u64;
        } else {
            let arrays =
                picked(columns.iter().map(|column| column.read()).collect::<Result<_, _>>()?, &places)?;
            let bytes = arrays.iter().map(dictionary::plain_size).sum();
            self.progress.scanned_bytes += bytes as u64;
            self.progress.filed_keys +=
                if columns.iter().any(|column| column.is_filed()) { rows as u64 } else { 0 };
            self.input.snapshot.count_read(rows, bytes);
            found = self.filtered(arrays, rows, &verdicts)?;
        }
        self.progress.scanned_keys += rows as u64;
        self.progress.kept_keys += rows.saturating_sub(changed) as u64;
        self.input.ranges.drain(..ranges - 1);
        self.cut_first_range(&block.range.end);
        self.input.ranges.pop_front();
        Ok(found)
    }

    /// The rows that pass the filter, if any does, of columns as they are stored. Conditions with a verdict hold for all.
    fn filtered(
        &self,
        arrays: Vec<ArrayRef>,
        rows: usize,
        verdicts: &[Option<bool>],
    ) -> Result<Option<RecordBatch>, Error> {
        let Input { spec, ctx, filter, wanted, .. } = &self.input;
        let arrays = spec.columns.iter().zip(arrays).map(|(column, array)| column.in_session(array, ctx));
        let all = dictionary::batch_of(arrays.collect(), rows)?;
        let open = filter.iter().enumerate().filter(|(at, _)| verdicts.get(*at).is_none_or(Option::is_none));
        let passing =
            dictionary::passing(&all, &open.map(|(_, condition)| condition).collect::<Vec<_>>(), ctx)?;
        Ok((passing.count_set_bits() > 0).then(|| dictionary::select(&all, &passing, wanted)).transpose()?)
    }

    /// What the first range has behind `end` becomes the second one.
    fn cut_first_range(&mut self, end: &Bytes) {
        let first = &mut self.input.ranges[0];
        if *end < first.end {
            let start = std::mem::replace(&mut first.start, end.clone());
            self.input.ranges.push_front(Range { start, end: end.clone() });
        }
    }

    /// Begins to read the engine up to a key; `block_rows` are expected there if it is the end of a block.
    fn read_to(&mut self, end: &Bytes, block_rows: usize) -> Result<Option<RecordBatch>, Error> {
        self.cut_first_range(end);
        self.block_rows = block_rows;
        self.read()
    }

    /// Decodes pairs of the first range. Those of short ranges wait for more, unless they are kept.
    fn read(&mut self) -> Result<Option<RecordBatch>, Error> {
        let mut covered = self.input.ranges[0].clone();
        let mut keys = self.keeps().then(BinaryBuilder::new);
        let mut scanner = self.scanner.take().unwrap_or_else(|| {
            let Input { snapshot, options, desc, .. } = &self.input;
            Scanner::new(snapshot, &encoded(&covered.start), &encoded(&covered.end), *desc, options.clone())
        });
        let more = self.decode(&mut scanner, keys.as_mut())?;
        let settled = scanner.take_settled();
        self.progress.newer_seen |= settled.is_none();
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
        if let (Some(reading), Some(mut keys), Some(ts)) = (&self.reading, keys, settled)
            && rows > 0
        {
            let columns: Vec<Column> = self.decoder.finish_stored().into_iter().map(Column::new).collect();
            let arrays = columns.iter().map(Column::read).collect::<Result<_, _>>()?;
            reading.keep(covered, &keys.finish(), ts, columns);
            self.decoded_bytes = 0;
            self.consider_keeping();
            return self.filtered(arrays, rows, &[]);
        }
        self.consider_keeping();
        if rows > 0 && (more || self.keeps()) { self.decoded() } else { Ok(None) }
    }

    /// Fills the decoder; false if the scanner ends before.
    fn decode(&mut self, scanner: &mut Scanner, mut keys: Option<&mut BinaryBuilder>) -> Result<bool, Error> {
        let (wanted, bytes_max) = match std::mem::take(&mut self.block_rows) {
            0 => (self.batch_rows, BATCH_BYTES_MAX),
            rows => (rows.max(self.batch_rows) + 1, 2 * BATCH_BYTES_MAX),
        };
        self.batch_rows = (self.batch_rows * 4).min(BATCH_ROWS_MAX);
        let (decoder, bytes) = (&mut self.decoder, &mut self.decoded_bytes);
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
            Ok::<bool, Error>(decoder.rows() < wanted && *bytes < bytes_max)
        })?;
        let (rows, bytes) = (decoder.rows() - before.0, *bytes - before.1);
        self.progress.scanned_keys += rows as u64;
        self.progress.scanned_bytes += bytes as u64;
        self.input.snapshot.count_read(rows, bytes);
        Ok(more)
    }

    /// What passes of the rows in the decoder.
    fn decoded(&mut self) -> Result<Option<RecordBatch>, Error> {
        let (rows, arrays) = (self.decoder.rows(), self.decoder.finish_stored());
        self.decoded_bytes = 0;
        self.filtered(arrays, rows, &[])
    }

    /// A scan that has come far keeps what it reads from here on, and leaves the engine's cache to others.
    fn consider_keeping(&mut self) {
        let is_long =
            self.progress.scanned_keys >= KEPT_AFTER_ROWS || self.progress.scanned_bytes >= KEPT_AFTER_BYTES;
        let Some(first) = self.scanned.as_ref().filter(|_| is_long && !self.is_long) else { return };
        self.is_long = true;
        self.reading = self.input.cache.begin(&self.input.scan(first));
        self.input.options.skip_cache |= self.reading.is_some();
        self.scanner = None;
    }
}

/// Some rows of arrays.
fn picked(arrays: Vec<ArrayRef>, places: &[Rows]) -> Result<Vec<ArrayRef>, rutile_expr::Error> {
    if let [rows] = places {
        let slice = |array: ArrayRef| {
            if array.len() == rows.len() { array } else { array.slice(rows.start, rows.len()) }
        };
        return Ok(arrays.into_iter().map(slice).collect());
    }
    let rows = UInt32Array::from_iter_values(places.iter().cloned().flatten().map(|row| row as u32));
    Ok(take_arrays(&arrays, &rows, None)?)
}

fn encoded(raw: &[u8]) -> Vec<u8> {
    if raw.is_empty() { Vec::new() } else { codec::encoded_bytes(raw) }
}
