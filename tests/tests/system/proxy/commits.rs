//! An enumeration of faults at each step of each commit path. A statement takes effect at most once, and its client
//! never receives a wrong outcome.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_proto::reserved::TABLES;
use rutile_tests::cluster::Cluster;
use rutile_tests::commit_gate::{CommitGate, KeyMatcher};
use rutile_tests::ports;
use rutile_tests::process::connect;
use rutile_tests::proxy::Proxy;
use rutile_tests::tools::env_number;
use rutile_tests::wait::{TIMEOUT, wait_until};

use super::relay::{Fault, Relay, Trap};
use super::{ER_LOCK_DEADLOCK, Outcome, number, row, run};

/// The number of rows of `t`. So many keys in two regions need a two-phase commit.
const ROWS: i64 = 300;

/// The outcomes that a client may receive if its link breaks once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Promise {
    /// The command succeeds.
    Result,
    /// It succeeds, or gets error 1213.
    ResultOrRollback,
    /// The connection may also close.
    Nothing,
}

/// A way to commit. The table `t` has its first row in one region, and the others in a second.
struct CommitPath {
    name: &'static str,
    /// The statements before the faults.
    prelude: &'static str,
    command: &'static str,
    /// By how much the commit increases the sum of `t.n`. The command reports as many rows if it is an UPDATE.
    increase: i64,
    promise: Promise,
}

const fn path(
    name: &'static str,
    prelude: &'static str,
    command: &'static str,
    increase: i64,
    promise: Promise,
) -> CommitPath {
    CommitPath { name, prelude, command, increase, promise }
}

const ONE_ROW: &str = "UPDATE t SET n = n + 1 WHERE id = 1";
const PATHS: &[CommitPath] = &[
    path("one phase", "DO 0", ONE_ROW, 1, Promise::Result),
    path("async", "DO 0", "UPDATE t SET n = n + 1 WHERE id IN (1, 2)", 2, Promise::Result),
    path("two phases", "DO 0", "UPDATE t SET n = n + 1", ROWS, Promise::Result),
    path("insert", "DO 0", "INSERT INTO log (n) VALUES (@count := @count + 1)", 1, Promise::Result),
    path(
        "one phase with locks",
        "BEGIN; UPDATE t SET n = n + 1 WHERE id = 1",
        "COMMIT",
        1,
        Promise::ResultOrRollback,
    ),
    path(
        "async with locks",
        "SET autocommit = 0; UPDATE t SET n = n + 1 WHERE id = 2; UPDATE t SET n = n + 1 WHERE id = 1",
        "COMMIT",
        2,
        Promise::ResultOrRollback,
    ),
    path("two phases with locks", "BEGIN; UPDATE t SET n = n + 1", "COMMIT", ROWS, Promise::ResultOrRollback),
    path(
        "optimistic",
        "SET rutile_txn_mode = optimistic; BEGIN; UPDATE t SET n = n + 1 WHERE id IN (1, 2)",
        "COMMIT",
        2,
        Promise::ResultOrRollback,
    ),
    path("implicit commit", "BEGIN; UPDATE t SET n = n + 1 WHERE id = 1", "BEGIN", 1, Promise::Nothing),
    path("procedure", "DO 0", "CALL increase()", 1, Promise::Nothing),
    path("two statements", "DO 0", "UPDATE t SET n = n + 1 WHERE id = 1; DO 0", 1, Promise::Nothing),
    path(
        "XA",
        "XA START 'x'; UPDATE t SET n = n + 1 WHERE id = 1; XA END 'x'",
        "XA COMMIT 'x' ONE PHASE",
        1,
        Promise::Nothing,
    ),
    path("without permits", "SET rutile_proxy_permits = OFF", ONE_ROW, 1, Promise::Nothing),
];

/// A store behind a gate, and two SQL servers behind a relay.
struct Bench {
    proxy: Proxy,
    relay: Relay,
    gate: CommitGate,
    cluster: Cluster,
    /// The sum that the commits so far must have produced.
    sum: i64,
}

/// The response that a client has received to the command of a commit path.
struct Answer {
    outcome: Outcome,
    affected_rows: u64,
    insert_id: Option<u64>,
}

async fn run_command(conn: &mut Conn, path: &CommitPath) -> Answer {
    let outcome = run(conn, path.command).await;
    Answer { outcome, affected_rows: conn.affected_rows(), insert_id: conn.last_insert_id() }
}

