//! The Window operator. It evaluates window functions over sorted input, one partition at a time, or in
//! streaming fashion if no function looks ahead.
//!
//! A partition's rows are buffered until its results can be computed, and spill to disk if they are large.
//! The values that the functions read stay in memory. Only these values are concatenated; the rows pass
//! through in their original batches.

use std::sync::Arc;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::compute::{concat, take};
use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use rutile_base::Reservation;
use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr, registry};
use rutile_operators::window::{self, Lookahead, PartitionProgress, WindowFunction, WindowRows};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::PhysicalWindow;
use rutile_types::array;
use rutile_types::batch_size::string_bytes;

use crate::context::{BatchFile, BatchReader};
use crate::operator;
use crate::operator::{ExecContext, RowStream};

/// Estimated bytes per row for one function's result and frame.
const RESULT_BYTES: usize = 32;

pub(crate) fn open(node: &PhysicalWindow, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let input = operator::open(&node.input, ctx)?;
    let state = (Some(input), WindowState::new(node, schema, ctx)?);
    let rows = futures::stream::try_unfold(state, |(mut input, mut partitions)| async move {
        loop {
            if let Some(batch) = partitions.next_output()? {
                return Ok(Some((batch, (input, partitions))));
            }
            let Some(rows) = &mut input else { return Ok(None) };
            match rows.next().await {
                Some(batch) => partitions.add(batch?)?,
                None => {
                    input = None;
                    partitions.complete()?;
                }
            }
        }
    });
    Ok(rows.boxed())
}

/// A slice of input rows, with the values that the window reads from them.
struct BufferedRows {
    count: usize,
    /// The rows, or `None` if they were spilled.
    rows: Option<RecordBatch>,
    values: Vec<ArrayRef>,
}

struct WindowState {
    /// The expressions to evaluate: partition keys, order keys, then the functions' inputs.
    exprs: Vec<Expr>,
    partition_keys: usize,
    order_keys: usize,
    /// The longest lookahead of the functions.
    lookahead: Lookahead,
    /// The number of leading keys that delimit the rows that must be evaluated together.
    group_keys: usize,
    functions: Vec<WindowFunction>,
    schema: SchemaRef,
    eval: Arc<EvalContext>,
    /// The buffered rows of partitions that may be incomplete.
    pending: Vec<BufferedRows>,
    /// The pending rows that have been spilled, in order.
    spilled: BatchFile,
    output: WindowOutput,
    /// The partition keys of the last evaluated row, and how much of that partition has been evaluated.
    last: Option<(Vec<ArrayRef>, PartitionProgress)>,
    reservation: Reservation,
}

/// Evaluated rows and their function results, waiting to be returned.
#[derive(Default)]
struct WindowOutput {
    parts: std::vec::IntoIter<BufferedRows>,
    spilled: BatchReader,
    results: Vec<ArrayRef>,
    /// Number of rows already returned.
    returned: usize,
    _reservation: Option<Reservation>,
}

impl WindowState {
    fn new(node: &PhysicalWindow, schema: &SchemaRef, ctx: &ExecContext) -> Result<WindowState> {
        let order_by = node.order_by.iter().map(|key| &key.expr);
        let keys = node.partition_by.iter().chain(order_by).cloned().map(registry::sort_key);
        let mut exprs: Vec<Expr> = keys.collect();
        let mut functions = Vec::with_capacity(node.calls.len());
        for call in &node.calls {
            let function = window::resolve(&ctx.eval, call.function.clone())?;
            exprs.extend(function.inputs.iter().cloned());
            functions.push(function);
        }
        let lookahead = functions.iter().map(WindowFunction::lookahead).max().unwrap_or(Lookahead::Partition);
        let partition_keys = node.partition_by.len();
        let group_keys = if lookahead == Lookahead::Partition {
            partition_keys
        } else {
            partition_keys + node.order_by.len()
        };
        Ok(WindowState {
            exprs,
            partition_keys,
            order_keys: node.order_by.len(),
            lookahead,
            group_keys,
            functions,
            schema: Arc::clone(schema),
            eval: Arc::clone(&ctx.eval),
            pending: Vec::new(),
            spilled: BatchFile::default(),
            output: WindowOutput::default(),
            last: None,
            reservation: ctx.eval.memory.reserve(),
        })
    }

    /// Adds an input batch and evaluates the partitions that are now complete.
    fn add(&mut self, batch: RecordBatch) -> Result<()> {
        let count = batch.num_rows();
        if count == 0 {
            return Ok(());
        }
        let values: Vec<ArrayRef> =
            self.exprs.iter().map(|expr| expr.eval(&self.eval, &batch)).collect::<Result<_, _>>()?;
        let last = self.complete_rows(count, &values)?;
        let part = |from: usize, to: usize| BufferedRows {
            count: to - from,
            rows: Some(batch.slice(from, to - from)),
            values: values.iter().map(|value| value.slice(from, to - from)).collect(),
        };
        if last > 0 {
            self.buffer(part(0, last))?;
            self.complete()?;
        } else if let Some(pending) = self.pending.last()
            && !continues_group(&self.last_group_keys(pending)?, &values)?
        {
            self.complete()?;
        }
        if last < count { self.buffer(part(last, count)) } else { Ok(()) }
    }

