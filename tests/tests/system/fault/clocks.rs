//! Wrong system clocks. The errors are a month or a year, and a time counts as right within a day.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_base::clock::now_ms;
use rutile_tests::cluster::{Cluster, ClusterSpec, Role, sql};
use rutile_tests::devices::Devices;
use rutile_tests::wait::{until_async, wait_until};

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: i64 = 365 * DAY_MS;
const NOW: &str = "SELECT CAST(UNIX_TIMESTAMP(NOW(6)) * 1000 AS UNSIGNED)";
/// The time in a UUID, which counts units of 100 ns since 1582.
const UUID_TIME: &str = "SELECT CAST(CONV(SUBSTRING(HEX(UUID_TO_BIN(UUID(), 1)), 2, 15), 16, 10) AS SIGNED) \
                         DIV 10000 - 12219292800000";
const PURGE: &str = "DELETE FROM orders WHERE made < NOW() - INTERVAL 30 DAY";

fn clock(clock_offset_ms: i64) -> Devices {
    Devices { clock_offset_ms, ..Devices::default() }
}

fn is_near(unix_ms: i64, offset_ms: i64) -> bool {
    (unix_ms - offset_ms - now_ms() as i64).abs() < DAY_MS
}

fn as_of(unix_ms: i64) -> String {
    format!("AS OF TIMESTAMP FROM_UNIXTIME({}.{:03})", unix_ms / 1000, unix_ms % 1000)
}

async fn connect(server: SocketAddr) -> Result<Conn> {
    sql::connect(server, "test").await.map_err(anyhow::Error::msg)
}

/// Repeats a statement until it succeeds, and returns its connection.
async fn execute(server: SocketAddr, statement: &str) -> Result<Conn> {
    let mut outcome = Err(anyhow::anyhow!("not run"));
    let waited = until_async(statement, async || {
        outcome = try_execute(server, statement).await;
        Ok(outcome.is_ok())
    })
    .await;
    outcome.with_context(|| format!("{waited:?}"))
}

async fn try_execute(server: SocketAddr, statement: &str) -> Result<Conn> {
    let mut conn = connect(server).await?;
    conn.query_drop(statement).await?;
    Ok(conn)
}

async fn try_number(server: SocketAddr, query: &str) -> Result<i64> {
    let mut conn = connect(server).await?;
    let number: Option<i64> = conn.query_first(query).await?;
    number.context("no row")
}

/// Repeats a query until its result is accepted, and returns that.
async fn number_where(server: SocketAddr, query: &str, accepts: impl Fn(i64) -> bool) -> Result<i64> {
    let mut found = None;
    let waited = until_async(query, async || {
        found = try_number(server, query).await.ok();
        Ok(found.is_some_and(&accepts))
    })
    .await;
    waited.with_context(|| format!("the last result is {found:?}"))?;
    found.context("no result")
}

async fn number(server: SocketAddr, query: &str) -> Result<i64> {
    number_where(server, query, |_| true).await
}

/// Creates an event that purges old orders every second, and records the time of each run.
async fn create_event(server: SocketAddr) -> Result<()> {
    let event = format!(
        "CREATE EVENT IF NOT EXISTS tidy ON SCHEDULE EVERY 1 SECOND \
         DO BEGIN {PURGE}; INSERT INTO runs VALUES (UNIX_TIMESTAMP()); END"
    );
    for statement in [
        "CREATE TABLE IF NOT EXISTS orders (id INT PRIMARY KEY, made DATETIME)",
        "CREATE TABLE IF NOT EXISTS runs (unix_s BIGINT)",
        "REPLACE INTO orders VALUES (1, NOW())",
        event.as_str(),
    ] {
        execute(server, statement).await?;
    }
    Ok(())
}

async fn wait_for_runs(server: SocketAddr, count: i64) -> Result<()> {
    let query = "SELECT COUNT(*) FROM runs";
    let before = number(server, query).await?;
    number_where(server, query, |runs| runs >= before + count).await.map(drop)
}

async fn wait_for_finding(cluster: &Cluster, check: &str, text: &str) -> Result<()> {
    until_async(&format!("doctor reports {check}"), async || {
        Ok(cluster.doctor().await.iter().any(|(found, message)| found == check && message.contains(text)))
    })
    .await
}

/// Waits until the GC safe point has passed the present.
async fn wait_for_gc(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await;
    let now = client.timestamp().await?;
    until_async("the GC safe point advances", async || {
        Ok(client.pd().gc_safe_point().await.is_ok_and(|safe_point| safe_point > now))
    })
    .await
}

