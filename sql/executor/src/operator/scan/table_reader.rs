//! Table scan: reads ranges of handles and decodes the rows page by page.

use std::collections::VecDeque;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_client::{KeyRange, KvPair, ReadView, ScanOptions, TxnScanner};
use rutile_expr::index_key;

use super::key_ranges;
use super::row_batch::BatchDecoder;
use super::row_fetch::RowFetch;
use crate::operator::filter;
use crate::operator::limit;
use crate::operator::limit::Bounds;
use crate::operator::{ExecContext, RowStream};
use rutile_catalog::model::HandleKind;
use rutile_catalog::table::index::key_part;
use rutile_catalog::table::row::{PREFIX_LEN, table_of_key};
use rutile_error::{Error, Result};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::TableReader;

pub(crate) fn open(reader: &TableReader, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let ranges = key_ranges::for_table(&reader.access, &reader.conditions, &ctx.eval)?;
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::for_rows(&reader.access, schema.arrow(), &ctx.eval, 64)?;
    let rows = match single_rows(reader, &ranges) {
        Some(keys) => RowSource::Keys(RowFetch::new(keys)),
        None => {
            let bounds = bounds.filter(|_| reader.filter.is_empty());
            RowSource::Ranges(PagedScan::new(
                ranges,
                reader.desc,
                reader.keep_order,
                decoder.keys_only(),
                bounds,
            ))
        }
    };
    let state = TableScanState {
        reader: reader.clone(),
        decoder,
        rows,
        ctx: ctx.clone(),
        remaining: row_limit(bounds),
    };
    Ok(futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed())
}

/// Returns the maximum number of rows that a reader must produce.
pub(crate) fn row_limit(bounds: Option<Bounds>) -> usize {
    bounds.map_or(usize::MAX, Bounds::fetch)
}

/// If there are several ranges and each holds at most one row, returns their keys for a batch get.
pub(crate) fn single_rows(reader: &TableReader, ranges: &VecDeque<KeyRange>) -> Option<Vec<Bytes>> {
    if ranges.len() < 2 || reader.keep_order || reader.limit.is_some() {
        return None;
    }
    let table = &reader.access.table;
    if let (HandleKind::Common, Some(primary)) = (&table.handle, table.primary()) {
        let key = |range: &KeyRange| {
            let mut rest = range.start.get(PREFIX_LEN..)?;
            for part in &primary.columns {
                let part = key_part(table.columns[part.offset].key_type(), part);
                rest = rest.get(index_key::encoded_len(rest, &part).ok()?..)?;
            }
            (rest.is_empty() && range.end <= KeyRange::prefix(&range.start).end).then(|| range.start.clone())
        };
        return ranges.iter().map(key).collect();
    }
    let handle = |key: &Bytes| {
        let handle = key.get(PREFIX_LEN..)?;
        Some(u64::from_be_bytes(handle.try_into().ok()?))
    };
    let key = |range: &KeyRange| {
        let next = handle(&range.start)?.checked_add(1);
        (next.is_some() && next == handle(&range.end)).then(|| range.start.clone())
    };
    ranges.iter().map(key).collect()
}

/// The way the rows are read.
enum RowSource {
    Ranges(PagedScan),
    Keys(RowFetch),
}

struct TableScanState {
    reader: TableReader,
    decoder: BatchDecoder,
    rows: RowSource,
    ctx: ExecContext,
    remaining: usize,
}

impl TableScanState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.remaining > 0 {
            self.ctx.statement.check_cancelled()?;
            let view = self.ctx.view().await?;
            let pairs = match &mut self.rows {
                RowSource::Ranges(pages) => pages.next(&view).await?,
                RowSource::Keys(fetch) => fetch.next(&view).await?,
            };
            let Some(pairs) = pairs else { return Ok(None) };
            let batch = self.decoder.decode(&pairs)?;
            let batch = filter::filter(batch, &self.reader.filter, &self.ctx.eval)?;
            if batch.num_rows() > 0 {
                let batch = batch.slice(0, batch.num_rows().min(self.remaining));
                self.remaining -= batch.num_rows();
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }
}

