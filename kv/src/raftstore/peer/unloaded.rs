//! Unloading of idle peers: only the state that cannot be read from elsewhere stays in memory.
//!
//! When everything is applied, no request is pending and all members have the whole log, Raft's state can be
//! rebuilt from a few numbers. This applies to hibernating peers, and to the leader of a single-member region
//! that has been idle for a while.

use std::sync::Arc;

use raft::eraftpb::HardState;
use raft::{INVALID_ID, StateRole};
use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::RaftTruncatedState;

use super::Peer;
use crate::engine::{Error, Result};
use crate::raftstore::context::StoreContext;
use crate::raftstore::registry::RegionHandle;
use crate::raftstore::storage::peer_storage::{LogEnd, PeerStorage};

/// The compact state of an unloaded peer.
pub(crate) struct Resting {
    handle: Arc<RegionHandle>,
    term: u64,
    vote: PeerId,
    leader_id: PeerId,
    last_index: u64,
    last_term: u64,
    truncated: RaftTruncatedState,
    /// ID of the last read index request. IDs are never reused, because old responses may still be in flight.
    last_read_id: u64,
    asleep: bool,
}

impl Resting {
    /// Returns whether the peer follows a leader on the given store, and so must wake if that store is
    /// unreachable.
    pub(crate) fn follows(&self, store_id: StoreId) -> bool {
        let region = Arc::clone(&self.handle.published().region);
        let leads_there = |p: &metapb::Peer| p.id() == self.leader_id && p.store_id() == store_id;
        self.handle.peer_id() != self.leader_id && region.peers.iter().any(leads_there)
    }
}

impl Peer {
    /// Returns the compact state of an idle peer, or `None` if it must stay loaded.
    pub(crate) fn rest(&self, ctx: &StoreContext) -> Option<Resting> {
        let raft = &self.raft.raft;
        let settled = match raft.state {
            StateRole::Leader => self.is_leader,
            StateRole::Follower => !self.is_leader && raft.leader_id != INVALID_ID,
            _ => false,
        };
        let quiet = ctx.config.hibernate_ticks != 0
            && (self.is_asleep() || self.is_only_member())
            && settled
            && !self.is_pending
            && self.is_initialized()
            && self.has_nothing_to_do()
            && !self.raft.has_ready()
            && !raft.has_pending_conf()
            && self.members_at.is_empty()
            && self.lease_after.is_none()
            && self.voteless_ticks == 0
            && self.settling.is_none()
            && self.checksums.is_empty()
            && self.prepares == 0
            && self.splits == 0
            && !self.raft.store().has_snapshots();
        quiet.then(|| Resting {
            handle: Arc::clone(&self.handle),
            term: raft.term,
            vote: PeerId(raft.vote),
            leader_id: PeerId(raft.leader_id),
            last_index: raft.raft_log.last_index(),
            last_term: raft.raft_log.last_term(),
            truncated: *self.raft.store().truncated(),
            last_read_id: self.reads.last_id(),
            asleep: self.is_asleep(),
        })
    }

    /// Returns whether this peer is the only member, and so can be unloaded without hibernating first.
    pub(super) fn is_only_member(&self) -> bool {
        self.region.peers.len() == 1
    }

    /// Rebuilds a peer from its unloaded state.
    pub(crate) fn resume(ctx: &StoreContext, resting: &Resting) -> Result<Self> {
        let Resting { handle, last_index, last_term, .. } = resting;
        let region = Arc::clone(&handle.published().region);
        let Some(peer) = ctx.own_peer(&region).copied() else {
            return Err(Error::Corruption(format!(
                "region {} has no peer on store {}",
                region.id(),
                ctx.store_id
            )));
        };
        let hard_state = HardState {
            term: resting.term,
            vote: resting.vote.get(),
            commit: *last_index,
            ..Default::default()
        };
        let end = LogEnd { truncated: resting.truncated, last_index: *last_index, last_term: *last_term };
        let storage =
            PeerStorage::resume(ctx.engine.clone(), ctx.raft_log.clone(), &region, hard_state, &end);
        let mut this = Self::build(ctx, region, peer, storage, *last_index, Some(Arc::clone(handle)))?;
        this.resume_role(resting);
        this.reads.resume_at(resting.last_read_id);
        this.sleep.resume(resting.asleep);
        Ok(this)
    }

    /// Restores the peer's role. Raft starts as a follower without a leader, but no state of the term was
    /// lost, so the peer can continue as before.
    fn resume_role(&mut self, resting: &Resting) {
        let raft = &mut self.raft.raft;
        raft.become_follower(resting.term, resting.leader_id.get());
        if resting.leader_id == self.peer.id() {
            raft.state = StateRole::Leader;
            for (_, progress) in raft.mut_prs().iter_mut() {
                progress.matched = resting.last_index;
                progress.committed_index = resting.last_index;
                progress.recent_active = true;
                progress.become_replicate();
            }
            self.is_leader = true;
        }
        // Discard the `Ready` for the role change, which is not a real transition.
        if self.raft.has_ready() {
            let ready = self.raft.ready();
            let nothing = ready.entries().is_empty() && ready.hs().is_none() && ready.messages().is_empty();
            assert!(nothing, "region {} has pending work after reloading", self.region.id());
            let light = self.raft.advance_append(ready);
            assert!(light.committed_entries().is_empty(), "region {} committed entries while unloaded", self.region.id());
        }
    }
}
