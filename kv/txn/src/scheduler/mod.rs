//! The transaction scheduler: the path that all commands share, from latches to the replicated write.
//! Counterpart of TiKV's `TxnScheduler`.

pub mod blocking;
pub(crate) mod detached;
mod handover;
mod lock_tracker;
pub mod locking;
pub mod pd_clock;
pub mod pipeline;
mod push_pauses;
pub(crate) mod quiet;
pub mod resolved_ts;
pub mod store_rpc;
pub mod test_kv;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use dashmap::DashMap;
use rutile_kv_engine::{Cf, in_unit_tests};
use rutile_kv_raftstore::pd_client::{self, PdClient};
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_kv_raftstore::{Modify, RaftKv, RegionSnapshot, WriteData};
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::{errorpb, kvrpcpb};

use self::detached::Detached;
use self::handover::LockHandover;
use self::locking::RangeLocks;
use self::pd_clock::PdClock;
use self::pipeline::{PendingWrites, Predecessors};
use self::push_pauses::PushPauses;
use self::resolved_ts::ResolvedTs;
use self::store_rpc::StoreRpc;
use super::actions::reader::CommandReader;
use super::cache_fill::CacheFiller;
use super::error::{Error, Result};
use super::lock_manager::concurrency::{ConcurrencyManager, InFlightLocks};
use super::lock_manager::latch::{LatchGuard, Latches};
use super::lock_manager::lock_wait::LockWaitQueues;
use super::lock_manager::memory_locks::{MemoryLocks, RegionView};
use super::lock_manager::range_latch::{RangeLatchGuard, RangeLatches};
use super::lock_manager::span::KeySpan;
use crate::mvcc::key::Key;
use crate::mvcc::reader::MvccReader;
use crate::mvcc::txn::{MemoryLockChange, MvccTxn, SharedLockChange, TxnChanges, merge_shared_locks};
use crate::mvcc::version_cache::VersionCaches;

/// Maximum amount by which a client's timestamp may exceed the estimate of PD's clock, which can lag by this
/// much.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(100);

/// A source of fresh timestamps.
#[async_trait]
pub trait TimestampSource: Send + Sync + 'static {
    /// Returns a timestamp larger than all earlier ones.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    async fn timestamp(&self) -> pd_client::Result<Timestamp>;
}

/// A timestamp source backed by PD.
pub struct PdTimestamps(pub Arc<dyn PdClient>);

#[async_trait]
impl TimestampSource for PdTimestamps {
    async fn timestamp(&self) -> pd_client::Result<Timestamp> {
        self.0.timestamp().await
    }
}

/// Maximum number of pages of incremental scans that run at the same time.
const FEED_SCANS_MAX: usize = 4;

struct Inner {
    raft: Arc<dyn RaftKv>,
    timestamps: Arc<dyn TimestampSource>,
    pd_clock: PdClock,
    concurrency: ConcurrencyManager,
    latches: Latches,
    range_latches: RangeLatches,
    /// The latches of [`Scheduler::resolution_turn`].
    resolutions: Latches,
    pending: Arc<PendingWrites>,
    lock_wait: LockWaitQueues,
    memory_locks: MemoryLocks,
    push_pauses: PushPauses,
    /// For each region, the term and epoch version at which `max_ts` was raised above all reads served
    /// elsewhere.
    max_ts_synced: DashMap<RegionId, (u64, u64), ahash::RandomState>,
    /// The GC safe point. Versions needed only by earlier reads may be gone.
    safe_point: AtomicU64,
    resolved: ResolvedTs,
    feed_scans: tokio::sync::Semaphore,
    store_rpc: OnceLock<Arc<dyn StoreRpc>>,
    version_caches: Arc<VersionCaches>,
    cache_filler: CacheFiller,
}

/// Runs transactional commands on a store. Cheap to clone.
#[derive(Clone)]
pub struct Scheduler(Arc<Inner>);

