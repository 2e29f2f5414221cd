//! Well-known text of geometries in MySQL's dialect (MySQL manual, "Supported Spatial Data Formats").
//!
//! Coordinates have two dimensions, and only a geometry collection can be `EMPTY`. The points of a multipoint
//! are either all in parentheses or all bare.

use std::fmt::Write;

use geo::{Coord, LineString, MultiLineString, MultiPoint, MultiPolygon, Point, Polygon};

use crate::geometry_type::GeometryType;
use crate::lexer::Lexer;
use crate::shape::{self, NESTING_DEPTH_MAX, Shape};

/// The longest number that MySQL writes without an exponent.
const PLAIN_NUMBER_LENGTH_MAX: usize = 25;

fn keyword(kind: GeometryType) -> &'static str {
    if kind == GeometryType::Collection { "GEOMETRYCOLLECTION" } else { kind.name() }
}

/// Returns the shape that `text` describes, or `None` if it is not well-formed.
pub(super) fn parse(text: &[u8]) -> Option<Shape> {
    let mut lexer = Lexer::new(text);
    geometry(&mut lexer, NESTING_DEPTH_MAX).filter(|_| lexer.is_at_end())
}

fn geometry(lexer: &mut Lexer, depth: usize) -> Option<Shape> {
    let word = lexer.word()?;
    let kind = GeometryType::ALL.into_iter().find(|&kind| keyword(kind).eq_ignore_ascii_case(word))?;
    Some(match kind {
        GeometryType::Point => Shape::Point(point(lexer)?),
        GeometryType::LineString => Shape::LineString(line(lexer)?),
        GeometryType::Polygon => Shape::Polygon(polygon(lexer)?),
        GeometryType::MultiPoint => Shape::MultiPoint(MultiPoint(parenthesized(lexer, |lexer| {
            if lexer.peek()? == b'(' {
                lexer.list(point)
            } else {
                lexer.list(|lexer| coord(lexer).map(Point))
            }
        })?)),
        GeometryType::MultiLineString => Shape::MultiLineString(MultiLineString(list(lexer, line)?)),
        GeometryType::MultiPolygon => Shape::MultiPolygon(MultiPolygon(list(lexer, polygon)?)),
        GeometryType::Collection => {
            let depth = depth.checked_sub(1)?;
            if let Some(word) = lexer.word() {
                return word.eq_ignore_ascii_case("EMPTY").then_some(Shape::EMPTY);
            }
            Shape::Collection(parenthesized(lexer, |lexer| {
                if lexer.peek()? == b')' {
                    Some(Vec::new())
                } else {
                    lexer.list(|lexer| geometry(lexer, depth))
                }
            })?)
        }
    })
}

fn parenthesized<T>(lexer: &mut Lexer, content: impl FnOnce(&mut Lexer) -> Option<T>) -> Option<T> {
    lexer.eat(b'(').then(|| content(lexer))?.filter(|_| lexer.eat(b')'))
}

fn list<T>(lexer: &mut Lexer, item: fn(&mut Lexer) -> Option<T>) -> Option<Vec<T>> {
    parenthesized(lexer, |lexer| lexer.list(item))
}

fn coord(lexer: &mut Lexer) -> Option<Coord> {
    Some(Coord { x: lexer.number()?, y: lexer.number()? })
}

fn point(lexer: &mut Lexer) -> Option<Point> {
    parenthesized(lexer, coord).map(Point)
}

fn line(lexer: &mut Lexer) -> Option<LineString> {
    shape::line(list(lexer, coord)?)
}

fn polygon(lexer: &mut Lexer) -> Option<Polygon> {
    shape::polygon(list(lexer, line)?)
}

/// Appends the text of a shape.
pub(super) fn write(shape: &Shape, out: &mut String) {
    out.push_str(keyword(shape.geometry_type()));
    match shape {
        Shape::Point(point) => write_point(point, out),
        Shape::LineString(line) => write_line(line, out),
        Shape::Polygon(polygon) => write_polygon(polygon, out),
        Shape::MultiPoint(points) => write_list(points, write_point, out),
        Shape::MultiLineString(lines) => write_list(lines, write_line, out),
        Shape::MultiPolygon(polygons) => write_list(polygons, write_polygon, out),
        Shape::Collection(members) if members.is_empty() => out.push_str(" EMPTY"),
        Shape::Collection(members) => write_list(members, write, out),
    }
}

fn write_list<T>(items: impl IntoIterator<Item = T>, write_item: impl Fn(T, &mut String), out: &mut String) {
    out.push('(');
    for (i, item) in items.into_iter().enumerate() {
        if i > 0 {
            out.push(',');
        }
        write_item(item, out);
    }
    out.push(')');
}

fn write_point(point: &Point, out: &mut String) {
    write_list([&point.0], write_coord, out);
}

fn write_line(line: &LineString, out: &mut String) {
    write_list(line, write_coord, out);
}

fn write_polygon(polygon: &Polygon, out: &mut String) {
    write_list(shape::rings(polygon), write_line, out);
}

fn write_coord(coord: &Coord, out: &mut String) {
    write_number(coord.x, out);
    out.push(' ');
    write_number(coord.y, out);
}

/// Appends the shortest digits that identify a number. As in MySQL, it gets an exponent if it is below 1e-15,
/// an integer from 1e15 on, or too long otherwise.
fn write_number(number: f64, out: &mut String) {
    let start = out.len();
    let size = number.abs();
    if size == 0.0 || (1e-15..1e15).contains(&size) || (size > 1.0 && size.fract() != 0.0) {
        _ = write!(out, "{number}");
        if out.len() - start <= PLAIN_NUMBER_LENGTH_MAX {
            return;
        }
        out.truncate(start);
    }
    _ = write!(out, "{number:e}");
}
