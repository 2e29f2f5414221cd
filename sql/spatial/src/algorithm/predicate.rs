//! Spatial relations between shapes and between their bounding rectangles (MySQL manual, "Functions That Test
//! Spatial Relations Between Geometry Objects"; OGC Simple Feature Access, section 6.1.15).

use std::sync::OnceLock;

use geo::Rect;

use super::bounds::Bounds;
use super::measure::operand_distance;
use super::operand::{Edge, Location, Operand, Owner};
use super::overlay::dissolve;
use super::surface::Contact;
use crate::error::Result;
use crate::shape::Shape;
use crate::srs::Srs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Predicate {
    Contains,
    Within,
    Covers,
    CoveredBy,
    Crosses,
    Disjoint,
    Equals,
    Intersects,
    Overlaps,
    Touches,
}

impl Predicate {
    /// Returns the result if at least one argument is empty.
    fn of_empty(self, are_both_empty: bool) -> Option<bool> {
        (self == Self::Equals).then_some(are_both_empty)
    }
}

/// The entries of the intersection matrix (DE-9IM) that the predicates need, for two shapes that intersect.
#[derive(Clone, Copy, Debug, Default)]
struct Relation {
    /// The dimension of the intersection of the interiors.
    interiors: Option<usize>,
    /// For each shape, whether a part of it is outside the other.
    protrudes: [bool; 2],
}

impl Relation {
    /// Evaluates a predicate for shapes of the given dimensions.
    fn satisfies(self, predicate: Predicate, dimensions: [usize; 2]) -> bool {
        let Self { interiors, protrudes: [a, b] } = self;
        match predicate {
            Predicate::Intersects => true,
            Predicate::Disjoint => false,
            Predicate::Within => !a && interiors.is_some(),
            Predicate::Contains => !b && interiors.is_some(),
            Predicate::CoveredBy => !a,
            Predicate::Covers => !b,
            Predicate::Equals => !a && !b,
            Predicate::Touches => interiors.is_none(),
            Predicate::Crosses if dimensions == [1, 1] => a && interiors == Some(0),
            Predicate::Crosses => a && interiors.is_some(),
            Predicate::Overlaps => a && b && dimensions.iter().all(|&dimension| interiors == Some(dimension)),
        }
    }

    /// Relates two shapes, neither of which has overlapping members.
    fn between(a: &Operand, b: &Operand) -> Self {
        let mut relation = Self::default();
        relation.add_edges(0, a, b);
        relation.add_edges(1, b, a);
        relation
    }

    /// Adds what the edges of `this`, which is argument number `side`, reveal.
    fn add_edges(&mut self, side: usize, this: &Operand, other: &Operand) {
        let mut meet = |dimension| self.interiors = self.interiors.max(Some(dimension));
        let edges = this.edges_near(other);
        self.protrudes[side] |= edges.len() < this.edges.len();
        for Edge { line, owner } in edges {
            if line.start == line.end {
                let location = other.locate(line.start);
                self.protrudes[side] |= location == Location::Exterior;
                if location.is_interior() {
                    meet(0);
                }
                continue;
            }
            let contacts = other.contacts(line);
            for piece in other.split(line, &contacts, |_| true) {
                if matches!(owner, Owner::Ring { .. }) {
                    self.protrudes[side] |= !piece.area_on_right;
                    // The other shape also covers the outer side of this ring.
                    self.protrudes[1 - side] |= piece.location == Location::Area;
                    if piece.area_on_right {
                        meet(2);
                    }
                } else {
                    self.protrudes[side] |= piece.location == Location::Exterior;
                    if piece.location.is_interior() {
                        meet(1);
                    }
                }
            }
            for (id, contact) in contacts {
                let Edge { line: other_line, owner: Owner::Line(_) } = other.edges[id] else { continue };
                let point = match contact {
                    Contact::Touch(point) => point,
                    Contact::Cross => this.surface.crossing(line, other_line),
                    Contact::Overlap(..) => continue,
                };
                if matches!(owner, Owner::Line(_)) && !this.is_line_end(point) && !other.is_line_end(point) {
                    meet(0);
                }
            }
        }
    }
}

/// A shape that is prepared for repeated tests, such as the constant argument of a predicate.
#[derive(Debug)]
pub struct Prepared {
    operand: Operand,
    is_collection: bool,
    /// The members of a collection without their overlaps.
    dissolved: OnceLock<Result<Box<Operand>>>,
    bounds: OnceLock<Option<Bounds>>,
}

impl Prepared {
    pub fn new(shape: &Shape, srs: &Srs) -> Self {
        Self {
            operand: Operand::of(shape, srs),
            is_collection: matches!(shape, Shape::Collection(_)),
            dissolved: OnceLock::new(),
            bounds: OnceLock::new(),
        }
    }

