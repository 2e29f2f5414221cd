//! `RaftStore`: starts and stops the replication threads, and implements `RaftKv` for upper layers.

pub mod bootstrap;
mod health;
pub(crate) mod load;
mod progress;
mod proposed_write;
pub mod together;
pub mod traffic;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;
use raft::eraftpb::ConfChangeType;
use rutile_base::supervisor;
use rutile_kv_engine::{Engine, EngineSnapshot, Error, RaftLog, Result};
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::import_sstpb::SstMeta;
use rutile_proto::liveness::STALL;
use rutile_proto::raft_serverpb::{IngestCommand, RaftMessage};
use rutile_proto::{key, kvrpcpb, metapb};
use tokio::sync::{Semaphore, mpsc, oneshot};

use self::load::load_peers;
use self::proposed_write::ProposedWrite;
use super::admin::{handover, split};
use super::api::{
    AppliedRegions, FailureFlag, LockObserver, Modify, PeerStatus, RaftKv, RecordObserver, RegionEvent,
    RegionObserver, RegionResult, WriteCallback, WriteData,
};
use super::apply::{Applier, gc_progress};
use super::clock::MonotonicClock;
use super::command::{self, GcProgress, GcProgressCommand};
use super::context::{RaftRouter, RaftTransport, StoreContext};
use super::disk_state::{DiskLevel, DiskState};
use super::lease::{StoreLeases, lease_duration};
use super::messages::{Callback, PdEvent, RegionTask, StoreMsg};
use super::pacer::Pacer;
use super::region::snapshot::FlowCounter;
use super::registry::{ReadDelegate, RegionHandle, Registry, data_range};
use super::repair::RepairState;
use super::storage::destroyed_ranges;
use super::storage::ingest::{self, IngestedFiles};
use super::store_loop::StoreLoop;
use super::worker::region::RegionWorker;
use super::write_throttle::WriteThrottle;
use super::{RegionSnapshot, region_error, worker};
use crate::backlog::Backlog;
use crate::config::RaftConfig;
use crate::messages::ApplyMsg;
use crate::metrics;
use crate::pd_client::PdClient;

/// Larger proposals take more permits, so that pending proposals are also bounded in bytes.
const BYTES_PER_PERMIT: usize = 8 << 10;
/// Rate at which a store reads its Raft log for followers that catch up.
const LOG_READ_BYTES_PER_SECOND: u64 = 128 << 20;

/// The configuration and dependencies of a `RaftStore`.
pub struct StoreOptions {
    /// The ID of this store.
    pub store_id: StoreId,
    /// The Raft configuration.
    pub config: RaftConfig,
    /// The data engine.
    pub engine: Engine,
    /// The Raft log engine.
    pub raft_log: RaftLog,
    /// The PD client, used for split IDs and heartbeats.
    pub pd: Arc<dyn PdClient>,
    /// The transport to other stores.
    pub transport: Arc<dyn RaftTransport>,
    /// Start time in Unix seconds, sent with store heartbeats.
    pub start_time_s: u32,
}

/// The state machines that drive replication. Each runs on its own thread, or is stepped by the simulator.
pub struct StoreComponents {
    pub loops: Vec<StoreLoop>,
    pub appliers: Vec<Applier>,
    pub region_worker: RegionWorker,
    pub pd_events: mpsc::UnboundedReceiver<PdEvent>,
    pub size_checks: mpsc::UnboundedReceiver<RegionId>,
}

/// The Multi-Raft replication layer of a store.
pub struct RaftStore {
    pub ctx: Arc<StoreContext>,
    pd: Arc<dyn PdClient>,
    /// Proposal permits, one semaphore per store thread.
    permits: Vec<Arc<Semaphore>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    workers: Mutex<Option<worker::Workers>>,
}

