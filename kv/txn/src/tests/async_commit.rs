//! Async commit and one-phase commit: commit timestamps from `max_ts`, in-flight locks, fallbacks, retries.

use std::time::Duration;

use futures::FutureExt;
use rutile_kv_engine::Cf;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, b, lock_request, prewrite_request, put};
use crate::commands;

fn one_phase(start_ts: u64, mutations: Vec<Mutation>) -> PrewriteRequest {
    PrewriteRequest { try_one_pc: true, ..prewrite_request(start_ts, mutations) }
}

fn async_commit(start_ts: u64, mutations: Vec<Mutation>) -> PrewriteRequest {
    let secondaries = mutations[1..].iter().map(|m| m.key.clone()).collect();
    PrewriteRequest { use_async_commit: true, secondaries, ..prewrite_request(start_ts, mutations) }
}

#[tokio::test]
async fn one_phase_commits_above_every_read() {
    let s = TxnHarness::new();
    let first = s.prewrite(one_phase(2_000_000, vec![put("a", "1"), put("b", "1")])).await.unwrap();
    assert_eq!((first.one_pc_commit_ts, first.min_commit_ts), (2_000_001, 0));
    s.expect("a", 2_000_000, None).await;
    s.expect("a", 2_000_500, Some("1")).await;
    let second = s.prewrite(one_phase(2_000_100, vec![put("a", "2")])).await.unwrap();
    assert_eq!(second.one_pc_commit_ts, 2_000_501);
    s.expect("a", 2_000_500, Some("1")).await;
    s.expect("a", u64::MAX, Some("2")).await;
    assert_eq!(s.kv.count(Cf::Lock), 0);
    // Retry the request, as if its response was lost.
    let again = s.prewrite(one_phase(2_000_100, vec![put("a", "2")])).await.unwrap();
    assert_eq!(again.one_pc_commit_ts, 2_000_501);
}

#[tokio::test]
async fn future_reads_are_rejected() {
    let s = TxnHarness::new();
    let ahead = Timestamp::compose(60_000, 0).0;
    assert!(!s.get("a", ahead).await.unwrap_err().abort.is_empty());
    let commit_ts = s.prewrite(one_phase(10, vec![put("a", "1")])).await.unwrap().one_pc_commit_ts;
    assert!(commit_ts < ahead, "the commit is visible to new transactions");
}

#[tokio::test]
async fn check_only_prewrite_returns_min_commit_ts() {
    let s = TxnHarness::new();
    let check = Mutation { op: Op::CheckNotExists as i32, key: b("a"), ..Default::default() };
    let request = PrewriteRequest { min_commit_ts: 100, ..async_commit(10, vec![check]) };
    assert_eq!(s.prewrite(request).await.unwrap().min_commit_ts, 11, "no lock records a higher bound");
}

#[tokio::test]
async fn retried_prewrite_reports_the_timestamp_of_its_locks() {
    let s = TxnHarness::new();
    let request = async_commit(10, vec![put("a", "1")]);
    let first = s.prewrite(request.clone()).await.unwrap().min_commit_ts;
    // The client raises its bound after it has met a lock, while a late copy of its request succeeds.
    let retry = s.prewrite(PrewriteRequest { min_commit_ts: first + 100, ..request }).await.unwrap();
    assert_eq!(retry.min_commit_ts, s.locks(u64::MAX).await[0].min_commit_ts);
}

#[tokio::test]
async fn resolved_transaction_is_not_committed_at_another_timestamp() {
    let s = TxnHarness::new();
    let commit_ts =
        s.prewrite(async_commit(10, vec![put("a", "1"), put("b", "1")])).await.unwrap().min_commit_ts;
    let resolve = ResolveLockRequest {
        start_version: 10,
        commit_version: commit_ts,
        keys: vec![b("a")],
        ..Default::default()
    };
    commands::resolve_lock(&s.scheduler, &resolve).await.unwrap();
    // The client falls back to two-phase commit.
    let commit = |keys: &[&str]| CommitRequest {
        start_version: 10,
        commit_version: commit_ts + 5,
        keys: keys.iter().map(|k| b(k)).collect(),
        ..Default::default()
    };
    assert!(
        commands::commit(&s.scheduler, &commit(&["a", "b"])).await.is_err(),
        "a transaction has one timestamp"
    );
    assert_eq!(commands::commit(&s.scheduler, &commit(&["a"])).await.unwrap().commit_version, commit_ts);
}

#[tokio::test]
async fn new_leader_syncs_max_ts() {
    let s = TxnHarness::new();
    let response = s.prewrite(one_phase(10, vec![put("a", "1")])).await.unwrap();
    assert!(response.one_pc_commit_ts > 1_000_000, "a fresh timestamp was taken first");
    let before = s.scheduler.concurrency().max_ts();
    s.prewrite(one_phase(response.one_pc_commit_ts + 1, vec![put("a", "1")])).await.unwrap();
    assert_eq!(s.scheduler.concurrency().max_ts(), before, "once per leadership");
    s.kv.next_term();
    s.prewrite(one_phase(response.one_pc_commit_ts + 9, vec![put("a", "1")])).await.unwrap();
    assert!(s.scheduler.concurrency().max_ts() > before);
}

#[tokio::test]
async fn one_phase_over_pessimistic_locks() {
    let s = TxnHarness::new();
    s.lock(lock_request(10, 12, &["a"])).await.unwrap();
    let mut req = one_phase(10, vec![put("a", "1")]);
    req.for_update_ts = 12;
    req.pessimistic_actions = vec![1];
    let response = s.prewrite(req).await.unwrap();
    s.expect("a", response.one_pc_commit_ts, Some("1")).await;
    assert!(s.locks(u64::MAX).await.is_empty());
}