impl Bench {
    async fn start() -> Result<Bench> {
        let [gate_port] = ports::free()?;
        let mut cluster = Cluster::start()?;
        cluster.add_store(|_| gate_port)?;
        let gate = CommitGate::spawn(gate_port, cluster.stores[0].port)?;
        cluster.add_sql()?;
        cluster.add_sql()?;
        let rows: Vec<String> = (1..=ROWS).map(|id| format!("({id}, 0)")).collect();
        let mut conn = cluster.connect("test").await?;
        conn.query_drop(format!(
            "CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES {}; SPLIT TABLE t BY (2);
             CREATE TABLE log (id BIGINT PRIMARY KEY AUTO_INCREMENT, n INT); CREATE PROCEDURE increase() {ONE_ROW}",
            rows.join(",")
        ))
        .await?;
        let (relay, proxy) = Relay::with_proxy(&cluster.sql_addresses()).await?;
        let bench = Bench { proxy, relay, gate, cluster, sum: 0 };
        bench.wait_for_servers()?;
        Ok(bench)
    }

    fn wait_for_servers(&self) -> Result<()> {
        wait_until("the proxy has both servers", || Ok(self.proxy.ready_nodes()?.len() == 2))
    }

    async fn begin(&self, path: &CommitPath) -> Result<Conn> {
        wait_until("the last session has ended", || Ok(self.proxy.metric("connections")? == 0))?;
        let mut conn = connect(self.proxy.port(), "test").await?;
        conn.query_drop(format!("SET @count = 0; {}", path.prelude)).await?;
        Ok(conn)
    }

    /// Compares the data and the session with the response that the client received.
    async fn check(
        &mut self,
        mut conn: Conn,
        path: &CommitPath,
        answer: &Answer,
        promise: Promise,
    ) -> Result<()> {
        // The locks make this wait for a commit that is still running.
        let mut reader = connect(self.cluster.sql[0].port, "test").await?;
        let sum = number(&mut reader, "SELECT SUM(n) FROM t FOR UPDATE").await?
            + number(&mut reader, "SELECT COALESCE(SUM(n), 0) FROM log FOR UPDATE").await?;
        let increase = sum - std::mem::replace(&mut self.sum, sum);
        let is_right = match answer.outcome {
            Outcome::Success => increase == path.increase,
            Outcome::Error(ER_LOCK_DEADLOCK) => increase == 0 && path.promise != Promise::Result,
            Outcome::Error(_) => false,
            Outcome::Closed => promise == Promise::Nothing && [0, path.increase].contains(&increase),
        };
        ensure!(is_right, "the outcome is {:?}, and the sum has grown by {increase}", answer.outcome);
        if answer.outcome == Outcome::Success && path.promise == Promise::Result {
            ensure!(answer.affected_rows as i64 == path.increase, "{} rows", answer.affected_rows);
            let id = answer.insert_id.unwrap_or_default();
            let count = number(&mut reader, &format!("SELECT COUNT(*) FROM log WHERE id = {id}")).await?;
            ensure!((count == 1) == path.command.starts_with("INSERT"), "the id is {id}");
            let state = row(&mut conn, "SELECT ROW_COUNT(), LAST_INSERT_ID(), @count").await?;
            ensure!(state == format!("{increase},{id},{count}"), "the session has {state}");
        } else if answer.outcome != Outcome::Closed {
            // A command that begins a transaction can lose that one too.
            conn.query_drop("ROLLBACK").await?;
            ensure!(number(&mut conn, "SELECT @count").await? == 0);
        }
        Ok(())
    }

    /// Runs a path with faults in its frames. Returns `None` if the command has ended before the last fault.
    async fn run_with(&mut self, path: &CommitPath, traps: &[Trap]) -> Result<Option<Outcome>> {
        let mut conn = self.begin(path).await?;
        self.relay.arm(traps);
        let answer = run_command(&mut conn, path).await;
        let unused = self.relay.disarm().await?;
        // A command is sent again only once.
        let promise = if traps.len() - unused > 1 { Promise::Nothing } else { path.promise };
        self.check(conn, path, &answer, promise)
            .await
            .with_context(|| format!("{} with {traps:?}", path.name))?;
        Ok((unused == 0).then_some(answer.outcome))
    }

