//! Statistics from ANALYZE TABLE affect plans on every SQL server and survive restarts.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, Row};
use rutile_tests::process::{Playground, SqlServer, connect};
use rutile_tests::wait::until_async;

const RARE: &str = "SELECT n FROM d.t WHERE flag = 'rare'";
const COMMON: &str = "SELECT n FROM d.t WHERE flag = 'common'";

/// Returns a plan's operators with their access objects, root first.
async fn plan(conn: &mut Conn, sql: &str) -> Result<String> {
    let rows: Vec<Row> = conn.query(format!("EXPLAIN FORMAT=ROW {sql}")).await?;
    let line = |row: &Row| {
        let cell = |name: &str| row.get::<String, _>(name).unwrap_or_default();
        format!("{} {}", cell("id"), cell("access object"))
    };
    Ok(rows.iter().map(line).collect::<Vec<_>>().join("\n"))
}

fn uses_index(plan: &str) -> bool {
    plan.contains("IndexLookUp") && plan.contains("kf")
}

/// Returns whether the rare value uses the index and the common one uses a full scan.
async fn plans_differ(conn: &mut Conn) -> Result<bool> {
    Ok(uses_index(&plan(conn, RARE).await?) && plan(conn, COMMON).await?.contains("FullScan"))
}

/// Inserts 8,000 rows, 10 of which have the rare value.
async fn fill(conn: &mut Conn) -> Result<()> {
    conn.query_drop("CREATE DATABASE d").await?;
    let columns =
        "id INT PRIMARY KEY, flag VARCHAR(20), n INT, e ENUM('x', 'y'), KEY kf (flag), KEY kn (n, flag)";
    conn.query_drop(format!("CREATE TABLE d.t ({columns})")).await?;
    for start in (0..8000).step_by(2000) {
        let row = |id: i32| {
            let flag = if id % 800 == 3 { "rare" } else { "common" };
            format!("({id}, '{flag}', {}, '{}')", id % 50, if id % 4 == 0 { "x" } else { "y" })
        };
        let rows: Vec<String> = (start..start + 2000).map(row).collect();
        conn.query_drop(format!("INSERT INTO d.t VALUES {}", rows.join(", "))).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skewed_values_get_different_plans_on_all_servers() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("SET GLOBAL rutile_auto_analyze = OFF").await?;
    let other = SqlServer::start(&db)?;
    let mut remote_conn = connect(other.port, "").await?;
    fill(&mut conn).await?;
    // Without statistics, every value uses the index.
    ensure!(uses_index(&plan(&mut conn, COMMON).await?));

    let result: Vec<(String, String, String, String)> = conn.query("ANALYZE TABLE d.t, d.nope").await?;
    let words: Vec<&str> =
        result.iter().flat_map(|(_, _, kind, text)| [kind.as_str(), text.as_str()]).collect();
    ensure!(
        words == ["status", "OK", "Error", "Table 'd.nope' doesn't exist", "status", "Operation failed"],
        "{result:?}"
    );
    ensure!(plans_differ(&mut conn).await?, "{}", plan(&mut conn, COMMON).await?);
    ensure!(plans_differ(&mut remote_conn).await?, "the other server has not loaded the statistics");

    let cardinality = "SELECT index_name, seq_in_index, cardinality FROM information_schema.statistics \
                       WHERE table_schema = 'd' ORDER BY 1, 2";
    let cardinalities: Vec<(String, u32, u64)> = conn.query(cardinality).await?;
    let actual: Vec<u64> = cardinalities.into_iter().map(|(_, _, cardinality)| cardinality).collect();
    ensure!(actual == [2, 50, 51, 8000], "{actual:?}");
    let rows: Option<u64> =
        conn.query_first("SELECT table_rows FROM information_schema.tables WHERE table_schema = 'd'").await?;
    ensure!(rows == Some(8000), "{rows:?}");
    Box::pin(check_histograms(&mut conn)).await?;

    // Changes made through one server are counted on the other.
    remote_conn.query_drop("DELETE FROM d.t WHERE id < 500").await?;
    until_async("the first server sees the modify count", async || {
        let meta: Vec<Row> = conn.query("SHOW STATS_META WHERE Table_name = 't'").await?;
        let meta = meta.first().context("a table that was analyzed")?;
        let cell = |name: &str| meta.get::<u64, _>(name);
        Ok(cell("Modify_count") == Some(500) && cell("Row_count") == Some(7500))
    })
    .await?;
    let health: Vec<(String, String, String, u64)> = conn.query("SHOW STATS_HEALTHY").await?;
    ensure!(health == [("d".to_owned(), "t".to_owned(), String::new(), 93)], "{health:?}");
    for (filter, count) in [
        ("WHERE Db_name = 'd' AND Table_name IN ('t', 'none') AND Healthy > 90", 1),
        ("WHERE Db_name = 'none' OR Healthy > 90", 1),
        ("WHERE Db_name = (SELECT 'd')", 1),
        ("WHERE Table_name = 'none'", 0),
        ("LIKE 'd%'", 1),
    ] {
        let rows: Vec<Row> = conn.query(format!("SHOW STATS_HEALTHY {filter}")).await?;
        ensure!(rows.len() == count, "{filter}: {rows:?}");
    }

    drop((conn, remote_conn, other));
    db.stop()?;
    db.spawn()?;
    let mut conn = db.connect("").await?;
    let cardinalities: Vec<(String, u32, u64)> = conn.query(cardinality).await?;
    ensure!(cardinalities.first().is_some_and(|(_, _, values)| *values == 2), "{cardinalities:?}");
    // The first statement that needs the analysis loads it.
    let first_plan = plan(&mut conn, COMMON).await?;
    ensure!(first_plan.contains("FullScan"), "{first_plan}");
    ensure!(plans_differ(&mut conn).await?, "{}", plan(&mut conn, RARE).await?);

    // A plan is cached only once its analysis has been loaded.
    let other = SqlServer::start(&db)?;
    let mut remote_conn = connect(other.port, "").await?;
    for id in 600..603 {
        remote_conn.exec_drop("SELECT n FROM d.t WHERE id = ?", (id,)).await?;
    }
    let is_cached: Option<bool> = remote_conn.query_first("SELECT @@last_plan_from_cache").await?;
    ensure!(is_cached == Some(true));
    drop((conn, remote_conn, other));
    db.stop()
}

async fn check_histograms(conn: &mut Conn) -> Result<()> {
    let text = async |conn: &mut Conn, sql: &str| -> Result<Vec<String>> {
        let rows: Vec<(String, String, String, String)> = conn.query(sql).await?;
        Ok(rows.into_iter().map(|(table, op, kind, text)| format!("{table} {op} {kind} {text}")).collect())
    };
    let created = text(conn, "ANALYZE TABLE d.t UPDATE HISTOGRAM ON n, flag, nope WITH 10 BUCKETS").await?;
    ensure!(
        created
            == [
                "d.t histogram Error The column 'nope' does not exist.",
                "d.t histogram status Histogram statistics created for column 'n'.",
                "d.t histogram status Histogram statistics created for column 'flag'."
            ],
        "{created:?}"
    );
    let documents: Vec<(String, String)> = conn
        .query("SELECT column_name, histogram FROM information_schema.column_statistics ORDER BY 1")
        .await?;
    ensure!(documents.len() == 2 && documents[0].0 == "flag", "{documents:?}");
    ensure!(documents[0].1.contains("\"singleton\"") && documents[0].1.contains("base64:type254:cmFyZQ=="));
    ensure!(
        documents[1].1.contains("\"equi-height\"") && documents[1].1.contains("[0,4,0.1"),
        "{documents:?}"
    );
    let dropped = text(conn, "ANALYZE TABLE d.t DROP HISTOGRAM ON n, e").await?;
    ensure!(
        dropped
            == [
                "d.t histogram status Histogram statistics removed for column 'n'.",
                "d.t histogram Error No histogram statistics found for column 'e'."
            ],
        "{dropped:?}"
    );
    Ok(())
}

/// Returns the values of the column `name` in the rows of a statement whose column `figure` is not NULL.
async fn names_with(conn: &mut Conn, sql: &str, name: &str, figure: &str) -> Result<Vec<String>> {
    let rows: Vec<Row> = conn.query(sql).await?;
    let cell = |row: &Row, column: &str| row.get::<Option<String>, _>(column).flatten();
    let mut names: Vec<String> =
        rows.iter().filter_map(|row| cell(row, figure).and(cell(row, name))).collect();
    names.sort();
    names.dedup();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_need_select_on_their_columns() -> Result<()> {
    let mut db = Playground::start()?;
    let mut root = db.connect("").await?;
    for sql in [
        "CREATE DATABASE d",
        "CREATE TABLE d.t (a INT, b INT, KEY ka (a), KEY kab (a, b), KEY kf ((b + 1)))",
        "INSERT INTO d.t VALUES (1, 1), (1, 2), (2, 3)",
        "ANALYZE TABLE d.t",
        "ANALYZE TABLE d.t UPDATE HISTOGRAM ON a, b",
        "CREATE USER reader, partial, writer",
        "GRANT SELECT ON d.t TO reader",
        "GRANT SELECT (a), INSERT (b) ON d.t TO partial",
        "GRANT INSERT ON d.t TO writer",
    ] {
        root.query_drop(sql).await?;
    }
    let cases: [(&str, &[&str], &[&str]); 3] =
        [("reader", &["a", "b"], &["ka", "kab", "kf"]), ("partial", &["a"], &["ka"]), ("writer", &[], &[])];
    for (user, columns, indexes) in cases {
        let options = OptsBuilder::from_opts(root.opts().clone()).user(Some(user));
        let mut conn = Conn::new(options).await?;
        for (sql, name, figure, expected) in [
            ("SHOW STATS_HISTOGRAMS WHERE Is_index = 0", "Column_name", "Distinct_count", columns),
            ("SHOW STATS_HISTOGRAMS WHERE Is_index = 1", "Column_name", "Distinct_count", indexes),
            ("TABLE information_schema.COLUMN_STATISTICS", "COLUMN_NAME", "HISTOGRAM", columns),
            ("TABLE information_schema.STATISTICS", "INDEX_NAME", "CARDINALITY", indexes),
            ("SHOW INDEX FROM d.t", "Key_name", "Cardinality", indexes),
        ] {
            let actual = names_with(&mut conn, sql, name, figure).await?;
            ensure!(actual == expected, "{sql} shows {actual:?} to {user}");
        }
    }
    drop(root);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn modified_tables_are_analyzed_automatically() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    until_async("the plans differ", async || plans_differ(&mut conn).await).await?;
    drop(conn);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_table_is_sampled_by_the_stores() -> Result<()> {
    const GROUPS: u64 = 1 << 14;
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("SET GLOBAL rutile_auto_analyze = OFF").await?;
    conn.query_drop("CREATE DATABASE d; CREATE TABLE d.t (a INT, b INT, PRIMARY KEY (a, b))").await?;
    let group: Vec<String> = (0..13).map(|b| format!("(0, {b})")).collect();
    conn.query_drop(format!("INSERT INTO d.t VALUES {}", group.join(", "))).await?;
    for doubling in 0..GROUPS.ilog2() {
        conn.query_drop(format!("INSERT INTO d.t SELECT a + {}, b FROM d.t", 1_u64 << doubling)).await?;
    }
    conn.query_drop("ANALYZE TABLE d.t").await?;

    let rows: Option<u64> =
        conn.query_first("SELECT table_rows FROM information_schema.tables WHERE table_schema = 'd'").await?;
    ensure!(rows == Some(13 * GROUPS), "{rows:?}");
    let cardinality = "SELECT cardinality FROM information_schema.statistics WHERE table_schema = 'd' ORDER BY seq_in_index";
    let actual: Vec<u64> = conn.query(cardinality).await?;
    let is_near = |position: usize, expected: u64| (expected / 2..expected * 2).contains(&actual[position]);
    ensure!(actual.len() == 2 && is_near(0, GROUPS) && is_near(1, 13 * GROUPS), "{actual:?}");
    drop(conn);
    db.stop()
}
