//! Tests of shared locks, with which several transactions keep one key unchanged.

use rutile_kv_engine::Cf;
use rutile_proto::kvrpcpb::*;

use super::pessimistic::{pessimistic_prewrite, wait_for_waiters};
use super::{TxnHarness, b, lock_request, mutation, prewrite_request, put};
use crate::commands;

fn shared_lock_request(start_ts: u64, for_update_ts: u64, keys: &[&str]) -> PessimisticLockRequest {
    let mut req = lock_request(start_ts, for_update_ts, keys);
    req.mutations.iter_mut().for_each(|m| m.op = Op::SharedPessimisticLock as i32);
    // The primary is another key, as when a child row references this parent row.
    req.primary_lock = b(&format!("row{start_ts}"));
    req
}

fn spawn_waiter(
    s: &TxnHarness,
    req: PessimisticLockRequest,
) -> tokio::task::JoinHandle<crate::Result<PessimisticLockResponse>> {
    let scheduler = s.scheduler.clone();
    tokio::spawn(async move {
        commands::pessimistic_lock(&scheduler, PessimisticLockRequest { wait_timeout: 0, ..req }).await
    })
}

impl TxnHarness {
    /// Commits a row that references `parent`, on which the transaction holds a shared lock.
    async fn commit_child(&self, start_ts: u64, commit_ts: u64, parent: &str) {
        let row = format!("row{start_ts}");
        let mutations = vec![put(&row, "1"), mutation(Op::SharedLock, parent, "")];
        let mut req = pessimistic_prewrite(start_ts, start_ts, mutations);
        req.pessimistic_actions[0] = 0;
        self.prewrite(req).await.unwrap();
        self.commit(start_ts, commit_ts, &[&row]).await.unwrap();
        self.commit(start_ts, commit_ts, &[parent]).await.unwrap();
    }
}

#[tokio::test]
async fn exclusive_lock_waits_for_all_shared_holders() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1")]).await;
    let mut req = shared_lock_request(10, 10, &["p"]);
    req.return_values = true;
    assert_eq!(s.lock(req).await.unwrap().values, [b("1")]);
    s.lock(shared_lock_request(11, 11, &["p"])).await.unwrap();
    let conflict = s.lock(lock_request(20, 20, &["p"])).await.unwrap_err().locked.unwrap();
    assert_eq!(conflict.lock_type(), Op::SharedLock);
    let holders: Vec<_> =
        conflict.shared_lock_infos.iter().map(|l| (l.lock_version, l.lock_type())).collect();
    assert_eq!(holders, [(10, Op::PessimisticLock), (11, Op::PessimisticLock)]);
    let exclusive = spawn_waiter(&s, lock_request(20, 20, &["p"]));
    wait_for_waiters(&s, 1).await;
    s.unlock(10, 10, &["p"]).await;
    wait_for_waiters(&s, 1).await;
    assert!(!exclusive.is_finished());
    s.unlock(11, 11, &["p"]).await;
    exclusive.await.unwrap().unwrap();
    // Shared requests in turn wait for the exclusive holder.
    let waiters = [
        spawn_waiter(&s, shared_lock_request(30, 30, &["p"])),
        spawn_waiter(&s, shared_lock_request(31, 31, &["p"])),
    ];
    wait_for_waiters(&s, 2).await;
    s.unlock(20, 20, &["p"]).await;
    for waiter in waiters {
        waiter.await.unwrap().unwrap();
    }
    assert_eq!(s.locks(u64::MAX).await[0].shared_lock_infos.len(), 2);
}

#[tokio::test]
async fn prewritten_shared_locks_coexist() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1")]).await;
    for start_ts in [10, 11, 12] {
        s.lock(shared_lock_request(start_ts, start_ts, &["p"])).await.unwrap();
        let mut req = pessimistic_prewrite(start_ts, start_ts, vec![mutation(Op::SharedLock, "p", "")]);
        req.primary_lock = b(&format!("row{start_ts}"));
        s.prewrite(req.clone()).await.unwrap();
        s.prewrite(req).await.unwrap();
    }
    assert_eq!(s.kv.count(Cf::Lock), 1);
    s.expect("p", 100, Some("1")).await;
    assert!(s.prewrite(prewrite_request(50, vec![put("p", "2")])).await.unwrap_err().locked.is_some());
    s.commit(10, 40, &["p"]).await.unwrap();
    s.rollback(11, &["p"]).await.unwrap();
    let resolve = ResolveLockRequest { start_version: 12, commit_version: 41, ..Default::default() };
    commands::resolve_lock(&s.scheduler, &resolve).await.unwrap();
    assert!(s.locks(u64::MAX).await.is_empty());
    assert_eq!(s.kv.count(Cf::Lock), 0);
    // A writer that started before these commits gets a write conflict.
    let error = s.prewrite(prewrite_request(39, vec![put("p", "2")])).await.unwrap_err();
    assert_eq!(error.conflict.unwrap().conflict_commit_ts, 41);
    assert!(s.lock(lock_request(39, 39, &["p"])).await.unwrap_err().conflict.is_some());
    // Another shared lock does not.
    s.lock(shared_lock_request(39, 39, &["p"])).await.unwrap();
}

