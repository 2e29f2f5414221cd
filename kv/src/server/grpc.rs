//! gRPC bindings for [`Service`].

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use rutile_net::{AccessPolicy, CertRole, ClientAuth};
use rutile_proto::import_sstpb::import_sst_server::ImportSstServer;
use rutile_proto::kvrpcpb::*;
use rutile_proto::raft_serverpb::{Done, RaftMessage, SnapshotChunk};
use rutile_proto::tikvpb::tikv_server::{Tikv, TikvServer};
use rutile_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse, BatchRaftMessage};
use rutile_proto::{coprocessor, kvrpcpb};
use tonic::{Request, Response, Status, Streaming};

use super::batch_commands;
use super::import::ImportService;
use super::service::Service;

/// Maximum request size in bytes. One `BatchCommands` message carries up to 128 requests.
const MESSAGE_SIZE_BYTES_MAX: usize = 256 << 20;

/// Access policy of the gRPC port. Methods that are not listed are restricted to cluster nodes.
pub(super) const ACCESS_POLICY: AccessPolicy =
    AccessPolicy { client_auth: ClientAuth::Required, required_role: role_for };

fn role_for(path: &str) -> CertRole {
    match path.rsplit_once('/').unwrap_or_default() {
        ("/grpc.health.v1.Health", _)
        | ("/tikvpb.Tikv", "BatchCommands" | "Coprocessor" | "GetStoreSafeTS" | "GetHealthFeedback") => {
            CertRole::Client
        }
        ("/tikvpb.Tikv", method) if ["Kv", "KV", "Raw"].iter().any(|family| method.starts_with(family)) => {
            CertRole::Client
        }
        (
            "/tikvpb.Tikv",
            "SplitRegion" | "UnsafeDestroyRange" | "MvccGetByKey" | "GetLockWaitInfo" | "Export",
        )
        | ("/import_sstpb.ImportSST" | "", _) => CertRole::Admin,
        _ => CertRole::Node,
    }
}

/// Handler for Raft messages and snapshots from other stores.
#[tonic::async_trait]
pub trait RaftReceiver: Send + Sync + 'static {
    /// Receives messages until the stream ends.
    ///
    /// # Errors
    ///
    /// Fails if the stream breaks.
    async fn raft(&self, messages: Streaming<RaftMessage>) -> Result<Done, Status>;
    /// Receives batches of messages until the stream ends.
    ///
    /// # Errors
    ///
    /// Fails if the stream breaks.
    async fn batch_raft(&self, messages: Streaming<BatchRaftMessage>) -> Result<Done, Status>;
    /// Receives one snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the stream breaks or the snapshot is invalid or incomplete.
    async fn snapshot(&self, chunks: Streaming<SnapshotChunk>) -> Result<Done, Status>;
}

/// [`Service`] and [`RaftReceiver`] as a tonic service.
#[derive(Clone)]
pub struct GrpcService {
    service: Service,
    raft: Arc<dyn RaftReceiver>,
}

impl GrpcService {
    /// Builds the TiKV service for a tonic server.
    #[must_use]
    pub fn server(service: Service, raft: Arc<dyn RaftReceiver>) -> TikvServer<GrpcService> {
        TikvServer::new(GrpcService { service, raft })
            .max_decoding_message_size(MESSAGE_SIZE_BYTES_MAX)
            .max_encoding_message_size(usize::MAX)
    }

    /// Builds the SST import service for a tonic server.
    #[must_use]
    pub fn import_server(service: Service) -> ImportSstServer<ImportService> {
        ImportSstServer::new(ImportService(service)).max_decoding_message_size(MESSAGE_SIZE_BYTES_MAX)
    }
}

/// Rejects requests addressed to another cluster.
pub(super) fn check_cluster(service: &Service, ctx: Option<&kvrpcpb::Context>) -> Result<(), Status> {
    let (requested, actual) = (ctx.map_or(0, |c| c.cluster_id), service.cluster_id());
    if requested != 0 && actual != 0 && requested != actual {
        return Err(Status::failed_precondition(format!(
            "mismatch cluster id, need {actual} but got {requested}"
        )));
    }
    Ok(())
}

