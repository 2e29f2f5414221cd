//! The client's transport in the simulation. It can also hold requests back, repeat them, and plant protocol
//! bugs by altering messages.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rutile_client::{
    FeedResponses, PdRequest, PdResponse, StoreRequest, StoreResponse, Transport, TransportError,
};
use rutile_kv_server::service::Service;
use rutile_kv_txn::feed::event_feed;
use rutile_kv_txn::read::replica::catch_up;
use rutile_proto::ids::{ClusterId, RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{
    self, BatchGetRequest, EventFeedRequest, EventFeedResponse, GetRequest, IsolationLevel, ScanRequest,
};
use rutile_proto::release::Release;
use rutile_proto::{coprocessor, metapb, pdpb};
use tokio::sync::oneshot;

use super::network::{Delivery, Network, Request, sleep_ms};
use super::recovery::RecoveryBranch;

const FEED_POLL_INTERVAL_MS: u64 = 10;
/// The locks of a large transaction take this long to resolve, as if there were many of them.
const SPAN_RESOLUTION_MS: u64 = 50;
/// Time in which a request of a schedule reaches its store, and is noted there.
const DELIVERY_MS: u64 = 30;

/// A bug that a test plants to verify that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// The client does not say that it has locked a key before, so a lost lock is taken again on newer data.
    RetakeLostLock,
    /// The client ignores that the validation of its locks has failed.
    IgnoreFailedValidation,
    /// Snapshot reads ignore the locks of transactions that are committing.
    ReadThroughLocks,
    /// The lock resolver rolls back the secondary keys of a committed transaction.
    RollBackCommitted,
    /// The client relies on pending versions without having them confirmed.
    TrustPendingVersions,
    /// Followers serve reads without waiting for the read index.
    IgnoreReadIndex,
}

impl Bug {
    fn alter_request(self, request: &mut StoreRequest) {
        match (self, request) {
            (Bug::RetakeLostLock, StoreRequest::LockRead(request)) => {
                request.keys.iter_mut().for_each(|key| key.grant = 0);
            }
            (Bug::RetakeLostLock, StoreRequest::Prewrite(request)) => request.grants.clear(),
            (
                Bug::ReadThroughLocks,
                StoreRequest::Get(GetRequest { context, .. })
                | StoreRequest::BatchGet(BatchGetRequest { context, .. })
                | StoreRequest::Scan(ScanRequest { context, .. }),
            ) => context.get_or_insert_default().set_isolation_level(IsolationLevel::Rc),
            _ => {}
        }
    }

    fn alter_response(self, response: &mut StoreResponse) {
        match (self, response) {
            (Bug::IgnoreFailedValidation, StoreResponse::UpdateLocks(response)) => response.error = None,
            (Bug::RollBackCommitted, StoreResponse::CheckTxnStatus(response)) => response.commit_version = 0,
            (Bug::IgnoreReadIndex, StoreResponse::BatchReadIndex(response)) => {
                response.indexes.iter_mut().for_each(|read_index| read_index.index = 0);
            }
            (Bug::TrustPendingVersions, StoreResponse::LockRead(response)) => {
                response.pending_versions.clear()
            }
            _ => {}
        }
    }
}

pub(super) struct SimTransport {
    pub(super) network: Arc<Network>,
    /// The release that the stores report to this client, which decides the protocol that it uses.
    pub(super) release: Release,
    pub(super) bug: Option<Bug>,
    pub(super) gate: Option<Arc<Gate>>,
    /// The store that the client takes for that of its own node. Requests to it can fail like any other.
    pub(super) local_store: Option<StoreId>,
}

macro_rules! dispatch {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch(service: &Service, request: StoreRequest) -> StoreResponse {
            match request {
                $(StoreRequest::$variant(request) => {
                    let request: $request = request;
                    let response: $response = Box::pin(service.$method(request)).await;
                    StoreResponse::$variant(response)
                })*
            }
        }
    };
}

rutile_client::for_each_store_rpc!(dispatch);

