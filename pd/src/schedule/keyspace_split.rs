//! Splits regions at keyspace boundaries.
//!
//! Clients iterate over regions until one ends past their range. Therefore no user range may be in the last
//! region, and no region boundary visible to a transactional client may fall inside a keyspace prefix.

use bytes::Bytes;
use rutile_proto::key::keyspace_bounds;
use rutile_proto::metapb::Region;

/// Returns the sorted keyspace boundaries inside a region, in PD's encoded form.
#[must_use]
pub fn split_keys(region: &Region, keyspace_ids: &[u32]) -> Vec<Bytes> {
    let inside =
        |key: &Bytes| *key > region.start_key && (region.end_key.is_empty() || *key < region.end_key);
    let mut keys: Vec<Bytes> =
        keyspace_ids.iter().flat_map(|id| keyspace_bounds(*id)).filter(inside).collect();
    keys.sort();
    keys.dedup();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_region_is_split_into_five_only_once() {
        let first_region = Region::default();
        let keys = split_keys(&first_region, &[0]);
        assert_eq!(keys, keyspace_bounds(0));
        let bounds: Vec<Bytes> = [Bytes::new()].into_iter().chain(keys).chain([Bytes::new()]).collect();
        for pair in bounds.windows(2) {
            let part = Region { start_key: pair[0].clone(), end_key: pair[1].clone(), ..Default::default() };
            assert!(split_keys(&part, &[0]).is_empty());
        }
        assert_eq!(split_keys(&first_region, &[0, 1]).len(), 6, "neighbours share a bound");
    }
}
