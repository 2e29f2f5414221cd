//! Operator builder: converts a placement goal into steps.
//!
//! The region keeps a working quorum throughout: new peers catch up as learners before they vote, and changes
//! to several voters use joint consensus.

use std::collections::BTreeSet;

use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole};

use super::operator::OperatorStep;
use super::proposal::Goal;
use super::view::{ClusterView, StoreHealth};
use crate::cluster::region_tree::RegionInfo;

/// Returns the number of new peers that a goal requires.
#[must_use]
pub fn new_peer_count(region: &RegionInfo, goal: &Goal) -> u64 {
    let Goal::Place { voters, .. } = goal else { return u64::from(matches!(goal, Goal::Rebuild { .. })) };
    voters.iter().filter(|id| region.meta.peers.iter().all(|peer| peer.store_id() != **id)).count() as u64
}

/// Builds the steps that reach a single-region goal.
///
/// # Errors
///
/// Fails if the goal is a merge or cannot be reached.
pub fn build(
    cluster: &ClusterView<'_>,
    region: &RegionInfo,
    goal: &Goal,
    new_ids: impl Iterator<Item = PeerId>,
) -> Result<Vec<OperatorStep>, String> {
    match goal {
        Goal::LeaveJoint => leave_joint(cluster, region),
        Goal::Place { voters, leader } => {
            build_placement(region, voters, *leader, |store| can_lead(cluster, region, store), new_ids)
        }
        Goal::Rebuild { store } => rebuild(cluster, region, *store, new_ids),
        Goal::Split { keys } => Ok(vec![OperatorStep::Split(keys.clone())]),
        Goal::MergeInto { .. } => Err("a merge requires two regions".into()),
    }
}

fn can_lead(view: &ClusterView<'_>, region: &RegionInfo, store: StoreId) -> bool {
    view.stores.get(&store).is_some_and(|store| store.health == StoreHealth::Up)
        && !view.is_broken_on(region, store)
}

fn learner(id: PeerId, store_id: StoreId) -> Peer {
    Peer { id: id.get(), store_id: store_id.get(), role: PeerRole::Learner as i32, is_witness: false }
}

/// Builds the steps that replace a broken peer on its own store. A store has one peer per region, so the old
/// one goes first.
fn rebuild(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    store: StoreId,
    mut new_ids: impl Iterator<Item = PeerId>,
) -> Result<Vec<OperatorStep>, String> {
    let old = region.meta.peers.iter().find(|peer| peer.store_id() == store && view.broken(peer).is_some());
    let old = *old.ok_or("the store has no broken peer of the region")?;
    let new = learner(new_ids.next().ok_or("no id for a new peer")?, store);
    Ok(vec![OperatorStep::Remove(old), OperatorStep::AddLearner(new), OperatorStep::Promote(new)])
}

/// Builds the steps that place the region's voters on the stores in `voters`; the result is empty if they are
/// already there. `new_ids` supplies ids for new peers, and `can_lead` tells whether a store may receive the
/// leader.
///
/// # Errors
///
/// Fails if `voters` is empty or excludes `leader`, `new_ids` runs out, or no store can replace a leader that
/// is removed.
pub fn build_placement(
    region: &RegionInfo,
    voters: &BTreeSet<StoreId>,
    leader: Option<StoreId>,
    can_lead: impl Fn(StoreId) -> bool,
    mut new_ids: impl Iterator<Item = PeerId>,
) -> Result<Vec<OperatorStep>, String> {
    if voters.is_empty() || leader.is_some_and(|leader| !voters.contains(&leader)) {
        return Err("the goal has no voters, or none on the requested leader store".into());
    }
    let peer_on = |store: StoreId| region.meta.peers.iter().find(|peer| peer.store_id() == store).copied();
    let mut steps = Vec::new();
    let mut promote = Vec::new();
    for store_id in voters {
        match peer_on(*store_id) {
            Some(peer) if peer.role() == PeerRole::Voter => {}
            Some(peer) => promote.push(peer),
            None => {
                let peer = learner(new_ids.next().ok_or("no id for a new peer")?, *store_id);
                steps.push(OperatorStep::AddLearner(peer));
                promote.push(peer);
            }
        }
    }
    let leaving: Vec<Peer> =
        region.meta.peers.iter().filter(|peer| !voters.contains(&peer.store_id())).copied().collect();
    let demote: Vec<Peer> = leaving.iter().filter(|peer| peer.role() == PeerRole::Voter).copied().collect();
    let leader_store = region.leader.map_or(StoreId::UNSET, |leader| leader.store_id());
    let is_demoted = |store: StoreId| demote.iter().any(|peer| peer.store_id() == store);
    // A remaining voter can become the leader before any membership change; a new voter only in or after the
    // joint state.
    let stays =
        |store: &StoreId| peer_on(*store).is_some_and(|p| p.role() == PeerRole::Voter) && !is_demoted(*store);
    let transferee = leader.or_else(|| {
        let candidates = || voters.iter().copied().filter(|store| can_lead(*store));
        candidates().find(|store| stays(store)).or_else(|| candidates().next())
    });
    let transferee = if is_demoted(leader_store) || leader.is_some() {
        transferee.filter(|store| *store != leader_store)
    } else {
        None
    };
    if is_demoted(leader_store) && transferee.is_none() {
        return Err("no store can take over from the leader being removed".into());
    }
    let early_transferee = transferee.filter(|store| stays(store));
    steps.extend(early_transferee.map(OperatorStep::TransferLeader));
    let late_transfer = transferee.filter(|_| early_transferee.is_none()).map(OperatorStep::TransferLeader);
    match (promote.len(), demote.len()) {
        (0, 0) => {}
        (1, 0) => steps.push(OperatorStep::Promote(promote[0])),
        // The leader has already moved away, so voters can be removed one at a time.
        (0, _) => {}
        _ => {
            steps.push(OperatorStep::EnterJoint { promote, demote: demote.clone() });
            if is_demoted(leader_store) {
                steps.extend(late_transfer.clone());
            }
            steps.push(OperatorStep::LeaveJoint);
        }
    }
    if !is_demoted(leader_store) {
        steps.extend(late_transfer);
    }
    steps.extend(leaving.into_iter().map(OperatorStep::Remove));
    Ok(steps)
}

