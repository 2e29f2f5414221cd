//! Joins and aggregations return the same rows, in the same order, with and without parallel jobs.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Row};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

const OUT_OF_RANGE: u16 = 1690;
const TIMED_OUT: u16 = 3024;

/// Each kind of hash join, with either side as the build side, which is the smaller table `u`.
const HASH_JOINS: [(&str, &str); 14] = [
    ("inner join", "SELECT t.id, u.id FROM t JOIN u ON t.k = u.k"),
    ("inner join", "SELECT t.id, u.id FROM t JOIN u ON t.k <=> u.k AND t.g < u.g"),
    ("inner join", "SELECT t.id, u.s FROM t JOIN u ON t.k = u.k AND t.s = u.s"),
    ("right outer join", "SELECT t.id, u.id FROM t LEFT JOIN u ON t.k = u.k AND t.g < u.g"),
    ("left outer join", "SELECT u.id, t.id, t.s FROM u LEFT JOIN t ON t.k = u.k AND t.g < u.g"),
    ("semi join", "SELECT id FROM t WHERE EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND t.g < u.g)"),
    ("semi join", "SELECT id FROM u WHERE EXISTS (SELECT 1 FROM t WHERE u.k = t.k AND t.g < u.g)"),
    ("anti semi join", "SELECT id FROM t WHERE NOT EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND t.g < u.g)"),
    ("anti semi join", "SELECT id FROM u WHERE NOT EXISTS (SELECT 1 FROM t WHERE u.k = t.k AND t.g < u.g)"),
    ("mark join", "SELECT id, EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND t.g < u.g) FROM t"),
    ("mark join", "SELECT id, EXISTS (SELECT 1 FROM t WHERE u.k = t.k AND t.g < u.g) FROM u"),
    ("null-aware anti semi join", "SELECT id FROM u WHERE k NOT IN (SELECT g FROM t)"),
    ("null-aware anti semi join", "SELECT COUNT(*) FROM u WHERE g NOT IN (SELECT k FROM t)"),
    // The first jobs reach the limit on their output.
    ("inner join", "SELECT COUNT(*), BIT_XOR(t.id * u.id) FROM t JOIN u ON t.g = u.g AND u.id < 2000"),
];

const INDEX_JOINS: [&str; 2] = [
    "SELECT /*+ INL_JOIN(u) */ t.id, u.s FROM t JOIN u ON u.id = t.k",
    "SELECT /*+ INL_JOIN(u) */ t.id, u.s FROM t LEFT JOIN u ON u.id = t.k AND t.g < u.g",
];

/// A join, so that the stores cannot aggregate.
const JOINED: &str = "FROM t LEFT JOIN u ON t.k = u.k";
const EXACT: &str = "COUNT(*), COUNT(u.id), SUM(t.d * 2), AVG(u.d), MIN(t.s), MAX(u.s), MIN(t.d), MAX(u.id), \
    BIT_AND(t.g), BIT_OR(u.g), BIT_XOR(t.id + u.id)";
const INEXACT: &str = "SUM(t.f * 3), AVG(u.f), STDDEV_POP(t.f), VAR_SAMP(u.f), MAX(t.f)";
const COLLECTING: &str = "COUNT(DISTINCT u.s), SUM(DISTINCT t.d), MD5(GROUP_CONCAT(t.id)), \
    MD5(GROUP_CONCAT(DISTINCT u.s ORDER BY u.s DESC)), MD5(JSON_ARRAYAGG(u.id))";

