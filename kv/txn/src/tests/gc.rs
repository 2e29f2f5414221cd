//! Tests that garbage collection does not affect reads at or above the safe point.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use rutile_kv_raftstore::GcProgress;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::*;

use super::{TxnHarness, mutation, put};
use crate::commands;
use crate::gc::{collect_garbage, find_garbage, gc_rule_for, is_due};
use crate::mvcc::key::Key;

/// A value that is too long to be inlined in its write record.
const LONG: &str = match std::str::from_utf8(&[b'x'; 5000]) {
    Ok(text) => text,
    Err(_) => unreachable!(),
};

impl TxnHarness {
    /// Removes all garbage, as the GC worker does. Returns the number of keys that had garbage.
    async fn collect_garbage(&self, safe_point: u64) -> usize {
        self.sweep(safe_point).await.0
    }

    /// Like `collect_garbage`, but also returns the progress at the end.
    async fn sweep(&self, safe_point: u64) -> (usize, GcProgress) {
        self.scheduler.timestamps().raise_safe_point(Timestamp(safe_point));
        let ctx = Context::default();
        let mut count = 0;
        let mut sweep = GcProgress { safe_point, resume_key: Some(Bytes::new()), ..GcProgress::default() };
        while sweep.resume_key.is_some() {
            let snapshot = self.scheduler.snapshot(&ctx).await.unwrap();
            let (keys, _) = find_garbage(&snapshot, &mut sweep).unwrap();
            count += keys.len();
            while collect_garbage(&self.scheduler, &ctx, &keys, Timestamp(safe_point)).await.unwrap() {}
        }
        (count, sweep)
    }

    async fn versions(&self, key: &str) -> (usize, usize) {
        let req = MvccGetByKeyRequest { key: super::b(key), ..Default::default() };
        let info = commands::mvcc_get_by_key(&self.scheduler, &req).await.unwrap().info.unwrap_or_default();
        (info.writes.len(), info.values.len())
    }
}

#[tokio::test]
async fn newest_version_at_safe_point_is_retained() {
    let harness = TxnHarness::new();
    for (start_ts, value) in [(10, LONG), (20, "b"), (30, LONG), (40, "d")] {
        harness.write(start_ts, start_ts + 5, vec![put("k", value)]).await;
    }
    harness.rollback(26, &["k"]).await.unwrap();
    assert_eq!(harness.collect_garbage(36).await, 1);
    harness.expect("k", 36, Some(LONG)).await;
    harness.expect("k", 50, Some("d")).await;
    assert_eq!(harness.versions("k").await.0, 2);
    let error = harness.get("k", 35).await.unwrap_err();
    assert!(error.abort.contains("safe point 36"), "{error:?}");
    assert_eq!(harness.collect_garbage(36).await, 0, "nothing is left");
    assert_eq!(harness.collect_garbage(45).await, 1);
    assert_eq!(harness.versions("k").await, (1, 0));
    harness.expect("k", 45, Some("d")).await;
}

#[tokio::test]
async fn deleted_key_is_removed_entirely() {
    let harness = TxnHarness::new();
    harness.write(10, 11, vec![put("k", LONG)]).await;
    harness.write(20, 21, vec![mutation(Op::Del, "k", "")]).await;
    harness.write(30, 31, vec![put("other", "x")]).await;
    harness.collect_garbage(20).await;
    assert_eq!(harness.versions("k").await, (2, 1), "the delete is newer than the safe point");
    harness.collect_garbage(21).await;
    assert_eq!(harness.versions("k").await, (0, 0));
    harness.expect("k", 21, None).await;
    harness.expect("other", 40, Some("x")).await;
}

#[tokio::test]
async fn compaction_filter_drops_only_safe_records() {
    let harness = TxnHarness::new();
    for (start_ts, value) in [(10, LONG), (20, "b"), (30, "c"), (40, "d")] {
        harness.write(start_ts, start_ts + 5, vec![put("k", value)]).await;
    }
    harness.rollback(36, &["k"]).await.unwrap();
    harness.write(10, 11, vec![put("deleted", "a"), put("once", "a")]).await;
    harness.write(20, 21, vec![mutation(Op::Del, "deleted", "")]).await;
    harness.kv.engine.set_gc_rule(gc_rule_for(Timestamp(38)));
    harness.kv.engine.compact_versions();
    assert_eq!(
        harness.versions("k").await,
        (3, 1),
        "the long value, the version at the safe point and the newer version remain"
    );
    assert_eq!(harness.versions("deleted").await, (1, 0), "only the delete record remains");
    for (key, value) in [("k", Some("c")), ("deleted", None), ("once", Some("a"))] {
        harness.expect(key, 38, value).await;
    }
    harness.collect_garbage(38).await;
    assert_eq!((harness.versions("k").await, harness.versions("deleted").await), ((2, 0), (0, 0)));
}

#[test]
fn region_is_due_when_enough_of_it_may_be_garbage() {
    let minute = |minutes: u64| (minutes * 60_000) << 18;
    let clean = GcProgress { safe_point: minute(10), records: 1_000_000, ..GcProgress::default() };
    let written = |written| GcProgress { written, ..clean.clone() };
    let pending = GcProgress { pending_garbage: 100_000, newest_ts: minute(70), ..clean.clone() };
    // The progress, the minute of the safe point, whether a disk is full, and whether the region is due.
    for (progress, minutes, is_disk_full, expected) in [
        (GcProgress { resume_key: Some(Bytes::new()), ..clean.clone() }, 10, false, true),
        (clean.clone(), 9000, true, false),
        (written(100_000), 10, true, false),
        (written(100_000), 11, false, true),
        (written(1000), 11, false, false),
        (written(1), 11, true, true),
        (written(1), 9000, false, true),
        (GcProgress { records: 1000, ..written(1) }, 11, false, true),
        (pending.clone(), 39, false, false),
        (pending.clone(), 40, false, true),
    ] {
        let actual = is_due(Some(&progress), Timestamp(minute(minutes)), is_disk_full);
        assert_eq!(actual, expected, "{progress:?} at minute {minutes}");
    }
    assert!(is_due(None, Timestamp(1), false));
}

