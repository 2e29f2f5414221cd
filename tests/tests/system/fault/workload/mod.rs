//! Workloads that run during fault injection, and the invariants checked afterwards.
//!
//! Each workload has clients on every SQL server. A client stays with its server, so the progress of all
//! clients shows that every server has recovered. Each workload also has a *weakened* form, which breaks its
//! invariant on purpose to test the checker.

mod bank;
mod counters;
mod families;
mod inserts;
mod list_append;
mod list_history;
mod mutexes;
mod queue;
mod registers;
mod schema_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_client::Client;
use rutile_tests::cluster::Cluster;
use rutile_tests::cluster::sql::{self, FailoverClient, StatementFailure};
use rutile_tests::wait::{TIMEOUT, holds_within};
use tokio::task::JoinHandle;

use bank::Bank;
use counters::Counters;
use inserts::Inserts;
use list_append::ListAppend;
use mutexes::{MutexKind, Mutexes};
use queue::Queue;
use registers::{RegisterApi, Registers};

/// A table of a workload, in the database `test`.
struct Table {
    name: &'static str,
    definition: &'static str,
    /// The initial rows, as a `VALUES` list.
    rows: &'static str,
    /// Primary keys at which the table is worth splitting.
    split_ids: &'static [i64],
}

impl Table {
    const fn empty(name: &'static str, definition: &'static str) -> Table {
        Table { name, definition, rows: "", split_ids: &[] }
    }
}

const TABLES: [&[Table]; 8] = [
    &bank::TABLES,
    &counters::TABLES,
    &families::TABLES,
    &inserts::TABLES,
    &list_append::TABLES,
    &mutexes::TABLES,
    &queue::TABLES,
    &registers::TABLES,
];

/// Clients that make no progress for this long are named in the output.
const SLOW_PROGRESS: Duration = Duration::from_secs(12);

/// State shared by all workload clients.
struct WorkloadContext {
    servers: Vec<SocketAddr>,
    client: Client,
    is_weakened: bool,
    stop: AtomicBool,
    epoch: Instant,
    next_id: AtomicI64,
    /// Start time of the latest fault.
    fault_start: AtomicU64,
}

impl WorkloadContext {
    /// Returns the nanoseconds since the workload started.
    fn now(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    /// Returns a positive number that has not been returned before.
    fn unique_id(&self) -> i64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a session that uses any available server.
    fn session(&self) -> FailoverClient {
        sql::session(&self.servers, 0)
    }
}

/// The outcomes of one client's operations.
#[derive(Default)]
struct Outcomes {
    done: u64,
    rejected: u64,
    unknown: u64,
    /// Start time of the latest successful operation.
    last_success_start: u64,
    last_failure: Option<StatementFailure>,
}

/// One client of a workload.
struct WorkloadClient {
    context: Arc<WorkloadContext>,
    /// Index of the client's SQL server.
    server: usize,
    session: FailoverClient,
    rng: StdRng,
    outcomes: Arc<Mutex<Outcomes>>,
    /// Start time of the current operation.
    start: u64,
}

impl WorkloadClient {
    /// Pauses between two operations, and returns whether to run another.
    async fn proceed(&mut self) -> bool {
        self.pause(0..30).await;
        self.start = self.context.now();
        !self.context.stop.load(Ordering::Relaxed)
    }

    /// Pauses inside a transaction. One that is open when a fault begins stays open for about as long as a
    /// failover takes, so that others run into the locks that it has lost.
    async fn linger(&mut self) {
        self.pause(0..20).await;
        let fault_start = self.context.fault_start.load(Ordering::Relaxed);
        if fault_start > self.start {
            let failover = Duration::from_millis(self.rng.random_range(1000..4000));
            let end = self.context.epoch + Duration::from_nanos(fault_start) + failover;
            tokio::time::sleep_until(end.into()).await;
        }
    }

    async fn pause(&mut self, range_ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(range_ms))).await;
    }

    /// Counts the outcome of an operation.
    fn record<T>(&self, result: &Result<T, StatementFailure>) {
        let mut outcomes = self.outcomes.lock();
        match result {
            Ok(_) => {
                outcomes.done += 1;
                outcomes.last_success_start = self.start;
            }
            Err(StatementFailure::Unknown(_)) => outcomes.unknown += 1,
            Err(StatementFailure::Rejected(..)) => outcomes.rejected += 1,
            Err(StatementFailure::NotConnected(_)) => {}
        }
        if let Err(failure) = result {
            outcomes.last_failure = Some(failure.clone());
        }
    }
}

/// A running [`WorkloadClient`].
struct ClientTask {
    name: &'static str,
    server: usize,
    outcomes: Arc<Mutex<Outcomes>>,
    task: JoinHandle<()>,
}

/// The name of the client that changes the schema. It need not make progress, because its statements fail
/// when they repeat one whose outcome was unknown.
const SCHEMA_CHANGES: &str = "schema changes";
/// The names of the clients whose pause is measured. The others read, or queue for a single lock.
const WRITERS: [&str; 3] = ["transfers", "counters", "inserts"];

