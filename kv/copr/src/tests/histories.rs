//! Randomized tests that compare cached scans with uncached ones under interleaved writes.

use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_kv_txn::commands;
use rutile_kv_txn::gc::collect_garbage;
use rutile_kv_txn::mvcc::key::Key;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{BatchRollbackRequest, DeleteRangeRequest};

use super::*;

const ROWS: i64 = 6_000;

/// Returns all rows of a scan and its statistics, or the start timestamp of a blocking lock.
async fn scan(
    store: &Store,
    mut request: coprocessor::Request,
) -> Result<(Vec<Vec<Datum>>, copr::Summary), u64> {
    let mut all_rows = Vec::new();
    let mut stats = copr::Summary::default();
    loop {
        let response = store.send(request.clone()).await;
        if let Some(lock) = response.locked {
            return Err(lock.lock_version);
        }
        let rows = decode_rows(&response);
        all_rows.extend(rows);
        let summary = copr::Answer::decode(response.data).unwrap().summary.unwrap_or_default();
        stats.scanned_keys += summary.scanned_keys;
        stats.kept_keys += summary.kept_keys;
        stats.filed_keys += summary.filed_keys;
        stats.skipped_keys += summary.skipped_keys;
        let Some(covered) = response.range else { return Ok((all_rows, stats)) };
        request.ranges.retain(|range| range.end > covered.end);
        request.ranges[0].start = covered.end.max(request.ranges[0].start.clone());
    }
}

/// A prewritten transaction that has not finished.
struct PrewrittenTxn {
    start_ts: u64,
    commit_ts: Option<u64>,
    rows: Vec<(i64, Bytes)>,
}

struct History {
    store: Store,
    uncached: Store,
    rng: StdRng,
    now: u64,
    safe_point: u64,
    open: Vec<PrewrittenTxn>,
    /// The handle after the last row.
    next: i64,
}

impl History {
    async fn new(seed: u64) -> History {
        let store = store_with_rows(ROWS).await;
        let plain = store.without_cache();
        let rng = StdRng::seed_from_u64(seed);
        let open = Vec::new();
        History { store, uncached: plain, rng, now: 100, safe_point: 20, open, next: ROWS + 1 }
    }

    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Generates writes to rows `step` apart that no open transaction has locked.
    fn rows(&mut self, count: i64, step: i64) -> Vec<(i64, Bytes)> {
        let first = self.rng.random_range(1..self.next);
        let value = self.rng.random_range(0..20);
        let is_removal = self.rng.random_bool(0.3);
        let text = if self.rng.random_bool(0.5) { "changed".to_owned() } else { "longer".repeat(60) };
        let row = |handle| (handle, if is_removal { Bytes::new() } else { encode_row(value, &text) });
        let is_locked = |open: &PrewrittenTxn, handle| open.rows.iter().any(|(locked, _)| *locked == handle);
        let is_free =
            |handle: &i64| *handle < self.next && !self.open.iter().any(|open| is_locked(open, *handle));
        (0..count).map(|at| first + at * step).filter(is_free).map(row).collect()
    }

    async fn write(&mut self, rows: &[(i64, Bytes)]) {
        if !rows.is_empty() {
            let start = self.tick();
            let commit = self.tick();
            self.store.write(start, commit, rows).await;
        }
    }

    async fn change(&mut self) {
        match self.rng.random_range(0..24) {
            0..8 => {
                let count = self.rng.random_range(1..6);
                let step = self.rng.random_range(1..2000);
                let rows = self.rows(count, step);
                self.write(&rows).await;
            }
            8 => {
                let count = self.rng.random_range(100..300);
                let rows = self.rows(count, 1);
                self.write(&rows).await;
            }
            9..12 => {
                let count = self.rng.random_range(1..400);
                let rows: Vec<_> =
                    (self.next..self.next + count).map(|h| (h, encode_row(h, "new"))).collect();
                self.next += count;
                self.write(&rows).await;
            }
            12 | 13 if self.open.len() < 3 => {
                let count = self.rng.random_range(1..4);
                let rows = self.rows(count, 100);
                if !rows.is_empty() {
                    let start_ts = self.tick();
                    self.store.prewrite(start_ts, &rows).await;
                    self.open.push(PrewrittenTxn { start_ts, commit_ts: None, rows });
                }
            }
            14 => {
                // Fix its commit timestamp now, so that it commits after transactions with later timestamps.
                let now = self.tick();
                if let Some(open) = self.open.iter_mut().find(|open| open.commit_ts.is_none()) {
                    open.commit_ts = Some(now);
                }
            }
            15..21 if !self.open.is_empty() => {
                let index = self.rng.random_range(0..self.open.len());
                self.finish_txn(index).await;
            }
            // Skip this when untracked writes are being injected, because it would reset that flag.
            21 if !self.store.kv.skip_change_tracking.load(Ordering::Relaxed) => {
                let rows = self.rows(3, 500);
                self.store.kv.set_untracked_writes(true);
                self.write(&rows).await;
                self.store.kv.set_untracked_writes(false);
            }
            22 => {
                let start = self.rng.random_range(1..ROWS);
                let count = self.rng.random_range(1..200);
                let range = DeleteRangeRequest {
                    start_key: key(start),
                    end_key: key(start + count),
                    ..DeleteRangeRequest::default()
                };
                let is_free =
                    |open: &PrewrittenTxn| open.rows.iter().all(|(h, _)| !(start..start + count).contains(h));
                if self.open.iter().all(is_free) {
                    commands::delete_range(&self.store.txns, &range).await.unwrap();
                }
            }
            23 if self.open.is_empty() => self.collect_garbage().await,
            _ => {}
        }
    }

