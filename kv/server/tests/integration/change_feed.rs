//! Tests of the change feed against a model of the committed writes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{
    ChangeFeed, Client, Error, FeedEvent, FeedOptions, FeedResponses, KeyChange, PdRequest, PdResponse,
    StoreRequest, StoreResponse, Transport, TransportError, TxnOptions,
};
use rutile_kv_raftstore::RaftKv;
use rutile_kv_txn::feed::event_feed;
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::{
    self, CleanupRequest, CommitRequest, EventFeedRequest, EventFeedResponse, FeedSubscription, Mutation, Op,
    PrewriteRequest,
};
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_proto::{coprocessor, pdpb};

use crate::support::nodes::{TestNodes, put};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Answers for PD from the state of the nodes, and reads change feeds over gRPC. Counts the quiet
/// subscriptions.
pub struct NodeTransport(pub Arc<TestNodes>, pub Arc<AtomicIsize>);

macro_rules! dispatch_store {
    ($(($variant:ident, $request:ty, $response:ty, $method:ident),)*) => {
        async fn dispatch_store(service: rutile_kv_server::service::Service, request: StoreRequest) -> StoreResponse {
            match request {
                $(StoreRequest::$variant(request) => {
                    let request: $request = request;
                    StoreResponse::$variant(Box::pin(service.$method(request)).await)
                })*
            }
        }
    };
}

rutile_client::for_each_store_rpc!(dispatch_store);

#[async_trait]
impl Transport for NodeTransport {
    fn cluster_id(&self) -> ClusterId {
        ClusterId::new(self.0.nodes[0].cluster_id()).unwrap()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        Ok(rutile_kv_raftstore::pd_client::PdClient::timestamps(&self.0.pd, count).await.unwrap())
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        Ok(match request {
            PdRequest::GetRegion(request) => {
                let regions =
                    self.0.nodes.iter().filter_map(|node| node.raft().region_by_key(&request.region_key));
                let newest = regions.max_by_key(|region| region.region_epoch.unwrap().version);
                let region = newest.map(Arc::unwrap_or_clone);
                PdResponse::GetRegion(pdpb::GetRegionResponse { region, ..Default::default() })
            }
            PdRequest::GetAllStores(_) => {
                let stores =
                    rutile_kv_raftstore::pd_client::PdClient::get_all_stores(&self.0.pd).await.unwrap();
                PdResponse::GetAllStores(pdpb::GetAllStoresResponse { stores, ..Default::default() })
            }
            PdRequest::GetMembers(_) => PdResponse::GetMembers(Default::default()),
            request => return Err(TransportError::not_sent(format!("unexpected {request:?}"))),
        })
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        let node = self.0.nodes.iter().find(|node| node.store_id() == store).unwrap();
        Ok(dispatch_store(node.service(), request).await)
    }

    async fn event_feed(
        &self,
        store: StoreId,
        request: EventFeedRequest,
    ) -> Result<FeedResponses, TransportError> {
        let failed = |status: tonic::Status| TransportError::not_sent(status.to_string());
        let client = TikvClient::connect(format!("http://{}", self.0.pd.store_address(store.get()))).await;
        let mut client = client.map_err(|error| TransportError::not_sent(error.to_string()))?;
        let quiet = Arc::clone(&self.1);
        let count = move |response: EventFeedResponse| {
            for event in &response.events {
                quiet.fetch_add(isize::from(event.quiet) - isize::from(event.awake), Ordering::Relaxed);
            }
            response
        };
        Ok(client
            .event_feed(request)
            .await
            .map_err(failed)?
            .into_inner()
            .map_ok(count)
            .map_err(failed)
            .boxed())
    }
}

/// A cluster, and the changes that were committed through it.
struct Model {
    nodes: Arc<TestNodes>,
    client: Client,
    values: HashMap<Bytes, Bytes>,
    unread: Vec<KeyChange>,
    quiet: Arc<AtomicIsize>,
}

impl Model {
    async fn start(stores: usize) -> Self {
        let nodes = Arc::new(TestNodes::start(stores, |_| ()).await);
        let quiet = Arc::new(AtomicIsize::new(0));
        let client = Client::new(Arc::new(NodeTransport(Arc::clone(&nodes), Arc::clone(&quiet))));
        Self { nodes, client, values: HashMap::new(), unread: Vec::new(), quiet }
    }

    fn feed(&self, since: Timestamp) -> ChangeFeed {
        let options = FeedOptions { old_values: true, memory_bytes_max: 16 << 10, ..FeedOptions::default() };
        self.client.change_feed(vec![KeyRange::new("a", "zz")], since, options)
    }

