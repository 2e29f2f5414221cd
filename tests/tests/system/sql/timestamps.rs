//! TIMESTAMP values around daylight saving time transitions, where MySQL's results depend on its plan or lose
//! the instant. The cases in which both agree are in `timestamp_time_zones.slt`.

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_tests::process::Playground;

/// Creates table `t` with a row for every minute from three hours before to seven hours after each of the two
/// transitions of Europe/Berlin in 2023, and connects in that time zone.
async fn connect_with_rows(db: &Playground) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s; SET time_zone = '+00:00'").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, at TIMESTAMP NOT NULL, UNIQUE KEY by_at (at))")
        .await?;
    for (first, start) in [(0, "2023-03-25 22:00:00"), (600, "2023-10-28 22:00:00")] {
        let row = |minute: i32| format!("({}, '{start}' + INTERVAL {minute} MINUTE)", first + minute);
        let rows: Vec<String> = (0..600).map(row).collect();
        conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(", "))).await?;
    }
    conn.query_drop("ANALYZE TABLE t; SET time_zone = 'Europe/Berlin'").await?;
    Ok(conn)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_keep_the_instant() -> Result<()> {
    const INSTANTS: &str = "SELECT UNIX_TIMESTAMP(at) FROM c ORDER BY at";
    let mut db = Playground::start()?;
    let mut conn = connect_with_rows(&db).await?;
    let expected: Vec<i64> = conn.query("SELECT UNIX_TIMESTAMP(at) FROM t ORDER BY id").await?;
    ensure!(expected.len() == 1200 && expected.windows(2).all(|pair| pair[0] < pair[1]));
    for copy in [
        "CREATE TABLE c SELECT * FROM t",
        "CREATE TABLE c LIKE t; INSERT INTO c SELECT * FROM t",
        "CREATE TABLE c LIKE t; REPLACE INTO c SELECT id, COALESCE(at, at) FROM t",
        "CREATE TEMPORARY TABLE c SELECT * FROM (SELECT * FROM t ORDER BY at LIMIT 2000) d",
        "CREATE TABLE c SELECT at FROM t UNION SELECT at FROM t",
        "CREATE TABLE c SELECT MAX(at) AS at FROM t GROUP BY t.at",
        "CREATE TABLE c SELECT a.at FROM t a JOIN t b ON a.at = b.at",
        "CREATE TABLE c SELECT id, at FROM t; ALTER TABLE c ADD UNIQUE (at)",
        "CREATE TABLE c SELECT id, at FROM t; ALTER TABLE c ADD PRIMARY KEY (at)",
        "CREATE TABLE c (id INT, at TIMESTAMP NULL, KEY (at)); INSERT INTO c (id) SELECT id FROM t;
         UPDATE c JOIN t USING (id) SET c.at = t.at",
    ] {
        conn.query_drop(copy).await?;
        ensure!(conn.query::<i64, _>(INSTANTS).await? == expected, "{copy}");
        if !copy.contains("TEMPORARY") {
            conn.query_drop("ADMIN CHECK TABLE c").await?;
        }
        conn.query_drop("DROP TABLE c").await?;
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_ranges_find_the_same_rows_as_a_scan() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = connect_with_rows(&db).await?;
    let plan: Vec<Row> =
        conn.query("EXPLAIN FORMAT=TRADITIONAL SELECT id FROM t WHERE at > '2023-10-29 08:30'").await?;
    ensure!(plan[0].get::<Option<String>, _>("type").flatten().as_deref() == Some("range"), "{plan:?}");
    let twice: Vec<i32> = conn.query("SELECT id FROM t WHERE at = '2023-10-29 02:30' ORDER BY at").await?;
    ensure!(twice == [750, 810], "{twice:?}");
    for day in ["2023-03-26", "2023-10-29"] {
        for time in ["01:59:59.5", "02:00:00", "02:30:00", "02:59:00", "03:00:00", "03:01:00"] {
            for op in ["=", "<=>", "<", "<=", ">", ">="] {
                let value = format!("{day} {time}");
                let query = |hint: &str, operand: &str| {
                    format!("SELECT id FROM t {hint} INDEX (by_at) WHERE at {op} {operand} ORDER BY id")
                };
                let scanned: Vec<i32> = conn.query(query("IGNORE", &format!("'{value}'"))).await?;
                let by_literal: Vec<i32> = conn.query(query("FORCE", &format!("'{value}'"))).await?;
                let by_param: Vec<i32> = conn.exec(query("FORCE", "?"), (value.as_str(),)).await?;
                ensure!(by_literal == scanned && by_param == scanned, "at {op} '{value}'");
            }
        }
    }
    db.stop()
}