    /// Commits or rolls back an open transaction.
    async fn finish_txn(&mut self, index: usize) {
        let open = self.open.swap_remove(index);
        if self.rng.random_bool(0.2) {
            let keys = open.rows.iter().map(|(handle, _)| key(*handle)).collect();
            let request = BatchRollbackRequest {
                start_version: open.start_ts,
                keys,
                ..BatchRollbackRequest::default()
            };
            commands::batch_rollback(&self.store.txns, &request).await.unwrap();
        } else {
            let commit_ts = open.commit_ts.unwrap_or(self.now + 1);
            self.now = self.now.max(commit_ts);
            self.store.commit(open.start_ts, commit_ts, &open.rows).await;
        }
    }

    async fn collect_garbage(&mut self) {
        self.safe_point = self.rng.random_range(self.safe_point..=self.now);
        let safe_point = Timestamp(self.safe_point);
        self.store.txns.timestamps().raise_safe_point(safe_point);
        let first = self.rng.random_range(1..self.next);
        let keys: Vec<Key> = (first..first + 500).map(|handle| Key::from_raw(&key(handle))).collect();
        while collect_garbage(&self.store.txns, &Context::default(), &keys, safe_point).await.unwrap() {}
    }

    /// Generates a scan with random columns, ranges and timestamp.
    fn random_request(&mut self) -> coprocessor::Request {
        let old = self.rng.random_range(self.safe_point..=self.now);
        let ts = if self.rng.random_bool(0.3) { old } else { self.tick() };
        let steps = match self.rng.random_range(0..5) {
            0 => vec![StoreStep::Filter(vec![call("=", vec![column(1), Expr::int(3)])])],
            1 => vec![
                StoreStep::Filter(vec![call("<", vec![column(0), Expr::int(5000)])]),
                StoreStep::Project(vec![column(2)]),
            ],
            _ => Vec::new(),
        };
        let mut columns = spec().columns.clone();
        if steps.is_empty() {
            columns.retain(|_| self.rng.random_bool(0.6));
        }
        let scan = Arc::new(ScanSpec { source: ScanSource::Rows, columns });
        let mut scan_request = request_with_scan(scan, steps, false, ts);
        if self.rng.random_bool(0.8) {
            // Act like a client that has checked these transactions and knows that they will commit later.
            let undecided = self.open.iter().filter(|open| open.commit_ts.is_none());
            let resolved_locks = undecided.map(|open| open.start_ts).collect();
            scan_request.context = Some(Context { resolved_locks, ..Context::default() });
        }
        if self.rng.random_bool(0.3) {
            let start = self.rng.random_range(1..ROWS);
            let end = self.rng.random_range(start..=ROWS);
            scan_request.ranges = vec![coprocessor::KeyRange { start: key(start), end: key(end) }];
        } else if self.rng.random_bool(0.2) {
            // A lookup of many short ranges.
            let step = self.rng.random_range(5..400);
            let len = self.rng.random_range(1..5);
            let range = |start| coprocessor::KeyRange { start: key(start), end: key(start + len) };
            scan_request.ranges = (1..self.next).step_by(step).map(range).collect();
        }
        scan_request
    }

