//! Time zones (`SYSTEM`, offsets such as `+05:30`, and tz database names) and conversion between UTC and
//! local time.
//!
//! The tz database is the one that `jiff` compiles into the executable, never the machine's.

use std::sync::{Arc, LazyLock};

use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, Offset, TimeZoneDatabase};
use rutile_error::{Error, Result};

use super::Time;
use super::system_zone::SystemZone;

/// Day number of 1970-01-01.
const EPOCH_DAY: i64 = 719_528;
/// Largest Unix time supported by UNIX_TIMESTAMP and FROM_UNIXTIME: 3001-01-18 23:59:59 UTC.
pub const UNIX_SECONDS_MAX: i64 = 32_536_771_199;

const SYSTEM: &str = "SYSTEM";

/// The sorted names of the tz database, without its placeholder for a zone that has not been configured.
static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut names: Vec<String> =
        TimeZoneDatabase::bundled().available().map(|name| name.to_string()).collect();
    names.retain(|name| name != "Factory");
    names.sort();
    names
});

/// A time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeZone {
    name: String,
    pub(super) rules: Rules,
}

/// The source of a zone's offsets. None depends on the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Rules {
    /// Seconds east of UTC.
    Fixed(i32),
    /// A zone of the tz database.
    Named(Arc<ParsedZone>),
    /// A rule in the format of the `TZ` environment variable (POSIX.1, section 8.3), such as
    /// `CET-1CEST,M3.5.0,M10.5.0/3`. Only `SYSTEM` can have such rules.
    Posix(Arc<ParsedZone>),
}

/// A name or a POSIX rule, and the offsets that it stands for. It is shared, because every statement's context
/// holds two zones.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParsedZone {
    pub(super) text: String,
    offsets: jiff::tz::TimeZone,
}

/// Returns the instant of a Unix time. The last day of 9999 is out of range, and gets the offset of the day before.
fn instant(unix_seconds: i64) -> Timestamp {
    Timestamp::from_second(unix_seconds).unwrap_or(if unix_seconds < 0 {
        Timestamp::MIN
    } else {
        Timestamp::MAX
    })
}

impl Rules {
    /// Parses a POSIX rule. Its offsets must be less than a day, and a rule with daylight saving time must say
    /// when daylight saving time starts and ends.
    pub(super) fn posix(text: &str) -> Option<Rules> {
        let zone = jiff::tz::TimeZone::posix(text).ok()?;
        let first = zone.to_offset(Timestamp::UNIX_EPOCH).seconds();
        let second = zone.following(Timestamp::UNIX_EPOCH).next().map(|change| change.offset().seconds());
        if second.into_iter().chain([first]).any(|offset| offset.abs() >= 86_400) {
            return None;
        }
        if second.is_none()
            && first % 60 == 0
            && let Ok(fixed) = TimeZone::parse(&offset_name(first))
        {
            return Some(fixed.rules);
        }
        Some(Rules::Posix(Arc::new(ParsedZone { text: text.to_owned(), offsets: zone })))
    }

    /// Returns the UTC offset in seconds at a Unix time.
    pub(super) fn offset_at(&self, unix_seconds: i64) -> i32 {
        match self {
            Rules::Fixed(seconds) => *seconds,
            Rules::Named(zone) | Rules::Posix(zone) => {
                zone.offsets.to_offset(instant(unix_seconds)).seconds()
            }
        }
    }

    /// Returns the UTC offset at the first occurrence of a local time, or `None` if the time is skipped.
    fn offset_of_local(&self, local_seconds: i64) -> Option<i32> {
        match self {
            Rules::Fixed(seconds) => Some(*seconds),
            Rules::Named(zone) | Rules::Posix(zone) => {
                let local = Offset::UTC.to_datetime(instant(local_seconds));
                match zone.offsets.to_ambiguous_timestamp(local).offset() {
                    AmbiguousOffset::Unambiguous { offset } => Some(offset.seconds()),
                    AmbiguousOffset::Fold { before, .. } => Some(before.seconds()),
                    AmbiguousOffset::Gap { .. } => None,
                }
            }
        }
    }

