//! Distributed deadlock detection.
//!
//! The store that leads the first region is the detector. Every store reports its wait-for edges to it, in
//! order, on one stream, and the detector responds to the edge that closes a cycle. No transaction is aborted
//! on stale information: the waiter's store first asks all other stores whether the rest of the cycle still
//! exists and already existed before it asked. A wait in a cycle never ends by itself, so all edges existing
//! at one instant proves the deadlock.
//!
//! The answers carry the weights by which that store chooses the victim. If that is another waiter, it tells
//! the victim's store and reports its own edge again, so a lost message only leads to the same choice once
//! more.
//!
//! No state is transferred when the detector changes: it closes its streams, and each store resends its edges
//! to the new detector.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use rutile_base::supervisor;
use rutile_kv_raftstore::RaftKv;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_txn::lock_manager::deadlock::{Edge, WaitForGraph, for_waiter, victim_position};
use rutile_kv_txn::lock_manager::lock_wait::LockWaitQueues;
use rutile_net::Dial;
use rutile_proto::deadlock::deadlock_client::DeadlockClient;
use rutile_proto::deadlock::deadlock_server::{Deadlock, DeadlockServer};
use rutile_proto::deadlock::{
    DeadlockRequest, DeadlockRequestType, DeadlockResponse, FailWaitRequest, FailWaitResponse,
    WaitForEntriesRequest, WaitForEntriesResponse,
};
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{self, WaitForEntry};
use rutile_proto::metapb::StoreState;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::metrics;

