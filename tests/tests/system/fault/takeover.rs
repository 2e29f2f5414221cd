//! The takeover of jobs of every kind on three nodes, within this release and between it and release 0.5.0.
//!
//! `rutile_cluster::jobs` enumerates the orders of claims and writes in a model. These tests check that every
//! kind continues after each fault, and that nothing is lost or done twice.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use rutile_tests::cluster::{Cluster, Role};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use crate::operations::machines::{BackgroundCommand, Shell, expect_contains, numbers, sql};

const NODES: usize = 3;
const SETTINGS: &str = "\n[sql]\nbackup-dir = '/'\nshutdown-delay = '100ms'\n";
/// The password of the replication job, which nothing may show.
const PASSWORD: &str = "hunter2-of-the-source";
const ROWS: u32 = 2500;
/// The kinds that run on the server to which their task is assigned. Auto-analyze is assigned per table.
const ASSIGNED_KINDS: [&str; 4] = ["backup", "row expiry", "binlog", "replication"];

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Stall,
    /// An orderly stop.
    Stop,
}

/// Three nodes with a binary log, a continuous backup, row expiry, auto-analyze and replication.
struct Jobs {
    cluster: Cluster,
    source: Playground,
    shell: Shell,
    /// Number of faults so far. Each leaves one row in the tables `kept.mark` and `copied.mark`.
    rounds: u32,
}

/// A schema change and a clone that do not end by themselves.
struct HeldJobs {
    change_id: String,
    /// The connection ID of the transaction for which the clone waits.
    holder_id: String,
    _clients: Vec<BackgroundCommand>,
}

