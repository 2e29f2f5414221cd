//! Resource limits. A statement that is too large, too deep or too slow fails without affecting the server.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Value};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer};
use rutile_tests::wait::until_async;

const TOO_DEEP: u16 = 1436;
const INTERRUPTED: u16 = 1317;
const TIMED_OUT: u16 = 3024;
const OUT_OF_MEMORY: u16 = 8175;
const LOCK_LOST: u16 = 1213;
const SPILL_LIMIT_REACHED: u16 = 1114;

/// Returns a statement's error number, or 0 if it succeeds.
async fn error_code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(Error::Server(error)) => Ok(error.code),
        Err(other) => bail!("{}: {other}", &sql[..sql.len().min(80)]),
    }
}

async fn query_value(conn: &mut Conn, sql: &str) -> Result<Value> {
    match conn.query_first::<mysql_async::Row, _>(sql).await {
        Ok(row) => Ok(row.and_then(|row| row.get(0)).unwrap_or(Value::NULL)),
        Err(error) => bail!("{}: {error}", &sql[..sql.len().min(80)]),
    }
}

fn text(value: &str) -> Value {
    Value::Bytes(value.as_bytes().to_vec())
}

/// Repeats `step` `times` times, joined by `operator`.
fn chain(operator: &str, step: &str, times: usize) -> String {
    vec![step; times].join(operator)
}

#[tokio::test(flavor = "multi_thread")]
async fn function_result_size_is_limited() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for call in [
        "CAST('a' AS BINARY(4294967294))",
        "REPEAT('a', 100000000)",
        "REPEAT('abc', 9223372036854775807)",
        "RPAD('a', 4294967294, 'b')",
        "LPAD('a', 16777217, 'b')",
        "SPACE(4294967294)",
        "CONCAT_WS(',', REPEAT('a', 60000000), REPEAT('a', 60000000))",
        "INSERT(REPEAT('a', 60000000), 2, 1, REPEAT('a', 60000000))",
        "REPLACE(REPEAT('a', 60000000), 'a', REPEAT('b', 60000000))",
        "EXPORT_SET(5, REPEAT('a', 60000000), 'b', ',', 64)",
        "TO_BASE64(REPEAT('a', 60000000))",
        "QUOTE(REPEAT('a', 67108864))",
    ] {
        ensure!(query_value(&mut conn, &format!("SELECT {call} IS NULL")).await? == text("1"), "{call}");
        let warnings: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
        ensure!(warnings.len() == 1 && warnings[0].1 == 1301, "{call}: {warnings:?}");
    }
    let regexp = "SELECT REGEXP_REPLACE(REPEAT('a', 60000), 'a', REPEAT('b', 10000))";
    ensure!(error_code(&mut conn, regexp).await? == 3684);
    // Each result fits on its own, but not all together. Rows are computed in batches.
    let many = format!("SELECT {}", chain(", ", "REPEAT('a', 60000000)", 100));
    ensure!(error_code(&mut conn, &many).await? == OUT_OF_MEMORY);
    let hex = format!("SELECT LENGTH({}'a'{})", "HEX(".repeat(40), ")".repeat(40));
    ensure!(error_code(&mut conn, &hex).await? == OUT_OF_MEMORY);
    conn.query_drop("CREATE DATABASE b").await?;
    conn.query_drop("CREATE TABLE b.t (a INT)").await?;
    conn.query_drop(format!("INSERT INTO b.t VALUES {}", chain(",", "(1)", 200))).await?;
    let long = "SELECT SUM(LENGTH(long_text)) FROM (SELECT REPEAT(a, 20000000) long_text FROM b.t) u";
    ensure!(query_value(&mut conn, long).await? == text("4000000000"));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn deep_and_long_statements_succeed_or_are_rejected() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b").await?;
    conn.query_drop("CREATE TABLE b.t (a INT PRIMARY KEY, c VARCHAR(20), KEY (c))").await?;
    conn.query_drop("INSERT INTO b.t VALUES (1, 'x'), (2, 'y')").await?;
    let sum = chain("+", "1", 1500);
    let from_table = |condition: &str| format!("SELECT COUNT(*) FROM b.t WHERE {condition}");
    let numbers: Vec<String> = (0..10_000).map(|n| n.to_string()).collect();
    for (sql, expected) in [
        (format!("SELECT {sum}"), "1500"),
        (from_table(&format!("a + {sum} = 1502")), "1"),
        (format!("SELECT {}1{}", "ABS(".repeat(2000), ")".repeat(2000)), "1"),
        (format!("SELECT {}1{}", "(".repeat(2000), ")".repeat(2000)), "1"),
        (format!("SELECT {}1", "NOT ".repeat(2000)), "1"),
        (from_table(&chain(" AND ", "a > 0", 100_000)), "2"),
        (from_table(&chain(" OR ", "a = 2", 100_000)), "1"),
        (from_table(&format!("a IN ({})", numbers.join(","))), "2"),
        (from_table(&format!("c IN ('x', {})", chain(",", "'z'", 10_000))), "1"),
        (format!("SELECT {}", chain(",", "1", 4096)), "1"),
        (format!("SELECT SUM(n) FROM ({}) u", chain(" UNION ALL ", "SELECT 1 n", 1000)), "1000"),
    ] {
        let start = Instant::now();
        ensure!(query_value(&mut conn, &sql).await? == text(expected), "{}", &sql[..80]);
        ensure!(start.elapsed() < Duration::from_secs(20), "{:?}: {}", start.elapsed(), &sql[..80]);
    }
    // Run the same expression as a prepared statement and through EXECUTE.
    let prepared: Option<i64> = conn.exec_first(format!("SELECT ? + {sum}"), (1,)).await?;
    ensure!(prepared == Some(1501), "{prepared:?}");
    conn.query_drop(format!("PREPARE s FROM 'SELECT {sum}'")).await?;
    ensure!(query_value(&mut conn, "EXECUTE s").await? == text("1500"));
    for (open, close) in [("1+", ""), ("ABS(", ")"), ("-", ""), ("(", ")"), ("CASE WHEN ", " THEN 1 END")] {
        let deep = format!("SELECT {}1{}", open.repeat(50_000), close.repeat(50_000));
        ensure!(error_code(&mut conn, &deep).await? == TOO_DEEP, "{open}");
    }
    // 16 MB in one value, and in many.
    conn.query_drop("CREATE TABLE b.long_texts (a INT PRIMARY KEY, c LONGTEXT)").await?;
    conn.query_drop(format!("INSERT INTO b.long_texts VALUES (1, '{}')", "x".repeat(5 << 20))).await?;
    let long = format!("SELECT LENGTH('{}')", "x".repeat(16 << 20));
    ensure!(query_value(&mut conn, &long).await? == text("16777216"));
    let rows: Vec<String> = (0..400_000).map(|n| format!("({n}, '{n:030}')")).collect();
    let rows = format!("SELECT COUNT(*) FROM (VALUES {}) u", rows.join(",").replace('(', "ROW("));
    ensure!(rows.len() > 16 << 20);
    ensure!(query_value(&mut conn, &rows).await? == text("400000"));
    db.stop()
}

