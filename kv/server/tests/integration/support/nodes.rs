//! A test cluster of full store nodes that serve gRPC, with helpers for common requests.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::eraftpb::ConfChangeType;
use rutile_base::units::ReadableDuration;
use rutile_kv_raftstore::RaftKv;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_server::config::Config;
use rutile_kv_server::node::StoreNode;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::*;
use rutile_proto::{kvrpcpb, metapb};

use super::MemoryPd;
use super::cluster::wait_until;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Store nodes, addressed by index, and their PD.
pub struct TestNodes {
    pub pd: MemoryPd,
    pub nodes: Vec<StoreNode>,
    _dirs: Vec<tempfile::TempDir>,
}

/// Starts a store that serves gRPC on a free port.
pub async fn start_node(dir: &Path, pd: &MemoryPd, configure: impl Fn(&mut Config)) -> StoreNode {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = super::config(dir);
    config.addr = listener.local_addr().unwrap().to_string();
    config.raft.tick = ReadableDuration::ms(30);
    configure(&mut config);
    let node = StoreNode::start(config, Arc::new(pd.clone())).await.unwrap();
    node.raft().engine().enable_lock_buffer();
    node.serve_grpc(listener).unwrap();
    node
}

pub fn put(key: &str, value: &str) -> Mutation {
    Mutation {
        op: Op::Put as i32,
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

impl TestNodes {
    /// Starts `n` nodes with peers of the first region on all of them.
    pub async fn start(n: usize, configure: impl Fn(&mut Config)) -> Self {
        let pd = MemoryPd::new(7);
        let dirs: Vec<_> = (0..n).map(|_| tempfile::tempdir().unwrap()).collect();
        let mut nodes = Vec::new();
        for dir in &dirs {
            nodes.push(start_node(dir.path(), &pd, &configure).await);
        }
        let cluster = TestNodes { pd, nodes, _dirs: dirs };
        let region = cluster.nodes[0].raft().region_by_key(b"").unwrap();
        for node in &cluster.nodes[1..] {
            let id = cluster.pd.alloc_ids(1).await.unwrap();
            let peer = metapb::Peer { id, store_id: node.store_id().get(), ..Default::default() };
            for kind in [ConfChangeType::AddLearnerNode, ConfChangeType::AddNode] {
                let change = async || {
                    cluster.nodes[0].raft().change_peers(region.id(), None, vec![(kind, peer)]).await
                };
                while change().await.is_err() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            wait_until("the new peer knows its region", || node.raft().region_by_key(b"").is_some()).await;
        }
        cluster
    }

    /// Returns the node that leads a key's region, and a request context for it.
    pub fn leader(&self, key: &str) -> Option<(usize, Context)> {
        let pd_key = txn_pd_key(key.as_bytes());
        (0..self.nodes.len()).find_map(|i| {
            let raft = self.nodes[i].raft();
            let region = raft.region_by_key(&pd_key)?;
            let ctx = raft.context_for(&region);
            raft.check(&ctx).ok().map(|_| (i, ctx))
        })
    }

    pub async fn wait_leader(&self, key: &str) -> (usize, Context) {
        wait_until(&format!("a node leads the region of {key}"), || self.leader(key).is_some()).await;
        self.leader(key).unwrap()
    }

    /// Returns a request context for node `i`'s peer of a key's region.
    pub fn context(&self, i: usize, key: &str) -> Context {
        let raft = self.nodes[i].raft();
        raft.context_for(&raft.region_by_key(&txn_pd_key(key.as_bytes())).unwrap())
    }

    /// Splits a region at `key` and waits until all nodes have applied the split.
    pub async fn split(&self, key: &str) {
        let split_key = txn_pd_key(key.as_bytes());
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (leader, ctx) = self.wait_leader(key).await;
            if self.nodes[leader].raft().split(&ctx, vec![split_key.clone().into()]).await.is_ok() {
                break;
            }
            assert!(Instant::now() < deadline, "the region of {key} is not split");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for node in &self.nodes {
            let has_split =
                || node.raft().region_by_key(&split_key).is_some_and(|r| r.start_key == split_key);
            wait_until("all nodes have the split", has_split).await;
        }
    }

    /// Transfers the leadership of a key's region to a node.
    pub async fn transfer_leader(&self, key: &str, to: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (leader, ctx) = self.wait_leader(key).await;
            if leader == to {
                return;
            }
            assert!(Instant::now() < deadline, "the leader transfer for {key} timed out");
            let raft = self.nodes[leader].raft();
            let region = raft.region_by_key(&txn_pd_key(key.as_bytes())).unwrap();
            let peer = region.peers.iter().find(|p| p.store_id() == self.nodes[to].store_id()).unwrap();
            raft.transfer_leader(ctx.region_id(), *peer);
            tokio::time::sleep(POLL_INTERVAL * 10).await;
        }
    }

    pub async fn timestamp(&self) -> Timestamp {
        self.pd.timestamp().await.unwrap()
    }

    /// Prewrites on the leader, retrying on region errors.
    pub async fn prewrite(&self, key: &str, adjust: impl Fn(&mut PrewriteRequest)) -> PrewriteResponse {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (leader, ctx) = self.wait_leader(key).await;
            let mut request = PrewriteRequest {
                context: Some(ctx),
                mutations: vec![put(key, "value")],
                primary_lock: key.to_owned().into(),
                lock_ttl: 60_000,
                txn_size: 1,
                ..Default::default()
            };
            adjust(&mut request);
            let response = self.nodes[leader].service().kv_prewrite(request).await;
            if response.region_error.is_none() {
                return response;
            }
            assert!(Instant::now() < deadline, "{response:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Commits a single-key transaction with 1PC and returns its commit timestamp.
    pub async fn write(&self, key: &str, value: &str, start_ts: Timestamp) -> Timestamp {
        let one_phase = |request: &mut PrewriteRequest| {
            request.start_version = start_ts.0;
            request.try_one_pc = true;
            request.mutations = vec![put(key, value)];
        };
        let response = self.prewrite(key, one_phase).await;
        assert!(response.errors.is_empty() && response.one_pc_commit_ts > 0, "{response:?}");
        Timestamp(response.one_pc_commit_ts)
    }

    /// Reads once from node `i`. `adjust` modifies the context to select the kind of read.
    pub async fn get(
        &self,
        i: usize,
        key: &str,
        ts: Timestamp,
        adjust: impl Fn(&mut Context),
    ) -> GetResponse {
        let mut context = self.context(i, key);
        adjust(&mut context);
        let request = GetRequest {
            context: Some(context),
            key: key.to_owned().into(),
            version: ts.0,
            ..Default::default()
        };
        self.nodes[i].service().kv_get(request).await
    }

    pub async fn shutdown(self) {
        for node in &self.nodes {
            node.shutdown().await;
        }
    }
}

/// Returns the value of a response, asserting that it has no error.
pub fn value(response: &GetResponse) -> Option<Bytes> {
    assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    (!response.not_found).then(|| response.value.clone())
}

/// Builds a pessimistic lock request.
pub fn lock_request(ctx: &Context, key: &str, start_ts: Timestamp) -> kvrpcpb::PessimisticLockRequest {
    PessimisticLockRequest {
        context: Some(ctx.clone()),
        mutations: vec![Mutation {
            op: Op::PessimisticLock as i32,
            key: key.to_owned().into(),
            ..Default::default()
        }],
        primary_lock: key.to_owned().into(),
        start_version: start_ts.0,
        for_update_ts: start_ts.0,
        lock_ttl: 60_000,
        wait_timeout: 0,
        ..Default::default()
    }
}
