//! Version cache: holds the newest versions of frequently read keys in memory, much like a B-tree's buffer
//! pool.
//!
//! A cache hit opens no cursors over versions, locks or LSM levels. The keys of a region are ordered, and
//! each entry records whether any key can lie between it and its predecessor (`continuous`), so range reads
//! are served too, as in ScyllaDB's row cache. A point read or lock request that misses adds its own key
//! ([`RowLoader`]), and repeated misses load whole chunks of the key space ([`VersionCache::fill_around`]).
//! Entries are evicted by the CLOCK algorithm ([`VersionCaches::evict`]).
//!
//! Invariant: every entry matches the engine. The region's apply thread reports each change twice: before it
//! is visible in the engine (the key has a pending change, so reads go to the engine), and after it is
//! visible (the entry is updated). Keys that change during a fill are recorded and marked unknown afterwards.
//!
//! A snapshot read is served if the newest version is at or below its timestamp and the key is not locked.
//! This is sufficient: any transaction that later commits below that timestamp already holds a lock, either
//! here or among the in-flight writes, which the read checks first. For a follower, its read index has
//! covered those.

mod chunk;
mod eviction;
mod fill_position;
mod key_map;
mod newest;
mod row_loader;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rutile_kv_engine::{Cf, in_unit_tests};
use rutile_kv_raftstore::{RecordObserver, RegionSnapshot};
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::Context;
use smallvec::SmallVec;

use self::chunk::LoadedChunk;
pub use self::key_map::Cursor;
use self::key_map::KeyMap;
use self::row_loader::RecentChanges;
pub use self::row_loader::RowLoader;
use super::Result;
use super::key::{Key, split_ts};
use super::lock::{KeyLocks, parse_locks};
use super::pair::PairKey;
use super::point_getter::VersionedValue;
use super::write::{Write, WriteRef, WriteType};

/// Maximum number of bytes loaded by one fill.
const FILL_BYTES_MAX: usize = 512 << 10;
/// Memory overhead of an entry, excluding its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 144;

/// Maximum number of new keys admitted from one write batch.
fn new_keys_max() -> usize {
    if in_unit_tests!() { 2 } else { 256 }
}

/// Number of misses in a region before its cache is filled.
fn misses_before_fill() -> u32 {
    if in_unit_tests!() { 1 } else { 32 }
}

/// Number of consecutive deleted keys at which a scan goes to the engine, which can skip their run.
const DELETED_KEYS_MAX: usize = 512;

/// The end of the last region, which sorts after every encoded key in use.
const KEY_SPACE_END: [u8; 16] = [0xff; 16];

/// An encoded key. Row keys with an integer handle fit inline.
type CacheKey = SmallVec<u8, 32>;

#[derive(Debug, Default)]
enum CachedValue {
    /// Not cached; the engine must be read.
    #[default]
    Unknown,
    /// The key has no value.
    Absent,
    Value {
        raw: Bytes,
        value: Bytes,
    },
    /// The value is too long to cache.
    TooLong,
    /// Sentinel for the end of the region; not a real key.
    RegionEnd,
}

#[derive(Debug, Default)]
struct Entry {
    /// Commit timestamp of the cached version; zero if there is none.
    commit_ts: Timestamp,
    start_ts: Timestamp,
    /// Timestamp of the newest Lock or Rollback record.
    lock_or_rollback_ts: Timestamp,
    cached: CachedValue,
    /// No key with versions lies between the previous entry and this entry.
    continuous: bool,
    /// The key's record in the lock column family.
    lock: Option<Box<[u8]>>,
    /// Number of changes that may be visible in the engine but are not yet applied to this entry.
    pending_changes: u32,
    /// The entry was read since eviction last passed it.
    is_referenced: AtomicBool,
    /// The key and value share their allocation with other entries.
    is_in_arena: bool,
}

/// The effect of a write on a key's cache entry.
enum CacheChange {
    Lock(Option<Box<[u8]>>),
    Version {
        commit_ts: Timestamp,
        start_ts: Timestamp,
        has_overlapped_rollback: bool,
        cached: CachedValue,
    },
    LockOrRollback {
        ts: Timestamp,
    },
    Removed {
        commit_ts: Timestamp,
    },
    /// The key had no entry, so the write was not examined.
    Unknown,
}

