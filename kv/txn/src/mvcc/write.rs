//! Write records (`write` CF, key `mce(key) | !commit_ts`, where `mce` is the memcomparable encoding).
//!
//! Layout: type byte | `start_ts` (varint) | tagged fields. Short values are [inlined](super::inline_value);
//! longer ones are stored in the `default` CF at `mce(key) | !start_ts`. Source: TiKV's write format.

use bytes::Bytes;
use rutile_proto::codec::{self, CodecError};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::Op;

use super::inline_value;
use super::lock::LockType;
use super::varint::{decode_u8, decode_var_u64, encode_var_u64, var_u64_len};

const TAG_OVERLAPPED_ROLLBACK: u8 = b'R';
const TAG_GC_FENCE: u8 = b'F';
/// The short value of a rollback that must not be collapsed.
const PROTECTED_ROLLBACK: &[u8] = b"p";
/// The short value of a Lock record left by a shared lock. The next such record replaces it.
const SHARED_LOCK_MARKER: &[u8] = b"s";

/// The effect of a committed or rolled-back transaction on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteType {
    Put,
    Delete,
    /// The key was locked; its value did not change.
    Lock,
    /// The transaction with this `start_ts` must never commit this key.
    Rollback,
}

impl WriteType {
    fn to_byte(self) -> u8 {
        match self {
            WriteType::Put => b'P',
            WriteType::Delete => b'D',
            WriteType::Lock => b'L',
            WriteType::Rollback => b'R',
        }
    }

    #[inline]
    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            b'P' => Some(WriteType::Put),
            b'D' => Some(WriteType::Delete),
            b'L' => Some(WriteType::Lock),
            b'R' => Some(WriteType::Rollback),
            _ => None,
        }
    }

    /// Returns the write type that a lock commits as, or `None` for a pessimistic lock, which is simply
    /// removed.
    #[must_use]
    pub fn from_lock(lock_type: LockType) -> Option<Self> {
        match lock_type {
            LockType::Put => Some(WriteType::Put),
            LockType::Delete => Some(WriteType::Delete),
            LockType::Lock => Some(WriteType::Lock),
            LockType::Pessimistic => None,
        }
    }

    /// Converts to the protobuf operation.
    #[must_use]
    pub fn to_op(self) -> Op {
        match self {
            WriteType::Put => Op::Put,
            WriteType::Delete => Op::Del,
            WriteType::Lock => Op::Lock,
            WriteType::Rollback => Op::Rollback,
        }
    }
}

/// Appends an encoded Put record. `short_value` is `None` if the value is stored in the `default` CF.
pub fn encode_put(out: &mut Vec<u8>, start_ts: Timestamp, short_value: Option<&[u8]>) {
    out.push(WriteType::Put.to_byte());
    encode_var_u64(out, start_ts.0);
    if let Some(value) = short_value {
        inline_value::encode(out, value);
    }
}

/// One version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub write_type: WriteType,
    pub start_ts: Timestamp,
    /// The inlined value of a Put, or a marker for a protected rollback or a shared lock.
    pub short_value: Option<Bytes>,
    /// A transaction whose start_ts equals this record's commit_ts was rolled back on this key.
    pub has_overlapped_rollback: bool,
}

impl Write {
    /// Creates a record without an overlapped rollback.
    #[must_use]
    pub fn new(write_type: WriteType, start_ts: Timestamp, short_value: Option<Bytes>) -> Self {
        Write { write_type, start_ts, short_value, has_overlapped_rollback: false }
    }

    /// Creates a rollback record. A protected one is not collapsed by later rollbacks.
    #[must_use]
    pub fn new_rollback(start_ts: Timestamp, protected: bool) -> Self {
        let short_value = protected.then(|| Bytes::from_static(PROTECTED_ROLLBACK));
        Write::new(WriteType::Rollback, start_ts, short_value)
    }

    /// Returns whether this is a rollback that must not be collapsed.
    #[must_use]
    pub fn is_protected_rollback(&self) -> bool {
        self.write_type == WriteType::Rollback
            && self.short_value.as_deref().is_some_and(|v| v == PROTECTED_ROLLBACK)
    }

    /// Creates the record left by a committed shared lock. It causes a write conflict for older transactions
    /// that modify the key. Only the newest one is needed, because it is never used to determine transaction
    /// status.
    #[must_use]
    pub fn new_shared_lock_record(start_ts: Timestamp) -> Self {
        Write::new(WriteType::Lock, start_ts, Some(Bytes::from_static(SHARED_LOCK_MARKER)))
    }

