//! AUTO_RANDOM: the generated values, and their counter through explicit values and schema changes.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// The counter's bits in a signed `AUTO_RANDOM(5)` column.
const COUNTER_MASK: u64 = (1 << 58) - 1;

async fn number(conn: &mut Conn, sql: &str) -> Result<u64> {
    let number: Option<u64> = conn.query_first(sql).await?;
    number.context("no row")
}

/// Inserts a row, and returns the id in the OK packet.
async fn insert(conn: &mut Conn, table: &str) -> Result<u64> {
    conn.query_drop(format!("INSERT INTO {table} (a) VALUES (0)")).await?;
    Ok(conn.last_insert_id().unwrap_or(0))
}

async fn error_code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(mysql_async::Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_values_are_spread_and_reported() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("SET GLOBAL rutile_binlog = ON").await?;
    conn.query_drop("CREATE TABLE t (id BIGINT AUTO_RANDOM PRIMARY KEY, a INT)").await?;
    for counter in 1..=60 {
        let id = insert(&mut conn, "t").await?;
        ensure!(id & COUNTER_MASK == counter, "{id} is not number {counter}");
        ensure!(number(&mut conn, "SELECT id FROM t WHERE id = LAST_INSERT_ID()").await? == id);
    }
    ensure!(number(&mut conn, "SELECT COUNT(DISTINCT id >> 58) FROM t").await? >= 8);

    conn.query_drop("INSERT INTO t (a) VALUES (10), (11), (12)").await?;
    let first = conn.last_insert_id().unwrap_or(0);
    let ids: Vec<u64> = conn.query("SELECT id FROM t WHERE a >= 10 ORDER BY a").await?;
    ensure!(ids == [first, first + 1, first + 2], "{ids:?} do not start at {first}");

    until_async("the binary log hides the attribute from MySQL", async || {
        let events: Vec<Row> = conn.query("SHOW BINLOG EVENTS").await?;
        let mut texts = events.iter().filter_map(|event| event.get::<Option<String>, _>(5).flatten());
        Ok(texts.any(|text| text.contains("id BIGINT /*T![auto_rand] AUTO_RANDOM */ PRIMARY KEY")))
    })
    .await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counter_stays_above_the_stored_values() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id BIGINT AUTO_INCREMENT PRIMARY KEY, a INT)").await?;
    for (statements, counter) in [
        ("INSERT INTO t VALUES (7, 0); ALTER TABLE t MODIFY id BIGINT AUTO_RANDOM", 8),
        ("INSERT INTO t VALUES ((9 << 58) + 100, 1), ((31 << 58) + 50, 0), (-5, 0)", 101),
        ("UPDATE t SET id = (3 << 58) + 200 WHERE a = 1", 201),
        ("ALTER TABLE t AUTO_RANDOM_BASE = 5000", 5000),
        ("DELETE FROM t WHERE id = LAST_INSERT_ID(); ALTER TABLE t AUTO_RANDOM_BASE = 0", 202),
        ("ALTER TABLE t MODIFY a VARCHAR(10)", 203),
        ("TRUNCATE t", 1),
    ] {
        conn.query_drop(statements).await?;
        let id = insert(&mut conn, "t").await?;
        ensure!(id & COUNTER_MASK == counter, "{id} after {statements}");
    }
    conn.query_drop("SET allow_auto_random_explicit_insert = OFF").await?;
    ensure!(error_code(&mut conn, "INSERT INTO t VALUES (1000, 0)").await? == 8216);

    conn.query_drop("CREATE TABLE parted LIKE t; ALTER TABLE parted PARTITION BY HASH (id) PARTITIONS 1")
        .await?;
    conn.query_drop("CREATE TABLE wider LIKE t; ALTER TABLE wider MODIFY id BIGINT AUTO_RANDOM(6)").await?;
    ensure!(
        error_code(&mut conn, "ALTER TABLE parted EXCHANGE PARTITION p0 WITH TABLE wider").await? == 1736
    );

    conn.query_drop("CREATE TABLE copied LIKE t").await?;
    conn.query_drop(format!("ALTER TABLE copied AUTO_RANDOM_BASE = {COUNTER_MASK}")).await?;
    ensure!(error_code(&mut conn, "ALTER TABLE copied MODIFY id BIGINT AUTO_RANDOM(6)").await? == 8216);
    ensure!(insert(&mut conn, "copied").await? & COUNTER_MASK == COUNTER_MASK);
    ensure!(error_code(&mut conn, "INSERT INTO copied (a) VALUES (0)").await? == 1467);
    db.stop()
}
