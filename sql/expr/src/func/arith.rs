//! Arithmetic operators: `+ - * / DIV %` and unary minus.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, Decimal128Array, Decimal256Array, Float64Array, Int64Array,
    PrimitiveArray,
};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{Decimal128Type, Float64Type, Int64Type, i256};
use rutile_error::{Error, Result};
use rutile_types::decimal::{DECIMAL_DIGITS_MAX, DECIMAL_SCALE_MAX, POW10};
use rutile_types::field_type::{Family, NOT_FIXED_DECIMALS};
use rutile_types::sql_mode::SqlMode;
use rutile_types::{Collation, Datum, Decimal, FieldType};

use super::coercion::precision_of;
use super::registry::{self, FunctionEntry};
use crate::context::EvalContext;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction};

/// Registry entries for the arithmetic operators.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(ScalarFunction::strict("+", add).vectorized(vector), 2, 2, resolve_additive),
    FunctionEntry::custom(ScalarFunction::strict("-", sub).vectorized(vector), 2, 2, resolve_additive),
    FunctionEntry::custom(ScalarFunction::strict("*", mul).vectorized(vector), 2, 2, resolve_additive),
    FunctionEntry::custom(ScalarFunction::strict("/", div).vectorized(vector), 2, 2, resolve_div),
    FunctionEntry::custom(ScalarFunction::strict("div", int_div), 2, 2, resolve_int_div),
    FunctionEntry::custom(ScalarFunction::strict("%", rem), 2, 2, resolve_additive),
    FunctionEntry::custom(ScalarFunction::strict("neg", neg), 1, 1, resolve_neg),
];

fn operands(args: Vec<Expr>) -> (Expr, Expr) {
    let mut args = args.into_iter().map(registry::to_number);
    match (args.next(), args.next()) {
        (Some(a), Some(b)) => (a, b),
        _ => (Expr::null(), Expr::null()),
    }
}

fn is_double(expr: &Expr) -> bool {
    expr.field_type().family() == Family::Double
}

/// Casts an integer operand of decimal arithmetic to a DECIMAL of the same precision.
fn as_decimal(expr: Expr) -> Expr {
    if expr.field_type().family() == Family::Decimal {
        return expr;
    }
    let precision = precision_of(&expr);
    registry::cast(expr, FieldType::decimal(precision, 0))
}

fn resolve_additive(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let (a, b) = operands(args);
    if is_double(&a) || is_double(&b) {
        let field_type = double_result_type(&a, &b, 0);
        let args = vec![registry::to_double(a), registry::to_double(b)];
        return Ok(entry.call(args, field_type, Collation::Binary));
    }
    if a.field_type().family() == Family::Decimal || b.field_type().family() == Family::Decimal {
        let a = as_decimal(a);
        let b = as_decimal(b);
        let field_type = decimal_result(entry.function.name, a.field_type(), b.field_type());
        return Ok(entry.call(vec![a, b], field_type, Collation::Binary));
    }
    let unsigned = match entry.function.name {
        "%" => a.field_type().unsigned,
        "-" if ctx.sql_mode.contains(SqlMode::NO_UNSIGNED_SUBTRACTION) => false,
        _ => a.field_type().unsigned || b.field_type().unsigned,
    };
    Ok(entry.call(vec![a, b], FieldType::bigint().with_unsigned(unsigned), Collation::Binary))
}

/// Returns the type of floating-point arithmetic. If both operands display a fixed number of decimals, the
/// result displays the larger number plus `increment`: operands with 2 and 3 decimals and an increment of 4
/// give 7.
fn double_result_type(a: &Expr, b: &Expr, increment: u8) -> FieldType {
    let digits = a.field_type().decimal_digits().max(b.field_type().decimal_digits());
    FieldType::double().with_decimals(digits.saturating_add(increment).min(NOT_FIXED_DECIMALS))
}

