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
use rutile_expr::store_plan::{Step, StorePlan, can_run_in_store};

use super::row_batch::{BatchDecoder, row_keys_spec, rows_spec};
use super::row_fetch::RowFetch;
use super::table_reader::{Pages, left};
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
const FETCHED_MIN: usize = 8192;
/// Minimum number of rows for a coprocessor request instead of batch gets.
const COMPUTED_MIN: usize = 256;
/// Estimated overhead per key in the set of seen rows.
const SEEN_BYTES: usize = 48;

pub(crate) fn open(reader: &IndexLookup, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::of_rows(&reader.access, plan.schema.arrow(), &ctx.eval, 64)?;
    let in_any_order = !reader.keep_order && bounds.is_none();
    let bounds_of_entries = bounds.filter(|_| reader.filter.is_empty());
    let source = |index: Option<&Arc<IndexInfo>>, conditions: &AccessConditions| -> Result<Source> {
        let ranges = match index {
            Some(index) => key_ranges::of_index(&reader.access, index, conditions, &ctx.eval)?,
            None => key_ranges::of_table(&reader.access, conditions, &ctx.eval)?,
        };
        let asked = index.is_some() && in_any_order && gather::is_worth_asking(&ranges, ctx);
        let entries = match asked {
            true => Entries::Asked(ranges),
            false => Entries::Read(Pages::new(
                ranges,
                reader.desc,
                reader.keep_order,
                index.is_none(),
                bounds_of_entries,
            )),
        };
        Ok(Source { index: index.cloned(), entries })
    };
    let first = source(Some(&reader.index), &reader.conditions);
    let also = reader.also.iter().map(|read| source(read.index.as_ref(), &read.conditions));
    let sources = std::iter::once(first).chain(also).collect::<Result<VecDeque<_>>>()?;
    // As in MySQL, the rows of a single range are returned in index order even if no order was requested.
    let in_stores = sources.iter().all(|source| matches!(source.entries, Entries::Asked(_)))
        || (in_any_order && reader.is_summed_up);
    let in_stores =
        in_stores && ctx.statement.computes_in_stores() && reader.filter.iter().all(can_run_in_store);
    let state = Reading {
        reader: reader.clone(),
        decoder,
        sources,
        fetch: RowFetch::default(),
        computed: None,
        in_stores: in_stores.then(|| plan.schema.arrow()),
        node: ctx.profile.as_ref().map_or(0, |profile| profile.key(plan)),
        ctx: ctx.clone(),
        left: left(bounds),
        seen: HashSet::new(),
        seen_memory: ctx.statement.memory.reserve(),
    };
    Ok(futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed())
}

/// Ranges of an index, or of the table, that yield row keys.
struct Source {
    /// The index, or `None` for ranges of the table itself.
    index: Option<Arc<IndexInfo>>,
    entries: Entries,
}

/// The state of reading row keys from a source.
enum Entries {
    /// A paged scan of index entries or row keys.
    Read(Pages),
    /// Many ranges, for which a coprocessor request has yet to be sent.
    Asked(VecDeque<KeyRange>),
    /// The responses to that request.
    Found(RowStream),
}

struct Reading {
    reader: IndexLookup,
    decoder: BatchDecoder,
    /// The sources that are not exhausted.
    sources: VecDeque<Source>,
    /// Fetches the rows of the last page of entries.
    fetch: RowFetch,
    /// The rows of the last page of entries, if the coprocessor reads them.
    computed: Option<RowStream>,
    /// The output schema if the coprocessor may read the rows, which requires that their order does not
    /// matter.
    in_stores: Option<SchemaRef>,
    /// The key of this node in the EXPLAIN ANALYZE profile.
    node: usize,
    ctx: ExecContext,
    left: usize,
    /// Row keys already returned, if a row can be found more than once.
    seen: HashSet<Bytes>,
    seen_memory: Reservation,
}

