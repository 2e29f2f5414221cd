//! Each account has a bounded share of a server, which only an administrator can raise.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{ChangeUserOpts, Conn, Error, OptsBuilder};
use rutile_tests::process::{Playground, localhost};
use rutile_tests::wait::{TIMEOUT, until_async};

/// Creates the accounts `u` and `other` in a group with these limits. Returns root's connection.
async fn set_up(db: &Playground, limits: &str) -> Result<Conn> {
    let mut root = db.connect("test").await?;
    root.query_drop(format!("CREATE RESOURCE GROUP g ACCOUNT_LIMIT = ({limits})")).await?;
    root.query_drop("CREATE USER u, other RESOURCE GROUP g; GRANT ALL ON test.* TO u, other").await?;
    root.query_drop("CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1)").await?;
    Ok(root)
}

async fn log_in(root: &Conn, user: &str) -> Result<Conn> {
    Ok(Conn::new(OptsBuilder::from_opts(root.opts().clone()).user(Some(user))).await?)
}

/// Runs statements, each of which must end with its error number, or 0.
async fn expect(conn: &mut Conn, steps: &[(&str, u16)]) -> Result<()> {
    for &(sql, expected) in steps {
        let code = match tokio::time::timeout(TIMEOUT, conn.query::<mysql_async::Row, _>(sql)).await? {
            Ok(_) => 0,
            Err(Error::Server(error)) => error.code,
            Err(error) => bail!("{sql:.100}: {error}"),
        };
        ensure!(code == expected, "{sql:.100}: {code}");
    }
    Ok(())
}

/// Counts the sessions of `u`.
async fn session_count(root: &mut Conn) -> Result<u64> {
    root.query_first("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'u'")
        .await?
        .context("no row")
}

#[tokio::test(flavor = "multi_thread")]
async fn account_cannot_escape_its_limits() -> Result<()> {
    let db = Playground::start()?;
    let limits = "MEMORY = '16MiB', NET_TIMEOUT = '100s', PREPARED_STATEMENTS = 1, SPLIT_REGIONS = 100";
    let mut root = set_up(&db, limits).await?;
    let (_, shown): (String, String) =
        root.query_first("SHOW CREATE RESOURCE GROUP g").await?.context("no row")?;
    ensure!(shown.ends_with(&format!("ACCOUNT_LIMIT = ({limits})")), "{shown}");
    root.query_drop("CREATE RESOURCE GROUP wide MEMORY_LIMIT = '1GiB' ACCOUNT_LIMIT = (MEMORY = '1GiB')")
        .await?;
    root.query_drop("GRANT RESOURCE_GROUP_USER ON *.* TO u").await?;
    let large = "SELECT /*+ SET_VAR(rutile_mem_quota_query = 1000000000) */ MD5(REPEAT(id, 20000000)) FROM t";
    root.query_drop(format!("CREATE PROCEDURE large() {large}")).await?;

    let mut conn = log_in(&root, "u").await?;
    conn.query_drop("SET net_read_timeout = 86400, rutile_idle_transaction_timeout = 0").await?;
    let values = conn.query_first("SELECT @@net_read_timeout, @@rutile_idle_transaction_timeout").await?;
    ensure!(values == Some((100_u64, 3600_u64)), "{values:?}");
    let steps = [
        ("SET max_allowed_packet = 1073741824", 1621),
        ("SET RESOURCE GROUP wide", 0),
        (large, 8175),
        ("CALL large()", 8175),
        ("PREPARE a FROM 'DO 1'", 0),
        ("PREPARE b FROM 'DO 1'", 1226),
        ("DEALLOCATE PREPARE a", 0),
        ("PREPARE b FROM 'DO 1'", 0),
        ("SPLIT TABLE t BETWEEN (0) AND (1000) REGIONS 10", 0),
        ("SPLIT TABLE t BETWEEN (1000) AND (2000) REGIONS 95", 1226),
    ];
    expect(&mut conn, &steps).await?;

    // All connections of the account share its memory, also those that began under another account.
    let keep = "SET @a = REPEAT('a', 2000000)";
    let mut held = Vec::new();
    loop {
        let mut next = db.connect("test").await?;
        next.change_user(ChangeUserOpts::default().with_user(Some("u".to_owned()))).await?;
        if next.query_drop(keep).await.is_err() {
            break;
        }
        held.push(next);
        ensure!(held.len() <= 8, "the account holds more than its limit");
    }
    log_in(&root, "other").await?.query_drop(keep).await?;

    root.query_drop("ALTER RESOURCE GROUP g ACCOUNT_LIMIT = NULL").await?;
    expect(&mut conn, &[(large, 0)]).await?;
    root.query_drop("ALTER RESOURCE GROUP default ACCOUNT_LIMIT = (STATEMENT_TIMEOUT = '100ms')").await?;
    expect(&mut conn, &[("SELECT BENCHMARK(1000000000, MD5(id)) FROM t", 8253)]).await?;
    ensure!(root.query_first("SELECT SLEEP(0.3)").await? == Some(0));
    Ok(())
}

