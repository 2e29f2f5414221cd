//! The per-server statistics cache: each table's last analysis, and its current row and modification counts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dashmap::DashMap;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_client::Client;

use super::TableStats;
use super::store::{self, StoredStats, TableCounts};
use crate::model::{IndexInfo, TableDelta, TableId, TableInfo};
use rutile_error::Result;

/// One server's cache of the statistics of all tables.
#[derive(Debug, Default)]
pub struct Statistics {
    tables: DashMap<TableId, StatsEntry>,
    /// Changes from this server's commits that have not been flushed to the cluster.
    pending: Mutex<ahash::AHashMap<TableId, TableCounts>>,
    /// Held during a flush, so that a second one returns only after all earlier changes are stored.
    flush_lock: tokio::sync::Mutex<()>,
    /// Incremented whenever a table's statistics are replaced, which may make earlier plans obsolete.
    generation: AtomicU64,
    /// The cluster's statistics version as last loaded.
    version: AtomicU64,
}

#[derive(Debug, Default)]
struct StatsEntry {
    stored: Option<Arc<StoredStats>>,
    counts: Option<TableCounts>,
    /// The statistics built from `stored` and `counts`, with the table definition version they are for.
    built: Option<(i64, Arc<TableStats>)>,
}

impl StatsEntry {
    fn build(&mut self, table: &TableInfo, pending: TableCounts) -> Arc<TableStats> {
        let counts = self.counts.map(|counts| add_counts(counts, pending)).or(match pending {
            TableCounts { rows: 0, modified: 0 } => None,
            pending => Some(add_counts(TableCounts::default(), pending)),
        });
        let rows = counts.map(|counts| counts.rows as f64);
        let analyzed = match (&self.built, &self.stored) {
            (Some((version, stats)), Some(stored))
                if *version == table.version && stats.version == stored.version =>
            {
                Some(Arc::clone(stats))
            }
            (_, Some(stored)) => Some(Arc::new(stored.stats(table))),
            (_, None) => None,
        };
        let stats = match (analyzed, counts) {
            (Some(stats), Some(counts)) => stats.scaled(counts.rows as f64, counts.modified as f64),
            (Some(stats), None) => stats.scaled(stats.analyzed_rows, 0.0),
            (None, _) => TableStats::pseudo(rows),
        };
        let stats = Arc::new(stats);
        self.built = Some((table.version, Arc::clone(&stats)));
        stats
    }
}

/// A snapshot of the analysis results of some tables, so that a plan can be rebuilt with earlier statistics.
#[derive(Debug, Clone, Default)]
pub struct StatsSnapshot(Vec<(TableId, Option<Arc<StoredStats>>)>);

impl StatsSnapshot {
    /// Returns whether both snapshots are of the same tables. A table that was created again is another table.
    pub fn has_same_tables(&self, other: &StatsSnapshot) -> bool {
        self.0.iter().map(|(table, _)| table).eq(other.0.iter().map(|(table, _)| table))
    }
}

impl PartialEq for StatsSnapshot {
    fn eq(&self, other: &StatsSnapshot) -> bool {
        let version = |(table, stored): &(TableId, Option<Arc<StoredStats>>)| {
            (*table, stored.as_ref().map(|stored| (stored.version, stored.revision)))
        };
        self.0.iter().map(version).eq(other.0.iter().map(version))
    }
}

fn add_counts(counts: TableCounts, change: TableCounts) -> TableCounts {
    TableCounts { rows: (counts.rows + change.rows).max(0), modified: counts.modified + change.modified }
}

impl Statistics {
    /// Returns a table's statistics, or pseudo statistics if it has none.
    pub fn table_stats(&self, table: &TableInfo) -> Arc<TableStats> {
        match self.tables.get(&table.id) {
            None => return Arc::new(TableStats::pseudo(None)),
            Some(entry) => {
                if let Some((version, stats)) = &entry.built
                    && *version == table.version
                {
                    return Arc::clone(stats);
                }
            }
        }
        let pending = self.pending_counts(table.id);
        self.tables.entry(table.id).or_default().build(table, pending)
    }

