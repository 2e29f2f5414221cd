//! Column assignment: converts a value to a column's type for INSERT and UPDATE, with errors that name the
//! column and the row.

use std::borrow::Cow;

use rutile_error::{Error, Result};
use rutile_spatial::Stored;
use rutile_types::datum::Datum;
use rutile_types::decimal::Decimal;
use rutile_types::field_type::{Family, FieldType, LENGTH_UNSPECIFIED, MysqlType, NOT_FIXED_DECIMALS};
use rutile_types::format::{to_bytes, to_text};
use rutile_types::json::{Json, JsonParseError, JsonView, scalar};
use rutile_types::number::Consumed;
use rutile_types::sql_mode::SqlMode;
use rutile_types::text::charset::printable;
use rutile_types::time::duration::{DURATION_MICROS_MAX, Duration};
use rutile_types::time::parse::DateRules;
use rutile_types::time::zone::TimeZone;
use rutile_types::time::{Time, parse};
use rutile_types::{Collation, json, number};

use crate::context::{EvalContext, OnBadValue};
use crate::convert;

/// The column being assigned, and the 1-based row number within the statement.
#[derive(Debug, Clone, Copy)]
pub struct AssignTarget<'a> {
    pub column: &'a str,
    pub row: u64,
    pub field_type: &'a FieldType,
}

impl AssignTarget<'_> {
    fn out_of_range(&self) -> Error {
        Error::OutOfRangeColumn { column: self.column.to_string(), row: self.row }
    }

    fn truncated(&self) -> Error {
        Error::DataTruncated { column: self.column.to_string(), row: self.row }
    }

    fn incorrect(&self, kind: &'static str, value: String) -> Error {
        Error::IncorrectColumn { kind, value, column: self.column.to_string(), row: self.row }
    }

    fn too_long(&self) -> Error {
        Error::DataTooLong { column: self.column.to_string(), row: self.row }
    }

    /// Fails with `strict` in a strict statement, else warns with `lenient`.
    fn report(&self, ctx: &EvalContext, strict: Error, lenient: Error) -> Result<()> {
        match ctx.on_bad_value {
            OnBadValue::Fail => Err(strict),
            OnBadValue::Warn => {
                ctx.warn(&lenient);
                Ok(())
            }
        }
    }

    fn incorrect_temporal(&self, kind: &'static str, value: String) -> Error {
        Error::IncorrectTemporalColumn { kind, value, column: self.column.to_string(), row: self.row }
    }
}

/// Converts a value to a column's type. A value that does not fit becomes the nearest valid value with a
/// warning, unless the statement is strict (`EvalContext::on_bad_value`).
///
/// NULL is passed through: the caller applies defaults and then checks NOT NULL.
///
/// A value is converted between UTC and the session time zone if only one of the two types is TIMESTAMP.
///
/// # Errors
///
/// In strict mode, fails if the value is out of range, truncated or invalid. Invalid JSON, geometry and
/// VECTOR values fail in any mode.
pub fn assign(ctx: &EvalContext, value: Datum, from: &FieldType, target: &AssignTarget<'_>) -> Result<Datum> {
    let to = target.field_type;
    match (&value, to.family()) {
        (Datum::Null, _) => Ok(Datum::Null),
        (Datum::Time(utc), _) if from.is_timestamp() && !to.is_timestamp() => {
            let local = Datum::Time(ctx.time_zone.utc_to_local(*utc));
            assign(ctx, local, &FieldType::datetime(from.fsp()), target)
        }
        (Datum::Bytes(document), family) if from.family() == Family::Json && family != Family::Json => {
            assign_from_json(ctx, &JsonView::new(document).to_tree(), target)
        }
        (_, Family::Time | Family::Duration | Family::Json) if from.family() == Family::Enum => {
            assign_text(ctx, to_text(&value, from), target)
        }
        (_, Family::Int) if to.tp == MysqlType::Year => assign_year(ctx, &value, from, target),
        (_, Family::Int) if to.tp == MysqlType::Bit => assign_bit(ctx, &value, from, target),
        (_, Family::Int) => assign_int(ctx, &value, from, target),
        (_, Family::Double) => assign_double(ctx, &value, from, target),
        (_, Family::Decimal) => assign_decimal(ctx, &value, from, target),
        (_, Family::Time) => assign_time(ctx, &value, from, target),
        (_, Family::Duration) => assign_duration(ctx, &value, from, target),
        (_, Family::String) if to.is_geometry() => assign_geometry(value, from, to),
        // CHAR and VARCHAR get the plain number, whatever the display format of BIT, FLOAT or ZEROFILL.
        (Datum::Int(_) | Datum::UInt(_) | Datum::Double(_), Family::String)
            if from.is_numeric() && !to.is_blob() =>
        {
            assign_string(ctx, value, &FieldType::double(), target)
        }
        (_, Family::String) => assign_string(ctx, value, from, target),
        (_, Family::Enum) => assign_enum(ctx, &value, from, target),
        (_, Family::Json) => assign_json(&value, from, target),
        (_, Family::Null) => Ok(Datum::Null),
    }
}

