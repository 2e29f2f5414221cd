//! Encoding and formatting functions: HEX, CONV, CHAR, FORMAT, TO_BASE64, QUOTE, SOUNDEX and related ones.

use std::borrow::Cow;

use rutile_base::checkpoint::{STEP_BYTES, checkpoint};
use rutile_error::{Error, Result};
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, Locale};

use super::{bytes, int, output, output_within_limit, text};
use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, ScalarFunction};
use crate::func::registry;
use crate::func::registry::{Arg, FunctionEntry, VARIADIC, ret};

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::custom(ScalarFunction::strict("hex", hex), 1, 1, resolve_hex),
    FunctionEntry::fixed(ScalarFunction::strict("unhex", unhex), 1, 1, &[Arg::Str], ret::binary),
    FunctionEntry::custom(ScalarFunction::strict("bin", conv), 1, 1, resolve_conv),
    FunctionEntry::custom(ScalarFunction::strict("oct", conv), 1, 1, resolve_conv),
    FunctionEntry::custom(ScalarFunction::strict("conv", conv), 3, 3, resolve_conv),
    FunctionEntry::fixed(ScalarFunction::strict("ascii", ascii), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(ScalarFunction::strict("ord", ord), 1, 1, &[Arg::Str], ret::int),
    FunctionEntry::fixed(
        ScalarFunction::with_nulls("char", char_from_codes),
        1,
        VARIADIC,
        &[Arg::Int],
        ret::binary,
    ),
    FunctionEntry::custom(ScalarFunction::with_nulls("format", format), 2, 3, resolve_format),
    FunctionEntry::fixed(ScalarFunction::strict("to_base64", to_base64), 1, 1, &[Arg::Str], ret::text),
    FunctionEntry::fixed(ScalarFunction::strict("from_base64", from_base64), 1, 1, &[Arg::Str], ret::binary),
    FunctionEntry::fixed(ScalarFunction::with_nulls("quote", quote), 1, 1, &[Arg::Str], ret::string),
    FunctionEntry::fixed(ScalarFunction::strict("soundex", soundex), 1, 1, &[Arg::Str], ret::string),
];

fn resolve_hex(ctx: &EvalContext, entry: &'static FunctionEntry, mut args: Vec<Expr>) -> Result<Expr> {
    let arg = args.swap_remove(0);
    let arg = match arg.field_type().family() {
        Family::Int | Family::Decimal | Family::Double => registry::to_int(arg),
        _ => registry::to_string(ctx, arg, None),
    };
    let collation = ctx.connection_collation;
    let flen =
        if arg.field_type().is_string() { arg.field_type().display_bytes().saturating_mul(2) } else { 16 };
    Ok(entry.call(vec![arg], FieldType::varchar(flen, collation), collation))
}

fn hex(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::String(match &args[0] {
        Datum::Int(v) => format!("{v:X}"),
        Datum::UInt(v) => format!("{v:X}"),
        Datum::String(s) => hex_digits(&scope.arg_type(0).collation.charset().encode(s)),
        other => hex_digits(bytes(other)),
    }))
}

/// Returns two uppercase hexadecimal digits for each byte.
fn hex_digits(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    let mut digits = Vec::with_capacity(bytes.len() * 2);
    for chunk in bytes.chunks(1 << 16) {
        checkpoint(chunk.len() / STEP_BYTES);
        let pair = |byte: &u8| [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]];
        digits.extend(chunk.iter().flat_map(pair));
    }
    String::from_utf8(digits).expect("hexadecimal digits are ASCII")
}

fn unhex(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let digits = bytes(&args[0]);
    let padded = if digits.len() % 2 == 1 { [b"0", digits].concat() } else { digits.to_vec() };
    hex::decode(padded).map_or_else(
        |_| crate::func::crypto::hash::bad_argument(scope, "string"),
        |bytes| Ok(Datum::Bytes(bytes)),
    )
}

fn format_radix(mut value: u64, base: u64) -> String {
    let mut digits = Vec::new();
    loop {
        digits.push(char::from_digit((value % base) as u32, base as u32).unwrap_or('0').to_ascii_uppercase());
        value /= base;
        if value == 0 {
            return digits.iter().rev().collect();
        }
    }
}