fn decimal_result(name: &str, a: &FieldType, b: &FieldType) -> FieldType {
    let pa = a.flen;
    let pb = b.flen;
    let sa = u32::from(a.decimals);
    let sb = u32::from(b.decimals);
    match name {
        "*" => FieldType::decimal(pa + pb, (sa + sb).min(u32::from(DECIMAL_SCALE_MAX)) as u8),
        "%" if sa.max(sb) <= u32::from(DECIMAL_SCALE_MAX) => FieldType::decimal(pa.max(pb), sa.max(sb) as u8),
        _ => FieldType::wide_decimal((pa - sa).max(pb - sb) + 1, sa.max(sb) as u8),
    }
}

fn resolve_div(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let (a, b) = operands(args);
    if is_double(&a) || is_double(&b) {
        let field_type = double_result_type(&a, &b, ctx.div_precision_increment);
        let args = vec![registry::to_double(a), registry::to_double(b)];
        return Ok(entry.call(args, field_type, Collation::Binary));
    }
    let a = as_decimal(a);
    let b = as_decimal(b);
    let ta = a.field_type();
    let tb = b.field_type();
    let increment = u32::from(ctx.div_precision_increment);
    let scale = (u32::from(ta.decimals) + increment).min(u32::from(DECIMAL_SCALE_MAX)) as u8;
    let precision = ta.flen + u32::from(tb.decimals) + increment;
    let field_type = FieldType::decimal(precision, scale);
    Ok(entry.call(vec![a, b], field_type, Collation::Binary))
}

fn resolve_int_div(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let (a, b) = operands(args);
    let unsigned = a.field_type().unsigned || b.field_type().unsigned;
    Ok(entry.call(vec![a, b], FieldType::bigint().with_unsigned(unsigned), Collation::Binary))
}

fn resolve_neg(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let Some(arg) = args.into_iter().next().map(registry::to_number) else {
        return Err(Error::WrongParamCount { function: "neg".into() });
    };
    if let Expr::Literal { value, field_type } = &arg {
        match value {
            Datum::Int(v) if *v != i64::MIN => return Ok(Expr::int(-v)),
            Datum::UInt(v) if *v == 1 << 63 => return Ok(Expr::int(i64::MIN)),
            Datum::UInt(v) => {
                let value = Decimal::from(*v).neg();
                return Ok(Expr::literal(value.into(), FieldType::decimal(20, 0).with_not_null(true)));
            }
            Datum::Decimal(v) => return Ok(Expr::literal(v.neg().into(), field_type.clone())),
            Datum::Double(v) => return Ok(Expr::literal(Datum::Double(-v), field_type.clone())),
            _ => {}
        }
    }
    let from = arg.field_type();
    let field_type = match from.family() {
        Family::Decimal => {
            FieldType::wide_decimal(from.flen.saturating_sub(from.decimals.into()), from.decimals)
        }
        Family::Double => FieldType::double().with_decimals(from.decimals),
        _ => FieldType::bigint(),
    };
    Ok(entry.call(vec![arg], field_type, Collation::Binary))
}

fn out_of_range(scope: &CallContext<'_>) -> Error {
    let kind = match scope.return_type().family() {
        Family::Double => "DOUBLE",
        Family::Decimal => "DECIMAL",
        _ if scope.return_type().unsigned => "BIGINT UNSIGNED",
        _ => "BIGINT",
    };
    let expr = scope.ctx.with_param_values(Expr::Call(Box::new(scope.call.clone())));
    Error::ValueOutOfRange { kind, expression: expr.to_string() }
}

fn as_i128(value: &Datum) -> i128 {
    match value {
        Datum::Int(v) => i128::from(*v),
        Datum::UInt(v) => i128::from(*v),
        _ => 0,
    }
}

pub(super) fn as_f64(value: &Datum) -> f64 {
    match value {
        Datum::Double(v) => *v,
        Datum::Int(v) => *v as f64,
        Datum::UInt(v) => *v as f64,
        Datum::Decimal(v) => v.to_f64(),
        _ => 0.0,
    }
}

fn as_decimal_value(value: &Datum) -> Decimal {
    match value {
        Datum::Decimal(v) => *v,
        Datum::Int(v) => Decimal::from(*v),
        Datum::UInt(v) => Decimal::from(*v),
        Datum::Double(v) => Decimal::from_f64(*v).unwrap_or(Decimal::ZERO),
        _ => Decimal::ZERO,
    }
}

