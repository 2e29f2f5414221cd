//! Tests of locking reads: what they return, what they lock, and how they wait.

use futures::FutureExt;
use rutile_kv_engine::Cf;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::lock_read_request::{AbsentKey, Key, OnConflict, Scan};
use rutile_proto::kvrpcpb::update_locks_request::Action;
use rutile_proto::kvrpcpb::*;
use tokio::task::JoinHandle;

use super::pessimistic::{pessimistic_prewrite, wait_for_waiters};
use super::{TxnHarness, b, lock_request, mutation, prewrite_request, put};
use crate::commands;

/// A TTL that outlasts every test.
pub const TTL_MS: u64 = 3_600_000;

fn request(start_ts: u64) -> LockReadRequest {
    LockReadRequest {
        start_version: start_ts,
        for_update_ts: start_ts,
        lock_ttl: TTL_MS,
        range_lock_id: 1,
        on_conflict: OnConflict::Stop as i32,
        ..Default::default()
    }
}

fn keys_with(start_ts: u64, keys: &[&str], shared: bool, absent: AbsentKey) -> LockReadRequest {
    let key = |key: &&str| Key { key: b(key), shared, absent: absent as i32, ..Default::default() };
    LockReadRequest { keys: keys.iter().map(key).collect(), ..request(start_ts) }
}

/// Builds a request for exclusive locks and write intents that does not wait.
pub fn exclusive(start_ts: u64, keys: &[&str]) -> LockReadRequest {
    keys_with(start_ts, keys, false, AbsentKey::WriteIntent)
}

/// Builds a request for shared locks and gap locks that does not wait.
pub fn shared(start_ts: u64, keys: &[&str]) -> LockReadRequest {
    keys_with(start_ts, keys, true, AbsentKey::Gap)
}

/// Builds an exclusive forward scan that does not wait.
pub fn scan(start_ts: u64, start: &str, end: &str) -> LockReadRequest {
    scan_with(start_ts, start, end, |_| ())
}

fn scan_with(start_ts: u64, start: &str, end: &str, change: impl FnOnce(&mut Scan)) -> LockReadRequest {
    let mut scan = Scan { start_key: b(start), end_key: b(end), limit: 100, ..Default::default() };
    change(&mut scan);
    LockReadRequest { scan: Some(scan), ..request(start_ts) }
}

pub fn range(start: &str, end: &str) -> RangeLock {
    RangeLock { id: 1, start_key: b(start), end_key: b(end), grant: 0 }
}

/// Removes the random grants from range locks.
fn ungranted(locks: Vec<RangeLock>) -> Vec<RangeLock> {
    locks.into_iter().map(|lock| RangeLock { grant: 0, ..lock }).collect()
}

/// Renders each entry as `key=value`, with `-` for an absent key and a trailing `!` for a skipped one.
fn entries(response: &LockReadResponse) -> Vec<String> {
    let render = |entry: &lock_read_response::Entry| {
        let value = if entry.exists { &entry.value[..] } else { &b"-"[..] };
        format!(
            "{}={}{}",
            entry.key.escape_ascii(),
            value.escape_ascii(),
            if entry.skipped { "!" } else { "" }
        )
    };
    response.entries.iter().map(render).collect()
}

impl TxnHarness {
    /// Creates a harness in which each key has the value `1`, committed at 6.
    pub async fn with_rows(keys: &[&str]) -> Self {
        let s = TxnHarness::new();
        s.write(5, 6, keys.iter().map(|key| put(key, "1")).collect()).await;
        s
    }

    /// Sends a request that must not be blocked.
    pub async fn grant(&self, req: LockReadRequest) -> LockReadResponse {
        let response = commands::lock_read(&self.scheduler, &req).await.unwrap();
        assert!(response.blocked_by.is_none() && response.error.is_none(), "{response:?}");
        response
    }

    /// Sends a request and returns the transaction that blocks it.
    pub async fn blocker(&self, req: LockReadRequest) -> Option<u64> {
        commands::lock_read(&self.scheduler, &req).await.unwrap().blocked_by.map(|info| info.lock_version)
    }

