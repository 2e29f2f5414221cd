//! Nemesis: kills and pauses SQL servers and stores, and then recovers them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::StdRng;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::ServerProcess;

use super::Soak;

const TICK: Duration = Duration::from_millis(100);
/// Maximum startup time. A server listens before it has loaded the catalog, which may have to wait for its
/// previous incarnation's locks and for elections.
const STARTUP_TIME_MAX: Duration = Duration::from_secs(60);
const READY: &str = "the SQL server is ready";

/// The most recent fault on each SQL server.
pub struct FaultLog(Mutex<Vec<FaultStatus>>);

#[derive(Clone, Copy)]
enum FaultStatus {
    Active,
    EndedAt(Option<Instant>),
}

impl FaultLog {
    pub fn new(servers: usize) -> FaultLog {
        FaultLog(Mutex::new(vec![FaultStatus::EndedAt(None); servers]))
    }

    fn set(&self, server: usize, status: FaultStatus) {
        self.0.lock().unwrap()[server] = status;
    }

    /// Returns whether a fault explains losing the server for a client whose last response was at `since`.
    pub fn explains_failure(&self, server: usize, since: Instant) -> bool {
        match self.0.lock().unwrap()[server] {
            FaultStatus::Active => true,
            FaultStatus::EndedAt(end) => end.is_some_and(|end| end >= since),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Sql(usize),
    Store(usize),
}

/// An active fault and the time at which it ends.
struct ActiveFault {
    victim: Victim,
    is_killed: bool,
    end: Instant,
}

pub struct SoakNemesis {
    cluster: Cluster,
    soak: Arc<Soak>,
    rng: StdRng,
    faults: Vec<ActiveFault>,
    /// SQL servers that have not logged readiness yet, with the length of their logs before the restart.
    starting: HashMap<usize, usize>,
}

impl SoakNemesis {
    pub fn new(cluster: Cluster, soak: Arc<Soak>, rng: StdRng) -> SoakNemesis {
        SoakNemesis { cluster, soak, rng, faults: Vec::new(), starting: HashMap::new() }
    }

    fn process(&mut self, victim: Victim) -> &mut ServerProcess {
        match victim {
            Victim::Sql(at) => &mut self.cluster.sql[at],
            Victim::Store(at) => &mut self.cluster.stores[at],
        }
    }

    /// Injects faults until the DDL phase ends. Returns the fully recovered cluster.
    pub fn run(mut self) -> Result<Cluster> {
        if let Err(error) = self.inject_faults() {
            return Err(error.context(self.describe_exits()));
        }
        self.check_for_panics();
        Ok(self.cluster)
    }

    /// Keeps the cluster's files, and returns the last errors of the processes that have ended by themselves.
    fn describe_exits(&mut self) -> String {
        let mut lines = vec![format!("logs and data are kept in {}", self.cluster.keep().display())];
        for process in self.cluster.pds.iter().chain(&self.cluster.stores).chain(&self.cluster.sql) {
            if let Some(exit) = process.unexpected_exit() {
                lines.push(exit);
                lines.extend(process.error_log_lines().into_iter().rev().take(5));
            }
        }
        lines.join("\n")
    }

    fn inject_faults(&mut self) -> Result<()> {
        let mut next = Instant::now() + Duration::from_secs(3);
        while self.soak.should_run_ddl() {
            std::thread::sleep(TICK);
            if Instant::now() >= next {
                self.inject_fault()?;
                // Occasionally leave a long quiet period.
                let ms = if self.rng.random_bool(0.8) { 500..5000 } else { 15_000..25_000 };
                next = Instant::now() + Duration::from_millis(self.rng.random_range(ms));
            }
            self.heal(Instant::now())?;
            self.poll_readiness();
        }
        self.heal(Instant::now() + Duration::from_secs(3600))
    }

    fn inject_fault(&mut self) -> Result<()> {
        let victim = match self.rng.random_range(0..10) {
            0..7 => Victim::Sql(self.rng.random_range(0..self.cluster.sql.len())),
            _ => Victim::Store(self.rng.random_range(0..self.cluster.stores.len())),
        };
        let is_store = |victim| matches!(victim, Victim::Store(_));
        // At least one SQL server and two stores always stay healthy.
        let same_kind = self.faults.iter().filter(|fault| is_store(fault.victim) == is_store(victim)).count();
        let limit = if is_store(victim) { 1 } else { self.cluster.sql.len() - 1 };
        if same_kind >= limit || self.faults.iter().any(|fault| fault.victim == victim) {
            return Ok(());
        }
        let is_killed = self.rng.random_bool(0.6);
        let ms = match victim {
            // Longer than the schema lease of 6 s.
            Victim::Sql(_) if !is_killed && self.rng.random_bool(0.5) => self.rng.random_range(7000..15_000),
            _ => self.rng.random_range(100..6000),
        };
        if let Victim::Sql(server) = victim {
            self.soak.fault_log.set(server, FaultStatus::Active);
        }
        let process = self.process(victim);
        let name = process.name.clone();
        if is_killed {
            process.kill()
        } else {
            process.signal(Signal::SIGSTOP)?
        }
        let action = if is_killed { "killed" } else { "paused" };
        self.soak.log(&format!("{name} {action} for {ms} ms"));
        self.soak.count(&format!("fault: {} {action}", name.trim_end_matches(|c: char| c.is_ascii_digit())));
        self.faults.push(ActiveFault { victim, is_killed, end: Instant::now() + Duration::from_millis(ms) });
        Ok(())
    }

    /// Recovers from the faults that end by `until`.
    fn heal(&mut self, until: Instant) -> Result<()> {
        let (expired, active) =
            std::mem::take(&mut self.faults).into_iter().partition(|fault: &ActiveFault| fault.end <= until);
        self.faults = active;
        for fault in expired {
            if fault.is_killed
                && let Victim::Sql(server) = fault.victim
            {
                self.starting.insert(server, self.cluster.sql[server].log().len());
            }
            let process = self.process(fault.victim);
            if fault.is_killed {
                process.restart()?
            } else {
                process.signal(Signal::SIGCONT)?
            }
            if let Victim::Sql(server) = fault.victim {
                let starting =
                    if self.starting.contains_key(&server) { STARTUP_TIME_MAX } else { Duration::ZERO };
                self.soak.fault_log.set(server, FaultStatus::EndedAt(Some(Instant::now() + starting)));
            }
        }
        Ok(())
    }

    /// Ends the fault window of the servers that have become ready.
    fn poll_readiness(&mut self) {
        self.starting.retain(|&server, log_offset| {
            let is_faulted = self.faults.iter().any(|fault| fault.victim == Victim::Sql(server));
            let is_ready = !is_faulted
                && self.cluster.sql[server].log().get(*log_offset..).is_some_and(|new| new.contains(READY));
            if is_ready {
                self.soak.log(&format!("{} is ready", self.cluster.sql[server].name));
                self.soak.fault_log.set(server, FaultStatus::EndedAt(Some(Instant::now())));
            }
            !is_ready
        });
    }

    fn check_for_panics(&self) {
        for process in self.cluster.sql.iter().chain(&self.cluster.stores) {
            let log = process.log();
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                self.soak.report_violation(format!("{}: {line}", process.name));
            }
        }
    }
}
