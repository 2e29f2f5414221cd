//! Scheduling by load: evens out the measured load of the stores by moving leaders and peers. A *unit* that moves
//! is a whole placement group, or a region that no group holds. A unit that is too hot to be moved as a whole is
//! divided: a group is spread, and a region is split.
//!
//! A store has two loads: that of its leaders, and that of applying the writes of all its peers. Every move
//! lowers the sum of their squares over all stores by more than the noise of the measurement, so a steady
//! load comes to rest.
//!
//! Leaders that are held near their clients count, but neither move nor split. Only their followers move.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::pdpb::RegionLoad;

use super::groups::GroupId;
use super::homes::{Homes, Replicas, Target};
use super::load_split;
use crate::cluster::region_tree::RegionInfo;
use crate::schedule::placement::isolation;
use crate::schedule::proposal::{Goal, OperatorKind, Proposal};
use crate::schedule::view::{ClusterView, Placement, StoreView};

/// Maximum number of units examined per round.
const UNITS_MAX: usize = 256;
/// Multiple of the average leader load above which a store is overloaded, and a unit would overload any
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

/// Returns whether a load that has lasted for some `reports` is worth copying data of this weight.
pub(super) fn justifies_copy(reports: u64, weight: i64) -> bool {
    weight.unsigned_abs() <= reports.saturating_mul(MOVED_BYTES_PER_REPORT)
}

/// The decisions of one round.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The moves and splits of single regions.
    pub proposals: Vec<Proposal>,
    /// The new placements of groups.
    pub moves: Vec<(GroupId, Placement)>,
    /// The groups that should be spread, or stay so.
    pub overloading: BTreeSet<GroupId>,
    /// The groups that the other balancers must leave alone.
    pub placed_by_load: BTreeSet<GroupId>,
}

/// A hot region.
struct HotRegion<'a> {
    region: &'a RegionInfo,
    load: &'a RegionLoad,
    owner: Option<GroupId>,
    /// The store that leads it, or is about to.
    leader: StoreId,
    /// Whether the region's load is known well enough to act on it.
    is_ready: bool,
}

/// Identifies the regions that move together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UnitId {
    Region(RegionId),
    Group(GroupId),
}

/// The hot regions of a [`UnitId`].
struct Unit<'a> {
    id: UnitId,
    /// The placement once the running operators have finished.
    placement: Placement,
    /// The hottest region, and that region's load.
    hottest: (&'a RegionInfo, &'a RegionLoad),
    leader_load: u64,
    writes: u64,
    /// The part of `leader_load` that comes from regions that are ready.
    ready_load: u64,
    /// Whether the leader must stay near the clients.
    is_held: bool,
}

impl Unit<'_> {
    fn includes(&self, hot: &HotRegion<'_>) -> bool {
        match self.id {
            UnitId::Region(id) => hot.region.meta.id() == id,
            UnitId::Group(group) => hot.owner == Some(group),
        }
    }
}

/// The load of the cluster in one round.
struct Loads<'a> {
    /// Hottest first.
    regions: Vec<HotRegion<'a>>,
    /// The units that may be moved or divided now, hottest first.
    units: Vec<Unit<'a>>,
    leading_stores: usize,
}

impl<'a> Loads<'a> {
    /// Sorts the hot regions into units, and adds their loads to `plan`.
    fn take(view: &ClusterView<'a>, homes: &Homes, leading_stores: usize, plan: &mut Plan<'_>) -> Loads<'a> {
        let mut regions = Vec::new();
        let mut units: BTreeMap<UnitId, Unit<'a>> = BTreeMap::new();
        for (region, load) in hot_regions(view) {
            let pending = view.pending_placements.get(&region.meta.id()).cloned();
            let mut placement = pending.unwrap_or_else(|| Placement::of(region));
            let target = homes.target_of(region);
            let id = match target {
                None => Some(UnitId::Region(region.meta.id())),
                Some(Target { group: Some(group), leader, replicas: Replicas::On(stores), .. }) => {
                    placement = Placement { stores: stores.clone(), leader };
                    Some(UnitId::Group(group))
                }
                Some(_) => None,
            };
            plan.add(&placement, load.leader_load(), load.writes, 1.0);
            let is_ready = region.heat.reports >= view.config.hot_region_heartbeats.max(1)
                && region.heat.is_fresh(view.now_ms)
                && view.is_healthy(region);
            regions.push(HotRegion {
                region,
                load,
                owner: homes.owner_of(region),
                leader: placement.leader,
                is_ready,
            });
            let Some(id) = id else { continue };
            let unit = units.entry(id).or_insert_with(|| Unit {
                id,
                placement,
                hottest: (region, load),
                leader_load: 0,
                writes: 0,
                ready_load: 0,
                is_held: target.is_some_and(|target| target.has_clients),
            });
            unit.leader_load = unit.leader_load.saturating_add(load.leader_load());
            unit.writes = unit.writes.saturating_add(load.writes);
            unit.ready_load = unit.ready_load.saturating_add(if is_ready { load.leader_load() } else { 0 });
        }
        let mut units: Vec<Unit<'a>> =
            units.into_values().filter(|unit| unit.ready_load > unit.leader_load / 2).collect();
        units.sort_by_key(|unit| (Reverse(unit.leader_load), unit.id));
        units.truncate(UNITS_MAX);
        Loads { regions, units, leading_stores }
    }

    /// Returns whether the selected regions together overload a store. The stores report at different times, so
    /// a change of the whole load looks uneven at first. The selected regions therefore count with the lower of
    /// their last two reports, and the others with the higher.
    fn is_overload(&self, is_selected: impl Fn(&HotRegion<'_>) -> bool) -> bool {
        let mut selected = 0.0_f64;
        let mut others = 0.0_f64;
        for hot in &self.regions {
            let [earlier, later] = hot.region.heat.last_loads;
            if is_selected(hot) && hot.is_ready {
                selected += earlier.min(later) as f64;
            } else {
                others += earlier.max(later) as f64;
            }
        }
        selected > (selected + others) / self.leading_stores as f64 * OVERLOAD_FACTOR
    }

    /// Returns the leader load of each group. That of a database includes its partitions.
    fn group_loads(&self) -> BTreeMap<GroupId, f64> {
        let mut loads: BTreeMap<GroupId, f64> = BTreeMap::new();
        for hot in &self.regions {
            for group in hot.owner.into_iter().flat_map(|owner| BTreeSet::from([owner, owner.parent()])) {
                *loads.entry(group).or_default() += hot.load.leader_load() as f64;
            }
        }
        loads
    }
}

