//! In-memory pessimistic key locks and range locks. They exist only on the leader and need neither
//! replication nor fsync.
//!
//! They are handed over in a planned leader transfer or a merge (see `scheduler::handover`). Otherwise they
//! are lost with the leadership, and their transactions fail (see `actions::validate_locks`).
//!
//! A region's locks are valid for one term. When the leader's region splits, locks move with their keys and
//! are valid in the new region's first term, which no other leader can precede. Access to a key is serialized
//! by its latch.
//!
//! The region's [decisions](super::decisions) are kept here too, because they must last as long as its locks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_base::memory::{self, Pressure};
use rutile_kv_engine::{in_unit_tests, test_assert};
use rutile_kv_raftstore::{FIRST_TERM, RegionEvent, RegionObserver};
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::key::in_range;
use rutile_proto::{errorpb, metapb};
use smallvec::SmallVec;

use super::decisions::{Decision, Decisions, Logged};
use super::mode::Holder;
use super::range_locks::{RangeLockId, RangeLockTable};
use super::span::{Bounds, KeySpan, bounds};
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::lock::{KeyLocks, Lock, LockRef, has_lock, locks_to_bytes, parse_locks};

/// Memory quota of key locks on a large machine.
const MEMORY_BYTES_MAX: usize = 256 << 20;
/// The quota for large transactions in unit tests and simulations, which hold few locks.
const TEST_QUOTA_BYTES: usize = 512;
/// Time for which a region accepts no in-memory key locks while a handover is being prepared.
const CLOSE_DURATION: Duration = Duration::from_secs(5);
/// Approximate memory overhead per key, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 112;

/// An encoded key.
type EncodedKey = SmallVec<u8, 32>;
/// The locks of one key in their compact storage encoding, because a transaction may hold millions.
type EncodedLocks = Box<[u8]>;
type Locks = BTreeMap<EncodedKey, EncodedLocks>;

#[derive(Default)]
struct RegionLocks {
    term: u64,
    version: u64,
    locks: Locks,
    ranges: RangeLockTable,
    decisions: Decisions,
    /// A handover is being prepared; until this time, new key locks are replicated.
    closed_until: Option<Instant>,
}

impl RegionLocks {
    fn is_closed(&self) -> bool {
        self.closed_until.is_some_and(|until| Instant::now() < until)
    }
}

#[derive(Default)]
struct Inner {
    regions: DashMap<RegionId, Arc<Mutex<RegionLocks>>, ahash::RandomState>,
    bytes: AtomicUsize,
}

/// The in-memory pessimistic locks of a store, by region. Cheap to clone.
#[derive(Clone, Default)]
pub struct MemoryLocks(Arc<Inner>);

/// A view of one region's in-memory locks at one term and epoch.
#[derive(Clone)]
pub struct RegionView {
    inner: Arc<Inner>,
    state: Arc<Mutex<RegionLocks>>,
    /// Whether the region had range locks when the view was taken. None can be added over latched keys.
    has_ranges: bool,
    /// Likewise for noted decisions.
    has_decisions: bool,
    term: u64,
    version: u64,
}

/// Returns the memory above which new key locks are replicated instead.
fn key_quota_bytes(pressure: Pressure) -> usize {
    let divisor = if pressure >= Pressure::Spill { 128 } else { 16 };
    MEMORY_BYTES_MAX.min(memory::limit_bytes() / divisor)
}

/// Returns the memory above which range locks are refused. They cannot be replicated instead, so key locks
/// must not be able to use up their share.
fn range_quota_bytes() -> usize {
    2 * key_quota_bytes(Pressure::None)
}

/// Returns the memory charged for a key's locks.
fn cost(key: &[u8], stored: &[u8]) -> usize {
    ENTRY_OVERHEAD_BYTES + key.len().saturating_sub(32) + stored.len()
}

fn decode(stored: &[u8]) -> KeyLocks {
    parse_locks(stored).expect("in-memory locks are well-formed")
}