    /// Returns how many of the rows can be evaluated without seeing later rows.
    fn complete_rows(&self, count: usize, values: &[ArrayRef]) -> Result<usize> {
        if self.lookahead == Lookahead::Row {
            return Ok(count);
        }
        let groups = WindowRows::new(count, &values[..self.group_keys], &[])?.partitions;
        Ok(groups.last().map_or(0, |last| last.start))
    }

    /// Returns the last row's values of the keys that delimit evaluation groups.
    fn last_group_keys(&self, part: &BufferedRows) -> Result<Vec<ArrayRef>> {
        let last = UInt32Array::from(vec![part.count as u32 - 1]);
        let keys = part.values[..self.group_keys].iter();
        Ok(keys.map(|key| take(key, &last, None)).collect::<Result<_, _>>()?)
    }

    fn buffer(&mut self, part: BufferedRows) -> Result<()> {
        self.pending.push(part);
        let rows: usize = self.pending.iter().map(BufferedRows::row_bytes).sum();
        if rows > self.eval.memory.share_bytes() / 4 {
            for rows in self.pending.iter_mut().filter_map(|part| part.rows.take()) {
                self.spilled.append(&rows)?;
            }
        }
        Ok(self.reservation.resize(self.pending.iter().map(|part| part.bytes(&self.exprs)).sum())?)
    }

    /// Evaluates the functions over the pending rows.
    fn complete(&mut self) -> Result<()> {
        let parts = std::mem::take(&mut self.pending);
        let count = parts.iter().map(|part| part.count).sum();
        if count == 0 {
            return Ok(());
        }
        let values: usize =
            parts.iter().flat_map(|part| &part.values).map(|v| v.get_array_memory_size()).sum();
        let mut reservation = std::mem::replace(&mut self.reservation, self.eval.memory.reserve());
        reservation.grow(values + count * RESULT_BYTES * self.functions.len())?;
        let concat_values = |position: usize| -> Result<ArrayRef> {
            let values: Vec<_> = parts.iter().map(|part| &*part.values[position]).collect();
            Ok(concat(&values)?)
        };
        let values = (0..self.exprs.len()).map(concat_values).collect::<Result<Vec<_>>>()?;
        let (partition_by, values) = values.split_at(self.partition_keys);
        let (order_by, mut values) = values.split_at(self.order_keys);
        let mut rows = WindowRows::new(count, partition_by, order_by)?;
        if let Some((keys, before)) = &self.last
            && continues_group(keys, partition_by)?
        {
            rows.before = Some(*before);
        }
        if self.lookahead < Lookahead::Partition {
            let last = UInt32Array::from(vec![count as u32 - 1]);
            let keys = partition_by.iter().map(|key| take(key, &last, None)).collect::<Result<_, _>>()?;
            self.last = Some((keys, rows.progress()));
        }
        let mut results = Vec::with_capacity(self.functions.len());
        for function in &mut self.functions {
            let (inputs, rest) = values.split_at(function.inputs.len());
            let result = function.eval(&self.eval, inputs, &rows)?;
            reservation.grow(string_bytes(std::slice::from_ref(&result)))?;
            results.push(result);
            values = rest;
        }
        self.output = WindowOutput {
            parts: parts.into_iter(),
            spilled: std::mem::take(&mut self.spilled).reader(),
            results,
            returned: 0,
            _reservation: Some(reservation),
        };
        Ok(())
    }

    /// Returns the next evaluated rows, with the function results appended.
    fn next_output(&mut self) -> Result<Option<RecordBatch>> {
        let Some(BufferedRows { count, rows, .. }) = self.output.parts.next() else {
            self.output = WindowOutput::default();
            return Ok(None);
        };
        let rows = match rows {
            Some(rows) => rows,
            None => self
                .output
                .spilled
                .next()
                .ok_or_else(|| Error::internal("spilled window rows ended early"))??,
        };
        let before = self.output.returned as u32;
        self.output.returned += count;
        let mut columns = rows.columns().to_vec();
        for result in &self.output.results {
            // Copy the values, as a slice would retain and be charged for the whole array.
            let indices = || UInt32Array::from_iter_values(before..before + count as u32);
            columns.push(if result.len() == count {
                Arc::clone(result)
            } else {
                take(result, &indices(), None)?
            });
        }
        array::from_arrays(&self.schema.arrow(), columns, count).map(Some)
    }
}

/// Returns whether the first row of `values` has the same keys as the preceding row.
fn continues_group(before: &[ArrayRef], values: &[ArrayRef]) -> Result<bool> {
    let pairs = before.iter().zip(values).map(|(a, b)| concat(&[&**a, &*b.slice(0, 1)]));
    let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
    Ok(WindowRows::new(2, &pairs, &[])?.partitions.len() == 1)
}

impl BufferedRows {
    fn row_bytes(&self) -> usize {
        self.rows.as_ref().map_or(0, RecordBatch::get_array_memory_size)
    }

    /// Returns the memory in use. Values that are plain columns share the rows' buffers while the rows are in
    /// memory.
    fn bytes(&self, exprs: &[Expr]) -> usize {
        let has_own_buffer =
            |(expr, _): &(&Expr, &ArrayRef)| self.rows.is_none() || !matches!(expr, Expr::Column { .. });
        let values = exprs
            .iter()
            .zip(&self.values)
            .filter(has_own_buffer)
            .map(|(_, value)| value.get_array_memory_size());
        values.sum::<usize>() + self.row_bytes()
    }
}
