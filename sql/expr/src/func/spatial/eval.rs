//! Evaluation of spatial functions: argument decoding, resource limits and panic isolation.

use std::cell::OnceCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use rutile_error::{Error, Result};
use rutile_spatial::algorithm::Prepared;
use rutile_spatial::{Error as SpatialError, Geometry, Shape, Srs, Stored};
use rutile_types::Datum;
use rutile_types::geometry::sql_error;

use super::{Function, Param};
use crate::expr::CallContext;
use crate::expr::eval::EvalValue;

/// The memory that decoding and processing a geometry takes, as a multiple of its size.
const WORKING_MEMORY_FACTOR: usize = 16;
/// The size of the arguments from which their working memory is charged to the statement.
const CHARGED_ARGS_BYTES_MIN: usize = 4096;
/// The size of the SRID, the byte order and the type code at the start of a stored geometry.
const HEADER_BYTES: usize = 9;

/// The error of a function body.
pub(super) enum Failure {
    /// An error whose message still lacks the name of the function.
    Spatial(SpatialError),
    Sql(Error),
}

impl From<SpatialError> for Failure {
    fn from(error: SpatialError) -> Failure {
        Failure::Spatial(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Sql(error)
    }
}

pub(super) type Outcome<T = Datum> = Result<T, Failure>;

/// The arguments of one call. None is NULL.
pub(super) struct Args<'a> {
    pub scope: &'a CallContext<'a>,
    pub values: &'a [Datum],
    /// The first and second geometry argument. They are empty if the function has no such parameter.
    pub shape: &'a Shape,
    pub other: &'a Shape,
    /// The reference system of the geometry arguments, or SRID 0 if there are none.
    pub srs: &'a Srs,
    prepared: [&'a OnceCell<Prepared>; 2],
}

impl<'a> Args<'a> {
    /// Returns both geometry arguments with their bounds and indexes, which a constant keeps for all rows.
    pub fn prepared(&self) -> [&'a Prepared; 2] {
        let [first, second] = self.prepared;
        [(first, self.shape), (second, self.other)]
            .map(|(cell, shape)| cell.get_or_init(|| Prepared::new(shape, self.srs)))
    }

    pub fn bytes(&self, index: usize) -> &'a [u8] {
        self.values[index].as_bytes().unwrap_or_default()
    }

    /// Returns an optional text argument.
    pub fn text(&self, index: usize) -> Option<std::borrow::Cow<'a, str>> {
        self.values.get(index)?.as_bytes().map(String::from_utf8_lossy)
    }

    /// Returns an integer argument, limited to the range of BIGINT.
    pub fn int(&self, index: usize) -> i64 {
        self.values[index].as_i64().unwrap_or(i64::MAX)
    }

    /// Returns an optional DOUBLE argument.
    pub fn optional_real(&self, index: usize) -> Option<f64> {
        if let Some(Datum::Double(number)) = self.values.get(index) { Some(*number) } else { None }
    }

    pub fn real(&self, index: usize) -> f64 {
        self.optional_real(index).unwrap_or_default()
    }

    pub fn find_srs(&self, srid: u32) -> Outcome<&'a Srs> {
        Ok(self.scope.ctx.spatial_systems.require(srid)?)
    }

    /// Returns the reference system that an optional SRID argument names.
    pub fn srs_argument(&self, index: usize) -> Outcome<Option<&'a Srs>> {
        let Some(value) = self.values.get(index) else { return Ok(None) };
        let srid = value.as_u64().and_then(|srid| u32::try_from(srid).ok());
        self.find_srs(srid.ok_or(SpatialError::OutOfRange("SRID"))?).map(Some)
    }

    /// Returns a result in the reference system of the arguments. `None` is NULL.
    pub fn geometry(&self, shape: impl Into<Option<Shape>>) -> Outcome {
        Ok(shape.into().map(|shape| stored(shape, self.srs)).into())
    }
}

/// Returns a shape in the storage format.
pub(super) fn stored(shape: Shape, srs: &Srs) -> Datum {
    Datum::Bytes(Geometry::new(srs.id(), shape).encode())
}

/// Decodes the argument of a [`Param::LegacyGeometry`], without resolving its SRID.
pub(super) fn decode_legacy(bytes: &[u8]) -> Outcome<Geometry> {
    if bytes.len() >= HEADER_BYTES + size_of::<u32>() && bytes[size_of::<u32>()] != 1 {
        return Err(SpatialError::WrongEndianness.into());
    }
    Ok(Geometry::decode(bytes)?)
}

/// A decoded geometry argument.
struct Operand<'a> {
    shape: Shape,
    srs: &'a Srs,
    prepared: OnceCell<Prepared>,
}

impl Operand<'_> {
    fn new(shape: Shape, srs: &Srs) -> Operand<'_> {
        Operand { shape, srs, prepared: OnceCell::new() }
    }
}

