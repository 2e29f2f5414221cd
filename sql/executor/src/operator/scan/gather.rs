//! The Gather operator: runs a chain of operators over one reader as coprocessor requests in the stores.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use rutile_base::stage::IoTarget;
use rutile_client::{CoprRequest, CoprStream, ReadView};
use rutile_error::{Error, Result};
use rutile_expr::{Expr, Warnings};
use rutile_operators::store_plan::{StorePlan, StoreStep, can_push_down, wire};
use rutile_planner::plan::logical::{BoundAggregateCall, LimitClause};
use rutile_planner::plan::physical::{Gather, PhysicalNode, PhysicalPlan, TableAccess};
use rutile_planner::plan::range::AccessConditions;
use rutile_proto::copr;
use rutile_proto::key::KeyRange;
use rutile_schema::model::HandleKind;
use rutile_types::array;
use rutile_types::scan::{PREFIX_LEN, ScanSpec};

use super::row_batch::{entries_spec, rows_spec};
use super::{io_counts, key_ranges, partitions, reader};
use crate::operator;
use crate::operator::explain::CoprocessorStats;
use crate::operator::{ExecContext, RowStream, aggregate, limit};

/// Number of rows in a region's first page if the query has a limit.
const FIRST_PAGE_ROWS: u64 = 256;

/// A scan of at most this many estimated rows returns them in key order, as MySQL does, even if the plan
/// needs no order. In a longer scan, the regions would have to wait for each other.
const ORDERED_ROWS_MAX: f64 = 100_000.0;

/// A chain that is expected to stop within this many scanned rows runs locally, however long its range is.
const LOCAL_ROWS_MAX: f64 = 512.0;

/// Ranges that span at most this many handles are read locally, whatever the plan estimated.
const LOCAL_HANDLES_MAX: u64 = 512;

/// Up to this many lookup ranges are read locally, whatever their size.
const LOCAL_RANGES_MAX: usize = 4;

/// Limits on the lookups that are read locally if one request can scan many ranges.
const BATCHED_RANGES_MAX: usize = 512;
const BATCHED_ROWS_MAX: f64 = 4096.0;

/// Returns whether this execution runs the chain in the SQL server, as far as that can be decided before
/// reading.
pub(crate) fn runs_locally(gather: &Gather, ctx: &ExecContext) -> Result<bool> {
    if !ctx.statement.uses_coprocessor() {
        return Ok(true);
    }
    let needed = ctx.first_batch_rows().map_or(f64::INFINITY, |rows| rows as f64);
    if !gather.is_lookup && rows_scanned(&gather.input, needed, ctx)? <= LOCAL_ROWS_MAX {
        return Ok(true);
    }
    let mut leaf = &*gather.input;
    while let Some(below) = leaf.inputs().first() {
        leaf = below;
    }
    if let Some(clause) = ctx.statement.txn.effective_lock(table_access(leaf)?.lock) {
        // Rows behind index entries need locks of their own. A chain that streams its rows starts locally,
        // and its reader turns to the coprocessor if the scan is long.
        let locks_rows_too = clause.exclusive && matches!(leaf.node, PhysicalNode::IndexReader(_));
        if locks_rows_too || ctx.is_limited() || !reads_whole_scan(&gather.input) {
            return Ok(true);
        }
    }
    let is_filtered_descending = match &leaf.node {
        PhysicalNode::TableReader(reader) => reader.desc && !reader.filter.is_empty(),
        PhysicalNode::IndexReader(reader) => reader.desc && !reader.filter.is_empty(),
        _ => false,
    };
    if is_filtered_descending && ctx.rows_wanted.is_some() && !reads_whole_scan(&gather.input) {
        // If the scan is long, its reader has the stores continue it in the faster direction.
        return Ok(true);
    }
    if gather.keep_order && partitions::ids(table_access(leaf)?, &ctx.eval)?.len() > 1 {
        // The partitions must be merged in order, which the coprocessor path cannot do.
        return Ok(true);
    }
    let lookups = match &leaf.node {
        PhysicalNode::IndexReader(reader) if gather.is_lookup => Some((&reader.conditions, reader.scanned)),
        PhysicalNode::TableReader(reader) if gather.is_lookup => Some((&reader.conditions, reader.scanned)),
        _ => None,
    };
    if let Some((conditions, scanned)) = lookups {
        let ranges = conditions.keys.as_ref().map_or(1, Vec::len);
        if !should_use_coprocessor(ranges, for_all_keys(scanned, conditions), ctx) {
            return Ok(true);
        }
    }
    let ranges = match &leaf.node {
        PhysicalNode::TableReader(reader) if !reader.conditions.is_full() => {
            key_ranges::for_table_uncounted(&reader.access, &reader.conditions, &ctx.eval)?
        }
        _ => return Ok(false),
    };
    if let PhysicalNode::TableReader(reader) = &leaf.node
        && ranges.len() as u64 <= LOCAL_HANDLES_MAX
        && reader::single_rows(reader, &ranges).is_some()
    {
        return Ok(true);
    }
    if gather.is_lookup || matches!(table_access(leaf)?.table.handle, HandleKind::Common) {
        return Ok(false);
    }
    let mut spans = ranges.iter().map(|range| {
        let bits =
            |key: &[u8]| Some(u64::from_be_bytes(key.get(PREFIX_LEN..PREFIX_LEN + 8)?.try_into().ok()?));
        let start = bits(&range.start)?;
        let end = bits(&range.end)?;
        Some(end.saturating_sub(start).saturating_add(1))
    });
    let handles = spans.try_fold(0u64, |sum: u64, span| Some(sum.saturating_add(span?)));
    Ok(handles.is_some_and(|handles| handles <= LOCAL_HANDLES_MAX))
}

