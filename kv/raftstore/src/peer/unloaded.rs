//! Unloading of idle peers: only the state that cannot be read from elsewhere stays in memory.
//!
//! When everything is applied, no request is pending and all members have the whole log, Raft's state can be
//! rebuilt from a few numbers. This applies to hibernating peers, and to the leader of a single-member region
//! that has been idle for a while.

use std::sync::Arc;

use raft::eraftpb::HardState;
use raft::{INVALID_ID, StateRole};
use rutile_kv_engine::{Error, Result};
use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::RaftTruncatedState;

use super::Peer;
use crate::context::StoreContext;
use crate::lease::Pledge;
use crate::registry::RegionHandle;
use crate::storage::peer_storage::{LogBounds, PeerStorage};

/// The compact state of an unloaded peer.
pub(crate) struct UnloadedPeer {
    handle: Arc<RegionHandle>,
    term: u64,
    vote: PeerId,
    leader_id: PeerId,
    last_index: u64,
    last_term: u64,
    truncated: RaftTruncatedState,
    /// ID of the last read index request. IDs are never reused, because old responses may still be in flight.
    last_read_id: u64,
    pledge: Option<Pledge>,
    hibernating: bool,
}

impl UnloadedPeer {
    /// Returns whether the peer follows a leader on the given store, and so must wake if that store is
    /// unreachable.
    pub(crate) fn has_leader_on(&self, store_id: StoreId) -> bool {
        let region = Arc::clone(&self.handle.delegate().region);
        let is_leader_on_store = |p: &metapb::Peer| p.id() == self.leader_id && p.store_id() == store_id;
        self.handle.peer_id() != self.leader_id && region.peers.iter().any(is_leader_on_store)
    }
}

impl Peer {
    /// Returns the compact state of an idle peer, or `None` if it must stay loaded.
    pub(crate) fn try_unload(&self, ctx: &StoreContext) -> Option<UnloadedPeer> {
        let raft = &self.raft.raft;
        let has_stable_role = match raft.state {
            StateRole::Leader => self.is_leader,
            StateRole::Follower => !self.is_leader && raft.leader_id != INVALID_ID,
            _ => false,
        };
        let can_unload = ctx.config.hibernate_ticks != 0
            && (self.is_hibernating() || self.is_only_member())
            && has_stable_role
            && !self.is_pending
            && self.is_initialized()
            && self.is_quiescent()
            && !self.raft.has_ready()
            && !raft.has_pending_conf()
            && self.applying_conf_changes.is_empty()
            && (!self.is_leader || self.last_applying_index >= self.lease_barrier)
            && self.vote_suppression_ticks == 0
            && self.snapshot_awaiting_flush.is_none()
            && self.checksums.is_empty()
            && self.pending_prepares == 0
            && self.pending_splits == 0
            && !self.raft.store().has_snapshots();
        can_unload.then(|| UnloadedPeer {
            handle: Arc::clone(&self.handle),
            term: raft.term,
            vote: PeerId(raft.vote),
            leader_id: PeerId(raft.leader_id),
            last_index: raft.raft_log.last_index(),
            last_term: raft.raft_log.last_term(),
            truncated: *self.raft.store().truncated(),
            last_read_id: self.reads.last_id(),
            pledge: self.leader_watch.pledge.clone(),
            hibernating: self.is_hibernating(),
        })
    }

    /// Returns whether this peer is the only member, and so can be unloaded without hibernating first.
    pub(super) fn is_only_member(&self) -> bool {
        self.region.peers.len() == 1
    }

    /// Rebuilds a peer from its unloaded state.
    pub(crate) fn reload(ctx: &StoreContext, unloaded: &UnloadedPeer) -> Result<Self> {
        let UnloadedPeer { handle, last_index, last_term, .. } = unloaded;
        let region = Arc::clone(&handle.delegate().region);
        let Some(peer) = ctx.local_peer(&region).copied() else {
            return Err(Error::Corruption(format!(
                "region {} has no peer on store {}",
                region.id(),
                ctx.store_id
            )));
        };
        let hard_state = HardState {
            term: unloaded.term,
            vote: unloaded.vote.get(),
            commit: *last_index,
            ..Default::default()
        };
        let bounds =
            LogBounds { truncated: unloaded.truncated, last_index: *last_index, last_term: *last_term };
        let storage =
            PeerStorage::resume(ctx.engine.clone(), ctx.raft_log.clone(), &region, hard_state, &bounds);
        let mut reloaded = Self::build(ctx, region, peer, storage, *last_index, Some(Arc::clone(handle)))?;
        reloaded.restore_role(unloaded);
        reloaded.reads.resume_at(unloaded.last_read_id);
        reloaded.leader_watch.pledge = unloaded.pledge.clone();
        reloaded.hibernation.resume(unloaded.hibernating);
        Ok(reloaded)
    }

    /// Restores the peer's role. Raft starts as a follower without a leader, but no state of the term was
    /// lost, so the peer can continue as before.
    fn restore_role(&mut self, unloaded: &UnloadedPeer) {
        let raft = &mut self.raft.raft;
        raft.become_follower(unloaded.term, unloaded.leader_id.get());
        if unloaded.leader_id == self.peer.id() {
            raft.state = StateRole::Leader;
            for (_, progress) in raft.mut_prs().iter_mut() {
                progress.matched = unloaded.last_index;
                progress.committed_index = unloaded.last_index;
                progress.recent_active = true;
                progress.become_replicate();
            }
            self.is_leader = true;
        }
        // Discard the `Ready` for the role change, which is not a real transition.
        if self.raft.has_ready() {
            let ready = self.raft.ready();
            let is_empty = ready.entries().is_empty() && ready.hs().is_none() && ready.messages().is_empty();
            assert!(is_empty, "region {} has pending work after reloading", self.region.id());
            let light = self.raft.advance_append(ready);
            assert!(
                light.committed_entries().is_empty(),
                "region {} committed entries while unloaded",
                self.region.id()
            );
        }
    }
}
