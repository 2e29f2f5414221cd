//! Boolean operations on polygons.
//!
//! The `geo` crate computes the topology on a grid of about 2^30 cells across the operands, which makes it
//! robust but rounds all coordinates. Exact coordinates are restored in three steps:
//!
//! 1. The rings get a vertex at each exactly computed point where they meet.
//! 2. The rings are projected to the unit square. On the ellipsoid the projection is gnomonic: it keeps great
//!    circles straight, so it preserves the topology that step 1 has established for the geodesics.
//! 3. Each vertex of the result is replaced by the vertex of step 1 that was projected there.

use std::collections::HashMap;

use geo::algorithm::bool_ops::FillRule;
use geo::{
    BooleanOps, BoundingRect, Coord, Intersects, Line, LineString, MultiPolygon, OpType, Polygon, Rect,
};

use super::box_tree::{BoxTree, union};
use super::limits::{catch_panic, check_new_points, checkpoint};
use super::operand::{Edge, Operand, Owner, Parts, contact_points, sort_along};
use super::spheroid::Vector;
use super::surface::{Contact, Surface, magnitude, point_key};
use crate::error::{Error, Result};

/// The distance in the unit square within which the grid may move a vertex.
const SNAP_DISTANCE: f64 = 1e-8;
/// The distance in the unit square below which two vertices count as one.
const MERGE_DISTANCE: f64 = 1e-11;
/// The cosine of the greatest angle between a vertex and the centre of the gnomonic projection, about 84
/// degrees.
const GNOMONIC_COSINE_MIN: f64 = 0.1;
/// The cost of the library's work per vertex, in checkpoint steps.
const VERTEX_STEPS: usize = 64;

/// The order of vertices. As in MySQL, a ring starts at its first junction, if it has one, and rings without
/// a junction come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// The start of the edge with this number.
    Vertex(usize),
    /// A point at which the edges with these numbers meet.
    Junction(usize, usize),
}

/// Applies a boolean operation to two sets of oriented polygons.
pub(super) fn combine(
    surface: Surface,
    operation: OpType,
    a: &[Polygon],
    b: &[Polygon],
) -> Result<Vec<Polygon>> {
    match operation {
        OpType::Intersection if a.is_empty() || b.is_empty() => Ok(Vec::new()),
        OpType::Difference if a.is_empty() || b.is_empty() => Ok(a.to_vec()),
        _ if a.is_empty() || b.is_empty() => Ok([a, b].concat()),
        OpType::Xor => {
            let difference = |a, b| combine(surface, OpType::Difference, a, b);
            combine(surface, OpType::Union, &difference(a, b)?, &difference(b, a)?)
        }
        _ => Graph::new(surface, [a, b].concat(), Some(a.len()))?.overlay(operation, FillRule::NonZero),
    }
}

/// Returns the union of sets of polygons. Uniting halves keeps the intermediate results small.
pub(super) fn unite_all(surface: Surface, sets: &[impl AsRef<[Polygon]>]) -> Result<Vec<Polygon>> {
    if sets.len() < 2 {
        return Ok(sets.first().map_or(Vec::new(), |set| set.as_ref().to_vec()));
    }
    let (a, b) = sets.split_at(sets.len().div_ceil(2));
    combine(surface, OpType::Union, &unite_all(surface, a)?, &unite_all(surface, b)?)
}

/// Returns the area around which closed curves on the plane wind in the given direction, on balance.
pub(super) fn fill(curves: Vec<LineString>, is_clockwise: bool) -> Result<Vec<Polygon>> {
    if curves.is_empty() {
        return Ok(Vec::new());
    }
    // An operand traverses its rings backwards.
    let polygons =
        curves.into_iter().map(|curve| Polygon::new(curve.0.into_iter().rev().collect(), Vec::new()));
    let rule = if is_clockwise { FillRule::Negative } else { FillRule::Positive };
    Graph::new(Surface::Plane, polygons.collect(), None)?.overlay(OpType::Union, rule)
}

/// Rings that meet only at vertices.
struct Graph {
    /// The rings of each of the two operands.
    rings: [Vec<LineString>; 2],
    /// The distinct vertices, as points.
    vertices: Operand,
    projection: Projection,
    ranks: HashMap<(u64, u64), Rank>,
}

