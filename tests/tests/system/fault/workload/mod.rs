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
use rutile_tests::cluster::sql::{self, Session};
use rutile_tests::wait::{TIMEOUT, holds_within};
use tokio::task::JoinHandle;

use bank::Bank;
use inserts::Inserts;
use queue::Queue;
use registers::{Access, Registers};

/// State shared by all workload clients.
pub struct Clients {
    pub servers: Vec<SocketAddr>,
    pub client: Client,
    stop: AtomicBool,
    epoch: Instant,
    /// Bug injected on purpose to test the checkers.
    pub mistake: Mistake,
}

/// A deliberate client bug that the checkers must detect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mistake {
    #[default]
    None,
    /// Each transfer is split into two transactions.
    TornTransfers,
    /// Register reads use a snapshot that is two seconds old.
    StaleReads,
    /// Rows are recorded as acknowledged before the server responds.
    EarlyAcknowledgement,
}

impl Clients {
    pub fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// Returns the nanoseconds since the workload started.
    pub fn now(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    pub fn session(&self, at: usize) -> Session {
        sql::session(&self.servers, at)
    }
}

/// Operation outcome counters of one workload.
#[derive(Default)]
pub struct Count {
    pub done: AtomicU64,
    pub refused: AtomicU64,
    pub unknown: AtomicU64,
}

impl Count {
    pub fn done(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a failure and backs off briefly.
    pub async fn failed(&self, unknown: bool) {
        let counter = if unknown { &self.unknown } else { &self.refused };
        counter.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    pub fn get(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }
}

impl std::fmt::Display for Count {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        write!(f, "{} done, {} rejected, {} unknown", self.get(), number(&self.refused), number(&self.unknown))
    }
}

/// All running workloads.
pub struct Work {
    clients: Arc<Clients>,
    pub bank: Arc<Bank>,
    pub registers: Arc<Registers>,
    pub inserts: Arc<Inserts>,
    pub queue: Arc<Queue>,
    tasks: Vec<JoinHandle<()>>,
}

impl Work {
    /// Creates the tables and starts the clients.
    pub async fn start(cluster: &Cluster, mistake: Mistake) -> Self {
        let tables = bank::TABLES.iter().chain(&registers::TABLES).chain(&inserts::TABLES);
        for statement in tables.chain(&queue::TABLES) {
            cluster.query(statement).await;
        }
        for table in
            ["test.accounts", "test.ledger", "test.registers", "test.inserts", "test.jobs", "test.results"]
        {
            cluster.is_known(table).await;
        }
        let clients = Arc::new(Clients {
            servers: cluster.sql_addresses(),
            client: cluster.client().await,
            stop: AtomicBool::new(false),
            epoch: Instant::now(),
            mistake,
        });
        let (bank, registers, inserts) =
            (Arc::<Bank>::default(), Arc::<Registers>::default(), Arc::<Inserts>::default());
        let queue = Arc::<Queue>::default();
        let mut work = Work { clients, bank, registers, inserts, queue, tasks: vec![] };
        for i in 0..2 {
            let (clients, bank) = (&work.clients, &work.bank);
            for optimistic in [false, true] {
                work.tasks.push(tokio::spawn(bank.clone().transfer(clients.clone(), i, optimistic)));
            }
            work.tasks.push(tokio::spawn(bank.clone().watch(clients.clone(), i, i == 1)));
            work.tasks.push(tokio::spawn(work.inserts.clone().insert(clients.clone(), i)));
            work.tasks.push(tokio::spawn(work.queue.clone().work(clients.clone(), i, i == 1)));
        }
        for (i, access) in [Access::Sql, Access::Sql, Access::Raw, Access::Raw, Access::Txn, Access::Txn]
            .into_iter()
            .enumerate()
        {
            work.tasks.push(tokio::spawn(work.registers.clone().operate(work.clients.clone(), i, access)));
        }
        work.tasks.push(tokio::spawn(work.queue.clone().alter(work.clients.clone(), 0)));
        work
    }

    /// Returns the number of successful operations of each kind of client.
    fn progress(&self) -> [u64; 7] {
        let [sql, raw, txn] = self.registers.counts();
        let (transfers, totals) = (self.bank.transfers.get(), self.bank.totals.get());
        [transfers, totals, self.inserts.count.get(), self.queue.count.get(), sql, raw, txn]
    }

    /// Waits until every kind of client has completed several more operations.
    pub async fn goes_on(&self) {
        let before = self.progress();
        let all = || async { self.progress().iter().zip(before).all(|(now, before)| *now > before + 3) };
        if !holds_within(TIMEOUT, all).await {
            panic!("clients make no progress: {before:?} before, {:?} now\n{}", self.progress(), self.summary());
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
        let mut wrong = self.bank.check(&self.clients).await;
        wrong.extend(self.registers.check(&self.clients).await);
        wrong.extend(self.inserts.check(&self.clients).await);
        wrong.extend(self.queue.check(&self.clients).await);
        wrong
    }
}

/// Runs a query after the faults have healed, retrying until it succeeds or times out.
pub async fn ask<T: mysql_async::prelude::FromRow + Send + 'static>(
    clients: &Clients,
    question: &str,
) -> Vec<T> {
    let mut session = clients.session(0);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match session.run(question, ()).await {
            Ok((rows, _)) => return rows,
            Err(failure) => assert!(Instant::now() < deadline, "{question}: {failure}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
