//! The transport abstraction: gRPC, or direct calls into a store and PD in the same process.
//!
//! A transport delivers one request to one store or to the PD leader; it knows nothing of regions or retries.
//! The RPC lists are macros, so that implementations can dispatch without repeating them.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use rutile_base::future::MaybeReady;
use rutile_base::trace::SpanContext;
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::import_sstpb::{IngestResponse, MultiIngestRequest, SstMeta, WriteBatch, WriteResponse};
use rutile_proto::kvrpcpb::{
    CommandPri, Context, EventFeedRequest, EventFeedResponse, GetRequest, GetResponse,
};
use rutile_proto::release::Release;
use rutile_proto::{coprocessor, errorpb, kvrpcpb, pdpb};

use crate::error::TransportError;

/// Calls the given macro with every store RPC: `(Variant, Request, Response, method)`.
#[macro_export]
macro_rules! for_each_store_rpc {
    ($callback:ident) => {
        $callback! {
            (Get, kvrpcpb::GetRequest, kvrpcpb::GetResponse, kv_get),
            (BatchGet, kvrpcpb::BatchGetRequest, kvrpcpb::BatchGetResponse, kv_batch_get),
            (BatchReadIndex, kvrpcpb::BatchReadIndexRequest, kvrpcpb::BatchReadIndexResponse, batch_read_index),
            (Scan, kvrpcpb::ScanRequest, kvrpcpb::ScanResponse, kv_scan),
            (Prewrite, kvrpcpb::PrewriteRequest, kvrpcpb::PrewriteResponse, kv_prewrite),
            (Commit, kvrpcpb::CommitRequest, kvrpcpb::CommitResponse, kv_commit),
            (BatchRollback, kvrpcpb::BatchRollbackRequest, kvrpcpb::BatchRollbackResponse, kv_batch_rollback),
            (PessimisticLock, kvrpcpb::PessimisticLockRequest, kvrpcpb::PessimisticLockResponse, kv_pessimistic_lock),
            (PessimisticRollback, kvrpcpb::PessimisticRollbackRequest, kvrpcpb::PessimisticRollbackResponse, kv_pessimistic_rollback),
            (LockRead, kvrpcpb::LockReadRequest, kvrpcpb::LockReadResponse, kv_lock_read),
            (UpdateLocks, kvrpcpb::UpdateLocksRequest, kvrpcpb::UpdateLocksResponse, kv_update_locks),
            (TxnHeartBeat, kvrpcpb::TxnHeartBeatRequest, kvrpcpb::TxnHeartBeatResponse, kv_txn_heart_beat),
            (CheckTxnStatus, kvrpcpb::CheckTxnStatusRequest, kvrpcpb::CheckTxnStatusResponse, kv_check_txn_status),
            (CheckSecondaryLocks, kvrpcpb::CheckSecondaryLocksRequest, kvrpcpb::CheckSecondaryLocksResponse, kv_check_secondary_locks),
            (ResolveLock, kvrpcpb::ResolveLockRequest, kvrpcpb::ResolveLockResponse, kv_resolve_lock),
            (ScanLock, kvrpcpb::ScanLockRequest, kvrpcpb::ScanLockResponse, kv_scan_lock),
            (DeleteRange, kvrpcpb::DeleteRangeRequest, kvrpcpb::DeleteRangeResponse, kv_delete_range),
            (UnsafeDestroyRange, kvrpcpb::UnsafeDestroyRangeRequest, kvrpcpb::UnsafeDestroyRangeResponse, unsafe_destroy_range),
            (SplitRegion, kvrpcpb::SplitRegionRequest, kvrpcpb::SplitRegionResponse, split_region),
            (MvccGetByKey, kvrpcpb::MvccGetByKeyRequest, kvrpcpb::MvccGetByKeyResponse, mvcc_get_by_key),
            (GetLockWaitInfo, kvrpcpb::GetLockWaitInfoRequest, kvrpcpb::GetLockWaitInfoResponse, get_lock_wait_info),
            (Export, kvrpcpb::ExportRequest, kvrpcpb::ExportResponse, export),
            (SampleRows, kvrpcpb::SampleRowsRequest, kvrpcpb::SampleRowsResponse, sample_rows),
            (TakeKeySamples, kvrpcpb::TakeKeySamplesRequest, kvrpcpb::TakeKeySamplesResponse, take_key_samples),
            (Coprocessor, coprocessor::Request, coprocessor::Response, coprocessor),
            (RawGet, kvrpcpb::RawGetRequest, kvrpcpb::RawGetResponse, raw_get),
            (RawPut, kvrpcpb::RawPutRequest, kvrpcpb::RawPutResponse, raw_put),
            (RawCompareAndSwap, kvrpcpb::RawCasRequest, kvrpcpb::RawCasResponse, raw_compare_and_swap),
        }
    };
}