    pub async fn update(
        &self,
        start_ts: u64,
        action: Action,
        keys: &[&str],
        ranges: &[RangeLock],
    ) -> Result<(), KeyError> {
        let req = UpdateLocksRequest {
            start_version: start_ts,
            action: action as i32,
            keys: keys.iter().map(|key| b(key)).collect(),
            range_locks: ranges.to_vec(),
            lock_ttl: 2 * TTL_MS,
            ..Default::default()
        };
        commands::update_locks(&self.scheduler, &req).await.map(drop).map_err(|error| error.split().unwrap())
    }

    async fn release(&self, start_ts: u64, keys: &[&str]) {
        self.update(start_ts, Action::Release, keys, &[range("", "")]).await.unwrap();
    }

    /// Repeats a waiting request in the background, as a client does, until it is granted or fails.
    fn spawn_lock_read(&self, req: LockReadRequest) -> JoinHandle<Result<LockReadResponse, KeyError>> {
        let scheduler = self.scheduler.clone();
        let mut req =
            LockReadRequest { on_conflict: OnConflict::Wait as i32, wait_timeout_ms: TTL_MS, ..req };
        tokio::spawn(async move {
            loop {
                let mut response =
                    commands::lock_read(&scheduler, &req).await.map_err(|error| error.split().unwrap())?;
                if response.wait_ticket == 0 {
                    return response.error.take().map_or(Ok(response), |error| Err(*error));
                }
                req.wait_ticket = response.wait_ticket;
            }
        })
    }

    /// Like `spawn_lock_read`, but returns once the request is queued.
    async fn queue(&self, req: LockReadRequest) -> JoinHandle<Result<LockReadResponse, KeyError>> {
        let waiters = self.scheduler.lock_wait().waiter_count();
        let handle = self.spawn_lock_read(req);
        wait_for_waiters(self, waiters + 1).await;
        handle
    }

    fn waits(&self) -> Vec<(u64, u64)> {
        self.scheduler.lock_wait().all_waits().iter().map(|wait| (wait.txn, wait.wait_for_txn)).collect()
    }
}

#[tokio::test]
async fn large_transaction_is_reported_before_the_wait() {
    let s = TxnHarness::new();
    s.prewrite(PrewriteRequest { txn_size: 256, ..prewrite_request(10, vec![put("a", "1")]) }).await.unwrap();
    let req = LockReadRequest {
        on_conflict: OnConflict::Wait as i32,
        wait_timeout_ms: TTL_MS,
        ..exclusive(20, &["a"])
    };
    let first = commands::lock_read(&s.scheduler, &req)
        .into_future()
        .now_or_never()
        .expect("the first request does not wait")
        .unwrap();
    assert_eq!(first.blocked_by.map(|lock| lock.lock_version), Some(10));
    assert_ne!(first.wait_ticket, 0);
    let resumed = LockReadRequest { wait_ticket: first.wait_ticket, ..req };
    assert!(commands::lock_read(&s.scheduler, &resumed).into_future().now_or_never().is_none());
}

#[tokio::test]
async fn keys_return_the_newest_data_and_commit_after_it() {
    let s = TxnHarness::new();
    s.write(20, 2_000_000, vec![put("a", "new")]).await;
    let response = s.grant(exclusive(10, &["a", "x"])).await;
    assert_eq!(
        (entries(&response), response.newest_commit_ts),
        (vec!["=new".to_owned(), "=-".to_owned()], 2_000_000)
    );
    assert!(s.locks(u64::MAX).await.iter().all(|lock| lock.primary_lock == b("a")));
    let prewrite =
        PrewriteRequest { try_one_pc: true, ..pessimistic_prewrite(10, 10, vec![put("a", "newer")]) };
    assert!(s.prewrite(prewrite).await.unwrap().one_pc_commit_ts > 2_000_000);
}

#[tokio::test]
async fn keys_are_locked_up_to_the_first_conflict() {
    let s = TxnHarness::with_rows(&["a", "b", "c"]).await;
    s.grant(exclusive(10, &["b"])).await;
    let response = s.spawn_lock_read(exclusive(20, &["a", "b", "c"])).await.unwrap().unwrap();
    assert_eq!((response.entries.len(), response.blocked_by.unwrap().key), (1, b("b")));
    let skipping =
        LockReadRequest { on_conflict: OnConflict::Skip as i32, ..exclusive(30, &["a", "b", "c"]) };
    let response = s.grant(skipping).await;
    assert_eq!(entries(&response), ["=1!", "=1!", "=1"]);
    assert_eq!(response.skipped_locks.len(), 2);
}

