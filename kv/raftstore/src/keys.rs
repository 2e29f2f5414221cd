//! Keys of the store-local records in the `raft` column family.
//!
//! Layout: `0x01` | region ID (8 bytes, big-endian) | kind (1 byte) | suffix of that kind, so all records of
//! a region are adjacent.

use rutile_proto::ids::{RegionId, Timestamp};

/// First byte of local records.
const LOCAL_PREFIX: u8 = 0x01;
const APPLY_STATE: u8 = 0x01;
const REGION_STATE: u8 = 0x02;
const GC_PROGRESS: u8 = 0x03;
const SNAPSHOT_EPOCH: u8 = 0x04;
const ENDED_SPAN: u8 = 0x05;
/// Lower bound of all per-region records.
pub const REGIONS_MIN: &[u8] = &[LOCAL_PREFIX];
/// Upper bound of all per-region records. The engine uses the keys with this prefix.
pub const REGIONS_MAX: &[u8] = &[LOCAL_PREFIX + 1];

/// Key of the store's identity, which ties the engine's data to its Raft logs.
pub const STORE_IDENT: &[u8] = &[LOCAL_PREFIX - 1, 0x01];
/// Key of the ID of the cluster's first region, on the store that created it. The engine uses the next key.
pub(crate) const FIRST_REGION: &[u8] = &[LOCAL_PREFIX - 1, 0x02];
/// Key of the cluster's IDs on a recovered store: the former IDs and then the current ID, each big-endian.
pub const CLUSTER_IDS: &[u8] = &[LOCAL_PREFIX - 1, 0x10];
/// Prefix of the records of [destroyed ranges](super::storage::destroyed_ranges). Release 0.5 never reads
/// them.
const DESTROYED_RANGE: &[u8] = &[LOCAL_PREFIX - 1, 0x11];

fn local_key(region_id: RegionId, kind: u8) -> [u8; 10] {
    let mut key = [LOCAL_PREFIX; 10];
    key[1..9].copy_from_slice(&region_id.get().to_be_bytes());
    key[9] = kind;
    key
}

/// Returns the key of a region's `RaftApplyState`.
pub fn apply_state(region_id: RegionId) -> [u8; 10] {
    local_key(region_id, APPLY_STATE)
}

/// Returns the key of a region's `RegionLocalState`.
pub(crate) fn region_state(region_id: RegionId) -> [u8; 10] {
    local_key(region_id, REGION_STATE)
}

/// Returns the key of a region's `GcProgress`.
pub(crate) fn gc_progress(region_id: RegionId) -> [u8; 10] {
    local_key(region_id, GC_PROGRESS)
}

/// Returns the key of the `RegionEpoch` of the last snapshot that a region has received.
pub(crate) fn snapshot_epoch(region_id: RegionId) -> [u8; 10] {
    local_key(region_id, SNAPSHOT_EPOCH)
}

/// Returns the key of the `RegionEpoch` at the start of the [span](super::storage::epoch_history) that has
/// ended at this version and `conf_ver`. A region's keys are in the order of these epochs.
pub(crate) fn ended_span(region_id: RegionId, version: u64, conf_ver: u64) -> Vec<u8> {
    [&local_key(region_id, ENDED_SPAN)[..], &version.to_be_bytes(), &conf_ver.to_be_bytes()].concat()
}

/// Returns the key under which the end of a destroyed range is stored. The keys are in the order of
/// `destroyed_at`.
pub(crate) fn destroyed_range(destroyed_at: Timestamp, start: &[u8]) -> Vec<u8> {
    [DESTROYED_RANGE, &destroyed_at.0.to_be_bytes(), start].concat()
}

/// Returns the `start` in a key of [`destroyed_range`].
pub(crate) fn start_of_destroyed_range(key: &[u8]) -> &[u8] {
    &key[DESTROYED_RANGE.len() + size_of::<u64>()..]
}

/// Returns the region ID if `key` is the key of a `RegionLocalState`.
pub fn decode_region_state_key(key: &[u8]) -> Option<RegionId> {
    match key {
        [LOCAL_PREFIX, id @ .., REGION_STATE] => Some(RegionId(u64::from_be_bytes(id.try_into().ok()?))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        assert_eq!(decode_region_state_key(&region_state(RegionId(7))), Some(RegionId(7)));
        assert_eq!(decode_region_state_key(&apply_state(RegionId(7))), None);
        assert_eq!(decode_region_state_key(&ended_span(RegionId(7), 1, REGION_STATE.into())), None);
        assert!(
            region_state(RegionId(u64::MAX))[..] < *REGIONS_MAX
                && region_state(RegionId::UNSET)[..] > *REGIONS_MIN
        );
    }
}