/// Calls the given macro with every unary PD RPC: `(Variant, Request, Response, method)`.
#[macro_export]
macro_rules! for_each_pd_rpc {
    ($callback:ident) => {
        $callback! {
            (GetMembers, pdpb::GetMembersRequest, pdpb::GetMembersResponse, get_members),
            (GetRegion, pdpb::GetRegionRequest, pdpb::GetRegionResponse, get_region),
            (GetPrevRegion, pdpb::GetRegionRequest, pdpb::GetRegionResponse, get_prev_region),
            (GetRegionById, pdpb::GetRegionByIdRequest, pdpb::GetRegionResponse, get_region_by_id),
            (ScanRegions, pdpb::ScanRegionsRequest, pdpb::ScanRegionsResponse, scan_regions),
            (ScatterRegion, pdpb::ScatterRegionRequest, pdpb::ScatterRegionResponse, scatter_region),
            (GetOperator, pdpb::GetOperatorRequest, pdpb::GetOperatorResponse, get_operator),
            (GetStore, pdpb::GetStoreRequest, pdpb::GetStoreResponse, get_store),
            (GetAllStores, pdpb::GetAllStoresRequest, pdpb::GetAllStoresResponse, get_all_stores),
            (GetGcSafePoint, pdpb::GetGcSafePointRequest, pdpb::GetGcSafePointResponse, get_gc_safe_point),
            (UpdateGcSafePoint, pdpb::UpdateGcSafePointRequest, pdpb::UpdateGcSafePointResponse, update_gc_safe_point),
            (UpdateServiceGcSafePoint, pdpb::UpdateServiceGcSafePointRequest, pdpb::UpdateServiceGcSafePointResponse, update_service_gc_safe_point),
            (RenewLease, pdpb::RenewLeaseRequest, pdpb::RenewLeaseResponse, renew_lease),
            (GetClock, pdpb::GetClockRequest, pdpb::GetClockResponse, get_clock),
        }
    };
}

/// Calls the function of a [`LocalStore`] for an RPC, if it has one.
macro_rules! call_local {
    (Get, $store:ident, $request:ident) => {
        Some($store.get($request))
    };
    (BatchGet, $store:ident, $request:ident) => {
        Some($store.batch_get($request))
    };
    (Scan, $store:ident, $request:ident) => {
        Some($store.scan($request))
    };
    (LockRead, $store:ident, $request:ident) => {
        Some($store.lock_read($request))
    };
    ($other:ident, $store:ident, $request:ident) => {
        None
    };
}

macro_rules! define_store_rpcs {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        /// A request to a store.
        #[allow(missing_docs, clippy::large_enum_variant)]
        #[derive(Clone, Debug)]
        pub enum StoreRequest { $($variant($request),)* }

        /// A store's response, of the same variant as the request.
        #[allow(missing_docs, clippy::large_enum_variant)]
        #[derive(Clone, Debug)]
        pub enum StoreResponse { $($variant($response),)* }

        impl StoreRequest {
            /// Returns the RPC name, for logs and metrics.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $(StoreRequest::$variant(_) => stringify!($method),)* }
            }

            pub(crate) fn context_mut(&mut self) -> &mut Option<Context> {
                match self { $(StoreRequest::$variant(request) => &mut request.context,)* }
            }
        }

        $(impl StoreRpc for $request {
            type Response = $response;

            fn set_context(&mut self, context: Context) {
                self.context = Some(context);
            }

            fn into_request(self) -> StoreRequest {
                StoreRequest::$variant(self)
            }

            fn from_response(response: StoreResponse) -> Option<Self::Response> {
                match response {
                    StoreResponse::$variant(response) => Some(response),
                    _ => None,
                }
            }

            fn call_local<'a>(&'a self, _store: &'a dyn LocalStore) -> Option<MaybeReady<'a, Self::Response>> {
                call_local!($variant, _store, self)
            }

            fn take_region_error(response: &mut Self::Response) -> Option<Box<errorpb::Error>> {
                response.region_error.take()
            }
        })*
    };
}

