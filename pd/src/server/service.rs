//! The PD service: one method per RPC, shared by gRPC and in-process callers.
//!
//! Region RPCs are in `regions`, and the etcd service is in `etcd_api`.
//!
//! Unless it says otherwise, an RPC fails if this member is not the leader or the cluster id does not match.
#![allow(clippy::missing_errors_doc)]

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use rutile_base::clock::{Reading, SteadyClock};
use rutile_proto::ids::Timestamp;
use rutile_proto::keyspacepb::{KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest, LoadKeyspaceResponse};
use rutile_proto::liveness::STALL_SUSPECTED;
use rutile_proto::pdpb::{
    self, AdvanceTxnSafePointRequest, AdvanceTxnSafePointResponse, AllocIdRequest, AllocIdResponse,
    BootstrapRequest, BootstrapResponse, ErrorType, GcState, GetAllStoresRequest, GetAllStoresResponse,
    GetClusterInfoRequest, GetClusterInfoResponse, GetGcSafePointRequest, GetGcSafePointResponse,
    GetGcStateRequest, GetGcStateResponse, GetMembersRequest, GetMembersResponse, GetStoreRequest,
    GetStoreResponse, IsBootstrappedRequest, IsBootstrappedResponse, KeyspaceScope, Member, PutStoreRequest,
    PutStoreResponse, ServiceMode, StoreHeartbeatRequest, StoreHeartbeatResponse, TsoRequest, TsoResponse,
    UpdateGcSafePointRequest, UpdateGcSafePointResponse, UpdateServiceGcSafePointRequest,
    UpdateServiceGcSafePointResponse, keyspace_scope,
};
use rutile_proto::pdpeerpb::Introduction;
use rutile_proto::release::Release;
use tokio::sync::Notify;
use tonic::Status;

use super::leader::LeaderState;
use super::preference::PreferenceLease;
use crate::cluster::stores::PutStoreError;
use crate::cluster::{RaftCluster, RegisterError};
use crate::config::Config;
use crate::error::Result as PdResult;
use crate::members::{MemberRecord, Members, RECORD_PREFIX};
use crate::metrics::Metrics;
use crate::replicated::ReplicatedStore;
use crate::schedule::view::StoreHealth;
use crate::tso::Tso;

/// The keyspace that always exists.
const DEFAULT_KEYSPACE: &str = "DEFAULT";
/// Keyspace id that means "no keyspace" in a scope.
const NULL_KEYSPACE_ID: u32 = 0xFFFF_FFFF;

/// Implements all of PD's RPCs.
pub struct PdService {
    pub(super) config: Config,
    pub(super) members: Members,
    /// The path and the text of each small file, which changes only before the member starts.
    pub(super) state_files: Vec<(PathBuf, String)>,
    /// The store handle without a term binding, for reads and for starting a term.
    pub(super) store: Arc<ReplicatedStore>,
    pub(super) tso: Arc<Tso>,
    /// Set while this member is the leader.
    pub(super) leader_state: RwLock<Option<Arc<LeaderState>>>,
    /// Latest introductions of the other members, by name.
    pub(super) introductions: Mutex<HashMap<String, Introduction>>,
    /// Notified when an introduction is added or changed.
    pub(super) introduced: Notify,
    /// Cached cluster id, or 0 until it is known.
    pub(super) cluster_id: AtomicU64,
    /// Connections to the other members' client ports.
    pub(super) channels: super::forward::Channels,
    pub(super) metrics: Metrics,
    /// The clock of heartbeats and operators. It starts each term at the cluster time, and makes no step that
    /// could mark the stores as down.
    pub(super) clock: SteadyClock,
    /// The cluster time that was last replicated, as of when this member first saw it.
    pub(super) clock_floor: Mutex<Reading>,
    /// The other nodes of the `--join` list if this process created the cluster. Their clocks vote until the group
    /// has several voters or a store is removed.
    pub(super) founding_peers: Mutex<Vec<String>>,
    /// Set by each successful heartbeat of this node.
    pub(super) preference_lease: Mutex<Option<PreferenceLease>>,
}

impl PdService {
    /// Allocates `count` timestamps and returns the largest. This rarely needs I/O.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, `count` is out of range or the timestamp window cannot be
    /// extended.
    pub async fn timestamps(&self, count: u32) -> PdResult<Timestamp> {
        let start = std::time::Instant::now();
        let result = match self.try_timestamps(count) {
            Some(ts) => Ok(ts),
            None => {
                let result = self.tso.allocate(count).await;
                if result.is_ok() {
                    self.metrics.tso_requests.inc();
                    self.metrics.timestamps.inc_by(u64::from(count));
                }
                result
            }
        };
        self.metrics.tso_seconds.observe(start.elapsed().as_secs_f64());
        result
    }

