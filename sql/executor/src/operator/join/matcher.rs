//! The hash join and the nested loop join, which is a hash join without keys. Each output batch is sized by
//! the width of its rows.
//!
//! One side is held in memory as a [`Table`], and batches of the other side probe it. The result has the
//! order of a nested loop: the probe rows in their order, each with its matches in the order of the table. If
//! the table's side is preserved, the rows that depend on all probe rows come last.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, DynComparator, UInt32Array, make_comparator, new_null_array,
};
use arrow::compute::{SortOptions, concat_batches, filter_record_batch, not, take};
use arrow::datatypes::{DataType, Field, Float64Type, Schema, SchemaRef, UInt32Type};
use arrow::record_batch::RecordBatch;
use datafusion_common::utils::memory::RecordBatchMemoryCounter;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_base::Reservation;
use rutile_error::Result;
use rutile_expr::expr::eval::bools_to_ints;
use rutile_expr::{EvalContext, Expr, batch};
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::PhysicalPlan;
use rutile_types::array;
use rutile_types::batch_size::{row_bytes_max, rows_per_batch};

use super::hash_index::{END, HashIndex, INDEX_BYTES_PER_ROW, UNHASHED_ROWS_MAX};
use crate::operator::{ExecContext, RowStream};

/// The conditions and output of a join.
pub(super) struct Matcher {
    /// The join kind, with the probe side as the preserved side: inner, left, semi, anti or mark.
    kind: JoinKind,
    /// The join kind if the table's side is preserved instead. `kind` is then inner.
    table_kind: Option<JoinKind>,
    probes_with_left: bool,
    probe_keys: Vec<Expr>,
    table_keys: Vec<Expr>,
    null_equal: bool,
    filter: Option<PairFilter>,
    table_schema: SchemaRef,
    schema: SchemaRef,
    eval: Arc<EvalContext>,
}

/// The conditions on pairs of rows with equal keys.
struct PairFilter {
    /// Conditions over `columns`.
    predicates: Vec<Expr>,
    /// Whether each column is on the probe side, and its position there or in the table.
    columns: Vec<(bool, usize)>,
    /// The schema of `columns`, followed by the number of the pair.
    schema: SchemaRef,
}

/// A join as the plan describes it.
pub(super) struct JoinSpec<'p> {
    /// Any kind but the null-aware anti join.
    pub kind: JoinKind,
    pub left: &'p PhysicalPlan,
    pub right: &'p PhysicalPlan,
    pub on: &'p [(Expr, Expr)],
    pub null_equal: bool,
    pub filter: &'p [Expr],
    /// Whether the left side probes. A preserved side that does not probe is output by
    /// [`Matcher::rows_after_last_probe`].
    pub probes_with_left: bool,
}

/// The rows of one side, with an index of their keys.
pub(super) struct Table {
    rows: RecordBatch,
    row_bytes_max: usize,
    keys: Vec<ArrayRef>,
    index: HashIndex,
    /// Whether each row has had a match. Empty unless the table's side is preserved.
    matched: Mutex<Vec<bool>>,
    _memory: Reservation,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.rows.num_rows()
    }
}

impl Matcher {
    pub(super) fn new(spec: &JoinSpec<'_>, schema: SchemaRef, ctx: &ExecContext) -> Arc<Matcher> {
        let JoinSpec { kind, left, right, on, null_equal, filter, probes_with_left } = *spec;
        let keys = |of_left: bool| on.iter().map(|(l, r)| if of_left { l } else { r }).cloned().collect();
        let preserves_table = kind != JoinKind::Inner && probes_with_left == (kind == JoinKind::Right);
        let kind = if kind == JoinKind::Right { JoinKind::Left } else { kind };
        Arc::new(Matcher {
            kind: if preserves_table { JoinKind::Inner } else { kind },
            table_kind: preserves_table.then_some(kind),
            probes_with_left,
            probe_keys: keys(probes_with_left),
            table_keys: keys(!probes_with_left),
            null_equal,
            filter: (!filter.is_empty()).then(|| PairFilter::new(spec)),
            table_schema: if probes_with_left { right } else { left }.schema.arrow(),
            schema,
            eval: Arc::clone(&ctx.eval),
        })
    }