#[tokio::test]
async fn blind_write_intents_conflict_without_being_read() {
    let s = TxnHarness::with_rows(&["a", "b", "c"]).await;
    s.grant(scan(10, "c", "")).await;
    let blind = |keys: &[&str]| LockReadRequest { blind: true, ..exclusive(20, keys) };
    assert_eq!(entries(&s.grant(blind(&["a", "b"])).await), ["=1", "=-"], "only the primary is read");
    assert_eq!(s.blocker(shared(30, &["b"])).await, Some(20));
    for key in ["c", "x"] {
        assert_eq!(s.blocker(blind(&["a", key])).await, Some(10));
    }
}

#[tokio::test]
async fn gap_locks_block_only_writes() {
    let s = TxnHarness::with_rows(&["a"]).await;
    assert_eq!(ungranted(s.grant(shared(10, &["x"])).await.range_locks), [range("x", "x\0")]);
    s.grant(scan(11, "w", "")).await;
    assert!(s.grant(keys_with(12, &["x"], false, AbsentKey::Ignore)).await.range_locks.is_empty());
    assert_eq!(s.blocker(exclusive(10, &["x"])).await, Some(11));
    assert!(s.lock(lock_request(20, 20, &["x"])).await.unwrap_err().locked.unwrap().unresolvable);
    assert!(
        s.prewrite(prewrite_request(20, vec![put("y", "1")])).await.unwrap_err().locked.unwrap().unresolvable
    );
    s.release(11, &[]).await;
    s.grant(exclusive(10, &["x"])).await;
    assert_eq!(s.blocker(scan(11, "w", "")).await, Some(10), "a scan waits for an uncommitted insert");
    assert_eq!(s.blocker(shared(11, &["x"])).await, Some(10));
}

#[tokio::test]
async fn range_lock_covers_existing_keys_in_its_mode() {
    let s = TxnHarness::with_rows(&["b", "m"]).await;
    s.grant(scan_with(10, "a", "c", |scan| scan.shared = true)).await;
    s.grant(scan_with(10, "l", "n", |scan| scan.limit = 0)).await;
    s.grant(shared(20, &["b"])).await;
    s.grant(scan_with(21, "", "m", |scan| scan.shared = true)).await;
    assert_eq!(s.blocker(scan_with(22, "c", "", |scan| scan.limit = 0)).await, Some(10));
    assert_eq!(s.blocker(shared(22, &["m"])).await, Some(10));
    assert_eq!(s.blocker(exclusive(10, &["b"])).await, Some(20));
}

#[tokio::test]
async fn limited_scan_locks_only_what_it_read() {
    let s = TxnHarness::with_rows(&["b", "d", "f", "h"]).await;
    let forward = s.grant(scan_with(10, "a", "", |scan| scan.limit = 2)).await;
    assert_eq!(entries(&forward), ["b=1", "d=1"]);
    assert_eq!(
        (ungranted(forward.range_locks), forward.resume_key),
        (vec![range("a", "d\0")], Some(b("d\0")))
    );
    let reverse = s.grant(scan_with(20, "", "", |scan| (scan.limit, scan.reverse) = (1, true))).await;
    assert_eq!(entries(&reverse), ["h=1"]);
    assert_eq!((ungranted(reverse.range_locks), reverse.resume_key), (vec![range("h", "")], Some(b("h"))));
    s.grant(exclusive(30, &["e", "f", "g"])).await;
    s.update(10, Action::Release, &[], &[range("b\0", "d\0")]).await.unwrap();
    s.grant(exclusive(30, &["c", "d"])).await;
    assert_eq!(s.blocker(exclusive(30, &["b"])).await, Some(10));
}

