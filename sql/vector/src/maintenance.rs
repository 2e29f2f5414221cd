//! Maintenance of a vector index. A *visit* to a partition has three steps:
//!
//! 1. Move each entry that is nearer to another centroid.
//! 2. Delete the markers that the partition had when the visit began.
//! 3. If too many entries remain, split it: add centroids to the directory. The next visit moves the entries.
//!
//! Every transaction preserves the invariants of the index, so a visit may stop anywhere, and any number of
//! servers may visit a partition at once. No transaction waits for a lock, so none is part of a deadlock.

use std::sync::Arc;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rutile_client::{AbsentKey, Client, KvPair, LockOptions, LockWait, ReadView, ScanOptions};
use rutile_client::{Transaction, TxnMode, TxnOptions};
use rutile_error::{Error, Result};

use super::directory::{Directory, PartitionId};
use super::k_means;
use super::keys::{Keys, decode_entry};
use super::shared::{Changes, Layout, VISIT_CHANGES, VectorIndex};

/// Maximum number of entries that one transaction moves.
const MOVES_PER_TRANSACTION: usize = 512;
/// Maximum total number of elements in the vectors from which centroids are computed.
const SAMPLE_ELEMENTS_MAX: usize = 8 << 20;
const SAMPLE_POINTS_MAX: usize = 32_768;
/// Minimum number of sampled points for each new centroid.
const POINTS_PER_CENTROID_MIN: usize = 16;
/// The size of new partitions, in percent of the maximum.
const FILL_PERCENT: usize = 62;
/// A partition is marked if it is split into more parts than this, because its new centroid is then far from
/// many of the entries that have yet to leave it.
const UNMARKED_PARTS_MAX: usize = 3;
/// Number of partitions around a split partition that may have entries for the new centroids.
const DISTURBED_NEIGHBORS: usize = 8;
/// The number of changes that a split counts for in each of these neighboring partitions.
const DISTURBANCE_CHANGES: usize = 8;

/// An entry, as a visit has read it, and the partition in which it belongs.
struct Move {
    handle: Bytes,
    value: Bytes,
    to: PartitionId,
}

/// Visits a partition, and adds the partitions that need a visit as a result to `changes`. Returns false if
/// another visit would be futile for now, because entries are locked or indistinguishable.
pub(super) async fn visit(
    index: &VectorIndex,
    partition: PartitionId,
    client: &Client,
    changes: &mut Changes,
) -> Result<bool> {
    let view = ReadView::from(client.snapshot(client.timestamp().await?));
    let Layout { directory, markers } = index.layout(&view).await?;
    let visit = Visit { keys: &index.keys, partition, directory, client };
    let mut staying = Sample::new();
    let mut has_moved_all = true;
    let mut pages = view
        .scan(index.keys.entries(partition), ScanOptions::default())
        .with_first_page(MOVES_PER_TRANSACTION);
    while let Some(page) = pages.next_page().await? {
        for pairs in page.chunks(MOVES_PER_TRANSACTION) {
            let moves = visit.find_moves(pairs, &mut staying).await?;
            has_moved_all &= moves.is_empty() || visit.apply(moves, changes).await?;
        }
    }
    let markers: Vec<Bytes> =
        markers.into_iter().filter(|(marked, _)| *marked == partition).map(|(_, key)| key).collect();
    if !has_moved_all {
        changes.insert(partition, VISIT_CHANGES);
    } else if !markers.is_empty() {
        let txn = begin(client, TxnMode::Optimistic).await?;
        markers.into_iter().try_for_each(|key| txn.delete(key))?;
        txn.commit().await?;
    }
    let has_room = staying.offered <= visit.directory.entries_max() || visit.split(staying, changes).await?;
    Ok(has_room && has_moved_all)
}

struct Visit<'a> {
    keys: &'a Keys,
    partition: PartitionId,
    directory: Arc<Directory>,
    client: &'a Client,
}

