//! Geographic coordinate systems: longitude and latitude on an ellipsoid.

use std::f64::consts::{FRAC_PI_2, PI};

use geo::Coord;

use crate::error::{Error, Result};

/// An ellipsoid of revolution.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Ellipsoid {
    pub semi_major_m: f64,
    /// Zero for a sphere.
    pub inverse_flattening: f64,
}

impl Ellipsoid {
    pub const WGS84: Self = Self { semi_major_m: 6_378_137.0, inverse_flattening: 298.257_223_563 };

    pub fn flattening(self) -> f64 {
        if self.inverse_flattening == 0.0 { 0.0 } else { 1.0 / self.inverse_flattening }
    }

    pub fn semi_minor_m(self) -> f64 {
        self.semi_major_m * (1.0 - self.flattening())
    }
}

/// A geographic coordinate system.
#[derive(Clone, Debug, PartialEq)]
pub struct Geographic {
    pub ellipsoid: Ellipsoid,
    /// The size of the angular unit as the definition states it.
    pub(super) unit_radians: f64,
    /// The size of the angular unit, as computed by [`unit_degrees`].
    pub(super) unit_degrees: f64,
    /// The longitude of the prime meridian, in degrees east of Greenwich.
    pub(super) prime_meridian_degrees: f64,
    /// For longitude and latitude: 1 if the axis points east or north, and -1 otherwise.
    pub(super) direction: Coord,
    pub(super) latitude_first: bool,
    /// The Helmert transformation to WGS 84: three translations in metres, three rotations in arc seconds,
    /// and a scale difference in parts per million. All zero for WGS 84 itself.
    pub(super) to_wgs84: Option<[f64; 7]>,
    pub(super) is_wgs84: bool,
}

/// Converts the size of an angular unit from radians to degrees. Definitions round the size to about 15
/// digits, so the result is rounded too: a degree is exactly 1, and a grad 0.9.
pub(super) fn unit_degrees(unit_radians: f64) -> f64 {
    let exact = unit_radians.to_degrees();
    let rounded = (exact * 1e6).round() / 1e6;
    if (rounded / exact - 1.0).abs() < 1e-13 { rounded } else { exact }
}

impl Geographic {
    /// Converts stored coordinates to degrees east of the system's prime meridian and north of the equator.
    pub fn to_degrees(&self, coord: Coord) -> Coord {
        // With a rounded unit, the range check admits values that exceed the limits in their last digits.
        Coord {
            x: (coord.x * self.direction.x * self.unit_degrees).clamp(-180.0, 180.0),
            y: (coord.y * self.direction.y * self.unit_degrees).clamp(-90.0, 90.0),
        }
    }

    /// Converts degrees east of the system's prime meridian and north of the equator to stored coordinates.
    pub fn from_degrees(&self, coord: Coord) -> Coord {
        Coord { x: coord.x * self.direction.x, y: coord.y * self.direction.y } / self.unit_degrees
    }

    /// Checks that a longitude and a latitude are within their ranges. Like MySQL, this accepts a longitude
    /// of -180 degrees, although the error message excludes it.
    pub(super) fn check(&self, coord: Coord, in_geometry: bool) -> Result<()> {
        let exceeds = |value: f64, max_radians: f64| {
            value.abs() * self.unit_radians > max_radians
                && value.abs() * self.unit_degrees > max_radians.to_degrees()
        };
        if exceeds(coord.x, PI) {
            return Err(Error::LongitudeOutOfRange {
                value: coord.x,
                max: 180.0 / self.unit_degrees,
                in_geometry,
            });
        }
        if exceeds(coord.y, FRAC_PI_2) {
            return Err(Error::LatitudeOutOfRange {
                value: coord.y,
                max: 90.0 / self.unit_degrees,
                in_geometry,
            });
        }
        Ok(())
    }

    pub(super) fn can_be_replaced_by(&self, new: &Self) -> bool {
        Self { to_wgs84: self.to_wgs84.or(new.to_wgs84), ..*self } == *new
    }
}
