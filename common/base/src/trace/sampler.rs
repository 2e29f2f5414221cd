//! The choice of the statements that are traced.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::TraceParent;

/// Follows the application's decision if there is one, and otherwise chooses at random. Either way, the rate
/// is limited, so that no client can make the server trace everything.
pub struct Sampler {
    ratio: f64,
    traces_per_second_max: u32,
    window: Mutex<Window>,
}

/// The second in which traces are being counted.
struct Window {
    start: Instant,
    traces: u32,
}

impl Sampler {
    /// Creates a sampler. `ratio` is the share, from 0 to 1, of the statements without a `traceparent` that
    /// it chooses.
    #[must_use]
    pub fn new(ratio: f64, traces_per_second_max: u32) -> Sampler {
        let window = Mutex::new(Window { start: Instant::now(), traces: 0 });
        Sampler { ratio, traces_per_second_max, window }
    }

    /// Returns whether a statement should be traced. `draw` is a random number that is at least 0 and less
    /// than 1.
    pub(super) fn wants(&self, parent: Option<TraceParent>, draw: f64) -> bool {
        parent.map_or(draw < self.ratio, |parent| parent.is_sampled)
    }

    /// Counts a trace that would begin at `now`, and returns whether the limit allows it.
    pub(super) fn admit(&self, now: Instant) -> bool {
        let mut window = self.window.lock();
        if now.saturating_duration_since(window.start) >= Duration::from_secs(1) {
            *window = Window { start: now, traces: 0 };
        }
        window.traces = window.traces.saturating_add(1);
        window.traces <= self.traces_per_second_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::SpanContext;

    #[test]
    fn decision_of_the_application_overrides_the_ratio() {
        let sampler = Sampler::new(0.25, 1);
        let context = SpanContext { trace_id: 1, span_id: 1 };
        assert!(sampler.wants(None, 0.2));
        assert!(!sampler.wants(None, 0.25));
        assert!(sampler.wants(Some(TraceParent { context, is_sampled: true }), 0.9));
        assert!(!sampler.wants(Some(TraceParent { context, is_sampled: false }), 0.0));
        assert!(!Sampler::new(0.0, 1).wants(None, 0.0));
    }

    #[test]
    fn traces_are_limited_in_each_second() {
        let sampler = Sampler::new(1.0, 2);
        let start = sampler.window.lock().start;
        let admitted =
            [0, 1, 2, 999, 1000, 1001, 1002].map(|ms| sampler.admit(start + Duration::from_millis(ms)));
        assert_eq!(admitted, [true, true, false, false, true, true, false]);
    }
}
