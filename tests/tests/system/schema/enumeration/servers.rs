//! The cluster of an enumeration: two SQL servers, and a store behind a [`CommitGate`].

use std::time::Duration;

use anyhow::{Result, bail};
use futures::StreamExt;
use futures::channel::mpsc::UnboundedReceiver;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::Cluster;
use rutile_tests::commit_gate::{CommitGate, HeldCommit, KeyMatcher};
use rutile_tests::ports;
use rutile_tests::process::{ServerProcess, connect};
use rutile_tests::wait::TIMEOUT;
use tokio::task::JoinHandle;

use super::changes::Change;
use super::model::{Model, Outline};
use super::tables;

/// The database of every case.
pub const DATABASE: &str = "d";

/// One of the two SQL servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// The server that runs the schema change.
    Owner,
    Other,
}

impl Server {
    pub fn opposite(self) -> Server {
        if self == Server::Owner { Server::Other } else { Server::Owner }
    }
}

/// The number of commits and the result of a change that runs alone.
pub struct Rehearsal {
    pub commits: usize,
    pub outline: Outline,
}

pub struct Servers {
    cluster: Cluster,
    gate: CommitGate,
}

impl Servers {
    pub fn start() -> Result<Servers> {
        let [port] = ports::free()?;
        let mut cluster = Cluster::start()?;
        cluster.add_store(|_| port)?;
        let gate = CommitGate::spawn(port, cluster.stores[0].port)?;
        cluster.add_sql()?;
        cluster.add_sql()?;
        Ok(Servers { cluster, gate })
    }

    pub fn process(&self, server: Server) -> &ServerProcess {
        &self.cluster.sql[server as usize]
    }

    pub fn port(&self, server: Server) -> u16 {
        self.process(server).port
    }

    /// Connects without a database, which a change may drop.
    pub async fn connect(&self, server: Server) -> Result<Conn> {
        connect(self.port(server), "").await
    }

    /// Creates the tables of a case, and returns their model.
    pub async fn prepare(&self, change: &Change) -> Result<Model> {
        let mut conn = self.connect(Server::Owner).await?;
        let script = format!(
            "DROP DATABASE IF EXISTS {DATABASE}; PURGE RECYCLEBIN; CREATE DATABASE {DATABASE}; USE {DATABASE}; {} {}",
            tables::script(change.shape),
            change.setup
        );
        // Only a statement that is read to its end reports its error.
        for statement in script.split(';').filter(|statement| !statement.trim().is_empty()) {
            conn.query_drop(statement).await?;
        }
        Model::read(&mut conn).await
    }

    /// Starts the change on its server, and holds those of its commits that `commits` selects.
    pub async fn begin(
        &self,
        change: &Change,
        commits: KeyMatcher,
        wait_timeout: Duration,
    ) -> Result<RunningChange> {
        let mut conn = connect(self.port(Server::Owner), DATABASE).await?;
        conn.query_drop(format!("SET lock_wait_timeout = {}", wait_timeout.as_secs())).await?;
        let connection = conn.id();
        let commits = Some(self.gate.hold(commits));
        let sql = change.sql.clone();
        let task = tokio::spawn(async move { conn.query_drop(sql).await });
        Ok(RunningChange { connection, task, result: None, commits, held: None, passed: 0 })
    }

    /// Runs the change alone.
    pub async fn rehearse(&self, change: &Change, commits: KeyMatcher) -> Result<Rehearsal> {
        self.prepare(change).await?;
        let mut running = self.begin(change, commits, TIMEOUT).await?;
        running.run_until(usize::MAX, TIMEOUT).await?;
        let commits = running.passed;
        running.finish().await??;
        let outline = Outline::read(&mut self.connect(Server::Other).await?).await?;
        Ok(Rehearsal { commits, outline })
    }
}

/// A schema change whose commits wait for the test.
pub struct RunningChange {
    /// The ID of the connection that has sent the statement.
    pub connection: u32,
    task: JoinHandle<mysql_async::Result<()>>,
    result: Option<mysql_async::Result<()>>,
    commits: Option<UnboundedReceiver<HeldCommit>>,
    held: Option<HeldCommit>,
    /// The number of commits that have been let through.
    passed: usize,
}

impl RunningChange {
    /// Lets the change run until it has made `count` commits and is held before the next one, has ended, or
    /// has made no commit for the time `quiet`.
    pub async fn run_until(&mut self, count: usize, quiet: Duration) -> Result<()> {
        while let Some(commits) = self.commits.as_mut().filter(|_| self.result.is_none()) {
            if self.held.is_some() {
                if self.passed >= count {
                    break;
                }
                self.held = None;
                self.passed += 1;
            }
            tokio::select! {
                result = &mut self.task => self.result = Some(result?),
                held = commits.next() => self.held = held,
                () = tokio::time::sleep(quiet) => break,
            }
        }
        Ok(())
    }

    /// Lets all later commits through, such as those of another server. One that is being held stays so.
    pub fn hold_no_more(&mut self) {
        self.commits = None;
    }

    /// Lets all commits through, and returns the result of the statement.
    pub async fn finish(mut self) -> Result<mysql_async::Result<()>> {
        self.hold_no_more();
        self.held = None;
        match self.result {
            Some(result) => Ok(result),
            None => match tokio::time::timeout(TIMEOUT, self.task).await {
                Ok(result) => Ok(result?),
                Err(_) => bail!("the change does not end"),
            },
        }
    }
}
