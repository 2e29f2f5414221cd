//! The hot-region scheduler: moves the leader of a hot region off the most loaded store, or moves a peer if
//! no leader transfer helps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rutile_proto::ids::StoreId;

use super::placement::isolation;
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::{ClusterView, StoreView};
use crate::cluster::region_tree::RegionInfo;

/// The kind of load to balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadKind {
    /// Bytes read, which are served by leaders.
    Read,
    /// Bytes written, for which leaders do most of the work.
    Write,
}

impl LoadKind {
    fn bytes_per_s(self, region: &RegionInfo) -> u64 {
        match self {
            LoadKind::Read => region.flow.read_bytes_per_s,
            LoadKind::Write => region.flow.written_bytes_per_s,
        }
    }

    fn hot_heartbeats(self, region: &RegionInfo) -> u32 {
        match self {
            LoadKind::Read => region.flow.hot_read_heartbeats,
            LoadKind::Write => region.flow.hot_write_heartbeats,
        }
    }
}

/// Returns the regions that are hot for this kind of load, hottest first.
#[must_use]
pub fn hot_regions<'a>(view: &ClusterView<'a>, kind: LoadKind) -> Vec<&'a Arc<RegionInfo>> {
    let mut hot: Vec<&Arc<RegionInfo>> = view
        .regions
        .hot()
        .filter(|region| kind.hot_heartbeats(region) >= view.config.hot_region_heartbeats)
        .collect();
    hot.sort_by_key(|region| (std::cmp::Reverse(kind.bytes_per_s(region)), region.meta.id()));
    hot
}

/// Proposes one move that reduces the maximum store load, if there is one.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, kind: LoadKind) -> Option<Proposal> {
    let hot = hot_regions(view, kind);
    let mut load: BTreeMap<StoreId, u64> =
        view.stores.values().filter(|store| store.can_take_leader()).map(|store| (store.id, 0)).collect();
    for region in &hot {
        if let Some(sum) = region.leader.and_then(|leader| load.get_mut(&leader.store_id())) {
            *sum += kind.bytes_per_s(region);
        }
    }
    let (source, heaviest) =
        load.iter().max_by_key(|(id, sum)| (**sum, **id)).map(|(id, sum)| (*id, *sum))?;
    let candidates = hot
        .iter()
        .filter(|region| region.leader.is_some_and(|leader| leader.store_id() == source))
        .filter(|region| view.is_healthy(region) && !view.leader_preferences.is_pinned(region));
    // A move helps only if the target's new load is more than 10% below the source's current load.
    let helps = |region: &RegionInfo, target: StoreId| {
        let after = load.get(&target).copied().unwrap_or(u64::MAX).saturating_add(kind.bytes_per_s(region));
        after < heaviest
            && (heaviest - after) * 10 > heaviest
            && view.stores.get(&target).is_some_and(StoreView::is_good_leader_target)
    };
    for region in candidates {
        let peer_stores: BTreeSet<StoreId> = region.meta.peers.iter().map(|peer| peer.store_id()).collect();
        let best = |stores: &mut dyn Iterator<Item = StoreId>| {
            stores.filter(|id| helps(region, *id)).min_by_key(|id| (load.get(id).copied(), *id))
        };
        let (voters, leader) = if let Some(target) = best(&mut peer_stores.iter().copied()) {
            (peer_stores, target)
        } else {
            let labels = &view.location_labels;
            let from = view.stores.get(&source)?;
            let current_isolation = isolation(labels, from, view.stores_of(region));
            let mut other_stores = view
                .stores
                .values()
                .filter(|store| store.can_take_peer(region, view.config) && !peer_stores.contains(&store.id))
                .filter(|store| {
                    let remaining = view.stores_of(region).filter(|other| other.id != source);
                    isolation(labels, store, remaining) >= current_isolation
                })
                .map(|store| store.id);
            let Some(target) = best(&mut other_stores) else { continue };
            let mut voters = peer_stores.clone();
            voters.remove(&source);
            voters.insert(target);
            (voters, target)
        };
        let reason = if kind == LoadKind::Read { "move-hot-read-region" } else { "move-hot-write-region" };
        let goal = Goal::Place { voters, leader: Some(leader) };
        return Some(Proposal { region_id: region.meta.id(), reason, kind: OperatorKind::Hot, goal });
    }
    None
}
