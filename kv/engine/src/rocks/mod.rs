//! The RocksDB instance of a store: column families, options and atomic write batches without a write-ahead
//! log.
//!
//! Invariant: a batch that changes a region's data also writes its apply state, and the memtables of all
//! column families are flushed together (`atomic_flush`). The data on disk therefore always reflects a prefix
//! of each region's log.

pub mod blocking_reads;
pub(crate) mod compaction_filter;
mod compaction_space;
pub(crate) mod gaps;
mod key_timestamps;
pub(crate) mod lock_buffer;
mod manifest;
pub(crate) mod recent_versions;
pub(crate) mod reclaim;
pub(crate) mod salvage;
pub(crate) mod snapshot;
pub(crate) mod sst;
pub(crate) mod verify;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB,
    DBCompressionType, FlushOptions, Options, Range, ReadOptions, ReadTier, SliceTransform, WriteOptions,
};
use rutile_base::disk::DiskSpace;
use rutile_base::memory;
use rutile_base::units::ByteSize;
use rutile_encryption::DataKey;

use self::compaction_filter::GcFilterFactory;
use self::compaction_space::CompactionSpace;
use self::gaps::{GapChange, Gaps};
use self::key_timestamps::KeyTimestamps;
use self::lock_buffer::{BatchLocks, LockBuffer};
use self::recent_versions::IngestedFiles;
use self::reclaim::{DataRange, DeletedRanges};
use self::snapshot::LatestSnapshot;
use super::{Cf, DataGap, EngineSnapshot, Error, Result, encryption};
use crate::config::EngineConfig;
use crate::in_unit_tests;

/// Length of the timestamp suffix of keys in the write and default column families.
pub const TS_SIZE_BYTES: usize = 8;
/// Bloom filter bits per key, for about 1% false positives.
const BLOOM_BITS_PER_KEY: f64 = 10.0;

/// The number of memtables of a column family. RocksDB delays writes once all but one are waiting to be
/// flushed.
const MEMTABLES_MAX: i32 = 4;
/// The number of level 0 files, and the compaction debt, at which RocksDB delays writes.
const LEVEL_0_FILES_SLOWDOWN: i32 = 20;
const PENDING_COMPACTION_BYTES_SLOWDOWN: usize = 64 << 30;
/// The highest adaptive write rate for each background job, in bytes per second. RocksDB chooses between a
/// twentieth of it and all of it.
const ADAPTIVE_RATE_PER_JOB_MAX: i64 = 512 << 20;
/// Interval at which the rate limiter grants writes.
const RATE_REFILL_PERIOD_US: i64 = 10_000;
/// The rate limiter serves compactions before flushes once in this many times.
const RATE_FAIRNESS: i32 = 10;

/// The block cache, which shrinks under memory pressure.
struct BlockCache {
    cache: Cache,
    full_bytes: usize,
}

impl BlockCache {
    fn register(cache: &Cache, config: &EngineConfig) -> Arc<BlockCache> {
        let full_bytes = config.block_cache_size.bytes() as usize;
        let block_cache = Arc::new(BlockCache { cache: cache.clone(), full_bytes });
        memory::register_cache(Arc::<BlockCache>::downgrade(&block_cache));
        block_cache
    }
}

impl memory::Cache for BlockCache {
    fn trim(&self) {
        // It keeps more than other caches, because it also holds the indexes and filters.
        self.cache.clone().set_capacity(memory::cache_bytes(self.full_bytes).max(self.full_bytes / 4));
    }
}

pub(super) struct Inner {
    pub(super) db: DB,
    gc_filter: GcFilterFactory,
    ingested: IngestedFiles,
    key_timestamps: KeyTimestamps,
    compaction_space: CompactionSpace,
    deleted: DeletedRanges,
    gaps: Gaps,
    lock_buffer: LockBuffer,
    latest_snapshot: LatestSnapshot,
    _block_cache: Arc<BlockCache>,
    dir: PathBuf,
    pub(super) key: Option<DataKey>,
    /// Number of flushes started by [`Engine::flush_shared`], and the lock that serializes them.
    flushes: (AtomicU64, Mutex<()>),
    failure: Mutex<Option<Error>>,
    /// See [`Engine::is_halted`].
    is_halted: AtomicBool,
    on_failure: Mutex<Option<Box<dyn Fn(&Error) + Send>>>,
    /// See [`Engine::stall_disk_reads`].
    disk_gate: Mutex<()>,
    /// Token that is dropped after the database has closed, because fields drop in declaration order.
    pub(super) open: Arc<()>,
}

