//! Parsing of numeric strings and formatting of DOUBLE and FLOAT, as in MySQL.

use super::decimal::Decimal;

/// The portion of a string that was parsed as a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consumed {
    /// The entire string, apart from surrounding whitespace.
    All,
    /// Only a prefix.
    Prefix,
    /// The string does not start with a number.
    Nothing,
}

fn trim_start(text: &str) -> &str {
    text.trim_start_matches([' ', '\t', '\n', '\r', '\x0B', '\x0C'])
}

fn consumed_before(rest: &str) -> Consumed {
    if trim_start(rest).is_empty() { Consumed::All } else { Consumed::Prefix }
}

/// Returns the length of the longest prefix that is a floating-point number.
fn float_prefix_len(bytes: &[u8]) -> usize {
    let digits = |from: usize| bytes[from..].iter().take_while(|b| b.is_ascii_digit()).count();
    let mut pos = usize::from(matches!(bytes.first(), Some(b'+' | b'-')));
    let int_digits = digits(pos);
    pos += int_digits;
    let mut fraction = 0;
    if bytes.get(pos) == Some(&b'.') {
        fraction = digits(pos + 1);
        pos += 1 + fraction;
    }
    if int_digits + fraction == 0 {
        return 0;
    }
    if matches!(bytes.get(pos), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(bytes.get(pos + 1), Some(b'+' | b'-')));
        let exponent = digits((pos + 1 + sign).min(bytes.len()));
        if exponent > 0 {
            pos += 1 + sign + exponent;
        }
    }
    pos
}

/// Parses a DOUBLE. Out-of-range values saturate.
#[must_use]
pub fn parse_f64(text: &str) -> (f64, Consumed) {
    let text = trim_start(text);
    let len = float_prefix_len(text.as_bytes());
    if len == 0 {
        return (0.0, Consumed::Nothing);
    }
    let value: f64 = text[..len].parse().unwrap_or(0.0);
    if value.is_infinite() {
        return (if value > 0.0 { f64::MAX } else { f64::MIN }, Consumed::Prefix);
    }
    (value, consumed_before(&text[len..]))
}

/// Parses a DECIMAL.
#[must_use]
pub fn parse_decimal(text: &str) -> (Decimal, Consumed) {
    let text = trim_start(text);
    match Decimal::parse_prefix(text) {
        None => (Decimal::ZERO, Consumed::Nothing),
        Some((value, len)) => (value, consumed_before(&text[len..])),
    }
}

/// An integer parsed from a string, before range checking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParsedInt {
    pub negative: bool,
    /// Absolute value, saturated at `u64::MAX`.
    pub magnitude: u64,
    /// The digits did not fit u64.
    pub overflow: bool,
    pub consumed: Consumed,
}

/// Parses an integer prefix, as CAST(… AS SIGNED) does. `1.9` and `1e3` both yield 1.
#[must_use]
pub fn parse_int(text: &str) -> ParsedInt {
    let text = trim_start(text);
    let bytes = text.as_bytes();
    let sign = usize::from(matches!(bytes.first(), Some(b'+' | b'-')));
    let digits = bytes[sign..].iter().take_while(|b| b.is_ascii_digit()).count();
    let negative = bytes.first() == Some(&b'-');
    if digits == 0 {
        return ParsedInt { negative: false, magnitude: 0, overflow: false, consumed: Consumed::Nothing };
    }
    let parsed = text[sign..sign + digits].parse::<u64>();
    ParsedInt {
        negative,
        magnitude: parsed.unwrap_or(u64::MAX),
        overflow: overflows_u64(&text[sign..sign + digits]),
        consumed: consumed_before(&text[sign + digits..]),
    }
}

fn overflows_u64(digits: &str) -> bool {
    digits.parse::<u64>().is_err()
}

/// Splits scientific notation into its digits and exponent. For example, `1.5e0` yields `("15", 0)`.
fn shortest_digits(text: &str) -> (String, i32) {
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let digits: String = mantissa.chars().filter(char::is_ascii_digit).collect();
    (digits, exponent.parse().unwrap_or(0))
}

fn format_digits(digits: &str, exponent: i32, negative: bool) -> String {
    let mut out = String::with_capacity(24);
    if negative {
        out.push('-');
    }
    let count = digits.len() as i32;
    // Like MySQL's `my_gcvt`, use scientific notation for very small numbers, and for very large integers.
    if exponent < -15 || (exponent >= 15 && count <= exponent + 1) {
        out.push_str(&digits[..1]);
        if count > 1 {
            out.push('.');
            out.push_str(&digits[1..]);
        }
        out.push_str(&format!("e{exponent}"));
    } else if exponent < 0 {
        out.push_str("0.");
        out.extend(std::iter::repeat_n('0', (-exponent - 1) as usize));
        out.push_str(digits);
    } else if exponent + 1 >= count {
        out.push_str(digits);
        out.extend(std::iter::repeat_n('0', (exponent + 1 - count) as usize));
    } else {
        let (int_part, fraction) = digits.split_at((exponent + 1) as usize);
        out.push_str(int_part);
        out.push('.');
        out.push_str(fraction);
    }
    out
}

/// Formats a DOUBLE as MySQL does.
#[must_use]
pub fn format_f64(value: f64) -> String {
    if value == 0.0 {
        return if value.is_sign_negative() { "-0".into() } else { "0".into() };
    }
    let (mut digits, mut exponent) = shortest_digits(&format!("{:e}", value.abs()));
    // A value with few binary places can lie halfway between two shortest texts. MySQL takes the even one, as
    // formatting with a precision does.
    if digits.len() >= 16 && value.fract() != 0.0 && (value * f64::from(1 << 26)).fract() == 0.0 {
        let even = format!("{:.*e}", digits.len() - 1, value.abs());
        if even.parse::<f64>().is_ok_and(|parsed| parsed.to_bits() == value.abs().to_bits()) {
            (digits, exponent) = shortest_digits(&even);
        }
    }
    format_digits(&digits, exponent, value < 0.0)
}

/// Formats a FLOAT as MySQL does, with at most six significant digits.
#[must_use]
pub fn format_f32(value: f32) -> String {
    if value == 0.0 {
        return if value.is_sign_negative() { "-0".into() } else { "0".into() };
    }
    let shortest = format!("{:e}", value.abs());
    let (mut digits, mut exponent) = shortest_digits(&shortest);
    if digits.len() > 6 {
        (digits, exponent) = shortest_digits(&format!("{:.5e}", value.abs()));
    }
    let trimmed = digits.trim_end_matches('0');
    let digits = if trimmed.is_empty() { "0" } else { trimmed };
    format_digits(digits, exponent, value < 0.0)
}

/// Formats a FLOAT(M,D) or DOUBLE(M,D) with exactly `decimals` fractional digits.
#[must_use]
pub fn format_fixed(value: f64, decimals: u8) -> String {
    format!("{value:.*}", usize::from(decimals))
}

/// Rounds half to even, as when a DOUBLE is converted to an integer.
#[inline]
#[must_use]
pub fn round_half_even(value: f64) -> f64 {
    value.round_ties_even()
}
