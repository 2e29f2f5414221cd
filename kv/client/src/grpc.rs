//! The gRPC transport. It discovers the PD leader and maintains one TSO stream and a small pool of
//! connections per store, each with a BatchCommands stream.
//!
//! Each call allocates and moves a future as large as its largest branch, so connecting and unary calls are
//! boxed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use dashmap::DashMap;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_base::cpu::RoundTrip;
use rutile_base::trace::{self, Span, SpanContext, SpanKind};
use rutile_net::{Dial, root_cause, strip_scheme};
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::import_sstpb::import_sst_client::ImportSstClient;
use rutile_proto::import_sstpb::write_request::Chunk;
use rutile_proto::import_sstpb::{
    IngestResponse, MultiIngestRequest, SstMeta, WriteBatch, WriteRequest, WriteResponse,
};
use rutile_proto::kvrpcpb::{CommandPri, Context};
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::release::Release;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_proto::{coprocessor, kvrpcpb, metapb, pdpb};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::batch_stream::{BatchStream, from_batched, to_batched};
use crate::error::{Error, Result, TransportError};
use crate::transport::{FeedResponses, PdRequest, PdResponse, StoreRequest, StoreResponse, Transport};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between HTTP/2 keep-alive pings.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a ping response after which a connection is closed. It bounds how long requests hang on a
/// partitioned store, and by then another store may be the leader.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
const PD_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for a new cluster to elect its first PD leader.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for asking a PD member who the leader is.
const PD_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
/// See [`Transport::slow_request_limit`]. A request that waits for a lock returns within a second.
const SLOW_REQUEST_LIMIT: Duration = Duration::from_millis(1500);
const MESSAGE_SIZE_BYTES_MAX: usize = 1 << 30;
/// CPUs per connection to a store. One task drives each connection, so large machines need several, although
/// more connections mean smaller batches.
const CPUS_PER_CONNECTION: usize = 4;
const CONNECTIONS_PER_STORE_MAX: usize = 8;
const TSO_QUEUE_MAX: usize = 1024;
/// Time for which a PD member's report of a stall counts. Members are asked only while no leader is known, so
/// the reports of a single stalled member end with the election.
const STALL_REPORT_AGE_MAX: Duration = Duration::from_secs(5);
/// Delay between the searches of a transport that waits for a PD leader.
const LEADER_SEARCH_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a wait for a PD leader is logged.
const LEADER_WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The first release in which requests name the spans of their callers.
const TRACES_RELEASE: Release = Release(0, 6, 0);

type TsoWaiter = oneshot::Sender<Result<Timestamp, TransportError>>;

/// A request for timestamps that has not been sent yet.
struct TsoCall {
    count: u32,
    caller_spans: Vec<Bytes>,
    waiter: TsoWaiter,
}

/// A connection to a store, and its BatchCommands stream.
struct StoreConnection {
    client: TikvClient<Channel>,
    imports: ImportSstClient<Channel>,
    stream: BatchStream,
}

/// The disk stalls that PD's members have reported.
#[derive(Default)]
struct StallReports {
    /// See [`Transport::wait_out_stalls`].
    is_enabled: AtomicBool,
    /// The time of the last report of a stall.
    last: Mutex<Option<Instant>>,
}

/// gRPC connections to one cluster.
pub struct GrpcTransport {
    cluster_id: ClusterId,
    endpoints: Mutex<Vec<String>>,
    leader: tokio::sync::Mutex<Option<PdClient<Channel>>>,
    /// Up to `pool_size` connections per store.
    stores: DashMap<(StoreId, usize), Arc<StoreConnection>>,
    pool_size: usize,
    next_slot: AtomicUsize,
    tso: Mutex<Option<mpsc::Sender<TsoCall>>>,
    /// Shared with the dedicated transports.
    stalls: Arc<StallReports>,
    /// See [`Transport::set_waits_for_pd_leader`]. Shared with the dedicated transports.
    waits_for_leader: Arc<AtomicBool>,
    /// Whether the cluster has enabled [`TRACES_RELEASE`].
    sends_spans: AtomicBool,
}

