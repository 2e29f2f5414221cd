//! Geodesics on an ellipsoid of revolution. Coordinates are longitude and latitude in degrees.
//!
//! MySQL uses the formulas of first order in the flattening from P. D. Thomas, "Spheroidal Geodesics,
//! Reference Systems, and Local Geometry" (1970): Andoyer's for the inverse problem, and Thomas's for the
//! direct one. Their relative error is about 1e-5. The same formulas are used here, so that applications get
//! the same numbers.

use std::f64::consts::{FRAC_PI_2, PI, TAU};

use geo::{Coord, Line, LineString};

use super::limits::checkpoint;
use crate::srs::Ellipsoid;

/// The degree as the definitions of MySQL's reference systems state it. It decides the last digits of
/// measures.
const RADIANS_PER_DEGREE: f64 = 0.017_453_292_519_943_278;
/// The cost of one geodesic formula, in checkpoint steps.
const FORMULA_STEPS: usize = 16;

#[derive(Clone, Copy, Debug)]
pub(super) struct Spheroid {
    semi_major_m: f64,
    flattening: f64,
}

impl Spheroid {
    pub fn new(ellipsoid: Ellipsoid) -> Self {
        let semi_major_m = ellipsoid.semi_major_m;
        Self { semi_major_m, flattening: (semi_major_m - ellipsoid.semi_minor_m()) / semi_major_m }
    }

    /// Returns an upper bound, in radians, for the angle between two points that are `distance_m` apart.
    pub fn angle_max(self, distance_m: f64) -> f64 {
        // The margins cover the error of the formula, and its rounding errors at short distances.
        distance_m / (self.semi_major_m * (1.0 - self.flattening).powi(2)) * 1.001 + 1e-7
    }

    /// Returns the length of the geodesic between two points, in metres.
    pub fn distance(self, from: Coord, to: Coord) -> f64 {
        checkpoint(FORMULA_STEPS);
        let from = from * RADIANS_PER_DEGREE;
        let to = to * RADIANS_PER_DEGREE;
        if (to.x - from.x).abs() <= f64::EPSILON {
            let n = self.flattening / (2.0 - self.flattening);
            let meridian = |lat: f64| self.semi_major_m / (1.0 + n) * (lat - 1.5 * n * (2.0 * lat).sin());
            return (meridian(to.y) - meridian(from.y)).abs();
        }
        let (sin1, cos1) = from.y.sin_cos();
        let (sin2, cos2) = to.y.sin_cos();
        let cos_d = (sin1 * sin2 + cos1 * cos2 * (to.x - from.x).cos()).clamp(-1.0, 1.0);
        let d = cos_d.acos();
        let ratio = |a: f64, b: f64| if b <= f64::EPSILON { 0.0 } else { a / b };
        let h = ratio(d + 3.0 * d.sin(), 1.0 - cos_d) * (sin1 - sin2).powi(2);
        let g = ratio(d - 3.0 * d.sin(), 1.0 + cos_d) * (sin1 + sin2).powi(2);
        self.semi_major_m * (d - self.flattening / 4.0 * (h + g))
    }

    /// Returns the azimuth at `from` of the geodesic to `to`, and the angle between the points, in radians.
    fn course(self, from: Coord, to: Coord) -> (f64, f64) {
        checkpoint(FORMULA_STEPS);
        let longitude = longitude_difference(from.x, to.x).to_radians();
        let (sin_lon, cos_lon) = longitude.sin_cos();
        let (sin1, cos1) = from.y.to_radians().sin_cos();
        let (sin2, cos2) = to.y.to_radians().sin_cos();
        // This form has no cancellation for near points.
        let sin_lat = (to.y - from.y).to_radians().sin();
        let versine = 2.0 * (longitude / 2.0).sin().powi(2);
        let east = sin_lon * cos2;
        let north = sin_lat + sin1 * cos2 * versine;
        let sin_d = east.hypot(north);
        let d = sin_d.atan2(sin1 * sin2 + cos1 * cos2 * cos_lon);
        let forward = east.atan2(north);
        if sin_d < f64::EPSILON {
            return (forward, d);
        }
        let backward = (sin_lon * cos1).atan2(sin2 * cos1 * versine - sin_lat);
        let term = |cos: f64, azimuth: f64| self.flattening / 2.0 * cos * cos * (2.0 * azimuth).sin();
        let azimuth = forward - (term(cos2, backward) * d / sin_d - term(cos1, forward));
        // The correction grows without bound near the antipode. It must not move the geodesic across the
        // meridian.
        (if forward >= 0.0 { azimuth.clamp(0.0, PI) } else { azimuth.clamp(-PI, 0.0) }, d)
    }

