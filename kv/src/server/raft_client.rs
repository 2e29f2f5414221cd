//! gRPC transport for Raft messages and snapshots.
//!
//! One task per destination store resolves its address, keeps one stream open and sends queued messages in
//! batches. Messages are dropped when the queue is full, by count or by size, or the stream breaks; Raft is then notified that the
//! peer is unreachable and resends what it needs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::AHashMap;
use bytes::Bytes;
use parking_lot::Mutex;
use rutile_base::supervisor;
use rutile_net::Dial;
use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::raft_serverpb::{RaftMessage, SnapshotChunk};
use rutile_proto::release::Release;
use rutile_proto::tikvpb::BatchRaftMessage;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::config::ByteSize;
use crate::metrics;
use crate::pd_client::PdClient;
use crate::raftstore::apply::{Backlog, BacklogGuard};
use crate::raftstore::clock::MonotonicClock;
use crate::raftstore::pacer::Pacer;
use crate::raftstore::{RaftRouter, RaftTransport, SnapshotSource};

/// Maximum number of messages queued for one store.
const QUEUE_MAX: usize = 8192;
/// Maximum number of messages in one batch.
const BATCH_MAX: usize = 256;
const BATCH_SIZE_BYTES: usize = 4 << 20;
/// Maximum number of batches buffered in one stream.
const BATCHES_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of snapshots sent concurrently.
const SNAPSHOTS_MAX: usize = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Duration = Duration::from_secs(1);
const RECONNECT_BACKOFF: Duration = Duration::from_millis(300);
/// Failures that are closer than this belong to one outage, which is logged once.
const OUTAGE_GAP: Duration = Duration::from_secs(30);

/// The Raft transport to the other stores of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct RaftClient {
    inner: Arc<Inner>,
}

struct Inner {
    pd: Arc<dyn PdClient>,
    runtime: tokio::runtime::Handle,
    router: Mutex<Option<RaftRouter>>,
    stores: Mutex<AHashMap<StoreId, Connection>>,
    snapshots: Arc<Semaphore>,
    snapshot_pacer: Arc<Pacer>,
}

struct Connection {
    queue: Queue,
    task: JoinHandle<()>,
}

/// The queue of the messages for one store.
#[derive(Clone)]
struct Queue {
    messages: mpsc::Sender<RaftMessage>,
    /// Also counts the messages that have left the queue, but have not been written to the stream.
    backlog: Backlog,
}

/// The payload of a message, which counts towards a backlog for as long as it exists.
struct QueuedPayload {
    data: Bytes,
    _guard: BacklogGuard,
}

impl AsRef<[u8]> for QueuedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Queue {
    /// Queues a message. Returns false if there is no room for it.
    fn push(&self, mut message: RaftMessage) -> bool {
        let Some(guard) = self.backlog.admit_message(message.message.len()) else { return false };
        let data = std::mem::take(&mut message.message);
        message.message = Bytes::from_owner(QueuedPayload { data, _guard: guard });
        self.messages.try_send(message).is_ok()
    }
}

impl RaftClient {
    /// Creates a transport that resolves addresses through PD, and sends `snapshot_rate` bytes of snapshots per
    /// second. Must be called within the tokio runtime that will send the messages.
    #[must_use]
    pub fn new(pd: Arc<dyn PdClient>, snapshot_rate: ByteSize) -> Self {
        let inner = Inner {
            pd,
            runtime: tokio::runtime::Handle::current(),
            router: Mutex::default(),
            stores: Mutex::default(),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            snapshot_pacer: Arc::new(Pacer::new(MonotonicClock::system(), snapshot_rate.bytes())),
        };
        Self { inner: Arc::new(inner) }
    }

    fn queue_to(&self, store_id: StoreId) -> Option<Queue> {
        let router = self.inner.router.lock().clone()?;
        let mut stores = self.inner.stores.lock();
        let connection = stores.entry(store_id).or_insert_with(|| {
            let (queue, messages) = mpsc::channel(QUEUE_MAX);
            let sender = StoreSender { store_id, pd: Arc::clone(&self.inner.pd), router, messages };
            Connection {
                queue: Queue { messages: queue, backlog: Backlog::default() },
                task: self.inner.runtime.spawn(supervisor::task("raft-sender", sender.run())),
            }
        });
        Some(connection.queue.clone())
    }
}

