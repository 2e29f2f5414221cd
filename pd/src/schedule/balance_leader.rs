//! The balance-leader scheduler: evens out leader counts across stores with leader transfers. No data is
//! moved.

use rutile_proto::metapb::PeerRole;

use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::{ClusterView, StoreHealth, StoreView};

/// Proposes at most `count` leader transfers. `seed` selects the region at which the scan starts.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, seed: u64, count: usize) -> Vec<Proposal> {
    let mut stores: Vec<StoreView> =
        view.stores.values().filter(|store| store.health == StoreHealth::Up).cloned().collect();
    let total: i64 = stores.iter().map(|store| store.leaders).sum();
    let mut proposals = Vec::new();
    for region in view.regions_from(seed) {
        if proposals.len() >= count {
            break;
        }
        let is_movable = view.is_idle(region) && !view.leader_preferences.is_pinned(region.meta.id());
        let Some(leader) = region.leader.filter(|_| is_movable) else { continue };
        let Some(source) = stores.iter().position(|store| store.id == leader.store_id()) else { continue };
        let largest = stores.iter().map(|store| store.leaders).max().unwrap_or(0);
        if stores[source].leaders < largest {
            continue;
        }
        let followers =
            region.meta.peers.iter().filter(|p| p.role() == PeerRole::Voter && region.is_responsive(p.id()));
        let target = followers
            .filter_map(|peer| stores.iter().position(|store| store.id == peer.store_id()))
            .filter(|at| *at != source && stores[*at].can_take_leader())
            .min_by_key(|at| (stores[*at].leaders, stores[*at].id));
        let Some(target) = target else { continue };
        if !view.should_balance(stores[source].leaders, stores[target].leaders, total) {
            continue;
        }
        stores[source].leaders -= 1;
        stores[target].leaders += 1;
        let voters = region.meta.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        proposals.push(Proposal {
            region_id: region.meta.id(),
            reason: "balance-leader",
            kind: OperatorKind::Leader,
            goal: Goal::Place {
                voters: voters.map(|peer| peer.store_id()).collect(),
                leader: Some(stores[target].id),
            },
        });
    }
    proposals
}
