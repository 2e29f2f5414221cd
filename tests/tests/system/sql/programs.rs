//! Stored programs: the results of CALL, KILL, and triggers and events on several servers.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::{Protocol, Queryable};
use mysql_async::{Conn, QueryResult};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{Playground, connect};
use rutile_tests::wait::until_async;

use super::sessions::error_code;

async fn run_all(conn: &mut Conn, statements: &[&str]) -> Result<()> {
    for statement in statements {
        conn.query_drop(*statement).await.context((*statement).to_owned())?;
    }
    Ok(())
}

async fn value(conn: &mut Conn, expr: &str) -> Result<i64> {
    conn.query_first(format!("SELECT {expr}")).await?.context("no row")
}

/// Reads all result sets, each of which has one integer column. Results without rows are omitted.
async fn result_sets<P: Protocol>(mut result: QueryResult<'_, '_, P>) -> Result<Vec<Vec<i64>>> {
    let mut sets = Vec::new();
    while !result.is_empty() {
        sets.push(result.collect::<i64>().await?);
    }
    sets.retain(|rows| !rows.is_empty());
    Ok(sets)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_returns_result_sets_and_out_parameters() -> Result<()> {
    const SIGNALED: u16 = 1644;
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    let setup = [
        "CREATE DATABASE p",
        "CREATE PROCEDURE p.sets(a INT, INOUT b INT) BEGIN
           SELECT a UNION ALL SELECT a + 1; SELECT b; SET b = a * b;
         END",
        "CREATE PROCEDURE p.fails() BEGIN SELECT 1; SIGNAL SQLSTATE '45000'; END",
    ];
    run_all(&mut conn, &setup).await?;

    let sets = result_sets(conn.query_iter("SET @b = 5; CALL p.sets(2, @b); SELECT @b").await?).await?;
    ensure!(sets == [vec![2, 3], vec![5], vec![10]], "text protocol: {sets:?}");
    // The binary protocol returns the OUT parameters as an additional result set.
    for a in [2_i64, 7] {
        let sets = result_sets(conn.exec_iter("CALL p.sets(?, ?)", (a, 5)).await?).await?;
        ensure!(sets == [vec![a, a + 1], vec![5], vec![a * 5]], "binary protocol: {sets:?}");
    }
    // An error can follow a result set, and leaves the connection usable.
    ensure!(error_code(&mut conn, "CALL p.fails()").await? == SIGNALED);
    ensure!(value(&mut conn, "@b").await? == 10);
    db.stop()
}

/// KILL QUERY ends an endless loop, even if the program handles all errors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_query_ends_an_endless_loop() -> Result<()> {
    const INTERRUPTED: u16 = 1317;
    let mut db = Playground::start()?;
    let mut other = db.connect("").await?;
    let setup = [
        "CREATE DATABASE p",
        "CREATE PROCEDURE p.spin() BEGIN
           DECLARE i INT DEFAULT 0;
           DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END;
           DO GET_LOCK(CONNECTION_ID(), 0);
           LOOP SET i = 1 - i; END LOOP;
         END",
        "CREATE FUNCTION p.spin() RETURNS INT NO SQL BEGIN CALL p.spin(); RETURN 1; END",
        "CREATE TABLE p.t (id INT PRIMARY KEY)",
        "CREATE PROCEDURE p.collide() BEGIN
           DECLARE CONTINUE HANDLER FOR 1062 BEGIN END;
           DO GET_LOCK(CONNECTION_ID(), 0);
           LOOP INSERT INTO p.t VALUES (1), (1); END LOOP;
         END",
    ];
    run_all(&mut other, &setup).await?;
    for statement in ["CALL p.spin()", "SELECT p.spin()", "CALL p.collide()"] {
        let mut conn = db.connect("").await?;
        let id = conn.id();
        let running = tokio::spawn(async move { (error_code(&mut conn, statement).await, conn) });
        let is_free = format!("IS_FREE_LOCK('{id}')");
        until_async("the loop runs", async || Ok(value(&mut other, &is_free).await? == 0)).await?;
        until_async("the loop ends", async || {
            other.query_drop(format!("KILL QUERY {id}")).await?;
            Ok(running.is_finished())
        })
        .await?;
        let (code, _conn) = running.await?;
        let code = code?;
        ensure!(code == INTERRUPTED, "{statement}: error {code}");
    }
    db.stop()
}