/// The store's RocksDB. Cheap to clone.
#[derive(Clone)]
pub struct Engine {
    pub(super) inner: Arc<Inner>,
}

/// A weak handle to an engine, which does not keep it open.
#[derive(Clone)]
pub struct WeakEngine(Weak<Inner>);

impl WeakEngine {
    /// Returns the engine if it is still open.
    #[must_use]
    pub fn upgrade(&self) -> Option<Engine> {
        self.0.upgrade().map(|inner| Engine { inner })
    }
}

impl Inner {
    pub(super) fn handle(&self, cf: Cf) -> &ColumnFamily {
        self.db.cf_handle(cf.name()).expect("every column family is opened at start")
    }

    pub(super) fn poison(&self, error: &Error) {
        let first = {
            let mut failure = self.failure.lock();
            let first = failure.is_none();
            failure.get_or_insert_with(|| error.clone());
            first
        };
        if first {
            tracing::error!(%error, "the storage engine failed; stopping the store");
            if let Some(hook) = self.on_failure.lock().as_ref() {
                hook(error);
            }
        }
    }

    /// Poisons the engine with an error after which nothing more may be applied, and returns that error.
    pub(super) fn halt(&self, error: impl Into<Error>) -> Error {
        let error = error.into();
        self.is_halted.store(true, Ordering::SeqCst);
        self.poison(&error);
        error
    }
}

/// Turns off RocksDB's performance counters on the calling thread. They are on by default, nothing reads them,
/// and each comparison of two keys would update one.
fn disable_perf_counters() {
    rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
}

impl Engine {
    /// Opens or creates the engine in `dir`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is locked, corrupt or inaccessible.
    pub fn open(dir: &Path, config: &EngineConfig) -> Result<Self> {
        std::fs::create_dir_all(dir).map_err(|e| Error::io(dir, &e))?;
        manifest::check_current(dir)?;
        if config.key.is_some() {
            manifest::cut_torn_writes(dir)?;
        }
        blocking_reads::expect_device_reads();
        let cache = Cache::new_lru_cache(config.block_cache_size.bytes() as usize);
        let gc_filter = GcFilterFactory::default();
        let families = Cf::ALL
            .map(|cf| ColumnFamilyDescriptor::new(cf.name(), cf_options(cf, config, &cache, &gc_filter)));
        let mut options = db_options(config);
        let compaction_space = CompactionSpace::install(&mut options)?;
        let free = DiskSpace::of(dir).map_err(|e| Error::io(dir, &e))?.available_bytes;
        // Opening starts the pending compactions, and adds the existing files to the space in use.
        compaction_space.set_free_bytes(free);
        let db = DB::open_cf_descriptors(&options, dir, families).map_err(|e| open_error(dir, e))?;
        compaction_space.set_free_bytes(free);
        let inner = Inner {
            db,
            gc_filter,
            ingested: IngestedFiles::default(),
            key_timestamps: KeyTimestamps::default(),
            compaction_space,
            deleted: DeletedRanges::default(),
            gaps: Gaps::default(),
            lock_buffer: LockBuffer::default(),
            latest_snapshot: LatestSnapshot::default(),
            _block_cache: BlockCache::register(&cache, config),
            dir: dir.to_owned(),
            key: config.key.clone(),
            flushes: (AtomicU64::new(0), Mutex::new(())),
            failure: Mutex::new(None),
            is_halted: AtomicBool::new(false),
            on_failure: Mutex::new(None),
            disk_gate: Mutex::new(()),
            open: Arc::new(()),
        };
        let engine = Self { inner: Arc::new(inner) };
        engine.load_gaps()?;
        engine.load_lock_buffer()?;
        Ok(engine)
    }

