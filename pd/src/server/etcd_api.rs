//! The etcd v3 service over the replicated store.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rutile_proto::etcdserverpb::{
    self, AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DefragmentRequest,
    DefragmentResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest, HashKvResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    MemberListRequest, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, StatusRequest, StatusResponse, TxnRequest,
    TxnResponse, alarm_request, request_op, response_op,
};
use tonic::Status;

use super::leader::LeaderRole;
use super::roster::Roster;
use crate::error::Error;
use crate::metrics::Metrics;
use crate::replicated::command::{ApplyResult, CommandOp};
use crate::replicated::{ReplicatedStore, etcd};

/// Version reported to clients. The API matches etcd 3.4.
const ETCD_VERSION: &str = "3.4.23";
/// Timeout for a leader transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Implements the RPCs of etcd's KV, Lease, Cluster and Maintenance services.
pub(super) struct EtcdService {
    pub store: Arc<ReplicatedStore>,
    pub role: Arc<LeaderRole>,
    /// Interval between the progress notifications of a watch.
    pub progress_interval: Duration,
    roster: Arc<Roster>,
    metrics: Arc<Metrics>,
}

impl EtcdService {
    pub fn new(roster: Arc<Roster>, role: Arc<LeaderRole>, metrics: Arc<Metrics>) -> EtcdService {
        let store = roster.store.clone();
        let progress_interval = roster.config.watch_progress_interval.0;
        EtcdService { store, role, progress_interval, roster, metrics }
    }

    /// Returns an etcd response header at the current revision.
    pub(super) fn header(&self) -> ResponseHeader {
        let revision = self.store.read().revision();
        self.header_at(revision)
    }