    /// Compares cached scans with uncached ones. Returns how many scans used the cache and how many reread
    /// only changed rows, or the first round that differed.
    async fn run(mut self, rounds: usize) -> Result<(usize, usize), usize> {
        let mut cached = 0;
        let mut patched = 0;
        for round in 0..rounds {
            for _ in 0..self.rng.random_range(0..3) {
                self.change().await;
            }
            let scan_request = self.random_request();
            let got = scan(&self.store, scan_request.clone()).await;
            let expected = scan(&self.uncached, scan_request).await;
            let stats = got.as_ref().map_or(copr::Summary::default(), |(_, cost)| *cost);
            if got.map(|(rows, _)| rows) != expected.map(|(rows, _)| rows) {
                return Err(round);
            }
            cached += usize::from(stats.kept_keys > 0);
            let read = stats.scanned_keys - stats.kept_keys;
            patched += usize::from(stats.kept_keys > 0 && (1..500).contains(&read));
        }
        assert_eq!(self.uncached.endpoint.column_cache_bytes(), 0);
        Ok((cached, patched))
    }
}

#[tokio::test]
async fn cached_scans_match_the_engine() {
    let mut all = (0, 0);
    for seed in 0..3 {
        match History::new(seed).await.run(80).await {
            Ok((cached, patched)) => all = (all.0 + cached, all.1 + patched),
            Err(round) => panic!("seed {seed}: results differ in round {round}"),
        }
    }
    assert!(all.0 > 80 && all.1 > 20, "(cached, patched) scans: {all:?}");
}

#[tokio::test]
async fn untracked_write_is_detected() {
    let history = History::new(1).await;
    history.store.kv.skip_change_tracking.store(true, Ordering::Relaxed);
    assert!(history.run(80).await.is_err());
}

#[tokio::test]
async fn spilled_columns_match_the_engine() {
    let mut history = History::new(4).await;
    history.store = history.store.with_cache_capacity(1, 64 << 20);
    let (cached, _) = history.run(80).await.unwrap();
    assert!(cached > 20, "cached scans: {cached}");
}

#[tokio::test]
async fn corrupt_spill_file_falls_back_to_the_engine() {
    let store = store_with_rows(ROWS).await.with_cache_capacity(1, 64 << 20);
    let all = async |ts| scan(&store, request(Vec::new(), false, ts)).await.unwrap();
    let (expected, _) = all(100).await;
    all(101).await;
    assert_eq!(all(102).await.1.filed_keys, ROWS as u64);
    store.endpoint.cache.files.corrupt();
    let (got, cost) = all(103).await;
    assert_eq!((got == expected, cost.kept_keys), (true, 0));
    assert_eq!(all(104).await.1.filed_keys, ROWS as u64);
}

#[tokio::test]
async fn blocks_without_a_passing_row_are_skipped() {
    let store = store_with_rows(ROWS).await;
    let last =
        || request(vec![StoreStep::Filter(vec![call("=", vec![column(0), Expr::int(ROWS)])])], false, 100);
    for _ in 0..2 {
        scan(&store, last()).await.unwrap();
    }
    let (rows, cost) = scan(&store, last()).await.unwrap();
    assert_eq!(rows.len(), 1);
    assert!(cost.skipped_keys >= 4096, "{cost:?}");
}

/// Reuses cached responses as a client does and compares them with uncached scans. Returns the number of
/// hits, or `None` if one was wrong. With `ignore_ts`, responses are also reused for older snapshots.
async fn count_cache_hits(ignore_ts: bool) -> Option<usize> {
    let mut history = History::new(5).await;
    let mut cached: Option<(u64, coprocessor::Response)> = None;
    let mut used: usize = 0;
    for round in 0..300 {
        if round % 3 == 0 {
            history.change().await;
        }
        let coprocessor::Request { start_ts, context, .. } = history.random_request();
        let scan_request = coprocessor::Request { context, ..request(Vec::new(), false, start_ts) };
        let candidate =
            cached.clone().filter(|(ts, _)| ignore_ts || *ts <= start_ts).map(|(_, response)| response);
        let cache_if_match_version = candidate.as_ref().map_or(0, |response| response.cache_last_version);
        let again =
            coprocessor::Request { is_cache_enabled: true, cache_if_match_version, ..scan_request.clone() };
        let response = history.store.send(again).await;
        if response.is_cache_hit {
            scan(&history.uncached, scan_request)
                .await
                .ok()
                .filter(|(rows, _)| *rows == decode_rows(&candidate.unwrap()))?;
            used += 1;
        } else if response.can_be_cached && response.range.is_none() {
            cached = Some((start_ts, response));
        }
    }
    Some(used)
}

#[tokio::test]
async fn cached_responses_are_valid_while_the_region_is_unchanged() {
    assert!(count_cache_hits(false).await > Some(20));
    assert_eq!(count_cache_hits(true).await, None);
}
