//! The transaction scheduler: the path that all commands share, from latches to the replicated write.
//! Counterpart of TiKV's `TxnScheduler`.

pub mod blocking;
pub mod deferred_commit;
pub(crate) mod detached;
mod handover;
mod lock_tracker;
pub mod locking;
pub mod pipeline;
mod push_pauses;
pub(crate) mod quiet;
pub mod resolved_ts;
pub mod store_rpc;
pub mod test_kv;

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use rutile_kv_engine::{Cf, in_unit_tests};
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_kv_raftstore::sim_hooks::{self, Bug};
use rutile_kv_raftstore::{Modify, RaftKv, RegionSnapshot, WriteData};
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb;

use self::deferred_commit::decided_records;
use self::detached::Detached;
use self::handover::LockHandover;
use self::locking::{RangeLockManager, RangeLocks};
use self::pipeline::{PendingWrites, Predecessors};
use self::push_pauses::PushPauses;
use self::resolved_ts::{ResolvedTs, Resolver};
use self::store_rpc::StoreRpc;
use super::actions::reader::CommandReader;
use super::cache_fill::CacheFiller;
use super::error::{Error, Result};
use super::lock_manager::concurrency::{ConcurrencyManager, InFlightLocks};
use super::lock_manager::latch::{LatchGuard, Latches};
use super::lock_manager::lock_wait::LockWaitQueues;
use super::lock_manager::memory_locks::MemoryLocks;
use super::lock_manager::range_latch::{RangeLatchGuard, RangeLatches};
use super::lock_manager::span::KeySpan;
use crate::mvcc::key::Key;
use crate::mvcc::reader::MvccReader;
use crate::mvcc::txn::{MemoryLockChange, MvccTxn, SharedLockChange, TxnChanges, merge_shared_locks};
use crate::mvcc::version_cache::VersionCaches;
use crate::timestamps::{StoreTimestamps, TimestampSource};

/// Maximum number of pages of incremental scans that run at the same time.
const FEED_SCANS_MAX: usize = 4;

struct Inner {
    raft: Arc<dyn RaftKv>,
    timestamps: Arc<StoreTimestamps>,
    concurrency: ConcurrencyManager,
    latches: Latches,
    range_latches: RangeLatches,
    /// The latches of [`Scheduler::resolution_turn`].
    resolutions: Latches,
    pending: Arc<PendingWrites>,
    lock_wait: LockWaitQueues,
    memory_locks: MemoryLocks,
    range_locks: RangeLockManager,
    push_pauses: PushPauses,
    resolver: Resolver,
    feed_scans: tokio::sync::Semaphore,
    store_rpc: Arc<OnceLock<Arc<dyn StoreRpc>>>,
    version_caches: Arc<VersionCaches>,
    cache_filler: CacheFiller,
}

/// Latches the keys of write commands and replicates their changes. It also gives the functions in
/// [`commands`](crate::commands) access to the components of the transaction layer. Cheap to clone.
#[derive(Clone)]
pub struct Scheduler(Arc<Inner>);

/// The latches of a command.
type HeldLatches = (RangeLatchGuard, LatchGuard);

/// The commits whose versions a command sees although they are not applied. It waits for the others.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unapplied {
    None,
    /// [Deferred commits](deferred_commit), unless the command latches a range.
    Decided,
    /// Those, and [pipelined commits](pipeline).
    DecidedAndPipelined,
}

/// A write command that holds its latches and snapshot but has not yet written.
pub struct LatchedCommand {
    latches: HeldLatches,
    /// The encoded range that the command has latched besides its keys. Only unit tests record it.
    latched_range: Option<Box<KeySpan>>,
    released_ranges: RangeLocks,
    predecessors: Predecessors,
    /// The command's reader.
    pub reader: CommandReader,
}

impl LatchedCommand {
    /// Returns the snapshot that was taken after the latches were acquired.
    pub(crate) fn snapshot(&self) -> &RegionSnapshot {
        self.reader.snapshot()
    }

