//! Estimates the fraction of rows that have a key or lie in a range: for a column from its frequent values
//! and histogram, and for an index from its quantiles.

use super::model::{ColumnStats, IndexStats, Quantile};

/// The key of NULL, which sorts before all values.
pub(super) const NULL_KEY: [u8; 1] = [0];

/// One bound of a range. `key` is `None` if the value is unknown at plan time.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RangeBound {
    pub(super) key: Option<Vec<u8>>,
    pub(super) inclusive: bool,
}

impl RangeBound {
    /// Returns whether `key` is not below this lower bound.
    pub(super) fn admits_above(&self, key: &[u8]) -> bool {
        self.key.as_deref().is_none_or(|low| key > low || (self.inclusive && key == low))
    }

    /// Returns whether `key` is not above this upper bound.
    pub(super) fn admits_below(&self, key: &[u8]) -> bool {
        self.key.as_deref().is_none_or(|high| key < high || (self.inclusive && key == high))
    }
}

impl IndexStats {
    /// Returns the quantiles whose leading columns have these keys.
    pub(super) fn quantiles_with(&self, keys: &[&[u8]]) -> &[Quantile] {
        let order = |quantile: &Quantile| {
            quantile.keys.iter().take(keys.len()).map(Vec::as_slice).cmp(keys.iter().copied())
        };
        let rest = &self.quantiles[self.quantiles.partition_point(|quantile| order(quantile).is_lt())..];
        &rest[..rest.partition_point(|quantile| order(quantile).is_eq())]
    }

    /// Counts the quantiles whose leading columns have these keys, and whose next column is between two
    /// bounds.
    pub(super) fn count_between(
        &self,
        keys: &[&[u8]],
        low: Option<&RangeBound>,
        high: Option<&RangeBound>,
    ) -> usize {
        let quantiles = self.quantiles_with(keys);
        let next = keys.len();
        let start = quantiles.partition_point(|quantile| {
            let key = &quantile.keys[next];
            *key == NULL_KEY || low.is_some_and(|low| !low.admits_above(key))
        });
        quantiles[start..]
            .partition_point(|quantile| high.is_none_or(|high| high.admits_below(&quantile.keys[next])))
    }
}

impl ColumnStats {
    /// Returns whether a key is not a frequent value and lies outside the histogram.
    pub(super) fn is_unseen(&self, key: &[u8]) -> bool {
        let buckets = &self.histogram.buckets;
        let is_outside = buckets.first().is_none_or(|first| key < first.low_key.as_slice())
            || buckets.last().is_none_or(|last| key > last.high_key.as_slice());
        is_outside && self.top_n.iter().all(|top| top.key != key)
    }

    /// Extends the histogram of a column that ascends with the table by `growth` times its width. Returns the
    /// part of the extension between two bounds, in the same unit, or `None` unless the keys are numbers.
    pub(super) fn extension_between(
        &self,
        growth: f64,
        low: Option<&RangeBound>,
        high: Option<&RangeBound>,
    ) -> Option<f64> {
        let number = |key: &[u8]| Some(i128::from(u64::from_be_bytes(key.get(1..)?.try_into().ok()?)));
        let first = number(&self.histogram.buckets.first()?.low_key)?;
        let last = number(&self.histogram.buckets.last()?.high_key)?;
        let position = |bound: Option<&RangeBound>, unbounded: f64| match bound {
            Some(RangeBound { key: Some(key), .. }) => {
                Some(((number(key)? - last) as f64 / (last - first).max(1) as f64).clamp(0.0, growth))
            }
            _ => Some(unbounded),
        };
        Some((position(high, growth)? - position(low, 0.0)?).max(0.0))
    }

    /// Estimates the fraction of rows whose value has this key.
    pub(super) fn equal_fraction(&self, key: &[u8]) -> f64 {
        if let Some(top) = self.top_n.iter().find(|top| top.key == key) {
            return top.fraction;
        }
        let buckets = &self.histogram.buckets;
        let Some(bucket) = buckets.get(buckets.partition_point(|bucket| bucket.high_key.as_slice() < key))
        else {
            // The key is above all sampled values: it is either new or absent.
            return if self.histogram.buckets.is_empty() && !self.top_n.is_empty() {
                0.0
            } else {
                self.other_fraction().min(self.average_fraction())
            };
        };
        if bucket.high_key == key {
            return bucket.high_fraction;
        }
        let other_values = (bucket.ndv - 1.0).max(1.0);
        let per_value = ((bucket.fraction - bucket.high_fraction) / other_values).max(0.0);
        if per_value > 0.0 { per_value } else { self.other_fraction() }
    }

    /// Estimates the fraction of rows between two bounds.
    pub(super) fn range_fraction(&self, low: Option<&RangeBound>, high: Option<&RangeBound>) -> f64 {
        let above = |key: &[u8]| low.is_none_or(|low| low.admits_above(key));
        let below = |key: &[u8]| high.is_none_or(|high| high.admits_below(key));
        let top: f64 =
            self.top_n.iter().filter(|top| above(&top.key) && below(&top.key)).map(|top| top.fraction).sum();
        let up_to = |end: Option<&RangeBound>, is_low: bool| match end {
            Some(RangeBound { key: Some(key), inclusive }) => self.fraction_below(key, *inclusive != is_low),
            _ if is_low => 0.0,
            _ => self.histogram.buckets.iter().map(|bucket| bucket.fraction).sum(),
        };
        let in_histogram = (up_to(high, false) - up_to(low, true)).max(0.0);
        (top + in_histogram).clamp(0.0, 1.0)
    }

    /// Estimates the fraction of rows that are in the histogram and below `key`, or equal to it if
    /// `inclusive`.
    fn fraction_below(&self, key: &[u8], inclusive: bool) -> f64 {
        let buckets = &self.histogram.buckets;
        let before = buckets.partition_point(|bucket| {
            bucket.high_key.as_slice() < key || (inclusive && bucket.high_key == key)
        });
        let mut sum: f64 = buckets[..before].iter().map(|bucket| bucket.fraction).sum();
        if let Some(bucket) = buckets.get(before) {
            if bucket.low_key.as_slice() < key {
                let inner = (bucket.fraction - bucket.high_fraction).max(0.0);
                sum += inner * interpolate(&bucket.low_key, &bucket.high_key, key);
            }
            if inclusive && bucket.low_key.as_slice() <= key {
                let per_value =
                    (bucket.fraction - bucket.high_fraction).max(0.0) / (bucket.ndv - 1.0).max(1.0);
                sum += per_value.min(bucket.fraction);
            }
        }
        sum
    }
}

/// Interpolates the position of `key` between `low` and `high`, from 0 to 1, using the bytes after their
/// common prefix.
fn interpolate(low: &[u8], high: &[u8], key: &[u8]) -> f64 {
    let common = low.iter().zip(high).take_while(|(a, b)| a == b).count();
    let number = |bytes: &[u8]| {
        let mut padded = [0u8; 8];
        let rest = bytes.get(common..).unwrap_or_default();
        let len = rest.len().min(8);
        padded[..len].copy_from_slice(&rest[..len]);
        u64::from_be_bytes(padded) as f64
    };
    let low = number(low);
    let high = number(high);
    let key = number(key);
    if high <= low { 0.5 } else { ((key - low) / (high - low)).clamp(0.0, 1.0) }
}
