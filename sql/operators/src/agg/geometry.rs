//! ST_Collect().

use ahash::AHashSet;
use arrow::array::{ArrayRef, AsArray};
use arrow::datatypes::DataType;
use datafusion_common::{Result as DfResult, ScalarValue};
use datafusion_expr::Accumulator;
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::func::registry;
use rutile_spatial::{Geometry, Stored, construct};
use rutile_types::geometry::{SpatialSystems, sql_error};
use rutile_types::{Collation, Datum, FieldType};

use super::udaf::{Udaf, state_bytes};
use super::{AggregateCall, ResolvedAggregate};
use crate::error::to_datafusion;

const NAME: &str = "st_collect";
/// The memory that decoding the geometries and encoding the result takes, as a multiple of their size.
const RESULT_MEMORY_FACTOR: usize = 4;

pub fn resolve(ctx: &EvalContext, call: AggregateCall) -> ResolvedAggregate {
    let distinct = call.distinct;
    let systems = ctx.spatial_systems.clone();
    let new = move || Collector { distinct, systems: systems.clone(), values: Vec::new() };
    ResolvedAggregate {
        udaf: Udaf::collecting(NAME, DataType::Binary, new),
        args: call
            .args
            .into_iter()
            .map(|arg| registry::to_string(ctx, arg, Some(Collation::Binary)))
            .collect(),
        distinct: false,
        field_type: FieldType::geometry(None),
        empty: Datum::Null,
    }
}

/// The geometries of one group.
#[derive(Debug)]
struct Collector {
    distinct: bool,
    systems: SpatialSystems,
    /// The stored geometries in input order, each after its length as 4 little-endian bytes.
    values: Vec<u8>,
}

impl Collector {
    fn values(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.values[..];
        std::iter::from_fn(move || {
            let (length, tail) = rest.split_first_chunk()?;
            let (value, tail) = tail.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            rest = tail;
            Some(value)
        })
    }

    fn collection(&self) -> Result<Option<Vec<u8>>> {
        let error = |error| sql_error(error, NAME);
        let mut seen = AHashSet::new();
        let mut shapes = Vec::new();
        let mut first_srid = None;
        for value in self.values().filter(|value| !self.distinct || seen.insert(*value)) {
            let srs = Stored::srid_of(value).and_then(|srid| self.systems.require(srid)).map_err(error)?;
            let Geometry { srid, shape } = Geometry::decode(value).map_err(error)?;
            srs.check_argument(&shape).map_err(error)?;
            let first = *first_srid.get_or_insert(srid);
            if srid != first {
                return Err(Error::AggregatedSridsDiffer { function: NAME, first, other: srid });
            }
            shapes.push(shape);
        }
        let Some(srid) = first_srid else { return Ok(None) };
        let mut shape = construct::collect(shapes).map_err(error)?;
        self.systems.require(srid).map_err(error)?.orient_rings(&mut shape);
        Ok(Some(Geometry::new(srid, shape).encode()))
    }
}

impl Accumulator for Collector {
    fn update_batch(&mut self, values: &[ArrayRef]) -> DfResult<()> {
        for value in values[0].as_binary::<i32>().iter().flatten() {
            self.values.extend((value.len() as u32).to_le_bytes());
            self.values.extend_from_slice(value);
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> DfResult<()> {
        state_bytes(states).into_iter().for_each(|state| self.values.extend_from_slice(state));
        Ok(())
    }

    fn evaluate(&mut self) -> DfResult<ScalarValue> {
        Ok(ScalarValue::Binary(self.collection().map_err(to_datafusion)?))
    }

    fn state(&mut self) -> DfResult<Vec<ScalarValue>> {
        Ok(vec![ScalarValue::Binary(Some(self.values.clone()))])
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.values.capacity() + self.values.len() * RESULT_MEMORY_FACTOR
    }
}
