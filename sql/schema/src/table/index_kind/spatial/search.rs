//! Searches in a SPATIAL index: from a predicate to a window, and from windows to ranges of tokens.

use std::ops::Range;

use rutile_error::Result;
use rutile_expr::{Call, EvalContext, Expr};
use rutile_spatial::{Srs, Stored};
use rutile_types::Datum;

use super::bounds::{Bounds, Globe};
use super::cell::{self, CELL_BITS};
use super::{first_token, geodesic_bounds, has_only_points, payload_bounds, surface_of, vertex_bounds};
use crate::model::{ColumnInfo, Surface};
use crate::table::index_kind::{INDEX_PREFIX_LEN, payload};

/// The predicates that are true only if the bounding boxes of their arguments intersect.
const PREDICATES: [&str; 15] = [
    "mbrcontains",
    "mbrcoveredby",
    "mbrcovers",
    "mbrequals",
    "mbrintersects",
    "mbroverlaps",
    "mbrtouches",
    "mbrwithin",
    "st_contains",
    "st_crosses",
    "st_equals",
    "st_intersects",
    "st_overlaps",
    "st_touches",
    "st_within",
];

/// The default radius of `ST_Distance_Sphere` for SRID 0.
const SPHERE_RADIUS_M: f64 = 6_370_986.0;
/// Factor by which a distance limit is raised, to allow for approximate distance formulas.
const DISTANCE_SLACK: f64 = 1.001;
/// The margin for rounding errors on the plane, relative to the coordinates.
const ROUNDING_MARGIN: f64 = 1e-9;
/// Covers the distances on the plane that are computed as zero, because their squares underflow.
const UNDERFLOW_MARGIN: f64 = 1e-150;
/// Covers the rounding of short distances on the ellipsoid, which are zero below about 10 cm, as in MySQL.
const ARC_MARGIN_RADIANS: f64 = 1e-7;

/// A condition that an index can serve: the indexed geometry intersects the bounding box of another geometry,
/// or is within a distance of it. The operands are constant during one execution.
#[derive(Debug, Clone)]
pub struct Proximity {
    geometry: Expr,
    distance: Option<DistanceLimit>,
}

#[derive(Debug, Clone)]
struct DistanceLimit {
    limit: Expr,
    /// Whether the function is `ST_Distance_Sphere` rather than `ST_Distance`.
    is_on_sphere: bool,
    /// The third argument: the radius of the sphere, or the name of a unit.
    scale: Option<Expr>,
}

impl Proximity {
    /// Returns the column that a predicate restricts, and the condition that it implies.
    pub fn of(predicate: &Call) -> Option<(&Expr, Proximity)> {
        let (function, limit) = match (predicate.func.name, predicate.args.as_slice()) {
            ("=", [Expr::Call(inner), Expr::Literal { value: Datum::Int(1) | Datum::UInt(1), .. }])
                if PREDICATES.contains(&inner.func.name) =>
            {
                return Proximity::of(inner);
            }
            ("<" | "<=" | "=", [Expr::Call(distance), limit]) if limit.is_constant() => {
                (&**distance, Some(limit))
            }
            (">" | ">=" | "=", [limit, Expr::Call(distance)]) if limit.is_constant() => {
                (&**distance, Some(limit))
            }
            ("between", [Expr::Call(distance), _, limit]) if limit.is_constant() => {
                (&**distance, Some(limit))
            }
            _ => (predicate, None),
        };
        let is_served = match limit {
            Some(_) => matches!(function.func.name, "st_distance" | "st_distance_sphere"),
            None => PREDICATES.contains(&function.func.name),
        };
        let (column, geometry, scale) = match function.args.as_slice() {
            _ if !is_served => return None,
            [column @ Expr::Column { .. }, other, rest @ ..]
            | [other, column @ Expr::Column { .. }, rest @ ..] => (column, other, rest.first()),
            _ => return None,
        };
        if !geometry.is_constant() || !scale.is_none_or(Expr::is_constant) {
            return None;
        }
        let is_on_sphere = function.func.name == "st_distance_sphere";
        let distance =
            limit.map(|limit| DistanceLimit { limit: limit.clone(), is_on_sphere, scale: scale.cloned() });
        Some((column, Proximity { geometry: geometry.clone(), distance }))
    }

    /// Returns the window in which matching geometries lie, or `None` if the predicate is NULL for all rows.
    /// `value` evaluates an operand. Invalid operands give an unlimited window, so that the predicate reports
    /// them.
    ///
    /// # Errors
    ///
    /// Returns the error of `value`.
    pub fn window(
        &self,
        eval: &EvalContext,
        value: impl Fn(&Expr) -> Result<Datum>,
    ) -> Result<Option<Window>> {
        let geometry = value(&self.geometry)?;
        let (limit, scale) = match &self.distance {
            Some(distance) => (value(&distance.limit)?, distance.scale.as_ref().map(&value).transpose()?),
            None => (Datum::Double(0.0), None),
        };
        if geometry.is_null() || limit.is_null() || scale.as_ref().is_some_and(Datum::is_null) {
            return Ok(None);
        }
        let bytes = geometry.as_bytes().unwrap_or_default();
        let Ok(stored) = Stored::scan(bytes) else {
            return Ok(Some(Window { srid: None, boxes: Vec::new() }));
        };
        let boxes = eval.spatial_systems.get(stored.srid).and_then(|srs| {
            self.boxes(srs, (&stored, bytes), number(&limit)?.max(0.0) * DISTANCE_SLACK, scale.as_ref())
        });
        Ok(Some(Window { srid: Some(stored.srid), boxes: boxes.unwrap_or_else(|| vec![Bounds::EVERYTHING]) }))
    }

