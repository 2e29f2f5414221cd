//! Scalar quantization: a vector in one byte per element.
//!
//! Format: `low (4 B) ‖ step (4 B) ‖ levels`, where element `i` is approximately `low + step × levels[i]`.
//! Each vector has its own `low` and `step`, so a code needs no training and stays valid in any partition.

use rutile_expr::vector::kernel::sum_pairs;

const HEADER_LEN: usize = 8;

/// A quantized vector.
#[derive(Debug, Clone, Copy)]
pub struct Code<'a> {
    low: f32,
    step: f32,
    levels: &'a [u8],
}

/// Returns the code of a vector with finite elements.
pub fn encode(vector: &[f32]) -> Vec<u8> {
    let low = vector.iter().copied().fold(f32::MAX, f32::min);
    let high = vector.iter().copied().fold(f32::MIN, f32::max);
    let step = ((f64::from(high) - f64::from(low)) / f64::from(u8::MAX)) as f32;
    let mut code = Vec::with_capacity(HEADER_LEN + vector.len());
    code.extend(low.to_le_bytes().into_iter().chain(step.to_le_bytes()));
    // The cast saturates, and turns the NaN of a zero step into 0.
    code.extend(vector.iter().map(|element| ((element - low) / step + 0.5) as u8));
    code
}

impl<'a> Code<'a> {
    /// Reads a code, or returns `None` if it is too short.
    pub fn new(bytes: &'a [u8]) -> Option<Code<'a>> {
        let (low, rest) = bytes.split_first_chunk()?;
        let (step, levels) = rest.split_first_chunk()?;
        Some(Code { low: f32::from_le_bytes(*low), step: f32::from_le_bytes(*step), levels })
    }

    /// Returns the approximate vector.
    pub fn decode(self) -> Vec<f32> {
        self.levels.iter().map(|level| self.low + self.step * f32::from(*level)).collect()
    }

    /// Returns a lower and an upper bound of the Euclidean distance between the original vector and `query`.
    ///
    /// The rounding errors of the elements are independent, so their effect on a distance has a standard
    /// deviation of `step / √12` in any number of dimensions. The bounds lie more than three deviations away.
    pub fn distance_bounds(self, query: &[f32]) -> (f32, f32) {
        let Code { low, step, levels } = self;
        let squared = sum_pairs(query, levels, |element, level| {
            let difference = element - low - step * f32::from(level);
            difference * difference
        });
        if !squared.is_finite() {
            return (0.0, f32::INFINITY);
        }
        // The errors also add their variance to the squared distance, which matters for the nearest vectors.
        let variance = step * step * levels.len() as f32 / 12.0;
        ((squared - variance).max(0.0).sqrt() - step, squared.sqrt() + step)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rutile_expr::vector::kernel::squared_distance;

    use super::*;

    #[test]
    fn bounds_almost_always_hold() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut misses = 0;
        for round in 0..3000 {
            let dimensions = 1 + round % 100;
            let offset = (round % 7 * 10) as f32;
            let mut random = || (0..dimensions).map(|_| offset + rng.random::<f32>()).collect::<Vec<_>>();
            let vector = random();
            let query = random();
            let (lower, upper) = Code::new(&encode(&vector)).unwrap().distance_bounds(&query);
            misses += usize::from(!(lower..=upper).contains(&squared_distance(&vector, &query).sqrt()));
        }
        assert!(misses < 10, "{misses}");
    }

    #[test]
    fn extreme_vectors_have_usable_bounds() {
        for vector in [[0.0, 0.0], [f32::MAX, f32::MIN], [f32::MIN_POSITIVE, 0.0]] {
            let (lower, upper) = Code::new(&encode(&vector)).unwrap().distance_bounds(&[1.0, 1.0]);
            assert!(lower <= upper);
        }
        assert!(Code::new(&[0; HEADER_LEN - 1]).is_none());
    }
}