/// Returns whether a chain aggregates or sorts the rows of its reader.
fn reads_whole_scan(plan: &PhysicalPlan) -> bool {
    matches!(plan.node, PhysicalNode::Aggregate(_) | PhysicalNode::Sort { .. })
        || plan.inputs().into_iter().any(reads_whole_scan)
}

/// Estimates the number of rows that a chain scans to produce `needed` rows. It is infinite if the chain does
/// not stop early.
fn rows_scanned(plan: &PhysicalPlan, needed: f64, ctx: &ExecContext) -> Result<f64> {
    let within = |clause: Option<&LimitClause>| match clause {
        Some(clause) => Ok(needed.min(limit::bounds(clause, &ctx.eval)?.fetch() as f64)),
        None => Ok::<_, Error>(needed),
    };
    let scaled = |rows: f64, input_rows: f64| rows * (input_rows / plan.rows.max(1.0)).max(1.0);
    let read = |limit: Option<&LimitClause>, filter: &[Expr], scanned: f64| {
        within(limit).map(|rows| if filter.is_empty() { rows } else { scaled(rows, scanned) })
    };
    match &plan.node {
        PhysicalNode::Project { input, .. } => rows_scanned(input, needed, ctx),
        PhysicalNode::Limit { input, limit } => rows_scanned(input, within(Some(limit))?, ctx),
        PhysicalNode::Aggregate(node) if node.is_streaming => {
            rows_scanned(&node.input, scaled(needed, node.input.rows), ctx)
        }
        // The demand on a hash DISTINCT already allows for its duplicates.
        PhysicalNode::Aggregate(node) if node.calls.is_empty() => rows_scanned(&node.input, needed, ctx),
        PhysicalNode::TableReader(reader) => read(reader.limit.as_ref(), &reader.filter, reader.scanned),
        PhysicalNode::IndexReader(reader) => read(reader.limit.as_ref(), &reader.filter, reader.scanned),
        _ => Ok(f64::INFINITY),
    }
}

/// Scales a reader's estimate, which on the inner side of an index join is for one key, to this execution.
pub(super) fn for_all_keys(rows: f64, conditions: &AccessConditions) -> f64 {
    rows * conditions.keys.as_ref().map_or(1, Vec::len) as f64
}

