//! The snapshot of a REPEATABLE READ transaction.

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

async fn two_sessions(db: &Playground, setup: &str) -> Result<(Conn, Conn)> {
    let mut first = db.connect("").await?;
    first.query_drop(format!("CREATE DATABASE s; USE s; {setup}")).await?;
    Ok((first, db.connect("s").await?))
}

/// Locks and writes leave the snapshot to the first plain read, which also sees the schema of its time.
#[tokio::test]
async fn first_plain_read_takes_the_snapshot() -> Result<()> {
    let db = Playground::start()?;
    let (mut a, mut b) =
        two_sessions(&db, "CREATE TABLE w (id INT PRIMARY KEY); CREATE TABLE e (n INT)").await?;
    a.query_drop("BEGIN; INSERT INTO w VALUES (1); SELECT * FROM w FOR UPDATE").await?;
    b.query_drop("INSERT INTO e VALUES (1); ALTER TABLE e ADD KEY by_n (n)").await?;
    b.query_drop("CREATE TABLE early (n INT); INSERT INTO early VALUES (7)").await?;
    let through_index = "SELECT n FROM e FORCE INDEX (by_n) WHERE n > 0";
    ensure!(a.query::<i64, _>(through_index).await? == [1]);
    b.query_drop("INSERT INTO e VALUES (2); CREATE TABLE late (n INT)").await?;
    ensure!(a.query::<i64, _>(through_index).await? == [1]);
    ensure!(a.query::<i64, _>("SELECT n FROM early").await? == [7]);
    let late = a.query_drop("SELECT n FROM late").await;
    ensure!(matches!(&late, Err(mysql_async::Error::Server(error)) if error.code == 1412), "{late:?}");
    Ok(())
}

/// Returns a random change to the table of [`indexes_agree_with_rows_written_over_newer_versions`].
fn random_write(rng: &mut StdRng) -> String {
    let [id, u, k, other] = [0; 4].map(|_| rng.random_range(1..=6));
    match rng.random_range(0..7) {
        0 => format!("DELETE FROM t WHERE id = {id}"),
        1 => format!("INSERT IGNORE INTO t VALUES ({id}, {u}, {k}, 0)"),
        2 => format!("REPLACE INTO t VALUES ({id}, {u}, {k}, 0)"),
        3 => format!("UPDATE IGNORE t SET u = {u} WHERE id = {id}"),
        4 => format!("UPDATE t SET k = {k} WHERE u = {u}"),
        5 => format!("UPDATE IGNORE t SET id = {other} WHERE id = {id}"),
        _ => format!("UPDATE t SET note = note + 1 WHERE k = {k}"),
    }
}

/// Every index shows the rows of a table scan, whatever others have committed since the snapshot.
#[tokio::test]
async fn indexes_agree_with_rows_written_over_newer_versions() -> Result<()> {
    let db = Playground::start()?;
    let table = "CREATE TABLE t (id INT PRIMARY KEY, u INT, k INT, note INT, UNIQUE KEY (u), KEY (k))";
    let (mut a, mut b) = two_sessions(&db, table).await?;
    let mut rng = StdRng::seed_from_u64(1);
    b.query_drop("INSERT INTO t VALUES (1, 1, 1, 0), (2, 2, 1, 0), (3, 3, 2, 0), (4, 4, 3, 0)").await?;
    for round in 0..25 {
        a.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT; SAVEPOINT s").await?;
        for _ in 0..8 {
            b.query_drop(random_write(&mut rng)).await?;
        }
        for _ in 0..8 {
            let step = match rng.random_range(0..10) {
                0 => "SAVEPOINT s".to_owned(),
                1 => "ROLLBACK TO s".to_owned(),
                _ => random_write(&mut rng),
            };
            a.query_drop(&step).await?;
            for column in ["u", "k"] {
                let read = |hint| format!("SELECT id, {column} FROM t {hint} WHERE {column} > 0");
                let mut rows: Vec<(i64, i64)> = a.query(read("IGNORE INDEX (u, k)".to_owned())).await?;
                let mut entries: Vec<(i64, i64)> = a.query(read(format!("FORCE INDEX ({column})"))).await?;
                rows.sort_unstable();
                entries.sort_unstable();
                ensure!(
                    rows == entries,
                    "round {round}, after {step}: index {column} has {entries:?}, not {rows:?}"
                );
            }
        }
        a.query_drop("COMMIT; ADMIN CHECK TABLE t").await?;
    }
    Ok(())
}

