//! Grouping that does not hash every row. The accumulators are those of DataFusion's operator, and so are the states.
//!
//! - Stream aggregation: rows come in the order of their keys, so that a group is complete when the next one begins.
//! - Partial groups of coded batches ([`crate::expr::dictionary`]): rows with the same codes are one group, for which one of them is hashed.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanBufferBuilder, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{concat, partition, take};
use arrow::datatypes::{SchemaRef, UInt8Type};
use datafusion_common::DataFusionError;
use datafusion_expr::{EmitTo, GroupsAccumulator};
use datafusion_physical_expr::GroupsAccumulatorAdapter;
use datafusion_physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion_physical_plan::aggregates::order::GroupOrdering;
use futures::{StreamExt, TryStreamExt};

use super::aggregate::{Computed, Grouping, Stage};
use crate::error::Result;
use crate::expr::Expr;
use crate::expr::dictionary;
use crate::memory::Reservation;
use crate::operator::BATCH_ROWS_MAX;
use crate::operator::Batches;

/// Combinations of codes that get a place in a table.
const COMBINATIONS_MAX: usize = 4096;

impl Grouping {
    /// A stage over rows (partial groups, in the final stage) of which those with equal keys are neighbours. There must be keys.
    pub fn streamed(self, stage: Stage, rows: Batches) -> Result<Batches> {
        Ok(run(Streamed { groups: Groups::new(self, stage)?, open: None }, rows))
    }

    /// The partial stage over batches that may be coded. There must be keys.
    pub fn partial(self, rows: Batches) -> Result<Batches> {
        let firsts = self.calls.iter().filter(|call| call.is_first).flat_map(|call| &call.args);
        let (of_keys, of_firsts) = (columns_of(&self.keys), columns_of(self.keys.iter().chain(firsts)));
        let groups = Groups::new(self, Stage::Partial)?;
        Ok(run(Hashed { known: groups.no_keys()?, groups, of_keys, of_firsts }, rows))
    }
}

/// The columns that any of the expressions reads.
pub(super) fn columns_of<'e>(exprs: impl IntoIterator<Item = &'e Expr>) -> Vec<usize> {
    let mut columns: Vec<usize> = exprs.into_iter().flat_map(Expr::columns).collect();
    columns.sort_unstable();
    columns.dedup();
    columns
}

/// Takes rows, and gives groups now and then.
trait Grouper: Send + 'static {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>>;
    /// Gives all that it has.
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
        Ok::<_, DataFusionError>(futures::stream::iter(slices))
    });
    groups.try_flatten().boxed()
}

/// What is computed for numbered groups.
struct Groups {
    grouping: Grouping,
    stage: Stage,
    schema: SchemaRef,
    accumulators: Vec<Box<dyn GroupsAccumulator>>,
    memory: Reservation,
}

fn accumulator(call: &Computed) -> Result<Box<dyn GroupsAccumulator>> {
    let function = Arc::clone(&call.function);
    Ok(match function.groups_accumulator_supported() {
        true => function.create_groups_accumulator()?,
        false => Box::new(GroupsAccumulatorAdapter::new(move || function.create_accumulator())),
    })
}

impl Groups {
    fn new(grouping: Grouping, stage: Stage) -> Result<Groups> {
        let accumulators = grouping.calls.iter().map(accumulator).collect::<Result<_>>()?;
        let (schema, memory) = (grouping.schema(stage)?, grouping.ctx.memory.reserve());
        Ok(Groups { grouping, stage, schema, accumulators, memory })
    }

    fn no_keys(&self) -> Result<Box<dyn GroupValues>> {
        let keys: Vec<usize> = (0..self.grouping.keys.len()).collect();
        Ok(new_group_values(Arc::new(self.schema.project(&keys)?), &GroupOrdering::None)?)
    }

    fn keys(&self, rows: &RecordBatch) -> Result<Vec<ArrayRef>> {
        let Grouping { keys, ctx, .. } = &self.grouping;
        match self.stage {
            Stage::Final => Ok(rows.columns()[..keys.len()].to_vec()),
            Stage::Whole | Stage::Partial => keys.iter().map(|key| key.eval(ctx, rows)).collect(),
        }
    }

