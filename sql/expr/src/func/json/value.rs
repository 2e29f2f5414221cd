//! JSON_VALUE: extracts a scalar from a document and converts it to a SQL type.

use rutile_error::{Error, Result};
use rutile_types::field_type::Family;
use rutile_types::format::to_text;
use rutile_types::json::{Json, JsonView, scalar};
use rutile_types::number::{Consumed, parse_decimal};
use rutile_types::time::parse::{self, DateRules};
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use crate::context::EvalContext;
use crate::convert;
use crate::convert::assignment::year_from_number;
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::func::json;
use crate::func::registry::FunctionEntry;

/// The action of an ON EMPTY or ON ERROR clause.
pub enum JsonValueFallback {
    Null,
    Error,
    Default(Datum),
}

pub(crate) const ENTRIES: &[FunctionEntry] =
    &[FunctionEntry::custom(ScalarFunction::with_nulls("json_value", value), 6, 6, unresolvable)];

fn unresolvable(_: &EvalContext, entry: &'static FunctionEntry, _: Vec<Expr>) -> Result<Expr> {
    Err(Error::WrongParamCount { function: entry.function.name.to_owned() })
}

/// Builds a JSON_VALUE call. Its arguments are the document, the path and, for each of ON EMPTY and ON ERROR,
/// a raise-error flag and a default value.
#[must_use]
pub fn call(
    document: Expr,
    path: &str,
    ty: FieldType,
    on_empty: JsonValueFallback,
    on_error: JsonValueFallback,
) -> Expr {
    let mut args = vec![document, Expr::string(path, Collation::Utf8mb4Bin)];
    for fallback in [on_empty, on_error] {
        args.push(Expr::bool(matches!(fallback, JsonValueFallback::Error)));
        args.push(match fallback {
            JsonValueFallback::Default(value) => Expr::literal(value, ty.clone()),
            _ => Expr::literal(Datum::Null, ty.clone()),
        });
    }
    let collation = ty.collation;
    ENTRIES[0].call(args, ty, collation)
}

/// Checks that the RETURNING type can represent a DEFAULT without loss. `ctx` must be configured to fail on
/// bad values.
///
/// # Errors
///
/// Returns error 1292 if the default is not a value of the type, and error 1690 if it is out of range.
pub fn check_default(ctx: &EvalContext, default: &Expr, to: &FieldType) -> Result<()> {
    let value = default.eval_scalar(ctx)?;
    let from = default.field_type();
    let text = to_text(&value, from);
    let (number, consumed) = parse_decimal(&text);
    let is_year = to.tp == MysqlType::Year;
    let rules = DateRules { no_zero_date: true, no_zero_in_date: true, allow_invalid: false };
    let (kind, fits) = match to.family() {
        Family::Int if consumed != Consumed::All || number.rescale(0) != number => {
            let kind = if is_year {
                "YEAR"
            } else if to.unsigned {
                "INTEGER UNSIGNED"
            } else {
                "INTEGER SIGNED"
            };
            return Err(Error::TruncatedWrongValue { kind, value: text });
        }
        Family::Int if is_year => ("YEAR", matches!(number.to_i64().0, 0 | 1901..=2155)),
        Family::Int if to.unsigned => ("UNSIGNED DEFAULT", number.to_u64().1),
        Family::Int => ("SIGNED DEFAULT", number.to_i64().1),
        Family::Decimal if consumed == Consumed::All => {
            let rounded = number.rescale(to.decimals);
            ("DECIMAL DEFAULT", rounded == number && rounded.fits(to.flen))
        }
        Family::Time if to.tp == MysqlType::Date => {
            return convert::to_date(ctx, &value, from, rules).map(|_| ());
        }
        Family::Time => {
            let time = convert::to_time(ctx, &value, from, 6, rules)?;
            ("TIME DEFAULT", time.is_none_or(|time| time.truncate(to.fsp()) == time))
        }
        Family::Duration => {
            let time = convert::to_duration(ctx, &value, from, 6)?;
            ("TIME DEFAULT", time.is_none_or(|time| time.truncate(to.fsp()) == time))
        }
        Family::String if !to.is_binary_string() => {
            let is_encodable = text.chars().all(|c| to.collation.charset().can_encode(c));
            ("CHAR DEFAULT", is_encodable && text.chars().count() <= to.flen as usize)
        }
        _ => return Ok(()),
    };
    if fits { Ok(()) } else { Err(Error::ValueOutOfRange { kind, expression: "json_value".to_owned() }) }
}