/// Creates the tables `t` and `u`. Both are small enough to be scanned in key order.
async fn fill(conn: &mut Conn) -> Result<()> {
    for (table, rows, key_step) in [("t", 24_000_u32, 7_u32), ("u", 3000, 2)] {
        let columns = "id INT PRIMARY KEY, k INT, g INT, d DECIMAL(10,2), f DOUBLE, s VARCHAR(20)";
        conn.query_drop(format!("CREATE TABLE {table} ({columns})")).await?;
        let row = |id: u32| {
            let k =
                if id.is_multiple_of(101) { "NULL".to_owned() } else { (id * key_step % 2501).to_string() };
            let name = if id.is_multiple_of(3) { "Name" } else { "name" };
            format!(
                "({id}, {k}, {}, {}.25, {id}.1e{}, '{name} {}')",
                id % 47,
                id * 37 % 1000,
                id % 9,
                id % 10
            )
        };
        let rows: Vec<String> = (0..rows).map(row).collect();
        for chunk in rows.chunks(3000) {
            conn.query_drop(format!("INSERT INTO {table} VALUES {}", chunk.join(","))).await?;
        }
    }
    conn.query_drop("ANALYZE TABLE t, u").await?;
    conn.query_drop("SET group_concat_max_len = 1000000").await?;
    Ok(())
}

/// Returns the rows of a query, followed by its number of warnings and the first of them.
async fn outcome(conn: &mut Conn, query: &str, concurrency: usize) -> Result<Vec<String>> {
    conn.query_drop(format!("SET rutile_executor_concurrency = {concurrency}")).await?;
    let mut rows: Vec<Row> = conn.query(query).await.with_context(|| query.to_owned())?;
    ensure!(!rows.is_empty(), "{query} returns nothing");
    for diagnostics in ["SHOW COUNT(*) WARNINGS", "SHOW WARNINGS"] {
        let warnings: Vec<Row> = conn.query(diagnostics).await?;
        rows.extend(warnings);
    }
    Ok(rows.into_iter().map(|row| format!("{:?}", row.unwrap())).collect())
}

/// Returns the lines of EXPLAIN ANALYZE whose operators have used jobs.
async fn parallel_operators(conn: &mut Conn, query: &str) -> Result<Vec<String>> {
    let rows: Vec<Row> = conn.query(format!("EXPLAIN ANALYZE FORMAT=ROW {query}")).await?;
    let line = |row: &Row| {
        let cells: Vec<String> = (0..row.len()).filter_map(|at| row.get::<String, _>(at)).collect();
        cells.join("|")
    };
    Ok(rows.iter().map(line).filter(|line| line.contains("parallel jobs:")).collect())
}

/// Compares the outcomes, and checks that an operator with this name and description uses jobs.
async fn compare(conn: &mut Conn, query: &str, operator: &str, description: &str) -> Result<()> {
    let serial = outcome(conn, query, 1).await?;
    let parallel = outcome(conn, query, 4).await?;
    let difference = serial.iter().zip(&parallel).enumerate().find(|(_, (a, b))| a != b);
    ensure!(serial == parallel, "{query}: {} and {} rows, {difference:?}", serial.len(), parallel.len());
    let operators = parallel_operators(conn, query).await?;
    let description = format!("|{description}");
    ensure!(
        operators.iter().any(|line| line.contains(operator) && line.contains(&description)),
        "{query}: only these operators are parallel: {operators:?}"
    );
    Ok(())
}

