//! RocksDB snapshots and iterators that own their database handle, so that they can move between threads and
//! tasks.
//!
//! RocksDB takes its database-wide mutex to create a snapshot and to release it. A snapshot is only a
//! sequence number, so readers share one for as long as it is in use and nothing has been written since.
//!
//! Every read fails on corruption or an I/O error, which also marks the engine as failed. A read that touches
//! a [gap](super::gaps) fails without that.
#![allow(clippy::missing_errors_doc)]
#![allow(unsafe_code)]

use std::ffi::c_char;
use std::ops::Bound::{Included, Unbounded};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use librocksdb_sys as ffi;
use parking_lot::RwLock;
use rocksdb::{
    AsColumnFamilyRef, AsRawPtr, DB, DBRawIteratorWithThreadMode, ErrorKind, ReadOptions, ReadTier,
    SnapshotWithThreadMode,
};

use super::gaps::{self, GapCheck, Move};
use super::lock_buffer::{BufferCursor, BufferedLocks, EngineIterator};
use super::{Inner, blocking_reads};
use crate::{Cf, DataGap, Engine, Error, Result, in_unit_tests};

type RawIterator = DBRawIteratorWithThreadMode<'static, DB>;
type RawSnapshot = SnapshotWithThreadMode<'static, DB>;

/// Options of an iterator.
#[derive(Clone, Debug, Default)]
pub struct IterOptions {
    /// Inclusive lower bound, or empty if unbounded.
    pub lower: Vec<u8>,
    /// Exclusive upper bound, or empty if unbounded.
    pub upper: Vec<u8>,
    /// Whether only keys with the seek key's prefix are needed, so that bloom filters can skip files. In the
    /// write column family, the prefix is the key without its last 8 bytes. Other keys may or may not be
    /// returned.
    pub prefix_seek: bool,
    /// Whether to avoid filling the block cache, for long scans.
    pub skip_cache: bool,
}

/// The result of [`EngineSnapshot::first_key`].
#[derive(Debug, PartialEq, Eq)]
pub enum FirstKey {
    Found(Vec<u8>),
    /// The range is empty.
    Absent,
    /// The range starts with too many tombstones, or has a gap.
    Unknown,
}

/// The snapshot that was taken last. Only its readers keep it alive, so it preserves no old data by itself.
#[derive(Default)]
pub(super) struct LatestSnapshot(RwLock<Weak<RawSnapshot>>);

impl LatestSnapshot {
    /// Returns a snapshot with all writes that have completed. A thread that finds the lock busy does not
    /// wait for it.
    fn share_or_take(&self, db: &'static DB) -> Arc<RawSnapshot> {
        let latest = self.0.try_read().and_then(|latest| latest.upgrade());
        if let Some(current) = latest.filter(|latest| latest.sequence_number() == db.latest_sequence_number())
        {
            return current;
        }
        let snapshot = Arc::new(db.snapshot());
        if let Some(mut latest) = self.0.try_write() {
            *latest = Arc::downgrade(&snapshot);
        }
        snapshot
    }
}

/// A consistent view of all column families. Keys are data keys.
pub struct EngineSnapshot {
    // Fields drop in order, so the snapshot is dropped before the database it borrows from.
    snapshot: Arc<RawSnapshot>,
    pub(super) inner: Arc<Inner>,
    /// The locks that were in the [lock buffer](super::lock_buffer) at the moment of `snapshot`.
    buffered_locks: BufferedLocks,
    /// The gaps, if there are any.
    pub(super) gaps: Option<Arc<[DataGap]>>,
}

impl EngineSnapshot {
    pub(super) fn new(engine: &Engine) -> Self {
        let inner = Arc::clone(&engine.inner);
        // This comes first, because a gap ends only after its range has been deleted.
        let gaps = inner.gaps.current();
        // SAFETY: `inner` keeps the `DB` alive at a stable heap address for as long as this struct lives, the
        // snapshot is dropped before `inner`, and the extended borrow is used only through structs of this
        // type.
        let db: &'static DB = unsafe { &*std::ptr::from_ref::<DB>(&inner.db) };
        let (snapshot, buffered_locks) =
            inner.lock_buffer.pair_with(&inner, || inner.latest_snapshot.share_or_take(db));
        Self { snapshot, inner, buffered_locks, gaps }
    }

    /// Returns a gap of a column family that overlaps `[start, end)`.
    pub fn gap_in(&self, cf: Cf, start: &[u8], end: &[u8]) -> Option<&DataGap> {
        gaps::find(self.gaps.as_deref()?, cf, start, end)
    }

