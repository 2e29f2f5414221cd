//! The assignment of regions to store threads and apply threads.
//!
//! It depends only on the region's id and the number of threads, so all messages for a region take the same
//! queue for as long as the store runs.

use rutile_proto::ids::RegionId;

/// 2^64 divided by the golden ratio.
const FIBONACCI_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// Returns which of `count` threads serves a region.
///
/// Regions and their peers draw their ids from one sequence, so with three replicas the region ids are four
/// apart, and a remainder would leave most threads idle. Fibonacci hashing spreads such progressions evenly.
pub(super) fn index_of(region_id: RegionId, count: usize) -> usize {
    let fraction = region_id.get().wrapping_mul(FIBONACCI_MULTIPLIER) >> 32;
    ((fraction * count as u64) >> 32) as usize
}

/// Returns the element for a region's thread, from a list with one for each thread.
pub(super) fn of_region<T>(threads: &[T], region_id: RegionId) -> &T {
    &threads[index_of(region_id, threads.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_spread_evenly_whatever_the_distance_between_their_ids() {
        const REGIONS_PER_THREAD: usize = 32;
        for count in 1..=16 {
            for distance in 1..=8 {
                let mut regions = vec![0usize; count];
                for number in 0..count * REGIONS_PER_THREAD {
                    regions[index_of(RegionId(1000 + number as u64 * distance), count)] += 1;
                }
                let is_even = regions.iter().all(|regions| regions.abs_diff(REGIONS_PER_THREAD) <= 4);
                assert!(is_even, "ids {distance} apart: {regions:?}");
            }
        }
    }
}
