//! The scheduling loop: periodically runs the schedulers, turns their proposals into operators and sends the
//! steps to region leaders.

use std::collections::{BTreeSet, HashMap};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use parking_lot::{Mutex, RwLock};
use rutile_base::units::ReadableDuration;
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::liveness::STALL_SUSPECTED;
use rutile_proto::metapb::StoreState;
use rutile_proto::pdpb::{RegionHeartbeatRequest, RegionHeartbeatResponse};
use tokio::sync::{Notify, mpsc};
use tonic::Status;

use super::leader::LeaderState;
use super::roster::Roster;
use super::{PdService, header, homes, preference};
use crate::cluster::ClusterState;
use crate::cluster::region_tree::RegionInfo;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::id_alloc::IdAllocator;
use crate::metrics::Metrics;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;
use crate::schedule::config::ScheduleConfig;
use crate::schedule::controller::OperatorController;
use crate::schedule::locality::{DatabaseUsage, Locality};
use crate::schedule::operator::{Operator, OperatorStep};
use crate::schedule::preferred_node::PreferredNode;
use crate::schedule::proposal::{Goal, OperatorKind, Proposal};
use crate::schedule::scatter::{self, ScatterGroup};
use crate::schedule::view::{ClusterView, REGIONS_PER_ROUND, StoreHealth};
use crate::schedule::{builder, patrol};

/// Key of the scheduling configuration, stored as JSON.
const CONFIG_KEY: &[u8] = b"config/schedule";
/// Interval between scheduling rounds.
const SCHEDULE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a heartbeat stream checks whether its member has stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a scheduling round that has panicked.
const PANIC_BACKOFF: Duration = Duration::from_secs(5);
/// Capacity of each store's queue of heartbeat responses.
const RESPONSES_MAX: usize = 1024;
/// Keyspaces whose boundaries must be region boundaries.
pub const KEYSPACE_IDS: [u32; 1] = [0];
/// Maximum number of scatter groups retained.
const GROUPS_MAX: usize = 256;

/// The scheduling configuration, the operators and the stores' heartbeat streams.
pub struct Coordinator {
    config: RwLock<Arc<ScheduleConfig>>,
    /// The operator controller.
    pub controller: Mutex<OperatorController>,
    /// The nodes' reports, from which the preferred node is chosen.
    pub preferred_node: Mutex<PreferredNode>,
    /// The homes of the placement groups. It is locked before the cluster's view.
    pub locality: Mutex<Locality>,
    /// The nodes' reports since the last round, with their times. A heartbeat must not wait for a round.
    pub usage_reports: Mutex<HashMap<StoreId, (Vec<DatabaseUsage>, u64)>>,
    /// The schema version from which `locality` has its groups.
    pub schema_version: Mutex<Option<i64>>,
    streams: Mutex<HashMap<StoreId, mpsc::Sender<RegionHeartbeatResponse>>>,
    groups: Mutex<HashMap<String, ScatterGroup>>,
    wake: Notify,
    seed: AtomicU64,
}

impl Coordinator {
    /// Loads the stored configuration, or uses `initial` if there is none.
    pub fn open(store: &ReplicatedStore, initial: ScheduleConfig, now_ms: u64) -> Self {
        let stored = store
            .system_get(CONFIG_KEY)
            .and_then(|json| serde_json::from_slice(&json).and_then(ScheduleConfig::from_json).ok());
        Coordinator {
            config: RwLock::new(Arc::new(stored.unwrap_or(initial))),
            controller: Mutex::default(),
            preferred_node: Mutex::new(PreferredNode::new(now_ms)),
            locality: Mutex::new(homes::load(store, now_ms)),
            usage_reports: Mutex::default(),
            schema_version: Mutex::default(),
            streams: Mutex::default(),
            groups: Mutex::default(),
            wake: Notify::new(),
            seed: AtomicU64::new(rand::random::<u32>().into()),
        }
    }

    /// Returns the current configuration.
    pub fn config(&self) -> Arc<ScheduleConfig> {
        self.config.read().clone()
    }

