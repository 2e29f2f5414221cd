//! The sessions of one server. After each statement, the server runs until every session is idle or blocked.
//!
//! A session counts as blocked only if `performance_schema.data_lock_waits` lists it behind another session.
//! Pauses merely decide how often that table is read.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::case::{CANCEL, HANGS, OK, Outcomes, SETUP, WAITS};
use crate::{cell, log_in};

/// Pause between two readings of the lock waits.
const POLL_PAUSE: Duration = Duration::from_millis(2);
/// Pause before the lock waits of MySQL are read if a statement may end. A reading costs more than most statements.
const UNKNOWN_RESULT_PAUSE: Duration = Duration::from_millis(8);
/// Pause before the lock waits of Rutile are read if a statement is expected to end.
const RESULT_PAUSE: Duration = Duration::from_millis(50);
/// Time after which a statement that neither ends nor is blocked is reported. It is below the lock wait timeout.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of schedules after which MySQL's tables are used again, so that their deleted rows have been purged.
const PURGE_SCHEDULES: usize = 4;

/// Restores the settings that a schedule may change. `COM_RESET_CONNECTION` would also make MySQL 9.7 switch to
/// InnoDB's own foreign key checks, which take other locks.
const RESET_SESSION: &str =
    "ROLLBACK; SET autocommit = 1, transaction_isolation = 'REPEATABLE-READ', foreign_key_checks = 1";

/// The kind of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Rutile,
    InnoDb,
}

/// A session that waits for a lock of another session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wait {
    pub waiter: usize,
    /// `None` if the lock belongs to a transaction that has ended.
    pub blocker: Option<usize>,
    /// The id of the requested lock.
    pub requested: String,
    /// The id of the blocking lock.
    pub held: String,
}

/// A record lock of InnoDB, granted or waiting, as `performance_schema.data_locks` describes it.
#[derive(Debug, Clone)]
pub struct Lock {
    pub id: String,
    pub session: usize,
    pub table: String,
    pub index: String,
    pub mode: String,
    pub data: String,
}

/// A database with the tables of a schema.
struct Database {
    name: String,
    schema: Vec<String>,
    /// The number of the first schedule that may use it again.
    free_from: usize,
}

/// Connections to one server, which run one schedule after another.
pub struct Server {
    engine: Engine,
    /// Reads the lock state and manages the databases.
    pub(super) monitor: Conn,
    /// The connection of each session, unless it is running a statement.
    idle: Vec<Option<Conn>>,
    running: JoinSet<(usize, Conn, mysql_async::Result<String>)>,
    connection_ids: Vec<u32>,
    thread_ids: Vec<u64>,
    /// The sessions that the current schedule has used.
    used: BTreeSet<usize>,
    databases: Vec<Database>,
    current: usize,
    schedules: usize,
    /// Whether a cycle of waits ends without help.
    pub(super) detects_deadlocks: bool,
    /// The waits after the last statement.
    pub(super) waits: Vec<Wait>,
    /// InnoDB's locks at the last call of `read_locks`. They include the locks of `waits`.
    pub(super) locks: Vec<Lock>,
}

impl Server {
    /// Connects as root without a password.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable.
    pub async fn connect(address: &(String, u16), engine: Engine) -> Result<Server> {
        let (mut idle, mut connection_ids, mut thread_ids) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..=SETUP {
            let mut conn = log_in(address, "root", None, None).await?;
            let thread_id: Option<u64> = match engine {
                Engine::Rutile => conn.query_first("SELECT CONNECTION_ID()").await?,
                Engine::InnoDb => conn.query_first("SELECT PS_CURRENT_THREAD_ID()").await?,
            };
            thread_ids.push(thread_id.context("the session has no thread id")?);
            connection_ids.push(conn.id());
            idle.push(Some(conn));
        }
        let mut monitor = log_in(address, "root", None, None).await?;
        monitor.query_drop("SET foreign_key_checks = 0").await?;
        Ok(Server {
            engine,
            monitor,
            idle,
            running: JoinSet::new(),
            connection_ids,
            thread_ids,
            used: BTreeSet::new(),
            databases: Vec::new(),
            current: 0,
            schedules: 0,
            detects_deadlocks: true,
            waits: Vec::new(),
            locks: Vec::new(),
        })
    }

