//! The outcome and the order of commits whose requests are lost or late, and the locks of clients that have
//! failed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use rutile::playground::Playground;
use rutile_client::grpc::GrpcTransport;
use rutile_client::{
    Client, CommitGate, Error, LockOptions, LockWait, PdRequest, PdResponse, SpillConfig, StoreRequest,
    StoreResponse, Transaction, Transport, TransportError, TxnOptions,
};
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::key::KeyRange;
use tokio::sync::oneshot;

use crate::support::*;

/// A request that a [`HoldingTransport`] has taken out of the network.
struct Held {
    inner: Arc<GrpcTransport>,
    store: StoreId,
    request: StoreRequest,
    /// Dropping it tells the client that the connection has failed.
    _connection: oneshot::Sender<()>,
}

impl Held {
    async fn deliver(&self) -> StoreResponse {
        self.inner.store(self.store, self.request.clone()).await.unwrap()
    }
}

type Trap = (fn(&StoreRequest) -> bool, oneshot::Sender<Held>);

/// A transport that hands one chosen request over to the test.
struct HoldingTransport {
    inner: Arc<GrpcTransport>,
    trap: Mutex<Option<Trap>>,
    /// The start key of each locking scan that a lock has stopped.
    blocked_scans: Mutex<Vec<Bytes>>,
    /// The number of `CheckTxnStatus` requests that a store has executed.
    status_checks: AtomicUsize,
    timestamp_requests: AtomicUsize,
    /// The number of `Get` requests that a store has executed.
    gets: AtomicUsize,
    /// The number of `Prewrite` requests that a store has executed.
    prewrites: AtomicUsize,
    /// Timestamp requests wait while this is locked.
    pd_link: tokio::sync::Mutex<()>,
}

impl HoldingTransport {
    async fn connect(playground: &Playground) -> (Arc<HoldingTransport>, Client) {
        let inner = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
        let transport = Arc::new(HoldingTransport {
            inner,
            trap: Mutex::default(),
            blocked_scans: Mutex::default(),
            status_checks: AtomicUsize::new(0),
            timestamp_requests: AtomicUsize::new(0),
            gets: AtomicUsize::new(0),
            prewrites: AtomicUsize::new(0),
            pd_link: tokio::sync::Mutex::default(),
        });
        let client = Client::new(transport.clone());
        (transport, client)
    }

    fn hold_next(&self, matches: fn(&StoreRequest) -> bool) -> oneshot::Receiver<Held> {
        let (sender, receiver) = oneshot::channel();
        *self.trap.lock().unwrap() = Some((matches, sender));
        receiver
    }
}

#[async_trait]
impl Transport for HoldingTransport {
    fn cluster_id(&self) -> ClusterId {
        self.inner.cluster_id()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.timestamp_requests.fetch_add(1, Ordering::Relaxed);
        drop(self.pd_link.lock().await);
        self.inner.tso(count).await
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        self.inner.pd(request).await
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        let trap = self.trap.lock().unwrap().take_if(|(matches, _)| matches(&request));
        let Some((_, test)) = trap else {
            let start = match &request {
                StoreRequest::LockRead(request) => request.scan.as_ref().map(|scan| scan.start_key.clone()),
                _ => None,
            };
            let response = self.inner.store(store, request).await?;
            if matches!(&response, StoreResponse::LockRead(response) if response.blocked_by.is_some()) {
                self.blocked_scans.lock().unwrap().extend(start);
            }
            if matches!(&response, StoreResponse::CheckTxnStatus(status) if status.region_error.is_none()) {
                self.status_checks.fetch_add(1, Ordering::Relaxed);
            }
            if matches!(&response, StoreResponse::Get(get) if get.region_error.is_none()) {
                self.gets.fetch_add(1, Ordering::Relaxed);
            }
            if matches!(&response, StoreResponse::Prewrite(prewrite) if prewrite.region_error.is_none()) {
                self.prewrites.fetch_add(1, Ordering::Relaxed);
            }
            return Ok(response);
        };
        let (_connection, failure) = oneshot::channel();
        drop(test.send(Held { inner: self.inner.clone(), store, request, _connection }));
        drop(failure.await);
        Err(TransportError::unknown("connection lost"))
    }
}

fn shared() -> LockOptions {
    LockOptions { shared: true, ..LockOptions::default() }
}