impl GrpcTransport {
    /// Connects through the first responsive PD member in `endpoints` (`host:port`, scheme optional).
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if no member is reachable or the first election does not finish in time.
    pub async fn connect(endpoints: &[String]) -> Result<Arc<Self>> {
        let deadline = tokio::time::Instant::now() + FIRST_ELECTION_TIMEOUT;
        let mut last_error = "no address given".to_owned();
        loop {
            let mut electing = false;
            for endpoint in endpoints {
                let id = match query_members(endpoint).await {
                    Ok(members) => members.header.as_ref().map_or(0, |h| h.cluster_id),
                    Err(error) => {
                        last_error = format!("{endpoint}: {}", error.message);
                        continue;
                    }
                };
                if let Some(cluster_id) = ClusterId::new(id) {
                    return Ok(Arc::new(GrpcTransport::unconnected(cluster_id, endpoints.to_vec())));
                }
                electing = true;
                last_error = format!("{endpoint} responded without a cluster id");
            }
            // A new cluster has no id until its first leader is elected.
            if !electing || tokio::time::Instant::now() > deadline {
                return Err(Error::Pd(format!("cannot reach any of {}: {last_error}", endpoints.join(", "))));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn unconnected(cluster_id: ClusterId, endpoints: Vec<String>) -> Self {
        GrpcTransport {
            cluster_id,
            endpoints: Mutex::new(endpoints),
            leader: tokio::sync::Mutex::new(None),
            stores: DashMap::new(),
            pool_size: std::thread::available_parallelism()
                .map_or(1, usize::from)
                .div_ceil(CPUS_PER_CONNECTION)
                .min(CONNECTIONS_PER_STORE_MAX),
            next_slot: AtomicUsize::new(0),
            tso: Mutex::new(None),
            stalls: Arc::default(),
            waits_for_leader: Arc::default(),
            sends_spans: AtomicBool::new(false),
        }
    }

    /// Returns a client for the PD leader, discovering it if necessary.
    async fn leader(&self) -> Result<PdClient<Channel>, TransportError> {
        let mut leader = self.leader.lock().await;
        if let Some(client) = leader.as_ref() {
            return Ok(client.clone());
        }
        let client = Box::pin(self.await_leader()).await?;
        *leader = Some(client.clone());
        Ok(client)
    }

    /// Searches for the leader once, or until there is one if the transport waits for it.
    async fn await_leader(&self) -> Result<PdClient<Channel>, TransportError> {
        let mut log_at = Instant::now() + LEADER_WAIT_LOG_INTERVAL;
        loop {
            let error = match self.find_leader().await {
                Err(error) if self.waits_for_leader.load(Ordering::Relaxed) => error,
                result => return result,
            };
            if Instant::now() >= log_at {
                tracing::warn!(reason = error.message, "waiting for a leader of the placement driver");
                log_at = Instant::now() + LEADER_WAIT_LOG_INTERVAL;
            }
            tokio::time::sleep(LEADER_SEARCH_DELAY).await;
        }
    }

    /// Queries all members concurrently, so that an unresponsive one causes no delay, and connects to the
    /// first reported leader that confirms its leadership.
    async fn find_leader(&self) -> Result<PdClient<Channel>, TransportError> {
        let endpoints = self.endpoints.lock().clone();
        let mut last_error = TransportError::not_sent("no placement driver");
        let mut responses: FuturesUnordered<_> = endpoints.iter().map(|e| query_members(e)).collect();
        let mut tried: Vec<String> = Vec::new();
        while let Some(response) = responses.next().await {
            let members = match response {
                Ok(members) => members,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };
            if members.header.as_ref().map(|h| h.cluster_id) != Some(self.cluster_id.get()) {
                last_error = TransportError::not_sent("the placement driver belongs to another cluster");
                continue;
            }
            self.add_endpoints(&members);
            if members.is_stalled {
                *self.stalls.last.lock() = Some(Instant::now());
            }
            let Some(url) = members.leader.and_then(|leader| leader.client_urls.into_iter().next()) else {
                last_error = TransportError::not_sent("the placement driver has no leader");
                continue;
            };
            if tried.contains(&url) {
                continue;
            }
            match connect_to_leader(&url).await {
                Ok(client) => return Ok(client),
                Err(error) => last_error = error,
            }
            tried.push(url);
        }
        Err(last_error)
    }

    /// Adds newly discovered members. Configured endpoints are never removed, because they were reachable
    /// once.
    fn add_endpoints(&self, members: &pdpb::GetMembersResponse) {
        let mut endpoints = self.endpoints.lock();
        for url in members.members.iter().flat_map(|member| &member.client_urls) {
            if !endpoints.iter().any(|endpoint| strip_scheme(endpoint) == strip_scheme(url)) {
                endpoints.push(url.clone());
            }
        }
    }

    async fn invalidate_leader(&self) {
        *self.leader.lock().await = None;
    }

    /// Returns one of the connections to a store, in turn.
    async fn connection(&self, store: StoreId) -> Result<Arc<StoreConnection>, TransportError> {
        self.connection_at(store, self.next_slot.fetch_add(1, Ordering::Relaxed)).await
    }

    /// Returns the connection to a store that `number` selects, reconnecting if there is none or its stream
    /// is broken.
    async fn connection_at(
        &self,
        store: StoreId,
        number: usize,
    ) -> Result<Arc<StoreConnection>, TransportError> {
        let slot = (store, number % self.pool_size);
        let cached = self.stores.get(&slot).map(|connection| Arc::clone(&connection));
        if let Some(connection) = cached.filter(|connection| !connection.stream.is_broken()) {
            if !connection.stream.is_retired() {
                return Ok(connection);
            }
            let client = connection.client.clone();
            let imports = connection.imports.clone();
            let fresh =
                Arc::new(StoreConnection { stream: BatchStream::open(client.clone()), client, imports });
            self.stores.insert(slot, Arc::clone(&fresh));
            return Ok(fresh);
        }
        let connection = Arc::new(Box::pin(self.open_connection(store)).await?);
        self.stores.insert(slot, Arc::clone(&connection));
        Ok(connection)
    }

    async fn open_connection(&self, store: StoreId) -> Result<StoreConnection, TransportError> {
        let header = Some(pdpb::RequestHeader { cluster_id: self.cluster_id.get(), ..Default::default() });
        let request = pdpb::GetStoreRequest { header, store_id: store.get() };
        let PdResponse::GetStore(response) = self.pd(PdRequest::GetStore(request)).await? else {
            return Err(TransportError::not_sent("mismatched response to GetStore"));
        };
        let meta = response.store.unwrap_or_default();
        if meta.address.is_empty() || meta.state() == metapb::StoreState::Tombstone {
            return Err(TransportError::not_sent(format!("store {store} was removed")));
        }
        if !Release::from_store_version(&meta.version).is_compatible() {
            let reason = format!("store {store} has not been started with this release yet");
            return Err(TransportError::not_sent(reason));
        }
        let channel = channel(&meta.address, STORE_TIMEOUT).await?;
        let imports = ImportSstClient::new(channel.clone());
        let client = TikvClient::new(channel)
            .max_decoding_message_size(MESSAGE_SIZE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_SIZE_BYTES_MAX);
        Ok(StoreConnection { stream: BatchStream::open(client.clone()), client, imports })
    }

    /// Returns the request queue of the TSO stream, reopening the stream if it broke.
    async fn tso_queue(&self) -> Result<mpsc::Sender<TsoCall>, TransportError> {
        if let Some(queue) = self.tso.lock().as_ref().filter(|q| !q.is_closed()) {
            return Ok(queue.clone());
        }
        let mut client = self.leader().await?;
        let (requests, stream) = mpsc::channel(TSO_QUEUE_MAX);
        // TiKV's PD sends the response headers only with its first response, so requests must not wait for
        // them.
        let opening = async move { client.tso(ReceiverStream::new(stream)).await };
        let responses = opening.map_ok(tonic::Response::into_inner).try_flatten_stream().boxed();
        let (queue, waiters) = mpsc::channel(TSO_QUEUE_MAX);
        tokio::spawn(run_tso_stream(self.cluster_id, waiters, requests, responses));
        *self.tso.lock() = Some(queue.clone());
        Ok(queue)
    }

    /// Implements [`Transport::traced_tso`].
    async fn request_timestamps(
        &self,
        count: u32,
        caller_spans: Vec<Bytes>,
    ) -> Result<Timestamp, TransportError> {
        let (waiter, receiver) = oneshot::channel();
        let queue = self.tso_queue().await;
        let queue = match queue {
            Ok(queue) => queue,
            Err(error) => {
                self.invalidate_leader().await;
                return Err(error);
            }
        };
        let lost = || TransportError::not_sent("the timestamp stream was closed");
        queue.send(TsoCall { count, caller_spans, waiter }).await.map_err(|_| lost())?;
        let result = match tokio::time::timeout(PD_TIMEOUT, receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(lost()),
            Err(_) => Err(TransportError::not_sent("TSO request timed out")),
        };
        if result.is_err() {
            *self.tso.lock() = None;
            self.invalidate_leader().await;
        }
        result
    }

    /// Returns a span in the form in which a request names it, unless the cluster's release lacks that.
    fn encode_span(&self, context: SpanContext) -> Option<Bytes> {
        self.sends_spans.load(Ordering::Relaxed).then(|| context.encode().into())
    }

    /// Starts the span of a call to a store, and names it in the call's requests.
    #[inline]
    fn trace_store_call(&self, store: StoreId, requests: &mut [StoreRequest]) -> Span {
        if trace::is_enabled() { self.start_store_span(store, requests) } else { Span::default() }
    }

    #[cold]
    fn start_store_span(&self, store: StoreId, requests: &mut [StoreRequest]) -> Span {
        let Some(first) = requests.first() else { return Span::default() };
        let mut span = Span::start(SpanKind::Call, first.name());
        span.set("rutile.store_id", store.get());
        if let Some(encoded) = span.context().and_then(|context| self.encode_span(context)) {
            for request in requests {
                request.context_mut().get_or_insert_default().trace_id = encoded.clone();
            }
        }
        span
    }
}

/// Returns a number that is constant for this thread. Threads are numbered consecutively.
fn thread_number() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: usize = NEXT.fetch_add(1, Ordering::Relaxed);
    }
    NUMBER.with(|number| *number)
}

/// Opens a channel to `address` with the given request timeout.
async fn channel(address: &str, timeout: Duration) -> Result<Channel, TransportError> {
    let endpoint = rutile_net::endpoint(address)
        .map_err(|e| TransportError::not_sent(format!("{address}: {e}")))?
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(timeout)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_connection_window_size(16 << 20)
        .initial_stream_window_size(4 << 20);
    endpoint.dial().await.map_err(|e| TransportError::not_sent(format!("{address}: {}", root_cause(&e))))
}

async fn query_members(endpoint: &str) -> Result<pdpb::GetMembersResponse, TransportError> {
    let mut client = PdClient::new(pd_channel(endpoint).await?);
    fetch_members(&mut client, endpoint).await
}

/// Connects to a member and verifies that it is the leader.
async fn connect_to_leader(url: &str) -> Result<PdClient<Channel>, TransportError> {
    let mut client = PdClient::new(pd_channel(url).await?);
    let members = fetch_members(&mut client, url).await?;
    let leader =
        members.leader.filter(|leader| leader.client_urls.iter().any(|leader_url| leader_url == url));
    let leader = leader.ok_or_else(|| TransportError::not_sent(format!("{url} is no longer the leader")))?;
    let compatible = Release::from_member_version(&leader.binary_version).check_compatible(url);
    compatible.map_err(|refusal| TransportError::not_sent(refusal.to_string()))?;
    Ok(client)
}

async fn fetch_members(
    client: &mut PdClient<Channel>,
    endpoint: &str,
) -> Result<pdpb::GetMembersResponse, TransportError> {
    let request = client.get_members(pdpb::GetMembersRequest::default());
    match tokio::time::timeout(PD_PROBE_TIMEOUT, request).await {
        Ok(response) => Ok(response.map_err(not_executed)?.into_inner()),
        Err(_) => Err(TransportError::not_sent(format!("{endpoint} did not respond"))),
    }
}

/// Opens a channel to a PD member, with a short timeout because another member may respond instead.
async fn pd_channel(address: &str) -> Result<Channel, TransportError> {
    let connected = tokio::time::timeout(PD_PROBE_TIMEOUT, channel(address, PD_TIMEOUT)).await;
    connected.unwrap_or_else(|_| Err(TransportError::not_sent(format!("{address} did not respond"))))
}

fn not_executed(status: Status) -> TransportError {
    TransportError::not_sent(format!("{:?}: {}", status.code(), status.message()))
}

/// Classifies a failed call as either rejected before execution or of unknown outcome.
fn to_transport_error(status: &Status) -> TransportError {
    let message = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        Code::Unimplemented
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::PermissionDenied => TransportError::not_sent(message),
        _ => TransportError::unknown(message),
    }
}

