//! gRPC transport for Raft messages and snapshots.
//!
//! One task per destination store resolves its address and keeps one stream open, which takes the queued
//! messages in batches. Messages are dropped when the queue is full, by count or by size, or the stream
//! breaks; Raft is then notified that the peer is unreachable and resends what it needs.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use ahash::AHashMap;
use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use rutile_base::supervisor;
use rutile_base::units::ByteSize;
use rutile_kv_raftstore::backlog::{Backlog, BacklogGuard};
use rutile_kv_raftstore::clock::MonotonicClock;
use rutile_kv_raftstore::pacer::Pacer;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_raftstore::{RaftRouter, RaftTransport, SnapshotSource};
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

use crate::metrics;

/// Maximum number of messages queued for one store.
const QUEUE_MAX: usize = 8192;
/// Maximum number of messages in one batch.
const BATCH_MAX: usize = 256;
const BATCH_SIZE_BYTES: usize = 4 << 20;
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
    /// Creates a transport that resolves addresses through PD, and sends `snapshot_rate` bytes of snapshots
    /// per second. Must be called within the tokio runtime that will send the messages.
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
            let sender = StoreSender { store_id, pd: Arc::clone(&self.inner.pd), router };
            Connection {
                queue: Queue { messages: queue, backlog: Backlog::default() },
                task: self.inner.runtime.spawn(supervisor::task("raft-sender", sender.run(messages))),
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
        let region_id = message.region_id();
        let (store_id, peer_id) = to_peer(&message);
        let Some(queue) = self.queue_to(store_id) else { return };
        if !queue.push(message) {
            rutile_kv_raftstore::metrics::RAFT_MESSAGES_DROPPED.inc();
            if let Some(router) = &*self.inner.router.lock() {
                router.unreachable(region_id, peer_id);
            }
        }
    }

    fn send_snapshot(&self, message: RaftMessage, source: SnapshotSource) {
        let region_id = message.region_id();
        let (store_id, peer_id) = to_peer(&message);
        let Some(router) = self.inner.router.lock().clone() else { return };
        let Ok(permit) = Arc::clone(&self.inner.snapshots).try_acquire_owned() else {
            router.snapshot_sent(region_id, peer_id, false);
            return;
        };
        let pd = Arc::clone(&self.inner.pd);
        let pacer = Arc::clone(&self.inner.snapshot_pacer);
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

/// The batches of one stream. Each is taken from the store's queue when the connection asks for it.
struct Batches {
    /// The message for which the stream was opened.
    first: Option<RaftMessage>,
    /// `None` once the queue has been taken back for the next stream.
    queue: Arc<Mutex<Option<mpsc::Receiver<RaftMessage>>>>,
}

impl Stream for Batches {
    type Item = BatchRaftMessage;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<BatchRaftMessage>> {
        let this = self.get_mut();
        let mut queue = this.queue.lock();
        let Some(messages) = queue.as_mut() else { return Poll::Ready(None) };
        if this.first.is_none() {
            this.first = ready!(messages.poll_recv(cx));
        }
        let Some(first) = this.first.take() else { return Poll::Ready(None) };
        let mut size = first.message.len();
        let mut msgs = vec![first];
        while msgs.len() < BATCH_MAX && size < BATCH_SIZE_BYTES {
            let Ok(message) = messages.try_recv() else { break };
            size += message.message.len();
            msgs.push(message);
        }
        Poll::Ready(Some(BatchRaftMessage { msgs, ..Default::default() }))
    }
}

/// Sends over one stream until it ends. Returns the queue, and the reason for the end.
async fn send_batches(
    mut client: TikvClient<Channel>,
    first: RaftMessage,
    messages: mpsc::Receiver<RaftMessage>,
) -> (mpsc::Receiver<RaftMessage>, String) {
    let queue = Arc::new(Mutex::new(Some(messages)));
    let (batches, abort) =
        futures::stream::abortable(Batches { first: Some(first), queue: Arc::clone(&queue) });
    // In a task of its own, the call still sends the last messages after the transport has stopped.
    let ended = tokio::spawn(async move { client.batch_raft(batches).await }).await;
    // The connection may still be waiting for a batch.
    abort.abort();
    let messages = queue.lock().take().expect("only this function takes the queue");
    (messages, describe_stream_end(ended))
}

/// The task that keeps a stream to one store open.
struct StoreSender {
    store_id: StoreId,
    pd: Arc<dyn PdClient>,
    router: RaftRouter,
}

impl StoreSender {
    /// Runs until the transport is dropped.
    async fn run(self, mut messages: mpsc::Receiver<RaftMessage>) {
        let mut failed_at: Option<Instant> = None;
        loop {
            // Connect only when there is a message to send.
            let Some(first) = messages.recv().await else { return };
            let error = match dial(&*self.pd, self.store_id).await {
                Ok(client) => {
                    let (returned, error) = send_batches(client, first, messages).await;
                    messages = returned;
                    error
                }
                Err(error) => {
                    self.report_dropped(&first);
                    error
                }
            };
            if messages.is_closed() {
                return;
            }
            if failed_at.replace(Instant::now()).is_none_or(|last| last.elapsed() >= OUTAGE_GAP) {
                tracing::info!(store_id = %self.store_id, %error, "raft stream to a store failed");
            }
            self.router.store_unreachable(self.store_id);
            self.drop_for(&mut messages, RECONNECT_BACKOFF).await;
        }
    }

    fn report_dropped(&self, message: &RaftMessage) {
        rutile_kv_raftstore::metrics::RAFT_MESSAGES_DROPPED.inc();
        self.router.unreachable(message.region_id(), to_peer(message).1);
    }

    /// Drops messages for `duration`, because they would be stale by the time the store is back.
    async fn drop_for(&self, messages: &mut mpsc::Receiver<RaftMessage>, duration: Duration) {
        let until = tokio::time::Instant::now() + duration;
        while let Ok(Some(message)) = tokio::time::timeout_at(until, messages.recv()).await {
            self.report_dropped(&message);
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
            let data = chunk.map_err(|e: rutile_kv_engine::Error| e.to_string())?;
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
    use futures::StreamExt;

    use super::*;

    #[tokio::test]
    async fn stream_takes_batches_until_its_queue_is_taken_back() {
        let (sender, messages) = mpsc::channel(QUEUE_MAX);
        let queue = Arc::new(Mutex::new(Some(messages)));
        let mut batches = Batches { first: Some(RaftMessage::default()), queue: Arc::clone(&queue) };
        for _ in 0..BATCH_MAX + 2 {
            sender.try_send(RaftMessage::default()).unwrap();
        }
        for len in [BATCH_MAX, 3] {
            assert_eq!(batches.next().await.unwrap().msgs.len(), len);
        }
        sender.try_send(RaftMessage::default()).unwrap();
        let messages = queue.lock().take().unwrap();
        assert!(batches.next().await.is_none());
        assert_eq!(messages.len(), 1);
    }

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
