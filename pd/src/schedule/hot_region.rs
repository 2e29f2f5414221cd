//! The hot-region scheduler: evens out the measured load of the stores, by moving leaders and peers, and by
//! splitting regions that are too hot to be moved as a whole.
//!
//! A store has two loads: that of its leaders, and that of applying the writes of all its peers. Every move
//! lowers the sum of their squares over all stores by more than the noise of the measurement, so a steady
//! load comes to rest.
//!
//! Nothing is moved or split while the leaders are gathered on the preferred node, because they would stay on
//! one store.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_proto::ids::StoreId;
use rutile_proto::pdpb::RegionLoad;

use super::load_split;
use super::placement::isolation;
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::{ClusterView, Placement, StoreView};
use crate::cluster::region_tree::RegionInfo;

/// Maximum number of regions examined per round.
const REGIONS_MAX: usize = 256;
/// Multiple of the average leader load above which a store is overloaded, and a region would overload any
/// store.
const OVERLOAD_FACTOR: f64 = 1.33;
/// A move must leave its target below its source's earlier load, by these shares of that and of the average
/// leader load.
const SOURCE_MARGIN: f64 = 0.1;
const AVERAGE_MARGIN: f64 = 0.02;
/// Bytes that may be copied for each report, so that a short burst moves no large region.
const MOVED_BYTES_PER_REPORT: u64 = 32 << 20;

/// Returns the hot regions with their loads, hottest first.
#[must_use]
pub fn hot_regions<'a>(view: &ClusterView<'a>) -> Vec<(&'a Arc<RegionInfo>, &'a RegionLoad)> {
    let mut hot: Vec<_> = view.regions.hot(view.now_ms).collect();
    hot.sort_by_key(|(region, load)| (Reverse(load.leader_load()), region.meta.id()));
    hot
}

/// Proposes splits, and at most `count` moves.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, count: usize) -> Vec<Proposal> {
    let mut proposals = Vec::new();
    let leading_stores = view.stores.values().filter(|store| store.can_take_leader()).count();
    if leading_stores < 2 || view.hot_load == 0 || view.leader_preferences.store.is_some() {
        return proposals;
    }
    let hot = hot_regions(view);
    let average = view.hot_load as f64 / leading_stores as f64;
    let mut plan = Plan { stores: view.stores.clone(), loads: BTreeMap::new(), average };
    for (region, load) in &hot {
        let pending = view.pending_placements.get(&region.meta.id()).cloned();
        plan.add(&pending.unwrap_or_else(|| Placement::of(region)), load, 1.0);
    }
    let is_ready = |region: &RegionInfo| {
        region.heat.reports >= view.config.hot_region_heartbeats.max(1)
            && region.heat.is_fresh(view.now_ms)
            && view.is_healthy(region)
    };
    let ready: Vec<_> =
        hot.iter().copied().filter(|(region, _)| is_ready(region)).take(REGIONS_MAX).collect();
    let moves_regions = view.hot_load >= view.config.hot_load_min;
    for (region, load) in &ready {
        let shares = load.leader_load() as f64 / average;
        if shares > OVERLOAD_FACTOR
            && is_overload(&hot, leading_stores, |other| other.meta.id == region.meta.id)
            && let Some(proposal) = split(view, region, load, (shares.round() as u64).max(2))
        {
            proposals.push(proposal);
        } else if moves_regions
            && proposals.len() < count
            && let Some(target) = plan.best_move(view, region, load)
        {
            proposals.push(plan.apply(region, load, target));
        }
    }
    // If a store is still overloaded when no move is left, its regions are too coarse.
    let is_settled = |region: &RegionInfo| view.is_idle(region) && !view.is_newly_split(region);
    if moves_regions && proposals.is_empty() && hot.iter().all(|(region, _)| is_settled(region)) {
        proposals.extend(ready.iter().find_map(|(region, load)| {
            let store = region.leader?.store_id();
            let is_on_store = |other: &RegionInfo| other.leader.is_some_and(|peer| peer.store_id() == store);
            let is_coarse = load.leader_load() as f64 > average / 2.0;
            if is_coarse && is_overload(&hot, leading_stores, is_on_store) {
                split(view, region, load, 2)
            } else {
                None
            }
        }));
    }
    proposals
}

/// Returns whether the selected regions together overload a store. The stores report at different times, so a
/// change of the whole load looks uneven at first. The selected regions therefore count with the lower of
/// their last two reports, and the others with the higher.
fn is_overload(
    hot: &[(&Arc<RegionInfo>, &RegionLoad)],
    leading_stores: usize,
    is_selected: impl Fn(&RegionInfo) -> bool,
) -> bool {
    let mut selected = 0.0_f64;
    let mut others = 0.0_f64;
    for &(region, _) in hot {
        let [earlier, later] = region.heat.last_loads;
        if is_selected(region) {
            selected += earlier.min(later) as f64;
        } else {
            others += earlier.max(later) as f64;
        }
    }
    selected > (selected + others) / leading_stores as f64 * OVERLOAD_FACTOR
}

