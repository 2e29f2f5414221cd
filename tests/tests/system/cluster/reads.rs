//! SQL tests on a multi-process cluster: cross-store deadlocks, follower reads and stale reads.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_client::Client;
use rutile_tests::cluster::Cluster;
use rutile_tests::wait::{until_async, wait_until};

/// Creates tables `d.a` and `d.b` with rows 1 to 3, whose region leaders are on different stores.
async fn two_tables(cluster: &Cluster, conn: &mut Conn) -> Result<()> {
    conn.query_drop("CREATE DATABASE d").await?;
    for table in ["a", "b"] {
        conn.query_drop(format!("CREATE TABLE d.{table} (id INT PRIMARY KEY, v INT)")).await?;
        conn.query_drop(format!("INSERT INTO d.{table} VALUES (1, 10), (2, 20), (3, 30)")).await?;
    }
    wait_until("the tables are in regions of their own", || {
        let region = cluster.region_of_table("d.b")?;
        if region.id != cluster.region_of_table("d.a")?.id {
            return Ok(true);
        }
        cluster.ctl(&["operators", "add", "split", &region.id.to_string(), "table:d.b"]).map(|_| false)
    })?;
    // Disable the schedulers, so that the leaders stay in place.
    for name in cluster.ctl(&["scheduler", "list"])?.lines() {
        cluster.ctl(&["scheduler", "off", name])?;
    }
    let a = cluster.region_of_table("d.a")?;
    let b = cluster.region_of_table("d.b")?;
    let leader = a.leader.context("the region of d.a has no leader")?;
    let other = b.stores.iter().copied().find(|store| *store != leader).context("one store only")?;
    cluster.transfer_leader(b.id, other)
}

