//! Runs schedules on MySQL and records their outcomes.
//!
//! A generated schedule is made deterministic while it runs:
//!
//! - An open snapshot keeps InnoDB from purging deleted records at a random moment.
//! - InnoDB's deadlock detection is off, so that the locks of a cycle can be inspected. The recorder rolls
//!   back the transaction that closed the cycle, as Rutile does.
//! - A statement is cancelled if one release could resume it together with another statement.

use anyhow::{Context, Result};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use super::case::{CANCEL, Case, DEADLOCK, HANGS, Outcomes, SETUP, Step, WAITS};
use super::gaps::{Exemption, RowVersion, Rows, Transaction, covers_record};
use super::metadata;
use super::plan::{Kind, Mix, NULL, Plan, READ_COMMITTED, READ_UNCOMMITTED, SERIALIZABLE, Statement};
use super::server::{Awaited, Engine, Server, Wait};
use crate::log_in;

/// The outcome of a `NOWAIT` statement that meets a lock.
const LOCK_NOWAIT: &str = "error 3572";

/// A statement whose outcome on MySQL is not binding from some step on.
#[derive(Debug, Clone, Copy)]
pub struct Mark {
    pub step: usize,
    /// The position of the statement in the plan.
    pub statement: usize,
    pub exemption: Exemption,
}

impl Mark {
    /// Returns whether the mark accounts for a first difference at `position`.
    pub(super) fn excuses(&self, position: usize, expected: &Step, actual: &Step) -> bool {
        match self.exemption {
            Exemption::OnlineChange | Exemption::TableFlush => {
                self.step == position && actual.waits_less_than(expected)
            }
            Exemption::OlderSnapshot => self.step == position,
            Exemption::WiderGap
            | Exemption::RecordPastRange
            | Exemption::DeleteMarkedRecord
            | Exemption::Race => self.step <= position,
        }
    }
}

/// The error for a statement on MySQL that neither ends nor waits. A statement that backs off from a
/// deadlock can run into the same deadlock again and again, for as long as a third session keeps its
/// locks.
#[derive(Debug)]
pub struct Livelock;

impl std::fmt::Display for Livelock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a statement hangs on MySQL")
    }
}

impl std::error::Error for Livelock {}

/// Connections to the MySQL server that provides the expected outcomes.
pub struct Recorder {
    pub(super) server: Server,
    /// Holds a snapshot during each schedule.
    purge_blocker: Conn,
    /// Reads uncommitted rows.
    dirty_reader: Conn,
    /// The server's `innodb_deadlock_detect` before the first schedule.
    detected_deadlocks: bool,
}

impl Recorder {
    /// Connects as root without a password.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or is not MySQL.
    pub async fn connect(address: &(String, u16)) -> Result<Recorder> {
        let mut server = Server::connect(std::slice::from_ref(address), Engine::InnoDb).await?;
        let purge_blocker = log_in(address, "root", None, None).await?;
        let mut dirty_reader = log_in(address, "root", None, None).await?;
        dirty_reader.query_drop(format!("SET transaction_isolation = '{READ_UNCOMMITTED}'")).await?;
        let setting: Option<u8> = dirty_reader.query_first("SELECT @@innodb_deadlock_detect").await?;
        let detected_deadlocks = setting == Some(1);
        server.detects_deadlocks = detected_deadlocks;
        Ok(Recorder { server, purge_blocker, dirty_reader, detected_deadlocks })
    }

