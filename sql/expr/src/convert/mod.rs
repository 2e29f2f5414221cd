//! Type conversion for CAST and implicit casts. The result is the nearest value, with a warning if it is
//! inexact.

pub mod assignment;

use rutile_error::{Error, Result};
use rutile_types::datum::Datum;
use rutile_types::decimal::Decimal;
use rutile_types::field_type::{Family, FieldType, LENGTH_UNSPECIFIED, MysqlType, NOT_FIXED_DECIMALS};
use rutile_types::format::{to_bytes, to_text};
use rutile_types::json::{Json, JsonView};
use rutile_types::number::{self, Consumed};
use rutile_types::sql_mode::SqlMode;
use rutile_types::text::collation::Collation;
use rutile_types::time::duration::Duration;
use rutile_types::time::parse::{DateRules, ParsedTime};
use rutile_types::time::{Time, parse};

use crate::context::EvalContext;

fn truncated(ctx: &EvalContext, kind: &'static str, value: String) -> Result<()> {
    ctx.bad_value(Error::TruncatedWrongValue { kind, value })
}

/// Interprets the bytes of a hexadecimal or bit literal as a big-endian number.
#[must_use]
pub fn bytes_to_u64(bytes: &[u8]) -> u64 {
    bytes.iter().rev().take(8).rev().fold(0, |n, b| n << 8 | u64::from(*b))
}

/// Returns the numeric value of a JSON number or boolean.
fn json_to_number(value: &Datum, from: &FieldType) -> Option<Datum> {
    let Datum::Bytes(stored) = value else { return None };
    if from.tp != MysqlType::Json {
        return None;
    }
    match JsonView::new(stored).to_tree() {
        Json::Bool(value) => Some(Datum::Int(i64::from(value))),
        Json::Int(value) => Some(Datum::Int(value)),
        Json::UInt(value) => Some(Datum::UInt(value)),
        Json::Double(value) => Some(Datum::Double(value)),
        Json::Decimal(value) => Some(Datum::Decimal(value)),
        _ => None,
    }
}

/// Returns the text to parse as a number, date or time. A JSON string is unquoted.
fn unquoted_text(value: &Datum, from: &FieldType) -> String {
    match value {
        Datum::Bytes(stored) if from.tp == MysqlType::Json => JsonView::new(stored).to_tree().to_unquoted(),
        other => to_text(other, from),
    }
}

fn is_number_literal(value: &Datum, from: &FieldType) -> bool {
    matches!(value, Datum::Bytes(_)) && from.unsigned
}

/// Returns whether the value is converted to a date or time by parsing its text rather than as a number.
fn is_temporal_text(value: &Datum, from: &FieldType) -> bool {
    match value {
        Datum::String(_) | Datum::Bytes(_) => !is_number_literal(value, from),
        Datum::UInt(_) => from.family() == Family::Enum,
        _ => false,
    }
}

fn time_to_decimal(value: Time, from: &FieldType) -> Decimal {
    if from.tp == MysqlType::Date {
        return Decimal::from(value.date_number());
    }
    let micros = i128::from(value.datetime_number()) * 1_000_000 + i128::from(value.micros());
    Decimal::from_i128(micros, 6).rescale(from.fsp())
}

fn duration_to_decimal(value: Duration, from: &FieldType) -> Decimal {
    let sign = if value.is_negative() { -1 } else { 1 };
    let micros = i128::from(value.to_number()) * 1_000_000 + sign * i128::from(value.micros());
    Decimal::from_i128(micros, 6).rescale(from.fsp())
}