fn assign_text(ctx: &EvalContext, text: String, target: &AssignTarget<'_>) -> Result<Datum> {
    assign(ctx, Datum::String(text), &FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Utf8mb4Bin), target)
}

/// Assigns a JSON value to a column of another type. Numeric and temporal columns get the value of a scalar,
/// and all others the text of the document, including the quotes of a string.
fn assign_from_json(ctx: &EvalContext, value: &Json, target: &AssignTarget<'_>) -> Result<Datum> {
    let to = target.field_type;
    let invalid = |kind| ctx.bad_value(Error::InvalidJsonCast { kind, column: target.column.to_owned() });
    let (kind, exact) = match (to.family(), value) {
        (Family::Int, _) if to.tp != MysqlType::Bit => ("INTEGER", scalar::to_integer(value)),
        (Family::Decimal, _) => ("DECIMAL", scalar::to_decimal(value).map(Datum::Decimal)),
        (Family::Double, _) => ("DOUBLE", scalar::to_double(value).map(Datum::Double)),
        (Family::Time, Json::String(_) | Json::Date(_) | Json::DateTime(_) | Json::Timestamp(_))
        | (Family::Duration, Json::String(_) | Json::Time(_)) => {
            return assign_text(ctx, value.to_unquoted(), target);
        }
        (Family::Time | Family::Duration, _) => {
            invalid("DATE/TIME/DATETIME/TIMESTAMP")?;
            return Ok(implicit_default(to));
        }
        _ => return assign_text(ctx, value.to_string(), target),
    };
    let number = match exact {
        Some(number) => number,
        None => {
            invalid(kind)?;
            let text = if matches!(value, Json::String(_)) { value.to_unquoted() } else { String::new() };
            let prefix = number::parse_decimal(&text).0;
            Datum::Decimal(if to.is_integer() { prefix.truncate(0) } else { prefix })
        }
    };
    assign(ctx, number, &FieldType::double(), target)
}

fn is_text(value: &Datum, from: &FieldType) -> bool {
    matches!(value, Datum::String(_)) || (matches!(value, Datum::Bytes(_)) && !from.unsigned)
}

/// Like [`to_text`], but borrows strings.
fn as_text<'a>(value: &'a Datum, from: &FieldType) -> Cow<'a, str> {
    match value {
        Datum::String(text) => Cow::Borrowed(text),
        other => Cow::Owned(to_text(other, from)),
    }
}