    /// Returns the Unix time of the transition that skips a local time.
    fn end_of_gap(&self, local_seconds: i64) -> i64 {
        let after_gap = local_seconds - i64::from(self.offset_at(local_seconds - 86_400));
        let mut low = after_gap - 86_400;
        let mut high = after_gap + 1;
        let old = self.offset_at(low);
        while low + 1 < high {
            let middle = low + (high - low) / 2;
            if self.offset_at(middle) == old { low = middle } else { high = middle }
        }
        high
    }
}

/// Formats an offset of whole minutes as `+05:30`.
pub(super) fn offset_name(seconds: i32) -> String {
    let sign = if seconds < 0 { '-' } else { '+' };
    let minutes = seconds.abs() / 60;
    format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60)
}

impl TimeZone {
    /// UTC, named '+00:00'.
    #[must_use]
    pub fn utc() -> TimeZone {
        TimeZone { name: "+00:00".into(), rules: Rules::Fixed(0) }
    }

    /// Returns the zone named `SYSTEM`.
    #[must_use]
    pub fn system(system: &SystemZone) -> TimeZone {
        TimeZone { name: SYSTEM.into(), rules: system.0.clone() }
    }

    /// Like [`TimeZone::parse`], but also accepts `SYSTEM`.
    ///
    /// # Errors
    ///
    /// Returns `UnknownTimeZone` for anything else.
    pub fn resolve(name: &str, system: &SystemZone) -> Result<TimeZone> {
        if name.eq_ignore_ascii_case(SYSTEM) { Ok(TimeZone::system(system)) } else { TimeZone::parse(name) }
    }

    /// Parses an offset from `-13:59` to `+14:00`, or a tz database name.
    ///
    /// # Errors
    ///
    /// Returns `UnknownTimeZone` for anything else.
    pub fn parse(name: &str) -> Result<TimeZone> {
        let unknown = || Error::UnknownTimeZone { zone: name.to_string() };
        if let Some(sign) = name.chars().next().filter(|c| matches!(c, '+' | '-')) {
            let (hours, minutes) = name[1..].split_once(':').ok_or_else(unknown)?;
            let number = |text: &str| match text.len() {
                1 | 2 if text.bytes().all(|b| b.is_ascii_digit()) => text.parse::<i32>().ok(),
                _ => None,
            };
            let hours = number(hours).ok_or_else(unknown)?;
            let minutes = number(minutes).ok_or_else(unknown)?;
            let seconds = (hours * 60 + minutes) * 60 * if sign == '-' { -1 } else { 1 };
            if minutes > 59 || !(-(14 * 3600 - 60)..=14 * 3600).contains(&seconds) {
                return Err(unknown());
            }
            let name = format!("{sign}{hours:02}:{minutes:02}");
            return Ok(TimeZone { name, rules: Rules::Fixed(seconds) });
        }
        let name = TimeZone::names().find(|known| known.eq_ignore_ascii_case(name)).ok_or_else(unknown)?;
        let offsets = TimeZoneDatabase::bundled().get(name).map_err(|_| unknown())?;
        let rules = Rules::Named(Arc::new(ParsedZone { text: name.to_owned(), offsets }));
        Ok(TimeZone { name: name.to_owned(), rules })
    }

