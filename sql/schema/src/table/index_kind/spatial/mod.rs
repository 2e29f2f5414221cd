//! SPATIAL indexes: a geometry has one entry for each of a few cells that cover its bounding box.
//!
//! The token is the SRID followed by the cell number. The payload is the geometry itself if it is a point,
//! and its bounding box otherwise. A search scans the cells that overlap its [`Window`], drops the entries
//! whose payload lies outside, and leaves the exact test to the predicate. The design follows CockroachDB's
//! spatial indexes.

mod bounds;
mod cell;
mod search;

use rutile_error::{Error, Result};
use rutile_spatial::srs::WGS84;
use rutile_spatial::{Coord, Geometry, GeometryType, Srs, Stored};
use rutile_types::Datum;

use self::bounds::{Bounds, FLATTENING_MAX, Globe};
use self::cell::CELL_BITS;
pub use self::search::{Proximity, Window, token_ranges};
use super::EntrySink;
use crate::model::{ColumnInfo, Surface};

pub(super) const TOKEN_LEN: usize = size_of::<u128>();
/// The size of a payload that is a box: four big-endian doubles. A point is shorter.
const BOX_LEN: usize = 32;
/// The SRID of the Web Mercator projection.
const WEB_MERCATOR: u32 = 3857;

/// Returns the surface of a reference system, or `None` if its angular unit or flattening is too unusual to
/// bound geodesics in it.
pub fn surface_of(srs: &Srs) -> Option<Surface> {
    let Some(system) = srs.geographic() else { return Some(Surface::Plane) };
    let half_turn = system.from_degrees(Coord { x: 180.0, y: 0.0 }).x.abs();
    let is_usual = (half_turn - half_turn.round()).abs() < 1e-9
        && (1.0..=f64::from(u16::MAX)).contains(&half_turn)
        && system.ellipsoid.flattening() <= FLATTENING_MAX;
    is_usual.then_some(Surface::Ellipsoid { half_turn: half_turn.round() as u16 })
}

/// Returns whether a column holds only points, each of which has one entry.
pub fn has_only_points(column: &ColumnInfo) -> bool {
    column.ty.geometry == Some(GeometryType::Point)
}

/// Returns the geometry in the payload of an entry, if it is stored there.
pub fn stored_geometry(payload: &[u8]) -> Option<&[u8]> {
    (payload.len() != BOX_LEN).then_some(payload)
}

/// Returns a point that stands for a geometry in a table's statistics, in the storage format.
pub fn sample_point(geometry: &[u8]) -> Option<Vec<u8>> {
    let stored = Stored::scan(geometry).ok()?;
    let center = stored.vertex_bounds?.center();
    Some(Geometry::new(stored.srid, rutile_spatial::Shape::point(center.x, center.y)).encode())
}

/// Returns the planar box of a geometry's vertices. An empty geometry counts as the origin, so that it is
/// found by a search for an equal geometry.
fn vertex_bounds(stored: &Stored) -> Bounds {
    let bounds = |rect: rutile_spatial::Rect| Bounds { min: rect.min().into(), max: rect.max().into() };
    stored.vertex_bounds.map_or(Bounds::point([0.0; 2]), bounds)
}

/// Returns a box that contains a geometry whose edges are geodesics.
fn geodesic_bounds(globe: Globe, stored: &Stored, geometry: &[u8]) -> Bounds {
    globe.around_vertices(vertex_bounds(stored), || {
        let mut longitudes = Vec::new();
        if let Ok(geometry) = Geometry::decode(geometry) {
            geometry.shape.for_each_coord(|coord| longitudes.push(coord.x));
        }
        longitudes
    })
}

fn first_token(srid: u32) -> u128 {
    u128::from(srid) << CELL_BITS
}

/// Produces the entries of a row. `surface` is that of the column's SRID attribute.
pub(super) fn entries(surface: Option<Surface>, row: &[Datum], sink: &mut EntrySink<'_>) -> Result<()> {
    let Some(geometry) = sink.index.columns.first().and_then(|part| row[part.offset].as_bytes()) else {
        return Ok(());
    };
    let stored = Stored::scan(geometry).map_err(|_| Error::CantCreateGeometryObject)?;
    let surface = surface.or(match stored.srid {
        0 | WEB_MERCATOR => Some(Surface::Plane),
        WGS84 => Some(Surface::Ellipsoid { half_turn: 180 }),
        _ => None,
    });
    let is_point = stored.geometry_type == GeometryType::Point;
    let boxes = match surface {
        Some(Surface::Ellipsoid { half_turn }) if !is_point => {
            let globe = Globe { half_turn: half_turn.into() };
            globe.split(geodesic_bounds(globe, &stored, geometry))
        }
        None if !is_point => vec![Bounds::EVERYTHING],
        _ => vec![vertex_bounds(&stored)],
    };
    // The two parts of a box that crosses the antimeridian lie in different quadrants, so their cells differ.
    for bounds in boxes {
        let sides = [bounds.min[0], bounds.min[1], bounds.max[0], bounds.max[1]].map(f64::to_be_bytes);
        let payload = if is_point { geometry } else { sides.as_flattened() };
        let mut cells = Vec::new();
        cell::for_each_entry_cell(bounds, |cell| cells.push(cell));
        for cell in cells {
            sink.push(&(first_token(stored.srid) | cell).to_be_bytes(), payload)?;
        }
    }
    Ok(())
}

/// Decodes the box in the payload of an entry.
fn payload_bounds(payload: &[u8]) -> Option<Bounds> {
    if let Some(geometry) = stored_geometry(payload) {
        return Stored::scan(geometry).ok().as_ref().map(vertex_bounds);
    }
    let side = |position: usize| payload[8 * position..].first_chunk().copied().map(f64::from_be_bytes);
    Some(Bounds { min: [side(0)?, side(1)?], max: [side(2)?, side(3)?] })
}