#[tokio::test]
async fn hot_key_retains_one_shared_lock_record() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1")]).await;
    let before = s.kv.count(Cf::Write);
    for ts in (100..200).step_by(10) {
        s.lock(shared_lock_request(ts, ts, &["p"])).await.unwrap();
        s.commit_child(ts, ts + 5, "p").await;
    }
    assert_eq!(s.kv.count(Cf::Write) - before, 10 + 1);
}

#[tokio::test]
async fn holder_upgrades_to_exclusive() {
    let s = TxnHarness::new();
    s.lock(shared_lock_request(10, 10, &["p"])).await.unwrap();
    s.lock(lock_request(10, 10, &["p"])).await.unwrap();
    assert!(s.lock(shared_lock_request(11, 11, &["p"])).await.is_err());
    s.lock(shared_lock_request(10, 10, &["p"])).await.unwrap();
    assert!(s.lock(shared_lock_request(11, 11, &["p"])).await.is_err(), "it stays exclusive");
    s.unlock(10, 10, &["p"]).await;
    // Two concurrent upgrades deadlock.
    s.lock(shared_lock_request(20, 20, &["p"])).await.unwrap();
    s.lock(shared_lock_request(21, 21, &["p"])).await.unwrap();
    let first = spawn_waiter(&s, lock_request(20, 20, &["p"]));
    wait_for_waiters(&s, 1).await;
    let second = PessimisticLockRequest { wait_timeout: 0, ..lock_request(21, 21, &["p"]) };
    assert!(s.lock(second).await.unwrap_err().deadlock.is_some());
    s.unlock(21, 21, &["p"]).await;
    first.await.unwrap().unwrap();
    s.prewrite(pessimistic_prewrite(20, 20, vec![put("p", "2")])).await.unwrap();
    s.commit(20, 30, &["p"]).await.unwrap();
    s.expect("p", 30, Some("2")).await;
}

#[tokio::test]
async fn deadlock_through_any_holder_is_detected() {
    let s = TxnHarness::new();
    s.lock(shared_lock_request(10, 10, &["p"])).await.unwrap();
    s.lock(shared_lock_request(11, 11, &["p"])).await.unwrap();
    s.lock(lock_request(20, 20, &["q"])).await.unwrap();
    let _exclusive = spawn_waiter(&s, lock_request(20, 20, &["p"]));
    wait_for_waiters(&s, 1).await;
    let closing = PessimisticLockRequest { wait_timeout: 0, ..lock_request(11, 11, &["q"]) };
    assert_eq!(s.lock(closing).await.unwrap_err().deadlock.unwrap().lock_ts, 20);
}

#[tokio::test]
async fn exclusive_waiter_is_not_starved() {
    let s = TxnHarness::new();
    s.lock(shared_lock_request(10, 10, &["p"])).await.unwrap();
    let exclusive = spawn_waiter(&s, lock_request(20, 20, &["p"]));
    wait_for_waiters(&s, 1).await;
    let shared = spawn_waiter(&s, shared_lock_request(30, 30, &["p"]));
    wait_for_waiters(&s, 2).await;
    s.unlock(10, 10, &["p"]).await;
    exclusive.await.unwrap().unwrap();
    s.unlock(20, 20, &["p"]).await;
    shared.await.unwrap().unwrap();
}

#[tokio::test]
async fn shared_primary_records_transaction_status() {
    let s = TxnHarness::new();
    for start_ts in [10, 11] {
        let mut req = shared_lock_request(start_ts, start_ts, &["p"]);
        req.primary_lock = b("p");
        req.lock_ttl = 5000;
        s.lock(req).await.unwrap();
    }
    let beat = TxnHeartBeatRequest {
        primary_lock: b("p"),
        start_version: 11,
        advise_lock_ttl: 9000,
        ..Default::default()
    };
    assert_eq!(commands::txn_heart_beat(&s.scheduler, &beat).await.unwrap().lock_ttl, 9000);
    for start_ts in [10, 11] {
        let mut req = pessimistic_prewrite(start_ts, start_ts, vec![mutation(Op::SharedLock, "p", "")]);
        req.primary_lock = b("p");
        s.prewrite(req).await.unwrap();
    }
    let status = |lock_ts| CheckTxnStatusRequest {
        primary_key: b("p"),
        lock_ts,
        current_ts: 12,
        ..Default::default()
    };
    assert_eq!(commands::check_txn_status(&s.scheduler, &status(11)).await.unwrap().lock_ttl, 9000);
    s.commit(10, 40, &["p"]).await.unwrap();
    let error = s.commit(11, 40, &["p"]).await.unwrap_err();
    assert_eq!(error.commit_ts_expired.unwrap().min_commit_ts, 41);
    s.commit(11, 41, &["p"]).await.unwrap();
    for (start_ts, commit_ts) in [(10, 40), (11, 41)] {
        assert_eq!(
            commands::check_txn_status(&s.scheduler, &status(start_ts)).await.unwrap().commit_version,
            commit_ts
        );
    }
}

