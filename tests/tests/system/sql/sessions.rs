//! Concurrent sessions: blocking statements, table locks and temporary table memory.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer, connect};

const SLEEPERS: usize = 20;

/// Waits until `count` connections are in `state`, and returns their ids.
pub(super) async fn wait_for_state(
    conn: &mut mysql_async::Conn,
    state: &str,
    count: usize,
) -> Result<Vec<u64>> {
    let start = Instant::now();
    loop {
        let query = "SELECT id FROM information_schema.processlist WHERE state = ?";
        let ids: Vec<u64> = conn.exec(query, (state,)).await?;
        if ids.len() == count {
            return Ok(ids);
        }
        ensure!(start.elapsed() < Duration::from_secs(20), "{} of {count} are in state {state}", ids.len());
    }
}

/// Sleeping connections do not block others, and KILL QUERY makes each SLEEP return 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sleep_runs_concurrently_and_is_interrupted_by_kill() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let mut other = db.connect("").await?;
    let mut conns = Vec::new();
    for _ in 0..SLEEPERS {
        conns.push(db.connect("").await?);
    }
    let sleepers: Vec<_> = conns
        .into_iter()
        .map(|mut conn| tokio::spawn(async move { conn.query_first::<u8, _>("SELECT SLEEP(1000)").await }))
        .collect();
    // All of them sleep concurrently while this connection is still served.
    let ids = wait_for_state(&mut other, "User sleep", SLEEPERS).await?;
    for id in ids {
        other.query_drop(format!("KILL QUERY {id}")).await?;
    }
    for sleeper in sleepers {
        ensure!(sleeper.await?? == Some(1), "a killed SLEEP returns 1");
    }
    // If not killed, they all finish after one second instead of one after another.
    let mut conns = Vec::new();
    for _ in 0..SLEEPERS {
        conns.push(db.connect("").await?);
    }
    let start = Instant::now();
    let sleepers: Vec<_> = conns
        .into_iter()
        .map(|mut conn| tokio::spawn(async move { conn.query_first::<u8, _>("SELECT SLEEP(1)").await }))
        .collect();
    for sleeper in sleepers {
        ensure!(sleeper.await?? == Some(0), "an uninterrupted SLEEP returns 0");
    }
    ensure!(start.elapsed() < Duration::from_secs(SLEEPERS as u64 / 2), "{:?}", start.elapsed());
    db.stop()
}

/// Returns a statement's error number, or 0 if it succeeds.
pub(super) async fn error_code(conn: &mut Conn, statement: &str) -> Result<u16> {
    match conn.query_drop(statement).await {
        Ok(()) => Ok(0),
        Err(mysql_async::Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

/// A table lock taken on one server blocks sessions on another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_tables_are_locked_on_every_server() -> Result<()> {
    const LOCK_WAIT_TIMEOUT: u16 = 1205;
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut owner = db.connect("").await?;
    owner.query_drop("CREATE DATABASE l").await?;
    owner.query_drop("CREATE TABLE l.t (id INT PRIMARY KEY)").await?;
    owner.query_drop("CREATE TABLE l.free (id INT PRIMARY KEY)").await?;
    let mut other = connect(second.port, "l").await?;
    other.query_drop("SET lock_wait_timeout = 1").await?;
    for (lock, read, written, elsewhere) in [
        ("LOCK TABLES l.t WRITE", LOCK_WAIT_TIMEOUT, LOCK_WAIT_TIMEOUT, 0),
        ("LOCK TABLES l.t READ", 0, LOCK_WAIT_TIMEOUT, 0),
        ("FLUSH TABLES WITH READ LOCK", 0, LOCK_WAIT_TIMEOUT, LOCK_WAIT_TIMEOUT),
    ] {
        owner.query_drop(lock).await?;
        let got = (
            error_code(&mut other, "SELECT * FROM t").await?,
            error_code(&mut other, "INSERT INTO t VALUES (1)").await?,
            error_code(&mut other, "INSERT INTO free VALUES (1)").await?,
        );
        ensure!(got == (read, written, elsewhere), "{lock}: {got:?}");
        owner.query_drop("UNLOCK TABLES").await?;
        other.query_drop("INSERT INTO t VALUES (1)").await?;
        other.query_drop("DELETE FROM t").await?;
        other.query_drop("DELETE FROM free").await?;
    }
    // A waiter proceeds as soon as the tables are unlocked.
    other.query_drop("SET lock_wait_timeout = 50").await?;
    owner.query_drop("LOCK TABLES l.t WRITE").await?;
    let waiting = tokio::spawn(async move { other.query_drop("INSERT INTO t VALUES (2)").await });
    owner.query_drop("INSERT INTO l.t VALUES (1)").await?;
    wait_for_state(&mut connect(second.port, "").await?, "Waiting for table metadata lock", 1).await?;
    ensure!(!waiting.is_finished(), "the INSERT did not wait for the lock");
    owner.query_drop("UNLOCK TABLES").await?;
    waiting.await??;
    let count: Option<u8> = owner.query_first("SELECT COUNT(*) FROM l.t").await?;
    ensure!(count == Some(2), "{count:?}");
    db.stop()
}

/// Global locks block all schema changes on every server. The backup lock does not block or wait for
/// transactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_locks_block_schema_changes() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut owner = db.connect("").await?;
    let mut observer = connect(second.port, "").await?;
    owner.query_drop("CREATE DATABASE l").await?;
    owner.query_drop("CREATE TABLE l.t (id INT PRIMARY KEY)").await?;
    let mut other = connect(second.port, "l").await?;
    other.query_drop("BEGIN").await?;
    other.query_drop("INSERT INTO t VALUES (1)").await?;
    owner.query_drop("LOCK INSTANCE FOR BACKUP").await?;
    other.query_drop("COMMIT").await?;
    other.query_drop("INSERT INTO t VALUES (2)").await?;
    other.query_drop("CREATE TEMPORARY TABLE scratch (a INT)").await?;
    owner.query_drop("CREATE TABLE l.own (a INT)").await?;
    for (lock, change, scope, unlock) in [
        ("LOCK INSTANCE FOR BACKUP", "ALTER TABLE t ADD b INT", "backup", "UNLOCK INSTANCE"),
        ("LOCK INSTANCE FOR BACKUP", "CREATE DATABASE created", "backup", "UNLOCK INSTANCE"),
        ("FLUSH TABLES WITH READ LOCK", "CREATE TABLE created (a INT)", "global read", "UNLOCK TABLES"),
    ] {
        owner.query_drop(lock).await?;
        let waiting = tokio::spawn(async move { other.query_drop(change).await.map(|()| other) });
        wait_for_state(&mut observer, &format!("Waiting for {scope} lock"), 1).await?;
        owner.query_drop(unlock).await?;
        other = waiting.await??;
    }
    // Closing the connection releases the lock.
    owner.query_drop("LOCK INSTANCE FOR BACKUP").await?;
    owner.disconnect().await?;
    other.query_drop("DROP TABLE t").await?;
    db.stop()
}

/// A statement without the privilege fails before it requests a lock, behind which other sessions would
/// queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unprivileged_statements_request_no_metadata_lock() -> Result<()> {
    const TABLE_ACCESS_DENIED: u16 = 1142;
    let mut db = Playground::start()?;
    let mut owner = db.connect("").await?;
    owner.query_drop("CREATE DATABASE l; CREATE TABLE l.t (id INT); CREATE USER stranger").await?;
    owner.query_drop("CREATE TRIGGER l.g BEFORE INSERT ON l.t FOR EACH ROW SET @a = 1").await?;
    owner.query_drop("BEGIN; INSERT INTO l.t VALUES (1)").await?;
    let options = mysql_async::OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(db.ports.sql);
    let mut stranger = Conn::new(options.user(Some("stranger")).prefer_socket(false)).await?;
    stranger.query_drop("SET lock_wait_timeout = 1").await?;
    for statement in [
        "DROP TRIGGER l.g",
        "CREATE TRIGGER l.h BEFORE INSERT ON l.t FOR EACH ROW SET @a = 2",
        "DROP TABLE l.t",
        "DROP VIEW l.t",
        "TRUNCATE l.t",
        "RENAME TABLE l.t TO l.u",
        "ALTER TABLE l.t MODIFY id BIGINT",
    ] {
        ensure!(error_code(&mut stranger, statement).await? == TABLE_ACCESS_DENIED, "{statement}");
    }
    db.stop()
}

