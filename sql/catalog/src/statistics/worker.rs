//! ANALYZE TABLE, and the background task that keeps a server's statistics current: it flushes modification
//! counts, loads other servers' results and runs auto-analyze.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::Client;
use rutile_expr::{MemoryBudget, MemoryTracker, background};
use tokio_util::sync::CancellationToken;

use super::build::{self, HistogramRequests};
use super::cache::Statistics;
use super::sample;
use super::store::{self, StoredStats};
use crate::model::{ColumnId, TableId, TableInfo, TableKind};
use crate::service::Catalog;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};

/// Interval at which a server checks for new analyses by other servers.
const TICK: Duration = Duration::from_secs(1);
/// Number of ticks between flushes of the modification counts.
const FLUSH_TICKS: u32 = 5;
/// Number of ticks between reloads of the cluster's counts.
const COUNTS_TICKS: u32 = 10;
/// Minimum interval between automatic analyses of one table.
const AUTO_ANALYZE_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Timeout of the final flush at shutdown.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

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
/// its columns already have.
///
/// # Errors
///
/// Fails if the table cannot be sampled within the memory quota, or the result cannot be stored.
pub async fn analyze(
    client: &Client,
    statistics: &Statistics,
    table: &Arc<TableInfo>,
    histograms: &HistogramRequests,
    memory: &Arc<MemoryTracker>,
) -> Result<()> {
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
    let sample = sample::read(client, table, counted, memory).await?;
    let info = Arc::clone(table);
    let built = background::run(move || build::table(&info, &sample, &requests));
    let stats = built.await.map_err(|error| Error::internal(format!("statistics: {error}")))??;
    let stored = StoredStats::from_stats(&stats);
    store::put(client, table.id, &stored, true).await?;
    statistics.install(table.id, stored);
    Ok(())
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

/// The background task that maintains statistics.
pub struct StatsWorker {
    pub client: Client,
    pub catalog: Arc<Catalog>,
    pub statistics: Arc<Statistics>,
    /// The server-wide memory budget, which this task shares with statements.
    pub memory: Arc<MemoryBudget>,
    /// The time at which this server last auto-analyzed each table.
    pub analyzed: HashMap<TableId, Instant>,
}

impl StatsWorker {
    /// Runs until `stop` fires, then flushes the pending counts.
    pub async fn run(mut self, settings: impl Fn() -> AutoAnalyze, stop: CancellationToken) {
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

    async fn run_tick(&mut self, tick: u32, settings: AutoAnalyze) -> Result<()> {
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
    }

    /// Removes the statistics of tables that have counts but were dropped.
    async fn remove_dropped(&self, counted: Vec<TableId>) -> Result<()> {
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
        }
        Ok(())
    }

    async fn analyze_changed(&mut self, settings: AutoAnalyze) -> Result<()> {
        let schema = self.catalog.snapshot();
        let due = schema.all_tables().map(|(_, table)| table).filter(|table| {
            let recently = self
                .analyzed
                .get(&table.id)
                .is_some_and(|analyzed_at| analyzed_at.elapsed() < AUTO_ANALYZE_INTERVAL_MIN);
            table.kind == TableKind::Base && !recently && self.is_due(table, settings)
        });
        let due: Vec<Arc<TableInfo>> = due.cloned().collect();
        if due.is_empty() || !self.catalog.is_leader().await? {
            return Ok(());
        }
        for table in due {
            self.analyzed.insert(table.id, Instant::now());
            let memory = Arc::new(MemoryTracker::with_budget(&self.memory, self.memory.limit_bytes() / 2));
            match analyze(&self.client, &self.statistics, &table, &HistogramRequests::new(), &memory).await {
                Ok(()) => tracing::info!(table = table.name, "auto-analyzed table"),
                Err(error) => tracing::info!(table = table.name, %error, "auto-analyze failed"),
            }
            if !self.catalog.is_leader().await? {
                break;
            }
        }
        Ok(())
    }

    fn is_due(&self, table: &TableInfo, settings: AutoAnalyze) -> bool {
        let Some(counts) = self.statistics.counts(table.id) else { return false };
        let stats = self.statistics.table_stats(table);
        let rows = stats.analyzed_rows.max(counts.rows as f64);
        if rows < settings.rows_min as f64 {
            return false;
        }
        stats.is_pseudo() || counts.modified as f64 > settings.ratio * stats.analyzed_rows
    }
}
