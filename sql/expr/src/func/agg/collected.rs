//! Support for accumulators that must retain their input values: DISTINCT aggregates and those that sort at
//! the end.

use ahash::AHashSet;
use arrow::array::{Array, ArrayRef, AsArray};
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::Accumulator;

use super::single_group::{RetractableGroups, SingleGroup};
use crate::array::{DatumReader, array_from_datums};
use crate::error::to_datafusion;
use crate::index_key::{self, KeyPart};
use crate::types::{Datum, FieldType};

/// Returns the non-NULL binary strings of a state column.
pub fn state_bytes(states: &[ArrayRef]) -> Vec<&[u8]> {
    states[0].as_binary::<i32>().iter().flatten().collect()
}

/// Wraps a numeric accumulator and forwards each distinct value once.
#[derive(Debug)]
pub struct Distinct<G> {
    field_type: FieldType,
    seen: AHashSet<Vec<u8>>,
    inner: SingleGroup<G>,
}

impl<G: RetractableGroups> Distinct<G> {
    pub fn new(field_type: FieldType, inner: SingleGroup<G>) -> Distinct<G> {
        Distinct { field_type, seen: AHashSet::new(), inner }
    }

    fn add(&mut self, key: Vec<u8>, value: &Datum) -> Result<()> {
        if !self.seen.insert(key) {
            return Ok(());
        }
        let array = array_from_datums(&self.field_type, [value]).map_err(to_datafusion)?;
        self.inner.update_batch(&[array])
    }
}

impl<G: RetractableGroups> Accumulator for Distinct<G> {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let field_type = self.field_type.clone();
        let reader = DatumReader::new(&values[0], &field_type);
        for row in 0..values[0].len() {
            let value = reader.get(row);
            if value.is_null() {
                continue;
            }
            let mut key = Vec::new();
            index_key::encode(&value, &KeyPart::new(&field_type), &mut key).map_err(to_datafusion)?;
            self.add(key, &value)?;
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let field_type = self.field_type.clone();
        let part = KeyPart::new(&field_type);
        for mut bytes in state_bytes(states) {
            while !bytes.is_empty() {
                let start = bytes;
                let value = index_key::decode(&mut bytes, &part).map_err(to_datafusion)?.unwrap_or_default();
                let key = start[..start.len() - bytes.len()].to_vec();
                self.add(key, &value)?;
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.inner.evaluate()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let encoded: Vec<u8> = self.seen.iter().flatten().copied().collect();
        Ok(vec![ScalarValue::Binary(Some(encoded))])
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.seen.iter().map(|k| k.capacity() + 48).sum::<usize>() + self.inner.size()
    }
}
