//! Coordinates a merge between the source and target peers on one store.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_proto::ids::RegionId;
use rutile_proto::metapb;

use super::StoreLoop;
use crate::api::RegionEvent;
use crate::apply::merge::merged_tombstone;
use crate::command::CommitMergeCommand;
use crate::messages::{AdminCallback, ApplyMsg, ClearTask, StoreMsg};
use crate::{metrics, region_error};

impl StoreLoop {
    pub(super) fn propose_merge(
        &mut self,
        region_id: RegionId,
        epoch: Option<metapb::RegionEpoch>,
        target: metapb::Region,
        callback: AdminCallback,
    ) {
        match self.peers.get(region_id) {
            Some(peer) => {
                peer.propose_merge(&self.ctx, epoch, target, callback);
                self.mark_pending(region_id);
            }
            None => callback(Err(region_error::region_not_found(region_id))),
        }
    }

    pub(super) fn propose_commit_merge(&mut self, region_id: RegionId, commit: &CommitMergeCommand) {
        if let Some(peer) = self.peers.get(region_id) {
            peer.propose_commit_merge(&self.ctx, commit);
            self.mark_pending(region_id);
        }
    }

    /// Makes the source catch up for a target that is waiting for it.
    pub(super) fn catch_up(&mut self, region_id: RegionId, target_id: RegionId, commit: &CommitMergeCommand) {
        if self.ctx.raft_log.is_fenced(region_id).is_ok_and(|is_fenced| is_fenced) {
            // The source will never apply its prepare.
            let _ = self.ctx.store_sender(target_id).send(StoreMsg::NeedsSnapshot { region_id: target_id });
            return;
        }
        match self.peers.get(region_id) {
            Some(peer) if !peer.is_applying_snapshot() => {
                peer.catch_up(&self.ctx, target_id, commit);
                self.mark_pending(region_id);
            }
            // A split or snapshot is about to create the source. The target checks again on the next tick.
            _ => self.waiting_targets.push(target_id),
        }
    }

    /// Extends the target before removing the source, so that every key always belongs to a region.
    pub(super) fn on_merge_committed(
        &mut self,
        region_id: RegionId,
        region: Arc<metapb::Region>,
        source: &metapb::Region,
        term: u64,
        callback: Option<AdminCallback>,
    ) {
        if let Some(peer) = self.peers.get(region_id) {
            let state = self.ctx.registry.get(source.id()).map(|source| source.handover.lock().clone());
            // In a later term, another leader may already have served the source's keys.
            if let Some(state) = state.filter(|state| !state.is_empty())
                && peer.is_leader()
                && peer.term() == term
            {
                let region = Arc::clone(&region);
                self.ctx.notify_then_publish(&RegionEvent::Inherited { region, term, state }, || ());
            }
            peer.on_merge_committed(&self.ctx, Arc::clone(&region));
        }
        if let Some(handle) = self.ctx.registry.get(source.id()) {
            self.ctx.registry.remove(&handle);
            let size = handle.approximate_size.load(Ordering::Relaxed);
            if let Some(target) = self.ctx.registry.get(region_id) {
                target.approximate_size.fetch_add(size, Ordering::Relaxed);
            }
        }
        tracing::info!(%region_id, source = %source.id(), store_id = %self.ctx.store_id, "regions merged");
        metrics::MERGES.inc();
        let merged = StoreMsg::Merged { region_id: source.id(), tombstone: merged_tombstone(source) };
        let _ = self.ctx.store_sender(source.id()).send(merged);
        if let Some(callback) = callback {
            callback(Ok(vec![(*region).clone()]));
        }
    }

    /// Destroys the source peer of a merge, keeping its data.
    pub(super) fn on_merged(&mut self, region_id: RegionId, tombstone: metapb::Region) {
        let Some(peer) = self.peers.remove(region_id) else { return };
        let region = Arc::clone(&peer.region);
        self.clearing.insert(region_id);
        // Entries proposed after the prepare are never applied on any store.
        peer.shut_down(&self.ctx, &region_error::region_not_found(region_id));
        let task = ClearTask { region_id, tombstone, target: None, keep_data: true, old_region: None };
        let _ = self.ctx.apply_sender(region_id).send(ApplyMsg::Clear(task));
        self.ctx.notify_then_publish(&RegionEvent::Destroyed { region }, || ());
    }
}