#[tokio::test]
async fn scan_pages_through_many_versions_deletions_and_locks() {
    let names: Vec<String> = (10..60).map(|i| format!("k{i}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let s = TxnHarness::with_rows(&names).await;
    s.write(7, 8, names[1..40].iter().map(|key| mutation(Op::Del, key, "")).collect()).await;
    for ts in (10..40).step_by(2) {
        s.write(ts, ts + 1, vec![put("k10", "2"), mutation(Op::Lock, "k59", "")]).await;
    }
    // Shared locks on absent keys are examined, but do not conflict with a scan.
    let mut absent = lock_request(45, 45, &names[1..12]);
    absent.mutations.iter_mut().for_each(|m| m.op = Op::SharedPessimisticLock as i32);
    s.lock(absent).await.unwrap();
    for reverse in [false, true] {
        let mut req = scan_with(50, "", "", |scan| scan.reverse = reverse);
        let mut seen = Vec::new();
        let mut newest = 0;
        loop {
            let response = s.grant(req.clone()).await;
            seen.extend(entries(&response));
            newest = newest.max(response.newest_commit_ts);
            let (Some(scan), Some(resume_key)) = (&mut req.scan, response.resume_key) else { break };
            *(if reverse { &mut scan.end_key } else { &mut scan.start_key }) = resume_key;
        }
        let mut expected = vec!["k10=2".to_owned()];
        expected.extend(names[40..].iter().map(|key| format!("{key}=1")));
        if reverse {
            expected.reverse();
        }
        assert_eq!((seen, newest), (expected, 39));
        for key in ["a", "k30", "z"] {
            assert_eq!(s.blocker(exclusive(60, &[key])).await, Some(50));
        }
        s.release(50, &[]).await;
    }
}

#[tokio::test]
async fn range_lock_passes_committed_locks_unless_their_rows_matter() {
    let s = TxnHarness::with_rows(&["a", "b"]).await;
    let writes = ["a", "b", "c", "d", "e"].map(|key| put(key, "2")).to_vec();
    s.prewrite(prewrite_request(10, writes)).await.unwrap();
    s.commit(10, 15, &["a"]).await.unwrap();
    let passing = |start_ts, start: &str, limit| {
        scan_with(start_ts, start, "", |scan| (scan.limit, scan.committed_txns) = (limit, vec![10]))
    };
    assert_eq!(s.blocker(scan_with(20, "b", "", |scan| scan.limit = 0)).await, Some(10));
    assert_eq!(s.blocker(passing(20, "b", 1)).await, Some(10), "the entry would be outdated");

    // Each request passes a limited number of locks.
    let mut pages = 0;
    let mut start = Some(b("b"));
    while let Some(key) = start {
        start = s.grant(passing(20, std::str::from_utf8(&key).unwrap(), 0)).await.resume_key;
        pages += 1;
    }
    assert!(pages > 1);
    assert_eq!(s.blocker(exclusive(30, &["x"])).await, Some(20));

    // The inserted row has no version yet, but two exclusive range locks on it would conflict.
    assert_eq!(s.blocker(passing(30, "d", 0)).await, Some(10));
    s.commit(10, 15, &["b", "c", "d", "e"]).await.unwrap();
    assert_eq!(s.blocker(passing(30, "d", 0)).await, Some(20));
}

#[tokio::test]
async fn paging_through_a_transaction_examines_the_locks_of_others_a_bounded_number_of_times() {
    const KEYS: usize = 40;
    for (stored_prefix, memory_prefix) in [("a", "b"), ("b", "a")] {
        let s = TxnHarness::new();
        let writes = (0..KEYS).map(|i| put(&format!("{stored_prefix}{i:02}"), "1")).collect();
        s.prewrite(prewrite_request(10, writes)).await.unwrap();
        for i in 0..KEYS {
            s.grant(exclusive(20, &[&format!("{memory_prefix}{i:02}")])).await;
        }
        let reader = s.scheduler.unlatched_reader(&Context::default()).await.unwrap();
        for start_ts in [Timestamp(10), Timestamp(20)] {
            let examined = std::cell::Cell::new(0);
            let mut found = 0;
            let mut rest = Some(Vec::new());
            while let Some(start) = rest {
                let page = reader.lock_page(&start, |lock| {
                    examined.set(examined.get() + 1);
                    lock.start_ts == start_ts
                });
                let page = page.unwrap();
                found += page.locks.len();
                rest = page.rest;
            }
            assert_eq!(found, KEYS);
            assert!(examined.get() <= 4 * KEYS, "{} locks were examined", examined.get());
        }
    }
}

#[tokio::test]
async fn skipping_scan_locks_neither_the_key_nor_the_gap_before_it() {
    let s = TxnHarness::with_rows(&["b", "d", "f"]).await;
    s.grant(exclusive(10, &["d", "x"])).await;
    let response =
        s.grant(LockReadRequest { on_conflict: OnConflict::Skip as i32, ..scan(20, "a", "z") }).await;
    assert_eq!(entries(&response), ["b=1", "d=1!", "f=1", "x=-!"]);
    assert_eq!(ungranted(response.range_locks), [range("a", "b\0"), range("d\0", "f\0"), range("x\0", "z")]);
}

#[tokio::test]
async fn waiting_scan_holds_the_gap_and_reads_what_was_committed() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(exclusive(10, &["m"])).await;
    let waiting = s.queue(scan(20, "c", "z")).await;
    assert_eq!(s.blocker(exclusive(30, &["d"])).await, Some(20));
    s.prewrite(pessimistic_prewrite(10, 10, vec![put("m", "2")])).await.unwrap();
    s.commit(10, 40, &["m"]).await.unwrap();
    let response = waiting.await.unwrap().unwrap();
    assert_eq!(entries(&response), ["m=2"]);
    assert_eq!((ungranted(response.range_locks), response.resume_key), (vec![range("c", "z")], None));
}

#[tokio::test]
async fn scan_waits_for_a_write_in_flight() {
    let s = TxnHarness::with_rows(&["a"]).await;
    let insert = PrewriteRequest { try_one_pc: true, ..prewrite_request(10, vec![put("m", "2")]) };
    let (written, response) = tokio::join!(biased; s.prewrite(insert), s.grant(scan(20, "", "")));
    written.unwrap();
    assert_eq!(entries(&response), ["a=1", "m=2"]);
}

#[tokio::test]
async fn waiters_are_served_in_order_and_newcomers_do_not_barge() {
    let s = TxnHarness::with_rows(&["k"]).await;
    s.grant(shared(10, &["k"])).await;
    let writer = s.queue(exclusive(20, &["k"])).await;
    assert_eq!(s.blocker(shared(25, &["k"])).await, Some(20));
    let readers = [
        s.queue(shared(30, &["k"])).await,
        s.queue(scan_with(31, "k", "l", |scan| scan.shared = true)).await,
    ];
    let last = s.queue(exclusive(40, &["k"])).await;
    assert_eq!(s.waits(), [(20, 10), (30, 20), (31, 20), (40, 10)]);
    s.release(10, &["k"]).await;
    let barging = s.prewrite(prewrite_request(50, vec![put("k", "2")])).await;
    assert_eq!(barging.unwrap_err().locked.unwrap().lock_version, 20);
    writer.await.unwrap().unwrap();
    s.release(20, &["k"]).await;
    for reader in readers {
        reader.await.unwrap().unwrap();
    }
    s.release(30, &["k"]).await;
    assert!(!last.is_finished());
    s.release(31, &[]).await;
    last.await.unwrap().unwrap();
    s.release(40, &["k"]).await;
    assert_eq!((s.scheduler.lock_wait().waiter_count(), s.scheduler.memory_locks().bytes()), (0, 0));
}

#[tokio::test]
async fn holder_passes_the_waiters_that_it_blocks() {
    let s = TxnHarness::with_rows(&["k"]).await;
    s.grant(scan_with(10, "a", "z", |scan| scan.shared = true)).await;
    let waiters = [s.queue(exclusive(20, &["k"])).await, s.queue(exclusive(21, &["m"])).await];
    s.grant(shared(30, &["m"])).await;
    s.release(30, &[]).await;
    s.grant(exclusive(10, &["k", "m"])).await;
    s.release(10, &["k", "m"]).await;
    for waiter in waiters {
        waiter.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn inserts_into_a_shared_gap_deadlock() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(scan(10, "b", "z")).await;
    s.grant(scan(20, "b", "z")).await;
    let first = s.queue(exclusive(10, &["m"])).await;
    let victim = s.spawn_lock_read(exclusive(20, &["n"])).await.unwrap().unwrap_err();
    assert_eq!(victim.deadlock.unwrap().lock_ts, 10);
    s.release(20, &[]).await;
    first.await.unwrap().unwrap();
}

/// The pattern `SELECT MAX(n) … FOR UPDATE`, then `INSERT`, must make progress however many clients run it.
#[tokio::test]
async fn insert_outlives_the_scans_that_wait_for_its_transaction() {
    let s = TxnHarness::with_rows(&["b"]).await;
    let last_row = |start_ts| scan_with(start_ts, "a", "z", |scan| (scan.reverse, scan.limit) = (true, 1));
    s.grant(last_row(10)).await;
    let scans = [s.queue(last_row(20)).await, s.queue(last_row(30)).await];
    let insert = s.spawn_lock_read(exclusive(10, &["c"]));
    for (scan, start_ts) in scans.into_iter().zip([20, 30]) {
        let deadlock = scan.await.unwrap().unwrap_err().deadlock.unwrap();
        assert_eq!((deadlock.lock_ts, deadlock.lock_key, deadlock.deadlock_key), (10, b("b"), b("c")));
        assert_eq!(deadlock.wait_chain.last().unwrap().txn, start_ts);
    }
    // A scan that arrives before the victims have rolled back leaves the gap to the insert.
    let late = s.queue(last_row(40)).await;
    s.release(20, &[]).await;
    s.release(30, &[]).await;
    insert.await.unwrap().unwrap();
    s.release(10, &["c"]).await;
    assert_eq!(entries(&late.await.unwrap().unwrap()), ["b=1"]);
}

#[tokio::test]
async fn deadlock_through_an_earlier_waiter_is_detected() {
    let s = TxnHarness::with_rows(&["a", "b"]).await;
    s.grant(shared(10, &["a"])).await;
    s.grant(exclusive(30, &["b"])).await;
    let _waiters = [s.queue(exclusive(20, &["a"])).await, s.queue(shared(30, &["a"])).await];
    let victim = s.spawn_lock_read(exclusive(10, &["b"])).await.unwrap().unwrap_err();
    assert_eq!(victim.deadlock.unwrap().wait_chain.len(), 3);
}

#[tokio::test]
async fn deadlock_through_a_gap_lock_taken_during_the_wait_is_detected() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(shared(10, &["m"])).await;
    s.grant(exclusive(20, &["a"])).await;
    let _insert = s.queue(exclusive(20, &["m"])).await;
    s.grant(shared(30, &["m"])).await;
    while !s.waits().contains(&(20, 30)) {
        tokio::task::yield_now().await;
    }
    assert!(s.spawn_lock_read(exclusive(30, &["a"])).await.unwrap().unwrap_err().deadlock.is_some());
}

#[tokio::test]
async fn last_request_of_a_wait_leaves_the_queue() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(exclusive(10, &["a"])).await;
    let req =
        LockReadRequest { on_conflict: OnConflict::Wait as i32, wait_timeout_ms: 1, ..exclusive(20, &["a"]) };
    let response = commands::lock_read(&s.scheduler, &req).await.unwrap();
    assert_eq!((response.blocked_by.unwrap().lock_version, response.wait_ticket), (10, 0));
    assert_eq!(s.scheduler.lock_wait().waiter_count(), 0);
}

