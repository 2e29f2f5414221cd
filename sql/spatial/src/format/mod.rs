//! The external formats of geometries: well-known text and binary, GeoJSON, and geohashes.

mod axis_order;
pub mod geohash;
pub mod geojson;
#[cfg(test)]
mod tests;
mod wkt;

pub use axis_order::AxisOrder;

use crate::error::{Error, Result};
use crate::shape::Shape;
use crate::srs::Srs;
use crate::wkb;

/// Parses well-known text (`ST_GeomFromText`).
///
/// # Errors
///
/// Returns [`Error::InvalidData`] for malformed text, and the errors of [`Srs::check_input`].
pub fn from_wkt(text: &[u8], srs: &Srs, order: AxisOrder) -> Result<Shape> {
    import(wkt::parse(text), srs, order)
}

/// Parses well-known binary in either byte order (`ST_GeomFromWKB`).
///
/// # Errors
///
/// Returns [`Error::InvalidData`] for malformed bytes, and the errors of [`Srs::check_input`].
pub fn from_wkb(bytes: &[u8], srs: &Srs, order: AxisOrder) -> Result<Shape> {
    import(wkb::decode(bytes, true), srs, order)
}

/// Returns the well-known text of a shape (`ST_AsText`).
pub fn to_wkt(shape: Shape, srs: &Srs, order: AxisOrder) -> String {
    let mut text = String::new();
    wkt::write(&order.apply(shape, srs), &mut text);
    text
}

/// Returns the little-endian well-known binary of a shape (`ST_AsBinary`).
pub fn to_wkb(shape: Shape, srs: &Srs, order: AxisOrder) -> Vec<u8> {
    let mut bytes = Vec::new();
    wkb::encode(&order.apply(shape, srs), &mut bytes);
    bytes
}

fn import(parsed: Option<Shape>, srs: &Srs, order: AxisOrder) -> Result<Shape> {
    let shape = order.apply(parsed.ok_or(Error::InvalidData)?, srs);
    srs.check_input(&shape)?;
    Ok(shape)
}

/// Returns a function that rounds to a number of decimal places, as MySQL's `ROUND` does for doubles.
fn rounding(decimals: u32) -> impl Fn(f64) -> f64 {
    // Parsing yields the nearest double to the power of ten, which `powi` does not.
    let scale = format!("1e{decimals}").parse().unwrap_or(f64::INFINITY);
    move |value| if (value * scale).is_finite() { (value * scale).round_ties_even() / scale } else { value }
}
