//! SPLIT TABLE and PRE_SPLIT_REGIONS: where they split, and that the regions are scattered.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// A row of SHOW TABLE … REGIONS.
type Region = (u64, String, String, Option<u64>, Option<u64>, String);

async fn regions(conn: &mut Conn, scope: &str) -> Result<Vec<Region>> {
    Ok(conn.query(format!("SHOW TABLE {scope} REGIONS")).await?)
}

async fn await_regions(conn: &mut Conn, scope: &str, count: usize) -> Result<()> {
    let description = format!("{scope} has {count} regions");
    until_async(&description, async || Ok(regions(conn, scope).await?.len() == count)).await
}

/// Returns the number of splits, and the fraction of the regions that were scattered.
async fn split(conn: &mut Conn, clauses: &str) -> Result<(u64, f64)> {
    let row: Option<(u64, f64)> = conn.query_first(format!("SPLIT TABLE {clauses}")).await?;
    row.context("no row")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_and_indexes_are_split_at_the_given_values() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, s CHAR(9), KEY k (s DESC))").await?;
    conn.query_drop("INSERT INTO t VALUES (-1, 'a'), (250, 'm'), (999, 'z')").await?;
    conn.query_drop("CREATE TABLE p (a INT, b DATE, PRIMARY KEY (a, b)) PARTITION BY HASH (a) PARTITIONS 3")
        .await?;
    for (clauses, splits, scope, count) in [
        ("t BETWEEN (0) AND (1000) REGIONS 4", 3, "t INDEX PRIMARY", 4),
        ("t BY (500), (600)", 1, "t INDEX PRIMARY", 5),
        ("t INDEX k BETWEEN ('a') AND ('z') REGIONS 3", 2, "t INDEX k", 3),
        ("p PARTITION (p0, p2) BY (1, '2020-01-01'), (7)", 4, "p PARTITION (p2)", 3),
    ] {
        let outcome = split(&mut conn, clauses).await?;
        ensure!(outcome.0 == splits, "{clauses}: {outcome:?}");
        await_regions(&mut conn, scope, count).await?;
    }
    let listed = regions(&mut conn, "t").await?;
    ensure!(listed.len() == 8 && listed[1].1.ends_with("_r_250"), "{listed:?}");
    let ids: Vec<i64> = conn.query("SELECT id FROM t FORCE INDEX (k) WHERE s >= 'a' ORDER BY s").await?;
    ensure!(ids == [-1, 250, 999], "{ids:?}");
    conn.query_drop("ADMIN CHECK TABLE t").await?;

    for (clauses, code) in [
        ("t BETWEEN (5) AND (5) REGIONS 2", 8212),
        ("p BETWEEN (0) AND (1000000) REGIONS 2000", 8212),
        ("t BY (1, 2)", 8212),
        ("t BY (NULL)", 8212),
        ("t BY (99999999999)", 1264),
        ("t INDEX missing BY (1)", 1176),
        ("p PARTITION (missing) BY (1)", 1735),
    ] {
        let result = conn.query_drop(format!("SPLIT TABLE {clauses}")).await;
        let is_refused = matches!(&result, Err(mysql_async::Error::Server(error)) if error.code == code);
        ensure!(is_refused, "{clauses}: {result:?}");
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_new_key_range_of_a_table_is_pre_split() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    for (statement, table, count) in [
        ("CREATE TABLE t (id BIGINT AUTO_RANDOM PRIMARY KEY, a INT) PRE_SPLIT_REGIONS = 2", "t", 4),
        ("TRUNCATE t", "t", 4),
        ("CREATE TABLE u LIKE t", "u", 4),
        ("ALTER TABLE u MODIFY a CHAR(9)", "u", 4),
        ("ALTER TABLE u PRE_SPLIT_REGIONS = 3", "u", 8),
    ] {
        conn.query_drop(statement).await?;
        await_regions(&mut conn, table, count).await?;
    }
    let listed = regions(&mut conn, "t").await?;
    ensure!(listed[2].1.ends_with("_r_4611686018427387904"), "{listed:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_regions_are_scattered() -> Result<()> {
    let mut cluster = Cluster::with_stores(3)?;
    cluster.add_sql()?;
    let mut conn = cluster.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id BIGINT PRIMARY KEY)").await?;
    let (splits, ratio) = split(&mut conn, "t BETWEEN (0) AND (9000) REGIONS 9").await?;
    ensure!(splits == 8 && ratio > 0.5, "{splits} splits, of which {ratio} are scattered");
    let listed = regions(&mut conn, "t").await?;
    let stores: BTreeSet<u64> = listed.iter().filter_map(|region| region.4).collect();
    ensure!(listed.len() == 9 && stores.len() > 1, "{listed:?}");
    Ok(())
}
