//! Tests that a request which arrives after its transaction has ended cannot change the outcome.

use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::*;

use super::lock_read::exclusive;
use super::pessimistic::pessimistic_prewrite;
use super::{TxnHarness, b, lock_request, mutation, prewrite_request, put};
use crate::commands;

/// Returns the status of transaction 10 after forcing a decision, as a resolver does once its locks have
/// expired.
async fn decide(s: &TxnHarness, primary: &str) -> CheckTxnStatusResponse {
    let request = CheckTxnStatusRequest {
        primary_key: b(primary),
        lock_ts: 10,
        current_ts: u64::MAX,
        rollback_if_not_exist: true,
        ..Default::default()
    };
    commands::check_txn_status(&s.scheduler, &request).await.unwrap()
}

/// Commits transaction 10 on `a` at 20, and another on top of it.
async fn with_commit() -> TxnHarness {
    let s = TxnHarness::new();
    s.write(10, 20, vec![put("a", "1")]).await;
    s.write(21, 22, vec![put("a", "2")]).await;
    s
}

/// Locks `a` for transaction 10 without looking at its records.
async fn lock_blindly(s: &TxnHarness) {
    s.grant(LockReadRequest { blind: true, primary_lock: b("p"), ..exclusive(10, &["a"]) }).await;
}

/// Returns a prewrite of transaction 10 for a key that it has not locked.
fn unlocked_write(key: &str) -> PrewriteRequest {
    let pessimistic_actions = vec![PessimisticAction::SkipPessimisticCheck as i32];
    PrewriteRequest { pessimistic_actions, ..pessimistic_prewrite(10, 10, vec![put(key, "1")]) }
}

#[tokio::test]
async fn lock_is_refused_after_the_commit() {
    let s = with_commit().await;
    assert!(commands::lock_read(&s.scheduler, &exclusive(10, &["a"])).await.is_err());
    let mut forced = lock_request(10, 10, &["a"]);
    forced.set_wake_up_mode(PessimisticLockWakeUpMode::WakeUpModeForceLock);
    assert!(s.lock(forced).await.is_err());
    assert!(s.lock(lock_request(10, 30, &["a"])).await.is_err());
    assert!(s.locks(u64::MAX).await.is_empty());
}

#[tokio::test]
async fn record_decides_despite_a_late_lock() {
    let s = with_commit().await;
    lock_blindly(&s).await;
    assert!(s.rollback(10, &["a"]).await.is_err());
    let cleanup = CleanupRequest { key: b("a"), start_version: 10, ..Default::default() };
    assert_eq!(commands::cleanup(&s.scheduler, &cleanup).await.unwrap().commit_version, 20);
    let check = CheckSecondaryLocksRequest { keys: vec![b("a")], start_version: 10, ..Default::default() };
    assert_eq!(commands::check_secondary_locks(&s.scheduler, &check).await.unwrap().commit_ts, 20);
    lock_blindly(&s).await;
    let prewrite = PrewriteRequest { try_one_pc: true, ..pessimistic_prewrite(10, 10, vec![put("a", "1")]) };
    assert_eq!(s.prewrite(prewrite).await.unwrap().one_pc_commit_ts, 20);
    assert_eq!(decide(&s, "a").await.commit_version, 20);
    s.expect("a", u64::MAX, Some("2")).await;
}

#[tokio::test]
async fn late_lock_does_not_turn_a_rollback_into_a_commit() {
    let s = TxnHarness::new();
    assert_eq!(decide(&s, "a").await.commit_version, 0);
    lock_blindly(&s).await;
    assert!(s.commit(10, 20, &["a"]).await.unwrap_err().txn_lock_not_found.is_some());
}

#[tokio::test]
async fn first_prewrite_of_an_unlocked_key_finds_the_outcome() {
    for (try_one_pc, use_async_commit) in [(true, false), (false, true), (false, false)] {
        let s = with_commit().await;
        let request = |key| PrewriteRequest { try_one_pc, use_async_commit, ..unlocked_write(key) };
        assert_eq!(s.prewrite(request("a")).await.unwrap().min_commit_ts, 20);
        decide(&s, "b").await;
        assert!(s.prewrite(request("b")).await.unwrap_err().conflict.is_some());
        assert!(s.locks(u64::MAX).await.is_empty());
        s.expect("a", u64::MAX, Some("2")).await;
    }
}

#[tokio::test]
async fn one_phase_commit_always_leaves_a_record_on_its_primary_key() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let request = |start_ts, key| PrewriteRequest {
        try_one_pc: true,
        min_commit_ts: 2_000_000_000,
        ..prewrite_request(start_ts, vec![mutation(Op::SharedLock, "a", ""), put(key, "1")])
    };
    assert_eq!(s.prewrite(request(9, "b")).await.unwrap().one_pc_commit_ts, 2_000_000_000);
    assert_eq!(s.prewrite(request(10, "c")).await.unwrap().one_pc_commit_ts, 0, "the timestamp is taken");
}
