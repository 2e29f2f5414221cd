//! Nodes: processes that run a PD member, a store and a SQL server together (`rutile start`).
//!
//! Every node is a member of PD's Raft group. Three of them vote, or one until there are three. The others are
//! learners, so they can replace a voter without copying anything. The leader repeatedly applies [`next_step`] to
//! bring the group in line with the replicated node records.

use prost::Message as _;

use crate::replicated::command::SystemBatch;
use crate::replicated::membership::{MemberChange, Membership};
use crate::replicated::state::StateMachine;

/// Key prefix of the replicated records `node/<big-endian id>`.
const RECORD_PREFIX: &[u8] = b"node/";

/// The replicated record of a node. It remains after the node is removed, so that its id is never used again.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeRecord {
    /// The node's id, which is also its Raft id.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Random id generated when the node's data directory was created.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Advertised `host:port` of the PD member.
    #[prost(string, tag = "3")]
    pub address: String,
    /// Version of the node's binary.
    #[prost(string, tag = "4")]
    pub version: String,
    /// The id of the node's store, or 0 until that has started.
    #[prost(uint64, tag = "5")]
    pub store_id: u64,
    /// Advertised `host:port` of the SQL server.
    #[prost(string, tag = "6")]
    pub sql_address: String,
    /// Whether the node has permanently left the cluster.
    #[prost(bool, tag = "7")]
    pub is_removed: bool,
}

impl NodeRecord {
    fn key(id: u64) -> Vec<u8> {
        [RECORD_PREFIX, &id.to_be_bytes()].concat()
    }

    /// Returns the record with this id.
    #[must_use]
    pub fn get(state: &StateMachine, id: u64) -> Option<NodeRecord> {
        NodeRecord::decode(state.system_get(&NodeRecord::key(id))?).ok()
    }

    /// Returns all records, including those of removed nodes, in id order.
    #[must_use]
    pub fn all(state: &StateMachine) -> Vec<NodeRecord> {
        let records = state.system_scan(RECORD_PREFIX).into_iter();
        records.filter_map(|(_, value)| NodeRecord::decode(value).ok()).collect()
    }

    /// Adds a write of this record to `batch`.
    #[must_use]
    pub fn put_into(&self, batch: SystemBatch) -> SystemBatch {
        batch.put(NodeRecord::key(self.id), self.encode_to_vec())
    }
}

/// The state of a node, which follows from its record and its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node has joined, but has not reported a store yet.
    Starting,
    /// The store sends heartbeats.
    Up,
    /// The store has missed recent heartbeats.
    Disconnected,
    /// The store has been silent for `max-store-down-time`.
    Down,
    /// The store is being decommissioned.
    Leaving,
    /// The store is a tombstone, so the node leaves as soon as it has no vote.
    Drained,
    /// The node has permanently left the cluster.
    Removed,
}

/// The leader's next step towards the desired membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Propose a membership change.
    Change(MemberChange),
    /// Transfer the leadership to this voter, so that the leader can be replaced.
    TransferLeader(u64),
    /// Record that this node has left.
    MarkRemoved(u64),
}

