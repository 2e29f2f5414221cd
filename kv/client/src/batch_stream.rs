//! A BatchCommands stream to one store. Concurrent requests share messages, and responses are matched by id
//! in any order.
//!
//! When the stream breaks, each request is either unsent (definitely not executed), sent (result unknown) or
//! complete. A broken stream is never repaired; its owner opens a new one on a new connection.
//!
//! Both ends retain buffers as large as the largest message. A stream that has carried a very large message
//! is therefore retired: the owner opens a new stream for later requests, and the old one closes after its
//! last response.

use std::collections::HashMap;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use prost::Message as _;
use rutile_base::supervisor;
use rutile_proto::tikvpb::batch_commands_request::Request;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use rutile_proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Channel;

use crate::error::TransportError;
use crate::transport::{StoreRequest, StoreResponse};

/// Number of requests at which a message accepts no more.
const REQUESTS_PER_MESSAGE_MAX: usize = 128;
/// Size at which a message accepts no more requests.
const MESSAGE_SIZE_BYTES_MAX: usize = 4 << 20;
/// Message size above which the stream is retired.
const RETAINED_BUFFER_BYTES_MAX: usize = 16 << 20;
/// Capacity of the request queue. Callers wait when it is full.
const QUEUE_MAX: usize = 1024;

/// Requests with their ids, which go into the same message.
type Queued = Vec<(u64, RequestCmd)>;
type Waiter = oneshot::Sender<Result<ResponseCmd, TransportError>>;

/// The pending requests and the health of the stream.
#[derive(Default)]
struct StreamState {
    by_id: HashMap<u64, Waiter>,
    /// The error that broke the stream, if any.
    broken: Option<String>,
    /// Whether the stream has carried a very large message and should be replaced.
    retired: bool,
}

/// An open stream. In-flight requests complete even if it is dropped.
pub(crate) struct BatchStream {
    queue: mpsc::Sender<Queued>,
    state: Arc<Mutex<StreamState>>,
    next_id: AtomicU64,
}

/// Removes requests from the pending map when their caller finishes or is cancelled.
struct PendingGuard<'a> {
    stream: &'a BatchStream,
    ids: Range<u64>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.stream.state.lock();
        for id in self.ids.clone() {
            state.by_id.remove(&id);
        }
    }
}

impl BatchStream {
    /// Opens a stream on a connection. A failure is reported by the first call.
    pub fn open(client: TikvClient<Channel>) -> Self {
        let (queue, requests) = mpsc::channel(QUEUE_MAX);
        let state = Arc::new(Mutex::new(StreamState::default()));
        let outgoing = Outgoing { requests, state: Arc::clone(&state) };
        supervisor::spawn("batch-reader", read_responses(client, outgoing, Arc::clone(&state)));
        BatchStream { queue, state, next_id: AtomicU64::new(1) }
    }

    /// Returns whether the stream is broken, so that no call can succeed.
    pub fn is_broken(&self) -> bool {
        self.state.lock().broken.is_some()
    }

    /// Returns whether the stream should be replaced to free its buffers.
    pub fn is_retired(&self) -> bool {
        self.state.lock().retired
    }

    /// Sends a request and waits for its response. Dropping the future does not cancel the request in the
    /// store.
    ///
    /// # Errors
    ///
    /// Fails if the stream is broken or closed, or the timeout expires.
    pub async fn call(&self, cmd: RequestCmd, timeout: Duration) -> Result<ResponseCmd, TransportError> {
        self.call_together(vec![cmd], timeout).await.pop().expect("each request has a result")
    }

