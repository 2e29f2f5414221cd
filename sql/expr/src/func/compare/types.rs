//! Comparison type resolution: chooses the type in which operands are compared and inserts the conversions.
//!
//! See "Type Conversion in Expression Evaluation" in the MySQL manual.

use rutile_error::{Error, Result};
use rutile_types::decimal::DECIMAL_PRECISION_MAX;
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED, NOT_FIXED_DECIMALS};
use rutile_types::format::to_text;
use rutile_types::time::parse::{DateRules, parse_datetime, parse_duration};
use rutile_types::{Collation, Datum, Decimal, FieldType, MysqlType, Time};

use super::mirrored;
use crate::context::EvalContext;
use crate::convert;
use crate::convert::assignment;
use crate::expr::Expr;
use crate::func::registry::FunctionEntry;
use crate::func::single_use::with_operands;
use crate::func::time::timestamp;
use crate::func::{coercion, registry};

/// The type in which two values are compared.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CompareAs {
    Int,
    Decimal,
    Double,
    String(Collation),
    Time(u8),
    Duration(u8),
    Json,
}

fn is_hex_literal(expr: &Expr) -> bool {
    matches!(expr, Expr::Literal { value: Datum::Bytes(_), field_type } if field_type.unsigned)
}

fn is_column(expr: &Expr) -> bool {
    matches!(expr, Expr::Column { .. })
}

fn is_number(expr: &Expr) -> bool {
    expr.field_type().is_numeric()
}

/// Chooses the comparison type for two operands by MySQL's rules.
fn compare_as(ctx: &EvalContext, a: &Expr, b: &Expr, name: &str) -> Result<CompareAs> {
    let fa = a.field_type().family();
    let fb = b.field_type().family();
    let fsp = a.field_type().fsp().max(b.field_type().fsp());
    let is_text = |f: Family| matches!(f, Family::String | Family::Enum);
    let pair = (fa, fb);
    if fa == Family::Json || fb == Family::Json {
        return Ok(CompareAs::Json);
    }
    if fa == Family::Null || fb == Family::Null {
        let other = if fa == Family::Null { b } else { a };
        return Ok(match other.field_type().family() {
            Family::Decimal => CompareAs::Decimal,
            Family::Double => CompareAs::Double,
            Family::String => CompareAs::String(coercion::aggregate(ctx, &[other], name)?.collation),
            Family::Time => CompareAs::Time(other.field_type().fsp()),
            Family::Duration => CompareAs::Duration(other.field_type().fsp()),
            _ => CompareAs::Int,
        });
    }
    if (is_hex_literal(a) && is_number(b)) || (is_hex_literal(b) && is_number(a)) {
        return Ok(CompareAs::Int);
    }
    Ok(match pair {
        (Family::Enum, Family::Enum) if a.field_type().elems == b.field_type().elems => CompareAs::Int,
        (x, y) if is_text(x) && is_text(y) => {
            CompareAs::String(coercion::aggregate_to_compare(ctx, &[a, b], name)?)
        }
        (Family::Time, Family::Time | Family::Duration | Family::String | Family::Enum)
        | (Family::Duration | Family::String | Family::Enum, Family::Time) => CompareAs::Time(fsp),
        (Family::Duration, Family::Duration) => CompareAs::Duration(fsp),
        // A constant string is converted to TIME when compared with a TIME column. Otherwise the operands are
        // compared as strings.
        (Family::Duration, Family::String | Family::Enum) if is_column(a) && may_be_duration(b) => {
            CompareAs::Duration(fsp)
        }
        (Family::String | Family::Enum, Family::Duration) if is_column(b) && may_be_duration(a) => {
            CompareAs::Duration(fsp)
        }
        (Family::Duration, Family::String | Family::Enum)
        | (Family::String | Family::Enum, Family::Duration) => {
            CompareAs::String(coercion::aggregate_to_compare(ctx, &[a, b], name)?)
        }
        (Family::Int | Family::Enum, Family::Int | Family::Enum) => CompareAs::Int,
        (Family::Double | Family::String, _) | (_, Family::Double | Family::String) => CompareAs::Double,
        (Family::Int | Family::Enum | Family::Decimal, Family::Int | Family::Enum | Family::Decimal) => {
            CompareAs::Decimal
        }
        // A temporal value and a number are compared numerically.
        _ => CompareAs::Double,
    })
}

