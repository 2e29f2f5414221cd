//! Bit operators `& | ^ ~ << >>` and BIT_COUNT, on unsigned 64-bit integers and on binary strings.
//!
//! Hexadecimal and bit literals are treated as numbers unless the other operand is a binary string.

use rutile_error::{Error, Result};
use rutile_types::field_type::Family;
use rutile_types::{Collation, Datum, FieldType};

use super::registry::{self, FunctionEntry};
use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, ScalarFunction};

/// Registry entries for the bit operators.
pub static ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(ScalarFunction::strict("&", and), 2, 2, resolve_pair),
    FunctionEntry::custom(ScalarFunction::strict("|", or), 2, 2, resolve_pair),
    FunctionEntry::custom(ScalarFunction::strict("^", xor), 2, 2, resolve_pair),
    FunctionEntry::custom(ScalarFunction::strict("~", not), 1, 1, resolve_first),
    FunctionEntry::custom(ScalarFunction::strict("<<", shift_left), 2, 2, resolve_first),
    FunctionEntry::custom(ScalarFunction::strict(">>", shift_right), 2, 2, resolve_first),
    FunctionEntry::custom(ScalarFunction::strict("bit_count", bit_count), 1, 1, resolve_count),
];

/// Returns true if `expr` is a binary string other than a hexadecimal or bit literal.
#[must_use]
pub fn is_bytes(expr: &Expr) -> bool {
    expr.field_type().is_binary_string() && !is_number_literal(expr)
}

fn is_number_literal(expr: &Expr) -> bool {
    matches!(expr, Expr::Literal { field_type, .. } if field_type.is_binary_string() && field_type.unsigned)
}

fn binary(args: &[Expr]) -> FieldType {
    let flen = args.iter().map(|arg| arg.field_type().flen).max().unwrap_or(0);
    FieldType::varchar(flen, Collation::Binary)
}

fn integer_call(entry: &'static FunctionEntry, args: Vec<Expr>, field_type: FieldType) -> Expr {
    entry.call(args.into_iter().map(registry::to_int).collect(), field_type, Collation::Binary)
}

fn resolve_pair(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let fits =
        |arg: &Expr| is_bytes(arg) || is_number_literal(arg) || arg.field_type().family() == Family::Null;
    if args.iter().all(fits) && args.iter().any(is_bytes) {
        let field_type = binary(&args);
        return Ok(entry.call(args, field_type, Collation::Binary));
    }
    Ok(integer_call(entry, args, FieldType::bigint_unsigned()))
}

fn resolve_first(_: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    if !is_bytes(&args[0]) {
        return Ok(integer_call(entry, args, FieldType::bigint_unsigned()));
    }
    let field_type = binary(&args[..1]);
    let amount = args.split_off(1).into_iter().map(registry::to_int);
    args.extend(amount);
    Ok(entry.call(args, field_type, Collation::Binary))
}

fn resolve_count(_: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    if is_bytes(&args[0]) {
        return Ok(entry.call(args, FieldType::bigint(), Collation::Binary));
    }
    Ok(integer_call(entry, args, FieldType::bigint()))
}

fn bits(value: &Datum) -> u64 {
    match value {
        Datum::Int(v) => *v as u64,
        Datum::UInt(v) => *v,
        _ => 0,
    }
}

fn pair(args: &[Datum], int_op: fn(u64, u64) -> u64, byte_op: fn(u8, u8) -> u8) -> Result<Datum> {
    match (&args[0], &args[1]) {
        (Datum::Bytes(a), Datum::Bytes(b)) if a.len() != b.len() => Err(Error::UnequalBinaryOperands),
        (Datum::Bytes(a), Datum::Bytes(b)) => {
            Ok(Datum::Bytes(a.iter().zip(b).map(|(a, b)| byte_op(*a, *b)).collect()))
        }
        (a, b) => Ok(Datum::UInt(int_op(bits(a), bits(b)))),
    }
}

fn and(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    pair(args, |a, b| a & b, |a, b| a & b)
}

fn or(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    pair(args, |a, b| a | b, |a, b| a | b)
}

fn xor(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    pair(args, |a, b| a ^ b, |a, b| a ^ b)
}

fn not(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    match &args[0] {
        Datum::Bytes(bytes) => Ok(Datum::Bytes(bytes.iter().map(|b| !b).collect())),
        number => Ok(Datum::UInt(!bits(number))),
    }
}

fn shift_left(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let amount = bits(&args[1]);
    let Datum::Bytes(bytes) = &args[0] else {
        let amount = u32::try_from(amount).unwrap_or(64);
        return Ok(Datum::UInt(bits(&args[0]).checked_shl(amount).unwrap_or(0)));
    };
    let byte_shift = usize::try_from(amount / 8).unwrap_or(usize::MAX);
    let bit_shift = amount % 8;
    let byte_at =
        |i: usize| i.checked_add(byte_shift).and_then(|i| bytes.get(i)).map_or(0, |b| u16::from(*b));
    let byte = |i: usize| ((byte_at(i) << bit_shift) | (byte_at(i + 1) << bit_shift >> 8)) as u8;
    Ok(Datum::Bytes((0..bytes.len()).map(byte).collect()))
}

fn shift_right(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let amount = bits(&args[1]);
    let Datum::Bytes(bytes) = &args[0] else {
        let amount = u32::try_from(amount).unwrap_or(64);
        return Ok(Datum::UInt(bits(&args[0]).checked_shr(amount).unwrap_or(0)));
    };
    let byte_shift = usize::try_from(amount / 8).unwrap_or(usize::MAX);
    let bit_shift = amount % 8;
    let byte_at = |i: Option<usize>| i.and_then(|i| bytes.get(i)).map_or(0, |b| u16::from(*b));
    let byte = |i: usize| {
        let i = i.checked_sub(byte_shift);
        (byte_at(i) >> bit_shift | byte_at(i.and_then(|i| i.checked_sub(1))) << 8 >> bit_shift) as u8
    };
    Ok(Datum::Bytes((0..bytes.len()).map(byte).collect()))
}

fn bit_count(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let ones = match &args[0] {
        Datum::Bytes(bytes) => bytes.iter().map(|b| b.count_ones()).sum(),
        number => bits(number).count_ones(),
    };
    Ok(Datum::Int(i64::from(ones)))
}