#[tokio::test]
async fn only_records_that_will_be_garbage_are_pending() {
    let harness = TxnHarness::new();
    harness.write(10, 11, vec![put("old", "1"), put("updated", "1")]).await;
    harness.write(20, 21, vec![put("new", "1")]).await;
    assert_eq!(harness.sweep(15).await.1.pending_garbage, 0);
    harness.write(30, 31, vec![put("updated", "2"), mutation(Op::Del, "absent", "")]).await;
    let (_, progress) = harness.sweep(15).await;
    assert_eq!((progress.records, progress.pending_garbage, progress.newest_ts), (5, 2, 31));
}

#[tokio::test]
async fn transactions_below_the_safe_point_are_rejected() {
    let harness = TxnHarness::new();
    harness.collect_garbage(100).await;
    let error = harness.prewrite(super::prewrite_request(99, vec![put("k", "v")])).await.unwrap_err();
    assert!(error.abort.contains("safe point"), "{error:?}");
    let error = harness.lock(super::lock_request(99, 120, &["k"])).await.unwrap_err();
    assert!(error.abort.contains("safe point"), "{error:?}");
    harness.write(100, 101, vec![put("k", "v")]).await;
    harness.expect("k", u64::MAX, Some("v")).await;
}

#[tokio::test]
async fn gc_spans_multiple_batches() {
    let harness = TxnHarness::new();
    for ts in 0..2100 {
        harness.write(10 + 2 * ts, 11 + 2 * ts, vec![put("hot", "v")]).await;
    }
    for i in 0..200 {
        let key = format!("k{i:03}");
        harness.write(6000, 6001, vec![put(&key, "old")]).await;
        harness
            .write(6002, 6003, vec![if i % 2 == 0 { put(&key, "new") } else { mutation(Op::Del, &key, "") }])
            .await;
    }
    assert_eq!(harness.collect_garbage(7000).await, 201);
    assert_eq!(harness.versions("hot").await.0, 1);
    assert_eq!(harness.versions("k000").await.0, 1);
    assert_eq!(harness.versions("k001").await.0, 0);
    let pairs = harness.scan(ScanRequest { version: 8000, limit: 1000, ..Default::default() }).await;
    assert_eq!(pairs.len(), 101);
}

#[derive(Clone, Debug)]
enum GcStep {
    Put(usize, bool),
    Delete(usize),
    Lock(usize),
    Rollback(usize),
    Collect,
}

fn steps() -> impl Strategy<Value = Vec<GcStep>> {
    let key = 0..4usize;
    let step = prop_oneof![
        4 => (key.clone(), any::<bool>()).prop_map(|(k, long)| GcStep::Put(k, long)),
        2 => key.clone().prop_map(GcStep::Delete),
        1 => key.clone().prop_map(GcStep::Lock),
        1 => key.prop_map(GcStep::Rollback),
        1 => Just(GcStep::Collect),
    ];
    prop::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// For any history, reads at or above the safe point are unchanged, and at most one record per key
    /// remains at or below it.
    #[test]
    fn reads_above_the_safe_point_never_change(steps in steps(), lag in 0u64..60) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let harness = TxnHarness::new();
            let mut history: BTreeMap<(usize, u64), Option<String>> = BTreeMap::new();
            let mut ts = 10;
            let mut safe_point = 0;
            for step in steps {
                ts += 10;
                let name = |k: usize| format!("key{k}");
                match step {
                    GcStep::Put(k, long) => {
                        let value = format!("{}{ts}", if long { LONG } else { "" });
                        harness.write(ts, ts + 5, vec![put(&name(k), &value)]).await;
                        history.insert((k, ts + 5), Some(value));
                    }
                    GcStep::Delete(k) => {
                        harness.write(ts, ts + 5, vec![mutation(Op::Del, &name(k), "")]).await;
                        history.insert((k, ts + 5), None);
                    }
                    GcStep::Lock(k) => harness.write(ts, ts + 5, vec![mutation(Op::Lock, &name(k), "")]).await,
                    GcStep::Rollback(k) => harness.rollback(ts, &[&name(k)]).await.unwrap(),
                    GcStep::Collect => {
                        safe_point = safe_point.max(ts.saturating_sub(lag));
                        harness.collect_garbage(safe_point).await;
                    }
                }
                for k in 0..4 {
                    for at in (safe_point..=ts + 9).filter(|at| at % 5 == 0 || *at == safe_point) {
                        let seen = history.range((k, 0)..=(k, at)).next_back().and_then(|(_, v)| v.clone());
                        assert_eq!(harness.get(&name(k), at).await.unwrap(), seen, "key{k} at {at}");
                    }
                }
            }
            let end = ts + 10;
            harness.collect_garbage(end).await;
            for k in 0..4 {
                let key = Key::from_raw(&super::b(&format!("key{k}")));
                let left = harness.versions(std::str::from_utf8(key.raw()).unwrap()).await;
                let exists = history.range((k, 0)..=(k, end)).next_back().is_some_and(|(_, v)| v.is_some());
                assert_eq!(left.0, usize::from(exists));
            }
        });
    }
}
