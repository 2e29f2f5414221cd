//! Date and time arithmetic, time zone conversion and Unix timestamps.

use super::{as_duration, as_time, unit_arg};
use crate::context::EvalContext;
use crate::convert;
use crate::expr::{CallContext, Expr, ScalarFunction, Volatility};
use crate::func::registry;
use crate::func::registry::{Arg, FunctionEntry, TypeContext, ret};
use crate::func::string::int;

use Arg::{Int, Number, Str};
use rutile_error::{Error, Result};
use rutile_types::field_type::Family;
use rutile_types::sql_mode::SqlMode;
use rutile_types::time::interval::{Interval, IntervalUnit};
use rutile_types::time::parse::{DateRules, datetime_from_number, parse_datetime, parse_duration};
use rutile_types::time::zone::UNIX_SECONDS_MAX;
use rutile_types::{Collation, Datum, Decimal, Duration, FieldType, MysqlType, Time, TimeZone};

/// Registry entries for the date and time arithmetic functions.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(ScalarFunction::strict("date_add", date_add), 2, 3, resolve_date_add),
    FunctionEntry::custom(ScalarFunction::strict("date_sub", date_add), 2, 3, resolve_date_add),
    FunctionEntry::custom(ScalarFunction::strict("timestampadd", unreachable), 3, 3, resolve_timestampadd),
    FunctionEntry::custom(
        ScalarFunction::strict("timestampdiff", timestampdiff),
        3,
        3,
        resolve_timestampdiff,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("datediff", datediff), 2, 2, &[Arg::CompleteDate], ret::int),
    FunctionEntry::custom(ScalarFunction::strict("timediff", timediff), 2, 2, resolve_timediff),
    FunctionEntry::custom(ScalarFunction::strict("addtime", addtime), 2, 2, resolve_addtime),
    FunctionEntry::custom(ScalarFunction::strict("subtime", addtime), 2, 2, resolve_addtime),
    FunctionEntry::custom(ScalarFunction::strict("timestamp", timestamp), 1, 2, resolve_timestamp),
    FunctionEntry::fixed(ScalarFunction::strict("makedate", makedate), 2, 2, &[Int], ret::date),
    FunctionEntry::fixed(ScalarFunction::strict("maketime", maketime), 3, 3, &[Int, Int, Number], third_fsp),
    FunctionEntry::fixed(ScalarFunction::strict("sec_to_time", sec_to_time), 1, 1, &[Number], first_fsp),
    FunctionEntry::fixed(
        ScalarFunction::strict("time_to_sec", time_to_sec),
        1,
        1,
        &[Arg::Duration],
        ret::int,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("period_add", period_add), 2, 2, &[Int], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("period_diff", period_diff), 2, 2, &[Int], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::strict("convert_tz", convert_tz),
        3,
        3,
        &[Arg::CompleteTime, Str, Str],
        ret::datetime,
    ),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("unix_timestamp", unix_timestamp).volatility(Volatility::Stable),
        0,
        1,
        resolve_unix_timestamp,
    ),
    FunctionEntry::custom(
        ScalarFunction::strict("from_unixtime", from_unixtime).volatility(Volatility::Stable),
        1,
        2,
        resolve_from_unixtime,
    ),
];

fn unreachable(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Err(Error::internal(format!("{} should have been rewritten during resolution", scope.call.func.name)))
}

