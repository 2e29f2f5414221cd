//! Tests that the version cache and the engine return the same results under any interleaving of writes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_kv_raftstore::RecordObserver;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::*;

use super::lock_read::{exclusive, scan};
use super::{TxnHarness, b, mutation, no_rows, prewrite_request};
use crate::cache_fill::MissKind;
use crate::commands;
use crate::mvcc::key::Key;
use crate::mvcc::reader::MvccReader;
use crate::mvcc::version_cache::Cursor;
use crate::mvcc::version_cache::{CacheView, RowLoader};

const KEYS: usize = 40;

fn key(index: usize) -> String {
    format!("key {index:03}")
}

fn at_epoch(version: u64) -> Context {
    let region_epoch = Some(rutile_proto::metapb::RegionEpoch { conf_ver: 1, version });
    Context { region_epoch, ..Context::default() }
}

/// Returns the cache as requests without a context see it.
fn view(harness: &TxnHarness) -> Option<CacheView> {
    harness.scheduler.version_caches().get(RegionId::UNSET).map(|cache| cache.view(&Context::default()))
}

/// A prewritten transaction.
struct OpenTxn {
    start_ts: u64,
    keys: Vec<String>,
}

struct History {
    harness: TxnHarness,
    rng: StdRng,
    ts: u64,
    open: Vec<OpenTxn>,
    /// Number of transactions whose commit or rollback failed.
    failed: usize,
}

impl History {
    fn new(seed: u64) -> History {
        History {
            harness: TxnHarness::new(),
            rng: StdRng::seed_from_u64(seed),
            ts: 100,
            open: Vec::new(),
            failed: 0,
        }
    }

    fn next_ts(&mut self) -> u64 {
        self.ts += 1;
        self.ts
    }

    async fn prewrite(&mut self) {
        let start_ts = self.next_ts();
        let mut keys: Vec<usize> =
            (0..self.rng.random_range(1..4)).map(|_| self.rng.random_range(0..KEYS)).collect();
        keys.sort_unstable();
        keys.dedup();
        let mutations = keys.iter().map(|index| {
            let length = [3, 200, 300, 5000][self.rng.random_range(0..4)];
            match self.rng.random_range(0..8) {
                0..=1 => mutation(Op::Del, &key(*index), ""),
                2 => mutation(Op::Lock, &key(*index), ""),
                _ => mutation(Op::Put, &key(*index), &format!("{start_ts} {}", "x".repeat(length))),
            }
        });
        let mutations = mutations.collect();
        let request = prewrite_request(start_ts, mutations);
        if self.harness.prewrite(request).await.is_ok() {
            self.open.push(OpenTxn { start_ts, keys: keys.into_iter().map(key).collect() });
        } else {
            let keys: Vec<String> = keys.into_iter().map(key).collect();
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            let _ = self.harness.rollback(start_ts, &keys).await;
        }
    }

    async fn finish_one(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let open = self.open.swap_remove(self.rng.random_range(0..self.open.len()));
        let keys: Vec<&str> = open.keys.iter().map(String::as_str).collect();
        let commit_ts = self.next_ts();
        let result = if self.rng.random_bool(0.8) {
            self.harness.commit(open.start_ts, commit_ts, &keys).await
        } else {
            self.harness.rollback(open.start_ts, &keys).await
        };
        self.failed += usize::from(result.is_err());
    }

    /// Performs a random read both through the cache and directly from the engine, and returns whether the
    /// results match.
    async fn agrees(&mut self) -> bool {
        let ts = match self.rng.random_range(0..6) {
            0 => u64::MAX,
            1 => self.ts - self.rng.random_range(0..30),
            _ => self.ts,
        };
        let from = self.rng.random_range(0..KEYS);
        let to = self.rng.random_range(from..=KEYS);
        let scheduler = &self.harness.scheduler;
        let engine = Context { not_fill_cache: true, ..Context::default() };
        let mut from_cache = String::new();
        let mut from_engine = String::new();
        for (context, result) in [(Context::default(), &mut from_cache), (engine, &mut from_engine)] {
            let context = Some(context);
            let start = b(&key(from));
            let end = b(&key(to));
            *result = match ts % 3 {
                0 => format!(
                    "{:?}",
                    commands::get(
                        scheduler,
                        &GetRequest { context, key: start, version: ts, ..Default::default() }
                    )
                    .await
                ),
                1 => {
                    let keys = vec![start, b("no key"), end];
                    format!(
                        "{:?}",
                        commands::batch_get(
                            scheduler,
                            &BatchGetRequest { context, keys, version: ts, ..Default::default() },
                            no_rows
                        )
                        .await
                    )
                }
                _ => {
                    let limit = if from % 2 == 0 { 100 } else { 3 };
                    let reverse = to % 2 == 0;
                    let (start_key, end_key) = if reverse { (end, start) } else { (start, end) };
                    let more = if reverse { (from / 4, from / 2) } else { (to + 1, to + 4) };
                    let more = KeyRange { start_key: b(&key(more.0)), end_key: b(&key(more.1)) };
                    let request = ScanRequest {
                        context,
                        start_key,
                        end_key,
                        more_ranges: vec![more; usize::from(from % 3 == 0)],
                        limit,
                        reverse,
                        version: ts,
                        ..Default::default()
                    };
                    format!("{:?}", commands::scan(scheduler, &request, no_rows).await)
                }
            };
        }
        from_cache == from_engine && self.locking_reads_agree(from, to)
    }

