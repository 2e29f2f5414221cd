//! The schedulers' view of the cluster: stores with their peer and leader counts, all regions, and the
//! current time. It is pure data.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole, StoreState};
use rutile_proto::pdpb::BrokenPeer;

use super::config::{HOT_REGION, ScheduleConfig};
use super::proposal::{Goal, Proposal};
use crate::cluster::region_tree::{RegionInfo, RegionTree, StoreTotals};
use crate::cluster::stores::{StoreInfo, Stores};

/// Free space that always suffices for new peers, regardless of the disk's capacity.
const LOW_SPACE_BYTES_MAX: u64 = 8 << 30;
/// Maximum number of regions that a checker or balancer examines per round.
pub const REGIONS_PER_ROUND: usize = 4096;
/// Time within which the pieces of a split report their load.
const FIRST_REPORT_MS_MAX: u64 = 15_000;

/// Scheduling state of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreHealth {
    /// The store is fully available.
    Up,
    /// The store has missed recent heartbeats and gets no new peers or leaders.
    Disconnected,
    /// The store has been unreachable for a long time, and its replicas are replaced.
    Down,
    /// The store is being decommissioned, and its replicas are moved away.
    Offline,
    /// The store has been permanently removed.
    Tombstone,
}

impl StoreHealth {
    /// Derives the health from the store's state and the age of its last heartbeat.
    #[must_use]
    pub fn from_store(store: &StoreInfo, config: &ScheduleConfig, now_ms: u64) -> Self {
        let heartbeat_age_ms = now_ms.saturating_sub(store.last_seen_ms);
        match store.meta.state() {
            StoreState::Tombstone => StoreHealth::Tombstone,
            StoreState::Offline => StoreHealth::Offline,
            StoreState::Up if heartbeat_age_ms >= config.max_store_down_time.as_ms() => StoreHealth::Down,
            StoreState::Up if heartbeat_age_ms >= config.store_disconnected.as_ms() => {
                StoreHealth::Disconnected
            }
            StoreState::Up => StoreHealth::Up,
        }
    }

    /// Returns the name used in API responses and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StoreHealth::Up => "Up",
            StoreHealth::Disconnected => "Disconnected",
            StoreHealth::Down => "Down",
            StoreHealth::Offline => "Offline",
            StoreHealth::Tombstone => "Tombstone",
        }
    }
}

/// A store and its counts, as they will be once the running operators finish.
#[derive(Clone, Debug)]
pub struct StoreView {
    /// Store id.
    pub id: StoreId,
    /// Scheduling state.
    pub health: StoreHealth,
    /// Whether the store has missed recent heartbeats, regardless of its state.
    pub disconnected: bool,
    /// Location labels.
    pub labels: BTreeMap<String, String>,
    /// Number of peers.
    pub peers: i64,
    /// Sum of the peers' [weights](RegionInfo::weight).
    pub weight: i64,
    /// Number of leaders.
    pub leaders: i64,
    /// Number of peers being added.
    pub adding: usize,
    /// Number of peers being removed.
    pub removing: usize,
    /// Size of the disk, if the store has reported it.
    pub capacity_bytes: Option<u64>,
    /// Free space in bytes above the low-space threshold, less that of the peers being added. May be
    /// negative.
    pub spare_bytes: i64,
    /// Whether the store's free space is below half of that threshold, so that peers are moved away.
    pub is_nearly_full: bool,
    /// Whether the store reports a slow or full disk, so that leaders are moved away.
    pub is_busy: bool,
    /// Whether any voter on the store lags behind its leader, as after an outage.
    pub is_catching_up: bool,
    /// Whether the store is sending, receiving or applying too many snapshots.
    pub has_many_snapshots: bool,
    /// The peers that have lost state, by id.
    pub broken: HashMap<PeerId, BrokenPeer>,
}