    /// Adds rows to their groups, of which there are `total` now. `firsts` are some of these rows, among them the first of each group.
    fn add(&mut self, all: Numbered<'_>, firsts: Numbered<'_>, total: usize) -> Result<()> {
        let mut state = self.grouping.keys.len();
        for (call, accumulator) in self.grouping.calls.iter().zip(&mut self.accumulators) {
            let (rows, groups) = if call.is_first { firsts } else { all };
            if self.stage == Stage::Final {
                let end = state + call.function.state_fields()?.len();
                accumulator.merge_batch(&rows.columns()[state..end], groups, total)?;
                state = end;
            } else {
                let args = call.args.iter().map(|arg| arg.eval(&self.grouping.ctx, rows));
                accumulator.update_batch(&args.collect::<Result<Vec<_>>>()?, groups, None, total)?;
            }
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        self.accumulators.iter().map(|accumulator| accumulator.size()).sum()
    }

    /// Takes the first groups out, whose keys these are.
    fn emit(&mut self, mut columns: Vec<ArrayRef>, which: EmitTo) -> Result<RecordBatch> {
        for accumulator in &mut self.accumulators {
            match self.stage {
                Stage::Partial => columns.extend(accumulator.state(which)?),
                Stage::Whole | Stage::Final => columns.push(accumulator.evaluate(which)?),
            }
        }
        let rows = columns[0].len();
        crate::array::of_arrays(&self.schema, columns, rows)
    }
}

/// Rows, and the group of each.
type Numbered<'a> = (&'a RecordBatch, &'a [usize]);

struct Streamed {
    groups: Groups,
    /// The key of the last group, which the next batch may continue.
    open: Option<Vec<ArrayRef>>,
}

impl Grouper for Streamed {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>> {
        let mut keys = self.groups.keys(rows)?;
        let before = usize::from(self.open.is_some());
        for (key, open) in keys.iter_mut().zip(self.open.iter().flatten()) {
            *key = concat(&[open.as_ref(), key.as_ref()])?;
        }
        let runs = partition(&keys)?.ranges();
        let mut numbers = vec![0; before + rows.num_rows()];
        runs[1..].iter().for_each(|run| numbers[run.start] = 1);
        let mut number = 0;
        for begins in &mut numbers {
            number += *begins;
            *begins = number;
        }
        let numbered = (rows, &numbers[before..]);
        self.groups.add(numbered, numbered, runs.len())?;
        self.groups.memory.resize(self.groups.bytes())?;
        let complete = runs.len() - 1;
        self.open = Some(keys.iter().map(|key| key.slice(runs[complete].start, 1)).collect());
        if complete == 0 {
            return Ok(None);
        }
        let starts = UInt32Array::from_iter_values(runs[..complete].iter().map(|run| run.start as u32));
        let keys = keys.iter().map(|key| take(key, &starts, None)).collect::<Result<_, _>>()?;
        self.groups.emit(keys, EmitTo::First(complete)).map(Some)
    }

    fn finish(&mut self) -> Result<Option<RecordBatch>> {
        self.open.take().map(|keys| self.groups.emit(keys, EmitTo::All)).transpose()
    }
}

struct Hashed {
    groups: Groups,
    known: Box<dyn GroupValues>,
    /// The columns that the keys read; and those, too, that are read of a group's first row only.
    of_keys: Vec<usize>,
    of_firsts: Vec<usize>,
}

impl Hashed {
    /// Where the keys read coded columns only: the first rows of all combinations of codes, and for each row which of these it is like.
    fn combinations(&self, rows: &RecordBatch) -> Option<(BooleanBuffer, Vec<usize>)> {
        let (mut combined, mut count) = (vec![0u16; rows.num_rows()], 1);
        for at in &self.of_keys {
            let column = rows.column(*at).as_dictionary_opt::<UInt8Type>()?;
            let values = column.values().len();
            count = Some(count * values).filter(|count| *count <= COMBINATIONS_MAX)?;
            for (combined, code) in combined.iter_mut().zip(column.keys().values()) {
                *combined = *combined * values as u16 + u16::from(*code);
            }
        }
        let mut firsts = BooleanBufferBuilder::new(combined.len());
        firsts.append_n(combined.len(), false);
        let (mut places, mut seen) = (vec![usize::MAX; count], 0);
        let like = combined.iter().enumerate().map(|(row, combined)| {
            let place = &mut places[usize::from(*combined)];
            if *place == usize::MAX {
                firsts.set_bit(row, true);
                *place = seen;
                seen += 1;
            }
            *place
        });
        let like = like.collect();
        Some((firsts.finish(), like))
    }
}

impl Grouper for Hashed {
    fn add(&mut self, rows: &RecordBatch) -> Result<Option<RecordBatch>> {
        let mut numbers = Vec::new();
        if let Some((firsts, mut like)) = self.combinations(rows) {
            let firsts = dictionary::select(rows, &firsts, &self.of_firsts)?;
            self.known.intern(&self.groups.keys(&firsts)?, &mut numbers)?;
            like.iter_mut().for_each(|first| *first = numbers[*first]);
            self.groups.add((rows, &like), (&firsts, &numbers), self.known.len())?;
        } else {
            self.known.intern(&self.groups.keys(rows)?, &mut numbers)?;
            self.groups.add((rows, &numbers), (rows, &numbers), self.known.len())?;
        }
        // Partial groups may come any number of times; half of the memory is left to expressions.
        let bytes = self.groups.bytes() + self.known.size();
        let fits = bytes <= self.groups.grouping.ctx.memory.quota_bytes() / 2;
        if fits && self.groups.memory.resize(bytes).is_ok() { Ok(None) } else { self.finish() }
    }

    fn finish(&mut self) -> Result<Option<RecordBatch>> {
        if self.known.is_empty() {
            return Ok(None);
        }
        let keys = std::mem::replace(&mut self.known, self.groups.no_keys()?).emit(EmitTo::All)?;
        self.groups.memory.set(0);
        self.groups.emit(keys, EmitTo::All).map(Some)
    }
}
