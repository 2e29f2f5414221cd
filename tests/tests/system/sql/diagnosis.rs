//! The records that explain slow statements, on three nodes: each is made on one node and read on another.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, binary, connect};
use rutile_tests::wait::{until_async, wait_until};

const SCHEMA: &str = "CREATE DATABASE d; USE d; \
    CREATE TABLE t (id INT PRIMARY KEY, owner INT, state INT, KEY (owner)); \
    INSERT INTO t WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 199) \
    SELECT a.n * 200 + b.n, IF(a.n < 10, 0, a.n * 200 + b.n), b.n FROM r a, r b; ANALYZE TABLE t; \
    CREATE TABLE account (name VARCHAR(20) PRIMARY KEY, balance INT); \
    INSERT INTO account VALUES ('Ada', 0), ('Grace', 0); \
    CREATE USER watcher, nobody; GRANT PROCESS ON *.* TO watcher";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_statements_explain_themselves() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_until("every node has all replicas", || {
        let has_learners = (cluster.ctl(&["nodes"])? + &cluster.ctl(&["regions"])?).contains("learner");
        Ok(!has_learners && cluster.regions()?.iter().all(|region| region.stores.len() == 3))
    })?;
    for address in cluster.sql_addresses() {
        until_async("the node serves SQL", async || Ok(connect(address.port(), "").await.is_ok())).await?;
    }
    cluster.connect("").await?.query_drop(SCHEMA).await?;
    let ports: Vec<u16> = cluster.sql_addresses().iter().map(|address| address.port()).collect();
    let [mut first, mut second, mut reader] = [
        connect(ports[0], "d").await?,
        connect(ports[1], "d").await?,
        connect(ports[2], "information_schema").await?,
    ];
    let log_in = async |user: &str| {
        Conn::new(OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(ports[2]).user(Some(user)))
            .await
    };
    let mut watcher = log_in("watcher").await?;
    let refused = log_in("nobody").await?.query_drop("TABLE information_schema.RUTILE_SLOW_EXECUTIONS").await;
    ensure!(refused.is_err_and(|error| error.to_string().contains("PROCESS")));

    check_slow_executions(&mut first, &mut reader, &mut watcher).await.context("slow executions")?;
    check_operator_rows_of_dml(&mut first, &mut reader).await.context("DML")?;
    check_lock_waits([&mut first, &mut second], &mut reader, &mut watcher).await.context("lock waits")?;
    check_schema_wait([&mut first, &mut second], &mut reader).await.context("schema wait")?;
    check_withdrawn_schema_wait([&mut first, &mut second], &mut reader).await.context("withdrawal")?;
    check_regression(&cluster, &mut second, &mut reader).await.context("regression")?;
    check_hot_keys(&mut first, &mut reader).await.context("hot keys")?;
    check_history([&mut first, &mut second], &mut reader).await.context("history")?;

    cluster.nodes[1].kill();
    let mut problems = Vec::new();
    until_async("the dead node is the only finding", async || {
        problems = doctor(&cluster)
            .await?
            .lines()
            .filter(|line| line.starts_with("PROBLEM"))
            .map(str::to_owned)
            .collect();
        Ok(matches!(&problems[..], [only] if only.contains("node") && only.contains("probably down")))
    })
    .await
    .with_context(|| format!("{problems:#?}"))
}

async fn doctor(cluster: &Cluster) -> Result<String> {
    let mut command = tokio::process::Command::new(binary()?);
    let output = command.args(["doctor", "--pd", &cluster.pd_endpoints().join(",")]).output().await?;
    Ok(String::from_utf8(output.stdout)?)
}

