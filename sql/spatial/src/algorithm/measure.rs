//! Lengths, areas and distances. They are in metres on the ellipsoid, and in the system's unit on the plane.

use std::cell::Cell;

use geo::{Coord, LineString, Polygon};

use super::limits::checkpoint;
use super::operand::{Operand, Parts};
use super::spheroid::angle;
use super::surface::{Surface, not_implemented, to_surface};
use crate::error::{Error, Result};
use crate::geometry_type::GeometryType as Type;
use crate::shape::Shape;
use crate::srs::Srs;

/// The radius in metres that `ST_Distance_Sphere` uses for SRID 0.
const DEFAULT_RADIUS_M: f64 = 6_370_986.0;

fn finite(value: f64, error: Error) -> Result<f64> {
    if value.is_finite() { Ok(value) } else { Err(error) }
}

/// Returns the length of a linestring or multilinestring, and `None` for other types.
///
/// # Errors
///
/// Returns [`Error::OutOfRange`] on overflow.
pub fn length(shape: &Shape, srs: &Srs) -> Result<Option<f64>> {
    if !matches!(shape, Shape::LineString(_) | Shape::MultiLineString(_)) {
        return Ok(None);
    }
    let length = Parts::of(shape, srs).lines.iter().map(|line| Surface::of(srs).length(line)).sum();
    finite(length, Error::OutOfRange("Length")).map(Some)
}

/// Returns the area of a polygon or multipolygon.
///
/// # Errors
///
/// Returns [`Error::UnexpectedType`] for other types, and [`Error::OutOfRange`] on overflow.
pub fn area(shape: &Shape, srs: &Srs) -> Result<f64> {
    if !matches!(shape, Shape::Polygon(_) | Shape::MultiPolygon(_)) {
        return Err(Error::UnexpectedType { expected: "POLYGON/MULTIPOLYGON", found: shape.geometry_type() });
    }
    // Summing the edges backwards gives MySQL's last digits.
    let ring_area = |ring: &LineString| match (Surface::of(srs), ring.coords().rev().copied().collect()) {
        (Surface::Plane, ring) => Surface::Plane.signed_area(&ring).abs(),
        (Surface::Ellipsoid(spheroid), ring) => spheroid.area(&ring),
    };
    let area = |polygon: &Polygon| {
        ring_area(polygon.exterior()) - polygon.interiors().iter().map(ring_area).sum::<f64>()
    };
    finite(Parts::of(shape, srs).polygons.iter().map(area).sum(), Error::OutOfRange("Result"))
}

/// Returns the shortest distance between two shapes, or `None` if one is empty.
pub(super) fn operand_distance(a: &Operand, b: &Operand) -> Result<Option<f64>> {
    let distance = match (a.parts.dimension(), b.parts.dimension()) {
        (None, _) | (_, None) => return Ok(None),
        (Some(0), Some(0)) if a.edges.len() + b.edges.len() == 2 => {
            a.surface.distance(a.parts.points[0], b.parts.points[0])
        }
        _ if a.intersects(b) => 0.0,
        _ => distance_to_vertices(a, b, distance_to_vertices(b, a, f64::INFINITY)),
    };
    finite(distance, Error::InvalidData).map(Some)
}

/// Returns the least distance from the edges of one shape to the vertices of another, or `limit` if that is
/// less.
fn distance_to_vertices(edges: &Operand, vertices: &Operand, limit: f64) -> f64 {
    // The edges of a set of points are no closer than its vertices, which the call in the other direction
    // measures.
    if edges.parts.dimension() == Some(0) && (vertices.parts.dimension() > Some(0) || limit.is_finite()) {
        return limit;
    }
    let ends = vertices.edges.iter().enumerate().flat_map(|(id, edge)| {
        let is_continued = vertices.edges.get(id + 1).is_some_and(|next| next.line.start == edge.line.end);
        std::iter::once(edge.line.start)
            .chain((!is_continued && edge.line.end != edge.line.start).then_some(edge.line.end))
    });
    ends.fold(limit, |limit, point| distance_to_point(edges, point, limit))
}

/// Returns the least distance from the edges of a shape to a point, or `limit` if that is less.
fn distance_to_point(operand: &Operand, point: Coord, mut limit: f64) -> f64 {
    let surface = operand.surface;
    let edges = &operand.edges;
    if limit.is_infinite() {
        // A sample of the vertices gives a limit that excludes most edges.
        let sample = edges.iter().step_by(edges.len().isqrt());
        limit = sample.map(|edge| surface.distance(point, edge.line.start)).fold(limit, f64::min);
    }
    let least = Cell::new(limit);
    let bounds = geo::Rect::new(point, point);
    operand.boxes.search(
        |rect| surface.may_be_within(rect, &bounds, least.get()),
        |id| least.set(least.get().min(surface.distance_to_edge(point, edges[id].line))),
    );
    least.get()
}