fn int_result(scope: &CallContext<'_>, value: i128) -> Result<Datum> {
    let fitted = if scope.return_type().unsigned {
        u64::try_from(value).map(Datum::UInt).ok()
    } else {
        i64::try_from(value).map(Datum::Int).ok()
    };
    fitted.ok_or_else(|| out_of_range(scope))
}

fn double_result(scope: &CallContext<'_>, value: f64) -> Result<Datum> {
    if value.is_finite() { Ok(Datum::Double(value)) } else { Err(out_of_range(scope)) }
}

fn decimal_value(scope: &CallContext<'_>, value: Option<Decimal>) -> Result<Datum> {
    let value = value.ok_or_else(|| out_of_range(scope))?;
    let scale = scope.return_type().decimals;
    if value.int_digits() + u32::from(scale) > DECIMAL_DIGITS_MAX {
        return Err(out_of_range(scope));
    }
    Ok(Datum::Decimal(value.rescale(scale)))
}

fn binary(
    scope: &CallContext<'_>,
    args: &[Datum],
    ints: fn(i128, i128) -> i128,
    doubles: fn(f64, f64) -> f64,
    decimals: fn(&Decimal, &Decimal) -> Option<Decimal>,
) -> Result<Datum> {
    let a = &args[0];
    let b = &args[1];
    match scope.return_type().family() {
        Family::Double => double_result(scope, doubles(as_f64(a), as_f64(b))),
        Family::Decimal => decimal_value(scope, decimals(&as_decimal_value(a), &as_decimal_value(b))),
        _ => int_result(scope, ints(as_i128(a), as_i128(b))),
    }
}

fn add(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    binary(scope, args, |a, b| a + b, |a, b| a + b, Decimal::add)
}

fn sub(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    binary(scope, args, |a, b| a - b, |a, b| a - b, Decimal::sub)
}

fn mul(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    binary(scope, args, |a, b| a.saturating_mul(b), |a, b| a * b, Decimal::mul)
}

fn div(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if scope.return_type().family() == Family::Double {
        let divisor = as_f64(&args[1]);
        if divisor == 0.0 {
            scope.ctx.division_by_zero()?;
            return Ok(Datum::Null);
        }
        return double_result(scope, as_f64(&args[0]) / divisor);
    }
    let divisor = as_decimal_value(&args[1]);
    if divisor.is_zero() {
        scope.ctx.division_by_zero()?;
        return Ok(Datum::Null);
    }
    decimal_value(scope, as_decimal_value(&args[0]).div(&divisor, scope.return_type().decimals))
}

fn int_div(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let a = &args[0];
    let b = &args[1];
    let exact = |v: &Datum| matches!(v, Datum::Int(_) | Datum::UInt(_));
    if exact(a) && exact(b) {
        if as_i128(b) == 0 {
            scope.ctx.division_by_zero()?;
            return Ok(Datum::Null);
        }
        return int_result(scope, as_i128(a) / as_i128(b));
    }
    let a = as_decimal_value(a);
    let b = as_decimal_value(b);
    if b.is_zero() {
        scope.ctx.division_by_zero()?;
        return Ok(Datum::Null);
    }
    let quotient = a.div(&b, 30).or_else(|| a.div(&b, 0)).ok_or_else(|| out_of_range(scope))?;
    let truncated = quotient.truncate(0).unscaled();
    int_result(scope, i128::try_from(truncated).unwrap_or(i128::MAX))
}

fn rem(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let b = &args[1];
    let zero = match scope.return_type().family() {
        Family::Double => as_f64(b) == 0.0,
        Family::Decimal => as_decimal_value(b).is_zero(),
        _ => as_i128(b) == 0,
    };
    if zero {
        scope.ctx.division_by_zero()?;
        return Ok(Datum::Null);
    }
    binary(scope, args, |a, b| a % b, |a, b| a % b, Decimal::rem)
}

fn neg(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    match &args[0] {
        Datum::Double(v) => Ok(Datum::Double(-v)),
        Datum::Decimal(v) => Ok(Datum::Decimal(v.neg())),
        other => int_result(scope, -as_i128(other)),
    }
}

/// One operand of a vectorized operation.
enum Operand<'a, T: ArrowPrimitiveType> {
    Array(&'a PrimitiveArray<T>),
    Scalar(T::Native),
}

