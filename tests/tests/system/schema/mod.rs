//! Online schema changes with concurrent writes: no row is lost, and no index misses a row.

mod backfill;
mod changed_keys;
mod clones;
mod enumeration;
mod jobs;
mod random_changes;
mod soak;
mod spatial_index;
mod switch;
mod types;
mod unique;
mod waits;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer};
use rutile_tests::wait::{TIMEOUT, until_async};
use tikv_client::TransactionClient;

/// Waits until the first cell of a query's result equals `expected`.
async fn wait_until(conn: &mut Conn, query: &str, expected: i64) -> Result<()> {
    let start = Instant::now();
    loop {
        let actual: Option<i64> = conn.query_first(query).await?;
        if actual == Some(expected) {
            return Ok(());
        }
        ensure!(start.elapsed() < TIMEOUT, "{query}: {actual:?} and not {expected}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Compares an index with its table's rows in one snapshot.
async fn check_index(conn: &mut Conn, table: &str, index: &str, column: &str) -> Result<()> {
    let sums = format!(
        "SELECT COUNT({column}), CAST(SUM({column}) AS SIGNED), CAST(SUM(id) AS SIGNED) FROM {table}"
    );
    let with_index = format!("{sums} FORCE INDEX ({index}) WHERE {column} >= 0");
    let without = format!("{sums} IGNORE INDEX ({index}) WHERE {column} + 0 >= 0");
    conn.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    let by_index: Option<(i64, i64, i64)> = conn.query_first(&with_index).await?;
    let by_rows: Option<(i64, i64, i64)> = conn.query_first(&without).await?;
    let plan: Vec<(String, String, String, String, String)> =
        conn.query(format!("EXPLAIN FORMAT=ROW {with_index}")).await?;
    conn.query_drop("COMMIT").await?;
    ensure!(by_index == by_rows, "{index}: {by_index:?} by the index, {by_rows:?} by the rows");
    ensure!(plan.iter().any(|line| line.3.contains(index)), "the index is not read: {plan:?}");
    Ok(())
}

/// Counts the running ALTER TABLE statements in the process list.
const WAITING: &str = "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'ALTER TABLE%'";

/// A transaction that was open before ADD INDEX started commits its rows, and they end up in the index,
/// whichever server it ran on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_index_waits_for_older_transactions() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, k INT, u INT, KEY (u))").await?;
    conn.query_drop("CREATE TABLE s.other (id INT PRIMARY KEY)").await?;
    conn.query_drop("INSERT INTO s.t VALUES (1, 10, 100), (2, 20, 200)").await?;
    for (i, server) in [db.ports.sql, second.port].into_iter().enumerate() {
        let first = 10 * (i as i64 + 1);
        let mut writer = rutile_tests::process::connect(server, "s").await?;
        writer.query_drop("BEGIN").await?;
        writer.query_drop(format!("INSERT INTO t VALUES ({first}, {first}, {first})")).await?;
        // A transaction on other tables does not block the change.
        let mut idle = rutile_tests::process::connect(server, "s").await?;
        idle.query_drop("BEGIN").await?;
        idle.query_drop(format!("INSERT INTO other VALUES ({first})")).await?;
        let mut changer = db.connect("s").await?;
        let statement = format!("ALTER TABLE t ADD INDEX k{i} (k)");
        let change = tokio::spawn(async move { changer.query_drop(statement).await });
        let changing =
            format!("SELECT COUNT(*) FROM information_schema.statistics WHERE index_name = 'k{i}'");
        wait_until(&mut conn, WAITING, 1).await?;
        writer.query_drop(format!("INSERT INTO t VALUES ({}, 7, 7)", first + 1)).await?;
        writer.query_drop(format!("UPDATE t SET k = k + 1 WHERE id = {first}")).await?;
        ensure!(!change.is_finished(), "the change did not wait for the transaction");
        wait_until(&mut conn, &changing, 0).await?;
        writer.query_drop("COMMIT").await?;
        change.await??;
        wait_until(&mut conn, &changing, 1).await?;
        check_index(&mut conn, "s.t", &format!("k{i}"), "k").await?;
        idle.query_drop("COMMIT").await?;
    }
    drop(second);
    db.stop()
}

/// An object created through one server is immediately visible on the others, whichever kind of statement
/// uses it first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_objects_are_usable_on_other_servers_immediately() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut creator = db.connect("").await?;
    let mut user = rutile_tests::process::connect(second.port, "").await?;
    for round in 0..4 {
        let database = format!("made{round}");
        creator.query_drop(format!("CREATE DATABASE {database}")).await?;
        user.query_drop(format!("USE {database}")).await?;
        creator.query_drop(format!("CREATE TABLE {database}.a (id INT PRIMARY KEY)")).await?;
        user.query_drop("INSERT INTO a VALUES (1)").await?;
        creator.query_drop(format!("CREATE TABLE {database}.b (id INT PRIMARY KEY)")).await?;
        // The driver caches prepared statements by their text, and each keeps its database.
        user.exec_drop(format!("INSERT INTO {database}.b VALUES (?)"), (2,)).await?;
        creator.query_drop(format!("ALTER TABLE {database}.b ADD COLUMN c INT DEFAULT 5")).await?;
        let c: Option<i64> = user.query_first("SELECT c FROM b").await?;
        ensure!(c == Some(5), "the new column holds {c:?}");
        creator.query_drop(format!("CREATE TABLE {database}.d (id INT PRIMARY KEY)")).await?;
        let columns: Vec<mysql_async::Row> = user.query("SHOW COLUMNS FROM d").await?;
        ensure!(columns.len() == 1, "{columns:?}");
        creator.query_drop(format!("CREATE TABLE {database}.e (id INT PRIMARY KEY)")).await?;
        user.query_drop("BEGIN").await?;
        user.query_drop("INSERT INTO e VALUES (3)").await?;
        user.query_drop("COMMIT").await?;
        creator.query_drop(format!("CREATE DATABASE {database}_2")).await?;
        let third = rutile_tests::process::connect(second.port, &format!("{database}_2")).await?;
        third.disconnect().await?;
    }
    let missing = user.query_drop("SELECT * FROM nowhere").await;
    ensure!(matches!(&missing, Err(mysql_async::Error::Server(e)) if e.code == 1146), "{missing:?}");
    drop(second);
    db.stop()
}

/// Writers on two servers keep running while indexes are added and dropped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indexes_added_under_load_have_every_row() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT AUTO_INCREMENT PRIMARY KEY, k INT, v INT)").await?;
    let rows: Vec<String> = (0..2000).map(|i| format!("({i}, {i})")).collect();
    conn.query_drop(format!("INSERT INTO s.t (k, v) VALUES {}", rows.join(","))).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let next = Arc::new(AtomicU64::new(10_000));
    let mut writers = Vec::new();
    for number in 0..6 {
        let server = if number % 2 == 0 { db.ports.sql } else { second.port };
        let mut conn = rutile_tests::process::connect(server, "").await?;
        let stop = Arc::clone(&stop);
        let next = Arc::clone(&next);
        writers.push(tokio::spawn(async move { write(&mut conn, number, &stop, &next).await }));
    }
    for round in 0..4 {
        conn.query_drop("ALTER TABLE s.t ADD INDEX plain (k)").await.context("plain")?;
        check_index(&mut conn, "s.t", "plain", "k").await?;
        conn.query_drop("ALTER TABLE s.t ADD UNIQUE INDEX single (v)").await.context("unique")?;
        check_index(&mut conn, "s.t", "single", "v").await?;
        if round < 3 {
            conn.query_drop("ALTER TABLE s.t DROP INDEX plain, DROP INDEX single").await.context("drop")?;
        }
    }
    stop.store(true, Ordering::Relaxed);
    let mut written = 0;
    for writer in writers {
        written += writer.await??;
    }
    ensure!(written > 0, "no writer made progress");
    check_index(&mut conn, "s.t", "plain", "k").await?;
    check_index(&mut conn, "s.t", "single", "v").await?;
    drop(second);
    db.stop()
}