fn decimal_type(exprs: &[&Expr]) -> FieldType {
    let scale = exprs.iter().map(|e| e.field_type().decimal_scale()).max().unwrap_or(0);
    let int_digits =
        |e: &&Expr| coercion::precision_of(e).saturating_sub(u32::from(e.field_type().decimal_scale()));
    let max_int_digits = exprs.iter().map(int_digits).max().unwrap_or(0);
    FieldType::wide_decimal(max_int_digits, scale)
}

/// Returns true if no DECIMAL type can hold both operands, and at least one operand is constant. Each operand
/// then keeps its own scale.
fn exceeds_decimal_precision(a: &Expr, b: &Expr) -> bool {
    let scale = |e: &Expr| u32::from(e.field_type().decimal_scale());
    let int_digits = |e: &Expr| coercion::precision_of(e).saturating_sub(scale(e));
    let digits = int_digits(a).max(int_digits(b)) + scale(a).max(scale(b));
    digits > DECIMAL_PRECISION_MAX && (a.columns().is_empty() || b.columns().is_empty())
}

/// Converts to a DECIMAL of the operand's own scale. A column is wrapped in a cast so that no index is used,
/// because an index cannot represent the other operand's scale.
fn to_decimal_keeping_scale(ctx: &EvalContext, expr: Expr) -> Expr {
    let operand_type = decimal_type(&[&expr]);
    match &expr {
        Expr::Column { .. } => registry::conversion(&crate::func::cast::CAST, expr, operand_type),
        _ => fold_constant(ctx, convert_to(ctx, expr, &CompareAs::Decimal, &operand_type)),
    }
}

/// Policy for a string constant that is compared with a date but is not a valid date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnInvalidDate {
    /// Fail with error 1525. Used for plain comparisons.
    Fail,
    /// Use the zero date. Used for BETWEEN and IN.
    Zero,
}

/// Validates a string constant that is compared with a date. Parameters are not checked.
fn date_constant(
    ctx: &EvalContext,
    expr: Expr,
    other_type: &FieldType,
    on_invalid: OnInvalidDate,
) -> Result<Expr> {
    if !expr.field_type().is_string() || !other_type.is_temporal_with_date() || is_hex_literal(&expr) {
        return Ok(expr);
    }
    let mut is_constant = true;
    expr.visit(&mut |part| {
        is_constant &= !matches!(part, Expr::Param { .. } | Expr::Column { .. });
        is_constant
    });
    let value = if is_constant { expr.clone().fold(ctx, true) } else { return Ok(expr) };
    let Expr::Literal { value, .. } = &value else { return Ok(expr) };
    let mut rules = DateRules::from_sql_mode(ctx.sql_mode);
    if on_invalid == OnInvalidDate::Zero {
        rules = DateRules { allow_invalid: rules.allow_invalid, ..DateRules::fuzzy() };
    }
    let Some(text) = value.as_str().filter(|text| parse_datetime(text, rules).is_none()) else {
        return Ok(expr);
    };
    let kind = match other_type.tp {
        MysqlType::Date => "DATE",
        MysqlType::Timestamp => "TIMESTAMP",
        _ => "DATETIME",
    };
    match on_invalid {
        OnInvalidDate::Fail => Err(Error::IncorrectValue { kind: kind.to_owned(), value: text.to_string() }),
        OnInvalidDate::Zero => Ok(Expr::literal(Datum::Time(Time(0)), FieldType::datetime(0))),
    }
}

/// Returns true if `expr` is a constant that may be a valid TIME.
fn may_be_duration(expr: &Expr) -> bool {
    match expr {
        Expr::Literal { value, .. } => value.as_str().is_none_or(|text| parse_duration(text).is_some()),
        _ => expr.columns().is_empty(),
    }
}

