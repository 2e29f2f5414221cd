//! The per-server statistics cache. The counts and the summary of every table are resident. Whole analyses
//! are loaded on demand into a cache of bounded size, which also retains the earlier analyses that plan
//! baselines refer to.
//!
//! Invariant: an entry holds the stored record of one statistics version, and is only replaced by the record
//! of a version at least as high. So updates may arrive repeatedly and in any order.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use rutile_base::memory;
use rutile_client::Client;
use rutile_error::{Error, Result};
use rutile_schema::model::{IndexInfo, TableDelta, TableId, TableInfo};
use rutile_schema::statistics::TableStats;
use rutile_schema::statistics::model::IndexStats;

use super::history::AnalysisHistory;
use super::store::{
    self, AnalysisSummary, BATCH_TABLES_MAX, StatsWrite, StoredStats, TableCounts, TableRecord, Update,
};

/// Approximate memory of an analysis and the statistics built from it, as a multiple of its encoded size.
const MEMORY_FACTOR: usize = 5;
/// Number of locks among which the loads of analyses are divided by table.
const LOAD_LOCKS: usize = 16;
/// Time for which a statement waits for another statement's load before it starts its own load.
const LOAD_WAIT_MAX: Duration = Duration::from_secs(1);

/// The version and revision of an analysis.
type AnalysisId = (u64, u32);
type AnalysisKey = (TableId, AnalysisId);

/// One server's cache of the statistics of all tables.
#[derive(Debug, Default)]
pub struct Statistics {
    tables: DashMap<TableId, StatsEntry>,
    analyses: AnalysisCache,
    /// Keep the statements that miss the same analysis from all loading it.
    load_locks: [tokio::sync::Mutex<()>; LOAD_LOCKS],
    /// Changes from this server's commits that have not been flushed to the cluster.
    pending: DashMap<TableId, PendingCounts, ahash::RandomState>,
    /// The tables whose counts or summaries may have changed since [`Statistics::take_changed`].
    changed: Mutex<ahash::AHashSet<TableId>>,
    /// Held during a flush, so that a second flush returns only after all earlier changes are stored.
    flush_lock: tokio::sync::Mutex<()>,
    /// Incremented whenever a table's statistics are replaced, which may make earlier plans obsolete.
    generation: AtomicU64,
    /// The statistics version up to which all changes have been applied.
    version: AtomicU64,
    history: AnalysisHistory,
}

#[derive(Debug, Default)]
struct StatsEntry {
    /// The statistics version at which `record` was read or written.
    as_of: u64,
    record: TableRecord,
    /// The counts that planning uses with one version of the definition. They include the pending changes as
    /// of their first use, so that planning does not contend with commits.
    planned: Option<(i64, Option<TableCounts>)>,
}

/// The unflushed changes of one table. Commits add to them under the map's shared lock, and a flush removes
/// them under its exclusive lock.
#[derive(Debug, Default)]
struct PendingCounts {
    rows: AtomicI64,
    modified: AtomicU64,
}

impl PendingCounts {
    fn add(&self, change: &TableDelta) {
        self.rows.fetch_add(change.rows, Ordering::Relaxed);
        self.modified.fetch_add(change.modified, Ordering::Relaxed);
    }

    fn counts(&self) -> TableCounts {
        TableCounts {
            rows: self.rows.load(Ordering::Relaxed),
            modified: self.modified.load(Ordering::Relaxed),
        }
    }
}

fn id_of(summary: &AnalysisSummary) -> AnalysisId {
    (summary.version, summary.revision)
}

fn total(flushed: Option<TableCounts>, pending: Option<TableCounts>) -> Option<TableCounts> {
    flushed.or(pending).map(|_| flushed.unwrap_or_default().plus(pending.unwrap_or_default()))
}

fn pseudo(counts: Option<TableCounts>) -> Arc<TableStats> {
    Arc::new(TableStats::pseudo(counts.map(|counts| counts.rows as f64)))
}

/// Returns the current number of rows and of modifications of an analyzed table.
fn scale(analyzed_rows: f64, counts: Option<TableCounts>) -> (f64, f64) {
    counts.map_or((analyzed_rows, 0.0), |counts| (counts.rows as f64, counts.modified as f64))
}

