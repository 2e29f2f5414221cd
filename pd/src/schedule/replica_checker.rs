//! The replica checker: keeps each region at the configured replica count, off dead or offline stores, and as
//! isolated as the location labels allow.
//!
//! A needed replica is removed only after its replacement has caught up, and never if no replacement is
//! possible. The exception is a *broken* replica, which has lost state: if no other store can take its place,
//! it is removed first and then added again.

use std::collections::BTreeSet;

use rutile_proto::ids::StoreId;
use rutile_proto::metapb::{Peer, PeerRole};

use super::placement::{best_store, isolation};
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::{ClusterView, StoreHealth};
use crate::cluster::region_tree::RegionInfo;

/// Returns the most urgent repair that a region needs, if any.
#[must_use]
pub fn check(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    if view.busy.contains(&region.meta.id()) || region.leader.is_none() {
        return None;
    }
    if region.is_in_joint_state() {
        return Some(propose(region, "leave-joint-state", Goal::LeaveJoint));
    }
    let by_urgency = [
        replace_broken,
        replace_dead,
        add_missing,
        promote_or_remove_learner,
        replace_offline,
        remove_extra,
        improve_location,
    ];
    by_urgency.into_iter().find_map(|check| check(view, region))
}

fn propose(region: &RegionInfo, reason: &'static str, goal: Goal) -> Proposal {
    Proposal { region_id: region.meta.id(), reason, kind: OperatorKind::Replica, goal }
}

fn propose_placement(
    region: &RegionInfo,
    reason: &'static str,
    voters: BTreeSet<StoreId>,
) -> Option<Proposal> {
    Some(propose(region, reason, Goal::Place { voters, leader: None }))
}

fn voters(region: &RegionInfo) -> BTreeSet<StoreId> {
    let voters = region.meta.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
    voters.map(|peer| peer.store_id()).collect()
}

fn is_dead(view: &ClusterView<'_>, region: &RegionInfo, peer: &Peer) -> bool {
    let down_s = region.down_peers.iter().find(|down| down.peer.is_some_and(|p| p.id() == peer.id()));
    let down_too_long =
        down_s.is_some_and(|down| down.down_seconds >= view.config.max_store_down_time.0.as_secs());
    let is_leader = region.leader.is_some_and(|leader| leader.id() == peer.id());
    let store = view.stores.get(&peer.store_id());
    // A store that is being decommissioned may die as well.
    let dead_store = store.is_none_or(|store| {
        store.health == StoreHealth::Down
            || (store.health == StoreHealth::Offline && store.disconnected && down_s.is_some())
    });
    !is_leader && (down_too_long || dead_store)
}

fn replace(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    peer: &Peer,
    reason: &'static str,
) -> Option<Proposal> {
    let mut voters = voters(region);
    voters.remove(&peer.store_id());
    if voters.len() < view.target_replica_count() {
        let remaining: Vec<StoreId> = voters.iter().copied().collect();
        voters.insert(best_store(view, region, &remaining)?.0.id);
    }
    propose_placement(region, reason, voters)
}

fn is_pending(region: &RegionInfo, peer: &Peer) -> bool {
    region.pending_peers.iter().any(|pending| pending.id() == peer.id())
}

/// Returns whether a peer is a voter that acknowledges entries. A broken one does so unless it is fenced.
fn is_live(view: &ClusterView<'_>, region: &RegionInfo, peer: &Peer) -> bool {
    peer.role() == PeerRole::Voter
        && view.stores.get(&peer.store_id()).is_some_and(|store| store.health == StoreHealth::Up)
        && view.broken(peer).is_none_or(|broken| !broken.is_fenced)
        && region.down_peers.iter().all(|down| down.peer.is_none_or(|down| down.id() != peer.id()))
        && !is_pending(region, peer)
}

