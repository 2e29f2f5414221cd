//! MVCC garbage collection with active SQL sessions.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::process::{Playground, binary};
use rutile_tests::tools;
use rutile_tests::wait::{until_async, wait_until};
use tikv_client::{Timestamp, TransactionClient, TransactionOptions};

const SETTINGS: &str = "[sql]\ngc_life_time_seconds = 1\n[kv.gc]\npoll-interval = '50ms'\n";

/// Returns whether the stores reject reads at `ts`.
async fn is_below_safe_point(kv: &TransactionClient, ts: &Timestamp) -> bool {
    let mut snapshot = kv.snapshot(ts.clone(), TransactionOptions::new_optimistic());
    snapshot.get("no such key".to_owned()).await.is_err()
}

async fn wait_for_safe_point(kv: &TransactionClient, ts: &Timestamp) -> Result<()> {
    until_async("the safe point advances", async || Ok(is_below_safe_point(kv, ts).await)).await
}

/// Waits until `rutile ctl gc` lists a hold of this kind.
fn wait_for_hold(db: &Playground, kind: &str) -> Result<()> {
    let pd = format!("127.0.0.1:{}", db.ports.pd);
    wait_until(&format!("a hold of the kind {kind} is listed"), || {
        let report = tools::run(Command::new(binary()?).args(["ctl", "--pd", pd.as_str(), "gc"]))?;
        Ok(report.lines().any(|line| line.split('\t').next() == Some(kind)))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn open_transaction_holds_back_safe_point() -> Result<()> {
    let mut db = Playground::start_configured(SETTINGS)?;
    let kv = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut reader = db.connect("").await?;
    let mut writer = db.connect("").await?;
    writer.query_drop("CREATE DATABASE g").await?;
    writer.query_drop("CREATE TABLE g.t (id INT PRIMARY KEY, v INT)").await?;
    writer.query_drop("INSERT INTO g.t VALUES (1, 10), (2, 20), (3, 30)").await?;
    let before = kv.current_timestamp().await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    writer.query_drop("UPDATE g.t SET v = v + 1").await?;
    writer.query_drop("DELETE FROM g.t WHERE id = 2").await?;
    let after = kv.current_timestamp().await?;

    wait_for_safe_point(&kv, &before).await?;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        ensure!(!is_below_safe_point(&kv, &after).await, "the safe point passed an open transaction");
        let rows: Vec<(i32, i32)> = reader.query("SELECT id, v FROM g.t ORDER BY id").await?;
        ensure!(rows == [(1, 10), (2, 20), (3, 30)], "{rows:?}");
    }
    wait_for_hold(&db, "dump")?;
    reader.query_drop("COMMIT").await?;
    // An idle session without a transaction does not hold back GC.
    wait_for_safe_point(&kv, &after).await?;
    let rows: Vec<(i32, i32)> = reader.query("SELECT id, v FROM g.t ORDER BY id").await?;
    ensure!(rows == [(1, 11), (3, 31)], "{rows:?}");
    drop((reader, writer));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_transaction_holds_back_safe_point_but_named_lock_does_not() -> Result<()> {
    let db = Playground::start_configured(SETTINGS)?;
    let kv = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut conn = db.connect("").await?;
    let mut other = db.connect("").await?;
    conn.query_drop("CREATE DATABASE g; CREATE TABLE g.t (id INT PRIMARY KEY); DO GET_LOCK('held', 0)")
        .await?;
    let before = kv.current_timestamp().await?;
    conn.query_drop("XA START 'x'; INSERT INTO g.t VALUES (1); XA END 'x'; XA PREPARE 'x'").await?;
    conn.query_drop("SET SESSION rutile_idle_transaction_timeout = 1").await?;
    let after = kv.current_timestamp().await?;

    wait_for_safe_point(&kv, &before).await?;
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(2500) {
        ensure!(!is_below_safe_point(&kv, &after).await, "the safe point passed a prepared transaction");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    wait_for_hold(&db, "prepared_xa")?;
    other.query_drop("XA COMMIT 'x'").await?;
    wait_for_safe_point(&kv, &after).await?;
    let row: Option<(i32, i32)> = other.query_first("SELECT id, GET_LOCK('held', 0) FROM g.t").await?;
    ensure!(row == Some((1, 0)), "{row:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_transaction_is_rolled_back_and_its_client_is_told() -> Result<()> {
    let db = Playground::start_configured(SETTINGS)?;
    let kv = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut idle = db.connect("").await?;
    let mut other = db.connect("").await?;
    idle.query_drop(
        "CREATE DATABASE g; CREATE TABLE g.t (id INT PRIMARY KEY, v INT); INSERT INTO g.t VALUES (1, 0)",
    )
    .await?;
    idle.query_drop("SET SESSION rutile_idle_transaction_timeout = 1; BEGIN; UPDATE g.t SET v = v + 1")
        .await?;
    wait_for_safe_point(&kv, &kv.current_timestamp().await?).await?;
    other.query_drop("UPDATE g.t SET v = v + 10").await?;
    let result = idle.query_drop("COMMIT").await;
    let is_explained = |error: &mysql_async::ServerError| {
        error.code == 4031 && error.message.contains("rutile_idle_transaction_timeout")
    };
    ensure!(matches!(&result, Err(mysql_async::Error::Server(error)) if is_explained(error)), "{result:?}");
    ensure!(idle.query_drop("COMMIT").await.is_err(), "the connection is still open");
    let value: Option<i32> = other.query_first("SELECT v FROM g.t").await?;
    ensure!(value == Some(10), "{value:?}");
    Ok(())
}

/// Returns the number of row and index keys in the stores.
async fn stored_keys(kv: &TransactionClient) -> Result<usize> {
    let mut snapshot = kv.snapshot(kv.current_timestamp().await?, TransactionOptions::new_optimistic());
    Ok(snapshot.scan_keys("t".to_owned().."u".to_owned(), 100_000).await?.count())
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_table_data_remains_until_safe_point_passes() -> Result<()> {
    let mut db = Playground::start_configured(SETTINGS)?;
    let kv = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut reader = db.connect("").await?;
    let mut writer = db.connect("").await?;
    writer.query_drop("SET GLOBAL rutile_recyclebin_retention = 0").await?;
    writer.query_drop("CREATE DATABASE g").await?;
    let rows: Vec<String> = (0..500).map(|i| format!("({i})")).collect();
    for table in ["a", "b", "c"] {
        writer.query_drop(format!("CREATE TABLE g.{table} (id INT PRIMARY KEY)")).await?;
        writer.query_drop(format!("INSERT INTO g.{table} VALUES {}", rows.join(","))).await?;
    }
    let before = kv.current_timestamp().await?;
    // The limit does not apply to a dump.
    reader.query_drop("SET SESSION rutile_idle_transaction_timeout = 1").await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    writer.query_drop("DROP TABLE g.a, g.b").await?;
    wait_for_safe_point(&kv, &before).await?;
    // GC is running. Let the life time of the dropped tables expire several times over.
    tokio::time::sleep(Duration::from_secs(3)).await;
    ensure!(stored_keys(&kv).await? >= 1500, "the data was deleted while an open transaction could read it");
    reader.query_drop("COMMIT").await?;
    until_async("the dropped tables are deleted", async || Ok(stored_keys(&kv).await? < 1000)).await?;
    let count: Option<u64> = writer.query_first("SELECT COUNT(*) FROM g.c").await?;
    ensure!(count == Some(500), "{count:?}");

    // Purged data does not wait for the safe point.
    reader.query_drop("SET SESSION rutile_idle_transaction_timeout = 0").await?;
    writer.query_drop("SET GLOBAL rutile_recyclebin_retention = DEFAULT").await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    for statement in [
        "CREATE TABLE g.d (id INT PRIMARY KEY)",
        "BEGIN",
        "INSERT INTO g.d VALUES (1)",
        "DELETE FROM g.c WHERE id = 1",
        "COMMIT",
        "DO SLEEP(0.01)",
        "INSERT INTO g.d VALUES (2)",
        "DO SLEEP(0.01)",
        "DELETE FROM g.c WHERE id = 2",
        "DROP TABLE g.c",
        "PURGE TABLE g.c",
    ] {
        writer.query_drop(statement).await?;
    }
    until_async("the purged table is deleted", async || Ok(stored_keys(&kv).await? == 2)).await?;

    // Only the transaction that has changed it cannot be undone.
    writer.query_drop("SET GLOBAL rutile_history_retention = 3600").await?;
    let id_of = |row: mysql_async::Row| row.get(0).unwrap_or_default();
    let listed: Vec<u64> = writer.query_map("SHOW TRANSACTIONS FOR TABLE g.d", id_of).await?;
    ensure!(listed.len() == 2, "{listed:?}");
    writer.query_drop(format!("FLASHBACK TRANSACTION {}", listed[0])).await?;
    let refused = writer.query_drop(format!("FLASHBACK TRANSACTION {}", listed[1])).await;
    ensure!(format!("{refused:?}").contains("not completely known"), "{refused:?}");
    drop((reader, writer));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn recycle_bin_outlasts_the_history_within_its_bounds() -> Result<()> {
    let mut db = Playground::start_configured(SETTINGS)?;
    let kv = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut reader = db.connect("").await?;
    let mut writer = db.connect("").await?;
    writer.query_drop("CREATE DATABASE g").await?;
    writer.query_drop("CREATE TABLE g.t (id INT PRIMARY KEY AUTO_INCREMENT, v INT, KEY (v))").await?;
    writer.query_drop("INSERT INTO g.t (v) VALUES (10), (20)").await?;
    // Hold back GC with an open transaction.
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    writer.query_drop("DROP TABLE g.t").await?;
    writer.query_drop("RECOVER TABLE g.t").await?;
    writer.query_drop("INSERT INTO g.t (v) VALUES (30)").await?;
    writer.query_drop("TRUNCATE g.t").await?;
    let result = writer.query_drop("RECOVER TABLE g.t").await;
    ensure!(matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 1050), "{result:?}");
    writer.query_drop("FLASHBACK TABLE g.t TO before_it").await?;
    let rows: Vec<i32> = writer.query("SELECT v FROM g.before_it WHERE v > 10 ORDER BY v").await?;
    ensure!(rows == [20, 30], "{rows:?}");
    writer.query_drop("ADMIN CHECK TABLE g.before_it").await?;
    writer.query_drop("DROP DATABASE g").await?;
    writer.query_drop("CREATE DATABASE g").await?;
    writer.query_drop("RECOVER TABLE g.before_it").await?;
    reader.query_drop("COMMIT").await?;
    writer.query_drop("CREATE TABLE g.gone (id INT PRIMARY KEY)").await?;
    writer.query_drop("DROP TABLE g.gone").await?;
    writer.query_drop("DROP TABLE g.before_it").await?;
    writer.query_drop("SET GLOBAL rutile_recyclebin_max_entries = 1").await?;
    // A GC round deletes dropped tables after it advances the safe point. It has ended once the next round
    // advances the safe point again.
    for _ in 0..2 {
        wait_for_safe_point(&kv, &kv.current_timestamp().await?).await?;
    }
    writer.query_drop("SET GLOBAL rutile_recyclebin_max_entries = DEFAULT").await?;
    writer.query_drop("RECOVER TABLE g.before_it").await?;
    let result = writer.query_drop("RECOVER TABLE g.gone").await;
    ensure!(matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 1105), "{result:?}");
    let rows: Vec<i32> = writer.query("SELECT v FROM g.before_it ORDER BY id").await?;
    ensure!(rows == [10, 20, 30], "{rows:?}");
    drop((reader, writer));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_retention_takes_effect_without_a_restart() -> Result<()> {
    let db = Playground::start_configured(SETTINGS)?;
    let kv = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut conn = db.connect("").await?;
    ensure!(conn.query_first("SELECT @@rutile_history_retention").await? == Some(1));
    conn.query_drop("SET GLOBAL rutile_history_retention = 3600").await?;
    let kept = kv.current_timestamp().await?;
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        ensure!(!is_below_safe_point(&kv, &kept).await, "the safe point passed retained history");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    conn.query_drop("SET GLOBAL rutile_history_retention = DEFAULT").await?;
    wait_for_safe_point(&kv, &kept).await
}
