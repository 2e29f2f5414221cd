//! The election timer, and its relation to the leader lease.
//!
//! A leader announces the duration of its lease in every message. A follower neither votes nor campaigns until that
//! time has passed since the last one, whatever its own election timeout. It normally waits for that timeout too,
//! because a silent leader may merely be busy. If the connection to the leader has failed, the lease alone counts.

use std::time::Duration;

use raft::StateRole;
use raft::eraftpb::Message;
use rutile_proto::metapb;

use super::Peer;
use crate::config::RaftConfig;
use crate::raftstore::context::StoreContext;
use crate::raftstore::storage::peer_storage::INIT_LOG_TERM;

/// Maximum duration of a lease. A follower forgets its promise when it restarts, and then assumes this one.
const LEASE_MAX: Duration = Duration::from_millis(400);
/// Number of early campaigns after the loss of a leader. Only pre-votes are repeated, which do not disrupt a leader.
const EARLY_CAMPAIGNS_MAX: u8 = 5;

/// A follower's state for detecting the loss of its leader.
pub(super) struct LeaderWatch {
    /// Number of ticks after a message for which the leader may hold its lease.
    pub(super) promised_ticks: usize,
    /// Whether a leader's message has been acknowledged. The peers of a new region may vote at once.
    has_promised: bool,
    /// Number of ticks since the leader's last message.
    silent_ticks: usize,
    /// The term whose leader is unreachable, and the number of early campaigns that are left.
    lost: Option<(u64, u8)>,
}

impl LeaderWatch {
    pub(super) fn new(config: &RaftConfig) -> Self {
        LeaderWatch { has_promised: false, ..LeaderWatch::promising(config.election_ticks) }
    }

    /// Returns the state after a message whose sender may hold its lease for `promised_ticks`.
    pub(super) fn promising(promised_ticks: usize) -> Self {
        LeaderWatch { promised_ticks, has_promised: true, silent_ticks: 0, lost: None }
    }
}

/// Returns the time for which a leader serves reads after a quorum has acknowledged it.
pub(crate) fn lease_duration(config: &RaftConfig) -> Duration {
    (config.tick.0 * (config.election_ticks as u32 - 2) / 2).min(LEASE_MAX)
}

/// Returns the value of `RaftMessage::lease_ms`.
pub(crate) fn lease_ms(config: &RaftConfig) -> u32 {
    lease_duration(config).as_micros().div_ceil(1000) as u32
}

/// Returns the number of ticks after which a lease that started earlier has certainly expired.
fn ticks_to_outlast(lease: Duration, config: &RaftConfig) -> usize {
    // A quarter is added for clock drift, and a tick because the first may fire at once.
    (lease.as_micros() * 5 / 4).div_ceil(config.tick.0.as_micros().max(1)) as usize + 1
}

impl Peer {
    /// Suppresses voting after a restart, because the peer may have made lease promises that it no longer
    /// remembers.
    pub(crate) fn suppress_votes_after_restart(&mut self, ctx: &StoreContext) {
        // Counted in ticks, because a clock jump produces only one tick.
        self.vote_suppression_ticks = ticks_to_outlast(LEASE_MAX, &ctx.config).max(ctx.config.election_ticks);
    }

    /// Suppresses voting if a peer that has just been created finds a term in its log, as it does when a split is replayed
    /// after a restart. Returns whether it does, in which case the region may have a leader.
    pub(crate) fn suppress_votes_if_recreated(&mut self, ctx: &StoreContext) -> bool {
        let is_recreated = self.term() > INIT_LOG_TERM;
        if is_recreated {
            self.suppress_votes_after_restart(ctx);
        }
        is_recreated
    }

    /// Records an append or a heartbeat that Raft has just handled.
    pub(crate) fn on_leader_message(
        &mut self,
        ctx: &StoreContext,
        from: &metapb::Peer,
        term: u64,
        lease_ms: u32,
    ) {
        if self.raft.raft.leader_id != from.id || self.raft.raft.term != term {
            return;
        }
        let promised_ticks = ticks_to_outlast(Duration::from_millis(lease_ms.into()), &ctx.config);
        self.leader_watch = LeaderWatch::promising(promised_ticks);
    }

    /// Returns whether a request for a vote or pre-vote must be ignored, because a leader may hold a lease. Raft ensures
    /// this only while it knows the leader, which it forgets on any response from a later term.
    pub(super) fn withholds_vote(&self, request: &Message) -> bool {
        let watch = &self.leader_watch;
        let has_forgotten_leader = self.raft.raft.leader_id == raft::INVALID_ID
            && watch.has_promised
            && watch.silent_ticks < watch.promised_ticks;
        // A leader gives up its lease before it transfers the leadership.
        self.vote_suppression_ticks > 0
            || (has_forgotten_leader && request.context != raft::CAMPAIGN_TRANSFER)
    }

    /// Records that the connection to the leader has failed.
    pub(super) fn on_leader_unreachable(&mut self) {
        self.leader_watch.lost.get_or_insert((self.raft.raft.term, EARLY_CAMPAIGNS_MAX));
    }

    /// Adjusts Raft's election timer before a tick.
    pub(super) fn adjust_election_timer(&mut self, ctx: &StoreContext) {
        let (raft, watch, timeout) = (&mut self.raft.raft, &mut self.leader_watch, ctx.config.election_ticks);
        if raft.election_elapsed == 0 {
            // The randomization in raft-rs is not reproducible from a seed.
            raft.set_randomized_election_timeout(timeout + self.rng.below(timeout as u64) as usize);
        }
        watch.silent_ticks = watch.silent_ticks.saturating_add(1);
        watch.lost = watch.lost.filter(|(term, _)| *term == raft.term);
        if raft.state == StateRole::Leader {
            return;
        }
        if watch.silent_ticks < watch.promised_ticks || self.vote_suppression_ticks > 0 {
            if raft.leader_id != raft::INVALID_ID || watch.has_promised || self.vote_suppression_ticks > 0 {
                // Raft neither votes nor campaigns until its timer reaches the election timeout.
                raft.election_elapsed = raft.election_elapsed.min(timeout - 2);
            }
        } else if let Some((_, campaigns @ 1..)) = &mut watch.lost
            && raft.election_elapsed < timeout
        {
            *campaigns -= 1;
            raft.election_elapsed = timeout - 1;
            // The other followers may need one more tick before they can vote.
            raft.set_randomized_election_timeout(timeout + 1 + self.rng.below(2) as usize);
        }
    }
}
