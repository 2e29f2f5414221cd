//! Executes WITH RECURSIVE: each step processes the rows added since it last ran, until no step produces
//! more.
//!
//! As in MySQL, a step runs until it has caught up with its own rows before the next step starts. That
//! determines the row order, and so which rows a LIMIT returns. All rows are buffered until the recursion
//! ends, so an endless recursion fails before returning any result. The rows that every step has processed
//! may spill to disk.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef};
use arrow::compute::{concat_batches, filter_record_batch};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_base::Reservation;
use rutile_error::{Error, Result};
use rutile_expr::convert::assignment;
use rutile_expr::convert::assignment::AssignTarget;
use rutile_expr::{EvalContext, Expr, OnBadValue, registry};
use rutile_planner::plan::physical::PhysicalRecursion;
use rutile_planner::plan::schema::OutputColumn;
use rutile_planner::plan::{PhysicalPlan, SchemaRef};
use rutile_types::array::{ColumnBuilder, DatumReader};
use rutile_types::batch_size::{BATCH_BYTES_MAX, string_bytes};
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, array};

use crate::context::RowBuffer;
use crate::operator;
use crate::operator::row_set::RowSet;
use crate::operator::{ExecContext, RowStream, limit};

/// Number of small batches above which they are compacted, once all steps have processed them. Many
/// recursions produce one row per iteration.
const SMALL_BATCHES_MAX: usize = 1024;
/// Size of the recent batches above which the processed ones are compacted, however few they are.
const RECENT_BYTES_MAX: usize = 16 << 20;
/// Batches with this many rows on average are not worth merging.
const LARGE_BATCH_ROWS_MIN: usize = 1024;

pub(crate) fn open(recursion: &Arc<PhysicalRecursion>, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let recursion = Arc::clone(recursion);
    let schema = Arc::clone(schema);
    let ctx = ctx.clone();
    let rows = async move {
        let mut result = RecursionRows::new(schema, &recursion, &ctx)?;
        result.run(&recursion, &ctx).await?;
        let RecursionRows { processed, recent, reservation, .. } = result;
        // Keep the reservation alive until the last batch is dropped.
        let recent = recent.into_iter().map(move |batch| {
            let _ = &reservation;
            Ok(batch)
        });
        Ok::<_, Error>(futures::stream::iter(Arc::new(processed).batches().chain(recent)))
    };
    futures::stream::once(rows).try_flatten().boxed()
}

/// The rows produced so far.
struct RecursionRows {
    schema: SchemaRef,
    /// The batches that every step has processed.
    processed: RowBuffer,
    recent: Vec<RecordBatch>,
    rows: usize,
    rows_max: usize,
    /// All rows, for UNION DISTINCT.
    seen: Option<RowSet>,
    /// The context in which values are converted to the CTE's column types.
    eval: Arc<EvalContext>,
    /// The charge for `recent`.
    reservation: Reservation,
}

impl RecursionRows {
    fn new(schema: SchemaRef, recursion: &PhysicalRecursion, ctx: &ExecContext) -> Result<RecursionRows> {
        let columns = schema.columns.iter().enumerate();
        let keys = columns
            .map(|(position, column)| registry::sort_key(Expr::column(position, "", column.ty.clone())));
        Ok(RecursionRows {
            seen: recursion.distinct.then(|| RowSet::new(keys.collect(), ctx)),
            schema,
            processed: RowBuffer::new(&ctx.statement.memory),
            recent: Vec::new(),
            rows: 0,
            rows_max: limit::bounds(&recursion.limit, &ctx.eval)?.fetch(),
            eval: store_context(&ctx.eval),
            reservation: ctx.statement.memory.reserve(),
        })
    }

    async fn run(&mut self, recursion: &PhysicalRecursion, ctx: &ExecContext) -> Result<()> {
        let steps_max = ctx.statement.settings.recursion_depth_max;
        self.append_rows(&recursion.seed, ctx).await?;
        let recent_bytes_max = RECENT_BYTES_MAX.min(ctx.statement.memory.quota_bytes() / 8);
        // For each step, the number of recent batches that it has processed, and its iteration count.
        let mut consumed = vec![0_usize; recursion.steps.len()];
        let mut iterations = vec![0_u64; recursion.steps.len()];
        while self.rows < self.rows_max && consumed.iter().any(|count| *count < self.recent.len()) {
            for (position, step) in recursion.steps.iter().enumerate() {
                while consumed[position] < self.recent.len() && self.rows < self.rows_max {
                    iterations[position] += 1;
                    if iterations[position] > steps_max {
                        return Err(Error::RecursionTooDeep { steps: iterations[position] });
                    }
                    let new = self.recent[consumed[position]..].iter().cloned().collect();
                    consumed[position] = self.recent.len();
                    self.append_rows(step, &ctx.with_new_rows(recursion.number, new)).await?;
                    let done = consumed.iter().copied().min().unwrap_or(0);
                    if done > SMALL_BATCHES_MAX || (done > 0 && self.reservation.bytes() > recent_bytes_max) {
                        self.compact(done)?;
                        consumed.iter_mut().for_each(|count| *count -= done);
                    }
                }
            }
        }
        Ok(())
    }

