//! The Raft logs of all regions, stored in one raft-engine.
//!
//! Besides its entries, each region has these keys:
//!
//! - `h`: the hard state.
//! - `t`: the truncated state.
//! - `s`: the snapshot's region metadata, while a snapshot is being applied.
//! - `f`: present if the replica is [fenced](RaftLog::is_fenced).
//!
//! Region id 0 has the keys of the store:
//!
//! - `i`: its identity.
//! - `l`: the [peer floor](RaftLog::peer_floor).
//! - `g`: the [generation](RaftLog::generation).
//! - `p`: a byte that is written only to probe the disk.
//!
//! With a key, the entries and `s` are sealed. The other values are numbers.
//!
//! Compaction commands are written only in synced batches, so a gap in the log is always corruption.

pub(crate) mod lossy_fs;
mod seal;
mod verify;
mod zeroed_fs;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};
use raft_engine::{Command, LogBatch, MessageExt, ReadableSize, RecoveryMode};
use rutile_encryption::DataKey;
use rutile_proto::ids::RegionId;
use rutile_proto::raft_serverpb::{RaftSnapshotData, RaftTruncatedState, StoreIdent};

use self::lossy_fs::LossyFs;
use self::verify::{BrokenEntries, CleanMarker};
use self::zeroed_fs::ZeroedFs;
use super::{Error, Pace, Result};
use crate::config::RaftLogConfig;
use crate::in_unit_tests;

/// Size from which a batch, or an encrypted entry, is compressed. The log of ordinary statements is purged
/// soon, and compressing it would take a tenth of their CPU time.
const COMPRESSED_BYTES_MIN: usize = 128 << 10;
const STORE_KEY_SPACE: u64 = 0;
const IDENT_KEY: &[u8] = b"i";
const PROBE_KEY: &[u8] = b"p";
const PEER_FLOOR_KEY: &[u8] = b"l";
const GENERATION_KEY: &[u8] = b"g";
const FENCE_KEY: &[u8] = b"f";
const HARD_STATE_KEY: &[u8] = b"h";
const TRUNCATED_KEY: &[u8] = b"t";
const APPLYING_KEY: &[u8] = b"s";
/// Size of the batches in which a log is copied.
const COPY_BATCH_BYTES: usize = 1 << 20;

type Logs = raft_engine::Engine<ZeroedFs<LossyFs>>;

/// Returns the file system for a log. Unit tests save the time of syncing.
fn default_fs() -> LossyFs {
    if in_unit_tests!() { LossyFs::simulated() } else { LossyFs::real() }
}

struct EntryCodec;

impl MessageExt for EntryCodec {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// The raft logs of a store. Cheap to clone.
#[derive(Clone)]
pub struct RaftLog {
    /// The engine, or `None` once closed.
    engine: Arc<RwLock<Option<Logs>>>,
    dir: Arc<Path>,
    purge_threshold_bytes: u64,
    has_sync_failed: Arc<AtomicBool>,
    key: Option<DataKey>,
}

impl RaftLog {
    /// Opens or creates the logs in `dir`. Every record is verified first, and a torn record at the very end
    /// is truncated.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corruption`], naming the file, for any other damage, and `Error::Locked` if the
    /// directory is in use. Also fails on I/O errors.
    pub fn open(dir: &Path, config: &RaftLogConfig) -> Result<Self> {
        Self::open_on(dir, config, default_fs())
    }

    /// Opens a log that may be damaged, in order to copy it. Single flipped bits are corrected in its files.
    /// Other damage to entries shows when they are read.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corruption`] if anything but entries is lost. Also fails on I/O errors.
    pub fn open_damaged(dir: &Path, config: &RaftLogConfig) -> Result<Self> {
        verify::correct_flipped_bits(dir)?;
        Self::open_with(dir, config, default_fs(), BrokenEntries::Accept)
    }

    /// Returns whether the log in `dir` has not been opened since [`RaftLog::close`].
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn was_closed(dir: &Path) -> Result<bool> {
        Ok(CleanMarker::read(dir)?.is_some())
    }

    /// Verifies the log in `dir` as [`RaftLog::open`] does, without opening it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corruption`] if the log is damaged. Also fails on I/O errors.
    pub fn verify_stopped(dir: &Path) -> Result<()> {
        verify::verify_dir(dir, CleanMarker::read(dir)?.as_ref(), BrokenEntries::Refuse)
    }

