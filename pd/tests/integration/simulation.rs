//! Deterministic simulation of the real schedulers, with stores that execute operators, join, leave and
//! crash. Time is simulated, and a seed determines every choice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use rutile_pd::cluster::heat::RegionHeat;
use rutile_pd::cluster::region_tree::{RegionInfo, RegionTree};
use rutile_pd::cluster::stores::Stores;
use rutile_pd::schedule::config::ScheduleConfig;
use rutile_pd::schedule::controller::OperatorController;
use rutile_pd::schedule::locality::{DatabaseUsage, Locality};
use rutile_pd::schedule::operator::{Operator, OperatorStep};
use rutile_pd::schedule::preferred_node::{LeaderPreferences, NodeAvailability};
use rutile_pd::schedule::proposal::Goal;
use rutile_pd::schedule::view::{ClusterView, StoreHealth};
use rutile_pd::schedule::{builder, patrol};
use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole, Region, RegionEpoch, Store, StoreLabel, StoreState};
use rutile_proto::pdpb::{BrokenPeer, PeerStats, RegionHeartbeatResponse, RegionLoad, StoreStats};

const TICK_MS: u64 = 1_000;
/// Ticks until a new peer has caught up.
const CATCH_UP_TICKS: u64 = 3;

pub(super) struct SimCluster {
    pub stores: Stores,
    pub dead: BTreeSet<u64>,
    /// Ids of the peers that have lost keys.
    damaged: BTreeSet<u64>,
    pub regions: BTreeMap<u64, RegionInfo>,
    /// Time at which each pending peer will have caught up, by peer id.
    catching_up: BTreeMap<u64, u64>,
    /// PD's view of the regions.
    pub pd_regions: RegionTree,
    controller: OperatorController,
    pub config: ScheduleConfig,
    pub preferences: LeaderPreferences,
    pub locality: Locality,
    /// The stores whose nodes serve no clients.
    pub unready: BTreeSet<u64>,
    /// The report of each store's node on its clients.
    pub usage: BTreeMap<u64, Vec<DatabaseUsage>>,
    pub now_ms: u64,
    next_id: u64,
    pub operators: usize,
}

impl SimCluster {
    pub fn new(stores: u64, regions: u64, config: ScheduleConfig) -> Self {
        let mut cluster = SimCluster {
            stores: Stores::default(),
            dead: BTreeSet::new(),
            damaged: BTreeSet::new(),
            regions: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            pd_regions: RegionTree::default(),
            controller: OperatorController::default(),
            config,
            preferences: LeaderPreferences::default(),
            locality: Locality::default(),
            unready: BTreeSet::new(),
            usage: BTreeMap::new(),
            now_ms: 1_000_000,
            next_id: 10_000,
            operators: 0,
        };
        for id in 1..=stores {
            cluster.add_store(id, &[]);
        }
        for id in 1..=regions {
            let key = |at: u64| if at == 0 || at == regions { String::new() } else { format!("k{at:06}") };
            let peers: Vec<Peer> =
                (1..=stores.min(3)).map(|store| cluster.peer(store, PeerRole::Voter)).collect();
            let meta = Region {
                id,
                start_key: key(id - 1).into(),
                end_key: key(id).into(),
                region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
                peers: peers.clone(),
                ..Default::default()
            };
            let region = RegionInfo {
                meta,
                leader: Some(peers[0]),
                approximate_size_bytes: 64 << 20,
                meta_changed_ms: cluster.now_ms,
                split_ms: cluster.now_ms,
                ..Default::default()
            };
            cluster.regions.insert(id, region);
        }
        cluster
    }

    fn peer(&mut self, store_id: u64, role: PeerRole) -> Peer {
        self.next_id += 1;
        Peer { id: self.next_id, store_id, role: role as i32, is_witness: false }
    }

    pub fn add_store(&mut self, id: u64, labels: &[(&str, &str)]) {
        let label = |(key, value): &(&str, &str)| StoreLabel { key: (*key).into(), value: (*value).into() };
        let store = Store {
            id,
            address: format!("s{id}:1"),
            labels: labels.iter().map(label).collect(),
            ..Default::default()
        };
        self.stores.put(store, self.now_ms);
    }