fn convert_to(ctx: &EvalContext, expr: Expr, to: &CompareAs, decimal: &FieldType) -> Expr {
    if expr.field_type().family() == Family::Null {
        return expr;
    }
    match to {
        CompareAs::Int if is_hex_literal(&expr) => registry::cast(expr, FieldType::bigint_unsigned()),
        // The array of an ENUM or SET already holds its numeric value.
        CompareAs::Int => expr,
        CompareAs::Json => crate::func::json::key(crate::func::json::as_json(expr)),
        // Only the scale must match; a difference in precision does not matter.
        CompareAs::Decimal if is_decimal_of_scale(&expr, decimal) => expr,
        CompareAs::Decimal => registry::cast(expr, decimal.clone()),
        CompareAs::Double => registry::to_double(registry::to_number(expr)),
        CompareAs::String(collation) => registry::to_string(ctx, expr, Some(*collation)),
        CompareAs::Time(_) if expr.field_type().family() == Family::Time => expr,
        CompareAs::Time(_) if expr.field_type().is_string() && !expr.columns().is_empty() => {
            registry::conversion(&crate::func::cast::STORED_TEXT_TIME, expr, FieldType::datetime(6))
        }
        CompareAs::Time(fsp) => {
            let fsp = if expr.field_type().is_string() { 6 } else { *fsp };
            with_type(registry::to_fuzzy_time(expr), FieldType::datetime(fsp))
        }
        CompareAs::Duration(_) if expr.field_type().family() == Family::Duration => expr,
        CompareAs::Duration(_) => registry::cast(expr, FieldType::time(6)),
    }
}

fn is_decimal_of_scale(expr: &Expr, decimal: &FieldType) -> bool {
    let from = expr.field_type();
    from.family() == Family::Decimal
        && from.decimals == decimal.decimals
        && (from.flen <= 38) == (decimal.flen <= 38)
}

fn with_type(expr: Expr, field_type: FieldType) -> Expr {
    match expr {
        Expr::Call(mut call) => {
            call.field_type = field_type;
            Expr::Call(call)
        }
        other => other,
    }
}

/// Converts a literal with an integer value, so that `n = '5'` and `n = 5.0` compare integers.
fn literal_as_int(expr: Expr, other: &Expr) -> Expr {
    if other.field_type().family() != Family::Int || matches!(other, Expr::Literal { .. }) {
        return expr;
    }
    let Expr::Literal { value, .. } = &expr else { return expr };
    let exact = match value {
        Datum::String(s) => s.parse::<i64>().ok().filter(|v| v.unsigned_abs() < 1 << 53),
        Datum::Decimal(d) if d.rescale(0) == *d => Some(d.to_i64()).filter(|(_, fits)| *fits).map(|(v, _)| v),
        _ => None,
    };
    exact.map_or(expr, Expr::int)
}

/// Returns the exact numeric value of a constant, or `None` for an approximate number or a string that is not
/// a plain number.
fn exact_number(value: &Datum) -> Option<Decimal> {
    match value {
        Datum::Decimal(number) => Some(*number),
        Datum::Double(number) if number.fract() == 0.0 && number.abs() < 9e15 => {
            Some(Decimal::from(*number as i64))
        }
        Datum::String(text) => {
            let text = text.trim();
            let digits = text.trim_start_matches(['+', '-']);
            let is_plain = digits.len() <= 76 && digits.bytes().all(|b| b.is_ascii_digit() || b == b'.');
            Decimal::parse(text).filter(|_| is_plain)
        }
        _ => None,
    }
}

/// Rewrites a comparison of an integer with an exact number as an operator and an integer bound. If the
/// number is fractional or out of range, `<` and `<=`, or `>` and `>=`, may be exchanged. Returns `None` if
/// there is no equivalent integer comparison.
fn int_bound(name: &'static str, number: &Decimal) -> Option<(&'static str, i128)> {
    const MIN: i128 = i64::MIN as i128;
    const MAX: i128 = u64::MAX as i128;
    let floor = number.floor().rescale(0);
    let floor_value =
        floor.unscaled_i128().unwrap_or(if number.is_negative() { i128::MIN } else { i128::MAX });
    match name {
        _ if floor == *number && (MIN..=MAX).contains(&floor_value) => Some((name, floor_value)),
        "<" | "<=" if floor_value < MIN => Some(("<", MIN)),
        ">" | ">=" if floor_value < MIN => Some((">=", MIN)),
        "<" | "<=" => Some(("<=", floor_value.min(MAX))),
        ">" | ">=" => Some((">", floor_value.min(MAX))),
        _ => None,
    }
}

