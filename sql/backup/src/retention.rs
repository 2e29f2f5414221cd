//! Deletes the backups that are older than a retention period, and the files of backups that never finished.
//!
//! - A location is cut at a full backup that no other segment crosses. Nothing after it depends on anything
//!   before it.
//! - Manifests are deleted newest first, and before any data. Whenever the deletion stops, every segment that
//!   is still listed can therefore be restored. The data that is left has no manifest, and goes with the next
//!   orphans.
//! - A backup in progress keeps what it builds on, by its service safe point or its task.
//! - A restore, which may run in another cluster, keeps everything, by an object in `readers/`.
//! - Only names of the forms that a backup writes are deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rutile_client::Client;
use rutile_error::Result;
use rutile_proto::ids::Timestamp;
use tokio::sync::oneshot;

use super::ServiceSafePoint;
use super::segment::Segment;
use super::storage::BackupStorage;
use super::task::BackupTask;
use crate::storage::{LOG_NOTES, NOTES, PENDING};

const READERS: &str = "readers";
const READER_RENEWAL: Duration = Duration::from_secs(60);
const READER_TTL_S: i64 = 600;
/// Number of directories that are deleted concurrently.
const CONCURRENCY: usize = 8;

/// Divides the segments, which are in the order of [`Segment::list`], into the segments that are needed to
/// restore any time from `horizon` on, and the rest in the order of their deletion. The newest state is
/// always kept.
fn split_expired(segments: &[Segment], horizon: Timestamp) -> (&[Segment], &[Segment]) {
    let mut needed_from = u64::MAX;
    for (index, segment) in segments.iter().enumerate() {
        if segment.from != 0 {
            needed_from = needed_from.min(segment.from);
        } else if segment.to <= horizon.0.min(needed_from) {
            return segments.split_at(index + 1);
        }
    }
    (segments, &[])
}

