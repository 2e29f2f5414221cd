//! Aggregation algorithms that are cheaper than DataFusion's operator to start or to run, but cannot spill.
//! They use the same accumulators and states.
//!
//! - Aggregation without keys: one accumulator per call.
//! - Stream aggregation: the input is ordered by the keys, so a group is complete when the next one starts.
//! - Hash aggregation: in dictionary-encoded batches, rows with the same codes belong to the same group, so
//!   only one of them is hashed.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanBufferBuilder, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{concat, partition, take};
use arrow::datatypes::{SchemaRef, UInt8Type};
use datafusion_expr::{Accumulator, EmitTo, GroupsAccumulator};
use datafusion_physical_expr::GroupsAccumulatorAdapter;
use datafusion_physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion_physical_plan::aggregates::order::GroupClustering;
use futures::{StreamExt, TryStreamExt};
use rutile_base::Reservation;
use rutile_base::memory::measure;
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::{Expr, dictionary};
use rutile_types::batch_size::BATCH_ROWS_MAX;

use super::aggregate::{AggregatePhase, GroupAggregate, Grouping};
use crate::adapter::Batches;
use crate::error::from_datafusion;

/// Maximum number of dictionary code combinations for the direct lookup table.
const COMBINATIONS_MAX: usize = 4096;

impl Grouping {
    /// Runs a phase as stream aggregation over input in which equal keys are adjacent. Requires at least one
    /// key.
    ///
    /// # Errors
    ///
    /// Fails if an accumulator or the output schema cannot be created.
    pub fn stream_aggregate(self, phase: AggregatePhase, rows: Batches) -> Result<Batches> {
        Ok(run(StreamGrouper { groups: GroupStates::new(self, phase)?, open_key: None }, rows))
    }

    /// Runs a phase without keys, which yields exactly one row.
    ///
    /// # Errors
    ///
    /// Fails if an accumulator or the output schema cannot be created.
    pub fn single_group(self, phase: AggregatePhase, rows: Batches) -> Result<Batches> {
        let accumulators = self.calls.iter().map(|call| call.function.create_accumulator());
        let accumulators = accumulators.collect::<Result<_, _>>().map_err(from_datafusion)?;
        let schema = self.schema(phase)?;
        let memory = self.ctx.memory.reserve();
        Ok(run(SingleGroup { grouping: self, phase, schema, accumulators, memory }, rows))
    }

    /// Runs a phase as hash aggregation over batches that may be dictionary-encoded. Requires at least one
    /// key. Only the partial phase can have more groups than fit in memory.
    ///
    /// # Errors
    ///
    /// Fails if an accumulator or the output schema cannot be created.
    pub fn hash_aggregate(self, phase: AggregatePhase, rows: Batches) -> Result<Batches> {
        let first_row_args = self.calls.iter().filter(|call| call.is_first).flat_map(|call| &call.args);
        let (key_columns, first_row_columns) = match phase {
            AggregatePhase::Partial => {
                (referenced_columns(&self.keys), referenced_columns(self.keys.iter().chain(first_row_args)))
            }
            AggregatePhase::Complete | AggregatePhase::Final => (Vec::new(), Vec::new()),
        };
        let groups = GroupStates::new(self, phase)?;
        Ok(run(
            HashGrouper { key_table: groups.new_key_table()?, groups, key_columns, first_row_columns },
            rows,
        ))
    }
}

/// Returns the sorted indexes of the columns referenced by any of the expressions.
pub(super) fn referenced_columns<'e>(exprs: impl IntoIterator<Item = &'e Expr>) -> Vec<usize> {
    let mut columns: Vec<usize> = exprs.into_iter().flat_map(Expr::columns).collect();
    columns.sort_unstable();
    columns.dedup();
    columns
}

/// An aggregation algorithm that consumes batches and emits groups incrementally.
trait Grouper: Send + 'static {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>>;
    /// Emits all remaining groups.
    fn finish(&mut self) -> Result<Option<RecordBatch>>;
}

