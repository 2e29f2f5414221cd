//! Parallel execution: an operator cuts its input into *morsels*, and tasks of the runtime, the *jobs*,
//! process several of them at once. See Leis et al., "Morsel-Driven Parallelism" (2014).
//!
//! - Only the statement's own task reads the input. It delivers the rows, warnings and errors of the morsels
//!   in their order, so the result depends neither on timing nor on the number of cores.
//! - A job has no effect until it is delivered. If memory runs short, it is abandoned, and the statement's
//!   task processes its morsel and all later ones.
//! - A job passes the yield points of its statement, and its CPU time counts for that statement.
//! - No job runs after its operator has been dropped.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_base::{MemoryTracker, Reservation, cpu};
use rutile_error::{Error, Result};
use rutile_expr::{Call, Expr, Volatility, Warnings};
use rutile_planner::plan::physical::{AggregateNode, PhysicalNode, PhysicalPlan};
use rutile_types::batch_size::{BATCH_ROWS_MAX, string_bytes};
use rutile_types::field_type::Family;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

use super::cooperative::with_yielding;
use super::{ExecContext, RowStream, small_input};
use crate::context::MemoryQueue;

/// Maximum number of rows in a morsel.
pub(super) const MORSEL_ROWS_MAX: usize = 2 * BATCH_ROWS_MAX;
/// Number of rows in the first morsels. A shorter input starts no job.
const FIRST_MORSEL_ROWS: usize = BATCH_ROWS_MAX;
/// Number of rows to which morsels shrink if each row has a large output.
const MORSEL_ROWS_MIN: usize = 16;
/// Size at which a morsel ends, however few rows it has.
pub(super) const MORSEL_BYTES_MAX: usize = 2 << 20;
/// Size of the output at which a job stops. The statement's task computes the rest.
const OUTPUT_BYTES_MAX: usize = 8 << 20;
/// The jobs of one operator take the spare memory divided by this.
const SPARE_BYTES_PER_JOB_BYTE: usize = 16;
/// Jobs per core, so that another job is ready when a job ends.
const JOBS_PER_CORE: usize = 2;
/// Number of jobs in progress until the first job has shown how much memory a job needs.
const FIRST_JOBS: usize = 2;
/// Maximum declared length of a string that a job computes for each row.
const COMPUTED_STRING_LENGTH_MAX: u32 = 1024;
/// Common functions whose results are about as long as their arguments at most, whatever length they declare.
const PROPORTIONAL_FUNCTIONS: [&str; 14] = [
    "case",
    "coalesce",
    "concat",
    "date_format",
    "if",
    "ifnull",
    "left",
    "lower",
    "right",
    "row_key",
    "sort_key",
    "substring",
    "trim",
    "upper",
];

/// Returns the number of cores that an operator should keep busy.
fn concurrency(ctx: &ExecContext) -> usize {
    static CORES: LazyLock<usize> = LazyLock::new(cpu::cores);
    match ctx.statement.settings.executor_concurrency {
        0 => *CORES,
        cores => cores,
    }
}

/// Returns the number of jobs that an operator should keep in progress. Under CPU contention the number
/// follows the allowed cores, because further jobs would get no turn and only wake each other.
fn jobs_max(ctx: &ExecContext) -> usize {
    let allowed_cores =
        if cpu::is_contended() { cpu::usage().allowed_cores.ceil() as usize } else { usize::MAX };
    JOBS_PER_CORE * concurrency(ctx).min(allowed_cores).max(1)
}

/// Returns the memory for the jobs of one operator. Like all buffers, they leave the last quarter of the
/// quota free.
fn room_bytes(memory: &MemoryTracker) -> usize {
    let within_quota = (memory.quota_bytes() / 4 * 3).saturating_sub(memory.used_bytes());
    within_quota.min(memory.spare_bytes()) / SPARE_BYTES_PER_JOB_BYTE
}

/// Estimates the size of a batch, without the buffers that it shares with others.
pub(super) fn batch_bytes(batch: &RecordBatch) -> usize {
    string_bytes(batch.columns()) + batch.num_rows() * batch.num_columns() * size_of::<i128>()
}