    /// Triggers a scheduling round immediately.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Sends each response to the store of its target peer.
    fn dispatch(&self, responses: Vec<RegionHeartbeatResponse>, cluster_id: u64) {
        let mut streams = self.streams.lock();
        for mut response in responses {
            response.header = header::ok(cluster_id);
            let Some(store) = response.target_peer.map(|peer| peer.store_id()) else { continue };
            if let Some(stream) = streams.get(&store)
                && let Err(mpsc::error::TrySendError::Closed(_)) = stream.try_send(response)
            {
                streams.remove(&store);
            }
        }
    }
}

impl LeaderState {
    /// Validates, persists and applies a new scheduling configuration.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if the configuration is invalid. Also fails if it cannot be replicated.
    pub async fn set_config(&self, config: ScheduleConfig) -> Result<()> {
        config.validate().map_err(Error::Invalid)?;
        let zone = &config.preferred_zone;
        if !zone.is_empty()
            && *zone != self.scheduling.config().preferred_zone
            && !self.cluster.view().stores.iter().any(|store| config.is_in_preferred_zone(&store.labels()))
        {
            return Err(Error::Invalid(format!("no store is in zone \"{zone}\"; see `rutile ctl stores`")));
        }
        let json = serde_json::to_vec(&config).map_err(|e| Error::Invalid(e.to_string()))?;
        self.store.write_system(SystemBatch::default().put(CONFIG_KEY, json)).await?;
        *self.scheduling.config.write() = Arc::new(config);
        self.scheduling.wake();
        Ok(())
    }