impl SimTransport {
    fn handle_pd(&self, request: &PdRequest) -> PdResponse {
        let pd = &self.network.pd;
        let located = |region: Option<metapb::Region>| {
            let leader = region.as_ref().and_then(|region| pd.leader(region));
            pdpb::GetRegionResponse { region, leader, ..Default::default() }
        };
        match request {
            PdRequest::GetRegion(request) => {
                PdResponse::GetRegion(located(pd.region_by_key(&request.region_key)))
            }
            PdRequest::GetPrevRegion(request) => {
                PdResponse::GetPrevRegion(located(pd.previous_region(&request.region_key)))
            }
            PdRequest::GetRegionById(request) => {
                PdResponse::GetRegionById(located(pd.region(RegionId(request.region_id))))
            }
            PdRequest::GetMembers(_) => {
                // TiKV's PD records no release.
                let is_foreign = self.release == Release::FOREIGN;
                PdResponse::GetMembers(pdpb::GetMembersResponse {
                    keeps_leases: true,
                    cluster_release: if is_foreign { String::new() } else { self.release.to_string() },
                    ..Default::default()
                })
            }
            PdRequest::RenewLease(request) => PdResponse::RenewLease(self.network.renew_lease(request)),
            PdRequest::GetGcSafePoint(_) => PdResponse::GetGcSafePoint(pdpb::GetGcSafePointResponse {
                safe_point: pd.safe_point().0,
                ..Default::default()
            }),
            PdRequest::GetAllStores(_) => {
                let store =
                    metapb::Store { id: 1, version: self.release.store_version(), ..Default::default() };
                PdResponse::GetAllStores(pdpb::GetAllStoresResponse {
                    stores: vec![store],
                    ..Default::default()
                })
            }
            request => panic!("{request:?} is not simulated"),
        }
    }
}

#[async_trait]
impl Transport for SimTransport {
    fn cluster_id(&self) -> ClusterId {
        ClusterId::new(1).expect("not zero")
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        Ok(self.network.timestamps(count).await)
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        Ok(self.network.call_pd(|| self.handle_pd(&request)).await)
    }

    fn local_store(&self) -> Option<StoreId> {
        self.local_store
    }

    async fn catch_up(&self, read_index: kvrpcpb::RegionReadIndex) -> bool {
        let Some(store) = self.local_store else { return false };
        let region_id = read_index.region_id();
        let index = read_index.index;
        let term = read_index.term;
        let call = self.network.call_store(store, move |service| {
            Box::pin(async move { catch_up(service.scheduler(), region_id, index, term).await.is_ok() })
        });
        call.await.unwrap_or(false)
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        let (delivery, in_flight) = match &self.gate {
            Some(gate) => gate.pass(store, &request).await,
            None => (Delivery::Normal, Arc::default()),
        };
        if delivery == Delivery::RequestLost {
            return Err(TransportError::unknown("connection lost"));
        }
        if self.gate.is_none()
            && matches!(&request, StoreRequest::ResolveLock(span) if span.page_start.is_some())
        {
            sleep_ms(SPAN_RESOLUTION_MS).await;
        }
        if changes_locks(&request) {
            self.network.sent.lock().push((store, request.clone()));
        }
        let network = Arc::clone(&self.network);
        let bug = self.bug;
        let _unanswered = match (&self.gate, &request) {
            // The next step must not wait for the response, or no event would meet a decided lock.
            (Some(gate), StoreRequest::Commit(commit)) if commit.may_defer => {
                tokio::spawn(sleep_ms(DELIVERY_MS).map(|()| drop(in_flight)));
                Arc::clone(&gate.deferred_commits)
            }
            _ => in_flight,
        };
        let call = self
            .network
            .call_store(store, move |service| Box::pin(serve(network, service, store, request, bug)));
        match call.await {
            Ok(_) if delivery == Delivery::ResponseLost => Err(TransportError::unknown("connection lost")),
            response => response,
        }
    }

    async fn event_feed(
        &self,
        store: StoreId,
        request: EventFeedRequest,
    ) -> Result<FeedResponses, TransportError> {
        let subscribe = self.network.call_store(store, move |service| {
            Box::pin(async move { event_feed(service.scheduler(), request, false) })
        });
        // A crash ends a store's streams in no particular order, so they are polled and never wake the
        // client.
        let poll = |mut responses: BoxStream<'static, EventFeedResponse>| async move {
            loop {
                sleep_ms(FEED_POLL_INTERVAL_MS).await;
                if let Some(response) = responses.next().now_or_never() {
                    return Some((Ok(response?), responses));
                }
            }
        };
        Ok(futures::stream::unfold(subscribe.await?, poll).boxed())
    }
}

