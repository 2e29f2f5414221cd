//! Shapes derived from one shape: centroid, convex hull, simplification, and points along a line.

use geo::algorithm::convex_hull::graham_hull;
use geo::{Centroid, Coord, Line, LineString, MultiLineString, MultiPoint, MultiPolygon, Point, Polygon};

use super::limits::{catch_panic, check_new_points, checkpoint};
use super::operand::Parts;
use super::surface::{Surface, cross, dot, not_implemented, squared_distance_to_edge, to_stored};
use crate::error::{Error, Result};
use crate::shape::{self, Shape};
use crate::srs::Srs;

/// Returns the members of a shape for a function that is defined only on the plane, and only if all rings
/// have an area.
fn planar_parts(shape: &Shape, srs: &Srs) -> Result<Parts> {
    if srs.geographic().is_some() {
        return Err(not_implemented(srs, &[shape]));
    }
    let parts = Parts::of(shape, srs);
    let is_flat = |ring: &LineString| {
        let base = ring.lines().find(|edge| edge.start != edge.end);
        base.is_none_or(|base| ring.coords().all(|&point| Surface::Plane.side(base, point).is_eq()))
    };
    if parts.polygons.iter().flat_map(shape::rings).any(is_flat) {
        Err(Error::InvalidData)
    } else {
        Ok(parts)
    }
}

/// Returns the centroid of the members of the highest dimension, or `None` if the shape is empty.
///
/// # Errors
///
/// Returns an error in a geographic system, and [`Error::InvalidData`] for a ring without area or on
/// overflow.
pub fn centroid(shape: &Shape, srs: &Srs) -> Result<Option<Shape>> {
    let parts = planar_parts(shape, srs)?;
    let centroid = catch_panic(|| match parts.dimension()? {
        0 => MultiPoint::from(parts.points).centroid(),
        1 => MultiLineString(parts.lines).centroid(),
        _ => Some(area_centroid(&parts.polygons).into()),
    })?;
    match centroid {
        Some(point) if !(point.x().is_finite() && point.y().is_finite()) => Err(Error::InvalidData),
        _ => Ok(centroid.map(Shape::Point)),
    }
}

/// Returns the centroid of polygons (Bashein and Detmer, Graphics Gems IV). The `geo` crate averages the
/// centroids of the rings, which is inexact even for a triangle with small integer coordinates.
fn area_centroid(polygons: &[Polygon]) -> Coord {
    let origin = polygons[0].exterior().0[0];
    let mut weight = 0.0;
    let mut moment = Coord::zero();
    for edge in polygons.iter().flat_map(shape::rings).flat_map(LineString::lines) {
        let start = edge.start - origin;
        let end = edge.end - origin;
        weight += cross(start, end);
        moment = moment + (start + end) * cross(start, end);
    }
    if weight == 0.0 { origin } else { moment / (3.0 * weight) + origin }
}

/// Returns the convex hull as a point, a linestring, or a counterclockwise polygon that starts at the least
/// vertex. Returns `None` if the shape is empty.
///
/// # Errors
///
/// Returns an error in a geographic system, and [`Error::InvalidData`] for a ring without area.
pub fn convex_hull(shape: &Shape, srs: &Srs) -> Result<Option<Shape>> {
    let Parts { mut points, lines, polygons } = planar_parts(shape, srs)?;
    points.extend(lines.iter().chain(polygons.iter().map(Polygon::exterior)).flatten());
    let order = |a: &Coord, b: &Coord| (a.x + 0.0).total_cmp(&(b.x + 0.0)).then(a.y.total_cmp(&b.y));
    points.sort_unstable_by(order);
    points.dedup();
    let ends = match points[..] {
        [] => return Ok(None),
        [point] => return Ok(Some(Shape::Point(point.into()))),
        [first, .., last] => Line::new(first, last),
    };
    if points.iter().all(|&point| Surface::Plane.side(ends, point).is_eq()) {
        return Ok(Some(Shape::LineString(ends.into())));
    }
    let mut ring = catch_panic(|| graham_hull(&mut points, false))?.0;
    ring.pop();
    let start = ring.iter().position(|&point| point == ends.start).filter(|_| ring.len() > 2);
    ring.rotate_left(start.ok_or(Error::InvalidData)?);
    Ok(Some(Shape::Polygon(Polygon::new(LineString(ring), Vec::new()))))
}

