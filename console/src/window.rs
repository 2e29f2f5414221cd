//! The time range that a page shows: a whole period of the history, or a part of it after zooming.

use std::ops::Range;

use rutile_history::metrics::{HistorySample, PERIODS, Period, SLOTS};

use crate::units;

/// Number of slots below which a window cannot be zoomed.
const SLOTS_MIN: u64 = 6;

/// Consecutive slots of one period.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Window {
    pub period: Period,
    pub first: u64,
    pub slots: u64,
}

impl Window {
    pub fn whole(period: Period) -> Window {
        Window { period, first: period.first_slot(), slots: SLOTS }
    }

    /// Returns the window for a range of Unix seconds, in the finest period that reaches back to its start.
    pub fn covering(seconds: Range<u64>) -> Window {
        let [.., longest] = PERIODS;
        let reaches = |period: &Period| seconds.start / period.slot_s >= period.first_slot();
        let period = PERIODS.into_iter().find(reaches).unwrap_or(longest);
        let oldest = period.first_slot();
        let first = (seconds.start / period.slot_s).clamp(oldest, oldest + SLOTS - SLOTS_MIN);
        let end = seconds.end.div_ceil(period.slot_s).clamp(first + SLOTS_MIN, oldest + SLOTS);
        Window { period, first, slots: end - first }
    }

    /// Parses the result of [`Window::part`].
    pub fn parse(text: &str) -> Option<Window> {
        let (from, until) = text.split_once('-')?;
        Some(Window::covering(from.parse().ok()?..until.parse().ok()?))
    }

    /// Returns a part of the window as a query parameter. 0 is its start, and 1 its end.
    pub fn part(self, from: f64, until: f64) -> String {
        let second = |position: f64| {
            ((self.first as f64 + self.slots as f64 * position) * self.period.slot_s as f64) as u64
        };
        format!("{}-{}", second(from), second(until))
    }

    pub fn can_zoom_in(self) -> bool {
        self.slots > SLOTS_MIN
    }

    /// Returns the position of a sample's slot in the window.
    pub fn position(self, sample: &HistorySample) -> Option<u64> {
        self.period.slot_of(sample).checked_sub(self.first).filter(|position| *position < self.slots)
    }

    /// Formats the start time of the slot at a position.
    pub fn label(self, position: u64) -> String {
        let format = match self.slots * self.period.slot_s {
            ..600 => "%H:%M:%S",
            600..=86_400 if self.period != PERIODS[3] => "%H:%M",
            _ => "%a %H:%M",
        };
        units::time((self.first + position) * self.period.slot_s, format)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zooming_chooses_the_finest_period_that_has_the_time() {
        let hours = Window::whole(PERIODS[1]);
        let zoomed = |from, until| Window::parse(&hours.part(from, until)).unwrap();
        assert!(zoomed(0.97, 1.0).period == PERIODS[0]);
        let middle = zoomed(0.4, 0.6);
        assert!(middle.period == PERIODS[1] && middle.first >= hours.first + 35 && middle.slots <= 20);
        assert!(zoomed(-1.0, 2.0).period == PERIODS[2]);
        for text in ["0-0", "18446744073709551615-1", "1-18446744073709551615"] {
            assert!((SLOTS_MIN..=SLOTS).contains(&Window::parse(text).unwrap().slots));
        }
    }
}
