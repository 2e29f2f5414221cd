//! Time zones (`SYSTEM`, offsets such as `+05:30`, and tz database names) and conversion between UTC and
//! local time.

use std::sync::OnceLock;

use chrono::{NaiveDateTime, Offset, TimeZone as _};

use super::Time;
use crate::error::{Error, Result};

/// Day number of 1970-01-01.
const EPOCH_DAY: i64 = 719_528;
/// Largest Unix time supported by UNIX_TIMESTAMP and FROM_UNIXTIME: 3001-01-18 23:59:59 UTC.
pub const UNIX_SECONDS_MAX: i64 = 32_536_771_199;

/// A time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeZone {
    name: String,
    kind: ZoneKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ZoneKind {
    /// Seconds east of UTC.
    Fixed(i32),
    Named(chrono_tz::Tz),
    System,
}

/// Returns the tz database name of the operating system's time zone, if it is recognized.
fn system_zone_name() -> Option<String> {
    static NAME: OnceLock<Option<String>> = OnceLock::new();
    let find = || {
        let name = iana_time_zone::get_timezone().ok()?;
        TimeZone::parse(&name).ok().map(|zone| zone.name)
    };
    NAME.get_or_init(find).clone()
}

impl TimeZone {
    /// UTC, named '+00:00'.
    #[must_use]
    pub fn utc() -> TimeZone {
        TimeZone { name: "+00:00".into(), kind: ZoneKind::Fixed(0) }
    }

    /// Returns the operating system's time zone.
    #[must_use]
    pub fn system() -> TimeZone {
        TimeZone { name: "SYSTEM".into(), kind: ZoneKind::System }
    }

    /// Parses `SYSTEM`, an offset from `-13:59` to `+14:00`, or a tz database name.
    ///
    /// # Errors
    ///
    /// Returns `UnknownTimeZone` for anything else.
    pub fn parse(name: &str) -> Result<TimeZone> {
        let unknown = || Error::UnknownTimeZone { zone: name.to_string() };
        if name.eq_ignore_ascii_case("SYSTEM") {
            return Ok(TimeZone::system());
        }
        if let Some(sign) = name.chars().next().filter(|c| matches!(c, '+' | '-')) {
            let (hours, minutes) = name[1..].split_once(':').ok_or_else(unknown)?;
            let number = |text: &str| match text.len() {
                1 | 2 if text.bytes().all(|b| b.is_ascii_digit()) => text.parse::<i32>().ok(),
                _ => None,
            };
            let (hours, minutes) = (number(hours).ok_or_else(unknown)?, number(minutes).ok_or_else(unknown)?);
            let seconds = (hours * 60 + minutes) * 60 * if sign == '-' { -1 } else { 1 };
            if minutes > 59 || !(-(14 * 3600 - 60)..=14 * 3600).contains(&seconds) {
                return Err(unknown());
            }
            let name = format!("{sign}{hours:02}:{minutes:02}");
            return Ok(TimeZone { name, kind: ZoneKind::Fixed(seconds) });
        }
        let tz = chrono_tz::TZ_VARIANTS
            .iter()
            .find(|tz| tz.name().eq_ignore_ascii_case(name))
            .ok_or_else(unknown)?;
        Ok(TimeZone { name: tz.name().to_string(), kind: ZoneKind::Named(*tz) })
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

    /// Returns a name that denotes the same zone on another machine. `SYSTEM` is resolved to its tz database
    /// name.
    #[must_use]
    pub fn portable_name(&self) -> String {
        match &self.kind {
            ZoneKind::System => system_zone_name().unwrap_or_else(|| self.name.clone()),
            _ => self.name.clone(),
        }
    }

    /// Returns true for the offset '+00:00'.
    #[must_use]
    pub fn is_utc(&self) -> bool {
        matches!(self.kind, ZoneKind::Fixed(0))
    }

    /// Returns the UTC offset in seconds at a Unix time.
    #[must_use]
    pub fn offset_at(&self, unix_seconds: i64) -> i32 {
        let utc = || chrono::DateTime::from_timestamp(unix_seconds, 0).unwrap_or_default().naive_utc();
        match &self.kind {
            ZoneKind::Fixed(seconds) => *seconds,
            ZoneKind::Named(tz) => tz.offset_from_utc_datetime(&utc()).fix().local_minus_utc(),
            ZoneKind::System => chrono::Local.offset_from_utc_datetime(&utc()).fix().local_minus_utc(),
        }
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
        match &self.kind {
            ZoneKind::Fixed(seconds) => local_micros - i64::from(*seconds) * 1_000_000,
            ZoneKind::Named(tz) => local_to_utc(tz, local_micros),
            ZoneKind::System => local_to_utc(&chrono::Local, local_micros),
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

fn local_to_utc<Z: chrono::TimeZone>(zone: &Z, local_micros: i64) -> i64 {
    let Some(local) = chrono::DateTime::from_timestamp_micros(local_micros).map(|t| t.naive_utc()) else {
        return local_micros;
    };
    let local_offset = |datetime: &NaiveDateTime| match zone.offset_from_local_datetime(datetime) {
        chrono::LocalResult::Single(o) => Some(o.fix().local_minus_utc()),
        // The earlier instant is the one with the larger offset.
        chrono::LocalResult::Ambiguous(a, b) => {
            Some(a.fix().local_minus_utc().max(b.fix().local_minus_utc()))
        }
        chrono::LocalResult::None => None,
    };
    if let Some(offset) = local_offset(&local) {
        return local_micros - i64::from(offset) * 1_000_000;
    }
    // The time is in a DST gap. Find the transition instant by binary search.
    let mut seconds = local_micros.div_euclid(1_000_000);
    let before = zone.offset_from_utc_datetime(&(local - chrono::Duration::days(1))).fix().local_minus_utc();
    seconds -= i64::from(before);
    let (mut low, mut high) = (seconds - 86_400, seconds + 1);
    let offset_at = |unix: i64| {
        let utc = chrono::DateTime::from_timestamp(unix, 0).unwrap_or_default().naive_utc();
        zone.offset_from_utc_datetime(&utc).fix().local_minus_utc()
    };
    let old = offset_at(low);
    while low + 1 < high {
        let middle = low + (high - low) / 2;
        if offset_at(middle) == old { low = middle } else { high = middle }
    }
    high * 1_000_000
}