/// One analysis of a table, in memory.
#[derive(Debug)]
pub struct Analysis {
    key: AnalysisKey,
    stored: StoredStats,
    /// The statistics that were last built from `stored`, with the version of the definition that they are
    /// for.
    built: RwLock<Option<(i64, Arc<TableStats>)>>,
    weight_bytes: usize,
}

impl Analysis {
    fn stats(&self, table: &TableInfo, counts: Option<TableCounts>) -> Arc<TableStats> {
        let (rows, modified) = scale(self.stored.rows, counts);
        let built = self.built.read().clone();
        let stats = match built.filter(|(version, _)| *version == table.version) {
            Some((_, stats)) if stats.rows == rows && stats.modified == modified => return stats,
            Some((_, stats)) => stats.scaled(rows, modified),
            None => self.stored.stats(table).scaled(rows, modified),
        };
        let stats = Arc::new(stats);
        *self.built.write() = Some((table.version, Arc::clone(&stats)));
        stats
    }
}

#[derive(Debug)]
struct AnalysisCache(Cache<AnalysisKey, Arc<Analysis>, AnalysisWeighter>);

#[derive(Clone)]
struct AnalysisWeighter;

impl Weighter<AnalysisKey, Arc<Analysis>> for AnalysisWeighter {
    fn weight(&self, _: &AnalysisKey, analysis: &Arc<Analysis>) -> u64 {
        analysis.weight_bytes as u64
    }
}

fn capacity_bytes() -> usize {
    memory::cache_bytes(memory::limit_bytes() / 32)
}

impl Default for AnalysisCache {
    fn default() -> AnalysisCache {
        // An entry must fit into its shard, so the cache has a single shard.
        let mut options = OptionsBuilder::new();
        options.shards(1).estimated_items_capacity(1024).weight_capacity(capacity_bytes() as u64);
        let options = options.build().expect("the capacities are set");
        let hasher = DefaultHashBuilder::default();
        let lifecycle = DefaultLifecycle::default();
        AnalysisCache(Cache::with_options(options, AnalysisWeighter, hasher, lifecycle))
    }
}

impl AnalysisCache {
    fn insert(&self, table: TableId, stored: StoredStats, encoded_bytes: usize) -> Arc<Analysis> {
        let key = (table, (stored.version, stored.revision));
        // An analysis that the cache refused would be loaded for every statement.
        let weight_bytes = (size_of::<Analysis>() + MEMORY_FACTOR * encoded_bytes).min(capacity_bytes() / 2);
        let analysis = Arc::new(Analysis { key, stored, built: RwLock::new(None), weight_bytes });
        self.0.insert(key, Arc::clone(&analysis));
        analysis
    }
}

impl memory::Cache for Statistics {
    fn trim(&self) {
        self.analyses.0.set_capacity(capacity_bytes() as u64);
    }
}

/// The identities of the analyses of some tables, so that a plan can be rebuilt with earlier statistics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StatsSnapshot(Vec<(TableId, Option<AnalysisId>)>);

impl StatsSnapshot {
    /// Returns whether both snapshots are of the same tables. A table that was created again is another
    /// table.
    pub fn has_same_tables(&self, other: &StatsSnapshot) -> bool {
        self.0.iter().map(|(table, _)| table).eq(other.0.iter().map(|(table, _)| table))
    }
}

impl Statistics {
    /// Returns this server's recent analyses.
    pub fn history(&self) -> &AnalysisHistory {
        &self.history
    }

    /// Returns a table's statistics, which are pseudo statistics if it was never analyzed. Returns `None` if
    /// its analysis is neither in `loaded` nor in the cache.
    pub fn try_table_stats(&self, table: &TableInfo, loaded: &[Arc<Analysis>]) -> Option<Arc<TableStats>> {
        let TableRecord { counts, summary } = self.planned_record(table);
        let Some(summary) = summary else { return Some(pseudo(counts)) };
        let key = (table.id, id_of(&summary));
        let own = || loaded.iter().find(|analysis| analysis.key == key).cloned();
        Some(self.analyses.0.get(&key).or_else(own)?.stats(table, counts))
    }

