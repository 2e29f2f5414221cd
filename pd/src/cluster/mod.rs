//! Cluster metadata: stores and regions, cached in memory and persisted in the replicated store so that PD
//! can serve immediately after a restart.
//!
//! Store changes are persisted before they are acknowledged. Regions are reported again by every heartbeat,
//! so a background task persists their changes lazily, in batches.

pub mod heat;
pub mod region_tree;
pub mod stores;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use prost::Message as _;
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::metapb::{self, NodeState, Peer, Region, Store, StoreState};
use rutile_proto::pdpb::{self, RegionHeartbeatRequest, RegionLoad, StoreStats};
use tokio::sync::Notify;

use self::heat::RegionHeat;
use self::region_tree::{RegionInfo, RegionTree, RegionUpdate};
use self::stores::{PutStoreError, Stores};
use crate::error::{Error, Result};
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;
use crate::replicated::state::StateMachine;

/// Key of the replicated record that holds the big-endian cluster id.
pub const CLUSTER_ID_KEY: &[u8] = b"cluster/id";
/// Key of the ids that the cluster had before its recoveries: big-endian, oldest first.
pub(crate) const FORMER_IDS_KEY: &[u8] = b"cluster/former_ids";
const BOOTSTRAPPED_KEY: &[u8] = b"cluster/bootstrapped";
pub(crate) const STORE_PREFIX: &[u8] = b"cluster/store/";
const REGION_PREFIX: &[u8] = b"cluster/region/";

/// Time for which region changes are batched before they are persisted.
const FLUSH_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of regions per flush batch.
const FLUSH_REGIONS_MAX: usize = 4096;

/// The in-memory cluster metadata, guarded by one lock.
#[derive(Debug, Default)]
pub struct ClusterState {
    /// Whether the cluster has been bootstrapped with its first store and region.
    pub bootstrapped: bool,
    /// All regions.
    pub regions: RegionTree,
    /// All stores.
    pub stores: Stores,
}

/// Ids of regions whose changes have not been persisted.
#[derive(Debug, Default)]
struct DirtyRegions {
    changed: BTreeSet<RegionId>,
    removed: BTreeSet<RegionId>,
}

/// Reason for rejecting a bootstrap or store registration.
#[derive(Debug)]
pub enum RegisterError {
    /// Another store has already bootstrapped the cluster.
    AlreadyBootstrapped,
    /// The cluster has not been bootstrapped.
    NotBootstrapped,
    /// The store cannot join.
    Store(PutStoreError),
    /// The request is malformed.
    Invalid(String),
}

/// Owns the store and region metadata, like `RaftCluster` in TiKV's PD.
pub struct RaftCluster {
    id: u64,
    store: Arc<ReplicatedStore>,
    view: RwLock<ClusterState>,
    dirty: Mutex<DirtyRegions>,
    dirty_notify: Notify,
    write_lock: tokio::sync::Mutex<()>,
}

impl RaftCluster {
    /// Loads the cluster metadata, generating the cluster id on first start.
    ///
    /// # Errors
    ///
    /// Fails if the cluster id cannot be persisted or a stored record cannot be decoded.
    pub async fn open(store: Arc<ReplicatedStore>, now_ms: u64) -> Result<Arc<Self>> {
        if store.system_get(CLUSTER_ID_KEY).is_none() {
            let id = new_cluster_id();
            let batch = SystemBatch::default().when(CLUSTER_ID_KEY, None);
            store.write_system(batch.put(CLUSTER_ID_KEY, id.to_be_bytes().to_vec())).await?;
        }
        let id = store.system_get_u64(CLUSTER_ID_KEY);
        assert!(id != 0, "the cluster id is never 0");
        let stored = Arc::clone(&store);
        let view = tokio::task::spawn_blocking(move || load(&stored, now_ms)).await;
        let view = view.map_err(|error| Error::Undetermined(format!("loading the regions: {error}")))??;
        Ok(Arc::new(RaftCluster {
            id,
            store,
            view: RwLock::new(view),
            dirty: Mutex::default(),
            dirty_notify: Notify::new(),
            write_lock: tokio::sync::Mutex::new(()),
        }))
    }