impl Visit<'_> {
    /// Returns the entries among `pairs` that belong elsewhere, and offers the others to `staying`.
    async fn find_moves(&self, pairs: &[KvPair], staying: &mut Sample) -> Result<Vec<Move>> {
        let mut entries = Vec::new();
        let mut points = Vec::new();
        for pair in pairs {
            if let Some(entry) = decode_entry(pair)? {
                entries.push((pair.key.slice_ref(entry.handle), pair.value.clone()));
                points.push(entry.code.decode());
            }
        }
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let directory = Arc::clone(&self.directory);
        let partition = self.partition;
        let (targets, points) = compute(move || (directory.reassign(partition, &points), points)).await?;
        let mut moves = Vec::new();
        for (((handle, value), to), point) in entries.into_iter().zip(targets).zip(points) {
            if to == partition { staying.offer(point) } else { moves.push(Move { handle, value, to }) }
        }
        Ok(moves)
    }

    /// Moves the entries that are unchanged since they were read. Returns false if some were locked.
    async fn apply(&self, moves: Vec<Move>, changes: &mut Changes) -> Result<bool> {
        let txn = begin(self.client, TxnMode::Pessimistic).await?;
        let mut keys: Vec<Bytes> = moves.iter().map(|entry| self.keys.locator(&entry.handle)).collect();
        if self.partition != PartitionId::UNASSIGNED {
            keys.extend(moves.iter().map(|entry| self.keys.entry(self.partition, &entry.handle)));
        }
        let options = LockOptions {
            wait: LockWait::SkipLocked,
            absent: AbsentKey::Ignore,
            return_values: true,
            ..LockOptions::default()
        };
        let locked = txn.locker().lock_keys(keys, options).await?;
        // An unassigned entry is its own locator, and then the two slices are the same.
        let locators = &locked[..moves.len()];
        let entries = &locked[locked.len() - moves.len()..];
        for ((Move { handle, value, to }, locator), entry) in moves.into_iter().zip(locators).zip(entries) {
            if !locator.skipped && !entry.skipped && locator.exists && entry.value.as_ref() == Some(&value) {
                self.keys.unlink(&txn, &handle, locator.value.as_deref())?;
                self.keys.put(&txn, to, &handle, value).await?;
                *changes.entry(to).or_default() += 1;
            }
        }
        txn.locker().lock_writes(LockWait::NoWait).await?;
        txn.commit().await?;
        Ok(!locked.iter().any(|key| key.skipped))
    }

    /// Replaces the partition's centroid by several. Returns false if its entries are all the same.
    async fn split(&self, entries: Sample, changes: &mut Changes) -> Result<bool> {
        let Visit { keys, partition, directory, client } = self;
        let parts = entries.offered * 100 / (directory.entries_max() * FILL_PERCENT);
        let parts = parts.min(entries.points.len() / POINTS_PER_CENTROID_MIN).max(2);
        let centroids = compute(move || k_means::centroids(&entries.points, parts)).await?;
        if centroids.len() < 2 {
            return Ok(false);
        }
        let txn = begin(client, TxnMode::Optimistic).await?;
        let old_centroid = directory.centroid(*partition);
        let ids = old_centroid
            .map(|_| *partition)
            .into_iter()
            .chain((directory.partitions() + 1..).map(PartitionId));
        for ((id, centroid), position) in ids.zip(&centroids).zip(directory.records()..) {
            keys.append(&txn, position, id, centroid)?;
        }
        if old_centroid.is_none() || centroids.len() > UNMARKED_PARTS_MAX {
            keys.mark(&txn, *partition).await?;
        }
        txn.commit().await?;
        let neighbors = old_centroid.map(|centroid| directory.ranked(centroid)).unwrap_or_default();
        for (_, neighbor) in neighbors.into_iter().take(1 + DISTURBED_NEIGHBORS) {
            *changes.entry(neighbor).or_default() += DISTURBANCE_CHANGES;
        }
        *changes.entry(*partition).or_default() += entries.offered;
        Ok(true)
    }
}

/// Begins a transaction whose commit does not wait for locks.
async fn begin(client: &Client, mode: TxnMode) -> Result<Transaction> {
    Ok(client.begin(TxnOptions { mode, lock_wait_ms: Some(0), ..TxnOptions::default() }).await?)
}

/// Runs CPU-bound work outside the runtime's workers.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::internal(format!("clustering failed: {error}")))
}

/// A uniform sample of bounded size (reservoir sampling).
struct Sample {
    points: Vec<Vec<f32>>,
    offered: usize,
    rng: rand::rngs::StdRng,
}

impl Sample {
    fn new() -> Sample {
        Sample { points: Vec::new(), offered: 0, rng: rand::rngs::StdRng::seed_from_u64(0) }
    }

    fn offer(&mut self, point: Vec<f32>) {
        self.offered += 1;
        if self.points.len() < SAMPLE_POINTS_MAX && self.points.len() * point.len() < SAMPLE_ELEMENTS_MAX {
            self.points.push(point);
        } else if let Some(slot) = self.points.get_mut(self.rng.random_range(0..self.offered)) {
            *slot = point;
        }
    }
}
