//! Keeps compactions from filling the disk.
//!
//! A compaction writes its output before it deletes its input. RocksDB's `SstFileManager` postpones a
//! compaction whose input does not fit under a limit, and retries it every second.
#![allow(unsafe_code)]

use std::ptr::NonNull;

use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr, Env, Options};

use crate::{Error, Result};

/// Running compactions may together use the free space divided by this. The rest is for the writes that
/// arrive meanwhile.
const FREE_SPACE_DIVISOR: u64 = 3;
/// Added to both the size limit and the space that compactions must leave below it. The limit then applies to
/// compactions only: a flush that reached it would stop the engine.
const LIMIT_OFFSET_BYTES: u64 = 1 << 60;

/// The limit on the disk space that running compactions may use.
pub(super) struct CompactionSpace {
    manager: NonNull<ffi::rocksdb_sst_file_manager_t>,
    limit: Mutex<Limit>,
}

#[derive(Default)]
struct Limit {
    free_bytes: u64,
    is_lifted: bool,
}

// SAFETY: all methods of `SstFileManager` lock its mutex.
unsafe impl Send for CompactionSpace {}
// SAFETY: as above.
unsafe impl Sync for CompactionSpace {}

impl CompactionSpace {
    /// Creates the limit for the database that will be opened with `options`.
    pub(super) fn install(options: &mut Options) -> Result<Self> {
        let env = Env::new().map_err(Error::from)?;
        // SAFETY: `env` wraps the default environment, which lives as long as the process. The options take
        // shared ownership of the manager.
        unsafe {
            let manager = ffi::rocksdb_sst_file_manager_create(env.as_raw_ptr());
            let manager = NonNull::new(manager).expect("RocksDB aborts if it cannot allocate");
            ffi::rocksdb_sst_file_manager_set_compaction_buffer_size(manager.as_ptr(), LIMIT_OFFSET_BYTES);
            ffi::rocksdb_options_set_sst_file_manager(options.as_raw_ptr(), manager.as_ptr());
            Ok(CompactionSpace { manager, limit: Mutex::default() })
        }
    }

    /// Sets the limit from the free space of the disk, in bytes.
    pub(super) fn set_free_bytes(&self, free: u64) {
        let mut limit = self.limit.lock();
        limit.free_bytes = free;
        self.apply(&limit);
    }

    /// Lifts or restores the limit.
    pub(super) fn set_unlimited(&self, is_unlimited: bool) {
        let mut limit = self.limit.lock();
        limit.is_lifted = is_unlimited;
        self.apply(&limit);
    }

    fn apply(&self, limit: &Limit) {
        let free = if limit.is_lifted { u64::MAX } else { limit.free_bytes };
        let allowed = (free / FREE_SPACE_DIVISOR).min(LIMIT_OFFSET_BYTES);
        // SAFETY: the manager lives until `self` is dropped.
        unsafe {
            let used = ffi::rocksdb_sst_file_manager_get_total_size(self.manager.as_ptr());
            let bytes_max = LIMIT_OFFSET_BYTES + used + allowed;
            ffi::rocksdb_sst_file_manager_set_max_allowed_space_usage(self.manager.as_ptr(), bytes_max);
        }
    }
}

impl Drop for CompactionSpace {
    fn drop(&mut self) {
        // SAFETY: this releases the one reference that `install` created.
        unsafe { ffi::rocksdb_sst_file_manager_destroy(self.manager.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::EngineConfig;
    use crate::{Cf, Engine};

    #[test]
    fn compaction_waits_for_space_but_flushes_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        let files = || engine.inner.db.live_files().unwrap().len();
        engine.limit_compactions(0);
        for round in 0..3 {
            let mut batch = engine.batch();
            // Files with a single key would not overlap, and would be moved instead of merged.
            batch.put(Cf::Default, b"key", &[round]);
            batch.put(Cf::Default, b"other key", &[round]);
            engine.write(batch).unwrap();
            engine.flush().unwrap();
        }
        let compact = || {
            engine.inner.db.compact_range_cf(engine.inner.handle(Cf::Default), None::<&[u8]>, None::<&[u8]>)
        };
        let flushed = files();
        compact();
        assert_eq!(files(), flushed);

        engine.limit_compactions(1 << 30);
        compact();
        assert_eq!(files(), flushed - 2);
        assert_eq!(engine.get(Cf::Default, b"key").unwrap().as_deref(), Some(&[2][..]));
    }
}
