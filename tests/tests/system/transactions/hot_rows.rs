//! Concurrent autocommit updates of one row, whose commits the store pipelines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

const CLIENTS: usize = 16;

async fn start(initial: u64) -> Result<Playground> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE hot; USE hot").await?;
    conn.query_drop("CREATE TABLE counter (id INT PRIMARY KEY, n BIGINT UNSIGNED NOT NULL, KEY (n))").await?;
    conn.query_drop(format!("INSERT INTO counter VALUES (1, {initial})")).await?;
    Ok(db)
}

async fn connect_clients(db: &Playground) -> Result<Vec<Conn>> {
    try_join_all((0..CLIENTS).map(|_| db.connect("hot"))).await
}

async fn read_counter(conn: &mut Conn) -> mysql_async::Result<u64> {
    Ok(conn.query_first("SELECT n FROM counter WHERE id = 1").await?.unwrap_or(u64::MAX))
}

/// Increments the counter until the connection breaks. Returns the acknowledged values.
async fn increment_until_broken(mut conn: Conn, explicit: bool, done: Arc<AtomicUsize>) -> Result<Vec<u64>> {
    let mut values = Vec::new();
    loop {
        let step = async {
            if explicit {
                conn.query_drop("BEGIN").await?;
            }
            conn.query_drop("UPDATE counter SET n = LAST_INSERT_ID(n + 1) WHERE id = 1").await?;
            let value = conn.last_insert_id().unwrap_or(0);
            if explicit {
                conn.query_drop("COMMIT").await?;
            }
            values.push(value);
            Ok((value, read_counter(&mut conn).await?))
        };
        match step.await {
            Ok((written, read)) => ensure!(read >= written, "read {read} after writing {written}"),
            Err(error @ mysql_async::Error::Server(_)) => return Err(error.into()),
            Err(_) => return Ok(values),
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
}

/// No value is handed out twice, even across crashes, and the index follows the row.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_increments_are_unique_and_durable() -> Result<()> {
    let mut db = start(0).await?;
    let mut acknowledged = BTreeSet::new();
    for round in 1..=3 {
        let done = Arc::new(AtomicUsize::new(0));
        let clients: Vec<_> = (connect_clients(&db).await?.into_iter().enumerate())
            .map(|(number, conn)| tokio::spawn(increment_until_broken(conn, number == 0, Arc::clone(&done))))
            .collect();
        let progress =
            until_async("1,000 increments", async || Ok(done.load(Ordering::Relaxed) >= 1000)).await;
        db.kill()?;
        for client in clients {
            for value in client.await?? {
                ensure!(acknowledged.insert(value), "{value} was handed out twice");
            }
        }
        progress?;
        db.spawn()?;
        let mut conn = db.connect("hot").await?;
        let stored = read_counter(&mut conn).await?;
        let last = *acknowledged.last().context("no increment")?;
        ensure!(stored >= last, "{last} was acknowledged, but the row holds {stored}");
        // Each crash can hide one acknowledgement from each client.
        ensure!(usize::try_from(stored)? <= acknowledged.len() + round * CLIENTS, "the row holds {stored}");
        let indexed: Vec<u64> = conn.query("SELECT n FROM counter FORCE INDEX (n) WHERE n >= 0").await?;
        ensure!(indexed == [stored], "the index holds {indexed:?} and the row {stored}");
    }
    db.stop()
}

/// "0 rows" and errors are returned only after the value that caused them has been committed.
#[tokio::test]
async fn stock_is_sold_exactly_once() -> Result<()> {
    const STOCK: u64 = 500;
    const ER_DATA_OUT_OF_RANGE: u16 = 1690;
    let db = start(STOCK).await?;
    let buyers = connect_clients(&db).await?.into_iter().enumerate().map(|(number, mut conn)| async move {
        let guard = if number % 2 == 0 { "AND n > 0" } else { "" };
        let mut bought = 0;
        loop {
            match conn.query_drop(format!("UPDATE counter SET n = n - 1 WHERE id = 1 {guard}")).await {
                Ok(()) if conn.affected_rows() == 1 => bought += 1,
                Ok(()) => break,
                Err(mysql_async::Error::Server(error)) if error.code == ER_DATA_OUT_OF_RANGE => break,
                Err(error) => return Err(error.into()),
            }
        }
        let left = read_counter(&mut conn).await?;
        ensure!(left == 0, "sold out, but {left} are left");
        Ok(bought)
    });
    let sold: u64 = try_join_all(buyers).await?.into_iter().sum();
    ensure!(sold == STOCK, "{sold} of {STOCK} were sold");
    Ok(())
}
