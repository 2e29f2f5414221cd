//! The lock tracker: the transactions that hold back a region's resolved timestamp, in bounded memory.
//!
//! A transaction has one commit timestamp, so the largest bound of any of its locks holds for all of them,
//! and the tracker only needs to know when its last lock is gone. It lists the keys of small transactions. Of
//! the others, it keeps only the range in which their locks lie, and *probes* that range in the engine after
//! a lock in it was removed.
//!
//! Invariant: every prewrite lock that has been reported as applied is listed, or lies in the range of its
//! transaction. An entry that stays for too long only delays the resolved timestamp.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ahash::AHashMap;
use parking_lot::Mutex;
use rutile_kv_engine::{Cf, IterOptions, in_unit_tests, test_assert};
use rutile_kv_raftstore::region::leader_context;
use rutile_kv_raftstore::{LockObserver, RaftKv, RegionSnapshot, TrackedLock};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::in_range;
use rutile_proto::metapb;

use crate::mvcc::lock::{Lock, LockRef, LockType};

/// Number of a transaction's keys in a region that are always listed. Tests use ranges almost at once.
fn keys_per_txn_max() -> usize {
    if in_unit_tests!() { 2 } else { 256 }
}

/// While the process lists fewer keys than this, a transaction's keys are listed even beyond
/// `keys_per_txn_max`, because listing a key costs less than probing a range for it.
const TOTAL_KEYS_MAX: usize = 1 << 17;
/// Capacity of a list of keys that is not worth shrinking.
const IDLE_CAPACITY_MAX: usize = 1024;

static TOTAL_KEYS: AtomicUsize = AtomicUsize::new(0);

/// Returns a timestamp at or below which this lock cannot commit.
pub(super) fn bound<B>(lock: &Lock<B>) -> Timestamp {
    lock.start_ts.max(lock.min_commit_ts.prev())
}

/// Returns the bound of a persisted lock. Pessimistic locks have none, because their transactions take a
/// commit timestamp after prewrite. Neither do shared locks, whose commits no read observes.
fn stored_lock_bound(stored: &[u8]) -> Option<TrackedLock> {
    match LockRef::borrow_exclusive(stored) {
        Ok(None) => None,
        Ok(Some(lock)) if lock.lock_type == LockType::Pessimistic => None,
        Ok(Some(lock)) => Some(TrackedLock { start_ts: lock.start_ts, bound: bound(&lock) }),
        Err(_) => Some(TrackedLock { start_ts: Timestamp::ZERO, bound: Timestamp::ZERO }),
    }
}

/// A transaction with locks in the region.
#[derive(Default)]
struct TrackedTxn {
    /// The largest bound that any of its locks has had.
    bound: Timestamp,
    listed_keys: usize,
}

/// The encoded keys between which a transaction's unlisted locks lie, both inclusive.
#[derive(Clone)]
struct LockRange {
    first: Vec<u8>,
    last: Vec<u8>,
    /// The value of [`Locks::additions`] when a lock was last added.
    added_at: u64,
    /// Whether `first` may have lost its lock.
    needs_probe: bool,
}

/// The prewrite locks of a region. Transactions are identified by their start timestamps.
#[derive(Default)]
struct Locks {
    txns: BTreeMap<Timestamp, TrackedTxn>,
    keys: AHashMap<Box<[u8]>, Timestamp>,
    ranges: BTreeMap<Timestamp, LockRange>,
    /// Number of additions to ranges so far.
    additions: u64,
    /// The part of [`TOTAL_KEYS`] that is due to `keys`.
    counted_keys: usize,
}

impl Drop for Locks {
    fn drop(&mut self) {
        TOTAL_KEYS.fetch_sub(self.counted_keys, Ordering::Relaxed);
    }
}

