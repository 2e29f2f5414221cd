//! Computes table statistics from a row sample. This module does no I/O.

use std::collections::HashMap;
use std::sync::Arc;

use ahash::RandomState;
use rutile_expr::EvalContext;
use rutile_expr::row::{Cell, RowView};
use rutile_expr::types::Datum;
use rutile_expr::types::field_type::Family;

use super::distinct::NdvEstimator;
use super::model::{Bucket, ColumnStats, Histogram, MysqlHistogram, TableStats, TopValue, encode_key};
use super::mysql_histogram;
use super::sample::RowSample;
use crate::model::{ColumnId, ColumnInfo, HandleKind, IndexInfo, TableInfo};
use crate::table::constraint::origin_default;
use crate::table::row;
use rutile_error::Result;

/// Maximum number of frequent (TopN) values per column.
const TOP_MAX: usize = 64;
/// A value is frequent if it occurs this many times as often as the average value.
const TOP_TIMES_AVERAGE: f64 = 1.5;
/// Minimum number of occurrences of a frequent value in a partial sample.
const TOP_OCCURRENCES_MIN: u32 = 8;
const BUCKETS: usize = 256;
/// Maximum size of a frequent value. Longer values may not be distinguishable by their truncated keys.
const VALUE_BYTES_MAX: usize = 96;

/// The bucket count of each column that has a MySQL histogram (`UPDATE HISTOGRAM`).
pub type HistogramRequests = HashMap<ColumnId, u32>;

/// Computes a table's statistics from a sample. `histograms` lists the columns that also get a MySQL
/// histogram.
///
/// # Errors
///
/// Fails if a sampled row cannot be decoded.
pub fn table(table: &TableInfo, sample: &RowSample, histograms: &HistogramRequests) -> Result<TableStats> {
    let eval = EvalContext::default();
    let reader = SampleReader::new(table, sample, &eval);
    let is_indexed = |offset: usize| {
        table.indexes.iter().any(|index| index.columns.iter().any(|column| column.offset == offset))
    };
    let mut columns = HashMap::new();
    let mut hashes: HashMap<usize, Vec<u64>> = HashMap::new();
    for (offset, column) in table.read_columns() {
        let values = ColumnSample::read(&reader, offset)?;
        if is_indexed(offset) {
            hashes.insert(offset, values.hashes(sample.len()));
        }
        let buckets = histograms.get(&column.id).copied();
        columns.insert(column.id, values.summary(&reader, column, buckets)?);
    }
    let public = table.indexes.iter().filter(|index| index.state.is_public());
    let indexes = public.map(|index| (index.id, prefix_ndvs(index, &hashes, &reader))).collect();
    Ok(TableStats {
        rows: sample.rows,
        version: sample.ts.0,
        analyzed_rows: sample.rows,
        modified: 0.0,
        columns: Arc::new(columns),
        indexes: Arc::new(indexes),
    })
}

fn hasher() -> RandomState {
    RandomState::with_seeds(1, 2, 3, 4)
}

/// Estimates the NDV of each prefix of an index's columns. NULLs count as equal.
fn prefix_ndvs(index: &IndexInfo, hashes: &HashMap<usize, Vec<u64>>, reader: &SampleReader<'_>) -> Vec<f64> {
    let (rows, sample_rate) = (reader.sample.len(), reader.sample.sample_rate());
    let mut prefix_hashes = vec![0u64; rows];
    let mut ndvs = Vec::with_capacity(index.columns.len());
    let state = hasher();
    for (position, column) in index.columns.iter().enumerate() {
        let Some(column_hashes) = hashes.get(&column.offset) else { break };
        prefix_hashes
            .iter_mut()
            .zip(column_hashes)
            .for_each(|(prefix, hash)| *prefix = state.hash_one((*prefix, *hash)));
        let mut occurrences: Vec<(u64, u32)> =
            prefix_hashes.iter().copied().zip(reader.blocks.iter().copied()).collect();
        occurrences.sort_unstable();
        occurrences.dedup();
        let mut estimator = NdvEstimator::default();
        occurrences.chunk_by(|a, b| a.0 == b.0).for_each(|group| estimator.add(group.len()));
        let is_unique_key = index.unique && position + 1 == index.columns.len();
        let ndv = if is_unique_key {
            reader.sample.rows
        } else {
            estimator.estimate(sample_rate, reader.sample.rows)
        };
        ndvs.push(ndv.max(1.0));
    }
    ndvs
}

