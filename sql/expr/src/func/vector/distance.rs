//! Distances between vectors, under the names of MariaDB, MySQL HeatWave and TiDB.
//!
//! They are computed in double precision. A distance that is undefined, such as the cosine distance from a
//! zero vector, is NULL.

use std::sync::Arc;

use arrow::array::{AsArray, Float64Array};
use rutile_base::checkpoint::{STEP_BYTES, checkpoint};
use rutile_error::{Error, Result};
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use super::kernel::{elements, sum_pairs};
use super::{checked, invalid, parse};
use crate::context::EvalContext;
use crate::expr::eval::EvalValue;
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::func::registry::{self, FunctionEntry};
use crate::func::string::{bytes, text};

/// The name of the Euclidean distance function.
pub const EUCLIDEAN: &str = "vec_distance_euclidean";
/// The name of the cosine distance function.
pub const COSINE: &str = "vec_distance_cosine";
const MANHATTAN: &str = "vec_l1_distance";
const INNER_PRODUCT: &str = "vec_inner_product";
const NEGATIVE_INNER_PRODUCT: &str = "vec_negative_inner_product";

const fn distance_entry(name: &'static str) -> FunctionEntry {
    FunctionEntry::custom(ScalarFunction::strict(name, distance).vectorized(distances), 2, 2, resolve)
}

pub(in crate::func) const ENTRIES: &[FunctionEntry] = &[
    distance_entry(EUCLIDEAN),
    distance_entry(COSINE),
    distance_entry(MANHATTAN),
    distance_entry(INNER_PRODUCT),
    distance_entry(NEGATIVE_INNER_PRODUCT),
    FunctionEntry::custom(ScalarFunction::strict("vec_distance", distance), 2, 2, resolve_without_index),
    FunctionEntry::custom(ScalarFunction::strict("vector_distance", distance), 3, 3, resolve_named_metric),
    FunctionEntry::custom(ScalarFunction::strict("vec_l2_norm", norm), 1, 1, resolve),
    FunctionEntry::custom(ScalarFunction::strict("vec_dims", dimensions), 1, 1, resolve),
];

/// The implicit conversion of a character string to a vector.
pub(in crate::func) static VECTOR_ARGUMENT: ScalarFunction =
    ScalarFunction::strict("vec_argument", from_string);

/// Returns whether a lowercase name belongs to a function of two vectors. Aliases count.
#[must_use]
pub fn is_distance(name: &str) -> bool {
    let is_binary = |entry: &FunctionEntry| {
        let name = entry.function.name;
        matches!(name, EUCLIDEAN | COSINE | MANHATTAN | INNER_PRODUCT | NEGATIVE_INNER_PRODUCT)
            || matches!(name, "vec_distance" | "vector_distance")
    };
    name.starts_with("vec") && registry::lookup(name).is_some_and(is_binary)
}

/// Builds a call whose arguments are binary strings.
fn resolve(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let convert = |arg: Expr| match arg.field_type() {
        ty if ty.is_binary_string() || ty.tp == MysqlType::Null => Ok(arg),
        ty if ty.is_string() => {
            let binary = FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary);
            Ok(Expr::call(&VECTOR_ARGUMENT, vec![arg], binary, Collation::Binary))
        }
        _ => Err(wrong_arguments(entry.function.name)),
    };
    let args = args.into_iter().map(convert).collect::<Result<_>>()?;
    let ty = if entry.function.name == "vec_dims" { FieldType::bigint() } else { FieldType::double() };
    Ok(entry.call(args, ty, Collation::Binary))
}

/// Rejects a call of VEC_DISTANCE. The binder has already replaced the calls that have an indexed column as
/// an argument.
fn resolve_without_index(_: &EvalContext, _: &'static FunctionEntry, _: Vec<Expr>) -> Result<Expr> {
    Err(Error::VectorIndexNotFound)
}

/// Resolves `VECTOR_DISTANCE(a, b, metric)`, whose metric must be a constant.
fn resolve_named_metric(
    ctx: &EvalContext,
    entry: &'static FunctionEntry,
    mut args: Vec<Expr>,
) -> Result<Expr> {
    let metric = args.pop().filter(Expr::is_constant).map(|metric| metric.eval_scalar(ctx)).transpose()?;
    let name = match metric.as_ref().and_then(Datum::as_str).map(str::to_ascii_uppercase).as_deref() {
        Some("EUCLIDEAN") => EUCLIDEAN,
        Some("COSINE") => COSINE,
        Some("DOT") => INNER_PRODUCT,
        _ => return Err(wrong_arguments(entry.function.name)),
    };
    registry::resolve(ctx, name, args)
}

fn wrong_arguments(function: &str) -> Error {
    Error::WrongArguments { to: function.to_owned() }
}

