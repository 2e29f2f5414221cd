//! VAR_POP, VAR_SAMP, STDDEV_POP and STDDEV_SAMP, and their synonyms.
//!
//! Values are added with Welford's algorithm, as in MySQL. Partial results are merged with the formula of
//! Chan, Golub and LeVeque, "Updating Formulae and a Pairwise Algorithm for Computing Sample Variances"
//! (1979). The partial state has one column for each field of [`Moments`].

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, Float64Array, UInt64Array};
use arrow::datatypes::{DataType, Float64Type, UInt64Type};
use datafusion_common::Result;
use datafusion_expr::{AggregateUDF, EmitTo, GroupsAccumulator};

use super::rows::for_each_value;
use super::single_group::VectorizedAccumulator;
use super::udaf::Udaf;

/// The statistic that an aggregate returns.
#[derive(Debug, Clone, Copy)]
pub struct Statistic {
    /// Whether the values are a sample, so that the divisor is their number minus 1.
    pub is_sample: bool,
    /// Whether the result is the standard deviation, which is the square root of the variance.
    pub is_deviation: bool,
}

/// Creates the aggregate, whose argument is a DOUBLE.
pub fn udaf(statistic: Statistic) -> Arc<AggregateUDF> {
    let name = if statistic.is_deviation { "stddev" } else { "variance" };
    let state = vec![DataType::UInt64, DataType::Float64, DataType::Float64];
    Udaf::vectorized(name, DataType::Float64, state, VarianceAccumulator { statistic, groups: Vec::new() })
}

/// A summary of the values of one group.
#[derive(Debug, Clone, Copy, Default)]
struct Moments {
    count: u64,
    mean: f64,
    /// The sum of the squared differences between the values and their mean.
    squares: f64,
}

impl Moments {
    fn add(&mut self, value: f64) {
        self.count += 1;
        let from_old_mean = value - self.mean;
        self.mean += from_old_mean / self.count as f64;
        self.squares += from_old_mean * (value - self.mean);
    }

    fn merge(&mut self, other: Moments) {
        if other.count == 0 {
            return;
        }
        let own_count = self.count as f64;
        let other_count = other.count as f64;
        let total_count = own_count + other_count;
        let distance = self.mean - other.mean;
        let between_parts = distance * distance * own_count * other_count / total_count;
        self.count += other.count;
        self.mean = self.mean * own_count / total_count + other.mean * other_count / total_count;
        self.squares = self.squares + other.squares + between_parts;
    }

    /// Returns `None` for a group without values, and for a sample of one value.
    fn result(self, statistic: Statistic) -> Option<f64> {
        let divisor = self.count.saturating_sub(u64::from(statistic.is_sample));
        if divisor == 0 {
            return None;
        }
        // A single value has no variance, even if it is so large that merging has overflowed `squares`.
        let variance = if self.count == 1 { 0.0 } else { self.squares / divisor as f64 };
        Some(if statistic.is_deviation { variance.sqrt() } else { variance })
    }
}

#[derive(Debug, Clone)]
struct VarianceAccumulator {
    statistic: Statistic,
    groups: Vec<Moments>,
}

impl VarianceAccumulator {
    fn grow(&mut self, total_groups: usize) {
        self.groups.resize(total_groups.max(self.groups.len()), Moments::default());
    }
}

impl GroupsAccumulator for VarianceAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.grow(total_groups);
        // The array of an untyped NULL has no values.
        let Some(numbers) = values.first().and_then(|array| array.as_primitive_opt::<Float64Type>()) else {
            return Ok(());
        };
        for_each_value(numbers, groups, filter, |row, group| self.groups[group].add(numbers.value(row)));
        Ok(())
    }

    fn evaluate(&mut self, emit: EmitTo) -> Result<ArrayRef> {
        let groups = emit.take_needed(&mut self.groups);
        let results: Float64Array = groups.iter().map(|moments| moments.result(self.statistic)).collect();
        Ok(Arc::new(results))
    }

    fn state(&mut self, emit: EmitTo) -> Result<Vec<ArrayRef>> {
        let groups = emit.take_needed(&mut self.groups);
        Ok(vec![
            Arc::new(UInt64Array::from_iter_values(groups.iter().map(|moments| moments.count))),
            Arc::new(Float64Array::from_iter_values(groups.iter().map(|moments| moments.mean))),
            Arc::new(Float64Array::from_iter_values(groups.iter().map(|moments| moments.squares))),
        ])
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total_groups: usize) -> Result<()> {
        self.grow(total_groups);
        let counts = states[0].as_primitive::<UInt64Type>();
        let means = states[1].as_primitive::<Float64Type>();
        let squares = states[2].as_primitive::<Float64Type>();
        for_each_value(counts, groups, None, |row, group| {
            let partial =
                Moments { count: counts.value(row), mean: means.value(row), squares: squares.value(row) };
            self.groups[group].merge(partial);
        });
        Ok(())
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let mut per_row = VarianceAccumulator { statistic: self.statistic, groups: Vec::new() };
        let groups: Vec<usize> = (0..values[0].len()).collect();
        per_row.update_batch(values, &groups, filter, groups.len())?;
        per_row.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.groups.capacity() * size_of::<Moments>()
    }
}

impl VectorizedAccumulator for VarianceAccumulator {}
