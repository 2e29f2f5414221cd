//! The primitives that differ between the plane and the ellipsoid.
//!
//! A point counts as lying on an edge if it is within rounding error of it. Computed points, such as the
//! crossing of two lines, therefore intersect the shapes that they were computed from.

use std::cmp::Ordering;
use std::f64::consts::PI;

use geo::{Coord, Intersects, Line, LineString, Rect};

use super::spheroid::{self, Spheroid};
use crate::error::Error;
use crate::shape::Shape;
use crate::srs::Srs;

/// The angle in radians, about 30 nm on the earth, within which a point lies on a geodesic.
const ON_GEODESIC_RADIANS: f64 = 5e-15;

#[derive(Clone, Copy, Debug)]
pub(super) enum Surface {
    Plane,
    /// Coordinates are degrees, and edges are geodesics.
    Ellipsoid(Spheroid),
}

/// The common points of two edges.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Contact {
    /// One point, which is an end of one of the edges.
    Touch(Coord),
    /// One point in the interior of both edges. See [`Surface::crossing`].
    Cross,
    /// The part between two different points.
    Overlap(Coord, Coord),
}

impl Surface {
    pub fn of(srs: &Srs) -> Self {
        srs.geographic().map_or(Self::Plane, |system| Self::Ellipsoid(Spheroid::new(system.ellipsoid)))
    }

    /// Returns the one pair of coordinates that stands for a point on a pole or on the antimeridian.
    pub fn canonical(self, Coord { x, y }: Coord) -> Coord {
        match self {
            Self::Ellipsoid(_) if y.abs() >= 90.0 => Coord { x: 0.0, y: 90f64.copysign(y) },
            Self::Ellipsoid(_) if x.abs() >= 180.0 => Coord { x: 180.0, y },
            _ => Coord { x, y },
        }
    }

    pub fn distance(self, a: Coord, b: Coord) -> f64 {
        match self {
            Self::Plane => dot(b - a, b - a).sqrt(),
            Self::Ellipsoid(spheroid) => spheroid.distance(a, b),
        }
    }

    pub fn length(self, line: &LineString) -> f64 {
        line.lines().map(|edge| self.distance(edge.start, edge.end)).sum()
    }

    pub fn distance_to_edge(self, point: Coord, edge: Line) -> f64 {
        match self {
            _ if edge.start == edge.end => self.distance(point, edge.start),
            Self::Plane => squared_distance_to_edge(point, edge).sqrt(),
            Self::Ellipsoid(spheroid) => spheroid.distance_to_edge(point, edge),
        }
    }

    /// Returns false if all points of one box are further than `distance` from all points of the other.
    pub fn may_be_within(self, a: &Rect, b: &Rect, distance: f64) -> bool {
        let gap_x = (a.min().x - b.max().x).max(b.min().x - a.max().x).max(0.0);
        let gap_y = (a.min().y - b.max().y).max(b.min().y - a.max().y).max(0.0);
        let Self::Ellipsoid(spheroid) = self else { return gap_x.hypot(gap_y) <= distance };
        let gap_x = gap_x.min(360.0 - (a.max().x.max(b.max().x) - a.min().x.min(b.min().x)));
        let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
        let cos_min = |rect: &Rect| rect.max().y.max(-rect.min().y).min(90.0).to_radians().cos();
        let least = haversine(gap_y) + cos_min(a) * cos_min(b) * haversine(gap_x);
        2.0 * least.min(1.0).sqrt().asin() <= spheroid.angle_max(distance)
    }

    /// Returns a number that is positive for a counterclockwise ring. On the plane it is the area.
    pub fn signed_area(self, ring: &LineString) -> f64 {
        match self {
            Self::Plane => {
                ring.lines().map(|edge| (edge.start.x + edge.end.x) * edge.dy()).sum::<f64>() / 2.0
            }
            Self::Ellipsoid(_) => spheroid::signed_spherical_area(ring),
        }
    }

