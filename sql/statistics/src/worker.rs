//! ANALYZE TABLE, and the background task that keeps a server's statistics current: it flushes modification
//! counts, loads other servers' results and runs auto-analyze for the tables that are assigned to this
//! server.

use std::collections::{BTreeSet, HashMap, VecDeque};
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
use super::store::{StoredStats, TableCounts};
use rutile_catalog::service::Catalog;
use rutile_cluster::peers::PeerRequest;
use rutile_cluster::tasks::{ClusterTask, TaskAssignment};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_schema::model::lock::LockKey;
use rutile_schema::model::{
    ColumnId, ColumnInfo, TableAccess, TableDelta, TableEntry, TableId, TableInfo, TableKind,
};
use rutile_schema::statistics::model::PSEUDO_ROWS_MIN;

/// Interval at which a server checks for new analyses by other servers.
const TICK: Duration = Duration::from_secs(1);
/// Number of ticks between flushes of the modification counts.
const FLUSH_TICKS: u32 = 5;
/// Minimum number of ticks between searches for the statistics of dropped tables.
const REMOVAL_TICKS_MIN: u32 = 10;
/// Number of tables that add a tick to the interval of a search, so that its share of the CPU does not grow
/// with them.
const TABLES_PER_TICK: usize = 5000;
/// Maximum number of tables below [`PSEUDO_ROWS_MIN`] rows that one search selects for auto-analyze, divided
/// among the servers. Their statistics matter least, and a database per customer has very many of them.
const SMALL_TABLES_MAX: usize = 8;
/// Minimum interval between automatic analyses of a table that is still being written.
const AUTO_ANALYZE_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Minimum interval between automatic analyses of any table, as a multiple of the duration of the last
/// analysis.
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
    Box::pin(async move {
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
    })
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
    /// The server-wide memory budget, which this task shares with statements.
    pub memory: Arc<MemoryBudget>,
    /// This server's last automatic analysis of each table.
    pub analyzed: HashMap<TableId, LastAnalysis>,
}

/// The last automatic analysis of a table, which determines when the next analysis may start.
#[derive(Debug)]
pub struct LastAnalysis {
    ended: Instant,
    duration: Duration,
    /// The table's modification count at the previous search.
    modified: u64,
}

impl LastAnalysis {
    /// Records the current modification count and returns whether the table may be analyzed again. A table
    /// whose writes have stopped, as after a load, need not wait for the usual interval.
    fn allows_next(&mut self, modified: u64) -> bool {
        let is_quiet = std::mem::replace(&mut self.modified, modified) == modified;
        let elapsed = self.ended.elapsed();
        elapsed >= self.duration * AUTO_ANALYZE_PAUSE_FACTOR
            && (is_quiet || elapsed >= AUTO_ANALYZE_INTERVAL_MIN)
    }
}

/// The progress of auto-analyze. A table is examined only when its statistics, its definition or the settings
/// change.
#[derive(Default)]
struct Candidates {
    /// The settings and the schema version with which the tables were last examined.
    examined: Option<(AutoAnalyze, i64)>,
    /// The tables below [`PSEUDO_ROWS_MIN`] rows whose statistics were outdated then.
    small: BTreeSet<TableId>,
    /// The other tables whose statistics were outdated then.
    large: BTreeSet<TableId>,
    /// The outdated tables that wait for their analysis.
    due: VecDeque<TableId>,
}

/// Returns the number of ticks between two searches through this many tables.
fn search_ticks(tables: usize) -> u32 {
    1 + (tables / TABLES_PER_TICK) as u32
}

