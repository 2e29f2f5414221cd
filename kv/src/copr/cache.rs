//! Decoded columns of what is scanned again and again.
//!
//! A long scan of a table's part of a region keeps its batches as arrays ([`Block`]).
//! What is written later is noted ([`Notes`]): a scan takes its snapshot first, then the blocks that are
//! no newer than it, and reads anew only the keys that have changed since each was made. What it has made of a block takes the block's place.
//!
//! A batch is only kept if the scan met neither a lock nor a newer version in its range, so that any later snapshot sees the same but for
//! what is noted: locks, too, are noted. Memory is bounded: what has not been used for a while makes room; if all of it is in use, what is
//! scanned once more goes to [`Files`]. When these are full as well nothing more is kept, so that a table larger than the room is held in part.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arrow::array::{Array, BinaryArray};
use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_expr::store_plan::scan::{INDEX_ID_LEN, PREFIX_LEN, ScanSource, ScanSpec};
use rutile_proto::codec;
use rutile_proto::ids::{RegionId, Timestamp};

use super::block::Block;
use super::column::Column;
use super::files::Files;
use super::source::{BATCH_ROWS_MAX, Range};
use crate::raftstore::{Changed, Notes, RegionSnapshot};

/// What has not been used for so long makes room.
const IDLE: Duration = Duration::from_secs(30);
/// The same in files.
const IDLE_IN_FILES: Duration = Duration::from_secs(3600);
/// A block that has grown to so many rows is read anew, as several.
const ROWS_MAX: usize = 2 * BATCH_ROWS_MAX;
/// How often room is looked for.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// The part of a table or index that is in one region.
type Key = (RegionId, Vec<u8>);

/// What a store keeps of scans.
#[derive(Debug)]
pub struct ColumnCache {
    bytes_max: usize,
    bytes: AtomicUsize,
    pub(super) files: Files,
    parts: DashMap<Key, Arc<Part>>,
    swept: Mutex<Instant>,
}

#[derive(Debug)]
struct Part {
    /// When it was scanned first, and at which timestamp.
    begun: (Instant, Timestamp),
    changed: Arc<Changed>,
    /// Of all keys that belong to it.
    notes: Arc<Notes>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Of all blocks.
    bytes: usize,
    /// By their first keys.
    blocks: BTreeMap<Bytes, Kept>,
}

#[derive(Debug)]
struct Kept {
    block: Arc<Block>,
    bytes: usize,
    used: Instant,
}

/// What comes next in some ranges.
pub enum Piece {
    /// Rows of a block that has the columns asked for: so many ranges begin in it, and are as it has them.
    Kept { block: Arc<Block>, ranges: usize },
    /// Rows of a block; of the range, these keys (in PD form) are to be read anew.
    Changed { block: Arc<Block>, keys: Vec<Vec<u8>> },
    /// To be read up to `end`; about `rows` are there if they are a block's, or 0.
    Unread { end: Bytes, rows: usize },
}

/// A scan of ranges of one table or index, of which `first` is one.
pub struct Scan<'a> {
    pub snapshot: &'a RegionSnapshot,
    pub spec: &'a Arc<ScanSpec>,
    pub first: &'a Range,
    pub ts: Timestamp,
}

/// A scan that may take, and add, what is kept.
pub struct Reading {
    cache: Arc<ColumnCache>,
    part: Arc<Part>,
    /// The last command that its snapshot has the effects of.
    applied: u64,
    ts: Timestamp,
    spec: Arc<ScanSpec>,
}

impl ColumnCache {
    /// Keeps so many bytes in memory at most, and more in files.
    #[must_use]
    pub fn new(bytes_max: usize, files: Files) -> Arc<ColumnCache> {
        Arc::new(ColumnCache {
            bytes_max,
            bytes: AtomicUsize::new(0),
            files,
            parts: DashMap::new(),
            swept: Mutex::new(Instant::now()),
        })
    }

    /// Bytes kept.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// A scan begins; `None` if nothing is known of its table or index.
    #[must_use]
    pub fn open(self: &Arc<Self>, scan: &Scan<'_>) -> Option<Reading> {
        let part = Arc::clone(&*self.parts.get(&scan.key()?)?);
        self.reading(part, scan)
    }

