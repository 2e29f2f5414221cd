//! Tests of the validation of key locks and range locks, in particular after the store has lost them.

use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::*;

use super::lock_read::{exclusive, range, scan, shared};
use super::pessimistic::pessimistic_prewrite;
use super::{TxnHarness, b, mutation, prewrite_request, put};

fn one_phase(start_ts: u64, key: &str, range_lock: RangeLock) -> PrewriteRequest {
    let req = pessimistic_prewrite(start_ts, start_ts, vec![put(key, "2")]);
    PrewriteRequest { try_one_pc: true, range_locks: vec![range_lock], ..req }
}

#[tokio::test]
async fn lost_lock_is_not_taken_again_on_newer_data() {
    let s = TxnHarness::with_rows(&["a", "b", "c"]).await;
    let relock = |key| {
        let mut req = exclusive(10, &[key]);
        req.keys[0].relock = true;
        req
    };
    s.write(7, 11, vec![put("c", "2")]).await;
    s.grant(shared(10, &["a", "b", "c"])).await;
    s.grant(relock("c")).await;
    s.kv.next_term();
    s.write(20, 21, vec![put("a", "2"), mutation(Op::Lock, "b", "")]).await;
    let error = s.scheduler.lock_read(&relock("a")).await.unwrap_err().split().unwrap();
    assert_eq!(error.lock_lost.unwrap().key, b("a"));
    s.grant(relock("b")).await;
}

#[tokio::test]
async fn held_locks_are_valid_whatever_was_committed_before_them() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.write(20, 21, vec![put("a", "2"), put("m", "2")]).await;
    s.grant(exclusive(10, &["a"])).await;
    s.grant(scan(10, "k", "p")).await;
    s.update(10, Action::Validate, &["a"], &[range("k", "p")]).await.unwrap();
    assert_eq!(s.blocker(shared(30, &["m"])).await, Some(10));
    s.update(10, Action::ValidateAndRelease, &["a"], &[range("k", "p")]).await.unwrap();
    assert_eq!(s.scheduler.memory_locks().bytes(), 0);
}

#[tokio::test]
async fn lost_locks_are_valid_only_if_nothing_was_written_under_them() {
    let s = TxnHarness::with_rows(&["a", "b", "c"]).await;
    s.grant(scan(10, "", "")).await;
    s.grant(exclusive(10, &["a", "b", "c"])).await;
    s.kv.next_term();
    s.write(20, 21, vec![mutation(Op::Del, "a", "")]).await;
    s.prewrite(prewrite_request(22, vec![put("m", "2"), put("b", "2")])).await.unwrap();
    s.prewrite(pessimistic_prewrite(10, 10, vec![put("x", "2")])).await.unwrap();
    s.update(10, Action::Validate, &["c"], &[range("c", "m"), range("n", "")]).await.unwrap();
    for key in ["a", "b"] {
        assert_eq!(
            s.update(10, Action::Validate, &[key], &[]).await.unwrap_err().lock_lost.unwrap().key,
            b(key)
        );
    }
    // A new lock on the same range does not stand in for the lost one.
    s.grant(LockReadRequest { range_lock_id: 2, ..scan(10, "a", "b") }).await;
    for (lost, key) in [(range("a", "b"), "a"), (range("c", "n"), "m")] {
        let error = s.update(10, Action::Validate, &[], &[lost]).await.unwrap_err();
        assert_eq!(error.lock_lost.unwrap().key, b(key));
    }
    let ranges = [range("a", "b"), RangeLock { id: 2, ..range("a", "b") }];
    assert!(s.update(10, Action::ValidateAndRelease, &[], &ranges).await.is_err());
    assert_eq!(s.scheduler.memory_locks().bytes(), 0, "a failed validation releases too");
}

#[tokio::test]
async fn writes_after_a_validation_commit_later() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let req = UpdateLocksRequest {
        start_version: 10,
        action: Action::Validate as i32,
        range_locks: vec![range("", "")],
        commit_version: 2_000_000,
        ..Default::default()
    };
    s.scheduler.update_locks(&req).await.unwrap();
    let insert = PrewriteRequest { try_one_pc: true, ..prewrite_request(20, vec![put("m", "1")]) };
    assert!(s.prewrite(insert).await.unwrap().one_pc_commit_ts > 2_000_000);
}

#[tokio::test]
async fn one_phase_commit_releases_its_range_locks_and_is_idempotent() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(scan(10, "", "")).await;
    s.grant(exclusive(10, &["a"])).await;
    let commit_ts = s.prewrite(one_phase(10, "a", range("", ""))).await.unwrap().one_pc_commit_ts;
    assert_eq!(s.scheduler.memory_locks().bytes(), 0);
    s.write(commit_ts + 1, commit_ts + 2, vec![put("m", "1")]).await;
    assert_eq!(s.prewrite(one_phase(10, "a", range("", ""))).await.unwrap().one_pc_commit_ts, commit_ts);
}

#[tokio::test]
async fn one_phase_commit_validates_lost_range_locks() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(scan(10, "k", "p")).await;
    s.grant(scan(11, "q", "z")).await;
    s.kv.next_term();
    let insert = PrewriteRequest { try_one_pc: true, ..prewrite_request(20, vec![put("m", "1")]) };
    let (inserted, refused) =
        tokio::join!(biased; s.prewrite(insert), s.prewrite(one_phase(10, "a", range("k", "p"))));
    inserted.unwrap();
    assert_eq!(refused.unwrap_err().lock_lost.unwrap().key, b("m"));
    s.expect("a", u64::MAX, Some("1")).await;
    assert!(s.prewrite(one_phase(11, "a", range("q", "z"))).await.unwrap().one_pc_commit_ts > 0);
}

#[tokio::test]
async fn fallback_to_two_phase_commit_keeps_the_range_locks() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(scan(10, "", "")).await;
    s.grant(exclusive(10, &["a"])).await;
    let req = PrewriteRequest { max_commit_ts: 11, ..one_phase(10, "a", range("", "")) };
    assert_eq!(s.prewrite(req).await.unwrap().one_pc_commit_ts, 0);
    assert_eq!(s.blocker(exclusive(20, &["m"])).await, Some(10));
}
