//! Tests of follower reads, which are as consistent as leader reads, and of stale reads, which are served
//! locally.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use rutile_base::units::ReadableDuration;
use rutile_client::{
    Client, ExpectedReads, PdRequest, PdResponse, ReadFrom, ReadView, StoreRequest, StoreResponse, Transport,
    TransportError, TxnOptions,
};
use rutile_kv_raftstore::RaftKv;
use rutile_kv_server::config::Config;
use rutile_kv_txn::mvcc::key::Key;
use rutile_kv_txn::mvcc::lock::{Lock, LockType};
use rutile_kv_txn::read::replica::catch_up;
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::*;
use rutile_proto::tikvpb::tikv_client::TikvClient;

use crate::change_feed::NodeTransport;
use crate::support::nodes::{TestNodes, value};

fn replica(ctx: &mut Context) {
    ctx.replica_read = true;
}

fn stale(ctx: &mut Context) {
    ctx.stale_read = true;
}

fn disable_resolved_ts(config: &mut Config) {
    config.resolved_ts.advance_interval = ReadableDuration::ms(0);
}

/// Reads from node `i`, retrying on region errors.
async fn read(nodes: &TestNodes, i: usize, key: &str, ts: Timestamp, kind: fn(&mut Context)) -> GetResponse {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let response = nodes.get(i, key, ts, kind).await;
        if response.region_error.is_none() {
            return response;
        }
        assert!(Instant::now() < deadline, "node {i} does not serve {key} at {ts}: {response:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_see_every_acknowledged_write() {
    let nodes = TestNodes::start(3, disable_resolved_ts).await;
    nodes.transfer_leader("k", 0).await;
    for round in 0..40 {
        let text = format!("v{round}");
        nodes.write("k", &text, nodes.timestamp().await).await;
        let i = 1 + round % 2;
        let ts = nodes.timestamp().await;
        assert_eq!(value(&read(&nodes, i, "k", ts, replica).await), Some(text.clone().into()));
        let mut context = nodes.context(i, "k");
        replica(&mut context);
        let scan =
            ScanRequest { context: Some(context.clone()), limit: 10, version: ts.0, ..Default::default() };
        let scanned = nodes.nodes[i].service().kv_scan(scan).await;
        assert_eq!(scanned.pairs.len(), 1, "{scanned:?}");
        assert_eq!(scanned.pairs[0].value, text);
        let keys = vec![Bytes::from("k"), Bytes::from("none")];
        let batch =
            BatchGetRequest { context: Some(context.clone()), keys, version: ts.0, ..Default::default() };
        let batch = nodes.nodes[i].service().kv_batch_get(batch).await;
        assert_eq!(batch.pairs.len(), 1, "{batch:?}");
        assert_eq!(batch.pairs[0].value, text);
        // Having served these reads, the follower has applied the commit.
        let peek = |key: &'static str| {
            rutile_kv_txn::read::peek::peek(nodes.nodes[i].service().scheduler(), &Bytes::from(key))
        };
        assert_eq!((peek("k"), peek("none")), (Some(Bytes::from(text)), None));
    }
    // Raw reads work on followers too.
    let (leader, ctx) = nodes.wait_leader("raw").await;
    let put =
        RawPutRequest { context: Some(ctx), key: "raw".into(), value: "v".into(), ..Default::default() };
    assert_eq!(nodes.nodes[leader].service().raw_put(put).await, RawPutResponse::default());
    for i in 0..3 {
        let mut context = nodes.context(i, "raw");
        replica(&mut context);
        let get = RawGetRequest { context: Some(context), key: "raw".into(), ..Default::default() };
        let response = nodes.nodes[i].service().raw_get(get).await;
        assert_eq!(&response.value[..], b"v", "node {i}: {response:?}");
    }
    // Only the leader knows which version is the latest.
    let redirected = nodes.get(1, "k", Timestamp::MAX, replica).await;
    assert!(redirected.region_error.unwrap().not_leader.unwrap().leader.is_some());
    // A follower rejects a read that is not marked as a follower read.
    let rejected = nodes.get(1, "k", nodes.timestamp().await, |_| ()).await;
    assert!(rejected.region_error.unwrap().not_leader.is_some());
    nodes.shutdown().await;
}

