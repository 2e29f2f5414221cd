//! MVCC garbage collection removes old versions without affecting active readers.

use crate::support::*;
use bytes::Bytes;
use rutile::playground::Playground;
use rutile_client::grpc::GrpcTransport;
use rutile_client::{Client, Error, KvPair, LockOptions, StoreRequest, StoreResponse, Transport};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{CommandPri, Mutation, MvccGetByKeyRequest, MvccInfo, Op, PrewriteRequest};
use rutile_proto::tikvpb::tikv_client::TikvClient;

/// Starts a playground with a GC life time of one second.
async fn short_gc_playground() -> Playground {
    playground(|config| {
        config.sql.gc_life_time = rutile_base::units::ReadableDuration::ms(1000);
        config.kv.gc.poll_interval = "50ms".parse().unwrap();
    })
    .await
}

/// Returns the lock and all versions of a key.
async fn versions(playground: &Playground, key: &Bytes) -> MvccInfo {
    let (region, _) = playground.client().regions(&KeyRange::point(key)).await.unwrap().swap_remove(0);
    let mut store = TikvClient::connect(format!("http://{}", playground.addresses().kv[0])).await.unwrap();
    let request = MvccGetByKeyRequest { context: Some(region.context()), key: key.clone() };
    let response = store.mvcc_get_by_key(request).await.unwrap().into_inner();
    assert!(response.error.is_empty() && response.region_error.is_none(), "{response:?}");
    response.info.unwrap_or_default()
}