impl Locks {
    fn apply(&mut self, changes: impl Iterator<Item = (Box<[u8]>, Option<TrackedLock>)>) {
        let has_room = TOTAL_KEYS.load(Ordering::Relaxed) < TOTAL_KEYS_MAX && !in_unit_tests!();
        for (key, lock) in changes {
            match lock {
                Some(lock) => self.put(key, lock, has_room),
                None => self.remove(&key),
            }
        }
        test_assert!(
            self.txns.values().map(|txn| txn.listed_keys).sum::<usize>() == self.keys.len()
                && self.ranges.keys().all(|start_ts| self.txns.contains_key(start_ts)),
            "a tracked lock does not hold back the resolved timestamp"
        );
        if self.keys.capacity() > IDLE_CAPACITY_MAX.max(8 * self.keys.len()) {
            self.keys.shrink_to_fit();
        }
        if self.keys.len() != self.counted_keys {
            TOTAL_KEYS.fetch_add(self.keys.len(), Ordering::Relaxed);
            TOTAL_KEYS
                .fetch_sub(std::mem::replace(&mut self.counted_keys, self.keys.len()), Ordering::Relaxed);
        }
    }

    fn put(&mut self, key: Box<[u8]>, lock: TrackedLock, has_room: bool) {
        let owner = self.keys.get(&key[..]).copied();
        if owner.is_some_and(|owner| owner != lock.start_ts) {
            self.remove(&key);
        }
        let txn = self.raise_bound(lock.start_ts, lock.bound);
        if owner == Some(lock.start_ts) {
            return;
        }
        if has_room || txn.listed_keys < keys_per_txn_max() {
            txn.listed_keys += 1;
            self.keys.insert(key, lock.start_ts);
        } else {
            self.widen(lock.start_ts, &key, &key);
        }
    }

    fn raise_bound(&mut self, start_ts: Timestamp, bound: Timestamp) -> &mut TrackedTxn {
        let txn = self.txns.entry(start_ts).or_default();
        txn.bound = txn.bound.max(bound);
        txn
    }

    /// Makes a transaction's range include the keys from `first` to `last`.
    fn widen(&mut self, start_ts: Timestamp, first: &[u8], last: &[u8]) -> &mut LockRange {
        self.additions += 1;
        let new =
            || LockRange { first: first.to_vec(), last: last.to_vec(), added_at: 0, needs_probe: false };
        let range = self.ranges.entry(start_ts).or_insert_with(new);
        if first < range.first.as_slice() {
            first.clone_into(&mut range.first);
        }
        if last > range.last.as_slice() {
            last.clone_into(&mut range.last);
        }
        range.added_at = self.additions;
        range
    }

    fn remove(&mut self, key: &[u8]) {
        for range in self.ranges.values_mut().filter(|range| !range.needs_probe) {
            range.needs_probe = (range.first.as_slice()..=range.last.as_slice()).contains(&key);
        }
        if let Some(start_ts) = self.keys.remove(key) {
            self.txns.get_mut(&start_ts).expect("the transaction of a listed key is tracked").listed_keys -=
                1;
            self.forget_if_unlocked(start_ts);
        }
    }

    fn forget_if_unlocked(&mut self, start_ts: Timestamp) {
        if self.txns[&start_ts].listed_keys == 0 && !self.ranges.contains_key(&start_ts) {
            self.txns.remove(&start_ts);
        }
    }

    fn owners(&self, limit: usize) -> Vec<Timestamp> {
        let mut txns: Vec<_> = self.txns.iter().map(|(start_ts, txn)| (txn.bound, *start_ts)).collect();
        txns.sort_unstable();
        txns.into_iter().take(limit).map(|(_, start_ts)| start_ts).collect()
    }

    fn keys_of(&self, start_ts: Timestamp) -> Vec<Vec<u8>> {
        let range = self.ranges.get(&start_ts);
        let mut keys = range.map_or_else(Vec::new, |range| vec![range.last.clone(), range.first.clone()]);
        let listed = self.keys.iter().filter(|(_, owner)| **owner == start_ts);
        keys.extend(listed.map(|(key, _)| &key[..]).max().map(<[u8]>::to_vec));
        keys
    }

    /// Returns the ranges to probe. The snapshot must be taken afterwards.
    fn begin_probes(&mut self) -> Vec<(Timestamp, LockRange)> {
        let mut probes = Vec::new();
        for (start_ts, range) in &mut self.ranges {
            if std::mem::take(&mut range.needs_probe) {
                probes.push((*start_ts, range.clone()));
            }
        }
        probes
    }

