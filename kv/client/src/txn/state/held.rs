//! The client's record of a transaction's key locks and locked ranges, and the heartbeats that keep them
//! alive.
//!
//! The key locks are a [spilling map](crate::spill). The ranges stay in memory, and
//! [escalation](crate::txn::locking) limits their number.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::RangeLock;
use rutile_proto::kvrpcpb::update_locks_request::Action;
use tokio::task::AbortHandle;

use crate::error::{Error, Result};
use crate::spill::{Merged, Record, RunSet, SpillConfig, SpillMap, range_after};
use crate::txn::KvPair;
use crate::txn::heartbeat::{LOCK_TTL_MS, keep_alive};
use crate::txn::lock_owner::{LockOwner, LockSet, Update};
use crate::txn::membuffer::MemBuffer;

/// Memory overhead of a held range beyond its keys.
const RANGE_OVERHEAD_BYTES: usize = 192;
/// Maximum number of key locks in a page.
const PAGE_KEYS_MAX: usize = 32_768;
/// Maximum total size of the values that are kept with their locks. A value that does not fit is requested
/// again if needed.
const CACHED_VALUES_BYTES_MAX: usize = 8 << 20;
/// Interval between renewals of range locks. Several may fail before a lock expires.
const RENEW_INTERVAL: Duration = Duration::from_millis(LOCK_TTL_MS / 4);

/// A key lock, or a key that an optimistic transaction checks at commit.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldLock {
    /// Whether the key exists in the store, which cannot change while it is locked.
    pub exists: bool,
    /// Whether the key was locked without being read, so that `exists` is unknown.
    pub blind: bool,
    /// The stored value, if it is cached.
    pub value: Option<Bytes>,
    pub shared: bool,
    /// Whether the lock only protects a write, and can be released if the write is rolled back.
    pub implicit: bool,
    /// Whether a shared range lock replaces this implicit lock if its write is rolled back. The range lock is
    /// needed if the write has upgraded a shared lock, or if a read that locks gaps has returned the written
    /// value.
    pub becomes_range_on_undo: bool,
    /// A timestamp after which the key has not been committed. With `PessimisticLock`, it is the lock's
    /// `for_update_ts`.
    pub locked_at: Timestamp,
    /// Whether the lock was taken with `ForceLock`. A delayed duplicate of that request could take it again
    /// on newer data, so the prewrite must check `locked_at`.
    pub forced: bool,
    /// The grant under which `LockRead` has taken the lock. The commit fails if the store has the lock under
    /// another grant, or has no lock.
    pub grant: GrantId,
    /// The latest savepoint whose rollback may undo the write of an implicit lock. Only a flush sets it.
    pub implicit_at: usize,
}

/// The cached value is not stored.
impl Record for HeldLock {
    fn encode(&self, out: &mut Vec<u8>) {
        let flags =
            [self.exists, self.blind, self.shared, self.implicit, self.becomes_range_on_undo, self.forced];
        out.put_u8(flags.into_iter().rev().fold(0u8, |bits, flag| (bits << 1) | u8::from(flag)));
        out.put_u64_le(self.locked_at.0);
        out.put_u64_le(self.grant.0);
        out.put_u64_le(self.implicit_at as u64);
    }

    fn decode(mut bytes: Bytes) -> Self {
        let bits = bytes.get_u8();
        let flag = |index: u8| bits & (1u8 << index) != 0;
        HeldLock {
            exists: flag(0),
            blind: flag(1),
            value: None,
            shared: flag(2),
            implicit: flag(3),
            becomes_range_on_undo: flag(4),
            forced: flag(5),
            locked_at: Timestamp(bytes.get_u64_le()),
            grant: GrantId(bytes.get_u64_le()),
            implicit_at: bytes.get_u64_le() as usize,
        }
    }

    fn memory_bytes(&self) -> usize {
        self.value.memory_bytes()
    }
}

/// Reads key locks page by page, in key order.
pub(crate) struct LockPages {
    rest: Option<KeyRange>,
}

impl LockPages {
    /// Starts at the key `start`.
    pub fn new(start: Bytes) -> Self {
        LockPages { rest: Some(KeyRange::new(start, Bytes::new())) }
    }

