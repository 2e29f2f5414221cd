//! The definition of a table's row expiry (time to live), with TiDB's options.

use rutile_types::time::interval::{Interval, IntervalUnit};
use rutile_types::{Datum, Time, TimeZone};
use serde::{Deserialize, Serialize};

use super::{ColumnId, ColumnInfo, TableInfo};

/// `TTL = column + INTERVAL value unit`, and the options that go with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlInfo {
    /// A DATE, DATETIME or TIMESTAMP column.
    pub column: ColumnId,
    pub value: u32,
    /// The name of a simple unit, such as `DAY`.
    pub unit: String,
    /// `TTL_ENABLE`
    pub enabled: bool,
    /// `TTL_JOB_INTERVAL` as written, such as `1h30m`.
    pub job_interval: String,
}

impl TtlInfo {
    pub const DEFAULT_JOB_INTERVAL: &str = "1h";

    /// Returns the time between the starts of two jobs, or `None` unless the option is a positive sum of
    /// numbers with the units `d`, `h`, `m` and `s`.
    pub fn job_interval_ms(&self) -> Option<i64> {
        let mut total_ms: i64 = 0;
        for part in self.job_interval.split_inclusive(|c: char| !c.is_ascii_digit()) {
            let (number, unit) = part.split_at_checked(part.len() - 1)?;
            let unit_ms = match unit {
                "d" => 86_400_000,
                "h" => 3_600_000,
                "m" => 60_000,
                "s" => 1000,
                _ => return None,
            };
            total_ms = total_ms.checked_add(number.parse::<i64>().ok()?.checked_mul(unit_ms)?)?;
        }
        (total_ms > 0).then_some(total_ms)
    }

    /// Returns the value of `column` below which rows have expired, or `None` if that precedes all dates.
    /// TIMESTAMP values are in UTC, and the others are taken to be in `zone`.
    pub fn cutoff(&self, column: &ColumnInfo, now_us: i64, zone: &TimeZone) -> Option<Time> {
        let age = Interval::new(-i64::from(self.value), IntervalUnit::parse(&self.unit)?);
        let in_utc = age.add_to(TimeZone::utc().from_unix_micros(now_us)?)?;
        if column.ty.is_timestamp() {
            return Some(in_utc);
        }
        // When daylight saving time begins, an hour on the clock passes in no time.
        Some(age.add_to(zone.from_unix_micros(now_us)?)?.min(zone.utc_to_local(in_utc)))
    }
}

/// Returns whether a row with this value in its TTL column has expired. NULL and incomplete dates never
/// expire.
pub fn is_expired(value: &Datum, cutoff: Time) -> bool {
    matches!(value, Datum::Time(time) if !time.has_zero_in_date() && *time < cutoff)
}

impl TableInfo {
    /// Returns the column by which rows expire, and its offset.
    pub fn ttl_column(&self) -> Option<(usize, &ColumnInfo)> {
        let id = self.ttl.as_ref()?.column;
        self.columns.iter().enumerate().find(|(_, column)| column.id == id)
    }

    /// Disables row expiry in a copy of a table, whose old rows would otherwise be deleted at once. Returns
    /// whether it was enabled.
    pub fn disable_ttl(&mut self) -> bool {
        self.ttl.as_mut().is_some_and(|ttl| std::mem::take(&mut ttl.enabled))
    }
}

#[cfg(test)]
mod tests {
    use rutile_types::{FieldType, MysqlType};

    use super::*;

    fn ttl(value: u32, unit: &str, job_interval: &str) -> TtlInfo {
        let unit = unit.to_owned();
        let job_interval = job_interval.to_owned();
        TtlInfo { column: ColumnId(1), value, unit, enabled: true, job_interval }
    }

    #[test]
    fn ttl_job_interval_is_a_positive_sum() {
        let parse = |text: &str| ttl(1, "DAY", text).job_interval_ms();
        assert_eq!(["1s", "1h30m", "2d0s"].map(parse), [Some(1000), Some(5_400_000), Some(172_800_000)]);
        for text in ["", "0s", "1", "h", "1h5", "-1h", "+1h", "1.5h", "1ms", "1é", "999999999999999d"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn ttl_cutoff_follows_the_calendar_and_the_zone() {
        let zone = TimeZone::parse("+02:00").expect("a zone");
        let now_us = TimeZone::utc().to_unix_micros(Time::datetime(2024, 3, 31, 23, 0, 0, 0));
        let cutoff = |value: u32, unit: &str, tp: MysqlType| {
            let column = ColumnInfo::new(ColumnId(1), "c".to_owned(), FieldType::new(tp));
            ttl(value, unit, "1h").cutoff(&column, now_us, &zone)
        };
        assert_eq!(cutoff(1, "MONTH", MysqlType::Timestamp), Some(Time::datetime(2024, 2, 29, 23, 0, 0, 0)));
        assert_eq!(cutoff(1, "MONTH", MysqlType::DateTime), Some(Time::datetime(2024, 3, 1, 1, 0, 0, 0)));
        assert_eq!(cutoff(2, "HOUR", MysqlType::Date), Some(Time::datetime(2024, 3, 31, 23, 0, 0, 0)));
        assert_eq!(cutoff(3000, "YEAR", MysqlType::Date), None);
        assert_eq!(cutoff(u32::MAX, "WEEK", MysqlType::Date), None);
    }

    #[test]
    fn ttl_expires_no_row_early_when_the_clocks_change() {
        let zone = TimeZone::parse("Europe/Berlin").expect("a zone");
        let column = ColumnInfo::new(ColumnId(1), "c".to_owned(), FieldType::new(MysqlType::DateTime));
        let local = |time_us: i64| zone.from_unix_micros(time_us).expect("a time");
        const MINUTE_US: i64 = 60_000_000;
        for transition in [Time::datetime(2024, 3, 31, 1, 0, 0, 0), Time::datetime(2024, 10, 27, 1, 0, 0, 0)]
        {
            for (minute, ttl_minutes) in
                (-5..150).flat_map(|minute| [(minute, 5), (minute, 60), (minute, 90)])
            {
                let now_us = TimeZone::utc().to_unix_micros(transition) + minute * MINUTE_US;
                let cutoff =
                    ttl(ttl_minutes, "MINUTE", "1h").cutoff(&column, now_us, &zone).expect("a cutoff");
                for age in 0..=i64::from(ttl_minutes) {
                    assert!(local(now_us - age * MINUTE_US) >= cutoff, "{minute}, {ttl_minutes}, {age}");
                }
            }
        }
    }

    #[test]
    fn ttl_spares_null_and_incomplete_dates() {
        let cutoff = Time::date(2024, 1, 1);
        assert!(is_expired(&Datum::Time(Time::date(2023, 12, 31)), cutoff));
        for time in [cutoff, Time::ZERO, Time::date(2023, 0, 1), Time::date(2023, 1, 0)] {
            assert!(!is_expired(&Datum::Time(time), cutoff), "{time:?}");
        }
        assert!(!is_expired(&Datum::Null, cutoff));
    }
}
