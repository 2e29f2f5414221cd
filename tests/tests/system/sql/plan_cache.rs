//! The plan cache: statements that differ only in literals share a plan, and return the same results as if
//! planned separately.

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Column, Conn, Row, Value};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// Waits until the optimizer knows that a newly filled table is small. It learns that within a second, and
/// then replaces the plans that assumed a large one.
pub(super) async fn wait_for_row_count(conn: &mut Conn, table: &str) -> Result<()> {
    until_async(&format!("the rows of {table} are counted"), async || {
        let plan: Option<Row> = conn.query_first(format!("EXPLAIN SELECT * FROM {table}")).await?;
        Ok(plan.and_then(|row| row.get::<u64, _>("rows")).is_some_and(|rows| rows < 100))
    })
    .await
}

/// Returns the rows as text, and whether the plan came from the cache.
async fn query_cached(conn: &mut Conn, sql: &str) -> Result<(Vec<String>, bool)> {
    let rows: Vec<Row> = conn.query(sql).await?;
    let cached: Option<i64> = conn.query_first("SELECT @@last_plan_from_cache").await?;
    let format_row = |row: Row| -> String {
        let cells: Vec<String> = row.unwrap().iter().map(|value| value.as_sql(false)).collect();
        cells.join(", ")
    };
    let formatted = rows.into_iter().map(format_row).collect();
    Ok((formatted, cached == Some(1)))
}