    /// Returns the next page, which may be empty, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn next(&mut self, locks: &SpillMap<HeldLock>) -> Result<Option<Vec<(Bytes, HeldLock)>>> {
        let Some(range) = self.rest.take() else { return Ok(None) };
        let (page, last) = locks.page(&range, false, PAGE_KEYS_MAX);
        self.rest = range_after(&range, last, false);
        locks.check().map(|()| Some(page))
    }
}

/// The flushed locks that a rollback to `savepoint` may have made unnecessary, by undoing their writes.
pub(crate) struct UndoneLocks {
    savepoint: usize,
    candidates: SpillMap<HeldLock>,
    pages: LockPages,
}

impl UndoneLocks {
    /// Returns the next keys whose implicit locks protect no write any more, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn next_keys(&mut self, held: &HeldLocks, buffer: &MemBuffer) -> Result<Option<Vec<Bytes>>> {
        let Some(mut page) = self.pages.next(&self.candidates)? else { return Ok(None) };
        page.retain(|(key, lock)| {
            lock.implicit
                && lock.implicit_at >= self.savepoint
                && buffer.get(key).is_none()
                && held.get(key).is_some_and(|lock| lock.implicit)
        });
        buffer.check()?;
        Ok(Some(page.into_iter().map(|(key, _)| key).collect()))
    }
}

/// Returns whether a pair could have affected the result of a scan. It must not hold a reference to the
/// transaction.
pub type ScanFilter = Arc<dyn Fn(&KvPair) -> bool + Send + Sync>;

/// A range that was scanned without range locks.
pub(crate) struct RangeRead {
    pub ts: Timestamp,
    pub range: KeyRange,
    pub filter: Option<ScanFilter>,
}

/// The history of a transaction's escalations.
#[derive(Default)]
pub(crate) struct Escalations {
    /// No escalation is due until the number of ranges exceeds this value, even if it exceeds the configured
    /// limit.
    pub due_above: usize,
    /// The locks that the escalations have taken, in ascending order.
    pub merged: Vec<RangeSlot>,
}

/// The mechanism that protects a scanned range from changes.
pub(crate) enum Protection {
    /// A range lock.
    Lock { id: u64, grant: GrantId, shared: bool },
    /// The commit checks that the range has not changed since this timestamp, except for keys that fail the
    /// filter.
    ReadAt(Timestamp, Option<ScanFilter>),
}

/// Identifies one of the ranges that a transaction has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RangeSlot(u64);

type Ranges = BTreeMap<RangeSlot, (KeyRange, Protection)>;

/// A background task that ends when this handle is dropped.
struct Heartbeat(AbortHandle);

impl Drop for Heartbeat {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Everything that a transaction has locked.
#[derive(Default)]
pub(crate) struct HeldLocks {
    keys: SpillMap<HeldLock>,
    key_count: usize,
    /// The key that the pessimistic key locks refer to. It is one of `keys`.
    primary: Option<Bytes>,
    primary_heartbeat: Option<Heartbeat>,
    /// The scanned ranges, shared with the task that renews their locks.
    ranges: Option<Arc<Mutex<Ranges>>>,
    range_count: usize,
    /// Approximate memory usage of `ranges`.
    range_bytes: usize,
    pub escalations: Escalations,
    range_heartbeat: Option<Heartbeat>,
    /// The last number given to a range lock or a slot.
    last_id: u64,
    /// Locks whose response was lost. They protect nothing, but must be released.
    pub uncertain: LockSet,
    /// Tasks that release the locks of cancelled requests.
    cleanups: Vec<Shared<BoxFuture<'static, ()>>>,
    /// The keys of the implicit locks since the last flush, each with the latest savepoint whose rollback may
    /// undo its write. Sorted by savepoint.
    implicit: Vec<(usize, Bytes)>,
    /// For each flush of implicit locks, the latest of their savepoints and the sequence number of the flush.
    /// Sorted.
    flushed_implicit: Vec<(usize, u64)>,
    /// The keys of implicit locks whose writes were rolled back.
    undone: Vec<Bytes>,
    undone_flushed: Vec<UndoneLocks>,
    /// The ranges that were last locked exclusively as a whole, sorted. They stay locked until the
    /// transaction ends.
    whole_ranges: Vec<KeyRange>,
    /// Stored keys in `whole_ranges` that were written since the writes were last locked, and need no key
    /// locks.
    covered_writes: BTreeSet<Bytes>,
    /// Whether a write was left without a key lock because a range lock covers it.
    pub has_covered_writes: bool,
    /// The start timestamps of the committed transactions whose remaining locks a range lock has passed.
    pub passed_txns: Vec<u64>,
    pub newest_commit_ts: Timestamp,
    /// Whether a key was locked without being read, so that `newest_commit_ts` does not cover it.
    pub has_blind_locks: bool,
    /// Whether a lock request has met a lock of another transaction.
    pub has_waited: bool,
    cached_value_bytes: usize,
}

impl HeldLocks {
    pub fn is_empty(&self) -> bool {
        self.key_count == 0 && self.range_count == 0
    }

