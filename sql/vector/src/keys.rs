//! The keys of a vector index. Numbers in keys are big-endian.
//!
//! | record | key after the index prefix | value |
//! |---|---|---|
//! | locator of an unassigned entry | `1 ‖ handle` | `0 ‖ code` |
//! | locator of any other entry | `1 ‖ handle` | `1 ‖ partition (4 B)` |
//! | entry in a partition | `2 ‖ partition (4 B) ‖ handle` | `0 ‖ code` |
//! | directory record | `3 ‖ position in the log (4 B)` | `partition (4 B) ‖ centroid` |
//! | marker | `4 ‖ partition (4 B) ‖ start timestamp of its writer (8 B)` | `0` |

use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{KvPair, Transaction};
use rutile_error::{Error, Result};
use rutile_expr::vector::kernel;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::index::index_prefix;
use rutile_schema::table::index_kind::INDEX_PREFIX_LEN;
use rutile_schema::table::index_kind::vector::code::Code;
use rutile_schema::table::index_kind::vector::{CODE_FLAG, LOCATOR};

use super::directory::PartitionId;

const ENTRY: u8 = 2;
const DIRECTORY: u8 = 3;
const MARKER: u8 = 4;

const POINTER_FLAG: u8 = 1;

/// Builds and writes the keys of one vector index. Handles are given in key encoding.
#[derive(Debug, Clone)]
pub struct Keys {
    prefix: Vec<u8>,
}

/// A decoded entry.
pub(super) struct Entry<'a> {
    pub handle: &'a [u8],
    pub code: Code<'a>,
}

/// A decoded pair of [`Keys::metadata_from`].
pub(super) enum Metadata {
    Centroid { position: u32, partition: PartitionId, centroid: Arc<[f32]> },
    Marker(PartitionId),
}

impl Keys {
    pub fn new(table: &TableInfo, index: &IndexInfo) -> Keys {
        Keys { prefix: index_prefix(table, index) }
    }

    fn key(&self, tag: u8, number: Option<u32>, rest: &[u8]) -> Bytes {
        let mut key = Vec::with_capacity(self.prefix.len() + 5 + rest.len());
        key.extend_from_slice(&self.prefix);
        key.push(tag);
        key.extend(number.into_iter().flat_map(u32::to_be_bytes));
        key.extend_from_slice(rest);
        key.into()
    }

    /// Returns the key of a row's locator.
    pub fn locator(&self, handle: &[u8]) -> Bytes {
        self.key(LOCATOR, None, handle)
    }

    pub(super) fn entry(&self, partition: PartitionId, handle: &[u8]) -> Bytes {
        match partition {
            PartitionId::UNASSIGNED => self.locator(handle),
            PartitionId(number) => self.key(ENTRY, Some(number), handle),
        }
    }

    /// Returns the range of a partition's entries. The range of the unassigned entries includes all other
    /// locators.
    pub(super) fn entries(&self, partition: PartitionId) -> KeyRange {
        KeyRange::prefix(&self.entry(partition, &[]))
    }

    /// Returns the range of all locators and entries.
    pub(super) fn row_records(&self) -> KeyRange {
        KeyRange::new(self.key(LOCATOR, None, &[]), self.key(DIRECTORY, None, &[]))
    }

    /// Returns the range of the directory's records from `position` on, and of all markers.
    pub(super) fn metadata_from(&self, position: u32) -> KeyRange {
        KeyRange::new(self.key(DIRECTORY, Some(position), &[]), self.key(MARKER + 1, None, &[]))
    }

    /// Writes a row's entry and its locator. Any earlier entry must have been [unlinked](Keys::unlink).
    ///
    /// # Errors
    ///
    /// Fails if the transaction has ended or has no start timestamp.
    pub async fn put(
        &self,
        txn: &Transaction,
        partition: PartitionId,
        handle: &[u8],
        value: Bytes,
    ) -> Result<()> {
        txn.put(self.entry(partition, handle), value)?;
        match partition {
            PartitionId::UNASSIGNED => self.mark(txn, partition).await,
            PartitionId(number) => {
                Ok(txn.put(self.locator(handle), [&[POINTER_FLAG][..], &number.to_be_bytes()].concat())?)
            }
        }
    }

    /// Deletes a row's entry and its locator. `locator` is the value that the transaction has locked.
    ///
    /// # Errors
    ///
    /// Fails if the transaction has ended.
    pub fn unlink(&self, txn: &Transaction, handle: &[u8], locator: Option<&[u8]>) -> Result<()> {
        if let Some(partition) = locator.and_then(pointer) {
            txn.delete(self.entry(partition, handle))?;
        }
        // A locator that does not exist yet may still be ingested by a backfill, below this deletion.
        Ok(txn.delete(self.locator(handle))?)
    }

