//! The backup file format: zstd-compressed MVCC versions, sorted by ascending key and then newest first.
//!
//! Each version is encoded as follows, with numbers as protobuf varints:
//!
//! ```text
//! shared key prefix length | suffix length | suffix | commit_ts XOR previous commit_ts
//! | value length + 1 (0 for a delete) | value
//! ```

use std::io::{Error, Result};

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

use crate::ids::Timestamp;

/// The zstd level, chosen to compress about as fast as a store reads.
const COMPRESSION_LEVEL: i32 = 1;

/// A committed version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedVersion {
    pub key: Bytes,
    pub commit_ts: Timestamp,
    /// The value, or `None` for a delete.
    pub value: Option<Bytes>,
}

/// Builds a backup file.
#[derive(Default)]
pub struct Writer {
    data: Vec<u8>,
    key: Vec<u8>,
    ts: u64,
}

impl Writer {
    /// Appends a version. Versions must be added in file order.
    pub fn add(&mut self, key: &[u8], commit_ts: Timestamp, value: Option<&[u8]>) {
        let common = self.key.iter().zip(key).take_while(|(a, b)| a == b).count();
        encode_varint(common as u64, &mut self.data);
        encode_varint((key.len() - common) as u64, &mut self.data);
        self.data.extend_from_slice(&key[common..]);
        encode_varint(commit_ts.0 ^ std::mem::replace(&mut self.ts, commit_ts.0), &mut self.data);
        encode_varint(value.map_or(0, |value| value.len() as u64 + 1), &mut self.data);
        self.data.extend_from_slice(value.unwrap_or_default());
        key.clone_into(&mut self.key);
    }

    /// Returns the compressed file, which is empty if no version was added.
    #[must_use]
    pub fn finish(self) -> Bytes {
        if self.data.is_empty() {
            return Bytes::new();
        }
        zstd::bulk::compress(&self.data, COMPRESSION_LEVEL).expect("in-memory compression cannot fail").into()
    }

    /// Returns the file without compression, for [`read_plain`].
    #[must_use]
    pub fn finish_plain(self) -> Bytes {
        self.data.into()
    }
}

/// Decodes all versions of a file.
///
/// # Errors
///
/// Fails if the file cannot be decompressed or is truncated.
pub fn read(file: &[u8]) -> Result<Vec<ExportedVersion>> {
    let data = if file.is_empty() { Bytes::new() } else { zstd::decode_all(file)?.into() };
    let mut versions = Vec::new();
    read_plain(data, |key, commit_ts, value| {
        versions.push(ExportedVersion { key: Bytes::copy_from_slice(key), commit_ts, value });
    })?;
    Ok(versions)
}

/// Passes the key, commit timestamp and value of each version of an uncompressed file to `visit`.
///
/// # Errors
///
/// Fails if the file is truncated.
pub fn read_plain(mut data: Bytes, mut visit: impl FnMut(&[u8], Timestamp, Option<Bytes>)) -> Result<()> {
    fn take(data: &mut Bytes, len: u64) -> Result<Bytes> {
        let fits = len <= data.len() as u64;
        fits.then(|| data.split_to(len as usize)).ok_or_else(|| Error::other("truncated version record"))
    }
    let mut key = Vec::new();
    let mut ts = 0;
    while !data.is_empty() {
        key.truncate(decode_varint(&mut data)? as usize);
        let rest = decode_varint(&mut data)?;
        key.extend_from_slice(&take(&mut data, rest)?);
        ts ^= decode_varint(&mut data)?;
        let value = decode_varint(&mut data)?.checked_sub(1).map(|len| take(&mut data, len)).transpose()?;
        visit(&key, Timestamp(ts), value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn round_trip(all in prop::collection::vec(("[ab]{0,6}", any::<u64>(), any::<Option<Vec<u8>>>()), 0..20)) {
            let mut writer = Writer::default();
            let mut expected = Vec::new();
            for (key, ts, value) in all {
                writer.add(key.as_bytes(), Timestamp(ts), value.as_deref());
                expected.push(ExportedVersion { key: key.into(), commit_ts: Timestamp(ts), value: value.map(Bytes::from) });
            }
            prop_assert_eq!(read(&writer.finish()).unwrap(), expected);
        }
    }
}
