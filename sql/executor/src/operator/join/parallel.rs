//! The hash join with [parallel jobs](crate::operator::parallel). Each morsel of the probe side is a partition of its own for
//! DataFusion's operator, and all of them share one hash table.
//!
//! That operator has to know its partitions in advance to tell which build rows have no match. If the build
//! side is preserved, the jobs therefore run an inner join and mark the build rows that it finds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, ready};
use std::time::Instant;

use arrow::array::{AsArray, BooleanArray, UInt32Array};
use arrow::datatypes::{DataType, Field, Schema, UInt32Type};
use arrow::record_batch::RecordBatch;
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::joins::HashJoinExec;
use futures::stream::Fuse;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_error::{Error, Result};
use rutile_operators::adapter;
use rutile_operators::error::from_datafusion;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::logical::JoinKind;
use rutile_planner::plan::physical::HashJoin;
use rutile_types::array;
use rutile_types::batch_size::BATCH_ROWS_MAX;

use super::matcher::preserved_output;
use super::{follows_probe, hash_operator, output, probe_input, task_for_rows};
use crate::operator::cooperative::with_yielding;
use crate::operator::parallel::{self, MORSEL_ROWS_MAX};
use crate::operator::{ExecContext, RowStream};

/// Number of morsels after which the operator is replaced, and the hash table built again. The operator keeps a few
/// kilobytes of metrics for each partition that it has run.
const MORSELS_PER_OPERATOR: usize = 8192;
/// Number of rows in the first slice of a morsel.
const FIRST_SLICE_ROWS: usize = 64;
/// Factor by which a slice may be longer than the previous one.
const SLICE_GROWTH_MAX: usize = 8;
/// Time in which the operator should get through a slice.
const SLICE_TIME_US: usize = 4000;

/// Returns whether a hash join should use jobs.
pub(super) fn suits(join: &HashJoin, ctx: &ExecContext) -> bool {
    parallel::is_allowed(ctx)
        && join.filter.iter().all(parallel::can_evaluate)
        && join.on.iter().all(|(left, right)| parallel::can_evaluate(left) && parallel::can_evaluate(right))
}

/// Joins the build rows with the probe stream, with the same result as [`super::in_memory`]. The join must not be
/// null-aware. `row_bytes` is the size of the widest output row.
pub(super) fn run(
    join: Arc<HashJoin>,
    (build, probe): (RecordBatch, RowStream),
    row_bytes: usize,
    schema: SchemaRef,
    ctx: ExecContext,
) -> Result<RowStream> {
    let (build, matched) = if follows_probe(&join) {
        (build, None)
    } else {
        let matched: Vec<AtomicBool> = (0..build.num_rows()).map(|_| AtomicBool::new(false)).collect();
        (with_row_numbers(&build)?, Some(matched))
    };
    let probe = Mutex::new(probe.fuse());
    let shared = Arc::new(SharedJoin { join, build, matched, probe, row_bytes, schema, ctx });
    let outputs = futures::stream::try_unfold(Some(shared), |shared| async move {
        let Some(shared) = shared else { return Ok::<_, Error>(None) };
        let is_probed = shared.probe.lock().is_done();
        if is_probed {
            return Ok(Some((shared.preserved_rows()?, None)));
        }
        let operator = shared.build_operator().await?;
        Ok(Some((Arc::clone(&shared).probe_with(operator), Some(shared))))
    });
    Ok(outputs.try_flatten().boxed())
}

/// Appends a column with the position of each row.
fn with_row_numbers(rows: &RecordBatch) -> Result<RecordBatch> {
    let mut fields = rows.schema_ref().fields().to_vec();
    let mut columns = rows.columns().to_vec();
    fields.push(Arc::new(Field::new("", DataType::UInt32, true)));
    let count = u32::try_from(rows.num_rows()).map_err(|_| Error::MemoryQuotaExceeded)?;
    columns.push(Arc::new(UInt32Array::from_iter_values(0..count)));
    array::from_arrays(&Arc::new(Schema::new(fields)), columns, rows.num_rows())
}