/// The parser limits one statement's text. Views, lists and function arguments nest without it.
#[tokio::test(flavor = "multi_thread")]
async fn nesting_outside_the_syntax_tree_is_limited() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; USE b; CREATE TABLE t (a INT); INSERT INTO t VALUES (1)").await?;
    let sum = chain("+", "a", 1000);
    conn.query_drop(format!("CREATE VIEW v AS SELECT {sum} AS a FROM t")).await?;
    ensure!(query_value(&mut conn, "SELECT * FROM v WHERE a > 0").await? == text("1000"));
    let doubled =
        format!("SELECT {}a{} FROM t", "CASE ".repeat(60), " WHEN 1 THEN 2 WHEN 2 THEN 1 END".repeat(60));
    conn.query_drop("SET rutile_mem_quota_query = 64000000").await?;
    for (sql, code) in [
        (format!("SELECT (SELECT a FROM v) + {} FROM t", chain("+", "a", 2400)), TOO_DEEP),
        (chain(" INTERSECT ", "SELECT a FROM t", 2400), TOO_DEEP),
        (doubled, OUT_OF_MEMORY),
        (format!("CREATE TABLE wide ({})", chain(", ", "c INT", 30_000)), 1117),
        ("SELECT EXTRACTVALUE('<a/>', REPEAT('/a', 1000000))".to_owned(), 1105),
        ("SELECT JSON_EXTRACT('1', CONCAT('$', REPEAT('[0]', 1000000)))".to_owned(), 3143),
    ] {
        let actual = error_code(&mut conn, &sql).await?;
        ensure!(actual == code, "error {actual}: {}", &sql[..40]);
    }
    db.stop()
}

