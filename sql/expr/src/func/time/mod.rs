//! Current time functions, and functions that extract parts of dates and times.

pub mod arith;
pub mod format;
pub mod timestamp;

use std::sync::Arc;

use arrow::array::{Array, Int64Array, UInt64Array};

use super::registry::{self, Arg, FunctionEntry, TypeContext, ret};
use super::string::int;
use crate::context::EvalContext;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction, Volatility};

use Arg::{Date as Day, Int};
use rutile_error::{Error, Result};
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::time::interval::IntervalUnit;
use rutile_types::time::parse::{DateRules, parse_datetime, parse_duration};
use rutile_types::time::{Parts, day_number};
use rutile_types::{Collation, Datum, Duration, FieldType, Locale, Time, TimeZone};

const fn now_like(name: &'static str, scalar: crate::expr::ScalarFn, ret: registry::RetFn) -> FunctionEntry {
    FunctionEntry::fixed(
        ScalarFunction::strict(name, scalar).volatility(Volatility::Stable),
        0,
        1,
        &[Int],
        ret,
    )
}

/// Registry entries for the current time and date part functions.
pub static ENTRIES: &[FunctionEntry] = &[
    now_like("now", now, fsp_datetime),
    now_like("utc_timestamp", utc_timestamp, fsp_datetime),
    now_like("curtime", curtime, fsp_time),
    now_like("utc_time", utc_time, fsp_time),
    now_like("curdate", curdate, ret::date),
    now_like("utc_date", utc_date, ret::date),
    FunctionEntry::fixed(
        ScalarFunction::strict("sysdate", sysdate).volatility(Volatility::Volatile),
        0,
        1,
        &[Int],
        fsp_datetime,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("year", |_, a| part(a, |p| p.year))
            .vectorized(|_, a, _| extract_field_vector(&a[0], Time::year)),
        1,
        1,
        &[Day],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("month", |_, a| part(a, |p| p.month))
            .vectorized(|_, a, _| extract_field_vector(&a[0], Time::month)),
        1,
        1,
        &[Day],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("dayofmonth", |_, a| part(a, |p| p.day)),
        1,
        1,
        &[Day],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("quarter", |_, a| part(a, |p| p.month.div_ceil(3))),
        1,
        1,
        &[Day],
        ret::int,
    ),
    FunctionEntry::custom(
        ScalarFunction::strict("hour", |_, a| time_part(a, Duration::hours)),
        1,
        1,
        resolve_time_part,
    ),
    FunctionEntry::custom(
        ScalarFunction::strict("minute", |_, a| time_part(a, Duration::minutes)),
        1,
        1,
        resolve_time_part,
    ),
    FunctionEntry::custom(
        ScalarFunction::strict("second", |_, a| time_part(a, Duration::seconds)),
        1,
        1,
        resolve_time_part,
    ),
    FunctionEntry::custom(
        ScalarFunction::strict("microsecond", |_, a| time_part(a, Duration::micros)),
        1,
        1,
        resolve_time_part,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("dayofweek", dayofweek),
        1,
        1,
        &[Arg::CompleteDate],
        ret::int,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("weekday", weekday), 1, 1, &[Arg::CompleteDate], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::strict("dayofyear", dayofyear),
        1,
        1,
        &[Arg::CompleteDate],
        ret::int,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("week", week), 1, 2, &[Arg::CompleteDate, Int], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::strict("weekofyear", weekofyear),
        1,
        1,
        &[Arg::CompleteDate],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("yearweek", yearweek),
        1,
        2,
        &[Arg::CompleteDate, Int],
        ret::int,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("to_days", to_days), 1, 1, &[Arg::CompleteDate], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::strict("to_seconds", to_seconds),
        1,
        1,
        &[Arg::CompleteTime],
        ret::int,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("from_days", from_days), 1, 1, &[Int], ret::date),
    FunctionEntry::fixed(ScalarFunction::strict("last_day", last_day), 1, 1, &[Day], ret::date),
    FunctionEntry::custom(ScalarFunction::strict("dayname", dayname), 1, 2, resolve_name),
    FunctionEntry::custom(ScalarFunction::strict("monthname", monthname), 1, 2, resolve_name),
    FunctionEntry::custom(ScalarFunction::strict("date", date), 1, 1, resolve_date),
    FunctionEntry::fixed(ScalarFunction::strict("time", time), 1, 1, &[Arg::Duration], ret::time),
    FunctionEntry::custom(
        ScalarFunction::strict("extract", extract).vectorized(extract_vector),
        2,
        2,
        resolve_extract,
    ),
    FunctionEntry::custom(ScalarFunction::strict("date_literal", time), 1, 1, resolve_date_literal),
    FunctionEntry::custom(ScalarFunction::strict("time_literal", time), 1, 1, resolve_time_literal),
    FunctionEntry::custom(ScalarFunction::strict("timestamp_literal", time), 1, 1, resolve_timestamp_literal),
];