impl RaftStore {
    /// Loads all peers and starts the threads. Returns once every single-voter region has become leader and
    /// started its term. Must be called within a tokio runtime, which runs the workers.
    ///
    /// # Errors
    ///
    /// Fails if the persisted state is unreadable or corrupt, or a thread cannot be spawned.
    pub async fn start(options: StoreOptions) -> Result<Arc<Self>> {
        let start_time_s = options.start_time_s;
        let seed = rand::random();
        let assembled =
            tokio::task::spawn_blocking(move || Self::assemble(options, MonotonicClock::system(), seed));
        let assembled = assembled.await.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic()));
        let (store, components) = assembled?;
        let ctx = &store.ctx;
        let engine = &store.ctx.engine;
        let StoreComponents { loops, appliers, region_worker, pd_events, size_checks } = components;
        let mut threads =
            vec![spawn(engine, "store-region", "region-0".to_owned(), move || region_worker.run())?];
        for (i, applier) in appliers.into_iter().enumerate() {
            threads.push(spawn(engine, "store-apply", format!("apply-{i}"), move || applier.run())?);
        }
        threads.extend(start_loops(engine, loops).await?);
        let workers = worker::Workers::start(ctx, &store.pd, pd_events, size_checks, start_time_s)?;
        *store.threads.lock() = threads;
        *store.workers.lock() = Some(workers);
        Ok(Arc::new(store))
    }

    /// Loads all peers and builds the components, without starting threads.
    ///
    /// # Errors
    ///
    /// Fails if the state of a peer cannot be loaded.
    #[expect(clippy::disallowed_methods, reason = "at most one message per region and kind is queued")]
    pub fn assemble(
        options: StoreOptions,
        clock: MonotonicClock,
        seed: u64,
    ) -> Result<(Self, StoreComponents)> {
        let StoreOptions { store_id, config, engine, raft_log, pd, transport, start_time_s: _ } = options;
        let (stores, store_rxs) = channels::<StoreMsg>(config.store_threads);
        let (appliers, apply_rxs) = channels::<ApplyMsg>(config.apply_threads);
        let (region_tasks, region_rx) = unbounded();
        let (pd_tx, pd_rx) = mpsc::unbounded_channel();
        let (check_tx, check_rx) = mpsc::unbounded_channel();
        let permits = stores.iter().map(|_| Arc::new(Semaphore::new(config.proposals_max))).collect();
        transport.start(RaftRouter::new(stores.clone(), &engine));
        let ctx = Arc::new(StoreContext {
            store_id,
            disk: DiskState::new(worker::disk::reserve_bytes(&config, &engine, &raft_log)),
            peer_floor: raft_log.peer_floor()?,
            repair: RepairState::load(&engine),
            leases: StoreLeases::new(store_id, lease_duration(&config), clock.clone(), seed),
            config,
            engine: engine.clone(),
            raft_log,
            registry: Arc::new(Registry::new(store_id, clock.clone(), seed)),
            transport,
            stores: stores.clone(),
            appliers,
            region_tasks,
            pd: pd_tx,
            observers: Arc::default(),
            log_reads: Arc::new(Pacer::new(clock.clone(), LOG_READ_BYTES_PER_SECOND)),
            throttle: WriteThrottle::new(clock.clone()),
            clock,
            seed,
            raft_logger: slog::Logger::root(slog::Discard, slog::o!()),
            backlog: Backlog::default(),
            received: Backlog::default(),
            ingested: IngestedFiles::default(),
            round_started_at: stores.iter().map(|_| AtomicU64::new(0)).collect(),
            stall_grace_until: AtomicU64::new(0),
        });
        worker::disk::refresh(&ctx, Duration::ZERO);
        let new_loop = |(i, rx)| StoreLoop::new(Arc::clone(&ctx), i, rx);
        let mut loops: Vec<StoreLoop> = store_rxs.into_iter().enumerate().map(new_loop).collect();
        for peer in load_peers(&ctx)? {
            let owner = ctx.thread_of(peer.region.id());
            loops[owner].add(peer);
        }
        let components = StoreComponents {
            loops,
            appliers: build_appliers(&ctx, apply_rxs, &check_tx),
            region_worker: RegionWorker { engine, rx: region_rx, stores },
            pd_events: pd_rx,
            size_checks: check_rx,
        };
        Ok((Self { ctx, pd, permits, threads: Mutex::default(), workers: Mutex::new(None) }, components))
    }

    /// Stops all threads. All acknowledged writes are in the Raft log; the caller flushes the engine.
    pub async fn stop(&self) {
        let workers = self.workers.lock().take();
        if let Some(workers) = workers {
            workers.stop().await;
        }
        for store in &self.ctx.stores {
            let _ = store.send(StoreMsg::Stop);
        }
        let threads = std::mem::take(&mut *self.threads.lock());
        let appliers = self.ctx.appliers.clone();
        let region_tasks = self.ctx.region_tasks.clone();
        let _ = tokio::task::spawn_blocking(move || {
            // Stop in pipeline order: store threads feed the apply threads, which feed the region worker.
            let named =
                |prefix: &str, t: &JoinHandle<()>| t.thread().name().is_some_and(|n| n.starts_with(prefix));
            let (stores, rest): (Vec<_>, Vec<_>) = threads.into_iter().partition(|t| named("store-", t));
            let (apply, rest): (Vec<_>, Vec<_>) = rest.into_iter().partition(|t| named("apply-", t));
            stores.into_iter().for_each(|t| drop(t.join()));
            for applier in appliers {
                let _ = applier.send(ApplyMsg::Stop);
            }
            apply.into_iter().for_each(|t| drop(t.join()));
            let _ = region_tasks.send(RegionTask::Stop);
            rest.into_iter().for_each(|t| drop(t.join()));
        })
        .await;
        self.ctx.transport.stop();
    }

    /// Proposes a membership change as the region's leader, and returns the region once it is applied
    /// locally. An empty list leaves the joint configuration, one change is a simple change, and several
    /// enter a joint configuration. If `epoch` is given, the change is valid only at that epoch.
    ///
    /// # Errors
    ///
    /// Returns a region error if this peer is not the leader, the epoch is stale, or the change is rejected.
    pub async fn change_peers(
        &self,
        region_id: RegionId,
        epoch: Option<metapb::RegionEpoch>,
        changes: Vec<(ConfChangeType, metapb::Peer)>,
    ) -> RegionResult<metapb::Region> {
        let (tx, rx) = oneshot::channel();
        let callback = Box::new(move |result| drop(tx.send(result)));
        let change = StoreMsg::ChangePeers { region_id, epoch, changes, callback };
        let _ = self.ctx.store_sender(region_id).send(change);
        let regions =
            rx.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))?;
        regions.into_iter().next().ok_or_else(|| region_error::other("no region"))
    }

    /// Starts merging a region into an adjacent one, as its leader. Returns the region once it has stopped
    /// accepting writes; the merge completes asynchronously.
    ///
    /// # Errors
    ///
    /// Returns a region error if this peer is not the leader or the regions cannot be merged now.
    pub async fn merge(&self, region_id: RegionId, target: metapb::Region) -> RegionResult<metapb::Region> {
        let handle =
            self.ctx.registry.get(region_id).ok_or_else(|| region_error::region_not_found(region_id))?;
        let merge =
            handover::spawn_merge(Arc::clone(&self.ctx), Arc::clone(&handle.delegate().region), target);
        merge.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))
    }

    /// Makes every peer of a region ingest its store's copies of the SST files. Files from another epoch are
    /// rejected, because the region's boundaries may have changed.
    ///
    /// # Errors
    ///
    /// Returns a region error if this peer is not the leader, the disk is full, or a file is missing, stale
    /// or out of range.
    pub async fn ingest(&self, ctx: &kvrpcpb::Context, files: Vec<SstMeta>) -> RegionResult<()> {
        let (_, delegate) = self.check_writable(ctx, DiskLevel::Normal)?;
        let region = &delegate.region;
        for meta in &files {
            if meta.region_id() != region.id()
                || meta.region_epoch.map(|e| e.version) != region.region_epoch.map(|e| e.version)
            {
                return Err(region_error::epoch_not_match(region.id(), vec![(**region).clone()]));
            }
            let range = meta.range.clone().unwrap_or_default();
            for key in [&range.start, &range.end] {
                let key = key::txn_pd_key(key);
                if !key::in_range(&key, &region.start_key, &region.end_key) {
                    return Err(region_error::key_not_in_region(&Bytes::from(key), region));
                }
            }
            ingest::check_file(&self.ctx.engine, meta).map_err(|e| region_error::other(e.to_string()))?;
        }
        // A read waits until the entries of earlier leaders are applied here, so at least one peer has every
        // file that the log references.
        self.snapshot(ctx).await?;
        let version = region.region_epoch.unwrap_or_default().version;
        let data = command::encode_ingest(version, &IngestCommand { files });
        let (tx, rx) = oneshot::channel();
        let callback = Callback::Ingest(Box::new(move |result| drop(tx.send(result))));
        let region_id = region.id();
        let term = delegate.term;
        let _ = self.ctx.store_sender(region_id).send(StoreMsg::Propose { region_id, term, data, callback });
        rx.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))
    }

    /// Returns whether the free disk space is above the reserve, so that files may be received.
    #[must_use]
    pub fn has_disk_space(&self) -> bool {
        self.ctx.disk.has_space(false)
    }

    /// Returns whether this store, or one that follows it, is below its reserve.
    #[must_use]
    pub fn is_any_disk_full(&self) -> bool {
        !self.has_disk_space() || self.ctx.disk.has_full_peers()
    }

    /// Returns whether the disk has space for a chunk of a snapshot, and counts the chunk as written. A
    /// snapshot that shrinks its replica may use half of the reserve.
    #[must_use]
    pub fn admit_snapshot_chunk(&self, bytes: usize, is_shrinking: bool) -> bool {
        self.ctx.disk.admit(if is_shrinking { DiskLevel::Low } else { DiskLevel::Normal }, bytes)
    }

    /// Returns the approximate size of a region's data in the SST files, or 0 if it has no replica here.
    /// Blocks.
    #[must_use]
    pub fn replica_size_bytes(&self, region_id: RegionId) -> u64 {
        self.ctx.registry.get(region_id).map_or(0, |handle| {
            let (start, end) = data_range(&handle.delegate().region);
            self.ctx.engine.approximate_size_bytes(&start, &end)
        })
    }

    /// Returns the router for messages from other stores.
    #[must_use]
    pub fn router(&self) -> RaftRouter {
        RaftRouter::new(self.ctx.stores.clone(), &self.ctx.engine)
    }

    /// Delivers a Raft message from another store. It is dropped if its thread is stalled or far behind,
    /// because that thread's queue would grow without a bound, and if the engine has halted.
    pub fn step(&self, message: RaftMessage) {
        let is_stalled = self.ctx.thread_stalled_for(self.ctx.thread_of(message.region_id())) >= STALL;
        let queued = self.ctx.received.admit_message(message.message.len());
        if queued.is_none() || is_stalled || self.ctx.engine.is_halted() {
            metrics::RAFT_MESSAGES_DROPPED.inc();
            return;
        }
        let _ = self.ctx.store_sender(message.region_id()).send(StoreMsg::Raft(Box::new(message), queued));
    }

    /// Transfers a region's leadership to another peer, without its in-memory state.
    pub fn transfer_leader(&self, region_id: RegionId, peer: metapb::Peer) {
        let transfer = StoreMsg::TransferLeader { region_id, peer, handover_since: None };
        let _ = self.ctx.store_sender(region_id).send(transfer);
    }

    /// Transfers a region's leadership together with its in-memory state. The transfer continues if the
    /// future is dropped.
    pub async fn transfer_leader_gracefully(&self, region: &metapb::Region, peer: metapb::Peer) {
        let _ = handover::spawn_transfer(Arc::clone(&self.ctx), Arc::new(region.clone()), peer).await;
    }

    /// Returns the locally led regions whose leadership can be transferred, each with a target peer.
    /// Successive values of `attempt` rotate through the candidates.
    #[must_use]
    pub fn transfer_candidates(&self, attempt: usize) -> Vec<(Arc<metapb::Region>, metapb::Peer)> {
        let handles = self.ctx.registry.all();
        handles.iter().filter_map(|handle| handover::successor(&self.ctx, handle, attempt)).collect()
    }

    /// Returns the data engine.
    #[must_use]
    pub fn engine(&self) -> &Engine {
        &self.ctx.engine
    }

    /// Truncates all logs up to their flushed index, even if a follower still needs the entries. Used by
    /// tests.
    pub fn truncate_logs(&self) {
        worker::log_gc::truncate_all(&self.ctx, 0);
    }

    /// Returns this replica's record of the region's last sweep for garbage, if it has one.
    #[must_use]
    pub fn gc_progress(&self, region_id: RegionId) -> Option<GcProgress> {
        gc_progress::load(&self.ctx.engine, region_id)
    }

    /// Replicates the progress of a sweep that runs in `term`. With `begins`, the replicas reset their write
    /// counts.
    ///
    /// # Errors
    ///
    /// Returns a region error if this peer does not lead that term, the epoch is stale, or the disks are too
    /// full even for removing garbage.
    pub async fn record_gc_progress(
        &self,
        ctx: &kvrpcpb::Context,
        term: u64,
        progress: GcProgress,
        begins: bool,
    ) -> RegionResult<()> {
        let (_, delegate) = self.check_writable(ctx, DiskLevel::VeryLow)?;
        let version = delegate.region.region_epoch.unwrap_or_default().version;
        let data =
            command::encode_gc_progress(version, &GcProgressCommand { progress: Some(progress), begins });
        let (tx, rx) = oneshot::channel();
        let region_id = ctx.region_id();
        let callback = Callback::Write(Box::new(move |result| drop(tx.send(result))));
        let _ = self.ctx.store_sender(region_id).send(StoreMsg::Propose { region_id, term, data, callback });
        rx.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))
    }

    /// Returns the total size of the Raft log files.
    #[must_use]
    pub fn raft_log_size_bytes(&self) -> u64 {
        self.ctx.raft_log.used_size_bytes()
    }

    /// Validates a request. If a hibernating follower rejects it, the follower is woken, because its leader
    /// may be down.
    fn check_request(&self, ctx: &kvrpcpb::Context) -> RegionResult<(Arc<RegionHandle>, Arc<ReadDelegate>)> {
        let result = self.ctx.registry.check(ctx);
        if result.as_ref().is_err_and(|e| e.not_leader.is_some())
            && let Some(handle) = self.ctx.registry.get(ctx.region_id())
            && handle.hibernating.load(Ordering::Acquire)
        {
            let region_id = ctx.region_id();
            let _ = self.ctx.store_sender(region_id).send(StoreMsg::WakeUp { region_id });
        }
        result
    }

    fn check_leader(&self, ctx: &kvrpcpb::Context) -> RegionResult<(Arc<RegionHandle>, Arc<ReadDelegate>)> {
        let (handle, delegate) = self.check_request(ctx)?;
        if !delegate.is_leader {
            return Err(region_error::not_leader(ctx.region_id(), delegate.leader));
        }
        Ok((handle, delegate))
    }

    /// Checks that this peer leads its region, and that neither the region nor this disk is fuller than
    /// `level_max`.
    fn check_writable(
        &self,
        ctx: &kvrpcpb::Context,
        level_max: DiskLevel,
    ) -> RegionResult<(Arc<RegionHandle>, Arc<ReadDelegate>)> {
        let (handle, delegate) = self.check_leader(ctx)?;
        // A store thread that has failed cannot publish that it was replaced.
        if self.ctx.engine.is_halted() {
            return Err(region_error::not_leader(ctx.region_id(), None));
        }
        let (level, store_id) =
            self.ctx.disk.region_level(self.ctx.store_id, &delegate.region, &handle.followers);
        let region_id = ctx.region_id();
        if level.max(self.ctx.disk.level()) <= level_max {
            return Ok((handle, delegate));
        }
        if handle.hibernating.load(Ordering::Acquire) {
            // The followers' levels may have changed, which they report when they answer a heartbeat.
            let _ = self.ctx.store_sender(region_id).send(StoreMsg::WakeUp { region_id });
        }
        if level > level_max {
            return Err(region_error::disk_full(store_id));
        }
        self.ctx.disk.request_handover(region_id);
        Err(region_error::leader_disk_full(region_id, self.ctx.store_id))
    }

    /// Validates and encodes a write. Returns the entry, and the peer and the term for which it was
    /// validated.
    fn prepare(
        &self,
        ctx: &kvrpcpb::Context,
        data: &WriteData,
    ) -> RegionResult<(Vec<u8>, Arc<RegionHandle>, u64)> {
        let (handle, delegate) = self.check_writable(ctx, data.disk_level_max)?;
        for modify in &data.modifies {
            check_bounds(&delegate.region, modify)?;
        }
        let size = data.size_bytes() as u64;
        if size > self.ctx.config.entry_size_max.bytes() {
            return Err(region_error::raft_entry_too_large(ctx.region_id(), size));
        }
        let version = delegate.region.region_epoch.unwrap_or_default().version;
        Ok((command::encode_write(version, data), handle, delegate.term))
    }

    /// Runs a read index round, and waits until its index is applied.
    async fn read_index(&self, region_id: RegionId) -> RegionResult<()> {
        let (tx, rx) = oneshot::channel();
        let callback = Box::new(move |result| drop(tx.send(result)));
        let _ = self.ctx.store_sender(region_id).send(StoreMsg::ReadIndex { region_id, callback });
        rx.await.unwrap_or_else(|_| Err(region_error::region_not_found(region_id)))
    }

    async fn until_applied(
        &self,
        region_id: RegionId,
        index: u64,
        committed_term: Option<u64>,
    ) -> RegionResult<()> {
        let not_found = || region_error::region_not_found(region_id);
        let handle = self.ctx.registry.get(region_id).ok_or_else(not_found)?;
        if handle.applied_index() >= index {
            return Ok(());
        }
        let (tx, rx) = oneshot::channel();
        let callback = Box::new(move |result| drop(tx.send(result)));
        let message = StoreMsg::AwaitApplied { region_id, index, committed_term, callback };
        let _ = self.ctx.store_sender(region_id).send(message);
        rx.await.unwrap_or_else(|_| Err(not_found()))
    }

    fn permits_for(&self, region_id: RegionId, size_bytes: usize) -> (&Arc<Semaphore>, u32) {
        let permits = 1 + size_bytes / BYTES_PER_PERMIT;
        let semaphore = &self.permits[self.ctx.thread_of(region_id)];
        (semaphore, permits.min(self.ctx.config.proposals_max) as u32)
    }
}

