//! Tests of prewrite, commit and rollback in optimistic transactions, and of concurrent reads.

use rutile_kv_engine::Cf;
use rutile_proto::kvrpcpb::write_conflict::Reason;
use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, b, mutation, no_rows, prewrite_request, put};
use crate::commands;

#[tokio::test]
async fn versions_become_visible_at_their_commit() {
    let s = TxnHarness::new();
    let long = "x".repeat(5000);
    s.write(10, 20, vec![put("a", "1"), put("b", &long)]).await;
    s.write(30, 40, vec![mutation(Op::Del, "a", ""), put("b", "short")]).await;
    s.expect("a", 19, None).await;
    s.expect("a", 20, Some("1")).await;
    s.expect("a", 39, Some("1")).await;
    s.expect("a", 40, None).await;
    s.expect("b", 39, Some(&long)).await;
    s.expect("b", u64::MAX, Some("short")).await;
    assert_eq!(s.kv.count(Cf::Lock), 0);
    assert_eq!(s.kv.count(Cf::Default), 1);
}

#[tokio::test]
async fn locks_block_readers_above_their_start() {
    let s = TxnHarness::new();
    s.write(10, 20, vec![put("a", "1"), put("b", "1")]).await;
    s.prewrite(prewrite_request(30, vec![put("a", "2"), put("b", "2")])).await.unwrap();
    s.expect("b", 29, Some("1")).await;
    let locked = s.get("b", 30).await.unwrap_err().locked.unwrap();
    assert_eq!((locked.lock_version, &locked.primary_lock, &locked.key), (30, &b("a"), &b("b")));
    assert_eq!((locked.lock_ttl, locked.txn_size, locked.lock_type()), (10, 1, Op::Put));
    // A read of the latest version passes neither a primary lock nor a secondary one.
    assert!(s.get("a", u64::MAX).await.is_err());
    assert!(s.get("b", u64::MAX).await.is_err());
    let ctx = |resolved, committed| {
        Some(Context { resolved_locks: resolved, committed_locks: committed, ..Default::default() })
    };
    let get = |context| GetRequest { key: b("b"), version: 50, context, ..Default::default() };
    assert_eq!(commands::get(&s.scheduler, &get(ctx(vec![30], vec![]))).await.unwrap().value, b("1"));
    assert_eq!(commands::get(&s.scheduler, &get(ctx(vec![], vec![30]))).await.unwrap().value, b("2"));
    let rc = Context { isolation_level: IsolationLevel::Rc as i32, ..Default::default() };
    assert_eq!(commands::get(&s.scheduler, &get(Some(rc))).await.unwrap().value, b("1"));
}

#[tokio::test]
async fn prewrite_conflicts() {
    let s = TxnHarness::new();
    s.write(10, 20, vec![put("a", "1")]).await;
    let e = s.prewrite(prewrite_request(15, vec![put("a", "2")])).await.unwrap_err();
    let conflict = e.conflict.unwrap();
    assert!(!e.retryable.is_empty());
    assert_eq!((conflict.start_ts, conflict.conflict_ts, conflict.conflict_commit_ts), (15, 10, 20));
    assert_eq!(conflict.reason(), Reason::Optimistic);
    s.prewrite(prewrite_request(30, vec![put("a", "2")])).await.unwrap();
    let mut skip = prewrite_request(15, vec![put("b", "2")]);
    skip.skip_constraint_check = true;
    s.prewrite(skip).await.unwrap();
    let e = s.prewrite(prewrite_request(40, vec![put("c", "1"), put("a", "3"), put("b", "3")])).await;
    assert_eq!(e.unwrap_err().locked.unwrap().lock_version, 30);
    s.expect("c", 50, None).await;
    assert_eq!(s.locks(100).await.len(), 2, "a failed prewrite writes nothing");
    // All locked keys are reported.
    let response = commands::prewrite(&s.scheduler, prewrite_request(40, vec![put("a", "3"), put("b", "3")]))
        .await
        .unwrap();
    assert_eq!(response.errors.len(), 2);
    // Prewrite is idempotent.
    s.prewrite(prewrite_request(30, vec![put("a", "2")])).await.unwrap();
}

#[tokio::test]
async fn insert_fails_if_key_exists() {
    let s = TxnHarness::new();
    s.write(10, 20, vec![put("a", "1"), put("deleted", "1")]).await;
    s.write(21, 22, vec![mutation(Op::Lock, "a", ""), mutation(Op::Del, "deleted", "")]).await;
    for op in [Op::Insert, Op::CheckNotExists] {
        let e = s.prewrite(prewrite_request(30, vec![mutation(op, "a", "2")])).await.unwrap_err();
        assert_eq!(e.already_exist.unwrap().key, b("a"));
        s.prewrite(prewrite_request(30, vec![mutation(op, "new", "2")])).await.unwrap();
    }
    s.prewrite(prewrite_request(31, vec![mutation(Op::Insert, "deleted", "2")])).await.unwrap();
    assert_eq!(s.locks(100).await.len(), 2, "CheckNotExists leaves no lock");
}

