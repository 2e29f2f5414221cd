//! Metadata lock waits of DDL jobs, and cancellation and timeouts while they wait.

use nix::sys::signal::Signal;

use super::jobs::wait_for_running_job;
use super::unique::begin;
use super::*;

const USE: &str = "SELECT * FROM s.t";
const TIMEOUT: Duration = Duration::from_secs(30);

type DdlTask = tokio::task::JoinHandle<mysql_async::Result<()>>;

async fn spawn_ddl(db: &Playground, statement: &'static str) -> Result<DdlTask> {
    let mut changer = db.connect("").await?;
    Ok(tokio::spawn(async move { changer.query_drop(statement).await }))
}

async fn create_two_tables(db: &Playground) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    for table in ["t", "other"] {
        conn.query_drop(format!("CREATE TABLE s.{table} (id INT PRIMARY KEY, k INT, KEY k (k))")).await?;
        conn.query_drop(format!("INSERT INTO s.{table} VALUES (1, 1)")).await?;
    }
    Ok(conn)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_transaction_blocks_ddl_only_on_its_tables() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_two_tables(&db).await?;
    let second = SqlServer::start(&db)?;
    let mut holder = rutile_tests::process::connect(second.port, "").await?;
    holder.query_drop(format!("BEGIN; {USE}")).await?;
    let change = spawn_ddl(&db, "ALTER TABLE s.t ADD INDEX a (k, id)").await?;
    wait_for_running_job(&mut conn).await?;
    conn.query_drop("SET lock_wait_timeout = 20").await?;
    conn.query_drop("ALTER TABLE s.other ADD INDEX a (k, id)").await?;
    conn.query_drop("DROP TABLE s.other").await?;
    let named = format!("state LIKE '%connection {} of another SQL server'", holder.id());
    wait_until(&mut conn, &format!("SELECT COUNT(*) FROM information_schema.processlist WHERE {named}"), 1)
        .await?;
    holder.query_drop("COMMIT").await?;
    change.await??;
    drop(second);
    db.stop()
}

/// The job can reach its point of no return before its owner next polls for requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_accepts_cancellation_is_rolled_back() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_two_tables(&db).await?;
    let before: Option<(String, String)> = conn.query_first("SHOW CREATE TABLE s.t").await?;
    for statement in [
        "ALTER TABLE s.t DROP INDEX k",
        "ALTER TABLE s.t ADD INDEX a (k, id)",
        "ALTER TABLE s.t MODIFY k CHAR(3)",
    ] {
        let mut holder = begin(&db, USE).await?;
        let change = spawn_ddl(&db, statement).await?;
        let job = wait_for_running_job(&mut conn).await?;
        conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", job.id)).await?;
        holder.query_drop("COMMIT").await?;
        let result = change.await?;
        ensure!(
            matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 8214),
            "{statement}: {result:?}"
        );
        ensure!(conn.query_first("SHOW CREATE TABLE s.t").await? == before, "{statement}");
    }
    conn.query_drop("ADMIN CHECK TABLE s.t").await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_cannot_be_cancelled_once_column_is_public() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_two_tables(&db).await?;
    let mut before = begin(&db, USE).await?;
    let change = spawn_ddl(&db, "ALTER TABLE s.t ADD COLUMN c INT, DROP COLUMN k").await?;
    let job = wait_for_running_job(&mut conn).await?;
    let mut later = begin(&db, USE).await?;
    before.query_drop("COMMIT").await?;
    let column_exists =
        "SELECT COUNT(*) FROM information_schema.columns WHERE table_schema = 's' AND column_name = 'c'";
    wait_until(&mut conn, column_exists, 1).await?;
    conn.query_drop("UPDATE s.t SET c = 7").await?;
    let rejected = conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", job.id)).await;
    ensure!(matches!(&rejected, Err(mysql_async::Error::Server(e)) if e.code == 8226), "{rejected:?}");
    later.query_drop("COMMIT").await?;
    change.await??;
    wait_until(&mut conn, "SELECT c FROM s.t", 7).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_ddl_respects_lock_wait_timeout() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_two_tables(&db).await?;
    conn.query_drop("ALTER TABLE s.t ADD COLUMN v INT DEFAULT 5; SET lock_wait_timeout = 1").await?;
    let before: Option<(String, String)> = conn.query_first("SHOW CREATE TABLE s.t").await?;
    let holder = begin(&db, USE).await?;
    for clauses in ["DROP COLUMN v", "DROP INDEX k", "ADD c INT", "ADD c INT, DROP v", "MODIFY v CHAR(3)"] {
        let change = conn.query_drop(format!("ALTER TABLE s.t {clauses}"));
        let result = tokio::time::timeout(TIMEOUT, change).await.context(clauses)?;
        ensure!(
            matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 1205),
            "{clauses}: {result:?}"
        );
        ensure!(conn.query_first("SHOW CREATE TABLE s.t").await? == before, "{clauses}");
    }
    drop(holder);
    wait_until(&mut conn, "SELECT v FROM s.t", 5).await?;
    db.stop()
}

