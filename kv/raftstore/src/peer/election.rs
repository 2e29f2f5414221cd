//! The election timer, and its relation to the [leader lease](crate::lease).
//!
//! A follower pledges to its leader, and then neither votes nor campaigns. To end the pledge, it withdraws
//! its store's support and waits until the last renewal has expired. It does so after an election timeout of
//! silence, because a leader may merely be busy, or sooner if the connection has failed. A leader's store
//! that has failed renews nothing, so the two waits overlap.

use std::time::Duration;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use rutile_kv_engine::test_assert;
use rutile_proto::metapb;

use super::Peer;
use crate::config::RaftConfig;
use crate::context::StoreContext;
use crate::lease::{LEASE_MAX, Pledge, lease_duration};
use crate::storage::peer_storage::INIT_LOG_TERM;

/// Number of early campaigns after the loss of a leader. Only pre-votes are repeated, which do not disrupt a
/// leader.
const EARLY_CAMPAIGNS_MAX: u8 = 5;

/// A follower's state for detecting the loss of its leader.
#[derive(Default)]
pub(super) struct LeaderWatch {
    pub(super) pledge: Option<Pledge>,
    /// Number of ticks since the leader's last message.
    silent_ticks: usize,
    /// The term whose leader is unreachable, and the number of early campaigns that are left.
    lost: Option<(u64, u8)>,
}

/// Returns the number of ticks after which a lease that started earlier has certainly expired.
fn ticks_to_outlast(lease: Duration, config: &RaftConfig) -> usize {
    // A quarter is added for clock drift, and a tick because the first may fire at once.
    (lease.as_micros() * 5 / 4).div_ceil(config.tick.0.as_micros().max(1)) as usize + 1
}

impl Peer {
    /// Suppresses voting after a restart, because the peer may have made pledges that it no longer
    /// remembers.
    pub(crate) fn suppress_votes_after_restart(&mut self, ctx: &StoreContext) {
        // Counted in ticks, because a clock jump produces only one tick.
        self.vote_suppression_ticks = ticks_to_outlast(LEASE_MAX, &ctx.config).max(ctx.config.election_ticks);
    }

    /// Suppresses voting if a peer that has just been created finds a term in its log, as it does when a
    /// split is replayed after a restart. Returns whether it does, in which case the region may have a
    /// leader.
    pub(crate) fn suppress_votes_if_recreated(&mut self, ctx: &StoreContext) -> bool {
        let is_recreated = self.term() > INIT_LOG_TERM;
        if is_recreated {
            self.suppress_votes_after_restart(ctx);
        }
        is_recreated
    }

    /// Records an append or a heartbeat that Raft has just handled, and pledges to its sender.
    pub(crate) fn on_leader_message(&mut self, ctx: &StoreContext, from: &metapb::Peer, term: u64) {
        if self.raft.raft.leader_id != from.id || self.raft.raft.term != term {
            return;
        }
        // A split may replace an uninitialized peer, which would lose its pledge.
        let may_pledge = self.is_initialized();
        let watch = &mut self.leader_watch;
        watch.silent_ticks = 0;
        watch.lost = None;
        if may_pledge && watch.pledge.as_ref().is_none_or(|pledge| !pledge.supports(term)) {
            watch.pledge = Some(ctx.leases.pledge(from.store_id(), term));
        }
    }

    /// Returns whether a request for a vote or pre-vote must be ignored, because a leader may hold a lease.
    pub(super) fn withholds_vote(&self, request: &Message) -> bool {
        let is_pledged = self.leader_watch.pledge.as_ref().is_some_and(|pledge| request.term > pledge.term);
        // A leader gives up its lease before it transfers the leadership.
        self.vote_suppression_ticks > 0 || (is_pledged && request.context != raft::CAMPAIGN_TRANSFER)
    }

    /// Checks an outgoing message against the two rules on which the proof of the lease rests.
    pub(super) fn assert_lease_rules(&self, ctx: &StoreContext, message: &Message) {
        let kind = message.get_msg_type();
        let helps_successor = match kind {
            MessageType::MsgRequestVote | MessageType::MsgTimeoutNow => true,
            MessageType::MsgRequestVoteResponse => !message.reject,
            _ => false,
        };
        test_assert!(
            !(helps_successor && self.handle.lease.is_held(&ctx.clock)),
            "region {} sends {kind:?} while it holds its lease",
            self.region.id()
        );
        let is_campaign = kind == MessageType::MsgRequestVote && message.context != raft::CAMPAIGN_TRANSFER;
        test_assert!(
            !(is_campaign
                && self.leader_watch.pledge.as_ref().is_some_and(|pledge| pledge.term < message.term)),
            "region {} campaigns despite its pledge",
            self.region.id()
        );
    }

    /// Records that the connection to the leader has failed.
    pub(super) fn on_leader_unreachable(&mut self) {
        self.leader_watch.lost.get_or_insert((self.raft.raft.term, EARLY_CAMPAIGNS_MAX));
    }

    /// Adjusts Raft's election timer before a tick.
    pub(super) fn adjust_election_timer(&mut self, ctx: &StoreContext) {
        let raft = &mut self.raft.raft;
        let watch = &mut self.leader_watch;
        let timeout = ctx.config.election_ticks;
        if raft.election_elapsed == 0 {
            // The randomization in raft-rs is not reproducible from a seed.
            raft.set_randomized_election_timeout(timeout + self.rng.below(timeout as u64) as usize);
        }
        watch.silent_ticks = watch.silent_ticks.saturating_add(1);
        watch.lost = watch.lost.filter(|(term, _)| *term == raft.term);
        if raft.state == StateRole::Leader {
            return;
        }
        let lease_ticks = ticks_to_outlast(lease_duration(&ctx.config), &ctx.config);
        let misses_leader = watch.silent_ticks >= if watch.lost.is_some() { lease_ticks } else { timeout };
        if let Some(pledge) = &mut watch.pledge {
            let is_skipped = injected_bug!(VoteDespiteSupport);
            if misses_leader && !is_skipped {
                pledge.withdraw();
            }
            let has_expired = pledge.tick() >= lease_ticks;
            if misses_leader && (has_expired || is_skipped) {
                watch.pledge = None;
            }
        }
        if watch.pledge.is_some() || self.vote_suppression_ticks > 0 {
            // Raft does not campaign until its timer reaches the election timeout.
            raft.election_elapsed = raft.election_elapsed.min(timeout - 2);
        } else if misses_leader
            && let Some((_, campaigns @ 1..)) = &mut watch.lost
            && raft.election_elapsed < timeout
        {
            *campaigns -= 1;
            raft.election_elapsed = timeout - 1;
            // The other followers may need one more tick before they can vote.
            raft.set_randomized_election_timeout(timeout + 1 + self.rng.below(2) as usize);
        }
    }
}
