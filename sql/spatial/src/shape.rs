//! The coordinates and structure of a geometry, built from the types of the `geo` crate.

use geo::{Coord, CoordsIter, LineString, MapCoordsInPlace, MultiLineString, MultiPoint, MultiPolygon};
use geo::{Point, Polygon, Rect};

use crate::geometry_type::GeometryType;

/// The deepest nesting of geometry collections that decoders and constructors accept. The limit makes it safe
/// for all other code to recurse over a [`Shape`].
pub const NESTING_DEPTH_MAX: usize = 100;

/// A geometry without its SRID.
///
/// Decoders and constructors return only *well-formed* shapes: coordinates are finite, a linestring has at
/// least two points, a ring is closed and has at least four, and only a collection can have no members. A
/// well-formed shape need not be geometrically valid, and its rings may run in either direction.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    Point(Point),
    LineString(LineString),
    Polygon(Polygon),
    MultiPoint(MultiPoint),
    MultiLineString(MultiLineString),
    MultiPolygon(MultiPolygon),
    Collection(Vec<Shape>),
}

impl Shape {
    /// The empty geometry collection, MySQL's only empty geometry.
    pub const EMPTY: Self = Self::Collection(Vec::new());

    pub fn point(x: f64, y: f64) -> Self {
        Self::Point(Point::new(x, y))
    }

    pub fn geometry_type(&self) -> GeometryType {
        match self {
            Self::Point(_) => GeometryType::Point,
            Self::LineString(_) => GeometryType::LineString,
            Self::Polygon(_) => GeometryType::Polygon,
            Self::MultiPoint(_) => GeometryType::MultiPoint,
            Self::MultiLineString(_) => GeometryType::MultiLineString,
            Self::MultiPolygon(_) => GeometryType::MultiPolygon,
            Self::Collection(_) => GeometryType::Collection,
        }
    }

    /// Returns whether the shape has no points, that is, consists only of collections (`ST_IsEmpty`).
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Collection(members) if members.iter().all(Self::is_empty))
    }

    /// Returns 0, 1 or 2, the highest dimension of any member, or `None` if the shape is empty.
    pub fn dimension(&self) -> Option<u8> {
        match self {
            Self::Point(_) | Self::MultiPoint(_) => Some(0),
            Self::LineString(_) | Self::MultiLineString(_) => Some(1),
            Self::Polygon(_) | Self::MultiPolygon(_) => Some(2),
            Self::Collection(members) => members.iter().filter_map(Self::dimension).max(),
        }
    }

    /// Calls `visit` for each coordinate in storage order, until it fails.
    ///
    /// # Errors
    ///
    /// Returns the first error of `visit`.
    pub fn try_for_each_coord<E>(&self, visit: &mut impl FnMut(Coord) -> Result<(), E>) -> Result<(), E> {
        match self {
            Self::Point(point) => visit(point.0),
            Self::LineString(line) => line.coords_iter().try_for_each(visit),
            Self::Polygon(polygon) => polygon.coords_iter().try_for_each(visit),
            Self::MultiPoint(points) => points.coords_iter().try_for_each(visit),
            Self::MultiLineString(lines) => lines.coords_iter().try_for_each(visit),
            Self::MultiPolygon(polygons) => polygons.coords_iter().try_for_each(visit),
            Self::Collection(members) => {
                members.iter().try_for_each(|member| member.try_for_each_coord(visit))
            }
        }
    }

    /// Calls `visit` for each coordinate in storage order.
    pub fn for_each_coord(&self, mut visit: impl FnMut(Coord)) {
        let Ok(()) = self.try_for_each_coord::<std::convert::Infallible>(&mut |coord| {
            visit(coord);
            Ok(())
        });
    }

    /// Replaces each coordinate by the result of `map`.
    ///
    /// # Errors
    ///
    /// Returns the first error of `map`, and leaves the shape partly changed.
    pub fn try_map_coords<E>(&mut self, map: &impl Fn(Coord) -> Result<Coord, E>) -> Result<(), E> {
        match self {
            Self::Point(point) => point.try_map_coords_in_place(map),
            Self::LineString(line) => line.try_map_coords_in_place(map),
            Self::Polygon(polygon) => polygon.try_map_coords_in_place(map),
            Self::MultiPoint(points) => points.try_map_coords_in_place(map),
            Self::MultiLineString(lines) => lines.try_map_coords_in_place(map),
            Self::MultiPolygon(polygons) => polygons.try_map_coords_in_place(map),
            Self::Collection(members) => members.iter_mut().try_for_each(|member| member.try_map_coords(map)),
        }
    }

    /// Replaces each coordinate by the result of `map`.
    pub fn map_coords(&mut self, map: impl Fn(Coord) -> Coord) {
        let Ok(()) = self.try_map_coords::<std::convert::Infallible>(&|coord| Ok(map(coord)));
    }

    /// Exchanges the two coordinates of each point (`ST_SwapXY`).
    pub fn swap_xy(&mut self) {
        self.map_coords(|Coord { x, y }| Coord { x: y, y: x });
    }

    /// Returns the smallest rectangle that contains all vertices, or `None` if the shape is empty. This is
    /// the bounding box only in a Cartesian system.
    pub fn vertex_bounds(&self) -> Option<Rect> {
        let mut bounds = None;
        self.for_each_coord(|coord| bounds = Some(extend(bounds, coord)));
        bounds
    }
}

/// Returns the smallest rectangle that contains `bounds` and `coord`.
pub(crate) fn extend(bounds: Option<Rect>, coord: Coord) -> Rect {
    let (min, max) = bounds.map_or((coord, coord), |bounds| (bounds.min(), bounds.max()));
    Rect::new((min.x.min(coord.x), min.y.min(coord.y)), (max.x.max(coord.x), max.y.max(coord.y)))
}

/// Returns the exterior ring of a polygon followed by its interior rings.
pub(crate) fn rings(polygon: &Polygon) -> impl Iterator<Item = &LineString> {
    std::iter::once(polygon.exterior()).chain(polygon.interiors())
}

/// Returns the linestring through `coords`, or `None` if there are fewer than two.
pub(crate) fn line(coords: Vec<Coord>) -> Option<LineString> {
    (coords.len() >= 2).then_some(LineString(coords))
}

/// Returns whether a linestring is closed and has at least four points.
pub(crate) fn is_ring(line: &LineString) -> bool {
    line.0.len() >= 4 && line.is_closed()
}

/// Returns the polygon whose exterior is the first of `rings`, or `None` if it would not be well-formed.
pub(crate) fn polygon(mut rings: Vec<LineString>) -> Option<Polygon> {
    (!rings.is_empty() && rings.iter().all(is_ring)).then(|| Polygon::new(rings.remove(0), rings))
}