/// Starts a transaction as of a time just after this call.
async fn begin_as_of_now(conn: &mut Conn) -> Result<()> {
    conn.query_drop("SET @then = NOW(6) + INTERVAL 20000 MICROSECOND").await?;
    let begin = "START TRANSACTION READ ONLY AS OF TIMESTAMP @then";
    until_async("the time has come", async || Ok(conn.query_drop(begin).await.is_ok())).await
}

/// The earlier schema is derived from the current one, also for a database that has been dropped since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_read_sees_the_definitions_of_its_time() -> Result<()> {
    let db = Playground::start()?;
    let (mut changer, mut reader) =
        two_sessions(&db, "CREATE TABLE t (v INT); INSERT INTO t VALUES (1)").await?;
    for statement in [
        "CREATE DATABASE earlier",
        "CREATE TABLE earlier.moved (v INT)",
        "INSERT INTO earlier.moved VALUES (2)",
        "CREATE TABLE earlier.dropped (v INT)",
        "CREATE FUNCTION earlier.three() RETURNS INT DETERMINISTIC RETURN 3",
    ] {
        changer.query_drop(statement).await?;
    }
    begin_as_of_now(&mut reader).await?;
    reader.query_drop("COMMIT").await?;
    for statement in [
        "ALTER TABLE t ADD w INT",
        "RENAME TABLE t TO renamed, earlier.moved TO t",
        "DROP DATABASE earlier",
        "CREATE TABLE later (v INT)",
    ] {
        changer.query_drop(statement).await?;
    }
    reader.query_drop("START TRANSACTION READ ONLY AS OF TIMESTAMP @then").await?;
    ensure!(reader.query::<(i64, i64), _>("SELECT * FROM t, earlier.moved").await? == [(1, 2)]);
    let routines = "SELECT routine_name FROM information_schema.routines WHERE routine_schema = 'earlier'";
    ensure!(reader.query::<String, _>(routines).await? == ["three"]);
    reader.query_drop("TABLE earlier.dropped").await?;
    for table in ["renamed", "later"] {
        ensure!(reader.query_drop(format!("TABLE {table}")).await.is_err(), "{table} exists");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_read_does_not_wait_for_table_locks_or_schema_changes() -> Result<()> {
    let db = Playground::start()?;
    let (mut holder, mut reader) =
        two_sessions(&db, "CREATE TABLE t (v INT); INSERT INTO t VALUES (1)").await?;
    reader.query_drop("SET lock_wait_timeout = 1").await?;
    holder.query_drop("LOCK TABLES t WRITE").await?;
    begin_as_of_now(&mut reader).await?;
    holder.query_drop("UPDATE t SET v = 2; UNLOCK TABLES; BEGIN; SELECT * FROM t").await?;
    ensure!(reader.query::<i64, _>("SELECT v FROM t").await? == [1]);
    reader.query_drop("COMMIT").await?;

    let mut dropper = db.connect("").await?;
    let dropped = tokio::spawn(async move { dropper.query_drop("DROP DATABASE s").await });
    let waits =
        "SELECT 1 FROM information_schema.processlist WHERE state = 'Waiting for table metadata lock'";
    until_async("DROP DATABASE waits", async || Ok(reader.query_first::<i64, _>(waits).await?.is_some()))
        .await?;
    begin_as_of_now(&mut reader).await?;
    ensure!(reader.query::<i64, _>("SELECT v FROM t").await? == [2]);
    holder.query_drop("COMMIT").await?;
    Ok(dropped.await??)
}
