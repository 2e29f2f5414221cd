//! Drops the secondary indexes of the benchmarks' schemas, and follows the index advice.

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

const EVERYDAY_SCHEMA: &str = include_str!("../../../../bench/everyday/schema.sql");
const EVERYDAY_SHAPES: &str = include_str!("../../../../bench/everyday/shapes.sql");
/// The number of rows of each kind.
const EVERYDAY_SIZES: [(&str, u64); 7] = [
    ("post", 4000),
    ("term", 300),
    ("author", 50),
    ("option", 1000),
    ("host", 100),
    ("item", 2000),
    ("run", 1000),
];

const TPCC_SCHEMA: &str = include_str!("../../../../bench/tpcc/schema.sql");
/// Two districts, in the columns that statements search by.
const TPCC_DATA: &str = "CREATE TABLE numbers (n INT PRIMARY KEY);
    INSERT INTO numbers WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 99)
      SELECT a.n * 100 + b.n FROM r a, r b WHERE a.n < 60;
    INSERT INTO customer (c_w_id, c_d_id, c_id, c_first, c_last)
      SELECT 1, n % 2, n DIV 2, CONCAT('F', n * 7919 % 6000), CONCAT('NAME', n DIV 2 % 1000) FROM numbers;
    INSERT INTO orders (o_w_id, o_d_id, o_id, o_c_id) SELECT 1, n % 2, n DIV 2, n DIV 2 * 7 % 3000 FROM numbers;
    INSERT INTO new_order SELECT 1, n % 2, n DIV 2 FROM numbers WHERE n >= 4200;
    INSERT INTO order_line (ol_w_id, ol_d_id, ol_o_id, ol_number, ol_i_id)
      SELECT 1, a.n % 2, a.n DIV 2, b.n, (a.n * 31 + b.n) % 6000 FROM numbers a, numbers b WHERE b.n < 3;
    INSERT INTO stock (s_w_id, s_i_id, s_quantity) SELECT 1, n, 10 + n % 90 FROM numbers;
    ANALYZE TABLE customer, orders, new_order, order_line, stock;";
/// The statements of TPC-C that do not name a whole primary key.
const TPCC_SEARCHES: &str =
    "SELECT c_id FROM customer WHERE c_w_id = 1 AND c_d_id = 1 AND c_last = 'NAME{name}' ORDER BY c_first;
    SELECT o_id, o_carrier_id, o_entry_d FROM orders WHERE o_w_id = 1 AND o_d_id = 1 AND o_c_id = {customer}
      ORDER BY o_id DESC LIMIT 1;
    SELECT no_o_id FROM new_order WHERE no_w_id = 1 AND no_d_id = 1 ORDER BY no_o_id LIMIT 1 FOR UPDATE;
    UPDATE order_line SET ol_delivery_d = NOW() WHERE ol_w_id = 1 AND ol_d_id = 1 AND ol_o_id = {customer};
    SELECT COUNT(DISTINCT s_i_id) FROM order_line, stock WHERE ol_w_id = 1 AND ol_d_id = 1 AND ol_o_id < 3000
      AND ol_o_id >= 2980 AND s_w_id = 1 AND s_i_id = ol_i_id AND s_quantity < 15;";

/// Returns the statements of a script. Each ends with a semicolon at the end of a line.
fn statements(script: &str) -> Vec<String> {
    let lines: Vec<&str> = script.lines().filter(|line| !line.starts_with("--")).collect();
    (lines.join("\n") + "\n")
        .split(";\n")
        .map(|text| text.trim().to_owned())
        .filter(|text| !text.is_empty())
        .collect()
}

/// Fills in the placeholders that `shapes.sql` describes, with values that depend on the `round`.
fn fill(shape: &str, sizes: &[(&str, u64)], round: u64) -> Result<String> {
    let values = |text: &str, seed: u64| {
        let kinds = sizes.iter().copied().chain([("digit", 9), ("serial", 1000)]);
        kinds.fold(text.to_owned(), |text, (kind, size)| {
            text.replace(&format!("{{{kind}}}"), &(1 + seed * 7919 % size).to_string())
        })
    };
    let mut text = shape.to_owned();
    while let Some((before, rest)) = text.split_once('[') {
        let (list, after) = rest.split_once(']').context("a list does not end")?;
        let (count, item) = list.split_once(": ").context("a list has no count")?;
        let items: Vec<String> =
            (0..count.parse()?).map(|copy: u64| values(item, round * 100 + copy)).collect();
        text = [before, &items.join(", "), after].concat();
    }
    Ok(values(&text, round))
}

/// Runs each search a few times without keeping its changes. Returns the rows that each digest has examined.
async fn examined(conn: &mut Conn, searches: &[String], sizes: &[(&str, u64)]) -> Result<Vec<(String, u64)>> {
    conn.query_drop("TRUNCATE performance_schema.events_statements_summary_by_digest").await?;
    for round in 1..=3 {
        for search in searches {
            let text = fill(search, sizes, round)?;
            conn.query_drop("BEGIN").await?;
            conn.query_drop(&text).await.context(text)?;
            conn.query_drop("ROLLBACK").await?;
        }
    }
    let sums = "SELECT DIGEST_TEXT, SUM_ROWS_EXAMINED FROM performance_schema.events_statements_summary_by_digest \
        WHERE SCHEMA_NAME = 'd' AND DIGEST_TEXT NOT LIKE '%_schema%' ORDER BY DIGEST";
    Ok(conn.query(sums).await?)
}