    /// Narrows or drops a range, unless a lock was added that the probe may have missed.
    fn finish_probe(&mut self, start_ts: Timestamp, probed: &LockRange, result: ProbeResult) {
        let Some(range) = self.ranges.get_mut(&start_ts) else { return };
        let is_current = range.added_at == probed.added_at;
        match result {
            ProbeResult::Found(key) if is_current => range.first = key,
            ProbeResult::Empty if is_current => {
                self.ranges.remove(&start_ts);
                self.forget_if_unlocked(start_ts);
            }
            _ => range.needs_probe = true,
        }
    }
}

/// The result of searching a transaction's range for its locks.
enum ProbeResult {
    /// The encoded key of its first lock.
    Found(Vec<u8>),
    Empty,
    Failed,
}

fn probe(
    snapshot: &RegionSnapshot,
    start_ts: Timestamp,
    range: &LockRange,
) -> rutile_kv_engine::Result<ProbeResult> {
    let lower = range.first.clone();
    let upper = [range.last.as_slice(), &[0]].concat();
    let mut cursor =
        snapshot.iter(Cf::Lock, IterOptions { lower, upper, skip_cache: true, ..IterOptions::default() });
    let mut valid = cursor.seek_to_first()?;
    while valid {
        if stored_lock_bound(cursor.value()).is_some_and(|lock| lock.start_ts == start_ts) {
            return Ok(ProbeResult::Found(cursor.key().to_vec()));
        }
        valid = cursor.next()?;
    }
    Ok(ProbeResult::Empty)
}

/// Returns a range for each transaction that has prewrite locks in a snapshot.
fn scan(snapshot: &RegionSnapshot) -> rutile_kv_engine::Result<Locks> {
    let mut cursor = snapshot.iter(Cf::Lock, IterOptions { skip_cache: true, ..IterOptions::default() });
    let mut locks = Locks::default();
    let mut valid = cursor.seek_to_first()?;
    while valid {
        if let Some(lock) = stored_lock_bound(cursor.value()) {
            locks.raise_bound(lock.start_ts, lock.bound);
            locks.widen(lock.start_ts, cursor.key(), cursor.key());
        }
        valid = cursor.next()?;
    }
    Ok(locks)
}

#[derive(Default)]
enum TrackerState {
    /// The locks are unknown and must be scanned.
    #[default]
    Uninitialized,
    /// A scan is in progress; holds the locks that were written since it began.
    Scanning(Locks),
    Ready(Locks),
}

/// Tracks the locks of a region for one term and epoch version.
pub(super) struct LockTracker {
    pub term: u64,
    pub version: u64,
    applied_index: AtomicU64,
    state: Mutex<TrackerState>,
}

impl LockObserver for LockTracker {
    fn tracked_ts(&self, lock: &[u8]) -> Option<TrackedLock> {
        stored_lock_bound(lock)
    }

    fn on_changes(&self, applied_index: u64, changes: &mut Vec<(Box<[u8]>, Option<TrackedLock>)>) {
        self.applied_index.fetch_max(applied_index, Ordering::SeqCst);
        if let TrackerState::Scanning(locks) | TrackerState::Ready(locks) = &mut *self.state.lock() {
            locks.apply(changes.drain(..));
        }
    }

    fn on_changes_missed(&self) {
        *self.state.lock() = TrackerState::Uninitialized;
    }
}

impl LockTracker {
    pub fn new(term: u64, version: u64) -> Self {
        LockTracker { term, version, applied_index: AtomicU64::new(0), state: Mutex::default() }
    }

    /// Runs `f` on the locks, unless they are unknown.
    fn with_locks<R>(&self, f: impl FnOnce(&mut Locks) -> R) -> Option<R> {
        match &mut *self.state.lock() {
            TrackerState::Ready(locks) => Some(f(locks)),
            TrackerState::Uninitialized | TrackerState::Scanning(_) => None,
        }
    }

    /// Returns the smallest bound, which is `MAX` without locks, or `None` if the locks are unknown.
    pub fn min_bound(&self) -> Option<Timestamp> {
        self.with_locks(|locks| locks.txns.values().map(|txn| txn.bound).min().unwrap_or(Timestamp::MAX))
    }

