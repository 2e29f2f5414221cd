//! Computes table statistics from a row sample. This module does no I/O.

use std::cmp::{Ordering, Reverse};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_schema::model::{ColumnId, ColumnInfo, HandleKind, IndexInfo, TableInfo};
use rutile_schema::statistics::model::{
    Bucket, ColumnStats, Histogram, IndexStats, KEY_BYTES_MAX, MysqlHistogram, Quantile, TableStats,
    TopValue, encode_key,
};
use rutile_schema::table::constraint::origin_default;
use rutile_schema::table::index_kind::spatial;
use rutile_schema::table::row;
use rutile_types::Datum;
use rutile_types::field_type::Family;
use rutile_types::index_key::{self, KeyPart};
use rutile_types::row::{Cell, RowView};

use super::distinct::FREQUENT_OCCURRENCES_MIN;
use super::mysql_histogram;
use super::sample::RowSample;

/// Maximum number of frequent (TopN) values per column.
const TOP_MAX: usize = 64;
/// A value is frequent if it occurs this many times as often as the average value.
const TOP_TIMES_AVERAGE: f64 = 1.5;
const BUCKETS: usize = 256;
/// Maximum number of quantiles per index, and of rows whose values are kept.
const QUANTILES_MAX: usize = 512;
/// Minimum number of sampled rows per quantile.
const QUANTILE_ROWS_MIN: usize = 16;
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
    let reader = SampleReader { table, sample, eval: &eval };
    let public = || table.indexes.iter().filter(|index| index.state.is_public());
    let mut columns = HashMap::new();
    let mut ranks = Ranks::new();
    for (offset, column) in table.read_columns() {
        let values = ColumnSample::read(&reader, offset, None)?;
        for part in public().flat_map(|index| &index.columns).filter(|part| part.offset == offset) {
            if let Entry::Vacant(entry) = ranks.entry((offset, part.prefix)) {
                entry.insert(match part.prefix {
                    None => values.ranks(),
                    prefix => ColumnSample::read(&reader, offset, prefix)?.ranks(),
                });
            }
        }
        let buckets = histograms.get(&column.id).copied();
        columns.insert(column.id, values.summary(&reader, column, buckets)?);
    }
    let indexes =
        public().map(|index| Ok((index.id, index_stats(index, &ranks, &reader)?))).collect::<Result<_>>()?;
    Ok(TableStats {
        rows: sample.rows,
        version: sample.ts.0,
        analyzed_rows: sample.rows,
        modified: 0.0,
        columns: Arc::new(columns),
        indexes: Arc::new(indexes),
    })
}

/// For each column offset and prefix length of a key part, the rank of each sampled row's value.
type Ranks = HashMap<(usize, Option<u32>), Vec<u32>>;

fn index_stats(index: &IndexInfo, ranks: &Ranks, reader: &SampleReader<'_>) -> Result<IndexStats> {
    let sample = reader.sample;
    let parts: Vec<&Vec<u32>> =
        index.columns.iter().map_while(|part| ranks.get(&(part.offset, part.prefix))).collect();
    let compare = |a: usize, b: usize, length: usize| {
        let mut orders = parts[..length].iter().map(|ranks| ranks[a].cmp(&ranks[b]));
        orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    };
    let mut rows: Vec<usize> = (0..sample.pairs.len()).collect();
    rows.sort_unstable_by(|a, b| compare(*a, *b, parts.len()));
    let mut stats = IndexStats::default();
    for length in 1..=parts.len() {
        let values = rows.chunk_by(|a, b| compare(*a, *b, length).is_eq());
        stats.ndvs.push(sample.ndv(values.map(|equal| equal.iter().copied())).max(1.0));
    }
    // Quantiles hold whole values, so they end at the first key part that does not.
    let whole = &index.columns[..index.leading_columns().count().min(parts.len())];
    if whole.len() < 2 {
        return Ok(stats);
    }
    for chunk in rows.chunks(quantile_rows(rows.len())) {
        let row = chunk[chunk.len() / 2];
        let mut quantile = Quantile { values: Vec::new(), keys: Vec::new(), fractions: Vec::new() };
        for (position, part) in whole.iter().enumerate() {
            let (value, key) = reader.short_value(part.offset, row)?;
            quantile.keys.push(key);
            quantile.values.push(value);
            let order = |other: &usize| compare(*other, row, position + 1);
            let equal = rows.partition_point(|other| order(other).is_le())
                - rows.partition_point(|other| order(other).is_lt());
            let is_known = sample.is_complete() || equal >= FREQUENT_OCCURRENCES_MIN;
            quantile.fractions.push(if is_known { equal as f32 / rows.len() as f32 } else { 0.0 });
        }
        stats.quantiles.push(quantile);
    }
    Ok(stats)
}

