//! The clock history, which converts between cluster time and the physical part of timestamps.
//!
//! Timestamps neither go back nor stop, so when the cluster time is set back, they keep a *lead* over it. The
//! history has one period, with a constant lead, for the time between two steps. Without periods, the two
//! times are equal.
//!
//! ```text
//! cluster time   10  11  12 | 40  41 | 15  16     the clocks were wrong, and then corrected
//! timestamps     10  11  12 | 40  41 | 42  43
//! lead                0     |    0   |   27       13 and 14 were skipped; 40 and 41 will be repeated
//! ```

use crate::ids::Timestamp;
use crate::pdpb::{ClockHistory, ClockPeriod};

/// Number of periods that are remembered.
const PERIODS_MAX: usize = 256;
/// The only period of an empty history.
const ALWAYS: ClockPeriod = ClockPeriod { start_ms: 0, end_ms: u64::MAX, lead_ms: 0 };

/// The reason why a time has no timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnclearTime {
    /// The cluster time was set back across it.
    Repeated,
    /// The cluster was off, or its time was set forward across it.
    Skipped {
        /// The last cluster time before the gap, or 0 if that is forgotten.
        last_ms: u64,
    },
}

impl ClockHistory {
    /// Returns the current period.
    #[must_use]
    pub fn current(&self) -> ClockPeriod {
        self.periods.last().copied().unwrap_or(ALWAYS)
    }

    /// Records that the cluster time was set to `wall_ms` when the timestamps had reached `from_ms`, and
    /// returns where they continue. A step back raises the lead. A step forward uses it up before the
    /// timestamps jump.
    pub fn step(&mut self, from_ms: u64, wall_ms: u64) -> u64 {
        let ended = self.periods.pop().unwrap_or(ALWAYS);
        let end_ms = from_ms.max(ended.start_ms);
        let start_ms = end_ms.max(wall_ms);
        self.periods.push(ClockPeriod { end_ms, ..ended });
        self.periods.push(ClockPeriod { start_ms, end_ms: u64::MAX, lead_ms: start_ms - wall_ms });
        if self.periods.len() > PERIODS_MAX {
            self.periods.remove(0);
        }
        self.skipped_ms += start_ms - end_ms;
        start_ms
    }

    /// Returns the cluster time at which a timestamp was allocated, in Unix milliseconds.
    #[must_use]
    pub fn wall_ms(&self, ts: Timestamp) -> u64 {
        let period = self.periods.iter().rfind(|period| period.start_ms <= ts.physical_ms());
        ts.physical_ms().saturating_sub(period.or(self.periods.first()).map_or(0, |period| period.lead_ms))
    }

    /// Returns the first timestamp of a cluster time in Unix milliseconds.
    ///
    /// # Errors
    ///
    /// Fails unless the time lies in exactly one period.
    pub fn timestamp_at(&self, wall_ms: u64) -> Result<Timestamp, UnclearTime> {
        if self.periods.is_empty() {
            return Ok(Timestamp::compose(wall_ms, 0));
        }
        let mut matches = self.periods.iter().filter_map(|period| {
            let physical_ms = wall_ms.saturating_add(period.lead_ms);
            (period.start_ms..period.end_ms).contains(&physical_ms).then_some(physical_ms)
        });
        match (matches.next(), matches.next()) {
            (Some(physical_ms), None) => Ok(Timestamp::compose(physical_ms, 0)),
            (Some(_), Some(_)) => Err(UnclearTime::Repeated),
            (None, _) => {
                let ends = self.periods.iter().map(|period| period.end_ms.saturating_sub(period.lead_ms));
                let gap_start_ms = ends.filter(|end_ms| *end_ms <= wall_ms).max().unwrap_or(0);
                Err(UnclearTime::Skipped { last_ms: gap_start_ms.saturating_sub(1) })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_translated_only_if_it_occurs_once() {
        let mut history = ClockHistory::default();
        assert_eq!(history.timestamp_at(14), Ok(Timestamp::compose(14, 0)));
        assert_eq!([history.step(13, 40), history.step(42, 15)], [40, 42]);
        assert_eq!([history.current().lead_ms, history.skipped_ms], [27, 27]);
        for (wall_ms, physical_ms) in [(0, 0), (12, 12), (15, 42), (39, 66), (42, 69)] {
            let ts = Timestamp::compose(physical_ms, 0);
            assert_eq!((history.timestamp_at(wall_ms), history.wall_ms(ts)), (Ok(ts), wall_ms));
        }
        for wall_ms in [13, 14] {
            assert_eq!(history.timestamp_at(wall_ms), Err(UnclearTime::Skipped { last_ms: 12 }));
        }
        for wall_ms in [40, 41] {
            assert_eq!(history.timestamp_at(wall_ms), Err(UnclearTime::Repeated));
            assert_eq!(history.wall_ms(Timestamp::compose(wall_ms, 0)), wall_ms);
        }
    }

    #[test]
    fn step_forward_uses_up_the_lead() {
        let mut history = ClockHistory::default();
        for (from_ms, wall_ms, expected) in
            [(100, 20, [100, 80, 0]), (110, 60, [110, 50, 0]), (120, 125, [125, 0, 5])]
        {
            let start_ms = history.step(from_ms, wall_ms);
            assert_eq!([start_ms, history.current().lead_ms, history.skipped_ms], expected);
        }
    }

    #[test]
    fn forgotten_times_are_refused() {
        let mut history = ClockHistory::default();
        for number in 1..=300 {
            history.step(number * 100, number * 100 + 10);
        }
        assert_eq!(history.periods.len(), PERIODS_MAX);
        assert_eq!(history.timestamp_at(50), Err(UnclearTime::Skipped { last_ms: 0 }));
    }
}