    /// Checks that the command has latched every key that it changes.
    fn assert_latched(&self, changes: &TxnChanges) {
        let stored = changes.modifies.iter().filter_map(|modify| match modify {
            Modify::Put(Cf::Lock, key, _) | Modify::Delete(Cf::Lock, key) => Some(&key[..]),
            Modify::Put(_, version, _) | Modify::Delete(_, version) | Modify::DeleteVersions(version) => {
                Some(&version[..version.len() - size_of::<Timestamp>()])
            }
            Modify::DeleteRange(..) => None,
        });
        let in_memory = changes.memory.iter().map(|change| match change {
            MemoryLockChange::Put(key, _) | MemoryLockChange::Remove(key, _) => key.encoded(),
        });
        for key in stored.chain(in_memory).chain(changes.shared.iter().map(|change| change.key.encoded())) {
            let is_in_range = self.latched_range.as_ref().is_some_and(|range| range.contains(key));
            assert!(
                self.latches.1.holds(key) || is_in_range,
                "{} is changed without its latch",
                key.escape_ascii()
            );
        }
    }
}

/// Returns a context that only the leader accepts.
fn for_leader(ctx: &kvrpcpb::Context) -> Cow<'_, kvrpcpb::Context> {
    if ctx.replica_read || ctx.stale_read {
        Cow::Owned(kvrpcpb::Context { replica_read: false, stale_read: false, ..ctx.clone() })
    } else {
        Cow::Borrowed(ctx)
    }
}

/// Returns the keys that need latches of their own besides the latch on a raw `range`.
fn outside<'a>(
    keys: impl Iterator<Item = &'a Key> + Clone,
    range: Option<&KeySpan>,
) -> impl Iterator<Item = &'a Key> + Clone {
    keys.filter(move |key| range.is_none_or(|range| !range.contains(key.raw())))
}

/// Copies the routing fields of a context and sets its term.
fn write_context(ctx: &kvrpcpb::Context, term: u64) -> kvrpcpb::Context {
    kvrpcpb::Context {
        region_id: ctx.region_id,
        region_epoch: ctx.region_epoch,
        peer: ctx.peer,
        term,
        ..kvrpcpb::Context::default()
    }
}

impl Scheduler {
    /// Creates a scheduler on top of `raft`.
    #[must_use]
    pub fn new(raft: Arc<dyn RaftKv>, timestamps: Arc<dyn TimestampSource>) -> Self {
        let memory_locks = MemoryLocks::default();
        raft.observe(Arc::new(memory_locks.clone()));
        let lock_wait = LockWaitQueues::default();
        raft.observe(Arc::new(lock_wait.clone()));
        let version_caches = Arc::<VersionCaches>::default();
        let cache_filler = CacheFiller::new(Arc::clone(&raft), Arc::clone(&version_caches));
        let concurrency = ConcurrencyManager::default();
        let timestamps = Arc::new(StoreTimestamps::new(timestamps, concurrency.clone()));
        let store_rpc = Arc::new(OnceLock::new());
        let range_locks = RangeLockManager {
            raft: Arc::clone(&raft),
            timestamps: Arc::clone(&timestamps),
            memory_locks: memory_locks.clone(),
            lock_wait: lock_wait.clone(),
        };
        let resolver = Resolver {
            raft: Arc::clone(&raft),
            timestamps: Arc::clone(&timestamps),
            concurrency: concurrency.clone(),
            memory_locks: memory_locks.clone(),
            store_rpc: Arc::clone(&store_rpc),
            state: Arc::default(),
        };
        let inner = Arc::new(Inner {
            raft,
            timestamps,
            concurrency,
            latches: Latches::default(),
            range_latches: RangeLatches::default(),
            resolutions: Latches::default(),
            pending: Arc::default(),
            lock_wait,
            memory_locks,
            range_locks,
            push_pauses: PushPauses::default(),
            resolver,
            feed_scans: tokio::sync::Semaphore::new(FEED_SCANS_MAX),
            store_rpc,
            version_caches,
            cache_filler,
        });
        inner.raft.observe(Arc::new(LockHandover::new(&inner)));
        Scheduler(inner)
    }

