//! Cluster time: the Unix time on which a majority of the cluster's system clocks agree.
//!
//! A process keeps it on its monotonic clock, so a wrong system clock has no effect on it. Every comparison
//! of two clocks is an interval, as in NTP: the other clock was read at some moment between a request and its
//! response. A clock is corrected only by its distance from that interval, so a delay never causes a
//! correction.
//!
//! See "Cluster time" in `docs/internals/placement-driver.md`.

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::RwLock;

/// Errors above this are corrected at once (a *step*), and smaller ones gradually (a *slew*).
pub const STEP_US_MIN: i64 = 500_000;
/// A slew changes the rate of a clock by one part in this many.
const SLEW_DIVISOR: i64 = 10;

/// The cluster time of this process, once it follows a cluster.
static CLUSTER: OnceLock<SteadyClock> = OnceLock::new();

/// Returns the time of this machine's system clock in Unix microseconds.
#[must_use]
pub fn system_us() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_micros() as i64)
}

/// Returns the cluster time in Unix microseconds. A process without a SQL server gets its system time.
#[must_use]
pub fn now_us() -> i64 {
    CLUSTER.get().map_or_else(system_us, |clock| clock.read().unix_us)
}

/// Returns [`now_us`] in milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    (now_us() / 1000) as u64
}

/// Corrects the cluster time of this process by a reading of the cluster's clock.
pub fn follow(reading: &Reading) {
    let clock = CLUSTER.get_or_init(|| {
        let clock = SteadyClock::default();
        clock.step(reading.offset_us(&clock.read()));
        clock
    });
    match reading.offset_us(&clock.read()) {
        error_us if error_us.abs() > STEP_US_MIN => clock.step(error_us),
        error_us => clock.slew(error_us),
    }
}

/// Returns how far the system clock is ahead of the cluster time, or `None` if this process follows no
/// cluster.
#[must_use]
pub fn system_offset_us() -> Option<i64> {
    CLUSTER.get().map(|clock| Reading::local().offset_us(&clock.read()))
}

fn micros_between(earlier: Instant, later: Instant) -> i64 {
    later.saturating_duration_since(earlier).as_micros() as i64
}

/// The observation that a clock showed `unix_us` at some moment between `sent` and `received`.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub sent: Instant,
    pub received: Instant,
    pub unix_us: i64,
}

impl Reading {
    /// Creates a reading whose moment is known.
    #[must_use]
    pub fn at(moment: Instant, unix_us: i64) -> Reading {
        Reading { sent: moment, received: moment, unix_us }
    }

    /// Creates a reading from the response, which has just arrived, to a request that was `sent` earlier.
    #[must_use]
    pub fn since(sent: Instant, unix_us: i64) -> Reading {
        Reading { sent, received: Instant::now(), unix_us }
    }

    /// Reads this machine's system clock.
    #[must_use]
    pub fn local() -> Reading {
        let read = || Reading::since(Instant::now(), system_us());
        // The thread may be preempted during one of them.
        std::cmp::min_by_key(read(), read(), Reading::uncertainty)
    }

    /// Returns the length of the interval in which the clock was read.
    #[must_use]
    pub fn uncertainty(&self) -> Duration {
        self.received.saturating_duration_since(self.sent)
    }

    /// Returns the least and the most that the clock can show at `now`, which must not be before `received`.
    #[must_use]
    pub fn bounds(&self, now: Instant) -> (i64, i64) {
        (self.unix_us + micros_between(self.received, now), self.unix_us + micros_between(self.sent, now) + 1)
    }

    /// Returns how far the clock is at least ahead of another: negative if it is behind, and 0 if they may
    /// agree.
    #[must_use]
    pub fn offset_us(&self, other: &Reading) -> i64 {
        let now = self.received.max(other.received);
        let (low, high) = self.bounds(now);
        let (other_low, other_high) = other.bounds(now);
        (low - other_high).max(0) + (high - other_low).min(0)
    }
}

/// Unix time that advances with the monotonic clock. The default starts at the system time.
pub struct SteadyClock(RwLock<Anchor>);

/// The value of a clock at one moment, and the correction that it makes gradually from then on.
struct Anchor {
    at: Instant,
    unix_us: i64,
    slew_us: i64,
}

impl Anchor {
    fn new(reading: &Reading) -> Anchor {
        Anchor { at: reading.received, unix_us: reading.unix_us, slew_us: 0 }
    }

    fn value(&self, now: Instant) -> i64 {
        let elapsed_us = micros_between(self.at, now);
        let slew_us_max = elapsed_us / SLEW_DIVISOR;
        self.unix_us + elapsed_us + self.slew_us.clamp(-slew_us_max, slew_us_max)
    }
}

impl Default for SteadyClock {
    fn default() -> SteadyClock {
        SteadyClock(RwLock::new(Anchor::new(&Reading::local())))
    }
}

impl SteadyClock {
    /// Reads the clock. It goes back only by [`SteadyClock::set`] and [`SteadyClock::step`].
    #[must_use]
    pub fn read(&self) -> Reading {
        let anchor = self.0.read();
        let now = Instant::now();
        Reading::at(now, anchor.value(now))
    }

    /// Returns the time in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.read().unix_us / 1000) as u64
    }

    /// Makes the clock continue from a reading.
    pub fn set(&self, reading: &Reading) {
        *self.0.write() = Anchor::new(reading);
    }

    /// Moves the clock at once, and ends any slew.
    pub fn step(&self, by_us: i64) {
        self.adjust(by_us, 0);
    }

    /// Moves the clock gradually, instead of finishing an earlier slew.
    pub fn slew(&self, by_us: i64) {
        let is_slewing = self.0.read().slew_us != 0;
        if by_us != 0 || is_slewing {
            self.adjust(0, by_us);
        }
    }

    fn adjust(&self, step_us: i64, slew_us: i64) {
        let mut anchor = self.0.write();
        let at = Instant::now();
        let unix_us = anchor.value(at) + step_us;
        *anchor = Anchor { at, unix_us, slew_us };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slew_never_goes_back_and_ends_exactly() {
        let at = Instant::now();
        for slew_us in [-300, 300] {
            let anchor = Anchor { at, unix_us: 1_000_000, slew_us };
            let values: Vec<i64> =
                (0..=5000).map(|us| anchor.value(at + Duration::from_micros(us))).collect();
            assert!(values.is_sorted());
            assert_eq!([values[0], values[1000]], [1_000_000, 1_001_000 + slew_us / 3]);
            assert_eq!(values[5000], 1_005_000 + slew_us);
        }
    }

    #[test]
    fn delay_is_not_an_offset() {
        let sent = Instant::now();
        let slow = Reading { sent, received: sent + Duration::from_secs(10), unix_us: 50_000_000 };
        for (other_s, offset_s) in [(30, 10), (40, 0), (45, 0), (50, 0), (60, -10)] {
            let other = Reading::at(sent, other_s * 1_000_000);
            assert!((slow.offset_us(&other) - offset_s * 1_000_000).abs() <= 1, "{other_s}");
            assert_eq!(other.offset_us(&slow), -slow.offset_us(&other));
        }
    }
}