/// Cuts probe batches into slices that take a few milliseconds each. The operator cannot yield while it goes through pairs of
/// rows without returning them, and a row can have any number of such pairs. If every core were busy with
/// such rows, the server would stall.
fn in_timed_slices(mut rows: RowStream) -> RowStream {
    let mut unread: Option<RecordBatch> = None;
    let mut previous: Option<(usize, Instant)> = None;
    let slices = futures::stream::poll_fn(move |cx| {
        let batch = match unread.take() {
            Some(batch) => batch,
            None => match ready!(rows.poll_next_unpin(cx)) {
                Some(Ok(batch)) => batch,
                end => return Poll::Ready(end),
            },
        };
        let fitting_rows = previous.map_or(FIRST_SLICE_ROWS, |(len, start)| {
            let time_us = start.elapsed().as_micros() as usize;
            (len * SLICE_TIME_US / time_us.max(1)).min(len * SLICE_GROWTH_MAX)
        });
        let len = fitting_rows.max(1).min(batch.num_rows());
        unread = (len < batch.num_rows()).then(|| batch.slice(len, batch.num_rows() - len));
        previous = Some((len, Instant::now()));
        Poll::Ready(Some(Ok(batch.slice(0, len))))
    });
    slices.boxed()
}

struct SharedJoin {
    join: Arc<HashJoin>,
    /// The build rows, followed by their numbers if they are preserved.
    build: RecordBatch,
    /// Whether each build row has had a match, if they are preserved. They are then on the left.
    matched: Option<Vec<AtomicBool>>,
    /// Read only by the statement's task.
    probe: Mutex<Fuse<RowStream>>,
    row_bytes: usize,
    schema: SchemaRef,
    ctx: ExecContext,
}

impl SharedJoin {
    /// Returns an operator that has built its hash table.
    async fn build_operator(&self) -> Result<Arc<HashJoinExec>> {
        let (kind, projection) = match self.join.kind {
            kind if self.matched.is_none() => (kind, None),
            JoinKind::Left => (JoinKind::Inner, None),
            _ => (JoinKind::Inner, Some(vec![self.build.num_columns() - 1])),
        };
        let build =
            adapter::input(futures::stream::iter([Ok(self.build.clone())]).boxed(), self.build.schema());
        let probe = probe_input(&self.join, futures::stream::empty().boxed());
        let operator = Arc::new(hash_operator(&self.join, kind, (build, probe), projection, &self.ctx)?);
        let plan: Arc<dyn ExecutionPlan> = operator.clone();
        let mut rows = adapter::execute(plan, &self.ctx.task())?;
        while rows.try_next().await?.is_some() {}
        Ok(operator)
    }

    /// Joins the next [`MORSELS_PER_OPERATOR`] morsels, or the remaining ones.
    fn probe_with(self: Arc<Self>, operator: Arc<HashJoinExec>) -> RowStream {
        let morsels = Arc::new(AtomicUsize::new(0));
        let shared = Arc::clone(&self);
        let started = Arc::clone(&morsels);
        let ctx = self.ctx.clone();
        let probe = futures::stream::poll_fn(move |cx| {
            if started.load(Ordering::Relaxed) >= MORSELS_PER_OPERATOR {
                return Poll::Ready(None);
            }
            shared.probe.lock().poll_next_unpin(cx)
        });
        parallel::flat_map(probe.boxed(), MORSEL_ROWS_MAX, &ctx, move |rows, ctx| {
            morsels.fetch_add(1, Ordering::Relaxed);
            let returns_all_pairs = self.join.filter.is_empty() && !self.join.build_right;
            let rows = if returns_all_pairs { rows } else { with_yielding(in_timed_slices(rows), ctx) };
            // A copy of an operator shares its hash table.
            let inputs = vec![Arc::clone(operator.left()), probe_input(&self.join, rows)];
            let builder = operator.builder().with_new_children(inputs).map_err(from_datafusion)?;
            let partition = builder.build_exec().map_err(from_datafusion)?;
            if self.matched.is_none() {
                return output(partition, self.row_bytes, &self.schema, ctx);
            }
            let pairs = adapter::execute(partition, &task_for_rows(self.row_bytes, ctx))?;
            let shared = Arc::clone(&self);
            Ok(pairs.map(move |pairs| shared.mark(&pairs?)).boxed())
        })
    }