impl<T: ArrowPrimitiveType> Operand<'_, T> {
    fn nulls(&self) -> Option<&NullBuffer> {
        match self {
            Operand::Array(array) => array.nulls(),
            Operand::Scalar(_) => None,
        }
    }
}

fn typed_operands<'a, T: ArrowPrimitiveType>(
    args: &'a [EvalValue],
    scalar: impl Fn(&Datum) -> Option<T::Native>,
) -> Option<(Operand<'a, T>, Operand<'a, T>)> {
    let side = |value: &'a EvalValue| match value {
        EvalValue::Array(array) => array.as_any().downcast_ref::<PrimitiveArray<T>>().map(Operand::Array),
        EvalValue::Scalar(value) => scalar(value).map(Operand::Scalar),
    };
    Some((side(&args[0])?, side(&args[1])?))
}

/// Applies `op` element-wise. Returns `None` if `op` fails for any pair of non-NULL values.
fn zip<T: ArrowPrimitiveType>(
    a: &Operand<'_, T>,
    b: &Operand<'_, T>,
    op: impl Fn(T::Native, T::Native) -> Option<T::Native>,
) -> Option<(Vec<T::Native>, Option<NullBuffer>)> {
    fn run<V: Default + Copy>(
        pairs: impl Iterator<Item = (V, V)>,
        nulls: Option<&NullBuffer>,
        op: impl Fn(V, V) -> Option<V>,
    ) -> Option<Vec<V>> {
        let mut failed = false;
        let results = pairs.enumerate().map(|(row, (x, y))| {
            op(x, y).unwrap_or_else(|| {
                failed |= nulls.is_none_or(|nulls| nulls.is_valid(row));
                V::default()
            })
        });
        let out = results.collect();
        (!failed).then_some(out)
    }
    let nulls = NullBuffer::union(a.nulls(), b.nulls());
    let out = match (a, b) {
        (Operand::Array(x), Operand::Array(y)) => {
            run(x.values().iter().copied().zip(y.values().iter().copied()), nulls.as_ref(), op)
        }
        (Operand::Array(x), Operand::Scalar(y)) => {
            run(x.values().iter().map(|x| (*x, *y)), nulls.as_ref(), op)
        }
        (Operand::Scalar(x), Operand::Array(y)) => {
            run(y.values().iter().map(|y| (*x, *y)), nulls.as_ref(), op)
        }
        (Operand::Scalar(_), Operand::Scalar(_)) => None,
    }?;
    Some((out, nulls))
}

/// Multiplies with overflow checking. Most factors fit in 64 bits, where the product is one instruction and
/// cannot overflow.
#[inline]
fn product(x: i128, y: i128) -> Option<i128> {
    match (i64::try_from(x), i64::try_from(y)) {
        (Ok(x), Ok(y)) => Some(i128::from(x) * i128::from(y)),
        _ => x.checked_mul(y),
    }
}

/// Vectorized arithmetic on same-type BIGINT, DOUBLE and DECIMAL (up to 38 digits) operands. On overflow it
/// falls back to row-by-row evaluation, which reports the error.
fn vector(scope: &CallContext<'_>, args: &[EvalValue], _: usize) -> Option<Result<EvalValue>> {
    if args.iter().any(|a| matches!(a, EvalValue::Scalar(Datum::Null))) {
        return Some(Ok(EvalValue::Scalar(Datum::Null)));
    }
    let name = scope.call.func.name;
    let array: ArrayRef = match scope.return_type().family() {
        Family::Double => {
            let (a, b) =
                typed_operands::<Float64Type>(
                    args,
                    |v| if let Datum::Double(v) = v { Some(*v) } else { None },
                )?;
            let finite = |v: f64| v.is_finite().then_some(v);
            let (values, nulls) = match name {
                "+" => zip(&a, &b, |x: f64, y| finite(x + y)),
                "-" => zip(&a, &b, |x: f64, y| finite(x - y)),
                "*" => zip(&a, &b, |x: f64, y| finite(x * y)),
                "/" => zip(&a, &b, |x: f64, y| finite(x / y)),
                _ => None,
            }?;
            Arc::new(Float64Array::new(values.into(), nulls))
        }
        Family::Int if !scope.return_type().unsigned => {
            let (a, b) =
                typed_operands::<Int64Type>(args, |v| if let Datum::Int(v) = v { Some(*v) } else { None })?;
            let (values, nulls) = match name {
                "+" => zip(&a, &b, i64::checked_add),
                "-" => zip(&a, &b, i64::checked_sub),
                "*" => zip(&a, &b, i64::checked_mul),
                _ => None,
            }?;
            Arc::new(Int64Array::new(values.into(), nulls))
        }
        Family::Decimal => return decimal_vector(scope, args),
        _ => return None,
    };
    Some(Ok(EvalValue::Array(array)))
}

