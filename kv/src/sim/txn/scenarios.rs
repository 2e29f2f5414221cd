//! Fixed schedules that are too unlikely for the random workload to find.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rutile_client::{
    Client, Error, LockOptions, PdRequest, PdResponse, StoreRequest, StoreResponse, Transaction, Transport,
    TransportError, TxnMode, TxnOptions,
};
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{LockReadRequest, UpdateLocksRequest};
use rutile_proto::release::Release;

use super::cluster::{Cluster, FaultMix};
use super::transport::SimTransport;

/// A transport that reports a broken connection for the first lock request that a store grants, and keeps a copy.
struct DuplicatingTransport {
    inner: SimTransport,
    duplicate: Mutex<Option<(StoreId, LockReadRequest)>>,
}

#[async_trait]
impl Transport for DuplicatingTransport {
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
        let response = self.inner.store(store, request.clone()).await?;
        let mut duplicate = self.duplicate.lock();
        match (request, &response) {
            (StoreRequest::LockRead(request), StoreResponse::LockRead(granted))
                if duplicate.is_none() && !granted.entries.is_empty() =>
            {
                *duplicate = Some((store, request));
                Err(TransportError::unknown("connection lost"))
            }
            _ => Ok(response),
        }
    }
}

/// Begins a transaction that locks a key and writes it.
async fn update(client: &Client, value: &'static str) -> Transaction {
    let txn = client.begin(TxnOptions { mode: TxnMode::Pessimistic, ..TxnOptions::default() }).await.unwrap();
    txn.lock_keys(vec!["key".into()], LockOptions::default()).await.unwrap();
    txn.put("key", value).unwrap();
    txn
}

/// Loses a transaction's lock, and lets a late duplicate of its request take the lock again. Returns the result of
/// the commit and the final value.
fn commit_after_late_duplicate(is_overwritten: bool) -> (Result<(), Error>, Option<Bytes>) {
    let mut cluster = Cluster::new(1, FaultMix::RegionChanges, None);
    let inner = cluster.transport(Release::current());
    let transport = Arc::new(DuplicatingTransport { inner, duplicate: Mutex::default() });
    let client = Client::new(transport.clone());
    cluster.complete(async move {
        client.refresh_release().await.unwrap();
        let txn = update(&client, "first").await;
        let (store, duplicate) = transport.duplicate.lock().clone().unwrap();
        let (context, start_version) = (duplicate.context.clone(), duplicate.start_version);
        let release =
            UpdateLocksRequest { context, start_version, keys: vec!["key".into()], ..Default::default() };
        transport.store(store, StoreRequest::UpdateLocks(release)).await.unwrap();
        if is_overwritten {
            update(&client, "second").await.commit().await.unwrap();
        }
        let response = transport.store(store, StoreRequest::LockRead(duplicate)).await.unwrap();
        assert!(matches!(response, StoreResponse::LockRead(response) if response.entries.len() == 1));
        let result = txn.commit().await.map(drop);
        (result, client.snapshot(client.timestamp().await.unwrap()).get(b"key").await.unwrap())
    })
}

#[test]
fn late_duplicate_of_a_lock_request_does_not_hide_a_lost_lock() {
    let (result, value) = commit_after_late_duplicate(true);
    assert!(matches!(result, Err(Error::LockLost { .. })), "{result:?}");
    assert_eq!(value.unwrap(), "second");
    let (result, value) = commit_after_late_duplicate(false);
    assert!(result.is_ok(), "{result:?}");
    assert_eq!(value.unwrap(), "first");
}