    pub fn get(&self, key: &[u8]) -> Option<Cow<'_, HeldLock>> {
        self.keys.get(key)
    }

    /// Returns the key locks.
    pub fn keys(&self) -> &SpillMap<HeldLock> {
        &self.keys
    }

    pub fn key_count(&self) -> usize {
        self.key_count
    }

    pub fn range_count(&self) -> usize {
        self.range_count
    }

    /// Returns the approximate memory usage of the ranges.
    pub fn range_bytes(&self) -> usize {
        self.range_bytes
    }

    /// Returns the approximate memory usage of the key locks that were taken or changed since the last flush.
    pub fn memtable_bytes(&self) -> usize {
        self.keys.memtable_bytes() + self.implicit.len() * size_of::<(usize, Bytes)>()
    }

    pub fn runs(&self) -> &RunSet {
        self.keys.runs()
    }

    /// Turns the key locks that are in memory into a run, without I/O.
    pub fn flush(&mut self, config: &SpillConfig) {
        let seq = self.runs().end();
        self.flushed_implicit.extend(self.implicit.last().map(|(savepoint, _)| (*savepoint, seq)));
        for (savepoint, key) in std::mem::take(&mut self.implicit) {
            self.keys.update(&key, |lock| lock.implicit_at = savepoint);
        }
        self.keys.flush(config);
        self.cached_value_bytes = 0;
    }

    /// Applies the result of a job, if it belongs to the runs of the key locks.
    pub fn install(&mut self, done: Merged, config: &SpillConfig) {
        self.keys.install(done, config);
    }

    pub fn primary(&self) -> Option<&Bytes> {
        self.primary.as_ref()
    }

    /// Makes a locked key the primary, and starts its heartbeats.
    pub fn set_primary(&mut self, key: Bytes, owner: &LockOwner) {
        assert!(self.key_count > 0, "the primary is one of the key locks");
        let cluster = Arc::clone(&owner.core.cluster);
        let heartbeats = keep_alive(cluster, owner.start_ts, owner.started, key.clone(), LOCK_TTL_MS);
        self.primary_heartbeat = Some(Heartbeat(tokio::spawn(heartbeats).abort_handle()));
        self.primary = Some(key);
    }

    /// Records a key lock and returns whether it is new. An existing lock is never downgraded, and keeps its
    /// timestamp.
    pub fn hold(&mut self, key: &[u8], mut lock: HeldLock) -> bool {
        assert!(!(lock.blind && (lock.shared || lock.exists)), "a blind lock is exclusive and reads nothing");
        self.has_blind_locks |= lock.blind;
        let value_bytes = lock.value.as_ref().map_or(0, Bytes::len);
        if self.cached_value_bytes + value_bytes > CACHED_VALUES_BYTES_MAX {
            lock.value = None;
        } else {
            self.cached_value_bytes += value_bytes;
        }
        let mut is_new = true;
        // The key may be a slice of a large response, which the lock must not keep in memory.
        self.keys.upsert(Bytes::copy_from_slice(key), |held| {
            let Some(mut held) = held else { return lock };
            is_new = false;
            if held.blind && !lock.blind {
                held.exists = lock.exists;
                held.blind = false;
                held.implicit &= !lock.exists;
            }
            held.shared &= lock.shared;
            held.value = lock.value.or(held.value.take());
            held
        });
        self.key_count += usize::from(is_new);
        is_new
    }

    /// Records that a new implicit lock was taken at `savepoint`.
    pub fn add_implicit(&mut self, key: Bytes, savepoint: usize) {
        self.implicit.push((savepoint, key));
    }

