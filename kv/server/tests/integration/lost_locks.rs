//! Tests of transactions whose in-memory locks are lost when a leader fails.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;
use rutile_client::{
    Client, Error, LockOptions, LockWait, PdRequest, PdResponse, SpillConfig, StoreRequest, StoreResponse,
    Transaction, Transport, TransportError, TxnMode, TxnOptions,
};
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::key::KeyRange;

use crate::change_feed::NodeTransport;
use crate::support::nodes::TestNodes;

/// A transport on which one store becomes unreachable.
struct FailingTransport {
    inner: NodeTransport,
    failed: OnceLock<StoreId>,
}

#[async_trait]
impl Transport for FailingTransport {
    fn cluster_id(&self) -> ClusterId {
        self.inner.cluster_id()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.inner.tso(count).await
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        self.inner.pd(request).await
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        if self.failed.get() == Some(&store) {
            return Err(TransportError::not_sent("the store is down"));
        }
        self.inner.store(store, request).await
    }
}

fn pessimistic() -> TxnOptions {
    TxnOptions { mode: TxnMode::Pessimistic, ..TxnOptions::default() }
}

async fn write(client: &Client, key: &'static str, value: &'static str) {
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.put(Bytes::from(key), Bytes::from(value)).unwrap();
    txn.commit().await.unwrap();
}

/// Begins a large transaction that overwrites `row` under a range lock. Its only key lock is in the first
/// region.
async fn overwrite_under_range_lock(client: &Client, row: &'static str) -> Transaction {
    write(client, row, "old").await;
    let txn = client.begin(TxnOptions { spill: Some(SpillConfig::tiny()), ..pessimistic() }).await.unwrap();
    txn.put(Bytes::from(format!("a-{row}")), Bytes::from("new")).unwrap();
    txn.locker().lock_writes(LockWait::default()).await.unwrap();
    assert!(txn.locker().try_lock_ranges(vec![KeyRange::prefix(row.as_bytes())], false).await.unwrap());
    let lock_count = txn.locker().lock_count();
    txn.overwrite(Bytes::from(row), Some(Bytes::from("new"))).unwrap();
    txn.locker().lock_writes(LockWait::default()).await.unwrap();
    assert_eq!(txn.locker().lock_count(), lock_count);
    txn
}

#[tokio::test(flavor = "multi_thread")]
async fn write_without_a_key_lock_fails_if_its_range_lock_is_lost() {
    let nodes = Arc::new(TestNodes::start(3, |_| ()).await);
    nodes.split("m").await;
    nodes.transfer_leader("a", 0).await;
    nodes.transfer_leader("m", 1).await;
    let inner = NodeTransport(Arc::clone(&nodes), Arc::default());
    let transport = Arc::new(FailingTransport { inner, failed: OnceLock::new() });
    let client = Client::new(transport.clone());
    let untouched = overwrite_under_range_lock(&client, "m-untouched").await;
    let changed = overwrite_under_range_lock(&client, "m-changed").await;
    let locked = overwrite_under_range_lock(&client, "m-locked").await;
    let branch = overwrite_under_range_lock(&client, "m-branch").await;

    let (leader, _) = nodes.wait_leader("m").await;
    transport.failed.set(nodes.nodes[leader].store_id()).unwrap();
    nodes.nodes[leader].shutdown().await;
    nodes.wait_leader("m").await;
    write(&client, "m-changed", "other").await;
    write(&client, "m-branch", "other").await;
    let holder = client.begin(pessimistic()).await.unwrap();
    holder.locker().lock_keys(vec![Bytes::from("m-locked")], LockOptions::default()).await.unwrap();

    for txn in [untouched, changed, locked] {
        let result = txn.commit().await;
        assert!(matches!(result, Err(Error::LockLost { .. })), "{result:?}");
    }
    holder.rollback().await.unwrap();
    // The prepare locks the row again, so only the validation of the range can notice the change.
    let prepared = branch.prepare(b"a-primary").await.unwrap().0.unwrap();
    let result = prepared.make_permanent().await;
    assert!(matches!(result, Err(Error::LockLost { .. })), "{result:?}");
    prepared.rollback().await.unwrap();

    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    for (row, value) in
        [("m-untouched", "old"), ("m-changed", "other"), ("m-locked", "old"), ("m-branch", "other")]
    {
        assert_eq!(snapshot.get(&Bytes::from(row)).await.unwrap(), Some(Bytes::from(value)), "{row}");
        assert_eq!(snapshot.get(&Bytes::from(format!("a-{row}"))).await.unwrap(), None, "{row}");
    }
    for (index, node) in nodes.nodes.iter().enumerate() {
        if index != leader {
            node.shutdown().await;
        }
    }
}