    /// Sets the RPC client for other stores.
    ///
    /// # Panics
    ///
    /// Panics if called twice.
    pub fn set_store_rpc(&self, store_rpc: Arc<dyn StoreRpc>) {
        assert!(self.0.store_rpc.set(store_rpc).is_ok(), "the store RPC client is already set");
    }

    /// Returns the RPC client for other stores, if it is set.
    #[must_use]
    pub fn store_rpc(&self) -> Option<&Arc<dyn StoreRpc>> {
        self.0.store_rpc.get()
    }

    /// Returns the resolved timestamp state used by stale reads.
    #[must_use]
    pub fn resolved_ts(&self) -> &ResolvedTs {
        &self.0.resolver.state
    }

    /// Returns the component that advances the resolved timestamps.
    #[must_use]
    pub fn resolver(&self) -> &Resolver {
        &self.0.resolver
    }

    /// Returns the component that allocates and validates timestamps.
    #[must_use]
    pub fn timestamps(&self) -> &StoreTimestamps {
        &self.0.timestamps
    }

    /// Returns the component that takes and releases range locks.
    #[must_use]
    pub fn range_locks(&self) -> &RangeLockManager {
        &self.0.range_locks
    }

    /// Returns the permits for the pages of the change feeds' incremental scans.
    pub(super) fn feed_scans(&self) -> &tokio::sync::Semaphore {
        &self.0.feed_scans
    }

    /// Returns the replication layer.
    #[must_use]
    pub fn raft(&self) -> &Arc<dyn RaftKv> {
        &self.0.raft
    }

    /// Returns the concurrency manager, which tracks `max_ts` and in-flight locks.
    #[must_use]
    pub fn concurrency(&self) -> &ConcurrencyManager {
        &self.0.concurrency
    }

    /// Returns the version caches.
    #[must_use]
    pub fn version_caches(&self) -> &Arc<VersionCaches> {
        &self.0.version_caches
    }

    /// Returns the filler of the version caches.
    pub(crate) fn cache_filler(&self) -> &CacheFiller {
        &self.0.cache_filler
    }

    /// Returns the lock wait queues.
    #[must_use]
    pub fn lock_wait(&self) -> &LockWaitQueues {
        &self.0.lock_wait
    }

    /// Returns the in-memory pessimistic locks.
    #[must_use]
    pub fn memory_locks(&self) -> &MemoryLocks {
        &self.0.memory_locks
    }

    /// Returns the transactions that readers may not push for the moment.
    pub(crate) fn push_pauses(&self) -> &PushPauses {
        &self.0.push_pauses
    }

    /// Takes a leader snapshot, on the caller's thread if the lease is valid. Reads use `read_snapshot`
    /// instead.
    ///
    /// # Errors
    ///
    /// Fails with a region error if this peer is not the leader or the request is stale.
    pub async fn snapshot(&self, ctx: &kvrpcpb::Context) -> Result<RegionSnapshot> {
        match self.try_snapshot(ctx) {
            Err(Error::MustWait) => Ok(self.0.raft.snapshot(&for_leader(ctx)).await?),
            result => result,
        }
    }

    /// Like [`Scheduler::snapshot`], but fails with `MustWait` unless the lease is valid.
    pub(crate) fn try_snapshot(&self, ctx: &kvrpcpb::Context) -> Result<RegionSnapshot> {
        Ok(self.0.raft.try_snapshot(&for_leader(ctx)).ok_or(Error::MustWait)??)
    }

