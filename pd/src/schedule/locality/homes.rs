//! The homes of the placement groups, and where they want each region.
//!
//! A region can hold tables of many groups. It is not split merely because their homes differ, which would give
//! each of a thousand idle databases a Raft group. Only these tables *claim* a region for their group:
//!
//! - those of a run that continues in the next or the previous region, and
//! - those that the clients on the group's home have used lately.
//!
//! A region with claims for different homes is split between them. One without claims belongs to a group only if
//! it holds no other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::ids::StoreId;
use serde::{Deserialize, Serialize};

use super::groups::{GroupId, PlacementGroups, Run};
use crate::cluster::region_tree::RegionInfo;
use crate::schedule::preferred_node::LeaderPreferences;
use crate::schedule::view::StoreView;

/// The replicated record of a group. A group of partitions without one lives with its database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Home {
    /// The store of the home node.
    pub store: StoreId,
    /// Whether that node has most of the group's clients, so that balancing does not move the home.
    pub is_near_clients: bool,
    /// Whether the group has outgrown a node, so that its regions are placed one by one.
    pub is_spread: bool,
}

impl Home {
    /// Returns the store that should lead the group's regions, if any.
    fn leader(self) -> Option<StoreId> {
        (self.is_near_clients || !self.is_spread).then_some(self.store)
    }
}

/// The wanted placement of a region.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// The group that wants it there, or `None` if the preferred node does.
    pub group: Option<GroupId>,
    /// The store that should lead it.
    pub leader: StoreId,
    /// Whether clients are waiting there, so that even a new region moves at once.
    pub has_clients: bool,
    /// The wanted stores of the region's replicas.
    pub replicas: Replicas<'a>,
}

/// The requirement of a [`Target`] on the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replicas<'a> {
    /// No replica is moved. The leader moves only if its store has one.
    Anywhere,
    /// One replica belongs on the leader's store.
    WithLeader,
    /// The replicas belong on exactly these stores.
    On(&'a BTreeSet<StoreId>),
}

impl Target<'_> {
    /// Returns whether the balancers must not move the region's leader.
    #[must_use]
    pub fn holds_leader(&self, region: &RegionInfo) -> bool {
        region.meta.peers.iter().any(|peer| peer.store_id() == self.leader)
    }

    /// Returns whether the balancers must not move the region's replica off `store`. Clients alone hold only
    /// the regions that are in use, and only while the disk has room, so that added nodes still take over data.
    #[must_use]
    pub fn holds_replica(&self, region: &RegionInfo, store: &StoreView) -> bool {
        let is_used = region.flow.read_bytes_per_s > 0 || region.flow.written_bytes_per_s > 0;
        match self.replicas {
            Replicas::Anywhere => store.id == self.leader && is_used && store.spare_bytes >= 0,
            Replicas::WithLeader => store.id == self.leader && !store.is_nearly_full,
            Replicas::On(_) => !store.is_nearly_full,
        }
    }
}

/// Everything that determines the [`Target`] of a region.
#[derive(Debug, Default)]
pub struct Homes {
    /// The groups, or `None` if they are unknown or the cluster has none.
    pub groups: Option<Arc<PlacementGroups>>,
    /// The home of each database, and of the groups of partitions that live apart from theirs.
    pub records: BTreeMap<GroupId, Home>,
    /// The stores of each group that has regions of its own.
    pub stores: BTreeMap<GroupId, BTreeSet<StoreId>>,
    /// The time at which each table was last used, in Unix milliseconds, by its first key.
    pub used_at_ms: BTreeMap<Bytes, u64>,
    /// The requests of the preferred node.
    pub preferred: LeaderPreferences,
    /// Whether the groups are ignored, because their moves are paused.
    pub is_paused: bool,
}

/// The claims on a key range, in key order, each with the start of its run.
type Claims<'a> = Vec<(GroupId, &'a Bytes)>;

impl Homes {
    /// Returns the groups, unless they have no say.
    pub(super) fn active_groups(&self) -> Option<&Arc<PlacementGroups>> {
        self.groups.as_ref().filter(|_| !self.is_paused && !self.preferred.moves_replicas)
    }

    /// Returns the group whose record places the tables of `group`.
    fn placed_with(&self, group: GroupId) -> GroupId {
        if self.records.contains_key(&group) { group } else { group.parent() }
    }

    fn leader_of(&self, group: GroupId) -> Option<StoreId> {
        self.records.get(&group)?.leader()
    }

    fn claims(&self, start: &[u8], end: &[u8]) -> Claims<'_> {
        let Some(groups) = self.active_groups() else { return Vec::new() };
        let runs = groups.runs_in(start, end);
        let bounds =
            (Bound::Included(start), if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) });
        let is_near_clients = |run: &&Run| {
            self.records.get(&self.placed_with(run.group)).is_some_and(|home| home.is_near_clients)
        };
        let used = self.used_at_ms.range::<[u8], _>(bounds).filter_map(|(key, _)| groups.run_at(key));
        let begun_before = runs.first().filter(|run| run.start < start);
        let ending_after = runs.last().filter(|run| !end.is_empty() && run.end > end);
        let claiming = begun_before.into_iter().chain(used.filter(is_near_clients)).chain(ending_after);
        claiming.map(|run| (self.placed_with(run.group), &run.start)).collect()
    }

    /// Returns the keys inside `[start, end)` that separate the claims for different homes.
    #[must_use]
    pub fn separating_keys(&self, start: &[u8], end: &[u8]) -> Vec<Bytes> {
        let claims = self.claims(start, end);
        let conflicts =
            claims.windows(2).filter(|pair| self.leader_of(pair[0].0) != self.leader_of(pair[1].0));
        conflicts.map(|pair| pair[1].1.clone()).collect()
    }

    /// Returns the group to which a region belongs, if any. That group has a record.
    pub(super) fn owner_of(&self, region: &RegionInfo) -> Option<GroupId> {
        let (start, end) = (&region.meta.start_key, &region.meta.end_key);
        let owner = match self.claims(start, end).first() {
            Some((group, _)) => *group,
            None => {
                let runs = self.active_groups()?.runs_in(start, end);
                let mut groups = runs.iter().map(|run| self.placed_with(run.group));
                let first = groups.next()?;
                groups.all(|other| other == first).then_some(first)?
            }
        };
        self.records.contains_key(&owner).then_some(owner)
    }

    /// Returns where a region belongs, or `None` if the balancers place it.
    #[must_use]
    pub fn target_of(&self, region: &RegionInfo) -> Option<Target<'_>> {
        let Some(group) = self.owner_of(region) else {
            let replicas =
                if self.preferred.moves_replicas { Replicas::WithLeader } else { Replicas::Anywhere };
            return Some(Target { group: None, leader: self.preferred.store?, has_clients: true, replicas });
        };
        let home = self.records[&group];
        let stores = self.stores.get(&group).filter(|_| !home.is_spread);
        Some(Target {
            group: Some(group),
            leader: home.leader()?,
            has_clients: home.is_near_clients,
            replicas: stores.map_or(Replicas::Anywhere, Replicas::On),
        })
    }
}