fn resolve_date_add(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    if args.len() == 2 {
        // ADDDATE(d, n) counts days.
        args.push(Expr::string("DAY", Collation::Utf8mb4Bin));
    }
    let [base, amount, unit] = <[Expr; 3]>::try_from(args)
        .map_err(|_| Error::WrongParamCount { function: entry.function.name.into() })?;
    let kind = unit_arg(&unit)?;
    let amount = if kind.fields().is_some() {
        registry::to_string(ctx, amount, None)
    } else if kind == IntervalUnit::Second {
        let scale = amount.field_type().decimal_scale().min(6);
        registry::cast(amount, FieldType::decimal(30, scale))
    } else {
        registry::to_int(amount)
    };
    let amount_fsp = if kind.has_micros() {
        6
    } else if kind == IntervalUnit::Second {
        amount.field_type().decimals
    } else {
        0
    };
    let from = base.field_type();
    let fsp = from.fsp().max(amount_fsp);
    let field_type = match from.family() {
        Family::Time if from.tp == MysqlType::Date && !kind.has_time() => FieldType::date(),
        Family::Time => FieldType::datetime(fsp),
        Family::Duration if kind.has_time() && kind.fields().is_none_or(|f| *f.start() > 2) => {
            FieldType::time(fsp)
        }
        Family::Duration => FieldType::datetime(fsp),
        _ => FieldType::varchar(29, ctx.connection_collation),
    };
    let base = match from.family() {
        Family::Duration if field_type.tp != MysqlType::Time => {
            registry::cast(base, FieldType::datetime(fsp))
        }
        Family::Time | Family::Duration => base,
        Family::Json => registry::resolve(ctx, "json_unquote", vec![base])?,
        _ => registry::to_string(ctx, base, None),
    };
    Ok(entry.call(vec![base, amount, unit], field_type, Collation::Binary))
}

fn interval_arg(scope: &CallContext<'_>, amount: &Datum) -> Result<Interval> {
    let unit = unit_arg(&scope.call.args[2])?;
    let interval = match (unit.fields(), amount) {
        (Some(fields), text) => Interval::parse(text.as_str().unwrap_or_default(), fields),
        (None, Datum::Decimal(seconds)) => {
            let micros = seconds.rescale(6).unscaled_i128().unwrap_or(i128::MAX / 4);
            Interval { months: 0, micros }
        }
        (None, Datum::UInt(n)) => Interval::new(i64::try_from(*n).unwrap_or(i64::MAX), unit),
        (None, n) => Interval::new(int(n), unit),
    };
    Ok(if scope.call.func.name == "date_sub" { interval.negate() } else { interval })
}

fn overflow(scope: &CallContext<'_>) -> Result<Datum> {
    scope.ctx.bad_value(Error::DatetimeOverflow { function: "datetime" })?;
    Ok(Datum::Null)
}

fn date_add(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let interval = interval_arg(scope, &args[1])?;
    match &args[0] {
        Datum::Time(time) if time.has_zero_in_date() => Ok(Datum::Null),
        Datum::Time(time) => match interval.add_to(*time) {
            Some(sum) => Ok(sum.into()),
            None => overflow(scope),
        },
        Datum::Duration(d) => {
            let sum = i64::try_from(i128::from(d.0) + interval.micros).map(Duration);
            match sum.map(Duration::clamp) {
                Ok((sum, true)) => Ok(sum.into()),
                _ => overflow(scope),
            }
        }
        text => add_to_text(scope, text, interval),
    }
}

/// Adds an interval to a string. The result is a string, formatted as a date if neither the input nor the
/// unit has a time part.
fn add_to_text(scope: &CallContext<'_>, base: &Datum, interval: Interval) -> Result<Datum> {
    let text = base.as_str().unwrap_or_default();
    let number = || text.parse::<i64>().ok().and_then(|n| datetime_from_number(n, DateRules::fuzzy()));
    let parsed = parse_datetime(text, DateRules::fuzzy()).or_else(number);
    convert::warn_deprecated_delimiter(scope.ctx, text, parsed.as_ref());
    let Some(parsed) = parsed.filter(|p| !p.parts.pack().has_zero_in_date()) else {
        scope.ctx.bad_value(Error::IncorrectTemporal { kind: "datetime", value: text.to_string() })?;
        return Ok(Datum::Null);
    };
    if parsed.truncated {
        scope.ctx.bad_value(Error::TruncatedWrongValue { kind: "datetime", value: text.to_string() })?;
    }
    let Some(sum) = interval.add_to(parsed.parts.pack()) else { return overflow(scope) };
    let has_time = parsed.has_time || unit_arg(&scope.call.args[2])?.has_time();
    let fsp = if sum.micros() == 0 { 0 } else { 6 };
    Ok(Datum::String(if has_time { sum.format_datetime(fsp) } else { sum.format_date() }))
}

