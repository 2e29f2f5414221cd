//! Comparisons: `= <=> <> < <= > >=`, BETWEEN, IN, GREATEST, LEAST, STRCMP, and sort keys.

pub mod runtime_filter;
pub mod types;

use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, AsArray, BinaryBuilder, Decimal128Array, Float64Array, Int64Array,
    PrimitiveArray, RecordBatch, StringArray, UInt64Array,
};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::datatypes::{Decimal128Type, Float64Type, Int64Type, UInt64Type};
use rutile_error::{Error, Result};
use rutile_types::array::ByteArrayView;
use rutile_types::{Collation, Datum};

use self::types::{resolve_between, resolve_comparison, resolve_greatest_least, resolve_in};
use super::arith::as_f64;
use super::registry::{Arg, FunctionEntry, VARIADIC, ret};
use crate::expr::dictionary::retain;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFn, ScalarFunction};

/// Computes the collation sort key of a string.
pub static SORT_KEY: ScalarFunction =
    ScalarFunction::strict("sort_key", sort_key).vectorized(sort_key_vector);

const fn comparison(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
    ScalarFunction::strict(name, scalar).vectorized(vector).selecting(select)
}

/// Registry entries for the comparison functions.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(comparison("=", eq), 2, 2, resolve_comparison),
    FunctionEntry::custom(ScalarFunction::with_nulls("<=>", null_safe_eq), 2, 2, resolve_comparison),
    FunctionEntry::custom(comparison("<>", ne), 2, 2, resolve_comparison),
    FunctionEntry::custom(comparison("<", lt), 2, 2, resolve_comparison),
    FunctionEntry::custom(comparison("<=", le), 2, 2, resolve_comparison),
    FunctionEntry::custom(comparison(">", gt), 2, 2, resolve_comparison),
    FunctionEntry::custom(comparison(">=", ge), 2, 2, resolve_comparison),
    FunctionEntry::custom(ScalarFunction::with_nulls("between", between), 3, 3, resolve_between),
    FunctionEntry::custom(
        ScalarFunction::with_nulls("in", is_in).vectorized(in_vector),
        2,
        VARIADIC,
        resolve_in,
    ),
    FunctionEntry::custom(ScalarFunction::strict("greatest", greatest), 2, VARIADIC, resolve_greatest_least),
    FunctionEntry::custom(ScalarFunction::strict("least", least), 2, VARIADIC, resolve_greatest_least),
    FunctionEntry::fixed(ScalarFunction::strict("strcmp", strcmp), 2, 2, &[Arg::Str], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("interval", interval),
        2,
        VARIADIC,
        &[Arg::Number],
        ret::int,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("sort_key", sort_key).vectorized(sort_key_vector),
        1,
        1,
        &[Arg::Str],
        ret::binary,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("row_key", row_key), 1, VARIADIC, &[Arg::Any], ret::binary),
];

/// Compares two values of the same type; integers may differ in signedness. NULL sorts first.
#[must_use]
pub fn compare_datums(a: &Datum, b: &Datum, collation: Collation) -> Ordering {
    match (a, b) {
        (Datum::Int(x), Datum::Int(y)) => x.cmp(y),
        (Datum::UInt(x), Datum::UInt(y)) => x.cmp(y),
        (Datum::Int(x), Datum::UInt(y)) => i128::from(*x).cmp(&i128::from(*y)),
        (Datum::UInt(x), Datum::Int(y)) => i128::from(*x).cmp(&i128::from(*y)),
        (Datum::Double(x), Datum::Double(y)) => x.partial_cmp(y).unwrap_or(Ordering::Equal),
        (Datum::Decimal(x), Datum::Decimal(y)) => x.cmp(y),
        (Datum::Time(x), Datum::Time(y)) => x.cmp(y),
        (Datum::Duration(x), Datum::Duration(y)) => x.cmp(y),
        (Datum::Null, Datum::Null) => Ordering::Equal,
        (Datum::Null, _) => Ordering::Less,
        (_, Datum::Null) => Ordering::Greater,
        _ => match (a.as_bytes(), b.as_bytes()) {
            (Some(x), Some(y)) => collation.compare(x, y),
            _ => as_f64(a).partial_cmp(&as_f64(b)).unwrap_or(Ordering::Equal),
        },
    }
}

fn order(scope: &CallContext<'_>, args: &[Datum]) -> Ordering {
    compare_datums(&args[0], &args[1], scope.collation())
}

fn eq(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(order(scope, args).is_eq()))
}

fn ne(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(order(scope, args).is_ne()))
}

fn lt(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(order(scope, args).is_lt()))
}

fn le(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(order(scope, args).is_le()))
}