fn split(view: &ClusterView<'_>, region: &RegionInfo, load: &RegionLoad, pieces: u64) -> Option<Proposal> {
    // Until the other pieces have reported, the average is too low.
    if view.is_newly_split(region) {
        return None;
    }
    let is_on_all_stores = view.stores_of(region).count() >= view.stores.len();
    let goal = Goal::Split { keys: load_split::split_keys(load, pieces, is_on_all_stores)? };
    Some(Proposal {
        region_id: region.meta.id(),
        reason: "split-hot-region",
        kind: OperatorKind::Split,
        goal,
    })
}

/// The load of the hot regions on one store.
#[derive(Clone, Copy, Default)]
struct StoreLoad {
    leading: f64,
    applying: f64,
}

/// The stores as they will be after the running operators and the proposals so far.
struct Plan {
    stores: BTreeMap<StoreId, StoreView>,
    loads: BTreeMap<StoreId, StoreLoad>,
    /// The leader load of each store if it were even.
    average: f64,
}

impl Plan {
    fn load(&self, store: StoreId) -> StoreLoad {
        self.loads.get(&store).copied().unwrap_or_default()
    }

    /// Adds a region's load to its stores, or subtracts it if `sign` is -1.
    fn add(&mut self, placement: &Placement, load: &RegionLoad, sign: f64) {
        self.loads.entry(placement.leader).or_default().leading += sign * load.leader_load() as f64;
        for store in &placement.stores {
            self.loads.entry(*store).or_default().applying += sign * load.writes as f64;
        }
    }

    /// Returns half of the amount by which moving `load` lowers the sum of the squares of two loads, less the
    /// margins.
    fn gain(&self, load: u64, source: f64, target: f64) -> f64 {
        let margin = source * SOURCE_MARGIN + self.average * AVERAGE_MARGIN;
        load as f64 * (source - target - load as f64 - margin)
    }

    /// Returns the best placement that differs from the region's in its leader, in one peer, or in both.
    fn best_move(&self, view: &ClusterView<'_>, region: &RegionInfo, load: &RegionLoad) -> Option<Placement> {
        let current = Placement::of(region);
        let leader_gain = |leader: StoreId| {
            if leader == current.leader {
                return Some(0.0);
            }
            let source = self.load(current.leader).leading;
            let target = self.load(leader).leading;
            let can_lead = self.stores.get(&leader)?.is_good_leader_target();
            can_lead.then(|| self.gain(load.leader_load(), source, target))
        };
        let mut best = None;
        let mut best_gain = 0.0_f64;
        for leader in current.stores.iter().copied() {
            // A transfer counts double, because it copies no data.
            let gain = 2.0 * leader_gain(leader).unwrap_or(0.0);
            if gain > best_gain {
                best_gain = gain;
                best = Some(Placement { stores: current.stores.clone(), leader });
            }
        }
        if region.approximate_size_bytes > u64::from(region.heat.reports) * MOVED_BYTES_PER_REPORT {
            return best;
        }
        let labels = &view.location_labels;
        for source in current.stores.iter().filter_map(|id| self.stores.get(id)) {
            if source.removing >= view.config.store_limit {
                continue;
            }
            let remaining = || view.stores_of(region).filter(|store| store.id != source.id);
            let current_isolation = isolation(labels, source, remaining());
            for target in self.stores.values() {
                if current.stores.contains(&target.id) || !target.can_take_peer(region, view.config) {
                    continue;
                }
                let peer_gain =
                    self.gain(load.writes, self.load(source.id).applying, self.load(target.id).applying);
                let stores = || remaining().map(|store| store.id).chain([target.id]);
                for leader in stores() {
                    let Some(gain) = leader_gain(leader).map(|gain| gain + peer_gain) else { continue };
                    // If the leader only moves to a follower, the new peer must help by itself.
                    let is_needed = peer_gain > 0.0 || leader == target.id;
                    if gain > best_gain
                        && is_needed
                        && isolation(labels, target, remaining()) >= current_isolation
                    {
                        best_gain = gain;
                        best = Some(Placement { stores: stores().collect(), leader });
                    }
                }
            }
        }
        best
    }

    /// Counts a move, and returns its proposal.
    fn apply(&mut self, region: &RegionInfo, load: &RegionLoad, target: Placement) -> Proposal {
        let current = Placement::of(region);
        self.add(&current, load, -1.0);
        self.add(&target, load, 1.0);
        for store in self.stores.values_mut() {
            match (current.stores.contains(&store.id), target.stores.contains(&store.id)) {
                (false, true) => store.add_peer(region),
                (true, false) => store.remove_peer(region),
                _ => {}
            }
        }
        let reason = if target.stores == current.stores { "move-hot-leader" } else { "move-hot-peer" };
        let goal = Goal::Place { voters: target.stores, leader: Some(target.leader) };
        Proposal { region_id: region.meta.id(), reason, kind: OperatorKind::Hot, goal }
    }
}