impl MemoryLocks {
    /// Returns the view for a command whose snapshot has this region and term. Drops locks that are no longer
    /// valid.
    #[must_use]
    pub fn view(&self, region: &metapb::Region, term: u64) -> RegionView {
        let version = region.region_epoch.as_ref().map_or(0, |e| e.version);
        let shared = self.0.region(region.id());
        let mut state = shared.lock();
        if state.term < term {
            self.0.clear(region.id(), &mut state);
            state.term = term;
            state.version = version;
        } else if state.term == term && state.version < version {
            let (keep, removed) = std::mem::take(&mut state.locks)
                .into_iter()
                .partition(|(k, _)| in_range(k, &region.start_key, &region.end_key));
            state.locks = keep;
            state.decisions = state.decisions.split_off(&KeySpan::of_region(region));
            state.version = version;
            self.0.release(removed);
            self.0.change_ranges(&mut state.ranges, |ranges| {
                *ranges = ranges.split_off(&KeySpan::of_region(region))
            });
        }
        let has_ranges = !state.ranges.is_empty();
        let has_decisions = !state.decisions.is_empty();
        drop(state);
        RegionView { inner: self.0.clone(), state: shared, has_ranges, has_decisions, term, version }
    }

    /// Returns whether any of `keys` has a lock on or over it in a region, in whichever term.
    #[must_use]
    pub fn any_locked(&self, region_id: RegionId, keys: &[Key]) -> bool {
        let shared = self.0.regions.get(&region_id).map(|state| Arc::clone(state.value()));
        let Some(shared) = shared else { return false };
        let state = shared.lock();
        keys.iter()
            .map(Key::encoded)
            .any(|key| state.locks.contains_key(key) || !state.ranges.holders(key).is_empty())
    }

    /// Passes the raw key and the decision of each note in an encoded span of a region to `visit`. The notes may
    /// belong to any term, because a decision never becomes false.
    pub fn visit_decisions(
        &self,
        region_id: RegionId,
        span: Bounds<'_>,
        mut visit: impl FnMut(&Bytes, Decision),
    ) {
        let shared = self.0.regions.get(&region_id).map(|state| Arc::clone(state.value()));
        let Some(shared) = shared else { return };
        for (_, raw_key, decision) in shared.lock().decisions.range(span) {
            visit(raw_key, decision);
        }
    }

    /// Returns the encoded key from which a transaction's exclusive range locks reach up to the encoded `key`
    /// without a gap, if they cover it. The result may be outdated, and belong to any term.
    #[must_use]
    pub fn exclusive_range_start(
        &self,
        region_id: RegionId,
        start_ts: Timestamp,
        key: &[u8],
    ) -> Option<Bytes> {
        let shared = self.0.regions.get(&region_id).map(|state| Arc::clone(state.value()))?;
        shared.lock().ranges.exclusive_start(start_ts, key)
    }

    /// Moves the locks of a region that this store leads in `term` to the regions that it was split into.
    fn split(&self, region_id: RegionId, regions: &[Arc<metapb::Region>], term: u64) {
        // The new version is recorded even without locks, so that commands from before the split add none.
        let parent = self.0.region(region_id);
        let mut parent = parent.lock();
        if parent.term > term {
            return;
        }
        if parent.term < term {
            self.0.clear(region_id, &mut parent);
            parent.term = term;
        }
        for region in regions {
            let version = region.region_epoch.as_ref().map_or(0, |e| e.version);
            if region.id() == region_id {
                parent.version = parent.version.max(version);
                continue;
            }
            let (moved, remaining) = std::mem::take(&mut parent.locks)
                .into_iter()
                .partition::<Locks, _>(|(k, _)| in_range(k, &region.start_key, &region.end_key));
            parent.locks = remaining;
            let ranges =
                self.0.change_ranges(&mut parent.ranges, |all| all.split_off(&KeySpan::of_region(region)));
            self.0.bytes.fetch_add(ranges.bytes(), Ordering::Relaxed);
            let decisions = parent.decisions.split_off(&KeySpan::of_region(region));
            if !moved.is_empty() || !ranges.is_empty() || !decisions.is_empty() {
                let state = RegionLocks {
                    term: FIRST_TERM,
                    version,
                    locks: moved,
                    ranges,
                    decisions,
                    closed_until: None,
                };
                let replaced = self.0.regions.insert(region.id(), Arc::new(Mutex::new(state)));
                test_assert!(
                    replaced.is_none_or(|replaced| replaced.lock().locks.is_empty()),
                    "region {} had locks before its split",
                    region.id()
                );
            }
        }
    }

