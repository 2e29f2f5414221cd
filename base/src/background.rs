//! Threads for background work: index backfill, writing SST files and collecting statistics.
//!
//! They take their turns from the [CPU scheduler](crate::cpu) as one group, so they yield to short statements, and run at
//! full speed when there are none.
#![allow(unsafe_code)]

use std::thread::Builder;
use std::time::{Duration, Instant};

use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::checkpoint::THREAD_STACK_BYTES;
use crate::cpu;

/// Nice value of [`lower_priority`]. A thread at 0 gets about ten times the CPU time of one at 10.
const NICENESS: i32 = 10;

/// Interval between samples of the CPU load.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Share of total CPU time that must be idle for speculative work to run.
const IDLE_THRESHOLD: f64 = 0.1;

/// A sample of the system-wide CPU time counters.
#[derive(Clone, Copy)]
struct CpuSample {
    sampled_at: Instant,
    idle_ticks: u64,
    total_ticks: u64,
    has_idle_time: bool,
}

static LAST_SAMPLE: Mutex<Option<CpuSample>> = Mutex::new(None);

/// Lowers the scheduling priority of the calling thread. This cannot be undone.
pub fn lower_priority() {
    // SAFETY: the call takes no pointers. On Linux, id 0 refers to the calling thread.
    let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
}

/// Blocks a background thread until its next turn, if it has used up the last. The work of [`run`] calls this every few
/// milliseconds.
pub fn throttle() {
    cpu::pace();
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
    // Fields: "cpu", user, nice, system, idle, I/O wait, ...
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let times = stat.lines().next().unwrap_or_default().split_ascii_whitespace().skip(1);
    let times: Vec<u64> = times.filter_map(|time| time.parse().ok()).collect();
    let total_ticks = times.iter().sum::<u64>();
    let idle_ticks = times.iter().skip(3).take(2).sum::<u64>();
    let has_idle_time = last_sample.is_none_or(|last| {
        let ticks = total_ticks.saturating_sub(last.total_ticks).max(1);
        idle_ticks.saturating_sub(last.idle_ticks) as f64 / ticks as f64 >= IDLE_THRESHOLD
    });
    *last_sample.insert(CpuSample { sampled_at: Instant::now(), idle_ticks, total_ticks, has_idle_time })
}

/// Runs CPU-bound work on a background thread of its own. The work continues if the future is dropped.
///
/// # Errors
///
/// Fails if the thread cannot be spawned or the work panics.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
    let (done, result) = oneshot::channel();
    Builder::new().name("background".to_owned()).stack_size(THREAD_STACK_BYTES).spawn(move || {
        let _ = done.send(cpu::paced(cpu::Task::background(), work));
    })?;
    result.await.map_err(|_| std::io::Error::other("background task failed"))
}
