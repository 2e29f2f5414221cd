//! Peer lifecycle: creation by a split or snapshot, and destruction.

use std::sync::Arc;

use raft::eraftpb::{ConfChangeV2, Message};
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::metapb;

use super::StoreLoop;
use crate::api::RegionEvent;
use crate::context::StoreContext;
use crate::messages::{AdminCallback, ApplyMsg, ClearTask, PdEvent, StoreMsg};
use crate::peer::Peer;
use crate::storage::peer_storage::INIT_LOG_INDEX;
use crate::{metrics, region_error};

impl StoreLoop {
    /// Handles an applied split. This thread's new regions are registered first, so that every key always
    /// belongs to a region. They serve nothing until the next round, by which time the original has published
    /// its smaller range.
    pub(super) fn on_split(
        &mut self,
        region_id: RegionId,
        regions: Vec<Arc<metapb::Region>>,
        callback: Option<AdminCallback>,
    ) {
        let campaign = self.peers.get(region_id).is_some_and(|p| p.is_leader());
        let (original, new_regions) = regions.split_last().expect("a split has at least the original region");
        let (on_this_thread, on_other_threads): (Vec<_>, Vec<_>) =
            new_regions.iter().cloned().partition(|region| self.ctx.thread_of(region.id()) == self.index);
        for region in on_this_thread {
            self.create(region, campaign);
        }
        let term = self.peers.get(region_id).filter(|p| p.is_leader()).map(|p| p.term());
        let event = RegionEvent::Split { region_id, regions: regions.clone(), term };
        let ctx = Arc::clone(&self.ctx);
        // The original peer may have been removed from this store in the meantime, but the new regions were
        // not.
        if let Some(peer) = self.peers.get(region_id) {
            ctx.notify_then_publish(&event, || peer.on_split(&ctx, Arc::clone(original)));
        }
        tracing::info!(%region_id, regions = regions.len(), "region split");
        metrics::SPLITS.inc();
        let report = campaign || callback.is_some();
        let completion = Arc::new(SplitCompletion {
            regions: regions.clone(),
            callback: parking_lot::Mutex::new(callback),
            report,
            ctx,
        });
        for region in on_other_threads {
            let done = Arc::clone(&completion);
            let store = self.ctx.store_sender(region.id());
            let _ =
                store.send(StoreMsg::Create { region, campaign, on_created: Box::new(move || drop(done)) });
        }
        self.after_round.push(Box::new(move || drop(completion)));
    }

    /// Creates the peer of a split-off region and replays any buffered vote requests.
    pub(super) fn create(&mut self, region: Arc<metapb::Region>, campaign: bool) {
        let region_id = region.id();
        if self.peers.get(region_id).is_some_and(|p| p.is_initialized()) || self.clearing.contains(&region_id)
        {
            return;
        }
        let created = Peer::load(&self.ctx, region, INIT_LOG_INDEX);
        let mut peer = match created {
            Ok(peer) => peer,
            Err(error) => {
                self.ctx.engine.fail(error);
                return;
            }
        };
        peer.register(&self.ctx);
        let is_recreated = peer.suppress_votes_if_recreated(&self.ctx);
        if (campaign && !is_recreated) || peer.is_only_voter() {
            peer.campaign_without_pre_vote();
        }
        self.peers.insert(region_id, peer);
        self.mark_pending(region_id);
        for vote in self.votes.take(region_id) {
            self.step(&vote);
        }
    }

    pub(super) fn on_conf_change_applied(
        &mut self,
        region_id: RegionId,
        index: u64,
        changed: Option<(Arc<metapb::Region>, ConfChangeV2)>,
        callback: Option<AdminCallback>,
    ) {
        let region = changed.as_ref().map(|(region, _)| Arc::clone(region));
        let Some(peer) = self.peers.get(region_id) else { return };
        let removed = peer.on_conf_change_applied(&self.ctx, index, changed);
        let Some(region) = region else { return };
        if removed {
            self.destroy(region_id, (*region).clone());
        }
        if let Some(callback) = callback {
            callback(Ok(vec![(*region).clone()]));
        }
    }

    /// Destroys a peer. The region worker deletes its data, and its log is deleted once the tombstone is
    /// persisted. `tombstone` is the region at an epoch in which the peer is no longer a member.
    pub(super) fn destroy(&mut self, region_id: RegionId, tombstone: metapb::Region) {
        let Some(peer) = self.peers.remove(region_id) else { return };
        let region = Arc::clone(&peer.region);
        tracing::info!(%region_id, store_id = %self.ctx.store_id, peer_id = %peer.id(), "peer destroyed");
        self.clearing.insert(region_id);
        if peer.is_initialized() {
            self.ctx.registry.remove(&peer.handle);
            self.ctx.registry.reserve(region_id, &region.start_key, &region.end_key);
        }
        let target = peer.handle.merged.lock().take().map(|merged| merged.target);
        peer.shut_down(&self.ctx, &region_error::undetermined("the peer was removed"));
        let task = ClearTask { region_id, tombstone, target, keep_data: false, old_region: None };
        let _ = self.ctx.apply_sender(region_id).send(ApplyMsg::Clear(task));
        self.ctx.notify_then_publish(&RegionEvent::Destroyed { region }, || ());
    }

    pub(super) fn on_cleared(&mut self, region_id: RegionId) {
        self.clearing.remove(&region_id);
        self.ctx.registry.unreserve(region_id);
        self.batch.clean(region_id);
        self.sync = true;
    }

    pub(super) fn on_flushed_for_snapshot(
        &mut self,
        region_id: RegionId,
        from: &metapb::Peer,
        message: Message,
    ) {
        match self.peers.get(region_id) {
            Some(peer) if peer.id() == PeerId(message.to) => {
                peer.step_flushed_snapshot(&self.ctx, from, message);
                self.mark_pending(region_id);
            }
            // The range stays reserved for a newer peer, or for a cleanup in progress.
            Some(_) => {}
            None if self.clearing.contains(&region_id) => {}
            None => self.ctx.registry.unreserve(region_id),
        }
    }

    pub(super) fn on_snapshot_applied(&mut self, region_id: RegionId) {
        let Some(peer) = self.peers.get(region_id) else {
            self.ctx.registry.unreserve(region_id);
            return;
        };
        peer.finish_snapshot(&self.ctx);
        self.batch.delete_applying(region_id);
        self.sync = true;
        self.mark_pending(region_id);
    }

    /// Wakes hibernating followers, which have no other way to learn that their leader is down.
    pub(super) fn on_store_unreachable(&mut self, store_id: StoreId) {
        let woken = self.peers.store_unreachable(store_id);
        woken.into_iter().for_each(|region_id| self.mark_pending(region_id));
    }
}

/// Reports a split when dropped, after the last of its regions has been created.
struct SplitCompletion {
    regions: Vec<Arc<metapb::Region>>,
    callback: parking_lot::Mutex<Option<AdminCallback>>,
    /// Only the leader reports to PD.
    report: bool,
    ctx: Arc<StoreContext>,
}

impl Drop for SplitCompletion {
    fn drop(&mut self) {
        if let Some(callback) = self.callback.lock().take() {
            callback(Ok(self.regions.iter().map(|r| (**r).clone()).collect()));
        }
        if self.report {
            let _ = self.ctx.pd.send(PdEvent::Split { regions: std::mem::take(&mut self.regions) });
        }
    }
}