/// Converts any value to a decimal, exactly if possible, for integer and decimal columns.
fn exact_number(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
    kind: &'static str,
) -> Result<Decimal> {
    if let Datum::Bytes(bytes) = value
        && !is_text(value, from)
        && !bits_from_bytes(bytes).1
    {
        return Ok(Decimal::max(65, 0));
    }
    if !is_text(value, from) {
        return convert::to_decimal(ctx, value, from);
    }
    let text = as_text(value, from);
    let (number, consumed) = number::parse_decimal(&text);
    match consumed {
        Consumed::All => {}
        Consumed::Nothing => ctx.bad_value(target.incorrect(kind, text.into_owned()))?,
        Consumed::Prefix if kind == "decimal" => {
            target.report(ctx, target.incorrect(kind, text.into_owned()), target.truncated())?
        }
        Consumed::Prefix => ctx.bad_value(target.truncated())?,
    }
    Ok(number)
}

fn assign_int(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let to = target.field_type;
    let (low, high) = to.signed_range();
    match value {
        Datum::Int(v) if !to.unsigned && (low..=high).contains(v) => return Ok(Datum::Int(*v)),
        Datum::Int(v) if to.unsigned && *v >= 0 && *v as u64 <= to.unsigned_max() => {
            return Ok(Datum::UInt(*v as u64));
        }
        Datum::UInt(v) if from.family() == Family::Int && to.unsigned && *v <= to.unsigned_max() => {
            return Ok(Datum::UInt(*v));
        }
        // Fast path for plain digit strings, as found in imported files.
        Datum::String(text) if text.len() < 19 && text.bytes().all(|byte| byte.is_ascii_digit()) => {
            match text.parse::<i64>() {
                Ok(v) if !to.unsigned && v <= high => return Ok(Datum::Int(v)),
                Ok(v) if to.unsigned && v as u64 <= to.unsigned_max() => return Ok(Datum::UInt(v as u64)),
                _ => {}
            }
        }
        _ => {}
    }
    let rounded = match value {
        // Use the exact value of the double, not its shortest decimal representation.
        Datum::Double(v) if v.abs() < 1e30 => Decimal::from_i128(number::round_half_even(*v) as i128, 0),
        Datum::Double(v) => Decimal::from_f64(*v).unwrap_or(Decimal::max(65, 0)).rescale(0),
        other => {
            let exact = exact_number(ctx, &convert::round_to_seconds(ctx, other), from, target, "integer")?;
            if to.unsigned && exact.is_negative() {
                // This includes negative values that would round to zero.
                ctx.bad_value(target.out_of_range())?;
                return Ok(Datum::UInt(0));
            }
            exact.rescale(0)
        }
    };
    if to.unsigned {
        let (number, exact) = rounded.to_u64();
        let clamped = number.min(to.unsigned_max());
        if !exact || clamped != number {
            ctx.bad_value(target.out_of_range())?;
        }
        return Ok(Datum::UInt(clamped));
    }
    let (number, exact) = rounded.to_i64();
    let clamped = number.clamp(low, high);
    if !exact || clamped != number {
        ctx.bad_value(target.out_of_range())?;
    }
    Ok(Datum::Int(clamped))
}

/// Converts a number to a YEAR. 1 to 69 map to 2001 to 2069, and 70 to 99 map to 1970 to 1999. Zero maps to
/// 2000 if `zero_is_2000` is set, as for strings.
#[must_use]
pub fn year_from_number(number: i64, zero_is_2000: bool) -> Option<u64> {
    match number {
        0 if zero_is_2000 => Some(2000),
        0 => Some(0),
        1..=69 => Some(number as u64 + 2000),
        70..=99 => Some(number as u64 + 1900),
        1901..=2155 => Some(number as u64),
        _ => None,
    }
}

fn assign_year(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let text = is_text(value, from).then(|| to_text(value, from));
    let number = match value {
        Datum::Time(v) => i64::from(v.year()),
        // These are out of range before they lose their fraction.
        Datum::Double(v) if !(0.0..=2155.0).contains(v) => -1,
        Datum::Decimal(v) if v.is_negative() => -1,
        Datum::Double(v) => *v as i64,
        other => exact_number(ctx, other, from, target, "integer")?.to_i64().0,
    };
    let is_number = |t: &str| t.starts_with(|c: char| c.is_ascii_digit());
    let zero_is_2000 = text.as_deref().map(str::trim).is_some_and(|t| t.len() != 4 && is_number(t));
    match year_from_number(number, zero_is_2000) {
        Some(year) => Ok(Datum::UInt(year)),
        None => {
            ctx.bad_value(target.out_of_range())?;
            Ok(Datum::UInt(0))
        }
    }
}