/// Converts to DOUBLE. The caller must handle NULL first.
///
/// # Errors
///
/// In strict DML, fails if a string is not entirely numeric.
pub fn to_f64(ctx: &EvalContext, value: &Datum, from: &FieldType) -> Result<f64> {
    Ok(match json_to_number(value, from).as_ref().unwrap_or(value) {
        Datum::Null => 0.0,
        Datum::Int(v) => *v as f64,
        Datum::UInt(v) => *v as f64,
        Datum::Double(v) => *v,
        Datum::Decimal(v) => v.to_f64(),
        Datum::Time(v) => time_to_decimal(*v, from).to_f64(),
        Datum::Duration(v) => duration_to_decimal(*v, from).to_f64(),
        Datum::Bytes(b) if is_number_literal(value, from) => bytes_to_u64(b) as f64,
        Datum::String(_) | Datum::Bytes(_) => {
            let text = unquoted_text(value, from);
            let (number, consumed) = number::parse_f64(&text);
            // An empty string is zero, without a warning.
            if consumed != Consumed::All && !text.trim_start().is_empty() {
                truncated(ctx, "DOUBLE", text)?;
            }
            number
        }
    })
}

/// Converts to DECIMAL at the value's natural scale.
///
/// # Errors
///
/// In strict DML, fails if a string is not entirely numeric.
pub fn to_decimal(ctx: &EvalContext, value: &Datum, from: &FieldType) -> Result<Decimal> {
    Ok(match json_to_number(value, from).as_ref().unwrap_or(value) {
        Datum::Null => Decimal::ZERO,
        Datum::Int(v) => Decimal::from(*v),
        Datum::UInt(v) => Decimal::from(*v),
        Datum::Double(v) => Decimal::from_f64(*v).unwrap_or(if *v > 0.0 {
            Decimal::max(65, 0)
        } else {
            Decimal::max(65, 0).neg()
        }),
        Datum::Decimal(v) => *v,
        Datum::Time(v) => time_to_decimal(*v, from),
        Datum::Duration(v) => duration_to_decimal(*v, from),
        Datum::Bytes(b) if is_number_literal(value, from) => Decimal::from(bytes_to_u64(b)),
        Datum::String(_) | Datum::Bytes(_) => {
            let text = unquoted_text(value, from);
            let (number, consumed) = number::parse_decimal(&text);
            if consumed != Consumed::All {
                truncated(ctx, "DECIMAL", text)?;
            }
            number
        }
    })
}

/// Rounds a temporal value to whole seconds, or truncates it under TIME_TRUNCATE_FRACTIONAL.
#[must_use]
pub fn round_to_seconds(ctx: &EvalContext, value: &Datum) -> Datum {
    let truncates = ctx.sql_mode.contains(SqlMode::TIME_TRUNCATE_FRACTIONAL);
    match value {
        Datum::Time(time) if truncates => Datum::Time(time.truncate(0)),
        Datum::Time(time) => Datum::Time(time.round(0).unwrap_or(*time)),
        Datum::Duration(time) if truncates => Datum::Duration(time.truncate(0)),
        Datum::Duration(time) => Datum::Duration(time.round(0)),
        other => other.clone(),
    }
}

/// Converts to a signed integer. Numbers are rounded, and strings are parsed as integers.
///
/// # Errors
///
/// In strict DML, fails if the value is out of range or a string is not an integer.
pub fn to_i64(ctx: &EvalContext, value: &Datum, from: &FieldType) -> Result<i64> {
    Ok(match json_to_number(value, from).as_ref().unwrap_or(value) {
        Datum::Null => 0,
        Datum::Int(v) => *v,
        Datum::UInt(v) => *v as i64,
        Datum::Double(v) => {
            let rounded = number::round_half_even(*v);
            if !(-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&rounded) {
                truncated(ctx, "INTEGER", number::format_f64(*v))?;
            }
            rounded as i64
        }
        Datum::Decimal(v) => {
            let (number, exact) = v.to_i64();
            if !exact {
                truncated(ctx, "DECIMAL", v.to_string())?;
            }
            number
        }
        Datum::Time(_) | Datum::Duration(_) => {
            to_decimal(ctx, &round_to_seconds(ctx, value), from)?.to_i64().0
        }
        Datum::Bytes(b) if is_number_literal(value, from) => bytes_to_u64(b) as i64,
        Datum::String(_) | Datum::Bytes(_) => {
            let text = unquoted_text(value, from);
            let parsed = number::parse_int(&text);
            let limit = if parsed.negative { 1u64 << 63 } else { u64::MAX };
            if parsed.consumed != Consumed::All || parsed.overflow || parsed.magnitude > limit {
                truncated(ctx, "INTEGER", text)?;
            }
            let magnitude = parsed.magnitude.min(limit);
            if parsed.negative { (magnitude as i64).wrapping_neg() } else { magnitude as i64 }
        }
    })
}

