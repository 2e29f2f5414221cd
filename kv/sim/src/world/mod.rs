//! The simulated cluster: its stores and clients, and the scheduler that orders their steps.

mod clients;
mod disk;

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::future::Future;
use std::hash::Hasher;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_kv_engine::{Engine, LossyFs, RaftLog};
use rutile_kv_raftstore::clock::MonotonicClock;
use rutile_kv_raftstore::config::RaftConfig;
use rutile_kv_raftstore::context::RaftRouter;
use rutile_kv_raftstore::messages::PdEvent;
use rutile_kv_raftstore::sim_hooks::{self, Bug, Crash};
use rutile_kv_raftstore::store::{StoreComponents, bootstrap};
use rutile_kv_raftstore::{RaftKv, RaftStore, RegionEvent, RegionObserver, StoreOptions, worker};
use rutile_kv_server::config::Config;
use rutile_linear::Op;
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::metapb;

pub(crate) use self::clients::register_key;
use self::clients::{OpOutcome, PendingOp, REGISTERS, REGISTERS_MAX, SimFuture};
use self::disk::{BlockCacheEvictor, temporary_dir};
use super::net::{SimNetwork, SimOutbox, SimTransport, endpoints};
use super::pd::SimPd;
use super::process::Process;

pub(super) const MS: u64 = 1_000_000;
/// The bit of a seed that makes the stores encrypt their files.
pub(super) const ENCRYPTED: u64 = 1 << 32;

/// A running store.
pub(super) struct RunningStore {
    /// The store's asynchronous tasks.
    pub(super) process: Process,
    pub(super) store: Arc<RaftStore>,
    pub(super) engine: Engine,
    pub(super) log: RaftLog,
    pub(super) components: StoreComponents,
    pub(super) router: RaftRouter,
    fs: LossyFs,
}

/// A simulated store, running or stopped.
pub(super) struct SimNode {
    pub(super) id: StoreId,
    dir: tempfile::TempDir,
    /// The Raft settings with which the store starts next.
    pub(super) raft_config: RaftConfig,
    clock: Arc<AtomicU64>,
    /// Clock speed, in parts per million of true time.
    pub(super) rate: u64,
    /// The store is paused until this time.
    pub(super) paused_until: u64,
    /// The region worker runs no tasks, as during a slow flush.
    pub(super) is_region_worker_stalled: bool,
    /// The apply threads do nothing, as during a slow write to the engine.
    pub(super) is_apply_stalled: bool,
    /// Time at which a crashed store restarts.
    pub(super) restart_at: u64,
    pub(super) live: Option<RunningStore>,
}

/// The leader observed for each region and term, and any violations of election safety.
#[derive(Clone, Default)]
struct Leaders(Arc<Mutex<(BTreeMap<(RegionId, u64), StoreId>, Vec<String>)>>);

struct LeaderObserver {
    store_id: StoreId,
    leaders: Leaders,
}

impl RegionObserver for LeaderObserver {
    fn on_region_event(&self, event: &RegionEvent) {
        if let RegionEvent::BecameLeader { region, term } = event {
            let (leaders, violations) = &mut *self.leaders.0.lock();
            let first = *leaders.entry((region.id(), *term)).or_insert(self.store_id);
            if first != self.store_id {
                let id = region.id();
                violations
                    .push(format!("stores {first} and {} lead region {id} in term {term}", self.store_id));
            }
        }
    }
}