/// Converts a constant that is compared with a column to the column's type if this is lossless, so that the
/// comparison is exact and can use an index. Returns the possibly adjusted operator with it.
fn refine_constant(
    ctx: &EvalContext,
    name: &'static str,
    constant: Expr,
    column: &FieldType,
) -> (&'static str, Expr) {
    let Expr::Literal { value, field_type: from } = &constant else { return (name, constant) };
    let converted = match column.family() {
        Family::Int if column.tp == MysqlType::Year => {
            let number = match value {
                Datum::Int(number) => Some(*number),
                other => exact_number(other).map(|number| number.to_i64().0),
            };
            // Zero is ambiguous (0 means year 0, '0' means 2000), so it is not converted.
            let year =
                number.filter(|number| *number > 0).and_then(|n| assignment::year_from_number(n, false));
            year.map(|year| Expr::literal(Datum::UInt(year), FieldType::bigint_unsigned()))
        }
        Family::Int => {
            if let Some((name, bound)) = exact_number(value).and_then(|number| int_bound(name, &number)) {
                let bound = match i64::try_from(bound) {
                    Ok(bound) => Expr::int(bound),
                    Err(_) => Expr::literal(Datum::UInt(bound as u64), FieldType::bigint_unsigned()),
                };
                return (name, bound);
            }
            exact_number(value).map(Expr::decimal)
        }
        Family::Decimal if from.is_string() => exact_number(value).map(Expr::decimal),
        Family::Time if from.is_numeric() => without_warning(ctx, |ctx| {
            let time = convert::to_time(ctx, value, from, column.fsp(), DateRules::fuzzy())?;
            Ok(time.map(|time| match column.tp {
                MysqlType::Date => Expr::literal(Datum::Time(time.to_date()), FieldType::date()),
                _ => Expr::literal(Datum::Time(time), FieldType::datetime(column.fsp())),
            }))
        }),
        Family::Duration if from.is_numeric() => without_warning(ctx, |ctx| {
            let duration = convert::to_duration(ctx, value, from, column.fsp())?;
            Ok(duration.map(|value| Expr::literal(Datum::Duration(value), FieldType::time(column.fsp()))))
        }),
        _ => None,
    };
    (name, converted.unwrap_or(constant))
}

/// Warns if a date or time column is compared with a number that denotes no date or time, such as a Unix
/// timestamp.
fn warn_if_not_temporal(ctx: &EvalContext, column: &Expr, constant: &Expr) {
    let (Expr::Column { name, field_type: to, .. }, Expr::Literal { value, field_type: from }) =
        (column, constant)
    else {
        return;
    };
    if !from.is_numeric() || value.is_null() {
        return;
    }
    let (kind, is_valid) = match to.family() {
        Family::Time => {
            let time = convert::to_time(&ctx.for_folding(), value, from, 6, DateRules::fuzzy());
            (if to.tp == MysqlType::Date { "date" } else { "datetime" }, matches!(time, Ok(Some(_))))
        }
        Family::Duration => {
            ("time", matches!(convert::to_duration(&ctx.for_folding(), value, from, 6), Ok(Some(_))))
        }
        _ => return,
    };
    if !is_valid {
        let column = name.to_string();
        ctx.warn(&Error::IncorrectTemporalColumn { kind, value: to_text(value, from), column, row: 1 });
    }
}

/// Runs a conversion and discards the result if it raised a warning; the original value is then compared.
fn without_warning(
    ctx: &EvalContext,
    convert: impl FnOnce(&EvalContext) -> Result<Option<Expr>>,
) -> Option<Expr> {
    let fold_ctx = ctx.for_folding();
    let converted = convert(&fold_ctx).ok().flatten();
    converted.filter(|_| fold_ctx.warnings.count() == 0)
}

/// Folds a conversion of literals, so that temporal constants are parsed at plan time.
fn fold_constant(ctx: &EvalContext, expr: Expr) -> Expr {
    if expr.args().iter().all(|a| matches!(a, Expr::Literal { .. })) { expr.fold(ctx, false) } else { expr }
}

pub(crate) fn resolve_comparison(
    ctx: &EvalContext,
    entry: &'static FunctionEntry,
    args: Vec<Expr>,
) -> Result<Expr> {
    let [a, b] = <[Expr; 2]>::try_from(args).map_err(|_| Error::WrongParamCount { function: "=".into() })?;
    compare(ctx, entry.function.name, a, b, OnInvalidDate::Fail)
}