async fn safe_point(client: &Client) -> Timestamp {
    client.pd().gc_safe_point().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn old_versions_are_removed_and_reads_below_safe_point_fail() {
    let playground = short_gc_playground().await;
    let client = playground.client();
    let live = key("live", 0);
    let removed = key("removed", 0);
    let old = grpc_client(&playground).await;
    write(&client, optimistic(), &[live.clone(), removed.clone()], "first").await.unwrap();
    let early = client.timestamp().await.unwrap();
    for i in 0..20 {
        write(&client, optimistic(), &[live.clone(), removed.clone()], &"long ".repeat(i * 50))
            .await
            .unwrap();
    }
    client.split_region(&removed).await.unwrap();
    let txn = client.begin(optimistic()).await.unwrap();
    txn.delete(removed.clone()).unwrap();
    txn.commit().await.unwrap();
    until("all versions but the newest are gone", || async {
        let live = versions(&playground, &live).await;
        let removed = versions(&playground, &removed).await;
        live.writes.len() == 1
            && live.values.len() == 1
            && removed.writes.is_empty()
            && removed.values.is_empty()
    })
    .await;
    assert_eq!(read(&client, &live).await, Some("long ".repeat(950)));
    assert_eq!(read(&client, &removed).await, None);
    // Ingesting an SST file below the safe point would resurrect deleted data.
    let pairs = vec![KvPair { key: removed.clone(), value: "first".into() }];
    let error = old.ingest(early, pairs, CommandPri::Normal).await.unwrap_err();
    assert!(error.to_string().contains("safe point"), "{error}");

    // A client in another process, whose snapshot does not hold back the safe point.
    let view = old.snapshot(early);
    let result = view.get(&live).await;
    assert!(
        matches!(&result, Err(Error::Aborted { message, .. }) if message.contains("safe point")),
        "{result:?}"
    );
    assert!(view.batch_get(vec![live.clone(), removed.clone()]).await.is_err());
    assert!(view.scan(KeyRange::default(), Default::default()).collect().await.is_err());
    playground.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_transactions_and_snapshots_hold_the_safe_point_back() {
    let playground = short_gc_playground().await;
    let client = playground.client();
    let k = key("held", 0);
    write(&client, optimistic(), std::slice::from_ref(&k), "old").await.unwrap();
    let txn = client.begin(optimistic()).await.unwrap();
    let start_ts = txn.start_ts().await.unwrap();
    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    write(&client, optimistic(), std::slice::from_ref(&k), "new").await.unwrap();
    until("the safe point reaches the transaction", || async { safe_point(&client).await == start_ts }).await;
    let later = client.timestamp().await.unwrap();
    until("two seconds of timestamp time", || async {
        client.timestamp().await.unwrap().physical_ms() > later.physical_ms() + 2000
    })
    .await;
    assert_eq!(safe_point(&client).await, start_ts);
    assert_eq!(txn.get(&k).await.unwrap().as_deref(), Some(&b"old"[..]));
    txn.rollback().await.unwrap();
    until("the safe point reaches the snapshot", || async { safe_point(&client).await == snapshot.ts() })
        .await;
    assert_eq!(snapshot.get(&k).await.unwrap().as_deref(), Some(&b"old"[..]));
    drop(snapshot);
    until("one version is left", || async { versions(&playground, &k).await.writes.len() == 1 }).await;
    assert_eq!(read(&client, &k).await.as_deref(), Some("new"));
    playground.shutdown().await;
}

/// GC knows another process's transaction only by its locks, and leaves it alone as long as it keeps them
/// alive.
#[tokio::test(flavor = "multi_thread")]
async fn live_locks_hold_back_safe_point_and_expired_ones_are_resolved() {
    let playground = short_gc_playground().await;
    let client = playground.client();
    let other = grpc_client(&playground).await;
    let alive = key("alive", 0);
    let dead = key("dead", 0);
    let txn = other.begin(pessimistic()).await.unwrap();
    txn.locker().lock_keys(vec![alive.clone()], LockOptions::default()).await.unwrap();
    let start_ts = txn.start_ts().await.unwrap();
    prewrite_and_abandon(&playground, &other, &dead).await;
    assert!(versions(&playground, &dead).await.lock.is_some());
    until("GC resolves the lock of a dead transaction", || async {
        versions(&playground, &dead).await.lock.is_none()
    })
    .await;
    let later = client.timestamp().await.unwrap();
    until("three seconds of timestamp time", || async {
        client.timestamp().await.unwrap().physical_ms() > later.physical_ms() + 3000
    })
    .await;
    assert!(safe_point(&client).await < start_ts);
    txn.put(alive.clone(), "committed").unwrap();
    txn.commit().await.unwrap();
    until("the safe point passes it", || async { safe_point(&client).await > start_ts }).await;
    assert_eq!(read(&client, &alive).await.as_deref(), Some("committed"));
    assert_eq!(read(&client, &dead).await, None);
    playground.shutdown().await;
}

async fn prewrite_and_abandon(playground: &Playground, client: &Client, key: &Bytes) {
    let transport = GrpcTransport::connect(&[playground.addresses().pd.to_string()]).await.unwrap();
    let (region, _) = client.regions(&KeyRange::point(key)).await.unwrap().swap_remove(0);
    let request = PrewriteRequest {
        context: Some(region.context()),
        mutations: vec![Mutation {
            op: Op::Put as i32,
            key: key.clone(),
            value: "x".into(),
            ..Default::default()
        }],
        primary_lock: key.clone(),
        start_version: client.timestamp().await.unwrap().0,
        lock_ttl: 10,
        ..Default::default()
    };
    let response =
        transport.store(region.leader_store().unwrap(), StoreRequest::Prewrite(request)).await.unwrap();
    assert!(matches!(response, StoreResponse::Prewrite(prewrite) if prewrite.errors.is_empty()));
}

/// Runs writers, snapshot readers and splits while GC continuously removes versions.
#[tokio::test(flavor = "multi_thread")]
async fn readers_never_miss_a_version() {
    let playground = short_gc_playground().await;
    let client = playground.client();
    let keys: Vec<Bytes> = (0..50).map(|i| key("busy", i)).collect();
    write(&client, optimistic(), &keys, "0").await.unwrap();
    let start = client.timestamp().await.unwrap().physical_ms();
    let mut round = 0;
    while client.timestamp().await.unwrap().physical_ms() < start + 6000 {
        round += 1;
        let reader = client.begin(optimistic()).await.unwrap();
        let before = reader.batch_get(keys.clone()).await.unwrap();
        for n in 0..10 {
            write(&client, optimistic(), &keys, &format!("{round} {n}")).await.unwrap();
        }
        if round <= 20 {
            client.split_region(&keys[round * 2]).await.unwrap();
        }
        assert_eq!(reader.batch_get(keys.clone()).await.unwrap(), before);
        assert_eq!(before.len(), keys.len());
    }
    until("the history is gone", || async { versions(&playground, &keys[3]).await.writes.len() == 1 }).await;
    playground.shutdown().await;
}