    /// Drops the databases that the schedules have created.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub async fn drop_databases(&mut self) -> Result<()> {
        for database in std::mem::take(&mut self.databases) {
            self.monitor.query_drop(format!("DROP DATABASE {}", database.name)).await?;
        }
        Ok(())
    }

    /// Starts a schedule on empty tables. They are created unless an earlier schedule has left them.
    pub(super) async fn begin(&mut self, schema: &[String]) -> Result<()> {
        self.schedules += 1;
        let is_free = |database: &Database| database.schema == schema && database.free_from <= self.schedules;
        if let Some(index) = self.databases.iter().position(is_free) {
            self.current = index;
            self.databases[index].free_from = usize::MAX;
            return Ok(());
        }
        self.current = self.databases.len();
        let name = format!("schedules_{}_{}", self.connection_ids[0], self.current);
        let create = format!("DROP DATABASE IF EXISTS {name}; CREATE DATABASE {name}; USE {name}");
        for sql in create.split("; ").chain(schema.iter().map(String::as_str)) {
            self.monitor.query_drop(sql).await.with_context(|| sql.to_owned())?;
        }
        self.databases.push(Database { name, schema: schema.to_vec(), free_from: usize::MAX });
        Ok(())
    }

    /// Ends a schedule at any step and resets its sessions. If `reuse` is set, empties its tables for a later one.
    pub(super) async fn end(&mut self, reuse: bool) -> Result<()> {
        for session in 0..=SETUP {
            if self.is_running(session) {
                self.kill_query(session).await?;
            }
        }
        while !self.running.is_empty() {
            ensure!(
                self.collect(HANG_TIMEOUT, &mut Outcomes::new()).await?,
                "a statement ignores KILL QUERY"
            );
        }
        for session in std::mem::take(&mut self.used) {
            let conn = self.idle[session].as_mut().context("a connection was lost")?;
            conn.query_drop(RESET_SESSION).await?;
        }
        self.waits.clear();
        if reuse {
            let database = &mut self.databases[self.current];
            for sql in &database.schema {
                let table = sql.split(' ').nth(2).context("CREATE TABLE names no table")?;
                self.monitor.query_drop(format!("DELETE FROM {}.{table}", database.name)).await?;
            }
            database.free_from =
                self.schedules + if self.engine == Engine::InnoDb { PURGE_SCHEDULES } else { 0 };
        }
        Ok(())
    }

    /// Returns the name of the current schedule's database.
    pub(super) fn database(&self) -> &str {
        &self.databases[self.current].name
    }

    pub(super) fn is_running(&self, session: usize) -> bool {
        self.idle[session].is_none()
    }

    /// Returns the sessions that were blocked after the last statement.
    pub(super) fn waiters(&self) -> BTreeSet<usize> {
        self.waits.iter().map(|wait| wait.waiter).collect()
    }

    /// Runs one step. `expected_waiters` is the likely number of blocked sessions afterwards, which saves polls.
    pub(super) async fn run(
        &mut self,
        session: usize,
        sql: &str,
        expected_waiters: usize,
    ) -> Result<Outcomes> {
        let mut outcomes = Outcomes::from([(session, WAITS.to_owned())]);
        if sql == CANCEL {
            ensure!(self.is_running(session), "CANCEL in a session that does not wait");
            self.kill_query(session).await?;
            while self.is_running(session) {
                ensure!(self.collect(HANG_TIMEOUT, &mut outcomes).await?, "a statement ignores KILL QUERY");
            }
        } else {
            let mut conn = self.idle[session].take().with_context(|| format!("session is blocked: {sql}"))?;
            if self.used.insert(session) {
                conn.query_drop(format!("USE {}", self.database())).await?;
            }
            let sql = sql.to_owned();
            self.running.spawn(async move {
                let outcome = execute(&mut conn, &sql).await;
                (session, conn, outcome)
            });
        }
        self.settle(expected_waiters, &mut outcomes).await?;
        Ok(outcomes)
    }

    async fn kill_query(&mut self, session: usize) -> Result<()> {
        Ok(self.monitor.query_drop(format!("KILL QUERY {}", self.connection_ids[session])).await?)
    }

    /// Waits up to `pause` for a statement to end. Returns whether one did.
    async fn collect(&mut self, pause: Duration, outcomes: &mut Outcomes) -> Result<bool> {
        let Ok(Some(ended)) = timeout(pause, self.running.join_next()).await else { return Ok(false) };
        let (session, conn, outcome) = ended?;
        self.idle[session] = Some(conn);
        let outcome = match outcome {
            Err(mysql_async::Error::Server(error)) => format!("error {}", error.code),
            other => other?,
        };
        outcomes.insert(session, outcome);
        Ok(true)
    }

    /// Returns once nothing can change without another statement.
    async fn settle(&mut self, expected_waiters: usize, outcomes: &mut Outcomes) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        let (mut must_pause, mut was_blocked) = (true, false);
        while !self.running.is_empty() || !self.waits.is_empty() {
            let is_expected = self.running.len() <= expected_waiters;
            let pause = match self.engine {
                Engine::InnoDb if !is_expected && !was_blocked => UNKNOWN_RESULT_PAUSE,
                Engine::Rutile if !is_expected => RESULT_PAUSE,
                _ => POLL_PAUSE,
            };
            if (must_pause || !is_expected) && self.collect(pause, outcomes).await? {
                (must_pause, was_blocked) = (false, false);
                continue;
            }
            let waits = self.read_waits().await?;
            let previous = std::mem::replace(&mut self.waits, waits);
            let is_blocked = (0..=SETUP).all(|session| self.is_quiet(session));
            // A reading is not atomic, so several waits, or an unexpected one, need a second reading.
            let is_certain =
                (is_expected && self.running.len() <= 1) || (was_blocked && previous == self.waits);
            if is_blocked && is_certain {
                break;
            }
            if Instant::now() > deadline {
                let hanging = (0..=SETUP).filter(|session| !self.is_quiet(*session));
                outcomes.extend(hanging.map(|session| (session, HANGS.to_owned())));
                break;
            }
            (must_pause, was_blocked) = (true, is_blocked);
        }
        Ok(())
    }

    /// Returns whether a session is idle, or blocked for as long as no further statement is sent.
    fn is_quiet(&self, session: usize) -> bool {
        let mut waits = self.waits.iter().filter(|wait| wait.waiter == session);
        if !self.is_running(session) {
            return waits.next().is_none();
        }
        waits.any(|wait| wait.blocker.is_some()) && !(self.detects_deadlocks && self.is_deadlocked(session))
    }

    /// Returns whether a session is on a cycle of waits.
    pub(super) fn is_deadlocked(&self, session: usize) -> bool {
        let mut reached = BTreeSet::<usize>::new();
        for _ in 0..=SETUP {
            for wait in &self.waits {
                if wait.waiter == session || reached.contains(&wait.waiter) {
                    reached.extend(wait.blocker);
                }
            }
        }
        reached.contains(&session)
    }

    fn session_of(&self, thread: Option<u64>) -> Option<usize> {
        self.thread_ids.iter().position(|id| Some(*id) == thread)
    }

    async fn read_waits(&mut self) -> Result<Vec<Wait>> {
        let sql = "SELECT REQUESTING_ENGINE_LOCK_ID, REQUESTING_THREAD_ID, BLOCKING_ENGINE_LOCK_ID, \
                   BLOCKING_THREAD_ID FROM performance_schema.data_lock_waits";
        let rows: Vec<(String, Option<u64>, String, Option<u64>)> = self.monitor.query(sql).await?;
        let is_known = |(requested, _, held, _): &(String, Option<u64>, String, Option<u64>)| {
            let mut waits = self.waits.iter().filter(|wait| wait.blocker.is_some());
            waits.any(|wait| wait.requested == *requested && wait.held == *held)
        };
        if self.engine == Engine::InnoDb && !rows.iter().all(is_known) {
            self.read_locks().await?;
        }
        let owner = |lock: &str, thread: Option<u64>| match self.engine {
            Engine::Rutile => self.session_of(thread),
            Engine::InnoDb => self.lock(lock).map(|lock| lock.session),
        };
        let mut waits = Vec::new();
        for (requested, requesting_thread, held, blocking_thread) in rows {
            if let Some(waiter) = owner(&requested, requesting_thread) {
                waits.push(Wait { waiter, blocker: owner(&held, blocking_thread), requested, held });
            }
        }
        waits.sort();
        Ok(waits)
    }

    /// Reads InnoDB's record locks. A record lock carries the id of the thread that made it explicit, so
    /// the owner is taken from the transaction's table locks.
    pub(super) async fn read_locks(&mut self) -> Result<()> {
        let sql = "SELECT ENGINE_LOCK_ID, ENGINE_TRANSACTION_ID, THREAD_ID, OBJECT_NAME, INDEX_NAME, LOCK_MODE, \
                   LOCK_DATA FROM performance_schema.data_locks";
        let rows: Vec<(
            String,
            Option<u64>,
            Option<u64>,
            Option<String>,
            Option<String>,
            String,
            Option<String>,
        )> = self.monitor.query(sql).await?;
        let mut sessions = HashMap::<Option<u64>, usize>::new();
        for (_, transaction, thread, _, index, ..) in &rows {
            if index.is_none() {
                sessions.extend(self.session_of(*thread).map(|session| (*transaction, session)));
            }
        }
        self.locks.clear();
        for (id, transaction, _, table, index, mode, data) in rows {
            if let (Some(&session), Some(table), Some(index)) = (sessions.get(&transaction), table, index) {
                self.locks.push(Lock { id, session, table, index, mode, data: data.unwrap_or_default() });
            }
        }
        Ok(())
    }

    /// Finds one of InnoDB's locks by its id.
    pub(super) fn lock(&self, id: &str) -> Option<&Lock> {
        self.locks.iter().find(|lock| lock.id == id)
    }
}

/// Runs a statement and describes its result.
async fn execute(conn: &mut Conn, sql: &str) -> mysql_async::Result<String> {
    let mut result = conn.query_iter(sql).await?;
    if result.columns().is_none_or(|columns| columns.is_empty()) {
        let affected = result.affected_rows();
        result.drop_result().await?;
        return Ok(if affected == 0 { OK.to_owned() } else { format!("affected {affected}") });
    }
    let rows: Vec<Row> = result.collect().await?;
    result.drop_result().await?;
    let format_row =
        |row: Row| format!("({})", row.unwrap().into_iter().map(cell).collect::<Vec<_>>().join(", "));
    let mut rows: Vec<String> = rows.into_iter().map(format_row).collect();
    rows.sort();
    Ok(if rows.is_empty() { "no rows".to_owned() } else { rows.join(" ") })
}
