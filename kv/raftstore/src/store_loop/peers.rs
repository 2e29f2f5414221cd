//! The peers of one store thread, both active and unloaded.

use std::sync::Arc;

use ahash::AHashMap;
use rutile_proto::ids::{RegionId, StoreId};

use crate::context::StoreContext;
use crate::messages::PeerProgress;
use crate::peer::{Peer, UnloadedPeer};

/// Peers by region ID. An unloaded peer is reloaded on access.
pub(super) struct Peers {
    ctx: Arc<StoreContext>,
    active: AHashMap<RegionId, Box<Peer>>,
    unloaded: AHashMap<RegionId, Box<UnloadedPeer>>,
}

impl Peers {
    pub(super) fn new(ctx: Arc<StoreContext>) -> Self {
        Self { ctx, active: AHashMap::new(), unloaded: AHashMap::new() }
    }

    /// Returns a region's peer, or `None` if there is none or reloading it failed.
    pub(super) fn get(&mut self, region_id: RegionId) -> Option<&mut Peer> {
        if let Some(unloaded) = self.unloaded.remove(&region_id) {
            match Peer::reload(&self.ctx, &unloaded) {
                Ok(peer) => drop(self.active.insert(region_id, Box::new(peer))),
                Err(error) => self.ctx.engine.fail(error),
            }
        }
        self.active.get_mut(&region_id).map(|peer| &mut **peer)
    }

    pub(super) fn insert(&mut self, region_id: RegionId, peer: Peer) {
        self.active.insert(region_id, Box::new(peer));
    }

    pub(super) fn remove(&mut self, region_id: RegionId) -> Option<Box<Peer>> {
        self.get(region_id)?;
        self.active.remove(&region_id)
    }

    /// Returns the progress of the active peers that vote.
    pub(super) fn progress(&self) -> Vec<(RegionId, PeerProgress)> {
        self.active.iter().filter_map(|(region_id, peer)| Some((*region_id, peer.progress()?))).collect()
    }

    /// Unloads a peer if it is idle.
    pub(super) fn try_unload(&mut self, region_id: RegionId) {
        let unloaded = self.active.get(&region_id).and_then(|peer| peer.try_unload(&self.ctx));
        if let Some(resting) = unloaded {
            self.active.remove(&region_id);
            self.unloaded.insert(region_id, Box::new(resting));
            // Release the capacity that was needed when many peers were active at startup.
            let active_count = self.active.len();
            if active_count * 4 < self.active.capacity() {
                self.active.shrink_to(active_count * 2);
            }
        }
    }

    /// Notifies and wakes the peers whose leader is on an unreachable store, and returns their region IDs.
    pub(super) fn store_unreachable(&mut self, store_id: StoreId) -> Vec<RegionId> {
        let unloaded = self.unloaded.iter().filter(|(_, p)| p.has_leader_on(store_id)).map(|(id, _)| *id);
        let mut affected: Vec<RegionId> = unloaded.chain(self.active.keys().copied()).collect();
        affected.sort_unstable();
        affected.retain(|id| self.get(*id).is_some_and(|peer| peer.on_store_unreachable(store_id)));
        affected
    }
}