    /// Tests a relation with a shape in the same reference system. A collection stands for the union of its
    /// members.
    ///
    /// Returns `None` if a shape is empty (except for `Equals`), or if the predicate is not defined for the
    /// dimensions of the shapes.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`overlay`](super::overlay()) if the polygons of a collection cannot be united.
    pub fn relate(&self, predicate: Predicate, other: &Self) -> Result<Option<bool>> {
        let a = &self.operand;
        let b = &other.operand;
        let dimensions = match (a.parts.dimension(), b.parts.dimension()) {
            (Some(a), Some(b)) => [a, b],
            (a, b) => return Ok(predicate.of_empty(a == b)),
        };
        let is_undefined = match predicate {
            Predicate::Crosses => dimensions[0] == 2 || dimensions[1] == 0,
            Predicate::Overlaps => dimensions[0] != dimensions[1],
            Predicate::Touches => dimensions == [0, 0],
            _ => false,
        };
        if is_undefined {
            return Ok(None);
        }
        let relation = if let Some(relation) = other.relate_point(self) {
            relation
        } else if let Some(relation) = self.relate_point(other) {
            relation.map(|relation| Relation { protrudes: [relation.protrudes[1], false], ..relation })
        } else if !a.intersects(b) {
            None
        } else if matches!(predicate, Predicate::Intersects | Predicate::Disjoint) {
            Some(Relation::default())
        } else {
            Some(Relation::between(self.dissolved()?, other.dissolved()?))
        };
        Ok(Some(
            relation.map_or(predicate == Predicate::Disjoint, |found| found.satisfies(predicate, dimensions)),
        ))
    }

    /// Relates a single point to this shape by locating it. Returns `Some(None)` if they are disjoint, and
    /// `None` if `point` is not a point or its location does not decide the relation.
    fn relate_point(&self, point: &Self) -> Option<Option<Relation>> {
        let &[Edge { line, owner: Owner::Point }] = &point.operand.edges[..] else { return None };
        match self.operand.locate(line.start) {
            Location::Exterior => Some(None),
            location
                if location == Location::Area || (location != Location::Point && !self.is_collection) =>
            {
                Some(Some(Relation {
                    interiors: location.is_interior().then_some(0),
                    protrudes: [false, true],
                }))
            }
            _ => None,
        }
    }

    fn dissolved(&self) -> Result<&Operand> {
        if !self.is_collection {
            return Ok(&self.operand);
        }
        let Operand { surface, parts, .. } = &self.operand;
        let build = || Ok(Box::new(Operand::new(*surface, dissolve(*surface, parts.clone())?)));
        self.dissolved.get_or_init(build).as_deref().map_err(Clone::clone)
    }

    /// Tests a relation between the minimum bounding rectangles of two shapes. A rectangle without width or
    /// height counts as a line or a point. Returns `None` if a shape is empty (except for `Equals`).
    pub fn relate_mbr(&self, predicate: Predicate, other: &Self) -> Option<bool> {
        let [a, b] = [self, other].map(|Self { bounds, operand, .. }| {
            *bounds.get_or_init(|| Bounds::of(operand.surface, &operand.parts))
        });
        relate_bounds(predicate, a, b)
    }

    /// Returns the shortest distance to a shape in the same reference system, or `None` if one is empty.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidData`](crate::Error::InvalidData) on overflow.
    pub fn distance(&self, other: &Self) -> Result<Option<f64>> {
        operand_distance(&self.operand, &other.operand)
    }
}

fn relate_bounds(predicate: Predicate, a: Option<Bounds>, b: Option<Bounds>) -> Option<bool> {
    let (Some(a), Some(b)) = (a, b) else { return predicate.of_empty(a == b) };
    let (a, b) = a.align(b);
    let ranges = |rect: Rect| [(rect.min().x, rect.max().x), (rect.min().y, rect.max().y)];
    // A rectangle is the product of two ranges, and its interior is the product of their interiors.
    // MySQL disregards dimensions here, so that a line can overlap a rectangle.
    let mut relation = Relation { interiors: Some(2), protrudes: [false; 2] };
    for (a, b) in ranges(a).into_iter().zip(ranges(b)) {
        let common = (a.0.max(b.0), a.1.min(b.1));
        if common.0 > common.1 {
            return Some(predicate == Predicate::Disjoint);
        }
        for (side, (low, high)) in [a, b].into_iter().enumerate() {
            relation.protrudes[side] |= (low, high) != common;
            if low < high && (common.1 == low || common.0 == high) {
                relation.interiors = None;
            }
        }
    }
    Some(relation.satisfies(predicate, [2, 2]))
}
