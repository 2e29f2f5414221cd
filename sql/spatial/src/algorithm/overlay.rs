//! Set operations on shapes (MySQL manual, "Spatial Operator Functions").
//!
//! A result is computed as points, lines and polygons, and then arranged into the type that MySQL returns.

use std::collections::HashSet;

use geo::{Coord, LineString, OpType};

use super::limits::check_new_points;
use super::operand::{Location, Operand, Owner, Parts, Piece, contact_points};
use super::polygon_overlay::{combine, unite_all};
use super::surface::{Surface, point_key, to_stored};
use crate::error::Result;
use crate::geometry_type::GeometryType;
use crate::shape::{Shape, rings};
use crate::srs::Srs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Union,
    Intersection,
    Difference,
    SymDifference,
}

/// Returns the closure of the result of a set operation. Exterior rings are counterclockwise. Features of
/// polygons that are smaller than about 1e-9 of the extent of both shapes are lost.
///
/// # Errors
///
/// Returns [`Error::InvalidData`](crate::Error::InvalidData) if coordinates overflow. Returns
/// [`Error::Unsupported`](crate::Error::Unsupported) if the shapes cross too often, and for geographic
/// polygons that span a hemisphere or have edges that almost coincide. The same applies if all polygons of a
/// shape would be lost.
pub fn overlay(operation: Operation, a: &Shape, b: &Shape, srs: &Srs) -> Result<Shape> {
    let surface = Surface::of(srs);
    // The order of the operands decides the order of the result. MySQL puts a collection or the simpler type
    // first.
    let order = |shape: &Shape| shape.geometry_type() as u8 % GeometryType::Collection as u8;
    let (a, b) = if operation != Operation::Difference && order(a) > order(b) { (b, a) } else { (a, b) };
    let operand = |shape: &Shape| {
        let parts = Parts::of(shape, srs);
        Ok(Operand::new(surface, if is_collection(shape) { dissolve(surface, parts)? } else { parts }))
    };
    let result = match operation {
        Operation::Union if is_collection(a) => {
            let mut parts = Parts::of(a, srs);
            parts.append(Parts::of(b, srs));
            flatten(dissolve(surface, parts)?)
        }
        Operation::Union => flatten(unite(operand(a)?, &operand(b)?)?),
        Operation::Difference => flatten(subtract(&operand(a)?.parts, &operand(b)?)?),
        Operation::Intersection => {
            let a = operand(a)?;
            let b = operand(b)?;
            let parts = intersect(&a, &b)?;
            // MySQL groups the members of the result only if each operand has members of one dimension, and
            // they are not lines and polygons.
            let dimensions =
                [a.parts.dimensions().collect::<Vec<_>>(), b.parts.dimensions().collect()].concat();
            if matches!(dimensions[..], [1, 2] | [2, 1] | [_, _, _, ..]) {
                collection(members(parts).into_iter().rev().flatten().collect())
            } else {
                collection(members(parts).into_iter().filter_map(narrow).collect())
            }
        }
        Operation::SymDifference => arrange_symmetric_difference(exclude(&operand(a)?, &operand(b)?)?, a, b),
    };
    Ok(to_stored(srs, result))
}

/// Removes the overlaps between members: unites the polygons, and drops what a higher dimension covers.
pub(super) fn dissolve(surface: Surface, parts: Parts) -> Result<Parts> {
    let polygons: Vec<_> = parts.polygons.chunks(1).collect();
    drop_covered(surface, Parts { polygons: unite_all(surface, &polygons)?, ..parts })
}

/// Drops the points and the parts of lines that members of a higher dimension cover.
fn drop_covered(surface: Surface, Parts { mut points, lines, polygons }: Parts) -> Result<Parts> {
    let area = Operand::new(surface, Parts::from_polygons(polygons));
    let lines = Operand::new(surface, Parts::from_lines(clip(&lines, &area, is_outside)?));
    points.retain(|&point| {
        area.locate(point) == Location::Exterior && lines.locate(point) == Location::Exterior
    });
    Ok(Parts { points, lines: lines.parts.lines, polygons: area.parts.polygons })
}

fn unite(a: Operand, b: &Operand) -> Result<Parts> {
    let polygons = combine(a.surface, OpType::Union, &a.parts.polygons, &b.parts.polygons)?;
    let lines = clip(&b.parts.lines, &a, is_outside)?;
    let mut parts = Parts { polygons, ..a.parts };
    parts.append(Parts { points: b.parts.points.clone(), lines, polygons: Vec::new() });
    drop_covered(b.surface, parts)
}

fn subtract(a: &Parts, b: &Operand) -> Result<Parts> {
    Ok(Parts {
        points: a.points.iter().copied().filter(|&point| b.locate(point) == Location::Exterior).collect(),
        lines: clip(&a.lines, b, is_outside)?,
        polygons: combine(b.surface, OpType::Difference, &a.polygons, &b.parts.polygons)?,
    })
}

fn exclude(a: &Operand, b: &Operand) -> Result<Parts> {
    let mut parts =
        Parts::from_polygons(combine(a.surface, OpType::Xor, &a.parts.polygons, &b.parts.polygons)?);
    for (this, other) in [(a, b), (b, a)] {
        let Parts { points, lines, .. } = &this.parts;
        parts.append(subtract(
            &Parts { points: points.clone(), lines: lines.clone(), polygons: Vec::new() },
            other,
        )?);
    }
    Ok(parts)
}