    /// Like [`BatchStream::call`], for requests that share a message. Returns their results in order.
    pub async fn call_together(
        &self,
        cmds: Vec<RequestCmd>,
        timeout: Duration,
    ) -> Vec<Result<ResponseCmd, TransportError>> {
        let count = cmds.len();
        let first_id = self.next_id.fetch_add(count as u64, Ordering::Relaxed);
        let ids = first_id..first_id + count as u64;
        let not_sent = |reason: &str| (0..count).map(|_| Err(TransportError::not_sent(reason))).collect();
        let mut receivers = Vec::with_capacity(count);
        {
            let mut state = self.state.lock();
            if let Some(reason) = &state.broken {
                return not_sent(reason);
            }
            for id in ids.clone() {
                let (waiter, receiver) = oneshot::channel();
                state.by_id.insert(id, waiter);
                receivers.push(receiver);
            }
        }
        let _guard = PendingGuard { stream: self, ids: ids.clone() };
        if self.queue.send(ids.zip(cmds).collect()).await.is_err() {
            return not_sent("the stream to the store is closed");
        }
        let deadline = tokio::time::Instant::now() + timeout;
        let mut results = Vec::with_capacity(count);
        for receiver in receivers {
            results.push(match tokio::time::timeout_at(deadline, receiver).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => Err(TransportError::unknown("the stream to the store is closed")),
                Err(_) => {
                    Err(TransportError::unknown(format!("no response from the store within {timeout:?}")))
                }
            });
        }
        results
    }
}

/// The messages to the store. Each is packed from the queued requests when the connection asks for it.
struct Outgoing {
    requests: mpsc::Receiver<Queued>,
    state: Arc<Mutex<StreamState>>,
}

impl Outgoing {
    /// Packs `first` and the requests that are queued behind it.
    fn pack(&mut self, first: Queued) -> BatchCommandsRequest {
        let mut message = BatchCommandsRequest::default();
        let mut size_bytes = 0;
        let mut next = Some(first);
        while let Some(queued) = next {
            for (id, cmd) in queued {
                let request = Request { cmd: Some(cmd) };
                size_bytes += request.encoded_len();
                message.request_ids.push(id);
                message.requests.push(request);
            }
            let full =
                message.requests.len() >= REQUESTS_PER_MESSAGE_MAX || size_bytes >= MESSAGE_SIZE_BYTES_MAX;
            next = if full { None } else { self.requests.try_recv().ok() };
        }
        if size_bytes > RETAINED_BUFFER_BYTES_MAX {
            self.state.lock().retired = true;
        }
        message
    }
}

impl Stream for Outgoing {
    type Item = BatchCommandsRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<BatchCommandsRequest>> {
        let this = self.get_mut();
        let first = ready!(this.requests.poll_recv(cx));
        Poll::Ready(first.map(|first| this.pack(first)))
    }
}

impl Drop for Outgoing {
    /// Fails the requests that never reached the connection.
    fn drop(&mut self) {
        self.requests.close();
        for (id, _) in std::iter::from_fn(|| self.requests.try_recv().ok()).flatten() {
            let waiter = self.state.lock().by_id.remove(&id);
            if let Some(waiter) = waiter {
                let _ = waiter.send(Err(TransportError::not_sent("the stream to the store is closed")));
            }
        }
    }
}

/// Delivers responses to their waiters until the stream ends, then fails all remaining waiters.
async fn read_responses(mut client: TikvClient<Channel>, outgoing: Outgoing, state: Arc<Mutex<StreamState>>) {
    let reason = match client.batch_commands(outgoing).await {
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
        Ok(responses) => {
            let mut responses = responses.into_inner();
            loop {
                match responses.message().await {
                    Ok(Some(message)) => deliver_responses(message, &state),
                    Ok(None) => break "the store closed the stream".to_owned(),
                    Err(status) => break format!("{:?}: {}", status.code(), status.message()),
                }
            }
        }
    };
    let mut state = state.lock();
    for (_, waiter) in state.by_id.drain() {
        let _ = waiter.send(Err(TransportError::unknown(reason.clone())));
    }
    state.broken = Some(reason);
}