    /// Acquires the latches of `keys`, then takes a snapshot that includes all earlier writes to them.
    ///
    /// # Errors
    ///
    /// Fails with a region error if no leader snapshot can be taken or a key is outside the region.
    pub async fn start<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
    ) -> Result<LatchedCommand> {
        self.latch(ctx, keys, None, None, Unapplied::None).await
    }

    /// Like `start`, but the reader sees [decided locks](deferred_commit) as versions. If `is_pipelined`, it does
    /// not wait for [pending commits](pipeline) either, and the reader sees their versions.
    ///
    /// # Errors
    ///
    /// Fails with a region error if no leader snapshot can be taken or a key is outside the region.
    pub fn start_pipelined<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
        is_pipelined: bool,
    ) -> impl Future<Output = Result<LatchedCommand>> {
        let unapplied = if is_pipelined { Unapplied::DecidedAndPipelined } else { Unapplied::Decided };
        self.latch(ctx, keys, None, None, unapplied)
    }

    /// Like `start`, but also excludes all other commands from a raw `range`.
    ///
    /// # Errors
    ///
    /// Fails with a region error if no leader snapshot can be taken or a key is outside the region.
    pub async fn start_with_range<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
        range: Option<KeySpan>,
    ) -> Result<LatchedCommand> {
        self.latch(ctx, keys, range, None, Unapplied::None).await
    }

    /// Like [`Scheduler::start_pipelined`] and [`Scheduler::start_with_range`], but fails with `MustWait`
    /// instead of waiting.
    pub(crate) fn try_start(
        &self,
        ctx: &kvrpcpb::Context,
        keys: &[Key],
        range: Option<KeySpan>,
        is_pipelined: bool,
    ) -> Result<LatchedCommand> {
        let single_keys = outside(keys.iter(), range.as_ref());
        let key_latches = self.0.latches.try_acquire(single_keys.clone().map(Key::encoded));
        let key_latches = key_latches.ok_or(Error::MustWait)?;
        let range_latch =
            self.0.range_latches.try_acquire(single_keys.map(Key::raw).cloned().collect(), range.clone());
        let latches = (range_latch.ok_or(Error::MustWait)?, key_latches);
        let predecessors = self.0.pending.of(keys.iter());
        if !predecessors.is_empty() && !is_pipelined {
            return Err(Error::MustWait);
        }
        let snapshot = self.try_snapshot(ctx)?;
        if !predecessors.precede(&snapshot) {
            return Err(Error::MustWait);
        }
        let latched = self.open(ctx, keys.iter(), range.as_ref(), latches, snapshot, predecessors)?;
        if range.is_some() && latched.reader.has_decided() { Err(Error::MustWait) } else { Ok(latched) }
    }

    /// Starts a command that releases, renews or validates range locks. It does not wait for writers, unless
    /// they are in the raw `range`, but a latch on the region excludes it.
    ///
    /// # Errors
    ///
    /// Fails with a region error if no leader snapshot can be taken or a key is outside the region.
    pub async fn start_with_range_locks<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
        range: Option<KeySpan>,
        locks: &RangeLocks,
    ) -> Result<LatchedCommand> {
        let first_key = locks.hull.as_ref().map(|hull| hull.start.clone());
        self.latch(ctx, keys, range, first_key, Unapplied::Decided).await
    }

    /// Takes the latches and the snapshot. `extra_key` conflicts only with range latches.
    async fn latch<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
        range: Option<KeySpan>,
        extra_key: Option<bytes::Bytes>,
        unapplied: Unapplied,
    ) -> Result<LatchedCommand> {
        let single_keys = outside(keys.clone(), range.as_ref());
        let key_latches = self.0.latches.acquire(single_keys.clone().map(Key::encoded)).await;
        let raw_keys = single_keys.map(Key::raw).cloned().chain(extra_key).collect();
        let mut latches = (self.0.range_latches.acquire(raw_keys, range.clone()).await, key_latches);
        loop {
            let predecessors = self.0.pending.of(keys.clone());
            if predecessors.is_empty() || unapplied == Unapplied::DecidedAndPipelined {
                let snapshot = self.snapshot(ctx).await?;
                if predecessors.precede(&snapshot) {
                    let latched =
                        self.open(ctx, keys.clone(), range.as_ref(), latches, snapshot, predecessors)?;
                    let sees_decided = unapplied != Unapplied::None && range.is_none();
                    if sees_decided || !latched.reader.has_decided() {
                        return Ok(latched);
                    }
                    latches = Box::pin(self.log_decided_locks(ctx, latched)).await?;
                    continue;
                }
            }
            Box::pin(self.0.pending.drain(keys.clone())).await;
        }
    }

    /// Opens the reader of a command that has its latches and its snapshot.
    fn open<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone,
        range: Option<&KeySpan>,
        latches: HeldLatches,
        snapshot: RegionSnapshot,
        predecessors: Predecessors,
    ) -> Result<LatchedCommand> {
        if let Some(key) = keys.clone().find(|key| !snapshot.contains(key.encoded())) {
            return Err(key_not_in_region(key.raw(), snapshot.region()).into());
        }
        let view = self.0.memory_locks.view(snapshot.region(), snapshot.term());
        self.0.range_locks.expire_ranges(&view);
        let cache = self.0.version_caches.get(ctx.region_id());
        let cache = cache.filter(|known| self.0.raft.check_cached_read(ctx, &**known).is_some());
        let cache = cache.map(|known| known.view(ctx));
        let mvcc = MvccReader::new(snapshot).with_cache(cache);
        let mut pending = predecessors.records();
        if view.has_decisions() {
            pending.extend(decided_records(&view, &mvcc, keys, range)?);
        }
        let mvcc = mvcc.with_pending(pending);
        Ok(LatchedCommand {
            latches,
            latched_range: range.filter(|_| in_unit_tests!()).map(|range| Box::new(range.encoded())),
            released_ranges: RangeLocks::default(),
            predecessors,
            reader: CommandReader::new(mvcc, view, self.0.lock_wait.clone()),
        })
    }

    /// Waits until no other request is resolving a page of a transaction's locks in a region. The caller must
    /// hold no latch.
    pub(crate) async fn resolution_turn(&self, region: RegionId, start_ts: Timestamp) -> LatchGuard {
        let name = [region.get().to_be_bytes(), start_ts.0.to_be_bytes()].concat();
        self.0.resolutions.acquire(std::iter::once(name.as_slice())).await
    }

    /// Returns whether a command is in flight in a raw range.
    #[must_use]
    pub fn is_range_busy(&self, range: &KeySpan) -> bool {
        self.0.range_latches.is_busy(range)
    }

    /// Returns a reader without acquiring latches, for commands that scan first and latch later.
    ///
    /// # Errors
    ///
    /// Fails with a region error if no leader snapshot can be taken.
    pub async fn unlatched_reader(&self, ctx: &kvrpcpb::Context) -> Result<CommandReader> {
        let snapshot = self.snapshot(ctx).await?;
        let view = self.0.memory_locks.view(snapshot.region(), snapshot.term());
        Ok(CommandReader::new(MvccReader::new(snapshot), view, self.0.lock_wait.clone()))
    }

    /// Writes the command's changes, together with the region's [deferred commits](deferred_commit).
    ///
    /// # Cancel safety
    ///
    /// The write completes even if the caller is cancelled. Latches and in-flight locks are held until it is
    /// applied.
    ///
    /// # Errors
    ///
    /// Fails with a region error if the write is rejected or undetermined, or if existing shared locks cannot
    /// be read.
    pub async fn finish(
        &self,
        ctx: &kvrpcpb::Context,
        latched: LatchedCommand,
        txn: MvccTxn,
        in_flight: Option<InFlightLocks>,
    ) -> Result<()> {
        if in_unit_tests!() {
            latched.assert_latched(txn.changes());
        }
        let view = latched.reader.memory().clone();
        let term = latched.snapshot().term();
        let disk_level_max = txn.changes().disk_level_max(ctx.disk_full_opt());
        let TxnChanges { mut modifies, mut shared, memory, released, .. } = txn.into_changes();
        let mut added = Vec::new();
        let mut removed = Vec::new();
        for change in memory {
            match change {
                MemoryLockChange::Put(key, lock) => {
                    let start_ts = lock.start_ts;
                    if view.put([(&key, &lock)]) {
                        added.push((key, start_ts));
                        continue;
                    }
                    // An older in-memory lock would hide the persisted one.
                    removed.push((key.clone(), start_ts));
                    if lock.shared {
                        shared.push(SharedLockChange { key, start_ts, lock: Some(lock) });
                    } else {
                        let encoded = bytes::Bytes::copy_from_slice(key.encoded());
                        modifies.push(Modify::Put(Cf::Lock, encoded, lock.to_bytes().into()));
                    }
                }
                MemoryLockChange::Remove(key, start_ts) => removed.push((key, start_ts)),
            }
        }
        let merged =
            if shared.is_empty() { Ok(Vec::new()) } else { merge_shared_locks(&latched.reader, shared) };
        let writes = merged.as_ref().is_ok_and(|merged| !merged.is_empty() || !modifies.is_empty());
        let omits_records = in_unit_tests!() && sim_hooks::is_injected(Bug::OverwriteDecidedLock);
        let carried = if writes && !omits_records { self.carried_records(ctx, &latched) } else { None };
        let LatchedCommand { latches, released_ranges, reader, .. } = latched;
        drop(reader);
        let this = self.clone();
        let release = move |written: bool| {
            for (key, start_ts) in if written { &removed } else { &added } {
                view.remove(key.encoded(), *start_ts);
            }
            drop(in_flight);
            if written {
                this.0.range_locks.release_ranges(&view, &released_ranges);
                this.0.lock_wait.on_keys_released(&released);
            }
            drop(latches);
        };
        match merged {
            Ok(merged) => modifies.extend(merged),
            Err(e) => {
                release(false);
                return Err(e.into());
            }
        }
        if modifies.is_empty() {
            release(true);
            return Ok(());
        }
        if let Some(carried) = &carried {
            modifies = carried.before(modifies);
        }
        let ctx = write_context(ctx, term);
        let raft = self.0.raft.clone();
        let write = Detached::new(async move {
            let result = raft.write(&ctx, WriteData { modifies, disk_level_max }).await;
            if let Some(carried) = carried.filter(|_| result.is_ok()) {
                carried.on_applied();
            }
            release(result.is_ok());
            result
        });
        Ok(write.await?)
    }

    /// Like [`Scheduler::finish`], for a command that releases nothing. Fails with `MustWait`, and changes
    /// nothing, if its changes must be replicated.
    pub(crate) fn try_finish(&self, latched: &LatchedCommand, txn: &MvccTxn) -> Result<()> {
        if in_unit_tests!() {
            latched.assert_latched(txn.changes());
        }
        let locks = txn.changes().memory.iter().filter_map(|change| match change {
            MemoryLockChange::Put(key, lock) => Some((key, lock)),
            MemoryLockChange::Remove(..) => None,
        });
        let is_done = txn.is_empty() || (txn.only_sets_memory_locks() && latched.reader.memory().put(locks));
        if is_done { Ok(()) } else { Err(Error::MustWait) }
    }

    /// Runs a simple command: acquires latches, takes a snapshot, calls `action` and writes its changes.
    ///
    /// # Errors
    ///
    /// Fails with the error of `action`, or with a region error.
    pub async fn run<R>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: &[Key],
        action: impl FnOnce(&mut MvccTxn, &mut CommandReader) -> Result<R>,
    ) -> Result<R> {
        let mut latched = self.start(ctx, keys.iter()).await?;
        let mut txn = MvccTxn::new();
        let reply = action(&mut txn, &mut latched.reader);
        latched.reader.memory().check_current()?;
        let reply = reply?;
        if !txn.is_empty() {
            self.finish(ctx, latched, txn, None).await?;
        }
        Ok(reply)
    }
}
