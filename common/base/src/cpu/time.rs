//! Measures the CPU time of a thread. Unlike elapsed time, it does not grow while the thread is blocked or
//! stopped.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The error that [`measure`] accepts, because reading a thread's clock is a system call.
const TOLERANCE: Duration = Duration::from_millis(1);

thread_local! {
    /// The last reading of the thread's clock by [`measure`], and when it was taken.
    static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

/// Returns the CPU time that the calling thread has used.
pub(super) fn thread_time() -> Duration {
    read_clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Returns the CPU time that the process has used.
pub(crate) fn process_time() -> Duration {
    read_clock(libc::CLOCK_PROCESS_CPUTIME_ID)
}

fn read_clock(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes, and the call writes nothing else.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Runs `work`, and returns its result and its CPU time, which may be up to 1 ms too high. Short calls share
/// one system call per millisecond.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let start = Instant::now();
    let before = match READING.get() {
        Some((read_at, cpu)) if start - read_at < TOLERANCE => cpu,
        _ => {
            let cpu = thread_time();
            READING.set(Some((start, cpu)));
            cpu
        }
    };
    let result = work();
    let elapsed = start.elapsed();
    (result, if elapsed < TOLERANCE { elapsed } else { elapsed.min(thread_time().saturating_sub(before)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_time_includes_that_of_the_thread() {
        let thread = thread_time();
        assert!(!thread.is_zero());
        assert!(process_time() >= thread);
    }
}