    /// A scan has turned out to be long, so that what it reads from here on is worth keeping.
    #[must_use]
    pub fn begin(self: &Arc<Self>, scan: &Scan<'_>) -> Option<Reading> {
        if self.bytes_max == 0 {
            return None;
        }
        let changed = scan.snapshot.changed()?;
        let key = scan.key()?;
        let notes = || changed.watch(&key.1);
        let new = || {
            Arc::new(Part {
                begun: (Instant::now(), scan.ts),
                changed: Arc::clone(changed),
                notes: notes(),
                state: Mutex::default(),
            })
        };
        let mut part = self.parts.entry(key.clone()).or_insert_with(new);
        if !Arc::ptr_eq(&part.changed, changed) || part.notes.have_ended() {
            // The region has left this store and come back, or the table was written to for long and not scanned.
            self.bytes.fetch_sub(part.state.lock().bytes, Ordering::Relaxed);
            *part = new();
        }
        let part = Arc::clone(&*part);
        self.reading(part, scan)
    }

    fn reading(self: &Arc<Self>, part: Arc<Part>, scan: &Scan<'_>) -> Option<Reading> {
        if !scan.snapshot.changed().is_some_and(|own| Arc::ptr_eq(own, &part.changed)) {
            return None;
        }
        let (applied, ts) = (scan.snapshot.applied_index().ok()?, scan.ts);
        let (cache, spec) = (Arc::clone(self), Arc::clone(scan.spec));
        Some(Reading { cache, part, applied, ts, spec })
    }

    /// Whether there is room for more, perhaps after what was not used lately is gone.
    fn has_room(&self, bytes: usize) -> bool {
        let fits = || self.used_bytes() + bytes <= self.bytes_max;
        if fits() {
            return true;
        }
        let Some(mut swept) = self.swept.try_lock() else { return false };
        if swept.elapsed() >= SWEEP_PAUSE {
            *swept = Instant::now();
            self.parts.retain(|_, part| {
                let mut state = part.state.lock();
                let idle = state.blocks.iter().filter(|(_, kept)| {
                    let stays = kept.block.keys.is_filed() && self.files.have_room();
                    kept.used.elapsed() >= if stays { IDLE_IN_FILES } else { IDLE }
                });
                let idle: Vec<Bytes> = idle.map(|(start, _)| start.clone()).collect();
                self.bytes.fetch_sub(state.remove(&idle), Ordering::Relaxed);
                !state.blocks.is_empty()
                    || Arc::strong_count(part) > 1
                    || part.begun.0.elapsed() < IDLE_IN_FILES
            });
        }
        fits()
    }
}

impl State {
    /// The block that a key is in, and where that begins.
    fn at(&mut self, key: &Bytes) -> Option<(Bytes, &mut Kept)> {
        let (start, kept) = self.blocks.range_mut::<Bytes, _>(..=key).next_back()?;
        (*key < kept.block.range.end).then(|| (start.clone(), kept))
    }

    /// What is before the next block.
    fn gap(&self, range: &Range) -> Piece {
        let next = self.blocks.range::<Bytes, _>(&range.start..).next().map(|(start, _)| start);
        Piece::Unread { end: next.unwrap_or(&range.end).min(&range.end).clone(), rows: 0 }
    }

    /// Takes blocks away; answers how many bytes they had.
    fn remove(&mut self, starts: &[Bytes]) -> usize {
        let removed = starts.iter().filter_map(|start| self.blocks.remove(start));
        let bytes = removed.map(|kept| kept.bytes).sum();
        self.bytes -= bytes;
        bytes
    }
}

