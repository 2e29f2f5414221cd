//! Proposals: the leader appends an entry to its log and holds the callback until the entry is applied.

use std::time::Duration;

use super::{Peer, Proposal};
use crate::context::StoreContext;
use crate::messages::Callback;
use crate::{metrics, region_error};

impl Peer {
    /// Proposes an entry. The region epoch is checked again when the entry is applied.
    pub(crate) fn propose(&mut self, ctx: &StoreContext, term: u64, data: Vec<u8>, callback: Callback) {
        if !self.is_leader {
            let leader = self.read_delegate().leader;
            callback.fail(region_error::not_leader(self.region.id(), leader));
            return;
        }
        if term != self.raft.raft.term {
            // The request was validated in another term, so in-memory locks held then may be lost.
            callback.fail(region_error::stale_command());
            return;
        }
        let Some(callback) = self.reject_while_merging(callback) else { return };
        let size = data.len() as u64;
        if size > ctx.config.entry_size_max.bytes() {
            callback.fail(region_error::raft_entry_too_large(self.region.id(), size));
            return;
        }
        self.wake();
        if let Err(error) = self.raft.propose(Vec::new(), data) {
            // During a leadership transfer, or when too much is uncommitted. The entry is not in the log.
            tracing::debug!(region_id = %self.region.id(), %error, "proposal dropped");
            callback.fail(region_error::not_leader(self.region.id(), None));
            return;
        }
        metrics::PROPOSALS.inc();
        let index = self.raft.raft.raft_log.last_index();
        if matches!(callback, Callback::Admin(_)) {
            self.last_admin_index = index;
            self.lease_barrier = self.lease_barrier.max(index);
            // Broadcast the commit at once, so that followers need not wait for the next heartbeat.
            self.raft.skip_bcast_commit(false);
        }
        self.proposals.push_back(Proposal { index, term, proposed_at: ctx.clock.now(), callback });
    }

    /// Returns whether this peer has proposed a split or merge after a log index.
    pub(crate) fn has_admin_proposal_after(&self, index: u64) -> bool {
        self.last_admin_index > index
    }

    /// Called on every tick. After leadership is lost, the next leader's log determines the outcome of
    /// pending proposals. If no leader is elected in time, they fail as undetermined, because their callers
    /// hold latches and proposal permits.
    pub(super) fn expire_orphaned_proposals(&mut self, ctx: &StoreContext) {
        if self.is_leader || self.proposals.is_empty() {
            self.orphaned_ticks = 0;
            return;
        }
        self.orphaned_ticks += 1;
        if self.orphaned_ticks >= ctx.config.election_ticks {
            for proposal in std::mem::take(&mut self.proposals) {
                proposal.callback.fail(region_error::undetermined("the leader has lost its quorum"));
            }
        }
    }

    /// Fails proposals superseded by a snapshot. Proposals up to `index` may or may not be included in the
    /// snapshot. Proposals above `index` from earlier terms were overwritten.
    pub(super) fn fail_proposals_before(&mut self, index: u64, term: u64) {
        while let Some(proposal) = self.proposals.pop_front_if(|p| p.index <= index || p.term < term) {
            let outcome = if proposal.index <= index {
                region_error::undetermined("the log was replaced by a snapshot")
            } else {
                region_error::stale_command()
            };
            proposal.callback.fail(outcome);
        }
    }

    /// Takes the callbacks of the committed `entries`, which are in log order, and returns them with the time
    /// of the newest matching proposal. Proposals that another leader overwrote fail.
    pub(super) fn take_callbacks(
        &mut self,
        entries: &[raft::eraftpb::Entry],
    ) -> (Vec<(u64, Callback)>, Option<Duration>) {
        let mut callbacks = Vec::with_capacity(self.proposals.len().min(entries.len()));
        let mut newest = None;
        for entry in entries {
            while let Some(front) = self.proposals.front() {
                let is_match = front.term == entry.term && front.index == entry.index;
                if !is_match && front.term >= entry.term {
                    break;
                }
                let Some(Proposal { proposed_at, callback, .. }) = self.proposals.pop_front() else {
                    break;
                };
                if is_match {
                    newest = Some(proposed_at);
                    callbacks.push((entry.index, callback));
                    break;
                }
                callback.fail(region_error::stale_command());
            }
        }
        (callbacks, newest)
    }
}
