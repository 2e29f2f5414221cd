//! Transfers and counters on three nodes, of which one at a time restarts, dies, hangs or is cut off. No connection
//! closes, and the stored values equal the acknowledged ones exactly.
//!
//! Each fault is injected once, and again until `FAULT_SECONDS` have passed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_tests::cluster::{Cluster, ClusterSpec, sql};
use rutile_tests::network::CLIENT_HOST;
use rutile_tests::process::{ServerProcess, localhost};
use rutile_tests::proxy::Proxy;
use rutile_tests::tools::env_number;
use rutile_tests::wait::{until_async, wait_until};
use tokio::task::JoinHandle;

use super::{ER_LOCK_DEADLOCK, Outcome, number, run};

const NODES: usize = 3;
const CLIENTS: usize = 6;
const ACCOUNTS: usize = 20;
/// The number of transactions that stay open during a fault. The proxy gives each node at least one.
const BYSTANDERS: usize = 2 * NODES;
/// The pause between the transactions of a client, which leaves CPU time for other tests.
const PAUSE: Duration = Duration::from_millis(5);
const ER_LOCK_WAIT_TIMEOUT: u16 = 1205;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Restart,
    Kill,
    Pause,
    /// The node can reach neither the other nodes nor the proxy.
    Isolate,
    CutFromCluster,
    CutFromProxy,
}

/// The writes whose commits were acknowledged to a client.
#[derive(Default)]
struct Acknowledged {
    increments: i64,
    balances: [i64; ACCOUNTS],
}

#[derive(Default)]
struct Progress {
    commits: [AtomicU64; CLIENTS],
    errors: AtomicU64,
    is_over: AtomicBool,
}

async fn connect(proxy: &Proxy) -> Result<Conn> {
    sql::connect(localhost(proxy.port()), "test").await.map_err(anyhow::Error::msg)
}