/// Applies a retention period to a location. Returns the earliest time that it can still restore, or `None`
/// if a restore has put off the deletion.
///
/// # Errors
///
/// Fails if the storage or the cluster is unavailable, or the oldest backup that would remain is damaged.
pub(super) async fn expire(
    client: &Client,
    storage: &BackupStorage,
    retention_s: u64,
) -> Result<Option<Timestamp>> {
    // The order matters. The writer of a listed directory has failed, is still in progress in the second
    // step, or has a manifest in the third.
    let mut directories: Vec<(&'static str, u64)> = Vec::new();
    for parent in ["data", NOTES, LOG_NOTES] {
        for name in storage.directories(parent).await? {
            directories.extend(name.parse::<u64>().ok().map(|to| (parent, to)));
        }
    }
    let now = client.timestamp().await?;
    let in_use = oldest_in_use(client, &storage.location).await?.min(now);
    let segments = Segment::list(storage).await?;

    let start = Timestamp::compose(now.physical_ms().saturating_sub(retention_s * 1000), 0);
    let (kept, expired) = split_expired(&segments, start.min(in_use));
    let Some(&base) = kept.last() else { return Ok(None) };
    if !expired.is_empty() {
        if has_readers(storage).await? {
            return Ok(None);
        }
        check_complete(storage, base).await?;
    }
    for segment in expired {
        storage.delete(&segment.name()).await?;
    }
    let ends: BTreeSet<u64> = kept.iter().map(|segment| segment.to).collect();
    directories.retain(|(parent, to)| *to < in_use.0 && !(*parent == "data" && ends.contains(to)));
    // A restore may have listed the segments since the last check.
    if !directories.is_empty() && has_readers(storage).await? {
        return Ok(None);
    }
    let names: Vec<String> = directories.iter().map(|(parent, to)| format!("{parent}/{to}")).collect();
    let deletions = stream::iter(names).map(|directory| delete_files(storage, directory));
    deletions.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    Ok(Some(Timestamp(base.to)))
}

/// Applies the retention period of a single backup.
///
/// # Errors
///
/// As [`expire`]. Also fails if the location has a task, because only its own period may limit what it can
/// restore.
pub(super) async fn expire_once(client: &Client, storage: &BackupStorage, retention_s: u64) -> Result<()> {
    if BackupTask::read(client, &storage.location).await?.is_some() {
        return Err(storage.error("has a schedule or a continuous backup, so RETENTION is ignored"));
    }
    expire(client, storage, retention_s).await.map(drop)
}

/// Returns the oldest timestamp that a backup to the location builds on, if it is running or can be resumed.
async fn oldest_in_use(client: &Client, location: &str) -> Result<Timestamp> {
    let statement = ServiceSafePoint::new(client, PENDING, location).name;
    let holds = client.pd().gc_status().await?.holds;
    let task = BackupTask::read(client, location).await?;
    let held = holds.iter().filter(|hold| hold.service == statement).map(|hold| hold.ts);
    Ok(held.chain(task.as_ref().map(BackupTask::oldest_in_use)).min().unwrap_or(Timestamp::MAX))
}

/// Checks that a full backup has all its files, before it replaces the older backups.
async fn check_complete(storage: &BackupStorage, full: Segment) -> Result<()> {
    match full.missing_file(storage, &full.manifest(storage).await?).await? {
        Some(file) => Err(storage.error(format!("is missing {file}, so older backups are kept"))),
        None => Ok(()),
    }
}

fn is_file_id(name: &str) -> bool {
    u64::from_str_radix(name, 16).is_ok_and(|id| format!("{id:016x}") == name)
}

async fn delete_files(storage: &BackupStorage, directory: String) -> Result<()> {
    for name in storage.list(&directory).await? {
        if is_file_id(&name) {
            storage.delete(&format!("{directory}/{name}")).await?;
        }
    }
    storage.remove_directory(&directory).await
}

/// Returns whether a restore is reading the location, and deletes the objects of the restores that have died.
async fn has_readers(storage: &BackupStorage) -> Result<bool> {
    if storage.list(READERS).await?.is_empty() {
        return Ok(false);
    }
    // Ages are measured with the storage's own clock.
    let probe = format!("{:016x}", rand::random::<u64>());
    storage.put(&format!("{READERS}/{probe}"), Bytes::new()).await?;
    let mut objects = storage.list_with_times(READERS).await?;
    objects.retain(|(name, _)| is_file_id(name));
    let now_s = objects.iter().map(|(_, modified_s)| *modified_s).max().unwrap_or_default();
    let mut is_read = false;
    for (name, modified_s) in objects {
        if name == probe || modified_s + READER_TTL_S < now_s {
            storage.delete(&format!("{READERS}/{name}")).await?
        } else {
            is_read = true;
        }
    }
    Ok(is_read)
}

/// Keeps retention from deleting anything in a location, until it is dropped.
pub(super) struct ReaderGuard {
    _alive: oneshot::Sender<()>,
}

impl ReaderGuard {
    /// Registers a reader. This has no effect on a read-only location.
    pub(super) async fn register(storage: &BackupStorage) -> ReaderGuard {
        let storage = storage.without_retries();
        let name = format!("{READERS}/{:016x}", rand::random::<u64>());
        if let Err(error) = storage.put(&name, Bytes::new()).await {
            tracing::info!(%error, "cannot protect a backup from its retention period during a restore");
        }
        let (alive, mut dropped) = oneshot::channel::<()>();
        tokio::spawn(async move {
            while tokio::time::timeout(READER_RENEWAL, &mut dropped).await.is_err() {
                let _ = storage.put(&name, Bytes::new()).await;
            }
            storage.discard(&name).await;
        });
        ReaderGuard { _alive: alive }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds a location in which each segment is a full backup or builds on a recent segment, so that chains
    /// may overlap.
    fn location(steps: &[(u8, u64, usize)]) -> Vec<Segment> {
        let mut segments = vec![Segment { from: 0, to: 1, is_log: false }];
        for &(kind, length, back) in steps {
            let newest = segments[segments.len() - 1].to;
            let from = segments[segments.len().saturating_sub(1 + back / 4)].to;
            segments.push(match kind {
                0 => Segment { from: 0, to: newest, is_log: false },
                1 => Segment { from: 0, to: newest + length, is_log: false },
                _ => Segment { from, to: newest + length, is_log: kind > 2 },
            });
        }
        Segment::sorted(segments)
    }

    /// The model: a segment can be restored if it is full, or one that ends at its start can.
    fn is_restorable(segments: &[Segment], segment: Segment) -> bool {
        segment.from == 0
            || segments.iter().any(|earlier| earlier.to == segment.from && is_restorable(segments, *earlier))
    }

    fn restored(segments: &[Segment], at: u64) -> Option<Timestamp> {
        segments.iter().filter_map(|segment| segment.restorable_ts(Timestamp(at))).max()
    }

    proptest! {
        #[test]
        fn kept_times_stay_restorable_wherever_the_deletion_stops(
            steps in prop::collection::vec((0..6u8, 1..4u64, 0..9usize), 0..20),
            horizon in 0..70u64,
        ) {
            let segments = location(&steps);
            let (kept, expired) = split_expired(&segments, Timestamp(horizon));
            for deleted in 0..=expired.len() {
                let left = [kept, &expired[deleted..]].concat();
                prop_assert!(left.iter().all(|segment| is_restorable(&left, *segment)));
                for at in horizon..80 {
                    prop_assert_eq!(restored(&left, at), restored(&segments, at));
                }
            }
            // No longer part could have been deleted.
            for len in 1..kept.len() {
                let fewer = &kept[..len];
                let is_enough = fewer.iter().all(|segment| is_restorable(fewer, *segment))
                    && fewer[len - 1].to <= horizon;
                prop_assert!(!is_enough, "{:?}", fewer);
            }
        }
    }
}