    pub fn set_state(&mut self, id: u64, state: StoreState) {
        let mut meta = self.stores.get(StoreId(id)).unwrap().meta.clone();
        meta.state = state as i32;
        self.stores.put(meta, self.now_ms);
    }

    /// Simulates one second: heartbeats, scheduling and the execution of commands.
    pub fn tick(&mut self, seed: u64) {
        self.now_ms += TICK_MS;
        let ids: Vec<u64> = self.stores.iter().map(|store| store.meta.id).collect();
        for store_id in ids.into_iter().filter(|id| !self.dead.contains(id)) {
            let broken_peers = self.broken_peers(store_id);
            self.stores.heartbeat(StoreStats { store_id, broken_peers, ..Default::default() }, self.now_ms);
        }
        self.elect();
        for id in self.regions.keys().copied().collect::<Vec<_>>() {
            let region = self.region_heartbeat(id);
            if self.is_dead(region.leader) {
                continue;
            }
            self.pd_regions.update(region.clone());
            if let Some(response) = self.controller.on_heartbeat(&region, self.now_ms) {
                self.execute(&response);
            }
        }
        self.schedule(seed);
        for response in self.controller.tick(&self.pd_regions, self.now_ms) {
            self.execute(&response);
        }
        self.check_safety();
    }

    fn broken_peers(&self, store_id: u64) -> Vec<BrokenPeer> {
        if self.damaged.is_empty() {
            return Vec::new();
        }
        let report = |region: &RegionInfo| {
            let peer =
                region.meta.peers.iter().find(|p| p.store_id == store_id && self.damaged.contains(&p.id))?;
            Some(BrokenPeer { region_id: region.meta.id, peer_id: peer.id, ..Default::default() })
        };
        self.regions.values().filter_map(report).collect()
    }

    fn is_dead(&self, peer: Option<Peer>) -> bool {
        peer.is_none_or(|peer| self.dead.contains(&peer.store_id))
    }

    fn region_heartbeat(&mut self, id: u64) -> RegionInfo {
        let now_ms = self.now_ms;
        self.catching_up.retain(|_, until| *until > now_ms);
        let mut region = self.regions[&id].clone();
        region.last_heartbeat_ms = now_ms;
        region.pending_peers =
            region.meta.peers.iter().filter(|p| self.catching_up.contains_key(&p.id)).copied().collect();
        let silent_s = |store: u64| (now_ms - self.stores.get(StoreId(store)).unwrap().last_seen_ms) / 1000;
        let down = region.meta.peers.iter().filter(|peer| self.dead.contains(&peer.store_id));
        region.down_peers =
            down.map(|p| PeerStats { peer: Some(*p), down_seconds: silent_s(p.store_id) }).collect();
        region
    }

    /// Elects a live voter as the leader of each region whose leader is dead.
    fn elect(&mut self) {
        for region in self.regions.values_mut() {
            let is_alive = |peer: &&Peer| !self.dead.contains(&peer.store_id);
            if region.leader.as_ref().filter(is_alive).is_none() {
                region.leader =
                    region.meta.peers.iter().filter(is_alive).find(|p| p.role() == PeerRole::Voter).copied();
            }
        }
    }

    fn schedule(&mut self, seed: u64) {
        let influence = self.controller.influence(&self.pd_regions);
        let config = self.config.clone();
        let mut view = ClusterView::new(&self.pd_regions, &self.stores, &config, &influence, self.now_ms);
        let is_up =
            |id: &StoreId| view.stores[id].health == StoreHealth::Up && !self.dead.contains(&id.get());
        let working: BTreeSet<StoreId> =
            view.stores.keys().copied().filter(|id| is_up(id) && !self.unready.contains(&id.get())).collect();
        for store in &working {
            self.locality.record(
                *store,
                self.usage.get(&store.get()).cloned().unwrap_or_default(),
                self.now_ms,
            );
        }
        self.locality.update(&view, &NodeAvailability { steady: working.clone(), working }, self.preferences);
        let mut merges = Vec::new();
        for proposal in patrol::propose(&mut view, &mut self.locality, &self.controller, &[], seed) {
            let region = self.pd_regions.by_id(proposal.region_id).unwrap().clone();
            if let Goal::MergeInto { target } = proposal.goal {
                merges.push((proposal.region_id.get(), target.get()));
                continue;
            }
            let ids = self.next_id + 1..;
            self.next_id += 10;
            if let Ok(steps) = builder::build(&view, &region, &proposal.goal, ids.map(PeerId)) {
                let operator = Operator::new(&region, proposal.reason, proposal.kind, steps, self.now_ms);
                self.operators += usize::from(self.controller.add(operator).is_ok());
            }
        }
        // One merge at a time cannot conflict with another.
        if let Some((source, target)) = merges.pop() {
            self.merge(source, target);
        }
    }

