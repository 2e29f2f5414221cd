//! Values that are stored inside lock records and write records, which saves a lookup in the `default` CF.
//!
//! Layout: `v | length (1 byte) | value` as in TiKV, or `V | length (varint) | value` above 255 bytes.

use rutile_proto::codec::CodecError;

use super::varint::{decode_slice, decode_u8, decode_var_u64, encode_var_u64, var_u64_len};

pub(super) const TAG_SHORT: u8 = b'v';
pub(super) const TAG_LONG: u8 = b'V';

/// The maximum length of an inline value.
pub const BYTES_MAX: usize = 4 << 10;

/// Appends a value with its tag.
pub(super) fn encode(out: &mut Vec<u8>, value: &[u8]) {
    match u8::try_from(value.len()) {
        Ok(len) => out.extend_from_slice(&[TAG_SHORT, len]),
        Err(_) => {
            out.push(TAG_LONG);
            encode_var_u64(out, value.len() as u64);
        }
    }
    out.extend_from_slice(value);
}

/// Returns the number of bytes that [`encode`] appends.
pub(super) fn encoded_len(value: &[u8]) -> usize {
    let length_bytes = if u8::try_from(value.len()).is_ok() { 1 } else { var_u64_len(value.len() as u64) };
    1 + length_bytes + value.len()
}

/// Decodes the value that follows one of the two tags.
#[inline]
pub(super) fn decode<'a>(tag: u8, input: &mut &'a [u8]) -> Result<&'a [u8], CodecError> {
    let len = if tag == TAG_SHORT { decode_u8(input)?.into() } else { decode_var_u64(input)? as usize };
    decode_slice(input, len)
}
