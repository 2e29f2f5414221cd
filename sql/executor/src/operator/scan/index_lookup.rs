//! Handles from an index, then their rows.
//!
//! Few rows are fetched as they are. Many are looked up by the stores that hold them, which send the wanted columns of those that pass the filter.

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

/// Rows that are worth a request.
const FETCHED_MIN: usize = 8192;
/// Rows that are worth a plan.
const COMPUTED_MIN: usize = 256;
/// What remembering a row takes beside its key.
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
    // The rows of a single range come in the index's order even where nobody has asked for it, as they do from MySQL.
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

/// A part of an index, or of the table, that finds rows.
struct Source {
    /// `None`: the rows themselves.
    index: Option<Arc<IndexInfo>>,
    entries: Entries,
}

/// Where the rows' keys come from.
enum Entries {
    /// Pages of entries, or of rows' keys.
    Read(Pages),
    /// Many ranges, which the stores are to be asked about.
    Asked(VecDeque<KeyRange>),
    /// What they answer.
    Found(RowStream),
}

struct Reading {
    reader: IndexLookup,
    decoder: BatchDecoder,
    /// Those that are not read to their end.
    sources: VecDeque<Source>,
    /// The rows of the last page of entries.
    fetch: RowFetch,
    /// The same where the stores look them up,
    computed: Option<RowStream>,
    /// which they can if the order does not matter: the schema of what they give.
    in_stores: Option<SchemaRef>,
    /// By which EXPLAIN ANALYZE knows the reader.
    node: usize,
    ctx: ExecContext,
    left: usize,
    /// Rows that were found already, where they may be found again.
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

    /// The rows of many keys as their stores give them; `None` where they have to be fetched.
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

    /// The keys of the next entries' rows.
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
                    // A batch has the keys behind one range only; their rows are fetched together.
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

    /// The keys without those of rows that were found already.
    fn once(&mut self, mut keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        // A row has an entry for each element that was asked for, or belongs to several alternatives.
        if self.reader.index.is_multi_valued() || !self.reader.also.is_empty() {
            keys.retain(|key| self.seen.insert(key.clone()));
            self.seen_memory.grow(keys.iter().map(|key| key.len() + SEEN_BYTES).sum())?;
        }
        Ok(keys)
    }
}