#[tokio::test]
async fn async_commit_locks_block_reads_until_committed() {
    let s = TxnHarness::new();
    s.scheduler.concurrency().update_max_ts(Timestamp(2_000_000));
    let response = s.prewrite(async_commit(10, vec![put("a", "1"), put("b", "1")])).await.unwrap();
    assert_eq!((response.min_commit_ts, response.one_pc_commit_ts), (2_000_001, 0));
    let again = s.prewrite(async_commit(10, vec![put("a", "1"), put("b", "1")])).await.unwrap();
    assert_eq!(again.min_commit_ts, 2_000_001);
    s.expect("a", 2_000_000, None).await;
    assert!(s.get("a", 2_000_001).await.unwrap_err().locked.unwrap().use_async_commit);
    assert!(s.get("a", u64::MAX).await.is_err(), "a latest read must wait for a decided transaction");
    let locks = s.locks(u64::MAX).await;
    assert_eq!((&locks[0].secondaries[..], &locks[1].secondaries[..]), (&[b("b")][..], &[][..]));
    assert!(s.commit(10, 2_000_000, &["a"]).await.is_err());
    s.commit(10, 2_000_001, &["a", "b"]).await.unwrap();
    let late_retry = s.prewrite(async_commit(10, vec![put("a", "1"), put("b", "1")])).await.unwrap();
    assert_eq!(late_retry.min_commit_ts, 2_000_001);
}

#[tokio::test]
async fn exceeding_max_commit_ts_falls_back_to_two_phases() {
    let s = TxnHarness::new();
    s.scheduler.concurrency().update_max_ts(Timestamp(2_000_000));
    for (key, mut req) in
        [("a", async_commit(10, vec![put("a", "1")])), ("b", one_phase(11, vec![put("b", "1")]))]
    {
        req.max_commit_ts = 1_999_999;
        let response = s.prewrite(req).await.unwrap();
        assert_eq!((response.min_commit_ts, response.one_pc_commit_ts), (0, 0));
        let lock = s.locks(u64::MAX).await.into_iter().find(|l| l.key == b(key)).unwrap();
        assert!(!lock.use_async_commit);
    }
    assert!(
        s.scheduler.concurrency().blocking_lock_in_range(b"", b"", Timestamp(u64::MAX - 1), &[]).is_none()
    );
}

#[tokio::test]
async fn overlapped_rollback_is_preserved() {
    let s = TxnHarness::new();
    let commit_ts = s.prewrite(async_commit(10, vec![put("a", "1")])).await.unwrap().min_commit_ts;
    // Another transaction started at exactly that timestamp and gets a protected rollback on the same key.
    let cleanup = CleanupRequest { key: b("a"), start_version: commit_ts, ..Default::default() };
    commands::cleanup(&s.scheduler, &cleanup).await.unwrap();
    s.commit(10, commit_ts, &["a"]).await.unwrap();
    s.expect("a", commit_ts, Some("1")).await;
    assert!(s.prewrite(prewrite_request(commit_ts, vec![put("a", "2")])).await.is_err());
    commands::cleanup(&s.scheduler, &cleanup).await.unwrap();
    // The reverse order: the rollback comes after the commit.
    let start = commit_ts + 10;
    let commit_ts = s.prewrite(async_commit(start, vec![put("b", "1")])).await.unwrap().min_commit_ts;
    s.commit(start, commit_ts, &["b"]).await.unwrap();
    commands::cleanup(
        &s.scheduler,
        &CleanupRequest { key: b("b"), start_version: commit_ts, ..Default::default() },
    )
    .await
    .unwrap();
    s.expect("b", commit_ts, Some("1")).await;
    assert!(s.prewrite(prewrite_request(commit_ts, vec![put("b", "2")])).await.is_err());
}

#[tokio::test]
async fn readers_wait_for_writes_in_flight() {
    let s = TxnHarness::new();
    let scheduler = s.scheduler.clone();
    // Sync `max_ts` first, so that the next prewrite proceeds directly to its write.
    let first = s.prewrite(one_phase(10, vec![put("z", "1")])).await.unwrap().one_pc_commit_ts;
    let mut write = Box::pin(commands::prewrite(&scheduler, one_phase(first + 1, vec![put("a", "1")])));
    assert!((&mut write).now_or_never().is_none(), "the write is in flight");
    s.expect("a", u64::MAX, None).await;
    let read = s.scheduler.clone();
    let read = tokio::spawn(async move {
        commands::get(&read, &GetRequest { key: b("a"), version: first + 100, ..Default::default() }).await
    });
    tokio::task::yield_now().await;
    // The writer is cancelled, but the write still completes.
    drop(write);
    let response = tokio::time::timeout(Duration::from_secs(5), read).await.unwrap().unwrap().unwrap();
    assert_eq!(response.value, b("1"));
}

#[tokio::test]
async fn no_commit_timestamp_is_derived_from_the_largest_timestamp() {
    let s = TxnHarness::new();
    for request in [
        one_phase(u64::MAX, vec![put("a", "1")]),
        async_commit(u64::MAX, vec![put("a", "1")]),
        PrewriteRequest { for_update_ts: u64::MAX, ..one_phase(10, vec![put("a", "1")]) },
    ] {
        let error = commands::prewrite(&s.scheduler, request).await.unwrap_err();
        assert!(matches!(error, crate::error::Error::InvalidRequest(_)), "{error}");
    }
    let lock = rutile_proto::kvrpcpb::PessimisticLockRequest {
        start_version: 10,
        for_update_ts: u64::MAX,
        ..Default::default()
    };
    let error = commands::pessimistic_lock(&s.scheduler, lock).await.unwrap_err();
    assert!(matches!(error, crate::error::Error::InvalidRequest(_)), "{error}");
    s.expect("a", u64::MAX, None).await;
}
