//! PD's gRPC services, and the router that combines them with the HTTP API.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use rutile_base::trace::{Span, SpanKind};
use rutile_proto::etcdserverpb::cluster_server::{Cluster, ClusterServer};
use rutile_proto::etcdserverpb::kv_server::{Kv, KvServer};
use rutile_proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use rutile_proto::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use rutile_proto::etcdserverpb::watch_server::{Watch, WatchServer};
use rutile_proto::etcdserverpb::{self, *};
use rutile_proto::health::health_check_response::ServingStatus;
use rutile_proto::health::health_server::{Health, HealthServer};
use rutile_proto::health::{HealthCheckRequest, HealthCheckResponse};
use rutile_proto::keyspacepb::keyspace_server::{Keyspace, KeyspaceServer};
use rutile_proto::keyspacepb::{LoadKeyspaceRequest, LoadKeyspaceResponse};
use rutile_proto::meta_storagepb::meta_storage_server::MetaStorageServer;
use rutile_proto::pdpb::pd_server::{Pd, PdServer};
use rutile_proto::pdpb::*;
use rutile_proto::resource_manager::resource_manager_server::ResourceManagerServer;
use tonic::{Request, Response, Status, Streaming};

use super::etcd_api::EtcdService;
use super::{PdService, audit, completion, forward, http, meta_storage, watch};

/// Maximum request size, large enough for an etcd transaction or a long split report.
const MESSAGE_SIZE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of traced statements that get a span for one request.
const CALLER_SPANS_MAX: usize = 64;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Builds the router for the client port.
pub fn router(service: Arc<PdService>) -> axum::Router {
    let api = Api(service.clone());
    let etcd = EtcdApi(Arc::new(EtcdService::new(
        service.roster.clone(),
        service.role.clone(),
        service.metrics.clone(),
    )));
    tonic::service::Routes::new(PdServer::new(api.clone()).max_decoding_message_size(MESSAGE_SIZE_BYTES_MAX))
        .add_service(KeyspaceServer::new(api.clone()))
        .add_service(KvServer::new(etcd.clone()).max_decoding_message_size(MESSAGE_SIZE_BYTES_MAX))
        .add_service(WatchServer::new(etcd.clone()))
        .add_service(LeaseServer::new(etcd.clone()))
        .add_service(ClusterServer::new(etcd.clone()))
        .add_service(MaintenanceServer::new(etcd.clone()))
        .add_service(HealthServer::new(api))
        .add_service(MetaStorageServer::new(meta_storage::MetaStorageApi(etcd.0.clone())))
        .add_service(ResourceManagerServer::new(meta_storage::MetaStorageApi(etcd.0.clone())))
        .prepare()
        .into_axum_router()
        .merge(http::router(service.clone()))
        .merge(rutile_net::Vitals::router())
        .layer(axum::middleware::from_fn(audit::log_change))
        .layer(axum::middleware::from_fn(completion::run_to_completion))
        .layer(axum::middleware::from_fn_with_state(service, forward::forward_to_leader))
}

#[derive(Clone)]
struct Api(Arc<PdService>);

#[derive(Clone)]
struct EtcdApi(Arc<EtcdService>);

/// Starts a span for each traced statement that waits for a request. Several can share a TSO request.
fn start_spans(name: &'static str, header: Option<&RequestHeader>) -> Vec<Span> {
    let callers = header.map_or(&[][..], |header| &header.caller_spans[..]);
    callers.iter().take(CALLER_SPANS_MAX).map(|caller| Span::serve(SpanKind::Pd, name, caller)).collect()
}

