//! One run of the transaction simulation: the processes, the faults and the final checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use rutile_client::Client;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::txn_pd_key;
use rutile_proto::metapb::PeerRole;
use rutile_proto::release::Release;
use tokio::sync::oneshot;

use super::checker::{Anomaly, check};
use super::history::Txn;
use super::network::{Network, sleep_ms};
use super::session::{Session, Workload};
use super::store;
use super::table::{BUCKETS, KeySpace, List, ROWS};
use super::transport::{Bug, SimTransport};
use crate::raftstore::sim_hooks;
use crate::sim::clock::VirtualClock;
use crate::sim::process::Process;
use crate::sim::world::{MS, World};

const STORES: usize = 3;
const CLIENTS: usize = 2;
const SESSIONS_PER_CLIENT: usize = 3;
/// Number of steps in which the workload runs.
const STEPS: u64 = 600;
/// The simulated Raft tick is a tenth of the real one. The processes' clock runs faster by this factor, so that
/// lock TTLs, backoffs and elections keep their proportions.
const TIME_SCALE: u64 = 10;
/// A jump of the clock after which all locks have expired unless they are renewed.
const LOCK_EXPIRY: Duration = Duration::from_secs(30);
/// Number of steps without a commit after which the clock jumps, rather than wait for abandoned locks.
const STALL_STEPS_MAX: u64 = 100;

/// The kinds of events that disturb the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultMix {
    /// Splits, merges and planned leader transfers, none of which may lose a lock.
    RegionChanges,
    /// Also frequent leader changes without preparation, which lose all locks of a region.
    LeaderChanges,
    /// Also crashes and pauses of stores and clients, partitions, lost and late messages, and clock jumps.
    All,
}

/// The result of a run.
pub(super) struct Report {
    pub(super) anomalies: Vec<Anomaly>,
    /// Errors that the faults do not explain.
    pub(super) unexpected_errors: Vec<String>,
    pub(super) history: Vec<Txn>,
    /// The number of times that each kind of request, outcome and error occurred.
    pub(super) counts: BTreeMap<String, u64>,
    /// A hash of the raftstores' trace.
    pub(super) trace: u64,
}

/// A simulated SQL server.
struct ClientProcess {
    process: Process,
    paused_until: u64,
}

pub(super) struct Cluster {
    clients: Vec<ClientProcess>,
    world: World,
    network: Arc<Network>,
    workload: Arc<Mutex<Workload>>,
    /// The probability that a client uses the protocol of older stores and TiKV, which have no range locks.
    fallback_probability: f64,
    bug: Option<Bug>,
    /// The time at which the network heals.
    heal_at: u64,
    clock: VirtualClock,
}

/// Runs the workload under faults and checks its history.
pub(super) fn run(seed: u64, mix: FaultMix, bug: Option<Bug>) -> Report {
    let mut cluster = Cluster::new(seed, mix, bug);
    cluster.clients = (0..CLIENTS).map(|index| cluster.start_client(index)).collect();
    let (mut commits, mut stalled_steps) = (0, 0);
    for _ in 0..STEPS {
        cluster.step();
        cluster.disturb(mix);
        let previous = std::mem::replace(&mut commits, cluster.workload.lock().commits);
        stalled_steps = if commits == previous { stalled_steps + 1 } else { 0 };
        if stalled_steps == STALL_STEPS_MAX && mix != FaultMix::RegionChanges {
            cluster.expire_locks();
            stalled_steps = 0;
        }
    }
    let rows = cluster.finish(mix);
    cluster.clients.clear();
    let Workload { history, mut unexpected_errors, .. } = std::mem::take(&mut *cluster.workload.lock());
    let anomalies = match rows {
        Ok(rows) => check(&history, &rows),
        Err(error) => {
            unexpected_errors.push(format!("the table cannot be read and locked at the end: {error:?}"));
            Vec::new()
        }
    };
    let mut counts = cluster.network.counts();
    counts.insert("store crash".to_owned(), cluster.world.crashes);
    Report { anomalies, unexpected_errors, history, counts, trace: cluster.world.trace() }
}

/// Advances the GC safe point, as the SQL server that leads GC does.
async fn collect_garbage(client: Client, network: Arc<Network>, workload: Arc<Mutex<Workload>>) {
    loop {
        sleep_ms(700).await;
        let oldest = workload.lock().read_ts_min.values().copied().min().unwrap_or(Timestamp::MAX);
        let wanted = oldest.min(Timestamp::compose(network.now_ms() - 1_000, 0)).prev();
        if let Ok(safe_point) = client.resolve_locks_for_gc(wanted).await {
            network.count("safe point");
            network.pd.raise_safe_point(safe_point);
        }
    }
}

