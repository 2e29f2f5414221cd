//! Time zones (`SYSTEM`, offsets such as `+05:30`, and tz database names) and conversion between UTC and
//! local time.

use std::sync::Arc;

use chrono::{Offset, TimeZone as _};
use rutile_error::{Error, Result};

use super::Time;
use super::posix_rule::PosixRule;
use super::system_zone::SystemZone;

/// Day number of 1970-01-01.
const EPOCH_DAY: i64 = 719_528;
/// Largest Unix time supported by UNIX_TIMESTAMP and FROM_UNIXTIME: 3001-01-18 23:59:59 UTC.
pub const UNIX_SECONDS_MAX: i64 = 32_536_771_199;

const SYSTEM: &str = "SYSTEM";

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
    Named(chrono_tz::Tz),
    /// Only `SYSTEM` can have such rules.
    Posix(Arc<PosixRule>),
}

impl Rules {
    /// Returns the UTC offset in seconds at a Unix time.
    pub(super) fn offset_at(&self, unix_seconds: i64) -> i32 {
        match self {
            Rules::Fixed(seconds) => *seconds,
            Rules::Named(tz) => {
                let utc = chrono::DateTime::from_timestamp(unix_seconds, 0).unwrap_or_default().naive_utc();
                tz.offset_from_utc_datetime(&utc).fix().local_minus_utc()
            }
            Rules::Posix(rule) => rule.offset_at(unix_seconds),
        }
    }

    /// Returns the UTC offset at the first occurrence of a local time, or `None` if the time is skipped. The
    /// first occurrence is the one with the larger offset.
    fn offset_of_local(&self, local_seconds: i64) -> Option<i32> {
        match self {
            Rules::Fixed(seconds) => Some(*seconds),
            Rules::Named(tz) => {
                let local =
                    chrono::DateTime::from_timestamp(local_seconds, 0).unwrap_or_default().naive_utc();
                let seconds = |offset: chrono_tz::TzOffset| offset.fix().local_minus_utc();
                match tz.offset_from_local_datetime(&local) {
                    chrono::LocalResult::Single(offset) => Some(seconds(offset)),
                    chrono::LocalResult::Ambiguous(a, b) => Some(seconds(a).max(seconds(b))),
                    chrono::LocalResult::None => None,
                }
            }
            Rules::Posix(rule) => {
                let nearby =
                    [local_seconds - 86_400, local_seconds + 86_400].map(|time| rule.offset_at(time));
                let applies = |offset: &i32| rule.offset_at(local_seconds - i64::from(*offset)) == *offset;
                nearby.into_iter().filter(applies).max()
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
        let tz = chrono_tz::TZ_VARIANTS
            .iter()
            .find(|tz| tz.name().eq_ignore_ascii_case(name))
            .ok_or_else(unknown)?;
        Ok(TimeZone { name: tz.name().to_string(), rules: Rules::Named(*tz) })
    }

    /// Returns the names in the tz database.
    pub fn names() -> impl Iterator<Item = &'static str> {
        chrono_tz::TZ_VARIANTS.iter().map(|tz| tz.name())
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
            Rules::Named(tz) => tz.name().to_owned(),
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
