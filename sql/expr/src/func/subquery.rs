//! Calls of on-demand subqueries: `subquery(slot, outer values…)`.
//!
//! `slot` identifies one of the statement's subquery plans or stored functions. Running a plan is
//! asynchronous, so the ordinary evaluator cannot evaluate such a call. The executor uses an
//! [`Evaluation`](crate::expr::resumable::Evaluation), which suspends when it reaches the call.

use rutile_error::{Error, Result};
use rutile_types::{Datum, FieldType};

use crate::expr::{Call, CallContext, Coercibility, Expr, ScalarFunction, Volatility};

static SUBQUERY: ScalarFunction =
    ScalarFunction::with_nulls("subquery", scalar).volatility(Volatility::Stable);
static VOLATILE_SUBQUERY: ScalarFunction =
    ScalarFunction::with_nulls("volatile_subquery", scalar).volatility(Volatility::Volatile);
static STORED_FUNCTION: ScalarFunction =
    ScalarFunction::with_nulls("stored_function", scalar).volatility(Volatility::Volatile);

fn scalar(_: &CallContext<'_>, _: &[Datum]) -> Result<Datum> {
    Err(Error::internal("a subquery cannot be evaluated here"))
}

/// Builds a call of the subquery in `slot`. The result of a `volatile` subquery may differ between calls with
/// the same outer values.
#[must_use]
pub fn call(
    slot: usize,
    outer_values: Vec<Expr>,
    field_type: FieldType,
    selected: Coercibility,
    volatile: bool,
) -> Expr {
    let func = if volatile { &VOLATILE_SUBQUERY } else { &SUBQUERY };
    let args = std::iter::once(Expr::int(slot as i64)).chain(outer_values).collect();
    let collation = field_type.collation;
    let mut value = Expr::call(func, args, field_type, collation);
    if let Expr::Call(call) = &mut value {
        call.selected = selected;
    }
    value
}

/// Builds a call of the stored function in `slot`. It is evaluated like a volatile subquery.
#[must_use]
pub fn stored_function_call(slot: usize, args: Vec<Expr>, field_type: FieldType) -> Expr {
    let args = std::iter::once(Expr::int(slot as i64)).chain(args).collect();
    let collation = field_type.collation;
    Expr::call(&STORED_FUNCTION, args, field_type, collation)
}

impl Call {
    /// Returns whether this is a call of a stored function.
    #[must_use]
    pub fn is_stored_function(&self) -> bool {
        std::ptr::eq(self.func, &STORED_FUNCTION)
    }

    /// Returns the slot of the subquery or stored function, if this is a call of one.
    #[must_use]
    pub fn subquery_slot(&self) -> Option<usize> {
        let is_subquery = std::ptr::eq(self.func, &SUBQUERY)
            || std::ptr::eq(self.func, &VOLATILE_SUBQUERY)
            || self.is_stored_function();
        match self.args.first() {
            Some(Expr::Literal { value: Datum::Int(slot), .. }) if is_subquery => Some(*slot as usize),
            _ => None,
        }
    }
}