/// Rejects a fractional seconds precision above 6, as in NOW(7).
pub(super) fn check_fsp(name: &str, args: &[Expr]) -> Result<()> {
    let is_clock_function = matches!(name, "now" | "curtime" | "utc_time" | "utc_timestamp" | "sysdate");
    match args {
        [Expr::Literal { value: Datum::Int(digits @ 7..), .. }] if is_clock_function => {
            Err(Error::TooBigPrecision { precision: *digits as u64, column: name.to_string(), max: 6 })
        }
        _ => Ok(()),
    }
}

/// Returns the fractional seconds precision given by a literal argument.
fn fsp_arg(t: &TypeContext<'_>) -> u8 {
    match t.args.first() {
        Some(Expr::Literal { value, .. }) => int(value).clamp(0, 6) as u8,
        _ => 0,
    }
}

fn fsp_datetime(t: &TypeContext<'_>) -> FieldType {
    FieldType::datetime(fsp_arg(t))
}

fn fsp_time(t: &TypeContext<'_>) -> FieldType {
    FieldType::time(fsp_arg(t))
}

fn time_in_zone(scope: &CallContext<'_>, zone: &TimeZone, micros: i64) -> Time {
    zone.from_unix_micros(micros).unwrap_or(Time::ZERO).truncate(scope.return_type().fsp())
}

fn local_now(scope: &CallContext<'_>) -> Time {
    time_in_zone(scope, &scope.ctx.time_zone, scope.ctx.now_micros)
}

fn utc_now(scope: &CallContext<'_>) -> Time {
    time_in_zone(scope, &TimeZone::utc(), scope.ctx.now_micros)
}

fn now(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(local_now(scope).into())
}

fn utc_timestamp(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(utc_now(scope).into())
}

fn curtime(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(local_now(scope).time_of_day().into())
}

fn utc_time(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(utc_now(scope).time_of_day().into())
}

fn curdate(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(local_now(scope).to_date().into())
}

fn utc_date(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(utc_now(scope).to_date().into())
}

/// SYSDATE: returns the time of evaluation rather than the statement's start time.
fn sysdate(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(time_in_zone(scope, &scope.ctx.time_zone, rutile_base::clock::now_us()).into())
}

pub(super) fn as_time(value: &Datum) -> Time {
    if let Datum::Time(t) = value { *t } else { Time::ZERO }
}

pub(super) fn as_duration(value: &Datum) -> Duration {
    match value {
        Datum::Duration(d) => *d,
        Datum::Time(t) => t.time_of_day(),
        _ => Duration::default(),
    }
}

fn part(args: &[Datum], get: fn(Parts) -> u32) -> Result<Datum> {
    Ok(Datum::Int(i64::from(get(as_time(&args[0]).parts()))))
}

/// Extracts one field from an array of dates.
fn extract_field_vector(value: &EvalValue, get: fn(Time) -> u32) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = value else { return None };
    let times = array.as_any().downcast_ref::<UInt64Array>()?;
    let fields: Vec<i64> = times.values().iter().map(|v| i64::from(get(Time(*v)))).collect();
    Some(Ok(EvalValue::Array(Arc::new(Int64Array::new(fields.into(), times.nulls().cloned())))))
}

fn extract_vector(scope: &CallContext<'_>, args: &[EvalValue], _: usize) -> Option<Result<EvalValue>> {
    match unit_arg(&scope.call.args[0]).ok()? {
        IntervalUnit::Year => extract_field_vector(&args[1], Time::year),
        IntervalUnit::Month => extract_field_vector(&args[1], Time::month),
        IntervalUnit::Day => extract_field_vector(&args[1], Time::day),
        _ => None,
    }
}

