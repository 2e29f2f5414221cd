//! Ordering of JSON values: by type, then by value. Numbers compare by value regardless of their type.

use super::Json;
use crate::Decimal;

/// Appends a memcomparable sort key for `value`.
pub fn sort_key(value: &Json, out: &mut Vec<u8>) {
    match value {
        Json::Null => out.push(1),
        Json::Int(v) => push_number(&v.to_string(), out),
        Json::UInt(v) => push_number(&v.to_string(), out),
        Json::Decimal(v) => push_number(&Decimal::to_string(v), out),
        Json::Double(v) => push_number(&format!("{v:e}"), out),
        Json::String(v) => {
            out.push(3);
            push_bytes(v.as_bytes(), out);
        }
        Json::Object(members) => {
            out.push(4);
            for (name, value) in members {
                out.push(1);
                push_bytes(name.as_bytes(), out);
                sort_key(value, out);
            }
            out.push(0);
        }
        Json::Array(elements) => {
            out.push(5);
            for element in elements {
                out.push(1);
                sort_key(element, out);
            }
            out.push(0);
        }
        Json::Bool(v) => out.extend_from_slice(&[6, u8::from(*v)]),
        Json::Date(v) => push_bits(7, v.0, out),
        Json::Time(v) => push_bits(8, v.0 as u64 ^ 1 << 63, out),
        Json::DateTime(v) | Json::Timestamp(v) => push_bits(9, v.0, out),
        Json::Opaque(tp, bytes) => {
            let rank = match tp {
                16 => 11,
                15 | 249..=254 => 12,
                _ => 10,
            };
            out.push(rank);
            push_bytes(bytes, out);
        }
    }
}

fn push_bits(tag: u8, bits: u64, out: &mut Vec<u8>) {
    out.push(tag);
    out.extend_from_slice(&bits.to_be_bytes());
}

/// Appends escaped bytes and a terminator that sorts before any content.
fn push_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    for byte in bytes {
        out.push(*byte);
        if *byte == 0 {
            out.push(0xFF);
        }
    }
    out.extend_from_slice(&[0, 0]);
}

/// Appends a number as its sign, decimal exponent and significant digits.
fn push_number(text: &str, out: &mut Vec<u8>) {
    let (negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let int_digits = mantissa.split('.').next().unwrap_or_default().len() as i32;
    let digits: Vec<u8> = mantissa.bytes().filter(u8::is_ascii_digit).collect();
    let zeros = digits.iter().take_while(|digit| **digit == b'0').count();
    let end = digits.iter().rposition(|digit| *digit != b'0').map_or(0, |last| last + 1);
    out.push(2);
    if zeros >= end {
        return out.push(1);
    }
    let power = exponent.parse::<i32>().unwrap_or(0) + int_digits - zeros as i32;
    let start = out.len();
    out.push(2);
    out.extend_from_slice(&(power as u32 ^ 1 << 31).to_be_bytes());
    out.extend_from_slice(&digits[zeros..end]);
    out.push(0);
    if negative {
        out[start..].iter_mut().for_each(|byte| *byte = !*byte);
        out[start] = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    #[test]
    fn documents_are_ordered_by_type_and_value() {
        let ordered = [
            "null",
            "-1e300",
            "-10",
            "-9.5",
            "-0.1",
            "0",
            "0.001",
            "0.5",
            "1",
            "2",
            "10",
            "10.5",
            "18446744073709551615",
            "1e20",
            r#""""#,
            r#""\u0000""#,
            r#""a""#,
            r#""b""#,
            "{}",
            "[]",
            "[1]",
            "[1, 2]",
            "[2]",
            "false",
            "true",
        ];
        let key = |text: &str| {
            let mut key = Vec::new();
            sort_key(&parse(text).unwrap(), &mut key);
            key
        };
        let keys: Vec<_> = ordered.iter().map(|text| key(text)).collect();
        assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "{keys:?}");
        assert_eq!(key("1.0"), key("1"));
        assert_eq!(key("100"), key("1e2"));
        assert_eq!(key("0.0"), key("0"));
    }
}