fn assign_bit(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let max = target.field_type.unsigned_max();
    let (number, fits) = match value {
        Datum::String(_) => bits_from_bytes(&to_bytes(value, from)),
        Datum::Bytes(b) => bits_from_bytes(b),
        Datum::Int(v) => (*v as u64, true),
        Datum::UInt(v) => (*v, true),
        Datum::Double(v) => (*v as i64 as u64, true),
        Datum::Decimal(v) if v.is_negative() => {
            return ctx.bad_value(target.out_of_range()).map(|()| Datum::UInt(0));
        }
        other => (convert::to_u64(ctx, other, from)?, true),
    };
    if !fits || number > max {
        target.report(ctx, target.too_long(), target.out_of_range())?;
        return Ok(Datum::UInt(max));
    }
    Ok(Datum::UInt(number))
}

fn bits_from_bytes(bytes: &[u8]) -> (u64, bool) {
    let first = bytes.iter().position(|b| *b != 0).unwrap_or(bytes.len());
    (convert::bytes_to_u64(&bytes[first..]), bytes.len() - first <= 8)
}

fn assign_double(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let to = target.field_type;
    let mut number = if is_text(value, from) {
        let text = to_text(value, from);
        let (number, consumed) = number::parse_f64(&text);
        if consumed == Consumed::Prefix && number.abs() == f64::MAX {
            ctx.bad_value(target.out_of_range())?;
        } else if consumed != Consumed::All {
            let kind = if to.tp == MysqlType::Float { "FLOAT" } else { "DOUBLE" };
            ctx.bad_value(target.incorrect(kind, text))?;
        }
        number
    } else {
        convert::to_f64(ctx, value, from)?
    };
    // A client can bind NaN to a parameter.
    if number.is_nan() || to.unsigned && number < 0.0 {
        ctx.bad_value(target.out_of_range())?;
        number = 0.0;
    }
    let mut limit = if to.tp == MysqlType::Float { f64::from(f32::MAX) } else { f64::MAX };
    if to.decimals < NOT_FIXED_DECIMALS {
        let factor = 10f64.powi(i32::from(to.decimals));
        // Round only the fractional part, measured from the floor.
        number = number.floor() + number::round_half_even((number - number.floor()) * factor) / factor;
        limit = limit.min(10f64.powi((to.flen as i32) - i32::from(to.decimals)) - 1.0 / factor);
    }
    if number.abs() > limit {
        ctx.bad_value(target.out_of_range())?;
        number = limit.copysign(number);
    }
    if to.tp == MysqlType::Float {
        number = f64::from(number as f32);
        if to.decimals < NOT_FIXED_DECIMALS {
            // FLOAT(M,D) is compared and computed with its D displayed digits.
            number = number::format_fixed(number, to.decimals).parse().unwrap_or(number);
        }
    }
    Ok(Datum::Double(number))
}

fn assign_decimal(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let to = target.field_type;
    let number = exact_number(ctx, value, from, target, "decimal")?;
    let fitted = number.rescale(to.decimals);
    if to.unsigned && fitted.is_negative() {
        ctx.bad_value(target.out_of_range())?;
        return Ok(Datum::Decimal(Decimal::ZERO.rescale(to.decimals)));
    }
    if !fitted.fits(to.flen) {
        ctx.bad_value(target.out_of_range())?;
        let max = Decimal::max(to.flen, to.decimals);
        return Ok(Datum::Decimal(if fitted.is_negative() { max.neg() } else { max }));
    }
    if fitted != number && !matches!(value, Datum::Double(_)) {
        ctx.note(&target.truncated());
    }
    Ok(Datum::Decimal(fitted))
}

