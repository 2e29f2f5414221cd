//! COMPRESS, UNCOMPRESS and UNCOMPRESSED_LENGTH. The format is the 4-byte uncompressed length followed by
//! zlib data.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;

use super::aes::raw;
use crate::error::{Error, Result};
use crate::expr::{Function, Scope};
use crate::func::registry::{Arg, Entry, ret};
use crate::types::Datum;

pub(crate) const ENTRIES: &[Entry] = &[
    Entry::fixed(Function::strict("compress", compress), 1, 1, &[Arg::Str], ret::binary),
    Entry::fixed(Function::strict("uncompress", uncompress), 1, 1, &[Arg::Str], ret::binary),
    Entry::fixed(Function::strict("uncompressed_length", uncompressed_length), 1, 1, &[Arg::Str], ret::int),
];

const LENGTH_BYTES: usize = 4;
/// MySQL ignores the top two bits of the length.
const LENGTH_MASK: u32 = 0x3FFF_FFFF;

fn compress(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let text = raw(scope, args, 0);
    if text.is_empty() {
        return Ok(Datum::Bytes(Vec::new()));
    }
    let mut encoder = ZlibEncoder::new((text.len() as u32).to_le_bytes().to_vec(), Compression::default());
    // Writing to memory cannot fail.
    let _ = encoder.write_all(&text);
    let mut packed = encoder.finish().unwrap_or_default();
    if packed.last() == Some(&b' ') {
        // A CHAR column would strip the trailing space.
        packed.push(b'.');
    }
    Ok(Datum::Bytes(packed))
}

fn uncompress(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let packed = raw(scope, args, 0);
    if packed.is_empty() {
        return Ok(Datum::Bytes(Vec::new()));
    }
    let Some(length) = length_of(&packed) else { return Ok(corrupted(scope)) };
    let limit = scope.ctx.max_allowed_packet;
    if u64::from(length) > limit {
        let message = format!(
            "Uncompressed data size too large; the maximum size is {limit} (probably, length of uncompressed data was corrupted)"
        );
        scope.ctx.warn(&Error::refused(1256, message));
        return Ok(Datum::Null);
    }
    let mut text = Vec::new();
    let mut decoder = ZlibDecoder::new(&packed[LENGTH_BYTES..]).take(u64::from(length) + 1);
    match decoder.read_to_end(&mut text) {
        Ok(read) if read <= length as usize => Ok(Datum::Bytes(text)),
        _ => Ok(corrupted(scope)),
    }
}

fn uncompressed_length(scope: &Scope<'_>, args: &[Datum]) -> Result<Datum> {
    let packed = raw(scope, args, 0);
    let length = if packed.is_empty() { Some(0) } else { length_of(&packed) };
    if length.is_none() {
        corrupted(scope);
    }
    Ok(Datum::Int(length.unwrap_or(0).into()))
}

/// Reads the uncompressed length from the header.
fn length_of(packed: &[u8]) -> Option<u32> {
    let (length, _) = packed.split_first_chunk::<LENGTH_BYTES>().filter(|(_, rest)| !rest.is_empty())?;
    Some(u32::from_le_bytes(*length) & LENGTH_MASK)
}

fn corrupted(scope: &Scope<'_>) -> Datum {
    scope.ctx.warn(&Error::refused(1259, "ZLIB: Input data corrupted"));
    Datum::Null
}