/// Inserts, updates and deletes rows until stopped, keeping `v` unique.
async fn write(conn: &mut Conn, number: u64, stop: &AtomicBool, next: &AtomicU64) -> Result<u64> {
    let mut done = 0;
    while !stop.load(Ordering::Relaxed) {
        let v = next.fetch_add(1, Ordering::Relaxed);
        let statements = match (v + number) % 4 {
            0 => vec![format!("INSERT INTO s.t (k, v) VALUES ({v}, {v})")],
            1 => vec![format!("UPDATE s.t SET k = {v}, v = {v} WHERE id = {}", v % 2000 + 1)],
            2 => vec![format!("DELETE FROM s.t WHERE id = {}", v % 2000 + 1)],
            _ => vec![
                "BEGIN".to_owned(),
                format!("INSERT INTO s.t (k, v) VALUES ({v}, {v})"),
                format!("UPDATE s.t SET k = k + 1 WHERE id = {}", v % 2000 + 1),
                "COMMIT".to_owned(),
            ],
        };
        for statement in statements {
            match conn.query_drop(&statement).await {
                Ok(()) => {}
                // Deadlocks, write conflicts and schema changes abort the transaction.
                Err(mysql_async::Error::Server(e)) if matches!(e.code, 1213 | 9007 | 8028) => {
                    conn.query_drop("ROLLBACK").await?;
                    break;
                }
                Err(error) => return Err(error).context(statement),
            }
        }
        done += 1;
    }
    Ok(done)
}