fn assign_time(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let to = target.field_type;
    let kind = if to.tp == MysqlType::Date { "date" } else { "datetime" };
    let mut rules = DateRules::from_sql_mode(ctx.sql_mode);
    // A TIMESTAMP must be a real date, even with ALLOW_INVALID_DATES.
    rules.allow_invalid &= to.tp != MysqlType::Timestamp;
    let incorrect = || target.incorrect_temporal(kind, to_text(value, from));
    let reject = |lenient: Error| -> Result<Datum> {
        target.report(ctx, incorrect(), lenient)?;
        Ok(Datum::Time(Time::ZERO))
    };
    // Whether the value identifies an instant, and so must not pass through the session time zone.
    let mut is_instant = from.is_timestamp();
    match value {
        Datum::Time(v) if !rules.accept(&v.parts()) => return reject(target.truncated()),
        text if is_text(text, from) => match parse::parse_datetime(&as_text(text, from), rules) {
            // An impossible day is reported as out of range, and a malformed string as truncated.
            None if has_date_syntax(&to_text(text, from)) => return reject(target.out_of_range()),
            None => return reject(target.truncated()),
            Some(parsed) => {
                is_instant = parsed.offset.is_some() && to.is_timestamp();
                if let Some(delimiter) = parsed.deprecated_delimiter {
                    ctx.warn(&delimiter.warning(&to_text(value, from), target.row));
                }
                if parsed.truncated {
                    target.report(ctx, incorrect(), target.truncated())?;
                } else if parsed.deprecated_delimiter.is_none()
                    && parsed.offset.is_none()
                    && !parsed.has_time
                    && to.tp != MysqlType::Timestamp
                {
                    return Ok(Datum::Time(parsed.parts.pack()));
                }
            }
        },
        _ => {}
    }
    // Problems have been reported above, so convert without raising more warnings.
    let mut lenient_ctx = EvalContext { on_bad_value: OnBadValue::Warn, ..ctx.for_folding() };
    if is_instant {
        lenient_ctx.time_zone = TimeZone::utc();
    }
    // A DATE is rounded to seconds before it loses the time of day: 23:59:59.5 is the next day.
    let fsp = if to.tp == MysqlType::Date { 0 } else { to.fsp() };
    let Some(time) = convert::to_time(&lenient_ctx, value, from, fsp, rules)? else {
        return reject(target.truncated());
    };
    if to.tp == MysqlType::Date {
        if time.to_date() != time {
            ctx.note(&if ctx.on_bad_value == OnBadValue::Fail { incorrect() } else { target.truncated() });
        }
        return Ok(Datum::Time(time.to_date()));
    }
    if !to.is_timestamp() || time == Time::ZERO || (time.is_zero_date() && from.is_timestamp()) {
        return Ok(Datum::Time(time));
    }
    if time.is_zero_date() {
        return reject(target.out_of_range());
    }
    let zone = &lenient_ctx.time_zone;
    let utc = zone.local_to_utc(time);
    let range = Time::datetime(1970, 1, 1, 0, 0, 1, 0)..Time::datetime(2038, 1, 19, 3, 14, 8, 0);
    if !range.contains(&utc) || utc.has_zero_in_date() {
        return reject(target.out_of_range());
    }
    if utc != time && zone.utc_to_local(utc) != time {
        // The local time is skipped at the start of daylight saving time.
        let skipped = Error::InvalidTimestamp { column: target.column.to_string(), row: target.row };
        target.report(ctx, incorrect(), skipped)?;
    }
    Ok(Datum::Time(utc))
}

/// Returns true if the string parses as a date when the day of the month is not validated.
fn has_date_syntax(text: &str) -> bool {
    let lax = DateRules { no_zero_date: false, no_zero_in_date: false, allow_invalid: true };
    parse::parse_datetime(text, lax).is_some()
}

