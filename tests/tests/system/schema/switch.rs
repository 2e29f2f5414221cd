//! The step that shows a new definition or gives a table new IDs, beside the transactions that it must wait
//! for.

use mysql_async::Error::Server;
use rutile_client::{Client, ScanOptions, TxnOptions};
use rutile_proto::key::KeyRange;
use rutile_tests::process::connect;
use tokio::task::JoinHandle;

use super::jobs::wait_for_running_job;
use super::unique::{begin, wait_until_blocked_by};
use super::*;

const PENDING: &str = "SELECT COUNT(*) FROM performance_schema.metadata_locks WHERE lock_status = 'PENDING'";

/// Returns a query for the numbers from 1 to `count`, which is at most 20,000.
fn numbers(count: u64) -> String {
    format!(
        "WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 199)
         SELECT a.n * 200 + b.n + 1 AS id FROM r a, r b WHERE a.n * 200 + b.n < {count}"
    )
}

async fn create_table(db: &Playground, rows: u64) -> Result<Conn> {
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, v INT NOT NULL, note INT, KEY v (v))").await?;
    conn.query_drop(format!("INSERT INTO t (id, v) SELECT id, id % 10 FROM ({}) ids", numbers(rows))).await?;
    Ok(conn)
}

async fn spawn(db: &Playground, statement: String) -> Result<JoinHandle<mysql_async::Result<()>>> {
    let mut conn = db.connect("test").await?;
    Ok(tokio::spawn(async move { conn.query_drop(statement).await }))
}

/// Starts a change, and returns it with a reader that has begun after it and now holds it up.
async fn start_behind_reader(
    db: &Playground,
    conn: &mut Conn,
    change: &str,
) -> Result<(JoinHandle<mysql_async::Result<()>>, Conn)> {
    let mut earlier = begin(db, "SELECT * FROM test.t LIMIT 1").await?;
    let change = spawn(db, change.to_owned()).await?;
    wait_for_running_job(conn).await?;
    wait_until_blocked_by(conn, &earlier).await?;
    let reader = begin(db, "SELECT * FROM test.t LIMIT 1").await?;
    earlier.query_drop("COMMIT").await?;
    wait_until_blocked_by(conn, &reader).await?;
    Ok((change, reader))
}

/// The transaction begins while the rebuild blocks writers, and writes after the rebuild has made way for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_that_holds_up_a_rebuild_may_write() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 10).await?;
    let (change, mut reader) =
        start_behind_reader(&db, &mut conn, "ALTER TABLE t MODIFY note CHAR(9)").await?;
    reader.query_drop("DELETE FROM test.t WHERE id = 1").await?;
    ensure!(!change.is_finished());
    reader.query_drop("COMMIT").await?;
    change.await??;
    wait_until(&mut conn, "SELECT COUNT(*) FROM t", 9).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_transaction_holds_up_a_change_but_no_other_statement() -> Result<()> {
    let mut db = Playground::start()?;
    for (clause, rows) in [("MODIFY note CHAR(9)", 3000), ("MODIFY note CHAR(9)", 10), ("DROP COLUMN v", 10)]
    {
        let mut conn = create_table(&db, rows).await?;
        let (change, mut reader) =
            start_behind_reader(&db, &mut conn, &format!("ALTER TABLE t {clause}")).await?;
        conn.query_drop("INSERT INTO t (id, v) VALUES (0, 5); DELETE FROM t WHERE id IN (1, 2)").await?;
        ensure!(!change.is_finished(), "{clause}");
        reader.query_drop("COMMIT").await?;
        change.await??;
        wait_until(&mut conn, "SELECT COUNT(*) FROM t", rows as i64 - 1).await?;
        conn.query_drop("ADMIN CHECK TABLE t; DROP TABLE t").await?;
    }
    db.stop()
}

