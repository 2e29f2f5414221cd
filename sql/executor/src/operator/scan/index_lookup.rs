//! Index lookup: scans an index for handles, then reads their rows.
//!
//! The store that scans the entries sends the rows that it holds along with them, and the others are fetched
//! with batch gets. Very many rows are read with a coprocessor request, which returns only the needed columns
//! of the rows that pass the filter.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_client::ReadView;
use rutile_error::Result;
use rutile_expr::{Expr, batch};
use rutile_operators::store_plan::{StorePlan, StoreStep};
use rutile_planner::context::FastPath;
use rutile_planner::plan::AsOf;
use rutile_planner::plan::physical::{IndexLookup, PhysicalPlan};
use rutile_planner::plan::range::AccessConditions;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{RowLookup, row_lookup};
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index_kind::{handle_of_entry, spatial};
use rutile_schema::table::row::{row_key, table_of_key};
use rutile_types::index_key;

use super::fallback::AdaptiveScan;
use super::key_ranges::SpatialSearch;
use super::paged_scan::PagedScan;
use super::reader::row_limit;
use super::row_batch::{BatchDecoder, FEW_ROWS, row_keys_spec};
use super::row_fetch::{RowFetch, RowSlot};
use super::{gather, key_ranges};
use crate::key_set::KeySet;
use crate::operator::{ExecContext, RowStream, limit};

/// Number of row keys to collect before their rows are fetched.
const FETCH_BATCH_KEYS_MIN: usize = 8192;
/// Minimum number of rows for a coprocessor request instead of batch gets.
const COPROCESSOR_ROWS_MIN: usize = 256;
/// Number of rows above which the coprocessor reads them, if it can, rather than the store sending them
/// whole.
const WHOLE_ROWS_MAX: usize = 20_000;

pub(crate) fn open(reader: &IndexLookup, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::for_rows(&reader.access, plan.schema.arrow(), &ctx.eval, FEW_ROWS)?
        .found_through(&reader.access.table, Some(&reader.index));
    let in_any_order = !reader.keep_order && bounds.is_none() && ctx.rows_wanted.is_none();
    // A row repeats if it matches with several of its entries, or in several branches of an index merge.
    let has_one_entry = reader.index.is_ordered()
        || spatial::has_only_points(&reader.access.table.columns[reader.index.columns[0].offset]);
    let may_repeat = !has_one_entry || !reader.merged_reads.is_empty();
    let expected_rows = gather::for_all_keys(plan.rows, &reader.conditions);
    let source = |index: Option<&Arc<IndexInfo>>, conditions: &AccessConditions| -> Result<KeySource> {
        let (ranges, spatial) = match index {
            Some(index) => key_ranges::search_index(&reader.access, index, conditions, &ctx.eval)?,
            None => (key_ranges::for_table(&reader.access, conditions, &ctx.eval)?, None),
        };
        let use_coprocessor = index.is_some_and(|index| index.kind.is_btree())
            && in_any_order
            && gather::should_use_coprocessor(ranges.len(), expected_rows, ctx);
        let entries = if use_coprocessor {
            Entries::PendingRequest(ranges)
        } else {
            let pages = PagedScan::new(ranges, reader.desc, reader.keep_order, index.is_none());
            Entries::Scan(pages.for_demand(bounds, may_repeat || !reader.filter.is_empty(), ctx))
        };
        Ok(KeySource { index: index.cloned(), entries, spatial })
    };
    let first = source(Some(&reader.index), &reader.conditions);
    let merged = reader.merged_reads.iter().map(|read| source(read.index.as_ref(), &read.conditions));
    let mut sources = std::iter::once(first).chain(merged).collect::<Result<VecDeque<_>>>()?;
    // As in MySQL, the rows of a single range are returned in index order even if no order was requested.
    let may_push_down = (sources.iter().all(|source| matches!(source.entries, Entries::PendingRequest(_)))
        || (in_any_order && reader.feeds_aggregate))
        && gather::can_filter(&reader.filter, ctx);
    if reader.index.kind.is_btree()
        && ctx.statement.allows(FastPath::RowLookups)
        && (!may_push_down || expected_rows <= WHOLE_ROWS_MAX as f64)
    {
        for source in &mut sources {
            if let (Some(index), Entries::Scan(pages)) = (&source.index, &mut source.entries) {
                pages.set_row_lookup(Some(describe_key(&reader.access.table, index)));
            }
        }
    }
    // The state is boxed because the stream moves it for each batch.
    let state = Box::new(IndexLookupState {
        table: Arc::clone(&reader.access.table),
        filter: reader.filter.clone(),
        decoder,
        sources,
        fetch: RowFetch::default(),
        filtered_rows: None,
        may_push_down,
        keys_read: 0,
        node: plan.id,
        as_of: reader.access.as_of.clone(),
        ctx: ctx.clone(),
        remaining: row_limit(bounds),
        seen: may_repeat.then(KeySet::default),
        adaptive: AdaptiveScan::new(&reader.conditions, None, ctx),
    });
    Ok(futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed())
}