/// Replaces a parameter with its value if it is compared with a numeric or temporal column and holds a number
/// of a different type. The comparison then uses the column's type and can use an index. A string that is
/// compared with any other exact numeric expression becomes a decimal.
fn embed_param(ctx: &EvalContext, expr: Expr, other: &Expr) -> Expr {
    let Expr::Param { index, field_type, .. } = &expr else { return expr };
    let to = other.field_type();
    let may_be_temporal = to.is_temporal() || to.tp == MysqlType::Year;
    if let Some(value) =
        ctx.params.get(*index).filter(|_| field_type.is_numeric() && may_be_temporal && is_column(other))
    {
        // The number may denote a date, a time or a two-digit year, as a literal does.
        ctx.state.mark_execution_dependent();
        return Expr::literal(value.clone(), field_type.clone());
    }
    let is_other_type = matches!(field_type.family(), Family::String | Family::Double | Family::Decimal)
        && matches!(to.family(), Family::Int | Family::Decimal)
        && field_type.family() != to.family();
    let is_embedded = is_column(other) || (field_type.is_string() && !other.is_constant());
    let Some(value) = ctx.params.get(*index).filter(|_| is_other_type && is_embedded) else { return expr };
    // Even if this value is not a plain number, the parameter's value in the next execution may be a number.
    ctx.state.mark_execution_dependent();
    match exact_number(value) {
        Some(_) if is_column(other) => Expr::literal(value.clone(), field_type.clone()),
        Some(number) => Expr::decimal(number),
        None => expr,
    }
}

/// Rounds a DOUBLE that is computed from `DOUBLE(M,D)` values, if the other operand also has a fixed number
/// of decimals. MySQL disregards differences beyond them, so that `price * 3 = 3.3` holds for a price of
/// 1.10.
fn round_fixed_doubles(ctx: &EvalContext, a: Expr, b: Expr) -> Result<(Expr, Expr)> {
    let decimals = |expr: &Expr| {
        let ty = expr.field_type();
        (ty.is_numeric() && ty.decimals < NOT_FIXED_DECIMALS).then_some(ty.decimals)
    };
    let (Some(of_a), Some(of_b)) = (decimals(&a), decimals(&b)) else { return Ok((a, b)) };
    // The result of an aggregate is a column without a name. Rounding could separate it from an equal DOUBLE.
    let has_exact_operand = [&a, &b].iter().any(|expr| expr.field_type().family() != Family::Double);
    let round = |expr: Expr| {
        let is_computed = matches!(expr.function_name(), Some("+" | "-" | "*"))
            || (has_exact_operand && matches!(&expr, Expr::Column { name, .. } if name.is_empty()));
        if is_computed && expr.field_type().family() == Family::Double {
            registry::resolve(ctx, "round", vec![expr, Expr::int(of_a.max(of_b).into())])
        } else {
            Ok(expr)
        }
    };
    Ok((round(a)?, round(b)?))
}

fn compare(
    ctx: &EvalContext,
    name: &'static str,
    a: Expr,
    b: Expr,
    on_invalid: OnInvalidDate,
) -> Result<Expr> {
    let embedded_a = embed_param(ctx, a.clone(), &b);
    let b = embed_param(ctx, b, &a);
    let a = embedded_a;
    let (name, a, b) = match (&a, &b) {
        (Expr::Column { field_type, .. }, Expr::Literal { .. }) => {
            let (name, b) = refine_constant(ctx, name, b, field_type);
            (name, a, b)
        }
        (Expr::Literal { .. }, Expr::Column { field_type, .. }) => {
            let (name, a) = refine_constant(ctx, mirrored(name), a, field_type);
            (mirrored(name), a, b)
        }
        _ => (name, literal_as_int(a.clone(), &b), literal_as_int(b, &a)),
    };
    warn_if_not_temporal(ctx, &a, &b);
    warn_if_not_temporal(ctx, &b, &a);
    let a = date_constant(ctx, a, b.field_type(), on_invalid)?;
    let b = date_constant(ctx, b, a.field_type(), on_invalid)?;
    // Two TIMESTAMP values are compared as instants, and a TIMESTAMP and another type in local time.
    let are_instants = a.field_type().is_timestamp() && b.field_type().is_timestamp();
    let (a, b) = if are_instants { (a, b) } else { (timestamp::local(a), timestamp::local(b)) };
    let (a, b) = round_fixed_doubles(ctx, a, b)?;
    let kind = compare_as(ctx, &a, &b, name)?;
    let decimal = if kind == CompareAs::Decimal { decimal_type(&[&a, &b]) } else { FieldType::null() };
    let collation = if let CompareAs::String(collation) = kind { collation } else { Collation::Binary };
    let separate_scales = kind == CompareAs::Decimal && exceeds_decimal_precision(&a, &b);
    let convert = |e: Expr| {
        if separate_scales {
            to_decimal_keeping_scale(ctx, e)
        } else {
            fold_constant(ctx, convert_to(ctx, e, &kind, &decimal))
        }
    };
    let args = vec![convert(a), convert(b)];
    let entry = registry::lookup(name).ok_or_else(|| Error::internal(format!("no comparison {name}")))?;
    Ok(entry.call(args, FieldType::boolean().with_not_null(name == "<=>"), collation))
}

