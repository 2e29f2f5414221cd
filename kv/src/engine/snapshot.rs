//! RocksDB snapshots and iterators that own their database handle, so that they can move between threads and
//! tasks.
#![allow(unsafe_code)]

use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{DB, DBRawIteratorWithThreadMode, ErrorKind, ReadOptions, SnapshotWithThreadMode};

use super::rocks::Inner;
use super::{Cf, Engine, Error, Result};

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
    /// The range starts with too many tombstones.
    Unknown,
}

/// A consistent view of all column families. Keys are data keys.
pub struct EngineSnapshot {
    // Fields drop in order, so the snapshot is dropped before the database it borrows from.
    snapshot: SnapshotWithThreadMode<'static, DB>,
    pub(super) inner: Arc<Inner>,
}

impl EngineSnapshot {
    pub(super) fn new(engine: &Engine) -> Self {
        let inner = Arc::clone(&engine.inner);
        // SAFETY: `inner` keeps the `DB` alive at a stable heap address for as long as this struct lives, the
        // snapshot is dropped before `inner`, and the extended borrow never leaves this struct.
        let db: &'static DB = unsafe { &*std::ptr::from_ref::<DB>(&inner.db) };
        Self { snapshot: db.snapshot(), inner }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        let handle = self.inner.handle(cf);
        match self.snapshot.get_pinned_cf(handle, key) {
            Ok(value) => Ok(value.map(|v| Bytes::copy_from_slice(&v))),
            Err(e) => Err(self.inner.read_failed(e)),
        }
    }

    /// Returns the first key in `[lower, upper)`, unless about `tombstones_max` or more deleted entries precede it.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn first_key(&self, cf: Cf, lower: &[u8], upper: Vec<u8>, tombstones_max: u64) -> Result<FirstKey> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(upper);
        options.set_total_order_seek(true);
        options.set_max_skippable_internal_keys(tombstones_max);
        let mut cursor = self.snapshot.raw_iterator_cf_opt(self.inner.handle(cf), options);
        cursor.seek(lower);
        match cursor.status() {
            Ok(()) => Ok(cursor.key().map_or(FirstKey::Absent, |key| FirstKey::Found(key.to_vec()))),
            Err(e) if e.kind() == ErrorKind::Incomplete => Ok(FirstKey::Unknown),
            Err(e) => Err(self.inner.read_failed(e)),
        }
    }

    /// Creates an iterator, which keeps this snapshot alive.
    pub fn iter(self: &Arc<Self>, cf: Cf, options: IterOptions) -> EngineIterator {
        let mut read_options = ReadOptions::default();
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
        // SAFETY: the iterator borrows from the database behind `self.inner`; `EngineIterator` holds this
        // snapshot (and with it the database) and drops the raw iterator first.
        let raw = unsafe {
            std::mem::transmute::<DBRawIteratorWithThreadMode<'_, DB>, DBRawIteratorWithThreadMode<'static, DB>>(
                raw,
            )
        };
        EngineIterator { pair: None, raw, snapshot: Arc::clone(self) }
    }
}

/// A cursor over one column family of an [`EngineSnapshot`]. It is invalid until the first seek.
pub struct EngineIterator {
    /// The current key and value, cached until `raw` moves because each access takes several calls into
    /// RocksDB.
    pair: Option<(&'static [u8], &'static [u8])>,
    // Fields drop in order, so the iterator is dropped before the snapshot it reads.
    raw: DBRawIteratorWithThreadMode<'static, DB>,
    snapshot: Arc<EngineSnapshot>,
}

impl EngineIterator {
    /// Seeks to the first key at or after `key`. Returns whether there is one.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.raw.seek(key);
        self.load_current()
    }

    /// Seeks to the last key at or before `key`. Returns whether there is one.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.raw.seek_for_prev(key);
        self.load_current()
    }

    /// Seeks to the first key within the bounds. Returns whether there is one.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn seek_to_first(&mut self) -> Result<bool> {
        self.raw.seek_to_first();
        self.load_current()
    }

    /// Seeks to the last key within the bounds. Returns whether there is one.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn seek_to_last(&mut self) -> Result<bool> {
        self.raw.seek_to_last();
        self.load_current()
    }

    /// Moves to the next key and returns whether there is one. The cursor must be valid.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn next(&mut self) -> Result<bool> {
        self.raw.next();
        self.load_current()
    }

    /// Moves to the previous key and returns whether there is one. The cursor must be valid.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn prev(&mut self) -> Result<bool> {
        self.raw.prev();
        self.load_current()
    }

    /// Returns whether the cursor is on a key.
    #[must_use]
    pub fn valid(&self) -> bool {
        self.pair.is_some()
    }

    /// Returns the current key, or an empty slice if the cursor is invalid.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.pair.unwrap_or_default().0
    }

    /// Returns the current value, or an empty slice if the cursor is invalid.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.pair.unwrap_or_default().1
    }

    fn load_current(&mut self) -> Result<bool> {
        // SAFETY: the slices belong to RocksDB and stay valid until `raw` moves. Every method that moves it
        // borrows `self` mutably and calls this function before the slices are read again, and they are only
        // lent out for the lifetime of a borrow of `self`.
        let extend_lifetime = |bytes: &[u8]| unsafe { &*std::ptr::from_ref(bytes) };
        self.pair = self.raw.item().map(|(key, value)| (extend_lifetime(key), extend_lifetime(value)));
        if self.pair.is_some() {
            return Ok(true);
        }
        match self.raw.status() {
            Ok(()) => Ok(false),
            Err(e) => Err(self.snapshot.inner.read_failed(e)),
        }
    }
}

impl std::fmt::Debug for EngineSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EngineSnapshot").finish_non_exhaustive()
    }
}

// A RocksDB error poisons the engine, which records its first failure and stops the store.
impl Inner {
    pub(super) fn read_failed(&self, e: rocksdb::Error) -> Error {
        let error = Error::from(e);
        self.poison(&error);
        error
    }
}
