//! The statistics of one table, immutable once built.
//!
//! Fractions are relative to the table's row count and lie in `0..=1`. Each value is stored twice: as a datum
//! for display, and as an ascending memcomparable key (truncated to [`KEY_BYTES_MAX`]) that sorts like the
//! value under any collation.

use std::collections::HashMap;
use std::sync::Arc;

use rutile_types::index_key::{self, KeyPart};
use rutile_types::{Datum, FieldType};
use serde::{Deserialize, Serialize};

use crate::model::{ColumnId, IndexId, IndexInfo, TableInfo};

/// Row count assumed for a table without statistics.
pub const PSEUDO_ROWS: f64 = 10_000.0;
/// Minimum row count assumed for a table that was never analyzed, however few rows were counted.
pub const PSEUDO_ROWS_MIN: f64 = 1_000.0;
/// Rows per distinct value assumed for a column without statistics.
pub const PSEUDO_ROWS_PER_VALUE: f64 = 10.0;
/// Ratio of NDV to rows above which new rows are assumed to bring new values.
const NEARLY_UNIQUE: f64 = 0.2;
/// Factor by which a small table must grow for its column statistics to be ignored.
const OUTGROWN_FACTOR: f64 = 10.0;
/// Minimum number of values over which modified rows are assumed to be spread.
const NEW_VALUES_MIN: f64 = 100.0;
/// Maximum number of rows in the sample of an analysis.
pub const SAMPLE_ROWS_MAX: usize = 100_000;
/// Maximum key length. Longer values are distinguished only by their prefix.
pub const KEY_BYTES_MAX: usize = 128;

/// The statistics of a table.
#[derive(Debug, Clone, PartialEq)]
pub struct TableStats {
    /// Estimated current row count.
    pub rows: f64,
    /// Timestamp of the analysis; 0 for pseudo statistics.
    pub version: u64,
    /// Row count at the time of the analysis.
    pub analyzed_rows: f64,
    /// Number of rows inserted, updated and deleted since the analysis.
    pub modified: f64,
    pub columns: Arc<HashMap<ColumnId, ColumnStats>>,
    pub indexes: Arc<HashMap<IndexId, IndexStats>>,
}

/// The statistics of an index.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct IndexStats {
    /// The NDV of each prefix of the index's columns. NULLs count as equal.
    pub ndvs: Vec<f64>,
    /// For an index on several columns: evenly spaced entries, in ascending order of their values. They show
    /// how the columns depend on each other, like SQLite's `sqlite_stat4`.
    pub quantiles: Vec<Quantile>,
}

/// One of the evenly spaced entries of an index.
#[derive(Debug, Clone, PartialEq)]
pub struct Quantile {
    pub values: Vec<Datum>,
    pub keys: Vec<Vec<u8>>,
    /// For each prefix of the values, the fraction of rows that have it; 0 if too few of them were sampled.
    pub fractions: Vec<f32>,
}

/// The statistics of a column.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ColumnStats {
    /// Number of distinct non-NULL values; at least 1 if there is any.
    pub ndv: f64,
    /// Fraction of rows that are NULL.
    pub null_fraction: f64,
    /// Average stored size of a value, counting NULL as 0.
    pub average_bytes: f64,
    /// The most frequent values, in descending frequency. They are excluded from the histogram.
    pub top_n: Vec<TopValue>,
    /// The distribution of the remaining values.
    pub histogram: Histogram,
    /// Correlation between value order and handle order: 1 for the same order, -1 for the reverse, 0 for
    /// none.
    pub correlation: f64,
    /// The value and key in each of a few hundred rows, in handle order. The rows are the same for all
    /// columns.
    pub rows: Vec<(Datum, Vec<u8>)>,
    /// The histogram requested by `ANALYZE TABLE … UPDATE HISTOGRAM`.
    pub mysql_histogram: Option<MysqlHistogram>,
}

/// A histogram as information_schema.COLUMN_STATISTICS shows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MysqlHistogram {
    /// The requested number of buckets.
    pub buckets: u32,
    /// MySQL's JSON document.
    pub json: String,
}

/// A frequent value.
#[derive(Debug, Clone, PartialEq)]
pub struct TopValue {
    pub value: Datum,
    pub key: Vec<u8>,
    /// Fraction of rows with this value.
    pub fraction: f64,
}

/// An equi-depth histogram, with buckets in value order.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Histogram {
    pub buckets: Vec<Bucket>,
}

/// A histogram bucket of the values from `low` to `high`, inclusive.
#[derive(Debug, Clone, PartialEq)]
pub struct Bucket {
    pub low: Datum,
    pub high: Datum,
    pub low_key: Vec<u8>,
    pub high_key: Vec<u8>,
    /// Fraction of rows in the bucket.
    pub fraction: f64,
    /// Fraction of rows equal to `high`.
    pub high_fraction: f64,
    /// Number of distinct values in the bucket.
    pub ndv: f64,
}

impl TableStats {
    /// Returns pseudo statistics for a table that was never analyzed. `rows` is its approximate row count, if
    /// known.
    pub fn pseudo(rows: Option<f64>) -> TableStats {
        let rows = rows.map_or(PSEUDO_ROWS, |rows| rows.max(PSEUDO_ROWS_MIN));
        TableStats {
            rows,
            version: 0,
            analyzed_rows: rows,
            modified: 0.0,
            columns: Arc::default(),
            indexes: Arc::default(),
        }
    }