/// Sends TSO requests and delivers the responses, which arrive in request order, to their waiters.
async fn run_tso_stream(
    cluster_id: ClusterId,
    mut queue: mpsc::Receiver<TsoCall>,
    requests: mpsc::Sender<pdpb::TsoRequest>,
    mut responses: BoxStream<'static, Result<pdpb::TsoResponse, Status>>,
) {
    let mut waiting: VecDeque<(u32, TsoWaiter)> = VecDeque::new();
    let failure = loop {
        tokio::select! {
            next = queue.recv() => {
                let Some(TsoCall { count, caller_spans, waiter }) = next else { return };
                let header =
                    Some(pdpb::RequestHeader { cluster_id: cluster_id.get(), caller_spans, ..Default::default() });
                waiting.push_back((count, waiter));
                if requests.send(pdpb::TsoRequest { header, count, ..Default::default() }).await.is_err() {
                    break "the timestamp stream was closed".to_owned();
                }
            }
            response = responses.try_next() => {
                let response = match response {
                    Ok(Some(response)) => response,
                    Ok(None) => break "the timestamp stream ended".to_owned(),
                    Err(status) => break format!("timestamp stream: {}", status.message()),
                };
                let Some((count, waiter)) = waiting.pop_front() else { break "unsolicited timestamp response".to_owned() };
                match response.timestamp {
                    Some(ts) if response.count == count => drop(waiter.send(Ok(Timestamp::from(&ts)))),
                    _ => {
                        waiting.push_front((count, waiter));
                        break "wrong number of timestamps".to_owned();
                    }
                }
            }
        }
    };
    queue.close();
    for (_, waiter) in waiting {
        let _ = waiter.send(Err(TransportError::not_sent(failure.clone())));
    }
    while let Ok(TsoCall { waiter, .. }) = queue.try_recv() {
        let _ = waiter.send(Err(TransportError::not_sent(failure.clone())));
    }
}

