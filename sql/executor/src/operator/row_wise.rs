//! Filters, projections and VALUES that are evaluated one row at a time, because they call subqueries or use
//! user variables that the statement assigns.
//!
//! Such a filter returns each row as a batch of its own. The operators above it then finish with that row
//! before the filter sees the next one, as they do in MySQL.

use std::sync::Arc;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::{Field, Schema as ArrowSchema};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::{Expr, convert};
use rutile_planner::plan::SchemaRef;
use rutile_types::array::{ColumnBuilder, datum_at};
use rutile_types::{Datum, array};

use super::cooperative::with_yielding;
use super::{ExecContext, RowStream};

/// Maximum number of rows that are evaluated before the first of them is returned.
const SLICE_ROWS_MAX: usize = 1024;

/// Expressions that are evaluated in order for each row of an input.
struct RowProgram {
    exprs: Vec<Expr>,
    input: SchemaRef,
    /// Positions of the input columns that the expressions read.
    columns: Vec<usize>,
    ctx: ExecContext,
}

impl RowProgram {
    fn new(exprs: Vec<Expr>, input: &SchemaRef, ctx: &ExecContext) -> Arc<RowProgram> {
        let mut columns: Vec<usize> = exprs.iter().flat_map(Expr::columns).collect();
        columns.sort_unstable();
        columns.dedup();
        Arc::new(RowProgram { exprs, input: Arc::clone(input), columns, ctx: ctx.clone() })
    }

    /// Copies the values that the expressions read from a row of `batch` to `row`.
    fn load(&self, batch: &RecordBatch, index: usize, row: &mut Vec<Datum>) {
        row.resize(self.input.len(), Datum::Null);
        for &position in &self.columns {
            row[position] = datum_at(batch.column(position), &self.input.columns[position].ty, index);
        }
    }

    /// Returns the rows for which all expressions are true.
    async fn filter(self: Arc<Self>, batch: RecordBatch) -> Result<RecordBatch> {
        let eval = &self.ctx.eval;
        let mut row = Vec::new();
        let mut passed = Vec::new();
        'rows: for index in 0..batch.num_rows() {
            self.load(&batch, index, &mut row);
            for predicate in &self.exprs {
                let value = self.ctx.eval_row(eval, predicate, &row).await?;
                if convert::to_bool(eval, &value, predicate.field_type())? != Some(true) {
                    continue 'rows;
                }
            }
            passed.push(index as u32);
        }
        // Copy the rows, as a slice would retain and be charged for the whole batch.
        let passed = UInt32Array::from(passed);
        let columns = batch.columns().iter().map(|column| Ok(take(column, &passed, None)?));
        array::from_arrays(&batch.schema(), columns.collect::<Result<_>>()?, passed.len())
    }

    /// Returns the rows with the values of the expressions appended.
    async fn extend(self: Arc<Self>, batch: RecordBatch) -> Result<RecordBatch> {
        let rows = batch.num_rows();
        let mut builders: Vec<_> =
            self.exprs.iter().map(|expr| ColumnBuilder::new(expr.field_type(), rows)).collect();
        let mut row = Vec::new();
        let mut reservation = self.ctx.statement.memory.reserve();
        for index in 0..rows {
            self.load(&batch, index, &mut row);
            for (expr, builder) in self.exprs.iter().zip(&mut builders) {
                let value = self.ctx.eval_row(&self.ctx.eval, expr, &row).await?;
                reservation.grow(value.as_bytes().map_or(0, <[u8]>::len))?;
                builder.push(&value)?;
            }
        }
        let all_rows = UInt32Array::from_iter_values(0..rows as u32);
        let copies = batch.columns().iter().map(|column| Ok(take(column, &all_rows, None)?));
        let mut columns: Vec<ArrayRef> = copies.collect::<Result<_>>()?;
        columns.extend(builders.iter_mut().map(ColumnBuilder::finish));
        let fields = columns.iter().map(|column| Field::new("", column.data_type().clone(), true));
        array::from_arrays(&Arc::new(ArrowSchema::new(fields.collect::<Vec<_>>())), columns, rows)
    }
}

/// Splits batches into slices that start with one row and double up to `rows_max`, so that a LIMIT above
/// stops the evaluation early.
pub(super) fn in_slices(input: RowStream, rows_max: usize, ctx: &ExecContext) -> RowStream {
    let start = (input, None::<RecordBatch>, 1_usize);
    let slices = futures::stream::try_unfold(start, move |(mut input, rest, rows)| async move {
        let batch = match rest {
            Some(batch) => batch,
            None => match input.try_next().await? {
                Some(batch) => batch,
                None => return Ok(None),
            },
        };
        let len = batch.num_rows().min(rows);
        let rest = (len < batch.num_rows()).then(|| batch.slice(len, batch.num_rows() - len));
        Ok::<_, Error>(Some((batch.slice(0, len), (input, rest, rows_max.min(rows * 2)))))
    });
    with_yielding(slices.boxed(), ctx)
}

/// Returns the rows of `input` for which all predicates are true.
pub(super) fn filter(
    input: RowStream,
    schema: &SchemaRef,
    predicates: &[Expr],
    ctx: &ExecContext,
) -> RowStream {
    let rows_max = if predicates.iter().any(Expr::depends_on_row_order) { 1 } else { SLICE_ROWS_MAX };
    let program = RowProgram::new(predicates.to_vec(), schema, ctx);
    let batches = in_slices(input, rows_max, ctx).and_then(move |batch| Arc::clone(&program).filter(batch));
    batches.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).boxed()
}

/// Appends the values of the row-wise expressions among `exprs` to the rows of `input`, and replaces those
/// expressions by references to the new columns.
pub(super) fn precompute(
    input: RowStream,
    schema: &SchemaRef,
    exprs: &mut [Expr],
    ctx: &ExecContext,
) -> RowStream {
    let mut computed = Vec::new();
    for expr in exprs.iter_mut().filter(|expr| expr.is_row_wise()) {
        let column = Expr::column(schema.len() + computed.len(), "", expr.field_type().clone());
        computed.push(std::mem::replace(expr, column));
    }
    if computed.is_empty() {
        return input;
    }
    let program = RowProgram::new(computed, schema, ctx);
    in_slices(input, SLICE_ROWS_MAX, ctx).and_then(move |batch| Arc::clone(&program).extend(batch)).boxed()
}

/// Evaluates the rows of VALUES in order.
pub(super) fn values(rows: &[Vec<Expr>], schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let rows = rows.to_vec();
    let schema = Arc::clone(schema);
    let ctx = ctx.clone();
    let batch = async move {
        let mut builders: Vec<_> =
            schema.columns.iter().map(|column| ColumnBuilder::new(&column.ty, rows.len())).collect();
        let mut reservation = ctx.statement.memory.reserve();
        for row in &rows {
            for (expr, builder) in row.iter().zip(&mut builders) {
                let value = ctx.eval_row(&ctx.eval, expr, &[]).await?;
                reservation.grow(value.as_bytes().map_or(0, <[u8]>::len))?;
                builder.push(&value)?;
            }
        }
        array::from_arrays(
            &schema.arrow(),
            builders.iter_mut().map(ColumnBuilder::finish).collect(),
            rows.len(),
        )
    };
    futures::stream::once(batch).boxed()
}
