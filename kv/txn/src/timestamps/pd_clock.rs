//! A lower bound on PD's clock, derived from the timestamps that PD issued to this store. It lets most client
//! timestamps be validated without a PD request.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

/// A lower bound on PD's clock.
#[derive(Debug, Default)]
pub struct PdClock(Mutex<Option<(Timestamp, Instant)>>);

impl PdClock {
    /// Updates the bound from a freshly allocated timestamp.
    pub fn observe(&self, ts: Timestamp) {
        let mut seen = self.0.lock();
        if seen.is_none_or(|(latest, _)| latest < ts) {
            *seen = Some((ts, Instant::now()));
        }
    }

    /// Returns whether PD is known to have issued `ts` or a later timestamp.
    #[must_use]
    pub fn has_issued(&self, ts: Timestamp) -> bool {
        self.0.lock().is_some_and(|(latest, _)| ts <= latest)
    }

    /// Returns the estimate of PD's physical time, or zero if no timestamp was observed yet.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.0.lock().map_or(0, |(latest, at)| estimate_ms(latest.physical_ms(), at))
    }

    /// Returns whether PD's clock has reached `ts` or will within `tolerance`. False may only mean that the
    /// bound is too low.
    #[must_use]
    pub fn has_reached(&self, ts: Timestamp, tolerance: Duration) -> bool {
        let seen = *self.0.lock();
        seen.is_some_and(|(latest, at)| {
            ts.physical_ms() <= estimate_ms(latest.physical_ms(), at) + tolerance.as_millis() as u64
        })
    }
}

fn estimate_ms(observed_ms: u64, observed_at: Instant) -> u64 {
    observed_ms + observed_at.elapsed().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_follows_observations_and_elapsed_time() {
        let clock = PdClock::default();
        let at = |ms| Timestamp::compose(ms, 0);
        let second = Duration::from_secs(1);
        assert!(!clock.has_reached(at(0), second));
        clock.observe(at(10_000));
        clock.observe(at(5_000));
        assert!(clock.has_issued(at(10_000)) && !clock.has_issued(at(10_000).next()));
        assert!(clock.has_reached(at(10_900), second));
        assert!(!clock.has_reached(at(60_000_000), second));
        // The estimate advances with real time.
        std::thread::sleep(Duration::from_millis(20));
        assert!(clock.has_reached(at(10_020), Duration::ZERO));
    }
}