impl Jobs {
    fn start(executable: Option<&Path>) -> Result<Jobs> {
        let mut cluster = Cluster::of_nodes(NODES, "")?;
        let settings = cluster.dir().join("node.toml");
        std::fs::write(&settings, std::fs::read_to_string(&settings)? + SETTINGS)?;
        for node in &mut cluster.nodes {
            node.executable = executable.map(Path::to_owned);
            node.spawn()?;
        }
        let jobs = Jobs { cluster, source: Playground::start()?, shell: Shell::new()?, rounds: 0 };
        sql(
            jobs.source.ports.sql,
            &format!(
                "SET GLOBAL rutile_binlog = ON; CREATE USER reader IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON *.* TO reader;
                 CREATE DATABASE copied; CREATE TABLE copied.mark (id INT PRIMARY KEY)"
            ),
        )?;
        jobs.await_redundancy()?;
        jobs.sql(
            0,
            &format!(
                "SET GLOBAL rutile_binlog = ON; SET GLOBAL rutile_auto_analyze_min_rows = 1;
                 CREATE DATABASE kept; CREATE TABLE kept.mark (id INT PRIMARY KEY);
                 CREATE DATABASE work; USE work;
                 CREATE TABLE visit (id INT PRIMARY KEY, at DATETIME) TTL = at + INTERVAL 1 HOUR TTL_JOB_INTERVAL = '1s';
                 CREATE TABLE wide (id INT PRIMARY KEY, k INT); INSERT INTO wide SELECT id, id FROM {rows};
                 CREATE TABLE parent (id INT PRIMARY KEY); INSERT INTO parent VALUES (1);
                 CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id));
                 INSERT INTO child SELECT id, 1 FROM wide;
                 BACKUP DATABASE kept TO '{backup}' CONTINUOUS;
                 CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_USER = 'reader',
                   SOURCE_PASSWORD = '{PASSWORD}';
                 CHANGE REPLICATION FILTER REPLICATE_DO_DB = (copied); START REPLICA",
                rows = numbers(ROWS),
                backup = jobs.backup_url(),
                port = jobs.source.ports.sql,
            ),
        )?;
        jobs.await_value(0, "SELECT COUNT(*) FROM copied.mark", "0")?;
        Ok(jobs)
    }

    fn backup_url(&self) -> String {
        format!("file://{}", self.shell.path("backup"))
    }

    fn port(&self, node: usize) -> u16 {
        self.cluster.sql_addresses()[node].port()
    }

    fn sql(&self, node: usize, statements: &str) -> Result<String> {
        sql(self.port(node), statements).with_context(|| format!("{statements} on node {node}"))
    }

    /// Repeats statements until they succeed, and returns their output. They must be safe to repeat.
    fn sql_until_done(&self, node: usize, statements: &str) -> Result<String> {
        let mut printed = String::new();
        wait_until(statements, || {
            printed = self.sql(node, statements)?;
            Ok(true)
        })?;
        Ok(printed)
    }

    fn await_value(&self, node: usize, query: &str, expected: &str) -> Result<()> {
        wait_until(query, || {
            let value = self.sql(node, query)?;
            ensure!(value == expected, "{value} instead of {expected}");
            Ok(true)
        })
    }

    /// Waits until a query has a row, and returns the fields of its first row.
    fn await_row(&self, node: usize, query: &str) -> Result<Vec<String>> {
        let mut row = Vec::new();
        wait_until(query, || {
            let printed = self.sql(node, query)?;
            row = printed.lines().take(1).flat_map(|line| line.split('\t')).map(str::to_owned).collect();
            Ok(!row.is_empty())
        })?;
        Ok(row)
    }

    /// Waits until the cluster can lose any node.
    fn await_redundancy(&self) -> Result<()> {
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            self.sql_until_done(index, "DO 1")?;
            let address = node.address.to_string();
            wait_until("the node can be stopped", || {
                self.cluster.ctl(&["node", "can-stop", &address]).map(|_| true)
            })?;
        }
        Ok(())
    }

    fn in_background(&self, node: usize, statements: &str) -> Result<BackgroundCommand> {
        let port = self.port(node);
        self.shell.spawn(&format!(
            "mysql --no-defaults -h127.0.0.1 -P{port} -uroot work -e '{statements}' 2>/dev/null"
        ))
    }

    /// Leaves a transaction open after `statement`. Returns its client and its connection ID.
    fn hold(&self, node: usize, statement: &str) -> Result<(BackgroundCommand, String)> {
        let sleep = format!("DO SLEEP(600 + {})", self.rounds * 1000 + statement.len() as u32);
        let client = self.in_background(node, &format!("BEGIN; {statement}; {sleep}"))?;
        let query = format!("SELECT id FROM information_schema.processlist WHERE info = '{sleep}'");
        Ok((client, self.await_row(node, &query)?.remove(0)))
    }

    /// Starts a schema change and a clone on `owner`, and waits until both have done a part of their work.
    fn start_held_jobs(&self, owner: usize, survivor: usize) -> Result<HeldJobs> {
        let round = self.rounds;
        let running =
            |table: &str| format!("ADMIN SHOW DDL JOBS WHERE TABLE_NAME = '{table}' AND STATE = 'running'");
        let (writer, writer_id) = self.hold(survivor, "INSERT INTO wide VALUES (0, 0)")?;
        let changer = self.in_background(owner, &format!("ALTER TABLE wide ADD INDEX k{round} (k)"))?;
        let change_id = self.await_row(survivor, &running("wide"))?.remove(0);
        self.sql(
            survivor,
            &format!("ADMIN ALTER DDL JOBS {change_id} MAX_ROWS_PER_SECOND = 10; KILL {writer_id}"),
        )?;
        self.await_row(survivor, &format!("{} AND ROW_COUNT > 0", running("wide")))?;

        let (holder, holder_id) = self.hold(survivor, "INSERT INTO parent VALUES (2)")?;
        let cloner = self.in_background(owner, &format!("CREATE TABLE twin{round} CLONE child"))?;
        self.await_row(survivor, &running(&format!("twin{round}")))?;
        Ok(HeldJobs { change_id, holder_id, _clients: vec![writer, changer, holder, cloner] })
    }

    /// Injects a fault into a node that owns a schema change and a clone, and checks that all jobs continue
    /// without it. The node then returns, with `executable` if it has to be restarted.
    fn lose_node(&mut self, victim: usize, fault: Fault, executable: Option<&Path>) -> Result<()> {
        self.rounds += 1;
        let survivor = (victim + 1) % NODES;
        let held = self.start_held_jobs(victim, survivor)?;
        let node = &mut self.cluster.nodes[victim];
        match fault {
            Fault::Kill => node.kill(),
            Fault::Stall => node.signal(Signal::SIGSTOP)?,
            Fault::Stop => node.stop()?,
        }
        let context = format!("round {}: {fault:?} of node {victim}", self.rounds);
        self.check_all_continue(survivor, &held).context(context)?;
        let node = &mut self.cluster.nodes[victim];
        if matches!(fault, Fault::Stall) {
            node.signal(Signal::SIGCONT)?;
        } else {
            node.executable = executable.map(Path::to_owned);
            node.restart()?;
        }
        self.await_redundancy()
    }

    /// Gives every kind new work, and waits until all of it has been done.
    fn check_all_continue(&self, node: usize, held: &HeldJobs) -> Result<()> {
        let round = self.rounds;
        sql(self.source.ports.sql, &format!("INSERT INTO copied.mark VALUES ({round})"))?;
        self.sql_until_done(
            node,
            &format!("ADMIN ALTER DDL JOBS {} MAX_ROWS_PER_SECOND = 0", held.change_id),
        )?;
        // The fault may have ended that transaction already.
        drop(self.sql(node, &format!("KILL {}", held.holder_id)));
        self.sql_until_done(
            node,
            &format!(
                "INSERT IGNORE INTO kept.mark VALUES ({round}); REPLACE INTO work.visit VALUES (1, '2001-01-01');
                 CREATE TABLE IF NOT EXISTS work.fresh{round} (id INT PRIMARY KEY);
                 REPLACE INTO work.fresh{round} VALUES (1), (2)"
            ),
        )?;
        let written_at = self.sql_until_done(node, "SELECT UTC_TIMESTAMP(3) + INTERVAL 1 SECOND")?;

        self.await_value(node, "SELECT COUNT(*) FROM copied.mark", &round.to_string())?;
        self.await_value(node, "SELECT COUNT(*) FROM work.visit", "0")?;
        self.await_row(
            node,
            &format!("SHOW BACKUPS WHERE State = 'continuous' AND Until_UTC > '{written_at}'"),
        )?;
        self.await_row(
            node,
            &format!("SHOW STATS_META WHERE Table_name = 'fresh{round}' AND Last_analyze_time IS NOT NULL"),
        )?;
        self.await_row(
            node,
            &format!("ADMIN SHOW DDL JOBS 100 WHERE JOB_ID = {} AND STATE = 'synced'", held.change_id),
        )?;
        self.await_value(node, &format!("SELECT COUNT(*) FROM work.twin{round}"), &ROWS.to_string())?;
        wait_until("the binary log has every mark once", || {
            let events = self.sql(node, "SHOW BINLOG EVENTS")?;
            let marks = events.matches("(kept.mark)").count();
            ensure!(marks == round as usize, "{marks} transactions");
            Ok(true)
        })
    }

    /// Checks the results after all faults, when the stalled attempts have had their chance to write.
    fn check_results(&self) -> Result<()> {
        let rounds = self.rounds.to_string();
        self.sql(0, "ADMIN CHECK TABLE work.wide")?;
        self.sql(0, &format!("RESTORE DATABASE kept AS restored FROM '{}'", self.backup_url()))?;
        for table in ["kept.mark", "copied.mark", "restored.mark"] {
            ensure!(self.sql(0, &format!("SELECT COUNT(*) FROM {table}"))? == rounds, "{table}");
        }
        let events = self.sql(0, "SHOW BINLOG EVENTS")?;
        for round in 1..=self.rounds {
            ensure!(
                events.matches(&format!("ADD INDEX k{round} (k)")).count() == 1,
                "index {round}: {events}"
            );
        }
        ensure!(events.matches("(kept.mark)").count() == self.rounds as usize, "{events}");
        ensure!(events.matches("(copied.mark)").count() == self.rounds as usize, "{events}");
        Ok(())
    }

    /// Returns the node that runs the job of an assigned kind, according to SHOW JOBS.
    fn node_of(&self, kind: &str) -> Result<usize> {
        let query = format!("SHOW JOBS WHERE Kind = '{kind}' AND State <> 'done' AND Server IS NOT NULL");
        let server = self.await_row(0, &query)?.remove(4);
        let mut nodes = self.cluster.with_role(Role::Sql);
        nodes.position(|node| self.cluster.status_address(node).to_string() == server).context(server)
    }

    /// Returns the kinds that SHOW JOBS lists for a new account with one grant.
    fn kinds_shown(&self, user: &str, grant: &str) -> Result<BTreeSet<String>> {
        self.sql(0, &format!("CREATE USER {user}; GRANT {grant} TO {user}"))?;
        let listed = self
            .shell
            .run(&format!("mysql --no-defaults -h127.0.0.1 -P{} -u{user} -Ne 'SHOW JOBS'", self.port(0)))?;
        ensure!(!listed.contains(PASSWORD), "{listed}");
        Ok(listed.lines().filter_map(|line| Some(line.split_once('\t')?.0.to_owned())).collect())
    }

    fn check_lists(&self) -> Result<()> {
        self.sql(0, "ANALYZE TABLE work.visit")?;
        let grants: [(&str, &[&str]); 7] = [
            ("USAGE ON *.*", &[]),
            ("SELECT ON work.visit", &["row expiry", "statistics"]),
            ("PROCESS ON *.*", &["backup", "restore"]),
            ("BACKUP_ADMIN ON *.*", &["backup", "restore"]),
            ("REPLICATION CLIENT ON *.*", &["binlog", "replication"]),
            ("SUPER ON *.*", &["binlog", "clone", "replication", "schema change"]),
            (
                "ALL ON *.*",
                &[
                    "backup",
                    "binlog",
                    "clone",
                    "replication",
                    "restore",
                    "row expiry",
                    "schema change",
                    "statistics",
                ],
            ),
        ];
        for (number, (grant, kinds)) in grants.into_iter().enumerate() {
            let shown = self.kinds_shown(&format!("viewer{number}"), grant)?;
            ensure!(shown.iter().eq(kinds), "{grant} shows {shown:?}");
        }
        // A job that fails is a warning of doctor.
        self.sql(0, "STOP REPLICA; CHANGE REPLICATION SOURCE TO SOURCE_USER = 'nobody'; START REPLICA")?;
        let doctor = format!("rutile doctor --pd {} || true", self.cluster.pd_endpoints().join(","));
        wait_until("doctor reports the jobs", || {
            let printed = self.shell.run(&doctor)?;
            ensure!(!printed.contains(PASSWORD), "{printed}");
            expect_contains(&printed, "jobs: binlog (sequencer) is running")?;
            expect_contains(&printed, "warning  jobs: replication (copied from 127.0.0.1").map(|()| true)
        })
    }
}