/// One execution among many fast ones has a frequent value.
async fn check_slow_executions(client: &mut Conn, reader: &mut Conn, watcher: &mut Conn) -> Result<()> {
    for owner in (5000..5050).chain([0]) {
        client.exec_drop("SELECT id, SLEEP(id = 7) FROM t WHERE owner = ?", (owner,)).await?;
    }
    client.query_drop("INSERT INTO account VALUES ('Ada', 1)").await.unwrap_err();
    let slowest = "SELECT SQL_TEXT, PLAN FROM information_schema.RUTILE_SLOW_EXECUTIONS \
        WHERE DIGEST_TEXT LIKE 'SELECT `id` , %SLEEP%' ORDER BY LATENCY_US DESC";
    let executions: Vec<(Option<String>, String)> = reader.query(slowest).await?;
    ensure!(executions.len() == 3, "{executions:?}");
    let (text, plan) = &executions[0];
    ensure!(text.as_ref().is_some_and(|text| text.ends_with("owner = 0")), "{text:?}");
    ensure!(plan.lines().skip(2).any(|line| line.split_whitespace().nth(1) == Some("2000")), "{plan}");
    let hidden: Vec<(Option<String>, String)> = watcher.query(slowest).await?;
    ensure!(hidden.len() == 3 && hidden.iter().all(|(text, _)| text.is_none()), "{hidden:?}");
    let errors: Vec<(u16, u64)> = reader
        .query("SELECT ERROR_NUMBER, ERRORS FROM RUTILE_STATEMENT_ERRORS WHERE SCHEMA_NAME = 'd'")
        .await?;
    ensure!(errors == [(1062, 1)], "{errors:?}");
    Ok(())
}

async fn check_operator_rows_of_dml(client: &mut Conn, reader: &mut Conn) -> Result<()> {
    client.query_drop("CREATE TABLE copied (id INT PRIMARY KEY, n INT)").await?;
    for (statement, rows) in [
        ("INSERT INTO copied SELECT id, 0 FROM t WHERE id < 30", "30"),
        ("UPDATE copied SET n = 1 WHERE id < 20", "20"),
        ("UPDATE copied SET n = 2 WHERE id = 7", "1"),
        ("DELETE FROM copied WHERE n = 3", "0"),
    ] {
        client.query_drop(statement).await?;
        let sql = format!("SELECT PLAN FROM RUTILE_SLOW_EXECUTIONS WHERE SQL_TEXT = '{statement}'");
        let plan: String = reader.query_first(sql).await?.context(statement)?;
        ensure!(plan.lines().skip(1).any(|line| line.split_whitespace().nth(1) == Some(rows)), "{plan}");
    }
    Ok(())
}

/// The wait is repeated, because a busy node may fail to record an interval.
async fn check_history([holder, waiter]: [&mut Conn; 2], reader: &mut Conn) -> Result<()> {
    const RECORDED: &str = "SELECT EXISTS (SELECT 1 FROM RUTILE_STATEMENT_HISTORY \
        WHERE DIGEST_TEXT LIKE 'UPDATE ACCOUNT%' AND LOCK_WAITS > 0 AND P99_US > 4e5)";
    holder.query_drop("BEGIN; UPDATE account SET balance = 1").await?;
    waiter.query_drop("SET innodb_lock_wait_timeout = 1").await?;
    until_async("the history has the statement", async || {
        let is_recorded = reader.query_first(RECORDED).await? == Some(true);
        if !is_recorded {
            waiter.query_drop("UPDATE account SET balance = 2").await.unwrap_err();
        }
        Ok(is_recorded)
    })
    .await?;
    holder.query_drop("ROLLBACK").await?;
    let mut nodes: Vec<String> = Vec::new();
    until_async("an interval has the load of three nodes", async || {
        let sql =
            "SELECT GROUP_CONCAT(ADDRESS) FROM RUTILE_NODE_HISTORY WHERE MEMORY_BYTES > 0 GROUP BY END_TIME";
        nodes = reader.query(sql).await?;
        Ok(nodes.iter().any(|addresses| addresses.split(',').count() == 3))
    })
    .await
    .with_context(|| format!("{nodes:?}"))
}