    pub(super) fn header_at(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.roster.cluster_id(),
            member_id: self.roster.member_id(),
            revision,
            raft_term: self.store.leadership().term,
        }
    }

    fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        *header = Some(self.header_at(header.map_or(0, |header| header.revision)));
    }

    /// Handles the etcd `Range` RPC.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the key is empty or the revision is unavailable.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let leader_state = self.role.state()?;
        if request.key.is_empty() {
            return Err(etcd_error_status("etcdserver: key is not provided".into()));
        }
        let mut response = etcd::range(&leader_state.store.read(), &request).map_err(etcd_error_status)?;
        self.fill_header(&mut response.header);
        Ok(response)
    }

    /// Handles the etcd `Put` RPC.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the request is invalid or replication fails.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, Status> {
        match self.run_one(request_op::Request::RequestPut(request)).await? {
            response_op::Response::ResponsePut(response) => Ok(response),
            other => Err(Status::internal(format!("unexpected result of a put: {other:?}"))),
        }
    }

    /// Handles the etcd `DeleteRange` RPC.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the request is invalid or replication fails.
    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        match self.run_one(request_op::Request::RequestDeleteRange(request)).await? {
            response_op::Response::ResponseDeleteRange(response) => Ok(response),
            other => Err(Status::internal(format!("unexpected result of a delete: {other:?}"))),
        }
    }

    async fn run_one(&self, request: request_op::Request) -> Result<response_op::Response, Status> {
        let txn = TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
        let mut response = self.txn(txn).await?;
        let op = response.responses.pop().and_then(|op| op.response);
        op.ok_or_else(|| Status::internal("transaction returned no response"))
    }

    /// Handles the etcd `Txn` RPC. Read-only transactions bypass the Raft log.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the request is invalid or replication fails.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let leader_state = self.role.state()?;
        let mut response = if etcd::is_read_only(&request) {
            etcd::read_txn(&leader_state.store.read(), &request).map_err(etcd_error_status)?
        } else {
            match self.metrics.time_write(leader_state.store.propose(CommandOp::Etcd(request))).await? {
                ApplyResult::Etcd(response) => response,
                ApplyResult::Rejected(text) => return Err(etcd_error_status(text)),
                other => {
                    return Err(Status::internal(format!("unexpected result of a transaction: {other:?}")));
                }
            }
        };
        etcd::for_each_header(&mut response, &|header| self.fill_header(header));
        Ok(response)
    }

    /// Handles the etcd `Compact` RPC, which discards old versions.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the revision is unavailable or replication fails.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, Status> {
        let leader_state = self.role.state()?;
        match leader_state.store.propose(CommandOp::Compact(request.revision)).await? {
            ApplyResult::Rejected(text) => Err(etcd_error_status(text)),
            _ => Ok(CompactionResponse { header: Some(self.header()) }),
        }
    }

    /// Lists all leases.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub async fn lease_leases(&self, _request: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        let leases = self.role.state()?.store.read().leases();
        Ok(LeaseLeasesResponse {
            header: Some(self.header()),
            leases: leases.into_iter().map(|(id, _)| LeaseStatus { id }).collect(),
        })
    }

    /// Returns this member's status.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn status(&self, _request: StatusRequest) -> Result<StatusResponse, Status> {
        let role = self.store.leadership();
        let stats = self.store.stats();
        let size_bytes = stats.size_bytes.load(Ordering::Relaxed) as i64;
        Ok(StatusResponse {
            header: Some(self.header()),
            version: ETCD_VERSION.into(),
            db_size: size_bytes,
            db_size_in_use: size_bytes,
            leader: self.role.leader_member().map_or(0, |leader| leader.member_id),
            raft_index: stats.last_index.load(Ordering::Relaxed),
            raft_term: role.term,
            raft_applied_index: stats.applied_index.load(Ordering::Relaxed),
            ..Default::default()
        })
    }

    /// Handles the etcd `Alarm` RPC. There are never any alarms, because a full disk stops the member.
    ///
    /// # Errors
    ///
    /// Returns `InvalidArgument` for a request to activate an alarm.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        if request.action() == alarm_request::AlarmAction::Activate {
            return Err(Status::invalid_argument("etcdserver: alarms cannot be activated by hand"));
        }
        Ok(AlarmResponse { header: Some(self.header()), alarms: vec![] })
    }

    /// Handles the etcd `Defragment` RPC as a no-op, because the log is compacted automatically.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn defragment(&self, _request: DefragmentRequest) -> Result<DefragmentResponse, Status> {
        Ok(DefragmentResponse { header: Some(self.header()) })
    }

    /// Returns a checksum of all keys at the current revision.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or another revision is requested.
    pub async fn hash(&self, request: HashKvRequest) -> Result<HashKvResponse, Status> {
        let leader_state = self.role.state()?;
        let state = leader_state.store.read();
        if request.revision != 0 && request.revision != state.revision() {
            return Err(Status::unimplemented("only the newest revision is hashed"));
        }
        let header = Some(self.header_at(state.revision()));
        Ok(HashKvResponse { header, hash: state.hash(), compact_revision: state.compacted_revision() })
    }

    /// Transfers leadership to another member.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the target is unknown or the transfer times out.
    pub async fn move_leader(&self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse, Status> {
        self.role.state()?;
        let target = self.roster.raft_id_of(request.target_id);
        let target = target.ok_or_else(|| Status::not_found("etcdserver: member not found"))?;
        if target != self.roster.members.raft_id()
            && !self.store.transfer_leader(target, TRANSFER_TIMEOUT).await
        {
            return Err(Status::deadline_exceeded(
                "etcdserver: request timed out, leader transfer took too long",
            ));
        }
        Ok(MoveLeaderResponse { header: Some(self.header()) })
    }

    /// Grants a lease.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the TTL is not positive, the id is taken or replication fails.
    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        let leader_state = self.role.state()?;
        if request.ttl <= 0 {
            return Err(etcd_error_status("etcdserver: lease TTL must be at least one second".into()));
        }
        match leader_state.leases.grant(request.id, request.ttl).await? {
            Some(grant) => Ok(LeaseGrantResponse {
                header: Some(self.header()),
                id: grant.id,
                ttl: grant.ttl_s,
                error: String::new(),
            }),
            None => Err(Status::failed_precondition("etcdserver: lease already exists")),
        }
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the lease does not exist or replication fails.
    pub async fn lease_revoke(&self, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse, Status> {
        let leader_state = self.role.state()?;
        if leader_state.leases.revoke(request.id).await? {
            Ok(LeaseRevokeResponse { header: Some(self.header()) })
        } else {
            Err(Status::not_found("etcdserver: requested lease not found"))
        }
    }

    /// Renews a lease. A TTL of 0 in the response means that the lease has expired or does not exist.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub fn lease_keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let ttl = self.role.state()?.leases.keep_alive(id).unwrap_or(0);
        Ok(LeaseKeepAliveResponse { header: Some(self.header()), id, ttl })
    }

    /// Returns a lease's remaining TTL, or -1 if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let leader_state = self.role.state()?;
        let header = Some(self.header());
        let left = leader_state.leases.remaining_ttl_s(request.id);
        let state = self.store.read();
        let (Some(lease), Some(ttl)) = (state.lease(request.id), left) else {
            return Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() });
        };
        let keys = if request.keys { lease.keys.iter().cloned().collect() } else { vec![] };
        Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl, granted_ttl: lease.ttl_s, keys })
    }

    /// Lists the members in etcd's format.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn member_list(&self, _request: MemberListRequest) -> Result<MemberListResponse, Status> {
        let describe = |member: rutile_proto::pdpb::Member| etcdserverpb::Member {
            id: member.member_id,
            name: member.name,
            peer_ur_ls: member.peer_urls,
            client_ur_ls: member.client_urls,
            is_learner: false,
        };
        let members = self.roster.all_members().into_iter().map(describe).collect();
        Ok(MemberListResponse { header: Some(self.header()), members })
    }
}

/// Maps an etcd error message to the status code that etcd uses for it. Clients check both.
fn etcd_error_status(text: String) -> Status {
    if text.contains("lease not found") {
        Status::not_found(text)
    } else if text.contains("revision") {
        Status::out_of_range(text)
    } else {
        Error::Invalid(text).into()
    }
}
