//! VECTOR functions. A vector is a sequence of 4-byte floats, and only a few functions accept one.

use super::registry::{Arg, FunctionEntry, TypeContext, ret};
use super::string::{bytes, text};
use crate::error::{Error, Result};
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::types::field_type::VECTOR_DIMENSIONS_MAX;
use crate::types::{Datum, FieldType, MysqlType};

pub(super) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(
        ScalarFunction::strict("string_to_vector", from_text),
        1,
        1,
        &[Arg::Any],
        ret_vector,
    ),
    FunctionEntry::fixed(ScalarFunction::strict("vector_to_string", to_text), 1, 1, &[Arg::Any], ret::text),
    FunctionEntry::fixed(ScalarFunction::strict("vector_dim", dimensions), 1, 1, &[Arg::Any], ret::int),
];

/// Functions that accept a VECTOR argument.
const ACCEPTS_VECTORS: &[&str] = &[
    "<=>",
    "<>",
    "=",
    "aes_decrypt",
    "aes_encrypt",
    "and",
    "any_value",
    "ascii",
    "benchmark",
    "bit_count",
    "bit_length",
    "case",
    "char_length",
    "charset",
    "coalesce",
    "coercibility",
    "collation",
    "compress",
    "count",
    "crc32",
    "field",
    "find_in_set",
    "group_concat",
    "hex",
    "if",
    "ifnull",
    "in",
    "instr",
    "is_false",
    "is_null",
    "is_true",
    "length",
    "locate",
    "md5",
    "nullif",
    "or",
    "ord",
    "regexp",
    "setvar",
    "sha1",
    "sha2",
    "strcmp",
    "to_base64",
    "vector_dim",
    "vector_to_string",
    "xor",
];

fn ret_vector(_: &TypeContext<'_>) -> FieldType {
    FieldType::new(MysqlType::Vector).with_flen(VECTOR_DIMENSIONS_MAX * 4)
}

/// Checks that `function` accepts any VECTOR values among `args`.
///
/// # Errors
///
/// Returns `WrongArguments` if it does not.
pub fn check_args(function: &str, args: &[Expr]) -> Result<()> {
    let has_vector = args.iter().any(|arg| arg.field_type().tp == MysqlType::Vector);
    match has_vector && !ACCEPTS_VECTORS.contains(&function) {
        true => Err(Error::WrongArguments { function: function.to_owned() }),
        false => Ok(()),
    }
}

fn invalid(input: &str) -> Error {
    Error::function(6138, format!("Data cannot be converted to a valid vector: '{input}'"))
}

/// Parses the text form, such as `[1, 2.5, -3e2]`.
fn parse(text: &str) -> Option<Vec<u8>> {
    let numbers = text.trim().strip_prefix('[')?.strip_suffix(']')?;
    let mut out = Vec::new();
    for number in numbers.split(',') {
        let is_numeric = number.trim().bytes().all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b));
        let number: f32 = number.trim().parse().ok().filter(|_| is_numeric)?;
        if !(number == 0.0 || number.is_normal()) || out.len() >= VECTOR_DIMENSIONS_MAX as usize * 4 {
            return None;
        }
        out.extend_from_slice(&number.to_le_bytes());
    }
    Some(out)
}

fn from_text(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].as_bytes().is_none() {
        return Err(Error::WrongArguments { function: "to_vector".to_owned() });
    }
    let text = text(&args[0]);
    parse(text).map(Datum::Bytes).ok_or_else(|| invalid(text))
}

fn numbers(scope: &CallContext<'_>, args: &[Datum], function: &str) -> Result<Vec<f32>> {
    let bytes = bytes(&args[0]);
    if !scope.arg_type(0).is_binary_string() {
        return Err(Error::WrongArguments { function: function.to_owned() });
    }
    if bytes.is_empty() || !bytes.len().is_multiple_of(4) {
        return Err(invalid(&String::from_utf8_lossy(bytes)));
    }
    Ok(bytes.chunks_exact(4).map(|b| f32::from_le_bytes([b[0], b[1], b[2], b[3]])).collect())
}

/// Formats a number with five decimal places and an exponent of at least two digits.
fn scientific(number: f32) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    let text = format!("{number:.5e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |rest| ('-', rest));
    format!("{digits}e{sign}{exponent:0>2}")
}

fn to_text(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let numbers = numbers(scope, args, "from_vector")?;
    let formatted: Vec<String> = numbers.into_iter().map(scientific).collect();
    Ok(Datum::String(format!("[{}]", formatted.join(","))))
}

fn dimensions(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(numbers(scope, args, "vector_dim")?.len() as i64))
}
