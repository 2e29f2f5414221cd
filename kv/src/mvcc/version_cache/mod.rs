//! The newest versions of keys that are read again and again, in memory: what pages of a buffer pool are to a B-tree.
//!
//! A read that finds what it needs here opens no cursors over versions, locks and the levels of the storage engine. The keys of a region
//! stand in order, and each entry says whether anything can be between it and the one before (`joined`), so that ranges are answered,
//! too (as in ScyllaDB's row cache). Pieces of the key space are read in as a whole ([`VersionCache::fill`]), where reads have missed.
//!
//! Invariant: what an entry says is what the engine holds. The region's apply thread tells of each change twice: before anybody
//! can see it in the engine (its key is `busy` from then on: reads go to the engine), and when everybody does (the entry takes the new
//! version). Changes that come while a piece is read in are remembered, and their keys are not known afterwards.
//!
//! A read is answered if the newest version is old enough for it and no lock is there. That says all there is to say at its timestamp:
//! whoever commits below it later would have a lock by now, here or among the writes in flight, which a read looks at before.

mod piece;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::{Mutex, RwLock};
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::Context;
use smallvec::SmallVec;

use self::piece::Piece;
use super::Result;
use super::key::split_ts;
use super::pair::PairKey;
use super::point_getter::Version;
use super::write::{Write, WriteRef, WriteType};
use crate::engine::Cf;
use crate::raftstore::{RecordWatch, RegionSnapshot};

/// A piece that is read in has so many bytes.
const FILL_BYTES_MAX: usize = 512 << 10;
/// What an entry takes beside its key and value.
const ENTRY_BYTES: usize = 160;
/// New keys of one batch that are taken in.
const NEW_KEYS_MAX: usize = if cfg!(test) { 2 } else { 256 };
/// A region is worth it after so many reads.
const READS_BEFORE: u32 = if cfg!(test) { 1 } else { 32 };
/// Regions that nobody has read for so long make room for others.
const IDLE: Duration = Duration::from_secs(60);

/// A key in PD form. Those of rows with a number as primary key need no allocation.
type CacheKey = SmallVec<[u8; 32]>;

#[derive(Debug, Default)]
enum Known {
    /// Whatever the engine says.
    #[default]
    Nothing,
    /// The key has no value.
    Absent,
    Value {
        raw: Bytes,
        value: Bytes,
    },
    /// A value that is too long to be kept.
    Long,
    /// There is no key: the region ends here.
    End,
}

#[derive(Debug, Default)]
struct Entry {
    /// Of the version that is known; zero if there is none.
    commit_ts: Timestamp,
    start_ts: Timestamp,
    /// Of the newest record that is no version: a lock that committed, or a rollback.
    marked_at: Timestamp,
    known: Known,
    /// No other key with versions is between the entry before and this one.
    joined: bool,
    locked: bool,
    /// Changes that may be visible in the engine and are not in here yet.
    busy: u32,
}

/// What a change does to what is known of a key.
enum Change {
    Locked(bool),
    Version { commit_ts: Timestamp, start_ts: Timestamp, has_mark: bool, known: Known },
    Marked { at: Timestamp },
    Removed { commit_ts: Timestamp },
}

#[derive(Default)]
struct State {
    entries: BTreeMap<CacheKey, Entry>,
    /// Keys that have no entry have no newer record. Reads below it may need versions that they had.
    floor: Timestamp,
    /// Of entries.
    bytes: usize,
    /// Told and not visible yet.
    changes: Vec<(CacheKey, Change)>,
    /// Grows when all that is known is lost.
    generation: u64,
    is_filling: bool,
    /// Keys that changed since the piece is being read in.
    changed: Vec<CacheKey>,
}

/// Why a read must go to the engine.
#[derive(Debug, PartialEq, Eq)]
pub enum Miss {
    /// Nothing is known from this key on.
    Unknown(Vec<u8>),
    /// It needs an older version, or a lock is there, or a change is on its way, or a value is too long.
    Other,
}

/// Of one region.
pub struct VersionCache {
    state: RwLock<State>,
    /// The version of the region's epoch: nothing in here was read under an earlier one.
    version: AtomicU64,
    /// There may be entries, or a piece is being read in.
    is_active: AtomicBool,
    /// A change was told while it was not.
    skipped: AtomicBool,
    misses: AtomicU32,
    /// Since the caches began, in seconds.
    used_at: AtomicU32,
    shared: Arc<Shared>,
}

