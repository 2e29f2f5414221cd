//! Mathematical functions. Integer and decimal results are exact where they are in MySQL; all others are
//! DOUBLE.

use std::sync::atomic::{AtomicI64, Ordering};

use rutile_error::{Error, Result};
use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, Decimal, FieldType, number};

use super::arith::as_f64;
use super::registry::{self, Arg, FunctionEntry, ret};
use super::string::int;
use crate::context::{EvalContext, SeededRand};
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction, Volatility};

macro_rules! real {
    ($name:literal, $function:expr) => {
        FunctionEntry::fixed(
            ScalarFunction::strict($name, |scope, args| {
                let f: fn(f64) -> f64 = $function;
                finite(scope, $name, f(as_f64(&args[0])))
            }),
            1,
            1,
            &[Arg::Real],
            ret::double,
        )
    };
}

pub(super) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("abs", abs), 1, 1, &[Arg::Number], ret::first_number),
    FunctionEntry::fixed(ScalarFunction::strict("sign", sign), 1, 1, &[Arg::Number], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("ceil", ceil), 1, 1, &[Arg::Number], ret_ceil_floor),
    FunctionEntry::fixed(ScalarFunction::strict("floor", floor), 1, 1, &[Arg::Number], ret_ceil_floor),
    FunctionEntry::custom(ScalarFunction::strict("round", round), 1, 2, resolve_round),
    FunctionEntry::custom(ScalarFunction::strict("truncate", truncate), 2, 2, resolve_round),
    FunctionEntry::fixed(ScalarFunction::strict("pow", pow), 2, 2, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("sqrt", sqrt), 1, 1, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("ln", ln), 1, 1, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("log", log), 1, 2, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("log2", log2), 1, 1, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("log10", log10), 1, 1, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("asin", asin), 1, 1, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("acos", acos), 1, 1, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("atan", atan), 1, 2, &[Arg::Real], ret::double),
    FunctionEntry::fixed(ScalarFunction::strict("atan2", atan), 1, 2, &[Arg::Real], ret::double),
    FunctionEntry::fixed(
        ScalarFunction::strict("pi", |_, _| Ok(Datum::Double(std::f64::consts::PI))),
        0,
        0,
        &[],
        pi_type,
    ),
    real!("exp", f64::exp),
    real!("sin", f64::sin),
    real!("cos", f64::cos),
    real!("tan", f64::tan),
    real!("cot", |x| 1.0 / x.tan()),
    real!("degrees", f64::to_degrees),
    real!("radians", f64::to_radians),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("rand", rand_scalar)
            .vectorized(rand_vector)
            .volatility(Volatility::Volatile),
        0,
        1,
        resolve_rand,
    ),
];

fn call_text(scope: &CallContext<'_>) -> String {
    Expr::Call(Box::new(scope.call.clone())).to_string()
}

fn finite(scope: &CallContext<'_>, _name: &'static str, value: f64) -> Result<Datum> {
    if value.is_finite() {
        return Ok(Datum::Double(value));
    }
    Err(Error::ValueOutOfRange { kind: "DOUBLE", expression: call_text(scope) })
}

fn pi_type(_: &super::registry::TypeContext<'_>) -> FieldType {
    FieldType::double().with_decimals(6)
}

/// Result type of CEIL and FLOOR. A decimal argument yields BIGINT if the result fits.
fn ret_ceil_floor(t: &super::registry::TypeContext<'_>) -> FieldType {
    let ft = t.args[0].field_type();
    match ft.family() {
        Family::Int => FieldType::bigint().with_unsigned(ft.unsigned),
        Family::Decimal => {
            let digits = ft.flen.saturating_sub(u32::from(ft.decimals));
            if digits < 18 { FieldType::bigint() } else { FieldType::decimal((digits + 1).min(65), 0) }
        }
        _ => FieldType::double(),
    }
}

fn abs(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(match &args[0] {
        Datum::Int(v) => match v.checked_abs() {
            Some(v) => Datum::Int(v),
            None => return Err(Error::ValueOutOfRange { kind: "BIGINT", expression: call_text(scope) }),
        },
        Datum::Decimal(v) => Datum::Decimal(v.abs()),
        Datum::Double(v) => Datum::Double(v.abs()),
        other => other.clone(),
    })
}

