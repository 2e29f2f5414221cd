//! The raft-rs `Storage` of a region: its log in raft-engine, plus an in-memory cache of unapplied entries.
//!
//! Invariant: `truncated_index <= applied_index <= last_index`, and the log holds every entry in between.
//!
//! Raft asks for up to 256 appends at once for each follower that is behind, and the store thread reads them
//! from disk. These reads are therefore paced. A postponed one is like a lost append: Raft tries again after
//! the follower's next response.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};
use rutile_kv_engine::{Engine, RaftLog};
use rutile_proto::ids::{PeerId, RegionId};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::RaftTruncatedState;

use super::snapshot::SnapshotSource;
use crate::pacer::Pacer;
use crate::region::conf_state;

/// Initial log index of a new region. It is nonzero to distinguish a new region from an uninitialized peer.
pub const INIT_LOG_INDEX: u64 = 5;
/// Term of the initial log index.
pub const INIT_LOG_TERM: u64 = 5;

/// Term of a new region's first leader. No leader can precede it.
pub const FIRST_TERM: u64 = INIT_LOG_TERM + 1;

/// Maximum number of entries that are read from disk for one append. raft-engine allocates for all that are
/// requested.
const APPEND_ENTRIES_MAX: u64 = 2048;
/// Maximum cost of the time of one read, so that a stall of the disk or the process does not delay the
/// following reads.
const READ_COST_MAX: Duration = Duration::from_millis(200);

/// The first and last positions of a log.
pub(crate) struct LogBounds {
    pub(crate) truncated: RaftTruncatedState,
    pub(crate) last_index: u64,
    pub(crate) last_term: u64,
}

/// The state of a leader's reads for followers that catch up.
#[derive(Default)]
struct CatchUp {
    pacer: Option<Arc<Pacer>>,
    /// Number of reads that need not wait for the pacer in this tick.
    unpaced_reads: Cell<usize>,
    committed_at_tick: u64,
    /// The index and term of the committed entry whose term was last read from disk. While a read is
    /// postponed, Raft asks for the same term with every proposal.
    term_read: Cell<(u64, u64)>,
}

/// One region's log.
pub(crate) struct PeerStorage {
    region_id: RegionId,
    engine: Engine,
    log: RaftLog,
    hard_state: HardState,
    conf_state: ConfState,
    truncated: RaftTruncatedState,
    last_index: u64,
    last_term: u64,
    /// The newest entries, contiguous up to `last_index`. Includes at least all unapplied entries.
    cache: VecDeque<Entry>,
    /// Snapshots returned to Raft but not yet sent, by recipient peer ID.
    snapshots: Mutex<Vec<(PeerId, SnapshotSource)>>,
    catch_up: CatchUp,
}

impl PeerStorage {
    /// Creates the storage of an uninitialized peer, which has at most a vote and receives its region in a
    /// snapshot.
    pub(crate) fn uninitialized(
        engine: Engine,
        log: RaftLog,
        region_id: RegionId,
    ) -> rutile_kv_engine::Result<Self> {
        let hard_state = log.hard_state(region_id)?.unwrap_or_default();
        Ok(Self {
            region_id,
            engine,
            log,
            hard_state: HardState { commit: 0, ..hard_state },
            conf_state: ConfState::default(),
            truncated: RaftTruncatedState::default(),
            last_index: 0,
            last_term: 0,
            cache: VecDeque::new(),
            snapshots: Mutex::default(),
            catch_up: CatchUp::default(),
        })
    }