/// Row-by-row access to a sample.
struct SampleReader<'a> {
    table: &'a TableInfo,
    sample: &'a RowSample,
    eval: &'a EvalContext,
    /// The block index of each row.
    blocks: Vec<u32>,
    rows: Vec<&'a rutile_client::KvPair>,
}

impl<'a> SampleReader<'a> {
    fn new(table: &'a TableInfo, sample: &'a RowSample, eval: &'a EvalContext) -> SampleReader<'a> {
        let (mut blocks, mut rows) = (Vec::with_capacity(sample.len()), Vec::with_capacity(sample.len()));
        for (number, block) in sample.blocks.iter().enumerate() {
            blocks.extend(std::iter::repeat_n(number as u32, block.pairs.len()));
            rows.extend(&block.pairs);
        }
        SampleReader { table, sample, eval, blocks, rows }
    }

    fn weight(&self, row: usize) -> f64 {
        self.sample.blocks[self.blocks[row] as usize].weight
    }

    /// Returns a column value and its encoded size in bytes.
    fn value(&self, offset: usize, row: usize) -> Result<(Datum, usize)> {
        let (column, pair) = (&self.table.columns[offset], self.rows[row]);
        if self.table.handle == (HandleKind::Int { offset }) {
            let handle = row::handle_of_row_key(self.table, &pair.key)?;
            return Ok((handle.to_datum(column.ty.unsigned).unwrap_or_default(), 8));
        }
        let stored = RowView::new(&pair.value)?;
        Ok(match stored.cell(column.id.0)? {
            Cell::Missing => (origin_default(self.eval, column)?, 0),
            Cell::Null => (Datum::Null, 0),
            Cell::Value(bytes) => (stored.datum(column.id.0, &column.ty, &Datum::Null)?, bytes.len()),
        })
    }
}

/// The sampled values of one column.
struct ColumnSample {
    offset: usize,
    /// The keys of the non-NULL values with their row indexes, sorted.
    keys: Vec<(Vec<u8>, u32)>,
    /// Estimated number of NULLs in the table.
    nulls: f64,
    bytes: f64,
    weight: f64,
}

/// A run of equal values in the sorted keys.
struct ValueRun {
    start: usize,
    len: usize,
    /// Estimated number of table rows with the value.
    weight: f64,
    /// Number of blocks that contain the value.
    blocks: usize,
}

impl ColumnSample {
    fn read(reader: &SampleReader<'_>, offset: usize) -> Result<ColumnSample> {
        let ty = &reader.table.columns[offset].ty;
        let mut values = ColumnSample {
            offset,
            keys: Vec::with_capacity(reader.rows.len()),
            nulls: 0.0,
            bytes: 0.0,
            weight: 0.0,
        };
        for row in 0..reader.rows.len() {
            let weight = reader.weight(row);
            let (value, bytes) = reader.value(offset, row)?;
            values.weight += weight;
            values.bytes += weight * bytes as f64;
            match encode_key(&value, ty).filter(|_| !value.is_null()) {
                Some(key) => values.keys.push((key, row as u32)),
                None => values.nulls += weight,
            }
        }
        values.keys.sort_unstable();
        Ok(values)
    }

    /// Returns the hash of each row's value; 0 for NULL.
    fn hashes(&self, rows: usize) -> Vec<u64> {
        let (state, mut hashes) = (hasher(), vec![0; rows]);
        self.keys.iter().for_each(|(key, row)| hashes[*row as usize] = state.hash_one(key));
        hashes
    }