fn code(error: &mysql_async::Error) -> u16 {
    match error {
        mysql_async::Error::Server(error) => error.code,
        other => panic!("not a server error: {other}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_store_deadlock_returns_error_1213() -> Result<()> {
    let mut cluster = Cluster::with_stores(3)?;
    cluster.add_sql()?;
    let mut first = cluster.connect("").await?;
    let mut second = cluster.connect("").await?;
    two_tables(&cluster, &mut first).await?;
    for round in 0..4 {
        if round == 2 {
            // Move the deadlock detector, which runs on the leader of the first region, to another store.
            let region = cluster.region_of("0x00")?;
            let other =
                region.stores.iter().find(|store| Some(**store) != region.leader).context("one store")?;
            cluster.transfer_leader(region.id, *other)?;
        }
        first.query_drop("BEGIN").await?;
        second.query_drop("BEGIN").await?;
        first.query_drop("UPDATE d.a SET v = v + 1 WHERE id = 1").await?;
        second.query_drop("UPDATE d.b SET v = v + 1 WHERE id = 1").await?;
        let start = Instant::now();
        let crosswise = async |conn: &mut Conn, table: &str| {
            let result = conn.query_drop(format!("UPDATE d.{table} SET v = v + 1 WHERE id = 1")).await;
            // The victim has already been rolled back. The other transaction commits.
            conn.query_drop("COMMIT").await?;
            Ok::<_, mysql_async::Error>(result.err().map(|error| code(&error)))
        };
        let (one, two) = tokio::join!(crosswise(&mut first, "b"), crosswise(&mut second, "a"));
        let codes = [one?, two?];
        ensure!(codes.contains(&Some(1213)) && codes.contains(&None), "round {round}: {codes:?}");
        let elapsed = start.elapsed();
        println!("round {round}: detected after {elapsed:?}");
        ensure!(
            elapsed < Duration::from_secs(20),
            "round {round}: after {elapsed:?}, the lock wait lasts 50 s"
        );
    }
    // In each round, exactly one transaction updated both rows.
    let sums: Vec<(i64, i64)> =
        first.query("SELECT a.v, b.v FROM d.a JOIN d.b USING (id) WHERE id = 1").await?;
    ensure!(sums == [(14, 14)], "{sums:?}");

    // Range locks take part both as holders and as waiters. Each transaction locks in one table, then in the
    // other.
    let scan = "SELECT * FROM {table} WHERE id > 3 FOR UPDATE";
    let insert = "INSERT INTO {table} VALUES (4, 0)";
    let rows = "SELECT * FROM {table} WHERE id < 3 FOR UPDATE";
    for (holds, requests) in [(scan, insert), (insert, scan), (rows, rows)] {
        first.query_drop(format!("BEGIN; {}", holds.replace("{table}", "d.a"))).await?;
        second.query_drop(format!("BEGIN; {}", holds.replace("{table}", "d.b"))).await?;
        let crosswise = async |conn: &mut Conn, table: &str| {
            let result = conn.query_drop(requests.replace("{table}", table)).await;
            conn.query_drop("ROLLBACK").await?;
            Ok::<_, mysql_async::Error>(result.err().map(|error| code(&error)))
        };
        let codes = tokio::try_join!(crosswise(&mut first, "d.b"), crosswise(&mut second, "d.a"))?;
        ensure!(matches!(codes, (Some(1213), None) | (None, Some(1213))), "{holds}: {codes:?}");
    }
    drop((first, second));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_reads_and_stale_reads() -> Result<()> {
    let mut cluster = Cluster::with_stores(3)?;
    cluster.add_sql()?;
    cluster.add_sql()?;
    let mut writer = cluster.connect("").await?;
    two_tables(&cluster, &mut writer).await?;
    // Read through the other server, whose region cache has not seen the writes.
    let mut reader = rutile_tests::process::connect(cluster.sql[1].port, "d").await?;
    let select_all = "SELECT a.v, b.v FROM a JOIN b USING (id) ORDER BY id";
    for kind in ["local", "follower", "leader-and-follower", "leader"] {
        reader.query_drop(format!("SET rutile_replica_read = '{kind}'")).await?;
        for round in 0..10 {
            writer.query_drop(format!("UPDATE d.a SET v = {round} WHERE id <= 3")).await?;
            writer.query_drop(format!("UPDATE d.b SET v = {round} WHERE id <= 3")).await?;
            let rows: Vec<(i64, i64)> = reader.query(select_all).await?;
            ensure!(rows == [(round, round); 3], "{kind}, round {round}: {rows:?}");
            let row: Option<i64> = reader.exec_first("SELECT v FROM b WHERE id = ?", (2,)).await?;
            ensure!(row == Some(round), "{kind}, round {round}: {row:?}");
            reader.query_drop("BEGIN").await?;
            let rows: Vec<i64> = reader.query("SELECT v FROM a WHERE id = 3 FOR UPDATE").await?;
            ensure!(rows == [round], "{kind}, round {round}: {rows:?}");
            reader.query_drop("ROLLBACK").await?;
        }
    }
    let error = reader.query_drop("SET rutile_replica_read = 'nearest'").await.unwrap_err();
    ensure!(code(&error) == 1231, "{error}");

    // Stale reads with AS OF TIMESTAMP.
    let then: String = writer.query_first("SELECT CAST(NOW(6) AS CHAR)").await?.context("no time")?;
    let then_ms = format!("SELECT CAST(UNIX_TIMESTAMP('{then}') * 1000 AS UNSIGNED)");
    let then_ms: u64 = writer.query_first(then_ms).await?.context("no time")?;
    let client = Client::connect(&cluster.pd_endpoints()).await?;
    until_async("the TSO has passed that time", async || {
        Ok(client.timestamp().await?.physical_ms() > then_ms)
    })
    .await?;
    writer.query_drop("UPDATE d.a SET v = 77").await?;
    let begin = format!("START TRANSACTION READ ONLY AS OF TIMESTAMP '{then}'");
    for _ in 0..3 {
        reader.query_drop(&begin).await?;
        let rows: Vec<(i64, i64)> = reader.query(select_all).await?;
        ensure!(rows == [(9, 9); 3], "{rows:?}");
        let error = reader.query_drop("UPDATE a SET v = 0").await.unwrap_err();
        ensure!(code(&error) == 1792, "{error}");
        reader.query_drop("COMMIT").await?;
    }
    let rows: Vec<(i64, i64)> = reader.query(select_all).await?;
    ensure!(rows == [(77, 9); 3], "{rows:?}");
    for (bad, reason) in [("NOW() + INTERVAL 1 HOUR", "future"), ("'yesterday'", "not a date")] {
        let statement = format!("START TRANSACTION READ ONLY AS OF TIMESTAMP {bad}");
        let error = reader.query_drop(statement).await.unwrap_err();
        ensure!(code(&error) == 8135 && error.to_string().contains(reason), "{bad}: {error}");
    }
    // With a staleness of one second, a statement sees data that is about one second old.
    reader.query_drop("SET rutile_read_staleness = 1").await?;
    until_async("the schema is old enough for stale reads", async || {
        writer.query_drop("UPDATE d.b SET v = v + 1 WHERE id = 1").await?;
        let select = "SELECT v FROM d.b WHERE id = 1";
        let stale: Vec<i64> = reader.query(select).await?;
        let fresh: Vec<i64> = writer.query(select).await?;
        Ok(stale != fresh)
    })
    .await?;
    let start = Instant::now();
    writer.query_drop("UPDATE d.a SET v = 78").await?;
    let mut waited = Duration::ZERO;
    loop {
        let rows: Vec<i64> = reader.query("SELECT v FROM a WHERE id = 1").await?;
        if rows == [78] {
            break;
        }
        ensure!(rows[0] <= 77 && waited < Duration::from_secs(60), "{rows:?} after {waited:?}");
        waited = start.elapsed();
    }
    ensure!(start.elapsed() >= Duration::from_millis(900), "too fresh: after {:?}", start.elapsed());
    reader.query_drop("SET rutile_read_staleness = 0").await?;
    let rows: Vec<i64> = reader.query("SELECT v FROM a WHERE id = 1").await?;
    ensure!(rows == [78], "{rows:?}");
    drop((writer, reader));
    Ok(())
}
