//! Encoding of raw keys and values for each API version.

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use rutile_kv_engine::Cf;
use rutile_proto::codec;
use rutile_proto::key::RAW_MODE_PREFIX;
use rutile_proto::kvrpcpb::{ApiVersion, Context};

use super::{Error, Result};

const EXPIRY_LEN: usize = 8;
const FLAG_EXPIRY: u8 = 1;

/// A RawKV API version, which determines the encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RawApi {
    V1,
    V1Ttl,
    V2,
}

/// A decoded raw value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawValue {
    pub value: Bytes,
    /// Expiry time in Unix seconds.
    pub expires_at: Option<u64>,
}

impl RawValue {
    /// Returns whether the value has expired.
    #[must_use]
    pub fn is_expired(&self, now_secs: u64) -> bool {
        self.expires_at.is_some_and(|at| at <= now_secs)
    }
}

impl RawApi {
    /// Returns the API version of a request.
    #[must_use]
    pub fn from_context(ctx: &Context) -> Self {
        match ctx.api_version() {
            ApiVersion::V1 => RawApi::V1,
            ApiVersion::V1ttl => RawApi::V1Ttl,
            ApiVersion::V2 | ApiVersion::V3 => RawApi::V2,
        }
    }

    /// Resolves a column family name.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if this API version does not allow the column family.
    pub fn cf(self, name: &str) -> Result<Cf> {
        let cf = match (self, name) {
            (_, "") => Some(Cf::Default),
            (RawApi::V2, _) => None,
            (RawApi::V1Ttl, "default") => Some(Cf::Default),
            (RawApi::V1Ttl, _) => None,
            (RawApi::V1, name) => Cf::from_name(name).filter(|cf| Cf::DATA.contains(cf)),
        };
        cf.ok_or_else(|| {
            Error::InvalidRequest(format!("invalid column family \"{name}\" for this API version"))
        })
    }

    /// Encodes a key for storage.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if an API V2 key does not start with `r`.
    pub fn key(self, key: &Bytes) -> Result<Bytes> {
        match self {
            RawApi::V1 | RawApi::V1Ttl => Ok(key.clone()),
            RawApi::V2 if key.first() == Some(&RAW_MODE_PREFIX) => Ok(codec::encoded_bytes(key).into()),
            RawApi::V2 => Err(Error::InvalidRequest("an API V2 raw key must start with 'r'".into())),
        }
    }

    /// Encodes the bounds of `[lower, upper)`. An empty upper bound means the end of all raw keys.
    ///
    /// # Errors
    ///
    /// Never fails; out-of-range bounds are clamped.
    pub fn range(self, lower: &[u8], upper: &[u8]) -> Result<(Bytes, Bytes)> {
        match self {
            RawApi::V1 | RawApi::V1Ttl => Ok((Bytes::copy_from_slice(lower), Bytes::copy_from_slice(upper))),
            RawApi::V2 => {
                let last = [RAW_MODE_PREFIX + 1];
                let lower: Cow<'_, [u8]> = lower.max(&[RAW_MODE_PREFIX]).into();
                let upper = if upper.is_empty() { &last[..] } else { upper.min(&last) };
                Ok((codec::encoded_bytes(&lower).into(), codec::encoded_bytes(upper).into()))
            }
        }
    }

    /// Decodes a stored key to the user's key.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if the key is not a valid API V2 key.
    pub fn user_key(self, stored: &[u8]) -> Result<Bytes> {
        match self {
            RawApi::V1 | RawApi::V1Ttl => Ok(Bytes::copy_from_slice(stored)),
            RawApi::V2 => codec::decode_bytes_exact(stored)
                .map(Bytes::from)
                .map_err(|e| Error::InvalidRequest(format!("not a raw key of API V2: {e}"))),
        }
    }

    /// Encodes a value for storage.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if a TTL is given with API V1.
    pub fn encode(self, value: &Bytes, ttl_secs: u64, now_secs: u64) -> Result<Bytes> {
        let expires_at = if ttl_secs == 0 { 0 } else { now_secs.saturating_add(ttl_secs) };
        match self {
            RawApi::V1 if ttl_secs != 0 => Err(Error::InvalidRequest("TTL is not enabled in API V1".into())),
            RawApi::V1 => Ok(value.clone()),
            RawApi::V1Ttl => {
                let mut out = BytesMut::with_capacity(value.len() + EXPIRY_LEN);
                out.put_slice(value);
                out.put_u64(expires_at);
                Ok(out.freeze())
            }
            RawApi::V2 => {
                let mut out = BytesMut::with_capacity(value.len() + EXPIRY_LEN + 1);
                out.put_slice(value);
                if expires_at == 0 {
                    out.put_u8(0);
                } else {
                    out.put_u64(expires_at);
                    out.put_u8(FLAG_EXPIRY);
                }
                Ok(out.freeze())
            }
        }
    }

    /// Decodes a stored value.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if the value is too short for this API version.
    pub fn decode(self, mut stored: Bytes) -> Result<RawValue> {
        let has_expiry = match self {
            RawApi::V1 => false,
            RawApi::V1Ttl => true,
            RawApi::V2 => {
                let flags = *stored.last().ok_or_else(malformed)?;
                stored.truncate(stored.len() - 1);
                flags & FLAG_EXPIRY != 0
            }
        };
        if !has_expiry {
            return Ok(RawValue { value: stored, expires_at: None });
        }
        let expiry_offset = stored.len().checked_sub(EXPIRY_LEN).ok_or_else(malformed)?;
        let expiry = stored.split_off(expiry_offset);
        let expires_at = codec::decode_u64(&mut &expiry[..]).map_err(|_| malformed())?;
        Ok(RawValue { value: stored, expires_at: (expires_at != 0).then_some(expires_at) })
    }
}

fn malformed() -> Error {
    Error::InvalidRequest("the stored value was written with another API version".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let value = Bytes::from_static(b"v");
        for api in [RawApi::V1Ttl, RawApi::V2] {
            for (ttl, expires_at) in [(0, None), (10, Some(110))] {
                let stored = api.encode(&value, ttl, 100).unwrap();
                let decoded = api.decode(stored).unwrap();
                assert_eq!(decoded, RawValue { value: value.clone(), expires_at });
                assert_eq!(decoded.is_expired(110), ttl != 0);
                assert!(!decoded.is_expired(109));
            }
            assert!(api.decode(Bytes::new()).is_err());
        }
        assert_eq!(RawApi::V1.encode(&value, 0, 1).unwrap(), value);
        assert!(RawApi::V1.encode(&value, 1, 1).is_err());
    }

    #[test]
    fn keys_and_column_families() {
        assert!(RawApi::V2.key(&Bytes::from_static(b"x")).is_err());
        let key = Bytes::from_static(b"r\0\0\0k");
        assert_eq!(RawApi::V2.user_key(&RawApi::V2.key(&key).unwrap()).unwrap(), key);
        assert_eq!(RawApi::V1.key(&key).unwrap(), key);
        assert_eq!(RawApi::V1.cf("write").unwrap(), Cf::Write);
        assert!(RawApi::V1.cf("raft").is_err());
        assert!(RawApi::V2.cf("default").is_err());
        let (lower, upper) = RawApi::V2.range(b"", b"").unwrap();
        assert_eq!((&lower[..1], &upper[..1]), (&b"r"[..], &b"s"[..]));
    }
}
