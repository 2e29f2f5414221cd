//! Rate limiting for background work, with the generic cell rate algorithm: work moves a deadline into the
//! future, and more is due once the clock is close to it. Idle time earns no credit.

use std::time::Duration;

use parking_lot::Mutex;

use super::clock::MonotonicClock;

/// Time by which work may run ahead of its rate.
const BURST: Duration = Duration::from_millis(100);

/// A rate limit that several threads can share.
pub struct Pacer {
    clock: MonotonicClock,
    bytes_per_second: u64,
    /// The time at which all recorded work would have been finished at the rate.
    busy_until: Mutex<Duration>,
}

impl Pacer {
    /// Creates a pacer. At a rate of 0, bytes cost nothing.
    pub fn new(clock: MonotonicClock, bytes_per_second: u64) -> Self {
        Self { clock, bytes_per_second, busy_until: Mutex::default() }
    }

    /// Returns the time on the pacer's clock.
    pub fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the time until more work is due.
    pub fn delay(&self) -> Duration {
        self.busy_until.lock().saturating_sub(self.now() + BURST)
    }

    /// Records work that costs the time of its bytes at the rate, or `cost_min` if that is more.
    pub fn charge(&self, bytes: u64, cost_min: Duration) {
        let nanos = bytes.saturating_mul(1_000_000_000).checked_div(self.bytes_per_second).unwrap_or(0);
        let mut busy_until = self.busy_until.lock();
        *busy_until = self.now().max(*busy_until) + Duration::from_nanos(nanos).max(cost_min);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn work_is_delayed_after_a_burst() {
        let nanos = Arc::new(AtomicU64::new(0));
        let clock = MonotonicClock::manual(Arc::clone(&nanos));
        let delay_ms = |pacer: &Pacer, bytes: u64, cost_min_ms: u64| {
            pacer.charge(bytes, Duration::from_millis(cost_min_ms));
            pacer.delay().as_millis()
        };
        let pacer = Pacer::new(clock.clone(), 1000);
        assert_eq!(delay_ms(&pacer, 100, 0), 0);
        assert_eq!(delay_ms(&pacer, 50, 20), 50);
        assert_eq!(delay_ms(&pacer, 1, 20), 70);
        nanos.store(60_000_000, Ordering::Release);
        assert_eq!(delay_ms(&pacer, 0, 0), 10);
        nanos.store(60_000_000_000, Ordering::Release);
        assert_eq!(delay_ms(&pacer, 300, 0), 200, "idle time earns no credit");
        assert_eq!(delay_ms(&Pacer::new(clock, 0), 1 << 30, 0), 0);
    }
}
