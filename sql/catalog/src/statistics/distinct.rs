//! Estimates the number of distinct values (NDV) from a sample of blocks of adjacent rows.
//!
//! The rows of one block are not independent: if values follow the key order, all rows of a value fall in one
//! block. So a value is counted once per block in which it occurs, and the Duj1 estimator (Haas et al., VLDB
//! '95) is applied to those counts. With `d` values in `n` occurrences, `f1` of them occurring once, and a
//! sampling rate `q`, the estimate is `d / (1 − (1 − q) · f1 / n)`.

/// The counts from a sample that the NDV estimate needs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct NdvEstimator {
    /// Number of distinct values in the sample.
    pub values: usize,
    /// Sum, over all values, of the number of blocks that contain the value.
    pub occurrences: usize,
    /// Number of values that occur in exactly one block.
    pub singletons: usize,
}

impl NdvEstimator {
    /// Records a value that occurs in `blocks` blocks.
    pub fn add(&mut self, blocks: usize) {
        self.values += 1;
        self.occurrences += blocks;
        self.singletons += usize::from(blocks == 1);
    }

    /// Estimates the NDV of the whole table, capped at `rows_max`. `sample_rate` is in `(0, 1]`.
    pub fn estimate(&self, sample_rate: f64, rows_max: f64) -> f64 {
        let observed = self.values as f64;
        if sample_rate >= 1.0 || self.occurrences == 0 {
            return observed;
        }
        let rest = 1.0 - (1.0 - sample_rate) * self.singletons as f64 / self.occurrences as f64;
        (observed / rest.max(sample_rate)).clamp(observed, rows_max.max(observed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_values_are_not_extrapolated() {
        let mut estimator = NdvEstimator::default();
        (0..10).for_each(|_| estimator.add(100));
        assert_eq!(estimator.estimate(0.01, 1e6), 10.0);
    }

    #[test]
    fn singleton_values_scale_with_row_count() {
        let mut estimator = NdvEstimator::default();
        (0..1000).for_each(|_| estimator.add(1));
        assert!((estimator.estimate(0.01, 1e6) - 100_000.0).abs() < 1e-6);
        assert_eq!(estimator.estimate(0.01, 50_000.0), 50_000.0);
        assert_eq!(estimator.estimate(1.0, 1e6), 1000.0);
    }
}
