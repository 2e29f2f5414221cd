//! Geometry values, their text and binary formats, spatial reference systems, and the algorithms behind
//! MySQL's spatial functions (MySQL manual, "Spatial Data Types" and "Spatial Analysis Functions").
//!
//! A [`Geometry`] is an SRID and a [`Shape`]. Shapes hold coordinates as MySQL stores them: in a geographic
//! system `x` is the longitude and `y` the latitude, in the system's angular unit, whatever its axis order.
//! The axis order applies only to the external [formats](mod@format) and to `ST_X` and `ST_Y`.
//!
//! The crate knows nothing about SQL types or catalogs. The caller resolves an SRID to an [`Srs`], and adds
//! the name of the SQL function to an [`Error`].

pub mod access;
pub mod algorithm;
mod cast;
pub mod construct;
mod error;
pub mod format;
#[cfg(test)]
mod fuzz;
mod geometry_type;
mod lexer;
mod shape;
pub mod srs;
mod stored;
mod wkb;

pub use cast::cast;
pub use error::{Error, Result};
pub use geo::{Coord, Rect};
pub use geometry_type::GeometryType;
pub use shape::{NESTING_DEPTH_MAX, Shape};
pub use srs::Srs;
pub use stored::{Geometry, Stored};