/// Runs three statements of the same shape: one that is only noted, one that builds the plan, and a hit.
async fn query_three(conn: &mut Conn, sqls: [impl AsRef<str>; 3]) -> Result<Vec<(Vec<String>, bool)>> {
    let mut results = Vec::new();
    for sql in sqls {
        results.push(query_cached(conn, sql.as_ref()).await?);
    }
    Ok(results)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_differing_in_literals_share_a_plan() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for sql in [
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (id INT PRIMARY KEY, c VARCHAR(20), n INT, u BIGINT UNSIGNED, KEY kn (n))",
        "INSERT INTO t VALUES (1, 'one', 10, 1), (2, 'two', 20, 2), (3, NULL, 10, 18446744073709551615)",
    ] {
        conn.query_drop(sql).await?;
    }
    wait_for_row_count(&mut conn, "t").await?;
    let points = query_three(
        &mut conn,
        ["SELECT c, u FROM t WHERE id=1", "SELECT c, u FROM t WHERE id=3", "SELECT c, u FROM t WHERE id=9"],
    )
    .await?;
    let cached: Vec<bool> = points.iter().map(|(_, cached)| *cached).collect();
    ensure!(cached == [false, false, true], "{points:?}");
    ensure!(points[0].0 == ["'one', '1'"], "{points:?}");
    ensure!(points[1].0 == ["NULL, '18446744073709551615'"] && points[2].0.is_empty(), "{points:?}");

    let ranges = query_three(
        &mut conn,
        [
            "SELECT SUM(n) FROM t WHERE id BETWEEN 1 AND 2",
            "SELECT SUM(n) FROM t WHERE id BETWEEN 2 AND 3",
            "SELECT SUM(n) FROM t WHERE id BETWEEN 5 AND 3",
        ],
    )
    .await?;
    let sums: Vec<&str> = ranges.iter().map(|(rows, _)| rows[0].as_str()).collect();
    ensure!(sums == ["'30'", "'30'", "NULL"] && ranges[2].1, "{ranges:?}");

    conn.query_drop("CREATE TABLE e (id INT PRIMARY KEY, v VECTOR(1) NOT NULL, VECTOR INDEX (v))").await?;
    conn.query_drop("INSERT INTO e SELECT id, VEC_FromText(CONCAT('[', id, ']')) FROM t").await?;
    wait_for_row_count(&mut conn, "e").await?;
    for search in [
        "SELECT id FROM e ORDER BY VEC_DISTANCE(v, VEC_FromText('[$]')) LIMIT 1",
        "SELECT id FROM e IGNORE INDEX (v) ORDER BY DISTANCE(v, '[$]', 'EUCLIDEAN') LIMIT 1",
        "SELECT id FROM e WHERE VEC_L2_DISTANCE(v, '[$]') < 0.5 ORDER BY VEC_L2_DISTANCE(v, '[$]') LIMIT 1",
    ] {
        let nearest = query_three(&mut conn, ["1", "2", "3"].map(|id| search.replace('$', id))).await?;
        ensure!(nearest[1].0 == ["'2'"] && nearest[2].0 == ["'3'"] && nearest[2].1, "{search}: {nearest:?}");
    }

    // A plan is not reused for another type of literal, or for a LIMIT that it embeds.
    ensure!(query_cached(&mut conn, "SELECT c FROM t WHERE id='2'").await?.0 == ["'two'"]);
    ensure!(query_cached(&mut conn, "SELECT c FROM t WHERE id='2'").await?.0 == ["'two'"]);
    ensure!(query_cached(&mut conn, "SELECT id FROM t WHERE id>0 LIMIT 1").await?.0.len() == 1);
    ensure!(query_cached(&mut conn, "SELECT id FROM t WHERE id>0 LIMIT 2").await?.0.len() == 2);
    ensure!(query_cached(&mut conn, "SELECT id FROM t WHERE id>1 LIMIT 2").await?.0.len() == 2);
    for (n, rows, is_hit) in [(10, 2, false), (20, 1, false), (10, 2, true)] {
        let result = query_cached(&mut conn, &format!("SELECT id FROM t WHERE n={n}")).await?;
        ensure!((result.0.len(), result.1) == (rows, is_hit), "n={n}: {result:?}");
    }

    conn.query_drop("CREATE TABLE place (id INT PRIMARY KEY, p POINT NOT NULL SRID 0, SPATIAL KEY (p))")
        .await?;
    conn.query_drop("INSERT INTO place VALUES (1, POINT(1, 0)), (2, POINT(2, 0)), (3, POINT(3, 0))").await?;
    wait_for_row_count(&mut conn, "place").await?;
    let near =
        |x| format!("SELECT id FROM place WHERE ST_Distance(p, ST_GeomFromText('POINT({x} 0)')) < 0.5");
    let places = query_three(&mut conn, [1, 2, 3].map(near)).await?;
    ensure!(places[2].0 == ["'3'"] && places[2].1, "{places:?}");

    // DML statements.
    for (id, n) in [(1, 11), (2, 21), (3, 31)] {
        conn.query_drop(format!("UPDATE t SET n={n} WHERE id={id}")).await?;
    }
    for id in 4..8 {
        conn.query_drop(format!("INSERT INTO t (id, c, n) VALUES ({id}, 'v{id}', {id})")).await?;
    }
    conn.query_drop("DELETE FROM t WHERE id=1").await?;
    conn.query_drop("DELETE FROM t WHERE id=2").await?;
    let duplicate = conn.query_drop("INSERT INTO t (id, c, n) VALUES (7, 'x', 0)").await.unwrap_err();
    ensure!(duplicate.to_string().contains("Duplicate entry '7' for key 't.PRIMARY'"), "{duplicate}");
    let all: Vec<(i32, Option<String>, i32)> = conn.query("SELECT id, c, n FROM t ORDER BY id").await?;
    let ids: Vec<(i32, i32)> = all.iter().map(|(id, _, n)| (*id, *n)).collect();
    ensure!(ids == [(3, 31), (4, 4), (5, 5), (6, 6), (7, 7)] && all[1].1.as_deref() == Some("v4"), "{all:?}");

    // A plan is not reused under another schema or database.
    conn.query_drop("ALTER TABLE t DROP COLUMN u, ADD COLUMN w INT DEFAULT 5").await?;
    let sql = "SELECT * FROM t WHERE id=4";
    let first = query_cached(&mut conn, sql).await?;
    conn.query_drop("ALTER TABLE t DROP COLUMN w").await?;
    ensure!(query_cached(&mut conn, sql).await?.0 == ["'4', 'v4', '4'"], "{first:?}");
    conn.query_drop("CREATE DATABASE e").await?;
    conn.query_drop("CREATE TABLE e.t (id INT PRIMARY KEY)").await?;
    conn.query_drop("USE e").await?;
    ensure!(query_cached(&mut conn, sql).await?.0.is_empty());
    conn.query_drop("USE d").await?;

    // A transaction sees its own writes.
    conn.query_drop("BEGIN").await?;
    conn.query_drop("UPDATE t SET n=99 WHERE id=4").await?;
    for _ in 0..3 {
        ensure!(query_cached(&mut conn, "SELECT n FROM t WHERE id=4").await?.0 == ["'99'"]);
    }
    conn.query_drop("ROLLBACK").await?;
    ensure!(query_cached(&mut conn, "SELECT n FROM t WHERE id=4").await?.0 == ["'4'"]);
    conn.query_drop("SET rutile_text_plan_cache = OFF").await?;
    ensure!(!query_cached(&mut conn, "SELECT n FROM t WHERE id=4").await?.1);
    drop(conn);
    db.stop()
}