    fn runs(&self, reader: &SampleReader<'_>) -> Vec<ValueRun> {
        let (mut runs, mut start) = (Vec::new(), 0);
        for equal in self.keys.chunk_by(|a, b| a.0 == b.0) {
            // The rows of a run are sorted, and so are their blocks.
            let blocks = equal.chunk_by(|a, b| reader.blocks[a.1 as usize] == reader.blocks[b.1 as usize]);
            let weight = equal.iter().map(|(_, row)| reader.weight(*row as usize)).sum();
            runs.push(ValueRun { start, len: equal.len(), weight, blocks: blocks.count() });
            start += equal.len();
        }
        runs
    }

    fn summary(
        &self,
        reader: &SampleReader<'_>,
        column: &ColumnInfo,
        buckets: Option<u32>,
    ) -> Result<ColumnStats> {
        let (runs, total) = (self.runs(reader), self.weight.max(1.0));
        let mut estimator = NdvEstimator::default();
        runs.iter().for_each(|run| estimator.add(run.blocks));
        let not_null = (self.weight - self.nulls).max(0.0);
        let ndv = match is_unique(reader.table, self.offset) {
            true => not_null,
            false => estimator.estimate(reader.sample.sample_rate(), not_null),
        };
        let mut stats = ColumnStats {
            ndv,
            null_fraction: self.nulls / total,
            average_bytes: self.bytes / total,
            correlation: self.correlation(&runs),
            ..ColumnStats::default()
        };
        if column.ty.family() == Family::Json {
            return Ok(stats);
        }
        let top = self.frequent(&runs, reader)?;
        for &index in &top {
            let (run, (value, _)) = (&runs[index], reader.value(self.offset, self.row(runs[index].start))?);
            let key = self.keys[run.start].0.clone();
            stats.top_n.push(TopValue { value, key, fraction: run.weight / total });
        }
        stats.top_n.sort_by(|a, b| b.fraction.total_cmp(&a.fraction));
        let remaining_runs: Vec<&ValueRun> = runs
            .iter()
            .enumerate()
            .filter(|(index, _)| top.binary_search(index).is_err())
            .map(|(_, run)| run)
            .collect();
        stats.histogram = self.histogram(&remaining_runs, ndv - top.len() as f64, total, reader)?;
        if let Some(buckets) = buckets {
            let mut frequencies = Vec::with_capacity(runs.len());
            for run in &runs {
                frequencies.push((reader.value(self.offset, self.row(run.start))?.0, run.weight / total));
            }
            let json = mysql_histogram::document(
                &column.ty,
                &frequencies,
                stats.null_fraction,
                reader.sample,
                buckets,
            );
            stats.mysql_histogram = Some(MysqlHistogram { buckets, json });
        }
        Ok(stats)
    }

    fn row(&self, index: usize) -> usize {
        self.keys[index].1 as usize
    }

    /// Returns the indexes of the runs of frequent values, in ascending order.
    fn frequent(&self, runs: &[ValueRun], reader: &SampleReader<'_>) -> Result<Vec<usize>> {
        let average = self.keys.len() as f64 / runs.len().max(1) as f64;
        let complete = reader.sample.complete;
        // With few distinct values, every value that was sampled often enough is tracked individually.
        let is_low_cardinality = runs.len() <= TOP_MAX;
        let mut candidates: Vec<usize> = (0..runs.len())
            .filter(|index| {
                let run = &runs[*index];
                let is_frequent = if complete {
                    run.len > 1 || is_low_cardinality
                } else {
                    run.len as u32 >= TOP_OCCURRENCES_MIN
                };
                is_frequent && (is_low_cardinality || run.len as f64 > average * TOP_TIMES_AVERAGE)
            })
            .collect();
        candidates.sort_by(|a, b| runs[*b].weight.total_cmp(&runs[*a].weight));
        candidates.truncate(TOP_MAX);
        let mut top = Vec::with_capacity(candidates.len());
        for index in candidates {
            let (value, _) = reader.value(self.offset, self.row(runs[index].start))?;
            if value.as_bytes().is_none_or(|bytes| bytes.len() <= VALUE_BYTES_MAX) {
                top.push(index);
            }
        }
        top.sort_unstable();
        Ok(top)
    }

