//! Adapts a `GroupsAccumulator` to the `Accumulator` interface, for an aggregation without group keys.

use arrow::array::{Array, ArrayRef};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{Accumulator, EmitTo, GroupsAccumulator};

/// A `GroupsAccumulator` that can also serve an aggregation without group keys.
pub trait VectorizedAccumulator: GroupsAccumulator + Clone + std::fmt::Debug + Sync + 'static {
    /// Adds all rows to group 0. An implementation overrides this if it can do so without visiting each row.
    ///
    /// # Errors
    ///
    /// Fails as `update_batch` does.
    fn update_single_group(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.update_batch(values, &zeros(values), None, 1)
    }
}

/// An `Accumulator` that feeds all rows to group 0 of a `GroupsAccumulator`.
#[derive(Debug)]
pub struct SingleGroup<G>(pub G);

fn zeros(values: &[ArrayRef]) -> Vec<usize> {
    vec![0; values.first().map_or(0, |v| v.len())]
}

impl<G: VectorizedAccumulator> Accumulator for SingleGroup<G> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.update_single_group(values)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        self.0.merge_batch(states, &zeros(states), 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        // A window evaluates again after adding more rows, so evaluate a copy.
        let mut copy = self.0.clone();
        copy.update_batch(&[], &[], None, 1)?;
        ScalarValue::try_from_array(&copy.evaluate(EmitTo::All)?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.update_batch(&[], &[], None, 1)?;
        self.0.state(EmitTo::All)?.iter().map(|array| ScalarValue::try_from_array(array, 0)).collect()
    }

    fn size(&self) -> usize {
        self.0.size() + size_of::<Self>()
    }
}