    /// Simulates a slow disk: the reads that were detected to miss the block cache wait until the guard is
    /// dropped.
    pub fn stall_disk_reads(&self) -> parking_lot::MutexGuard<'_, ()> {
        self.inner.disk_gate.lock()
    }

    /// Returns a weak handle that does not keep the files open.
    #[must_use]
    pub fn downgrade(&self) -> WeakEngine {
        WeakEngine(Arc::downgrade(&self.inner))
    }

    /// Registers a hook that is called once, on the first failure (corruption or I/O error).
    pub fn on_failure(&self, hook: impl Fn(&Error) + Send + 'static) {
        *self.inner.on_failure.lock() = Some(Box::new(hook));
    }

    /// Returns the first failure, if any.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.inner.failure.lock().clone()
    }

    /// Marks the engine as failed and halted, which stops the store.
    pub fn fail(&self, error: Error) {
        self.inner.halt(error);
    }

    /// Marks the engine as failed because of damage that no read or write has met, without halting it.
    pub fn report_damage(&self, error: &Error) {
        self.inner.poison(error);
    }

    /// Returns whether a failure keeps the store from applying entries. After one that has only affected
    /// reads, the store can go on until it has handed over its work, and can stop cleanly.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        self.inner.is_halted.load(Ordering::SeqCst)
    }

    /// Returns the data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Returns a consistent snapshot of all column families.
    #[must_use]
    pub fn snapshot(&self) -> EngineSnapshot {
        EngineSnapshot::new(self)
    }

    /// Returns the latest value of a key, even if it lies in a gap.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        if cf == Cf::Lock {
            return self.snapshot().get_ignoring_gaps(cf, key);
        }
        let value = self.inner.db.get_cf(self.inner.handle(cf), key);
        value.map(|v| v.map(Bytes::from)).map_err(|e| self.inner.read_failed(e))
    }

    /// Returns the persisted value of a key, as it would be after a crash at this moment. It does not find
    /// buffered locks.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed.
    pub fn get_flushed(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>> {
        let mut read = ReadOptions::default();
        read.set_read_tier(ReadTier::Persisted);
        let value = self.inner.db.get_cf_opt(self.inner.handle(cf), key, &read);
        value.map(|v| v.map(Bytes::from)).map_err(|e| self.inner.read_failed(e))
    }

    /// Creates an empty write batch.
    #[must_use]
    pub fn batch(&self) -> WriteBatch {
        self.batch_with_capacity(0)
    }

    /// Returns an empty batch that has room for `bytes` of [encoded writes](WriteBatch::size_bytes).
    #[must_use]
    pub fn batch_with_capacity(&self, bytes: usize) -> WriteBatch {
        WriteBatch {
            inner: Arc::clone(&self.inner),
            batch: rocksdb::WriteBatch::with_capacity_bytes(bytes),
            locks: BatchLocks::default(),
            deleted: Vec::new(),
            gap_changes: Vec::new(),
        }
    }

    /// Applies a batch atomically.
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot write, which also marks the engine as failed.
    pub fn write(&self, batch: WriteBatch) -> Result<()> {
        if !batch.gap_changes.is_empty() {
            return self.write_with_gaps(batch);
        }
        disable_perf_counters();
        self.write_through_lock_buffer(batch)
    }

    /// Writes the part of a batch that is meant for RocksDB.
    fn write_to_rocksdb(&self, batch: WriteBatch) -> Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.inner.db.write_opt(batch.batch, &options).map_err(|e| self.inner.halt(e))?;
        for range in batch.deleted {
            self.inner.deleted.push(range);
        }
        Ok(())
    }

    /// Flushes all memtables and waits for completion.
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot write, which also marks the engine as failed.
    pub fn flush(&self) -> Result<()> {
        let handles = Cf::ALL.map(|cf| self.inner.handle(cf));
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.inner.db.flush_cfs_opt(&handles, &options).map_err(|e| self.inner.halt(e))
    }

    /// Like [`Engine::flush`], but all callers that arrive during one flush share the next flush.
    ///
    /// # Errors
    ///
    /// Fails if the flush fails or the engine has halted.
    pub fn flush_shared(&self) -> Result<()> {
        let (started, flush_lock) = &self.inner.flushes;
        let started_before = started.load(Ordering::SeqCst);
        let _guard = flush_lock.lock();
        if started.load(Ordering::SeqCst) > started_before {
            // Another flush started after this call began and has finished, so it covers all earlier writes.
            return self.failure().filter(|_| self.is_halted()).map_or(Ok(()), Err);
        }
        started.fetch_add(1, Ordering::SeqCst);
        self.flush()
    }

    /// Durably removes a range of data keys from all data column families, bypassing Raft.
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot write, which also marks the engine as failed.
    pub fn destroy_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let mut batch = self.batch();
        for cf in Cf::DATA {
            let handle = self.inner.handle(cf);
            self.inner.db.delete_file_in_range_cf(handle, start, end).map_err(|e| self.inner.halt(e))?;
            batch.delete_range(cf, start, end);
        }
        self.write(batch)?;
        // Without a flush, a crash could restore data that the log wrote below the applied index.
        self.flush_shared()
    }

    /// Returns the approximate size of a range of data keys in SST files.
    #[must_use]
    pub fn approximate_size_bytes(&self, start: &[u8], end: &[u8]) -> u64 {
        let range = [Range::new(start, end)];
        let size = |cf| self.inner.db.get_approximate_sizes_cf(self.inner.handle(cf), &range)[0];
        Cf::DATA.into_iter().map(size).sum()
    }

    fn property(&self, cf: Cf, name: &rocksdb::properties::PropName) -> u64 {
        self.inner.db.property_int_value_cf(self.inner.handle(cf), name).ok().flatten().unwrap_or(0)
    }

    fn property_sum(&self, name: &rocksdb::properties::PropName) -> u64 {
        Cf::ALL.into_iter().map(|cf| self.property(cf, name)).sum()
    }

    /// Returns the total size of the SST files.
    #[must_use]
    pub fn used_size_bytes(&self) -> u64 {
        self.property_sum(rocksdb::properties::TOTAL_SST_FILES_SIZE)
    }

    /// Returns the size of the memtables that have not been flushed, which bounds the size of their SST
    /// files.
    #[must_use]
    pub fn memtable_bytes(&self) -> u64 {
        self.property_sum(rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES)
    }

    /// Postpones the compactions that could fill a disk with `free_bytes` of free space. The limit applies
    /// until the next call.
    pub fn limit_compactions(&self, free_bytes: u64) {
        self.inner.compaction_space.set_free_bytes(free_bytes);
    }

    /// Returns how close RocksDB is to delaying writes, from 0 (flushes and compactions keep up) to 1. Above
    /// 1, it is on its way to stopping them.
    #[must_use]
    pub fn write_pressure(&self) -> f64 {
        use rocksdb::properties::{
            ESTIMATE_PENDING_COMPACTION_BYTES, NUM_IMMUTABLE_MEM_TABLE, num_files_at_level,
        };
        let limits = [
            (&*num_files_at_level(0), LEVEL_0_FILES_SLOWDOWN as f64),
            (ESTIMATE_PENDING_COMPACTION_BYTES, PENDING_COMPACTION_BYTES_SLOWDOWN as f64),
            (NUM_IMMUTABLE_MEM_TABLE, (MEMTABLES_MAX - 1) as f64),
        ];
        let usage = |cf| limits.map(|(name, limit)| self.property(cf, name) as f64 / limit);
        // The pressure starts to rise at half of a limit.
        (Cf::DATA.into_iter().flat_map(usage).fold(0.0, f64::max) * 2.0 - 1.0).max(0.0)
    }

    /// Returns the memory used by memtables, the block cache and table readers.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memtable_bytes()
            + self.property_sum(rocksdb::properties::ESTIMATE_TABLE_READERS_MEM)
            + self.property(Cf::Default, rocksdb::properties::BLOCK_CACHE_USAGE)
    }

    /// Reads every block of every file to verify its checksum. Returns `false` without reading if the files
    /// exceed `bytes_max` in total.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error.
    pub fn verify(&self, bytes_max: u64) -> Result<bool> {
        if self.used_size_bytes() > bytes_max {
            return Ok(false);
        }
        for cf in Cf::ALL {
            let mut read = ReadOptions::default();
            read.set_total_order_seek(true);
            read.fill_cache(false);
            let mut iter = self.inner.db.raw_iterator_cf_opt(self.inner.handle(cf), read);
            iter.seek_to_first();
            while iter.valid() {
                iter.next();
            }
            iter.status().map_err(|e| self.inner.read_failed(e))?;
        }
        Ok(true)
    }
}

