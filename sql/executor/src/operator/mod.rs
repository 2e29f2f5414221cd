//! Builds the stream of batches for each physical plan node.

pub mod aggregate;
mod batched_calls;
pub(crate) mod competition;
pub(crate) mod cooperative;
pub mod cte;
pub(crate) mod demand;
pub mod explain;
pub mod filter;
pub mod join;
pub(crate) mod json_table;
pub mod limit;
mod memory_queue;
mod parallel;
mod row_set;
mod row_wise;
pub mod scan;
pub(crate) mod small_input;
pub mod sort;
pub(crate) mod subquery;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use arrow::record_batch::RecordBatch;
use datafusion_execution::TaskContext;
use futures::StreamExt;
use futures::stream::BoxStream;
use rutile_client::ReadView;
use rutile_error::Result;
use rutile_expr::{EvalContext, Expr, Warnings};
use rutile_operators::adapter;
use rutile_planner::context::FastPath;
use rutile_planner::plan::exprs::column_id;
use rutile_planner::plan::physical::{PhysicalNode, PhysicalPlan};
use rutile_planner::plan::{AsOf, Plan, PlanBody, PlanProperties, SchemaRef};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::TableId;
use rutile_types::{Datum, array};

use crate::context::{IsolationLevel, MemorySlot, StatementContext};

/// Opens a plan. Rows are not read until the stream is polled.
///
/// # Errors
///
/// Fails if a node's constants, limits or key ranges cannot be evaluated, or its operator cannot be built.
pub fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let stream = match &ctx.profile {
        Some(_) => open_node(plan, &ExecContext { profiled_node: plan.id, ..ctx.clone() })?,
        None => open_node(plan, ctx)?,
    };
    // An operator that does no work of its own shares the yield point of its input.
    let is_trivial = match &plan.node {
        PhysicalNode::Project { exprs, .. } => exprs.iter().all(|expr| column_id(expr).is_some()),
        node => matches!(node, PhysicalNode::Limit { .. }),
    };
    let stream = if is_trivial { stream } else { cooperative::with_counting(stream, plan.id, ctx) };
    Ok(match &ctx.profile {
        Some(profile) => explain::instrumented(stream, plan, Arc::clone(profile)),
        None => stream,
    })
}

