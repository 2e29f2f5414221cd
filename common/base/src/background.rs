//! Threads for background work: index backfill, writing SST files and collecting statistics.
//!
//! They take their turns from the [CPU scheduler](crate::cpu) as one group, so they yield to short
//! statements, and run at full speed when there are none.
#![allow(unsafe_code)]

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};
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

/// A sample of the CPU time counters.
#[derive(Clone, Copy)]
struct CpuSample {
    sampled_at: Instant,
    times: CpuTimes,
    has_idle_time: bool,
}

/// The CPU time counters of the machine and of this process.
#[derive(Clone, Copy, Default)]
struct CpuTimes {
    /// Number of the machine's CPUs.
    cpus: usize,
    idle_ticks: u64,
    total_ticks: u64,
    process: Duration,
    /// The value of [`SPECULATIVE_NS`].
    speculative_ns: i64,
}

impl CpuTimes {
    /// Reads the machine's counters from the contents of `/proc/stat`.
    fn parse(stat: &str, is_nice_idle: bool) -> CpuTimes {
        // Fields: "cpu", user, nice, system, idle, I/O wait, ... A line for each CPU follows.
        let fields = stat.lines().next().unwrap_or_default().split_ascii_whitespace().skip(1);
        let ticks: Vec<u64> = fields.filter_map(|field| field.parse().ok()).collect();
        let nice_ticks = if is_nice_idle { ticks.get(1).copied().unwrap_or(0) } else { 0 };
        CpuTimes {
            cpus: stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count(),
            idle_ticks: ticks.iter().skip(3).take(2).sum::<u64>() + nice_ticks,
            total_ticks: ticks.iter().sum(),
            ..CpuTimes::default()
        }
    }

    /// Returns the share of CPU time that was idle since `last`, for a process that may use `cores`.
    fn idle_share(&self, last: &CpuTimes, elapsed: Duration, cores: usize) -> f64 {
        let ticks = self.total_ticks.saturating_sub(last.total_ticks).max(1);
        let idle = self.idle_ticks.saturating_sub(last.idle_ticks) as f64 / ticks as f64;
        let capacity = elapsed.as_secs_f64() * cores as f64;
        if cores < self.cpus {
            // A quota stops all threads once it is used up, so speculative work counts like any other.
            idle.min(1.0 - self.process.saturating_sub(last.process).as_secs_f64() / capacity)
        } else {
            idle + (self.speculative_ns - last.speculative_ns).max(0) as f64 / 1e9 / capacity
        }
    }
}

static LAST_SAMPLE: Mutex<Option<CpuSample>> = Mutex::new(None);
/// The CPU time of all calls of [`use_idle_cpu`], less the time for which they waited.
static SPECULATIVE_NS: AtomicI64 = AtomicI64::new(0);

/// Lowers the scheduling priority of the calling thread. This cannot be undone.
pub fn lower_priority() {
    // SAFETY: the call takes no pointers. On Linux, id 0 refers to the calling thread.
    let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
}

/// Blocks a background thread until its next turn, if it has used up the last. The work of [`run`] calls this
/// every few milliseconds.
pub fn throttle() {
    cpu::pace();
}

/// Returns whether the CPUs have recently been idle for part of the time. Threads of
/// [lower priority](lower_priority) count as idle, because others preempt them.
#[must_use]
pub fn has_idle_cpu() -> bool {
    static CORES: LazyLock<usize> = LazyLock::new(cpu::cores);

    let mut last_sample = LAST_SAMPLE.lock();
    if let Some(sample) = last_sample.filter(|sample| sample.sampled_at.elapsed() < SAMPLE_INTERVAL) {
        return sample.has_idle_time;
    }
    // If this process has a nice value itself, that time includes its own.
    // SAFETY: the call takes no pointers.
    let is_nice_idle = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) } <= 0;
    let times = CpuTimes {
        process: cpu::process_time(),
        speculative_ns: SPECULATIVE_NS.load(Ordering::Relaxed),
        ..CpuTimes::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default(), is_nice_idle)
    };
    let has_idle_time = last_sample.is_none_or(|last| {
        times.idle_share(&last.times, last.sampled_at.elapsed(), *CORES) >= IDLE_THRESHOLD
    });
    *last_sample = Some(CpuSample { sampled_at: Instant::now(), times, has_idle_time });
    has_idle_time
}

/// Runs speculative work that [`has_idle_cpu`] has allowed. Its CPU time counts as idle, or it would stop
/// itself on a small machine. The time for which it waits is deducted, so it gains nothing while it shares a
/// CPU.
pub fn use_idle_cpu<T>(work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let (result, used) = cpu::measure(work);
    let waited = start.elapsed().saturating_sub(used);
    SPECULATIVE_NS.fetch_add(used.as_nanos() as i64 - waited.as_nanos() as i64, Ordering::Relaxed);
    result
}

/// Waits while long statements run and no CPU is idle, but not beyond `deadline`.
///
/// This is for background writes. Turns would not limit them, because most of their CPU time is spent in
/// applying, flushing and compacting.
pub async fn yield_to_long_statements(deadline: Instant) {
    while cpu::has_long_statement() && Instant::now() < deadline && !has_idle_cpu() {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn lower_priority_affects_only_the_calling_thread() {
        // SAFETY: the call takes no pointers.
        let niceness = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        let before = niceness();
        let lowered = std::thread::spawn(move || {
            lower_priority();
            niceness()
        });
        assert!(lowered.join().unwrap() >= NICENESS);
        assert_eq!(niceness(), before);
    }

    #[test]
    fn time_at_lower_priority_counts_as_idle() {
        let parse = |stat: &str, is_nice_idle: bool| {
            let times = CpuTimes::parse(stat, is_nice_idle);
            (times.cpus, times.idle_ticks, times.total_ticks)
        };
        let stat = "cpu  1 2 4 8 16 32\ncpu0 1 1 1 1 1 1\nintr 5\n";
        assert_eq!(parse(stat, true), (1, 26, 63));
        assert_eq!(parse(stat, false), (1, 24, 63));
        assert_eq!(parse("", true), (0, 0, 0));
    }

    #[test]
    fn speculative_work_counts_as_idle_except_under_a_quota() {
        // One second of a process that may use two cores.
        for (cpus, idle_ticks, process_ms, speculative_ms, is_idle) in [
            (2, 0, 2000, 0, false),
            (2, 0, 2000, 900, true),
            (2, 20, 1600, -900, true),
            (64, 90, 1000, 0, true),
            (64, 90, 2000, 900, false),
            (64, 0, 1000, 0, false),
        ] {
            let process = Duration::from_millis(process_ms);
            let speculative_ns = speculative_ms * 1_000_000;
            let times = CpuTimes { cpus, idle_ticks, total_ticks: 100, process, speculative_ns };
            let share = times.idle_share(&CpuTimes::default(), Duration::from_secs(1), 2);
            assert_eq!(share >= IDLE_THRESHOLD, is_idle, "{cpus} CPUs: {share}");
        }
    }
}
