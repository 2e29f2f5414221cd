//! Locking reads through the client, with range locks and with the fallback for stores that have none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use rutile::playground::Playground;
use rutile_client::grpc::GrpcTransport;
use rutile_client::{
    AbsentKey, Client, Error, KeyLock, LockOptions, LockScanOptions, LockWait, PdRequest, PdResponse,
    StoreRequest, StoreResponse, Transaction, Transport, TransportError, TxnOptions,
};
use rutile_proto::ids::{ClusterId, StoreId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{LockInfo, LockReadRequest, lock_read_request};
use rutile_proto::release::Release;

use crate::support::*;

/// A transport that makes its client take the stores for TiKV.
struct AsTikv(Arc<GrpcTransport>);

#[async_trait]
impl Transport for AsTikv {
    fn cluster_id(&self) -> ClusterId {
        self.0.cluster_id()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.0.tso(count).await
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        let mut response = self.0.pd(request).await?;
        if let PdResponse::GetMembers(members) = &mut response {
            members.cluster_release = Release::FOREIGN.to_string();
        }
        Ok(response)
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        self.0.store(store, request).await
    }
}

/// A transport that delivers lock requests only in pairs.
struct Paired(Arc<GrpcTransport>, tokio::sync::Barrier);

#[async_trait]
impl Transport for Paired {
    fn cluster_id(&self) -> ClusterId {
        self.0.cluster_id()
    }

    async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
        self.0.tso(count).await
    }

    async fn pd(&self, request: PdRequest) -> Result<PdResponse, TransportError> {
        self.0.pd(request).await
    }

    async fn store(&self, store: StoreId, request: StoreRequest) -> Result<StoreResponse, TransportError> {
        if matches!(request, StoreRequest::LockRead(_)) {
            self.1.wait().await;
        }
        self.0.store(store, request).await
    }
}

