//! Tests of unary calls, `BatchCommands` and health checks over a real socket.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rutile_kv_engine::Cf;
use rutile_kv_txn::scheduler::test_kv::{TestClock, TestKv};
use rutile_proto::health::health_check_response::ServingStatus;
use rutile_proto::health::health_client::HealthClient;
use rutile_proto::health::health_server::HealthServer;
use rutile_proto::health::{HealthCheckRequest, HealthCheckResponse};
use rutile_proto::kvrpcpb::*;
use rutile_proto::raft_serverpb::{Done, RaftMessage, SnapshotChunk};
use rutile_proto::tikvpb::batch_commands_request::Request as BatchRequest;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use rutile_proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_proto::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsRequest, BatchRaftMessage};
use rutile_proto::{coprocessor, metapb};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Channel, Server};
use tonic::{Code, Status, Streaming};

use super::grpc::{GrpcService, RaftReceiver};
use super::health::HealthService;
use super::service::Service;

const CLUSTER_ID: u64 = 7;

struct NoRaft;

#[tonic::async_trait]
impl RaftReceiver for NoRaft {
    async fn raft(&self, _: Streaming<RaftMessage>) -> Result<Done, Status> {
        Err(Status::unimplemented("Raft"))
    }

    async fn batch_raft(&self, _: Streaming<BatchRaftMessage>) -> Result<Done, Status> {
        Err(Status::unimplemented("BatchRaft"))
    }

    async fn snapshot(&self, _: Streaming<SnapshotChunk>) -> Result<Done, Status> {
        Err(Status::unimplemented("Snapshot"))
    }
}

async fn serve() -> (Channel, HealthService) {
    serve_region(TestKv::new()).await
}

async fn serve_region(kv: Arc<TestKv>) -> (Channel, HealthService) {
    let service = Service::with_timestamps(kv, Arc::new(TestClock::default()), CLUSTER_ID);
    let health = HealthService::default();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let server = Server::builder()
        .layer(axum::Extension(rutile_net::CertRole::Node))
        .add_service(GrpcService::server(service, Arc::new(NoRaft)))
        .add_service(HealthServer::new(health.clone()))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    (Channel::from_shared(address).unwrap().connect().await.unwrap(), health)
}

fn b(s: &str) -> Bytes {
    Bytes::copy_from_slice(s.as_bytes())
}

fn lock(start_ts: u64) -> PessimisticLockRequest {
    let key = Mutation { op: Op::PessimisticLock as i32, key: b("k"), ..Default::default() };
    PessimisticLockRequest {
        mutations: vec![key],
        primary_lock: b("k"),
        start_version: start_ts,
        for_update_ts: start_ts,
        lock_ttl: 1000,
        wait_timeout: 500,
        ..Default::default()
    }
}

