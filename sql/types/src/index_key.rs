//! Memcomparable encoding of index values: the byte order of encoded values matches MySQL's sort order.
//!
//! Each value starts with a flag byte (`00` for NULL, `01` otherwise). It is followed by 8 bytes for
//! integers, doubles and temporal types, a fixed-width signed integer for DECIMAL, or the memcomparable
//! collation sort key for strings. All bytes of a descending key part are inverted.

use ethnum::I256;
use rutile_error::{Error, Result};
use rutile_proto::codec;

use crate::decimal::pow10;
use crate::field_type::Family;
use crate::{Datum, Decimal, Duration, FieldType, Time};

const FLAG_NULL: u8 = 0;
/// The first byte of an ascending value that is not NULL.
pub const FLAG_VALUE: u8 = 1;

/// One key part of an index.
#[derive(Debug, Clone, Copy)]
pub struct KeyPart<'a> {
    pub field_type: &'a FieldType,
    /// Length of the indexed prefix in characters (bytes for binary strings), as in `KEY (name(10))`.
    pub prefix_len: Option<u32>,
    pub descending: bool,
}

impl<'a> KeyPart<'a> {
    /// Creates an ascending key part without a prefix length.
    #[inline]
    #[must_use]
    pub fn new(field_type: &'a FieldType) -> KeyPart<'a> {
        KeyPart { field_type, prefix_len: None, descending: false }
    }
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
///
/// Returns `Internal` if the value does not match the type of the key part.
pub fn encode(value: &Datum, part: &KeyPart<'_>, out: &mut Vec<u8>) -> Result<()> {
    let start = out.len();
    encode_ascending(value, part, out)?;
    if part.descending {
        out[start..].iter_mut().for_each(|b| *b = !*b);
    }
    Ok(())
}

fn encode_ascending(value: &Datum, part: &KeyPart<'_>, out: &mut Vec<u8>) -> Result<()> {
    if value.is_null() {
        out.push(FLAG_NULL);
        return Ok(());
    }
    out.push(FLAG_VALUE);
    match (part.field_type.family(), value) {
        (Family::Int, Datum::Int(v)) if !part.field_type.unsigned => codec::encode_i64(out, *v),
        (Family::Int, Datum::UInt(v)) if !part.field_type.unsigned => codec::encode_i64(out, *v as i64),
        (Family::Int | Family::Enum, Datum::Int(v)) => codec::encode_u64(out, *v as u64),
        (Family::Int | Family::Enum, Datum::UInt(v)) => codec::encode_u64(out, *v),
        (Family::Double, Datum::Double(v)) => codec::encode_f64(out, *v),
        (Family::Decimal, Datum::Decimal(v)) => encode_decimal(v, part.field_type, out),
        (Family::Time, Datum::Time(v)) => codec::encode_u64(out, v.0),
        (Family::Duration, Datum::Duration(v)) => codec::encode_i64(out, v.0),
        (Family::String | Family::Json, Datum::String(_) | Datum::Bytes(_)) => {
            let bytes = prefix(value.as_bytes().unwrap_or_default(), part);
            codec::encode_bytes(out, &part.field_type.collation.sort_key(bytes));
        }
        (_, other) => {
            let message = format!("{other:?} in an index of type {}", part.field_type.sql_name());
            return Err(Error::internal(message));
        }
    }
    Ok(())
}

fn prefix<'b>(bytes: &'b [u8], part: &KeyPart<'_>) -> &'b [u8] {
    let Some(len) = part.prefix_len.map(|n| n as usize) else { return bytes };
    if part.field_type.is_binary_string() {
        return &bytes[..len.min(bytes.len())];
    }
    match std::str::from_utf8(bytes).ok().and_then(|text| text.char_indices().nth(len)) {
        Some((end, _)) => &bytes[..end],
        None => bytes,
    }
}

/// Returns the number of bytes needed for any value of this precision, including the sign.
fn decimal_size_bytes(precision: u32) -> usize {
    let bits = 256 - pow10(precision).leading_zeros() as usize;
    (bits + 1).div_ceil(8).min(32)
}

/// Encodes a decimal at the column's scale as big-endian two's complement with the sign bit inverted. The
/// width depends on the precision.
fn encode_decimal(value: &Decimal, field_type: &FieldType, out: &mut Vec<u8>) {
    let bytes = value.rescale(field_type.decimals).unscaled().to_be_bytes();
    let size = decimal_size_bytes(field_type.decimal_precision());
    let start = out.len();
    out.extend_from_slice(&bytes[32 - size..]);
    out[start] ^= 0x80;
}

/// Decodes one value and advances `input`. Returns `None` for a string whose key holds only a prefix or a
/// sort key; the value must then be read from the restore data in the index value, or from the row.
///
/// # Errors
///
/// Returns `Corrupt` if the key is truncated or malformed.
pub fn decode(input: &mut &[u8], part: &KeyPart<'_>) -> Result<Option<Datum>> {
    let corrupt = || Error::Corrupt { what: "index key".to_string() };
    let inverted: Vec<u8>;
    let len = encoded_len(input, part)?;
    let (encoded, rest) = input.split_at_checked(len).ok_or_else(corrupt)?;
    *input = rest;
    let bytes = if part.descending {
        inverted = encoded.iter().map(|b| !b).collect();
        &inverted[..]
    } else {
        encoded
    };
    let (flag, mut body) = bytes.split_first().ok_or_else(corrupt)?;
    if *flag == FLAG_NULL {
        return Ok(Some(Datum::Null));
    }
    let body = &mut body;
    let to_corrupt = |_| corrupt();
    Ok(Some(match part.field_type.family() {
        Family::Int if !part.field_type.unsigned => Datum::Int(codec::decode_i64(body).map_err(to_corrupt)?),
        Family::Int | Family::Enum => Datum::UInt(codec::decode_u64(body).map_err(to_corrupt)?),
        Family::Double => Datum::Double(codec::decode_f64(body).map_err(to_corrupt)?),
        Family::Decimal => Datum::Decimal(decode_decimal(body, part.field_type)),
        Family::Time => Datum::Time(Time(codec::decode_u64(body).map_err(to_corrupt)?)),
        Family::Duration => Datum::Duration(Duration(codec::decode_i64(body).map_err(to_corrupt)?)),
        Family::String | Family::Json => {
            if !is_restorable(part) {
                return Ok(None);
            }
            let bytes = codec::decode_bytes(body).map_err(to_corrupt)?;
            if part.field_type.is_binary_string() || part.field_type.family() == Family::Json {
                Datum::Bytes(bytes)
            } else {
                Datum::String(String::from_utf8(bytes).map_err(|_| corrupt())?)
            }
        }
        Family::Null => Datum::Null,
    }))
}

/// Returns true if the original value can be decoded from the key.
#[must_use]
pub fn is_restorable(part: &KeyPart<'_>) -> bool {
    part.prefix_len.is_none() && (!part.field_type.is_string() || part.field_type.collation.is_bytewise())
}

fn decode_decimal(body: &[u8], field_type: &FieldType) -> Decimal {
    let mut extended = [if body[0] & 0x80 == 0 { 0xFF } else { 0 }; 32];
    let start = 32 - body.len();
    extended[start..].copy_from_slice(body);
    extended[start] ^= 0x80;
    Decimal::new(I256::from_be_bytes(extended), field_type.decimals)
}

/// Returns the length of the encoded value at the start of `input`.
///
/// # Errors
///
/// Returns `Corrupt` if the flag byte is missing or invalid, or a string is unterminated.
pub fn encoded_len(input: &[u8], part: &KeyPart<'_>) -> Result<usize> {
    part_len(input, value_len(part.field_type), part.descending)
}

/// Returns the length of an encoded value that is not NULL, without its flag, or `None` if the length varies.
#[must_use]
pub fn value_len(field_type: &FieldType) -> Option<usize> {
    match field_type.family() {
        Family::Decimal => Some(decimal_size_bytes(field_type.decimal_precision())),
        Family::String | Family::Json => None,
        Family::Null => Some(0),
        _ => Some(8),
    }
}

/// Like [`encoded_len`], for a key part of which only the [`value_len`] and the direction are known.
///
/// # Errors
///
/// Returns `Corrupt` if the flag byte is missing or invalid, or a string is unterminated.
pub fn part_len(input: &[u8], value_len: Option<usize>, descending: bool) -> Result<usize> {
    let corrupt = || Error::Corrupt { what: "index key".to_string() };
    let restore_byte = |b: u8| if descending { !b } else { b };
    match (restore_byte(*input.first().ok_or_else(corrupt)?), value_len) {
        (FLAG_NULL, _) => Ok(1),
        (FLAG_VALUE, Some(len)) => Ok(1 + len),
        (FLAG_VALUE, None) => {
            let groups =
                input[1..].chunks(9).position(|group| group.len() < 9 || restore_byte(group[8]) != 0xFF);
            Ok(1 + (groups.ok_or_else(corrupt)? + 1) * 9)
        }
        _ => Err(corrupt()),
    }
}