/// Runs a request in a store, and records what it reveals.
async fn serve(
    network: Arc<Network>,
    service: Service,
    store: StoreId,
    mut request: StoreRequest,
    bug: Option<Bug>,
) -> StoreResponse {
    if let Some(bug) = bug {
        bug.alter_request(&mut request);
    }
    let name = request.name();
    let id = network.count(name);
    network.trace(format_args!("store {store} receives {name} {id}: {request:?}"));
    network.outcomes.lock().observe_request(&request);
    let mut response = dispatch(&service, request.clone()).await;
    network.trace(format_args!("store {store} answers {name} {id}: {response:?}"));
    if is_served_with_read_index(&request, &response) {
        network.count(&format!("{name} with a read index"));
    }
    if let StoreRequest::LockRead(request) = &request
        && request.scan.as_ref().is_some_and(|scan| !scan.committed_txns.is_empty())
    {
        network.count("range lock over committed locks");
    }
    let source = format!("{name} {id} at {}", network.elapsed_ms());
    network.outcomes.lock().observe_response(&request, &response, network.pd.safe_point(), &source);
    if let Some(branch) = RecoveryBranch::of(&request, &response) {
        branch.count(&network);
    }
    if let Some(bug) = bug {
        bug.alter_response(&mut response);
    }
    response
}

fn is_served_with_read_index(request: &StoreRequest, response: &StoreResponse) -> bool {
    let (context, has_failed) = match (request, response) {
        (StoreRequest::Get(read), StoreResponse::Get(result)) => {
            (&read.context, result.region_error.is_some())
        }
        (StoreRequest::BatchGet(read), StoreResponse::BatchGet(result)) => {
            (&read.context, result.region_error.is_some())
        }
        (StoreRequest::Scan(read), StoreResponse::Scan(result)) => {
            (&read.context, result.region_error.is_some())
        }
        _ => return false,
    };
    !has_failed && context.as_ref().is_some_and(|context| context.read_index.is_some())
}

/// Returns whether a request may take, change or remove a lock, so that a late copy of it matters.
pub(super) fn changes_locks(request: &StoreRequest) -> bool {
    use StoreRequest::{BatchGet, BatchReadIndex, Get, MvccGetByKey, Scan, ScanLock};
    !matches!(request, Get(_) | BatchGet(_) | BatchReadIndex(_) | Scan(_) | ScanLock(_) | MvccGetByKey(_))
}

/// Delivers a copy of an earlier request. The result has a strong reference until the store has answered.
pub(super) fn deliver_copy(network: &Arc<Network>, store: StoreId, request: StoreRequest) -> Weak<()> {
    network.trace(format_args!("a late copy of {} is sent to store {store}", request.name()));
    network.count("late copy");
    let in_flight = Arc::new(());
    let shared = Arc::clone(network);
    let token = Arc::downgrade(&in_flight);
    let deliver: Request = Box::new(move |service| {
        Box::pin(async move {
            serve(shared, service, store, request, None).await;
            drop(in_flight);
        })
    });
    network.send_to_store(store, deliver);
    token
}

/// A request that waits at a [`Gate`].
pub(super) struct HeldRequest {
    pub(super) store: StoreId,
    pub(super) request: StoreRequest,
    release: oneshot::Sender<(Delivery, Arc<()>)>,
}

/// Holds back the store requests of one client, so that a schedule can let them pass one at a time.
#[derive(Default)]
pub(super) struct Gate {
    held: Mutex<VecDeque<HeldRequest>>,
    /// Has a strong reference while the last request that passed is unanswered.
    in_flight: Mutex<Weak<()>>,
    /// Has a further reference for each deferred commit that is unanswered. Those do not count as in flight.
    deferred_commits: Arc<()>,
}

impl Gate {
    async fn pass(&self, store: StoreId, request: &StoreRequest) -> (Delivery, Arc<()>) {
        let (release, released) = oneshot::channel();
        self.held.lock().push_back(HeldRequest { store, request: request.clone(), release });
        released.await.unwrap_or((Delivery::RequestLost, Arc::default()))
    }

    pub(super) fn has_request_in_flight(&self) -> bool {
        self.in_flight.lock().strong_count() > 0
    }

    pub(super) fn has_deferred_commit(&self) -> bool {
        Arc::strong_count(&self.deferred_commits) > 1
    }

    /// Returns the oldest or the newest request for which the client still waits, once the previous one has
    /// been answered.
    pub(super) fn next(&self, is_newest: bool) -> Option<HeldRequest> {
        let mut held = self.held.lock();
        held.retain(|held| !held.release.is_closed());
        match (self.has_request_in_flight(), is_newest) {
            (true, _) => None,
            (false, true) => held.pop_back(),
            (false, false) => held.pop_front(),
        }
    }

    pub(super) fn release(&self, held: HeldRequest, delivery: Delivery) {
        let in_flight = Arc::new(());
        *self.in_flight.lock() = Arc::downgrade(&in_flight);
        drop(held.release.send((delivery, in_flight)));
    }
}
