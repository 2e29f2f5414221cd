//! Key-value pairs produced by scans: borrowed keys in either encoding, and an arena that copies pairs with
//! few allocations.

use bytes::{BufMut, Bytes, BytesMut};
use rutile_proto::codec;

use super::Result;

/// The key of a visited pair.
#[derive(Clone, Copy)]
pub enum PairKey<'a> {
    /// A memcomparable-encoded key, as used in region boundaries.
    Encoded(&'a [u8]),
    /// A raw key, as sent in requests.
    Raw(&'a [u8]),
}

impl PairKey<'_> {
    /// Returns the length of the key in its current encoding.
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        match self {
            PairKey::Encoded(key) | PairKey::Raw(key) => key.len(),
        }
    }

    /// Returns whether the key is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends the raw key to `out`.
    ///
    /// # Errors
    ///
    /// Fails if an encoded key is malformed.
    #[inline]
    pub fn raw_into(&self, out: &mut Vec<u8>) -> Result<()> {
        match *self {
            PairKey::Raw(key) => out.extend_from_slice(key),
            PairKey::Encoded(mut key) => codec::decode_bytes_into(&mut key, out)?,
        }
        Ok(())
    }
}

/// Arena that copies many keys and values into shared chunks of at most 32 KiB. A copied key or value keeps
/// its whole chunk alive.
#[derive(Default)]
pub struct Arena {
    chunk: BytesMut,
    chunk_bytes: usize,
}

const CHUNK_BYTES_MIN: usize = 1 << 10;
const CHUNK_BYTES_MAX: usize = 32 << 10;
/// Values longer than this get their own allocation.
const SHARED_BYTES_MAX: usize = 2 << 10;

impl Arena {
    fn reserve(&mut self, bytes: usize) {
        if self.chunk.capacity() < bytes {
            self.chunk_bytes = (self.chunk_bytes * 2).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
            self.chunk = BytesMut::with_capacity(self.chunk_bytes.max(bytes));
        }
    }

    /// Returns a copy of the raw key.
    ///
    /// # Errors
    ///
    /// Fails if an encoded key is malformed.
    pub fn key(&mut self, key: PairKey<'_>) -> Result<Bytes> {
        match key {
            PairKey::Raw(key) => Ok(self.value(key)),
            PairKey::Encoded(key) => self.raw_key(key),
        }
    }

    /// Returns a copy of `value`.
    pub fn value(&mut self, value: &[u8]) -> Bytes {
        if value.is_empty() || value.len() > SHARED_BYTES_MAX {
            return Bytes::copy_from_slice(value);
        }
        self.reserve(value.len());
        self.chunk.put_slice(value);
        self.chunk.split().freeze()
    }

    /// Decodes an encoded key into the arena.
    pub(super) fn raw_key(&mut self, mut encoded: &[u8]) -> Result<Bytes> {
        self.reserve(encoded.len());
        codec::decode_bytes_into(&mut encoded, &mut self.chunk)?;
        match encoded {
            [] => Ok(self.chunk.split().freeze()),
            _ => Err(codec::CodecError::InvalidPadding.into()),
        }
    }
}