/// A set of changes applied atomically. Keys are data keys, or local keys in the raft column family.
pub struct WriteBatch {
    inner: Arc<Inner>,
    batch: rocksdb::WriteBatch,
    locks: BatchLocks,
    deleted: Vec<DataRange>,
    gap_changes: Vec<GapChange>,
}

impl WriteBatch {
    /// Sets a key.
    pub fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        if cf == Cf::Lock {
            return self.change_lock(key, Some(value));
        }
        if cf == Cf::Write {
            self.inner.key_timestamps.record(key);
        }
        self.batch.put_cf(self.inner.handle(cf), key, value);
    }

    /// Removes a key.
    pub fn delete(&mut self, cf: Cf, key: &[u8]) {
        if cf == Cf::Lock {
            return self.change_lock(key, None);
        }
        self.batch.delete_cf(self.inner.handle(cf), key);
    }

    /// Removes the keys of `[start, end)`, and ends the gaps there.
    pub fn delete_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        if cf == Cf::Lock {
            self.bypass_lock_buffer();
        }
        self.batch.delete_range_cf(self.inner.handle(cf), start, end);
        if self.inner.gaps.current().is_some() {
            self.gap_changes.push(GapChange::Remove(DataGap {
                cf,
                start: start.to_vec(),
                end: end.to_vec(),
            }));
        }
        self.note_deleted((Bytes::copy_from_slice(start), Bytes::copy_from_slice(end)));
    }

    /// Notes that the batch deletes data in a range, for [`Engine::take_deleted`].
    pub fn note_deleted(&mut self, range: DataRange) {
        if self.deleted.last() != Some(&range) {
            self.deleted.push(range);
        }
    }

    /// Returns whether the batch is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.batch.is_empty() && self.locks.size_bytes() == 0
    }

    /// Returns the encoded size of the batch.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.batch.size_in_bytes() + self.locks.size_bytes()
    }
}