#[tokio::test]
async fn assertions() {
    let s = TxnHarness::new();
    s.write(10, 20, vec![put("a", "1")]).await;
    let request = |key, assertion: Assertion, level: AssertionLevel| {
        let mut m = put(key, "2");
        m.assertion = assertion as i32;
        let mut req = prewrite_request(30, vec![m]);
        req.assertion_level = level as i32;
        req
    };
    let failed = s.prewrite(request("a", Assertion::NotExist, AssertionLevel::Fast)).await.unwrap_err();
    let failed = failed.assertion_failed.unwrap();
    assert_eq!((failed.existing_start_ts, failed.existing_commit_ts), (10, 20));
    assert!(s.prewrite(request("z", Assertion::Exist, AssertionLevel::Strict)).await.is_err());
    s.prewrite(request("z", Assertion::Exist, AssertionLevel::Off)).await.unwrap();
    s.prewrite(request("a", Assertion::Exist, AssertionLevel::Strict)).await.unwrap();
}

#[tokio::test]
async fn commit_is_idempotent_and_validates_its_lock() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(10, vec![put("a", "1")])).await.unwrap();
    s.commit(10, 20, &["a"]).await.unwrap();
    s.commit(10, 20, &["a"]).await.unwrap();
    let e = s.commit(11, 20, &["a"]).await.unwrap_err();
    assert_eq!(e.txn_lock_not_found.unwrap().key, b("a"));
    assert!(!e.retryable.is_empty());
    assert!(!s.commit(11, 11, &["a"]).await.unwrap_err().abort.is_empty());
    let mut req = prewrite_request(30, vec![put("b", "1")]);
    req.min_commit_ts = 40;
    s.prewrite(req).await.unwrap();
    let expired = s.commit(30, 39, &["b"]).await.unwrap_err().commit_ts_expired.unwrap();
    assert_eq!((expired.attempted_commit_ts, expired.min_commit_ts, expired.key), (39, 40, b("b")));
    s.commit(30, 40, &["b"]).await.unwrap();
}

#[tokio::test]
async fn rollback_rejects_late_prewrites() {
    let s = TxnHarness::new();
    s.prewrite(prewrite_request(10, vec![put("a", &"x".repeat(5000))])).await.unwrap();
    s.rollback(10, &["a", "b"]).await.unwrap();
    s.rollback(10, &["a", "b"]).await.unwrap();
    assert_eq!((s.kv.count(Cf::Lock), s.kv.count(Cf::Default), s.kv.count(Cf::Write)), (0, 0, 2));
    for key in ["a", "b"] {
        let e = s.prewrite(prewrite_request(10, vec![put(key, "1")])).await.unwrap_err();
        assert_eq!(e.conflict.unwrap().reason(), Reason::SelfRolledBack);
        assert!(s.commit(10, 20, &[key]).await.unwrap_err().txn_lock_not_found.is_some());
    }
    // Unprotected rollbacks are collapsed; protected ones (on a primary) remain.
    s.rollback(30, &["b"]).await.unwrap();
    s.rollback(40, &["a"]).await.unwrap();
    assert_eq!(s.kv.count(Cf::Write), 3);
    s.write(50, 60, vec![put("a", "1")]).await;
    assert!(!s.rollback(50, &["a"]).await.unwrap_err().abort.is_empty());
}

#[tokio::test]
async fn cleanup_respects_lock_ttl() {
    let s = TxnHarness::new();
    let start = 100 << 18;
    let cleanup =
        |current_ts| CleanupRequest { key: b("a"), start_version: start, current_ts, ..Default::default() };
    s.prewrite(prewrite_request(start, vec![put("a", "1")])).await.unwrap();
    let alive = commands::cleanup(&s.scheduler, &cleanup(110 << 18)).await.unwrap_err().split().unwrap();
    assert!(alive.locked.is_some());
    commands::cleanup(&s.scheduler, &cleanup(111 << 18)).await.unwrap();
    commands::cleanup(&s.scheduler, &cleanup(0)).await.unwrap();
    assert!(s.prewrite(prewrite_request(start, vec![put("a", "1")])).await.is_err());
    s.write(start + 1, start + 2, vec![put("c", "1")]).await;
    let after_commit = CleanupRequest { key: b("c"), start_version: start + 1, ..Default::default() };
    assert_eq!(commands::cleanup(&s.scheduler, &after_commit).await.unwrap().commit_version, start + 2);
}

