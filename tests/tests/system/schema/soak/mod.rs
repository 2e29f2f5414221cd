//! Schema change soak test. Three SQL servers and three stores run as processes, while some clients write,
//! others alter the same tables, and a nemesis injects faults. No row may be lost, no index may miss a row,
//! and clients may see only expected errors.
//!
//! ```sh
//! SCHEMA_SOAK_SECONDS=3600 SCHEMA_SOAK_SEED=7 \
//!     cargo test --release --workspace --test system -- schema::soak --nocapture
//! ```
//!
//! The default duration is 20 s. The seed determines all random choices, but not their timing.

mod cases;
mod changes;
mod checks;
mod client;
mod faults;
mod model;
mod writer;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::tools::env_number;

use client::SoakClient;
use faults::{FaultLog, SoakNemesis};

/// Small regions, so that they split during the test, and short Raft logs, so that restarted stores need
/// snapshots.
const RAFT_SETTINGS: &str = "region-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'\n\
    log-gc-interval = '1s'\nlog-gc-keep = 32\nlog-gc-lag-max = 512\n";
/// Lets regions merge during the test, especially those of dropped tables.
const SCHEDULE_SETTINGS: [(&str, &str); 2] =
    [("split-merge-interval", "30s"), ("max-merge-region-size", "64KiB")];
/// Lets GC run during the test, even though no server lives for long.
const SQL_SETTINGS: &str = "gc-life-time = '60s'";
const SQL_SERVERS: usize = 3;
const STORES: usize = 3;
const WRITERS: usize = 6;
const VIOLATIONS_MAX: usize = 5;
/// Interval between full consistency checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// State shared by all tasks.
pub struct Soak {
    seed: u64,
    servers: Vec<SocketAddr>,
    pub fault_log: FaultLog,
    start: Instant,
    /// Held shared while altering a table, and exclusively to block all DDL.
    pub ddl_lock: tokio::sync::RwLock<()>,
    stop_ddl: AtomicBool,
    stop_writers: AtomicBool,
    violations: Mutex<Vec<String>>,
    counts: Mutex<BTreeMap<String, u64>>,
}

impl Soak {
    /// Records an invariant violation.
    pub fn report_violation(&self, description: String) {
        println!("{:7.2} VIOLATION: {description}", self.seconds());
        self.violations.lock().unwrap().push(description);
    }

    /// Returns whether there are enough violations to stop. Further ones may only be consequences.
    pub fn has_failed(&self) -> bool {
        self.violations.lock().unwrap().len() >= VIOLATIONS_MAX
    }

    pub fn seconds(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    pub fn log(&self, message: &str) {
        println!("{:7.2} {message}", self.seconds());
    }

    pub fn count(&self, event: &str) {
        *self.counts.lock().unwrap().entry(event.to_owned()).or_default() += 1;
    }

    pub fn should_run_ddl(&self) -> bool {
        !self.stop_ddl.load(Ordering::Relaxed) && !self.has_failed()
    }

    pub fn should_write(&self) -> bool {
        !self.stop_writers.load(Ordering::Relaxed) && !self.has_failed()
    }

    /// Returns the deterministic RNG for one task.
    pub fn random(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_mul(1000).wrapping_add(task))
    }
}

/// Runs all tasks until the time is up or the test has failed.
async fn run(soak: &Arc<Soak>, cluster: Cluster, duration: Duration) -> Result<Cluster> {
    let writers: Vec<_> = (0..WRITERS)
        .map(|number| {
            tokio::spawn(writer::write(SoakClient::new(soak, number), number, soak.random(number as u64)))
        })
        .collect();
    let mut changers: Vec<_> = (0..model::TABLES.len())
        .map(|table| {
            tokio::spawn(changes::change(
                SoakClient::new(soak, table),
                table,
                soak.random(100 + table as u64),
            ))
        })
        .collect();
    changers.push(tokio::spawn(changes::interfere(SoakClient::new(soak, 1), soak.random(200))));
    let nemesis = SoakNemesis::new(cluster, Arc::clone(soak), soak.random(300));
    let nemesis = tokio::task::spawn_blocking(move || nemesis.run());
    let mut checker = SoakClient::new(soak, 2);
    while soak.start.elapsed() < duration && !soak.has_failed() {
        tokio::time::sleep(CHECK_INTERVAL.min(duration.saturating_sub(soak.start.elapsed()))).await;
        checks::check(&mut checker).await;
    }
    soak.stop_ddl.store(true, Ordering::Relaxed);
    let cluster = nemesis.await??;
    for changer in changers {
        changer.await?;
    }
    checks::check(&mut checker).await;
    soak.stop_writers.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await?;
    }
    checks::check(&mut checker).await;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_change_while_clients_write_and_servers_die() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let clock = SystemTime::now().duration_since(UNIX_EPOCH)?.subsec_nanos();
    let seed = env_number("SCHEMA_SOAK_SEED", u64::from(clock));
    let length = Duration::from_secs(env_number("SCHEMA_SOAK_SECONDS", 20));
    println!("SCHEMA_SOAK_SEED={seed}");
    let mut cluster = Cluster::start_configured(RAFT_SETTINGS)?;
    cluster.add_stores(STORES)?;
    for (name, value) in SCHEDULE_SETTINGS {
        cluster.ctl(&["config", "set", name, value])?;
    }
    for _ in 0..SQL_SERVERS {
        cluster.add_sql_configured(SQL_SETTINGS)?;
    }
    model::create(&mut cluster.connect("").await?).await?;
    let soak = Arc::new(Soak {
        seed,
        servers: cluster.sql.iter().map(|server| ([127, 0, 0, 1], server.port).into()).collect(),
        fault_log: FaultLog::new(SQL_SERVERS),
        start: Instant::now(),
        ddl_lock: tokio::sync::RwLock::default(),
        stop_ddl: AtomicBool::new(false),
        stop_writers: AtomicBool::new(false),
        violations: Mutex::default(),
        counts: Mutex::default(),
    });
    let mut cluster = run(&soak, cluster, length).await?;
    println!("{:8} regions in the end", cluster.regions()?.len());
    for (event, count) in soak.counts.lock().unwrap().iter() {
        println!("{count:8} {event}");
    }
    let violations = soak.violations.lock().unwrap();
    if !violations.is_empty() {
        println!("logs and data are kept in {}", cluster.keep().display());
    }
    ensure!(violations.is_empty(), "SCHEMA_SOAK_SEED={seed}: {violations:#?}");
    Ok(())
}