/// The purpose for which [`open_lenient`] opens a database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Reading as the engine does, which cannot open a file with a damaged partition of its filter.
    Verify,
    /// Reading without the filters, so that damage to them loses no data.
    Salvage,
    Write,
}

/// Opens an existing database even if some of its SST files are unreadable. It runs no compactions.
pub(super) fn open_lenient(dir: &Path, key: Option<&DataKey>, access: Access) -> Result<DB> {
    manifest::check_current(dir)?;
    let config = EngineConfig { write_buffer_size: ByteSize::mib(16), ..EngineConfig::default() };
    let cache = Cache::new_lru_cache(8 << 20);
    let gc_filter = GcFilterFactory::default();
    let families = Cf::ALL.map(|cf| {
        let mut options = cf_options(cf, &config, &cache, &gc_filter);
        options.set_disable_auto_compactions(true);
        if access == Access::Salvage {
            let mut table = BlockBasedOptions::default();
            table.set_block_cache(&cache);
            table.set_cache_index_and_filter_blocks(true);
            options.set_block_based_table_factory(&table);
        }
        ColumnFamilyDescriptor::new(cf.name(), options)
    });
    let mut options = Options::default();
    options.set_atomic_flush(true);
    options.set_paranoid_checks(false);
    options.set_max_open_files(64);
    options.set_max_file_opening_threads(1);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    encryption::configure(&mut options, key);
    let db = match access {
        Access::Verify | Access::Salvage => DB::open_cf_descriptors_read_only(&options, dir, families, false),
        Access::Write => DB::open_cf_descriptors(&options, dir, families),
    };
    db.map_err(|e| open_error(dir, e))
}

