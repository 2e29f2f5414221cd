//! The etcd v3 service over the replicated store.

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

use super::PdService;
use crate::error::Error;
use crate::replicated::command::{ApplyResult, CommandOp};
use crate::replicated::etcd;

/// Version reported to clients. The API matches etcd 3.4.
const ETCD_VERSION: &str = "3.4.23";
/// Timeout for a leader transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

impl PdService {
    /// Returns an etcd response header at the current revision.
    pub(super) fn etcd_header(&self) -> ResponseHeader {
        let revision = self.store.read().revision();
        self.etcd_header_at(revision)
    }

    pub(super) fn etcd_header_at(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id(),
            member_id: self.member_id(),
            revision,
            raft_term: self.store.leadership().term,
        }
    }

    fn fill_header(&self, header: &mut Option<ResponseHeader>) {
        *header = Some(self.etcd_header_at(header.map_or(0, |header| header.revision)));
    }

    /// Handles the etcd `Range` RPC.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the key is empty or the revision is unavailable.
    pub async fn etcd_range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let leader_state = self.leader_state()?;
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
    pub async fn etcd_put(&self, request: PutRequest) -> Result<PutResponse, Status> {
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
    pub async fn etcd_delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        match self.run_one(request_op::Request::RequestDeleteRange(request)).await? {
            response_op::Response::ResponseDeleteRange(response) => Ok(response),
            other => Err(Status::internal(format!("unexpected result of a delete: {other:?}"))),
        }
    }

    async fn run_one(&self, request: request_op::Request) -> Result<response_op::Response, Status> {
        let txn = TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
        let mut response = self.etcd_txn(txn).await?;
        let op = response.responses.pop().and_then(|op| op.response);
        op.ok_or_else(|| Status::internal("transaction returned no response"))
    }

    /// Handles the etcd `Txn` RPC. Read-only transactions bypass the Raft log.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the request is invalid or replication fails.
    pub async fn etcd_txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let leader_state = self.leader_state()?;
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
    pub async fn etcd_compact(&self, request: CompactionRequest) -> Result<CompactionResponse, Status> {
        let leader_state = self.leader_state()?;
        match leader_state.store.propose(CommandOp::Compact(request.revision)).await? {
            ApplyResult::Rejected(text) => Err(etcd_error_status(text)),
            _ => Ok(CompactionResponse { header: Some(self.etcd_header()) }),
        }
    }

    /// Lists all leases.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader.
    pub async fn lease_leases(&self, _request: LeaseLeasesRequest) -> Result<LeaseLeasesResponse, Status> {
        let leases = self.leader_state()?.store.read().leases();
        Ok(LeaseLeasesResponse {
            header: Some(self.etcd_header()),
            leases: leases.into_iter().map(|(id, _)| LeaseStatus { id }).collect(),
        })
    }

    /// Returns this member's status.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn etcd_status(&self, _request: StatusRequest) -> Result<StatusResponse, Status> {
        let role = self.store.leadership();
        let stats = self.store.stats();
        let size_bytes = stats.size_bytes.load(Ordering::Relaxed) as i64;
        Ok(StatusResponse {
            header: Some(self.etcd_header()),
            version: ETCD_VERSION.into(),
            db_size: size_bytes,
            db_size_in_use: size_bytes,
            leader: self.leader_member().map_or(0, |leader| leader.member_id),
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
    pub async fn etcd_alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        if request.action() == alarm_request::AlarmAction::Activate {
            return Err(Status::invalid_argument("etcdserver: alarms cannot be activated by hand"));
        }
        Ok(AlarmResponse { header: Some(self.etcd_header()), alarms: vec![] })
    }

    /// Handles the etcd `Defragment` RPC as a no-op, because the log is compacted automatically.
    ///
    /// # Errors
    ///
    /// Never fails; the `Result` matches the gRPC handler signature.
    pub async fn etcd_defragment(&self, _request: DefragmentRequest) -> Result<DefragmentResponse, Status> {
        Ok(DefragmentResponse { header: Some(self.etcd_header()) })
    }

    /// Returns a checksum of all keys at the current revision.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or another revision is requested.
    pub async fn etcd_hash(&self, request: HashKvRequest) -> Result<HashKvResponse, Status> {
        let leader_state = self.leader_state()?;
        let state = leader_state.store.read();
        if request.revision != 0 && request.revision != state.revision() {
            return Err(Status::unimplemented("only the newest revision is hashed"));
        }
        let header = Some(self.etcd_header_at(state.revision()));
        Ok(HashKvResponse { header, hash: state.hash(), compact_revision: state.compacted_revision() })
    }

    /// Transfers leadership to another member.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the target is unknown or the transfer times out.
    pub async fn move_leader(&self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse, Status> {
        self.leader_state()?;
        let target = self.raft_id_of(request.target_id);
        let target = target.ok_or_else(|| Status::not_found("etcdserver: member not found"))?;
        if target != self.members.raft_id() && !self.store.transfer_leader(target, TRANSFER_TIMEOUT).await {
            return Err(Status::deadline_exceeded(
                "etcdserver: request timed out, leader transfer took too long",
            ));
        }
        Ok(MoveLeaderResponse { header: Some(self.etcd_header()) })
    }

    /// Grants a lease.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader, the TTL is not positive, the id is taken or replication fails.
    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        let leader_state = self.leader_state()?;
        if request.ttl <= 0 {
            return Err(etcd_error_status("etcdserver: lease TTL must be at least one second".into()));
        }
        match leader_state.leases.grant(request.id, request.ttl).await? {
            Some(grant) => Ok(LeaseGrantResponse {
                header: Some(self.etcd_header()),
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
        let leader_state = self.leader_state()?;
        if leader_state.leases.revoke(request.id).await? {
            Ok(LeaseRevokeResponse { header: Some(self.etcd_header()) })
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
        let ttl = self.leader_state()?.leases.keep_alive(id).unwrap_or(0);
        Ok(LeaseKeepAliveResponse { header: Some(self.etcd_header()), id, ttl })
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
        let leader_state = self.leader_state()?;
        let header = Some(self.etcd_header());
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
        let members = self.all_members().into_iter().map(describe).collect();
        Ok(MemberListResponse { header: Some(self.etcd_header()), members })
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