/// Replaces one broken replica. The next is touched only when the region is complete again.
fn replace_broken(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let peers = &region.meta.peers;
    let mut broken: Vec<_> = peers.iter().filter_map(|peer| Some((peer, view.broken(peer)?))).collect();
    if broken.is_empty() {
        return None;
    }
    if let Some(leader) = view.broken(&region.leader?) {
        // A fenced peer does not lead, so PD has yet to hear from its successor.
        return if leader.is_fenced { None } else { move_leader_to_intact(view, region) };
    }
    if broken.iter().any(|(peer, _)| peer.role() == PeerRole::Learner) {
        return propose_placement(region, "remove-learner", voters(region));
    }
    let target = view.target_replica_count();
    if peers.len() < target || peers.iter().any(|peer| peer.role() == PeerRole::Learner) {
        return None;
    }
    let has_spare_store = view
        .stores
        .values()
        .any(|store| store.has_room_for(region) && peers.iter().all(|peer| peer.store_id() != store.id));
    broken.sort_by_key(|(_, report)| !report.is_fenced);
    broken.into_iter().find_map(|(peer, report)| {
        let others = peers.len() - 1;
        let live = peers.iter().filter(|other| other.id != peer.id && is_live(view, region, other)).count();
        // A damaged replica still adds to the redundancy, so it stays while any other is missing.
        let live_min = if report.is_fenced { others / 2 + 1 } else { others };
        if live < live_min {
            return None;
        }
        if has_spare_store || peers.len() > target {
            return replace(view, region, peer, "replace-broken-replica");
        }
        let store = view.stores.get(&peer.store_id())?;
        (!report.must_wait && store.can_take_peer(region, view.config))
            .then(|| propose(region, "rebuild-broken-replica", Goal::Rebuild { store: store.id }))
    })
}

/// Takes the leadership away from a damaged replica, which can neither serve all reads nor send a snapshot.
fn move_leader_to_intact(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let intact =
        region.meta.peers.iter().filter(|peer| is_live(view, region, peer) && view.broken(peer).is_none());
    let stores = intact.filter_map(|peer| view.stores.get(&peer.store_id()));
    let leader = stores.min_by_key(|store| (store.is_busy, store.leaders, store.id))?.id;
    let goal = Goal::Place { voters: voters(region), leader: Some(leader) };
    Some(propose(region, "move-leader-off-damaged", goal))
}

fn replace_dead(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let peer = region.meta.peers.iter().find(|peer| is_dead(view, region, peer))?;
    replace(view, region, peer, "replace-dead-replica")
}

fn replace_offline(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let is_offline = |peer: &&Peer| {
        view.stores.get(&peer.store_id()).is_some_and(|store| store.health == StoreHealth::Offline)
    };
    let peer = region.meta.peers.iter().find(is_offline)?;
    replace(view, region, peer, "replace-leaving-replica")
}

fn add_missing(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    if region.meta.peers.len() >= view.target_replica_count() {
        return None;
    }
    let mut voters = voters(region);
    let existing: Vec<StoreId> = region.meta.peers.iter().map(|peer| peer.store_id()).collect();
    voters.insert(best_store(view, region, &existing)?.0.id);
    propose_placement(region, "add-missing-replica", voters)
}

/// Promotes a learner left behind by an operator once it has caught up, if a voter is missing. Removes it
/// otherwise.
fn promote_or_remove_learner(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let learner = region.meta.peers.iter().find(|peer| peer.role() == PeerRole::Learner)?;
    let mut voters = voters(region);
    let usable = view.stores.get(&learner.store_id()).is_some_and(|store| store.health == StoreHealth::Up);
    if voters.len() < view.target_replica_count() && usable {
        if is_pending(region, learner) {
            return None;
        }
        voters.insert(learner.store_id());
        return propose_placement(region, "promote-learner", voters);
    }
    propose_placement(region, "remove-learner", voters)
}

fn remove_extra(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let mut voters = voters(region);
    if voters.len() <= view.target_replica_count() || !region.pending_peers.is_empty() {
        return None;
    }
    let labels = &view.location_labels;
    let leader = region.leader.map(|leader| leader.store_id());
    let worst = view
        .stores_of(region)
        .filter(|store| voters.contains(&store.id))
        .min_by_key(|store| {
            let score = isolation(labels, store, view.stores_of(region));
            let is_up = store.health == StoreHealth::Up;
            (is_up, score, !store.is_nearly_full, Some(store.id) == leader, -store.weight, store.id)
        })?
        .id;
    voters.remove(&worst);
    propose_placement(region, "remove-extra-replica", voters)
}

fn improve_location(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    if view.location_labels.is_empty() || !view.is_healthy(region) {
        return None;
    }
    let labels = &view.location_labels;
    let nearest = view
        .stores_of(region)
        .min_by_key(|store| (isolation(labels, store, view.stores_of(region)), -store.weight, store.id))?;
    let score = isolation(labels, nearest, view.stores_of(region));
    let mut voters = voters(region);
    voters.remove(&nearest.id);
    let remaining: Vec<StoreId> = voters.iter().copied().collect();
    let (better, new_score) = best_store(view, region, &remaining)?;
    if new_score <= score {
        return None;
    }
    voters.insert(better.id);
    propose_placement(region, "improve-location", voters)
}