/// A primary key is added to an apparently empty table during concurrent inserts. Every acknowledged row
/// survives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inserts_during_alter_of_empty_table_are_preserved() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    for round in 0..15 {
        conn.query_drop(format!("CREATE TABLE s.t{round} (id INT NOT NULL, k INT)")).await?;
        let server = if round % 2 == 0 { db.ports.sql } else { second.port };
        let mut writer = rutile_tests::process::connect(server, "").await?;
        let table_exists =
            format!("SELECT COUNT(*) FROM information_schema.tables WHERE table_name = 't{round}'");
        wait_until(&mut writer, &table_exists, 1).await?;
        let writing = tokio::spawn(async move {
            for id in 0..40 {
                writer.query_drop(format!("INSERT INTO s.t{round} VALUES ({id}, {id})")).await?;
            }
            Ok::<_, mysql_async::Error>(())
        });
        match conn.query_drop(format!("ALTER TABLE s.t{round} ADD PRIMARY KEY (id)")).await {
            // The ALTER may fail if it finds rows.
            Ok(()) | Err(mysql_async::Error::Server(_)) => {}
            Err(error) => return Err(error.into()),
        }
        writing.await??;
        wait_until(&mut conn, &format!("SELECT COUNT(*) FROM s.t{round}"), 40).await?;
    }
    drop(second);
    db.stop()
}

/// TRUNCATE and DROP wait for the transactions that use the table, so that no commit goes to a table that no
/// longer exists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drop_and_truncate_wait_for_open_transactions() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    for server in [db.ports.sql, second.port] {
        for ending in ["TRUNCATE s.t", "DROP TABLE s.t", "DROP DATABASE s"] {
            conn.query_drop("CREATE DATABASE IF NOT EXISTS s").await?;
            conn.query_drop("CREATE TABLE IF NOT EXISTS s.t (id INT PRIMARY KEY)").await?;
            let mut writer = rutile_tests::process::connect(server, "").await?;
            writer.query_drop("BEGIN").await?;
            writer.query_drop("INSERT INTO s.t VALUES (1)").await?;
            let mut changer = db.connect("").await?;
            let change = tokio::spawn(async move { changer.query_drop(ending).await });
            let waiting = "SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE 'waiting for %' AND (info LIKE 'TRUNC%' OR info LIKE 'DROP%')";
            wait_until(&mut conn, waiting, 1).await?;
            ensure!(!change.is_finished(), "{ending} did not wait for the transaction");
            // A transaction that holds the metadata lock continues. A new statement waits for the DDL.
            writer.query_drop("INSERT INTO s.t VALUES (2)").await?;
            let mut new_conn = rutile_tests::process::connect(server, "").await?;
            let insert = tokio::spawn(async move { new_conn.query_drop("INSERT INTO s.t VALUES (3)").await });
            writer.query_drop("COMMIT").await?;
            change.await?.with_context(|| ending.to_owned())?;
            // A server that has not loaded the change yet may insert before it.
            let inserted = insert.await?;
            match ending {
                "TRUNCATE s.t" => {
                    inserted.context("an INSERT after TRUNCATE")?;
                    if server == db.ports.sql {
                        wait_until(&mut conn, "SELECT COALESCE(SUM(id), 0) FROM s.t", 3).await?;
                    }
                }
                _ if server == db.ports.sql => {
                    ensure!(inserted.is_err(), "{ending}: a row was inserted into a dropped table");
                }
                _ => {}
            }
        }
    }
    drop(second);
    db.stop()
}

