//! Estimates the number of distinct values (NDV) from a sample of rows.
//!
//! This is the Duj1 estimator (Haas et al., VLDB '95). With `d` values in `n` rows, `f1` of them occurring
//! once, and a sampling rate `q`, the estimate is `d / (1 − (1 − q) · f1 / n)`. It underestimates skewed
//! data, so frequent values are counted separately.
//!
//! It assumes that rows are sampled independently. If neighboring rows are sampled together, it is applied
//! twice: to the rows within those cells, and to the cells.

use std::collections::HashSet;

/// Number of occurrences in a sample from which a value's frequency is considered known.
pub const FREQUENT_OCCURRENCES_MIN: usize = 8;

/// Estimates the NDV of a table from the number of occurrences of each sampled value. `sample_rate` is in
/// `(0, 1]`.
pub fn estimate_ndv(occurrences: impl Iterator<Item = usize>, sample_rate: f64) -> f64 {
    let mut frequent = 0.0;
    let mut values = 0.0;
    let mut rows = 0.0;
    let mut singletons = 0.0;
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

/// The origin of a sample that was drawn from some *cells* of a table, which are ranges of neighboring rows.
#[derive(Debug)]
pub struct SampledCells {
    /// For each sampled row, a number that identifies its cell.
    pub of_row: Vec<u32>,
    /// The fraction of the table's rows that lie in the chosen cells, in `(0, 1]`.
    pub scan_rate: f64,
}

impl SampledCells {
    /// Estimates the NDV of the table, given the indexes of the sampled rows that have each value.
    pub fn estimate_ndv(
        &self,
        values: impl Iterator<Item = impl Iterator<Item = usize>>,
        sample_rate: f64,
    ) -> f64 {
        // A *group* consists of the rows with one value in one cell.
        let mut rows_per_group = Vec::<usize>::new();
        let mut groups_per_value = Vec::<usize>::new();
        let mut cells = Vec::<u32>::new();
        let mut all_cells = HashSet::<u32>::new();
        for rows in values {
            cells.clear();
            cells.extend(rows.map(|row| self.of_row[row]));
            cells.sort_unstable();
            let groups_before = rows_per_group.len();
            for group in cells.chunk_by(|a, b| a == b) {
                rows_per_group.push(group.len());
                all_cells.insert(group[0]);
            }
            groups_per_value.push(rows_per_group.len() - groups_before);
        }
        if rows_per_group.is_empty() {
            return 0.0;
        }
        let seen_groups = rows_per_group.len() as f64;
        let seen_values = groups_per_value.len() as f64;
        let groups = estimate_ndv(rows_per_group.into_iter(), (sample_rate / self.scan_rate).min(1.0));
        let ndv = estimate_ndv(groups_per_value.into_iter(), self.scan_rate * seen_groups / groups);
        // A table has no more values than changes of value between neighbors. That bounds a column such as a
        // date, whose values each fill many cells, of which only one is sampled.
        let changes = (groups - all_cells.len() as f64) / self.scan_rate;
        ndv.min(changes).max(seen_values)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::iter::repeat_n;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn cells_of_neighboring_rows_do_not_hide_values() {
        // A tenth of the rows are taken from every 50th cell of 500 rows.
        let mut random = StdRng::seed_from_u64(1);
        let in_cells = (0..5_000_000_u32).step_by(25_000).flat_map(|start| start..start + 500);
        let rows: Vec<u32> = in_cells.filter(|_| random.random_ratio(1, 10)).collect();
        let cells = SampledCells { of_row: rows.iter().map(|row| row / 500).collect(), scan_rate: 0.02 };
        // The length of the runs of equal values, and the number of values after which they repeat.
        for (run, period) in [(1_u32, 5_000_000_u32), (4, 1_250_000), (3137, 1594), (25_000, 200), (1, 10)] {
            let mut values = BTreeMap::<u32, Vec<usize>>::new();
            for (index, row) in rows.iter().enumerate() {
                values.entry(row / run % period).or_default().push(index);
            }
            let ndv = cells.estimate_ndv(values.into_values().map(Vec::into_iter), 0.002);
            assert!((0.5..2.0).contains(&(ndv / f64::from(period))), "{ndv} instead of {period}");
        }
    }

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
