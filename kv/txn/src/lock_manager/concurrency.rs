//! Concurrency manager: ensures that async-commit and 1PC transactions commit at a timestamp above every read
//! already served. Counterpart of TiKV's `ConcurrencyManager`.
//!
//! A reader first raises `max_ts`, then checks for in-flight locks, then takes its snapshot. A writer first
//! publishes its lock, then derives `min_commit_ts` from `max_ts`, and keeps the lock published until its
//! write is applied. Either the reader sees the lock, or the writer sees the reader's timestamp.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::LockInfo;
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::in_flight_batch::InFlightBatch;
use super::key_shards::KeyShards;
use crate::mvcc::key::Key;
use crate::mvcc::lock::Lock;

/// A point read searches one stripe of its table, and a range read searches every stripe that is not empty.
const CORES_PER_STRIPE: usize = 2;
const STRIPES_MAX: usize = 16;
/// Number of queues among which the waiting readers are divided by key.
const WAIT_QUEUE_COUNT: usize = 64;

/// The in-flight locks of a large request.
struct SpannedBatch {
    /// The encoded bounds of all keys that the batch may get, both inclusive. Most reads are outside.
    first: Vec<u8>,
    last: Vec<u8>,
    locks: Mutex<InFlightBatch>,
}

type SharedBatch = Arc<SpannedBatch>;

struct InFlightEntry {
    raw_key: Bytes,
    /// The locks without their values, oldest first; several if commits are pipelined. The keys of a request
    /// usually share one.
    locks: SmallVec<Arc<Lock>, 1>,
}

impl InFlightEntry {
    fn blocking(&self, read_ts: Timestamp, bypass: &[u64]) -> Option<&Arc<Lock>> {
        self.locks.iter().find(|lock| lock.blocks_read(read_ts, bypass))
    }
}

/// In-flight locks by encoded key.
type Locks = BTreeMap<Arc<[u8]>, InFlightEntry>;

#[derive(Default)]
struct Shard {
    /// Number of locks. Incremented before a writer reads `max_ts`, and decremented after its lock is
    /// removed.
    count: AtomicUsize,
    locks: Mutex<Locks>,
}

impl Shard {
    /// Returns the locks for a reader, which takes no mutex if there are none.
    fn lock_unless_empty(&self) -> Option<MutexGuard<'_, Locks>> {
        (self.count.load(Ordering::SeqCst) != 0).then(|| self.locks.lock())
    }
}

struct Inner {
    max_ts: AtomicU64,
    shards: KeyShards<Shard>,
    /// Notified when a lock is removed, by hash of its key.
    released: Vec<Notify>,
    /// The length of `batches`, which lets readers skip its lock.
    batch_count: AtomicUsize,
    batches: RwLock<Vec<SharedBatch>>,
    hasher: ahash::RandomState,
}

/// `max_ts` and the in-flight locks of a store. Cheap to clone.
#[derive(Clone)]
pub struct ConcurrencyManager(Arc<Inner>);

/// Keeps in-flight locks visible until dropped.
#[must_use]
pub struct InFlightLocks {
    manager: ConcurrencyManager,
    locks: Vec<(Arc<[u8]>, Arc<Lock>)>,
    batch: Option<SharedBatch>,
}

impl Default for ConcurrencyManager {
    fn default() -> Self {
        let stripes = (rutile_base::cpu::cores() / CORES_PER_STRIPE).min(STRIPES_MAX);
        ConcurrencyManager(Arc::new(Inner {
            max_ts: AtomicU64::new(0),
            shards: KeyShards::for_encoded_keys(stripes),
            released: (0..WAIT_QUEUE_COUNT).map(|_| Notify::new()).collect(),
            batch_count: AtomicUsize::new(0),
            batches: RwLock::default(),
            hasher: ahash::RandomState::new(),
        }))
    }
}

impl ConcurrencyManager {
    /// Returns the largest timestamp at which a read has been served.
    #[must_use]
    pub fn max_ts(&self) -> Timestamp {
        Timestamp(self.0.max_ts.load(Ordering::SeqCst))
    }

    /// Records a read at `ts`. Reads of the latest version (`Timestamp::MAX`) are ignored.
    pub fn update_max_ts(&self, ts: Timestamp) {
        if ts != Timestamp::MAX && self.0.max_ts.load(Ordering::SeqCst) < ts.0 {
            self.0.max_ts.fetch_max(ts.0, Ordering::SeqCst);
        }
    }

    /// Must be called with the mutex under which `lock` is published, so that no reader can come between the
    /// two.
    fn raise_min_commit_ts(&self, lock: &mut Lock) {
        let lower_bound = self.max_ts().max(lock.start_ts).max(lock.for_update_ts).next();
        lock.min_commit_ts = lock.min_commit_ts.max(lower_bound);
    }