#[derive(Default)]
struct CacheState {
    entries: KeyMap<Entry>,
    /// Keys without an entry have no record newer than this. Reads below it may need their old versions and
    /// bypass the cache.
    read_ts_min: Timestamp,
    /// Total size of the entries.
    bytes: usize,
    /// Changes that were announced but are not yet visible, each with the position at which its key was found.
    changes: Vec<(CacheKey, CacheChange, Cursor)>,
    /// The number of changes in the previous write batch, which the next one probably has too.
    last_change_count: usize,
    /// Incremented whenever the cache is cleared.
    generation: u64,
    is_filling: bool,
    /// Keys that changed since the current fill began.
    changed_during_fill: Vec<CacheKey>,
    recent_changes: RecentChanges,
}

/// The reason why a read must go to the engine.
#[derive(Debug, PartialEq, Eq)]
pub enum CacheMiss {
    /// This key, or the gap next to it in the direction of the scan, is not cached.
    Unknown(Vec<u8>),
    /// The read needs an older version, the key is locked or has a pending change, the value is too long, a
    /// scan meets too many deleted keys, or the region has split or merged since the request was validated.
    Other,
}

/// The version cache of one region.
pub struct VersionCache {
    state: RwLock<CacheState>,
    /// Region epoch version. Everything in the cache was read under it. It changes only while `state` is
    /// locked.
    epoch_version: AtomicU64,
    /// The cache may have entries, or a fill is in progress.
    is_active: AtomicBool,
    /// A change was reported while the cache was inactive.
    skipped: AtomicBool,
    misses: AtomicU32,
    /// The cost of the misses that no fill has been charged to; see [`VersionCache::earns_fill`].
    fill_credit: AtomicU32,
    quota: Arc<SharedQuota>,
}

/// A cache as seen by a request with a certain region epoch. All lookups go through a view, and so must all
/// loads.
///
/// The keys outside a region look absent in its cache. A request may stall after its validation, so its
/// lookups miss once the cache belongs to a later epoch.
#[derive(Clone)]
pub struct CacheView {
    cache: Arc<VersionCache>,
    epoch_version: u64,
}

impl Deref for CacheView {
    type Target = VersionCache;

    fn deref(&self) -> &VersionCache {
        &self.cache
    }
}

#[derive(Default)]
struct SharedQuota {
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
}

/// The version caches of all regions on a store, with a shared memory quota.
#[derive(Default)]
pub struct VersionCaches {
    regions: DashMap<RegionId, Arc<VersionCache>, ahash::RandomState>,
    quota: Arc<SharedQuota>,
    /// The quota without memory pressure.
    full_bytes: AtomicUsize,
    /// The region and the encoded key at which eviction continues.
    clock_hand: Mutex<(RegionId, Vec<u8>)>,
}

/// A fill in progress: its key range and the cache generation in which it began.
pub struct CacheFill<'a> {
    cache: &'a VersionCache,
    generation: u64,
    from: Vec<u8>,
    /// A key that already has an entry, or empty for the end of the region.
    to: Vec<u8>,
}

impl Drop for CacheFill<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state.write();
        state.is_filling = false;
        state.changed_during_fill = Vec::new();
        self.cache.deactivate_if_unused(&mut state);
    }
}

impl VersionCaches {
    /// Sets the memory quota in bytes. The initial quota is zero, which disables caching.
    pub fn set_bytes_max(&self, bytes: usize) {
        self.full_bytes.store(bytes, Ordering::Relaxed);
        self.quota.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Returns the number of cached bytes.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.quota.bytes.load(Ordering::Relaxed)
    }

    /// Returns the cache of a region, if it has one.
    #[must_use]
    pub fn get(&self, region_id: RegionId) -> Option<Arc<VersionCache>> {
        self.regions.get(&region_id).map(|cache| Arc::clone(&cache))
    }

    /// Creates a cache for a region, unless it has one, and returns the region's cache. Returns `None` if
    /// caching is disabled. A second cache could become the region's observer in the middle of a batch, and
    /// miss its changes.
    pub fn create(&self, region_id: RegionId) -> Option<Arc<VersionCache>> {
        if self.quota.bytes_max.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let new = || Arc::new(VersionCache::new(Arc::clone(&self.quota)));
        Some(Arc::clone(self.regions.entry(region_id).or_insert_with(new).value()))
    }
}

