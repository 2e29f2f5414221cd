//! Threads for work that gives way to what clients wait for: filling indexes, writing table files, statistics.
//!
//! The operating system gives them a small part of the time when others want the processors. Threads that wake up often, as those of clients
//! do, still wait for them; so they also rest, the longer, the longer they had to wait themselves. When nobody but them is busy they do neither.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::thread::Builder;
use std::time::{Duration, Instant};

use futures::channel::oneshot;
use parking_lot::Mutex;

/// A thread at 0 gets ten times the time of one at 10.
const NICENESS: i32 = 10;
/// Deeply nested expressions are evaluated recursively.
const STACK_BYTES: usize = 8 << 20;
/// Rests are so many times as long as the waits for a processor.
const REST: u32 = 16;
const REST_MAX: Duration = Duration::from_secs(1);

/// How often it is looked at whether others are busy.
const LOOK: Duration = Duration::from_millis(100);
/// They are with such a share of the processors' time.
const BUSY: f64 = 0.3;

/// The processors' time when it was looked at last.
struct Look {
    at: Instant,
    others: u64,
    all: u64,
    are_busy: bool,
}

static LOOKED: Mutex<Option<Look>> = Mutex::new(None);

thread_local! {
    /// Waits for a processor that this thread has rested for.
    static ACCOUNTED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Makes the calling thread one that gives way to others. There is no way back.
pub fn give_way() {
    // SAFETY: takes no pointers; on Linux 0 is the calling thread.
    let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
}

/// Rests if others wanted the processors since the last time. For the threads here, between pieces of some milliseconds. Blocks.
pub fn rest() {
    let now = waited();
    let rest = now.saturating_sub(ACCOUNTED.replace(now)).saturating_mul(REST).min(REST_MAX);
    if rest > Duration::from_millis(1) && others_are_busy() {
        std::thread::sleep(rest);
    }
}

/// Whether threads that give way to nobody are busy, in whatever process.
fn others_are_busy() -> bool {
    let mut looked = LOOKED.lock();
    if let Some(look) = looked.as_ref().filter(|look| look.at.elapsed() < LOOK) {
        return look.are_busy;
    }
    // cpu, user, user of threads like those here, system, idle …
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

/// How long the calling thread could have run and had no processor.
fn waited() -> Duration {
    // Nanoseconds of running, nanoseconds of waiting, turns.
    let told = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(told.split(' ').nth(1).and_then(|waited| waited.parse().ok()).unwrap_or_default())
}

/// Runs work that keeps a processor busy on a thread of its own. The work goes on if the caller goes away.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
    let (done, result) = oneshot::channel();
    Builder::new().name("background".to_owned()).stack_size(STACK_BYTES).spawn(move || {
        give_way();
        let result = work();
        rest();
        let _ = done.send(result);
    })?;
    result.await.map_err(|_| std::io::Error::other("work in the background failed"))
}
