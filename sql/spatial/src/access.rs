//! Properties and parts of geometries (MySQL manual, "Geometry Property Functions").
//!
//! Indexes start at 1. A function returns `None`, which is SQL's NULL, for a shape of another type than the
//! one it applies to, and for an index that is out of range.

use geo::{Coord, LineString, Polygon};

use crate::error::{Error, Result};
use crate::shape::Shape;
use crate::srs::Srs;

/// One of the two coordinates of a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ordinate {
    /// The first axis of the reference system.
    X,
    /// The second axis of the reference system.
    Y,
    Latitude,
    Longitude,
}

impl Ordinate {
    /// Returns the coordinates of a point, and the position of this ordinate among them.
    fn locate(self, shape: &Shape, srs: &Srs) -> Result<([f64; 2], usize)> {
        let Shape::Point(point) = shape else {
            return Err(Error::UnexpectedType { expected: "POINT", found: shape.geometry_type() });
        };
        let is_second = match self {
            Self::X => srs.is_latitude_first(),
            Self::Y => !srs.is_latitude_first(),
            _ if srs.geographic().is_none() => return Err(Error::SrsNotGeographic(srs.id())),
            _ => self == Self::Latitude,
        };
        Ok((point.0.into(), usize::from(is_second)))
    }
}

/// Returns a coordinate of a point (`ST_X`, `ST_Y`, `ST_Latitude` and `ST_Longitude`).
///
/// # Errors
///
/// Returns [`Error::UnexpectedType`] if the shape is not a point, and [`Error::SrsNotGeographic`] for the
/// latitude or longitude in a Cartesian system.
pub fn ordinate(shape: &Shape, srs: &Srs, ordinate: Ordinate) -> Result<f64> {
    ordinate.locate(shape, srs).map(|(coordinates, position)| coordinates[position])
}

/// Returns a point with one coordinate replaced.
///
/// # Errors
///
/// Returns the errors of [`ordinate`] and of [`Srs::check_input`], and [`Error::InvalidData`] if the value is
/// not finite.
pub fn with_ordinate(shape: &Shape, srs: &Srs, ordinate: Ordinate, value: f64) -> Result<Shape> {
    let (mut coordinates, position) = ordinate.locate(shape, srs)?;
    coordinates[position] = value;
    let point = crate::construct::point(coordinates[0], coordinates[1])?;
    srs.check_input(&point)?;
    Ok(point)
}

/// Returns the result of `ST_Dimension`. Unlike [`Shape::dimension`], it is `None` if any member is empty.
pub fn dimension(shape: &Shape) -> Option<u8> {
    match shape {
        Shape::Collection(members) if members.iter().any(|member| dimension(member).is_none()) => None,
        _ => shape.dimension(),
    }
}

/// Returns the bounding box of a shape as a polygon, or as a linestring or point if it has no area.
///
/// # Errors
///
/// Returns [`Error::NotImplementedForGeographic`] in a geographic system, as MySQL does.
pub fn envelope(shape: &Shape, srs: &Srs) -> Result<Shape> {
    if srs.geographic().is_some() {
        return Err(Error::NotImplementedForGeographic(shape.geometry_type().to_string()));
    }
    Ok(shape.vertex_bounds().map_or(Shape::EMPTY, crate::construct::rectangle))
}

pub fn num_points(shape: &Shape) -> Option<usize> {
    points(shape).map(<[_]>::len)
}

pub fn point_n(shape: &Shape, n: i64) -> Option<Shape> {
    nth(points(shape)?, n).map(|coord| Shape::Point(coord.into()))
}

pub fn start_point(shape: &Shape) -> Option<Shape> {
    point_n(shape, 1)
}

pub fn end_point(shape: &Shape) -> Option<Shape> {
    points(shape)?.last().map(|&coord| Shape::Point(coord.into()))
}

/// Returns whether a linestring, or each member of a multilinestring, ends where it starts.
pub fn is_closed(shape: &Shape) -> Option<bool> {
    match shape {
        Shape::LineString(line) => Some(line.is_closed()),
        Shape::MultiLineString(lines) => Some(lines.iter().all(LineString::is_closed)),
        _ => None,
    }
}

pub fn exterior_ring(shape: &Shape) -> Option<Shape> {
    Some(Shape::LineString(polygon(shape)?.exterior().clone()))
}

pub fn num_interior_rings(shape: &Shape) -> Option<usize> {
    Some(polygon(shape)?.interiors().len())
}

pub fn interior_ring_n(shape: &Shape, n: i64) -> Option<Shape> {
    nth(polygon(shape)?.interiors(), n).map(Shape::LineString)
}

pub fn num_geometries(shape: &Shape) -> Option<usize> {
    match shape {
        Shape::MultiPoint(points) => Some(points.0.len()),
        Shape::MultiLineString(lines) => Some(lines.0.len()),
        Shape::MultiPolygon(polygons) => Some(polygons.0.len()),
        Shape::Collection(members) => Some(members.len()),
        _ => None,
    }
}

pub fn geometry_n(shape: &Shape, n: i64) -> Option<Shape> {
    match shape {
        Shape::MultiPoint(points) => nth(&points.0, n).map(Shape::Point),
        Shape::MultiLineString(lines) => nth(&lines.0, n).map(Shape::LineString),
        Shape::MultiPolygon(polygons) => nth(&polygons.0, n).map(Shape::Polygon),
        Shape::Collection(members) => nth(members, n),
        _ => None,
    }
}

fn points(shape: &Shape) -> Option<&[Coord]> {
    if let Shape::LineString(line) = shape { Some(&line.0) } else { None }
}

fn polygon(shape: &Shape) -> Option<&Polygon> {
    if let Shape::Polygon(polygon) = shape { Some(polygon) } else { None }
}

fn nth<T: Clone>(items: &[T], n: i64) -> Option<T> {
    items.get(usize::try_from(n).ok()?.checked_sub(1)?).cloned()
}
