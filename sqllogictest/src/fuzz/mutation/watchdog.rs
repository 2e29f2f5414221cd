//! The watchdog: runs each statement while it observes the server from other connections and from `/proc`.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, OptsBuilder};
use rutile_tests::process::Playground;
use tokio::time::{sleep, timeout};

use super::client::{Request, Rows, execute};
use super::corpus::is_excluded;
use super::{Finding, Limits, Report};

/// Memory quota of a fuzzed statement.
const QUOTA_BYTES: u64 = 64 << 20;
/// Growth of the server process that is tolerated beyond the quota: syntax trees, stacks, write buffers and
/// memory that the allocator has not returned yet.
const OVERHEAD_BYTES: u64 = 448 << 20;
/// The server is restarted at this growth, before it exhausts the machine's memory.
const RUNAWAY_BYTES: u64 = 2 << 30;
/// Interval between probes of a server that is running a statement.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The server is restarted if a statement exceeds the latency limit by this much.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of internal errors, and the start of the messages that have it without being internal errors.
pub const INTERNAL_ERROR: u16 = 1105;
const ORDINARY_MESSAGES: [&str; 5] =
    ["XPATH", "Only constant XPATH", "Unknown XPATH", "A binding's", "Can't find"];

/// The result of a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Rows(Rows),
    Error {
        code: u16,
        message: String,
    },
    /// The statement has no result to compare.
    Other,
}

/// The worst observations during one statement.
#[derive(Default)]
struct Observations {
    killed_at: Option<Instant>,
    probe_latency: Duration,
    /// Set if the server must be restarted, to the reason.
    fatal: Option<String>,
}

/// A fuzzed session and the connections that watch it.
pub struct Watchdog<'a> {
    server: &'a mut Playground,
    limits: Limits,
    session: Conn,
    observer: Conn,
    /// The statements so far that may have changed the session or its data.
    history: Vec<String>,
    /// Set when the session is lost. Further statements are skipped.
    is_stopped: bool,
    report: Report,
}

