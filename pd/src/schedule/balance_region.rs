//! The balance-region scheduler: evens out the size of the stores' data without reducing label isolation, and
//! moves peers off stores that are nearly full.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rutile_proto::ids::StoreId;

use super::locality::homes::Homes;
use super::placement::isolation;
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::{ClusterView, StoreHealth, StoreView};
use crate::cluster::region_tree::{RegionInfo, WEIGHT_BYTES_MIN};

/// Proposes at most `count` peer moves. `seed` selects the region at which the scan starts.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, homes: &Homes, seed: u64, count: usize) -> Vec<Proposal> {
    let mut stores: Vec<StoreView> =
        view.stores.values().filter(|store| store.health == StoreHealth::Up).cloned().collect();
    let total: i64 = stores.iter().map(|store| store.weight).sum();
    let mut proposals: Vec<Proposal> = Vec::new();
    // Skip the region scan if the stores are already balanced.
    let limits = (stores.iter().map(|s| s.weight).max(), stores.iter().map(|s| s.weight).min());
    let (Some(largest), Some(smallest)) = limits else { return proposals };
    let is_balanced = !view.should_balance(largest, smallest, WEIGHT_BYTES_MIN as i64, total);
    if is_balanced && !stores.iter().any(|store| store.is_nearly_full) {
        return proposals;
    }
    // Prefer moving followers, because moving a leader also requires a leader transfer.
    for include_leaders in [false, true] {
        for region in view.regions_from(seed) {
            if proposals.len() >= count {
                return proposals;
            }
            if !view.is_healthy(region) || proposals.iter().any(|p| p.region_id == region.meta.id()) {
                continue;
            }
            let Some((source, target)) = best_move(view, homes, &stores, region, total, include_leaders)
            else {
                continue;
            };
            stores[source].remove_peer(region);
            stores[target].add_peer(region);
            let mut voters: BTreeSet<StoreId> =
                region.meta.peers.iter().map(|peer| peer.store_id()).collect();
            voters.remove(&stores[source].id);
            voters.insert(stores[target].id);
            let goal = Goal::Place { voters, leader: None };
            proposals.push(Proposal {
                region_id: region.meta.id(),
                reason: if stores[source].is_nearly_full { "leave-full-store" } else { "balance-region" },
                kind: OperatorKind::Region,
                goal,
            });
        }
    }
    proposals
}

/// Returns the source and target indexes in `stores` of the best peer move for a region. The fullest source
/// is tried first, but it may be the only store of its zone.
fn best_move(
    view: &ClusterView<'_>,
    homes: &Homes,
    stores: &[StoreView],
    region: &RegionInfo,
    total: i64,
    include_leaders: bool,
) -> Option<(usize, usize)> {
    if view.is_placed_by_load(region) && !view.stores_of(region).any(|store| store.is_nearly_full) {
        return None;
    }
    let labels = &view.location_labels;
    let has_peer = |id: StoreId| region.meta.peers.iter().any(|peer| peer.store_id() == id);
    let is_leader = |id: StoreId| region.leader.is_some_and(|leader| leader.store_id() == id);
    let wanted = homes.target_of(region);
    let mut sources: Vec<usize> = (0..stores.len())
        .filter(|at| has_peer(stores[*at].id) && (include_leaders || !is_leader(stores[*at].id)))
        .filter(|at| stores[*at].removing < view.config.store_limit)
        .filter(|at| !wanted.is_some_and(|wanted| wanted.holds_replica(region, &stores[*at])))
        .collect();
    sources.sort_by_key(|at| Reverse((stores[*at].is_nearly_full, stores[*at].weight, stores[*at].id)));
    sources.into_iter().find_map(|source| {
        let current_isolation = isolation(labels, &stores[source], view.stores_of(region));
        let remaining = || view.stores_of(region).filter(|store| store.id != stores[source].id);
        let target = (0..stores.len())
            .filter(|at| !has_peer(stores[*at].id) && stores[*at].can_take_peer(region, view.config))
            .filter(|at| isolation(labels, &stores[*at], remaining()) >= current_isolation)
            .min_by_key(|at| (stores[*at].weight, stores[*at].id))?;
        let from = &stores[source];
        let to = &stores[target];
        (from.is_nearly_full || view.should_balance(from.weight, to.weight, region.weight(), total))
            .then_some((source, target))
    })
}
