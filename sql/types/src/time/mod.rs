//! DATE, DATETIME and TIMESTAMP values, packed into 64 bits so that numeric order is chronological order.
//!
//! The layout is `(((year*13 + month) << 5 | day) << 17 | hour << 12 | minute << 6 | second) << 24 | micros`.
//! The zero date is 0.

pub mod duration;
pub mod interval;
pub mod parse;
pub mod system_zone;
pub mod zone;

use std::fmt::Write as _;

use self::duration::{Duration, push_fraction};

/// A packed date and time without a time zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub u64);

/// The fields of a date and time. Any of them may be 0 if `sql_mode` allows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, PartialOrd, Ord)]
pub struct Parts {
    pub year: u32,
    pub month: u32,
    pub day: u32,
    pub hour: u32,
    pub minute: u32,
    pub second: u32,
    pub micros: u32,
}

impl Parts {
    /// Packs the fields into a [`Time`].
    #[inline]
    #[must_use]
    pub fn pack(&self) -> Time {
        let ym = u64::from(self.year) * 13 + u64::from(self.month);
        let date = ym << 5 | u64::from(self.day);
        let clock = u64::from(self.hour) << 12 | u64::from(self.minute) << 6 | u64::from(self.second);
        Time((date << 17 | clock) << 24 | u64::from(self.micros))
    }

    /// Returns true if the time of day is valid.
    #[inline]
    #[must_use]
    pub fn is_time_of_day_valid(&self) -> bool {
        self.hour < 24 && self.minute < 60 && self.second < 60 && self.micros < 1_000_000
    }
}

/// Returns true for a leap year of the Gregorian calendar.
#[inline]
#[must_use]
pub fn is_leap(year: u32) -> bool {
    // As in MySQL, year 0 is not a leap year.
    year != 0 && year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400))
}

