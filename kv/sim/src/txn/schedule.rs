//! Schedules: a commit path, and events at given steps of it.
//!
//! A step is one store request of the path's clients. Each client has one request in flight at a time. The
//! request of a step is held back until the step's events are complete, and a last step without a request
//! follows the path. A deferred commit counts as in flight only until its store has noted it. The text `async:4=lose-response,5=split1,5=writers` names a path and three events.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use rutile_client::{LockWait, ScanOptions, StoreRequest, TxnOptions};
use rutile_proto::ids::StoreId;
use rutile_proto::key::{KeyRange, txn_pd_key};

use super::checker::Anomaly;
use super::cluster::{ClientOptions, Cluster, FaultMix, STORES};
use super::history::Outcome;
use super::network::Delivery;
use super::paths::Action::{Read, Share, Write};
use super::paths::{INITIAL_ROWS, Kind, PATHS, Path, Program, REPLICA_READER};
use super::session::Session;
use super::table::{KeySpace, Row};
use super::transport::{Bug, Gate, HeldRequest, changes_locks, deliver_copy};
use super::xa;
use crate::process::Process;
use crate::world::MS;

/// The lock wait policy of a path's transactions. Their rivals do not wait.
const LOCK_WAIT: LockWait = LockWait::TimeoutMs(1_500);
/// Number of simulation steps without a request after which a client has no background work left.
const QUIET_STEPS: usize = 12;
/// Number of simulation steps after which a path continues although a late request or a rival is still
/// waiting.
const EVENT_STEPS_MAX: usize = 60;
/// Number of simulation steps after which a change to the regions is requested again.
const RETRY_STEPS: usize = 25;

const SETUP: Program = Program::new(Kind::Autocommit, &[Write(1), Write(2), Write(3)]);
const READERS: [&[Program]; 4] = [
    &[Program::new(Kind::Pessimistic, &[Read(1), Read(2), Read(3)])],
    &[Program::new(Kind::Pessimistic, &[Read(2), Read(3), Read(1)])],
    &[Program::new(Kind::Pessimistic, &[Read(5), Read(4), Read(3)])],
    &[REPLICA_READER],
];
const WRITERS: [&[Program]; 3] = [
    &[Program::new(Kind::Pessimistic, &[Share(1), Write(6)]), Program::new(Kind::Autocommit, &[Write(1)])],
    &[Program::new(Kind::Pessimistic, &[Share(2), Write(7)]), Program::new(Kind::Autocommit, &[Write(2)])],
    &[Program::new(Kind::Pessimistic, &[Share(3), Write(8)]), Program::new(Kind::Autocommit, &[Write(3)])],
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    /// The client dies instead of sending the request.
    Kill,
    /// The client pauses until its lease has ended.
    Pause,
    /// The client pauses until the TTL of its locks has passed.
    Stall,
    /// PD gets another leader, which knows no leases and whose timestamps jump ahead.
    PdFailover,
    LoseRequest,
    LoseResponse,
    /// A copy of the request of an earlier step arrives.
    Late,
    /// The region of a row gets another leader, and loses its locks.
    Elect,
    /// The region of a row gets another leader, which takes over its locks.
    Transfer,
    /// The store that leads the region of a row crashes and restarts.
    Restart,
    /// All stores flush their memtables, crash and restart, so that no lock is restored from a Raft log.
    Blackout,
    /// A region splits at a row.
    Split,
    /// A split at a row enters the log just ahead of the request's write, which then fails. It is not
    /// enumerated.
    RacingSplit,
    /// The region that begins at a row is merged into the previous one.
    MergeLeft,
    /// The region that ends before a row is merged into the next one.
    MergeRight,
    /// Rivals read all rows. A change feed runs throughout the schedule.
    Readers,
    /// A rival runs the path's own transaction, and another finishes the XA branches.
    Twin,
    /// For each row, a rival takes a shared lock and writes another row, and then a second rival writes the
    /// row.
    Writers,
}