fn time_part(args: &[Datum], get: fn(Duration) -> u32) -> Result<Datum> {
    Ok(Datum::Int(i64::from(get(as_duration(&args[0])))))
}

/// Resolves HOUR and similar functions, which take a TIME or the time of day of a datetime.
fn resolve_time_part(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let arg = args.into_iter().next().unwrap_or_else(Expr::null);
    let arg = if arg.field_type().is_temporal() { arg } else { registry::cast(arg, FieldType::time(6)) };
    Ok(entry.call(vec![arg], FieldType::bigint(), Collation::Binary))
}

/// Returns the date argument, or `None` if its month or day is zero.
fn complete_date(args: &[Datum]) -> Option<Time> {
    Some(as_time(&args[0])).filter(|t| !t.has_zero_in_date())
}

/// Returns the weekday of a day number, where 0 is Monday.
pub(super) fn weekday_of(day: i64) -> i64 {
    (day + 5).rem_euclid(7)
}

fn dayofweek(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(complete_date(args).map(|t| (weekday_of(t.day_number()) + 1) % 7 + 1).into())
}

fn weekday(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(complete_date(args).map(|t| weekday_of(t.day_number())).into())
}

fn dayofyear(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(complete_date(args).map(|t| t.day_number() - day_number(t.year(), 1, 1) + 1).into())
}

/// The flags of the `mode` argument of WEEK().
#[derive(Debug, Clone, Copy)]
pub struct WeekMode {
    pub monday_first: bool,
    /// Weeks are numbered from 1, and days before the first week belong to the previous year.
    pub year: bool,
    /// Week 1 is the first week that starts in the year, rather than the first with four days in it.
    pub first_weekday: bool,
}

impl WeekMode {
    /// Decodes a mode from 0 to 7.
    #[must_use]
    pub fn new(mode: i64) -> WeekMode {
        let monday_first = mode & 1 != 0;
        let first_weekday = (mode & 4 != 0) == monday_first;
        WeekMode { monday_first, year: mode & 2 != 0, first_weekday }
    }
}

/// Returns the week number and the year that the week belongs to.
#[must_use]
pub fn week_of(time: Time, mode: WeekMode) -> (u32, u32) {
    let day = time.day_number();
    let mut year = time.year();
    let mut first = day_number(year, 1, 1);
    let weekday_from = |day: i64| if mode.monday_first { weekday_of(day) } else { (weekday_of(day) + 1) % 7 };
    let mut weekday = weekday_from(first);
    let mut week_year = mode.year;
    let not_in_first = |weekday: i64| if mode.first_weekday { weekday != 0 } else { weekday >= 4 };
    if time.month() == 1 && i64::from(time.day()) <= 7 - weekday {
        if !week_year && not_in_first(weekday) {
            return (0, year);
        }
        week_year = true;
        if not_in_first(weekday) {
            year = year.saturating_sub(1);
            let days = if rutile_types::time::is_leap(year) { 366 } else { 365 };
            first -= days;
            weekday = (weekday + 53 * 7 - days).rem_euclid(7);
        }
    }
    let days = if not_in_first(weekday) { day - (first + 7 - weekday) } else { day - (first - weekday) };
    if week_year && days >= 52 * 7 {
        let year_days = if rutile_types::time::is_leap(year) { 366 } else { 365 };
        let next = (weekday + year_days) % 7;
        if !not_in_first(next) {
            return (1, year + 1);
        }
    }
    ((days / 7 + 1) as u32, year)
}

fn week(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mode = args.get(1).map_or(i64::from(scope.ctx.default_week_format), int);
    Ok(complete_date(args).map(|t| i64::from(week_of(t, WeekMode::new(mode)).0)).into())
}

fn weekofyear(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(complete_date(args).map(|t| i64::from(week_of(t, WeekMode::new(3)).0)).into())
}

fn yearweek(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mode = WeekMode { year: true, ..WeekMode::new(args.get(1).map_or(0, int)) };
    Ok(complete_date(args)
        .map(|t| {
            let (week, year) = week_of(t, mode);
            i64::from(year) * 100 + i64::from(week)
        })
        .into())
}

fn to_days(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(complete_date(args).map(Time::day_number).into())
}

fn to_seconds(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(complete_date(args).map(|t| t.to_micros() / 1_000_000).into())
}