    /// Returns the azimuth at `from` of the geodesic to `to`, in radians east of north.
    pub fn azimuth(self, from: Coord, to: Coord) -> f64 {
        self.course(from, to).0
    }

    /// Returns the end of the geodesic with a given start, azimuth in radians, and length.
    pub fn destination(self, from: Coord, azimuth: f64, distance_m: f64) -> Coord {
        checkpoint(FORMULA_STEPS);
        let f = self.flattening;
        // The formula holds for northward geodesics; the others are mirrored at the equator.
        let (mirror, azimuth) =
            if azimuth.abs() > FRAC_PI_2 { (-1.0, PI.copysign(azimuth) - azimuth) } else { (1.0, azimuth) };
        let (sin_lat, cos_lat) = self.reduced_latitude(mirror * from.y).sin_cos();
        let (sin_azimuth, cos_azimuth) = azimuth.sin_cos();
        let m = cos_lat * sin_azimuth;
        let n = cos_lat * cos_azimuth;
        let c1 = f * m;
        let c2 = f * (1.0 - m * m) / 4.0;
        let scale = 1.0 - 2.0 * c2 - c1 * m;
        let p = c2 / scale;
        let d = distance_m / (self.semi_major_m * scale);
        let u = 2.0 * (n.atan2(sin_lat) - d);
        let arc = d - 2.0 * p * (u + d).cos() * (1.0 - 2.0 * p * u.cos()) * d.sin();
        let (sin_arc, cos_arc) = arc.sin_cos();
        let turn = (sin_arc * sin_azimuth).atan2(cos_lat * cos_arc - sin_lat * sin_arc * cos_azimuth);
        let end =
            (sin_lat * cos_arc + n * sin_arc).atan2((1.0 - f) * m.hypot(n * cos_arc - sin_lat * sin_arc));
        let x = (from.x * RADIANS_PER_DEGREE + (turn - c1 * arc)) / RADIANS_PER_DEGREE;
        Coord {
            x: longitude_difference(0.0, x % 360.0),
            y: (mirror * end / RADIANS_PER_DEGREE).clamp(-90.0, 90.0),
        }
    }

    fn reduced_latitude(self, degrees: f64) -> f64 {
        ((1.0 - self.flattening) * (degrees * RADIANS_PER_DEGREE).tan()).atan()
    }

    /// Returns the latitude at which an edge turns from north to south or back, if it does (Clairaut's
    /// relation).
    pub fn turning_latitude(self, edge: Line) -> Option<f64> {
        if edge.start.x == edge.end.x || is_pole(edge.start) || is_pole(edge.end) {
            return None;
        }
        let (sin, cos) = self.azimuth(edge.start, edge.end).sin_cos();
        if cos * self.azimuth(edge.end, edge.start).cos() <= f64::EPSILON.powi(2) {
            return None;
        }
        let (sin_lat, cos_lat) = self.reduced_latitude(edge.start.y).sin_cos();
        let latitude = sin_lat.hypot(cos_lat * cos).atan2((1.0 - self.flattening) * (cos_lat * sin).abs());
        Some(latitude.to_degrees().copysign(cos))
    }

    /// Returns the angle in radians by which a point is to the left of the geodesic through an edge.
    pub fn offset(self, edge: Line, point: Coord) -> f64 {
        // The approximation depends on the end that it starts from, so both directions start from the same
        // end.
        if (edge.start.x, edge.start.y) > (edge.end.x, edge.end.y) {
            return -self.offset(Line::new(edge.end, edge.start), point);
        }
        let (azimuth, angle) = self.course(edge.start, point);
        (self.azimuth(edge.start, edge.end) - azimuth).sin() * angle.sin()
    }

