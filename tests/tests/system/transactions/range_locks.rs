//! The rows and gaps that each kind of statement locks. The expected locks are InnoDB's, apart from its wider
//! gaps, which no probe touches.

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

const SETUP: &str = "CREATE TABLE t (id INT PRIMARY KEY, u INT UNIQUE, k INT, v INT, KEY (k));
    INSERT INTO t VALUES (10, 10, 1, 0), (20, 20, 1, 1), (30, 30, 2, 0), (40, 40, 3, 1);
    CREATE TABLE s (id INT PRIMARY KEY, t_id INT); INSERT INTO s VALUES (1, 20), (2, 40);
    CREATE VIEW merged AS SELECT t.id FROM t LEFT JOIN s ON t_id = t.id;
    CREATE ALGORITHM = TEMPTABLE VIEW materialized AS SELECT * FROM t;
    CREATE TABLE copy (id INT PRIMARY KEY)";

const RR: &str = "REPEATABLE READ";
const RC: &str = "READ COMMITTED";

/// An isolation level, a statement, the rows of `t` that it leaves locked, and a row whose INSERT waits or
/// not.
type Case = (&'static str, &'static str, &'static [i64], &'static str, bool);

#[rustfmt::skip]
const CASES: &[Case] = &[
    (RR, "SELECT * FROM t WHERE id = 20 FOR UPDATE", &[20], "19, 19, 9, 0", false),
    (RR, "SELECT * FROM t WHERE id = 25 FOR UPDATE", &[], "25, 25, 9, 0", true),
    (RC, "SELECT * FROM t WHERE id = 25 FOR UPDATE", &[], "25, 25, 9, 0", false),
    (RR, "SELECT * FROM t WHERE u IN (20, 25) FOR SHARE", &[20], "5, 25, 9, 0", true),
    (RR, "SELECT * FROM t WHERE id > 25 AND v = 1 FOR UPDATE", &[30, 40], "50, 50, 9, 0", true),
    (RC, "SELECT * FROM t WHERE id > 25 AND v = 1 FOR UPDATE", &[40], "50, 50, 9, 0", false),
    (RR, "SELECT * FROM t WHERE v = 1 ORDER BY id LIMIT 1 FOR UPDATE", &[10, 20], "25, 25, 9, 0", false),
    (RR, "SELECT * FROM t ORDER BY id DESC LIMIT 1, 1 FOR UPDATE", &[30, 40], "35, 35, 9, 0", true),
    (RR, "SELECT id FROM t FORCE INDEX (k) WHERE k = 1 FOR UPDATE", &[10, 20], "15, 15, 1, 0", true),
    (RR, "SELECT id FROM t FORCE INDEX (k) WHERE k = 1 FOR SHARE", &[], "15, 15, 1, 0", true),
    (RR, "SELECT * FROM s STRAIGHT_JOIN t ON t.id = t_id LIMIT 1 FOR UPDATE", &[20], "50, 50, 9, 0", false),
    (RR, "UPDATE t FORCE INDEX (k) SET v = 5 WHERE k = 1 AND v = 1", &[10, 20], "15, 15, 1, 0", true),
    (RC, "UPDATE t FORCE INDEX (k) SET v = 5 WHERE k = 1 AND v = 1", &[20], "15, 15, 1, 0", false),
    (RR, "DELETE FROM t WHERE v = 0 ORDER BY id LIMIT 2", &[10, 20, 30], "35, 35, 9, 0", false),
    (RR, "UPDATE t SET u = 10 WHERE id >= 20", &[20], "50, 50, 9, 0", false),
    (RR, "INSERT INTO copy SELECT id + v FROM t", &[10, 20, 30, 40], "50, 50, 9, 0", true),
    (RR, "INSERT INTO copy SELECT v FROM t", &[10, 20, 30], "50, 50, 9, 0", false),
    (RR, "SELECT * FROM t FORCE INDEX (k) WHERE k > 0 AND k % 2 = 0 FOR UPDATE", &[30], "15, 15, 1, 0", true),
    (RC, "INSERT INTO copy SELECT id + v FROM t", &[], "50, 50, 9, 0", false),
    (RC, "INSERT IGNORE INTO t VALUES (10, 30, 0, 0), (5, 20, 0, 0)", &[10], "5, 5, 9, 0", false),
    (RC, "INSERT INTO t VALUES (5, 20, 0, 0) ON DUPLICATE KEY UPDATE v = v", &[20], "5, 5, 9, 0", false),
    (RC, "INSERT INTO t VALUES (5, 5, 0, 0), (10, 6, 0, 0), (20, 7, 0, 0)", &[10], "5, 5, 9, 0", false),
    (RR, "SAVEPOINT a; DELETE FROM t; ROLLBACK TO a", &[], "50, 50, 9, 0", false),
    (RC, "DELETE FROM s; SAVEPOINT a; REPLACE t VALUES (5, 20, 0, 0); ROLLBACK TO a", &[20], "5, 5, 9, 0", false),
    (RR, "SELECT * FROM merged WHERE id = 20 FOR UPDATE OF merged", &[20], "50, 50, 9, 0", false),
    (RR, "SELECT * FROM materialized, (SELECT * FROM t) d FOR UPDATE", &[], "50, 50, 9, 0", false),
    (RC, "SET @v = EXISTS (SELECT * FROM t WHERE id > 15)", &[20], "50, 50, 9, 0", false),
    (RR, "UPDATE t SET v = 5 WHERE id IN (SELECT t_id FROM s)", &[20, 40], "50, 50, 9, 0", false),
    (RC, "UPDATE t JOIN s ON t.id = t_id SET t_id = v WHERE s.id = 1", &[20], "50, 50, 9, 0", false),
    (RR, "SELECT * FROM t WHERE k = 1 ORDER BY id LIMIT 1 FOR UPDATE", &[10], "50, 50, 9, 0", false),
    ("SERIALIZABLE", "SELECT SUM(v) FROM t", &[10, 20, 30, 40], "50, 50, 9, 0", true),
];