fn value(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let fallback = |index: usize, error: Error| match &args[index] {
        Datum::Int(0) => Ok(args[index + 1].clone()),
        _ => Err(error),
    };
    let document = match json::document(scope, args, 0) {
        Ok(document) => document,
        Err(error @ Error::InvalidJson { .. }) if args[4] == Datum::Int(0) => {
            scope.ctx.warn(&error);
            return Ok(args[5].clone());
        }
        Err(error) => return Err(error),
    };
    let matches = json::path(&args[1])?.find(JsonView::new(&document));
    let value = match matches.as_slice() {
        [] => {
            return fallback(2, Error::JsonValueMissing);
        }
        [single] => single.to_tree(),
        _ => {
            return fallback(4, Error::JsonValueAmbiguous);
        }
    };
    if value == Json::Null {
        return Ok(Datum::Null);
    }
    match convert_value(scope, &value) {
        Some(value) => Ok(value),
        None => fallback(
            4,
            Error::ValueOutOfRange {
                kind: error_type_name(scope.return_type()),
                expression: "json_value".to_owned(),
            },
        ),
    }
}

/// Returns the type name used in error 1690.
fn error_type_name(ty: &FieldType) -> &'static str {
    match ty.tp {
        MysqlType::Year => "YEAR",
        MysqlType::Date => "DATE",
        MysqlType::Float => "FLOAT",
        _ => match ty.family() {
            Family::Int if ty.unsigned => "UNSIGNED",
            Family::Int => "SIGNED",
            Family::Decimal => "DECIMAL",
            Family::Double => "DOUBLE",
            Family::Time => "DATETIME",
            Family::Duration => "TIME",
            _ => "STRING",
        },
    }
}

fn convert_value(scope: &CallContext<'_>, value: &Json) -> Option<Datum> {
    let ctx = scope.ctx;
    let to = scope.return_type();
    match to.family() {
        Family::Json => Some(Datum::Bytes(value.to_bytes())),
        Family::Int if to.tp == MysqlType::Year => match scalar::to_integer(value)? {
            Datum::Int(year) if year == 0 || year > 99 => year_from_number(year, false).map(Datum::UInt),
            _ => None,
        },
        Family::Int => match scalar::to_integer(value)? {
            Datum::Int(value) if to.unsigned => u64::try_from(value).ok().map(Datum::UInt),
            Datum::UInt(_) if !to.unsigned => None,
            value => Some(value),
        },
        Family::Decimal => {
            let value = scalar::to_decimal(value)?.rescale(to.decimals);
            value.fits(to.flen).then_some(Datum::Decimal(value))
        }
        Family::Double => {
            let value = scalar::to_double(value)?;
            let value = if to.tp == MysqlType::Float { f64::from(value as f32) } else { value };
            value.is_finite().then_some(Datum::Double(value))
        }
        Family::Time | Family::Duration => temporal(ctx, value, to),
        _ => {
            let text = value.to_unquoted();
            let fits = if to.is_binary_string() {
                text.len() as u64 <= u64::from(to.flen)
            } else {
                text.chars().count() as u64 <= u64::from(to.flen)
            };
            let text =
                if to.is_binary_string() { Datum::Bytes(text.into_bytes()) } else { Datum::String(text) };
            fits.then_some(text)
        }
    }
}

/// Converts a temporal JSON value or a string to a temporal type. A string must match the target: a date
/// alone is not a DATETIME, and a number is not a TIME.
fn temporal(ctx: &EvalContext, value: &Json, to: &FieldType) -> Option<Datum> {
    let (value, from) = match value {
        Json::Date(value) => (Datum::Time(*value), FieldType::date()),
        Json::DateTime(value) | Json::Timestamp(value) => (Datum::Time(*value), FieldType::datetime(6)),
        Json::Time(value) => (Datum::Duration(*value), FieldType::time(6)),
        Json::String(text) => {
            let is_date = parse::parse_datetime(text, DateRules::from_sql_mode(ctx.sql_mode))
                .is_some_and(|p| !p.truncated);
            let is_value = match to.tp {
                MysqlType::Date => is_date,
                MysqlType::Time => {
                    text.contains(':') && parse::parse_duration(text).is_some_and(|parsed| !parsed.truncated)
                }
                _ => is_date && text.trim().contains([' ', 'T']),
            };
            let from = FieldType::varchar(text.len() as u32, Collation::Utf8mb4Bin);
            (is_value.then(|| Datum::String(text.clone()))?, from)
        }
        _ => return None,
    };
    match (from.family(), to.family()) {
        (Family::Duration, Family::Time) | (Family::Time, Family::Duration) => None,
        _ => {
            // Extra fractional digits are truncated, not rounded.
            let exact = FieldType { decimals: 6, ..to.clone() };
            let value =
                convert::cast(ctx, &value, &from, if to.tp == MysqlType::Date { to } else { &exact }).ok()?;
            Some(match value {
                Datum::Time(time) if to.tp != MysqlType::Date => Datum::Time(time.truncate(to.fsp())),
                Datum::Duration(time) => Datum::Duration(time.truncate(to.fsp())),
                Datum::Null => return None,
                other => other,
            })
        }
    }
}