impl Graph {
    /// Nodes the rings of polygons. If there are two operands, the second starts at polygon number `second`.
    fn new(surface: Surface, polygons: Vec<Polygon>, second: Option<usize>) -> Result<Self> {
        let input = Operand::new(surface, Parts::from_polygons(polygons));
        let side = |edge: Edge| {
            usize::from(
                matches!((edge.owner, second), (Owner::Ring { polygon, .. }, Some(second)) if polygon >= second),
            )
        };
        let mut ranks = HashMap::new();
        let mut cuts = vec![Vec::new(); input.edges.len()];
        let mut cut_count = 0;
        for (id, &edge) in input.edges.iter().enumerate() {
            for (other_id, contact) in input.contacts(edge.line).into_iter().filter(|&(other, _)| other > id)
            {
                let other = input.edges[other_id];
                let is_corner = edge.owner == other.owner && matches!(contact, Contact::Touch(_));
                let is_junction = if second.is_some() { side(edge) != side(other) } else { !is_corner };
                for point in contact_points(surface, edge.line, other.line, contact) {
                    for (id, line) in [(id, edge.line), (other_id, other.line)] {
                        if point != line.start && point != line.end {
                            cuts[id].push(point);
                            cut_count += 1;
                        }
                    }
                    if is_junction && point != edge.line.start && point != other.line.start {
                        ranks.entry(point_key(point)).or_insert(Rank::Junction(id, other_id));
                    }
                }
            }
            check_new_points(cut_count / 2)?;
        }
        let mut rings: [Vec<LineString>; 2] = Default::default();
        let mut vertices = Vec::new();
        for (id, (&edge, cuts)) in input.edges.iter().zip(cuts).enumerate() {
            let rings = &mut rings[side(edge)];
            let points = sort_along(surface, edge.line, cuts);
            match rings.last_mut() {
                Some(ring) if input.edges[id - 1].owner == edge.owner => ring.0.extend(&points[1..]),
                _ => rings.push(LineString(points.clone())),
            }
            for &point in &points[..points.len() - 1] {
                ranks.entry(point_key(point)).or_insert(Rank::Vertex(id));
                vertices.push(point);
            }
        }
        vertices.sort_unstable_by_key(|&point| point_key(point));
        vertices.dedup();
        // Vertices that differ only by rounding errors must snap to the same point.
        let projection = Projection::new(surface, &vertices)?;
        let images = projection.index(&vertices);
        let is_first = |&id: &usize| {
            near(&images, images.get(id).min(), MERGE_DISTANCE).iter().all(|&other| other >= id)
        };
        let vertices = (0..vertices.len()).filter(is_first).map(|id| vertices[id]).collect();
        Ok(Self { rings, vertices: Operand::new(surface, Parts::from_points(vertices)), projection, ranks })
    }

    fn overlay(&self, operation: OpType, rule: FillRule) -> Result<Vec<Polygon>> {
        let projection = &self.projection;
        let vertices = &self.vertices.parts.points;
        let [a, b] = self.rings.each_ref().map(|rings| {
            let project = |ring: &LineString| ring.coords().map(|&point| projection.apply(point)).collect();
            rings.iter().map(|ring| Polygon::new(project(ring), Vec::new())).collect::<MultiPolygon>()
        });
        // Losing a sliver is a rounding error, but losing all of an operand is a wrong result.
        let is_lost = |side: usize, image: &MultiPolygon| {
            let is_thin = |rect: Rect, limit| rect.width().min(rect.height()) <= limit;
            let is_sliver =
                |rect: Rect| is_thin(rect, 1e-12 * (magnitude(rect.min()) + magnitude(rect.max())));
            image.iter().filter_map(Polygon::bounding_rect).all(|rect| is_thin(rect, SNAP_DISTANCE))
                && !self.rings[side].iter().filter_map(LineString::bounding_rect).all(is_sliver)
        };
        if is_lost(0, &a) || is_lost(1, &b) {
            return Err(Error::Unsupported(
                "the overlay of polygons that are tiny relative to their extent".into(),
            ));
        }
        checkpoint(vertices.len() * VERTEX_STEPS);
        let result = catch_panic(|| a.boolean_op_with_fill_rule(&b, operation, rule))?;

        let images = projection.index(vertices);
        let snap = |&point: &Coord| {
            let distance = |id: &usize| magnitude(images.get(*id).min() - point);
            let candidates = near(&images, point, SNAP_DISTANCE).into_iter();
            let nearest = candidates.min_by(|a, b| distance(a).total_cmp(&distance(b)));
            nearest.map_or_else(|| projection.invert(point), |id| Ok(vertices[id]))
        };
        let restore = |ring: &LineString| {
            let ring: LineString = ring.coords().rev().map(snap).collect::<Result<_>>()?;
            // The grid can open a gap between edges that coincide, and snapping closes it again.
            let image = ring.coords().map(|&point| projection.apply(point)).collect();
            let is_gap =
                Surface::Plane.signed_area(&image).abs() < MERGE_DISTANCE * Surface::Plane.length(&image);
            Ok(if is_gap { None } else { self.arrange(ring) })
        };
        let mut polygons = Vec::new();
        for polygon in &result {
            let Some((rank, exterior)) = restore(polygon.exterior())? else { continue };
            let holes: Result<Vec<_>> =
                polygon.interiors().iter().map(restore).filter_map(Result::transpose).collect();
            polygons.push((rank, Polygon::new(exterior, sorted(holes?))));
        }
        Ok(sorted(polygons))
    }

