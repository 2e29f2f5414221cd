//! The sessions of one server or cluster. After each statement, it runs until every session is idle or
//! blocked.
//!
//! A session counts as blocked if `data_lock_waits` or `metadata_locks` in `performance_schema` lists it
//! behind another session. Pauses merely decide how often those tables are read. Only a wait without such a
//! blocker, as for MySQL's table cache, for a prepared XA transaction or by an online schema change, is
//! recognized by a state that lasts in the process list.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::case::{AWAIT, CANCEL, HANGS, OK, Outcomes, SETUP, WAITS};
use super::lock_modes::MetadataLock;
use crate::{cell, log_in};

/// Pause between two readings of the lock waits.
const POLL_PAUSE: Duration = Duration::from_millis(2);
/// Pause before the lock waits of MySQL are read if a statement may end. A reading costs more than most
/// statements.
const UNKNOWN_RESULT_PAUSE: Duration = Duration::from_millis(8);
/// Pause before the lock waits of Rutile are read if a statement is expected to end.
const RESULT_PAUSE: Duration = Duration::from_millis(50);
/// Time for which a wait without a known blocker must last.
const STATE_DURATION: Duration = Duration::from_millis(150);
/// The corresponding time on Rutile if the statement is expected to end, because a node may merely be slow.
const UNEXPECTED_STATE_DURATION: Duration = Duration::from_secs(15);
/// Time after which a statement that neither ends nor is blocked is reported. It is below the lock wait
/// timeout.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of schedules after which MySQL's tables are used again, so that their deleted rows have been
/// purged.
const PURGE_SCHEDULES: usize = 4;

/// Restores the settings that a schedule may change. `COM_RESET_CONNECTION` would also make MySQL 9.7 switch
/// to InnoDB's own foreign key checks, which take other locks.
const RESET_SESSION: &str = "ROLLBACK; UNLOCK TABLES; UNLOCK INSTANCE; SET autocommit = 1, foreign_key_checks = 1, \
                             transaction_isolation = 'REPEATABLE-READ', lock_wait_timeout = 3600";

/// The kind of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Rutile,
    InnoDb,
}

/// The object of a session's wait.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// A row lock or a range lock.
    Row,
    Metadata(MetadataLock),
    /// That other sessions close the tables in MySQL's cache.
    TableFlush,
    /// A metadata lock that no other session is listed with.
    Unlisted,
}

/// A session that waits for a lock of another session.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wait {
    pub waiter: usize,
    pub awaited: Awaited,
    /// `None` if it is not known, or if a row lock belongs to a transaction that has ended.
    pub blocker: Option<usize>,
    /// The id of the requested lock.
    pub requested: String,
    /// The id of the blocking lock.
    pub held: String,
}

impl Wait {
    /// Returns whether only the process list shows the wait.
    fn is_known_by_state(&self) -> bool {
        matches!(self.awaited, Awaited::TableFlush | Awaited::Unlisted)
    }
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

/// Connections to one server or cluster, which run one schedule after another.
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
    /// The handlers that the current schedule has opened, with their sessions.
    handlers: BTreeSet<(usize, String)>,
    databases: Vec<Database>,
    current: usize,
    schedules: usize,
    /// Whether a cycle of waits for rows ends without help.
    pub(super) detects_deadlocks: bool,
    /// The waits after the last statement.
    pub(super) waits: Vec<Wait>,
    /// InnoDB's locks at the last call of `read_locks`. They include the locks of `waits`.
    pub(super) locks: Vec<Lock>,
}

