//! Filters and projections over record batches.

use std::cell::Cell;
use std::sync::Arc;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use rutile_base::checkpoint::UNCHARGED_BYTES_MAX;
use rutile_error::{Error, Result};
use rutile_expr::batch::{filter, project};
use rutile_expr::{EvalContext, Expr};
use rutile_types::array::from_arrays;
use rutile_types::batch_size::{BATCH_ROWS_MAX, row_bytes_max, rows_per_batch, string_bytes};

use super::RowStream;

/// Returns the columns of a batch at `positions`.
///
/// # Errors
///
/// Fails if they do not match the schema.
pub fn select(input: &RecordBatch, positions: &[usize], schema: &SchemaRef) -> Result<RecordBatch> {
    from_arrays(
        schema,
        positions.iter().map(|position| input.column(*position).clone()).collect(),
        input.num_rows(),
    )
}

/// Returns whether a column is selected more than once. Its consumer then makes copies, which must be
/// charged.
pub(super) fn repeats_column(positions: &[usize]) -> bool {
    positions.iter().enumerate().any(|(index, position)| positions[..index].contains(position))
}

/// Returns the rows that satisfy all predicates.
pub(super) fn filter_all(rows: RowStream, predicates: Vec<Expr>, eval: &Arc<EvalContext>) -> RowStream {
    let eval = Arc::clone(eval);
    rows.map(move |batch| filter(batch?, &predicates, &eval)).boxed()
}

/// Evaluates `exprs` for all rows. A batch whose result does not fit is computed in parts.
pub(super) fn project_all(
    rows: RowStream,
    exprs: Arc<[Expr]>,
    schema: SchemaRef,
    eval: &Arc<EvalContext>,
) -> RowStream {
    let eval = Arc::clone(eval);
    let constant_bytes: usize = exprs.iter().map(|expr| constant_bytes(expr, &eval)).sum();
    let rows_max = (UNCHARGED_BYTES_MAX / constant_bytes.max(1)).clamp(1, BATCH_ROWS_MAX);
    let parts = move |batch: Result<RecordBatch>| {
        let exprs = Arc::clone(&exprs);
        let schema = Arc::clone(&schema);
        let eval = Arc::clone(&eval);
        // A large result stays charged until the next is requested, because its consumer may be a stalled
        // client.
        let held = Cell::new(None);
        compute_in_slices_of(rows_max, batch, move |part| {
            held.set(None);
            let result = project(part, &exprs, &schema, &eval)?;
            let added_bytes = string_bytes(result.columns()).saturating_sub(string_bytes(part.columns()));
            if added_bytes > UNCHARGED_BYTES_MAX {
                // Only the budget applies, because a consumer that keeps the rows charges them to the quota.
                let mut reservation = Arc::new(eval.memory.sibling(usize::MAX)).reserve();
                reservation.grow(added_bytes)?;
                held.set(Some(reservation));
            }
            Ok(result)
        })
    };
    rows.flat_map(move |batch| futures::stream::iter(parts(batch))).boxed()
}

/// Returns the size of the constant strings that an expression may copy into its result for each row.
fn constant_bytes(expr: &Expr, eval: &EvalContext) -> usize {
    let value = match expr {
        Expr::Literal { value, .. } => Some(value),
        Expr::Param { index, .. } => eval.params.get(*index),
        Expr::Call(call) if !call.field_type.arrow().is_primitive() => {
            return call.args.iter().map(|arg| constant_bytes(arg, eval)).sum();
        }
        Expr::Call(_) | Expr::Column { .. } => None,
    };
    value.and_then(|value| value.as_bytes()).map_or(0, <[u8]>::len)
}

/// Applies `compute` to a batch. If the result exceeds the memory quota, the batch is processed in slices,
/// halved until they fit.
pub fn compute_in_slices(
    batch: Result<RecordBatch>,
    compute: impl Fn(&RecordBatch) -> Result<RecordBatch>,
) -> impl Iterator<Item = Result<RecordBatch>> {
    compute_in_slices_of(BATCH_ROWS_MAX, batch, compute)
}

