//! Index dives during execution: a reader that has examined far more keys than estimated counts the keys in
//! the ranges of its other indexes, and continues with one that has fewer.
//!
//! The other ranges are read only as far as the reader itself has come, and that limit doubles each
//! time. A wrong choice of the index therefore costs a small multiple of the right one, and a right estimate
//! costs nothing.
//!
//! A snapshot read switches in the middle: it fetches the rows of the other index that it has not examined.
//! If it provides an order, these rows all follow the examined ones, and are sorted. A locking read must not
//! keep or wait for locks in the wrong index, so it [chooses](shortest) before it keeps any.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use rutile_base::Reservation;
use rutile_client::{KvPair, ReadView};
use rutile_error::Result;
use rutile_planner::plan::physical::{KeyRead, ScanFallback, TableAccess};
use rutile_planner::plan::range::AccessConditions;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index_kind::handle_of_entry;
use rutile_schema::table::row::{row_key, table_of_key};

use super::paged_scan::PagedScan;
use super::{key_ranges, reader};
use crate::operator::{ExecContext, RowStream, sort};

/// Factor by which the limit of a dive exceeds that of the previous one.
const LIMIT_GROWTH: usize = 2;
/// Limit of the very first dive of a snapshot read, which suffices if another key is really selective.
const FIRST_LIMIT: usize = 32;
/// Maximum limit of a dive.
const KEYS_MAX: usize = 1 << 16;
/// Memory of a key that is kept, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = size_of::<KvPair>();

/// The keys at the start of some ranges of an index or of the table.
struct KeyList {
    index: Option<Arc<IndexInfo>>,
    pairs: Vec<KvPair>,
    bytes: usize,
}

impl KeyList {
    fn new(index: Option<&Arc<IndexInfo>>) -> KeyList {
        KeyList { index: index.cloned(), pairs: Vec::new(), bytes: 0 }
    }

    fn push(&mut self, key: &Bytes, value: &Bytes) {
        // A slice would keep the whole response, with its rows.
        let value = if self.index.is_some() { Bytes::copy_from_slice(value) } else { Bytes::new() };
        self.bytes += KEY_OVERHEAD_BYTES + key.len() + value.len();
        self.pairs.push(KvPair { key: Bytes::copy_from_slice(key), value });
    }

    fn row_keys(&self, table: &TableInfo) -> Result<Vec<Bytes>> {
        let key = |pair: &KvPair| match &self.index {
            Some(index) => {
                Ok(row_key(table_of_key(&pair.key), &handle_of_entry(table, index, &pair.key, &pair.value)?))
            }
            None => Ok(pair.key.clone()),
        };
        self.pairs.iter().map(key).collect()
    }
}

/// A scan that counts the keys of some ranges.
struct Dive {
    /// `None` once all keys have been read.
    pages: Option<PagedScan>,
    keys: KeyList,
}

impl Dive {
    fn new(ranges: VecDeque<KeyRange>, index: Option<&Arc<IndexInfo>>, first_page: usize) -> Dive {
        let pages = PagedScan::new(ranges, false, false, index.is_none()).with_first_page(first_page + 1);
        Dive { pages: Some(pages), keys: KeyList::new(index) }
    }

    fn of_read(access: &TableAccess, read: &KeyRead, first_page: usize, ctx: &ExecContext) -> Result<Dive> {
        let ranges = match &read.index {
            Some(index) => key_ranges::for_index(access, index, &read.conditions, &ctx.eval)?,
            None => key_ranges::for_table(access, &read.conditions, &ctx.eval)?,
        };
        Ok(Dive::new(ranges, read.index.as_ref(), first_page))
    }

    /// Reads until the ranges end, or more than `limit` keys have been read.
    async fn advance(&mut self, limit: usize, view: &ReadView, ctx: &ExecContext) -> Result<()> {
        while let Some(pages) = self.pages.as_mut().filter(|_| self.keys.pairs.len() <= limit) {
            ctx.statement.check_cancelled()?;
            pages.check_after(limit + 1 - self.keys.pairs.len());
            let page = pages.next(view, ctx).await?.unwrap_or_default();
            ctx.eval.stage.add_examined(page.len() as u64);
            page.iter().for_each(|pair| self.keys.push(&pair.key, &pair.value));
            if page.is_empty() || pages.is_at_end() {
                self.pages = None;
            }
        }
        Ok(())
    }
}

/// Advances all dives to `limit`, and returns the position of the first of the shortest that have ended.
async fn advance_all(
    dives: &mut [Dive],
    limit: usize,
    view: &ReadView,
    ctx: &ExecContext,
) -> Result<Option<usize>> {
    try_join_all(dives.iter_mut().map(|dive| dive.advance(limit, view, ctx))).await?;
    let ended = dives.iter().enumerate().filter(|(_, dive)| dive.pages.is_none());
    Ok(ended.min_by_key(|(_, dive)| dive.keys.pairs.len()).map(|(position, _)| position))
}

