//! Indexes of tables of many regions: who fills them in, and how fast.

use rutile_tests::cluster::Cluster;

use super::jobs::{jobs, new_job};
use super::*;

const ROWS: u64 = 40_000;

/// Two SQL servers, and a connection to each.
async fn filled() -> Result<(Cluster, Conn, Conn)> {
    let small = "region-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'\n";
    let mut cluster = Cluster::start_configured(small)?;
    cluster.add_stores(1)?;
    cluster.add_sql()?;
    cluster.add_sql()?;
    let connect = |server: usize| rutile_tests::process::connect(cluster.sql[server].port, "test");
    let (mut one, other) = (connect(0).await?, connect(1).await?);
    one.query_drop("CREATE TABLE t (id INT PRIMARY KEY, k INT, twice INT, pad VARCHAR(100))").await?;
    for first in (0..ROWS).step_by(2000) {
        let rows =
            (first..first + 2000).map(|id| format!("({id}, -{id}, {}, REPEAT('x', 90))", id % (ROWS - 1)));
        one.query_drop(format!("INSERT INTO t VALUES {}", rows.collect::<Vec<_>>().join(","))).await?;
    }
    Ok((cluster, one, other))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_fill_an_index_in() -> Result<()> {
    let (mut cluster, mut conn, _) = filled().await?;
    conn.query_drop("ALTER TABLE t ADD INDEX k (k)").await?;
    conn.query_drop("ALTER TABLE t ADD UNIQUE u (k, twice)").await?;
    ensure!(cluster.sql[1].log().contains("has filled in its share"), "{}", cluster.sql[1].log());
    // The first row and the last.
    let refused =
        conn.query_drop("ALTER TABLE t ADD UNIQUE twice (twice)").await.err().context("no duplicate")?;
    ensure!(refused.to_string().contains("Duplicate entry '0'"), "{refused}");
    let mut changer = rutile_tests::process::connect(cluster.sql[0].port, "test").await?;
    let change = tokio::spawn(async move { changer.query_drop("ALTER TABLE t ADD INDEX p (pad, k)").await });
    while !change.is_finished() && jobs(&mut conn, "SCHEMA_STATE = 'write reorganization'").await?.is_empty()
    {
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.sql[1].kill();
    change.await??;
    Ok(conn.query_drop("ADMIN CHECK TABLE t").await?)
}

/// A job is held to few rows a second, and stays so when its server is killed; the next one has what was finished.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_speed_of_a_job_is_changed_while_it_runs() -> Result<()> {
    let (mut cluster, mut changer, mut conn) = filled().await?;
    let mut writer = rutile_tests::process::connect(cluster.sql[1].port, "test").await?;
    writer.query_drop("BEGIN; UPDATE t SET k = 1 WHERE id = 1").await?;
    tokio::spawn(async move { changer.query_drop("ALTER TABLE t ADD INDEX k (k)").await });
    let id = new_job(&mut conn).await?.id;
    let limit = |rows: u64| format!("ADMIN ALTER DDL JOBS {id} MAX_ROWS_PER_SECOND = {rows}");
    conn.query_drop(limit(1500)).await?;
    writer.query_drop("COMMIT").await?;
    while new_job(&mut conn).await?.rows < 6000 {
        writer.query_drop("UPDATE t SET k = k + 1 WHERE id IN (1, 30000)").await?;
    }
    conn.query_drop(limit(1)).await?;
    cluster.sql[0].kill();
    // What was not finished is done again.
    let (mut rows, begun) = (ROWS, Instant::now());
    while rows >= 6000 {
        ensure!(begun.elapsed() < Duration::from_secs(60), "nobody takes the job over");
        rows = new_job(&mut conn).await?.rows;
    }
    ensure!(rows > 500, "it has begun anew: {rows} rows");
    conn.query_drop(limit(0)).await?;
    wait_until(&mut conn, "SELECT COUNT(*) FROM information_schema.statistics WHERE index_name = 'k'", 1)
        .await?;
    Ok(conn.query_drop("ADMIN CHECK TABLE t").await?)
}