/// Returns whether an operator may start jobs, and thereby read far ahead of its consumer.
pub(super) fn is_allowed(ctx: &ExecContext) -> bool {
    !ctx.is_serial
        && !ctx.has_demand()
        && !ctx.properties.has_side_effects()
        // The warnings of a deferred subquery would go to whichever job reads its value first.
        && !ctx.eval.state.has_deferred()
        && concurrency(ctx) > 1
        && room_bytes(&ctx.statement.memory) >= MORSEL_BYTES_MAX
}

/// Like [`is_allowed`], for an operator that does not know yet whether its input is small.
pub(super) fn suits_input(input: &PhysicalPlan, ctx: &ExecContext) -> bool {
    input.rows > small_input::ROWS_MAX as f64 && is_allowed(ctx)
}

/// Returns whether a filter or projection should run in jobs. Directly above a reader, the stores run it in
/// parallel.
pub(super) fn suits_expressions(exprs: &[Expr], input: &PhysicalPlan, ctx: &ExecContext) -> bool {
    suits_input(input, ctx) && follows_join(input) && exprs.iter().all(can_evaluate)
}

fn follows_join(plan: &PhysicalPlan) -> bool {
    match &plan.node {
        PhysicalNode::Filter { input, .. } | PhysicalNode::Project { input, .. } => follows_join(input),
        PhysicalNode::HashJoin(_) | PhysicalNode::LoopJoin(_) | PhysicalNode::IndexJoin(_) => true,
        _ => false,
    }
}

/// Returns whether jobs can evaluate an expression: in any order, repeatedly, and with little memory.
pub(super) fn can_evaluate(expr: &Expr) -> bool {
    let may_be_large = |call: &Call| match call.field_type.family() {
        Family::String if PROPORTIONAL_FUNCTIONS.contains(&call.func.name) => false,
        Family::String => call.field_type.flen > COMPUTED_STRING_LENGTH_MAX,
        Family::Json => true,
        _ => false,
    };
    !expr.is_row_wise() && expr.volatility() < Volatility::Volatile && !expr.any_call(&may_be_large)
}

/// Returns whether jobs can evaluate the keys and arguments of an aggregation.
pub(super) fn can_aggregate(node: &AggregateNode) -> bool {
    node.group.iter().all(can_evaluate)
        && node.calls.iter().all(|call| {
            call.args.iter().all(can_evaluate) && call.order_by.iter().all(|key| can_evaluate(&key.expr))
        })
}

/// Applies `work` to consecutive parts of `input` of at most `rows_max` rows, and concatenates the results.
/// It may be applied to a part twice, and must use the context that it is given.
pub(super) fn flat_map(
    input: RowStream,
    rows_max: usize,
    ctx: &ExecContext,
    work: impl Fn(RowStream, &ExecContext) -> Result<RowStream> + Send + Sync + 'static,
) -> RowStream {
    let dispatcher = Box::new(Dispatcher {
        morsels: VecDeque::new(),
        input: Some(input),
        unread: None,
        input_error: None,
        work: Arc::new(work),
        morsel_rows: rows_max.min(FIRST_MORSEL_ROWS),
        morsel_rows_max: rows_max,
        jobs_max: FIRST_JOBS,
        job_bytes: 1,
        ctx: ctx.clone(),
    });
    let outputs = futures::stream::try_unfold(dispatcher, |mut dispatcher| async move {
        let output = dispatcher.next_output().await?;
        Ok::<_, Error>(output.map(|output| (output, dispatcher)))
    });
    outputs.try_flatten().boxed()
}

type Work = Arc<dyn Fn(RowStream, &ExecContext) -> Result<RowStream> + Send + Sync>;

#[derive(Default)]
struct Morsel {
    batches: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
    job: Option<Job>,
}