impl<'a> Watchdog<'a> {
    /// Opens a session in an empty database. It has an account of its own, so that it cannot lock root out.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached, or if a setup statement fails.
    pub async fn start(server: &'a mut Playground, limits: Limits) -> Result<Watchdog<'a>> {
        let mut observer = server.connect("").await?;
        let databases: Vec<String> = observer.query("SHOW DATABASES").await?;
        let kept = ["information_schema", "performance_schema", "mysql", "sys", "fuzz_probe"];
        for database in databases.iter().filter(|database| !kept.contains(&database.as_str())) {
            let drop = format!("SET foreign_key_checks = 0; DROP DATABASE `{}`", database.replace('`', "``"));
            observer.query_drop(drop).await?;
        }
        for statement in [
            "CREATE DATABASE fuzz",
            "CREATE DATABASE IF NOT EXISTS fuzz_probe",
            "CREATE TABLE IF NOT EXISTS fuzz_probe.t (id INT PRIMARY KEY)",
            "DROP USER IF EXISTS fuzzer",
            "CREATE USER fuzzer",
            "GRANT ALL ON *.* TO fuzzer WITH GRANT OPTION",
        ] {
            observer.query_drop(statement).await.context(statement)?;
        }
        let options = OptsBuilder::default()
            .ip_or_hostname("127.0.0.1")
            .tcp_port(server.ports.sql)
            .user(Some("fuzzer"))
            .db_name(Some("fuzz"))
            .prefer_socket(Some(false))
            .max_allowed_packet(Some(1 << 30));
        let mut session = Conn::new(options).await?;
        session.query_drop(format!("SET rutile_mem_quota_query = {QUOTA_BYTES}")).await?;
        let history = Vec::new();
        let report = Report::default();
        Ok(Watchdog { server, limits, session, observer, history, is_stopped: false, report })
    }

    /// Closes the connections and returns the report, with the history of the session.
    pub async fn finish(self) -> (Report, Vec<String>) {
        self.session.disconnect().await.ok();
        self.observer.disconnect().await.ok();
        (self.report, self.history)
    }

    /// Records a finding about `statement`.
    pub fn find(&mut self, problem: String, statement: &str) {
        let finding = Finding { problem, statement: statement.to_owned(), history: self.history.clone() };
        self.report.findings.push(finding);
    }

    /// Runs a statement through the text protocol.
    ///
    /// # Errors
    ///
    /// Fails as [`Watchdog::send`] does.
    pub async fn run(&mut self, sql: &str) -> Result<Outcome> {
        self.send(sql, Request::Text).await
    }

    /// Runs a statement and records any harm that it does.
    ///
    /// # Errors
    ///
    /// Fails if the server has exited between statements, or if a lost server cannot be restarted.
    pub async fn send(&mut self, sql: &str, request: Request<'_>) -> Result<Outcome> {
        if self.is_stopped || is_excluded(sql) {
            return Ok(Outcome::Other);
        }
        let (outcome, mut delay) = self.watch(sql, request).await?;
        if delay.is_some() && !self.is_stopped {
            // A busy machine causes delays too, so a delay is a finding only if it repeats.
            delay = self.watch(sql, request).await?.1;
        }
        if let Some(problem) = delay {
            self.find(problem, sql);
        }
        if outcome == Outcome::Other {
            self.history.push(sql.to_owned());
        }
        Ok(outcome)
    }

    /// Runs a statement once. Also returns a description of the delay, if it exceeded the latency limit.
    async fn watch(&mut self, sql: &str, request: Request<'_>) -> Result<(Outcome, Option<String>)> {
        self.report.statements += 1;
        let pid = self.server.pid().context("the server exited between statements")?;
        let memory = PeakMemory::start(pid);
        let id = self.session.id();
        let limits = self.limits;
        let ended_at = Cell::new(None);
        let mut seen = Observations::default();
        let result = {
            let execution = execute(&mut self.session, sql, request);
            let observation = observe(&mut self.observer, id, limits, &memory, &ended_at, &mut seen);
            tokio::pin!(execution, observation);
            match timeout(PROBE_INTERVAL, &mut execution).await {
                Ok(result) => Some(result),
                Err(_) => tokio::select! {
                    result = &mut execution => {
                        ended_at.set(Some(Instant::now()));
                        // A probe or a KILL may be in flight.
                        (&mut observation).await;
                        Some(result)
                    }
                    () = &mut observation => None,
                },
            }
        };
        let outcome = match result {
            Some(Ok(rows)) => rows.map_or(Outcome::Other, Outcome::Rows),
            Some(Err(Error::Server(error))) => Outcome::Error { code: error.code, message: error.message },
            // The driver treats `:name` as a parameter, and rejects some statements itself.
            Some(Err(Error::Driver(_))) if matches!(request, Request::Prepared(_)) => Outcome::Other,
            Some(Err(error)) => {
                seen.fatal = Some(format!("lost the connection: {error}"));
                Outcome::Other
            }
            None => Outcome::Other,
        };
        if let Some(problem) = seen.fatal {
            self.restart(problem, sql)?;
            return Ok((Outcome::Other, None));
        }
        if let Outcome::Error { code: INTERNAL_ERROR, message } = &outcome
            && !ORDINARY_MESSAGES.iter().any(|start| message.starts_with(start))
        {
            self.find(format!("internal error: {message}"), sql);
        }
        let growth = memory.growth_bytes();
        if growth > QUOTA_BYTES + OVERHEAD_BYTES {
            self.find(format!("used {} MiB with a quota of {} MiB", growth >> 20, QUOTA_BYTES >> 20), sql);
        }
        let kill_latency =
            ended_at.get().zip(seen.killed_at).map(|(ended, killed)| ended.duration_since(killed));
        let delay = match kill_latency {
            Some(latency) if latency > limits.latency => Some(format!("KILL took {latency:?}")),
            _ if seen.probe_latency > limits.latency => {
                Some(format!("stalled another connection for {:?}", seen.probe_latency))
            }
            _ => None,
        };
        Ok((outcome, delay))
    }

    /// Records a finding after which the session is unusable, and restarts the server.
    fn restart(&mut self, problem: String, sql: &str) -> Result<()> {
        let log = self.server.log();
        let last_lines: Vec<&str> = log.lines().rev().take(3).collect();
        self.find(format!("{problem}; the log ends with {last_lines:?}"), sql);
        self.is_stopped = true;
        // The process may have exited already.
        self.server.kill().ok();
        self.server.spawn().map(drop)
    }
}

/// Probes the server until the statement has ended or the server must be restarted. Kills the statement of
/// connection `id` when its time is up.
async fn observe(
    observer: &mut Conn,
    id: u32,
    limits: Limits,
    memory: &PeakMemory,
    ended_at: &Cell<Option<Instant>>,
    seen: &mut Observations,
) {
    let start = Instant::now();
    let hang = limits.latency + HANG_TIMEOUT;
    while ended_at.get().is_none() && seen.fatal.is_none() {
        let sent = Instant::now();
        // KILL is repeated, because it has no effect on a statement that is still being received.
        let probe = if start.elapsed() < limits.run_time {
            "SELECT COUNT(*) FROM fuzz_probe.t".to_owned()
        } else {
            seen.killed_at.get_or_insert(sent);
            format!("KILL QUERY {id}")
        };
        let answer = observer.query_drop(probe);
        tokio::pin!(answer);
        let mut is_answered = false;
        while !is_answered && seen.fatal.is_none() {
            match timeout(PROBE_INTERVAL, &mut answer).await {
                Ok(Ok(())) => is_answered = true,
                Ok(Err(error)) => seen.fatal = Some(format!("another connection failed: {error}")),
                Err(_) if sent.elapsed() > hang => seen.fatal = Some("froze the server".to_owned()),
                Err(_) => {}
            }
            if memory.growth_bytes() > RUNAWAY_BYTES {
                seen.fatal = Some(format!("used more than {} MiB", RUNAWAY_BYTES >> 20));
            }
        }
        seen.probe_latency = seen.probe_latency.max(sent.elapsed());
        if ended_at.get().is_none() {
            if seen.killed_at.is_some_and(|killed_at| killed_at.elapsed() > hang) {
                seen.fatal.get_or_insert("ignored KILL".to_owned());
            }
            sleep(PROBE_INTERVAL).await;
        }
    }
}

/// Measures by how much the peak resident memory of a process exceeds its memory at the start.
struct PeakMemory {
    pid: u32,
    /// The field of `/proc/PID/status` to read: the peak if it can be reset, or else the current value.
    field: &'static str,
    start_bytes: u64,
}

impl PeakMemory {
    fn start(pid: u32) -> PeakMemory {
        let is_reset = std::fs::write(format!("/proc/{pid}/clear_refs"), "5").is_ok();
        let mut memory =
            PeakMemory { pid, field: if is_reset { "VmHWM:" } else { "VmRSS:" }, start_bytes: 0 };
        memory.start_bytes = memory.growth_bytes();
        memory
    }

    fn growth_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let value = status.lines().find_map(|line| line.strip_prefix(self.field)?.trim().strip_suffix(" kB"));
        let kib: u64 = value.and_then(|value| value.parse().ok()).unwrap_or_default();
        (kib << 10).saturating_sub(self.start_bytes)
    }
}
