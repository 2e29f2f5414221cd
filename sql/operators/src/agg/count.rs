//! COUNT: the number of values that are not NULL. The partial state is that number.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Int64Array};
use arrow::datatypes::{DataType, Int64Type};
use datafusion_common::Result;
use datafusion_expr::{AggregateUDF, EmitTo, GroupsAccumulator};

use super::rows::for_each_value;
use super::single_group::VectorizedAccumulator;
use super::udaf::Udaf;

/// Creates the aggregate, which accepts one argument of any type.
pub fn udaf() -> Arc<AggregateUDF> {
    Udaf::vectorized("count", DataType::Int64, vec![DataType::Int64], CountAccumulator::default())
}

#[derive(Debug, Clone, Default)]
struct CountAccumulator {
    counts: Vec<i64>,
}

impl CountAccumulator {
    fn grow(&mut self, total_groups: usize) {
        self.counts.resize(total_groups.max(self.counts.len()), 0);
    }
}

impl GroupsAccumulator for CountAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.grow(total_groups);
        let Some(array) = values.first() else { return Ok(()) };
        let counts = &mut self.counts[..];
        for_each_value(array, groups, filter, |_, group| counts[group] += 1);
        Ok(())
    }

    fn evaluate(&mut self, emit: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(Int64Array::from(emit.take_needed(&mut self.counts))))
    }

    fn state(&mut self, emit: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit)?])
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total_groups: usize) -> Result<()> {
        self.grow(total_groups);
        let partial_counts = states[0].as_primitive::<Int64Type>();
        for_each_value(partial_counts, groups, None, |row, group| {
            self.counts[group] += partial_counts.value(row)
        });
        Ok(())
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let mut per_row = CountAccumulator::default();
        let groups: Vec<usize> = (0..values[0].len()).collect();
        per_row.update_batch(values, &groups, filter, groups.len())?;
        per_row.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.counts.capacity() * size_of::<i64>()
    }
}

impl VectorizedAccumulator for CountAccumulator {
    fn update_single_group(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.grow(1);
        self.counts[0] += (values[0].len() - values[0].logical_null_count()) as i64;
        Ok(())
    }
}
