//! Time units and the intervals denoted by `INTERVAL n unit`.

use crate::Time;
use crate::time::days_in_month;

/// A time unit of INTERVAL, EXTRACT and TIMESTAMPDIFF.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IntervalUnit {
    Microsecond,
    Second,
    Minute,
    Hour,
    Day,
    Week,
    Month,
    Quarter,
    Year,
    SecondMicrosecond,
    MinuteMicrosecond,
    MinuteSecond,
    HourMicrosecond,
    HourSecond,
    HourMinute,
    DayMicrosecond,
    DaySecond,
    DayMinute,
    DayHour,
    YearMonth,
}

const NAMES: &[(&str, IntervalUnit)] = &[
    ("MICROSECOND", IntervalUnit::Microsecond),
    ("SECOND", IntervalUnit::Second),
    ("MINUTE", IntervalUnit::Minute),
    ("HOUR", IntervalUnit::Hour),
    ("DAY", IntervalUnit::Day),
    ("WEEK", IntervalUnit::Week),
    ("MONTH", IntervalUnit::Month),
    ("QUARTER", IntervalUnit::Quarter),
    ("YEAR", IntervalUnit::Year),
    ("SECOND_MICROSECOND", IntervalUnit::SecondMicrosecond),
    ("MINUTE_MICROSECOND", IntervalUnit::MinuteMicrosecond),
    ("MINUTE_SECOND", IntervalUnit::MinuteSecond),
    ("HOUR_MICROSECOND", IntervalUnit::HourMicrosecond),
    ("HOUR_SECOND", IntervalUnit::HourSecond),
    ("HOUR_MINUTE", IntervalUnit::HourMinute),
    ("DAY_MICROSECOND", IntervalUnit::DayMicrosecond),
    ("DAY_SECOND", IntervalUnit::DaySecond),
    ("DAY_MINUTE", IntervalUnit::DayMinute),
    ("DAY_HOUR", IntervalUnit::DayHour),
    ("YEAR_MONTH", IntervalUnit::YearMonth),
];

/// Fields of a composite unit, largest first, by index into
/// `[year, month, day, hour, minute, second, micros]`.
const FIELD_RANGES: &[(IntervalUnit, std::ops::RangeInclusive<usize>)] = &[
    (IntervalUnit::SecondMicrosecond, 5..=6),
    (IntervalUnit::MinuteMicrosecond, 4..=6),
    (IntervalUnit::MinuteSecond, 4..=5),
    (IntervalUnit::HourMicrosecond, 3..=6),
    (IntervalUnit::HourSecond, 3..=5),
    (IntervalUnit::HourMinute, 3..=4),
    (IntervalUnit::DayMicrosecond, 2..=6),
    (IntervalUnit::DaySecond, 2..=5),
    (IntervalUnit::DayMinute, 2..=4),
    (IntervalUnit::DayHour, 2..=3),
    (IntervalUnit::YearMonth, 0..=1),
];

impl IntervalUnit {
    /// Finds a unit by name.
    #[must_use]
    pub fn parse(name: &str) -> Option<IntervalUnit> {
        NAMES.iter().find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, unit)| *unit)
    }

    /// Returns the unit's name in upper case.
    #[must_use]
    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(_, unit)| *unit == self).expect("every unit has a name").0
    }

    /// Returns the field range of a composite unit, or `None` for a simple unit.
    #[must_use]
    pub fn fields(self) -> Option<std::ops::RangeInclusive<usize>> {
        FIELD_RANGES.iter().find(|(unit, _)| *unit == self).map(|(_, range)| range.clone())
    }

    /// Returns true if the unit includes a time-of-day field.
    #[must_use]
    pub fn has_time(self) -> bool {
        !matches!(self, Self::Day | Self::Week | Self::Month | Self::Quarter | Self::Year | Self::YearMonth)
    }

    /// Returns true if the unit includes microseconds.
    #[must_use]
    pub fn has_micros(self) -> bool {
        self == IntervalUnit::Microsecond || self.fields().is_some_and(|f| *f.end() == 6)
    }

    /// Returns the length in microseconds of a simple unit shorter than a month.
    #[inline]
    #[must_use]
    pub fn micros(self) -> i128 {
        match self {
            IntervalUnit::Microsecond => 1,
            IntervalUnit::Second => 1_000_000,
            IntervalUnit::Minute => 60_000_000,
            IntervalUnit::Hour => 3_600_000_000,
            IntervalUnit::Week => 7 * 86_400_000_000,
            _ => 86_400_000_000,
        }
    }
}

/// A time interval, in months (which have no fixed length) and microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Interval {
    pub months: i64,
    pub micros: i128,
}

impl Interval {
    /// Creates an interval of `n` simple units.
    #[must_use]
    pub fn new(n: i64, unit: IntervalUnit) -> Interval {
        match unit {
            IntervalUnit::Month => Interval { months: n, micros: 0 },
            IntervalUnit::Quarter => Interval { months: n.saturating_mul(3), micros: 0 },
            IntervalUnit::Year => Interval { months: n.saturating_mul(12), micros: 0 },
            unit => Interval { months: 0, micros: i128::from(n) * unit.micros() },
        }
    }

    /// Parses the value of a composite unit: digit groups with arbitrary separators. If there are too few
    /// groups, the leftmost fields are omitted.
    #[must_use]
    pub fn parse(text: &str, fields: std::ops::RangeInclusive<usize>) -> Interval {
        let text = text.trim_start();
        let (negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
        let field_count = fields.end() - fields.start() + 1;
        let groups: Vec<&str> =
            text.split(|c: char| !c.is_ascii_digit()).filter(|g| !g.is_empty()).take(field_count).collect();
        let mut parts = [0i128; 7];
        for (group, field) in groups.iter().rev().zip(fields.clone().rev()) {
            let digits = if field == 6 {
                format!("{:0<6}", &group[..group.len().min(6)])
            } else {
                (*group).to_string()
            };
            parts[field] = digits.parse().unwrap_or(i128::from(i64::MAX));
        }
        let sign = if negative { -1 } else { 1 };
        let months = (parts[0] * 12 + parts[1]) * sign;
        let seconds = ((parts[2] * 24 + parts[3]) * 60 + parts[4]) * 60 + parts[5];
        Interval {
            months: i64::try_from(months).unwrap_or(i64::MAX),
            micros: (seconds * 1_000_000 + parts[6]) * sign,
        }
    }

    /// Returns the interval with the opposite sign.
    #[inline]
    #[must_use]
    pub fn negate(self) -> Interval {
        Interval { months: self.months.saturating_neg(), micros: -self.micros }
    }

    /// Adds the interval to a date. Returns `None` if the result is out of range.
    #[must_use]
    pub fn add_to(self, time: Time) -> Option<Time> {
        if self.months != 0 {
            let parts = time.parts();
            let total = i64::from(parts.year) * 12 + i64::from(parts.month) - 1;
            let total = total.checked_add(self.months).filter(|t| (0..120_000).contains(t))?;
            let year = (total / 12) as u32;
            let month = (total % 12) as u32 + 1;
            let day = parts.day.min(days_in_month(year, month));
            return Some(crate::time::Parts { year, month, day, ..parts }.pack());
        }
        let micros = i64::try_from(self.micros).ok()?;
        time.add_micros(micros)
    }
}