    /// Adds the range locks that an earlier leader of the region's keys has handed over. The memory quota
    /// does not apply, because they were already granted.
    fn inherit(&self, region: &metapb::Region, term: u64, encoded: &[u8]) {
        if let Some(Err(error)) = self.view(region, term).with_ranges(|ranges| ranges.insert_encoded(encoded))
        {
            tracing::error!(region_id = %region.id(), %error, "inherited range locks are malformed");
        }
    }

    /// Drops all locks of a region.
    fn remove_region(&self, region_id: RegionId) {
        if let Some((_, locks)) = self.0.regions.remove(&region_id) {
            let mut state = locks.lock();
            // Prevent existing views from adding locks.
            state.term = u64::MAX;
            self.0.clear(region_id, &mut state);
        }
    }

    /// Removes the range locks that have expired at the physical time `now_ms`, and returns their
    /// transactions.
    #[must_use]
    pub fn expire_ranges(&self, now_ms: u64) -> Vec<Timestamp> {
        let mut expired = Vec::new();
        for region in self.0.all_regions() {
            expired.extend(self.0.change_ranges(&mut region.lock().ranges, |ranges| ranges.expire(now_ms)));
        }
        expired.sort_unstable();
        expired
    }

    /// Drops the key locks in `[start, end)` (encoded keys; an empty end means unbounded) in all regions.
    pub fn remove_range(&self, start: &[u8], end: &[u8]) {
        for region in self.0.all_regions() {
            let locks = &mut region.lock().locks;
            let removed: Vec<EncodedKey> =
                locks.range::<[u8], _>(bounds(start, end)).map(|(k, _)| k.clone()).collect();
            self.0.release(removed.iter().filter_map(|key| locks.remove_entry(key)).collect());
        }
    }

    /// Returns the memory used by all locks, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed)
    }
}

impl RegionObserver for MemoryLocks {
    fn on_region_event(&self, event: &RegionEvent) {
        match event {
            RegionEvent::Split { region_id, regions, term: Some(term) } => {
                self.split(*region_id, regions, *term);
            }
            RegionEvent::Inherited { region, term, state } => self.inherit(region, *term, state),
            RegionEvent::LostLeader { region, .. } | RegionEvent::Destroyed { region } => {
                self.remove_region(region.id());
            }
            _ => {}
        }
    }
}

impl Inner {
    /// Returns the lock table of a region, creating an empty one if necessary.
    fn region(&self, region_id: RegionId) -> Arc<Mutex<RegionLocks>> {
        let existing = self.regions.get(&region_id).map(|state| Arc::clone(state.value()));
        existing.unwrap_or_else(|| Arc::clone(self.regions.entry(region_id).or_default().value()))
    }

    /// Drops all locks of a region.
    fn clear(&self, region_id: RegionId, state: &mut RegionLocks) {
        // After a handover, the next leader has its own copy of the range locks.
        if !state.locks.is_empty() || !state.ranges.is_empty() && !state.is_closed() {
            tracing::warn!(%region_id, keys = state.locks.len(), "locks were lost in an election");
        }
        self.release(std::mem::take(&mut state.locks));
        state.decisions = Decisions::default();
        self.bytes.fetch_sub(std::mem::take(&mut state.ranges).bytes(), Ordering::Relaxed);
    }