fn open_node(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    if ctx.has_demand() && demand::ends_at(&plan.node) {
        return open_node(plan, &ctx.without_demand());
    }
    if let Some(rows) = scan::locking::open(plan, ctx)? {
        return Ok(rows);
    }
    if let Some(rows) = scan::skip_scan::open(plan, ctx)? {
        return Ok(rows);
    }
    match &plan.node {
        PhysicalNode::PointGet(get) => Ok(self::scan::point_get::open(get, &plan.schema, ctx)),
        PhysicalNode::BatchPointGet(get) => Ok(self::scan::batch_point_get::open(get, &plan.schema, ctx)),
        PhysicalNode::TableReader(reader) => self::scan::reader::open_table(reader, plan, ctx),
        PhysicalNode::IndexReader(reader) => self::scan::reader::open_index(reader, plan, ctx),
        PhysicalNode::IndexLookup(reader) => match reader.conditions.search {
            Some(slot) => self::scan::full_text::open(reader, slot, plan, ctx),
            None => self::scan::index_lookup::open(reader, plan, ctx),
        },
        PhysicalNode::VectorSearch(search) => self::scan::vector_search::open(search, plan, ctx),
        PhysicalNode::MemTable(table) => self::scan::mem_table::open(table, &plan.schema, ctx),
        PhysicalNode::Values { rows } if rows.iter().flatten().any(Expr::is_row_wise) => {
            Ok(row_wise::values(rows, &plan.schema, ctx))
        }
        PhysicalNode::Values { rows } => values(rows, &plan.schema, ctx),
        PhysicalNode::Filter { input, predicates } if predicates.iter().any(Expr::is_row_wise) => {
            Ok(row_wise::filter(open(input, ctx)?, &input.schema, predicates, ctx))
        }
        PhysicalNode::Filter { input, predicates } => {
            let is_parallel = parallel::suits_expressions(predicates, input, ctx);
            let rows = open(input, ctx)?;
            let predicates = predicates.clone();
            if !is_parallel {
                return Ok(filter::filter_all(rows, predicates, &ctx.eval));
            }
            Ok(parallel::flat_map(rows, parallel::MORSEL_ROWS_MAX, ctx, move |rows, ctx| {
                Ok(filter::filter_all(rows, predicates.clone(), &ctx.eval))
            }))
        }
        PhysicalNode::Project { input, exprs } => {
            if let Some(positions) = exprs.iter().map(column_id).collect::<Option<Vec<_>>>()
                && !filter::repeats_column(&positions)
            {
                let schema = plan.schema.arrow();
                return Ok(open(input, ctx)?
                    .map(move |batch| filter::select(&batch?, &positions, &schema))
                    .boxed());
            }
            let is_parallel = parallel::suits_expressions(exprs, input, ctx);
            let mut exprs = exprs.clone();
            let schema = plan.schema.arrow();
            let (rows, input_schema) = batched_calls::precompute(input, &mut exprs, ctx)?;
            let rows = row_wise::precompute(rows, &input_schema, &mut exprs, ctx);
            let exprs: Arc<[Expr]> = exprs.into();
            if !is_parallel {
                return Ok(filter::project_all(rows, exprs, schema, &ctx.eval));
            }
            Ok(parallel::flat_map(rows, parallel::MORSEL_ROWS_MAX, ctx, move |rows, ctx| {
                Ok(filter::project_all(rows, Arc::clone(&exprs), Arc::clone(&schema), &ctx.eval))
            }))
        }
        PhysicalNode::HashJoin(join) => self::join::hash_join(join, plan, ctx),
        PhysicalNode::LoopJoin(join) => self::join::loop_join(join, plan, ctx),
        PhysicalNode::IndexJoin(join) => self::join::index_join::open(join, plan, ctx),
        PhysicalNode::Aggregate(aggregate) => self::aggregate::open(aggregate, plan, ctx),
        PhysicalNode::Sort { input, keys, limit } => self::sort::open(input, keys, limit.as_ref(), ctx),
        PhysicalNode::Limit { input, limit } => self::limit::open(input, limit, ctx),
        PhysicalNode::Union { inputs } => union(inputs, &plan.schema, ctx),
        PhysicalNode::Gather(gather) => self::scan::gather::open(gather, plan, ctx),
        PhysicalNode::Apply(apply) => self::join::apply::open(apply, plan, ctx),
        PhysicalNode::JsonTable(table) => self::json_table::open(table, &plan.schema, ctx),
        PhysicalNode::Window(window) => self::aggregate::window::open(window, &plan.schema, ctx),
        PhysicalNode::CteRead(read) => Ok(self::cte::open(read, &plan.schema, ctx)),
        PhysicalNode::Recursion(recursion) => Ok(self::cte::recursive::open(recursion, &plan.schema, ctx)),
    }
}

fn values(rows: &[Vec<Expr>], schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let eval = &ctx.eval;
    let mut arrays = Vec::with_capacity(schema.len());
    let mut reservation = eval.memory.reserve();
    for (position, column) in schema.columns.iter().enumerate() {
        let mut builder = array::ColumnBuilder::new(&column.ty, rows.len());
        for row in rows {
            let value = row[position].eval_scalar(eval)?;
            reservation.grow(value.as_bytes().map_or(0, <[u8]>::len))?;
            builder.push(&value)?;
        }
        arrays.push(builder.finish());
    }
    let batch = array::from_arrays(&schema.arrow(), arrays, rows.len())?;
    Ok(futures::stream::once(async move { Ok(batch) }).boxed())
}

/// Concatenates the inputs in order.
fn union(inputs: &[PhysicalPlan], schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let streams: Vec<RowStream> = inputs.iter().map(|input| open(input, ctx)).collect::<Result<_>>()?;
    let schema = schema.arrow();
    let renamed = futures::stream::iter(streams).flatten().map(move |batch: Result<RecordBatch>| {
        let batch = batch?;
        array::from_arrays(&schema, batch.columns().to_vec(), batch.num_rows())
    });
    Ok(renamed.boxed())
}

