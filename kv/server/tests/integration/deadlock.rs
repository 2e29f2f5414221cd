//! Tests of cross-store deadlock detection: exactly one transaction in a cycle is aborted promptly, and none
//! without a cycle.

use std::time::{Duration, Instant};

use rutile_base::units::ReadableDuration;
use rutile_kv_server::metrics;
use rutile_kv_txn::lock_manager::deadlock::key_hash;
use rutile_proto::deadlock::DeadlockRequest;
use rutile_proto::deadlock::deadlock_client::DeadlockClient;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{
    KeyError, LockReadRequest, PessimisticRollbackRequest, WaitForEntry, lock_read_request,
};

use crate::support::nodes::{TestNodes, lock_request};

/// Starts three regions, beginning at "", "b" and "c", each led by a different node.
async fn three_regions() -> TestNodes {
    let nodes =
        TestNodes::start(3, |config| config.resolved_ts.advance_interval = ReadableDuration::ms(0)).await;
    for (i, key) in ["a", "b", "c"].into_iter().enumerate() {
        if i > 0 {
            nodes.split(key).await;
        }
        nodes.transfer_leader(key, i).await;
    }
    nodes
}

/// Locks a key, retrying after each wait timeout as a client does.
async fn lock(nodes: &TestNodes, key: &str, txn: Timestamp) -> Result<(), KeyError> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        assert!(Instant::now() < deadline, "{txn} timed out waiting for {key}");
        let (leader, ctx) = nodes.wait_leader(key).await;
        let response = nodes.nodes[leader].service().kv_pessimistic_lock(lock_request(&ctx, key, txn)).await;
        match response.errors.into_iter().next() {
            Some(error) if error.locked.is_some() => {}
            Some(error) => return Err(error),
            None if response.region_error.is_none() => return Ok(()),
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

async fn unlock(nodes: &TestNodes, key: &str, txn: Timestamp) {
    let (leader, ctx) = nodes.wait_leader(key).await;
    let request = PessimisticRollbackRequest {
        context: Some(ctx),
        start_version: txn.0,
        for_update_ts: u64::MAX,
        keys: vec![key.to_owned().into()],
    };
    let response = nodes.nodes[leader].service().kv_pessimistic_rollback(request).await;
    assert!(response.errors.is_empty() && response.region_error.is_none(), "{response:?}");
}

/// Makes each transaction hold its key and request the next one's. Exactly one must be aborted; it releases
/// its lock and the others proceed.
async fn run_deadlock_cycle(nodes: &TestNodes, keys: &[&str]) {
    let mut txns = Vec::new();
    for key in keys {
        let txn = nodes.timestamp().await;
        lock(nodes, key, txn).await.unwrap();
        txns.push(txn);
    }
    let started_at = Instant::now();
    let requests = (0..keys.len()).map(|i| {
        let txn = txns[i];
        let next = keys[(i + 1) % keys.len()];
        let held_key = keys[i];
        let txns = &txns;
        async move {
            let result = lock(nodes, next, txn).await;
            let aborted = result.is_err();
            if let Err(error) = result {
                let deadlock = error.deadlock.unwrap_or_else(|| panic!("no deadlock: {}", error.abort));
                assert_eq!(&deadlock.lock_key[..], next.as_bytes());
                assert_eq!(deadlock.lock_ts, txns[(i + 1) % txns.len()].0);
                // The key that the victim holds closes the cycle.
                assert_eq!(&deadlock.deadlock_key[..], held_key.as_bytes());
                assert_eq!(deadlock.deadlock_key_hash, key_hash(held_key.as_bytes()));
                let mut waiting: Vec<u64> = deadlock.wait_chain.iter().map(|e| e.txn).collect();
                assert_eq!(waiting.last(), Some(&txn.0));
                waiting.sort_unstable();
                assert_eq!(waiting, txns.iter().map(|ts| ts.0).collect::<Vec<_>>());
                unlock(nodes, held_key, txn).await;
                return (aborted, started_at.elapsed());
            }
            unlock(nodes, held_key, txn).await;
            unlock(nodes, next, txn).await;
            (aborted, started_at.elapsed())
        }
    });
    let results = futures::future::join_all(requests).await;
    let victims: Vec<_> = results.iter().filter(|(aborted, _)| *aborted).collect();
    assert_eq!(victims.len(), 1, "exactly one of {} is aborted", keys.len());
    println!("cycle of {}: detected after {:?}", keys.len(), victims[0].1);
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlock_is_detected_before_and_after_detector_moves() {
    let nodes = three_regions().await;
    run_deadlock_cycle(&nodes, &["a1", "b1"]).await;
    run_deadlock_cycle(&nodes, &["b2", "c2"]).await;
    run_deadlock_cycle(&nodes, &["a3", "b3", "c3"]).await;
    // Move the detector to another store, which starts with an empty graph.
    nodes.transfer_leader("a", 2).await;
    run_deadlock_cycle(&nodes, &["b4", "c4"]).await;
    run_deadlock_cycle(&nodes, &["a5", "b5", "c5"]).await;
    nodes.shutdown().await;
}

/// Like [`lock`], for a transaction that has a weight.
async fn lock_with_weight(nodes: &TestNodes, key: &str, txn: Timestamp, weight: u64) -> Result<(), KeyError> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        assert!(Instant::now() < deadline, "{txn} timed out waiting for {key}");
        let (leader, ctx) = nodes.wait_leader(key).await;
        let request = LockReadRequest {
            context: Some(ctx),
            start_version: txn.0,
            lock_ttl: 600_000,
            keys: vec![lock_read_request::Key { key: key.to_owned().into(), ..Default::default() }],
            wait_timeout_ms: 500,
            weight,
            ..Default::default()
        };
        let response = nodes.nodes[leader].service().kv_lock_read(request).await;
        match response.error {
            Some(error) => return Err(*error),
            None if !response.entries.is_empty() => return Ok(()),
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lighter_transaction_on_another_store_is_the_victim() {
    let nodes = three_regions().await;
    let light = nodes.timestamp().await;
    let heavy = nodes.timestamp().await;
    lock_with_weight(&nodes, "b1", light, 0).await.unwrap();
    lock_with_weight(&nodes, "c1", heavy, 5000).await.unwrap();
    let waits = async {
        let error = lock_with_weight(&nodes, "c1", light, 0).await.unwrap_err();
        assert_eq!(error.deadlock.unwrap().lock_ts, heavy.0);
        unlock(&nodes, "b1", light).await;
    };
    let closes = async {
        let waiting =
            || nodes.nodes.iter().any(|node| node.service().scheduler().lock_wait().waiter_count() > 0);
        crate::support::cluster::wait_until("the light transaction is waiting", waiting).await;
        lock_with_weight(&nodes, "b1", heavy, 5000).await.unwrap();
    };
    futures::future::join(waits, closes).await;
    nodes.shutdown().await;
}

/// The detector moves after one of the waits was reported to it.
#[tokio::test(flavor = "multi_thread")]
async fn new_detector_receives_existing_waits() {
    let nodes = three_regions().await;
    let first = nodes.timestamp().await;
    let second = nodes.timestamp().await;
    lock(&nodes, "b1", first).await.unwrap();
    lock(&nodes, "c1", second).await.unwrap();
    let waits = lock(&nodes, "c1", first);
    let closes = async {
        // Wait until the first edge exists under the old detector.
        let waiting = || nodes.nodes[2].service().scheduler().lock_wait().waiter_count() == 1;
        crate::support::cluster::wait_until("the first transaction is waiting", waiting).await;
        nodes.transfer_leader("a", 1).await;
        lock(&nodes, "b1", second).await
    };
    let (waits, closes) = futures::future::join(
        async {
            let result = waits.await;
            unlock(&nodes, "b1", first).await;
            result
        },
        async {
            let result = closes.await;
            unlock(&nodes, "c1", second).await;
            result
        },
    )
    .await;
    let victims = [&waits, &closes].into_iter().filter(|r| r.as_ref().is_err_and(|e| e.deadlock.is_some()));
    assert_eq!(victims.count(), 1, "{waits:?} {closes:?}");
    nodes.shutdown().await;
}

/// Keeps reporting a nonexistent wait to the current detector. Notifies `registered` once the detector has
/// recorded it.
async fn report_forged_wait(nodes: &TestNodes, wait: &WaitForEntry, registered: &tokio::sync::Notify) {
    // The reverse edge gets a response once the forged one is recorded, and is not stored itself.
    let probe = WaitForEntry {
        txn: wait.wait_for_txn,
        wait_for_txn: wait.txn,
        key: "c9".into(),
        ..Default::default()
    };
    loop {
        let (leader, _) = nodes.wait_leader("a").await;
        let address = nodes.pd.store_address(nodes.nodes[leader].store_id().get());
        let mut client = DeadlockClient::connect(rutile_net::endpoint(&address).unwrap()).await.unwrap();
        let forged = wait.clone();
        let probe = probe.clone();
        let requests = async_stream::stream! {
            loop {
                yield DeadlockRequest { entry: Some(forged.clone()), ..Default::default() };
                yield DeadlockRequest { entry: Some(probe.clone()), ..Default::default() };
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let Ok(responses) = client.detect(requests).await else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let mut responses = responses.into_inner();
        // The stream ends when another store becomes the detector.
        while let Ok(Some(response)) = responses.message().await {
            if response.entry.is_some_and(|entry| entry.txn == wait.wait_for_txn) {
                registered.notify_one();
            }
        }
    }
}

/// A stale edge in the detector's graph must not abort any transaction.
#[tokio::test(flavor = "multi_thread")]
async fn phantom_cycle_aborts_no_transaction() {
    let nodes = three_regions().await;
    let first = nodes.timestamp().await;
    let second = nodes.timestamp().await;
    lock(&nodes, "b1", first).await.unwrap();
    let wait = WaitForEntry { txn: first.0, wait_for_txn: second.0, key: "c1".into(), ..Default::default() };
    let registered = tokio::sync::Notify::new();
    let before = metrics::UNCONFIRMED_DEADLOCKS.get();
    let scenario = async {
        registered.notified().await;
        let frees = async {
            let refuted = || metrics::UNCONFIRMED_DEADLOCKS.get() > before;
            crate::support::cluster::wait_until("the cycle is refuted", refuted).await;
            unlock(&nodes, "b1", first).await;
        };
        let (waits, ()) = futures::future::join(lock(&nodes, "b1", second), frees).await;
        waits.unwrap();
    };
    tokio::select! {
        () = scenario => {}
        () = report_forged_wait(&nodes, &wait, &registered) => {}
    }
    nodes.shutdown().await;
}
