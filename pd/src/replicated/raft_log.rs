//! Storage of PD's Raft group: a snapshot file, the log file that follows it, and an in-memory copy of the
//! entries.
//!
//! The directory holds `snapshot-<index>` and `log-<index>`, where the index (16 hex digits) is the
//! snapshot's applied index. Compaction first writes `log-<new>` with the remaining entries and then
//! `snapshot-<new>`, each by atomic rename. The newest snapshot selects the log, so a crash between the two
//! steps leaves the old pair in effect. The snapshot's temporary file is written by another thread, because a
//! large one would delay heartbeats. A compaction that applies no further entry replaces each file by an
//! equivalent one.

use std::cell::Cell;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use rutile_encryption::DataKey;

use super::command::StateImage;
use super::disk::DiskWait;
use super::log_file::LogFile;
use super::sealing::{MAGIC_BYTES, SNAPSHOT};
use crate::error::{Error, Result};
use crate::state_file::{self, sync_dir};

/// File that holds the longest election timeout that the member has had.
pub(crate) const ELECTION_TIMEOUT_FILE: &str = "election-timeout-ms";
/// Empty file that marks the log as lacking entries that the member has acknowledged.
const OUTDATED_FILE: &str = "outdated";

/// One log write: entries, and the hard state if it changed.
#[derive(Clone, PartialEq, prost::Message)]
struct LogRecord {
    #[prost(bytes = "vec", repeated, tag = "1")]
    entries: Vec<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "2")]
    hard_state: Option<Vec<u8>>,
}

/// Contents of a snapshot file.
#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotFile {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(bytes = "vec", tag = "3")]
    conf_state: Vec<u8>,
    #[prost(message, optional, tag = "4")]
    state: Option<StateImage>,
}

/// A snapshot whose temporary file is being written.
#[derive(Debug)]
struct PendingSnapshot {
    index: u64,
    term: u64,
    writer: JoinHandle<Result<()>>,
}

/// The `raft::Storage` implementation of PD's Raft group.
#[derive(Debug)]
pub struct RaftStorage {
    dir: PathBuf,
    key: Option<DataKey>,
    disk: Arc<DiskWait>,
    log: LogFile,
    hard_state: HardState,
    conf_state: ConfState,
    snapshot_index: u64,
    snapshot_term: u64,
    /// Entries after the snapshot, without gaps.
    entries: Vec<Entry>,
    pending: Option<PendingSnapshot>,
    /// Whether the files must be replaced even if the log is short.
    must_rewrite: Cell<bool>,
    /// Number of times that the files have been replaced.
    rewrites: u64,
}

impl Drop for RaftStorage {
    fn drop(&mut self) {
        self.disk.set_enabled(false);
        // The next start removes the temporary file.
        drop(self.pending.take().map(|pending| pending.writer.join()));
    }
}