    /// Runs a path with `earlier` faults, and with `fault` at each later frame. Returns the outcomes.
    async fn run_at_each_frame(
        &mut self,
        path: &CommitPath,
        earlier: &[Trap],
        fault: Fault,
    ) -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        while let Some(outcome) = self.run_with(path, &[earlier, &[(outcomes.len(), fault)]].concat()).await?
        {
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    fn finish(&self) -> Result<()> {
        self.cluster.assert_no_crashes();
        self.proxy.check()
    }
}

/// `PROXY_FAULT_PAIRS=1` runs all pairs of faults, instead of those that lose the answers to two commits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_frame_of_each_commit_is_lost_or_late() -> Result<()> {
    const FAULTS: [Fault; 3] = [Fault::Lost, Fault::Last, Fault::Late];
    let runs_all_pairs = env_number("PROXY_FAULT_PAIRS", 0) == 1;
    let mut bench = Bench::start().await?;
    for path in PATHS {
        let mut outcomes = BTreeSet::new();
        let mut frames = 0;
        for fault in FAULTS {
            let seen = bench.run_at_each_frame(path, &[], fault).await?;
            frames = seen.len();
            outcomes.extend(seen);
        }
        println!("{}: {frames} frames, {outcomes:?}", path.name);
        let worst = match path.promise {
            Promise::Result => Outcome::Success,
            Promise::ResultOrRollback => Outcome::Error(ER_LOCK_DEADLOCK),
            Promise::Nothing => Outcome::Closed,
        };
        ensure!(
            outcomes.contains(&Outcome::Success) && outcomes.contains(&worst),
            "{}: {outcomes:?}",
            path.name
        );
        if runs_all_pairs {
            for first in (0..frames).flat_map(|frame| FAULTS.map(|fault| (frame, fault))) {
                for second in FAULTS {
                    bench.run_at_each_frame(path, &[first], second).await?;
                }
            }
        } else if ["insert", "async with locks"].contains(&path.name) {
            bench.run_at_each_frame(path, &[(frames - 1, Fault::Lost)], Fault::Lost).await?;
        }
    }
    bench.finish()
}

/// The point at which the gate holds a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    PrewriteOfFirstRow,
    PrewriteOfSecondRow,
    SecondPhase,
}

fn is_row<const ID: u8>(key: &[u8]) -> bool {
    key.starts_with(TABLES) && key.ends_with(&[0, ID])
}

/// A server that stalls has its request delivered after the next server has decided its commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_stalls_or_dies_at_each_step_of_each_commit() -> Result<()> {
    let mut bench = Bench::start().await?;
    let kills_everywhere = env_number("PROXY_FAULT_PAIRS", 0) == 1;
    for path in PATHS.iter().filter(|path| path.promise != Promise::Nothing && path.name != "insert") {
        let mut cases = vec![Step::PrewriteOfFirstRow];
        cases.extend((path.increase > 1).then_some(Step::PrewriteOfSecondRow));
        cases.extend((path.increase == ROWS).then_some(Step::SecondPhase));
        let kills = kills_everywhere || path.name == "two phases";
        for (step, dies) in cases.into_iter().flat_map(|step| [(step, false), (step, true)]) {
            if !dies || kills {
                let case = format!("{} at {step:?}, dies: {dies}", path.name);
                println!(
                    "{case}: {:?}",
                    hold_commit(&mut bench, path, step, dies).await.context(case.clone())?
                );
            }
        }
    }
    bench.finish()
}

async fn hold_commit(bench: &mut Bench, path: &CommitPath, step: Step, dies: bool) -> Result<Outcome> {
    let mut conn = bench.begin(path).await?;
    let matcher: KeyMatcher = if step == Step::PrewriteOfSecondRow { is_row::<2> } else { is_row::<1> };
    let mut commits = if step == Step::SecondPhase {
        bench.gate.hold_second_phase(matcher)
    } else {
        bench.gate.hold(matcher)
    };
    let mut command = Box::pin(run_command(&mut conn, path));
    let held = tokio::select! {
        held = tokio::time::timeout(TIMEOUT, commits.next()) => held?,
        _ = &mut command => bail!("the commit was not held"),
    };
    drop(commits);
    let server = bench.relay.last_server();
    let resumptions = bench.proxy.metric("resumptions_total")?;
    if dies {
        bench.cluster.sql[server].kill();
    } else {
        bench.relay.cut();
    }
    wait_until("the commit is decided", || Ok(bench.proxy.metric("resumptions_total")? > resumptions))?;
    drop(held);
    let answer = command.await;
    if dies {
        bench.cluster.sql[server].restart()?;
        bench.wait_for_servers()?;
    }
    bench.check(conn, path, &answer, path.promise).await?;
    Ok(answer.outcome)
}