impl SharedQuota {
    fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) + FILL_BYTES_MAX <= self.bytes_max.load(Ordering::Relaxed)
    }

    fn resize(&self, before: usize, after: usize) {
        match after.checked_sub(before) {
            Some(growth) => self.bytes.fetch_add(growth, Ordering::Relaxed),
            None => self.bytes.fetch_sub(before - after, Ordering::Relaxed),
        };
    }
}

impl Entry {
    fn bytes(&self, key: &[u8]) -> usize {
        let value = match &self.cached {
            CachedValue::Value { raw, value } => raw.len() + value.len(),
            _ => 0,
        };
        ENTRY_OVERHEAD_BYTES + key.len() + value + self.lock.as_ref().map_or(0, |record| record.len())
    }

    /// Returns the key-value pair visible at `ts`, if any.
    fn read(&self, key: &[u8], ts: Timestamp) -> std::result::Result<Option<(&Bytes, &Bytes)>, CacheMiss> {
        if self.pending_changes > 0 || self.lock.is_some() {
            return Err(CacheMiss::Other);
        }
        self.mark_referenced();
        match &self.cached {
            CachedValue::Unknown => Err(CacheMiss::Unknown(key.to_vec())),
            _ if self.commit_ts > ts => Err(CacheMiss::Other),
            CachedValue::TooLong => Err(CacheMiss::Other),
            CachedValue::Absent | CachedValue::RegionEnd => Ok(None),
            CachedValue::Value { raw, value } => Ok(Some((raw, value))),
        }
    }

    /// Gives the key and value an allocation of their own, so that they keep no evicted neighbors in memory.
    fn leave_arena(&mut self) {
        if let (true, CachedValue::Value { raw, value }) =
            (std::mem::take(&mut self.is_in_arena), &mut self.cached)
        {
            let mut pair = Bytes::from([&raw[..], value].concat());
            *value = pair.split_off(raw.len());
            *raw = pair;
        }
    }

    fn mark_referenced(&self) {
        if !self.is_referenced.load(Ordering::Relaxed) {
            self.is_referenced.store(true, Ordering::Relaxed);
        }
    }

    fn apply(&mut self, change: CacheChange) {
        self.pending_changes = self.pending_changes.saturating_sub(1);
        if matches!(self.cached, CachedValue::Unknown) {
            // The lock state may be unknown too, so the key must be reloaded.
            return;
        }
        match change {
            CacheChange::Lock(record) => self.lock = record,
            CacheChange::Version { commit_ts, start_ts, has_overlapped_rollback, cached }
                if commit_ts >= self.commit_ts =>
            {
                self.commit_ts = commit_ts;
                self.start_ts = start_ts;
                self.cached = cached;
                self.is_in_arena = false;
                self.lock_or_rollback_ts = self.lock_or_rollback_ts.max(if has_overlapped_rollback {
                    commit_ts
                } else {
                    Timestamp::ZERO
                });
            }
            CacheChange::LockOrRollback { ts: at } => {
                self.lock_or_rollback_ts = self.lock_or_rollback_ts.max(at)
            }
            CacheChange::Removed { commit_ts } if commit_ts == self.commit_ts => {
                self.cached = CachedValue::Unknown
            }
            CacheChange::Unknown => self.cached = CachedValue::Unknown,
            CacheChange::Version { .. } | CacheChange::Removed { .. } => {}
        }
    }
}

impl CacheState {
    /// Returns the version of a key at `ts`.
    fn get(
        &self,
        key: &[u8],
        ts: Timestamp,
        cursor: &mut Cursor,
    ) -> std::result::Result<Option<VersionedValue>, CacheMiss> {
        if ts < self.read_ts_min {
            return Err(CacheMiss::Other);
        }
        match self.find_near(key, cursor) {
            Ok(entry) => {
                let version = |(_, value): (&Bytes, &Bytes)| VersionedValue {
                    value: value.clone(),
                    commit_ts: entry.commit_ts,
                };
                Ok(entry.read(key, ts)?.map(version))
            }
            Err(true) => Ok(None),
            Err(false) => Err(CacheMiss::Unknown(key.to_vec())),
        }
    }

    /// Returns whether neither an entry nor a gap tells the state of `key`.
    fn is_unknown(&self, key: &[u8]) -> bool {
        match self.find(key) {
            Ok(entry) => matches!(entry.cached, CachedValue::Unknown),
            Err(is_in_cached_gap) => !is_in_cached_gap,
        }
    }

