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

/// Nice value of background threads. A thread at 0 gets about ten times the CPU time of one at 10.
const NICENESS: i32 = 10;
/// Deeply nested expressions are evaluated recursively.
const STACK_BYTES: usize = 8 << 20;
/// Ratio of throttling sleep time to run-queue wait time.
const REST: u32 = 16;
const REST_MAX: Duration = Duration::from_secs(1);

/// Interval between samples of the foreground CPU load.
const LOOK: Duration = Duration::from_millis(100);
/// Share of total CPU time above which the foreground counts as busy.
const BUSY: f64 = 0.3;

/// A sample of the system-wide CPU time counters.
struct Look {
    at: Instant,
    others: u64,
    all: u64,
    are_busy: bool,
}

static LOOKED: Mutex<Option<Look>> = Mutex::new(None);

thread_local! {
    /// Run-queue wait time that this thread has already been throttled for.
    static ACCOUNTED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Lowers the scheduling priority of the calling thread. This cannot be undone.
pub fn give_way() {
    // SAFETY: the call takes no pointers. On Linux, id 0 refers to the calling thread.
    let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
}

/// Sleeps if the thread has competed with foreground work for the CPU since the last call. Background threads
/// call this every few milliseconds. Blocks the thread.
pub fn rest() {
    let now = waited();
    let rest = now.saturating_sub(ACCOUNTED.replace(now)).saturating_mul(REST).min(REST_MAX);
    if rest > Duration::from_millis(1) && others_are_busy() {
        std::thread::sleep(rest);
    }
}

/// Returns true if normal-priority threads of any process are keeping the CPUs busy.
fn others_are_busy() -> bool {
    let mut looked = LOOKED.lock();
    if let Some(look) = looked.as_ref().filter(|look| look.at.elapsed() < LOOK) {
        return look.are_busy;
    }
    // Fields: "cpu", user, nice (background threads), system, idle, ...
    let told = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let times = told.lines().next().unwrap_or_default().split_ascii_whitespace().skip(1);
    let times: Vec<u64> = times.filter_map(|time| time.parse().ok()).collect();
    let (others, all) = (times.first().copied().unwrap_or_default(), times.iter().sum::<u64>());
    let are_busy = looked.as_ref().is_some_and(|look| {
        let total = all.saturating_sub(look.all).max(1);
        others.saturating_sub(look.others) as f64 / total as f64 > BUSY
    });
    *looked = Some(Look { at: Instant::now(), others, all, are_busy });
    are_busy
}

/// Returns the total time that the calling thread has spent waiting on a run queue.
fn waited() -> Duration {
    // Fields: run time (ns), run-queue wait time (ns), number of time slices.
    let told = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(told.split(' ').nth(1).and_then(|waited| waited.parse().ok()).unwrap_or_default())
}

/// Runs CPU-bound work on a dedicated low-priority thread. The work continues if the future is dropped.
///
/// # Errors
///
/// Fails if the thread cannot be spawned or the work panics.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
    let (done, result) = oneshot::channel();
    Builder::new().name("background".to_owned()).stack_size(STACK_BYTES).spawn(move || {
        give_way();
        let result = work();
        rest();
        let _ = done.send(result);
    })?;
    result.await.map_err(|_| std::io::Error::other("background task failed"))
}
