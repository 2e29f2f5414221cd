//! Geometric validity and simplicity (OGC Simple Feature Access, section 6.1; MySQL manual, "Geometry
//! Well-Formedness and Validity").

use std::collections::{HashMap, HashSet};

use geo::LineString;

use super::limits::checkpoint;
use super::operand::{Edge, Location, Operand, Owner, Parts};
use super::predicate::{Predicate, Prepared};
use super::surface::{Contact, point_key};
use crate::error::Result;
use crate::shape::{Shape, rings};
use crate::srs::Srs;

/// Returns whether a shape is geometrically valid. The members of a collection are validated separately.
pub fn is_valid(shape: &Shape, srs: &Srs) -> bool {
    if let Shape::Collection(members) = shape {
        return members.iter().all(|member| is_valid(member, srs));
    }
    let operand = Operand::of(shape, srs);
    let is_collapsed = |edge: &Edge| edge.owner != Owner::Point && edge.line.start == edge.line.end;
    !operand.edges.iter().any(is_collapsed)
        && (operand.parts.polygons.is_empty() || are_polygons_valid(&operand))
}

fn are_polygons_valid(operand: &Operand) -> bool {
    // The rings of a polygon and the points at which they touch form a graph. A cycle disconnects the
    // interior.
    let mut touches = HashSet::new();
    let mut components = Components::default();
    operand.edges.iter().enumerate().all(|(id, &Edge { line, owner })| {
        let Owner::Ring { polygon, ring } = owner else { return true };
        let is_same_polygon = |other| matches!(other, Owner::Ring { polygon: other, .. } if other == polygon);
        let contacts = operand.contacts(line);
        for &(other_id, contact) in contacts.iter().filter(|&&(other_id, _)| other_id != id) {
            let Contact::Touch(point) = contact else { return false };
            let other = operand.edges[other_id].owner;
            let point = Node::Point(polygon, point_key(point));
            if other == owner {
                if !are_consecutive(operand, id, other_id) {
                    return false;
                }
            } else if is_same_polygon(other)
                && touches.insert((owner, point))
                && !components.join(Node::Ring(owner), point)
            {
                return false;
            }
        }
        let lies_in = |location, select: &dyn Fn(Owner) -> bool| {
            operand.split(line, &contacts, select).iter().all(|piece| piece.location == location)
        };
        let Parts { polygons, .. } = &operand.parts;
        let among_rings = if ring == 0 { Location::Exterior } else { Location::Area };
        (polygons[polygon].interiors().is_empty()
            || lies_in(among_rings, &|o| o != owner && is_same_polygon(o)))
            && (polygons.len() == 1 || lies_in(Location::Exterior, &|other| !is_same_polygon(other)))
    })
}

/// Returns whether two edges of one line or ring follow each other, possibly at the point where it closes.
fn are_consecutive(operand: &Operand, a: usize, b: usize) -> bool {
    let first = a.min(b);
    let last = a.max(b);
    let edges = &operand.edges;
    last - first == 1
        || (is_first(edges, first) && is_last(edges, last) && edges[first].line.start == edges[last].line.end)
}

fn is_first(edges: &[Edge], id: usize) -> bool {
    id == 0 || edges[id - 1].owner != edges[id].owner
}

fn is_last(edges: &[Edge], id: usize) -> bool {
    id + 1 == edges.len() || is_first(edges, id + 1)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Node {
    Ring(Owner),
    /// A point at which rings of the given polygon touch.
    Point(usize, (u64, u64)),
}

/// The connected components of a graph (union-find with path halving).
#[derive(Default)]
struct Components {
    parents: HashMap<Node, Node>,
}

impl Components {
    /// Connects two nodes, and returns false if they were connected already.
    fn join(&mut self, a: Node, b: Node) -> bool {
        let [a, b] = [a, b].map(|mut node| {
            while let Some(&parent) = self.parents.get(&node) {
                let next = self.parents.get(&parent).copied().unwrap_or(parent);
                self.parents.insert(node, next);
                node = next;
            }
            node
        });
        a != b && self.parents.insert(a, b).is_none()
    }
}

/// Returns whether a shape is simple: no point is repeated, lines meet only at their ends, and the interiors
/// of the members of a collection do not intersect. As in MySQL, the rings of a polygon are not checked for
/// crossings.
///
/// # Errors
///
/// Returns the errors of [`Prepared::relate`] for the members of a collection.
pub fn is_simple(shape: &Shape, srs: &Srs) -> Result<bool> {
    if let Shape::Collection(members) = shape {
        let mut earlier: Vec<Prepared> = Vec::new();
        for member in members {
            let prepared = Prepared::new(member, srs);
            checkpoint(earlier.len());
            for other in &earlier {
                if prepared.relate(Predicate::Intersects, other)? == Some(true)
                    && prepared.relate(Predicate::Touches, other)? != Some(true)
                {
                    return Ok(false);
                }
            }
            if !is_simple(member, srs)? {
                return Ok(false);
            }
            earlier.push(prepared);
        }
        return Ok(true);
    }
    let operand = Operand::of(shape, srs);
    let Parts { points, lines, polygons } = &operand.parts;
    let repeats_point = |line: &LineString| line.lines().any(|edge| edge.start == edge.end);
    let mut seen = HashSet::new();
    Ok(points.iter().all(|&point| seen.insert(point_key(point)))
        && !lines.iter().chain(polygons.iter().flat_map(rings)).any(repeats_point)
        && (lines.is_empty() || are_lines_simple(&operand)))
}

fn are_lines_simple(operand: &Operand) -> bool {
    let edges = &operand.edges;
    let is_end = |id: usize, point| {
        let Edge { line, owner: Owner::Line(index) } = edges[id] else { return false };
        !operand.parts.lines[index].is_closed()
            && ((is_first(edges, id) && line.start == point) || (is_last(edges, id) && line.end == point))
    };
    edges.iter().enumerate().all(|(id, edge)| {
        operand.contacts(edge.line).into_iter().all(|(other, contact)| match contact {
            _ if other == id => true,
            Contact::Touch(_) if edges[other].owner == edge.owner => are_consecutive(operand, id, other),
            Contact::Touch(point) => is_end(id, point) && is_end(other, point),
            Contact::Cross | Contact::Overlap(..) => false,
        })
    })
}