/// Converts to an unsigned integer. Negative numbers wrap around, as in MySQL.
///
/// # Errors
///
/// In strict DML, fails if the value is out of range or a string is not an integer.
pub fn to_u64(ctx: &EvalContext, value: &Datum, from: &FieldType) -> Result<u64> {
    Ok(match value {
        Datum::Double(v) => {
            let rounded = number::round_half_even(*v);
            if !(-9_223_372_036_854_775_808.0..18_446_744_073_709_551_616.0).contains(&rounded) {
                truncated(ctx, "INTEGER", number::format_f64(*v))?;
            }
            if rounded < 0.0 { (rounded as i64) as u64 } else { rounded as u64 }
        }
        Datum::Decimal(v) if v.is_negative() => {
            truncated(ctx, "DECIMAL", v.to_string())?;
            v.to_i64().0 as u64
        }
        Datum::Decimal(v) => {
            let (number, exact) = v.to_u64();
            if !exact {
                truncated(ctx, "DECIMAL", v.to_string())?;
            }
            number
        }
        other => to_i64(ctx, other, from)? as u64,
    })
}

/// Converts to a truth value, as in WHERE. Returns `None` for NULL.
///
/// # Errors
///
/// In strict DML, fails if a string is not entirely numeric.
pub fn to_bool(ctx: &EvalContext, value: &Datum, from: &FieldType) -> Result<Option<bool>> {
    Ok(match value {
        Datum::Null => None,
        Datum::Int(v) => Some(*v != 0),
        Datum::UInt(v) => Some(*v != 0),
        Datum::Decimal(v) => Some(!v.is_zero()),
        Datum::Time(v) => Some(v.0 != 0),
        Datum::Duration(v) => Some(v.0 != 0),
        other => Some(to_f64(ctx, other, from)? != 0.0),
    })
}

/// Rounds according to `sql_mode` and applies a time zone offset given in the string.
fn finish_time(ctx: &EvalContext, parsed: &ParsedTime, fsp: u8) -> Option<Time> {
    let truncates = ctx.sql_mode.contains(SqlMode::TIME_TRUNCATE_FRACTIONAL);
    let time = parsed.round(fsp, truncates)?;
    match parsed.offset {
        None => Some(time),
        Some(offset) => ctx.time_zone.utc_to_local(time.add_micros(-i64::from(offset) * 1_000_000)?).into(),
    }
}

/// Raises a warning if a date string uses deprecated delimiters.
pub fn warn_deprecated_delimiter(ctx: &EvalContext, text: &str, parsed: Option<&ParsedTime>) {
    if let Some(deprecated) = parsed.and_then(|parsed| parsed.deprecated_delimiter) {
        ctx.warn(&deprecated.warning(text, 1));
    }
}

/// Like [`to_time`], but for callers that need only the date. Warnings about strings name the type `date`.
///
/// # Errors
///
/// In strict DML, fails if the value is not a valid date.
pub fn to_date(ctx: &EvalContext, value: &Datum, from: &FieldType, rules: DateRules) -> Result<Option<Time>> {
    if is_temporal_text(value, from) {
        let text = unquoted_text(value, from);
        let parsed = parse::parse_datetime(&text, rules);
        warn_deprecated_delimiter(ctx, &text, parsed.as_ref());
        let time = parsed.and_then(|parsed| finish_time(ctx, &parsed, 6));
        if time.is_none() || parsed.is_some_and(|parsed| parsed.truncated) {
            truncated(ctx, "date", text)?;
        }
        return Ok(time);
    }
    to_time(ctx, value, from, 6, rules)
}

