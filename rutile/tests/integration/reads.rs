//! Three in-process stores: follower reads, stale reads and cross-store deadlocks.

use std::time::Duration;

use bytes::Bytes;
use rutile::playground::Playground;
use rutile_base::units::ReadableDuration;
use rutile_client::{Client, Error, LockOptions, ReadFrom, ScanOptions, TxnOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::metapb::PeerRole;

use crate::support::*;

/// Starts a playground with three stores and waits until every region has three replicas.
async fn three_stores() -> Playground {
    let playground = playground(|config| {
        config.stores = 3;
        config.kv.resolved_ts.advance_interval = ReadableDuration::ms(50);
        config.kv.raft.region_heartbeat_interval = ReadableDuration::ms(500);
        config.kv.raft.store_heartbeat_interval = ReadableDuration::ms(500);
    })
    .await;
    until("all regions have three replicas", || async {
        let client = grpc_client(&playground).await;
        let regions = client.regions(&KeyRange::default()).await.unwrap();
        regions.iter().all(|(region, _)| {
            let peers = region.peers();
            peers.len() == 3 && peers.iter().all(|peer| peer.role() == PeerRole::Voter)
        })
    })
    .await;
    playground
}

/// Makes sure that a key's region is led by a store other than `excluded_store`, and returns that store.
async fn move_leader_off(playground: &Playground, key: &Bytes, excluded_store: Option<u64>) -> u64 {
    let operators = format!("http://{}/pd/api/v1/operators", playground.addresses().pd);
    let start = std::time::Instant::now();
    loop {
        let client = grpc_client(playground).await;
        let (region, _) = client.regions(&KeyRange::point(key)).await.unwrap().swap_remove(0);
        let leader = region.leader().store_id;
        if Some(leader) != excluded_store {
            return leader;
        }
        assert!(start.elapsed() < Duration::from_secs(60), "the region of {key:?} did not change its leader");
        let to = region.peers().iter().find(|peer| peer.store_id != leader).unwrap().store_id;
        let body =
            format!(r#"{{"name": "transfer-leader", "region_id": {}, "to_store_id": {to}}}"#, region.id());
        post(&operators, &body).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the store that leads a key's region, according to PD.
async fn leader_of(playground: &Playground, key: &Bytes) -> u64 {
    let client = grpc_client(playground).await;
    client.regions(&KeyRange::point(key)).await.unwrap()[0].0.leader().store_id
}

/// Runs two transactions that each lock one key and then the other's. Returns both results.
async fn lock_crosswise(
    client: &Client,
    a: &Bytes,
    b: &Bytes,
) -> (rutile_client::Result<()>, rutile_client::Result<()>) {
    let first = client.begin(pessimistic()).await.unwrap();
    let second = client.begin(pessimistic()).await.unwrap();
    let lock = LockOptions::default();
    first.locker().lock_keys(vec![a.clone()], lock).await.unwrap();
    second.locker().lock_keys(vec![b.clone()], lock).await.unwrap();
    let lock_and_roll_back = |txn: rutile_client::Transaction, key: Bytes| async move {
        let result = txn.locker().lock_keys(vec![key], lock).await.map(drop);
        // Roll back, so that the other transaction can proceed.
        txn.rollback().await.unwrap();
        result
    };
    tokio::join!(lock_and_roll_back(first, b.clone()), lock_and_roll_back(second, a.clone()))
}

async fn post(url: &str, body: &str) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (host, path) = url.trim_start_matches("http://").split_once('/').unwrap();
    let mut stream = tokio::net::TcpStream::connect(host).await.unwrap();
    let request = format!(
        "POST /{path} HTTP/1.0\r\nHost: {host}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    // Ignore the response, since an already running operator is fine too.
    stream.read_to_end(&mut Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_read_modes_see_committed_data() {
    let playground = three_stores().await;
    for (transport, client) in clients(&playground).await {
        let keys: Vec<Bytes> = (0..30).map(|i| key(transport, i)).collect();
        client.split_region(&keys[10]).await.unwrap();
        client.split_region(&keys[20]).await.unwrap();
        let mut old: Option<(Timestamp, String)> = None;
        for round in 0..10 {
            let value = format!("v{round}");
            write(&client, optimistic(), &keys, &value).await.unwrap();
            let now = client.timestamp().await.unwrap();
            for from in
                [ReadFrom::Local, ReadFrom::Follower, ReadFrom::Any, ReadFrom::Stale, ReadFrom::Leader]
            {
                let case = format!("{transport}, {from:?}, round {round}");
                expect(&client, now, from, &keys, &value, &case).await;
                if let Some((ts, value)) = &old {
                    expect(&client, *ts, from, &keys, value, &case).await;
                }
                let txn = client.begin(TxnOptions { read_from: from, ..pessimistic() }).await.unwrap();
                txn.put(keys[3].clone(), "own").unwrap();
                assert_eq!(txn.get(&keys[3]).await.unwrap().as_deref(), Some(&b"own"[..]), "{case}");
                assert_eq!(txn.get(&keys[4]).await.unwrap().as_deref(), Some(value.as_bytes()), "{case}");
                txn.rollback().await.unwrap();
            }
            old = Some((now, value));
        }
    }
    playground.shutdown().await;
}

async fn expect(client: &Client, ts: Timestamp, from: ReadFrom, keys: &[Bytes], value: &str, case: &str) {
    let view = client.snapshot(ts).read_from(from);
    assert_eq!(view.get(&keys[0]).await.unwrap().as_deref(), Some(value.as_bytes()), "{case}");
    let values = view.batch_get(keys.to_vec()).await.unwrap();
    assert!(values.len() == keys.len() && values.values().all(|v| v == value), "{case}: {values:?}");
    let range = KeyRange::new(keys[0].clone(), Bytes::from([&keys[29][..], b"~"].concat()));
    for reverse in [false, true] {
        let options = ScanOptions { reverse, ..ScanOptions::default() };
        let scanned = view.scan(range.clone(), options).collect().await.unwrap();
        assert!(
            scanned.len() == keys.len() && scanned.iter().all(|p| p.value == value),
            "{case}: {scanned:?}"
        );
    }
}

/// Uses values so large that only a few fit into one response.
#[tokio::test(flavor = "multi_thread")]
async fn large_values_span_several_responses() {
    let playground = three_stores().await;
    for (transport, client) in clients(&playground).await {
        let keys: Vec<Bytes> = (0..30).map(|i| key(transport, i)).collect();
        client.split_region(&keys[10]).await.unwrap();
        let value = "v".repeat(1 << 20);
        for part in keys.chunks(10) {
            write(&client, optimistic(), part, &value).await.unwrap();
        }
        let now = client.timestamp().await.unwrap();
        expect(&client, now, ReadFrom::Leader, &keys, &value, transport).await;
        let (found, left) = client.snapshot(now).batch_get_page(keys.clone()).await.unwrap();
        assert!(
            !found.is_empty() && found.len() < 12 && found.len() + left.len() == keys.len(),
            "{transport}"
        );
        let page = client.snapshot(now).scan(KeyRange::default(), ScanOptions::default()).next_page().await;
        assert!(page.unwrap().unwrap().len() < 12, "{transport}");
    }
    playground.shutdown().await;
}

/// The ranges end inside regions, cross their boundaries and include the transaction's own writes.
#[tokio::test(flavor = "multi_thread")]
async fn scan_of_several_ranges_returns_each_key_once() {
    let playground = playground(|_| {}).await;
    for (transport, client) in clients(&playground).await {
        let mut keys: Vec<Bytes> = (0..40).map(|i| key(transport, i)).collect();
        keys.sort();
        write(&client, optimistic(), &keys, "v").await.unwrap();
        for at in [7, 20, 21] {
            client.split_region(&keys[at]).await.unwrap();
        }
        let bounds = [(1, 3), (3, 4), (5, 9), (10, 10), (12, 15), (18, 25), (30, 39)];
        let ranges = bounds.map(|(from, to)| KeyRange::new(keys[from].clone(), keys[to].clone()));
        let txn = client.begin(optimistic()).await.unwrap();
        let ts = txn.read_ts().await.unwrap();
        for deleted in [None, Some(13)] {
            if let Some(deleted) = deleted {
                txn.delete(keys[deleted].clone()).unwrap();
                txn.put(keys[16].clone(), "outside the ranges").unwrap();
            }
            for (reverse, first_page) in [(false, 1), (false, 100), (true, 1), (true, 100)] {
                let positions =
                    bounds.iter().flat_map(|(from, to)| *from..*to).filter(|at| Some(*at) != deleted);
                let mut expected: Vec<&Bytes> = positions.map(|at| &keys[at]).collect();
                if reverse {
                    expected.reverse();
                }
                let options = ScanOptions { reverse, ..ScanOptions::default() };
                let mut scanner =
                    txn.view(ts).scan_ranges(ranges.clone().into(), options).with_first_page(first_page);
                // One call makes one request, which may read fewer keys.
                let mut skipped = 0;
                for _ in 0..3 {
                    skipped += scanner.skip(3 - skipped).await.unwrap();
                }
                assert_eq!(skipped, if deleted.is_some() { 0 } else { 3 }, "{transport}");
                let pairs = scanner.collect().await.unwrap();
                let found: Vec<&Bytes> = pairs.iter().map(|pair| &pair.key).collect();
                assert_eq!(
                    found,
                    expected[skipped..],
                    "{transport}, reverse: {reverse}, first page: {first_page}"
                );
            }
        }
        txn.rollback().await.unwrap();
    }
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_store_deadlock_aborts_one_transaction() {
    let playground = three_stores().await;
    for (transport, client) in clients(&playground).await {
        let a = key(transport, 1);
        let b = key(transport, 2);
        client.split_region(&a).await.unwrap();
        client.split_region(&b).await.unwrap();
        let mut attempt = 0;
        loop {
            attempt += 1;
            let first_store = move_leader_off(&playground, &a, None).await;
            let second_store = move_leader_off(&playground, &b, Some(first_store)).await;
            let start = std::time::Instant::now();
            let results = lock_crosswise(&client, &a, &b).await;
            let victims = [&results.0, &results.1].into_iter();
            let victims = victims.filter(|r| matches!(r, Err(Error::Deadlock { .. }))).count();
            assert!(results.0.is_ok() || results.1.is_ok(), "{transport}: {results:?}");
            if victims == 1 {
                println!("{transport}: detected after {:?}", start.elapsed());
                break;
            }
            // In-memory pessimistic locks are lost when the leader changes.
            let now = (leader_of(&playground, &a).await, leader_of(&playground, &b).await);
            let moved = now != (first_store, second_store);
            assert!(moved && attempt < 10, "{transport}: {results:?}");
        }
    }
    playground.shutdown().await;
}