    /// Makes every search read a partition. Each transaction has its own marker, so writers do not conflict.
    pub(super) async fn mark(&self, txn: &Transaction, partition: PartitionId) -> Result<()> {
        let key = self.key(MARKER, Some(partition.0), &txn.start_ts().await?.0.to_be_bytes());
        if txn.buffered_write(&key).is_none() {
            txn.put(key, vec![0])?;
        }
        Ok(())
    }

    /// Appends a record to the directory. The commit fails if `position` is no longer the end of the log.
    pub(super) fn append(
        &self,
        txn: &Transaction,
        position: u32,
        partition: PartitionId,
        centroid: &[f32],
    ) -> Result<()> {
        let mut value = partition.0.to_be_bytes().to_vec();
        value.extend(centroid.iter().flat_map(|element| element.to_le_bytes()));
        Ok(txn.insert(self.key(DIRECTORY, Some(position), &[]), value)?)
    }
}

pub(super) fn malformed() -> Error {
    Error::internal("a record of a vector index is malformed")
}

fn split_number(bytes: &[u8]) -> Result<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk().ok_or_else(malformed)?;
    Ok((u32::from_be_bytes(*number), rest))
}

fn split_tag(key: &[u8]) -> Result<(u8, &[u8])> {
    let (tag, rest) = key.get(INDEX_PREFIX_LEN..).and_then(<[u8]>::split_first).ok_or_else(malformed)?;
    Ok((*tag, rest))
}

/// Returns the partition that a locator's value names, or `None` if the value is an entry.
pub(super) fn pointer(value: &[u8]) -> Option<PartitionId> {
    Some(PartitionId(u32::from_be_bytes(value.strip_prefix(&[POINTER_FLAG])?.try_into().ok()?)))
}

/// Decodes a pair of [`Keys::entries`]. Returns `None` for the locator of an entry in a partition.
pub(super) fn decode_entry(pair: &KvPair) -> Result<Option<Entry<'_>>> {
    if pointer(&pair.value).is_some() {
        return Ok(None);
    }
    let handle = match split_tag(&pair.key)? {
        (LOCATOR, handle) => handle,
        (_, rest) => split_number(rest)?.1,
    };
    let code = pair.value.strip_prefix(&[CODE_FLAG]).and_then(Code::new).ok_or_else(malformed)?;
    Ok(Some(Entry { handle, code }))
}

pub(super) fn decode_metadata(pair: &KvPair) -> Result<Metadata> {
    let (tag, rest) = split_tag(&pair.key)?;
    let (number, _) = split_number(rest)?;
    if tag == MARKER {
        return Ok(Metadata::Marker(PartitionId(number)));
    }
    let (partition, centroid) = split_number(&pair.value)?;
    let centroid = kernel::elements(centroid).collect();
    Ok(Metadata::Centroid { position: number, partition: PartitionId(partition), centroid })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Decodes random records, for `VECTOR_FUZZ_SECONDS` if that is set. An entry must decode to its own
    /// handle.
    #[test]
    fn fuzz() {
        let seconds = std::env::var("VECTOR_FUZZ_SECONDS").map_or(0, |text| text.parse().expect("a number"));
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let keys = Keys { prefix: vec![0; INDEX_PREFIX_LEN] };
        for seed in (0..).take_while(|seed| *seed < 20_000 || Instant::now() < deadline) {
            let mut rng = StdRng::seed_from_u64(seed);
            let tag = rng.random_range(LOCATOR..=MARKER);
            // Small bytes are tags and flags.
            let mut random_bytes = |length_max: usize| -> Vec<u8> {
                let length = rng.random_range(0..=length_max);
                (0..length)
                    .map(|_| if rng.random() { rng.random() } else { rng.random_range(0..2) })
                    .collect()
            };
            let pair = KvPair { key: keys.key(tag, None, &random_bytes(12)), value: random_bytes(40).into() };
            let _ = decode_metadata(&pair);
            if let Ok(Some(Entry { handle, code })) = decode_entry(&pair) {
                let partition_len = if tag == LOCATOR { 0 } else { 4 };
                assert_eq!(handle, &pair.key[INDEX_PREFIX_LEN + 1 + partition_len..], "seed {seed}");
                let query: Vec<f32> = kernel::elements(&random_bytes(128)).collect();
                let _ = (code.decode(), code.distance_bounds(&query));
            }
        }
    }
}