/// TIMESTAMPADD(unit, n, d) is DATE_ADD(d, INTERVAL n unit).
fn resolve_timestampadd(ctx: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [unit, amount, base] = <[Expr; 3]>::try_from(args)
        .map_err(|_| Error::WrongParamCount { function: "timestampadd".into() })?;
    registry::resolve(ctx, "date_add", vec![base, amount, unit])
}

fn resolve_timestampdiff(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [unit, a, b] = <[Expr; 3]>::try_from(args)
        .map_err(|_| Error::WrongParamCount { function: "timestampdiff".into() })?;
    unit_arg(&unit)?;
    let to_datetime = |arg| registry::convert_arg(ctx, arg, Arg::CompleteTime, Collation::Binary);
    let args = vec![unit, to_datetime(a), to_datetime(b)];
    Ok(entry.call(args, FieldType::bigint(), Collation::Binary))
}

/// Returns the number of complete months from `a` to `b`.
fn months_between(a: Time, b: Time) -> i64 {
    let (earlier, later, sign) = if a <= b { (a, b, 1) } else { (b, a, -1) };
    let index = |t: Time| i64::from(t.year()) * 12 + i64::from(t.month());
    let day_and_time = |t: Time| (t.day(), t.time_of_day());
    let incomplete = i64::from(day_and_time(later) < day_and_time(earlier));
    sign * (index(later) - index(earlier) - incomplete)
}

fn timestampdiff(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let unit = unit_arg(&scope.call.args[0])?;
    let a = as_time(&args[1]);
    let b = as_time(&args[2]);
    if a.has_zero_in_date() || b.has_zero_in_date() {
        return Ok(Datum::Null);
    }
    Ok(Datum::Int(match unit {
        IntervalUnit::Year => months_between(a, b) / 12,
        IntervalUnit::Quarter => months_between(a, b) / 3,
        IntervalUnit::Month => months_between(a, b),
        unit => (i128::from(b.to_micros() - a.to_micros()) / unit.micros()) as i64,
    }))
}

fn datediff(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let a = as_time(&args[0]);
    let b = as_time(&args[1]);
    if a.has_zero_in_date() || b.has_zero_in_date() {
        return Ok(Datum::Null);
    }
    Ok(Datum::Int(a.day_number() - b.day_number()))
}

/// Returns true if the string is a full datetime rather than a TIME. In a datetime, the first separator is
/// not a colon.
fn is_datetime_text(text: &str) -> bool {
    let text = text.trim();
    let is_date = match text.bytes().position(|b| !b.is_ascii_digit()) {
        None | Some(0) => text.len() >= 14,
        Some(at) => !matches!(text.as_bytes()[at], b':' | b' ' | b'.') || at >= 14,
    };
    is_date && parse_datetime(text, DateRules::fuzzy()).is_some()
}

fn resolve_timediff(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let fsp = args.iter().map(registry::fsp_of).max().unwrap_or(0);
    let args = args.into_iter().map(|arg| temporal_arg(ctx, arg)).collect();
    Ok(entry.call(args, FieldType::time(fsp), Collation::Binary))
}

/// Converts a non-temporal, non-numeric argument to a string. Whether a string or number is a datetime or a
/// time depends on its value.
fn temporal_arg(ctx: &EvalContext, arg: Expr) -> Expr {
    let ty = arg.field_type();
    if ty.is_temporal() || ty.is_numeric() { arg } else { registry::to_string(ctx, arg, None) }
}

/// The largest valid TIME in `HHMMSS` numeric form.
const TIME_NUMBER_MAX: i64 = 8_385_959;