fn sign(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(match &args[0] {
        Datum::Int(v) => v.signum(),
        Datum::UInt(v) => i64::from(*v > 0),
        Datum::Decimal(v) if v.is_zero() => 0,
        Datum::Decimal(v) => 1 - 2 * i64::from(v.is_negative()),
        other => {
            let v = as_f64(other);
            i64::from(v > 0.0) - i64::from(v < 0.0)
        }
    }))
}

fn integral_result(scope: &CallContext<'_>, value: Decimal) -> Datum {
    if scope.return_type().family() == Family::Int {
        Datum::Int(value.to_i64().0)
    } else {
        Datum::Decimal(value)
    }
}

fn ceil(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(match &args[0] {
        Datum::Decimal(v) => integral_result(scope, v.ceil()),
        Datum::Double(v) => Datum::Double(v.ceil()),
        other => other.clone(),
    })
}

fn floor(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(match &args[0] {
        Datum::Decimal(v) => integral_result(scope, v.floor()),
        Datum::Double(v) => Datum::Double(v.floor()),
        other => other.clone(),
    })
}

/// Resolves ROUND and TRUNCATE, which keep the argument's type family. A constant digit count reduces the
/// scale of a decimal.
fn resolve_round(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let mut args = args.into_iter();
    let value = registry::to_number(args.next().unwrap_or_else(Expr::null));
    let digits = args.next().map(registry::to_int);
    let from = value.field_type();
    let field_type = match from.family() {
        Family::Int => FieldType::bigint().with_unsigned(from.unsigned),
        Family::Decimal => {
            let scale = match &digits {
                None => 0,
                Some(d) if is_known_when_planning(d) => {
                    int(&d.eval_scalar(ctx)?).clamp(0, i64::from(from.decimals)) as u8
                }
                Some(_) => from.decimals,
            };
            let int_digits = from.flen.saturating_sub(u32::from(from.decimals)) + 1;
            FieldType::decimal((int_digits + u32::from(scale)).min(65), scale)
        }
        _ => FieldType::double(),
    };
    let args = std::iter::once(value).chain(digits).collect();
    Ok(entry.call(args, field_type, Collation::Binary))
}

/// Returns whether `expr` is a constant that depends on no parameter or subquery.
fn is_known_when_planning(expr: &Expr) -> bool {
    let mut is_known = expr.is_constant() && !expr.any_call(&|call| call.subquery_slot().is_some());
    expr.visit(&mut |part| {
        is_known &= !matches!(part, Expr::Param { .. });
        is_known
    });
    is_known
}

fn round_int(scope: &CallContext<'_>, value: i128, digits: i64, truncates: bool) -> Result<Datum> {
    if digits >= 0 {
        return int_result(scope, value);
    }
    let Some(unit) = u32::try_from(digits.unsigned_abs()).ok().filter(|d| *d < 20).map(|d| 10i128.pow(d))
    else {
        return int_result(scope, 0);
    };
    let down = value / unit * unit;
    let rest = (value - down).abs();
    let up = !truncates && rest * 2 >= unit;
    int_result(scope, if up { down + unit * value.signum() } else { down })
}

fn int_result(scope: &CallContext<'_>, value: i128) -> Result<Datum> {
    let out_of_range = |kind| Error::ValueOutOfRange { kind, expression: call_text(scope) };
    if scope.return_type().unsigned {
        u64::try_from(value).map(Datum::UInt).map_err(|_| out_of_range("BIGINT UNSIGNED"))
    } else {
        i64::try_from(value).map(Datum::Int).map_err(|_| out_of_range("BIGINT"))
    }
}

fn round_double(value: f64, digits: i64, truncates: bool) -> f64 {
    let to_integral = if truncates { f64::trunc } else { number::round_half_even };
    let digits = digits.clamp(-400, 400) as i32;
    if digits == 0 {
        return to_integral(value);
    }
    let unit = 10f64.powi(digits.abs());
    let result = if digits > 0 {
        let scaled = value * unit;
        if scaled.is_finite() { to_integral(scaled) / unit } else { value }
    } else if unit.is_finite() {
        to_integral(value / unit) * unit
    } else {
        0.0
    };
    if result.is_finite() { result } else { value }
}