impl Reading {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.left > 0 {
            self.ctx.statement.check_cancelled()?;
            if let Some(rows) = &mut self.computed {
                match rows.try_next().await? {
                    None => self.computed = None,
                    batch => return Ok(batch),
                }
            }
            let view = self.ctx.view(&self.reader.access).await?;
            let Some(rows) = self.fetch.next(&view).await? else {
                let Some(keys) = self.next_keys(&view).await? else { return Ok(None) };
                let keys = self.once(keys)?;
                self.computed = self.ask_stores(&keys, &view)?;
                if self.computed.is_none() {
                    self.fetch = RowFetch::of(keys);
                }
                continue;
            };
            let batch = self.decoder.decode(&rows)?;
            let batch = filter::filter(batch, &self.reader.filter, &self.ctx.eval)?;
            if batch.num_rows() > 0 {
                let batch = batch.slice(0, batch.num_rows().min(self.left));
                self.left -= batch.num_rows();
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Reads the rows of many keys with a coprocessor request. Returns `None` if they must be fetched with
    /// batch gets.
    fn ask_stores(&self, keys: &[Bytes], view: &ReadView) -> Result<Option<RowStream>> {
        let Some(schema) = self.in_stores.clone().filter(|_| keys.len() >= COMPUTED_MIN) else {
            return Ok(None);
        };
        let mut keys: Vec<&Bytes> = keys.iter().collect();
        keys.sort_unstable();
        keys.dedup();
        let range = |key: &Bytes| KeyRange::new(key.clone(), [&key[..], &[0]].concat());
        let ranges: Vec<KeyRange> = keys.into_iter().map(range).collect();
        if view.is_known_here_only(&ranges) {
            return Ok(None);
        }
        let scan = rows_spec(&self.reader.access, &self.ctx.eval)?;
        let plan = StorePlan { scan, desc: false, steps: vec![Step::Filter(self.reader.filter.clone())] };
        let job = gather::computation(&plan, true, &self.ctx);
        Ok(Some(gather::computed(view, ranges, job, schema, self.node, &self.ctx)))
    }

    /// Returns the row keys of the next page of entries.
    async fn next_keys(&mut self, view: &ReadView) -> Result<Option<Vec<Bytes>>> {
        let access = &self.reader.access;
        while let Some(Source { index, entries }) = self.sources.front_mut() {
            let keys = match entries {
                Entries::Read(pages) => {
                    let key = |entry: KvPair| {
                        let Some(index) = &index else { return Ok(entry.key) };
                        let handle = handle_of_entry(&access.table, index, &entry.key, &entry.value)?;
                        Ok(row_key(table_of_key(&entry.key), &handle))
                    };
                    let page = pages.next(view).await?.unwrap_or_default();
                    page.into_iter().map(key).collect::<Result<Vec<Bytes>>>()?
                }
                Entries::Found(found) => {
                    // A batch holds the keys of only one range, so collect several before fetching.
                    let mut keys = Vec::new();
                    while keys.len() < FETCHED_MIN
                        && let Some(batch) = found.try_next().await?
                    {
                        let found = batch.column(0).as_binary::<i32>().iter().flatten();
                        keys.extend(found.map(Bytes::copy_from_slice));
                    }
                    keys
                }
                Entries::Asked(ranges) => {
                    let mut ranges: Vec<KeyRange> = std::mem::take(ranges).into();
                    ranges.sort_by(|a, b| a.start.cmp(&b.start));
                    *entries = match index.as_ref().filter(|_| !view.is_known_here_only(&ranges)) {
                        None => Entries::Read(Pages::new(ranges.into(), false, false, false, None)),
                        Some(index) => {
                            let scan = row_keys_spec(access, index);
                            let schema = scan.arrow();
                            let plan = StorePlan { scan, desc: false, steps: Vec::new() };
                            let job = gather::computation(&plan, false, &self.ctx);
                            Entries::Found(gather::computed(view, ranges, job, schema, self.node, &self.ctx))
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
    fn once(&mut self, mut keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        // A row repeats if it matches several elements of a multi-valued index or several branches of an
        // index merge.
        if self.reader.index.is_multi_valued() || !self.reader.also.is_empty() {
            keys.retain(|key| self.seen.insert(key.clone()));
            self.seen_memory.grow(keys.iter().map(|key| key.len() + SEEN_BYTES).sum())?;
        }
        Ok(keys)
    }
}