/// Describes the key of an index to the stores.
fn describe_key(table: &TableInfo, index: &IndexInfo) -> RowLookup {
    let parts = index.columns.iter().map(|part| row_lookup::Part {
        value_len: index_key::value_len(table.columns[part.offset].key_type()).map(|len| len as u32),
        descending: part.desc,
    });
    RowLookup { parts: parts.collect() }
}

/// Ranges of an index, or of the table, that yield row keys.
struct KeySource {
    /// The index, or `None` for ranges of the table itself.
    index: Option<Arc<IndexInfo>>,
    entries: Entries,
    /// The search that filters the entries of a SPATIAL index, which hold bounding boxes.
    spatial: Option<SpatialSearch>,
}

/// The state of reading row keys from a source.
enum Entries {
    /// A paged scan of index entries or row keys.
    Scan(PagedScan),
    /// Many ranges, for which a coprocessor request has yet to be sent.
    PendingRequest(VecDeque<KeyRange>),
    /// The responses to that request.
    Responses(RowStream),
}

struct IndexLookupState {
    table: Arc<TableInfo>,
    filter: Vec<Expr>,
    decoder: BatchDecoder,
    /// The sources that are not exhausted.
    sources: VecDeque<KeySource>,
    /// Fetches the rows of the last page of entries.
    fetch: RowFetch,
    /// The rows of the last page of entries if the coprocessor reads them, or all remaining rows if another
    /// index has taken over.
    filtered_rows: Option<RowStream>,
    /// Whether the coprocessor may read the rows, which requires that their order does not matter.
    may_push_down: bool,
    keys_read: usize,
    /// The key of this node in the EXPLAIN ANALYZE profile.
    node: usize,
    as_of: Option<Arc<AsOf>>,
    ctx: ExecContext,
    remaining: usize,
    /// The row keys already returned, if a row can be found more than once.
    seen: Option<KeySet>,
    adaptive: Option<Box<AdaptiveScan>>,
}