    /// Calls `f` with the schedulers' view of the cluster.
    pub fn with_view<T>(&self, now_ms: u64, f: impl FnOnce(&mut ClusterView<'_>, &ClusterState) -> T) -> T {
        let view = self.cluster.view();
        let influence = self.scheduling.controller.lock().influence(&view.regions);
        let config = self.scheduling.config();
        let mut cluster = ClusterView::new(&view.regions, &view.stores, &config, &influence, now_ms);
        f(&mut cluster, &view)
    }

    /// Runs the schedulers and returns their proposals.
    fn propose(&self, roster: &Roster, now_ms: u64) -> Vec<Proposal> {
        let seed = self.scheduling.seed.fetch_add(REGIONS_PER_ROUND as u64, Ordering::Relaxed);
        let preferences = preference::leader_preferences(roster, self, now_ms);
        let nodes = preference::availability(roster, self, now_ms);
        let mut locality = self.scheduling.locality.lock();
        for (store, (databases, at_ms)) in self.scheduling.usage_reports.lock().drain() {
            locality.record(store, databases, at_ms);
        }
        self.with_view(now_ms, |cluster, _| {
            locality.update(cluster, &nodes, preferences);
            patrol::propose(cluster, &mut locality, &self.scheduling.controller.lock(), &KEYSPACE_IDS, seed)
        })
    }

    /// Creates the operators for a proposal.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if the region is unknown, the goal is unreachable or already met, or a
    /// conflicting operator is running. Also fails if ids cannot be allocated.
    pub async fn start_proposal(&self, proposal: &Proposal, reason: &str, now_ms: u64) -> Result<()> {
        let region = self.cluster.view().regions.by_id(proposal.region_id).cloned();
        let region =
            region.ok_or_else(|| Error::Invalid(format!("there is no region {}", proposal.region_id)))?;
        if let Goal::MergeInto { target } = proposal.goal {
            return self.start_merge(&region, target, proposal.kind, reason, now_ms);
        }
        let ids = new_ids(&self.ids, builder::new_peer_count(&region, &proposal.goal)).await?;
        let steps = self.with_view(now_ms, |cluster, _| {
            builder::build(cluster, &region, &proposal.goal, ids.map(PeerId))
        });
        let steps = steps.map_err(Error::Invalid)?;
        if let Goal::Split { keys } = &proposal.goal {
            self.cluster.add_load_bounds(keys);
        }
        let operator = Operator::new(&region, reason, proposal.kind, steps, now_ms);
        self.add_operator(operator)
    }

    /// Adds an operator to the controller.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if it has no steps or a conflicting operator is running.
    pub fn add_operator(&self, operator: Operator) -> Result<()> {
        self.scheduling.controller.lock().add(operator).map_err(Error::Invalid)
    }

    fn start_merge(
        &self,
        source: &RegionInfo,
        target: RegionId,
        kind: OperatorKind,
        reason: &str,
        now_ms: u64,
    ) -> Result<()> {
        let view = self.cluster.view();
        let target = view.regions.by_id(target).cloned();
        drop(view);
        let target = target.ok_or_else(|| Error::Invalid("the target region does not exist".into()))?;
        let are_adjacent = source.meta.end_key == target.meta.start_key && !source.meta.end_key.is_empty()
            || target.meta.end_key == source.meta.start_key && !target.meta.end_key.is_empty();
        let stores = |region: &RegionInfo| -> BTreeSet<StoreId> {
            region.meta.peers.iter().map(|p| p.store_id()).collect()
        };
        if !are_adjacent || stores(source) != stores(&target) {
            let text = "only neighbours whose peers are on the same stores can be merged";
            return Err(Error::Invalid(text.into()));
        }
        let mut controller = self.scheduling.controller.lock();
        let wait = OperatorStep::AwaitMerge { source: source.meta.id() };
        controller.add(Operator::new(&target, reason, kind, vec![wait], now_ms)).map_err(Error::Invalid)?;
        let merge = OperatorStep::Merge(target.meta.clone());
        let added = controller.add(Operator::new(source, reason, kind, vec![merge], now_ms));
        if added.is_err() {
            controller.cancel(target.meta.id());
        }
        added.map_err(Error::Invalid)
    }

    /// Scatters a region within its group.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if the region is unknown or cannot be moved now. Also fails if ids cannot be
    /// allocated.
    pub async fn scatter(&self, region_id: RegionId, group: &str, now_ms: u64) -> Result<()> {
        let region = self.cluster.view().regions.by_id(region_id).cloned();
        let region = region.ok_or_else(|| Error::Invalid(format!("there is no region {region_id}")))?;
        let proposal = self.with_view(now_ms, |cluster, _| {
            let mut groups = self.scheduling.groups.lock();
            if groups.len() >= GROUPS_MAX && !groups.contains_key(group) {
                groups.clear();
            }
            scatter::scatter(cluster, &region, groups.entry(group.to_owned()).or_default())
        });
        let busy = || Error::Invalid(format!("region {region_id} cannot be moved now"));
        let proposal = proposal.ok_or_else(busy)?;
        match self.start_proposal(&proposal, proposal.reason, now_ms).await {
            Err(Error::Invalid(text)) if text.contains("already in the requested state") => Ok(()),
            result => {
                self.scheduling.wake();
                result
            }
        }
    }

    /// Marks offline stores that no longer hold any peer as tombstones.
    async fn bury_empty_stores(&self, now_ms: u64) -> Result<()> {
        let empty: Vec<StoreId> = self.with_view(now_ms, |cluster, view| {
            let leaving = cluster.stores.values().filter(|store| store.health == StoreHealth::Offline);
            leaving.filter(|store| view.regions.totals(store.id).peers == 0).map(|store| store.id).collect()
        });
        for id in empty {
            if let Err(text) = self.cluster.set_store_state(id, StoreState::Tombstone, now_ms).await? {
                tracing::warn!(store = %id, "{text}");
            } else {
                tracing::info!(store = %id, "the store is empty and is now a tombstone");
            }
        }
        Ok(())
    }
}

async fn new_ids(ids: &IdAllocator, count: u64) -> Result<std::ops::RangeInclusive<u64>> {
    if count == 0 {
        #[allow(clippy::reversed_empty_ranges)]
        return Ok(1..=0);
    }
    let last = ids.allocate(count).await?;
    Ok(last + 1 - count..=last)
}

/// Returns the scheduling configuration to use if none is stored.
pub(super) fn initial_config(config: &Config) -> ScheduleConfig {
    ScheduleConfig {
        max_replicas: config.replicas_max,
        store_disconnected: config.store_disconnected.max(ReadableDuration::ms(1000)),
        ..ScheduleConfig::default()
    }
}

/// Runs scheduling rounds while this member is the leader. Runs until dropped.
pub(super) async fn run_schedulers(
    roster: Arc<Roster>,
    metrics: Arc<Metrics>,
    leader_state: Arc<LeaderState>,
) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(SCHEDULE_INTERVAL) => {}
            () = leader_state.scheduling.wake.notified() => {}
        }
        // The next leader would have the same input, so a panic must not end the process.
        if leader_state.is_valid()
            && AssertUnwindSafe(schedule_once(&roster, &metrics, &leader_state)).catch_unwind().await.is_err()
        {
            tracing::error!("a scheduling round panicked");
            tokio::time::sleep(PANIC_BACKOFF).await;
        }
    }
}

