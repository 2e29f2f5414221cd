//! Membership changes: proposal on the leader, and handling of the applied result on every peer.

use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use rutile_proto::ids::PeerId;
use rutile_proto::metapb::{self, PeerRole};

use super::{Peer, Proposal};
use crate::api::{RegionEvent, RegionResult};
use crate::apply::conf_change::change_members;
use crate::command::ConfChangeContext;
use crate::context::StoreContext;
use crate::messages::{AdminCallback, Callback};
use crate::region::conf_state;
use crate::region_error;
use crate::registry::data_range;

/// The removal of a voter, while the leader waits to hear from the others.
pub(super) struct PendingRemoval {
    epoch: Option<metapb::RegionEpoch>,
    voter: metapb::Peer,
    /// The peers that have been heard from since the request.
    answered: Vec<PeerId>,
    ticks_left: usize,
}

impl PendingRemoval {
    pub(super) fn record_answer(&mut self, from: PeerId) {
        if !self.answered.contains(&from) {
            self.answered.push(from);
        }
    }
}

impl Peer {
    /// Removes a voter once a majority of the remaining voters have answered. Otherwise the voter could help
    /// to commit a change that leaves the region without a quorum. The request is dropped after an election
    /// timeout.
    pub(crate) fn remove_voter(
        &mut self,
        ctx: &StoreContext,
        epoch: Option<metapb::RegionEpoch>,
        voter: metapb::Peer,
    ) {
        if !self.is_leader || self.pending_removal.is_some() {
            return;
        }
        self.wake();
        self.raft.ping();
        let answered = vec![self.id()];
        let ticks_left = ctx.config.election_ticks;
        self.pending_removal = Some(Box::new(PendingRemoval { epoch, voter, answered, ticks_left }));
    }

    /// Called on every tick. Proposes the pending removal if it has become safe.
    pub(super) fn advance_removal(&mut self, ctx: &StoreContext) {
        let Some(mut removal) = self.pending_removal.take() else { return };
        let region_id = self.region.id();
        let changes = [(ConfChangeType::RemoveNode, removal.voter)];
        let remaining =
            self.region.peers.iter().filter(|p| p.role() != PeerRole::Learner && p.id != removal.voter.id);
        let answers: Vec<bool> = remaining.map(|p| removal.answered.contains(&p.id())).collect();
        let checked = if 2 * answers.iter().filter(|has_answered| **has_answered).count() > answers.len() {
            self.check_conf_change(ctx, removal.epoch, &changes)
        } else {
            Err(region_error::other("too few of the remaining voters respond"))
        };
        let callback: AdminCallback = Box::new(move |result: RegionResult<Vec<metapb::Region>>| {
            if let Err(error) = result {
                tracing::info!(%region_id, ?error, "the requested removal of a voter failed");
            }
        });
        match checked {
            Ok(()) => self.propose_conf_change(ctx, removal.epoch, &changes, callback),
            Err(_)
                if self.is_leader && removal.epoch == self.region.region_epoch && removal.ticks_left > 0 =>
            {
                removal.ticks_left -= 1;
                self.pending_removal = Some(removal);
            }
            Err(error) => callback(Err(error)),
        }
    }

    /// Proposes a membership change. An empty list leaves the joint configuration, one change is a simple
    /// change, and several enter a joint configuration.
    pub(crate) fn propose_conf_change(
        &mut self,
        ctx: &StoreContext,
        epoch: Option<metapb::RegionEpoch>,
        changes: &[(ConfChangeType, metapb::Peer)],
        callback: AdminCallback,
    ) {
        if let Err(error) = self.check_conf_change(ctx, epoch, changes) {
            callback(Err(error));
            return;
        }
        self.wake();
        let mut change = ConfChangeV2::default();
        if changes.len() > 1 {
            change.set_transition(ConfChangeTransition::Explicit);
        }
        for (kind, peer) in changes {
            let mut single = ConfChangeSingle::default();
            single.set_change_type(*kind);
            single.node_id = peer.id;
            change.mut_changes().push(single);
        }
        let epoch = self.region.region_epoch.unwrap_or_default();
        let command = ConfChangeContext {
            conf_ver: epoch.conf_ver,
            version: epoch.version,
            peers: changes.iter().map(|(_, peer)| *peer).collect(),
        };
        if let Err(error) = self.raft.propose_conf_change(command.encode_to_vec(), change) {
            tracing::debug!(region_id = %self.region.id(), %error, "configuration change dropped");
            callback(Err(region_error::not_leader(self.region.id(), None)));
            return;
        }
        let index = self.raft.raft.raft_log.last_index();
        let term = self.raft.raft.term;
        let proposed_at = ctx.clock.now();
        self.proposals.push_back(Proposal { index, term, proposed_at, callback: Callback::Admin(callback) });
    }

