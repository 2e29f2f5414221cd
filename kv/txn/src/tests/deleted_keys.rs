//! Tests of scans over runs of deleted keys, which the store learns to skip.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_kv_engine::{Cf, IterOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::*;

use super::lock_read::{range, scan};
use super::{TxnHarness, b, mutation, prewrite_request, put};

const KEYS: usize = 30;

fn key(index: usize) -> String {
    format!("k{index:02}")
}

impl TxnHarness {
    /// Creates a harness whose locking scans always read the engine.
    fn without_cache() -> Self {
        let s = TxnHarness::new();
        s.scheduler.version_caches().set_bytes_max(0);
        s
    }

    /// Scans all keys from the engine.
    async fn scan_engine(&self, version: u64, reverse: bool) -> Vec<String> {
        let context = Some(Context { not_fill_cache: true, ..Context::default() });
        let (start_key, end_key) = if reverse { (b("l"), b("k")) } else { (b("k"), b("l")) };
        self.scan(ScanRequest {
            context,
            start_key,
            end_key,
            limit: 100,
            version,
            reverse,
            ..Default::default()
        })
        .await
    }

    /// Returns the number of write records that a scan of the newest data steps over.
    fn unskipped_records(&self) -> usize {
        let request = Context::default();
        let snapshot = self.scheduler.raft().try_snapshot(&request).unwrap().unwrap();
        let (snapshot, _) = snapshot.skipping_empty_ranges(&[], &[], Timestamp::MAX);
        let mut cursor = snapshot.iter(Cf::Write, IterOptions::default());
        let mut records = 0;
        let mut valid = cursor.seek_to_first().unwrap();
        while valid {
            records += 1;
            valid = cursor.next().unwrap();
        }
        records
    }
}

#[tokio::test]
async fn deleted_head_is_skipped_until_it_is_written() {
    let s = TxnHarness::without_cache();
    s.write(5, 6, (0..8).map(|index| put(&key(index), "1")).collect()).await;
    s.write(10, 11, (0..7).map(|index| mutation(Op::Del, &key(index), "")).collect()).await;
    assert_eq!(s.unskipped_records(), 15);
    assert_eq!(s.grant(scan(20, "k", "l")).await.entries.len(), 1);
    assert_eq!(s.unskipped_records(), 1);
    assert_eq!(s.grant(scan(20, "k", "l")).await.newest_commit_ts, 11, "skipped deletions count as read");
    s.update(20, Action::Release, &[], &[range("k", "l")]).await.unwrap();
    assert_eq!(s.scan_engine(8, false).await.len(), 8, "an earlier read still sees the rows");

    s.prewrite(prewrite_request(30, vec![put(&key(3), "2")])).await.unwrap();
    for _ in 0..2 {
        assert_eq!(s.scan_engine(40, false).await, ["locked by 30", "k07=1"]);
        assert_eq!(s.blocker(scan(40, "k", "l")).await, Some(30));
    }
    s.commit(30, 31, &[&key(3)]).await.unwrap();
    assert_eq!(s.scan_engine(50, true).await, ["k07=1", "k03=2"]);
}

#[tokio::test]
async fn scans_read_through_locks_between_removed_ones() {
    let s = TxnHarness::new();
    // Both ends of the range have locks on keys without versions.
    s.write(5, 6, (2..KEYS - 2).step_by(2).map(|index| put(&key(index), "old")).collect()).await;
    // These keys have more versions than a cursor steps through.
    for start_ts in (10..70).step_by(2) {
        s.write(start_ts, start_ts + 1, [2, 10, 12, 26].map(|index| put(&key(index), "old")).into()).await;
    }
    let is_deleted = |index: &usize| index % 5 == 2;
    let write =
        |index: usize| mutation(if is_deleted(&index) { Op::Del } else { Op::Put }, &key(index), "new");
    s.prewrite(prewrite_request(100, (0..KEYS).map(write).collect())).await.unwrap();
    for index in (8..20).chain([24]) {
        s.commit(100, 101, &[&key(index)]).await.unwrap();
    }
    let request = |start_key, end_key, reverse| ScanRequest {
        context: Some(Context { committed_locks: vec![100], not_fill_cache: true, ..Context::default() }),
        start_key,
        end_key,
        limit: 100,
        version: 200,
        reverse,
        ..Default::default()
    };
    let mut expected: Vec<String> =
        (0..KEYS).filter(|index| !is_deleted(index)).map(|index| format!("{}=new", key(index))).collect();
    for (start_key, end_key, reverse) in [(b("k"), b("l"), false), (b("l"), b("k"), true)] {
        assert_eq!(s.scan(request(start_key, end_key, reverse)).await, expected, "reverse: {reverse}");
        expected.reverse();
    }
    // These scans start among the removed locks, so they need several windows to reach a remaining lock.
    for (start_key, end_key, reverse, keys) in
        [(b("k08"), b("l"), false, 8..KEYS), (b("k20"), b("k"), true, 0..20)]
    {
        let mut expected: Vec<String> =
            keys.filter(|index| !is_deleted(index)).map(|index| format!("{}=new", key(index))).collect();
        if reverse {
            expected.reverse();
        }
        assert_eq!(s.scan(request(start_key, end_key, reverse)).await, expected, "reverse: {reverse}");
    }
}

