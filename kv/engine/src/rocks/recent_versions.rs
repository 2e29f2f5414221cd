//! Scans of the write column family that skip SST files by commit timestamp.
//!
//! RocksDB's C API can filter files by their properties, but cannot collect custom ones. A file's newest
//! commit timestamp is therefore bounded by its number: a flush or compaction fixes its input before it
//! numbers its output, so all files up to a live one hold only versions that were written before that file
//! was listed. The store periodically pairs the largest live file number with a fresh timestamp, and keeps
//! these bounds across restarts.
//!
//! Ingested files do not record their number. They are skipped only if nothing was ingested since a bound was
//! taken.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_void};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsColumnFamilyRef, AsRawPtr};
use rutile_proto::ids::Timestamp;

use super::Inner;
use crate::{Cf, Engine, EngineSnapshot, Error, Result};

/// Key of the bounds in the raft column family, next to the store's identity.
const BOUNDS_KEY: &[u8] = &[0x00, 0x03];
/// Number of bounds at which the older bounds are thinned out.
const BOUNDS_MAX: usize = 256;
/// The column family ID in a file that was written outside the engine.
const EXTERNAL_FAMILY_ID: u64 = i32::MAX as u64;
/// The bound on ingested versions while none is known.
const NO_BOUND: u64 = u64::MAX;

/// Bounds on the timestamps in ingested files.
pub(super) struct IngestedFiles {
    state: Mutex<IngestState>,
    /// No ingested file holds a later version, and none existed when the engine was opened. It changes only
    /// while `state` is locked, but is read without that, for every key that is written.
    bound: AtomicU64,
}

impl Default for IngestedFiles {
    fn default() -> Self {
        IngestedFiles { state: Mutex::default(), bound: AtomicU64::new(NO_BOUND) }
    }
}

#[derive(Default)]
struct IngestState {
    started: u64,
    finished: u64,
}

impl IngestedFiles {
    /// Returns a bound on the versions that were ingested or stored before the engine was opened, if one is
    /// known.
    pub(super) fn bound(&self) -> Option<Timestamp> {
        let bound = self.bound.load(Ordering::SeqCst);
        (bound != NO_BOUND).then_some(Timestamp(bound))
    }

    /// Runs an ingestion.
    pub(super) fn during<T>(&self, ingest: impl FnOnce() -> T) -> T {
        {
            let mut state = self.state.lock();
            state.started += 1;
            self.bound.store(NO_BOUND, Ordering::SeqCst);
        }
        let result = ingest();
        self.state.lock().finished += 1;
        result
    }
}

/// The SST files of an engine at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSet {
    largest_number: u64,
    ingestions: u64,
}

/// Returns the stored pairs of a file number and a timestamp, oldest first.
fn load_bounds(inner: &Inner) -> Result<Vec<[u64; 2]>> {
    let stored = inner.db.get_cf(inner.handle(Cf::Raft), BOUNDS_KEY).map_err(|e| inner.read_failed(e))?;
    let stored = stored.unwrap_or_default();
    let (pairs, _) = stored.as_chunks::<8>().0.as_chunks::<2>();
    Ok(pairs.iter().map(|pair| pair.map(u64::from_be_bytes)).collect())
}

impl Engine {
    /// Returns the current set of SST files, for [`Engine::bound_files`].
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot list its files.
    pub fn file_set(&self) -> Result<FileSet> {
        let ingestions = self.inner.ingested.state.lock().finished;
        let files = self.inner.db.live_files()?;
        let number = |name: &str| name.trim_start_matches('/').strip_suffix(".sst")?.parse::<u64>().ok();
        let largest_number = files.iter().filter_map(|file| number(&file.name)).max().unwrap_or(0);
        Ok(FileSet { largest_number, ingestions })
    }

    /// Records that `files` hold no version after `ts`. Calls must not overlap.
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot be read or written, which also marks the engine as failed.
    pub fn bound_files(&self, files: FileSet, ts: Timestamp) -> Result<()> {
        {
            let ingested = &self.inner.ingested;
            let state = ingested.state.lock();
            if state.started == files.ingestions && ingested.bound().is_none() {
                ingested.bound.store(ts.0, Ordering::SeqCst);
            }
        }
        let mut bounds = load_bounds(&self.inner)?;
        if files.largest_number <= bounds.last().map_or(0, |[number, _]| *number) {
            return Ok(());
        }
        if bounds.len() >= BOUNDS_MAX {
            let kept = bounds.into_iter().enumerate().filter(|(i, _)| *i >= BOUNDS_MAX / 2 || i % 2 == 0);
            bounds = kept.map(|(_, bound)| bound).collect();
        }
        bounds.push([files.largest_number, ts.0]);
        let encoded: Vec<u8> = bounds.into_iter().flatten().flat_map(u64::to_be_bytes).collect();
        let mut batch = self.batch();
        batch.put(Cf::Raft, BOUNDS_KEY, &encoded);
        self.write(batch)
    }
}

/// The files that one scan skips.
struct SkippedFiles {
    largest_number: u64,
    ingested: bool,
}

