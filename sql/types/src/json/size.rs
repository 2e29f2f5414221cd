//! Computes the size of a document in MySQL's binary JSON format, for JSON_STORAGE_SIZE(). Source: MySQL's
//! `json_binary.h`.

use super::Json;

/// Maximum size of a container with 2-byte offsets. Larger ones use 4-byte offsets.
const SMALL_BYTES_MAX: usize = 0xFFFF;

/// Returns the size of the type tag plus the value.
#[must_use]
pub fn storage_size(value: &Json) -> usize {
    1 + body(value)
}

/// Returns the size of `length` bytes of data plus their variable-length (7 bits per byte) prefix.
fn length_prefixed(length: usize) -> usize {
    let groups = (usize::BITS - length.leading_zeros()).div_ceil(7).max(1);
    groups as usize + length
}

fn integer(fits: [bool; 2]) -> usize {
    match fits {
        [true, _] => 2,
        [_, true] => 4,
        _ => 8,
    }
}

fn body(value: &Json) -> usize {
    // Nine decimal digits take 4 bytes, and the remaining digits take fewer.
    let digits = |count: usize| count / 9 * 4 + [0, 1, 1, 2, 2, 3, 3, 4, 4][count % 9];
    match value {
        Json::Null | Json::Bool(_) => 1,
        Json::Int(value) => integer([i16::try_from(*value).is_ok(), i32::try_from(*value).is_ok()]),
        Json::UInt(value) => integer([u16::try_from(*value).is_ok(), u32::try_from(*value).is_ok()]),
        Json::Double(_) => 8,
        Json::String(value) => length_prefixed(value.len()),
        Json::Date(_) | Json::DateTime(_) | Json::Timestamp(_) | Json::Time(_) => 1 + length_prefixed(8),
        Json::Decimal(value) => {
            let scale = usize::from(value.scale());
            let int_digits = (value.precision() as usize).saturating_sub(scale);
            1 + length_prefixed(2 + digits(int_digits) + digits(scale))
        }
        Json::Opaque(_, bytes) => 1 + length_prefixed(bytes.len()),
        Json::Array(elements) => container(elements.iter(), 0, 0),
        Json::Object(members) => {
            let names = members.iter().map(|(name, _)| name.len()).sum();
            container(members.iter().map(|(_, value)| value), names, members.len())
        }
    }
}

fn container<'j>(values: impl Iterator<Item = &'j Json> + Clone, names: usize, members: usize) -> usize {
    let sized = |offset: usize| {
        // Small values are inlined in the offset table.
        let is_out_of_line = |value: &&Json| match value {
            Json::Null | Json::Bool(_) => false,
            Json::Int(_) | Json::UInt(_) => body(value) > offset,
            _ => true,
        };
        let table = values.clone().count() * (1 + offset) + members * (offset + 2);
        2 * offset + table + names + values.clone().filter(is_out_of_line).map(body).sum::<usize>()
    };
    match sized(2) {
        size if size <= SMALL_BYTES_MAX => size,
        _ => sized(4),
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    #[test]
    fn sizes_match_mysql() {
        let size = |text: &str| storage_size(&parse(text).unwrap());
        assert_eq!(["1", "100000", "1.5", "\"abc\"", "null", "[]"].map(size), [3, 5, 9, 5, 2, 5]);
        assert_eq!(size(r#"{"a": [1, {"b": 2.5}]}"#), 43);
        assert_eq!(size(&format!("[\"{}\"]", "a".repeat(70_000))), 70_017);
    }
}
