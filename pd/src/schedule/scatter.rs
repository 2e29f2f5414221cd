//! Region scattering: spreads a group of regions, such as those of a new index, over all stores.

use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::StoreId;

use super::placement::isolation;
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::ClusterView;
use crate::cluster::region_tree::RegionInfo;

/// Number of peers and leaders of a group assigned to each store so far.
#[derive(Clone, Debug, Default)]
pub struct ScatterGroup {
    peers: BTreeMap<StoreId, u64>,
    leaders: BTreeMap<StoreId, u64>,
}

/// Chooses a placement for a region and records it in `group`. Returns `None` if the region cannot be moved
/// now.
#[must_use]
pub fn scatter(view: &ClusterView<'_>, region: &RegionInfo, group: &mut ScatterGroup) -> Option<Proposal> {
    if !view.is_healthy(region) {
        return None;
    }
    let labels = &view.location_labels;
    let peer_stores: BTreeSet<StoreId> = region.meta.peers.iter().map(|peer| peer.store_id()).collect();
    let mut voters: BTreeSet<StoreId> = BTreeSet::new();
    let assigned = |map: &BTreeMap<StoreId, u64>, id: StoreId| map.get(&id).copied().unwrap_or(0);
    while voters.len() < peer_stores.len() {
        let next = view
            .stores
            .values()
            .filter(|store| !voters.contains(&store.id))
            .filter(|store| peer_stores.contains(&store.id) || store.can_take_peer(region, view.config))
            .min_by_key(|store| {
                let score = isolation(labels, store, voters.iter().filter_map(|id| view.stores.get(id)));
                let moves = !peer_stores.contains(&store.id);
                (std::cmp::Reverse(score), assigned(&group.peers, store.id), moves, store.peers, store.id)
            })?;
        voters.insert(next.id);
    }
    let leader_store = region.leader.map(|leader| leader.store_id());
    let leader =
        *voters.iter().min_by_key(|id| (assigned(&group.leaders, **id), Some(**id) != leader_store, **id))?;
    for id in &voters {
        *group.peers.entry(*id).or_default() += 1;
    }
    *group.leaders.entry(leader).or_default() += 1;
    let goal = Goal::Place { voters, leader: Some(leader) };
    Some(Proposal { region_id: region.meta.id(), reason: "scatter", kind: OperatorKind::Admin, goal })
}