    fn pending_counts(&self, table: TableId) -> TableCounts {
        self.pending.lock().get(&table).copied().unwrap_or_default()
    }

    /// Returns a table's row count and its modification count since the last analysis, if they are known.
    pub fn counts(&self, table: TableId) -> Option<TableCounts> {
        let flushed = self.tables.get(&table).and_then(|entry| entry.counts);
        let pending = self.pending.lock().get(&table).copied();
        match (flushed, pending) {
            (None, None) => None,
            (flushed, pending) => Some(add_counts(flushed.unwrap_or_default(), pending.unwrap_or_default())),
        }
    }

    /// Returns the NDV of an index's columns up to and including `position`; 0 if the index was not analyzed.
    pub fn cardinality(&self, table: &TableInfo, index: &IndexInfo, position: usize) -> u64 {
        self.table_stats(table).prefix_ndv(index, position + 1).map_or(0, |ndv| ndv.round() as u64)
    }

    /// Returns a counter that is incremented whenever a table's statistics are replaced.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Records the changes of a committed transaction.
    pub fn record_changes(&self, changes: &[TableDelta]) {
        if changes.is_empty() {
            return;
        }
        let mut pending = self.pending.lock();
        for change in changes {
            let counts = pending.entry(change.table).or_default();
            counts.rows += change.rows;
            counts.modified += change.modified;
        }
    }

