//! Concurrent DML and locking reads. Each row is claimed by exactly one statement, which evaluates its latest
//! version.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

fn error_code(result: &std::result::Result<(), mysql_async::Error>) -> Option<u16> {
    match result {
        Err(mysql_async::Error::Server(error)) => Some(error.code),
        _ => None,
    }
}

/// Counts the rows through an index and through a table scan.
async fn count_by_index_and_scan(
    conn: &mut Conn,
    table: &str,
    index: &str,
    column: &str,
) -> Result<(i64, i64)> {
    let by_index = format!("SELECT COUNT(*) FROM {table} FORCE INDEX ({index}) WHERE {column} > -1");
    let by_rows = format!("SELECT COUNT(*) FROM {table} IGNORE INDEX ({index}) WHERE {column} + 0 > -1");
    let by_index: Option<i64> = conn.query_first(by_index).await?;
    let by_rows: Option<i64> = conn.query_first(by_rows).await?;
    Ok((by_index.context("a count")?, by_rows.context("a count")?))
}

/// A row that a join matches twice is updated once, along with its index entry.
#[tokio::test]
async fn row_matched_twice_by_join_is_changed_once() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE j; USE j; CREATE TABLE u (id INT PRIMARY KEY, a INT, KEY (a))").await?;
    conn.query_drop("CREATE TABLE o (id INT, q INT); INSERT INTO u VALUES (1, 0), (2, 0)").await?;
    conn.query_drop("INSERT INTO o VALUES (1, 10), (1, 20), (2, 30), (2, 30)").await?;
    for in_transaction in [false, true] {
        conn.query_drop(if in_transaction { "BEGIN" } else { "DO 0" }).await?;
        conn.query_drop("UPDATE u SET a = 0").await?;
        conn.query_drop("UPDATE u JOIN o ON u.id = o.id SET u.a = o.q").await?;
        ensure!(conn.affected_rows() == 2, "{} rows changed", conn.affected_rows());
        conn.query_drop("COMMIT").await?;
        let (by_index, by_rows) = count_by_index_and_scan(&mut conn, "u", "a", "a").await?;
        ensure!((by_index, by_rows) == (2, 2), "{by_index} entries, {by_rows} rows");
    }
    conn.query_drop("DELETE u FROM u JOIN o ON u.id = o.id").await?;
    ensure!(conn.affected_rows() == 2, "{} rows deleted", conn.affected_rows());
    ensure!(count_by_index_and_scan(&mut conn, "u", "a", "a").await? == (0, 0));
    Ok(())
}

/// A statement that writes while it reads does not see its own writes (the Halloween problem), whatever the
/// transaction wrote before.
#[tokio::test]
async fn statement_does_not_see_its_own_writes() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE h; USE h; CREATE TABLE t (id INT PRIMARY KEY, k INT, KEY (k))").await?;
    let rows = |first: i64, count: i64| {
        let rows: Vec<String> = (first..first + count).map(|id| format!("({id}, {id})")).collect();
        format!("INSERT INTO t VALUES {}", rows.join(","))
    };
    conn.query_drop(rows(0, 3000)).await?;
    for (round, begin) in ["DO 0", "BEGIN"].into_iter().enumerate() {
        let before = 3000 + 2000 * round as i64;
        conn.query_drop(begin).await?;
        conn.query_drop(rows(1_000_000, 2000)).await?;
        let rows = before + 2000;
        // Every row moves ahead of the scan, once.
        conn.query_drop("UPDATE t SET k = k + 10000 WHERE k >= 0").await?;
        ensure!(conn.affected_rows() as i64 == rows, "{} rows changed", conn.affected_rows());
        conn.query_drop("UPDATE t SET id = id + 2000000 ORDER BY id DESC").await?;
        ensure!(conn.affected_rows() as i64 == rows, "{} rows moved", conn.affected_rows());
        conn.query_drop("INSERT INTO t SELECT id + 50000000, k FROM t").await?;
        ensure!(conn.affected_rows() as i64 == rows, "{} rows copied", conn.affected_rows());
        conn.query_drop("DELETE FROM t WHERE id >= 50000000").await?;
        ensure!(conn.affected_rows() as i64 == rows, "{} rows deleted", conn.affected_rows());
        conn.query_drop("COMMIT").await?;
        ensure!(count_by_index_and_scan(&mut conn, "t", "k", "k").await? == (rows, rows));
    }
    Ok(())
}

