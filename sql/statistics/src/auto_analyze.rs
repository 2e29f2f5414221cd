//! Auto-analyze, as a kind of [job](rutile_cluster::jobs). Each table is assigned to one server, which
//! analyzes its tables one at a time. An analysis is safe to repeat.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_base::{MemoryBudget, MemoryTracker};
use rutile_catalog::service::Catalog;
use rutile_cluster::jobs::{JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::tasks::{ClusterTask, FailoverDelay, TaskAssignment};
use rutile_error::Result;
use rutile_schema::model::lock::LockKey;
use rutile_schema::model::{TableAccess, TableEntry, TableId, TableInfo, TableKind};
use rutile_schema::statistics::model::PSEUDO_ROWS_MIN;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::build::HistogramRequests;
use super::cache::Statistics;
use super::store::TableCounts;
use super::worker::{TICK, analyze, search_ticks};

/// Maximum number of tables below [`PSEUDO_ROWS_MIN`] rows that one search selects for auto-analyze, divided
/// among the servers. Their statistics matter least, and a database per customer has very many of them.
const SMALL_TABLES_MAX: usize = 8;
/// Minimum interval between automatic analyses of a table that is still being written.
const AUTO_ANALYZE_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Minimum interval between automatic analyses of any table, as a multiple of the duration of the last
/// analysis.
const AUTO_ANALYZE_PAUSE_FACTOR: u32 = 10;

/// Settings of auto-analyze.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AutoAnalyze {
    pub enabled: bool,
    /// The ratio of modified rows to analyzed rows above which a table is analyzed again.
    pub ratio: f64,
    /// Minimum row count of a table for auto-analyze.
    pub rows_min: u64,
}

/// The last automatic analysis of a table, which determines when the next analysis may start.
#[derive(Debug)]
struct LastAnalysis {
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

/// Tables whose statistics were outdated when they were last examined.
#[derive(Default)]
struct OutdatedTables {
    tables: BTreeSet<TableId>,
    /// When they were last searched for tables that are due.
    searched_at: Option<Instant>,
}

impl OutdatedTables {
    /// Returns whether it is time for another search, and records the search if so.
    fn begin_search(&mut self) -> bool {
        let interval = TICK * search_ticks(self.tables.len());
        let is_due = !self.tables.is_empty() && self.searched_at.is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            self.searched_at = Some(Instant::now());
        }
        is_due
    }
}

/// The progress of auto-analyze. A table is examined only when its statistics, its definition or the settings
/// change.
#[derive(Default)]
struct Candidates {
    /// The settings and the schema version with which the tables were last examined.
    examined: Option<(AutoAnalyze, i64)>,
    /// The outdated tables below [`PSEUDO_ROWS_MIN`] rows.
    small: OutdatedTables,
    /// The other outdated tables.
    large: OutdatedTables,
    /// The outdated tables that wait for their analysis.
    due: VecDeque<TableId>,
    /// This server's last automatic analysis of each table.
    analyzed: HashMap<TableId, LastAnalysis>,
}

/// The automatic analyses of the tables that are assigned to this server.
pub struct AutoAnalyzer {
    catalog: Arc<Catalog>,
    statistics: Arc<Statistics>,
    /// The server-wide memory budget, which the analyses share with statements.
    memory: Arc<MemoryBudget>,
    settings: Box<dyn Fn() -> AutoAnalyze + Send + Sync>,
    /// Locked during an analysis.
    candidates: Arc<Mutex<Candidates>>,
}

impl JobKind for AutoAnalyzer {
    fn name(&self) -> &'static str {
        "auto-analyze"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(TICK))
    }

    /// Lists only the next table, and no table during an analysis, which always runs to its end.
    fn pending<'a>(self: Arc<Self>, servers: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        Box::pin(async move {
            let Ok(mut candidates) = Arc::clone(&self.candidates).try_lock_owned() else {
                return Ok(Vec::new());
            };
            let Some(entry) = self.next_due(&mut candidates, servers).await? else { return Ok(Vec::new()) };
            let id = entry.1.id;
            let placement = Placement::StartedWhereAssigned {
                task: ClusterTask::AutoAnalyze(id),
                delay: FailoverDelay::UntilUnresponsive,
            };
            Ok(vec![PendingJob::new(JobKey::Analysis(id), placement, move |_| self.run(entry, candidates))])
        })
    }
}

impl AutoAnalyzer {
    /// `settings` returns the current settings.
    pub fn new(
        catalog: Arc<Catalog>,
        statistics: Arc<Statistics>,
        memory: Arc<MemoryBudget>,
        settings: Box<dyn Fn() -> AutoAnalyze + Send + Sync>,
    ) -> AutoAnalyzer {
        AutoAnalyzer { catalog, statistics, memory, settings, candidates: Arc::default() }
    }