impl StoreView {
    /// Returns whether this store is healthy and has the space for a peer of `region`.
    #[must_use]
    pub fn has_room_for(&self, region: &RegionInfo) -> bool {
        self.can_take_leader()
            && self.spare_bytes >= 0
            && self.spare_bytes as u64 >= region.approximate_size_bytes
    }

    /// Returns whether a peer of `region` may be added to this store now.
    #[must_use]
    pub fn can_take_peer(&self, region: &RegionInfo, config: &ScheduleConfig) -> bool {
        self.has_room_for(region) && !self.has_many_snapshots && self.adding < config.store_limit
    }

    /// Counts a peer of `region` that is about to be added.
    pub fn add_peer(&mut self, region: &RegionInfo) {
        self.peers += 1;
        self.adding += 1;
        self.weight += region.weight();
        self.spare_bytes -= region.weight();
    }

    /// Counts a peer of `region` that is about to be removed.
    pub fn remove_peer(&mut self, region: &RegionInfo) {
        self.peers -= 1;
        self.removing += 1;
        self.weight -= region.weight();
    }

    /// Returns whether a leader may be transferred to this store.
    #[must_use]
    pub fn can_take_leader(&self) -> bool {
        self.health == StoreHealth::Up && !self.is_busy
    }

    /// Returns whether a leader that could stay where it is may be transferred to this store. Regions share
    /// the store's apply threads, so the writes of an up-to-date region would wait behind the entries of
    /// lagging ones.
    #[must_use]
    pub fn is_good_leader_target(&self) -> bool {
        self.can_take_leader() && !self.is_catching_up
    }
}

/// The stores of a region.
#[derive(Clone, Debug)]
pub struct Placement {
    /// The stores that have a peer.
    pub stores: BTreeSet<StoreId>,
    /// The store of the leader, or `StoreId::UNSET` if it is unknown.
    pub leader: StoreId,
}

impl Placement {
    /// Returns the current placement of a region.
    #[must_use]
    pub fn of(region: &RegionInfo) -> Placement {
        Placement {
            stores: region.meta.peers.iter().map(|peer| peer.store_id()).collect(),
            leader: region.leader.map_or(StoreId::UNSET, |leader| leader.store_id()),
        }
    }
}

/// Pending effect of the running operators.
#[derive(Clone, Debug, Default)]
pub struct Influence {
    /// Regions with an operator.
    pub busy: HashSet<RegionId>,
    /// The placements of the busy regions once their operators finish.
    pub placements: HashMap<RegionId, Placement>,
    /// Pending effect on each store, by store id.
    pub stores: HashMap<StoreId, StoreInfluence>,
}

/// Pending effect of the running operators on one store.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreInfluence {
    /// Net change in the peer count.
    pub peers: i64,
    /// Net change in the weight of the peers.
    pub weight: i64,
    /// Weight of the peers being added, whose data may not be on the disk yet.
    pub incoming_weight: i64,
    /// Net change in the leader count.
    pub leaders: i64,
    /// Number of peers being added.
    pub adding: usize,
    /// Number of peers being removed.
    pub removing: usize,
}

/// All inputs of a scheduling decision.
pub struct ClusterView<'a> {
    /// All regions.
    pub regions: &'a RegionTree,
    /// All stores except tombstones, by id.
    pub stores: BTreeMap<StoreId, StoreView>,
    /// Scheduling configuration.
    pub config: &'a ScheduleConfig,
    /// The labels that describe the topology, widest first.
    pub location_labels: Vec<String>,
    /// Sum of the leader loads of the hot regions.
    pub hot_load: u64,
    /// The placements of regions once their running operators finish.
    pub pending_placements: &'a HashMap<RegionId, Placement>,
    /// Current time, in Unix milliseconds.
    pub now_ms: u64,
    /// Regions with a running operator, which schedulers skip.
    pub busy: &'a HashSet<RegionId>,
}

