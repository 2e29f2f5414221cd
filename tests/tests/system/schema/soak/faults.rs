//! Nemesis: kills and pauses SQL servers and stores, and then recovers them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::Signal;
use rand::Rng;
use rand::rngs::StdRng;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::Process;

use super::Soak;

const TICK: Duration = Duration::from_millis(100);
/// Maximum startup time. A server listens before it has loaded the catalog, which may have to wait for its
/// previous incarnation's locks and for elections.
const STARTING_MAX: Duration = Duration::from_secs(60);
const READY: &str = "the SQL server is ready";

/// The most recent fault on each SQL server.
pub struct Troubles(Mutex<Vec<Trouble>>);

#[derive(Clone, Copy)]
enum Trouble {
    Now,
    Until(Option<Instant>),
}

impl Troubles {
    pub fn new(servers: usize) -> Troubles {
        Troubles(Mutex::new(vec![Trouble::Until(None); servers]))
    }

    fn set(&self, server: usize, trouble: Trouble) {
        self.0.lock().unwrap()[server] = trouble;
    }

    /// Returns whether a fault explains losing the server for a client whose last response was at `since`.
    pub fn excuse(&self, server: usize, since: Instant) -> bool {
        match self.0.lock().unwrap()[server] {
            Trouble::Now => true,
            Trouble::Until(end) => end.is_some_and(|end| end >= since),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Sql(usize),
    Store(usize),
}

/// An active fault and the time at which it ends.
struct Harm {
    victim: Victim,
    is_killed: bool,
    end: Instant,
}

pub struct Nemesis {
    cluster: Cluster,
    soak: Arc<Soak>,
    rng: StdRng,
    harms: Vec<Harm>,
    /// SQL servers that have not logged readiness yet, with the length of their logs before the restart.
    starting: HashMap<usize, usize>,
}

impl Nemesis {
    pub fn new(cluster: Cluster, soak: Arc<Soak>, rng: StdRng) -> Nemesis {
        Nemesis { cluster, soak, rng, harms: Vec::new(), starting: HashMap::new() }
    }

    fn process(&mut self, victim: Victim) -> &mut Process {
        match victim {
            Victim::Sql(at) => &mut self.cluster.sql[at],
            Victim::Store(at) => &mut self.cluster.stores[at],
        }
    }

    /// Injects faults until the DDL phase ends. Returns the fully recovered cluster.
    pub fn work(mut self) -> Result<Cluster> {
        let mut next = Instant::now() + Duration::from_secs(3);
        while self.soak.changes_go_on() {
            std::thread::sleep(TICK);
            if Instant::now() >= next {
                self.strike()?;
                // Occasionally leave a long quiet period.
                let ms = if self.rng.random_bool(0.8) { 500..5000 } else { 15_000..25_000 };
                next = Instant::now() + Duration::from_millis(self.rng.random_range(ms));
            }
            self.heal(Instant::now())?;
            self.see_who_is_ready();
        }
        self.heal(Instant::now() + Duration::from_secs(3600))?;
        self.look_for_panics();
        Ok(self.cluster)
    }

    fn strike(&mut self) -> Result<()> {
        let victim = match self.rng.random_range(0..10) {
            0..7 => Victim::Sql(self.rng.random_range(0..self.cluster.sql.len())),
            _ => Victim::Store(self.rng.random_range(0..self.cluster.stores.len())),
        };
        let is_store = |victim| matches!(victim, Victim::Store(_));
        // At least one SQL server and two stores always stay healthy.
        let alike = self.harms.iter().filter(|harm| is_store(harm.victim) == is_store(victim)).count();
        let most = if is_store(victim) { 1 } else { self.cluster.sql.len() - 1 };
        if alike >= most || self.harms.iter().any(|harm| harm.victim == victim) {
            return Ok(());
        }
        let is_killed = self.rng.random_bool(0.6);
        let ms = match victim {
            // Longer than the schema lease of 6 s.
            Victim::Sql(_) if !is_killed && self.rng.random_bool(0.5) => self.rng.random_range(7000..15_000),
            _ => self.rng.random_range(100..6000),
        };
        if let Victim::Sql(at) = victim {
            self.soak.troubles.set(at, Trouble::Now);
        }
        let process = self.process(victim);
        let name = process.name.clone();
        match is_killed {
            true => process.kill(),
            false => process.signal(Signal::SIGSTOP)?,
        }
        let how = if is_killed { "killed" } else { "paused" };
        self.soak.note(&format!("{name} {how} for {ms} ms"));
        self.soak.count(&format!("fault: {} {how}", name.trim_end_matches(|c: char| c.is_ascii_digit())));
        self.harms.push(Harm { victim, is_killed, end: Instant::now() + Duration::from_millis(ms) });
        Ok(())
    }

    /// Recovers from the faults that end by `until`.
    fn heal(&mut self, until: Instant) -> Result<()> {
        let (over, left) =
            std::mem::take(&mut self.harms).into_iter().partition(|harm: &Harm| harm.end <= until);
        self.harms = left;
        for harm in over {
            if let (Victim::Sql(at), true) = (harm.victim, harm.is_killed) {
                self.starting.insert(at, self.cluster.sql[at].log().len());
            }
            let process = self.process(harm.victim);
            match harm.is_killed {
                true => process.restart()?,
                false => process.signal(Signal::SIGCONT)?,
            }
            if let Victim::Sql(at) = harm.victim {
                let starting = if self.starting.contains_key(&at) { STARTING_MAX } else { Duration::ZERO };
                self.soak.troubles.set(at, Trouble::Until(Some(Instant::now() + starting)));
            }
        }
        Ok(())
    }

    /// Ends the fault window of the servers that have become ready.
    fn see_who_is_ready(&mut self) {
        self.starting.retain(|&at, before| {
            let is_harmed = self.harms.iter().any(|harm| harm.victim == Victim::Sql(at));
            let is_ready = !is_harmed
                && self.cluster.sql[at].log().get(*before..).is_some_and(|new| new.contains(READY));
            if is_ready {
                self.soak.note(&format!("{} is ready", self.cluster.sql[at].name));
                self.soak.troubles.set(at, Trouble::Until(Some(Instant::now())));
            }
            !is_ready
        });
    }

    fn look_for_panics(&self) {
        for process in self.cluster.sql.iter().chain(&self.cluster.stores) {
            let log = process.log();
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                self.soak.wrong(format!("{}: {line}", process.name));
            }
        }
    }
}