    /// Returns a rectangle that contains an edge. On the ellipsoid it is cheap to compute rather than tight.
    pub fn edge_box(self, edge: Line) -> Rect {
        let rect = Rect::new(edge.start, edge.end);
        if matches!(self, Self::Plane) {
            return rect;
        }
        let south = rect.min().y;
        let north = rect.max().y;
        if let Some(pole) = spheroid::pole_of(edge) {
            return Rect::new((-180.0, south.min(pole)), (180.0, north.max(pole)));
        }
        // A geodesic that spans w radians of longitude bulges by less than w * w / 5 radians of latitude.
        let width = spheroid::longitude_difference(edge.start.x, edge.end.x);
        let bulge = width * width.to_radians() / 5.0;
        let (west, east) = if rect.width() > 180.0 { (-180.0, 180.0) } else { (rect.min().x, rect.max().x) };
        Rect::new((west, south - bulge), (east, north + bulge))
    }

    /// Returns `Greater` if a point is to the left of the line through an edge, and `Equal` if it is on it.
    pub fn side(self, edge: Line, point: Coord) -> Ordering {
        let (offset, tolerance) = match self {
            _ if point == edge.start || point == edge.end => return Ordering::Equal,
            Self::Plane => {
                let size = magnitude(edge.start).max(magnitude(edge.end)).max(magnitude(point));
                // Scaling by a power of two is exact, and keeps the products finite.
                let scale = if size > 1e150 { 0.5f64.powi(520) } else { 1.0 };
                let along = edge.end * scale - edge.start * scale;
                let offset = cross(along, point * scale - edge.start * scale);
                (offset, f64::EPSILON * magnitude(along) * (size * scale))
            }
            Self::Ellipsoid(spheroid) => (spheroid.offset(edge, point), ON_GEODESIC_RADIANS),
        };
        if offset.abs() <= tolerance { Ordering::Equal } else { offset.total_cmp(&0.0) }
    }

    /// Returns a number that grows as a point moves along an edge.
    pub fn position(self, edge: Line, point: Coord) -> f64 {
        match self {
            Self::Plane if edge.dx().abs() > edge.dy().abs() => point.x * edge.dx().signum(),
            Self::Plane => point.y * edge.dy().signum(),
            Self::Ellipsoid(_) => spheroid::angle(edge.start, point),
        }
    }

    pub fn is_on_edge(self, edge: Line, point: Coord) -> bool {
        // The box of a geodesic can contain other parts of its circle.
        let is_between = || {
            let length = spheroid::angle(edge.start, edge.end);
            let to_start = spheroid::angle(edge.start, point);
            let to_end = spheroid::angle(edge.end, point);
            to_start.max(to_end) < length && to_start + to_end < PI * 1.01
        };
        point == edge.start
            || point == edge.end
            || (self.edge_box(edge).intersects(&point)
                && self.side(edge, point).is_eq()
                && (matches!(self, Self::Plane) || is_between()))
    }

    /// Returns whether the ray from a point towards larger `y` crosses an edge that the point is not on. An
    /// edge includes only its western end, so a ray through a vertex is counted correctly.
    pub fn is_below(self, point: Coord, edge: Line) -> bool {
        let edge = if edge.start.x < edge.end.x { edge } else { Line::new(edge.end, edge.start) };
        let is_ellipsoid = matches!(self, Self::Ellipsoid(_));
        let wraps = is_ellipsoid && edge.dx() > 180.0;
        if (edge.start.x..edge.end.x).contains(&point.x) == wraps {
            return false;
        }
        if is_ellipsoid && let Some(pole) = spheroid::pole_of(edge) {
            return pole > 0.0;
        }
        point.y < self.edge_box(edge).min().y || self.side(edge, point).is_lt() != wraps
    }

    /// Returns the common points of two edges, either of which may be a single point.
    pub fn contact(self, a: Line, b: Line) -> Option<Contact> {
        let mut ends = [(a.start, b), (a.end, b), (b.start, a), (b.end, a)]
            .into_iter()
            .filter_map(|(end, edge)| self.is_on_edge(edge, end).then_some(end));
        if let Some(first) = ends.next() {
            let second = ends.find(|&end| end != first);
            return Some(second.map_or(Contact::Touch(first), |second| Contact::Overlap(first, second)));
        }
        // The last two comparisons also exclude geodesics that cross on the far side of the ellipsoid.
        let side = self.side(a, b.start);
        let crosses = side.is_ne()
            && self.side(a, b.end) == side.reverse()
            && self.side(b, a.start) == side.reverse()
            && self.side(b, a.end) == side;
        crosses.then_some(Contact::Cross)
    }

