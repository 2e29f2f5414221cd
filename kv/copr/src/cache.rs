//! The column cache: decoded columns of repeatedly scanned data.
//!
//! A long scan of the part of a table in one region caches its batches as blocks of arrays. A dirty-key
//! tracker records later writes. A scan first takes its snapshot, then uses the blocks that are no newer than
//! the snapshot, and rereads only the keys that changed since each block was built. The patched block
//! replaces the old block.
//!
//! A batch is cached only if the scan saw no lock and no newer version in its range. Any later snapshot
//! therefore sees the same rows except for the dirty keys, which include locked keys.
//!
//! Memory is bounded. Idle blocks are evicted first. If all blocks are in use, data that is scanned again is
//! spilled to files. When those are full too, nothing more is cached, so a table larger than the cache is
//! held in part.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arrow::array::{Array, BinaryArray};
use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_base::memory;
use rutile_kv_raftstore::{DirtyKeyTracker, RegionChanges, RegionSnapshot};
use rutile_proto::codec;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_types::scan::{INDEX_ID_LEN, PREFIX_LEN, ScanSource, ScanSpec};

use super::block::{BATCH_ROWS_MAX, ColumnBlock};
use super::column::CachedColumn;
use super::range::Range;
use super::spill::SpillFiles;

/// Idle time after which an in-memory block may be evicted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time after which a spilled block may be evicted.
const SPILLED_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Row count at which a block is dropped and rebuilt as several blocks.
const ROWS_MAX: usize = 2 * BATCH_ROWS_MAX;
/// Minimum interval between eviction sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A region id and the key prefix of a table or index.
type PartKey = (RegionId, Vec<u8>);

/// The column cache of a store.
#[derive(Debug)]
pub struct ColumnCache {
    bytes_max: usize,
    bytes: AtomicUsize,
    pub(super) files: SpillFiles,
    parts: DashMap<PartKey, Arc<CachePart>>,
    last_sweep: Mutex<Instant>,
}

#[derive(Debug)]
struct CachePart {
    /// Time and timestamp of the first scan.
    first_scan: (Instant, Timestamp),
    changed: Arc<RegionChanges>,
    /// Tracks the dirty keys of this part.
    dirty_keys: Arc<DirtyKeyTracker>,
    state: Mutex<PartState>,
}

#[derive(Debug, Default)]
struct PartState {
    /// Total size of the blocks.
    bytes: usize,
    /// The blocks, by start key.
    blocks: BTreeMap<Bytes, CachedBlock>,
}

#[derive(Debug)]
struct CachedBlock {
    block: Arc<ColumnBlock>,
    bytes: usize,
    last_used: Instant,
}

/// The next segment of a scan.
pub enum ScanSegment {
    /// A block with all requested columns, which is up to date for the next `ranges` ranges.
    Cached { block: Arc<ColumnBlock>, ranges: usize },
    /// A block in which these keys of the range (in PD form) must be reread.
    Dirty { block: Arc<ColumnBlock>, keys: Vec<Vec<u8>> },
    /// Data up to `end` that must be read from the engine. `rows` is its approximate row count if a block
    /// covers it, otherwise 0.
    Uncached { end: Bytes, rows: usize },
}

/// Describes a scan over ranges of one table or index. `first` is any one of those ranges.
pub struct ScanInfo<'a> {
    pub snapshot: &'a RegionSnapshot,
    pub spec: &'a Arc<ScanSpec>,
    pub first: &'a Range,
    pub ts: Timestamp,
}

/// A scan's handle for reading and filling the cache.
pub struct CacheReader {
    cache: Arc<ColumnCache>,
    part: Arc<CachePart>,
    /// Applied index of the scan's snapshot.
    applied: u64,
    ts: Timestamp,
    spec: Arc<ScanSpec>,
}

impl ColumnCache {
    /// Creates a cache of at most `bytes_max` bytes in memory that spills to `files`.
    #[must_use]
    pub fn new(bytes_max: usize, files: SpillFiles) -> Arc<ColumnCache> {
        let cache = Arc::new(ColumnCache {
            bytes_max,
            bytes: AtomicUsize::new(0),
            files,
            parts: DashMap::new(),
            last_sweep: Mutex::new(Instant::now()),
        });
        memory::register_cache(Arc::<ColumnCache>::downgrade(&cache));
        cache
    }

    /// Returns the memory usage in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Opens a reader for a scan, or returns `None` if its table or index is not cached.
    #[must_use]
    pub fn open(self: &Arc<Self>, scan: &ScanInfo<'_>) -> Option<CacheReader> {
        let part = Arc::clone(&*self.parts.get(&scan.key()?)?);
        self.reader(part, scan)
    }