fn assign_duration(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let incorrect = || target.incorrect_temporal("time", to_text(value, from));
    let fsp = target.field_type.fsp();
    // A hexadecimal literal is text here.
    if value.as_bytes().is_some() {
        let text = to_text(value, from);
        if text.trim_start().is_empty() {
            return Ok(Datum::Duration(Duration::default()));
        }
        let Some(parsed) = parse::parse_duration(&text) else {
            let starts_with_digit = text.trim_start().starts_with(|c: char| c.is_ascii_digit());
            target.report(
                ctx,
                incorrect(),
                if starts_with_digit { target.out_of_range() } else { target.truncated() },
            )?;
            return Ok(Datum::Duration(Duration::default()));
        };
        if parsed.out_of_range {
            target.report(ctx, incorrect(), target.out_of_range())?;
        } else if parsed.truncated {
            target.report(ctx, incorrect(), target.truncated())?;
        }
        let truncates = ctx.sql_mode.contains(SqlMode::TIME_TRUNCATE_FRACTIONAL);
        return Ok(Datum::Duration(parsed.round(fsp, truncates)));
    }
    let lenient_ctx = EvalContext { on_bad_value: OnBadValue::Warn, ..ctx.for_folding() };
    if let Some(converted) = convert::to_duration(&lenient_ctx, value, from, fsp)? {
        return Ok(Datum::Duration(converted));
    }
    target.report(ctx, incorrect(), target.out_of_range())?;
    let number = convert::to_f64(&lenient_ctx, value, from)?;
    let nearest = if number.abs() > 8_385_959.0 { DURATION_MICROS_MAX } else { 0 };
    Ok(Datum::Duration(Duration(if number < 0.0 { -nearest } else { nearest })))
}

fn assign_string(
    ctx: &EvalContext,
    value: Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let to = target.field_type;
    if to.tp == MysqlType::Vector && !(from.is_binary_string() && is_vector(&value)) {
        let (kind, size) = match value.as_bytes() {
            Some(bytes) => ("string", bytes.len()),
            None => ("numeric", 8),
        };
        return Err(Error::NotConvertibleToVector { kind, size });
    }
    if to.is_binary_string() {
        let mut bytes = match value {
            Datum::Bytes(b) => b,
            Datum::String(s) if from.collation.charset().is_utf8() => s.into_bytes(),
            other => to_bytes(&other, from),
        };
        let length = to.flen as usize;
        if to.flen != LENGTH_UNSPECIFIED && bytes.len() > length {
            target.report(ctx, target.too_long(), target.truncated())?;
            bytes.truncate(length);
        }
        if to.tp == MysqlType::Char {
            bytes.resize(length, 0);
        }
        return Ok(Datum::Bytes(bytes));
    }
    let charset = to.collation.charset();
    let mut text = match value {
        Datum::String(s) => s,
        Datum::Bytes(b) => match charset.decode(&b) {
            Some(text) => text.into_owned(),
            None => {
                ctx.bad_value(target.incorrect("string", printable(&b)))?;
                String::from_utf8_lossy(&b).chars().take_while(|c| *c != '\u{FFFD}').collect()
            }
        },
        Datum::Double(number) if !to.is_blob() && from.decimals == NOT_FIXED_DECIMALS => {
            fit_double_text(number, to_text(&value, from), to.flen as usize)
        }
        other => to_text(&other, from),
    };
    if let Some(offset) = charset.find_unencodable(&text) {
        ctx.bad_value(target.incorrect("string", printable(&text.as_bytes()[offset..])))?;
        text = convert::convert_charset(text, to.collation);
    }
    let bytes_max = if charset.is_utf8() { text.len() } else { text.len() * 4 };
    if to.flen != LENGTH_UNSPECIFIED && bytes_max > to.flen as usize {
        text = truncate_text(ctx, text, target)?;
    }
    if to.tp == MysqlType::Char {
        // CHAR values are stored and returned without trailing spaces.
        text.truncate(text.trim_end_matches(' ').len());
    }
    Ok(Datum::String(text))
}