fn build_appliers(
    ctx: &StoreContext,
    rxs: Vec<Receiver<ApplyMsg>>,
    checks: &mpsc::UnboundedSender<RegionId>,
) -> Vec<Applier> {
    rxs.into_iter().map(|rx| Applier::new(ctx, rx, checks.clone())).collect()
}

/// Starts the store threads and waits for their first round.
async fn start_loops(engine: &Engine, loops: Vec<StoreLoop>) -> Result<Vec<JoinHandle<()>>> {
    let mut threads = Vec::new();
    let mut started = Vec::new();
    for (i, mut store_loop) in loops.into_iter().enumerate() {
        threads.push(spawn(engine, "store-log", format!("log-{i}"), store_loop.log_writer())?);
        let (tx, rx) = oneshot::channel();
        started.push(rx);
        threads.push(spawn(engine, "store-raft", format!("store-{i}"), move || {
            store_loop.run(|| {
                let _ = tx.send(());
            });
        })?);
    }
    for rx in started {
        let _ = rx.await;
    }
    Ok(threads)
}

#[expect(clippy::disallowed_methods, reason = "bounded by the proposals' permits and the number of regions")]
fn channels<T>(count: usize) -> (Vec<Sender<T>>, Vec<Receiver<T>>) {
    // Queue lengths are bounded by the proposal permits and the number of regions.
    (0..count).map(|_| unbounded()).unzip()
}

