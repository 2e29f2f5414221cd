//! Skip scan and loose index scan: seeks from one value of a key prefix to the next, and reads only the
//! requested rows of each. See "Skip Scan Range Access Method" and "Loose Index Scan" in the MySQL manual.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use rutile_client::{KvPair, ReadView, ScanOptions, TxnScanner};
use rutile_error::{Error, Result};
use rutile_expr::{Expr, batch};
use rutile_planner::plan::AsOf;
use rutile_planner::plan::physical::{PhysicalNode, PhysicalPlan};
use rutile_planner::plan::range::SkipRows;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index::key_part;
use rutile_types::index_key;
use rutile_types::scan::{INDEX_ID_LEN, PREFIX_LEN};

use super::key_ranges::{self, Suffixes};
use super::row_batch::BatchDecoder;
use crate::operator::{ExecContext, RowStream};

/// Number of rows at which a batch is returned.
const BATCH_ROWS_MIN: usize = 16;

/// Opens a reader as a skip scan. Returns `None` for any other node.
///
/// # Errors
///
/// Fails if the scan's ranges cannot be evaluated.
pub(crate) fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Option<RowStream>> {
    let (access, index, conditions, filter) = match &plan.node {
        PhysicalNode::TableReader(reader) => (&reader.access, None, &reader.conditions, &reader.filter),
        PhysicalNode::IndexReader(reader) => {
            (&reader.access, Some(&reader.index), &reader.conditions, &reader.filter)
        }
        _ => return Ok(None),
    };
    let Some(skip) = &conditions.skip else { return Ok(None) };
    let table = &access.table;
    let eval = &ctx.eval;
    let schema = plan.schema.arrow();
    let (ranges, decoder) = match index {
        Some(index) => (
            key_ranges::for_index(access, index, conditions, eval)?,
            BatchDecoder::for_index_entries(access, index, schema, eval),
        ),
        None => (
            key_ranges::for_table(access, conditions, eval)?,
            BatchDecoder::for_rows(access, schema, eval, BATCH_ROWS_MIN)?,
        ),
    };
    let mut reads = Vec::with_capacity(skip.reads.len());
    for read in &skip.reads {
        let suffixes =
            Suffixes::new(table, index.map(|index| &**index), skip.prefix_len, &read.columns, eval)?;
        reads.push((suffixes, read.rows));
    }
    let key = index.or_else(|| table.primary()).ok_or_else(|| Error::internal("a skip scan has no key"))?;
    let prefix = KeyPrefix {
        table: Arc::clone(table),
        key: Arc::clone(key),
        header_len: PREFIX_LEN + if index.is_some() { INDEX_ID_LEN } else { 0 },
        columns: skip.prefix_len,
    };
    let state = SkipScanState {
        prefix,
        reads,
        ranges,
        scanners: VecDeque::new(),
        decoder,
        filter: filter.clone(),
        as_of: access.as_of.clone(),
        ctx: ctx.clone(),
    };
    let batches = futures::stream::try_unfold(state, |mut state| async move {
        Ok::<_, Error>(state.next().await?.map(|batch| (batch, state)))
    });
    Ok(Some(batches.boxed()))
}

/// The leading columns of a key.
struct KeyPrefix {
    table: Arc<TableInfo>,
    key: Arc<IndexInfo>,
    /// Number of bytes before the first column.
    header_len: usize,
    columns: usize,
}

impl KeyPrefix {
    /// Returns the bytes of `key` up to the end of these columns.
    fn of<'k>(&self, key: &'k [u8]) -> Result<&'k [u8]> {
        let too_short = || Error::internal("a key is too short");
        let mut len = self.header_len;
        for part in &self.key.columns[..self.columns] {
            let part = key_part(self.table.columns[part.offset].key_type(), part);
            len += index_key::encoded_len(key.get(len..).ok_or_else(too_short)?, &part)?;
        }
        key.get(..len).ok_or_else(too_short)
    }
}

struct SkipScanState {
    prefix: KeyPrefix,
    reads: Vec<(Suffixes, SkipRows)>,
    /// The ranges of the prefixes that have not been visited.
    ranges: VecDeque<KeyRange>,
    /// The unfinished reads of all rows of the current prefix.
    scanners: VecDeque<TxnScanner>,
    decoder: BatchDecoder,
    filter: Vec<Expr>,
    as_of: Option<Arc<AsOf>>,
    ctx: ExecContext,
}

impl SkipScanState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let view = self.ctx.view(self.as_of.as_deref()).await?;
        let mut pairs = Vec::new();
        while pairs.len() < BATCH_ROWS_MIN {
            self.ctx.statement.check_cancelled()?;
            if let Some(scanner) = self.scanners.front_mut() {
                match scanner.next_page().await? {
                    Some(page) => pairs.extend(page),
                    None => drop(self.scanners.pop_front()),
                }
                continue;
            }
            let Some(range) = self.ranges.pop_front() else { break };
            self.visit_first_prefix(range, &view, &mut pairs).await?;
        }
        if pairs.is_empty() {
            return Ok(None);
        }
        batch::filter(self.decoder.decode(&pairs)?, &self.filter, &self.ctx.eval).map(Some)
    }

    /// Starts the reads of the first prefix in `range`, and returns the rest of the range to the queue.
    async fn visit_first_prefix(
        &mut self,
        range: KeyRange,
        view: &ReadView,
        pairs: &mut Vec<KvPair>,
    ) -> Result<()> {
        let end = range.end.clone();
        let Some(first) = first_pair(view, vec![range], false).await? else { return Ok(()) };
        let prefix = self.prefix.of(&first.key)?;
        let next = KeyRange::prefix(prefix).end;
        if next < end {
            self.ranges.push_front(KeyRange::new(next, end));
        }
        for (suffixes, rows) in &self.reads {
            let ranges: Vec<KeyRange> = suffixes.ranges(prefix).collect();
            match *rows {
                SkipRows::All => {
                    self.scanners
                        .extend(ranges.into_iter().map(|range| view.scan(range, ScanOptions::default())));
                }
                SkipRows::First
                    if ranges.iter().any(|range| range.start <= first.key && first.key < range.end) =>
                {
                    pairs.push(first.clone());
                }
                SkipRows::First => pairs.extend(first_pair(view, ranges, false).await?),
                SkipRows::Last => pairs.extend(first_pair(view, ranges, true).await?),
            }
        }
        Ok(())
    }
}

/// Returns the first pair of sorted `ranges`, or the last one if `reverse` is set.
async fn first_pair(view: &ReadView, mut ranges: Vec<KeyRange>, reverse: bool) -> Result<Option<KvPair>> {
    if reverse {
        ranges.reverse();
    }
    for range in ranges {
        let mut scanner = view.scan(range, ScanOptions { limit: Some(1), reverse, ..ScanOptions::default() });
        while let Some(page) = scanner.next_page().await? {
            if let Some(pair) = page.into_iter().next() {
                return Ok(Some(pair));
            }
        }
    }
    Ok(None)
}