/// A prepared statement uses the parameter types of the current execution, not those of the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parameters_may_change_their_types() -> Result<()> {
    const LARGEST: u64 = u64::MAX;
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE d").await?;
    conn.query_drop("CREATE TABLE d.t (id INT PRIMARY KEY, u BIGINT UNSIGNED, KEY (u))").await?;
    conn.exec_drop("INSERT INTO d.t VALUES (1, ?), (2, ?), (3, 5)", (LARGEST, Value::NULL)).await?;
    let select = conn.prep("SELECT id FROM d.t WHERE u = ? OR (? IS NULL AND u IS NULL)").await?;
    for (value, expected) in [
        (Value::NULL, vec![2]),
        (Value::UInt(LARGEST), vec![1]),
        (Value::Int(5), vec![3]),
        (Value::Int(-1), vec![]),
        (Value::Bytes(b"18446744073709551615".to_vec()), vec![1]),
        (Value::Double(5.0), vec![3]),
        (Value::NULL, vec![2]),
    ] {
        let actual: Vec<i32> = conn.exec(&select, (value.clone(), value.clone())).await?;
        ensure!(actual == expected, "{value:?}: {actual:?}");
    }
    let echo = conn.prep("SELECT ?").await?;
    let largest: Option<u64> = conn.exec_first(&echo, (LARGEST,)).await?;
    let none: Option<Option<i64>> = conn.exec_first(&echo, (Value::NULL,)).await?;
    ensure!(largest == Some(LARGEST) && none == Some(None), "{largest:?} {none:?}");
    let all: Vec<i32> = conn.exec("SELECT id FROM d.t ORDER BY id LIMIT ?", (LARGEST,)).await?;
    ensure!(all == [1, 2, 3], "{all:?}");
    drop(conn);
    db.stop()
}

/// Returns the columns, rows and warnings of a statement, or its error.
async fn outcome(conn: &mut Conn, sql: &str) -> Result<String> {
    let rows: Vec<Row> = match conn.query(sql).await {
        Ok(rows) => rows,
        Err(error) => return Ok(error.to_string()),
    };
    let describe = |column: &Column| {
        let shape = (column.column_type(), column.column_length(), column.decimals(), column.flags());
        format!("{} {shape:?}", column.name_str())
    };
    let columns: Vec<String> = rows.iter().take(1).flat_map(Row::columns_ref).map(describe).collect();
    let warnings: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    Ok(format!("{columns:?} {rows:?} {warnings:?}"))
}

