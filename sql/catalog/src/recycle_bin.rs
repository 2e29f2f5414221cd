//! The recycle bin: dropped and truncated tables, partitions and databases that FLASHBACK can bring back.
//!
//! The data of an entry stays where it was. It needs no old versions, so the bin does not hold back the GC
//! safe point. It has no deletion record either: the transaction that removes an entry either publishes the
//! data again, or hands it to [`crate::gc`]. Both delete the entry's key, so at most one of them commits.

use std::time::Duration;

use futures::future::BoxFuture;
use rutile_client::{Client, Snapshot, TxnOptions};
use rutile_proto::ids::Timestamp;

use crate::estimate::{self, Detail};
use crate::meta::recycle_bin::{BinEntry, BinObject, entries, objects};
use crate::meta::{self, Deletion, DroppedTable, Meta};
use rutile_error::Result;
use rutile_schema::model::{HandleKind, TableId, TableInfo};
use rutile_schema::table::row;

/// Maximum number of retries of a transaction after write conflicts.
const RETRIES_MAX: u32 = 10;
/// Time for which one round estimates the sizes of new entries.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(10);
/// The assumed size of a region that lies within a table, and the most that any region is assumed to hold.
const REGION_BYTES: u64 = 64 << 20;
const REGION_BYTES_MAX: u64 = 1 << 30;
/// Space is scarce on a store that has less than this fraction of its capacity left.
const SCARCE_DIVISOR: u64 = 10;
/// A store whose last heartbeat is this much older than another store's does not count.
const HEARTBEAT_LAG_NS_MAX: i64 = 60_000_000_000;
/// The usual number of replicas.
const REPLICAS: u64 = 3;

/// The bounds of the recycle bin.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub retention_s: u64,
    entries: u64,
    bytes: u64,
}

impl Limits {
    /// Reads the bounds from the global variables.
    pub fn from_variables(variable: impl Fn(&'static str) -> u64) -> Limits {
        Limits {
            retention_s: variable("rutile_recyclebin_retention"),
            entries: variable("rutile_recyclebin_max_entries"),
            bytes: variable("rutile_recyclebin_max_bytes"),
        }
    }

    /// Returns how many of `entries`, which are newest first, are within the bounds. The entries of one
    /// statement stay together, until they expire or newer entries fill the bin. So even a database above the
    /// bounds can be brought back.
    pub fn kept(&self, entries: &[BinEntry], now: Timestamp) -> usize {
        let mut count = 0;
        let mut bytes = 0;
        for statement in entries.chunk_by(|a, b| a.version == b.version) {
            let age_ms = now.physical_ms().saturating_sub(Timestamp(statement[0].dropped_ts).physical_ms());
            if age_ms / 1000 >= self.retention_s || count as u64 >= self.entries || bytes >= self.bytes {
                break;
            }
            count += statement.len();
            bytes += total_bytes(statement);
        }
        count
    }
}

fn total_bytes(entries: &[BinEntry]) -> u64 {
    entries.iter().filter_map(|entry| entry.bytes).sum()
}

/// Returns how many of `entries`, which are newest first, take less than `free_bytes`. The entries of one
/// statement stay together.
fn fitting(entries: &[BinEntry], free_bytes: u64) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for statement in entries.chunk_by(|a, b| a.version == b.version) {
        bytes += total_bytes(statement);
        if bytes >= free_bytes {
            break;
        }
        count += statement.len();
    }
    count
}

/// Removes the entries beyond the bounds, estimates the sizes of new entries, and makes room if space is
/// scarce.
///
/// # Errors
///
/// Fails if PD or the catalog cannot be read, or the catalog cannot be written.
pub fn maintain(client: &Client, limits: Limits) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let snapshot = client.snapshot(client.timestamp().await?);
        let mut kept = entries(&snapshot).await?;
        let evicted = kept.split_off(limits.kept(&kept, snapshot.ts()));
        remove(client, &evicted, Deletion::Evicted).await?;
        let free_bytes = scarce_space(client).await?;
        if free_bytes != Some(0) {
            measure(client, &snapshot, &mut kept).await?;
        }
        let Some(free_bytes) = free_bytes else { return Ok(()) };
        let excess = &kept[fitting(&kept, free_bytes)..];
        if !excess.is_empty() {
            tracing::warn!(
                entries = excess.len(),
                "a disk is filling up: purging the oldest of the recycle bin"
            );
        }
        if !excess.is_empty() || free_bytes == 0 {
            purge_evicted(client).await?;
            purge(client, excess).await?;
        }
        Ok(())
    })
}

/// Removes entries, and has their data destroyed without waiting for the GC safe point.
///
/// # Errors
///
/// Fails if the catalog cannot be read or written.
pub async fn purge(client: &Client, entries: &[BinEntry]) -> Result<()> {
    remove(client, entries, Deletion::Purged).await
}

/// Purges the data that has left the bin and is waiting for the GC safe point.
///
/// # Errors
///
/// Fails if the catalog cannot be read or written.
pub async fn purge_evicted(client: &Client) -> Result<()> {
    let mut retries = 0;
    loop {
        let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
        let meta = Meta::new(&txn).await?;
        let records = meta::dropped_tables(&client.snapshot(meta.ts())).await?;
        for dropped in records.into_iter().filter(|dropped| dropped.deletion == Deletion::Evicted) {
            meta.put_dropped(&DroppedTable { deletion: Deletion::Purged, ..dropped })?;
        }
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && retries < RETRIES_MAX => retries += 1,
            result => return Ok(result.map(drop)?),
        }
    }
}