    /// Builds an equi-depth histogram of `runs`. `ndv` is the estimated number of such values in the whole
    /// table.
    fn histogram(
        &self,
        runs: &[&ValueRun],
        ndv: f64,
        total: f64,
        reader: &SampleReader<'_>,
    ) -> Result<Histogram> {
        let weight: f64 = runs.iter().map(|run| run.weight).sum();
        let depth = weight / BUCKETS as f64;
        let ndv_per_run = (ndv / runs.len().max(1) as f64).max(1.0);
        let mut buckets = Vec::new();
        let (mut first, mut filled) = (0, 0.0);
        for (index, run) in runs.iter().enumerate() {
            filled += run.weight;
            if filled < depth && index + 1 < runs.len() {
                continue;
            }
            let end = |run: &ValueRun| -> Result<(Datum, Vec<u8>)> {
                let (value, _) = reader.value(self.offset, self.row(run.start))?;
                Ok((truncate_value(value), self.keys[run.start].0.clone()))
            };
            let ((low, low_key), (high, high_key)) = (end(runs[first])?, end(run)?);
            buckets.push(Bucket {
                low,
                high,
                low_key,
                high_key,
                fraction: filled / total,
                high_fraction: (run.weight / ndv_per_run).min(filled) / total,
                ndv: (index + 1 - first) as f64 * ndv_per_run,
            });
            (first, filled) = (index + 1, 0.0);
        }
        Ok(Histogram { buckets })
    }

