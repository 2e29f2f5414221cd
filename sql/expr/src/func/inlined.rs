//! The body of an inlined stored function: `inlined_function(expr, name)`.
//!
//! It evaluates `expr` and converts the value to the result type as a RETURN statement does. In strict mode a
//! bad value is therefore an error, also in a SELECT.

use arrow::array::{Array, Int64Array};
use rutile_error::Result;
use rutile_types::array::{ColumnBuilder, DatumReader};
use rutile_types::{Collation, Datum, FieldType};

use crate::context::{EvalContext, OnBadValue};
use crate::convert::assignment::{AssignTarget, assign};
use crate::expr::eval::{EvalInput, EvalValue};
use crate::expr::{Call, CallContext, Expr, ScalarFunction};

pub(super) static INLINED_FUNCTION: ScalarFunction =
    ScalarFunction::with_nulls("inlined_function", |scope, args| {
        store(scope.ctx, scope.call, args[0].clone())
    })
    .lazily(lazy);

/// Builds the call for the function `name`, whose body returns `body` as `result`.
#[must_use]
pub fn call(body: Expr, name: &str, result: FieldType) -> Expr {
    let collation = result.collation;
    Expr::call(&INLINED_FUNCTION, vec![body, Expr::string(name, Collation::DEFAULT)], result, collation)
}

fn store(ctx: &EvalContext, call: &Call, value: Datum) -> Result<Datum> {
    let name = match &call.args[1] {
        Expr::Literal { value, .. } => value.as_str().unwrap_or_default(),
        _ => "",
    };
    assign(
        ctx,
        value,
        call.args[0].field_type(),
        &AssignTarget { column: name, row: 1, field_type: &call.field_type },
    )
}

fn lazy(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let outer = scope.ctx;
    let call = scope.call;
    let on_bad_value = if outer.sql_mode.is_strict() { OnBadValue::Fail } else { OnBadValue::Warn };
    let params = outer.params.clone();
    let warnings = outer.warnings.clone();
    let ctx = EvalContext { on_bad_value, params, warnings, ..outer.for_folding() };
    let array = match call.args[0].eval_value(&ctx, input)? {
        EvalValue::Scalar(value) => return store(&ctx, call, value).map(EvalValue::Scalar),
        EvalValue::Array(array) => array,
    };
    // If the extremes of some integers are stored unchanged, so are all of them.
    if let Some(ints) = array.as_any().downcast_ref::<Int64Array>() {
        let probe = outer.for_folding();
        let is_unchanged = |value: Option<i64>| {
            value.is_some_and(|value| matches!(store(&probe, call, Datum::Int(value)), Ok(Datum::Int(stored)) if stored == value))
        };
        let is_plain = call.field_type.tp != rutile_types::MysqlType::Year;
        if is_plain && is_unchanged(arrow::compute::min(ints)) && is_unchanged(arrow::compute::max(ints)) {
            return Ok(EvalValue::Array(array));
        }
    }
    let reader = DatumReader::new(&array, call.args[0].field_type());
    let mut builder = ColumnBuilder::new(&call.field_type, array.len());
    for row in 0..array.len() {
        builder.push(&store(&ctx, call, reader.get(row))?)?;
    }
    Ok(EvalValue::Array(builder.finish()))
}
