//! The layout of a backup location, and the selection of the segments needed for a timestamp.
//!
//! ```text
//! rutile-backup.json        backup metadata
//! segments/TO-FROM-KIND     a Manifest; written last, so a segment without one is incomplete
//! data/TO/FILE              sealed blocks, each a sorted file of versions
//! incidents/COMMIT-FOUND    a transaction that the segments may lack
//! clock                     the cluster's clock history, if it has one
//! pending, notes/TO/FILE    the segment in progress, and the ranges that its files cover
//! ```

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use rutile_client::Timestamp;
use rutile_proto::export::{self, ExportedVersion};
use serde::{Deserialize, Serialize};

use super::storage::BackupStorage;
use super::{backup_error, format_utc};
use rutile_error::Result;
use rutile_executor::bulk::Priority;

/// Number of manifests read concurrently.
const READ_AHEAD: usize = 16;

/// The key prefix of a span, in hexadecimal.
pub type SpanId = String;

/// A backup segment, covering the changes between two timestamps. A full backup starts at 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment {
    pub to: u64,
    pub from: u64,
    /// Whether the segment has every version, so that any timestamp within it can be restored.
    pub is_log: bool,
}

/// The contents of a segment, by span.
pub type Manifest = BTreeMap<SpanId, SpanBackup>;

/// The data of one span in a segment.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct SpanBackup {
    /// Whether the span is complete without earlier segments.
    #[serde(rename = "is_whole")]
    pub is_full: bool,
    /// Whether the span is in use at the end of the segment.
    pub is_in_use: bool,
    /// Checksum of all of the span's pairs at the end of the segment, changed or not. Not set in log
    /// segments.
    pub sum: KvChecksum,
    pub blocks: Vec<BackupBlock>,
}

/// The count and checksum of key-value pairs, independent of their table ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvChecksum {
    pub pairs: u64,
    pub checksum: u64,
}

impl std::ops::AddAssign for KvChecksum {
    fn add_assign(&mut self, other: KvChecksum) {
        *self = KvChecksum {
            pairs: self.pairs + other.pairs,
            checksum: self.checksum.wrapping_add(other.checksum),
        };
    }
}

/// The location of one exported sorted file within a data file.
#[derive(Clone, Serialize, Deserialize)]
pub struct BackupBlock {
    pub file: String,
    pub offset: u64,
    pub len: u64,
}

impl BackupBlock {
    /// Returns the name that the block is sealed with.
    pub fn name(&self) -> String {
        format!("{} at {}", self.file, self.offset)
    }

    /// Reads the block and returns the latest version of each key at or before `at`.
    ///
    /// # Errors
    ///
    /// Fails if the block cannot be read or is corrupt.
    pub async fn read(&self, storage: &BackupStorage, at: Timestamp) -> Result<Vec<ExportedVersion>> {
        let file = storage.unseal(
            &self.name(),
            &storage.get_range(&self.file, self.offset..self.offset + self.len).await?,
        )?;
        Priority::Foreground
            .run(move || {
                let mut versions = export::read(&file).map_err(backup_error)?;
                versions.retain(|version| version.commit_ts <= at);
                versions.dedup_by(|older, newer| older.key == newer.key);
                Ok(versions)
            })
            .await
    }
}

impl Segment {
    /// Returns the path of the segment's manifest.
    pub fn name(self) -> String {
        let kind = if self.is_log {
            "log"
        } else if self.from == 0 {
            "full"
        } else {
            "incremental"
        };
        format!("segments/{}-{}-{kind}", self.to, self.from)
    }

    /// Returns the oldest timestamp that writing the segment reads.
    pub fn since(self) -> Timestamp {
        Timestamp(if self.from == 0 { self.to } else { self.from })
    }

    /// Reads the segment's manifest.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is missing, unreadable or corrupt.
    pub async fn manifest(self, storage: &BackupStorage) -> Result<Manifest> {
        storage
            .record(&self.name())
            .await?
            .ok_or_else(|| storage.error(format!("is missing {}", self.name())))
    }

    /// Lists the segments of a location, newest first.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn list(storage: &BackupStorage) -> Result<Vec<Segment>> {
        let parse = |name: &String| {
            let mut parts = name.split('-');
            Some(Segment {
                to: parts.next()?.parse().ok()?,
                from: parts.next()?.parse().ok()?,
                is_log: parts.next()? == "log",
            })
        };
        let segments: BTreeSet<Segment> = storage.list("segments").await?.iter().filter_map(parse).collect();
        Ok(segments.into_iter().rev().collect())
    }

    /// Returns the latest timestamp at or before `at` that this segment can restore.
    pub fn restorable_ts(self, at: Timestamp) -> Option<Timestamp> {
        (self.to <= at.0 || self.is_log && self.from < at.0).then_some(Timestamp(self.to.min(at.0)))
    }
}

/// Returns the layers that restore each span as of `at`: a full copy followed by its changes. Segments may
/// overlap, because applying a version twice is harmless.
///
/// # Errors
///
/// Fails if a required segment is missing or its manifest cannot be read.
pub async fn layers(
    storage: &BackupStorage,
    segments: &[Segment],
    at: Timestamp,
    spans: Vec<SpanId>,
) -> Result<BTreeMap<SpanId, Vec<SpanBackup>>> {
    // For each span, the timestamp up to which data is still missing.
    let mut missing: BTreeMap<SpanId, u64> = spans.into_iter().map(|span| (span, at.0)).collect();
    let mut span_layers: BTreeMap<SpanId, Vec<SpanBackup>> = BTreeMap::new();
    let usable: Vec<Segment> =
        segments.iter().copied().filter(|segment| segment.restorable_ts(at).is_some()).collect();
    let mut manifests = stream::iter(usable)
        .map(|segment| async move { (segment, segment.manifest(storage).await) })
        .buffered(READ_AHEAD);
    while let Some(&until) = missing.values().max() {
        let Some((segment, manifest)) = manifests.next().await.filter(|(segment, _)| segment.to >= until)
        else {
            return Err(storage
                .error(format!("is missing the segment that ends at {}", format_utc(Timestamp(until)))));
        };
        for (id, span) in manifest? {
            match missing.get_mut(&id) {
                Some(_) if span.is_full => drop(missing.remove(&id)),
                Some(until) if segment.from < *until => *until = segment.from,
                _ => continue,
            }
            span_layers.entry(id).or_default().extend(Some(span).filter(|span| !span.blocks.is_empty()));
        }
    }
    span_layers.values_mut().for_each(|layers| layers.reverse());
    Ok(span_layers)
}