const EVENT_NAMES: [(EventKind, &str); 18] = [
    (EventKind::Kill, "kill"),
    (EventKind::Pause, "pause"),
    (EventKind::Stall, "stall"),
    (EventKind::PdFailover, "pd-failover"),
    (EventKind::LoseRequest, "lose-request"),
    (EventKind::LoseResponse, "lose-response"),
    (EventKind::Late, "late"),
    (EventKind::Elect, "elect"),
    (EventKind::Transfer, "transfer"),
    (EventKind::Restart, "restart"),
    (EventKind::Blackout, "blackout"),
    (EventKind::Split, "split"),
    (EventKind::RacingSplit, "racing-split"),
    (EventKind::MergeLeft, "merge-left"),
    (EventKind::MergeRight, "merge-right"),
    (EventKind::Readers, "readers"),
    (EventKind::Twin, "twin"),
    (EventKind::Writers, "writers"),
];

/// The events that are not faults.
pub(super) const RIVALS: [EventKind; 3] = [EventKind::Readers, EventKind::Twin, EventKind::Writers];

#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    pub(super) step: u8,
    pub(super) kind: EventKind,
    /// The row or the earlier step, if the kind has one.
    pub(super) argument: Option<u8>,
}

impl Event {
    /// Returns the first step at which another event can follow this one.
    pub(super) fn next_step(self) -> u8 {
        let ends_step =
            matches!(self.kind, EventKind::Kill | EventKind::LoseRequest | EventKind::LoseResponse);
        self.step + u8::from(ends_step)
    }
}

#[derive(Clone)]
pub(super) struct Schedule {
    pub(super) path: &'static Path,
    /// The events, in order.
    pub(super) events: Vec<Event>,
}

impl Schedule {
    /// Returns whether the events may cost a transaction its locks, or leave some behind.
    fn may_lose_locks(&self) -> bool {
        use EventKind::{MergeLeft, MergeRight, PdFailover, RacingSplit, Split, Transfer};
        let kinds = self.events.iter().map(|event| event.kind);
        let faults: Vec<EventKind> = kinds.filter(|kind| !RIVALS.contains(kind)).collect();
        // After a PD failover, a second fault can hold up an async commit for so long that it counts as
        // stalled.
        faults != [PdFailover]
            && !faults
                .iter()
                .all(|kind| matches!(kind, Transfer | Split | RacingSplit | MergeLeft | MergeRight))
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |Event { step, kind, argument }: &Event| {
            let (_, name) =
                EVENT_NAMES.iter().find(|(named, _)| named == kind).expect("every kind has a name");
            format!("{step}={name}{}", argument.map(|argument| argument.to_string()).unwrap_or_default())
        };
        write!(f, "{}:{}", self.path.name, self.events.iter().map(text).collect::<Vec<_>>().join(","))
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let event = |text: &str| {
            let (step, rest) = text.split_once('=')?;
            let (name, argument) = rest.split_at(rest.trim_end_matches(char::is_numeric).len());
            let (kind, _) = EVENT_NAMES.into_iter().find(|(_, known)| *known == name)?;
            Some(Event { step: step.parse().ok()?, kind, argument: argument.parse().ok() })
        };
        let schedule = text.split_once(':').and_then(|(name, events)| {
            let path = PATHS.iter().find(|path| path.name == name)?;
            Some(Schedule { path, events: events.split_terminator(',').map(event).collect::<Option<_>>()? })
        });
        schedule.ok_or_else(|| format!("{text} is not a schedule"))
    }
}

/// A step that a schedule has taken.
pub(super) struct Step {
    /// The name of the request, or `None` in the last step.
    pub(super) request: Option<&'static str>,
    pub(super) changes_locks: bool,
    /// The first row of each region but the first, after the step's events.
    boundaries: Vec<Row>,
}

/// Returns the faults that are possible at one of the steps.
pub(super) fn faults_at(steps: &[Step], step: u8) -> Vec<Event> {
    use EventKind::{
        Blackout, Elect, Kill, Late, LoseRequest, LoseResponse, MergeLeft, MergeRight, Pause, PdFailover,
        Restart, Split, Stall, Transfer,
    };
    let Step { request, boundaries, .. } = &steps[usize::from(step)];
    let mut faults = Vec::new();
    let mut add = |kinds: &[EventKind], argument: Option<usize>| {
        faults.extend(kinds.iter().map(|kind| Event {
            step,
            kind: *kind,
            argument: argument.map(|n| n as u8),
        }));
    };
    if request.is_some() {
        add(&[Kill, Pause, Stall, PdFailover, LoseRequest, LoseResponse], None);
    }
    for earlier in (0..usize::from(step)).filter(|earlier| steps[*earlier].changes_locks) {
        add(&[Late], Some(earlier));
    }
    add(&[Blackout], None);
    add(&[Elect, Transfer, Restart], Some(0));
    for row in INITIAL_ROWS {
        if boundaries.contains(&row) {
            add(&[Elect, Transfer, Restart, MergeLeft, MergeRight], Some(row))
        } else {
            add(&[Split], Some(row))
        }
    }
    faults
}

