//! CAST, CONVERT, COLLATE and the implicit conversions inserted by the registry.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Decimal128Array, Float64Array, Int64Array, UInt64Array};
use rutile_error::{Error, Result};
use rutile_types::decimal::POW10;
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED, NOT_FIXED_DECIMALS};
use rutile_types::format::to_text;
use rutile_types::sql_mode::SqlMode;
use rutile_types::time::parse::DateRules;
use rutile_types::{Charset, Collation, Datum, FieldType, MysqlType, Time};

use super::registry::{Arg, FunctionEntry, ret};
use crate::context::EvalContext;
use crate::convert;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction};

/// CAST to the call's type.
pub static CAST: ScalarFunction = ScalarFunction::strict("cast", cast_untruncated).vectorized(cast_vector);
/// An explicit CAST to a type other than a string. It is evaluated and serialized as [`CAST`], but unlike an
/// implicit conversion it determines the result metadata.
pub static EXPLICIT_CAST: ScalarFunction =
    ScalarFunction::strict("cast", cast_untruncated).vectorized(cast_vector);
/// An explicit CAST to a string type. The result has the coercibility of a column.
pub static CONVERT: ScalarFunction = ScalarFunction::strict("convert", cast).vectorized(cast_vector);
/// Converts to DATETIME, allowing zero parts. Used by functions that extract date parts.
pub static FUZZY_TIME: ScalarFunction = ScalarFunction::strict("fuzzy_time", fuzzy_time);
/// Converts to DATE, allowing zero parts.
pub static FUZZY_DATE: ScalarFunction = ScalarFunction::strict("fuzzy_date", fuzzy_date);
/// Converts to DATETIME, rejecting zero parts. Used by functions that count days.
pub static COMPLETE_TIME: ScalarFunction = ScalarFunction::strict("whole_time", complete_time);
/// Converts to DATE, rejecting zero parts.
pub static COMPLETE_DATE: ScalarFunction = ScalarFunction::strict("whole_date", complete_date);
/// Converts a string column that is compared with a date. An invalid value becomes the zero date, whereas an
/// invalid constant or parameter matches nothing.
pub static STORED_TEXT_TIME: ScalarFunction = ScalarFunction::strict("stored_text_time", stored_text_time);
/// Gives a string the call's character set, and fails if that lacks one of its characters.
pub static COERCE: ScalarFunction = ScalarFunction::strict("coerce", coerce);
/// COLLATE: changes the collation of a string.
pub static COLLATE: ScalarFunction = ScalarFunction::strict("collate", cast).vectorized(cast_vector);

/// Registry entries for the cast functions. `cast` and `collate` need more than an argument list; see the
/// functions of those names in the registry.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(
        ScalarFunction::strict("cast", cast_untruncated).vectorized(cast_vector),
        1,
        1,
        unresolvable,
    ),
    FunctionEntry::custom(
        ScalarFunction::strict("collate", cast).vectorized(cast_vector),
        1,
        1,
        unresolvable,
    ),
    FunctionEntry::custom(ScalarFunction::strict("coerce", coerce), 1, 1, unresolvable),
    FunctionEntry::custom(ScalarFunction::strict("fuzzy_time", fuzzy_time), 1, 1, unresolvable),
    FunctionEntry::custom(ScalarFunction::strict("stored_text_time", stored_text_time), 1, 1, unresolvable),
    FunctionEntry::custom(ScalarFunction::strict("fuzzy_date", fuzzy_date), 1, 1, unresolvable),
    FunctionEntry::custom(ScalarFunction::strict("whole_time", complete_time), 1, 1, unresolvable),
    FunctionEntry::custom(ScalarFunction::strict("whole_date", complete_date), 1, 1, unresolvable),
    FunctionEntry::custom(
        ScalarFunction::strict("binary", cast).vectorized(cast_vector),
        1,
        1,
        resolve_binary,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("system_value", |_, args| Ok(args[0].clone())),
        1,
        1,
        &[Arg::Any],
        ret::first,
    ),
    FunctionEntry::fixed(ScalarFunction::with_nulls("charset", charset), 1, 1, &[Arg::Any], ret::text),
    FunctionEntry::fixed(ScalarFunction::with_nulls("collation", collation), 1, 1, &[Arg::Any], ret::text),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("coercibility", |_, args| Ok(args[1].clone())),
        1,
        1,
        resolve_coercibility,
    ),
];

