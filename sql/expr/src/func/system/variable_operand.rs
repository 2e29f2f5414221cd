//! The type of a user variable as an operand, in a statement that also assigns it.
//!
//! A read is typed by the variable's value before the statement, but MySQL converts the current value
//! directly to the type that the operator computes in. After `SET @total = 0`, `@total := @total + price`
//! therefore keeps its fraction. Here such a read is given the type of the other operands.

use rutile_error::Result;
use rutile_types::FieldType;
use rutile_types::decimal::DECIMAL_PRECISION_MAX;
use rutile_types::field_type::Family;

use crate::context::EvalContext;
use crate::expr::Expr;
use crate::func::registry;

/// Scale at which a DECIMAL variable is multiplied, since each product adds digits to it.
const FACTOR_SCALE: u8 = 16;

/// Returns whether a function returns one of its arguments, converted to their common type.
fn selects_argument(function: &str) -> bool {
    matches!(function, "case" | "if" | "ifnull" | "coalesce" | "greatest" | "least")
}

/// Returns whether the argument at `index`, of `count`, is converted to the common type of a function's
/// operands. The conditions of CASE and IF are not.
fn is_operand(function: &str, index: usize, count: usize) -> bool {
    !matches!(function, "case" | "if") || index % 2 == 1 || index + 1 == count
}

fn operands<'a>(function: &'a str, args: &'a [Expr]) -> impl Iterator<Item = &'a Expr> {
    let count = args.len();
    args.iter().enumerate().filter(move |(index, _)| is_operand(function, *index, count)).map(|(_, arg)| arg)
}

/// Returns whether the exact number `expr` may be the value of a variable that the statement assigns.
fn is_variable(expr: &Expr) -> bool {
    matches!(expr.field_type().family(), Family::Int | Family::Decimal)
        && expr.function_name().is_some_and(|name| {
            name == "getvar_now" || (selects_argument(name) && operands(name, expr.args()).any(is_variable))
        })
}

/// Converts the variables among the arguments of `function` to the type of the other arguments.
pub(crate) fn widen_operands(ctx: &EvalContext, function: &str, mut args: Vec<Expr>) -> Result<Vec<Expr>> {
    let is_operator = matches!(
        function,
        "+" | "-" | "*" | "/" | "%" | "=" | "<=>" | "<>" | "<" | "<=" | ">" | ">=" | "between" | "in"
    );
    let is_string_variable =
        |arg: &Expr| arg.function_name() == Some("getvar_now") && arg.field_type().is_string();
    if is_operator
        && args.iter().any(|arg| arg.field_type().is_numeric())
        && args.iter().all(|arg| arg.field_type().is_numeric() || is_string_variable(arg))
    {
        for arg in args.iter_mut().filter(|arg| is_string_variable(arg)) {
            if let Expr::Call(call) = arg {
                call.field_type = FieldType::double();
            }
        }
    }
    if !(is_operator || selects_argument(function)) || !operands(function, &args).any(is_variable) {
        return Ok(args);
    }
    let has = |family: Family| operands(function, &args).any(|arg| arg.field_type().family() == family);
    let is_decimal = |arg: &&Expr| arg.field_type().family() == Family::Decimal;
    let scale = if function == "*" && args.iter().filter(is_decimal).any(is_variable) {
        Some(FACTOR_SCALE)
    } else {
        operands(function, &args).filter(is_decimal).map(|arg| arg.field_type().decimals).max()
    };
    let to = match scale {
        _ if has(Family::Double) || (is_operator && has(Family::String)) => FieldType::double(),
        Some(scale) => FieldType::decimal(DECIMAL_PRECISION_MAX, scale),
        None => return Ok(args),
    };
    widen_all(ctx, function, args, &to)
}

fn widen_all(ctx: &EvalContext, function: &str, args: Vec<Expr>, to: &FieldType) -> Result<Vec<Expr>> {
    let count = args.len();
    let convert = |(index, arg): (usize, Expr)| {
        if is_operand(function, index, count) { widen(ctx, arg, to) } else { Ok(arg) }
    };
    args.into_iter().enumerate().map(convert).collect()
}

fn widen(ctx: &EvalContext, expr: Expr, to: &FieldType) -> Result<Expr> {
    let from = expr.field_type();
    let is_wider =
        to.family() == Family::Double || from.family() == Family::Int || to.decimals > from.decimals;
    if !is_wider || !is_variable(&expr) {
        return Ok(expr);
    }
    let Expr::Call(mut call) = expr else { return Ok(expr) };
    if call.func.name == "getvar_now" {
        call.field_type = to.clone();
        return Ok(Expr::Call(call));
    }
    let name = call.func.name;
    registry::resolve(ctx, name, widen_all(ctx, name, std::mem::take(&mut call.args), to)?)
}
