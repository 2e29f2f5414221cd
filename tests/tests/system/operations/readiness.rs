//! `/ready`, stop signals, rolling restarts behind the HAProxy of `deploy/`, and servers that must not serve
//! their cached catalog.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use nix::sys::signal::Signal;
use rutile_client::{Client, TxnOptions};
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::{Playground, Ports, ServerProcess, connect, localhost, words};
use rutile_tests::wait::{until_async, wait_until};

use super::machines::{BackgroundCommand, Shell, expect_contains, source, sql};

const SETTINGS: &str = "
[sql]
shutdown-delay = '3s'
graceful-shutdown = '120s'
proxy_protocol_networks = ['127.0.0.1']
";
/// Time for which a connection remains usable after its validation.
const HANDOVER: Duration = Duration::from_secs(2);
const CLIENTS: u64 = 3;
const OUT_OF_DATE: u16 = 8027;

pub(crate) fn http_status(port: u16, path: &str) -> Result<u16> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    let mut response = String::new();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response.split(' ').nth(1).context("no status line")?.parse()?)
}

fn wait_for_readiness(port: u16, status: u16) -> Result<()> {
    wait_until(&format!("/ready returns {status}"), || Ok(http_status(port, "/ready")? == status))
}

pub(super) fn port_of(node: &ServerProcess, flag: &str) -> u16 {
    node.flag(flag).expect("the flag is set").parse().unwrap()
}

fn error_code<T>(result: mysql_async::Result<T>) -> Option<u16> {
    match result {
        Err(mysql_async::Error::Server(error)) => Some(error.code),
        _ => None,
    }
}

/// Runs `deploy/haproxy.cfg` with the nodes' addresses, and with the replacements `edits`.
pub(super) fn start_haproxy(
    shell: &Shell,
    cluster: &Cluster,
    port: u16,
    edits: &[(&str, &str)],
) -> Result<BackgroundCommand> {
    let mut config =
        std::fs::read_to_string(source("deploy/haproxy.cfg"))?.replace(":3306", &format!("127.0.0.1:{port}"));
    for &(old, new) in edits {
        ensure!(config.contains(old), "haproxy.cfg lacks {old}");
        config = config.replace(old, new);
    }
    for (number, node) in (1..).zip(&cluster.nodes) {
        let ports =
            format!("127.0.0.1:{} port {}", port_of(node, "--sql-port"), port_of(node, "--status-port"));
        config = config.replace(&format!("10.42.0.{number}:4000 port 10780"), &ports);
    }
    std::fs::write(
        shell.path("haproxy.cfg"),
        config + "listen admin\n  bind unix@admin\n  mode http\n  stats uri /\n",
    )?;
    shell.run("haproxy -c -f haproxy.cfg")?;
    shell.spawn("haproxy -db -f haproxy.cfg >haproxy.log 2>&1")
}

/// Waits until HAProxy has found all nodes ready.
pub(super) fn wait_for_haproxy(shell: &Shell) -> Result<()> {
    shell.wait("test $(curl -sS --unix-socket admin 'http://haproxy/;csv' | grep -c '^rutile,node.*,UP,.*,L7OK,') = 3")
}