    /// Returns the value of a key.
    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if self.gaps.is_some()
            && let Some(gap) = self.gap_in(cf, key, &[key, &[0][..]].concat())
        {
            return Err(self.inner.gaps.lost(gap));
        }
        self.get_ignoring_gaps(cf, key)
    }

    pub(super) fn get_ignoring_gaps(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if cf == Cf::Lock
            && let Some(lock) = self.buffered_locks.get(key)
        {
            return Ok(Some(lock.value.clone()));
        }
        let handle = self.inner.handle(cf);
        let read = |is_cache_only| self.snapshot.get_pinned_cf_opt(handle, key, read_options(is_cache_only));
        let value = match read(blocking_reads::is_detecting()) {
            Err(e) if e.kind() == ErrorKind::Incomplete => self.inner.read_from_disk(|| read(false)),
            value => value,
        };
        let value = value.map_err(|e| self.inner.read_failed(e))?;
        Ok(value.map(|v| Bytes::copy_from_slice(&v)))
    }

    /// Returns the first key in `[lower, upper)`, unless about `tombstones_max` or more deleted entries
    /// precede it.
    pub fn first_key(&self, cf: Cf, lower: &[u8], upper: &[u8], tombstones_max: u64) -> Result<FirstKey> {
        if self.gap_in(cf, lower, upper).is_some() {
            return Ok(FirstKey::Unknown);
        }
        if cf == Cf::Lock
            && let Some((buffered, _)) =
                self.buffered_locks.range::<[u8], _>((Included(lower), Unbounded)).next()
            && buffered[..] < upper[..]
        {
            return Ok(match self.first_stored_key(cf, lower, buffered, tombstones_max)? {
                FirstKey::Absent => FirstKey::Found(buffered.to_vec()),
                stored => stored,
            });
        }
        self.first_stored_key(cf, lower, upper, tombstones_max)
    }

    fn first_stored_key(&self, cf: Cf, lower: &[u8], upper: &[u8], tombstones_max: u64) -> Result<FirstKey> {
        let seek = |is_cache_only: bool| {
            let mut options = read_options(is_cache_only);
            options.set_iterate_upper_bound(upper);
            options.set_total_order_seek(true);
            options.set_max_skippable_internal_keys(tombstones_max);
            let mut cursor = self.snapshot.raw_iterator_cf_opt(self.inner.handle(cf), options);
            cursor.seek(lower);
            cursor
                .status()
                .map(|()| cursor.key().map_or(FirstKey::Absent, |key| FirstKey::Found(key.to_vec())))
        };
        // Both a cache miss and too many tombstones make a seek incomplete.
        let is_cache_only = blocking_reads::is_detecting();
        let first = match seek(is_cache_only) {
            Err(e) if is_cache_only && e.kind() == ErrorKind::Incomplete => {
                self.inner.read_from_disk(|| seek(false))
            }
            first => first,
        };
        match first {
            Err(e) if e.kind() == ErrorKind::Incomplete => Ok(FirstKey::Unknown),
            first => first.map_err(|e| self.inner.read_failed(e)),
        }
    }

    /// Estimates the size of the versions and values in `[start, end)`, in the engine's current files and
    /// memtables. It is exact to about a block of each file.
    pub fn approximate_bytes(&self, start: &[u8], end: &[u8]) -> u64 {
        if start >= end {
            return 0;
        }
        // The safe wrapper leaves out the memtables.
        let flags = ffi::rocksdb_size_approximation_flags_include_memtable
            | ffi::rocksdb_size_approximation_flags_include_files;
        let start_key = start.as_ptr().cast::<c_char>();
        let start_len = start.len();
        let end_key = end.as_ptr().cast::<c_char>();
        let end_len = end.len();
        let size_of_family = |cf: Cf| {
            let mut size = 0_u64;
            let mut message = std::ptr::null_mut::<c_char>();
            // SAFETY: the database and both keys outlive the call, which reads one range and writes one size.
            // An error message is allocated by RocksDB, and freeing a null pointer does nothing.
            unsafe {
                ffi::rocksdb_approximate_sizes_cf_with_flags(
                    self.inner.db.as_raw_ptr(),
                    AsColumnFamilyRef::inner(self.inner.handle(cf)),
                    1,
                    &raw const start_key,
                    &raw const start_len,
                    &raw const end_key,
                    &raw const end_len,
                    flags as u8,
                    &raw mut size,
                    &raw mut message,
                );
                ffi::rocksdb_free(message.cast());
            }
            size
        };
        size_of_family(Cf::Write) + size_of_family(Cf::Default)
    }

    /// Creates an iterator, which keeps this snapshot alive.
    pub fn iter(self: &Arc<Self>, cf: Cf, options: IterOptions) -> EngineIterator {
        let cache_only = blocking_reads::is_detecting()
            .then(|| Box::new(CacheOnly { cf, options: options.clone(), previous_key: Vec::new() }));
        let gaps = self.gaps.as_deref().and_then(|gaps| GapCheck::new(gaps, cf, &options));
        let buffered = if cf == Cf::Lock { BufferCursor::new(&self.buffered_locks, &options) } else { None };
        let raw = self.raw_iter(cf, options, cache_only.is_some());
        let stored = StoredIterator { pair: None, raw, cache_only, gaps, snapshot: Arc::clone(self) };
        EngineIterator::new(stored, buffered)
    }

    /// Creates the iterator of a [`StoredIterator`] that holds this snapshot.
    fn raw_iter(&self, cf: Cf, options: IterOptions, is_cache_only: bool) -> RawIterator {
        let mut read_options = read_options(is_cache_only);
        if !options.lower.is_empty() {
            read_options.set_iterate_lower_bound(options.lower);
        }
        if !options.upper.is_empty() {
            read_options.set_iterate_upper_bound(options.upper);
        }
        read_options.set_total_order_seek(!options.prefix_seek);
        read_options.set_prefix_same_as_start(options.prefix_seek);
        read_options.fill_cache(!options.skip_cache);
        let raw = self.snapshot.raw_iterator_cf_opt(self.inner.handle(cf), read_options);
        // SAFETY: the iterator borrows from the database behind `self.inner`; `StoredIterator` holds this
        // snapshot (and with it the database) and drops the raw iterator first.
        unsafe { std::mem::transmute::<DBRawIteratorWithThreadMode<'_, DB>, RawIterator>(raw) }
    }
}