fn open_error(dir: &Path, e: rocksdb::Error) -> Error {
    let text = e.to_string();
    let is_manifest_lost = text.contains(manifest::MANIFEST_PREFIX)
        && (text.contains("No such file") || text.contains("Input/output error"));
    match Error::from(e) {
        _ if text.contains("/LOCK") => Error::Locked { dir: dir.to_owned() },
        // RocksDB reports an encrypted CURRENT without a whole prefix as an invalid argument.
        Error::Rocks(message) if is_manifest_lost || text.contains(": Corruption: ") => {
            Error::Corruption(message)
        }
        Error::Corruption(message) if !message.contains('/') => {
            Error::Corruption(format!("{}: {message}", dir.display()))
        }
        error => error,
    }
}

fn db_options(config: &EngineConfig) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_atomic_flush(true);
    options.set_avoid_unnecessary_blocking_io(true);
    options.set_paranoid_checks(true);
    options.set_max_background_jobs(config.background_jobs as i32);
    options.set_max_subcompactions((config.background_jobs / 4).max(1));
    match config.background_write_rate {
        None if config.background_jobs > 0 => {
            let rate_max = i64::from(config.background_jobs) * ADAPTIVE_RATE_PER_JOB_MAX;
            options.set_auto_tuned_ratelimiter(rate_max, RATE_REFILL_PERIOD_US, RATE_FAIRNESS);
        }
        Some(rate) if rate.bytes() > 0 => {
            let rate = i64::try_from(rate.bytes()).unwrap_or(i64::MAX);
            options.set_ratelimiter(rate, RATE_REFILL_PERIOD_US, RATE_FAIRNESS);
        }
        _ => {}
    }
    options.set_db_write_buffer_size(config.write_buffer_total.bytes() as usize);
    let open_files_max = (config.open_files_max as usize).min(rutile_net::descriptors::for_sst_files());
    options.set_max_open_files(open_files_max as i32);
    options.set_keep_log_file_num(5);
    options.set_max_log_file_size(4 << 20);
    options.set_bytes_per_sync(1 << 20);
    options.set_max_manifest_file_size(manifest::MANIFEST_SIZE_BYTES_MAX);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    encryption::configure(&mut options, config.key.as_ref());
    options
}

/// Returns the options for SST files written outside the engine. They get the compression of the bottom
/// level, where most of them are ingested.
pub(super) fn sst_options(cf: Cf, key: Option<&DataKey>) -> Options {
    let mut options = table_options(cf, None);
    encryption::configure(&mut options, key);
    options
}

/// Window size, in entries, of the compaction trigger: a file is compacted if half of any window consists of
/// tombstones.
const DELETION_WINDOW: usize = 256;

fn cf_options(cf: Cf, config: &EngineConfig, cache: &Cache, gc_filter: &GcFilterFactory) -> Options {
    let mut options = table_options(cf, Some(cache));
    if cf == Cf::Write {
        options.set_memtable_prefix_bloom_ratio(0.1);
        options.set_compaction_filter_factory(gc_filter.clone());
    }
    if cf == Cf::Lock {
        // Most lookups are for keys that have no lock, and the memtable is full of released locks.
        options.set_memtable_prefix_bloom_ratio(0.02);
        options.set_memtable_whole_key_filtering(true);
    }
    // Scans step over the released locks in a memtable until it is flushed.
    let memtable_bytes_max = config.write_buffer_size.min(config.write_buffer_total).bytes();
    let memtable_bytes = memtable_bytes_max / if cf == Cf::Lock { 2 } else { 1 };
    options.set_write_buffer_size(memtable_bytes as usize);
    // The simulation configures no background jobs, and compacts at times that its seed determines.
    options.set_disable_auto_compactions(in_unit_tests!() && config.background_jobs == 0);
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_min_write_buffer_number_to_merge(1);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_target_file_size_base(16 << 20);
    // RocksDB counts from the first level in use, so the files of the bottom level grow with the data.
    options.set_target_file_size_multiplier(2);
    // A file of level 0 spans most keys, so each compaction of that level rewrites all of the next. That one
    // is therefore not much larger than level 0, whose four files are compressed.
    options.set_max_bytes_for_level_base((2 * memtable_bytes).max(32 << 20));
    options.set_level_zero_file_num_compaction_trigger(4);
    options.set_level_zero_slowdown_writes_trigger(LEVEL_0_FILES_SLOWDOWN);
    options.set_soft_pending_compaction_bytes_limit(PENDING_COMPACTION_BYTES_SLOWDOWN);
    options.set_level_zero_stop_writes_trigger(36);
    options.set_paranoid_checks(true);
    // Compact tombstones early, so that scans do not have to skip them until enough other data is written.
    options.add_compact_on_deletion_collector_factory(DELETION_WINDOW, DELETION_WINDOW / 2, 0.5);
    options
}