    /// Returns the log index up to which removals of locks may be known. It may not be reported as applied
    /// yet.
    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::SeqCst)
    }

    /// Returns the start timestamps of the `limit` transactions with the smallest bounds.
    pub fn owners(&self, limit: usize) -> Vec<Timestamp> {
        self.with_locks(|locks| locks.owners(limit)).unwrap_or_default()
    }

    /// Returns encoded keys that a transaction has locked or once had. The last keys are preferred, because
    /// locks are resolved in key order. Visits all listed keys of the region.
    pub fn keys_of(&self, start_ts: Timestamp) -> Vec<Vec<u8>> {
        self.with_locks(|locks| locks.keys_of(start_ts)).unwrap_or_default()
    }

    /// Forgets the locks in a destroyed range.
    pub fn remove_range(&self, start: &[u8], end: &[u8]) {
        if let TrackerState::Scanning(locks) | TrackerState::Ready(locks) = &mut *self.state.lock() {
            let removed: Vec<_> =
                locks.keys.keys().filter(|key| in_range(key, start, end)).cloned().collect();
            locks.ranges.values_mut().for_each(|range| range.needs_probe = true);
            locks.apply(removed.into_iter().map(|key| (key, None)));
        }
    }

    /// Returns whether [`LockTracker::refresh`] has anything to do.
    pub fn needs_refresh(&self) -> bool {
        self.with_locks(|locks| locks.ranges.values().any(|range| range.needs_probe)).unwrap_or(true)
    }

    /// Scans the region's locks if they are unknown, and probes the ranges that need it. Blocks. Calls must
    /// not overlap.
    pub fn refresh(self: &Arc<Self>, raft: &dyn RaftKv, region: &metapb::Region) {
        if self.min_bound().is_none() {
            self.begin_scan();
            let is_observed =
                raft.set_lock_observer(region.id(), Some(Arc::clone(self) as Arc<dyn LockObserver>));
            match self.snapshot(raft, region).filter(|_| is_observed).map(|snapshot| scan(&snapshot)) {
                Some(Ok(scanned)) => self.finish_scan(&scanned),
                _ => self.on_changes_missed(),
            }
        }
        let probes = self.with_locks(Locks::begin_probes).unwrap_or_default();
        if probes.is_empty() {
            return;
        }
        let snapshot = self.snapshot(raft, region);
        for (start_ts, range) in probes {
            let result = snapshot.as_ref().and_then(|snapshot| probe(snapshot, start_ts, &range).ok());
            self.with_locks(|locks| {
                locks.finish_probe(start_ts, &range, result.unwrap_or(ProbeResult::Failed))
            });
        }
    }

    fn snapshot(&self, raft: &dyn RaftKv, region: &metapb::Region) -> Option<RegionSnapshot> {
        let snapshot = raft.local_snapshot(&leader_context(region, raft.store_id())).ok()?;
        // It may lack the lock of a commit that has not been reported as applied yet.
        self.applied_index.fetch_max(snapshot.applied_index().ok()?, Ordering::SeqCst);
        Some(snapshot)
    }

    fn begin_scan(&self) {
        *self.state.lock() = TrackerState::Scanning(Locks::default());
    }

    /// Adds the ranges of a scan. They need a probe, because locks may have been removed meanwhile.
    fn finish_scan(&self, scanned: &Locks) {
        let mut state = self.state.lock();
        let TrackerState::Scanning(locks) = &mut *state else { return };
        let mut locks = std::mem::take(locks);
        for (start_ts, range) in &scanned.ranges {
            locks.raise_bound(*start_ts, scanned.txns[start_ts].bound);
            locks.widen(*start_ts, &range.first, &range.last).needs_probe = true;
        }
        *state = TrackerState::Ready(locks);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use rutile_kv_raftstore::{Modify, WriteData};
    use rutile_proto::kvrpcpb::Context;

    use super::*;
    use crate::scheduler::test_kv::TestKv;

    fn ready() -> LockTracker {
        let tracker = LockTracker::new(1, 1);
        tracker.begin_scan();
        tracker.finish_scan(&Locks::default());
        tracker
    }

    fn put(tracker: &LockTracker, keys: &[&str], start_ts: u64, bound: u64) {
        let lock = TrackedLock { start_ts: Timestamp(start_ts), bound: Timestamp(bound) };
        tracker.on_changes(0, &mut keys.iter().map(|key| (key.as_bytes().into(), Some(lock))).collect());
    }

    fn remove(tracker: &LockTracker, keys: &[&str]) {
        tracker.on_changes(0, &mut keys.iter().map(|key| (key.as_bytes().into(), None)).collect());
    }

    #[tokio::test]
    async fn bound_is_never_too_high_and_exact_after_a_refresh() {
        let kv = TestKv::new();
        let tracker = Arc::new(LockTracker::new(1, 1));
        let region = kv.regions().remove(0).0;
        let mut rng = StdRng::seed_from_u64(1);
        let mut model: BTreeMap<u8, Timestamp> = BTreeMap::new();
        for step in 0..2000u64 {
            let number: u8 = rng.random_range(0..24);
            let key = Bytes::from(vec![b'k', number]);
            let change = if model.remove(&number).is_some() {
                Modify::Delete(Cf::Lock, key)
            } else {
                let start_ts = Timestamp(1 + step / 100 + rng.random_range(0..2u64));
                model.insert(number, start_ts);
                Modify::Put(
                    Cf::Lock,
                    key.clone(),
                    Lock::new(LockType::Put, key, start_ts, 10).to_bytes().into(),
                )
            };
            kv.write(&Context::default(), WriteData::new(vec![change])).await.unwrap();
            let oldest = model.values().min().copied().unwrap_or(Timestamp::MAX);
            assert!(tracker.min_bound() <= Some(oldest), "step {step}");
            if rng.random_bool(0.01) {
                tracker.on_changes_missed();
            } else if rng.random_bool(0.1) {
                tracker.refresh(&*kv, &region);
                assert_eq!(
                    (tracker.min_bound(), tracker.needs_refresh()),
                    (Some(oldest), false),
                    "step {step}"
                );
                for start_ts in tracker.owners(9) {
                    let keys = tracker.keys_of(start_ts);
                    assert!(keys.iter().any(|key| model.get(&key[1]) == Some(&start_ts)), "step {step}");
                }
                let is_bounded =
                    |locks: &mut Locks| locks.keys.len() <= keys_per_txn_max() * locks.txns.len();
                assert_eq!(tracker.with_locks(is_bounded), Some(true));
            }
        }
    }

    #[test]
    fn pushed_lock_raises_the_bound_of_its_transaction_only() {
        let tracker = ready();
        put(&tracker, &["a", "b"], 10, 10);
        put(&tracker, &["c"], 20, 20);
        put(&tracker, &["a"], 10, 50);
        assert_eq!(tracker.owners(9), [Timestamp(20), Timestamp(10)]);
        assert_eq!(tracker.keys_of(Timestamp(10)), [b"b"]);
        remove(&tracker, &["a", "c"]);
        assert_eq!(tracker.min_bound(), Some(Timestamp(50)));
        tracker.remove_range(b"b", b"c");
        assert_eq!(tracker.min_bound(), Some(Timestamp::MAX));
    }

    #[test]
    fn lock_that_is_added_during_a_probe_keeps_its_range() {
        let tracker = ready();
        put(&tracker, &["a", "b", "c", "e"], 10, 10);
        remove(&tracker, &["c", "e"]);
        let (start_ts, range) = tracker.with_locks(Locks::begin_probes).unwrap().remove(0);
        put(&tracker, &["d"], 10, 10);
        remove(&tracker, &["a", "b"]);
        tracker.with_locks(|locks| locks.finish_probe(start_ts, &range, ProbeResult::Empty));
        assert_eq!((tracker.min_bound(), tracker.needs_refresh()), (Some(start_ts), true));
    }

    #[test]
    fn missed_changes_invalidate_the_scan() {
        let tracker = LockTracker::new(1, 1);
        tracker.begin_scan();
        tracker.on_changes_missed();
        tracker.finish_scan(&Locks::default());
        assert_eq!(tracker.min_bound(), None, "the scan may be outdated");
    }
}
