//! Observable effects of evaluating an expression, which limit where and how often it may be evaluated.

use rutile_types::Datum;
use rutile_types::decimal::DECIMAL_PRECISION_MAX;
use rutile_types::field_type::Family;

use super::{Call, Expr};

/// Number of digits of an INT. Arithmetic on two such signed values cannot overflow a BIGINT.
const INT_DIGITS: u32 = 10;

impl Expr {
    /// Returns whether any call in the tree satisfies `test`.
    #[must_use]
    pub fn any_call(&self, test: &dyn Fn(&Call) -> bool) -> bool {
        matches!(self, Expr::Call(call) if test(call) || call.args.iter().any(|arg| arg.any_call(test)))
    }

    /// Returns whether the expression calls an on-demand subquery.
    #[must_use]
    pub fn runs_subquery(&self) -> bool {
        self.any_call(&|call| call.subquery_slot().is_some())
    }

    /// Returns whether the expression must be evaluated for its effects: it may assign a user variable,
    /// itself or in a volatile subquery or a stored function.
    #[must_use]
    pub fn may_assign(&self) -> bool {
        self.any_call(&may_assign)
    }

    /// Like [`Expr::may_assign`], but disregards the stored functions that the expression calls.
    #[must_use]
    pub fn may_assign_directly(&self) -> bool {
        self.any_call(&|call| may_assign(call) && !call.is_stored_function())
    }

    /// Returns whether the value for one row can depend on what was evaluated for earlier rows, or can affect
    /// later rows.
    #[must_use]
    pub fn depends_on_row_order(&self) -> bool {
        self.any_call(&|call| {
            matches!(
                call.func.name,
                "setvar" | "getvar_now" | "volatile_subquery" | "stored_function" | "sequence"
            )
        })
    }

    /// Returns whether the expression must be evaluated one row at a time, where the statement has it.
    #[must_use]
    pub fn is_row_wise(&self) -> bool {
        self.depends_on_row_order() || self.runs_subquery()
    }

    /// Returns whether some input may make the expression raise an error or a warning. If not, the optimizer
    /// may evaluate it for rows that a preceding condition would have excluded.
    #[must_use]
    pub fn may_raise(&self) -> bool {
        self.any_call(&|call| !is_total(call))
    }
}

fn may_assign(call: &Call) -> bool {
    matches!(call.func.name, "setvar" | "volatile_subquery" | "stored_function") && !call.is_merged
}

/// Returns whether a function is known to be defined for all values of its argument types.
fn is_total(call: &Call) -> bool {
    let is_truth = |arg: &Expr| arg.field_type().is_numeric() || arg.field_type().family() == Family::Null;
    let result = &call.field_type;
    match call.func.name {
        "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "between" | "in" | "like" | "is_null" => true,
        "coalesce" | "ifnull" | "nullif" | "collate" | "lower" | "upper" | "length" | "char_length" => true,
        "last_insert_id" => call.args.is_empty(),
        "now" | "curdate" | "getvar" | "match" | "year" | "month" | "dayofmonth" | "date" => true,
        // A constant that does not fit may fail the statement whichever rows it reads, as a literal does.
        "coerce" => call.args.iter().all(Expr::is_constant),
        "and" | "or" | "xor" | "not" | "is_true" | "is_false" => call.args.iter().all(is_truth),
        "case" | "if" => call.args.as_chunks::<2>().0.iter().all(|[condition, _]| is_truth(condition)),
        "cast" => call.args.iter().all(|arg| match (arg.field_type().family(), result.family()) {
            (Family::Null, _) | (Family::Time, Family::Time) => true,
            (Family::Int | Family::Decimal, Family::Decimal) => {
                whole_digits(arg) + u32::from(result.decimals) <= result.flen
            }
            (Family::Int | Family::Decimal, Family::Double | Family::String) => true,
            _ => false,
        }),
        "/" => result.flen < DECIMAL_PRECISION_MAX && call.args.get(1).is_some_and(is_safe_divisor),
        "+" | "-" | "*" => match result.family() {
            Family::Decimal => result.flen < DECIMAL_PRECISION_MAX,
            Family::Int if !result.unsigned => call.args.iter().all(|arg| match arg {
                Expr::Literal { field_type, .. } => field_type.flen < INT_DIGITS,
                _ => arg.field_type().decimal_precision() <= INT_DIGITS,
            }),
            _ => false,
        },
        _ => false,
    }
}

/// Returns the highest number of digits that an exact number has before its decimal point.
fn whole_digits(number: &Expr) -> u32 {
    match number {
        Expr::Literal { value: Datum::Int(value), .. } => value.unsigned_abs().max(1).ilog10() + 1,
        _ => {
            number.field_type().decimal_precision().saturating_sub(number.field_type().decimal_scale().into())
        }
    }
}

/// Returns whether an expression is an exact number that is known not to be zero.
fn is_safe_divisor(divisor: &Expr) -> bool {
    match divisor {
        Expr::Literal { value: Datum::Decimal(value), .. } => !value.is_zero(),
        // An integer divisor is converted to a decimal.
        Expr::Call(call) if call.func.name == "cast" && call.field_type.family() == Family::Decimal => {
            matches!(call.args[..], [Expr::Literal { value: Datum::Int(value), .. }] if value != 0)
        }
        _ => false,
    }
}
