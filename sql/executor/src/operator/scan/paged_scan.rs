//! A scan of the key ranges of a table or index, in pages whose size follows the demand for rows.

use std::collections::VecDeque;

use rutile_client::{KvPair, ReadView, ScanOptions, TxnScanner};
use rutile_error::{Error, Result};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::RowLookup;
use rutile_schema::table::row::table_of_key;
use rutile_types::scan::PREFIX_LEN;

use crate::operator::ExecContext;
use crate::operator::limit::{Bounds, Offset};

/// Maximum size of a first page that is sized by a LIMIT.
const FIRST_PAGE_PAIRS_MAX: usize = 512;
/// Minimum size to which a page is shortened.
const SHORTENED_PAGE_PAIRS_MIN: usize = 32;
/// Number of pairs in the first page for each row that is wanted from a filter.
const PAIRS_PER_FILTERED_ROW: usize = 2;

/// A paged scan of several ranges, in order. Partitions are merged if key order is required.
pub(super) struct PagedScan {
    sources: VecDeque<PartitionScan>,
    keep_order: bool,
    settings: ScanSettings,
    /// The rows to skip before the first page.
    offset: Option<Offset>,
    /// The number of pairs after which the caller wants to decide whether to go on.
    pairs_until_check: usize,
}

/// The settings of each partition's scanner.
struct ScanSettings {
    options: ScanOptions,
    first_page: Option<usize>,
    row_lookup: Option<RowLookup>,
}

/// The scan of one table's or partition's ranges.
#[derive(Default)]
struct PartitionScan {
    /// The ranges in ascending order, until the scanner takes them.
    ranges: VecDeque<KeyRange>,
    scanner: Option<Box<TxnScanner>>,
    /// Pairs that were read but not returned yet.
    buffered: VecDeque<KvPair>,
}

impl PagedScan {
    pub(super) fn new(ranges: VecDeque<KeyRange>, desc: bool, keep_order: bool, key_only: bool) -> Self {
        let mut sources: VecDeque<PartitionScan> = VecDeque::with_capacity(1);
        for range in ranges {
            let follows = |last: &KeyRange| {
                table_of_key(&last.start) == table_of_key(&range.start) && last.end <= range.start
            };
            match sources.back_mut() {
                Some(source) if source.ranges.back().is_some_and(follows) => source.ranges.push_back(range),
                _ => sources.push_back(PartitionScan { ranges: [range].into(), ..PartitionScan::default() }),
            }
        }
        if desc {
            sources.make_contiguous().reverse();
        }
        let options = ScanOptions { reverse: desc, key_only, ..ScanOptions::default() };
        let settings = ScanSettings { options, first_page: None, row_lookup: None };
        PagedScan { sources, keep_order, settings, offset: None, pairs_until_check: usize::MAX }
    }

    /// Sizes the pages by the reader's own `bounds` and by the rows that are wanted from it. `is_filtered`
    /// says that not every pair becomes a row.
    pub(super) fn for_demand(mut self, bounds: Option<Bounds>, is_filtered: bool, ctx: &ExecContext) -> Self {
        let limit = bounds.map(Bounds::fetch).filter(|fetch| *fetch != usize::MAX);
        let pairs_per_row = if is_filtered { PAIRS_PER_FILTERED_ROW } else { 1 };
        let pairs = |rows: usize| rows.saturating_mul(pairs_per_row).min(FIRST_PAGE_PAIRS_MAX);
        self.settings.first_page = ctx.first_batch_rows().or(limit).map(pairs);
        if !is_filtered {
            self.settings.options.limit = limit;
            self.offset = ctx.offset.clone();
        }
        self
    }

    /// Sets the number of pairs in the first page.
    pub(super) fn with_first_page(mut self, pairs: usize) -> Self {
        self.settings.first_page = Some(pairs);
        self
    }

    /// Keeps the next page from going far beyond `pairs` pairs.
    pub(super) fn check_after(&mut self, pairs: usize) {
        self.pairs_until_check = pairs;
    }

    /// Asks for the rows of the scanned index entries from now on, or no longer. See
    /// [`PagedScan::take_rows`].
    pub(super) fn set_row_lookup(&mut self, lookup: Option<RowLookup>) {
        if self.is_merged() {
            return;
        }
        for scanner in self.sources.iter_mut().filter_map(|source| source.scanner.as_mut()) {
            scanner.set_row_lookup(lookup.clone());
        }
        self.settings.row_lookup = lookup;
    }

