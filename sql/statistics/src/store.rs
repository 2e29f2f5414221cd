//! Persistent storage of statistics in the cluster.
//!
//! ```text
//! mstat/v            version counter in decimal, incremented by each write; servers poll it
//! mstat/d version    the IDs of the tables that this version changed, as JSON
//! mstat/t table_id   result of the table's last analysis: StoredStats as JSON
//! mstat/s table_id   its summary: AnalysisSummary as JSON
//! mstat/c table_id   row count and modification count: TableCounts as JSON
//! ```
//!
//! A version commits together with its diff and its records, so a server that follows the diffs misses no
//! change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{Client, ScanOptions, Snapshot, Transaction, TxnMode, TxnOptions};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_types::{Datum, Decimal, Duration, Time};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use rutile_error::{Error, Result};
use rutile_schema::model::{ColumnId, IndexId, IndexInfo, TableId, TableInfo};
use rutile_schema::statistics::model::{
    Bucket, ColumnStats, Histogram, IndexStats, MysqlHistogram, Quantile, TableStats, TopValue, encode_key,
};

const VERSION_KEY: &[u8] = b"mstat/v";
const DIFF_PREFIX: &[u8] = b"mstat/d";
const TABLE_PREFIX: &[u8] = b"mstat/t";
const SUMMARY_PREFIX: &[u8] = b"mstat/s";
const COUNTS_PREFIX: &[u8] = b"mstat/c";
/// Number of versions whose diffs are retained. A server that falls further behind reads all records.
const DIFFS_MAX: u64 = 4096;
/// Maximum number of tables whose counts one transaction writes or one request reads.
pub(super) const BATCH_TABLES_MAX: usize = 512;
/// Maximum number of attempts of a write that conflicts with other servers.
const ATTEMPTS_MAX: u32 = 40;

/// A table's row count and modification count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCounts {
    /// Row count, maintained from counted inserts and deletes.
    pub rows: i64,
    /// Rows inserted, updated and deleted since the table was last analyzed.
    pub modified: u64,
}

impl TableCounts {
    /// Returns these counts after a change.
    pub(super) fn plus(self, change: TableCounts) -> TableCounts {
        TableCounts { rows: (self.rows + change.rows).max(0), modified: self.modified + change.modified }
    }
}

/// The part of an analysis that every server keeps in memory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct AnalysisSummary {
    pub version: u64,
    pub revision: u32,
    pub rows: f64,
    /// The NDVs of the prefixes of each index.
    pub indexes: Vec<(IndexId, Vec<f64>)>,
    /// Whether a column has a MySQL histogram.
    pub has_histograms: bool,
}

/// The counts and the summary of a table. A table without either has no statistics.
#[derive(Debug, Clone, Default)]
pub(super) struct TableRecord {
    pub counts: Option<TableCounts>,
    pub summary: Option<Arc<AnalysisSummary>>,
}

/// The records of some tables as of one version.
#[derive(Debug, Default)]
pub(super) struct Update {
    pub version: u64,
    pub records: BTreeMap<TableId, TableRecord>,
}

/// The persistent result of analyzing a table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredStats {
    /// The timestamp of the snapshot.
    pub version: u64,
    /// Number of changes made to this result without re-analyzing the table.
    #[serde(default)]
    #[serde(rename = "edition")]
    pub revision: u32,
    pub rows: f64,
    columns: Vec<StoredColumn>,
    indexes: Vec<(IndexId, Vec<f64>)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    quantiles: Vec<(IndexId, Vec<StoredQuantile>)>,
}

/// A quantile of an index as (values, row fraction of each prefix).
type StoredQuantile = (Vec<StoredValue>, Vec<f32>);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct StoredColumn {
    id: ColumnId,
    ndv: f64,
    nulls: f64,
    bytes: f64,
    correlation: f64,
    top: Vec<(StoredValue, f64)>,
    buckets: Vec<StoredBucket>,
    #[serde(default)]
    rows: Vec<StoredValue>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "shown")]
    mysql_histogram: Option<MysqlHistogram>,
}

/// A bucket as (low, high, row fraction, fraction equal to high, NDV).
type StoredBucket = (StoredValue, StoredValue, f64, f64, f64);

