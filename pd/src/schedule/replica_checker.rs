//! The replica checker: keeps each region at the configured replica count, off dead or offline stores, and as
//! isolated as the location labels allow.
//!
//! A needed replica is removed only after its replacement has caught up, and never if no replacement is
//! possible.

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

/// Promotes a learner left behind by an operator if a voter is missing, and removes it otherwise.
fn promote_or_remove_learner(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Proposal> {
    let learner = region.meta.peers.iter().find(|peer| peer.role() == PeerRole::Learner)?;
    let mut voters = voters(region);
    let usable = view.stores.get(&learner.store_id()).is_some_and(|store| store.health == StoreHealth::Up);
    if voters.len() < view.target_replica_count() && usable {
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
