//! Finds and reads the versions that a change feed delivers.

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{CommitBuffer, RegionIterator, RegionSnapshot};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::FeedChange;
use rutile_proto::{codec, reserved};

use super::changes::is_at_key;
use super::key::{TS_LEN, split_ts};
use super::reader::load_long_value;
use super::write::{WriteRef, WriteType};
use super::{Result, STEPS_BEFORE_SEEK_MAX};

/// Number of records that one page of a scan examines, and returns.
const PAGE_STEPS_MAX: usize = 1 << 17;
const PAGE_VERSIONS_MAX: usize = 4096;
/// Number of versions from which a read assumes that they are adjacent.
const DENSE_VERSIONS_MIN: usize = 128;
/// Number of seeks in a row after which it gives up that assumption.
const DENSE_SEEKS_MAX: usize = 4;

/// One page of an incremental scan.
#[derive(Default)]
pub struct VersionPage {
    /// The keys of the write records that were found, in order.
    pub versions: Vec<Vec<u8>>,
    /// The start of the next page, if there is one.
    pub rest: Option<Vec<u8>>,
}

/// Finds the write records in `(since, until]` that `buffer` covers, from the encoded key `start` on. Later
/// records are added to `buffer`. The scan reads the current data rather than `snapshot`, so the caller must
/// check afterwards that the store still has the region.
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
    let mut page = VersionPage::default();
    let mut steps = 0;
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

/// Finds write records by their keys. It steps from record to record while they are close, as the records of
/// a large transaction are. Otherwise it uses prefix seeks, which skip files by their bloom filters and never
/// cross other keys' tombstones.
struct VersionCursor<'a> {
    snapshot: &'a RegionSnapshot,
    writes: RegionIterator,
    /// The number of seeks in a row after which `writes` is replaced by a prefix iterator. Zero if it is one.
    seeks_left: usize,
}

impl<'a> VersionCursor<'a> {
    fn new(snapshot: &'a RegionSnapshot, versions: &[Vec<u8>]) -> Result<Self> {
        // A step must not fail on lost data between two versions.
        if versions.len() >= DENSE_VERSIONS_MIN
            && !snapshot.has_gap(Cf::Write)
            && let Some(last) = versions.iter().max()
        {
            // The bound follows all versions of the last key.
            let upper = [split_ts(last)?.0, &[0xff; TS_LEN + 1][..]].concat();
            let writes = snapshot.iter(Cf::Write, IterOptions { upper, ..IterOptions::default() });
            return Ok(Self { snapshot, writes, seeks_left: DENSE_SEEKS_MAX });
        }
        Ok(Self::sparse(snapshot))
    }

    fn sparse(snapshot: &'a RegionSnapshot) -> Self {
        let writes = snapshot.iter(Cf::Write, IterOptions { prefix_seek: true, ..IterOptions::default() });
        Self { snapshot, writes, seeks_left: 0 }
    }

    /// Moves to the record with the key `version`, and returns whether it exists.
    fn find(&mut self, version: &[u8]) -> Result<bool> {
        if self.seeks_left > 0 {
            let mut steps = 0;
            while steps < STEPS_BEFORE_SEEK_MAX && self.writes.valid() && self.writes.key() < version {
                self.writes.next()?;
                steps += 1;
            }
            if self.writes.key() == version {
                // The old value of one version is often the next version, however far apart the keys are.
                if steps > 0 {
                    self.seeks_left = DENSE_SEEKS_MAX;
                }
                return Ok(true);
            }
            self.seeks_left -= 1;
            if self.seeks_left == 0 {
                *self = Self::sparse(self.snapshot);
            }
        }
        Ok(self.writes.seek(version)? && self.writes.key() == version)
    }
}

/// The changes that a subscriber wants, and their parts. See `EventFeedRequest`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChangeSelection {
    pub old_values: bool,
    pub only_start_ts: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub omit_row_values: bool,
}

