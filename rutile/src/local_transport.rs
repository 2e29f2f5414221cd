//! In-process transport for the KV client. It calls this process's PD and stores directly, without sockets,
//! serialization or a thread switch. In a node, it reaches the rest of the cluster over gRPC.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt};
use rutile_base::future::{MaybeReady, boxed};
use rutile_base::trace::{Span, SpanContext, SpanKind};
use rutile_client::{
    FeedResponses, LocalStore, PdRequest, PdResponse, StoreRequest, StoreResponse, Transport, TransportError,
};
use rutile_kv_engine::blocking_reads::{detect_plain, detect_polls};
use rutile_kv_raftstore::store::together::propose_together;
use rutile_kv_server::service::Service;
use rutile_kv_server::spans;
use rutile_kv_txn::feed::event_feed;
use rutile_kv_txn::read::peek::peek;
use rutile_kv_txn::read::replica::catch_up;
use rutile_pd::PdService;
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::import_sstpb::{IngestResponse, MultiIngestRequest, SstMeta, WriteBatch, WriteResponse};
use rutile_proto::kvrpcpb::{self, CommandPri, GetRequest, GetResponse};
use rutile_proto::liveness::STALL_SUSPECTED;
use rutile_proto::release::Release;
use rutile_proto::{coprocessor, pdpb};

type StoreCall<'a> = BoxFuture<'a, Result<StoreResponse, TransportError>>;

/// A transport that calls a placement driver and stores in the same process.
#[derive(Clone)]
pub struct LocalTransport {
    cluster_id: ClusterId,
    pd: Arc<PdService>,
    stores: Vec<InProcessStore>,
    /// The connections of a node to the rest of its cluster.
    remote: Option<Arc<dyn Transport>>,
}

impl LocalTransport {
    /// Creates a transport for these services. Returns `None` if PD has no cluster id yet.
    pub fn new(pd: Arc<PdService>, stores: impl IntoIterator<Item = (StoreId, Service)>) -> Option<Self> {
        let cluster_id = ClusterId::new(pd.cluster_id())?;
        let stores = stores.into_iter().map(|(id, service)| InProcessStore { id, service }).collect();
        Some(LocalTransport { cluster_id, pd, stores, remote: None })
    }

    /// Sends the requests for other stores and for another PD leader to `transport`.
    #[must_use]
    pub fn with_remote(self, transport: Arc<dyn Transport>) -> Self {
        LocalTransport { remote: Some(transport), ..self }
    }

    fn service(&self, store: StoreId) -> Option<&Service> {
        self.stores.iter().find(|local| local.id == store).map(|local| &local.service)
    }

    fn services(&self) -> impl Iterator<Item = &Service> {
        self.stores.iter().map(|local| &local.service)
    }

    /// Returns the transport to a store that is not in this process.
    fn remote_store(&self, store: StoreId) -> Result<&dyn Transport, TransportError> {
        let missing = || TransportError::not_sent(format!("store {store} is not in this process"));
        let remote = self.remote.as_ref().ok_or_else(missing)?;
        Ok(&**remote)
    }

    /// Returns the transport to the PD leader, unless the leader is in this process.
    fn remote_pd(&self) -> Option<&dyn Transport> {
        let remote = self.remote.as_ref().filter(|_| !self.pd.is_leader())?;
        Some(&**remote)
    }

    /// Returns the longest time for which a store in this process has been waiting for its disk.
    fn stores_stalled_for(&self) -> Duration {
        self.services().map(Service::stalled_for).max().unwrap_or_default()
    }
}

#[derive(Clone)]
struct InProcessStore {
    id: StoreId,
    service: Service,
}

/// Makes a call, and later its wait, in the scope in which reads from the disk are detected.
fn detecting_reads<'a, T: 'a>(
    name: &'static str,
    context: Option<&'a kvrpcpb::Context>,
    call: impl FnOnce() -> MaybeReady<'a, T>,
) -> MaybeReady<'a, T> {
    let span = spans::of_local_request(name, context);
    match detect_plain(call) {
        MaybeReady::Waiting(rest) => {
            // The caller may drop the future, and make the call again.
            span.discard();
            MaybeReady::Waiting(Box::pin(async move {
                let _span = spans::of_local_request(name, context);
                detect_polls(rest).await
            }))
        }
        ready => ready,
    }
}