impl IndexLookupState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.remaining > 0 {
            self.ctx.statement.check_cancelled()?;
            if let Some(rows) = &mut self.filtered_rows {
                match rows.try_next().await? {
                    None => self.filtered_rows = None,
                    Some(batch) => return Ok(Some(self.within_limit(batch))),
                }
            }
            let is_at_end =
                |source: &KeySource| matches!(&source.entries, Entries::Scan(pages) if pages.is_at_end());
            if self.fetch.is_empty() && self.sources.iter().all(is_at_end) {
                break;
            }
            let view = self.ctx.view(self.as_of.as_deref()).await?;
            if self.fetch.is_empty() {
                if self.adaptive.as_ref().is_some_and(|scan| scan.is_due()) {
                    let schema = self.decoder.schema();
                    let switch =
                        AdaptiveScan::try_switch(&mut self.adaptive, schema, self.node, &view, &self.ctx);
                    self.filtered_rows = Box::pin(switch).await?;
                    if self.filtered_rows.is_some() {
                        self.sources.clear();
                        continue;
                    }
                }
                self.ctx.wait_for_turn().await;
                let Some(mut slots) = self.next_keys(&view).await? else { break };
                if let Some(scan) = &mut self.adaptive {
                    slots.iter().for_each(|(key, _)| scan.record(key, &Bytes::new()));
                }
                if let Some(seen) = &mut self.seen {
                    slots = remove_seen(slots, seen)?;
                    Box::pin(seen.spill_if_needed()).await?;
                }
                self.filtered_rows = self.read_via_coprocessor(&slots, &view);
                if self.filtered_rows.is_none() {
                    self.fetch = RowFetch::from_slots(slots);
                }
            }
            let Some(rows) = self.fetch.next(&view).await? else { continue };
            let batch = batch::filter(self.decoder.decode(&rows)?, &self.filter, &self.ctx.eval)?;
            if batch.num_rows() > 0 {
                return Ok(Some(self.within_limit(batch)));
            }
        }
        Ok(None)
    }

    /// Counts the rows of a batch towards the limit, and removes those beyond it.
    fn within_limit(&mut self, batch: RecordBatch) -> RecordBatch {
        let len = batch.num_rows().min(self.remaining);
        self.remaining -= len;
        if len < batch.num_rows() { batch.slice(0, len) } else { batch }
    }

    /// Reads the rows of many keys with a coprocessor request. Returns `None` if they must be fetched with
    /// batch gets.
    fn read_via_coprocessor(&self, slots: &[RowSlot], view: &ReadView) -> Option<RowStream> {
        if !self.may_push_down || slots.len() < COPROCESSOR_ROWS_MIN {
            return None;
        }
        if slots.iter().filter(|(_, value)| value.is_none()).count() < slots.len() / 2 {
            return None;
        }
        let mut keys: Vec<&Bytes> = slots.iter().map(|(key, _)| key).collect();
        keys.sort_unstable();
        keys.dedup();
        let range = |key: &Bytes| KeyRange::new(key.clone(), [&key[..], &[0]].concat());
        let ranges: Vec<KeyRange> = keys.into_iter().map(range).collect();
        if view.has_local_data(&ranges) {
            return None;
        }
        let steps = vec![StoreStep::Filter(self.filter.clone())];
        let plan = StorePlan { scan: self.decoder.spec(), desc: false, steps };
        let request = gather::build_request(&plan, true, &self.ctx);
        Some(gather::send_request(view, ranges, request, self.decoder.schema(), self.node, &self.ctx))
    }

    /// Returns the row keys of the next page of entries, with the rows that arrived with them.
    async fn next_keys(&mut self, view: &ReadView) -> Result<Option<Vec<RowSlot>>> {
        while let Some(KeySource { index, entries, spatial }) = self.sources.front_mut() {
            let mut slots = Vec::new();
            match entries {
                Entries::Scan(pages) => {
                    if self.may_push_down && self.keys_read > WHOLE_ROWS_MAX {
                        pages.set_row_lookup(None);
                    }
                    if let Some(scan) = &self.adaptive {
                        pages.check_after(scan.keys_until_due());
                    }
                    let mut page = pages.next(view, &self.ctx).await?.unwrap_or_default();
                    if let Some(search) = spatial.as_ref().filter(|_| !page.is_empty()) {
                        page.retain(|entry| search.admits(entry));
                        if page.is_empty() {
                            return Ok(Some(slots));
                        }
                    }
                    let mut rows = pages.take_rows();
                    slots.reserve(page.len());
                    for entry in page {
                        let row = rows.next().flatten().filter(|row| view.buffered_write(&row.key).is_none());
                        slots.push(match (row, index.as_ref()) {
                            (Some(row), _) => (row.key, Some(row.value)),
                            (None, None) => (entry.key, None),
                            (None, Some(index)) => {
                                let handle = handle_of_entry(&self.table, index, &entry.key, &entry.value)?;
                                let row = spatial.as_ref().and_then(|search| search.row_of(&entry));
                                (row_key(table_of_key(&entry.key), &handle), row)
                            }
                        });
                    }
                }
                Entries::Responses(responses) => {
                    // A batch holds the keys of only one range, so collect several before fetching.
                    while slots.len() < FETCH_BATCH_KEYS_MIN
                        && let Some(batch) = responses.try_next().await?
                    {
                        let row_keys = batch.column(0).as_binary::<i32>().iter().flatten();
                        slots.extend(row_keys.map(|key| (Bytes::copy_from_slice(key), None)));
                    }
                }
                Entries::PendingRequest(ranges) => {
                    let mut ranges: Vec<KeyRange> = std::mem::take(ranges).into();
                    ranges.sort_by(|a, b| a.start.cmp(&b.start));
                    *entries = match index.as_ref().filter(|_| !view.has_local_data(&ranges)) {
                        None => Entries::Scan(PagedScan::new(ranges.into(), false, false, false)),
                        Some(index) => {
                            let scan = row_keys_spec(&self.table, index);
                            let schema = scan.arrow();
                            let plan = StorePlan { scan, desc: false, steps: Vec::new() };
                            let request = gather::build_request(&plan, false, &self.ctx);
                            Entries::Responses(gather::send_request(
                                view, ranges, request, schema, self.node, &self.ctx,
                            ))
                        }
                    };
                    continue;
                }
            }
            if !slots.is_empty() {
                self.keys_read += slots.len();
                return Ok(Some(slots));
            }
            self.sources.pop_front();
        }
        Ok(None)
    }
}

/// Returns the slots whose keys are not in `seen`, and adds those keys to it.
fn remove_seen(slots: Vec<RowSlot>, seen: &mut KeySet) -> Result<Vec<RowSlot>> {
    let mut new = Vec::with_capacity(slots.len());
    for slot in slots {
        if seen.insert(&slot.0)? {
            new.push(slot);
        }
    }
    Ok(new)
}
