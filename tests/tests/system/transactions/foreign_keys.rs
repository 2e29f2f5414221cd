//! Foreign keys under concurrent load on two SQL servers, one of which is killed. No orphaned child row ever
//! remains.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};
use rand::{RngExt, SeedableRng};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer, connect};

const PARENTS: u32 = 20;
const ORPHANS: &str =
    "SELECT COUNT(*) FROM c LEFT JOIN p ON c.p = p.id WHERE c.p IS NOT NULL AND p.id IS NULL";
const UNINDEXED: &str = "SELECT (SELECT COUNT(*) FROM c FORCE INDEX (p) WHERE p >= 0) \
                         - (SELECT COUNT(*) FROM c IGNORE INDEX (p) WHERE p + 0 >= 0)";

/// Returns whether an error is expected under row contention or when a server dies.
fn is_expected(error: &Error) -> bool {
    match error {
        Error::Server(error) => matches!(error.code, 1062 | 1205 | 1213 | 1451 | 1452 | 9007),
        _ => true,
    }
}

/// Randomly adds and removes parent and child rows, with autocommit and in transactions. Returns the number
/// of successful statements.
async fn run_worker(port: u16, seed: u64, stop: Arc<AtomicBool>, next: Arc<AtomicU64>) -> Result<u64> {
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    let mut conn = connect(port, "f").await?;
    let mut done = 0;
    while !stop.load(Ordering::Relaxed) {
        let parent = rng.random_range(0..PARENTS);
        let child = next.fetch_add(1, Ordering::Relaxed);
        let statement = match rng.random_range(0..10) {
            0..=4 => format!("INSERT INTO c VALUES ({child}, {parent})"),
            5 => format!("INSERT INTO p VALUES ({parent}), ({})", rng.random_range(0..PARENTS)),
            6 => format!("DELETE FROM p WHERE id = {parent}"),
            7 => format!("UPDATE p SET id = {} WHERE id = {parent}", rng.random_range(0..PARENTS)),
            8 => format!("UPDATE c SET p = {parent} ORDER BY id DESC LIMIT 3"),
            _ => format!("REPLACE INTO p VALUES ({parent})"),
        };
        let in_transaction = rng.random_bool(0.3);
        let run = async |conn: &mut Conn| {
            if in_transaction {
                conn.query_drop("BEGIN").await?;
            }
            conn.query_drop(&statement).await?;
            if in_transaction {
                conn.query_drop("COMMIT").await?;
            }
            Ok::<u64, Error>(conn.affected_rows())
        };
        match run(&mut conn).await {
            Ok(_) => done += 1,
            Err(error) => {
                ensure!(is_expected(&error), "{statement}: {error}");
                if !matches!(error, Error::Server(_)) || conn.query_drop("ROLLBACK").await.is_err() {
                    return Ok(done);
                }
            }
        }
    }
    Ok(done)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_dml_leaves_no_orphans() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for action in ["RESTRICT", "CASCADE", "SET NULL"] {
        conn.query_drop("DROP DATABASE IF EXISTS f; CREATE DATABASE f; USE f").await?;
        conn.query_drop("CREATE TABLE p (id INT PRIMARY KEY)").await?;
        let key = format!("FOREIGN KEY (p) REFERENCES p (id) ON DELETE {action} ON UPDATE {action}");
        conn.query_drop(format!("CREATE TABLE c (id INT PRIMARY KEY, p INT, {key})")).await?;
        let second = SqlServer::start(&db)?;
        let stop = Arc::new(AtomicBool::new(false));
        let next = Arc::new(AtomicU64::new(0));
        let worker = |port, seed| tokio::spawn(run_worker(port, seed, Arc::clone(&stop), Arc::clone(&next)));
        let surviving: Vec<_> = (0..3).map(|seed| worker(db.ports.sql, seed)).collect();
        let doomed: Vec<_> = (3..6).map(|seed| worker(second.port, seed)).collect();
        for round in 0..8 {
            // The workers run for two seconds, with a check at regular intervals.
            tokio::time::sleep(Duration::from_millis(250)).await;
            let orphans: Option<i64> = conn.query_first(ORPHANS).await?;
            ensure!(orphans == Some(0), "{action}, round {round}: {orphans:?} children without a parent");
            if round == 5 {
                kill_server(&second)?;
            }
        }
        stop.store(true, Ordering::Relaxed);
        let mut done = 0;
        for worker in surviving {
            done += worker.await??;
        }
        for worker in doomed {
            worker.await??;
        }
        ensure!(done > 50, "{action}: {done} statements in two seconds");
        let orphans: Option<i64> = conn.query_first(ORPHANS).await?;
        let unindexed: Option<i64> = conn.query_first(UNINDEXED).await?;
        ensure!(orphans == Some(0) && unindexed == Some(0), "{action}: {orphans:?}, {unindexed:?}");
    }
    drop(conn);
    db.stop()
}

/// Kills the server to simulate a crash.
fn kill_server(server: &SqlServer) -> Result<()> {
    use nix::sys::signal::{Signal, kill};
    Ok(kill(nix::unistd::Pid::from_raw(server.pid() as i32), Signal::SIGKILL)?)
}
