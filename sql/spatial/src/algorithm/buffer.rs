//! `ST_Buffer` and `ST_Buffer_Strategy`.
//!
//! Each member gets a closed offset curve, and the buffer is the area around which the curves wind (Chen and
//! McMains, "Polygon Offsetting by Computing Winding Numbers", 2005). The buffer of the `geo` crate is not
//! used, because the strategies prescribe the number and the positions of the vertices.

use std::cmp::Ordering;
use std::f64::consts::{FRAC_PI_2, PI, TAU};

use geo::{Coord, Line, LineString, OpType, Polygon};

use super::derive::simplify_line;
use super::limits::{check_new_points, checkpoint};
use super::operand::Parts;
use super::overlay::{dissolve, flatten};
use super::polygon_overlay::{combine, fill, unite_all};
use super::surface::{Surface, dot, not_implemented, to_stored, to_surface};
use crate::error::{Error, Result};
use crate::shape::{Shape, rings};
use crate::srs::Srs;

/// The names of the strategies, in the order of their codes, which start at 1.
const STRATEGY_NAMES: [&str; 6] =
    ["end_round", "end_flat", "join_round", "join_miter", "point_circle", "point_square"];
const DEFAULT_POINTS_PER_CIRCLE: usize = 32;
/// The number of edges or points above which their curves are filled in bands that are then united. The curve
/// of a long rough line crosses itself a quadratic number of times, but only the outlines of the bands are
/// kept.
const SINGLE_FILL_COUNT_MAX: usize = 256;
const BAND_EDGES: usize = 16;
/// The distance below which a shape is its own buffer.
const DISTANCE_MIN: f64 = 1e-11;

/// Encodes a strategy as a 4-byte code and an 8-byte parameter: the points per circle, or the miter limit.
///
/// # Errors
///
/// Returns [`Error::WrongArguments`] for an unknown name, and a parameter that is missing, superfluous or not
/// positive.
pub fn buffer_strategy(name: &[u8], parameter: Option<f64>) -> Result<[u8; 12]> {
    let is_named = |known: &&str| known.as_bytes().eq_ignore_ascii_case(name.trim_ascii_end());
    let index = STRATEGY_NAMES.iter().position(is_named).ok_or(Error::WrongArguments)?;
    let parameter = match (STRATEGY_NAMES[index], parameter) {
        ("end_flat" | "point_square", None) => 0.0,
        ("end_round" | "join_round" | "join_miter" | "point_circle", Some(value)) if value > 0.0 => value,
        _ => return Err(Error::WrongArguments),
    };
    let mut bytes = [0; 12];
    bytes[..4].copy_from_slice(&(index as u32 + 1).to_le_bytes());
    bytes[4..].copy_from_slice(&parameter.to_le_bytes());
    Ok(bytes)
}

/// The outline at the end of a line, at a corner, or around a point.
#[derive(Clone, Copy, Debug)]
enum Outline {
    Round {
        points_per_circle: usize,
    },
    /// A flat end, a miter or a square. The limit is the greatest length of a miter, in buffer distances.
    Angular {
        limit: f64,
    },
}

/// Decodes the strategies for ends, joins and points.
fn decode_strategies(encoded: &[&[u8]]) -> Result<[Option<Outline>; 3]> {
    let mut outlines = [None; 3];
    for bytes in encoded {
        let &&[code @ 1..=6, 0, 0, 0, ref parameter @ ..] = bytes else { return Err(Error::WrongArguments) };
        let parameter = f64::from_le_bytes(parameter.try_into().map_err(|_| Error::WrongArguments)?);
        let outline = match code % 2 {
            1 => Outline::Round { points_per_circle: parameter as usize },
            _ => Outline::Angular { limit: parameter.max(1.0) },
        };
        if let Outline::Round { points_per_circle } = outline {
            check_new_points(points_per_circle)?;
        }
        if outlines[usize::from(code - 1) / 2].replace(outline).is_some() {
            return Err(Error::WrongArguments);
        }
    }
    Ok(outlines)
}