/// A write command that holds its latches and snapshot but has not yet written.
pub struct LatchedCommand {
    latches: (RangeLatchGuard, LatchGuard),
    /// The encoded range that the command has latched besides its keys. Only unit tests record it.
    latched_range: Option<Box<KeySpan>>,
    view: RegionView,
    snapshot: RegionSnapshot,
    released_ranges: RangeLocks,
    predecessors: Predecessors,
    /// The command's reader.
    pub reader: CommandReader,
}

impl LatchedCommand {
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

fn future_timestamp(ts: Timestamp) -> Error {
    Error::InvalidRequest(format!("timestamp {ts} is in the future"))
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
        let inner = Arc::new(Inner {
            raft,
            timestamps,
            pd_clock: PdClock::default(),
            concurrency: ConcurrencyManager::default(),
            latches: Latches::default(),
            range_latches: RangeLatches::default(),
            resolutions: Latches::default(),
            pending: Arc::default(),
            lock_wait,
            memory_locks,
            push_pauses: PushPauses::default(),
            max_ts_synced: DashMap::default(),
            safe_point: AtomicU64::new(0),
            resolved: ResolvedTs::default(),
            feed_scans: tokio::sync::Semaphore::new(FEED_SCANS_MAX),
            store_rpc: OnceLock::new(),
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
        &self.0.resolved
    }

    /// Returns the permits for the pages of the change feeds' incremental scans.
    pub(super) fn feed_scans(&self) -> &tokio::sync::Semaphore {
        &self.0.feed_scans
    }

    /// Allocates a fresh timestamp.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    pub async fn timestamp(&self) -> pd_client::Result<Timestamp> {
        let ts = self.0.timestamps.timestamp().await?;
        self.0.pd_clock.observe(ts);
        Ok(ts)
    }

    /// Returns an estimate of the physical time of PD's timestamps, or 0 before the first [`Scheduler::timestamp`].
    #[must_use]
    pub fn pd_now_ms(&self) -> u64 {
        self.0.pd_clock.now_ms()
    }

    /// Updates the estimate of PD's clock from a timestamp allocated elsewhere.
    #[cfg(test)]
    pub fn observe_pd_timestamp(&self, ts: Timestamp) {
        self.0.pd_clock.observe(ts);
    }

    /// Allocates a timestamp that a command requires. A failure becomes a retryable region error.
    pub(crate) async fn required_timestamp(&self) -> Result<Timestamp> {
        let failed = |e| errorpb::Error {
            message: format!("failed to get a timestamp from the placement driver: {e}"),
            stale_command: Some(errorpb::StaleCommand {}),
            ..errorpb::Error::default()
        };
        Ok(self.timestamp().await.map_err(failed)?)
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

    /// Returns the latest GC safe point known to this store.
    #[must_use]
    pub fn safe_point(&self) -> Timestamp {
        Timestamp(self.0.safe_point.load(Ordering::SeqCst))
    }

    /// Raises the GC safe point. It never decreases.
    pub fn raise_safe_point(&self, safe_point: Timestamp) {
        self.0.safe_point.fetch_max(safe_point.0, Ordering::SeqCst);
    }

    /// Validates the timestamp of a read or of a transaction's lock request against the GC safe point. A read
    /// must call this after taking its snapshot, because versions are only removed after the safe point is
    /// raised.
    ///
    /// # Errors
    ///
    /// Fails with `BelowSafePoint` if the versions at `ts` may be gone.
    pub fn check_safe_point(&self, ts: Timestamp) -> Result<()> {
        let safe_point = self.safe_point();
        if ts >= safe_point { Ok(()) } else { Err(Error::BelowSafePoint { ts, safe_point }) }
    }

    /// Raises `max_ts` to a client's timestamp, so that commit timestamps derived later on this store are
    /// larger.
    ///
    /// Future timestamps are rejected, because they would push commits into the future, where no reader sees
    /// them yet.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if `ts` is in the future, or with a region error if PD is unavailable.
    pub async fn observe_ts(&self, ts: Timestamp) -> Result<()> {
        if ts != Timestamp::MAX && ts > self.0.concurrency.max_ts() {
            if !self.0.pd_clock.has_reached(ts, CLOCK_TOLERANCE) {
                self.required_timestamp().await?;
                if !self.0.pd_clock.has_reached(ts, CLOCK_TOLERANCE) {
                    return Err(future_timestamp(ts));
                }
            }
            self.0.concurrency.update_max_ts(ts);
        }
        Ok(())
    }

    /// Checks that PD's timestamps have reached that of an untrusted caller. Unlike [`Self::observe_ts`],
    /// this trusts no estimate, so it asks PD unless the store has seen a later timestamp. It waits for a
    /// timestamp that is only slightly ahead, as one derived from the caller's own clock may be.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if `ts` is in the future, or with a region error if PD is unavailable.
    pub async fn check_issued(&self, ts: Timestamp) -> Result<()> {
        if ts == Timestamp::MAX || self.0.pd_clock.has_issued(ts) {
            return Ok(());
        }
        let mut now = self.required_timestamp().await?;
        let ahead = Duration::from_millis(ts.physical_ms().saturating_sub(now.physical_ms()) + 1);
        if ts > now && ahead <= CLOCK_TOLERANCE {
            tokio::time::sleep(ahead).await;
            now = self.required_timestamp().await?;
        }
        if ts <= now { Ok(()) } else { Err(future_timestamp(ts)) }
    }

    /// Takes a leader snapshot, on the caller's thread if the lease is valid. Reads use `read_snapshot`
    /// instead.
    ///
    /// # Errors
    ///
    /// Fails with a region error if this peer is not the leader or the request is stale.
    pub async fn snapshot(&self, ctx: &kvrpcpb::Context) -> Result<RegionSnapshot> {
        let leader_only;
        let ctx = if ctx.replica_read || ctx.stale_read {
            leader_only = kvrpcpb::Context { replica_read: false, stale_read: false, ..ctx.clone() };
            &leader_only
        } else {
            ctx
        };
        match self.0.raft.try_snapshot(ctx) {
            Some(result) => Ok(result?),
            None => Ok(self.0.raft.snapshot(ctx).await?),
        }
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
        self.latch(ctx, keys, None, None, false).await
    }

    /// Like `start`. If `is_pipelined`, it does not wait for [pending commits](pipeline), and the reader sees their
    /// versions.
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
        self.latch(ctx, keys, None, None, is_pipelined)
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
        self.latch(ctx, keys, range, None, false).await
    }

    /// Starts a command that releases, renews or validates range locks. It does not wait for writers, but a latch on
    /// the region excludes it.
    ///
    /// # Errors
    ///
    /// Fails with a region error if no leader snapshot can be taken or a key is outside the region.
    pub async fn start_with_range_locks<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
        locks: &RangeLocks,
    ) -> Result<LatchedCommand> {
        let first_key = locks.hull.as_ref().map(|hull| hull.start.clone());
        self.latch(ctx, keys, None, first_key, false).await
    }

