//! Bulk load of many rows into an empty table. It is atomic under crashes and loses no concurrent writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::*;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

const ROWS: u64 = 40_000;
const KILLS: u32 = 8;
const KILL_STEP: Duration = Duration::from_millis(150);

async fn prepare(db: &Playground) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    for statement in [
        "CREATE DATABASE shop",
        "USE shop",
        "CREATE TABLE n (n INT PRIMARY KEY)",
        "INSERT INTO n WITH RECURSIVE r AS (SELECT 0 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 199) SELECT n FROM r",
        "CREATE TABLE source (id INT PRIMARY KEY, name VARCHAR(40))",
        "INSERT INTO source SELECT x.n * 200 + y.n, MD5(x.n * 200 + y.n) FROM n x JOIN n y",
    ] {
        conn.query_drop(statement).await?;
    }
    Ok(conn)
}

/// Counts the rows through a table scan and through the index.
async fn counts(conn: &mut Conn, table: &str) -> Result<(u64, u64)> {
    let rows: Option<u64> = conn.query_first(format!("SELECT COUNT(*) FROM {table}")).await?;
    let entries = format!("SELECT COUNT(*) FROM {table} FORCE INDEX (name) WHERE name >= ''");
    Ok((rows.unwrap_or(0), conn.query_first(entries).await?.unwrap_or(0)))
}

#[tokio::test]
async fn bulk_load_is_atomic_when_server_is_killed() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    drop(prepare(&db).await?);
    for kill in 1..=KILLS {
        let mut conn = db.connect("shop").await?;
        conn.query_drop(format!(
            "CREATE TABLE t{kill} (id INT PRIMARY KEY, name VARCHAR(40), UNIQUE (name))"
        ))
        .await?;
        let insert = format!("INSERT INTO t{kill} SELECT * FROM source");
        let loading = tokio::spawn(async move { conn.query_drop(insert).await.is_ok() });
        // Each round kills the server at a later point of the load.
        tokio::time::sleep(KILL_STEP * kill).await;
        db.kill()?;
        let acknowledged = loading.await?;
        db.spawn()?;
        let mut conn = db.connect("shop").await?;
        let (rows, entries) = counts(&mut conn, &format!("t{kill}")).await?;
        ensure!(
            rows == entries && (rows == ROWS || rows == 0 && !acknowledged),
            "{rows} rows, {entries} entries"
        );
        if rows == 0 {
            conn.query_drop(format!("INSERT INTO t{kill} SELECT * FROM source")).await?;
            ensure!(counts(&mut conn, &format!("t{kill}")).await? == (ROWS, ROWS));
        }
    }
    db.stop()
}

#[tokio::test]
async fn bulk_load_preserves_concurrent_writes() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = prepare(&db).await?;
    for round in 0..4 {
        conn.query_drop("DROP TABLE IF EXISTS t").await?;
        conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, name VARCHAR(40), KEY (name))").await?;
        let mut writer = db.connect("shop").await?;
        let ended = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&ended);
        let writing = tokio::spawn(async move {
            // Each round starts writing at a later point of the load, which begins on an empty table.
            tokio::time::sleep(Duration::from_millis(400 * round)).await;
            let mut written = 0;
            while !stop.load(Ordering::Relaxed) {
                let row = format!("INSERT INTO t VALUES ({}, 'other')", 1_000_000 + written);
                writer.query_drop(row).await?;
                written += 1;
            }
            anyhow::Ok(written)
        });
        conn.query_drop("INSERT INTO t SELECT * FROM source").await?;
        ended.store(true, Ordering::Relaxed);
        let written = writing.await??;
        let actual = counts(&mut conn, "t").await?;
        ensure!(
            actual == (ROWS + written, ROWS + written),
            "expected {ROWS} + {written} rows, got {actual:?}"
        );
    }
    db.stop()
}

#[tokio::test]
async fn open_transaction_does_not_block_load() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = prepare(&db).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, name VARCHAR(40), KEY (name))").await?;
    let mut other = db.connect("shop").await?;
    other.query_drop("BEGIN").await?;
    other.query_drop("INSERT INTO t VALUES (-1, 'first')").await?;
    conn.query_drop("INSERT INTO t SELECT * FROM source").await?;
    ensure!(counts(&mut conn, "t").await? == (ROWS, ROWS));
    other.query_drop("COMMIT").await?;
    ensure!(counts(&mut conn, "t").await? == (ROWS + 1, ROWS + 1));
    db.stop()
}

#[tokio::test]
async fn older_snapshot_reads_the_rows_from_before_a_load() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = prepare(&db).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, name VARCHAR(40), KEY (name))").await?;
    conn.query_drop("INSERT INTO t VALUES (-1, 'old'); CREATE TABLE truncated LIKE t").await?;
    let mut other = db.connect("shop").await?;
    other.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    let load = |table: &str| format!("INSERT INTO {table} SELECT * FROM source WHERE id < 20000");
    for _ in 0..2 {
        conn.query_drop(format!("DELETE FROM t; {}", load("t"))).await?;
    }
    conn.query_drop(format!("TRUNCATE truncated; {}", load("truncated"))).await?;
    ensure!(counts(&mut other, "t").await? == (1, 1));
    ensure!(other.exec::<String, _, _>("SELECT name FROM t WHERE id = ?", (-1,)).await? == ["old"]);
    let read = other.query_drop("SELECT * FROM truncated").await;
    ensure!(matches!(&read, Err(mysql_async::Error::Server(error)) if error.code == 1412), "{read:?}");
    other.query_drop("INSERT INTO t VALUES (-2, 'new'); COMMIT").await?;
    ensure!(counts(&mut other, "t").await? == (20_001, 20_001));
    db.stop()
}

#[tokio::test]
async fn bulk_load_leaves_no_orphans() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = prepare(&db).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, n INT, FOREIGN KEY (n) REFERENCES n (n))").await?;
    // This transaction begins while the table has its old id.
    let mut other = db.connect("shop").await?;
    other.query_drop("BEGIN").await?;
    other.query_drop("SELECT * FROM source WHERE id = 1").await?;
    conn.query_drop("INSERT INTO t SELECT id, id % 200 FROM source WHERE id < 20000").await?;
    let deleted = other.query_drop("DELETE FROM n WHERE n = 7").await;
    ensure!(deleted.is_err(), "a parent of loaded rows was deleted");
    db.stop()
}