/// Spawns a supervised thread. In a process without a supervisor, its panic stops the store.
fn spawn(
    engine: &Engine,
    part: &'static str,
    name: String,
    run: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>> {
    let engine = engine.clone();
    let label = name.clone();
    let guarded = move || {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| supervisor::run(part, run))).is_err() {
            engine.fail(Error::Rocks(format!("thread {label} panicked")));
        }
    };
    std::thread::Builder::new().name(name).spawn(guarded).map_err(|e| Error::io("thread", &e))
}

fn region_snapshot(
    snapshot: Arc<EngineSnapshot>,
    handle: &RegionHandle,
    delegate: &ReadDelegate,
) -> RegionSnapshot {
    let region = Arc::clone(&delegate.region);
    RegionSnapshot::new(snapshot, region, delegate.term)
        .with_flow(Arc::clone(&handle.flow.read))
        .with_changes(Arc::clone(&handle.changes))
}

fn check_bounds(region: &metapb::Region, modify: &Modify) -> RegionResult<()> {
    let start = &region.start_key[..];
    let end = &region.end_key[..];
    let inside = match modify {
        Modify::Put(_, k, _) | Modify::Delete(_, k) | Modify::DeleteVersions(k) => {
            key::in_range(k, start, end)
        }
        Modify::DeleteRange(_, from, to) => {
            key::in_range(from, start, end) && (to.is_empty() || end.is_empty() || to <= end)
        }
    };
    match modify {
        _ if inside => Ok(()),
        Modify::Put(_, k, _)
        | Modify::Delete(_, k)
        | Modify::DeleteVersions(k)
        | Modify::DeleteRange(_, k, _) => Err(region_error::key_not_in_region(k, region)),
    }
}

