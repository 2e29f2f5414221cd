//! Moves regions to their [targets](super::homes::Target), and splits regions between groups.

use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::StoreId;
use rutile_proto::metapb::{Peer, PeerRole};

use super::groups::best_boundary;
use super::homes::{Homes, Replicas, Target};
use crate::cluster::region_tree::RegionInfo;
use crate::schedule::config::LEADER_AFFINITY;
use crate::schedule::placement::{total_isolation, with_store};
use crate::schedule::proposal::{Goal, OperatorKind, Proposal};
use crate::schedule::view::{ClusterView, Placement, StoreHealth, StoreView};

/// Size above which a region is split between its databases. It is half of the default size at which a store
/// splits a region at any key.
const SHARED_REGION_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of keys in one split between groups.
const SPLIT_KEYS_MAX: usize = 64;

/// The number of further operators of each kind that may start.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Leader transfers.
    pub transfers: usize,
    /// Moves of replicas.
    pub moves: usize,
}

/// Proposes the next step for each region of a round that is not at its target. `seed` selects the region at
/// which the scan starts.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, homes: &Homes, seed: u64, mut limits: Limits) -> Vec<Proposal> {
    let mut stores = view.stores.clone();
    let mut proposals = Vec::new();
    for region in view.regions_from(seed).filter(|region| view.is_idle(region)) {
        if let Some(proposal) = separate(view, homes, region) {
            proposals.push(proposal);
            continue;
        }
        let Some(target) = homes.target_of(region).filter(|target| is_due(view, homes, region, target))
        else {
            continue;
        };
        if limits.moves > 0
            && let Some(voters) = wanted_voters(view, region, &target)
            && reserve(view, &mut stores, region, &voters)
        {
            limits.moves -= 1;
            proposals.push(Proposal {
                region_id: region.meta.id(),
                reason: LEADER_AFFINITY,
                kind: OperatorKind::Region,
                goal: Goal::Place { leader: voters.get(&target.leader).copied(), voters },
            });
        } else if limits.transfers > 0 && can_transfer(view, region, target.leader) {
            limits.transfers -= 1;
            proposals.push(Proposal::transfer_leader(region, target.leader, LEADER_AFFINITY));
        }
    }
    proposals
}

/// Proposes to split a region whose groups want it on different nodes, or that is large and holds several
/// databases.
fn separate(view: &ClusterView<'_>, homes: &Homes, region: &RegionInfo) -> Option<Proposal> {
    let (start, end) = (&region.meta.start_key, &region.meta.end_key);
    let mut keys = homes.separating_keys(start, end);
    keys.truncate(SPLIT_KEYS_MAX);
    if keys.is_empty()
        && region.approximate_size_bytes > SHARED_REGION_BYTES_MAX
        && !view.is_newly_split(region)
    {
        let groups = homes.groups.as_ref().filter(|_| !homes.is_paused)?;
        keys.extend(best_boundary(groups.runs_in(start, end)));
    }
    (!keys.is_empty()).then(|| Proposal {
        region_id: region.meta.id(),
        reason: "split-between-groups",
        kind: OperatorKind::Split,
        goal: Goal::Split { keys },
    })
}

/// Returns whether a region should move now. A new one may have been scattered for a load that is about to
/// spread its group.
fn is_due(view: &ClusterView<'_>, homes: &Homes, region: &RegionInfo, target: &Target<'_>) -> bool {
    view.stores.get(&target.leader).is_some_and(StoreView::is_good_leader_target)
        && (target.group.is_some() || homes.preferred.is_ready)
        && (target.has_clients || !view.is_newly_split(region))
}

fn is_live(view: &ClusterView<'_>, region: &RegionInfo, peer: &Peer) -> bool {
    region.is_responsive(peer.id())
        && view.broken(peer).is_none()
        && view.stores.get(&peer.store_id()).is_some_and(|store| store.health == StoreHealth::Up)
}

fn can_transfer(view: &ClusterView<'_>, region: &RegionInfo, store: StoreId) -> bool {
    let can_lead = |peer: &Peer| {
        peer.store_id() == store && peer.role() == PeerRole::Voter && is_live(view, region, peer)
    };
    region.leader.is_some_and(|leader| leader.store_id() != store) && region.meta.peers.iter().any(can_lead)
}

/// Returns the stores to which a region's voters should move, if they differ from the present ones. The voters
/// that stay must be live, and the replicas must not get closer to each other.
fn wanted_voters(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    target: &Target<'_>,
) -> Option<BTreeSet<StoreId>> {
    let peers = &region.meta.peers;
    let current = Placement::of(region).stores;
    let are_live = |staying: &BTreeSet<StoreId>| {
        peers.iter().all(|peer| !staying.contains(&peer.store_id()) || is_live(view, region, peer))
    };
    let voters = match target.replicas {
        Replicas::Anywhere => return None,
        Replicas::WithLeader => with_store(view, &current, target.leader, are_live)?,
        // Several voters may be replaced at once, which needs a majority of the old ones.
        Replicas::On(stores) => view.is_healthy(region).then(|| stores.clone())?,
    };
    let is_complete = |count: usize| count == view.target_replica_count();
    let is_allowed = voters != current
        && is_complete(voters.len())
        && is_complete(peers.len())
        && peers.iter().all(|peer| peer.role() == PeerRole::Voter)
        && total_isolation(view, &voters) >= total_isolation(view, &current);
    is_allowed.then_some(voters)
}

/// Counts the new peers of a region in `stores`. Returns false if one of them lacks the room, or is at its
/// `store-limit`.
fn reserve(
    view: &ClusterView<'_>,
    stores: &mut BTreeMap<StoreId, StoreView>,
    region: &RegionInfo,
    voters: &BTreeSet<StoreId>,
) -> bool {
    let added = voters - &Placement::of(region).stores;
    let can_take =
        |id: &StoreId| stores.get(id).is_some_and(|store| store.can_take_peer(region, view.config));
    if !added.iter().all(can_take) {
        return false;
    }
    for store in stores.values_mut().filter(|store| added.contains(&store.id)) {
        store.add_peer(region);
    }
    true
}
