//! Queries that need few rows of a large table examine few rows.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;

const SETUP: [&str; 11] = [
    "CREATE DATABASE d",
    "USE d",
    "CREATE TABLE digit (d INT PRIMARY KEY)",
    "INSERT INTO digit VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9)",
    "CREATE TABLE p (id INT PRIMARY KEY, c INT, shop INT, placed INT, coupon INT, ref VARCHAR(20), \
     KEY (c), KEY by_shop (shop, placed), KEY (placed), KEY (coupon), KEY (ref(8)))",
    "INSERT INTO p SELECT n, n % 2000, n % 3, n, n DIV 2, n FROM \
     (SELECT 1 + a.d + 10 * b.d + 100 * c.d + 1000 * e.d AS n FROM digit a, digit b, digit c, digit e) seq",
    "CREATE TABLE r (sensor INT, at INT, val INT, PRIMARY KEY (sensor, at))",
    "INSERT INTO r SELECT shop, id, c FROM p",
    "CREATE TABLE job (id INT PRIMARY KEY, state ENUM('new', 'done', 'failed'), \
     flags SET('b', 'a', 'c', 'd', 'e', 'f', 'g'), KEY (flags), KEY (state, flags))",
    "INSERT INTO job SELECT id, 1 + id % 3, id % 128 FROM p",
    "ANALYZE TABLE digit, p, r, job",
];

/// Queries over tables of 10,000 rows, each with the number of rows in its result.
const QUERIES: [(&str, usize); 24] = [
    ("SELECT DISTINCT shop FROM p", 3),
    ("SELECT DISTINCT val FROM r LIMIT 3", 3),
    ("SELECT sensor, MAX(at) FROM r GROUP BY sensor", 3),
    ("SELECT val FROM r WHERE at = 500", 1),
    ("SELECT MIN(placed), MAX(placed) FROM p", 1),
    ("SELECT d FROM digit WHERE EXISTS (SELECT 1 FROM r WHERE sensor = d)", 3),
    ("SELECT (SELECT MAX(at) FROM r WHERE sensor = d) FROM digit WHERE d < 4", 4),
    (
        "SELECT d FROM digit WHERE d < 3 AND EXISTS (SELECT 1 FROM p JOIN p o ON o.id = p.coupon WHERE p.c = d)",
        3,
    ),
    ("SELECT p.id, o.ref FROM p JOIN p o ON o.id = p.coupon ORDER BY p.placed DESC LIMIT 3", 3),
    ("SELECT c, COUNT(*) FROM p GROUP BY c ORDER BY c LIMIT 3", 3),
    ("SELECT p.id, COUNT(*) FROM p JOIN p o ON o.c = p.c GROUP BY p.id ORDER BY p.placed DESC LIMIT 3", 3),
    ("SELECT p.id FROM digit JOIN p ON p.id BETWEEN d + 1 AND d + 2", 20),
    ("SELECT p.id FROM digit JOIN p ON p.c = d OR p.coupon = d WHERE d > 7", 14),
    ("SELECT p.id FROM digit JOIN p ON p.c <=> d", 50),
    ("SELECT o.c FROM p JOIN p o ON o.id = p.ref WHERE p.id < 4", 3),
    ("SELECT o.c FROM p JOIN p o ON o.ref = p.ref WHERE p.id < 4", 3),
    ("SELECT ref FROM p WHERE 7 IS NULL OR c = 7", 5),
    ("SELECT id FROM p WHERE id < 4 AND (c, coupon) NOT IN (SELECT coupon, c FROM p)", 3),
    ("SELECT o.id FROM job j JOIN job o ON o.flags = j.flags WHERE j.id IN (3, 128)", 157),
    ("SELECT o.id FROM job j JOIN job o ON o.flags = CONCAT(j.flags) WHERE j.id IN (3, 128)", 157),
    ("SELECT id FROM job WHERE flags BETWEEN 'a' AND 'a'", 79),
    ("SELECT id FROM job WHERE flags BETWEEN 2 AND 2", 79),
    ("SELECT job.id FROM digit JOIN job ON job.flags = d WHERE d IN (0, 3)", 157),
    ("SELECT o.id FROM job j JOIN job o ON o.state = j.state AND o.flags = j.flags WHERE j.id IN (1, 2)", 54),
];

/// A tenth of a table.
const EXAMINED_ROWS_MAX: u64 = 1000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selective_queries_do_not_scan_their_tables() -> Result<()> {
    const EXAMINED: &str = "SELECT CAST(SUM(SUM_ROWS_EXAMINED) AS UNSIGNED) \
                            FROM performance_schema.events_statements_summary_by_digest \
                            WHERE SCHEMA_NAME = 'd' AND DIGEST_TEXT NOT LIKE '%performance_schema%'";
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for statement in SETUP {
        conn.query_drop(statement).await?;
    }
    let mut total: u64 = conn.query_first(EXAMINED).await?.context("a sum")?;
    for (query, expected) in QUERIES {
        let rows: Vec<mysql_async::Row> = conn.query(query).await?;
        ensure!(rows.len() == expected, "{query} returned {} rows", rows.len());
        let before = total;
        total = conn.query_first(EXAMINED).await?.context("a sum")?;
        let examined = total - before;
        ensure!((1..=EXAMINED_ROWS_MAX).contains(&examined), "{query} examined {examined} rows");
    }
    // A skip scan would read the same rows, but not in the coprocessor.
    let sorted = "EXPLAIN FORMAT=ROW SELECT at FROM r WHERE sensor IN (0, 1, 2) AND at > 5 ORDER BY val";
    let plan = format!("{:?}", conn.query::<(String, String, String, String, String), _>(sorted).await?);
    ensure!(!plan.contains("skip by"), "{plan}");
    drop(conn);
    db.stop()
}