impl Server {
    /// Connects as root without a password, and spreads the sessions over the nodes at `addresses`.
    ///
    /// # Errors
    ///
    /// Fails if a node is unreachable.
    pub async fn connect(addresses: &[(String, u16)], engine: Engine) -> Result<Server> {
        let mut idle = Vec::new();
        let mut connection_ids = Vec::new();
        let mut thread_ids = Vec::new();
        for address in addresses.iter().cycle().take(SETUP + 1) {
            let mut conn = log_in(address, "root", None, None).await?;
            conn.query_drop(RESET_SESSION).await?;
            let thread_id: Option<u64> = match engine {
                Engine::Rutile => conn.query_first("SELECT CONNECTION_ID()").await?,
                Engine::InnoDb => conn.query_first("SELECT PS_CURRENT_THREAD_ID()").await?,
            };
            thread_ids.push(thread_id.context("the session has no thread id")?);
            connection_ids.push(conn.id());
            idle.push(Some(conn));
        }
        let mut monitor = log_in(addresses.last().context("no address")?, "root", None, None).await?;
        monitor.query_drop("SET foreign_key_checks = 0, lock_wait_timeout = 60").await?;
        Ok(Server {
            engine,
            monitor,
            idle,
            running: JoinSet::new(),
            connection_ids,
            thread_ids,
            used: BTreeSet::new(),
            handlers: BTreeSet::new(),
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
        let name = format!("schedules_{}_{}", self.connection_ids[0], self.schedules);
        let create = format!("DROP DATABASE IF EXISTS {name}; CREATE DATABASE {name}; USE {name}");
        for sql in create.split("; ").chain(schema.iter().map(String::as_str)) {
            self.monitor.query_drop(sql).await.with_context(|| sql.to_owned())?;
        }
        self.databases.push(Database { name, schema: schema.to_vec(), free_from: usize::MAX });
        Ok(())
    }

    /// Ends a schedule at any step and resets its sessions. If `reuse` is set, empties its tables for a later
    /// schedule; otherwise drops them.
    pub(super) async fn end(&mut self, reuse: bool) -> Result<()> {
        for session in 0..=SETUP {
            if self.is_running(session) {
                self.kill_query(session).await?;
            }
        }
        // An interrupted schema change may need the locks of the other sessions to undo its work.
        loop {
            for session in 0..=SETUP {
                self.reset(session).await?;
            }
            if self.running.is_empty() {
                break;
            }
            ensure!(
                self.collect(HANG_TIMEOUT, &mut Outcomes::new()).await?,
                "a statement ignores KILL QUERY"
            );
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
        } else {
            let database = self.databases.swap_remove(self.current);
            self.monitor.query_drop(format!("DROP DATABASE IF EXISTS {}", database.name)).await?;
        }
        Ok(())
    }

    /// Releases the locks of a session that the schedule has used, unless it is running a statement.
    async fn reset(&mut self, session: usize) -> Result<()> {
        let Some(conn) = self.idle[session].as_mut() else { return Ok(()) };
        if self.used.remove(&session) {
            conn.query_drop(RESET_SESSION).await?;
            for (_, table) in self.handlers.extract_if(.., |(owner, _)| *owner == session).collect::<Vec<_>>()
            {
                // The schedule may have closed it.
                conn.query_drop(format!("HANDLER {table} CLOSE")).await.ok();
            }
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

    /// Runs one step. `expected_waiters` is the likely number of blocked sessions afterwards, which saves
    /// polls.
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
        } else {
            let mut conn = self.idle[session].take().with_context(|| format!("session is blocked: {sql}"))?;
            if self.used.insert(session) {
                conn.query_drop(format!("USE {}", self.database())).await?;
            }
            if let ["HANDLER", table, "OPEN"] = sql.split(' ').collect::<Vec<_>>()[..] {
                self.handlers.insert((session, table.to_owned()));
            }
            let sql = sql.trim_start_matches(AWAIT).to_owned();
            self.running.spawn(async move {
                let outcome = execute(&mut conn, &sql).await;
                (session, conn, outcome)
            });
        }
        while (sql == CANCEL || sql.starts_with(AWAIT)) && self.is_running(session) {
            if !self.collect(HANG_TIMEOUT, &mut outcomes).await? {
                outcomes.insert(session, HANGS.to_owned());
                return Ok(outcomes);
            }
        }
        self.settle(expected_waiters, &mut outcomes).await?;
        Ok(outcomes)
    }

    /// Lets the blocked statements run until one ends. If none does, they all hang.
    pub(super) async fn run_until_any_ends(&mut self) -> Result<Outcomes> {
        let mut outcomes = Outcomes::new();
        if self.collect(HANG_TIMEOUT, &mut outcomes).await? {
            self.settle(SETUP, &mut outcomes).await?;
        } else {
            let blocked = (0..=SETUP).filter(|session| self.is_running(*session));
            outcomes.extend(blocked.map(|session| (session, HANGS.to_owned())));
        }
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
        let mut must_pause = true;
        let mut was_blocked = false;
        let mut unchanged_since = Instant::now();
        while !self.running.is_empty() || !self.waits.is_empty() {
            let is_expected = self.running.len() <= expected_waiters;
            let pause = match self.engine {
                Engine::InnoDb if !is_expected && !was_blocked => UNKNOWN_RESULT_PAUSE,
                Engine::Rutile if !is_expected => RESULT_PAUSE,
                _ => POLL_PAUSE,
            };
            if (must_pause || !is_expected) && self.collect(pause, outcomes).await? {
                must_pause = false;
                was_blocked = false;
                continue;
            }
            let waits = self.read_waits().await?;
            let previous = std::mem::replace(&mut self.waits, waits);
            let is_blocked = (0..=SETUP).all(|session| self.is_quiet(session));
            // The lock tables are not read atomically. If several statements wait, or if a wait is
            // unexpected, a second reading must confirm the first.
            let is_certain =
                (is_expected && self.running.len() <= 1) || (was_blocked && previous == self.waits);
            if !was_blocked || previous != self.waits {
                unchanged_since = Instant::now();
            }
            let duration = match self.engine {
                _ if self.waits.iter().all(|wait| !wait.is_known_by_state()) => Duration::ZERO,
                Engine::Rutile if !is_expected => UNEXPECTED_STATE_DURATION,
                _ => STATE_DURATION,
            };
            if is_blocked && is_certain && unchanged_since.elapsed() >= duration {
                break;
            }
            if Instant::now() > deadline {
                let hanging = (0..=SETUP).filter(|session| !self.is_quiet(*session));
                outcomes.extend(hanging.map(|session| (session, HANGS.to_owned())));
                break;
            }
            must_pause = true;
            was_blocked = is_blocked;
        }
        Ok(())
    }

    /// Returns whether a session is idle, or blocked for as long as no further statement is sent.
    fn is_quiet(&self, session: usize) -> bool {
        let mut waits = self.waits.iter().filter(|wait| wait.waiter == session);
        if !self.is_running(session) {
            return waits.next().is_none();
        }
        waits.any(|wait| wait.blocker.is_some() || wait.is_known_by_state())
            && !(self.detects_deadlocks && self.is_on_cycle(session, |awaited| *awaited == Awaited::Row))
            && !self.is_on_cycle(session, |awaited| *awaited != Awaited::Row)
    }

    /// Returns whether a session is on a cycle of the waits that `is_included` selects.
    pub(super) fn is_on_cycle(&self, session: usize, is_included: impl Fn(&Awaited) -> bool) -> bool {
        let mut reached = BTreeSet::<usize>::new();
        for _ in 0..=SETUP {
            for wait in self.waits.iter().filter(|wait| is_included(&wait.awaited)) {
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

    /// Reads only as many tables as it takes to explain every running statement.
    async fn read_waits(&mut self) -> Result<Vec<Wait>> {
        let mut waits = self.read_row_waits().await?;
        let is_complete = |this: &Server, waits: &[Wait]| {
            (0..=SETUP)
                .all(|session| !this.is_running(session) || waits.iter().any(|wait| wait.waiter == session))
        };
        if !is_complete(self, &waits) {
            waits.extend(self.read_metadata_waits().await?);
        }
        if !is_complete(self, &waits) {
            let mut states = self.read_waiting_states().await?;
            states.retain(|state| waits.iter().all(|wait| wait.waiter != state.waiter));
            waits.extend(states);
        }
        waits.sort();
        Ok(waits)
    }

    async fn read_metadata_waits(&mut self) -> Result<Vec<Wait>> {
        let sql = "SELECT OWNER_THREAD_ID, OBJECT_TYPE, OBJECT_SCHEMA, OBJECT_NAME, LOCK_TYPE, LOCK_STATUS \
                   FROM performance_schema.metadata_locks";
        let rows: Vec<(Option<u64>, String, Option<String>, Option<String>, String, String)> =
            self.monitor.query(sql).await?;
        let mut locks = Vec::new();
        for (thread, kind, schema, name, mode, status) in rows {
            let lock = MetadataLock::new([kind, schema.unwrap_or_default(), name.unwrap_or_default()], &mode);
            locks.extend(self.session_of(thread).map(|session| (session, lock, status)));
        }
        // Rutile lists an online schema change with a pending lock whenever it waits, if only for a node to load
        // the schema. That lock is in no queue, so the holders of other locks need not be its blockers.
        if self.engine == Engine::Rutile && locks.iter().any(|(.., status)| status == "PENDING") {
            let sql = "SELECT ID FROM performance_schema.processlist WHERE STATE LIKE 'Waiting for %lock'";
            let queued: Vec<u32> = self.monitor.query(sql).await?;
            locks.retain(|(session, _, status)| {
                status != "PENDING" || queued.contains(&self.connection_ids[*session])
            });
        }
        let mut waits = Vec::new();
        for (waiter, request, _) in locks.iter().filter(|(.., status)| status == "PENDING") {
            let is_upgrade = locks.iter().any(|(owner, held, _)| owner == waiter && request.upgrades(held));
            for (blocker, lock, status) in locks.iter().filter(|(session, ..)| session != waiter) {
                if (status == "GRANTED" && request.conflicts_with_granted(lock))
                    || (status == "PENDING" && !is_upgrade && request.yields_to_pending(lock))
                {
                    waits.push(Wait {
                        waiter: *waiter,
                        awaited: Awaited::Metadata(request.clone()),
                        blocker: Some(*blocker),
                        requested: format!("{waiter} {request:?}"),
                        held: format!("{blocker} {lock:?}"),
                    });
                }
            }
        }
        // While Rutile is granting one lock of a statement, it already lists the request for the next lock.
        // That request has no place in its queue yet, so the session does not count as blocked.
        for (session, request, _) in locks.iter().filter(|(.., status)| status == "PENDING") {
            let awaited = Awaited::Metadata(request.clone());
            if !waits.iter().any(|wait| wait.waiter == *session && wait.awaited == awaited) {
                for wait in waits.iter_mut().filter(|wait| wait.waiter == *session) {
                    wait.blocker = None;
                }
            }
        }
        Ok(waits)
    }

    async fn read_waiting_states(&mut self) -> Result<Vec<Wait>> {
        let sql = "SELECT ID, STATE FROM performance_schema.processlist \
                   WHERE STATE LIKE 'Waiting for %lock' OR STATE = 'Waiting for table flush' \
                   OR STATE LIKE '%waiting for %transaction%'";
        let rows: Vec<(u32, String)> = self.monitor.query(sql).await?;
        let wait = |(id, state): (u32, String)| {
            let waiter = self.connection_ids.iter().position(|known| *known == id)?;
            let awaited = if state.ends_with("flush") { Awaited::TableFlush } else { Awaited::Unlisted };
            let requested = format!("{waiter} {awaited:?}");
            Some(Wait { waiter, awaited, blocker: None, requested, held: String::new() })
        };
        Ok(rows.into_iter().filter_map(wait).collect())
    }

    async fn read_row_waits(&mut self) -> Result<Vec<Wait>> {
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
                let blocker = owner(&held, blocking_thread);
                waits.push(Wait { waiter, awaited: Awaited::Row, blocker, requested, held });
            }
        }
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
        // The count of an `ALTER TABLE` only tells whether the server has copied the table.
        let affected = if sql.starts_with("ALTER") { 0 } else { result.affected_rows() };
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
