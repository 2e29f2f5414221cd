//! Schema changes without end: three SQL servers and three stores as processes of their own, clients that write, others that change
//! the same tables, and faults. Nobody loses a row, no index misses one, and clients see only errors that they are promised.
//!
//! `SCHEMA_SOAK_SECONDS=3600 SCHEMA_SOAK_SEED=7 cargo test --release --workspace --test system -- schema::soak --nocapture` (20 s unless said).
//! All choices follow from the seed; when they meet does not.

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
use rutile_tests::tools::setting;

use client::Client;
use faults::{Nemesis, Troubles};

/// Small regions, so that they split meanwhile; logs are short, so that stores that were away need snapshots.
const RAFT_SETTINGS: &str = "region-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'\n\
    log-gc-interval = '1s'\nlog-gc-keep = 32\nlog-gc-lag-max = 512\n";
/// Regions are merged meanwhile, too, above all those of what was dropped.
const SCHEDULE_SETTINGS: [(&str, &str); 2] =
    [("split-merge-interval-s", "30"), ("max-merge-region-size-bytes", "65536")];
/// Garbage is collected meanwhile, although no server lives for long.
const SQL_SETTINGS: &str = "gc_life_time_seconds = 60";
const SQL_SERVERS: usize = 3;
const STORES: usize = 3;
const WRITERS: usize = 6;
const WRONG_MAX: usize = 5;
/// How long everybody works between two checks of everything.
const CHECK_PAUSE: Duration = Duration::from_secs(20);

/// What all tasks share.
pub struct Soak {
    seed: u64,
    servers: Vec<SocketAddr>,
    pub troubles: Troubles,
    begun: Instant,
    /// Held for reading by whoever changes a table, for writing by whoever wants none to be changed.
    pub changing: tokio::sync::RwLock<()>,
    changes_end: AtomicBool,
    writers_end: AtomicBool,
    wrong: Mutex<Vec<String>>,
    counts: Mutex<BTreeMap<String, u64>>,
}

impl Soak {
    /// Something happened that must not.
    pub fn wrong(&self, what: String) {
        println!("{:7.2} WRONG: {what}", self.seconds());
        self.wrong.lock().unwrap().push(what);
    }

    /// Whether enough is wrong to end: what else is found may follow from it.
    pub fn is_wrong(&self) -> bool {
        self.wrong.lock().unwrap().len() >= WRONG_MAX
    }

    pub fn seconds(&self) -> f64 {
        self.begun.elapsed().as_secs_f64()
    }

    pub fn note(&self, what: &str) {
        println!("{:7.2} {what}", self.seconds());
    }

    pub fn count(&self, what: &str) {
        *self.counts.lock().unwrap().entry(what.to_owned()).or_default() += 1;
    }

    pub fn changes_go_on(&self) -> bool {
        !self.changes_end.load(Ordering::Relaxed) && !self.is_wrong()
    }

    pub fn writers_go_on(&self) -> bool {
        !self.writers_end.load(Ordering::Relaxed) && !self.is_wrong()
    }

    /// Choices of one task.
    pub fn random(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_mul(1000).wrapping_add(task))
    }
}

/// Everybody at work, until the time is over or something is wrong.
async fn run(soak: &Arc<Soak>, cluster: Cluster, length: Duration) -> Result<Cluster> {
    let writers: Vec<_> = (0..WRITERS)
        .map(|number| {
            tokio::spawn(writer::write(Client::new(soak, number), number, soak.random(number as u64)))
        })
        .collect();
    let mut changers: Vec<_> = (0..model::TABLES.len())
        .map(|table| {
            tokio::spawn(changes::change(Client::new(soak, table), table, soak.random(100 + table as u64)))
        })
        .collect();
    changers.push(tokio::spawn(changes::interfere(Client::new(soak, 1), soak.random(200))));
    let nemesis = Nemesis::new(cluster, Arc::clone(soak), soak.random(300));
    let nemesis = tokio::task::spawn_blocking(move || nemesis.work());
    let mut checker = Client::new(soak, 2);
    while soak.begun.elapsed() < length && !soak.is_wrong() {
        tokio::time::sleep(CHECK_PAUSE.min(length.saturating_sub(soak.begun.elapsed()))).await;
        checks::check(&mut checker).await;
    }
    soak.changes_end.store(true, Ordering::Relaxed);
    let cluster = nemesis.await??;
    for changer in changers {
        changer.await?;
    }
    checks::check(&mut checker).await;
    soak.writers_end.store(true, Ordering::Relaxed);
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
    let seed = setting("SCHEMA_SOAK_SEED", u64::from(clock));
    let length = Duration::from_secs(setting("SCHEMA_SOAK_SECONDS", 20));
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
        troubles: Troubles::new(SQL_SERVERS),
        begun: Instant::now(),
        changing: tokio::sync::RwLock::default(),
        changes_end: AtomicBool::new(false),
        writers_end: AtomicBool::new(false),
        wrong: Mutex::default(),
        counts: Mutex::default(),
    });
    let mut cluster = run(&soak, cluster, length).await?;
    println!("{:8} regions in the end", cluster.regions()?.len());
    for (what, count) in soak.counts.lock().unwrap().iter() {
        println!("{count:8} {what}");
    }
    let wrong = soak.wrong.lock().unwrap();
    if !wrong.is_empty() {
        println!("logs and data are kept in {}", cluster.keep().display());
    }
    ensure!(wrong.is_empty(), "SCHEMA_SOAK_SEED={seed}: {wrong:#?}");
    Ok(())
}