impl RaftStorage {
    /// Opens the directory, or creates it with the given voters. Also returns the state stored in the
    /// snapshot.
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` on I/O errors, and `Error::Corrupt` if a file is corrupt or the snapshot is
    /// missing. Returns `Error::Encryption` if `key` does not fit the files.
    pub fn open(dir: &Path, voters: &[u64], key: Option<&DataKey>) -> Result<(Self, StateImage)> {
        fs::create_dir_all(dir).map_err(Error::io(dir))?;
        let mut newest = None;
        let mut files = Vec::new();
        for entry in fs::read_dir(dir).map_err(Error::io(dir))? {
            let name = entry.map_err(Error::io(dir))?.file_name().to_string_lossy().into_owned();
            if let Some(index) =
                name.strip_prefix("snapshot-").and_then(|hex| u64::from_str_radix(hex, 16).ok())
            {
                newest = newest.max(Some(index));
            }
            files.push(name);
        }
        let Some(index) = newest else {
            if let Some(log) = files.iter().find(|name| is_log(name)) {
                // An initial log without a snapshot is left by a crash during the first start.
                if files.iter().filter(|name| is_log(name)).count() > 1 || log != &log_name(1) {
                    let path = dir.join(log);
                    let reason = "the snapshot that belongs to this log is missing".into();
                    return Err(Error::Corrupt { path, offset: 0, reason });
                }
            }
            return Self::create(dir, voters, key);
        };
        let (this, image) = Self::load(dir, index, key)?;
        for name in files {
            let keep = name == log_name(index) || name == snapshot_name(index);
            if !keep && (is_log(&name) || name.starts_with("snapshot-") || name.ends_with(".tmp")) {
                let path = dir.join(name);
                fs::remove_file(&path).map_err(Error::io(&path))?;
            }
        }
        Ok((this, image))
    }

    fn create(dir: &Path, voters: &[u64], key: Option<&DataKey>) -> Result<(Self, StateImage)> {
        let mut hard_state = HardState::default();
        hard_state.set_term(1);
        hard_state.set_commit(1);
        let conf_state = ConfState::from((voters.to_vec(), vec![]));
        let disk = DiskWait::default();
        let log = write_log(dir, 1, &hard_state, &[], key, &disk)?;
        let image = super::state::StateMachine::default().image();
        write_snapshot(dir, 1, 1, &conf_state, image.clone(), key, &disk)?;
        let this = RaftStorage {
            dir: dir.into(),
            key: key.cloned(),
            disk: Arc::new(disk),
            log,
            hard_state,
            conf_state,
            snapshot_index: 1,
            snapshot_term: 1,
            entries: Vec::new(),
            pending: None,
            must_rewrite: Cell::new(false),
            rewrites: 0,
        };
        Ok((this, image))
    }

    fn load(dir: &Path, index: u64, key: Option<&DataKey>) -> Result<(Self, StateImage)> {
        let path = dir.join(snapshot_name(index));
        let snapshot = read_snapshot(&path, key)?;
        let conf_state = ConfState::parse_from_bytes(&snapshot.conf_state).map_err(|e| Error::Corrupt {
            path: path.clone(),
            offset: 0,
            reason: e.to_string(),
        })?;
        let mut hard_state = HardState::default();
        let mut entries: Vec<Entry> = Vec::new();
        let log_path = dir.join(log_name(index));
        if log_path.try_exists().is_ok_and(|exists| !exists) {
            return Err(Error::Corrupt { path: log_path, offset: 0, reason: "the file is missing".into() });
        }
        let log = LogFile::open(&log_path, key, |record| {
            let record = LogRecord::decode(record).map_err(|e| e.to_string())?;
            if let Some(bytes) = record.hard_state {
                hard_state = HardState::parse_from_bytes(&bytes).map_err(|e| e.to_string())?;
            }
            for bytes in record.entries {
                let entry = Entry::parse_from_bytes(&bytes).map_err(|e| e.to_string())?;
                push_entry(&mut entries, snapshot.index, entry)?;
            }
            Ok(())
        })?;
        hard_state.set_commit(hard_state.get_commit().max(snapshot.index));
        let this = RaftStorage {
            dir: dir.into(),
            key: key.cloned(),
            disk: Arc::default(),
            log,
            hard_state,
            conf_state,
            snapshot_index: snapshot.index,
            snapshot_term: snapshot.term,
            entries,
            pending: None,
            must_rewrite: Cell::new(false),
            rewrites: 0,
        };
        if this.hard_state.get_commit() > this.last() {
            let reason = format!("it has lost the committed entry {}", this.hard_state.get_commit());
            return Err(Error::Corrupt { path: log_path, offset: this.log.size_bytes(), reason });
        }
        Ok((this, snapshot.state.unwrap_or_default()))
    }

    /// Durably marks the log as [outdated](is_outdated).
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` if the marker cannot be written.
    pub fn mark_outdated(&self) -> Result<()> {
        self.disk.write_new(&self.dir.join(OUTDATED_FILE), &[])?;
        sync_dir(&self.dir)
    }