    /// Removes all entries but keeps the pending changes. Returns the entries and their size in bytes.
    fn clear(&mut self) -> (KeyMap<Entry>, usize) {
        self.generation += 1;
        self.read_ts_min = Timestamp::ZERO;
        (std::mem::take(&mut self.entries), std::mem::take(&mut self.bytes))
    }

    /// Returns the entry of `key`. If it has none, the error tells whether it lies in a gap that is known to
    /// be empty.
    fn find(&self, key: &[u8]) -> std::result::Result<&Entry, bool> {
        self.find_near(key, &mut Cursor::default())
    }

    fn find_near(&self, key: &[u8], cursor: &mut Cursor) -> std::result::Result<&Entry, bool> {
        match self.entries.seek(key, cursor) {
            Some((found, entry)) if found == key => Ok(entry),
            next => Err(next.is_some_and(|(_, entry)| entry.continuous)),
        }
    }
}

impl VersionCache {
    fn new(quota: Arc<SharedQuota>) -> Self {
        VersionCache {
            state: RwLock::default(),
            epoch_version: AtomicU64::new(0),
            is_active: AtomicBool::new(false),
            skipped: AtomicBool::new(false),
            misses: AtomicU32::new(0),
            fill_credit: AtomicU32::new(0),
            quota,
        }
    }

    /// Returns the view of a request whose region epoch was validated, and clears the cache if that epoch is
    /// newer. A merge is applied before the larger range is published, so a fill in between records a region
    /// end that is no longer correct.
    #[must_use]
    pub fn view(self: Arc<Self>, ctx: &Context) -> CacheView {
        let epoch_version = ctx.region_epoch.unwrap_or_default().version;
        if self.epoch_version.load(Ordering::Acquire) < epoch_version {
            let mut state = self.state.write();
            self.quota.resize(state.clear().1, 0);
            self.epoch_version.fetch_max(epoch_version, Ordering::Release);
        }
        CacheView { cache: self, epoch_version }
    }

    /// Counts a miss and returns whether the region has missed often enough to fill the cache.
    pub fn should_fill(&self) -> bool {
        self.misses.fetch_add(1, Ordering::Relaxed) >= misses_before_fill()
    }

    /// Returns whether the store's quota allows another fill.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.quota.has_capacity()
    }

    /// Lets change notifications be skipped if nothing depends on them.
    fn deactivate_if_unused(&self, state: &mut CacheState) {
        if state.entries.is_empty() && state.changes.is_empty() && !state.is_filling {
            self.is_active.store(false, Ordering::SeqCst);
            state.generation += 1;
        }
    }
}