fn gt(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(order(scope, args).is_gt()))
}

fn ge(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(order(scope, args).is_ge()))
}

fn null_safe_eq(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(match (args[0].is_null(), args[1].is_null()) {
        (true, true) => true,
        (false, false) => order(scope, args).is_eq(),
        _ => false,
    }))
}

fn between(_: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Err(Error::internal("BETWEEN is resolved into two comparisons"))
}

fn is_in(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Null);
    }
    let mut has_null = false;
    for value in &args[1..] {
        if value.is_null() {
            has_null = true;
        } else if compare_datums(&args[0], value, scope.collation()).is_eq() {
            return Ok(Datum::bool(true));
        }
    }
    Ok(if has_null { Datum::Null } else { Datum::bool(false) })
}

fn min_or_max(scope: &CallContext<'_>, args: &[Datum], keep: Ordering) -> Result<Datum> {
    let mut best = &args[0];
    for value in &args[1..] {
        if compare_datums(value, best, scope.collation()) == keep {
            best = value;
        }
    }
    Ok(best.clone())
}

fn greatest(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    min_or_max(scope, args, Ordering::Greater)
}

fn least(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    min_or_max(scope, args, Ordering::Less)
}

fn strcmp(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(order(scope, args) as i64))
}

/// INTERVAL(n, a, b, …): returns the number of ascending values that are less than or equal to `n`.
fn interval(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(Datum::Int(-1));
    }
    let first_greater =
        args[1..].iter().position(|v| !v.is_null() && compare_datums(v, &args[0], scope.collation()).is_gt());
    Ok(Datum::Int(first_greater.unwrap_or(args.len() - 1) as i64))
}

fn sort_key(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(args[0].as_bytes().map(|b| scope.collation().sort_key(b)).into())
}

fn sort_key_vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = &args[0] else { return None };
    let strings = array.as_any().downcast_ref::<StringArray>()?;
    let bytes = strings.value_data().len() * 2;
    if let Err(error) = scope.ctx.memory.check_available(bytes) {
        return Some(Err(error.into()));
    }
    let mut builder = BinaryBuilder::with_capacity(rows, bytes);
    let mut key = Vec::new();
    let mut previous = None::<&str>;
    for text in strings {
        match text {
            None => builder.append_null(),
            Some(text) => {
                // A join repeats a row for each of its matches.
                if previous.replace(text) != Some(text) {
                    key.clear();
                    scope.collation().sort_key_into(text.as_bytes(), &mut key);
                }
                builder.append_value(&key);
            }
        }
    }
    Some(Ok(EvalValue::Array(Arc::new(builder.finish()))))
}

fn ordering_test(name: &str) -> fn(Ordering) -> bool {
    match name {
        "=" => Ordering::is_eq,
        "<>" => Ordering::is_ne,
        "<" => Ordering::is_lt,
        "<=" => Ordering::is_le,
        ">" => Ordering::is_gt,
        _ => Ordering::is_ge,
    }
}

fn ints(values: Vec<i64>, nulls: Option<NullBuffer>) -> EvalValue {
    EvalValue::Array(Arc::new(Int64Array::new(values.into(), nulls)))
}

/// Compares arrays of one primitive type. The operation is known at compile time, so the loop is branch-free.
fn compare_primitives<T: ArrowPrimitiveType>(
    name: &str,
    a: &PrimitiveArray<T>,
    b: &EvalValue,
    scalar: impl Fn(&Datum) -> Option<T::Native>,
) -> Option<EvalValue>
where
    T::Native: PartialOrd,
{
    fn run<T: ArrowPrimitiveType>(
        a: &PrimitiveArray<T>,
        b: &EvalValue,
        scalar: Option<T::Native>,
        test: impl Fn(T::Native, T::Native) -> bool,
    ) -> Option<EvalValue> {
        if let Some(y) = scalar {
            return Some(ints(
                a.values().iter().map(|x| i64::from(test(*x, y))).collect(),
                a.nulls().cloned(),
            ));
        }
        let EvalValue::Array(b) = b else { return None };
        let b = b.as_any().downcast_ref::<PrimitiveArray<T>>()?;
        let values = a.values().iter().zip(b.values()).map(|(x, y)| i64::from(test(*x, *y))).collect();
        Some(ints(values, NullBuffer::union(a.nulls(), b.nulls())))
    }
    let y = b.as_scalar().and_then(scalar);
    if b.as_scalar().is_some() && y.is_none() {
        return None;
    }
    match name {
        "=" => run(a, b, y, |x, y| x == y),
        "<>" => run(a, b, y, |x, y| x != y),
        "<" => run(a, b, y, |x, y| x < y),
        "<=" => run(a, b, y, |x, y| x <= y),
        ">" => run(a, b, y, |x, y| x > y),
        _ => run(a, b, y, |x, y| x >= y),
    }
}