    /// Returns the cluster id, which is nonzero and changes only in an offline recovery.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Locks the metadata for reading. The guard must not be held across an await.
    pub fn view(&self) -> RwLockReadGuard<'_, ClusterState> {
        self.view.read()
    }

    /// Bootstraps the cluster with its first store and a region that covers all keys.
    ///
    /// # Errors
    ///
    /// The outer error is a replication failure. The inner error reports an invalid request or an already
    /// bootstrapped cluster.
    pub async fn bootstrap(
        &self,
        store: Store,
        region: Region,
        now_ms: u64,
    ) -> Result<std::result::Result<(), RegisterError>> {
        let _guard = self.write_lock.lock().await;
        if self.view().bootstrapped {
            return Ok(Err(RegisterError::AlreadyBootstrapped));
        }
        if let Err(text) = check_first_region(&store, &region) {
            return Ok(Err(RegisterError::Invalid(text)));
        }
        let store = match self.view().stores.check(store) {
            Ok(store) => store,
            Err(error) => return Ok(Err(RegisterError::Store(error))),
        };
        let info = RegionInfo { leader: region.peers.first().copied(), meta: region, ..Default::default() };
        let batch = SystemBatch::default()
            .when(BOOTSTRAPPED_KEY, None)
            .put(BOOTSTRAPPED_KEY, &b"1"[..])
            .put(id_key(STORE_PREFIX, store.id), store.encode_to_vec())
            .put(id_key(REGION_PREFIX, info.meta.id), encode_region(&info));
        if !self.store.write_system(batch).await? {
            return Ok(Err(RegisterError::AlreadyBootstrapped));
        }
        let mut view = self.view.write();
        view.bootstrapped = true;
        view.stores.put(store, now_ms);
        view.regions.update(info);
        Ok(Ok(()))
    }

    /// Registers or updates a store.
    ///
    /// # Errors
    ///
    /// The outer error is a replication failure. The inner error reports a rejected store or a cluster that
    /// is not bootstrapped.
    pub async fn put_store(
        &self,
        store: Store,
        now_ms: u64,
    ) -> Result<std::result::Result<(), RegisterError>> {
        let _guard = self.write_lock.lock().await;
        if !self.view().bootstrapped {
            return Ok(Err(RegisterError::NotBootstrapped));
        }
        let checked = self.view().stores.check(store);
        let store = match checked {
            Ok(store) => store,
            Err(error) => return Ok(Err(RegisterError::Store(error))),
        };
        let unchanged = self.view().stores.get(store.id()).is_some_and(|existing| existing.meta == store);
        if !unchanged {
            let batch = SystemBatch::default().put(id_key(STORE_PREFIX, store.id), store.encode_to_vec());
            self.store.write_system(batch).await?;
            self.view.write().stores.put(store, now_ms);
        }
        Ok(Ok(()))
    }

    /// Sets a store's state to up, offline or tombstone.
    ///
    /// # Errors
    ///
    /// The outer error is a replication failure. The inner error is a message for the user if the store is
    /// unknown or already a tombstone.
    pub async fn set_store_state(
        &self,
        id: StoreId,
        state: StoreState,
        now_ms: u64,
    ) -> Result<std::result::Result<(), String>> {
        let _guard = self.write_lock.lock().await;
        let Some(info) = self.view().stores.get(id).cloned() else {
            return Ok(Err(format!("invalid store ID {id}, not found")));
        };
        if info.is_tombstone() && state != StoreState::Tombstone {
            return Ok(Err(format!("store {id} is a tombstone and cannot come back")));
        }
        let mut meta = info.meta.clone();
        meta.state = state as i32;
        meta.node_state = match state {
            StoreState::Up => NodeState::Serving,
            StoreState::Offline => NodeState::Removing,
            StoreState::Tombstone => NodeState::Removed,
        } as i32;
        if meta != info.meta {
            let batch = SystemBatch::default().put(id_key(STORE_PREFIX, id.get()), meta.encode_to_vec());
            self.store.write_system(batch).await?;
            self.view.write().stores.put(meta, now_ms);
        }
        Ok(Ok(()))
    }

    /// Records a store heartbeat. Returns `false` if the store is unknown.
    pub fn store_heartbeat(&self, stats: StoreStats, now_ms: u64) -> bool {
        self.view.write().stores.heartbeat(stats, now_ms)
    }

    /// Applies a region heartbeat.
    ///
    /// # Errors
    ///
    /// Fails if the region is missing, lacks an id, epoch or peers, or has an empty range.
    pub fn region_heartbeat(
        &self,
        heartbeat: &RegionHeartbeatRequest,
        now_ms: u64,
    ) -> std::result::Result<RegionUpdate, String> {
        let Some(meta) = heartbeat.region.clone() else { return Err("invalid request, no region".into()) };
        if meta.id() == RegionId::UNSET || meta.region_epoch.is_none() || meta.peers.is_empty() {
            return Err(format!("invalid region {}: id, epoch and peers must be set", meta.id()));
        }
        if !meta.end_key.is_empty() && meta.start_key >= meta.end_key {
            return Err(format!("invalid region {}: its range is empty", meta.id()));
        }
        let (flow, last_heartbeat_ms) = {
            let view = self.view();
            view.regions
                .by_id(meta.id())
                .map_or_else(Default::default, |existing| (existing.flow, existing.last_heartbeat_ms))
        };
        let flow = match last_heartbeat_ms {
            0 => flow,
            _ => flow.updated(
                heartbeat.bytes_written,
                heartbeat.bytes_read,
                now_ms.saturating_sub(last_heartbeat_ms),
            ),
        };
        let info = RegionInfo {
            flow,
            heat: self.updated_heat(&meta, heartbeat.load.as_ref(), now_ms),
            last_heartbeat_ms: now_ms,
            split_ms: now_ms,
            meta,
            leader: heartbeat.leader,
            term: heartbeat.term,
            meta_changed_ms: now_ms,
            down_peers: heartbeat.down_peers.clone(),
            pending_peers: heartbeat.pending_peers.clone(),
            approximate_size_bytes: heartbeat.approximate_size,
            approximate_keys: heartbeat.approximate_keys,
            written_bytes: heartbeat.bytes_written,
            read_bytes: heartbeat.bytes_read,
        };
        Ok(self.update_region(info))
    }

    /// Records the regions produced by a split. Until its first heartbeat, each is assumed to have its leader
    /// on the same store as the parent.
    pub fn report_split(&self, regions: Vec<Region>, now_ms: u64) {
        let leader_store = {
            let view = self.view();
            regions.iter().find_map(|r| view.regions.by_id(r.id())?.leader.map(|leader| leader.store_id()))
        };
        // Adding another piece may remove the parent, and its load with it.
        let heats: Vec<RegionHeat> =
            regions.iter().map(|meta| self.updated_heat(meta, None, now_ms)).collect();
        for (meta, heat) in regions.into_iter().zip(heats) {
            if meta.id() == RegionId::UNSET || meta.region_epoch.is_none() {
                continue;
            }
            let on_store = |peer: &&Peer| Some(peer.store_id()) == leader_store;
            let leader = meta.peers.iter().find(on_store).copied();
            self.update_region(RegionInfo { meta, leader, heat, split_ms: now_ms, ..Default::default() });
        }
    }

    /// Records that a region is being split at `keys` because of its load. The record is not replicated, so
    /// the next PD leader does not have it.
    pub fn add_load_bounds(&self, keys: &[Bytes]) {
        self.view.write().regions.add_load_bounds(keys);
    }

    fn updated_heat(&self, meta: &Region, report: Option<&RegionLoad>, now_ms: u64) -> RegionHeat {
        let view = self.view();
        let Some(known) = view.regions.by_id(meta.id()) else {
            return RegionHeat::default().updated(report, false, now_ms);
        };
        let is_same_range = known.meta.start_key == meta.start_key && known.meta.end_key == meta.end_key;
        known.heat.updated(report, is_same_range, now_ms)
    }

    fn update_region(&self, info: RegionInfo) -> RegionUpdate {
        let id = info.meta.id();
        let mut view = self.view.write();
        let update = view.regions.update(info);
        if let RegionUpdate::Changed { removed } = &update {
            // Update the dirty set under the metadata lock, so that it never misses a later change.
            let mut dirty = self.dirty.lock();
            dirty.changed.insert(id);
            dirty.removed.remove(&id);
            for removed_id in removed {
                dirty.changed.remove(removed_id);
                dirty.removed.insert(*removed_id);
            }
            self.dirty_notify.notify_one();
        }
        update
    }

    /// Persists changed regions in the background, sleeping while there are none. Runs until dropped.
    pub async fn run_flush(self: Arc<Self>) {
        loop {
            self.dirty_notify.notified().await;
            tokio::time::sleep(FLUSH_DELAY).await;
            if let Err(error) = self.flush().await {
                tracing::warn!(%error, "failed to persist regions, retrying");
                self.dirty_notify.notify_one();
            }
        }
    }

    /// Persists all changed regions immediately.
    ///
    /// # Errors
    ///
    /// Fails if a batch cannot be replicated; its regions stay dirty.
    pub async fn flush(&self) -> Result<()> {
        loop {
            let mut batch = SystemBatch::default();
            let flushing = {
                let view = self.view();
                let mut dirty = self.dirty.lock();
                let rest = dirty.changed.iter().nth(FLUSH_REGIONS_MAX).copied();
                let rest = rest.map(|id| dirty.changed.split_off(&id)).unwrap_or_default();
                let taken = DirtyRegions {
                    changed: std::mem::replace(&mut dirty.changed, rest),
                    removed: std::mem::take(&mut dirty.removed),
                };
                for id in &taken.changed {
                    if let Some(info) = view.regions.by_id(*id) {
                        batch = batch.put(id_key(REGION_PREFIX, id.get()), encode_region(info));
                    }
                }
                taken
            };
            for id in &flushing.removed {
                batch = batch.delete(id_key(REGION_PREFIX, id.get()));
            }
            if batch.puts.is_empty() && batch.deletes.is_empty() {
                return Ok(());
            }
            if let Err(error) = self.store.write_system(batch).await {
                let view = self.view();
                let mut dirty = self.dirty.lock();
                for id in flushing.changed.into_iter().chain(flushing.removed) {
                    if view.regions.by_id(id).is_some() {
                        dirty.changed.insert(id);
                    } else {
                        dirty.removed.insert(id);
                    }
                }
                return Err(error);
            }
        }
    }
}

