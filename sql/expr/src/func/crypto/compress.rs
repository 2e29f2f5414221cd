//! COMPRESS, UNCOMPRESS and UNCOMPRESSED_LENGTH. The format is the 4-byte uncompressed length followed by
//! zlib data.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use rutile_error::{Error, Result};
use rutile_types::Datum;

use super::aes::encoded_arg;
use crate::expr::{CallContext, ScalarFunction};
use crate::func::registry::{Arg, FunctionEntry, ret};

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(ScalarFunction::strict("compress", compress), 1, 1, &[Arg::Str], ret::binary),
    FunctionEntry::fixed(ScalarFunction::strict("uncompress", uncompress), 1, 1, &[Arg::Str], ret::binary),
    FunctionEntry::fixed(
        ScalarFunction::strict("uncompressed_length", uncompressed_length),
        1,
        1,
        &[Arg::Str],
        ret::int,
    ),
];

const LENGTH_BYTES: usize = 4;
/// MySQL ignores the top two bits of the length.
const LENGTH_MASK: u32 = 0x3FFF_FFFF;

fn compress(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let text = encoded_arg(scope, args, 0);
    if text.is_empty() {
        return Ok(Datum::Bytes(Vec::new()));
    }
    let mut encoder = ZlibEncoder::new((text.len() as u32).to_le_bytes().to_vec(), Compression::default());
    // Writing to memory cannot fail.
    let _ = encoder.write_all(&text);
    let mut compressed = encoder.finish().unwrap_or_default();
    if compressed.last() == Some(&b' ') {
        // A CHAR column would strip the trailing space.
        compressed.push(b'.');
    }
    Ok(Datum::Bytes(compressed))
}

fn uncompress(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let compressed = encoded_arg(scope, args, 0);
    if compressed.is_empty() {
        return Ok(Datum::Bytes(Vec::new()));
    }
    let Some(length) = header_length(&compressed) else { return Ok(corrupted(scope)) };
    let limit = scope.ctx.max_allowed_packet;
    if u64::from(length) > limit {
        scope.ctx.warn(&Error::UncompressedTooLarge { limit });
        return Ok(Datum::Null);
    }
    let mut text = Vec::new();
    let mut decoder = ZlibDecoder::new(&compressed[LENGTH_BYTES..]).take(u64::from(length) + 1);
    match decoder.read_to_end(&mut text) {
        Ok(read) if read <= length as usize => Ok(Datum::Bytes(text)),
        _ => Ok(corrupted(scope)),
    }
}

fn uncompressed_length(scope: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    let compressed = encoded_arg(scope, args, 0);
    let length = if compressed.is_empty() { Some(0) } else { header_length(&compressed) };
    if length.is_none() {
        corrupted(scope);
    }
    Ok(Datum::Int(length.unwrap_or(0).into()))
}

/// Reads the uncompressed length from the header.
fn header_length(compressed: &[u8]) -> Option<u32> {
    let (length, _) = compressed.split_first_chunk::<LENGTH_BYTES>().filter(|(_, rest)| !rest.is_empty())?;
    Some(u32::from_le_bytes(*length) & LENGTH_MASK)
}

fn corrupted(scope: &CallContext<'_>) -> Datum {
    scope.ctx.warn(&Error::CorruptCompressedData);
    Datum::Null
}