    fn merge(&mut self, source: u64, target: u64) {
        let source = self.regions.remove(&source).unwrap();
        let target = self.regions.get_mut(&target).unwrap();
        if source.meta.start_key < target.meta.start_key {
            target.meta.start_key = source.meta.start_key.clone();
        } else {
            target.meta.end_key = source.meta.end_key.clone();
        }
        target.meta.region_epoch.as_mut().unwrap().version += source.epoch().version;
        target.approximate_size_bytes += source.approximate_size_bytes;
        self.operators += 1;
    }

    /// Splits a region into pieces of equal size. The last piece keeps its id.
    pub fn split(&mut self, id: u64, keys: &[Bytes]) {
        let mut rest = self.regions[&id].clone();
        rest.meta.region_epoch.as_mut().unwrap().version += keys.len() as u64;
        rest.approximate_size_bytes /= keys.len() as u64 + 1;
        rest.split_ms = self.now_ms;
        for key in keys {
            assert!(rest.meta.start_key < key && (rest.meta.end_key.is_empty() || key < &rest.meta.end_key));
            let mut piece = rest.clone();
            piece.meta.end_key = key.clone();
            piece.meta.peers =
                rest.meta.peers.iter().map(|peer| self.peer(peer.store_id, peer.role())).collect();
            piece.leader =
                piece.meta.peers.iter().copied().find(|peer| peer.store_id == rest.leader.unwrap().store_id);
            self.next_id += 1;
            piece.meta.id = self.next_id;
            self.regions.insert(piece.meta.id, piece);
            rest.meta.start_key = key.clone();
        }
        self.regions.insert(id, rest);
    }

    /// Executes a PD command as the region's leader would.
    fn execute(&mut self, response: &RegionHeartbeatResponse) {
        let Some(region) = self.regions.get_mut(&response.region_id) else { return };
        if region.leader.is_none_or(|leader| self.dead.contains(&leader.store_id))
            || response.region_epoch != region.meta.region_epoch
        {
            return;
        }
        if let Some(split) = &response.split_region {
            return self.split(response.region_id, &split.keys);
        }
        if let Some(transfer) = &response.transfer_leader {
            let to = transfer.peer.unwrap();
            let to = region.meta.peers.iter().find(|peer| peer.id == to.id).unwrap();
            assert!(matches!(to.role(), PeerRole::Voter | PeerRole::IncomingVoter), "a learner cannot lead");
            if !self.dead.contains(&to.store_id) {
                region.leader = Some(*to);
            }
            return;
        }
        if response.change_peer.is_none() && response.change_peer_v2.is_none() {
            return;
        }
        let joint = response.change_peer_v2.as_ref();
        let changes: Vec<_> =
            response.change_peer.iter().chain(joint.iter().flat_map(|j| &j.changes)).collect();
        let epoch = region.meta.region_epoch.as_mut().unwrap();
        epoch.conf_ver += changes.len().max(1) as u64;
        if let Some(joint) = joint.filter(|joint| joint.changes.is_empty()) {
            assert!(joint.changes.is_empty());
            for peer in &mut region.meta.peers {
                peer.role = match peer.role() {
                    PeerRole::IncomingVoter => PeerRole::Voter,
                    PeerRole::DemotingVoter => PeerRole::Learner,
                    other => other,
                } as i32;
            }
        }
        let in_joint = joint.is_some();
        for change in changes {
            let requested = change.peer.unwrap();
            let existing = region.meta.peers.iter_mut().find(|peer| peer.id == requested.id);
            match (change.change_type, existing) {
                (0, Some(peer)) => {
                    assert!(!self.catching_up.contains_key(&peer.id), "a vote for a peer that is behind");
                    peer.role = if in_joint { PeerRole::IncomingVoter } else { PeerRole::Voter } as i32;
                }
                (2, Some(peer)) => peer.role = PeerRole::DemotingVoter as i32,
                (2, None) => {
                    assert!(region.meta.peers.iter().all(|peer| peer.store_id != requested.store_id));
                    self.catching_up.insert(requested.id, self.now_ms + CATCH_UP_TICKS * TICK_MS);
                    region.meta.peers.push(requested);
                }
                (1, Some(peer)) => {
                    let removed = *peer;
                    assert_ne!(
                        region.leader.map(|leader| leader.id),
                        Some(removed.id),
                        "the leader is removed"
                    );
                    region.meta.peers.retain(|peer| peer.id != removed.id);
                }
                other => panic!("invalid membership change: {other:?}"),
            }
        }
        let leader = region.leader.unwrap();
        region.leader = region.meta.peers.iter().find(|peer| peer.id == leader.id).copied();
        region.meta_changed_ms = self.now_ms;
    }

