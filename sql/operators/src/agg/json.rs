//! JSON_ARRAYAGG() and JSON_OBJECTAGG().

use arrow::array::{Array, ArrayRef};
use arrow::datatypes::DataType;
use datafusion_common::{Result as DfResult, ScalarValue};
use datafusion_expr::Accumulator;
use rutile_expr::func::json::member_name;
use rutile_types::array::DatumReader;
use rutile_types::json::{Json, JsonView};
use rutile_types::{Datum, FieldType, MysqlType};

use super::udaf::{Udaf, state_bytes};
use super::{AggregateCall, ResolvedAggregate};
use crate::error::to_datafusion;

/// Resolves a JSON aggregate. One argument builds an array, and two build an object.
pub fn resolve(call: AggregateCall) -> ResolvedAggregate {
    let types: Vec<FieldType> = call.args.iter().map(|arg| arg.field_type().clone()).collect();
    let name = if types.len() == 1 { "json_arrayagg" } else { "json_objectagg" };
    let new =
        move || JsonAggAccumulator { types: types.clone(), names: Vec::new(), values: Vec::new(), size: 0 };
    ResolvedAggregate {
        udaf: Udaf::collecting(name, DataType::Binary, new),
        args: call.args,
        distinct: false,
        field_type: FieldType::new(MysqlType::Json),
        empty: Datum::Null,
    }
}

/// The values of one group in input order, with their member names when building an object.
#[derive(Debug)]
struct JsonAggAccumulator {
    types: Vec<FieldType>,
    names: Vec<String>,
    values: Vec<Json>,
    size: usize,
}

impl JsonAggAccumulator {
    fn document(&self) -> Option<Json> {
        if self.values.is_empty() {
            return None;
        }
        let members = self.names.iter().cloned().zip(self.values.iter().cloned());
        Some(if self.types.len() == 1 {
            Json::Array(self.values.clone())
        } else {
            Json::object(members.collect())
        })
    }
}

impl Accumulator for JsonAggAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> DfResult<()> {
        let types = self.types.clone();
        let readers: Vec<DatumReader<'_>> =
            values.iter().zip(&types).map(|(v, t)| DatumReader::new(v, t)).collect();
        let last = readers.len() - 1;
        for row in 0..values[0].len() {
            if last == 1 {
                self.names.push(member_name(&readers[0].get(row), &types[0]).map_err(to_datafusion)?);
            }
            let value = readers[last].get(row);
            let (tree, bytes) = rutile_base::memory::measure(|| Json::from_datum(&value, &types[last]));
            self.size += size_of::<Json>() + bytes + self.names.last().map_or(0, String::len);
            self.values.push(tree);
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> DfResult<()> {
        for state in state_bytes(states) {
            self.size += state.len();
            match JsonView::new(state).to_tree() {
                Json::Array(values) => self.values.extend(values),
                Json::Object(members) => members.into_iter().for_each(|(name, value)| {
                    self.names.push(name);
                    self.values.push(value);
                }),
                _ => {}
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> DfResult<ScalarValue> {
        let bytes = self.document().map(|document| document.to_bytes_checked()).transpose();
        bytes.map(ScalarValue::Binary).map_err(to_datafusion)
    }

    fn state(&mut self) -> DfResult<Vec<ScalarValue>> {
        Ok(vec![self.evaluate()?])
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.size
    }
}
