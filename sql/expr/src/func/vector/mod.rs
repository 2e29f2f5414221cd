//! VECTOR functions. A vector is a sequence of 4-byte floats, and only a few functions accept one.

pub mod distance;
pub mod kernel;

use rutile_error::{Error, Result};
use rutile_types::field_type::VECTOR_DIMENSIONS_MAX;
use rutile_types::{Datum, FieldType, MysqlType, format};

use super::registry::{Arg, FunctionEntry, TypeContext, ret};
use super::string::{bytes, text};
use crate::expr::{CallContext, Expr, ScalarFunction};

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
    FunctionEntry::fixed(ScalarFunction::strict("vec_totext", to_short_text), 1, 1, &[Arg::Any], ret::text),
];

/// The prefix of the functions that MySQL lacks, all of which accept vectors.
const EXTENSION_PREFIX: &str = "vec_";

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
    "vector_distance",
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
    if has_vector && !ACCEPTS_VECTORS.contains(&function) && !function.starts_with(EXTENSION_PREFIX) {
        Err(Error::WrongArguments { to: function.to_owned() })
    } else {
        Ok(())
    }
}

/// Returns whether an expression calls one of the distance functions of MariaDB and TiDB.
#[must_use]
pub fn has_extension(expr: &Expr) -> bool {
    expr.function_name().is_some_and(|name| name.starts_with(EXTENSION_PREFIX))
        || expr.args().iter().any(has_extension)
}

fn invalid(input: &str) -> Error {
    Error::InvalidVector { input: input.to_owned() }
}

/// Returns `bytes` if they have the length of a vector.
fn checked(bytes: &[u8]) -> Result<&[u8]> {
    if bytes.is_empty() || !bytes.len().is_multiple_of(4) {
        Err(invalid(&String::from_utf8_lossy(bytes)))
    } else {
        Ok(bytes)
    }
}

/// Checks that a stored vector has exactly `dimensions` elements, all of them finite.
///
/// # Errors
///
/// Returns error 6138 if it does not.
pub fn check_shape(vector: &[u8], dimensions: usize) -> Result<()> {
    if vector.len() == dimensions * 4 && kernel::elements(vector).all(f32::is_finite) {
        Ok(())
    } else {
        Err(invalid(&short_text(kernel::elements(vector))))
    }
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

fn from_text(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].as_bytes().is_none() {
        return Err(Error::WrongArguments { to: "to_vector".to_owned() });
    }
    let json =
        (scope.arg_type(0).tp == MysqlType::Json).then(|| format::to_text(&args[0], scope.arg_type(0)));
    let text = json.as_deref().unwrap_or_else(|| text(&args[0]));
    parse(text).map(Datum::Bytes).ok_or_else(|| invalid(text))
}

fn numbers(scope: &CallContext<'_>, args: &[Datum], function: &str) -> Result<Vec<f32>> {
    if !scope.arg_type(0).is_binary_string() {
        return Err(Error::WrongArguments { to: function.to_owned() });
    }
    Ok(kernel::elements(checked(bytes(&args[0]))?).collect())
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

/// Formats a vector with the fewest digits that preserve its elements.
fn short_text(numbers: impl Iterator<Item = f32>) -> String {
    let short = |number: f32| {
        if number == 0.0 || (1e-5..1e15).contains(&number.abs()) {
            number.to_string()
        } else {
            format!("{number:e}")
        }
    };
    format!("[{}]", numbers.map(short).collect::<Vec<_>>().join(","))
}

fn to_short_text(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(short_text(numbers(scope, args, "vec_totext")?.into_iter())))
}

fn dimensions(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(numbers(scope, args, "vector_dim")?.len() as i64))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Parses damaged vectors, for `VECTOR_FUZZ_SECONDS` if that is set. Whatever parses must survive a round
    /// trip.
    #[test]
    fn fuzz() {
        const PIECES: [&str; 14] =
            ["", "[", "]", ",", " ", "-", "+", ".", "e", "e38", "e-45", "inf", "NaN", "é"];
        let seconds = std::env::var("VECTOR_FUZZ_SECONDS").map_or(0, |text| text.parse().expect("a number"));
        let deadline = Instant::now() + Duration::from_secs(seconds);
        for seed in (0..).take_while(|seed| *seed < 20_000 || Instant::now() < deadline) {
            let mut rng = StdRng::seed_from_u64(seed);
            let numbers: Vec<f32> =
                (0..rng.random_range(1..6)).map(|_| f32::from_bits(rng.random())).collect();
            let mut text = short_text(numbers.iter().copied());
            if numbers.iter().all(|number| number.is_normal()) {
                assert_eq!(
                    parse(&text),
                    Some(numbers.into_iter().flat_map(f32::to_le_bytes).collect()),
                    "{text}"
                );
            }
            for _ in 0..rng.random_range(1..4) {
                let start = rng.random_range(0..=text.len());
                let damaged = start..text.len().min(start + rng.random_range(0..3));
                if text.get(damaged.clone()).is_some() {
                    text.replace_range(damaged, PIECES[rng.random_range(0..PIECES.len())]);
                }
            }
            if let Some(vector) = parse(&text) {
                assert!(check_shape(&vector, text.split(',').count()).is_ok(), "{text}");
                assert_eq!(parse(&short_text(kernel::elements(&vector))), Some(vector), "{text}");
            }
        }
    }
}