/// Reads the selected puts and deletes among the write records with the keys `versions`, until they reach
/// `bytes_max`.
///
/// # Errors
///
/// Fails if a record is malformed or its value is missing, or the engine fails.
pub fn read_changes(
    snapshot: &RegionSnapshot,
    versions: &mut std::vec::IntoIter<Vec<u8>>,
    selection: ChangeSelection,
    bytes_max: usize,
) -> Result<Vec<FeedChange>> {
    let mut cursor = VersionCursor::new(snapshot, versions.as_slice())?;
    let mut changes = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_max
        && let Some(version) = versions.next()
    {
        let (encoded, commit_ts) = split_ts(&version)?;
        // Rollback and lock records can be replaced by later ones, and a range can be deleted with its
        // history.
        if selection.until.is_some_and(|until| commit_ts > until) || !cursor.find(&version)? {
            continue;
        }
        let writes = &mut cursor.writes;
        let write = WriteRef::parse(writes.value())?;
        if !is_data(&write) || selection.only_start_ts.is_some_and(|only| only != write.start_ts) {
            continue;
        }
        let mut change = FeedChange {
            key: codec::decode_bytes_exact(encoded)?.into(),
            value: load_value(snapshot, encoded, &write)?,
            old_value: None,
            start_ts: write.start_ts.0,
            commit_ts: commit_ts.0,
        };
        while selection.old_values && writes.next()? && is_at_key(writes, encoded) {
            let older = WriteRef::parse(writes.value())?;
            if is_data(&older) {
                change.old_value = load_value(snapshot, encoded, &older)?;
                break;
            }
        }
        bytes += prost::Message::encoded_len(&change);
        if selection.omit_row_values && change.key.starts_with(reserved::TABLES) {
            if selection.old_values && change.value == change.old_value {
                continue;
            }
            change.value = change.value.map(|_| Bytes::new());
            change.old_value = change.old_value.map(|_| Bytes::new());
        }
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rutile_kv_engine::Engine;
    use rutile_kv_engine::config::EngineConfig;
    use rutile_proto::key::data_key;

    use super::*;
    use crate::mvcc::key::append_ts;
    use crate::mvcc::write::Write;

    const ROWS: u64 = 2000;

    fn version(row: u64, ts: u64) -> Vec<u8> {
        append_ts(&codec::encoded_bytes(&row.to_be_bytes()), Timestamp(ts))
    }

    #[test]
    fn adjacent_versions_are_stepped_to_with_the_results_of_seeks() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let mut batch = engine.batch();
        for (row, ts) in (0..ROWS).flat_map(|row| [(row, 10), (row, 20), (row, 30)]) {
            let write = match (ts, row % 3) {
                (20, 0) => Write::new(WriteType::Lock, Timestamp(ts - 1), None),
                (20, 1) => Write::new(WriteType::Delete, Timestamp(ts - 1), None),
                _ => Write::new(WriteType::Put, Timestamp(ts - 1), Some(format!("{row}@{ts}").into())),
            };
            batch.put(Cf::Write, &data_key(&version(row, ts)), &write.to_bytes());
        }
        engine.write(batch).unwrap();
        let snapshot = RegionSnapshot::new(Arc::new(engine.snapshot()), Arc::default(), 0);
        let all = ChangeSelection { old_values: true, ..ChangeSelection::default() };
        let select = |versions: Vec<Vec<u8>>, selection: ChangeSelection| {
            read_changes(&snapshot, &mut versions.into_iter(), selection, usize::MAX).unwrap()
        };
        let read = |versions: Vec<Vec<u8>>| select(versions, all);

        let commits = |selection: ChangeSelection| -> Vec<u64> {
            let changes = select([30, 20, 10].map(|ts| version(2, ts)).to_vec(), selection);
            changes.iter().map(|change| change.commit_ts).collect()
        };
        assert_eq!(commits(ChangeSelection { only_start_ts: Some(Timestamp(19)), ..all }), [20]);
        assert_eq!(commits(ChangeSelection { until: Some(Timestamp(20)), ..all }), [20, 10]);

        for (stride, is_dense) in [(1, true), (10, false)] {
            let rows = || (0..ROWS).step_by(stride);
            let newest: Vec<_> = rows().map(|row| version(row, 30)).collect();
            let mut cursor = VersionCursor::new(&snapshot, &newest).unwrap();
            assert!(newest.iter().all(|version| cursor.find(version).unwrap()));
            assert_eq!(cursor.seeks_left > 0, is_dense);

            // No record has the timestamp 25.
            let several = rows().flat_map(|row| [30, 25, 20].map(|ts| version(row, ts))).collect();
            for versions in [newest, several] {
                let singly: Vec<_> =
                    versions.iter().flat_map(|version| read(vec![version.clone()])).collect();
                assert_eq!(read(versions), singly);
            }
        }
    }
}