impl LocalStore for InProcessStore {
    fn get<'a>(&'a self, request: &'a GetRequest) -> MaybeReady<'a, GetResponse> {
        detecting_reads("kv_get", request.context.as_ref(), || self.service.get(request))
    }

    fn batch_get<'a>(
        &'a self,
        request: &'a kvrpcpb::BatchGetRequest,
    ) -> MaybeReady<'a, kvrpcpb::BatchGetResponse> {
        detecting_reads("kv_batch_get", request.context.as_ref(), || self.service.batch_get(request))
    }

    fn scan<'a>(&'a self, request: &'a kvrpcpb::ScanRequest) -> MaybeReady<'a, kvrpcpb::ScanResponse> {
        detecting_reads("kv_scan", request.context.as_ref(), || self.service.scan(request))
    }

    fn lock_read<'a>(
        &'a self,
        request: &'a kvrpcpb::LockReadRequest,
    ) -> MaybeReady<'a, kvrpcpb::LockReadResponse> {
        detecting_reads("kv_lock_read", request.context.as_ref(), || self.service.lock_read(request))
    }
}

macro_rules! dispatch_pd {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch_pd(service: &PdService, request: PdRequest) -> Result<PdResponse, tonic::Status> {
            Ok(match request {
                $(PdRequest::$variant(request) => {
                    let request: $request = request;
                    let response: $response = service.$method(request).await?;
                    PdResponse::$variant(response)
                })*
            })
        }
    };
}

macro_rules! dispatch_store {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        /// Boxes each call separately. Otherwise every request would build and move a future as large as the
        /// largest.
        fn dispatch_store(service: &Service, request: StoreRequest) -> StoreCall<'_> {
            match request {
                $(StoreRequest::$variant(request) => boxed(|| async move {
                    let request: $request = request;
                    let _span = spans::of_local_request(stringify!($method), request.context.as_ref());
                    let call = pin!(service.$method(request));
                    let response: $response = detect_polls(call).await;
                    Ok::<_, TransportError>(StoreResponse::$variant(response))
                }),)*
            }
        }
    };
}

rutile_client::for_each_pd_rpc!(dispatch_pd);
rutile_client::for_each_store_rpc!(dispatch_store);

#[async_trait]
impl Transport for LocalTransport {
    fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    fn try_tso(&self, count: u32) -> Option<Timestamp> {
        let span = Span::start(SpanKind::Pd, "tso");
        let ts = self.pd.try_timestamps(count);
        if ts.is_none() {
            span.discard();
        }
        ts
    }

    fn is_pd_local(&self) -> bool {
        self.remote_pd().is_none()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        match self.remote_pd() {
            Some(remote) => remote.tso(count).await,
            None => self.pd.timestamps(count).await.map_err(|e| TransportError::not_sent(e.to_string())),
        }
    }

    async fn traced_tso(&self, count: u32, callers: &[SpanContext]) -> Result<Timestamp, TransportError> {
        match self.remote_pd() {
            Some(remote) => remote.traced_tso(count, callers).await,
            None => self.tso(count).await,
        }
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        if let Some(remote) = self.remote_pd() {
            return remote.pd(request).await;
        }
        let _span = Span::start(SpanKind::Pd, request.name());
        let response = dispatch_pd(&self.pd, request).await;
        response.map_err(|status| TransportError::not_sent(status.message().to_owned()))
    }

    fn in_process(&self, store: StoreId) -> Option<&dyn LocalStore> {
        Some(self.stores.iter().find(|local| local.id == store)?)
    }

    fn local_store(&self) -> Option<StoreId> {
        self.remote.as_ref()?;
        self.stores.first().map(|local| local.id)
    }