    /// Starts caching a table or index because a scan has turned out to be long, and returns a reader.
    #[must_use]
    pub fn start_caching(self: &Arc<Self>, scan: &ScanInfo<'_>) -> Option<CacheReader> {
        if self.bytes_max == 0 {
            return None;
        }
        let changed = scan.snapshot.changes()?;
        let key = scan.key()?;
        let dirty_keys = || changed.watch(&key.1);
        let new = || {
            Arc::new(CachePart {
                first_scan: (Instant::now(), scan.ts),
                changed: Arc::clone(changed),
                dirty_keys: dirty_keys(),
                state: Mutex::default(),
            })
        };
        let mut part = self.parts.entry(key.clone()).or_insert_with(new);
        if !Arc::ptr_eq(&part.changed, changed) || part.dirty_keys.is_expired() {
            // The region left this store and came back, or the table was written for a long time without
            // being scanned.
            self.bytes.fetch_sub(part.state.lock().bytes, Ordering::Relaxed);
            *part = new();
        }
        let part = Arc::clone(&*part);
        self.reader(part, scan)
    }

    fn reader(self: &Arc<Self>, part: Arc<CachePart>, scan: &ScanInfo<'_>) -> Option<CacheReader> {
        if !scan.snapshot.changes().is_some_and(|changes| Arc::ptr_eq(changes, &part.changed)) {
            return None;
        }
        let applied = scan.snapshot.applied_index().ok()?;
        let ts = scan.ts;
        let cache = Arc::clone(self);
        let spec = Arc::clone(scan.spec);
        Some(CacheReader { cache, part, applied, ts, spec })
    }

    /// Returns whether `bytes` more fit in memory, evicting idle blocks if necessary.
    fn make_space(&self, bytes: usize) -> bool {
        let fits = || self.used_bytes() + bytes <= memory::cache_bytes(self.bytes_max);
        if fits() {
            return true;
        }
        let Some(mut last_sweep) = self.last_sweep.try_lock() else { return false };
        if last_sweep.elapsed() >= SWEEP_INTERVAL {
            *last_sweep = Instant::now();
            self.parts.retain(|_, part| {
                let mut state = part.state.lock();
                let idle = state.blocks.iter().filter(|(_, cached)| {
                    let stays = cached.block.keys.is_spilled() && self.files.has_space();
                    cached.last_used.elapsed() >= if stays { SPILLED_IDLE_TIMEOUT } else { IDLE_TIMEOUT }
                });
                let idle: Vec<Bytes> = idle.map(|(start, _)| start.clone()).collect();
                self.bytes.fetch_sub(state.remove(&idle), Ordering::Relaxed);
                !state.blocks.is_empty()
                    || Arc::strong_count(part) > 1
                    || part.first_scan.0.elapsed() < SPILLED_IDLE_TIMEOUT
            });
        }
        fits()
    }
}

impl memory::Cache for ColumnCache {
    fn trim(&self) {
        let bytes_max = memory::cache_bytes(self.bytes_max);
        for part in self.parts.iter() {
            let mut state = part.state.lock();
            let in_memory = state.blocks.iter().filter(|(_, cached)| !cached.block.keys.is_spilled());
            let mut by_age: Vec<_> =
                in_memory.map(|(start, cached)| (cached.last_used, start.clone())).collect();
            by_age.sort_unstable();
            for (_, start) in by_age {
                if self.used_bytes() <= bytes_max {
                    return;
                }
                self.bytes.fetch_sub(state.remove(&[start]), Ordering::Relaxed);
            }
        }
    }
}

impl PartState {
    /// Returns the start key and entry of the block that contains `key`.
    fn block_containing(&mut self, key: &Bytes) -> Option<(Bytes, &mut CachedBlock)> {
        let (start, cached) = self.blocks.range_mut::<Bytes, _>(..=key).next_back()?;
        (*key < cached.block.range.end).then(|| (start.clone(), cached))
    }

    /// Returns the uncached segment before the next block.
    fn gap(&self, range: &Range) -> ScanSegment {
        let next = self.blocks.range::<Bytes, _>(&range.start..).next().map(|(start, _)| start);
        ScanSegment::Uncached { end: next.unwrap_or(&range.end).min(&range.end).clone(), rows: 0 }
    }

    /// Removes blocks and returns their total size.
    fn remove(&mut self, starts: &[Bytes]) -> usize {
        let removed = starts.iter().filter_map(|start| self.blocks.remove(start));
        let bytes = removed.map(|cached| cached.bytes).sum();
        self.bytes -= bytes;
        bytes
    }
}

