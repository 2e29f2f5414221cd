//! Cleanup after merges that this store missed: destroys stale source peers so that the new owners of their
//! ranges can be created here.
//!
//! A region that other stores have merged serves no requests, but the local target may still need it to apply
//! `CommitMerge` from its log. Otherwise the source is destroyed. A target that nevertheless finds its source
//! missing requests a snapshot from its leader.

use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{PeerState, RaftMessage};

use super::StoreLoop;
use crate::messages::StoreMsg;
use crate::registry::RemoteMerge;

impl StoreLoop {
    /// Handles another store's report that a region was merged.
    pub(super) fn on_merged_elsewhere(
        &mut self,
        region_id: RegionId,
        target: &metapb::Region,
        epoch: metapb::RegionEpoch,
    ) {
        let now = self.ctx.clock.now();
        let Some(peer) = self.peers.get(region_id) else { return };
        let since = {
            let mut merged = peer.handle.merged.lock();
            let since = merged.as_ref().map_or(now, |previous| previous.since);
            *merged = Some(Box::new(RemoteMerge { target: target.clone(), epoch, since }));
            since
        };
        let timed_out = now.saturating_sub(since) >= self.ctx.config.leaderless_max.0;
        if !self.target_may_need_source(target, timed_out) {
            self.destroy_merged(region_id);
        }
    }

    /// Returns whether the local target may still absorb the source by applying its log. `target` is the
    /// region immediately after the merge. `timed_out` means that a missing target would have appeared by
    /// now.
    fn target_may_need_source(&self, target: &metapb::Region, timed_out: bool) -> bool {
        let epoch = |r: &metapb::Region| r.region_epoch.unwrap_or_default();
        let has_peer = || !timed_out && target.peers.iter().any(|p| p.store_id() == self.ctx.store_id);
        let Some(state) = self.ctx.load_region_state(target.id()) else {
            // An unapplied split may still create the target.
            return has_peer();
        };
        let local_epoch = state.region.as_ref().map(epoch).unwrap_or_default();
        match state.state() {
            PeerState::Tombstone => has_peer() && local_epoch.conf_ver < epoch(target).conf_ver,
            _ => local_epoch.version < epoch(target).version,
        }
    }

    /// Destroys local regions that were merged elsewhere and that block the new owner of their range.
    pub(super) fn destroy_merged_overlaps(&self, message: &RaftMessage) {
        let version = message.region_epoch.unwrap_or_default().version;
        for (region_id, merged) in self.ctx.registry.merged_in(&message.start_key, &message.end_key) {
            let target_id = merged.target.id();
            let newer = version > merged.version() && target_id != message.region_id();
            if newer && self.ctx.load_region_state(target_id).is_none() {
                let _ = self.ctx.store_sender(region_id).send(StoreMsg::DestroyMerged { region_id });
            }
        }
    }

    /// Destroys the source of a merge that this store missed.
    pub(super) fn destroy_merged(&mut self, region_id: RegionId) {
        let state = self.ctx.load_region_state(region_id).map(|state| state.state());
        let Some(peer) = self.peers.get(region_id) else { return };
        if (peer.is_initialized() && state == Some(PeerState::Tombstone)) || peer.is_applying_snapshot() {
            // The target is about to report that it absorbed the range, or a snapshot must finish first.
            return;
        }
        let Some(merged) = peer.handle.merged.lock().as_deref().cloned() else { return };
        let local_epoch = peer.region.region_epoch.unwrap_or_default();
        let epoch = metapb::RegionEpoch {
            conf_ver: merged.epoch.conf_ver.max(local_epoch.conf_ver + 1),
            version: merged.epoch.version.max(local_epoch.version),
        };
        let tombstone =
            metapb::Region { peers: Vec::new(), region_epoch: Some(epoch), ..(*peer.region).clone() };
        self.destroy(region_id, tombstone);
    }

    /// Handles an entry that cannot be applied here because a merge source or an SST file is missing.
    pub(super) fn on_snapshot_needed(&mut self, region_id: RegionId) {
        if let Some(peer) = self.peers.get(region_id) {
            peer.set_needs_snapshot();
            self.mark_pending(region_id);
        }
    }
}