fn error_code(result: mysql_async::Result<()>) -> Result<Option<u16>> {
    match result {
        Ok(()) => Ok(None),
        Err(mysql_async::Error::Server(error)) => Ok(Some(error.code)),
        Err(error) => Err(error.into()),
    }
}

/// Returns the committed rows of `t` that another transaction has locked.
async fn locked_rows(conn: &mut Conn) -> Result<Vec<i64>> {
    let mut rows: Vec<i64> = conn.query("SELECT id FROM t ORDER BY id").await?;
    let free: Vec<i64> = conn.query("SELECT id FROM t FORCE INDEX (PRIMARY) FOR UPDATE SKIP LOCKED").await?;
    rows.retain(|id| !free.contains(id));
    Ok(rows)
}

async fn check(db: &Playground, database: String, case: Case) -> Result<()> {
    let (isolation, statement, expected, row, waits) = case;
    let mut holder = db.connect(&database).await?;
    let mut other = db.connect(&database).await?;
    holder.query_drop(format!("SET TRANSACTION ISOLATION LEVEL {isolation}; BEGIN")).await?;
    let code = error_code(holder.query_drop(statement).await)?;
    ensure!(matches!(code, None | Some(1062)), "{statement} ({isolation}): error {code:?}");
    let locked = locked_rows(&mut other).await?;
    ensure!(locked == expected, "{statement} ({isolation}) locks {locked:?}");
    other.query_drop("SET innodb_lock_wait_timeout = 1").await?;
    let code = error_code(other.query_drop(format!("INSERT INTO t VALUES ({row})")).await)?;
    ensure!(code == waits.then_some(1205), "{statement} ({isolation}), then ({row}): error {code:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_lock_what_innodb_locks() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for number in 0..CASES.len() {
        conn.query_drop(format!("CREATE DATABASE d{number}; USE d{number}; {SETUP}")).await?;
    }
    let checks = CASES.iter().enumerate().map(|(number, case)| check(&db, format!("d{number}"), *case));
    try_join_all(checks).await?;
    Ok(())
}

