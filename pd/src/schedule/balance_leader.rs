//! The balance-leader scheduler: evens out leader counts across stores with leader transfers, and moves
//! leaders off stores whose disk is slow or full. No data is moved.

use std::collections::BTreeSet;

use rutile_proto::ids::StoreId;
use rutile_proto::metapb::PeerRole;

use super::locality::homes::Homes;
use super::proposal::Proposal;
use super::view::{ClusterView, StoreHealth, StoreView};
use crate::cluster::region_tree::RegionInfo;

/// Proposes at most `count` leader transfers. `seed` selects the region at which the scan starts.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, homes: &Homes, seed: u64, count: usize) -> Vec<Proposal> {
    let mut stores: Vec<StoreView> =
        view.stores.values().filter(|store| store.health == StoreHealth::Up).cloned().collect();
    let total: i64 = stores.iter().map(|store| store.leaders).sum();
    let mut proposals = Vec::new();
    let is_held =
        |region: &RegionInfo| homes.target_of(region).is_some_and(|target| target.holds_leader(region));
    let regions: Vec<_> = view.regions_from(seed).map(|region| (region, is_held(region))).collect();
    // A store whose leaders are all held cannot give any away, however many it has.
    let unheld = regions.iter().filter(|(_, is_held)| !is_held);
    let sources: BTreeSet<StoreId> =
        unheld.filter_map(|(region, _)| Some(region.leader?.store_id())).collect();
    for (region, is_held) in regions.into_iter().filter(|(region, _)| view.is_idle(region)) {
        if proposals.len() >= count {
            break;
        }
        let Some(source) =
            stores.iter().position(|store| region.leader.is_some_and(|leader| leader.store_id() == store.id))
        else {
            continue;
        };
        let leaders = stores[source].leaders;
        let is_busy = stores[source].is_busy;
        let has_most = || stores.iter().all(|store| store.leaders <= leaders || !sources.contains(&store.id));
        let must_stay = is_held || view.is_placed_by_load(region);
        if !is_busy && (must_stay || !has_most()) {
            continue;
        }
        let Some(target) = best_follower(&stores, region, source) else { continue };
        if is_busy || view.should_balance(leaders, stores[target].leaders, 1, total) {
            stores[source].leaders -= 1;
            stores[target].leaders += 1;
            let reason = if is_busy { "evict-leader" } else { "balance-leader" };
            proposals.push(Proposal::transfer_leader(region, stores[target].id, reason));
        }
    }
    proposals
}

/// Returns the index in `stores` of the store with the fewest leaders that could lead a region instead of
/// `source`. A store that is catching up is the last resort of a busy source.
fn best_follower(stores: &[StoreView], region: &RegionInfo, source: usize) -> Option<usize> {
    let followers = region
        .meta
        .peers
        .iter()
        .filter(|peer| peer.role() == PeerRole::Voter && region.is_responsive(peer.id()));
    followers
        .filter_map(|peer| stores.iter().position(|store| store.id == peer.store_id()))
        .filter(|at| *at != source && stores[*at].can_take_leader())
        .filter(|at| stores[source].is_busy || stores[*at].is_good_leader_target())
        .min_by_key(|at| (stores[*at].is_catching_up, stores[*at].leaders, stores[*at].id))
}