/// Builds the steps that leave an abandoned joint state. A leader that is being demoted transfers leadership
/// first.
///
/// # Errors
///
/// Fails if the region has no leader or no store can take over from a demoted leader.
pub fn leave_joint(view: &ClusterView<'_>, region: &RegionInfo) -> Result<Vec<OperatorStep>, String> {
    let leader = region.leader.ok_or("the region has no leader")?;
    let role = region.meta.peers.iter().find(|peer| peer.id() == leader.id()).map(Peer::role);
    let mut steps = Vec::new();
    if role == Some(PeerRole::DemotingVoter) {
        let votes = |peer: &&Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter);
        let transferee =
            region.meta.peers.iter().filter(votes).find(|peer| can_lead(view, region, peer.store_id()));
        steps.push(OperatorStep::TransferLeader(
            transferee.ok_or("no store can become the leader")?.store_id(),
        ));
    }
    steps.push(OperatorStep::LeaveJoint);
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::region_tree::RegionInfo;

    /// Parses a region: `1L 2 3` has voters on stores 1, 2 and 3 with the leader on 1; `4l` is a learner on
    /// store 4.
    fn region(text: &str) -> RegionInfo {
        let mut region = RegionInfo::default();
        for word in text.split(' ') {
            let store_id = word.trim_end_matches(['L', 'l']).parse().unwrap();
            let role = if word.ends_with('l') { PeerRole::Learner } else { PeerRole::Voter };
            let peer = Peer { id: 100 + store_id, store_id, role: role as i32, ..Default::default() };
            region.meta.peers.push(peer);
            if word.ends_with('L') {
                region.leader = Some(peer);
            }
        }
        region
    }

    fn plan(from: &str, to: &[u64], leader: Option<u64>) -> String {
        let steps = build_placement(
            &region(from),
            &to.iter().copied().map(StoreId).collect(),
            leader.map(StoreId),
            |_| true,
            (900..).map(PeerId),
        );
        let steps = steps.unwrap();
        steps.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn builds_steps_for_placement_goals() {
        for (from, to, leader, steps) in [
            ("1L 2 3", &[1, 2, 3][..], None, ""),
            ("1L 2 3", &[1, 2, 3], Some(2), "transfer leader to 2"),
            ("1L", &[1, 2], None, "add learner on 2; promote on 2"),
            ("1L 2l", &[1, 2], None, "promote on 2"),
            ("1L 2 3 4", &[1, 2, 3], None, "remove from 4"),
            ("1L 2 3 4", &[2, 3, 4], None, "transfer leader to 2; remove from 1"),
            ("1L 2 3 4l", &[1, 2, 3], None, "remove from 4"),
            (
                "1L 2 3",
                &[1, 2, 4],
                None,
                "add learner on 4; enter joint: promote [4], demote [3]; leave joint; remove from 3",
            ),
            (
                "1L 2 3",
                &[2, 3, 4],
                None,
                "add learner on 4; transfer leader to 2; enter joint: promote [4], demote [1]; leave joint; remove from 1",
            ),
            (
                "1L 2 3",
                &[2, 3, 4],
                Some(4),
                "add learner on 4; enter joint: promote [4], demote [1]; transfer leader to 4; leave joint; remove from 1",
            ),
            (
                "1L 2 3",
                &[1, 2, 4],
                Some(4),
                "add learner on 4; enter joint: promote [4], demote [3]; leave joint; transfer leader to 4; remove from 3",
            ),
            (
                "1L",
                &[2],
                None,
                "add learner on 2; enter joint: promote [2], demote [1]; transfer leader to 2; leave joint; remove from 1",
            ),
            (
                "1L 2 3",
                &[4, 5, 6],
                None,
                "add learner on 4; add learner on 5; add learner on 6; enter joint: promote [4, 5, 6], demote [1, 2, 3]; \
                 transfer leader to 4; leave joint; remove from 1; remove from 2; remove from 3",
            ),
        ] {
            assert_eq!(plan(from, to, leader), steps, "{from} to {to:?} led by {leader:?}");
        }
        assert!(
            build_placement(&region("1L 2 3"), &BTreeSet::new(), None, |_| true, (1..).map(PeerId)).is_err()
        );
        assert!(
            build_placement(
                &region("1L 2"),
                &BTreeSet::from([StoreId(2)]),
                None,
                |_| false,
                (1..).map(PeerId)
            )
            .is_err()
        );
    }
}