/// Returns how many of the sampled rows one quantile stands for.
fn quantile_rows(sampled: usize) -> usize {
    sampled.div_ceil(QUANTILES_MAX).max(QUANTILE_ROWS_MIN)
}

/// Row-by-row access to a sample.
struct SampleReader<'a> {
    table: &'a TableInfo,
    sample: &'a RowSample,
    eval: &'a EvalContext,
}

impl SampleReader<'_> {
    /// Returns a column value, truncated if it is long, and its key.
    fn short_value(&self, offset: usize, row: usize) -> Result<(Datum, Vec<u8>)> {
        let mut value = self.value(offset, row)?.0;
        if self.table.columns[offset].ty.is_geometry()
            && let Some(point) = value.as_bytes().and_then(spatial::sample_point)
        {
            value = Datum::Bytes(point);
        }
        let value = truncate_value(value);
        let key = encode_key(&value, &self.table.columns[offset].ty).unwrap_or_default();
        Ok((value, key))
    }

    /// Returns a column value and its encoded size in bytes.
    fn value(&self, offset: usize, row: usize) -> Result<(Datum, usize)> {
        let column = &self.table.columns[offset];
        let pair = &self.sample.pairs[row];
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
    keys: Vec<(SortKey, u32)>,
    /// Number of sampled rows, including the rows in which the column is NULL.
    rows: usize,
    bytes: usize,
}

/// A key whose first bytes are stored inline, so that most comparisons follow no pointer. It sorts like its
/// bytes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    /// The first `INLINE_BYTES` as a big-endian number, padded with zeros.
    head: u128,
    tail: Box<[u8]>,
    len: usize,
}

impl SortKey {
    const INLINE_BYTES: usize = size_of::<u128>();

    fn new(key: &[u8]) -> SortKey {
        let (first, tail) = key.split_at(key.len().min(Self::INLINE_BYTES));
        let mut head = [0; Self::INLINE_BYTES];
        head[..first.len()].copy_from_slice(first);
        SortKey { head: u128::from_be_bytes(head), tail: tail.into(), len: key.len() }
    }

    fn bytes(&self) -> Vec<u8> {
        [&self.head.to_be_bytes()[..self.len.min(Self::INLINE_BYTES)], &self.tail].concat()
    }
}

/// A run of equal values in the sorted keys.
struct ValueRun {
    start: usize,
    len: usize,
}

impl ColumnSample {
    /// Reads the values of a column, or only their first `prefix_len` characters.
    fn read(reader: &SampleReader<'_>, offset: usize, prefix_len: Option<u32>) -> Result<ColumnSample> {
        let ty = &reader.table.columns[offset].ty;
        let rows = reader.sample.pairs.len();
        let encode = |value: &Datum| match prefix_len {
            Some(length) if (length as usize) < KEY_BYTES_MAX => {
                let mut key = Vec::new();
                index_key::encode(value, &KeyPart { prefix_len, ..KeyPart::new(ty) }, &mut key).ok()?;
                key.truncate(KEY_BYTES_MAX);
                Some(key)
            }
            _ => encode_key(value, ty),
        };
        let mut values = ColumnSample { offset, keys: Vec::with_capacity(rows), rows, bytes: 0 };
        for row in 0..rows {
            let (value, bytes) = reader.value(offset, row)?;
            values.bytes += bytes;
            if !value.is_null() {
                values.keys.extend(encode(&value).map(|key| (SortKey::new(&key), row as u32)));
            }
        }
        values.keys.sort_unstable();
        Ok(values)
    }

