//! Transactions on the stand-in for TiKV: garbage collection, locking without range locks, and failures.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_client::Client;
use rutile_proto::kvrpcpb::Mutation;
use rutile_proto::reserved::TABLES;
use rutile_proto::tikvpb::batch_commands_request::request::Cmd;
use rutile_tests::process::connect;
use rutile_tests::tikv::{Options, RequestMatcher, TikvStandIn};
use rutile_tests::wait::until_async;

use super::machines::{expect_contains, numbers};

const BELOW_SAFE_POINT: &str = "below the GC safe point";

/// Creates the table `t` with 100 rows, and returns the connection.
async fn create_table(port: u16) -> Result<Conn> {
    let mut conn = connect(port, "test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT, k INT, v INT)").await?;
    conn.query_drop(format!("INSERT INTO t SELECT id, id % 10, 0 FROM {}", numbers(100))).await?;
    Ok(conn)
}

async fn expect_error(conn: &mut Conn, statement: &str, words: &str) -> Result<()> {
    expect_contains(&format!("{statement}: {:?}", conn.query::<mysql_async::Row, _>(statement).await), words)
}

async fn number(conn: &mut Conn, query: &str) -> Result<i64> {
    Ok(conn.query_first(query).await?.unwrap_or(-1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_below_the_gc_safe_point_fail() -> Result<()> {
    let tikv = TikvStandIn::start(Options { gc_life_time_s: Some(1), ..Options::default() })?;
    let mut writer = create_table(tikv.sql_port).await?;
    let mut stale = connect(tikv.sql_port, "test").await?;
    stale.query_drop("SET rutile_read_staleness = 3").await?;
    until_async("a stale read is refused", async || {
        writer.query_drop("UPDATE t SET v = v + 1 WHERE id <= 60").await?;
        match number(&mut stale, "SELECT COUNT(*) FROM t").await {
            Ok(0 | 100) => Ok(false),
            result => expect_contains(&format!("{result:?}"), BELOW_SAFE_POINT).map(|()| true),
        }
    })
    .await?;

    // The service safe point of a paused server expires.
    let paused = tikv.start_sql()?;
    let mut reader = connect(paused.port, "test").await?;
    let mut committer = connect(paused.port, "test").await?;
    reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    committer
        .query_drop("SET rutile_txn_mode = optimistic; BEGIN; UPDATE t SET v = 1 WHERE id = 100")
        .await?;
    paused.signal(Signal::SIGSTOP)?;
    writer.query_drop("UPDATE t SET v = v + 1 WHERE id <= 60").await?;
    let updated_at = Client::connect(&[format!("127.0.0.1:{}", tikv.pd_port)]).await?.timestamp().await?;
    until_async("the safe point passes the update", async || Ok(tikv.safe_point() > updated_at)).await?;
    paused.signal(Signal::SIGCONT)?;
    for condition in ["id = 1", "id IN (1, 2, 99)", "id > 0", "id > 0 ORDER BY id DESC LIMIT 50"] {
        expect_error(&mut reader, &format!("SELECT v FROM t WHERE {condition}"), BELOW_SAFE_POINT).await?;
    }
    expect_error(&mut committer, "COMMIT", BELOW_SAFE_POINT).await?;
    reader.query_drop("ROLLBACK").await?;
    ensure!(number(&mut reader, "SELECT COUNT(*) FROM t WHERE id <= 60 OR v = 0").await? == 100);
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordinary_transactions_do_not_ask_for_the_gc_safe_point() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    let mut conn = create_table(tikv.sql_port).await?;
    until_async("a transaction needs no such request", async || {
        let before = tikv.safe_point_requests();
        conn.query_drop("BEGIN; SELECT * FROM t; UPDATE t SET v = v + 1 WHERE k = 5; COMMIT").await?;
        Ok(tikv.safe_point_requests() == before)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_matching_inserts_fail_a_range_write() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    let mut conn = create_table(tikv.sql_port).await?;
    let mut other = connect(tikv.sql_port, "test").await?;
    for (rows, is_phantom) in [("(-1, 6), (200, NULL)", false), ("(-3, 6), (-2, 5), (201, 6)", true)] {
        conn.query_drop("BEGIN").await?;
        conn.exec_drop("UPDATE t SET v = v + 1 WHERE k = ?", (5,)).await?;
        // The filter must keep its own parameter.
        conn.exec_drop("DO ?", (6,)).await?;
        other.query_drop(format!("INSERT INTO t (id, k) VALUES {rows}")).await?;
        if is_phantom {
            expect_error(&mut conn, "COMMIT", "1213").await?
        } else {
            conn.query_drop("COMMIT").await?
        }
    }

    // At all times, one of two transactions has an uncommitted insert.
    let mut third = connect(tikv.sql_port, "test").await?;
    let is_done = AtomicBool::new(false);
    let inserts = async {
        while !is_done.load(Ordering::Relaxed) {
            for inserter in [&mut other, &mut third] {
                inserter.query_drop("COMMIT; BEGIN; INSERT INTO t (k) VALUES (6)").await?;
            }
        }
        anyhow::Ok(())
    };
    let updates = async {
        for _ in 0..3 {
            conn.query_drop("UPDATE t SET v = v + 1 WHERE k = 5").await?;
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(inserts, updates)?;
    ensure!(number(&mut conn, "SELECT SUM(v) FROM t").await? == 40);
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locking_scans_wait_for_uncommitted_inserts() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    let mut conn = create_table(tikv.sql_port).await?;
    let mut inserter = connect(tikv.sql_port, "test").await?;
    let mut observer = connect(tikv.sql_port, "test").await?;
    conn.query_drop("CREATE INDEX k ON t (k)").await?;
    for isolation in ["REPEATABLE READ", "READ COMMITTED"] {
        conn.query_drop(format!("SET SESSION TRANSACTION ISOLATION LEVEL {isolation}")).await?;
        for (end, deleted) in [("ROLLBACK", 0), ("COMMIT", 1)] {
            inserter.query_drop("BEGIN; INSERT INTO t VALUES (500, 77, 0)").await?;
            for rows in ["k = 77", "id > 50", "id > 50 ORDER BY id DESC"] {
                expect_error(&mut conn, &format!("SELECT v FROM t WHERE {rows} FOR UPDATE NOWAIT"), "3572")
                    .await?;
            }
            ensure!(
                number(&mut conn, "SELECT COUNT(*) FROM t WHERE id > 50 FOR UPDATE SKIP LOCKED").await? == 50
            );
            let finish = async {
                let waits = "SELECT COUNT(*) FROM performance_schema.data_lock_waits";
                until_async("the delete waits", async || Ok(number(&mut observer, waits).await? > 0)).await?;
                anyhow::Ok(inserter.query_drop(end).await?)
            };
            let delete = async { anyhow::Ok(conn.query_drop("DELETE FROM t WHERE k = 77").await?) };
            tokio::try_join!(delete, finish)?;
            ensure!(conn.affected_rows() == deleted, "{isolation}, {end}");
        }
    }
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_of_a_killed_server_are_released() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    let mut conn = create_table(tikv.sql_port).await?;
    conn.query_drop("CREATE TABLE u (id INT PRIMARY KEY)").await?;
    let killed = tikv.start_sql()?;
    let mut rows = connect(killed.port, "test").await?;
    let mut table = connect(killed.port, "test").await?;
    rows.query_drop("DO GET_LOCK('job', 0); BEGIN; UPDATE t SET v = 100 WHERE id <= 2").await?;
    table.query_drop("LOCK TABLES u WRITE").await?;
    expect_error(&mut conn, "SELECT v FROM t WHERE id = 2 FOR UPDATE NOWAIT", "3572").await?;
    ensure!(number(&mut conn, "SELECT GET_LOCK('job', 0)").await? == 0);
    conn.query_drop("SET lock_wait_timeout = 1").await?;
    expect_error(&mut conn, "INSERT INTO u VALUES (1)", "1205").await?;

    killed.kill();
    conn.query_drop("SET lock_wait_timeout = 120, innodb_lock_wait_timeout = 120").await?;
    conn.query_drop("UPDATE t SET v = v + 1 WHERE id <= 2; INSERT INTO u VALUES (1)").await?;
    ensure!(number(&mut conn, "SELECT GET_LOCK('job', 120)").await? == 1);
    ensure!(number(&mut conn, "SELECT SUM(v) FROM t").await? == 2);
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_with_a_lost_response_succeeds_once() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    let mut conn = create_table(tikv.sql_port).await?;
    let prewrite: RequestMatcher = |cmd| {
        let is_row = |mutation: &Mutation| mutation.key.starts_with(TABLES);
        matches!(cmd, Cmd::Prewrite(prewrite) if prewrite.mutations.iter().any(is_row))
    };
    let commit: RequestMatcher =
        |cmd| matches!(cmd, Cmd::Commit(commit) if commit.keys.iter().any(|key| key.starts_with(TABLES)));
    // Each statement changes two rows. A split separates them after the first of each pair of prewrites, so
    // that the second is an async commit. A scan commits in two phases.
    let cases = [
        (commit, "UPDATE t SET v = v + 1 WHERE id > 98"),
        (prewrite, "UPDATE t SET v = v + 1 WHERE id IN (1, 2)"),
        (prewrite, "UPDATE t SET v = v + 1 WHERE id IN (1, 3)"),
        (prewrite, "BEGIN; UPDATE t SET v = v + 1 WHERE id IN (11, 12); COMMIT"),
        (prewrite, "BEGIN; UPDATE t SET v = v + 1 WHERE id IN (11, 13); COMMIT"),
        (
            prewrite,
            "SET rutile_txn_mode = optimistic; BEGIN; UPDATE t SET v = v + 1 WHERE id IN (21, 22); COMMIT",
        ),
        (prewrite, "BEGIN; UPDATE t SET v = v + 1 WHERE id IN (21, 23); COMMIT"),
        (prewrite, "UPDATE t SET v = v + 1 WHERE id > 98"),
    ];
    for (count, (request, statements)) in (1..).zip(cases) {
        tikv.lose_response_to(request);
        for statement in statements.split(';') {
            let result = conn.query_drop(statement).await;
            ensure!(result.is_ok(), "{statements}: {result:?}");
        }
        until_async("the response is lost", async || Ok(tikv.lost_responses() == count)).await?;
        let sum = number(&mut conn, "SELECT SUM(v) FROM t").await?;
        ensure!(sum == 2 * count as i64, "{statements}: {sum}");
    }
    tikv.check_requests()
}
