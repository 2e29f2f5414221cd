//! Single evaluation of volatile operands.
//!
//! BETWEEN, IN and row comparisons are rewritten to several comparisons that repeat an operand. A volatile
//! operand, such as `RAND()` or a stored function, must still be evaluated once per row. It is therefore
//! saved first, and the comparisons read the saved value.

use std::sync::atomic::{AtomicI64, Ordering};

use rutile_error::Result;
use rutile_types::array::ColumnBuilder;
use rutile_types::{Collation, Datum};

use crate::expr::eval::{EvalInput, EvalValue};
use crate::expr::{Call, CallContext, Expr, ScalarFunction, Volatility};

/// `save_operand(site, value)` stores a value for `saved_operand(site)`.
static SAVE: ScalarFunction = ScalarFunction::with_nulls("save_operand", |scope, args| {
    scope.ctx.state.save_operand(args[0].as_i64().unwrap_or_default(), args[1].clone());
    Ok(args[1].clone())
})
.volatility(Volatility::Volatile);

static SAVED: ScalarFunction = ScalarFunction::with_nulls("saved_operand", |scope, args| {
    Ok(scope.ctx.state.saved_operand(args[0].as_i64().unwrap_or_default()))
})
.volatility(Volatility::Volatile);

/// Evaluates its arguments in order for each row, and returns the last.
static SEQUENCE: ScalarFunction =
    ScalarFunction::with_nulls("sequence", |_, args| Ok(args.last().cloned().unwrap_or_default()))
        .lazily(sequence)
        .volatility(Volatility::Volatile);

fn sequence(scope: &CallContext<'_>, input: &EvalInput<'_>) -> Result<EvalValue> {
    let for_row = |row: &EvalInput<'_>| {
        let mut args = scope.call.args.iter();
        args.try_fold(Datum::Null, |_, arg| {
            arg.eval_value(scope.ctx, row).map(|v| v.get(arg.field_type(), 0))
        })
    };
    let EvalInput::Batch(batch) = input else { return for_row(input).map(EvalValue::Scalar) };
    let mut results = ColumnBuilder::new(scope.return_type(), batch.num_rows());
    for row in 0..batch.num_rows() {
        results.push(&for_row(&EvalInput::Batch(&batch.slice(row, 1)))?)?;
    }
    Ok(EvalValue::Array(results.finish()))
}

/// Builds an expression with `rewrite`, which may repeat the operands that it is given. Each volatile operand
/// is evaluated once per row, before the rest of the expression.
///
/// # Errors
///
/// Fails if `rewrite` fails.
pub fn with_operands<E>(
    operands: Vec<Expr>,
    rewrite: impl FnOnce(Vec<Expr>) -> std::result::Result<Expr, E>,
) -> std::result::Result<Expr, E> {
    static NEXT_SITE: AtomicI64 = AtomicI64::new(0);
    let differs = |call: &Call| {
        call.func.volatility == Volatility::Volatile
            && !matches!(call.func.name, "getvar_now" | "subquery" | "saved_operand")
    };
    let mut steps = Vec::new();
    let operands = operands.into_iter().map(|operand| {
        if !operand.any_call(&differs) {
            return operand;
        }
        let site = NEXT_SITE.fetch_add(1, Ordering::Relaxed);
        let field_type = operand.field_type().clone();
        let mut saved = Expr::call(&SAVED, vec![Expr::int(site)], field_type.clone(), Collation::Binary);
        if let Expr::Call(call) = &mut saved {
            call.selected = super::coercion::derivation(&operand).coercibility;
        }
        steps.push(Expr::call(&SAVE, vec![Expr::int(site), operand], field_type, Collation::Binary));
        saved
    });
    let result = rewrite(operands.collect())?;
    if steps.is_empty() {
        return Ok(result);
    }
    let field_type = result.field_type().clone();
    steps.push(result);
    Ok(Expr::call(&SEQUENCE, steps, field_type, Collation::Binary))
}
