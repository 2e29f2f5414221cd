//! Time zones in the POSIX format of the `TZ` environment variable, such as `CET-1CEST,M3.5.0,M10.5.0/3`.
//!
//! The format is `std offset [dst [offset],start[/time],end[/time]]` (POSIX.1, section 8.3). Its offsets are
//! positive west of Greenwich. The same rule holds in every year.

use chrono::{Datelike, NaiveDate, NaiveTime};

const HOUR_SECONDS: i32 = 3600;
const DAY_SECONDS: i64 = 86_400;

/// A parsed rule. Offsets are in seconds east of UTC.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PosixRule {
    pub text: String,
    standard_offset: i32,
    daylight: Option<DaylightSaving>,
}

#[derive(Debug, PartialEq, Eq)]
struct DaylightSaving {
    offset: i32,
    start: Transition,
    end: Transition,
}

/// A yearly change of the offset.
#[derive(Debug, PartialEq, Eq)]
struct Transition {
    day: Day,
    /// Seconds after midnight, in the local time before the change.
    time: i32,
}

#[derive(Debug, PartialEq, Eq)]
enum Day {
    /// `Jn`: the day of the year from 1, not counting February 29.
    Julian(u32),
    /// `n`: the day of the year from 0.
    Ordinal(u32),
    /// `Mm.w.d`: week 5 is the last of the month, and weekday 0 is Sunday.
    Weekday { month: u32, week: u32, weekday: u32 },
}

impl PosixRule {
    /// Parses a rule. A rule with daylight saving time must say when daylight saving time starts and ends.
    pub fn parse(text: &str) -> Option<PosixRule> {
        let mut parts = text.split(',');
        let offsets = after_abbreviation(parts.next()?)?;
        let end = offsets.find(|c: char| c == '<' || c.is_ascii_alphabetic()).unwrap_or(offsets.len());
        let standard_offset = parse_offset(&offsets[..end])?;
        let mut daylight = None;
        if end < offsets.len() {
            let offset = match after_abbreviation(&offsets[end..])? {
                "" => standard_offset + HOUR_SECONDS,
                offset => parse_offset(offset)?,
            };
            let start = Transition::parse(parts.next()?)?;
            let end = Transition::parse(parts.next()?)?;
            daylight = Some(DaylightSaving { offset, start, end });
        }
        parts.next().is_none().then(|| PosixRule { text: text.to_owned(), standard_offset, daylight })
    }

    /// Returns the offset, if it never changes.
    pub fn fixed_offset(&self) -> Option<i32> {
        self.daylight.is_none().then_some(self.standard_offset)
    }

    /// Returns the offset at a Unix time.
    pub fn offset_at(&self, unix_seconds: i64) -> i32 {
        self.daylight_offset_at(unix_seconds).unwrap_or(self.standard_offset)
    }

    fn daylight_offset_at(&self, unix_seconds: i64) -> Option<i32> {
        let daylight = self.daylight.as_ref()?;
        let year =
            chrono::DateTime::from_timestamp(unix_seconds + i64::from(self.standard_offset), 0)?.year();
        let start = daylight.start.local_seconds(year)? - i64::from(self.standard_offset);
        let end = daylight.end.local_seconds(year)? - i64::from(daylight.offset);
        // In the southern hemisphere, daylight saving time spans the turn of the year.
        let applies = if start <= end {
            (start..end).contains(&unix_seconds)
        } else {
            !(end..start).contains(&unix_seconds)
        };
        applies.then_some(daylight.offset)
    }
}

impl Transition {
    fn parse(text: &str) -> Option<Transition> {
        let (day, time) = text.split_once('/').unwrap_or((text, "2"));
        let day = if let Some(number) = day.strip_prefix('J') {
            Day::Julian(parse_number(number, 1, 365)?)
        } else if let Some(fields) = day.strip_prefix('M') {
            let mut fields = fields.splitn(3, '.');
            Day::Weekday {
                month: parse_number(fields.next()?, 1, 12)?,
                week: parse_number(fields.next()?, 1, 5)?,
                weekday: parse_number(fields.next()?, 0, 6)?,
            }
        } else {
            Day::Ordinal(parse_number(day, 0, 365)?)
        };
        Some(Transition { day, time: parse_seconds(time, 167)? })
    }

    /// Returns the local time of the change in `year`, in seconds since 1970.
    fn local_seconds(&self, year: i32) -> Option<i64> {
        let first_month = if let Day::Weekday { month, .. } = self.day { month } else { 1 };
        let first = NaiveDate::from_ymd_opt(year, first_month, 1)?;
        let days = match self.day {
            Day::Julian(day) => day - 1 + u32::from(first.leap_year() && day >= 60),
            Day::Ordinal(day) => day,
            Day::Weekday { week, weekday, .. } => {
                let days = (7 + weekday - first.weekday().num_days_from_sunday()) % 7 + (week - 1) * 7;
                if first.with_day0(days).is_some() { days } else { days - 7 }
            }
        };
        let midnight = first.and_time(NaiveTime::MIN).and_utc().timestamp() + i64::from(days) * DAY_SECONDS;
        Some(midnight + i64::from(self.time))
    }
}

/// Skips an abbreviation such as `CET` or `<+03>`.
fn after_abbreviation(text: &str) -> Option<&str> {
    let (name, rest) = match text.strip_prefix('<') {
        Some(quoted) => quoted.split_once('>')?,
        None => text.split_at(text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len())),
    };
    let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-'));
    (is_valid && (3..=16).contains(&name.len())).then_some(rest)
}

fn parse_offset(text: &str) -> Option<i32> {
    parse_seconds(text, 23).map(|west| -west)
}

/// Parses `[+|-]hh[:mm[:ss]]`.
fn parse_seconds(text: &str, hours_max: u32) -> Option<i32> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let mut fields = text.strip_prefix(['+', '-']).unwrap_or(text).splitn(3, ':');
    let hours = parse_number(fields.next()?, 0, hours_max)?;
    let minutes = parse_number(fields.next().unwrap_or("0"), 0, 59)?;
    let seconds = parse_number(fields.next().unwrap_or("0"), 0, 59)?;
    Some(sign * ((hours * 60 + minutes) * 60 + seconds) as i32)
}

fn parse_number(text: &str, min: u32, max: u32) -> Option<u32> {
    let is_digits = text.len() <= 3 && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|number| is_digits && (min..=max).contains(number))
}