/// Simplifies a shape with the Douglas-Peucker algorithm. Members that collapse are dropped, and `None` is
/// returned if nothing remains.
///
/// # Errors
///
/// Returns [`Error::WrongArguments`] unless the distance is positive, and an error in a geographic system.
pub fn simplify(shape: &Shape, srs: &Srs, max_distance: f64) -> Result<Option<Shape>> {
    if max_distance <= 0.0 {
        return Err(Error::WrongArguments);
    }
    if srs.geographic().is_some() {
        return Err(Error::NotImplementedForGeographic(format!("{}, ...", shape.geometry_type())));
    }
    Ok(simplify_shape(shape, max_distance))
}

fn simplify_shape(shape: &Shape, max_distance: f64) -> Option<Shape> {
    fn non_empty<T>(members: impl Iterator<Item = T>) -> Option<Vec<T>> {
        Some(members.collect::<Vec<T>>()).filter(|members| !members.is_empty())
    }
    let line = |line: &LineString| {
        shape::line(simplify_line(&line.0, max_distance)).filter(|line| line.0.len() > 2 || !line.is_closed())
    };
    let polygon = |polygon: &Polygon| {
        let holes = polygon.interiors().iter().filter_map(|ring| simplify_ring(ring, max_distance));
        Some(Polygon::new(simplify_ring(polygon.exterior(), max_distance)?, holes.collect()))
    };
    let polygons = || non_empty(Parts::of(shape, Srs::UNITLESS).polygons.iter().filter_map(polygon));
    Some(match shape {
        Shape::Point(_) | Shape::MultiPoint(_) => shape.clone(),
        Shape::LineString(member) => Shape::LineString(line(member)?),
        Shape::MultiLineString(members) => {
            Shape::MultiLineString(MultiLineString(non_empty(members.iter().filter_map(line))?))
        }
        Shape::Polygon(_) => Shape::Polygon(polygons()?.pop()?),
        Shape::MultiPolygon(_) => Shape::MultiPolygon(MultiPolygon(polygons()?)),
        Shape::Collection(members) => Shape::Collection(non_empty(
            members.iter().filter_map(|member| simplify_shape(member, max_distance)),
        )?),
    })
}

/// Runs the Douglas-Peucker algorithm. Unlike the `geo` crate's implementation, this function does not
/// recurse and is cancellable.
pub(super) fn simplify_line(points: &[Coord], max_distance: f64) -> Vec<Coord> {
    let mut kept = vec![points[0]];
    let mut start = 0;
    let mut ends = vec![points.len() - 1];
    while let Some(&end) = ends.last() {
        checkpoint(end - start);
        let chord = Line::new(points[start], points[end]);
        let mut farthest = (max_distance * max_distance, None);
        for (index, &point) in points.iter().enumerate().take(end).skip(start + 1) {
            let distance = squared_distance_to_edge(point, chord);
            if distance > farthest.0 {
                farthest = (distance, Some(index));
            }
        }
        if let Some(index) = farthest.1 {
            ends.push(index);
        } else {
            kept.push(points[end]);
            start = end;
            ends.pop();
        }
    }
    kept
}