    /// Removes the marker, if there is one.
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` if that fails.
    pub fn unmark_outdated(&self) -> Result<()> {
        let path = self.dir.join(OUTDATED_FILE);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io(path)(error)),
            _ => sync_dir(&self.dir),
        }
    }

    /// Appends entries and the hard state in one record.
    ///
    /// # Errors
    ///
    /// Fails if the record is too large or cannot be written, or if the entries leave a gap.
    pub fn append(&mut self, entries: &[Entry], hard_state: Option<&HardState>, sync: bool) -> Result<()> {
        if entries.is_empty() && hard_state.is_none() {
            return Ok(());
        }
        self.log.append(&encode_record(entries, hard_state), sync, &self.disk)?;
        for entry in entries {
            push_entry(&mut self.entries, self.snapshot_index, entry.clone()).map_err(Error::Undetermined)?;
        }
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
        Ok(())
    }

    /// Returns what makes the writes wait for space.
    pub fn disk(&self) -> &Arc<DiskWait> {
        &self.disk
    }

    /// Updates the commit index in memory only.
    pub fn set_commit(&mut self, commit: u64) {
        self.hard_state.set_commit(commit);
    }

    /// Returns the size of the log file in bytes.
    pub fn log_size_bytes(&self) -> u64 {
        self.log.size_bytes()
    }

    /// Returns how often the snapshot and the log have been replaced since they were opened.
    pub fn rewrites(&self) -> u64 {
        self.rewrites
    }

    /// Asks for a compaction, unless [`RaftStorage::rewrites`] is no longer `seen`.
    pub fn request_rewrite(&self, seen: u64) {
        if self.rewrites == seen {
            self.must_rewrite.set(true);
        }
    }

    /// Returns whether the log should be compacted: on request, or if it exceeds `size_bytes_max` and half of
    /// the snapshot, so that the cost of a compaction is proportional to the writes since the last one.
    pub fn needs_compaction(&self, size_bytes_max: u64) -> bool {
        let snapshot_bytes =
            || fs::metadata(self.dir.join(snapshot_name(self.snapshot_index))).map_or(0, |file| file.len());
        let is_large =
            || self.log_size_bytes() > size_bytes_max && self.log_size_bytes() > snapshot_bytes() / 2;
        self.pending.is_none() && (self.must_rewrite.get() || is_large())
    }

    /// Starts to write a snapshot of the state at `applied`. [`RaftStorage::finish_compaction`] puts it into
    /// effect.
    ///
    /// # Errors
    ///
    /// Fails if `applied` is not in the log or no thread can be started.
    pub fn start_compaction(&mut self, applied: u64, image: StateImage) -> Result<()> {
        if (applied <= self.snapshot_index && !self.must_rewrite.get()) || self.pending.is_some() {
            return Ok(());
        }
        let term = self
            .term_of(applied)
            .ok_or_else(|| Error::Undetermined("applied entry is not in the log".into()))?;
        let dir = self.dir.clone();
        let conf_state = self.conf_state.clone();
        let disk = self.disk.clone();
        let key = self.key.clone();
        let write = move || prepare_snapshot(&dir, applied, term, &conf_state, image, key.as_ref(), &disk);
        let writer = std::thread::Builder::new()
            .name("pd-snapshot".into())
            .spawn(write)
            .map_err(Error::io(&self.dir))?;
        self.pending = Some(PendingSnapshot { index: applied, term, writer });
        Ok(())
    }

    /// Replaces the entries that a started snapshot covers. Without `wait`, does so only if its file is
    /// complete.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors.
    pub fn finish_compaction(&mut self, wait: bool) -> Result<()> {
        let Some(PendingSnapshot { index: applied, term, writer }) =
            self.pending.take_if(|pending| wait || pending.writer.is_finished())
        else {
            return Ok(());
        };
        writer.join().map_err(|_| Error::Undetermined("writing a snapshot panicked".into()))??;
        let keep = (applied - self.snapshot_index) as usize;
        let log = write_log(
            &self.dir,
            applied,
            &self.hard_state,
            &self.entries[keep..],
            self.key.as_ref(),
            &self.disk,
        )?;
        publish_snapshot(&self.dir, applied, &self.disk)?;
        self.entries.drain(..keep);
        self.switch_files(log, applied, term)
    }

    /// Continues with a new log and its snapshot, and removes the former files.
    fn switch_files(&mut self, log: LogFile, index: u64, term: u64) -> Result<()> {
        let former = std::mem::replace(&mut self.snapshot_index, index);
        self.snapshot_term = term;
        self.log = log;
        self.must_rewrite.set(false);
        self.rewrites += 1;
        if former == index {
            return Ok(());
        }
        for path in [snapshot_name(former), log_name(former)].map(|name| self.dir.join(name)) {
            if let Err(error) = fs::remove_file(&path)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(Error::io(path)(error));
            }
        }
        Ok(())
    }

    /// Replaces the entire log with a snapshot from another member. The change is durable when this returns.
    ///
    /// # Errors
    ///
    /// Returns `Error::Io` if the files cannot be replaced.
    pub fn install(&mut self, snapshot: &Snapshot, hard_state: &HardState, image: StateImage) -> Result<()> {
        self.finish_compaction(true)?;
        let index = snapshot.get_metadata().index;
        let term = snapshot.get_metadata().term;
        assert!(index > self.snapshot_index, "snapshot {index} is not newer than {}", self.snapshot_index);
        let mut hard_state = hard_state.clone();
        hard_state.set_commit(hard_state.get_commit().max(index));
        let log = write_log(&self.dir, index, &hard_state, &[], self.key.as_ref(), &self.disk)?;
        let conf_state = snapshot.get_metadata().get_conf_state().clone();
        write_snapshot(&self.dir, index, term, &conf_state, image, self.key.as_ref(), &self.disk)?;
        self.hard_state = hard_state;
        self.conf_state = conf_state;
        self.entries.clear();
        self.switch_files(log, index, term)
    }

    /// Records a membership change applied at index `applied`. It is persisted by taking a snapshot, which
    /// new members need anyway.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot cannot be written.
    pub fn set_members(&mut self, members: ConfState, applied: u64, image: StateImage) -> Result<()> {
        self.finish_compaction(true)?;
        self.conf_state = members;
        self.start_compaction(applied, image)?;
        self.finish_compaction(true)
    }

    /// Iterates over the commands after the snapshot, including uncommitted ones.
    pub fn commands(&self) -> impl Iterator<Item = &[u8]> {
        let normal = self.entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
        normal.map(Entry::get_data).filter(|data| !data.is_empty())
    }

    /// Returns the voters and learners as of the last applied membership change.
    pub fn members(&self) -> &ConfState {
        &self.conf_state
    }

    /// Returns the latest hard state.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Returns the index of the last entry.
    pub fn last_entry_index(&self) -> u64 {
        self.last()
    }

    /// Returns the term of the last entry.
    pub fn last_entry_term(&self) -> u64 {
        self.entries.last().map_or(self.snapshot_term, Entry::get_term)
    }

    /// Returns the last index covered by the snapshot.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot_index
    }

    fn last(&self) -> u64 {
        self.snapshot_index + self.entries.len() as u64
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.snapshot_index {
            return Some(self.snapshot_term);
        }
        let at = index.checked_sub(self.snapshot_index + 1)?;
        self.entries.get(usize::try_from(at).ok()?).map(Entry::get_term)
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.snapshot_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let offset = self.snapshot_index + 1;
        let mut entries = self.entries[(low - offset) as usize..(high - offset) as usize].to_vec();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.snapshot_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.term_of(index).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.snapshot_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        // Raft asks again after this error, and panics on any other.
        let unavailable = || raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
        if self.must_rewrite.get() {
            return Err(unavailable());
        }
        let path = self.dir.join(snapshot_name(self.snapshot_index));
        let Ok(file) = read_snapshot(&path, self.key.as_ref()) else {
            tracing::warn!(path = %path.display(), "replacing a snapshot that cannot be read; check the disk");
            self.must_rewrite.set(true);
            return Err(unavailable());
        };
        let mut snapshot = Snapshot::default();
        snapshot.set_data(file.state.unwrap_or_default().encode_to_vec().into());
        snapshot.mut_metadata().set_index(file.index);
        snapshot.mut_metadata().set_term(file.term);
        snapshot.mut_metadata().set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

/// Returns whether the log in `dir` is known to lack entries that its member has acknowledged.
///
/// # Errors
///
/// Returns `Error::Io` if the directory cannot be read.
pub(super) fn is_outdated(dir: &Path) -> Result<bool> {
    dir.join(OUTDATED_FILE).try_exists().map_err(Error::io(dir))
}

fn snapshot_name(index: u64) -> String {
    format!("snapshot-{index:016x}")
}

fn log_name(index: u64) -> String {
    format!("log-{index:016x}")
}

fn is_log(name: &str) -> bool {
    name.starts_with("log-") && !name.ends_with(".tmp")
}

fn encode_record(entries: &[Entry], hard_state: Option<&HardState>) -> Vec<u8> {
    LogRecord {
        entries: entries.iter().map(|entry| entry.write_to_bytes().expect("entries always encode")).collect(),
        hard_state: hard_state.map(|state| state.write_to_bytes().expect("a hard state always encodes")),
    }
    .encode_to_vec()
}

/// Appends an entry, first truncating any entries at or after its index.
fn push_entry(
    entries: &mut Vec<Entry>,
    snapshot_index: u64,
    entry: Entry,
) -> std::result::Result<(), String> {
    let index = entry.get_index();
    if index <= snapshot_index {
        return Ok(());
    }
    let offset = (index - snapshot_index - 1) as usize;
    if offset > entries.len() {
        return Err(format!("entry {index} follows a gap"));
    }
    entries.truncate(offset);
    entries.push(entry);
    Ok(())
}

fn write_log(
    dir: &Path,
    index: u64,
    hard_state: &HardState,
    entries: &[Entry],
    key: Option<&DataKey>,
    disk: &DiskWait,
) -> Result<LogFile> {
    let log =
        LogFile::create(&dir.join(log_name(index)), &[encode_record(entries, Some(hard_state))], key, disk)?;
    sync_dir(dir)?;
    Ok(log)
}

fn write_snapshot(
    dir: &Path,
    index: u64,
    term: u64,
    conf_state: &ConfState,
    state: StateImage,
    key: Option<&DataKey>,
    disk: &DiskWait,
) -> Result<()> {
    prepare_snapshot(dir, index, term, conf_state, state, key, disk)?;
    publish_snapshot(dir, index, disk)
}

/// Writes and syncs the temporary file of a snapshot.
fn prepare_snapshot(
    dir: &Path,
    index: u64,
    term: u64,
    conf_state: &ConfState,
    state: StateImage,
    key: Option<&DataKey>,
    disk: &DiskWait,
) -> Result<()> {
    let conf_state = conf_state.write_to_bytes().expect("a conf state always encodes");
    let payload = SnapshotFile { index, term, conf_state, state: Some(state) }.encode_to_vec();
    let temporary = dir.join(format!("{}.tmp", snapshot_name(index)));
    write_snapshot_payload(&temporary, &payload, key, disk)
}

/// Creates and syncs a snapshot file.
pub(super) fn write_snapshot_payload(
    path: &Path,
    payload: &[u8],
    key: Option<&DataKey>,
    disk: &DiskWait,
) -> Result<()> {
    let stored = SNAPSHOT.seal(payload, key);
    let checksum = crc32fast::hash(&stored).to_le_bytes();
    disk.write_new(path, &[SNAPSHOT.magic(key), &checksum[..], &stored[..]]).map(drop)
}

/// Gives the temporary file of a snapshot its final name.
fn publish_snapshot(dir: &Path, index: u64, disk: &DiskWait) -> Result<()> {
    let path = dir.join(snapshot_name(index));
    disk.rename(&path.with_extension("tmp"), &path)?;
    sync_dir(dir)
}

fn read_snapshot(path: &Path, key: Option<&DataKey>) -> Result<SnapshotFile> {
    let payload = read_snapshot_payload(path, key)?;
    SnapshotFile::decode(payload.as_slice()).map_err(|e| Error::Corrupt {
        path: path.into(),
        offset: 0,
        reason: e.to_string(),
    })
}

pub(super) fn read_snapshot_payload(path: &Path, key: Option<&DataKey>) -> Result<Vec<u8>> {
    let content = fs::read(path).map_err(Error::io(path))?;
    let corrupt = |reason: &str| Error::Corrupt { path: path.into(), offset: 0, reason: reason.into() };
    SNAPSHOT.check_magic(path, &content, key)?;
    let (checksum, stored) =
        content[MAGIC_BYTES..].split_at_checked(4).ok_or_else(|| corrupt("not a PD snapshot file"))?;
    if crc32fast::hash(stored).to_le_bytes() != checksum {
        return Err(corrupt("the checksum does not match"));
    }
    Ok(SNAPSHOT.unseal(path, stored, key)?.into_owned())
}

/// Records that the member in `dir` runs with `timeout`, and returns the longest election timeout that it has
/// ever had. A leader's lease may still rely on that timeout after a restart with a shorter one.
///
/// # Errors
///
/// Fails if the record cannot be read, parsed or written.
pub(super) fn record_election_timeout(dir: &Path, timeout: Duration) -> Result<Duration> {
    let path = dir.join(ELECTION_TIMEOUT_FILE);
    let longest = match state_file::read(&path)? {
        Some(text) => Duration::from_millis(text.trim().parse().map_err(|_| Error::Corrupt {
            path: path.clone(),
            offset: 0,
            reason: "not a number of milliseconds".into(),
        })?),
        None => Duration::ZERO,
    };
    if timeout > longest {
        state_file::write(&path, &timeout.as_millis().to_string())?;
    }
    Ok(longest.max(timeout))
}