#[derive(Debug, Clone, Serialize, Deserialize)]
enum StoredValue {
    #[serde(rename = "n")]
    Null,
    #[serde(rename = "i")]
    Int(i64),
    #[serde(rename = "u")]
    UInt(u64),
    /// The bit pattern of an `f64`.
    #[serde(rename = "f")]
    Double(u64),
    #[serde(rename = "d")]
    Decimal(String),
    #[serde(rename = "s")]
    Text(String),
    /// Hex-encoded bytes.
    #[serde(rename = "b")]
    Bytes(String),
    #[serde(rename = "t")]
    Time(u64),
    #[serde(rename = "l")]
    Duration(i64),
}

impl From<&Datum> for StoredValue {
    fn from(value: &Datum) -> StoredValue {
        match value {
            Datum::Null => StoredValue::Null,
            Datum::Int(v) => StoredValue::Int(*v),
            Datum::UInt(v) => StoredValue::UInt(*v),
            Datum::Double(v) => StoredValue::Double(v.to_bits()),
            Datum::Decimal(v) => StoredValue::Decimal(v.to_string()),
            Datum::String(v) => StoredValue::Text(v.clone()),
            Datum::Bytes(v) => StoredValue::Bytes(hex::encode(v)),
            Datum::Time(v) => StoredValue::Time(v.0),
            Datum::Duration(v) => StoredValue::Duration(v.0),
        }
    }
}

impl StoredValue {
    fn datum(&self) -> Option<Datum> {
        Some(match self {
            StoredValue::Null => Datum::Null,
            StoredValue::Int(v) => Datum::Int(*v),
            StoredValue::UInt(v) => Datum::UInt(*v),
            StoredValue::Double(v) => Datum::Double(f64::from_bits(*v)),
            StoredValue::Decimal(v) => Datum::Decimal(Decimal::parse(v)?),
            StoredValue::Text(v) => Datum::String(v.clone()),
            StoredValue::Bytes(v) => Datum::Bytes(hex::decode(v).ok()?),
            StoredValue::Time(v) => Datum::Time(Time(*v)),
            StoredValue::Duration(v) => Datum::Duration(Duration(*v)),
        })
    }
}

impl StoredStats {
    /// Converts statistics to their stored form.
    pub fn from_stats(stats: &TableStats) -> StoredStats {
        let mut columns: Vec<StoredColumn> = stats.columns.iter().map(|(id, c)| column(*id, c)).collect();
        columns.sort_by_key(|column| column.id);
        let mut sorted: Vec<(&IndexId, &IndexStats)> = stats.indexes.iter().collect();
        sorted.sort_by_key(|(id, _)| **id);
        let indexes = sorted.iter().map(|(id, index)| (**id, index.ndvs.clone())).collect();
        let quantile = |quantile: &Quantile| -> StoredQuantile {
            (quantile.values.iter().map(StoredValue::from).collect(), quantile.fractions.clone())
        };
        let composite = sorted.iter().filter(|(_, index)| !index.quantiles.is_empty());
        let quantiles =
            composite.map(|(id, index)| (**id, index.quantiles.iter().map(quantile).collect())).collect();
        StoredStats {
            version: stats.version,
            revision: 0,
            rows: stats.analyzed_rows,
            columns,
            indexes,
            quantiles,
        }
    }

    /// Drops a column's MySQL histogram and returns whether there was one. The optimizer's statistics are
    /// unaffected.
    pub fn drop_histogram(&mut self, column: ColumnId) -> bool {
        let Some(stored_column) = self.columns.iter_mut().find(|stored| stored.id == column) else {
            return false;
        };
        let dropped = stored_column.mysql_histogram.take().is_some();
        self.revision += u32::from(dropped);
        dropped
    }

    /// Keeps only what is known about `columns`, and about the indexes of `table` that have no other columns.
    pub(super) fn retain_columns(&mut self, columns: &[ColumnId], table: &TableInfo) {
        let is_retained = |id: IndexId| {
            let index = table.indexes.iter().find(|index| index.id == id);
            index.is_some_and(|index| index.columns.iter().all(|part| columns.contains(&part.column)))
        };
        self.columns.retain(|column| columns.contains(&column.id));
        self.indexes.retain(|(id, _)| is_retained(*id));
        self.quantiles.retain(|(id, _)| is_retained(*id));
    }

    pub(super) fn summary(&self) -> AnalysisSummary {
        AnalysisSummary {
            version: self.version,
            revision: self.revision,
            rows: self.rows,
            indexes: self.indexes.clone(),
            has_histograms: self.columns.iter().any(|column| column.mysql_histogram.is_some()),
        }
    }

