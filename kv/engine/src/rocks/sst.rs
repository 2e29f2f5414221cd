//! Writing external SST files and ingesting them, as used for region snapshots and bulk loads.

use std::path::{Path, PathBuf};

use rocksdb::{IngestExternalFileOptions, Options, ReadOptions, ReadTier, SstFileWriter};

use super::Inner;
use crate::{Cf, Engine, Error, Result, rocks, sst_numbers};

/// The attempts to ingest a file before the engine fails, and the pause between them.
const INGEST_ATTEMPTS_MAX: usize = 100;
const INGEST_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);

/// Repeats an ingestion that RocksDB has refused with `TryAgain`. It does so before it changes anything, if
/// the memtables are not empty after the flush that precedes the ingestion.
fn repeat_while_refused(
    ingest: impl Fn() -> std::result::Result<(), rocksdb::Error>,
) -> std::result::Result<(), rocksdb::Error> {
    for _ in 1..INGEST_ATTEMPTS_MAX {
        match ingest() {
            Err(error) if error.kind() == rocksdb::ErrorKind::TryAgain => {
                tracing::info!(%error, "repeating the ingestion of a file");
                std::thread::sleep(INGEST_PAUSE);
            }
            result => return result,
        }
    }
    ingest()
}

/// Options for writing an SST file of one column family.
pub struct SstOptions(Options);

impl Engine {
    /// Returns the options for SST files that this engine will ingest.
    #[must_use]
    pub fn sst_options(&self, cf: Cf) -> SstOptions {
        SstOptions(rocks::sst_options(cf, self.inner.key.as_ref()))
    }

    /// Ingests SST files, each into its column family. Their keys must not exist yet, or must be covered by
    /// an [`Engine::clear_range`]. The source files are preserved, so an interrupted call can be repeated.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be hard-linked or RocksDB rejects it.
    pub fn ingest(&self, files: &[(Cf, PathBuf)]) -> Result<()> {
        for (cf, path) in files {
            let link = path.with_extension("ingest");
            match std::fs::remove_file(&link) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(Error::io(&link, &e)),
                _ => {}
            }
            std::fs::hard_link(path, &link).map_err(|e| Error::io(path, &e))?;
            let mut options = IngestExternalFileOptions::default();
            options.set_move_files(true);
            let inner: &Inner = &self.inner;
            let ingest = || inner.db.ingest_external_file_cf_opts(inner.handle(*cf), &options, vec![&link]);
            repeat_while_refused(|| inner.ingested.during(ingest)).map_err(|e| match Error::from(e) {
                Error::Corruption(text) if sst_numbers(&text).is_empty() => {
                    inner.halt(Error::Corruption(format!("{}: {text}", path.display())))
                }
                error => inner.halt(error),
            })?;
        }
        Ok(())
    }

    /// Returns whether the memtables hold a value in `[start, end)`. Ingesting a file with that range would
    /// flush them.
    ///
    /// # Errors
    ///
    /// Fails on corruption, which also marks the engine as failed.
    pub fn memtables_overlap(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<bool> {
        let mut read = ReadOptions::default();
        read.set_read_tier(ReadTier::Memtable);
        read.set_total_order_seek(true);
        read.set_iterate_upper_bound(end);
        let mut iter = self.inner.db.raw_iterator_cf_opt(self.inner.handle(cf), read);
        iter.seek(start);
        iter.status().map_err(|e| self.inner.read_failed(e))?;
        Ok(iter.valid())
    }

    /// Flushes, and hard-links into `dir` the SST files that overlap a range of data keys or hold region
    /// states.
    ///
    /// # Errors
    ///
    /// Fails if the flush does, which also marks the engine as failed, or if a file cannot be linked.
    pub fn link_files(&self, start: &[u8], end: &[u8], dir: &Path) -> Result<()> {
        let link = || -> Result<()> {
            for file in self.inner.db.live_files()? {
                let overlaps = file.start_key.is_none_or(|first| first.as_slice() < end)
                    && file.end_key.is_none_or(|last| last.as_slice() >= start);
                if !overlaps && file.column_family_name != Cf::Raft.name() {
                    continue;
                }
                let name = file.name.trim_start_matches('/');
                match std::fs::hard_link(self.dir().join(name), dir.join(name)) {
                    Err(e) if e.kind() != std::io::ErrorKind::AlreadyExists => {
                        return Err(Error::io(dir, &e));
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        self.flush()?;
        self.inner.db.disable_file_deletions()?;
        let linked = link();
        self.inner.db.enable_file_deletions()?;
        linked
    }

    /// Removes a range of data keys from all data column families. It is not durable until the next
    /// [`Engine::flush`].
    ///
    /// # Errors
    ///
    /// Fails if RocksDB cannot write, which also marks the engine as failed.
    pub fn clear_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let mut batch = self.batch();
        for cf in Cf::DATA {
            batch.delete_range(cf, start, end);
        }
        self.write(batch)
    }
}

/// Has the operating system read a file into its page cache, without waiting for that. Failures are ignored.
///
/// RocksDB drops the pages of an [`SstWriter`]'s file, and its C interface has no option to keep them.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub fn prefetch_file(path: &Path) {
    use std::os::fd::AsRawFd;

    /// Linux reads at most the device's read-ahead window for one call. This is the default window.
    const STEP_BYTES: usize = 128 << 10;

    let Ok(file) = std::fs::File::open(path) else { return };
    let len = file.metadata().map_or(0, |metadata| metadata.len());
    for offset in (0..len).step_by(STEP_BYTES) {
        let offset = offset as libc::off_t;
        let step = STEP_BYTES as libc::off_t;
        // SAFETY: the call takes no pointers, and the file is open.
        let _ = unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, step, libc::POSIX_FADV_WILLNEED) };
    }
}

