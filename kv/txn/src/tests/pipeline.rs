//! Tests of pipelined one-phase commits. Their writes stay pending until the test finishes them.

use futures::FutureExt;
use futures::future::BoxFuture;
use rutile_proto::kvrpcpb::prewrite_request::PessimisticAction;
use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, b, prewrite_request, put};
use crate::{Error, Result, commands};

type Commit<'a> = BoxFuture<'a, Result<PrewriteResponse>>;

fn lock(harness: &TxnHarness, start_ts: u64, pipelined: bool) -> BoxFuture<'_, LockReadResponse> {
    let keys = vec![lock_read_request::Key { key: b("k"), ..Default::default() }];
    let request =
        LockReadRequest { start_version: start_ts, lock_ttl: 10_000, keys, pipelined, ..Default::default() };
    async move { commands::lock_read(&harness.scheduler, &request).await.unwrap() }.boxed()
}

/// Starts to commit the value that `read` has returned, with an `x` appended.
fn append<'a>(harness: &'a TxnHarness, start_ts: u64, read: &LockReadResponse) -> Commit<'a> {
    let value = format!("{}x", String::from_utf8_lossy(&read.entries[0].value));
    let request = PrewriteRequest {
        for_update_ts: start_ts,
        pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
        try_one_pc: true,
        pipelined: true,
        pending_versions: read.pending_versions.clone(),
        ..prewrite_request(start_ts, vec![put("k", &value)])
    };
    commands::prewrite(&harness.scheduler, request).boxed()
}

/// Proposes a pipeline of `count` appends.
async fn pipeline(harness: &TxnHarness, count: u64) -> Vec<Commit<'_>> {
    let mut commits = Vec::new();
    for index in 0..count {
        let read = lock(harness, 10 + index, true).now_or_never().expect("the lock is released early");
        assert_eq!(read.pending_versions.len(), usize::from(index > 0));
        let mut commit = append(harness, 10 + index, &read);
        assert!((&mut commit).now_or_never().is_none(), "a commit waits until it is durable");
        commits.push(commit);
    }
    commits
}

#[tokio::test]
async fn commits_are_ordered_and_readers_wait_for_each() {
    let harness = TxnHarness::new();
    let commits = pipeline(&harness, 3).await;
    let mut read = harness.get("k", 2_000_000).boxed();
    let mut ordinary_lock = lock(&harness, 20, false);
    assert_eq!(harness.get("k", u64::MAX).await.unwrap(), None, "nothing is visible before it is durable");
    let mut commit_ts = 0;
    for commit in commits {
        assert!((&mut read).now_or_never().is_none() && (&mut ordinary_lock).now_or_never().is_none());
        harness.kv.finish_next(true);
        let previous = std::mem::replace(&mut commit_ts, commit.await.unwrap().one_pc_commit_ts);
        assert!(previous < commit_ts);
    }
    assert_eq!(read.await.unwrap().as_deref(), Some("xxx"));
    let locked = ordinary_lock.await;
    assert_eq!((&locked.entries[0].value, locked.pending_versions.len()), (&b("xxx"), 0));
}

#[tokio::test]
async fn failed_commit_fails_its_successors() {
    let harness = TxnHarness::new();
    let commits = pipeline(&harness, 3).await;
    let late_read = lock(&harness, 20, true).await;
    let confirmation = UpdateLocksRequest {
        start_version: 20,
        action: update_locks_request::Action::Renew.into(),
        keys: vec![b("k")],
        pending_versions: late_read.pending_versions.clone(),
        ..Default::default()
    };
    let mut confirmed = commands::update_locks(&harness.scheduler, &confirmation).boxed();
    assert!((&mut confirmed).now_or_never().is_none());
    [true, false, true].into_iter().for_each(|is_accepted| harness.kv.finish_next(is_accepted));
    let results: Vec<bool> = futures::future::join_all(commits).await.iter().map(Result::is_ok).collect();
    assert_eq!(results, [true, false, false]);
    assert!(matches!(confirmed.await, Err(Error::LockLost { .. })));
    assert!(matches!(append(&harness, 20, &late_read).await, Err(Error::LockLost { .. })));
    harness.expect("k", u64::MAX, Some("x")).await;
}

#[tokio::test]
async fn pipeline_ends_with_its_term() {
    let harness = TxnHarness::new();
    let _commits = pipeline(&harness, 1).await;
    harness.kv.next_term();
    let mut read = lock(&harness, 20, true);
    assert!((&mut read).now_or_never().is_none());
    harness.kv.finish_next(false);
    assert!(!read.await.entries[0].exists);
}