const JOBS: i64 = 60;
const WORKERS: i64 = 4;

/// Claims jobs until none is left. Returns their ids.
async fn run_worker(mut conn: Conn, worker: i64, isolation: &str, select: &str) -> Result<Vec<i64>> {
    conn.query_drop(format!("SET SESSION TRANSACTION ISOLATION LEVEL {isolation}")).await?;
    let mut done = Vec::new();
    loop {
        conn.query_drop("BEGIN").await?;
        let job: Option<i64> = conn.query_first(select).await.context("take a job")?;
        let Some(job) = job else {
            conn.query_drop("COMMIT").await?;
            return Ok(done);
        };
        conn.query_drop(format!("UPDATE jobs SET status = 'done', worker = {worker} WHERE id = {job}"))
            .await?;
        ensure!(conn.affected_rows() == 1, "job {job} was claimed twice");
        conn.query_drop("COMMIT").await?;
        done.push(job);
    }
}

/// Four workers share a queue. Each job is claimed once, and no worker gets an empty result while jobs
/// remain.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_queued_job_is_claimed_once() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE q; USE q").await?;
    let unordered = "SELECT id FROM jobs WHERE status = 'new' LIMIT 1 FOR UPDATE";
    let by_order = "SELECT id FROM jobs WHERE status = 'new' ORDER BY priority, id LIMIT 1 FOR UPDATE";
    let skipping = "SELECT id FROM jobs WHERE status = 'new' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
    for index in ["", ", KEY (status)"] {
        for isolation in ["REPEATABLE READ", "READ COMMITTED"] {
            for select in [unordered, by_order, skipping] {
                let case = format!("{select} ({isolation}{index})");
                conn.query_drop("DROP TABLE IF EXISTS jobs").await?;
                let columns = "id INT PRIMARY KEY, status VARCHAR(9), priority INT, worker INT";
                conn.query_drop(format!("CREATE TABLE jobs ({columns}{index})")).await?;
                let jobs: Vec<String> =
                    (1..=JOBS).map(|id| format!("({id}, 'new', {}, 0)", id % 7)).collect();
                conn.query_drop(format!("INSERT INTO jobs VALUES {}", jobs.join(","))).await?;
                let mut workers = Vec::new();
                for worker in 1..=WORKERS {
                    let conn = db.connect("q").await?;
                    workers
                        .push(tokio::spawn(async move { run_worker(conn, worker, isolation, select).await }));
                }
                let mut claims = BTreeMap::new();
                for worker in workers {
                    let jobs = tokio::time::timeout(Duration::from_secs(60), worker).await;
                    for job in jobs.with_context(|| format!("{case}: a worker hangs"))??? {
                        *claims.entry(job).or_insert(0) += 1;
                    }
                }
                ensure!(claims.len() as i64 == JOBS, "{case}: {} jobs done", claims.len());
                ensure!(claims.values().all(|times| *times == 1), "{case}: {claims:?}");
            }
        }
    }
    Ok(())
}