/// Divides the units that overload a store, and moves at most `count` others. `nodes` are the stores that can be
/// homes. `settled_weight` returns the weight of a group, or `None` while it is moving.
#[must_use]
pub fn schedule(
    view: &ClusterView<'_>,
    homes: &Homes,
    nodes: &BTreeSet<StoreId>,
    settled_weight: impl Fn(GroupId) -> Option<i64>,
    count: usize,
) -> Outcome {
    let mut outcome = Outcome::default();
    let leading_stores = view.stores.values().filter(|store| store.can_take_leader()).count();
    if leading_stores < 2 || view.hot_load == 0 {
        return outcome;
    }
    let average = view.hot_load as f64 / leading_stores as f64;
    let mut plan = Plan { stores: view.stores.clone(), nodes, loads: BTreeMap::new(), average };
    let loads = Loads::take(view, homes, leading_stores, &mut plan);
    let may_move = view.hot_load >= view.config.hot_load_min;
    let has_split_keys = |group: GroupId| {
        let mut regions =
            loads.regions.iter().filter(|hot| hot.owner.is_some_and(|owner| group.includes(owner)));
        regions.any(|hot| !hot.load.split_candidates.is_empty())
    };
    for (group, load) in loads.group_loads() {
        if view.is_loaded() {
            outcome.placed_by_load.insert(group);
        }
        let is_spread = homes.records.get(&group).is_some_and(|home| home.is_spread);
        if is_spread && load > average / 2.0 && (view.is_loaded() || has_split_keys(group)) {
            outcome.overloading.insert(group);
        }
    }
    let mut has_changes = false;
    for unit in &loads.units {
        let shares = unit.leader_load as f64 / average;
        let is_busy = may_move || !unit.hottest.1.split_candidates.is_empty();
        if shares > OVERLOAD_FACTOR
            && is_busy
            && loads.is_overload(|hot| unit.includes(hot))
            && divide(view, unit, (shares.round() as u64).max(2), &mut outcome)
        {
            has_changes = true;
            continue;
        }
        let weight = match unit.id {
            UnitId::Region(_) => Some(unit.hottest.0.weight()),
            UnitId::Group(group) => settled_weight(group),
        };
        if may_move
            && outcome.proposals.len() + outcome.moves.len() < count
            && let Some(weight) = weight
            && let Some(target) = plan.best_move(view, unit, weight)
        {
            has_changes = true;
            plan.apply(unit, weight, target, &mut outcome);
        }
    }
    // If a store is still overloaded when no move is left, its units are too coarse.
    let is_settled = |hot: &HotRegion<'_>| view.is_idle(hot.region) && !view.is_newly_split(hot.region);
    if may_move && !has_changes && count > 0 && loads.regions.iter().all(is_settled) {
        for unit in loads.units.iter().filter(|unit| unit.leader_load as f64 > average / 2.0) {
            if loads.is_overload(|hot| hot.leader == unit.placement.leader)
                && divide(view, unit, 2, &mut outcome)
            {
                break;
            }
        }
    }
    outcome
}