/// Evaluates one call site for any number of rows.
struct Evaluator<'a> {
    scope: &'a CallContext<'a>,
    function: &'static Function,
    /// A cache for each geometry argument that is the same for all rows.
    constants: [Option<OnceCell<Operand<'a>>>; 2],
}

impl<'a> Evaluator<'a> {
    fn new(scope: &'a CallContext<'a>, is_constant: impl Fn(usize) -> bool) -> Result<Evaluator<'a>> {
        let function = Function::find(scope.call.func.name, scope.call.args.len())?;
        Ok(Evaluator {
            scope,
            function,
            constants: [0, 1].map(|index| is_constant(index).then(OnceCell::new)),
        })
    }

    /// Decodes the argument at `index` if it is a geometry. The order of the checks is MySQL's.
    fn decode(&self, index: usize, values: &[Datum]) -> Outcome<Option<Operand<'a>>> {
        let systems = &self.scope.ctx.spatial_systems;
        let bytes = || values[index].as_bytes().unwrap_or_default();
        Ok(match self.function.params.get(index) {
            Some(Param::Geometry) => {
                let header = bytes().get(..HEADER_BYTES).ok_or(SpatialError::InvalidData)?;
                let srs = systems.require(Stored::srid_of(header)?)?;
                let shape = Geometry::decode(bytes())?.shape;
                srs.check_argument(&shape)?;
                Some(Operand::new(shape, srs))
            }
            Some(Param::LegacyGeometry) => {
                let geometry = decode_legacy(bytes())?;
                Some(Operand::new(geometry.shape, systems.require(geometry.srid)?))
            }
            _ => None,
        })
    }

    /// Returns the geometry at `index`, which is kept in `slot` unless it is constant.
    fn operand<'s>(
        &'s self,
        index: usize,
        values: &[Datum],
        slot: &'s OnceCell<Operand<'a>>,
    ) -> Outcome<Option<&'s Operand<'a>>> {
        let cell = self.constants[index].as_ref().unwrap_or(slot);
        if let Some(cached) = cell.get() {
            return Ok(Some(cached));
        }
        Ok(self.decode(index, values)?.map(|operand| cell.get_or_init(|| operand)))
    }

    fn run_body(&self, values: &[Datum]) -> Outcome {
        let slots = [OnceCell::new(), OnceCell::new()];
        let absent = Operand::new(Shape::EMPTY, Srs::UNITLESS);
        let first = self.operand(0, values, &slots[0])?.unwrap_or(&absent);
        let second = self.operand(1, values, &slots[1])?;
        if let Some(second) = second.filter(|second| second.srs.id() != first.srs.id()) {
            return Err(SpatialError::DifferentSrids(first.srs.id(), second.srs.id()).into());
        }
        let second = second.unwrap_or(&absent);
        (self.function.body)(&Args {
            scope: self.scope,
            values,
            shape: &first.shape,
            other: &second.shape,
            srs: first.srs,
            prepared: [&first.prepared, &second.prepared],
        })
    }

    fn eval(&self, values: &[Datum]) -> Result<Datum> {
        let ctx = self.scope.ctx;
        let function = self.scope.call.func.name;
        let size = |value: &Datum| value.as_bytes().map_or(0, <[u8]>::len);
        let args_bytes: usize = values.iter().map(size).sum();
        let mut reservation = None;
        if args_bytes >= CHARGED_ARGS_BYTES_MIN {
            reservation
                .insert(ctx.memory.reserve())
                .grow(args_bytes.saturating_mul(WORKING_MEMORY_FACTOR))?;
        }
        let value = match catch_unwind(AssertUnwindSafe(|| self.run_body(values))) {
            Ok(Ok(value)) => value,
            Ok(Err(Failure::Spatial(error))) => return Err(sql_error(error, function)),
            Ok(Err(Failure::Sql(error))) => return Err(error),
            // A checkpoint has stopped the statement.
            Err(payload) if payload.is::<rutile_base::Error>() => resume_unwind(payload),
            Err(_) => {
                return Err(Error::SpatialException { function });
            }
        };
        if size(&value) as u64 > ctx.max_allowed_packet {
            ctx.bad_value(Error::ResultTooLarge { function, limit: ctx.max_allowed_packet })?;
            return Ok(Datum::Null);
        }
        Ok(value)
    }
}

/// Evaluates a spatial function for one row. Even short arguments can take long, so the call is
/// interruptible.
pub(super) fn row(scope: &CallContext<'_>, values: &[Datum]) -> Result<Datum> {
    scope.ctx.interruptible(|| Evaluator::new(scope, |_| false)?.eval(values))
}

/// Evaluates a spatial function for a batch. Constant geometries are decoded once.
pub(super) fn batch(scope: &CallContext<'_>, args: &[EvalValue], rows: usize) -> Option<Result<EvalValue>> {
    let evaluator = Evaluator::new(scope, |index| matches!(args.get(index), Some(EvalValue::Scalar(_))));
    Some(evaluator.and_then(|evaluator| {
        scope.call.apply_row_by_row(scope, args, rows, |_, values| evaluator.eval(values))
    }))
}