/// Increments row `id` in transactions, on a connection that it validates as a pool would. Any other error
/// ends it.
async fn run_pooled_client(port: u16, id: u64, commits: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<()> {
    let mut conn = connect(port, "test").await?;
    while !stop.load(Ordering::Relaxed) {
        let borrowed = Instant::now();
        let validated = if id == 0 { conn.query_drop("SELECT 1").await } else { conn.ping().await };
        if validated.is_err() {
            conn = connect(port, "test").await.context("reconnect")?;
            continue;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        match conn.query_drop("BEGIN").await {
            Err(_) if borrowed.elapsed() >= HANDOVER => continue,
            begun => begun.context("BEGIN")?,
        }
        conn.query_drop(format!("UPDATE t SET n = n + 1 WHERE id = {id}")).await.context("UPDATE")?;
        tokio::time::sleep(Duration::from_millis(20)).await;
        conn.query_drop("COMMIT").await.context("COMMIT")?;
        commits.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Restarts a node while a transaction on it outlasts the idle connections.
async fn restart_during_transaction(node: &ServerProcess) -> Result<()> {
    let sql = port_of(node, "--sql-port");
    let status = port_of(node, "--status-port");
    let mut writer = connect(sql, "test").await?;
    let mut other = connect(sql, "test").await?;
    writer.query_drop("BEGIN; UPDATE t SET n = n + 1 WHERE id = 100").await?;
    node.signal(Signal::SIGTERM)?;
    wait_for_readiness(status, 503)?;
    until_async("the other connection is closed", async || Ok(other.query_drop("DO 2").await.is_err()))
        .await?;
    ensure!(TcpStream::connect(("127.0.0.1", sql)).is_err(), "the SQL port is still open");
    ensure!(http_status(status, "/status")? == 200);
    writer.ping().await?;
    writer.query_drop("UPDATE t SET n = n + 1 WHERE id = 101").await?;
    writer.query_drop("COMMIT").await?;
    wait_until("the node exits", || Ok(node.unexpected_exit().is_some()))?;
    ensure!(node.unexpected_exit().is_some_and(|exit| exit.ends_with("status: 0")), "{}", node.log());
    ensure!(!node.log().contains("killing connections"), "{}", node.log());
    node.kill();
    node.spawn()?;
    wait_for_readiness(status, 200)
}

/// An administrator logs in, finds the session `victim` and kills it.
async fn list_and_kill(port: u16, victim: u32) -> Result<Conn> {
    let mut admin = connect(port, "").await?;
    let listed: Vec<mysql_async::Row> = admin.query("SHOW PROCESSLIST").await?;
    ensure!(listed.iter().any(|row| row.get::<u32, _>(0) == Some(victim)), "{listed:?}");
    let query = format!("SELECT id FROM information_schema.processlist WHERE id = {victim}");
    ensure!(admin.query_first::<u32, _>(&query).await? == Some(victim));
    admin.query_drop(format!("KILL {victim}")).await?;
    Ok(admin)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_behind_haproxy_goes_unnoticed() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    let shell = Shell::new()?;
    let settings = cluster.dir().join("node.toml");
    std::fs::write(&settings, std::fs::read_to_string(&settings)? + SETTINGS)?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    let [port] = ports::free()?;
    let edits = [("#default-server send-proxy", "default-server send-proxy")];
    let _haproxy = start_haproxy(&shell, &cluster, port, &edits)?;
    wait_for_haproxy(&shell)?;
    let table = "CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES (0, 0), (1, 0), (2, 0), (100, 0), (101, 0)";
    connect(port, "test").await?.query_drop(table).await?;
    wait_until("the cluster tolerates a failure", || {
        let has_learners = (cluster.ctl(&["nodes"])? + &cluster.ctl(&["regions"])?).contains("learner");
        Ok(!has_learners && cluster.regions()?.iter().all(|region| region.stores.len() == 3))
    })?;

    let commits = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let client = |id| tokio::spawn(run_pooled_client(port, id, Arc::clone(&commits), Arc::clone(&stop)));
    let clients: Vec<_> = (0..CLIENTS).map(client).collect();
    for node in &cluster.nodes {
        let can_stop = || cluster.ctl(&["node", "can-stop", &node.address.to_string()]).map(|_| true);
        wait_until("the node can be stopped", can_stop)?;
        restart_during_transaction(node).await?;
        wait_for_haproxy(&shell)?;
    }
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await??;
    }
    let node = &cluster.nodes[0];
    let sql = port_of(node, "--sql-port");
    let status = port_of(node, "--status-port");
    let mut victim = connect(sql, "test").await?;
    let sums = victim
        .query_first::<(u64, u64), _>("SELECT SUM(n * (id < 100)), SUM(n * (id >= 100)) FROM t")
        .await?;
    ensure!(sums == Some((commits.load(Ordering::Relaxed), 6)), "{sums:?} after {commits:?} commits");

    // Without a quorum, the node is alive but not ready.
    cluster.nodes[1..].iter().try_for_each(|other| other.signal(Signal::SIGSTOP))?;
    wait_for_readiness(status, 503)?;
    ensure!(http_status(status, "/status")? == 200);
    list_and_kill(sql, victim.id()).await?;
    until_async("the session is killed", async || Ok(victim.ping().await.is_err())).await?;
    cluster.nodes[1..].iter().try_for_each(|other| other.signal(Signal::SIGCONT))?;
    wait_for_readiness(status, 200)
}

/// Replaces the record of the schema version, and returns the previous one.
async fn swap_version_record(client: &Client, record: Vec<u8>) -> Result<Vec<u8>> {
    let txn = client.begin(TxnOptions::default()).await?;
    let previous = txn.get(b"m/v").await?.context("no schema version")?;
    txn.put(b"m/v".to_vec(), record)?;
    txn.commit().await?;
    Ok(previous.to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_cannot_load_the_catalog_serves_only_administrators() -> Result<()> {
    const READ: &str = "SELECT n FROM t WHERE id = ?";
    let mut db = Playground::start()?;
    let setup = "CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 7);
        CREATE USER app; GRANT ALL ON test.* TO app";
    let mut root = db.connect("test").await?;
    root.query_drop(setup).await?;
    let options = OptsBuilder::from_opts(root.opts().clone()).user(Some("app"));
    let mut reader = Conn::new(options.clone()).await?;
    let mut writer = Conn::new(options.clone()).await?;
    let mut victim = Conn::new(options.clone()).await?;
    // Repeated executions take the synchronous path.
    for _ in 0..5 {
        ensure!(reader.exec_first::<u32, _, _>(READ, (1,)).await? == Some(7));
    }
    writer.query_drop("BEGIN; UPDATE t SET n = 8").await?;

    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let record = swap_version_record(&client, b"corrupt".to_vec()).await?;
    wait_for_readiness(db.ports.status, 503)?;
    let (read, login, admin_read, admin) = tokio::join!(
        reader.exec_drop(READ, (1,)),
        Conn::new(options),
        root.query_drop("SELECT * FROM t"),
        list_and_kill(db.ports.sql, victim.id()),
    );
    let codes = [error_code(read), error_code(login), error_code(admin_read)];
    ensure!(codes == [Some(OUT_OF_DATE); 3], "{codes:?}");
    let mut admin = admin?;
    until_async("the session is killed", async || Ok(victim.ping().await.is_err())).await?;
    writer.query_drop("ROLLBACK").await?;

    // A waiting statement continues when the server recovers.
    let reader_id = reader.id();
    let recover = async {
        let waits = format!(
            "SELECT 1 FROM information_schema.processlist WHERE id = {reader_id} AND info LIKE 'SELECT%'"
        );
        until_async("the read waits", async || Ok(admin.query_first::<u8, _>(&waits).await?.is_some()))
            .await?;
        swap_version_record(&client, record).await
    };
    let (read, recovered) = tokio::join!(reader.exec_first::<u32, _, _>(READ, (1,)), recover);
    recovered?;
    ensure!(read? == Some(7));
    ensure!(admin.query_first::<u32, _>("SELECT n FROM test.t").await? == Some(7));
    wait_for_readiness(db.ports.status, 200)?;
    db.stop()
}

#[test]
fn hang_up_stops_a_server_unless_it_runs_under_nohup() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    for (launcher, stop_signal) in
        [(&["env", "--default-signal=HUP"][..], Signal::SIGHUP), (&["nohup"], Signal::SIGTERM)]
    {
        let dir = tempfile::tempdir()?;
        let ports = Ports::free()?;
        let data_dir = dir.path().join("data").display().to_string();
        let args = [words(&["playground", "--log-level", "info", "--data-dir", &data_dir]), ports.args()];
        let mut server = ServerProcess::new(dir.path(), "playground", localhost(ports.sql), args.concat());
        server.launcher = words(launcher);
        server.restart()?;
        sql(ports.sql, "CREATE DATABASE d")?;
        if stop_signal != Signal::SIGHUP {
            server.signal(Signal::SIGHUP)?;
            sql(ports.sql, "DO SLEEP(0.5); DROP DATABASE d")?;
        }
        server.stop_with(stop_signal)?;
        expect_contains(&server.log(), &format!("received {stop_signal}"))?;
    }
    Ok(())
}
