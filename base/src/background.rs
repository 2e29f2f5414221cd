//! Low-priority threads for background work: index backfill, writing SST files and collecting statistics.
//!
//! A raised nice value gives these threads a small CPU share under contention. They still delay threads that
//! wake up frequently, such as those serving clients, so they also throttle themselves by sleeping in
//! proportion to their own run-queue wait time. Neither mechanism slows them down when there is no foreground
//! load.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::thread::Builder;
use std::time::{Duration, Instant};

use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::checkpoint::THREAD_STACK_BYTES;

/// Nice value of background threads. A thread at 0 gets about ten times the CPU time of one at 10.
const NICENESS: i32 = 10;
/// Ratio of throttling sleep time to run-queue wait time.
const THROTTLE_FACTOR: u32 = 16;
const THROTTLE_SLEEP_MAX: Duration = Duration::from_secs(1);

/// Interval between samples of the foreground CPU load.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Share of total CPU time above which the foreground counts as busy.
const BUSY_THRESHOLD: f64 = 0.3;

/// Share of total CPU time that must be idle for speculative work to run.
const IDLE_THRESHOLD: f64 = 0.1;

/// A sample of the system-wide CPU time counters.
#[derive(Clone, Copy)]
struct CpuSample {
    sampled_at: Instant,
    foreground_ticks: u64,
    idle_ticks: u64,
    total_ticks: u64,
    is_busy: bool,
    has_idle_time: bool,
}

static LAST_SAMPLE: Mutex<Option<CpuSample>> = Mutex::new(None);

thread_local! {
    /// Run-queue wait time that this thread has already been throttled for.
    static ACCOUNTED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Lowers the scheduling priority of the calling thread. This cannot be undone.
pub fn lower_priority() {
    // SAFETY: the call takes no pointers. On Linux, id 0 refers to the calling thread.
    let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
}

/// Sleeps if the thread has competed with foreground work for the CPU since the last call. Background threads
/// call this every few milliseconds. Blocks the thread.
pub fn throttle() {
    let now = run_queue_wait();
    let delay =
        now.saturating_sub(ACCOUNTED.replace(now)).saturating_mul(THROTTLE_FACTOR).min(THROTTLE_SLEEP_MAX);
    if delay > Duration::from_millis(1) && cpu_sample().is_busy {
        std::thread::sleep(delay);
    }
}

/// Returns whether the machine's CPUs have recently been idle for part of the time.
#[must_use]
pub fn has_idle_cpu() -> bool {
    cpu_sample().has_idle_time
}

/// Returns the recent CPU load of all processes.
fn cpu_sample() -> CpuSample {
    let mut last_sample = LAST_SAMPLE.lock();
    if let Some(sample) = last_sample.filter(|sample| sample.sampled_at.elapsed() < SAMPLE_INTERVAL) {
        return sample;
    }
    // Fields: "cpu", user, nice (background threads), system, idle, I/O wait, ...
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let times = stat.lines().next().unwrap_or_default().split_ascii_whitespace().skip(1);
    let times: Vec<u64> = times.filter_map(|time| time.parse().ok()).collect();
    let (foreground_ticks, total_ticks) =
        (times.first().copied().unwrap_or_default(), times.iter().sum::<u64>());
    let idle_ticks = times.iter().skip(3).take(2).sum::<u64>();
    let (is_busy, has_idle_time) = last_sample.map_or((false, true), |last| {
        let share = |now: u64, before: u64| {
            now.saturating_sub(before) as f64 / total_ticks.saturating_sub(last.total_ticks).max(1) as f64
        };
        (
            share(foreground_ticks, last.foreground_ticks) > BUSY_THRESHOLD,
            share(idle_ticks, last.idle_ticks) >= IDLE_THRESHOLD,
        )
    });
    *last_sample.insert(CpuSample {
        sampled_at: Instant::now(),
        foreground_ticks,
        idle_ticks,
        total_ticks,
        is_busy,
        has_idle_time,
    })
}

/// Returns the total time that the calling thread has spent waiting on a run queue.
fn run_queue_wait() -> Duration {
    // Fields: run time (ns), run-queue wait time (ns), number of time slices.
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(
        schedstat.split(' ').nth(1).and_then(|waited| waited.parse().ok()).unwrap_or_default(),
    )
}

/// Runs CPU-bound work on a dedicated low-priority thread. The work continues if the future is dropped.
///
/// # Errors
///
/// Fails if the thread cannot be spawned or the work panics.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
    let (done, result) = oneshot::channel();
    Builder::new().name("background".to_owned()).stack_size(THREAD_STACK_BYTES).spawn(move || {
        lower_priority();
        let result = work();
        throttle();
        let _ = done.send(result);
    })?;
    result.await.map_err(|_| std::io::Error::other("background task failed"))
}
