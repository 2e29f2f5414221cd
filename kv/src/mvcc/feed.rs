//! Finds and reads the versions that a change feed delivers.

use bytes::Bytes;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::FeedChange;

use super::Result;
use super::changes::is_at_key;
use super::key::split_ts;
use super::reader::load_long_value;
use super::write::{WriteRef, WriteType};
use crate::engine::{Cf, IterOptions};
use crate::raftstore::{CommitBuffer, RegionSnapshot};

/// Number of records that one page of a scan examines, and returns.
const PAGE_STEPS_MAX: usize = 1 << 17;
const PAGE_VERSIONS_MAX: usize = 4096;

/// One page of an incremental scan.
#[derive(Default)]
pub struct VersionPage {
    /// The keys of the write records that were found, in order.
    pub versions: Vec<Vec<u8>>,
    /// The start of the next page, if there is one.
    pub rest: Option<Vec<u8>>,
}

/// Finds the write records in `(since, until]` that `buffer` covers, from the encoded key `start` on. Later records are
/// added to `buffer`. The scan reads the current data rather than `snapshot`, so the caller must check afterwards that
/// the store still has the region.
///
/// # Errors
///
/// Fails if the engine cannot be read.
pub fn find_versions(
    snapshot: &RegionSnapshot,
    buffer: &CommitBuffer,
    start: &[u8],
    (since, until): (Timestamp, Timestamp),
) -> Result<VersionPage> {
    let (mut page, mut steps) = (VersionPage::default(), 0);
    snapshot.visit_recent_versions(start, &buffer.filter().upper, since, |version| {
        steps += 1;
        if steps > PAGE_STEPS_MAX || page.versions.len() == PAGE_VERSIONS_MAX {
            page.rest = Some(version.to_vec());
            return false;
        }
        match buffer.filter().commit_ts(version) {
            Some(ts) if ts > until => buffer.add(version, 0),
            Some(ts) if ts > since => page.versions.push(version.to_vec()),
            _ => {}
        }
        true
    })?;
    Ok(page)
}

/// Reads the puts and deletes among the write records with the keys `versions`, until they reach `bytes_max`.
///
/// # Errors
///
/// Fails if a record is malformed or its value is missing, or the engine fails.
pub fn read_changes(
    snapshot: &RegionSnapshot,
    versions: &mut impl Iterator<Item = Vec<u8>>,
    old_values: bool,
    bytes_max: usize,
) -> Result<Vec<FeedChange>> {
    let mut writes = snapshot.iter(Cf::Write, IterOptions { prefix_seek: true, ..IterOptions::default() });
    let (mut changes, mut bytes) = (Vec::new(), 0);
    while bytes < bytes_max
        && let Some(version) = versions.next()
    {
        let (encoded, commit_ts) = split_ts(&version)?;
        // Rollback and lock records can be replaced by later ones, and a range can be deleted with its history.
        if !writes.seek(&version)? || writes.key() != version {
            continue;
        }
        let write = WriteRef::parse(writes.value())?;
        if !is_data(&write) {
            continue;
        }
        let mut change = FeedChange {
            key: codec::decode_bytes_exact(encoded)?.into(),
            value: load_value(snapshot, encoded, &write)?,
            old_value: None,
            start_ts: write.start_ts.0,
            commit_ts: commit_ts.0,
        };
        while old_values && writes.next()? && is_at_key(&writes, encoded) {
            let older = WriteRef::parse(writes.value())?;
            if is_data(&older) {
                change.old_value = load_value(snapshot, encoded, &older)?;
                break;
            }
        }
        bytes += prost::Message::encoded_len(&change);
        changes.push(change);
    }
    Ok(changes)
}

/// Returns the start timestamp in a write record if it is a put or a delete.
#[must_use]
pub fn data_start_ts(record: &[u8]) -> Option<Timestamp> {
    WriteRef::parse(record).ok().filter(is_data).map(|write| write.start_ts)
}

fn is_data(write: &WriteRef<'_>) -> bool {
    matches!(write.write_type, WriteType::Put | WriteType::Delete)
}

fn load_value(snapshot: &RegionSnapshot, encoded: &[u8], write: &WriteRef<'_>) -> Result<Option<Bytes>> {
    match (write.write_type, write.short_value) {
        (WriteType::Put, Some(value)) => Ok(Some(Bytes::copy_from_slice(value))),
        (WriteType::Put, None) => load_long_value(snapshot, encoded, write.start_ts).map(Some),
        _ => Ok(None),
    }
}
