//! Estimates the number of distinct values (NDV) from a sample of blocks of adjacent rows.
//!
//! The rows of one block are not independent: if values follow the key order, all rows of a value fall in one
//! block. So a value is counted once per block in which it occurs, and the Duj1 estimator (Haas et al., VLDB
//! '95) is applied to those counts. With `d` values in `n` occurrences, `f1` of them occurring once, and a
//! sampling rate `q`, the estimate is `d / (1 − (1 − q) · f1 / n)`.

/// The counts from a sample that the NDV estimate needs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Seen {
    /// Number of distinct values in the sample.
    pub values: usize,
    /// Sum, over all values, of the number of blocks that contain the value.
    pub places: usize,
    /// Number of values that occur in exactly one block.
    pub lone: usize,
}

impl Seen {
    /// Records a value that occurs in `blocks` blocks.
    pub fn add(&mut self, blocks: usize) {
        self.values += 1;
        self.places += blocks;
        self.lone += usize::from(blocks == 1);
    }

    /// Estimates the NDV of the whole table, capped at `rows_max`. `sample_rate` is in `(0, 1]`.
    pub fn estimate(&self, sampled: f64, rows_max: f64) -> f64 {
        let seen = self.values as f64;
        if sampled >= 1.0 || self.places == 0 {
            return seen;
        }
        let rest = 1.0 - (1.0 - sampled) * self.lone as f64 / self.places as f64;
        (seen / rest.max(sampled)).clamp(seen, rows_max.max(seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_seen_everywhere_are_all_there_are() {
        let mut seen = Seen::default();
        (0..10).for_each(|_| seen.add(100));
        assert_eq!(seen.estimate(0.01, 1e6), 10.0);
    }

    #[test]
    fn values_seen_once_each_are_as_many_as_rows() {
        let mut seen = Seen::default();
        (0..1000).for_each(|_| seen.add(1));
        assert!((seen.estimate(0.01, 1e6) - 100_000.0).abs() < 1e-6);
        assert_eq!(seen.estimate(0.01, 50_000.0), 50_000.0);
        assert_eq!(seen.estimate(1.0, 1e6), 1000.0);
    }
}