/// Returns whether the expression is a conversion that type inference has inserted.
pub(crate) fn is_implicit_cast(expr: &Expr) -> bool {
    matches!(expr, Expr::Call(call) if std::ptr::eq(call.func, &CAST))
}

fn unresolvable(_: &EvalContext, entry: &'static FunctionEntry, _: Vec<Expr>) -> Result<Expr> {
    Err(Error::DoesNotExist { kind: "FUNCTION", name: entry.function.name.to_string() })
}

fn resolve_binary(_: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let to = FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary);
    let arg = args.into_iter().next().unwrap_or_else(Expr::null);
    Ok(super::registry::explicit_cast(arg, to))
}

/// Casts without truncating a number to its display width, or a text to as many bytes as it has characters. A
/// floating-point number that exceeds the width is written with an exponent.
fn cast_untruncated(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let from = scope.arg_type(0);
    let to = scope.return_type();
    let may_exceed = matches!(from.family(), Family::Int | Family::Double)
        || (from.has_charset() && to.is_binary_string());
    if to.tp != MysqlType::Varchar || !may_exceed {
        return cast(scope, args);
    }
    if from.family() == Family::Double && from.decimals >= NOT_FIXED_DECIMALS && !from.zerofill {
        let mut text = to_text(&args[0], from);
        if text.len() > to.flen as usize
            && let Ok(number) = text.parse::<f64>()
        {
            text = format!("{number:e}");
        }
        let is_binary = to.is_binary_string();
        return Ok(if is_binary { Datum::Bytes(text.into_bytes()) } else { Datum::String(text) });
    }
    convert::cast(scope.ctx, &args[0], from, &FieldType::varchar(LENGTH_UNSPECIFIED, to.collation))
}

fn cast(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let to = scope.return_type();
    let limit = scope.ctx.max_allowed_packet;
    if to.tp == MysqlType::Char && to.is_binary_string() && u64::from(to.flen) > limit {
        // BINARY(n) is padded with zero bytes.
        scope.ctx.bad_value(Error::ResultTooLarge { function: "cast_as_binary", limit })?;
        return Ok(Datum::Null);
    }
    convert::cast(scope.ctx, &args[0], scope.arg_type(0), scope.return_type())
}

/// Returns lenient date rules. A zero date given as a string is still rejected under NO_ZERO_DATE.
fn fuzzy_rules(scope: &CallContext<'_>, value: &Datum) -> DateRules {
    let no_zero_date = value.as_bytes().is_some() && scope.ctx.sql_mode.contains(SqlMode::NO_ZERO_DATE);
    DateRules { no_zero_date, no_zero_in_date: false, ..DateRules::from_sql_mode(scope.ctx.sql_mode) }
}

fn fuzzy_time(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let fsp = scope.return_type().fsp();
    let rules = fuzzy_rules(scope, &args[0]);
    Ok(convert::to_time(scope.ctx, &args[0], scope.arg_type(0), fsp, rules)?.into())
}

fn fuzzy_date(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(convert::to_date(scope.ctx, &args[0], scope.arg_type(0), fuzzy_rules(scope, &args[0]))?.into())
}

fn complete_rules(scope: &CallContext<'_>) -> DateRules {
    DateRules { no_zero_date: true, no_zero_in_date: true, ..DateRules::from_sql_mode(scope.ctx.sql_mode) }
}

fn complete_time(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let fsp = scope.return_type().fsp();
    let rules = complete_rules(scope);
    Ok(convert::to_time(scope.ctx, &args[0], scope.arg_type(0), fsp, rules)?.into())
}

fn complete_date(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(convert::to_date(scope.ctx, &args[0], scope.arg_type(0), complete_rules(scope))?.into())
}

fn stored_text_time(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let fsp = scope.return_type().fsp();
    let rules = DateRules::fuzzy();
    let time: Datum = convert::to_time(scope.ctx, &args[0], scope.arg_type(0), fsp, rules)?.into();
    Ok(if time.is_null() { Datum::Time(Time::ZERO) } else { time })
}