    /// Loads the storage from disk. A region without a log (just split off or bootstrapped) starts at
    /// `INIT_LOG_INDEX`.
    pub(crate) fn load(
        engine: Engine,
        log: RaftLog,
        region: &metapb::Region,
        applied_index: u64,
    ) -> rutile_kv_engine::Result<Self> {
        let region_id = region.id();
        let initial = RaftTruncatedState { index: INIT_LOG_INDEX, term: INIT_LOG_TERM };
        let truncated = log.truncated(region_id)?.unwrap_or(initial);
        let mut hard_state = log.hard_state(region_id)?.unwrap_or_else(|| HardState {
            term: INIT_LOG_TERM,
            commit: INIT_LOG_INDEX,
            ..HardState::default()
        });
        let last_index = log.last_index(region_id)?.unwrap_or(truncated.index);
        if applied_index > last_index {
            return Err(rutile_kv_engine::Error::Corruption(format!(
                "{}: the log of region {region_id} ends at {last_index} but {applied_index} is applied: files were lost",
                log.dir().display()
            )));
        }
        let mut storage = Self {
            region_id,
            engine,
            log,
            hard_state: HardState::default(),
            conf_state: conf_state(region),
            last_term: truncated.term,
            truncated,
            last_index,
            cache: VecDeque::new(),
            snapshots: Mutex::default(),
            catch_up: CatchUp::default(),
        };
        storage.last_term = storage.stored_term(last_index)?;
        // Applied entries are committed, even if the commit index was not persisted in time.
        hard_state.commit = hard_state.commit.max(applied_index);
        // The peer may have voted while uninitialized, before the split was applied on this store.
        hard_state.term = hard_state.term.max(INIT_LOG_TERM);
        storage.hard_state = hard_state;
        Ok(storage)
    }

    /// Recreates the storage of an unloaded peer, whose log is fully applied and whose bounds are known.
    pub(crate) fn resume(
        engine: Engine,
        log: RaftLog,
        region: &metapb::Region,
        hard_state: HardState,
        bounds: &LogBounds,
    ) -> Self {
        Self {
            region_id: region.id(),
            engine,
            log,
            hard_state,
            conf_state: conf_state(region),
            truncated: bounds.truncated,
            last_index: bounds.last_index,
            last_term: bounds.last_term,
            cache: VecDeque::new(),
            snapshots: Mutex::default(),
            catch_up: CatchUp::default(),
        }
    }

    /// Sets the pacer of the reads for followers.
    pub(crate) fn set_pacer(&mut self, pacer: Arc<Pacer>) {
        self.catch_up.pacer = Some(pacer);
    }

    /// Allows one unpaced read for each member if no entry has been committed for a tick. A region whose
    /// commits wait for a lagging follower thus advances even if other regions use up the rate.
    pub(crate) fn on_leader_tick(&mut self, committed: u64, members: usize) {
        let is_waiting = committed < self.last_index && committed == self.catch_up.committed_at_tick;
        self.catch_up.unpaced_reads.set(if is_waiting { members } else { 0 });
        self.catch_up.committed_at_tick = committed;
    }

    /// Returns whether any snapshot is waiting to be sent.
    pub(crate) fn has_snapshots(&self) -> bool {
        !self.snapshots.lock().is_empty()
    }

    pub(crate) fn truncated(&self) -> &RaftTruncatedState {
        &self.truncated
    }

    pub(crate) fn set_hard_state(&mut self, state: HardState) {
        self.hard_state = state;
    }

    /// Resets the log to start after a snapshot. The caller persists the change.
    pub(crate) fn restore(&mut self, truncated: RaftTruncatedState) {
        self.last_index = truncated.index;
        self.last_term = truncated.term;
        self.truncated = truncated;
        self.cache.clear();
    }

    /// Takes the latest snapshot generated for a peer.
    pub(crate) fn take_snapshot(&mut self, peer_id: PeerId) -> Option<SnapshotSource> {
        let mut snapshots = self.snapshots.lock();
        let index = snapshots.iter().position(|(to, _)| *to == peer_id)?;
        Some(snapshots.swap_remove(index).1)
    }

    /// Frees the initial configuration. Raft has read it and tracks membership itself from now on.
    pub(crate) fn clear_conf_state(&mut self) {
        self.conf_state = ConfState::default();
    }

