//! Sampled key accesses, and their reduction to a bounded number of hot spots.

use serde::{Deserialize, Serialize};

use crate::keys;

/// Adjacent spots are merged if together they account for at most `1 / MERGE_DIVISOR` of a sample's accesses.
const MERGE_DIVISOR: u64 = 96;
pub const SPOTS_MAX: usize = 256;
/// Number of spots, the hottest, that keep their keys as the stores have sampled them.
pub const HOT_KEYS_MAX: usize = 50;
/// Length to which the keys of the other spots are truncated. That is enough to place them in a heat map.
const COLD_KEY_BYTES_MAX: usize = 40;

/// A hex-encoded key, with the number of reads and writes at or near it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Spot(pub String, pub u64, pub u64);

impl Spot {
    pub fn key(&self) -> Vec<u8> {
        hex::decode(&self.0).unwrap_or_default()
    }

    pub fn accesses(&self) -> u64 {
        self.1 + self.2
    }
}

/// Merges spots into a smaller set with about the same distribution. A hot key remains a spot of its own.
pub fn condense(mut spots: Vec<Spot>) -> Vec<Spot> {
    let threshold = spots.iter().map(Spot::accesses).sum::<u64>() / MERGE_DIVISOR;
    spots.sort_by(|a, b| a.0.cmp(&b.0));
    for limit in [0, threshold] {
        spots.dedup_by(|next, spot| {
            let merges = next.0 == spot.0
                || next.accesses() + spot.accesses() <= limit
                    && keys::split(&next.key()).0 == keys::split(&spot.key()).0;
            if merges {
                // Pick the surviving key at random, weighted by accesses. Otherwise spots would drift towards
                // smaller keys.
                if rand::random_range(0..=next.accesses() + spot.accesses()) < next.accesses() {
                    std::mem::swap(&mut next.0, &mut spot.0);
                }
                spot.1 += next.1;
                spot.2 += next.2;
            }
            merges
        });
    }
    spots.sort_by_key(|spot| std::cmp::Reverse(spot.accesses()));
    spots.truncate(SPOTS_MAX);
    for spot in spots.iter_mut().skip(HOT_KEYS_MAX) {
        spot.0.truncate(2 * COLD_KEY_BYTES_MAX);
    }
    spots
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hottest_spots_keep_long_keys() {
        let spots = condense((0..90).map(|byte: u8| Spot(hex::encode([byte; 200]), 1000, 0)).collect());
        let lengths: Vec<usize> = spots.iter().map(|spot| spot.key().len()).collect();
        assert_eq!(lengths[..HOT_KEYS_MAX], [200; HOT_KEYS_MAX]);
        assert_eq!(lengths[HOT_KEYS_MAX..], [COLD_KEY_BYTES_MAX; 90 - HOT_KEYS_MAX]);
    }
}