/// Locked rows cause an error, are skipped or are waited for, also in autocommit statements.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nowait_and_skip_locked_handle_locked_rows() -> Result<()> {
    let db = Playground::start()?;
    let mut holder = db.connect("").await?;
    holder
        .query_drop("CREATE DATABASE l; USE l; CREATE TABLE t (id INT PRIMARY KEY, u INT UNIQUE, v INT)")
        .await?;
    holder.query_drop("CREATE TABLE other (id INT PRIMARY KEY); INSERT INTO other VALUES (1), (2)").await?;
    holder.query_drop("INSERT INTO t VALUES (1, 10, 5), (2, 20, 5), (3, 30, 5)").await?;
    holder.query_drop("BEGIN; SELECT * FROM t WHERE id = 2 FOR UPDATE").await?;
    let mut conn = db.connect("l").await?;
    conn.query_drop("SET innodb_lock_wait_timeout = 1").await?;
    for begin in ["DO 0", "BEGIN"] {
        conn.query_drop(begin).await?;
        for (condition, free) in [("id = 2", 0), ("u = 20", 0), ("id IN (1, 2)", 1), ("v = 5", 2)] {
            let nowait =
                conn.query_drop(format!("SELECT * FROM t WHERE {condition} FOR UPDATE NOWAIT")).await;
            ensure!(error_code(&nowait) == Some(3572), "{condition}: {nowait:?}");
            let skipped = format!("SELECT id FROM t WHERE {condition} FOR UPDATE SKIP LOCKED");
            let rows: Vec<i64> = conn.query(skipped).await?;
            ensure!(rows.len() == free && !rows.contains(&2), "{condition}: {rows:?}");
            let waiting = conn.query_drop(format!("SELECT * FROM t WHERE {condition} FOR UPDATE")).await;
            ensure!(error_code(&waiting) == Some(1205), "{condition}: {waiting:?}");
        }
        // Only the tables that are named are locked.
        let sql = "SELECT t.id FROM t JOIN other ON t.id = other.id FOR UPDATE OF other NOWAIT";
        let rows: Vec<i64> = conn.query(sql).await?;
        ensure!(rows.len() == 2, "{rows:?}");
        conn.query_drop("COMMIT").await?;
    }
    holder.query_drop("COMMIT").await?;
    conn.query_drop("SELECT * FROM t FOR UPDATE NOWAIT").await?;
    // Missing keys and ranges are locked as gaps.
    holder.query_drop("BEGIN; SELECT * FROM t WHERE id = 9 FOR UPDATE").await?;
    holder.query_drop("SELECT * FROM t WHERE u = 90 FOR UPDATE").await?;
    holder.query_drop("SELECT * FROM t WHERE id > 5 FOR UPDATE").await?;
    for row in ["(9, 1, 1)", "(0, 90, 1)", "(8, 80, 1)"] {
        let waiting = conn.query_drop(format!("INSERT INTO t VALUES {row}")).await;
        ensure!(error_code(&waiting) == Some(1205), "{row}: {waiting:?}");
    }
    conn.query_drop("INSERT INTO t VALUES (0, 0, 1)").await?;
    holder.query_drop("COMMIT").await?;
    conn.query_drop("INSERT INTO t VALUES (9, 90, 1)").await?;
    Ok(())
}

/// An UPDATE that waited for a row re-evaluates its whole condition, including the part covered by an index
/// range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn condition_is_reevaluated_after_lock_wait() -> Result<()> {
    let db = Playground::start()?;
    let mut first = db.connect("").await?;
    first
        .query_drop("CREATE DATABASE w; USE w; CREATE TABLE t (id INT PRIMARY KEY, k INT, n INT, KEY (k))")
        .await?;
    for condition in ["k = 1", "k BETWEEN 0 AND 1", "id < 5 AND k = 1", "k IN (SELECT 1)"] {
        first.query_drop("DELETE FROM t; INSERT INTO t VALUES (1, 1, 0), (2, 2, 0)").await?;
        first.query_drop("BEGIN; UPDATE t SET k = 3 - k").await?;
        let mut second = db.connect("w").await?;
        let statement = format!("UPDATE t SET n = n + 1 WHERE {condition}");
        let waiting = tokio::spawn(async move {
            second.query_drop("BEGIN").await?;
            second.query_drop(statement).await?;
            second.query_drop("COMMIT").await
        });
        wait_for_update(&db).await?;
        ensure!(!waiting.is_finished(), "{condition}: the UPDATE did not wait");
        first.query_drop("COMMIT").await?;
        waiting.await??;
        let changed: Vec<i64> = first.query("SELECT id FROM t WHERE n = 1").await?;
        ensure!(changed == [2], "{condition}: {changed:?} changed");
    }
    Ok(())
}