/// A 1PC transaction derives its commit timestamp from the leader's `max_ts`, so it could commit below a read
/// that the leader does not know about.
#[tokio::test(flavor = "multi_thread")]
async fn follower_read_raises_the_leaders_max_ts() {
    let nodes = TestNodes::start(3, disable_resolved_ts).await;
    nodes.transfer_leader("k", 0).await;
    nodes.write("k", "old", nodes.timestamp().await).await;

    // A plain Raft read index gives up-to-date data, but does not report the read timestamp to the leader.
    let read_ts = Timestamp(nodes.timestamp().await.0 + 1_000);
    let ctx = Context { replica_read: true, ..nodes.context(1, "k") };
    let unreported = nodes.nodes[1].raft().snapshot(&ctx).await.unwrap();
    let pd_key = rutile_proto::key::txn_pd_key(b"k");
    assert!(unreported.contains(&pd_key));
    let committed = nodes.write("k", "new", nodes.timestamp().await).await;
    assert!(committed < read_ts, "the anomaly: another read at {read_ts} would see a commit at {committed}");

    let read_ts = Timestamp(read_ts.0 + 1_000);
    assert_eq!(value(&read(&nodes, 1, "k", read_ts, replica).await), Some("new".into()));
    let committed = nodes.write("k", "newest", nodes.timestamp().await).await;
    assert!(committed > read_ts, "a commit at {committed} after a read at {read_ts}");
    assert_eq!(value(&read(&nodes, 1, "k", read_ts, replica).await), Some("new".into()), "the read repeats");
    nodes.shutdown().await;
}

