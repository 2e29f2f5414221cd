//! Region hibernation: an idle region stops ticking and sends no messages. Counterpart of TiKV's hibernate
//! regions.
//!
//! Once all followers have the whole log, the leader asks them to hibernate. Each follower that agrees stops
//! ticking, and when all have agreed, so does the leader. Any message, proposal or read index wakes a peer; a
//! follower also wakes when its leader's store is unreachable. The leader keeps its lease, so a read
//! that uses the lease wakes nothing.
//!
//! Invariant: no follower stays awake beside a hibernating leader, because it would start an election, which
//! loses the leader's in-memory locks. Activity therefore voids all agreements, and a peer that wakes
//! notifies the other side at once. If that message is lost, the follower's pre-vote wakes the leader.

use std::sync::atomic::Ordering;

use raft::eraftpb::Message;
use rutile_proto::ids::PeerId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};

use super::{Peer, wrap_message};
use crate::context::StoreContext;

/// The hibernation state of a peer.
#[derive(Default)]
pub(super) struct HibernateState {
    /// Number of consecutive idle ticks.
    idle_ticks: usize,
    /// The peer is not ticking.
    hibernating: bool,
    /// Followers that have agreed to hibernate.
    agreed: Vec<PeerId>,
    /// A leader must wake its followers, or a follower its leader.
    must_wake_others: bool,
}

impl HibernateState {
    /// Restores the state of a reloaded peer.
    pub(super) fn resume(&mut self, hibernating: bool) {
        self.hibernating = hibernating;
    }
}

impl Peer {
    /// Returns whether the peer is hibernating.
    pub(crate) fn is_hibernating(&self) -> bool {
        self.hibernation.hibernating
    }

    /// Records activity, waking the peer if it is hibernating.
    pub(crate) fn wake(&mut self) {
        if !self.hibernation.hibernating {
            self.hibernation.idle_ticks = 0;
            self.hibernation.agreed.clear();
            return;
        }
        self.hibernation = HibernateState::default();
        // Silence during hibernation does not mean that a follower is down.
        self.last_heard.clear();
        self.handle.hibernating.store(false, Ordering::Release);
        self.hibernation.must_wake_others = true;
    }

    /// Wakes a leader's followers, or a follower's leader, in the first round after this peer woke.
    pub(super) fn wake_others(&mut self, ctx: &StoreContext) {
        if !std::mem::take(&mut self.hibernation.must_wake_others) {
            return;
        }
        let leader = self.raft.raft.leader_id;
        for to in
            self.region.peers.iter().filter(|p| p.id != self.peer.id && (self.is_leader || p.id == leader))
        {
            self.send_extra_message(ctx, *to, ExtraMessageType::MsgRegionWakeUp);
        }
        // This has no effect on a follower.
        self.raft.ping();
    }

    /// Called on every tick. Returns whether a single-member region has been idle long enough to be unloaded.
    /// Always true for other regions, which hibernate first.
    pub(crate) fn is_idle(&mut self, ctx: &StoreContext) -> bool {
        if ctx.config.hibernate_ticks == 0 || !self.is_only_member() || self.is_hibernating() {
            return true;
        }
        self.hibernation.idle_ticks += 1;
        self.vote_suppression_ticks = self.vote_suppression_ticks.saturating_sub(1);
        self.hibernation.idle_ticks >= ctx.config.hibernate_ticks.max(ctx.config.election_ticks)
    }

    fn hibernate(&mut self) {
        self.hibernation.hibernating = true;
        self.handle.hibernating.store(true, Ordering::Release);
    }

    /// Releases spare buffer capacity.
    pub(crate) fn shrink(&mut self) {
        self.proposals.shrink_to_fit();
        self.applying_conf_changes.shrink_to_fit();
        self.raft.mut_store().shrink_cache();
        let raft = &mut self.raft.raft;
        raft.maybe_free_inflight_buffers();
        raft.raft_log.unstable.entries.shrink_to_fit();
        raft.msgs.shrink_to_fit();
        raft.read_states.shrink_to_fit();
    }

    /// Called after every tick. Asks the followers to hibernate once the region has been idle long enough.
    pub(super) fn maybe_hibernate(&mut self, ctx: &StoreContext) {
        if ctx.config.hibernate_ticks == 0 || !self.is_leader || !self.is_quiescent() {
            self.hibernation.idle_ticks = 0;
            self.hibernation.agreed.clear();
            return;
        }
        self.hibernation.idle_ticks += 1;
        if self.hibernation.idle_ticks < ctx.config.hibernate_ticks {
            return;
        }
        let missing: Vec<metapb::Peer> = self
            .region
            .peers
            .iter()
            .filter(|p| p.id() != self.peer.id() && !self.hibernation.agreed.contains(&p.id()))
            .copied()
            .collect();
        // A hibernating leader does not check its followers, so it would keep reporting one as down after its
        // return.
        if missing.is_empty() && self.handle.followers.lock().down.is_empty() {
            self.hibernate();
            return;
        }
        for to in missing {
            self.send_extra_message(ctx, to, ExtraMessageType::MsgHibernateRequest);
        }
    }

    /// Returns whether the log is fully replicated and applied, and no request is pending.
    pub(super) fn is_quiescent(&self) -> bool {
        let raft = &self.raft.raft;
        let last = raft.raft_log.last_index();
        let is_idle = self.proposals.is_empty()
            && self.reads.is_empty()
            && self.pending_removal.is_none()
            && self.transfer_probes.is_empty()
            && !self.needs_snapshot
            && self.applying_snapshot.is_none()
            && !self.is_merging()
            && raft.lead_transferee.is_none()
            && raft.raft_log.committed == last
            && raft.raft_log.applied == last;
        is_idle && (!self.is_leader || raft.prs().iter().all(|(_, p)| p.matched == last))
    }

    pub(super) fn send_extra_message(&self, ctx: &StoreContext, to: metapb::Peer, kind: ExtraMessageType) {
        // The term and last index identify the state for which the message is valid.
        let mut raft = Message::default();
        raft.term = self.raft.raft.term;
        raft.index = self.raft.raft.raft_log.last_index();
        let Some(message) = wrap_message(&self.region, self.peer, to, &raft) else { return };
        let extra_msg = Some(ExtraMessage { r#type: kind.into(), ..Default::default() });
        ctx.transport.send(RaftMessage { extra_msg, ..message });
    }

    /// Handles a control message that is not part of the Raft protocol.
    pub(crate) fn on_extra_message(
        &mut self,
        ctx: &StoreContext,
        from: &metapb::Peer,
        kind: ExtraMessageType,
        raft: &Message,
    ) {
        let is_current =
            raft.term == self.raft.raft.term && raft.index == self.raft.raft.raft_log.last_index();
        match kind {
            ExtraMessageType::MsgHibernateRequest => {
                self.on_applied();
                let follows = !self.is_leader && self.raft.raft.leader_id == from.id;
                if is_current && follows && self.is_quiescent() {
                    self.send_extra_message(ctx, *from, ExtraMessageType::MsgHibernateResponse);
                    self.hibernate();
                }
            }
            ExtraMessageType::MsgHibernateResponse => {
                if is_current
                    && self.is_leader
                    && self.hibernation.idle_ticks >= ctx.config.hibernate_ticks
                    && !self.hibernation.agreed.contains(&from.id())
                {
                    self.hibernation.agreed.push(from.id());
                }
            }
            // Only removed peers get a reply.
            ExtraMessageType::MsgCheckStalePeer => {}
            _ => self.wake(),
        }
    }
}