/// All running workloads.
pub struct Workloads {
    context: Arc<WorkloadContext>,
    clients: Vec<ClientTask>,
    /// The names of the clients to start, if not all.
    only: Option<&'static [&'static str]>,
    /// Whether clients change the tables of the other workloads.
    changes_schemas: bool,
    /// The keys that separate the tables, and the rows that one transaction uses.
    pub split_keys: Vec<Vec<u8>>,
    bank: Arc<Bank>,
    counters: Arc<Counters>,
    inserts: Arc<Inserts>,
    lists: Arc<ListAppend>,
    mutexes: Arc<Mutexes>,
    queue: Arc<Queue>,
    registers: Arc<Registers>,
}

impl Workloads {
    /// Creates the tables, each in a region of its own, and starts the clients.
    pub async fn start(cluster: &Cluster) -> Self {
        Self::start_with(cluster, false, None).await
    }

    /// Starts only the clients with the given names.
    pub async fn start_only(cluster: &Cluster, names: &'static [&'static str]) -> Self {
        Self::start_with(cluster, false, Some(names)).await
    }

    /// Starts the bank, counter and foreign key workloads, and clients that change their tables at random.
    pub async fn start_with_schema_changes(cluster: &Cluster) -> Self {
        let mut workloads = Self::start_only(cluster, &["transfers", "totals", "counters", "parents"]).await;
        workloads.only = None;
        for server in 0..workloads.context.servers.len() {
            for _ in 0..2 {
                workloads.spawn("families", server, |_, client| families::change(client));
            }
            workloads.spawn(SCHEMA_CHANGES, server, |_, client| schema_changes::change(client));
        }
        workloads.changes_schemas = true;
        workloads
    }

    /// Starts the weakened form of every workload.
    pub async fn start_weakened(cluster: &Cluster) -> Self {
        Self::start_with(cluster, true, None).await
    }

    async fn start_with(cluster: &Cluster, is_weakened: bool, only: Option<&'static [&'static str]>) -> Self {
        let split_keys = create_tables(cluster).await;
        let context = WorkloadContext {
            servers: cluster.sql_addresses(),
            client: cluster.client().await,
            is_weakened,
            stop: AtomicBool::new(false),
            epoch: Instant::now(),
            next_id: AtomicI64::new(1),
            fault_start: AtomicU64::new(0),
        };
        let mut workloads = Workloads {
            context: Arc::new(context),
            clients: vec![],
            only,
            changes_schemas: false,
            split_keys,
            bank: Arc::default(),
            counters: Arc::default(),
            inserts: Arc::default(),
            lists: Arc::default(),
            mutexes: Arc::default(),
            queue: Arc::default(),
            registers: Arc::default(),
        };
        for server in 0..workloads.context.servers.len() {
            workloads.start_clients(server);
        }
        workloads
    }

    fn start_clients(&mut self, server: usize) {
        self.spawn("transfers", server, |all, client| all.bank.clone().transfer(client, false));
        self.spawn("totals", server, |all, client| all.bank.clone().audit(client));
        self.spawn("counters", server, |all, client| all.counters.clone().increment(client));
        self.spawn("inserts", server, |all, client| all.inserts.clone().insert(client));
        for _ in 0..2 {
            self.spawn("lists", server, |all, client| all.lists.clone().operate(client));
        }
        for kind in MutexKind::ALL {
            self.spawn(kind.name(), server, |all, client| all.mutexes.clone().issue(client, kind));
        }
        self.spawn("jobs", server, |all, client| all.queue.clone().work(client));
        let mut apis = vec![("SQL registers", RegisterApi::Sql)];
        // The key-value clients use no SQL server.
        if server < 2 {
            apis.extend([("raw registers", RegisterApi::Raw), ("transactional registers", RegisterApi::Txn)]);
        }
        for (name, api) in apis {
            self.spawn(name, server, |all, client| all.registers.clone().operate(client, api));
        }
        // Conflicts can starve an optimistic client, so its transfers count for the other one's.
        self.spawn("transfers", server, |all, client| all.bank.clone().transfer(client, true));
        match server {
            0 => self.spawn(SCHEMA_CHANGES, server, |_, client| Queue::alter(client)),
            _ => self.spawn("parents", server, |_, client| Counters::update_parents(client)),
        }
    }

    fn spawn<F>(&mut self, name: &'static str, server: usize, run: impl FnOnce(&Self, WorkloadClient) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.only.is_some_and(|names| !names.contains(&name)) {
            return;
        }
        let outcomes = Arc::<Mutex<Outcomes>>::default();
        let client = WorkloadClient {
            context: self.context.clone(),
            server,
            session: sql::session(&self.context.servers[server..=server], 0),
            rng: StdRng::seed_from_u64(self.clients.len() as u64),
            outcomes: outcomes.clone(),
            start: 0,
        };
        let task = tokio::spawn(run(self, client));
        self.clients.push(ClientTask { name, server, outcomes, task });
    }

    /// Tells the clients that a fault is about to begin.
    pub fn announce_fault(&self) {
        self.context.fault_start.store(self.context.now(), Ordering::Relaxed);
    }

    /// Returns the clients of each kind and server that have completed no operation that began after `from`.
    /// Those of the server `excepted` are left out.
    fn lagging(&self, from: u64, excepted: Option<usize>) -> Vec<&ClientTask> {
        let kind = |client: &ClientTask| (client.name, client.server);
        let has_progressed = |client: &&ClientTask| client.outcomes.lock().last_success_start > from;
        let progressed: BTreeSet<_> = self.clients.iter().filter(has_progressed).map(kind).collect();
        let is_lagging = |client: &&ClientTask| {
            client.name != SCHEMA_CHANGES
                && Some(client.server) != excepted
                && !progressed.contains(&kind(client))
        };
        self.clients.iter().filter(is_lagging).collect()
    }

    /// Waits until a new operation of each kind has succeeded on every server.
    pub async fn wait_for_progress(&self) {
        self.wait_for_progress_except(None).await;
    }

    /// Waits until a new operation of each kind has succeeded on every server but `excepted`.
    pub async fn wait_for_progress_except(&self, excepted: Option<usize>) {
        let from = self.context.now();
        let has_progressed = || async { self.lagging(from, excepted).is_empty() };
        let describe = |client: &ClientTask| {
            let failure = client.outcomes.lock().last_failure.clone();
            format!("{} on server {}, last failure: {failure:?}", client.name, client.server)
        };
        if !holds_within(SLOW_PROGRESS, has_progressed).await {
            self.lagging(from, excepted)
                .into_iter()
                .for_each(|client| println!("    slow: {}", describe(client)));
            holds_within(TIMEOUT, has_progressed).await;
        }
        let stuck: Vec<String> = self.lagging(from, excepted).into_iter().map(describe).collect();
        assert!(stuck.is_empty(), "clients make no progress: {stuck:#?}");
    }

    /// Returns the time until new writes have succeeded on every server but `excepted`, or [`TIMEOUT`] if
    /// they do not.
    pub async fn time_writes_except(&self, excepted: usize) -> Duration {
        let from = self.context.now();
        let start = Instant::now();
        let have_written = || async {
            self.lagging(from, Some(excepted)).iter().all(|client| !WRITERS.contains(&client.name))
        };
        holds_within(TIMEOUT, have_written).await;
        start.elapsed()
    }

    fn print_summary(&self) {
        let mut totals: BTreeMap<&str, Outcomes> = BTreeMap::new();
        for client in &self.clients {
            let total = totals.entry(client.name).or_default();
            let outcomes = client.outcomes.lock();
            total.done += outcomes.done;
            total.rejected += outcomes.rejected;
            total.unknown += outcomes.unknown;
        }
        for (name, Outcomes { done, rejected, unknown, .. }) in totals {
            println!("{name}: {done} done, {rejected} rejected, {unknown} unknown");
        }
    }

    /// Stops the clients and returns all invariant violations.
    pub async fn check(self) -> Vec<String> {
        let context = &self.context;
        context.stop.store(true, Ordering::Relaxed);
        self.print_summary();
        for client in self.clients {
            client.task.await.unwrap();
        }
        let mut violations = self.bank.check(context).await;
        violations.extend(self.counters.check(context).await);
        if self.changes_schemas {
            violations.extend(families::check(context).await);
            violations.extend(schema_changes::check(context).await);
        }
        violations.extend(self.inserts.check(context).await);
        violations.extend(self.lists.check(context).await);
        violations.extend(self.mutexes.check(context).await);
        violations.extend(self.queue.check(context).await);
        violations.extend(self.registers.check(context).await);
        violations
    }
}