/// Only an account with SYSTEM_USER may kill the sessions of such an account.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_respects_system_user() -> Result<()> {
    const KILL_DENIED: u16 = 1095;
    let mut db = Playground::start()?;
    let mut root = db.connect("").await?;
    root.query_drop("CREATE USER operator").await?;
    root.query_drop("GRANT CONNECTION_ADMIN ON *.* TO operator").await?;
    let url = db.url().replacen("root", "operator", 1);
    let mut operator = Conn::from_url(url).await?;
    let kill = format!("KILL QUERY {}", root.id());
    ensure!(error_code(&mut operator, &kill).await? == KILL_DENIED);
    root.query_drop("GRANT SYSTEM_USER ON *.* TO operator").await?;
    ensure!(error_code(&mut operator, &kill).await? == 0);
    db.stop()
}

/// Temporary tables spill to disk, so one can be larger than the memory quota without
/// affecting other sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_table_outgrows_the_memory_quota() -> Result<()> {
    const ROW_BYTES: usize = 200_000;
    let mut db = Playground::start_configured("[sql]\nmemory_quota_total_bytes = 67108864\n")?;
    let mut conn = db.connect("").await?;
    let mut other = db.connect("").await?;
    conn.query_drop("CREATE DATABASE f").await?;
    conn.query_drop("CREATE TEMPORARY TABLE f.t (id INT AUTO_INCREMENT PRIMARY KEY, a LONGTEXT)").await?;
    let insert = format!("INSERT INTO f.t (a) VALUES ('{}')", "x".repeat(ROW_BYTES));
    for _ in 0..400 {
        conn.query_drop(&insert).await?;
    }
    conn.query_drop("DELETE FROM f.t WHERE id = 7").await?;
    let count: Option<u32> = conn.query_first("SELECT COUNT(*) FROM f.t").await?;
    ensure!(count == Some(399), "{count:?} rows");
    let length: Option<usize> = conn.query_first("SELECT LENGTH(a) FROM f.t WHERE id = 8").await?;
    ensure!(length == Some(ROW_BYTES), "{length:?} bytes");
    other.query_drop("CREATE TABLE f.p (id INT)").await?;
    conn.query_drop("DROP TEMPORARY TABLE f.t").await?;
    conn.query_drop("CREATE TEMPORARY TABLE f.t (id INT, a LONGTEXT)").await?;
    conn.query_drop(insert).await?;
    db.stop()
}
