//! gRPC bindings for [`Service`].

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use rutile_kv_engine::blocking_reads::detect_polls;
use rutile_kv_txn::feed::event_feed;
use rutile_net::{AccessPolicy, CertRole, ClientAuth};
use rutile_proto::coprocessor;
use rutile_proto::import_sstpb::import_sst_server::ImportSstServer;
use rutile_proto::kvrpcpb::*;
use rutile_proto::raft_serverpb::{Done, RaftMessage, SnapshotChunk};
use rutile_proto::tikvpb::tikv_server::{Tikv, TikvServer};
use rutile_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse, BatchRaftMessage};
use tonic::{Request, Response, Status, Streaming};

use super::batch_commands;
use super::client_service::ClientService;
use super::cluster_id::check_cluster;
use super::import::ImportService;
use super::service::Service;
use super::spans;

/// Maximum request size in bytes. One `BatchCommands` message carries up to 128 requests.
const MESSAGE_SIZE_BYTES_MAX: usize = 256 << 20;

/// Access policy of the gRPC port. Methods that are not listed are restricted to cluster nodes.
pub(super) const ACCESS_POLICY: AccessPolicy =
    AccessPolicy { client_auth: ClientAuth::Required, required_role: role_for };

fn role_for(path: &str) -> CertRole {
    match path.rsplit_once('/').unwrap_or_default() {
        ("/grpc.health.v1.Health", _)
        | ("/tikvpb.Tikv", "BatchCommands" | "EventFeed" | "GetStoreSafeTS" | "KvGC") => CertRole::Client,
        ("/tikvpb.Tikv", method) if CLIENT_METHODS.contains(&method) => CertRole::Client,
        (
            "/tikvpb.Tikv",
            "SplitRegion" | "UnsafeDestroyRange" | "MvccGetByKey" | "GetLockWaitInfo" | "Export"
            | "SampleRows",
        )
        | ("/import_sstpb.ImportSST" | "", _) => CertRole::Admin,
        _ => CertRole::Node,
    }
}