macro_rules! define_pd_rpcs {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        /// A request to the placement driver.
        #[allow(missing_docs, clippy::large_enum_variant)]
        #[derive(Clone, Debug)]
        pub enum PdRequest { $($variant($request),)* }

        /// PD's response, of the same variant as the request.
        #[allow(missing_docs, clippy::large_enum_variant)]
        #[derive(Clone, Debug)]
        pub enum PdResponse { $($variant($response),)* }

        impl PdRequest {
            /// Returns the RPC name, for traces.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $(PdRequest::$variant(_) => stringify!($method),)* }
            }

            pub(crate) fn header_mut(&mut self) -> &mut Option<pdpb::RequestHeader> {
                match self { $(PdRequest::$variant(request) => &mut request.header,)* }
            }
        }
    };
}

/// A request addressed to a region.
pub trait StoreRpc: Clone + Send + Sync {
    /// The response type.
    type Response: Send;

    /// Sets region, epoch and peer.
    fn set_context(&mut self, context: Context);
    /// Wraps the request for the transport.
    fn into_request(self) -> StoreRequest;
    /// Unwraps the response, or returns `None` if it belongs to another RPC.
    fn from_response(response: StoreResponse) -> Option<Self::Response>;
    /// Passes the request to a store in this process, if it has a function for this RPC.
    fn call_local<'a>(&'a self, store: &'a dyn LocalStore) -> Option<MaybeReady<'a, Self::Response>>;
    /// Takes the region error out of the response.
    fn take_region_error(response: &mut Self::Response) -> Option<Box<errorpb::Error>>;
}

for_each_store_rpc!(define_store_rpcs);
for_each_pd_rpc!(define_pd_rpcs);

/// The responses of an `EventFeed` call.
pub type FeedResponses = BoxStream<'static, Result<EventFeedResponse, TransportError>>;

/// A store in this process. It serves the RPCs that seldom wait as functions of borrowed requests, which are
/// the same functions that serve them over gRPC.
pub trait LocalStore: Send + Sync {
    /// Serves `KvGet`.
    fn get<'a>(&'a self, request: &'a GetRequest) -> MaybeReady<'a, GetResponse>;
    /// Serves `KvBatchGet`.
    fn batch_get<'a>(
        &'a self,
        request: &'a kvrpcpb::BatchGetRequest,
    ) -> MaybeReady<'a, kvrpcpb::BatchGetResponse>;
    /// Serves `KvScan`.
    fn scan<'a>(&'a self, request: &'a kvrpcpb::ScanRequest) -> MaybeReady<'a, kvrpcpb::ScanResponse>;
    /// Serves `KvLockRead`.
    fn lock_read<'a>(
        &'a self,
        request: &'a kvrpcpb::LockReadRequest,
    ) -> MaybeReady<'a, kvrpcpb::LockReadResponse>;
}