/// Assigns a geometry, which must be well-formed and of the column's subtype.
fn assign_geometry(value: Datum, from: &FieldType, to: &FieldType) -> Result<Datum> {
    let bytes = match value {
        Datum::Bytes(bytes) if from.is_string() => bytes,
        other => to_bytes(&other, from),
    };
    let fits = |stored: Stored| to.geometry.is_none_or(|subtype| stored.geometry_type.is_a(subtype));
    if !Stored::scan(&bytes).is_ok_and(fits) {
        return Err(Error::CantCreateGeometryObject);
    }
    Ok(Datum::Bytes(bytes))
}

/// Formats a double to fit in `length` characters with as many significant digits as possible. An exponent is
/// used only if it leaves room for more of them.
fn fit_double_text(number: f64, full_text: String, length: usize) -> String {
    if full_text.len() <= length {
        return full_text;
    }
    let candidates = (0..17).rev().flat_map(|digits| {
        let rounded = format!("{number:.digits$e}").parse::<f64>().ok().filter(|v| v.is_finite());
        rounded.into_iter().flat_map(|v| [format!("{v}"), format!("{v:e}")])
    });
    candidates.into_iter().find(|text| text.len() <= length).unwrap_or(full_text)
}

fn is_vector(value: &Datum) -> bool {
    value.as_bytes().is_some_and(|bytes| !bytes.is_empty() && bytes.len().is_multiple_of(4))
}

/// Truncates a string to the column length, in bytes for TEXT and in characters for CHAR and VARCHAR. Losing
/// only spaces raises at most a note.
fn truncate_text(ctx: &EvalContext, mut text: String, target: &AssignTarget<'_>) -> Result<String> {
    let to = target.field_type;
    let length = to.flen as usize;
    let end = if to.is_blob() {
        // The limit is in bytes of the column's character set.
        let charset = to.collation.charset();
        let mut encoded = Vec::new();
        let excess = text.char_indices().find(|(_, c)| {
            charset.encode_char(*c, &mut encoded);
            encoded.len() > length
        });
        match excess {
            Some((end, _)) => end,
            None => return Ok(text),
        }
    } else {
        match text.char_indices().nth(length) {
            Some((end, _)) => end,
            None => return Ok(text),
        }
    };
    if text[end..].bytes().all(|b| b == b' ') {
        if to.tp == MysqlType::Varchar {
            ctx.note(&target.truncated());
        }
    } else {
        target.report(ctx, target.too_long(), target.truncated())?;
    }
    text.truncate(end);
    Ok(text)
}

/// Returns the ENUM index or SET bits for a string or number, or `None` if it is not a member.
#[must_use]
pub fn to_enum(value: &Datum, from: &FieldType, to: &FieldType) -> Option<u64> {
    let elems = to.elems.as_deref().unwrap_or_default();
    if value.as_bytes().is_none() && from.family() != Family::Enum {
        let number = match value {
            Datum::Int(v) => u64::try_from(*v).ok()?,
            Datum::UInt(v) => *v,
            Datum::Double(v) => *v as u64,
            Datum::Decimal(v) => v.to_u64().0,
            _ => return None,
        };
        let in_range = match to.tp {
            MysqlType::Enum => number >= 1 && number <= elems.len() as u64,
            _ => elems.len() >= 64 || number < 1 << elems.len(),
        };
        return in_range.then_some(number);
    }
    let text = to_text(value, from);
    let find = |word: &str| {
        let word = word.trim_end_matches(' ');
        elems.iter().position(|e| to.collation.equal(e.as_bytes(), word.as_bytes()))
    };
    if to.tp == MysqlType::Enum {
        let by_name = find(&text).map(|i| i as u64 + 1);
        return by_name.or_else(|| text.parse::<u64>().ok().filter(|n| *n >= 1 && *n <= elems.len() as u64));
    }
    if text.is_empty() {
        return Some(0);
    }
    let by_name = text.split(',').try_fold(0u64, |bits, word| Some(bits | 1 << find(word)?));
    by_name.or_else(|| text.parse::<u64>().ok().filter(|n| elems.len() >= 64 || *n < 1 << elems.len()))
}