    /// Returns the committed row of each of the first entries in the last page, where the store sent it.
    pub(super) fn take_rows(&mut self) -> impl Iterator<Item = Option<KvPair>> + use<> {
        let scanner = self.sources.front_mut().and_then(|source| source.scanner.as_deref_mut());
        scanner.map(TxnScanner::take_rows).into_iter().flatten()
    }

    pub(super) fn is_descending(&self) -> bool {
        self.settings.options.reverse
    }

    /// Returns true if the scan is known to have no further page.
    pub(super) fn is_at_end(&self) -> bool {
        self.sources.iter().all(|source| source.unread_ranges().is_some_and(VecDeque::is_empty))
    }

    /// Returns the unread ranges in ascending order, if they all belong to one partition and nothing is
    /// buffered.
    pub(super) fn unread_ranges(&self) -> Option<Vec<KeyRange>> {
        let source = self.sources.front().filter(|_| self.sources.len() == 1)?;
        let mut ranges: Vec<KeyRange> = source.unread_ranges()?.iter().cloned().collect();
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        Some(ranges)
    }

    fn is_merged(&self) -> bool {
        self.keep_order && self.sources.len() > 1
    }

    /// Returns the next non-empty page, or `None` at the end.
    pub(super) async fn next(&mut self, view: &ReadView, ctx: &ExecContext) -> Result<Option<Vec<KvPair>>> {
        if self.is_merged() || self.sources.front().is_some_and(|source| !source.buffered.is_empty()) {
            self.offset = None;
            return Box::pin(self.merged(view)).await;
        }
        let pairs_max =
            std::mem::replace(&mut self.pairs_until_check, usize::MAX).min(ctx.rows_left_in_turn());
        while let Some(source) = self.sources.front_mut() {
            let scanner = source.scanner(view, &self.settings);
            scanner.shorten_next_page(pairs_max.max(SHORTENED_PAGE_PAIRS_MIN));
            if let Some(offset) = &self.offset {
                Box::pin(skip(scanner, offset, ctx)).await?;
            }
            if let Some(page) = scanner.next_page().await? {
                self.offset = None;
                return Ok(Some(page));
            }
            self.sources.pop_front();
        }
        Ok(None)
    }

    /// Merges the partitions' pairs in key order, until one partition's buffer is empty.
    async fn merged(&mut self, view: &ReadView) -> Result<Option<Vec<KvPair>>> {
        let settings = &self.settings;
        let unread = self.sources.iter_mut().filter(|source| source.buffered.is_empty());
        let reads = unread.map(|source| async move {
            let page = source.scanner(view, settings).next_page().await?;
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
            let next = if self.is_descending() { indexes.max_by(order) } else { indexes.min_by(order) };
            let Some(index) = next else { break };
            page.extend(self.sources[index].buffered.pop_front());
        }
        Ok((!page.is_empty()).then_some(page))
    }
}

/// Skips as many rows of an OFFSET as the scanner can.
async fn skip(scanner: &mut TxnScanner, offset: &Offset, ctx: &ExecContext) -> Result<()> {
    loop {
        ctx.statement.check_cancelled()?;
        let skipped = scanner.skip(offset.rows_left()).await?;
        if skipped == 0 {
            return Ok(());
        }
        offset.record_skipped(skipped);
        ctx.eval.stage.add_examined(skipped as u64);
    }
}

impl PartitionScan {
    /// Returns the next pair's key without the partition id prefix.
    fn next_key(&self) -> &[u8] {
        self.buffered.front().and_then(|pair| pair.key.get(PREFIX_LEN..)).unwrap_or_default()
    }

    /// Returns the unread ranges, unless pairs that precede them remain to be returned.
    fn unread_ranges(&self) -> Option<&VecDeque<KeyRange>> {
        let ranges = self.scanner.as_deref().map_or(Some(&self.ranges), TxnScanner::unread_ranges);
        ranges.filter(|_| self.buffered.is_empty())
    }

    fn scanner(&mut self, view: &ReadView, settings: &ScanSettings) -> &mut TxnScanner {
        self.scanner.get_or_insert_with(|| {
            let mut scanner = view.scan_ranges(std::mem::take(&mut self.ranges), settings.options);
            if let Some(pairs) = settings.first_page {
                scanner = scanner.with_first_page(pairs);
            }
            scanner.set_row_lookup(settings.row_lookup.clone());
            Box::new(scanner)
        })
    }
}