/// Returns the points within `distance` of a shape. A negative distance shrinks polygons. On the ellipsoid
/// the shape must be a point, and the distance is in metres.
///
/// # Errors
///
/// Returns [`Error::WrongArguments`] if a strategy is malformed, repeated or does not apply to the shape, or
/// if the distance is negative for points or lines. Returns [`Error::Unknown`] if coordinates overflow, and
/// [`Error::Unsupported`] if the result needs too many points or covers a hemisphere.
pub fn buffer(shape: &Shape, srs: &Srs, distance: f64, strategies: &[&[u8]]) -> Result<Shape> {
    let outlines = decode_strategies(strategies)?;
    if distance.abs() < DISTANCE_MIN {
        return Ok(shape.clone());
    }
    if let Surface::Ellipsoid(spheroid) = Surface::of(srs) {
        let Shape::Point(center) = shape else { return Err(not_implemented(srs, &[shape])) };
        if !strategies.is_empty() || distance < 0.0 {
            return Err(Error::WrongArguments);
        }
        // The inside of a ring is its smaller side.
        if spheroid.angle_max(distance) >= FRAC_PI_2 {
            return Err(Error::Unsupported("a geographic buffer that covers a hemisphere".into()));
        }
        let azimuths =
            (0..DEFAULT_POINTS_PER_CIRCLE).map(|i| i as f64 * TAU / DEFAULT_POINTS_PER_CIRCLE as f64 - PI);
        let circle =
            azimuths.map(|azimuth| spheroid.destination(to_surface(srs, center.0), azimuth, distance));
        return Ok(to_stored(srs, Shape::Polygon(enclose(circle.collect()))));
    }
    let mut parts = Parts::of(shape, srs);
    let applicable = match (shape, shape.dimension()) {
        (Shape::Collection(_), _) => {
            parts = dissolve(Surface::Plane, parts)?;
            [true; 3]
        }
        (_, dimension) => [dimension == Some(1), dimension != Some(0), dimension == Some(0)],
    };
    if outlines.iter().zip(applicable).any(|(outline, applies)| outline.is_some() && !applies)
        || (distance < 0.0 && !(parts.points.is_empty() && parts.lines.is_empty()))
    {
        return Err(Error::WrongArguments);
    }
    let default = Outline::Round { points_per_circle: DEFAULT_POINTS_PER_CIRCLE };
    let [end, join, point] = outlines.map(|outline| outline.unwrap_or(default));
    let whole = Vec::new();
    let bands = Vec::new();
    let mut curves = Curves { radius: distance.abs(), end, join, point, whole, bands, new_points: 0 };
    for &point in &parts.points {
        curves.add_point(point)?;
    }
    if parts.points.len() > SINGLE_FILL_COUNT_MAX {
        curves.bands.append(&mut curves.whole);
    }
    for line in &parts.lines {
        curves.add_line(&line.0, false)?;
    }
    for ring in parts.polygons.iter().flat_map(rings) {
        let backwards: Vec<Coord> = ring.coords().rev().copied().collect();
        curves.add_line(if distance > 0.0 { &backwards } else { &ring.0 }, true)?;
    }
    let Curves { mut whole, bands, .. } = curves;
    if whole.iter().chain(&bands).flatten().any(|&point| !dot(point, point).is_finite()) {
        return Err(Error::Unknown);
    }
    // The curve around a point or a single edge is convex.
    let is_convex = parts.polygons.is_empty() && parts.lines.iter().all(|line| line.0.len() == 2);
    let polygons = if is_convex && whole.len() == 1 {
        vec![enclose(whole.remove(0))]
    } else {
        fill(whole, distance > 0.0)?
    };
    let bands = bands.into_iter().map(|band| fill(vec![band], true)).collect::<Result<Vec<_>>>()?;
    let operation = if distance > 0.0 { OpType::Union } else { OpType::Difference };
    let polygons = combine(Surface::Plane, operation, &polygons, &unite_all(Surface::Plane, &bands)?)?;
    if polygons.is_empty() && distance > 0.0 && !shape.is_empty() {
        return Err(Error::Unknown);
    }
    Ok(flatten(Parts::from_polygons(polygons)))
}

/// Returns the polygon inside a simple clockwise curve.
fn enclose(mut curve: LineString) -> Polygon {
    curve.close();
    curve.0.reverse();
    Polygon::new(curve, Vec::new())
}

/// A builder of offset curves, which run on the left of their lines.
struct Curves {
    radius: f64,
    end: Outline,
    join: Outline,
    point: Outline,
    /// The curves to be filled together.
    whole: Vec<LineString>,
    /// Clockwise curves to be filled separately.
    bands: Vec<LineString>,
    new_points: usize,
}

impl Curves {
    /// Returns `count` points of a circle, clockwise from `angle`, in steps of `step` radians.
    fn arc(&mut self, center: Coord, mut angle: f64, step: f64, count: usize) -> Result<Vec<Coord>> {
        self.new_points += count;
        check_new_points(self.new_points)?;
        checkpoint(count);
        let next = |_| {
            let point = center + Coord { x: angle.cos(), y: angle.sin() } * self.radius;
            angle -= step;
            point
        };
        Ok((0..count).map(next).collect())
    }

    fn add_point(&mut self, center: Coord) -> Result<()> {
        let mut curve = LineString(match self.point {
            Outline::Round { points_per_circle } => {
                let count = points_per_circle.max(3);
                self.arc(center, 0.0, TAU / count as f64, count)?
            }
            Outline::Angular { .. } => [(-1.0, -1.0), (-1.0, 1.0), (1.0, 1.0), (1.0, -1.0)]
                .map(|corner| center + Coord::from(corner) * self.radius)
                .to_vec(),
        });
        curve.close();
        self.whole.push(curve);
        Ok(())
    }