/// Returns the radius that `ST_Distance_Sphere` uses by default: the mean radius of the ellipsoid, if there
/// is one.
fn sphere_radius(srs: &Srs) -> f64 {
    srs.geographic().map_or(DEFAULT_RADIUS_M, |system| {
        (2.0 * system.ellipsoid.semi_major_m + system.ellipsoid.semi_minor_m()) / 3.0
    })
}

/// Returns the shortest distance on a sphere between points or multipoints, which is infinite on overflow. In
/// SRID 0, coordinates are longitude and latitude in degrees.
///
/// # Errors
///
/// Returns an error for a radius that is not positive, other types, a projected system, and coordinates out
/// of range.
pub fn distance_sphere(a: &Shape, b: &Shape, srs: &Srs, radius: Option<f64>) -> Result<f64> {
    fn points(shape: &Shape) -> Option<&[geo::Point]> {
        match shape {
            Shape::Point(point) => Some(std::slice::from_ref(point)),
            Shape::MultiPoint(points) => Some(&points.0),
            _ => None,
        }
    }
    let radius = radius.unwrap_or_else(|| sphere_radius(srs));
    if radius <= 0.0 {
        return Err(Error::NonPositiveRadius);
    }
    if srs.id() != 0 && srs.geographic().is_none() {
        return Err(Error::NotImplementedForProjected(format!(
            "{}, {}",
            a.geometry_type(),
            b.geometry_type()
        )));
    }
    let (from, to) = points(a).zip(points(b)).ok_or_else(|| not_implemented(srs, &[a, b]))?;
    for point in from.iter().chain(to).filter(|_| srs.id() == 0) {
        if point.x() <= -180.0 || point.x() > 180.0 {
            return Err(Error::LongitudeOutOfRange { value: point.x(), max: 180.0, in_geometry: false });
        }
        if point.y().abs() > 90.0 {
            return Err(Error::LatitudeOutOfRange { value: point.y(), max: 90.0, in_geometry: false });
        }
    }
    let angles = from.iter().flat_map(|from| {
        checkpoint(to.len());
        to.iter().map(|to| angle(to_surface(srs, from.0), to_surface(srs, to.0)))
    });
    Ok(radius * angles.fold(f64::INFINITY, f64::min))
}

/// Returns the discrete Fréchet distance between two linestrings (Eiter and Mannila, 1994), or `None` if a
/// shape is empty.
///
/// # Errors
///
/// Returns an error for other types, and [`Error::OutOfRange`] on overflow.
pub fn frechet_distance(a: &Shape, b: &Shape, srs: &Srs) -> Result<Option<f64>> {
    match (a, b) {
        _ if a.is_empty() || b.is_empty() => return Ok(None),
        (Shape::LineString(_), Shape::LineString(_)) => {}
        _ => return Err(not_implemented(srs, &[a, b])),
    }
    let surface = Surface::of(srs);
    let [a, b] = [a, b].map(|shape| Parts::of(shape, srs).lines.remove(0).0);
    // The distances between the current prefix of `a` and each prefix of `b`.
    let mut row = vec![f64::INFINITY; b.len()];
    for (index, &from) in a.iter().enumerate() {
        checkpoint(b.len());
        let mut diagonal = if index == 0 { 0.0 } else { f64::INFINITY };
        let mut left = f64::INFINITY;
        for (above, &to) in row.iter_mut().zip(&b) {
            left = surface.distance(from, to).max(left.min(diagonal).min(*above));
            diagonal = std::mem::replace(above, left);
        }
    }
    finite(row[b.len() - 1], Error::OutOfRange("FrechetDistance")).map(Some)
}

/// Returns the greatest distance from a vertex of `a` to the nearest vertex of `b`, or `None` if a shape is
/// empty.
///
/// As in MySQL, a single point or linestring that is paired with a multi type counts as `a`, and each
/// linestring of `b` is measured separately.
///
/// # Errors
///
/// Returns an error unless both shapes are linear, or are points of which one is a multipoint. Returns
/// [`Error::OutOfRange`] on overflow.
pub fn hausdorff_distance(a: &Shape, b: &Shape, srs: &Srs) -> Result<Option<f64>> {
    let (a, b) = match (a.geometry_type(), b.geometry_type()) {
        _ if a.is_empty() || b.is_empty() => return Ok(None),
        (Type::MultiPoint, Type::Point) | (Type::MultiLineString, Type::LineString) => (b, a),
        (Type::Point | Type::MultiPoint, Type::MultiPoint)
        | (Type::LineString | Type::MultiLineString, Type::LineString | Type::MultiLineString) => (a, b),
        _ => return Err(not_implemented(srs, &[a, b])),
    };
    let Parts { points, lines, .. } = Parts::of(b, srs);
    let mut greatest = 0.0f64;
    for targets in lines.into_iter().map(|line| line.0).chain([points]).filter(|targets| !targets.is_empty())
    {
        let targets = Operand::new(Surface::of(srs), Parts::from_points(targets));
        a.for_each_coord(|point| {
            greatest = greatest.max(distance_to_point(&targets, to_surface(srs, point), f64::INFINITY));
        });
    }
    finite(greatest, Error::OutOfRange("Hausdorff_distance")).map(Some)
}
