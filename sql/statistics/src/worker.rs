//! ANALYZE TABLE, and the background task that keeps a server's cache current: it flushes modification counts
//! and loads other servers' results.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_base::{MemoryTracker, background};
use rutile_client::Client;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::build::{self, HistogramRequests};
use super::cache::Statistics;
use super::sample;
use super::store::{StoredStats, TableCounts};
use rutile_catalog::service::Catalog;
use rutile_cluster::peers::PeerRequest;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_schema::model::{ColumnId, ColumnInfo, TableDelta, TableId, TableInfo};

/// Interval at which a server checks for new analyses by other servers.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// Number of ticks between flushes of the modification counts.
const FLUSH_TICKS: u32 = 5;
/// Minimum number of ticks between searches for the statistics of dropped tables.
const REMOVAL_TICKS_MIN: u32 = 10;
/// Number of tables that add a tick to the interval of a search, so that its share of the CPU does not grow
/// with them.
const TABLES_PER_TICK: usize = 5000;
/// Timeout of the final flush at shutdown.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a statement waits for another server to load its statistics.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Analyzes a table and stores the result. `histograms` requests MySQL histograms in addition to the
/// histograms that its columns already have. An analysis that `is_automatic` yields the CPU to clients.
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
    Box::pin(statistics.history().record(table.id, is_automatic, async move {
        // Flush first, so that earlier changes are not added on top of the new row count.
        statistics.flush(client).await?;
        let current = if statistics.has_histograms(table.id) {
            statistics.table_stats(client, table).await?
        } else {
            statistics.summary_stats(table)
        };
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
        let built = if is_automatic {
            background::run(build).await
        } else {
            tokio::task::spawn_blocking(build).await.map_err(Into::into)
        };
        let stats = built.map_err(|error| Error::internal(format!("statistics: {error}")))??;
        statistics.put(client, table.id, StoredStats::from_stats(&stats), true).await
    }))
}

/// Drops the MySQL histograms of `columns` and returns the columns that had a histogram.
///
/// # Errors
///
/// Fails if the statistics cannot be read or stored.
pub async fn drop_histograms(
    client: &Client,
    statistics: &Statistics,
    table: &TableInfo,
    columns: &[ColumnId],
) -> Result<Vec<ColumnId>> {
    let Some(mut stored) = statistics.stored(client, table.id).await? else { return Ok(Vec::new()) };
    let dropped: Vec<ColumnId> =
        columns.iter().copied().filter(|column| stored.drop_histogram(*column)).collect();
    if !dropped.is_empty() {
        statistics.put(client, table.id, stored, false).await?;
    }
    Ok(dropped)
}

/// Gives a table that has got a new ID the statistics of its `old` definition, with these counts. Columns
/// that are new or have another type lose theirs, and make the table due for an analysis.
///
/// The change of the ID has been committed, so a failure is only logged.
pub async fn carry_over(
    catalog: &Catalog,
    statistics: &Statistics,
    old: &TableInfo,
    new: &TableInfo,
    counts: TableCounts,
) {
    let is_unchanged = |column: &&ColumnInfo| {
        old.columns
            .iter()
            .any(|old| old.id == column.id && old.ty == column.ty && old.generated == column.generated)
    };
    let unchanged: Vec<ColumnId> = new.columns.iter().filter(is_unchanged).map(|column| column.id).collect();
    let mut delta = TableDelta { table: new.id, rows: counts.rows, modified: counts.modified };
    if unchanged.len() < new.columns.len() {
        delta.modified = delta.modified.max(counts.rows.unsigned_abs());
    }
    if counts != TableCounts::default() {
        statistics.record_changes(&[delta]);
    }
    let client = catalog.client();
    let copied: Result<()> = async {
        let Some(mut stored) = statistics.stored(client, old.id).await? else { return Ok(()) };
        stored.retain_columns(&unchanged, new);
        statistics.put(client, new.id, stored, false).await?;
        statistics.flush(client).await?;
        announce(catalog, new.id).await;
        Ok(())
    }
    .await;
    if let Err(error) = copied {
        tracing::info!(table = new.name, %error, "failed to carry over statistics; they will be collected again");
    }
}

/// Asks a server to load the changes of statistics, and the analysis of a table.
#[derive(Clone, Serialize, Deserialize)]
struct LoadStatistics(TableId);

impl PeerRequest for LoadStatistics {
    const METHOD: &'static str = "load_statistics";
    type Response = ();
}

/// Returns when the other servers have the statistics that a statement has stored. A server that fails to
/// load them now loads them on a later tick.
pub async fn announce(catalog: &Catalog, table: TableId) {
    catalog.peers().call_others(LoadStatistics(table), ANNOUNCEMENT_TIMEOUT).await;
}

/// The background task that maintains statistics.
pub struct StatsWorker {
    pub client: Client,
    pub catalog: Arc<Catalog>,
    pub statistics: Arc<Statistics>,
}

/// Returns the number of ticks between two searches through this many tables.
pub(crate) fn search_ticks(tables: usize) -> u32 {
    1 + (tables / TABLES_PER_TICK) as u32
}

impl StatsWorker {
    /// Runs until `stop` fires, then flushes the pending counts.
    pub async fn run(self, stop: CancellationToken) {
        let client = self.client.clone();
        let statistics = Arc::clone(&self.statistics);
        self.catalog.peers().handle(move |LoadStatistics(table)| {
            let client = client.clone();
            let statistics = Arc::clone(&statistics);
            async move {
                if statistics.catch_up(&client).await.is_ok() {
                    drop(statistics.load_analyses(&client, &[table]).await);
                }
            }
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
                result = catch_panic("statistics", self.run_tick(tick)) => {
                    if let Err(error) = result {
                        tracing::info!(%error, "statistics update failed; retrying on the next tick");
                    }
                }
            }
        }
        let _ = tokio::time::timeout(SHUTDOWN_FLUSH_TIMEOUT, self.statistics.flush(&self.client)).await;
    }

    fn run_tick(&self, tick: u32) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.statistics.refresh(&self.client).await?;
            self.statistics.rescale_changed();
            if tick.is_multiple_of(FLUSH_TICKS) {
                self.statistics.flush(&self.client).await?;
            }
            if tick.is_multiple_of(REMOVAL_TICKS_MIN * search_ticks(self.statistics.table_count())) {
                self.remove_dropped().await?;
            }
            Ok(())
        })
    }

    /// Removes the statistics of tables that were dropped.
    async fn remove_dropped(&self) -> Result<()> {
        let mut dropped = self.statistics.table_ids();
        self.retain_unknown(&mut dropped);
        if dropped.is_empty() {
            return Ok(());
        }
        // A table is created before it is counted, so if the latest schema lacks it, it was dropped.
        self.catalog.refresh().await?;
        self.retain_unknown(&mut dropped);
        self.statistics.remove_tables(&self.client, &dropped).await
    }

    /// Retains the tables that the cached schema lacks.
    fn retain_unknown(&self, tables: &mut Vec<TableId>) {
        let schema = self.catalog.snapshot();
        tables.retain(|id| schema.table_by_id(*id).is_none());
    }
}