impl CacheView {
    /// Locks the entries for a lookup, unless they belong to a later epoch.
    fn current_state(&self) -> std::result::Result<RwLockReadGuard<'_, CacheState>, CacheMiss> {
        let state = self.cache.state.read();
        let is_current = self.cache.epoch_version.load(Ordering::Acquire) == self.epoch_version;
        if is_current { Ok(state) } else { Err(CacheMiss::Other) }
    }

    /// Returns the version of an encoded key at `ts`.
    ///
    /// # Errors
    ///
    /// Returns a `CacheMiss` if the read must go to the engine.
    pub fn get(&self, key: &[u8], ts: Timestamp) -> std::result::Result<Option<VersionedValue>, CacheMiss> {
        self.current_state()?.get(key, ts, &mut Cursor::default())
    }

    /// Like [`CacheView::get`], for each of several keys.
    #[must_use]
    pub fn get_all(
        &self,
        keys: &[Key],
        ts: Timestamp,
    ) -> Vec<std::result::Result<Option<VersionedValue>, CacheMiss>> {
        let Ok(state) = self.current_state() else {
            return keys.iter().map(|_| Err(CacheMiss::Other)).collect();
        };
        let mut cursor = Cursor::default();
        keys.iter().map(|key| state.get(key.encoded(), ts, &mut cursor)).collect()
    }

    /// Returns the newest write record of an encoded key, if it is at or below `ts`. The outer `None` is a
    /// cache miss. The caller must hold the key's latch.
    #[must_use]
    pub fn newest_record(&self, key: &[u8], ts: Timestamp) -> Option<Option<(Timestamp, Write)>> {
        let state = self.current_state().ok()?;
        let gaps_have_no_records = state.read_ts_min.is_zero();
        let entry = match state.find(key) {
            Ok(entry) => entry,
            Err(is_in_gap) => return (gaps_have_no_records && is_in_gap).then_some(None),
        };
        if entry.pending_changes > 0 {
            return None;
        }
        entry.mark_referenced();
        let write = match &entry.cached {
            CachedValue::Unknown | CachedValue::TooLong | CachedValue::RegionEnd => return None,
            CachedValue::Absent if entry.commit_ts.is_zero() => {
                return (gaps_have_no_records && entry.lock_or_rollback_ts.is_zero()).then_some(None);
            }
            CachedValue::Absent => Write::new(WriteType::Delete, entry.start_ts, None),
            CachedValue::Value { value, .. } => {
                Write::new(WriteType::Put, entry.start_ts, Some(value.clone()))
            }
        };
        let is_newest = entry.commit_ts > entry.lock_or_rollback_ts && entry.commit_ts <= ts;
        is_newest.then_some(Some((entry.commit_ts, write)))
    }

    /// Returns the persisted locks of an encoded key, or `None` on a cache miss. The caller must hold the
    /// key's latch.
    #[must_use]
    pub fn locks(&self, key: &[u8], cursor: &mut Cursor) -> Option<KeyLocks> {
        match self.current_state().ok()?.find_near(key, cursor) {
            Ok(entry) if entry.pending_changes > 0 || matches!(entry.cached, CachedValue::Unknown) => None,
            // The engine read that follows a miss reports a corrupt record.
            Ok(Entry { lock: Some(record), .. }) => parse_locks(record).ok(),
            Ok(_) | Err(true) => Some(KeyLocks::default()),
            Err(false) => None,
        }
    }

    /// Passes the pairs in `[lower, upper)` (encoded keys) that are visible at `ts` to `visitor` until it
    /// returns false.
    ///
    /// # Errors
    ///
    /// Returns a `CacheMiss` on reaching a key or gap that the cache cannot serve.
    pub fn scan(
        &self,
        lower: &[u8],
        upper: &[u8],
        ts: Timestamp,
        visitor: &mut dyn FnMut(&Bytes, &Bytes) -> bool,
    ) -> std::result::Result<(), CacheMiss> {
        let state = self.current_state()?;
        if ts < state.read_ts_min {
            return Err(CacheMiss::Other);
        }
        // The range is fully cached up to this key.
        let mut last: Option<&[u8]> = None;
        let mut deleted_keys = 0;
        for (key, entry) in state.entries.iter_from(lower) {
            if !entry.continuous && (last.is_some() || key != lower) {
                break;
            }
            if matches!(entry.cached, CachedValue::RegionEnd) || !upper.is_empty() && key >= upper {
                return Ok(());
            }
            match entry.read(key, ts)? {
                Some((raw, value)) if !visitor(raw, value) => return Ok(()),
                Some(_) => deleted_keys = 0,
                None if deleted_keys == DELETED_KEYS_MAX => return Err(CacheMiss::Other),
                None => deleted_keys += 1,
            }
            last = Some(key);
        }
        Err(CacheMiss::Unknown(last.map_or_else(|| lower.to_vec(), successor)))
    }

    /// Like [`CacheView::scan`], in descending order.
    ///
    /// # Errors
    ///
    /// Returns a `CacheMiss` on reaching a key or gap that the cache cannot serve.
    pub fn scan_reverse(
        &self,
        lower: &[u8],
        upper: &[u8],
        ts: Timestamp,
        visitor: &mut dyn FnMut(&Bytes, &Bytes) -> bool,
    ) -> std::result::Result<(), CacheMiss> {
        let state = self.current_state()?;
        if ts < state.read_ts_min {
            return Err(CacheMiss::Other);
        }
        // The range is fully cached down to this key.
        let mut last = if upper.is_empty() { &KEY_SPACE_END[..] } else { upper };
        let above = state.entries.iter_from(last).next();
        let mut deleted_keys = 0;
        let mut continuous = above.is_some_and(|(_, entry)| entry.continuous);
        for (key, entry) in state.entries.iter_before(last) {
            if !continuous {
                break;
            }
            let pair = if key < lower { None } else { entry.read(key, ts)? };
            deleted_keys = if pair.is_some() { 0 } else { deleted_keys + 1 };
            if deleted_keys > DELETED_KEYS_MAX {
                return Err(CacheMiss::Other);
            }
            let is_done = pair.is_some_and(|(raw, value)| !visitor(raw, value)) || key <= lower;
            if is_done {
                return Ok(());
            }
            last = key;
            continuous = entry.continuous;
        }
        Err(CacheMiss::Unknown(last.to_vec()))
    }
}

