//! The layout of a backup location, and the selection of the segments needed for a timestamp.
//!
//! ```text
//! rutile-backup.json        backup metadata
//! segments/TO-FROM-KIND     a Manifest; written last, so a segment without one is incomplete
//! data/TO/FILE              sealed blocks, each a sorted file of versions
//! incidents/COMMIT-FOUND    a transaction that the segments may lack
//! clock                     the cluster's clock history, if it has one
//! pending, notes/TO/FILE    the segment in progress, and the ranges that its files cover
//! log-notes/TO/FILE         the same for a log segment, which may end at the same time as a full backup
//! readers/ID                a running restore; see `retention`
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use rutile_proto::export::{self, ExportedVersion};
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::storage::BackupStorage;
use super::{backup_error, format_utc};
use rutile_error::Result;
use rutile_executor::bulk::Priority;

/// The span ID of the catalog.
pub const CATALOG: &str = "6d";

/// Number of manifests read concurrently.
pub const READ_AHEAD: usize = 16;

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
    /// Set in the catalog's span if the manifest may leave out spans that were in use at the start of the
    /// segment and have no version in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omits_unchanged: bool,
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
    /// Returns the word for the segment's kind.
    pub fn kind(self) -> &'static str {
        if self.is_log {
            "log"
        } else if self.from == 0 {
            "full"
        } else {
            "incremental"
        }
    }

    /// Returns the path of the segment's manifest.
    pub fn name(self) -> String {
        format!("segments/{}-{}-{}", self.to, self.from, self.kind())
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

    /// Returns a data file that the segment's manifest names and the location lacks.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn missing_file(self, storage: &BackupStorage, manifest: &Manifest) -> Result<Option<String>> {
        let mut missing: BTreeSet<&String> =
            manifest.values().flat_map(|span| &span.blocks).map(|block| &block.file).collect();
        if !missing.is_empty() {
            let directory = format!("data/{}", self.to);
            for name in storage.list(&directory).await? {
                missing.remove(&format!("{directory}/{name}"));
            }
        }
        Ok(missing.pop_first().cloned())
    }

    /// Lists the segments of a location, newest first. A full backup precedes the other segments with the
    /// same end, so a restore does not read the other segments.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be listed.
    pub async fn list(storage: &BackupStorage) -> Result<Vec<Segment>> {
        let parse = |name: &String| {
            let mut parts = name.split('-');
            let segment = Segment {
                to: parts.next()?.parse().ok()?,
                from: parts.next()?.parse().ok()?,
                is_log: parts.next()? == "log",
            };
            (segment.name().strip_prefix("segments/") == Some(name.as_str())).then_some(segment)
        };
        Ok(Segment::sorted(storage.list("segments").await?.iter().filter_map(parse).collect()))
    }

    /// Returns the segments in the order of [`Segment::list`].
    pub fn sorted(mut segments: Vec<Segment>) -> Vec<Segment> {
        segments.sort_unstable_by_key(|segment| Reverse((segment.to, segment.from == 0, *segment)));
        segments.dedup();
        segments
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
    let mut search = LayerSearch::new(spans, at);
    let usable: Vec<Segment> =
        segments.iter().copied().filter(|segment| segment.restorable_ts(at).is_some()).collect();
    let mut manifests = stream::iter(usable)
        .map(|segment| async move { (segment, segment.manifest(storage).await) })
        .buffered(READ_AHEAD);
    while let Some(until) = search.missing_until() {
        let Some((segment, manifest)) = manifests.next().await.filter(|(segment, _)| segment.to >= until)
        else {
            return Err(storage
                .error(format!("is missing the segment that ends at {}", format_utc(Timestamp(until)))));
        };
        search.add(segment, manifest?);
    }
    search.layers.values_mut().for_each(|layers| layers.reverse());
    Ok(search.layers)
}

/// Collects the layers of spans from the manifests, newest first. A manifest takes time only for the spans
/// that it lists.
struct LayerSearch {
    /// For each incomplete span, the timestamp up to which data is still missing, unless `ceiling` is lower.
    missing: BTreeMap<SpanId, u64>,
    /// The number of occurrences of each timestamp in `missing`.
    counts: BTreeMap<u64, usize>,
    /// No span lacks data after this timestamp.
    ceiling: u64,
    layers: BTreeMap<SpanId, Vec<SpanBackup>>,
}