fn run(mut grouper: impl Grouper, rows: Batches) -> Batches {
    let rows = rows.map_ok(Some).chain(futures::stream::iter([Ok(None)]));
    let groups = rows.map(move |rows| {
        let groups = match rows? {
            Some(rows) if rows.num_rows() == 0 => None,
            Some(rows) => grouper.add(&rows)?,
            None => grouper.finish()?,
        };
        let slices = groups.into_iter().flat_map(|groups| {
            let starts = (0..groups.num_rows()).step_by(BATCH_ROWS_MAX);
            starts.map(move |start| Ok(groups.slice(start, BATCH_ROWS_MAX.min(groups.num_rows() - start))))
        });
        Ok::<_, Error>(futures::stream::iter(slices))
    });
    groups.try_flatten().boxed()
}

/// Aggregates all rows into one group.
struct SingleGroup {
    grouping: Grouping,
    phase: AggregatePhase,
    schema: SchemaRef,
    accumulators: Vec<Box<dyn Accumulator>>,
    memory: Reservation,
}

/// Charges the growth of the accumulators within one batch. Each of many may keep a long value for every row.
struct BatchGrowth {
    bytes: usize,
    reservation: Reservation,
}

impl BatchGrowth {
    /// Growth that is charged only after the batch, when the groups can still be flushed instead.
    const DEFERRED_BYTES_MAX: usize = 32 << 20;

    fn new(ctx: &EvalContext) -> BatchGrowth {
        BatchGrowth { bytes: 0, reservation: ctx.memory.reserve() }
    }

    fn update(&mut self, update: impl FnOnce() -> datafusion_common::Result<()>) -> Result<()> {
        let (updated, bytes) = measure(update);
        updated.map_err(from_datafusion)?;
        self.bytes += bytes;
        Ok(self.reservation.resize(self.bytes.saturating_sub(Self::DEFERRED_BYTES_MAX))?)
    }
}

impl Grouper for SingleGroup {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>> {
        let mut state = 0;
        let mut growth = BatchGrowth::new(&self.grouping.ctx);
        for (call, accumulator) in self.grouping.calls.iter().zip(&mut self.accumulators) {
            if self.phase == AggregatePhase::Final {
                let end = state + call.function.state_fields().map_err(from_datafusion)?.len();
                accumulator.merge_batch(&rows.columns()[state..end]).map_err(from_datafusion)?;
                state = end;
            } else {
                let args = call.args.iter().map(|arg| arg.eval(&self.grouping.ctx, rows));
                let args = args.collect::<Result<Vec<_>>>()?;
                growth.update(|| accumulator.update_batch(&args))?;
            }
        }
        drop(growth);
        self.memory.resize(self.accumulators.iter().map(|accumulator| accumulator.size()).sum())?;
        Ok(None)
    }

    fn finish(&mut self) -> Result<Option<RecordBatch>> {
        let mut columns = Vec::with_capacity(self.schema.fields().len());
        for accumulator in &mut self.accumulators {
            if self.phase == AggregatePhase::Partial {
                for value in accumulator.state().map_err(from_datafusion)? {
                    columns.push(value.to_array().map_err(from_datafusion)?);
                }
            } else {
                columns.push(
                    accumulator.evaluate().and_then(|value| value.to_array()).map_err(from_datafusion)?,
                );
            }
        }
        rutile_types::array::from_arrays(&self.schema, columns, 1).map(Some)
    }
}

/// The accumulators of all groups, indexed by group number.
struct GroupStates {
    grouping: Grouping,
    phase: AggregatePhase,
    schema: SchemaRef,
    accumulators: Vec<Box<dyn GroupsAccumulator>>,
    memory: Reservation,
}

fn accumulator(call: &GroupAggregate) -> Result<Box<dyn GroupsAccumulator>> {
    let function = Arc::clone(&call.function);
    Ok(if function.groups_accumulator_supported() {
        function.create_groups_accumulator().map_err(from_datafusion)?
    } else {
        Box::new(GroupsAccumulatorAdapter::new(move || function.create_accumulator()))
    })
}