struct Shared {
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    begun: Instant,
    swept: Mutex<Instant>,
}

impl Default for Shared {
    fn default() -> Self {
        let now = Instant::now();
        Shared {
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(0),
            begun: now,
            swept: Mutex::new(now),
        }
    }
}

/// All of a store.
#[derive(Default)]
pub struct VersionCaches {
    regions: DashMap<RegionId, Arc<VersionCache>, ahash::RandomState>,
    shared: Arc<Shared>,
}

/// What a piece was read from, and when.
pub struct Filling<'a> {
    cache: &'a VersionCache,
    generation: u64,
    from: Vec<u8>,
    /// The next key that something is known of.
    to: Vec<u8>,
}

impl Drop for Filling<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state.write();
        state.is_filling = false;
        state.changed = Vec::new();
        if state.is_unused() {
            self.cache.is_active.store(false, Ordering::SeqCst);
        }
    }
}

impl VersionCaches {
    /// Keeps so many bytes at most; nothing at first.
    pub fn set_bytes_max(&self, bytes: usize) {
        self.shared.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Bytes that are kept.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Of a region that was read before.
    #[must_use]
    pub fn get(&self, region_id: RegionId) -> Option<Arc<VersionCache>> {
        self.regions.get(&region_id).map(|cache| Arc::clone(&cache))
    }

    /// A new one for a region, in place of what there was.
    pub fn begin(&self, region_id: RegionId) -> Option<Arc<VersionCache>> {
        if self.shared.bytes_max.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let cache = Arc::new(VersionCache::new(Arc::clone(&self.shared)));
        self.regions.insert(region_id, Arc::clone(&cache));
        Some(cache)
    }

    /// Whether there is room for another piece, perhaps after regions that are not read any more have given theirs.
    #[must_use]
    pub fn has_room(&self) -> bool {
        if self.shared.has_room() {
            return true;
        }
        let Some(mut swept) = self.shared.swept.try_lock() else { return false };
        if swept.elapsed() < IDLE / 10 {
            return false;
        }
        *swept = Instant::now();
        let now = self.shared.now();
        self.regions.retain(|_, cache| {
            if now.saturating_sub(cache.used_at.load(Ordering::Relaxed)) >= IDLE.as_secs() as u32 {
                cache.on_lost();
            }
            // The region is gone if nobody tells it of changes any more.
            Arc::strong_count(cache) > 1
        });
        self.shared.has_room()
    }
}

impl Shared {
    fn has_room(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) + FILL_BYTES_MAX <= self.bytes_max.load(Ordering::Relaxed)
    }

    fn now(&self) -> u32 {
        self.begun.elapsed().as_secs() as u32
    }

    fn resize(&self, before: usize, after: usize) {
        match after.checked_sub(before) {
            Some(more) => self.bytes.fetch_add(more, Ordering::Relaxed),
            None => self.bytes.fetch_sub(before - after, Ordering::Relaxed),
        };
    }
}

impl Entry {
    fn bytes(&self, key: &[u8]) -> usize {
        let value = match &self.known {
            Known::Value { raw, value } => raw.len() + value.len(),
            _ => 0,
        };
        ENTRY_BYTES + key.len() + value
    }

    /// The pair at a timestamp, if there is one.
    fn read(&self, key: &[u8], ts: Timestamp) -> std::result::Result<Option<(&Bytes, &Bytes)>, Miss> {
        if self.busy > 0 || self.locked {
            return Err(Miss::Other);
        }
        match &self.known {
            Known::Nothing => Err(Miss::Unknown(key.to_vec())),
            _ if self.commit_ts > ts => Err(Miss::Other),
            Known::Long => Err(Miss::Other),
            Known::Absent | Known::End => Ok(None),
            Known::Value { raw, value } => Ok(Some((raw, value))),
        }
    }

    fn take(&mut self, change: Change) {
        self.busy = self.busy.saturating_sub(1);
        if matches!(self.known, Known::Nothing) {
            // Whether it is locked may not be known either: it has to be read in again.
            return;
        }
        match change {
            Change::Locked(locked) => self.locked = locked,
            Change::Version { commit_ts, start_ts, has_mark, known } if commit_ts >= self.commit_ts => {
                (self.commit_ts, self.start_ts, self.known) = (commit_ts, start_ts, known);
                self.marked_at = self.marked_at.max(if has_mark { commit_ts } else { Timestamp::ZERO });
            }
            Change::Marked { at } => self.marked_at = self.marked_at.max(at),
            Change::Removed { commit_ts } if commit_ts == self.commit_ts => self.known = Known::Nothing,
            Change::Version { .. } | Change::Removed { .. } => {}
        }
    }
}