/// Checks that the timestamps, the event and these servers have had the right time.
async fn check_time(cluster: &Cluster, servers: &[SocketAddr]) -> Result<()> {
    wait_for_runs(servers[0], 2).await?;
    for server in servers.iter().copied() {
        // Another server may have claimed all runs.
        execute(server, PURGE).await?;
        for query in [NOW, UUID_TIME, "SELECT UNIX_TIMESTAMP(SYSDATE()) * 1000"] {
            ensure!(is_near(number(server, query).await?, 0), "{query} on {server}");
        }
    }
    ensure!(number(servers[0], "SELECT COUNT(*) FROM orders").await? == 1, "a new row was purged");
    for query in ["SELECT MIN(unix_s) FROM runs", "SELECT MAX(unix_s) FROM runs"] {
        ensure!(is_near(number(servers[0], query).await? * 1000, 0), "{query}");
    }
    let client = cluster.client().await;
    until_async("the timestamps are right", async || {
        Ok(client.timestamp().await.is_ok_and(|ts| is_near(ts.physical_ms() as i64, 0)))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_wrong_clock_only_raises_an_alert() -> Result<()> {
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, devices: true, ..ClusterSpec::default() }).await;
    let mut servers = cluster.sql_addresses();
    create_event(servers[0]).await?;
    wait_until("the leader stays", || cluster.ctl(&["scheduler", "off", "leader-affinity"]).map(|_| true))?;
    let mut leader = None;
    until_async("PD has a leader", async || {
        leader = cluster.pd_leader().await;
        Ok(leader.is_some())
    })
    .await?;
    let wrong = &cluster[leader.context("no leader")?];
    for (offset_ms, direction) in [(-YEAR_MS, "behind"), (YEAR_MS, "ahead of")] {
        wrong.set_devices(&clock(offset_ms));
        wait_for_finding(&cluster, "clock-offset", direction).await?;
        check_time(&cluster, &servers).await?;
    }

    // The node starts with its wrong clock, and is one of only two at the next election.
    let other = cluster.nodes.iter().position(|node| node.name != wrong.name).context("no other node")?;
    wrong.kill();
    cluster.nodes[other].kill();
    servers.remove(other);
    wrong.spawn()?;
    check_time(&cluster, &servers).await?;
    cluster.assert_no_crashes();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_works_after_all_clocks_were_wrong() -> Result<()> {
    let mut cluster =
        Cluster::launch(ClusterSpec { pds: 1, sqls: 1, devices: true, ..ClusterSpec::default() }).await;
    std::fs::write(cluster.dir().join("sql-1.toml"), "backup-dir = '/'\ngc-life-time = '1s'")?;
    cluster.sql[0].stop()?;
    // Keep the versions for the stale reads.
    let client = cluster.client().await;
    client.pd().update_service_safe_point("test", u32::MAX.into(), client.timestamp().await?).await?;
    cluster.sql[0].spawn()?;
    let server = cluster.address(cluster.with_role(Role::Sql).next().context("no SQL server")?);
    let set_clocks =
        |offset_ms: i64| cluster.processes().for_each(|process| process.set_devices(&clock(offset_ms)));
    let url = format!("file://{}", cluster.dir().join("backup").display());
    create_event(server).await?;
    execute(server, "CREATE TABLE IF NOT EXISTS t (id INT PRIMARY KEY, v INT)").await?;
    execute(server, "REPLACE INTO t VALUES (1, 1)").await?;
    execute(server, &format!("BACKUP DATABASE test TO '{url}' CONTINUOUS")).await?;

    // The stores outvote a sole PD member.
    cluster.pds[0].set_devices(&clock(YEAR_MS));
    wait_for_finding(&cluster, "clock-offset", "placement driver").await?;
    check_time(&cluster, &[server]).await?;

    set_clocks(YEAR_MS);
    let repeated_ms =
        number_where(server, "SELECT MAX(unix_s) * 1000 FROM runs", |ms| is_near(ms, YEAR_MS)).await?;
    let skipped_ms = now_ms() as i64;
    execute(server, "UPDATE t SET v = 2").await?;
    set_clocks(0);
    // After a delayed poll, the time may go back in two steps.
    number_where(server, NOW, |ms| (ms - now_ms() as i64).abs() < 200).await?;
    wait_for_runs(server, 1).await?;
    execute(server, "UPDATE t SET v = 3").await?;
    let then = as_of(number(server, NOW).await? + 20);
    let mut reader = execute(server, &format!("START TRANSACTION READ ONLY {then}")).await?;
    // A restore includes the whole millisecond.
    tokio::time::sleep(Duration::from_millis(2)).await;
    execute(server, "UPDATE t SET v = 4").await?;
    let read: Option<i64> = reader.query_first("SELECT v FROM t").await?;
    ensure!(read == Some(3), "{read:?}");
    reader.query_drop("COMMIT").await?;
    for unix_ms in [skipped_ms, repeated_ms] {
        let begun = reader.query_drop(format!("START TRANSACTION READ ONLY {}", as_of(unix_ms))).await;
        ensure!(matches!(&begun, Err(mysql_async::Error::Server(error)) if error.code == 8135), "{begun:?}");
    }
    wait_for_finding(&cluster, "clock-stepped", "set back").await?;
    // This fails until the backup has reached that time.
    execute(server, &format!("RESTORE DATABASE test AS earlier FROM '{url}' {then}")).await?;
    ensure!(number(server, "SELECT v FROM earlier.t").await? == 3);
    execute(server, &format!("BACKUP STOP '{url}'")).await?;
    client.release_safe_point("test").await?;
    wait_for_gc(&cluster).await?;

    cluster.assert_no_crashes();
    cluster.processes().for_each(|process| process.kill());
    set_clocks(30 * DAY_MS);
    cluster.processes().try_for_each(|process| process.spawn())?;
    ensure!(is_near(number(server, NOW).await?, 30 * DAY_MS));
    ensure!(number(server, "SELECT v FROM t").await? == 4);
    execute(server, "PURGE BINARY LOGS BEFORE NOW() - INTERVAL 7 DAY").await?;

    // The lock of a dead server expires.
    let mut holder = execute(server, "BEGIN").await?;
    holder.query_drop("SELECT * FROM t WHERE id = 1 FOR UPDATE").await?;
    cluster.sql[0].kill();
    cluster.sql[0].spawn()?;
    execute(server, "UPDATE t SET v = 5").await?;
    wait_for_gc(&cluster).await
}
