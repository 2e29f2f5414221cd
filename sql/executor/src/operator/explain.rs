//! Executes EXPLAIN and EXPLAIN ANALYZE, and collects the runtime statistics of plan nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use parking_lot::Mutex;
use rutile_base::cpu;
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_planner::plan::explain::RuntimeStats;
use rutile_planner::plan::physical::TableAccess;
use rutile_planner::plan::{ExplainPlan, PhysicalPlan, PlanBody};
use rutile_types::{Datum, array};

use super::scan::partitions;
use super::{ExecContext, RowStream, prepare};
use crate::context::{Output, ResultRows};
use crate::operator;

/// The runtime statistics of one execution, by plan node id.
#[derive(Debug, Default)]
pub struct Profile {
    nodes: Mutex<HashMap<usize, NodeStats>>,
}

/// The row count, batch count and time of one node. The time includes that of its inputs.
#[derive(Debug, Default, Clone)]
pub struct NodeStats {
    pub rows: usize,
    pub batches: usize,
    /// Number of times the node was executed.
    pub loops: usize,
    /// Time until the first batch, summed over all executions.
    pub first: Duration,
    pub time: Duration,
    /// Number of parts of the node's work that ran as parallel jobs.
    pub jobs: usize,
    /// The round trips and the planning steps of the whole statement, if this is the root node.
    pub statement: Option<(u64, u64)>,
    /// Coprocessor statistics, if the node's input ran in the stores.
    pub stores: Option<CoprocessorStats>,
    /// The method to which the node has switched because its estimate was wrong.
    pub switched_to: Option<String>,
}

/// Coprocessor statistics of one node.
#[derive(Debug, Default, Clone, Copy)]
pub struct CoprocessorStats {
    pub regions: u64,
    pub requests: u64,
    pub retries: u64,
    pub scanned_keys: u64,
    /// Number of scanned keys that were served from the column cache.
    pub cached_keys: u64,
    /// Number of cached keys that were read from files. `skipped_keys` counts the keys in blocks in which no
    /// row could match.
    pub file_keys: u64,
    pub skipped_keys: u64,
    /// Number of requests served from the coprocessor cache.
    pub cache_hits: u64,
    pub returned_rows: u64,
    /// Total size of the responses.
    pub bytes: u64,
    /// Time spent in the stores, summed over all pages.
    pub store_time_ns: u64,
}

impl Profile {
    /// Counts a parallel job of a node.
    pub(crate) fn add_job(&self, node: usize) {
        self.nodes.lock().entry(node).or_default().jobs += 1;
    }

    pub(crate) fn add_switch(&self, node: usize, method: String) {
        self.nodes.lock().entry(node).or_default().switched_to = Some(method);
    }

    /// Updates a node's coprocessor statistics.
    pub fn add_coprocessor_stats(&self, node: usize, add: impl FnOnce(&mut CoprocessorStats)) {
        let mut nodes = self.nodes.lock();
        add(nodes.entry(node).or_default().stores.get_or_insert_default());
    }
}

impl NodeStats {
    fn text(&self) -> String {
        let jobs = if self.jobs == 0 { String::new() } else { format!(", parallel jobs:{}", self.jobs) };
        let totals =
            self.statement.map(|(trips, steps)| format!(", round trips:{trips}, planning steps:{steps}"));
        let totals = totals.unwrap_or_default();
        let switch =
            self.switched_to.as_ref().map(|method| format!(", switched to:{method}")).unwrap_or_default();
        let summary = format!("time:{:?}, loops:{}{jobs}{totals}{switch}", self.time, self.batches);
        let Some(copr) = self.stores else { return summary };
        format!(
            "{summary}, regions:{}, requests:{}, retries:{}, cache hits:{}, scanned keys:{}, cached keys:{}, from files:{}, skipped:{}, returned rows:{}, bytes:{}, store time:{:?}",
            copr.regions,
            copr.requests,
            copr.retries,
            copr.cache_hits,
            copr.scanned_keys,
            copr.cached_keys,
            copr.file_keys,
            copr.skipped_keys,
            copr.returned_rows,
            copr.bytes,
            Duration::from_nanos(copr.store_time_ns)
        )
    }
}