fn round_with(scope: &CallContext<'_>, args: &[Datum], truncates: bool) -> Result<Datum> {
    let digits = match args.get(1) {
        Some(Datum::UInt(v)) => i64::try_from(*v).unwrap_or(i64::MAX),
        Some(d) => int(d),
        None => 0,
    };
    match &args[0] {
        Datum::Int(v) => round_int(scope, i128::from(*v), digits, truncates),
        Datum::UInt(v) => round_int(scope, i128::from(*v), digits, truncates),
        Datum::Decimal(v) => {
            let digits = digits.min(i64::from(v.scale()));
            let value = if truncates { v.truncate(digits) } else { v.round(digits) };
            Ok(Datum::Decimal(value.rescale(scope.return_type().decimals)))
        }
        other => Ok(Datum::Double(round_double(as_f64(other), digits, truncates))),
    }
}

fn round(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    round_with(scope, args, false)
}

fn truncate(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    round_with(scope, args, true)
}

fn pow(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    finite(scope, "pow", as_f64(&args[0]).powf(as_f64(&args[1])))
}

fn or_null(value: f64) -> Result<Datum> {
    Ok(if value.is_finite() { Datum::Double(value) } else { Datum::Null })
}

fn sqrt(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    or_null(as_f64(&args[0]).sqrt())
}

fn asin(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    or_null(as_f64(&args[0]).asin())
}

fn acos(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    or_null(as_f64(&args[0]).acos())
}

fn atan(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let y = as_f64(&args[0]);
    or_null(args.get(1).map_or(y.atan(), |x| y.atan2(as_f64(x))))
}

/// Applies a logarithm. A non-positive argument yields NULL with warning 3020.
fn logarithm(scope: &CallContext<'_>, value: f64, f: fn(f64) -> f64) -> Result<Datum> {
    if value <= 0.0 {
        scope.ctx.bad_value(Error::InvalidLogarithm)?;
        return Ok(Datum::Null);
    }
    or_null(f(value))
}

fn ln(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    logarithm(scope, as_f64(&args[0]), f64::ln)
}

fn log2(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    logarithm(scope, as_f64(&args[0]), f64::log2)
}

fn log10(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    logarithm(scope, as_f64(&args[0]), f64::log10)
}

fn log(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let Some(value) = args.get(1) else { return ln(scope, args) };
    let base = as_f64(&args[0]);
    if base <= 0.0 || base == 1.0 {
        scope.ctx.bad_value(Error::InvalidLogarithm)?;
        return Ok(Datum::Null);
    }
    match logarithm(scope, as_f64(value), f64::ln)? {
        Datum::Double(v) => or_null(v / base.ln()),
        other => Ok(other),
    }
}

/// Resolves RAND. A constant seed starts one sequence per call site and statement, so the call gets a second
/// argument that identifies the site. Any other seed starts a new sequence for each row.
fn resolve_rand(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    static NEXT_SITE: AtomicI64 = AtomicI64::new(0);
    let mut args: Vec<Expr> = args.into_iter().map(registry::to_int).collect();
    if args.first().is_some_and(Expr::is_constant) {
        args.push(Expr::int(NEXT_SITE.fetch_add(1, Ordering::Relaxed)));
    }
    Ok(entry.call(args, FieldType::double(), Collation::Binary))
}

fn rand_scalar(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Double(match args {
        [seed, site] => scope.ctx.state.next_random(int(site), int(seed) as u64, 1)[0],
        [seed] => SeededRand::new(int(seed) as u64).next(),
        _ => rand::random(),
    }))
}

fn rand_vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let values: Vec<f64> = match args {
        [] => (0..rows).map(|_| rand::random()).collect(),
        [EvalValue::Scalar(seed), EvalValue::Scalar(site)] => {
            scope.ctx.state.next_random(int(site), int(seed) as u64, rows)
        }
        _ => return None,
    };
    Some(Ok(EvalValue::Array(std::sync::Arc::new(arrow::array::Float64Array::from(values)))))
}
