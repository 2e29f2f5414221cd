//! MIN and MAX. The partial state is the result so far.

use std::fmt::Debug;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, BooleanArray, PrimitiveArray};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Decimal128Type, Decimal256Type, Float64Type, Int64Type, UInt64Type,
};
use datafusion_common::Result;
use datafusion_expr::{AggregateUDF, EmitTo, GroupsAccumulator};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::{Collation, FieldType};

use super::rows::for_each_value;
use super::single_group::VectorizedAccumulator;
use super::strings::{self, StringFold};
use super::udaf::Udaf;

/// The end of the sort order that the aggregate returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extreme {
    Min,
    Max,
}

/// Creates MIN or MAX for an argument of `field_type`.
pub fn udaf(extreme: Extreme, field_type: &FieldType) -> Arc<AggregateUDF> {
    let fold = match extreme {
        Extreme::Min => StringFold::Min,
        Extreme::Max => StringFold::Max,
    };
    match field_type.arrow() {
        DataType::Int64 => of_numbers::<Int64Type>(extreme, field_type),
        DataType::UInt64 => of_numbers::<UInt64Type>(extreme, field_type),
        DataType::Float64 => of_numbers::<Float64Type>(extreme, field_type),
        DataType::Decimal128(..) => of_numbers::<Decimal128Type>(extreme, field_type),
        DataType::Decimal256(..) => of_numbers::<Decimal256Type>(extreme, field_type),
        // JSON documents are compared by the bytes of their binary form.
        _ if field_type.family() == Family::Json => {
            strings::udaf(fold, &FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary))
        }
        _ => strings::udaf(fold, field_type),
    }
}

/// Creates MIN or MAX for a type whose values are stored as numbers, which includes dates and times.
fn of_numbers<T: ArrowPrimitiveType>(extreme: Extreme, field_type: &FieldType) -> Arc<AggregateUDF> {
    let name = match extreme {
        Extreme::Min => "min",
        Extreme::Max => "max",
    };
    let data_type = field_type.arrow();
    let empty = ExtremeAccumulator::<T>::new(extreme, data_type.clone());
    Udaf::vectorized(name, data_type.clone(), vec![data_type], empty)
}

struct ExtremeAccumulator<T: ArrowPrimitiveType> {
    extreme: Extreme,
    /// The type of the result, which for a decimal includes the precision and the scale.
    data_type: DataType,
    /// The result of each group, or `None` until the group has received a value.
    results: Vec<Option<T::Native>>,
}

impl<T: ArrowPrimitiveType> ExtremeAccumulator<T> {
    fn new(extreme: Extreme, data_type: DataType) -> Self {
        ExtremeAccumulator { extreme, data_type, results: Vec::new() }
    }

    fn grow(&mut self, total_groups: usize) {
        self.results.resize(total_groups.max(self.results.len()), None);
    }

    fn add(&mut self, group: usize, value: T::Native) {
        let result = &mut self.results[group];
        let is_better = result.is_none_or(|current| match self.extreme {
            Extreme::Min => value < current,
            Extreme::Max => value > current,
        });
        if is_better {
            *result = Some(value);
        }
    }
}

// Deriving these traits would require them of `T`, which is only a marker.
impl<T: ArrowPrimitiveType> Clone for ExtremeAccumulator<T> {
    fn clone(&self) -> Self {
        ExtremeAccumulator {
            extreme: self.extreme,
            data_type: self.data_type.clone(),
            results: self.results.clone(),
        }
    }
}

impl<T: ArrowPrimitiveType> Debug for ExtremeAccumulator<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} of {}", self.extreme, self.data_type)
    }
}

impl<T: ArrowPrimitiveType> GroupsAccumulator for ExtremeAccumulator<T> {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.grow(total_groups);
        let Some(array) = values.first() else { return Ok(()) };
        let numbers = array.as_primitive::<T>().values();
        for_each_value(array, groups, filter, |row, group| self.add(group, numbers[row]));
        Ok(())
    }

    fn evaluate(&mut self, emit: EmitTo) -> Result<ArrayRef> {
        let results: PrimitiveArray<T> = emit.take_needed(&mut self.results).into_iter().collect();
        Ok(Arc::new(results.with_data_type(self.data_type.clone())))
    }

    fn state(&mut self, emit: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit)?])
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total_groups: usize) -> Result<()> {
        self.update_batch(states, groups, None, total_groups)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let mut per_row = Self::new(self.extreme, self.data_type.clone());
        let groups: Vec<usize> = (0..values[0].len()).collect();
        per_row.update_batch(values, &groups, filter, groups.len())?;
        per_row.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.results.capacity() * size_of::<Option<T::Native>>()
    }
}

impl<T: ArrowPrimitiveType> VectorizedAccumulator for ExtremeAccumulator<T> {
    fn update_single_group(&mut self, values: &[ArrayRef]) -> Result<()> {
        self.grow(1);
        let numbers = values[0].as_primitive::<T>();
        let of_batch = match self.extreme {
            Extreme::Min => arrow::compute::min(numbers),
            Extreme::Max => arrow::compute::max(numbers),
        };
        if let Some(value) = of_batch {
            self.add(0, value);
        }
        Ok(())
    }
}