    /// Restores the server's settings and drops the databases of the schedules.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub async fn close(mut self) -> Result<()> {
        self.detect_deadlocks(self.detected_deadlocks).await?;
        self.server.drop_databases().await
    }

    /// Replaces the outcomes of a case with MySQL's, including its choice of deadlock victims.
    ///
    /// # Errors
    ///
    /// Fails if a connection fails, or if the case sends a statement to a blocked session.
    pub async fn update(&mut self, case: &mut Case) -> Result<()> {
        let schema = case.schema();
        self.detect_deadlocks(true).await?;
        self.begin(&schema).await?;
        for step in &mut case.steps[schema.len()..] {
            step.outcomes = self.run(step.session, &step.sql).await?;
        }
        self.end(false).await
    }

    /// Runs a plan. Returns it as a case, and its marks in the order of their steps.
    pub(super) async fn record(&mut self, plan: &Plan) -> Result<(Case, Vec<Mark>)> {
        self.detect_deadlocks(false).await?;
        self.begin(&plan.schema).await?;
        let (steps, marks) = match plan.mix {
            Mix::Rows => {
                let mut recording = Recording {
                    recorder: &mut *self,
                    plan,
                    sessions: plan.sessions.iter().map(|_| Session::default()).collect(),
                    steps: plan.schema.iter().map(|sql| Step::new(SETUP, sql)).collect(),
                    marks: Vec::new(),
                };
                recording.run_plan().await?;
                (recording.steps, recording.marks)
            }
            Mix::Metadata => metadata::record::record(self, plan).await?,
        };
        let case = Case { steps, ..Case::default() };
        self.end(case.is_repeatable()).await?;
        Ok((case, marks))
    }

    async fn detect_deadlocks(&mut self, detect: bool) -> Result<()> {
        if self.server.detects_deadlocks != detect {
            let sql = format!("SET GLOBAL innodb_deadlock_detect = {}", u8::from(detect));
            self.server.monitor.query_drop(sql).await?;
            self.server.detects_deadlocks = detect;
        }
        Ok(())
    }

    async fn begin(&mut self, schema: &[String]) -> Result<()> {
        self.server.begin(schema).await?;
        Ok(self.purge_blocker.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?)
    }

    async fn end(&mut self, reuse: bool) -> Result<()> {
        self.purge_blocker.query_drop("COMMIT").await?;
        self.server.end(reuse).await
    }

    /// Runs one statement. Rutile treats READ UNCOMMITTED as READ COMMITTED, so MySQL is given that level.
    pub(super) async fn run(&mut self, session: usize, sql: &str) -> Result<Outcomes> {
        let waiters = self.server.waiters().len();
        let outcomes =
            self.server.run(session, &sql.replace(READ_UNCOMMITTED, READ_COMMITTED), waiters).await?;
        if outcomes.values().any(|outcome| outcome == HANGS) {
            self.end(false).await?;
            return Err(Livelock.into());
        }
        Ok(outcomes)
    }

    /// Returns the session that closed a cycle of waits for rows. That session's wait is new, so it is not
    /// in `known`.
    pub(super) fn deadlock_victim(&self, known: &[Wait]) -> Option<usize> {
        let is_deadlocked =
            |wait: &&Wait| self.server.is_on_cycle(wait.waiter, |awaited| *awaited == Awaited::Row);
        let is_known = |wait: &&Wait| known.iter().any(|other| other.requested == wait.requested);
        self.server.waits.iter().filter(is_deadlocked).min_by_key(is_known).map(|wait| wait.waiter)
    }
}

/// The progress of one session through a plan.
#[derive(Default)]
struct Session {
    is_configured: bool,
    is_in_transaction: bool,
    /// The plan positions of the transaction's locking statements, and whether each has succeeded.
    statements: Vec<(usize, bool)>,
    /// Whether the last of `statements` is running.
    is_locking: bool,
    /// The step of the latest statement.
    started_at: usize,
}

/// A plan that is running on MySQL.
struct Recording<'a> {
    recorder: &'a mut Recorder,
    plan: &'a Plan,
    sessions: Vec<Session>,
    steps: Vec<Step>,
    marks: Vec<Mark>,
}

impl<'a> Recording<'a> {
    async fn run_plan(&mut self) -> Result<()> {
        let plan = self.plan;
        for sql in plan.inserts() {
            self.step(SETUP, &sql).await?;
        }
        let mut pending: Vec<usize> = (0..plan.statements.len()).collect();
        loop {
            let server = &self.recorder.server;
            let next = pending.iter().position(|index| !server.is_running(plan.statements[*index].session));
            let open = (0..self.sessions.len())
                .find(|session| self.sessions[*session].is_in_transaction && !server.is_running(*session));
            match (next, open) {
                (Some(next), _) => self.start(pending.remove(next)).await?,
                (None, Some(session)) => {
                    self.end_transaction(session);
                    self.step(session, "COMMIT").await?;
                }
                (None, None) => break,
            }
            while let Some(session) = self.racing_waiter() {
                // Even after this waiter is cancelled, InnoDB may prefer its blocker to an earlier waiter.
                if self.recorder.server.waiters().len() > 2 {
                    self.mark(self.steps.len(), session, Exemption::Race);
                }
                self.step(session, CANCEL).await?;
            }
        }
        for sql in plan.final_reads() {
            self.step(SETUP, &sql).await?;
        }
        Ok(())
    }

    fn end_transaction(&mut self, session: usize) {
        self.sessions[session].is_in_transaction = false;
        self.sessions[session].statements.clear();
    }

