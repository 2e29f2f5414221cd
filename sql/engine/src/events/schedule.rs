//! The times at which an event is due.

use rutile_schema::model::event::Schedule;
use rutile_types::TimeZone;
use rutile_types::time::interval::Interval;
use rutile_types::time::zone::UNIX_SECONDS_MAX;

/// Returns the last scheduled time that is not after `now_s` and the first one that is, in Unix seconds.
///
/// Intervals are added to the local time of STARTS, so an event keeps its time of day when the offset of
/// `zone` changes, and its day of the month after a shorter month.
pub(super) fn runs_around(schedule: &Schedule, zone: &TimeZone, now_s: i64) -> (Option<i64>, Option<i64>) {
    let (months, seconds, starts_s, ends_s) = match *schedule {
        Schedule::At { time_s } if time_s <= now_s => return (Some(time_s), None),
        Schedule::At { time_s } => return (None, Some(time_s)),
        Schedule::Every { months, seconds, starts_s, ends_s, .. } => (months, seconds, starts_s, ends_s),
    };
    // An interval that divides an hour continues through an hour that occurs twice.
    let utc = TimeZone::utc();
    let zone = if 3600_u64.checked_rem(seconds) == Some(0) { &utc } else { zone };
    let time_of = |run: i64| {
        let offset_s = i64::try_from(seconds).ok()?.checked_mul(run).filter(|s| *s <= UNIX_SECONDS_MAX)?;
        let interval = Interval {
            months: i64::from(months).checked_mul(run)?,
            micros: i128::from(offset_s) * 1_000_000,
        };
        let local = interval.add_to(zone.from_unix_micros(starts_s * 1_000_000)?)?;
        let time_s = (zone.to_unix_micros(local) / 1_000_000).max(starts_s);
        (time_s <= ends_s.unwrap_or(UNIX_SECONDS_MAX)).then_some(time_s)
    };
    // Binary search for the number of runs until now.
    let mut count = 0;
    let mut limit = UNIX_SECONDS_MAX;
    while count < limit {
        let middle = (count + limit) / 2;
        if time_of(middle).is_some_and(|time_s| time_s <= now_s) {
            count = middle + 1;
        } else {
            limit = middle;
        }
    }
    (if count > 0 { time_of(count - 1) } else { None }, time_of(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;

    fn utc(text: &str) -> i64 {
        chrono::NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M").unwrap().and_utc().timestamp()
    }

    fn every(months: u32, seconds: u64, starts: &str, ends: Option<&str>) -> Schedule {
        let value = String::new();
        let unit = String::new();
        Schedule::Every { value, unit, months, seconds, starts_s: utc(starts), ends_s: ends.map(utc) }
    }

    /// Checks that the schedule starts with these runs, given in UTC. Returns the run that follows them.
    fn check(schedule: &Schedule, zone: &str, runs: &[&str]) -> Option<i64> {
        let zone = TimeZone::parse(zone).unwrap();
        let mut previous = None;
        for run in runs.iter().map(|run| utc(run)) {
            assert_eq!(runs_around(schedule, &zone, run - 1), (previous, Some(run)));
            assert_eq!(runs_around(schedule, &zone, run).0, Some(run));
            previous = Some(run);
        }
        runs_around(schedule, &zone, previous.unwrap()).1
    }

    #[test]
    fn one_time_event_runs_once() {
        let schedule = Schedule::At { time_s: utc("2024-01-01 00:00") };
        assert_eq!(check(&schedule, "+00:00", &["2024-01-01 00:00"]), None);
    }

    #[test]
    fn monthly_event_returns_to_its_day_after_a_short_month() {
        let runs = ["2024-01-31 09:00", "2024-02-29 09:00", "2024-03-31 09:00", "2024-04-30 09:00"];
        check(&every(1, 0, runs[0], None), "+00:00", &runs);
    }

    #[test]
    fn daily_event_in_a_skipped_hour_runs_at_its_end() {
        let runs = ["2024-03-30 01:30", "2024-03-31 01:00", "2024-04-01 00:30"];
        check(&every(0, 24 * HOUR, runs[0], None), "Europe/Berlin", &runs);
    }

    #[test]
    fn daily_event_in_a_repeated_hour_runs_once() {
        let runs = ["2024-10-26 00:30", "2024-10-27 00:30", "2024-10-28 01:30"];
        check(&every(0, 24 * HOUR, runs[0], None), "Europe/Berlin", &runs);
    }

    #[test]
    fn hourly_event_continues_through_a_repeated_hour() {
        let runs = ["2024-10-26 23:30", "2024-10-27 00:30", "2024-10-27 01:30", "2024-10-27 02:30"];
        check(&every(0, HOUR, runs[0], None), "Europe/Berlin", &runs);
    }

    #[test]
    fn ends_is_inclusive() {
        let runs = ["2024-01-01 00:00", "2024-01-01 01:00"];
        for ends in ["2024-01-01 01:00", "2024-01-01 01:59"] {
            assert_eq!(check(&every(0, HOUR, runs[0], Some(ends)), "+00:00", &runs), None);
        }
    }

    #[test]
    fn huge_interval_runs_once() {
        let runs = ["2024-01-01 00:00"];
        for (months, seconds) in [(u32::MAX, 0), (0, 1_000_000_000 * 24 * HOUR)] {
            assert_eq!(check(&every(months, seconds, runs[0], None), "+00:00", &runs), None);
        }
    }
}