/// The constraint is enforced by then, but the change could still be rolled back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn constraint_that_is_being_added_changes_no_row() -> Result<()> {
    let duplicates = [
        "REPLACE INTO t VALUES (21, 1, 7)",
        "INSERT IGNORE INTO t VALUES (21, 1, 7)",
        "INSERT INTO t VALUES (21, 1, 7) ON DUPLICATE KEY UPDATE v = 2",
    ];
    let cascades = ["DELETE FROM p WHERE id = 1", "DELETE IGNORE FROM p WHERE id = 1"];
    let mut db = Playground::start()?;
    for (constraint, writes, code) in [
        ("UNIQUE (note)", &duplicates[..], 1062),
        ("FOREIGN KEY (v) REFERENCES p (id) ON DELETE CASCADE", &cascades[..], 1451),
    ] {
        let mut conn = create_table(&db, 10).await?;
        conn.query_drop("CREATE TABLE p (id INT PRIMARY KEY); INSERT INTO p SELECT v FROM t").await?;
        let change = format!("ALTER TABLE t ADD {constraint}");
        let (change, mut reader) = start_behind_reader(&db, &mut conn, &change).await?;
        conn.query_drop("INSERT INTO t VALUES (20, 1, 7)").await?;
        for write in writes {
            let result = conn.query_drop(*write).await;
            ensure!(matches!(&result, Err(Server(error)) if error.code == code), "{write}: {result:?}");
        }
        reader.query_drop("COMMIT").await?;
        change.await??;
        wait_until(&mut conn, "SELECT COUNT(*) FROM t", 11).await?;
        conn.query_drop("DROP TABLE t, p").await?;
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_keeps_the_statistics() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 500).await?;
    conn.query_drop("SET GLOBAL rutile_auto_analyze = OFF; ANALYZE TABLE t").await?;
    conn.query_drop("ALTER TABLE t MODIFY note CHAR(9)").await?;
    let cardinality =
        "SELECT cardinality FROM information_schema.statistics WHERE table_name = 't' AND index_name = 'v'";
    ensure!(conn.query_first(cardinality).await? == Some(10));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_change_does_not_lower_the_counter() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id SERIAL, v INT); INSERT INTO t VALUES (1, 1), (2, 1), (50, 1)")
        .await?;
    conn.query_drop("DELETE FROM t WHERE id = 50").await?;
    let failed = conn.query_drop("ALTER TABLE t AUTO_INCREMENT = 1, ADD UNIQUE (v)").await;
    ensure!(matches!(&failed, Err(Server(error)) if error.code == 1062), "{failed:?}");
    conn.query_drop("INSERT INTO t (v) VALUES (2)").await?;
    ensure!(conn.last_insert_id() == Some(51), "{:?}", conn.last_insert_id());
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_from_before_a_reorganization_is_refused() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop(
        "CREATE TABLE t (id INT) PARTITION BY RANGE (id) (PARTITION z VALUES LESS THAN (0), PARTITION a VALUES LESS THAN (10)); INSERT INTO t VALUES (1)",
    )
    .await?;
    let mut reader = db.connect("test").await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    conn.query_drop("ALTER TABLE t ADD PARTITION (PARTITION b VALUES LESS THAN (20))").await?;
    conn.query_drop("ALTER TABLE t DROP PARTITION z").await?;
    wait_until(&mut reader, "SELECT COUNT(*) FROM t", 1).await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    conn.query_drop("ALTER TABLE t REORGANIZE PARTITION a, b INTO (PARTITION c VALUES LESS THAN (20))")
        .await?;
    let read = reader.query_drop("SELECT * FROM t").await;
    ensure!(matches!(&read, Err(Server(error)) if error.code == 1412), "{read:?}");
    db.stop()
}

