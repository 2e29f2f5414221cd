//! Index backfill on tables with many regions: distribution across servers, rate limits and failover.

use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};

use super::jobs::{jobs, wait_for_running_job};
use super::*;

const ROWS: u64 = 40_000;

/// Starts two SQL servers with a populated table, and returns a connection to each.
async fn start_populated_cluster() -> Result<(Cluster, Conn, Conn)> {
    start_populated_cluster_with("gc-life-time = '1s'").await
}

async fn start_populated_cluster_with(sql_settings: &str) -> Result<(Cluster, Conn, Conn)> {
    let small = "region-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'\n";
    let mut cluster = Cluster::start_configured(small)?;
    cluster.add_stores(1)?;
    for _ in 0..2 {
        cluster.add_sql_configured(sql_settings)?;
    }
    let connect = |server: usize| rutile_tests::process::connect(cluster.sql[server].port, "test");
    let mut conn = connect(0).await?;
    let second_conn = connect(1).await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, k INT, twice INT, pad VARCHAR(100))").await?;
    for first in (0..ROWS).step_by(2000) {
        let rows =
            (first..first + 2000).map(|id| format!("({id}, -{id}, {}, REPEAT('x', 90))", id % (ROWS - 1)));
        conn.query_drop(format!("INSERT INTO t VALUES {}", rows.collect::<Vec<_>>().join(","))).await?;
    }
    Ok((cluster, conn, second_conn))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_share_index_backfill() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let (cluster, mut conn, _) = start_populated_cluster().await?;
    conn.query_drop("ALTER TABLE t ADD INDEX k (k)").await?;
    conn.query_drop("ALTER TABLE t ADD UNIQUE u (k, twice)").await?;
    rutile_tests::wait::wait_until("the second server has helped", || {
        Ok(cluster.sql[1].log().contains("backfill subtask finished"))
    })?;
    // The first and last rows have the same value.
    let error =
        conn.query_drop("ALTER TABLE t ADD UNIQUE twice (twice)").await.err().context("no duplicate")?;
    ensure!(error.to_string().contains("Duplicate entry '0'"), "{error}");
    let mut changer = rutile_tests::process::connect(cluster.sql[0].port, "test").await?;
    let change = tokio::spawn(async move { changer.query_drop("ALTER TABLE t ADD INDEX p (pad, k)").await });
    while !change.is_finished() && jobs(&mut conn, "SCHEMA_STATE = 'write reorganization'").await?.is_empty()
    {
    }
    // The delay places the kill inside the backfill. The ALTER must succeed wherever it lands.
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.sql[1].kill();
    change.await??;
    Ok(conn.query_drop("ADMIN CHECK TABLE t").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backfill_uses_smaller_ranges_at_the_spill_limit() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let (_cluster, mut conn, mut checker) = start_populated_cluster_with("spill-limit = '1MiB'").await?;
    conn.query_drop("SET rutile_mem_quota_query = 8000000").await?;
    conn.query_drop("ALTER TABLE t ADD INDEX p (pad, k), ADD UNIQUE u (k, pad)").await?;
    Ok(checker.query_drop("ADMIN CHECK TABLE t").await?)
}

/// Starts an ALTER on the first server, rate-limited from the beginning. Returns the job id and the
/// statement's task.
async fn start_throttled(
    cluster: &Cluster,
    conn: &mut Conn,
    change: &'static str,
    rows_per_s: u64,
) -> Result<(u64, tokio::task::JoinHandle<mysql_async::Result<()>>)> {
    let mut changer = rutile_tests::process::connect(cluster.sql[0].port, "test").await?;
    conn.query_drop("BEGIN; UPDATE t SET pad = '' WHERE id = 1").await?;
    let change = tokio::spawn(async move { changer.query_drop(change).await });
    let id = wait_for_running_job(conn).await?.id;
    set_rate_limit(conn, id, rows_per_s).await?;
    conn.query_drop("COMMIT").await?;
    Ok((id, change))
}

async fn set_rate_limit(conn: &mut Conn, job: u64, rows_per_s: u64) -> Result<()> {
    Ok(conn.query_drop(format!("ADMIN ALTER DDL JOBS {job} MAX_ROWS_PER_SECOND = {rows_per_s}")).await?)
}