/// Returns the equivalent comparison operator for swapped operands.
pub(super) fn mirrored(name: &'static str) -> &'static str {
    match name {
        "<" => ">",
        "<=" => ">=",
        ">" => "<",
        ">=" => "<=",
        same => same,
    }
}

fn vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let name = scope.call.func.name;
    match (&args[0], &args[1]) {
        (EvalValue::Scalar(Datum::Null), _) | (_, EvalValue::Scalar(Datum::Null)) => {
            Some(Ok(EvalValue::Scalar(Datum::Null)))
        }
        (EvalValue::Array(a), _) => compare_array(scope, name, a, &args[1], 1, rows),
        (EvalValue::Scalar(_), EvalValue::Array(b)) => {
            compare_array(scope, mirrored(name), b, &args[0], 0, rows)
        }
        _ => None,
    }
}

fn compare_array(
    scope: &CallContext<'_>,
    name: &str,
    a: &ArrayRef,
    b: &EvalValue,
    b_index: usize,
    rows: usize,
) -> Option<Result<EvalValue>> {
    let any = a.as_any();
    let result =
        if let Some(x) = any.downcast_ref::<Int64Array>() {
            compare_primitives::<Int64Type>(name, x, b, signed_operand)
        } else if let Some(x) = any.downcast_ref::<UInt64Array>() {
            compare_primitives::<UInt64Type>(name, x, b, unsigned_operand)
        } else if let Some(x) = any.downcast_ref::<Float64Array>() {
            compare_primitives::<Float64Type>(name, x, b, |v| {
                if let Datum::Double(v) = v { Some(*v) } else { None }
            })
        } else if let Some(x) = any.downcast_ref::<Decimal128Array>() {
            let scale = scope.arg_type(1 - b_index).decimals;
            if scope.arg_type(b_index).decimals != scale {
                return None;
            }
            compare_primitives::<Decimal128Type>(name, x, b, |v| match v {
                Datum::Decimal(v) => v.rescale(scale).unscaled_i128(),
                _ => None,
            })
        } else {
            return compare_strings(scope, name, a, b, rows);
        };
    result.map(Ok)
}

/// Converts a constant to compare it with the values of an `Int64` array.
fn signed_operand(value: &Datum) -> Option<i64> {
    match value {
        Datum::Int(v) => Some(*v),
        Datum::UInt(v) => i64::try_from(*v).ok(),
        Datum::Duration(v) => Some(v.0),
        _ => None,
    }
}

/// Converts a constant to compare it with the values of a `UInt64` array.
fn unsigned_operand(value: &Datum) -> Option<u64> {
    match value {
        Datum::UInt(v) => Some(*v),
        Datum::Int(v) => u64::try_from(*v).ok(),
        Datum::Time(v) => Some(v.0),
        _ => None,
    }
}

/// Selects rows by comparing an integer or temporal column with a constant or another column.
fn select(scope: &CallContext<'_>, rows: &RecordBatch, selection: &BooleanBuffer) -> Option<BooleanBuffer> {
    select_as::<Int64Type>(scope, rows, selection, signed_operand)
        .or_else(|| select_as::<UInt64Type>(scope, rows, selection, unsigned_operand))
}

fn select_as<T: ArrowPrimitiveType>(
    scope: &CallContext<'_>,
    rows: &RecordBatch,
    selection: &BooleanBuffer,
    operand: fn(&Datum) -> Option<T::Native>,
) -> Option<BooleanBuffer> {
    let [Expr::Column { index, .. }, other] = &scope.call.args[..] else { return None };
    let left = rows.columns().get(*index)?.as_primitive_opt::<T>()?;
    let name = scope.call.func.name;
    let values: &[T::Native] = left.values();
    match other {
        Expr::Column { index, .. } => {
            let right = rows.columns().get(*index)?.as_primitive_opt::<T>()?;
            let others: &[T::Native] = right.values();
            let nulls = NullBuffer::union(left.nulls(), right.nulls());
            Some(select_pairs(name, selection, nulls.as_ref(), |row| (values[row], others[row])))
        }
        Expr::Literal { .. } | Expr::Param { .. } => {
            let constant = operand(&other.eval_scalar(scope.ctx).ok()?)?;
            Some(select_pairs(name, selection, left.nulls(), |row| (values[row], constant)))
        }
        Expr::Call(_) => None,
    }
}