/// Converts to a DATE or DATETIME with `fsp` fractional digits. Returns `None` with a warning if the value is
/// invalid.
///
/// # Errors
///
/// In strict DML, fails if the value is invalid or truncated.
pub fn to_time(
    ctx: &EvalContext,
    value: &Datum,
    from: &FieldType,
    fsp: u8,
    rules: DateRules,
) -> Result<Option<Time>> {
    let invalid = || -> Result<Option<Time>> {
        let value = to_text(value, from);
        ctx.bad_value(Error::IncorrectTemporal { kind: "datetime", value })?;
        Ok(None)
    };
    match value {
        Datum::Null => Ok(None),
        Datum::Time(v) => {
            let parts = v.parts();
            if !rules.accept(&parts) && !rules.allow_invalid {
                return invalid();
            }
            if from.fsp() <= fsp {
                Ok(Some(*v))
            } else if ctx.sql_mode.contains(SqlMode::TIME_TRUNCATE_FRACTIONAL) {
                Ok(Some(v.truncate(fsp)))
            } else {
                v.round(fsp).map_or_else(invalid, |t| Ok(Some(t)))
            }
        }
        Datum::Duration(v) => {
            let today = today(ctx);
            Ok(today.add_micros(v.0).and_then(|t| t.round(fsp)))
        }
        _ if is_temporal_text(value, from) => {
            let text = unquoted_text(value, from);
            let Some(parsed) = parse::parse_datetime(&text, rules) else { return invalid() };
            warn_deprecated_delimiter(ctx, &text, Some(&parsed));
            if parsed.truncated {
                truncated(ctx, "datetime", text)?;
            }
            finish_time(ctx, &parsed, fsp).map_or_else(invalid, |t| Ok(Some(t)))
        }
        _ if from.tp == MysqlType::Year => invalid(),
        _ => {
            let number = to_decimal(ctx, value, from)?;
            let Some(mut parsed) = parse::datetime_from_number(number.truncate(0).to_i64().0, rules) else {
                return invalid();
            };
            match fraction(&number) {
                (0, 0) => {}
                (micros, digit) if parsed.has_time => {
                    parsed.parts.micros = micros;
                    parsed.seventh_digit = digit;
                }
                _ => truncated(ctx, "date", to_text(value, from))?,
            }
            finish_time(ctx, &parsed, fsp).map_or_else(invalid, |t| Ok(Some(t)))
        }
    }
}

/// Returns the fractional part of a number as microseconds and the seventh digit.
fn fraction(number: &Decimal) -> (u32, u32) {
    let digits = number.truncate(7).rescale(7).unscaled() % Decimal::from_i128(10_000_000, 0).unscaled();
    let digits = u32::try_from(digits.abs()).unwrap_or(0);
    (digits / 10, digits % 10)
}

/// Returns the statement's start date in the session time zone.
#[must_use]
pub fn today(ctx: &EvalContext) -> Time {
    ctx.state.mark_execution_dependent();
    ctx.time_zone.from_unix_micros(ctx.now_micros).unwrap_or(Time::ZERO).to_date()
}

/// Converts to a TIME with `fsp` fractional digits. Returns `None` with a warning if the value is invalid.
///
/// # Errors
///
/// In strict DML, fails if the value is invalid, truncated or out of range.
pub fn to_duration(ctx: &EvalContext, value: &Datum, from: &FieldType, fsp: u8) -> Result<Option<Duration>> {
    let truncates = ctx.sql_mode.contains(SqlMode::TIME_TRUNCATE_FRACTIONAL);
    let parsed = match value {
        Datum::Null => return Ok(None),
        Datum::Duration(v) if from.fsp() <= fsp => return Ok(Some(*v)),
        Datum::Duration(v) => return Ok(Some(if truncates { v.truncate(fsp) } else { v.round(fsp) })),
        Datum::Time(v) => {
            let v = v.time_of_day();
            return Ok(Some(if truncates { v.truncate(fsp) } else { v.round(fsp) }));
        }
        _ if is_temporal_text(value, from) => parse::parse_duration(&unquoted_text(value, from)),
        _ => {
            let number = to_decimal(ctx, value, from)?;
            let mut parsed =
                parse::duration_from_number(number.truncate(0).to_i64().0).filter(|p| !p.out_of_range);
            if let Some(p) = parsed.as_mut() {
                let (micros, seventh_digit) = fraction(&number);
                p.value.0 += if number.is_negative() { -i64::from(micros) } else { i64::from(micros) };
                p.seventh_digit = seventh_digit;
            }
            parsed
        }
    };
    let Some(parsed) = parsed else {
        truncated(ctx, "time", to_text(value, from))?;
        return Ok(None);
    };
    if parsed.truncated || parsed.out_of_range {
        truncated(ctx, "time", to_text(value, from))?;
    }
    Ok(Some(parsed.round(fsp, truncates)))
}

