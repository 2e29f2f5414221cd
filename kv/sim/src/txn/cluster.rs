//! One run of the transaction simulation: the processes, the faults and the final checks.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rutile_client::Client;
use rutile_kv_raftstore::sim_hooks;
use rutile_proto::ids::{LeaseId, StoreId, Timestamp};
use rutile_proto::key::txn_pd_key;
use rutile_proto::liveness::{LEASE_DURATION, RENEW_INTERVAL};
use rutile_proto::metapb::PeerRole;
use rutile_proto::pdpb::RenewLeaseRequest;
use rutile_proto::release::Release;
use tokio::sync::oneshot;

use super::checker::{Anomaly, AnomalyKind, check};
use super::history::Txn;
use super::network::{Network, sleep_ms};
use super::session::{Session, Workload};
use super::table::{BUCKETS, KeySpace, ROWS};
use super::transport::{Bug, Gate, SimTransport, deliver_copy};
use super::{feed, outcomes, store, xa};
use crate::clock::VirtualClock;
use crate::process::Process;
use crate::world::{MS, World};

pub(super) const STORES: usize = 3;
const CLIENTS: usize = 2;
const SESSIONS_PER_CLIENT: usize = 3;
/// The id of the sessions that set up and read the table.
const OBSERVER_ID: usize = 99;
/// Number of steps in which the workload runs.
const STEPS: u64 = 600;
/// The simulated Raft tick is a tenth of the real one. The processes' clock runs faster by this factor, so
/// that lock TTLs, backoffs and elections keep their proportions.
const TIME_SCALE: u64 = 10;
/// A jump of the clock after which all locks have expired unless they are renewed.
const LOCK_EXPIRY: Duration = Duration::from_secs(30);
/// Number of steps without a commit after which the clock jumps, rather than wait for abandoned locks.
const STALL_STEPS_MAX: u64 = 100;

/// The kinds of events that disturb the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultMix {
    /// Splits, merges, planned leader transfers and PD failovers, none of which may lose a lock.
    RegionChanges,
    /// Also frequent leader changes without preparation, which lose all locks of a region.
    LeaderChanges,
    /// Also client crashes and pauses that outlast a lease, and throughout the run lost messages and late
    /// copies of earlier requests.
    Messages,
    /// Also crashes and pauses of stores, pauses of clients, partitions and clock jumps.
    All,
}

/// The result of a run.
pub(super) struct Report {
    pub(super) anomalies: Vec<Anomaly>,
    pub(super) history: Vec<Txn>,
    /// The number of times that each kind of request, outcome and error occurred.
    pub(super) counts: BTreeMap<String, u64>,
    /// A hash of the raftstores' trace.
    pub(super) trace: u64,
}

#[derive(Default)]
pub(super) struct ClientOptions {
    /// The id of the first session.
    pub(super) id: usize,
    /// Whether the client uses TiKV's protocol, which has neither range locks nor leases.
    pub(super) is_foreign: bool,
    pub(super) gate: Option<Arc<Gate>>,
    /// The lease of a crashed client that this one replaces.
    pub(super) predecessor: Option<LeaseId>,
}

/// A simulated SQL server.
pub(super) struct ClientProcess {
    pub(super) process: Process,
    pub(super) paused_until: u64,
    /// Has a strong reference while the main task runs.
    running: Weak<()>,
    lease: Arc<OnceLock<LeaseId>>,
}

impl ClientProcess {
    pub(super) fn is_running(&self) -> bool {
        self.running.strong_count() > 0
    }
}

pub(super) struct Cluster {
    pub(super) clients: Vec<ClientProcess>,
    /// The server that reads the change feed, which never fails.
    feed_reader: Option<ClientProcess>,
    pub(super) world: World,
    pub(super) network: Arc<Network>,
    pub(super) workload: Arc<Mutex<Workload>>,
    /// The probability that a client uses TiKV's protocol.
    fallback_probability: f64,
    /// Whether a client without a lease has run since the last check.
    has_foreign_clients: bool,
    bug: Option<Bug>,
    /// The time at which the network heals.
    heal_at: u64,
    clock: VirtualClock,
}