    /// Returns whether these are pseudo statistics.
    pub fn is_pseudo(&self) -> bool {
        self.version == 0
    }

    /// Returns a copy with updated row and modification counts.
    #[must_use]
    pub fn scaled(&self, rows: f64, modified: f64) -> TableStats {
        TableStats { rows: rows.max(0.0), modified, ..self.clone() }
    }

    /// Returns the percentage of rows that have not been modified since the analysis.
    pub fn healthy_percent(&self) -> f64 {
        if self.is_pseudo() {
            0.0
        } else if self.analyzed_rows < 1.0 {
            if self.modified > 0.0 { 0.0 } else { 100.0 }
        } else {
            (100.0 * (1.0 - self.modified / self.analyzed_rows)).max(0.0)
        }
    }

    /// Returns the factor by which an NDV has grown since the analysis. That of a nearly unique column grows
    /// with the table; others do not.
    pub(super) fn growth(&self, ndv: f64) -> f64 {
        let nearly_unique = ndv > NEARLY_UNIQUE * self.analyzed_rows;
        if nearly_unique { (self.rows / self.analyzed_rows.max(1.0)).max(1.0) } else { 1.0 }
    }

    /// Returns the statistics of the column at `offset`, unless they describe a few rows that the table has
    /// outgrown.
    pub fn column(&self, table: &TableInfo, offset: usize) -> Option<&ColumnStats> {
        let is_outgrown =
            self.analyzed_rows < PSEUDO_ROWS_MIN && self.rows > OUTGROWN_FACTOR * self.analyzed_rows;
        self.columns.get(&table.columns.get(offset)?.id).filter(|_| !is_outgrown)
    }

    /// Estimates a column's number of distinct non-NULL values; at least 1.
    pub fn ndv(&self, table: &TableInfo, offset: usize) -> f64 {
        let rows = self.rows.max(1.0);
        if let Some(column) = self.column(table, offset) {
            return (column.ndv * self.growth(column.ndv)).clamp(1.0, rows);
        }
        let is_unique_on_column = |index: &&Arc<IndexInfo>| {
            index.unique && index.columns.len() == 1 && index.columns[0].offset == offset
        };
        if table.indexes.iter().any(|index| is_unique_on_column(&index)) {
            return rows;
        }
        (rows / PSEUDO_ROWS_PER_VALUE).max(1.0)
    }

    /// Estimates the NDV of the first `length` columns of an index, or returns `None` if it was not analyzed.
    pub fn prefix_ndv(&self, index: &IndexInfo, length: usize) -> Option<f64> {
        let ndv = *self.indexes.get(&index.id)?.ndvs.get(length.checked_sub(1)?)?;
        Some((ndv * self.growth(ndv)).clamp(1.0, self.rows.max(1.0)))
    }

    /// Estimates the number of distinct combinations of some columns; at least 1. The columns count as
    /// independent, except for the longest prefix of an index among them.
    pub fn joint_ndv(&self, table: &TableInfo, offsets: &[usize]) -> f64 {
        let prefixes = table.indexes.iter().filter_map(|index| {
            let length = index.leading_columns().take_while(|offset| offsets.contains(offset)).count();
            Some((&index.columns[..length], self.prefix_ndv(index, length)?))
        });
        let (parts, ndv) = prefixes.max_by_key(|(parts, _)| parts.len()).unwrap_or((&[], 1.0));
        let others = offsets.iter().filter(|offset| parts.iter().all(|part| part.offset != **offset));
        (ndv * others.map(|offset| self.ndv(table, *offset)).product::<f64>()).min(self.rows.max(1.0))
    }

    /// Returns the fraction of the rows that may have changed since the analysis.
    pub(super) fn modified_fraction(&self) -> f64 {
        (self.modified / self.rows.max(1.0)).min(1.0)
    }

    /// Returns the least fraction of rows that is assumed for a value or range of a column. The sample may
    /// have missed it, and modified rows may have it.
    pub(super) fn unseen_fraction(&self, column: &ColumnStats) -> f64 {
        let missed = 0.5 / self.analyzed_rows.clamp(1.0, SAMPLE_ROWS_MAX as f64);
        let written = self.modified_fraction() / column.ndv.max(NEW_VALUES_MIN);
        missed.max(written).min(1.0 / column.ndv.max(1.0))
    }
}

impl ColumnStats {
    /// Returns the fraction of rows that have one of the frequent values.
    pub fn top_fraction(&self) -> f64 {
        self.top_n.iter().map(|top| top.fraction).sum()
    }

    /// Returns the average fraction of rows per value, among the values that are not frequent.
    pub fn other_fraction(&self) -> f64 {
        let other_values = (self.ndv - self.top_n.len() as f64).max(1.0);
        ((1.0 - self.null_fraction - self.top_fraction()).max(0.0) / other_values).clamp(0.0, 1.0)
    }

    /// Returns the average fraction of rows per value.
    pub fn average_fraction(&self) -> f64 {
        ((1.0 - self.null_fraction) / self.ndv.max(1.0)).clamp(0.0, 1.0)
    }
}

/// Encodes a column value as a memcomparable key, or returns `None` if it cannot be encoded.
pub fn encode_key(value: &Datum, ty: &FieldType) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(16);
    // Characters beyond this prefix would be truncated anyway.
    let part = KeyPart { prefix_len: Some(KEY_BYTES_MAX as u32), ..KeyPart::new(ty) };
    index_key::encode(value, &part, &mut key).ok()?;
    key.truncate(KEY_BYTES_MAX);
    Some(key)
}