/// A write has its commit timestamp but is not yet replicated. The read waits for it or reports it as a lock.
#[tokio::test(flavor = "multi_thread")]
async fn follower_read_waits_for_in_flight_writes() {
    let nodes = TestNodes::start(3, disable_resolved_ts).await;
    nodes.transfer_leader("k", 0).await;
    let start_ts = nodes.timestamp().await;
    let leader = nodes.nodes[0].service();
    let mut in_flight = leader.scheduler().concurrency().in_flight();
    let mut lock = Lock::new(LockType::Put, Bytes::from("k"), start_ts, 60_000);
    lock.use_async_commit = true;
    in_flight.add(&Key::from_raw(&Bytes::from("k")), &mut lock);
    let before = Timestamp(lock.min_commit_ts.0 - 1);
    assert_eq!(value(&read(&nodes, 1, "k", before, replica).await), None, "an earlier read is not blocked");

    let after = Timestamp(lock.min_commit_ts.0 + 10);
    let response = read(&nodes, 1, "k", after, replica).await;
    assert_eq!(response.error.expect("locked").locked.expect("locked").lock_version, start_ts.0);
    // Repeat the check over gRPC, with key ranges.
    let address = nodes.pd.store_address(nodes.nodes[0].store_id().get());
    let mut client = TikvClient::connect(rutile_net::endpoint(&address).unwrap()).await.unwrap();
    let mut request = ReadIndexRequest {
        context: Some(nodes.context(0, "k")),
        start_ts: after.0,
        ranges: vec![KeyRange { start_key: "a".into(), end_key: "z".into() }],
    };
    let response = client.read_index(request.clone()).await.unwrap().into_inner();
    assert_eq!(response.locked.expect("locked").key, "k");
    request.ranges[0].start_key = "l".into();
    let response = client.read_index(request.clone()).await.unwrap().into_inner();
    assert!(
        response.locked.is_none() && response.region_error.is_none() && response.read_index > 0,
        "{response:?}"
    );
    request.context = Some(nodes.context(1, "k"));
    let address = nodes.pd.store_address(nodes.nodes[1].store_id().get());
    let mut follower = TikvClient::connect(rutile_net::endpoint(&address).unwrap()).await.unwrap();
    let response = follower.read_index(request).await.unwrap().into_inner();
    assert!(response.region_error.expect("a follower rejects the request").not_leader.is_some());

    // The read proceeds once the in-flight lock is released.
    let waiting = async { value(&read(&nodes, 1, "k", Timestamp(after.0 + 10), replica).await) };
    let released = async {
        tokio::task::yield_now().await;
        drop(in_flight);
    };
    let (actual, ()) = futures::future::join(waiting, released).await;
    assert_eq!(actual, None);
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_are_bounded_by_locks() {
    let nodes =
        TestNodes::start(3, |config| config.resolved_ts.advance_interval = ReadableDuration::ms(20)).await;
    nodes.transfer_leader("k", 0).await;
    let first = nodes.write("k", "first", nodes.timestamp().await).await;
    let old = nodes.timestamp().await;
    for i in 0..3 {
        assert_eq!(value(&read(&nodes, i, "k", first, stale).await), Some("first".into()), "node {i}");
        assert_eq!(value(&read(&nodes, i, "k", old, stale).await), Some("first".into()), "node {i}");
        let future = nodes.get(i, "k", Timestamp(u64::MAX >> 1), stale).await;
        let safe_ts = future.region_error.unwrap().data_is_not_ready.unwrap().safe_ts;
        assert!(safe_ts >= old.0);
    }
    // Run a two-phase commit with a pause between the phases.
    let start_ts = nodes.timestamp().await;
    let response = nodes.prewrite("k", |request| request.start_version = start_ts.0).await;
    assert!(response.errors.is_empty(), "{response:?}");
    for i in 0..3 {
        let just_before = Timestamp(start_ts.0 - 1);
        assert_eq!(value(&read(&nodes, i, "k", just_before, stale).await), Some("first".into()), "node {i}");
    }
    let now = nodes.timestamp().await;
    for i in 0..3 {
        let response = nodes.get(i, "k", now, stale).await;
        assert!(response.region_error.is_some_and(|e| e.data_is_not_ready.is_some()), "node {i}");
        let safe_ts = nodes.nodes[i].service().get_store_safe_ts(Default::default()).await.safe_ts;
        assert!(safe_ts < now.0, "node {i}: {safe_ts}, and a lock since before {now}");
    }
    let commit_ts = nodes.timestamp().await;
    let (leader, ctx) = nodes.wait_leader("k").await;
    let commit = CommitRequest {
        context: Some(ctx),
        start_version: start_ts.0,
        keys: vec!["k".into()],
        commit_version: commit_ts.0,
        ..Default::default()
    };
    let done = nodes.nodes[leader].service().kv_commit(commit).await;
    assert!(done.error.is_none() && done.region_error.is_none(), "{done:?}");
    for i in 0..3 {
        assert_eq!(value(&read(&nodes, i, "k", commit_ts, stale).await), Some("value".into()), "node {i}");
        assert_eq!(value(&read(&nodes, i, "k", now, stale).await), Some("first".into()), "node {i}");
        let safe_ts = nodes.nodes[i].service().get_store_safe_ts(Default::default()).await.safe_ts;
        assert!(safe_ts >= commit_ts.0, "node {i}");
    }
    nodes.shutdown().await;
}

/// Stale reads taken during splits and leader transfers must match what the leader later returns for the same
/// timestamp.
#[tokio::test(flavor = "multi_thread")]
async fn stale_reads_under_load_match_leader_reads() {
    let nodes = Arc::new(
        TestNodes::start(3, |config| config.resolved_ts.advance_interval = ReadableDuration::ms(10)).await,
    );
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> =
        (0..3).map(|n| tokio::spawn(write_loop(Arc::clone(&nodes), Arc::clone(&stop), n))).collect();
    let readers: Vec<_> =
        (0..3).map(|i| tokio::spawn(stale_read_loop(Arc::clone(&nodes), Arc::clone(&stop), i))).collect();
    // Split regions and transfer leaders concurrently.
    for (key, leader) in [("k1", 1), ("k0", 2), ("k2", 0), ("k0", 1), ("k1", 0)] {
        if leader != 2 {
            nodes.split(key).await;
        }
        nodes.transfer_leader(key, leader).await;
        // The load runs for a while under each placement.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    stop.store(true, Ordering::SeqCst);
    for writer in writers {
        writer.await.unwrap();
    }
    let mut served = 0;
    for reader in readers {
        let seen = reader.await.unwrap();
        assert!(!seen.is_empty(), "no stale read was served");
        served += seen.len();
        for (key, ts, actual) in seen {
            let (leader, _) = nodes.wait_leader(&key).await;
            let expected = value(&read(&nodes, leader, &key, ts, |_| ()).await);
            assert_eq!(actual, expected, "{key} at {ts}");
        }
    }
    println!("{served} stale reads");
    Arc::into_inner(nodes).unwrap().shutdown().await;
}

/// Writes one key repeatedly, mixing one-phase and two-phase commits.
async fn write_loop(nodes: Arc<TestNodes>, stop: Arc<AtomicBool>, n: usize) {
    let key = format!("k{n}");
    let mut round = 0;
    while !stop.load(Ordering::SeqCst) {
        round += 1;
        let start_ts = nodes.timestamp().await;
        let text = format!("{round}");
        if round % 3 != 0 {
            nodes.write(&key, &text, start_ts).await;
            continue;
        }
        let two_phases = |request: &mut PrewriteRequest| {
            request.start_version = start_ts.0;
            request.mutations[0].value = text.clone().into();
        };
        assert!(nodes.prewrite(&key, two_phases).await.errors.is_empty());
        let commit_ts = nodes.timestamp().await;
        loop {
            let (leader, ctx) = nodes.wait_leader(&key).await;
            let commit = CommitRequest {
                context: Some(ctx),
                start_version: start_ts.0,
                keys: vec![key.clone().into()],
                commit_version: commit_ts.0,
                ..Default::default()
            };
            let done = nodes.nodes[leader].service().kv_commit(commit).await;
            assert!(done.error.is_none(), "{done:?}");
            if done.region_error.is_none() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Performs stale reads on one node and returns each key, timestamp and value read.
async fn stale_read_loop(
    nodes: Arc<TestNodes>,
    stop: Arc<AtomicBool>,
    i: usize,
) -> Vec<(String, Timestamp, Option<Bytes>)> {
    let mut seen = Vec::new();
    let mut round = 0;
    let mut read_ts = nodes.timestamp().await;
    while !stop.load(Ordering::SeqCst) {
        round += 1;
        let key = format!("k{}", round % 3);
        let response = nodes.get(i, &key, read_ts, stale).await;
        match &response.region_error {
            // Reads at the current safe timestamp are the most likely to expose a bug.
            Some(e) => {
                let safe_ts = e.data_is_not_ready.as_ref().map_or(0, |e| e.safe_ts);
                read_ts = if safe_ts == 0 { nodes.timestamp().await } else { Timestamp(safe_ts) };
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            None => {
                if response.error.is_none() {
                    seen.push((key, read_ts, value(&response)));
                }
                read_ts = Timestamp(read_ts.0 + 1);
            }
        }
    }
    seen
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderless_follower_serves_only_stale_reads() {
    let nodes =
        TestNodes::start(2, |config| config.resolved_ts.advance_interval = ReadableDuration::ms(20)).await;
    nodes.transfer_leader("k", 0).await;
    nodes.write("k", "v", nodes.timestamp().await).await;
    let ts = nodes.timestamp().await;
    assert_eq!(value(&read(&nodes, 1, "k", ts, stale).await), Some("v".into()));
    nodes.nodes[0].shutdown().await;
    assert_eq!(value(&read(&nodes, 1, "k", ts, stale).await), Some("v".into()));
    let rejected = nodes.get(1, "k", nodes.timestamp().await, replica).await;
    assert!(rejected.region_error.is_some(), "{rejected:?}");
    nodes.nodes[1].shutdown().await;
}

/// Returns node 0's read index for the region of a key.
async fn read_index(nodes: &TestNodes, key: &str, ts: Timestamp) -> RegionReadIndex {
    let request = BatchReadIndexRequest { ts: ts.0, regions: vec![nodes.context(0, key)], context: None };
    let response = nodes.nodes[0].service().batch_read_index(request).await;
    *response.indexes.first().expect("node 0 leads the region")
}

/// Reads a key once from node 1.
async fn get_with(nodes: &TestNodes, key: &str, ts: Timestamp, index: RegionReadIndex) -> GetResponse {
    nodes.get(1, key, ts, |ctx| (ctx.replica_read, ctx.read_index) = (true, Some(index))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn read_index_covers_one_epoch_up_to_its_timestamp() {
    let nodes = TestNodes::start(3, disable_resolved_ts).await;
    nodes.transfer_leader("k", 0).await;
    // There are enough rounds for the follower to fill its version cache.
    for round in 0..50 {
        let text = format!("v{round}");
        nodes.write("k", &text, nodes.timestamp().await).await;
        let start_ts = nodes.timestamp().await;
        let ts = nodes.timestamp().await;
        let index = read_index(&nodes, "k", ts).await;
        assert_eq!(value(&get_with(&nodes, "k", ts, index).await), Some(text.into()));
        assert!(nodes.write("other", "v", start_ts).await > ts, "the leader has raised max_ts");
    }
    let ts = nodes.timestamp().await;
    let index = read_index(&nodes, "k", ts).await;
    assert!(get_with(&nodes, "k", ts.next(), index).await.region_error.is_some());
    nodes.split("m").await;
    for key in ["k", "other"] {
        assert!(get_with(&nodes, key, ts, index).await.region_error.is_some(), "{key}");
    }
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn read_index_waits_for_in_flight_writes_in_the_whole_region() {
    let nodes = TestNodes::start(3, disable_resolved_ts).await;
    nodes.transfer_leader("k", 0).await;
    nodes.write("k", "v", nodes.timestamp().await).await;
    let leader = nodes.nodes[0].service();
    let mut in_flight = leader.scheduler().concurrency().in_flight();
    let mut lock = Lock::new(LockType::Put, Bytes::from("z"), nodes.timestamp().await, 60_000);
    in_flight.add(&Key::from_raw(&Bytes::from("z")), &mut lock);
    let ts = lock.min_commit_ts;
    let request = BatchReadIndexRequest { ts: ts.0, regions: vec![nodes.context(0, "k")], context: None };
    assert!(leader.batch_read_index(request).await.indexes.is_empty());
    drop(in_flight);
    assert!(read_index(&nodes, "k", ts).await.index > 0);

    let request = BatchReadIndexRequest { ts: ts.0, regions: vec![nodes.context(1, "k")], context: None };
    assert!(nodes.nodes[1].service().batch_read_index(request).await.indexes.is_empty());
    nodes.shutdown().await;
}

/// The transport of a client that runs on node 1.
struct OnSecondNode {
    inner: NodeTransport,
    read_index_requests: AtomicUsize,
    /// Whether the other nodes never answer a point read. Otherwise, the local replicas never catch up.
    reads_locally: AtomicBool,
}

#[async_trait]
impl Transport for OnSecondNode {
    fn cluster_id(&self) -> ClusterId {
        self.inner.cluster_id()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.inner.tso(count).await
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        self.inner.pd(request).await
    }

    fn local_store(&self) -> Option<StoreId> {
        Some(self.inner.0.nodes[1].store_id())
    }

    async fn catch_up(&self, index: RegionReadIndex) -> bool {
        if !self.reads_locally.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        let service = self.inner.0.nodes[1].service();
        catch_up(service.scheduler(), index.region_id(), index.index, index.term).await.is_ok()
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        if matches!(request, StoreRequest::BatchReadIndex(_)) {
            self.read_index_requests.fetch_add(1, Ordering::SeqCst);
        }
        let is_remote_read = matches!(request, StoreRequest::Get(_)) && self.local_store() != Some(store);
        if is_remote_read && self.reads_locally.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        self.inner.store(store, request).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_asks_each_leader_once_and_does_not_depend_on_the_local_replica() {
    let nodes = Arc::new(TestNodes::start(3, disable_resolved_ts).await);
    nodes.split("m").await;
    let transport = Arc::new(OnSecondNode {
        inner: NodeTransport(Arc::clone(&nodes), Arc::default()),
        read_index_requests: AtomicUsize::new(0),
        reads_locally: AtomicBool::new(false),
    });
    let client = Client::new(Arc::<OnSecondNode>::clone(&transport));
    for key in ["a", "z"] {
        nodes.transfer_leader(key, 0).await;
        // This fills the region cache.
        client.snapshot(Timestamp::MAX).get(key.as_bytes()).await.unwrap();
    }
    for (text, reads_locally) in [("from the leader", false), ("from the local replica", true)] {
        transport.reads_locally.store(reads_locally, Ordering::SeqCst);
        for key in ["a", "z"] {
            nodes.write(key, text, nodes.timestamp().await).await;
        }
        let options = TxnOptions { read_from: ReadFrom::Local, ..TxnOptions::default() };
        let txn = client.begin(options).await.unwrap();
        let ts = txn.read_ts().await.unwrap();
        for key in ["a", "z", "a", "z"] {
            let view = txn.view(ts);
            view.expect_reads(&[rutile_proto::key::KeyRange::default()], ExpectedReads::Several);
            let read = tokio::time::timeout(Duration::from_secs(60), view.get(key.as_bytes())).await;
            assert_eq!(read.expect(text).unwrap(), Some(Bytes::from(text)));
        }
        assert_eq!(transport.read_index_requests.swap(0, Ordering::SeqCst), 1, "{text}");
    }
    for node in &nodes.nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_reads_follow_unique_entries() {
    let entry = "t00000000_i00000000u";
    let row = "t00000000_rh";
    let nodes = Arc::new(TestNodes::start(3, disable_resolved_ts).await);
    nodes.transfer_leader(entry, 0).await;
    // The entry's value holds the handle `h`.
    nodes.write(entry, "\x01\x00\x01h", nodes.timestamp().await).await;
    nodes.write(row, "v", nodes.timestamp().await).await;
    let client = Client::new(Arc::new(OnSecondNode {
        inner: NodeTransport(Arc::clone(&nodes), Arc::default()),
        read_index_requests: AtomicUsize::new(0),
        reads_locally: AtomicBool::new(false),
    }));
    let view = ReadView::from(client.snapshot(nodes.timestamp().await).read_from(ReadFrom::Local));
    let found = view.batch_get_with_rows(vec![Bytes::from(entry)]).await.unwrap();
    assert_eq!(found.get(row.as_bytes()), Some(&Bytes::from("v")));

    // A follower of the entry's region reads the row as the leader of another, for which it needs a lease.
    nodes.split(row).await;
    nodes.transfer_leader(entry, 0).await;
    nodes.transfer_leader(row, 1).await;
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        nodes.write(row, "w", nodes.timestamp().await).await;
        let ts = nodes.timestamp().await;
        let read_index = Some(read_index(&nodes, entry, ts).await);
        let request = BatchGetRequest {
            context: Some(Context { replica_read: true, read_index, ..nodes.context(1, entry) }),
            keys: vec![Bytes::from(entry)],
            version: ts.0,
            follows_entries: true,
            ..Default::default()
        };
        let response = nodes.nodes[1].service().kv_batch_get(request).await;
        if let Some(found) = response.rows.first() {
            assert_eq!(found.value, "w");
            break;
        }
        assert!(Instant::now() < deadline, "{response:?}");
    }
    for node in &nodes.nodes {
        node.shutdown().await;
    }
}