/// The transaction reads before the load asks for its lock, and writes while the load waits for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_load_makes_way_for_a_transaction() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 0).await?;
    let mut transaction = begin(&db, "SELECT * FROM test.t").await?;
    let load =
        spawn(&db, format!("INSERT INTO t (id, v) SELECT id, 0 FROM ({}) ids", numbers(17_000))).await?;
    until_async("the load waits", async || {
        Ok(load.is_finished() || conn.query_first(PENDING).await? == Some(1))
    })
    .await?;
    transaction.query_drop("SET lock_wait_timeout = 1").await?;
    transaction.query_drop("INSERT INTO test.t (id, v) VALUES (0, 0)").await?;
    transaction.query_drop("COMMIT").await?;
    load.await??;
    wait_until(&mut conn, "SELECT COUNT(*) FROM t", 17_001).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_load_is_an_ordinary_write_to_older_snapshots() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 0).await?;
    let mut transaction = db.connect("test").await?;
    transaction.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    conn.query_drop(format!("INSERT INTO t (id, v) SELECT id, 0 FROM ({}) ids", numbers(17_000))).await?;
    wait_until(&mut transaction, "SELECT COUNT(*) FROM t WHERE id <= 5 FOR UPDATE", 5).await?;
    transaction.query_drop("INSERT INTO t (id, v) VALUES (0, 0)").await?;
    wait_until(&mut transaction, "SELECT COUNT(*) FROM t FORCE INDEX (v)", 1).await?;
    db.stop()
}

/// The second defence of a table without a primary key, after the counters that are committed with its IDs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_row_id_counter_overwrites_no_row() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (v INT); INSERT INTO t VALUES (1), (2), (3)").await?;
    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let txn = client.begin(TxnOptions::default()).await?;
    let counters = txn.scan(KeyRange::prefix(b"mauto"), ScanOptions::default()).await?.collect().await?;
    for counter in counters {
        txn.delete(counter.key)?;
    }
    txn.commit().await?;

    // A new server has no range of row IDs yet.
    let server = SqlServer::start(&db)?;
    let mut other = connect(server.port, "test").await?;
    for (autocommit, verb) in [(1, "INSERT"), (1, "REPLACE"), (0, "INSERT")] {
        other.query_drop(format!("SET autocommit = {autocommit}")).await?;
        let inserted = other.query_drop(format!("{verb} INTO t VALUES (100)")).await;
        ensure!(matches!(inserted, Err(Server(_))), "{verb} with autocommit = {autocommit}: {inserted:?}");
    }
    other.query_drop("COMMIT").await?;
    ensure!(conn.query::<i64, _>("SELECT v FROM t ORDER BY v").await? == [1, 2, 3]);
    drop(server);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_transaction_does_not_make_a_rebuild_block_writes() -> Result<()> {
    let mut db = Playground::start()?;
    for (clause, rows) in [("MODIFY note CHAR(9)", 10), ("ADD KEY (note)", 0)] {
        let mut conn = create_table(&db, rows).await?;
        let mut earlier = begin(&db, "SELECT * FROM test.t LIMIT 1").await?;
        let change = spawn(&db, format!("ALTER TABLE t {clause}")).await?;
        wait_for_running_job(&mut conn).await?;
        tokio::time::timeout(TIMEOUT, conn.query_drop("INSERT INTO t (id, v) VALUES (100, 1)")).await??;
        ensure!(!change.is_finished());
        earlier.query_drop("COMMIT").await?;
        change.await??;
        wait_until(&mut conn, "SELECT COUNT(*) FROM t", rows as i64 + 1).await?;
        conn.query_drop("ADMIN CHECK TABLE t; DROP TABLE t").await?;
    }
    db.stop()
}

