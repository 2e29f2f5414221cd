//! Executes one page of a plan: reads the source, runs the plan's steps and encodes the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arrow::array::Array;
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use rutile_error::Error as ExprError;
use rutile_expr::EvalContext;
use rutile_expr::expr::dictionary;
use rutile_operators::adapter::task_context;
use rutile_operators::store_plan::{StorePlan, StoreStep, pipeline, wire};
use rutile_proto::copr;

use super::block::BATCH_ROWS_MAX;
use super::error::Error;
use super::source::{BatchSource, PageBounds, ScanInput, ScanProgress};

/// Maximum size of the rows in a page.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Approximate memory of an aggregation's groups for each byte of its result.
const GROUP_BYTES_PER_PAGE_BYTE: usize = 4;
/// Size above which batches are not coalesced.
const COALESCE_BYTES_MAX: usize = 128 << 10;
/// Time limit for a page of plain rows.
const ROWS_TIME_MAX: Duration = Duration::from_millis(100);
/// Time limit for an aggregation or top-N page. It is longer because every page returns all of its groups.
const COLLECT_TIME_MAX: Duration = Duration::from_secs(1);
/// Number of scanned keys after which the rest of a scan is worth parallelizing.
const SPLIT_AFTER_KEYS: u64 = 32_768;
/// Memory quota for the steps of one page.
pub const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// A plan ready to run.
pub struct PageTask {
    pub plan: StorePlan,
    pub ctx: Arc<EvalContext>,
    pub input: ScanInput,
    /// Maximum number of rows requested, or 0 for no limit.
    pub rows_max: u64,
    /// Approximate size of the result for which the caller has memory.
    pub bytes_max: usize,
    /// Number of threads that may share the rest of the scan after this page.
    pub parts: usize,
    /// See [`PageBounds::contended_time`].
    pub contended_time: Duration,
    /// Set when the caller has stopped waiting.
    pub cancelled: Arc<AtomicBool>,
}

/// An encoded result page and its scan progress.
pub struct PageResult {
    pub data: Bytes,
    pub progress: ScanProgress,
    /// Keys that divide the rest of the scan into parts.
    pub split_keys: Vec<Bytes>,
    /// Whether the page completed without errors or warnings.
    pub clean: bool,
}

/// Runs one page to completion.
///
/// # Errors
///
/// Fails if the scan hits a lock or a storage error, is cancelled, or the result cannot be encoded.
/// Evaluation errors are returned inside the page.
pub fn run(task: PageTask) -> Result<PageResult, Error> {
    let started = Instant::now();
    let PageTask { plan, ctx, mut input, rows_max, bytes_max, parts, contended_time, cancelled } = task;
    let (filter, steps) = split_filter(plan.steps);
    input.filter = filter;
    input.projection = steps
        .first()
        .and_then(StoreStep::required_columns)
        .unwrap_or_else(|| (0..input.spec.columns.len()).collect());
    let is_blocking = steps.iter().any(StoreStep::is_blocking);
    let is_distinct = matches!(steps.last(), Some(StoreStep::Aggregate { calls, .. }) if calls.is_empty());
    // The page ends before its groups would be flushed, because flushed groups stay in its result.
    let memory_bytes = if steps.iter().any(|step| matches!(step, StoreStep::Aggregate { .. })) {
        bytes_max.saturating_mul(GROUP_BYTES_PER_PAGE_BYTE).min(ctx.memory.share_bytes() / 4)
    } else if is_blocking {
        usize::MAX
    } else {
        PAGE_BYTES_MAX
    };
    let bounds = PageBounds {
        rows: if (is_blocking && !is_distinct) || rows_max == 0 { usize::MAX } else { rows_max as usize },
        bytes: if is_blocking { usize::MAX } else { bytes_max.min(PAGE_BYTES_MAX) },
        memory_bytes,
        keys: if parts > 1 { SPLIT_AFTER_KEYS } else { u64::MAX },
        time: if is_blocking { COLLECT_TIME_MAX } else { ROWS_TIME_MAX },
        contended_time,
    };
    let schema = input.spec.arrow();
    let source = BatchSource::new(input, bounds);
    // The steps read from the source, and its progress is inspected after they finish.
    let source = Arc::new(Mutex::new(source));
    let failure = Arc::new(Mutex::new(None));
    let rows = rows(&source, &failure, cancelled);
    let mut reservation = ctx.memory.reserve();
    let run = || -> Result<(Vec<RecordBatch>, SchemaRef), ExprError> {
        let context = task_context(&ctx.memory);
        let (output, schema) = pipeline::run(&steps, rows, schema, &ctx, &context)?;
        // Constants can make the result far larger than the scanned rows. Its charge then ends the page.
        let mut result_bytes = 0;
        let output = output.and_then(|batch| {
            result_bytes += rutile_types::batch_size::string_bytes(batch.columns());
            if result_bytes > 2 * PAGE_BYTES_MAX {
                reservation.force_resize(result_bytes);
            }
            let fits = result_bytes as u64 <= MEMORY_BYTES_MAX;
            std::future::ready(if fits { Ok(batch) } else { Err(ExprError::MemoryQuotaExceeded) })
        });
        let batches = futures::executor::block_on(output.try_collect::<Vec<_>>())?;
        Ok((batches, schema))
    };
    let result = run();
    if let Some(error) = failure.lock().take() {
        return Err(error);
    }
    let progress = source.lock().progress().clone();
    let split_keys = if parts > 1 { source.lock().split_keys(parts)? } else { Vec::new() };
    let (warnings, count) = wire::encode_warnings(&ctx.warnings);
    let mut body = copr::Answer { warnings, warning_count: count, ..copr::Answer::default() };
    match result {
        Ok((batches, schema)) => {
            let batches = coalesce(batches, &schema)?;
            let sizes = batches.iter().map(|batch| {
                batch.columns().iter().map(|array| array.get_array_memory_size() as u64).sum::<u64>()
            });
            body.summary = Some(copr::Summary {
                scanned_keys: progress.scanned_keys,
                scanned_bytes: progress.scanned_bytes,
                kept_keys: progress.cached_keys,
                filed_keys: progress.spilled_keys,
                skipped_keys: progress.skipped_keys,
                returned_rows: batches.iter().map(|batch| batch.num_rows() as u64).sum(),
                time_ns: started.elapsed().as_nanos() as u64,
                memory_max_bytes: sizes.sum(),
            });
            body.rows = wire::encode_batches(&schema, &batches)?;
        }
        Err(error) => body.error = Some(wire::encode_error(&error)),
    }
    let clean = body.error.is_none() && body.warning_count == 0;
    Ok(PageResult { data: body.encode_to_vec().into(), progress, split_keys, clean })
}

