//! Global variables across servers and restarts, and the modes that stop writes and clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::process::{Playground, SqlServer, connect};
use rutile_tests::wait::until_async;

use super::accounts::{connect_as, error_code, login_code};

/// Returns the values of some expressions in a new session, separated by spaces.
async fn values(port: u16, exprs: &str) -> Result<String> {
    let query = format!("SELECT CONCAT_WS(' ', {exprs})");
    connect(port, "").await?.query_first(query).await?.context("no row")
}

async fn expect_codes(conn: &mut Conn, expected: u16, statements: &[&str]) -> Result<()> {
    for statement in statements {
        let code = error_code(conn, statement).await?;
        ensure!(code == expected, "{statement}: error {code} instead of {expected}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_variables_apply_everywhere_and_survive_restarts() -> Result<()> {
    const SHOWN: &str = "@@time_zone, @@wait_timeout, @@net_read_timeout, @@tx_isolation, @@tmp_table_size";
    let mut db = Playground::start_configured("[sql.variables]\nwait_timeout = 70\ntmp_table_size = 2048")?;
    let mut second = SqlServer::start(&db)?;
    // A login waits for the end of the server's start, which would activate the value of SET PERSIST_ONLY.
    let mut root = db.connect("").await?;
    let mut remote = connect(second.port, "").await?;
    root.query_drop(
        "SET GLOBAL time_zone = '+05:00', tmp_table_size = 4096; SET PERSIST wait_timeout = 80;
         SET PERSIST_ONLY net_read_timeout = 90; SET GLOBAL TRANSACTION ISOLATION LEVEL READ COMMITTED",
    )
    .await?;
    assert_eq!(values(second.port, SHOWN).await?, "+05:00 80 30 READ-COMMITTED 16777216");
    assert_eq!(values(db.ports.sql, SHOWN).await?, "+05:00 80 30 READ-COMMITTED 4096");
    expect_codes(&mut root, 1235, &["SET PERSIST tmp_table_size = 4096"]).await?;
    expect_codes(&mut root, 1231, &["SET GLOBAL wait_timeout = 1, slow_query_log_file = '/no/such/file'"])
        .await?;

    root.query_drop("SET GLOBAL log_output = 'TABLE', slow_query_log = ON").await?;
    remote.query_drop("SET long_query_time = 0; DO 'slow'").await?;
    let logged = "SELECT COUNT(*) FROM mysql.slow_log WHERE sql_text = 'DO ''slow'''";
    assert_eq!(remote.query_first(logged).await?, Some(1));

    // Nobody can log in without TLS now, except on a server that ignores the value.
    root.query_drop("SET GLOBAL require_secure_transport = ON").await?;
    assert_eq!(login_code(second.port, "root", "").await?, 3159);
    second.stop()?;
    let mut rescue = SqlServer::start_with(&db, &["--ignore-stored-variables"])?;
    assert_eq!(values(rescue.port, SHOWN).await?, "SYSTEM 28800 30 REPEATABLE-READ 16777216");
    connect(rescue.port, "").await?.query_drop("RESET PERSIST require_secure_transport").await?;
    rescue.stop()?;

    db.stop()?;
    db.spawn()?;
    assert_eq!(values(db.ports.sql, SHOWN).await?, "+05:00 80 90 READ-COMMITTED 2048");
    let second = SqlServer::start(&db)?;
    let mut remote = connect(second.port, "").await?;
    remote.query_drop("SET GLOBAL wait_timeout = DEFAULT").await?;
    assert_eq!(values(db.ports.sql, SHOWN).await?, "+05:00 70 90 READ-COMMITTED 2048");
    remote.query_drop("RESET PERSIST").await?;
    assert_eq!(values(db.ports.sql, SHOWN).await?, "SYSTEM 70 30 REPEATABLE-READ 2048");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn modes_restrict_the_clients_of_every_server() -> Result<()> {
    let db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut root = db.connect("test").await?;
    let mut admin = connect(second.port, "test").await?;
    root.query_drop(
        "CREATE TABLE t (id INT PRIMARY KEY); CREATE PROCEDURE as_root() INSERT INTO t VALUES (9);
         CREATE USER app; GRANT ALL ON test.* TO app",
    )
    .await?;
    let mut app = connect_as(second.port, "app").await?;
    let mut open = connect_as(second.port, "app").await?;
    app.query_drop("USE test; XA START 'x'; INSERT INTO t VALUES (1); XA END 'x'; XA PREPARE 'x'").await?;
    open.query_drop("BEGIN; INSERT INTO test.t VALUES (2)").await?;

    root.query_drop("SET GLOBAL read_only = ON").await?;
    expect_codes(&mut open, 1290, &["INSERT INTO test.t VALUES (3)", "COMMIT"]).await?;
    let forbidden = [
        "XA COMMIT 'x'",
        "DELETE FROM t",
        "SELECT * FROM t WHERE id = 5 FOR UPDATE",
        "CREATE TABLE u SELECT 1",
        "TRUNCATE t",
        "LOCK TABLES t WRITE",
        "SET PASSWORD = 'p'",
        "START TRANSACTION READ WRITE",
    ];
    expect_codes(&mut app, 1290, &forbidden).await?;
    let allowed = [
        "XA ROLLBACK 'x'",
        "CREATE TEMPORARY TABLE scratch SELECT 1 AS a",
        "BEGIN",
        "INSERT INTO scratch VALUES (2)",
        "COMMIT",
        "DROP TABLE scratch",
        "CALL as_root()",
    ];
    expect_codes(&mut app, 0, &allowed).await?;
    assert_eq!(admin.query::<i64, _>("SELECT id FROM t").await?, [9]);
    root.query_drop("SET GLOBAL super_read_only = ON").await?;
    expect_codes(&mut admin, 1290, &["DELETE FROM t", "DROP USER app", "DROP TABLE t"]).await?;
    root.query_drop("SET GLOBAL read_only = OFF").await?;
    admin.query_drop("DELETE FROM t").await?;

    root.query_drop("SET GLOBAL init_connect = 'SELECT 1; SET @greeting = CURRENT_USER()'").await?;
    let greeting = connect_as(second.port, "app").await?.query_first("SELECT @greeting").await?;
    assert_eq!(greeting, Some("app@%".to_owned()));
    root.query_drop("SET GLOBAL init_connect = 'DO nonsense'").await?;
    assert_eq!(login_code(second.port, "app", "").await?, 1184);
    assert_eq!(login_code(second.port, "root", "").await?, 0);

    root.query_drop("SET GLOBAL init_connect = DEFAULT, offline_mode = ON").await?;
    ensure!(app.query_drop("INSERT INTO t VALUES (4)").await.is_err());
    assert_eq!(login_code(second.port, "app", "").await?, 3032);
    admin.query_drop("SET GLOBAL offline_mode = OFF").await?;

    for mode in ["read_only", "offline_mode"].repeat(4) {
        no_commit_follows(mode, &mut root, [db.ports.sql, second.port]).await?;
    }
    Ok(())
}

/// Turns a mode on while clients of both servers write, and checks that the table does not change afterwards.
async fn no_commit_follows(mode: &str, root: &mut Conn, ports: [u16; 2]) -> Result<()> {
    const COUNT: &str = "SELECT COUNT(*) FROM t";
    const INSERT: &str = "INSERT INTO test.t VALUES ({})";
    const TRANSACTION: &str = "BEGIN; INSERT INTO test.t VALUES ({}); COMMIT";
    root.query_drop("DELETE FROM t").await?;
    let next_id = Arc::new(AtomicU64::new(0));
    let mut writers = Vec::new();
    for (port, template) in ports.into_iter().flat_map(|port| [(port, INSERT), (port, TRANSACTION)]) {
        let mut conn = connect_as(port, "app").await?;
        let next_id = Arc::clone(&next_id);
        writers.push(tokio::spawn(async move {
            let write = || template.replace("{}", &next_id.fetch_add(1, Ordering::Relaxed).to_string());
            while conn.query_drop(write()).await.is_ok() {}
        }));
    }
    until_async("the clients write", async || Ok(next_id.load(Ordering::Relaxed) > 20)).await?;
    root.query_drop(format!("SET GLOBAL {mode} = ON")).await?;
    let at_return: Option<u64> = root.query_first(COUNT).await?;
    for writer in writers {
        writer.await?;
    }
    ensure!(root.query_first(COUNT).await? == at_return, "a commit followed {mode}");
    Ok(root.query_drop(format!("SET GLOBAL {mode} = OFF")).await?)
}