    /// Builds the statistics for the table's current definition, omitting columns that were dropped or whose
    /// values no longer fit their type.
    pub fn stats(&self, table: &TableInfo) -> TableStats {
        let mut columns = HashMap::with_capacity(self.columns.len());
        for stored in &self.columns {
            let Some(info) = table.columns.iter().find(|column| column.id == stored.id) else { continue };
            if let Some(stats) = stored.stats(&info.ty) {
                columns.insert(stored.id, stats);
            }
        }
        let indexes = self.indexes.iter().map(|(id, ndvs)| {
            let index = table.indexes.iter().find(|index| index.id == *id);
            let quantiles = index.and_then(|index| self.index_quantiles(table, index)).unwrap_or_default();
            (*id, IndexStats { ndvs: ndvs.clone(), quantiles })
        });
        TableStats {
            rows: self.rows,
            version: self.version,
            analyzed_rows: self.rows,
            modified: 0.0,
            columns: Arc::new(columns),
            indexes: Arc::new(indexes.collect()),
        }
    }

    /// Returns the quantiles of an index, unless it has none or their values no longer fit its columns.
    fn index_quantiles(&self, table: &TableInfo, index: &IndexInfo) -> Option<Vec<Quantile>> {
        let (_, stored) = self.quantiles.iter().find(|(id, _)| *id == index.id)?;
        let mut quantiles = Vec::with_capacity(stored.len());
        for (values, fractions) in stored {
            let values: Vec<Datum> = values.iter().map(StoredValue::datum).collect::<Option<_>>()?;
            let parts = values.iter().zip(&index.columns);
            let keys = parts.map(|(value, part)| encode_key(value, &table.columns[part.offset].ty));
            let keys = keys.collect::<Option<_>>()?;
            quantiles.push(Quantile { values, keys, fractions: fractions.clone() });
        }
        Some(quantiles)
    }
}

fn column(id: ColumnId, stats: &ColumnStats) -> StoredColumn {
    let bucket = |bucket: &Bucket| -> StoredBucket {
        let Bucket { low, high, fraction, high_fraction, ndv, .. } = bucket;
        (low.into(), high.into(), *fraction, *high_fraction, *ndv)
    };
    StoredColumn {
        id,
        ndv: stats.ndv,
        nulls: stats.null_fraction,
        bytes: stats.average_bytes,
        correlation: stats.correlation,
        top: stats.top_n.iter().map(|top| ((&top.value).into(), top.fraction)).collect(),
        buckets: stats.histogram.buckets.iter().map(bucket).collect(),
        rows: stats.rows.iter().map(|(value, _)| value.into()).collect(),
        mysql_histogram: stats.mysql_histogram.clone(),
    }
}

impl StoredColumn {
    fn stats(&self, ty: &rutile_types::FieldType) -> Option<ColumnStats> {
        let keyed = |stored: &StoredValue| -> Option<(Datum, Vec<u8>)> {
            let value = stored.datum()?;
            let key = encode_key(&value, ty)?;
            Some((value, key))
        };
        let mut top_n = Vec::with_capacity(self.top.len());
        for (value, fraction) in &self.top {
            let (value, key) = keyed(value)?;
            top_n.push(TopValue { value, key, fraction: *fraction });
        }
        let mut buckets = Vec::with_capacity(self.buckets.len());
        for (low, high, fraction, high_fraction, ndv) in &self.buckets {
            let (low, low_key) = keyed(low)?;
            let (high, high_key) = keyed(high)?;
            let fraction = *fraction;
            let high_fraction = *high_fraction;
            let ndv = *ndv;
            buckets.push(Bucket { low, high, low_key, high_key, fraction, high_fraction, ndv });
        }
        Some(ColumnStats {
            ndv: self.ndv,
            null_fraction: self.nulls,
            average_bytes: self.bytes,
            top_n,
            histogram: Histogram { buckets },
            correlation: self.correlation,
            rows: self.rows.iter().map(keyed).collect::<Option<_>>()?,
            mysql_histogram: self.mysql_histogram.clone(),
        })
    }
}

fn number_key(prefix: &[u8], number: i64) -> Bytes {
    let mut key = prefix.to_vec();
    codec::encode_i64(&mut key, number);
    key.into()
}