    /// Changes a table of range locks and accounts for its new size.
    fn change_ranges<R>(
        &self,
        ranges: &mut RangeLockTable,
        change: impl FnOnce(&mut RangeLockTable) -> R,
    ) -> R {
        let before = ranges.bytes();
        let result = change(ranges);
        if ranges.bytes() != before {
            self.bytes.fetch_add(ranges.bytes(), Ordering::Relaxed);
            self.bytes.fetch_sub(before, Ordering::Relaxed);
        }
        result
    }

    /// Returns the lock tables of all regions. A split inserts into the map while holding the parent's mutex,
    /// so a region must never be locked while the map is being accessed.
    fn all_regions(&self) -> Vec<Arc<Mutex<RegionLocks>>> {
        self.regions.iter().map(|region| Arc::clone(region.value())).collect()
    }

    /// Removes a lock from whichever region a split has moved it to.
    fn remove_moved(&self, encoded: &[u8], start_ts: Timestamp) {
        loop {
            let regions = self.all_regions();
            for region in &regions {
                if let Some(freed) = remove_lock(&mut region.lock().locks, encoded, start_ts) {
                    self.bytes.fetch_sub(freed, Ordering::Relaxed);
                    return;
                }
            }
            // A concurrent split may have moved it from an unvisited region to a new region.
            if self.regions.len() <= regions.len() {
                return;
            }
        }
    }

    fn release(&self, locks: Locks) {
        let freed = locks.iter().map(|(key, stored)| cost(key, stored)).sum();
        self.bytes.fetch_sub(freed, Ordering::Relaxed);
    }
}

/// Removes one transaction's lock on a key and returns the number of bytes freed.
fn remove_lock(locks: &mut Locks, encoded: &[u8], start_ts: Timestamp) -> Option<usize> {
    let stored = locks.get_mut(encoded)?;
    let mut key_locks = decode(stored);
    key_locks.swap_remove(key_locks.iter().position(|lock| lock.start_ts == start_ts)?);
    let before = cost(encoded, stored);
    if key_locks.is_empty() {
        locks.remove(encoded);
        return Some(before);
    }
    *stored = locks_to_bytes(&key_locks).into();
    Some(before - cost(encoded, stored))
}

/// Returns the retryable error for a command whose region has changed since its snapshot.
fn stale_view() -> Error {
    let message = "the region changed during the command".to_owned();
    errorpb::Error { message, stale_command: Some(errorpb::StaleCommand {}), ..errorpb::Error::default() }
        .into()
}

impl RegionView {
    /// Runs `f` on the region's locks, unless the view is stale.
    fn with_state<R>(&self, f: impl FnOnce(&mut RegionLocks) -> R) -> Option<R> {
        let mut state = self.state.lock();
        (state.term == self.term && state.version == self.version).then(|| f(&mut state))
    }

    fn with_locks<R>(&self, f: impl FnOnce(&mut Locks) -> R) -> Option<R> {
        self.with_state(|state| f(&mut state.locks))
    }

    fn with_ranges<R>(&self, f: impl FnOnce(&mut RangeLockTable) -> R) -> Option<R> {
        self.with_state(|state| self.inner.change_ranges(&mut state.ranges, f))
    }

    /// Runs `f` on the region's noted decisions, unless the view is stale.
    pub fn with_decisions<R>(&self, f: impl FnOnce(&mut Decisions) -> R) -> Option<R> {
        self.with_state(|state| f(&mut state.decisions))
    }

    /// Returns whether the region had noted decisions when the view was taken.
    #[must_use]
    pub fn has_decisions(&self) -> bool {
        self.has_decisions
    }

    /// Notes a decision for latched keys. Returns `None`, and notes nothing, if there is no room, the view is
    /// stale, or a handover is being prepared.
    #[must_use]
    pub fn note_decision(&self, keys: &[Key], decision: Decision) -> Option<Vec<Logged>> {
        self.with_state(|state| if state.is_closed() { None } else { state.decisions.note(keys, decision) })?
    }