/// Like [`compute_in_slices`], but no slice has more than `rows_max` rows.
fn compute_in_slices_of(
    mut rows_max: usize,
    batch: Result<RecordBatch>,
    compute: impl Fn(&RecordBatch) -> Result<RecordBatch>,
) -> impl Iterator<Item = Result<RecordBatch>> {
    let (mut rest, mut failed) = match batch {
        Ok(batch) => (Some(batch), None),
        Err(error) => (None, Some(error)),
    };
    std::iter::from_fn(move || {
        if let Some(error) = failed.take() {
            return Some(Err(error));
        }
        let batch = rest.take()?;
        loop {
            let rows = batch.num_rows().min(rows_max);
            let part = if rows < batch.num_rows() { compute(&batch.slice(0, rows)) } else { compute(&batch) };
            if rows > 1 && part == Err(Error::MemoryQuotaExceeded) {
                rows_max = rows / 2;
                continue;
            }
            if part.is_ok() && rows < batch.num_rows() {
                rest = Some(batch.slice(rows, batch.num_rows() - rows));
            }
            return Some(part);
        }
    })
}

/// Returns a copy of the row of `input` at each of `positions`, followed by the next row of `appended`. The
/// copies are made batch by batch, so that a wide row can be repeated any number of times.
pub(super) fn append_to_copies(
    input: RecordBatch,
    positions: Vec<u32>,
    appended: Vec<ArrayRef>,
    schema: SchemaRef,
) -> RowStream {
    let count = positions.len();
    let step = rows_per_batch(row_bytes_max(&input));
    let positions = UInt32Array::from(positions);
    let part = move |start: usize| -> Result<RecordBatch> {
        let rows = step.min(count - start);
        let mut columns = Vec::with_capacity(schema.fields().len());
        for column in input.columns() {
            columns.push(take(column, &positions.slice(start, rows), None)?);
        }
        // Copy the values, as a slice would retain and be charged for the whole array.
        let range = || UInt32Array::from_iter_values(start as u32..(start + rows) as u32);
        for column in &appended {
            columns.push(if rows == count { ArrayRef::clone(column) } else { take(column, &range(), None)? });
        }
        from_arrays(&schema, columns, rows)
    };
    futures::stream::iter((0..count).step_by(step).map(part)).boxed()
}

#[cfg(test)]
mod tests {
    use arrow::array::{Array, Int64Array};
    use arrow::datatypes::{DataType, Field, Schema};

    use super::*;

    #[test]
    fn batch_is_split_when_result_exceeds_quota() {
        let schema = Arc::new(Schema::new(vec![Field::new("a", DataType::Int64, false)]));
        let input = from_arrays(&schema, vec![Arc::new(Int64Array::from_iter_values(0..100))], 100).unwrap();
        let compute = |limit: usize| {
            move |part: &RecordBatch| {
                if part.num_rows() > limit { Err(Error::MemoryQuotaExceeded) } else { Ok(part.clone()) }
            }
        };
        let parts: Vec<RecordBatch> =
            compute_in_slices(Ok(input.clone()), compute(30)).map(Result::unwrap).collect();
        assert_eq!(parts.iter().map(RecordBatch::num_rows).collect::<Vec<_>>(), [25, 25, 25, 25]);
        assert_eq!(arrow::compute::concat_batches(&schema, &parts).unwrap(), input);
        let parts: Vec<_> = compute_in_slices(Ok(input.clone()), compute(0)).collect();
        assert_eq!(parts, [Err(Error::MemoryQuotaExceeded)]);
        let empty = compute_in_slices(Ok(input.slice(0, 0)), compute(30)).next().unwrap().unwrap();
        assert_eq!(empty.column(0).len(), 0);
        assert_eq!(
            compute_in_slices(Err(Error::Deadlock), compute(30)).collect::<Vec<_>>(),
            [Err(Error::Deadlock)]
        );
    }
}