    /// Builds the table of these rows.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be evaluated or the memory quota is exceeded.
    pub(super) fn table(&self, mut batches: Vec<RecordBatch>) -> Result<Arc<Table>> {
        let mut memory = self.eval.memory.reserve();
        let rows = match batches.len() {
            1 => batches.swap_remove(0),
            _ => concat_batches(&self.table_schema, &batches)?,
        };
        drop(batches);
        let count = rows.num_rows();
        let keys = self.keys(&self.table_keys, &rows)?;
        if count > UNHASHED_ROWS_MAX {
            let sizes = rows.columns().iter().map(|column| column.to_data().get_slice_memory_size());
            memory.grow(sizes.sum::<Result<usize, _>>()? + count * INDEX_BYTES_PER_ROW)?;
        }
        let index = HashIndex::new(&keys, count, self.null_equal)?;
        let matched = Mutex::new(vec![false; if self.table_kind.is_some() { count } else { 0 }]);
        Ok(Arc::new(Table {
            row_bytes_max: row_bytes_max(&rows),
            rows,
            keys,
            index,
            matched,
            _memory: memory,
        }))
    }

    /// Reads all of `rows`, and builds their table.
    ///
    /// # Errors
    ///
    /// Fails if `rows` or [`Matcher::table`] does.
    pub(super) async fn read_table(&self, mut rows: RowStream) -> Result<Arc<Table>> {
        let mut memory = self.eval.memory.reserve();
        let mut batches = Vec::new();
        let mut counter = RecordBatchMemoryCounter::new();
        while let Some(batch) = rows.try_next().await? {
            // The reader is charged for its latest batch, so only the previous batch is charged here.
            if let Some(previous) = batches.last() {
                memory.grow(counter.count_batch(previous))?;
            }
            batches.push(batch);
        }
        drop((rows, memory));
        self.table(batches)
    }

    /// Returns whether the table is empty, and the join therefore has no output, whatever the probe side
    /// holds.
    pub(super) fn has_no_output(&self, table: &Table) -> bool {
        table.rows.num_rows() == 0 && matches!(self.kind, JoinKind::Inner | JoinKind::Semi)
    }

    /// Joins the whole probe side with a table.
    pub(super) fn join(self: Arc<Self>, table: Arc<Table>, rows: RowStream) -> RowStream {
        let joined = self.probe_stream(&table, rows);
        if self.table_kind.is_none() {
            return joined;
        }
        joined.chain(self.rows_after_last_probe(&table)).boxed()
    }

    /// Joins a part of the probe side with a table. Parts may be joined concurrently, and more than once.
    pub(super) fn probe_stream(self: &Arc<Self>, table: &Arc<Table>, rows: RowStream) -> RowStream {
        let matcher = Arc::clone(self);
        let table = Arc::clone(table);
        rows.map(move |batch| matcher.probe(&table, batch?).map(futures::stream::iter)).try_flatten().boxed()
    }

    /// Returns the output for a preserved table, such as its unmatched rows. The stream must be polled only
    /// after the whole probe side has been joined.
    pub(super) fn rows_after_last_probe(self: &Arc<Self>, table: &Arc<Table>) -> RowStream {
        let Some(kind) = self.table_kind else { return futures::stream::empty().boxed() };
        let matcher = Arc::clone(self);
        let table = Arc::clone(table);
        let count = table.rows.num_rows();
        let step = rows_per_batch(table.row_bytes_max);
        let part = move |start| matcher.preserved_rows(&table, start..count.min(start + step), kind);
        futures::stream::iter((0..count).step_by(step).map(part)).boxed()
    }