/// Simplifies a ring. The algorithm keeps the start, so the ring is first rotated to a corner: the vertex
/// farthest from a given vertex. As in MySQL, up to four corners are tried until the result keeps its
/// orientation.
fn simplify_ring(ring: &LineString, max_distance: f64) -> Option<LineString> {
    let points = &ring.0;
    let mut index = 0;
    let orientation = |ring: &LineString| Surface::Plane.signed_area(ring).partial_cmp(&0.0);
    for advance in [0, points.len() / 4, points.len() / 8, points.len() / 4] {
        let from = points[(index + advance) % points.len()];
        let remoteness = |index: &usize| dot(points[*index] - from, points[*index] - from);
        index = (0..points.len()).rev().max_by(|a, b| remoteness(a).total_cmp(&remoteness(b)))?;
        let simplified =
            LineString(simplify_line(&[&points[index..], &points[1..=index]].concat(), max_distance));
        if orientation(&simplified) == orientation(ring) {
            return shape::is_ring(&simplified).then_some(simplified);
        }
    }
    None
}

/// Returns the point at a fraction of the length of a linestring.
///
/// # Errors
///
/// Returns [`Error::UnexpectedType`] for other types, and [`Error::OutOfRange`] unless the fraction is from 0
/// to 1.
pub fn line_interpolate_point(shape: &Shape, srs: &Srs, fraction: f64) -> Result<Shape> {
    let points = interpolate(shape, srs, |length| fraction * length, fraction, false)?;
    Ok(to_stored(srs, Shape::Point(points[0])))
}

/// Returns the points at all multiples of a fraction of the length of a linestring.
///
/// # Errors
///
/// Returns the errors of [`line_interpolate_point`], and [`Error::Unsupported`] if there are too many points.
pub fn line_interpolate_points(shape: &Shape, srs: &Srs, fraction: f64) -> Result<Shape> {
    let points = interpolate(shape, srs, |length| fraction * length, fraction, true)?;
    Ok(to_stored(srs, Shape::MultiPoint(points.into())))
}

/// Returns the point at a distance along a linestring.
///
/// # Errors
///
/// Returns [`Error::UnexpectedType`] for other types, and [`Error::OutOfRange`] unless the point is on the
/// line.
pub fn point_at_distance(shape: &Shape, srs: &Srs, distance: f64) -> Result<Shape> {
    Ok(to_stored(srs, Shape::Point(interpolate(shape, srs, |_| distance, 0.0, false)?[0])))
}

/// Returns the first point, or all points, at the multiples of an interval that depends on the length of a
/// line.
fn interpolate(
    shape: &Shape,
    srs: &Srs,
    interval: impl Fn(f64) -> f64,
    fraction: f64,
    repeat: bool,
) -> Result<Vec<Point>> {
    if !matches!(shape, Shape::LineString(_)) {
        return Err(Error::UnexpectedType { expected: "LINESTRING", found: shape.geometry_type() });
    }
    let surface = Surface::of(srs);
    let line = Parts::of(shape, srs).lines.remove(0);
    let length = surface.length(&line);
    let interval = interval(length);
    if !length.is_finite() {
        return Err(Error::OutOfRange("Length"));
    }
    if !(0.0..=1.0).contains(&fraction) || !(0.0..=length).contains(&interval) {
        return Err(Error::OutOfRange("Distance"));
    }
    if interval == 0.0 {
        return Ok(vec![line.0[0].into()]);
    }
    let mut points = Vec::new();
    let mut passed = 0.0;
    let mut target = interval;
    for Line { mut start, end } in line.lines() {
        let at_end = passed + surface.distance(start, end);
        while target <= at_end && (repeat || points.is_empty()) {
            let share = (target - passed) / (at_end - passed);
            start = match surface {
                Surface::Plane => end * share + start * (1.0 - share),
                Surface::Ellipsoid(spheroid) => {
                    spheroid.destination(start, spheroid.azimuth(start, end), target - passed)
                }
            };
            points.push(start.into());
            check_new_points(points.len())?;
            passed = target;
            target += interval;
        }
        passed = at_end;
    }
    Ok(points)
}
