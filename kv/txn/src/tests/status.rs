//! Tests of resolving abandoned transactions: `CheckTxnStatus`, `CheckSecondaryLocks`, `ResolveLock` and
//! `TxnHeartBeat`.

use std::sync::atomic::Ordering;

use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, b, lock_request, prewrite_request, put};
use crate::commands;

const START: u64 = 100 << 18;
const ALIVE: u64 = 105 << 18;
const EXPIRED: u64 = 200 << 18;

fn status_request(key: &str, caller: u64, current: u64) -> CheckTxnStatusRequest {
    CheckTxnStatusRequest {
        primary_key: b(key),
        lock_ts: START,
        caller_start_ts: caller,
        current_ts: current,
        ..Default::default()
    }
}

impl TxnHarness {
    async fn check(&self, req: CheckTxnStatusRequest) -> (u64, u64, Action) {
        let r = commands::check_txn_status(&self.scheduler, &req).await.unwrap();
        assert_eq!(r.lock_ttl > 0, r.lock_info.is_some());
        (r.commit_version, r.lock_ttl, r.action())
    }
}

#[tokio::test]
async fn live_and_expired_locks() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(START, vec![put("a", "1")])).await.unwrap();
    assert_eq!(s.check(status_request("a", START + 9, ALIVE)).await, (0, 10, Action::NoAction));
    assert_eq!(s.check(status_request("a", u64::MAX, ALIVE)).await, (0, 10, Action::MinCommitTsPushed));
    assert_eq!(s.check(status_request("a", 1, EXPIRED)).await, (0, 0, Action::TtlExpireRollback));
    assert_eq!(s.check(status_request("a", 1, EXPIRED)).await, (0, 0, Action::NoAction));
    assert!(s.prewrite(prewrite_request(START, vec![put("a", "1")])).await.is_err());
}

#[tokio::test]
async fn only_a_forced_check_removes_a_lock_after_a_stall() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(START, vec![put("a", "1")])).await.unwrap();
    s.kv.is_after_stall.store(true, Ordering::SeqCst);
    assert_eq!(s.check(status_request("a", 1, EXPIRED)).await, (0, 10, Action::NoAction));
    assert_eq!(s.check(status_request("a", 1, u64::MAX)).await, (0, 0, Action::TtlExpireRollback));
}

#[tokio::test]
async fn min_commit_ts_is_pushed() {
    let s = TxnHarness::new();
    let mut req = prewrite_request(START, vec![put("a", "1")]);
    req.min_commit_ts = START + 1;
    s.prewrite(req).await.unwrap();
    let caller = START + 10;
    assert_eq!(s.check(status_request("a", caller, caller + 5)).await, (0, 10, Action::MinCommitTsPushed));
    assert!(s.commit(START, caller, &["a"]).await.unwrap_err().commit_ts_expired.is_some());
    assert_eq!(s.locks(u64::MAX).await[0].min_commit_ts, caller + 5);
    assert_eq!(s.check(status_request("a", caller, ALIVE)).await, (0, 10, Action::MinCommitTsPushed));
    assert_eq!(s.check(status_request("a", 0, ALIVE)).await, (0, 10, Action::NoAction));
    s.commit(START, caller + 5, &["a"]).await.unwrap();
    assert_eq!(s.check(status_request("a", 0, ALIVE)).await, (caller + 5, 0, Action::NoAction));
}

#[tokio::test]
async fn large_transaction_is_pushed_past_all_readers() {
    let s = TxnHarness::new();
    let req = prewrite_request(START, vec![put("a", "1")]);
    s.prewrite(PrewriteRequest { min_commit_ts: START + 1, txn_size: 256, ..req }).await.unwrap();
    s.expect("other", START + 50, None).await;
    s.check(status_request("a", START + 10, START + 11)).await;
    assert_eq!(s.locks(u64::MAX).await[0].min_commit_ts, START + 51);
}

