//! Reads the states of all regions from the engine.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use rutile_kv_engine::{Cf, Engine, Error, IterOptions, Result};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{MergeState, PeerState, RaftApplyState, RegionLocalState};

use crate::keys;

/// Returns the error for a record of a region that cannot be decoded.
pub(crate) fn corrupt(engine: &Engine, region_id: RegionId, record: &str) -> Error {
    let dir = engine.dir().display();
    Error::Corruption(format!("{dir}: {record} of region {region_id} cannot be decoded"))
}

/// A region's records in the engine.
pub struct PersistedRegion {
    pub region: metapb::Region,
    pub kind: PeerState,
    pub applied: Option<u64>,
    pub(crate) merge: Option<MergeState>,
}

/// Returns the regions in the engine, with their applied indexes.
///
/// # Errors
///
/// Fails if the engine cannot be read or a record is corrupt.
pub fn load_region_states(engine: &Engine) -> Result<BTreeMap<RegionId, PersistedRegion>> {
    let snapshot = Arc::new(engine.snapshot());
    let options = IterOptions {
        lower: keys::REGIONS_MIN.to_vec(),
        upper: keys::REGIONS_MAX.to_vec(),
        ..Default::default()
    };
    let mut iter = snapshot.iter(Cf::Raft, options);
    let mut states = BTreeMap::new();
    let mut valid = iter.seek_to_first()?;
    while valid {
        if let Some(id) = keys::decode_region_state_key(iter.key()) {
            let state =
                RegionLocalState::decode(iter.value()).map_err(|_| corrupt(engine, id, "the state"))?;
            let kind = state.state();
            let mut region = state.region.ok_or_else(|| corrupt(engine, id, "the (empty) state"))?;
            region.peers.shrink_to_fit();
            let applied = match snapshot.get(Cf::Raft, &keys::apply_state(id))? {
                Some(applied) => {
                    let applied = RaftApplyState::decode(applied);
                    Some(applied.map_err(|_| corrupt(engine, id, "the apply state"))?.applied_index)
                }
                None => None,
            };
            let region = metapb::Region { id: id.get(), ..region };
            states.insert(id, PersistedRegion { region, kind, applied, merge: state.merge_state });
        }
        valid = iter.next()?;
    }
    Ok(states)
}