impl StatsWorker {
    /// Runs until `stop` fires, then flushes the pending counts.
    pub async fn run(mut self, settings: impl Fn() -> AutoAnalyze, stop: CancellationToken) {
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
        let mut candidates = Candidates::default();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(TICK) => {}
            }
            tick = tick.wrapping_add(1);
            tokio::select! {
                () = stop.cancelled() => break,
                result = catch_panic("statistics", self.run_tick(tick, &mut candidates, settings())) => {
                    if let Err(error) = result {
                        tracing::info!(%error, "statistics update failed; retrying on the next tick");
                    }
                }
            }
        }
        let _ = tokio::time::timeout(SHUTDOWN_FLUSH_TIMEOUT, self.statistics.flush(&self.client)).await;
    }

    fn run_tick<'a>(
        &'a mut self,
        tick: u32,
        candidates: &'a mut Candidates,
        settings: AutoAnalyze,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.statistics.refresh(&self.client).await?;
            self.statistics.rescale_changed();
            if tick.is_multiple_of(FLUSH_TICKS) {
                self.statistics.flush(&self.client).await?;
            }
            if tick.is_multiple_of(REMOVAL_TICKS_MIN * search_ticks(self.statistics.table_count())) {
                let schema = self.catalog.snapshot();
                self.analyzed.retain(|id, _| schema.table_by_id(*id).is_some());
                self.remove_dropped().await?;
            }
            let changed = self.statistics.take_changed();
            if !settings.enabled {
                *candidates = Candidates::default();
                return Ok(());
            }
            self.examine(changed, candidates, settings);
            if candidates.due.is_empty() {
                for (outdated, limit) in
                    [(&candidates.large, usize::MAX), (&candidates.small, SMALL_TABLES_MAX)]
                {
                    if !outdated.is_empty() && tick.is_multiple_of(search_ticks(outdated.len())) {
                        let assignment = self.catalog.membership().task_assignment().await?;
                        candidates.due.extend(self.find_due(outdated, limit, &assignment, settings));
                    }
                }
            }
            self.analyze_due(&mut candidates.due, settings).await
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

    /// Updates the outdated tables. `changed` has the tables whose statistics have changed since the last
    /// tick.
    fn examine(
        &self,
        mut changed: ahash::AHashSet<TableId>,
        candidates: &mut Candidates,
        settings: AutoAnalyze,
    ) {
        let schema = self.catalog.snapshot();
        match candidates.examined.replace((settings, schema.version())) {
            Some((previous, version)) if previous == settings => {
                changed.extend(schema.tables_changed_since(version).map(|(_, table)| table.id));
            }
            _ => changed.extend(self.statistics.table_ids()),
        }
        for id in changed {
            candidates.small.remove(&id);
            candidates.large.remove(&id);
            if let Some(((_, table), counts)) = schema.table_by_id(id).zip(self.statistics.counts(id))
                && self.is_outdated(table, counts, settings)
            {
                let is_small = (counts.rows as f64) < PSEUDO_ROWS_MIN;
                let outdated = if is_small { &mut candidates.small } else { &mut candidates.large };
                outdated.insert(id);
            }
        }
    }

    /// Returns the `outdated` tables that this server may analyze now, up to its share of `limit`.
    fn find_due(
        &mut self,
        outdated: &BTreeSet<TableId>,
        limit: usize,
        assignment: &TaskAssignment,
        settings: AutoAnalyze,
    ) -> Vec<TableId> {
        let schema = self.catalog.snapshot();
        let mut due = Vec::new();
        let limit = limit.div_ceil(assignment.servers().count().max(1));
        for &id in outdated {
            if due.len() == limit {
                break;
            }
            if !assignment.is_local(ClusterTask::AutoAnalyze(id)) {
                continue;
            }
            let Some(counts) = self.statistics.counts(id) else { continue };
            if self.analyzed.get_mut(&id).is_none_or(|last| last.allows_next(counts.modified))
                && schema.table_by_id(id).is_some_and(|entry| self.is_due(entry, counts, settings))
            {
                due.push(id);
            }
        }
        due
    }

    /// Analyzes tables for about one tick, so that flushes continue however many are due.
    async fn analyze_due(&mut self, due: &mut VecDeque<TableId>, settings: AutoAnalyze) -> Result<()> {
        let deadline = Instant::now() + TICK;
        while let Some(id) = due.pop_front() {
            // The next search follows the new assignment.
            if !self.catalog.membership().is_assigned(ClusterTask::AutoAnalyze(id)).await? {
                due.clear();
                break;
            }
            // The table may have been dropped or analyzed since the search.
            let entry = self.catalog.snapshot().table_by_id(id).cloned();
            let table = match (entry, self.statistics.counts(id)) {
                (Some(entry), Some(counts)) if self.is_due(&entry, counts, settings) => entry.1,
                _ => continue,
            };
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
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }

    fn is_due(&self, (database, table): &TableEntry, counts: TableCounts, settings: AutoAnalyze) -> bool {
        // A dump is loaded under LOCK TABLES … WRITE, and statistics of a part of it would soon be outdated.
        self.is_outdated(table, counts, settings)
            && !self.catalog.metadata_locks().is_write_locked(&LockKey::table(
                self.catalog.name_case(),
                &database.name,
                &table.name,
            ))
    }

    fn is_outdated(&self, table: &TableInfo, counts: TableCounts, settings: AutoAnalyze) -> bool {
        let stats = self.statistics.summary_stats(table);
        let rows = stats.analyzed_rows.max(counts.rows as f64);
        if table.kind != TableKind::Base
            || rows < settings.rows_min as f64
            || table.access() == TableAccess::None
        {
            return false;
        }
        let has_new_index = table
            .indexes
            .iter()
            .any(|index| index.state.is_public() && !stats.indexes.contains_key(&index.id));
        stats.is_pseudo() || has_new_index || counts.modified as f64 > settings.ratio * stats.analyzed_rows
    }
}