#[tokio::test]
async fn reverse_page_meets_only_its_own_locks() {
    let s = TxnHarness::new();
    s.write(5, 6, [2, 4, 6].map(|index| put(&key(index), "1")).into()).await;
    s.prewrite(prewrite_request(10, vec![put(&key(3), "2")])).await.unwrap();
    let page = |limit| ScanRequest {
        context: Some(Context { not_fill_cache: true, ..Context::default() }),
        start_key: b("l"),
        end_key: b("k"),
        limit,
        version: 20,
        reverse: true,
        ..Default::default()
    };
    assert_eq!(s.scan(page(2)).await, ["k06=1", "k04=1"]);
    assert_eq!(s.scan(page(3)).await, ["k06=1", "k04=1", "locked by 10"]);
    s.prewrite(prewrite_request(11, vec![put(&key(7), "2")])).await.unwrap();
    assert_eq!(s.scan(page(1)).await, ["locked by 11"]);
}

#[tokio::test]
async fn one_scan_learns_a_run_of_any_length() {
    let s = TxnHarness::new();
    s.write(10, 11, (0..KEYS).map(|index| mutation(Op::Del, &key(index), "")).collect()).await;
    assert_eq!(s.unskipped_records(), KEYS);
    assert!(s.scan_engine(20, false).await.is_empty());
    assert_eq!(s.unskipped_records(), 0);
}

#[tokio::test]
async fn work_of_a_queue_does_not_grow_with_its_past_jobs() {
    let s = TxnHarness::without_cache();
    for round in 0..24_usize {
        let jobs = 4 * round..4 * round + 4;
        let ts = 10 * (round as u64 + 1);
        s.write(ts, ts + 1, jobs.clone().map(|index| put(&key(index), "1")).collect()).await;
        assert_eq!(s.grant(scan(ts + 2, "k", "l")).await.entries.len(), 4, "round {round}");
        assert_eq!(s.unskipped_records(), 4, "round {round}");
        s.update(ts + 2, Action::Release, &[], &[range("k", "l")]).await.unwrap();
        s.write(ts + 3, ts + 4, jobs.map(|index| mutation(Op::Del, &key(index), "")).collect()).await;
    }
}

#[tokio::test]
async fn scans_agree_with_a_model_that_mostly_deletes() {
    for seed in 0..20 {
        let s = TxnHarness::new();
        let mut rng = StdRng::seed_from_u64(seed);
        // The keys that exist after each commit. Commit `n` has the timestamp `2 * n + 1`.
        let mut history = vec![BTreeSet::new()];
        for commit in 1..120 {
            let index = rng.random_range(0..KEYS);
            let mut keys = history[commit - 1].clone();
            let op = if rng.random_bool(0.2) { Op::Put } else { Op::Del };
            keys.remove(&index);
            keys.extend((op == Op::Put).then_some(index));
            history.push(keys);
            s.write(2 * commit as u64, 2 * commit as u64 + 1, vec![mutation(op, &key(index), "v")]).await;

            let read = if rng.random_bool(0.7) { commit } else { rng.random_range(0..=commit) };
            let mut expected: Vec<String> =
                history[read].iter().map(|index| format!("{}=v", key(*index))).collect();
            let reverse = rng.random_bool(0.5);
            if reverse {
                expected.reverse();
            }
            assert_eq!(
                s.scan_engine(2 * read as u64 + 1, reverse).await,
                expected,
                "seed {seed}, commit {commit}"
            );
        }
        assert!(s.unskipped_records() < 119, "seed {seed}: nothing is skipped");
    }
}