#[async_trait]
impl RaftKv for RaftStore {
    fn try_snapshot(&self, ctx: &kvrpcpb::Context) -> Option<RegionResult<RegionSnapshot>> {
        let registry = &self.ctx.registry;
        let (handle, delegate) = match self.check_request(ctx) {
            Ok(checked) => checked,
            Err(error) => return Some(Err(error)),
        };
        if !registry.has_valid_lease(&handle, &delegate) {
            return None;
        }
        let snapshot = Arc::new(self.ctx.engine.snapshot());
        // If a split or leader change intervened, the caller must retry.
        let current = handle.is_current(&delegate);
        current.then(|| Ok(region_snapshot(snapshot, &handle, &delegate)))
    }

    async fn snapshot(&self, ctx: &kvrpcpb::Context) -> RegionResult<RegionSnapshot> {
        if let Some(result) = self.try_snapshot(ctx) {
            return result;
        }
        let ReadDelegate { term, is_leader, .. } = *self.check_request(ctx)?.1;
        self.read_index(ctx.region_id()).await?;
        let snapshot = self.local_snapshot(ctx)?;
        // A follower may have applied more than its leader. Another round raises the leader's lease floor, so
        // that no later read misses what this read has seen.
        if !is_leader {
            self.read_index(ctx.region_id()).await?;
        }
        // A write is accepted in its snapshot's term, but the index does not cover the leaders before a later
        // term.
        if snapshot.term() == term { Ok(snapshot) } else { Err(region_error::stale_command()) }
    }