/// Day number of 9999-12-31.
const DAY_NUMBER_MAX: i64 = 3_652_424;

fn from_days(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let number = int(&args[0]);
    if !(1..=DAY_NUMBER_MAX).contains(&number) {
        scope.ctx.warn(&Error::DayNumberOutOfRange { number });
        return Ok(Datum::Null);
    }
    // Year 0 is treated as having 365 days.
    let (year, month, day) = rutile_types::time::date_from_day_number(number.max(366));
    let early = (number < 366).then(|| rutile_types::time::date_from_day_number(number + 365));
    let (year, month, day) = early.map_or((year, month, day), |(_, month, day)| (0, month, day));
    Ok(Time::date(year, month, day).into())
}

fn last_day(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let time = as_time(&args[0]);
    if time.month() == 0 {
        return Ok(Datum::Null);
    }
    let day = rutile_types::time::days_in_month(time.year(), time.month());
    Ok(Time::date(time.year(), time.month(), day).into())
}

/// Appends the session's `lc_time_names` locale to the arguments, so that a pushed-down call uses the same
/// names.
pub(super) fn with_locale(ctx: &EvalContext, mut args: Vec<Expr>) -> Vec<Expr> {
    if ctx.time_names.name != Locale::english().name {
        args.push(Expr::string(ctx.time_names.name, Collation::Utf8mb4Bin));
    }
    args
}

/// Returns the locale appended by [`with_locale`], or English by default.
pub(super) fn locale_arg(arg: Option<&Datum>) -> &'static Locale {
    arg.and_then(Datum::as_str).and_then(Locale::find).unwrap_or(Locale::english())
}

fn resolve_name(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [date] = <[Expr; 1]>::try_from(args)
        .map_err(|_| Error::WrongParamCount { function: entry.function.name.into() })?;
    let collation = ctx.connection_collation;
    let date = registry::convert_arg(ctx, date, Day, collation);
    let field_type = FieldType::varchar(LENGTH_UNSPECIFIED, collation);
    Ok(entry.call(with_locale(ctx, vec![date]), field_type, collation))
}

fn dayname(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let days = locale_arg(args.get(1)).days();
    Ok(complete_date(args).map(|t| days[weekday_of(t.day_number()) as usize].to_string()).into())
}

fn monthname(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let month = as_time(&args[0]).month() as usize;
    Ok(month.checked_sub(1).map(|m| locale_arg(args.get(1)).months()[m].to_string()).into())
}

/// DATE() is a cast.
fn resolve_date(_: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let arg = args.into_iter().next().unwrap_or_else(Expr::null);
    Ok(registry::explicit_cast(arg, FieldType::date()))
}

fn date(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(as_time(&args[0]).to_date().into())
}

fn time(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(as_duration(&args[0]).into())
}

/// Returns the time unit named by a literal argument.
pub(super) fn unit_arg(expr: &Expr) -> Result<IntervalUnit> {
    let name = if let Expr::Literal { value, .. } = expr { value.as_str() } else { None };
    name.and_then(IntervalUnit::parse).ok_or_else(|| Error::WrongArguments { to: "INTERVAL".into() })
}

fn resolve_extract(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [unit, arg] =
        <[Expr; 2]>::try_from(args).map_err(|_| Error::WrongParamCount { function: "extract".into() })?;
    let kind = unit_arg(&unit)?;
    let date_only = !kind.has_time();
    let arg = if date_only {
        registry::to_fuzzy_time(arg)
    } else if arg.field_type().is_temporal() {
        arg
    } else if kind.fields().is_some_and(|f| *f.start() == 2) && looks_like_datetime(&arg) {
        registry::to_fuzzy_time(arg)
    } else {
        registry::cast(arg, FieldType::time(6))
    };
    Ok(entry.call(vec![unit, arg], FieldType::bigint(), Collation::Binary))
}

/// Decides whether the argument of EXTRACT(DAY_HOUR …) and similar units is a datetime, whose day is the day
/// of the month, or a TIME, whose day is a count of days.
fn looks_like_datetime(arg: &Expr) -> bool {
    match arg {
        number if number.field_type().is_numeric() => true,
        Expr::Literal { value, .. } => value.as_str().is_some_and(|t| {
            // `10:11:12` would also parse as a date.
            let is_clock =
                t.bytes().position(|b| !b.is_ascii_digit()).is_some_and(|at| t.as_bytes()[at] == b':');
            !is_clock && parse_datetime(t, DateRules::fuzzy()).is_some_and(|p| p.has_time || t.len() >= 8)
        }),
        _ => true,
    }
}

