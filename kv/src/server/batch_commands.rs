//! The `BatchCommands` stream: multiplexes many unary requests on one stream and responds to each as it
//! completes.
//!
//! Each request is first polled inline, so lease reads complete without a task. A request that must wait (for
//! replication, locks or an election) continues in its own task and does not delay the others. So does a large
//! request, and every request for a while after an inline poll has blocked, as a read from a cold disk does.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use prost::Message as _;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use rutile_proto::tikvpb::batch_commands_response::Response;
use rutile_proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rutile_proto::tikvpb::{BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::{Semaphore, mpsc};
use tonic::{Status, Streaming};

use super::client_service::ClientService;
use super::grpc::check_cluster;
use super::service::Service;

/// Maximum number of responses per message.
const RESPONSES_PER_MESSAGE_MAX: usize = 128;
/// Maximum number of in-flight requests per stream. Reading pauses at this limit.
const IN_PROGRESS_MAX: usize = 4096;
/// Larger requests are never polled inline.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Time after which an inline poll counts as having blocked.
const INLINE_TIME_MAX: Duration = Duration::from_micros(500);
/// No request is polled inline for this many times as long as one has blocked. That bounds the share of the time in
/// which the stream is blocked.
const INLINE_PAUSE_FACTOR: u32 = 10;

type CompletedRequest = Result<(u64, Response), Status>;

/// Serves the requests of one stream until it ends. With `is_client`, they cannot reach reserved keys.
pub fn serve(
    service: Service,
    is_client: bool,
    requests: Streaming<BatchCommandsRequest>,
) -> impl Stream<Item = Result<BatchCommandsResponse, Status>> + Send {
    let (responses, mut finished) = mpsc::channel(1024);
    tokio::spawn(read_requests(service, is_client, requests, responses));
    async_stream::stream! {
        let mut batch: Vec<CompletedRequest> = Vec::with_capacity(RESPONSES_PER_MESSAGE_MAX);
        while finished.recv_many(&mut batch, RESPONSES_PER_MESSAGE_MAX).await > 0 {
            let mut message = BatchCommandsResponse::default();
            let mut failure = None;
            for result in batch.drain(..) {
                match result {
                    Ok((id, response)) => {
                        message.request_ids.push(id);
                        message.responses.push(response);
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

async fn read_requests(
    service: Service,
    is_client: bool,
    mut requests: Streaming<BatchCommandsRequest>,
    responses: mpsc::Sender<CompletedRequest>,
) {
    let in_progress = Arc::new(Semaphore::new(IN_PROGRESS_MAX));
    let mut inline_from = Instant::now();
    while let Ok(Some(batch)) = requests.message().await {
        for (id, request) in batch.request_ids.into_iter().zip(batch.requests) {
            let started = Instant::now();
            let is_inline = started >= inline_from && request.encoded_len() <= INLINE_BYTES_MAX;
            let mut work = match start(&service, is_client, request.cmd) {
                Ok(work) => work,
                Err(status) => {
                    let _ = responses.send(Err(status)).await;
                    return;
                }
            };
            let response = is_inline.then(|| (&mut work).now_or_never()).flatten();
            let elapsed = started.elapsed();
            if is_inline && elapsed > INLINE_TIME_MAX {
                inline_from = started + elapsed * INLINE_PAUSE_FACTOR;
            }
            if let Some(cmd) = response {
                if responses.send(Ok((id, Response { cmd }))).await.is_err() {
                    return;
                }
                continue;
            }
            let Ok(permit) = in_progress.clone().acquire_owned().await else { return };
            let responses = responses.clone();
            tokio::spawn(async move {
                let cmd = work.await;
                drop(permit);
                let _ = responses.send(Ok((id, Response { cmd }))).await;
            });
        }
    }
}

type ResponseFuture = BoxFuture<'static, Option<ResponseCmd>>;

macro_rules! dispatch {
    ($service:expr, $is_client:expr, $cmd:expr, { $($arm:ident => $method:ident,)* }) => {
        match $cmd {
            $(Some(RequestCmd::$arm(request)) => {
                check_cluster($service, request.context.as_ref())?;
                let service = $service.clone();
                if $is_client {
                    return Ok(Box::pin(async move {
                        let response = ClientService(&service).$method(*request).await;
                        Some(ResponseCmd::$arm(Box::new(response)))
                    }));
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

fn start(service: &Service, is_client: bool, cmd: Option<RequestCmd>) -> Result<ResponseFuture, Status> {
    let work: ResponseFuture = dispatch!(service, is_client, cmd, {
        Get => kv_get,
        Scan => kv_scan,
        Prewrite => kv_prewrite,
        Commit => kv_commit,
        Cleanup => kv_cleanup,
        BatchGet => kv_batch_get,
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
    Ok(work)
}
