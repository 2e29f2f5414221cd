//! ANALYZE TABLE, and the background task that keeps a server's statistics current: it flushes modification
//! counts, loads other servers' results and runs auto-analyze.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_base::{MemoryBudget, MemoryTracker, background};
use rutile_client::Client;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::build::{self, HistogramRequests};
use super::cache::Statistics;
use super::sample;
use super::store::{self, StoredStats, TableCounts};
use crate::metadata_lock::LockKey;
use crate::model::{ColumnId, TableAccess, TableId, TableInfo, TableKind};
use crate::peers::PeerRequest;
use crate::service::Catalog;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};

/// Interval at which a server checks for new analyses by other servers.
const TICK: Duration = Duration::from_secs(1);
/// Number of ticks between flushes of the modification counts.
const FLUSH_TICKS: u32 = 5;
/// Number of ticks between reloads of the cluster's counts.
const COUNTS_TICKS: u32 = 10;
/// Minimum interval between automatic analyses of a table that is still being written.
const AUTO_ANALYZE_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Minimum interval between automatic analyses of any table, as a multiple of the duration of the last one.
const AUTO_ANALYZE_PAUSE_FACTOR: u32 = 10;
/// Timeout of the final flush at shutdown.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a statement waits for another server to load its statistics.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Settings of auto-analyze.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AutoAnalyze {
    pub enabled: bool,
    /// The ratio of modified rows to analyzed rows above which a table is analyzed again.
    pub ratio: f64,
    /// Minimum row count of a table for auto-analyze.
    pub rows_min: u64,
}

/// Analyzes a table and stores the result. `histograms` requests MySQL histograms in addition to those that
/// its columns already have. An analysis that `is_automatic` yields the CPU to clients.
///
/// # Errors
///
/// Fails if the table cannot be sampled within the memory quota, or the result cannot be stored.
pub fn analyze<'a>(
    client: &'a Client,
    statistics: &'a Statistics,
    table: &'a Arc<TableInfo>,
    histograms: &'a HistogramRequests,
    memory: &'a Arc<MemoryTracker>,
    is_automatic: bool,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        // Flush first, so that earlier changes are not added on top of the new row count.
        statistics.flush(client).await?;
        let current = statistics.table_stats(table);
        let mut requests: HistogramRequests = current
            .columns
            .iter()
            .filter_map(|(id, column)| Some((*id, column.mysql_histogram.as_ref()?.buckets)))
            .collect();
        requests.extend(histograms);
        let counted = statistics.counts(table.id).map(|counts| counts.rows as f64);
        let sample = sample::read(client, table, counted, memory, is_automatic).await?;
        let info = Arc::clone(table);
        let build = move || build::table(&info, &sample, &requests);
        let built = match is_automatic {
            true => background::run(build).await,
            false => tokio::task::spawn_blocking(build).await.map_err(Into::into),
        };
        let stats = built.map_err(|error| Error::internal(format!("statistics: {error}")))??;
        let stored = StoredStats::from_stats(&stats);
        store::put(client, table.id, &stored, true).await?;
        statistics.install(table.id, stored);
        Ok(())
    })
}

/// Drops the MySQL histograms of `columns` and returns the columns that had one.
///
/// # Errors
///
/// Fails if the updated statistics cannot be stored.
pub async fn drop_histograms(
    client: &Client,
    statistics: &Statistics,
    table: &TableInfo,
    columns: &[ColumnId],
) -> Result<Vec<ColumnId>> {
    let Some(mut stored) = statistics.stored(table.id) else { return Ok(Vec::new()) };
    let dropped: Vec<ColumnId> =
        columns.iter().copied().filter(|column| stored.drop_histogram(*column)).collect();
    if !dropped.is_empty() {
        store::put(client, table.id, &stored, false).await?;
        statistics.replace(table.id, stored);
    }
    Ok(dropped)
}

/// Asks a server to load the statistics of a table.
#[derive(Clone, Serialize, Deserialize)]
struct LoadStatistics(TableId);

impl PeerRequest for LoadStatistics {
    const METHOD: &'static str = "load_statistics";
    type Response = ();
}

/// Returns when the other servers have the statistics that a statement has stored. One that fails to load them now does so
/// on a later tick.
pub async fn announce(catalog: &Catalog, table: TableId) {
    catalog.peers().call_others(LoadStatistics(table), ANNOUNCEMENT_TIMEOUT).await;
}

/// The background task that maintains statistics.
pub struct StatsWorker {
    pub client: Client,
    pub catalog: Arc<Catalog>,
    pub statistics: Arc<Statistics>,
    /// The server-wide memory budget, which this task shares with statements.
    pub memory: Arc<MemoryBudget>,
    /// This server's last automatic analysis of each table.
    pub analyzed: HashMap<TableId, LastAnalysis>,
}

/// The last automatic analysis of a table, which determines when the next one may start.
#[derive(Debug)]
pub struct LastAnalysis {
    ended: Instant,
    duration: Duration,
    /// The table's modification count at the previous tick.
    modified: u64,
}

impl LastAnalysis {
    /// Records the current modification count and returns whether the table may be analyzed again. A table whose
    /// writes have stopped, as after a load, need not wait for the usual interval.
    fn allows_next(&mut self, modified: u64) -> bool {
        let is_quiet = std::mem::replace(&mut self.modified, modified) == modified;
        let elapsed = self.ended.elapsed();
        elapsed >= self.duration * AUTO_ANALYZE_PAUSE_FACTOR
            && (is_quiet || elapsed >= AUTO_ANALYZE_INTERVAL_MIN)
    }
}