    /// Durably copies all entries and states of the unencrypted log in `source` to a new log with `config`.
    ///
    /// # Errors
    ///
    /// Fails if the old log is damaged, or on an I/O error.
    pub fn copy_unencrypted(source: &Path, target: &Path, config: &RaftLogConfig) -> Result<()> {
        let copy = || -> Result<()> {
            let was_closed = RaftLog::was_closed(source)?;
            let old = RaftLog::open(source, &RaftLogConfig { key: None, ..config.clone() })?;
            let new = RaftLog::open(target, config)?;
            for region_id in old.regions()?.into_iter().chain([RegionId(STORE_KEY_SPACE)]) {
                old.copy_region(region_id, &new)?;
            }
            // An empty batch would not be synced.
            let mut batch = new.batch();
            batch.put_probe()?;
            new.write(&mut batch, true)?;
            if was_closed { new.close() } else { Ok(()) }
        };
        // raft-engine caches the last block that a thread has read by its position, whichever log it was in.
        std::thread::scope(|scope| scope.spawn(copy).join()).unwrap_or_else(|e| std::panic::resume_unwind(e))
    }

    fn copy_region(&self, region_id: RegionId, target: &RaftLog) -> Result<()> {
        let id = region_id.get();
        let mut batch = target.batch();
        let mut states = Vec::new();
        let (first, last) = self.with_engine(|engine| {
            engine.scan_raw_messages(id, None, None, false, |key, value| {
                states.push((key.to_vec(), value.to_vec()));
                true
            })?;
            Ok((engine.first_index(id), engine.last_index(id)))
        })?;
        let mut next = first.unwrap_or(0);
        let end = last.map_or(0, |last| last + 1);
        while next < end {
            let entries = self.entries(region_id, next, end, Some(COPY_BATCH_BYTES))?;
            next += entries.len() as u64;
            batch.append(region_id, &entries)?;
            target.write(&mut batch, false)?;
        }
        for (key, value) in states.into_iter().filter(|(key, _)| key != APPLYING_KEY) {
            batch.batch.put(id, key, value)?;
        }
        if let Some(applying) = self.applying(region_id)? {
            batch.put_applying(region_id, &applying)?;
        }
        target.write(&mut batch, false)
    }

    /// Like [`RaftLog::open`], but on the given file system.
    ///
    /// # Errors
    ///
    /// Fails as [`RaftLog::open`] does.
    pub fn open_on(dir: &Path, config: &RaftLogConfig, fs: LossyFs) -> Result<Self> {
        Self::open_with(dir, config, fs, BrokenEntries::Refuse)
    }

    fn open_with(dir: &Path, config: &RaftLogConfig, fs: LossyFs, entries: BrokenEntries) -> Result<Self> {
        std::fs::create_dir_all(dir).map_err(|e| Error::io(dir, &e))?;
        let marker = CleanMarker::read(dir)?;
        verify::verify_dir(dir, marker.as_ref(), entries)?;
        CleanMarker::remove(dir)?;
        let purge_threshold_bytes = config.purge_threshold.bytes();
        let key = config.key.clone();
        let mut config = raft_engine::Config {
            dir: dir.to_string_lossy().into_owned(),
            recovery_mode: RecoveryMode::TolerateTailCorruption,
            target_file_size: ReadableSize(config.file_size.bytes()),
            purge_threshold: ReadableSize(purge_threshold_bytes),
            batch_compression_threshold: if rutile_base::faults::is_active("no-compression") {
                ReadableSize(0)
            } else {
                ReadableSize(COMPRESSED_BYTES_MIN as u64)
            },
            recovery_threads: 2,
            // The verification would mistake stale bytes in a recycled file for corruption.
            enable_log_recycle: false,
            ..Default::default()
        };
        if key.is_some() {
            // Sealed entries cannot be compressed.
            config.batch_compression_threshold = ReadableSize(0);
        }
        let has_sync_failed = Arc::new(AtomicBool::new(false));
        let fs = ZeroedFs { inner: fs, has_sync_failed: Arc::clone(&has_sync_failed) };
        match Logs::open_with_file_system(config, Arc::new(fs)) {
            Ok(engine) => Ok(Self {
                engine: Arc::new(RwLock::new(Some(engine))),
                dir: Arc::from(dir),
                purge_threshold_bytes,
                has_sync_failed,
                key,
            }),
            Err(raft_engine::Error::Other(e)) if e.to_string().contains("lock") => {
                Err(Error::Locked { dir: dir.to_owned() })
            }
            Err(raft_engine::Error::Corruption(message)) => {
                Err(Error::Corruption(format!("{}: {message}", dir.display())))
            }
            Err(e) => Err(e.into()),
        }
    }