/// Runs the workload under faults and checks its history.
pub(super) fn run(seed: u64, mix: FaultMix, bug: Option<Bug>) -> Report {
    run_workload(&mut Cluster::new(seed, mix, bug), mix)
}

/// Like [`run`], on a cluster that has just been created.
pub(super) fn run_workload(cluster: &mut Cluster, mix: FaultMix) -> Report {
    cluster.clients = (0..CLIENTS).map(|index| cluster.start_client(index, None)).collect();
    // A change feed raises `max_ts` and resolves locks, which can hide bugs.
    if cluster.world.rng.random_bool(0.3) {
        cluster.start_feed();
    }
    if mix == FaultMix::Messages {
        cluster.network.set_fault_probability(0.05);
    }
    let mut commits = 0;
    let mut stalled_steps = 0;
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
    cluster.world.heal();
    sim_hooks::crash_in(None);
    cluster.network.set_fault_probability(0.0);
    cluster.workload.lock().is_stopping = true;
    cluster.run_until("the sessions have finished", |cluster| cluster.workload.lock().read_ts_min.is_empty());
    let (history, anomalies) = cluster.check();
    let mut counts = cluster.network.counts();
    counts.insert("store crash".to_owned(), cluster.world.crashes);
    Report { anomalies, history, counts, trace: cluster.world.trace() }
}

/// Advances the GC safe point, as the SQL server that leads GC does.
async fn collect_garbage(Session { client, network, workload, .. }: Session) {
    loop {
        sleep_ms(700).await;
        let oldest = workload.lock().oldest_needed_ts();
        let wanted = oldest.min(Timestamp::compose(network.now_ms() - 1_000, 0)).prev();
        if let Ok(safe_point) = client.resolve_locks_for_gc(wanted).await {
            network.count("safe point");
            network.pd.raise_safe_point(safe_point);
        }
    }
}