#[tokio::test]
async fn lost_shared_lock_is_amended_if_value_is_unchanged() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1"), put("q", "1")]).await;
    s.lock(shared_lock_request(10, 10, &["p", "q"])).await.unwrap();
    s.lock(shared_lock_request(11, 11, &["p"])).await.unwrap();
    s.kv.next_term();
    s.commit_child(11, 20, "p").await;
    s.write(30, 31, vec![put("q", "2")]).await;
    s.commit_child(10, 40, "p").await;
    let mut req = pessimistic_prewrite(10, 10, vec![mutation(Op::SharedLock, "q", "")]);
    req.primary_lock = b("row10");
    assert!(!s.prewrite(req).await.unwrap_err().abort.is_empty());
}

#[tokio::test]
async fn one_phase_commit_with_shared_locks_is_idempotent() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1")]).await;
    let request = |start_ts, row| PrewriteRequest {
        try_one_pc: true,
        primary_lock: b(row),
        ..prewrite_request(start_ts, vec![mutation(Op::SharedLock, "p", ""), put(row, "1")])
    };
    s.lock(shared_lock_request(8, 8, &["p"])).await.unwrap();
    let first = s.prewrite(request(10, "r1")).await.unwrap().one_pc_commit_ts;
    let second = s.prewrite(request(11, "r2")).await.unwrap().one_pc_commit_ts;
    assert!(first > 0 && second > 0);
    assert_eq!(
        s.prewrite(request(10, "r1")).await.unwrap().one_pc_commit_ts,
        first,
        "a retry returns the same timestamp"
    );
}

#[tokio::test]
async fn async_commit_has_shared_locks_only_on_secondary_keys() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1")]).await;
    let request = |start_ts, primary: &str, commits_shared_locks_last| PrewriteRequest {
        use_async_commit: true,
        commits_shared_locks_last,
        primary_lock: b(primary),
        ..prewrite_request(start_ts, vec![mutation(Op::SharedLock, "p", "")])
    };
    assert_eq!(s.prewrite(request(10, "row", false)).await.unwrap().min_commit_ts, 0);
    assert_eq!(s.prewrite(request(11, "p", true)).await.unwrap().min_commit_ts, 0);
    let commit_ts = s.prewrite(request(12, "row", true)).await.unwrap().min_commit_ts;
    assert!(commit_ts > 12);
    s.commit(12, commit_ts, &["p"]).await.unwrap();

    // Once another holder has replaced the marker, a late copy takes the lock again. It can still be
    // resolved.
    s.commit(10, commit_ts + 1, &["p"]).await.unwrap();
    s.expect("p", commit_ts + 10, Some("1")).await;
    assert!(s.prewrite(request(12, "row", true)).await.unwrap().min_commit_ts > commit_ts);
    s.commit(12, commit_ts, &["p"]).await.unwrap();

    // So can a copy that has fallen back to two-phase commit.
    let late = PrewriteRequest { min_commit_ts: commit_ts + 5, max_commit_ts: 1, ..request(9, "row", true) };
    assert_eq!(s.prewrite(late).await.unwrap().min_commit_ts, 0);
    s.commit(9, commit_ts + 2, &["p"]).await.unwrap();
}

#[tokio::test]
async fn optimistic_shared_lock_commits_after_an_earlier_exclusive_holder() {
    let s = TxnHarness::new();
    s.write(5, 6, vec![put("p", "1")]).await;
    s.write(20, 30, vec![mutation(Op::Lock, "p", "")]).await;
    let request = |start_ts, min_commit_ts| PrewriteRequest {
        use_async_commit: true,
        commits_shared_locks_last: true,
        primary_lock: b("row"),
        min_commit_ts,
        ..prewrite_request(start_ts, vec![mutation(Op::SharedLock, "p", "")])
    };
    assert_eq!(s.prewrite(request(10, 11)).await.unwrap().min_commit_ts, 0, "it needs a fresh timestamp");
    assert!(s.prewrite(request(11, 31)).await.unwrap().min_commit_ts > 30);
}
