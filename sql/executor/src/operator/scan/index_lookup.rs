//! Index lookup: scans an index for handles, then reads their rows.
//!
//! A few rows are fetched with batch gets. Many rows are read with a coprocessor request, which returns only
//! the needed columns of the rows that pass the filter.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use arrow::array::AsArray;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{KeyRange, KvPair, ReadView};
use rutile_expr::Reservation;
use rutile_expr::store_plan::{StorePlan, StoreStep, can_push_down};

use super::row_batch::{BatchDecoder, row_keys_spec, rows_spec};
use super::row_fetch::RowFetch;
use super::table_reader::{PagedScan, row_limit};
use super::{gather, key_ranges};
use crate::operator::{ExecContext, RowStream};
use crate::operator::{filter, limit};
use rutile_catalog::model::IndexInfo;
use rutile_catalog::table::index::handle_of_entry;
use rutile_catalog::table::row::{row_key, table_of_key};
use rutile_error::Result;
use rutile_planner::plan::physical::{IndexLookup, PhysicalPlan};
use rutile_planner::plan::range::AccessConditions;

/// Number of row keys to collect before their rows are fetched.
const FETCH_BATCH_KEYS_MIN: usize = 8192;
/// Minimum number of rows for a coprocessor request instead of batch gets.
const COPROCESSOR_ROWS_MIN: usize = 256;
/// Estimated overhead per key in the set of seen rows.
const SEEN_BYTES: usize = 48;

pub(crate) fn open(reader: &IndexLookup, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::for_rows(&reader.access, plan.schema.arrow(), &ctx.eval, 64)?;
    let in_any_order = !reader.keep_order && bounds.is_none();
    let entry_bounds = bounds.filter(|_| reader.filter.is_empty());
    let source = |index: Option<&Arc<IndexInfo>>, conditions: &AccessConditions| -> Result<KeySource> {
        let ranges = match index {
            Some(index) => key_ranges::for_index(&reader.access, index, conditions, &ctx.eval)?,
            None => key_ranges::for_table(&reader.access, conditions, &ctx.eval)?,
        };
        let use_coprocessor = index.is_some() && in_any_order && gather::should_use_coprocessor(&ranges, ctx);
        let entries = match use_coprocessor {
            true => Entries::PendingRequest(ranges),
            false => Entries::Scan(PagedScan::new(
                ranges,
                reader.desc,
                reader.keep_order,
                index.is_none(),
                entry_bounds,
            )),
        };
        Ok(KeySource { index: index.cloned(), entries })
    };
    let first = source(Some(&reader.index), &reader.conditions);
    let merged = reader.merged_reads.iter().map(|read| source(read.index.as_ref(), &read.conditions));
    let sources = std::iter::once(first).chain(merged).collect::<Result<VecDeque<_>>>()?;
    // As in MySQL, the rows of a single range are returned in index order even if no order was requested.
    let push_down = sources.iter().all(|source| matches!(source.entries, Entries::PendingRequest(_)))
        || (in_any_order && reader.feeds_aggregate);
    let push_down = push_down
        && ctx.statement.uses_coprocessor()
        && reader.filter.iter().all(can_push_down)
        && gather::stores_support(&reader.filter, ctx);
    let state = IndexLookupState {
        reader: reader.clone(),
        decoder,
        sources,
        fetch: RowFetch::default(),
        coprocessor_rows: None,
        coprocessor_schema: push_down.then(|| plan.schema.arrow()),
        node: ctx.profile.as_ref().map_or(0, |profile| profile.key(plan)),
        ctx: ctx.clone(),
        remaining: row_limit(bounds),
        seen: HashSet::new(),
        seen_memory: ctx.statement.memory.reserve(),
    };
    Ok(futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed())
}

/// Ranges of an index, or of the table, that yield row keys.
struct KeySource {
    /// The index, or `None` for ranges of the table itself.
    index: Option<Arc<IndexInfo>>,
    entries: Entries,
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
    reader: IndexLookup,
    decoder: BatchDecoder,
    /// The sources that are not exhausted.
    sources: VecDeque<KeySource>,
    /// Fetches the rows of the last page of entries.
    fetch: RowFetch,
    /// The rows of the last page of entries, if the coprocessor reads them.
    coprocessor_rows: Option<RowStream>,
    /// The output schema if the coprocessor may read the rows, which requires that their order does not
    /// matter.
    coprocessor_schema: Option<SchemaRef>,
    /// The key of this node in the EXPLAIN ANALYZE profile.
    node: usize,
    ctx: ExecContext,
    remaining: usize,
    /// Row keys already returned, if a row can be found more than once.
    seen: HashSet<Bytes>,
    seen_memory: Reservation,
}