    /// Asserts that scheduling never reduces a region's up-to-date voters below the target.
    fn check_safety(&self) {
        for region in self.regions.values() {
            let votes = |peer: &&Peer| peer.role() != PeerRole::Learner;
            let up_to_date =
                region.meta.peers.iter().filter(votes).filter(|p| !self.catching_up.contains_key(&p.id));
            let target = 3.min(self.stores.iter().count());
            let dead = self.dead.len();
            assert!(
                up_to_date.filter(|peer| !self.dead.contains(&peer.store_id)).count() + dead >= target,
                "region {} lost a replica: {:?}",
                region.meta.id,
                region.meta.peers
            );
        }
    }

    pub fn peers_on(&self, store: u64) -> usize {
        self.regions.values().filter(|r| r.meta.peers.iter().any(|p| p.store_id == store)).count()
    }

    fn leaders_on(&self, store: u64) -> usize {
        self.regions.values().filter(|r| r.leader.is_some_and(|leader| leader.store_id == store)).count()
    }

    /// Runs until scheduling has been idle for a while, and returns the simulated seconds elapsed.
    pub fn run_until_idle(&mut self) -> u64 {
        let begin = self.now_ms;
        let mut idle_ticks = 0;
        for seed in 0..20_000 {
            let before = self.operators;
            self.tick(seed * 7919);
            idle_ticks = if self.operators == before && self.controller.running().count() == 0 {
                idle_ticks + 1
            } else {
                0
            };
            if idle_ticks > 20 {
                return (self.now_ms - begin) / 1000;
            }
        }
        panic!("the schedulers never converge: {:?}", self.controller.running().next());
    }

    fn assert_balanced(&self, stores: impl Iterator<Item = u64> + Clone) {
        for (kind, counts) in [
            ("peers", stores.clone().map(|id| self.peers_on(id)).collect::<Vec<_>>()),
            ("leaders", stores.clone().map(|id| self.leaders_on(id)).collect()),
        ] {
            let min = *counts.iter().min().unwrap();
            let max = *counts.iter().max().unwrap();
            let average = counts.iter().sum::<usize>() as f64 / counts.len() as f64;
            assert!((max - min) as f64 <= (average * 0.1).max(2.0), "{kind} are uneven: {counts:?}");
        }
    }
}

#[test]
fn fourth_store_is_balanced_and_then_decommissioned() {
    for regions in [1, 7, 100, 1000] {
        let mut cluster = SimCluster::new(3, regions, ScheduleConfig::default());
        cluster.run_until_idle();
        cluster.assert_balanced(1..=3);
        cluster.add_store(4, &[]);
        let took = cluster.run_until_idle();
        cluster.assert_balanced(1..=4);
        println!("{regions} regions: balanced after {took} s and {} operators", cluster.operators);
        cluster.set_state(4, StoreState::Offline);
        cluster.run_until_idle();
        assert_eq!(cluster.peers_on(4), 0, "the store is empty");
        cluster.set_state(4, StoreState::Tombstone);
        assert!(cluster.regions.values().all(|region| region.meta.peers.len() == 3));
        cluster.assert_balanced(1..=3);
    }
}

