//! The time zone that `SYSTEM` stands for, and its detection from the environment of a process.
//!
//! A cluster records one such zone. It is named in a way that means the same on every machine: by a name of
//! the built-in tz database, an offset, or a POSIX rule.

use std::fmt;
use std::path::Path;
use std::sync::LazyLock;

use chrono::{Offset, TimeZone as _};
use rutile_error::{Error, Result};

use super::zone::{Rules, TimeZone, offset_name};

/// The end of the range of TIMESTAMP, in Unix seconds.
const TIMESTAMP_END: i64 = 1 << 31;
/// 2020-01-01. The machine's tz database and the built-in one may differ in their predictions for later
/// years.
const SETTLED_END: i64 = 1_577_836_800;
/// The distance between the instants at which zones are compared. It visits every hour of the day.
const SAMPLE_STEP_SECONDS: usize = 25 * 3600;

static OF_PROCESS: LazyLock<SystemZone> = LazyLock::new(detect);

/// The meaning of `SYSTEM`. It prints as `system_time_zone` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemZone(pub(super) Rules);

impl SystemZone {
    pub const UTC: SystemZone = SystemZone(Rules::Fixed(0));

    /// Returns the zone of this process: the zone in the `TZ` environment variable, or otherwise the
    /// machine's zone. Statements must use the cluster's zone instead.
    #[must_use]
    pub fn of_process() -> SystemZone {
        OF_PROCESS.clone()
    }

    /// Parses an offset such as `+05:30`, a tz database name or a POSIX rule.
    ///
    /// # Errors
    ///
    /// Returns `UnknownTimeZone` for anything else.
    pub fn parse(name: &str) -> Result<SystemZone> {
        if ["UTC", "Etc/UTC"].iter().any(|utc| utc.eq_ignore_ascii_case(name)) {
            return Ok(SystemZone::UTC);
        }
        if let Ok(zone) = TimeZone::parse(name) {
            return Ok(SystemZone(zone.rules));
        }
        Rules::posix(name).map(SystemZone).ok_or_else(|| Error::UnknownTimeZone { zone: name.to_owned() })
    }

    /// Returns whether two zones give TIMESTAMP values the same local times, as `GMT` and `UTC` do. They are
    /// compared about once a day.
    #[must_use]
    pub fn agrees_with(&self, other: &SystemZone) -> bool {
        self == other || samples(TIMESTAMP_END).all(|time| self.0.offset_at(time) == other.0.offset_at(time))
    }
}

impl fmt::Display for SystemZone {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Rules::Fixed(0) => formatter.write_str("UTC"),
            Rules::Fixed(seconds) => formatter.write_str(&offset_name(*seconds)),
            Rules::Named(zone) | Rules::Posix(zone) => formatter.write_str(&zone.text),
        }
    }
}

fn samples(end: i64) -> impl Iterator<Item = i64> {
    (0..end).step_by(SAMPLE_STEP_SECONDS)
}

/// Names the local time of this process. No name is believed unless it has the right offsets: `TZ` may be
/// invalid, and a container often has the host's zone mounted over the file that `/etc/localtime` links to.
fn detect() -> SystemZone {
    let variable = std::env::var("TZ").unwrap_or_else(|_| "/etc/localtime".to_owned());
    let variable = variable.trim().trim_start_matches(':');
    let target = Path::new(variable).canonicalize().unwrap_or_default();
    let machine = iana_time_zone::get_timezone().unwrap_or_default();
    let local_offset = |time| {
        let utc = chrono::DateTime::from_timestamp(time, 0).unwrap_or_default().naive_utc();
        chrono::Local.offset_from_utc_datetime(&utc).fix().local_minus_utc()
    };
    identify(&[variable, &target.to_string_lossy(), &machine], local_offset)
}

/// Returns the zone whose offsets are closest to `offset_at`. A zone that `hints` name need only be as close
/// as any other in the settled years. A hint may be a path that ends with a name.
fn identify(hints: &[&str], offset_at: impl Fn(i64) -> i32) -> SystemZone {
    let offsets: Vec<(i64, i32)> = samples(TIMESTAMP_END).map(|time| (time, offset_at(time))).collect();
    let (settled, later) = offsets.split_at(offsets.partition_point(|(time, _)| *time < SETTLED_END));
    let suffixes = hints.iter().flat_map(|hint| {
        std::iter::once(*hint).chain(hint.match_indices('/').map(move |(at, _)| &hint[at + 1..]))
    });
    let hinted: Vec<SystemZone> = suffixes.filter_map(|name| SystemZone::parse(name).ok()).collect();
    let is_exact =
        |zone: &&SystemZone| settled.iter().all(|(time, offset)| zone.0.offset_at(*time) == *offset);
    if let Some(zone) = hinted.iter().find(is_exact) {
        return zone.clone();
    }
    let known = TimeZone::names().flat_map(TimeZone::parse).map(|zone| SystemZone(zone.rules));
    let candidates = closest(hinted.iter().cloned().chain([SystemZone::UTC]).chain(known), settled);
    if let Some(zone) = candidates.iter().find(|zone| hinted.contains(zone)) {
        return zone.clone();
    }
    // Some zones have split off from others since, such as America/Coyhaique from America/Santiago.
    closest(candidates.into_iter(), later).into_iter().next().unwrap_or(SystemZone::UTC)
}