/// Returns clients with range locks over both transports, and one that locks as on TiKV.
async fn protocols(playground: &Playground) -> [(&'static str, Client); 3] {
    let transport = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
    let fallback = Client::new(Arc::new(AsTikv(transport)));
    assert_eq!(fallback.refresh_release().await.unwrap(), Release::FOREIGN);
    [("local", playground.client()), ("remote", grpc_client(playground).await), ("fallback", fallback)]
}

/// Writes the keys 0, 10, … 50 of `name`, two to a region.
async fn six_rows(client: &Client, name: &str) -> Vec<Bytes> {
    let keys: Vec<Bytes> = (0..6).map(|i| key(name, i * 10)).collect();
    for split_at in [15, 35] {
        client.split_region(&key(name, split_at)).await.unwrap();
    }
    write(client, optimistic(), &keys, "old").await.unwrap();
    // The commit removes its locks in the background. A lock request waits for that, whereas a snapshot would
    // read through them.
    let probe = begin(client).await;
    probe.locker().lock_keys(keys.clone(), LockOptions::default()).await.unwrap();
    probe.rollback().await.unwrap();
    keys
}

fn all(name: &str) -> KeyRange {
    KeyRange::prefix(name.as_bytes())
}

fn no_wait() -> LockOptions {
    LockOptions { wait: LockWait::NoWait, ..LockOptions::default() }
}

async fn begin(client: &Client) -> Transaction {
    client.begin(pessimistic()).await.unwrap()
}

/// Returns those of the `numbers` whose keys another transaction could not write now.
async fn locked(client: &Client, name: &str, numbers: impl IntoIterator<Item = usize>) -> Vec<usize> {
    let mut locked = Vec::new();
    for number in numbers {
        let probe = begin(client).await;
        match probe.locker().lock_keys(vec![key(name, number)], no_wait()).await {
            Ok(_) => {}
            Err(Error::LockNoWait { .. }) => locked.push(number),
            Err(error) => panic!("{name} {number}: {error}"),
        }
        probe.rollback().await.unwrap();
    }
    locked
}

async fn locked_rows(client: &Client, name: &str) -> Vec<usize> {
    locked(client, name, (0..=50).step_by(10)).await
}

/// Returns the lock that another transaction meets at `key`.
async fn lock_on(playground: &Playground, client: &Client, key: &Bytes) -> LockInfo {
    let transport = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
    let (region, _) = client.regions(&KeyRange::point(key)).await.unwrap().remove(0);
    let request = LockReadRequest {
        context: Some(region.context()),
        start_version: client.timestamp().await.unwrap().0,
        keys: vec![lock_read_request::Key { key: key.clone(), ..Default::default() }],
        on_conflict: lock_read_request::OnConflict::Stop.into(),
        ..Default::default()
    };
    let response = transport.store(region.leader_store().unwrap(), StoreRequest::LockRead(request)).await;
    let Ok(StoreResponse::LockRead(response)) = response else { panic!("{response:?}") };
    *response.blocked_by.unwrap()
}

async fn until_waiting(client: &Client, txn: &Transaction) {
    let start_ts = txn.start_ts().await.unwrap().0;
    until("a lock wait", || async {
        client.lock_waits().await.unwrap().iter().any(|wait| wait.txn == start_ts)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_holds_the_earlier_keys_and_no_later_one() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let holder = begin(&client).await;
        let waiter = begin(&client).await;
        holder.locker().lock_keys(vec![keys[2].clone()], no_wait()).await.unwrap();
        let order: Vec<Bytes> = [4, 0, 2, 5, 1, 4, 3].map(|i| keys[i].clone()).into();
        let options = LockOptions { return_values: true, ..LockOptions::default() };

        assert_eq!(waiter.locker().try_lock_keys(order.clone(), options).await.unwrap().len(), 2, "{name}");
        assert_eq!(locked_rows(&client, name).await, [0, 20, 40], "{name}");
        let waiting = tokio::spawn({
            let waiter = waiter.clone();
            async move { waiter.locker().lock_keys(order, options).await }
        });
        until_waiting(&client, &waiter).await;
        assert_eq!(locked_rows(&client, name).await, [0, 20, 40], "{name}");

        holder.put(keys[2].clone(), "new").unwrap();
        holder.commit().await.unwrap();
        let results = waiting.await.unwrap().unwrap();
        let acquired: Vec<bool> = results.iter().map(|result| result.acquired).collect();
        assert_eq!(acquired, [false, false, true, true, true, false, true], "{name}");
        assert_eq!(results[2].value.as_deref(), Some(&b"new"[..]), "{name}");
        waiter.put(keys[2].clone(), "newer").unwrap();
        waiter.commit().await.unwrap();
        // The secondary keys may not be committed yet, which NOWAIT must not notice.
        assert_eq!(locked_rows(&client, name).await, [0usize; 0], "{name}");
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_key_of_a_round_gets_its_own_lock() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        six_rows(&client, name).await;
        let keys = [1, 2, 0, 21, 20, 40].map(|number| key(name, number));
        let insert = KeyLock::Insert;
        let reference = KeyLock::Reference;
        let locks = [insert, reference, reference, KeyLock::Blind, insert, KeyLock::Read { shared: false }];
        let holder = begin(&client).await;
        let txn = begin(&client).await;
        holder.locker().lock_keys(vec![keys[0].clone()], no_wait()).await.unwrap();
        assert!(txn.locker().try_lock_each(&keys, &locks).await.unwrap().is_empty(), "{name}");
        assert_eq!(locked(&client, name, [0, 2, 20, 21, 40]).await, [0usize; 0], "{name}");
        holder.rollback().await.unwrap();

        let results = txn.locker().try_lock_each(&keys, &locks).await.unwrap();
        let states: Vec<_> = results.iter().map(|result| (result.exists, result.value.is_some())).collect();
        let absent = (false, false);
        let found = (true, false);
        let read = (true, true);
        assert_eq!(states, [absent, absent, found, absent, read, read], "{name}");
        assert_eq!(locked(&client, name, [0, 1, 2, 20, 21, 40]).await, [0, 1, 20, 21, 40], "{name}");
        let shared = keys.each_ref().map(|key| txn.locker().holds_shared_lock(key));
        let may_share = !client.is_on_tikv();
        assert_eq!(shared, [false, false, may_share, false, may_share, false], "{name}");
        txn.rollback().await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_locks_of_a_write_are_requested_together() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let rows = six_rows(&client, "paired").await;
    let transport = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
    let paired = Client::new(Arc::new(Paired(transport, tokio::sync::Barrier::new(2))));
    paired.refresh_release().await.unwrap();
    // This fills the region cache, so that no lock request is repeated.
    paired.snapshot(paired.timestamp().await.unwrap()).batch_get(rows.clone()).await.unwrap();
    let txn = begin(&paired).await;
    let keys = [key("paired", 41), rows[0].clone()];
    let round = txn.locker().try_lock_each(&keys, &[KeyLock::Insert, KeyLock::Overwrite]);
    let results = tokio::time::timeout(Duration::from_secs(60), round).await.expect("both requests are sent");
    assert_eq!(results.unwrap().len(), 2);
    assert_eq!(lock_on(&playground, &client, &rows[0]).await.primary_lock, keys[0]);
    txn.rollback().await.unwrap();
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prediction_keeps_its_locks_up_to_the_first_surprise() {
    let playground = playground(|_| ()).await;
    let name = "predicted";
    let client = playground.client();
    six_rows(&client, name).await;
    let holder = begin(&client).await;
    holder.locker().lock_keys(vec![key(name, 30)], no_wait()).await.unwrap();
    // The row and its guessed value, the parent, the new unique key, and the keys that end up locked.
    let cases: [(usize, &str, usize, usize, Vec<usize>); 7] = [
        (0, "old", 20, 41, vec![0, 20, 41, 50]),
        (0, "stale", 20, 41, vec![0]),
        (1, "old", 20, 41, vec![]),
        (30, "old", 20, 41, vec![]),
        (0, "old", 21, 41, vec![0]),
        (0, "old", 30, 41, vec![0]),
        (0, "old", 20, 40, vec![0, 20, 40]),
    ];
    for (row, guess, parent, unique, expected) in cases {
        let txn = begin(&client).await;
        let locks = vec![
            (key(name, row), KeyLock::Read { shared: false }),
            // A write of a key that was read does not end the round.
            (key(name, row), KeyLock::Blind),
            (key(name, parent), KeyLock::Reference),
            (key(name, unique), KeyLock::Insert),
            (key(name, 50), KeyLock::Blind),
        ];
        txn.locker().lock_predicted(locks, &[Bytes::from(guess)]).await.unwrap();
        let found = locked(&client, name, [0, 1, 20, 21, 40, 41, 50]).await;
        assert_eq!(found, expected, "{row} {guess} {parent} {unique}");
        txn.rollback().await.unwrap();
    }
    holder.rollback().await.unwrap();
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_merges_buffered_writes_and_locks_only_what_it_returned() {
    let playground = playground(|_| ()).await;
    let mut random = Random(1);
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        for round in 0..24 {
            let txn = begin(&client).await;
            // Without range locks, the primary cannot be released early.
            txn.locker().lock_keys(vec![key("primary", 0)], no_wait()).await.unwrap();
            let mut model: BTreeMap<Bytes, Bytes> =
                keys.iter().map(|key| (key.clone(), "old".into())).collect();
            for _ in 0..random.below(8) {
                let written = key(name, random.below(12) * 5);
                if random.below(2) == 0 {
                    txn.put(written.clone(), "own").unwrap();
                    model.insert(written, "own".into());
                } else {
                    txn.delete(written.clone()).unwrap();
                    model.remove(&written);
                }
            }
            txn.begin_statement();
            txn.put(key(name, 21), "hidden").unwrap();
            let reverse = round % 2 == 1;
            let mut expected: Vec<(Bytes, Bytes)> = model.into_iter().collect();
            if reverse {
                expected.reverse();
            }
            let options = LockScanOptions { reverse, before_statement: true, ..LockScanOptions::default() };
            let mut scanner = txn.locker().lock_scan(all(name), options);
            let mut found = Vec::new();
            while let Some(mut page) = scanner.next_page(1 + random.below(4)).await.unwrap() {
                page.truncate(1 + random.below(page.len()));
                let last = page[page.len() - 1].key.clone();
                scanner.rewind_to(&last).await.unwrap();
                if found.is_empty() {
                    let is_read = |number: &usize| {
                        if reverse { key(name, *number) >= last } else { key(name, *number) <= last }
                    };
                    let read: Vec<usize> = (0..=50).step_by(10).filter(is_read).collect();
                    // Without range locks, a written key stays locked, so only the others are compared.
                    let is_unwritten = |number: &usize| txn.buffered_write(&key(name, *number)).is_none();
                    let locked: Vec<usize> =
                        locked_rows(&client, name).await.into_iter().filter(is_unwritten).collect();
                    assert_eq!(
                        locked,
                        read.into_iter().filter(is_unwritten).collect::<Vec<_>>(),
                        "{name} {round}"
                    );
                }
                found.extend(page.into_iter().map(|pair| (pair.key, pair.value)));
            }
            assert_eq!(found, expected, "{name} {round}");
            txn.rollback().await.unwrap();
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_returns_its_own_row_before_a_locked_one() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let holder = begin(&client).await;
        let txn = begin(&client).await;
        holder.locker().lock_keys(vec![keys[1].clone()], no_wait()).await.unwrap();
        txn.put(key(name, 5), "own").unwrap();
        let options = LockScanOptions { wait: LockWait::NoWait, ..LockScanOptions::default() };
        let mut scanner = txn.locker().lock_scan(KeyRange::new(key(name, 1), key(name, 99)), options);
        let page = scanner.next_page(3).await.unwrap().unwrap();
        assert_eq!(page.iter().map(|pair| &pair.key).collect::<Vec<_>>(), [&key(name, 5)], "{name}");
        let next = scanner.next_page(3).await;
        assert!(matches!(next, Err(Error::LockNoWait { .. })), "{name}: {next:?}");
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn phantom_waits_or_fails_the_commit() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        for (phantom, writes) in [(25, true), (26, false)] {
            let txn = begin(&client).await;
            let mut scanner = txn.locker().lock_scan(all(name), LockScanOptions::default());
            while scanner.next_page(100).await.unwrap().is_some() {}
            if writes {
                txn.put(keys[0].clone(), "new").unwrap();
                txn.locker().lock_writes(LockWait::NoWait).await.unwrap();
            }
            if !client.is_on_tikv() {
                assert_eq!(locked(&client, name, [phantom, 99]).await, [phantom, 99], "{name}");
                txn.commit().await.unwrap();
            } else {
                write(&client, pessimistic(), &[key(name, phantom)], "phantom").await.unwrap();
                let result = txn.commit().await;
                assert!(matches!(result, Err(Error::LockLost { .. })), "{name}: {result:?}");
            }
            assert_eq!(locked(&client, name, [0, phantom, 50, 99]).await, [0usize; 0], "{name}");
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_in_one_region_releases_the_ranges_in_others() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let txn = begin(&client).await;
        let mut scanner = txn.locker().lock_scan(all(name), LockScanOptions::default());
        while scanner.next_page(10).await.unwrap().is_some() {}
        txn.put(keys[2].clone(), "new").unwrap();
        assert_eq!(locked_rows(&client, name).await.len(), keys.len(), "{name}");
        txn.commit().await.unwrap();
        assert_eq!(read(&client, &keys[2]).await.as_deref(), Some("new"), "{name}");
        assert!(locked_rows(&client, name).await.is_empty(), "{name}");
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewound_ranges_keep_only_their_start() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let txn = begin(&client).await;
        let ranges =
            [(0, 15), (20, 35), (40, 55)].map(|(start, end)| KeyRange::new(key(name, start), key(name, end)));
        let Some(mut scans) =
            txn.locker().try_lock_scans(&ranges, LockScanOptions::default(), 2).await.unwrap()
        else {
            assert!(client.is_on_tikv());
            continue;
        };
        let rest = |row: usize, end| KeyRange::new(KeyRange::point(&keys[row]).end, key(name, end));
        assert_eq!(scans.rewind_to(&keys[2]).await.unwrap(), [rest(2, 35), ranges[2].clone()], "{name}");
        assert_eq!(locked(&client, name, (0..=60).step_by(5)).await, [0, 5, 10, 20], "{name}");
        let released = scans.rewind_to(&keys[0]).await.unwrap();
        assert_eq!(released, [rest(0, 15), KeyRange::point(&keys[2])], "{name}");
        assert_eq!(locked(&client, name, (0..=60).step_by(5)).await, [0], "{name}");
        txn.commit().await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn released_page_keeps_only_the_chosen_keys() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let txn = begin(&client).await;
        let mut scanner = txn.locker().lock_scan(all(name), LockScanOptions::default()).without_gaps();
        while let Some(page) = scanner.next_page(100).await.unwrap() {
            let keep =
                page.into_iter().map(|pair| pair.key).filter(|key| [&keys[0], &keys[3]].contains(&key));
            scanner.release_page(keep.collect()).await.unwrap();
        }
        assert_eq!(locked(&client, name, (0..=60).step_by(5)).await, [0, 30], "{name}");
        write(&client, pessimistic(), &[key(name, 10), key(name, 25)], "new").await.unwrap();
        txn.commit().await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn key_that_was_locked_for_a_write_can_still_be_read() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let txn = begin(&client).await;
        let before_writes = txn.savepoint();
        for key in &keys[..3] {
            txn.put(key.clone(), "undone").unwrap();
        }
        txn.locker().lock_writes(LockWait::NoWait).await.unwrap();
        txn.rollback_to(before_writes);
        let options = LockOptions { return_values: true, ..no_wait() };
        let found = txn.locker().lock_keys(vec![keys[1].clone()], options).await.unwrap();
        assert_eq!(found[0].value.as_deref(), Some(&b"old"[..]), "{name}");
        let inserted = match txn.insert(keys[2].clone(), "duplicate") {
            Ok(()) => txn.commit().await.map(drop),
            Err(error) => Err(error),
        };
        assert!(matches!(inserted, Err(Error::AlreadyExists { .. })), "{name}: {inserted:?}");
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn remaining_locks_follow_a_released_primary() {
    let playground = playground(|_| ()).await;
    let [(name, client), ..] = protocols(&playground).await;
    let keys = six_rows(&client, name).await;
    let txn = begin(&client).await;
    txn.locker().lock_keys(vec![keys[0].clone(), keys[2].clone(), keys[4].clone()], no_wait()).await.unwrap();
    txn.locker().unlock_keys(vec![keys[0].clone()]).await.unwrap();
    assert_eq!(locked_rows(&client, name).await, [20, 40]);
    assert_eq!(lock_on(&playground, &client, &keys[4]).await.primary_lock, keys[2]);
    playground.shutdown().await;
}

/// A READ COMMITTED transaction may read for hours before its first lock gives it a start timestamp.
#[tokio::test(flavor = "multi_thread")]
async fn time_before_the_start_timestamp_does_not_extend_a_lock() {
    const LOCK_TTL: Duration = Duration::from_secs(20);
    let playground = playground(|_| ()).await;
    let [(name, client), ..] = protocols(&playground).await;
    let txn = client.begin(TxnOptions { lazy: true, ..pessimistic() }).await.unwrap();
    let keys = six_rows(&client, name).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    txn.locker().lock_keys(vec![keys[0].clone()], no_wait()).await.unwrap();
    let ttl_max = LOCK_TTL + started.elapsed();
    let ttl = Duration::from_millis(lock_on(&playground, &client, &keys[0]).await.lock_ttl);
    assert!((LOCK_TTL..=ttl_max).contains(&ttl), "{ttl:?}");
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_request_leaves_no_lock() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        for scans in [false, true] {
            let holder = begin(&client).await;
            let txn = begin(&client).await;
            holder.locker().lock_keys(vec![keys[1].clone()], no_wait()).await.unwrap();
            let request = async {
                if scans {
                    let range = KeyRange::new(key(name, 1), key(name, 99));
                    txn.locker().lock_scan(range, LockScanOptions::default()).next_page(9).await.map(drop)
                } else {
                    txn.locker().lock_keys(vec![keys[1].clone()], LockOptions::default()).await.map(drop)
                }
            };
            tokio::select! {
                result = request => panic!("{name}: {result:?}"),
                () = until_waiting(&client, &txn) => {}
            }
            holder.rollback().await.unwrap();
            // The next request waits for the cleanup.
            txn.locker().lock_keys(vec![keys[5].clone()], no_wait()).await.unwrap();
            assert_eq!(locked(&client, name, [10, 11, 20, 50]).await, [50], "{name}");
            txn.rollback().await.unwrap();
            assert_eq!(locked(&client, name, [5, 50]).await, [0usize; 0], "{name}");
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn optimistic_autocommit_gives_up_at_the_first_lock() {
    let playground = playground(|_| ()).await;
    for (name, client) in protocols(&playground).await {
        let keys = six_rows(&client, name).await;
        let options = TxnOptions { autocommit: true, ..optimistic() };
        let holder = begin(&client).await;
        let gap = LockOptions { absent: AbsentKey::Gap, ..no_wait() };
        holder.locker().lock_keys(vec![keys[4].clone(), key(name, 45)], gap).await.unwrap();

        let reader = client.begin(options.clone()).await.unwrap();
        let result = reader.locker().lock_keys(vec![keys[4].clone()], LockOptions::default()).await;
        assert!(
            matches!(result, Err(Error::WriteConflict { .. })) && reader.is_ended(),
            "{name}: {result:?}"
        );
        // The first key is a duplicate, and the second is prewritten in another region before it is rolled
        // back.
        for blocked in [40, 45] {
            let writer = client.begin(options.clone()).await.unwrap();
            writer.insert(keys[0].clone(), "new").unwrap();
            writer.put(keys[2].clone(), "new").unwrap();
            writer.put(key(name, blocked), "new").unwrap();
            let result = writer.commit().await;
            assert!(matches!(result, Err(Error::WriteConflict { .. })), "{name} {blocked}: {result:?}");
            assert_eq!(locked_rows(&client, name).await, [40], "{name}");
        }
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_sees_many_own_writes_as_of_its_start() {
    let playground = playground(|_| ()).await;
    let client = playground.client();
    let name = "own";
    six_rows(&client, name).await;
    let txn = begin(&client).await;
    let mut expected: BTreeMap<Bytes, Bytes> = (0..6).map(|i| (key(name, i * 10), "old".into())).collect();
    for number in (0..2000).filter(|number| number % 20 != 0) {
        if number % 7 == 3 {
            txn.delete(key(name, number)).unwrap();
            expected.remove(&key(name, number));
        } else {
            txn.put(key(name, number), "new").unwrap();
            expected.insert(key(name, number), "new".into());
        }
    }
    let mut scanners = Vec::new();
    for reverse in [false, true] {
        let options = rutile_client::ScanOptions { reverse, ..Default::default() };
        scanners.push((reverse, txn.scan(all(name), options).await.unwrap()));
    }
    (0..3000).for_each(|number| txn.put(key(name, number), "later").unwrap());
    for (reverse, scanner) in scanners {
        let mut pairs: Vec<_> =
            scanner.collect().await.unwrap().into_iter().map(|pair| (pair.key, pair.value)).collect();
        if reverse {
            pairs.reverse();
        }
        assert_eq!(pairs, Vec::from_iter(expected.clone()), "reverse: {reverse}");
    }
    playground.shutdown().await;
}
