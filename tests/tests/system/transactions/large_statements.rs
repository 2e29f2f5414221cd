//! Statements whose writes or intermediate results do not stay in memory.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// With this limit, a transaction spills at 16 MiB.
const CONFIG: &str = "memory-limit = '1GiB'\n";

/// Returns a statement's error number, or 0 if it succeeds.
async fn error_code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

async fn value(conn: &mut Conn, sql: &str) -> Result<String> {
    conn.query_first(sql).await?.with_context(|| format!("no row: {sql}"))
}

async fn spill_bytes(conn: &mut Conn) -> Result<u64> {
    let row: Option<(String, u64)> = conn.query_first("SHOW STATUS LIKE 'Rutile_spill_bytes'").await?;
    Ok(row.context("no status variable")?.1)
}

/// Creates and uses a database with a table `n` of the numbers from 1 to `count`.
async fn with_numbers(db: &Playground, database: &str, count: usize) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    conn.query_drop(format!("CREATE DATABASE {database}; USE {database}")).await?;
    conn.query_drop("CREATE TABLE n (i INT PRIMARY KEY)").await?;
    let numbers: Vec<String> = (1..=count).map(|i| format!("({i})")).collect();
    conn.query_drop(format!("INSERT INTO n VALUES {}", numbers.join(","))).await?;
    Ok(conn)
}