/// Returns the zones that differ from the fewest of `offsets`, which are pairs of a Unix time and the offset
/// at that time.
fn closest(zones: impl Iterator<Item = SystemZone>, offsets: &[(i64, i32)]) -> Vec<SystemZone> {
    let mut closest = Vec::new();
    let mut fewest_differences = offsets.len();
    for zone in zones {
        let differences = offsets.iter().filter(|(time, offset)| zone.0.offset_at(*time) != *offset);
        let count = differences.take(fewest_differences + 1).count();
        if count < fewest_differences {
            closest.clear();
            fewest_differences = count;
        }
        if count == fewest_differences {
            closest.push(zone);
        }
    }
    closest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Time;

    fn zone(name: &str) -> SystemZone {
        SystemZone::parse(name).unwrap()
    }

    #[test]
    fn name_is_canonical_and_parses_again() {
        for (name, shown) in [
            ("etc/utc", "UTC"),
            ("UTC0", "UTC"),
            ("europe/berlin", "Europe/Berlin"),
            ("JST-9", "+09:00"),
            ("<-0330>3:30", "-03:30"),
            ("LMT-0:53:28", "LMT-0:53:28"),
            ("CET-1CEST,M3.5.0,M10.5.0/3", "CET-1CEST,M3.5.0,M10.5.0/3"),
        ] {
            assert_eq!(zone(name).to_string(), shown);
            assert_eq!(zone(shown), zone(name));
        }
        for name in ["", "SYSTEM", "é1", "AB1", "ABC", "ABC24", "ABC1DEF", "ABC1,J1,J2", "ABC1DEF,M3.6.0,J1"]
        {
            assert!(SystemZone::parse(name).is_err(), "{name}");
        }
    }

    #[test]
    fn posix_rule_converts_like_its_zone() {
        for (rule, name) in [
            ("CET-1CEST,M3.5.0,M10.5.0/3", "Europe/Berlin"),
            ("EST5EDT,M3.2.0,M11.1.0", "America/New_York"),
            ("<+1030>-10:30<+11>-11,M10.1.0,M4.1.0", "Australia/Lord_Howe"),
        ] {
            let [by_rule, by_name] = [rule, name].map(|text| TimeZone::system(&zone(text)));
            for half_hour in 0..2 * 366 * 48 {
                let time = Time::date(2019, 1, 1).add_micros(half_hour * 1_800_000_000).unwrap();
                assert_eq!(by_rule.utc_to_local(time), by_name.utc_to_local(time), "{rule} {time:?}");
                assert_eq!(by_rule.local_to_utc(time), by_name.local_to_utc(time), "{rule} {time:?}");
            }
        }
        // Day 59 is February 29 in a leap year, but J60 is always March 1.
        let leap_day = TimeZone::utc().to_unix_micros(Time::datetime(2020, 2, 29, 12, 0, 0, 0)) / 1_000_000;
        assert_eq!(zone("AAA0BBB,59,300").0.offset_at(leap_day), 3600);
        assert_eq!(zone("AAA0BBB,J60,300").0.offset_at(leap_day), 0);
    }

    #[test]
    fn zone_without_a_hint_is_told_from_those_that_split_off_recently() {
        for name in ["America/Santiago", "America/Coyhaique", "America/Ojinaga", "America/Ciudad_Juarez"] {
            let actual = zone(name);
            assert!(identify(&[], |time| actual.0.offset_at(time)).agrees_with(&actual), "{name}");
        }
    }

    #[test]
    fn hint_counts_only_if_it_has_the_right_offsets() {
        let tokyo = zone("Asia/Tokyo");
        let berlin = zone("Europe/Berlin");
        let found = |hint, actual: &SystemZone| identify(&[hint], |time| actual.0.offset_at(time));
        assert_eq!(found("/usr/share/zoneinfo/posix/Europe/Berlin", &berlin), berlin);
        assert_eq!(found("Japan", &tokyo).to_string(), "Japan");
        assert_eq!(found("Europe/Berlin", &SystemZone::UTC), SystemZone::UTC);
        assert!(found("Etc/UTC", &berlin).agrees_with(&berlin));
        assert!(!berlin.agrees_with(&zone("+01:00")));
    }
}