    async fn write(&self, ctx: &kvrpcpb::Context, data: WriteData) -> RegionResult<()> {
        if data.disk_level_max == DiskLevel::Normal && self.ctx.throttle.is_active() {
            Box::pin(self.ctx.throttle.delay(data.size_bytes())).await;
        }
        let (entry, handle, term) = self.prepare(ctx, &data)?;
        drop(data);
        let (semaphore, permits) = self.permits_for(ctx.region_id(), entry.len());
        let permit = Arc::clone(semaphore).acquire_many_owned(permits).await;
        let (tx, rx) = oneshot::channel();
        let callback = Box::new(move |result| {
            drop(permit);
            let _ = tx.send(result);
        });
        let callback = Callback::Write(ProposedWrite::wrap(&self.ctx.registry, handle, term, callback));
        let region_id = ctx.region_id();
        let propose = StoreMsg::Propose { region_id, term, data: entry, callback };
        together::send(self.ctx.store_sender(region_id), propose);
        rx.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))
    }

    fn is_throttled(&self) -> bool {
        self.ctx.throttle.is_active()
    }

    fn stalled_for(&self) -> Duration {
        self.ctx.stalled_for()
    }

    fn has_stalled_lately(&self) -> bool {
        let grace_until = Duration::from_nanos(self.ctx.stall_grace_until.load(Ordering::Relaxed));
        self.ctx.is_stalled() || self.ctx.clock.now() < grace_until
    }

    fn write_after(
        &self,
        ctx: &kvrpcpb::Context,
        data: WriteData,
        predecessors: Vec<FailureFlag>,
        callback: WriteCallback,
    ) {
        let (entry, handle, term) = match self.prepare(ctx, &data) {
            Ok(prepared) => prepared,
            Err(error) => return callback(Err(error)),
        };
        let (semaphore, permits) = self.permits_for(ctx.region_id(), entry.len());
        match Arc::clone(semaphore).try_acquire_many_owned(permits) {
            Ok(permit) => {
                let callback = Box::new(move |result| {
                    drop(permit);
                    callback(result);
                });
                let callback = ProposedWrite::wrap(&self.ctx.registry, handle, term, callback);
                let region_id = ctx.region_id();
                let propose = StoreMsg::ProposeAfter { region_id, term, data: entry, predecessors, callback };
                let _ = self.ctx.store_sender(region_id).send(propose);
            }
            Err(_) => callback(Err(region_error::server_is_busy("too many proposals are waiting"))),
        }
    }

    async fn split(&self, ctx: &kvrpcpb::Context, keys: Vec<Bytes>) -> RegionResult<Vec<metapb::Region>> {
        let (_, delegate) = self.check_leader(ctx)?;
        split::split(&self.ctx, &*self.pd, &delegate, keys).await
    }

    fn check(&self, ctx: &kvrpcpb::Context) -> RegionResult<(Arc<metapb::Region>, u64)> {
        let (_, delegate) = self.check_request(ctx)?;
        Ok((Arc::clone(&delegate.region), delegate.term))
    }

    fn peer_status(&self, region_id: RegionId) -> Option<PeerStatus> {
        let handle = self.ctx.registry.get(region_id).filter(|handle| !handle.is_fenced())?;
        let delegate = handle.delegate();
        if handle.has_abandoned(&delegate) {
            return None;
        }
        Some(PeerStatus {
            region: Arc::clone(&delegate.region),
            term: delegate.term,
            is_leader: delegate.is_leader,
            leader: delegate.leader,
            has_lease: self.ctx.registry.has_valid_lease(&handle, &delegate),
            applied_index: handle.applied_index(),
            applied_term: handle.applied_term(),
            merging: delegate.merging,
            hibernating: handle.hibernating.load(Ordering::Acquire),
        })
    }

    fn peers_version(&self) -> u64 {
        self.ctx.registry.peers_version()
    }

    fn watch_applied(&self, region_id: RegionId, applied_index: u64, applied: &Arc<AppliedRegions>) -> bool {
        self.ctx.registry.get(region_id).is_some_and(|handle| handle.watch_applied(applied_index, applied))
    }

    async fn await_applied(&self, region_id: RegionId, index: u64) -> RegionResult<()> {
        self.until_applied(region_id, index, None).await
    }

    async fn catch_up(&self, region_id: RegionId, index: u64, term: u64) -> RegionResult<()> {
        self.until_applied(region_id, index, Some(term)).await
    }

    fn local_snapshot(&self, ctx: &kvrpcpb::Context) -> RegionResult<RegionSnapshot> {
        loop {
            let (handle, delegate) = self.ctx.registry.check(ctx)?;
            let snapshot = Arc::new(self.ctx.engine.snapshot());
            // A follower leaves the registry, without publishing anything, before its data is replaced or
            // removed.
            let registered = self.ctx.registry.get(ctx.region_id());
            if handle.is_current(&delegate) && registered.is_some_and(|other| Arc::ptr_eq(&other, &handle)) {
                return Ok(region_snapshot(snapshot, &handle, &delegate));
            }
        }
    }

    fn set_lock_observer(&self, region_id: RegionId, observer: Option<Arc<dyn LockObserver>>) -> bool {
        let handle = self.ctx.registry.get(region_id);
        handle.map(|handle| *handle.lock_observer.write() = observer).is_some()
    }

    fn set_record_observer(&self, region_id: RegionId, observer: Arc<dyn RecordObserver>) -> bool {
        let Some(handle) = self.ctx.registry.get(region_id) else { return false };
        let mut registered = handle.record_observer.write();
        if !registered.as_ref().is_some_and(|registered| Arc::ptr_eq(registered, &observer)) {
            observer.on_changes_missed();
            *registered = Some(observer);
        }
        true
    }

    fn check_cached_read(
        &self,
        ctx: &kvrpcpb::Context,
        observer: &dyn RecordObserver,
    ) -> Option<Arc<FlowCounter>> {
        let (handle, delegate) = self.ctx.registry.check(ctx).ok()?;
        let is_registered = handle
            .record_observer
            .read()
            .as_ref()
            .is_some_and(|registered| std::ptr::addr_eq(Arc::as_ptr(registered), observer));
        let is_recent = match &ctx.read_index {
            Some(read_index) => handle.applied_index() >= read_index.index,
            None => self.ctx.registry.has_valid_lease(&handle, &delegate),
        };
        (is_registered && is_recent).then(|| Arc::clone(&handle.flow.read))
    }

    fn region_by_key(&self, key: &[u8]) -> Option<Arc<metapb::Region>> {
        self.ctx.registry.by_key(key).map(|handle| Arc::clone(&handle.delegate().region))
    }

    fn regions(&self) -> Vec<(Arc<metapb::Region>, bool)> {
        let handles = self.ctx.registry.all();
        handles.into_iter().map(|h| h.delegate()).map(|p| (Arc::clone(&p.region), p.is_leader)).collect()
    }

    fn unsafe_destroy_range(&self, start: &[u8], end: &[u8]) -> std::result::Result<(), Error> {
        let from = key::data_key(start);
        let to = key::data_end_key(end);
        // A wrong system clock only changes for how long the range is left out of the consistency checks.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        destroyed_ranges::record(
            &self.ctx.engine,
            &from,
            &to,
            Timestamp::compose(now.as_millis() as u64, 0),
        )?;
        self.ctx.engine.destroy_range(&from, &to)?;
        for handle in self.ctx.registry.all() {
            let (region_start, region_end) = data_range(&handle.delegate().region);
            if region_start < to && from < region_end {
                // Re-estimate the size from the SST files, so that emptied regions get merged.
                handle.approximate_size.store(0, Ordering::Relaxed);
                handle.unchecked_bytes.store(0, Ordering::Relaxed);
            }
            handle.changes.record_destroyed_range(start, end);
            if let Some(observer) = &*handle.record_observer.read() {
                observer.on_changes_missed();
            }
        }
        Ok(())
    }

    fn observe(&self, observer: Arc<dyn RegionObserver>) {
        let mut observers = self.ctx.observers.write();
        for delegate in self.ctx.registry.all().into_iter().map(|h| h.delegate()).filter(|p| p.is_leader) {
            let region = Arc::clone(&delegate.region);
            let term = delegate.term;
            observer.on_region_event(&RegionEvent::BecameLeader { region, term });
        }
        observers.push(observer);
    }

    fn store_id(&self) -> StoreId {
        self.ctx.store_id
    }
}

impl std::fmt::Debug for RaftStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftStore").field("store_id", &self.ctx.store_id).finish_non_exhaustive()
    }
}