impl GroupStates {
    fn new(grouping: Grouping, phase: AggregatePhase) -> Result<GroupStates> {
        let accumulators = grouping.calls.iter().map(accumulator).collect::<Result<_>>()?;
        let schema = grouping.schema(phase)?;
        let memory = grouping.ctx.memory.reserve();
        Ok(GroupStates { grouping, phase, schema, accumulators, memory })
    }

    fn new_key_table(&self) -> Result<Box<dyn GroupValues>> {
        let keys: Vec<usize> = (0..self.grouping.keys.len()).collect();
        new_group_values(Arc::new(self.schema.project(&keys)?), &GroupClustering::None)
            .map_err(from_datafusion)
    }

    fn keys(&self, rows: &RecordBatch) -> Result<Vec<ArrayRef>> {
        let Grouping { keys, ctx, .. } = &self.grouping;
        match self.phase {
            AggregatePhase::Final => Ok(rows.columns()[..keys.len()].to_vec()),
            AggregatePhase::Complete | AggregatePhase::Partial => {
                keys.iter().map(|key| key.eval(ctx, rows)).collect()
            }
        }
    }

    /// Adds rows to their groups, of which there are now `total`. `first_rows` is a subset of the rows that
    /// includes the first row of each group.
    fn add(&mut self, all_rows: GroupedRows<'_>, first_rows: GroupedRows<'_>, total: usize) -> Result<()> {
        let mut state = self.grouping.keys.len();
        let mut growth = BatchGrowth::new(&self.grouping.ctx);
        for (call, accumulator) in self.grouping.calls.iter().zip(&mut self.accumulators) {
            let (rows, groups) = if call.is_first { first_rows } else { all_rows };
            if self.phase == AggregatePhase::Final {
                let end = state + call.function.state_fields().map_err(from_datafusion)?.len();
                accumulator
                    .merge_batch(&rows.columns()[state..end], groups, total)
                    .map_err(from_datafusion)?;
                state = end;
            } else {
                let args = call.args.iter().map(|arg| arg.eval(&self.grouping.ctx, rows));
                let args = args.collect::<Result<Vec<_>>>()?;
                growth.update(|| accumulator.update_batch(&args, groups, None, total))?;
            }
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        self.accumulators.iter().map(|accumulator| accumulator.size()).sum()
    }

    /// Emits the groups selected by `emit_to`. `columns` holds their keys.
    fn emit(&mut self, mut columns: Vec<ArrayRef>, emit_to: EmitTo) -> Result<RecordBatch> {
        for accumulator in &mut self.accumulators {
            match self.phase {
                AggregatePhase::Partial => {
                    columns.extend(accumulator.state(emit_to).map_err(from_datafusion)?)
                }
                AggregatePhase::Complete | AggregatePhase::Final => {
                    columns.push(accumulator.evaluate(emit_to).map_err(from_datafusion)?)
                }
            }
        }
        let rows = columns[0].len();
        rutile_types::array::from_arrays(&self.schema, columns, rows)
    }
}

/// A batch and the group number of each row.
type GroupedRows<'a> = (&'a RecordBatch, &'a [usize]);

struct StreamGrouper {
    groups: GroupStates,
    /// Key of the last group, which the next batch may continue.
    open_key: Option<Vec<ArrayRef>>,
}

impl Grouper for StreamGrouper {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>> {
        let mut keys = self.groups.keys(rows)?;
        let before = usize::from(self.open_key.is_some());
        for (key, open) in keys.iter_mut().zip(self.open_key.iter().flatten()) {
            *key = concat(&[open.as_ref(), key.as_ref()])?;
        }
        let runs = partition(&keys)?.ranges();
        let mut numbers = vec![0; before + rows.num_rows()];
        runs[1..].iter().for_each(|run| numbers[run.start] = 1);
        let mut number = 0;
        for slot in &mut numbers {
            number += *slot;
            *slot = number;
        }
        let numbered = (rows, &numbers[before..]);
        self.groups.add(numbered, numbered, runs.len())?;
        self.groups.memory.resize(self.groups.bytes())?;
        let complete = runs.len() - 1;
        self.open_key = Some(keys.iter().map(|key| key.slice(runs[complete].start, 1)).collect());
        if complete == 0 {
            return Ok(None);
        }
        let starts = UInt32Array::from_iter_values(runs[..complete].iter().map(|run| run.start as u32));
        let keys = keys.iter().map(|key| take(key, &starts, None)).collect::<Result<_, _>>()?;
        self.groups.emit(keys, EmitTo::First(complete)).map(Some)
    }