/// Returns the read of `fallback` that has the fewest keys, if it has fewer than the `own` ranges of a reader.
///
/// # Errors
///
/// Fails if the ranges cannot be evaluated or read.
pub(super) async fn shortest<'f>(
    fallback: &'f ScanFallback,
    own: VecDeque<KeyRange>,
    view: &ReadView,
    ctx: &ExecContext,
) -> Result<Option<&'f KeyRead>> {
    let mut limit = fallback.keys_max.min(KEYS_MAX);
    let mut dives = vec![Dive::new(own, None, limit)];
    for read in &fallback.reads {
        dives.push(Dive::of_read(&fallback.access, read, limit, ctx)?);
    }
    let mut memory = ctx.statement.memory.reserve();
    while limit <= KEYS_MAX && memory.resize(dives.iter().map(|dive| dive.keys.bytes).sum()).is_ok() {
        if let Some(position) = advance_all(&mut dives, limit, view, ctx).await? {
            return Ok(position.checked_sub(1).map(|position| &fallback.reads[position]));
        }
        limit *= LIMIT_GROWTH;
    }
    Ok(None)
}

/// Returns the name under which EXPLAIN ANALYZE reports a switch to a key.
pub(super) fn describe(read: &KeyRead) -> String {
    format!("index {}", read.index.as_ref().map_or("PRIMARY", |index| &index.name))
}

/// The progress of a snapshot read that may switch to another key.
pub(super) struct AdaptiveScan {
    fallback: Arc<ScanFallback>,
    examined: KeyList,
    /// The number of examined keys at which the other ranges are read next.
    limit: usize,
    /// Those of the fallback's reads. Empty until then.
    dives: Vec<Dive>,
    memory: Reservation,
}

impl AdaptiveScan {
    /// Returns the state for a reader, unless it must not switch. `index` is that of the keys that it will
    /// record, or `None` for row keys.
    pub(super) fn new(
        conditions: &AccessConditions,
        index: Option<&Arc<IndexInfo>>,
        ctx: &ExecContext,
    ) -> Option<Box<AdaptiveScan>> {
        let fallback = conditions
            .fallback
            .as_ref()
            .filter(|fallback| ctx.may_switch && fallback.keys_max <= KEYS_MAX)?;
        Some(Box::new(AdaptiveScan {
            fallback: Arc::clone(fallback),
            examined: KeyList::new(index),
            limit: fallback.keys_max,
            dives: Vec::new(),
            memory: ctx.statement.memory.reserve(),
        }))
    }

    /// Records a key that the reader examines, with its value if it is an index entry.
    pub(super) fn record(&mut self, key: &Bytes, value: &Bytes) {
        self.examined.push(key, value);
    }

    /// Dives if the reader has examined enough keys, and returns the reader's remaining rows if another key is
    /// shorter. Clears `scan` after the last dive. The reader must have returned the rows of all recorded keys.
    ///
    /// # Errors
    ///
    /// Fails if the other ranges cannot be evaluated or read.
    pub(super) async fn try_switch(
        scan: &mut Option<Box<AdaptiveScan>>,
        schema: arrow::datatypes::SchemaRef,
        node: usize,
        view: &ReadView,
        ctx: &ExecContext,
    ) -> Result<Option<RowStream>> {
        let Some(mut state) = scan.take() else { return Ok(None) };
        let fallback = Arc::clone(&state.fallback);
        let limit = state.examined.pairs.len();
        let mut shortest = None;
        if state.dives.is_empty() {
            let dives =
                fallback.reads.iter().map(|read| Dive::of_read(&fallback.access, read, FIRST_LIMIT, ctx));
            state.dives = dives.collect::<Result<_>>()?;
            shortest = advance_all(&mut state.dives, FIRST_LIMIT, view, ctx).await?;
        }
        if shortest.is_none() {
            ctx.wait_for_turn().await;
            shortest = advance_all(&mut state.dives, limit, view, ctx).await?;
        }
        let Some(position) = shortest else {
            state.limit = limit * LIMIT_GROWTH;
            let bytes = state.examined.bytes + state.dives.iter().map(|dive| dive.keys.bytes).sum::<usize>();
            if state.limit <= KEYS_MAX && state.memory.resize(bytes * LIMIT_GROWTH).is_ok() {
                *scan = Some(state);
            }
            return Ok(None);
        };
        ctx.note_switch(node, || describe(&fallback.reads[position]));
        let keys = state.unexamined_keys(position)?;
        let ctx = ctx.without_demand();
        let rows = reader::open_keys(keys, &fallback, Arc::clone(&schema), node, &ctx)?;
        if fallback.order.is_empty() {
            return Ok(Some(rows));
        }
        sort::sorted(rows, schema, &fallback.order, None, &ctx).map(Some)
    }

    /// Returns the keys of the rows that a dive has found, and that the reader has not examined.
    fn unexamined_keys(&self, dive: usize) -> Result<Vec<Bytes>> {
        let table = &self.fallback.access.table;
        let mut seen: HashSet<Bytes> = self.examined.row_keys(table)?.into_iter().collect();
        let mut keys = self.dives[dive].keys.row_keys(table)?;
        // A multi-valued index has several entries for a row.
        keys.retain(|key| seen.insert(key.clone()));
        Ok(keys)
    }

    /// Returns the number of keys that the reader may examine before the next dive.
    pub(super) fn keys_until_due(&self) -> usize {
        self.limit.saturating_sub(self.examined.pairs.len())
    }

    /// Returns whether [`AdaptiveScan::try_switch`] should be called before the next page.
    pub(super) fn is_due(&self) -> bool {
        self.examined.pairs.len() >= self.limit
    }
}