/// Returns the number of days in a month (1 to 12).
#[inline]
#[must_use]
pub fn days_in_month(year: u32, month: u32) -> u32 {
    match month {
        2 if is_leap(year) => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Returns the day number since year 0, as TO_DAYS does. The month and day may be 0.
#[inline]
#[must_use]
pub fn day_number(year: u32, month: u32, day: u32) -> i64 {
    if year == 0 && month == 0 {
        return 0;
    }
    let mut y = i64::from(year);
    let m = i64::from(month);
    let mut days = 365 * y + 31 * (m - 1) + i64::from(day);
    if m <= 2 {
        y -= 1;
    } else {
        days -= (m * 4 + 23) / 10;
    }
    let leap = (y / 100 + 1) * 3 / 4;
    days + y / 4 - leap
}

/// Converts a day number to a date. Returns 0000-00-00 outside the range 0000-01-01 to 9999-12-31.
#[must_use]
pub fn date_from_day_number(number: i64) -> (u32, u32, u32) {
    if !(1..=3_652_424).contains(&number) {
        return (0, 0, 0);
    }
    let mut year = (number * 100 / 36_525) as u32;
    let leap = ((i64::from(year) - 1) / 100 + 1) * 3 / 4;
    let mut day_of_year = number - i64::from(year) * 365 - (i64::from(year) - 1) / 4 + leap;
    loop {
        let days = if is_leap(year) { 366 } else { 365 };
        if day_of_year <= days {
            break;
        }
        day_of_year -= days;
        year += 1;
    }
    let mut month = 1;
    let mut day = day_of_year as u32;
    while day > days_in_month(year, month) {
        day -= days_in_month(year, month);
        month += 1;
    }
    (year, month, day)
}

impl Time {
    /// 0000-00-00 00:00:00.
    pub const ZERO: Time = Time(0);

    /// A date at midnight.
    #[inline]
    #[must_use]
    pub fn date(year: u32, month: u32, day: u32) -> Time {
        Parts { year, month, day, ..Parts::default() }.pack()
    }

    /// A date and a time of day.
    #[inline]
    #[must_use]
    pub fn datetime(
        year: u32,
        month: u32,
        day: u32,
        hour: u32,
        minute: u32,
        second: u32,
        micros: u32,
    ) -> Time {
        Parts { year, month, day, hour, minute, second, micros }.pack()
    }

    /// Unpacks the fields.
    #[inline]
    #[must_use]
    pub fn parts(self) -> Parts {
        Parts {
            year: self.year(),
            month: self.month(),
            day: self.day(),
            hour: self.hour(),
            minute: self.minute(),
            second: self.second(),
            micros: self.micros(),
        }
    }

    #[inline]
    #[must_use]
    pub fn year(self) -> u32 {
        ((self.0 >> 46) / 13) as u32
    }

    #[inline]
    #[must_use]
    pub fn month(self) -> u32 {
        ((self.0 >> 46) % 13) as u32
    }

    #[inline]
    #[must_use]
    pub fn day(self) -> u32 {
        (self.0 >> 41 & 31) as u32
    }

    #[inline]
    #[must_use]
    pub fn hour(self) -> u32 {
        (self.0 >> 36 & 31) as u32
    }

    #[inline]
    #[must_use]
    pub fn minute(self) -> u32 {
        (self.0 >> 30 & 63) as u32
    }

    #[inline]
    #[must_use]
    pub fn second(self) -> u32 {
        (self.0 >> 24 & 63) as u32
    }

    #[inline]
    #[must_use]
    pub fn micros(self) -> u32 {
        (self.0 & 0xFF_FFFF) as u32
    }

    /// Returns true if the date is 0000-00-00, regardless of the time of day.
    #[inline]
    #[must_use]
    pub fn is_zero_date(self) -> bool {
        self.0 >> 41 == 0
    }

    /// Returns true if the month or the day is 0.
    #[inline]
    #[must_use]
    pub fn has_zero_in_date(self) -> bool {
        self.month() == 0 || self.day() == 0
    }

    /// Returns midnight of this day.
    #[inline]
    #[must_use]
    pub fn to_date(self) -> Time {
        Time(self.0 >> 41 << 41)
    }

    /// The time of day.
    #[inline]
    #[must_use]
    pub fn time_of_day(self) -> Duration {
        let seconds =
            i64::from(self.hour()) * 3600 + i64::from(self.minute()) * 60 + i64::from(self.second());
        Duration(seconds * 1_000_000 + i64::from(self.micros()))
    }

    /// Returns the day number, as TO_DAYS does.
    #[inline]
    #[must_use]
    pub fn day_number(self) -> i64 {
        day_number(self.year(), self.month(), self.day())
    }

    /// Microseconds since day number 0.
    #[inline]
    #[must_use]
    pub fn to_micros(self) -> i64 {
        self.day_number() * 86_400_000_000 + self.time_of_day().0
    }

    /// Converts from microseconds since day number 0. Returns `None` outside the years 0 to 9999.
    #[must_use]
    pub fn from_micros(micros: i64) -> Option<Time> {
        let day = micros.div_euclid(86_400_000_000);
        let rest = micros.rem_euclid(86_400_000_000);
        let (year, month, date) = date_from_day_number(day);
        if month == 0 {
            return None;
        }
        let seconds = (rest / 1_000_000) as u32;
        let micros = (rest % 1_000_000) as u32;
        Some(Time::datetime(year, month, date, seconds / 3600, seconds / 60 % 60, seconds % 60, micros))
    }

    /// Adds microseconds. Returns `None` if the result is out of range.
    #[must_use]
    pub fn add_micros(self, micros: i64) -> Option<Time> {
        Time::from_micros(self.to_micros().checked_add(micros)?)
    }

    /// Rounds to `fsp` fractional digits. Returns `None` if the result is past the year 9999.
    #[must_use]
    pub fn round(self, fsp: u8) -> Option<Time> {
        let unit = 10u32.pow(6 - u32::from(fsp.min(6)));
        let rounded = (self.micros() + unit / 2) / unit * unit;
        if rounded == self.micros() {
            return Some(self);
        }
        let base = Time(self.0 & !0xFF_FFFF);
        if rounded < 1_000_000 {
            return Some(Time(base.0 | u64::from(rounded)));
        }
        if base.has_zero_in_date() {
            return Some(base);
        }
        base.add_micros(1_000_000)
    }

    /// Truncates to `fsp` fractional digits.
    #[must_use]
    pub fn truncate(self, fsp: u8) -> Time {
        let unit = 10u32.pow(6 - u32::from(fsp.min(6)));
        Time(self.0 & !0xFF_FFFF | u64::from(self.micros() / unit * unit))
    }

    /// YYYYMMDD.
    #[inline]
    #[must_use]
    pub fn date_number(self) -> i64 {
        i64::from(self.year()) * 10_000 + i64::from(self.month()) * 100 + i64::from(self.day())
    }

    /// YYYYMMDDhhmmss.
    #[inline]
    #[must_use]
    pub fn datetime_number(self) -> i64 {
        let clock =
            i64::from(self.hour()) * 10_000 + i64::from(self.minute()) * 100 + i64::from(self.second());
        self.date_number() * 1_000_000 + clock
    }

    /// `YYYY-MM-DD`.
    #[must_use]
    pub fn format_date(self) -> String {
        format!("{:04}-{:02}-{:02}", self.year(), self.month(), self.day())
    }

    /// `YYYY-MM-DD hh:mm:ss[.ffffff]` with `fsp` fractional digits.
    #[must_use]
    pub fn format_datetime(self, fsp: u8) -> String {
        let mut out = self.format_date();
        let _ = write!(out, " {:02}:{:02}:{:02}", self.hour(), self.minute(), self.second());
        push_fraction(&mut out, self.micros(), fsp);
        out
    }
}
