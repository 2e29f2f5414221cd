//! The coprocessor endpoint: validates a request, takes a snapshot, runs the plan and builds the response.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rutile_base::{MemoryBudget, MemoryTracker, cpu};
use rutile_expr::EvalContext;
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_kv_txn::Scheduler;
use rutile_kv_txn::lock_manager::span::KeySpan;
use rutile_kv_txn::mvcc::ReadOptions;
use rutile_kv_txn::read::replica::{ReadScope, read_snapshot};
use rutile_kv_txn::scheduler::blocking::{account, long_group};
use rutile_operators::store_plan::{StoreStep, wire};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::CommandPri;
use rutile_proto::{codec, coprocessor, errorpb, key};
use tokio::sync::oneshot;

use super::cache::ColumnCache;
use super::error::Error;
use super::page::{self, MEMORY_BYTES_MAX, PageTask};
use super::pool::{Pool, QueueFull};
use super::range::Range;
use super::source::ScanInput;

/// Unfiltered pages of up to this many rows run on the calling thread, because waking a worker would cost
/// more.
const INLINE_ROWS_MAX: u64 = 64;
/// Backoff suggested to callers when the store is busy.
const BUSY_BACKOFF_MS: u64 = 20;
/// Time limit for a page while the CPU is contended: of long work, and of a statement that may yet turn out
/// to be long.
const LONG_PAGE_TIME: Duration = Duration::from_millis(10);
const SHORT_PAGE_TIME: Duration = Duration::from_millis(50);

/// Handles coprocessor requests that carry plans (kind `wire::REQUEST_KIND`).
pub struct Endpoint {
    scheduler: Scheduler,
    pool: Pool,
    threads: usize,
    pub(super) cache: Arc<ColumnCache>,
}

