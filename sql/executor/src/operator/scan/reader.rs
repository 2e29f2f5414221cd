//! Table scan and covering index scan: reads key ranges and decodes their pairs page by page.
//!
//! A scan whose filter has rejected many rows was misestimated, and leaves the rest of its ranges to the
//! coprocessor, unless it can [switch to another index](super::fallback).

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_client::ReadView;
use rutile_error::Result;
use rutile_expr::{Expr, batch};
use rutile_operators::store_plan::{StorePlan, StoreStep};
use rutile_planner::plan::AsOf;
use rutile_planner::plan::physical::{IndexReader, PhysicalPlan, ScanFallback, TableAccess, TableReader};
use rutile_proto::key::KeyRange;
use rutile_schema::model::HandleKind;
use rutile_schema::table::index::key_part;
use rutile_types::index_key;
use rutile_types::scan::PREFIX_LEN;

use super::descending::{DescendingScan, Windows};
use super::fallback::AdaptiveScan;
use super::paged_scan::PagedScan;
use super::row_batch::{BatchDecoder, FEW_ROWS};
use super::row_fetch::RowFetch;
use super::{gather, key_ranges};
use crate::operator::limit::Bounds;
use crate::operator::{ExecContext, RowStream, limit};

/// Number of rejected rows after which the coprocessor continues a scan.
const REJECTED_ROWS_MAX: usize = 1024;
/// The limit for a descending scan, in which a row costs more.
const REJECTED_DESCENDING_ROWS_MAX: usize = 256;

pub(crate) fn open_table(reader: &TableReader, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let ranges = key_ranges::for_table(&reader.access, &reader.conditions, &ctx.eval)?;
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::for_rows(&reader.access, plan.schema.arrow(), &ctx.eval, FEW_ROWS)?;
    let rows = match single_rows(reader, &ranges) {
        Some(keys) => RowSource::Keys(RowFetch::new(keys)),
        None => {
            let pages = PagedScan::new(ranges, reader.desc, reader.keep_order, decoder.keys_only());
            RowSource::Ranges(pages.for_demand(bounds, !reader.filter.is_empty(), ctx))
        }
    };
    let mut state = ReaderState::new(rows, decoder, &reader.access, &reader.filter, plan.id, ctx);
    state.remaining = row_limit(bounds);
    state.adaptive = AdaptiveScan::new(&reader.conditions, None, ctx);
    Ok(state.into_rows())
}

pub(crate) fn open_index(reader: &IndexReader, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let ranges = key_ranges::for_index(&reader.access, &reader.index, &reader.conditions, &ctx.eval)?;
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder =
        BatchDecoder::for_index_entries(&reader.access, &reader.index, plan.schema.arrow(), &ctx.eval);
    let pages = PagedScan::new(ranges, reader.desc, reader.keep_order, decoder.keys_only());
    let rows = RowSource::Ranges(pages.for_demand(bounds, !reader.filter.is_empty(), ctx));
    let mut state = ReaderState::new(rows, decoder, &reader.access, &reader.filter, plan.id, ctx);
    state.remaining = row_limit(bounds);
    state.adaptive = AdaptiveScan::new(&reader.conditions, Some(&reader.index), ctx);
    Ok(state.into_rows())
}

/// Returns the rows with these keys that pass the filter of `fallback`. Statistics are attributed to `node`.
pub(super) fn open_keys(
    keys: Vec<Bytes>,
    fallback: &ScanFallback,
    schema: arrow::datatypes::SchemaRef,
    node: usize,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let decoder = BatchDecoder::for_rows(&fallback.access, schema, &ctx.eval, FEW_ROWS)?;
    let rows = RowSource::Keys(RowFetch::new(keys));
    Ok(ReaderState::new(rows, decoder, &fallback.access, &fallback.filter, node, ctx).into_rows())
}

/// Returns the maximum number of rows that a reader must produce.
pub(crate) fn row_limit(bounds: Option<Bounds>) -> usize {
    bounds.map_or(usize::MAX, Bounds::fetch)
}