impl Cluster {
    /// Starts the stores, without any client.
    pub(super) fn new(seed: u64, mix: FaultMix, bug: Option<Bug>) -> Self {
        let clock = VirtualClock::start();
        let mut world = World::new(seed, STORES, None);
        rutile_client::random::seed_thread(world.rng.random());
        world.clients = 0;
        let row_keys = (0..ROWS).map(|row| KeySpace::Rows.key(row));
        let index_keys = (0..BUCKETS * ROWS).step_by(7).map(|position| KeySpace::Index.key(position));
        world.split_keys = row_keys.chain(index_keys).map(|key| txn_pd_key(&key).into()).collect();
        let network = Arc::new(Network::new(world.rng.random(), world.pd.clone()));
        let mut workload = Workload::default();
        workload.has_faults = mix != FaultMix::RegionChanges;
        let fallback_probability = *[0.0, 0.0, 0.0, 0.5, 1.0].choose(&mut world.rng).expect("a probability");
        let mut cluster = Cluster {
            clients: Vec::new(),
            world,
            network,
            workload: Arc::new(Mutex::new(workload)),
            fallback_probability,
            bug,
            heal_at: u64::MAX,
            clock,
        };
        cluster.run_until("the first region has a leader", |cluster| cluster.world.leader(b"").is_some());
        cluster
    }

    pub(super) fn transport(&self, release: Release) -> SimTransport {
        SimTransport { network: Arc::clone(&self.network), release, bug: self.bug }
    }

    fn new_session(&mut self, id: usize, client: &Client) -> Session {
        let (network, workload) = (Arc::clone(&self.network), Arc::clone(&self.workload));
        Session { id, client: client.clone(), network, workload, rng: StdRng::from_rng(&mut self.world.rng) }
    }

    fn start_client(&mut self, index: usize) -> ClientProcess {
        let release = match self.world.rng.random_bool(self.fallback_probability) {
            true => *[Release::FIRST, Release::FOREIGN].choose(&mut self.world.rng).expect("a release"),
            false => Release::current(),
        };
        let client = Client::new(Arc::new(self.transport(release)));
        let ids = index * SESSIONS_PER_CLIENT..(index + 1) * SESSIONS_PER_CLIENT;
        let sessions: Vec<Session> = ids.map(|id| self.new_session(id, &client)).collect();
        let process = Process::new();
        if index == 0 {
            process.spawn(collect_garbage(
                client.clone(),
                Arc::clone(&self.network),
                Arc::clone(&self.workload),
            ));
        }
        process.spawn(async move {
            client.refresh_release().await.expect("the simulated PD is always available");
            for session in sessions {
                tokio::spawn(session.run());
            }
        });
        ClientProcess { process, paused_until: 0 }
    }

    /// Steps the raftstores once, and runs every process twice in random order.
    fn step(&mut self) {
        let before = self.world.now;
        self.world.step();
        let now = self.world.now;
        self.clock.advance(Duration::from_nanos((now - before) * TIME_SCALE));
        for node in self.world.nodes.iter().filter(|node| !self.network.is_listening(node.id)) {
            if let Some(live) = &node.live {
                store::start(&live.store, &self.network, &live.process);
            }
        }
        let stores = self.world.nodes.iter().filter(|node| node.paused_until <= now);
        let stores = stores.filter_map(|node| node.live.as_ref().map(|live| &live.process));
        let clients = self.clients.iter().filter(|client| client.paused_until <= now);
        let mut turns = stores.chain(clients.map(|client| &client.process)).collect::<Vec<_>>().repeat(2);
        turns.shuffle(&mut self.world.rng);
        turns.into_iter().for_each(Process::run);
    }

    fn run_until(&mut self, description: &str, mut condition: impl FnMut(&mut Cluster) -> bool) {
        let deadline = self.world.now + 20_000 * MS;
        while !condition(self) {
            assert!(self.world.now < deadline, "timed out waiting until {description}");
            self.step();
        }
    }