    fn finish(&mut self) -> Result<Option<RecordBatch>> {
        self.open_key.take().map(|keys| self.groups.emit(keys, EmitTo::All)).transpose()
    }
}

struct HashGrouper {
    groups: GroupStates,
    key_table: Box<dyn GroupValues>,
    /// Columns read by the keys. `first_row_columns` adds those read only from the first row of a group.
    key_columns: Vec<usize>,
    first_row_columns: Vec<usize>,
}

impl HashGrouper {
    /// If all key columns are dictionary-encoded, returns the first row of each code combination and the
    /// combination number of every row.
    fn combinations(&self, rows: &RecordBatch) -> Option<(BooleanBuffer, Vec<usize>)> {
        let mut combined = vec![0u16; rows.num_rows()];
        let mut count = 1;
        for index in &self.key_columns {
            let column = rows.column(*index).as_dictionary_opt::<UInt8Type>()?;
            let values = column.values().len();
            count = Some(count * values).filter(|count| *count <= COMBINATIONS_MAX)?;
            for (combined, code) in combined.iter_mut().zip(column.keys().values()) {
                *combined = *combined * values as u16 + u16::from(*code);
            }
        }
        let mut firsts = BooleanBufferBuilder::new(combined.len());
        firsts.append_n(combined.len(), false);
        let mut slots = vec![usize::MAX; count];
        let mut seen = 0;
        let combination_ids = combined.iter().enumerate().map(|(row, combined)| {
            let slot = &mut slots[usize::from(*combined)];
            if *slot == usize::MAX {
                firsts.set_bit(row, true);
                *slot = seen;
                seen += 1;
            }
            *slot
        });
        let combination_ids = combination_ids.collect();
        Some((firsts.finish(), combination_ids))
    }
}

impl Grouper for HashGrouper {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>> {
        let mut numbers = Vec::new();
        let is_partial = self.groups.phase == AggregatePhase::Partial;
        if is_partial && let Some((firsts, mut combination_ids)) = self.combinations(rows) {
            let firsts = dictionary::select(rows, &firsts, &self.first_row_columns)?;
            self.key_table.intern(&self.groups.keys(&firsts)?, &mut numbers).map_err(from_datafusion)?;
            combination_ids.iter_mut().for_each(|first| *first = numbers[*first]);
            self.groups.add((rows, &combination_ids), (&firsts, &numbers), self.key_table.len())?;
        } else {
            self.key_table.intern(&self.groups.keys(rows)?, &mut numbers).map_err(from_datafusion)?;
            self.groups.add((rows, &numbers), (rows, &numbers), self.key_table.len())?;
        }
        let bytes = self.groups.bytes() + self.key_table.size();
        if !is_partial {
            self.groups.memory.resize(bytes)?;
            return Ok(None);
        }
        // A group may be emitted more than once in the partial phase, so flush early and leave half of the
        // share for expressions.
        let fits = bytes <= self.groups.grouping.ctx.memory.share_bytes() / 2;
        if fits && self.groups.memory.resize(bytes).is_ok() { Ok(None) } else { self.finish() }
    }

    fn finish(&mut self) -> Result<Option<RecordBatch>> {
        if self.key_table.is_empty() {
            return Ok(None);
        }
        let keys = self.key_table.emit(EmitTo::All).map_err(from_datafusion)?;
        if self.groups.phase == AggregatePhase::Partial {
            self.key_table = self.groups.new_key_table()?;
        }
        self.groups.memory.force_resize(0);
        self.groups.emit(keys, EmitTo::All).map(Some)
    }
}