/// Logs in as `u`, runs a statement, and then announces a command of 16 MB without sending it.
fn stall(db: &Playground, sql: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(localhost(db.ports.sql))?;
    let mut response = [0; 1024];
    ensure!(stream.read(&mut response)? > 0);
    // The capabilities are PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH.
    let login = [&b"\0\x82\x08\0\0\0\0\x01\x2d"[..], &[0; 23], b"u\0\0caching_sha2_password\0"].concat();
    let query = |sql: &str| [&[3], sql.as_bytes()].concat();
    for (sequence, payload) in [(1, login), (0, query("SET net_read_timeout = 31536000")), (0, query(sql))] {
        stream.write_all(&[&[payload.len() as u8, 0, 0, sequence], &payload[..]].concat())?;
        ensure!(stream.read(&mut response)? > 4 && response[4] == 0, "no OK packet");
    }
    stream.write_all(b"\xf0\xff\xff\0\x03")?;
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_commands_leave_room_for_other_accounts() -> Result<()> {
    let db = Playground::start_configured("memory-limit = '1GiB'\n")?;
    let root = set_up(&db, "").await?;
    let mut stalled = Vec::new();
    for _ in 0..40 {
        stalled.push(stall(&db, "DO 0")?);
        stalled.push(stall(&db, "START TRANSACTION WITH CONSISTENT SNAPSHOT")?);
    }
    let long = format!("SELECT MD5(REPEAT('{}', 10))", "a".repeat(2_000_000));
    expect(&mut log_in(&root, "other").await?, &[("SET net_read_timeout = 28800", 0), (&long, 0)]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_on_garbage_collection_end() -> Result<()> {
    let db = Playground::start()?;
    let mut root = set_up(&db, "GC_HOLD_TIMEOUT = '1s', PREPARED_XA_TIMEOUT = '1s'").await?;
    root.query_drop("ALTER USER other RESOURCE GROUP default").await?;
    let snapshot = "START TRANSACTION WITH CONSISTENT SNAPSHOT";
    let mut dump = log_in(&root, "other").await?;
    dump.query_drop(snapshot).await?;
    let prepare = "XA START 'x'; INSERT INTO t VALUES (2); XA END 'x'; XA PREPARE 'x'";
    log_in(&root, "u").await?.query_drop(prepare).await?;
    let mut holders = Vec::new();
    for sql in [
        snapshot,
        "BEGIN; SELECT * FROM t",
        "DO SLEEP(0.1); START TRANSACTION READ ONLY AS OF TIMESTAMP NOW(3) - INTERVAL 50000 MICROSECOND",
    ] {
        let mut conn = log_in(&root, "u").await?;
        conn.query_drop(sql).await?;
        holders.push(conn);
    }
    let mut sleeper = log_in(&root, "u").await?;
    tokio::spawn(async move { sleeper.query_drop("SELECT SLEEP(1000) FROM t").await });
    root.query_drop("SET GLOBAL rutile_history_retention = 1").await?;
    until_async("the holders are disconnected", async || Ok(session_count(&mut root).await? == 0)).await?;
    until_async("the branch is rolled back", async || {
        Ok(root.query::<mysql_async::Row, _>("XA RECOVER").await?.is_empty())
    })
    .await?;
    root.query_drop("INSERT INTO t VALUES (2)").await?;

    ensure!(dump.query_first("SELECT COUNT(*) FROM t").await? == Some(1));
    root.query_drop("DROP USER other").await?;
    until_async("the dropped account is disconnected", async || Ok(dump.ping().await.is_err())).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_leave_room_for_other_accounts() -> Result<()> {
    let db = Playground::start()?;
    let mut root = set_up(&db, "").await?;
    root.query_drop("SET GLOBAL max_connections = 8").await?;
    for number in 0..10 {
        root.query_drop(format!(
            "CREATE DEFINER = u EVENT e{number} ON SCHEDULE EVERY 1 SECOND DO DO SLEEP(1000)"
        ))
        .await?;
    }
    until_async("events run", async || Ok(session_count(&mut root).await? >= 2)).await?;
    root.query_drop("CREATE DEFINER = other EVENT e ON SCHEDULE EVERY 1 SECOND DO DELETE FROM t").await?;
    until_async("the other account's event has run", async || {
        Ok(root.query_first("SELECT COUNT(*) FROM t").await? == Some(0))
    })
    .await?;
    ensure!(session_count(&mut root).await? == 2);
    root.query_drop("ALTER RESOURCE GROUP g ACCOUNT_LIMIT = (EVENTS = 3)").await?;
    until_async("a third event runs", async || Ok(session_count(&mut root).await? == 3)).await
}