    /// Marks the build rows in a batch of the inner join, and returns the output for that batch.
    fn mark(&self, pairs: &RecordBatch) -> Result<RecordBatch> {
        let outputs_pairs = self.join.kind == JoinKind::Left;
        let mut columns = pairs.columns().to_vec();
        let numbers = columns.remove(if outputs_pairs { self.build.num_columns() - 1 } else { 0 });
        let matched = self.matched.as_deref().unwrap_or_default();
        for number in numbers.as_primitive::<UInt32Type>().values().iter() {
            let flag = &matched[*number as usize];
            // A store would take the cache line away from the other cores.
            if !flag.load(Ordering::Relaxed) {
                flag.store(true, Ordering::Relaxed);
            }
        }
        if outputs_pairs {
            array::from_arrays(&self.schema.arrow(), columns, pairs.num_rows())
        } else {
            // An empty batch lets the job pass its yield point.
            Ok(RecordBatch::new_empty(self.schema.arrow()))
        }
    }

    /// Returns the output that is known only after the last probe.
    fn preserved_rows(self: Arc<Self>) -> Result<RowStream> {
        if self.matched.is_none() {
            return Ok(futures::stream::empty().boxed());
        }
        let positions: Vec<usize> = (0..self.build.num_columns() - 1).collect();
        let rows = self.build.project(&positions)?;
        // The operator, to which the rows were charged, is gone.
        let mut memory = self.ctx.statement.memory.reserve();
        memory.force_resize(parallel::batch_bytes(&rows).min(rows.get_array_memory_size()));
        let count = rows.num_rows();
        let part = move |start: usize| {
            let _ = &memory;
            let end = count.min(start + BATCH_ROWS_MAX);
            let flags = &self.matched.as_deref().unwrap_or_default()[start..end];
            let matched: Vec<bool> = flags.iter().map(|flag| flag.load(Ordering::Relaxed)).collect();
            let rows = rows.slice(start, end - start);
            let schema = self.schema.arrow();
            preserved_output(&rows, BooleanArray::from(matched), self.join.kind, false, &schema)
        };
        Ok(futures::stream::iter((0..count).step_by(BATCH_ROWS_MAX).map(part)).boxed())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use arrow::array::ArrayRef;

    use super::*;

    #[test]
    fn slices_keep_all_rows_and_shrink_after_a_slow_one() {
        let column: ArrayRef = Arc::new(UInt32Array::from_iter_values(0..1000));
        let batch = RecordBatch::try_from_iter([("n", column)]).unwrap();
        let rows: RowStream = futures::stream::iter([Ok(batch)]).boxed();
        let mut slices = futures::executor::block_on_stream(in_timed_slices(rows))
            .map(|slice| slice.unwrap().column(0).as_primitive::<UInt32Type>().values().to_vec());
        let mut values = slices.next().unwrap();
        assert_eq!(values.len(), FIRST_SLICE_ROWS);
        std::thread::sleep(Duration::from_micros(4 * SLICE_TIME_US as u64));
        values.extend(slices.next().unwrap());
        assert!(values.len() <= FIRST_SLICE_ROWS + FIRST_SLICE_ROWS / 4);
        values.extend(slices.flatten());
        assert_eq!(values, (0..1000).collect::<Vec<u32>>());
    }
}