impl State {
    /// Nothing would be missed if changes were not told.
    fn is_unused(&self) -> bool {
        self.entries.is_empty() && self.changes.is_empty() && !self.is_filling
    }

    /// Forgets what is known, not what is told and will be visible; answers how many bytes that had.
    fn forget(&mut self) -> (BTreeMap<CacheKey, Entry>, usize) {
        self.generation += 1;
        self.floor = Timestamp::ZERO;
        (std::mem::take(&mut self.entries), std::mem::take(&mut self.bytes))
    }

    /// Whether nothing but what entries say is between the entries around a key that has none itself.
    fn is_gap_known(&self, key: &[u8]) -> bool {
        let mut after = self.entries.range::<[u8], _>((Excluded(key), Unbounded));
        after.next().is_some_and(|(_, entry)| entry.joined)
    }
}

impl VersionCache {
    fn new(shared: Arc<Shared>) -> Self {
        VersionCache {
            state: RwLock::default(),
            version: AtomicU64::new(0),
            is_active: AtomicBool::new(false),
            skipped: AtomicBool::new(false),
            misses: AtomicU32::new(0),
            used_at: AtomicU32::new(shared.now()),
            shared,
        }
    }

    /// Before it serves a request that was checked against the region's epoch. A merge is applied before the larger range is published:
    /// what was read in between says that the region ends where it goes on now.
    pub fn enter(&self, ctx: &Context) {
        let version = ctx.region_epoch.unwrap_or_default().version;
        if self.version.load(Ordering::Acquire) < version {
            let mut state = self.state.write();
            self.shared.resize(state.forget().1, 0);
            self.version.fetch_max(version, Ordering::Release);
        }
    }

    /// Counts a read that has missed, and says whether it is worth to read a piece in.
    pub fn is_worth_it(&self) -> bool {
        self.misses.fetch_add(1, Ordering::Relaxed) >= READS_BEFORE
    }

    fn note_use(&self) {
        let now = self.shared.now();
        if self.used_at.load(Ordering::Relaxed) != now {
            self.used_at.store(now, Ordering::Relaxed);
        }
    }

    /// The version of a key (in PD form) at a timestamp.
    pub fn get(&self, key: &[u8], ts: Timestamp) -> std::result::Result<Option<Version>, Miss> {
        let state = self.state.read();
        if ts < state.floor {
            return Err(Miss::Other);
        }
        let found = match state.entries.get(key) {
            Some(entry) => {
                let version = |(_, value): (&Bytes, &Bytes)| Version {
                    value: value.clone(),
                    commit_ts: entry.commit_ts,
                };
                entry.read(key, ts)?.map(version)
            }
            None if state.is_gap_known(key) => None,
            None => return Err(Miss::Unknown(key.to_vec())),
        };
        self.note_use();
        Ok(found)
    }

    /// The newest record of a key (in PD form), if it is at or below a timestamp. The outer `None`: the engine must be asked. For who
    /// keeps others from changing the key.
    #[must_use]
    pub fn newest_record(&self, key: &[u8], ts: Timestamp) -> Option<Option<(Timestamp, Write)>> {
        let state = self.state.read();
        let has_none = state.floor.is_zero();
        let Some(entry) = state.entries.get(key) else {
            return (has_none && state.is_gap_known(key)).then_some(None);
        };
        if entry.busy > 0 {
            return None;
        }
        let write = match &entry.known {
            Known::Nothing | Known::Long | Known::End => return None,
            Known::Absent if entry.commit_ts.is_zero() => {
                return (has_none && entry.marked_at.is_zero()).then_some(None);
            }
            Known::Absent => Write::new(WriteType::Delete, entry.start_ts, None),
            Known::Value { value, .. } => Write::new(WriteType::Put, entry.start_ts, Some(value.clone())),
        };
        let is_newest = entry.commit_ts > entry.marked_at && entry.commit_ts <= ts;
        is_newest.then_some(Some((entry.commit_ts, write)))
    }