/// Generates a cluster id.
#[must_use]
pub fn new_cluster_id() -> u64 {
    (rand::random::<u64>() >> 1).max(1)
}

/// Returns the ids that the cluster had before its recoveries, oldest first.
pub(crate) fn former_cluster_ids(state: &StateMachine) -> Vec<u64> {
    let stored = state.system_get(FORMER_IDS_KEY).unwrap_or_default();
    stored.as_chunks::<8>().0.iter().map(|id| u64::from_be_bytes(*id)).collect()
}

/// Adds to `batch` the changes that replace all region records. The first peer of each region is taken to be
/// its leader until a heartbeat arrives.
pub(crate) fn replace_regions(
    state: &StateMachine,
    mut batch: SystemBatch,
    regions: &[Region],
) -> SystemBatch {
    for (key, _) in state.system_scan(REGION_PREFIX) {
        batch = batch.delete(key);
    }
    for region in regions {
        let info =
            RegionInfo { leader: region.peers.first().copied(), meta: region.clone(), ..Default::default() };
        batch = batch.put(id_key(REGION_PREFIX, region.id), encode_region(&info));
    }
    batch
}

fn id_key(prefix: &[u8], id: u64) -> Vec<u8> {
    [prefix, &id.to_be_bytes()].concat()
}

