//! Transactional keys in raw and encoded form, and timestamp-suffixed keys.

use bytes::Bytes;
use rutile_proto::codec::{self, CodecError};
use rutile_proto::ids::Timestamp;

/// Length of a key's timestamp suffix.
pub const TS_LEN: usize = 8;

/// A key as the client sends it together with its memcomparable encoding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    encoded: Vec<u8>,
    raw: Bytes,
}

impl Key {
    /// Creates a key from its request form.
    #[must_use]
    pub fn from_raw(raw: &Bytes) -> Self {
        let mut encoded = Vec::with_capacity(codec::encoded_bytes_len(raw.len()) + TS_LEN);
        codec::encode_bytes(&mut encoded, raw);
        Key { encoded, raw: raw.clone() }
    }

    /// Creates a key from its PD (memcomparable) form.
    ///
    /// # Errors
    ///
    /// Fails if `encoded` is not a valid memcomparable encoding.
    pub fn from_encoded(encoded: &[u8]) -> Result<Self, CodecError> {
        let raw = Bytes::from(codec::decode_bytes_exact(encoded)?);
        Ok(Key { encoded: encoded.to_vec(), raw })
    }

    /// Returns the key in request form.
    #[must_use]
    #[inline]
    pub fn raw(&self) -> &Bytes {
        &self.raw
    }

    /// Returns the key in PD form, as used in the `lock` column family.
    #[must_use]
    #[inline]
    pub fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// Returns the PD form with a timestamp suffix, as used in the `write` and `default` column families.
    #[must_use]
    pub fn with_ts(&self, ts: Timestamp) -> Vec<u8> {
        append_ts(&self.encoded, ts)
    }
}

/// Appends `ts` so that newer versions sort first.
#[must_use]
pub fn append_ts(encoded: &[u8], ts: Timestamp) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded.len() + TS_LEN);
    out.extend_from_slice(encoded);
    codec::encode_u64_desc(&mut out, ts.0);
    out
}

/// Splits a key built by [`append_ts`] into the encoded key and the timestamp.
///
/// # Errors
///
/// Returns `CodecError::UnexpectedEof` if the key is shorter than a timestamp.
#[inline]
pub fn split_ts(key: &[u8]) -> Result<(&[u8], Timestamp), CodecError> {
    let ts_offset = key.len().checked_sub(TS_LEN).ok_or(CodecError::UnexpectedEof)?;
    let (encoded, mut ts) = key.split_at(ts_offset);
    Ok((encoded, Timestamp(codec::decode_u64_desc(&mut ts)?)))
}

/// Returns at most `parts - 1` evenly spaced raw keys that lie strictly between two others.
pub fn between(first: &[u8], last: &[u8], parts: usize) -> Vec<Bytes> {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let number =
        |key: &[u8]| u64::from_be_bytes(std::array::from_fn(|at| key.get(common + at).copied().unwrap_or(0)));
    let step = number(last).saturating_sub(number(first)) / parts as u64;
    let split_key =
        |part: u64| [&first[..common], &(number(first) + part * step).to_be_bytes()].concat().into();
    (1..parts as u64).filter(|_| step > 0).map(split_key).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn split_keys_ascend_between_the_bounds(a in "[ab\\x00]{0,12}", b in "[ab\\x00]{0,12}", parts in 1..9usize) {
            let first = a.as_bytes().min(b.as_bytes());
            let last = a.as_bytes().max(b.as_bytes());
            let cuts = between(first, last, parts);
            prop_assert!(cuts.is_sorted_by(|a, b| a < b) && cuts.len() < parts);
            prop_assert!(cuts.iter().all(|cut| first < &cut[..] && &cut[..] < last));
        }
    }

    #[test]
    fn key_forms_round_trip() {
        let key = Key::from_raw(&Bytes::from_static(b"abc"));
        assert_eq!(Key::from_encoded(key.encoded()).unwrap(), key);
        let versioned = key.with_ts(Timestamp(9));
        assert_eq!(split_ts(&versioned).unwrap(), (key.encoded(), Timestamp(9)));
        assert!(key.with_ts(Timestamp(10)) < versioned);
        assert!(split_ts(b"short").is_err());
    }
}
