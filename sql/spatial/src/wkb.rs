//! Well-known binary (OpenGIS Simple Features, part 1, section 8), in two dimensions.
//!
//! ```text
//! geometry   = byte order (0 big, 1 little), u32 type, body
//! point      = f64 x, f64 y
//! linestring = u32 count, point...
//! polygon    = u32 count, linestring...
//! other      = u32 count, geometry...
//! ```
//!
//! [`scan`] is the only validator. [`decode`] runs it first, so no memory is reserved for an unchecked count.

use geo::{Coord, LineString, MultiLineString, MultiPoint, MultiPolygon, Point, Polygon};

use crate::geometry_type::GeometryType;
use crate::shape::{self, NESTING_DEPTH_MAX, Shape};

struct Reader<'a> {
    rest: &'a [u8],
    /// The byte order of the most recent header.
    little_endian: bool,
    big_endian_allowed: bool,
}

impl Reader<'_> {
    /// Returns the next `N` bytes in little-endian order.
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (&bytes, rest) = self.rest.split_first_chunk::<N>()?;
        self.rest = rest;
        Some(if self.little_endian { bytes } else { std::array::from_fn(|i| bytes[N - 1 - i]) })
    }

    fn count(&mut self, min: u32) -> Option<u32> {
        self.take().map(u32::from_le_bytes).filter(|&count| count >= min)
    }

    fn coord(&mut self) -> Option<Coord> {
        let x = f64::from_le_bytes(self.take()?);
        let y = f64::from_le_bytes(self.take()?);
        (x.is_finite() && y.is_finite()).then_some(Coord { x, y })
    }

    fn header(&mut self) -> Option<GeometryType> {
        self.little_endian = match self.take()? {
            [1] => true,
            [0] if self.big_endian_allowed => false,
            _ => return None,
        };
        GeometryType::from_wkb_code(self.count(0)?)
    }

    /// Checks a sequence of at least `min` points, and returns whether it is closed.
    fn scan_points(&mut self, min: u32, visit: &mut impl FnMut(Coord)) -> Option<bool> {
        let count = self.count(min)?;
        let first = self.coord()?;
        visit(first);
        let mut last = first;
        for _ in 1..count {
            last = self.coord()?;
            visit(last);
        }
        Some(first == last)
    }

    fn scan(&mut self, depth: usize, visit: &mut impl FnMut(Coord)) -> Option<GeometryType> {
        let kind = self.header()?;
        match kind {
            GeometryType::Point => visit(self.coord()?),
            GeometryType::LineString => _ = self.scan_points(2, visit)?,
            GeometryType::Polygon => {
                for _ in 0..self.count(1)? {
                    self.scan_points(4, visit)?.then_some(())?;
                }
            }
            GeometryType::Collection => {
                let depth = depth.checked_sub(1)?;
                for _ in 0..self.count(0)? {
                    self.scan(depth, visit)?;
                }
            }
            _ => {
                for _ in 0..self.count(1)? {
                    let mut member = Reader { ..*self };
                    (member.header() == kind.member_type()).then_some(())?;
                    self.scan(depth, visit)?;
                }
            }
        }
        Some(kind)
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.count(0)?;
        let mut items = Vec::with_capacity(count as usize);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Some(items)
    }

    fn members<T>(&mut self, body: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        self.list(|reader| reader.header().and_then(|_| body(reader)))
    }

    fn point(&mut self) -> Option<Point> {
        self.coord().map(Point)
    }

    fn line(&mut self) -> Option<LineString> {
        self.list(Self::coord).map(LineString)
    }

    fn polygon(&mut self) -> Option<Polygon> {
        shape::polygon(self.list(Self::line)?)
    }

    fn shape(&mut self) -> Option<Shape> {
        Some(match self.header()? {
            GeometryType::Point => Shape::Point(self.point()?),
            GeometryType::LineString => Shape::LineString(self.line()?),
            GeometryType::Polygon => Shape::Polygon(self.polygon()?),
            GeometryType::MultiPoint => Shape::MultiPoint(MultiPoint(self.members(Self::point)?)),
            GeometryType::MultiLineString => {
                Shape::MultiLineString(MultiLineString(self.members(Self::line)?))
            }
            GeometryType::MultiPolygon => Shape::MultiPolygon(MultiPolygon(self.members(Self::polygon)?)),
            GeometryType::Collection => Shape::Collection(self.list(Self::shape)?),
        })
    }
}

/// Checks that `wkb` is exactly one well-formed geometry, calls `visit` for each coordinate, and returns the
/// type. Allocates nothing.
pub(crate) fn scan(
    wkb: &[u8],
    big_endian_allowed: bool,
    mut visit: impl FnMut(Coord),
) -> Option<GeometryType> {
    let mut reader = Reader { rest: wkb, little_endian: true, big_endian_allowed };
    reader.scan(NESTING_DEPTH_MAX, &mut visit).filter(|_| reader.rest.is_empty())
}

/// Returns the shape in `wkb`, or `None` if it is not well-formed.
pub(crate) fn decode(wkb: &[u8], big_endian_allowed: bool) -> Option<Shape> {
    scan(wkb, big_endian_allowed, |_| ())?;
    Reader { rest: wkb, little_endian: true, big_endian_allowed }.shape()
}

/// Appends the little-endian WKB of a shape.
pub(crate) fn encode(shape: &Shape, out: &mut Vec<u8>) {
    put_header(shape.geometry_type(), out);
    match shape {
        Shape::Point(point) => put_point(point, out),
        Shape::LineString(line) => put_line(line, out),
        Shape::Polygon(polygon) => put_polygon(polygon, out),
        Shape::MultiPoint(points) => put_members(GeometryType::Point, &points.0, put_point, out),
        Shape::MultiLineString(lines) => put_members(GeometryType::LineString, &lines.0, put_line, out),
        Shape::MultiPolygon(polygons) => put_members(GeometryType::Polygon, &polygons.0, put_polygon, out),
        Shape::Collection(members) => {
            put_count(members.len(), out);
            members.iter().for_each(|member| encode(member, out));
        }
    }
}

fn put_header(kind: GeometryType, out: &mut Vec<u8>) {
    out.extend_from_slice(&[1, kind as u8, 0, 0, 0]);
}

fn put_count(count: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(&(count as u32).to_le_bytes());
}

fn put_point(point: &Point, out: &mut Vec<u8>) {
    out.extend_from_slice(&point.x().to_le_bytes());
    out.extend_from_slice(&point.y().to_le_bytes());
}

fn put_line(line: &LineString, out: &mut Vec<u8>) {
    put_count(line.0.len(), out);
    out.reserve(line.0.len() * size_of::<Coord>());
    line.points().for_each(|point| put_point(&point, out));
}

fn put_polygon(polygon: &Polygon, out: &mut Vec<u8>) {
    put_count(1 + polygon.interiors().len(), out);
    shape::rings(polygon).for_each(|ring| put_line(ring, out));
}

fn put_members<T>(kind: GeometryType, members: &[T], put: fn(&T, &mut Vec<u8>), out: &mut Vec<u8>) {
    put_count(members.len(), out);
    for member in members {
        put_header(kind, out);
        put(member, out);
    }
}