/// The entire state of a simulation.
pub(super) struct World {
    pub(super) rng: StdRng,
    /// True time, in nanoseconds.
    pub(super) now: u64,
    /// Logical clock that orders client events.
    pub(super) stamp: u64,
    pub(super) nodes: Vec<SimNode>,
    pub(super) net: SimNetwork,
    outbox: SimOutbox,
    pub(super) block_cache: BlockCacheEvictor,
    pub(super) pd: SimPd,
    config: Config,
    leaders: Leaders,
    /// Whether each step checks that no replaced leader holds a lease, which clients would notice only by
    /// chance.
    pub(super) checks_leases: bool,
    pub(super) pending: Vec<PendingOp>,
    pub(super) admin: Vec<(usize, String, SimFuture<()>)>,
    pub(super) histories: BTreeMap<usize, Vec<Op>>,
    /// The keys at which regions are split, and by which faults pick a region.
    pub(super) split_keys: Vec<Bytes>,
    pub(super) registers: Vec<usize>,
    pub(super) unused_registers: Vec<usize>,
    pub(super) next_value: u64,
    pub(super) clients: usize,
    trace: DefaultHasher,
    verbose: bool,
    pub(super) crashes: u64,
    pub(super) snapshots: u64,
}

/// Formats a message for the trace.
fn describe(message: &rutile_proto::raft_serverpb::RaftMessage) -> String {
    if let Some(renewal) = &message.lease_renewal {
        return format!("{renewal:?} of stores {:?}", endpoints(message));
    }
    let raft: raft::eraftpb::Message =
        protobuf::Message::parse_from_bytes(&message.message).unwrap_or_default();
    let entries: Vec<u64> = raft.entries.iter().map(|e| e.index).collect();
    format!(
        "{:?} of region {} peers {} -> {} term {} log term {} index {} commit {} entries {entries:?} reject {} tombstone {} extra {:?}",
        raft.get_msg_type(),
        message.region_id(),
        message.from_peer.map_or(0, |p| p.id),
        message.to_peer.map_or(0, |p| p.id),
        raft.term,
        raft.log_term,
        raft.index,
        raft.commit,
        raft.reject,
        message.is_tombstone,
        message.extra_msg.as_ref().map(|e| e.r#type())
    )
}

impl World {
    /// Creates `stores` stores. The first three host a peer of the only region.
    pub(super) fn new(seed: u64, stores: usize, bug: Option<Bug>) -> Self {
        sim_hooks::begin(bug);
        let mut rng = StdRng::seed_from_u64(seed & !ENCRYPTED);
        let mut config = Config::default();
        config.engine.block_cache_size = ByteSize::mib(4);
        config.engine.write_buffer_size = ByteSize::mib(8);
        config.engine.background_jobs = 0;
        config.raft_log.file_size = ByteSize(64 << 10);
        config.raft_log.purge_threshold = ByteSize(128 << 10);
        config.raft.tick = ReadableDuration::ms(10);
        config.raft.hibernate_ticks = if rng.random_bool(0.6) { 8 } else { 0 };
        config.raft.leaderless_max = ReadableDuration::ms(500);
        config.raft.store_threads = rng.random_range(1..3);
        config.raft.apply_threads = rng.random_range(1..3);
        let mut unused: Vec<usize> = (0..REGISTERS_MAX).collect();
        unused.shuffle(&mut rng);
        let registers = unused.split_off(REGISTERS_MAX - REGISTERS);
        let mut world = World {
            rng,
            now: 0,
            stamp: 0,
            nodes: Vec::new(),
            net: SimNetwork::default(),
            outbox: SimOutbox::default(),
            block_cache: BlockCacheEvictor::new(&config.raft_log),
            pd: SimPd::default(),
            config,
            leaders: Leaders::default(),
            checks_leases: true,
            pending: Vec::new(),
            admin: Vec::new(),
            histories: BTreeMap::new(),
            split_keys: (0..REGISTERS_MAX).map(register_key).collect(),
            registers,
            unused_registers: unused,
            next_value: 1,
            clients: 4,
            trace: DefaultHasher::new(),
            verbose: std::env::var_os("SIM_TRACE").is_some(),
            crashes: 0,
            snapshots: 0,
        };
        world.config.engine.key = (seed & ENCRYPTED != 0).then(rutile_encryption::DataKey::throwaway);
        world.config.raft_log.key = world.config.engine.key.clone();
        let peer = |id| metapb::Peer { id: 10 + id, store_id: id, ..Default::default() };
        let region = metapb::Region {
            id: 2,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: (1..=3).map(peer).collect(),
            ..Default::default()
        };
        for id in 1..=stores as u64 {
            world.add_node(StoreId(id), (id <= 3).then_some(&region));
        }
        world
    }

    fn add_node(&mut self, id: StoreId, first_region: Option<&metapb::Region>) {
        let dir = temporary_dir();
        if let Some(region) = first_region {
            let engine = Engine::open(&dir.path().join("db"), &self.config.engine).expect("an engine");
            bootstrap::write_first_region(&engine, region).expect("a first region");
        }
        self.nodes.push(SimNode {
            id,
            dir,
            raft_config: self.config.raft.clone(),
            clock: Arc::new(AtomicU64::new(self.rng.random_range(0..1_000_000 * MS))),
            rate: self.rng.random_range(960_000..1_040_000),
            paused_until: 0,
            is_region_worker_stalled: false,
            is_apply_stalled: false,
            restart_at: 0,
            live: None,
        });
        self.start(self.nodes.len() - 1);
    }

    /// Records an event in the trace.
    pub(super) fn record(&mut self, event: &str, numbers: &[u64]) {
        self.trace.write(event.as_bytes());
        numbers.iter().for_each(|n| self.trace.write_u64(*n));
        if self.verbose {
            eprintln!("{:>9.3} ms {event} {numbers:?}", self.now as f64 / MS as f64);
        }
    }

    /// Returns a hash of the trace, which identifies the run.
    pub(super) fn trace(&self) -> u64 {
        self.trace.finish()
    }

    /// Starts a stopped store. It may crash during startup.
    pub(super) fn start(&mut self, i: usize) {
        let node = &self.nodes[i];
        let dir = node.dir.path().to_owned();
        let id = node.id;
        self.switch_store();
        let fs = LossyFs::simulated();
        let log = RaftLog::open_on(&dir.join("raft"), &self.config.raft_log, fs.clone());
        let log = log.unwrap_or_else(|e| panic!("the logs of store {id} do not open: {e}"));
        let engine = Engine::open(&dir.join("db"), &self.config.engine);
        let engine = engine.unwrap_or_else(|e| panic!("store {id} does not open: {e}"));
        engine.enable_lock_buffer();
        let options = StoreOptions {
            store_id: id,
            config: node.raft_config.clone(),
            engine: engine.clone(),
            raft_log: log.clone(),
            pd: Arc::new(self.pd.clone()),
            transport: Arc::new(SimTransport(Arc::clone(&self.outbox))),
            start_time_s: 0,
        };
        let clock = MonotonicClock::manual(Arc::clone(&node.clock));
        let seed = self.rng.random();
        self.record("start", &[id.get()]);
        let assembled = catch_unwind(AssertUnwindSafe(|| RaftStore::assemble(options, clock, seed)));
        match assembled {
            Ok(Ok((store, components))) => {
                store.observe(Arc::new(LeaderObserver { store_id: id, leaders: self.leaders.clone() }));
                let router = store.router();
                let store = Arc::new(store);
                self.nodes[i].live = Some(RunningStore {
                    process: Process::new(),
                    store,
                    engine,
                    log,
                    components,
                    router,
                    fs,
                });
            }
            Ok(Err(error)) => panic!("store {id} does not start: {error}"),
            Err(panic) if panic.is::<Crash>() => {
                self.power_off(&fs);
                let image = engine.crash_image().expect("files can be copied");
                drop((engine, log));
                image.restore().expect("files can be moved");
                self.nodes[i].restart_at = self.now + 50 * MS;
                self.record("crash at start", &[id.get()]);
            }
            Err(panic) => resume_unwind(panic),
        }
    }

    /// Crashes a store as a power failure would, and restarts it after `downtime`.
    pub(super) fn crash(&mut self, i: usize, downtime: u64) {
        let Some(live) = self.nodes[i].live.take() else { return };
        let id = self.nodes[i].id;
        self.record("crash", &[id.get()]);
        self.crashes += 1;
        self.power_off(&live.fs);
        let image = live.engine.crash_image().expect("files can be copied");
        let weak = live.engine.downgrade();
        let aborted: Vec<PendingOp> = {
            let (dropped, remaining) = self.pending.drain(..).partition(|p| p.node == i);
            self.pending = remaining;
            dropped
        };
        for pending in aborted {
            self.finish(pending.register, pending.write, pending.start, &OpOutcome::Unknown);
        }
        self.admin.retain(|(node, ..)| *node != i);
        self.outbox.lock().retain(|(m, _)| endpoints(m).0 != id);
        self.net.drop_snapshots_from(id);
        drop(live);
        assert!(weak.upgrade().is_none(), "the engine of store {id} is still referenced");
        image.restore().expect("files can be moved");
        self.nodes[i].restart_at = self.now + downtime;
        for j in 0..self.nodes.len() {
            if self.rng.random_bool(0.8)
                && let Some(live) = &self.nodes[j].live
            {
                live.router.store_unreachable(id);
            }
        }
    }

    /// Like [`World::crash`], just after a flush, so that the store applies no entry again when it restarts.
    pub(super) fn flush_and_crash(&mut self, i: usize, downtime: u64) {
        if let Some(live) = &self.nodes[i].live {
            live.engine.flush().expect("the engine can be flushed");
        }
        self.crash(i, downtime);
    }

    pub(super) fn store(&self, i: usize) -> Option<&Arc<RaftStore>> {
        self.nodes[i].live.as_ref().map(|live| &live.store)
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|i| self.nodes[*i].live.is_some()).collect()
    }

    pub(super) fn index_of(&self, store_id: StoreId) -> usize {
        self.nodes.iter().position(|n| n.id == store_id).expect("a store of the simulation")
    }

    /// Returns the node that leads a key's region at the newest epoch and term, and its view of the region.
    pub(super) fn leader(&self, key: &[u8]) -> Option<(usize, Arc<metapb::Region>)> {
        let leadership = |i: usize| {
            let store = self.store(i)?;
            let region = store.region_by_key(key)?;
            let (_, delegate) = store.ctx.registry.check(&store.context_for(&region)).ok()?;
            let version = delegate.region.region_epoch.unwrap_or_default().version;
            Some(((version, delegate.term), i, Arc::clone(&delegate.region)))
        };
        let newest = self.running().into_iter().filter_map(leadership).max_by_key(|(newest, ..)| *newest);
        newest.map(|(_, i, region)| (i, region))
    }

    /// Starts an asynchronous admin operation on a store.
    pub(super) fn spawn_admin(
        &mut self,
        i: usize,
        description: String,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.admin.push((i, description, Box::pin(task)));
    }

    /// Advances time slightly and lets some components of some stores do part of their work.
    pub(super) fn step(&mut self) {
        let step = self.rng.random_range(300_000..1_700_000);
        self.now += step;
        for node in &self.nodes {
            node.clock.fetch_add(step / 1000 * node.rate / 1000, Ordering::Relaxed);
        }
        for i in 0..self.nodes.len() {
            if self.nodes[i].live.is_none() && self.nodes[i].restart_at <= self.now {
                self.start(i);
            }
        }
        self.deliver();
        let mut order = self.running();
        order.shuffle(&mut self.rng);
        for i in order {
            if self.nodes[i].paused_until <= self.now {
                self.step_store(i);
            }
        }
        self.step_pd();
        self.collect();
        self.poll_all();
        while self.pending.len() < self.clients && self.rng.random_bool(0.5) {
            self.start_operation();
        }
        if let Some(violation) = self.leaders.0.lock().1.pop() {
            panic!("{violation}");
        }
        if self.checks_leases {
            self.check_leases();
        }
    }

    fn check_leases(&self) {
        let leaders = self.leaders.0.lock();
        for live in self.nodes.iter().filter_map(|node| node.live.as_ref()) {
            let store_id = live.store.ctx.store_id;
            let registry = &live.store.ctx.registry;
            for handle in registry.all() {
                let region_id = handle.region_id;
                let delegate = handle.delegate();
                let mut successors = leaders.0.range((region_id, delegate.term + 1)..=(region_id, u64::MAX));
                assert!(
                    successors.next().is_none() || !registry.has_valid_lease(&handle, &delegate),
                    "store {store_id} holds the lease of region {region_id} after it was replaced"
                );
            }
        }
    }

    /// Steps a store's components in random order, each with a random number of messages.
    fn step_store(&mut self, i: usize) {
        self.switch_store();
        let Some(live) = &self.nodes[i].live else { return };
        let loops = live.components.loops.len();
        let appliers = live.components.appliers.len();
        let mut parts: Vec<usize> = (0..=loops + appliers).collect();
        parts.shuffle(&mut self.rng);
        for part in parts {
            let is_stalled = match part {
                0 => self.nodes[i].is_region_worker_stalled,
                part => part > loops && self.nodes[i].is_apply_stalled,
            };
            if self.rng.random_bool(0.3) || is_stalled {
                continue;
            }
            let limit = *[1, 3, 4096].get(self.rng.random_range(0..3)).expect("three");
            let Some(live) = &mut self.nodes[i].live else { return };
            let components = &mut live.components;
            let has_work = match part {
                0 => components.region_worker.has_work(),
                p if p <= loops => components.loops[p - 1].has_work(),
                p => components.appliers[p - loops - 1].has_work(),
            };
            if !has_work {
                continue;
            }
            let result = catch_unwind(AssertUnwindSafe(|| match part {
                0 => components.region_worker.run_once(),
                p if p <= loops => {
                    let store_loop = &mut components.loops[p - 1];
                    store_loop.poll_messages(limit) && store_loop.round().is_ok()
                }
                p => components.appliers[p - loops - 1].poll(limit),
            }));
            let id = self.nodes[i].id;
            self.record("step", &[id.get(), part as u64, limit as u64]);
            match result {
                Ok(is_running) => {
                    let failure = self.nodes[i].live.as_ref().and_then(|l| l.engine.failure());
                    assert!(is_running && failure.is_none(), "store {id} fails: {failure:?}");
                }
                Err(panic) if panic.is::<Crash>() => {
                    let downtime = self.rng.random_range(MS..500 * MS);
                    return self.crash(i, downtime);
                }
                Err(panic) => resume_unwind(panic),
            }
        }
    }

    /// Moves the stores' outgoing messages into the network.
    fn collect(&mut self) {
        let sent = std::mem::take(&mut *self.outbox.lock());
        for (message, snapshot) in sent {
            let stores = endpoints(&message);
            let is_snapshot = snapshot.is_some();
            let region_id = message.region_id();
            if self.verbose {
                eprintln!("                {}", describe(&message));
            }
            self.record(
                "send",
                &[
                    stores.0.get(),
                    stores.1.get(),
                    region_id.get(),
                    u64::from(crc32fast::hash(&message.message)),
                ],
            );
            let lost = self.net.send(&mut self.rng, self.now, message, snapshot);
            let to = lost.and_then(|m| m.to_peer);
            if let (Some(to), Some(live)) = (to, &self.nodes[self.index_of(stores.0)].live) {
                if is_snapshot {
                    live.router.snapshot_sent(region_id, to.id(), false);
                } else if self.rng.random_bool(0.3) {
                    live.router.unreachable(region_id, to.id());
                }
            }
        }
    }

    fn deliver(&mut self) {
        for packet in self.net.due(self.now) {
            let (from, to) = endpoints(&packet.message);
            let is_blocked = self.net.is_blocked(&packet.message);
            if is_blocked && packet.snapshot.is_none() {
                continue;
            }
            let region_id = packet.message.region_id();
            if self.verbose {
                eprintln!("                {}", describe(&packet.message));
            }
            let target = &self.nodes[self.index_of(to)].live;
            let mut delivered = false;
            match (target, packet.snapshot) {
                (Some(target), None) => target.router.step(packet.message),
                (target, Some(source)) => {
                    let peer_id = packet.message.to_peer.map_or(PeerId::UNSET, |p| p.id());
                    if let Some(target) = target.as_ref().filter(|_| !is_blocked) {
                        // Sometimes the connection breaks before the last chunk.
                        let chunks = source.chunks().map(|chunk| chunk.expect("the engine can be read"));
                        let chunks: Vec<Bytes> = chunks.collect();
                        let count = if self.rng.random_bool(0.1) { chunks.len() - 1 } else { chunks.len() };
                        let received =
                            target.router.receive_snapshot(packet.message, chunks.into_iter().take(count));
                        delivered = received.is_ok();
                        self.snapshots += u64::from(delivered);
                    } else {
                        drop(source);
                    }
                    if let Some(sender) = &self.nodes[self.index_of(from)].live {
                        sender.router.snapshot_sent(region_id, peer_id, delivered);
                    }
                }
                (None, None) => {}
            }
            self.record("arrive", &[from.get(), to.get(), region_id.get(), packet.sequence]);
        }
    }

    /// Simulates PD: records region heartbeats and sends tombstones to removed peers.
    fn step_pd(&mut self) {
        for node in &mut self.nodes {
            let Some(live) = &mut node.live else { continue };
            while live.components.size_checks.try_recv().is_ok() {}
            while let Ok(event) = live.components.pd_events.try_recv() {
                match event {
                    PdEvent::Heartbeat { region_id } => {
                        let delegate = live.store.ctx.registry.get(region_id).map(|h| h.delegate());
                        delegate
                            .filter(|p| p.is_leader)
                            .into_iter()
                            .for_each(|p| self.pd.on_heartbeat(&p.region, node.id));
                    }
                    PdEvent::ValidatePeer { region_id, peer } => {
                        let region = self.pd.region(region_id);
                        let tombstone =
                            region.and_then(|region| worker::pd::tombstone_message(&region, peer));
                        tombstone.into_iter().for_each(|tombstone| live.router.step(tombstone));
                    }
                    PdEvent::Split { .. } => {}
                }
            }
        }
    }

    /// Clears thread-local state before this thread acts as another store.
    pub(super) fn switch_store(&self) {
        self.block_cache.evict();
    }

    /// Runs the simulation until a condition holds.
    pub(super) fn run_until(&mut self, description: &str, mut condition: impl FnMut(&World) -> bool) {
        let deadline = self.now + 60_000 * MS;
        while !condition(self) {
            assert!(self.now < deadline, "timed out waiting until {description}");
            self.step();
        }
    }

    /// Runs the simulation for `ms` simulated milliseconds.
    pub(super) fn run_for(&mut self, ms: u64) {
        let end = self.now + ms * MS;
        while self.now < end {
            self.step();
        }
    }

    /// Moves a store's clock forward.
    pub(super) fn advance_clock(&self, i: usize, nanos: u64) {
        self.nodes[i].clock.fetch_add(nanos, Ordering::Relaxed);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // Futures and snapshots hold engines, so drop them before the directories.
        self.pending.clear();
        self.admin.clear();
        self.net.packets.clear();
        self.outbox.lock().clear();
        for node in &mut self.nodes {
            drop(node.live.take());
        }
        sim_hooks::end();
    }
}