/// Returns whether lookup ranges with this many rows in all are worth a coprocessor request.
pub(super) fn should_use_coprocessor(ranges: usize, rows: f64, ctx: &ExecContext) -> bool {
    let is_batched = ranges <= BATCHED_RANGES_MAX && rows <= BATCHED_ROWS_MAX;
    ranges > LOCAL_RANGES_MAX && ctx.statement.uses_coprocessor() && !is_batched
}

/// Returns whether the coprocessor can apply a filter in this execution.
pub(super) fn can_filter(predicates: &[Expr], ctx: &ExecContext) -> bool {
    ctx.statement.uses_coprocessor()
        && predicates.iter().all(can_push_down)
        && stores_support(predicates, ctx)
}

/// Returns whether the stores can evaluate these expressions. They know only the predefined spatial reference
/// systems.
pub(crate) fn stores_support<'e>(
    exprs: impl IntoIterator<Item = &'e rutile_expr::Expr>,
    ctx: &ExecContext,
) -> bool {
    ctx.statement.eval.spatial_systems.is_predefined()
        || !exprs.into_iter().any(rutile_expr::func::spatial::has_call)
}

pub(crate) fn open(gather: &Gather, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    if runs_locally(gather, ctx)? {
        return operator::open(&gather.input, ctx);
    }
    let schema = match &gather.input.node {
        PhysicalNode::Aggregate(partial) => aggregate::partial_schema(partial, ctx)?,
        _ => plan.schema.arrow(),
    };
    let mut steps = Vec::new();
    let ChainScan { spec, ranges, desc, fetch_limit } = chain(&gather.input, &mut steps, ctx)?;
    if !stores_support(steps.iter().flat_map(StoreStep::exprs), ctx) {
        return operator::open(&gather.input, ctx);
    }
    let in_order = gather.keep_order || reader_rows(&gather.input) <= ORDERED_ROWS_MAX;
    let mut request = build_request(&StorePlan { scan: spec, desc, steps }, in_order, ctx);
    let is_distinct = matches!(&gather.input.node, PhysicalNode::Aggregate(node) if node.calls.is_empty());
    if fetch_limit.is_some()
        || (ctx.rows_wanted.is_some() && (is_distinct || !reads_whole_scan(&gather.input)))
    {
        request.first_page_rows = FIRST_PAGE_ROWS;
        // Applications page through tables with LIMIT and OFFSET alone.
        request.keep_order = true;
        // An ordered query with a limit usually finds its rows in the first region.
        request.concurrency = if gather.keep_order { 1 } else { request.concurrency };
    }
    let ctx = ctx.clone();
    let input = (*gather.input).clone();
    let node = plan.id;
    let started = async move {
        ctx.wait_for_turn().await;
        let mut ranges: Vec<KeyRange> = ranges.into();
        // Partition order may differ from key order.
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        let access = table_access(&input)?;
        let txn = &ctx.statement.txn;
        let view = match txn.effective_lock(access.lock) {
            None => Some(ctx.view(access.as_of.as_deref()).await?),
            Some(_) if fetch_limit.is_some() => None,
            Some(clause) => txn.lock_ranges(access.table.id, &ranges, clause).await?,
        };
        let Some(view) = view.filter(|view| !view.has_local_data(&ranges)) else {
            // The ranges cannot be locked at once, or hold uncommitted or session-private data that the
            // stores do not have, so run locally.
            return operator::open(&input, &ctx);
        };
        Ok(send_request(&view, ranges, request, schema, node, &ctx))
    };
    Ok(futures::stream::once(started).try_flatten().boxed())
}

/// Builds the coprocessor request for a plan.
pub(crate) fn build_request(plan: &StorePlan, keep_order: bool, ctx: &ExecContext) -> CoprRequest {
    let settings = &ctx.statement.settings;
    CoprRequest {
        kind: wire::REQUEST_KIND,
        plan: wire::encode_plan(plan, &ctx.eval, settings.memory_quota_bytes as u64),
        desc: plan.desc,
        keep_order,
        concurrency: settings.scan_concurrency,
        first_page_rows: 0,
        use_cache: settings.result_cache && plan.is_deterministic(),
        memory: Arc::clone(&ctx.eval.memory),
    }
}