fn intersect(a: &Operand, b: &Operand) -> Result<Parts> {
    let surface = a.surface;
    let polygons = combine(surface, OpType::Intersection, &a.parts.polygons, &b.parts.polygons)?;
    let mut lines = clip(&a.parts.lines, b, |piece| !is_outside(piece))?;
    lines.extend(clip(&b.parts.lines, a, |piece| piece.location >= Location::Ring)?);
    // A ring has its own area on the left, so these are the borders between the areas.
    let rings = a.parts.polygons.iter().flat_map(rings);
    lines.extend(clip(rings, b, |piece| piece.location == Location::Ring && piece.area_on_right)?);

    let mut points = Vec::new();
    for (this, other) in [(a, b), (b, a)] {
        points.extend(this.parts.points.iter().filter(|&&point| other.locate(point) != Location::Exterior));
    }
    for edge in a.edges.iter().filter(|edge| edge.owner != Owner::Point) {
        for (id, contact) in b.contacts(edge.line) {
            points.extend(contact_points(surface, edge.line, b.edges[id].line, contact));
        }
        check_new_points(points.len().saturating_sub(a.edges.len() + b.edges.len()))?;
    }
    drop_covered(surface, Parts { points, lines, polygons })
}

fn is_outside(piece: &Piece) -> bool {
    piece.location == Location::Exterior
}

/// Returns the parts of lines whose pieces, located in `other`, are to be kept.
fn clip<'a>(
    lines: impl IntoIterator<Item = &'a LineString>,
    other: &Operand,
    keep: impl Fn(&Piece) -> bool,
) -> Result<Vec<LineString>> {
    let mut result = Vec::<LineString>::new();
    let mut cut_count = 0;
    for line in lines {
        let mut is_continued = false;
        for edge in line.lines().filter(|edge| edge.start != edge.end) {
            let pieces = other.split(edge, &other.contacts(edge), |owner| owner != Owner::Point);
            for run in pieces.chunk_by(|a, b| keep(a) == keep(b)) {
                let start = run[0].line.start;
                let end = run[run.len() - 1].line.end;
                match result.last_mut() {
                    _ if !keep(&run[0]) => {}
                    Some(last) if is_continued => last.0.push(end),
                    _ => result.push(LineString(vec![start, end])),
                }
                is_continued = keep(&run[0]);
            }
            cut_count += pieces.len() - 1;
            check_new_points(cut_count)?;
        }
    }
    Ok(result)
}

fn is_collection(shape: &Shape) -> bool {
    matches!(shape, Shape::Collection(_))
}

/// Returns the shape for the symmetric difference of `a` and `b`.
fn arrange_symmetric_difference(parts: Parts, a: &Shape, b: &Shape) -> Shape {
    let mut groups = Vec::from(members(parts));
    groups.retain(|group| !group.is_empty());
    // In a mixed result, MySQL keeps the members of the highest dimension in the type of their operand.
    let source = if a.dimension() < b.dimension() { b } else { a };
    let is_multi = source.geometry_type().is_a(GeometryType::Collection) && groups.len() > 1;
    if is_multi && is_collection(a) && b.dimension() == Some(0) {
        collection(groups.into_iter().map(multi).collect())
    } else {
        let highest =
            groups.pop().and_then(|group| if is_multi { Some(multi(group)) } else { narrow(group) });
        let others = groups.into_iter().rev();
        collection(if is_collection(a) {
            highest.into_iter().chain(others.filter_map(narrow)).collect()
        } else {
            highest.into_iter().chain(others.flatten()).collect()
        })
    }
}

/// Returns the distinct points, lines and polygons as shapes.
fn members(Parts { points, lines, polygons }: Parts) -> [Vec<Shape>; 3] {
    let mut seen = HashSet::new();
    let mut is_new = |coords: &[Coord]| {
        let keys = || coords.iter().copied().map(point_key);
        seen.insert(keys().collect::<Vec<_>>().min(keys().rev().collect()))
    };
    [
        points
            .into_iter()
            .filter(|&point| is_new(&[point]))
            .map(|point| Shape::Point(point.into()))
            .collect(),
        lines.into_iter().filter(|line| is_new(&line.0)).map(Shape::LineString).collect(),
        polygons.into_iter().map(Shape::Polygon).collect(),
    ]
}

/// Returns the simplest shape for members of one type, or `None` if there are none.
fn narrow(mut members: Vec<Shape>) -> Option<Shape> {
    if members.len() < 2 { members.pop() } else { Some(multi(members)) }
}

/// Returns the multipoint, multilinestring or multipolygon of members of one type.
fn multi(members: Vec<Shape>) -> Shape {
    let mut points = Vec::new();
    let mut lines = Vec::new();
    let mut polygons = Vec::new();
    for member in members {
        match member {
            Shape::Point(point) => points.push(point),
            Shape::LineString(line) => lines.push(line),
            Shape::Polygon(polygon) => polygons.push(polygon),
            _ => unreachable!("members are single geometries"),
        }
    }
    match (points.is_empty(), lines.is_empty()) {
        (false, _) => Shape::MultiPoint(points.into()),
        (_, false) => Shape::MultiLineString(geo::MultiLineString(lines)),
        _ => Shape::MultiPolygon(polygons.into()),
    }
}

/// Returns the only member, or else a collection.
fn collection(members: Vec<Shape>) -> Shape {
    <[Shape; 1]>::try_from(members).map_or_else(Shape::Collection, |[member]| member)
}

/// Returns the simplest shape for parts of one dimension, or else a collection of polygons, lines and points.
pub(super) fn flatten(parts: Parts) -> Shape {
    let members = members(parts);
    if members.iter().filter(|members| !members.is_empty()).count() > 1 {
        return Shape::Collection(members.into_iter().rev().flatten().collect());
    }
    members.into_iter().find_map(narrow).unwrap_or(Shape::EMPTY)
}