/// A stream of result batches.
pub type RowStream = BoxStream<'static, Result<RecordBatch>>;

/// State shared by the operators of one execution. Cheap to clone.
#[derive(Clone)]
pub struct ExecContext {
    pub statement: Arc<StatementContext>,
    /// The statement's evaluation context, with subquery results appended to the parameters.
    pub eval: Arc<EvalContext>,
    resources: Arc<Resources>,
    /// The statement's common table expressions.
    pub(crate) ctes: Arc<[cte::MaterializedCte]>,
    /// The statement's on-demand subqueries, by slot.
    on_demand: Option<Arc<HashMap<usize, subquery::OnDemandSubquery>>>,
    /// The results of the statement's full-text searches, each with its parameter slot.
    searches: Arc<[(usize, Arc<scan::full_text::SearchResult>)]>,
    /// The current new rows of each enclosing recursive CTE, by its number.
    new_rows: Arc<[(usize, Arc<[RecordBatch]>)]>,
    /// The time slice of a parallel job. Other operators share that of `resources`.
    job_slice: Option<Arc<cooperative::TimeSlice>>,
    /// Runtime statistics, collected for EXPLAIN ANALYZE.
    pub(crate) profile: Option<Arc<explain::Profile>>,
    /// For `profile`, the id of the node that is being opened.
    profiled_node: usize,
    /// Whether operators must not start parallel jobs, whatever the statement allows.
    is_serial: bool,
    /// The properties of the statement's plan.
    pub(crate) properties: PlanProperties,
    /// The outermost table of an UPDATE under READ COMMITTED. Its scan does not wait for a locked row whose
    /// committed version fails its condition.
    semi_consistent: Option<TableId>,
    /// The reader of that UPDATE, if it is a join.
    semi_consistent_join: Option<Arc<PhysicalPlan>>,
    /// The rows that a LIMIT above still needs, if there is a locking scan below it.
    demand: Option<demand::Demand>,
    /// The number of rows after which a LIMIT or subquery above will probably stop reading.
    rows_wanted: Option<usize>,
    /// The rows of an OFFSET above that a reader or an index join below may skip.
    offset: Option<limit::Offset>,
    /// Whether the locking scan below may lock several ranges as one page.
    combines_ranges: bool,
    /// Whether nested loops and readers may switch to their fallbacks.
    may_switch: bool,
    /// Limits the rows that the scans examine, while the plan competes with others.
    turn: Option<Arc<competition::Turn>>,
}

/// The resources that the operators of one execution share. They are released with the last operator.
#[derive(Default)]
struct Resources {
    task: OnceLock<Arc<TaskContext>>,
    time_slice: cooperative::TimeSlice,
    memory_slot: MemorySlot,
}

impl ExecContext {
    /// Creates the context for a statement whose subqueries have not run yet.
    pub fn new(statement: Arc<StatementContext>) -> Self {
        let eval = Arc::clone(&statement.eval);
        ExecContext {
            statement,
            eval,
            resources: Arc::default(),
            ctes: Arc::default(),
            on_demand: None,
            searches: Arc::default(),
            new_rows: Arc::default(),
            job_slice: None,
            profile: None,
            profiled_node: 0,
            is_serial: false,
            properties: PlanProperties::default(),
            semi_consistent: None,
            semi_consistent_join: None,
            demand: None,
            rows_wanted: None,
            offset: None,
            combines_ranges: false,
            may_switch: false,
            turn: None,
        }
    }

    /// Returns a copy with the given parameter slots set.
    pub fn with_params(&self, values: impl IntoIterator<Item = (usize, Datum)>) -> Self {
        let mut params = self.eval.params.clone();
        for (slot, value) in values {
            if params.len() <= slot {
                params.resize(slot + 1, Datum::Null);
            }
            params[slot] = value;
        }
        ExecContext { eval: with_params(&self.eval, params), ..self.clone() }
    }