impl<'a> ClusterView<'a> {
    /// Builds the view.
    #[must_use]
    pub fn new(
        regions: &'a RegionTree,
        stores: &Stores,
        config: &'a ScheduleConfig,
        influence: &'a Influence,
        now_ms: u64,
    ) -> Self {
        let mut views = BTreeMap::new();
        for store in stores.iter() {
            let health = StoreHealth::from_store(store, config, now_ms);
            if health != StoreHealth::Tombstone {
                let pending = influence.stores.get(&store.meta.id()).copied().unwrap_or_default();
                let totals = regions.totals(store.meta.id());
                views.insert(store.meta.id(), store_view(store, health, config, now_ms, totals, pending));
            }
        }
        ClusterView {
            regions,
            stores: views,
            config,
            location_labels: location_labels(config, stores),
            hot_load: regions.hot(now_ms).map(|(_, load)| load.leader_load()).fold(0, u64::saturating_add),
            pending_placements: &influence.placements,
            now_ms,
            busy: &influence.busy,
        }
    }

    /// Applies a proposal to the store counts, so that later decisions see its effect.
    pub fn apply_proposal(&mut self, region: &RegionInfo, proposal: &Proposal) {
        if let Goal::Rebuild { store } = &proposal.goal
            && let Some(store) = self.stores.get_mut(store)
        {
            store.adding += 1;
        }
        let Goal::Place { voters, .. } = &proposal.goal else { return };
        let has_peer = |id: StoreId| region.meta.peers.iter().any(|peer| peer.store_id() == id);
        for store in self.stores.values_mut() {
            match (has_peer(store.id), voters.contains(&store.id)) {
                (false, true) => store.add_peer(region),
                (true, false) => store.remove_peer(region),
                _ => {}
            }
        }
    }

    /// Returns the target replica count, capped by the number of stores. An offline store counts until it is
    /// empty, so that its replicas wait for replacements.
    #[must_use]
    pub fn target_replica_count(&self) -> usize {
        (self.config.max_replicas as usize).min(self.stores.len().max(1))
    }

    /// Returns whether a region can take an operator: it has none, has a leader, has sent a heartbeat and is
    /// not in a joint state.
    #[must_use]
    pub fn is_idle(&self, region: &RegionInfo) -> bool {
        !self.busy.contains(&region.meta.id())
            && region.leader.is_some()
            && region.meta_changed_ms != 0
            && !region.is_in_joint_state()
    }

    /// Returns whether a region is idle and has exactly the target number of healthy voters, so that it can
    /// be moved.
    #[must_use]
    pub fn is_healthy(&self, region: &RegionInfo) -> bool {
        self.is_idle(region)
            && region.down_peers.is_empty()
            && region.pending_peers.is_empty()
            && region.meta.peers.len() == self.target_replica_count()
            && region.meta.peers.iter().all(|peer| {
                peer.role() == PeerRole::Voter
                    && self.broken(peer).is_none()
                    && self.stores.get(&peer.store_id()).is_some_and(|store| store.health == StoreHealth::Up)
            })
    }