fn extract(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let unit = unit_arg(&scope.call.args[0])?;
    let (sign, fields) = match &args[1] {
        Datum::Duration(d) => {
            let sign = if d.is_negative() { -1 } else { 1 };
            let h = i64::from(d.hours());
            let m = i64::from(d.minutes());
            let s = i64::from(d.seconds());
            (sign, [0, 0, 0, h, m, s, i64::from(d.micros())])
        }
        other => {
            let p = as_time(other).parts();
            let values = [p.year, p.month, p.day, p.hour, p.minute, p.second, p.micros];
            (1, values.map(i64::from))
        }
    };
    let value = match unit {
        IntervalUnit::Year => fields[0],
        IntervalUnit::Quarter => (fields[1] + 2) / 3,
        IntervalUnit::Month => fields[1],
        IntervalUnit::Week => match complete_date(&args[1..]) {
            Some(t) => i64::from(week_of(t, WeekMode::new(i64::from(scope.ctx.default_week_format))).0),
            None => return Ok(Datum::Null),
        },
        IntervalUnit::Day => fields[2],
        IntervalUnit::Hour => fields[3],
        IntervalUnit::Minute => fields[4],
        IntervalUnit::Second => fields[5],
        IntervalUnit::Microsecond => fields[6],
        composite => {
            let range = composite.fields().unwrap_or(0..=0);
            range.fold(0, |n, i| n * if i == 6 { 1_000_000 } else { 100 } + fields[i])
        }
    };
    Ok(Datum::Int(value * sign))
}

/// Returns the text of a temporal literal such as DATE'…'. Callers require it to be complete and valid (error
/// 1525).
fn literal_text(args: &[Expr]) -> &str {
    match args.first() {
        Some(Expr::Literal { value, .. }) => value.as_str().unwrap_or_default(),
        _ => "",
    }
}

fn resolve_date_literal(ctx: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let text = literal_text(&args);
    let parsed =
        parse_datetime(text, DateRules::from_sql_mode(ctx.sql_mode)).filter(|p| !p.truncated && !p.has_time);
    let invalid = || Error::IncorrectValue { kind: "DATE".to_owned(), value: text.to_string() };
    crate::convert::warn_deprecated_delimiter(ctx, text, parsed.as_ref());
    let value = parsed.ok_or_else(invalid)?.parts.pack();
    Ok(Expr::literal(value.into(), FieldType::date().with_not_null(true)))
}

fn resolve_time_literal(ctx: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let text = literal_text(&args);
    let parsed = parse_duration(text).filter(|p| !p.truncated && !p.out_of_range);
    // A leading date part must be valid.
    let has_date = parse_datetime(text, DateRules::fuzzy()).is_some_and(|p| p.has_time) && text.contains('-');
    let parsed = parsed
        .filter(|_| !has_date || parse_datetime(text, DateRules::from_sql_mode(ctx.sql_mode)).is_some());
    let parsed =
        parsed.ok_or_else(|| Error::IncorrectValue { kind: "TIME".to_owned(), value: text.to_string() })?;
    Ok(Expr::literal(parsed.round(6, false).into(), FieldType::time(parsed.fsp).with_not_null(true)))
}

fn resolve_timestamp_literal(ctx: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let text = literal_text(&args);
    let invalid = || Error::IncorrectValue { kind: "DATETIME".to_owned(), value: text.to_string() };
    let parsed =
        parse_datetime(text, DateRules::from_sql_mode(ctx.sql_mode)).filter(|p| !p.truncated && p.has_time);
    crate::convert::warn_deprecated_delimiter(ctx, text, parsed.as_ref());
    let parsed = parsed.ok_or_else(invalid)?;
    let time = parsed.round(6, false).ok_or_else(invalid)?;
    let time = match parsed.offset {
        Some(offset) => {
            let utc = time.add_micros(-i64::from(offset) * 1_000_000).ok_or_else(invalid)?;
            ctx.time_zone.utc_to_local(utc)
        }
        None => time,
    };
    Ok(Expr::literal(time.into(), FieldType::datetime(parsed.fsp).with_not_null(true)))
}