/// Every assigned kind loses its server once to a stall, and once to a kill.
#[test]
fn every_kind_of_job_continues_after_a_stall_and_a_kill_of_its_server() -> Result<()> {
    let mut jobs = Jobs::start(None)?;
    for fault in [Fault::Stall, Fault::Kill] {
        let mut spared = ASSIGNED_KINDS.to_vec();
        while !spared.is_empty() {
            let nodes: Vec<usize> = spared.iter().map(|kind| jobs.node_of(kind)).collect::<Result<_>>()?;
            let victim = nodes[0];
            spared = spared
                .into_iter()
                .zip(nodes)
                .filter(|(_, node)| *node != victim)
                .map(|(kind, _)| kind)
                .collect();
            jobs.lose_node(victim, fault, None)?;
        }
    }
    jobs.check_results()?;
    jobs.check_lists()
}

/// Replacing all nodes moves every job from one release to the other. In between, the nodes of both releases
/// stall.
#[test]
#[ignore = "needs RUTILE_PREVIOUS_BIN"]
fn previous_release_hands_over_its_jobs_and_takes_them_back() -> Result<()> {
    let old = std::env::var_os("RUTILE_PREVIOUS_BIN")
        .map(PathBuf::from)
        .context("RUTILE_PREVIOUS_BIN is not set")?;
    let old = Some(old.as_path());
    let mut jobs = Jobs::start(old)?;
    for (fault, executable) in [(Fault::Kill, None), (Fault::Kill, old), (Fault::Stop, None)] {
        for node in 0..NODES {
            jobs.lose_node(node, fault, executable)?;
            // One node has the target release, so it loses its jobs to the other release. Next, one node
            // lacks it.
            if matches!(fault, Fault::Kill) && node < NODES - 1 {
                jobs.lose_node(2 * node, Fault::Stall, None)?;
            }
        }
    }
    wait_until("the upgrade is finalized", || jobs.cluster.ctl(&["upgrade", "finalize"]).map(|_| true))?;
    jobs.check_results()?;
    jobs.check_lists()
}