/// Maximum number of queued wait-for updates.
const QUEUE_MAX: usize = 16_384;
/// Maximum number of suspected cycles awaiting confirmation.
const SUSPECTS_MAX: usize = 1024;
/// Interval between checks of which store is the detector.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of polls without any waiter after which a session ends.
const IDLE_POLLS_MAX: u32 = 100;
/// Delay before starting a new session, or before resending an edge whose cycle was not confirmed.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// Delay before a suspected cycle is confirmed.
const CONFIRM_DELAY: Duration = Duration::from_millis(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The location of the deadlock detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DetectorRole {
    /// This store is the detector, for one term.
    Local {
        region_id: RegionId,
        term: u64,
    },
    /// The store with this ID is the detector.
    Remote(StoreId),
    Unknown,
}

fn role(raft: &dyn RaftKv) -> DetectorRole {
    let region = raft.region_by_key(b"");
    match region.and_then(|region| raft.peer_status(region.id())) {
        Some(state) if state.is_leader => {
            DetectorRole::Local { region_id: state.region.id(), term: state.term }
        }
        Some(state) => {
            state.leader.map_or(DetectorRole::Unknown, |leader| DetectorRole::Remote(leader.store_id()))
        }
        None => DetectorRole::Unknown,
    }
}

/// The detector's wait-for graph, valid for one term.
#[derive(Default)]
struct DetectTable {
    graph: WaitForGraph,
    role: Option<DetectorRole>,
}

/// Holds the wait-for edges of all stores while this store is the detector. Cheap to clone.
#[derive(Clone)]
struct Detector {
    raft: Arc<dyn RaftKv>,
    table: Arc<Mutex<DetectTable>>,
    next_session_id: Arc<AtomicU64>,
}

impl Detector {
    fn is_local(&self) -> bool {
        matches!(role(&*self.raft), DetectorRole::Local { .. })
    }

    /// Handles one request. Fails if this store is not, or is no longer, the detector.
    fn handle(&self, session_id: u64, request: DeadlockRequest) -> Result<Option<DeadlockResponse>, Status> {
        let role = role(&*self.raft);
        if !matches!(role, DetectorRole::Local { .. }) {
            return Err(Status::failed_precondition("this store is not the deadlock detector"));
        }
        let mut table = self.table.lock();
        if table.role.replace(role) != Some(role) {
            table.graph = WaitForGraph::default();
        }
        Ok(apply(&mut table.graph, session_id, request, Instant::now()))
    }

    fn remove_session(&self, session_id: u64) {
        self.table.lock().graph.remove_session(session_id, Instant::now());
    }

    fn new_session_id(&self) -> u64 {
        self.next_session_id.fetch_add(1, Ordering::Relaxed)
    }
}

fn apply(
    graph: &mut WaitForGraph,
    session_id: u64,
    request: DeadlockRequest,
    now: Instant,
) -> Option<DeadlockResponse> {
    let tp = request.tp();
    let entry = request.entry.unwrap_or_default();
    let waiter = Timestamp(entry.txn);
    let holder = Timestamp(entry.wait_for_txn);
    match tp {
        DeadlockRequestType::CleanUpWaitFor => graph.remove(session_id, waiter, holder, &entry.key),
        DeadlockRequestType::CleanUp => graph.remove_waiter(waiter),
        DeadlockRequestType::Detect => {
            let edge = Edge { holder, key: entry.key.clone(), session_id, reported_at: now };
            if let Err(mut cycle) = graph.add(waiter, edge) {
                cycle.wait_chain.pop();
                return Some(DeadlockResponse {
                    entry: Some(entry),
                    deadlock_key_hash: cycle.deadlock_key_hash,
                    wait_chain: cycle.wait_chain,
                    deadlock_key: cycle.deadlock_key,
                });
            }
        }
    }
    None
}

/// The gRPC service for deadlock detection between stores.
pub struct DeadlockService {
    detector: Detector,
    lock_wait: LockWaitQueues,
    stop: watch::Receiver<bool>,
}

type ResponseStream = std::pin::Pin<Box<dyn Stream<Item = Result<DeadlockResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Deadlock for DeadlockService {
    async fn get_wait_for_entries(
        &self,
        _: Request<WaitForEntriesRequest>,
    ) -> Result<Response<WaitForEntriesResponse>, Status> {
        Ok(Response::new(WaitForEntriesResponse { entries: self.lock_wait.edges(|| ()) }))
    }

    async fn fail_wait(
        &self,
        request: Request<FailWaitRequest>,
    ) -> Result<Response<FailWaitResponse>, Status> {
        fail_victim(&self.lock_wait, request.into_inner().cycle.unwrap_or_default());
        Ok(Response::new(FailWaitResponse {}))
    }

    type DetectStream = ResponseStream;

    /// Responds until the stream ends or this store is no longer the detector.
    async fn detect(
        &self,
        request: Request<Streaming<DeadlockRequest>>,
    ) -> Result<Response<ResponseStream>, Status> {
        let detector = self.detector.clone();
        let mut stop = self.stop.clone();
        let mut requests = request.into_inner();
        let session = SessionGuard { id: detector.new_session_id(), detector };
        let responses = async_stream::stream! {
            let mut role_poll = tokio::time::interval(ROLE_POLL_INTERVAL);
            loop {
                let result = tokio::select! {
                    request = requests.message() => match request {
                        Ok(Some(request)) => session.detector.handle(session.id, request),
                        Ok(None) | Err(_) => return,
                    },
                    _ = role_poll.tick() => if session.detector.is_local() {
                        Ok(None)
                    } else {
                        Err(Status::failed_precondition("this store is not the deadlock detector"))
                    },
                    _ = stop.wait_for(|stop| *stop) => return,
                };
                match result {
                    Ok(None) => {}
                    Ok(Some(response)) => yield Ok(response),
                    Err(status) => {
                        yield Err(status);
                        return;
                    }
                }
            }
        };
        Ok(Response::new(Box::pin(responses)))
    }
}

/// One store's session with the detector. Its edges are removed when it is dropped.
struct SessionGuard {
    id: u64,
    detector: Detector,
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.detector.remove_session(self.id);
    }
}

/// The action to take after a detector session ends.
enum SessionEnd {
    /// Start a new session.
    Restart,
    /// The store is stopping.
    Stop,
}

/// Reports this store's waits to the detector and forwards suspected cycles for confirmation.
pub struct DetectorClient {
    raft: Arc<dyn RaftKv>,
    pd: Arc<dyn PdClient>,
    lock_wait: LockWaitQueues,
    detector: Detector,
    events: mpsc::Receiver<DeadlockRequest>,
    suspects: mpsc::Sender<DeadlockResponse>,
}