    /// Returns the rank of each row's value among the distinct values; 0 for NULL.
    fn ranks(&self) -> Vec<u32> {
        let mut ranks = vec![0; self.rows];
        for (equal, rank) in self.keys.chunk_by(|a, b| a.0 == b.0).zip(1..) {
            equal.iter().for_each(|(_, row)| ranks[*row as usize] = rank);
        }
        ranks
    }

    fn runs(&self) -> Vec<ValueRun> {
        let mut runs = Vec::new();
        let mut start = 0;
        for equal in self.keys.chunk_by(|a, b| a.0 == b.0) {
            runs.push(ValueRun { start, len: equal.len() });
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
        let runs = self.runs();
        let total = self.rows.max(1) as f64;
        let sample_rate = reader.sample.sample_rate();
        let ndv = if is_unique(reader.table, self.offset) {
            self.keys.len() as f64 / sample_rate
        } else {
            reader.sample.ndv(runs.iter().map(|run| (run.start..run.start + run.len).map(|at| self.row(at))))
        };
        let mut stats = ColumnStats {
            ndv,
            null_fraction: (self.rows - self.keys.len()) as f64 / total,
            average_bytes: self.bytes as f64 / total,
            correlation: self.correlation(&runs),
            ..ColumnStats::default()
        };
        if column.ty.family() == Family::Json || column.ty.is_geometry() {
            return Ok(stats);
        }
        // The rows are picked at random, because evenly spaced rows would miss periodic values.
        let mut random = StdRng::seed_from_u64(0);
        let step = quantile_rows(self.rows);
        for start in (0..self.rows).step_by(step).filter(|_| !column.ty.is_blob()) {
            let row = random.random_range(start..self.rows.min(start + step));
            stats.rows.push(reader.short_value(self.offset, row)?);
        }
        let top = self.frequent(&runs, reader)?;
        for &index in &top {
            let run = &runs[index];
            let (value, _) = reader.value(self.offset, self.row(runs[index].start))?;
            let key = self.keys[run.start].0.bytes();
            stats.top_n.push(TopValue { value, key, fraction: run.len as f64 / total });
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
                frequencies.push((reader.value(self.offset, self.row(run.start))?.0, run.len as f64 / total));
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
        let complete = reader.sample.is_complete();
        // With few distinct values, every value that was sampled often enough is tracked individually.
        let is_low_cardinality = runs.len() <= TOP_MAX;
        let mut candidates: Vec<usize> = (0..runs.len())
            .filter(|index| {
                let run = &runs[*index];
                let is_frequent = if complete {
                    run.len > 1 || is_low_cardinality
                } else {
                    run.len >= FREQUENT_OCCURRENCES_MIN
                };
                is_frequent && (is_low_cardinality || run.len as f64 > average * TOP_TIMES_AVERAGE)
            })
            .collect();
        candidates.sort_by_key(|index| Reverse(runs[*index].len));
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
        let depth = runs.iter().map(|run| run.len).sum::<usize>() as f64 / BUCKETS as f64;
        let ndv_per_run = (ndv / runs.len().max(1) as f64).max(1.0);
        let mut buckets = Vec::new();
        let mut first = 0;
        let mut filled = 0.0;
        for (index, run) in runs.iter().enumerate() {
            filled += run.len as f64;
            if filled < depth && index + 1 < runs.len() {
                continue;
            }
            let end = |run: &ValueRun| -> Result<(Datum, Vec<u8>)> {
                let (value, _) = reader.value(self.offset, self.row(run.start))?;
                Ok((truncate_value(value), self.keys[run.start].0.bytes()))
            };
            let (low, low_key) = end(runs[first])?;
            let (high, high_key) = end(run)?;
            // A rare value in the sample also stands for values that were missed.
            let values = if run.len < FREQUENT_OCCURRENCES_MIN { ndv_per_run } else { 1.0 };
            buckets.push(Bucket {
                low,
                high,
                low_key,
                high_key,
                fraction: filled / total,
                high_fraction: run.len as f64 / values / total,
                ndv: (index + 1 - first) as f64 * ndv_per_run,
            });
            first = index + 1;
            filled = 0.0;
        }
        Ok(Histogram { buckets })
    }

    /// Returns the correlation between the values' ranks and the rows' positions.
    fn correlation(&self, runs: &[ValueRun]) -> f64 {
        let n = self.keys.len() as f64;
        if self.keys.len() < 2 || runs.len() < 2 {
            return 0.0;
        }
        let mut x = 0.0;
        let mut y = 0.0;
        let mut xx = 0.0;
        let mut yy = 0.0;
        let mut xy = 0.0;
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
            Datum::String(text[..text.floor_char_boundary(VALUE_BYTES_MAX)].to_owned())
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
    use rutile_base::MemoryTracker;
    use rutile_client::KvPair;
    use rutile_proto::ids::Timestamp;
    use rutile_schema::model::TableId;
    use rutile_schema::system_schema;
    use rutile_schema::table::Handle;
    use rutile_types::FieldType;

    use super::super::store::StoredStats;
    use super::*;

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
        rutile_types::row::encode(&cells, &mut value);
        KvPair { key: row::row_key(table.id, &Handle::from_i64(id)), value: value.into() }
    }

    fn sample(table: &TableInfo, ids: impl Iterator<Item = i64>, rows: f64) -> RowSample {
        let pairs = ids.map(|id| pair(table, id)).collect();
        RowSample {
            pairs,
            rows,
            cells: None,
            ts: Timestamp(5),
            reservation: Arc::<MemoryTracker>::default().reserve(),
        }
    }

    fn column(stats: &TableStats, table: &TableInfo, offset: usize) -> ColumnStats {
        stats.columns[&table.columns[offset].id].clone()
    }

    #[test]
    fn sort_keys_order_like_their_bytes() {
        let lengths = [0, 1, 15, 16, 17, 40];
        let with_last = |len: usize| [0, 1].map(|last| [vec![0; len], vec![last]].concat());
        let keys: Vec<Vec<u8>> = lengths.into_iter().flat_map(with_last).collect();
        for a in &keys {
            assert_eq!(&SortKey::new(a).bytes(), a);
            keys.iter().for_each(|b| assert_eq!(SortKey::new(a).cmp(&SortKey::new(b)), a.cmp(b)));
        }
    }

    #[test]
    fn complete_sample_gives_exact_statistics() {
        let table = table();
        let sample = sample(&table, 0..10_000, 10_000.0);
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
    fn partial_sample_estimates_ndv() {
        let table = table();
        let mut random = StdRng::seed_from_u64(1);
        let sample = sample(&table, (0..200_000).filter(|_| random.random_ratio(1, 10)), 200_000.0);
        let stats = super::table(&table, &sample, &HistogramRequests::new()).expect("the sample decodes");
        let assert_ndv_near = |offset: usize, expected: f64| {
            let actual = column(&stats, &table, offset).ndv;
            assert!((actual - expected).abs() < expected * 0.1, "{actual} is not {expected}");
        };
        assert_ndv_near(0, 200_000.0);
        assert_ndv_near(1, 20_000.0);
        assert_ndv_near(2, 100.0);
        assert_ndv_near(3, 2.0);
    }
}
