//! The locality scheduler: keeps the regions of a database together and near its clients, and evens out the load.
//!
//! Each [placement group](groups) has a [home](homes::Home): the node that leads all of its regions, which also
//! share their other stores. The scheduler moves whole groups, and single regions only if they belong to no group
//! or theirs is *spread*.
//!
//! | Event | Effect | Paused by |
//! |---|---|---|
//! | A database is created, or its home fails | It gets the node with the fewest homes | |
//! | One node has most of a group's clients | That node becomes its home, and stays it while they do | `leader-affinity` |
//! | A region is not where its group is | It [moves there](gather) | `leader-affinity` |
//! | The [load] of the stores is uneven | Groups or regions move; a group that overloads a store is spread | `balance-hot-region` |
//! | Nodes differ in their numbers of homes | Homes move among the stores of their groups | `balance-leader` |
//! | Stores differ in the size of their data | Groups exchange a follower | `balance-region` |
//! | A group is too large for a node | It is spread | |
//!
//! While `leader-affinity` is paused, regions are placed as if there were no groups.
//!
//! Homes only route clients and place regions. Neither isolation nor durability depends on them, so a lost or late
//! report or record only delays a move. The counterparts are the table groups of OceanBase and PolarDB-X.

pub mod gather;
pub mod groups;
pub mod homes;
pub mod load;
mod load_split;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use rutile_proto::ids::StoreId;
use serde::{Deserialize, Serialize};

use self::groups::{GroupId, PlacementGroups, table_start};
use self::homes::{Home, Homes};
use self::survey::{Survey, missing_weight};
use super::config::{BALANCE_LEADER, BALANCE_REGION, HOT_REGION, LEADER_AFFINITY};
use super::controller::OperatorController;
use super::demand::{CONFIRM_MS, COOLDOWN_MS, Demand, IDLE_MS_MAX, Threshold, Usage};
use super::placement::with_store;
use super::preferred_node::{LeaderPreferences, NodeAvailability, REPORT_TTL_MS};
use super::proposal::{OperatorKind, Proposal};
use super::view::{ClusterView, Placement, REGIONS_PER_ROUND, StoreView};

/// Any use of a group counts, because an application may spread a heavy load over many databases.
const THRESHOLD: Threshold = Threshold { rate_min: 1, pause_ms: IDLE_MS_MAX };
/// Time for which a group stays spread after its load has gone.
const SPREAD_MS: u64 = 120_000;
/// Time after which an unfinished move of a group is given up.
const MOVE_TIMEOUT_MS: u64 = 1_800_000;
/// Time for which a new PD leader waits to learn the groups, before it balances their regions one by one.
const GROUPS_WAIT_MS: u64 = 30_000;
/// Time for which the homes stay if half of their nodes fail at once, as in a restart of the whole cluster.
const OUTAGE_MS: u64 = 60_000;
/// Weight up to which a group is copied to a home that no clients have chosen. Otherwise the home moves to it.
const COPIED_BYTES_MAX: i64 = 256 << 20;
/// Time for which larger partitions stay apart from their database after their clients have left, so that a
/// periodic job does not copy them back and forth.
const APART_MS: u64 = 3_600_000;
/// Multiple of `leader-schedule-limit` that applies to gathering leaders. Unlike balancing, statements wait
/// for it.
const GATHER_FACTOR: usize = 16;

/// A node's report on the use of one database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseUsage {
    /// The id of the database.
    pub database: i64,
    /// The use of all of its tables together.
    pub usage: Usage,
    /// The use of its busiest tables and partitions, by id.
    pub tables: Vec<(i64, Usage)>,
}

/// The scheduler's observations of a group, which are not replicated.
#[derive(Debug)]
struct GroupState {
    demand: Demand,
    /// When its home last moved to its clients.
    followed_at_ms: Option<u64>,
    /// When its load last kept it spread.
    overloaded_at_ms: Option<u64>,
    is_too_large: bool,
    /// The weight of its own regions at the last survey.
    weight: i64,
    /// Since when its regions have been moving to its stores.
    moving_since_ms: Option<u64>,
    /// Whether one of them is being moved, or about to be.
    is_advancing: bool,
    /// Until when it does not rejoin its database. See `APART_MS`.
    apart_until_ms: u64,
}

impl GroupState {
    /// Creates the state of a group. One that `is_spread` stays so until it has been measured.
    fn new(is_spread: bool, now_ms: u64) -> GroupState {
        GroupState {
            demand: Demand::new(now_ms),
            followed_at_ms: None,
            overloaded_at_ms: is_spread.then_some(now_ms),
            is_too_large: is_spread,
            weight: 0,
            moving_since_ms: None,
            is_advancing: false,
            apart_until_ms: 0,
        }
    }
}