    /// Returns whether this record was left by a shared lock.
    #[must_use]
    pub fn is_shared_lock_record(&self) -> bool {
        self.write_type == WriteType::Lock
            && self.short_value.as_deref().is_some_and(|v| v == SHARED_LOCK_MARKER)
    }

    /// Returns whether the record is a Put or a Delete.
    #[must_use]
    pub fn is_data(&self) -> bool {
        matches!(self.write_type, WriteType::Put | WriteType::Delete)
    }

    /// Encodes the record for storage.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // A vector without spare room becomes `Bytes` without a second allocation.
        let value_len = self.short_value.as_deref().map_or(0, inline_value::encoded_len);
        let len = 1 + var_u64_len(self.start_ts.0) + value_len + usize::from(self.has_overlapped_rollback);
        let mut out = Vec::with_capacity(len);
        out.push(self.write_type.to_byte());
        encode_var_u64(&mut out, self.start_ts.0);
        if let Some(value) = &self.short_value {
            inline_value::encode(&mut out, value);
        }
        if self.has_overlapped_rollback {
            out.push(TAG_OVERLAPPED_ROLLBACK);
        }
        rutile_kv_engine::test_assert!(out.len() == len, "a record has {} bytes instead of {len}", out.len());
        out
    }
}

/// A write record that borrows its value from the storage block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteRef<'a> {
    pub write_type: WriteType,
    pub start_ts: Timestamp,
    pub short_value: Option<&'a [u8]>,
    pub has_overlapped_rollback: bool,
}

impl<'a> WriteRef<'a> {
    /// Decodes a stored record.
    ///
    /// # Errors
    ///
    /// Fails if the record is truncated or has an unknown type.
    #[inline]
    pub fn parse(mut input: &'a [u8]) -> Result<Self, CodecError> {
        let input = &mut input;
        let write_type = WriteType::from_byte(decode_u8(input)?).ok_or(CodecError::InvalidPadding)?;
        let start_ts = Timestamp(decode_var_u64(input)?);
        let mut write = WriteRef { write_type, start_ts, short_value: None, has_overlapped_rollback: false };
        while !input.is_empty() {
            match decode_u8(input)? {
                tag @ (inline_value::TAG_SHORT | inline_value::TAG_LONG) => {
                    write.short_value = Some(inline_value::decode(tag, input)?);
                }
                TAG_OVERLAPPED_ROLLBACK => write.has_overlapped_rollback = true,
                TAG_GC_FENCE => {
                    codec::decode_u64(input)?;
                }
                // Optional fields from newer format versions come last and can be ignored.
                _ => break,
            }
        }
        Ok(write)
    }

    /// Returns a copy that owns its value.
    #[must_use]
    pub fn to_owned(&self) -> Write {
        Write {
            write_type: self.write_type,
            start_ts: self.start_ts,
            short_value: self.short_value.map(Bytes::copy_from_slice),
            has_overlapped_rollback: self.has_overlapped_rollback,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn layout() {
        let write = Write::new(WriteType::Put, Timestamp(300), Some(Bytes::from_static(b"v")));
        assert_eq!(write.to_bytes(), b"P\xAC\x02v\x01v");
        let rollback = Write::new_rollback(Timestamp(1), true);
        assert_eq!(rollback.to_bytes(), b"R\x01v\x01p");
        assert!(rollback.is_protected_rollback());
        assert!(!Write::new_rollback(Timestamp(1), false).is_protected_rollback());
        assert!(WriteRef::parse(b"").is_err());
        assert!(WriteRef::parse(b"Z\x01").is_err());
    }

    proptest! {
        #[test]
        fn round_trip(
            kind in 0usize..4, ts: u64, overlapped: bool,
            value in prop::option::of(prop::collection::vec(any::<u8>(), 0..600)),
        ) {
            let kinds = [WriteType::Put, WriteType::Delete, WriteType::Lock, WriteType::Rollback];
            let mut write = Write::new(kinds[kind], Timestamp(ts), value.map(Bytes::from));
            write.has_overlapped_rollback = overlapped;
            let bytes = write.to_bytes();
            prop_assert_eq!(WriteRef::parse(&bytes).unwrap().to_owned(), write);
        }
    }
}