    /// Takes a snapshot of the analysis results of `tables`.
    pub fn snapshot<'t>(&self, tables: impl Iterator<Item = &'t Arc<TableInfo>>) -> StatsSnapshot {
        let stored = |table: TableId| self.tables.get(&table).and_then(|entry| entry.stored.clone());
        StatsSnapshot(tables.map(|table| (table.id, stored(table.id))).collect())
    }

    /// Returns a cache with the analysis results of `snapshot`, scaled to the current row counts.
    pub fn at_snapshot(&self, snapshot: &StatsSnapshot) -> Arc<Statistics> {
        let earlier = Statistics::default();
        for (table, stored) in &snapshot.0 {
            // Ignore modifications, so that the earlier statistics do not count as outdated.
            let counts = self.counts(*table).map(|counts| TableCounts { modified: 0, ..counts });
            let entry = StatsEntry { stored: stored.clone(), counts, built: None };
            earlier.tables.insert(*table, entry);
        }
        Arc::new(earlier)
    }

    /// Installs a new analysis of a table and resets its counts.
    pub fn install(&self, table: TableId, stored: StoredStats) {
        let mut entry = self.tables.entry(table).or_default();
        entry.counts = Some(TableCounts { rows: stored.rows.round() as i64, modified: 0 });
        entry.stored = Some(Arc::new(stored));
        entry.built = None;
        drop(entry);
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the result of a table's last analysis.
    pub fn stored(&self, table: TableId) -> Option<StoredStats> {
        self.tables.get(&table)?.stored.as_deref().cloned()
    }

    /// Replaces a table's analysis result without changing its counts.
    pub fn replace(&self, table: TableId, stored: StoredStats) {
        let mut entry = self.tables.entry(table).or_default();
        entry.stored = Some(Arc::new(stored));
        entry.built = None;
        drop(entry);
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Loads all statistics and counts from the cluster.
    ///
    /// # Errors
    ///
    /// Fails if a read from the cluster fails or stored statistics are corrupt.
    pub fn load<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let version = store::version(client).await?;
            let snapshot = client.snapshot(client.timestamp().await?);
            let mut changed = false;
            for (table, stored) in store::tables(&snapshot).await? {
                let mut entry = self.tables.entry(table).or_default();
                if entry.stored.as_ref().is_none_or(|cached| !cached.is_same_revision(&stored)) {
                    entry.stored = Some(Arc::new(stored));
                    entry.built = None;
                    changed = true;
                }
            }
            self.version.store(version, Ordering::Release);
            if changed {
                self.generation.fetch_add(1, Ordering::AcqRel);
            }
            self.load_counts(client).await.map(|_| ())
        })
    }

    /// Loads the statistics and counts of one table from the cluster.
    ///
    /// # Errors
    ///
    /// Fails if a read from the cluster fails or stored statistics are corrupt.
    pub fn load_table<'a>(&'a self, client: &'a Client, table: TableId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let snapshot = client.snapshot(client.timestamp().await?);
            if let Some((stored, counts)) = store::table(&snapshot, table).await? {
                self.tables.entry(table).or_default().counts = Some(counts);
                self.replace(table, stored);
            }
            Ok(())
        })
    }

    /// Reloads the statistics if any server has analyzed a table since the last load.
    ///
    /// # Errors
    ///
    /// Fails if a read from the cluster fails or stored statistics are corrupt.
    pub async fn refresh(&self, client: &Client) -> Result<()> {
        match store::version(client).await? == self.version.load(Ordering::Acquire) {
            true => Ok(()),
            false => self.load(client).await,
        }
    }

    /// Loads the row counts from the cluster and returns the tables that have one.
    ///
    /// # Errors
    ///
    /// Fails if a read from the cluster fails or stored counts are corrupt.
    pub async fn load_counts(&self, client: &Client) -> Result<Vec<TableId>> {
        let snapshot = client.snapshot(client.timestamp().await?);
        let counts = store::counts(&snapshot).await?;
        for (table, counts) in &counts {
            let mut entry = self.tables.entry(*table).or_default();
            if entry.counts != Some(*counts) {
                entry.counts = Some(*counts);
                self.rescale(&mut entry, *table);
            }
        }
        Ok(counts.into_iter().map(|(table, _)| table).collect())
    }

    /// Rescales a table's cached statistics to its current row count.
    fn rescale(&self, entry: &mut StatsEntry, table: TableId) {
        let Some((version, stats)) = entry.built.take() else { return };
        let counts = entry.counts.map(|counts| add_counts(counts, self.pending_counts(table)));
        let stats = match counts {
            Some(counts) if stats.is_pseudo() => TableStats::pseudo(Some(counts.rows as f64)),
            Some(counts) => stats.scaled(counts.rows as f64, counts.modified as f64),
            None => return,
        };
        entry.built = Some((version, Arc::new(stats)));
    }

    /// Rescales the cached statistics by this server's pending changes, without flushing them.
    pub fn rescale_changed(&self) {
        let changed: Vec<TableId> = self.pending.lock().keys().copied().collect();
        for table in changed {
            let mut entry = self.tables.entry(table).or_default();
            self.rescale(&mut entry, table);
        }
    }

    /// Writes this server's pending changes to the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the transaction that updates the counts fails.
    pub async fn flush(&self, client: &Client) -> Result<()> {
        let _guard = self.flush_lock.lock().await;
        let changes: Vec<(TableId, TableCounts)> = self.pending.lock().drain().collect();
        if changes.is_empty() {
            return Ok(());
        }
        if let Err(error) = store::add(client, &changes).await {
            // Retry with the next flush, unless the commit may have succeeded.
            if error != rutile_error::Error::ResultUndetermined {
                for (table, counts) in changes {
                    let TableCounts { rows, modified } = counts;
                    self.record_changes(&[TableDelta { table, rows, modified }]);
                }
            }
            return Err(error);
        }
        for (table, change) in changes {
            let mut entry = self.tables.entry(table).or_default();
            entry.counts = Some(add_counts(entry.counts.unwrap_or_default(), change));
        }
        Ok(())
    }

    /// Removes dropped tables from the cache.
    pub fn remove_tables(&self, tables: &[TableId]) {
        for table in tables {
            self.tables.remove(table);
            self.pending.lock().remove(table);
        }
    }
}