/// Converts all operands of a list to one comparison type.
fn unify(ctx: &EvalContext, args: Vec<Expr>, name: &str) -> Result<(Vec<Expr>, Collation)> {
    let are_instants =
        args.iter().all(|arg| matches!(arg.field_type().tp, MysqlType::Timestamp | MysqlType::Null));
    let args: Vec<Expr> = if are_instants { args } else { args.into_iter().map(timestamp::local).collect() };
    let first = args[0].clone();
    if args.len() > 2 && args.iter().all(|arg| arg.field_type().has_charset()) {
        coercion::aggregate_to_compare(ctx, &args.iter().collect::<Vec<_>>(), name)?;
    }
    let mut kind: Option<CompareAs> = None;
    // The collation of all operands together, once it is needed.
    let mut common: Option<Collation> = None;
    for arg in &args[1..] {
        if arg.field_type().family() == Family::Null && args.len() > 2 {
            continue;
        }
        let next = compare_as(ctx, &first, arg, name)?;
        kind = Some(match (kind, next) {
            (None, next) => next,
            (Some(CompareAs::String(_)), CompareAs::String(_)) => {
                let aggregate =
                    || coercion::aggregate_to_compare(ctx, &args.iter().collect::<Vec<_>>(), name);
                let collation = common.map_or_else(aggregate, Ok)?;
                common = Some(collation);
                CompareAs::String(collation)
            }
            (Some(a), b) if a == b => a,
            (Some(CompareAs::Time(x)), CompareAs::Time(y)) => CompareAs::Time(x.max(y)),
            (Some(CompareAs::Duration(x)), CompareAs::Duration(y)) => CompareAs::Duration(x.max(y)),
            (Some(CompareAs::Int | CompareAs::Decimal), CompareAs::Int | CompareAs::Decimal) => {
                CompareAs::Decimal
            }
            _ => CompareAs::Double,
        });
    }
    let kind = kind.unwrap_or(CompareAs::Int);
    let non_null: Vec<&Expr> = args.iter().filter(|a| a.field_type().family() != Family::Null).collect();
    let decimal = decimal_type(&non_null);
    let collation = if let CompareAs::String(collation) = kind { collation } else { Collation::Binary };
    let args = args.into_iter().map(|e| fold_constant(ctx, convert_to(ctx, e, &kind, &decimal))).collect();
    Ok((args, collation))
}

/// Rewrites `x BETWEEN a AND b` as `x >= a AND x <= b`. Each comparison has its own type, except that a mix
/// of strings and numbers is compared numerically.
pub(crate) fn resolve_between(ctx: &EvalContext, _: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let families: Vec<Family> = args.iter().map(|arg| arg.field_type().family()).collect();
    let is_text = |family: &Family| matches!(family, Family::String | Family::Enum);
    let is_number = |family: &Family| matches!(family, Family::Int | Family::Decimal | Family::Double);
    let texts = families.iter().filter(|family| is_text(family)).count();
    if texts == args.len() {
        coercion::aggregate_to_compare(ctx, &args.iter().collect::<Vec<_>>(), "between")?;
    }
    let is_numeric_column = is_column(&args[0]) && is_number(&families[0]);
    let mixed = texts > 0 && families.iter().any(is_number) && !is_numeric_column;
    let as_number = mixed && families.iter().all(|family| is_text(family) || is_number(family));
    let args: Vec<Expr> = if as_number {
        args.into_iter().map(|arg| registry::to_double(registry::to_number(arg))).collect()
    } else if families[0] == Family::String && families.contains(&Family::Time) {
        // One date among the bounds makes the other bound a date too.
        let as_date = |(position, arg): (usize, Expr)| {
            if position > 0 && arg.field_type().is_string() {
                convert_to(ctx, arg, &CompareAs::Time(6), &FieldType::null())
            } else {
                arg
            }
        };
        args.into_iter().enumerate().map(as_date).collect()
    } else {
        args
    };
    let [x, low, high] =
        <[Expr; 3]>::try_from(args).map_err(|_| Error::WrongParamCount { function: "between".into() })?;
    with_operands(vec![x], |mut x| {
        let from = compare(ctx, ">=", x[0].clone(), low, OnInvalidDate::Zero)?;
        let to = compare(ctx, "<=", x.remove(0), high, OnInvalidDate::Zero)?;
        registry::resolve(ctx, "and", vec![from, to])
    })
}