    /// Runs a plan and appends its rows.
    async fn append_rows(&mut self, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<()> {
        let mut rows = operator::open(plan, ctx)?;
        while self.rows < self.rows_max
            && let Some(batch) = rows.next().await
        {
            let mut batch = self.converted(&batch?, plan)?;
            if let Some(seen) = &mut self.seen {
                let is_new = seen.insert(&batch, ctx).await?;
                batch = filter_record_batch(&batch, &is_new)?;
            }
            if batch.num_rows() > 0 {
                self.reservation.grow(batch.get_array_memory_size())?;
                self.rows += batch.num_rows();
                self.recent.push(batch);
            }
        }
        Ok(())
    }

    /// Converts a batch to the CTE's column types.
    fn converted(&self, batch: &RecordBatch, plan: &PhysicalPlan) -> Result<RecordBatch> {
        let columns = self.schema.columns.iter().enumerate().map(|(position, column)| {
            convert(batch.column(position), &plan.schema.columns[position].ty, column, &self.eval)
        });
        array::from_arrays(&self.schema.arrow(), columns.collect::<Result<_>>()?, batch.num_rows())
    }

    /// Moves the first `count` recent batches to `processed`. Small batches are merged into one batch.
    fn compact(&mut self, count: usize) -> Result<()> {
        let batches: Vec<RecordBatch> = self.recent.drain(..count).collect();
        let bytes: usize = batches.iter().map(RecordBatch::get_array_memory_size).sum();
        self.reservation.resize(self.reservation.bytes() - bytes)?;
        let rows: usize = batches.iter().map(RecordBatch::num_rows).sum();
        let strings: usize = batches.iter().map(|batch| string_bytes(batch.columns())).sum();
        if rows >= count * LARGE_BATCH_ROWS_MIN || strings > BATCH_BYTES_MAX {
            return batches.into_iter().try_for_each(|batch| self.processed.push(batch));
        }
        self.processed.push(concat_batches(&self.schema.arrow(), &batches)?)
    }
}

/// Returns a context that converts values as INSERT does: a value that does not fit is an error in strict
/// mode, and is otherwise adjusted without a warning.
fn store_context(eval: &Arc<EvalContext>) -> Arc<EvalContext> {
    let mut context = eval.for_folding();
    context.on_bad_value = OnBadValue::Warn;
    if eval.sql_mode.is_strict() {
        context.on_bad_value = OnBadValue::Fail;
        context.warnings = Arc::clone(&eval.warnings);
    }
    Arc::new(context)
}

fn convert(
    array: &ArrayRef,
    from: &FieldType,
    column: &OutputColumn,
    eval: &EvalContext,
) -> Result<ArrayRef> {
    let reader = DatumReader::new(array.as_ref(), from);
    if fits(&reader, array.len(), from, &column.ty) {
        return Ok(Arc::clone(array));
    }
    let target = AssignTarget { column: &column.name, row: 1, field_type: &column.ty };
    let mut converted = ColumnBuilder::new(&column.ty, array.len());
    for row in 0..array.len() {
        converted.push(&assignment::assign(eval, reader.get(row), from, &target)?)?;
    }
    Ok(converted.finish())
}

/// Returns whether the values fit the column without conversion.
fn fits(values: &DatumReader<'_>, rows: usize, from: &FieldType, to: &FieldType) -> bool {
    if from.tp != to.tp && !(from.is_string() && to.is_string()) {
        return false;
    }
    match to.family() {
        Family::Int => from.unsigned == to.unsigned,
        Family::Double | Family::Json => true,
        Family::Decimal => from.flen == to.flen && from.decimals == to.decimals,
        Family::Time | Family::Duration => from.decimals == to.decimals,
        Family::String => {
            let short = |value: Datum| match value {
                Datum::Null => true,
                Datum::String(text) => {
                    text.len() <= to.flen as usize || text.chars().count() <= to.flen as usize
                }
                Datum::Bytes(bytes) => bytes.len() <= to.flen as usize,
                _ => false,
            };
            from.arrow() == to.arrow()
                && from.collation == to.collation
                && (from.flen <= to.flen || (0..rows).all(|row| short(values.get(row))))
        }
        Family::Enum | Family::Null => false,
    }
}
