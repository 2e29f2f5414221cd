//! First-row aggregate: the value of each group's first row. Used for ANY_VALUE and for the original value of
//! a group key.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, UInt32Array, new_empty_array};
use arrow::compute::{concat, take};
use arrow::datatypes::DataType;
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{Accumulator, AggregateUDF, EmitTo, GroupsAccumulator};

use super::udaf::Udaf;

/// Creates the aggregate for values of `data_type`. It requires group keys, because without them even an
/// empty input has one group.
pub fn udaf(data_type: DataType) -> Arc<AggregateUDF> {
    Udaf::grouped("any_value", data_type.clone(), move || FirstRowAccumulator {
        chunks: vec![new_empty_array(&data_type)],
        groups: 0,
        bytes: 0,
    })
}

/// The first value of each group, in one array per input batch.
struct FirstRowAccumulator {
    /// Never empty.
    chunks: Vec<ArrayRef>,
    groups: usize,
    bytes: usize,
}

impl GroupsAccumulator for FirstRowAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        _: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        if total_groups <= self.groups {
            return Ok(());
        }
        let mut first_rows = vec![0; total_groups - self.groups];
        for (row, group) in groups.iter().enumerate().rev() {
            if let Some(new) = group.checked_sub(self.groups) {
                first_rows[new] = row as u32;
            }
        }
        let chunk = take(&values[0], &UInt32Array::from(first_rows), None)?;
        self.bytes += chunk.get_array_memory_size();
        self.chunks.push(chunk);
        self.groups = total_groups;
        Ok(())
    }

    fn evaluate(&mut self, emit: EmitTo) -> Result<ArrayRef> {
        let values = concat(&self.chunks.iter().map(AsRef::as_ref).collect::<Vec<_>>())?;
        let count = match emit {
            EmitTo::All => self.groups,
            EmitTo::First(count) => count,
        };
        self.groups -= count;
        let rest = if self.groups == 0 {
            new_empty_array(values.data_type())
        } else {
            values.slice(count, self.groups)
        };
        self.bytes = rest.get_array_memory_size();
        self.chunks = vec![rest];
        Ok(values.slice(0, count))
    }

    fn state(&mut self, emit: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit)?])
    }

    fn merge_batch(&mut self, values: &[ArrayRef], groups: &[usize], total_groups: usize) -> Result<()> {
        self.update_batch(values, groups, None, total_groups)
    }

    fn convert_to_state(&self, values: &[ArrayRef], _: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        Ok(vec![Arc::clone(&values[0])])
    }

    fn size(&self) -> usize {
        self.bytes
    }
}

/// Creates the aggregate for an aggregation without group keys. Its result is NULL if there are no rows.
pub fn ungrouped_udaf(data_type: DataType) -> Arc<AggregateUDF> {
    let state = vec![data_type.clone(), DataType::Boolean];
    Udaf::per_group("any_value", data_type.clone(), state, move || FirstValue {
        data_type: data_type.clone(),
        value: None,
    })
}

/// The first value of all rows. Its partial state is the value, and whether there was a row.
#[derive(Debug)]
struct FirstValue {
    data_type: DataType,
    /// `None` until the first row, whose value may be NULL.
    value: Option<ScalarValue>,
}

impl Accumulator for FirstValue {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        if self.value.is_none() && !values[0].is_empty() {
            self.value = Some(ScalarValue::try_from_array(&values[0], 0)?);
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let mut had_rows = states[1].as_boolean().iter();
        match had_rows.position(|had_row| had_row == Some(true)) {
            Some(row) => self.update_batch(&[states[0].slice(row, 1)]),
            None => Ok(()),
        }
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        match &self.value {
            Some(value) => Ok(value.clone()),
            None => ScalarValue::try_from(&self.data_type),
        }
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        Ok(vec![self.evaluate()?, ScalarValue::from(self.value.is_some())])
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.value.as_ref().map_or(0, ScalarValue::size)
    }
}