/// Creates the tables of all workloads, and returns the keys at which they are worth splitting.
async fn create_tables(cluster: &Cluster) -> Vec<Vec<u8>> {
    let tables: Vec<&Table> = TABLES.into_iter().flatten().collect();
    let names: Vec<String> = tables.iter().map(|table| format!("test.{}", table.name)).collect();
    for (table, name) in tables.iter().zip(&names) {
        cluster.query(&format!("CREATE TABLE {name} {}", table.definition)).await;
        if !table.rows.is_empty() {
            cluster.query(&format!("INSERT INTO {name} VALUES {}", table.rows)).await;
        }
    }
    cluster.wait_for_table(&names[names.len() - 1]).await;
    let prefixes = cluster.split_tables(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let mut keys = vec![];
    for (table, prefix) in tables.iter().zip(prefixes) {
        keys.extend(table.split_ids.iter().map(|id| prefix.row_key(*id)));
        keys.push(prefix.0);
    }
    keys
}

/// Runs a query after the faults have healed, retrying until it succeeds or times out.
async fn query_with_retry<T: mysql_async::prelude::FromRow + Send + 'static>(
    clients: &WorkloadContext,
    query: &str,
) -> Vec<T> {
    let mut session = clients.session();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match session.run(query, ()).await {
            Ok((rows, _)) => return rows,
            Err(failure) => assert!(Instant::now() < deadline, "{query}: {failure}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