/// Creates a table with 2^17 rows of 100 bytes.
async fn fill(conn: &mut Conn) -> Result<()> {
    conn.query_drop("CREATE DATABASE b").await?;
    conn.query_drop("CREATE TABLE b.t (a INT PRIMARY KEY AUTO_INCREMENT, c VARCHAR(200))").await?;
    conn.query_drop(format!("INSERT INTO b.t (c) VALUES {}", chain(",", "(REPEAT('x', 100))", 1024))).await?;
    for _ in 0..7 {
        conn.query_drop("INSERT INTO b.t (c) SELECT c FROM b.t").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeding_memory_quota_fails_only_that_statement() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let mut other = db.connect("").await?;
    fill(&mut conn).await?;
    other.query_drop("BEGIN").await?;
    other.query_drop("INSERT INTO b.t (c) VALUES ('other')").await?;
    conn.query_drop("SET rutile_mem_quota_query = 8000000").await?;
    // Sorts spill to disk.
    let sorted = "SELECT MAX(a) FROM (SELECT c, a FROM b.t ORDER BY c, a DESC LIMIT 1000000) u";
    ensure!(query_value(&mut conn, sorted).await? != Value::NULL);
    // Joins spill too.
    let joined = "SELECT COUNT(*) FROM b.t x JOIN b.t y ON CONCAT(x.c, x.a) = CONCAT(y.c, y.a)";
    ensure!(query_value(&mut conn, joined).await? == text("131072"));
    let outer = "SELECT COUNT(*), COUNT(y.a) FROM b.t x LEFT JOIN b.t y ON x.a = y.a + 1 AND x.c = y.c WHERE x.a >= 0";
    let (rows, matched): (i64, i64) = conn.query_first(outer).await?.expect("counts");
    ensure!(rows == 131_072 && (1..rows).contains(&matched), "{rows} rows, {matched} matches");
    let without =
        "SELECT COUNT(x.c) FROM b.t x WHERE NOT EXISTS (SELECT * FROM b.t y WHERE y.a + 0 = x.a + 0)";
    ensure!(query_value(&mut conn, without).await? == text("0"));
    // A join cannot spill if all rows have the same key.
    let same = "SELECT COUNT(*) FROM b.t x JOIN b.t y ON x.c = y.c AND x.a + y.a = 0";
    ensure!(error_code(&mut conn, same).await? == OUT_OF_MEMORY);
    conn.query_drop("SET rutile_mem_quota_query = DEFAULT").await?;
    ensure!(query_value(&mut conn, joined).await? == text("131072"));
    // A transaction survives the statement that exceeds the quota.
    conn.query_drop("SET rutile_mem_quota_query = 8000000").await?;
    conn.query_drop("BEGIN; INSERT INTO b.t (c) VALUES ('kept')").await?;
    ensure!(error_code(&mut conn, same).await? == OUT_OF_MEMORY);
    ensure!(query_value(&mut conn, "SELECT COUNT(*) FROM b.t WHERE c = 'kept'").await? == text("1"));
    conn.query_drop("ROLLBACK").await?;
    // Aggregations spill, provided that a few groups fit in memory.
    conn.query_drop("SET rutile_mem_quota_query = 64000000").await?;
    let grouped = "SELECT COUNT(*) FROM (SELECT a + 1 FROM b.t GROUP BY a + 1, c) u";
    ensure!(query_value(&mut conn, grouped).await? == text("131072"));
    // All memory is released eventually: cursor rows, rows in flight and buffered writes.
    other.query_drop("COMMIT").await?;
    drop((conn, other));
    let mut last = db.connect("").await?;
    // An automatic ANALYZE of the table may hold its sample for a while.
    until_async("no memory is charged", async || {
        let (_, used): (String, u64) =
            last.query_first("SHOW STATUS LIKE 'Rutile_memory_used_bytes'").await?.expect("a counter");
        Ok(used < 1 << 20)
    })
    .await?;
    db.stop()
}

/// Starts another SQL server, on which a statement proves that it spills by failing with
/// [`SPILL_LIMIT_REACHED`]. Its memory limit makes a set of keys spill at 16 MiB.
async fn with_spill_limit(db: &Playground, limit: &str) -> Result<(SqlServer, Conn)> {
    let server = SqlServer::start_with(db, &["--memory-limit", "1GiB", "--spill-limit", limit])?;
    let conn = rutile_tests::process::connect(server.port, "").await?;
    Ok((server, conn))
}

#[tokio::test(flavor = "multi_thread")]
async fn distinct_aggregates_spill() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured("memory-limit = '1GiB'\n")?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; CREATE TABLE b.n (i INT PRIMARY KEY)").await?;
    let rows: Vec<String> = (0..400).map(|i| format!("({i})")).collect();
    conn.query_drop(format!("INSERT INTO b.n VALUES {}", rows.join(","))).await?;
    let (server, mut limited) = with_spill_limit(&db, "1MiB").await?;
    for conn in [&mut conn, &mut limited] {
        conn.query_drop("SET rutile_mem_quota_query = 4000000").await?;
    }
    // There are 160,000 rows, in which `v` starts again from 0 after 149,999.
    let from = "(SELECT x.i * 400 + y.i AS id, (x.i * 400 + y.i) % 150000 AS v FROM b.n x, b.n y) s";
    for (calls, group, expected) in [
        (
            "SUM(DISTINCT v), AVG(DISTINCT v), COUNT(*), SUM(v)",
            "",
            "11249925000,74999.5000,160000,11299920000",
        ),
        ("COUNT(DISTINCT v DIV 7, v % 7), COUNT(DISTINCT NULLIF(v, 5))", "", "150000,149999"),
        // The repeated values have the other case, and the repeated zero has the other sign.
        ("COUNT(DISTINCT CONCAT(IF(id = v, 'a', 'A'), v))", "", "150000"),
        ("COUNT(DISTINCT IF(id = 150000, -0e0, v * 1e0))", "", "150000"),
        ("COUNT(DISTINCT v DIV 2), COUNT(*)", "GROUP BY v % 2", "75000,80000;75000,80000"),
    ] {
        let sql = format!("SELECT CONCAT_WS(',', {calls}) FROM {from} {group}");
        let groups: Vec<String> = conn.query(&sql).await?;
        ensure!(groups.join(";") == expected, "{groups:?}: {sql}");
        let code = error_code(&mut limited, &sql).await?;
        ensure!(code == SPILL_LIMIT_REACHED, "error {code}: {sql}");
    }
    drop((limited, server));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn distinct_aggregates_accept_large_inputs() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; CREATE TABLE b.n (i INT PRIMARY KEY)").await?;
    let rows: Vec<String> = (1..=20_000).map(|i| format!("({i})")).collect();
    conn.query_drop(format!("INSERT INTO b.n VALUES {}", rows.join(","))).await?;
    conn.query_drop("SET rutile_mem_quota_query = 32 << 20").await?;
    let sorted = "(SELECT RPAD(MD5(i), 2000, 'x') p FROM b.n ORDER BY 1 LIMIT 19999) s";
    for (args, from, count) in [
        ("p", sorted, "19999"),
        // The duplicates come after their originals have left the hash table, and NULL is not counted.
        ("RPAD(MD5(NULLIF(i % 15000, 0)), 2000, 'x')", "b.n", "14999"),
        ("IF(i % 2, 'a', 'A')", "b.n", "1"),
        ("i % 2, NULLIF(i % 3, 0)", "b.n", "4"),
    ] {
        let sql = format!("SELECT COUNT(DISTINCT {args}) FROM {from}");
        ensure!(query_value(&mut conn, &sql).await? == text(count), "{sql}");
    }
    // A stream aggregation forgets complete groups, but not the one that continues in the next batch.
    conn.query_drop("CREATE TABLE b.g (k INT, i INT, v INT, PRIMARY KEY (k, i))").await?;
    conn.query_drop("INSERT INTO b.g SELECT (i - 1) DIV 5000, i, i % 3000 FROM b.n").await?;
    let sql = "SELECT COUNT(DISTINCT v) FROM b.g GROUP BY k";
    let plan: Vec<(String, String, String, String, String)> =
        conn.query(format!("EXPLAIN FORMAT=ROW {sql}")).await?;
    ensure!(plan.iter().any(|(id, ..)| id.contains("StreamAgg")), "{plan:?}");
    let counts: Vec<u64> = conn.query(sql).await?;
    ensure!(counts == [3000; 4], "{counts:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_loop_joins_spill() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    conn.query_drop("CREATE TABLE b.s (a INT, c VARCHAR(200), wide LONGTEXT)").await?;
    conn.query_drop(
        "INSERT INTO b.s VALUES (5, 'y', 'y'), (900, 'z', 'z'), (0, 'a', 'a'), (NULL, NULL, NULL)",
    )
    .await?;
    let (server, mut limited) = with_spill_limit(&db, "1MiB").await?;
    limited.query_drop("SET rutile_mem_quota_query = 8000000").await?;
    for column in ["c", "wide"] {
        let on = format!("x.a < y.a AND x.c < y.{column}");
        // Without STRAIGHT_JOIN, the small table would become the side that is held in memory.
        let pairs = format!(
            "SELECT STRAIGHT_JOIN CONCAT_WS(',', COUNT(*), SUM(x.a), SUM(y.a), MAX(CONCAT(x.c, y.{column}))) FROM"
        );
        let exists = format!("EXISTS (SELECT * FROM b.s y WHERE {on})");
        for (kind, sql) in [
            ("inner join", format!("{pairs} b.t x JOIN b.s y")),
            ("inner join", format!("{pairs} b.t x JOIN b.s y ON {on}")),
            ("left outer join", format!("{pairs} b.t x LEFT JOIN b.s y ON {on}")),
            ("left outer join", format!("{pairs} b.s y RIGHT JOIN b.t x ON {on}")),
            ("semi join", format!("SELECT SUM(x.a) FROM b.t x WHERE {exists}")),
            ("anti semi join", format!("SELECT SUM(x.a) FROM b.t x WHERE NOT {exists}")),
            ("mark join", format!("SELECT SUM(x.a) FROM b.t x WHERE x.a % 7 = 0 OR {exists}")),
        ] {
            let plan: Vec<(String, String, String, String, String)> =
                conn.query(format!("EXPLAIN FORMAT=ROW {sql}")).await?;
            let has_join =
                plan.iter().any(|(id, .., info)| id.contains("LoopJoin") && info.starts_with(kind));
            ensure!(has_join, "{sql}: {plan:?}");
            conn.query_drop("SET rutile_mem_quota_query = DEFAULT").await?;
            let expected = query_value(&mut conn, &sql).await?;
            conn.query_drop("SET rutile_mem_quota_query = 8000000").await?;
            ensure!(query_value(&mut conn, &sql).await? == expected, "{sql}");
            let code = error_code(&mut limited, &sql).await?;
            ensure!(code == SPILL_LIMIT_REACHED, "error {code}: {sql}");
        }
    }
    drop((limited, server));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn recursive_union_distinct_spills() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured("memory-limit = '1GiB'\n")?;
    let mut conn = db.connect("").await?;
    // The rows take less than 7 MB of disk space. Their set takes more than 10 MB, because sort keys are
    // longer.
    let (server, mut limited) = with_spill_limit(&db, "8MiB").await?;
    for conn in [&mut conn, &mut limited] {
        conn.query_drop("SET rutile_mem_quota_query = 8000000").await?;
    }
    let query = |step: &str| {
        format!(
            "WITH RECURSIVE seeds (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM seeds WHERE n < 199), \
            r (n, c, missing) AS (SELECT n, CAST(REPEAT('a', 80) AS CHAR(80)) COLLATE utf8mb4_0900_ai_ci, NULLIF(n, n) \
            FROM seeds {step}) SELECT CONCAT_WS(',', COUNT(*), SUM(n), COUNT(missing), MAX(LENGTH(c))) FROM r"
        )
    };
    // Each of 200 chains of 320 rows returns to an early or a late row, in upper case, which the collation
    // ignores.
    let distinct = query(
        "UNION SELECT IF(n < 63800, n + 200, n % 200 + n % 2 * 60000), IF(n < 63800, c, UPPER(c)), missing FROM r",
    );
    let expected = text("64000,2047968000,0,80");
    ensure!(query_value(&mut conn, &distinct).await? == expected);
    // The same rows stay within the spill limit without their set, and exceed it with their set.
    let all = query("UNION ALL SELECT n + 200, c, missing FROM r WHERE n < 63800");
    ensure!(query_value(&mut limited, &all).await? == expected);
    let code = error_code(&mut limited, &distinct).await?;
    ensure!(code == SPILL_LIMIT_REACHED, "error {code}");
    drop((limited, server));
    db.stop()
}

/// Waits until connection `id` has started a statement, and then lets it get well into execution.
async fn wait_until_executing(conn: &mut mysql_async::Conn, id: u32) -> Result<()> {
    let query =
        format!("SELECT COUNT(*) FROM information_schema.processlist WHERE id = {id} AND command = 'Query'");
    until_async("the statement is running", async || Ok(conn.query_first(&query).await? == Some(1))).await?;
    tokio::time::sleep(Duration::from_millis(300)).await;
    Ok(())
}

/// Starts a statement that would take hours, kills it with `stop` and returns its error number.
async fn run_and_kill(db: &Playground, sql: &str, stop: &str) -> Result<u16> {
    let mut conn = db.connect("b").await?;
    let mut other = db.connect("").await?;
    let id = conn.id();
    let statement = sql.to_owned();
    let running = tokio::spawn(async move { error_code(&mut conn, &statement).await });
    wait_until_executing(&mut other, id).await?;
    let start = Instant::now();
    other.query_drop(format!("{stop} {id}")).await?;
    let result = running.await?;
    ensure!(start.elapsed() < Duration::from_secs(5), "{sql} kept running for {:?}", start.elapsed());
    // A killed connection may be closed before it receives the error.
    if stop == "KILL" { Ok(result.unwrap_or(INTERRUPTED)) } else { result }
}

const SLOW_STATEMENTS: [&str; 5] = [
    "SELECT COUNT(*) FROM t x, t y, t z WHERE x.a + y.a + z.a = 0",
    "SELECT COUNT(*) FROM t x JOIN t y ON x.a < y.a + 0 AND x.a + y.a = 0",
    "SELECT BENCHMARK(1000000000000, MD5('a'))",
    "SELECT x.c, COUNT(*) FROM t x JOIN t y ON x.c = y.c GROUP BY x.c",
    "UPDATE t SET c = 'y' WHERE a = (SELECT COUNT(*) FROM (SELECT * FROM t) x, (SELECT * FROM t) y)",
];

#[tokio::test(flavor = "multi_thread")]
async fn any_running_statement_can_be_cancelled() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    for sql in SLOW_STATEMENTS {
        ensure!(run_and_kill(&db, sql, "KILL QUERY").await? == INTERRUPTED, "{sql}");
        ensure!(run_and_kill(&db, sql, "KILL").await? == INTERRUPTED, "{sql}");
        if !sql.starts_with("SELECT") {
            continue;
        }
        let start = Instant::now();
        let hinted = sql.replacen("SELECT", "SELECT /*+ MAX_EXECUTION_TIME(200) */", 1);
        conn.query_drop("USE b").await?;
        ensure!(error_code(&mut conn, &hinted).await? == TIMED_OUT, "{hinted}");
        ensure!(start.elapsed() < Duration::from_secs(5), "{hinted} took {:?}", start.elapsed());
    }
    conn.query_drop("SET max_execution_time = 200").await?;
    ensure!(error_code(&mut conn, SLOW_STATEMENTS[0]).await? == TIMED_OUT);
    conn.query_drop("SET max_execution_time = 0").await?;
    // A client disconnect cancels its statement.
    for sql in SLOW_STATEMENTS {
        let mut client = db.connect("b").await?;
        let id = client.id();
        let running = tokio::spawn(async move { client.query_drop(sql).await });
        wait_until_executing(&mut conn, id).await?;
        running.abort();
        let _ = running.await;
        let start = Instant::now();
        loop {
            let count = "SELECT COUNT(*) FROM information_schema.processlist WHERE command = 'Query'";
            if query_value(&mut conn, count).await? == text("1") {
                break;
            }
            ensure!(
                start.elapsed() < Duration::from_secs(5),
                "{sql} keeps running after its client disconnected"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_during_a_blocked_write_keeps_the_connection_usable() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let mut other = db.connect("").await?;
    let id = conn.id();
    // The rows exceed the socket buffers, and the client does not read them yet.
    let rows = conn.query_iter(chain(" UNION ALL ", "SELECT REPEAT('a', 3000000)", 40)).await?;
    wait_until_executing(&mut other, id).await?;
    other.query_drop(format!("KILL QUERY {id}")).await?;
    let result = rows.drop_result().await;
    ensure!(matches!(&result, Err(Error::Server(error)) if error.code == INTERRUPTED), "{result:?}");
    ensure!(query_value(&mut conn, "SELECT 1").await? == text("1"));
    db.stop()
}

/// One call of each of these functions takes hours.
#[tokio::test(flavor = "multi_thread")]
async fn slow_function_call_can_be_cancelled() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    db.connect("").await?.query_drop("CREATE DATABASE b").await?;
    for sql in [
        "SELECT REPEAT('a', 2000000) LIKE CONCAT('%', REPEAT('a', 1000000), 'b')",
        "SELECT LOCATE(CONCAT(REPEAT('a', 100000), 'b'), REPEAT('a', 2000000))",
        "SELECT JSON_OVERLAPS(CONCAT('[', REPEAT('1,', 200000), '1]'), CONCAT('[', REPEAT('2,', 200000), '2]'))",
        "SELECT JSON_EXTRACT(CONCAT(REPEAT('[', 90), REPEAT(']', 90)), CONCAT('$', REPEAT('**[0]', 20)))",
    ] {
        ensure!(run_and_kill(&db, sql, "KILL QUERY").await? == INTERRUPTED, "{sql}");
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn long_lists_outside_queries_can_be_cancelled() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let setup = "CREATE DATABASE b; CREATE TABLE b.t (a INT PRIMARY KEY); CREATE USER u; CREATE ROLE r";
    db.connect("").await?.query_drop(setup).await?;
    for sql in [
        format!("CREATE TABLE c (a INT, {})", chain(",", "FOREIGN KEY (a) REFERENCES t (a)", 50_000)),
        format!("ALTER TABLE t {}", chain(",", "ADD FOREIGN KEY (a) REFERENCES t (a)", 50_000)),
        format!("ALTER USER {}", chain(",", "u IDENTIFIED BY 'x'", 50_000)),
        format!("GRANT {} TO {}", chain(",", "r", 50_000), chain(",", "u", 50_000)),
    ] {
        ensure!(run_and_kill(&db, &sql, "KILL QUERY").await? == INTERRUPTED, "{}", &sql[..40]);
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn join_on_thousands_of_equalities_fits_the_quota() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; USE b; CREATE TABLE t (a INT PRIMARY KEY, n INT)").await?;
    let rows: Vec<String> = (0..1000).map(|n| format!("({n}, {})", n % 500)).collect();
    conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    conn.query_drop("SET rutile_mem_quota_query = 64 << 20").await?;
    let distinct: Vec<String> = (0..2000).map(|n| format!("x.n + {n} = y.n + {n}")).collect();
    for on in [chain(" AND ", "x.n = y.n", 10_000), distinct.join(" AND ")] {
        // The last equality is beyond the limit on hash keys, and must still be applied.
        let join =
            format!("SELECT COUNT(y.n) c FROM t x LEFT JOIN t y ON {on} AND x.a + 0 = y.a + 0 GROUP BY x.a");
        ensure!(query_value(&mut conn, &format!("SELECT SUM(c) FROM ({join}) d")).await? == text("1000"));
    }
    db.stop()
}

/// These lists are processed by bisection or hashing, which must not change the results.
#[tokio::test(flavor = "multi_thread")]
async fn long_lists_of_keys_and_columns_are_answered() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop(
        "CREATE DATABASE b; USE b; CREATE TABLE t (a INT PRIMARY KEY) PARTITION BY HASH (a) PARTITIONS 2",
    )
    .await?;
    conn.query_drop("INSERT INTO t VALUES (-1), (7), (8)").await?;
    let numbers: Vec<String> = (0..5000).map(|number| number.to_string()).collect();
    let list = numbers.join(",");
    for (sql, expected) in [
        (format!("SELECT SUM(a) FROM t WHERE a IN ({list}) AND a <> 8"), "7"),
        (format!("SELECT SUM(a) FROM t WHERE a <> {} FOR UPDATE", numbers.join(" AND a <> ")), "-1"),
        (format!("SELECT `4999` FROM (SELECT {list}) d"), "4999"),
    ] {
        ensure!(query_value(&mut conn, &sql).await? == text(expected), "{}", &sql[..60]);
    }
    ensure!(error_code(&mut conn, &format!("CREATE VIEW v AS SELECT {list}")).await? == 1117);
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_output_counts_against_the_quota() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; CREATE TABLE b.t (a INT); SET rutile_mem_quota_query = 4000000")
        .await?;
    // The plan is small, but each of its levels is indented further.
    let query = chain(" INTERSECT ", "SELECT a FROM b.t", 400);
    ensure!(error_code(&mut conn, &format!("EXPLAIN FORMAT=DOT {query}")).await? == 0);
    ensure!(error_code(&mut conn, &format!("EXPLAIN FORMAT=TIDB_JSON {query}")).await? == OUT_OF_MEMORY);
    db.stop()
}

/// A server that was paused for longer than its schema lease recovers immediately. Its open transactions have
/// lost their metadata locks, and fail.
#[tokio::test(flavor = "multi_thread")]
async fn server_recovers_after_schema_lease_expires() -> Result<()> {
    use nix::sys::signal::Signal;
    let mut db = Playground::start()?;
    let server = SqlServer::start(&db)?;
    let mut conn = rutile_tests::process::connect(server.port, "").await?;
    conn.query_drop("CREATE DATABASE b").await?;
    conn.query_drop("CREATE TABLE b.t (a INT PRIMARY KEY)").await?;
    conn.query_drop("CREATE TABLE b.changed (a INT PRIMARY KEY)").await?;
    conn.query_drop("BEGIN").await?;
    conn.query_drop("INSERT INTO b.t VALUES (1)").await?;
    let mut stale = rutile_tests::process::connect(server.port, "").await?;
    stale.query_drop("BEGIN").await?;
    stale.query_drop("INSERT INTO b.changed VALUES (1)").await?;
    server.signal(Signal::SIGSTOP)?;
    // DDL waits only for the paused server's lease to expire.
    let mut other = db.connect("").await?;
    other.query_drop("ALTER TABLE b.changed ADD INDEX (a)").await?;
    server.signal(Signal::SIGCONT)?;
    ensure!(error_code(&mut conn, "COMMIT").await? == LOCK_LOST);
    ensure!(error_code(&mut stale, "COMMIT").await? == LOCK_LOST);
    ensure!(error_code(&mut stale, "INSERT INTO b.changed VALUES (2)").await? == 0);
    conn.query_drop("INSERT INTO b.t VALUES (2)").await?;
    conn.query_drop("ALTER TABLE b.t ADD COLUMN c INT").await?;
    ensure!(query_value(&mut conn, "SELECT COUNT(*) FROM b.t").await? == text("1"));
    db.stop()
}

/// Returns the resident memory of a process, in MiB.
fn resident_mib(pid: u32) -> Result<u64> {
    status_mib(pid, "VmRSS:")
}

/// Returns a size that the kernel reports for a process, in MiB.
fn status_mib(pid: u32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.trim().strip_suffix(" kB"));
    Ok(line.unwrap_or_default().parse::<u64>()? >> 10)
}

async fn status_value(conn: &mut Conn, name: &str) -> Result<u64> {
    let row: Option<(String, u64)> = conn.query_first(format!("SHOW STATUS LIKE '{name}'")).await?;
    Ok(row.expect("a status variable").1)
}

#[tokio::test(flavor = "multi_thread")]
async fn exceeding_spill_limit_fails_only_that_statement() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    fill(&mut db.connect("").await?).await?;
    let dir = db.data_dir().with_file_name("spill");
    let flags = ["--spill-limit", "1MiB", "--spill-dir", dir.to_str().expect("a name in UTF-8")];
    let server = SqlServer::start_with(&db, &flags)?;
    let mut conn = rutile_tests::process::connect(server.port, "").await?;
    conn.query_drop("SET rutile_mem_quota_query = 8000000").await?;
    let joined = "SELECT COUNT(*) FROM b.t x JOIN b.t y ON CONCAT(x.c, x.a) = CONCAT(y.c, y.a)";
    let code = error_code(&mut conn, joined).await?;
    ensure!(code == SPILL_LIMIT_REACHED, "error {code}");
    ensure!(std::fs::read_dir(&dir)?.next().is_none(), "spill files have names");
    conn.query_drop("SET rutile_mem_quota_query = DEFAULT").await?;
    ensure!(query_value(&mut conn, joined).await? == text("131072"));
    until_async("the spill files are gone", async || {
        Ok(status_value(&mut conn, "Rutile_spill_bytes").await? == 0)
    })
    .await?;
    drop((conn, server));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_limit_bounds_the_process() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured("memory-limit = '1GiB'\n")?;
    let mut conn = db.connect("").await?;
    ensure!(status_value(&mut conn, "Rutile_memory_process_limit_bytes").await? == 1 << 30);
    conn.query_drop("CREATE DATABASE b; CREATE TABLE b.t (a INT PRIMARY KEY)").await?;
    // Together the sessions ask for more than the limit. Short writes go on meanwhile.
    let mut sessions = Vec::new();
    let mut refused = 0;
    for row in 0..60 {
        let mut session = db.connect("").await?;
        match error_code(&mut session, "SET @v = REPEAT(REPEAT('x', 1000), 20000)").await? {
            0 => sessions.push(session),
            OUT_OF_MEMORY | 8176 => refused += 1,
            code => bail!("error {code}"),
        }
        conn.query_drop(format!("INSERT INTO b.t VALUES ({row})")).await?;
    }
    ensure!(refused > 0 && !sessions.is_empty(), "{refused} sessions were refused");
    let peak = status_mib(db.pid().expect("it is running"), "VmHWM:")?;
    ensure!(peak < 922, "{peak} MiB were resident");
    drop((conn, sessions));
    db.stop()
}

/// Maximum-size rows are held only once or twice while they are streamed, and their memory is released
/// afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn large_rows_are_streamed_and_memory_is_released() -> Result<()> {
    const ROWS: usize = 8;
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let server = SqlServer::start(&db)?;
    let mut conn = rutile_tests::process::connect(server.port, "").await?;
    conn.query_drop("CREATE DATABASE b").await?;
    conn.query_drop("CREATE TABLE b.t (a INT PRIMARY KEY, b INT, c LONGTEXT, KEY (b))").await?;
    let idle = resident_mib(server.pid())?;
    for row in 0..ROWS {
        conn.query_drop(format!("INSERT INTO b.t VALUES ({row}, {row}, REPEAT('{row}', 60000000))")).await?;
    }
    // All rows together do not fit.
    conn.query_drop("SET rutile_mem_quota_query = 400000000").await?;
    {
        let mut result = conn.query_iter("SELECT c FROM b.t").await?;
        // Regions respond in any order.
        let mut seen = std::collections::BTreeSet::new();
        while let Some(next) = result.next().await? {
            let Some(Value::Bytes(text)) = next.get(0) else { bail!("no text") };
            ensure!(text.len() == 60_000_000, "{} bytes", text.len());
            seen.insert(text[0]);
        }
        ensure!(seen.len() == ROWS, "{seen:?}");
    }
    conn.query_drop("ANALYZE TABLE b.t").await?;
    ensure!(error_code(&mut conn, "SELECT c FROM b.t ORDER BY c DESC").await? == OUT_OF_MEMORY);
    conn.query_drop("DELETE FROM b.t").await?;
    let deadline = Instant::now() + Duration::from_secs(30);
    while resident_mib(server.pid())? > idle + 200 {
        ensure!(
            Instant::now() < deadline,
            "{} MiB still resident, {idle} when idle",
            resident_mib(server.pid())?
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    db.stop()
}

/// A large sort waits while the only slot is taken and memory is scarce, but not behind a stalled query that
/// needs little.
#[tokio::test(flavor = "multi_thread")]
async fn large_queries_queue_while_memory_is_scarce() -> Result<()> {
    const SORTED: &str = "(SELECT v FROM q.t ORDER BY v LIMIT 100000) sorted";
    let mut db = Playground::start_configured("[sql]\nmemory-quota-total = '31MiB'\n")?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE q; CREATE TABLE q.t (id INT PRIMARY KEY, v VARBINARY(1100))").await?;
    for first in [0, 500, 1000] {
        let rows: Vec<_> = (first..first + 500).map(|id| format!("({id}, REPEAT('x', 1000))")).collect();
        conn.query_drop(format!("INSERT INTO q.t VALUES {}", rows.join(","))).await?;
    }
    for variable in ["a", "b", "c", "d"] {
        conn.query_drop(format!("SET @{variable} = REPEAT('x', 3250000)")).await?;
    }
    let mut start = async |select: &str, state: &str| {
        let mut other = db.connect("").await?;
        let id = other.id();
        let sql = format!("SELECT {select} FROM {SORTED}");
        let task = tokio::spawn(async move { error_code(&mut other, &sql).await });
        let query = format!(
            "SELECT COUNT(*) FROM information_schema.processlist WHERE id = {id} AND state = '{state}'"
        );
        until_async(state, async || Ok(conn.query_first(&query).await? == Some(1))).await?;
        anyhow::Ok((id, task))
    };
    let (holder_id, holder) = start("SLEEP(600)", "User sleep").await?;
    let (killed_id, killed) = start("v", "waiting for memory").await?;
    let (_, waiting) = start("v", "waiting for memory").await?;
    conn.query_drop(format!("KILL QUERY {killed_id}")).await?;
    ensure!(killed.await?? == INTERRUPTED);
    conn.query_drop("SET @a = NULL, @b = NULL, @c = NULL, @d = NULL").await?;
    ensure!(waiting.await?? == 0 && !holder.is_finished());
    conn.query_drop(format!("KILL QUERY {holder_id}")).await?;
    holder.await??;
    drop(conn);
    db.stop()
}

/// The server-wide memory quota applies even if each statement is far below its own.
#[tokio::test(flavor = "multi_thread")]
async fn server_memory_quota_limits_all_statements() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured("[sql]\nmemory_quota_total_bytes = 100000000\n")?;
    let mut conns = Vec::new();
    for _ in 0..3 {
        let mut conn = db.connect("").await?;
        conn.query_drop("SET SESSION max_execution_time = 0").await?;
        conns.push(conn);
    }
    let assign = |variable| format!("SET @{variable} = REPEAT('x', 15000000)");
    let mut rejected = 0;
    for conn in &mut conns {
        for variable in ["a", "b", "c"] {
            rejected += u32::from(error_code(conn, &assign(variable)).await? == OUT_OF_MEMORY);
        }
    }
    ensure!(rejected > 0, "135 MB of variables fit into 100 MB");
    for conn in &mut conns {
        conn.query_drop("SET @a = NULL, @b = NULL, @c = NULL").await?;
    }
    ensure!(error_code(&mut conns[0], &assign("a")).await? == 0);
    drop(conns);
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn session_state_counts_against_a_memory_quota() -> Result<()> {
    let mut db = Playground::start_configured("[sql]\nmemory-quota-query = '16MiB'\n")?;
    let mut conn = db.connect("").await?;
    let backup = format!("BACKUP DATABASE * TO 'file://{}/quota'", db.data_dir().display());
    ensure!(error_code(&mut conn, &backup).await? == OUT_OF_MEMORY);
    // Only the session's quota is small.
    conn.query_drop("SET rutile_mem_quota_query = 1000000000").await?;
    conn.query_drop("SET @a = REPEAT('x', 15000000), @query = CONCAT('DO ', QUOTE(REPEAT('x', 1000000)))")
        .await?;
    for sql in [
        "SET @b = REPEAT('x', 2000000)",
        "SELECT REPEAT('x', 2000000) INTO @b",
        "SELECT @b := REPEAT('x', 2000000)",
        "PREPARE s FROM @query",
    ] {
        ensure!(error_code(&mut conn, sql).await? == OUT_OF_MEMORY, "{sql}");
    }
    ensure!(error_code(&mut conn, "SET innodb_tmpdir = @query").await? == 1470);
    conn.query_drop("CREATE DATABASE kept; CREATE TABLE kept.t (id INT); BEGIN").await?;
    for template in ["SAVEPOINT s#", "HANDLER kept.t OPEN AS h#", "SELECT GET_LOCK('l#', 0)"] {
        // Fill the quota, so that few objects are needed to exceed it.
        for bytes in (6..20).rev().map(|bits| 1 << bits) {
            drop(conn.query_drop(format!("SET @fill{bytes} = REPEAT('x', {bytes})")).await);
        }
        let mut result = Ok(());
        for number in 0..20 {
            result = result.and(conn.query_drop(template.replace('#', &number.to_string())).await);
        }
        ensure!(matches!(&result, Err(Error::Server(error)) if error.code == OUT_OF_MEMORY), "{template}");
    }
    conn.query_drop("ROLLBACK").await?;
    conn.query_drop("SET @a = NULL").await?;
    for bytes in (6..20).map(|bits| 1 << bits) {
        conn.query_drop(format!("SET @fill{bytes} = NULL")).await?;
    }
    conn.query_drop("PREPARE s FROM @query; DEALLOCATE PREPARE s").await?;
    conn.query_drop("SET @b = REPEAT('x', 15000000)").await?;
    // The driver sends parameters as long data if they do not fit into one packet.
    let sent = conn.exec_drop("DO LENGTH(?)", (vec![0_u8; 17 << 20],)).await;
    ensure!(matches!(&sent, Err(Error::Server(error)) if error.code == OUT_OF_MEMORY), "{sent:?}");
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn syntax_tree_is_charged_while_its_statement_runs() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    let mut other = db.connect("test").await?;
    other.query_drop("CREATE TABLE t (a INT PRIMARY KEY, b INT); INSERT INTO t VALUES (0, 0)").await?;
    other.query_drop("BEGIN; UPDATE t SET b = 1 WHERE a = 0").await?;
    conn.query_drop("SET innodb_lock_wait_timeout = 600").await?;
    let sql = format!("INSERT IGNORE INTO t VALUES {}", chain(",", "(0,0)", 35_000));
    let waiting = tokio::spawn(async move { conn.query_drop(sql).await });
    until_async("the waiting statement is charged", async || {
        let used = status_value(&mut other, "Rutile_memory_used_bytes").await?;
        // The tree takes about 7 MB, and the plan is charged about 3 MB.
        Ok(waiting.is_finished() || used > 7_000_000)
    })
    .await?;
    other.query_drop("COMMIT").await?;
    waiting.await??;
    drop(other);
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_releases_session_bindings() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; USE b; CREATE TABLE t (a INT, KEY (a))").await?;
    conn.query_drop("CREATE BINDING USING SELECT /*+ INDEX(t a) */ a FROM t").await?;
    ensure!(query_value(&mut conn, "SHOW BINDINGS").await? != Value::NULL);
    conn.reset().await?;
    ensure!(query_value(&mut conn, "SHOW BINDINGS").await? == Value::NULL);
    drop(conn);
    db.stop()
}

/// A nearly full disk rejects writes that would fill it but accepts those that free space, also after a
/// restart.
#[tokio::test(flavor = "multi_thread")]
async fn full_disk_still_accepts_deletes() -> Result<()> {
    let mut db = Playground::start_configured("")?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE b; USE b; CREATE TABLE t (a INT PRIMARY KEY); CREATE TABLE u (a INT)")
        .await?;
    conn.query_drop("INSERT INTO t VALUES (1), (2), (3); INSERT INTO u VALUES (1)").await?;
    drop(conn);
    db.stop()?;
    // Reserve more space than is free. Deletions may use half of the reserve.
    std::fs::write(
        db.data_dir().with_file_name("rutile.toml"),
        "[kv.raft]\ndisk-capacity = '240MiB'\ndisk-reserve = '256MiB'\n",
    )?;
    db.spawn()?;
    let mut conn = db.connect("b").await?;
    ensure!(error_code(&mut conn, "INSERT INTO t VALUES (4)").await? != 0);
    for sql in ["DELETE FROM t WHERE a = 1", "DELETE FROM t", "TRUNCATE t", "DROP TABLE u"] {
        ensure!(error_code(&mut conn, sql).await? == 0, "{sql}");
    }
    drop(conn);
    db.stop()
}
