//! Lock resolution after a client crashes during commit, over both transports. The transaction that hits an
//! orphan lock must determine the correct transaction status. The crashed client is simulated with individual
//! RPCs.

use std::sync::Arc;
use std::time::Duration;

use crate::support::*;
use bytes::Bytes;
use rutile_client::grpc::GrpcTransport;
use rutile_client::{Client, Error, LockOptions, LockWait, StoreRequest, StoreResponse, Transport};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{
    CommitRequest, Context, KeyError, Mutation, Op, PessimisticLockRequest, PrewriteRequest,
    PrewriteResponse, ScanLockRequest,
};

/// Lock TTL: long enough to observe the lock alive, short enough to wait for its expiry.
const TTL_MS: u64 = 300;

/// A client that stops in the middle of a transaction.
struct CrashingClient {
    client: Client,
    transport: Arc<GrpcTransport>,
    start_ts: Timestamp,
    primary: Bytes,
    /// All keys of the transaction except the primary.
    secondaries: Vec<Bytes>,
    async_commit: bool,
    /// The number of keys that its locks claim the transaction has.
    txn_size: u64,
}

impl CrashingClient {
    async fn begin(playground: &rutile::playground::Playground, keys: &[Bytes], async_commit: bool) -> Self {
        let client = grpc_client(playground).await;
        let transport = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
        let start_ts = client.timestamp().await.unwrap();
        let primary = keys[0].clone();
        let secondaries = keys[1..].to_vec();
        CrashingClient { client, transport, start_ts, primary, secondaries, async_commit, txn_size: 1 }
    }

    async fn send(&self, key: &Bytes, request: impl FnOnce(Context) -> StoreRequest) -> StoreResponse {
        let (region, _) = self.client.regions(&KeyRange::point(key)).await.unwrap().swap_remove(0);
        let store = region.leader_store().unwrap();
        self.transport.store(store, request(region.context())).await.unwrap()
    }

    async fn prewrite(&self, key: &Bytes) -> PrewriteResponse {
        let is_primary = *key == self.primary;
        let request = |context| {
            StoreRequest::Prewrite(PrewriteRequest {
                context: Some(context),
                mutations: vec![Mutation {
                    op: Op::Put as i32,
                    key: key.clone(),
                    value: "new".into(),
                    ..Default::default()
                }],
                primary_lock: self.primary.clone(),
                start_version: self.start_ts.0,
                lock_ttl: TTL_MS,
                txn_size: self.txn_size,
                min_commit_ts: self.start_ts.0 + 1,
                use_async_commit: self.async_commit,
                secondaries: if is_primary { self.secondaries.clone() } else { Vec::new() },
                ..Default::default()
            })
        };
        match self.send(key, request).await {
            StoreResponse::Prewrite(response) => {
                assert!(response.region_error.is_none(), "{response:?}");
                response
            }
            other => panic!("{other:?}"),
        }
    }

    async fn prewrite_all<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> u64 {
        let mut min_commit_ts = 0;
        for key in keys {
            let response = self.prewrite(key).await;
            assert!(response.errors.is_empty(), "{response:?}");
            assert_eq!(response.min_commit_ts > 0, self.async_commit);
            min_commit_ts = min_commit_ts.max(response.min_commit_ts);
        }
        min_commit_ts
    }