/// The stores sample the key of the first address whole, and truncate that of the second.
async fn check_hot_keys(client: &mut Conn, reader: &mut Conn) -> Result<()> {
    let addresses = ["alice@example.com".to_owned(), "x".repeat(300)];
    client.query_drop("CREATE TABLE mailbox (address VARCHAR(300) PRIMARY KEY, n INT)").await?;
    for address in &addresses {
        client.query_drop(format!("INSERT INTO mailbox VALUES ('{address}', 0)")).await?;
    }
    let expected = [
        format!("address '{}'", addresses[0]),
        format!("address '{}' (first key with the recorded prefix)", addresses[1]),
    ];
    let mut keys: Vec<Option<String>> = Vec::new();
    until_async("both keys are hot", async || {
        for address in addresses.iter().cycle().take(100) {
            client.query_drop(format!("UPDATE mailbox SET n = n + 1 WHERE address = '{address}'")).await?;
        }
        keys = reader.query("SELECT KEY_VALUES FROM RUTILE_HOT_KEYS WHERE OBJECT_NAME = 'mailbox'").await?;
        Ok(expected.iter().all(|key| keys.iter().flatten().any(|shown| shown == key)))
    })
    .await
    .with_context(|| format!("{keys:?}"))
}

async fn check_lock_waits(
    [first, second]: [&mut Conn; 2],
    reader: &mut Conn,
    watcher: &mut Conn,
) -> Result<()> {
    type Wait = (String, Option<String>, String, Option<String>);
    const HISTORY: &str = "SELECT OUTCOME, KEY_VALUES, WAITING_QUERY, BLOCKING_QUERY \
        FROM information_schema.RUTILE_LOCK_WAIT_HISTORY WHERE OBJECT_NAME = 'account' ORDER BY START_TIME";
    let update =
        |name: &str, balance: u32| format!("UPDATE account SET balance = {balance} WHERE name = '{name}'");
    // In the default mode, the second string would pass for a name.
    first.query_drop("SET sql_mode = NO_BACKSLASH_ESCAPES").await?;
    first.query_drop(format!(r"BEGIN; {}; DO 'C:\', 'ada'", update("ada", 11))).await?;
    first.query_drop("SET sql_mode = DEFAULT").await?;
    second.query_drop("SET innodb_lock_wait_timeout = 2").await?;
    // The holder is looked up once, which may time out on a busy machine.
    let mut waits: Vec<Wait> = Vec::new();
    until_async("a wait has timed out", async || {
        second.query_drop(update("ada", 22)).await.unwrap_err();
        waits = reader.query(HISTORY).await?;
        Ok(waits.last().is_some_and(|wait| wait.0 == "TIMEOUT" && wait.3.is_some()))
    })
    .await?;
    let (_, key, waiting, blocking) = waits.pop().context("no wait")?;
    ensure!(key.as_deref() == Some("name 'Ada'") && waiting == update("ada", 22), "{key:?} {waiting}");
    ensure!(blocking.as_ref().is_some_and(|text| text.contains(&update("ada", 11))), "{blocking:?}");

    second.query_drop(format!("SET innodb_lock_wait_timeout = 60; BEGIN; {}", update("grace", 33))).await?;
    let (one, other) =
        tokio::join!(first.query_drop(update("grace", 44)), second.query_drop(update("ada", 55)));
    ensure!(one.is_ok() != other.is_ok(), "{one:?} {other:?}");
    first.query_drop("ROLLBACK").await?;
    second.query_drop("ROLLBACK").await?;
    let waits: Vec<(String, Option<String>)> =
        reader.query("SELECT OUTCOME, WAITING_QUERY FROM RUTILE_LOCK_WAIT_HISTORY WHERE DEADLOCK_ID IS NOT NULL ORDER BY 1").await?;
    let victim = if one.is_err() { update("grace", 44) } else { update("ada", 55) };
    ensure!(
        matches!(&waits[..], [(a, _), (b, text)] if a == "DEADLOCK" && b == "DEADLOCK VICTIM" && *text == Some(victim)),
        "{waits:?}"
    );

    let hidden: Vec<mysql_async::Row> = watcher.query(HISTORY).await?;
    let values =
        hidden.into_iter().flat_map(mysql_async::Row::unwrap).map(|value| value.as_sql(true).to_lowercase());
    let text = values.collect::<Vec<_>>().join(" ");
    ensure!(text.contains("`balance` = ?") && !text.contains("ada") && !text.contains("grace"), "{text}");
    Ok(())
}

