//! Leader transfers. A region accepts no writes during one, and Raft gives up only after an election timeout.
//! The leader therefore first probes the target while it keeps serving. Counterpart of TiKV's
//! `pre_transfer_leader`.
//!
//! The target's campaign overrides the followers' pledges, and the request for it may arrive at any time. The
//! leader therefore suspends its lease until its next entry is committed, and the target campaigns only while
//! it lacks that entry.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use rutile_proto::ids::PeerId;
use rutile_proto::metapb;
use tokio::sync::oneshot;

use super::Peer;
use crate::context::StoreContext;

/// A leader's wait for the target of a transfer to answer and catch up. Dropping it reports a failure.
pub(super) struct TransferProbe {
    pub(super) target: PeerId,
    /// The commit index at the start, which the target's log must reach.
    index: u64,
    ticks_left: usize,
    ready: oneshot::Sender<()>,
}

impl Peer {
    fn can_transfer_to(&self, to: PeerId) -> bool {
        self.is_leader && to != self.peer.id() && self.region.peers.iter().any(|p| p.id() == to)
    }

    /// Signals `ready` once `target` has answered and has all entries that are committed now. Drops it if
    /// that does not happen within an election timeout.
    pub(crate) fn probe_transfer(&mut self, ctx: &StoreContext, target: PeerId, ready: oneshot::Sender<()>) {
        if !self.can_transfer_to(target) {
            return;
        }
        self.wake();
        self.raft.ping();
        let index = self.raft.raft.raft_log.committed;
        let ticks_left = ctx.config.election_ticks;
        self.transfer_probes.push(TransferProbe { target, index, ticks_left, ready });
    }

    /// Called after each message from another peer.
    pub(super) fn complete_transfer_probes(&mut self, from: PeerId) {
        if self.transfer_probes.is_empty() {
            return;
        }
        let matched = self.raft.raft.prs().get(from.get()).map_or(0, |progress| progress.matched);
        let (completed, waiting): (Vec<TransferProbe>, Vec<TransferProbe>) =
            std::mem::take(&mut self.transfer_probes)
                .into_iter()
                .partition(|probe| probe.target == from && probe.index <= matched);
        self.transfer_probes = waiting;
        for probe in completed {
            let _ = probe.ready.send(());
        }
    }

    /// Called on every tick.
    pub(super) fn expire_transfer_probes(&mut self) {
        self.transfer_probes.retain_mut(|probe| {
            probe.ticks_left = probe.ticks_left.saturating_sub(1);
            probe.ticks_left > 0
        });
    }

    /// Asks a member to take over leadership.
    pub(crate) fn transfer_leader(&mut self, to: &metapb::Peer) {
        if !self.can_transfer_to(to.id()) {
            return;
        }
        self.wake();
        self.lease_barrier = self.raft.raft.raft_log.last_index() + 1;
        self.raft.transfer_leader(to.id);
    }

    /// Called on every tick of a leader. After a transfer has failed, appends the entry that restores the
    /// lease.
    pub(super) fn void_failed_transfer(&mut self) {
        let raft = &self.raft.raft;
        let has_failed = raft.state == StateRole::Leader
            && raft.lead_transferee.is_none()
            && raft.raft_log.last_index() < self.lease_barrier;
        if has_failed && let Err(error) = self.raft.propose(Vec::new(), Vec::new()) {
            tracing::debug!(region_id = %self.region.id(), %error, "empty proposal dropped");
        }
    }

    /// Returns whether a message asks this peer to take over, although its sender may hold a lease again.
    pub(super) fn is_void_transfer(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgTimeoutNow
            && self.raft.raft.raft_log.last_index() >= message.index
    }
}