#[test]
fn leaders_gather_on_the_preferred_store_and_spread_again() {
    let mut cluster = SimCluster::new(5, 100, ScheduleConfig::default());
    cluster.run_until_idle();
    cluster.preferences =
        LeaderPreferences { store: Some(StoreId(4)), is_ready: true, moves_replicas: false };
    cluster.run_until_idle();
    assert_eq!(cluster.leaders_on(4), cluster.peers_on(4));
    assert!(cluster.peers_on(4) < 100);

    cluster.preferences.moves_replicas = true;
    cluster.run_until_idle();
    assert_eq!(cluster.leaders_on(4), 100);

    cluster.dead.insert(4);
    cluster.preferences.store = Some(StoreId(5));
    cluster.run_until_idle();
    assert_eq!(cluster.leaders_on(5), 100);

    cluster.dead.clear();
    cluster.preferences = LeaderPreferences::default();
    cluster.run_until_idle();
    assert!(cluster.leaders_on(5) < 50 && cluster.peers_on(5) < 100);
}

#[test]
fn dead_store_is_replaced_if_a_spare_store_exists() {
    let mut cluster = SimCluster::new(4, 60, ScheduleConfig::default());
    cluster.run_until_idle();
    cluster.dead.insert(2);
    for seed in 0..100 {
        cluster.tick(seed);
    }
    assert!(cluster.peers_on(2) > 0, "a short outage moves no replicas");
    cluster.now_ms += 1_800_000;
    cluster.run_until_idle();
    assert_eq!(cluster.peers_on(2), 0);
    assert!(cluster.regions.values().all(|region| region.meta.peers.len() == 3));

    // With three stores left, the next dead one cannot be replaced: its replicas stay where they are.
    cluster.dead.insert(3);
    cluster.now_ms += 1_800_000;
    cluster.run_until_idle();
    assert_eq!(cluster.peers_on(3), 60);
}

#[test]
fn replicas_are_added_as_stores_join() {
    let mut cluster = SimCluster::new(1, 20, ScheduleConfig::default());
    cluster.run_until_idle();
    assert_eq!(cluster.operators, 0, "nothing to do for one store");
    for (stores, replicas) in [(2, 2), (3, 3), (5, 3)] {
        for id in 2..=stores {
            if cluster.stores.get(StoreId(id)).is_none() {
                cluster.add_store(id, &[]);
            }
        }
        // The safety check would count the missing replicas as lost, so skip it while they are added.
        let mut waited = 0;
        while cluster.regions.values().any(|r| r.meta.peers.len() < replicas) {
            waited += 1;
            assert!(waited < 1_000, "replicas were never added");
            cluster.tick_unchecked(waited);
        }
        cluster.run_until_idle_unchecked();
        assert!(cluster.regions.values().all(|region| region.meta.peers.len() == replicas));
        cluster.assert_balanced(1..=stores);
    }
}

#[test]
fn replicas_are_spread_over_zones() {
    let mut cluster = SimCluster::new(3, 50, ScheduleConfig::default());
    for (id, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "c"), (6, "c")] {
        cluster.add_store(id, &[("zone", zone)]);
    }
    cluster.run_until_idle();
    let zone = |peer: &Peer| cluster.stores.get(peer.store_id()).unwrap().meta.labels[0].value.clone();
    for region in cluster.regions.values() {
        let zones: BTreeSet<String> = region.meta.peers.iter().map(zone).collect();
        assert_eq!(zones.len(), 3, "region {}: {:?}", region.meta.id, region.meta.peers);
    }
}