/// Implements unary methods. `#[traced]` is for those whose requests have a `RequestHeader`.
macro_rules! unary {
    (#[traced] $($method:ident, $to:ident, $request:ty, $response:ty;)*) => {
        unary! { @methods $($method, $to, $request, $response,
            |request: &$request| start_spans(stringify!($method), request.header.as_ref());)* }
    };
    (@methods $($method:ident, $to:ident, $request:ty, $response:ty, $start_spans:expr;)*) => {
        $(
            // This is the expansion of an `async fn` under `async_trait`, which does not process macro
            // invocations.
            fn $method<'a, 'b>(
                &'a self,
                request: Request<$request>,
            ) -> Pin<Box<dyn Future<Output = Result<Response<$response>, Status>> + Send + 'b>>
            where
                'a: 'b,
                Self: 'b,
            {
                Box::pin(async move {
                    let start: fn(&$request) -> Vec<Span> = $start_spans;
                    let _spans = start(request.get_ref());
                    self.0.$to(request.into_inner()).await.map(Response::new)
                })
            }
        )*
    };
    ($($method:ident, $to:ident, $request:ty, $response:ty;)*) => {
        unary! { @methods $($method, $to, $request, $response, |_| Vec::new();)* }
    };
}

#[tonic::async_trait]
impl Pd for Api {
    unary! {
        #[traced]
        get_members, get_members, GetMembersRequest, GetMembersResponse;
        bootstrap, bootstrap, BootstrapRequest, BootstrapResponse;
        is_bootstrapped, is_bootstrapped, IsBootstrappedRequest, IsBootstrappedResponse;
        alloc_id, alloc_id, AllocIdRequest, AllocIdResponse;
        get_store, get_store, GetStoreRequest, GetStoreResponse;
        put_store, put_store, PutStoreRequest, PutStoreResponse;
        get_all_stores, get_all_stores, GetAllStoresRequest, GetAllStoresResponse;
        store_heartbeat, store_heartbeat, StoreHeartbeatRequest, StoreHeartbeatResponse;
        get_region, get_region, GetRegionRequest, GetRegionResponse;
        get_prev_region, get_prev_region, GetRegionRequest, GetRegionResponse;
        get_region_by_id, get_region_by_id, GetRegionByIdRequest, GetRegionResponse;
        scan_regions, scan_regions, ScanRegionsRequest, ScanRegionsResponse;
        batch_scan_regions, batch_scan_regions, BatchScanRegionsRequest, BatchScanRegionsResponse;
        ask_batch_split, ask_batch_split, AskBatchSplitRequest, AskBatchSplitResponse;
        report_batch_split, report_batch_split, ReportBatchSplitRequest, ReportBatchSplitResponse;
        scatter_region, scatter_region, ScatterRegionRequest, ScatterRegionResponse;
        split_regions, split_regions, SplitRegionsRequest, SplitRegionsResponse;
        split_and_scatter_regions, split_and_scatter_regions,
            SplitAndScatterRegionsRequest, SplitAndScatterRegionsResponse;
        get_operator, get_operator, GetOperatorRequest, GetOperatorResponse;
        get_gc_safe_point, get_gc_safe_point, GetGcSafePointRequest, GetGcSafePointResponse;
        update_gc_safe_point, update_gc_safe_point, UpdateGcSafePointRequest, UpdateGcSafePointResponse;
        update_service_gc_safe_point, update_service_gc_safe_point,
            UpdateServiceGcSafePointRequest, UpdateServiceGcSafePointResponse;
        is_snapshot_recovering, is_snapshot_recovering, IsSnapshotRecoveringRequest, IsSnapshotRecoveringResponse;
        report_min_resolved_ts, report_min_resolved_ts, ReportMinResolvedTsRequest, ReportMinResolvedTsResponse;
        get_gc_state, get_gc_state, GetGcStateRequest, GetGcStateResponse;
        advance_txn_safe_point, advance_txn_safe_point, AdvanceTxnSafePointRequest, AdvanceTxnSafePointResponse;
        renew_lease, renew_lease, RenewLeaseRequest, RenewLeaseResponse;
        get_clock, get_clock, GetClockRequest, GetClockResponse;
    }

    unary! { get_cluster_info, get_cluster_info, GetClusterInfoRequest, GetClusterInfoResponse; }