    /// Caches entries that are in this round's write batch.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        let Some(last) = entries.last() else { return };
        assert!(first.index <= self.last_index + 1, "hole in the log of region {}", self.region_id);
        assert!(
            first.index > self.truncated.index,
            "rewriting truncated entries of region {}",
            self.region_id
        );
        self.last_index = last.index;
        self.last_term = last.term;
        while self.cache.back().is_some_and(|e| e.index >= first.index) {
            self.cache.pop_back();
        }
        self.cache.extend(entries);
    }

    /// Evicts cached entries up to and including `upto`.
    pub(crate) fn trim_cache(&mut self, upto: u64) {
        while self.cache.front().is_some_and(|e| e.index <= upto) {
            self.cache.pop_front();
        }
        if self.cache.is_empty() && self.cache.capacity() > 64 {
            self.cache.shrink_to_fit();
        }
    }

    /// Releases unused cache capacity.
    pub(crate) fn shrink_cache(&mut self) {
        self.cache.shrink_to_fit();
    }

    pub(crate) fn has_cached_entries(&self) -> bool {
        !self.cache.is_empty()
    }

    /// Records a log truncation. The caller persists it.
    pub(crate) fn set_truncated(&mut self, truncated: RaftTruncatedState) {
        assert!(truncated.index <= self.last_index, "truncating the whole log of region {}", self.region_id);
        self.truncated = truncated;
    }

    fn stored_term(&self, index: u64) -> rutile_kv_engine::Result<u64> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        match self.log.entry(self.region_id, index)? {
            Some(entry) => Ok(entry.term),
            None => Err(rutile_kv_engine::Error::Corruption(format!(
                "{}: entry {index} of region {} is missing",
                self.log.dir().display(),
                self.region_id
            ))),
        }
    }

    /// Reads entries from disk, starting at `low`, and at least one.
    fn read(&self, low: u64, high: u64, max_size: u64) -> Result<Vec<Entry>> {
        let bytes_max = usize::try_from(max_size).ok();
        let entries = self
            .log
            .entries(self.region_id, low, high, bytes_max)
            .map_err(|error| self.read_failed(error))?;
        if entries.first().is_none_or(|e| e.index != low) {
            return Err(Error::Store(StorageError::Unavailable));
        }
        Ok(entries)
    }

    /// Like [`PeerStorage::read`], but fails with `LogTemporarilyUnavailable` if the read is not due.
    fn read_paced(&self, pacer: &Pacer, low: u64, high: u64, max_size: u64) -> Result<Vec<Entry>> {
        if !pacer.delay().is_zero() {
            let left = self.catch_up.unpaced_reads.get().checked_sub(1);
            self.catch_up
                .unpaced_reads
                .set(left.ok_or(Error::Store(StorageError::LogTemporarilyUnavailable))?);
        }
        let start = pacer.now();
        let entries = self.read(low, high.min(low + APPEND_ENTRIES_MAX), max_size)?;
        // Small entries cost time rather than bytes. Doubling it leaves half of the thread to other work.
        let cost_min = (pacer.now().saturating_sub(start) * 2).min(READ_COST_MAX);
        pacer.charge(entries.iter().map(entry_size).sum(), cost_min);
        Ok(entries)
    }

    fn cached(&self, index: u64) -> Option<&Entry> {
        let first = self.cache.front()?.index;
        self.cache.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// Stops the store after a failed read of the log, and returns the error for Raft. Raft panics on it, so
    /// the failure must be recorded first.
    fn read_failed(&self, error: rutile_kv_engine::Error) -> Error {
        self.engine.fail(error.clone());
        Error::Store(StorageError::Other(Box::new(error)))
    }
}