impl IndexLookupState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.remaining > 0 {
            self.ctx.statement.check_cancelled()?;
            if let Some(rows) = &mut self.coprocessor_rows {
                match rows.try_next().await? {
                    None => self.coprocessor_rows = None,
                    batch => return Ok(batch),
                }
            }
            let view = self.ctx.view().await?;
            let Some(rows) = self.fetch.next(&view).await? else {
                let Some(keys) = self.next_keys(&view).await? else { return Ok(None) };
                let keys = self.dedup_keys(keys)?;
                self.coprocessor_rows = self.read_via_coprocessor(&keys, &view)?;
                if self.coprocessor_rows.is_none() {
                    self.fetch = RowFetch::new(keys);
                }
                continue;
            };
            let batch = self.decoder.decode(&rows)?;
            let batch = filter::filter(batch, &self.reader.filter, &self.ctx.eval)?;
            if batch.num_rows() > 0 {
                let batch = batch.slice(0, batch.num_rows().min(self.remaining));
                self.remaining -= batch.num_rows();
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Reads the rows of many keys with a coprocessor request. Returns `None` if they must be fetched with
    /// batch gets.
    fn read_via_coprocessor(&self, keys: &[Bytes], view: &ReadView) -> Result<Option<RowStream>> {
        let Some(schema) = self.coprocessor_schema.clone().filter(|_| keys.len() >= COPROCESSOR_ROWS_MIN)
        else {
            return Ok(None);
        };
        let mut keys: Vec<&Bytes> = keys.iter().collect();
        keys.sort_unstable();
        keys.dedup();
        let range = |key: &Bytes| KeyRange::new(key.clone(), [&key[..], &[0]].concat());
        let ranges: Vec<KeyRange> = keys.into_iter().map(range).collect();
        if view.has_local_data(&ranges) {
            return Ok(None);
        }
        let scan = rows_spec(&self.reader.access, &self.ctx.eval)?;
        let plan =
            StorePlan { scan, desc: false, steps: vec![StoreStep::Filter(self.reader.filter.clone())] };
        let request = gather::build_request(&plan, true, &self.ctx);
        Ok(Some(gather::send_request(view, ranges, request, schema, self.node, &self.ctx)))
    }

    /// Returns the row keys of the next page of entries.
    async fn next_keys(&mut self, view: &ReadView) -> Result<Option<Vec<Bytes>>> {
        let access = &self.reader.access;
        while let Some(KeySource { index, entries }) = self.sources.front_mut() {
            let keys = match entries {
                Entries::Scan(pages) => {
                    let key = |entry: KvPair| {
                        let Some(index) = &index else { return Ok(entry.key) };
                        let handle = handle_of_entry(&access.table, index, &entry.key, &entry.value)?;
                        Ok(row_key(table_of_key(&entry.key), &handle))
                    };
                    let page = pages.next(view).await?.unwrap_or_default();
                    page.into_iter().map(key).collect::<Result<Vec<Bytes>>>()?
                }
                Entries::Responses(responses) => {
                    // A batch holds the keys of only one range, so collect several before fetching.
                    let mut keys = Vec::new();
                    while keys.len() < FETCH_BATCH_KEYS_MIN
                        && let Some(batch) = responses.try_next().await?
                    {
                        let row_keys = batch.column(0).as_binary::<i32>().iter().flatten();
                        keys.extend(row_keys.map(Bytes::copy_from_slice));
                    }
                    keys
                }
                Entries::PendingRequest(ranges) => {
                    let mut ranges: Vec<KeyRange> = std::mem::take(ranges).into();
                    ranges.sort_by(|a, b| a.start.cmp(&b.start));
                    *entries = match index.as_ref().filter(|_| !view.has_local_data(&ranges)) {
                        None => Entries::Scan(PagedScan::new(ranges.into(), false, false, false, None)),
                        Some(index) => {
                            let scan = row_keys_spec(access, index);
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
            };
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
            self.sources.pop_front();
        }
        Ok(None)
    }

    /// Removes the keys of rows that were already returned.
    fn dedup_keys(&mut self, mut keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        // A row repeats if it matches several elements of a multi-valued index or several branches of an
        // index merge.
        if self.reader.index.is_multi_valued() || !self.reader.merged_reads.is_empty() {
            keys.retain(|key| self.seen.insert(key.clone()));
            self.seen_memory.grow(keys.iter().map(|key| key.len() + SEEN_BYTES).sum())?;
        }
        Ok(keys)
    }
}