    /// Returns the point of an edge at about a given fraction of its length.
    pub fn point_on(self, edge: Line, fraction: f64) -> Coord {
        let start = Vector::from(edge.start);
        let end = Vector::from(edge.end);
        let normal = start.cross(end).unit();
        let angle = angle(edge.start, edge.end);
        let (sin, cos) = (angle * fraction).sin_cos();
        let mut point = start.scale(cos).add(normal.cross(start).scale(sin));
        // Move from the great circle to the geodesic. Each step reduces the offset by about the flattening.
        for _ in 0..6 {
            point = point.add(normal.scale(-self.offset(edge, point.into())));
        }
        let Coord { x, y } = point.into();
        Coord { x: if edge.start.x == edge.end.x && !is_pole(edge.start) { edge.start.x } else { x }, y }
    }

    /// Returns the point at which two edges cross. They must cross in their interiors.
    pub fn crossing(self, a: Line, b: Line) -> Coord {
        // The result must not depend on the order of the edges. Following a meridian keeps the longitude
        // exact.
        let key = |edge: Line| (edge.dx().abs(), edge.start.x, edge.start.y);
        let (a, b) = if key(b) < key(a) { (b, a) } else { (a, b) };
        let starts_left = self.offset(b, a.start) > 0.0;
        let mut fraction = 0.5;
        let mut step = 0.25;
        while step > f64::EPSILON / 4.0 {
            let is_left = self.offset(b, self.point_on(a, fraction)) > 0.0;
            fraction += if is_left == starts_left { step } else { -step };
            step /= 2.0;
        }
        let point = self.point_on(a, fraction);
        let on_equator = |edge: Line| edge.start.y == 0.0 && edge.end.y == 0.0;
        if on_equator(a) || on_equator(b) { Coord { y: 0.0, ..point } } else { point }
    }

    /// Returns the distance in metres from a point to an edge.
    pub fn distance_to_edge(self, point: Coord, edge: Line) -> f64 {
        let to_ends = self.distance(point, edge.start).min(self.distance(point, edge.end));
        let length = angle(edge.start, edge.end);
        // Move along the edge to the foot of the perpendicular, as if the surface were a sphere, until it
        // converges.
        let mut fraction = 0.0;
        let mut foot = edge.start;
        for _ in 0..6 {
            let (azimuth, angle) = self.course(foot, point);
            let (target, sign) = if fraction < 0.5 { (edge.end, 1.0) } else { (edge.start, -1.0) };
            let along = (angle.sin() * (azimuth - self.azimuth(foot, target)).cos()).atan2(angle.cos());
            let next = (fraction + sign * along / length).clamp(0.0, 1.0);
            if length == 0.0 || (next - fraction).abs() * length < 1e-14 {
                break;
            }
            fraction = next;
            foot = self.point_on(edge, next);
        }
        if fraction > 0.0 && fraction < 1.0 { to_ends.min(self.distance(point, foot)) } else { to_ends }
    }

    /// Returns the area inside a ring in square metres, by the series of first order in C. F. F. Karney,
    /// "Algorithms for geodesics" (2013), section 6.
    pub fn area(self, ring: &LineString) -> f64 {
        let a = self.semi_major_m;
        let f = self.flattening;
        let e2 = f * (2.0 - f);
        let n = f / (2.0 - f);
        let stretch = if f == 0.0 { 1.0 } else { (1.0 - e2) * e2.sqrt().atanh() / e2.sqrt() };
        let authalic_radius2 = a * a / 2.0 * (1.0 + stretch);
        let mut excess = 0.0;
        let mut correction = 0.0;
        for edge in ring.lines().filter(|edge| edge.dx() != 0.0) {
            let start = self.azimuth(edge.start, edge.end);
            let back = self.azimuth(edge.end, edge.start);
            let end = back - PI.copysign(back);
            // The difference of the azimuths is inaccurate for short edges, and undefined at a pole.
            let is_short = self.distance(edge.start, edge.end) < a * (1.0 - f / 3.0) / 638.0;
            excess += if is_short || pole_of(edge).is_some() { spherical_excess(edge) } else { end - start };

            let sin_node = start.sin() * self.reduced_latitude(edge.start.y).cos();
            let cos_node2 = 1.0 - sin_node * sin_node;
            let root = (1.0 + e2 / (1.0 - e2) * cos_node2).sqrt();
            let epsilon = (root - 1.0) / (root + 1.0);
            let integral = |point: Coord, azimuth: f64| {
                let (sin, cos) = self.reduced_latitude(point.y).sin_cos();
                let arc = sin.atan2(azimuth.cos() * cos);
                ((10.0 - 4.0 * n) / 15.0 - epsilon / 5.0) * arc.cos() + epsilon / 45.0 * (3.0 * arc).cos()
            };
            correction +=
                cos_node2.sqrt() * sin_node * (integral(edge.end, end) - integral(edge.start, start));
        }
        let to_equator = (authalic_radius2 * excess + e2 * a * a * correction).abs();
        if winding(ring) == 0.0 { to_equator } else { TAU * authalic_radius2 - to_equator }
    }
}

