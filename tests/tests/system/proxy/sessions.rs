//! The state that a session keeps when its link breaks, and the state that makes the proxy close it instead.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{Playground, connect, localhost};
use rutile_tests::proxy::Proxy;
use rutile_tests::wait::{until_async, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::relay::{Fault, Relay};
use super::{ER_LOCK_DEADLOCK, Outcome, number, row, run};

async fn start() -> Result<(Playground, Relay, Proxy)> {
    let db = Playground::start()?;
    let setup = "CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT, n INT); INSERT INTO t VALUES (1, 0); CREATE ROLE r;
                 GRANT r TO CURRENT_USER";
    db.connect("test").await?.query_drop(setup).await?;
    let (relay, proxy) = Relay::with_proxy(&[localhost(db.ports.sql)]).await?;
    Ok((db, relay, proxy))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_kept() -> Result<()> {
    let (mut db, relay, proxy) = start().await?;
    let cases = [
        (
            "SET @a = 1.50, @b = _latin1 'x', @c = 1e0",
            "SELECT @a, CHARSET(@b), @c / 3",
            "1.50,latin1,0.3333333333333333",
        ),
        ("SELECT n + 7 INTO @d FROM t", "SELECT @d", "7"),
        (
            "SET time_zone = '+02:00', sql_mode = ANSI",
            "SELECT FROM_UNIXTIME(0) || '!'",
            "1970-01-01 02:00:00!",
        ),
        ("SET GLOBAL div_precision_increment = 1", "SELECT 1 / 3", "0.3333"),
        ("SET timestamp = 1000", "SELECT UNIX_TIMESTAMP()", "1000"),
        ("SET ROLE r", "SELECT CURRENT_ROLE()", "`r`@`%`"),
        ("CREATE DATABASE d; USE d; PREPARE s FROM 'SELECT COUNT(*) FROM test.t'", "SELECT DATABASE()", "d"),
        ("PREPARE s FROM 'SELECT COUNT(*) FROM t'; USE mysql", "EXECUTE s", "1"),
        (
            "INSERT INTO t VALUES (5, 0); INSERT INTO t (n) VALUES (1), (2)",
            "SELECT LAST_INSERT_ID() > 5, ROW_COUNT()",
            "1,2",
        ),
        ("SELECT SQL_CALC_FOUND_ROWS * FROM t LIMIT 1", "SELECT FOUND_ROWS()", "4"),
        ("DO 1 / 0", "SHOW WARNINGS", "Warning,1365,Division by 0"),
        ("SET TRANSACTION READ ONLY", "DELETE FROM t", "1792"),
    ];
    for (statements, query, expected) in cases {
        let mut conn = connect(proxy.port(), "test").await?;
        conn.query_drop(statements).await?;
        let resumptions = proxy.metric("resumptions_total")?;
        relay.cut();
        wait_until("the session is resumed", || Ok(proxy.metric("resumptions_total")? > resumptions))?;
        let found = match row(&mut conn, query).await {
            Ok(found) => found,
            Err(error) => match error.downcast_ref() {
                Some(mysql_async::Error::Server(error)) => error.code.to_string(),
                _ => return Err(error),
            },
        };
        ensure!(found == expected, "{statements}; {query}: {found}");
        ensure!(number(&mut conn, "SELECT CONNECTION_ID()").await? == i64::from(conn.id()));
        conn.disconnect().await?;
        wait_until("the session has ended", || Ok(proxy.metric("connections")? == 0))?;
    }

    let mut conn = connect(proxy.port(), "test").await?;
    let statement = conn.prep("SELECT ? + COUNT(*) FROM t").await?;
    for addend in [1, 2] {
        relay.cut();
        ensure!(conn.exec_first(&statement, (addend,)).await? == Some(4 + addend));
    }
    proxy.check()?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_transaction_is_reported_once() -> Result<()> {
    let (mut db, relay, proxy) = start().await?;
    let mut conn = connect(proxy.port(), "test").await?;
    let lost = Outcome::Error(ER_LOCK_DEADLOCK);
    for begin in ["BEGIN", "SET autocommit = 0"] {
        for (next, expected) in [
            ("COMMIT", lost),
            ("SELECT 1", lost),
            ("BEGIN", lost),
            ("UPDATE t SET n = 2", lost),
            ("ROLLBACK", Outcome::Success),
        ] {
            conn.query_drop(format!("{begin}; UPDATE t SET n = 1")).await?;
            // Neither a ping nor another lost link consumes the error.
            for _ in 0..2 {
                relay.cut();
                conn.ping().await?;
            }
            ensure!(run(&mut conn, next).await == expected, "{begin}; {next}");
            ensure!(number(&mut conn, "SELECT n FROM t FOR UPDATE").await? == 0);
            conn.query_drop("COMMIT").await?;
        }
    }
    proxy.check()?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_closes_rather_than_lose_what_cannot_move() -> Result<()> {
    let (mut db, relay, proxy) = start().await?;
    let cases = [
        ("DO GET_LOCK('job', 60)", "DO RELEASE_LOCK('job')"),
        ("CREATE TEMPORARY TABLE scratch (a INT)", "DROP TEMPORARY TABLE scratch"),
        ("LOCK TABLES t WRITE", "UNLOCK TABLES"),
        ("LOCK INSTANCE FOR BACKUP", "UNLOCK INSTANCE"),
        ("FLUSH TABLES WITH READ LOCK", "UNLOCK TABLES"),
        ("HANDLER t OPEN", "HANDLER t CLOSE"),
        ("XA START 'x'", "XA END 'x'; XA ROLLBACK 'x'"),
        ("SET @large = REPEAT('x', 20 << 20)", "SET @large = NULL"),
    ];
    for (acquire, release) in cases {
        let mut conn = connect(proxy.port(), "test").await?;
        conn.query_drop(format!("SET @a = 1; {acquire}")).await?;
        conn.query_drop("SET @a = 2").await?;
        conn.query_drop(release).await?;
        relay.cut();
        ensure!(number(&mut conn, "SELECT @a").await.context(release)? == 2);
        conn.query_drop(acquire).await?;
        relay.cut();
        ensure!(run(&mut conn, "DO 0").await == Outcome::Closed, "{acquire}");
    }
    ensure!(proxy.metric("lost_sessions_total")? == cases.len() as u64);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_session_stays_closed_and_a_killed_proxy_leaves_no_locks() -> Result<()> {
    let (mut db, relay, mut proxy) = start().await?;
    let mut admin = db.connect("test").await?;
    let mut conn = connect(proxy.port(), "test").await?;
    relay.cut();
    conn.ping().await?;
    let id = conn.id();
    let interrupt = async {
        let is_sleeping =
            "SELECT COUNT(*) FROM information_schema.processlist WHERE info = 'SELECT SLEEP(1000)'";
        until_async("the query runs", async || Ok(number(&mut admin, is_sleeping).await? == 1)).await?;
        anyhow::Ok(admin.query_drop(format!("KILL QUERY {id}")).await?)
    };
    ensure!(tokio::try_join!(number(&mut conn, "SELECT SLEEP(1000)"), interrupt)?.0 == 1);
    admin.query_drop(format!("KILL {id}")).await?;
    relay.cut();
    ensure!(run(&mut conn, "DO 0").await != Outcome::Success);

    let mut conn = connect(proxy.port(), "test").await?;
    conn.query_drop("DO GET_LOCK('job', 0); BEGIN; UPDATE t SET n = 1").await?;
    proxy.process.kill();
    ensure!(row(&mut admin, "SELECT GET_LOCK('job', 100), n FROM t FOR UPDATE").await? == "1,0");
    proxy.process.restart()?;
    ensure!(number(&mut connect(proxy.port(), "test").await?, "SELECT n FROM t").await? == 0);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_commands_and_results_pass() -> Result<()> {
    let mut db = Playground::start()?;
    let mut proxy = Proxy::start(&[localhost(db.ports.sql)], &["--move-after-every-command"])?;
    let mut conn = connect(proxy.port(), "test").await?;
    for length in [1, 1 << 16, 1 << 18, 1 << 20, 20 << 20] {
        let text = "x".repeat(length);
        ensure!(row(&mut conn, &format!("SELECT '{text}'")).await? == text);
        ensure!(conn.exec_first("SELECT ?", (&text,)).await? == Some(text));
        // The next command would otherwise prevent the move.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    ensure!(proxy.metric("moves_total")? > 0);
    ensure!(proxy.get("/ready")?.0 == 200);
    db.stop()?;
    wait_until("the proxy has no node", || Ok(proxy.get("/ready")?.0 == 503))?;
    drop(conn);
    proxy.process.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_does_not_deny_a_session_on_a_hung_server() -> Result<()> {
    const ER_NO_SUCH_THREAD: u16 = 1094;
    let mut cluster = Cluster::with_stores(1)?;
    cluster.add_sql()?;
    cluster.add_sql()?;
    let (_relay, proxy) = Relay::with_proxy(&cluster.sql_addresses()[1..]).await?;
    let mut admin = cluster.connect("").await?;
    let conn = connect(proxy.port(), "").await?;
    let kill = format!("KILL QUERY {}", conn.id());
    until_async("the servers know each other", async || Ok(run(&mut admin, &kill).await == Outcome::Success))
        .await?;
    cluster.sql[1].signal(Signal::SIGSTOP)?;
    let outcome = run(&mut admin, &kill).await;
    ensure!(matches!(outcome, Outcome::Error(code) if code != ER_NO_SUCH_THREAD), "{outcome:?}");
    Ok(())
}

fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
    [&[payload.len() as u8, 0, 0, sequence], payload].concat()
}

async fn read_packet(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut payload = vec![0; (stream.read_u32_le().await? & 0xff_ffff) as usize];
    stream.read_exact(&mut payload).await?;
    Ok(payload)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_commands_run_once_and_in_order() -> Result<()> {
    /// CLIENT_PROTOCOL_41, CLIENT_SECURE_CONNECTION and CLIENT_PLUGIN_AUTH.
    const CAPABILITIES: u32 = 0x8_8200;
    const COMMANDS: u8 = 40;
    let (mut db, relay, proxy) = start().await?;
    let mut stream = TcpStream::connect(localhost(proxy.port())).await?;
    read_packet(&mut stream).await?;
    let login =
        [&CAPABILITIES.to_le_bytes()[..], &[0, 0, 0, 1, 255], &[0; 23], b"root\0\0caching_sha2_password\0"];
    stream.write_all(&packet(1, &login.concat())).await?;
    ensure!(read_packet(&mut stream).await?[0] == 0);

    // At least one command is answered between two faults.
    relay.arm(&[(20, Fault::Lost), (21, Fault::Last), (22, Fault::Late), (23, Fault::Lost)]);
    let increment = packet(0, b"\x03UPDATE test.t SET n = LAST_INSERT_ID(n + 1)");
    stream.write_all(&increment.repeat(COMMANDS.into())).await?;
    for n in 1..=COMMANDS {
        // An OK packet with one affected row, and the new value as its insert id.
        let response = read_packet(&mut stream).await?;
        ensure!(response.starts_with(&[0, 1, n]), "response {n} is {response:?}");
    }
    ensure!(relay.disarm().await? == 0);
    ensure!(number(&mut db.connect("test").await?, "SELECT n FROM t").await? == i64::from(COMMANDS));
    db.stop()
}