async fn follow_advice(setup: &str, workload: &str, sizes: &[(&str, u64)]) -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop(
        "SET GLOBAL rutile_auto_analyze = OFF; SET rutile_result_cache = OFF; CREATE DATABASE d; USE d",
    )
    .await?;
    for statement in statements(setup) {
        conn.query_drop(&statement).await.context(statement)?;
    }
    let mut searches = statements(workload);
    searches.retain(|text| ["SELECT", "UPDATE", "DELETE"].iter().any(|verb| text.starts_with(verb)));
    let original = examined(&mut conn, &searches, sizes).await?;

    let indexes = "SELECT DISTINCT TABLE_NAME, INDEX_NAME FROM information_schema.STATISTICS \
        WHERE TABLE_SCHEMA = 'd' AND INDEX_NAME <> 'PRIMARY'";
    for (table, index) in conn.query::<(String, String), _>(indexes).await? {
        match conn.query_drop(format!("DROP INDEX `{index}` ON `{table}`")).await {
            // A foreign key needs the index.
            Err(mysql_async::Error::Server(error)) if error.code == 1553 => {}
            dropped => dropped?,
        }
    }
    let remaining: Vec<(String, String)> = conn.query(indexes).await?;
    let without = examined(&mut conn, &searches, sizes).await?;
    let advice: Vec<String> =
        conn.query("SELECT DISTINCT CREATE_INDEX FROM information_schema.RUTILE_INDEX_ADVICE").await?;
    ensure!(
        conn.query::<(String, String), _>(indexes).await? == remaining,
        "the advice has created an index"
    );
    for statement in &advice {
        conn.query_drop(statement).await.with_context(|| statement.clone())?;
    }
    let advised = examined(&mut conn, &searches, sizes).await?;

    let [original_sum, without_sum, advised_sum] =
        [&original, &without, &advised].map(|rows| rows.iter().map(|(_, count)| count).sum::<u64>());
    println!("{original_sum} rows, {without_sum} without indexes, and {advised_sum} with {advice:#?}");
    ensure!(without_sum > 2 * original_sum && advised_sum <= 2 * original_sum);
    let worse: Vec<_> =
        original.iter().zip(&advised).filter(|((_, before), (_, after))| *after > 2 * before + 100).collect();
    ensure!(worse.is_empty(), "{worse:#?}");
    drop(conn);
    db.stop()
}

#[tokio::test]
async fn advice_restores_the_indexes_of_tpcc() -> Result<()> {
    follow_advice(&format!("{TPCC_SCHEMA}{TPCC_DATA}"), TPCC_SEARCHES, &[("name", 999), ("customer", 2999)])
        .await
}

#[tokio::test]
async fn advice_restores_the_indexes_of_everyday_applications() -> Result<()> {
    let sized =
        |text: String, (kind, size): &(&str, u64)| text.replace(&format!("{{{kind}}}"), &size.to_string());
    let schema = EVERYDAY_SIZES.iter().fold(EVERYDAY_SCHEMA.replace("c.n < 10", "c.n < 1"), sized);
    follow_advice(&schema, EVERYDAY_SHAPES, &EVERYDAY_SIZES).await
}

#[tokio::test]
async fn all_advice_can_be_followed() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    for statement in [
        "CREATE TABLE t (id INT PRIMARY KEY, a INT, b INT, a_b INT, c INT, KEY hidden (c) INVISIBLE)",
        "INSERT INTO t WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 500) \
         SELECT n, n % 5, n, n, n FROM r",
        "ANALYZE TABLE t",
        "SELECT id FROM t WHERE a = 3 ORDER BY b LIMIT 1",
        "PREPARE p FROM 'SELECT id FROM t WHERE a_b = ?'; SET @v = 7; EXECUTE p USING @v",
        r#"SET sql_mode = ANSI_QUOTES; SELECT "id" FROM "t" WHERE "c" = 7; SET sql_mode = DEFAULT"#,
    ] {
        conn.query_drop(statement).await.context(statement)?;
    }
    let all = "SELECT CREATE_INDEX, DIGEST FROM information_schema.RUTILE_INDEX_ADVICE";
    let advice: Vec<(String, String)> = conn.query(format!("{all} ORDER BY 1")).await?;
    ensure!(advice.len() == 3 && advice[0].0.ends_with("ALTER INDEX `hidden` VISIBLE"), "{advice:#?}");
    let selected: Vec<(String, String)> =
        conn.query(format!("{all} WHERE DIGEST = '{}'", advice[0].1)).await?;
    ensure!(selected[..] == advice[..1], "{selected:#?}");
    for (statement, _) in &advice {
        conn.query_drop(statement).await.with_context(|| statement.clone())?;
    }
    drop(conn);
    db.stop()
}