/// The request of a stalled server ends with its lease. Afterwards it queues again, behind the transactions
/// that have begun meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncate_waits_again_after_its_server_has_stalled() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_two_tables(&db).await?;
    let second = SqlServer::start(&db)?;
    let mut holder = begin(&db, USE).await?;
    let mut truncator = rutile_tests::process::connect(second.port, "").await?;
    let truncation = tokio::spawn(async move { truncator.query_drop("TRUNCATE s.t").await });
    let mut observer = rutile_tests::process::connect(second.port, "").await?;
    let waiting = "SELECT COUNT(*) FROM performance_schema.metadata_locks WHERE lock_status = 'PENDING'";
    wait_until(&mut observer, waiting, 1).await?;

    second.signal(Signal::SIGSTOP)?;
    holder.query_drop("COMMIT").await?;
    let mut writer = begin(&db, "INSERT INTO s.t (id) VALUES (77)").await?;
    second.signal(Signal::SIGCONT)?;

    wait_until(&mut observer, waiting, 1).await?;
    wait_until(&mut writer, "SELECT COUNT(*) FROM s.t", 2).await?;
    ensure!(!truncation.is_finished());
    writer.query_drop("COMMIT").await?;
    truncation.await??;
    wait_until(&mut conn, "SELECT COUNT(*) FROM s.t", 0).await?;
    drop(second);
    db.stop()
}

/// A schema change does not wait for a stalled server, whose transactions would misread the rows written
/// afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_transaction_reads_no_new_rows_with_an_old_definition() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (e ENUM('a')); INSERT INTO t VALUES ('a')").await?;
    conn.query_drop("CREATE TABLE unchanged AS TABLE t").await?;
    let second = SqlServer::start(&db)?;
    let mut readers = Vec::new();
    for (isolation, table, locking, fails) in [
        ("READ COMMITTED", "t", "", true),
        ("REPEATABLE READ", "t", "FOR SHARE", true),
        ("REPEATABLE READ", "t", "", false),
        ("READ COMMITTED", "unchanged", "", false),
    ] {
        let mut reader = rutile_tests::process::connect(second.port, "test").await?;
        reader.query_drop(format!("SET TRANSACTION ISOLATION LEVEL {isolation}; BEGIN")).await?;
        reader.query_drop(format!("TABLE {table}")).await?;
        readers.push((reader, format!("SELECT @e := e FROM {table} {locking}"), fails));
    }

    second.signal(Signal::SIGSTOP)?;
    conn.query_drop("ALTER TABLE t MODIFY e ENUM('a', 'b')").await?;
    conn.query_drop("INSERT INTO t VALUES ('b')").await?;
    second.signal(Signal::SIGCONT)?;

    for (mut reader, query, fails) in readers {
        let result = reader.query::<String, _>(&query).await;
        if fails {
            ensure!(
                matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 1213),
                "{query}: {result:?}"
            );
            ensure!(reader.query_first("SELECT @e IS NULL").await? == Some(true), "{query}");
            ensure!(reader.query::<String, _>(&query).await? == ["a", "b"], "{query}");
        } else {
            ensure!(result? == ["a"], "{query}");
        }
    }
    drop(second);
    db.stop()
}