/// A server that rewrites a row preserves the value of a column that another server has just added.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_column_keeps_its_values_on_every_server() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, k INT NOT NULL)").await?;
    let rows: Vec<String> = (0..50).map(|id| format!("({id}, 0)")).collect();
    conn.query_drop(format!("INSERT INTO s.t VALUES {}", rows.join(","))).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writer = rutile_tests::process::connect(second.port, "").await?;
    let stopped = Arc::clone(&stop);
    let writing = tokio::spawn(async move {
        let mut id = 0;
        while !stopped.load(Ordering::Relaxed) {
            writer.query_drop(format!("UPDATE s.t SET k = k + 1 WHERE id = {id}")).await?;
            id = (id + 1) % 50;
        }
        Ok::<_, mysql_async::Error>(())
    });
    for round in 0..8 {
        conn.query_drop("ALTER TABLE s.t ADD COLUMN c INT NOT NULL DEFAULT 7 FIRST").await?;
        conn.query_drop("UPDATE s.t SET c = 1000 + id").await?;
        let updates = "SELECT CAST(SUM(k) AS SIGNED) FROM s.t";
        let before: i64 = conn.query_first(updates).await?.context("no sum")?;
        until_async("the other server has rewritten every row", async || {
            Ok(writing.is_finished() || conn.query_first(updates).await? >= Some(before + 50))
        })
        .await?;
        let lost: Vec<(i64, i64)> = conn.query("SELECT id, c FROM s.t WHERE c <> 1000 + id").await?;
        ensure!(lost.is_empty(), "round {round}: {lost:?}");
        conn.query_drop("ALTER TABLE s.t DROP COLUMN c").await?;
    }
    stop.store(true, Ordering::Relaxed);
    writing.await??;
    drop(second);
    db.stop()
}

/// A statement with a long planning time does not block DDL on tables that it does not use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planning_does_not_block_ddl_on_other_tables() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, a INT, b INT)").await?;
    conn.query_drop("CREATE TABLE s.other (id INT PRIMARY KEY, k INT)").await?;
    conn.query_drop("INSERT INTO s.other VALUES (1, 1), (2, 2)").await?;
    let joins: String = (1..61).map(|n| format!(" JOIN t t{n} ON t{n}.a = t{}.b", n - 1)).collect();
    let query = format!("EXPLAIN SELECT COUNT(*) FROM t t0{joins}");
    let mut planner = db.connect("s").await?;
    let stop = Arc::new(AtomicBool::new(false));
    let planning = tokio::spawn({
        let stop = Arc::clone(&stop);
        async move {
            while !stop.load(Ordering::Relaxed) {
                planner.query_drop(query.as_str()).await?;
            }
            Ok::<_, mysql_async::Error>(())
        }
    });
    for round in 0..3 {
        let change = conn.query_drop(format!("ALTER TABLE s.other ADD INDEX k{round} (k)"));
        tokio::time::timeout(Duration::from_secs(20), change)
            .await
            .context("the DDL was blocked by a statement being planned")??;
        check_index(&mut conn, "s.other", &format!("k{round}"), "k").await?;
    }
    stop.store(true, Ordering::Relaxed);
    planning.await??;
    drop(conn);
    db.stop()
}

/// A table that was created or rebuilt after a transaction's snapshot is reported as changed instead of
/// appearing empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_snapshot_does_not_see_a_new_table() -> Result<()> {
    let mut db = Playground::start()?;
    let mut reader = db.connect("").await?;
    let mut changer = db.connect("").await?;
    changer.query_drop("CREATE DATABASE s").await?;
    for (table, change) in [
        ("a", "ALTER TABLE s.a MODIFY v VARCHAR(10)"),
        ("b", "TRUNCATE s.b"),
        ("c", "CREATE TABLE s.d (id INT)"),
    ] {
        changer.query_drop(format!("CREATE TABLE s.{table} (id INT PRIMARY KEY, v INT)")).await?;
        changer.query_drop(format!("INSERT INTO s.{table} VALUES (1, 1)")).await?;
        for snapshot in ["START TRANSACTION WITH CONSISTENT SNAPSHOT", "START TRANSACTION"] {
            reader.query_drop(snapshot).await?;
            if snapshot.ends_with("SNAPSHOT") {
                changer.query_drop(change).await?;
            }
            let read = if table == "c" { "SELECT * FROM s.d" } else { &format!("SELECT * FROM s.{table}") };
            let read = reader.query_drop(read).await;
            let rejected = matches!(&read, Err(mysql_async::Error::Server(e)) if e.code == 1412);
            ensure!(rejected == snapshot.ends_with("SNAPSHOT"), "{change}: {read:?}");
            reader.query_drop("COMMIT").await?;
        }
    }
    db.stop()
}