    /// Returns a table's statistics without the statistics of its columns and without quantiles. They are
    /// always in memory.
    pub fn summary_stats(&self, table: &TableInfo) -> Arc<TableStats> {
        let TableRecord { counts, summary } = self.planned_record(table);
        let Some(summary) = summary else { return pseudo(counts) };
        let (rows, modified) = scale(summary.rows, counts);
        let indexes = summary.indexes.iter().cloned();
        let indexes = indexes.map(|(id, ndvs)| (id, IndexStats { ndvs, quantiles: Vec::new() }));
        Arc::new(TableStats {
            rows,
            version: summary.version,
            analyzed_rows: summary.rows,
            modified,
            columns: Arc::default(),
            indexes: Arc::new(indexes.collect()),
        })
    }

    /// Returns a table's statistics, and loads its analysis if necessary.
    ///
    /// # Errors
    ///
    /// Fails if a read from the cluster fails or stored statistics are corrupt.
    pub async fn table_stats(&self, client: &Client, table: &TableInfo) -> Result<Arc<TableStats>> {
        if let Some(stats) = self.try_table_stats(table, &[]) {
            return Ok(stats);
        }
        let analysis = self.read_analysis(client, table.id).await?;
        let counts = self.counts(table.id);
        Ok(analysis.map_or_else(|| pseudo(counts), |analysis| analysis.stats(table, counts)))
    }

    /// Returns the last analysis of each of `tables` that has been analyzed, and loads it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if a read from the cluster fails or stored statistics are corrupt.
    pub async fn load_analyses(&self, client: &Client, tables: &[TableId]) -> Result<Vec<Arc<Analysis>>> {
        let mut analyses = Vec::with_capacity(tables.len());
        for table in tables {
            let lock = &self.load_locks[table.0 as usize % LOAD_LOCKS];
            let _guard = tokio::time::timeout(LOAD_WAIT_MAX, lock.lock()).await;
            let cached = self.analysis_id(*table).and_then(|id| self.analyses.0.get(&(*table, id)));
            match cached {
                Some(analysis) => analyses.push(analysis),
                None => analyses.extend(self.read_analysis(client, *table).await?),
            }
        }
        Ok(analyses)
    }

