//! The members of PD's Raft group, and the ways to change them.

use std::collections::BTreeSet;

/// One member's view of the group. All ids are Raft ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters. In a joint configuration, the voters of both halves.
    pub voters: BTreeSet<u64>,
    /// The members that receive the log but do not vote.
    pub learners: BTreeSet<u64>,
    /// The members that respond and have nearly the whole log. Only the leader knows them.
    pub caught_up: BTreeSet<u64>,
    /// Whether no change can be proposed now, because another change is in progress or this member is not the
    /// leader.
    pub is_changing: bool,
}

/// A membership change. Voters change through joint consensus (Ongaro's dissertation, section 4.3), so the
/// group never depends on an even number of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner.
    AddLearner(u64),
    /// Removes a learner.
    RemoveLearner(u64),
    /// Makes two learners voters.
    Promote([u64; 2]),
    /// Makes two voters, neither of them the leader, learners.
    Demote([u64; 2]),
    /// Exchanges the roles of a voter, which must not be the leader, and a learner.
    Replace {
        /// The voter that becomes a learner.
        voter: u64,
        /// The learner that becomes a voter.
        learner: u64,
    },
}