/// Replaces entries with the deletion records of their data.
async fn remove(client: &Client, entries: &[BinEntry], deletion: Deletion) -> Result<()> {
    if entries.is_empty() {
        return Ok(());
    }
    update(client, entries, |meta, current| {
        for entry in current {
            meta.delete_bin_entry(entry)?;
            for id in &entry.data {
                let garbage = DroppedTable::garbage(*id, None);
                meta.put_dropped(&DroppedTable { version: entry.version, deletion, ..garbage })?;
            }
        }
        Ok(())
    })
    .await
}

/// Commits the writes of `change`, which receives the `entries` that are still in the bin. The schema version
/// is not involved, so this neither delays schema changes nor has to find a pause between them.
async fn update(
    client: &Client,
    entries: &[BinEntry],
    change: impl Fn(&Meta<'_>, &[BinEntry]) -> Result<()>,
) -> Result<()> {
    let wanted: Vec<(i64, i64)> = entries.iter().map(|entry| (entry.id, entry.version)).collect();
    let mut retries = 0;
    loop {
        let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
        let meta = Meta::new(&txn).await?;
        let current = meta.bin_entries(&wanted).await?;
        change(&meta, &current)?;
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && retries < RETRIES_MAX => retries += 1,
            result => return Ok(result.map(drop)?),
        }
    }
}

/// Returns the free space if it is scarce on a store. The result is the free space of the fullest store,
/// extrapolated to the cluster.
async fn scarce_space(client: &Client) -> Result<Option<u64>> {
    let stores = client.pd().all_stores().await?;
    let newest = stores.iter().map(|store| store.last_heartbeat).max().unwrap_or(0);
    let mut scarce = Vec::new();
    for store in &stores {
        if newest - store.last_heartbeat < HEARTBEAT_LAG_NS_MAX
            && let Some(stats) = client.pd().store_stats(store.id()).await?
            && stats.available < stats.capacity / SCARCE_DIVISOR
        {
            scarce.push(stats.available);
        }
    }
    Ok(scarce.into_iter().min().map(|bytes| bytes * (stores.len() as u64 / REPLICAS).max(1)))
}

/// Estimates and stores the sizes that are not known yet. An entry that cannot be read is tried again in the
/// next round.
async fn measure(client: &Client, snapshot: &Snapshot, entries: &mut [BinEntry]) -> Result<()> {
    let deadline = tokio::time::Instant::now() + MEASURE_TIME_MAX;
    let mut measured = Vec::new();
    for entry in entries {
        if entry.bytes.is_some() {
            continue;
        }
        let estimated = tokio::time::timeout_at(deadline, estimate_bytes(client, snapshot, entry)).await;
        match estimated {
            Ok(Ok(bytes)) => {
                entry.bytes = Some(bytes);
                measured.push(entry.clone());
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot estimate a size in the recycle bin"),
            Err(_) => break,
        }
    }
    if measured.is_empty() {
        return Ok(());
    }
    update(client, &measured, |meta, current| {
        // `current` is a subsequence of `measured`.
        let mut rest = measured.iter();
        let mut remaining = current.iter().filter_map(|entry| rest.find(|other| other.id == entry.id));
        remaining.try_for_each(|entry| meta.put_bin_entry(entry, &[]))
    })
    .await
}

fn estimate_bytes<'a>(
    client: &'a Client,
    snapshot: &'a Snapshot,
    entry: &'a BinEntry,
) -> BoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let Some(BinObject::Table(table)) = objects(snapshot, entry).await?.pop() else { return Ok(0) };
        let table = TableInfo { id: TableId(entry.id), ..TableInfo::clone(&table) };
        let (rows, size) = estimate::size(client, snapshot, &table, Detail::IndexBytes).await?;
        let bytes = (rows as f64 * (size.data_bytes + size.index_bytes)) as u64;
        if rows < estimate::SAMPLE_ROWS as u64 {
            return Ok(bytes);
        }
        // The number of rows is too high for sparse integer keys, and too low for other keys.
        let mut regions = 0;
        let mut boundaries = 0;
        for id in table.physical_ids() {
            let count = client.regions(&row::row_range(id)).await?.len() as u64;
            regions += count;
            boundaries += count.saturating_sub(1);
        }
        Ok(match table.handle {
            HandleKind::Common => bytes.max(boundaries * REGION_BYTES),
            _ => bytes.min(regions * REGION_BYTES_MAX),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::recycle_bin::Operation;

    /// Returns entries of 10 bytes, each dropped at the second that is its version.
    fn bin(versions: &[i64]) -> Vec<BinEntry> {
        let entry = |version: &i64| BinEntry {
            id: 0,
            version: *version,
            dropped_ts: Timestamp::compose(*version as u64 * 1000, 0).0,
            operation: Operation::DropTable,
            database: String::new(),
            table: None,
            partition: None,
            data: Vec::new(),
            objects: 0,
            bytes: Some(10),
        };
        versions.iter().map(entry).collect()
    }

    #[test]
    fn oldest_statements_leave_first_and_whole() {
        let all = bin(&[9, 8, 8, 8, 2]);
        let now = Timestamp::compose(9000, 0);
        let kept = |retention_s, entries, bytes| Limits { retention_s, entries, bytes }.kept(&all, now);
        assert_eq!([kept(8, 9, 99), kept(7, 9, 99), kept(1, 9, 99), kept(0, 9, 99)], [5, 4, 1, 0]);
        assert_eq!([kept(8, 5, 99), kept(8, 2, 99), kept(8, 1, 99)], [5, 4, 1]);
        assert_eq!([kept(8, 9, 41), kept(8, 9, 11), kept(8, 9, 1)], [5, 4, 1]);
        assert_eq!([51, 50, 40, 0].map(|free_bytes| fitting(&all, free_bytes)), [5, 4, 1, 0]);
    }
}