#[tokio::test]
async fn changed_since_scan_returns_changed_keys() {
    let s = TxnHarness::new();
    s.write(10, 15, vec![put("a", "1"), put("b", "1"), put("c", "1"), put("d", "1")]).await;
    s.write(20, 25, vec![put("b", "2"), mutation(Op::Del, "c", ""), mutation(Op::Lock, "d", "")]).await;
    s.write(30, 35, vec![put("e", "1"), put("b", "3")]).await;
    let changed =
        |since, version, limit| ScanRequest { changed_since: since, version, limit, ..Default::default() };
    assert_eq!(s.scan(changed(15, 40, 10)).await, ["b=", "c=", "e="]);
    assert_eq!(s.scan(changed(15, 30, 10)).await, ["b=", "c="]);
    assert_eq!(s.scan(changed(25, 40, 10)).await, ["b=", "e="]);
    assert_eq!(s.scan(changed(1, 40, 2)).await, ["a=", "b="]);
    assert_eq!(s.scan(changed(35, 40, 10)).await, Vec::<String>::new());
    s.prewrite(prewrite_request(50, vec![put("f", "1")])).await.unwrap();
    assert_eq!(s.scan(changed(35, 45, 10)).await, Vec::<String>::new());
    let locked = commands::scan(&s.scheduler, &changed(35, 60, 10), no_rows).await.unwrap().error.unwrap();
    assert_eq!(locked.locked.unwrap().lock_version, 50);
    let bypass = Context { resolved_locks: vec![50], ..Default::default() };
    let passed = ScanRequest { context: Some(bypass), ..changed(35, 60, 10) };
    assert_eq!(s.scan(passed).await, Vec::<String>::new());
}

#[tokio::test]
async fn scans_respect_bounds_limits_and_direction() {
    let s = TxnHarness::new();
    for (i, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
        let ts = 10 + 10 * i as u64;
        s.write(ts, ts + 5, vec![put(key, key)]).await;
    }
    // Many versions of one key, so that cursors seek.
    for i in 0..20 {
        s.write(100 + 2 * i, 101 + 2 * i, vec![put("c", &format!("c{i}"))]).await;
    }
    s.write(200, 201, vec![mutation(Op::Del, "b", ""), mutation(Op::Lock, "d", "")]).await;
    s.prewrite(prewrite_request(300, vec![put("d", "d2"), put("f", "f")])).await.unwrap();
    let scan = |start: &str, end: &str, limit, version, reverse| ScanRequest {
        start_key: b(start),
        end_key: b(end),
        limit,
        version,
        reverse,
        ..Default::default()
    };
    assert_eq!(s.scan(scan("", "", 10, 99, false)).await, ["a=a", "b=b", "c=c", "d=d", "e=e"]);
    assert_eq!(s.scan(scan("", "", 10, 99, true)).await, ["e=e", "d=d", "c=c", "b=b", "a=a"]);
    assert_eq!(s.scan(scan("", "", 2, 250, false)).await, ["a=a", "c=c19"]);
    assert_eq!(s.scan(scan("e", "a", 9, 103, true)).await, ["d=d", "c=c1", "b=b", "a=a"]);
    let now = ["a=a", "c=c19", "locked by 300", "e=e", "locked by 300"];
    assert_eq!(s.scan(scan("", "", 10, 400, false)).await, now);
    let reversed: Vec<_> = now.iter().rev().copied().collect();
    assert_eq!(s.scan(scan("", "", 10, 400, true)).await, reversed);
    assert_eq!(s.scan(scan("", "", 0, 400, true)).await, Vec::<String>::new());
    assert_eq!(s.scan(scan("", "", 10, 36, false)).await, ["a=a", "b=b", "c=c"]);
    let mut keys = scan("a", "c", 10, 99, false);
    keys.key_only = true;
    assert_eq!(s.scan(keys).await, ["a=", "b="]);
    s.kv.set_end(b"c");
    assert_eq!(s.scan(scan("", "z", 10, 99, false)).await, ["a=a", "b=b"]);
    assert_eq!(s.scan(scan("z", "", 10, 99, true)).await, ["b=b", "a=a"]);
    let outside =
        commands::get(&s.scheduler, &GetRequest { key: b("c"), version: 1, ..Default::default() }).await;
    assert!(outside.unwrap_err().split().unwrap_err().key_not_in_region.is_some());
}

