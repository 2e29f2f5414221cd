//! Persistent storage of statistics in the cluster.
//!
//! ```text
//! mstat/v            version counter in decimal, incremented by each analysis; servers poll it
//! mstat/t table_id   result of the table's last analysis: StoredStats as JSON
//! mstat/c table_id   row count and modification count: TableCounts as JSON
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use rutile_client::{Client, KeyRange, ScanOptions, Snapshot, Timestamp, Transaction, TxnMode, TxnOptions};
use rutile_expr::types::{Datum, Decimal, Duration, Time};
use rutile_proto::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::model::{
    Bucket, ColumnStats, Histogram, IndexStats, MysqlHistogram, Quantile, TableStats, TopValue, encode_key,
};
use crate::model::{ColumnId, IndexId, IndexInfo, TableId, TableInfo};
use rutile_error::{Error, Result};

const VERSION_KEY: &[u8] = b"mstat/v";
const TABLE_PREFIX: &[u8] = b"mstat/t";
const COUNTS_PREFIX: &[u8] = b"mstat/c";
/// Maximum number of attempts of a write that conflicts with other servers.
const ATTEMPTS_MAX: usize = 20;

/// A table's row count and modification count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCounts {
    /// Row count, maintained from counted inserts and deletes.
    pub rows: i64,
    /// Rows inserted, updated and deleted since the table was last analyzed.
    pub modified: u64,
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

    /// Returns whether both are the same analysis at the same revision.
    pub fn is_same_revision(&self, other: &StoredStats) -> bool {
        self.version == other.version && self.revision == other.revision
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
    fn stats(&self, ty: &rutile_expr::types::FieldType) -> Option<ColumnStats> {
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
            let ((low, low_key), (high, high_key)) = (keyed(low)?, keyed(high)?);
            let (fraction, high_fraction, ndv) = (*fraction, *high_fraction, *ndv);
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

fn id_key(prefix: &[u8], table: TableId) -> Vec<u8> {
    let mut key = prefix.to_vec();
    codec::encode_i64(&mut key, table.0);
    key
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(value)
        .map_err(|error| Error::internal(format!("failed to encode statistics: {error}")))
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    serde_json::from_slice(value)
        .map_err(|error| Error::internal(format!("stored statistics are corrupt: {error}")))
}

async fn scan_all<T: DeserializeOwned>(snapshot: &Snapshot, prefix: &[u8]) -> Result<Vec<(TableId, T)>> {
    let pairs = snapshot.scan(KeyRange::prefix(prefix), ScanOptions::default()).collect().await?;
    let mut entries = Vec::with_capacity(pairs.len());
    for pair in &pairs {
        let id = codec::decode_i64(&mut &pair.key[prefix.len()..]);
        let id = id.map_err(|_| Error::internal("statistics key is corrupt"))?;
        entries.push((TableId(id), decode(&pair.value)?));
    }
    Ok(entries)
}

/// Returns the cluster's statistics version. Reads at the maximum timestamp, so it needs no timestamp from
/// PD.
///
/// # Errors
///
/// Fails if the read fails or the stored value is corrupt.
pub async fn version(client: &Client) -> Result<u64> {
    let value = client.snapshot(Timestamp::MAX).get(VERSION_KEY).await?;
    value.map_or(Ok(0), |value| decode(&value))
}

/// Returns the analysis results of all tables.
///
/// # Errors
///
/// Fails if the scan fails or a stored entry is corrupt.
pub async fn tables(snapshot: &Snapshot) -> Result<Vec<(TableId, StoredStats)>> {
    scan_all(snapshot, TABLE_PREFIX).await
}

/// Returns the counts of all tables.
///
/// # Errors
///
/// Fails if the scan fails or a stored entry is corrupt.
pub async fn counts(snapshot: &Snapshot) -> Result<Vec<(TableId, TableCounts)>> {
    scan_all(snapshot, COUNTS_PREFIX).await
}

/// Reads the last analysis and the counts of one table, if it has both.
///
/// # Errors
///
/// Fails if the read fails or a stored value is corrupt.
pub async fn table(snapshot: &Snapshot, table: TableId) -> Result<Option<(StoredStats, TableCounts)>> {
    let Some(stats) = snapshot.get(&id_key(TABLE_PREFIX, table)).await? else { return Ok(None) };
    let Some(counts) = snapshot.get(&id_key(COUNTS_PREFIX, table)).await? else { return Ok(None) };
    Ok(Some((decode(&stats)?, decode(&counts)?)))
}

/// A statistics update that is written in one transaction.
enum StatsWrite<'a> {
    Analysis { table: TableId, stats: &'a StoredStats, recount: bool },
    AddCounts(&'a [(TableId, TableCounts)]),
    Remove(&'a [TableId]),
}

impl StatsWrite<'_> {
    async fn apply(&self, txn: &Transaction) -> Result<()> {
        match self {
            StatsWrite::Analysis { table, stats, recount } => {
                let current = txn.get(VERSION_KEY).await?;
                let next = current.map_or(Ok(0), |value| decode::<u64>(&value))? + 1;
                txn.put(id_key(TABLE_PREFIX, *table), encode(stats)?)?;
                if *recount {
                    let counts = TableCounts { rows: stats.rows.round() as i64, modified: 0 };
                    txn.put(id_key(COUNTS_PREFIX, *table), encode(&counts)?)?;
                }
                txn.put(VERSION_KEY, encode(&next)?)?;
            }
            StatsWrite::AddCounts(changes) => {
                for (table, change) in *changes {
                    let key = id_key(COUNTS_PREFIX, *table);
                    let current = txn.get(&key).await?;
                    let mut counts: TableCounts =
                        current.map_or(Ok(TableCounts::default()), |value| decode(&value))?;
                    counts.rows = (counts.rows + change.rows).max(0);
                    counts.modified += change.modified;
                    txn.put(key, encode(&counts)?)?;
                }
            }
            StatsWrite::Remove(tables) => {
                for table in *tables {
                    txn.delete(id_key(TABLE_PREFIX, *table))?;
                    txn.delete(id_key(COUNTS_PREFIX, *table))?;
                }
            }
        }
        Ok(())
    }

    /// Commits the update in its own transaction, retrying on write conflicts.
    async fn commit(&self, client: &Client) -> Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let txn = client.begin(TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }).await?;
            let result = match self.apply(&txn).await {
                Ok(()) => txn.commit().await.map(drop).map_err(Error::from),
                Err(error) => {
                    txn.rollback().await?;
                    Err(error)
                }
            };
            match result {
                Err(Error::WriteConflict { .. }) => {}
                other => return other,
            }
        }
        Err(Error::internal("failed to write statistics: too many write conflicts"))
    }
}

/// Stores the result of analyzing a table. If `recount` is true, also resets its counts to the analyzed row
/// count.
///
/// # Errors
///
/// Fails if the transaction fails, or conflicts on every attempt.
pub async fn put(client: &Client, table: TableId, stats: &StoredStats, recount: bool) -> Result<()> {
    StatsWrite::Analysis { table, stats, recount }.commit(client).await
}

/// Adds changes to the counts of tables.
///
/// # Errors
///
/// Fails if the transaction fails, or conflicts on every attempt.
pub async fn add(client: &Client, changes: &[(TableId, TableCounts)]) -> Result<()> {
    StatsWrite::AddCounts(changes).commit(client).await
}

/// Deletes the statistics and counts of dropped tables.
///
/// # Errors
///
/// Fails if the transaction fails, or conflicts on every attempt.
pub async fn remove_tables(client: &Client, tables: &[TableId]) -> Result<()> {
    StatsWrite::Remove(tables).commit(client).await
}