impl VersionCache {
    /// Starts a fill at `from`, unless one is already in progress. The snapshot must be taken after this
    /// call.
    #[must_use]
    pub fn fill(&self, from: Vec<u8>) -> Option<CacheFill<'_>> {
        let mut state = self.state.write();
        if std::mem::replace(&mut state.is_filling, true) {
            return None;
        }
        self.is_active.store(true, Ordering::SeqCst);
        // The fill replaces single rows, and ends where a cached range begins.
        let mut later =
            state.entries.iter_from(&from).filter(|(key, _)| **key != from[..]).enumerate().peekable();
        let mut to = Vec::new();
        while let Some((count, (key, entry))) = later.next() {
            let starts_range = entry.continuous || later.peek().is_some_and(|(_, (_, next))| next.continuous);
            if starts_range || count == chunk::keys_max() {
                to = key.to_vec();
                break;
            }
        }
        Some(CacheFill { cache: self, generation: state.generation, from, to })
    }

    fn insert_chunk(&self, chunk: LoadedChunk, from: &[u8], generation: u64) {
        let mut state = self.state.write();
        let state = &mut *state;
        if state.generation != generation || *from >= chunk.to[..] {
            return;
        }
        let before = state.bytes;
        let is_start_continuous = state.find(from).is_ok_and(|entry| entry.continuous);
        let extends_previous =
            state.entries.iter_before(from).next().is_some_and(|(key, _)| successor(key) == from);
        let bound = |continuous| Entry { cached: CachedValue::Absent, continuous, ..Entry::default() };
        let mut entries = chunk.entries;
        match entries.get_mut(from) {
            _ if extends_previous => {}
            Some(first) => first.continuous = is_start_continuous,
            None => {
                let start = bound(is_start_continuous);
                state.bytes += start.bytes(from);
                entries.insert(from, start);
            }
        }
        state.bytes += chunk.bytes;
        let replaced = state.entries.replace(from, &chunk.to, entries);
        state.bytes -= replaced.iter_from(&[]).map(|(key, entry)| entry.bytes(key)).sum::<usize>();
        match state.entries.get_mut(&chunk.to[..]) {
            Some(next) => next.continuous = true,
            None => {
                let cached = if chunk.ends_region { CachedValue::RegionEnd } else { CachedValue::Absent };
                let entry = Entry { cached, ..bound(true) };
                state.bytes += entry.bytes(&chunk.to);
                state.entries.insert(&chunk.to, entry);
            }
        }
        state.read_ts_min = state.read_ts_min.max(chunk.removed_at);
        let pending = state.changes.iter().map(|(key, ..)| key);
        let changed: Vec<CacheKey> = state.changed_during_fill.iter().chain(pending).cloned().collect();
        for key in changed.into_iter().filter(|key| key[..] >= *from && key[..] < chunk.to[..]) {
            let unknown = Entry { continuous: true, ..Entry::default() };
            state.bytes += unknown.bytes(&key);
            match state.entries.get_mut(&key) {
                Some(entry) => {
                    state.bytes -= entry.bytes(&key);
                    entry.cached = CachedValue::Unknown;
                    entry.lock = None;
                }
                None => state.entries.insert(&key, unknown),
            }
        }
        self.quota.resize(before, state.bytes);
    }
}

impl CacheFill<'_> {
    /// Loads the chunk from `snapshot` into the cache. Returns its end, if keys that are not cached follow.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn load(self, snapshot: &RegionSnapshot) -> Result<Option<Vec<u8>>> {
        let chunk = LoadedChunk::read(snapshot, &self.from, &self.to)?;
        let next = (!chunk.ends_region && chunk.to != self.to).then(|| chunk.to.clone());
        self.cache.insert_chunk(chunk, &self.from, self.generation);
        Ok(next)
    }
}

