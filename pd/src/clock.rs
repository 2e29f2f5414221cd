//! The decisions that derive [cluster time](rutile_base::clock) from readings of several system clocks, the
//! *votes*.
//!
//! Three votes give their median. Two that disagree allow any time between them, so a running clock just
//! continues. With one wrong clock among two or more, the result therefore lies within the range of the right
//! ones.

use std::time::Instant;

use rutile_base::clock::{Reading, STEP_US_MIN};
use rutile_proto::pdpb::ClockHistory;

/// Distance from the end of the timestamp window to the clock beyond which the timestamps are in the future.
/// Leaders that crash in quick succession leave a smaller one.
const AHEAD_MS_MAX: u64 = 60_000;
/// Time without a leader that is recorded as a step, because a start with wrong clocks looks the same.
const OUTAGE_MS_MAX: u64 = 3_600_000;

/// Returns the range of times that a majority of the votes allows at `now`. There must be a vote.
fn agreed(votes: &[Reading], now: Instant) -> (i64, i64) {
    let (mut lows, mut highs): (Vec<i64>, Vec<i64>) = votes.iter().map(|vote| vote.bounds(now)).unzip();
    lows.sort_unstable();
    highs.sort_unstable();
    // The two majorities have a vote in common, so the range is not empty.
    let majority = votes.len() / 2 + 1;
    (lows[votes.len() - majority], highs[majority - 1])
}

/// Returns whether the votes determine the time to within a slew.
pub(crate) fn is_decided(votes: &[Reading], now: Instant) -> bool {
    let (low, high) = agreed(votes, now);
    high - low < STEP_US_MIN
}

/// Returns the correction that the votes require of a clock, which was read after them.
pub(crate) fn error_us(votes: &[Reading], clock: &Reading) -> i64 {
    let (low, high) = agreed(votes, clock.received);
    clock.unix_us.clamp(low, high) - clock.unix_us
}

/// Returns the time at which a new leader starts. `own` is its system clock, read last, and `floor` is a time
/// that the cluster is known to have reached.
///
/// If the votes leave a choice, it takes the earliest clock that is not in the known past. So a clock that is
/// ahead loses as the later one, and a clock that is behind loses against the floor.
pub(crate) fn start_time(votes: &[Reading], own: &Reading, floor: &Reading) -> Reading {
    let now = own.received;
    let (floor_us, _) = floor.bounds(now);
    let times = votes.iter().map(|vote| vote.bounds(now).1).chain([own.unix_us]);
    let earliest_us = times.filter(|us| *us >= floor_us - STEP_US_MIN).min().unwrap_or(floor_us);
    let (low, high) = agreed(votes, now);
    Reading::at(now, earliest_us.max(floor_us).clamp(low, high))
}

/// Updates the history for a leader that starts at the cluster time `wall_ms`. Its predecessor's timestamp
/// window, of the length `window_ms`, ends at `old_end_ms` and was written at the cluster time `saved_ms`. An
/// ordinary failover adds no period.
pub(crate) fn take_over(
    history: &mut ClockHistory,
    old_end_ms: u64,
    saved_ms: u64,
    wall_ms: u64,
    window_ms: u64,
) {
    if old_end_ms == 0 {
        return;
    }
    let now_ms = wall_ms + history.current().lead_ms;
    let went_back =
        wall_ms + STEP_US_MIN as u64 / 1000 < saved_ms || old_end_ms > now_ms + window_ms + AHEAD_MS_MAX;
    if went_back || now_ms > old_end_ms + OUTAGE_MS_MAX {
        history.step(old_end_ms, wall_ms);
    } else {
        history.skipped_ms += now_ms.saturating_sub(old_end_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: i64 = 1_000_000;
    const DAY_US: i64 = 86_400 * SECOND_US;
    const NOW_US: i64 = 20_000 * DAY_US;

    /// Returns readings of clocks that have these errors.
    fn votes(at: Instant, errors_us: &[i64]) -> Vec<Reading> {
        errors_us.iter().map(|error_us| Reading::at(at, NOW_US + error_us)).collect()
    }

    #[test]
    fn one_wrong_clock_moves_neither_a_running_leader_nor_a_new_one() {
        let at = Instant::now();
        let right = Reading::at(at, NOW_US);
        let floor = Reading::at(at, NOW_US - 2 * SECOND_US);
        for count in 2..=5 {
            for wrong_us in [-365 * DAY_US, -10 * SECOND_US, 10 * SECOND_US, 365 * DAY_US] {
                let mut errors_us = vec![0; count];
                errors_us[0] = wrong_us;
                let votes = votes(at, &errors_us);
                assert_eq!(error_us(&votes, &right), 0, "{errors_us:?}");
                assert_eq!(is_decided(&votes, at), count > 2, "{errors_us:?}");
                for own in &votes {
                    let start = start_time(&votes, own, &floor);
                    assert!((start.unix_us - NOW_US).abs() <= 1, "{errors_us:?}");
                }
            }
        }
    }

    #[test]
    fn majority_is_followed_at_any_distance() {
        let at = Instant::now();
        let old = Reading::at(at, NOW_US);
        for step_us in [-30 * DAY_US, 30 * DAY_US] {
            for errors_us in [vec![step_us], vec![step_us, step_us], vec![step_us, 0, step_us]] {
                let votes = votes(at, &errors_us);
                assert!((error_us(&votes, &old) - step_us).abs() <= 1, "{errors_us:?}");
                let start = start_time(&votes, &votes[0], &old);
                assert!((start.unix_us - NOW_US - step_us).abs() <= 1, "{errors_us:?}");
            }
        }
    }

    #[test]
    fn only_an_unusual_takeover_adds_a_period() {
        const NOW_MS: u64 = 1_000_000_000;
        // The end of the old window and the time of its write; the periods, the lead and the skipped time.
        for (old_end_ms, saved_ms, expected) in [
            (0, 0, [0, 0, 0]),
            (NOW_MS + 2000, NOW_MS - 1000, [0, 0, 0]),
            (NOW_MS + 15_000, NOW_MS - 1000, [0, 0, 0]),
            (NOW_MS - 7000, NOW_MS - 10_000, [0, 0, 7000]),
            (NOW_MS - 90_000_000, NOW_MS - 90_003_000, [2, 0, 90_000_000]),
            (NOW_MS + 13_000, NOW_MS + 10_000, [2, 13_000, 0]),
            (NOW_MS + 90_000_000, 0, [2, 90_000_000, 0]),
        ] {
            let mut history = ClockHistory::default();
            take_over(&mut history, old_end_ms, saved_ms, NOW_MS, 3000);
            let found = [history.periods.len() as u64, history.current().lead_ms, history.skipped_ms];
            assert_eq!(found, expected, "{old_end_ms}");
        }
    }
}
