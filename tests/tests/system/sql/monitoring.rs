//! Statement monitoring: the slow-query log, summaries by digest and EXPLAIN FOR CONNECTION.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// Waits until the log contains `text`, and returns the log.
async fn wait_for_log(path: &Path, text: &str) -> Result<String> {
    let mut log = String::new();
    until_async(&format!("{} has {text:?}", path.display()), async || {
        log = std::fs::read_to_string(path).unwrap_or_default();
        Ok(log.contains(text))
    })
    .await
    .map_err(|error| error.context(log.clone()))?;
    Ok(log)
}

async fn run(conn: &mut Conn, statements: &[&str]) -> Result<()> {
    for sql in statements {
        conn.query_drop(*sql).await.with_context(|| (*sql).to_owned())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_log_matches_mysql_format() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("slow.log");
    let set_log_file = format!("SET GLOBAL slow_query_log_file = '{}'", path.display());
    let setup = ["CREATE DATABASE d", "CREATE TABLE d.t (a INT PRIMARY KEY, b INT)", &set_log_file];
    run(&mut conn, &setup).await?;
    run(&mut conn, &["SET GLOBAL slow_query_log = ON", "SET long_query_time = 0", "USE d"]).await?;
    run(&mut conn, &["INSERT INTO t VALUES (1, 1), (2, 2)", "SELECT * FROM t WHERE b = 1"]).await?;
    run(&mut conn, &["CREATE USER u IDENTIFIED BY 'pw1'", "ALTER USER u IDENTIFIED BY 'pw2'"]).await?;
    run(&mut conn, &["SET PASSWORD FOR u = 'pw3'", "SELECT 'the end'"]).await?;
    let log = wait_for_log(&path, "SELECT 'the end'").await?;
    ensure!(!log.contains("pw"), "{log}");
    // Without this header format, mysqldumpslow mistakes the header for a statement.
    ensure!(log.starts_with('/') && log.contains("Unix socket: none\n"), "{log}");
    let entry = log.split("# Time: ").find(|entry| entry.contains("WHERE b = 1")).context("the SELECT")?;
    let lines: Vec<&str> = entry.lines().collect();
    let [time, user, numbers, timestamp, statement] = lines[..] else { anyhow::bail!("{entry}") };
    ensure!(time.len() == "2026-12-23T08:28:40.606946Z".len() && time.ends_with('Z'), "{entry}");
    ensure!(user.starts_with("# User@Host: root[root] @ ") && user.contains("  Id: "), "{entry}");
    ensure!(numbers.starts_with("# Query_time: 0.0"), "{entry}");
    ensure!(numbers.ends_with("  Lock_time: 0.000000 Rows_sent: 1  Rows_examined: 2"), "{entry}");
    ensure!(
        timestamp.starts_with("SET timestamp=") && statement == "SELECT * FROM t WHERE b = 1;",
        "{entry}"
    );
    ensure!(log.matches("use d;").count() == 1, "{log}");

    // Rotation: the file is renamed, and a new one begins.
    std::fs::rename(&path, dir.path().join("slow.log.1"))?;
    run(&mut conn, &["FLUSH SLOW LOGS", "SELECT 'rotated'"]).await?;
    ensure!(!wait_for_log(&path, "rotated").await?.contains("the end"));

    // An invalid path changes nothing and produces a helpful warning.
    let rejected = conn.query_drop("SET GLOBAL slow_query_log_file = '/no/such/directory/slow.log'").await;
    ensure!(rejected.is_err_and(|error| error.to_string().contains("1231")));
    let warnings: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    ensure!(warnings[0].2.contains("No such file or directory"), "{warnings:?}");
    // Deleting the log's directory does not affect statements.
    drop(dir);
    run(&mut conn, &["FLUSH SLOW LOGS"]).await.unwrap_err();
    run(&mut conn, &["SELECT 1", "SET GLOBAL log_output = 'TABLE'", "SELECT 'in the table'"]).await?;
    let table: Vec<(String, String, u64)> =
        conn.query("SELECT CONVERT(sql_text USING utf8mb4), db, rows_sent FROM mysql.slow_log WHERE sql_text LIKE 'SELECT%'").await?;
    ensure!(table == [("SELECT 'in the table'".to_owned(), "d".to_owned(), 1)], "{table:?}");
    let slow: Option<(String, u64)> = conn.query_first("SHOW GLOBAL STATUS LIKE 'Slow_queries'").await?;
    ensure!(slow.is_some_and(|(_, count)| count > 10));
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_are_summarized_by_digest() -> Result<()> {
    const SUMS: &str = "SELECT COUNT_STAR, SUM_ROWS_SENT, SUM_ROWS_EXAMINED, SUM_ERRORS, SUM_NO_INDEX_USED \
                        FROM performance_schema.events_statements_summary_by_digest \
                        WHERE SCHEMA_NAME = 'd' AND DIGEST_TEXT = ?";
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    run(&mut conn, &["CREATE DATABASE d", "USE d", "CREATE TABLE t (a INT PRIMARY KEY, b INT)"]).await?;
    run(&mut conn, &["INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)"]).await?;
    for key in 1..=6 {
        // Run as text, first uncached and then cached, and as a prepared statement.
        conn.query_drop(format!("SELECT b FROM t WHERE a = {key}")).await?;
        conn.exec_drop("SELECT b FROM t WHERE a = ?", (key,)).await?;
    }
    conn.query_drop("SELECT a FROM t WHERE b > 1").await?;
    conn.query_drop("SELECT nix FROM t").await.unwrap_err();
    let mut sums = async |digest: &str| -> Result<(u64, u64, u64, u64, u64)> {
        conn.exec_first(SUMS, (digest,)).await?.with_context(|| digest.to_owned())
    };
    ensure!(sums("SELECT `b` FROM `t` WHERE `a` = ?").await? == (12, 6, 6, 0, 0));
    ensure!(sums("SELECT `a` FROM `t` WHERE `b` > ?").await? == (1, 2, 3, 0, 1));
    ensure!(sums("SELECT `nix` FROM `t`").await?.3 == 1);
    // The query that `mysqld_exporter` runs.
    let exported: Vec<Row> = conn
        .query(
            "SELECT ifnull(SCHEMA_NAME, 'NONE') as SCHEMA_NAME, DIGEST, LEFT(DIGEST_TEXT, 120) as DIGEST_TEXT, COUNT_STAR, SUM_TIMER_WAIT, \
             SUM_LOCK_TIME, SUM_ERRORS, SUM_WARNINGS, SUM_ROWS_AFFECTED, SUM_ROWS_SENT, SUM_ROWS_EXAMINED, SUM_CREATED_TMP_DISK_TABLES, \
             SUM_CREATED_TMP_TABLES, SUM_SORT_MERGE_PASSES, SUM_SORT_ROWS, SUM_NO_INDEX_USED \
             FROM ( SELECT * FROM performance_schema.events_statements_summary_by_digest \
             WHERE SCHEMA_NAME NOT IN ('mysql', 'performance_schema', 'information_schema') \
             AND LAST_SEEN > DATE_SUB(NOW(), INTERVAL 86400 SECOND) ORDER BY LAST_SEEN DESC ) Q GROUP BY Q.SCHEMA_NAME, Q.DIGEST, \
             Q.DIGEST_TEXT, Q.COUNT_STAR, Q.SUM_TIMER_WAIT, Q.SUM_LOCK_TIME, Q.SUM_ERRORS, Q.SUM_WARNINGS, Q.SUM_ROWS_AFFECTED, \
             Q.SUM_ROWS_SENT, Q.SUM_ROWS_EXAMINED, Q.SUM_CREATED_TMP_DISK_TABLES, Q.SUM_CREATED_TMP_TABLES, Q.SUM_SORT_MERGE_PASSES, \
             Q.SUM_SORT_ROWS, Q.SUM_NO_INDEX_USED ORDER BY SUM_TIMER_WAIT DESC LIMIT 250",
        )
        .await?;
    ensure!(exported.len() > 3);
    let analysis: Vec<Row> = conn.query("SELECT * FROM sys.statement_analysis WHERE db = 'd'").await?;
    ensure!(analysis.len() > 3);
    run(&mut conn, &["TRUNCATE performance_schema.events_statements_summary_by_digest"]).await?;
    run(&mut conn, &["SELECT b FROM t WHERE a = 1"]).await?;
    let left: Vec<String> = conn
        .query("SELECT DIGEST_TEXT FROM performance_schema.events_statements_summary_by_digest ORDER BY COUNT_STAR, 1")
        .await?;
    ensure!(left.len() == 2 && left[0] == "SELECT `b` FROM `t` WHERE `a` = ?", "{left:?}");

    // An unprivileged account cannot see the summaries.
    run(&mut conn, &["CREATE USER u", "GRANT SELECT ON d.* TO u"]).await?;
    let options =
        mysql_async::OptsBuilder::from_opts(mysql_async::Opts::from_url(&db.url())?).user(Some("u"));
    let mut other = Conn::new(options).await?;
    let denied =
        other.query_drop("SELECT * FROM performance_schema.events_statements_summary_by_digest").await;
    ensure!(denied.is_err_and(|error| error.to_string().contains("1142")));
    drop((conn, other));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_for_connection_shows_running_plan() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let mut busy = db.connect("").await?;
    run(
        &mut conn,
        &["CREATE DATABASE d", "CREATE TABLE d.t (a INT PRIMARY KEY)", "INSERT INTO d.t VALUES (1)"],
    )
    .await?;
    let id = busy.id();
    let running = tokio::spawn(async move { busy.query_drop("SELECT SLEEP(60) FROM d.t").await });
    let explain = format!("EXPLAIN FORMAT=TREE FOR CONNECTION {id}");
    let mut plan: Option<String> = None;
    until_async("the statement has a plan", async || {
        plan = conn.query_first(&explain).await.ok().flatten();
        Ok(plan.is_some())
    })
    .await?;
    let plan = plan.unwrap_or_default();
    ensure!(plan.contains("scan on t"), "{plan}");
    conn.query_drop(format!("KILL {id}")).await?;
    drop(running.await?);
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waits_name_the_waiter_and_the_blocker() -> Result<()> {
    const DELETE: &str = "DELETE FROM d.t WHERE a = 1";
    let mut db = Playground::start()?;
    let mut holder = db.connect("").await?;
    let mut waiter = db.connect("").await?;
    let setup = ["CREATE USER u", "CREATE DATABASE d", "CREATE TABLE d.t (a INT PRIMARY KEY)"];
    run(&mut holder, &setup).await?;
    run(&mut holder, &["BEGIN", "INSERT INTO d.t VALUES (1)"]).await?;
    let expected = (waiter.id(), DELETE.to_owned(), holder.id());
    let waiting = tokio::spawn(async move { waiter.query_drop(DELETE).await });
    let mut observer = db.connect("").await?;
    let sql = "SELECT waiting_pid, waiting_query, blocking_pid FROM sys.innodb_lock_waits";
    let mut waits: Vec<(u32, String, u32)> = Vec::new();
    until_async("the DELETE waits", async || {
        waits = observer.query(sql).await?;
        Ok(!waits.is_empty())
    })
    .await?;
    ensure!(waits == [expected], "{waits:?}");

    let options =
        mysql_async::OptsBuilder::from_opts(mysql_async::Opts::from_url(&db.url())?).user(Some("u"));
    let mut other = Conn::new(options).await?;
    let denied = other.query_drop("SELECT * FROM performance_schema.data_lock_waits").await;
    ensure!(denied.is_err_and(|error| error.to_string().contains("1142")));

    run(&mut holder, &["COMMIT"]).await?;
    waiting.await??;
    waits = observer.query(sql).await?;
    ensure!(waits.is_empty(), "{waits:?}");
    drop((holder, observer, other));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deadlock_is_counted_and_reported() -> Result<()> {
    let mut db = Playground::start()?;
    let mut first = db.connect("").await?;
    let mut second = db.connect("").await?;
    let setup =
        ["CREATE DATABASE d", "CREATE TABLE d.t (a INT PRIMARY KEY)", "INSERT INTO d.t VALUES (1), (2)"];
    run(&mut first, &setup).await?;
    run(&mut first, &["BEGIN", "DELETE FROM d.t WHERE a = 1"]).await?;
    run(&mut second, &["BEGIN", "DELETE FROM d.t WHERE a = 2"]).await?;
    let waiting = tokio::spawn(async move { first.query_drop("DELETE FROM d.t WHERE a = 2").await });
    let sql = "SELECT trx_rows_modified FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'";
    until_async("the DELETE waits", async || Ok(second.query::<u64, _>(sql).await? == [1])).await?;
    ensure!(second.query_drop("DELETE FROM d.t WHERE a = 1").await.is_err());
    waiting.await??;

    let status: Option<(String, String, String)> = second.query_first("SHOW ENGINE INNODB STATUS").await?;
    let (_, _, text) = status.expect("one row");
    for part in ["WHERE a = 1", "WHERE a = 2", "PRIMARY of table `d`.`t`", "WE ROLL BACK TRANSACTION (2)"] {
        ensure!(text.contains(part), "{text}");
    }
    for (scope, name, expected) in [("GLOBAL", "Com_delete", 4), ("SESSION", "Com_delete", 2)] {
        let row: Option<(String, u64)> =
            second.query_first(format!("SHOW {scope} STATUS LIKE '{name}'")).await?;
        ensure!(row == Some((name.to_owned(), expected)), "{scope} {row:?}");
    }
    let waits: Option<(String, u64)> = second.query_first("SHOW STATUS LIKE 'Innodb_row_lock_waits'").await?;
    ensure!(waits.is_some_and(|(_, waits)| waits > 0));
    drop(second);
    db.stop()
}