/// Makes a memtable search for the place of a key from that of the previous key, which is nearby in a sorted
/// batch. It remembers one place for each first byte of a key. The C interface has no function for this.
///
/// Concurrent writes get no hint. RocksDB's `memtable_insert_hint_per_batch` must stay off, because it uses one hint
/// for the separate lists of points and of range deletions.
const INSERT_HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.1";

/// Returns the SST format options.
fn table_options(cf: Cf, cache: Option<&Cache>) -> Options {
    let mut table = BlockBasedOptions::default();
    if let Some(cache) = cache {
        table.set_block_cache(cache);
    }
    // A point read that misses the cache decompresses a whole block.
    table.set_block_size(if cf == Cf::Write { 8 << 10 } else { 16 << 10 });
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(5);
    let mut options = Options::default().get_options_from_string(INSERT_HINTS).expect("the option is valid");
    if cf != Cf::Raft {
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
        table.set_whole_key_filtering(cf != Cf::Write);
    }
    // This includes level 0, whose files can move down without being rewritten.
    options.set_compression_type(if cf == Cf::Raft {
        DBCompressionType::None
    } else {
        DBCompressionType::Lz4
    });
    if matches!(cf, Cf::Write | Cf::Default) {
        options.set_bottommost_compression_type(DBCompressionType::Zstd);
        // RocksDB's default window and strategy, level 1, and no dictionary.
        options.set_bottommost_compression_options(-14, 1, 0, 0, true);
    }
    if cf != Cf::Raft {
        // A cache miss then loads 4 KiB of an index or a filter instead of all of it. The filter of a file of
        // released locks takes megabytes, which may be more than a shard of the cache holds.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_metadata_block_size(4096);
        table.set_pin_top_level_index_and_filter(true);
    }
    if rutile_base::faults::is_active("no-compression") {
        options.set_compression_type(DBCompressionType::None);
        options.set_bottommost_compression_type(DBCompressionType::None);
    }
    if cf == Cf::Write {
        options.set_prefix_extractor(SliceTransform::create(
            "rutile.WithoutTimestamp",
            |key| &key[..key.len() - TS_SIZE_BYTES],
            Some(|key: &[u8]| key.len() >= TS_SIZE_BYTES),
        ));
    }
    options.set_block_based_table_factory(&table);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bottom_level_uses_zstd() {
        const KEYS: u32 = 5000;
        let dir = tempfile::tempdir().unwrap();
        let engine =
            Engine::open(dir.path(), &EngineConfig { background_jobs: 0, ..EngineConfig::default() })
                .unwrap();
        // A single file would be moved down instead of being rewritten.
        for _ in 0..2 {
            let mut batch = engine.batch();
            for number in 0..KEYS {
                let digits = [(); 16].map(|()| format!("{:016x}", rand::random::<u64>())).concat();
                batch.put(Cf::Write, format!("z{number:015}").as_bytes(), digits.as_bytes());
            }
            engine.write(batch).unwrap();
            engine.flush().unwrap();
        }
        engine.compact_versions();
        // Random digits have no repetitions, which is all that lz4 removes.
        let bytes: usize = engine.inner.db.live_files().unwrap().iter().map(|file| file.size).sum();
        assert!(bytes < KEYS as usize * 256 * 3 / 4, "{bytes} bytes");
    }
}