    /// Returns the keys that have a noted decision, but no in-memory key lock.
    #[must_use]
    pub fn unlocked_decided_keys(&self) -> Vec<Key> {
        self.with_state(|state| {
            let notes = state.decisions.range(bounds(&[], &[]));
            let unlocked = notes.filter(|(encoded, ..)| !state.locks.contains_key(*encoded));
            unlocked.map(|(_, raw_key, _)| Key::from_raw(raw_key)).collect()
        })
        .unwrap_or_default()
    }

    /// Returns whether the region still has the view's term and epoch. A stale view shows no locks, and never
    /// becomes current again.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.with_state(|_| ()).is_some()
    }

    /// Confirms everything that was read through the view. A command must call this before it returns a
    /// result that no replicated write confirms.
    ///
    /// # Errors
    ///
    /// Fails with a region error if the view is stale.
    pub fn check_current(&self) -> Result<()> {
        if self.is_current() { Ok(()) } else { Err(stale_view()) }
    }

    /// Returns the transactions that have a range lock over an encoded key.
    #[must_use]
    pub fn range_holders(&self, encoded: &[u8]) -> Vec<Holder> {
        if !self.has_ranges {
            return Vec::new();
        }
        self.with_state(|state| state.ranges.holders(encoded)).unwrap_or_default()
    }

    /// Returns whether another transaction's range lock would block a scan of an encoded span if a key
    /// existed under it.
    #[must_use]
    pub fn ranges_may_block(&self, start_ts: Timestamp, span: &KeySpan, shared: bool) -> bool {
        self.has_ranges
            && self.with_state(|state| state.ranges.may_block(start_ts, span, shared)) == Some(true)
    }

    /// Returns the parts of an encoded span that a transaction's range lock does not cover.
    #[must_use]
    pub fn missing_range(&self, start_ts: Timestamp, id: RangeLockId, span: &KeySpan) -> Vec<KeySpan> {
        self.with_ranges(|ranges| ranges.missing(start_ts, id, span)).unwrap_or_else(|| vec![span.clone()])
    }

    /// Adds range locks, given by id and encoded span.
    ///
    /// # Errors
    ///
    /// Fails with `LockTableFull`, or with a region error if the view is stale.
    pub fn put_ranges(&self, holder: Holder, locks: &[(RangeLockId, KeySpan)]) -> Result<()> {
        if self.inner.bytes.load(Ordering::Relaxed) > range_quota_bytes() {
            return Err(Error::LockTableFull);
        }
        let insert = |ranges: &mut RangeLockTable| {
            locks.iter().for_each(|(id, span)| ranges.insert(holder, *id, span.clone()));
        };
        self.with_ranges(insert).ok_or_else(stale_view)
    }

    /// Releases range locks, given by id and encoded span, from whichever regions they have moved to.
    pub fn remove_ranges(&self, start_ts: Timestamp, locks: &[(RangeLockId, KeySpan)]) {
        let remove = |ranges: &mut RangeLockTable| {
            locks.iter().for_each(|(id, span)| ranges.remove(start_ts, *id, span));
        };
        if self.with_ranges(remove).is_none() {
            for region in self.inner.all_regions() {
                self.inner.change_ranges(&mut region.lock().ranges, remove);
            }
        }
    }

    /// Serializes the range locks for a handover.
    ///
    /// # Errors
    ///
    /// Fails with a region error if the view is stale.
    pub fn encode_ranges(&self) -> Result<Bytes> {
        self.with_ranges(|ranges| ranges.encode()).ok_or_else(stale_view)
    }

    /// Raises the TTL of a transaction's range locks.
    pub fn renew_ranges(&self, start_ts: Timestamp, ttl: u64, ids: impl Iterator<Item = RangeLockId>) {
        self.with_ranges(|ranges| ranges.renew(start_ts, ttl, ids));
    }

    /// Removes all range locks of a transaction, unless their TTL is endless.
    pub fn evict_ranges(&self, start_ts: Timestamp) {
        self.with_ranges(|ranges| ranges.evict(start_ts));
    }

    /// Removes the expired range locks and returns their transactions. Reads the physical time only if there
    /// are locks.
    pub fn expire_ranges(&self, now_ms: impl FnOnce() -> u64) -> Vec<Timestamp> {
        if !self.has_ranges {
            return Vec::new();
        }
        self.with_ranges(|ranges| ranges.expire(now_ms())).unwrap_or_default()
    }

    /// Returns the first `limit` encoded keys of a span, in either direction, that have a lock which passes
    /// `filter`.
    pub fn locked_keys(
        &self,
        span: &KeySpan,
        reverse: bool,
        limit: usize,
        filter: impl Fn(&LockRef<'_>) -> bool,
    ) -> Vec<Vec<u8>> {
        let passes = |stored: &[u8]| has_lock(stored, &filter).expect("in-memory locks are well-formed");
        self.with_locks(|locks| {
            let range = locks.range::<[u8], _>(span.bounds());
            let keys = range.filter(|(_, stored)| passes(stored)).map(|(key, _)| key.to_vec());
            if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() }
        })
        .unwrap_or_default()
    }

    /// Stops accepting in-memory locks for a while, and returns the encoded keys that are locked.
    pub fn close(&self) -> Vec<Vec<u8>> {
        let mut state = self.state.lock();
        state.closed_until = Some(Instant::now() + CLOSE_DURATION);
        state.locks.keys().map(|key| key.to_vec()).collect()
    }

    /// Returns the locks on an encoded key.
    #[must_use]
    pub fn get(&self, encoded: &[u8]) -> KeyLocks {
        self.with_locks(|locks| locks.get(encoded).map(|stored| decode(stored))).flatten().unwrap_or_default()
    }

    /// Returns whether the store's locks use half of the quota, whose rest is kept for small transactions.
    #[must_use]
    pub fn is_half_full(&self) -> bool {
        let quota_bytes =
            if in_unit_tests!() { TEST_QUOTA_BYTES } else { key_quota_bytes(memory::pressure()) };
        self.inner.bytes.load(Ordering::Relaxed) >= quota_bytes / 2
    }

    /// Sets or replaces each lock of a transaction on its key. Returns false, and sets none, if the locks must
    /// be replicated instead: the quota is exceeded, the view is stale, or a handover is being prepared.
    #[must_use]
    pub fn put<'a>(&self, locks: impl IntoIterator<Item = (&'a Key, &'a Lock)>) -> bool {
        if self.inner.bytes.load(Ordering::Relaxed) + ENTRY_OVERHEAD_BYTES
            > key_quota_bytes(memory::pressure())
        {
            return false;
        }
        // Check and insert under one mutex, so that the region cannot be closed in between.
        let mut state = self.state.lock();
        if (state.term, state.version) != (self.term, self.version) || state.is_closed() {
            return false;
        }
        let mut added_bytes = 0;
        let mut freed_bytes = 0;
        for (key, lock) in locks {
            let encoded = key.encoded();
            let stored = match state.locks.entry(EncodedKey::from(encoded)) {
                Entry::Vacant(entry) => entry.insert(locks_to_bytes(std::slice::from_ref(lock)).into()),
                Entry::Occupied(entry) => {
                    let stored = entry.into_mut();
                    freed_bytes += cost(encoded, stored);
                    let mut key_locks = decode(stored);
                    key_locks.retain(|old| old.start_ts != lock.start_ts);
                    key_locks.push(lock.clone());
                    *stored = locks_to_bytes(&key_locks).into();
                    stored
                }
            };
            added_bytes += cost(encoded, stored);
        }
        self.inner.bytes.fetch_add(added_bytes.wrapping_sub(freed_bytes), Ordering::Relaxed);
        true
    }

    /// Removes one transaction's lock on an encoded key, if it has one. The caller must hold the key's latch.
    pub fn remove(&self, encoded: &[u8], start_ts: Timestamp) {
        match self.with_locks(|locks| remove_lock(locks, encoded, start_ts)) {
            Some(Some(freed)) => drop(self.inner.bytes.fetch_sub(freed, Ordering::Relaxed)),
            Some(None) => {}
            None => self.inner.remove_moved(encoded, start_ts),
        }
    }

    /// Returns the locked key in `[start, end)` that follows the first `skipped` ones. The keys are encoded,
    /// and an empty end means unbounded.
    #[must_use]
    pub fn nth_key(&self, start: &[u8], end: &[u8], skipped: usize) -> Option<Vec<u8>> {
        self.with_locks(|locks| Some(locks.range::<[u8], _>(bounds(start, end)).nth(skipped)?.0.to_vec()))?
    }

    /// Returns the locks in `[start, end)` (encoded keys; an empty end means unbounded) that pass `filter`,
    /// in key order. Stops after the key with which it has `limit` locks (0 means no limit).
    #[must_use]
    pub fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        filter: impl Fn(&Lock) -> bool,
    ) -> Vec<(Vec<u8>, Lock)> {
        self.with_locks(|locks| {
            let mut found = Vec::new();
            for (key, stored) in locks.range::<[u8], _>(bounds(start, end)) {
                found.extend(decode(stored).into_iter().filter(&filter).map(|lock| (key.to_vec(), lock)));
                if limit > 0 && found.len() >= limit {
                    break;
                }
            }
            found
        })
        .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::lock::LockType;
    use bytes::Bytes;

    fn region(version: u64, end: &'static [u8]) -> metapb::Region {
        metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            end_key: Bytes::from_static(end),
            ..Default::default()
        }
    }

    #[test]
    fn locks_live_for_one_term() {
        let table = MemoryLocks::default();
        let key = Key::from_raw(&Bytes::from_static(b"k"));
        let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"k"), Timestamp(1), 10);
        let old = table.view(&region(1, b""), 5);
        assert!(old.put([(&key, &lock)]));
        assert_eq!(table.view(&region(1, b""), 5).get(key.encoded())[..], *std::slice::from_ref(&lock));
        assert_eq!(table.view(&region(1, b""), 5).scan(b"", b"", 0, |_| true).len(), 1);
        assert!(table.bytes() > 0);
        assert!(table.view(&region(1, b""), 6).get(key.encoded()).is_empty());
        assert_eq!(table.bytes(), 0);
        assert!(!old.put([(&key, &lock)]), "an outdated view must not add locks");
    }

    #[test]
    fn split_retains_locks_inside_the_new_range() {
        let table = MemoryLocks::default();
        let a = Key::from_raw(&Bytes::from_static(b"a"));
        let z = Key::from_raw(&Bytes::from_static(b"z"));
        let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"a"), Timestamp(1), 10);
        let view = table.view(&region(1, b""), 5);
        assert!(view.put([(&a, &lock)]) && view.put([(&z, &lock)]));
        let view = table.view(&region(2, b"m"), 5);
        assert_eq!(view.get(a.encoded()).len(), 1);
        assert!(view.get(z.encoded()).is_empty());
        view.remove(a.encoded(), Timestamp(1));
        assert_eq!(table.bytes(), 0);
    }

    #[test]
    fn locks_follow_a_split_into_the_first_term_of_the_new_region() {
        let table = MemoryLocks::default();
        let a = Key::from_raw(&Bytes::from_static(b"a"));
        let z = Key::from_raw(&Bytes::from_static(b"z"));
        let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"a"), Timestamp(1), 10);
        let old = table.view(&region(1, b""), 9);
        assert!(old.put([(&a, &lock)]) && old.put([(&z, &lock)]));
        let left = Arc::new(metapb::Region { id: 2, ..region(2, b"m") });
        let right = Arc::new(metapb::Region { start_key: Bytes::from_static(b"m"), ..region(2, b"") });
        let split = |term| {
            let regions = vec![Arc::clone(&left), Arc::clone(&right)];
            table.on_region_event(&RegionEvent::Split { region_id: RegionId(1), regions, term });
        };
        split(None);
        split(Some(8));
        assert!(
            table.view(&left, FIRST_TERM).get(a.encoded()).is_empty(),
            "a split from another term moves no locks"
        );
        split(Some(9));
        assert_eq!(table.view(&left, FIRST_TERM).get(a.encoded())[..], *std::slice::from_ref(&lock));
        assert_eq!(table.view(&right, 9).get(z.encoded())[..], *std::slice::from_ref(&lock));
        assert!(!old.put([(&a, &lock)]), "a view from before the split adds nothing");
        // The command that holds the lock started before the split and finishes after it.
        old.remove(a.encoded(), Timestamp(1));
        assert!(table.view(&left, FIRST_TERM).get(a.encoded()).is_empty());
        // Another leader may have granted the key to another transaction.
        let view = table.view(&left, FIRST_TERM);
        assert!(view.put([(&a, &lock)]));
        assert!(table.view(&left, FIRST_TERM + 1).get(a.encoded()).is_empty());
        table.on_region_event(&RegionEvent::LostLeader { region: right, term: 10 });
        assert_eq!(table.bytes(), 0);
    }

    #[test]
    fn range_locks_are_divided_by_a_split() {
        let table = MemoryLocks::default();
        let holder = Holder { start_ts: Timestamp(1), ttl: 10, is_range: true, ..Holder::default() };
        let locks = [(RangeLockId::default(), KeySpan::default())];
        let old = table.view(&region(1, b""), 9);
        old.put_ranges(holder, &locks).unwrap();
        let left = Arc::new(metapb::Region { id: 2, ..region(2, b"m") });
        let right = Arc::new(metapb::Region { start_key: Bytes::from_static(b"m"), ..region(2, b"") });
        let regions = vec![Arc::clone(&left), Arc::clone(&right)];
        table.on_region_event(&RegionEvent::Split { region_id: RegionId(1), regions, term: Some(9) });
        let missing =
            |view: RegionView| view.missing_range(Timestamp(1), RangeLockId::default(), &KeySpan::default());
        assert_eq!(missing(table.view(&left, FIRST_TERM)), [KeySpan::of_region(&right)]);
        assert_eq!(missing(table.view(&right, 9)), [KeySpan::of_region(&left)]);
        assert!(old.check_current().is_err() && old.put_ranges(holder, &locks).is_err());
        // A one-phase commit that started before the split finishes after it.
        old.remove_ranges(Timestamp(1), &locks);
        assert_eq!(table.bytes(), 0);
    }

    #[test]
    fn concurrent_splits_and_searches_do_not_deadlock() {
        let table = MemoryLocks::default();
        let key = |i: u64| Key::from_raw(&Bytes::from(format!("{i:08}")));
        let searched = table.clone();
        let (done, wait) = std::sync::mpsc::sync_channel(1);
        let search = std::thread::spawn(move || {
            while wait.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                searched.0.remove_moved(b"no such key", Timestamp(1));
                searched.remove_range(b"x", b"y");
            }
        });
        let (finished, result) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || {
            for i in 1..20_000 {
                let bound = |i: u64| Bytes::copy_from_slice(key(i).encoded());
                let parent = metapb::Region { id: i, start_key: bound(i), ..region(i, b"") };
                let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"a"), Timestamp(1), 10);
                assert!(table.view(&parent, FIRST_TERM).put([(&key(i + 1), &lock)]));
                let child = metapb::Region { id: i + 1, start_key: bound(i + 1), ..region(i + 1, b"") };
                let parent = metapb::Region { end_key: bound(i + 1), ..parent };
                let regions = vec![Arc::new(child), Arc::new(parent)];
                let term = Some(FIRST_TERM);
                table.on_region_event(&RegionEvent::Split { region_id: RegionId(i), regions, term });
                table.remove_region(RegionId(i));
            }
            finished.send(()).unwrap();
        });
        result.recv_timeout(std::time::Duration::from_secs(60)).expect("split and search deadlocked");
        done.send(()).unwrap();
        search.join().unwrap();
    }
}