/// The model is a table with the same keys and short rows, whose statements do not spill.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_that_spill_change_the_same_rows() -> Result<()> {
    const DIGEST: &str = "SELECT CONCAT_WS(' ', COUNT(*), SUM(id), SUM(id * k), SUM(ASCII(pad)), \
        (SELECT SUM(updates) FROM counter)) FROM t";
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conns = Vec::new();
    for (database, width) in [("wide", 8000), ("narrow", 1)] {
        let mut conn = with_numbers(&db, database, 3000).await?;
        conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, k INT, pad TEXT, KEY (k))").await?;
        conn.query_drop("CREATE TABLE counter (id INT PRIMARY KEY, updates INT)").await?;
        conn.query_drop("INSERT INTO counter VALUES (1, 0)").await?;
        conn.query_drop(format!("INSERT INTO t SELECT i, i % 7, REPEAT('x', {width}) FROM n")).await?;
        conns.push(conn);
    }
    for (sql, expected_code) in [
        ("BEGIN", 0),
        ("UPDATE t SET k = k + 1", 0),
        ("SAVEPOINT s", 0),
        // The last row is a duplicate.
        ("UPDATE t SET id = IF(id = 3000, 10001, id + 10000)", 1062),
        ("REPLACE INTO t SELECT id + 1500, k * 2, UPPER(pad) FROM t", 0),
        ("INSERT INTO t SELECT i, i, '' FROM n ON DUPLICATE KEY UPDATE k = VALUES(k) + 3", 0),
        ("DELETE FROM t WHERE k % 3 = 0", 0),
        ("UPDATE t JOIN (SELECT 1 AS one UNION ALL SELECT 2) two SET k = k + 1", 0),
        ("ROLLBACK TO s", 0),
        ("COMMIT", 0),
        ("UPDATE t SET id = id + 10000", 0),
        (
            "CREATE TRIGGER counts AFTER UPDATE ON t FOR EACH ROW UPDATE counter SET updates = updates + 1 WHERE id = 1",
            0,
        ),
        ("UPDATE t SET k = k + 1", 0),
        ("ADMIN CHECK TABLE t", 0),
    ] {
        let mut outcomes = Vec::new();
        for conn in &mut conns {
            let code = error_code(conn, sql).await?;
            ensure!(code == expected_code, "{sql}: error {code}");
            outcomes.push(value(conn, DIGEST).await?);
        }
        ensure!(outcomes[0] == outcomes[1], "{sql}: {outcomes:?}");
        if sql == "SAVEPOINT s" {
            ensure!(spill_bytes(&mut conns[0]).await? > 0, "nothing was spilled");
        }
    }
    ensure!(value(&mut conns[0], "SELECT updates FROM counter").await? == "3000");
    drop(conns);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transaction_locks_the_gaps_of_its_children() -> Result<()> {
    const CHILDREN: [(&str, &str, &str); 4] = [
        ("id_cascade", "id", "CASCADE"),
        ("code_cascade", "code", "CASCADE"),
        ("id_restrict", "id", "RESTRICT"),
        ("code_restrict", "code", "RESTRICT"),
    ];
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "f", 100).await?;
    conn.query_drop("CREATE TABLE ballast (pad LONGTEXT)").await?;
    conn.query_drop("CREATE TABLE p (id INT PRIMARY KEY, code INT NOT NULL UNIQUE)").await?;
    conn.query_drop("INSERT INTO p SELECT i, i FROM n").await?;
    for (table, column, action) in CHILDREN {
        let key = format!("FOREIGN KEY (parent) REFERENCES p ({column}) ON DELETE {action}");
        conn.query_drop(format!("CREATE TABLE {table} (id INT PRIMARY KEY, parent INT, {key})")).await?;
        let parent = if action == "CASCADE" { "i" } else { "100" };
        conn.query_drop(format!("INSERT INTO {table} SELECT i, {parent} FROM n")).await?;
    }
    conn.query_drop("BEGIN").await?;
    conn.query_drop("INSERT INTO ballast VALUES (REPEAT('x', 20000000))").await?;
    conn.query_drop("DELETE FROM ballast").await?;
    // The children of several parents are searched together, and those of a single one before it is written.
    conn.query_drop("DELETE FROM p WHERE id < 90").await?;
    conn.query_drop("DELETE FROM p WHERE id = 95").await?;
    let mut other = db.connect("f").await?;
    // Without the checks, only the gap locks can hold up an insert.
    other.query_drop("SET foreign_key_checks = 0, innodb_lock_wait_timeout = 1").await?;
    for ((table, ..), parent) in CHILDREN.into_iter().zip([50, 95, 95, 50]) {
        let code = error_code(&mut other, &format!("INSERT INTO {table} VALUES (1000, {parent})")).await?;
        ensure!(code == 1205, "{table}: error {code}");
    }
    other.query_drop("SET foreign_key_checks = 1, innodb_lock_wait_timeout = DEFAULT").await?;
    ensure!(error_code(&mut conn, "DELETE FROM p WHERE id = 100").await? == 1451);
    conn.query_drop("COMMIT").await?;
    for (table, _, action) in CHILDREN {
        let code = error_code(&mut other, &format!("INSERT INTO {table} VALUES (1000, 50)")).await?;
        ensure!(code == 1452, "{table}: error {code}");
        let count = value(&mut other, &format!("SELECT COUNT(*) FROM {table}")).await?;
        let expected = if action == "CASCADE" { "10" } else { "100" };
        ensure!(count == expected, "{table} has {count} rows");
    }
    drop((conn, other));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_spills_within_the_limit_of_its_group() -> Result<()> {
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "g", 400).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, pad TEXT)").await?;
    conn.query_drop("CREATE RESOURCE GROUP small MEMORY_LIMIT = '32MiB'").await?;
    conn.query_drop("SET RESOURCE GROUP small").await?;
    conn.query_drop("BEGIN; INSERT INTO t SELECT i, REPEAT('x', 8000) FROM n").await?;
    ensure!(spill_bytes(&mut conn).await? > 0, "nothing was spilled");
    conn.query_drop("COMMIT").await?;
    ensure!(value(&mut conn, "SELECT SUM(LENGTH(pad)) FROM t").await? == "3200000");
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_statement_shows_its_progress_and_can_be_killed() -> Result<()> {
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "k", 12_000).await?;
    conn.query_drop("ALTER TABLE n ADD COLUMN pad TEXT").await?;
    conn.query_drop("SET innodb_lock_wait_timeout = 1000").await?;
    let mut other = db.connect("k").await?;
    other.query_drop("BEGIN; SELECT i FROM n WHERE i = 12000 FOR UPDATE").await?;
    let id = conn.id();
    let update =
        tokio::spawn(async move { error_code(&mut conn, "UPDATE n SET pad = REPEAT('x', 2000)").await });
    let state = format!("SELECT state FROM information_schema.processlist WHERE id = {id}");
    until_async("the statement shows its progress", async || {
        let state: Option<Option<String>> = other.query_first(&state).await?;
        Ok(state.flatten().is_some_and(|state| state.starts_with("updating: ")))
    })
    .await?;
    other.query_drop(format!("KILL QUERY {id}")).await?;
    ensure!(update.await?? == 1317);
    ensure!(value(&mut other, "SELECT COUNT(pad) FROM n FOR UPDATE").await? == "0");
    until_async("the spill files are gone", async || Ok(spill_bytes(&mut other).await? == 0)).await?;
    drop(other);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_update_waits_for_readers_of_the_entries_that_it_locks_last() -> Result<()> {
    let read = |k: u32| format!("SELECT COUNT(*) FROM t FORCE INDEX (k) WHERE k = {k} FOR SHARE");
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "p", 5000).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, k INT, pad TEXT, KEY (k))").await?;
    conn.query_drop("INSERT INTO t SELECT i, i, '' FROM n").await?;
    conn.query_drop("SET innodb_lock_wait_timeout = 1000; BEGIN").await?;
    let mut reader = db.connect("p").await?;
    // A read of a covering index locks no row.
    reader.query_drop(format!("BEGIN; {}", read(4980))).await?;
    let id = conn.id();
    let state = format!("SELECT state FROM information_schema.processlist WHERE id = {id}");
    for (ending, expected_code, sum) in
        [(format!("KILL QUERY {id}"), 1317, "12502500"), ("COMMIT".to_owned(), 0, "-12502500")]
    {
        let update = tokio::spawn(async move {
            let code = error_code(&mut conn, "UPDATE t SET k = -k, pad = REPEAT('x', 8000)").await;
            (conn, code)
        });
        until_async("the statement locks its index entries", async || {
            let state: Option<Option<String>> = reader.query_first(&state).await?;
            Ok(state.flatten().is_some_and(|state| state.starts_with("locking index entries: ")))
        })
        .await?;
        // This entry is deleted but not locked yet, so the reader precedes the update.
        ensure!(value(&mut reader, &read(4990)).await? == "1");
        reader.query_drop(&ending).await?;
        let (returned, code) = update.await?;
        conn = returned;
        ensure!(code? == expected_code, "{ending}");
        ensure!(value(&mut conn, "SELECT SUM(k) FROM t FORCE INDEX (k)").await? == sum, "{ending}");
    }
    ensure!(error_code(&mut reader, &format!("{} NOWAIT", read(5000))).await? == 3572);
    conn.query_drop("COMMIT").await?;
    ensure!(value(&mut reader, &read(5000)).await? == "0");
    reader.query_drop("ADMIN CHECK TABLE t").await?;
    drop((conn, reader));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctes_and_cursors_may_exceed_the_memory_quota() -> Result<()> {
    // 27 MB.
    const CTE: &str = "WITH RECURSIVE c (i, pad) AS \
        (SELECT 1, REPEAT('x', 30000) UNION ALL SELECT i + 1, pad FROM c WHERE i < 900)";
    const TOTAL: &str = "27405450";
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE r; USE r; CREATE TABLE t (number INT PRIMARY KEY, size INT)").await?;
    conn.query_drop(format!(
        "CREATE PROCEDURE add_up(OUT total BIGINT) BEGIN
            DECLARE fetched, expected INT DEFAULT 1;
            DECLARE filler LONGTEXT;
            DECLARE all_rows CURSOR FOR {CTE} SELECT i, pad FROM c;
            DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;
            SET total = 0;
            OPEN all_rows;
            LOOP
                FETCH all_rows INTO fetched, filler;
                SET total = total + IF(fetched = expected, fetched + LENGTH(filler), 0), expected = expected + 1;
            END LOOP;
        END"
    ))
    .await?;
    conn.query_drop("SET rutile_mem_quota_query = 16000000").await?;
    let twice = format!("{CTE} SELECT (SELECT SUM(LENGTH(pad)) FROM c) + (SELECT SUM(i) FROM c)");
    ensure!(value(&mut conn, &twice).await? == TOTAL);
    conn.query_drop(format!("INSERT INTO t {CTE} SELECT i, LENGTH(pad) FROM c")).await?;
    ensure!(value(&mut conn, "SELECT SUM(number + size) FROM t").await? == TOTAL);
    conn.query_drop("CALL add_up(@total)").await?;
    ensure!(value(&mut conn, "SELECT @total").await? == TOTAL);
    until_async("the spill files are gone", async || Ok(spill_bytes(&mut conn).await? == 0)).await?;
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_of_a_write_may_exceed_the_memory_quota() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "q", 12_000).await?;
    conn.query_drop("CREATE TABLE s (id INT PRIMARY KEY, k INT, pad VARBINARY(2000)); CREATE TABLE t LIKE s")
        .await?;
    conn.query_drop("INSERT INTO s SELECT i, i, RPAD(MD5(i), 2000, 'x') FROM n").await?;
    conn.query_drop("SET rutile_mem_quota_query = 32 << 20").await?;
    for (sql, rows) in [
        ("INSERT INTO t SELECT MIN(id), MIN(k), pad FROM s GROUP BY pad", 12_000),
        ("INSERT INTO t SELECT * FROM s UNION SELECT * FROM s ORDER BY pad", 12_000),
        ("DELETE FROM s ORDER BY pad LIMIT 11000", 11_000),
        ("DELETE FROM s WHERE NULLIF(k, 1) NOT IN (SELECT NULLIF(i + 1000, 0) FROM n)", 999),
        ("DELETE FROM s WHERE k NOT IN (SELECT NULLIF(i + 1000, 13000) FROM n)", 0),
        ("DELETE FROM s WHERE NULLIF(k, 1) NOT IN (SELECT k FROM t)", 12_000),
    ] {
        conn.query_drop("BEGIN").await?;
        conn.query_drop(sql).await.context(sql)?;
        ensure!(conn.affected_rows() == rows, "{sql}: {} rows", conn.affected_rows());
        conn.query_drop("ROLLBACK").await?;
    }
    // A bulk load shares the quota with a sort, or takes over more rows from the transaction than the quota
    // holds.
    for (quota_mib, order) in [(32, "ORDER BY pad"), (16, "")] {
        let sql = format!(
            "TRUNCATE t; SET rutile_mem_quota_query = {quota_mib} << 20; \
            INSERT INTO t SELECT i + 12000 * half, i, RPAD(MD5(i), 1000, 'x') AS pad \
            FROM n, (SELECT 0 AS half UNION ALL SELECT 1) halves {order}"
        );
        conn.query_drop(sql.as_str()).await.context(sql.clone())?;
        ensure!(value(&mut conn, "SELECT COUNT(*) FROM t").await? == "24000", "{sql}");
    }
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_xa_transaction_reads_its_own_writes_and_commits() -> Result<()> {
    const BY_INDEX: &str = "SELECT CONCAT_WS(' ', COUNT(*), SUM(k - id)) FROM t FORCE INDEX (k) WHERE k > 0";
    const SIZE: &str = "SELECT SUM(LENGTH(pad)) FROM t";
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "x", 2500).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, k INT, pad TEXT, KEY (k))").await?;
    conn.query_drop("INSERT INTO t SELECT i, i, '' FROM n").await?;
    conn.query_drop("XA START 'large'").await?;
    ensure!(value(&mut conn, BY_INDEX).await? == "2500 0");
    let mut other = db.connect("x").await?;
    other.query_drop("UPDATE t SET k = k + 10000").await?;
    // The index entries in the snapshot do not fit the written rows. The first query corrects them in the
    // overlay, which spills with the second update.
    for letter in ['a', 'b'] {
        conn.query_drop(format!("UPDATE t SET pad = REPEAT('{letter}', 8000)")).await?;
        let digest = value(&mut conn, BY_INDEX).await?;
        ensure!(digest == "2500 25000000", "{letter}: {digest}");
    }
    ensure!(spill_bytes(&mut other).await? > 0, "nothing was spilled");
    conn.query_drop("XA END 'large'; XA PREPARE 'large'").await?;
    ensure!(value(&mut other, SIZE).await? == "0");
    other.query_drop("XA COMMIT 'large'").await?;
    ensure!(value(&mut other, &format!("{SIZE} WHERE ASCII(pad) = 98")).await? == "20000000");
    other.query_drop("ADMIN CHECK TABLE t").await?;
    drop((conn, other));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spilled_temporary_table_can_be_altered_and_truncated() -> Result<()> {
    let mut db = Playground::start_configured(CONFIG)?;
    let mut conn = with_numbers(&db, "a", 3000).await?;
    conn.query_drop("CREATE TEMPORARY TABLE t (id INT PRIMARY KEY, pad TEXT)").await?;
    conn.query_drop("INSERT INTO t SELECT i, REPEAT('x', 8000) FROM n").await?;
    ensure!(spill_bytes(&mut conn).await? > 0, "nothing was spilled");
    conn.query_drop("ALTER TABLE t ADD COLUMN k INT NOT NULL DEFAULT 7, ADD KEY (k)").await?;
    let by_index = "SELECT CONCAT_WS(' ', SUM(id), SUM(LENGTH(pad))) FROM t FORCE INDEX (k) WHERE k = 7";
    let digest = value(&mut conn, by_index).await?;
    ensure!(digest == "4501500 24000000", "{digest}");
    conn.query_drop("TRUNCATE TABLE t; INSERT INTO t (id, pad) VALUES (1, 'ab')").await?;
    ensure!(value(&mut conn, by_index).await? == "1 2");
    until_async("the spill files are gone", async || Ok(spill_bytes(&mut conn).await? == 0)).await?;
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_table_stops_growing_at_the_spill_limit() -> Result<()> {
    let mut db = Playground::start_configured(&format!("{CONFIG}spill-limit = '1MiB'\n"))?;
    let mut conn = with_numbers(&db, "l", 500).await?;
    conn.query_drop("CREATE TEMPORARY TABLE t (id INT PRIMARY KEY, pad TEXT)").await?;
    let mut rows = 0;
    let code = loop {
        let insert = format!("INSERT INTO t SELECT i + {rows}, REPEAT('x', 8000) FROM n");
        match error_code(&mut conn, &insert).await? {
            0 => rows += 500,
            code => break code,
        }
        ensure!(rows < 20_000, "the table has no limit");
    };
    ensure!(code == 1114, "error {code}");
    ensure!(value(&mut conn, "SELECT COUNT(*) FROM t").await? == format!("{rows}"));
    conn.query_drop("TRUNCATE TABLE t; INSERT INTO t VALUES (1, '')").await?;
    ensure!(value(&mut conn, "SELECT COUNT(*) FROM t").await? == "1");
    drop(conn);
    db.stop()
}