    /// Returns whether hot regions are placed by their load. That holds from half the load at which they start to
    /// move, so that the other balancers do not undo those moves when the load varies.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.hot_load >= self.config.hot_load_min / 2 && self.config.is_enabled(HOT_REGION)
    }

    /// Returns whether a region is hot, and [placed by its load](ClusterView::is_loaded).
    #[must_use]
    pub fn is_placed_by_load(&self, region: &RegionInfo) -> bool {
        region.heat.current(self.now_ms).is_some() && self.is_loaded()
    }

    /// Returns whether a region was split so recently that its load, or that of the other pieces, may be
    /// unknown.
    #[must_use]
    pub fn is_newly_split(&self, region: &RegionInfo) -> bool {
        self.now_ms.saturating_sub(region.split_ms) < FIRST_REPORT_MS_MAX
    }

    /// Returns what its store reports about a peer that has lost state.
    #[must_use]
    pub fn broken(&self, peer: &Peer) -> Option<&BrokenPeer> {
        self.stores.get(&peer.store_id())?.broken.get(&peer.id())
    }

    /// Returns whether a region has a peer on `store` that has lost state.
    #[must_use]
    pub fn is_broken_on(&self, region: &RegionInfo, store: StoreId) -> bool {
        region.meta.peers.iter().any(|peer| peer.store_id() == store && self.broken(peer).is_some())
    }

    /// Iterates over the stores that hold a region's peers.
    pub fn stores_of<'b>(&'b self, region: &'b RegionInfo) -> impl Iterator<Item = &'b StoreView> + 'b {
        region.meta.peers.iter().filter_map(|peer| self.stores.get(&peer.store_id()))
    }

    /// Iterates over the regions of one round, from an offset chosen by `seed`.
    pub fn regions_from(&self, seed: u64) -> impl Iterator<Item = &'a Arc<RegionInfo>> {
        self.regions.cycle_from(seed).take(REGIONS_PER_ROUND)
    }

    /// Returns whether two stores' shares of `total` differ enough to justify moving `amount` between them.
    /// The difference must be at least twice the amount, so that the move is never worth reversing.
    #[must_use]
    pub fn should_balance(&self, source: i64, target: i64, amount: i64, total: i64) -> bool {
        let average = total / self.stores.len().max(1) as i64;
        let tolerated = average * i64::from(self.config.tolerance_percent) / 100;
        source - target >= tolerated.max(2 * amount)
    }
}

/// Returns the labels that describe the topology, widest first. Unless they are configured, these are the
/// labels of the stores: `region`, `zone`, and then the others by their number of values.
#[must_use]
pub fn location_labels(config: &ScheduleConfig, stores: &Stores) -> Vec<String> {
    if !config.location_labels.is_empty() {
        return config.location_labels.clone();
    }
    let mut values: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for label in stores.iter().filter(|store| !store.is_tombstone()).flat_map(|store| &store.meta.labels) {
        values.entry(label.key.as_str()).or_default().insert(label.value.as_str());
    }
    let mut keys: Vec<&str> = values.keys().copied().collect();
    keys.sort_by_key(|key| (*key != "region", *key != "zone", values[*key].len()));
    keys.into_iter().map(str::to_owned).collect()
}

fn store_view(
    store: &StoreInfo,
    health: StoreHealth,
    config: &ScheduleConfig,
    now_ms: u64,
    totals: StoreTotals,
    pending: StoreInfluence,
) -> StoreView {
    let stats = store.stats.clone().unwrap_or_default();
    let low_space =
        (stats.capacity / 100 * u64::from(config.low_space_percent)).min(LOW_SPACE_BYTES_MAX) as i64;
    // A store that has not reported its disk is assumed to have space.
    let available = if stats.capacity == 0 { i64::MAX } else { stats.available.min(i64::MAX as u64) as i64 };
    let snapshots = stats.sending_snap_count.max(stats.receiving_snap_count).max(stats.applying_snap_count);
    StoreView {
        id: store.meta.id(),
        health,
        disconnected: now_ms.saturating_sub(store.last_seen_ms) >= config.store_disconnected.as_ms(),
        labels: store.labels(),
        peers: totals.peers + pending.peers,
        weight: totals.weight + pending.weight,
        leaders: totals.leaders + pending.leaders,
        adding: pending.adding,
        removing: pending.removing,
        capacity_bytes: (stats.capacity > 0).then_some(stats.capacity),
        spare_bytes: available - low_space - pending.incoming_weight,
        is_nearly_full: available < low_space / 2,
        is_busy: stats.is_busy,
        is_catching_up: totals.pending_voters > 0,
        has_many_snapshots: snapshots >= config.max_snapshot_count,
        broken: stats.broken_peers.iter().map(|peer| (peer.peer_id(), *peer)).collect(),
    }
}
