//! What a place holds, and which of it makes up a moment.
//!
//! ```text
//! rutile-backup.json        the label
//! segments/TO-FROM-KIND     a Manifest, written last: what has none does not count
//! data/TO/FILE              sealed blocks, each a sorted file of a store
//! pending, notes/TO/FILE    the segment that is being made, and what its files cover
//! ```

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use rutile_client::Timestamp;
use rutile_proto::export::{self, Version};
use serde::{Deserialize, Serialize};

use super::storage::Storage;
use super::{failed, utc};
use rutile_error::Result;
use rutile_executor::bulk::Pace;

/// Manifests that are read at a time.
const READ_AHEAD: usize = 16;

/// What the keys of a span begin with, in hexadecimal.
pub type SpanId = String;

/// From one timestamp to another; a full backup is from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment {
    pub to: u64,
    pub from: u64,
    /// It has every version, so every moment in between.
    pub is_log: bool,
}

pub type Manifest = BTreeMap<SpanId, Span>;

/// What a segment has of a span.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Span {
    /// It needs no earlier segment.
    pub is_whole: bool,
    /// At the segment's end.
    pub is_in_use: bool,
    /// Of all its pairs then, changed or not; not in a log.
    pub sum: Sum,
    pub blocks: Vec<Block>,
}

/// Of pairs, whatever their table's id is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    pub pairs: u64,
    pub checksum: u64,
}

impl std::ops::AddAssign for Sum {
    fn add_assign(&mut self, other: Sum) {
        *self = Sum { pairs: self.pairs + other.pairs, checksum: self.checksum.wrapping_add(other.checksum) };
    }
}

/// Where a sorted file is.
#[derive(Clone, Serialize, Deserialize)]
pub struct Block {
    pub file: String,
    pub offset: u64,
    pub len: u64,
}

impl Block {
    /// What it is sealed with.
    pub fn name(&self) -> String {
        format!("{} at {}", self.file, self.offset)
    }

    /// Of each key the last version at or before `at`.
    pub async fn read(&self, storage: &Storage, at: Timestamp) -> Result<Vec<Version>> {
        let file = storage.unseal(
            &self.name(),
            &storage.get_range(&self.file, self.offset..self.offset + self.len).await?,
        )?;
        Pace::Straight
            .run(move || {
                let mut versions = export::read(&file).map_err(failed)?;
                versions.retain(|version| version.commit_ts <= at);
                versions.dedup_by(|older, newer| older.key == newer.key);
                Ok(versions)
            })
            .await
    }
}

impl Segment {
    /// Of its manifest.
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

    /// The oldest timestamp that it reads.
    pub fn since(self) -> Timestamp {
        Timestamp(if self.from == 0 { self.to } else { self.from })
    }

    pub async fn manifest(self, storage: &Storage) -> Result<Manifest> {
        storage.record(&self.name()).await?.ok_or_else(|| storage.failed(format!("has lost {}", self.name())))
    }

    /// All of a place, the newest first.
    pub async fn list(storage: &Storage) -> Result<Vec<Segment>> {
        let parse = |name: &String| {
            let mut parts = name.split('-');
            Some(Segment {
                to: parts.next()?.parse().ok()?,
                from: parts.next()?.parse().ok()?,
                is_log: parts.next()? == "log",
            })
        };
        let all: BTreeSet<Segment> = storage.list("segments").await?.iter().filter_map(parse).collect();
        Ok(all.into_iter().rev().collect())
    }

    /// The last moment at or before `at` that it leads to.
    pub fn moment(self, at: Timestamp) -> Option<Timestamp> {
        (self.to <= at.0 || self.is_log && self.from < at.0).then_some(Timestamp(self.to.min(at.0)))
    }
}

/// For each span what makes it as it was at `at`: a whole one, then its changes. Segments may overlap: a version does no harm twice.
pub async fn layers(
    storage: &Storage,
    segments: &[Segment],
    at: Timestamp,
    spans: Vec<SpanId>,
) -> Result<BTreeMap<SpanId, Vec<Span>>> {
    // Up to where each is still missing.
    let mut missing: BTreeMap<SpanId, u64> = spans.into_iter().map(|span| (span, at.0)).collect();
    let mut found: BTreeMap<SpanId, Vec<Span>> = BTreeMap::new();
    let usable: Vec<Segment> =
        segments.iter().copied().filter(|segment| segment.moment(at).is_some()).collect();
    let mut manifests = stream::iter(usable)
        .map(|segment| async move { (segment, segment.manifest(storage).await) })
        .buffered(READ_AHEAD);
    while let Some(&until) = missing.values().max() {
        let Some((segment, manifest)) = manifests.next().await.filter(|(segment, _)| segment.to >= until)
        else {
            return Err(
                storage.failed(format!("has lost the segment that leads to {}", utc(Timestamp(until))))
            );
        };
        for (id, span) in manifest? {
            match missing.get_mut(&id) {
                Some(_) if span.is_whole => drop(missing.remove(&id)),
                Some(until) if segment.from < *until => *until = segment.from,
                _ => continue,
            }
            found.entry(id).or_default().extend(Some(span).filter(|span| !span.blocks.is_empty()));
        }
    }
    found.values_mut().for_each(|layers| layers.reverse());
    Ok(found)
}