    /// Runs the statement at a position of the plan.
    async fn start(&mut self, index: usize) -> Result<()> {
        let statement: &'a Statement = &self.plan.statements[index];
        let session = statement.session;
        let settings = self.plan.sessions[statement.session];
        let is_configured = std::mem::replace(&mut self.sessions[session].is_configured, true);
        if let Some(sql) = settings.sql().filter(|_| !is_configured) {
            self.step(session, &sql).await?;
        }
        if matches!(statement.kind, Kind::Begin | Kind::End) || !self.sessions[session].is_in_transaction {
            self.end_transaction(session);
        }
        let state = &mut self.sessions[session];
        state.started_at = self.steps.len();
        state.is_in_transaction |=
            statement.kind == Kind::Begin || (statement.kind != Kind::End && !settings.autocommit);
        state.is_locking = match statement.kind {
            Kind::Begin | Kind::End | Kind::Savepoint | Kind::Unclassified => false,
            Kind::PlainRead => settings.isolation == SERIALIZABLE,
            Kind::Locking | Kind::NoWait | Kind::SkipLocked => true,
        };
        if state.is_locking {
            state.statements.push((index, false));
        }
        self.step(session, &statement.sql).await?;
        if statement.kind == Kind::Savepoint {
            self.forget_released_searches(session).await?;
        }
        let step = self.steps.len() - 1;
        let was_refused =
            self.steps[step].outcomes.get(&session).is_some_and(|outcome| outcome == LOCK_NOWAIT);
        if statement.kind == Kind::SkipLocked || was_refused {
            self.mark_avoided_waits(session, step).await?;
        }
        Ok(())
    }

    /// Forgets what a transaction has searched if it holds no lock. InnoDB releases all locks on a rollback
    /// to a savepoint that precedes the transaction's first access to a table.
    async fn forget_released_searches(&mut self, session: usize) -> Result<()> {
        self.recorder.server.read_locks().await?;
        if self.recorder.server.locks.iter().all(|lock| lock.session != session) {
            self.sessions[session].statements.clear();
        }
        Ok(())
    }

    /// Runs one statement, resolves the deadlocks that follow, and records the step.
    async fn step(&mut self, session: usize, sql: &str) -> Result<()> {
        let step = self.steps.len();
        let before = self.recorder.server.waits.clone();
        let mut outcomes = self.recorder.run(session, sql).await?;
        let mut known = before.clone();
        loop {
            self.note_successes(&outcomes);
            self.mark_waits(step).await?;
            let Some(victim) = self.recorder.deadlock_victim(&known) else { break };
            known.clone_from(&self.recorder.server.waits);
            outcomes.extend(self.recorder.run(victim, CANCEL).await?);
            outcomes.extend(self.recorder.run(victim, "ROLLBACK").await?);
            outcomes.insert(victim, DEADLOCK.to_owned());
            self.end_transaction(victim);
        }
        self.mark_race(step, sql, &before, &outcomes);
        self.steps.push(Step { session, sql: sql.to_owned(), outcomes });
        Ok(())
    }

    /// Notes which locking statements have ended successfully.
    fn note_successes(&mut self, outcomes: &Outcomes) {
        for (session, outcome) in outcomes.iter().filter(|(_, outcome)| *outcome != WAITS) {
            let Some(state) = self.sessions.get_mut(*session) else { continue };
            if std::mem::take(&mut state.is_locking)
                && let Some((_, succeeded)) = state.statements.last_mut()
            {
                *succeeded = !outcome.starts_with("error");
            }
        }
    }

    /// Returns the latest waiter if one release could resume two statements at once. A third waiter is never
    /// kept, because InnoDB lets a waiter that blocks other sessions overtake an earlier waiter.
    fn racing_waiter(&self) -> Option<usize> {
        let server = &self.recorder.server;
        // InnoDB releases a transaction's exclusive and shared lock on a record one by one, and a shared
        // waiter can slip in between.
        let faces_two_locks = |wait: &Wait| {
            server
                .waits
                .iter()
                .filter(|other| (other.waiter, other.blocker) == (wait.waiter, wait.blocker))
                .count()
                > 1
        };
        let take_turns = |first: &Wait, second: &Wait| {
            let Some(a) = server.lock(&first.requested) else { return false };
            let Some(b) = server.lock(&second.requested) else { return false };
            (&a.table, &a.index, &a.data) == (&b.table, &b.index, &b.data)
                && covers_record(a)
                && covers_record(b)
                && match (a.mode.starts_with('X'), b.mode.starts_with('X')) {
                    (true, true) => true,
                    (false, false) => false,
                    _ => !faces_two_locks(first) && !faces_two_locks(second),
                }
        };
        let races = |first: &Wait| {
            let mut others = server.waits.iter().filter(|second| second.waiter != first.waiter);
            others.any(|second| second.blocker == first.blocker && !take_turns(first, second))
        };
        let waiters = server.waiters();
        if waiters.len() <= 2 && !server.waits.iter().any(races) {
            return None;
        }
        waiters.into_iter().max_by_key(|session| self.sessions[*session].started_at)
    }

