//! Spatial reference systems (MySQL manual, "Spatial Reference System Support").
//!
//! | Kind | Coordinates | Computations |
//! |---|---|---|
//! | SRID 0 | Unitless | On the plane |
//! | Projected | In a length unit | On the plane |
//! | Geographic | Longitude and latitude in an angular unit | On the ellipsoid |

mod builtin;
mod definition;
mod geographic;
mod orientation;
mod projection;
mod syntax;
#[cfg(test)]
mod tests;
mod transform;
mod units;

pub use builtin::{Definition, builtin_definition, builtin_definitions};
pub use geographic::{Ellipsoid, Geographic};
pub use transform::transform;
pub use units::LENGTH_UNITS;

use crate::error::{Error, Result};
use crate::shape::Shape;
use projection::Projection;

/// The SRID of WGS 84 longitude and latitude.
pub const WGS84: u32 = 4326;

/// A spatial reference system.
#[derive(Clone, Debug, PartialEq)]
pub struct Srs {
    id: u32,
    kind: Kind,
}

#[derive(Clone, Debug, PartialEq)]
enum Kind {
    Unitless,
    Geographic(Geographic),
    Projected(Geographic, Box<Projection>),
}

impl Srs {
    /// SRID 0, the infinite plane without units.
    pub const UNITLESS: &'static Self = &Self { id: 0, kind: Kind::Unitless };

    /// Returns a predefined system: SRID 0, or a system of the EPSG registry. The first lookup of an SRID
    /// parses its definition, and later ones take no lock.
    pub fn builtin(id: u32) -> Option<&'static Self> {
        if id == 0 { Some(Self::UNITLESS) } else { builtin::lookup(id) }
    }

    /// Parses and validates the `DEFINITION` of `CREATE SPATIAL REFERENCE SYSTEM`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::SrsParse`] for bad syntax, and the other `Srs` errors for invalid or missing values.
    pub fn parse(id: u32, definition: &str) -> Result<Self> {
        definition::interpret(id, &syntax::parse(definition).ok_or(Error::SrsParse(id))?, None)
    }

    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns the coordinate system if it is geographic, and `None` if it is Cartesian.
    pub fn geographic(&self) -> Option<&Geographic> {
        match &self.kind {
            Kind::Geographic(geographic) => Some(geographic),
            Kind::Unitless | Kind::Projected(..) => None,
        }
    }

    /// Returns whether the system is geographic and its first axis is the latitude.
    pub fn is_latitude_first(&self) -> bool {
        self.geographic().is_some_and(|system| system.latitude_first)
    }

    /// Checks the coordinates of a geometry argument against the ranges of a geographic system.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LongitudeOutOfRange`] or [`Error::LatitudeOutOfRange`] for the first offending point.
    pub fn check_argument(&self, shape: &Shape) -> Result<()> {
        self.check(shape, true)
    }

    /// Checks coordinates that were given as text or numbers against the ranges of a geographic system.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LongitudeOutOfRange`] or [`Error::LatitudeOutOfRange`] for the first offending point.
    pub fn check_input(&self, shape: &Shape) -> Result<()> {
        self.check(shape, false)
    }

    fn check(&self, shape: &Shape, in_geometry: bool) -> Result<()> {
        let Some(system) = self.geographic() else { return Ok(()) };
        shape.try_for_each_coord(&mut |coord| system.check(coord, in_geometry))
    }

    /// Converts a length from the system's unit, which is the metre if it is geographic, to one of
    /// [`LENGTH_UNITS`]. The name is case-insensitive.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownLengthUnit`] for SRID 0, and [`Error::UnitNotFound`] for an unknown name.
    pub fn convert_length(&self, length: f64, unit_name: &str) -> Result<f64> {
        let source_unit_m = match &self.kind {
            Kind::Unitless => return Err(Error::UnknownLengthUnit(unit_name.to_owned())),
            Kind::Geographic(_) => 1.0,
            Kind::Projected(_, projection) => projection.unit_m,
        };
        let unit = LENGTH_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit_name));
        let (_, target_unit_m) = unit.ok_or_else(|| Error::UnitNotFound(unit_name.to_owned()))?;
        Ok(length * source_unit_m / target_unit_m)
    }

    /// Returns whether `new` gives existing coordinates the same meaning, so that it may replace this system
    /// while columns use it. Only names may change, and a missing `TOWGS84` clause may be added.
    pub fn can_be_replaced_by(&self, new: &Self) -> bool {
        match (&self.kind, &new.kind) {
            (Kind::Geographic(old), Kind::Geographic(new)) => old.can_be_replaced_by(new),
            (Kind::Projected(old_base, old), Kind::Projected(new_base, new)) => {
                old_base.can_be_replaced_by(new_base) && old == new
            }
            _ => false,
        }
    }
}
