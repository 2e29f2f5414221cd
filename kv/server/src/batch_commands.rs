//! The `BatchCommands` stream: multiplexes many unary requests on one stream and responds to each as it
//! completes.
//!
//! Each request is first polled inline, so lease reads complete without a task. A request that must wait (for
//! replication, locks or an election) continues in its own task and does not delay the others. If a request
//! is large, or is about to read from the disk (`blocking_reads`), it keeps the thread, and a new task takes
//! over the stream.
//!
//! Successive small prewrites, or commits, of one transaction in one message are served as one request: their
//! entries are proposed in one round, and their responses share a message. Each still succeeds or fails by itself.

use std::future::poll_fn;
use std::iter::{Peekable, Zip};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::vec::IntoIter;

use futures::future::{BoxFuture, JoinAll, join_all};
use futures::{FutureExt, Stream};
use parking_lot::Mutex;
use prost::Message as _;
use rutile_base::cpu;
use rutile_base::trace::Span;
use rutile_kv_engine::blocking_reads::{self, BlockHook};
use rutile_kv_raftstore::store::together::propose_together;
use rutile_kv_txn::scheduler::blocking::{account, long_group};
use rutile_proto::tikvpb::batch_commands_request::Request;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use rutile_proto::tikvpb::batch_commands_response::Response;
use rutile_proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rutile_proto::tikvpb::{BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::{Semaphore, mpsc};
use tonic::{Status, Streaming};

use super::client_service::ClientService;
use super::cluster_id::check_cluster;
use super::service::Service;
use super::spans;

/// Maximum number of requests that are served as one.
const TOGETHER_MAX: usize = 64;
/// Maximum number of responses per message. Those of requests that were served as one count once.
const RESPONSES_PER_MESSAGE_MAX: usize = 128;
/// Maximum number of in-flight requests per stream. Reading pauses at this limit.
const IN_PROGRESS_MAX: usize = 4096;
/// Larger requests take so much CPU time that they count as blocking.
const SMALL_REQUEST_BYTES_MAX: usize = 16 << 10;

/// The responses to the requests that were served as one, with their IDs.
type CompletedRequest = Result<Vec<(u64, Response)>, Status>;

/// Serves the requests of one stream until it ends. With `is_client`, they cannot reach reserved keys.
pub fn serve(
    service: Service,
    is_client: bool,
    requests: Streaming<BatchCommandsRequest>,
) -> impl Stream<Item = Result<BatchCommandsResponse, Status>> + Send {
    let (responses, mut finished) = mpsc::channel(1024);
    let received = Vec::new().into_iter().zip(Vec::new()).peekable();
    let in_progress = Arc::new(Semaphore::new(IN_PROGRESS_MAX));
    Box::new(Reader { service, is_client, requests, received, responses, in_progress }).spawn();
    async_stream::stream! {
        let mut batch: Vec<CompletedRequest> = Vec::with_capacity(RESPONSES_PER_MESSAGE_MAX);
        while finished.recv_many(&mut batch, RESPONSES_PER_MESSAGE_MAX).await > 0 {
            let mut message = BatchCommandsResponse::default();
            let mut failure = None;
            for result in batch.drain(..) {
                match result {
                    Ok(completed) => {
                        for (id, response) in completed {
                            message.request_ids.push(id);
                            message.responses.push(response);
                        }
                    }
                    Err(status) => failure = Some(status),
                }
            }
            if !message.responses.is_empty() {
                yield Ok(message);
            }
            if let Some(status) = failure {
                yield Err(status);
                return;
            }
        }
    }
}

/// A step in the commit of the transaction with this start timestamp.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommitStep {
    Prewrite(u64),
    Commit(u64),
}

impl CommitStep {
    fn of(request: &Request) -> Option<CommitStep> {
        match request.cmd.as_ref()? {
            RequestCmd::Prewrite(prewrite) => Some(CommitStep::Prewrite(prewrite.start_version)),
            RequestCmd::Commit(commit) => Some(CommitStep::Commit(commit.start_version)),
            _ => None,
        }
    }
}