fn autocommit(options: TxnOptions) -> TxnOptions {
    TxnOptions { autocommit: true, ..options }
}

async fn lock(client: &Client, options: TxnOptions, key: &Bytes, mode: LockOptions) -> Transaction {
    let txn = client.begin(options).await.unwrap();
    txn.locker().lock_keys(vec![key.clone()], mode).await.unwrap();
    txn
}

fn spawn_commit(txn: Transaction) -> tokio::task::JoinHandle<rutile_client::Result<Option<Timestamp>>> {
    tokio::spawn(async move { txn.commit().await })
}

#[tokio::test(flavor = "multi_thread")]
async fn late_lock_request_does_not_roll_back_a_secondary_key() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let keys = [key("account", 1), key("account", 2), key("account", 3)];
    write(&direct, optimistic(), &keys, "100").await.unwrap();
    direct.split_region(&keys[1]).await.unwrap();

    let held = transport.hold_next(|request| matches!(request, StoreRequest::LockRead(_)));
    let txn = client.begin(pessimistic()).await.unwrap();
    let locking = txn.locker().lock_keys(keys[..2].to_vec(), LockOptions::default());
    let (locked, late) = tokio::join!(locking, async { held.await.map(|held| (held.store, held.request)) });
    locked.unwrap();
    txn.locker().lock_keys(vec![keys[2].clone()], shared()).await.unwrap();
    // A range lock makes this a two-phase commit.
    assert!(txn.locker().try_lock_ranges(vec![KeyRange::prefix(b"range")], true).await.unwrap());
    txn.put(keys[0].clone(), "70").unwrap();
    txn.put(keys[1].clone(), "130").unwrap();
    let secondary = transport.hold_next(|request| matches!(request, StoreRequest::ResolveLock(_)));
    txn.commit().await.unwrap();
    let _never_delivered = secondary.await.unwrap();

    let (store, StoreRequest::LockRead(mut request)) = late.unwrap() else { unreachable!() };
    request.context = Some(direct.regions(&KeyRange::point(&keys[0])).await.unwrap()[0].0.context());
    request.keys.truncate(1);
    transport.store(store, StoreRequest::LockRead(request)).await.unwrap();
    assert_eq!(read(&direct, &keys[1]).await.as_deref(), Some("130"));
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_lock_passes_the_locks_of_a_large_commit() {
    write_under_a_range_lock_after_a_large_commit(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_lock_that_has_passed_committed_locks_can_be_prepared() {
    write_under_a_range_lock_after_a_large_commit(true).await;
}

async fn write_under_a_range_lock_after_a_large_commit(prepares: bool) {
    let playground = playground(|_| ()).await;
    let (transport, client) = HoldingTransport::connect(&playground).await;
    client.refresh_release().await.unwrap();
    let spill = Some(SpillConfig { chunk_keys: 500, ..SpillConfig::tiny() });
    // The next transaction has started first, so only the range lock orders it after the large one.
    let next = client.begin(TxnOptions { spill, ..pessimistic() }).await.unwrap();
    let large = client.begin(TxnOptions { spill, ..optimistic() }).await.unwrap();
    for i in 0..1000 {
        large.put(key("large", i), "new").unwrap();
    }
    large.spill().await.unwrap();
    let background = transport.hold_next(|request| matches!(request, StoreRequest::ResolveLock(_)));
    let large_commit_ts = large.commit().await.unwrap();
    let stalled = background.await.unwrap();
    assert!(matches!(&stalled.request, StoreRequest::ResolveLock(request) if request.keys.is_empty()));

    let range = KeyRange::prefix(b"large");
    assert!(next.locker().try_lock_ranges(vec![range.clone()], false).await.unwrap());
    assert_eq!(transport.blocked_scans.lock().unwrap().len(), 1);
    // A row that exists only as a committed lock is protected like any other.
    let rival = client.begin(pessimistic()).await.unwrap();
    let no_wait = LockOptions { wait: LockWait::NoWait, ..LockOptions::default() };
    assert!(rival.locker().lock_keys(vec![key("large", 998)], no_wait).await.is_err());
    let last_row = KeyRange::point(&key("large", 999));
    assert!(!rival.locker().try_lock_ranges(vec![last_row], false).await.unwrap());
    rival.rollback().await.unwrap();

    // The first write gets a key lock. The second follows a spill, and has only the range lock.
    for row in [300, 700] {
        next.overwrite(key("large", row), Some("newer".into())).unwrap();
        next.locker().lock_writes(LockWait::NoWait).await.unwrap();
        next.spill().await.unwrap();
    }
    if prepares {
        let prepared = next.prepare(b"primary").await.unwrap().0.unwrap();
        prepared.make_permanent().await.unwrap();
        prepared.commit(client.timestamp().await.unwrap()).await.unwrap();
    } else {
        assert!(next.commit().await.unwrap() > large_commit_ts);
    }
    for (row, value) in [(299, "new"), (300, "newer"), (700, "newer"), (999, "new")] {
        assert_eq!(read(&client, &key("large", row)).await.as_deref(), Some(value));
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_is_reported_although_its_retry_meets_a_conflict() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    for (name, options) in [("optimistic", optimistic()), ("pessimistic", pessimistic())] {
        let [child, sibling, parent] = [1, 2, 3].map(|i| key(name, i));
        write(&direct, optimistic(), &[child.clone(), parent.clone()], "0").await.unwrap();
        let txn = lock(&client, autocommit(options), &child, LockOptions::default()).await;
        txn.locker().lock_keys(vec![parent.clone()], shared()).await.unwrap();
        txn.put(child.clone(), "1").unwrap();
        let held = transport.hold_next(|request| matches!(request, StoreRequest::Prewrite(_)));
        let commit = spawn_commit(txn);
        let held = held.await.unwrap();
        let StoreResponse::Prewrite(response) = held.deliver().await else { unreachable!() };

        // The record of the shared lock is replaced, and ends up in a region of its own.
        let other = lock(&direct, pessimistic(), &sibling, LockOptions::default()).await;
        other.locker().lock_keys(vec![parent.clone()], shared()).await.unwrap();
        other.put(sibling, "1").unwrap();
        other.commit().await.unwrap();
        write(&direct, optimistic(), std::slice::from_ref(&parent), "1").await.unwrap();
        direct.split_region(&parent).await.unwrap();
        drop(held);
        assert_eq!(commit.await.unwrap().unwrap(), Some(Timestamp(response.one_pc_commit_ts)), "{name}");
    }
    playground.shutdown().await;
}

/// The entry stands for one of a non-unique index, which only the lock on its row protects.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_prewrite_accepts_the_versions_that_a_locking_read_has_seen() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    // An async commit has few keys, and a two-phase commit has many.
    for (name, entry_count) in [("one-phase", 1), ("async", 1), ("two-phase", 300)] {
        let row = key(&format!("{name}-row"), 0);
        let entries: Vec<Bytes> = (0..entry_count).map(|i| key(&format!("{name}-entry"), i)).collect();
        let keys = [entries.as_slice(), std::slice::from_ref(&row)].concat();
        if name != "one-phase" {
            direct.split_region(&row).await.unwrap();
        }
        for options in [pessimistic(), autocommit(pessimistic())] {
            let txn = client.begin(options).await.unwrap();
            txn.get(&row).await.unwrap();
            write(&direct, optimistic(), &keys, "earlier").await.unwrap();
            // Reading waits until the earlier transaction has no locks left.
            for key in &keys {
                read(&direct, key).await;
            }
            txn.locker().lock_keys(vec![row.clone()], LockOptions::default()).await.unwrap();
            keys.iter().for_each(|key| txn.put(key.clone(), "later").unwrap());
            let held = transport.hold_next(|request| {
                let StoreRequest::Prewrite(prewrite) = request else { return false };
                prewrite.mutations.iter().any(|mutation| mutation.key.windows(5).any(|part| part == b"entry"))
            });
            let commit = spawn_commit(txn);
            drop(held.await.unwrap());
            let result = commit.await.unwrap();
            assert!(result.is_ok(), "{name}: {result:?}");
            for key in &keys {
                assert_eq!(read(&direct, key).await.as_deref(), Some("later"), "{name}");
            }
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_prewrite_does_not_commit_a_transaction_that_has_reported_a_failure() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let row = key("row", 1);
    let holder = lock(&direct, pessimistic(), &row, LockOptions::default()).await;
    let txn = client.begin(autocommit(optimistic())).await.unwrap();
    txn.put(row.clone(), "late").unwrap();
    let held = transport.hold_next(|request| matches!(request, StoreRequest::Prewrite(_)));
    let commit = spawn_commit(txn);
    let (store, request) = held.await.map(|held| (held.store, held.request)).unwrap();
    assert!(matches!(commit.await.unwrap(), Err(Error::WriteConflict { .. })));
    holder.rollback().await.unwrap();
    transport.store(store, request).await.unwrap();
    assert_eq!(read(&direct, &row).await, None);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn autocommit_write_commits_after_the_previous_holder_of_its_lock() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let row = key("row", 1);
    write(&client, optimistic(), std::slice::from_ref(&row), "0").await.unwrap();
    for waits in [false, true] {
        let writer = client.begin(autocommit(pessimistic())).await.unwrap();
        let holder = lock(&client, pessimistic(), &row, shared()).await;
        let locking = writer.locker().lock_keys(vec![row.clone()], LockOptions::default());
        let ending = async {
            if waits {
                until("the writer waits", async || !client.lock_waits().await.unwrap().is_empty()).await;
            }
            let while_locked = client.timestamp().await.unwrap();
            if waits { holder.rollback().await } else { holder.commit().await.map(drop) }.unwrap();
            while_locked
        };
        let (while_locked, locked) =
            if waits { tokio::join!(ending, locking) } else { (ending.await, locking.await) };
        locked.unwrap();
        writer.put(row.clone(), "1").unwrap();
        assert!(writer.commit().await.unwrap().unwrap() > while_locked, "waits: {waits}");
    }
    playground.shutdown().await;
}

/// The owner keeps extending the TTL of its locks, so only the lease can end them.
#[tokio::test(flavor = "multi_thread")]
async fn locks_end_with_the_lease_unless_they_are_prepared() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let (_, stalled) = HoldingTransport::connect(&playground).await;
    let _never_renewed = stalled.take_lease(None).await.unwrap().unwrap();
    let keys = [key("key", 1), key("range", 1), key("xa", 1), key("xa", 2)];
    write(&client, optimistic(), &keys, "old").await.unwrap();
    let by_key = lock(&stalled, pessimistic(), &keys[0], LockOptions::default()).await;
    let by_range = stalled.begin(pessimistic()).await.unwrap();
    assert!(by_range.locker().try_lock_ranges(vec![KeyRange::prefix(b"range")], false).await.unwrap());
    let xa = stalled.begin(pessimistic()).await.unwrap();
    assert!(xa.locker().try_lock_ranges(vec![KeyRange::point(&keys[3])], false).await.unwrap());
    xa.put(keys[2].clone(), "new").unwrap();
    let xa = xa.prepare(b"primary").await.unwrap().0.unwrap();
    xa.make_permanent().await.unwrap();

    for (former, key) in [by_key, by_range].into_iter().zip(&keys) {
        lock(&client, pessimistic(), key, LockOptions::default()).await.rollback().await.unwrap();
        former.put(key.clone(), "new").unwrap();
        assert!(matches!(former.commit().await, Err(Error::LockLost { .. })));
    }
    let other = client.begin(pessimistic()).await.unwrap();
    let no_wait = LockWait::NoWait;
    for key in &keys[2..] {
        let locked =
            other.locker().lock_keys(vec![key.clone()], LockOptions { wait: no_wait, ..Default::default() });
        assert!(matches!(locked.await, Err(Error::LockNoWait { .. })));
    }
    xa.commit(client.timestamp().await.unwrap()).await.unwrap();
    assert_eq!(read(&client, &keys[2]).await.as_deref(), Some("new"));
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphaned_locks_are_released_on_both_sides_of_the_one_that_is_met() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let (transport, stalled) = HoldingTransport::connect(&playground).await;
    let keys: Vec<Bytes> = (0..9).map(|number| key("row", number)).collect();
    write(&client, optimistic(), &keys, "old").await.unwrap();
    let _never_renewed = stalled.take_lease(None).await.unwrap().unwrap();
    let owner = stalled.begin(pessimistic()).await.unwrap();
    owner.locker().lock_keys(keys.clone(), LockOptions::default()).await.unwrap();
    let count_locks = async || {
        let context = client.regions(&KeyRange::point(&keys[0])).await.unwrap()[0].0.context();
        let store = StoreId(context.peer.as_ref().unwrap().store_id);
        let request = rutile_proto::kvrpcpb::ScanLockRequest {
            context: Some(context),
            max_version: client.timestamp().await.unwrap().0,
            start_key: keys[0].clone(),
            end_key: key("row", 9),
            ..Default::default()
        };
        match transport.store(store, StoreRequest::ScanLock(request)).await.unwrap() {
            StoreResponse::ScanLock(response) => response.locks.len(),
            _ => panic!("the response has another type"),
        }
    };
    assert_eq!(count_locks().await, keys.len());
    let _holder = lock(&client, pessimistic(), &keys[5], LockOptions::default()).await;
    assert_eq!(count_locks().await, 1);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_ends_a_lease_that_is_still_being_renewed() {
    let playground = playground(|_| ()).await;
    let (_, first) = HoldingTransport::connect(&playground).await;
    let lease = first.take_lease(None).await.unwrap().unwrap();
    let id = lease.id();
    let renewals = tokio::spawn(lease.keep_alive());
    let _holder = lock(&first, pessimistic(), &key("row", 1), LockOptions::default()).await;
    let (_, second) = HoldingTransport::connect(&playground).await;
    let successor = tokio::spawn(second.take_lease(Some(id)).await.unwrap().unwrap().keep_alive());
    lock(&second, pessimistic(), &key("row", 1), LockOptions::default()).await;
    [renewals, successor].iter().for_each(|task| task.abort());
    playground.shutdown().await;
}

/// The owner is alive, and its heartbeats keep the primary lock from expiring.
#[tokio::test(flavor = "multi_thread")]
async fn reader_recovers_a_stalled_async_commit() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let keys = [key("row", 1), key("row", 2)];
    direct.split_region(&keys[1]).await.unwrap();
    write(&direct, optimistic(), &keys, "old").await.unwrap();
    let txn = client.begin(pessimistic()).await.unwrap();
    txn.locker().lock_keys(keys.to_vec(), LockOptions::default()).await.unwrap();
    keys.iter().for_each(|key| txn.put(key.clone(), "new").unwrap());
    let held = transport.hold_next(
        |request| matches!(request, StoreRequest::Prewrite(request) if request.secondaries.is_empty()),
    );
    let commit = spawn_commit(txn.clone());
    let held = held.await.unwrap();
    let start_ts = txn.try_start_ts().unwrap();
    let is_rolled_back = async || {
        assert_eq!(read(&direct, &keys[0]).await.as_deref(), Some("old"));
        let request = rutile_proto::kvrpcpb::CheckTxnStatusRequest {
            context: Some(direct.regions(&KeyRange::point(&keys[0])).await.unwrap()[0].0.context()),
            primary_key: keys[0].clone(),
            lock_ts: start_ts.0,
            ..Default::default()
        };
        let status = transport.store(held.store, StoreRequest::CheckTxnStatus(request)).await.unwrap();
        matches!(status, StoreResponse::CheckTxnStatus(status) if status.lock_ttl == 0)
    };
    until("a reader has rolled the transaction back", &is_rolled_back).await;
    held.deliver().await;
    drop(held);
    assert!(commit.await.unwrap().is_err());
    assert_eq!(read(&direct, &keys[1]).await.as_deref(), Some("old"));
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_passes_all_locks_of_a_live_transaction_with_one_status_check() {
    let playground = playground(|_| ()).await;
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let keys: Vec<Bytes> = (0..100).map(|i| key("row", i)).collect();
    let txn = client.begin(TxnOptions { spill: Some(SpillConfig::default()), ..optimistic() }).await.unwrap();
    keys.iter().for_each(|key| txn.put(key.clone(), "new").unwrap());
    txn.spill().await.unwrap();
    assert!(txn.is_large());
    let held = transport.hold_next(|request| matches!(request, StoreRequest::Commit(_)));
    let commit = spawn_commit(txn);
    let held = held.await.unwrap();

    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    assert!(snapshot.batch_get(keys.clone()).await.unwrap().is_empty());
    assert_eq!(transport.status_checks.load(Ordering::Relaxed), 1);

    drop(held);
    assert!(commit.await.unwrap().unwrap().unwrap() > snapshot.ts());
    assert_eq!(read(&client, &keys[99]).await.as_deref(), Some("new"));
    playground.shutdown().await;
}

/// A gate that has a reader meet the transaction during each attempt to commit, and that allows only so many.
struct ReadingGate {
    client: Client,
    key: Bytes,
    attempts: AtomicUsize,
}

#[async_trait]
impl CommitGate for ReadingGate {
    fn max_commit_ts(&self) -> Timestamp {
        Timestamp(1)
    }

    async fn allows_commit(&self, _: Timestamp) -> bool {
        let client = self.client.clone();
        let key = self.key.clone();
        let reader = tokio::spawn(async move {
            let now = client.timestamp().await?;
            client.snapshot(now).get(&key).await.map(drop)
        });
        drop(tokio::time::timeout(Duration::from_millis(150), reader).await);
        self.attempts.fetch_add(1, Ordering::Relaxed) < 40
    }

    fn is_cancelled(&self) -> bool {
        false
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_outruns_its_readers() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let key = key("pushed", 1);
    let txn = client.begin(optimistic()).await.unwrap();
    txn.put(key.clone(), "new").unwrap();
    let gate = ReadingGate { client: client.clone(), key: key.clone(), attempts: AtomicUsize::new(0) };
    txn.commit_with_gate(Some(Arc::new(gate))).await.unwrap();
    assert_eq!(read(&client, &key).await.as_deref(), Some("new"));
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_takes_one_timestamp_to_commit() {
    let playground = playground(|_| ()).await;
    playground.client().split_region(b"b").await.unwrap();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    for (protocol, names, count) in
        [("one-phase", ["a1", "a2"], 1), ("async", ["a3", "b3"], 1), ("two-phase", ["a4", "b4"], 200)]
    {
        let txn = client.begin(optimistic()).await.unwrap();
        for name in names {
            (0..count).for_each(|i| txn.put(key(name, i), "new").unwrap());
        }
        transport.timestamp_requests.store(0, Ordering::Relaxed);
        txn.commit().await.unwrap();
        assert_eq!(transport.timestamp_requests.load(Ordering::Relaxed), 1, "{protocol}");
    }
    playground.shutdown().await;
}

/// Writes the parent `keys[2]` in a region of its own, and begins a transaction that shares it and writes the
/// other keys.
async fn insert_children(client: &Client, options: TxnOptions, keys: &[Bytes; 3]) -> Transaction {
    client.split_region(&keys[2]).await.unwrap();
    write(client, optimistic(), &keys[2..], "parent").await.unwrap();
    let txn = lock(client, options, &keys[2], shared()).await;
    keys[..2].iter().for_each(|key| txn.put(key.clone(), "child").unwrap());
    txn.locker().lock_writes(LockWait::default()).await.unwrap();
    txn
}

/// Commits another shared lock on `parent`, which replaces the markers of earlier holders.
async fn replace_marker(client: &Client, parent: &Bytes) {
    let txn = lock(client, optimistic(), parent, shared()).await;
    txn.put([&parent[..], b"-sibling"].concat(), "child").unwrap();
    txn.commit().await.unwrap();
}

fn prewrites_shared_lock(request: &StoreRequest) -> bool {
    matches!(request, StoreRequest::Prewrite(request) if request.commits_shared_locks_last)
}

#[tokio::test(flavor = "multi_thread")]
async fn late_recovery_does_not_roll_back_an_async_commit_with_a_shared_lock() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let (reader_transport, reader) = HoldingTransport::connect(&playground).await;
    let keys = [1, 2, 3].map(|i| key("row", i));
    let txn = insert_children(&client, pessimistic(), &keys).await;
    let background = transport.hold_next(|request| matches!(request, StoreRequest::Commit(_)));
    txn.commit().await.unwrap();
    let _never_delivered = background.await.unwrap();

    // The reader has seen the primary lock, and is about to check the shared one.
    let check = reader_transport.hold_next(|request| match request {
        StoreRequest::CheckSecondaryLocks(request) => request.keys.contains(&key("row", 3)),
        _ => false,
    });
    let second = keys[1].clone();
    let reading = tokio::spawn(async move { read(&reader, &second).await });
    let check = check.await.unwrap();
    // The owner's client knows the outcome, and commits the shared lock for a writer.
    let exclusive = LockOptions { wait: LockWait::NoWait, ..LockOptions::default() };
    lock(&client, pessimistic(), &keys[2], exclusive).await.rollback().await.unwrap();
    replace_marker(&direct, &keys[2]).await;
    drop(check);
    assert_eq!(reading.await.unwrap().as_deref(), Some("child"));
    assert_eq!(read(&direct, &keys[0]).await.as_deref(), Some("child"));
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_prewrite_of_a_shared_lock_does_not_change_the_commit_timestamp() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let keys = [1, 2, 3].map(|i| key("row", i));
    let txn = insert_children(&client, optimistic(), &keys).await;
    let held = transport.hold_next(prewrites_shared_lock);
    let commit = spawn_commit(txn);
    let held = held.await.unwrap();
    held.deliver().await;
    let is_recovered = async || read(&direct, &keys[0]).await.is_some();
    until("a reader has committed the transaction", &is_recovered).await;
    let committed_by = direct.timestamp().await.unwrap();
    replace_marker(&direct, &keys[2]).await;
    drop(held);
    assert!(commit.await.unwrap().unwrap().unwrap() <= committed_by);
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_start_timestamp_is_neither_a_snapshot_nor_a_commit_bound() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let row = key("row", 1);
    let other = key("row", 2);
    let is_pooled = async || {
        client.timestamp().await.unwrap();
        let earlier = direct.timestamp().await.unwrap();
        write(&direct, optimistic(), std::slice::from_ref(&other), &earlier.to_string()).await.unwrap();
        transport.timestamp_requests.store(0, Ordering::Relaxed);
        let options = TxnOptions { lazy: true, pooled_start: true, ..pessimistic() };
        let txn = lock(&client, options, &row, LockOptions::default()).await;
        let requests = transport.timestamp_requests.load(Ordering::Relaxed);
        assert_eq!(txn.get(&other).await.unwrap().unwrap(), earlier.to_string());
        txn.put(row.clone(), "new").unwrap();
        assert!(txn.commit().await.unwrap().unwrap() > earlier);
        requests == 0 && txn.try_start_ts().unwrap() < earlier
    };
    until("a transaction starts without a request", &is_pooled).await;
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn early_read_conflicts_with_a_commit_before_the_start_timestamp() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let mut number = 0;
    for next_step in ["write it", "write another", "read another", "nothing"] {
        for (exists, changes) in [(true, true), (false, true), (true, false), (false, false)] {
            number += 1;
            let row = [key("row", number)];
            let other = key("other", number);
            if exists {
                write(&direct, optimistic(), &row, "old").await.unwrap();
            }
            let txn = client.begin(TxnOptions { lazy: true, ..autocommit(optimistic()) }).await.unwrap();
            let link = transport.pd_link.lock().await;
            let gets = transport.gets.load(Ordering::Relaxed);
            let (locked, ()) =
                tokio::join!(txn.locker().lock_keys(row.to_vec(), LockOptions::default()), async {
                    until("the key is read", async || transport.gets.load(Ordering::Relaxed) > gets).await;
                    if changes {
                        write(&direct, optimistic(), &row, "new").await.unwrap();
                    }
                    drop(link);
                });
            assert_eq!(locked.unwrap()[0].exists, exists);
            let result = match next_step {
                "write it" => txn.put(row[0].clone(), "mine"),
                "write another" => txn.put(other, "mine"),
                "read another" => txn.locker().lock_keys(vec![other], LockOptions::default()).await.map(drop),
                _ => Ok(()),
            };
            let result = if result.is_ok() { txn.commit().await.map(drop) } else { result };
            let case = format!("{next_step}, exists: {exists}, changes: {changes}, {result:?}");
            assert_eq!(matches!(result, Err(Error::WriteConflict { .. })), changes, "{case}");
            assert_eq!(result.is_ok(), !changes, "{case}");
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn async_commit_prewrites_all_regions_at_once() {
    let playground = playground(|_| ()).await;
    let direct = playground.client();
    let (transport, client) = HoldingTransport::connect(&playground).await;
    let keys: Vec<Bytes> = (0..12).map(|i| key("row", i)).collect();
    for key in &keys[1..] {
        direct.split_region(key).await.unwrap();
    }
    // This finds the leaders, so that no prewrite has to be sent again.
    client.snapshot(client.timestamp().await.unwrap()).batch_get(keys.clone()).await.unwrap();
    let txn = client.begin(optimistic()).await.unwrap();
    keys.iter().for_each(|key| txn.put(key.clone(), "new").unwrap());
    let held = transport.hold_next(|request| matches!(request, StoreRequest::Prewrite(_)));
    let commit = spawn_commit(txn);
    let held = held.await.unwrap();
    let prewrites = || transport.prewrites.load(Ordering::Relaxed);
    until("the other regions are prewritten", async || prewrites() == keys.len() - 1).await;
    drop(held);
    commit.await.unwrap().unwrap();
    playground.shutdown().await;
}