/// Returns the next step towards a group in which all `nodes` are members and three healthy ones vote. `nodes` is in
/// id order, so the earliest nodes are preferred.
#[must_use]
pub fn next_step(nodes: &[(u64, NodeState)], group: &Membership, leader: u64) -> Option<Step> {
    if group.is_changing {
        return None;
    }
    for &(id, state) in nodes.iter().filter(|(id, _)| !group.voters.contains(id)) {
        match (state, group.learners.contains(&id)) {
            (NodeState::Removed, true) => return Some(Step::Change(MemberChange::RemoveLearner(id))),
            (NodeState::Drained, _) => return Some(Step::MarkRemoved(id)),
            (NodeState::Removed, false) | (_, true) => {}
            (_, false) => return Some(Step::Change(MemberChange::AddLearner(id))),
        }
    }
    let healthy = || {
        let healthy =
            nodes.iter().filter(|(id, state)| *state == NodeState::Up && group.caught_up.contains(id));
        healthy.map(|(id, _)| *id)
    };
    let mut candidates = healthy().filter(|id| group.learners.contains(id));
    let learner = candidates.next()?;
    if group.voters.len() == 1 {
        return Some(Step::Change(MemberChange::Promote([learner, candidates.next()?])));
    }
    let must_go = |(id, state): &&(u64, NodeState)| {
        group.voters.contains(id)
            && matches!(state, NodeState::Down | NodeState::Leaving | NodeState::Drained | NodeState::Removed)
    };
    // An unresponsive voter goes first, because the group cannot lose another one until then.
    let (voter, _) =
        *nodes.iter().filter(must_go).min_by_key(|(id, _)| (group.caught_up.contains(id), *id == leader))?;
    if voter == leader {
        return healthy().find(|id| group.voters.contains(id)).map(Step::TransferLeader);
    }
    Some(Step::Change(MemberChange::Replace { voter, learner }))
}

#[cfg(test)]
mod tests {
    use super::NodeState::{Disconnected, Down, Drained, Leaving, Removed, Starting, Up};
    use super::*;

    /// Returns the step of leader 1 for nodes 1, 2, and so on.
    fn step(states: &[NodeState], voters: &[u64], learners: &[u64], caught_up: &[u64]) -> Option<Step> {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        let (voters, learners, caught_up) = (set(voters), set(learners), set(caught_up));
        let nodes: Vec<_> = (1..).zip(states.iter().copied()).collect();
        next_step(&nodes, &Membership { voters, learners, caught_up, is_changing: false }, 1)
    }

    #[test]
    fn group_grows_from_one_voter_straight_to_three() {
        assert_eq!(step(&[Up, Starting], &[1], &[], &[1]), Some(Step::Change(MemberChange::AddLearner(2))));
        assert_eq!(step(&[Up, Up], &[1], &[2], &[1, 2]), None);
        assert_eq!(step(&[Up, Up, Up], &[1], &[2, 3], &[1, 2]), None, "node 3 lags");
        let promote = Some(Step::Change(MemberChange::Promote([2, 3])));
        assert_eq!(step(&[Up, Up, Up, Up], &[1], &[2, 3, 4], &[1, 2, 3, 4]), promote);
        assert_eq!(step(&[Up, Up, Up, Up], &[1, 2, 3], &[4], &[1, 2, 3, 4]), None);
    }

    #[test]
    fn voter_is_replaced_only_when_down_or_leaving() {
        let replace = |voter| Some(Step::Change(MemberChange::Replace { voter, learner: 4 }));
        assert_eq!(step(&[Up, Disconnected, Up, Up], &[1, 2, 3], &[4], &[1, 3, 4]), None);
        assert_eq!(step(&[Up, Down, Up, Up], &[1, 2, 3], &[4], &[1, 3, 4]), replace(2));
        assert_eq!(step(&[Up, Down, Up, Up], &[1, 2, 3], &[4], &[1, 3]), None, "no healthy learner");
        assert_eq!(step(&[Up, Leaving, Removed, Up], &[1, 2, 3], &[4], &[1, 2, 4]), replace(3));
        let transfer = Some(Step::TransferLeader(2));
        assert_eq!(step(&[Leaving, Up, Up, Up], &[1, 2, 3], &[4], &[1, 2, 3, 4]), transfer);
    }

    #[test]
    fn node_leaves_once_it_has_no_vote() {
        assert_eq!(step(&[Up, Up, Drained], &[1, 2, 3], &[], &[1, 2, 3]), None);
        assert_eq!(step(&[Up, Up, Up, Drained], &[1, 2, 3], &[4], &[1]), Some(Step::MarkRemoved(4)));
        let remove = Some(Step::Change(MemberChange::RemoveLearner(4)));
        assert_eq!(step(&[Up, Up, Up, Removed], &[1, 2, 3], &[4], &[1]), remove);
        assert_eq!(step(&[Up, Up, Up, Removed], &[1, 2, 3], &[], &[1]), None);
    }
}