    /// Returns the correlation between the values' ranks and the rows' positions.
    fn correlation(&self, runs: &[ValueRun]) -> f64 {
        let n = self.keys.len() as f64;
        if self.keys.len() < 2 || runs.len() < 2 {
            return 0.0;
        }
        let (mut x, mut y, mut xx, mut yy, mut xy) = (0.0, 0.0, 0.0, 0.0, 0.0);
        for run in runs {
            let rank = (run.start as f64 + run.len as f64 / 2.0) / n;
            for (_, row) in &self.keys[run.start..run.start + run.len] {
                let position = f64::from(*row) / n;
                x += rank;
                y += position;
                xx += rank * rank;
                yy += position * position;
                xy += rank * position;
            }
        }
        let spread = ((n * xx - x * x) * (n * yy - y * y)).sqrt();
        if spread > 0.0 { ((n * xy - x * y) / spread).clamp(-1.0, 1.0) } else { 0.0 }
    }
}

fn is_unique(table: &TableInfo, offset: usize) -> bool {
    table.handle == (HandleKind::Int { offset })
        || table.indexes.iter().any(|index| {
            let mut columns = index.columns.iter();
            let is_single_column_unique = index.columns.len() == 1 && index.unique && index.state.is_public();
            is_single_column_unique
                && columns.all(|column| column.offset == offset && column.prefix.is_none())
        })
}

/// Truncates a long value to `VALUE_BYTES_MAX`.
fn truncate_value(value: Datum) -> Datum {
    match value {
        Datum::String(text) if text.len() > VALUE_BYTES_MAX => {
            let end = (0..=VALUE_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
            Datum::String(text[..end].to_owned())
        }
        Datum::Bytes(mut bytes) => {
            bytes.truncate(VALUE_BYTES_MAX);
            Datum::Bytes(bytes)
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use rutile_client::{KvPair, Timestamp};
    use rutile_expr::MemoryTracker;
    use rutile_expr::types::FieldType;

    use super::super::sample::SampleBlock;
    use super::super::store::StoredStats;
    use super::*;
    use crate::model::TableId;
    use crate::system_schema;
    use crate::table::Handle;

    /// Column 0 is the handle. Column 1 follows it, with ten rows per value. Column 2 has 100 scattered
    /// values. Column 3 is 1 in one row of a hundred, NULL in every tenth, and 0 otherwise.
    fn table() -> TableInfo {
        let (_, tables) = system_schema::databases().next().expect("a system database exists");
        let mut table = TableInfo::clone(&tables[0]);
        table.id = TableId(7);
        table.columns.truncate(4);
        assert_eq!(table.columns.len(), 4);
        table.columns.iter_mut().for_each(|column| column.ty = FieldType::bigint());
        table.handle = HandleKind::Int { offset: 0 };
        table
    }

    fn pair(table: &TableInfo, id: i64) -> KvPair {
        let flag = match id {
            id if id % 100 == 1 => Datum::Int(1),
            id if id % 10 == 0 => Datum::Null,
            _ => Datum::Int(0),
        };
        let values = [Datum::Int(id / 10), Datum::Int((id * 7919) % 100), flag];
        let cells: Vec<(i64, &Datum)> =
            table.columns[1..].iter().map(|column| column.id.0).zip(&values).collect();
        let mut value = Vec::new();
        rutile_expr::row::encode(&cells, &mut value);
        KvPair { key: row::row_key(table.id, &Handle::from_i64(id)), value: value.into() }
    }

    fn column(stats: &TableStats, table: &TableInfo, offset: usize) -> ColumnStats {
        stats.columns[&table.columns[offset].id].clone()
    }

    #[test]
    fn complete_sample_gives_exact_statistics() {
        let table = table();
        let pairs = (0..10_000).map(|id| pair(&table, id)).collect();
        let blocks = vec![SampleBlock { pairs, weight: 1.0 }];
        let sample = RowSample {
            blocks,
            rows: 10_000.0,
            complete: true,
            ts: Timestamp(5),
            reservation: Arc::<MemoryTracker>::default().reserve(),
        };
        let histograms = HistogramRequests::from([(table.columns[3].id, 8)]);
        let stats = super::table(&table, &sample, &histograms).expect("the sample decodes");
        assert_eq!((stats.rows, stats.version), (10_000.0, 5));
        let ndvs: Vec<f64> = (0..4).map(|offset| column(&stats, &table, offset).ndv).collect();
        assert_eq!(ndvs, [10_000.0, 1_000.0, 100.0, 2.0]);
        let flag = column(&stats, &table, 3);
        assert!((flag.null_fraction - 0.1).abs() < 1e-9, "{}", flag.null_fraction);
        let top: Vec<(Datum, f64)> = flag.top_n.iter().map(|top| (top.value.clone(), top.fraction)).collect();
        assert_eq!(top.len(), 2);
        assert!(top[0].0 == Datum::Int(0) && (top[0].1 - 0.89).abs() < 1e-9);
        assert!(top[1].0 == Datum::Int(1) && (top[1].1 - 0.01).abs() < 1e-9);
        let json = flag.mysql_histogram.clone().expect("the histogram was requested").json;
        assert!(json.contains("\"singleton\"") && json.contains("[[0,0.89],[1,0.9]]"), "{json}");
        assert!(column(&stats, &table, 1).correlation > 0.99);
        assert!(column(&stats, &table, 2).correlation.abs() < 0.1);
        let spread: f64 =
            column(&stats, &table, 1).histogram.buckets.iter().map(|bucket| bucket.fraction).sum();
        assert!((spread - 1.0).abs() < 1e-9, "{spread}");
        // The stored form round-trips.
        assert_eq!(StoredStats::from_stats(&stats).stats(&table), stats);
    }

    #[test]
    fn block_sample_estimates_ndv() {
        let table = table();
        let block = |start: i64| SampleBlock {
            pairs: (start..start + 100).map(|id| pair(&table, id)).collect(),
            weight: 100.0,
        };
        let blocks = (0..50).map(|i| block(i * 10_000)).collect();
        let sample = RowSample {
            blocks,
            rows: 500_000.0,
            complete: false,
            ts: Timestamp(5),
            reservation: Arc::<MemoryTracker>::default().reserve(),
        };
        let stats = super::table(&table, &sample, &HistogramRequests::new()).expect("the sample decodes");
        let assert_ndv_near = |offset: usize, expected: f64| {
            let actual = column(&stats, &table, offset).ndv;
            assert!((actual - expected).abs() < expected * 0.1, "{actual} is not {expected}");
        };
        assert_ndv_near(0, 500_000.0);
        assert_ndv_near(1, 50_000.0);
        assert_ndv_near(2, 100.0);
        assert_ndv_near(3, 2.0);
    }
}
