//! Shapes as indexed sets of edges, with the two queries from which predicates, validity and the overlays of
//! points and lines are built: locating a point, and splitting an edge into pieces that each have one
//! location.

use std::collections::HashSet;

use geo::{Coord, Intersects, Line, LineString, Polygon, Rect};

use super::box_tree::{BoxTree, union};
use super::limits::checkpoint;
use super::spheroid::enclosed_pole;
use super::surface::{Contact, Surface, point_key, to_surface};
use crate::shape::{Shape, rings};
use crate::srs::Srs;

/// The members of a shape by dimension, in canonical [`Surface`] coordinates. Exterior rings are
/// counterclockwise and interior rings clockwise.
#[derive(Clone, Debug, Default)]
pub(super) struct Parts {
    pub points: Vec<Coord>,
    pub lines: Vec<LineString>,
    pub polygons: Vec<Polygon>,
}

impl Parts {
    pub fn of(shape: &Shape, srs: &Srs) -> Self {
        let mut parts = Self::default();
        parts.add(shape, srs);
        parts
    }

    fn add(&mut self, shape: &Shape, srs: &Srs) {
        let surface = Surface::of(srs);
        let point = |coord: Coord| surface.canonical(to_surface(srs, coord));
        let line = |line: &LineString| {
            checkpoint(line.0.len());
            line.coords().copied().map(point).collect::<LineString>()
        };
        let ring = |ring: &LineString, sign: f64| {
            let mut ring = line(ring);
            if surface.signed_area(&ring) * sign < 0.0 {
                ring.0.reverse();
            }
            ring
        };
        let polygon = |polygon: &Polygon| {
            Polygon::new(
                ring(polygon.exterior(), 1.0),
                polygon.interiors().iter().map(|r| ring(r, -1.0)).collect(),
            )
        };
        match shape {
            Shape::Point(member) => self.points.push(point(member.0)),
            Shape::LineString(member) => self.lines.push(line(member)),
            Shape::Polygon(member) => self.polygons.push(polygon(member)),
            Shape::MultiPoint(members) => self.points.extend(members.iter().map(|member| point(member.0))),
            Shape::MultiLineString(members) => self.lines.extend(members.iter().map(line)),
            Shape::MultiPolygon(members) => self.polygons.extend(members.iter().map(polygon)),
            Shape::Collection(members) => members.iter().for_each(|member| self.add(member, srs)),
        }
    }

    pub fn from_points(points: Vec<Coord>) -> Self {
        Self { points, ..Self::default() }
    }

    pub fn from_lines(lines: Vec<LineString>) -> Self {
        Self { lines, ..Self::default() }
    }

    pub fn from_polygons(polygons: Vec<Polygon>) -> Self {
        Self { polygons, ..Self::default() }
    }

    pub fn append(&mut self, other: Self) {
        self.points.extend(other.points);
        self.lines.extend(other.lines);
        self.polygons.extend(other.polygons);
    }

    /// Returns the distinct dimensions of the members, the highest first.
    pub fn dimensions(&self) -> impl Iterator<Item = usize> {
        let counts = [self.points.len(), self.lines.len(), self.polygons.len()];
        (0..3).rev().filter(move |&dimension| counts[dimension] > 0)
    }

    pub fn dimension(&self) -> Option<usize> {
        self.dimensions().next()
    }
}

/// The member of [`Parts`] that an edge belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Owner {
    Point,
    Line(usize),
    /// Ring 0 is the exterior.
    Ring {
        polygon: usize,
        ring: usize,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Edge {
    pub line: Line,
    pub owner: Owner,
}

/// The location of a point in a shape. If several members contain the point, the greatest location applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Location {
    Exterior,
    Point,
    LineEnd,
    Line,
    Ring,
    Area,
}

impl Location {
    pub fn is_interior(self) -> bool {
        matches!(self, Self::Point | Self::Line | Self::Area)
    }
}

/// A part of an edge that has the same location in a shape throughout, except at its ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Piece {
    pub line: Line,
    /// `Exterior`, `Line`, `Ring` or `Area`.
    pub location: Location,
    /// Whether the shape's area is on the right of the piece, as it is for the edges of rings.
    pub area_on_right: bool,
}

/// A shape with an index of its edges.
#[derive(Debug)]
pub(super) struct Operand {
    pub surface: Surface,
    pub parts: Parts,
    /// The edges of each member in order, without repeated points. A member that has only one distinct point
    /// has one edge of length zero. Rings are traversed backwards, with the area on the right, as MySQL does;
    /// the direction decides the last digits and the order of computed vertices.
    pub edges: Vec<Edge>,
    pub boxes: BoxTree,
    /// A rectangle that contains the shape.
    extent: Option<Rect>,
    /// The points at which an odd number of lines end, which are the boundary of the lines.
    line_ends: HashSet<(u64, u64)>,
    rings_around_north_pole: Vec<Owner>,
}

