//! AND, OR, XOR, NOT and the IS tests: three-valued logic.

use std::sync::Arc;

use arrow::array::{Array, BooleanArray, Int64Array};
use arrow::compute;
use rutile_error::Result;
use rutile_types::Datum;

use super::control::{filter_input, scatter};
use super::registry::{Arg, FunctionEntry, ret};
use crate::convert;
use crate::expr::eval::{EvalInput, EvalValue, bools_to_ints, to_bool_array};
use crate::expr::{CallContext, ScalarFunction, is_infallible};

/// Registry entries for the logical operators.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("and", and).lazily(lazy_and),
        2,
        super::registry::VARIADIC,
        &[Arg::Any],
        ret::boolean,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("or", or).lazily(lazy_or),
        2,
        super::registry::VARIADIC,
        &[Arg::Any],
        ret::boolean,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("xor", xor), 2, 2, &[Arg::Any], ret::boolean),
    FunctionEntry::fixed(
        ScalarFunction::strict("not", not).vectorized(not_vector),
        1,
        1,
        &[Arg::Any],
        ret::boolean,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("is_null", is_null).vectorized(is_null_vector),
        1,
        1,
        &[Arg::Any],
        ret_not_null_boolean,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("is_true", is_true),
        1,
        1,
        &[Arg::Any],
        ret_not_null_boolean,
    ),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("is_false", is_false),
        1,
        1,
        &[Arg::Any],
        ret_not_null_boolean,
    ),
];

fn ret_not_null_boolean(t: &super::registry::TypeContext<'_>) -> rutile_types::FieldType {
    ret::boolean(t).with_not_null(true)
}

fn truth(scope: &CallContext<'_>, args: &[Datum], index: usize) -> Result<Option<bool>> {
    convert::to_bool(scope.ctx, &args[index], scope.arg_type(index))
}

fn datum(truth: Option<bool>) -> Datum {
    truth.map_or(Datum::Null, Datum::bool)
}

/// Computes the AND of all arguments if `stop` is false, or their OR if it is true.
fn combine(scope: &CallContext<'_>, args: &[Datum], stop: bool) -> Result<Datum> {
    let mut result = Some(!stop);
    for index in 0..args.len() {
        match truth(scope, args, index)? {
            Some(t) if t == stop => return Ok(Datum::bool(stop)),
            Some(_) => {}
            None => result = None,
        }
    }
    Ok(datum(result))
}

fn and(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    combine(scope, args, false)
}

fn or(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    combine(scope, args, true)
}

fn lazy_and(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    lazy(scope, input, false)
}

fn lazy_or(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    lazy(scope, input, true)
}

/// Evaluates the arguments from left to right. An argument that may fail or warn is evaluated only for rows
/// that are still undecided.
fn lazy(scope: &CallContext<'_>, input: &EvalInput<'_>, stop: bool) -> Result<EvalValue> {
    let rows = input.rows();
    let mut result: Option<BooleanArray> = None;
    for arg in &scope.call.args {
        let undecided = match &result {
            None => None,
            Some(partial) => {
                let decided = if stop { partial.true_count() } else { partial.false_count() };
                if decided == rows && rows > 0 {
                    break;
                }
                (decided > 0 && !is_infallible(arg))
                    .then(|| partial.iter().map(|t| Some(t != Some(stop))).collect::<BooleanArray>())
            }
        };
        let truths = match &undecided {
            None => to_bool_array(scope.ctx, &arg.eval_value(scope.ctx, input)?, arg.field_type(), rows)?,
            Some(undecided) => {
                let part = filter_input(input, undecided)?;
                let count = undecided.true_count();
                let value = arg.eval_value(scope.ctx, &EvalInput::Batch(&part))?;
                let truths = to_bool_array(scope.ctx, &value, arg.field_type(), count)?;
                // Decided rows get the identity value, which leaves their result unchanged.
                scatter(&truths, undecided, !stop)
            }
        };
        result = Some(match result {
            None => truths,
            Some(partial) if stop => compute::or_kleene(&partial, &truths)?,
            Some(partial) => compute::and_kleene(&partial, &truths)?,
        });
    }
    let result = result.unwrap_or_else(|| BooleanArray::from(vec![!stop; rows]));
    if let EvalInput::Row(_) = input {
        let value = if result.is_null(0) { Datum::Null } else { Datum::bool(result.value(0)) };
        return Ok(EvalValue::Scalar(value));
    }
    Ok(EvalValue::Array(bools_to_ints(&result)))
}

fn xor(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let a = truth(scope, args, 0)?;
    let b = truth(scope, args, 1)?;
    Ok(datum(a.zip(b).map(|(a, b)| a != b)))
}

fn not(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(datum(truth(scope, args, 0)?.map(|t| !t)))
}

fn not_vector(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let truths = to_bool_array(scope.ctx, &args[0], scope.arg_type(0), rows);
    Some(truths.and_then(|t| Ok(EvalValue::Array(bools_to_ints(&compute::not(&t)?)))))
}

fn is_null(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(args[0].is_null()))
}

fn is_null_vector(_: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let EvalValue::Array(array) = &args[0] else { return None };
    let nulls = array.logical_nulls();
    let values: Vec<i64> = match nulls {
        None => vec![0; rows],
        Some(nulls) => nulls.iter().map(|valid| i64::from(!valid)).collect(),
    };
    Some(Ok(EvalValue::Array(Arc::new(Int64Array::from(values)))))
}

fn is_true(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(truth(scope, args, 0)? == Some(true)))
}

fn is_false(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::bool(truth(scope, args, 0)? == Some(false)))
}