macro_rules! dispatch_pd {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch_pd(mut client: PdClient<Channel>, request: PdRequest) -> Result<PdResponse, Status> {
            Ok(match request {
                $(PdRequest::$variant(r) => PdResponse::$variant(client.$method(r).await?.into_inner()),)*
            })
        }
    };
}

macro_rules! dispatch_store {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch_store(mut client: TikvClient<Channel>, request: StoreRequest) -> Result<StoreResponse, Status> {
            Ok(match request {
                $(StoreRequest::$variant(r) => {
                    let _: &$request = &r;
                    let response: $response = client.$method(r).await?.into_inner();
                    StoreResponse::$variant(response)
                })*
            })
        }
    };
}

crate::for_each_pd_rpc!(dispatch_pd);
crate::for_each_store_rpc!(dispatch_store);

#[async_trait]
impl Transport for GrpcTransport {
    fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.request_timestamps(count, Vec::new()).await
    }

    async fn traced_tso(&self, count: u32, callers: &[SpanContext]) -> Result<Timestamp, TransportError> {
        let caller_spans = callers.iter().filter_map(|caller| self.encode_span(*caller)).collect();
        self.request_timestamps(count, caller_spans).await
    }

    async fn pd(&self, mut request: PdRequest) -> Result<PdResponse, TransportError> {
        let mut span = Span::start(SpanKind::Call, request.name());
        if let Some(encoded) = span.context().and_then(|context| self.encode_span(context)) {
            request.header_mut().get_or_insert_default().caller_spans = vec![encoded];
        }
        let client = self.leader().await.inspect_err(|_| span.fail_if(true))?;
        let trip = RoundTrip::begin();
        let result = dispatch_pd(client, request).await;
        trip.end();
        span.fail_if(result.is_err());
        match result {
            Ok(response) => Ok(response),
            Err(status) => {
                self.invalidate_leader().await;
                Err(to_transport_error(&status))
            }
        }
    }

    async fn store(
        &self,
        store: StoreId,
        mut request: StoreRequest,
    ) -> Result<StoreResponse, TransportError> {
        let mut span = self.trace_store_call(store, std::slice::from_mut(&mut request));
        // A step of a transaction sends its requests for all regions from one thread. On one stream, they
        // share a message.
        let number = match &request {
            StoreRequest::LockRead(_)
            | StoreRequest::UpdateLocks(_)
            | StoreRequest::Prewrite(_)
            | StoreRequest::Commit(_) => thread_number(),
            _ => self.next_slot.fetch_add(1, Ordering::Relaxed),
        };
        let connection = self.connection_at(store, number).await.inspect_err(|_| span.fail_if(true))?;
        let trip = RoundTrip::begin();
        match to_batched(request) {
            Ok(cmd) => {
                let response = connection.stream.call(cmd, STORE_TIMEOUT).await;
                trip.end();
                span.fail_if(response.is_err());
                from_batched(response?).ok_or_else(|| TransportError::unknown("response of an unknown kind"))
            }
            Err(request) => {
                let response = Box::pin(dispatch_store(connection.client.clone(), request)).await;
                trip.end();
                span.fail_if(response.is_err());
                response.map_err(|status| to_transport_error(&status))
            }
        }
    }

    async fn store_together(
        &self,
        store: StoreId,
        mut requests: Vec<StoreRequest>,
    ) -> Vec<Result<StoreResponse, TransportError>> {
        let mut span = self.trace_store_call(store, &mut requests);
        let connection = match self.connection_at(store, thread_number()).await {
            Ok(connection) => connection,
            Err(error) => {
                span.fail_if(true);
                return vec![Err(error); requests.len()];
            }
        };
        let batched = |request| to_batched(request).expect("the steps of a commit have a batched form");
        let trip = RoundTrip::begin();
        let results =
            connection.stream.call_together(requests.into_iter().map(batched).collect(), STORE_TIMEOUT).await;
        trip.end();
        span.fail_if(matches!(results.first(), Some(Err(_))));
        let unknown = || TransportError::unknown("response of an unknown kind");
        results.into_iter().map(|result| from_batched(result?).ok_or_else(unknown)).collect()
    }

    async fn write_files(
        &self,
        store: StoreId,
        priority: CommandPri,
        meta: SstMeta,
        batches: Vec<WriteBatch>,
    ) -> Result<WriteResponse, TransportError> {
        let mut client = self.connection(store).await?.imports.clone();
        let mut context = Context { cluster_id: self.cluster_id.get(), ..Context::default() };
        context.set_priority(priority);
        let head = WriteRequest { chunk: Some(Chunk::Meta(meta)), context: Some(context) };
        let batch = |batch| WriteRequest { chunk: Some(Chunk::Batch(batch)), context: None };
        let requests = std::iter::once(head).chain(batches.into_iter().map(batch));
        let trip = RoundTrip::begin();
        let response = client.write(futures::stream::iter(requests)).await;
        trip.end();
        response.map(tonic::Response::into_inner).map_err(|status| to_transport_error(&status))
    }

    async fn ingest(
        &self,
        store: StoreId,
        request: MultiIngestRequest,
    ) -> Result<IngestResponse, TransportError> {
        let mut client = self.connection(store).await?.imports.clone();
        let trip = RoundTrip::begin();
        let response = client.multi_ingest(request).await;
        trip.end();
        response.map(tonic::Response::into_inner).map_err(|status| to_transport_error(&status))
    }

    async fn event_feed(
        &self,
        store: StoreId,
        request: kvrpcpb::EventFeedRequest,
    ) -> Result<FeedResponses, TransportError> {
        let mut client = self.connection(store).await?.client.clone();
        let responses = client.event_feed(request).await.map_err(not_executed)?;
        Ok(responses.into_inner().map_err(not_executed).boxed())
    }

    fn with_dedicated_connections(&self) -> Option<Arc<dyn Transport>> {
        let endpoints = self.endpoints.lock().clone();
        Some(Arc::new(GrpcTransport {
            stalls: Arc::clone(&self.stalls),
            waits_for_leader: Arc::clone(&self.waits_for_leader),
            ..GrpcTransport::unconnected(self.cluster_id, endpoints)
        }))
    }

    fn set_release(&self, release: Release) {
        self.sends_spans.store(release >= TRACES_RELEASE, Ordering::Relaxed);
    }

    fn invalidate_store(&self, store: StoreId) {
        self.stores.retain(|(id, _), _| *id != store);
    }

    fn slow_request_limit(&self) -> Option<Duration> {
        Some(SLOW_REQUEST_LIMIT)
    }

    fn wait_out_stalls(&self) {
        self.stalls.is_enabled.store(true, Ordering::Relaxed);
    }

    fn set_waits_for_pd_leader(&self, waits: bool) {
        self.waits_for_leader.store(waits, Ordering::Relaxed);
    }

    fn is_waiting_for_disks(&self) -> bool {
        self.stalls.is_enabled.load(Ordering::Relaxed)
            && self.stalls.last.lock().is_some_and(|at| at.elapsed() < STALL_REPORT_AGE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn futures_of_frequent_calls_are_small() {
        let transport = GrpcTransport::unconnected(ClusterId::new(1).unwrap(), Vec::new());
        let store = transport.store(StoreId(1), StoreRequest::Get(kvrpcpb::GetRequest::default()));
        for size in [size_of_val(&*store), size_of_val(&*transport.tso(1))] {
            assert!(size <= 8 * size_of::<StoreRequest>(), "{size} bytes");
        }
    }
}