    /// Commits puts and deletes of keys in ascending order.
    async fn commit(&mut self, writes: Vec<(Bytes, Option<Bytes>)>) {
        let txn = self.client.begin(TxnOptions::default()).await.unwrap();
        for (key, value) in writes.clone() {
            match value {
                Some(value) => txn.put(key, value).unwrap(),
                None => txn.delete(key).unwrap(),
            }
        }
        let start_ts = txn.start_ts().await.unwrap();
        let commit_ts = txn.commit().await.unwrap().unwrap();
        for (key, value) in writes {
            let old_value = match value.clone() {
                Some(value) => self.values.insert(key.clone(), value),
                None => self.values.remove(&key),
            };
            self.unread.push(KeyChange { key, value, old_value, start_ts, commit_ts });
        }
    }

    /// Commits transactions of one to three keys, with short values, long values and deletes.
    async fn write(&mut self, transactions: usize) {
        for i in 0..transactions {
            let write = |(j, prefix): (usize, &str)| {
                let value = ((i + j) % 5 != 0).then(|| format!("{i}-").repeat(1 + i % 4 * 1500).into());
                (format!("{prefix}{}", i % 4).into(), value)
            };
            self.commit(["b", "n", "x"].into_iter().enumerate().skip(i % 3).map(write).collect()).await;
        }
    }

    /// Asserts that the feed delivers exactly the unread changes, each between the right resolved timestamps.
    async fn check(&mut self, feed: &mut ChangeFeed) {
        let now = self.client.timestamp().await.unwrap();
        let mut resolved = Timestamp::ZERO;
        let mut received: Vec<KeyChange> = Vec::new();
        while resolved < now {
            match tokio::time::timeout(TIMEOUT, feed.next()).await.unwrap().unwrap() {
                FeedEvent::Changes(changes) => {
                    assert!(changes[0].commit_ts > resolved);
                    received.extend(changes);
                }
                FeedEvent::Resolved(ts) => {
                    assert!(ts > resolved && received.last().is_none_or(|change| change.commit_ts <= ts));
                    resolved = ts;
                }
                FeedEvent::Ingested { range } => panic!("nothing was ingested in {range:?}"),
            }
        }
        let expected = std::mem::take(&mut self.unread);
        let positions = |changes: &[KeyChange]| -> Vec<_> {
            changes.iter().map(|change| (change.commit_ts, change.start_ts, change.key.clone())).collect()
        };
        assert_eq!(positions(&received), positions(&expected));
        assert!(received == expected, "the values differ");
    }