/// Returns an argument in microseconds, and whether it is a datetime (counted from day 0) rather than a TIME.
fn micros_arg(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Result<Option<(i64, bool)>> {
    let value = &args[index];
    let ty = scope.arg_type(index);
    Ok(match value {
        Datum::Duration(d) => Some((d.0, false)),
        Datum::Time(t) => Some((t.to_micros(), true)),
        number if ty.is_numeric() => {
            let int_part = convert::to_decimal(scope.ctx, number, ty)?.truncate(0).to_i64().0;
            if int_part > TIME_NUMBER_MAX {
                convert::to_time(scope.ctx, number, ty, 6, DateRules::fuzzy())?
                    .map(|time| (time.to_micros(), true))
            } else {
                convert::to_duration(scope.ctx, number, ty, 6)?.map(|time| (time.0, false))
            }
        }
        other => {
            let text = other.as_str().unwrap_or_default();
            if is_datetime_text(text) {
                parse_datetime(text, DateRules::fuzzy()).map(|p| (p.parts.pack().to_micros(), true))
            } else if let Some(parsed) = parse_duration(text) {
                Some((parsed.value.0, false))
            } else {
                scope.ctx.bad_value(Error::TruncatedWrongValue { kind: "time", value: text.to_string() })?;
                None
            }
        }
    })
}

fn clamp_duration(scope: &CallContext<'_>, micros: i64) -> Result<Datum> {
    let (value, exact) = Duration(micros).clamp();
    if !exact {
        scope
            .ctx
            .bad_value(Error::TruncatedWrongValue { kind: "time", value: Duration(micros).format(0) })?;
    }
    Ok(value.into())
}

fn timediff(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let (Some((a, a_date)), Some((b, b_date))) = (micros_arg(scope, args, 0)?, micros_arg(scope, args, 1)?)
    else {
        return Ok(Datum::Null);
    };
    if a_date != b_date { Ok(Datum::Null) } else { clamp_duration(scope, a - b) }
}

fn resolve_addtime(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let [base, amount] = <[Expr; 2]>::try_from(args)
        .map_err(|_| Error::WrongParamCount { function: entry.function.name.into() })?;
    let amount_fsp = registry::fsp_of(&amount);
    let amount = registry::cast(amount, FieldType::time(6));
    let from = base.field_type();
    let fsp = from.fsp().max(amount_fsp);
    let field_type = match from.family() {
        Family::Time => FieldType::datetime(fsp),
        Family::Duration => FieldType::time(fsp),
        _ => FieldType::varchar(29, ctx.connection_collation),
    };
    Ok(entry.call(vec![temporal_arg(ctx, base), amount], field_type, Collation::Binary))
}

/// Returns true for a date with a zero month or day.
fn is_incomplete(value: &Datum) -> bool {
    match value {
        Datum::Time(time) => time.has_zero_in_date(),
        text => text
            .as_str()
            .and_then(|text| parse_datetime(text, DateRules::fuzzy()))
            .is_some_and(|parsed| parsed.parts.pack().has_zero_in_date()),
    }
}

fn addtime(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let Some((base, is_date)) = micros_arg(scope, args, 0)? else { return Ok(Datum::Null) };
    let amount = as_duration(&args[1]).0;
    let sum = if scope.call.func.name == "subtime" { base - amount } else { base + amount };
    let as_text = scope.return_type().is_string();
    if is_date && is_incomplete(&args[0]) {
        return Ok(Datum::Null);
    }
    if is_date {
        let Some(time) = Time::from_micros(sum) else { return overflow(scope) };
        let fsp = if time.micros() == 0 { 0 } else { 6 };
        return Ok(if as_text { Datum::String(time.format_datetime(fsp)) } else { time.into() });
    }
    let value = clamp_duration(scope, sum)?;
    Ok(match value {
        Datum::Duration(d) if as_text => Datum::String(d.format(if d.micros() == 0 { 0 } else { 6 })),
        other => other,
    })
}

fn resolve_timestamp(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let fsp = args.iter().map(registry::fsp_of).max().unwrap_or(0);
    let mut args = args.into_iter();
    let base = args.next().unwrap_or_else(Expr::null);
    let mut converted = vec![registry::cast(base, FieldType::datetime(6))];
    converted.extend(args.map(|a| registry::cast(a, FieldType::time(6))));
    Ok(entry.call(converted, FieldType::datetime(fsp), Collation::Binary))
}

fn timestamp(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let base = as_time(&args[0]);
    let amount = args.get(1).map_or(0, |a| as_duration(a).0);
    Ok(if amount == 0 { base.into() } else { base.add_micros(amount).into() })
}

fn makedate(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let year = int(&args[0]);
    let day = int(&args[1]);
    if !(1..=i64::from(u32::MAX)).contains(&day) || !(0..=9999).contains(&year) {
        return Ok(Datum::Null);
    }
    let year = match year {
        0..=69 => year + 2000,
        70..=99 => year + 1900,
        other => other,
    };
    let number = rutile_types::time::day_number(year as u32, 1, 1) + day - 1;
    let (y, m, d) = rutile_types::time::date_from_day_number(number);
    Ok(if m == 0 { Datum::Null } else { Time::date(y, m, d).into() })
}

fn first_fsp(t: &TypeContext<'_>) -> FieldType {
    FieldType::time(t.args[0].field_type().fsp())
}

fn third_fsp(t: &TypeContext<'_>) -> FieldType {
    FieldType::time(t.args[2].field_type().fsp())
}

fn seconds_as_micros(scope: &CallContext<'_>, value: &Datum) -> i64 {
    let truncates = scope.ctx.sql_mode.contains(SqlMode::TIME_TRUNCATE_FRACTIONAL);
    let decimal = match value {
        Datum::Int(v) => Decimal::from(*v),
        Datum::UInt(v) => Decimal::from(*v),
        Datum::Decimal(v) => *v,
        Datum::Double(v) => Decimal::from_f64(*v).unwrap_or(Decimal::ZERO),
        _ => Decimal::ZERO,
    };
    let limit = 100_000_000_000_000_000;
    let decimal = if truncates { decimal.truncate(6) } else { decimal };
    decimal
        .rescale(6)
        .unscaled_i128()
        .map_or(limit, |v| v.clamp(-i128::from(limit), i128::from(limit)) as i64)
}

fn maketime(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let hour = int(&args[0]);
    let minute = int(&args[1]);
    let micros = seconds_as_micros(scope, &args[2]);
    // Fractional seconds may round up to a full minute.
    let is_minute = micros == 60_000_000 && !matches!(args[2], Datum::Int(_) | Datum::UInt(_));
    if !(0..60).contains(&minute) || !((0..60_000_000).contains(&micros) || is_minute) {
        return Ok(Datum::Null);
    }
    let hour_micros = hour.clamp(-10_000, 10_000) * 3_600_000_000;
    let rest = minute * 60_000_000 + micros;
    clamp_duration(scope, if hour < 0 { hour_micros - rest } else { hour_micros + rest })
}

fn sec_to_time(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    clamp_duration(scope, seconds_as_micros(scope, &args[0]))
}

fn time_to_sec(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(as_duration(&args[0]).0 / 1_000_000))
}

