//! Encodings of numbers, strings and bitmaps that events, row images and JSON documents share.

use rutile_types::{Decimal, Duration};

/// The length of a group of up to 9 decimal digits, by number of digits.
const DIGIT_GROUP_BYTES: [usize; 10] = [0, 1, 1, 2, 2, 3, 3, 4, 4, 4];

/// Appends the low `bytes` bytes of `value`, least significant first.
pub fn put_le(out: &mut Vec<u8>, value: u64, bytes: usize) {
    out.extend_from_slice(&value.to_le_bytes()[..bytes]);
}

/// Appends the low `bytes` bytes of `value`, most significant first.
pub fn put_be(out: &mut Vec<u8>, value: u64, bytes: usize) {
    out.extend_from_slice(&value.to_be_bytes()[8 - bytes..]);
}

/// Reads a little-endian integer of `bytes` bytes at `offset`.
pub fn get_le(data: &[u8], offset: usize, bytes: usize) -> Option<u64> {
    Some(data.get(offset..offset + bytes)?.iter().rfold(0, |value, byte| (value << 8) | u64::from(*byte)))
}

/// Appends a length-encoded integer.
pub fn put_packed(out: &mut Vec<u8>, value: u64) {
    let (marker, bytes) = match value {
        0..251 => (value as u8, 0),
        251..0x1_0000 => (0xfc, 2),
        0x1_0000..0x100_0000 => (0xfd, 3),
        _ => (0xfe, 8),
    };
    out.push(marker);
    put_le(out, value, bytes);
}

/// Appends `data` after its length as a length-encoded integer.
pub fn put_packed_bytes(out: &mut Vec<u8>, data: &[u8]) {
    put_packed(out, data.len() as u64);
    out.extend_from_slice(data);
}

/// Returns the longest prefix of `text` whose length fits in one byte.
pub fn short(text: &str) -> &[u8] {
    &text.as_bytes()[..text.floor_char_boundary(usize::from(u8::MAX))]
}

/// Appends up to 255 bytes of `text` after their length.
pub fn put_short(out: &mut Vec<u8>, text: &str) {
    let text = short(text);
    out.push(text.len() as u8);
    out.extend_from_slice(text);
}

/// Appends a bitmap that starts at the least significant bit.
pub fn put_bitmap(out: &mut Vec<u8>, bits: impl Iterator<Item = bool>) {
    let start = out.len();
    for (index, bit) in bits.enumerate() {
        out.resize(start + index / 8 + 1, 0);
        out[start + index / 8] |= u8::from(bit) << (index % 8);
    }
}

/// Appends a DECIMAL of this precision and of the value's scale. Returns `None` if the value has more digits.
///
/// Groups of 9 digits extend in both directions from the decimal point. A negative value has all bits
/// inverted, and the first bit is then flipped.
pub fn put_decimal(out: &mut Vec<u8>, value: &Decimal, precision: u32) -> Option<()> {
    let precision = precision as usize;
    let digits = format!("{:0>precision$}", value.unscaled().unsigned_abs().to_string());
    if digits.len() > precision {
        return None;
    }
    let (integer, fraction) = digits.as_bytes().split_at(precision.checked_sub(value.scale().into())?);
    let start = out.len();
    let mask = if value.is_negative() { u64::MAX } else { 0 };
    for group in integer.rchunks(9).rev().chain(fraction.chunks(9)) {
        let number = group.iter().fold(0, |number, digit| number * 10 + u64::from(digit - b'0'));
        put_be(out, number ^ mask, DIGIT_GROUP_BYTES[group.len()]);
    }
    out[start] ^= 0x80;
    Some(())
}

/// Returns a TIME as `(hours << 12 | minutes << 6 | seconds) << 24 | microseconds`, with its sign.
pub fn packed_time(time: Duration) -> i64 {
    let seconds = i64::from((time.hours() << 12) | (time.minutes() << 6) | time.seconds());
    ((seconds << 24) | i64::from(time.micros())) * time.0.signum()
}