pub(crate) fn resolve_in(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let mut args = args;
    if let [_, _] = args.as_slice() {
        return resolve_comparison(ctx, registry::lookup("=").unwrap_or(entry), args);
    }
    let first = args[0].clone();
    for arg in args.iter_mut().skip(1) {
        let item = embed_param(ctx, std::mem::replace(arg, Expr::null()), &first);
        let item = match &first {
            Expr::Column { field_type, .. } if field_type.tp != MysqlType::Year => {
                refine_constant(ctx, "=", item, field_type).1
            }
            _ => literal_as_int(item, &first),
        };
        *arg = date_constant(ctx, item, first.field_type(), OnInvalidDate::Zero)?;
    }
    let as_int = |arg: &Expr| is_hex_literal(arg) && is_number(&first);
    let family = |arg: &Expr| if as_int(arg) { Family::Int } else { arg.field_type().family() };
    let families: Vec<Family> = args[1..].iter().map(family).filter(|f| *f != Family::Null).collect();
    let mixed = families.windows(2).any(|w| w[0] != w[1])
        && !args.iter().all(|a| is_number(a) || a.field_type().family() == Family::Null);
    if mixed {
        // The values have different types, so each is compared separately.
        return with_operands(vec![first], |first| {
            let test = |value| compare(ctx, "=", first[0].clone(), value, OnInvalidDate::Zero);
            registry::resolve(ctx, "or", args.drain(1..).map(test).collect::<Result<_>>()?)
        });
    }
    let (args, collation) = unify(ctx, args, "in")?;
    Ok(entry.call(args, FieldType::boolean(), collation))
}

/// Resolves GREATEST and LEAST. If any argument is a date, all are converted to dates.
pub(crate) fn resolve_greatest_least(
    ctx: &EvalContext,
    entry: &'static FunctionEntry,
    args: Vec<Expr>,
) -> Result<Expr> {
    let families: Vec<Family> = args.iter().map(|arg| arg.field_type().family()).collect();
    let fsp =
        args.iter().map(|arg| if is_number(arg) { 0 } else { registry::fsp_of(arg) }).max().unwrap_or(0);
    let is_numeric_family =
        |family: &Family| matches!(family, Family::Int | Family::Decimal | Family::Double);
    let field_type = if args.iter().all(|arg| arg.field_type().is_timestamp()) {
        FieldType::timestamp(fsp)
    } else if families.contains(&Family::Time) {
        let has_time_part = args.iter().any(|arg| {
            let tp = arg.field_type().tp;
            matches!(tp, MysqlType::DateTime | MysqlType::Timestamp | MysqlType::Time)
        });
        if has_time_part { FieldType::datetime(fsp) } else { FieldType::date() }
    } else if families.contains(&Family::Duration) && families.iter().any(is_numeric_family) {
        FieldType::varchar(LENGTH_UNSPECIFIED, ctx.connection_collation)
    } else {
        let refs: Vec<&Expr> = args.iter().collect();
        coercion::common_type(ctx, &refs, entry.function.name)?.with_not_null(false)
    };
    let collation = field_type.collation;
    let convert = |arg: Expr| match field_type.family() {
        Family::Time if !arg.field_type().is_temporal() => {
            with_type(registry::to_fuzzy_time(arg), field_type.clone())
        }
        Family::String => registry::cast(coercion::coerce(arg, collation), field_type.clone()),
        _ => registry::cast(arg, field_type.clone()),
    };
    let args = args.into_iter().map(convert).collect();
    Ok(entry.call(args, field_type, collation))
}