/// Converts a YYMM or YYYYMM period to months since year 0.
fn period_months(scope: &CallContext<'_>, value: &Datum) -> Result<i64> {
    let period = int(value);
    let mut year = period / 100;
    let month = period % 100;
    if period <= 0 || period > i64::from(u32::MAX) || !(1..=12).contains(&month) {
        return Err(Error::WrongArguments { to: scope.call.func.name.into() });
    }
    year += match year {
        0..=69 => 2000,
        70..=99 => 1900,
        _ => 0,
    };
    Ok(year * 12 + month - 1)
}

fn period_add(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    // MySQL computes in unsigned arithmetic that wraps around.
    let months = period_months(scope, &args[0])?.wrapping_add(int(&args[1])) as u64;
    Ok(Datum::Int((months / 12).wrapping_mul(100).wrapping_add(months % 12 + 1) as i64))
}

fn period_diff(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(period_months(scope, &args[0])? - period_months(scope, &args[1])?))
}

fn convert_tz(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let time = as_time(&args[0]);
    let zone =
        |value: &Datum| TimeZone::resolve(value.as_str().unwrap_or_default(), &scope.ctx.system_zone).ok();
    let (Some(from), Some(to)) = (zone(&args[1]), zone(&args[2])) else { return Ok(Datum::Null) };
    if time.has_zero_in_date() {
        return Ok(Datum::Null);
    }
    let micros = from.to_unix_micros(time);
    if !(1..=UNIX_SECONDS_MAX * 1_000_000).contains(&micros) {
        return Ok(time.into());
    }
    Ok(to.from_unix_micros(micros).into())
}