/// Cancels a job when dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Endpoint {
    /// Starts an endpoint with its own thread pool and the given column cache.
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be spawned.
    pub fn start(scheduler: Scheduler, threads: usize, cache: Arc<ColumnCache>) -> std::io::Result<Endpoint> {
        Ok(Endpoint { scheduler, pool: Pool::start(threads)?, threads, cache })
    }

    /// Returns the memory usage of the column cache in bytes.
    #[must_use]
    pub fn column_cache_bytes(&self) -> usize {
        self.cache.used_bytes()
    }

    /// Runs a plan. Returns `None` if the request's `tp` is unknown.
    pub async fn handle(&self, request: coprocessor::Request) -> Option<coprocessor::Response> {
        if request.tp != wire::REQUEST_KIND {
            return None;
        }
        let failure = match self.run(request).await {
            Ok(response) => return Some(response),
            Err(failed) => failed,
        };
        let mut response = coprocessor::Response::default();
        match failure {
            Error::Txn(error) => match (error.lock_info().cloned(), error) {
                (Some(lock), _) => response.locked = Some(lock),
                (None, error) => match error.split() {
                    Ok(error) => {
                        let texts = [error.abort, error.retryable];
                        response.other_error = texts.into_iter().find(|t| !t.is_empty()).unwrap_or_default();
                    }
                    Err(error) => response.region_error = Some(error),
                },
            },
            Error::Expr(error) => response.other_error = error.to_string(),
            Error::Cancelled | Error::Unreadable(_) => response.other_error = failure.to_string(),
        }
        Some(response)
    }

    async fn run(&self, request: coprocessor::Request) -> Result<coprocessor::Response, Error> {
        let ctx = request.context.clone().unwrap_or_default();
        let (plan, eval, memory_max_bytes) = wire::decode_plan(&request.data)?;
        let ranges = ranges(&request, plan.desc)?;
        let is_filtered = plan.steps.iter().any(|step| matches!(step, StoreStep::Filter(_)));
        let is_inline = (1..=INLINE_ROWS_MAX).contains(&request.paging_size) && !is_filtered;
        let group = long_group(&ctx).filter(|_| !is_inline);
        let turn = match &group {
            Some(group) => cpu::turn(group).await,
            None => None,
        };
        if group.is_some() && turn.is_none() {
            return Ok(coprocessor::Response { deferred: true, ..coprocessor::Response::default() });
        }
        let options = ReadOptions::from_context(&ctx, Timestamp(request.start_ts));
        let (lowest, highest) = bounds(&ranges);
        // Reading through locks would rule out the column cache.
        self.scheduler
            .log_decisions_in(&ctx, &KeySpan { start: lowest.clone(), end: highest.clone() })
            .await?;
        let scope = ReadScope::Range(&lowest, &highest);
        let snapshot = read_snapshot(&self.scheduler, &ctx, &options, scope).await?;
        self.scheduler.timestamps().check_safe_point(options.ts)?;
        check_ranges(&ranges, &snapshot)?;
        let version = if request.is_cache_enabled {
            snapshot.applied_index().map_err(rutile_kv_txn::Error::from)?
        } else {
            0
        };
        if request.is_cache_enabled && version > 0 && version == request.cache_if_match_version {
            return Ok(coprocessor::Response {
                is_cache_hit: true,
                can_be_cached: true,
                cache_last_version: version,
                ..coprocessor::Response::default()
            });
        }
        let covered = (lowest, highest);
        let desc = plan.desc;
        let read_ts = options.ts;
        let cancel = CancelOnDrop(Arc::default());
        let quota_bytes = if memory_max_bytes == 0 { MEMORY_BYTES_MAX } else { memory_max_bytes };
        let quota_bytes =
            (quota_bytes.min(MEMORY_BYTES_MAX) as usize).min(rutile_base::memory::limit_bytes() / 4);
        let memory = Arc::new(MemoryTracker::with_budget(MemoryBudget::process(), quota_bytes));
        let mut eval = EvalContext { memory, ..eval };
        Arc::make_mut(&mut eval.session).killed = Arc::clone(&cancel.0);
        let eval = Arc::new(eval);
        let spec = Arc::clone(&plan.scan);
        let input = ScanInput {
            snapshot,
            options,
            ranges,
            desc,
            spec,
            ctx: Arc::clone(&eval),
            filter: Vec::new(),
            projection: Vec::new(),
            // Low-priority scans, such as index backfills, run only once and are not cached.
            fill_cache: ctx.priority() != CommandPri::Low,
            cache: Arc::clone(&self.cache),
        };
        let task = PageTask {
            plan,
            ctx: eval,
            input,
            rows_max: request.paging_size,
            bytes_max: if request.page_bytes_max == 0 { usize::MAX } else { request.page_bytes_max as usize },
            parts: if desc { 1 } else { self.threads.min(request.parts_max as usize) },
            contended_time: match ctx.priority() {
                CommandPri::High => Duration::MAX,
                _ if group.is_some() => LONG_PAGE_TIME,
                _ => SHORT_PAGE_TIME,
            },
            cancelled: Arc::clone(&cancel.0),
        };
        // An inline page counts as part of its caller's work.
        let (page, used) = if is_inline {
            (run_catching_panics(task)?, Duration::ZERO)
        } else {
            self.run_in_pool(ctx.priority(), task, group, turn).await?
        };
        drop(cancel);
        let stopped_at = page.progress.stopped_at;
        // At `Timestamp::MAX`, the next read may see more even if nothing was applied in between.
        let cacheable = page.clean && !page.progress.newer_seen && read_ts != Timestamp::MAX;
        Ok(coprocessor::Response {
            data: page.data,
            can_be_cached: version > 0 && cacheable,
            cuts: page.split_keys,
            cpu_ns: used.as_nanos() as u64,
            cache_last_version: version,
            range: stopped_at.map(|key| covered_range(covered, key, desc)),
            ..coprocessor::Response::default()
        })
    }

    /// Runs a page, and returns it with its CPU time. Long work passes its group and its turn.
    async fn run_in_pool(
        &self,
        priority: CommandPri,
        task: PageTask,
        group: Option<Arc<cpu::Group>>,
        turn: Option<cpu::Turn>,
    ) -> Result<(page::PageResult, Duration), Error> {
        let (sender, receiver) = oneshot::channel();
        let job = move || {
            let (page, used) = cpu::measure(|| run_catching_panics(task));
            account(group.as_ref(), used);
            drop(turn);
            let _ = sender.send(page.map(|page| (page, used)));
        };
        self.pool.run(priority, job).map_err(|QueueFull| busy("too many plans are waiting"))?;
        receiver.await.unwrap_or_else(|_| Err(busy("the store is stopping")))
    }
}