fn encode_region(info: &RegionInfo) -> Vec<u8> {
    pdpb::Region { region: Some(info.meta.clone()), leader: info.leader, ..Default::default() }
        .encode_to_vec()
}

fn load(store: &ReplicatedStore, now_ms: u64) -> Result<ClusterState> {
    // Decoding many regions takes seconds, and the Raft thread must not wait for that.
    let scan = |prefix| store.read().system_scan(prefix);
    let corrupt = |kind: &str, e: prost::DecodeError| {
        Error::Undetermined(format!("failed to decode a stored {kind}: {e}"))
    };
    let mut view = ClusterState {
        bootstrapped: store.system_get(BOOTSTRAPPED_KEY).is_some(),
        ..ClusterState::default()
    };
    for (_, value) in scan(STORE_PREFIX) {
        view.stores.put(metapb::Store::decode(value).map_err(|e| corrupt("store", e))?, now_ms);
    }
    for (_, value) in scan(REGION_PREFIX) {
        let region = pdpb::Region::decode(value).map_err(|e| corrupt("region", e))?;
        let info = RegionInfo {
            meta: region.region.unwrap_or_default(),
            leader: region.leader,
            split_ms: now_ms,
            ..Default::default()
        };
        view.regions.update(info);
    }
    Ok(view)
}

fn check_first_region(store: &Store, region: &Region) -> std::result::Result<(), String> {
    let fail = |reason: &str| Err(format!("invalid bootstrap request: {reason}"));
    if region.id() == RegionId::UNSET || region.region_epoch.is_none() {
        return fail("the region needs an id and an epoch");
    }
    if !region.start_key.is_empty() || !region.end_key.is_empty() {
        return fail("the first region must cover all keys");
    }
    match region.peers.as_slice() {
        [peer] if peer.id() != PeerId::UNSET && peer.store_id() == store.id() => Ok(()),
        _ => fail("the first region must have one peer, on the first store"),
    }
}