    fn check_conf_change(
        &self,
        ctx: &StoreContext,
        epoch: Option<metapb::RegionEpoch>,
        changes: &[(ConfChangeType, metapb::Peer)],
    ) -> Result<(), rutile_proto::errorpb::Error> {
        if !self.is_leader {
            return Err(region_error::not_leader(self.region.id(), self.read_delegate().leader));
        }
        if epoch.is_some() && epoch != self.region.region_epoch {
            return Err(region_error::epoch_not_match(self.region.id(), vec![(*self.region).clone()]));
        }
        // PD may not have heard of this damage yet, and the other peer may have the last copy of the lost
        // keys.
        let (start, end) = data_range(&self.region);
        if changes.iter().any(|(kind, _)| *kind == ConfChangeType::RemoveNode)
            && ctx.engine.has_gap(&start, &end)
        {
            return Err(region_error::other("a damaged leader removes no peer"));
        }
        if self.is_merging() {
            return Err(region_error::merging(self.region.id()));
        }
        if self.raft.raft.has_pending_conf() || !self.raft.raft.commit_to_current_term() {
            return Err(region_error::other("a membership change is in progress"));
        }
        // A peer cannot campaign with an unapplied configuration change, so a majority must be able to apply
        // this change.
        let voters = || self.region.peers.iter().filter(|p| p.role() != PeerRole::Learner);
        if !changes.is_empty()
            && 2 * voters().filter(|p| self.may_need_snapshot(p)).count() >= voters().count()
        {
            return Err(region_error::other("too many peers may not be able to apply the log"));
        }
        let new_region = change_members(&self.region, changes).map_err(region_error::other)?;
        // A leader that removes itself would leave the region without one.
        match new_region.peers.iter().find(|p| p.id() == self.peer.id()).map(metapb::Peer::role) {
            Some(PeerRole::Learner) | None => {
                Err(region_error::other("the leader cannot be removed; transfer leadership first"))
            }
            Some(_) => Ok(()),
        }
    }

    /// Handles an applied configuration change. Returns whether this peer was removed.
    pub(crate) fn on_conf_change_applied(
        &mut self,
        ctx: &StoreContext,
        index: u64,
        changed: Option<(Arc<metapb::Region>, ConfChangeV2)>,
    ) -> bool {
        if self.applying_conf_changes.front() == Some(&index) {
            self.applying_conf_changes.pop_front();
        }
        // A snapshot received in the meantime already includes the change, even before it is persisted.
        let superseded = index < self.raft.raft.raft_log.first_index();
        let Some((region, change)) = changed.filter(|_| !superseded) else { return false };
        match self.raft.apply_conf_change(&change) {
            Ok(state) => assert!(
                same_members(state, conf_state(&region)),
                "raft configuration does not match the peers of region {}",
                region.id()
            ),
            Err(error) => panic!("raft rejected the configuration change of region {}: {error}", region.id()),
        }
        self.peer_cache.retain(|s| region.peers.iter().all(|p| p.id() != s.id()));
        self.last_heard.retain(|(id, _)| region.peers.iter().any(|p| p.id() == *id));
        self.transfer_probes.retain(|probe| region.peers.iter().any(|p| p.id() == probe.target));
        tracing::info!(
            region_id = %region.id(),
            store_id = %ctx.store_id,
            peers = ?region.peers.iter().map(|p| (p.id(), p.store_id(), p.role())).collect::<Vec<_>>(),
            "members changed"
        );
        self.region = Arc::clone(&region);
        let Some(peer) = ctx.local_peer(&region).copied() else { return true };
        self.peer = peer;
        if self.is_leader {
            self.update_lease();
            self.handle.lease.set_voters(&ctx.leases, &region);
            // Contact new members immediately.
            self.raft.ping();
        }
        let state = self.read_delegate();
        ctx.notify_then_publish(&RegionEvent::MembersChanged { region }, || {
            ctx.registry.publish(&self.handle, state);
        });
        if self.is_leader {
            self.check_followers(ctx);
            ctx.heartbeat(self.region.id());
        }
        false
    }
}

fn same_members(mut a: ConfState, mut b: ConfState) -> bool {
    for state in [&mut a, &mut b] {
        state.mut_voters().sort_unstable();
        state.mut_voters_outgoing().sort_unstable();
        state.mut_learners().sort_unstable();
        state.mut_learners_next().sort_unstable();
        state.auto_leave = false;
    }
    a == b
}
