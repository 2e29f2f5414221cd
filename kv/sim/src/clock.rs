//! Virtual time for the code that runs in simulated processes.
//!
//! The test executable defines `clock_gettime`, which takes precedence over the C library's. On a thread that
//! holds a [`VirtualClock`], the monotonic clock is paused until it is advanced. That covers
//! `std::time::Instant` and tokio's timers alike, so the code under test needs no injected clock. Other
//! threads and clocks are not affected. madsim and mad-turmoil use the same technique.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use libc::{c_int, c_void, clockid_t, timespec};

type ClockGettime = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;

static SYSTEM_CLOCK_GETTIME: LazyLock<ClockGettime> = LazyLock::new(|| {
    // SAFETY: the name is a C string, and `RTLD_NEXT` is a valid handle.
    let symbol = unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) };
    assert!(!symbol.is_null(), "the C library has no clock_gettime");
    // SAFETY: POSIX specifies this signature for the symbol.
    unsafe { std::mem::transmute::<*mut c_void, ClockGettime>(symbol) }
});

thread_local! {
    /// The reading of this thread's monotonic clock, if it is virtual.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    match NOW.get() {
        Some(now) if clock == libc::CLOCK_MONOTONIC => {
            let now = timespec { tv_sec: now.as_secs() as libc::time_t, tv_nsec: now.subsec_nanos().into() };
            // SAFETY: the caller passes a pointer that is valid for writes.
            unsafe { time.write(now) };
            0
        }
        // SAFETY: the system's function has the same contract as this one.
        _ => unsafe { (*SYSTEM_CLOCK_GETTIME)(clock, time) },
    }
}

/// Controls the monotonic clock of the current thread until it is dropped.
pub(super) struct VirtualClock {
    now: Duration,
}

impl VirtualClock {
    /// Stops the current thread's clock.
    pub(super) fn start() -> Self {
        let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is valid for writes.
        unsafe { clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
        let now = Duration::from_secs(time.tv_sec.unsigned_abs() + 1);
        NOW.set(Some(now));
        VirtualClock { now }
    }

    pub(super) fn advance(&mut self, duration: Duration) {
        self.now += duration;
        NOW.set(Some(self.now));
    }
}

impl Drop for VirtualClock {
    fn drop(&mut self) {
        NOW.set(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_clock_moves_only_when_it_is_advanced() {
        let mut clock = VirtualClock::start();
        let start = std::time::Instant::now();
        clock.advance(Duration::from_secs(60));
        assert_eq!(start.elapsed(), Duration::from_secs(60));
    }
}