impl LayerSearch {
    /// Starts a search for spans that are in use at `at`.
    fn new(spans: Vec<SpanId>, at: Timestamp) -> LayerSearch {
        let missing: BTreeMap<SpanId, u64> = spans.into_iter().map(|span| (span, at.0)).collect();
        let counts = BTreeMap::from([(at.0, missing.len())]);
        LayerSearch { missing, counts, ceiling: at.0, layers: BTreeMap::new() }
    }

    /// Returns the timestamp that the next segment must reach, or `None` if all spans are complete.
    fn missing_until(&self) -> Option<u64> {
        let (until, _) = self.counts.last_key_value().filter(|_| !self.missing.is_empty())?;
        Some(self.ceiling.min(*until))
    }

    /// Adds a segment that reaches [`LayerSearch::missing_until`].
    fn add(&mut self, segment: Segment, manifest: Manifest) {
        let omits_unchanged = manifest.get(CATALOG).is_some_and(|span| span.omits_unchanged);
        for (id, span) in manifest {
            let Some(&until) = self.missing.get(&id) else { continue };
            if span.is_full {
                self.missing.remove(&id);
            } else if segment.from < until.min(self.ceiling) {
                self.missing.insert(id.clone(), segment.from);
                *self.counts.entry(segment.from).or_default() += 1;
            } else {
                continue;
            }
            if let Some(count) = self.counts.remove(&until).filter(|count| *count > 1) {
                self.counts.insert(until, count - 1);
            }
            self.layers.entry(id).or_default().extend(Some(span).filter(|span| !span.blocks.is_empty()));
        }
        if omits_unchanged {
            self.ceiling = self.ceiling.min(segment.from);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a log segment in which each span has one block. A span whose name is in upper case is full.
    fn segment(from: u64, to: u64, omits_unchanged: bool, spans: &[&str]) -> (Segment, Manifest) {
        let mut manifest = Manifest::new();
        manifest.insert(CATALOG.to_owned(), SpanBackup { omits_unchanged, ..SpanBackup::default() });
        for name in spans {
            let blocks = vec![BackupBlock { file: String::new(), offset: to, len: 1 }];
            let is_full = *name != name.to_lowercase();
            manifest.insert(name.to_lowercase(), SpanBackup { is_full, blocks, ..SpanBackup::default() });
        }
        (Segment { to, from, is_log: true }, manifest)
    }

    /// Returns the ends of the segments that spans `a` and `b` need at 50, or the end of the missing one.
    fn search(segments: Vec<(Segment, Manifest)>) -> std::result::Result<[Vec<u64>; 2], u64> {
        let mut search = LayerSearch::new(vec!["a".into(), "b".into()], Timestamp(50));
        let mut segments = segments.into_iter();
        while let Some(until) = search.missing_until() {
            let (segment, manifest) =
                segments.next().filter(|(segment, _)| segment.to >= until).ok_or(until)?;
            search.add(segment, manifest);
        }
        let ends = |span: &str| -> Vec<u64> {
            search.layers[span].iter().map(|layer| layer.blocks[0].offset).collect()
        };
        Ok([ends("a"), ends("b")])
    }

    #[test]
    fn only_marked_manifests_may_omit_spans() {
        let full = || segment(0, 10, false, &["A", "B"]);
        let chain = vec![
            segment(40, 50, true, &["a"]),
            segment(30, 40, true, &[]),
            segment(20, 30, false, &["a", "b"]),
            segment(10, 20, true, &["B"]),
            full(),
        ];
        assert_eq!(search(chain), Ok([vec![50, 30, 10], vec![30, 20]]));
        assert_eq!(search(vec![segment(10, 50, false, &["a"]), full()]), Err(50));
        assert_eq!(search(vec![segment(20, 50, true, &["a"]), full()]), Err(20));

        let overlapping = vec![
            segment(20, 50, true, &[]),
            segment(30, 40, true, &["a"]),
            segment(10, 30, true, &["b"]),
            full(),
        ];
        assert_eq!(search(overlapping), Ok([vec![10], vec![30, 10]]));
    }
}