async fn error_code(conn: &mut Conn, query: &str) -> Option<u16> {
    let rows: Result<Vec<Row>, Error> = conn.query(query).await;
    match rows {
        Err(Error::Server(error)) => Some(error.code),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parallel_jobs_change_no_result() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    fill(&mut conn).await?;

    for (kind, query) in HASH_JOINS {
        compare(&mut conn, query, "HashJoin", kind).await?;
    }
    // No row is filtered out, but the columns of the filter are dropped before the join.
    let pairs = "SELECT COUNT(*), SUM(t.d + u.d) FROM t JOIN u ON t.k = u.k AND t.g < u.g";
    let filtered = format!("{pairs} WHERE t.id > -1 AND t.f >= 0 AND u.f >= 0");
    ensure!(outcome(&mut conn, pairs, 4).await? == outcome(&mut conn, &filtered, 4).await?);
    let plan: Vec<Row> = conn.query(format!("EXPLAIN FORMAT=ROW {filtered}")).await?;
    let is_projection = |row: &Row| row.get::<String, _>(0).is_some_and(|id| id.contains("Projection"));
    ensure!(plan.iter().filter(|row| is_projection(row)).count() >= 2, "{plan:?}");
    // The joins that output only one side, and perhaps a mark. `$` is a condition on `t` that all rows
    // satisfy.
    for template in [
        "SELECT s, EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND t.g < u.g) FROM t WHERE $",
        "SELECT s FROM t WHERE $ AND NOT EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND t.g < u.g)",
        "SELECT s FROM u WHERE EXISTS (SELECT 1 FROM t WHERE $ AND u.k = t.k AND t.g < u.g)",
        "SELECT s FROM u WHERE k NOT IN (SELECT g FROM t WHERE $)",
    ] {
        let mut plain = outcome(&mut conn, &template.replace('$', "TRUE"), 4).await?;
        let mut pruned =
            outcome(&mut conn, &template.replace('$', "t.id >= 0 AND t.d >= 0 AND t.f >= 0"), 4).await?;
        plain.sort();
        pruned.sort();
        ensure!(plain == pruned, "{template}");
    }
    for query in INDEX_JOINS {
        compare(&mut conn, query, "IndexJoin", "").await?;
    }
    // One group, few groups whose keys differ in case, and many groups.
    for group in ["", "GROUP BY t.s, t.g % 3", "GROUP BY t.id DIV 2"] {
        for calls in [EXACT, INEXACT, COLLECTING] {
            compare(&mut conn, &format!("SELECT {calls} {JOINED} {group}"), "HashAgg", "").await?;
        }
    }
    compare(&mut conn, &format!("SELECT DISTINCT t.s, u.s {JOINED}"), "HashAgg", "").await?;
    compare(&mut conn, &format!("SELECT t.id {JOINED} WHERE IFNULL(u.g, 0) < t.g"), "Selection", "").await?;
    // Each row gets the same number of a seeded sequence.
    compare(&mut conn, &format!("SELECT IFNULL(u.id, 0) + t.id + RAND(1) {JOINED}"), "HashJoin", "").await?;
    // Ties keep their order.
    let page = format!("SELECT t.id, u.id {JOINED} ORDER BY u.g + t.g LIMIT 9000, 50");
    compare(&mut conn, &page, "HashJoin", "").await?;
    // Each row raises a warning that quotes its value, and the sample of an aggregation raises none.
    let warns = "CAST(CONCAT(t.id, 'x', IFNULL(u.g, 0)) AS SIGNED)";
    compare(&mut conn, &format!("SELECT {warns} {JOINED}"), "Projection", "").await?;
    compare(&mut conn, &format!("SELECT SUM({warns}) {JOINED} GROUP BY t.g"), "HashAgg", "").await?;

    let join = "SELECT t.id, u.id FROM t JOIN u ON t.k = u.k";
    for query in [
        format!("{join} LIMIT 10"),
        "SELECT @n := t.id + u.id FROM t JOIN u ON t.k = u.k".to_owned(),
        "SELECT COUNT(*) FROM t JOIN u ON t.k = u.k WHERE t.id < 500".to_owned(),
    ] {
        let operators = parallel_operators(&mut conn, &query).await?;
        ensure!(operators.is_empty(), "{query}: {operators:?}");
    }

    // A job's error or a timeout ends the statement and all its jobs.
    let overflow = format!("SELECT SUM(9223372036854755807 + t.id + IFNULL(u.g, 0)) {JOINED}");
    ensure!(error_code(&mut conn, &overflow).await == Some(OUT_OF_RANGE));
    let endless = "SELECT /*+ MAX_EXECUTION_TIME(200) */ SUM(a.id + b.id + c.id) \
        FROM t a JOIN t b ON a.g = b.g JOIN t c ON b.g = c.g";
    ensure!(error_code(&mut conn, endless).await == Some(TIMED_OUT));
    until_async("no memory is charged", async || {
        let status: Option<(String, u64)> =
            conn.query_first("SHOW STATUS LIKE 'Rutile_memory_used_bytes'").await?;
        Ok(status.is_some_and(|(_, bytes)| bytes < 1 << 20))
    })
    .await?;

    // With little memory, the same join runs without jobs.
    conn.query_drop("SET rutile_mem_quota_query = 16000000").await?;
    ensure!(parallel_operators(&mut conn, join).await?.is_empty());
    drop(conn);
    db.stop()
}