    /// Returns a copy in which the steps of recursive CTE `number` read `rows`.
    fn with_new_rows(&self, number: usize, rows: Arc<[RecordBatch]>) -> Self {
        let other_ctes = self.new_rows.iter().filter(|(other, _)| *other != number).cloned();
        ExecContext { new_rows: other_ctes.chain([(number, rows)]).collect(), ..self.clone() }
    }

    /// Returns the view for reads that take no locks. The view of a past time lacks the transaction's writes.
    ///
    /// # Errors
    ///
    /// Fails if a read timestamp cannot be obtained.
    pub async fn view(&self, as_of: Option<&AsOf>) -> Result<ReadView> {
        match as_of {
            Some(as_of) => Ok(self.statement.client.snapshot(Timestamp(as_of.ts)).into()),
            None => self.statement.txn.read_view().await,
        }
    }

    /// Returns a context for work that may be discarded, and the warnings of that work.
    fn with_private_warnings(&self) -> (ExecContext, Arc<Warnings>) {
        let warnings = Arc::new(Warnings::default());
        let eval = EvalContext {
            warnings: Arc::clone(&warnings),
            params: self.eval.params.clone(),
            on_bad_value: self.eval.on_bad_value,
            ..self.eval.for_folding()
        };
        (ExecContext { eval: Arc::new(eval), ..self.clone() }, warnings)
    }

    /// Records for EXPLAIN ANALYZE that a node has switched to the `method`.
    fn note_switch(&self, node: usize, method: impl FnOnce() -> String) {
        if let Some(profile) = &self.profile {
            profile.add_switch(node, method());
        }
    }

    /// Returns whether any scan of the statement may lock rows.
    fn may_lock(&self) -> bool {
        self.properties.writes || self.properties.locks_rows
    }

    /// Returns the DataFusion task context, which is backed by the statement's memory quota.
    pub fn task(&self) -> Arc<TaskContext> {
        Arc::clone(self.resources.task.get_or_init(|| adapter::task_context(&self.statement.memory)))
    }
}

/// Returns a copy of `eval` with other parameters.
fn with_params(eval: &EvalContext, params: Vec<Datum>) -> Arc<EvalContext> {
    let mut context = eval.for_folding();
    context.params = params;
    context.warnings = Arc::clone(&eval.warnings);
    context.on_bad_value = eval.on_bad_value;
    Arc::new(context)
}

/// Returns the table that drives a chain of index joins.
fn outermost_table(plan: &PhysicalPlan) -> Option<TableId> {
    match &plan.node {
        PhysicalNode::Project { input, .. } | PhysicalNode::Filter { input, .. } => outermost_table(input),
        PhysicalNode::Gather(gather) => outermost_table(&gather.input),
        PhysicalNode::IndexJoin(join) => outermost_table(&join.outer),
        _ => plan.access().filter(|access| access.as_of.is_none()).map(|access| access.table.id),
    }
}

/// Returns a context with a plan's common table expressions and subqueries.
pub(crate) async fn prepare(plan: &Plan, mut ctx: ExecContext) -> Result<ExecContext> {
    ctx.properties = plan.properties;
    ctx.may_switch = !plan.from_binding && ctx.statement.allows(FastPath::AdaptivePlans);
    let txn = &ctx.statement.txn;
    scan::expected_reads::record(plan, txn);
    ctx.semi_consistent = match &plan.body {
        PlanBody::Update(update)
            if txn.isolation() == IsolationLevel::ReadCommitted && txn.is_pessimistic() =>
        {
            if update.reader.may_repeat_rows() {
                ctx.semi_consistent_join = Some(Arc::new(update.reader.clone()));
                outermost_table(&update.reader)
            } else {
                update.targets.first().map(|target| target.table.id)
            }
        }
        _ => None,
    };
    if !plan.ctes.is_empty() {
        ctx.ctes = plan.ctes.iter().map(cte::MaterializedCte::new).collect();
    }
    if plan.subqueries.is_empty() {
        return Ok(ctx);
    }
    Box::pin(subquery::prepare(&plan.subqueries, ctx)).await
}
