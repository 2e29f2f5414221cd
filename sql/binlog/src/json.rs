//! MySQL's binary JSON format. Source: MySQL's `json_binary.h`.
//!
//! ```text
//! document    type (1 B), value
//! container   count, size, key entries, value entries, keys, values
//! key entry   offset, length (2 B)
//! value entry type (1 B), offset or inlined value
//! ```
//!
//! Counts, sizes and offsets have 2 bytes in a small container and 4 bytes in a large one. Offsets are
//! relative to the container's count.

use rutile_types::json::Json;

use crate::encoding::{packed_time, put_decimal, put_le};

/// Value types. A large container has the type of the small one plus 1.
const SMALL_OBJECT: u8 = 0;
const SMALL_ARRAY: u8 = 2;
const LITERAL: u8 = 4;
const INT16: u8 = 5;
const UINT16: u8 = 6;
const INT32: u8 = 7;
const UINT32: u8 = 8;
const INT64: u8 = 9;
const UINT64: u8 = 10;
const DOUBLE: u8 = 11;
const STRING: u8 = 12;
const OPAQUE: u8 = 15;

/// Column type codes of opaque values.
const OPAQUE_TIMESTAMP: u8 = 7;
const OPAQUE_DATE: u8 = 10;
const OPAQUE_TIME: u8 = 11;
const OPAQUE_DATETIME: u8 = 12;
const OPAQUE_DECIMAL: u8 = 246;

/// Encodes a document. Returns `None` if a member name is too long for the format.
pub fn encode(document: &Json) -> Option<Vec<u8>> {
    let mut out = vec![0];
    out[0] = put_value(&mut out, document)?;
    Some(out)
}

/// Returns the type, bits and length of a literal or an integer.
fn fixed(value: &Json) -> Option<(u8, u64, usize)> {
    Some(match *value {
        Json::Null => (LITERAL, 0, 1),
        Json::Bool(true) => (LITERAL, 1, 1),
        Json::Bool(false) => (LITERAL, 2, 1),
        Json::Int(number) if i16::try_from(number).is_ok() => (INT16, number as u64, 2),
        Json::Int(number) if i32::try_from(number).is_ok() => (INT32, number as u64, 4),
        Json::Int(number) => (INT64, number as u64, 8),
        Json::UInt(number) if u16::try_from(number).is_ok() => (UINT16, number, 2),
        Json::UInt(number) if u32::try_from(number).is_ok() => (UINT32, number, 4),
        Json::UInt(number) => (UINT64, number, 8),
        _ => return None,
    })
}

/// Appends a value and returns its type.
fn put_value(out: &mut Vec<u8>, value: &Json) -> Option<u8> {
    Some(match value {
        Json::Null | Json::Bool(_) | Json::Int(_) | Json::UInt(_) => {
            let (kind, bits, bytes) = fixed(value)?;
            put_le(out, bits, bytes);
            kind
        }
        Json::Double(number) => {
            out.extend(number.to_le_bytes());
            DOUBLE
        }
        Json::String(text) => {
            put_string(out, text.as_bytes());
            STRING
        }
        Json::Decimal(number) => {
            let precision = number.int_digits().max(1) + u32::from(number.scale());
            let mut data = vec![precision as u8, number.scale()];
            put_decimal(&mut data, number, precision)?;
            put_opaque(out, OPAQUE_DECIMAL, &data)
        }
        Json::Date(date) => put_opaque(out, OPAQUE_DATE, &date.0.to_le_bytes()),
        Json::DateTime(time) => put_opaque(out, OPAQUE_DATETIME, &time.0.to_le_bytes()),
        Json::Timestamp(time) => put_opaque(out, OPAQUE_TIMESTAMP, &time.0.to_le_bytes()),
        Json::Time(time) => put_opaque(out, OPAQUE_TIME, &packed_time(*time).to_le_bytes()),
        Json::Opaque(code, data) => put_opaque(out, *code, data),
        Json::Array(elements) => put_container(out, SMALL_ARRAY, &[], elements.iter().collect())?,
        Json::Object(members) => {
            let (keys, values): (Vec<_>, _) =
                members.iter().map(|(key, value)| (key.as_str(), value)).unzip();
            put_container(out, SMALL_OBJECT, &keys, values)?
        }
    })
}

/// Appends `data` after its length in groups of 7 bits.
fn put_string(out: &mut Vec<u8>, data: &[u8]) {
    let mut length = data.len();
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(data);
}

fn put_opaque(out: &mut Vec<u8>, code: u8, data: &[u8]) -> u8 {
    out.push(code);
    put_string(out, data);
    OPAQUE
}

/// Appends a container in the small format if it fits, and returns its type.
fn put_container(out: &mut Vec<u8>, small_kind: u8, keys: &[&str], values: Vec<&Json>) -> Option<u8> {
    // Each value is encoded once, since its encoding does not depend on the container's format.
    let mut encoded = vec![];
    let mut entries = Vec::with_capacity(values.len());
    for value in values {
        let start = encoded.len();
        let kind = put_value(&mut encoded, value)?;
        entries.push((value, kind, start..encoded.len()));
    }
    let inlined = |value: &Json, width| fixed(value).filter(|(_, _, bytes)| *bytes <= width);
    let stored = |width| {
        let out_of_line = entries.iter().filter(move |(value, ..)| inlined(value, width).is_none());
        out_of_line.map(|(_, _, range)| &encoded[range.clone()])
    };
    let header_bytes = |width: usize| 2 * width + keys.len() * (width + 2) + entries.len() * (1 + width);
    let key_bytes: usize = keys.iter().map(|key| key.len()).sum();
    let size = |width| header_bytes(width) + key_bytes + stored(width).map(<[u8]>::len).sum::<usize>();
    let (width, kind) = if size(2) <= usize::from(u16::MAX) { (2, small_kind) } else { (4, small_kind + 1) };

    put_le(out, entries.len() as u64, width);
    put_le(out, size(width) as u64, width);
    let mut offset = header_bytes(width);
    for key in keys {
        put_le(out, offset as u64, width);
        out.extend(u16::try_from(key.len()).ok()?.to_le_bytes());
        offset += key.len();
    }
    for (value, kind, range) in &entries {
        out.push(*kind);
        if let Some((_, bits, _)) = inlined(value, width) {
            put_le(out, bits, width);
        } else {
            put_le(out, offset as u64, width);
            offset += range.len();
        }
    }
    keys.iter().for_each(|key| out.extend_from_slice(key.as_bytes()));
    stored(width).for_each(|value| out.extend_from_slice(value));
    Some(kind)
}