/// Parses a string in brackets. Any other string is a stored vector, which some drivers bind as text.
fn from_string(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let text = text(&args[0]).trim();
    if text.starts_with('[') && text.ends_with(']') {
        parse(text).map(Datum::Bytes).ok_or_else(|| invalid(text))
    } else {
        Ok(Datum::Bytes(bytes(&args[0]).to_vec()))
    }
}

/// A vector that is prepared for comparison with many others.
struct Origin {
    function: &'static str,
    elements: Vec<f64>,
    squared_norm: f64,
}

impl Origin {
    fn new(function: &'static str, vector: &[u8]) -> Result<Origin> {
        let elements: Vec<f64> = elements(checked(vector)?).map(f64::from).collect();
        let squared_norm = sum_pairs(&elements, &elements, |a, b| a * b);
        Ok(Origin { function, elements, squared_norm })
    }

    /// Returns the distance to a stored vector, or `None` if it is undefined.
    fn distance_to(&self, vector: &[u8]) -> Result<Option<f64>> {
        let origin = &self.elements;
        let other = checked(vector)?.as_chunks::<4>().0;
        if origin.len() != other.len() {
            return Err(wrong_arguments(self.function));
        }
        let wide = |element: [u8; 4]| f64::from(f32::from_le_bytes(element));
        let inner_product = || sum_pairs(origin, other, |a, b| a * wide(b));
        let distance = match self.function {
            EUCLIDEAN => sum_pairs(origin, other, |a, b| (a - wide(b)) * (a - wide(b))).sqrt(),
            COSINE => {
                let squared_norm = sum_pairs(other, other, |a, _| wide(a) * wide(a));
                1.0 - (inner_product() / (self.squared_norm * squared_norm).sqrt()).clamp(-1.0, 1.0)
            }
            MANHATTAN => sum_pairs(origin, other, |a, b| (a - wide(b)).abs()),
            NEGATIVE_INNER_PRODUCT => 0.0 - inner_product(),
            _ => inner_product(),
        };
        Ok(distance.is_finite().then_some(distance))
    }
}

fn distance(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let distance = Origin::new(scope.call.func.name, bytes(&args[0]))?.distance_to(bytes(&args[1]))?;
    Ok(distance.map_or(Datum::Null, Datum::Double))
}

/// Computes the distances of a column from a constant. All metrics are symmetric.
fn distances(scope: &CallContext<'_>, args: &[EvalValue], _: usize) -> Option<Result<EvalValue>> {
    let ([EvalValue::Array(column), EvalValue::Scalar(constant)]
    | [EvalValue::Scalar(constant), EvalValue::Array(column)]) = args
    else {
        return None;
    };
    let column = column.as_binary_opt::<i32>()?;
    let constant = constant.as_bytes()?;
    Some(Origin::new(scope.call.func.name, constant).and_then(|origin| {
        checkpoint(column.value_data().len() / STEP_BYTES);
        let distances =
            column.iter().map(|vector| vector.map_or(Ok(None), |vector| origin.distance_to(vector)));
        Ok(EvalValue::Array(Arc::new(distances.collect::<Result<Float64Array>>()?)))
    }))
}

fn norm(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let norm = Origin::new(scope.call.func.name, bytes(&args[0]))?.squared_norm.sqrt();
    Ok(if norm.is_finite() { Datum::Double(norm) } else { Datum::Null })
}

fn dimensions(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(elements(checked(bytes(&args[0]))?).len() as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(elements: impl Iterator<Item = f32>) -> Vec<u8> {
        elements.flat_map(f32::to_le_bytes).collect()
    }

    #[test]
    fn distances_follow_their_definitions_at_every_length() {
        for length in 1..50u8 {
            let n = f64::from(length);
            let a = stored((0..length).map(f32::from));
            let b = stored((0..length).map(|i| f32::from(i) + 2.0));
            let between =
                |function, a: &[u8], b: &[u8]| Origin::new(function, a).unwrap().distance_to(b).unwrap();
            assert_eq!(between(EUCLIDEAN, &a, &b), Some((4.0 * n).sqrt()));
            assert_eq!(between(MANHATTAN, &a, &b), Some(2.0 * n));
            assert_eq!(
                between(INNER_PRODUCT, &a, &b),
                Some((0..length).map(f64::from).map(|i| i * (i + 2.0)).sum())
            );
            assert_eq!(between(COSINE, &b, &b), Some(0.0));
        }
    }

    #[test]
    fn arbitrary_bytes_give_an_error_null_or_a_finite_distance() {
        let patterns = [0x00, 0x7F, 0x80, 0xFF];
        for (a, b) in patterns.into_iter().flat_map(|a| patterns.map(|b| (a, b))) {
            for (function, length) in
                [EUCLIDEAN, COSINE].into_iter().flat_map(|f| (0..10).map(move |n| (f, n)))
            {
                let distance = Origin::new(function, &[a; 8]).unwrap().distance_to(&vec![b; length]);
                assert_eq!(distance.is_ok(), length == 8);
                assert!(distance.unwrap_or_default().is_none_or(f64::is_finite));
            }
        }
    }
}