/// Spreads a group, or splits a region into up to `pieces`. Returns false if that is not possible.
fn divide(view: &ClusterView<'_>, unit: &Unit<'_>, pieces: u64, outcome: &mut Outcome) -> bool {
    match unit.id {
        UnitId::Group(_) if unit.is_held => return false,
        UnitId::Group(group) => {
            outcome.overloading.insert(group);
        }
        UnitId::Region(_) => {
            let (region, load) = unit.hottest;
            let Some(proposal) = split(view, region, load, pieces) else { return false };
            outcome.proposals.push(proposal);
        }
    }
    true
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

/// The stores as they will be after the running operators and the moves so far.
struct Plan<'a> {
    stores: BTreeMap<StoreId, StoreView>,
    /// The stores that can be the home of a group.
    nodes: &'a BTreeSet<StoreId>,
    loads: BTreeMap<StoreId, StoreLoad>,
    /// The leader load of each store if it were even.
    average: f64,
}

impl Plan<'_> {
    fn load(&self, store: StoreId) -> StoreLoad {
        self.loads.get(&store).copied().unwrap_or_default()
    }

    /// Adds a load to the stores of a placement, or subtracts it if `sign` is -1.
    fn add(&mut self, placement: &Placement, leader_load: u64, writes: u64, sign: f64) {
        self.loads.entry(placement.leader).or_default().leading += sign * leader_load as f64;
        for store in &placement.stores {
            self.loads.entry(*store).or_default().applying += sign * writes as f64;
        }
    }

    /// Returns half of the amount by which moving `load` lowers the sum of the squares of two loads, less the
    /// margins.
    fn gain(&self, load: u64, source: f64, target: f64) -> f64 {
        let margin = source * SOURCE_MARGIN + self.average * AVERAGE_MARGIN;
        load as f64 * (source - target - load as f64 - margin)
    }

    /// Returns the gain of leading a unit on `leader`, or `None` if it cannot be led there.
    fn leader_gain(&self, unit: &Unit<'_>, leader: StoreId) -> Option<f64> {
        if leader == unit.placement.leader {
            return Some(0.0);
        }
        let can_lead = !unit.is_held
            && self.stores.get(&leader)?.is_good_leader_target()
            && (matches!(unit.id, UnitId::Region(_)) || self.nodes.contains(&leader));
        let source = self.load(unit.placement.leader).leading;
        can_lead.then(|| self.gain(unit.leader_load, source, self.load(leader).leading))
    }

    /// Returns the best placement that differs from the unit's in its leader, in one store, or in both.
    fn best_move(&self, view: &ClusterView<'_>, unit: &Unit<'_>, weight: i64) -> Option<Placement> {
        let current = &unit.placement;
        let mut best = None;
        let mut best_gain = 0.0_f64;
        for leader in current.stores.iter().copied() {
            // A transfer counts double, because it copies no data.
            let gain = 2.0 * self.leader_gain(unit, leader).unwrap_or(0.0);
            if gain > best_gain {
                best_gain = gain;
                best = Some(Placement { stores: current.stores.clone(), leader });
            }
        }
        if !justifies_copy(unit.hottest.0.heat.reports.into(), weight) {
            return best;
        }
        let labels = &view.location_labels;
        let sources = || current.stores.iter().filter_map(|id| self.stores.get(id));
        for source in sources().filter(|source| source.removing < view.config.store_limit) {
            let remaining = || sources().filter(|store| store.id != source.id);
            let current_isolation = isolation(labels, source, remaining());
            for target in self.stores.values() {
                if current.stores.contains(&target.id)
                    || !target.can_take_peer(unit.hottest.0, view.config)
                    || target.spare_bytes < weight
                {
                    continue;
                }
                let peer_gain =
                    self.gain(unit.writes, self.load(source.id).applying, self.load(target.id).applying);
                let stores = || remaining().map(|store| store.id).chain([target.id]);
                for leader in stores() {
                    let Some(gain) = self.leader_gain(unit, leader).map(|gain| gain + peer_gain) else {
                        continue;
                    };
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

    /// Counts a move, and adds it to `outcome`.
    fn apply(&mut self, unit: &Unit<'_>, weight: i64, target: Placement, outcome: &mut Outcome) {
        let current = &unit.placement;
        self.add(current, unit.leader_load, unit.writes, -1.0);
        self.add(&target, unit.leader_load, unit.writes, 1.0);
        for store in self.stores.values_mut() {
            match (current.stores.contains(&store.id), target.stores.contains(&store.id)) {
                (false, true) => {
                    store.adding += 1;
                    store.spare_bytes -= weight;
                }
                (true, false) => store.removing += 1,
                _ => {}
            }
        }
        match unit.id {
            UnitId::Group(group) => outcome.moves.push((group, target)),
            UnitId::Region(region_id) => {
                let reason =
                    if target.stores == current.stores { "move-hot-leader" } else { "move-hot-peer" };
                let goal = Goal::Place { voters: target.stores, leader: Some(target.leader) };
                outcome.proposals.push(Proposal { region_id, reason, kind: OperatorKind::Hot, goal });
            }
        }
    }
}