    /// Closes the files and writes the clean-shutdown marker, so that the next start can verify every byte.
    ///
    /// # Errors
    ///
    /// Fails if the marker cannot be written.
    pub fn close(&self) -> Result<()> {
        match self.engine.write().take() {
            Some(engine) => {
                drop(engine);
                CleanMarker::write(&self.dir)
            }
            None => Ok(()),
        }
    }

    fn with_engine<T>(&self, f: impl FnOnce(&Logs) -> raft_engine::Result<T>) -> Result<T> {
        match self.engine.read().as_ref() {
            Some(engine) => f(engine).map_err(|e| self.with_dir_context(e)),
            None => Err(Error::RaftLog("closed".to_owned())),
        }
    }

    /// Returns the log directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates an empty batch.
    #[must_use]
    pub fn batch(&self) -> RaftLogBatch {
        RaftLogBatch { batch: LogBatch::default(), key: self.key.clone() }
    }

    /// Appends a batch and clears it. With `sync`, it is durable when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed, the write fails, or any sync of the log has ever failed.
    pub fn write(&self, batch: &mut RaftLogBatch, sync: bool) -> Result<()> {
        self.check_syncs()?;
        self.with_engine(|engine| engine.write(&mut batch.batch, sync))?;
        // Another thread may have synced this batch.
        self.check_syncs()
    }

    /// Reads all records from the files, and returns whether `pace` has let it finish.
    ///
    /// # Errors
    ///
    /// Fails with [`Error::Corruption`] if a file is damaged, and with another error if the log cannot be
    /// read or written.
    pub fn verify_files(&self, pace: Pace<'_>) -> Result<bool> {
        let append = || {
            let mut batch = self.batch();
            batch.put_probe()?;
            self.write(&mut batch, true)
        };
        verify::verify_live(&self.dir, &append, pace)
    }

    fn check_syncs(&self) -> Result<()> {
        if self.has_sync_failed.load(Ordering::SeqCst) {
            return Err(Error::RaftLog("a sync of the log has failed".to_owned()));
        }
        Ok(())
    }

    /// Returns the store identity.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the record is corrupt.
    pub fn ident(&self) -> Result<Option<StoreIdent>> {
        self.get_decoded(RegionId(STORE_KEY_SPACE), IDENT_KEY)
    }

    /// Returns the ID below which the store creates no peer for a message, because it may have had that peer
    /// and lost it. `u64::MAX` stands for an ID that the next start has yet to get from PD.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the record is corrupt.
    pub fn peer_floor(&self) -> Result<u64> {
        Ok(self.get_decoded::<u64>(RegionId(STORE_KEY_SPACE), PEER_FLOOR_KEY)?.unwrap_or(0))
    }

    /// Returns a number that rises while the store runs, so that a copy of the directory falls behind.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the record is corrupt.
    pub fn generation(&self) -> Result<u64> {
        Ok(self.get_decoded::<u64>(RegionId(STORE_KEY_SPACE), GENERATION_KEY)?.unwrap_or(0))
    }

    /// Returns whether a region's replica may have forgotten entries or votes, and so must take no part in
    /// Raft.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed.
    pub fn is_fenced(&self, region_id: RegionId) -> Result<bool> {
        self.with_engine(|engine| Ok(engine.get(region_id.get(), FENCE_KEY).is_some()))
    }

    /// Returns a region's hard state.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the record is corrupt.
    pub fn hard_state(&self, region_id: RegionId) -> Result<Option<HardState>> {
        self.with_engine(|engine| engine.get_message(region_id.get(), HARD_STATE_KEY))
    }

    /// Returns a region's truncated state.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the record is corrupt.
    pub fn truncated(&self, region_id: RegionId) -> Result<Option<RaftTruncatedState>> {
        self.get_decoded(region_id, TRUNCATED_KEY)
    }

    /// Returns the snapshot being applied to a region. The truncated state holds the snapshot's index and
    /// term.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the record is corrupt.
    pub fn applying(&self, region_id: RegionId) -> Result<Option<RaftSnapshotData>> {
        self.get_decoded(region_id, APPLYING_KEY)
    }

    /// Returns the ids of all regions with stored data.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed.
    pub fn regions(&self) -> Result<Vec<RegionId>> {
        let mut regions = self.with_engine(|engine| Ok(engine.raft_groups()))?;
        regions.retain(|id| *id != STORE_KEY_SPACE);
        Ok(regions.into_iter().map(RegionId).collect())
    }

