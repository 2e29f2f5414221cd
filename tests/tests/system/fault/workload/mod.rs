//! Workloads that run during fault injection, and the invariants checked afterwards.

pub mod bank;
pub mod inserts;
pub mod queue;
pub mod registers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rutile_client::Client;
use rutile_tests::cluster::Cluster;
use rutile_tests::cluster::sql::{self, FailoverClient};
use rutile_tests::wait::{TIMEOUT, holds_within};
use tokio::task::JoinHandle;

use bank::Bank;
use inserts::Inserts;
use queue::Queue;
use registers::{RegisterApi, Registers};

/// State shared by all workload clients.
pub struct WorkloadContext {
    pub servers: Vec<SocketAddr>,
    pub client: Client,
    stop: AtomicBool,
    epoch: Instant,
    /// Bug injected on purpose to test the checkers.
    pub bug: InjectedBug,
}

/// A deliberate client bug that the checkers must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InjectedBug {
    #[default]
    None,
    /// Each transfer is split into two transactions.
    TornTransfers,
    /// Register reads use a snapshot that is two seconds old.
    StaleReads,
    /// Rows are recorded as acknowledged before the server responds.
    EarlyAcknowledgement,
}

impl WorkloadContext {
    pub fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Returns the nanoseconds since the workload started.
    pub fn now(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    pub fn session(&self, server_index: usize) -> FailoverClient {
        sql::session(&self.servers, server_index)
    }
}

/// Operation outcome counters of one workload.
#[derive(Default)]
pub struct OpCounters {
    pub done: AtomicU64,
    pub rejected: AtomicU64,
    pub unknown: AtomicU64,
}

impl OpCounters {
    pub fn record_success(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a failure and backs off briefly.
    pub async fn record_failure(&self, unknown: bool) {
        let counter = if unknown { &self.unknown } else { &self.rejected };
        counter.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    pub fn get(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }
}

impl std::fmt::Display for OpCounters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        write!(
            f,
            "{} done, {} rejected, {} unknown",
            self.get(),
            number(&self.rejected),
            number(&self.unknown)
        )
    }
}

/// All running workloads.
pub struct Workloads {
    clients: Arc<WorkloadContext>,
    pub bank: Arc<Bank>,
    pub registers: Arc<Registers>,
    pub inserts: Arc<Inserts>,
    pub queue: Arc<Queue>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workloads {
    /// Creates the tables and starts the clients.
    pub async fn start(cluster: &Cluster, bug: InjectedBug) -> Self {
        let tables = bank::TABLES.iter().chain(&registers::TABLES).chain(&inserts::TABLES);
        for statement in tables.chain(&queue::TABLES) {
            cluster.query(statement).await;
        }
        for table in
            ["test.accounts", "test.ledger", "test.registers", "test.inserts", "test.jobs", "test.results"]
        {
            cluster.wait_for_table(table).await;
        }
        let clients = Arc::new(WorkloadContext {
            servers: cluster.sql_addresses(),
            client: cluster.client().await,
            stop: AtomicBool::new(false),
            epoch: Instant::now(),
            bug,
        });
        let (bank, registers, inserts) =
            (Arc::<Bank>::default(), Arc::<Registers>::default(), Arc::<Inserts>::default());
        let queue = Arc::<Queue>::default();
        let mut workloads = Workloads { clients, bank, registers, inserts, queue, tasks: vec![] };
        for i in 0..2 {
            let (clients, bank) = (&workloads.clients, &workloads.bank);
            for optimistic in [false, true] {
                workloads.tasks.push(tokio::spawn(bank.clone().transfer(clients.clone(), i, optimistic)));
            }
            workloads.tasks.push(tokio::spawn(bank.clone().audit(clients.clone(), i, i == 1)));
            workloads.tasks.push(tokio::spawn(workloads.inserts.clone().insert(clients.clone(), i)));
            workloads.tasks.push(tokio::spawn(workloads.queue.clone().work(clients.clone(), i, i == 1)));
        }
        for (i, api) in [
            RegisterApi::Sql,
            RegisterApi::Sql,
            RegisterApi::Raw,
            RegisterApi::Raw,
            RegisterApi::Txn,
            RegisterApi::Txn,
        ]
        .into_iter()
        .enumerate()
        {
            workloads.tasks.push(tokio::spawn(workloads.registers.clone().operate(
                workloads.clients.clone(),
                i,
                api,
            )));
        }
        workloads.tasks.push(tokio::spawn(workloads.queue.clone().alter(workloads.clients.clone(), 0)));
        workloads
    }

    /// Returns the number of successful operations of each kind of client.
    fn progress(&self) -> [u64; 7] {
        let [sql, raw, txn] = self.registers.counts();
        let (transfers, totals) = (self.bank.transfers.get(), self.bank.totals.get());
        [transfers, totals, self.inserts.count.get(), self.queue.count.get(), sql, raw, txn]
    }

    /// Waits until every kind of client has completed several more operations.
    pub async fn wait_for_progress(&self) {
        let before = self.progress();
        let has_progressed =
            || async { self.progress().iter().zip(before).all(|(now, before)| *now > before + 3) };
        if !holds_within(TIMEOUT, has_progressed).await {
            panic!(
                "clients make no progress: {before:?} before, {:?} now\n{}",
                self.progress(),
                self.summary()
            );
        }
    }

    pub fn summary(&self) -> String {
        format!(
            "transfers: {}\ntotals: {}\nregisters: {}\ninserts: {}\njobs: {}\nschema changes: {}",
            self.bank.transfers,
            self.bank.totals,
            self.registers.count,
            self.inserts.count,
            self.queue.count,
            self.queue.schema_changes
        )
    }

    /// Stops the clients and returns all invariant violations.
    pub async fn check(self) -> Vec<String> {
        self.clients.stop.store(true, Ordering::Relaxed);
        println!("{}", self.summary());
        for task in self.tasks {
            task.await.unwrap();
        }
        let mut violations = self.bank.check(&self.clients).await;
        violations.extend(self.registers.check(&self.clients).await);
        violations.extend(self.inserts.check(&self.clients).await);
        violations.extend(self.queue.check(&self.clients).await);
        violations
    }
}

/// Runs a query after the faults have healed, retrying until it succeeds or times out.
pub async fn query_with_retry<T: mysql_async::prelude::FromRow + Send + 'static>(
    clients: &WorkloadContext,
    query: &str,
) -> Vec<T> {
    let mut session = clients.session(0);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match session.run(query, ()).await {
            Ok((rows, _)) => return rows,
            Err(failure) => assert!(Instant::now() < deadline, "{query}: {failure}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