/// Vectorized casts: exact numeric conversions, and conversions that leave the array unchanged.
fn cast_vector(scope: &CallContext<'_>, args: &[EvalValue], _: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = &args[0] else { return None };
    let from = scope.arg_type(0);
    let to = scope.return_type();
    let nulls = array.nulls().cloned();
    let result: ArrayRef = match (from.family(), to.family()) {
        (Family::Int, Family::Double) if to.tp == MysqlType::Double => {
            let values: Vec<f64> = match array.as_any().downcast_ref::<Int64Array>() {
                Some(ints) => ints.values().iter().map(|v| *v as f64).collect(),
                None => {
                    array.as_any().downcast_ref::<UInt64Array>()?.values().iter().map(|v| *v as f64).collect()
                }
            };
            Arc::new(Float64Array::new(values.into(), nulls))
        }
        (Family::Int | Family::Decimal, Family::Decimal) if to.flen <= 38 => {
            return to_decimal_vector(array, from, to);
        }
        (Family::Decimal, Family::Double) if from.flen <= 15 && to.tp == MysqlType::Double => {
            let decimals = array.as_any().downcast_ref::<Decimal128Array>()?;
            let divisor = 10f64.powi(i32::from(from.decimals));
            let values: Vec<f64> = decimals.values().iter().map(|v| *v as i64 as f64 / divisor).collect();
            Arc::new(Float64Array::new(values.into(), nulls))
        }
        (Family::Time, Family::Time)
            if from.fsp() <= to.fsp() && to.tp != MysqlType::Date && has_no_zero_dates(array) =>
        {
            array.clone()
        }
        (Family::String, Family::String)
            if from.arrow() == to.arrow()
                && to.flen == LENGTH_UNSPECIFIED
                && is_charset_compatible(from, to) =>
        {
            array.clone()
        }
        _ => return None,
    };
    Some(Ok(EvalValue::Array(result)))
}

fn is_charset_compatible(from: &FieldType, to: &FieldType) -> bool {
    from.collation.charset() == to.collation.charset() || to.collation.charset() == Charset::Utf8mb4
}

/// Checks for dates with zero parts, which `sql_mode` may reject. Returns true if there are none, or if the
/// array contains NULLs.
fn has_no_zero_dates(array: &ArrayRef) -> bool {
    let times = array.as_any().downcast_ref::<UInt64Array>();
    times.is_some_and(|times| {
        let has_zero_part = |v: &u64| rutile_types::Time(*v).has_zero_in_date();
        times.null_count() > 0 || !times.values().iter().any(has_zero_part)
    })
}

fn to_decimal_vector(array: &ArrayRef, from: &FieldType, to: &FieldType) -> Option<Result<EvalValue>> {
    let from_scale = if from.family() == Family::Decimal { from.decimals } else { 0 };
    if to.decimals < from_scale {
        return None;
    }
    let factor = POW10[usize::from(to.decimals - from_scale)];
    let limit = POW10[to.flen as usize];
    let scaled = |v: i128| v.checked_mul(factor).filter(|v| v.unsigned_abs() < limit.unsigned_abs());
    let any = array.as_any();
    let values: Option<Vec<i128>> = if let Some(ints) = any.downcast_ref::<Int64Array>() {
        ints.values().iter().map(|v| scaled(i128::from(*v))).collect()
    } else if let Some(ints) = any.downcast_ref::<UInt64Array>() {
        ints.values().iter().map(|v| scaled(i128::from(*v))).collect()
    } else {
        any.downcast_ref::<Decimal128Array>()?.values().iter().map(|v| scaled(*v)).collect()
    };
    let decimals = Decimal128Array::new(values?.into(), array.nulls().cloned());
    let decimals = decimals.with_precision_and_scale(to.flen as u8, to.decimals as i8);
    Some(decimals.map(|a| EvalValue::Array(Arc::new(a) as ArrayRef)).map_err(Error::from))
}

fn collation_of(scope: &CallContext<'_>) -> Collation {
    let arg = scope.arg_type(0);
    match arg.family() {
        Family::String | Family::Enum => arg.collation,
        _ => Collation::Binary,
    }
}

fn coerce(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let from = scope.arg_type(0).collation.charset();
    let to = scope.return_type().collation.charset();
    super::coercion::check_encodable(args[0].as_str().unwrap_or_default(), from, to)?;
    Ok(args[0].clone())
}

fn charset(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::from(collation_of(scope).charset().name()))
}

fn collation(scope: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Ok(Datum::from(collation_of(scope).name()))
}

/// Appends the result as a second argument, because the optimizer may replace the first argument.
fn resolve_coercibility(_: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    args.push(Expr::int(super::coercion::derivation(&args[0]).coercibility as i64));
    Ok(entry.call(args, FieldType::bigint(), Collation::Binary))
}
