//! The PD service: one method per RPC, shared by gRPC and in-process callers.
//!
//! Region RPCs are in `regions`, and the etcd service is a type of its own, in `etcd_api`.
//!
//! Unless it says otherwise, an RPC fails if this member is not the leader or the cluster id does not match.
#![allow(clippy::missing_errors_doc)]

use std::path::PathBuf;
use std::sync::Arc;

use rutile_base::clock::SteadyClock;
use rutile_proto::ids::Timestamp;
use rutile_proto::keyspacepb::{KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest, LoadKeyspaceResponse};
use rutile_proto::liveness::STALL_SUSPECTED;
use rutile_proto::pdpb::{
    self, AdvanceTxnSafePointRequest, AdvanceTxnSafePointResponse, AllocIdRequest, AllocIdResponse,
    BootstrapRequest, BootstrapResponse, ErrorType, GcState, GetAllStoresRequest, GetAllStoresResponse,
    GetClockRequest, GetClockResponse, GetClusterInfoRequest, GetClusterInfoResponse, GetGcSafePointRequest,
    GetGcSafePointResponse, GetGcStateRequest, GetGcStateResponse, GetMembersRequest, GetMembersResponse,
    GetStoreRequest, GetStoreResponse, IsBootstrappedRequest, IsBootstrappedResponse, KeyspaceScope,
    PutStoreRequest, PutStoreResponse, ServiceMode, StoreHeartbeatRequest, StoreHeartbeatResponse,
    TsoRequest, TsoResponse, UpdateGcSafePointRequest, UpdateGcSafePointResponse,
    UpdateServiceGcSafePointRequest, UpdateServiceGcSafePointResponse, keyspace_scope,
};
use rutile_proto::release::Release;
use tonic::Status;

use super::leader::{LeaderRole, LeaderState};
use super::node_heartbeat::HeartbeatSender;
use super::nodes::NodeStatus;
use super::release;
use super::roster::Roster;
use crate::cluster::stores::PutStoreError;
use crate::cluster::{RaftCluster, RegisterError};
use crate::config::Config;
use crate::error::Result as PdResult;
use crate::metrics::Metrics;
use crate::replicated::ReplicatedStore;
use crate::schedule::preferred_node::Preference;
use crate::schedule::view::StoreHealth;
use crate::tso::Tso;

/// The keyspace that always exists.
const DEFAULT_KEYSPACE: &str = "DEFAULT";
/// Keyspace id that means "no keyspace" in a scope.
const NULL_KEYSPACE_ID: u32 = 0xFFFF_FFFF;

/// Implements the RPCs of the PD protocol, on top of the components of a member.
pub struct PdService {
    pub(super) config: Arc<Config>,
    pub(super) roster: Arc<Roster>,
    pub(super) role: Arc<LeaderRole>,
    /// The store handle without a term binding, for reads.
    pub(super) store: Arc<ReplicatedStore>,
    pub(super) tso: Arc<Tso>,
    pub(super) heartbeats: HeartbeatSender,
    /// The path and the text of each small file, which changes only before the member starts.
    pub(super) state_files: Vec<(PathBuf, String)>,
    /// Connections to the other members' client ports.
    pub(super) channels: super::forward::Channels,
    pub(super) metrics: Arc<Metrics>,
    /// The clock of heartbeats and operators. It starts each term at the cluster time, and makes no step that
    /// could mark the stores as down.
    pub(super) clock: Arc<SteadyClock>,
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
        self.role.state()
    }

    /// Returns whether this member is the serving leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role.is_leader()
    }

    /// Returns for how long this member has been waiting for its disk.
    #[must_use]
    pub fn stalled_for(&self) -> std::time::Duration {
        self.store.stalled_for()
    }

    /// Returns the cluster metadata.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub fn cluster(&self) -> Result<Arc<RaftCluster>, Status> {
        Ok(self.leader_state()?.cluster.clone())
    }

    /// Checks this member's release against the cluster release, as far as this member knows it.
    ///
    /// # Errors
    ///
    /// Fails if an upgrade to a later release has been finalized.
    pub fn check_own_release(&self) -> PdResult<()> {
        release::check_own(&self.store)
    }

    /// Returns the cluster release, or `None` before the first store has registered.
    #[must_use]
    pub fn release(&self) -> Option<Release> {
        release::current(&self.store)
    }

    /// Returns the PD addresses of the nodes that have not been removed, as far as this member knows them.
    #[must_use]
    pub fn node_addresses(&self) -> Vec<String> {
        self.roster.node_addresses()
    }

    /// Returns whether this member has received its own node's record, and thus those of all earlier nodes.
    #[must_use]
    pub fn knows_own_node(&self) -> bool {
        self.roster.knows_own_node()
    }

    /// Sends this node's heartbeat to the leader, through any member if necessary. `addresses` are further
    /// nodes to try.
    ///
    /// # Errors
    ///
    /// Returns `Error::Rejected` if this node has been removed from the cluster or also runs at another
    /// address, and `Error::NoLeader` if no leader responds. If the node is outdated, it restarts the
    /// process, or else returns `Error::Outdated`.
    pub async fn send_node_heartbeat(&self, status: NodeStatus, addresses: &[String]) -> PdResult<()> {
        self.heartbeats.send(status, addresses).await
    }

    /// Returns the choice of the preferred node, or `None` if this node's knowledge of it may be out of date.
    #[must_use]
    pub fn preference(&self) -> Option<Preference> {
        self.heartbeats.preference()
    }

    /// Returns the cluster time and the clock history.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or the cluster id does not match.
    pub async fn get_clock(&self, request: GetClockRequest) -> Result<GetClockResponse, Status> {
        self.validate_request(request.header.as_ref())?;
        let (now, history) = self.tso.cluster_time();
        Ok(GetClockResponse { header: self.ok_header(), now_us: now.unix_us, history: Some(history) })
    }

    /// Returns the clock of heartbeats and operators.
    #[must_use]
    pub fn scheduling_clock(&self) -> &SteadyClock {
        &self.clock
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
        let leader = self.role.leader_member();
        Ok(GetMembersResponse {
            header: self.ok_header(),
            members: self.roster.all_members(),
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
        if let Err(text) = release::check(&self.store, Release::from_store_version(&store.version)) {
            return Ok(PutStoreResponse { header: self.error_header(ErrorType::IncompatibleVersion, text) });
        }
        let result =
            self.metrics.time_write(leader_state.cluster.put_store(store, self.clock.now_ms())).await?;
        release::initialize(&self.roster, &leader_state).await?;
        Ok(PutStoreResponse {
            header: result.map_or_else(|error| self.register_error_header(error), |()| self.ok_header()),
        })
    }

    /// Returns all stores.
    pub async fn get_all_stores(&self, request: GetAllStoresRequest) -> Result<GetAllStoresResponse, Status> {
        let leader_state = self.validate_request(request.header.as_ref())?;
        let former_cluster_ids = self.roster.former_cluster_ids();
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
            release::initialize(&self.roster, &leader_state).await?;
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