/// Starts deadlock detection on a store. Returns its gRPC service and its background tasks.
#[must_use]
pub fn start(
    raft: Arc<dyn RaftKv>,
    pd: Arc<dyn PdClient>,
    lock_wait: &LockWaitQueues,
    stop: &watch::Sender<bool>,
) -> (DeadlockServer<DeadlockService>, Vec<tokio::task::JoinHandle<()>>) {
    let (events_tx, events) = mpsc::channel(QUEUE_MAX);
    lock_wait.set_detector(events_tx);
    let (suspects, suspects_rx) = mpsc::channel(SUSPECTS_MAX);
    let next_session_id = Arc::new(AtomicU64::new(1));
    let detector = Detector { raft: Arc::clone(&raft), table: Arc::default(), next_session_id };
    let confirmer = Confirmer {
        store_id: raft.store_id(),
        pd: Arc::clone(&pd),
        lock_wait: lock_wait.clone(),
        clients: HashMap::new(),
    };
    let service =
        DeadlockService { detector: detector.clone(), lock_wait: lock_wait.clone(), stop: stop.subscribe() };
    let client = DetectorClient { raft, pd, lock_wait: lock_wait.clone(), detector, events, suspects };
    let tasks = vec![
        supervisor::spawn("deadlock-client", client.run(stop.subscribe())),
        supervisor::spawn("deadlock-confirmer", confirmer.run(suspects_rx, stop.subscribe())),
    ];
    (DeadlockServer::new(service), tasks)
}

async fn dial(pd: &dyn PdClient, store_id: StoreId) -> Result<DeadlockClient<Channel>, String> {
    let store = pd.get_store(store_id).await.map_err(|e| e.to_string())?;
    let endpoint = rutile_net::endpoint(&store.address).map_err(|e| e.to_string())?;
    let endpoint = endpoint
        .connect_timeout(CALL_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE * 2);
    Ok(DeadlockClient::new(endpoint.dial_lazy()))
}

impl DetectorClient {
    async fn run(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            // No session is needed while there are no waiters.
            if self.lock_wait.waiter_count() == 0 {
                tokio::select! {
                    event = self.events.recv() => if event.is_none() { return },
                    _ = stop.wait_for(|stop| *stop) => return,
                }
            }
            let ended = tokio::select! {
                ended = self.session() => ended,
                _ = stop.wait_for(|stop| *stop) => SessionEnd::Stop,
            };
            match ended {
                SessionEnd::Restart => tokio::time::sleep(RETRY_BACKOFF).await,
                SessionEnd::Stop => return,
            }
        }
    }

    async fn session(&mut self) -> SessionEnd {
        match role(&*self.raft) {
            local @ DetectorRole::Local { .. } => self.run_local(local).await,
            DetectorRole::Remote(store_id) => self.run_remote(store_id).await,
            // This store has no peer of the first region, or that peer knows no leader.
            DetectorRole::Unknown => match self.pd.get_region(b"").await {
                Ok(Some((_, Some(leader)))) if leader.store_id() != self.raft.store_id() => {
                    self.run_remote(leader.store_id()).await
                }
                _ => SessionEnd::Restart,
            },
        }
    }

    /// Returns all current waits and discards the queued updates, which they supersede.
    fn snapshot_edges(&mut self) -> Vec<DeadlockRequest> {
        let events = &mut self.events;
        let _ = self.lock_wait.take_updates_dropped();
        let edges = self.lock_wait.edges(|| while events.try_recv().is_ok() {});
        let detect = |entry| DeadlockRequest {
            tp: DeadlockRequestType::Detect.into(),
            entry: Some(WaitForEntry { wait_time: 0, ..entry }),
        };
        edges.into_iter().map(detect).collect()
    }

    /// Runs a session with the local detector.
    async fn run_local(&mut self, local: DetectorRole) -> SessionEnd {
        let session = SessionGuard { id: self.detector.new_session_id(), detector: self.detector.clone() };
        let mut role_poll = tokio::time::interval(ROLE_POLL_INTERVAL);
        let mut idle = 0;
        let mut requests = self.snapshot_edges();
        loop {
            for request in requests.drain(..) {
                match session.detector.handle(session.id, request) {
                    Ok(suspect) => self.report_suspect(suspect),
                    Err(_) => return SessionEnd::Restart,
                }
            }
            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => requests.push(event),
                    None => return SessionEnd::Stop,
                },
                _ = role_poll.tick() => if role(&*self.raft) != local || self.should_restart(&mut idle) {
                    return SessionEnd::Restart;
                },
            }
        }
    }

    /// Runs a session with the detector on another store.
    async fn run_remote(&mut self, store_id: StoreId) -> SessionEnd {
        let Ok(mut client) = dial(&*self.pd, store_id).await else { return SessionEnd::Restart };
        let (tx, rx) = mpsc::channel(QUEUE_MAX);
        // The response headers arrive with the first request at the latest.
        let mut requests = self.snapshot_edges();
        let opened = tokio::time::timeout(CALL_TIMEOUT * 2, client.detect(ReceiverStream::new(rx))).await;
        let Ok(Ok(responses)) = opened else { return SessionEnd::Restart };
        let mut responses = responses.into_inner();
        let mut poll = tokio::time::interval(ROLE_POLL_INTERVAL);
        let mut idle = 0;
        loop {
            for request in requests.drain(..) {
                if tx.try_send(request).is_err() {
                    return SessionEnd::Restart;
                }
            }
            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => requests.push(event),
                    None => return SessionEnd::Stop,
                },
                response = responses.message() => match response {
                    Ok(Some(suspect)) => self.report_suspect(Some(suspect)),
                    Ok(None) | Err(_) => return SessionEnd::Restart,
                },
                _ = poll.tick() => if self.should_restart(&mut idle) {
                    return SessionEnd::Restart;
                },
            }
        }
    }

    /// Returns whether the session should end, because an update was dropped or there have been no waiters
    /// for a long time.
    fn should_restart(&self, idle_polls: &mut u32) -> bool {
        *idle_polls = if self.lock_wait.waiter_count() == 0 { *idle_polls + 1 } else { 0 };
        *idle_polls >= IDLE_POLLS_MAX || self.lock_wait.take_updates_dropped()
    }

    fn report_suspect(&self, suspect: Option<DeadlockResponse>) {
        if let Some(found) = suspect
            && let Err(mpsc::error::TrySendError::Full(dropped)) = self.suspects.try_send(found)
        {
            // The wait times out and its transaction retries.
            tracing::debug!(
                txn = dropped.entry.map_or(0, |e| e.txn),
                "too many suspected deadlocks to confirm"
            );
        }
    }
}

