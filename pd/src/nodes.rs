//! Nodes: processes that run a PD member, a store and a SQL server together (`rutile start`).
//!
//! Every node is a member of PD's Raft group. As many vote as a region has replicas, but an odd number and at
//! least three, or one until there are three. The others are learners, so they can replace a voter without
//! copying anything. The leader repeatedly applies [`next_step`] to bring the group in line with the
//! replicated node records.
//!
//! Only a node that is up and has caught up is promoted, and the leader is never demoted. An exchange for the
//! sake of location raises the sum of the distances between the voters, so such exchanges end.

use std::cmp::Reverse;
use std::collections::BTreeSet;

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
    /// The id of the node's store, or 0 until the store has started.
    #[prost(uint64, tag = "5")]
    pub store_id: u64,
    /// Advertised `host:port` of the SQL server.
    #[prost(string, tag = "6")]
    pub sql_address: String,
    /// Whether the node has permanently left the cluster.
    #[prost(bool, tag = "7")]
    pub is_removed: bool,
    /// The id that the node's data directory had first, if the node has rejoined since; otherwise 0.
    #[prost(uint64, tag = "8")]
    pub first_id: u64,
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

    /// Returns the id that all records of the same data directory share.
    #[must_use]
    pub fn lineage(&self) -> u64 {
        if self.first_id == 0 { self.id } else { self.first_id }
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

impl NodeState {
    /// Returns whether the node should give up its vote.
    fn must_go(self) -> bool {
        matches!(self, Self::Down | Self::Leaving | Self::Drained | Self::Removed)
    }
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

/// Returns the number of voters: the replica count, rounded up to an odd number as far as there are nodes,
/// and at least three.
fn voter_count(replicas: u32, nodes: usize) -> usize {
    let odd_nodes = nodes.saturating_sub(1) | 1;
    (replicas as usize | 1).min(odd_nodes).max(3)
}

fn without(ids: &BTreeSet<u64>, id: u64) -> BTreeSet<u64> {
    ids.iter().copied().filter(|other| *other != id).collect()
}

/// Returns the next step towards a group in which all `nodes` are members, and the voters are healthy, as
/// many as `replicas` calls for, and far apart. `distance` takes two node ids. Among equals, the earliest
/// nodes are preferred.
#[must_use]
pub fn next_step(
    nodes: &[(u64, NodeState)],
    group: &Membership,
    leader: u64,
    replicas: u32,
    distance: impl Fn(u64, u64) -> u64,
) -> Option<Step> {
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
    let voters = &group.voters;
    let is_healthy = |id: u64| group.caught_up.contains(&id) && nodes.contains(&(id, NodeState::Up));
    let must_go = |id: u64| nodes.iter().any(|&(node, state)| node == id && state.must_go());
    let isolation = |id: u64, others: &BTreeSet<u64>| -> u64 {
        others.iter().filter(|other| **other != id).map(|other| distance(id, *other)).sum()
    };
    let best_learner = |others: &BTreeSet<u64>| -> Option<u64> {
        let learners = group.learners.difference(others).copied().filter(|id| is_healthy(*id));
        learners.max_by_key(|id| (isolation(*id, others), Reverse(*id)))
    };
    let worst_follower = |set: &BTreeSet<u64>| -> Option<u64> {
        let followers = set.iter().copied().filter(|id| *id != leader);
        followers
            .min_by_key(|id| (group.caught_up.contains(id), !must_go(*id), isolation(*id, set), Reverse(*id)))
    };
    let replace = |voter: u64, learner: u64| {
        if voter == leader {
            voters.iter().copied().find(|id| *id != leader && is_healthy(*id)).map(Step::TransferLeader)
        } else {
            Some(Step::Change(MemberChange::Replace { voter, learner }))
        }
    };
    let target = voter_count(replicas, nodes.iter().filter(|(_, state)| !state.must_go()).count());

    if voters.len() + 2 <= target
        && let Some(first) = best_learner(voters)
        && let Some(second) = best_learner(&voters.iter().copied().chain([first]).collect::<BTreeSet<u64>>())
    {
        return Some(Step::Change(MemberChange::Promote([first, second])));
    }
    if voters.len() == 1 {
        return None;
    }
    // An unresponsive voter goes first, because it already counts against the majority.
    let leaving = voters.iter().copied().filter(|id| must_go(*id));
    if let Some(voter) = leaving.min_by_key(|id| (group.caught_up.contains(id), *id == leader))
        && let Some(learner) = best_learner(&without(voters, voter))
    {
        return replace(voter, learner);
    }
    if voters.len() >= target + 2 {
        let first = worst_follower(voters)?;
        let rest = without(voters, first);
        let second = worst_follower(&rest)?;
        let rest = without(&rest, second);
        let has_majority = 2 * rest.intersection(&group.caught_up).count() > rest.len();
        return has_majority.then_some(Step::Change(MemberChange::Demote([first, second])));
    }
    // Exchanging a follower needs no leader transfer, so it goes first.
    let exchanges = voters.iter().filter_map(|&voter| {
        let rest = without(voters, voter);
        let learner = best_learner(&rest)?;
        let gain = isolation(learner, &rest).saturating_sub(isolation(voter, &rest));
        (gain > 0 && rest.iter().all(|id| is_healthy(*id))).then_some((voter != leader, gain, voter, learner))
    });
    let (.., voter, learner) = exchanges.max()?;
    replace(voter, learner)
}

/// Returns the next step towards a group that `preferred` leads. If `may_promote` is set and that node is a
/// learner, it takes the vote of another node, provided that the voters get no closer to each other. So
/// [`next_step`] does not undo that.
#[must_use]
pub fn step_towards(
    preferred: u64,
    may_promote: bool,
    nodes: &[(u64, NodeState)],
    group: &Membership,
    leader: u64,
    distance: impl Fn(u64, u64) -> u64,
) -> Option<Step> {
    let is_healthy = |id: u64| group.caught_up.contains(&id) && nodes.contains(&(id, NodeState::Up));
    if group.is_changing || preferred == leader || !is_healthy(preferred) {
        return None;
    }
    if group.voters.contains(&preferred) {
        return Some(Step::TransferLeader(preferred));
    }
    if !may_promote || !group.learners.contains(&preferred) {
        return None;
    }
    let replaceable = group.voters.iter().copied().filter(|voter| {
        let rest = without(&group.voters, *voter);
        let isolation = |id: u64| -> u64 { rest.iter().map(|other| distance(id, *other)).sum() };
        rest.iter().all(|id| is_healthy(*id)) && isolation(preferred) >= isolation(*voter)
    });
    let voter = replaceable.max_by_key(|voter| *voter != leader)?;
    if voter == leader {
        group.voters.iter().copied().find(|id| *id != leader).map(Step::TransferLeader)
    } else {
        Some(Step::Change(MemberChange::Replace { voter, learner: preferred }))
    }
}

#[cfg(test)]
mod tests {
    use super::NodeState::{Disconnected, Down, Drained, Leaving, Removed, Starting, Up};
    use super::*;

    fn membership(voters: &[u64], learners: &[u64], caught_up: &[u64]) -> Membership {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        let voters = set(voters);
        let learners = set(learners);
        let caught_up = set(caught_up);
        Membership { voters, learners, caught_up, is_changing: false }
    }

    /// Returns the step of leader 1 for nodes 1, 2, and so on.
    fn step(states: &[NodeState], voters: &[u64], learners: &[u64], caught_up: &[u64]) -> Option<Step> {
        let nodes: Vec<_> = (1..).zip(states.iter().copied()).collect();
        next_step(&nodes, &membership(voters, learners, caught_up), 1, 3, |_, _| 0)
    }

    /// Returns the step of leader 1 for nodes whose zones are the letters of `zones`. They are up unless
    /// `states` lists them, and have caught up unless they are down or disconnected.
    fn step_in(zones: &str, replicas: u32, voters: &[u64], states: &[(u64, NodeState)]) -> Option<Step> {
        let ids = || 1..=zones.len() as u64;
        let state = |id: u64| states.iter().find(|(node, _)| *node == id).map_or(Up, |(_, state)| *state);
        let nodes: Vec<_> = ids().map(|id| (id, state(id))).collect();
        let learners: Vec<u64> = ids().filter(|id| !voters.contains(id)).collect();
        let caught_up: Vec<u64> = ids().filter(|id| !matches!(state(*id), Down | Disconnected)).collect();
        let zone = |id: u64| zones.as_bytes()[id as usize - 1];
        let group = membership(voters, &learners, &caught_up);
        next_step(&nodes, &group, 1, replicas, |a, b| u64::from(zone(a) != zone(b)))
    }

    #[test]
    fn preferred_node_gets_the_leadership_and_on_request_a_vote_of_its_zone() {
        let nodes: Vec<_> = (1..=6).map(|id| (id, Up)).collect();
        let distance = |a: u64, b: u64| u64::from(a.div_ceil(2) != b.div_ceil(2));
        let step = |preferred: u64, may_promote: bool, caught_up: &[u64]| {
            let group = membership(&[1, 3, 5], &[2, 4, 6], caught_up);
            step_towards(preferred, may_promote, &nodes, &group, 1, distance)
        };
        let all = &[1, 2, 3, 4, 5, 6];
        assert_eq!(step(1, true, all), None);
        assert_eq!(step(3, false, all), Some(Step::TransferLeader(3)));
        assert_eq!(step(3, false, &[1, 5]), None, "it lags");
        assert_eq!(step(4, false, all), None);
        assert_eq!(step(4, true, all), Some(Step::Change(MemberChange::Replace { voter: 3, learner: 4 })));
        assert_eq!(step(4, true, &[1, 3, 4]), None, "node 3 is needed");
        assert_eq!(step(2, true, all), Some(Step::TransferLeader(3)), "the leader cannot give up its vote");
    }

    #[test]
    fn voters_spread_over_zones() {
        let replace = |voter, learner| Some(Step::Change(MemberChange::Replace { voter, learner }));
        assert_eq!(step_in("aabbcc", 3, &[1], &[]), Some(Step::Change(MemberChange::Promote([3, 5]))));
        assert_eq!(step_in("aabbcc", 3, &[1, 2, 3], &[]), replace(2, 5));
        assert_eq!(step_in("aabbcc", 3, &[1, 2, 3], &[(3, Disconnected)]), None, "node 2 is needed");
        assert_eq!(step_in("aabbcc", 3, &[1, 3, 5], &[]), None);
        assert_eq!(step_in("aabbcc", 3, &[1, 3, 5], &[(3, Down)]), replace(3, 4));
        assert_eq!(step_in("aabbcc", 3, &[1, 3, 5], &[(3, Down), (4, Down)]), replace(3, 2));
    }

    #[test]
    fn number_of_voters_is_odd_and_follows_the_replica_count() {
        let promote = Some(Step::Change(MemberChange::Promote([2, 4])));
        assert_eq!(step_in("aabbcc", 4, &[1, 3, 5], &[]), promote);
        assert_eq!(step_in("aabbcc", 5, &[1, 3, 5], &[]), promote);
        assert_eq!(step_in("aabbcc", 7, &[1, 2, 3, 4, 5], &[]), None);
        assert_eq!(step_in("aaaa", 5, &[1, 2, 3], &[]), None);
        assert_eq!(step_in("aaaa", 1, &[1, 2, 3], &[]), None);
        let demote = |ids| Some(Step::Change(MemberChange::Demote(ids)));
        assert_eq!(step_in("aabbcc", 3, &[1, 2, 3, 4, 5], &[]), demote([4, 2]));
        assert_eq!(step_in("aaaaa", 4, &[1, 2, 3, 4, 5], &[(3, Leaving)]), demote([3, 5]));
        assert_eq!(step_in("aaaaa", 5, &[1, 2, 3, 4, 5], &[(3, Disconnected)]), None);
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