    /// Returns the output for some rows of a preserved table that is known only after the last probe.
    fn preserved_rows(&self, table: &Table, range: Range<usize>, kind: JoinKind) -> Result<RecordBatch> {
        let rows = table.rows.slice(range.start, range.len());
        let matched = BooleanArray::from(table.matched.lock()[range].to_vec());
        preserved_output(&rows, matched, kind, self.probes_with_left, &self.schema)
    }

    /// Returns the batches that result from joining `rows` with a table. Some may be empty.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be evaluated.
    pub(super) fn probe(self: &Arc<Self>, table: &Arc<Table>, rows: RecordBatch) -> Result<Probe> {
        let keys = self.keys(&self.probe_keys, &rows)?;
        let pairs = keys.iter().zip(&table.keys);
        let comparators = pairs.map(|(a, b)| make_comparator(a.as_ref(), b.as_ref(), SortOptions::default()));
        // This also checks that the keys of both sides have the same types.
        let mut comparators: Vec<DynComparator> = comparators.collect::<Result<_, _>>()?;
        if !table.index.has_collisions() {
            comparators.clear();
        }
        Ok(Probe {
            comparators,
            first_candidates: table.index.first_rows(&keys, rows.num_rows())?,
            pairs_max: rows_per_batch(table.row_bytes_max + row_bytes_max(&rows)),
            matcher: Arc::clone(self),
            table: Arc::clone(table),
            rows,
            row: 0,
            resume_at: None,
            has_matched: false,
        })
    }

    fn keys(&self, exprs: &[Expr], rows: &RecordBatch) -> Result<Vec<ArrayRef>> {
        let key = |expr: &Expr| -> Result<ArrayRef> {
            let values = expr.eval(&self.eval, rows)?;
            Ok(match values.as_primitive_opt::<Float64Type>() {
                // Adding zero makes a negative zero positive.
                Some(doubles) => Arc::new(doubles.unary::<_, Float64Type>(|value| value + 0.0)),
                None => values,
            })
        };
        exprs.iter().map(key).collect()
    }

    /// Returns whether the output depends only on whether a probe row has a match.
    fn tests_existence(&self) -> bool {
        !matches!(self.kind, JoinKind::Inner | JoinKind::Left)
    }
}

/// Returns what a left, semi, anti or mark join outputs after the last probe for some `rows` of its preserved
/// side.
fn preserved_output(
    rows: &RecordBatch,
    matched: BooleanArray,
    kind: JoinKind,
    probes_with_left: bool,
    schema: &SchemaRef,
) -> Result<RecordBatch> {
    if kind == JoinKind::Mark {
        let columns = rows.columns().iter().cloned().chain([bools_to_ints(&matched)]);
        return array::from_arrays(schema, columns.collect(), matched.len());
    }
    let selected = if kind == JoinKind::Semi { matched } else { not(&matched)? };
    let rows = filter_record_batch(rows, &selected)?;
    // An outer join also has the columns of the probe side.
    let fields = schema.fields();
    let mut columns = rows.columns().to_vec();
    let start = if probes_with_left { 0 } else { columns.len() };
    let missing = fields.iter().skip(start).take(fields.len() - columns.len());
    columns.splice(start..start, missing.map(|field| new_null_array(field.data_type(), rows.num_rows())));
    array::from_arrays(schema, columns, rows.num_rows())
}