#[tokio::test]
async fn store_chooses_the_timestamp_of_a_pushed_commit() {
    let s = TxnHarness::new();
    let req = prewrite_request(10, vec![put("a", "1"), put("b", "1")]);
    s.prewrite(PrewriteRequest { min_commit_ts: 15, ..req }).await.unwrap();
    s.check(CheckTxnStatusRequest { lock_ts: 10, ..status_request("a", 30, 30) }).await;
    let commit = |key, commit_version, max_commit_version| CommitRequest {
        start_version: 10,
        commit_version,
        keys: vec![b(key)],
        primary_key: b("a"),
        max_commit_version,
        ..Default::default()
    };
    for refused in [commit("a", 20, 0), commit("a", 20, 40), commit("b", 12, u64::MAX)] {
        let error = commands::commit(&s.scheduler, &refused).await.unwrap_err().split().unwrap();
        assert!(error.commit_ts_expired.is_some(), "{refused:?}");
    }
    let request = commit("a", 20, u64::MAX);
    let before = s.scheduler.timestamps().allocate().await.unwrap().0;
    let commit_ts = commands::commit(&s.scheduler, &request).await.unwrap().commit_version;
    assert!(commit_ts > before);
    assert_eq!(commands::commit(&s.scheduler, &request).await.unwrap().commit_version, commit_ts);
    s.expect("a", commit_ts - 1, None).await;
    s.expect("a", commit_ts, Some("1")).await;
}

#[tokio::test]
async fn paused_push_waits_for_the_commit() {
    let s = TxnHarness::new();
    let req = prewrite_request(START, vec![put("a", "1")]);
    s.prewrite(PrewriteRequest { min_commit_ts: START + 1, ..req }).await.unwrap();
    let pause = TxnHeartBeatRequest {
        primary_lock: b("a"),
        start_version: START,
        pause_pushes_ms: u64::MAX,
        ..Default::default()
    };
    commands::txn_heart_beat(&s.scheduler, &pause).await.unwrap();
    assert_eq!(s.check(status_request("a", 0, ALIVE)).await, (0, 10, Action::NoAction));
    // The reader is polled first. No timer can fire before the commit has its latch.
    let reader = s.check(status_request("a", START + 10, ALIVE));
    let (status, committed) = futures::future::join(reader, s.commit(START, START + 5, &["a"])).await;
    committed.unwrap();
    assert_eq!(status, (START + 5, 0, Action::NoAction));
}

#[tokio::test]
async fn missing_locks() {
    let s = TxnHarness::new();
    let e = commands::check_txn_status(&s.scheduler, &status_request("a", 0, ALIVE))
        .await
        .unwrap_err()
        .split()
        .unwrap();
    assert_eq!(e.txn_not_found.unwrap().start_ts, START);
    let mut req = status_request("a", 0, ALIVE);
    req.rollback_if_not_exist = true;
    let mut pessimistic = req.clone();
    pessimistic.resolving_pessimistic_lock = true;
    assert_eq!(s.check(pessimistic).await, (0, 0, Action::LockNotExistDoNothing));
    assert_eq!(s.check(req.clone()).await, (0, 0, Action::LockNotExistRollback));
    assert_eq!(s.check(req).await, (0, 0, Action::NoAction));
    assert!(s.prewrite(prewrite_request(START, vec![put("a", "1")])).await.is_err());
}

#[tokio::test]
async fn pessimistic_primaries() {
    let s = TxnHarness::new();
    s.lock(lock_request(START, START, &["a"])).await.unwrap();
    let mut req = status_request("a", 0, EXPIRED);
    req.resolving_pessimistic_lock = true;
    assert_eq!(s.check(req).await, (0, 0, Action::TtlExpirePessimisticRollback));
    s.lock(lock_request(START, START, &["a"])).await.unwrap();
    assert_eq!(s.check(status_request("a", 0, EXPIRED)).await, (0, 0, Action::TtlExpireRollback));
    assert!(!s.lock(lock_request(START, START, &["a"])).await.unwrap_err().abort.is_empty());
}