/// BIN and OCT are CONV from base 10.
fn resolve_conv(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let mut args = args.into_iter();
    let number = args.next().unwrap_or_else(Expr::null);
    // A hexadecimal literal is treated as a number.
    let is_bits = number.field_type().is_binary_string() && number.field_type().unsigned;
    let number = registry::to_string(ctx, if is_bits { registry::to_int(number) } else { number }, None);
    let mut call_args = vec![number];
    match entry.function.name {
        "bin" => call_args.extend([Expr::int(10), Expr::int(2)]),
        "oct" => call_args.extend([Expr::int(10), Expr::int(8)]),
        _ => call_args.extend(args.map(registry::to_int)),
    }
    let collation = ctx.connection_collation;
    Ok(entry.call(call_args, FieldType::varchar(64, collation), collation))
}

fn conv(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let from = int(&args[1]);
    let to = int(&args[2]);
    let in_range = |base: i64| (2..=36).contains(&base.unsigned_abs());
    if !in_range(from) || !in_range(to) || bytes(&args[0]).is_empty() {
        return Ok(Datum::Null);
    }
    let trimmed = text(&args[0]).trim_start();
    let (negative, digits) = match trimmed.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, trimmed.strip_prefix('+').unwrap_or(trimmed)),
    };
    let base = from.unsigned_abs();
    let valid: Vec<u32> = digits.chars().map_while(|c| c.to_digit(base as u32)).collect();
    let add = |sum: u64, digit: &u32| sum.checked_mul(base)?.checked_add(u64::from(*digit));
    let value = valid.iter().try_fold(0, add);
    if valid.is_empty() || value.is_none() {
        let value = text(&args[0]).to_owned();
        scope.ctx.warn(&Error::TruncatedWrongValue { kind: "DECIMAL", value });
    }
    let value = match (negative, value) {
        (true, value) => value.unwrap_or(0).wrapping_neg(),
        (false, value) => value.unwrap_or(u64::MAX),
    };
    if to < 0 {
        let signed = value as i64;
        let sign = if signed < 0 { "-" } else { "" };
        return Ok(Datum::String(format!(
            "{sign}{}",
            format_radix(signed.unsigned_abs(), to.unsigned_abs())
        )));
    }
    Ok(Datum::String(format_radix(value, to as u64)))
}

fn ascii(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(Datum::Int(encoded(scope, args).first().map_or(0, |b| i64::from(*b))))
}

/// Returns the first argument encoded in its own character set.
fn encoded<'a>(scope: &CallContext<'_>, args: &'a [Datum]) -> Cow<'a, [u8]> {
    match &args[0] {
        Datum::String(text) => scope.arg_type(0).collation.charset().encode(text),
        other => Cow::Borrowed(bytes(other)),
    }
}

fn ord(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let first = match &args[0] {
        Datum::String(s) => {
            let first: String = s.chars().take(1).collect();
            scope.arg_type(0).collation.charset().encode(&first).into_owned()
        }
        other => bytes(other).iter().take(1).copied().collect(),
    };
    Ok(Datum::Int(first.iter().fold(0, |sum, b| sum << 8 | i64::from(*b))))
}

fn char_from_codes(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mut out = Vec::new();
    for arg in args.iter().filter(|a| !a.is_null()) {
        let code = (int(arg) as u32).to_be_bytes();
        let skip = code.iter().take_while(|b| **b == 0).count().min(3);
        out.extend_from_slice(&code[skip..]);
    }
    Ok(Datum::Bytes(out))
}

fn resolve_format(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let mut args = args.into_iter();
    let value = registry::to_number(args.next().unwrap_or_else(Expr::null));
    let digits = registry::to_int(args.next().unwrap_or_else(Expr::null));
    let locale = args.next().map(|l| registry::to_string(ctx, l, None));
    let collation = ctx.connection_collation;
    let args = [value, digits].into_iter().chain(locale).collect();
    Ok(entry.call(
        args,
        FieldType::varchar(rutile_types::field_type::LENGTH_UNSPECIFIED, collation),
        collation,
    ))
}