impl PairFilter {
    fn new(spec: &JoinSpec<'_>) -> PairFilter {
        let mut used: Vec<usize> = spec.filter.iter().flat_map(Expr::columns).collect();
        used.sort_unstable();
        used.dedup();
        let left = spec.left.schema.arrow();
        let right = spec.right.schema.arrow();
        let mut columns = Vec::with_capacity(used.len());
        let mut fields = Vec::with_capacity(used.len() + 1);
        for &position in &used {
            let (is_left, side, position) = match position.checked_sub(left.fields().len()) {
                None => (true, &left, position),
                Some(position) => (false, &right, position),
            };
            columns.push((is_left == spec.probes_with_left, position));
            fields.push(Arc::clone(&side.fields()[position]));
        }
        fields.push(Arc::new(Field::new("", DataType::UInt32, false)));
        let compact = |position: usize| used.binary_search(&position).unwrap_or(position);
        let predicates =
            spec.filter.iter().map(|predicate| predicate.clone().map_columns(&compact)).collect();
        PairFilter { predicates, columns, schema: Arc::new(Schema::new(fields)) }
    }
}

/// Pairs of a probe row and a table row, ordered by the probe row.
type Pairs = Vec<(u32, u32)>;

/// The join of one batch with a table, which considers a bounded number of pairs for each output batch.
pub(super) struct Probe {
    matcher: Arc<Matcher>,
    table: Arc<Table>,
    rows: RecordBatch,
    /// For each key, compares a probe row with a table row. Empty if every candidate has the key of its probe
    /// row.
    comparators: Vec<DynComparator>,
    /// For each probe row, the table row at which its search begins.
    first_candidates: Vec<u32>,
    pairs_max: usize,
    /// The first probe row that is not finished.
    row: usize,
    /// The table row at which the search for `row` continues, if it has begun.
    resume_at: Option<u32>,
    /// Whether `row` had a match in an earlier batch.
    has_matched: bool,
}

impl Iterator for Probe {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Result<RecordBatch>> {
        (self.row < self.rows.num_rows()).then(|| self.next_batch())
    }
}

impl Probe {
    fn next_batch(&mut self) -> Result<RecordBatch> {
        let first = self.row;
        let pairs = self.pairs_with_equal_keys();
        let pairs = self.filtered(pairs)?;
        if let Some(kind) = self.matcher.table_kind {
            let mut matched = self.table.matched.lock();
            for (_, row) in &pairs {
                matched[*row as usize] = true;
            }
            if kind != JoinKind::Left {
                return Ok(RecordBatch::new_empty(Arc::clone(&self.matcher.schema)));
            }
        }
        let matched_before = std::mem::take(&mut self.has_matched);
        if self.resume_at.is_some() {
            let has_matched = (matched_before && self.row == first)
                || pairs.last().is_some_and(|(row, _)| *row as usize == self.row);
            if has_matched && self.matcher.tests_existence() {
                self.row += 1;
                self.resume_at = None;
            } else {
                self.has_matched = has_matched;
            }
        }
        let finished = first as u32..self.row as u32;
        let mut matched = vec![false; if self.matcher.kind == JoinKind::Inner { 0 } else { finished.len() }];
        for row in pairs.iter().map(|(row, _)| *row as usize).chain(matched_before.then_some(first)) {
            if let Some(matched) = matched.get_mut(row - first) {
                *matched = true;
            }
        }
        let rows_where = |wanted: bool| {
            finished.clone().zip(&matched).filter(move |(_, m)| **m == wanted).map(|(row, _)| row)
        };
        let (probe_rows, other): (Vec<u32>, Vec<ArrayRef>) = match self.matcher.kind {
            JoinKind::Semi => (rows_where(true).collect(), Vec::new()),
            JoinKind::Anti => (rows_where(false).collect(), Vec::new()),
            JoinKind::Mark => {
                (finished.clone().collect(), vec![bools_to_ints(&BooleanArray::from(matched.clone()))])
            }
            _ => {
                let mut pairs = pairs;
                let before = pairs.len();
                pairs.extend(rows_where(false).map(|row| (row, END)));
                if pairs.len() > before {
                    pairs.sort_by_key(|(row, _)| *row);
                }
                let columns = self.table_columns(&pairs)?;
                (pairs.into_iter().map(|(row, _)| row).collect(), columns)
            }
        };
        self.output(probe_rows, other)
    }