fn id_key(prefix: &[u8], table: TableId) -> Bytes {
    number_key(prefix, table.0)
}

fn diff_key(version: u64) -> Bytes {
    number_key(DIFF_PREFIX, version as i64)
}

fn table_of_key(prefix: &[u8], key: &[u8]) -> Result<TableId> {
    let id = codec::decode_i64(&mut &key[prefix.len()..]);
    id.map(TableId).map_err(|_| Error::internal("statistics key is corrupt"))
}

pub(super) fn encode<T: Serialize>(value: &T) -> Result<Bytes> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(|error| Error::internal(format!("failed to encode statistics: {error}")))
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    serde_json::from_slice(value)
        .map_err(|error| Error::internal(format!("stored statistics are corrupt: {error}")))
}

/// Decodes the value of `key` in the result of a batch get.
fn decode_entry<T: DeserializeOwned>(values: &HashMap<Bytes, Bytes>, key: &[u8]) -> Result<Option<T>> {
    values.get(key).map(|value| decode(value)).transpose()
}

/// Returns the keys of the version and of the records of `tables`.
fn update_keys(tables: &[TableId]) -> Vec<Bytes> {
    let mut keys = vec![Bytes::from_static(VERSION_KEY)];
    for table in tables {
        keys.extend([id_key(COUNTS_PREFIX, *table), id_key(SUMMARY_PREFIX, *table)]);
    }
    keys
}

/// Decodes the values of [`update_keys`].
fn decode_update(values: &HashMap<Bytes, Bytes>, tables: &[TableId]) -> Result<Update> {
    let mut records = BTreeMap::new();
    for table in tables {
        let counts: Option<TableCounts> = decode_entry(values, &id_key(COUNTS_PREFIX, *table))?;
        let summary: Option<AnalysisSummary> = decode_entry(values, &id_key(SUMMARY_PREFIX, *table))?;
        records.insert(*table, TableRecord { counts, summary: summary.map(Arc::new) });
    }
    Ok(Update { version: decode_entry::<u64>(values, VERSION_KEY)?.unwrap_or(0), records })
}

async fn version_at(snapshot: &Snapshot) -> Result<u64> {
    let value = snapshot.get(VERSION_KEY).await?;
    value.map_or(Ok(0), |value| decode(&value))
}

/// Returns the cluster's statistics version. Reads at the maximum timestamp, so it needs no timestamp from
/// PD.
pub(super) async fn version(client: &Client) -> Result<u64> {
    version_at(&client.snapshot(Timestamp::MAX)).await
}

/// Returns the current records of all tables.
pub(super) async fn all(client: &Client) -> Result<Update> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut update = Update { version: version_at(&snapshot).await?, records: BTreeMap::new() };
    for prefix in [COUNTS_PREFIX, SUMMARY_PREFIX] {
        let mut scanner = snapshot.scan(KeyRange::prefix(prefix), ScanOptions::default());
        while let Some(page) = scanner.next_page().await? {
            for pair in page {
                let record = update.records.entry(table_of_key(prefix, &pair.key)?).or_default();
                if prefix == COUNTS_PREFIX {
                    record.counts = Some(decode(&pair.value)?);
                } else {
                    record.summary = Some(Arc::new(decode(&pair.value)?));
                }
            }
        }
    }
    Ok(update)
}

/// Returns the current records of the tables that have changed after version `known`, or `None` if a diff is
/// missing.
pub(super) async fn changes_since(client: &Client, known: u64) -> Result<Option<Update>> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let version = version_at(&snapshot).await?;
    let Some(count) = version.checked_sub(known).filter(|count| *count <= DIFFS_MAX) else { return Ok(None) };
    let diff_keys: Vec<Bytes> = (known + 1..=version).map(diff_key).collect();
    let diffs = snapshot.batch_get(diff_keys).await?;
    if diffs.len() as u64 != count {
        return Ok(None);
    }
    let mut changed = BTreeSet::new();
    for diff in diffs.values() {
        changed.extend(decode::<Vec<TableId>>(diff)?);
    }
    let changed: Vec<TableId> = changed.into_iter().collect();
    let mut records = BTreeMap::new();
    for tables in changed.chunks(BATCH_TABLES_MAX) {
        let values = snapshot.batch_get(update_keys(tables)).await?;
        records.extend(decode_update(&values, tables)?.records);
    }
    Ok(Some(Update { version, records }))
}