/// Wraps a node's stream to record its runtime statistics.
pub(crate) fn instrumented(stream: RowStream, plan: &PhysicalPlan, profile: Arc<Profile>) -> RowStream {
    let node = plan.id;
    profile.nodes.lock().entry(node).or_default().loops += 1;
    let state = (stream, profile, true);
    futures::stream::unfold(state, move |(mut stream, profile, is_first)| async move {
        let start = Instant::now();
        let batch = stream.next().await;
        let mut nodes = profile.nodes.lock();
        let stats = nodes.entry(node).or_default();
        stats.time += start.elapsed();
        if is_first {
            stats.first += start.elapsed();
        }
        if let Some(Ok(batch)) = &batch {
            stats.rows += batch.num_rows();
            stats.batches += 1;
        }
        drop(nodes);
        batch.map(|batch| (batch, (stream, profile, false)))
    })
    .fuse()
    .boxed()
}

/// Executes an EXPLAIN statement.
pub(crate) async fn run(explain: &ExplainPlan, ctx: ExecContext) -> Result<Output> {
    let mut profile = None;
    let eval = Arc::clone(&ctx.eval);
    if explain.analyze {
        profile = Some(analyze(explain, ctx).await?);
    }
    let runtime_stats = |plan: &PhysicalPlan| {
        let profile = profile.as_ref()?;
        let stats = profile.nodes.lock().get(&plan.id).cloned().unwrap_or_default();
        Some(RuntimeStats {
            rows: stats.rows,
            loops: stats.loops,
            first_ms: stats.first.as_secs_f64() * 1e3,
            last_ms: stats.time.as_secs_f64() * 1e3,
            text: stats.text(),
            switched_to: stats.switched_to,
        })
    };
    let lines = rows(explain, &runtime_stats, &eval)?;
    let schema = Arc::clone(&explain.schema);
    let mut builders: Vec<_> = schema
        .columns
        .iter()
        .map(|column| rutile_types::array::ColumnBuilder::new(&column.ty, lines.len()))
        .collect();
    for line in &lines {
        for (builder, cell) in builders.iter_mut().zip(line) {
            builder.push(cell)?;
        }
    }
    let arrays = builders.iter_mut().map(rutile_types::array::ColumnBuilder::finish).collect();
    let batch = array::from_arrays(&schema.arrow(), arrays, lines.len())?;
    Ok(Output::Rows { schema, rows: ResultRows::Batches(vec![batch]) })
}

/// Returns the result rows of an EXPLAIN statement.
///
/// # Errors
///
/// Fails if the statement is killed or exceeds its memory quota.
pub fn rows(
    explain: &ExplainPlan,
    runtime_stats: &dyn Fn(&PhysicalPlan) -> Option<RuntimeStats>,
    eval: &EvalContext,
) -> Result<Vec<Vec<Datum>>> {
    let partitions = |access: &TableAccess| partitions::names(access, eval);
    eval.interruptible(|| Ok(explain.format.rows(explain, runtime_stats, &partitions)))
}

/// Runs a query, discarding its rows, and returns its runtime statistics.
async fn analyze(explain: &ExplainPlan, ctx: ExecContext) -> Result<Arc<Profile>> {
    let plan = &explain.target;
    let profile = Arc::new(Profile::default());
    let ctx = ExecContext { profile: Some(Arc::clone(&profile)), ..ctx };
    let ctx = prepare(plan, ctx).await?;
    let PlanBody::Query(query) = &plan.body else {
        return Err(rutile_error::Error::not_supported("EXPLAIN ANALYZE of a statement that changes rows"));
    };
    let mut rows = operator::competition::open(query, plan.rivals.as_ref(), &ctx)?;
    while let Some(batch) = rows.next().await {
        batch?;
    }
    let round_trips = cpu::current().map_or(0, |task| task.round_trips());
    profile.nodes.lock().entry(query.id).or_default().statement = Some((round_trips, explain.planning_steps));
    Ok(profile)
}
