//! Regression tests for scenarios that the soak test found.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

const DEADLOCK: u16 = 1213;

/// Runs a statement in the background.
fn spawn_statement(
    mut conn: Conn,
    statement: &'static str,
) -> tokio::task::JoinHandle<mysql_async::Result<()>> {
    tokio::spawn(async move { conn.query_drop(statement).await })
}

/// Waits until the process list shows `count` connections in `state`.
async fn wait_for_state(conn: &mut Conn, state: &str, count: usize) -> Result<()> {
    let query = format!("SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE '%{state}%'");
    until_async(&format!("{count} sessions are in state {state}"), async || {
        Ok(conn.query_first::<i64, _>(&query).await?.unwrap_or(0) >= count as i64)
    })
    .await
}

/// Two transactions each block DDL on the table that the other wants to write. One of them gets a deadlock
/// error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlock_between_transactions_and_ddl_is_broken() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    let mut changes = Vec::new();
    let mut writers = Vec::new();
    for (table, change) in
        [("a", "ALTER TABLE s.a MODIFY v VARCHAR(10)"), ("b", "ALTER TABLE s.b MODIFY v VARCHAR(10)")]
    {
        conn.query_drop(format!("CREATE TABLE s.{table} (id INT PRIMARY KEY, v INT)")).await?;
        conn.query_drop(format!("INSERT INTO s.{table} VALUES (1, 1)")).await?;
        let mut writer = db.connect("").await?;
        writer.query_drop("BEGIN").await?;
        writer.query_drop(format!("SELECT * FROM s.{table}")).await?;
        writers.push(writer);
        changes.push(spawn_statement(db.connect("").await?, change));
        wait_for_state(&mut conn, "waiting for the transaction of", changes.len()).await?;
    }
    let writes = writers.into_iter().zip(["UPDATE s.b SET v = 2", "UPDATE s.a SET v = 2"]);
    let writes: Vec<_> = writes.map(|(writer, write)| spawn_statement(writer, write)).collect();
    let mut victims = 0;
    for write in writes {
        match tokio::time::timeout(Duration::from_secs(30), write).await?? {
            Err(mysql_async::Error::Server(error)) if error.code == DEADLOCK => victims += 1,
            written => written?,
        }
    }
    ensure!(victims > 0, "no transaction got a deadlock error");
    for change in changes {
        change.await?.context("a schema change failed")?;
    }
    drop(conn);
    db.stop()
}

/// A job continues after a pause, however short.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_resume_after_pauses_of_any_length() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, v INT, s VARCHAR(200))").await?;
    for first in (0..6000).step_by(1000) {
        let rows: Vec<_> =
            (first..first + 1000).map(|id| format!("({id}, {id}, REPEAT('x', 200))")).collect();
        conn.query_drop(format!("INSERT INTO s.t VALUES {}", rows.join(","))).await?;
    }
    for round in 0..6_u64 {
        let change = match round % 2 {
            0 => "ALTER TABLE s.t MODIFY v BIGINT, ADD INDEX v (v)",
            _ => "ALTER TABLE s.t MODIFY v INT, DROP INDEX v",
        };
        let change = spawn_statement(db.connect("").await?, change);
        // Copying restarts after each pause.
        for _ in 0..5 {
            let running = "ADMIN SHOW DDL JOBS WHERE STATE IN ('running', 'paused')";
            let job: Option<mysql_async::Row> = conn.query_first(running).await?;
            let Some(id) = job.and_then(|job| job.get::<u64, _>("JOB_ID")) else { continue };
            // This fails if the job has finished or can no longer be paused.
            conn.query_drop(format!("ADMIN PAUSE DDL JOBS {id}")).await.ok();
            // Each round pauses and runs the job for different durations.
            tokio::time::sleep(Duration::from_millis(100 + 70 * round)).await;
            conn.query_drop(format!("ADMIN RESUME DDL JOBS {id}")).await.ok();
            tokio::time::sleep(Duration::from_millis(60 * round)).await;
        }
        change.await?.with_context(|| format!("round {round}"))?;
    }
    conn.query_drop("ADMIN CHECK TABLE s.t").await?;
    drop(conn);
    db.stop()
}