/// Formats a double with `digits` decimal places, padding with zeros beyond its shortest round-trip
/// representation.
fn shortest_fixed(value: f64, digits: u8) -> String {
    let rounded = rutile_types::number::format_fixed(value, digits);
    match rounded.parse::<f64>() {
        Ok(parsed) if parsed == value => {
            let shortest = value.to_string();
            let fraction_len = shortest.split_once('.').map_or(0, |(_, fraction)| fraction.len());
            let point = if fraction_len == 0 && digits > 0 { "." } else { "" };
            let zeros = usize::from(digits).saturating_sub(fraction_len);
            if fraction_len > usize::from(digits) {
                rounded
            } else {
                format!("{shortest}{point}{}", "0".repeat(zeros))
            }
        }
        _ => rounded,
    }
}

fn format(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[..2].iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    let digits = int(&args[1]).clamp(0, 30) as u8;
    let locale = match args.get(2) {
        None => Locale::english(),
        Some(name) => {
            let locale = name.as_str().and_then(Locale::find);
            if locale.is_none() {
                let name = name.as_str().unwrap_or("NULL");
                scope.ctx.warn(&Error::UnknownLocale { locale: name.to_owned() });
            }
            locale.unwrap_or(Locale::english())
        }
    };
    let plain = match &args[0] {
        Datum::Double(v) => shortest_fixed(*v, digits),
        other => {
            let value = crate::convert::to_decimal(scope.ctx, other, scope.arg_type(0))?;
            value.round(i64::from(digits)).rescale(digits).to_string()
        }
    };
    let (sign, plain) = plain.strip_prefix('-').map_or(("", plain.as_str()), |rest| ("-", rest));
    let int_part = locale.group_digits(plain.split('.').next().unwrap_or_default());
    let fraction = plain.split_once('.').map(|(_, fraction)| format!("{}{fraction}", locale.point));
    Ok(Datum::String(format!("{sign}{int_part}{}", fraction.unwrap_or_default())))
}

const BASE64_LINE_CHARS: usize = 76;

fn to_base64(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    use base64::Engine;
    let plain = encoded(scope, args);
    let digits = plain.len().div_ceil(3) * 4;
    let breaks = digits.div_ceil(BASE64_LINE_CHARS).saturating_sub(1);
    output_within_limit(scope, "to_base64", digits + breaks, || {
        let encoded = base64::engine::general_purpose::STANDARD.encode(&plain);
        let lines: Vec<&[u8]> = encoded.as_bytes().chunks(BASE64_LINE_CHARS).collect();
        lines.join(&b"\n"[..])
    })
}

fn from_base64(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    use base64::Engine;
    let compact: Vec<u8> = bytes(&args[0]).iter().copied().filter(|b| !b.is_ascii_whitespace()).collect();
    let decoded = base64::engine::general_purpose::STANDARD.decode(compact);
    Ok(decoded.map_or(Datum::Null, Datum::Bytes))
}

fn quote(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    if args[0].is_null() {
        return Ok(output(scope, b"NULL".to_vec()));
    }
    let mut out = vec![b'\''];
    for b in bytes(&args[0]) {
        match b {
            b'\'' | b'\\' => out.extend_from_slice(&[b'\\', *b]),
            0 => out.extend_from_slice(b"\\0"),
            0x1A => out.extend_from_slice(b"\\Z"),
            _ => out.push(*b),
        }
    }
    out.push(b'\'');
    output_within_limit(scope, "quote", out.len(), || out)
}

fn soundex_code(c: char) -> Option<char> {
    Some(match c {
        'B' | 'F' | 'P' | 'V' => '1',
        'C' | 'G' | 'J' | 'K' | 'Q' | 'S' | 'X' | 'Z' => '2',
        'D' | 'T' => '3',
        'L' => '4',
        'M' | 'N' => '5',
        'R' => '6',
        _ => return None,
    })
}

/// MySQL's SOUNDEX: vowels are dropped before duplicates, and the code is not truncated to 4 characters.
fn soundex(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let mut letters = text(&args[0]).chars().filter(|c| c.is_alphabetic()).map(|c| c.to_ascii_uppercase());
    let Some(first) = letters.next() else { return Ok(output(scope, Vec::new())) };
    let mut out = String::from(first);
    let mut last = soundex_code(first);
    for c in letters {
        let code = soundex_code(c);
        if let Some(digit) = code
            && code != last
        {
            out.push(digit);
        }
        if code.is_some() {
            last = code;
        }
    }
    while out.chars().count() < 4 {
        out.push('0');
    }
    Ok(output(scope, out.into_bytes()))
}
