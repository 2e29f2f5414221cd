//! `CAST` between geometry types (MySQL manual, "Cast Operations on Spatial Types").

use crate::construct::assemble;
use crate::error::{Error, Result};
use crate::geometry_type::GeometryType;
use crate::shape::{self, Shape};
use crate::srs::Srs;

/// Converts a shape to another type that has the same points. Exterior rings of the argument are made
/// counterclockwise, and interior rings clockwise.
///
/// # Errors
///
/// Returns [`Error::InvalidCast`] if the shape does not fit the type, and [`Error::InvalidCastRingDirection`]
/// if a linestring would become a ring of the wrong direction.
pub fn cast(mut shape: Shape, srs: &Srs, to: GeometryType) -> Result<Shape> {
    use GeometryType::{Collection, LineString, MultiLineString, MultiPoint, MultiPolygon, Point, Polygon};

    srs.orient_rings(&mut shape);
    let from = shape.geometry_type();
    let build = |parts| assemble(to, parts).ok();
    let result = match (from, to) {
        _ if from == to => Some(shape),
        (Point, MultiPoint) | (LineString, Polygon | MultiLineString) | (Polygon, MultiPolygon) => {
            build(vec![shape])
        }
        (Point | LineString | Polygon, Collection) => build(vec![shape]),
        (LineString, MultiPoint) | (MultiPoint, LineString) => build(parts(shape)),
        (Polygon, MultiLineString) | (MultiLineString, Polygon) => build(parts(shape)),
        (_, Collection) | (Collection, MultiPoint | MultiLineString | MultiPolygon) => build(parts(shape)),
        (MultiPoint, Point)
        | (Polygon | MultiLineString, LineString)
        | (MultiPolygon, Polygon)
        | (Collection, _) => only_part(shape).filter(|part| part.geometry_type() == to),
        (MultiPolygon, MultiLineString) => {
            parts(shape).into_iter().map(only_part).collect::<Option<_>>().and_then(build)
        }
        (MultiLineString, MultiPolygon) => {
            let polygons = parts(shape).into_iter().map(|line| assemble(Polygon, vec![line]).ok());
            polygons.collect::<Option<_>>().and_then(build)
        }
        _ => None,
    };
    // MySQL names the member, not the multilinestring, that cannot be a ring of the polygon.
    let from = if (from, to) == (MultiLineString, Polygon) { LineString } else { from };
    let result = result.ok_or(Error::InvalidCast { from, to })?;
    if matches!(from, LineString | MultiLineString) {
        let mut oriented = result.clone();
        srs.orient_rings(&mut oriented);
        if oriented != result {
            return Err(Error::InvalidCastRingDirection { from, to });
        }
    }
    Ok(result)
}

/// Returns the parts from which [`assemble`] would build the shape.
fn parts(shape: Shape) -> Vec<Shape> {
    match shape {
        Shape::Point(_) => Vec::new(),
        Shape::LineString(line) => line.points().map(Shape::Point).collect(),
        Shape::Polygon(polygon) => shape::rings(&polygon).cloned().map(Shape::LineString).collect(),
        Shape::MultiPoint(points) => points.into_iter().map(Shape::Point).collect(),
        Shape::MultiLineString(lines) => lines.into_iter().map(Shape::LineString).collect(),
        Shape::MultiPolygon(polygons) => polygons.into_iter().map(Shape::Polygon).collect(),
        Shape::Collection(members) => members,
    }
}

fn only_part(shape: Shape) -> Option<Shape> {
    <[Shape; 1]>::try_from(parts(shape)).ok().map(|[part]| part)
}

#[cfg(test)]
mod tests {
    use super::GeometryType::*;
    use super::*;
    use crate::format::{AxisOrder, from_wkt};

    #[test]
    fn casts_keep_the_points_and_orient_rings() {
        let parse = |text: &str| from_wkt(text.as_bytes(), Srs::UNITLESS, AxisOrder::default()).unwrap();
        let cast = |text, to| cast(parse(text), Srs::UNITLESS, to);
        for (text, expected) in [
            ("MULTIPOINT(1 1)", "POINT(1 1)"),
            ("MULTIPOINT(1 1,2 2)", "LINESTRING(1 1,2 2)"),
            ("POLYGON((0 0,0 1,1 1,0 0))", "LINESTRING(0 0,1 1,0 1,0 0)"),
            ("MULTILINESTRING((0 0,1 0,1 1,0 0))", "MULTIPOLYGON(((0 0,1 0,1 1,0 0)))"),
            ("MULTIPOINT(1 1,2 2)", "GEOMETRYCOLLECTION(POINT(1 1),POINT(2 2))"),
        ] {
            let expected = parse(expected);
            assert_eq!(cast(text, expected.geometry_type()), Ok(expected));
        }
        for (text, to) in [
            ("MULTIPOINT(1 1,2 2)", Point),
            ("LINESTRING(0 0,1 0,1 1,0 1)", Polygon),
            ("GEOMETRYCOLLECTION EMPTY", MultiPoint),
            ("GEOMETRYCOLLECTION(POINT(0 0),POINT(1 1))", LineString),
        ] {
            assert_eq!(cast(text, to), Err(Error::InvalidCast { from: parse(text).geometry_type(), to }));
        }
        assert_eq!(
            cast("LINESTRING(0 0,0 1,1 1,0 0)", Polygon),
            Err(Error::InvalidCastRingDirection { from: LineString, to: Polygon })
        );
    }
}