/// CAST: converts a value to type `to`. The result is NULL wherever MySQL returns NULL.
///
/// # Errors
///
/// Fails on invalid JSON or FLOAT overflow, and in strict DML on any lossy conversion.
pub fn cast(ctx: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Result<Datum> {
    if value.is_null() {
        return Ok(Datum::Null);
    }
    match to.family() {
        Family::Null => Ok(Datum::Null),
        Family::Int if to.tp == MysqlType::Year => cast_year(ctx, value, from),
        Family::Int if to.unsigned => to_u64(ctx, value, from).map(Datum::UInt),
        Family::Int => to_i64(ctx, value, from).map(Datum::Int),
        Family::Double => cast_double(ctx, value, from, to),
        Family::Decimal => cast_decimal(ctx, value, from, to),
        Family::Time => cast_time(ctx, value, from, to),
        Family::Duration => Ok(to_duration(ctx, value, from, to.fsp())?.into()),
        Family::String => cast_string(ctx, value, from, to),
        Family::Enum if from == to => Ok(value.clone()),
        Family::Enum => self::assignment::to_enum(value, from, to).map_or_else(
            || truncated(ctx, "ENUM", to_text(value, from)).map(|()| Datum::UInt(0)),
            |v| Ok(Datum::UInt(v)),
        ),
        Family::Json => rutile_types::to_json::cast(value, from),
    }
}

fn cast_double(ctx: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Result<Datum> {
    let mut number = to_f64(ctx, value, from)?;
    if to.tp == MysqlType::Float {
        let single = number as f32;
        if single.is_infinite() {
            return Err(Error::ValueOutOfRange {
                kind: "DOUBLE",
                expression: format!("cast({} as float)", number::format_f64(number)),
            });
        }
        number = f64::from(single);
    }
    if to.decimals < NOT_FIXED_DECIMALS {
        let factor = 10f64.powi(i32::from(to.decimals));
        let rounded = number::round_half_even(number * factor) / factor;
        number = if rounded.is_finite() { rounded } else { number };
    }
    Ok(Datum::Double(number))
}

fn cast_decimal(ctx: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Result<Datum> {
    let number = to_decimal(ctx, value, from)?;
    let fitted = number.rescale(to.decimals);
    if fitted.fits(to.flen) {
        return Ok(Datum::Decimal(fitted));
    }
    ctx.bad_value(Error::OutOfRangeColumn { column: to_text(value, from), row: 1 })?;
    let max = Decimal::max(to.flen, to.decimals);
    Ok(Datum::Decimal(if fitted.is_negative() { max.neg() } else { max }))
}

fn cast_time(ctx: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Result<Datum> {
    let rules = DateRules::from_sql_mode(ctx.sql_mode);
    if let (MysqlType::Date, Datum::Duration(time)) = (to.tp, value) {
        ctx.state.mark_execution_dependent();
        // A TIME outside the range of a day is added to the current time.
        let now = ctx.time_zone.from_unix_micros(ctx.now_micros).unwrap_or(Time::ZERO);
        let is_time_of_day = (0..86_400_000_000).contains(&time.0);
        return Ok(now.add_micros(if is_time_of_day { 0 } else { time.0 }).map(Time::to_date).into());
    }
    if to.tp == MysqlType::Date {
        // The time of day is truncated, not rounded.
        return Ok(to_date(ctx, value, from, rules)?.map(Time::to_date).into());
    }
    Ok(to_time(ctx, value, from, to.fsp(), rules)?.into())
}

fn cast_year(ctx: &EvalContext, value: &Datum, from: &FieldType) -> Result<Datum> {
    let number = match value {
        Datum::Bytes(_) if from.tp == MysqlType::Json => to_i64(ctx, value, from)?,
        Datum::Time(v) => i64::from(v.year()),
        Datum::Duration(_) => i64::from(today(ctx).year()),
        text @ (Datum::String(_) | Datum::Bytes(_)) if !is_number_literal(text, from) => {
            let input = to_text(text, from);
            let parsed = number::parse_int(&input);
            if parsed.consumed == Consumed::Prefix {
                truncated(ctx, "YEAR", input)?;
            }
            parsed.magnitude.min(99_999) as i64 * if parsed.negative { -1 } else { 1 }
        }
        other => to_i64(ctx, other, from)?,
    };
    let is_text = value.as_bytes().is_some() && from.tp != MysqlType::Json;
    if is_text && number == 0 && !to_text(value, from).trim_start().starts_with(|c: char| c.is_ascii_digit())
    {
        let value = to_text(value, from);
        ctx.bad_value(Error::IncorrectValue { kind: "YEAR".to_owned(), value })?;
        return Ok(Datum::Null);
    }
    let Some(year) =
        self::assignment::year_from_number(number, is_text && to_text(value, from).trim().len() != 4)
    else {
        truncated(ctx, "YEAR", to_text(value, from))?;
        return Ok(Datum::Null);
    };
    Ok(Datum::UInt(year))
}

fn cast_string(ctx: &EvalContext, value: &Datum, from: &FieldType, to: &FieldType) -> Result<Datum> {
    if to.collation == Collation::Binary {
        let mut bytes = to_bytes(value, from);
        if to.flen != LENGTH_UNSPECIFIED && !to.is_blob() {
            let length = to.flen as usize;
            if bytes.len() > length {
                let value = String::from_utf8_lossy(&bytes).into_owned();
                ctx.bad_value(Error::TruncatedText { kind: "BINARY", length: to.flen, value })?;
                bytes.truncate(length);
            } else if to.tp == MysqlType::Char {
                bytes.resize(length, 0);
            }
        }
        return Ok(Datum::Bytes(bytes));
    }
    let text = match value {
        Datum::String(v) => v.clone(),
        Datum::Bytes(_) if from.tp == MysqlType::Json => to_text(value, from),
        Datum::Bytes(v) => match to.collation.charset().decode(v) {
            Some(text) => text.into_owned(),
            None => {
                let hex_prefix = v.iter().take(6).map(|b| format!("{b:02X}")).collect::<String>();
                let charset = to.collation.charset().name().to_owned();
                ctx.bad_value(Error::InvalidCharacterString { charset, text: hex_prefix })?;
                return Ok(Datum::Null);
            }
        },
        other => to_text(other, from),
    };
    let text = convert_charset(text, to.collation);
    if to.flen != LENGTH_UNSPECIFIED && !to.is_blob() {
        let length = to.flen as usize;
        if text.len() > length
            && let Some((end, _)) = text.char_indices().nth(length)
        {
            let prefix = text[..end].to_string();
            ctx.bad_value(Error::TruncatedText { kind: "CHAR", length: to.flen, value: text })?;
            return Ok(Datum::String(prefix));
        }
    }
    Ok(Datum::String(text))
}

/// Replaces characters that the character set cannot represent with `?`.
#[must_use]
pub fn convert_charset(text: String, collation: Collation) -> String {
    let charset = collation.charset();
    if charset.find_unencodable(&text).is_none() {
        return text;
    }
    text.chars().map(|c| if charset.can_encode(c) { c } else { '?' }).collect()
}