impl CacheReader {
    /// Returns the segment at the start of the first range.
    #[must_use]
    pub fn next(&self, ranges: &VecDeque<Range>) -> ScanSegment {
        let range = &ranges[0];
        let mut state = self.part.state.lock();
        loop {
            let Some((start, cached)) = state.block_containing(&range.start) else { return state.gap(range) };
            let block = Arc::clone(&cached.block);
            let end = block.range.end.clone().min(range.end.clone());
            if block.ts > self.ts || block.applied > self.applied {
                return ScanSegment::Uncached { end, rows: 0 };
            }
            let within = ranges.partition_point(|range| range.start < block.range.end);
            let last = (&ranges[within - 1].end).min(&block.range.end);
            let part = Range { start: range.start.clone(), end: last.clone() };
            let changed = self.changed_since(&part, block.applied);
            let Some(mut keys) = changed.filter(|_| block.rows < ROWS_MAX) else {
                let freed = state.remove(&[start]);
                self.cache.bytes.fetch_sub(freed, Ordering::Relaxed);
                continue;
            };
            cached.last_used = Instant::now();
            drop(state);
            let before = |key: &Bytes| {
                let key = codec::encoded_bytes(key);
                keys.partition_point(|changed| *changed < key)
            };
            let is_unchanged = |range: &&Range| keys.is_empty() || before(&range.start) == before(&range.end);
            if !is_unchanged(&range) {
                keys.truncate(before(&end));
                return ScanSegment::Dirty { block, keys };
            }
            return match block.columns(&self.spec) {
                Some(_) => {
                    let ranges = ranges.iter().take(within).take_while(is_unchanged).count();
                    ScanSegment::Cached { block, ranges }
                }
                None => ScanSegment::Uncached { end, rows: block.rows },
            };
        }
    }

    /// Returns the start key of the block that contains `key`.
    #[must_use]
    pub fn block_start(&self, key: &Bytes) -> Option<Bytes> {
        self.part.state.lock().block_containing(key).map(|(start, _)| start)
    }

    /// Evicts a block.
    pub fn evict(&self, block: &ColumnBlock) {
        let freed = self.part.state.lock().remove(std::slice::from_ref(&block.range.start));
        self.cache.bytes.fetch_sub(freed, Ordering::Relaxed);
    }

    /// Returns the keys of a range (in PD form) written after index `applied`, or `None` if there are too
    /// many.
    fn changed_since(&self, range: &Range, applied: u64) -> Option<Vec<Vec<u8>>> {
        let start = codec::encoded_bytes(&range.start);
        let end = codec::encoded_bytes(&range.end);
        self.part.dirty_keys.changed_since(&start, &end, applied)
    }

    /// Caches the stored columns of a range's rows, which are valid for all snapshots from `ts` on.
    pub fn insert_rows(&self, range: Range, keys: &BinaryArray, ts: Timestamp, columns: Vec<CachedColumn>) {
        let rows = keys.len();
        let keys = ColumnBlock::key_column(&range, keys);
        let applied = self.applied;
        let spec = Arc::clone(&self.spec);
        // Copy the bounds so that they do not retain the request's buffer.
        let range =
            Range { start: Bytes::copy_from_slice(&range.start), end: Bytes::copy_from_slice(&range.end) };
        self.put(Arc::new(ColumnBlock { range, rows, keys, ts, applied, spec, columns }));
    }

    /// Caches a block, replacing the blocks that it covers.
    pub fn put(&self, mut block: Arc<ColumnBlock>) {
        if !self.cache.make_space(block.size()) {
            // Data scanned only once is not worth spilling.
            let is_repeated = self.ts != self.part.first_scan.1;
            let Some(spilled) = is_repeated.then(|| block.spill(&self.cache.files)).flatten() else { return };
            block = Arc::new(spilled);
        }
        let mut state = self.part.state.lock();
        if let Some((_, CachedBlock { block: existing, .. })) = state.block_containing(&block.range.start) {
            let since = existing.applied.min(block.applied);
            let changed = || self.changed_since(&block.range, since).is_none_or(|keys| !keys.is_empty());
            if existing.range != block.range {
                if existing.range.end >= block.range.end {
                    return;
                }
            } else if existing.rows == block.rows && (existing.applied == block.applied || !changed()) {
                block = Arc::new(block.with_columns(existing));
            } else if existing.applied > block.applied {
                return;
            }
        }
        let start = codec::encoded_bytes(&block.range.start);
        let end = codec::encoded_bytes(&block.range.end);
        if !self.part.dirty_keys.mark_clean(&start, &end, block.applied) {
            return;
        }
        let covered = state.blocks.range(block.range.start.clone()..block.range.end.clone());
        let covered: Vec<Bytes> = covered.map(|(start, _)| start.clone()).collect();
        let freed = state.remove(&covered);
        let added = block.size();
        let start = block.range.start.clone();
        state.blocks.insert(start, CachedBlock { block, bytes: added, last_used: Instant::now() });
        state.bytes += added;
        drop(state);
        self.cache.bytes.fetch_add(added, Ordering::Relaxed);
        self.cache.bytes.fetch_sub(freed, Ordering::Relaxed);
    }
}

impl ScanInfo<'_> {
    fn key(&self) -> Option<PartKey> {
        let len = match self.spec.source {
            ScanSource::Rows => PREFIX_LEN,
            ScanSource::Entries(_) => PREFIX_LEN + INDEX_ID_LEN,
        };
        Some((self.snapshot.region().id(), self.first.start.get(..len)?.to_vec()))
    }
}