fn to_peer(message: &RaftMessage) -> (StoreId, PeerId) {
    message.to_peer.map_or((StoreId::UNSET, PeerId::UNSET), |peer| (peer.store_id(), peer.id()))
}

impl RaftTransport for RaftClient {
    fn start(&self, router: RaftRouter) {
        *self.inner.router.lock() = Some(router);
    }

    fn send(&self, message: RaftMessage) {
        let (region_id, (store_id, peer_id)) = (message.region_id(), to_peer(&message));
        let Some(queue) = self.queue_to(store_id) else { return };
        if !queue.push(message) {
            metrics::RAFT_MESSAGES_DROPPED.inc();
            if let Some(router) = &*self.inner.router.lock() {
                router.unreachable(region_id, peer_id);
            }
        }
    }

    fn send_snapshot(&self, message: RaftMessage, source: SnapshotSource) {
        let (region_id, (store_id, peer_id)) = (message.region_id(), to_peer(&message));
        let Some(router) = self.inner.router.lock().clone() else { return };
        let Ok(permit) = Arc::clone(&self.inner.snapshots).try_acquire_owned() else {
            router.snapshot_sent(region_id, peer_id, false);
            return;
        };
        let (pd, pacer) = (Arc::clone(&self.inner.pd), Arc::clone(&self.inner.snapshot_pacer));
        self.inner.runtime.spawn(async move {
            let start = Instant::now();
            let sent = send_snapshot(pd, pacer, store_id, message, source).await;
            match &sent {
                Ok(()) => {
                    metrics::SNAPSHOTS_SENT.inc();
                    tracing::info!(%region_id, %store_id, ms = start.elapsed().as_millis(), "snapshot sent");
                }
                Err(error) => tracing::warn!(%region_id, %store_id, %error, "failed to send a snapshot"),
            }
            router.snapshot_sent(region_id, peer_id, sent.is_ok());
            drop(permit);
        });
    }

    fn stop(&self) {
        *self.inner.router.lock() = None;
        self.inner.stores.lock().drain().for_each(|(_, connection)| connection.task.abort());
    }
}

async fn dial(pd: &dyn PdClient, store_id: StoreId) -> Result<TikvClient<Channel>, String> {
    let store = pd.get_store(store_id).await.map_err(|e| e.to_string())?;
    if !Release::from_store_version(&store.version).is_compatible() {
        return Err("the store has not been started with this release yet".to_owned());
    }
    let endpoint = rutile_net::endpoint(&store.address).map_err(|e| e.to_string())?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(Some(4 << 20))
        .initial_connection_window_size(Some(16 << 20))
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE * 2)
        .keep_alive_while_idle(true);
    Ok(TikvClient::new(endpoint.dial_lazy()))
}

/// The task that sends messages to one store.
struct StoreSender {
    store_id: StoreId,
    pd: Arc<dyn PdClient>,
    router: RaftRouter,
    messages: mpsc::Receiver<RaftMessage>,
}

impl StoreSender {
    /// Runs until the transport is dropped.
    async fn run(mut self) {
        let mut failed_at: Option<Instant> = None;
        loop {
            // Connect only when there is a message to send.
            let Some(first) = self.messages.recv().await else { return };
            let ended = match dial(&*self.pd, self.store_id).await {
                Ok(client) => self.stream(client, first).await,
                Err(error) => {
                    self.report_dropped([first]);
                    Err(error)
                }
            };
            let Err(error) = ended else { return };
            if failed_at.replace(Instant::now()).is_none_or(|last| last.elapsed() >= OUTAGE_GAP) {
                tracing::info!(store_id = %self.store_id, %error, "raft stream to a store failed");
            }
            self.router.store_unreachable(self.store_id);
            self.drop_for(RECONNECT_BACKOFF).await;
        }
    }