/// Coalesces small batches, because every batch has a fixed cost in each operator.
fn coalesce(batches: Vec<RecordBatch>, schema: &SchemaRef) -> Result<Vec<RecordBatch>, ExprError> {
    let mut rows = 0;
    let mut bytes = 0;
    let fits = |last: &RecordBatch, next: &RecordBatch| {
        rows += last.num_rows();
        bytes += last.columns().iter().map(dictionary::decoded_size).sum::<usize>();
        let fits = rows + next.num_rows() <= BATCH_ROWS_MAX && bytes < COALESCE_BYTES_MAX;
        if !fits {
            rows = 0;
            bytes = 0;
        }
        fits
    };
    let batches: Vec<_> = batches.into_iter().filter(|batch| batch.num_rows() > 0).collect();
    batches.chunk_by(fits).map(|group| Ok(concat_batches(schema, group)?)).collect()
}

/// Separates the filters directly above the scan, which are evaluated by the scan itself.
fn split_filter(steps: Vec<StoreStep>) -> (Vec<rutile_expr::Expr>, Vec<StoreStep>) {
    let mut filter = Vec::new();
    let mut rest = Vec::with_capacity(steps.len());
    for step in steps {
        match step {
            StoreStep::Filter(predicates) if rest.is_empty() => filter.extend(predicates),
            step => rest.push(step),
        }
    }
    (filter, rest)
}

/// Adapts the source to a stream of batches. Errors other than evaluation errors are stored in `failure`.
fn rows(
    source: &Arc<Mutex<BatchSource>>,
    failure: &Arc<Mutex<Option<Error>>>,
    cancelled: Arc<AtomicBool>,
) -> rutile_operators::adapter::Batches {
    let source = Arc::clone(source);
    let failure = Arc::clone(failure);
    let next = move || -> Option<Result<RecordBatch, ExprError>> {
        let read =
            if cancelled.load(Ordering::Relaxed) { Err(Error::Cancelled) } else { source.lock().next() };
        match read {
            Ok(batch) => batch.map(Ok),
            Err(Error::Expr(error)) => Some(Err(error)),
            Err(error) => {
                *failure.lock() = Some(error);
                Some(Err(ExprError::QueryInterrupted))
            }
        }
    };
    futures::stream::iter(std::iter::from_fn(next)).boxed()
}