    fn released(&self, encoded: &[u8]) -> &Notify {
        &self.0.released[self.0.hasher.hash_one(encoded) as usize % WAIT_QUEUE_COUNT]
    }

    /// Creates an empty set of in-flight locks.
    pub fn in_flight(&self) -> InFlightLocks {
        InFlightLocks { manager: self.clone(), locks: Vec::new(), batch: None }
    }

    /// Returns the values that `find` returns for the batches that may have keys in `[start, end]` (encoded
    /// keys; an empty end means unbounded).
    fn search_batches<T>(
        &self,
        start: &[u8],
        end: &[u8],
        find: impl Fn(&InFlightBatch) -> Option<T>,
    ) -> Vec<T> {
        if self.0.batch_count.load(Ordering::SeqCst) == 0 {
            return Vec::new();
        }
        let overlaps =
            |batch: &&SharedBatch| *start <= batch.last[..] && (end.is_empty() || batch.first[..] <= *end);
        self.0.batches.read().iter().filter(overlaps).filter_map(|batch| find(&batch.locks.lock())).collect()
    }

    fn change_batches(&self, change: impl FnOnce(&mut Vec<SharedBatch>)) {
        let mut batches = self.0.batches.write();
        change(&mut batches);
        self.0.batch_count.store(batches.len(), Ordering::SeqCst);
    }

    /// Returns the in-flight lock that blocks a read of `key` at `read_ts`, if any.
    #[must_use]
    pub fn blocking_lock(&self, key: &Key, read_ts: Timestamp, bypass: &[u64]) -> Option<LockInfo> {
        let is_read = |encoded: &[u8]| encoded == key.encoded();
        if let Some((_, info)) = self
            .search_batches(key.encoded(), key.encoded(), |batch| {
                batch.blocking(key.encoded(), is_read, read_ts, bypass)
            })
            .pop()
        {
            return Some(info);
        }
        let locks = self.0.shards.of_key(key.encoded()).lock_unless_empty()?;
        Some(locks.get(key.encoded())?.blocking(read_ts, bypass)?.to_info(key.raw().clone()))
    }

    /// Returns the first in-flight lock that blocks a read of `[start, end)` (encoded keys; an empty end
    /// means unbounded).
    #[must_use]
    pub fn blocking_lock_in_range(
        &self,
        start: &[u8],
        end: &[u8],
        read_ts: Timestamp,
        bypass: &[u64],
    ) -> Option<(Key, LockInfo)> {
        let is_read = |encoded: &[u8]| end.is_empty() || encoded < end;
        let first_in = |index: usize| {
            let locks = self.0.shards.get(index).lock_unless_empty()?;
            let (raw_key, lock) = locks
                .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
                .take_while(|(encoded, _)| is_read(&encoded[..]))
                .find_map(|(_, entry)| Some((&entry.raw_key, entry.blocking(read_ts, bypass)?)))?;
            Some((Key::from_raw(raw_key), lock.to_info(raw_key.clone())))
        };
        let batched =
            self.search_batches(start, end, |batch| batch.blocking(start, is_read, read_ts, bypass));
        let sharded = self.0.shards.indexes_of_range(start, end).filter_map(first_in);
        sharded.chain(batched).min_by(|a, b| a.0.encoded().cmp(b.0.encoded()))
    }

    /// Returns the minimum of `bound` over all in-flight locks. Locks added later derive their
    /// `min_commit_ts` from the current `max_ts` or a larger one.
    #[must_use]
    pub fn smallest_in_flight(&self, bound: impl Fn(&Lock) -> Timestamp) -> Option<Timestamp> {
        let smallest = |shard: &Shard| {
            shard.lock_unless_empty()?.values().flat_map(|entry| &entry.locks).map(|lock| bound(lock)).min()
        };
        let batched = self.search_batches(b"", b"", |batch| batch.locks().iter().map(&bound).min());
        self.0.shards.iter().filter_map(smallest).chain(batched).min()
    }

    /// Waits until `key` has no in-flight lock that blocks a read at `read_ts`. Cancel-safe.
    pub async fn wait_released(&self, key: &Key, read_ts: Timestamp, bypass: &[u64]) {
        let queue = self.released(key.encoded());
        loop {
            let released = queue.notified();
            tokio::pin!(released);
            released.as_mut().enable();
            if self.blocking_lock(key, read_ts, bypass).is_none() {
                return;
            }
            released.await;
        }
    }
}

impl InFlightLocks {
    /// Announces about `count` keys from `first` to `last` in ascending order. Their locks are kept in a list
    /// of their own, which is cheaper than the shards, but which every read has to consider.
    pub fn begin_batch(&mut self, first: &Key, last: &Key, count: usize) {
        let batch = Arc::new(SpannedBatch {
            first: first.encoded().to_vec(),
            last: last.encoded().to_vec(),
            locks: Mutex::new(InFlightBatch::with_capacity(count, count * last.encoded().len())),
        });
        self.manager.change_batches(|batches| batches.push(Arc::clone(&batch)));
        assert!(self.batch.replace(batch).is_none(), "a request has one batch");
    }