/// An UPDATE that waits to insert an index entry holds the rows before it and none after it. It changes each
/// row once and reports each warning once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_update_holds_no_later_row() -> Result<()> {
    let db = Playground::start()?;
    let mut holder = db.connect("").await?;
    holder.query_drop(format!("CREATE DATABASE d; USE d; {SETUP}")).await?;
    holder.query_drop("BEGIN; SELECT id FROM t FORCE INDEX (k) WHERE k = 130 FOR SHARE").await?;
    let mut updater = db.connect("d").await?;
    let mut other = db.connect("d").await?;
    let update = tokio::spawn(async move {
        updater.query_drop("UPDATE IGNORE t SET k = id + 100, v = v + CONCAT(id DIV id, 'x')").await?;
        anyhow::Ok((updater.affected_rows(), updater.get_warnings()))
    });
    until_async("the UPDATE waits at its third row", async || {
        Ok(locked_rows(&mut other).await? == [10, 20, 30])
    })
    .await?;
    holder.query_drop("COMMIT").await?;
    let outcome = update.await??;
    ensure!(outcome == (4, 4), "{outcome:?}");
    let values: Vec<i64> = other.query("SELECT v FROM t ORDER BY id").await?;
    ensure!(values == [1, 2, 1, 2], "{values:?}");
    Ok(())
}

/// Under READ COMMITTED, an UPDATE passes locked rows whose committed version does not match. A DELETE waits.
#[tokio::test]
async fn read_committed_update_is_semi_consistent() -> Result<()> {
    let db = Playground::start()?;
    let mut holder = db.connect("").await?;
    holder.query_drop(format!("CREATE DATABASE d; USE d; {SETUP}")).await?;
    holder.query_drop("BEGIN; UPDATE t SET v = 1 WHERE id = 10; INSERT INTO t VALUES (25, 25, 9, 1)").await?;
    let mut conn = db.connect("d").await?;
    conn.query_drop("SET transaction_isolation = 'READ-COMMITTED', innodb_lock_wait_timeout = 1").await?;
    conn.query_drop("UPDATE t SET v = 2 WHERE v = 1").await?;
    ensure!(conn.affected_rows() == 2, "{} rows changed", conn.affected_rows());
    for statement in ["UPDATE t SET v = 3 WHERE v = 0", "DELETE FROM t WHERE v = 7"] {
        let code = error_code(conn.query_drop(statement).await)?;
        ensure!(code == Some(1205), "{statement}: error {code:?}");
    }
    Ok(())
}

/// An autocommit INSERT that has to wait keeps the AUTO_INCREMENT value of its optimistic attempt, and a long
/// scan that turns to the coprocessor still locks its whole range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insert_behind_long_scan_keeps_its_id() -> Result<()> {
    let db = Playground::start()?;
    let mut holder = db.connect("").await?;
    holder
        .query_drop("CREATE DATABASE d; USE d; CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT, v INT)")
        .await?;
    holder.query_drop(format!("INSERT INTO t (v) VALUES {}", vec!["(0)"; 3000].join(","))).await?;
    holder.query_drop("BEGIN; UPDATE t SET v = 1 WHERE id % 1000 = 0").await?;
    ensure!(holder.affected_rows() == 3, "{} rows changed", holder.affected_rows());
    let mut inserter = db.connect("d").await?;
    let mut other = db.connect("d").await?;
    ensure!(locked_rows(&mut other).await?.len() == 3000);
    let retries = async |conn: &mut Conn| {
        let row: Option<(String, u64)> =
            conn.query_first("SHOW GLOBAL STATUS LIKE 'Rutile_statement_retries'").await?;
        row.map(|(_, count)| count).context("a retry counter")
    };
    let before = retries(&mut other).await?;
    let insert = tokio::spawn(async move {
        inserter.query_drop("INSERT INTO t (v) VALUES (2)").await?;
        anyhow::Ok(inserter.last_insert_id())
    });
    until_async("the INSERT is retried", async || Ok(retries(&mut other).await? > before)).await?;
    holder.query_drop("COMMIT").await?;
    let id = insert.await??;
    ensure!(id == Some(3001), "{id:?}");
    Ok(())
}