/// Returns the options of a read. One that `is_cache_only` fails as incomplete instead of reading from the
/// disk.
fn read_options(is_cache_only: bool) -> ReadOptions {
    super::disable_perf_counters();
    let mut options = ReadOptions::default();
    if is_cache_only {
        options.set_read_tier(ReadTier::BlockCache);
    }
    options
}

/// The state for reopening a cache-only iterator with disk access after a block cache miss.
struct CacheOnly {
    cf: Cf,
    options: IterOptions,
    /// The key before the last step.
    previous_key: Vec<u8>,
}

/// A cursor over the keys that RocksDB has in one column family. Its methods are those of [`EngineIterator`].
pub(super) struct StoredIterator {
    /// The current key and value, cached until `raw` moves because each access takes several calls into
    /// RocksDB.
    pair: Option<(&'static [u8], &'static [u8])>,
    // Fields drop in order, so the iterator is dropped before the snapshot it reads.
    raw: RawIterator,
    /// Set until the first cache miss if the iterator was created within [`blocking_reads::detect`].
    cache_only: Option<Box<CacheOnly>>,
    /// Set if a gap lies within the bounds.
    gaps: Option<Box<GapCheck>>,
    snapshot: Arc<EngineSnapshot>,
}

impl StoredIterator {
    pub(super) fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(|raw| raw.seek(key))?;
        self.check_gaps(Move::Seek(key))
    }

    pub(super) fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.seek_with(|raw| raw.seek_for_prev(key))?;
        self.check_gaps(Move::SeekForPrev(key))
    }

    pub(super) fn seek_to_first(&mut self) -> Result<bool> {
        self.seek_with(RawIterator::seek_to_first)?;
        self.check_gaps(Move::Seek(&[]))
    }

    pub(super) fn seek_to_last(&mut self) -> Result<bool> {
        self.seek_with(RawIterator::seek_to_last)?;
        self.check_gaps(Move::SeekToLast)
    }

    pub(super) fn next(&mut self) -> Result<bool> {
        self.step_with(RawIterator::next, |raw, key| raw.seek(key))?;
        self.check_gaps(Move::Next)
    }

    pub(super) fn prev(&mut self) -> Result<bool> {
        self.step_with(RawIterator::prev, |raw, key| raw.seek_for_prev(key))?;
        self.check_gaps(Move::Prev)
    }

    #[inline]
    pub(super) fn valid(&self) -> bool {
        self.pair.is_some()
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        self.pair.unwrap_or_default().0
    }

    #[inline]
    pub(super) fn value(&self) -> &[u8] {
        self.pair.unwrap_or_default().1
    }

    /// Fails if the last move has touched a gap. Returns whether the cursor is on a key.
    #[inline]
    fn check_gaps(&mut self, last_move: Move<'_>) -> Result<bool> {
        if let Some(check) = &mut self.gaps
            && let Some(gap) = check.touched(last_move, self.pair.map(|(key, _)| key))
        {
            self.pair = None;
            return Err(self.snapshot.inner.gaps.lost(gap));
        }
        Ok(self.pair.is_some())
    }

    fn seek_with(&mut self, seek: impl Fn(&mut RawIterator)) -> Result<bool> {
        seek(&mut self.raw);
        Ok(self.load_current() || self.recover(&|raw, _| seek(raw))?)
    }

    /// Moves by one key. `seek` finds the first key from a given one in the direction of `step`.
    fn step_with(
        &mut self,
        step: impl Fn(&mut RawIterator),
        seek: impl Fn(&mut RawIterator, &[u8]),
    ) -> Result<bool> {
        if let Some(cache_only) = &mut self.cache_only
            && let Some((key, _)) = self.pair
        {
            key.clone_into(&mut cache_only.previous_key);
        }
        step(&mut self.raw);
        let repeat = |raw: &mut RawIterator, previous_key: &[u8]| {
            seek(raw, previous_key);
            // Garbage collection may have removed the key in the meantime.
            if raw.key() == Some(previous_key) {
                step(raw);
            }
        };
        Ok(self.load_current() || self.recover(&repeat)?)
    }

    /// Handles a move that found no key. After a cache miss, `repeat` makes the move again on a new iterator,
    /// given the key before the last step. Returns whether the cursor is on a key.
    fn recover(&mut self, repeat: &dyn Fn(&mut RawIterator, &[u8])) -> Result<bool> {
        let Err(error) = self.raw.status() else { return Ok(false) };
        let Some(cache_only) = self.cache_only.take().filter(|_| error.kind() == ErrorKind::Incomplete)
        else {
            return Err(self.snapshot.inner.read_failed(error));
        };
        let CacheOnly { cf, options, previous_key } = *cache_only;
        self.snapshot.inner.read_from_disk(|| {
            self.raw = self.snapshot.raw_iter(cf, options, false);
            repeat(&mut self.raw, &previous_key);
        });
        Ok(self.load_current() || self.recover(repeat)?)
    }

    /// Caches the current key and value, and returns whether there are any.
    fn load_current(&mut self) -> bool {
        // SAFETY: the slices belong to RocksDB and stay valid until `raw` moves. Every method that moves it
        // borrows `self` mutably and calls this function before the slices are read again, and they are only
        // lent out for the lifetime of a borrow of `self`.
        let extend_lifetime = |bytes: &[u8]| unsafe { &*std::ptr::from_ref(bytes) };
        self.pair = self.raw.item().map(|(key, value)| (extend_lifetime(key), extend_lifetime(value)));
        self.pair.is_some()
    }
}