    async fn commit(&self, key: &Bytes, commit_ts: Timestamp) -> Option<KeyError> {
        let request = |context| {
            StoreRequest::Commit(CommitRequest {
                context: Some(context),
                start_version: self.start_ts.0,
                commit_version: commit_ts.0,
                keys: vec![key.clone()],
                ..Default::default()
            })
        };
        match self.send(key, request).await {
            StoreResponse::Commit(response) => response.error,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the number of the transaction's locks in the region of its primary.
    async fn lock_count(&self) -> usize {
        let request = |context| {
            StoreRequest::ScanLock(ScanLockRequest {
                context: Some(context),
                max_version: self.start_ts.0,
                ..Default::default()
            })
        };
        match self.send(&self.primary, request).await {
            StoreResponse::ScanLock(response) => {
                response.locks.iter().filter(|lock| lock.lock_version == self.start_ts.0).count()
            }
            other => panic!("{other:?}"),
        }
    }

    async fn lock(&self, key: &Bytes) {
        let request = |context| {
            StoreRequest::PessimisticLock(PessimisticLockRequest {
                context: Some(context),
                mutations: vec![Mutation {
                    op: Op::PessimisticLock as i32,
                    key: key.clone(),
                    ..Default::default()
                }],
                primary_lock: self.primary.clone(),
                start_version: self.start_ts.0,
                for_update_ts: self.start_ts.0,
                lock_ttl: TTL_MS,
                wait_timeout: -1,
                ..Default::default()
            })
        };
        match self.send(key, request).await {
            StoreResponse::PessimisticLock(response) => {
                assert!(response.errors.is_empty() && response.region_error.is_none(), "{response:?}");
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Creates four keys in four regions, each with the value "old".
async fn four_regions(client: &Client, name: &str) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..4).map(|i| key(name, i)).collect();
    for k in &keys[1..] {
        client.split_region(k).await.unwrap();
    }
    write(client, optimistic(), &keys, "old").await.unwrap();
    // Reading the keys resolves any locks that the write left.
    expect_all(client, &keys, "old", name).await;
    keys
}

async fn expect(client: &Client, keys: &[Bytes], value: &str, case: &str) {
    // Read the secondaries first, so that their status must be looked up at the primary.
    for k in keys.iter().rev() {
        assert_eq!(read(client, k).await.as_deref(), Some(value), "{case}: {k:?}");
    }
    // No lock blocks the next writer.
    write(client, pessimistic(), keys, "next").await.unwrap();
    expect_all(client, keys, "next", case).await;
}

async fn expect_all(client: &Client, keys: &[Bytes], value: &str, case: &str) {
    let view = client.snapshot(client.timestamp().await.unwrap());
    let values = view.batch_get(keys.to_vec()).await.unwrap();
    assert!(values.len() == keys.len() && values.values().all(|v| v == value), "{case}: {values:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_phase_crash_before_primary_commit_rolls_back() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let keys = four_regions(&client, transport).await;
        let crashed = CrashingClient::begin(&playground, &keys, false).await;
        crashed.prewrite_all(&keys).await;
        expect(&client, &keys, "old", transport).await;
        // If the client was only slow, its late commit fails.
        let response = crashed.commit(&keys[0], client.timestamp().await.unwrap()).await;
        assert!(response.is_some_and(|e| e.txn_lock_not_found.is_some()), "{transport}");
        expect_all(&client, &keys, "next", transport).await;
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_phase_crash_after_primary_commit_rolls_forward() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let keys = four_regions(&client, transport).await;
        let before = client.timestamp().await.unwrap();
        let crashed = CrashingClient::begin(&playground, &keys, false).await;
        crashed.prewrite_all(&keys).await;
        let commit_ts = client.timestamp().await.unwrap();
        assert_eq!(crashed.commit(&keys[0], commit_ts).await, None);
        // A read at an earlier timestamp does not wait.
        for k in keys.iter().rev() {
            assert_eq!(client.snapshot(before).get(k).await.unwrap().as_deref(), Some(&b"old"[..]));
        }
        expect(&client, &keys, "new", transport).await;
        // A late commit of a secondary is harmless.
        assert_eq!(crashed.commit(&keys[2], commit_ts).await, None);
        expect_all(&client, &keys, "next", transport).await;
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_cleans_up_after_an_abandoned_large_transaction() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..40).map(|i| key("large", i)).collect();
    let crashed = CrashingClient { txn_size: 1000, ..CrashingClient::begin(&playground, &keys, false).await };
    crashed.prewrite_all(&keys).await;
    assert_eq!(crashed.commit(&keys[0], client.timestamp().await.unwrap()).await, None);
    write(&client, optimistic(), &keys[2..3], "next").await.unwrap();
    assert_eq!(crashed.lock_count().await, keys.len() - 2);
    let expiry_ms = crashed.start_ts.physical_ms() + TTL_MS;
    until("the locks expire", || async { client.timestamp().await.unwrap().physical_ms() > expiry_ms }).await;
    assert_eq!(read(&client, &keys[1]).await.as_deref(), Some("new"));
    until("the locks are resolved", || async { crashed.lock_count().await == 0 }).await;
    expect_all(&client, &keys[3..], "new", "after the cleanup").await;
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_releases_the_following_pessimistic_locks_of_a_finished_transaction() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..40).map(|i| key("locked", i)).collect();
    let crashed = CrashingClient::begin(&playground, &keys, false).await;
    for k in &keys[1..] {
        crashed.lock(k).await;
    }
    crashed.prewrite_all(&keys[..1]).await;
    assert_eq!(crashed.commit(&keys[0], client.timestamp().await.unwrap()).await, None);
    write(&client, pessimistic(), &keys[1..10], "next").await.unwrap();
    assert_eq!(crashed.lock_count().await, 0);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn async_commit_crash_after_all_prewrites_commits() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let keys = four_regions(&client, transport).await;
        let crashed = CrashingClient::begin(&playground, &keys, true).await;
        let commit_ts = Timestamp(crashed.prewrite_all(&keys).await);
        // The transaction is committed even without a commit request: every later reader sees it.
        expect(&client, &keys, "new", transport).await;
        let earlier = client.snapshot(Timestamp(commit_ts.0 - 1));
        let exactly = client.snapshot(commit_ts);
        for k in &keys {
            assert_eq!(earlier.get(k).await.unwrap().as_deref(), Some(&b"old"[..]), "{transport}");
            assert_eq!(exactly.get(k).await.unwrap().as_deref(), Some(&b"new"[..]), "{transport}");
        }
        assert_eq!(crashed.commit(&keys[0], commit_ts).await, None, "the client's own commit is idempotent");
    }
    playground.shutdown().await;
}

/// Each of the four keys is omitted in turn. The transaction is rolled back, and the omitted key can no
/// longer be prewritten.
#[tokio::test(flavor = "multi_thread")]
async fn async_commit_crash_before_all_prewrites_rolls_back() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        for missing in 0..4 {
            let case = format!("{transport}, without key {missing}");
            let keys = four_regions(&client, &case).await;
            let crashed = CrashingClient::begin(&playground, &keys, true).await;
            crashed
                .prewrite_all(keys.iter().enumerate().filter(|(i, _)| *i != missing).map(|(_, k)| k))
                .await;
            for k in keys.iter().rev() {
                assert_eq!(read(&client, k).await.as_deref(), Some("old"), "{case}");
            }
            let response = crashed.prewrite(&keys[missing]).await;
            assert!(response.errors.iter().any(|e| e.conflict.is_some()), "{case}: {response:?}");
            expect(&client, &keys, "old", &case).await;
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pessimistic_locks_expire() {
    let playground = playground(|_| ()).await;
    for (transport, client) in clients(&playground).await {
        let keys = four_regions(&client, transport).await;
        let crashed = CrashingClient::begin(&playground, &keys, false).await;
        for k in &keys {
            crashed.lock(k).await;
        }
        let txn = client.begin(pessimistic()).await.unwrap();
        let no_wait = LockOptions { wait: LockWait::NoWait, ..LockOptions::default() };
        let result = txn.locker().lock_keys(keys.clone(), no_wait).await;
        assert!(matches!(result, Err(Error::LockNoWait { .. })), "{transport}: {result:?}");
        txn.locker().lock_keys(keys.clone(), LockOptions::default()).await.unwrap();
        txn.rollback().await.unwrap();
        expect(&client, &keys, "old", transport).await;
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_cancelled_at_a_lock_loses_no_keys() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..4).map(|i| key("scan", i)).collect();
    write(&client, optimistic(), &keys, "old").await.unwrap();
    // The last key is never prewritten: readers wait until the lock expires.
    CrashingClient::begin(&playground, &keys[2..], true).await.prewrite_all(&keys[2..3]).await;
    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    let mut scanner = snapshot.scan(KeyRange::prefix(b"scan"), Default::default());
    let first = tokio::time::timeout(Duration::from_millis(TTL_MS / 4), scanner.next_page()).await;
    let mut pairs = first.ok().and_then(Result::unwrap).unwrap_or_default();
    pairs.extend(scanner.collect().await.unwrap());
    assert_eq!(pairs.into_iter().map(|pair| pair.key).collect::<Vec<_>>(), keys);
}