fn deliver_responses(message: BatchCommandsResponse, state: &Mutex<StreamState>) {
    let large = message.encoded_len() > RETAINED_BUFFER_BYTES_MAX;
    let mut state = state.lock();
    state.retired |= large;
    for (id, response) in message.request_ids.into_iter().zip(message.responses) {
        // The caller has timed out or was cancelled.
        let Some(waiter) = state.by_id.remove(&id) else { continue };
        let _ =
            waiter.send(response.cmd.ok_or_else(|| TransportError::unknown("empty response from the store")));
    }
}

macro_rules! batched {
    ($($variant:ident),* $(,)?) => {
        /// Converts a request to its BatchCommands form, or returns it unchanged as `Err` if it is only
        /// available as a unary RPC.
        #[allow(clippy::result_large_err)]
        pub(crate) fn to_batched(request: StoreRequest) -> Result<RequestCmd, StoreRequest> {
            match request {
                $(StoreRequest::$variant(request) => Ok(RequestCmd::$variant(Box::new(request))),)*
                other => Err(other),
            }
        }

        /// Converts a BatchCommands response, or returns `None` for a kind that this client never requests.
        pub(crate) fn from_batched(response: ResponseCmd) -> Option<StoreResponse> {
            match response {
                $(ResponseCmd::$variant(response) => Some(StoreResponse::$variant(*response)),)*
                _ => None,
            }
        }
    };
}

batched! {
    BatchReadIndex,
    Get, BatchGet, Scan, Prewrite, Commit, BatchRollback, PessimisticLock, PessimisticRollback, TxnHeartBeat,
    CheckTxnStatus, CheckSecondaryLocks, ResolveLock, ScanLock, Coprocessor, RawGet, RawPut, LockRead, UpdateLocks,
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use futures::{FutureExt, StreamExt};

    use super::*;

    fn unconnected() -> (BatchStream, Outgoing) {
        let (queue, requests) = mpsc::channel(QUEUE_MAX);
        let state = Arc::new(Mutex::new(StreamState::default()));
        let outgoing = Outgoing { requests, state: Arc::clone(&state) };
        (BatchStream { queue, state, next_id: AtomicU64::new(1) }, outgoing)
    }

    /// Queues a request and returns its call.
    fn start(stream: &BatchStream) -> BoxFuture<'_, Result<ResponseCmd, TransportError>> {
        let mut call = stream.call(RequestCmd::Commit(Box::default()), Duration::from_secs(60)).boxed();
        assert!((&mut call).now_or_never().is_none());
        call
    }

    #[tokio::test]
    async fn queued_requests_share_a_message() {
        let (stream, mut outgoing) = unconnected();
        let mut next_ids = || outgoing.next().now_or_never().map(|message| message.unwrap().request_ids);
        let mut calls = vec![start(&stream), start(&stream)];
        assert_eq!(next_ids(), Some(vec![1, 2]));
        assert_eq!(next_ids(), None);
        calls.extend([start(&stream), start(&stream)]);
        assert_eq!(next_ids(), Some(vec![3, 4]));
        drop(calls);
    }

    #[tokio::test]
    async fn requests_that_belong_together_are_never_divided() {
        let (stream, mut outgoing) = unconnected();
        let calls: Vec<_> = (1..REQUESTS_PER_MESSAGE_MAX).map(|_| start(&stream)).collect();
        let cmds = vec![RequestCmd::Commit(Box::default()); 3];
        let mut together = stream.call_together(cmds, Duration::from_secs(60)).boxed();
        assert!(tokio::task::unconstrained(&mut together).now_or_never().is_none());
        let message = tokio::task::unconstrained(outgoing.next()).await.unwrap();
        assert_eq!(message.requests.len(), calls.len() + 3);
    }

    #[tokio::test]
    async fn only_requests_outside_a_message_fail_as_not_sent() {
        let (stream, mut outgoing) = unconnected();
        let sent = start(&stream);
        outgoing.next().await.unwrap();
        let unsent = [start(&stream), start(&stream)];
        drop(outgoing);
        for call in unsent {
            assert!(!call.await.unwrap_err().maybe_executed);
        }
        assert!(sent.now_or_never().is_none());
    }
}
