//! Aggregates whose state is one string per group: MIN and MAX of strings, and BIT_AND,
//! BIT_OR and BIT_XOR of equal-length binary strings.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray};
use datafusion_common::Result;
use datafusion_expr::{AggregateUDF, EmitTo, GroupsAccumulator};
use rutile_error::Error;
use rutile_types::array::{ByteArrayView, array_from_datums};
use rutile_types::{Datum, FieldType};

use super::bits::BitOp;
use super::single_group::VectorizedAccumulator;
use super::udaf::Udaf;
use crate::error::to_datafusion;

/// The operation that combines a group's state with the next string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StringFold {
    Min,
    Max,
    Bits(BitOp),
}

/// Creates the aggregate for a string type.
pub fn udaf(fold: StringFold, field_type: &FieldType) -> Arc<AggregateUDF> {
    let name = match fold {
        StringFold::Min => "min",
        StringFold::Max => "max",
        StringFold::Bits(op) => op.name(),
    };
    let empty = StringAccumulator { fold, field_type: field_type.clone(), groups: Vec::new() };
    Udaf::vectorized(name, field_type.arrow(), vec![field_type.arrow()], empty)
}

/// Returns the result of a bitwise aggregate for an empty input.
pub fn identity_bytes(op: BitOp, field_type: &FieldType) -> Vec<u8> {
    vec![op.identity() as u8; field_type.flen.min(511) as usize]
}

#[derive(Debug, Clone)]
struct StringAccumulator {
    fold: StringFold,
    field_type: FieldType,
    /// `None` until the group has received a value.
    groups: Vec<Option<Vec<u8>>>,
}

impl StringAccumulator {
    fn add(&mut self, group: usize, value: &[u8]) -> Result<()> {
        let Some(state) = &mut self.groups[group] else {
            self.groups[group] = Some(value.to_vec());
            return Ok(());
        };
        let replace_if = match self.fold {
            StringFold::Min => Ordering::Less,
            StringFold::Max => Ordering::Greater,
            StringFold::Bits(_) if state.len() != value.len() => {
                return Err(to_datafusion(Error::UnequalBinaryOperands));
            }
            StringFold::Bits(op) => {
                for (a, b) in state.iter_mut().zip(value) {
                    *a = op.apply((*a).into(), (*b).into()) as u8;
                }
                return Ok(());
            }
        };
        if self.field_type.collation.compare(value, state) == replace_if {
            *state = value.to_vec();
        }
        Ok(())
    }
}

impl GroupsAccumulator for StringAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.groups.resize(total_groups.max(self.groups.len()), None);
        let Some(array) = values.first() else { return Ok(()) };
        let Some(strings) = ByteArrayView::new(array) else { return Ok(()) };
        for (row, group) in groups.iter().enumerate() {
            if array.is_valid(row) && filter.is_none_or(|f| f.is_valid(row) && f.value(row)) {
                self.add(*group, strings.get(row))?;
            }
        }
        Ok(())
    }

    fn evaluate(&mut self, emit: EmitTo) -> Result<ArrayRef> {
        let empty = match self.fold {
            StringFold::Min | StringFold::Max => None,
            StringFold::Bits(op) => Some(identity_bytes(op, &self.field_type)),
        };
        let groups = emit.take_needed(&mut self.groups).into_iter();
        let values: Vec<Datum> = groups.map(|state| Datum::from(state.or_else(|| empty.clone()))).collect();
        array_from_datums(&self.field_type, &values).map_err(to_datafusion)
    }

    fn state(&mut self, emit: EmitTo) -> Result<Vec<ArrayRef>> {
        let groups = emit.take_needed(&mut self.groups);
        let values: Vec<Datum> = groups.into_iter().map(Datum::from).collect();
        Ok(vec![array_from_datums(&self.field_type, &values).map_err(to_datafusion)?])
    }

    fn merge_batch(&mut self, values: &[ArrayRef], groups: &[usize], total_groups: usize) -> Result<()> {
        self.update_batch(values, groups, None, total_groups)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let mut per_row = StringAccumulator { groups: Vec::new(), ..self.clone() };
        let groups: Vec<usize> = (0..values[0].len()).collect();
        per_row.update_batch(values, &groups, filter, groups.len())?;
        per_row.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.groups.iter().map(|b| b.as_ref().map_or(0, Vec::capacity) + 24).sum()
    }
}

impl VectorizedAccumulator for StringAccumulator {}