async fn run_all(conn: &mut Conn, statements: &[&str]) -> Result<()> {
    for sql in statements {
        conn.query_drop(*sql).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_plans_keep_the_meaning_of_literals() -> Result<()> {
    let mut db = Playground::start()?;
    let mut cached = db.connect("").await?;
    let mut fresh = db.connect("").await?;
    let setup = [
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (id INT PRIMARY KEY, n INT, p DECIMAL(6,2), d DATE, y YEAR, s VARCHAR(9), KEY (n), KEY (d))",
        "INSERT INTO t VALUES (1, 5, 5.5, '2020-01-02', 2005, '5'), (2, 6, 5, '2021-01-01', 1999, '5x'), \
         (3, NULL, NULL, NULL, NULL, NULL)",
    ];
    run_all(&mut cached, &setup).await?;
    wait_for_row_count(&mut cached, "t").await?;
    run_all(&mut fresh, &["USE d", "SET rutile_text_plan_cache = OFF"]).await?;
    let values = [
        "5",
        "6",
        "20200102",
        "99",
        "5.0",
        "5.5",
        "5.499",
        "'5'",
        "'6'",
        "'5.5'",
        "'5x'",
        "'2020-01-02'",
        "'x'",
    ];
    for template in [
        "SELECT id FROM t WHERE n <= $ ORDER BY id",
        "SELECT id FROM t WHERE p = $ OR y = $ ORDER BY id",
        "SELECT id FROM t WHERE d >= $ ORDER BY id",
        "SELECT id FROM t WHERE s = $ OR s IN ('a', $, 'b') ORDER BY id",
        "SELECT id FROM t WHERE n NOT IN (7, $, -1) ORDER BY id",
        "SELECT a.id, $ FROM t a JOIN t b ON b.id = a.id AND b.s LIKE $ ORDER BY 1",
        "SELECT (SELECT COUNT(*) FROM t WHERE n > $), 1 + /* $ */ 1",
        "SELECT id, n > $, CASE WHEN p = $ THEN 'yes' END FROM t ORDER BY FIELD(s, $, '5x'), id",
        "SELECT SUM(s LIKE $), MAX(n) > $ FROM t",
        "SELECT n > $ AS k, COUNT(*) FROM t GROUP BY n > $ WITH ROLLUP",
        "SELECT id, n > $ FROM t ORDER BY `n > 5`, id",
        "SELECT $, id, n + $, CONCAT(s, $), IF(n > 5, p, $) FROM t WHERE id < 3",
        "SELECT $ * $ AS square, n + $ * $ FROM t WHERE id = 1",
        "SELECT $, $, -$, UPPER($) AS u FROM t WHERE id = 1",
        "SELECT $ FROM t ORDER BY `5` DESC",
        "SELECT $ AS k, n FROM t HAVING n = k",
        "SELECT $ AS k UNION ALL SELECT n FROM t WHERE id = 2",
        "SELECT id, n % $, n DIV $ FROM t WHERE n > 0",
        "SELECT CAST(n AS UNSIGNED) - $ FROM t WHERE n > 0",
        "SELECT id FROM t WHERE n * $ > 28 ORDER BY id",
        "SELECT id FROM t WHERE (n, s) IN (($, '5'), (6, $), (NULL, -1)) ORDER BY id",
        "SELECT id FROM t WHERE (id, n) IN ((1, $), (2, $), (3, NULL)) ORDER BY id",
        "SELECT id, (id, d) NOT IN ((1, $), (2, NULL)) FROM t ORDER BY id",
    ] {
        for value in values {
            let sql = template.replace('$', value);
            let actual = outcome(&mut cached, &sql).await?;
            let expected = outcome(&mut fresh, &sql).await?;
            ensure!(actual == expected, "{sql}: {actual} instead of {expected}");
        }
    }
    for (list, ids, is_hit) in
        [("1, 2", 2, false), ("3, 9, 9", 1, false), ("9, 1, 2, 3", 3, true), ("8, 9", 0, true)]
    {
        let result =
            query_cached(&mut cached, &format!("/* {list} */ SELECT id FROM t WHERE id IN ({list})")).await?;
        ensure!((result.0.len(), result.1) == (ids, is_hit), "{list}: {result:?}");
    }
    for template in [
        "SELECT EXISTS (SELECT 1 FROM t WHERE n = $)",
        "SELECT y, SUM(CASE WHEN n > $ THEN p ELSE 0 END) AS total FROM t GROUP BY y",
        "SELECT id, n = $ FROM t ORDER BY FIELD(id, $, 1)",
    ] {
        let results =
            query_three(&mut cached, ["5", "6", "77"].map(|value| template.replace('$', value))).await?;
        ensure!(results[2].1, "{template} is planned again");
    }
    cached.query_drop("UPDATE t SET n = n + 9000000000000000000 WHERE id = 9").await?;
    let overflow = outcome(&mut cached, "UPDATE t SET n = n + 9223372036854775807 WHERE id = 1").await?;
    ensure!(overflow.contains("(n + 9223372036854775807)"), "{overflow}");
    let mut is_hit = false;
    for rows in ["(4, 1), (5, 2)", "(6, NULL), (7, '3')", "(8, -4), (9, 4.6), (10, TRUE)"] {
        is_hit = query_cached(&mut cached, &format!("INSERT INTO t (id, n) VALUES {rows}")).await?.1;
    }
    let inserted: Vec<Option<i32>> = cached.query("SELECT n FROM t WHERE id > 5 ORDER BY id").await?;
    ensure!(is_hit && inserted == [None, Some(3), Some(-4), Some(5), Some(1)], "{is_hit} {inserted:?}");
    drop((cached, fresh));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn varying_limits_items_and_row_lists_share_a_plan() -> Result<()> {
    let mut db = Playground::start()?;
    let mut cached = db.connect("").await?;
    let mut fresh = db.connect("").await?;
    let setup = [
        "SET GLOBAL rutile_auto_analyze = OFF",
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (id INT PRIMARY KEY, a INT, b INT, s VARCHAR(9), KEY (a, b))",
        "INSERT INTO t WITH RECURSIVE r AS (SELECT 1 i UNION ALL SELECT i + 1 FROM r WHERE i < 900) \
         SELECT i, i % 3, i, i FROM r",
        "ANALYZE TABLE t",
    ];
    run_all(&mut cached, &setup).await?;
    run_all(&mut fresh, &["USE d", "SET rutile_text_plan_cache = OFF"]).await?;
    for template in [
        "SELECT id FROM t ORDER BY id LIMIT $",
        "SELECT s FROM t WHERE a = 1 ORDER BY b DESC LIMIT $, $",
        "SELECT t.id, u.s FROM t LEFT JOIN t u ON u.id = t.b ORDER BY t.s LIMIT $ OFFSET 3",
        "SELECT s FROM t WHERE id = $ LIMIT $",
        "SELECT $, 'x$', id + $, CONCAT(s, '$') AS c FROM t WHERE id = 1",
        "SELECT id FROM t WHERE (a, b) IN (#) ORDER BY id",
        "SELECT id FROM t WHERE (s, b) IN (($, $), (2, 2), (4, 4)) ORDER BY id",
    ] {
        // The first execution adds the shape, the second pins the literals, and the third finds that they
        // vary.
        for (run, number) in (17..=26).enumerate() {
            let rows: Vec<String> = (1..=number).map(|b| format!("({}, {b})", b % 2)).collect();
            let sql = template.replace('$', &number.to_string()).replace('#', &rows.join(", "));
            let is_hit = query_cached(&mut cached, &sql).await?.1;
            ensure!(is_hit || run < 3, "{sql} is planned again");
            if is_hit {
                let actual = outcome(&mut cached, &sql).await?;
                let expected = outcome(&mut fresh, &sql).await?;
                ensure!(actual == expected, "{sql}: {actual} instead of {expected}");
            }
        }
    }
    for (offset, count, is_hit) in [(3, 5, false), (9, 30, true), (0, 5, false), (3, 0, false), (1, 2, true)]
    {
        let ids: Vec<u64> = cached.exec("SELECT id FROM t ORDER BY id LIMIT ?, ?", (offset, count)).await?;
        let from_cache: Option<bool> = cached.query_first("SELECT @@last_plan_from_cache").await?;
        ensure!(ids == Vec::from_iter(offset + 1..=offset + count), "LIMIT {offset}, {count}: {ids:?}");
        ensure!(from_cache == Some(is_hit), "LIMIT {offset}, {count}: {from_cache:?}");
    }
    drop((cached, fresh));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inserted_rows_store_the_same_values_with_a_cached_plan() -> Result<()> {
    let mut db = Playground::start()?;
    let mut cached = db.connect("").await?;
    let mut fresh = db.connect("").await?;
    let table = "CREATE TEMPORARY TABLE t (id SERIAL, n TINYINT, p DECIMAL(4,1), f DOUBLE, d DATE, s VARCHAR(4), \
                 b BINARY(3), e ENUM('a', '7'), j JSON)";
    run_all(&mut cached, &["CREATE DATABASE d", "USE d", table]).await?;
    run_all(&mut fresh, &["USE d", table, "SET rutile_text_plan_cache = OFF"]).await?;
    let values = "1 2 007 300 20200102 999999999999999999 9223372036854775808 1. .55 01.50 -1 'a' '7' '' 'abcde' \
                  '2020-01-02' 'it''s' 'é' NULL";
    for column in ["n", "p", "f", "d", "s", "b", "e", "j"] {
        for value in values.split(' ') {
            let sql = format!("INSERT IGNORE INTO t ({column}) VALUES (NULL), ({value})");
            let actual = outcome(&mut cached, &sql).await?;
            let expected = outcome(&mut fresh, &sql).await?;
            ensure!(actual == expected, "{sql}: {actual} instead of {expected}");
        }
    }
    let all = "SELECT n, p, f, d, s, b, e, j FROM t ORDER BY id";
    ensure!(outcome(&mut cached, all).await? == outcome(&mut fresh, all).await?);
    ensure!(query_cached(&mut cached, "INSERT IGNORE INTO t (n) VALUES (5), (6)").await?.1);
    drop((cached, fresh));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn assigned_literals_share_a_plan() -> Result<()> {
    let mut db = Playground::start()?;
    let mut cached = db.connect("").await?;
    let mut fresh = db.connect("").await?;
    for (conn, name) in [(&mut cached, "cached"), (&mut fresh, "fresh")] {
        conn.query_drop(format!("CREATE DATABASE {name}")).await?;
        conn.query_drop(format!("USE {name}")).await?;
        let table = "CREATE TABLE t (id INT PRIMARY KEY, s TEXT, j JSON)";
        run_all(conn, &[table, "INSERT INTO t VALUES (1, 'a', '{}'), (2, NULL, '{}')"]).await?;
    }
    wait_for_row_count(&mut cached, "t").await?;
    fresh.query_drop("SET rutile_text_plan_cache = OFF").await?;
    let values = ["'a'", "'bb'", "'ccc'", "'it''s'", r"'a\tb'", "'é'", "''", "7", "700", "70000"];
    for template in [
        "UPDATE t SET s = $ WHERE id = 1",
        "UPDATE t SET s = CASE WHEN id = 1 THEN $ WHEN id = 2 THEN 'x' END WHERE id IN (1, 2)",
        "UPDATE t SET s = CASE id WHEN 2 THEN $ ELSE s END",
        "UPDATE t SET s = CONCAT(IFNULL(s, ''), $), j = JSON_SET(j, '$.k', $)",
        "REPLACE INTO t (id, s) SELECT id + 2, $ FROM t WHERE id = 1",
    ] {
        for (number, value) in values.into_iter().enumerate() {
            let sql = template.replace(" $", &format!(" {value}"));
            let is_hit = query_cached(&mut cached, &sql).await?.1;
            ensure!(is_hit || number != 2, "{sql} is planned again");
            fresh.query_drop(&sql).await?;
            let all = "SELECT * FROM t ORDER BY id";
            let actual = query_cached(&mut cached, all).await?;
            let expected = query_cached(&mut fresh, all).await?;
            ensure!(actual.0 == expected.0, "{sql}: {actual:?} instead of {expected:?}");
        }
    }
    cached.query_drop("CREATE TRIGGER counter BEFORE UPDATE ON t FOR EACH ROW SET @n = @n + 1").await?;
    for _ in 0..3 {
        run_all(&mut cached, &["SET @n = 1", "UPDATE t SET s = CONCAT(id, ':', @n)"]).await?;
        let (rows, _) = query_cached(&mut cached, "SELECT s FROM t ORDER BY id").await?;
        ensure!(rows == ["'1:1'", "'2:2'", "'3:3'"], "{rows:?}");
    }
    // INTO must not take the point get fast path, which returns the row.
    for (number, id) in [1, 2, 1, 2, 1].into_iter().enumerate() {
        let text = query_cached(&mut cached, &format!("SELECT id INTO @a FROM t WHERE id = {id}")).await?;
        ensure!(text == (Vec::new(), number > 1), "{text:?}");
        cached.exec_drop("SELECT id INTO @b FROM t WHERE id = ?", (id,)).await?;
        let assigned: Option<(i32, i32)> = cached.query_first("SELECT @a, @b").await?;
        ensure!(assigned == Some((id, id)), "{assigned:?}");
    }
    drop((cached, fresh));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_is_replaced_only_if_a_dependency_changes() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let setup = [
        "SET GLOBAL rutile_auto_analyze = OFF",
        "SET rutile_keep_plans = OFF",
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (id INT PRIMARY KEY, n INT, m INT, KEY (n))",
        "CREATE TABLE u (id INT PRIMARY KEY)",
        "INSERT INTO t WITH RECURSIVE r AS (SELECT 1 i UNION ALL SELECT i + 1 FROM r WHERE i < 900) \
         SELECT i, IF(i < 10, i, 0), i FROM r",
        "INSERT INTO u VALUES (1), (2)",
        "ANALYZE TABLE t, u",
        "CREATE VIEW v AS SELECT id, n, m FROM t",
    ];
    run_all(&mut conn, &setup).await?;
    let execute = async |conn: &mut Conn, n: i32| -> Result<(Option<i64>, bool)> {
        let sum: Option<Option<i64>> =
            conn.exec_first("SELECT SUM(m) FROM v JOIN u USING (id) WHERE n = ?", (n,)).await?;
        let is_hit: Option<bool> = conn.query_first("SELECT @@last_plan_from_cache").await?;
        Ok((sum.flatten(), is_hit == Some(true)))
    };
    ensure!(execute(&mut conn, 1).await? == (Some(1), false));
    ensure!(execute(&mut conn, 0).await? == (None, false), "a frequent value needs its own plan");
    for (change, sum, is_hit) in [
        ("DO 0", Some(2), true),
        ("CREATE TABLE w (id INT PRIMARY KEY)", Some(2), true),
        ("ANALYZE TABLE w", Some(2), true),
        ("CREATE TEMPORARY TABLE t (id INT)", Some(2), true),
        ("CREATE TEMPORARY TABLE u (id INT)", None, false),
        ("DROP TEMPORARY TABLE t, u", Some(2), true),
        ("ANALYZE TABLE t", Some(2), false),
        ("ALTER TABLE t ADD COLUMN x INT", Some(2), false),
        ("CREATE OR REPLACE VIEW v AS SELECT id, n, 10 * m AS m FROM t", Some(20), false),
        ("SET sql_select_limit = 0", None, false),
    ] {
        conn.query_drop(change).await?;
        let actual = execute(&mut conn, 2).await?;
        ensure!(actual == (sum, is_hit), "after {change}: {actual:?}");
    }
    drop(conn);
    db.stop()
}