/// Under READ COMMITTED, a row that no longer matches after its lock is acquired is unlocked again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_committed_unlocks_non_matching_rows() -> Result<()> {
    let db = Playground::start()?;
    let mut first = db.connect("").await?;
    first
        .query_drop("CREATE DATABASE f; USE f; CREATE TABLE t (id INT PRIMARY KEY, k INT, n INT, KEY (k))")
        .await?;
    first.query_drop("INSERT INTO t VALUES (1, 1, 0), (2, 1, 0), (9, 9, 0)").await?;
    first.query_drop("BEGIN; UPDATE t SET k = 3 WHERE id = 1").await?;
    let mut second = db.connect("f").await?;
    second.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await?;
    second.query_drop("BEGIN; UPDATE t SET n = 1 WHERE id = 9").await?;
    let waiting = tokio::spawn(async move {
        second.query_drop("UPDATE t SET n = 1 WHERE k = 1").await?;
        Ok::<_, mysql_async::Error>(second)
    });
    wait_for_update(&db).await?;
    ensure!(!waiting.is_finished(), "the UPDATE did not wait");
    first.query_drop("COMMIT").await?;
    let mut second = waiting.await??;
    let free: Vec<i64> = first.query("SELECT id FROM t FOR UPDATE SKIP LOCKED").await?;
    ensure!(free == [1], "{free:?} are free");
    second.query_drop("COMMIT").await?;
    let changed: Vec<i64> = first.query("SELECT id FROM t WHERE n = 1").await?;
    ensure!(changed == [2, 9], "{changed:?} changed");
    Ok(())
}

/// Several transactions can hold a shared lock on a row. A writer waits for all the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn for_share_locks_are_shared() -> Result<()> {
    let db = Playground::start()?;
    let mut first = db.connect("").await?;
    first.query_drop("CREATE DATABASE s; USE s; CREATE TABLE t (id INT PRIMARY KEY, v INT, KEY (v))").await?;
    first.query_drop("INSERT INTO t VALUES (1, 1), (2, 2)").await?;
    let mut second = db.connect("s").await?;
    let mut third = db.connect("s").await?;
    for conn in [&mut first, &mut second, &mut third] {
        conn.query_drop("SET innodb_lock_wait_timeout = 1").await?;
        conn.query_drop("BEGIN").await?;
    }
    first.query_drop("SELECT * FROM t WHERE id = 1 FOR SHARE").await?;
    second.query_drop("SELECT * FROM t WHERE v = 1 FOR SHARE NOWAIT").await?;
    let exclusive = third.query_drop("SELECT * FROM t WHERE id = 1 FOR UPDATE NOWAIT").await;
    ensure!(error_code(&exclusive) == Some(3572), "{exclusive:?}");
    let free: Vec<i64> = third.query("SELECT id FROM t FOR UPDATE SKIP LOCKED").await?;
    ensure!(free == [2], "{free:?}");
    let changed = first.query_drop("UPDATE t SET v = 5 WHERE id = 1").await;
    ensure!(error_code(&changed) == Some(1205), "{changed:?}");
    second.query_drop("COMMIT").await?;
    first.query_drop("UPDATE t SET v = 5 WHERE id = 1").await?;
    first.query_drop("COMMIT").await?;
    let row: Option<i64> = third.query_first("SELECT v FROM t WHERE id = 1 FOR SHARE").await?;
    ensure!(row == Some(5), "{row:?}");
    Ok(())
}