    /// Adds the curve along a ring, or the curve along a line and back.
    fn add_line(&mut self, points: &[Coord], is_ring: bool) -> Result<()> {
        // As in MySQL, details below a thousandth of the distance are ignored.
        let mut simplified = simplify_line(points, self.radius / 1000.0);
        simplified.dedup();
        if simplified.len() < 2 {
            return self.add_point(points[0]);
        }
        let mut edges: Vec<Line> = simplified.windows(2).map(|ends| Line::new(ends[0], ends[1])).collect();
        let turning_point = edges.len();
        if !is_ring {
            edges.extend(simplified.windows(2).rev().map(|ends| Line::new(ends[1], ends[0])));
        }
        edges.push(edges[0]);
        if edges.len() <= SINGLE_FILL_COUNT_MAX {
            let mut curve = self.trace(&edges[..=turning_point])?;
            if !is_ring {
                curve.extend(self.trace(&edges[turning_point..])?);
            }
            self.whole.push(LineString(curve));
            return Ok(());
        }
        // Bands overlap each other by an edge, and reach slightly across the line, so that no seams remain.
        for start in (0..edges.len() - 1).step_by(BAND_EDGES) {
            let band = &edges[start..edges.len().min(start + BAND_EDGES + 1)];
            let mut curve = self.trace(band)?;
            curve.push(self.offset(band[band.len() - 1]).end);
            for edge in band.iter().rev() {
                let shift = (edge.start - self.offset(*edge).start) / 1000.0;
                curve.extend([edge.end, edge.end + shift, edge.start + shift]);
            }
            curve.push(band[0].start);
            self.bands.push(LineString(curve));
        }
        self.whole.extend(is_ring.then_some(LineString(simplified)));
        Ok(())
    }

    /// Returns the curve along consecutive edges, up to the start of the last one.
    fn trace(&mut self, edges: &[Line]) -> Result<Vec<Coord>> {
        let mut curve = vec![self.offset(edges[0]).start];
        for pair in edges.windows(2) {
            curve.push(self.offset(pair[0]).end);
            self.add_corner(&mut curve, pair[0], pair[1])?;
        }
        Ok(curve)
    }

    fn offset(&self, edge: Line) -> Line {
        let shift =
            Coord { x: -edge.dy(), y: edge.dx() } / dot(edge.delta(), edge.delta()).sqrt() * self.radius;
        Line::new(edge.start + shift, edge.end + shift)
    }

    /// Continues a curve from the end of the offset of `edge` to the start of the offset of `next`.
    fn add_corner(&mut self, curve: &mut Vec<Coord>, edge: Line, next: Line) -> Result<()> {
        let vertex = edge.end;
        let from = self.offset(edge).end;
        let to = self.offset(next).start;
        let direction = |point: Coord| (point.y - vertex.y).atan2(point.x - vertex.x);
        match (Surface::Plane.side(edge, next.end), self.join) {
            (Ordering::Greater, _) => curve.push(vertex),
            (Ordering::Equal, _) if dot(edge.delta(), next.delta()) > 0.0 => {}
            (Ordering::Equal, _) => {
                if let Outline::Round { points_per_circle } = self.end {
                    let count = points_per_circle.max(4);
                    let arc = self.arc(
                        vertex,
                        direction(edge.start) - FRAC_PI_2,
                        TAU / count as f64,
                        count / 2 + 1,
                    )?;
                    // The arc starts at `from`, and with an even count it ends at `to`, up to rounding.
                    curve.pop();
                    curve.extend(&arc[..count.div_ceil(2)]);
                }
            }
            (Ordering::Less, Outline::Round { points_per_circle }) => {
                let start = direction(from);
                let end = direction(to);
                let sweep = start - if end > start { end - TAU } else { end };
                // A turn to the right is less than half a circle, unless rounding has exchanged the
                // directions.
                let steps = if sweep > 1.5 * PI {
                    1.0
                } else {
                    (points_per_circle.max(4) as f64 * sweep / TAU).ceil()
                };
                let step = sweep / steps.max(1.0);
                curve.extend(self.arc(vertex, start - step, step, (steps as usize).saturating_sub(1))?);
            }
            (Ordering::Less, Outline::Angular { limit }) => {
                let bisector = (from - vertex) + (to - vertex);
                let miter = bisector * (2.0 * self.radius * self.radius / dot(bisector, bisector));
                curve.push(vertex + miter * (limit * self.radius / dot(miter, miter).sqrt()).min(1.0));
            }
        }
        curve.push(to);
        Ok(())
    }
}