fn assign_enum(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    target: &AssignTarget<'_>,
) -> Result<Datum> {
    let to = target.field_type;
    let value = match value {
        Datum::Double(v) => &Datum::Int(*v as i64),
        Datum::Decimal(v) if v.is_negative() => &Datum::Int(v.truncate(0).to_i64().0),
        Datum::Decimal(v) => &Datum::UInt(v.truncate(0).to_u64().0),
        other => other,
    };
    // Copying an ENUM's error value is no new error, and neither is naming its number in a string.
    let is_copied_error = from.tp == MysqlType::Enum && matches!(value, Datum::UInt(0));
    let named_error = || {
        (to.tp == MysqlType::Enum && value.as_str().is_some_and(|text| text.parse() == Ok(0u64))).then_some(0)
    };
    match if is_copied_error { Some(0) } else { to_enum(value, from, to).or_else(named_error) } {
        Some(number) => Ok(Datum::UInt(number)),
        None => {
            ctx.bad_value(target.truncated())?;
            let member_bits =
                |word: &str| to_enum(&Datum::from(word), &FieldType::varchar(0, from.collation), to);
            let all_bits = u64::MAX >> 64usize.saturating_sub(to.elems.as_deref().map_or(1, <[_]>::len));
            let valid_bits = match (to.tp, value) {
                (MysqlType::Set, Datum::Int(bits)) => *bits as u64 & all_bits,
                (MysqlType::Set, Datum::UInt(bits)) if from.family() != Family::Enum => bits & all_bits,
                (MysqlType::Set, _) => {
                    to_text(value, from).split(',').filter_map(member_bits).fold(0, |bits, b| bits | b)
                }
                _ => 0,
            };
            Ok(Datum::UInt(valid_bits))
        }
    }
}

/// Assigns a JSON value. Invalid text is an error even in non-strict mode.
fn assign_json(value: &Datum, from: &FieldType, target: &AssignTarget<'_>) -> Result<Datum> {
    let text = match value {
        Datum::String(text) if from.is_string() => text,
        Datum::Bytes(_) if from.is_string() => {
            return Err(Error::BinaryJsonString);
        }
        other if from.family() == Family::Json => return Ok(other.clone()),
        _ => "",
    };
    let parsed = if from.is_string() {
        json::parse(text)
    } else {
        Err(JsonParseError::Syntax("not a JSON text, may need CAST", 0))
    };
    match parsed {
        Ok(document) => Ok(Datum::Bytes(document.to_bytes())),
        Err(JsonParseError::Syntax(reason, position)) => {
            Err(Error::InvalidJsonInColumn { reason, position, column: target.column.to_owned() })
        }
        Err(error) => Err(json::invalid_json_error(error, 1, "cast_as_json")),
    }
}

/// Returns the implicit default of a NOT NULL column that has no DEFAULT, used when strict mode is off.
#[must_use]
pub fn implicit_default(field_type: &FieldType) -> Datum {
    match field_type.family() {
        Family::Null => Datum::Null,
        Family::Json => Datum::Bytes(json::Json::Null.to_bytes()),
        Family::Int if field_type.unsigned => Datum::UInt(0),
        Family::Int => Datum::Int(0),
        Family::Double => Datum::Double(0.0),
        Family::Decimal => Datum::Decimal(Decimal::ZERO.rescale(field_type.decimals)),
        Family::Time => Datum::Time(Time::ZERO),
        Family::Duration => Datum::Duration(Default::default()),
        Family::String if field_type.is_binary_string() => Datum::Bytes(Vec::new()),
        Family::String => Datum::String(String::new()),
        Family::Enum if field_type.tp == MysqlType::Enum => Datum::UInt(1),
        Family::Enum => Datum::UInt(0),
    }
}