/// Returns the difference of two longitudes the short way round, positive to the east.
pub(super) fn longitude_difference(from: f64, to: f64) -> f64 {
    let difference = to - from;
    if difference.abs() > 180.0 { difference - 360f64.copysign(difference) } else { difference }
}

pub(super) fn is_pole(point: Coord) -> bool {
    point.y.abs() >= 90.0
}

/// Returns the latitude of the pole that an edge ends at or passes over.
pub(super) fn pole_of(edge: Line) -> Option<f64> {
    (is_pole(edge.start) || is_pole(edge.end) || edge.dx().abs() == 180.0)
        .then(|| 90f64.copysign(edge.start.y + edge.end.y))
}

/// Returns the angle in radians between two points on a sphere, by the haversine formula.
pub(super) fn angle(a: Coord, b: Coord) -> f64 {
    let a = a * (PI / 180.0);
    let b = b * (PI / 180.0);
    let haversine = |angle: f64| (angle / 2.0).sin().powi(2);
    2.0 * (haversine(b.y - a.y) + a.y.cos() * b.y.cos() * haversine(b.x - a.x)).min(1.0).sqrt().asin()
}

/// Returns the signed area between an edge and the equator on the unit sphere.
fn spherical_excess(edge: Line) -> f64 {
    let tan_half = |degrees: f64| (degrees.to_radians() / 2.0).tan();
    let start = tan_half(edge.start.y);
    let end = tan_half(edge.end.y);
    2.0 * ((start + end) * tan_half(longitude_difference(edge.start.x, edge.end.x))).atan2(1.0 + start * end)
}

/// Returns the number of times that a ring goes round the axis, positive to the east.
fn winding(ring: &LineString) -> f64 {
    (ring.lines().map(|edge| longitude_difference(edge.start.x, edge.end.x)).sum::<f64>() / 360.0).round()
}

/// Returns the latitude of the pole inside a ring. If a ring separates the poles, its smaller side is the
/// inside, whatever its direction. Otherwise both poles are outside.
pub(super) fn enclosed_pole(ring: &LineString) -> Option<f64> {
    let winding = winding(ring);
    (winding != 0.0).then(|| 90f64.copysign(winding * ring.lines().map(spherical_excess).sum::<f64>()))
}

/// Returns the area inside a ring on the unit sphere, positive if the ring is counterclockwise.
pub(super) fn signed_spherical_area(ring: &LineString) -> f64 {
    let excess: f64 = ring.lines().map(spherical_excess).sum();
    if winding(ring) == 0.0 { -excess } else { TAU.copysign(excess) - excess }
}

/// A direction from the centre of the unit sphere.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Vector([f64; 3]);

impl Vector {
    pub fn add(self, other: Self) -> Self {
        Self([0, 1, 2].map(|i| self.0[i] + other.0[i]))
    }

    fn scale(self, factor: f64) -> Self {
        Self(self.0.map(|value| value * factor))
    }

    pub fn dot(self, other: Self) -> f64 {
        (0..3).map(|i| self.0[i] * other.0[i]).sum()
    }

    pub fn cross(self, other: Self) -> Self {
        Self([(1, 2), (2, 0), (0, 1)].map(|(i, j)| self.0[i] * other.0[j] - self.0[j] * other.0[i]))
    }

    pub fn unit(self) -> Self {
        self.scale(1.0 / self.dot(self).sqrt().max(f64::MIN_POSITIVE))
    }
}

impl From<Coord> for Vector {
    fn from(point: Coord) -> Self {
        let (sin_x, cos_x) = point.x.to_radians().sin_cos();
        let (sin_y, cos_y) = point.y.to_radians().sin_cos();
        Self([cos_y * cos_x, cos_y * sin_x, sin_y])
    }
}

impl From<Vector> for Coord {
    fn from(Vector([x, y, z]): Vector) -> Self {
        Self { x: y.atan2(x).to_degrees(), y: z.atan2(x.hypot(y)).to_degrees() }
    }
}