impl Operand {
    pub fn new(surface: Surface, parts: Parts) -> Self {
        let mut edges = Vec::new();
        let mut line_ends = HashSet::new();
        let mut rings_around_north_pole = Vec::new();
        for &point in &parts.points {
            push_edges(&mut edges, Owner::Point, [point].iter());
        }
        for (index, line) in parts.lines.iter().enumerate() {
            push_edges(&mut edges, Owner::Line(index), line.coords());
            for end in [line.0[0], line.0[line.0.len() - 1]].map(point_key) {
                if !line_ends.remove(&end) {
                    line_ends.insert(end);
                }
            }
        }
        for (polygon, member) in parts.polygons.iter().enumerate() {
            for (ring, line) in rings(member).enumerate() {
                push_edges(&mut edges, Owner::Ring { polygon, ring }, line.coords().rev());
                if matches!(surface, Surface::Ellipsoid(_)) && enclosed_pole(line) == Some(90.0) {
                    rings_around_north_pole.push(Owner::Ring { polygon, ring });
                }
            }
        }
        let boxes: Vec<Rect> = edges.iter().map(|edge| surface.edge_box(edge.line)).collect();
        let extent = boxes.iter().copied().reduce(union).map(|extent| match surface {
            // A ring that spans all longitudes may enclose a pole.
            Surface::Ellipsoid(_) if extent.width() >= 360.0 => Rect::new((-180.0, -90.0), (180.0, 90.0)),
            _ => extent,
        });
        Self { surface, parts, edges, boxes: BoxTree::new(boxes), extent, line_ends, rings_around_north_pole }
    }

    /// Returns the edges whose bounding boxes intersect the extent of `other`, in their original order.
    pub fn edges_near(&self, other: &Self) -> Vec<Edge> {
        let mut ids = Vec::new();
        self.boxes
            .search(|rect| other.extent.is_some_and(|extent| extent.intersects(rect)), |id| ids.push(id));
        ids.sort_unstable();
        ids.into_iter().map(|id| self.edges[id]).collect()
    }

    pub fn of(shape: &Shape, srs: &Srs) -> Self {
        Self::new(Surface::of(srs), Parts::of(shape, srs))
    }

    pub fn is_line_end(&self, point: Coord) -> bool {
        self.line_ends.contains(&point_key(point))
    }

    pub fn locate(&self, point: Coord) -> Location {
        let mut location = Location::Exterior;
        let mut touched = HashSet::new();
        self.boxes.search(
            |rect| rect.intersects(&point),
            |id| {
                let Edge { line, owner } = self.edges[id];
                if self.surface.is_on_edge(line, point) {
                    location = location.max(match owner {
                        Owner::Point => Location::Point,
                        Owner::Line(_) if self.is_line_end(point) => Location::LineEnd,
                        Owner::Line(_) => Location::Line,
                        Owner::Ring { polygon, .. } => {
                            touched.insert(polygon);
                            Location::Ring
                        }
                    });
                }
            },
        );
        let untouched = |owner| matches!(owner, Owner::Ring { polygon, .. } if !touched.contains(&polygon));
        if self.encloses(point, &untouched) { Location::Area } else { location }
    }

    /// Returns whether an odd number of the selected rings of some polygon surround a point.
    fn encloses(&self, point: Coord, select: &impl Fn(Owner) -> bool) -> bool {
        if self.parts.polygons.is_empty() {
            return false;
        }
        let mut crossed = Vec::new();
        let mut cross = |owner| {
            if let Owner::Ring { polygon, .. } = owner {
                crossed.push(polygon);
            }
        };
        self.rings_around_north_pole.iter().copied().filter(|&owner| select(owner)).for_each(&mut cross);
        self.boxes.search(
            |rect| rect.min().x <= point.x && point.x <= rect.max().x && point.y <= rect.max().y,
            |id| {
                let Edge { line, owner } = self.edges[id];
                if select(owner) && self.surface.is_below(point, line) {
                    cross(owner);
                }
            },
        );
        crossed.sort_unstable();
        crossed.chunk_by(|a, b| a == b).any(|run| run.len() % 2 == 1)
    }

    /// Returns the edges that have points in common with `line`, in their order.
    pub fn contacts(&self, line: Line) -> Vec<(usize, Contact)> {
        let bounds = self.surface.edge_box(line);
        let mut contacts = Vec::new();
        self.boxes.search(
            |rect| rect.intersects(&bounds),
            |id| {
                contacts.extend(self.surface.contact(line, self.edges[id].line).map(|contact| (id, contact)))
            },
        );
        contacts.sort_unstable_by_key(|&(id, _)| id);
        contacts
    }

