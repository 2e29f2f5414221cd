//! EXPLAIN and EXPLAIN ANALYZE: the plan as a tree, and what each node did.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use parking_lot::Mutex;
use rutile_expr::types::Datum;

use super::filter;
use super::scan::partitions;
use super::{ExecContext, RowStream, prepare};
use crate::operator;
use rutile_error::Result;
use rutile_planner::context::{Output, Rows};
use rutile_planner::plan::explain::Measured;
use rutile_planner::plan::physical::TableAccess;
use rutile_planner::plan::{ExplainPlan, PhysicalPlan, Plan, PlanBody};

/// What the nodes of one execution did, by the node's address in the plan.
#[derive(Debug, Default)]
pub struct Profile {
    nodes: Mutex<HashMap<usize, Measure>>,
    /// Copies of nodes that were made to run them, and what they are copies of.
    copies: Mutex<HashMap<usize, usize>>,
}

/// One node's rows, batches and time; the time includes its inputs'.
#[derive(Debug, Default, Clone, Copy)]
pub struct Measure {
    pub rows: usize,
    pub batches: usize,
    /// How often it ran.
    pub loops: usize,
    /// Until the first batch of each run.
    pub first: Duration,
    pub time: Duration,
    /// Of a node whose input ran in the stores.
    pub stores: Option<StoreWork>,
}

/// What the stores did for a node.
#[derive(Debug, Default, Clone, Copy)]
pub struct StoreWork {
    pub regions: u64,
    pub requests: u64,
    pub retries: u64,
    pub scanned_keys: u64,
    /// Of them, those whose columns were decoded already.
    pub kept_keys: u64,
    /// Of these, those that came from files, and those of blocks in which no row could pass.
    pub filed_keys: u64,
    pub skipped_keys: u64,
    /// Requests whose earlier answers still held.
    pub kept_answers: u64,
    pub returned_rows: u64,
    /// Bytes of answers.
    pub bytes: u64,
    /// Added up over all pages.
    pub store_time_ns: u64,
}

/// The nodes of a part of a plan, by which what its copies do is added up.
#[derive(Debug, Clone)]
pub(crate) struct Originals(Vec<usize>);

impl Originals {
    pub(crate) fn of(plan: &PhysicalPlan) -> Self {
        let mut nodes = Vec::new();
        preorder(plan, &mut |plan| nodes.push(std::ptr::from_ref(plan) as usize));
        Originals(nodes)
    }

    /// The uppermost node alone.
    pub(crate) fn root(plan: &PhysicalPlan) -> Self {
        Originals(vec![std::ptr::from_ref(plan) as usize])
    }
}

fn preorder(plan: &PhysicalPlan, visit: &mut dyn FnMut(&PhysicalPlan)) {
    visit(plan);
    for input in plan.inputs() {
        preorder(input, visit);
    }
}

impl Profile {
    /// What `copy` does from now on is done by the nodes it was copied from.
    pub(crate) fn add_copy(&self, originals: &Originals, copy: &PhysicalPlan) {
        let mut copies = self.copies.lock();
        let mut nodes = originals.0.iter();
        preorder(copy, &mut |plan| {
            let Some(node) = nodes.next() else { return };
            let node = copies.get(node).copied().unwrap_or(*node);
            copies.insert(std::ptr::from_ref(plan) as usize, node);
        });
    }

    /// What a node is known by.
    pub(crate) fn key(&self, plan: &PhysicalPlan) -> usize {
        let address = std::ptr::from_ref(plan) as usize;
        self.copies.lock().get(&address).copied().unwrap_or(address)
    }

    /// Adds to what the stores did for a node.
    pub fn add_store_work(&self, node: usize, add: impl FnOnce(&mut StoreWork)) {
        let mut nodes = self.nodes.lock();
        add(nodes.entry(node).or_default().stores.get_or_insert_default());
    }
}

impl Measure {
    fn text(&self) -> String {
        let own = format!("time:{:?}, loops:{}", self.time, self.batches);
        let Some(work) = self.stores else { return own };
        format!(
            "{own}, regions:{}, requests:{}, retries:{}, kept answers:{}, scanned keys:{}, kept keys:{}, from files:{}, skipped:{}, returned rows:{}, bytes:{}, store time:{:?}",
            work.regions,
            work.requests,
            work.retries,
            work.kept_answers,
            work.scanned_keys,
            work.kept_keys,
            work.filed_keys,
            work.skipped_keys,
            work.returned_rows,
            work.bytes,
            Duration::from_nanos(work.store_time_ns)
        )
    }
}

/// Counts what a node's stream gives.
pub(crate) fn measured(stream: RowStream, plan: &PhysicalPlan, profile: Arc<Profile>) -> RowStream {
    let node = profile.key(plan);
    profile.nodes.lock().entry(node).or_default().loops += 1;
    let state = (stream, profile, true);
    futures::stream::unfold(state, move |(mut stream, profile, is_first)| async move {
        let start = Instant::now();
        let batch = stream.next().await;
        let mut nodes = profile.nodes.lock();
        let measure = nodes.entry(node).or_default();
        measure.time += start.elapsed();
        if is_first {
            measure.first += start.elapsed();
        }
        if let Some(Ok(batch)) = &batch {
            measure.rows += batch.num_rows();
            measure.batches += 1;
        }
        drop(nodes);
        batch.map(|batch| (batch, (stream, profile, false)))
    })
    .fuse()
    .boxed()
}

/// Answers an EXPLAIN.
pub(crate) async fn run(explain: &ExplainPlan, ctx: ExecContext) -> Result<Output> {
    let (mut profile, eval) = (None, Arc::clone(&ctx.eval));
    if explain.analyze {
        profile = Some(analyze(&explain.target, ctx).await?);
    }
    let measure = |plan: &PhysicalPlan| {
        let profile = profile.as_ref()?;
        let measure = profile.nodes.lock().get(&profile.key(plan)).copied().unwrap_or_default();
        Some(Measured {
            rows: measure.rows,
            loops: measure.loops,
            first_ms: measure.first.as_secs_f64() * 1e3,
            last_ms: measure.time.as_secs_f64() * 1e3,
            text: measure.text(),
        })
    };
    let partitions = |access: &TableAccess| partitions::names(access, &eval);
    let lines = explain.format.rows(explain, &measure, &partitions);
    let schema = Arc::clone(&explain.schema);
    let mut builders: Vec<_> = schema
        .columns
        .iter()
        .map(|column| rutile_expr::array::ColumnBuilder::new(&column.ty, lines.len()))
        .collect();
    for line in &lines {
        for (builder, cell) in builders.iter_mut().zip(line) {
            builder.push(&cell.as_deref().map_or(Datum::Null, Datum::from))?;
        }
    }
    let arrays = builders.iter_mut().map(rutile_expr::array::ColumnBuilder::finish).collect();
    let batch = filter::batch(&schema.arrow(), arrays, lines.len())?;
    Ok(Output::Rows { schema, rows: Rows::Batches(vec![batch]) })
}

/// Runs a query for its measurements.
async fn analyze(plan: &Plan, ctx: ExecContext) -> Result<Arc<Profile>> {
    let profile = Arc::new(Profile::default());
    let ctx = ExecContext { profile: Some(Arc::clone(&profile)), ..ctx };
    let ctx = prepare(plan, ctx).await?;
    let PlanBody::Query(query) = &plan.body else {
        return Err(rutile_error::Error::not_supported("EXPLAIN ANALYZE of a statement that changes rows"));
    };
    let mut rows = operator::open(query, &ctx)?;
    while let Some(batch) = rows.next().await {
        batch?;
    }
    Ok(profile)
}