impl Storage for PeerStorage {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last_index + 1,
            "entries up to {high} requested from a log that ends at {}",
            self.last_index
        );
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let cached_from = self.cache.front().map_or(high, |e| e.index);
        let mut entries = Vec::new();
        if low < cached_from {
            let end = high.min(cached_from);
            // Only appends to followers can be postponed.
            entries = match &self.catch_up.pacer {
                Some(pacer) if context.can_async() => {
                    // The store is stopping after a failed read, and Raft need not panic.
                    self.read_paced(pacer, low, end, max_size).map_err(|error| match error {
                        Error::Store(StorageError::Other(_)) => {
                            Error::Store(StorageError::LogTemporarilyUnavailable)
                        }
                        error => error,
                    })?
                }
                _ => self.read(low, end, max_size)?,
            };
        }
        let mut size: u64 = entries.iter().map(entry_size).sum();
        let mut index = low + entries.len() as u64;
        while index < high && index >= cached_from {
            let Some(entry) = self.cached(index) else { break };
            size += entry_size(entry);
            if size > max_size && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
            index += 1;
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.last_index {
            return Ok(self.last_term);
        }
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index < self.truncated.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last_index {
            return Err(Error::Store(StorageError::Unavailable));
        }
        if let Some(entry) = self.cached(index) {
            return Ok(entry.term);
        }
        let (index_read, term) = self.catch_up.term_read.get();
        if index == index_read {
            return Ok(term);
        }
        let term = self.stored_term(index).map_err(|error| self.read_failed(error))?;
        if index <= self.hard_state.commit {
            self.catch_up.term_read.set((index, term));
        }
        Ok(term)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.truncated.index + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last_index)
    }

    /// Taking an engine snapshot is cheap; its data is read while it is being sent.
    fn snapshot(&self, request_index: u64, to: u64) -> Result<Snapshot> {
        // Raft would panic on any other error, and the engine has reported a failed read itself.
        match SnapshotSource::take(&self.engine, self.region_id) {
            Ok(Some((source, snapshot))) if snapshot.get_metadata().index >= request_index => {
                let mut snapshots = self.snapshots.lock();
                snapshots.retain(|(peer_id, _)| *peer_id != PeerId(to));
                snapshots.push((PeerId(to), source));
                Ok(snapshot)
            }
            _ => Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable)),
        }
    }
}

fn entry_size(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + 24) as u64
}

#[cfg(test)]
mod tests {
    use rutile_kv_engine::config::{EngineConfig, RaftLogConfig};

    use super::*;
    use crate::clock::MonotonicClock;

    #[test]
    fn reads_for_followers_are_paced_unless_commits_wait() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(&dir.path().join("db"), &EngineConfig::default()).unwrap();
        let log = RaftLog::open(&dir.path().join("raft"), &RaftLogConfig::default()).unwrap();
        let region = metapb::Region { id: 2, ..Default::default() };
        let entries: Vec<Entry> =
            (6..10).map(|index| Entry { index, term: 6, ..Default::default() }).collect();
        let mut batch = log.batch();
        batch.append(region.id(), &entries).unwrap();
        log.write(&mut batch, true).unwrap();
        let mut storage = PeerStorage::load(engine, log, &region, 8).unwrap();
        // The clock is frozen, and a byte costs a second.
        storage.set_pacer(Arc::new(Pacer::new(MonotonicClock::manual(Arc::default()), 1)));
        let is_read = |storage: &PeerStorage, is_for_follower: bool| {
            let context = GetEntriesContext::empty(is_for_follower);
            match storage.entries(6, 10, u64::MAX, context) {
                Ok(read) => read.len() == entries.len(),
                Err(Error::Store(StorageError::LogTemporarilyUnavailable)) => false,
                Err(error) => panic!("{error}"),
            }
        };
        assert!(is_read(&storage, true));
        assert!(!is_read(&storage, true));
        assert!(is_read(&storage, false));

        storage.on_leader_tick(8, 1);
        assert!(!is_read(&storage, true), "the commit index has advanced");
        storage.on_leader_tick(8, 1);
        assert!(is_read(&storage, true));
        assert!(!is_read(&storage, true), "each member gets one read");
        storage.on_leader_tick(9, 1);
        storage.on_leader_tick(9, 1);
        assert!(!is_read(&storage, true), "everything is committed");
    }
}