    /// Takes the next table that this server should analyze from the queue. An empty queue is filled first.
    async fn next_due(
        &self,
        candidates: &mut Candidates,
        servers: &Servers<'_>,
    ) -> Result<Option<TableEntry>> {
        let settings = (self.settings)();
        let changed = self.statistics.take_changed();
        if !settings.enabled {
            *candidates =
                Candidates { analyzed: std::mem::take(&mut candidates.analyzed), ..Candidates::default() };
            return Ok(None);
        }
        self.examine(changed, candidates, settings);
        let Candidates { small, large, due, analyzed, .. } = candidates;
        if due.is_empty() {
            for (outdated, limit) in [(large, usize::MAX), (small, SMALL_TABLES_MAX)] {
                if outdated.begin_search() {
                    let assignment = servers.view().await?.assignment(FailoverDelay::UntilUnresponsive);
                    due.extend(self.find_due(&outdated.tables, limit, assignment, analyzed, settings));
                }
            }
        }
        // A table may have been dropped, analyzed or assigned to another server since the search.
        let schema = self.catalog.snapshot();
        while let Some(id) = due.pop_front() {
            if let (Some(entry), Some(counts)) = (schema.table_by_id(id), self.statistics.counts(id))
                && self.is_due(entry, counts, settings)
                && servers
                    .view()
                    .await?
                    .assignment(FailoverDelay::UntilUnresponsive)
                    .is_local(ClusterTask::AutoAnalyze(id))
            {
                return Ok(Some(entry.clone()));
            }
        }
        Ok(None)
    }

    /// Updates the outdated tables. `changed` has the tables whose statistics have changed since the last
    /// poll.
    fn examine(
        &self,
        mut changed: ahash::AHashSet<TableId>,
        candidates: &mut Candidates,
        settings: AutoAnalyze,
    ) {
        let schema = self.catalog.snapshot();
        if candidates.examined.is_some_and(|(_, version)| version != schema.version()) {
            candidates.analyzed.retain(|id, _| schema.table_by_id(*id).is_some());
        }
        match candidates.examined.replace((settings, schema.version())) {
            Some((previous, version)) if previous == settings => {
                changed.extend(schema.tables_changed_since(version).map(|(_, table)| table.id));
            }
            _ => changed.extend(self.statistics.table_ids()),
        }
        for id in changed {
            candidates.small.tables.remove(&id);
            candidates.large.tables.remove(&id);
            if let Some(((_, table), counts)) = schema.table_by_id(id).zip(self.statistics.counts(id))
                && self.is_outdated(table, counts, settings)
            {
                let is_small = (counts.rows as f64) < PSEUDO_ROWS_MIN;
                let outdated = if is_small { &mut candidates.small } else { &mut candidates.large };
                outdated.tables.insert(id);
            }
        }
    }

    /// Returns the `outdated` tables that this server may analyze now, up to its share of `limit`.
    fn find_due(
        &self,
        outdated: &BTreeSet<TableId>,
        limit: usize,
        assignment: &TaskAssignment,
        analyzed: &mut HashMap<TableId, LastAnalysis>,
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
            if analyzed.get_mut(&id).is_none_or(|last| last.allows_next(counts.modified))
                && schema.table_by_id(id).is_some_and(|entry| self.is_due(entry, counts, settings))
            {
                due.push(id);
            }
        }
        due
    }

    /// Analyzes a table. A failed analysis is repeated only after the usual interval.
    async fn run(
        self: Arc<Self>,
        (_, table): TableEntry,
        mut candidates: OwnedMutexGuard<Candidates>,
    ) -> Result<()> {
        let started = Instant::now();
        let duration = AUTO_ANALYZE_INTERVAL_MIN / AUTO_ANALYZE_PAUSE_FACTOR;
        candidates.analyzed.insert(table.id, LastAnalysis { ended: started, duration, modified: 0 });
        let memory = Arc::new(MemoryTracker::with_budget(&self.memory, self.memory.limit_bytes() / 2));
        let histograms = HistogramRequests::new();
        match analyze(self.catalog.client(), &self.statistics, &table, &histograms, &memory, true).await {
            Ok(()) => {
                let last = LastAnalysis { ended: Instant::now(), duration: started.elapsed(), modified: 0 };
                candidates.analyzed.insert(table.id, last);
                tracing::info!(table = table.name, "auto-analyzed table");
            }
            Err(error) => tracing::info!(table = table.name, %error, "auto-analyze failed"),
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
            || table.is_unpublished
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