/// Sends a coprocessor request for ranges in key order and returns the resulting rows. Statistics are
/// attributed to `node`.
pub(crate) fn send_request(
    view: &ReadView,
    ranges: Vec<KeyRange>,
    request: CoprRequest,
    schema: SchemaRef,
    node: usize,
    ctx: &ExecContext,
) -> RowStream {
    let target = io_counts::target_of_key(ranges.first().map_or(&[][..], |range| &range.start[..]));
    let responses = view.coprocess(ranges, request);
    pages(GatherState { responses, target, schema, ctx: ctx.clone(), node, batches: VecDeque::new() })
}

/// Returns the estimated number of rows in the ranges of a chain's reader.
fn reader_rows(plan: &PhysicalPlan) -> f64 {
    match (&plan.node, plan.inputs().first()) {
        (PhysicalNode::TableReader(reader), _) => reader.scanned,
        (PhysicalNode::IndexReader(reader), _) => reader.scanned,
        (_, Some(input)) => reader_rows(input),
        (_, None) => plan.rows,
    }
}

/// Returns the table that a chain reads.
fn table_access(plan: &PhysicalPlan) -> Result<&TableAccess> {
    match (&plan.node, plan.inputs().first()) {
        (PhysicalNode::TableReader(reader), _) => Ok(&reader.access),
        (PhysicalNode::IndexReader(reader), _) => Ok(&reader.access),
        (_, Some(input)) => table_access(input),
        (_, None) => Err(Error::internal("coprocessor plan has no table or index reader")),
    }
}

/// The scan at the bottom of a chain.
struct ChainScan {
    spec: Arc<ScanSpec>,
    ranges: VecDeque<KeyRange>,
    desc: bool,
    /// Maximum number of rows that the reader must produce.
    fetch_limit: Option<usize>,
}

/// Appends the coprocessor steps of a chain, starting with the reader's, and returns its scan.
fn chain(plan: &PhysicalPlan, steps: &mut Vec<StoreStep>, ctx: &ExecContext) -> Result<ChainScan> {
    let eval_limit = |clause: &Option<LimitClause>| -> Result<Option<usize>> {
        let bounds = clause.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
        Ok(bounds.map(limit::Bounds::fetch).filter(|fetch| *fetch != usize::MAX))
    };
    let mut read = |predicates: &[Expr], limit: Option<usize>| {
        if !predicates.is_empty() {
            steps.push(StoreStep::Filter(predicates.to_vec()));
        }
        steps.extend(limit.map(StoreStep::Limit));
    };
    match &plan.node {
        PhysicalNode::TableReader(reader) => {
            let ranges = key_ranges::for_table(&reader.access, &reader.conditions, &ctx.eval)?;
            let fetch_limit = eval_limit(&reader.limit)?;
            read(&reader.filter, fetch_limit);
            Ok(ChainScan {
                spec: rows_spec(&reader.access, &ctx.eval)?,
                ranges,
                desc: reader.desc,
                fetch_limit,
            })
        }
        PhysicalNode::IndexReader(reader) => {
            let index = &reader.index;
            let ranges = key_ranges::for_index(&reader.access, index, &reader.conditions, &ctx.eval)?;
            let fetch_limit = eval_limit(&reader.limit)?;
            read(&reader.filter, fetch_limit);
            Ok(ChainScan {
                spec: entries_spec(&reader.access, index),
                ranges,
                desc: reader.desc,
                fetch_limit,
            })
        }
        PhysicalNode::Filter { input, predicates } => {
            let below = chain(input, steps, ctx)?;
            steps.push(StoreStep::Filter(predicates.clone()));
            Ok(below)
        }
        PhysicalNode::Project { input, exprs } => {
            let below = chain(input, steps, ctx)?;
            steps.push(StoreStep::Project(exprs.clone()));
            Ok(below)
        }
        PhysicalNode::Aggregate(node) => {
            let below = chain(&node.input, steps, ctx)?;
            let calls = node.calls.iter().map(BoundAggregateCall::to_agg_call).collect();
            steps.push(StoreStep::Aggregate {
                group: node.group.clone(),
                calls,
                streaming: node.is_streaming,
            });
            Ok(below)
        }
        PhysicalNode::Sort { input, keys, limit } => {
            let below = chain(input, steps, ctx)?;
            let keys = keys.iter().map(|key| (key.expr.clone(), key.desc)).collect();
            let limit = eval_limit(limit)?.unwrap_or(usize::MAX);
            steps.push(StoreStep::TopN { keys, limit });
            Ok(below)
        }
        PhysicalNode::Limit { input, limit } => {
            let below = chain(input, steps, ctx)?;
            let fetch_limit = eval_limit(&Some(limit.clone()))?;
            steps.extend(fetch_limit.map(StoreStep::Limit));
            Ok(ChainScan { fetch_limit, ..below })
        }
        _ => Err(Error::internal("plan node cannot run in the coprocessor")),
    }
}

