//! Estimates the number of distinct values (NDV) from a uniform sample of rows.
//!
//! This is the Duj1 estimator (Haas et al., VLDB '95). With `d` values in `n` rows, `f1` of them occurring once,
//! and a sampling rate `q`, the estimate is `d / (1 − (1 − q) · f1 / n)`. It underestimates skewed data, so
//! frequent values are counted separately.

/// Number of occurrences in a sample from which a value's frequency is considered known.
pub const FREQUENT_OCCURRENCES_MIN: usize = 8;

/// Estimates the NDV of a table from the number of occurrences of each sampled value. `sample_rate` is in
/// `(0, 1]`.
pub fn estimate_ndv(occurrences: impl Iterator<Item = usize>, sample_rate: f64) -> f64 {
    let (mut frequent, mut values, mut rows, mut singletons) = (0.0, 0.0, 0.0, 0.0);
    for count in occurrences {
        if count >= FREQUENT_OCCURRENCES_MIN {
            frequent += 1.0;
        } else {
            values += 1.0;
            rows += count as f64;
            singletons += f64::from(count == 1);
        }
    }
    frequent + values / (1.0 - (1.0 - sample_rate) * singletons / f64::max(rows, 1.0))
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    #[test]
    fn frequent_values_are_not_extrapolated() {
        assert_eq!(estimate_ndv(repeat_n(100, 10), 0.01), 10.0);
    }

    #[test]
    fn singleton_values_scale_with_row_count() {
        assert_eq!(estimate_ndv(repeat_n(1, 1000), 0.01).round(), 100_000.0);
        assert_eq!(estimate_ndv(repeat_n(1, 1000), 1.0), 1000.0);
        // A dominant value does not hide the rare ones.
        assert_eq!(estimate_ndv(repeat_n(1, 1000).chain([9000]), 0.01).round(), 100_001.0);
    }
}