    /// Keeps the lock on `key` even if its write is rolled back, because a read depends on it.
    pub fn make_explicit(&mut self, key: &[u8]) {
        self.keys.update(key, |lock| lock.implicit = false);
    }

    /// Makes the lock on `key` an implicit one that [becomes a range lock on
    /// undo](HeldLock::becomes_range_on_undo).
    pub fn keep_range_on_undo(&mut self, key: &[u8]) {
        self.keys.update(key, |lock| (lock.implicit, lock.becomes_range_on_undo) = (true, true));
    }

    /// Records that ranges were locked exclusively, and will not be released.
    pub fn set_whole_ranges(&mut self, mut ranges: Vec<KeyRange>) {
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        self.whole_ranges = ranges;
    }

    /// Returns whether `key` lies in a range that was [locked as a whole](HeldLocks::set_whole_ranges).
    pub fn is_in_whole_range(&self, key: &[u8]) -> bool {
        let after = self.whole_ranges.partition_point(|range| range.start[..] <= *key);
        self.whole_ranges[..after].last().is_some_and(|range| range.contains(key))
    }

    /// Records a *covered write*: a write of a stored key in a range that was locked as a whole.
    pub fn add_covered_write(&mut self, key: Bytes) {
        self.covered_writes.insert(key);
        self.has_covered_writes = true;
    }

    /// Returns whether there has been a covered write since the writes were last locked.
    pub fn has_recent_covered_writes(&self) -> bool {
        !self.covered_writes.is_empty()
    }

    /// Returns whether a written key still needs an exclusive key lock. Taking that lock looks the key up
    /// several more times, but only this call searches the runs for a new key.
    pub fn needs_write_lock(&mut self, key: &Bytes) -> bool {
        !self.covered_writes.contains(key) && self.keys.get_before_insert(key).is_none_or(|lock| lock.shared)
    }

    /// Forgets the covered writes, because all writes so far have been examined for missing locks.
    pub fn forget_covered_writes(&mut self) {
        self.covered_writes.clear();
    }

    /// Notes that `buffer` has been rolled back to `savepoint`.
    pub fn on_rollback(&mut self, savepoint: usize, buffer: &MemBuffer) {
        self.covered_writes.clear();
        let first = self.implicit.partition_point(|(taken_at, _)| *taken_at < savepoint);
        for (_, key) in self.implicit.split_off(first) {
            match buffer.get(&key) {
                // The key was written before the savepoint, and only locked after it.
                Some(_) => self.implicit.push((savepoint.saturating_sub(1), key)),
                None => self.undone.push(key),
            }
        }
        let first = self.flushed_implicit.partition_point(|(taken_at, _)| *taken_at < savepoint);
        if let Some(&(_, seq)) = self.flushed_implicit.get(first) {
            let candidates = self.keys.frozen_since(seq);
            let pages = LockPages::new(Bytes::new());
            self.undone_flushed.push(UndoneLocks { savepoint, candidates, pages });
            self.flushed_implicit.truncate(first);
            self.flushed_implicit.extend(savepoint.checked_sub(1).map(|earlier| (earlier, seq)));
        }
    }

    /// Takes the implicit locks whose writes were rolled back. Returns the keys of the locks that were taken
    /// since the last flush, and the candidates among the flushed locks.
    pub fn take_undone(&mut self) -> (Vec<Bytes>, Vec<UndoneLocks>) {
        let mut keys = std::mem::take(&mut self.undone);
        keys.retain(|key| self.keys.get(key).is_some_and(|lock| lock.implicit));
        (keys, std::mem::take(&mut self.undone_flushed))
    }

    /// Forgets the locks on `keys`, and leaves in `keys` the keys that must now be released. Returns whether
    /// the remaining locks need a new primary. While other locks remain, the primary is forgotten only if
    /// `can_repoint` is set and all locks are in memory.
    pub fn forget_keys(&mut self, keys: &mut Vec<Bytes>, can_repoint: bool) -> bool {
        let mut names_primary = false;
        keys.retain(|key| {
            let is_primary = self.primary.as_ref() == Some(key);
            names_primary |= is_primary;
            !is_primary && self.remove(key)
        });
        // Locks are usually released soon after they were taken.
        while self.implicit.last().is_some_and(|(_, key)| self.keys.get(key).is_none()) {
            self.implicit.pop();
        }
        let can_repoint = can_repoint && !self.keys.is_spilled();
        let may_release_primary = can_repoint || self.key_count == 1;
        if !names_primary || !may_release_primary {
            return false;
        }
        self.primary_heartbeat = None;
        if let Some(primary) = self.primary.take() {
            self.remove(&primary);
            keys.push(primary);
        }
        self.key_count > 0
    }