/// The number of homes on each store. Databases are counted together, and the partitions of each partitioning by
/// themselves.
struct HomeCounts(BTreeMap<(Option<(i64, u32)>, StoreId), i64>);

impl HomeCounts {
    fn of(records: &BTreeMap<GroupId, Home>) -> HomeCounts {
        let mut counts = HomeCounts(BTreeMap::new());
        for (group, home) in records {
            *counts.on(*group, home.store) += 1;
        }
        counts
    }

    /// Returns the number of homes on `store` that `group` is counted with.
    fn on(&mut self, group: GroupId, store: StoreId) -> &mut i64 {
        let kind = group.partition.map(|partition| (group.database, partition.partitioning));
        self.0.entry((kind, store)).or_default()
    }

    fn least(&mut self, group: GroupId, stores: impl Iterator<Item = StoreId>) -> Option<StoreId> {
        stores.min_by_key(|store| *self.on(group, *store))
    }
}

/// The scheduler's state in one term of a PD leader.
#[derive(Debug, Default)]
pub struct Locality {
    homes: Homes,
    /// The stores of the nodes that can be homes.
    nodes: BTreeSet<StoreId>,
    states: BTreeMap<GroupId, GroupState>,
    /// The last report of each node, and its time.
    reports: BTreeMap<StoreId, (Vec<DatabaseUsage>, u64)>,
    /// The group after which the next survey begins.
    last_surveyed: Option<GroupId>,
    started_at_ms: u64,
    /// When more than half of `nodes` last worked.
    had_majority_at_ms: u64,
}

impl Locality {
    /// Continues from the replicated `records` and list of `nodes`.
    #[must_use]
    pub fn new(records: BTreeMap<GroupId, Home>, nodes: BTreeSet<StoreId>, now_ms: u64) -> Locality {
        let states =
            records.iter().map(|(id, home)| (*id, GroupState::new(home.is_spread, now_ms))).collect();
        let homes = Homes { records, ..Homes::default() };
        Locality {
            homes,
            nodes,
            states,
            started_at_ms: now_ms,
            had_majority_at_ms: now_ms,
            ..Locality::default()
        }
    }

    /// Returns the current homes.
    #[must_use]
    pub fn homes(&self) -> &Homes {
        &self.homes
    }

    /// Returns the stores of the nodes that can be homes. Every home is one of them.
    #[must_use]
    pub fn nodes(&self) -> &BTreeSet<StoreId> {
        &self.nodes
    }

    /// Replaces the groups with those of a later schema.
    pub fn set_groups(&mut self, groups: Arc<PlacementGroups>) {
        self.homes.records.retain(|group, _| groups.contains(*group));
        self.homes.stores.retain(|group, _| groups.contains(*group));
        self.states.retain(|group, _| groups.contains(*group));
        self.homes.groups = Some(groups);
    }

    /// Returns whether there are groups whose regions this PD leader cannot tell yet.
    #[must_use]
    pub fn awaits_groups(&self, now_ms: u64) -> bool {
        self.homes.groups.is_none()
            && !self.homes.records.is_empty()
            && !self.homes.is_paused
            && now_ms < self.started_at_ms + GROUPS_WAIT_MS
    }

    /// Records a report of the node of `store`.
    pub fn record(&mut self, store: StoreId, databases: Vec<DatabaseUsage>, now_ms: u64) {
        self.reports.insert(store, (databases, now_ms));
    }

    /// Brings the homes up to date with the schema, the nodes and their clients. Call it before each round.
    pub fn update(&mut self, view: &ClusterView<'_>, nodes: &NodeAvailability, preferred: LeaderPreferences) {
        self.homes.preferred = preferred;
        self.homes.is_paused = !view.config.is_enabled(LEADER_AFFINITY);
        self.update_nodes(nodes, view.now_ms);
        self.follow_clients(view, &nodes.steady);
        self.assign_homes(view.now_ms);
        self.survey(view);
        for (group, home) in &mut self.homes.records {
            let state = &self.states[group];
            let is_overloaded = state.overloaded_at_ms.is_some_and(|at_ms| view.now_ms < at_ms + SPREAD_MS);
            home.is_spread = state.is_too_large || (is_overloaded && !home.is_near_clients);
        }
        assert!(
            self.homes.records.values().all(|home| self.nodes.is_empty() || self.nodes.contains(&home.store)),
            "every home is on a node that can be one"
        );
    }

