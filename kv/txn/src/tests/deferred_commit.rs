//! Tests of deferred commits. Transaction 10 has prewritten `a` and `b` for an async commit.

use futures::FutureExt;
use futures::future::BoxFuture;
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, b, prewrite_request, put};
use crate::{Result, commands};

type Commit<'a> = BoxFuture<'a, Result<CommitResponse>>;

async fn prewritten() -> TxnHarness {
    let harness = TxnHarness::new();
    harness.write(1, 2, vec![put("a", "old"), put("b", "old")]).await;
    let request = PrewriteRequest {
        use_async_commit: true,
        secondaries: vec![b("b")],
        ..prewrite_request(10, vec![put("a", "new"), put("b", "new")])
    };
    harness.prewrite(request).await.unwrap();
    harness
}

/// Returns a commit timestamp that the locks of the harness allow.
async fn commit_ts(harness: &TxnHarness) -> u64 {
    harness.locks(u64::MAX).await.iter().map(|lock| lock.min_commit_ts).max().unwrap() + 10
}

/// Starts the commit of transaction 10, which stays pending.
fn defer(harness: &TxnHarness, commit_version: u64) -> Commit<'_> {
    let keys = vec![b("a"), b("b")];
    let request =
        CommitRequest { start_version: 10, commit_version, keys, may_defer: true, ..Default::default() };
    let mut commit = async move { commands::commit(&harness.scheduler, &request).await }.boxed();
    assert!((&mut commit).now_or_never().is_none(), "a commit is answered before it is durable");
    commit
}

fn lock<'a>(harness: &'a TxnHarness, start_ts: u64, key: &str) -> BoxFuture<'a, Result<LockReadResponse>> {
    let keys = vec![lock_read_request::Key { key: b(key), ..Default::default() }];
    let mut request =
        LockReadRequest { start_version: start_ts, lock_ttl: 10_000, keys, ..Default::default() };
    request.set_on_conflict(lock_read_request::OnConflict::Wait);
    request.wait_timeout_ms = 10_000;
    async move { commands::lock_read(&harness.scheduler, &request).await }.boxed()
}

fn stored_locks(harness: &TxnHarness) -> usize {
    harness.kv.count(rutile_kv_engine::Cf::Lock)
}

#[tokio::test]
async fn readers_pass_decided_locks_and_the_next_entry_commits_them() {
    let harness = prewritten().await;
    let commit_ts = commit_ts(&harness).await;
    assert!(harness.get("a", commit_ts).await.is_err());
    let commit = defer(&harness, commit_ts);
    for (ts, value) in [(commit_ts - 1, "old"), (commit_ts, "new"), (u64::MAX, "new")] {
        harness.expect("a", ts, Some(value)).await;
        let scan = ScanRequest { version: ts, limit: 10, ..Default::default() };
        assert_eq!(harness.scan(scan).await, [format!("a={value}"), format!("b={value}")]);
    }
    let with_timestamp =
        GetRequest { key: b("a"), version: commit_ts, need_commit_ts: true, ..Default::default() };
    assert!(
        commands::get(&harness.scheduler, &with_timestamp).await.is_err(),
        "a lock has no commit timestamp"
    );
    assert_eq!(harness.locks(u64::MAX).await.len(), 2, "a scan of locks answers from storage");

    harness.prewrite(prewrite_request(30, vec![put("c", "other")])).await.unwrap();
    assert_eq!(stored_locks(&harness), 1);
    assert_eq!(commit.now_or_never().expect("the records are durable").unwrap().commit_version, commit_ts);
    harness.expect("b", commit_ts, Some("new")).await;
}

#[tokio::test]
async fn commit_writes_its_own_records_if_no_entry_follows() {
    let harness = prewritten().await;
    let commit_ts = commit_ts(&harness).await;
    assert_eq!(defer(&harness, commit_ts).await.unwrap().commit_version, commit_ts);
    assert_eq!(stored_locks(&harness), 0);
}

#[tokio::test]
async fn waiter_proceeds_at_once_and_its_prewrite_commits_the_lock_that_it_replaces() {
    let harness = prewritten().await;
    let commit_ts = commit_ts(&harness).await;
    let mut waiter = lock(&harness, 30, "a");
    assert!((&mut waiter).now_or_never().is_none());
    let _commit = defer(&harness, commit_ts);
    let locked = waiter.await.unwrap();
    assert_eq!((&locked.entries[0].value, locked.newest_commit_ts), (&b("new"), commit_ts));
    assert!(locked.pending_versions.is_empty(), "a decided version needs no confirmation");
    assert_eq!(stored_locks(&harness), 2);

    let request = PrewriteRequest {
        for_update_ts: commit_ts,
        pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
        ..prewrite_request(30, vec![put("a", "newer")])
    };
    harness.prewrite(request).await.unwrap();
    harness.rollback(30, &["a"]).await.unwrap();
    harness.expect("a", u64::MAX, Some("new")).await;
    assert_eq!(stored_locks(&harness), 0);
}

#[tokio::test]
async fn status_check_answers_from_storage() {
    let harness = prewritten().await;
    let commit_ts = commit_ts(&harness).await;
    let _commit = defer(&harness, commit_ts);
    let check = CheckTxnStatusRequest { primary_key: b("a"), lock_ts: 10, ..Default::default() };
    let status = commands::check_txn_status(&harness.scheduler, &check).await.unwrap();
    assert_eq!((status.commit_version, stored_locks(&harness)), (commit_ts, 0));
}

#[tokio::test]
async fn decided_lock_does_not_hide_a_later_rollback() {
    let harness = prewritten().await;
    let commit_ts = commit_ts(&harness).await;
    let rolled_back = commit_ts + 5;
    let check = CheckTxnStatusRequest {
        primary_key: b("a"),
        lock_ts: rolled_back,
        rollback_if_not_exist: true,
        ..Default::default()
    };
    commands::check_txn_status(&harness.scheduler, &check).await.unwrap();
    let _commit = defer(&harness, commit_ts);
    assert!(lock(&harness, rolled_back, "a").await.is_err());
    assert!(harness.prewrite(prewrite_request(rolled_back, vec![put("a", "late")])).await.is_err());
}

#[tokio::test]
async fn notes_end_with_their_term_as_the_locks_over_them_do() {
    let harness = prewritten().await;
    let commit_ts = commit_ts(&harness).await;
    let commit = defer(&harness, commit_ts);
    lock(&harness, 30, "a").await.unwrap();
    harness.kv.next_term();
    let refused = harness.prewrite(prewrite_request(commit_ts + 1, vec![put("a", "newer")])).await;
    assert_eq!(refused.unwrap_err().locked.unwrap().lock_version, 10);
    commit.await.unwrap();
    harness.expect("a", u64::MAX, Some("new")).await;
}

#[tokio::test]
async fn two_phase_commit_is_not_deferred() {
    let harness = TxnHarness::new();
    harness.prewrite(prewrite_request(10, vec![put("a", "new")])).await.unwrap();
    let keys = vec![b("a")];
    let request =
        CommitRequest { start_version: 10, commit_version: 20, keys, may_defer: true, ..Default::default() };
    let mut commit = commands::commit(&harness.scheduler, &request);
    assert!((&mut commit).now_or_never().is_none());
    assert!(harness.get("a", 20).now_or_never().is_some_and(|read| read.is_err()));
    commit.await.unwrap();
}
