//! The adaptive nested loop: an index join or an Apply hashes its inner side once its lookups have cost as
//! much as reading all of it. A wrong estimate of the outer rows then costs about twice the better method.
//!
//! The outer rows probe the hash table, so they keep their order. Reading the inner side is an attempt that
//! leaves no trace if it is given up:
//!
//! | The inner side | Then |
//! |---|---|
//! | Raises an error or a warning, perhaps for a row that no lookup would find | The lookups continue |
//! | Does not fit into memory | The lookups continue |
//! | Is much larger than estimated | The lookups continue until they have cost more, and it is tried again |

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use arrow::record_batch::RecordBatch;
use datafusion_common::hash_utils::{RandomState, create_hashes};
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_operators::error::from_datafusion;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::{HashFallback, PhysicalNode, PhysicalPlan};
use rutile_schema::model::HandleKind;

use super::hash_index::INDEX_BYTES_PER_ROW;
use super::matcher::{JoinSpec, Matcher, Table};
use crate::operator::{self, ExecContext, RowStream, filter};

/// Factor by which the lookups must have cost more before another attempt, and by which an attempt may
/// exceed their cost.
const BUDGET_GROWTH: u64 = 4;
/// The inner side may take the statement's unused memory divided by this. It is copied once to be hashed.
const MEMORY_DIVISOR: usize = 4;
/// Maximum number of rows in a batch whose keys are taken to be distinct.
const UNCOUNTED_ROWS_MAX: usize = 16;

/// The state of one execution of an operator that has a [`HashFallback`].
pub(super) struct AdaptiveJoin {
    fallback: Arc<HashFallback>,
    outer_schema: SchemaRef,
    schema: SchemaRef,
    /// The cost of the lookups so far, in scanned rows.
    spent: AtomicU64,
    /// The cost above which the inner side is read.
    budget: AtomicU64,
    hashed: OnceLock<(Arc<Matcher>, Arc<Table>)>,
    /// The id of the operator.
    node: usize,
    ctx: ExecContext,
}

/// The outcome of an attempt to read the inner side.
enum Attempt {
    Read(Vec<RecordBatch>),
    TooLong,
    Impossible,
}

/// Returns whether a plan has at most one row, because it starts from a point get and follows only integer
/// primary keys.
fn has_one_row(plan: &PhysicalPlan) -> bool {
    fn finds_one_row(inner: &PhysicalPlan) -> bool {
        match &inner.node {
            PhysicalNode::Project { input, .. } => finds_one_row(input),
            PhysicalNode::TableReader(reader) => matches!(reader.access.table.handle, HandleKind::Int { .. }),
            _ => false,
        }
    }
    match &plan.node {
        PhysicalNode::PointGet(_) => true,
        PhysicalNode::Project { input, .. } | PhysicalNode::Filter { input, .. } => has_one_row(input),
        PhysicalNode::IndexJoin(join) => finds_one_row(&join.inner) && has_one_row(&join.outer),
        _ => false,
    }
}

impl AdaptiveJoin {
    /// Returns the state for `plan`, whose first input is `outer`, unless it must not switch.
    pub(super) fn new(
        fallback: Option<&Arc<HashFallback>>,
        plan: &PhysicalPlan,
        outer: &PhysicalPlan,
        ctx: &ExecContext,
    ) -> Option<Arc<AdaptiveJoin>> {
        // The warnings of a deferred subquery go to whatever reads its value first.
        let fallback =
            fallback.filter(|_| ctx.may_switch && !has_one_row(outer) && !ctx.eval.state.has_deferred())?;
        Some(Arc::new(AdaptiveJoin {
            fallback: Arc::clone(fallback),
            outer_schema: Arc::clone(&outer.schema),
            schema: Arc::clone(&plan.schema),
            spent: AtomicU64::new(0),
            budget: AtomicU64::new(fallback.cost as u64),
            hashed: OnceLock::new(),
            node: plan.id,
            ctx: ctx.clone(),
        }))
    }

    /// Counts the cost of `lookups` lookups or runs, and of `rows` further rows that they have read.
    pub(super) fn spend(&self, lookups: usize, rows: u64) {
        let cost = (lookups as f64 * self.fallback.lookup_cost) as u64;
        self.spent.fetch_add(cost.saturating_add(rows), Ordering::Relaxed);
    }

    /// Passes the outer rows on, and hashes the inner side before the first batch that exceeds the budget.
    /// Each distinct value of `keys` in a batch counts as a lookup. Without `keys`, the caller must
    /// [`spend`](Self::spend).
    pub(super) fn watch(self: &Arc<Self>, outer: RowStream, keys: &[Expr]) -> RowStream {
        let key_columns: Vec<usize> = keys.iter().flat_map(Expr::columns).collect();
        let join = Arc::clone(self);
        let checked = outer.map(move |batch| -> Result<_> {
            let batch = batch?;
            if join.budget.load(Ordering::Relaxed) == u64::MAX {
                return Ok((batch, None));
            }
            join.spend(count_distinct(&batch, &key_columns)?, 0);
            let is_due = join.spent.load(Ordering::Relaxed) > join.budget.load(Ordering::Relaxed);
            Ok((batch, is_due.then(|| Arc::clone(&join))))
        });
        let switched = checked.and_then(async |(batch, due)| {
            if let Some(join) = due {
                Box::pin(join.try_switch()).await?;
            }
            Ok(batch)
        });
        switched.boxed()
    }

