//! Minimum bounding rectangles (MBRs).

use geo::{Coord, CoordsIter, Line, Rect};

use super::box_tree::union;
use super::operand::Parts;
use super::spheroid::{Spheroid, enclosed_pole, is_pole, longitude_difference, pole_of};
use super::surface::Surface;
use crate::shape::rings;

/// The minimum bounding rectangle of a shape.
///
/// On the ellipsoid it is in degrees, and includes the bulge of geodesic edges and any pole inside a polygon.
/// It has the narrowest possible range of longitudes, which may cross the antimeridian.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Bounds {
    /// If the rectangle crosses the antimeridian, its eastern side is beyond 180.
    rect: Rect,
    is_geographic: bool,
}

impl Bounds {
    /// Returns the bounds of a shape, or `None` if it is empty.
    pub fn of(surface: Surface, parts: &Parts) -> Option<Self> {
        let points = parts.points.iter().map(|&point| Rect::new(point, point));
        let lines = parts.lines.iter().chain(parts.polygons.iter().flat_map(rings));
        let Surface::Ellipsoid(spheroid) = surface else {
            let vertices = lines.flat_map(|line| line.coords_iter()).map(|point| Rect::new(point, point));
            return Some(Self { rect: points.chain(vertices).reduce(union)?, is_geographic: false });
        };
        let poles = parts.polygons.iter().flat_map(rings).filter_map(enclosed_pole);
        let mut boxes: Vec<Rect> = points
            .chain(lines.flat_map(|line| line.lines()).map(|edge| geodesic_box(spheroid, edge)))
            .chain(poles.map(|pole| Rect::new((-180.0, pole), (180.0, pole))))
            .collect();
        let all = boxes.iter().copied().reduce(union)?;
        // Leave out the widest gap between the ranges of longitude.
        boxes.sort_unstable_by(|a, b| a.min().x.total_cmp(&b.min().x));
        let mut west = all.min().x;
        let mut east = all.max().x;
        let mut reached = (east - 360.0).max(west);
        for rect in boxes {
            if rect.min().x - reached > (360.0 - (east - west)).max(0.0) {
                west = rect.min().x;
                east = reached + 360.0;
            }
            reached = reached.max(rect.max().x);
        }
        let (west, east) = if east - west < 360.0 { (west, east) } else { (-180.0, 180.0) };
        Some(Self { rect: Rect::new((west, all.min().y), (east, all.max().y)), is_geographic: true })
    }

    /// Returns two bounds as rectangles on one plane. On the ellipsoid they are moved by a full turn if that
    /// increases their overlap.
    pub fn align(self, other: Self) -> (Rect, Rect) {
        let a = self.rect;
        let b = other.rect;
        if !self.is_geographic {
            return (a, b);
        }
        let widen = |rect: Rect| match rect.width() {
            ..360.0 => rect,
            _ => Rect::new((-720.0, rect.min().y), (720.0, rect.max().y)),
        };
        let turn = |rect: Rect| {
            let turn = Coord { x: 360.0, y: 0.0 };
            Rect::new(rect.min() + turn, rect.max() + turn)
        };
        let overlap = |(a, b): (Rect, Rect)| a.max().x.min(b.max().x) - a.min().x.max(b.min().x);
        let a = widen(a);
        let b = widen(b);
        let better = |best, next| if overlap(next) > overlap(best) { next } else { best };
        [(turn(a), b), (a, turn(b))].into_iter().fold((a, b), better)
    }
}

/// Returns the bounds of a geodesic edge, with the eastern side beyond 180 if it crosses the antimeridian.
fn geodesic_box(spheroid: Spheroid, edge: Line) -> Rect {
    let from = if is_pole(edge.start) { edge.end.x } else { edge.start.x };
    let to = if is_pole(edge.end) { from } else { edge.end.x };
    let (west, east) = if longitude_difference(from, to) < 0.0 { (to, from) } else { (from, to) };
    let east = if east < west { east + 360.0 } else { east };
    let extreme = pole_of(edge).or_else(|| spheroid.turning_latitude(edge)).unwrap_or(edge.start.y);
    union(Rect::new((west, edge.start.y), (east, edge.end.y)), Rect::new((west, extreme), (east, extreme)))
}