    /// Returns the index of a region's last entry.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed.
    pub fn last_index(&self, region_id: RegionId) -> Result<Option<u64>> {
        self.with_engine(|engine| Ok(engine.last_index(region_id.get())))
    }

    /// Returns the entry at `index`.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or the entry cannot be read.
    pub fn entry(&self, region_id: RegionId, index: u64) -> Result<Option<Entry>> {
        let stored = self.with_engine(|engine| engine.get_entry::<EntryCodec>(region_id.get(), index))?;
        stored.map(|stored| self.unseal(region_id, stored)).transpose()
    }

    fn unseal(&self, region_id: RegionId, stored: Entry) -> Result<Entry> {
        let Some(key) = &self.key else { return Ok(stored) };
        seal::unseal(key, region_id, &stored).ok_or_else(|| self.undecryptable(region_id))
    }

    fn undecryptable(&self, region_id: RegionId) -> Error {
        Error::Corruption(format!(
            "{}: a record of region {region_id} cannot be decrypted",
            self.dir.display()
        ))
    }

    /// Returns the entries in `[low, high)`, limited to `bytes_max` bytes but at least one entry.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed, or the entries are compacted, missing or unreadable.
    pub fn entries(
        &self,
        region_id: RegionId,
        low: u64,
        high: u64,
        bytes_max: Option<usize>,
    ) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.with_engine(|engine| {
            engine.fetch_entries_to::<EntryCodec>(region_id.get(), low, high, bytes_max, &mut entries)
        })?;
        if self.key.is_none() {
            return Ok(entries);
        }
        // Entries grow when they are decompressed.
        let mut unsealed = Vec::with_capacity(entries.len());
        let mut size_bytes = 0;
        for stored in entries {
            let entry = self.unseal(region_id, stored)?;
            size_bytes += entry.compute_size() as usize;
            if !unsealed.is_empty() && bytes_max.is_some_and(|bytes_max| size_bytes > bytes_max) {
                break;
            }
            unsealed.push(entry);
        }
        Ok(unsealed)
    }

    /// Returns whether the log holds no data.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed.
    pub fn is_empty(&self) -> Result<bool> {
        self.with_engine(|engine| Ok(engine.is_empty()))
    }

    /// Returns the total size of the log files.
    #[must_use]
    pub fn used_size_bytes(&self) -> u64 {
        self.with_engine(|engine| Ok(engine.get_used_size() as u64)).unwrap_or(0)
    }

    /// Returns whether the log is far larger than the size at which it is purged.
    #[must_use]
    pub fn is_oversized(&self) -> bool {
        self.used_size_bytes() / 2 > self.purge_threshold_bytes
    }

    /// Returns the number of entries of all regions.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed.
    pub fn entry_count(&self) -> Result<u64> {
        self.with_engine(|engine| {
            let count = |id: u64| Some((engine.last_index(id)? + 1).saturating_sub(engine.first_index(id)?));
            Ok(engine.raft_groups().into_iter().filter_map(count).sum::<u64>())
        })
    }

    /// Removes obsolete files and returns the regions whose logs prevent further purging.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed or a file operation fails.
    pub fn purge(&self) -> Result<Vec<RegionId>> {
        Ok(self.with_engine(Logs::purge_expired_files)?.into_iter().map(RegionId).collect())
    }

    fn get_decoded<M: prost::Message + Default>(&self, region_id: RegionId, key: &[u8]) -> Result<Option<M>> {
        let Some(mut bytes) = self.with_engine(|engine| Ok(engine.get(region_id.get(), key)))? else {
            return Ok(None);
        };
        if key == APPLYING_KEY
            && let Some(data_key) = &self.key
        {
            bytes = data_key.unseal(APPLYING_KEY, &bytes).ok_or_else(|| self.undecryptable(region_id))?;
        }
        let decoded = M::decode(&bytes[..]);
        decoded.map(Some).map_err(|e| Error::Corruption(format!("{}: {e}", self.dir.display())))
    }

    fn with_dir_context(&self, e: raft_engine::Error) -> Error {
        match e {
            raft_engine::Error::Corruption(message) => {
                Error::Corruption(format!("{}: {message}", self.dir.display()))
            }
            e => e.into(),
        }
    }
}

/// Changes to the raft logs that are written with one append.
pub struct RaftLogBatch {
    batch: LogBatch,
    key: Option<DataKey>,
}