#[tokio::test]
async fn release_ends_the_transactions_own_wait() {
    let s = TxnHarness::with_rows(&["k"]).await;
    s.grant(exclusive(10, &["k"])).await;
    let by_key = s.queue(exclusive(20, &["k"])).await;
    let by_scan = s.queue(scan(30, "a", "z")).await;
    s.update(30, Action::Release, &[], &[RangeLock { id: 2, ..range("a", "z") }]).await.unwrap();
    s.update(20, Action::Release, &["k"], &[]).await.unwrap();
    assert_eq!(s.waits(), [(30, 10)]);
    s.release(30, &[]).await;
    for cancelled in [by_key, by_scan] {
        assert!(cancelled.await.unwrap().unwrap().blocked_by.is_some());
    }
    assert_eq!(s.scheduler.lock_wait().waiter_count(), 0);
}

#[tokio::test]
async fn prewrite_reports_a_lock_rather_than_a_duplicate() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(shared(10, &["x"])).await;
    let insert = prewrite_request(20, vec![mutation(Op::Insert, "a", "2"), mutation(Op::Insert, "x", "2")]);
    assert!(s.prewrite(insert.clone()).await.unwrap_err().locked.is_some());
    s.release(10, &[]).await;
    assert!(s.prewrite(insert).await.unwrap_err().already_exist.is_some());
}