/// A paged scan of several ranges, in order. Partitions are merged if key order is required.
pub(crate) struct PagedScan {
    sources: VecDeque<PartitionScan>,
    options: ScanOptions,
}

/// The scan of one table's or partition's ranges.
struct PartitionScan {
    ranges: VecDeque<KeyRange>,
    scanner: Option<TxnScanner>,
    /// Pairs that were read but not returned yet.
    buffered: VecDeque<KvPair>,
}

impl PagedScan {
    /// Creates a scan. Pass `bounds` only if every pair becomes an output row.
    pub(crate) fn new(
        mut ranges: VecDeque<KeyRange>,
        desc: bool,
        keep_order: bool,
        key_only: bool,
        bounds: Option<Bounds>,
    ) -> Self {
        if desc {
            ranges.make_contiguous().reverse();
        }
        let limit = bounds.map(Bounds::fetch).filter(|fetch| *fetch != usize::MAX);
        let options = ScanOptions { limit, reverse: desc, key_only, ..ScanOptions::default() };
        let mut sources: VecDeque<PartitionScan> = VecDeque::new();
        for range in ranges {
            let same = |source: &PartitionScan| {
                source
                    .ranges
                    .back()
                    .is_some_and(|last| table_of_key(&last.start) == table_of_key(&range.start))
            };
            match sources.back_mut() {
                Some(last) if !keep_order || same(last) => last.ranges.push_back(range),
                _ => {
                    let ranges = VecDeque::from([range]);
                    sources.push_back(PartitionScan { ranges, scanner: None, buffered: VecDeque::new() });
                }
            }
        }
        PagedScan { sources, options }
    }

    /// Returns the next page, or `None` at the end.
    pub(crate) async fn next(&mut self, view: &ReadView) -> Result<Option<Vec<KvPair>>> {
        match self.sources.len() {
            0 => Ok(None),
            1 if self.sources[0].buffered.is_empty() => self.sources[0].next(view, self.options).await,
            _ => self.merged(view).await,
        }
    }

    /// Merges the partitions' pairs in key order, until one partition's buffer is empty.
    async fn merged(&mut self, view: &ReadView) -> Result<Option<Vec<KvPair>>> {
        let options = self.options;
        let unread = self.sources.iter_mut().filter(|source| source.buffered.is_empty());
        let reads = unread.map(|source| async move {
            let page = source.next(view, options).await?;
            source.buffered = page.unwrap_or_default().into();
            Ok::<_, Error>(())
        });
        futures::future::try_join_all(reads).await?;
        self.sources.retain(|source| !source.buffered.is_empty());
        let mut page = Vec::new();
        while self.sources.iter().all(|source| !source.buffered.is_empty()) {
            // Keys are comparable after the partition id prefix.
            let order = |a: &usize, b: &usize| self.sources[*a].next_key().cmp(self.sources[*b].next_key());
            let indexes = 0..self.sources.len();
            let next = if options.reverse { indexes.max_by(order) } else { indexes.min_by(order) };
            let Some(index) = next else { break };
            page.extend(self.sources[index].buffered.pop_front());
        }
        Ok((!page.is_empty()).then_some(page))
    }
}

impl PartitionScan {
    /// Returns the next pair's key without the partition id prefix.
    fn next_key(&self) -> &[u8] {
        self.buffered.front().and_then(|pair| pair.key.get(PREFIX_LEN..)).unwrap_or_default()
    }

    async fn next(&mut self, view: &ReadView, options: ScanOptions) -> Result<Option<Vec<KvPair>>> {
        loop {
            if self.scanner.is_none() {
                let Some(range) = self.ranges.pop_front() else { return Ok(None) };
                self.scanner = Some(view.scan(range, options));
            }
            let Some(scanner) = &mut self.scanner else { return Ok(None) };
            match scanner.next_page().await? {
                Some(page) if !page.is_empty() => return Ok(Some(page)),
                Some(_) => {}
                None => self.scanner = None,
            }
        }
    }
}
