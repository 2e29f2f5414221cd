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
    // Verification compares running times, so the plans must differ by far more than a busy machine can delay
    // either. One column is unique and the other constant: the right index reads 600 rows, the wrong one 12
    // million.
    const QUERY: &str = "SELECT SUM((SELECT i.n FROM t i WHERE i.a = o.a AND i.b = o.b LIMIT 1)) \
        FROM t o WHERE o.id > 19400";
    const MAKE_A_UNIQUE: &str = "UPDATE t SET a = id, b = 0";
    const MAKE_B_UNIQUE: &str = "UPDATE t SET a = 0, b = id";
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    for sql in [
        "SET GLOBAL rutile_auto_analyze = OFF",
        "CREATE DATABASE d",
        "USE d",
        "CREATE TABLE t (id INT PRIMARY KEY, a INT, b INT, n INT, KEY ka (a), KEY kb (b))",
        "SET SESSION cte_max_recursion_depth = 100000",
        "INSERT INTO t WITH RECURSIVE r AS (SELECT 1 i UNION ALL SELECT i + 1 FROM r WHERE i < 20000) SELECT i, i, 0, i FROM r",
        "ANALYZE TABLE t",
        QUERY,
    ] {
        conn.query_drop(sql).await?;
    }
    let uses_index = async |conn: &mut Conn, index: &str| -> Result<bool> {
        let plan: Option<String> = conn.query_first(format!("EXPLAIN FORMAT=TREE {QUERY}")).await?;
        Ok(plan.unwrap_or_default().contains(&format!("on i using {index}")))
    };
    ensure!(uses_index(&mut conn, "ka").await?);

    // The baseline becomes slow. ANALYZE yields a better plan, which is adopted once verified.
    for sql in [MAKE_B_UNIQUE, "ANALYZE TABLE t", "SET max_execution_time = 5000"] {
        conn.query_drop(sql).await?;
    }
    match conn.query_drop(QUERY).await {
        Ok(()) => {}
        Err(mysql_async::Error::Server(error)) if error.code == 3024 => {}
        Err(error) => return Err(error.into()),
    }
    conn.query_drop("SET max_execution_time = 0").await?;
    ensure!(wait_for_verifications(&mut conn, 1).await? == (0, 1));
    ensure!(uses_index(&mut conn, "kb").await?);

    // Analyze different data, so that the resulting plan would be slow and must be rejected.
    // The last two statements wait until the locks of the large updates are resolved.
    for sql in [
        MAKE_A_UNIQUE,
        "ANALYZE TABLE t",
        MAKE_B_UNIQUE,
        "SELECT SUM(n) FROM t",
        "SELECT COUNT(*) FROM t FORCE INDEX (kb) WHERE b >= 0",
    ] {
        conn.query_drop(sql).await?;
    }
    ensure!(uses_index(&mut conn, "kb").await?, "EXPLAIN should show the plan that runs");
    let notes: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    ensure!(notes.iter().any(|(_, _, message)| message.contains("baseline")), "{notes:?}");
    conn.query_drop(QUERY).await?;
    ensure!(wait_for_verifications(&mut conn, 2).await? == (1, 1));
    ensure!(uses_index(&mut conn, "kb").await?);
    conn.query_drop("SET rutile_keep_plans = OFF").await?;
    ensure!(uses_index(&mut conn, "ka").await?);
    drop(conn);
    db.stop()
}