    /// Splits an edge at its [`contacts`](Self::contacts), and locates the pieces in the selected members.
    pub fn split(
        &self,
        line: Line,
        contacts: &[(usize, Contact)],
        select: impl Fn(Owner) -> bool,
    ) -> Vec<Piece> {
        let surface = self.surface;
        let contacts =
            || contacts.iter().map(|&(id, contact)| (self.edges[id], contact)).filter(|c| select(c.0.owner));
        let cuts = contacts().flat_map(|(edge, contact)| contact_points(surface, line, edge.line, contact));
        let cuts = sort_along(surface, line, cuts.collect());
        let new_piece = |ends: &[Coord]| Piece {
            line: Line::new(ends[0], ends[1]),
            location: Location::Exterior,
            area_on_right: false,
        };
        let mut pieces: Vec<Piece> = cuts.windows(2).map(new_piece).collect();
        for (edge, contact) in contacts() {
            let Contact::Overlap(a, b) = contact else { continue };
            let position = |point| surface.position(line, point);
            let index = |point| pieces.partition_point(|piece| position(piece.line.start) < position(point));
            let from = index(a);
            let to = index(b);
            let is_ring = matches!(edge.owner, Owner::Ring { .. });
            let is_parallel =
                (from < to) == (surface.position(edge.line, a) < surface.position(edge.line, b));
            checkpoint(from.abs_diff(to));
            for piece in &mut pieces[from.min(to)..from.max(to)] {
                let location = match piece.location {
                    _ if !is_ring => Location::Line,
                    // The piece runs between two polygons.
                    Location::Ring if piece.area_on_right != is_parallel => Location::Area,
                    _ => Location::Ring,
                };
                piece.location = piece.location.max(location);
                piece.area_on_right |= is_ring && is_parallel;
            }
        }
        let is_free = contacts().next().is_none();
        for piece in pieces.iter_mut().filter(|piece| piece.location < Location::Ring) {
            let sample = || if is_free { line.start } else { surface.midpoint(piece.line) };
            if !self.parts.polygons.is_empty() && self.encloses(sample(), &select) {
                piece.location = Location::Area;
                piece.area_on_right = true;
            }
        }
        pieces
    }

    /// Returns whether two shapes have a point in common.
    pub fn intersects(&self, other: &Self) -> bool {
        let (small, large) = if self.edges.len() < other.edges.len() { (self, other) } else { (other, self) };
        // If no edges meet, each line and ring is either entirely inside the other shape or entirely outside.
        let is_inside = |a: &Self, b: &Self| {
            !b.parts.polygons.is_empty()
                && (a.edges_near(b).chunk_by(|x, y| x.owner == y.owner && x.owner != Owner::Point))
                    .any(|member| b.locate(member[0].line.start) != Location::Exterior)
        };
        is_inside(small, large)
            || small.edges_near(large).iter().any(|edge| !large.contacts(edge.line).is_empty())
            || is_inside(large, small)
    }
}

fn push_edges<'a>(edges: &mut Vec<Edge>, owner: Owner, mut coords: impl Iterator<Item = &'a Coord>) {
    let count = edges.len();
    let Some(mut start) = coords.next().copied() else { return };
    for &end in coords {
        if end != start {
            edges.push(Edge { line: Line::new(start, end), owner });
            start = end;
        }
    }
    if edges.len() == count {
        edges.push(Edge { line: Line::new(start, start), owner });
    }
    checkpoint(edges.len() - count);
}

/// Returns the point of a contact between two edges, or the ends of their overlap.
pub(super) fn contact_points(
    surface: Surface,
    a: Line,
    b: Line,
    contact: Contact,
) -> impl Iterator<Item = Coord> {
    let (first, second) = match contact {
        Contact::Touch(point) => (point, None),
        Contact::Cross => (surface.crossing(a, b), None),
        Contact::Overlap(first, second) => (first, Some(second)),
    };
    std::iter::once(first).chain(second)
}

/// Returns the start of an edge, the distinct `points` between its ends in order, and its end.
pub(super) fn sort_along(surface: Surface, line: Line, mut points: Vec<Coord>) -> Vec<Coord> {
    points.retain(|&point| point != line.start && point != line.end);
    points.sort_by(|&a, &b| surface.position(line, a).total_cmp(&surface.position(line, b)));
    points.dedup();
    points.insert(0, line.start);
    points.push(line.end);
    points
}