fn select_pairs<V: PartialOrd>(
    name: &str,
    selection: &BooleanBuffer,
    nulls: Option<&NullBuffer>,
    pair: impl Fn(usize) -> (V, V),
) -> BooleanBuffer {
    match name {
        "=" => retain(selection, nulls, |row| matches!(pair(row), (x, y) if x == y)),
        "<>" => retain(selection, nulls, |row| matches!(pair(row), (x, y) if x != y)),
        "<" => retain(selection, nulls, |row| matches!(pair(row), (x, y) if x < y)),
        "<=" => retain(selection, nulls, |row| matches!(pair(row), (x, y) if x <= y)),
        ">" => retain(selection, nulls, |row| matches!(pair(row), (x, y) if x > y)),
        _ => retain(selection, nulls, |row| matches!(pair(row), (x, y) if x >= y)),
    }
}

fn compare_strings(
    scope: &CallContext<'_>,
    name: &str,
    a: &ArrayRef,
    b: &EvalValue,
    rows: usize,
) -> Option<Result<EvalValue>> {
    let collation = scope.collation();
    let test = ordering_test(name);
    let left = ByteArrayView::new(a)?;
    let compare = |x: &[u8], y: &[u8]| -> i64 {
        match name {
            "=" => i64::from(collation.equal(x, y)),
            "<>" => i64::from(!collation.equal(x, y)),
            _ => i64::from(test(collation.compare(x, y))),
        }
    };
    match b {
        EvalValue::Scalar(scalar) => {
            let y = scalar.as_bytes()?;
            let values = (0..rows).map(|row| compare(left.get(row), y)).collect();
            Some(Ok(ints(values, a.nulls().cloned())))
        }
        EvalValue::Array(b) => {
            let right = ByteArrayView::new(b)?;
            let values = (0..rows).map(|row| compare(left.get(row), right.get(row))).collect();
            Some(Ok(ints(values, NullBuffer::union(a.nulls(), b.nulls()))))
        }
    }
}

/// Maximum number of distinct strings per batch whose IN result is cached.
const CACHED_RESULTS_MAX: usize = 256;

/// Vectorized `column IN (constants)` for integers and strings.
fn in_vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = &args[0] else { return None };
    let list: Vec<&Datum> = args[1..].iter().map(EvalValue::as_scalar).collect::<Option<_>>()?;
    let has_null = list.iter().any(|v| v.is_null());
    let list: Vec<&Datum> = list.into_iter().filter(|v| !v.is_null()).collect();
    let hits: Vec<bool> = if let Some(column) = array.as_any().downcast_ref::<Int64Array>() {
        let set = list.iter().map(|v| match v {
            Datum::Int(v) => Some(i128::from(*v)),
            Datum::UInt(v) => Some(i128::from(*v)),
            Datum::Duration(v) => Some(i128::from(v.0)),
            _ => None,
        });
        let set: ahash::AHashSet<i64> =
            set.collect::<Option<Vec<_>>>()?.into_iter().filter_map(|v| v.try_into().ok()).collect();
        column.values().iter().map(|v| set.contains(v)).collect()
    } else {
        let column = ByteArrayView::new(array)?;
        let collation = scope.collation();
        let set: ahash::AHashSet<Vec<u8>> =
            list.iter().map(|v| v.as_bytes().map(|b| collation.sort_key(b))).collect::<Option<_>>()?;
        let mut key = Vec::new();
        // Columns tested with IN often have low cardinality, so cache the result per value.
        let mut cache: ahash::AHashMap<&[u8], bool> = ahash::AHashMap::new();
        let mut contains = |bytes| {
            if let Some(hit) = cache.get(bytes) {
                return *hit;
            }
            key.clear();
            collation.sort_key_into(bytes, &mut key);
            let hit = set.contains(&key);
            if cache.len() < CACHED_RESULTS_MAX {
                cache.insert(bytes, hit);
            }
            hit
        };
        (0..rows).map(|row| contains(column.get(row))).collect()
    };
    let column_nulls = array.nulls();
    let values = hits.iter().enumerate().map(|(row, hit)| {
        let is_null = column_nulls.is_some_and(|n| n.is_null(row)) || (!hit && has_null);
        (!is_null).then_some(i64::from(*hit))
    });
    Some(Ok(EvalValue::Array(Arc::new(values.collect::<Int64Array>()))))
}

/// Encodes the arguments as one memcomparable key. The result is NULL if any argument is NULL, as
/// COUNT(DISTINCT a, b) requires.
fn row_key(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mut key = Vec::new();
    for (index, value) in args.iter().enumerate() {
        rutile_types::index_key::encode(
            value,
            &rutile_types::index_key::KeyPart::new(scope.arg_type(index)),
            &mut key,
        )?;
    }
    Ok(Datum::Bytes(key))
}