    /// Takes the latches and the snapshot. `extra_key` conflicts only with range latches.
    async fn latch<'a>(
        &self,
        ctx: &kvrpcpb::Context,
        keys: impl Iterator<Item = &'a Key> + Clone + Send,
        range: Option<KeySpan>,
        extra_key: Option<bytes::Bytes>,
        is_pipelined: bool,
    ) -> Result<LatchedCommand> {
        let latched_range =
            range.as_ref().filter(|_| in_unit_tests!()).map(|range| Box::new(range.encoded()));
        let key_latches = self.0.latches.acquire(keys.clone().map(Key::encoded)).await;
        let raw_keys = keys.clone().map(Key::raw).cloned().chain(extra_key).collect();
        let latches = (self.0.range_latches.acquire(raw_keys, range).await, key_latches);
        let (snapshot, predecessors) = loop {
            let predecessors = self.0.pending.of(keys.clone());
            if predecessors.is_empty() || is_pipelined {
                let snapshot = self.snapshot(ctx).await?;
                if predecessors.precede(&snapshot) {
                    break (snapshot, predecessors);
                }
            }
            Box::pin(self.0.pending.drain(keys.clone())).await;
        };
        for key in keys {
            if !snapshot.contains(key.encoded()) {
                return Err(key_not_in_region(key.raw(), snapshot.region()).into());
            }
        }
        let view = self.0.memory_locks.view(snapshot.region(), snapshot.term());
        self.expire_ranges(&view);
        let cache = self.0.version_caches.get(ctx.region_id());
        let cache = cache.filter(|known| self.0.raft.check_cached_read(ctx, &**known).is_some());
        let cache = cache.map(|known| known.view(ctx));
        let mvcc = MvccReader::new(snapshot.clone()).with_cache(cache).with_pending(predecessors.records());
        let reader = CommandReader::new(mvcc, view.clone(), self.0.lock_wait.clone());
        Ok(LatchedCommand {
            latches,
            latched_range,
            view,
            snapshot,
            released_ranges: RangeLocks::default(),
            predecessors,
            reader,
        })
    }

    /// Waits until no other request is resolving a page of a transaction's locks in a region. The caller must hold no
    /// latch.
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

    /// Writes the command's changes.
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
        let LatchedCommand { latches, view, snapshot, released_ranges, reader, .. } = latched;
        let disk_level_max = txn.changes().disk_level_max(ctx.disk_full_opt());
        let TxnChanges { mut modifies, mut shared, memory, released, .. } = txn.into_changes();
        let mut added = Vec::new();
        let mut removed = Vec::new();
        for change in memory {
            match change {
                MemoryLockChange::Put(key, lock) => {
                    let start_ts = lock.start_ts;
                    if view.put(&key, lock.clone()) {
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
        let merged = if shared.is_empty() { Ok(Vec::new()) } else { merge_shared_locks(&reader, shared) };
        drop(reader);
        let this = self.clone();
        let release = move |written: bool| {
            for (key, start_ts) in if written { &removed } else { &added } {
                view.remove(key.encoded(), *start_ts);
            }
            drop(in_flight);
            if written {
                this.release_ranges(&view, &released_ranges);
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
        let ctx = write_context(ctx, snapshot.term());
        drop(snapshot);
        let raft = self.0.raft.clone();
        let write = Detached::new(async move {
            let result = raft.write(&ctx, WriteData { modifies, disk_level_max }).await;
            release(result.is_ok());
            result
        });
        Ok(write.await?)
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
        latched.view.check_current()?;
        let reply = reply?;
        if !txn.is_empty() {
            self.finish(ctx, latched, txn, None).await?;
        }
        Ok(reply)
    }

    /// Raises `max_ts` above every read that an earlier leader of these keys served. Must be called, with a
    /// snapshot from the current term, before a commit timestamp is derived from `max_ts`.
    ///
    /// # Errors
    ///
    /// Fails with a region error if PD is unavailable.
    pub async fn sync_max_ts(&self, latched: &LatchedCommand) -> Result<()> {
        let region = latched.snapshot.region();
        let version = region.region_epoch.as_ref().map_or(0, |e| e.version);
        let leadership = (latched.snapshot.term(), version);
        if self.0.max_ts_synced.get(&region.id()).is_some_and(|synced| *synced == leadership) {
            return Ok(());
        }
        let fresh_ts = self.required_timestamp().await?;
        self.0.concurrency.update_max_ts(fresh_ts);
        self.0.max_ts_synced.insert(region.id(), leadership);
        Ok(())
    }
}