#[tokio::test]
async fn range_locks_expire_unless_renewed() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.grant(scan(10, "b", "d")).await;
    s.grant(scan(11, "x", "z")).await;
    s.update(11, Action::Renew, &[], &[range("x", "z")]).await.unwrap();
    let waiter = s.queue(exclusive(20, &["c"])).await;
    s.scheduler.timestamps().observe_pd_timestamp(Timestamp::compose(TTL_MS + 1, 0));
    assert_eq!(s.blocker(exclusive(30, &["y"])).await, Some(11));
    waiter.await.unwrap().unwrap();
    s.release(20, &["c"]).await;
    s.scheduler.timestamps().observe_pd_timestamp(Timestamp::compose(2 * TTL_MS + 1, 0));
    s.scheduler.range_locks().sweep_range_locks();
    assert_eq!(s.scheduler.memory_locks().bytes(), 0);
}

#[tokio::test]
async fn scan_must_lie_in_the_region() {
    let s = TxnHarness::with_rows(&["a"]).await;
    s.kv.set_end(b"m");
    let error = commands::lock_read(&s.scheduler, &scan(10, "a", "n")).await.unwrap_err();
    assert!(error.split().unwrap_err().key_not_in_region.is_some());
    s.grant(scan(10, "a", "m")).await;
}