/// An online change waits for a transaction on another node, which uses only the parent of the new key.
async fn check_schema_wait([holder, changer]: [&mut Conn; 2], reader: &mut Conn) -> Result<()> {
    holder
        .query_drop("CREATE TABLE parent (id INT PRIMARY KEY); CREATE TABLE child (id INT PRIMARY KEY)")
        .await?;
    holder.query_drop("BEGIN; INSERT INTO parent VALUES (1)").await?;
    let expected = [("parent".to_owned(), changer.id(), holder.id())];
    let observe = async {
        let sql = "SELECT DISTINCT object_name, waiting_pid, blocking_pid FROM sys.schema_table_lock_waits \
            WHERE waiting_pid <> blocking_pid";
        let listed = until_async("the change is listed", async || {
            Ok(reader.query::<(String, u32, u32), _>(sql).await? == expected)
        })
        .await;
        holder.query_drop("ROLLBACK").await?;
        listed
    };
    let change = changer.query_drop("ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES parent (id)");
    let (changed, observed) = tokio::join!(change, observe);
    changed?;
    observed
}

/// A rebuild withdraws its first attempt after a second, and then waits for the same transaction.
async fn check_withdrawn_schema_wait([holder, changer]: [&mut Conn; 2], reader: &mut Conn) -> Result<()> {
    holder.query_drop("CREATE TABLE rebuilt (id INT PRIMARY KEY, a INT)").await?;
    holder.query_drop("BEGIN; SELECT * FROM rebuilt").await?;
    let is_listed = async |reader: &mut Conn| -> Result<bool> {
        let sql = "SELECT 1 FROM performance_schema.metadata_locks \
            WHERE object_name = 'rebuilt' AND lock_type = 'EXCLUSIVE' AND lock_status = 'PENDING'";
        Ok(reader.query_first::<u8, _>(sql).await?.is_some())
    };
    let observe = async {
        until_async("the change is listed", async || is_listed(reader).await).await?;
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(1500) {
            // A warning names a server that has not answered.
            ensure!(is_listed(reader).await? || reader.get_warnings() > 0, "the change is no longer listed");
        }
        holder.query_drop("ROLLBACK").await?;
        Ok(())
    };
    let change = async { Ok(changer.query_drop("ALTER TABLE rebuilt ADD KEY (a)").await?) };
    tokio::try_join!(change, observe).map(drop)
}

/// A binding stands in for whatever has changed the plan. The advised binding replaces it.
async fn check_regression(cluster: &Cluster, client: &mut Conn, reader: &mut Conn) -> Result<()> {
    const PLANS: &str = "SELECT IS_REGRESSION, PLAN FROM RUTILE_STATEMENT_PLANS \
        WHERE DIGEST_TEXT LIKE 'SELECT `state` FROM `t`%' AND IS_CURRENT = 'YES'";
    let run = async |client: &mut Conn| -> Result<()> {
        for owner in 31_000..31_040 {
            client
                .query_drop(format!(
                    "SELECT state FROM t WHERE SHA2(id + RAND(), 512) <> '' AND owner = {owner}"
                ))
                .await?;
        }
        Ok(())
    };
    run(client).await?;
    client.query_drop("CREATE GLOBAL BINDING USING SELECT state FROM t IGNORE INDEX (owner) WHERE SHA2(id + RAND(), 512) <> '' AND owner = 1").await?;
    run(client).await?;
    let current: Option<(String, String)> = reader.query_first(PLANS).await?;
    ensure!(
        current.as_ref().is_some_and(|(regressed, plan)| regressed == "YES" && plan.contains("FullScan")),
        "{current:?}"
    );
    let mut report = String::new();
    until_async("doctor reports the regression", async || {
        report = doctor(cluster).await?;
        Ok(report.contains("CREATE GLOBAL BINDING"))
    })
    .await?;
    ensure!(!report.contains("owner = 31"), "{report}");
    let binding = report.lines().find_map(|line| Some(&line[line.find("CREATE GLOBAL BINDING")?..]));
    client.query_drop(binding.context("no binding")?).await?;
    // Plans are sampled by execution time, so a fast plan may take several runs to be noticed.
    let mut current: Option<(String, String)> = None;
    until_async("the earlier plan is the current one", async || {
        run(client).await?;
        current = reader.query_first(PLANS).await?;
        Ok(current
            .as_ref()
            .is_some_and(|(regressed, plan)| regressed == "NO" && plan.contains("index:owner")))
    })
    .await
    .with_context(|| format!("{current:?}"))
}