    fn update_nodes(&mut self, nodes: &NodeAvailability, now_ms: u64) {
        let working = &self.nodes & &nodes.working;
        if 2 * working.len() > self.nodes.len() {
            self.had_majority_at_ms = now_ms;
        }
        let is_outage = self.had_majority_at_ms != now_ms && now_ms < self.had_majority_at_ms + OUTAGE_MS;
        let staying = if is_outage { &self.nodes } else { &working };
        let usable = staying | &nodes.steady;
        if !usable.is_empty() {
            self.nodes = usable;
        }
    }

    /// Returns the current use of each group on each node, and notes which tables are in use.
    fn usages(&mut self, now_ms: u64) -> BTreeMap<GroupId, Vec<(StoreId, Usage)>> {
        self.reports.retain(|_, (_, at_ms)| now_ms < *at_ms + REPORT_TTL_MS);
        self.homes.used_at_ms.retain(|_, at_ms| now_ms < *at_ms + IDLE_MS_MAX);
        let mut usages: BTreeMap<GroupId, Vec<(StoreId, Usage)>> = BTreeMap::new();
        let Some(groups) = &self.homes.groups else { return usages };
        for (store, (databases, _)) in &self.reports {
            let mut on_node: BTreeMap<GroupId, Usage> = BTreeMap::new();
            for database in databases {
                on_node.insert(GroupId::of_database(database.database), database.usage);
                for (table, usage) in &database.tables {
                    let key = table_start(*table);
                    if let Some(run) = groups.run_at(&key).filter(|run| run.group.partition.is_some()) {
                        let sum = on_node.entry(run.group).or_default();
                        sum.statement_rate = sum.statement_rate.saturating_add(usage.statement_rate);
                        sum.busy_connections = sum.busy_connections.max(usage.busy_connections);
                    }
                    self.homes.used_at_ms.insert(key, now_ms);
                }
            }
            for (group, usage) in on_node.into_iter().filter(|(group, _)| groups.contains(*group)) {
                usages.entry(group).or_default().push((*store, usage));
            }
        }
        usages
    }

    /// Moves homes to the `steady` nodes that have most of their clients, and releases those whose clients have
    /// left.
    fn follow_clients(&mut self, view: &ClusterView<'_>, steady: &BTreeSet<StoreId>) {
        let now_ms = view.now_ms;
        let usages = self.usages(now_ms);
        for group in usages.keys() {
            self.states.entry(*group).or_insert_with(|| GroupState::new(false, now_ms));
        }
        let homes = &mut self.homes;
        for (group, state) in &mut self.states {
            let Some(home) = homes.records.get(group).or(homes.records.get(&group.parent())).copied() else {
                continue;
            };
            state.demand.observe(usages.get(group).map_or(&[], Vec::as_slice), home.store, THRESHOLD, now_ms);
            if let Some(own) = homes.records.get_mut(group) {
                own.is_near_clients &= state.demand.holds_leaders() && !homes.is_paused;
            }
            let Some(dominance) = state.demand.current_dominance().filter(|_| !homes.is_paused) else {
                continue;
            };
            let store = dominance.store;
            // Even a light load follows a node that has most clients of the whole cluster.
            let is_preferred = homes.preferred.store == Some(store) && dominance.duration_ms >= CONFIRM_MS;
            let is_worth_copying = || {
                let weight =
                    homes.groups.as_ref().map_or(0, |groups| missing_weight(view, groups, *group, store));
                state.is_too_large || load::justifies_copy(dominance.duration_ms / CONFIRM_MS, weight)
            };
            let is_move = store != home.store;
            if (dominance.is_confirmed() || is_preferred)
                && steady.contains(&store)
                && (is_move || !home.is_near_clients)
                && (!is_move || state.followed_at_ms.is_none_or(|at_ms| now_ms >= at_ms + COOLDOWN_MS))
                && is_worth_copying()
            {
                homes
                    .records
                    .insert(*group, Home { store, is_near_clients: true, is_spread: state.is_too_large });
                state.demand.on_move();
                state.overloaded_at_ms = None;
                state.followed_at_ms = if is_move { Some(now_ms) } else { state.followed_at_ms };
            }
        }
    }

