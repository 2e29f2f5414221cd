//! Tests that in-memory row, shared and range locks survive splits, merges and planned leader transfers.

use std::time::Duration;

use raft::eraftpb::ConfChangeType;
use rutile_kv_raftstore::RaftKv;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::kvrpcpb::lock_read_request::{Key, OnConflict, Scan};
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::{
    CommitRequest, Context, LockReadRequest, LockReadResponse, Mutation, Op, RangeLock, UpdateLocksRequest,
};
use rutile_proto::metapb;

use crate::support::cluster::wait_until;
use crate::support::nodes::{TestNodes, put};

const TTL_MS: u64 = 600_000;
const RETRIES_MAX: usize = 3000;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The keys that [`Holder`] protects: its row lock, its shared lock, and a row and a gap in each half of its
/// range.
const PROTECTED: [&str; 6] = ["a", "b", "d", "e", "n", "o"];

/// Sends a request to the leader of `key` until `send` returns a response.
async fn on_leader<T>(nodes: &TestNodes, key: &str, send: impl AsyncFn(usize, Context) -> Option<T>) -> T {
    for _ in 0..RETRIES_MAX {
        if let Some((leader, ctx)) = nodes.leader(key)
            && let Some(response) = send(leader, ctx).await
        {
            return response;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    panic!("the region of {key} does not respond");
}

async fn lock_read(
    nodes: &TestNodes,
    key: &str,
    txn: Timestamp,
    request: LockReadRequest,
) -> LockReadResponse {
    let request = LockReadRequest { start_version: txn.0, for_update_ts: txn.0, lock_ttl: TTL_MS, ..request };
    let response = on_leader(nodes, key, async |leader, ctx| {
        let request = LockReadRequest { context: Some(ctx), ..request.clone() };
        let response = nodes.nodes[leader].service().kv_lock_read(request).await;
        response.region_error.is_none().then_some(response)
    })
    .await;
    assert_eq!(response.error, None);
    response
}

/// Requests an exclusive lock on `key`, and returns the transaction that blocks it.
async fn lock_key(
    nodes: &TestNodes,
    key: &'static str,
    txn: Timestamp,
    on_conflict: OnConflict,
) -> Option<u64> {
    let request = LockReadRequest {
        keys: vec![Key { key: key.into(), ..Default::default() }],
        on_conflict: on_conflict.into(),
        wait_timeout_ms: 200,
        ..Default::default()
    };
    let blocker = lock_read(nodes, key, txn, request).await.blocked_by?;
    Some(blocker.shared_lock_infos.first().unwrap_or(&blocker).lock_version)
}

fn region(nodes: &TestNodes, node: usize, key: &str) -> metapb::Region {
    (*nodes.nodes[node].raft().region_by_key(&txn_pd_key(key.as_bytes())).unwrap()).clone()
}

/// Makes one attempt to transfer the leadership of a key's region together with its locks.
async fn try_transfer(nodes: &TestNodes, key: &str, to: usize) {
    let (leader, _) = nodes.wait_leader(key).await;
    let region = region(nodes, leader, key);
    let peer = region.peers.iter().find(|peer| peer.store_id() == nodes.nodes[to].store_id()).unwrap();
    nodes.nodes[leader].raft().transfer_leader_gracefully(&region, *peer).await;
}

async fn transfer(nodes: &TestNodes, key: &str, to: usize) {
    while nodes.wait_leader(key).await.0 != to {
        try_transfer(nodes, key, to).await;
    }
}

async fn merge(nodes: &TestNodes, source: &str, target: &str) {
    on_leader(nodes, source, async |leader, ctx| {
        nodes.nodes[leader].raft().merge(ctx.region_id(), region(nodes, leader, target)).await.ok()
    })
    .await;
    let is_merged = |node| region(nodes, node, source).id == region(nodes, node, target).id;
    wait_until("all nodes have merged the regions", || (0..nodes.nodes.len()).all(is_merged)).await;
}

/// A transaction with an exclusive lock on `a`, a shared lock on `b` and a range lock on `[c, x)`.
struct Holder(Timestamp);

impl Holder {
    async fn lock(nodes: &TestNodes) -> Holder {
        let txn = nodes.timestamp().await;
        for key in ["a", "b", "d", "n"] {
            nodes.write(key, "old", nodes.timestamp().await).await;
        }
        let key = |key: &'static str, shared| Key { key: key.into(), shared, ..Default::default() };
        let keys = LockReadRequest { keys: vec![key("a", false), key("b", true)], ..Default::default() };
        assert_eq!(lock_read(nodes, "a", txn, keys).await.entries.len(), 2);
        let scan = Scan { start_key: "c".into(), end_key: "x".into(), limit: 10, ..Default::default() };
        let scan = LockReadRequest { scan: Some(scan), range_lock_id: 1, ..Default::default() };
        assert_eq!(lock_read(nodes, "c", txn, scan).await.entries.len(), 2);
        Holder(txn)
    }

    async fn assert_blocks_others(&self, nodes: &TestNodes) {
        let other = nodes.timestamp().await;
        for key in PROTECTED {
            assert_eq!(lock_key(nodes, key, other, OnConflict::Stop).await, Some(self.0.0), "key {key}");
        }
    }

    /// Applies `action` to both halves of the range lock, which may be in different regions.
    async fn update_range(&self, nodes: &TestNodes, action: Action, commit_ts: Timestamp) {
        for (start, end) in [("c", "m"), ("m", "x")] {
            let response = on_leader(nodes, start, async |leader, ctx| {
                let request = UpdateLocksRequest {
                    context: Some(ctx),
                    start_version: self.0.0,
                    action: action.into(),
                    range_locks: vec![RangeLock {
                        id: 1,
                        start_key: start.into(),
                        end_key: end.into(),
                        grant: 0,
                    }],
                    commit_version: commit_ts.0,
                    ..Default::default()
                };
                let response = nodes.nodes[leader].service().kv_update_locks(request).await;
                response.region_error.is_none().then_some(response)
            })
            .await;
            assert_eq!(response.error, None, "{action:?} of {start}..{end}");
        }
    }

    async fn commit(self, nodes: &TestNodes) {
        let shared = Mutation { op: Op::SharedLock.into(), key: "b".into(), ..Default::default() };
        let prewritten = nodes
            .prewrite("a", |request| {
                request.start_version = self.0.0;
                request.for_update_ts = self.0.0;
                request.mutations = vec![put("a", "new"), shared.clone()];
                request.pessimistic_actions = vec![PessimisticAction::DoPessimisticCheck.into(); 2];
            })
            .await;
        assert_eq!(prewritten.errors, []);
        let commit_ts = nodes.timestamp().await;
        self.update_range(nodes, Action::Validate, commit_ts).await;
        let committed = on_leader(nodes, "a", async |leader, ctx| {
            let request = CommitRequest {
                context: Some(ctx),
                start_version: self.0.0,
                keys: vec!["a".into(), "b".into()],
                commit_version: commit_ts.0,
                ..Default::default()
            };
            let response = nodes.nodes[leader].service().kv_commit(request).await;
            response.region_error.is_none().then_some(response)
        })
        .await;
        assert_eq!(committed.error, None);
        self.update_range(nodes, Action::Release, Timestamp::ZERO).await;
    }
}

/// Starts three nodes whose election timeout is long enough that a busy machine causes no unplanned election.
async fn start_nodes() -> TestNodes {
    TestNodes::start(3, |config| config.raft.election_ticks = 60).await
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_stay_blocked_and_the_holder_commits() {
    let nodes = start_nodes().await;
    let holder = Holder::lock(&nodes).await;
    let released = std::cell::Cell::new(false);
    let wait_for = async |key: &'static str| {
        let waiter = nodes.timestamp().await;
        while lock_key(&nodes, key, waiter, OnConflict::Wait).await.is_some() {}
        assert!(released.get(), "the waiter of {key} got the lock too early");
    };
    let changes = async {
        transfer(&nodes, "a", 1).await;
        nodes.split("m").await;
        // Each merge has its source and its target led by different stores.
        transfer(&nodes, "a", 2).await;
        merge(&nodes, "a", "m").await;
        nodes.split("m").await;
        transfer(&nodes, "m", 0).await;
        merge(&nodes, "m", "a").await;
        transfer(&nodes, "a", 2).await;
        released.set(true);
        holder.commit(&nodes).await;
    };
    tokio::join!(futures::future::join_all(PROTECTED.map(&wait_for)), changes);
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_released_after_a_failed_handover_stay_released() {
    let nodes = start_nodes().await;
    let holder = Holder::lock(&nodes).await;
    // A region cannot be merged into itself.
    let (leader, ctx) = nodes.wait_leader("a").await;
    nodes.nodes[leader].raft().merge(ctx.region_id(), region(&nodes, leader, "a")).await.unwrap_err();
    holder.assert_blocks_others(&nodes).await;
    holder.update_range(&nodes, Action::Release, Timestamp::ZERO).await;
    nodes.transfer_leader("a", (leader + 1) % 3).await;
    assert_eq!(lock_key(&nodes, "e", nodes.timestamp().await, OnConflict::Stop).await, None);
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_keeps_its_locks_if_a_transfer_fails() {
    let nodes = start_nodes().await;
    let holder = Holder::lock(&nodes).await;
    // A learner answers the probe, so the locks are handed over before Raft refuses the transfer.
    let target = (nodes.wait_leader("a").await.0 + 1) % 3;
    on_leader(&nodes, "a", async |leader, ctx| {
        let region = region(&nodes, leader, "a");
        let store_id = nodes.nodes[target].store_id();
        let peer = *region.peers.iter().find(|peer| peer.store_id() == store_id).unwrap();
        if peer.role() == metapb::PeerRole::Learner {
            return Some(());
        }
        let demotion = vec![(ConfChangeType::AddLearnerNode, peer)];
        let _ = nodes.nodes[leader].raft().change_peers(ctx.region_id(), None, demotion).await;
        None
    })
    .await;
    try_transfer(&nodes, "a", target).await;
    holder.assert_blocks_others(&nodes).await;
    holder.commit(&nodes).await;
    nodes.shutdown().await;
}
