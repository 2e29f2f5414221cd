//! The direction of polygon rings.

use std::cmp::Ordering;

use geo::{GeodesicArea, LineString, Polygon};

use super::Srs;
use crate::shape::Shape;

impl Srs {
    /// Reverses rings as needed to make exterior rings counterclockwise and interior rings clockwise.
    pub fn orient_rings(&self, shape: &mut Shape) {
        match shape {
            Shape::Polygon(polygon) => self.orient_polygon(polygon),
            Shape::MultiPolygon(polygons) => {
                polygons.iter_mut().for_each(|polygon| self.orient_polygon(polygon))
            }
            Shape::Collection(members) => members.iter_mut().for_each(|member| self.orient_rings(member)),
            _ => {}
        }
    }

    fn orient_polygon(&self, polygon: &mut Polygon) {
        let reverse_if = |ring: &mut LineString, wrong| {
            if self.area_sign(ring) == Some(wrong) {
                ring.0.reverse();
            }
        };
        polygon.exterior_mut(|ring| reverse_if(ring, Ordering::Less));
        polygon.interiors_mut(|rings| rings.iter_mut().for_each(|ring| reverse_if(ring, Ordering::Greater)));
    }

    /// Returns the sign of the area that a ring encloses, which is positive if it is counterclockwise. On the
    /// ellipsoid, a ring encloses the smaller of its two sides.
    fn area_sign(&self, ring: &LineString) -> Option<Ordering> {
        let area = match self.geographic() {
            Some(system) => {
                let degrees = ring.coords().map(|&coord| system.to_degrees(coord)).collect();
                Polygon::new(degrees, Vec::new()).geodesic_area_signed()
            }
            None => ring.lines().map(|line| (line.start.x + line.end.x) * line.dy()).sum(),
        };
        area.partial_cmp(&0.0)
    }
}