    fn disturb(&mut self, mix: FaultMix) {
        if self.world.now >= self.heal_at {
            self.heal_at = u64::MAX;
            self.world.heal_network();
            self.network.set_fault_probability(0.0);
        }
        let contested_rows = std::mem::take(&mut self.workload.lock().contested_rows);
        for row in contested_rows {
            let key: Bytes = txn_pd_key(&KeySpace::Rows.key(row)).into();
            let leader = self.world.leader(&key).map_or(0, |(leader, _)| leader);
            match self.world.rng.random_range(0..if mix == FaultMix::RegionChanges { 3 } else { 15 }) {
                0 => self.world.split_at(&key),
                1 => self.world.merge_region_of(&key),
                2 => self.transfer_leader_gracefully(&key),
                3 if mix == FaultMix::All => self.world.crash(leader, 20 * MS),
                _ => self.world.transfer_to(&key, (leader + 1) % STORES),
            }
        }
        let key = self.world.random_key();
        match self.world.rng.random_range(0..1_000) {
            0..8 => self.world.split_at(&key),
            8..14 => self.world.merge_region_of(&key),
            14..22 => self.transfer_leader_gracefully(&key),
            22..32 if mix == FaultMix::LeaderChanges => self.world.transfer(),
            22..45 if mix == FaultMix::All => self.inject_fault(),
            _ => {}
        }
    }

    fn transfer_leader_gracefully(&mut self, key: &[u8]) {
        let Some((leader, region)) = self.world.leader(key) else { return };
        let node = &self.world.nodes[leader];
        let peers: Vec<_> = region
            .peers
            .iter()
            .filter(|p| p.store_id() != node.id && p.role() == PeerRole::Voter)
            .copied()
            .collect();
        if let (Some(peer), Some(live)) = (peers.choose(&mut self.world.rng).copied(), &node.live) {
            self.network.trace(format_args!("transfer region {} to store {}", region.id(), peer.store_id()));
            let store = Arc::clone(&live.store);
            live.process.spawn(async move { store.transfer_leader_gracefully(&region, peer).await });
        }
    }

    fn inject_fault(&mut self) {
        let (store, client) =
            (self.world.rng.random_range(0..STORES), self.world.rng.random_range(0..CLIENTS));
        let duration = self.world.rng.random_range(10 * MS..200 * MS);
        let until = self.world.now + duration;
        match self.world.rng.random_range(0..100) {
            0..20 => self.world.transfer(),
            20..45 => {
                self.network.set_fault_probability(self.world.rng.random_range(0.02..0.2));
                self.heal_at = self.heal_at.min(until);
            }
            45..55 => {
                self.world.partition();
                self.heal_at = self.heal_at.min(until);
            }
            55..60 => {
                self.world.degrade_network();
                self.heal_at = self.heal_at.min(until);
            }
            60..63 => self.world.crash(store, duration),
            63..68 => sim_hooks::crash_in(Some(self.world.rng.random_range(1..60))),
            68..75 => self.world.nodes[store].paused_until = until,
            75..83 => self.clients[client].paused_until = until,
            83..90 => {
                self.world.record("client crash", &[client as u64]);
                self.clients[client] = self.start_client(client);
            }
            90..95 => self.expire_locks(),
            95..97 => self.world.truncate_store_logs(store),
            _ => {
                if let Some(live) = &self.world.nodes[store].live {
                    live.engine.compact_versions();
                }
            }
        }
    }

    /// Moves the clock past the TTL of all locks, as if every process had stalled.
    fn expire_locks(&mut self) {
        self.world.record("expire locks", &[]);
        self.network.count("clock jump");
        self.clock.advance(LOCK_EXPIRY);
    }

    /// Heals all faults, lets the sessions finish and reads the table.
    fn finish(&mut self, mix: FaultMix) -> rutile_client::Result<Vec<List>> {
        self.world.heal();
        sim_hooks::crash_in(None);
        self.network.set_fault_probability(0.0);
        self.workload.lock().is_stopping = true;
        self.run_until("the sessions have finished", |cluster| {
            cluster.workload.lock().read_ts_min.is_empty()
        });
        // Without faults, all locks must have been released.
        if mix != FaultMix::RegionChanges {
            self.clients.clear();
            for _ in 0..2 {
                self.step();
                self.expire_locks();
            }
        }
        let client = Client::new(Arc::new(self.transport(Release::current())));
        let session = self.new_session(CLIENTS * SESSIONS_PER_CLIENT, &client);
        self.complete(async move {
            client.refresh_release().await.expect("the simulated PD is always available");
            session.read_final_state().await
        })
    }

    /// Runs a task in a new client process until it ends.
    pub(super) fn complete<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let (process, (sender, mut receiver)) = (Process::new(), oneshot::channel());
        process.spawn(async move { drop(sender.send(task.await)) });
        self.clients.push(ClientProcess { process, paused_until: 0 });
        self.run_until("the client has finished", |_| !receiver.is_empty());
        receiver.try_recv().expect("the result has been sent")
    }
}