    /// Gives a home to each group that needs one, and lets partitions rejoin their databases.
    fn assign_homes(&mut self, now_ms: u64) {
        let Homes { groups, records, stores, .. } = &mut self.homes;
        let mut counts = HomeCounts::of(records);
        let ids: Vec<GroupId> = match groups {
            Some(groups) => groups.ids().collect(),
            None => records.keys().copied().collect(),
        };
        for group in ids {
            let home = records.get(&group).copied();
            if group.partition.is_some() {
                let parent = records.get(&group.parent()).copied().unwrap_or_default();
                let is_held_apart = |home: Home| {
                    home.is_near_clients && !(parent.is_near_clients && parent.store == home.store)
                };
                let is_held = home.is_some_and(is_held_apart);
                let mut state = self.states.get_mut(&group);
                if let Some(state) = state.as_mut().filter(|_| is_held) {
                    state.apart_until_ms =
                        if state.weight > COPIED_BYTES_MAX { now_ms + APART_MS } else { 0 };
                }
                if !parent.is_spread && !is_held && state.is_none_or(|state| now_ms >= state.apart_until_ms) {
                    records.remove(&group);
                    stores.remove(&group);
                    continue;
                }
            }
            if home.is_some_and(|home| self.nodes.contains(&home.store)) {
                continue;
            }
            let with_replicas = stores.get(&group).into_iter().flat_map(|on| on.intersection(&self.nodes));
            let store = counts.least(group, with_replicas.copied());
            let Some(store) = store.or_else(|| counts.least(group, self.nodes.iter().copied())) else {
                continue;
            };
            *counts.on(group, store) += 1;
            records.insert(group, Home { store, is_near_clients: false, ..home.unwrap_or_default() });
            self.states.entry(group).or_insert_with(|| GroupState::new(false, now_ms));
        }
    }

    /// Measures the next groups, as many as have about `REGIONS_PER_ROUND` regions, and chooses their stores.
    fn survey(&mut self, view: &ClusterView<'_>) {
        let Some(groups) = self.homes.active_groups().cloned() else { return self.homes.stores.clear() };
        let after = self.last_surveyed.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut cost = 0;
        for (group, state) in self.states.range_mut((after, Bound::Unbounded)) {
            let Some(mut home) = self.homes.records.get(group).copied() else { continue };
            let survey = Survey::take(view, &self.homes, &groups, *group);
            let moving_since_ms = state.moving_since_ms.filter(|at_ms| view.now_ms < at_ms + MOVE_TIMEOUT_MS);
            let destination = self.homes.stores.get(group).filter(|_| moving_since_ms.is_some());
            state.weight = survey.weight();
            let may_copy = home.is_near_clients || state.weight <= COPIED_BYTES_MAX;
            let stores = survey.choose_stores(view, home.store, destination, may_copy);
            if let Some(stores) = stores.as_ref().filter(|stores| !stores.contains(&home.store))
                && !home.is_near_clients
                && !home.is_spread
                && let Some(store) = stores.intersection(&self.nodes).next()
            {
                home.store = *store;
                self.homes.records.insert(*group, home);
            }
            state.is_advancing = survey.has_operator;
            state.is_too_large = survey.is_too_large(view, stores.as_ref(), state.is_too_large);
            let is_moving = !home.is_spread && stores.as_ref().is_some_and(|stores| !survey.is_on(stores));
            state.moving_since_ms = is_moving.then(|| moving_since_ms.unwrap_or(view.now_ms));
            match stores {
                Some(stores) => self.homes.stores.insert(*group, stores),
                None => self.homes.stores.remove(group),
            };
            cost += survey.cost;
            if cost >= REGIONS_PER_ROUND {
                self.last_surveyed = Some(*group);
                return;
            }
        }
    }

    /// Balances the groups, and proposes the moves and splits of regions. `seed` selects the region at which the
    /// scan starts.
    #[must_use]
    pub fn schedule(
        &mut self,
        view: &ClusterView<'_>,
        controller: &OperatorController,
        seed: u64,
    ) -> Vec<Proposal> {
        let config = view.config;
        let room = |kind: OperatorKind, limit: usize| limit.saturating_sub(controller.count(kind));
        let mut outcome = load::Outcome::default();
        if config.is_enabled(HOT_REGION) {
            let settled_weight = |group: GroupId| {
                let state = &self.states[&group];
                state.moving_since_ms.is_none().then_some(state.weight)
            };
            let count = room(OperatorKind::Hot, config.hot_region_schedule_limit);
            outcome = load::schedule(view, &self.homes, &self.nodes, settled_weight, count);
        }
        for (group, placement) in outcome.moves {
            self.move_group(group, placement, view.now_ms);
        }
        // A group whose clients are gathering on one node is about to follow them instead.
        for (_, state) in self.states.iter_mut().filter(|(group, _)| outcome.overloading.contains(group)) {
            if state.demand.current_dominance().is_none_or(|dominance| dominance.duration_ms > COOLDOWN_MS) {
                state.overloaded_at_ms = Some(view.now_ms);
            }
        }
        if self.homes.active_groups().is_some() {
            if config.is_enabled(BALANCE_LEADER) {
                self.balance_homes(view, &outcome.placed_by_load);
            }
            if config.is_enabled(BALANCE_REGION) {
                self.balance_sizes(view, &outcome.placed_by_load);
            }
        }
        let limits = gather::Limits {
            transfers: room(OperatorKind::Leader, config.leader_schedule_limit.saturating_mul(GATHER_FACTOR)),
            moves: room(OperatorKind::Region, config.region_schedule_limit),
        };
        let mut proposals = gather::schedule(view, &self.homes, seed, limits);
        proposals.extend(outcome.proposals);
        proposals
    }