    fn mark(&mut self, step: usize, session: usize, exemption: Exemption) {
        if let Some(&(statement, _)) = self.sessions[session].statements.last() {
            self.marks.push(Mark { step, statement, exemption });
        }
    }

    /// Marks a step that resumed several statements as a race, if they could overlap. They can overlap if
    /// locks are released early or if a locked record disappears. Otherwise, each statement starts only
    /// after the previous statement has ended.
    fn mark_race(&mut self, step: usize, sql: &str, before: &[Wait], outcomes: &Outcomes) {
        let waits = &self.recorder.server.waits;
        let has_ended = |wait: &&Wait| !waits.iter().any(|other| other.requested == wait.requested);
        let mut resumed: Vec<usize> = before.iter().filter(has_ended).map(|wait| wait.waiter).collect();
        resumed.dedup();
        let releases_early = sql.starts_with("ROLLBACK")
            || outcomes.values().any(|outcome| outcome.starts_with("error"))
            || resumed.iter().any(|session| !self.plan.sessions[*session].locks_gaps());
        if resumed.len() > 1 && releases_early {
            for session in resumed {
                self.mark(step, session, Exemption::Race);
            }
        }
    }

    fn transaction(&self, session: usize) -> Transaction<'a> {
        let plan = self.plan;
        let statements = self.sessions[session].statements.iter();
        Transaction {
            statements: statements.map(|&(index, succeeded)| (&plan.statements[index], succeeded)).collect(),
            locks_gaps: plan.sessions[session].locks_gaps(),
        }
    }

    /// Marks the statements that wait for a lock that only InnoDB takes.
    async fn mark_waits(&mut self, step: usize) -> Result<()> {
        if self.recorder.server.waits.is_empty() {
            return Ok(());
        }
        let rows = self.rows().await?;
        for wait in self.recorder.server.waits.clone() {
            let server = &self.recorder.server;
            let requested = server.lock(&wait.requested).context("a requested lock is not listed")?;
            let Some(held) = server.lock(&wait.held) else { continue };
            let waiter = self.transaction(wait.waiter);
            let holder = self.transaction(held.session);
            let exemption = if requested.mode.contains("INSERT_INTENTION") {
                rows.judge_gap(held, &waiter, &holder)
            } else {
                rows.judge_record(held, &waiter, &holder)
            };
            if let Some(exemption) = exemption {
                self.mark(step, wait.waiter, exemption);
            }
        }
        Ok(())
    }

    /// Marks a `NOWAIT` or `SKIP LOCKED` statement that may have met a lock that only InnoDB takes.
    async fn mark_avoided_waits(&mut self, session: usize, step: usize) -> Result<()> {
        self.recorder.server.read_locks().await?;
        let rows = self.rows().await?;
        let reader = self.transaction(session);
        let locks = self.recorder.server.locks.iter();
        let exemption = locks
            .filter(|lock| lock.session != session && covers_record(lock))
            .find_map(|lock| rows.judge_record(lock, &reader, &self.transaction(lock.session)));
        if let Some(exemption) = exemption {
            self.mark(step, session, exemption);
        }
        Ok(())
    }

    async fn rows(&mut self) -> Result<Rows> {
        let tables = self.plan.tables;
        let database = self.recorder.server.database().to_owned();
        Ok(Rows {
            initial: self.plan.rows.iter().map(|row| (row.table, row.keys)).collect(),
            committed: read_rows(&mut self.recorder.server.monitor, &database, tables).await?,
            uncommitted: read_rows(&mut self.recorder.dirty_reader, &database, tables).await?,
        })
    }
}

async fn read_rows(conn: &mut Conn, database: &str, tables: &[&'static str]) -> Result<Vec<RowVersion>> {
    let select = |(position, table): (usize, &&str)| {
        format!("SELECT {position}, id, u, k FROM {database}.{table} FORCE INDEX (PRIMARY)")
    };
    let selects: Vec<String> = tables.iter().enumerate().map(select).collect();
    let rows: Vec<(usize, i32, Option<i32>, Option<i32>)> = conn.query(selects.join(" UNION ALL ")).await?;
    Ok(rows
        .into_iter()
        .map(|(table, id, u, k)| (tables[table], [id, u.unwrap_or(NULL), k.unwrap_or(NULL)]))
        .collect())
}