    fn remove(&mut self, key: &Bytes) -> bool {
        assert!(self.primary.as_ref() != Some(key), "the primary stays locked while it is the primary");
        let Some(value_bytes) = self.keys.get(key).map(|lock| lock.value.memory_bytes()) else {
            return false;
        };
        self.keys.delete(key);
        self.key_count -= 1;
        self.cached_value_bytes -= value_bytes;
        true
    }

    pub fn next_range_lock_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Records a scanned range.
    pub fn hold_range(&mut self, range: KeyRange, protection: Protection) -> RangeSlot {
        let slot = RangeSlot(self.next_range_lock_id());
        // The keys may be slices of a large response.
        let range = KeyRange::new(Bytes::copy_from_slice(&range.start), Bytes::copy_from_slice(&range.end));
        self.range_count += 1;
        self.range_bytes += range_bytes(&range);
        self.ranges.get_or_insert_default().lock().insert(slot, (range, protection));
        slot
    }

    /// Records a range lock that a store has granted, and renews it from now on.
    pub fn hold_range_lock(&mut self, lock: RangeLock, shared: bool, owner: &LockOwner) -> RangeSlot {
        if self.range_heartbeat.is_none() {
            let renewals = renew(owner.clone(), Arc::clone(self.ranges.get_or_insert_default()));
            self.range_heartbeat = Some(Heartbeat(tokio::spawn(renewals).abort_handle()));
        }
        let protection = Protection::Lock { id: lock.id, grant: lock.grant(), shared };
        self.hold_range(KeyRange::new(lock.start_key, lock.end_key), protection)
    }

    /// Forgets a part of each range. `split` returns the part to keep and the part to forget. Returns the
    /// range locks to release.
    pub fn shrink_ranges(
        &mut self,
        slots: &[RangeSlot],
        split: impl Fn(&KeyRange) -> (Option<KeyRange>, Option<KeyRange>),
    ) -> Vec<RangeLock> {
        let Some(ranges) = &self.ranges else { return Vec::new() };
        let mut ranges = ranges.lock();
        let mut released = Vec::new();
        for slot in slots {
            let Some((range, protection)) = ranges.remove(slot) else { continue };
            let (kept, forgotten) = split(&range);
            released.extend(forgotten.and_then(|range| range_lock(&range, &protection)));
            self.range_bytes -= range_bytes(&range);
            match kept {
                Some(kept) => {
                    self.range_bytes += range_bytes(&kept);
                    ranges.insert(*slot, (kept, protection));
                }
                None => self.range_count -= 1,
            }
        }
        assert_eq!(ranges.len(), self.range_count, "every range is counted");
        released
    }

    /// Forgets ranges, and returns the range locks to release.
    pub fn forget_ranges(&mut self, slots: &[RangeSlot]) -> Vec<RangeLock> {
        self.shrink_ranges(slots, |range| (None, Some(range.clone())))
    }

    pub fn range_locks(&self) -> Vec<RangeLock> {
        self.ranges.as_ref().map_or_else(Vec::new, |ranges| range_locks(&ranges.lock()))
    }

    /// Returns the range locks of the `slots` that are still held.
    pub fn range_locks_of(&self, slots: &[RangeSlot]) -> Vec<RangeLock> {
        let Some(ranges) = &self.ranges else { return Vec::new() };
        let ranges = ranges.lock();
        let held = slots.iter().filter_map(|slot| ranges.get(slot));
        held.filter_map(|(range, protection)| range_lock(range, protection)).collect()
    }

    /// Returns the slot and the range of each range lock, and whether it is shared, oldest first.
    pub fn locked_ranges(&self) -> Vec<(RangeSlot, KeyRange, bool)> {
        let Some(ranges) = &self.ranges else { return Vec::new() };
        let mut locked = Vec::with_capacity(self.range_count);
        for (slot, (range, protection)) in ranges.lock().iter() {
            if let Protection::Lock { shared, .. } = protection {
                locked.push((*slot, range.clone(), *shared));
            }
        }
        locked
    }

