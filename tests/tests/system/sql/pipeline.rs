//! The statement pipeline: every way to run a statement gets the same locks, transaction and retries.

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

use super::sessions::{error_code, wait_for_state};

const LOCK_WAIT_TIMEOUT: u16 = 1205;
const SETUP: &str = "CREATE DATABASE p; USE p; CREATE TABLE t (id INT PRIMARY KEY, v INT); \
                     INSERT INTO t VALUES (1, 0), (2, 0), (3, 0)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_plans_and_subqueries_wait_for_table_locks() -> Result<()> {
    let mut db = Playground::start()?;
    let mut owner = db.connect("").await?;
    owner.query_drop(SETUP).await?;
    let mut other = db.connect("p").await?;
    other.query_drop("SET lock_wait_timeout = 1").await?;
    owner.query_drop("LOCK TABLES t WRITE").await?;
    // The owner's reads fill the shared plan cache while the table is locked.
    for _ in 0..3 {
        owner.query_drop("SELECT v FROM t WHERE id = 1").await?;
    }
    for statement in [
        "SELECT v FROM t WHERE id = 1",
        "SET @v = (SELECT MAX(v) FROM t)",
        "SHOW TABLES WHERE 1 IN (SELECT id FROM t)",
    ] {
        let code = error_code(&mut other, statement).await?;
        ensure!(code == LOCK_WAIT_TIMEOUT, "{statement}: {code}");
    }
    let prepared = other.exec_drop("SELECT v FROM t WHERE id = ?", (1,)).await;
    ensure!(prepared.is_err(), "a prepared point get ignored the lock");
    owner.query_drop("LOCK TABLES t READ").await?;
    let code = error_code(&mut other, "UPDATE t SET v = 1 WHERE id = 99").await?;
    ensure!(code == LOCK_WAIT_TIMEOUT, "an UPDATE that matches nothing: {code}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sleep_in_any_statement_leaves_the_server_responsive() -> Result<()> {
    let mut db = Playground::start()?;
    let mut other = db.connect("").await?;
    other.query_drop(SETUP).await?;
    other.query_drop("CREATE VIEW slow AS SELECT SLEEP(1000) AS s").await?;
    let statements = [
        "SET @x = SLEEP(1000)",
        "SELECT * FROM slow",
        "INSERT INTO t VALUES (4, SLEEP(1000))",
        "UPDATE t SET v = 1 + SLEEP(1000) WHERE id = 1",
        "SHOW TABLES WHERE SLEEP(1000)",
        "KILL QUERY 1000000 + SLEEP(1000)",
        "EXPLAIN ANALYZE SELECT SLEEP(1000) FROM t",
    ];
    let mut sleepers = Vec::new();
    for statement in statements {
        let mut conn = db.connect("p").await?;
        sleepers.push(tokio::spawn(async move { error_code(&mut conn, statement).await }));
    }
    for id in wait_for_state(&mut other, "User sleep", statements.len()).await? {
        other.query_drop(format!("KILL QUERY {id}")).await?;
    }
    for sleeper in sleepers {
        sleeper.await??;
    }
    let totals: Option<(u64, u64)> = other.query_first("SELECT COUNT(*), SUM(v) FROM t").await?;
    ensure!(totals == Some((3, 0)), "a killed statement was committed: {totals:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_restores_user_variables() -> Result<()> {
    let mut db = Playground::start()?;
    let mut holder = db.connect("").await?;
    holder.query_drop(SETUP).await?;
    holder.query_drop("BEGIN; SELECT * FROM t WHERE id > 3 FOR UPDATE").await?;
    let mut conn = db.connect("p").await?;
    let retries = "SHOW GLOBAL STATUS LIKE 'Rutile_statement_retries'";
    let before: Option<(String, u64)> = holder.query_first(retries).await?;
    // The optimistic attempt assigns the variable, and then its commit meets the holder's lock.
    let insert = "SET @n = 0; INSERT INTO t VALUES (4, @n := @n + 1), (5, @n := @n + 1)";
    let numbering = tokio::spawn(async move { conn.query_drop(insert).await });
    until_async("the INSERT is retried", async || {
        let now: Option<(String, u64)> = holder.query_first(retries).await?;
        Ok(now != before)
    })
    .await?;
    holder.query_drop("COMMIT").await?;
    numbering.await??;
    let values: Vec<u64> = holder.query("SELECT v FROM t WHERE id > 3 ORDER BY id").await?;
    ensure!(values == [1, 2], "{values:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subquery_opens_a_transaction_without_autocommit() -> Result<()> {
    let mut db = Playground::start()?;
    let mut writer = db.connect("").await?;
    writer.query_drop(SETUP).await?;
    let mut reader = db.connect("p").await?;
    reader.query_drop("SET autocommit = 0").await?;
    let query = "SELECT (SELECT v FROM t WHERE id = 1)";
    ensure!(reader.query_first(query).await? == Some(0));
    writer.query_drop("UPDATE t SET v = 1").await?;
    ensure!(reader.query_first(query).await? == Some(0), "the second read took a new snapshot");
    db.stop()
}
