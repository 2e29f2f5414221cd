//! Bounding boxes on the plane and on the ellipsoid.
//!
//! The boxes of indexed geometries determine stored keys, so they are computed with basic arithmetic only,
//! whose results are the same on every platform. They may be larger than the minimum bounding rectangle.

use std::f64::consts::PI;

/// The fraction of a half turn in longitude above which a geometry may enclose a pole or be joined the other
/// way around, and is bounded only by the whole ellipsoid.
const NARROW_WIDTH_MAX: f64 = 5.0 / 6.0;
/// Maximum flattening of an ellipsoid for which [`Globe::around_vertices`] is valid.
pub const FLATTENING_MAX: f64 = 0.02;

/// A closed, axis-aligned rectangle in stored coordinates.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bounds {
    pub min: [f64; 2],
    pub max: [f64; 2],
}

impl Bounds {
    pub const EVERYTHING: Bounds = Bounds { min: [f64::MIN; 2], max: [f64::MAX; 2] };

    pub fn point(point: [f64; 2]) -> Bounds {
        Bounds { min: point, max: point }
    }

    pub fn intersects(&self, other: &Bounds) -> bool {
        (0..2).all(|axis| self.min[axis] <= other.max[axis] && other.min[axis] <= self.max[axis])
    }

    pub fn width(&self) -> f64 {
        self.max[0] - self.min[0]
    }

    /// Moves the sides outwards by these distances along each axis.
    pub fn padded(self, [x, y]: [f64; 2]) -> Bounds {
        Bounds { min: [self.min[0] - x, self.min[1] - y], max: [self.max[0] + x, self.max[1] + y] }
    }

    /// Returns the largest absolute value along an axis.
    pub fn magnitude(&self, axis: usize) -> f64 {
        self.min[axis].abs().max(self.max[axis].abs())
    }
}

/// Longitudes and latitudes. Until a box is [split](Globe::split), it may extend beyond the antimeridian.
#[derive(Debug, Clone, Copy)]
pub struct Globe {
    /// The longitude of the antimeridian: 180 for degrees.
    pub half_turn: f64,
}

impl Globe {
    fn whole(self) -> Bounds {
        Bounds::point([0.0; 2]).padded([self.half_turn, self.half_turn / 2.0])
    }

    /// Returns whether the coordinates of a box are within their ranges.
    pub fn contains(self, bounds: Bounds) -> bool {
        bounds.magnitude(0) <= self.half_turn && bounds.magnitude(1) <= self.half_turn / 2.0
    }

    /// Returns a box that contains all geodesics between some vertices. `vertices` is their planar box.
    /// `longitudes` is called only if they may lie on both sides of the antimeridian.
    pub fn around_vertices(self, mut vertices: Bounds, longitudes: impl FnOnce() -> Vec<f64>) -> Bounds {
        let width_max = NARROW_WIDTH_MAX * self.half_turn;
        if !self.contains(vertices) {
            return self.whole();
        }
        if vertices.width() > width_max {
            let eastward =
                longitudes().into_iter().map(|x| if x < 0.0 { x + 2.0 * self.half_turn } else { x });
            (vertices.min[0], vertices.max[0]) =
                eastward.fold((f64::MAX, f64::MIN), |(min, max), x| (min.min(x), max.max(x)));
        }
        if !(0.0..=width_max).contains(&vertices.width()) {
            return self.whole();
        }
        // A great circle through two points at latitude φ and 2h apart rises to atan(tan φ / cos h), which is
        // at most φ + (1 / cos h - 1) / 2. A geodesic is a great circle on the auxiliary sphere, where h is
        // larger.
        let h = vertices.width() / 2.0 * PI / self.half_turn / (1.0 - FLATTENING_MAX);
        let bulge = (1.0 / (1.0 - h * h / 2.0) - 1.0) / 2.0;
        vertices.padded([0.0, bulge * self.half_turn / PI])
    }

    /// Returns a box that contains all points within an arc of `radians` from `bounds`.
    pub fn within(self, bounds: Bounds, radians: f64) -> Bounds {
        let arc = radians * self.half_turn / PI;
        let latitude = (bounds.magnitude(1) + arc) * PI / self.half_turn;
        bounds.padded([if latitude < PI / 2.0 { arc / latitude.cos() } else { self.half_turn }, arc])
    }

    /// Cuts a box at the antimeridian. A box that reaches a pole gets all longitudes, since they meet there.
    pub fn split(self, bounds: Bounds) -> Vec<Bounds> {
        let whole = self.whole();
        let turn = 2.0 * self.half_turn;
        let south = bounds.min[1].max(whole.min[1]);
        let north = bounds.max[1].min(whole.max[1]);
        let part = |west, east| Bounds { min: [west, south], max: [east, north] };
        let west = bounds.min[0];
        let east = bounds.max[0];
        let edge = self.half_turn;
        if bounds.width() >= turn || bounds.magnitude(1) >= whole.max[1] {
            vec![part(-edge, edge)]
        } else if east > edge {
            vec![part(west.min(edge), edge), part(-edge, east - turn)]
        } else if west < -edge {
            vec![part(west + turn, edge), part(-edge, east)]
        } else {
            vec![part(west, east)]
        }
    }
}

#[cfg(test)]
mod tests {
    use geo::{Destination, Geodesic, Point};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn boxes_contain_geodesics_and_their_surroundings() {
        let globe = Globe { half_turn: 180.0 };
        let mut random = StdRng::seed_from_u64(1);
        let covers = |bounds: Bounds, point: Point| {
            globe.split(bounds).iter().any(|part| part.intersects(&Bounds::point([point.x(), point.y()])))
        };
        for _ in 0..5_000 {
            let start = Point::new(random.random_range(-180.0..180.0), random.random_range(-90.0..90.0));
            let bearing = random.random_range(0.0..360.0);
            let metres = 10f64.powf(random.random_range(0.0..7.2));
            let [between, end] = [random.random_range(0.01..0.99), 1.0]
                .map(|fraction: f64| Geodesic.destination(start, bearing, metres * fraction));
            let vertices = Bounds {
                min: [start.x().min(end.x()), start.y().min(end.y())],
                max: [start.x().max(end.x()), start.y().max(end.y())],
            };
            let edge = globe.around_vertices(vertices, || vec![start.x(), end.x()]);
            assert!(covers(edge, between), "{between:?} between {start:?} and {end:?}");
            let circle = globe.within(Bounds::point([start.x(), start.y()]), metres / 6_335_000.0);
            assert!(covers(circle, end), "{end:?} within {metres} m of {start:?}");
        }
    }
}