/// Returns whether the caller is confined to [`ClientService`]. This includes a caller of unknown role.
fn is_client<T>(request: &Request<T>) -> bool {
    request.extensions().get::<CertRole>().is_none_or(|role| *role < CertRole::Admin)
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

macro_rules! unary {
    (
        for_clients { $($method:literal => $open:ident($open_request:ty) -> $open_response:ty;)* }
        privileged { $($name:ident($request:ty) -> $response:ty;)* }
    ) => {
        /// The unary methods that [`ClientService`] serves for callers with a client certificate.
        const CLIENT_METHODS: &[&str] = &[$($method),*];

        #[tonic::async_trait]
        impl Tikv for GrpcService {
            $(async fn $open(
                &self,
                request: Request<$open_request>,
            ) -> Result<Response<$open_response>, Status> {
                let is_client = is_client(&request);
                let request = request.into_inner();
                check_cluster(&self.service, request.context.as_ref())?;
                let _span = spans::of_remote_request(stringify!($open), request.context.as_ref(), is_client);
                let response = if is_client {
                    detect_polls(Box::pin(ClientService(&self.service).$open(request))).await
                } else {
                    detect_polls(Box::pin(self.service.$open(request))).await
                };
                Ok(Response::new(response))
            })*

            $(async fn $name(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                let request = request.into_inner();
                check_cluster(&self.service, request.context.as_ref())?;
                let _span = spans::of_remote_request(stringify!($name), request.context.as_ref(), false);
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

            type EventFeedStream = Pin<Box<dyn Stream<Item = Result<EventFeedResponse, Status>> + Send>>;

            async fn event_feed(
                &self,
                request: Request<EventFeedRequest>,
            ) -> Result<Response<Self::EventFeedStream>, Status> {
                let is_client = is_client(&request);
                let request = request.into_inner();
                for subscription in &request.subscriptions {
                    check_cluster(&self.service, subscription.context.as_ref())?;
                }
                Ok(Response::new(Box::pin(event_feed(self.service.scheduler(), request, is_client).map(Ok))))
            }

            type BatchCommandsStream = Pin<Box<dyn Stream<Item = Result<BatchCommandsResponse, Status>> + Send>>;

            async fn batch_commands(
                &self,
                request: Request<Streaming<BatchCommandsRequest>>,
            ) -> Result<Response<Self::BatchCommandsStream>, Status> {
                let is_client = is_client(&request);
                let responses = batch_commands::serve(self.service.clone(), is_client, request.into_inner());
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
    for_clients {
        "KvGet" => kv_get(GetRequest) -> GetResponse;
        "KvScan" => kv_scan(ScanRequest) -> ScanResponse;
        "KvPrewrite" => kv_prewrite(PrewriteRequest) -> PrewriteResponse;
        "KvPessimisticLock" => kv_pessimistic_lock(PessimisticLockRequest) -> PessimisticLockResponse;
        "KVPessimisticRollback" => kv_pessimistic_rollback(PessimisticRollbackRequest)
            -> PessimisticRollbackResponse;
        "KvLockRead" => kv_lock_read(LockReadRequest) -> LockReadResponse;
        "KvUpdateLocks" => kv_update_locks(UpdateLocksRequest) -> UpdateLocksResponse;
        "KvTxnHeartBeat" => kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse;
        "KvCheckTxnStatus" => kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse;
        "KvCheckSecondaryLocks" => kv_check_secondary_locks(CheckSecondaryLocksRequest)
            -> CheckSecondaryLocksResponse;
        "KvCommit" => kv_commit(CommitRequest) -> CommitResponse;
        "KvCleanup" => kv_cleanup(CleanupRequest) -> CleanupResponse;
        "KvBatchGet" => kv_batch_get(BatchGetRequest) -> BatchGetResponse;
        "KvBatchRollback" => kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse;
        "KvScanLock" => kv_scan_lock(ScanLockRequest) -> ScanLockResponse;
        "KvResolveLock" => kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse;
        "KvDeleteRange" => kv_delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
        "RawGet" => raw_get(RawGetRequest) -> RawGetResponse;
        "RawBatchGet" => raw_batch_get(RawBatchGetRequest) -> RawBatchGetResponse;
        "RawPut" => raw_put(RawPutRequest) -> RawPutResponse;
        "RawBatchPut" => raw_batch_put(RawBatchPutRequest) -> RawBatchPutResponse;
        "RawDelete" => raw_delete(RawDeleteRequest) -> RawDeleteResponse;
        "RawBatchDelete" => raw_batch_delete(RawBatchDeleteRequest) -> RawBatchDeleteResponse;
        "RawScan" => raw_scan(RawScanRequest) -> RawScanResponse;
        "RawDeleteRange" => raw_delete_range(RawDeleteRangeRequest) -> RawDeleteRangeResponse;
        "RawBatchScan" => raw_batch_scan(RawBatchScanRequest) -> RawBatchScanResponse;
        "RawGetKeyTTL" => raw_get_key_ttl(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse;
        "RawCompareAndSwap" => raw_compare_and_swap(RawCasRequest) -> RawCasResponse;
        "RawChecksum" => raw_checksum(RawChecksumRequest) -> RawChecksumResponse;
        "RawCoprocessor" => raw_coprocessor(RawCoprocessorRequest) -> RawCoprocessorResponse;
        "GetHealthFeedback" => get_health_feedback(GetHealthFeedbackRequest) -> GetHealthFeedbackResponse;
        "Coprocessor" => coprocessor(coprocessor::Request) -> coprocessor::Response;
    }
    privileged {
        unsafe_destroy_range(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse;
        split_region(SplitRegionRequest) -> SplitRegionResponse;
        mvcc_get_by_key(MvccGetByKeyRequest) -> MvccGetByKeyResponse;
        export(ExportRequest) -> ExportResponse;
        sample_rows(SampleRowsRequest) -> SampleRowsResponse;
        get_lock_wait_info(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse;
        take_key_samples(TakeKeySamplesRequest) -> TakeKeySamplesResponse;
        read_index(ReadIndexRequest) -> ReadIndexResponse;
        batch_read_index(BatchReadIndexRequest) -> BatchReadIndexResponse;
    }
}