fn decimal_vector(scope: &CallContext<'_>, args: &[EvalValue]) -> Option<Result<EvalValue>> {
    let ret = scope.return_type();
    let scales = [scope.arg_type(0).decimals, scope.arg_type(1).decimals];
    let left = narrow_decimal(&args[0], scales[0])?;
    let right = narrow_decimal(&args[1], scales[1])?;
    let a = left.operand();
    let b = right.operand();
    let limit = POW10.get(ret.flen as usize).map_or(u128::MAX, |limit| limit.unsigned_abs());
    let check_range = move |v: i128| (v.unsigned_abs() < limit).then_some(v);
    let target = ret.decimals;
    let factor = |scale: u8| POW10.get(usize::from(target.checked_sub(scale)?)).copied();
    let fa = factor(scales[0])?;
    let fb = factor(scales[1])?;
    let (values, nulls) = match scope.call.func.name {
        "+" => zip(&a, &b, |x, y| check_range(product(x, fa)?.checked_add(product(y, fb)?)?)),
        "-" => zip(&a, &b, |x, y| check_range(product(x, fa)?.checked_sub(product(y, fb)?)?)),
        "*" if target == scales[0] + scales[1] => zip(&a, &b, |x, y| check_range(product(x, y)?)),
        _ => None,
    }?;
    let array: Result<ArrayRef> = if ret.flen <= 38 {
        let array =
            Decimal128Array::new(values.into(), nulls).with_precision_and_scale(ret.flen as u8, target as i8);
        array.map(|a| Arc::new(a) as ArrayRef).map_err(Error::from)
    } else {
        let values: Vec<i256> = values.into_iter().map(i256::from_i128).collect();
        let array =
            Decimal256Array::new(values.into(), nulls).with_precision_and_scale(ret.flen as u8, target as i8);
        array.map(|a| Arc::new(a) as ArrayRef).map_err(Error::from)
    };
    Some(array.map(EvalValue::Array))
}

/// A decimal operand narrowed to 128 bits. Most values of wider types fit.
enum NarrowDecimal<'a> {
    Borrowed(&'a Decimal128Array),
    Owned(Decimal128Array),
    Scalar(i128),
}

impl NarrowDecimal<'_> {
    fn operand(&self) -> Operand<'_, Decimal128Type> {
        match self {
            NarrowDecimal::Borrowed(array) => Operand::Array(array),
            NarrowDecimal::Owned(array) => Operand::Array(array),
            NarrowDecimal::Scalar(value) => Operand::Scalar(*value),
        }
    }
}

fn narrow_decimal(value: &EvalValue, scale: u8) -> Option<NarrowDecimal<'_>> {
    let array = match value {
        EvalValue::Scalar(Datum::Decimal(v)) => {
            return v.rescale(scale).unscaled_i128().map(NarrowDecimal::Scalar);
        }
        EvalValue::Scalar(_) => return None,
        EvalValue::Array(array) => array,
    };
    if let Some(array) = array.as_any().downcast_ref::<Decimal128Array>() {
        return Some(NarrowDecimal::Borrowed(array));
    }
    let wide = array.as_any().downcast_ref::<Decimal256Array>()?;
    // The value under a NULL slot is arbitrary and need not fit.
    let values: Option<Vec<i128>> = (0..wide.len())
        .map(|row| if wide.is_null(row) { Some(0) } else { wide.value(row).to_i128() })
        .collect();
    Some(NarrowDecimal::Owned(Decimal128Array::new(values?.into(), wide.nulls().cloned())))
}