/// Returns the current record of a table, and its analysis with the encoded size.
pub(super) async fn analysis(
    client: &Client,
    table: TableId,
) -> Result<(Update, Option<(StoredStats, usize)>)> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let key = id_key(TABLE_PREFIX, table);
    let mut keys = update_keys(&[table]);
    keys.push(key.clone());
    let values = snapshot.batch_get(keys).await?;
    let mut update = decode_update(&values, &[table])?;
    let stored: Option<StoredStats> = decode_entry(&values, &key)?;
    // After a loss of data, the stored summary could describe an analysis that no load finds.
    let summary = stored.as_ref().map(|stored| Arc::new(stored.summary()));
    update.records.entry(table).or_default().summary = summary;
    Ok((update, stored.zip(values.get(&key).map(Bytes::len))))
}

/// A statistics update that is written in one transaction.
pub(super) enum StatsWrite<'a> {
    /// Stores an encoded analysis. If `recount` is true, also resets the counts to the analyzed row count.
    Analysis { table: TableId, encoded: Bytes, summary: Arc<AnalysisSummary>, recount: bool },
    /// Adds changes to the counts of tables.
    AddCounts(&'a [(TableId, TableCounts)]),
    /// Deletes all statistics of tables.
    Remove(&'a [TableId]),
}

impl StatsWrite<'_> {
    async fn apply(&self, txn: &Transaction) -> Result<Update> {
        let tables: Vec<TableId> = match self {
            StatsWrite::Analysis { table, .. } => vec![*table],
            StatsWrite::AddCounts(changes) => changes.iter().map(|(table, _)| *table).collect(),
            StatsWrite::Remove(tables) => tables.to_vec(),
        };
        let values = txn.batch_get(update_keys(&tables)).await?;
        let mut update = decode_update(&values, &tables)?;
        match self {
            StatsWrite::Analysis { table, encoded, summary, recount } => {
                let record = update.records.entry(*table).or_default();
                txn.put(id_key(TABLE_PREFIX, *table), encoded.clone())?;
                txn.put(id_key(SUMMARY_PREFIX, *table), encode(&**summary)?)?;
                record.summary = Some(Arc::clone(summary));
                if *recount {
                    let counts = TableCounts { rows: summary.rows.round() as i64, modified: 0 };
                    txn.put(id_key(COUNTS_PREFIX, *table), encode(&counts)?)?;
                    record.counts = Some(counts);
                }
            }
            StatsWrite::AddCounts(changes) => {
                for (table, change) in *changes {
                    let record = update.records.entry(*table).or_default();
                    let counts = record.counts.unwrap_or_default().plus(*change);
                    txn.put(id_key(COUNTS_PREFIX, *table), encode(&counts)?)?;
                    record.counts = Some(counts);
                }
            }
            StatsWrite::Remove(_) => {
                for (table, record) in &mut update.records {
                    for prefix in [TABLE_PREFIX, SUMMARY_PREFIX, COUNTS_PREFIX] {
                        txn.delete(id_key(prefix, *table))?;
                    }
                    *record = TableRecord::default();
                }
            }
        }
        update.version += 1;
        txn.put(VERSION_KEY, encode(&update.version)?)?;
        txn.put(diff_key(update.version), encode(&tables)?)?;
        if update.version > DIFFS_MAX {
            txn.delete(diff_key(update.version - DIFFS_MAX))?;
        }
        Ok(update)
    }

    /// Commits the write in its own transaction, retrying on write conflicts. Returns the new records.
    pub(super) async fn commit(&self, client: &Client) -> Result<Update> {
        for attempt in 0..ATTEMPTS_MAX {
            let txn = client.begin(TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }).await?;
            let result = match self.apply(&txn).await {
                Ok(update) => txn.commit().await.map(|_| update).map_err(Error::from),
                Err(error) => {
                    txn.rollback().await?;
                    Err(error)
                }
            };
            if !matches!(result, Err(Error::WriteConflict { .. })) {
                return result;
            }
            // All writers conflict on the version.
            let delay_ms = rand::random_range(0..=(4u64 << attempt.min(5)));
            tokio::time::sleep(std::time::Duration::from_millis(delay_ms)).await;
        }
        Err(Error::internal("failed to write statistics: too many write conflicts"))
    }
}
