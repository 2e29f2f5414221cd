//! Key encodings and key ranges.
//!
//! | form | used in | contents |
//! |---|---|---|
//! | request form | kvrpcpb | the client's key; API V2 prepends a mode byte and a 3-byte keyspace id |
//! | PD form (storage order) | region bounds, pdpb | the key itself for V1 raw keys, otherwise its memcomparable encoding |
//! | data key | RocksDB | `z` followed by the PD form, which separates user data from local records (`0x01…`) |

use bytes::Bytes;

use crate::codec;

/// First byte of a raw key of API V2.
pub const RAW_MODE_PREFIX: u8 = b'r';
/// First byte of a transactional key of API V2.
pub const TXN_MODE_PREFIX: u8 = b'x';
/// First byte of every data key in RocksDB.
pub const DATA_PREFIX: u8 = b'z';
/// Exclusive upper bound of all data keys.
pub const DATA_END: &[u8] = b"{";

/// Returns the 4-byte prefix of a keyspace's keys: the mode byte and the big-endian 24-bit id.
#[must_use]
pub fn keyspace_prefix(mode: u8, keyspace_id: u32) -> [u8; 4] {
    let id = keyspace_id.to_be_bytes();
    [mode, id[1], id[2], id[3]]
}

/// Returns the region boundaries, in PD form and key order, that isolate the raw and transactional ranges of
/// a keyspace.
#[must_use]
pub fn keyspace_bounds(keyspace_id: u32) -> Vec<Bytes> {
    let bound = |mode, id| Bytes::from(codec::encoded_bytes(&keyspace_prefix(mode, id)));
    vec![
        bound(RAW_MODE_PREFIX, keyspace_id),
        bound(RAW_MODE_PREFIX, keyspace_id + 1),
        bound(TXN_MODE_PREFIX, keyspace_id),
        bound(TXN_MODE_PREFIX, keyspace_id + 1),
    ]
}

/// Converts a transactional request key to PD form.
#[must_use]
pub fn txn_pd_key(key: &[u8]) -> Vec<u8> {
    codec::encoded_bytes(key)
}

/// Converts a key in PD form to a data key.
#[must_use]
pub fn data_key(pd_key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + pd_key.len());
    out.push(DATA_PREFIX);
    out.extend_from_slice(pd_key);
    out
}

/// Converts a region's end key to a data key. An empty end key maps to the end of all data.
#[must_use]
pub fn data_end_key(pd_end: &[u8]) -> Vec<u8> {
    if pd_end.is_empty() { DATA_END.to_vec() } else { data_key(pd_end) }
}

/// Returns whether `key` is in `[start, end)`, where an empty `end` is unbounded. All three must be in the
/// same form.
#[must_use]
pub fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    key >= start && (end.is_empty() || key < end)
}

/// Keys from `start` (inclusive) to `end` (exclusive); an empty `end` is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Inclusive start key.
    pub start: Bytes,
    /// Exclusive end key, or empty if unbounded.
    pub end: Bytes,
}

impl KeyRange {
    /// Creates the range `[start, end)`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        KeyRange { start: start.into(), end: end.into() }
    }

    /// Creates the range of all keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        KeyRange { start: Bytes::copy_from_slice(prefix), end: codec::prefix_next(prefix) }
    }

    /// Creates the range that contains only `key`.
    #[must_use]
    pub fn point(key: &[u8]) -> Self {
        let mut end = Vec::with_capacity(key.len() + 1);
        end.extend_from_slice(key);
        end.push(0);
        KeyRange { start: Bytes::copy_from_slice(key), end: end.into() }
    }

    /// Returns whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        in_range(key, &self.start, &self.end)
    }

    /// Returns whether the range contains no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }

    /// Returns the part of the range that lies in `[start, end)`, where an empty `end` is unbounded.
    #[must_use]
    pub fn intersection(&self, start: &Bytes, end: &Bytes) -> KeyRange {
        let ends_first = end.is_empty() || (!self.end.is_empty() && self.end <= *end);
        let start = std::cmp::max(&self.start, start);
        let end = if ends_first { &self.end } else { end };
        KeyRange::new(start.clone(), end.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_keyspace_is_isolated() {
        let bounds = keyspace_bounds(0);
        assert!(bounds.windows(2).all(|w| w[0] < w[1]));
        assert_eq!(&codec::decode_bytes_exact(&bounds[1]).unwrap()[..], [0x72, 0, 0, 1]);
        assert_eq!(keyspace_prefix(TXN_MODE_PREFIX, 0x010203), [b'x', 1, 2, 3]);
    }

    #[test]
    fn ranges() {
        assert!(in_range(b"a", b"", b""));
        assert!(in_range(b"a", b"a", b"b"));
        assert!(!in_range(b"b", b"a", b"b"));
        assert!(data_end_key(b"") > data_key(&[0xFF; 40]));
    }
}