fn resolve_unix_timestamp(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let Some(arg) = args.into_iter().next() else {
        return Ok(entry.call(Vec::new(), FieldType::bigint(), Collation::Binary));
    };
    let is_date = |text: &str| parse_datetime(text, DateRules::fuzzy()).is_some();
    let fsp = match &arg {
        // A string that is not a valid date gets the maximum precision.
        Expr::Literal { value: Datum::String(text), .. } if !is_date(text) => 6,
        arg => registry::fsp_of(arg),
    };
    let field_type =
        if fsp == 0 { FieldType::bigint() } else { FieldType::decimal(12 + u32::from(fsp), fsp) };
    if arg.field_type().is_timestamp() {
        return Ok(super::timestamp::call(&super::timestamp::SECONDS, arg, field_type));
    }
    Ok(entry.call(vec![arg], field_type, Collation::Binary))
}

fn unix_timestamp(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    unix_timestamp_in(scope, args, &scope.ctx.time_zone)
}

/// Evaluates UNIX_TIMESTAMP for an argument in the given time zone.
pub(super) fn unix_timestamp_in(scope: &CallContext<'_>, args: &[Datum], zone: &TimeZone) -> Result<Datum> {
    let micros = match args.first() {
        None => scope.ctx.now_micros,
        Some(Datum::Null) => return Ok(Datum::Null),
        // An invalid date yields 0, not NULL.
        Some(value) => match convert::to_time(scope.ctx, value, scope.arg_type(0), 6, DateRules::fuzzy())? {
            Some(time) if !time.has_zero_in_date() => zone.to_unix_micros(time),
            _ => 0,
        },
    };
    let micros = if (0..=UNIX_SECONDS_MAX * 1_000_000 + 999_999).contains(&micros) { micros } else { 0 };
    if scope.return_type().family() == Family::Int {
        return Ok(Datum::Int(micros / 1_000_000));
    }
    Ok(Decimal::from_i128(i128::from(micros), 6).truncate(i64::from(scope.return_type().decimals)).into())
}

fn resolve_from_unixtime(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let mut args = args.into_iter();
    let seconds = registry::to_number(args.next().unwrap_or_else(Expr::null));
    let fsp = seconds.field_type().fsp();
    let time = entry.call(vec![seconds], FieldType::datetime(fsp), Collation::Binary);
    match args.next() {
        None => Ok(time),
        Some(pattern) => registry::resolve(ctx, "date_format", vec![time, pattern]),
    }
}

fn from_unixtime(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let micros = seconds_as_micros(scope, &args[0]);
    if !(0..=UNIX_SECONDS_MAX * 1_000_000 + 999_999).contains(&micros) {
        return Ok(Datum::Null);
    }
    let time = scope.ctx.time_zone.from_unix_micros(micros).and_then(|t| t.round(scope.return_type().fsp()));
    Ok(time.into())
}