    type TsoStream = ResponseStream<TsoResponse>;

    /// Sends one response per request, in order. The response headers are sent before the first request is
    /// read.
    async fn tso(
        &self,
        request: Request<Streaming<TsoRequest>>,
    ) -> Result<Response<Self::TsoStream>, Status> {
        let service = self.0.clone();
        let responses = request.into_inner().then(move |request| {
            let service = service.clone();
            async move {
                let request = request?;
                let _spans = start_spans("tso", request.header.as_ref());
                service.tso(request).await
            }
        });
        Ok(Response::new(Box::pin(until_error(responses))))
    }

    type RegionHeartbeatStream = ResponseStream<RegionHeartbeatResponse>;

    async fn region_heartbeat(
        &self,
        request: Request<Streaming<RegionHeartbeatRequest>>,
    ) -> Result<Response<Self::RegionHeartbeatStream>, Status> {
        Ok(Response::new(Box::pin(self.0.clone().region_heartbeats(request.into_inner()))))
    }
}

/// Ends a stream after its first error, as gRPC does.
fn until_error<T: Send + 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send,
) -> impl Stream<Item = Result<T, Status>> + Send {
    responses.scan(false, |failed, response| {
        let end = *failed;
        *failed = response.is_err();
        std::future::ready((!end).then_some(response))
    })
}

#[tonic::async_trait]
impl Keyspace for Api {
    unary! { load_keyspace, load_keyspace, LoadKeyspaceRequest, LoadKeyspaceResponse; }
}

#[tonic::async_trait]
impl Kv for EtcdApi {
    unary! {
        range, range, RangeRequest, RangeResponse;
        put, put, PutRequest, PutResponse;
        delete_range, delete_range, DeleteRangeRequest, DeleteRangeResponse;
        txn, txn, TxnRequest, TxnResponse;
        compact, compact, CompactionRequest, CompactionResponse;
    }
}

#[tonic::async_trait]
impl Watch for EtcdApi {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(Box::pin(watch::run(self.0.clone(), request.into_inner()))))
    }
}

#[tonic::async_trait]
impl Lease for EtcdApi {
    unary! {
        lease_grant, lease_grant, LeaseGrantRequest, LeaseGrantResponse;
        lease_revoke, lease_revoke, LeaseRevokeRequest, LeaseRevokeResponse;
        lease_time_to_live, lease_time_to_live, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse;
        lease_leases, lease_leases, LeaseLeasesRequest, LeaseLeasesResponse;
    }

    type LeaseKeepAliveStream = ResponseStream<LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let service = self.0.clone();
        let responses = request
            .into_inner()
            .map(move |request| request.and_then(|request| service.lease_keep_alive(request.id)));
        Ok(Response::new(Box::pin(until_error(responses))))
    }
}

#[tonic::async_trait]
impl Cluster for EtcdApi {
    unary! { member_list, member_list, etcdserverpb::MemberListRequest, etcdserverpb::MemberListResponse; }
}

#[tonic::async_trait]
impl Maintenance for EtcdApi {
    unary! {
        alarm, alarm, AlarmRequest, AlarmResponse;
        status, status, StatusRequest, StatusResponse;
        defragment, defragment, DefragmentRequest, DefragmentResponse;
        hash_kv, hash, HashKvRequest, HashKvResponse;
        move_leader, move_leader, MoveLeaderRequest, MoveLeaderResponse;
    }
}

#[tonic::async_trait]
impl Health for Api {
    async fn check(
        &self,
        _request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        Ok(Response::new(HealthCheckResponse { status: ServingStatus::Serving as i32 }))
    }

    type WatchStream = ResponseStream<HealthCheckResponse>;

    async fn watch(
        &self,
        _request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let serving = HealthCheckResponse { status: ServingStatus::Serving as i32 };
        let stream = futures::stream::once(std::future::ready(Ok(serving))).chain(futures::stream::pending());
        Ok(Response::new(Box::pin(stream)))
    }
}
