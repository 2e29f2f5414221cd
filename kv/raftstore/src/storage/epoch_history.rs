//! Records of how a region's epoch has changed on this store: by entries of its log, or by snapshots. A merge
//! source uses them to prove that its target has changed without committing the merge.
//!
//! A *span* is the part of the log that a peer applies between its creation or a snapshot, and the next
//! snapshot or its removal. The epoch of the last snapshot is the start of the current span. A span that has
//! ended is recorded if it changed the epoch. The records outlive the peer, as its tombstone does.

use std::sync::Arc;

use prost::Message;
use rutile_kv_engine::{Cf, Engine, Error, IterOptions, Result, WriteBatch};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb::RegionEpoch;
use rutile_proto::raft_serverpb::{PeerState, RegionLocalState};

use crate::keys;

fn decode<M: Message + Default>(region_id: RegionId, record: &[u8]) -> Result<M> {
    M::decode(record).map_err(|error| Error::Corruption(format!("a record of region {region_id}: {error}")))
}

/// Returns the epoch of the last snapshot that a region has received, or zero if there was none.
pub(crate) fn snapshot_epoch(engine: &Engine, region_id: RegionId) -> Result<RegionEpoch> {
    decode(region_id, &engine.get(Cf::Raft, &keys::snapshot_epoch(region_id))?.unwrap_or_default())
}

/// Ends the current span in the `batch` that replaces the region's state, with a snapshot at epoch `next` or
/// with a tombstone.
pub(crate) fn end_span(
    engine: &Engine,
    batch: &mut WriteBatch,
    region_id: RegionId,
    next: Option<RegionEpoch>,
) -> Result<()> {
    let record = engine.get(Cf::Raft, &keys::region_state(region_id))?.unwrap_or_default();
    let state: RegionLocalState = decode(region_id, &record)?;
    let start = snapshot_epoch(engine, region_id)?;
    if state.state() != PeerState::Tombstone
        && let Some(end) = state.region.and_then(|region| region.region_epoch)
        && end != start
    {
        batch.put(Cf::Raft, &keys::ended_span(region_id, end.version, end.conf_ver), &start.encode_to_vec());
    }
    if let Some(next) = next {
        batch.put(Cf::Raft, &keys::snapshot_epoch(region_id), &next.encode_to_vec());
    }
    Ok(())
}

/// Returns the start of the first span that has ended at a later epoch than `epoch`.
pub(crate) fn start_of_span_past(
    engine: &Engine,
    region_id: RegionId,
    epoch: RegionEpoch,
) -> Result<Option<RegionEpoch>> {
    let options = IterOptions {
        lower: keys::ended_span(region_id, epoch.version, epoch.conf_ver + 1),
        upper: keys::ended_span(region_id, u64::MAX, u64::MAX),
        ..Default::default()
    };
    let mut spans = Arc::new(engine.snapshot()).iter(Cf::Raft, options);
    spans.seek_to_first()?.then(|| decode(region_id, spans.value())).transpose()
}