    /// Returns the ranges that the commit must check for changes, each with the timestamp of its read.
    ///
    /// These are the ranges that were scanned without range locks, and the keys of `PessimisticLock` requests
    /// that got no response. Such a request can still arrive after the lock of its retry has been lost, and
    /// take the lock again on newer data.
    pub fn unlocked_ranges(&self) -> Vec<RangeRead> {
        let held = |key: &Bytes| {
            let lock = self.keys.get(key).filter(|lock| lock.grant == GrantId::UNSET)?;
            Some(RangeRead { ts: lock.locked_at, range: KeyRange::point(key), filter: None })
        };
        let mut reads: Vec<_> = self.uncertain.keys.iter().filter_map(held).collect();
        let read = |(range, protection): &(KeyRange, Protection)| match protection {
            Protection::ReadAt(ts, filter) => {
                Some(RangeRead { ts: *ts, range: range.clone(), filter: filter.clone() })
            }
            Protection::Lock { .. } => None,
        };
        if let Some(ranges) = &self.ranges {
            reads.extend(ranges.lock().values().filter_map(read));
        }
        reads
    }

    /// Returns all pessimistic locks that the stores are known to have granted. They must not have spilled.
    pub fn certain(&self) -> LockSet {
        assert!(!self.keys.is_spilled(), "spilled locks are read in pages");
        LockSet {
            keys: self.keys.resident().map(|(key, _)| key.clone()).collect(),
            ranges: self.range_locks(),
        }
    }

    /// Returns the grant of a key lock, which is unset if there is none.
    pub fn grant(&self, key: &[u8]) -> GrantId {
        self.keys.get(key).map_or(GrantId::UNSET, |lock| lock.grant)
    }

    /// Returns all pessimistic locks that the stores may have granted. They must not have spilled.
    fn into_all(self) -> LockSet {
        let mut locks = self.certain();
        locks.append(self.uncertain);
        locks
    }

    pub fn add_cleanup(&mut self, cleanup: Shared<BoxFuture<'static, ()>>) {
        self.cleanups.push(cleanup);
    }

    /// Returns a cleanup task that has not been awaited to its end.
    pub fn running_cleanup(&mut self) -> Option<Shared<BoxFuture<'static, ()>>> {
        self.cleanups.retain(|cleanup| cleanup.peek().is_none());
        self.cleanups.first().cloned()
    }

    /// Releases all locks that the stores may have granted to a transaction that has ended.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable, or a spill file cannot be read. The remaining locks then expire.
    pub async fn release_all(self, owner: &LockOwner) -> Result<()> {
        if !self.keys().is_spilled() {
            return owner.release(self.into_all()).await;
        }
        let released = self.apply_in_pages(owner, Update::new(Action::Release, Timestamp::ZERO)).await;
        let mut rest = self.uncertain.clone();
        if released.is_err() {
            // Without the primary, others can remove the remaining locks at once.
            rest.keys.extend(self.primary().cloned());
        }
        released.and(owner.release(rest).await)
    }

    /// Applies `update` to the locks that the stores are known to have granted, and returns the first error.
    /// It continues after `LockLost`, and stops at any other error. The primary comes last, because other
    /// transactions may remove locks whose primary is missing.
    pub fn apply_in_pages<'a>(
        &'a self,
        owner: &'a LockOwner,
        update: Update<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut pages = LockPages::new(Bytes::new());
            let mut primary = self.primary().cloned();
            let mut locks = LockSet { keys: Vec::new(), ranges: self.range_locks() };
            let mut result = Ok(());
            loop {
                match owner.apply(update, std::mem::take(&mut locks)).await {
                    applied @ (Ok(()) | Err(Error::LockLost { .. })) => result = result.and(applied),
                    Err(error) => return result.and(Err(error)),
                }
                if let Some(page) = pages.next(self.keys())? {
                    let keys = page.into_iter().map(|(key, _)| key);
                    locks.keys = keys.filter(|key| Some(key) != self.primary()).collect();
                } else if let Some(primary) = primary.take() {
                    locks.keys.push(primary);
                } else {
                    return result.and(self.keys().check());
                }
            }
        })
    }
}

fn range_bytes(range: &KeyRange) -> usize {
    RANGE_OVERHEAD_BYTES + range.start.len() + range.end.len()
}