/// RocksDB's table filter: returns whether a file must be read.
///
/// # Safety
///
/// `state` must point to a `SkippedFiles`, and `file` to table properties.
unsafe extern "C" fn must_read(state: *mut c_void, file: *const ffi::rocksdb_table_properties_t) -> u8 {
    // SAFETY: both pointers are valid, as the caller guarantees.
    let (skipped, family, number) = unsafe {
        (
            &*state.cast::<SkippedFiles>(),
            ffi::rocksdb_table_properties_column_family_id(file),
            ffi::rocksdb_table_properties_orig_file_number(file),
        )
    };
    let is_skipped = match family {
        EXTERNAL_FAMILY_ID => skipped.ingested,
        _ => (1..=skipped.largest_number).contains(&number),
    };
    u8::from(!is_skipped)
}

impl EngineSnapshot {
    /// Passes the keys of the write records in `[lower, upper)` to `visit`, in order, until it returns false.
    /// Records at or before `since` may be left out. It reads the engine's current state, which is newer than
    /// this snapshot.
    ///
    /// # Errors
    ///
    /// Fails on corruption or an I/O error, which also marks the engine as failed, and if the range has a
    /// gap.
    pub fn visit_recent_versions(
        &self,
        (lower, upper): (&[u8], &[u8]),
        since: Timestamp,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        if lower >= upper {
            return Ok(());
        }
        let inner = &*self.inner;
        if let Some(gap) = self.gap_in(Cf::Write, lower, upper) {
            return Err(inner.gaps.lost(gap));
        }
        let old_files = load_bounds(inner)?.into_iter().filter(|[_, ts]| *ts <= since.0);
        let skipped = SkippedFiles {
            largest_number: old_files.map(|[number, _]| number).max().unwrap_or(0),
            ingested: inner.ingested.bound().is_some_and(|ts| ts <= since),
        };
        // SAFETY: the database, `upper` and `skipped` outlive the options and the iterator, which are
        // destroyed in this block. `skipped` is only read. A key is lent out only while the iterator is valid
        // and does not move.
        let failure = unsafe {
            let options = ffi::rocksdb_readoptions_create();
            ffi::rocksdb_readoptions_set_total_order_seek(options, 1);
            ffi::rocksdb_readoptions_set_fill_cache(options, 0);
            ffi::rocksdb_readoptions_set_iterate_upper_bound(options, upper.as_ptr().cast(), upper.len());
            let state = ptr::from_ref(&skipped).cast_mut().cast();
            ffi::rocksdb_readoptions_set_table_filter(options, state, None, Some(must_read));
            let family = AsColumnFamilyRef::inner(inner.handle(Cf::Write));
            let iter = ffi::rocksdb_create_iterator_cf(inner.db.as_raw_ptr(), options, family);
            ffi::rocksdb_iter_seek(iter, lower.as_ptr().cast(), lower.len());
            while ffi::rocksdb_iter_valid(iter) != 0 {
                let mut len = 0;
                let key = ffi::rocksdb_iter_key(iter, &raw mut len);
                if !visit(std::slice::from_raw_parts(key.cast(), len)) {
                    break;
                }
                ffi::rocksdb_iter_next(iter);
            }
            let mut message: *mut c_char = ptr::null_mut();
            ffi::rocksdb_iter_get_error(iter, &raw mut message);
            let failure =
                (!message.is_null()).then(|| CStr::from_ptr(message).to_string_lossy().into_owned());
            ffi::rocksdb_free(message.cast());
            ffi::rocksdb_iter_destroy(iter);
            ffi::rocksdb_readoptions_destroy(options);
            failure
        };
        failure.map(Error::from_rocks_text).inspect(|error| inner.poison(error)).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SstWriter;
    use crate::config::EngineConfig;

    fn recent(engine: &Engine, since: u64) -> String {
        let mut found = String::new();
        let visit = |key: &[u8]| {
            found.push(char::from(key[0]));
            true
        };
        engine.snapshot().visit_recent_versions((b"a", b"z"), Timestamp(since), visit).unwrap();
        found
    }

    #[test]
    fn old_files_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        // A compaction would move old versions into a new file.
        let config = EngineConfig { background_jobs: 0, ..EngineConfig::default() };
        let open = || Engine::open(&dir.path().join("db"), &config).unwrap();
        let engine = open();
        let put = |key: &[u8]| {
            let mut batch = engine.batch();
            batch.put(Cf::Write, key, b"");
            engine.write(batch).unwrap();
        };
        put(b"a-00000001");
        engine.flush().unwrap();
        engine.bound_files(engine.file_set().unwrap(), Timestamp(10)).unwrap();
        put(b"b-00000011");
        engine.flush().unwrap();
        put(b"c-00000012");
        assert_eq!([recent(&engine, 9), recent(&engine, 10)], ["abc", "bc"]);

        let options = engine.sst_options(Cf::Write);
        let path = dir.path().join("external.sst");
        let mut writer = SstWriter::create(&options, &path).unwrap();
        writer.put(b"d-00000013", b"").unwrap();
        writer.finish().unwrap();
        engine.ingest(&[(Cf::Write, path)]).unwrap();
        assert_eq!(recent(&engine, 10), "bcd");
        engine.flush().unwrap();
        engine.bound_files(engine.file_set().unwrap(), Timestamp(20)).unwrap();
        assert_eq!(recent(&engine, 20), "");

        engine.flush().unwrap();
        drop(engine);
        assert!(!recent(&open(), 20).contains('b'), "the bounds survive a restart");
    }
}
