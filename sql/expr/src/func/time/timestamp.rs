//! TIMESTAMP semantics: a value of type TIMESTAMP is an instant, held in UTC from the stored row to the
//! result set. Every other date and time is local.
//!
//! Local time cannot identify an instant, because an hour repeats when daylight saving time ends. Copying,
//! sorting, grouping and comparing TIMESTAMP values therefore never converts them. A conversion to the
//! session time zone is an explicit node of the expression tree, which the registry inserts wherever a
//! TIMESTAMP is used as another type. No function implementation needs to know about time zones for it.
//!
//! Outside expressions, values are converted by column assignment (`convert::assignment`) and where they
//! leave the statement ([`local_array`], [`local_value`]).

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, UInt64Array};
use arrow::datatypes::UInt64Type;
use rutile_error::Result;
use rutile_types::time::days_in_month;
use rutile_types::{Collation, Datum, FieldType, Time, TimeZone};

use super::as_time;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction};

/// Converts a TIMESTAMP to a DATETIME in the session time zone.
pub static TO_LOCAL: ScalarFunction =
    ScalarFunction::strict("timestamp_to_local", to_local).vectorized(to_local_vector);
/// Converts a local time to the first TIMESTAMP that has this local time or a later one.
pub static EARLIEST: ScalarFunction = ScalarFunction::strict("earliest_timestamp", to_earliest);
/// Like [`EARLIEST`], but a local time that occurs twice becomes its second occurrence.
pub static LATEST: ScalarFunction = ScalarFunction::strict("latest_timestamp", to_latest);
/// UNIX_TIMESTAMP of a TIMESTAMP, which does not depend on the time zone.
pub static SECONDS: ScalarFunction = ScalarFunction::with_nulls("timestamp_seconds", seconds);

/// Builds a call of one of this module's functions.
pub(super) fn call(func: &'static ScalarFunction, arg: Expr, field_type: FieldType) -> Expr {
    let field_type = field_type.with_not_null(arg.field_type().not_null);
    Expr::call(func, vec![arg], field_type, Collation::Binary)
}

/// Converts a TIMESTAMP expression to local time. Other expressions are unchanged.
#[must_use]
pub fn local(expr: Expr) -> Expr {
    if !expr.field_type().is_timestamp() {
        return expr;
    }
    let field_type = FieldType::datetime(expr.field_type().fsp());
    call(&TO_LOCAL, expr, field_type)
}

/// Returns the TIMESTAMP expression that [`local`] converted, if `expr` is such a conversion.
#[must_use]
pub fn instant_of(expr: &Expr) -> Option<&Expr> {
    expr.args().first().filter(|_| expr.function_name() == Some(TO_LOCAL.name))
}

/// Converts a DATE or DATETIME expression to a TIMESTAMP; see [`EARLIEST`].
#[must_use]
pub fn earliest(local: Expr) -> Expr {
    let field_type = FieldType::timestamp(local.field_type().fsp());
    call(&EARLIEST, local, field_type)
}

/// Converts a DATE or DATETIME expression to a TIMESTAMP; see [`LATEST`].
#[must_use]
pub fn latest(local: Expr) -> Expr {
    let field_type = FieldType::timestamp(local.field_type().fsp());
    call(&LATEST, local, field_type)
}

/// Converts the arguments of a scalar, aggregate or window function to local time, unless the function works
/// on instants.
#[must_use]
pub fn convert_args(function: &str, args: Vec<Expr>) -> Vec<Expr> {
    let keeps_instants = match function {
        // The resolvers of these functions convert an argument if it meets another type.
        "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "between" | "in" => true,
        "case" | "if" | "ifnull" | "coalesce" | "nullif" | "lag" | "lead" => true,
        "is_null" | "unix_timestamp" | "count" | "min" | "max" | "any_value" => true,
        "first_value" | "last_value" | "nth_value" => true,
        "greatest" | "least" => args.iter().all(|arg| arg.field_type().is_timestamp()),
        _ => false,
    };
    if keeps_instants { args } else { args.into_iter().map(local).collect() }
}

fn calls_any(expr: &Expr, names: &[&str]) -> bool {
    let mut found = false;
    expr.visit(&mut |part| {
        found |= part.function_name().is_some_and(|name| names.contains(&name));
        !found
    });
    found
}

/// Returns true if a deterministic expression can have different values under different settings of
/// `time_zone` or `system_time_zone`.
#[must_use]
pub fn depends_on_time_zone(expr: &Expr) -> bool {
    calls_any(expr, &[TO_LOCAL.name, EARLIEST.name, LATEST.name, "from_unixtime", "convert_tz"])
}

/// Converts a value to local time if it is a TIMESTAMP. Returns it with its new type.
#[must_use]
pub fn local_value(zone: &TimeZone, value: Datum, ty: &FieldType) -> (Datum, FieldType) {
    match value {
        Datum::Time(utc) if ty.is_timestamp() => {
            (Datum::Time(zone.utc_to_local(utc)), FieldType::datetime(ty.fsp()))
        }
        other => (other, ty.clone()),
    }
}

/// Converts an array of TIMESTAMP values to local time.
#[must_use]
pub fn local_array(zone: &TimeZone, array: &ArrayRef) -> ArrayRef {
    if let Some(dict) = array.as_any_dictionary_opt() {
        return dict.with_values(local_array(zone, dict.values()));
    }
    match array.as_primitive_opt::<UInt64Type>() {
        Some(instants) if !zone.is_utc() => {
            let values: UInt64Array = instants.unary(|value| zone.utc_to_local(Time(value)).0);
            Arc::new(values)
        }
        _ => Arc::clone(array),
    }
}

fn to_local(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(scope.ctx.time_zone.utc_to_local(as_time(&args[0])).into())
}

fn to_local_vector(scope: &CallContext<'_>, args: &[EvalValue], _: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = &args[0] else { return None };
    Some(Ok(EvalValue::Array(local_array(&scope.ctx.time_zone, array))))
}

fn to_earliest(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(to_instant(as_time(&args[0]), |local| scope.ctx.time_zone.local_to_utc(local)).into())
}

fn to_latest(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(to_instant(as_time(&args[0]), |local| scope.ctx.time_zone.local_to_latest_utc(local)).into())
}

/// Converts a local time, preserving its order relative to all TIMESTAMP values. A date that does not exist,
/// such as 2024-02-00, counts as the start of the next one that does.
fn to_instant(local: Time, convert: impl Fn(Time) -> Time) -> Time {
    let year = local.year();
    let month = local.month();
    let day = local.day();
    if !(1969..=2038).contains(&year) {
        return local;
    }
    convert(match (month, day) {
        (0, _) => Time::date(year, 1, 1),
        (_, 0) => Time::date(year, month, 1),
        _ if day > days_in_month(year, month) => Time::date(year, month + 1, 1),
        _ => local,
    })
}

fn seconds(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    super::arith::unix_timestamp_in(scope, args, &TimeZone::utc())
}