impl Reading {
    /// What is at the beginning of the first of some ranges.
    #[must_use]
    pub fn next(&self, ranges: &VecDeque<Range>) -> Piece {
        let range = &ranges[0];
        let mut state = self.part.state.lock();
        loop {
            let Some((start, kept)) = state.at(&range.start) else { return state.gap(range) };
            let block = Arc::clone(&kept.block);
            let end = block.range.end.clone().min(range.end.clone());
            if block.ts > self.ts || block.applied > self.applied {
                return Piece::Unread { end, rows: 0 };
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
            kept.used = Instant::now();
            drop(state);
            let before = |key: &Bytes| {
                let key = codec::encoded_bytes(key);
                keys.partition_point(|changed| *changed < key)
            };
            let is_unchanged = |range: &&Range| keys.is_empty() || before(&range.start) == before(&range.end);
            let ranges = ranges.iter().take(within).take_while(is_unchanged).count();
            if ranges == 0 {
                keys.truncate(before(&end));
                return Piece::Changed { block, keys };
            }
            return match block.columns(&self.spec) {
                Some(_) => Piece::Kept { block, ranges },
                None => Piece::Unread { end, rows: block.rows },
            };
        }
    }

    /// Where the block begins that a key is in.
    #[must_use]
    pub fn block_start(&self, key: &Bytes) -> Option<Bytes> {
        self.part.state.lock().at(key).map(|(start, _)| start)
    }

    /// Forgets a block.
    pub fn forget(&self, block: &Block) {
        let freed = self.part.state.lock().remove(std::slice::from_ref(&block.range.start));
        self.cache.bytes.fetch_sub(freed, Ordering::Relaxed);
    }

    /// The keys of a range (in PD form) that were written after a command; `None` if these are too many.
    fn changed_since(&self, range: &Range, applied: u64) -> Option<Vec<Vec<u8>>> {
        let (start, end) = (codec::encoded_bytes(&range.start), codec::encoded_bytes(&range.end));
        self.part.notes.changed(&start, &end, applied)
    }

    /// Keeps all columns of the rows of a range, as they are stored and as all see them from a timestamp on.
    pub fn keep(&self, range: Range, keys: &BinaryArray, ts: Timestamp, columns: Vec<Column>) {
        let (rows, keys) = (keys.len(), Block::keys_within(&range, keys));
        let (applied, spec) = (self.applied, Arc::clone(&self.spec));
        // Not a part of the request that the range came in.
        let range =
            Range { start: Bytes::copy_from_slice(&range.start), end: Bytes::copy_from_slice(&range.end) };
        self.put(Arc::new(Block { range, rows, keys, ts, applied, spec, columns }));
    }

    /// Keeps a block, in the place of what is kept of its range.
    pub fn put(&self, mut block: Arc<Block>) {
        if !self.cache.has_room(block.size()) {
            // What is scanned once is not worth writing.
            let is_repeated = self.ts != self.part.begun.1;
            let Some(filed) = is_repeated.then(|| block.filed(&self.cache.files)).flatten() else { return };
            block = Arc::new(filed);
        }
        let mut state = self.part.state.lock();
        if let Some((_, Kept { block: known, .. })) = state.at(&block.range.start) {
            let since = known.applied.min(block.applied);
            let changed = || self.changed_since(&block.range, since).is_none_or(|keys| !keys.is_empty());
            if known.range != block.range {
                if known.range.end >= block.range.end {
                    return;
                }
            } else if known.rows == block.rows && (known.applied == block.applied || !changed()) {
                block = Arc::new(block.with_columns(known));
            } else if known.applied > block.applied {
                return;
            }
        }
        let (start, end) = (codec::encoded_bytes(&block.range.start), codec::encoded_bytes(&block.range.end));
        if !self.part.notes.claim(&start, &end, block.applied) {
            return;
        }
        let covered = state.blocks.range(block.range.start.clone()..block.range.end.clone());
        let covered: Vec<Bytes> = covered.map(|(start, _)| start.clone()).collect();
        let (freed, added) = (state.remove(&covered), block.size());
        let start = block.range.start.clone();
        state.blocks.insert(start, Kept { block, bytes: added, used: Instant::now() });
        state.bytes += added;
        drop(state);
        self.cache.bytes.fetch_add(added, Ordering::Relaxed);
        self.cache.bytes.fetch_sub(freed, Ordering::Relaxed);
    }
}

impl Scan<'_> {
    fn key(&self) -> Option<Key> {
        let len = match self.spec.source {
            ScanSource::Rows => PREFIX_LEN,
            ScanSource::Entries(_) => PREFIX_LEN + INDEX_ID_LEN,
        };
        Some((self.snapshot.region().id(), self.first.start.get(..len)?.to_vec()))
    }
}