/// Delivers requests to the placement driver's leader and to stores.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Returns the id of the connected cluster.
    fn cluster_id(&self) -> ClusterId;

    /// Allocates `count` timestamps without waiting and returns the largest. Only possible if PD runs in this
    /// process.
    fn try_tso(&self, _count: u32) -> Option<Timestamp> {
        None
    }

    /// Returns whether PD's leader is in this process.
    fn is_pd_local(&self) -> bool {
        false
    }

    /// Allocates `count` consecutive timestamps within one millisecond and returns the largest.
    ///
    /// # Errors
    ///
    /// Fails if the PD leader is unreachable or rejects the request.
    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError>;

    /// Like [`Transport::tso`], for a batch with traced statements. `callers` are their spans.
    ///
    /// # Errors
    ///
    /// Fails like [`Transport::tso`].
    async fn traced_tso(&self, count: u32, _callers: &[SpanContext]) -> Result<Timestamp, TransportError> {
        self.tso(count).await
    }

    /// Sends one request to the PD leader.
    ///
    /// # Errors
    ///
    /// Fails if the PD leader is unreachable or rejects the call.
    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError>;

    /// Returns a store, if it runs in this process.
    fn in_process(&self, _store: StoreId) -> Option<&dyn LocalStore> {
        None
    }

    /// Returns the store in this process, if the others are reached over the network.
    fn local_store(&self) -> Option<StoreId> {
        None
    }

    /// Waits until the replica on the [local store](Transport::local_store) has applied a read index. Returns
    /// false if it cannot do that soon. Cancel-safe.
    async fn catch_up(&self, _read_index: kvrpcpb::RegionReadIndex) -> bool {
        false
    }

    /// Returns the value that a replica in this process has for `key`, which may be stale, unless the store
    /// of its `leader` runs in this process too.
    fn peek(&self, _leader: StoreId, _key: &Bytes) -> Option<Bytes> {
        None
    }

    /// Sends one request to a store.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or the response is lost.
    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError>;

    /// Sends the prewrites, or the commits, of one transaction to a store as one request, and returns their results
    /// in order. That is only cheaper than sending each by itself: any subset of them may be executed, in any order.
    async fn store_together(
        &self,
        store: StoreId,
        requests: Vec<StoreRequest>,
    ) -> Vec<Result<StoreResponse, TransportError>> {
        futures::future::join_all(requests.into_iter().map(|request| self.store(store, request))).await
    }

    /// Makes a store write one region's committed pairs, sorted by key, into SST files.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or the transport does not support uploads.
    async fn write_files(
        &self,
        store: StoreId,
        _priority: CommandPri,
        _meta: SstMeta,
        _batches: Vec<WriteBatch>,
    ) -> Result<WriteResponse, TransportError> {
        Err(TransportError::not_sent(format!("this transport cannot upload SST files to store {store}")))
    }

    /// Makes the region's leader on `store` ingest previously written SST files.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or the transport does not support ingestion.
    async fn ingest(
        &self,
        store: StoreId,
        _request: MultiIngestRequest,
    ) -> Result<IngestResponse, TransportError> {
        Err(TransportError::not_sent(format!("this transport cannot ingest SST files on store {store}")))
    }

    /// Subscribes to the changes of regions that `store` leads.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or the transport does not support change feeds.
    async fn event_feed(
        &self,
        store: StoreId,
        _request: EventFeedRequest,
    ) -> Result<FeedResponses, TransportError> {
        Err(TransportError::not_sent(format!("this transport cannot read the change feed of store {store}")))
    }

    /// Returns a transport to the same cluster with its own connections, opened lazily by the first caller.
    /// Returns `None` for transports without connections.
    fn with_dedicated_connections(&self) -> Option<Arc<dyn Transport>> {
        None
    }

    /// Notes the release that the cluster has enabled, which decides whether requests can name their spans.
    fn set_release(&self, _release: Release) {}

    /// Drops the connections to a store, whose address may have changed.
    fn invalidate_store(&self, _store: StoreId) {}

    /// Returns the time without a response after which a client asks PD whether the store has been replaced.
    /// Returns `None` if the transport soon gives up by itself, or if no other store could take over.
    fn slow_request_limit(&self) -> Option<Duration> {
        None
    }

    /// Returns for how long the store in this process has been waiting for its disk, if other nodes could
    /// take over.
    fn local_stall(&self) -> Duration {
        Duration::ZERO
    }

    /// Makes this transport and the dedicated transports derived from it report
    /// [`Transport::is_waiting_for_disks`]. Tools do not call it, so they still give up.
    fn wait_out_stalls(&self) {}

    /// Sets whether the PD requests of this transport and the dedicated transports derived from it wait until
    /// PD has a leader, instead of failing.
    fn set_waits_for_pd_leader(&self, _waits: bool) {}

    /// Returns whether the cluster seems to be unavailable because of stalled disks. Its clients' time limits
    /// do not run meanwhile.
    fn is_waiting_for_disks(&self) -> bool {
        false
    }
}