    /// Whether it is known that a key has no stored lock; the same.
    #[must_use]
    pub fn is_unlocked(&self, key: &[u8]) -> bool {
        let state = self.state.read();
        match state.entries.get(key) {
            Some(entry) => entry.busy == 0 && !entry.locked && !matches!(entry.known, Known::Nothing),
            None => state.is_gap_known(key),
        }
    }

    /// Hands the pairs of `[lower, upper)` (PD form) at a timestamp over until `take` wants no more.
    pub fn scan(
        &self,
        lower: &[u8],
        upper: &[u8],
        ts: Timestamp,
        take: &mut dyn FnMut(&Bytes, &Bytes) -> bool,
    ) -> std::result::Result<(), Miss> {
        let state = self.state.read();
        if ts < state.floor {
            return Err(Miss::Other);
        }
        // Up to where everything is known: the key of the last entry.
        let mut last: Option<&CacheKey> = None;
        for (key, entry) in state.entries.range::<[u8], _>((Included(lower), Unbounded)) {
            if !entry.joined && (last.is_some() || key[..] != *lower) {
                break;
            }
            if matches!(entry.known, Known::End) || !upper.is_empty() && key[..] >= *upper {
                self.note_use();
                return Ok(());
            }
            if let Some((raw, value)) = entry.read(key, ts)?
                && !take(raw, value)
            {
                self.note_use();
                return Ok(());
            }
            last = Some(key);
        }
        Err(Miss::Unknown(last.map_or_else(|| lower.to_vec(), |key| behind(key))))
    }

    /// Begins to read a piece in. The snapshot must be taken after that.
    #[must_use]
    pub fn fill(&self, from: Vec<u8>) -> Option<Filling<'_>> {
        let mut state = self.state.write();
        if std::mem::replace(&mut state.is_filling, true) {
            return None;
        }
        self.is_active.store(true, Ordering::SeqCst);
        let next = state.entries.range::<[u8], _>((Excluded(&from[..]), Unbounded)).next();
        let to = next.map(|(key, _)| key.to_vec()).unwrap_or_default();
        Some(Filling { cache: self, generation: state.generation, from, to })
    }

    fn put(&self, piece: Piece, from: &[u8], generation: u64) {
        let mut state = self.state.write();
        let state = &mut *state;
        if state.generation != generation || *from >= piece.to[..] {
            return;
        }
        let before = state.bytes;
        let old = state.entries.range::<[u8], _>((Included(from), Excluded(&piece.to[..])));
        let old: Vec<CacheKey> = old.map(|(key, _)| key.clone()).collect();
        let is_begin_joined = match old.first() {
            Some(first) if first[..] == *from => state.entries.get(first).is_some_and(|entry| entry.joined),
            _ => false,
        };
        let before_it = state.entries.range::<[u8], _>((Unbounded, Excluded(from))).next_back();
        let goes_on = before_it.is_some_and(|(key, _)| behind(key) == from);
        for key in old {
            if let Some(entry) = state.entries.remove(&key) {
                state.bytes -= entry.bytes(&key);
            }
        }
        let bound = |joined| Entry { known: Known::Absent, joined, ..Entry::default() };
        let mut entries = piece.entries;
        match entries.first_mut() {
            _ if goes_on => {}
            Some((key, first)) if key[..] == *from => first.joined = is_begin_joined,
            _ => entries.insert(0, (from.into(), bound(is_begin_joined))),
        }
        for (key, entry) in entries {
            state.bytes += entry.bytes(&key);
            state.entries.insert(key, entry);
        }
        match state.entries.get_mut(&piece.to[..]) {
            Some(next) => next.joined = true,
            None => {
                let known = if piece.ends_region { Known::End } else { Known::Absent };
                let entry = Entry { known, ..bound(true) };
                state.bytes += entry.bytes(&piece.to);
                state.entries.insert(piece.to[..].into(), entry);
            }
        }
        state.floor = state.floor.max(piece.removed_at);
        let on_their_way = state.changes.iter().map(|(key, _)| key);
        let changed: Vec<CacheKey> = state.changed.iter().chain(on_their_way).cloned().collect();
        for key in changed.into_iter().filter(|key| key[..] >= *from && key[..] < piece.to[..]) {
            state.bytes -= state.entries.get(&key).map_or(0, |entry| entry.bytes(&key));
            let entry = state.entries.entry(key.clone()).or_insert_with(|| bound(true));
            (entry.known, entry.locked) = (Known::Nothing, false);
            state.bytes += entry.bytes(&key);
        }
        self.shared.resize(before, state.bytes);
    }
}