#[tokio::test]
async fn durable_lock_survives_a_leader_change() {
    let s = TxnHarness::with_rows(&["a", "b"]).await;
    s.grant(exclusive(10, &["a"])).await;
    s.grant(shared(10, &["b"])).await;
    for req in [exclusive(10, &["a"]), shared(10, &["b"])] {
        let req = LockReadRequest { primary_lock: b("p"), lock_ttl: TTL_MS + 1, ..req };
        s.grant(LockReadRequest { durable: true, ..req.clone() }).await;
        s.grant(req).await;
    }
    assert_eq!((s.kv.count(Cf::Lock), s.scheduler.memory_locks().bytes()), (2, 0));
    s.kv.next_term();
    let locks = s.locks(u64::MAX).await;
    assert!(
        locks.len() == 2
            && locks.iter().all(|lock| lock.primary_lock == b("p") && lock.lock_ttl == TTL_MS + 1)
    );
}

#[tokio::test]
async fn large_transaction_leaves_half_of_the_memory_to_others() {
    let s = TxnHarness::new();
    let large = |keys: &[&str]| LockReadRequest { large: true, primary_lock: b("a"), ..exclusive(10, keys) };
    s.grant(large(&["a", "b", "c"])).await;
    assert_eq!(s.kv.count(Cf::Lock), 0);
    s.grant(large(&["d"])).await;
    s.grant(exclusive(20, &["e"])).await;
    assert_eq!(s.kv.count(Cf::Lock), 1);
    assert_eq!(s.blocker(exclusive(20, &["d"])).await, Some(10));
}

#[tokio::test]
async fn reads_report_what_a_locking_read_would_wait_for() {
    let s = TxnHarness::with_rows(&["a", "b", "c", "d"]).await;
    s.grant(shared(10, &["a", "x"])).await;
    s.grant(scan(11, "b", "c")).await;
    s.write(12, 30, vec![put("c", "2")]).await;
    let get = async |key: &str| {
        let context = Some(Context { region_id: 1, report_locks: true, ..Default::default() });
        let req = GetRequest { context, key: b(key), version: 20, ..Default::default() };
        commands::get(&s.scheduler, &req).await.map_err(|error| error.split().unwrap())
    };
    assert_eq!(get("a").await.unwrap_err().locked.unwrap().lock_version, 10);
    assert_eq!(get("b").await.unwrap_err().locked.unwrap().lock_version, 11);
    assert_eq!(get("c").await.unwrap_err().conflict.unwrap().conflict_commit_ts, 30);
    assert_eq!(get("d").await.unwrap().value, b("1"));
    assert_eq!(get("x").await.unwrap_err().locked.unwrap().lock_version, 10);
    assert!(get("y").await.unwrap().not_found);
}