    /// Publishes `lock` to readers and raises its `min_commit_ts` above every read served so far.
    pub fn add(&mut self, key: &Key, lock: &mut Lock) {
        let value = lock.short_value.take();
        if !self.add_to_batch(key, lock) {
            self.add_to_shard(key, lock);
        }
        lock.short_value = value;
    }

    /// Returns false if there is no batch, or the key is not the next in its order.
    fn add_to_batch(&mut self, key: &Key, lock: &mut Lock) -> bool {
        let Some(batch) = &self.batch else { return false };
        let mut locks = batch.locks.lock();
        if !locks.accepts(key, &batch.first) || *key.encoded() > batch.last[..] {
            return false;
        }
        self.manager.raise_min_commit_ts(lock);
        locks.push(key, lock);
        true
    }

    fn add_to_shard(&mut self, key: &Key, lock: &mut Lock) {
        let shard = self.manager.0.shards.of_key(key.encoded());
        shard.count.fetch_add(1, Ordering::SeqCst);
        let mut locks = shard.locks.lock();
        self.manager.raise_min_commit_ts(lock);
        let same = self.locks.last().map(|(_, last)| last).filter(|last| ***last == *lock);
        let visible = same.map_or_else(|| Arc::new(lock.clone()), Arc::clone);
        let encoded: Arc<[u8]> = key.encoded().into();
        let new_entry = || InFlightEntry { raw_key: key.raw().clone(), locks: SmallVec::new() };
        locks.entry(Arc::clone(&encoded)).or_insert_with(new_entry).locks.push(Arc::clone(&visible));
        drop(locks);
        self.locks.push((encoded, visible));
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.batch.as_ref().is_none_or(|batch| batch.locks.lock().locks().is_empty())
    }

    /// Removes all locks of this set and wakes waiting readers.
    pub fn clear(&mut self) {
        if let Some(batch) = self.batch.take() {
            self.manager.change_batches(|batches| batches.retain(|other| !Arc::ptr_eq(other, &batch)));
            self.manager.0.released.iter().for_each(Notify::notify_waiters);
        }
        for (key, lock) in self.locks.drain(..) {
            let shard = self.manager.0.shards.of_key(&key);
            let released = self.manager.released(&key);
            let mut locks = shard.locks.lock();
            if let Entry::Occupied(mut entry) = locks.entry(key) {
                entry.get_mut().locks.retain(|other| !Arc::ptr_eq(other, &lock));
                if entry.get().locks.is_empty() {
                    entry.remove();
                }
            }
            drop(locks);
            let count = shard.count.fetch_sub(1, Ordering::SeqCst);
            assert!(count > 0, "an in-flight lock was not counted, so readers may have skipped it");
            released.notify_waiters();
        }
    }
}

impl Drop for InFlightLocks {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;
    use crate::lock_manager::key_shards::tests::raw_key;
    use crate::lock_manager::span::KeySpan;
    use crate::mvcc::lock::LockType;

    fn lock(start_ts: u64) -> Lock {
        Lock {
            use_async_commit: true,
            ..Lock::new(LockType::Put, Bytes::from_static(b"k"), Timestamp(start_ts), 0)
        }
    }

    #[test]
    fn commits_come_after_served_reads() {
        let manager = ConcurrencyManager::default();
        let key = Key::from_raw(&Bytes::from_static(b"k"));
        manager.update_max_ts(Timestamp(50));
        manager.update_max_ts(Timestamp::MAX);
        let mut in_flight = manager.in_flight();
        let mut l = lock(10);
        in_flight.add(&key, &mut l);
        assert_eq!(l.min_commit_ts, Timestamp(51));
        assert!(manager.blocking_lock(&key, Timestamp(50), &[]).is_none());
        assert!(manager.blocking_lock(&key, Timestamp(51), &[10]).is_none());
        let info = manager.blocking_lock(&key, Timestamp(51), &[]).unwrap();
        assert_eq!((info.lock_version, info.min_commit_ts), (10, 51));
        assert!(manager.blocking_lock_in_range(b"", b"", Timestamp(51), &[]).is_some());
        assert!(manager.blocking_lock_in_range(b"", b"a", Timestamp(51), &[]).is_none());
        drop(in_flight);
        assert!(manager.blocking_lock(&key, Timestamp(51), &[]).is_none());
    }