/// A large statement waits for the locks that its trigger needs, and has the effects of one execution.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_statement_waits_for_the_locks_of_its_trigger() -> Result<()> {
    let mut db = Playground::start()?;
    let mut holder = db.connect("").await?;
    let mut writer = db.connect("").await?;
    let setup = [
        "CREATE DATABASE p",
        "CREATE TABLE p.source (id INT PRIMARY KEY)",
        "CREATE TABLE p.audit (id INT PRIMARY KEY)",
        "CREATE TRIGGER p.audited AFTER INSERT ON p.source FOR EACH ROW BEGIN
           INSERT INTO p.audit VALUES (NEW.id); SET @fired = @fired + 1;
         END",
        "BEGIN",
        "INSERT INTO p.audit VALUES (300)",
    ];
    run_all(&mut holder, &setup).await?;
    let rows: Vec<String> = (1..=400).map(|id| format!("({id})")).collect();
    let insert = format!("INSERT INTO p.source VALUES {}", rows.join(", "));
    let running = tokio::spawn(async move {
        run_all(&mut writer, &["SET @fired = 0", &insert]).await?;
        value(&mut writer, "@fired").await
    });
    let waits = "COUNT(*) FROM performance_schema.data_lock_waits";
    until_async("the statement waits", async || Ok(value(&mut holder, waits).await? > 0)).await?;
    holder.query_drop("ROLLBACK").await?;
    ensure!(running.await?? == 400);
    ensure!(value(&mut holder, "COUNT(*) FROM p.source JOIN p.audit USING (id)").await? == 400);
    db.stop()
}

/// A loop of inserts waits at the row that is locked. It holds the locks of the earlier rows and
/// none of the later ones, and has the effects of one execution.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insert_loop_waits_at_the_locked_row() -> Result<()> {
    let mut db = Playground::start()?;
    let mut holder = db.connect("").await?;
    let mut writer = db.connect("").await?;
    let setup = [
        "CREATE DATABASE p",
        "CREATE TABLE p.t (id INT PRIMARY KEY)",
        "CREATE PROCEDURE p.fill(n INT) BEGIN
           DECLARE i INT DEFAULT 0;
           WHILE i < n DO SET i = i + 1; INSERT INTO p.t VALUES (i); SET @rows = @rows + 1; END WHILE;
         END",
        "BEGIN",
        "INSERT INTO p.t VALUES (400)",
    ];
    run_all(&mut holder, &setup).await?;
    let running = tokio::spawn(async move {
        run_all(&mut writer, &["SET @rows = 0", "BEGIN", "CALL p.fill(600)"]).await?;
        anyhow::Ok(writer)
    });
    let waits = "COUNT(*) FROM performance_schema.data_lock_waits";
    until_async("the procedure waits", async || Ok(value(&mut holder, waits).await? > 0)).await?;
    let is_locked = async |conn: &mut Conn, id: u32| {
        conn.query_drop(format!("SELECT * FROM p.t WHERE id = {id} FOR UPDATE NOWAIT")).await.is_err()
    };
    ensure!(is_locked(&mut holder, 399).await && !is_locked(&mut holder, 401).await);
    holder.query_drop("ROLLBACK").await?;
    let mut writer = running.await??;
    ensure!(is_locked(&mut holder, 600).await, "the last row is locked when CALL returns");
    ensure!(value(&mut writer, "@rows").await? == 600);
    writer.query_drop("COMMIT").await?;
    ensure!(value(&mut holder, "COUNT(*) FROM p.t").await? == 600);
    db.stop()
}

/// Under READ COMMITTED, a function can read a table that was created after its statement took the snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn function_reads_a_table_created_during_its_statement() -> Result<()> {
    let mut db = Playground::start()?;
    let mut holder = db.connect("").await?;
    let mut reader = db.connect("").await?;
    let mut admin = db.connect("").await?;
    let setup = [
        "CREATE DATABASE p",
        "CREATE TABLE p.gate (id INT PRIMARY KEY)",
        "INSERT INTO p.gate VALUES (1)",
        "CREATE FUNCTION p.total() RETURNS INT READS SQL DATA BEGIN
           DECLARE k INT;
           SELECT id INTO k FROM p.gate;
           SELECT id INTO k FROM p.gate FOR UPDATE;
           RETURN (SELECT n FROM p.totals);
         END",
        "BEGIN",
        "SELECT * FROM p.gate FOR UPDATE",
    ];
    run_all(&mut holder, &setup).await?;
    reader.query_drop("SET transaction_isolation = 'READ-COMMITTED'").await?;
    let running = tokio::spawn(async move { value(&mut reader, "COALESCE(p.total(), 0)").await });
    let waits = "COUNT(*) FROM performance_schema.data_lock_waits";
    until_async("the function waits", async || Ok(value(&mut admin, waits).await? > 0)).await?;
    run_all(&mut admin, &["CREATE TABLE p.totals (n INT)", "INSERT INTO p.totals VALUES (5)"]).await?;
    holder.query_drop("COMMIT").await?;
    ensure!(running.await?? == 5);
    db.stop()
}