/// Runs a page, turning a panic into an error of that plan only.
fn run_catching_panics(task: PageTask) -> Result<page::PageResult, Error> {
    let run = std::panic::AssertUnwindSafe(|| page::run(task));
    std::panic::catch_unwind(run).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let text = text.unwrap_or_else(|| "a plan failed".to_owned());
        Err(rutile_error::Error::internal(text).into())
    })
}

fn busy(reason: &str) -> Error {
    let server_is_busy = Some(errorpb::ServerIsBusy {
        reason: reason.to_owned(),
        backoff_ms: BUSY_BACKOFF_MS,
        ..errorpb::ServerIsBusy::default()
    });
    let message = reason.to_owned();
    Error::Txn(errorpb::Error { message, server_is_busy, ..errorpb::Error::default() }.into())
}

/// Validates the request's ranges and returns them in scan order.
fn ranges(request: &coprocessor::Request, desc: bool) -> Result<VecDeque<Range>, Error> {
    let invalid = |reason: &str| Error::Txn(rutile_kv_txn::Error::InvalidRequest(reason.to_owned()));
    if request.ranges.is_empty() {
        return Err(invalid("no ranges"));
    }
    let mut ranges = VecDeque::with_capacity(request.ranges.len());
    for range in &request.ranges {
        if range.start.is_empty() || range.end.is_empty() || range.start > range.end {
            return Err(invalid("a range without bounds, or with bounds that cross"));
        }
        ranges.push_back(Range { start: range.start.clone(), end: range.end.clone() });
    }
    if ranges.iter().zip(ranges.iter().skip(1)).any(|(a, b)| a.end > b.start) {
        return Err(invalid("ranges are not in order"));
    }
    if desc {
        ranges.make_contiguous().reverse();
    }
    Ok(ranges)
}

/// Returns the smallest start key and the largest end key.
fn bounds(ranges: &VecDeque<Range>) -> (Bytes, Bytes) {
    let lowest = ranges.iter().map(|range| &range.start).min().cloned().unwrap_or_default();
    let highest = ranges.iter().map(|range| &range.end).max().cloned().unwrap_or_default();
    (lowest, highest)
}

fn check_ranges(ranges: &VecDeque<Range>, snapshot: &RegionSnapshot) -> Result<(), Error> {
    let region = snapshot.region();
    for range in ranges {
        let start = codec::encoded_bytes(&range.start);
        let end = codec::encoded_bytes(&range.end);
        let fits = key::in_range(&start, &region.start_key, &region.end_key)
            && (region.end_key.is_empty() || end[..] <= region.end_key[..]);
        if !fits && range.start < range.end {
            return Err(Error::Txn(key_not_in_region(&range.start, region).into()));
        }
    }
    Ok(())
}

/// Returns the part of the ranges that a response covers.
fn covered_range((lowest, highest): (Bytes, Bytes), stopped_at: Bytes, desc: bool) -> coprocessor::KeyRange {
    if desc {
        coprocessor::KeyRange { start: stopped_at, end: highest }
    } else {
        coprocessor::KeyRange { start: lowest, end: stopped_at }
    }
}