    /// Converts a ring of the result, given with the area on its right, to the form that MySQL returns.
    /// Returns `None` if the ring has collapsed.
    fn arrange(&self, ring: LineString) -> Option<(Rank, LineString)> {
        let surface = self.vertices.surface;
        // The library drops the vertices at which a ring goes straight on.
        let mut points = Vec::new();
        for line in ring.lines().filter(|line| line.start != line.end) {
            let passed =
                self.vertices.contacts(line).into_iter().map(|(id, _)| self.vertices.parts.points[id]);
            points.extend(sort_along(surface, line, passed.collect()));
            points.pop();
        }
        let rank =
            |point: Coord| self.ranks.get(&point_key(point)).copied().unwrap_or(Rank::Vertex(usize::MAX));
        let is_junction = |point: Coord| matches!(rank(point), Rank::Junction(..));
        let start =
            (0..points.len()).min_by_key(|&index| (!is_junction(points[index]), rank(points[index])))?;
        points.rotate_left(start);
        let first = points[0];
        // MySQL drops such vertices only before a junction and at the start.
        let is_straight = |a, b, c| surface.side(Line::new(a, c), b).is_eq();
        let mut kept: Vec<Coord> = Vec::new();
        for point in points.into_iter().chain([first]) {
            while is_junction(point) && matches!(kept[..], [.., a, b] if is_straight(a, b, point)) {
                kept.pop();
            }
            kept.push(point);
        }
        kept.pop();
        let last = *kept.last()?;
        let is_dropped = |pair: &&[Coord]| is_junction(first) && is_straight(last, pair[0], pair[1]);
        kept.drain(..kept.windows(2).take_while(is_dropped).count());
        kept.push(*kept.get(2).and(kept.first())?);
        kept.reverse();
        Some((rank(first), LineString(kept)))
    }
}

/// Returns the indexed points that are within `distance` of a point on both axes.
fn near(index: &BoxTree, point: Coord, distance: f64) -> Vec<usize> {
    let margin = Coord { x: distance, y: distance };
    let window = Rect::new(point - margin, point + margin);
    let mut ids = Vec::new();
    index.search(|rect| rect.intersects(&window), |id| ids.push(id));
    ids
}

fn sorted<T>(mut ranked: Vec<(Rank, T)>) -> Vec<T> {
    ranked.sort_by_key(|&(rank, _)| rank);
    ranked.into_iter().map(|(_, item)| item).collect()
}

/// A projection of a set of points into the unit square.
struct Projection {
    /// The centre, east and north directions of the gnomonic projection.
    axes: Option<[Vector; 3]>,
    origin: Coord,
    size: f64,
}

impl Projection {
    fn new(surface: Surface, points: &[Coord]) -> Result<Self> {
        let mut projection = Self { axes: None, origin: Coord::zero(), size: 1.0 };
        if let Surface::Ellipsoid(_) = surface {
            let directions = || points.iter().map(|&point| Vector::from(point));
            let center = directions().fold(Vector::default(), Vector::add).unit();
            if directions().any(|direction| direction.dot(center) < GNOMONIC_COSINE_MIN) {
                return Err(Error::Unsupported(
                    "the overlay of geographic polygons that span a hemisphere".into(),
                ));
            }
            let east = Vector::from(Coord { x: Coord::from(center).x + 90.0, y: 0.0 });
            projection.axes = Some([center, east, center.cross(east)]);
        }
        let images = points.iter().map(|&point| projection.apply(point));
        let bounds = images.map(|image| Rect::new(image, image)).reduce(union).ok_or(Error::InvalidData)?;
        let size = bounds.width().max(bounds.height()).max(f64::MIN_POSITIVE);
        if !(size * size).is_finite() {
            return Err(Error::InvalidData);
        }
        // A power of two keeps points with round coordinates on the grid.
        Ok(Self { origin: bounds.min(), size: size.log2().ceil().exp2(), ..projection })
    }

    fn apply(&self, point: Coord) -> Coord {
        let flat = self.axes.map_or(point, |[center, east, north]| {
            let direction = Vector::from(point);
            Coord { x: direction.dot(east), y: direction.dot(north) } / direction.dot(center)
        });
        (flat - self.origin) / self.size
    }

    fn index(&self, points: &[Coord]) -> BoxTree {
        BoxTree::new(
            points.iter().map(|&point| self.apply(point)).map(|image| Rect::new(image, image)).collect(),
        )
    }

    /// Returns the point for a vertex that only the projected rings have. On the plane, rounding to the grid
    /// has made two edges cross. On the ellipsoid the topology may be wrong, so the operation is refused.
    fn invert(&self, image: Coord) -> Result<Coord> {
        match self.axes {
            None => Ok(image * self.size + self.origin),
            Some(_) => Err(Error::Unsupported(
                "the overlay of geographic polygons whose edges almost coincide".into(),
            )),
        }
    }
}
