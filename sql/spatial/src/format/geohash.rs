//! Geohashes (MySQL manual, "Spatial Geohash Functions").
//!
//! Each character holds five bits. The bits halve the ranges of longitude and latitude in turn.

use geo::Coord;

use super::rounding;
use crate::error::{Error, Result};

const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
const LENGTH_MAX: i64 = 100;

/// Returns the geohash of a longitude and a latitude in degrees. It is shorter than `max_length` if fewer
/// characters identify the point exactly.
///
/// # Errors
///
/// Returns [`Error::OutOfRange`] if a coordinate is out of range, or `max_length` is not between 1 and 100.
pub fn encode(point: Coord, max_length: i64) -> Result<String> {
    for (name, valid) in [
        ("longitude", point.x.abs() <= 180.0),
        ("latitude", point.y.abs() <= 90.0),
        ("max geohash length", (1..=LENGTH_MAX).contains(&max_length)),
    ] {
        valid.then_some(()).ok_or(Error::OutOfRange(name))?;
    }
    // The value and the bounds of each coordinate. The next bit belongs to the first coordinate.
    let mut axes = [(point.x, -180.0, 180.0), (point.y, -90.0, 90.0)];
    let mut hash = String::new();
    for _ in 0..max_length {
        let mut digit = 0;
        for _ in 0..5 {
            let (value, low, high) = &mut axes[0];
            let middle = (*low + *high) / 2.0;
            digit = digit * 2 + usize::from(*value >= middle);
            *(if *value >= middle { low } else { high }) = middle;
            axes.swap(0, 1);
        }
        hash.push(char::from(ALPHABET[digit]));
        if axes.iter().all(|&(value, low, high)| value == (low + high) / 2.0) {
            break;
        }
    }
    Ok(hash)
}

/// Returns the longitude and latitude of the center of a geohash's cell, rounded to the precision of the
/// cell. Characters beyond the precision of a double are ignored.
///
/// # Errors
///
/// Returns [`Error::WrongValue`] if the hash is empty or has a character outside the alphabet.
pub fn decode(hash: &[u8]) -> Result<Coord> {
    let invalid = || Error::WrongValue { name: "geohash", value: String::from_utf8_lossy(hash).into_owned() };
    if hash.is_empty() {
        return Err(invalid());
    }
    // The center and half the width of the cell along each axis.
    let mut axes = [(0.0, 180.0), (0.0, 90.0)];
    for (position, character) in hash.iter().map(u8::to_ascii_lowercase).enumerate() {
        if axes.iter().any(|&(_, radius)| radius == 0.0) {
            break;
        }
        let digit = ALPHABET.iter().position(|&letter| letter == character).ok_or_else(invalid)?;
        for bit in 0..5 {
            let (center, radius) = &mut axes[(position + bit) % 2];
            *radius /= 2.0;
            *center += if digit & (16 >> bit) == 0 { -*radius } else { *radius };
        }
    }
    Ok(axes.map(|(center, radius)| round_within(center, radius)).into())
}

/// Rounds `center` to as many decimals as the width of the cell warrants, or more to stay within the cell.
fn round_within(center: f64, radius: f64) -> f64 {
    let widths = std::iter::successors(Some(radius * 2.0), |width| Some(width * 10.0));
    let fewest = widths.take(f64::DIGITS as usize + 1).take_while(|&width| width <= 0.1).count() as u32;
    let mut candidates = (fewest..=fewest.max(f64::DIGITS)).map(|decimals| rounding(decimals)(center));
    // Adding zero turns a negative zero into a positive one.
    candidates.find(|rounded| (center - radius..=center + radius).contains(rounded)).unwrap_or(center) + 0.0
}