    /// Joins a batch of outer rows with the hash table. Returns `None` if there is none.
    pub(super) fn join(&self, outer: &RecordBatch) -> Option<Result<RowStream>> {
        let (matcher, table) = self.hashed.get()?;
        let joined = matcher.probe(table, outer.clone()).map(|probe| futures::stream::iter(probe).boxed());
        Some(joined.map(|rows| match &self.fallback.project {
            Some(exprs) => filter::project_all(rows, exprs[..].into(), self.schema.arrow(), &self.ctx.eval),
            None => rows,
        }))
    }

    async fn try_switch(&self) -> Result<()> {
        let budget = self.spent.load(Ordering::Relaxed).saturating_mul(BUDGET_GROWTH);
        let attempt = self.read_inner(budget).await?;
        self.budget
            .store(if matches!(attempt, Attempt::TooLong) { budget } else { u64::MAX }, Ordering::Relaxed);
        let Attempt::Read(batches) = attempt else { return Ok(()) };
        let HashFallback { kind, inner, on, filter, joined, .. } = &*self.fallback;
        let node = PhysicalNode::Values { rows: Vec::new() };
        let outer = PhysicalPlan::new(node, Arc::clone(&self.outer_schema), 0.0);
        let spec = JoinSpec {
            kind: *kind,
            left: &outer,
            right: inner,
            on,
            null_equal: false,
            filter,
            probes_with_left: true,
        };
        let matcher = Matcher::new(&spec, joined.arrow(), &self.ctx);
        let table = match matcher.table(batches) {
            Err(error) if is_out_of_memory(&error) => return Ok(()),
            table => table?,
        };
        self.hashed.get_or_init(|| (matcher, table));
        self.ctx.note_switch(self.node, || "hash join".to_owned());
        Ok(())
    }

    /// Reads the inner side, unless that examines more than `rows_max` rows.
    async fn read_inner(&self, rows_max: u64) -> Result<Attempt> {
        let (ctx, warnings) = self.ctx.without_demand().with_private_warnings();
        let ctx = ExecContext { offset: None, ..ctx };
        match self.buffer_inner(rows_max, &ctx).await {
            Ok(attempt) if warnings.count() == 0 => Ok(attempt),
            Err(error) if !error.is_evaluation() && !is_out_of_memory(&error) => Err(error),
            _ => ctx.statement.check_cancelled().map(|()| Attempt::Impossible),
        }
    }

    async fn buffer_inner(&self, rows_max: u64, ctx: &ExecContext) -> Result<Attempt> {
        let memory = &ctx.statement.memory;
        let bytes_max = memory.share_bytes().saturating_sub(memory.used_bytes()) / MEMORY_DIVISOR;
        let examined_max = ctx.eval.stage.examined().saturating_add(rows_max);
        let mut rows = operator::open(&self.fallback.inner, ctx)?;
        let mut reservation = memory.reserve();
        let mut counter = RecordBatchMemoryCounter::new();
        let mut batches = Vec::new();
        loop {
            // A filter may examine many rows before it returns a batch.
            let next = std::future::poll_fn(|cx| match rows.poll_next_unpin(cx) {
                Poll::Ready(None) => Poll::Ready(Some(None)),
                Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Some(Err(error)))),
                _ if ctx.eval.stage.examined() > examined_max => Poll::Ready(None),
                next => next.map(Some),
            });
            let Some(next) = next.await else { return Ok(Attempt::TooLong) };
            let Some(batch) = next.transpose()? else { return Ok(Attempt::Read(batches)) };
            let bytes = counter.count_batch(&batch) + batch.num_rows() * INDEX_BYTES_PER_ROW;
            if reservation.bytes() + bytes > bytes_max {
                return Ok(Attempt::Impossible);
            }
            reservation.grow(bytes)?;
            batches.push(batch);
        }
    }
}

fn is_out_of_memory(error: &Error) -> bool {
    matches!(error, Error::MemoryQuotaExceeded)
}

/// Returns the number of distinct combinations of some columns, apart from hash collisions.
fn count_distinct(batch: &RecordBatch, columns: &[usize]) -> Result<usize> {
    if columns.is_empty() || batch.num_rows() <= UNCOUNTED_ROWS_MAX {
        return Ok(if columns.is_empty() { 0 } else { batch.num_rows() });
    }
    let arrays: Vec<_> = columns.iter().map(|position| Arc::clone(batch.column(*position))).collect();
    let mut hashes = vec![0; batch.num_rows()];
    create_hashes(&arrays, &RandomState::with_seed(0), &mut hashes).map_err(from_datafusion)?;
    Ok(hashes.into_iter().collect::<HashSet<u64, ahash::RandomState>>().len())
}