impl Filling<'_> {
    /// Reads the piece from a snapshot.
    pub fn read(self, snapshot: &RegionSnapshot) -> Result<()> {
        let piece = Piece::read(snapshot, &self.from, &self.to)?;
        self.cache.put(piece, &self.from, self.generation);
        Ok(())
    }
}

/// The first place behind a key: no key is there.
fn behind(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// What a record that is put or removed means for its key.
fn change_of(cf: Cf, key: &[u8], value: Option<&[u8]>) -> Option<(CacheKey, Change)> {
    match (cf, value) {
        (Cf::Lock, value) => Some((key.into(), Change::Locked(value.is_some()))),
        (Cf::Write, None) => {
            let (key, commit_ts) = split_ts(key).ok()?;
            Some((key.into(), Change::Removed { commit_ts }))
        }
        (Cf::Write, Some(record)) => {
            let (key, commit_ts) = split_ts(key).ok()?;
            let write = WriteRef::parse(record).ok()?;
            let known = match (write.write_type, write.short_value) {
                (WriteType::Put, Some(value)) => {
                    // As long as it is, not a piece with room for more: it stays.
                    let mut pair = Vec::with_capacity(key.len() + value.len());
                    PairKey::Encoded(key).raw_into(&mut pair).ok()?;
                    pair.extend_from_slice(value);
                    let mut raw = Bytes::from(pair);
                    Known::Value { value: raw.split_off(raw.len() - value.len()), raw }
                }
                (WriteType::Put, None) => Known::Nothing,
                (WriteType::Delete, _) => Known::Absent,
                (WriteType::Lock | WriteType::Rollback, _) => {
                    return Some((key.into(), Change::Marked { at: commit_ts }));
                }
            };
            let (start_ts, has_mark) = (write.start_ts, write.has_overlapped_rollback);
            Some((key.into(), Change::Version { commit_ts, start_ts, has_mark, known }))
        }
        _ => None,
    }
}

impl RecordWatch for VersionCache {
    fn on_change(&self, cf: Cf, key: &[u8], value: Option<&[u8]>) {
        if !matches!(cf, Cf::Lock | Cf::Write) {
            return;
        }
        if !self.is_active.load(Ordering::SeqCst) {
            self.skipped.store(true, Ordering::SeqCst);
            return;
        }
        let Some((key, change)) = change_of(cf, key, value) else { return };
        let mut state = self.state.write();
        let state = &mut *state;
        let has_entry = state.entries.get_mut(&key).map(|entry| entry.busy += 1).is_some();
        match has_entry || !state.is_gap_known(&key) {
            true => {}
            // Who writes much does not need it soon.
            false if state.changes.len() < NEW_KEYS_MAX && self.shared.has_room() => {
                let entry = Entry { known: Known::Absent, joined: true, busy: 1, ..Entry::default() };
                let bytes = entry.bytes(&key);
                state.entries.insert(key.clone(), entry);
                state.bytes += bytes;
                self.shared.resize(0, bytes);
            }
            false => {
                let mut after = state.entries.range_mut::<[u8], _>((Excluded(&key[..]), Unbounded));
                if let Some((_, next)) = after.next() {
                    next.joined = false;
                }
            }
        }
        state.changes.push((key, change));
    }

    fn on_visible(&self) {
        if !self.is_active.load(Ordering::SeqCst) && !self.skipped.load(Ordering::SeqCst) {
            return;
        }
        let mut state = self.state.write();
        let state = &mut *state;
        if self.skipped.swap(false, Ordering::SeqCst) {
            // What was read in meanwhile may lack them.
            self.shared.resize(state.forget().1, 0);
        }
        let before = state.bytes;
        for (key, change) in std::mem::take(&mut state.changes) {
            if state.is_filling {
                state.changed.push(key.clone());
            }
            if let Some(entry) = state.entries.get_mut(&key) {
                let bytes = entry.bytes(&key);
                entry.take(change);
                state.bytes = state.bytes + entry.bytes(&key) - bytes;
            }
        }
        self.shared.resize(before, state.bytes);
        if state.is_unused() {
            self.is_active.store(false, Ordering::SeqCst);
        }
    }

    fn on_lost(&self) {
        let lost = self.state.write().forget();
        self.shared.resize(lost.1, 0);
    }
}

impl Drop for VersionCache {
    fn drop(&mut self) {
        self.shared.resize(self.state.get_mut().bytes, 0);
    }
}