    #[tokio::test]
    async fn every_lock_of_a_large_request_blocks_readers() {
        let manager = ConcurrencyManager::default();
        let key = |number: u32| Key::from_raw(&Bytes::from(format!("{number:04}")));
        let mut in_flight = manager.in_flight();
        in_flight.begin_batch(&key(2), &key(800), 400);
        // The last key is out of order.
        for number in (1..=400).map(|half| half * 2).chain([501]) {
            manager.update_max_ts(Timestamp(u64::from(number / 100 * 100)));
            in_flight.add(&key(number), &mut lock(if number == 600 { 5 } else { 10 }));
        }
        for number in 0..810 {
            let is_locked = number == 501 || (number % 2 == 0 && (2..=800).contains(&number));
            let blocking = manager.blocking_lock(&key(number), Timestamp(1000), &[]);
            assert_eq!(blocking.map(|info| info.key), is_locked.then(|| key(number).raw().clone()));
        }
        let first = |start, end, read_ts| {
            let found =
                manager.blocking_lock_in_range(key(start).encoded(), key(end).encoded(), read_ts, &[]);
            found.map(|(key, _)| key)
        };
        assert_eq!(first(499, 900, Timestamp(1000)), Some(key(500)));
        assert_eq!(first(501, 900, Timestamp(1000)), Some(key(501)));
        assert_eq!(first(503, 504, Timestamp(1000)), None);
        assert_eq!(first(700, 900, Timestamp(700)), None, "these keys commit after the read");
        assert_eq!(manager.smallest_in_flight(|lock| lock.start_ts), Some(Timestamp(5)));

        let batched = key(700);
        let mut waiting = Box::pin(manager.wait_released(&batched, Timestamp(1000), &[]));
        assert!((&mut waiting).now_or_never().is_none());
        in_flight.clear();
        waiting.now_or_never().unwrap();
        assert_eq!(first(0, 900, Timestamp(1000)), None);
    }

    #[tokio::test]
    async fn readers_wait_for_in_flight_writes() {
        let manager = ConcurrencyManager::default();
        let key = Key::from_raw(&Bytes::from_static(b"k"));
        let mut in_flight = manager.in_flight();
        in_flight.add(&key, &mut lock(10));
        let mut waiting = Box::pin(manager.wait_released(&key, Timestamp(100), &[]));
        assert!((&mut waiting).now_or_never().is_none());
        in_flight.clear();
        waiting.now_or_never().unwrap();
    }

    /// Publishes the locks of requests, given by their keys, start timestamp and whether they stay in flight.
    /// Then reads each range, and its first key, at a timestamp.
    fn compare_with_a_list(requests: &[(Vec<Bytes>, u64, bool)], reads: &[(Bytes, Bytes, u64)]) {
        let manager = ConcurrencyManager::default();
        let mut sets = Vec::new();
        let mut list = Vec::<(Bytes, u64)>::new();
        for (keys, start_ts, stays) in requests {
            let mut set = manager.in_flight();
            // The keys are in any order, so some are left out of the batch.
            if let [first, .., last] = &keys[..]
                && start_ts % 2 == 0
            {
                set.begin_batch(&Key::from_raw(first), &Key::from_raw(last), keys.len());
            }
            for key in keys {
                set.add(&Key::from_raw(key), &mut lock(*start_ts));
                if *stays {
                    list.push((key.clone(), *start_ts));
                }
            }
            sets.push((set, *stays));
        }
        sets.retain(|(_, stays)| *stays);
        let oldest = list.iter().map(|(_, start_ts)| Timestamp(*start_ts)).min();
        assert_eq!(manager.smallest_in_flight(|lock| lock.start_ts), oldest);
        for (start, end, read_ts) in reads {
            let blocking: Vec<&Bytes> =
                list.iter().filter(|(_, start_ts)| start_ts < read_ts).map(|(key, _)| key).collect();
            let found = manager.blocking_lock(&Key::from_raw(start), Timestamp(*read_ts), &[]);
            assert_eq!(found.is_some(), blocking.contains(&start));
            let span = KeySpan { start: start.clone(), end: end.clone() };
            let first = blocking.into_iter().filter(|key| span.contains(key)).min().cloned();
            let encoded = span.encoded();
            let found =
                manager.blocking_lock_in_range(&encoded.start, &encoded.end, Timestamp(*read_ts), &[]);
            assert_eq!(found.map(|(key, _)| key.raw().clone()), first);
        }
        drop(sets);
        assert!(manager.0.shards.iter().all(|shard| shard.lock_unless_empty().is_none()));
    }

    proptest! {
        #[test]
        fn shards_behave_like_one_list(
            requests in prop::collection::vec((prop::collection::vec(raw_key(), 1..4), 1..10u64, any::<bool>()), 0..20),
            reads in prop::collection::vec((raw_key(), raw_key(), 1..12u64), 20),
        ) {
            compare_with_a_list(&requests, &reads);
        }
    }
}