#[tokio::test]
async fn batch_get_reports_keys_and_locks() {
    let s = TxnHarness::new();
    s.write(10, 20, vec![put("a", "1"), put("b", "2")]).await;
    s.prewrite(prewrite_request(30, vec![put("c", "3")])).await.unwrap();
    let keys = ["c", "b", "x", "a"].map(b).to_vec();
    let response = commands::batch_get(
        &s.scheduler,
        &BatchGetRequest { keys, version: 40, ..Default::default() },
        no_rows,
    )
    .await
    .unwrap();
    assert!(response.pairs[0].error.as_ref().unwrap().locked.is_some());
    assert_eq!((&response.pairs[1].value, &response.pairs[2].value), (&b("2"), &b("1")));
    assert_eq!(response.pairs.len(), 3);
}

#[tokio::test]
async fn responses_respect_max_bytes() {
    let s = TxnHarness::new();
    let long = "x".repeat(1000);
    for (i, key) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
        let ts = 10 + 10 * i as u64;
        s.write(ts, ts + 5, vec![put(key, &long)]).await;
    }
    for reverse in [false, true] {
        let scan =
            |max_bytes, limit| ScanRequest { limit, version: 99, reverse, max_bytes, ..Default::default() };
        for (max_bytes, limit, pairs, cut_short) in [
            (0, 10, 5, false),
            (1, 10, 1, true),
            (2000, 10, 2, true),
            (2000, 2, 2, false),
            (9000, 10, 5, false),
        ] {
            let response = commands::scan(&s.scheduler, &scan(max_bytes, limit), no_rows).await.unwrap();
            assert_eq!((response.pairs.len(), response.cut_short), (pairs, cut_short), "{max_bytes} {limit}");
        }
    }
    let keys = ["e", "x", "a", "y", "b"].map(b).to_vec();
    for (max_bytes, pairs, left_off) in [(0, 3, 0), (1, 1, 4), (1500, 2, 2), (9000, 3, 0)] {
        let get = BatchGetRequest { keys: keys.clone(), version: 99, max_bytes, ..Default::default() };
        let response = commands::batch_get(&s.scheduler, &get, no_rows).await.unwrap();
        assert_eq!((response.pairs.len(), response.left_off), (pairs, left_off), "{max_bytes}");
    }
}

#[tokio::test]
async fn dependent_keys_are_checked_unless_the_first_attempt_commits_in_one_phase() {
    // The key that has a newer version, one-phase commit, retry, and whether the prewrite must fail.
    let cases = [
        ("entry", true, false, false),
        ("row", true, false, true),
        ("entry", false, false, true),
        ("entry", true, true, true),
    ];
    for (written, try_one_pc, is_retry_request, conflicts) in cases {
        let harness = TxnHarness::new();
        harness.write(20, 21, vec![put(written, "other")]).await;
        let request = PrewriteRequest {
            context: Some(Context { is_retry_request, ..Context::default() }),
            try_one_pc,
            min_commit_ts: 30,
            dependent: vec![false, true],
            ..prewrite_request(10, vec![put("row", "v"), put("entry", "v")])
        };
        let result = harness.prewrite(request).await;
        assert_eq!(result.is_err_and(|error| error.conflict.is_some()), conflicts, "{written}");
    }
}

/// A large request skips the lookups in empty ranges, but must meet each lock and version between its keys.
#[tokio::test]
async fn large_prewrite_finds_every_conflict() {
    let key = |number: usize| format!("key {number:04}");
    let inserts = |ts| prewrite_request(ts, (0..300).map(|n| mutation(Op::Insert, &key(n), "new")).collect());
    for (position, tombstones) in
        [0, 15, 16, 17, 48, 200, 299].into_iter().flat_map(|at| [(at, 0), (at, 200)])
    {
        let s = TxnHarness::new();
        if tombstones > 0 {
            // These keys leave more deleted locks than a seek may step through.
            s.write(1, 2, (0..tombstones).map(|n| put(&format!("{}+{n}", key(20)), "old")).collect()).await;
        }
        s.prewrite(prewrite_request(10, vec![put(&key(position), "old")])).await.unwrap();
        let locked = s.prewrite(inserts(20)).await.unwrap_err().locked;
        assert_eq!(locked.map(|lock| lock.key), Some(b(&key(position))));
        s.commit(10, 30, &[&key(position)]).await.unwrap();
        let conflict = s.prewrite(inserts(25)).await.unwrap_err().conflict;
        assert_eq!(conflict.map(|conflict| conflict.key), Some(b(&key(position))));
        let duplicate = s.prewrite(inserts(40)).await.unwrap_err().already_exist;
        assert_eq!(duplicate.map(|duplicate| duplicate.key), Some(b(&key(position))));
        s.write(50, 60, vec![mutation(Op::Del, &key(position), "")]).await;
        s.prewrite(inserts(70)).await.unwrap();
    }
}