impl RaftLogBatch {
    /// Returns whether the batch is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// Sets the store's identity.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_ident(&mut self, ident: &StoreIdent) -> Result<()> {
        Ok(self.batch.put(STORE_KEY_SPACE, IDENT_KEY.to_vec(), ident.encode_to_vec())?)
    }

    /// Sets the [peer floor](RaftLog::peer_floor).
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_peer_floor(&mut self, floor: u64) -> Result<()> {
        Ok(self.batch.put(STORE_KEY_SPACE, PEER_FLOOR_KEY.to_vec(), floor.encode_to_vec())?)
    }

    /// Sets the [generation](RaftLog::generation).
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_generation(&mut self, generation: u64) -> Result<()> {
        Ok(self.batch.put(STORE_KEY_SPACE, GENERATION_KEY.to_vec(), generation.encode_to_vec())?)
    }

    /// [Fences](RaftLog::is_fenced) a region's replica until its log is removed. The batch must also raise
    /// the peer floor.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn fence(&mut self, region_id: RegionId) -> Result<()> {
        Ok(self.batch.put(region_id.get(), FENCE_KEY.to_vec(), vec![1])?)
    }

    /// Adds a write that nothing reads.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_probe(&mut self) -> Result<()> {
        Ok(self.batch.put(STORE_KEY_SPACE, PROBE_KEY.to_vec(), vec![1])?)
    }

    /// Appends entries to a region's log, replacing any existing entries from the first new index on.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn append(&mut self, region_id: RegionId, entries: &[Entry]) -> Result<()> {
        let seal = |key: &DataKey| entries.iter().map(|entry| seal::seal(key, region_id, entry)).collect();
        let sealed: Option<Vec<Entry>> = self.key.as_ref().map(seal);
        Ok(self.batch.add_entries::<EntryCodec>(region_id.get(), sealed.as_deref().unwrap_or(entries))?)
    }

    /// Sets a region's hard state.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_hard_state(&mut self, region_id: RegionId, state: &HardState) -> Result<()> {
        let bytes = state.write_to_bytes().map_err(|e| Error::RaftLog(e.to_string()))?;
        Ok(self.batch.put(region_id.get(), HARD_STATE_KEY.to_vec(), bytes)?)
    }

    /// Truncates a region's log up to and including `truncated.index`.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn truncate(&mut self, region_id: RegionId, truncated: &RaftTruncatedState) -> Result<()> {
        self.put_truncated(region_id, truncated)?;
        self.batch.add_command(region_id.get(), Command::Compact { index: truncated.index + 1 });
        Ok(())
    }

    /// Sets the truncated state, which defines where a new region's log begins.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_truncated(&mut self, region_id: RegionId, truncated: &RaftTruncatedState) -> Result<()> {
        Ok(self.batch.put(region_id.get(), TRUNCATED_KEY.to_vec(), truncated.encode_to_vec())?)
    }

    /// Records that a snapshot is being applied. Together with the truncated state, this suffices to resume
    /// after a restart.
    ///
    /// # Errors
    ///
    /// Fails if raft-engine cannot encode the data or add it to the batch.
    pub fn put_applying(&mut self, region_id: RegionId, snapshot: &RaftSnapshotData) -> Result<()> {
        let mut bytes = snapshot.encode_to_vec();
        if let Some(key) = &self.key {
            bytes = key.seal(APPLYING_KEY, &bytes);
        }
        Ok(self.batch.put(region_id.get(), APPLYING_KEY.to_vec(), bytes)?)
    }

    /// Clears the applying record, once the snapshot is applied and flushed.
    pub fn delete_applying(&mut self, region_id: RegionId) {
        self.batch.delete(region_id.get(), APPLYING_KEY.to_vec());
    }

    /// Removes all of a region's entries and state.
    pub fn clean(&mut self, region_id: RegionId) {
        self.batch.add_command(region_id.get(), Command::Clean);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    #[test]
    fn nothing_is_acknowledged_after_a_failed_sync() {
        let dir = tempfile::tempdir().unwrap();
        let fs = LossyFs::simulated();
        let log = RaftLog::open_on(dir.path(), &RaftLogConfig::default(), fs.clone()).unwrap();
        let write = || {
            let mut batch = log.batch();
            batch.put_ident(&StoreIdent::default()).unwrap();
            log.write(&mut batch, true)
        };
        write().unwrap();
        fs.fail_next_sync();
        assert!(!matches!(catch_unwind(AssertUnwindSafe(&write)), Ok(Ok(()))));
        assert!(write().is_err());
    }
}