struct GatherState {
    responses: CoprStream,
    target: IoTarget,
    schema: SchemaRef,
    ctx: ExecContext,
    node: usize,
    batches: VecDeque<RecordBatch>,
}

fn pages(state: GatherState) -> RowStream {
    futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed()
}

impl GatherState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.batches.pop_front() {
                let columns = batch.columns().to_vec();
                return array::from_arrays(&self.schema, columns, batch.num_rows()).map(Some);
            }
            self.ctx.wait_for_turn().await;
            self.ctx.statement.check_cancelled()?;
            let page = self.responses.next_page().await?;
            self.record_stats(page.is_none());
            let Some(page) = page else { return Ok(None) };
            let response = copr::Answer::decode(page.data)
                .map_err(|e| Error::internal(format!("failed to decode coprocessor response: {e}")))?;
            self.handle_response(response, page.cache_hit)?;
        }
    }

    fn handle_response(&mut self, response: copr::Answer, is_cached: bool) -> Result<()> {
        let warnings: &Warnings = &self.ctx.eval.warnings;
        wire::add_warnings(warnings, response.warnings, response.warning_count);
        if let Some(error) = response.error {
            return Err(wire::decode_error(error));
        }
        if let Some(summary) = &response.summary {
            self.ctx.eval.stage.add_fetched(self.target, summary.scanned_keys);
        }
        if let (Some(profile), Some(summary)) = (&self.ctx.profile, response.summary) {
            profile.add_coprocessor_stats(self.node, |copr: &mut CoprocessorStats| {
                if is_cached {
                    copr.cache_hits += 1;
                    return;
                }
                copr.scanned_keys += summary.scanned_keys;
                copr.file_keys += summary.filed_keys;
                copr.skipped_keys += summary.skipped_keys;
                copr.cached_keys += summary.kept_keys;
                copr.returned_rows += summary.returned_rows;
                copr.store_time_ns += summary.time_ns;
            });
        }
        if !response.rows.is_empty() {
            self.batches.extend(wire::decode_batches(response.rows)?);
        }
        Ok(())
    }

    /// Records the request statistics for EXPLAIN ANALYZE at the end of the stream.
    fn record_stats(&self, at_end: bool) {
        if let Some(profile) = self.ctx.profile.as_ref().filter(|_| at_end) {
            let stats = self.responses.stats();
            profile.add_coprocessor_stats(self.node, |copr: &mut CoprocessorStats| {
                copr.regions += stats.regions.load(Ordering::Relaxed);
                copr.requests += stats.requests.load(Ordering::Relaxed);
                copr.retries += stats.retries.load(Ordering::Relaxed);
                copr.bytes += stats.bytes.load(Ordering::Relaxed);
            });
        }
    }
}