/// Returns the output for the batches of a morsel. Nothing is computed until the stream is polled.
fn open_morsel(batches: Vec<RecordBatch>, work: &Work, ctx: ExecContext) -> RowStream {
    let work = Arc::clone(work);
    let output = async move {
        let rows = with_yielding(futures::stream::iter(batches.into_iter().map(Ok)).boxed(), &ctx);
        work(rows, &ctx).map(|output| with_yielding(output, &ctx))
    };
    futures::stream::once(output).try_flatten().boxed()
}

/// Reads the morsels of one operator, and starts their jobs.
struct Dispatcher {
    /// The morsels that have been read and not yet delivered.
    morsels: VecDeque<Morsel>,
    /// `None` once the input has ended or failed.
    input: Option<RowStream>,
    /// The rows of the last batch that did not fit into its morsel.
    unread: Option<RecordBatch>,
    /// Returned after the output of the rows that preceded it.
    input_error: Option<Error>,
    work: Work,
    morsel_rows: usize,
    morsel_rows_max: usize,
    jobs_max: usize,
    /// The memory that a job is expected to hold. At least 1.
    job_bytes: usize,
    ctx: ExecContext,
}

impl Dispatcher {
    /// Returns the output of the next morsel.
    async fn next_output(&mut self) -> Result<Option<RowStream>> {
        loop {
            // The memory of jobs would make the statement queue, and would stay in use while it waits.
            let is_queue_full = self.ctx.statement.memory_queue.as_ref().is_some_and(MemoryQueue::is_full);
            let room = if is_queue_full { 0 } else { room_bytes(&self.ctx.statement.memory) };
            let affordable = room / self.job_bytes;
            if self.morsels.len() >= affordable.clamp(1, self.jobs_max) {
                break;
            }
            let Some(morsel) = self.read_morsel().await else { break };
            self.job_bytes = self.job_bytes.max(morsel.bytes);
            self.morsels.push_back(morsel);
            if self.morsels.len() > 1 {
                for morsel in self.morsels.iter_mut().filter(|morsel| morsel.job.is_none()) {
                    morsel.job = Job::start(morsel, &self.work, &self.ctx);
                }
            }
        }
        let Some(Morsel { batches, rows, job, .. }) = self.morsels.pop_front() else {
            return self.input_error.take().map_or(Ok(None), Err);
        };
        if let Some(job) = job {
            if let Some(progress) = job.finish().await? {
                return Ok(Some(self.deliver(progress, rows)));
            }
            self.jobs_max = 1;
            for morsel in &mut self.morsels {
                morsel.job = None;
            }
        }
        Ok(Some(open_morsel(batches, &self.work, ExecContext { is_serial: true, ..self.ctx.clone() })))
    }

    async fn read_morsel(&mut self) -> Option<Morsel> {
        let mut morsel = Morsel::default();
        while morsel.rows < self.morsel_rows && morsel.bytes < MORSEL_BYTES_MAX {
            let Some(batch) = self.read_batch().await else { break };
            let rows = batch.num_rows().min(self.morsel_rows - morsel.rows);
            if rows < batch.num_rows() {
                self.unread = Some(batch.slice(rows, batch.num_rows() - rows));
            }
            if rows > 0 {
                let part = batch.slice(0, rows);
                morsel.rows += rows;
                morsel.bytes += batch_bytes(&part);
                morsel.batches.push(part);
            }
        }
        (morsel.rows > 0).then_some(morsel)
    }

    async fn read_batch(&mut self) -> Option<RecordBatch> {
        if self.unread.is_some() {
            return self.unread.take();
        }
        let next = self.input.as_mut()?.next().await;
        match next {
            Some(Ok(batch)) => return Some(batch),
            Some(Err(error)) => self.input_error = Some(error),
            None => {}
        }
        self.input = None;
        None
    }