    /// Returns the names in the tz database.
    pub fn names() -> impl Iterator<Item = &'static str> {
        NAMES.iter().map(String::as_str)
    }

    /// Returns the name shown by `@@time_zone`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name under which the zone is sent to a store or recorded in a job.
    ///
    /// Release 0.5 reads `SYSTEM` as the zone of its own process, so `SYSTEM` is replaced by the zone that it
    /// stands for, such as `Europe/Berlin`. A POSIX rule is still sent as `SYSTEM`, because release 0.5
    /// cannot parse such a rule.
    #[must_use]
    pub fn portable_name(&self) -> String {
        match &self.rules {
            Rules::Fixed(seconds) => offset_name(*seconds),
            Rules::Named(zone) => zone.text.clone(),
            Rules::Posix(_) => SYSTEM.to_owned(),
        }
    }

    /// Returns true for the fixed offset '+00:00'.
    #[inline]
    #[must_use]
    pub fn is_utc(&self) -> bool {
        matches!(self.rules, Rules::Fixed(0))
    }

    /// Returns the UTC offset in seconds at a Unix time.
    #[must_use]
    pub fn offset_at(&self, unix_seconds: i64) -> i32 {
        self.rules.offset_at(unix_seconds)
    }

    /// Converts microseconds since the Unix epoch to local time. Returns `None` if out of range.
    #[must_use]
    pub fn from_unix_micros(&self, micros: i64) -> Option<Time> {
        let offset = i64::from(self.offset_at(micros.div_euclid(1_000_000)));
        Time::from_micros(micros.checked_add((EPOCH_DAY * 86_400 + offset) * 1_000_000)?)
    }

    /// Converts a local time to microseconds since the Unix epoch. As in MySQL, a time in a DST gap maps to
    /// the end of the gap, and an ambiguous time maps to the earlier instant.
    #[must_use]
    pub fn to_unix_micros(&self, time: Time) -> i64 {
        let local_micros = time.to_micros() - EPOCH_DAY * 86_400_000_000;
        let local_seconds = local_micros.div_euclid(1_000_000);
        match self.rules.offset_of_local(local_seconds) {
            Some(offset) => local_micros - i64::from(offset) * 1_000_000,
            None => self.rules.end_of_gap(local_seconds) * 1_000_000,
        }
    }

    /// Converts UTC to local time. Dates with zero parts are unchanged.
    #[must_use]
    pub fn utc_to_local(&self, utc: Time) -> Time {
        if utc.has_zero_in_date() || self.is_utc() {
            return utc;
        }
        let micros = utc.to_micros();
        match self.offset_at(micros.div_euclid(1_000_000) - EPOCH_DAY * 86_400) {
            0 => utc,
            offset => Time::from_micros(micros + i64::from(offset) * 1_000_000).unwrap_or(utc),
        }
    }

    /// Converts local time to UTC. Dates with zero parts are unchanged.
    #[must_use]
    pub fn local_to_utc(&self, local: Time) -> Time {
        if local.has_zero_in_date() || self.is_utc() {
            return local;
        }
        Time::from_micros(self.to_unix_micros(local) + EPOCH_DAY * 86_400_000_000).unwrap_or(local)
    }

    /// Like [`TimeZone::local_to_utc`], but a time that occurs twice maps to the later instant.
    #[must_use]
    pub fn local_to_latest_utc(&self, local: Time) -> Time {
        let earliest = self.local_to_utc(local);
        // If the time occurs again, it does so with the offset that is in effect a day later.
        let offset = self.offset_at(earliest.to_micros().div_euclid(1_000_000) - (EPOCH_DAY - 1) * 86_400);
        let again = local.add_micros(-i64::from(offset) * 1_000_000);
        again.filter(|utc| self.utc_to_local(*utc) == local).unwrap_or(earliest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_zone_converts_the_ends_of_the_calendar() {
        for name in TimeZone::names() {
            let zone = TimeZone::parse(&name.to_lowercase()).unwrap();
            assert_eq!(zone.name(), name);
            for time in
                [Time::date(1, 1, 3), Time::date(1970, 1, 3), Time::datetime(9999, 12, 31, 9, 0, 0, 0)]
            {
                assert_eq!(zone.utc_to_local(zone.local_to_utc(time)), time, "{name}");
            }
        }
        assert!(TimeZone::parse("Factory").is_err());
        assert!(TimeZone::parse("Etc/Unknown").is_err());
    }

    /// These zones changed their rules in 2026.
    #[test]
    fn rules_are_recent() {
        let winter = TimeZone::utc().to_unix_micros(Time::date(2027, 1, 1)) / 1_000_000;
        for (name, hours) in [("America/Vancouver", -7), ("America/Edmonton", -6), ("Africa/Casablanca", 0)] {
            assert_eq!(TimeZone::parse(name).unwrap().offset_at(winter), hours * 3600, "{name}");
        }
    }
}