/// If each range holds at most one row, returns their keys, which are cheaper to get than to scan.
pub(crate) fn single_rows(reader: &TableReader, ranges: &VecDeque<KeyRange>) -> Option<Vec<Bytes>> {
    if ranges.is_empty() || (reader.keep_order && ranges.len() > 1) || reader.limit.is_some() {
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
    /// The rows of the coprocessor or of another index, which have passed the filter.
    Filtered(RowStream),
}

struct ReaderState {
    rows: RowSource,
    decoder: BatchDecoder,
    filter: Vec<Expr>,
    /// The key of this node in the EXPLAIN ANALYZE profile.
    node: usize,
    as_of: Option<Arc<AsOf>>,
    ctx: ExecContext,
    remaining: usize,
    /// Number of rows that have failed the filter.
    rejected: usize,
    /// The windows in which a descending scan continues, once it has rejected too many rows.
    windows: Option<Windows>,
    adaptive: Option<Box<AdaptiveScan>>,
}

impl ReaderState {
    /// The state is boxed because the stream moves it for each batch.
    fn new(
        rows: RowSource,
        decoder: BatchDecoder,
        access: &TableAccess,
        filter: &[Expr],
        node: usize,
        ctx: &ExecContext,
    ) -> Box<ReaderState> {
        Box::new(ReaderState {
            rows,
            decoder,
            filter: filter.to_vec(),
            node,
            as_of: access.as_of.clone(),
            ctx: ctx.clone(),
            remaining: usize::MAX,
            rejected: 0,
            windows: None,
            adaptive: None,
        })
    }

    fn into_rows(self: Box<Self>) -> RowStream {
        futures::stream::try_unfold(self, |mut state| async move {
            Ok(state.next().await?.map(|batch| (batch, state)))
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.remaining > 0 && !self.is_at_end() {
            self.ctx.statement.check_cancelled()?;
            let Some(batch) = self.read().await? else { break };
            if batch.num_rows() > self.remaining {
                return Ok(Some(batch.slice(0, std::mem::take(&mut self.remaining))));
            }
            if batch.num_rows() > 0 {
                self.remaining -= batch.num_rows();
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    fn is_at_end(&self) -> bool {
        match &self.rows {
            RowSource::Ranges(pages) => pages.is_at_end(),
            RowSource::Keys(fetch) => fetch.is_empty(),
            RowSource::Filtered(_) => false,
        }
    }

    /// Returns the rows of the next page that pass the filter.
    async fn read(&mut self) -> Result<Option<RecordBatch>> {
        let view = self.ctx.view(self.as_of.as_deref()).await?;
        if self.adaptive.as_ref().is_some_and(|scan| scan.is_due()) {
            let switch = AdaptiveScan::try_switch(
                &mut self.adaptive,
                self.decoder.schema(),
                self.node,
                &view,
                &self.ctx,
            );
            if let Some(rows) = Box::pin(switch).await? {
                self.rows = RowSource::Filtered(rows);
            }
        }
        self.ctx.wait_for_turn().await;
        if (self.rejected > REJECTED_ROWS_MAX || self.windows.is_some())
            && let Some(rows) = self.continue_in_coprocessor(&view)
        {
            self.rows = RowSource::Filtered(rows);
            self.adaptive = None;
        }
        let pairs = match &mut self.rows {
            RowSource::Ranges(pages) => {
                if let Some(scan) = &self.adaptive {
                    pages.check_after(scan.keys_until_due());
                }
                pages.next(&view, &self.ctx).await?
            }
            RowSource::Keys(fetch) => fetch.next(&view).await?,
            RowSource::Filtered(rows) => return rows.try_next().await,
        };
        let Some(pairs) = pairs else { return Ok(None) };
        if let Some(scan) = &mut self.adaptive {
            pairs.iter().for_each(|pair| scan.record(&pair.key, &pair.value));
        }
        let batch = batch::filter(self.decoder.decode(&pairs)?, &self.filter, &self.ctx.eval)?;
        self.rejected += pairs.len() - batch.num_rows();
        if self.rejected > REJECTED_DESCENDING_ROWS_MAX
            && matches!(&self.rows, RowSource::Ranges(pages) if pages.is_descending())
        {
            self.windows = Windows::after(&pairs);
        }
        Ok(Some(batch))
    }

    /// Sends the unread ranges to the coprocessor, if it can read and filter them.
    fn continue_in_coprocessor(&mut self, view: &ReadView) -> Option<RowStream> {
        let RowSource::Ranges(pages) = &self.rows else { return None };
        if !gather::can_filter(&self.filter, &self.ctx) {
            return None;
        }
        let ranges = pages.unread_ranges().filter(|ranges| !view.has_local_data(ranges))?;
        let steps = vec![StoreStep::Filter(self.filter.clone())];
        let mut plan = StorePlan { scan: self.decoder.spec(), desc: pages.is_descending(), steps };
        let mut request = gather::build_request(&plan, true, &self.ctx);
        if let Some(rows) = self.ctx.rows_wanted {
            request.first_page_rows = rows.max(1) as u64;
            request.concurrency = 1;
        }
        let schema = self.decoder.schema();
        let node = self.node;
        let Some(windows) = self.windows.take() else {
            return Some(gather::send_request(view, ranges, request, schema, node, &self.ctx));
        };
        plan.desc = false;
        let forward = gather::build_request(&plan, true, &self.ctx);
        let view = view.clone();
        let ctx = self.ctx.clone();
        Some(
            DescendingScan { view, ranges, windows, forward, backward: request, schema, node, ctx }
                .into_rows(),
        )
    }
}
