//! `MATCH … AGAINST`, as the call `match(search, columns…)` or `match(search, primary key)`.
//!
//! `search` is a parameter that holds the search string. The executor runs the search before the statement
//! and registers a [`Scorer`] under the parameter's slot. The first form scores the text of any row, however
//! that row was read. The second form looks the row up in the result of the search.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_types::{Collation, Datum, FieldType};

use crate::expr::{CallContext, Expr, ScalarFunction, Volatility};
use crate::fulltext::Scorer;

static BY_TEXT: ScalarFunction = ScalarFunction::with_nulls("match", by_text).volatility(Volatility::Stable);
static BY_KEY: ScalarFunction = ScalarFunction::with_nulls("match", by_key).volatility(Volatility::Stable);

fn scorer(scope: &CallContext<'_>) -> Result<Arc<dyn Scorer>> {
    let search = match scope.call.args.first() {
        Some(Expr::Param { index, .. }) => scope.ctx.state.search(*index),
        _ => None,
    };
    search.ok_or_else(|| Error::internal("a full-text search has not run"))
}

fn by_text(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let columns: Vec<&str> = args[1..].iter().filter_map(Datum::as_str).collect();
    Ok(Datum::Double(scorer(scope)?.relevance_of_text(&columns).into()))
}

fn by_key(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Double(scorer(scope)?.relevance_of_key(&args[1]).into()))
}

/// Builds the call that returns the relevance of `columns` for the search in parameter `slot`.
#[must_use]
pub fn call(slot: usize, text_type: FieldType, columns: Vec<Expr>) -> Expr {
    let args = std::iter::once(Expr::param(slot, text_type)).chain(columns).collect();
    Expr::call(&BY_TEXT, args, FieldType::double(), Collation::Binary)
}

/// Builds the call that returns the relevance of the row with the primary key `key` for a search parameter.
#[must_use]
pub fn call_by_key(search: Expr, key: Expr) -> Expr {
    Expr::call(&BY_KEY, vec![search, key], FieldType::double(), Collation::Binary)
}

/// Returns the slot and the columns of a `MATCH`, or `None` for any other expression.
#[must_use]
pub fn as_match(expr: &Expr) -> Option<(usize, &[Expr])> {
    match (expr.function_name(), expr.args()) {
        (Some("match"), [Expr::Param { index, .. }, columns @ ..]) => Some((*index, columns)),
        _ => None,
    }
}

/// Returns the `MATCH` whose relevance a condition requires not to be 0: the condition itself, or an operand
/// that must exceed a literal.
#[must_use]
pub fn required_match(condition: &Expr) -> Option<&Expr> {
    let number = |expr: &Expr| match expr {
        Expr::Literal { value: Datum::Double(value), .. } => Some(*value),
        Expr::Literal { value: Datum::Decimal(value), .. } => Some(value.to_f64()),
        Expr::Literal { value, .. } => value.as_i64().map(|value| value as f64),
        _ => None,
    };
    let operand = match (condition.function_name()?, condition.args()) {
        (">", [operand, bound]) | ("<", [bound, operand]) if number(bound)? >= 0.0 => operand,
        (">=", [operand, bound]) | ("<=", [bound, operand]) if number(bound)? > 0.0 => operand,
        _ => condition,
    };
    as_match(operand).map(|_| operand)
}