    /// Checks the feed until this many subscriptions are quiet, and once more.
    async fn until_quiet(&mut self, feed: &mut ChangeFeed, subscriptions: isize) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while self.quiet.load(Ordering::Relaxed) < subscriptions {
            assert!(tokio::time::Instant::now() < deadline, "the regions do not become quiet");
            self.check(feed).await;
        }
        self.check(feed).await;
    }

    /// Prewrites one key and commits it, with any timestamps.
    async fn commit_at(&self, op: Op, key: &'static str, start_ts: Timestamp, commit_ts: Timestamp) {
        let (leader, context) = self.nodes.wait_leader(key).await;
        let service = self.nodes.nodes[leader].service();
        let prewrite = PrewriteRequest {
            context: Some(context.clone()),
            mutations: vec![Mutation {
                op: op as i32,
                key: key.into(),
                value: "v".into(),
                ..Default::default()
            }],
            primary_lock: key.into(),
            start_version: start_ts.0,
            lock_ttl: 600_000,
            ..Default::default()
        };
        let response = service.kv_prewrite(prewrite).await;
        assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
        let commit = CommitRequest {
            context: Some(context),
            start_version: start_ts.0,
            keys: vec![key.into()],
            commit_version: commit_ts.0,
            ..Default::default()
        };
        let response = service.kv_commit(commit).await;
        assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    }

    /// Commits the primary key of a transaction that others may be pushing, and returns the commit timestamp.
    async fn commit_primary(&self, key: &'static str, start_ts: Timestamp) -> Timestamp {
        loop {
            let (leader, context) = self.nodes.wait_leader(key).await;
            let request = CommitRequest {
                context: Some(context),
                start_version: start_ts.0,
                keys: vec![key.into()],
                commit_version: self.nodes.timestamp().await.0,
                ..Default::default()
            };
            let response = self.nodes.nodes[leader].service().kv_commit(request).await;
            assert!(response.error.as_ref().is_none_or(|e| e.commit_ts_expired.is_some()), "{response:?}");
            if response.commit_version > 0 {
                return Timestamp(response.commit_version);
            }
        }
    }

    /// Rolls back a transaction at `key`.
    async fn roll_back(&self, key: &'static str, start_ts: Timestamp) {
        let (leader, context) = self.nodes.wait_leader(key).await;
        let request = CleanupRequest {
            context: Some(context),
            key: key.into(),
            start_version: start_ts.0,
            ..Default::default()
        };
        let response = self.nodes.nodes[leader].service().kv_cleanup(request).await;
        assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    }

    async fn merge(&self, source: &str, target: &str) {
        loop {
            let (leader, ctx) = self.nodes.wait_leader(source).await;
            let raft = self.nodes.nodes[leader].raft();
            if let Some(target) = raft.region_by_key(&txn_pd_key(target.as_bytes()))
                && (target.id() == ctx.region_id()
                    || raft.merge(ctx.region_id(), (*target).clone()).await.is_ok())
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn shutdown(self) {
        for node in &self.nodes.nodes {
            node.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn feed_continues_across_splits_merges_and_leader_transfers() {
    let mut model = Model::start(3).await;
    model.write(10).await;
    model.unread.clear();
    let since = model.client.timestamp().await.unwrap();
    model.write(20).await;
    let mut feed = model.feed(since);
    model.check(&mut feed).await;
    for round in 0..3 {
        model.write(10).await;
        model.nodes.split("m").await;
        model.write(10).await;
        model.nodes.transfer_leader("b", (round + 1) % 3).await;
        model.write(10).await;
        model.check(&mut feed).await;
        model.write(10).await;
        tokio::time::timeout(TIMEOUT, model.merge("b", "n")).await.unwrap();
        model.write(10).await;
        model.check(&mut feed).await;
    }
    drop(feed);
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_regions_wake_for_writes_leader_transfers_and_splits() {
    let mut model = Model::start(3).await;
    model.nodes.split("m").await;
    model.nodes.split("w").await;
    let mut feed = model.feed(model.client.timestamp().await.unwrap());
    model.until_quiet(&mut feed, 3).await;
    model.write(3).await;
    model.until_quiet(&mut feed, 3).await;
    model.nodes.transfer_leader("b", 1).await;
    model.write(3).await;
    model.until_quiet(&mut feed, 3).await;
    model.nodes.split("c").await;
    model.write(3).await;
    model.check(&mut feed).await;
    drop(feed);
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reader_blocks_no_writer_and_misses_nothing() {
    let mut model = Model::start(1).await;
    let mut feed = model.feed(model.client.timestamp().await.unwrap());
    model.check(&mut feed).await;
    // The keys exceed all buffers between the apply thread and the reader.
    let padding = "k".repeat(3000);
    for round in 0..40 {
        let write = |i: usize| (format!("k{round:02}{i:03}{padding}").into(), Some(Bytes::from("v")));
        model.commit((0..250).map(write).collect()).await;
    }
    model.check(&mut feed).await;
    drop(feed);
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transaction_holds_back_no_other_and_arrives_whole() {
    let mut model = Model::start(1).await;
    // A feed pushes a transaction only after an interval of PD's time.
    let pd = model.nodes.pd.clone();
    let clock = tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            pd.advance_clock(50);
        }
    });
    model.nodes.split("m").await;
    let mut feed = model.feed(model.client.timestamp().await.unwrap());
    let keys = |prefix: &str| -> Vec<String> { (0..300).map(|i| format!("{prefix}{i:03}")).collect() };
    for (commits, split_key) in [(true, "n100"), (false, "b200")] {
        let start_ts = model.client.timestamp().await.unwrap();
        // Each part lies in one region.
        let parts = [keys("b"), keys("n")[..100].to_vec(), keys("n")[100..].to_vec()];
        for part in &parts {
            let large = |request: &mut PrewriteRequest| {
                request.mutations = part.iter().map(|key| put(key, "v")).collect();
                request.start_version = start_ts.0;
                request.min_commit_ts = start_ts.0 + 1;
                request.primary_lock = "b000".into();
                request.txn_size = 600;
                request.lock_ttl = 1 << 62;
            };
            assert!(model.nodes.prewrite(&part[0], large).await.errors.is_empty());
        }
        model.commit(vec![("x".into(), Some("v".into()))]).await;
        model.check(&mut feed).await;
        model.nodes.split(split_key).await;
        model.check(&mut feed).await;
        // Nobody but the feed resolves the secondary keys.
        if commits {
            let commit_ts = model.commit_primary("b000", start_ts).await;
            let change = |key: String| KeyChange {
                key: key.into(),
                value: Some("v".into()),
                old_value: None,
                start_ts,
                commit_ts,
            };
            model.unread.extend(parts.into_iter().flatten().map(change));
        } else {
            model.roll_back("b000", start_ts).await;
        }
        model.check(&mut feed).await;
    }
    clock.abort();
    drop(feed);
    model.shutdown().await;
}

/// Reads a feed until it fails, and returns the timestamp of the late commit.
async fn late_commit_ts(feed: &mut ChangeFeed) -> Timestamp {
    let failure = async {
        loop {
            match feed.next().await {
                Ok(_) => {}
                Err(Error::LateCommit { commit_ts, .. }) => return Timestamp(commit_ts),
                Err(error) => panic!("{error}"),
            }
        }
    };
    tokio::time::timeout(TIMEOUT, failure).await.expect("the feed has passed the commit")
}

#[tokio::test(flavor = "multi_thread")]
async fn late_commit_fails_the_feeds_that_may_have_missed_it() {
    let mut model = Model::start(1).await;
    let client = model.client.clone();
    let now = async || client.timestamp().await.unwrap();
    let start_ts = now().await;
    let commit_ts = now().await;
    let mut feed = model.feed(start_ts);
    model.check(&mut feed).await;
    model.commit_at(Op::Put, "b", start_ts, commit_ts).await;
    assert_eq!(late_commit_ts(&mut feed).await, commit_ts);
    assert_eq!(late_commit_ts(&mut model.feed(commit_ts)).await, commit_ts, "a new subscription");

    // A feed from a new snapshot works, and cannot miss a commit that arrives while it is not subscribed.
    let start_ts = now().await;
    let commit_ts = now().await;
    let mut feed = model.feed(start_ts);
    model.check(&mut feed).await;
    drop(feed);
    model.commit_at(Op::Del, "c", start_ts, commit_ts).await;
    assert_eq!(late_commit_ts(&mut model.feed(commit_ts)).await, commit_ts);
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_commit_in_a_quiet_region_fails_the_feed() {
    let mut model = Model::start(1).await;
    let client = model.client.clone();
    let now = async || client.timestamp().await.unwrap();
    let mut feed = model.feed(now().await);
    model.until_quiet(&mut feed, 1).await;
    let start_ts = now().await;
    let commit_ts = now().await;
    model.check(&mut feed).await;
    model.commit_at(Op::Put, "b", start_ts, commit_ts).await;
    assert_eq!(late_commit_ts(&mut feed).await, commit_ts);
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_writes_at_resolved_timestamps_do_not_fail_a_feed() {
    let mut model = Model::start(1).await;
    let client = model.client.clone();
    let now = async || client.timestamp().await.unwrap();
    let start_ts = now().await;
    let commit_ts = now().await;
    model.commit_at(Op::Put, "b", start_ts, commit_ts).await;
    let mut feed = model.feed(commit_ts);
    model.check(&mut feed).await;
    // The first rollback rewrites the put, because it has the same timestamp.
    model.roll_back("b", commit_ts).await;
    model.roll_back("c", commit_ts).await;
    model.commit_at(Op::Lock, "d", start_ts, commit_ts).await;
    // This commit is late, but outside the feed's range.
    model.commit_at(Op::Put, "zzz", start_ts, commit_ts).await;
    model.check(&mut feed).await;
    model.check(&mut model.feed(commit_ts)).await;
    drop(feed);
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn feed_fails_below_the_gc_safe_point() {
    let model = Model::start(1).await;
    let since = model.client.timestamp().await.unwrap();
    model.nodes.nodes[0]
        .service()
        .scheduler()
        .timestamps()
        .raise_safe_point(model.client.timestamp().await.unwrap());
    let error = model.feed(since).next().await.unwrap_err();
    assert!(error.to_string().contains("safe point"), "{error}");
    model.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn key_value_clients_see_no_reserved_keys() {
    let mut model = Model::start(1).await;
    let since = model.client.timestamp().await.unwrap().0;
    model.commit(["m/schema", "mykey"].map(|key| (key.into(), Some("v".into()))).into()).await;
    let now = model.client.timestamp().await.unwrap();
    let (_, context) = model.nodes.wait_leader("m").await;
    let subscriptions = vec![FeedSubscription { id: 1, context: Some(context), since, ..Default::default() }];
    let request = EventFeedRequest { subscriptions, ..Default::default() };
    let responses = event_feed(model.nodes.nodes[0].service().scheduler(), request, true);
    let events = responses.flat_map(|response| futures::stream::iter(response.events));
    let events: Vec<_> =
        events.take_while(|event| std::future::ready(event.resolved_ts < now.0)).collect().await;
    let keys: Vec<_> = events.into_iter().flat_map(|event| event.changes).map(|change| change.key).collect();
    assert_eq!(keys, ["mykey"]);
    model.shutdown().await;
}