    /// Reads a table's last analysis from the cluster, and caches it.
    fn read_analysis<'a>(
        &'a self,
        client: &'a Client,
        table: TableId,
    ) -> BoxFuture<'a, Result<Option<Arc<Analysis>>>> {
        Box::pin(async move {
            let (update, stored) = store::analysis(client, table).await?;
            let analysis = stored.map(|(stored, bytes)| self.analyses.insert(table, stored, bytes));
            self.apply(update);
            Ok(analysis)
        })
    }

    /// Reads the result of a table's last analysis from the cluster.
    pub(super) async fn stored(&self, client: &Client, table: TableId) -> Result<Option<StoredStats>> {
        Ok(self.read_analysis(client, table).await?.map(|analysis| analysis.stored.clone()))
    }

    /// Gives a table the last analysis of another table with the same columns and indexes. Returns whether
    /// such an analysis exists.
    ///
    /// # Errors
    ///
    /// Fails if the analysis cannot be read or written.
    pub async fn copy_analysis(&self, client: &Client, from: TableId, to: TableId) -> Result<bool> {
        let Some(stored) = self.stored(client, from).await? else { return Ok(false) };
        self.put(client, to, stored, false).await?;
        Ok(true)
    }

    /// Stores an analysis. If `recount` is true, also resets the table's counts to the analyzed row count.
    pub(super) async fn put(
        &self,
        client: &Client,
        table: TableId,
        stored: StoredStats,
        recount: bool,
    ) -> Result<()> {
        let encoded = store::encode(&stored)?;
        let summary = Arc::new(stored.summary());
        let encoded_bytes = encoded.len();
        let write = StatsWrite::Analysis { table, encoded, summary, recount };
        let update = write.commit(client).await?;
        self.analyses.insert(table, stored, encoded_bytes);
        self.apply(update);
        Ok(())
    }

    /// Returns a table's summary, and the counts that planning uses.
    fn planned_record(&self, table: &TableInfo) -> TableRecord {
        match self.tables.get(&table.id) {
            None => return TableRecord::default(),
            Some(entry) => {
                if let Some((version, counts)) = entry.planned
                    && version == table.version
                {
                    return TableRecord { counts, summary: entry.record.summary.clone() };
                }
            }
        }
        let Some(mut entry) = self.tables.get_mut(&table.id) else { return TableRecord::default() };
        let pending = self.pending_counts(table.id).filter(|pending| *pending != TableCounts::default());
        let counts = total(entry.record.counts, pending);
        entry.planned = Some((table.version, counts));
        TableRecord { counts, summary: entry.record.summary.clone() }
    }

    fn summary(&self, table: TableId) -> Option<Arc<AnalysisSummary>> {
        self.tables.get(&table).and_then(|entry| entry.record.summary.clone())
    }

    fn analysis_id(&self, table: TableId) -> Option<AnalysisId> {
        self.summary(table).as_deref().map(id_of)
    }

    /// Returns whether a column of the table has a MySQL histogram.
    pub fn has_histograms(&self, table: TableId) -> bool {
        self.summary(table).is_some_and(|summary| summary.has_histograms)
    }

    fn pending_counts(&self, table: TableId) -> Option<TableCounts> {
        self.pending.get(&table).map(|pending| pending.counts())
    }

    /// Returns a table's row count and its modification count since the last analysis, if they are known.
    pub fn counts(&self, table: TableId) -> Option<TableCounts> {
        let flushed = self.tables.get(&table).and_then(|entry| entry.record.counts);
        total(flushed, self.pending_counts(table))
    }

    /// Returns the NDV of an index's columns up to and including `position`; 0 if the index was not analyzed.
    pub fn cardinality(&self, table: &TableInfo, index: &IndexInfo, position: usize) -> u64 {
        self.summary_stats(table).prefix_ndv(index, position + 1).map_or(0, |ndv| ndv.round() as u64)
    }

    /// Returns a counter that is incremented whenever a table's statistics are replaced.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Returns the tables that have statistics, or had pending changes at the last
    /// [`Statistics::rescale_changed`].
    pub(super) fn table_ids(&self) -> Vec<TableId> {
        self.tables.iter().map(|entry| *entry.key()).collect()
    }

    /// Returns the number of [`Statistics::table_ids`].
    pub(super) fn table_count(&self) -> usize {
        self.tables.len()
    }

    /// Returns the tables whose records have been replaced, or that had pending changes at a
    /// [`Statistics::rescale_changed`], since the last call.
    pub(super) fn take_changed(&self) -> ahash::AHashSet<TableId> {
        std::mem::take(&mut *self.changed.lock())
    }

    /// Records the changes of a committed transaction.
    pub fn record_changes(&self, changes: &[TableDelta]) {
        for change in changes {
            if let Some(pending) = self.pending.get(&change.table) {
                pending.add(change);
                continue;
            }
            self.pending.entry(change.table).or_default().add(change);
        }
    }

    /// Takes a snapshot of the analyses of `tables`.
    pub fn snapshot<'t>(&self, tables: impl Iterator<Item = &'t Arc<TableInfo>>) -> StatsSnapshot {
        StatsSnapshot(tables.map(|table| (table.id, self.analysis_id(table.id))).collect())
    }

    /// Returns the statistics of `tables` from the analyses in `snapshot`, scaled to the current row counts.
    /// Returns `None` if one of them has been evicted.
    pub fn at_snapshot<'t>(
        &self,
        snapshot: &StatsSnapshot,
        tables: impl Iterator<Item = &'t Arc<TableInfo>>,
    ) -> Option<Vec<(TableId, Arc<TableStats>)>> {
        let mut earlier = Vec::new();
        for table in tables {
            // Ignore modifications, so that the earlier statistics do not count as outdated.
            let counts = self.counts(table.id).map(|counts| TableCounts { modified: 0, ..counts });
            let stats = match snapshot.0.iter().find(|(id, _)| *id == table.id) {
                Some((_, Some(analysis))) => {
                    self.analyses.0.get(&(table.id, *analysis))?.stats(table, counts)
                }
                _ => pseudo(counts),
            };
            earlier.push((table.id, stats));
        }
        Some(earlier)
    }

    /// Installs the records that are not older than the cached records.
    fn apply(&self, update: Update) {
        let version = update.version;
        let mut is_replaced = false;
        for (table, record) in update.records {
            let is_empty = record.counts.is_none() && record.summary.is_none();
            let mut entry = self.tables.entry(table).or_default();
            if entry.as_of > version {
                continue;
            }
            is_replaced |= entry.record.summary.as_deref().map(id_of) != record.summary.as_deref().map(id_of);
            *entry = StatsEntry { as_of: version, record, planned: None };
            drop(entry);
            self.changed.lock().insert(table);
            // A late update may bring a dropped table back, until the worker removes it again.
            if is_empty {
                self.tables.remove_if(&table, |_, entry| entry.as_of == version);
            }
        }
        if is_replaced {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Loads the counts and summaries of all tables from the cluster.
    ///
    /// # Errors
    ///
    /// Fails if a request to the cluster fails or stored statistics are corrupt.
    pub fn load<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut update = store::all(client).await?;
            // A table without a record has been removed.
            for table in self.table_ids() {
                update.records.entry(table).or_default();
            }
            self.advance(update);
            Ok(())
        })
    }

    /// Applies an update that has all changes up to its version.
    fn advance(&self, update: Update) {
        let version = update.version;
        self.apply(update);
        self.version.fetch_max(version, Ordering::AcqRel);
    }

    /// Loads the counts and summaries that any server has changed so far.
    pub(super) fn catch_up<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let known = self.version.load(Ordering::Acquire);
            let Some(update) = store::changes_since(client, known).await? else {
                return self.load(client).await;
            };
            self.advance(update);
            Ok(())
        })
    }

    /// Like [`Statistics::catch_up`], but costs only one request if nothing has changed.
    pub(super) async fn refresh(&self, client: &Client) -> Result<()> {
        if store::version(client).await? == self.version.load(Ordering::Acquire) {
            Ok(())
        } else {
            self.catch_up(client).await
        }
    }

    fn pending_tables(&self) -> Vec<TableId> {
        self.pending.iter().map(|entry| *entry.key()).collect()
    }

    /// Has planning use this server's pending changes, without flushing them.
    pub(super) fn rescale_changed(&self) {
        for table in self.pending_tables() {
            self.tables.entry(table).or_default().planned = None;
            self.changed.lock().insert(table);
        }
    }

    fn take_pending(&self, tables: &[TableId]) -> Vec<(TableId, TableCounts)> {
        let removed = tables.iter().filter_map(|table| self.pending.remove(table));
        removed.map(|(table, pending)| (table, pending.counts())).collect()
    }

    /// Writes this server's pending changes to the cluster.
    pub(super) async fn flush(&self, client: &Client) -> Result<()> {
        let _guard = self.flush_lock.lock().await;
        let changed = self.pending_tables();
        for tables in changed.chunks(BATCH_TABLES_MAX) {
            let changes = self.take_pending(tables);
            let written = StatsWrite::AddCounts(&changes).commit(client).await;
            // Retry with the next flush, unless the commit may have succeeded.
            if written.as_ref().is_err_and(|error| *error != Error::ResultUndetermined) {
                for (table, TableCounts { rows, modified }) in changes {
                    self.record_changes(&[TableDelta { table, rows, modified }]);
                }
            }
            self.apply(written?);
        }
        Ok(())
    }

    /// Deletes the statistics of dropped tables.
    pub(super) async fn remove_tables(&self, client: &Client, dropped: &[TableId]) -> Result<()> {
        for tables in dropped.chunks(BATCH_TABLES_MAX) {
            self.take_pending(tables);
            let update = StatsWrite::Remove(tables).commit(client).await?;
            self.apply(update);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;
    use rutile_schema::model::{IndexId, TableKind};
    use rutile_types::Collation;

    use super::*;

    const TABLE: TableId = TableId(7);

    fn table() -> Arc<TableInfo> {
        Arc::new(TableInfo::new(TABLE, "t".into(), TableKind::Base, Collation::DEFAULT))
    }

    /// Returns an analysis of 5,000 rows.
    fn stored(version: u64) -> StoredStats {
        let index = IndexStats { ndvs: vec![50.0], quantiles: Vec::new() };
        let indexes = Arc::new(HashMap::from([(IndexId(1), index)]));
        StoredStats::from_stats(&TableStats { version, indexes, ..TableStats::pseudo(Some(5000.0)) })
    }

    fn update(version: u64, rows: i64, analysis: Option<u64>) -> Update {
        let summary = analysis.map(|version| Arc::new(stored(version).summary()));
        let record = TableRecord { counts: Some(TableCounts { rows, modified: 0 }), summary };
        Update { version, records: [(TABLE, record)].into() }
    }

    #[test]
    fn updates_in_any_order_leave_the_newest_record() {
        for seed in 0..20 {
            let mut versions: Vec<u64> = (1..=10).chain(1..=10).collect();
            versions.shuffle(&mut StdRng::seed_from_u64(seed));
            let statistics = Statistics::default();
            let table = table();
            let mut newest = 0u64;
            for version in versions {
                let generation = statistics.generation();
                statistics.apply(update(version, version as i64, Some(version)));
                assert_eq!(statistics.generation() > generation, version > newest, "seed {seed}");
                newest = newest.max(version);
                let stats = statistics.summary_stats(&table);
                assert_eq!((stats.version, stats.rows), (newest, newest as f64), "seed {seed}");
            }
            statistics.apply(Update { version: 11, records: [(TABLE, TableRecord::default())].into() });
            assert_eq!(statistics.table_count(), 0);
        }
    }

    #[test]
    fn stored_and_pending_changes_are_reported_once() {
        let statistics = Statistics::default();
        statistics.apply(update(1, 3000, None));
        assert!(statistics.take_changed().contains(&TABLE));
        statistics.rescale_changed();
        assert!(statistics.take_changed().is_empty());
        statistics.record_changes(&[TableDelta { table: TABLE, rows: 1, modified: 1 }]);
        statistics.rescale_changed();
        assert!(statistics.take_changed().contains(&TABLE));
    }

    #[test]
    fn flushes_beside_commits_take_every_change_once() {
        let statistics = Statistics::default();
        let mut taken = Vec::new();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..5000 {
                        statistics.record_changes(&[TableDelta { table: TABLE, rows: 1, modified: 2 }]);
                    }
                });
            }
            for _ in 0..5000 {
                taken.extend(statistics.take_pending(&[TABLE]));
            }
        });
        taken.extend(statistics.take_pending(&[TABLE]));
        let sum = taken.iter().fold(TableCounts::default(), |sum, (_, counts)| sum.plus(*counts));
        assert_eq!(sum, TableCounts { rows: 20_000, modified: 40_000 });
    }

    #[test]
    fn table_without_analysis_needs_no_load() {
        let statistics = Statistics::default();
        statistics.apply(update(1, 3000, None));
        let stats = statistics.try_table_stats(&table(), &[]).expect("pseudo statistics");
        assert_eq!(*stats, TableStats::pseudo(Some(3000.0)));
        assert_eq!(statistics.generation(), 0);
    }

    #[test]
    fn evicted_analysis_leaves_its_summary() {
        let statistics = Statistics::default();
        let tables = [table()];
        let first = statistics.analyses.insert(TABLE, stored(100), 1000);
        statistics.apply(update(1, 6000, Some(100)));
        let stats = statistics.try_table_stats(&tables[0], &[]).expect("the analysis is cached");
        assert_eq!((stats.version, stats.rows, stats.analyzed_rows), (100, 6000.0, 5000.0));
        let snapshot = statistics.snapshot(tables.iter());
        assert_eq!(statistics.at_snapshot(&snapshot, tables.iter()), Some(vec![(TABLE, Arc::clone(&stats))]));

        statistics.analyses.0.clear();
        let loaded = [first];
        assert_eq!(statistics.try_table_stats(&tables[0], &[]), None);
        assert_eq!(statistics.at_snapshot(&snapshot, tables.iter()), None);
        assert_eq!(statistics.summary_stats(&tables[0]), stats);
        assert_eq!(statistics.try_table_stats(&tables[0], &loaded), Some(stats));

        statistics.apply(update(2, 6000, Some(200)));
        assert_eq!(statistics.try_table_stats(&tables[0], &loaded), None, "the loaded analysis is outdated");
    }
}
