//! Geometry values in MySQL's storage and wire format: a little-endian 4-byte SRID, then little-endian WKB
//! (MySQL manual, "Supported Spatial Data Formats").

use geo::{Coord, Rect};

use crate::error::{Error, Result};
use crate::geometry_type::GeometryType;
use crate::shape::{self, Shape};
use crate::wkb;

/// The size of a stored point: SRID, WKB header and two coordinates.
const POINT_SIZE_BYTES: usize = 4 + 5 + 16;

/// A decoded geometry value.
#[derive(Clone, Debug, PartialEq)]
pub struct Geometry {
    pub srid: u32,
    pub shape: Shape,
}

impl Geometry {
    pub fn new(srid: u32, shape: Shape) -> Self {
        Self { srid, shape }
    }

    /// Decodes a value in the storage format.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidData`] unless `bytes` is exactly one well-formed geometry.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let (srid, wkb) = split_srid(bytes)?;
        Ok(Self { srid, shape: wkb::decode(wkb, false).ok_or(Error::InvalidData)? })
    }

    /// Returns the value in the storage format.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(POINT_SIZE_BYTES);
        bytes.extend_from_slice(&self.srid.to_le_bytes());
        wkb::encode(&self.shape, &mut bytes);
        bytes
    }
}

/// The properties of a stored geometry that one pass over its bytes yields, without allocating.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stored {
    pub srid: u32,
    pub geometry_type: GeometryType,
    /// See [`Shape::vertex_bounds`].
    pub vertex_bounds: Option<Rect>,
}

impl Stored {
    /// Validates a value in the storage format. Accepts the same values as [`Geometry::decode`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidData`] unless `bytes` is exactly one well-formed geometry.
    pub fn scan(bytes: &[u8]) -> Result<Self> {
        let (srid, wkb) = split_srid(bytes)?;
        let mut vertex_bounds = None;
        let visit = |coord| vertex_bounds = Some(shape::extend(vertex_bounds, coord));
        let geometry_type = wkb::scan(wkb, false, visit).ok_or(Error::InvalidData)?;
        Ok(Self { srid, geometry_type, vertex_bounds })
    }

    /// Returns the SRID of a stored value without looking at the rest of it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidData`] if `bytes` is too short to hold an SRID.
    pub fn srid_of(bytes: &[u8]) -> Result<u32> {
        Ok(split_srid(bytes)?.0)
    }

    /// Returns the coordinates of the geometry if it is a point.
    pub fn point(&self) -> Option<Coord> {
        self.vertex_bounds.filter(|_| self.geometry_type == GeometryType::Point).map(Rect::min)
    }
}

fn split_srid(bytes: &[u8]) -> Result<(u32, &[u8])> {
    let (srid, wkb) = bytes.split_first_chunk().ok_or(Error::InvalidData)?;
    Ok((u32::from_le_bytes(*srid), wkb))
}