/// The receiving side of a stream.
struct Reader {
    service: Service,
    is_client: bool,
    requests: Streaming<BatchCommandsRequest>,
    /// The remaining requests of the last message, with their IDs.
    received: Peekable<Zip<IntoIter<u64>, IntoIter<Request>>>,
    responses: mpsc::Sender<CompletedRequest>,
    in_progress: Arc<Semaphore>,
}

impl Reader {
    /// Serves the remaining requests in a new task.
    fn spawn(self: Box<Self>) {
        tokio::spawn(self.run());
    }

    /// Returns the next requests that are served as one, and whether they are large.
    async fn next_requests(&mut self) -> Option<(Vec<(u64, Request)>, bool)> {
        let is_large = |request: &Request| request.encoded_len() > SMALL_REQUEST_BYTES_MAX;
        let first = loop {
            if let Some(request) = self.received.next() {
                break request;
            }
            let message = self.requests.message().await.ok()??;
            self.received = message.request_ids.into_iter().zip(message.requests).peekable();
        };
        if is_large(&first.1) {
            return Some((vec![first], true));
        }
        let step = CommitStep::of(&first.1);
        let belongs =
            |(_, next): &(u64, Request)| step.is_some() && CommitStep::of(next) == step && !is_large(next);
        let others = std::iter::from_fn(|| self.received.next_if(belongs));
        let all: Vec<_> = std::iter::once(first).chain(others).take(TOGETHER_MAX).collect();
        let total_bytes = || all.iter().map(|(_, request)| request.encoded_len()).sum::<usize>();
        let are_large = all.len() > 1 && total_bytes() > SMALL_REQUEST_BYTES_MAX;
        Some((all, are_large))
    }

    /// Serves requests until the stream ends, or until one of them blocks and another task has taken over.
    async fn run(mut self: Box<Self>) {
        let responses = self.responses.clone();
        let in_progress = Arc::clone(&self.in_progress);
        // Holds the reader during an inline poll.
        let idle = Arc::new(Mutex::new(None::<Box<Reader>>));
        let hand_over: BlockHook = Arc::new({
            let idle = Arc::clone(&idle);
            move || idle.lock().take().into_iter().for_each(Reader::spawn)
        });
        while let Some((requests, is_large)) = self.next_requests().await {
            let Ok(permit) = Arc::clone(&in_progress).acquire_many_owned(requests.len() as u32).await else {
                return;
            };
            let started = requests
                .into_iter()
                .map(|(id, request)| start(&self.service, self.is_client, id, request.cmd));
            let mut work = match started.collect::<Result<Vec<_>, Status>>() {
                Ok(work) => join_all(work),
                Err(status) => {
                    let _ = responses.send(Err(status)).await;
                    return;
                }
            };
            *idle.lock() = Some(self);
            let response = blocking_reads::detect(&hand_over, || {
                let mut poll = || propose_together(|| (&mut work).now_or_never());
                if is_large { blocking_reads::block(poll) } else { poll() }
            });
            let reader = idle.lock().take();
            match response {
                Some(completed) => {
                    if responses.send(Ok(completed)).await.is_err() {
                        return;
                    }
                }
                None => {
                    let responses = responses.clone();
                    tokio::spawn(async move {
                        let completed = finish(work, is_large).await;
                        drop(permit);
                        let _ = responses.send(Ok(completed)).await;
                    });
                }
            }
            let Some(reader) = reader else { return };
            self = reader;
        }
    }
}

/// Completes a request that had to wait, without blocking the other tasks of its worker thread.
async fn finish(mut work: JoinAll<ResponseFuture>, is_large: bool) -> Vec<(u64, Response)> {
    poll_fn(|cx| {
        let mut poll = || work.poll_unpin(cx);
        blocking_reads::detect_plain(|| if is_large { blocking_reads::block(poll) } else { poll() })
    })
    .await
}