/// Does nothing, because RocksDB drops the pages of a written file only on Linux.
#[cfg(not(target_os = "linux"))]
pub fn prefetch_file(_path: &Path) {}

/// Writes one SST file. Keys must be added in ascending order.
pub struct SstWriter<'a> {
    writer: SstFileWriter<'a>,
    path: PathBuf,
}

impl<'a> SstWriter<'a> {
    /// Creates the file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created.
    pub fn create(options: &'a SstOptions, path: &Path) -> Result<Self> {
        let writer = SstFileWriter::create(&options.0);
        writer.open(path).map_err(Error::from)?;
        Ok(Self { writer, path: path.to_owned() })
    }

    /// Adds a key, which must be larger than the previous one.
    ///
    /// # Errors
    ///
    /// Fails if the key is out of order or the write fails.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.writer.put(key, value)?)
    }

    /// Finishes and syncs the file.
    ///
    /// # Errors
    ///
    /// Fails if the file is empty or cannot be written or synced.
    pub fn finish(mut self) -> Result<()> {
        self.writer.finish()?;
        let file = std::fs::File::open(&self.path).map_err(|e| Error::io(&self.path, &e))?;
        file.sync_all().map_err(|e| Error::io(&self.path, &e))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns a `TryAgain` error of RocksDB, whose bindings cannot construct one. An ingestion gets it only
    /// in a race, but a transaction always does if the memtables since its start have been discarded.
    fn refusal(dir: &Path) -> rocksdb::Error {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_max_write_buffer_size_to_maintain(1);
        let db: rocksdb::OptimisticTransactionDB =
            rocksdb::OptimisticTransactionDB::open(&options, dir).unwrap();
        let transaction = db.transaction();
        transaction.put(b"a", b"").unwrap();
        for _ in 0..4 {
            db.put(b"b", b"").unwrap();
            db.flush().unwrap();
        }
        transaction.commit().unwrap_err()
    }

    #[test]
    fn only_a_refused_ingestion_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = refusal(dir.path());
        let failure = rocksdb::DB::list_cf(&Options::default(), dir.path().join("missing")).unwrap_err();
        // Returns the result and the number of attempts of an ingestion whose first attempts fail.
        let ingest = |error: &rocksdb::Error, failures: usize| {
            let attempts = Cell::new(0);
            let result = repeat_while_refused(|| {
                attempts.set(attempts.get() + 1);
                if attempts.get() <= failures { Err(error.clone()) } else { Ok(()) }
            });
            (result, attempts.get())
        };
        assert_eq!(ingest(&refusal, 2), (Ok(()), 3));
        assert_eq!(ingest(&refusal, usize::MAX), (Err(refusal.clone()), INGEST_ATTEMPTS_MAX));
        assert_eq!(ingest(&failure, 2), (Err(failure.clone()), 1));
    }

    #[test]
    fn prefetch_accepts_missing_and_large_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        prefetch_file(&path);
        let contents = vec![7_u8; 300 << 10];
        std::fs::write(&path, &contents).unwrap();
        prefetch_file(&path);
        assert!(std::fs::read(&path).unwrap() == contents);
    }
}