/// Alternates between increments of its own counter, which never fail, and transfers.
async fn work(mut conn: Conn, client: usize, progress: Arc<Progress>) -> Result<Acknowledged> {
    let mut rng = StdRng::seed_from_u64(client as u64);
    let mut acknowledged = Acknowledged::default();
    conn.query_drop("SET @increments = 0").await?;
    let increment = conn.prep("UPDATE counter SET n = (@increments := n + 1) WHERE id = ?").await?;
    while !progress.is_over.load(Ordering::Relaxed) {
        conn.exec_drop(&increment, (client,)).await.context("an increment")?;
        acknowledged.increments += 1;
        ensure!(number(&mut conn, "SELECT @increments").await? == acknowledged.increments);

        let payer = rng.random_range(0..ACCOUNTS - 1);
        let payee = rng.random_range(payer + 1..ACCOUNTS);
        let amount = rng.random_range(1..100);
        let change =
            |id, amount: i64| format!("UPDATE account SET balance = balance + {amount} WHERE id = {id}");
        let mut outcome = Outcome::Success;
        for statement in ["BEGIN", &change(payer, -amount), &change(payee, amount), "COMMIT"] {
            if outcome == Outcome::Success {
                outcome = run(&mut conn, statement).await;
            }
        }
        match outcome {
            Outcome::Success => {
                acknowledged.balances[payer] -= amount;
                acknowledged.balances[payee] += amount;
                progress.commits[client].fetch_add(1, Ordering::Relaxed);
            }
            Outcome::Error(ER_LOCK_DEADLOCK | ER_LOCK_WAIT_TIMEOUT) => {
                progress.errors.fetch_add(1, Ordering::Relaxed);
                conn.query_drop("ROLLBACK").await?;
            }
            _ => bail!("a transfer has ended with {outcome:?}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(acknowledged)
}

struct Run {
    proxy: Proxy,
    cluster: Cluster,
    progress: Arc<Progress>,
    clients: Vec<JoinHandle<Result<Acknowledged>>>,
}

impl Run {
    async fn start() -> Result<Run> {
        let cluster =
            Cluster::launch(ClusterSpec { nodes: NODES, network: true, ..ClusterSpec::default() }).await;
        // The proxy learns the other nodes.
        let proxy = Proxy::start(&cluster.sql_addresses()[..1], &["--insecure"])?;
        let rows = |count| (0..count).map(|id| format!("({id}, 0)")).collect::<Vec<_>>().join(",");
        let setup = format!(
            "CREATE TABLE account (id INT PRIMARY KEY, balance BIGINT); INSERT INTO account VALUES {};
             CREATE TABLE counter (id INT PRIMARY KEY, n BIGINT); INSERT INTO counter VALUES {};
             SPLIT TABLE account BY (5), (10), (15); SPLIT TABLE counter BY (2), (4)",
            rows(ACCOUNTS),
            rows(CLIENTS + BYSTANDERS)
        );
        connect(&proxy).await?.query_drop(setup).await?;
        let progress = Arc::new(Progress::default());
        let mut clients = Vec::new();
        for client in 0..CLIENTS {
            clients.push(tokio::spawn(work(connect(&proxy).await?, client, Arc::clone(&progress))));
        }
        Ok(Run { proxy, cluster, progress, clients })
    }

    /// Waits until each client has committed twice more.
    async fn wait_for_progress(&mut self) -> Result<()> {
        let commits = || self.progress.commits.each_ref().map(|commits| commits.load(Ordering::Relaxed));
        let before = commits();
        until_async("the clients make progress", async || {
            let has_progressed = commits().iter().zip(before).all(|(now, before)| *now > before + 1);
            Ok(has_progressed || self.clients.iter().any(JoinHandle::is_finished))
        })
        .await?;
        match self.clients.iter_mut().find(|client| client.is_finished()) {
            Some(client) => client.await?.map(drop).with_context(|| self.proxy.process.log()),
            None => Ok(()),
        }
    }

    async fn wait_until_healthy(&self) -> Result<()> {
        self.cluster.wait_for_recovery(NODES).await;
        wait_until("the sessions are spread evenly", || {
            let nodes = self.proxy.ready_nodes()?;
            ensure!(
                nodes.len() == NODES && nodes.iter().all(|node| node.1 == (CLIENTS / NODES) as u64),
                "{nodes:?}"
            );
            Ok(true)
        })
    }

    async fn restart(&mut self, node: usize) -> Result<()> {
        let errors = self.progress.errors.load(Ordering::Relaxed);
        self.cluster.nodes[node].stop()?;
        self.wait_for_progress().await?;
        ensure!(self.progress.errors.load(Ordering::Relaxed) == errors, "a client has seen an error");
        Ok(())
    }

    /// Injects a fault beside open transactions. Those on the node get error 1213, and their locks are released.
    async fn lose(&mut self, node: usize, fault: Fault) -> Result<()> {
        let mut bystanders = Vec::new();
        for id in CLIENTS..CLIENTS + BYSTANDERS {
            let mut conn = connect(&self.proxy).await?;
            conn.query_drop(format!("UPDATE counter SET n = 0 WHERE id = {id}; SET @id = {id}")).await?;
            conn.query_drop(format!("BEGIN; UPDATE counter SET n = 1 WHERE id = {id}")).await?;
            bystanders.push(conn);
        }
        let resumptions = self.proxy.metric("resumptions_total")?;
        inject(&self.cluster, &self.cluster.nodes[node], fault)?;
        let address = self.cluster.sql_addresses()[node].to_string();
        wait_until("the proxy has left the node", || {
            let has_sessions = |line: &str| {
                line.contains("node_sessions") && line.contains(&address) && !line.ends_with(" 0")
            };
            Ok(self.proxy.metric("resumptions_total")? > resumptions
                && !self.proxy.get("/metrics")?.1.lines().any(has_sessions))
        })?;
        let mut lost = 0;
        for conn in &mut bystanders {
            let outcome = run(conn, "COMMIT").await;
            let stored = number(conn, "SELECT n FROM counter WHERE id = @id FOR UPDATE").await?;
            ensure!(
                matches!((outcome, stored), (Outcome::Success, 1) | (Outcome::Error(ER_LOCK_DEADLOCK), 0)),
                "{outcome:?}, {stored}"
            );
            lost += 1 - stored;
        }
        ensure!(lost > 0, "no transaction was on the node");
        self.wait_for_progress().await
    }

    async fn check(self) -> Result<()> {
        self.progress.is_over.store(true, Ordering::Relaxed);
        let mut counters = Vec::new();
        let mut balances = [0; ACCOUNTS];
        for client in self.clients {
            let acknowledged = client.await??;
            counters.push(acknowledged.increments);
            balances = std::array::from_fn(|id| balances[id] + acknowledged.balances[id]);
        }
        let mut conn = connect(&self.proxy).await?;
        let stored: Vec<i64> =
            conn.query(format!("SELECT n FROM counter WHERE id < {CLIENTS} ORDER BY id")).await?;
        ensure!(stored == counters, "{stored:?} are stored, and {counters:?} acknowledged");
        let stored: Vec<i64> = conn.query("SELECT balance FROM account ORDER BY id").await?;
        ensure!(stored == balances, "{stored:?} are stored, and {balances:?} acknowledged");
        println!("{} increments, {:?} failed transfers", counters.iter().sum::<i64>(), self.progress.errors);
        ensure!(self.proxy.metric("lost_sessions_total")? == 0);
        self.cluster.assert_no_crashes();
        self.proxy.check()
    }
}

fn inject(cluster: &Cluster, node: &ServerProcess, fault: Fault) -> Result<()> {
    match fault {
        Fault::Restart | Fault::Kill => node.kill(),
        Fault::Pause => node.signal(Signal::SIGSTOP)?,
        Fault::Isolate | Fault::CutFromCluster => cluster.isolate(node.host, fault == Fault::Isolate),
        Fault::CutFromProxy => {
            cluster.network.as_ref().context("no network")?.partition(node.host, CLIENT_HOST)
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_survive_the_faults_of_one_node() -> Result<()> {
    let mut run = Run::start().await?;
    let mut faults = vec![Fault::Restart, Fault::Kill, Fault::Pause];
    if run.cluster.network.is_some() {
        faults.extend([Fault::Isolate, Fault::CutFromCluster, Fault::CutFromProxy]);
    }
    let end = Instant::now() + Duration::from_secs(env_number("FAULT_SECONDS", 0));
    let mut node = 0;
    loop {
        for fault in &faults {
            run.wait_until_healthy().await?;
            let start = Instant::now();
            let result =
                if *fault == Fault::Restart { run.restart(node).await } else { run.lose(node, *fault).await };
            result.with_context(|| format!("{fault:?} of node {node}"))?;
            println!("{fault:?} of node {node}: all clients work after {} ms", start.elapsed().as_millis());
            run.cluster.heal().await;
            node = (node + 1) % NODES;
        }
        if Instant::now() >= end {
            return run.check().await;
        }
        node = (node + 1) % NODES;
    }
}