    /// Returns the output of a job for `input_rows`, and sizes the next jobs by it.
    fn deliver(&mut self, progress: Progress, input_rows: usize) -> RowStream {
        let Progress { output, output_bytes, remaining, warnings, memory, .. } = progress;
        let fitting_rows = input_rows.saturating_mul(OUTPUT_BYTES_MAX / 4) / output_bytes.max(1);
        self.morsel_rows = fitting_rows.clamp(MORSEL_ROWS_MIN, self.morsel_rows_max);
        self.job_bytes = memory.bytes().max(1);
        self.jobs_max = jobs_max(&self.ctx);
        self.ctx.eval.warnings.take_from(&warnings);
        if let Some(profile) = &self.ctx.profile {
            profile.add_job(self.ctx.profiled_node);
        }
        let output = output.into_iter().map(move |batch| {
            // The batches stay charged until the last one has been read.
            let _ = &memory;
            Ok(batch)
        });
        futures::stream::iter(output).chain(remaining).boxed()
    }
}

/// A task that computes the output of a morsel ahead of its consumer. Dropping it waits for the end of the
/// task's current poll, because the task uses the statement's memory and transaction.
struct Job {
    /// `None` if the job has been abandoned.
    progress: Arc<Mutex<Option<Progress>>>,
    task: JoinHandle<()>,
}

struct Progress {
    output: Vec<RecordBatch>,
    output_bytes: usize,
    /// The rest of the stream after `output`: further rows, an error or nothing.
    remaining: RowStream,
    warnings: Arc<Warnings>,
    /// The charge for the morsel and for `output`.
    memory: Reservation,
    ctx: ExecContext,
}

impl Job {
    /// Returns `None` if there is no memory for the morsel.
    fn start(morsel: &Morsel, work: &Work, ctx: &ExecContext) -> Option<Job> {
        let mut memory = ctx.statement.memory.reserve();
        memory.grow(morsel.bytes).ok()?;
        let ctx = ExecContext { is_serial: true, job_slice: Some(Arc::default()), ..ctx.clone() };
        let progress = Arc::new(Mutex::new(Some(Progress {
            output: Vec::new(),
            output_bytes: 0,
            remaining: open_morsel(morsel.batches.clone(), work, ctx.clone()),
            warnings: Arc::new(ctx.eval.warnings.sibling()),
            memory,
            ctx,
        })));
        let shared = Arc::clone(&progress);
        let advance = std::future::poll_fn(move |cx| {
            let mut guard = shared.lock();
            let Some(progress) = &mut *guard else { return Poll::Ready(()) };
            if !ready!(progress.advance(cx)) {
                *guard = None;
            }
            Poll::Ready(())
        });
        let task = match cpu::current() {
            Some(statement) => tokio::spawn(cpu::scheduled(statement, advance)),
            None => tokio::spawn(advance),
        };
        Some(Job { progress, task })
    }

    /// Waits for the task. Returns `None` if it has abandoned the job.
    async fn finish(mut self) -> Result<Option<Progress>> {
        let ended = (&mut self.task).await;
        match ended {
            Ok(()) => Ok(self.progress.lock().take()),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => Err(Error::QueryInterrupted),
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.task.abort();
        let is_multi_threaded = || {
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
        };
        let progress = match self.progress.try_lock() {
            Some(mut guard) => guard.take(),
            None if is_multi_threaded() => tokio::task::block_in_place(|| self.progress.lock().take()),
            None => self.progress.lock().take(),
        };
        drop(progress);
    }
}

impl Progress {
    /// Computes the output up to its end or its limit. Returns false if memory has run short.
    fn advance(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while self.output_bytes < OUTPUT_BYTES_MAX {
            let remaining = &mut self.remaining;
            let next = self.ctx.eval.warnings.divert(&self.warnings, || remaining.poll_next_unpin(cx));
            if room_bytes(&self.ctx.statement.memory) == 0 {
                return Poll::Ready(false);
            }
            match ready!(next) {
                Some(Ok(batch)) if batch.num_rows() == 0 => {}
                Some(Ok(batch)) => {
                    let bytes = batch_bytes(&batch);
                    if self.memory.grow(bytes).is_err() {
                        return Poll::Ready(false);
                    }
                    self.output_bytes += bytes;
                    self.output.push(batch);
                }
                Some(Err(Error::MemoryQuotaExceeded)) => return Poll::Ready(false),
                end => {
                    self.remaining = futures::stream::iter(end).boxed();
                    break;
                }
            }
        }
        Poll::Ready(true)
    }
}