    /// Returns the table's columns for the pairs. They are NULL for a pair without a row of the table.
    fn table_columns(&self, pairs: &Pairs) -> Result<Vec<ArrayRef>> {
        let table = &self.table.rows;
        let rows = || pairs.iter().map(|(_, row)| *row);
        if rows().eq(0..table.num_rows() as u32) {
            return Ok(table.columns().to_vec());
        }
        let indices = if rows().any(|row| row == END) {
            rows().map(|row| Some(row).filter(|row| *row != END)).collect()
        } else {
            UInt32Array::from_iter_values(rows())
        };
        let column = |column: &ArrayRef| {
            if table.num_rows() > 0 {
                take(column, &indices, None)
            } else {
                Ok(new_null_array(column.data_type(), indices.len()))
            }
        };
        Ok(table.columns().iter().map(column).collect::<Result<_, _>>()?)
    }

    /// Advances through the probe rows until a batch is full of pairs.
    fn pairs_with_equal_keys(&mut self) -> Pairs {
        let needs_one = self.matcher.tests_existence() && self.matcher.filter.is_none();
        let table = &*self.table;
        let mut pairs = Vec::with_capacity(self.rows.num_rows() - self.row);
        while self.row < self.rows.num_rows() {
            let row = self.row;
            let mut candidate = self.resume_at.take().unwrap_or(self.first_candidates[row]);
            while candidate != END {
                if pairs.len() == self.pairs_max {
                    self.resume_at = Some(candidate);
                    return pairs;
                }
                if self.comparators.iter().all(|compare| compare(row, candidate as usize).is_eq()) {
                    pairs.push((row as u32, candidate));
                    if needs_one {
                        break;
                    }
                }
                candidate = table.index.next_row(candidate);
            }
            self.row += 1;
        }
        pairs
    }

    /// Returns the pairs that pass the filter.
    fn filtered(&self, pairs: Pairs) -> Result<Pairs> {
        let Some(pair_filter) = self.matcher.filter.as_ref().filter(|_| !pairs.is_empty()) else {
            return Ok(pairs);
        };
        let probe_rows = UInt32Array::from_iter_values(pairs.iter().map(|(row, _)| *row));
        let table_rows = UInt32Array::from_iter_values(pairs.iter().map(|(_, row)| *row));
        let column = |&(is_probe, position): &(bool, usize)| {
            if is_probe {
                take(self.rows.column(position), &probe_rows, None)
            } else {
                take(self.table.rows.column(position), &table_rows, None)
            }
        };
        let mut columns = pair_filter.columns.iter().map(column).collect::<Result<Vec<_>, _>>()?;
        columns.push(Arc::new(UInt32Array::from_iter_values(0..pairs.len() as u32)));
        let batch = array::from_arrays(&pair_filter.schema, columns, pairs.len())?;
        let passed = batch::filter(batch, &pair_filter.predicates, &self.matcher.eval)?;
        let numbers = passed.column(pair_filter.columns.len()).as_primitive::<UInt32Type>();
        Ok(numbers.values().iter().map(|number| pairs[*number as usize]).collect())
    }

    /// Builds an output batch from rows of the probe side and the columns that go with them.
    fn output(&self, probe_rows: Vec<u32>, other: Vec<ArrayRef>) -> Result<RecordBatch> {
        let count = probe_rows.len();
        let probe = if probe_rows.iter().copied().eq(0..self.rows.num_rows() as u32) {
            self.rows.columns().to_vec()
        } else {
            let indices = UInt32Array::from(probe_rows);
            self.rows.columns().iter().map(|column| take(column, &indices, None)).collect::<Result<_, _>>()?
        };
        let (mut columns, right) =
            if self.matcher.probes_with_left { (probe, other) } else { (other, probe) };
        columns.extend(right);
        array::from_arrays(&self.matcher.schema, columns, count)
    }
}