    /// Returns whether the cache gives locking reads of some keys the engine's values, and covers its
    /// timestamps.
    fn locking_reads_agree(&self, from: usize, to: usize) -> bool {
        let scheduler = &self.harness.scheduler;
        let start_ts = Timestamp(self.ts + 1);
        let cache = view(&self.harness);
        let cache =
            cache.filter(|cache| scheduler.raft().check_cached_read(&Context::default(), &**cache).is_some());
        let mut engine = MvccReader::new(self.harness.kv.snapshot_now());
        let mut cached = MvccReader::new(self.harness.kv.snapshot_now()).with_cache(cache);
        let key_at = |index: usize| Key::from_raw(&b(&key(index)));
        let mut pairs = Vec::new();
        let mut newest_ts = Timestamp::ZERO;
        for key in (from..to).map(key_at) {
            let [(ts, value), (cached_ts, cached_value)] = [&mut engine, &mut cached].map(|reader| {
                let (ts, put) = reader.newest(&key, start_ts).unwrap();
                (ts, put.and_then(|put| reader.load_value(&key, &put).unwrap()))
            });
            if cached_ts < ts || cached_value != value {
                return false;
            }
            newest_ts = newest_ts.max(ts);
            pairs.extend(value.map(|value| (key.raw().clone(), value)));
        }
        let lower = key_at(from);
        let upper = key_at(to);
        let mut scanned = Vec::new();
        let scanned_ts =
            cached.scan_cached((lower.encoded(), upper.encoded()), start_ts, &mut |raw, value| {
                scanned.push((raw.clone(), value.clone()));
                true
            });
        scanned_ts.is_none_or(|ts| ts >= newest_ts && scanned == pairs)
    }

    /// Returns the number of mismatches and the number of keys read from the cache.
    async fn run(mut self) -> (usize, u64) {
        let mut mismatches = 0;
        for step in 0..600 {
            match self.rng.random_range(0..6) {
                0 if self.open.len() < 3 => self.prewrite().await,
                0..=1 => self.finish_one().await,
                2 if step % 20 == 0 => {
                    let cache = self.harness.scheduler.version_caches().get(RegionId::UNSET);
                    *self.harness.kv.cache_to_fill.lock() = cache.filter(|_| self.rng.random_bool(0.5));
                }
                3 if step % 10 == 0 => {
                    // Write between the snapshot and the end of a slow fill.
                    if let Some(cache) = self.harness.scheduler.version_caches().get(RegionId::UNSET)
                        && let Some(fill) = cache.fill(Vec::new())
                    {
                        let snapshot = self.harness.kv.snapshot_now();
                        self.prewrite().await;
                        self.finish_one().await;
                        fill.load(&snapshot).expect("the fill succeeds");
                    }
                }
                4 if step % 10 == 0 => {
                    let caches = self.harness.scheduler.version_caches();
                    caches.shrink_to(caches.used_bytes() * self.rng.random_range(0..4) / 4);
                }
                5 if step % 10 == 0 => {
                    // Write between the snapshot and the end of a slow load of single rows.
                    let caches = Arc::clone(self.harness.scheduler.version_caches());
                    if let Some(loader) = view(&self.harness).and_then(RowLoader::new) {
                        let snapshot = self.harness.kv.snapshot_now();
                        self.prewrite().await;
                        self.finish_one().await;
                        caches.shrink_to(caches.used_bytes() / 2);
                        let keys: Vec<Key> = (0..KEYS).map(|index| Key::from_raw(&b(&key(index)))).collect();
                        loader.load(&snapshot, &keys).expect("the load succeeds");
                    }
                }
                _ => mismatches += usize::from(!self.agrees().await),
            }
        }
        (mismatches + self.failed, self.harness.kv.cache_flow.total().1)
    }
}

#[tokio::test]
async fn cache_and_engine_agree() {
    let mut cached_keys = 0;
    for seed in 0..100 {
        let (mismatches, keys) = History::new(seed).run().await;
        assert_eq!(mismatches, 0, "seed {seed}");
        cached_keys += keys;
    }
    assert!(cached_keys > 100 * 150, "{cached_keys} keys were read from memory");
}