#[tokio::test]
async fn primary_mismatch_is_reported() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(START, vec![put("a", "1"), put("b", "1")])).await.unwrap();
    let mut req = status_request("b", 0, ALIVE);
    req.verify_is_primary = true;
    let e = commands::check_txn_status(&s.scheduler, &req).await.unwrap_err().split().unwrap();
    assert_eq!(e.primary_mismatch.unwrap().lock_info.unwrap().primary_lock, b("a"));
}

#[tokio::test]
async fn secondaries_determine_async_commit_status() {
    let s = TxnHarness::new();
    let mut req = prewrite_request(START, vec![put("a", "1"), put("b", "1")]);
    req.use_async_commit = true;
    req.secondaries = vec![b("b")];
    s.prewrite(req).await.unwrap();
    let (_, _, action) = s.check(status_request("a", 0, EXPIRED)).await;
    assert_eq!(action, Action::NoAction, "an async-commit lock is never rolled back by its primary");
    let secondaries = |keys: &[&str]| CheckSecondaryLocksRequest {
        keys: keys.iter().map(|k| b(k)).collect(),
        start_version: START,
        ..Default::default()
    };
    let locked = commands::check_secondary_locks(&s.scheduler, &secondaries(&["a", "b"])).await.unwrap();
    assert_eq!((locked.locks.len(), locked.commit_ts), (2, 0));
    assert_eq!(locked.locks[0].secondaries, [b("b")]);
    let missing = commands::check_secondary_locks(&s.scheduler, &secondaries(&["b", "c"])).await.unwrap();
    assert_eq!((missing.locks.len(), missing.commit_ts), (0, 0));
    assert!(s.prewrite(prewrite_request(START, vec![put("c", "1")])).await.is_err());
    let commit_ts = locked.locks.iter().map(|l| l.min_commit_ts).max().unwrap();
    s.commit(START, commit_ts, &["a"]).await.unwrap();
    let committed = commands::check_secondary_locks(&s.scheduler, &secondaries(&["b", "a"])).await.unwrap();
    assert_eq!((committed.locks.len(), committed.commit_ts), (0, commit_ts));
}

#[tokio::test]
async fn resolving_whole_regions_and_single_keys() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(10, vec![put("a", "1"), put("b", "1"), put("c", "1")])).await.unwrap();
    s.prewrite(prewrite_request(11, vec![put("d", "1")])).await.unwrap();
    s.lock(lock_request(12, 12, &["e"])).await.unwrap();
    assert_eq!(s.locks(11).await.len(), 4);
    assert_eq!(s.locks(12).await.len(), 5);
    let lite = ResolveLockRequest {
        start_version: 10,
        commit_version: 20,
        keys: vec![b("b"), b("zzz")],
        ..Default::default()
    };
    commands::resolve_lock(&s.scheduler, &lite).await.unwrap();
    s.expect("b", 20, Some("1")).await;
    assert_eq!(s.locks(12).await.len(), 4);
    let rest = ResolveLockRequest { start_version: 10, commit_version: 20, ..Default::default() };
    commands::resolve_lock(&s.scheduler, &rest).await.unwrap();
    s.expect("a", 20, Some("1")).await;
    let info = |txn, status| TxnInfo { txn, status };
    let many = ResolveLockRequest { txn_infos: vec![info(11, 0), info(12, 0)], ..Default::default() };
    commands::resolve_lock(&s.scheduler, &many).await.unwrap();
    assert!(s.locks(u64::MAX).await.is_empty());
    s.expect("d", 30, None).await;
}