impl StatsWorker {
    /// Runs until `stop` fires, then flushes the pending counts.
    pub async fn run(mut self, settings: impl Fn() -> AutoAnalyze, stop: CancellationToken) {
        let (client, statistics) = (self.client.clone(), Arc::clone(&self.statistics));
        self.catalog.peers().handle(move |LoadStatistics(table)| {
            let (client, statistics) = (client.clone(), Arc::clone(&statistics));
            async move { drop(statistics.load_table(&client, table).await) }
        });
        let mut tick = 0u32;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(TICK) => {}
            }
            tick = tick.wrapping_add(1);
            tokio::select! {
                () = stop.cancelled() => break,
                result = catch_panic("statistics", self.run_tick(tick, settings())) => {
                    if let Err(error) = result {
                        tracing::info!(%error, "statistics update failed; retrying on the next tick");
                    }
                }
            }
        }
        let _ = tokio::time::timeout(SHUTDOWN_FLUSH_TIMEOUT, self.statistics.flush(&self.client)).await;
    }

    fn run_tick(&mut self, tick: u32, settings: AutoAnalyze) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.statistics.refresh(&self.client).await?;
            self.statistics.rescale_changed();
            if tick.is_multiple_of(FLUSH_TICKS) {
                self.statistics.flush(&self.client).await?;
            }
            if tick.is_multiple_of(COUNTS_TICKS) {
                let counted = self.statistics.load_counts(&self.client).await?;
                self.remove_dropped(counted).await?;
            }
            if settings.enabled {
                self.analyze_changed(settings).await?;
            }
            Ok(())
        })
    }

    /// Removes the statistics of tables that have counts but were dropped.
    async fn remove_dropped(&mut self, counted: Vec<TableId>) -> Result<()> {
        let find_dropped = |catalog: &Catalog, tables: &[TableId]| -> Vec<TableId> {
            let schema = catalog.snapshot();
            tables.iter().copied().filter(|id| schema.table_by_id(*id).is_none()).collect()
        };
        if find_dropped(&self.catalog, &counted).is_empty() {
            return Ok(());
        }
        // A table is created before it is counted, so if the latest schema lacks it, it was dropped.
        self.catalog.refresh().await?;
        let dropped = find_dropped(&self.catalog, &counted);
        if !dropped.is_empty() {
            store::remove_tables(&self.client, &dropped).await?;
            self.statistics.remove_tables(&dropped);
            self.analyzed.retain(|table, _| !dropped.contains(table));
        }
        Ok(())
    }

    async fn analyze_changed(&mut self, settings: AutoAnalyze) -> Result<()> {
        let schema = self.catalog.snapshot();
        let mut due: Vec<Arc<TableInfo>> = Vec::new();
        for (_, table) in schema.all_tables().filter(|(_, table)| table.kind == TableKind::Base) {
            let Some(counts) = self.statistics.counts(table.id) else { continue };
            if self.analyzed.get_mut(&table.id).is_none_or(|last| last.allows_next(counts.modified))
                && self.is_due(table, counts, settings)
            {
                due.push(Arc::clone(table));
            }
        }
        if due.is_empty() || !self.catalog.is_leader().await? {
            return Ok(());
        }
        for table in due {
            // ANALYZE TABLE may have run while the previous tables were analyzed.
            if !self.statistics.counts(table.id).is_some_and(|counts| self.is_due(&table, counts, settings)) {
                continue;
            }
            let started = Instant::now();
            // A failed analysis is retried after the usual interval.
            let duration = AUTO_ANALYZE_INTERVAL_MIN / AUTO_ANALYZE_PAUSE_FACTOR;
            self.analyzed.insert(table.id, LastAnalysis { ended: started, duration, modified: 0 });
            let memory = Arc::new(MemoryTracker::with_budget(&self.memory, self.memory.limit_bytes() / 2));
            match analyze(&self.client, &self.statistics, &table, &HistogramRequests::new(), &memory, true)
                .await
            {
                Ok(()) => {
                    let last =
                        LastAnalysis { ended: Instant::now(), duration: started.elapsed(), modified: 0 };
                    self.analyzed.insert(table.id, last);
                    tracing::info!(table = table.name, "auto-analyzed table");
                }
                Err(error) => tracing::info!(table = table.name, %error, "auto-analyze failed"),
            }
            if !self.catalog.is_leader().await? {
                break;
            }
        }
        Ok(())
    }

    fn is_due(&self, table: &TableInfo, counts: TableCounts, settings: AutoAnalyze) -> bool {
        let stats = self.statistics.table_stats(table);
        let rows = stats.analyzed_rows.max(counts.rows as f64);
        // A dump is loaded under LOCK TABLES … WRITE, and statistics of a part of it would soon be outdated.
        let is_loading = self.catalog.snapshot().table_by_id(table.id).is_some_and(|(database, _)| {
            self.catalog.metadata_locks().is_write_locked(&LockKey::table(&database.name, &table.name))
        });
        if rows < settings.rows_min as f64 || is_loading || table.access() == TableAccess::None {
            return false;
        }
        let has_new_index = table
            .indexes
            .iter()
            .any(|index| index.state.is_public() && !stats.indexes.contains_key(&index.id));
        stats.is_pseudo() || has_new_index || counts.modified as f64 > settings.ratio * stats.analyzed_rows
    }
}