    /// Returns the point of a [`Contact::Cross`].
    pub fn crossing(self, a: Line, b: Line) -> Coord {
        if let Self::Ellipsoid(spheroid) = self {
            return self.canonical(spheroid.crossing(a, b));
        }
        // Interpolate on the edge that is shorter or has an end nearer to the crossing, which gives MySQL's
        // digits.
        let longest = dot(a.delta(), a.delta()).max(dot(b.delta(), b.delta()));
        let along = |edge: Line, other: Line| {
            let part = cross(other.delta(), edge.start - other.start);
            let whole = cross(edge.delta(), other.delta());
            let merit = 10.0 * (0.5 - part / whole).abs() + (1.0 - dot(edge.delta(), edge.delta()) / longest);
            (edge.start + edge.delta() * part / whole, merit)
        };
        let (on_a, merit_a) = along(a, b);
        let (on_b, merit_b) = along(b, a);
        // Rounding and overflow must not move the point out of the box of either edge.
        let clamp = |point: Coord, edge: Line| {
            let rect = Rect::new(edge.start, edge.end);
            Coord {
                x: point.x.max(rect.min().x).min(rect.max().x),
                y: point.y.max(rect.min().y).min(rect.max().y),
            }
        };
        [a, b].into_iter().fold(if merit_a > merit_b { on_a } else { on_b }, clamp)
    }

    pub fn midpoint(self, edge: Line) -> Coord {
        match self {
            Self::Plane => edge.start / 2.0 + edge.end / 2.0,
            Self::Ellipsoid(spheroid) => self.canonical(spheroid.point_on(edge, 0.5)),
        }
    }
}

/// Converts stored coordinates to those of the system's [`Surface`].
pub(super) fn to_surface(srs: &Srs, coord: Coord) -> Coord {
    srs.geographic().map_or(coord, |system| system.to_degrees(coord))
}

/// Converts a result from the coordinates of the system's [`Surface`] to stored coordinates.
pub(super) fn to_stored(srs: &Srs, mut shape: Shape) -> Shape {
    if let Some(system) = srs.geographic() {
        shape.map_coords(|coord| system.from_degrees(coord));
    }
    shape
}

/// Returns MySQL's error for a function that is not defined for the types of its arguments.
pub(super) fn not_implemented(srs: &Srs, arguments: &[&Shape]) -> Error {
    let types = arguments.iter().map(|shape| shape.geometry_type().name()).collect::<Vec<_>>().join(", ");
    match srs.geographic() {
        Some(_) => Error::NotImplementedForGeographic(types),
        None => Error::NotImplementedForCartesian(types),
    }
}

/// Returns a key under which equal canonical points hash equally.
pub(super) fn point_key(point: Coord) -> (u64, u64) {
    // Adding zero turns a negative zero into a positive one.
    ((point.x + 0.0).to_bits(), (point.y + 0.0).to_bits())
}

/// Returns the square of the distance from a point to an edge on the plane.
pub(super) fn squared_distance_to_edge(point: Coord, edge: Line) -> f64 {
    let nearest = match (dot(point - edge.start, edge.delta()), dot(edge.delta(), edge.delta())) {
        (along, _) if along <= 0.0 => edge.start,
        (along, whole) if along >= whole => edge.end,
        (along, whole) => edge.start + edge.delta() * (along / whole),
    };
    dot(point - nearest, point - nearest)
}

pub(super) fn dot(a: Coord, b: Coord) -> f64 {
    a.x * b.x + a.y * b.y
}

pub(super) fn cross(a: Coord, b: Coord) -> f64 {
    a.x * b.y - a.y * b.x
}

pub(super) fn magnitude(coord: Coord) -> f64 {
    coord.x.abs().max(coord.y.abs())
}