/// The result of a schedule.
pub(super) struct Trial {
    pub(super) steps: Vec<Step>,
    pub(super) anomalies: Vec<Anomaly>,
    /// Whether the first transaction of the path has committed.
    pub(super) has_committed: bool,
}

/// Runs one schedule after another on the same stores, which take much longer to start than a schedule to
/// run.
pub(super) struct Runner {
    pub(super) cluster: Cluster,
    boundaries: Vec<Row>,
    /// The gates of the path's clients, which are the first clients of the cluster.
    gates: Vec<Arc<Gate>>,
    /// The requests of the steps so far.
    pub(super) requests: Vec<(StoreId, StoreRequest)>,
}

fn pd_key(row: Row) -> Bytes {
    txn_pd_key(&KeySpace::Rows.key(row)).into()
}

async fn delete_table(session: Session) -> rutile_client::Result<()> {
    let txn = session.client.begin(TxnOptions::default()).await?;
    for pair in txn.scan(KeyRange::default(), ScanOptions::default()).await?.collect().await? {
        txn.delete(pair.key)?;
    }
    txn.commit().await.map(drop)
}

/// Runs each sequence of transactions in a session of its own.
async fn run_rivals(mut session: Session, sequences: Vec<&'static [Program]>) {
    let run = |(index, programs): (usize, &'static [Program])| {
        let mut session = session.fork(session.id + index);
        async move {
            for program in programs {
                session.run_program(*program, LockWait::NoWait).await;
            }
        }
    };
    let runs: Vec<_> = sequences.into_iter().enumerate().map(run).collect();
    join_all(runs).await;
}

