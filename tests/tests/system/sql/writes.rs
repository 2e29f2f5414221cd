//! AUTO_INCREMENT with several sessions and servers, the insert id of the OK packet, and the memory that
//! writes use.

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer, connect};

/// Runs a statement and returns the insert id of its OK packet.
async fn insert_id(conn: &mut Conn, sql: &str) -> Result<u64> {
    conn.query_drop(sql).await?;
    Ok(conn.last_insert_id().unwrap_or(0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_of_one_insert_are_consecutive_on_all_servers() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE w; CREATE TABLE w.t (id INT PRIMARY KEY AUTO_INCREMENT, n INT)").await?;
    let mut writers = Vec::new();
    for port in [db.ports.sql, second.port, db.ports.sql, second.port] {
        let mut conn = connect(port, "w").await?;
        writers.push(tokio::spawn(async move {
            for rows in [3u64, 14, 1500, 7, 40, 1100, 3] {
                let values: Vec<String> = (0..rows).map(|n| format!("({n})")).collect();
                let insert = format!("INSERT INTO t (n) VALUES {}", values.join(","));
                let first = insert_id(&mut conn, &insert).await?;
                let found: Option<u64> =
                    conn.query_first(format!("SELECT COUNT(*) FROM t WHERE id = {first} + n")).await?;
                ensure!(found == Some(rows), "{found:?} of {rows} rows follow id {first}");
            }
            Ok::<_, anyhow::Error>(())
        }));
    }
    for writer in writers {
        writer.await??;
    }
    drop(second);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowering_auto_increment_applies_to_all_servers() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE w; USE w; CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT)").await?;
    conn.query_drop("INSERT INTO t VALUES (1), (2), (5000)").await?;
    let mut other = connect(second.port, "w").await?;
    ensure!(insert_id(&mut other, "INSERT INTO t VALUES (NULL)").await? > 5000);
    conn.query_drop("DELETE FROM t WHERE id > 2; ALTER TABLE t AUTO_INCREMENT = 1").await?;
    let id = insert_id(&mut other, "INSERT INTO t VALUES (NULL)").await?;
    ensure!(id == 3, "the other server generated {id}");
    let id = insert_id(&mut conn, "INSERT INTO t VALUES (NULL)").await?;
    ensure!(id == 4, "the altering server generated {id}");
    drop(second);
    db.stop()
}

/// The expected ids are those of MySQL 9.7.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ok_packet_has_the_insert_id_of_mysql() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE w; USE w").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT, k INT UNIQUE, n INT)").await?;
    for (sql, expected) in [
        ("INSERT INTO t VALUES (5, 1, LAST_INSERT_ID(77))", 77),
        ("INSERT INTO t VALUES (NULL, 2, LAST_INSERT_ID(78))", 6),
        ("INSERT INTO t VALUES (-7, 3, 0)", -7i64 as u64),
        ("INSERT IGNORE INTO t VALUES (5, 2, 0)", 0),
        ("INSERT IGNORE INTO t VALUES (20, 20, 0), (5, 2, 0)", 5),
        ("INSERT IGNORE INTO t VALUES (NULL, 2, 0), (NULL, 21, 0)", 21),
        ("INSERT INTO t VALUES (200, 2, 0) ON DUPLICATE KEY UPDATE n = n + 1", 6),
        ("INSERT INTO t VALUES (200, 2, 0) ON DUPLICATE KEY UPDATE n = n", 0),
        ("INSERT INTO t VALUES (200, 2, 0) ON DUPLICATE KEY UPDATE id = LAST_INSERT_ID(id)", 6),
        ("INSERT INTO t SELECT 41, 41, 0 UNION ALL SELECT 42, 42, 0", 42),
        ("INSERT INTO t SELECT 41, 41, 0 ON DUPLICATE KEY UPDATE n = 9", 0),
        ("REPLACE INTO t VALUES (5, 1, 2)", 5),
        ("UPDATE t SET n = LAST_INSERT_ID(n + 10) WHERE id = 5", 12),
        ("UPDATE t SET n = LAST_INSERT_ID(9) WHERE id = 1000", 0),
        ("UPDATE t SET n = 1 WHERE id = 5", 0),
        ("DELETE FROM t WHERE id = LAST_INSERT_ID(41)", 0),
    ] {
        let id = insert_id(&mut conn, sql).await?;
        ensure!(id == expected, "{sql}: {id}");
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_may_exceed_the_memory_quota() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE w; USE w; CREATE TABLE n (i INT PRIMARY KEY)").await?;
    let numbers: Vec<String> = (0..8192).map(|i| format!("({i})")).collect();
    conn.query_drop(format!("INSERT INTO n VALUES {}", numbers.join(","))).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, pad LONGTEXT)").await?;
    conn.query_drop("INSERT INTO t SELECT i, REPEAT('x', 3000) FROM n").await?;
    conn.query_drop("SET rutile_mem_quota_query = 11000000").await?;
    for (sql, affected_rows) in [
        // The locks read 24 MB of duplicates.
        ("INSERT IGNORE INTO t SELECT i, '' FROM n", 0),
        // The undo log holds each version of the row.
        (
            "INSERT INTO t SELECT 1, '' FROM n ON DUPLICATE KEY UPDATE pad = CONCAT(REPEAT('y', 3000), i)",
            2 * 8192,
        ),
        // The new rows of one chunk do not fit.
        ("UPDATE t SET pad = REPEAT('z', 1000000) WHERE id < 30", 30),
    ] {
        conn.query_drop("BEGIN").await?;
        conn.query_drop(sql).await?;
        ensure!(conn.affected_rows() == affected_rows, "{sql}: {}", conn.affected_rows());
        conn.query_drop("ROLLBACK").await?;
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_through_two_aliases_keeps_the_changes_of_earlier_chunks() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop(
        "CREATE DATABASE w; USE w; CREATE TABLE t (id INT PRIMARY KEY, x INT, y INT, KEY (x, y))",
    )
    .await?;
    let rows: Vec<String> = (1..=3000).map(|id| format!("({id}, 0, 0)")).collect();
    conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    conn.query_drop("UPDATE t a JOIN t b ON b.id = 3001 - a.id SET a.x = 1, b.y = 2").await?;
    let count: Option<u64> = conn.query_first("SELECT COUNT(*) FROM t WHERE x + 0 = 1 AND y = 2").await?;
    ensure!(count == Some(3000), "{count:?}");
    conn.query_drop("ADMIN CHECK TABLE t").await?;
    db.stop()
}

/// A symbolic link in the `secure_file_priv` directory gives no access to the files outside it.
#[tokio::test]
async fn secure_file_priv_resolves_symbolic_links() -> Result<()> {
    let allowed = tempfile::tempdir()?;
    let outside = tempfile::tempdir()?;
    std::fs::write(outside.path().join("secret"), "1")?;
    std::os::unix::fs::symlink(outside.path(), allowed.path().join("link"))?;
    let directory = allowed.path().display();
    let db = Playground::start_configured(&format!("[sql]\nsecure_file_priv = \"{directory}\"\n"))?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE f; USE f; CREATE TABLE t (n INT)").await?;
    for (path, is_allowed) in [("new", true), ("link/secret", false), ("link/new", false)] {
        let statements = [
            format!("SELECT 1 INTO OUTFILE '{directory}/{path}'"),
            format!("LOAD DATA INFILE '{directory}/{path}' INTO TABLE t"),
        ];
        for statement in statements {
            let result = conn.query_drop(&statement).await;
            let is_refused = matches!(&result, Err(mysql_async::Error::Server(error)) if error.code == 1290);
            ensure!(if is_allowed { result.is_ok() } else { is_refused }, "{statement}: {result:?}");
        }
    }
    Ok(())
}
