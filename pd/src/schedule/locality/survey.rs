//! Measures a placement group, and chooses the stores of its regions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::{RegionId, StoreId};

use super::groups::{GroupId, PlacementGroups};
use super::homes::Homes;
use crate::schedule::placement::{total_isolation, with_store};
use crate::schedule::view::{ClusterView, Placement, REGIONS_PER_ROUND, StoreHealth, StoreView};

/// Size above which a group has outgrown a node, whatever its disks. A larger one would take long to move, and
/// be cached by one node only.
const GROUP_BYTES_MAX: u64 = 64 << 30;
/// A group has also outgrown a node if it takes more than this fraction of the smallest disk.
const DISK_DIVISOR: u64 = 4;
/// A group that has left a store for lack of space returns once this fraction of its disk is spare again.
const SPARE_DIVISOR: u64 = 50;

/// Returns the weight of the regions with tables of a group that have no replica on `store`.
pub(super) fn missing_weight(
    view: &ClusterView<'_>,
    groups: &PlacementGroups,
    group: GroupId,
    store: StoreId,
) -> i64 {
    let regions = groups.runs_of(group).flat_map(|run| view.regions.scan(&run.start, &run.end));
    let missing =
        regions.take(REGIONS_PER_ROUND).filter(|region| !Placement::of(region).stores.contains(&store));
    let weights: BTreeMap<RegionId, i64> =
        missing.map(|region| (region.meta.id(), region.weight())).collect();
    weights.values().sum()
}

/// The size and the placement of the regions of a group.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The size of its regions, including those of its partitions that live apart.
    size_bytes: u64,
    /// The number of those regions. Counting stops above `REGIONS_PER_ROUND`.
    regions: usize,
    /// The weight of its own regions on each set of stores, as it will be after the running operators.
    weights: BTreeMap<BTreeSet<StoreId>, i64>,
    /// Whether one of its own regions has an operator.
    pub has_operator: bool,
    /// The number of runs and regions that were examined.
    pub cost: usize,
}

impl Survey {
    pub fn take(view: &ClusterView<'_>, homes: &Homes, groups: &PlacementGroups, group: GroupId) -> Survey {
        let mut survey = Survey { cost: 1, ..Survey::default() };
        let mut previous = RegionId::UNSET;
        for region in groups.runs_of(group).flat_map(|run| view.regions.scan(&run.start, &run.end)) {
            survey.cost += 1;
            let id = region.meta.id();
            if std::mem::replace(&mut previous, id) == id {
                continue;
            }
            let Some(owner) = homes.owner_of(region).filter(|owner| group.includes(*owner)) else { continue };
            survey.size_bytes = survey.size_bytes.saturating_add(region.approximate_size_bytes);
            survey.regions += 1;
            if owner == group {
                let pending = view.pending_placements.get(&id).cloned();
                survey.has_operator |= pending.is_some();
                let stores = pending.unwrap_or_else(|| Placement::of(region)).stores;
                *survey.weights.entry(stores).or_default() += region.weight();
            }
            if survey.regions > REGIONS_PER_ROUND {
                break;
            }
        }
        survey
    }

    /// Returns the weight of the group's own regions.
    pub fn weight(&self) -> i64 {
        self.weights.values().sum()
    }

    /// Returns the space that a store has left once it has all of the group's own regions.
    fn spare_bytes(&self, store: &StoreView) -> i64 {
        let missing = self.weights.iter().filter(|(stores, _)| !stores.contains(&store.id));
        store.spare_bytes - missing.map(|(_, weight)| weight).sum::<i64>()
    }

    /// Returns whether all of the group's own regions have arrived on `stores`.
    pub fn is_on(&self, stores: &BTreeSet<StoreId>) -> bool {
        !self.has_operator && self.weights.keys().all(|other| other == stores)
    }

    /// Returns whether the group is too large for `stores`. One that `was_too_large` must have shrunk clearly,
    /// and they must have room to spare.
    pub fn is_too_large(
        &self,
        view: &ClusterView<'_>,
        stores: Option<&BTreeSet<StoreId>>,
        was_too_large: bool,
    ) -> bool {
        let disks = view.stores.values().filter_map(|store| store.capacity_bytes);
        let bytes_max = disks.map(|bytes| bytes / DISK_DIVISOR).fold(GROUP_BYTES_MAX, u64::min);
        let bytes_max = if was_too_large { bytes_max / 4 * 3 } else { bytes_max };
        let lacks_room = |store: &StoreView| {
            let margin_bytes = store.capacity_bytes.unwrap_or(0) / SPARE_DIVISOR;
            if was_too_large { self.spare_bytes(store) < margin_bytes as i64 } else { store.spare_bytes < 0 }
        };
        // If every store has all regions, spreading frees no space.
        let has_other_stores = view.stores.len() > view.target_replica_count();
        self.size_bytes > bytes_max
            || self.regions > REGIONS_PER_ROUND
            || (has_other_stores
                && stores.into_iter().flatten().filter_map(|id| view.stores.get(id)).any(lacks_room))
    }

    /// Chooses the stores of the group's regions: the `destination` of an unfinished move if that is still
    /// possible, and otherwise those that hold the most of it. If the group `may_be_copied`, `home`
    /// is among them, provided that it has room.
    pub fn choose_stores(
        &self,
        view: &ClusterView<'_>,
        home: StoreId,
        destination: Option<&BTreeSet<StoreId>>,
        may_be_copied: bool,
    ) -> Option<BTreeSet<StoreId>> {
        let stays = |id: &StoreId| {
            let health = view.stores.get(id).map(|store| store.health);
            matches!(health, Some(StoreHealth::Up | StoreHealth::Disconnected))
        };
        let is_usable = |stores: &BTreeSet<StoreId>| {
            stores.len() == view.target_replica_count() && stores.iter().all(stays)
        };
        let usable = self.weights.iter().filter(|(stores, _)| is_usable(stores));
        let (largest, _) = usable.max_by_key(|(stores, weight)| {
            (total_isolation(view, stores), **weight, stores.contains(&home), Reverse(*stores))
        })?;
        let is_possible = |stores: &&BTreeSet<StoreId>| {
            is_usable(stores)
                && stores.contains(&home)
                && total_isolation(view, stores) >= total_isolation(view, largest)
        };
        let can_add =
            may_be_copied && view.stores.get(&home).is_some_and(|store| self.spare_bytes(store) >= 0);
        let with_home = || with_store(view, largest, home, |_| can_add).unwrap_or_else(|| largest.clone());
        Some(destination.filter(is_possible).cloned().unwrap_or_else(with_home))
    }
}
