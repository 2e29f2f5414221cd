//! Coordinate transformation (`ST_Transform`).
//!
//! A point passes through up to three steps: the inverse of the source's projection, a Helmert transformation
//! between the datums by way of WGS 84, and the target's projection. Steps that would change nothing are
//! skipped, so that they add no rounding error.

use geo::Coord;
use proj4rs::Proj;
use proj4rs::adaptors::transform_xy;

use super::{Geographic, Kind, Srs};
use crate::error::{Error, Result};
use crate::shape::Shape;

/// Transforms a shape from one reference system to another. As in MySQL, rings are first
/// [oriented](Srs::orient_rings).
///
/// # Errors
///
/// Returns one of the `Transform` errors if either system is SRID 0, lacks a `TOWGS84` clause or uses a
/// projection that is not implemented, and [`Error::OutOfRange`] for a point outside the domain of a
/// projection.
pub fn transform(mut shape: Shape, from: &Srs, to: &Srs) -> Result<Shape> {
    if from.id != 0 && to.id == 0 {
        return Err(Error::TransformTargetNotSupported(0));
    }
    let source = End::new(from, Error::TransformSourceNotSupported, Error::TransformSourceMissingToWgs84)?;
    let target = End::new(to, Error::TransformTargetNotSupported, Error::TransformTargetMissingToWgs84)?;
    let datum = |end: &End| (end.base.ellipsoid, end.base.to_wgs84);
    let same_datum = datum(&source) == datum(&target);
    let map = |coord| {
        let mut degrees = source.unproject(coord)?;
        degrees.x += source.base.prime_meridian_degrees;
        if !same_datum {
            let shifted = apply(&source.datum, &target.datum, radians(degrees))?;
            // Without a change of position, the conversion to radians and back would only lose digits.
            degrees = if shifted == radians(degrees) { degrees } else { to_degrees(shifted) };
        }
        degrees.x -= target.base.prime_meridian_degrees;
        if degrees.x.abs() > 180.0 {
            degrees.x -= 360.0 * (degrees.x / 360.0).round();
        }
        target.project(degrees).filter(|coord| coord.x.is_finite() && coord.y.is_finite())
    };
    from.orient_rings(&mut shape);
    shape.try_map_coords(&|coord| map(coord).ok_or(Error::OutOfRange("Result")))?;
    Ok(shape)
}

/// The source or the target of a transformation.
struct End<'a> {
    base: &'a Geographic,
    /// Longitude and latitude in radians on the datum of `base`.
    datum: Proj,
    /// The projection, and longitude and latitude in radians on no particular datum.
    projection: Option<(&'a Proj, Proj)>,
}

impl<'a> End<'a> {
    fn new(srs: &'a Srs, unsupported: fn(u32) -> Error, missing_to_wgs84: fn(u32) -> Error) -> Result<Self> {
        let (base, projection) = match &srs.kind {
            Kind::Unitless => return Err(unsupported(srs.id)),
            Kind::Geographic(base) => (base, None),
            Kind::Projected(base, projection) => (base, Some(projection)),
        };
        let shift = base.to_wgs84.ok_or(missing_to_wgs84(srs.id))?.map(|term| term.to_string()).join(",");
        let a = base.ellipsoid.semi_major_m;
        let b = base.ellipsoid.semi_minor_m();
        let angles = |datum: &str| {
            Proj::from_proj_string(&format!("+proj=longlat +a={a} +b={b}{datum}"))
                .or(Err(unsupported(srs.id)))
        };
        let projection = match projection {
            Some(projection) => Some((projection.proj.as_ref().ok_or(unsupported(srs.id))?, angles("")?)),
            None => None,
        };
        Ok(Self { base, datum: angles(&format!(" +towgs84={shift}"))?, projection })
    }

    /// Converts stored coordinates to degrees.
    fn unproject(&self, coord: Coord) -> Option<Coord> {
        match &self.projection {
            Some((plane, angles)) => apply(plane, angles, coord).map(to_degrees),
            None => Some(self.base.to_degrees(coord)),
        }
    }

    /// Converts degrees to stored coordinates.
    fn project(&self, degrees: Coord) -> Option<Coord> {
        match &self.projection {
            Some((plane, angles)) => apply(angles, plane, radians(degrees)),
            None => Some(self.base.from_degrees(degrees)),
        }
    }
}

fn apply(from: &Proj, to: &Proj, coord: Coord) -> Option<Coord> {
    transform_xy(from, to, coord.x, coord.y).ok().map(Coord::from)
}

fn radians(degrees: Coord) -> Coord {
    Coord { x: degrees.x.to_radians(), y: degrees.y.to_radians() }
}

fn to_degrees(radians: Coord) -> Coord {
    Coord { x: radians.x.to_degrees(), y: radians.y.to_degrees() }
}