/// Updates, deletes and inserts rows with ids below `rows` until stopped. Returns the number of successful
/// statements.
async fn write_randomly(mut conn: Conn, number: i64, rows: i64, stop: Arc<AtomicBool>) -> Result<u64> {
    const DUPLICATE_OR_DEADLOCK: [u16; 2] = [1062, 1213];
    let mut done = 0;
    for round in 0_i64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let id = (round * 7919 + number * 31) % rows;
        let statement = match round % 4 {
            0 => format!("UPDATE t SET a = a + 1, v = 'changed' WHERE id = {id}"),
            1 => format!("UPDATE t SET u = {} WHERE id = {id}", 1_000_000 + round * 8 + number),
            2 => format!("DELETE FROM t WHERE id = {id}"),
            _ => format!(
                "INSERT INTO t (id, a, u, v) VALUES ({id}, {round}, {}, 'new')",
                2_000_000 + round * 8 + number
            ),
        };
        match conn.query_drop(&statement).await {
            Ok(()) => done += 1,
            Err(mysql_async::Error::Server(error)) if DUPLICATE_OR_DEADLOCK.contains(&error.code) => {}
            Err(error) => return Err(error).context(statement),
        }
    }
    Ok(done)
}

/// A table is rebuilt online while two servers write to it. No committed write is lost and no deleted row
/// reappears.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn online_rebuild_preserves_concurrent_writes() -> Result<()> {
    const ROWS: i64 = 6000;
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("USE s").await?;
    conn.query_drop("CREATE TABLE t (id BIGINT PRIMARY KEY, a BIGINT, u BIGINT, v VARCHAR(20), KEY a (a), UNIQUE KEY u (u))")
        .await?;
    for first in (0..ROWS).step_by(1000) {
        let rows: Vec<_> =
            (first..first + 1000).map(|id| format!("({id}, {}, {id}, 'old')", id % 50)).collect();
        conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for (number, port) in [db.ports.sql, second.port, second.port].into_iter().enumerate() {
        let writer = rutile_tests::process::connect(port, "s").await?;
        writers.push(tokio::spawn(write_randomly(writer, number as i64, ROWS, Arc::clone(&stop))));
    }
    for change in [
        "MODIFY a INT",
        "MODIFY v VARCHAR(20) CHARACTER SET latin1, MODIFY a BIGINT",
        "ADD UNIQUE KEY (id), DROP PRIMARY KEY, ADD PRIMARY KEY (u)",
        "DROP PRIMARY KEY, ADD PRIMARY KEY (id), ADD COLUMN w BIGINT AS (a * 2) STORED, ADD KEY w (w)",
    ] {
        conn.query_drop(format!("ALTER TABLE t {change}")).await.with_context(|| change.to_owned())?;
        conn.query_drop("ADMIN CHECK TABLE t").await.with_context(|| change.to_owned())?;
        check_index(&mut conn, "t", "a", "a").await?;
        check_index(&mut conn, "t", "u", "u").await?;
    }
    // Data that does not fit fails only the ALTER.
    conn.query_drop("INSERT INTO t (id, a, u, v) VALUES (-1, 70000, -1, 'long enough')").await?;
    for (change, code) in
        [("MODIFY a SMALLINT", 1264), ("MODIFY v VARCHAR(5)", 1265), ("ADD UNIQUE KEY (v)", 1062)]
    {
        match conn.query_drop(format!("ALTER TABLE t {change}")).await {
            Err(mysql_async::Error::Server(error)) if error.code == code => {}
            other => anyhow::bail!("{change}: {other:?}"),
        }
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        ensure!(writer.await?? > 0, "a writer made no progress");
    }
    conn.query_drop("ADMIN CHECK TABLE t").await?;
    for index in ["a", "u", "w"] {
        check_index(&mut conn, "t", index, index).await?;
    }
    db.stop()
}