    /// Returns boxes that contain all points within `limit` of a geometry.
    fn boxes(
        &self,
        srs: &Srs,
        (stored, bytes): (&Stored, &[u8]),
        mut limit: f64,
        scale: Option<&Datum>,
    ) -> Option<Vec<Bounds>> {
        // The smallest radius of curvature is that of a meridian at the equator.
        let mut radius = srs
            .geographic()
            .map(|system| system.ellipsoid.semi_minor_m() * (1.0 - system.ellipsoid.flattening()));
        let mut surface = surface_of(srs)?;
        if self.distance.as_ref().is_some_and(|distance| distance.is_on_sphere) {
            if srs.id() == 0 {
                surface = Surface::Ellipsoid { half_turn: 180 };
                radius = Some(SPHERE_RADIUS_M);
            }
            radius = Some(scale.map_or(radius, number).filter(|radius| *radius > 0.0)?);
        } else if let Some(unit) = scale {
            limit /= srs.convert_length(1.0, unit.as_str()?).ok()?;
        }
        let vertices = vertex_bounds(stored);
        match (surface, radius) {
            (Surface::Plane, None) if self.distance.is_none() => Some(vec![vertices]),
            (Surface::Plane, None) => {
                let magnitude = vertices.magnitude(0).max(vertices.magnitude(1));
                Some(vec![vertices.padded([limit + magnitude * ROUNDING_MARGIN + UNDERFLOW_MARGIN; 2])])
            }
            (Surface::Ellipsoid { half_turn }, Some(radius)) => {
                let globe = Globe { half_turn: half_turn.into() };
                let bounds =
                    globe.within(geodesic_bounds(globe, stored, bytes), limit / radius + ARC_MARGIN_RADIANS);
                globe.contains(vertices).then(|| globe.split(bounds))
            }
            _ => None,
        }
    }
}

fn number(value: &Datum) -> Option<f64> {
    match value {
        Datum::Double(value) => Some(*value),
        Datum::Int(value) => Some(*value as f64),
        Datum::UInt(value) => Some(*value as f64),
        Datum::Decimal(value) => Some(value.to_f64()),
        _ => None,
    }
}

impl std::fmt::Display for Proximity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.distance {
            Some(distance) => write!(f, "within {} of geometry", distance.limit),
            None => f.write_str("intersects geometry"),
        }
    }
}

/// The area of a search. It includes all geometries of other SRIDs, for which the predicate fails as it does
/// in a table scan.
#[derive(Debug, Clone)]
pub struct Window {
    /// The SRID of the search geometry, unless that is invalid.
    pub srid: Option<u32>,
    boxes: Vec<Bounds>,
}

impl Window {
    /// Returns whether the row of an index entry may satisfy the predicate.
    pub fn admits_entry(&self, key: &[u8], value: &[u8]) -> bool {
        let srid = key.get(INDEX_PREFIX_LEN..).and_then(<[u8]>::first_chunk).copied().map(u32::from_be_bytes);
        srid != self.srid || self.admits(payload_bounds(payload(value)))
    }

    /// Returns whether a point in the storage format may satisfy the predicate.
    pub fn admits_point(&self, point: &[u8]) -> bool {
        self.admits(Stored::scan(point).ok().as_ref().map(vertex_bounds))
    }

    fn admits(&self, bounds: Option<Bounds>) -> bool {
        bounds.is_none_or(|bounds| self.boxes.iter().any(|window| window.intersects(&bounds)))
    }
}

/// Returns the sorted, disjoint ranges of tokens to scan for the union of `windows` in an index on `column`.
/// A token is the big-endian form of these numbers.
pub fn token_ranges(windows: &[Window], column: &ColumnInfo) -> Vec<Range<u128>> {
    let mut ranges = Vec::new();
    for window in windows {
        let Some(srid) = window.srid else {
            ranges.push(0..u128::MAX);
            continue;
        };
        let first = first_token(srid);
        let mut cells = Vec::new();
        for bounds in &window.boxes {
            cell::push_search_ranges(*bounds, has_only_points(column), &mut cells);
        }
        ranges.extend(cells.into_iter().map(|cells| first + cells.start..first + cells.end));
        if column.srid != Some(srid) {
            ranges.extend([0..first, first.saturating_add(1 << CELL_BITS)..u128::MAX]);
        }
    }
    ranges.retain(|range| !range.is_empty());
    cell::merge(&mut ranges);
    ranges
}