/// Inserts rows into `p.source` until the server is lost.
async fn write_until_failure(mut conn: Conn) {
    while conn.query_drop("INSERT INTO p.source VALUES (), ()").await.is_ok() {}
}

/// Waits until a table has gained `count` rows.
async fn wait_for_rows(conn: &mut Conn, table: &str, count: i64) -> Result<()> {
    let rows = format!("COUNT(*) FROM {table}");
    let wanted = value(conn, &rows).await? + count;
    until_async(&format!("{table} grows"), async || Ok(value(conn, &rows).await? >= wanted)).await
}

/// A trigger applies on every server once CREATE TRIGGER has returned, and an event survives the loss of
/// either server without running twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn triggers_and_events_work_across_servers() -> Result<()> {
    let mut cluster = Cluster::with_stores(1)?;
    cluster.add_sql()?;
    cluster.add_sql()?;
    let mut conn = connect(cluster.sql[0].port, "").await?;
    let setup = [
        "CREATE DATABASE p",
        "CREATE TABLE p.source (id BIGINT AUTO_INCREMENT PRIMARY KEY)",
        "CREATE TABLE p.audit (id BIGINT)",
        "CREATE TABLE p.ticks (time_s BIGINT)",
        "CREATE EVENT p.tick ON SCHEDULE EVERY 1 SECOND DO INSERT INTO p.ticks VALUES (UNIX_TIMESTAMP())",
    ];
    let start_s = value(&mut conn, "UNIX_TIMESTAMP()").await?;
    run_all(&mut conn, &setup).await?;
    let mut writers = Vec::new();
    for _ in 0..3 {
        writers.push(tokio::spawn(write_until_failure(connect(cluster.sql[1].port, "").await?)));
    }
    wait_for_rows(&mut conn, "p.source", 20).await?;
    conn.query_drop(
        "CREATE TRIGGER p.audited AFTER INSERT ON p.source FOR EACH ROW INSERT INTO p.audit VALUES (NEW.id)",
    )
    .await?;
    let unaudited = "COUNT(*) FROM p.source WHERE id NOT IN (SELECT id FROM p.audit)";
    let earlier_rows = value(&mut conn, unaudited).await?;
    wait_for_rows(&mut conn, "p.audit", 100).await?;
    wait_for_rows(&mut conn, "p.ticks", 2).await?;
    ensure!(writers.iter().all(|writer| !writer.is_finished()), "a write failed");

    for (killed, survivor) in [(1, 0), (0, 1)] {
        cluster.sql[killed].kill();
        conn = connect(cluster.sql[survivor].port, "").await?;
        wait_for_rows(&mut conn, "p.ticks", 2).await?;
        cluster.sql[killed].spawn()?;
        cluster.sql[killed].wait_ready()?;
    }

    ensure!(value(&mut conn, unaudited).await? == earlier_rows, "a write skipped the trigger");
    let surplus =
        "(SELECT COUNT(*) FROM p.audit) - COUNT(*) FROM p.source WHERE id IN (SELECT id FROM p.audit)";
    ensure!(value(&mut conn, surplus).await? == 0, "the audit table has surplus rows");
    // A late run can share its second with the next one, but no more runs start than are due.
    let ticks: Vec<i64> = conn.query("SELECT time_s FROM p.ticks ORDER BY time_s").await?;
    ensure!(ticks.iter().zip(start_s..).all(|(&time_s, due_s)| time_s >= due_s), "{start_s}: {ticks:?}");
    ensure!(ticks.windows(3).all(|runs| runs[0] < runs[2]), "{ticks:?}");
    Ok(())
}