/// Finishes the XA branches of other sessions at times, whether or not those have failed.
async fn recover_branches(session: Session) {
    loop {
        sleep_ms(900).await;
        xa::recover(&session).await;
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
            feed_reader: None,
            world,
            network,
            workload: Arc::new(Mutex::new(workload)),
            fallback_probability,
            has_foreign_clients: false,
            bug,
            heal_at: u64::MAX,
            clock,
        };
        cluster.run_until("the first region has a leader", |cluster| cluster.world.leader(b"").is_some());
        cluster
    }

    /// Starts a client process, whose main task gets a session.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        ClientOptions { id, is_foreign, gate, predecessor }: ClientOptions,
        main: impl FnOnce(Session) -> F + Send + 'static,
    ) -> ClientProcess {
        self.has_foreign_clients |= is_foreign;
        let release = if is_foreign { Release::FOREIGN } else { Release::current() };
        // The clients of a path run beside the first store, and their rivals beside the others.
        let local_store = Some(StoreId(1 + (id / 2 % STORES) as u64));
        let transport =
            SimTransport { network: Arc::clone(&self.network), release, bug: self.bug, gate, local_store };
        let client = Client::new(Arc::new(transport));
        let network = Arc::clone(&self.network);
        let workload = Arc::clone(&self.workload);
        let session = Session { id, client, network, workload, rng: StdRng::from_rng(&mut self.world.rng) };
        let process = Process::new();
        let token = Arc::new(());
        let running = Arc::downgrade(&token);
        let lease = Arc::new(OnceLock::new());
        let lease_id = Arc::clone(&lease);
        process.spawn(async move {
            session.client.refresh_release().await.expect("the simulated PD always answers");
            if let Some(lease) = session.client.take_lease(predecessor).await.expect("PD always answers") {
                lease_id.get_or_init(|| lease.id());
                tokio::spawn(lease.keep_alive());
            }
            main(session).await;
            drop(token);
        });
        ClientProcess { process, paused_until: 0, running, lease }
    }

    fn start_client(&mut self, index: usize, predecessor: Option<LeaseId>) -> ClientProcess {
        let is_foreign = self.world.rng.random_bool(self.fallback_probability);
        let first = index * SESSIONS_PER_CLIENT;
        self.spawn(
            ClientOptions { id: first, is_foreign, gate: None, predecessor },
            move |mut session| async move {
                for id in first..first + SESSIONS_PER_CLIENT {
                    tokio::spawn(session.fork(id).run());
                }
                if index == 0 {
                    tokio::spawn(collect_garbage(session));
                } else if !is_foreign {
                    tokio::spawn(recover_branches(session));
                }
            },
        )
    }

    /// Starts to read the changes from now on. The table must be empty.
    pub(super) fn start_feed(&mut self) {
        self.workload.lock().feed = Some(feed::FeedLog::new(self.network.allocate_timestamps(1)));
        self.feed_reader =
            Some(self.spawn(ClientOptions { id: OBSERVER_ID, ..Default::default() }, feed::read));
    }

    /// Steps the raftstores once, and runs every process twice in random order.
    pub(super) fn step(&mut self) {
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
        let clients =
            self.clients.iter().chain(&self.feed_reader).filter(|client| client.paused_until <= now);
        let mut turns = stores.chain(clients.map(|client| &client.process)).collect::<Vec<_>>().repeat(2);
        turns.shuffle(&mut self.world.rng);
        turns.into_iter().for_each(Process::run);
    }

    pub(super) fn run_until(&mut self, description: &str, mut condition: impl FnMut(&mut Cluster) -> bool) {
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
            22..32 if matches!(mix, FaultMix::LeaderChanges | FaultMix::Messages) => self.world.transfer(),
            32..40 if mix == FaultMix::Messages => self.crash_client(),
            40..43 if mix == FaultMix::Messages => {
                let client = self.world.rng.random_range(0..CLIENTS);
                self.clients[client].paused_until =
                    self.world.now + self.world.rng.random_range(250..400) * MS;
            }
            125..127 => self.network.fail_over_pd(self.world.rng.random_range(0..1_000)),
            22..45 if mix == FaultMix::All => self.inject_fault(),
            45..125 if matches!(mix, FaultMix::Messages | FaultMix::All) => self.repeat_request(),
            _ => {}
        }
    }

    /// Delivers a copy of any earlier request, most often of a recent one.
    fn repeat_request(&mut self) {
        let window = *[8, 64, usize::MAX].choose(&mut self.world.rng).expect("a window");
        let copy = {
            let sent = self.network.sent.lock();
            sent[sent.len().saturating_sub(window)..].choose(&mut self.world.rng).cloned()
        };
        if let Some((store, request)) = copy {
            deliver_copy(&self.network, store, request);
        }
    }

    fn crash_client(&mut self) {
        let client = self.world.rng.random_range(0..CLIENTS);
        self.world.record("client crash", &[client as u64]);
        // Only a successor on the same machine can prove that a server is dead.
        let predecessor =
            self.clients[client].lease.get().copied().filter(|_| self.world.rng.random_bool(0.5));
        self.clients[client] = self.start_client(client, predecessor);
    }

    pub(super) fn transfer_leader_gracefully(&mut self, key: &[u8]) {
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
        let store = self.world.rng.random_range(0..STORES);
        let client = self.world.rng.random_range(0..CLIENTS);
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
            60..62 => self.world.crash(store, duration),
            62 => self.world.flush_and_crash(store, duration),
            63..68 => sim_hooks::crash_in(Some(self.world.rng.random_range(1..60))),
            68..75 => self.world.nodes[store].paused_until = until,
            75..83 => self.clients[client].paused_until = until,
            83..90 => self.crash_client(),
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
    pub(super) fn expire_locks(&mut self) {
        self.world.record("expire locks", &[]);
        self.network.count("clock jump");
        self.clock.advance(LOCK_EXPIRY);
    }

    /// Moves the clock past the leases of dead and paused clients, but not past the TTL of their pessimistic
    /// locks.
    pub(super) fn expire_leases(&mut self) {
        self.run_until("PD is available", |cluster| cluster.network.pd_outage_ms() == 0);
        // The keeper counts only the time in which some server reaches it.
        let request = RenewLeaseRequest { lease_id: 1, ..Default::default() };
        for _ in 0..LEASE_DURATION.div_duration_f64(RENEW_INTERVAL) as usize + 2 {
            self.clock.advance(RENEW_INTERVAL);
            self.network.renew_lease(&request);
            self.step();
        }
    }

    /// Reads the table and its records, checks the history since the previous call, and stops all clients.
    pub(super) fn check(&mut self) -> (Vec<Txn>, Vec<Anomaly>) {
        // Without faults, all locks must have been released. Otherwise they must end with their leases.
        if self.workload.lock().has_faults {
            self.clients.clear();
            self.expire_leases();
            if self.has_foreign_clients {
                // The TTL of a lock grows with the age of its transaction, which earlier jumps have increased.
                (0..4).for_each(|_| self.expire_locks());
            }
        }
        self.has_foreign_clients = false;
        // The final reads would resolve a lock that only the leader has.
        let different_locks = self.world.find_different_locks();
        let state = self.with_session(|mut session| async move {
            xa::recover(&session).await;
            let rows = session.fork(OBSERVER_ID).read_final_state().await?;
            Ok::<_, rutile_client::Error>((rows, outcomes::read_records(&session.network).await?))
        });
        let end = self.network.allocate_timestamps(1);
        self.run_until("the change feed has caught up", |cluster| {
            !cluster.feed_reader.as_ref().is_some_and(ClientProcess::is_running)
                || cluster.workload.lock().feed.as_ref().is_none_or(|feed| feed.resolved >= end)
        });
        self.clients.clear();
        self.feed_reader = None;
        self.network.sent.lock().clear();
        let Workload { mut history, mut anomalies, branches, feed, .. } =
            std::mem::take(&mut *self.workload.lock());
        let mut outcomes = std::mem::take(&mut *self.network.outcomes.lock());
        branches.iter().for_each(|(txn, branch)| branch.set_outcome(&mut history[*txn]));
        match state {
            Ok((rows, records)) => {
                let safe_point = self.network.pd.safe_point();
                anomalies.extend(feed.and_then(|feed| feed.compare(&records, safe_point, &mut outcomes)));
                anomalies.extend(outcomes.check(&mut history, &records, safe_point));
                anomalies.extend(check(&history, &rows));
            }
            Err(error) => {
                let message = format!("the table cannot be read and locked at the end: {error:?}");
                anomalies.push(Anomaly { kind: AnomalyKind::UnexpectedError, message });
            }
        }
        let different_locks = different_locks.or_else(|| self.world.find_different_locks());
        anomalies
            .extend(different_locks.map(|message| Anomaly { kind: AnomalyKind::DifferentLocks, message }));
        anomalies.sort_by_key(|anomaly| anomaly.kind);
        (history, anomalies)
    }

    /// Runs a task in a new client process until it ends.
    pub(super) fn with_session<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &mut self,
        task: impl FnOnce(Session) -> F + Send + 'static,
    ) -> T {
        let (sender, mut receiver) = oneshot::channel();
        let main = move |session| async move { drop(sender.send(task(session).await)) };
        let client = self.spawn(ClientOptions { id: OBSERVER_ID, ..Default::default() }, main);
        self.clients.push(client);
        self.run_until("the client has finished", |_| !receiver.is_empty());
        receiver.try_recv().expect("the result has been sent")
    }
}