macro_rules! unary {
    ($($name:ident($request:ty) -> $response:ty;)*) => {
        #[tonic::async_trait]
        impl Tikv for GrpcService {
            $(async fn $name(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let request = request.into_inner();
                check_cluster(&self.service, request.context.as_ref())?;
                Ok(Response::new(self.service.$name(request).await))
            })*

            async fn check_leader(
                &self,
                request: Request<CheckLeaderRequest>,
            ) -> Result<Response<CheckLeaderResponse>, Status> {
                Ok(Response::new(self.service.check_leader(request.into_inner()).await))
            }

            async fn get_store_safe_ts(
                &self,
                request: Request<StoreSafeTsRequest>,
            ) -> Result<Response<StoreSafeTsResponse>, Status> {
                Ok(Response::new(self.service.get_store_safe_ts(request.into_inner()).await))
            }

            async fn kv_gc(&self, _: Request<GcRequest>) -> Result<Response<GcResponse>, Status> {
                Err(Status::unimplemented("KvGC"))
            }

            type BatchCommandsStream = Pin<Box<dyn Stream<Item = Result<BatchCommandsResponse, Status>> + Send>>;

            async fn batch_commands(
                &self,
                request: Request<Streaming<BatchCommandsRequest>>,
            ) -> Result<Response<Self::BatchCommandsStream>, Status> {
                let responses = batch_commands::serve(self.service.clone(), request.into_inner());
                Ok(Response::new(Box::pin(responses)))
            }

            async fn raft(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<Done>, Status> {
                self.raft.raft(request.into_inner()).await.map(Response::new)
            }

            async fn batch_raft(
                &self,
                request: Request<Streaming<BatchRaftMessage>>,
            ) -> Result<Response<Done>, Status> {
                self.raft.batch_raft(request.into_inner()).await.map(Response::new)
            }

            async fn snapshot(
                &self,
                request: Request<Streaming<SnapshotChunk>>,
            ) -> Result<Response<Done>, Status> {
                self.raft.snapshot(request.into_inner()).await.map(Response::new)
            }
        }
    };
}

unary! {
    kv_get(GetRequest) -> GetResponse;
    kv_scan(ScanRequest) -> ScanResponse;
    kv_prewrite(PrewriteRequest) -> PrewriteResponse;
    kv_pessimistic_lock(PessimisticLockRequest) -> PessimisticLockResponse;
    kv_pessimistic_rollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse;
    kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse;
    kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse;
    kv_check_secondary_locks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse;
    kv_commit(CommitRequest) -> CommitResponse;
    kv_cleanup(CleanupRequest) -> CleanupResponse;
    kv_batch_get(BatchGetRequest) -> BatchGetResponse;
    kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse;
    kv_scan_lock(ScanLockRequest) -> ScanLockResponse;
    kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse;
    kv_delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
    raw_get(RawGetRequest) -> RawGetResponse;
    raw_batch_get(RawBatchGetRequest) -> RawBatchGetResponse;
    raw_put(RawPutRequest) -> RawPutResponse;
    raw_batch_put(RawBatchPutRequest) -> RawBatchPutResponse;
    raw_delete(RawDeleteRequest) -> RawDeleteResponse;
    raw_batch_delete(RawBatchDeleteRequest) -> RawBatchDeleteResponse;
    raw_scan(RawScanRequest) -> RawScanResponse;
    raw_delete_range(RawDeleteRangeRequest) -> RawDeleteRangeResponse;
    raw_batch_scan(RawBatchScanRequest) -> RawBatchScanResponse;
    raw_get_key_ttl(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse;
    raw_compare_and_swap(RawCasRequest) -> RawCasResponse;
    raw_checksum(RawChecksumRequest) -> RawChecksumResponse;
    raw_coprocessor(RawCoprocessorRequest) -> RawCoprocessorResponse;
    unsafe_destroy_range(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse;
    split_region(SplitRegionRequest) -> SplitRegionResponse;
    mvcc_get_by_key(MvccGetByKeyRequest) -> MvccGetByKeyResponse;
    export(ExportRequest) -> ExportResponse;
    get_lock_wait_info(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse;
    take_key_samples(TakeKeySamplesRequest) -> TakeKeySamplesResponse;
    read_index(ReadIndexRequest) -> ReadIndexResponse;
    get_health_feedback(GetHealthFeedbackRequest) -> GetHealthFeedbackResponse;
    coprocessor(coprocessor::Request) -> coprocessor::Response;
}
