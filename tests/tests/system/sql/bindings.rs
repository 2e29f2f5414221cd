//! SQL bindings, which are visible to every SQL server and survive a restart, and plan baselines.

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer, connect};
use rutile_tests::wait::until_async;

/// Returns a statement's plan, and whether its execution used a binding.
async fn plan(conn: &mut Conn, sql: &str) -> Result<(String, bool)> {
    let plan: Option<String> = conn.query_first(format!("EXPLAIN FORMAT=TREE {sql}")).await?;
    conn.query_drop(sql).await?;
    let bound: Option<bool> = conn.query_first("SELECT @@last_plan_from_binding").await?;
    Ok((plan.unwrap_or_default(), bound == Some(true)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_bindings_apply_on_all_servers_and_survive_restart() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let other = SqlServer::start(&db)?;
    for sql in [
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (a INT PRIMARY KEY, b INT, c INT, KEY kb (b), KEY kc (c))",
        "INSERT INTO t VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3)",
    ] {
        conn.query_drop(sql).await?;
    }
    let mut remote_conn = connect(other.port, "d").await?;
    let is_bound_to =
        |index: &str, (plan, bound): &(String, bool)| plan.contains(&format!("using {index}")) && *bound;
    conn.query_drop("CREATE GLOBAL BINDING FOR SELECT * FROM t WHERE b = 1 AND c = 1 USING SELECT * FROM t FORCE INDEX (kc) WHERE b = 1 AND c = 1")
        .await?;
    for (conn, value) in [(&mut conn, 2), (&mut remote_conn, 3)] {
        // Run three times to go through all stages of the non-prepared plan cache.
        for _ in 0..3 {
            let actual = plan(conn, &format!("SELECT * FROM t WHERE b = {value} AND c = 7")).await?;
            ensure!(is_bound_to("kc", &actual), "{actual:?}");
        }
    }
    // A session binding takes precedence.
    conn.query_drop("CREATE BINDING USING SELECT /*+ INDEX(t kb) */ * FROM t WHERE b = 1 AND c = 1").await?;
    let actual = plan(&mut conn, "SELECT * FROM t WHERE b = 1 AND c = 1").await?;
    ensure!(is_bound_to("kb", &actual), "{actual:?}");
    let actual = plan(&mut remote_conn, "SELECT * FROM t WHERE b = 1 AND c = 1").await?;
    ensure!(is_bound_to("kc", &actual), "{actual:?}");
    let rejected = conn.query_drop("CREATE BINDING FOR SELECT a FROM t USING SELECT b FROM t").await;
    ensure!(rejected.is_err_and(|error| error.to_string().contains("the same but for their hints")));

    drop((conn, remote_conn, other));
    db.stop()?;
    db.spawn()?;
    let mut conn = db.connect("d").await?;
    let actual = plan(&mut conn, "SELECT * FROM t WHERE b = 1 AND c = 1").await?;
    ensure!(is_bound_to("kc", &actual), "{actual:?}");
    let bindings: Vec<(String, String, String, String)> = {
        let rows: Vec<mysql_async::Row> = conn.query("SHOW GLOBAL BINDINGS").await?;
        let cell = |row: &mysql_async::Row, name: &str| row.get::<String, _>(name).unwrap_or_default();
        rows.iter()
            .map(|row| {
                (
                    cell(row, "Original_sql"),
                    cell(row, "Default_db"),
                    cell(row, "Status"),
                    cell(row, "Sql_digest"),
                )
            })
            .collect()
    };
    ensure!(bindings.len() == 1 && bindings[0].1 == "d" && bindings[0].2 == "enabled", "{bindings:?}");
    ensure!(bindings[0].0 == "SELECT * FROM `t` WHERE `b` = ? AND `c` = ?", "{bindings:?}");
    conn.query_drop("SET BINDING DISABLED FOR SELECT * FROM t WHERE b = 1 AND c = 1").await?;
    ensure!(!plan(&mut conn, "SELECT * FROM t WHERE b = 1 AND c = 1").await?.1);
    conn.query_drop(format!("DROP GLOBAL BINDING FOR SQL DIGEST '{}'", bindings[0].3)).await?;
    let left: Vec<mysql_async::Row> = conn.query("SHOW GLOBAL BINDINGS").await?;
    ensure!(left.is_empty());
    drop(conn);
    db.stop()
}

/// Waits until `expected` new plans have been verified. Returns how many were rejected and how many were
/// accepted.
async fn wait_for_verifications(conn: &mut Conn, expected: u64) -> Result<(u64, u64)> {
    let mut counts: Vec<(String, u64)> = Vec::new();
    until_async(&format!("{expected} plans are verified"), async || {
        counts = conn.query("SHOW GLOBAL STATUS LIKE 'Rutile_plans%'").await?;
        Ok(counts[0].1 + counts[1].1 >= expected)
    })
    .await?;
    Ok((counts[0].1, counts[1].1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_plan_replaces_baseline_only_if_faster() -> Result<()> {
    const QUERY: &str = "SELECT COUNT(n) FROM t WHERE flag = 'common'";
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for sql in [
        "SET GLOBAL rutile_auto_analyze = OFF",
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (id INT PRIMARY KEY, flag VARCHAR(20), n INT, KEY kf (flag))",
        "SET SESSION cte_max_recursion_depth = 100000",
        "INSERT INTO t WITH RECURSIVE r AS (SELECT 1 i UNION ALL SELECT i + 1 FROM r WHERE i < 20000) SELECT i, 'common', i FROM r",
    ] {
        conn.query_drop(sql).await?;
    }
    let is_lookup = async |conn: &mut Conn| -> Result<bool> {
        let plan: Option<String> = conn.query_first(format!("EXPLAIN FORMAT=TREE {QUERY}")).await?;
        Ok(plan.unwrap_or_default().contains("lookup on t"))
    };
    // Without statistics, the plan looks up each row. ANALYZE yields a better plan, which is adopted once
    // verified.
    conn.query_drop(QUERY).await?;
    ensure!(is_lookup(&mut conn).await?);
    conn.query_drop("ANALYZE TABLE t").await?;
    conn.query_drop(QUERY).await?;
    ensure!(wait_for_verifications(&mut conn, 1).await? == (0, 1));
    conn.query_drop(QUERY).await?;
    ensure!(!is_lookup(&mut conn).await?);
    // Analyze different data, so that the resulting plan would be slow and must be rejected.
    conn.query_drop("UPDATE t SET flag = CONCAT('f', id)").await?;
    conn.query_drop("ANALYZE TABLE t").await?;
    conn.query_drop("UPDATE t SET flag = 'common'").await?;
    // The first read after so many changes pays for the cleanup, so get it out of the way.
    conn.query_drop("SELECT SUM(n) FROM t").await?;
    conn.query_drop("SELECT SUM(n) FROM t FORCE INDEX (kf) WHERE flag > ''").await?;
    ensure!(!is_lookup(&mut conn).await?, "EXPLAIN should show the plan that runs");
    let notes: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    ensure!(notes.iter().any(|(_, _, message)| message.contains("baseline")), "{notes:?}");
    conn.query_drop(QUERY).await?;
    ensure!(wait_for_verifications(&mut conn, 2).await? == (1, 1));
    ensure!(!is_lookup(&mut conn).await?);
    conn.query_drop("SET rutile_keep_plans = OFF").await?;
    ensure!(is_lookup(&mut conn).await?);
    drop(conn);
    db.stop()
}