    /// Sends over one stream until it breaks. Returns `Ok` when the transport is dropped.
    async fn stream(&mut self, mut client: TikvClient<Channel>, first: RaftMessage) -> Result<(), String> {
        let (batches, rx) = mpsc::channel::<BatchRaftMessage>(BATCHES_IN_FLIGHT_MAX);
        let mut call = tokio::spawn(async move { client.batch_raft(ReceiverStream::new(rx)).await });
        let mut next = Some(first);
        loop {
            let first = match next.take() {
                Some(first) => first,
                None => tokio::select! {
                    message = self.messages.recv() => match message {
                        Some(message) => message,
                        None => return Ok(()),
                    },
                    ended = &mut call => return Err(describe_stream_end(ended)),
                },
            };
            let batch = self.batch(first);
            tokio::select! {
                sent = batches.send(batch) => if let Err(unsent) = sent {
                    self.report_dropped(unsent.0.msgs);
                    return Err(describe_stream_end(call.await));
                },
                ended = &mut call => return Err(describe_stream_end(ended)),
            }
        }
    }

    /// Builds a batch from `first` and the queued messages.
    fn batch(&mut self, first: RaftMessage) -> BatchRaftMessage {
        let mut size = first.message.len();
        let mut msgs = vec![first];
        while msgs.len() < BATCH_MAX && size < BATCH_SIZE_BYTES {
            let Ok(message) = self.messages.try_recv() else { break };
            size += message.message.len();
            msgs.push(message);
        }
        BatchRaftMessage { msgs, ..Default::default() }
    }

    fn report_dropped(&self, messages: impl IntoIterator<Item = RaftMessage>) {
        for message in messages {
            metrics::RAFT_MESSAGES_DROPPED.inc();
            self.router.unreachable(message.region_id(), to_peer(&message).1);
        }
    }

    /// Drops messages for `duration`, because they would be stale by the time the store is back.
    async fn drop_for(&mut self, duration: Duration) {
        let until = tokio::time::Instant::now() + duration;
        while let Ok(Some(message)) = tokio::time::timeout_at(until, self.messages.recv()).await {
            self.report_dropped([message]);
        }
    }
}

type StreamResult =
    Result<Result<tonic::Response<rutile_proto::raft_serverpb::Done>, tonic::Status>, tokio::task::JoinError>;

fn describe_stream_end(result: StreamResult) -> String {
    match result {
        Ok(Ok(_)) => "the store ended the stream".to_owned(),
        Ok(Err(status)) => status.message().to_owned(),
        Err(error) => error.to_string(),
    }
}

/// Streams a snapshot's chunks as fast as the pacer allows and the receiver accepts them.
async fn send_snapshot(
    pd: Arc<dyn PdClient>,
    pacer: Arc<Pacer>,
    store_id: StoreId,
    message: RaftMessage,
    source: SnapshotSource,
) -> Result<(), String> {
    let mut client = dial(&*pd, store_id).await?;
    let (tx, rx) = mpsc::channel::<SnapshotChunk>(4);
    let reader = tokio::task::spawn_blocking(move || {
        let head = SnapshotChunk { message: Some(message), ..Default::default() };
        if tx.blocking_send(head).is_err() {
            return Ok::<(), String>(());
        }
        for chunk in source.chunks() {
            let data = chunk.map_err(|e: crate::engine::Error| e.to_string())?;
            pacer.charge(data.len() as u64, Duration::ZERO);
            std::thread::sleep(pacer.delay());
            if tx.blocking_send(SnapshotChunk { data, ..Default::default() }).is_err() {
                break;
            }
        }
        Ok(())
    });
    let response = client.snapshot(ReceiverStream::new(rx)).await;
    reader.await.map_err(|e| e.to_string())??;
    response.map(drop).map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_to_a_slow_store_is_bounded_in_bytes() {
        let (messages, mut receiver) = mpsc::channel(QUEUE_MAX);
        let queue = Queue { messages, backlog: Backlog::default() };
        let data = Bytes::from(vec![0_u8; 1 << 20]);
        let message = |bytes: usize| RaftMessage { message: data.slice(..bytes), ..RaftMessage::default() };
        let queued = (0..1000).take_while(|_| queue.push(message(data.len()))).count();
        assert!((1..100).contains(&queued), "{queued} MiB");
        assert!(queue.push(message(30)), "heartbeats pass");

        let unsent: Vec<RaftMessage> = std::iter::from_fn(|| receiver.try_recv().ok()).collect();
        assert!(!queue.push(message(data.len())));
        drop(unsent);
        assert!(queue.push(message(data.len())));
    }
}
