//! Adapts a `GroupsAccumulator` to the `Accumulator` interface for a single group.

use arrow::array::{Array, ArrayRef};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{Accumulator, EmitTo, GroupsAccumulator};

/// Additional operations that a `GroupsAccumulator` needs in order to serve as an `Accumulator`.
pub trait RetractableGroups: GroupsAccumulator + Clone + std::fmt::Debug + Sync + 'static {
    /// Removes previously added values, for sliding windows.
    ///
    /// # Errors
    ///
    /// Fails if retraction is unsupported or the result overflows.
    fn retract(&mut self, values: &[ArrayRef]) -> Result<()>;

    /// Returns true if `retract` is supported.
    fn can_retract(&self) -> bool;
}

/// An `Accumulator` that feeds all rows to group 0 of a `GroupsAccumulator`.
#[derive(Debug)]
pub struct SingleGroup<G>(pub G);

fn zeros(values: &[ArrayRef]) -> Vec<usize> {
    vec![0; values.first().map_or(0, |v| v.len())]
}

impl<G: RetractableGroups> Accumulator for SingleGroup<G> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.update_batch(values, &zeros(values), None, 1)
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

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.0.retract(values)
    }

    fn supports_retract_batch(&self) -> bool {
        self.0.can_retract()
    }

    fn size(&self) -> usize {
        self.0.size() + size_of::<Self>()
    }
}