/// The work of a request. It reports its CPU time to the scheduler, which never delays it.
struct ResponseFuture {
    id: u64,
    work: BoxFuture<'static, Option<ResponseCmd>>,
    /// The group of a request that is long work.
    group: Option<Arc<cpu::Group>>,
    /// Ends with the future, which is dropped as soon as it has completed.
    _span: Span,
}

impl Future for ResponseFuture {
    type Output = (u64, Response);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (result, used) = cpu::measure(|| self.work.poll_unpin(cx));
        account(self.group.as_ref(), used);
        result.map(|cmd| (self.id, Response { cmd }))
    }
}

macro_rules! dispatch {
    ($service:expr, $is_client:expr, $id:expr, $cmd:expr, $group:ident, $span:ident, { $($arm:ident => $method:ident,)* }) => {
        match $cmd {
            $(Some(RequestCmd::$arm(request)) => {
                check_cluster($service, request.context.as_ref())?;
                $group = request.context.as_ref().and_then(long_group);
                $span = spans::of_remote_request(stringify!($method), request.context.as_ref(), $is_client);
                let service = $service.clone();
                if $is_client {
                    let work = Box::pin(async move {
                        let response = ClientService(&service).$method(*request).await;
                        Some(ResponseCmd::$arm(Box::new(response)))
                    });
                    return Ok(ResponseFuture { id: $id, work, group: $group, _span: $span });
                }
                Box::pin(async move { Some(ResponseCmd::$arm(Box::new(service.$method(*request).await))) })
            })*
            Some(RequestCmd::Gc(_)) => {
                let error = rutile_proto::kvrpcpb::KeyError { abort: "KvGC is not supported".into(), ..Default::default() };
                let response = rutile_proto::kvrpcpb::GcResponse { error: Some(error), ..Default::default() };
                Box::pin(async move { Some(ResponseCmd::Gc(Box::new(response))) })
            }
            Some(RequestCmd::Empty(request)) => Box::pin(async move {
                if request.delay_time > 0 {
                    tokio::time::sleep(Duration::from_millis(request.delay_time)).await;
                }
                Some(ResponseCmd::Empty(Box::new(BatchCommandsEmptyResponse { test_id: request.test_id })))
            }),
            None => Box::pin(async { None }),
        }
    };
}

fn start(
    service: &Service,
    is_client: bool,
    id: u64,
    cmd: Option<RequestCmd>,
) -> Result<ResponseFuture, Status> {
    let mut group = None;
    let mut span = Span::default();
    let work: BoxFuture<'static, Option<ResponseCmd>> = dispatch!(service, is_client, id, cmd, group, span, {
        Get => kv_get,
        Scan => kv_scan,
        Prewrite => kv_prewrite,
        Commit => kv_commit,
        Cleanup => kv_cleanup,
        BatchGet => kv_batch_get,
        BatchReadIndex => batch_read_index,
        BatchRollback => kv_batch_rollback,
        ScanLock => kv_scan_lock,
        ResolveLock => kv_resolve_lock,
        DeleteRange => kv_delete_range,
        RawGet => raw_get,
        RawBatchGet => raw_batch_get,
        RawPut => raw_put,
        RawBatchPut => raw_batch_put,
        RawDelete => raw_delete,
        RawBatchDelete => raw_batch_delete,
        RawScan => raw_scan,
        RawDeleteRange => raw_delete_range,
        RawBatchScan => raw_batch_scan,
        Coprocessor => coprocessor,
        PessimisticLock => kv_pessimistic_lock,
        PessimisticRollback => kv_pessimistic_rollback,
        LockRead => kv_lock_read,
        UpdateLocks => kv_update_locks,
        CheckTxnStatus => kv_check_txn_status,
        TxnHeartBeat => kv_txn_heart_beat,
        CheckSecondaryLocks => kv_check_secondary_locks,
        RawCoprocessor => raw_coprocessor,
        GetHealthFeedback => get_health_feedback,
    });
    Ok(ResponseFuture { id, work, group, _span: span })
}