/// READ COMMITTED locks only existing rows, so others can insert a row that was not found. REPEATABLE READ
/// blocks the insert. An autocommit statement has the same lock wait timeout as any other.
#[tokio::test]
async fn missing_rows_are_locked_only_under_repeatable_read() -> Result<()> {
    let db = Playground::start()?;
    let mut locking = db.connect("").await?;
    let mut inserting = db.connect("").await?;
    let table = "CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT, name VARCHAR(10) UNIQUE)";
    locking.query_drop(format!("CREATE DATABASE a; USE a; {table}")).await?;
    inserting.query_drop("USE a; SET innodb_lock_wait_timeout = 1").await?;
    for (isolation, expected) in [("READ COMMITTED", None), ("REPEATABLE READ", Some(1205))] {
        locking.query_drop(format!("SET SESSION TRANSACTION ISOLATION LEVEL {isolation}")).await?;
        for (condition, column, value) in [("name = 'Ada'", "name", "'Ada'"), ("id = 77", "id", "77")] {
            locking.query_drop("BEGIN").await?;
            let row: Option<i64> =
                locking.query_first(format!("SELECT id FROM t WHERE {condition} FOR UPDATE")).await?;
            ensure!(row.is_none());
            let start = Instant::now();
            let insert = format!("INSERT INTO t ({column}) VALUES ({value})");
            let actual = error_code(&inserting.query_drop(insert).await);
            ensure!(actual == expected, "{isolation}, {condition}: {actual:?}");
            ensure!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
            locking.query_drop("ROLLBACK; DELETE FROM t").await?;
        }
    }
    Ok(())
}

/// A deadlock victim gets the error and its whole transaction is rolled back. Its last statement is not
/// retried on its own.
#[tokio::test]
async fn deadlock_victim_is_fully_rolled_back() -> Result<()> {
    let db = Playground::start()?;
    let mut a = db.connect("").await?;
    let mut b = db.connect("").await?;
    a.query_drop("CREATE DATABASE d; USE d; CREATE TABLE t (id INT PRIMARY KEY, v INT)").await?;
    a.query_drop("INSERT INTO t VALUES (1, 0), (2, 0)").await?;
    b.query_drop("USE d; SET innodb_lock_wait_timeout = 5").await?;
    a.query_drop("BEGIN; UPDATE t SET v = 10 WHERE id = 1").await?;
    b.query_drop("BEGIN; UPDATE t SET v = 20 WHERE id = 2").await?;
    let crossing = async {
        wait_for_update(&db).await?;
        anyhow::Ok(b.query_drop("UPDATE t SET v = 21 WHERE id = 1").await)
    };
    let (first, second) = tokio::join!(a.query_drop("UPDATE t SET v = 11 WHERE id = 2"), crossing);
    let codes = (error_code(&first), error_code(&second?));
    a.query_drop("COMMIT").await?;
    b.query_drop("COMMIT").await?;
    let values: Vec<i64> = a.query("SELECT v FROM t ORDER BY id").await?;
    match codes {
        (Some(1213), None) => ensure!(values == [21, 20], "{values:?}"),
        (None, Some(1213)) => ensure!(values == [10, 11], "{values:?}"),
        _ => anyhow::bail!("{codes:?}, {values:?}"),
    }
    Ok(())
}

/// Waits until an UPDATE is running, and then gives it time to finish if nothing blocks it.
async fn wait_for_update(db: &Playground) -> Result<()> {
    let mut conn = db.connect("").await?;
    let query =
        "SELECT COUNT(*) FROM information_schema.processlist WHERE command = 'Query' AND info LIKE 'UPDATE%'";
    until_async("the statement is running", async || Ok(conn.query_first(query).await? == Some(1))).await?;
    tokio::time::sleep(Duration::from_millis(150)).await;
    Ok(())
}
