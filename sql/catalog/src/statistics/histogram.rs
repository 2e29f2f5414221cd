//! Estimates the fraction of rows in which a column equals a key or lies in a range, from its frequent values
//! and histogram.

use super::model::ColumnStats;

/// One bound of a range. `key` is `None` if the value is unknown at plan time.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RangeBound {
    pub(super) key: Option<Vec<u8>>,
    pub(super) inclusive: bool,
}

impl ColumnStats {
    /// Estimates the fraction of rows whose value has this key.
    pub(super) fn equal_fraction(&self, key: &[u8]) -> f64 {
        if let Some(top) = self.top_n.iter().find(|top| top.key == key) {
            return top.fraction;
        }
        let Some(bucket) = self.histogram.buckets.iter().find(|bucket| bucket.high_key.as_slice() >= key)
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
        let above = |key: &[u8]| match low {
            Some(RangeBound { key: Some(low), inclusive }) => {
                key > low.as_slice() || (*inclusive && key == low.as_slice())
            }
            _ => true,
        };
        let below = |key: &[u8]| match high {
            Some(RangeBound { key: Some(high), inclusive }) => {
                key < high.as_slice() || (*inclusive && key == high.as_slice())
            }
            _ => true,
        };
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
        let mut sum = 0.0;
        for bucket in &self.histogram.buckets {
            if bucket.high_key.as_slice() < key || (inclusive && bucket.high_key == key) {
                sum += bucket.fraction;
                continue;
            }
            if bucket.low_key.as_slice() < key {
                let inner = (bucket.fraction - bucket.high_fraction).max(0.0);
                sum += inner * interpolate(&bucket.low_key, &bucket.high_key, key);
            }
            if inclusive && bucket.low_key.as_slice() <= key {
                let per_value =
                    (bucket.fraction - bucket.high_fraction).max(0.0) / (bucket.ndv - 1.0).max(1.0);
                sum += per_value.min(bucket.fraction);
            }
            break;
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
    let (low, high, key) = (number(low), number(high), number(key));
    if high <= low { 0.5 } else { ((key - low) / (high - low)).clamp(0.0, 1.0) }
}