impl Runner {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        let cluster = Cluster::new(1, FaultMix::All, bug);
        cluster.network.remove_latency();
        Runner { cluster, boundaries: Vec::new(), gates: Vec::new(), requests: Vec::new() }
    }

    pub(super) fn run(&mut self, schedule: &Schedule) -> Trial {
        self.cluster.network.trace(format_args!("schedule {schedule}"));
        self.set_up(schedule);
        let first_txn = self.cluster.workload.lock().history.len();
        self.start_clients(schedule.path);
        let mut events = schedule.events.iter().peekable();
        let mut steps = Vec::new();
        loop {
            let next = self.next_request(schedule.path);
            let request = next.as_ref().map(|(_, held)| &held.request);
            let name = request.map(StoreRequest::name);
            let changes_locks = request.is_some_and(changes_locks);
            self.cluster.network.trace(format_args!("step {}: {}", steps.len(), name.unwrap_or("end")));
            let client = next.as_ref().map(|(client, _)| *client);
            let mut delivery = Delivery::Normal;
            while let Some(event) =
                events.next_if(|event| next.is_none() || usize::from(event.step) <= steps.len())
            {
                self.cluster.network.trace(format_args!("{event:?}"));
                self.apply(schedule.path, *event, client, &mut delivery);
            }
            steps.push(Step { request: name, changes_locks, boundaries: self.boundaries.clone() });
            let Some((client, held)) = next else { break };
            self.requests.push((held.store, held.request.clone()));
            self.cluster.clients[client].paused_until = 0;
            self.gates[client].release(held, delivery);
        }
        self.finish_deferred_commits(schedule.path);
        // Rivals may still wait for the locks of a dead client.
        while !self
            .run_for(EVENT_STEPS_MAX, |cluster| cluster.clients.iter().all(|client| !client.is_running()))
        {
            self.cluster.expire_leases();
        }
        let (history, anomalies) = self.cluster.check();
        let has_committed = history.get(first_txn).is_some_and(|txn| txn.outcome == Outcome::Committed);
        Trial { steps, anomalies, has_committed }
    }

    /// Waits for the responses to deferred commits, and lets the clients repeat those that the last events have
    /// made fail.
    fn finish_deferred_commits(&mut self, path: &Path) {
        loop {
            let was_deferred = self.gates.iter().any(|gate| gate.has_deferred_commit());
            match self.next_request(path) {
                Some((client, held)) => self.gates[client].release(held, Delivery::Normal),
                None if was_deferred => {}
                None => return,
            }
        }
    }

    /// Restores the path's regions and the initial rows.
    pub(super) fn set_up(&mut self, schedule @ Schedule { path, events }: &Schedule) {
        for row in INITIAL_ROWS {
            if path.layout.iter().any(|(first, _)| *first == row) {
                self.split(row)
            } else {
                self.merge(row, row, row - 1)
            }
        }
        path.layout.iter().for_each(|(row, store)| self.elect(*row, *store));
        self.cluster.with_session(delete_table).expect("the table can be deleted");
        if events.iter().any(|event| event.kind == EventKind::Readers) {
            self.cluster.start_feed();
        }
        self.cluster.with_session(|mut session| async move {
            session.run_program(SETUP, LOCK_WAIT).await;
            // This commits the secondary keys, so that the path meets no lock.
            session.read_final_state().await.expect("the table can be read");
        });
        self.cluster.clients.clear();
        self.cluster.workload.lock().has_faults = schedule.may_lose_locks();
    }

    fn start_clients(&mut self, path: &'static Path) {
        self.requests.clear();
        self.gates = path.programs.iter().map(|_| Arc::default()).collect();
        for (id, program) in path.programs.iter().copied().enumerate() {
            let main =
                move |mut session: Session| async move { session.run_program(program, LOCK_WAIT).await };
            let gate = Some(Arc::clone(&self.gates[id]));
            let client = self
                .cluster
                .spawn(ClientOptions { id, is_foreign: path.is_foreign, gate, predecessor: None }, main);
            self.cluster.clients.push(client);
            // The clients begin in order.
            self.cluster.step();
        }
    }

    /// Returns the next request with the index of its client, or `None` if the clients have nothing left to
    /// do.
    fn next_request(&mut self, path: &Path) -> Option<(usize, HeldRequest)> {
        let gates = &self.gates;
        let mut next = None;
        let mut quiet_steps = 0;
        self.cluster.run_until("the path continues", |cluster| {
            next = gates
                .iter()
                .enumerate()
                .find_map(|(client, gate)| Some((client, gate.next(path.is_reversed)?)));
            let is_busy = gates
                .iter()
                .zip(&cluster.clients)
                .any(|(gate, client)| client.is_running() || gate.has_request_in_flight());
            quiet_steps = if is_busy { 0 } else { quiet_steps + 1 };
            next.is_some() || quiet_steps > QUIET_STEPS
        });
        next
    }

    /// Runs the simulation until a condition holds, but for at most `steps`. Returns whether it holds.
    fn run_for(&mut self, steps: usize, condition: impl Fn(&Cluster) -> bool) -> bool {
        for _ in 0..steps {
            if condition(&self.cluster) {
                return true;
            }
            self.cluster.step();
        }
        false
    }

    /// Applies an event at a step, whose request is from `client`. Events that do not fit the step have no
    /// effect.
    fn apply(&mut self, path: &'static Path, event: Event, client: Option<usize>, delivery: &mut Delivery) {
        let argument = usize::from(event.argument.unwrap_or(0));
        match (event.kind, client) {
            (EventKind::Kill | EventKind::Pause | EventKind::Stall, None) => {}
            (EventKind::Kill, Some(client)) => self.cluster.clients[client].process = Process::new(),
            (EventKind::Pause, Some(client)) => {
                self.cluster.clients[client].paused_until = u64::MAX;
                self.cluster.expire_leases();
            }
            (EventKind::PdFailover, _) => self.cluster.network.fail_over_pd(0),
            (EventKind::Stall, Some(client)) => {
                self.cluster.clients[client].paused_until = u64::MAX;
                self.cluster.expire_locks();
            }
            (EventKind::LoseRequest, _) => *delivery = Delivery::RequestLost,
            (EventKind::LoseResponse, _) => *delivery = Delivery::ResponseLost,
            (EventKind::Late, _) => {
                if let Some((store, request)) = self.requests.get(argument).cloned() {
                    let in_flight = deliver_copy(&self.cluster.network, store, request);
                    self.run_for(EVENT_STEPS_MAX, |_| in_flight.strong_count() == 0);
                }
            }
            (EventKind::Elect, _) => {
                let leader = self.leader(argument);
                self.elect(argument, (leader + 1) % STORES);
            }
            (EventKind::Transfer, _) => {
                let key = pd_key(argument);
                let old = self.leader(argument);
                self.change_regions(
                    |cluster| cluster.transfer_leader_gracefully(&key),
                    |cluster| cluster.world.leader(&key).is_some_and(|(leader, _)| leader != old),
                );
            }
            (EventKind::Restart, _) => {
                let leader = self.leader(argument);
                self.cluster.world.crash(leader, 20 * MS);
                self.wait_for_restarts();
            }
            (EventKind::Blackout, _) => {
                for store in 0..STORES {
                    self.cluster.world.flush_and_crash(store, 20 * MS);
                }
                self.wait_for_restarts();
            }
            (EventKind::Split, _) => self.split(argument),
            (EventKind::RacingSplit, _) => self.cluster.world.split_at(&pd_key(argument)),
            (EventKind::MergeLeft, _) => self.merge(argument, argument, argument - 1),
            (EventKind::MergeRight, _) => self.merge(argument, argument - 1, argument),
            (EventKind::Readers, _) => {
                self.start_rivals(path, |session| run_rivals(session, READERS.to_vec()))
            }
            (EventKind::Writers, _) => {
                self.start_rivals(path, |session| run_rivals(session, WRITERS.to_vec()))
            }
            (EventKind::Twin, _) => self.start_rivals(path, move |session| async move {
                xa::recover(&session).await;
                run_rivals(session, vec![&path.programs[..1]]).await;
            }),
        }
    }

    /// Waits until all stores run and all regions have leaders.
    fn wait_for_restarts(&mut self) {
        self.cluster
            .run_until("the stores have restarted", |cluster| cluster.world.running().len() == STORES);
        for row in [0].into_iter().chain(INITIAL_ROWS) {
            self.leader(row);
        }
    }

    /// Starts a client, and waits until it has finished or is blocked.
    fn start_rivals<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        path: &Path,
        main: impl FnOnce(Session) -> F + Send + 'static,
    ) {
        let index = self.cluster.clients.len();
        let client = self
            .cluster
            .spawn(ClientOptions { id: 10 * index, is_foreign: path.is_foreign, ..Default::default() }, main);
        self.cluster.clients.push(client);
        self.run_for(EVENT_STEPS_MAX, |cluster| !cluster.clients[index].is_running());
    }

    /// Waits until the region of a row has a leader, and returns the index of its store.
    fn leader(&mut self, row: Row) -> usize {
        let key = pd_key(row);
        self.cluster.run_until("the region has a leader", |cluster| cluster.world.leader(&key).is_some());
        self.cluster.world.leader(&key).expect("the region has a leader").0
    }

    /// Requests a change until it is complete.
    fn change_regions(&mut self, request: impl Fn(&mut Cluster), is_complete: impl Fn(&Cluster) -> bool) {
        let mut steps = 0;
        self.cluster.run_until("the regions have changed", |cluster| {
            let is_complete = is_complete(cluster);
            if !is_complete && steps % RETRY_STEPS == 0 {
                request(cluster);
            }
            steps += 1;
            is_complete
        });
    }

    fn elect(&mut self, row: Row, store: usize) {
        let key = pd_key(row);
        self.change_regions(
            |cluster| cluster.world.transfer_to(&key, store),
            |cluster| cluster.world.leader(&key).is_some_and(|(leader, _)| leader == store),
        );
    }

    fn split(&mut self, row: Row) {
        let key = pd_key(row);
        self.change_regions(
            |cluster| cluster.world.split_at(&key),
            |cluster| cluster.world.leader(&key).is_some_and(|(_, region)| region.start_key == key),
        );
        self.boundaries.retain(|boundary| *boundary != row);
        self.boundaries.push(row);
    }

    /// Removes the boundary at `row`, by merging the region of one adjacent row into that of the other.
    fn merge(&mut self, row: Row, source: Row, target: Row) {
        let key = pd_key(row);
        self.change_regions(
            |cluster| cluster.world.merge_into(&pd_key(source), &pd_key(target)),
            |cluster| cluster.world.leader(&key).is_some_and(|(_, region)| region.start_key != key),
        );
        self.boundaries.retain(|boundary| *boundary != row);
    }
}
