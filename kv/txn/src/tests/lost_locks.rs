//! Tests of the validation of key locks and range locks, in particular after the store has lost them.

use rutile_proto::kvrpcpb::lock_read_request::OnConflict;
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::*;

use super::lock_read::{exclusive, range, scan, shared};
use super::pessimistic::pessimistic_prewrite;
use super::{TxnHarness, b, prewrite_request, put};
use crate::commands;

fn one_phase(start_ts: u64, key: &str, range_lock: RangeLock) -> PrewriteRequest {
    let req = pessimistic_prewrite(start_ts, start_ts, vec![put(key, "2")]);
    PrewriteRequest { try_one_pc: true, range_locks: vec![range_lock], ..req }
}

#[tokio::test]
async fn lost_key_lock_is_not_restored_even_by_a_copy_of_its_request() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let grant = s.grant(exclusive(10, &["a"])).await.entries[0].grant;
    let mut relock = exclusive(10, &["a"]);
    relock.keys[0].grant = grant;
    assert_eq!(s.grant(relock.clone()).await.entries[0].grant, grant);
    s.kv.next_term();
    // This holder leaves no record.
    s.grant(scan(20, "a", "b")).await;
    s.update(20, Action::ValidateAndRelease, &[], &[range("a", "b")]).await.unwrap();
    let prewrite =
        PrewriteRequest { grants: vec![grant], ..pessimistic_prewrite(10, 10, vec![put("a", "2")]) };
    let validation = UpdateLocksRequest {
        start_version: 10,
        action: Action::Validate as i32,
        keys: vec![b("a")],
        grants: vec![grant],
        ..Default::default()
    };
    for _ in 0..2 {
        assert!(
            commands::lock_read(&s.scheduler, &relock)
                .await
                .unwrap_err()
                .split()
                .unwrap()
                .lock_lost
                .is_some()
        );
        assert!(s.prewrite(prewrite.clone()).await.unwrap_err().lock_lost.is_some());
        assert!(
            commands::update_locks(&s.scheduler, &validation)
                .await
                .unwrap_err()
                .split()
                .unwrap()
                .lock_lost
                .is_some()
        );
        s.grant(exclusive(10, &["a"])).await;
    }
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
async fn lost_range_lock_is_not_restored_even_by_a_copy_of_its_request() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let granted = s.grant(scan(10, "a", "c")).await.range_locks;
    s.update(10, Action::Validate, &[], &granted).await.unwrap();
    s.kv.next_term();
    for _ in 0..2 {
        let error = s.update(10, Action::Validate, &[], &granted).await.unwrap_err();
        assert_eq!(error.lock_lost.unwrap().key, b("a"));
        assert!(s.prewrite(one_phase(10, "x", granted[0].clone())).await.unwrap_err().lock_lost.is_some());
        s.grant(scan(10, "a", "c")).await;
    }
    assert!(s.update(10, Action::ValidateAndRelease, &[], &granted).await.is_err());
    assert_eq!(s.scheduler.memory_locks().bytes(), 0, "a failed validation releases too");
}

#[tokio::test]
async fn evicted_range_lock_is_lost() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let context = Some(Context { lease_id: 7, ..Default::default() });
    let granted = s.grant(LockReadRequest { context, ..scan(10, "a", "c") }).await.range_locks;
    assert_eq!(
        commands::lock_read(&s.scheduler, &exclusive(20, &["b"])).await.unwrap().blocked_by.unwrap().lease_id,
        7
    );
    s.update(10, Action::Evict, &[], &[]).await.unwrap();
    s.grant(exclusive(20, &["b"])).await;
    assert!(s.update(10, Action::Validate, &[], &granted).await.unwrap_err().lock_lost.is_some());
}

#[tokio::test]
async fn skipped_range_lock_is_reported_with_its_lease() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let context = Some(Context { lease_id: 7, ..Default::default() });
    s.grant(LockReadRequest { context, ..scan(10, "a", "c") }).await;
    for req in [exclusive(20, &["a"]), scan(20, "a", "c")] {
        let req = LockReadRequest { on_conflict: OnConflict::Skip as i32, ..req };
        let skipped = commands::lock_read(&s.scheduler, &req).await.unwrap().skipped_locks;
        assert_eq!(skipped.iter().map(|lock| lock.lease_id).collect::<Vec<_>>(), [7]);
    }
}

#[tokio::test]
async fn writes_after_a_validation_or_a_release_commit_later() {
    for action in [Action::Validate, Action::ValidateAndRelease, Action::Release] {
        let s = TxnHarness::with_rows(&["a"]).await;
        let req = UpdateLocksRequest {
            start_version: 10,
            action: action as i32,
            range_locks: s.grant(scan(10, "", "")).await.range_locks,
            commit_version: 2_000_000,
            ..Default::default()
        };
        commands::update_locks(&s.scheduler, &req).await.unwrap();
        s.update(10, Action::Release, &[], &req.range_locks).await.unwrap();
        let insert = PrewriteRequest { try_one_pc: true, ..prewrite_request(20, vec![put("m", "1")]) };
        assert!(s.prewrite(insert).await.unwrap().one_pc_commit_ts > 2_000_000, "{action:?}");
    }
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
async fn fallback_to_two_phase_commit_keeps_the_range_locks() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(scan(10, "", "")).await;
    s.grant(exclusive(10, &["a"])).await;
    let req = PrewriteRequest { max_commit_ts: 11, ..one_phase(10, "a", range("", "")) };
    assert_eq!(s.prewrite(req).await.unwrap().one_pc_commit_ts, 0);
    assert_eq!(s.blocker(exclusive(20, &["m"])).await, Some(10));
}