fn range_lock(range: &KeyRange, protection: &Protection) -> Option<RangeLock> {
    match *protection {
        Protection::Lock { id, grant, .. } => Some(RangeLock {
            id,
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            grant: grant.get(),
        }),
        Protection::ReadAt(..) => None,
    }
}

fn range_locks(ranges: &Ranges) -> Vec<RangeLock> {
    ranges.values().filter_map(|(range, protection)| range_lock(range, protection)).collect()
}

/// Extends the TTL of the range locks until the task is aborted. Renewals overlap, so that one unavailable
/// region does not let the locks in other regions expire.
async fn renew(owner: LockOwner, ranges: Arc<Mutex<Ranges>>) {
    let mut renewals = tokio::task::JoinSet::new();
    loop {
        tokio::time::sleep(RENEW_INTERVAL).await;
        while renewals.try_join_next().is_some() {}
        let owner = owner.clone();
        let locks = range_locks(&ranges.lock());
        renewals.spawn(async move {
            if let Err(error) = owner.renew(locks, owner.lock_ttl_ms()).await {
                tracing::warn!(%error, start_ts = %owner.start_ts, "range locks were not renewed");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &'static str) -> Bytes {
        Bytes::from_static(name.as_bytes())
    }

    fn undone_keys(locks: &mut HeldLocks, buffer: &MemBuffer) -> Vec<Bytes> {
        let (mut keys, flushed) = locks.take_undone();
        for mut undone in flushed {
            while let Some(page) = undone.next_keys(locks, buffer).unwrap() {
                keys.extend(page);
            }
        }
        locks.forget_keys(&mut keys, true);
        keys
    }

    #[test]
    fn implicit_lock_is_undone_with_its_write() {
        // Each bit stands for a flush after one of the writes.
        for flushes in 0..8u32 {
            let mut locks = HeldLocks::default();
            let mut buffer = MemBuffer::default();
            for (index, name) in ["first", "second", "read"].into_iter().enumerate() {
                buffer.put(key(name), key("value"));
                locks.hold(&key(name), HeldLock { implicit: true, ..HeldLock::default() });
                locks.add_implicit(key(name), buffer.savepoint());
                if flushes & (1 << index) != 0 {
                    buffer.flush(&SpillConfig::tiny());
                    locks.flush(&SpillConfig::tiny());
                }
            }
            locks.make_explicit(b"read");
            for (savepoint, undone) in [(1, vec![key("second")]), (1, vec![]), (0, vec![key("first")])] {
                buffer.rollback_to(savepoint);
                locks.on_rollback(savepoint, &buffer);
                assert_eq!(
                    undone_keys(&mut locks, &buffer),
                    undone,
                    "savepoint {savepoint}, flushes {flushes}"
                );
            }
            assert_eq!(locks.key_count(), 1);
        }
    }

    #[test]
    fn flushed_lock_keeps_all_but_its_value() {
        let mut locks = HeldLocks::default();
        let grant = GrantId(7);
        let lock = HeldLock {
            exists: true,
            shared: true,
            forced: true,
            locked_at: Timestamp(5),
            grant,
            ..HeldLock::default()
        };
        assert!(locks.hold(b"a", HeldLock { value: Some(key("value")), ..lock.clone() }));
        locks.flush(&SpillConfig::tiny());
        assert_eq!(format!("{:?}", locks.get(b"a").unwrap()), format!("{lock:?}"));
        assert!(!locks.hold(b"a", HeldLock::default()));
        assert!(locks.get(b"a").is_some_and(|held| !held.shared && held.grant == grant));
    }

    #[test]
    fn primary_is_kept_while_other_locks_must_refer_to_it() {
        let mut locks = HeldLocks { primary: Some(key("a")), ..HeldLocks::default() };
        for name in ["a", "b", "c"] {
            locks.hold(&key(name), HeldLock::default());
        }
        let mut keys = vec![key("a"), key("b"), key("unlocked")];
        assert!(!locks.forget_keys(&mut keys, false));
        assert_eq!((keys, locks.primary()), (vec![key("b")], Some(&key("a"))));
        let mut keys = vec![key("a")];
        assert!(locks.forget_keys(&mut keys, true));
        assert_eq!((keys, locks.primary()), (vec![key("a")], None));
    }
}