/// A drop does not wait for a stalled server. Its queries continue in their snapshots, but purged rows would
/// be missing there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_query_fails_if_its_table_is_purged() -> Result<()> {
    const ROWS: usize = 30_000;
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    let rows: Vec<String> = (0..ROWS).map(|id| format!("({id})")).collect();
    let cases = [
        ("dropped", "", "SET autocommit = 1", false),
        ("purged", "", "SET autocommit = 1", true),
        ("truncated", "PARTITION BY HASH (id) PARTITIONS 2", "BEGIN", true),
    ];
    for (table, partitions, ..) in cases {
        conn.query_drop(format!("CREATE TABLE {table} (id INT PRIMARY KEY) {partitions}")).await?;
        conn.query_drop(format!("INSERT INTO {table} VALUES {}", rows.join(","))).await?;
    }
    let second = SqlServer::start(&db)?;
    let mut readers = Vec::new();
    for (_, _, setup, _) in cases {
        let mut reader = rutile_tests::process::connect(second.port, "test").await?;
        reader.query_drop(setup).await?;
        readers.push(reader);
    }
    // Each result is far larger than the socket's buffers, so the query waits for its client.
    let mut results = Vec::new();
    for (reader, (table, ..)) in readers.iter_mut().zip(cases) {
        let mut result = reader.query_iter(format!("SELECT id, REPEAT(id % 10, 2000) FROM {table}")).await?;
        result.next().await?.context("the first row")?;
        results.push(result);
    }

    second.signal(Signal::SIGSTOP)?;
    conn.query_drop("DROP TABLE dropped; DROP TABLE purged; TRUNCATE truncated").await?;
    second.signal(Signal::SIGCONT)?;
    conn.query_drop("PURGE TABLE purged; PURGE TABLE truncated").await?;

    for (mut result, (table, _, _, fails)) in results.into_iter().zip(cases) {
        let count = result.reduce(1, |count, _: mysql_async::Row| count + 1).await;
        if fails {
            ensure!(
                matches!(&count, Err(mysql_async::Error::Server(e)) if e.code == 1213),
                "{table}: {count:?}"
            );
        } else {
            ensure!(count? == ROWS, "{table}");
        }
    }
    drop(second);
    db.stop()
}

/// The server stalls while its statements wait for a row lock, so they read `t` only after it has changed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_statement_reads_no_new_rows_with_an_old_definition() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, e ENUM('a'))").await?;
    conn.query_drop("CREATE TABLE gate (id INT PRIMARY KEY, target INT); INSERT INTO gate VALUES (1, 1)")
        .await?;
    let second = SqlServer::start(&db)?;
    let mut holder = begin(&db, "SELECT * FROM test.gate FOR UPDATE").await?;
    let mut readers = Vec::new();
    for setup in ["SET autocommit = 1", "BEGIN"] {
        let mut reader = rutile_tests::process::connect(second.port, "test").await?;
        reader.query_drop(setup).await?;
        let query = "SELECT e FROM gate STRAIGHT_JOIN t ON t.id = target WHERE gate.id = 1 FOR SHARE";
        readers.push(tokio::spawn(async move { reader.query::<String, _>(query).await }));
    }
    wait_until(&mut conn, "SELECT COUNT(*) FROM performance_schema.data_lock_waits", 2).await?;

    second.signal(Signal::SIGSTOP)?;
    conn.query_drop("ALTER TABLE t MODIFY e ENUM('a', 'b'); INSERT INTO t VALUES (1, 'b')").await?;
    holder.query_drop("COMMIT").await?;
    second.signal(Signal::SIGCONT)?;

    // The autocommit statement runs again.
    ensure!(readers.remove(0).await?? == ["b"]);
    let result = readers.remove(0).await?;
    ensure!(matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 1213), "{result:?}");
    drop(second);
    db.stop()
}

/// A change that waits for a transaction is no reason for the transaction's triggers to fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trigger_runs_while_a_change_waits_for_its_transaction() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_two_tables(&db).await?;
    conn.query_drop("CREATE TRIGGER s.count AFTER INSERT ON s.t FOR EACH ROW UPDATE s.other SET k = k + 1")
        .await?;
    let mut writer = begin(&db, "INSERT INTO s.t VALUES (2, 2)").await?;
    let change = spawn_ddl(&db, "ALTER TABLE s.t ADD INDEX a (k, id)").await?;
    wait_for_running_job(&mut conn).await?;
    writer.query_drop("INSERT INTO s.t VALUES (3, 3); COMMIT").await?;
    change.await??;
    wait_until(&mut conn, "SELECT k FROM s.other", 3).await?;
    conn.query_drop("ADMIN CHECK TABLE s.t").await?;
    db.stop()
}

/// The statement resolves its tables once, so its later checks use the definition from before the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_table_ignores_an_index_that_is_dropped_meanwhile() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id SERIAL, j JSON, KEY m ((CAST(j AS UNSIGNED ARRAY))))").await?;
    let mut checker = db.connect("test").await?;
    let check = format!("CHECK TABLE {}", ["t"; 1000].join(","));
    let check =
        tokio::spawn(async move { checker.query::<(String, String, String, String), _>(check).await });
    let running = "SELECT COUNT(*) FROM performance_schema.metadata_locks WHERE object_name = 't'";
    while !check.is_finished() && conn.query_first(running).await? == Some(0) {}
    conn.query_drop("ALTER TABLE t DROP INDEX m; INSERT INTO t (j) VALUES ('[1]')").await?;
    let complaint = check.await??.into_iter().find(|(.., text)| text != "OK");
    ensure!(complaint.is_none(), "{complaint:?}");
    db.stop()
}