#[tokio::test]
async fn missed_notifications_are_detected() {
    let mut mismatches = 0;
    for seed in 0..10 {
        let history = History::new(seed);
        history.harness.kv.drops_notifications.store(true, Ordering::SeqCst);
        mismatches += history.run().await.0;
    }
    assert!(mismatches > 0);
}

#[tokio::test]
async fn cached_region_end_is_discarded_after_merge() {
    let harness = TxnHarness::new();
    harness.write(10, 11, ["a", "m", "x"].map(|key| mutation(Op::Put, key, "v")).into()).await;
    let count_pairs = async |version, keys: &[&str]| {
        let context = Some(at_epoch(version));
        let keys = keys.iter().map(|key| b(key)).collect();
        let request = BatchGetRequest { context, keys, version: 20, ..BatchGetRequest::default() };
        commands::batch_get(&harness.scheduler, &request, no_rows).await.unwrap().pairs.len()
    };
    harness.kv.set_end(b"m");
    for _ in 0..5 {
        assert_eq!(count_pairs(2, &["a"]).await, 1);
    }
    assert!(harness.kv.cache_flow.total().1 > 0, "the read is served from the cache");
    harness.kv.set_end(b"z");
    assert_eq!(count_pairs(3, &["a", "m"]).await, 2);
}

#[tokio::test]
async fn short_range_in_a_large_page_is_cached() {
    let harness = TxnHarness::new();
    harness.write(10, 11, ["a", "m", "x"].map(|key| mutation(Op::Put, key, "v")).into()).await;
    if let Some(cache) = harness.scheduler.version_caches().get(RegionId::UNSET) {
        cache.on_changes_missed();
    }
    let cached_before = harness.kv.cache_flow.total().1;
    let request = ScanRequest {
        start_key: b("a"),
        end_key: b("n"),
        limit: 2048,
        version: 20,
        ..ScanRequest::default()
    };
    for _ in 0..10 {
        let request = ScanRequest { max_bytes: 1, ..request.clone() };
        assert!(commands::scan(&harness.scheduler, &request, no_rows).await.unwrap().cut_short);
    }
    assert_eq!(harness.kv.cache_flow.total().1, cached_before, "a full page may be part of a long scan");
    for _ in 0..10 {
        assert_eq!(commands::scan(&harness.scheduler, &request, no_rows).await.unwrap().pairs.len(), 2);
    }
    assert!(harness.kv.cache_flow.total().1 > cached_before);
}

#[tokio::test]
async fn eviction_keeps_the_keys_that_are_read() {
    // The hand passes many keys in one step.
    const KEYS: usize = 1000;
    let harness = TxnHarness::new();
    harness.write(10, 11, (0..KEYS).map(|index| mutation(Op::Put, &key(index), "v")).collect()).await;
    let caches = harness.scheduler.version_caches();
    for index in 0..KEYS {
        harness.expect(&key(index), 20, Some("v")).await;
    }
    let cache = view(&harness).expect("the region has a cache");
    let is_cached = |index| cache.get(Key::from_raw(&b(&key(index))).encoded(), Timestamp(20)).is_ok();
    let target = caches.used_bytes() / 5;
    while caches.used_bytes() > target {
        caches.shrink_to(caches.used_bytes() - 1);
        // The check also marks the hot keys as read.
        assert!((KEYS / 2..KEYS).step_by(7).all(is_cached));
    }
    assert!((0..KEYS).filter(|index| is_cached(*index)).count() <= KEYS / 3);
}

#[tokio::test]
async fn rollback_at_an_old_version_does_not_restore_a_deleted_key() {
    let harness = TxnHarness::new();
    harness.write(10, 11, ["a", "k", "z"].map(|key| mutation(Op::Put, key, "v")).into()).await;
    harness.write(20, 21, vec![mutation(Op::Del, "k", "")]).await;
    let cache = harness.scheduler.version_caches().create(RegionId::UNSET).unwrap();
    assert!(harness.scheduler.raft().set_record_observer(RegionId::UNSET, Arc::clone(&cache) as _));
    cache.on_changes_missed();
    cache.fill(Vec::new()).unwrap().load(&harness.kv.snapshot_now()).unwrap();
    harness.expect("k", 30, None).await;
    let request = CleanupRequest { key: b("k"), start_version: 11, ..CleanupRequest::default() };
    commands::cleanup(&harness.scheduler, &request).await.unwrap();
    harness.expect("k", 30, None).await;
}