    async fn catch_up(&self, read_index: kvrpcpb::RegionReadIndex) -> bool {
        let Some(service) = self.services().next() else { return false };
        catch_up(service.scheduler(), read_index.region_id(), read_index.index, read_index.term).await.is_ok()
    }

    fn peek(&self, leader: StoreId, key: &Bytes) -> Option<Bytes> {
        if self.service(leader).is_some() {
            return None;
        }
        self.services().find_map(|service| detect_plain(|| peek(service.scheduler(), key)))
    }

    // Not `async`, which would wrap the boxed call in a second box.
    fn store<'life0, 'async_trait>(
        &'life0 self,
        store: StoreId,
        request: StoreRequest,
    ) -> StoreCall<'async_trait>
    where
        'life0: 'async_trait,
        Self: 'async_trait,
    {
        if let Some(service) = self.service(store) {
            return dispatch_store(service, request);
        }
        match self.remote_store(store) {
            Ok(remote) => remote.store(store, request),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    async fn store_together(
        &self,
        store: StoreId,
        requests: Vec<StoreRequest>,
    ) -> Vec<Result<StoreResponse, TransportError>> {
        if let Some(service) = self.service(store) {
            let mut calls = join_all(requests.into_iter().map(|request| dispatch_store(service, request)));
            return match propose_together(|| (&mut calls).now_or_never()) {
                Some(results) => results,
                None => calls.await,
            };
        }
        match self.remote_store(store) {
            Ok(remote) => remote.store_together(store, requests).await,
            Err(error) => vec![Err(error); requests.len()],
        }
    }

    async fn write_files(
        &self,
        store: StoreId,
        priority: CommandPri,
        meta: SstMeta,
        batches: Vec<WriteBatch>,
    ) -> Result<WriteResponse, TransportError> {
        match self.service(store) {
            Some(service) => Ok(service.write_files(priority, meta, batches.into_iter()).await),
            None => self.remote_store(store)?.write_files(store, priority, meta, batches).await,
        }
    }

    async fn ingest(
        &self,
        store: StoreId,
        request: MultiIngestRequest,
    ) -> Result<IngestResponse, TransportError> {
        match self.service(store) {
            Some(service) => Ok(service.ingest(request).await),
            None => self.remote_store(store)?.ingest(store, request).await,
        }
    }

    async fn event_feed(
        &self,
        store: StoreId,
        request: kvrpcpb::EventFeedRequest,
    ) -> Result<FeedResponses, TransportError> {
        match self.service(store) {
            Some(service) => Ok(event_feed(service.scheduler(), request, false).map(Ok).boxed()),
            None => self.remote_store(store)?.event_feed(store, request).await,
        }
    }

    fn with_dedicated_connections(&self) -> Option<Arc<dyn Transport>> {
        let remote = self.remote.as_ref()?.with_dedicated_connections()?;
        Some(Arc::new(self.clone().with_remote(remote)))
    }

    fn set_release(&self, release: Release) {
        if let Some(remote) = &self.remote {
            remote.set_release(release);
        }
    }

    fn invalidate_store(&self, store: StoreId) {
        if let Some(remote) = &self.remote {
            remote.invalidate_store(store);
        }
    }

    fn slow_request_limit(&self) -> Option<Duration> {
        self.remote.as_ref()?.slow_request_limit()
    }

    fn local_stall(&self) -> Duration {
        if self.remote.is_some() { self.stores_stalled_for() } else { Duration::ZERO }
    }

    fn wait_out_stalls(&self) {
        if let Some(remote) = &self.remote {
            remote.wait_out_stalls();
        }
    }

    fn set_waits_for_pd_leader(&self, waits: bool) {
        if let Some(remote) = &self.remote {
            remote.set_waits_for_pd_leader(waits);
        }
    }

    fn is_waiting_for_disks(&self) -> bool {
        // The only voter of a playground or a single node keeps its lease during a stall, and is never
        // searched for.
        (self.pd.is_leader() && self.pd.stalled_for().max(self.stores_stalled_for()) >= STALL_SUSPECTED)
            || self.remote.as_ref().is_some_and(|remote| remote.is_waiting_for_disks())
    }
}