/// Kills the owner of a rate-limited job after `rows_before` rows. The new owner keeps the limit and resumes
/// from the checkpoint.
async fn check_resumes_from_checkpoint(
    change: &'static str,
    rows_per_s: u64,
    rows_before: u64,
) -> Result<()> {
    let (cluster, _, mut conn) = start_populated_cluster().await?;
    let (id, _) = start_throttled(&cluster, &mut conn, change, rows_per_s).await?;
    while wait_for_running_job(&mut conn).await?.rows < rows_before {
        conn.query_drop("UPDATE t SET k = k - 100000 WHERE id IN (1, 30000)").await?;
    }
    set_rate_limit(&mut conn, id, 1).await?;
    cluster.sql[0].kill();
    // Unfinished work is redone.
    let mut rows = ROWS;
    let start = Instant::now();
    while rows >= rows_before {
        ensure!(start.elapsed() < Duration::from_secs(60), "no server took over the job");
        rows = wait_for_running_job(&mut conn).await?.rows;
    }
    ensure!(rows > 500, "the job restarted: {rows} rows");
    set_rate_limit(&mut conn, id, 0).await?;
    wait_until(&mut conn, "SELECT COUNT(*) FROM information_schema.statistics WHERE index_name = 'k'", 1)
        .await?;
    Ok(conn.query_drop("ADMIN CHECK TABLE t").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_rate_limit_can_change_while_running() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    check_resumes_from_checkpoint("ALTER TABLE t ADD INDEX k (k)", 5000, 15_000).await
}

/// A unique index backfill reads all rows at one timestamp, which the GC safe point has reached by the time
/// of the failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_older_than_gc_life_time_does_not_restart() -> Result<()> {
    check_resumes_from_checkpoint("ALTER TABLE t ADD UNIQUE k (k)", 5000, 15_000).await
}

/// The only store is down for longer than requests are retried. A job waits for it, and a table that was
/// locked for a failed DROP becomes usable again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ddl_survives_store_outage() -> Result<()> {
    let (mut cluster, mut dropper, mut conn) = start_populated_cluster().await?;
    dropper.query_drop("CREATE TABLE kept (id INT PRIMARY KEY); INSERT INTO kept VALUES (1)").await?;
    let mut holder = rutile_tests::process::connect(cluster.sql[0].port, "test").await?;
    holder.query_drop("BEGIN; SELECT * FROM kept").await?;
    let (id, change) = start_throttled(&cluster, &mut conn, "ALTER TABLE t ADD INDEX k (k)", 2000).await?;
    while wait_for_running_job(&mut conn).await?.rows < 2000 {}
    let dropping =
        tokio::spawn(async move { dropper.query_drop("SET lock_wait_timeout = 3; DROP TABLE kept").await });
    let waits = "SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE '%DROP TABLE%' AND state LIKE 'waiting%'";
    wait_until(&mut holder, waits, 1).await?;
    cluster.stores[0].kill();
    ensure!(dropping.await?.is_err(), "the table is dropped");
    let waits = "SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE '%will retry%'";
    until_async("the job waits for a retry", async || Ok(holder.query_first(waits).await? == Some(1)))
        .await?;
    cluster.stores[0].restart()?;
    holder.query_drop("ROLLBACK").await?;
    set_rate_limit(&mut conn, id, 0).await?;
    change.await??;
    conn.query_drop("ADMIN CHECK TABLE t; SET lock_wait_timeout = 30").await?;
    wait_until(&mut conn, "SELECT COUNT(*) FROM kept", 1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_rows_of_a_small_table_do_not_starve_its_backfill() -> Result<()> {
    let db = rutile_tests::process::Playground::start()?;
    let connect = || rutile_tests::process::connect(db.ports.sql, "test");
    let mut conn = connect().await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, n BIGINT)").await?;
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let mut writers = Vec::new();
    for id in 0..3 {
        conn.query_drop(format!("INSERT INTO t VALUES ({id}, {id} << 32)")).await?;
        // With two writers, a row is nearly always locked by one of them.
        for _ in 0..2 {
            let mut writer = connect().await?;
            let stop = std::sync::Arc::clone(&stop);
            let update = format!("BEGIN; UPDATE t SET n = n + 1 WHERE id = {id}; DO SLEEP(0.01); COMMIT");
            writers.push(tokio::spawn(async move {
                let mut commits: u64 = 0;
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    writer.query_drop(update.as_str()).await?;
                    commits += 1;
                }
                anyhow::Ok(commits)
            }));
        }
    }
    conn.query_drop("ALTER TABLE t ADD INDEX k (n)").await?;
    conn.query_drop("ALTER TABLE t ADD UNIQUE u (n)").await?;
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    let mut commits = 0;
    for writer in writers {
        commits += writer.await??;
    }
    let increments: Option<u64> = conn.query_first("SELECT SUM(n - (id << 32)) FROM t").await?;
    ensure!(increments == Some(commits), "{increments:?} increments after {commits} commits");
    Ok(conn.query_drop("ADMIN CHECK TABLE t").await?)
}