#[tokio::test]
async fn locking_scans_fill_the_cache() {
    let harness = TxnHarness::with_rows(&["b", "c", "d", "e"]).await;
    for _ in 0..5 {
        assert_eq!(harness.grant(scan(20, "a", "z")).await.entries.len(), 4);
    }
    let cache = view(&harness).expect("the region has a cache");
    let lower = Key::from_raw(&b("a"));
    let upper = Key::from_raw(&b("z"));
    let scanned = cache.scan_newest((lower.encoded(), upper.encoded()), Timestamp(20), &mut |_, _| true);
    assert_eq!(scanned, Ok(Timestamp(6)));
}

#[tokio::test]
async fn stalled_request_misses_after_a_split_and_a_fill() {
    let harness = TxnHarness::with_rows(&["b", "m", "x"]).await;
    let cache = harness.scheduler.version_caches().create(RegionId::UNSET).unwrap();
    let stalled = Arc::clone(&cache).view(&at_epoch(1));
    harness.kv.set_end(b"m");
    let keys = ["a", "m", "z"].map(|key| Key::from_raw(&b(key)));
    let lower = keys[0].encoded();
    let split = keys[1].encoded();
    let upper = keys[2].encoded();
    let ts = Timestamp(20);
    for _ in 0..5 {
        harness.scheduler.cache_filler().on_misses(&at_epoch(2), vec![lower.to_vec()], MissKind::Scan);
    }
    let hits = |view: &CacheView| {
        [
            view.scan(lower, upper, ts, &mut |_, _| true).is_ok(),
            view.scan_reverse(lower, split, ts, &mut |_, _| true).is_ok(),
            view.scan_newest((lower, split), ts, &mut |_, _| true).is_ok(),
            view.get(split, ts).is_ok(),
            view.get_all(&keys, ts)[1].is_ok(),
            view.locks(split, &mut Cursor::default()).is_some(),
            view.newest(lower, ts, &mut Cursor::default()).is_some(),
            view.newest_record(lower, ts).is_some(),
        ]
    };
    assert_eq!(hits(&stalled), [false; 8]);
    assert_eq!(hits(&cache.view(&at_epoch(2))), [true; 8]);
}

#[tokio::test]
async fn cached_gap_does_not_hide_a_rollback_from_a_late_lock_request() {
    let harness = TxnHarness::with_rows(&["a"]).await;
    harness.rollback(20, &["k"]).await.unwrap();
    let cache = harness.scheduler.version_caches().create(RegionId::UNSET).unwrap();
    assert!(harness.scheduler.raft().set_record_observer(RegionId::UNSET, Arc::clone(&cache) as _));
    cache.fill(Vec::new()).unwrap().load(&harness.kv.snapshot_now()).unwrap();
    let newest = view(&harness).unwrap().newest(
        Key::from_raw(&b("k")).encoded(),
        Timestamp(30),
        &mut Cursor::default(),
    );
    assert_eq!(newest, Some((Timestamp(20), None)));
    assert!(commands::lock_read(&harness.scheduler, &exclusive(20, &["k"])).await.is_err());
}

#[tokio::test]
async fn cache_serves_only_inserts_that_start_after_all_records_of_their_key() {
    let harness = TxnHarness::with_rows(&["a", "k"]).await;
    harness.write(20, 25, vec![mutation(Op::Del, "k", "")]).await;
    harness.rollback(27, &["m"]).await.unwrap();
    let cache = harness.scheduler.version_caches().create(RegionId::UNSET).unwrap();
    assert!(harness.scheduler.raft().set_record_observer(RegionId::UNSET, Arc::clone(&cache) as _));
    cache.on_changes_missed();
    let mut from = Some(Vec::new());
    while let Some(key) = from {
        from = cache.fill(key).unwrap().load(&harness.kv.snapshot_now()).unwrap();
    }
    // Unlike the records above, this one gets an entry.
    harness.rollback(40, &["n"]).await.unwrap();
    let insert = |start_ts, key| prewrite_request(start_ts, vec![mutation(Op::Insert, key, "new")]);
    for (start_ts, key) in [(23, "k"), (27, "m"), (40, "n")] {
        assert!(harness.prewrite(insert(start_ts, key)).await.unwrap_err().conflict.is_some(), "{key}");
    }
    assert!(harness.prewrite(insert(41, "a")).await.unwrap_err().already_exist.is_some());
    let mut reader = MvccReader::new(harness.kv.snapshot_now()).with_cache(view(&harness));
    assert!(reader.is_known_absent(&Key::from_raw(&b("k")), Timestamp(28)));
    harness.prewrite(insert(28, "k")).await.unwrap();
}

#[tokio::test]
async fn racing_misses_create_one_cache() {
    let harness = TxnHarness::new();
    let create = || harness.scheduler.version_caches().create(RegionId::UNSET).unwrap();
    let first = create();
    assert!(Arc::ptr_eq(&first, &create()));
}