impl std::fmt::Debug for EngineSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EngineSnapshot").finish_non_exhaustive()
    }
}

impl Inner {
    /// Repeats a read that missed the block cache.
    fn read_from_disk<T>(&self, read: impl FnOnce() -> T) -> T {
        blocking_reads::block(|| {
            if in_unit_tests!() {
                drop(self.disk_gate.lock());
            }
            read()
        })
    }

    /// Poisons the engine, which records its first failure and stops the store.
    pub(super) fn read_failed(&self, e: rocksdb::Error) -> Error {
        let error = Error::from(e);
        self.poison(&error);
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineConfig;

    fn put(engine: &Engine, key: &[u8], value: &[u8]) {
        let mut batch = engine.batch();
        batch.put(Cf::Default, key, value);
        engine.write(batch).unwrap();
    }

    #[test]
    fn snapshots_are_shared_until_the_next_write() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let first = engine.snapshot();
        let second = engine.snapshot();
        assert!(Arc::ptr_eq(&first.snapshot, &second.snapshot));
        drop(first);
        put(&engine, b"k", b"v");
        assert!(engine.snapshot().get(Cf::Default, b"k").unwrap().is_some());
        assert!(second.get(Cf::Default, b"k").unwrap().is_none());
        assert_eq!(engine.inner.latest_snapshot.0.read().strong_count(), 0, "an unused snapshot is released");
    }

    #[test]
    fn concurrent_writers_read_their_own_writes() {
        let dir = tempfile::tempdir().unwrap();
        let engine = &Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        std::thread::scope(|scope| {
            for key in 0..4u8 {
                scope.spawn(move || {
                    for value in 0..=u8::MAX {
                        let before = engine.snapshot();
                        put(engine, &[key], &[value]);
                        let read = |snapshot: &EngineSnapshot| {
                            snapshot.get(Cf::Default, &[key]).unwrap().map(|stored| stored[0])
                        };
                        assert_eq!(read(&engine.snapshot()), Some(value));
                        assert_eq!(read(&before), value.checked_sub(1));
                    }
                });
            }
        });
    }
}
