//! BIT_AND, BIT_OR and BIT_XOR. They never return NULL; an empty input yields the identity value.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray, Int64Array, UInt64Array};
use arrow::datatypes::DataType;
use datafusion_common::Result;
use datafusion_expr::{EmitTo, GroupsAccumulator};
use rutile_expr::func::bits::is_bytes;
use rutile_expr::func::registry;
use rutile_types::{Datum, FieldType};

use super::single_group::VectorizedAccumulator;
use super::strings::{self, StringFold};
use super::udaf::Udaf;
use super::{AggregateCall, ResolvedAggregate};

/// The operation of a bitwise aggregate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BitOp {
    And,
    Or,
    Xor,
}

impl BitOp {
    /// Returns the SQL name of the aggregate.
    pub fn name(self) -> &'static str {
        match self {
            BitOp::And => "bit_and",
            BitOp::Or => "bit_or",
            BitOp::Xor => "bit_xor",
        }
    }

    /// Returns the identity element, which is the result for an empty input.
    pub fn identity(self) -> u64 {
        if self == BitOp::And { u64::MAX } else { 0 }
    }

    pub fn apply(self, a: u64, b: u64) -> u64 {
        match self {
            BitOp::And => a & b,
            BitOp::Or => a | b,
            BitOp::Xor => a ^ b,
        }
    }
}

/// Resolves BIT_AND, BIT_OR or BIT_XOR.
pub fn resolve(call: AggregateCall) -> ResolvedAggregate {
    let op = match call.name.to_ascii_lowercase().as_str() {
        "bit_and" => BitOp::And,
        "bit_or" => BitOp::Or,
        _ => BitOp::Xor,
    };
    if let [arg] = call.args.as_slice()
        && is_bytes(arg)
    {
        let field_type = arg.field_type().clone().with_not_null(true);
        let udaf = strings::udaf(StringFold::Bits(op), &field_type);
        let empty = Datum::Bytes(strings::identity_bytes(op, &field_type));
        return ResolvedAggregate { udaf, args: call.args, distinct: false, field_type, empty };
    }
    let empty = BitsAccumulator { op, groups: Vec::new() };
    let udaf = Udaf::vectorized(op.name(), DataType::UInt64, vec![DataType::UInt64], empty);
    let args = call.args.into_iter().map(registry::to_int).collect();
    let field_type = FieldType::bigint_unsigned().with_not_null(true);
    ResolvedAggregate { udaf, args, distinct: false, field_type, empty: Datum::UInt(op.identity()) }
}

#[derive(Debug, Clone)]
struct BitsAccumulator {
    op: BitOp,
    groups: Vec<u64>,
}

impl GroupsAccumulator for BitsAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total_groups: usize,
    ) -> Result<()> {
        self.groups.resize(total_groups.max(self.groups.len()), self.op.identity());
        let Some(array) = values.first() else { return Ok(()) };
        let unsigned = array.as_any().downcast_ref::<UInt64Array>();
        let signed = array.as_any().downcast_ref::<Int64Array>();
        for (row, group) in groups.iter().enumerate() {
            if array.is_null(row) || filter.is_some_and(|f| f.is_null(row) || !f.value(row)) {
                continue;
            }
            let value = unsigned.map(|a| a.value(row)).or_else(|| signed.map(|a| a.value(row) as u64));
            if let Some(value) = value {
                self.groups[*group] = self.op.apply(self.groups[*group], value);
            }
        }
        Ok(())
    }

    fn evaluate(&mut self, emit: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(UInt64Array::from(emit.take_needed(&mut self.groups))))
    }

    fn state(&mut self, emit: EmitTo) -> Result<Vec<ArrayRef>> {
        Ok(vec![self.evaluate(emit)?])
    }

    fn merge_batch(&mut self, values: &[ArrayRef], groups: &[usize], total_groups: usize) -> Result<()> {
        self.update_batch(values, groups, None, total_groups)
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let mut per_row = BitsAccumulator { op: self.op, groups: Vec::new() };
        let groups: Vec<usize> = (0..values[0].len()).collect();
        per_row.update_batch(values, &groups, filter, groups.len())?;
        per_row.state(EmitTo::All)
    }

    fn size(&self) -> usize {
        self.groups.capacity() * 8
    }
}

impl VectorizedAccumulator for BitsAccumulator {}