    fn move_group(&mut self, group: GroupId, placement: Placement, now_ms: u64) {
        self.homes.records.entry(group).and_modify(|home| home.store = placement.leader);
        self.homes.stores.insert(group, placement.stores);
        self.states.entry(group).and_modify(|state| {
            state.moving_since_ms = Some(now_ms);
            state.is_advancing = true;
        });
    }

    /// Evens out the numbers of homes, without copying data.
    fn balance_homes(&mut self, view: &ClusterView<'_>, placed_by_load: &BTreeSet<GroupId>) {
        let can_lead = |id: &StoreId| view.stores.get(id).is_some_and(StoreView::is_good_leader_target);
        let targets: Vec<StoreId> = self.nodes.iter().copied().filter(can_lead).collect();
        let mut counts = HomeCounts::of(&self.homes.records);
        let mut moves_left = view.config.leader_schedule_limit;
        for (group, home) in &mut self.homes.records {
            let has_clients = home.is_near_clients || self.states[group].demand.is_dominated_by(home.store);
            if moves_left == 0 || has_clients || placed_by_load.contains(group) {
                continue;
            }
            let stores = self.homes.stores.get(group).filter(|_| !home.is_spread);
            let candidates = targets.iter().copied().filter(|id| stores.is_none_or(|on| on.contains(id)));
            if let Some(target) = counts.least(*group, candidates)
                && *counts.on(*group, target) + 2 <= *counts.on(*group, home.store)
            {
                *counts.on(*group, home.store) -= 1;
                *counts.on(*group, target) += 1;
                home.store = target;
                moves_left -= 1;
            }
        }
    }

    /// Evens out the size of the stores' data, by replacing one follower store in each of a few groups. It waits
    /// for earlier moves that advance, because their effect on the stores is not known before.
    fn balance_sizes(&mut self, view: &ClusterView<'_>, placed_by_load: &BTreeSet<GroupId>) {
        let is_moving = |group: &GroupId| self.states[group].moving_since_ms.is_some();
        if self.homes.records.keys().any(|group| is_moving(group) && self.states[group].is_advancing) {
            return;
        }
        let mut weights: BTreeMap<StoreId, i64> =
            view.stores.values().map(|store| (store.id, store.weight)).collect();
        let total: i64 = weights.values().sum();
        let mut moves = Vec::new();
        for (group, stores) in &self.homes.stores {
            let home = self.homes.records[group];
            let weight = self.states[group].weight;
            if moves.len() >= view.config.store_limit
                || is_moving(group)
                || home.is_spread
                || placed_by_load.contains(group)
            {
                continue;
            }
            let has_room = |store: &&StoreView| store.can_take_leader() && store.spare_bytes >= 2 * weight;
            let mut targets: Vec<StoreId> =
                view.stores.values().filter(has_room).map(|store| store.id).collect();
            targets.retain(|id| !stores.contains(id));
            targets.sort_by_key(|id| weights[id]);
            let is_better = |new: &BTreeSet<StoreId>| {
                let sum = |on: &BTreeSet<StoreId>| on.iter().filter_map(|id| weights.get(id)).sum::<i64>();
                new.contains(&home.store) && view.should_balance(sum(stores), sum(new), weight, total)
            };
            if let Some(new) =
                targets.into_iter().find_map(|target| with_store(view, stores, target, is_better))
            {
                for (id, store_weight) in &mut weights {
                    *store_weight += weight * (i64::from(new.contains(id)) - i64::from(stores.contains(id)));
                }
                moves.push((*group, Placement { stores: new, leader: home.store }));
            }
        }
        for (group, placement) in moves {
            self.move_group(group, placement, view.now_ms);
        }
    }
}
