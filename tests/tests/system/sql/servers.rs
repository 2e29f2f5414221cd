//! Sessions on several SQL servers: connection ids, KILL and the monitoring tables.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::{FromRow, Queryable};
use mysql_async::{BinlogStreamRequest, Conn, Opts, OptsBuilder};
use nix::sys::signal::Signal;
use rutile_tests::process::{Playground, SqlServer, connect};
use rutile_tests::wait::until_async;

use super::sessions::{error_code, wait_for_state};

const NO_SUCH_THREAD: u16 = 1094;
const KILL_DENIED: u16 = 1095;
const UNREACHABLE: u16 = 1105;
const TABLE_ACCESS_DENIED: u16 = 1142;

async fn one<T: FromRow + Send + 'static>(conn: &mut Conn, query: &str) -> Result<T> {
    conn.query_first(query).await?.with_context(|| format!("no row: {query}"))
}

async fn connect_as(user: &str, port: u16) -> Result<Conn> {
    let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
    Ok(Conn::new(Opts::from(options.user(Some(user)))).await?)
}

async fn listed(conn: &mut Conn) -> Result<Vec<u32>> {
    Ok(conn.query("SELECT id FROM information_schema.processlist").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_of_all_servers_are_visible_on_each() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut admin = db.connect("test").await?;
    admin.query_drop("CREATE TABLE t (id INT PRIMARY KEY, v INT, KEY k (v))").await?;
    admin.query_drop("INSERT INTO t VALUES (1, 1), (2, 2); CREATE USER u, other").await?;
    kill_checks_privileges(&mut admin, db.ports.sql, second.port).await?;
    lock_waits_name_both_sessions(&mut admin, db.ports.sql, second.port).await?;
    summaries_are_summed(&mut admin, second.port).await?;
    attributes_and_events_are_listed(&mut admin, db.ports.sql, second.port).await?;
    replica_has_one_dump(&mut admin, db.ports.sql, second.port).await?;

    let mut remote = connect(second.port, "").await?;
    second.signal(Signal::SIGSTOP)?;
    let query =
        "SELECT id FROM information_schema.processlist JOIN performance_schema.threads ON id = thread_id";
    let ids: Vec<u32> = admin.query(query).await?;
    let warnings: Vec<(String, u16, String)> = admin.query("SHOW WARNINGS").await?;
    second.signal(Signal::SIGCONT)?;
    ensure!(ids.contains(&admin.id()) && !ids.contains(&remote.id()), "{ids:?}");
    ensure!(matches!(&warnings[..], [(_, UNREACHABLE, _)]), "{warnings:?}");
    until_async("the server is back", async || Ok(listed(&mut admin).await?.contains(&remote.id()))).await?;
    ensure!(one::<u32>(&mut remote, "SELECT CONNECTION_ID()").await? == remote.id());

    let before = admin.id();
    drop((admin, remote, second));
    db.kill()?;
    db.spawn()?;
    let after = db.connect("").await?.id();
    ensure!(after > before + 1000, "id {after} follows {before} after a restart");
    db.stop()
}

async fn kill_checks_privileges(admin: &mut Conn, first: u16, second: u16) -> Result<()> {
    let mut owner = connect_as("u", first).await?;
    let mut stranger = connect_as("other", first).await?;
    let mut target = connect_as("u", second).await?;
    let id = target.id();
    ensure!(listed(&mut owner).await? == [owner.id(), id] && listed(&mut stranger).await? == [stranger.id()]);
    let sleeping = tokio::spawn(async move { (one::<u8>(&mut target, "SELECT SLEEP(600)").await, target) });
    wait_for_state(admin, "User sleep", 1).await?;
    let explain = format!("EXPLAIN FORMAT = TREE FOR CONNECTION {id}");
    ensure!(error_code(&mut stranger, &explain).await? == 1227);
    ensure!(!one::<String>(&mut owner, &explain).await?.is_empty());
    ensure!(error_code(&mut stranger, &format!("KILL QUERY {id}")).await? == KILL_DENIED);
    ensure!(error_code(&mut owner, &format!("KILL {}", id + 1000)).await? == NO_SUCH_THREAD);
    owner.query_drop(format!("KILL QUERY {id}")).await?;
    let (interrupted, mut target) = sleeping.await?;
    ensure!(interrupted? == 1);
    admin.query_drop(format!("KILL {id}")).await?;
    until_async("the connection is closed", async || Ok(target.ping().await.is_err())).await
}

async fn lock_waits_name_both_sessions(admin: &mut Conn, first: u16, second: u16) -> Result<()> {
    let mut holder = connect(second, "test").await?;
    let mut waiter = connect(first, "test").await?;
    let ids = (waiter.id(), holder.id());
    holder.query_drop("BEGIN; SELECT * FROM t WHERE id = 1 FOR UPDATE").await?;
    let waiting = tokio::spawn(async move { waiter.query_drop("DELETE FROM t WHERE id = 1").await });
    let waits = "SELECT waiting_pid, blocking_pid FROM sys.innodb_lock_waits WHERE blocking_lock_mode = 'X'";
    until_async("the wait is listed", async || Ok(admin.query_first(waits).await? == Some(ids))).await?;
    for (table, column) in [
        ("information_schema.innodb_trx", "trx_mysql_thread_id"),
        ("performance_schema.data_locks", "thread_id"),
        ("performance_schema.data_lock_waits", "blocking_thread_id"),
        ("performance_schema.metadata_locks", "owner_thread_id"),
    ] {
        one::<u8>(admin, &format!("SELECT 1 FROM {table} WHERE {column} = {}", ids.1)).await?;
    }
    holder.query_drop("ROLLBACK").await?;
    Ok(waiting.await??)
}

async fn summaries_are_summed(admin: &mut Conn, second: u16) -> Result<()> {
    let mut remote = connect(second, "test").await?;
    let unused = "SELECT COUNT(*) FROM performance_schema.table_io_waits_summary_by_index_usage \
                  WHERE object_name = 't' AND index_name = 'k' AND count_fetch = 0";
    ensure!(one::<u8>(admin, unused).await? == 1);
    // A statement is counted before the next one starts.
    remote.query_drop("SELECT id FROM t FORCE INDEX (k) WHERE v = 2").await?;
    for conn in [&mut remote, &mut *admin] {
        conn.query_drop("DO 1").await?;
        conn.ping().await?;
    }
    ensure!(one::<u8>(admin, unused).await? == 0);
    let count = "SELECT count_star FROM performance_schema.events_statements_summary_by_digest \
                 WHERE digest_text = 'DO ?'";
    ensure!(admin.query::<u8, _>(count).await? == [2]);
    remote.query_drop("SET rutile_local_monitoring = ON").await?;
    ensure!(remote.query::<u8, _>(count).await? == [1]);
    admin.query_drop("TRUNCATE performance_schema.events_statements_summary_by_digest").await?;
    ensure!(remote.query::<u8, _>(count).await?.is_empty());
    Ok(())
}

async fn attributes_and_events_are_listed(admin: &mut Conn, first: u16, second: u16) -> Result<()> {
    admin.query_drop("CREATE USER named").await?;
    // Unlike the driver, the command-line client sends attributes. It stays connected until its input ends.
    let port = format!("-P{second}");
    let arguments = ["--no-defaults", "-h127.0.0.1", port.as_str(), "-unamed"];
    let mut client = Command::new("mysql").args(arguments).stdin(Stdio::piped()).spawn()?;
    let named = "SELECT COUNT(*) FROM sys.session WHERE user LIKE 'named@%' AND program_name IS NOT NULL";
    until_async("the attributes are listed", async || Ok(one::<u8>(admin, named).await? == 1)).await?;
    let own = "SELECT COUNT(*) FROM performance_schema.session_account_connect_attrs WHERE attr_name = 'program_name'";
    for (user, expected) in [("named", 1), ("other", 0)] {
        let mut conn = connect_as(user, first).await?;
        ensure!(one::<u8>(&mut conn, own).await? == expected, "{user}");
        let denied = error_code(&mut conn, "SELECT * FROM performance_schema.session_connect_attrs").await?;
        ensure!(denied == TABLE_ACCESS_DENIED);
    }
    drop(client.stdin.take());
    client.wait()?;
    let total = "SELECT total_connections FROM performance_schema.accounts WHERE user = 'named'";
    ensure!(one::<u8>(admin, total).await? == 2);

    let mut remote = connect(second, "test").await?;
    for statement in ["BEGIN", "DELETE FROM t", "ROLLBACK"] {
        remote.query_drop(statement).await?;
    }
    let last = format!("SELECT last_statement, trx_state FROM sys.session WHERE conn_id = {}", remote.id());
    let (statement, state): (String, String) = one(admin, &last).await?;
    ensure!(statement == "ROLLBACK" && state == "ROLLED BACK", "{statement} {state}");
    Ok(())
}

/// A replica that reconnects to another server replaces its earlier dump.
async fn replica_has_one_dump(admin: &mut Conn, first: u16, second: u16) -> Result<()> {
    admin.query_drop("SET GLOBAL rutile_binlog = ON").await?;
    let dumps = "SELECT id FROM information_schema.processlist WHERE command = 'Binlog Dump'";
    let mut streams = Vec::new();
    for port in [first, second] {
        let conn = connect(port, "").await?;
        let id = conn.id();
        streams.push(conn.get_binlog_stream(BinlogStreamRequest::new(7).with_pos(4)).await?);
        until_async("only the new dump runs", async || Ok(admin.query::<u32, _>(dumps).await? == [id]))
            .await?;
    }
    let replicas: Vec<mysql_async::Row> = admin.query("SHOW REPLICAS").await?;
    ensure!(replicas.len() == 1, "{replicas:?}");
    Ok(())
}