#[tokio::test]
async fn whole_regions_are_resolved_in_pages() {
    let s = TxnHarness::new();
    let names: Vec<String> = (0..33).map(|i| format!("k{i:02}")).collect();
    let part =
        |first: usize| -> Vec<&str> { names.iter().skip(first).step_by(3).map(String::as_str).collect() };
    s.prewrite(prewrite_request(10, part(0).into_iter().map(|key| put(key, "1")).collect())).await.unwrap();
    s.lock(lock_request(11, 11, &part(1))).await.unwrap();
    s.lock(lock_request(12, 12, &part(2))).await.unwrap();
    let commit = ResolveLockRequest { start_version: 10, commit_version: 20, ..Default::default() };
    commands::resolve_lock(&s.scheduler, &commit).await.unwrap();
    let release = PessimisticRollbackRequest { start_version: 11, for_update_ts: 11, ..Default::default() };
    commands::pessimistic_rollback(&s.scheduler, &release).await.unwrap();
    let owners: Vec<u64> = s.locks(12).await.iter().map(|lock| lock.lock_version).collect();
    assert_eq!(owners, [12; 11]);
    for key in part(0) {
        s.expect(key, 20, Some("1")).await;
    }
}

#[tokio::test]
async fn pages_of_locks_are_bounded_in_bytes() {
    let s = TxnHarness::new();
    let value = "v".repeat(2000);
    s.prewrite(prewrite_request(10, vec![put("a", &value), put("b", &value)])).await.unwrap();
    let page = ResolveLockRequest {
        start_version: 10,
        commit_version: 20,
        page_start: Some(bytes::Bytes::new()),
        ..Default::default()
    };
    assert!(commands::resolve_lock(&s.scheduler, &page).await.unwrap().next_page_start.is_some());
    assert_eq!(s.locks(10).await.len(), 1);
}

#[tokio::test]
async fn concurrent_requests_resolve_different_pages() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(10, ["a", "b", "d", "e", "f", "g"].map(|key| put(key, "1")).into()))
        .await
        .unwrap();
    s.prewrite(prewrite_request(11, vec![put("c", "1")])).await.unwrap();
    let page = |page_start| ResolveLockRequest {
        start_version: 10,
        commit_version: 20,
        page_start,
        ..Default::default()
    };
    let locked = || async { s.locks(11).await.into_iter().map(|lock| lock.key).collect::<Vec<_>>() };
    let from_b = page(Some(rutile_proto::key::txn_pd_key(b"b").into()));
    let (first, second) = tokio::join!(
        commands::resolve_lock(&s.scheduler, &from_b),
        commands::resolve_lock(&s.scheduler, &from_b)
    );
    assert_eq!(locked().await, [b("a"), b("c"), b("g")]);
    let next = first.unwrap().next_page_start.max(second.unwrap().next_page_start);
    assert!(next.is_some());
    assert_eq!(commands::resolve_lock(&s.scheduler, &page(next)).await.unwrap().next_page_start, None);
    assert_eq!(locked().await, [b("a"), b("c")]);
    s.expect("d", 20, Some("1")).await;
}

#[tokio::test]
async fn heartbeat_only_raises_ttl() {
    let s = TxnHarness::new();
    let beat = |key, ttl| TxnHeartBeatRequest {
        primary_lock: b(key),
        start_version: START,
        advise_lock_ttl: ttl,
        ..Default::default()
    };
    s.prewrite(prewrite_request(START, vec![put("a", "1")])).await.unwrap();
    s.lock(lock_request(START, START, &["p"])).await.unwrap();
    for key in ["a", "p"] {
        assert_eq!(commands::txn_heart_beat(&s.scheduler, &beat(key, 100)).await.unwrap().lock_ttl, 100);
        assert_eq!(commands::txn_heart_beat(&s.scheduler, &beat(key, 50)).await.unwrap().lock_ttl, 100);
    }
    let e = commands::txn_heart_beat(&s.scheduler, &beat("z", 1)).await.unwrap_err().split().unwrap();
    assert!(e.txn_not_found.is_some());
}