async fn schedule_once(roster: &Roster, metrics: &Metrics, leader_state: &LeaderState) {
    let now_ms = leader_state.clock.now_ms();
    let unavailable: Vec<StoreId> = leader_state.with_view(now_ms, |cluster, _| {
        let stores = cluster.stores.values().filter(|store| store.health != StoreHealth::Up);
        stores.map(|store| store.id).collect()
    });
    leader_state.scheduling.controller.lock().cancel_for_stores(&unavailable);
    let begin = std::time::Instant::now();
    let has_one_store =
        leader_state.cluster.view().stores.iter().filter(|store| !store.is_tombstone()).count() < 2;
    let mut proposals = leader_state.propose(roster, now_ms);
    proposals.retain(|proposal| !has_one_store || proposal.kind == OperatorKind::Merge);
    for proposal in proposals {
        if let Err(error) = leader_state.start_proposal(&proposal, proposal.reason, now_ms).await {
            tracing::debug!(%proposal, %error, "proposal rejected");
        }
    }
    metrics.schedule_seconds.observe(begin.elapsed().as_secs_f64());
    if let Err(error) = homes::save(roster, leader_state).await {
        tracing::warn!(%error, "failed to store the homes of the databases");
    }
    if let Err(error) = leader_state.bury_empty_stores(now_ms).await {
        tracing::warn!(%error, "failed to mark an empty store as a tombstone");
    }
    let responses = {
        // Lock order: cluster metadata first, then the controller.
        let view = leader_state.cluster.view();
        leader_state.scheduling.controller.lock().tick(&view.regions, now_ms)
    };
    leader_state.scheduling.dispatch(responses, roster.cluster_id());
}

impl PdService {
    /// Serves one store's region heartbeat stream, including commands pushed without a preceding heartbeat.
    /// Ends when this member loses leadership, or loses its lease in a stall, in which it cannot learn of its
    /// successor.
    pub fn region_heartbeats(
        self: Arc<Self>,
        requests: impl Stream<Item = std::result::Result<RegionHeartbeatRequest, Status>> + Send + 'static,
    ) -> impl Stream<Item = std::result::Result<RegionHeartbeatResponse, Status>> + Send + 'static {
        async_stream::stream! {
            let (sender, mut pushed) = mpsc::channel(RESPONSES_MAX);
            let mut requests = Box::pin(requests);
            let mut roles = self.store.watch_leadership();
            let leader_state = match self.leader_state() {
                Ok(leadership) => leadership,
                Err(status) => {
                    yield Err(status);
                    return;
                }
            };
            let term = leader_state.store.bound_term();
            let mut store = StoreId::UNSET;
            let mut stall_checks = tokio::time::interval(STALL_POLL_INTERVAL);
            stall_checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                let response = tokio::select! {
                    request = requests.next() => match request {
                        None => return,
                        Some(Err(status)) => Err(status),
                        Some(Ok(request)) => {
                            let from = request.leader.map_or(StoreId::UNSET, |leader| leader.store_id());
                            if from != store {
                                store = from;
                                leader_state.scheduling.streams.lock().insert(store, sender.clone());
                            }
                            self.region_heartbeat(&request)
                        }
                    },
                    Some(reply) = pushed.recv() => Ok(Some(reply)),
                    () = super::watch::wait_for_term_end(&mut roles, term) => Err(Error::NotLeader.into()),
                    _ = stall_checks.tick() => {
                        let is_replaced = self.stalled_for() >= STALL_SUSPECTED && !leader_state.is_valid();
                        if is_replaced { Err(Error::NotLeader.into()) } else { Ok(None) }
                    }
                };
                match response {
                    Ok(Some(response)) => yield Ok(response),
                    Ok(None) => {}
                    Err(status) => {
                        yield Err(status);
                        return;
                    }
                }
            }
        }
    }
}