#[test]
fn abandoned_joint_state_is_completed() {
    let mut cluster = SimCluster::new(4, 3, ScheduleConfig::default());
    let learner = cluster.peer(4, PeerRole::IncomingVoter);
    let region = cluster.regions.get_mut(&1).unwrap();
    // State left by a crashed PD: store 1 is the leader and is being demoted.
    region.meta.peers[0].role = PeerRole::DemotingVoter as i32;
    region.meta.peers.push(learner);
    region.leader = Some(region.meta.peers[0]);
    cluster.run_until_idle();
    let region = &cluster.regions[&1];
    assert!(region.meta.peers.iter().all(|peer| peer.role() == PeerRole::Voter));
    assert_eq!(region.meta.peers.len(), 3);
}

/// Returns the heat of a region that is written for ever.
pub(super) fn steady_writes() -> RegionHeat {
    let load = RegionLoad { writes: 1000, window_ms: u64::MAX, ..Default::default() };
    RegionHeat {
        last_loads: [load.leader_load(); 2],
        load: Some(Arc::new(load)),
        reports: 10,
        reported_ms: 0,
    }
}

#[test]
fn write_load_spreads_over_leaders_and_followers_and_comes_to_rest() {
    let mut cluster = SimCluster::new(3, 6, ScheduleConfig::default());
    for id in 4..=6 {
        cluster.add_store(id, &[]);
    }
    for region in cluster.regions.values_mut() {
        region.heat = steady_writes();
    }
    cluster.run_until_idle();
    for store in 1..=6 {
        assert_eq!((cluster.leaders_on(store), cluster.peers_on(store)), (1, 3), "store {store}");
    }
}

#[test]
fn hot_regions_move_off_the_hottest_store() {
    let mut cluster = SimCluster::new(3, 30, ScheduleConfig::default());
    cluster.run_until_idle();
    let led_by_1: Vec<u64> = cluster
        .regions
        .values()
        .filter(|r| r.leader.is_some_and(|leader| leader.store_id == 1))
        .map(|r| r.meta.id)
        .collect();
    for id in &led_by_1 {
        cluster.regions.get_mut(id).unwrap().heat = steady_writes();
    }
    // Leader counts are balanced, so only the write load can cause a move.
    for seed in 0..200 {
        cluster.tick(seed);
    }
    let hot_on = |store: u64| {
        let led =
            led_by_1.iter().filter(|id| cluster.regions[id].leader.is_some_and(|l| l.store_id == store));
        led.count()
    };
    assert!(hot_on(1) <= 5 && hot_on(2) >= 2 && hot_on(3) >= 2, "{} {} {}", hot_on(1), hot_on(2), hot_on(3));
}

impl SimCluster {
    fn tick_unchecked(&mut self, seed: u64) {
        let dead = self.dead.clone();
        // Replicas that are still missing count as dead.
        self.dead.extend([u64::MAX, u64::MAX - 1, u64::MAX - 2]);
        self.tick(seed);
        self.dead = dead;
    }

    fn run_until_idle_unchecked(&mut self) {
        let dead = self.dead.clone();
        self.dead.extend([u64::MAX, u64::MAX - 1, u64::MAX - 2]);
        self.run_until_idle();
        self.dead = dead;
    }
}

#[test]
fn damaged_replicas_on_two_of_three_stores_are_rebuilt_in_turn() {
    let mut cluster = SimCluster::new(3, 30, ScheduleConfig::default());
    let peers = cluster.regions.values().flat_map(|region| &region.meta.peers);
    cluster.damaged = peers.filter(|peer| peer.store_id != 3).map(|peer| peer.id).collect();
    let voters =
        |region: &RegionInfo| region.meta.peers.iter().filter(|p| p.role() == PeerRole::Voter).count();
    for seed in 0..500 {
        cluster.tick_unchecked(seed);
        assert!(cluster.regions.values().all(|region| voters(region) >= 2));
    }
    assert!(cluster.regions.values().all(|region| voters(region) == 3));
    assert!((1..=3).all(|store_id| cluster.broken_peers(store_id).is_empty()));
}

#[test]
fn steps_convert_to_heartbeat_responses() {
    let cluster = SimCluster::new(3, 1, ScheduleConfig::default());
    let region = &cluster.regions[&1];
    let split = OperatorStep::Split(vec!["k".into()]).to_response(region).unwrap();
    assert_eq!(split.split_region.unwrap().keys, ["k"]);
    assert_eq!((split.region_id, split.target_peer), (1, region.leader));
}