/// A writer adds a larger value while the change waits for an earlier transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counter_is_lowered_at_the_point_of_no_return() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    for clause in ["COMMENT 'c'", "ADD w INT", "ADD KEY (v)", "MODIFY v CHAR(9)", "DROP v"] {
        conn.query_drop("CREATE TABLE t (id SERIAL, v INT); INSERT INTO t (id) VALUES (1), (50)").await?;
        conn.query_drop("DELETE FROM t WHERE id = 50").await?;
        let mut earlier = begin(&db, "SELECT * FROM test.t LIMIT 1").await?;
        let statement = format!("ALTER TABLE t {clause}, AUTO_INCREMENT = 1");
        conn.query_drop("SET lock_wait_timeout = 1").await?;
        let failed = conn.query_drop(&statement).await;
        ensure!(matches!(&failed, Err(Server(error)) if error.code == 1205), "{clause}: {failed:?}");
        conn.query_drop("SET lock_wait_timeout = DEFAULT").await?;
        conn.query_drop("INSERT INTO t () VALUES ()").await?;
        ensure!(conn.last_insert_id() == Some(51), "{clause}: {:?}", conn.last_insert_id());

        let change = spawn(&db, statement).await?;
        wait_for_running_job(&mut conn).await?;
        conn.query_drop("UPDATE t SET id = 20 WHERE id = 51").await?;
        earlier.query_drop("COMMIT").await?;
        change.await??;
        conn.query_drop("INSERT INTO t () VALUES ()").await?;
        ensure!(conn.last_insert_id() == Some(21), "{clause}: {:?}", conn.last_insert_id());
        conn.query_drop("DROP TABLE t").await?;
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hint_cannot_name_an_index_that_is_being_added() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 10).await?;
    let (change, mut reader) =
        start_behind_reader(&db, &mut conn, "ALTER TABLE t ADD KEY new (note)").await?;
    for statement in ["SELECT * FROM t FORCE INDEX (new)", "CREATE VIEW w AS SELECT * FROM t USE INDEX (new)"]
    {
        let result = conn.query_drop(statement).await;
        ensure!(matches!(&result, Err(Server(error)) if error.code == 1176), "{statement}: {result:?}");
    }
    reader.query_drop("COMMIT").await?;
    change.await??;
    db.stop()
}

/// A write fails for the sake of a generated column exactly as long as clients see that column.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_generated_column_makes_no_write_fail() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 10).await?;
    conn.query_drop("ALTER TABLE t ADD g TINYINT AS (v), ADD KEY (g)").await?;
    let (change, mut reader) = start_behind_reader(&db, &mut conn, "ALTER TABLE t DROP g").await?;
    conn.query_drop("SELECT g FROM t").await?;
    reader.query_drop("COMMIT").await?;
    change.await??;
    conn.query_drop("UPDATE t SET v = 1000").await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_rebuild_aborts_no_transaction() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_table(&db, 10).await?;
    let mut earlier = begin(&db, "SELECT * FROM test.t LIMIT 1").await?;
    let change = spawn(&db, "ALTER TABLE t MODIFY note CHAR(9)".to_owned()).await?;
    let job = wait_for_running_job(&mut conn).await?;
    let mut reader = begin(&db, "SELECT * FROM test.t LIMIT 1").await?;
    conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", job.id)).await?;
    ensure!(change.await?.is_err());
    reader.query_drop("UPDATE test.t SET v = 100 WHERE id = 1; COMMIT").await?;
    earlier.query_drop("COMMIT").await?;
    wait_until(&mut conn, "SELECT v FROM t WHERE id = 1", 100).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_rows_of_a_table_are_checked_against_its_added_columns() -> Result<()> {
    let mut db = Playground::start()?;
    db.connect("test").await?.query_drop("SET GLOBAL rutile_binlog = ON").await?;
    for (column, code) in [("d DATE NOT NULL", 1292), ("u CHAR(36) DEFAULT (UUID())", 1674)] {
        let mut conn = create_table(&db, 0).await?;
        let mut writer = begin(&db, "INSERT INTO test.t (id, v) VALUES (1, 1)").await?;
        let change = spawn(&db, format!("ALTER TABLE t ADD {column}")).await?;
        wait_for_running_job(&mut conn).await?;
        writer.query_drop("COMMIT").await?;
        let result = change.await?;
        ensure!(matches!(&result, Err(Server(error)) if error.code == code), "{column}: {result:?}");
        conn.query_drop("DROP TABLE t").await?;
    }
    db.stop()
}