#[tokio::test]
async fn unary_calls() {
    let (channel, health) = serve().await;
    let mut store = TikvClient::new(channel.clone());
    store.raw_put(RawPutRequest { key: b("k"), value: b("v"), ..Default::default() }).await.unwrap();
    let get = |cluster_id| RawGetRequest {
        context: Some(Context { cluster_id, ..Default::default() }),
        key: b("k"),
        ..Default::default()
    };
    assert_eq!(store.raw_get(get(0)).await.unwrap().into_inner().value, b("v"));
    assert_eq!(store.raw_get(get(CLUSTER_ID)).await.unwrap().into_inner().value, b("v"));
    assert_eq!(store.raw_get(get(8)).await.unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(store.kv_gc(GcRequest::default()).await.unwrap_err().code(), Code::Unimplemented);
    let plan = coprocessor::Request { tp: 103, ..Default::default() };
    assert!(store.coprocessor(plan).await.unwrap().into_inner().other_error.contains("103"));
    let split = SplitRegionRequest { split_keys: vec![b("m")], ..Default::default() };
    let regions: Vec<metapb::Region> = store.split_region(split).await.unwrap().into_inner().regions;
    assert_eq!(regions.len(), 1);
    store.unsafe_destroy_range(UnsafeDestroyRangeRequest::default()).await.unwrap();
    assert!(store.raw_get(get(0)).await.unwrap().into_inner().not_found);

    let mut checks = HealthClient::new(channel);
    let status = |r: tonic::Response<HealthCheckResponse>| r.into_inner().status();
    assert_eq!(status(checks.check(HealthCheckRequest::default()).await.unwrap()), ServingStatus::Serving);
    health.set_serving(false);
    assert_eq!(status(checks.check(HealthCheckRequest::default()).await.unwrap()), ServingStatus::NotServing);
}

#[tokio::test]
async fn prewrites_of_one_transaction_are_answered_together_and_fail_separately() {
    let (channel, _) = serve().await;
    let mut store = TikvClient::new(channel);
    let prewrite = |start_version: u64, key: &'static str| PrewriteRequest {
        mutations: vec![Mutation { key: b(key), value: b("v"), ..Default::default() }],
        primary_lock: b(key),
        start_version,
        lock_ttl: 60_000,
        ..Default::default()
    };
    assert!(store.kv_prewrite(prewrite(10, "b")).await.unwrap().into_inner().errors.is_empty());
    let request = |key| BatchRequest { cmd: Some(RequestCmd::Prewrite(Box::new(prewrite(20, key)))) };
    let requests = ["a", "b", "c"].map(request).to_vec();
    let message = BatchCommandsRequest { requests, request_ids: vec![1, 2, 3], ..Default::default() };
    let mut responses = store.batch_commands(futures::stream::iter([message])).await.unwrap().into_inner();
    let message = responses.message().await.unwrap().unwrap();
    assert_eq!(message.request_ids, [1, 2, 3]);
    let error_counts = message.responses.into_iter().map(|response| match response.cmd {
        Some(ResponseCmd::Prewrite(response)) => response.errors.len(),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(error_counts), [0, 1, 0]);
}

#[tokio::test]
async fn batch_responses_are_sent_as_requests_complete() {
    let (channel, _) = serve().await;
    let mut store = TikvClient::new(channel);
    let (requests, stream) = tokio::sync::mpsc::channel(4);
    let send = |cmds: Vec<(u64, RequestCmd)>| {
        let (request_ids, cmds): (Vec<_>, Vec<_>) = cmds.into_iter().unzip();
        let cmds = cmds.into_iter().map(|cmd| BatchRequest { cmd: Some(cmd) }).collect();
        requests.send(BatchCommandsRequest { requests: cmds, request_ids, ..Default::default() })
    };
    let mut responses = store.batch_commands(ReceiverStream::new(stream)).await.unwrap().into_inner();
    let put = RawPutRequest { key: b("r"), value: b("v"), ..Default::default() };
    let slow = BatchCommandsEmptyRequest { test_id: 9, delay_time: 60_000 };
    // Request 3 waits for the lock of request 2, and request 4 for a timer. They must not delay the others.
    let first =
        vec![(1, RequestCmd::RawPut(Box::new(put))), (2, RequestCmd::PessimisticLock(Box::new(lock(10))))];
    send(first).await.unwrap();
    let mut seen = std::collections::HashMap::new();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    let mut sent = 2;
    while seen.len() < 6 {
        let message = tokio::time::timeout_at(deadline, responses.message()).await.unwrap().unwrap().unwrap();
        assert_eq!(message.request_ids.len(), message.responses.len());
        seen.extend(message.request_ids.into_iter().zip(message.responses));
        if seen.len() == 2 && sent == 2 {
            let blocked = (3, RequestCmd::PessimisticLock(Box::new(lock(20))));
            send(vec![
                blocked,
                (4, RequestCmd::Empty(Box::new(slow))),
                (5, RequestCmd::RawGet(Box::new(RawGetRequest { key: b("r"), ..Default::default() }))),
            ])
            .await
            .unwrap();
            sent = 5;
        }
        if seen.contains_key(&5) && sent == 5 {
            assert!(!seen.contains_key(&3), "the blocked request has no response yet");
            let unlock = PessimisticRollbackRequest {
                start_version: 10,
                for_update_ts: 10,
                keys: vec![b("k")],
                ..Default::default()
            };
            let immediate = BatchCommandsEmptyRequest { test_id: 1, delay_time: 0 };
            send(vec![
                (6, RequestCmd::PessimisticRollback(Box::new(unlock))),
                (7, RequestCmd::Empty(Box::new(immediate))),
            ])
            .await
            .unwrap();
            sent = 7;
        }
    }
    assert!(!seen.contains_key(&4));
    let Some(ResponseCmd::PessimisticLock(locked)) = &seen[&3].cmd else {
        panic!("unexpected response type")
    };
    assert!(locked.errors.is_empty(), "{:?}", locked.errors);
    let Some(ResponseCmd::RawGet(raw_get)) = &seen[&5].cmd else { panic!("unexpected response type") };
    assert_eq!(raw_get.value, b("v"));
    let Some(ResponseCmd::Empty(empty)) = &seen[&7].cmd else { panic!("unexpected response type") };
    assert_eq!(empty.test_id, 1);
}

/// Sends `slow` on a stream to a store with one worker thread, while `gate` keeps it from completing. Checks
/// that the requests after it are answered, and returns its response.
fn answer_others_first<Gate>(kv: &Arc<TestKv>, slow: RequestCmd, gate: impl FnOnce() -> Gate) -> ResponseCmd {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (requests, stream) = tokio::sync::mpsc::channel(4);
    let (answered, answers) = std::sync::mpsc::sync_channel(4);
    let kv = Arc::clone(kv);
    runtime.spawn(async move {
        let mut store = TikvClient::new(serve_region(kv).await.0);
        let mut responses = store.batch_commands(ReceiverStream::new(stream)).await.unwrap().into_inner();
        while let Ok(Some(message)) = responses.message().await {
            message
                .request_ids
                .into_iter()
                .zip(message.responses)
                .for_each(|answer| _ = answered.send(answer));
        }
    });
    let send = |request_ids: Vec<u64>, cmds: Vec<RequestCmd>| {
        let cmds = cmds.into_iter().map(|cmd| BatchRequest { cmd: Some(cmd) }).collect();
        requests
            .try_send(BatchCommandsRequest { requests: cmds, request_ids, ..Default::default() })
            .unwrap();
    };
    let answer = || answers.recv_timeout(Duration::from_secs(60)).expect("the stream is blocked");
    let fast = || RequestCmd::Empty(Box::default());
    let gate = gate();
    send(vec![1, 2], vec![slow, fast()]);
    assert_eq!(answer().0, 2);
    send(vec![3], vec![fast()]);
    assert_eq!(answer().0, 3);
    drop(gate);
    let (id, response) = answer();
    assert_eq!(id, 1);
    response.cmd.unwrap()
}

#[test]
#[cfg_attr(not(test_build), ignore = "needs the test build")]
fn cold_read_does_not_delay_its_stream() {
    let kv = TestKv::new();
    let service = Service::with_timestamps(kv.clone(), Arc::new(TestClock::default()), CLUSTER_ID);
    let put = RawPutRequest { key: b("k"), value: b("v"), ..Default::default() };
    tokio::runtime::Runtime::new().unwrap().block_on(service.raw_put(put));
    kv.engine.flush().unwrap();
    let get = RequestCmd::RawGet(Box::new(RawGetRequest { key: b("k"), ..Default::default() }));
    let response = answer_others_first(&kv, get, || kv.engine.stall_disk_reads());
    assert!(matches!(&response, ResponseCmd::RawGet(found) if found.value == b("v")), "{response:?}");
}

#[test]
fn large_prewrite_does_not_delay_its_stream() {
    let kv = TestKv::new();
    let put =
        |n: u32| Mutation { key: b(&format!("k{n}")), value: b(&"v".repeat(100)), ..Default::default() };
    let prewrite = PrewriteRequest {
        mutations: (0..1000).map(put).collect(),
        primary_lock: b("k0"),
        start_version: 10,
        lock_ttl: 1000,
        ..Default::default()
    };
    let response =
        answer_others_first(&kv, RequestCmd::Prewrite(Box::new(prewrite)), || kv.snapshot_gate.lock());
    assert!(matches!(&response, ResponseCmd::Prewrite(done) if done.errors.is_empty()), "{response:?}");
    assert_eq!(kv.count(Cf::Lock), 1000);
}