    /// Allocates timestamps without waiting. Returns `None` in the rare cases that need the slow path or
    /// fail.
    #[must_use]
    pub fn try_timestamps(&self, count: u32) -> Option<Timestamp> {
        let ts = self.tso.try_allocate(count).ok()?.ok()?;
        self.metrics.tso_requests.inc();
        self.metrics.timestamps.inc_by(u64::from(count));
        Some(ts)
    }

    /// Returns the server configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the leader state, or the "not leader" status that clients recognize.
    pub(super) fn leader_state(&self) -> Result<Arc<LeaderState>, Status> {
        let state = self.leader_state.read().clone().filter(|leading| leading.is_valid());
        state.ok_or_else(|| crate::error::Error::NotLeader.into())
    }

    /// Returns whether this member is the serving leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader_state.read().as_ref().is_some_and(|state| state.is_valid())
    }

    /// Returns for how long this member has been waiting for its disk.
    #[must_use]
    pub fn stalled_for(&self) -> std::time::Duration {
        self.store.stalled_for()
    }

    pub(super) fn progress_interval(&self) -> std::time::Duration {
        self.config.watch_progress_interval.0
    }

    /// Returns the cluster metadata.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub fn cluster(&self) -> Result<Arc<RaftCluster>, Status> {
        Ok(self.leader_state()?.cluster.clone())
    }

    /// Returns the replicated record of a member.
    pub(super) fn member_record(&self, name: &str) -> Option<MemberRecord> {
        let record = self.store.system_get(&[RECORD_PREFIX, name.as_bytes()].concat())?;
        MemberRecord::decode(record).ok()
    }

    /// Returns all voting members, sorted by name or, for nodes, by id.
    #[must_use]
    pub fn all_members(&self) -> Vec<Member> {
        if self.members.is_node {
            return self.store.membership().voters.iter().filter_map(|id| self.describe_node(*id)).collect();
        }
        let members = self.members.all().iter().map(|member| self.describe(member));
        members.collect()
    }

    /// Returns the leader, if it is known.
    #[must_use]
    pub fn leader_member(&self) -> Option<Member> {
        let leader = self.store.leadership().leader;
        // A stalled leader cannot learn that it has been replaced, but it does lose its lease.
        if leader == self.members.raft_id() && self.stalled_for() >= STALL_SUSPECTED && !self.is_leader() {
            return None;
        }
        if self.members.is_node {
            return self.describe_node(leader);
        }
        Some(self.describe(self.members.by_raft_id(leader)?))
    }

    fn describe(&self, member: &crate::config::Member) -> Member {
        if *member == *self.members.local() {
            return self.member();
        }
        let record = self.member_record(&member.name).unwrap_or_default();
        Member {
            name: member.name.clone(),
            member_id: self.member_id_of(&member.name),
            peer_urls: vec![rutile_net::url(&self.peer_url(member))],
            client_urls: Some(record.client_url).into_iter().filter(|url| !url.is_empty()).collect(),
            binary_version: record.version,
            ..Default::default()
        }
    }

    /// Returns this member.
    #[must_use]
    pub fn member(&self) -> Member {
        Member {
            name: self.config.name.clone(),
            member_id: self.member_id(),
            peer_urls: vec![rutile_net::url(&self.members.local().peer_url)],
            client_urls: vec![self.config.client_url()],
            binary_version: format!("v{}", Release::current()),
            deploy_path: self.config.data_dir.display().to_string(),
            ..Default::default()
        }
    }

    /// Returns this member's id, derived from the cluster id and its name so that it is stable across
    /// restarts.
    pub(super) fn member_id(&self) -> u64 {
        self.member_id_of(&self.config.name)
    }

    /// Returns the Raft id of the voter with this member id.
    pub(super) fn raft_id_of(&self, member_id: u64) -> Option<u64> {
        let has_id = |member: Member| member.member_id == member_id;
        let describe = |id: u64| {
            if self.members.is_node {
                self.describe_node(id)
            } else {
                self.members.by_raft_id(id).map(|member| self.describe(member))
            }
        };
        self.store.membership().voters.into_iter().find(|id| describe(*id).is_some_and(has_id))
    }

    pub(super) fn member_id_of(&self, name: &str) -> u64 {
        let hash = crc32fast::hash(name.as_bytes());
        ((self.cluster_id() << 32) ^ u64::from(hash)).max(1) & (u64::MAX >> 1)
    }

    /// Handles one request of the TSO stream.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, or the cluster id, count or `dc_location` is invalid.
    pub async fn tso(&self, request: TsoRequest) -> Result<TsoResponse, Status> {
        self.check_cluster(request.header.as_ref())?;
        if !matches!(request.dc_location.as_str(), "" | "global") {
            return Err(Status::invalid_argument(format!("unknown dc-location {}", request.dc_location)));
        }
        let ts = self.timestamps(request.count).await?;
        let timestamp = pdpb::Timestamp {
            physical: ts.physical_ms() as i64,
            logical: ts.logical() as i64,
            suffix_bits: 0,
        };
        Ok(TsoResponse { header: self.ok_header(), count: request.count, timestamp: Some(timestamp) })
    }

    /// Returns the members. Clients call this first, so the request's cluster id is not checked.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn get_members(&self, _request: GetMembersRequest) -> Result<GetMembersResponse, Status> {
        let leader = self.leader_member();
        Ok(GetMembersResponse {
            header: self.ok_header(),
            members: self.all_members(),
            leader: leader.clone(),
            etcd_leader: leader,
            tso_allocator_leaders: Default::default(),
            cluster_release: self.release().map(|release| release.to_string()).unwrap_or_default(),
            keeps_leases: true,
            is_stalled: self.stalled_for() >= STALL_SUSPECTED,
        })
    }

    /// Starts or renews the liveness lease of a SQL server, and reports which leases have ended.
    pub async fn renew_lease(
        &self,
        request: pdpb::RenewLeaseRequest,
    ) -> Result<pdpb::RenewLeaseResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let now = self.tso.allocate(1).await?;
        let response = leader_state.liveness.lock().renew(&request, leader_state.since.elapsed(), now);
        Ok(pdpb::RenewLeaseResponse { header: self.ok_header(), ..response })
    }

    /// Reports the service mode: PD itself serves timestamps.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn get_cluster_info(
        &self,
        _request: GetClusterInfoRequest,
    ) -> Result<GetClusterInfoResponse, Status> {
        Ok(GetClusterInfoResponse {
            header: self.ok_header(),
            service_modes: vec![ServiceMode::PdSvcMode as i32],
            tso_urls: vec![],
        })
    }

    /// Bootstraps the cluster with its first store and region.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn bootstrap(&self, request: BootstrapRequest) -> Result<BootstrapResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let (Some(store), Some(region)) = (request.store, request.region) else {
            let header = self
                .error_header(ErrorType::Unknown, "invalid bootstrap request: store and region must be set");
            return Ok(BootstrapResponse { header });
        };
        let result = self
            .metrics
            .time_write(leader_state.cluster.bootstrap(store, region, self.clock.now_ms()))
            .await?;
        Ok(BootstrapResponse {
            header: result.map_or_else(|error| self.register_error_header(error), |()| self.ok_header()),
        })
    }

    fn register_error_header(&self, error: RegisterError) -> Option<pdpb::ResponseHeader> {
        match error {
            RegisterError::AlreadyBootstrapped => {
                self.error_header(ErrorType::AlreadyBootstrapped, "cluster is already bootstrapped")
            }
            RegisterError::NotBootstrapped => self.not_bootstrapped(),
            RegisterError::Invalid(text) | RegisterError::Store(PutStoreError::Invalid(text)) => {
                self.error_header(ErrorType::Unknown, text)
            }
            RegisterError::Store(PutStoreError::Tombstone(id)) => self.error_header(
                ErrorType::StoreTombstone,
                format!("store {id} is tombstone and cannot come back"),
            ),
            RegisterError::Store(PutStoreError::DuplicateAddress(text)) => {
                self.error_header(ErrorType::Unknown, text)
            }
        }
    }

    /// Returns whether the cluster is bootstrapped.
    pub async fn is_bootstrapped(
        &self,
        request: IsBootstrappedRequest,
    ) -> Result<IsBootstrappedResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        Ok(IsBootstrappedResponse {
            header: self.ok_header(),
            bootstrapped: leader_state.cluster.view().bootstrapped,
        })
    }

    /// Allocates consecutive ids and returns the largest.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id or count is invalid, or replication fails.
    pub async fn alloc_id(&self, request: AllocIdRequest) -> Result<AllocIdResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let count = request.count.max(1);
        let id = self.metrics.time_write(leader_state.ids.allocate(u64::from(count))).await?;
        Ok(AllocIdResponse { header: self.ok_header(), id, count })
    }

    /// Returns the store with the given id.
    pub async fn get_store(&self, request: GetStoreRequest) -> Result<GetStoreResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let view = leader_state.cluster.view();
        if !view.bootstrapped {
            return Ok(GetStoreResponse { header: self.not_bootstrapped(), ..Default::default() });
        }
        match view.stores.get(request.store_id()) {
            Some(info) => Ok(GetStoreResponse {
                header: self.ok_header(),
                store: Some(info.to_meta()),
                stats: info.stats.clone(),
            }),
            None => {
                let text = format!("invalid store ID {}, not found", request.store_id());
                Ok(GetStoreResponse {
                    header: self.error_header(ErrorType::Unknown, text),
                    ..Default::default()
                })
            }
        }
    }

    /// Registers or updates a store.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn put_store(&self, request: PutStoreRequest) -> Result<PutStoreResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let Some(store) = request.store else {
            return Ok(PutStoreResponse {
                header: self.error_header(ErrorType::Unknown, "invalid put store request"),
            });
        };
        let _release_guard = leader_state.release_lock.lock().await;
        if let Err(text) = self.check_release(Release::from_store_version(&store.version)) {
            return Ok(PutStoreResponse { header: self.error_header(ErrorType::IncompatibleVersion, text) });
        }
        let result =
            self.metrics.time_write(leader_state.cluster.put_store(store, self.clock.now_ms())).await?;
        self.initialize_release(&leader_state).await?;
        Ok(PutStoreResponse {
            header: result.map_or_else(|error| self.register_error_header(error), |()| self.ok_header()),
        })
    }

    /// Returns all stores.
    pub async fn get_all_stores(&self, request: GetAllStoresRequest) -> Result<GetAllStoresResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let former_cluster_ids = self.former_cluster_ids();
        let view = leader_state.cluster.view();
        if !view.bootstrapped {
            return Ok(GetAllStoresResponse { header: self.not_bootstrapped(), ..Default::default() });
        }
        let is_included = |info: &&Arc<crate::cluster::stores::StoreInfo>| {
            !(request.exclude_tombstone_stores && info.is_tombstone())
        };
        let stores = view.stores.iter().filter(is_included).map(|info| info.to_meta()).collect();
        Ok(GetAllStoresResponse { header: self.ok_header(), stores, former_cluster_ids })
    }

    /// Handles a store heartbeat.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn store_heartbeat(
        &self,
        request: StoreHeartbeatRequest,
    ) -> Result<StoreHeartbeatResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        self.metrics.store_heartbeats.inc();
        if !leader_state.cluster.view().bootstrapped {
            return Ok(StoreHeartbeatResponse { header: self.not_bootstrapped() });
        }
        let Some(stats) = request.stats else {
            let header = self.error_header(ErrorType::Unknown, "invalid store heartbeat: no stats");
            return Ok(StoreHeartbeatResponse { header });
        };
        if let Ok(_release_guard) = leader_state.release_lock.try_lock() {
            // The last foreign store may have been removed.
            self.initialize_release(&leader_state).await?;
        }
        let store_id = stats.store_id();
        let tombstone =
            leader_state.cluster.view().stores.get(store_id).is_some_and(|info| info.is_tombstone());
        let header = if tombstone {
            self.error_header(ErrorType::StoreTombstone, format!("store {store_id} is tombstone"))
        } else if leader_state.cluster.store_heartbeat(stats, self.clock.now_ms()) {
            self.ok_header()
        } else {
            self.error_header(ErrorType::Unknown, format!("invalid store ID {store_id}, not found"))
        };
        Ok(StoreHeartbeatResponse { header })
    }

    /// Always reports `false`, because restoring from disk snapshots is not supported. TiKV calls this at
    /// startup.
    pub async fn is_snapshot_recovering(
        &self,
        request: pdpb::IsSnapshotRecoveringRequest,
    ) -> Result<pdpb::IsSnapshotRecoveringResponse, Status> {
        self.validate_request(request.header.as_ref())?;
        Ok(pdpb::IsSnapshotRecoveringResponse { header: self.ok_header(), marked: false })
    }

    /// Accepts and ignores the report, which TiKV sends every second. Stale reads query the stores directly.
    pub async fn report_min_resolved_ts(
        &self,
        request: pdpb::ReportMinResolvedTsRequest,
    ) -> Result<pdpb::ReportMinResolvedTsResponse, Status> {
        self.validate_request(request.header.as_ref())?;
        Ok(pdpb::ReportMinResolvedTsResponse { header: self.ok_header() })
    }

    /// Returns the GC safe point and, on request, the service safe points and the full stores.
    pub async fn get_gc_safe_point(
        &self,
        request: GetGcSafePointRequest,
    ) -> Result<GetGcSafePointResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let safe_point = leader_state.safe_points.gc();
        let mut response =
            GetGcSafePointResponse { header: self.ok_header(), safe_point, ..Default::default() };
        if request.with_holds {
            response.holds = leader_state.safe_points.holds(self.now_s());
            let config = leader_state.scheduling.config();
            let view = leader_state.cluster.view();
            for store in view.stores.iter() {
                // A store reports only the space above its reserve as available.
                if store.stats.as_ref().is_some_and(|stats| stats.capacity > 0 && stats.available == 0)
                    && StoreHealth::from_store(store, &config, self.clock.now_ms()) == StoreHealth::Up
                {
                    response.full_stores.push(store.meta.id);
                }
            }
        }
        Ok(response)
    }

    /// Advances the GC safe point, which never decreases.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn update_gc_safe_point(
        &self,
        request: UpdateGcSafePointRequest,
    ) -> Result<UpdateGcSafePointResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let now = self.tso.allocate(1).await?;
        let new_safe_point = leader_state.safe_points.update_gc(request.safe_point, now).await?;
        Ok(UpdateGcSafePointResponse { header: self.ok_header(), new_safe_point })
    }

    /// Registers, renews or removes a service safe point.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn update_service_gc_safe_point(
        &self,
        request: UpdateServiceGcSafePointRequest,
    ) -> Result<UpdateServiceGcSafePointResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let now_s = self.now_s();
        let points = &leader_state.safe_points;
        let smallest =
            points.update_service(request.service_id, request.ttl, request.safe_point, now_s).await?;
        Ok(UpdateServiceGcSafePointResponse {
            header: self.ok_header(),
            service_id: smallest.service_id,
            ttl: smallest.expires_at_s.saturating_sub(now_s),
            min_safe_point: smallest.safe_point,
        })
    }

    /// Returns the GC and transaction safe points.
    pub async fn get_gc_state(&self, request: GetGcStateRequest) -> Result<GetGcStateResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let scope = request.keyspace_scope.unwrap_or_else(null_keyspace);
        let gc_state = GcState {
            keyspace_scope: Some(scope),
            is_keyspace_level_gc: false,
            txn_safe_point: leader_state.safe_points.txn(),
            gc_safe_point: leader_state.safe_points.gc(),
        };
        Ok(GetGcStateResponse { header: self.ok_header(), gc_state: Some(gc_state) })
    }

    /// Advances the transaction safe point as far as the service safe points allow.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the cluster id does not match or replication fails.
    pub async fn advance_txn_safe_point(
        &self,
        request: AdvanceTxnSafePointRequest,
    ) -> Result<AdvanceTxnSafePointResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let now = self.tso.allocate(1).await?;
        match leader_state.safe_points.advance_txn(request.target, now, self.now_s()).await {
            Ok(advanced) => Ok(AdvanceTxnSafePointResponse {
                header: self.ok_header(),
                old_txn_safe_point: advanced.old,
                new_txn_safe_point: advanced.new,
                blocker_description: advanced.blocker,
            }),
            Err(crate::error::Error::Invalid(text)) => {
                let header = self.error_header(ErrorType::InvalidValue, text);
                Ok(AdvanceTxnSafePointResponse { header, ..Default::default() })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the keyspace with the given name.
    pub async fn load_keyspace(&self, request: LoadKeyspaceRequest) -> Result<LoadKeyspaceResponse, Status> {
        self.validate_request(request.header.as_ref())?;
        if request.name != DEFAULT_KEYSPACE {
            let header = self
                .error_header(ErrorType::EntryNotFound, format!("keyspace {} does not exist", request.name));
            return Ok(LoadKeyspaceResponse { header, keyspace: None });
        }
        let keyspace =
            KeyspaceMeta { name: request.name, state: KeyspaceState::Enabled as i32, ..Default::default() };
        Ok(LoadKeyspaceResponse { header: self.ok_header(), keyspace: Some(keyspace) })
    }

    /// Returns the time in which service safe points expire, so that neither a step nor an outage ends one.
    fn now_s(&self) -> i64 {
        (self.tso.running_ms() / 1000) as i64
    }
}

fn null_keyspace() -> KeyspaceScope {
    KeyspaceScope { keyspace: Some(keyspace_scope::Keyspace::KeyspaceId(NULL_KEYSPACE_ID)) }
}