/// Confirms that a suspected cycle still exists before a transaction is aborted.
struct Confirmer {
    store_id: StoreId,
    pd: Arc<dyn PdClient>,
    lock_wait: LockWaitQueues,
    clients: HashMap<StoreId, DeadlockClient<Channel>>,
}

/// Wait-for edges from all stores that existed at the same instant, each with its store and the weight of its
/// waiter.
type EdgeSet = HashMap<(u64, u64, Bytes), (StoreId, u64)>;

impl Confirmer {
    async fn run(mut self, mut suspects: mpsc::Receiver<DeadlockResponse>, mut stop: watch::Receiver<bool>) {
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                count = suspects.recv_many(&mut batch, SUSPECTS_MAX) => if count == 0 { return },
                _ = stop.wait_for(|stop| *stop) => return,
            }
            // The edge that closes the cycle is too recent to be counted yet; see `collect_edges`.
            tokio::time::sleep(CONFIRM_DELAY).await;
            let edges = self.collect_edges().await;
            let mut remaining = Vec::new();
            for suspect in batch.drain(..) {
                if !self.confirm(&suspect, &edges) {
                    remaining.extend(suspect.entry);
                }
            }
            if !remaining.is_empty() {
                let lock_wait = self.lock_wait.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(RETRY_BACKOFF).await;
                    remaining.iter().for_each(|wait| lock_wait.report_again(wait));
                });
            }
        }
    }

    /// Returns the waits on all stores that already existed when this call began.
    async fn collect_edges(&mut self) -> EdgeSet {
        let started_at = Instant::now();
        let mut edges = EdgeSet::new();
        let mut add_edges = |store_id: StoreId, entries: Vec<WaitForEntry>| {
            let elapsed_ms = started_at.elapsed().as_millis() as u64 + 1;
            let preexisting = entries.into_iter().filter(|entry| entry.wait_time >= elapsed_ms);
            edges.extend(
                preexisting
                    .map(|entry| ((entry.txn, entry.wait_for_txn, entry.key), (store_id, entry.weight))),
            );
        };
        add_edges(self.store_id, self.lock_wait.edges(|| ()));
        let stores = self.pd.get_all_stores().await.unwrap_or_default();
        let other_stores =
            stores.into_iter().filter(|s| s.id() != self.store_id && s.state() != StoreState::Tombstone);
        let mut requests = Vec::new();
        for store in other_stores {
            let client = match self.clients.get(&store.id()) {
                Some(client) => client.clone(),
                None => match dial(&*self.pd, store.id()).await {
                    Ok(client) => self.clients.entry(store.id()).or_insert(client).clone(),
                    Err(_) => continue,
                },
            };
            requests.push(fetch_edges(store.id(), client));
        }
        for (store_id, response) in futures::future::join_all(requests).await {
            match response {
                Some(entries) => add_edges(store_id, entries),
                // The store may come back at a different address.
                None => drop(self.clients.remove(&store_id)),
            }
        }
        edges
    }

    /// Aborts the victim of a cycle that is entirely in `edges`. Returns false if the suspected wait goes on,
    /// and so must be reported again.
    fn confirm(&self, suspect: &DeadlockResponse, edges: &EdgeSet) -> bool {
        let Some(entry) = &suspect.entry else { return true };
        let mut cycle = Vec::new();
        let mut stores = Vec::new();
        for wait in suspect.wait_chain.iter().chain([entry]) {
            let Some(&(store_id, weight)) = edges.get(&(wait.txn, wait.wait_for_txn, wait.key.clone()))
            else {
                metrics::UNCONFIRMED_DEADLOCKS.inc();
                return false;
            };
            cycle.push(WaitForEntry { weight, ..wait.clone() });
            stores.push(store_id);
        }
        let position = victim_position(&cycle);
        let deadlock = for_waiter(cycle, position);
        if stores[position] == self.store_id {
            fail_victim(&self.lock_wait, deadlock);
        } else if let Some(mut client) = self.clients.get(&stores[position]).cloned() {
            let request = FailWaitRequest { cycle: Some(deadlock) };
            tokio::spawn(async move {
                drop(tokio::time::timeout(CALL_TIMEOUT, client.fail_wait(request)).await);
            });
        }
        position == suspect.wait_chain.len()
    }
}

