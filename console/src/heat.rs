//! Key access heat map, like TiDB's Key Visualizer. Performs no I/O.

use std::collections::BTreeMap;

use rutile_history::key_samples::Spot;
use rutile_history::keys::{self, KeyOwner};
use rutile_history::metrics::{HistorySample, SLOTS};

use crate::window::Window;

/// Limits per heat map, which bound the size of the page.
const OWNERS_MAX: usize = 20;
const BANDS_MAX: usize = 40;
const BANDS_PER_OWNER_MAX: usize = 16;

/// The accessed key range of a table or index, divided into equal bands.
pub struct Strip {
    pub owner: KeyOwner,
    /// Accesses per second, by band and slot.
    pub bands: Vec<[f64; SLOTS as usize]>,
    /// The most accessed key and its share of all accesses.
    pub hottest: (Vec<u8>, f64),
}

/// Returns the strips of the most accessed tables and indexes, in key order. `weight` selects the count to
/// use from each spot. Owners for which `is_shown` is false are left out.
pub fn strips(
    samples: &[HistorySample],
    window: Window,
    weight: impl Fn(&Spot) -> u64,
    is_shown: impl Fn(KeyOwner) -> bool,
) -> Vec<Strip> {
    let mut owners: BTreeMap<KeyOwner, BTreeMap<Vec<u8>, Vec<(usize, f64)>>> = BTreeMap::new();
    for sample in samples {
        let slot = window.position(sample).unwrap_or_default() as usize;
        for spot in sample.spots.iter().filter(|spot| weight(spot) > 0) {
            let key = spot.key();
            owners
                .entry(keys::split(&key).0)
                .or_default()
                .entry(key)
                .or_default()
                .push((slot, sample.per_second(weight(spot))));
        }
    }
    // Background catalog traffic would be the brightest line in an idle cluster.
    owners.retain(|owner, _| *owner != KeyOwner::Catalog && is_shown(*owner));
    let sum = |accesses: &Vec<(usize, f64)>| accesses.iter().map(|(_, rate)| rate).sum::<f64>();
    let mut owners: Vec<_> =
        owners.into_iter().map(|(owner, keys)| (keys.values().map(sum).sum::<f64>(), owner, keys)).collect();
    owners.sort_by(|a, b| b.0.total_cmp(&a.0));
    owners.truncate(OWNERS_MAX);
    owners.sort_by_key(|(_, owner, _)| *owner);
    let count = (BANDS_MAX / owners.len().max(1)).min(BANDS_PER_OWNER_MAX);
    let mut strips = Vec::new();
    for (total, owner, keys) in owners {
        // A scan that starts at the table or index prefix does not indicate where the keys are.
        let mut full_keys = keys.keys().filter(|key| !keys::split(key).1.is_empty()).map(Vec::as_slice);
        let bounds =
            (full_keys.clone().next().unwrap_or_default(), full_keys.next_back().unwrap_or_default());
        let mut strip =
            Strip { owner, bands: vec![[0.0; SLOTS as usize]; count], hottest: (Vec::new(), 0.0) };
        for (key, accesses) in &keys {
            let band = &mut strip.bands[((position(key, bounds) * count as f64) as usize).min(count - 1)];
            accesses.iter().for_each(|(slot, rate)| band[*slot] += rate);
            if sum(accesses) / total > strip.hottest.1 {
                strip.hottest = (key.clone(), sum(accesses) / total);
            }
        }
        strips.push(strip);
    }
    strips
}

/// Returns the key's relative position, from 0 at the smallest key to 1 at the largest.
fn position(key: &[u8], (min_key, max_key): (&[u8], &[u8])) -> f64 {
    let common = min_key.iter().zip(max_key).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        u64::from_be_bytes(std::array::from_fn(|index| key.get(common + index).copied().unwrap_or(0)))
    };
    number(key).saturating_sub(number(min_key)) as f64 / (number(max_key) - number(min_key)).max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use rutile_history::key_samples::{SPOTS_MAX, condense};
    use rutile_history::metrics::PERIODS;

    #[test]
    fn hot_key_appears_in_its_band() {
        let spot = |row: u64, writes| {
            Spot(format!("74{:016x}5f72{:016x}", 1u64 << 63 | 7, 1 << 63 | row), 0, writes)
        };
        let spots = condense((0..10_000).map(|row| spot(row, 1)).chain([spot(7_800, 5_000)]).collect());
        assert!(spots.len() < SPOTS_MAX);
        assert_eq!(spots.iter().map(Spot::accesses).sum::<u64>(), 15_000);
        let strips = strips(
            &[HistorySample { spots, ..HistorySample::default() }],
            Window::whole(PERIODS[0]),
            Spot::accesses,
            |_| true,
        );
        let bright: Vec<usize> =
            (0..BANDS_PER_OWNER_MAX).filter(|band| strips[0].bands[*band][0] > 2_000.0).collect();
        assert_eq!((bright, &strips[0].hottest.0), (vec![12], &spot(7_800, 0).key()));
    }
}
