//! Functions that build a geometry from numbers or from other geometries (MySQL manual, "MySQL-Specific
//! Functions That Create Geometry Values" and "Spatial Aggregate Functions").

use geo::{LineString, Polygon, Rect};

use crate::error::{Error, Result};
use crate::geometry_type::GeometryType;
use crate::shape::{self, NESTING_DEPTH_MAX, Shape};
use crate::srs::Srs;
use crate::stored::Geometry;

/// Returns a point (`Point`).
///
/// # Errors
///
/// Returns [`Error::InvalidData`] if a coordinate is not finite.
pub fn point(x: f64, y: f64) -> Result<Shape> {
    if x.is_finite() && y.is_finite() { Ok(Shape::point(x, y)) } else { Err(Error::InvalidData) }
}

/// Builds a geometry from its parts: a linestring from points, a polygon from linestrings, or any collection
/// from its members. As in MySQL, the result has SRID 0, whatever the SRIDs of the parts.
///
/// # Errors
///
/// Returns [`Error::WrongArguments`] for a part of the wrong type, and [`Error::InvalidData`] if the result
/// would not be well-formed.
pub fn from_members(kind: GeometryType, members: Vec<Geometry>) -> Result<Geometry> {
    Ok(Geometry::new(0, assemble(kind, members.into_iter().map(|member| member.shape).collect())?))
}

/// Builds a shape from its parts, as described for [`from_members`].
pub(crate) fn assemble(kind: GeometryType, parts: Vec<Shape>) -> Result<Shape> {
    fn each<T>(parts: Vec<Shape>, unwrap: fn(Shape) -> Option<T>) -> Result<Vec<T>> {
        parts.into_iter().map(unwrap).collect::<Option<_>>().ok_or(Error::WrongArguments)
    }
    let coord = |part| if let Shape::Point(point) = part { Some(point.0) } else { None };
    let line = |part| if let Shape::LineString(line) = part { Some(line) } else { None };
    let polygon = |part| if let Shape::Polygon(polygon) = part { Some(polygon) } else { None };
    let shape = match kind {
        GeometryType::Collection => {
            Some(Shape::Collection(parts)).filter(|all| depth(all) <= NESTING_DEPTH_MAX)
        }
        _ if parts.is_empty() => None,
        GeometryType::Point => return Err(Error::WrongArguments),
        GeometryType::LineString => shape::line(each(parts, coord)?).map(Shape::LineString),
        GeometryType::Polygon => shape::polygon(each(parts, line)?).map(Shape::Polygon),
        GeometryType::MultiPoint => Some(Shape::MultiPoint(each(parts, coord)?.into())),
        GeometryType::MultiLineString => {
            Some(Shape::MultiLineString(geo::MultiLineString(each(parts, line)?)))
        }
        GeometryType::MultiPolygon => Some(Shape::MultiPolygon(each(parts, polygon)?.into())),
    };
    shape.ok_or(Error::InvalidData)
}

/// Returns how deeply geometry collections are nested in a shape.
fn depth(shape: &Shape) -> usize {
    if let Shape::Collection(members) = shape { 1 + members.iter().map(depth).max().unwrap_or(0) } else { 0 }
}

/// Returns the narrowest type of collection that holds the shapes (`ST_Collect`).
///
/// # Errors
///
/// Returns [`Error::InvalidData`] if the result would be nested too deeply.
pub fn collect(shapes: Vec<Shape>) -> Result<Shape> {
    let holds_all =
        |kind: &GeometryType| shapes.iter().all(|shape| kind.member_type() == Some(shape.geometry_type()));
    let kind = GeometryType::ALL.into_iter().find(holds_all).filter(|_| !shapes.is_empty());
    assemble(kind.unwrap_or(GeometryType::Collection), shapes)
}

/// Returns the envelope of two points (`ST_MakeEnvelope`).
///
/// # Errors
///
/// Returns [`Error::WrongArguments`] unless both shapes are points, and
/// [`Error::NotImplementedForGeographic`] in a geographic system, as MySQL does.
pub fn make_envelope(first: &Shape, second: &Shape, srs: &Srs) -> Result<Shape> {
    let Shape::Point(first) = first else { return Err(Error::WrongArguments) };
    let Shape::Point(second) = second else { return Err(Error::WrongArguments) };
    if srs.geographic().is_some() {
        return Err(Error::NotImplementedForGeographic("POINT, POINT".to_owned()));
    }
    Ok(rectangle(Rect::new(first.0, second.0)))
}

/// Returns a rectangle as a polygon, or as a linestring or point if it has no area.
pub(crate) fn rectangle(rect: Rect) -> Shape {
    let min = rect.min();
    let max = rect.max();
    if min == max {
        Shape::Point(min.into())
    } else if min.x == max.x || min.y == max.y {
        Shape::LineString(LineString(vec![min, max]))
    } else {
        let ring = vec![min, (max.x, min.y).into(), max, (min.x, max.y).into(), min];
        Shape::Polygon(Polygon::new(LineString(ring), Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collect_chooses_the_narrowest_type() {
        let kind = |shapes| collect(shapes).unwrap().geometry_type();
        assert_eq!(kind(vec![Shape::point(0.0, 0.0); 2]), GeometryType::MultiPoint);
        assert_eq!(kind(vec![Shape::point(0.0, 0.0), Shape::EMPTY]), GeometryType::Collection);
    }

    #[test]
    fn constructors_bound_the_nesting_depth() {
        let nest = |depth| (1..depth).try_fold(Shape::EMPTY, |shape, _| collect(vec![shape]));
        assert!(Geometry::decode(&Geometry::new(0, nest(NESTING_DEPTH_MAX).unwrap()).encode()).is_ok());
        assert_eq!(nest(NESTING_DEPTH_MAX + 1), Err(Error::InvalidData));
    }
}