/// Returns the immediate successor of an encoded key, which is never a valid key itself.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Translates a put or delete in the engine into a cache change. `commit_ts` is `None` for a lock.
fn to_cache_change(key: &[u8], commit_ts: Option<Timestamp>, value: Option<&[u8]>) -> Option<CacheChange> {
    match (commit_ts, value) {
        (None, value) => Some(CacheChange::Lock(value.map(Box::from))),
        (Some(commit_ts), None) => Some(CacheChange::Removed { commit_ts }),
        (Some(commit_ts), Some(record)) => {
            let write = WriteRef::parse(record).ok()?;
            let cached = match (write.write_type, write.short_value) {
                (WriteType::Put, Some(value)) => {
                    // Allocate the exact size rather than part of an arena chunk, because the entry is
                    // long-lived.
                    let mut pair = Vec::with_capacity(key.len() + value.len());
                    PairKey::Encoded(key).raw_into(&mut pair).ok()?;
                    pair.extend_from_slice(value);
                    let mut raw = Bytes::from(pair);
                    CachedValue::Value { value: raw.split_off(raw.len() - value.len()), raw }
                }
                (WriteType::Put, None) => CachedValue::Unknown,
                (WriteType::Delete, _) => CachedValue::Absent,
                (WriteType::Lock | WriteType::Rollback, _) => {
                    return Some(CacheChange::LockOrRollback { ts: commit_ts });
                }
            };
            let start_ts = write.start_ts;
            let has_overlapped_rollback = write.has_overlapped_rollback;
            Some(CacheChange::Version { commit_ts, start_ts, has_overlapped_rollback, cached })
        }
    }
}

impl RecordObserver for VersionCache {
    fn on_change(&self, cf: Cf, key: &[u8], value: Option<&[u8]>) {
        if !matches!(cf, Cf::Lock | Cf::Write) {
            return;
        }
        if !self.is_active.load(Ordering::SeqCst) {
            self.skipped.store(true, Ordering::SeqCst);
            return;
        }
        let (key, commit_ts) = match split_ts(key) {
            _ if cf == Cf::Lock => (key, None),
            Ok((key, commit_ts)) => (key, Some(commit_ts)),
            Err(_) => return,
        };
        let mut state = self.state.write();
        let state = &mut *state;
        let has_entry = match state.entries.seek_mut(key) {
            Some((entry, true)) => {
                entry.pending_changes += 1;
                true
            }
            None | Some((Entry { continuous: false, .. }, _)) => false,
            // Keys from large write batches are unlikely to be read soon.
            Some((next, _)) if state.changes.len() >= new_keys_max() || !self.quota.has_capacity() => {
                next.continuous = false;
                false
            }
            Some(_) => {
                let entry = Entry {
                    cached: CachedValue::Absent,
                    continuous: true,
                    pending_changes: 1,
                    ..Entry::default()
                };
                let bytes = entry.bytes(key);
                state.entries.insert(key, entry);
                state.bytes += bytes;
                self.quota.resize(0, bytes);
                true
            }
        };
        let change = has_entry.then(|| to_cache_change(key, commit_ts, value)).flatten();
        if state.changes.is_empty() {
            state.changes.reserve(state.last_change_count.min(new_keys_max()));
        }
        state.changes.push((
            CacheKey::from(key),
            change.unwrap_or(CacheChange::Unknown),
            state.entries.cursor(),
        ));
    }

    fn on_visible(&self) {
        if !self.is_active.load(Ordering::SeqCst) && !self.skipped.load(Ordering::SeqCst) {
            return;
        }
        let mut state = self.state.write();
        let state = &mut *state;
        if self.skipped.swap(false, Ordering::SeqCst) {
            // A concurrent fill may have missed the skipped changes.
            self.quota.resize(state.clear().1, 0);
        }
        let before = state.bytes;
        state.last_change_count = state.changes.len();
        for (key, change, cursor) in std::mem::take(&mut state.changes) {
            state.recent_changes.record(&key);
            if state.is_filling {
                state.changed_during_fill.push(key.clone());
            }
            state.entries.set_cursor(cursor);
            if let Some(entry) = state.entries.get_mut(&key) {
                let bytes = entry.bytes(&key);
                // A rollback can rewrite an old version, beneath a deletion of which a fill has kept no
                // entry.
                let may_be_deleted = entry.commit_ts.is_zero()
                    && matches!(change, CacheChange::Version { commit_ts, .. } if commit_ts <= state.read_ts_min);
                entry.apply(if may_be_deleted { CacheChange::Unknown } else { change });
                state.bytes = state.bytes + entry.bytes(&key) - bytes;
            }
        }
        self.quota.resize(before, state.bytes);
        self.deactivate_if_unused(state);
    }

    fn on_changes_missed(&self) {
        let cleared = self.state.write().clear();
        self.quota.resize(cleared.1, 0);
    }
}

impl Drop for VersionCache {
    fn drop(&mut self) {
        self.quota.resize(self.state.get_mut().bytes, 0);
    }
}
