//! The store's monotonic clock. It is injected so that the simulator can control time.

use std::time::{Duration, Instant};

/// A monotonic clock. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MonotonicClock(ClockSource);

#[derive(Clone, Debug)]
enum ClockSource {
    System(Instant),
    /// Nanoseconds.
    Manual(std::sync::Arc<std::sync::atomic::AtomicU64>),
}

impl MonotonicClock {
    /// Returns a clock backed by the system's monotonic time.
    pub fn system() -> Self {
        MonotonicClock(ClockSource::System(Instant::now()))
    }

    /// Returns a clock that reads a caller-controlled nanosecond counter.
    pub fn manual(nanos: std::sync::Arc<std::sync::atomic::AtomicU64>) -> Self {
        MonotonicClock(ClockSource::Manual(nanos))
    }

    /// Returns the time since the clock was created.
    pub fn now(&self) -> Duration {
        match &self.0 {
            ClockSource::System(start) => start.elapsed(),
            ClockSource::Manual(nanos) => {
                Duration::from_nanos(nanos.load(std::sync::atomic::Ordering::Acquire))
            }
        }
    }
}