/// Ends the last wait of a confirmed cycle, if this store still has it.
fn fail_victim(lock_wait: &LockWaitQueues, deadlock: kvrpcpb::Deadlock) {
    if let Some(wait) = deadlock.wait_chain.last().cloned()
        && lock_wait.fail(&wait, deadlock)
    {
        metrics::CROSS_STORE_DEADLOCKS.inc();
        tracing::debug!(txn = wait.txn, waits_for = wait.wait_for_txn, "cross-store deadlock detected");
    }
}

async fn fetch_edges(
    store_id: StoreId,
    mut client: DeadlockClient<Channel>,
) -> (StoreId, Option<Vec<WaitForEntry>>) {
    let request = tokio::time::timeout(CALL_TIMEOUT, client.get_wait_for_entries(WaitForEntriesRequest {}));
    let response = request.await.ok().and_then(Result::ok);
    (store_id, response.map(|response| response.into_inner().entries))
}

#[cfg(test)]
mod tests {
    use rutile_kv_txn::lock_manager::deadlock::key_hash;

    use super::*;

    fn request(tp: DeadlockRequestType, waiter: u64, holder: u64, key: &'static str) -> DeadlockRequest {
        let entry = WaitForEntry { txn: waiter, wait_for_txn: holder, key: key.into(), ..Default::default() };
        DeadlockRequest { tp: tp.into(), entry: Some(entry) }
    }

    #[test]
    fn detects_cycles_across_sessions() {
        use DeadlockRequestType::{CleanUp, CleanUpWaitFor, Detect};
        let mut graph = WaitForGraph::default();
        let now = Instant::now();
        let mut send = |session_id, request| apply(&mut graph, session_id, request, now);
        assert!(send(1, request(Detect, 10, 20, "a")).is_none());
        assert!(send(2, request(Detect, 20, 30, "b")).is_none());
        let cycle = send(3, request(Detect, 30, 10, "c")).unwrap();
        assert_eq!(cycle.entry.unwrap().txn, 30);
        let chain: Vec<_> = cycle.wait_chain.iter().map(|e| (e.txn, e.wait_for_txn, &e.key[..])).collect();
        assert_eq!(chain, [(10, 20, &b"a"[..]), (20, 30, &b"b"[..])]);
        assert_eq!((&cycle.deadlock_key[..], cycle.deadlock_key_hash), (&b"b"[..], key_hash(b"b")));
        assert!(send(1, request(CleanUpWaitFor, 10, 20, "a")).is_none());
        assert!(send(3, request(Detect, 30, 10, "c")).is_none(), "the cycle is broken");
        assert!(send(1, request(Detect, 10, 20, "a")).is_some());
        send(3, request(CleanUp, 30, 0, ""));
        assert!(send(1, request(Detect, 10, 20, "a")).is_none());
    }
}
