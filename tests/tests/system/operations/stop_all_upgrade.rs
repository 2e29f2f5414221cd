//! The upgrade from a release before 0.5, whose processes must never run beside the current ones.
//!
//! The ignored tests need the executable of such a release as `RUTILE_OLD_BIN`. The others imitate it.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use axum::routing::get;
use axum::{Json, Router};
use nix::sys::signal::Signal;
use rutile_client::{Client, TxnOptions};
use rutile_net::{AccessPolicy, Vitals};
use rutile_proto::ids::Timestamp;
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::pdpb::{BootstrapRequest, RequestHeader};
use rutile_proto::pdpeerpb::peer_server::{Peer, PeerServer};
use rutile_proto::pdpeerpb::{Chunk, Done, Introduction};
use rutile_proto::release::Release;
use rutile_proto::{codec, metapb};
use rutile_tests::cluster::Cluster;
use rutile_tests::ports;
use rutile_tests::process::{Playground, ServerProcess, SqlServer, localhost};
use rutile_tests::wait::wait_until;
use serde_json::json;
use tokio::task::{JoinHandle, block_in_place};
use tonic::{Request, Response, Status, Streaming};

use super::bank;
use super::machines::{BackgroundCommand, MySql, Shell, TlsCluster, expect_contains, numbers, sql};

const OLD: Release = Release(0, 4, 0);
const REFUSAL: &str = "runs a release before 0.5.0";
const LEDGER_ROWS: u32 = 50_000;

/// Starts a process, and checks that it exits with status 1 and a last line that explains the refusal.
fn expect_refusal(process: &ServerProcess) -> Result<()> {
    process.spawn()?;
    let exited = wait_until("the process exits", || Ok(process.unexpected_exit().is_some()));
    exited.with_context(|| process.log())?;
    expect_contains(&process.unexpected_exit().unwrap_or_default(), "exit status: 1")?;
    process.kill();
    let log = process.log();
    let line = log.lines().last().unwrap_or_default();
    ensure!(line.starts_with("rutile: ") && line.contains(REFUSAL), "{}: {log}", process.name);
    Ok(())
}

/// Defines a process with whitespace-separated arguments.
fn process(shell: &Shell, line: &str) -> ServerProcess {
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    ServerProcess::new(shell.dir(), &args[0].clone(), localhost(0), args)
}

struct OldMember;

#[tonic::async_trait]
impl Peer for OldMember {
    async fn introduce(&self, _: Request<Introduction>) -> Result<Response<Introduction>, Status> {
        Ok(Response::new(Introduction {
            name: "old".into(),
            version: format!("v{OLD}"),
            ..Default::default()
        }))
    }

    async fn messages(&self, _: Request<Streaming<Chunk>>) -> Result<Response<Done>, Status> {
        Err(Status::unimplemented("messages"))
    }
}

/// Answers at a new address like a node, a PD member or a store of an old release, until the task is aborted.
async fn imitate_old_process() -> Result<(String, JoinHandle<()>)> {
    let [port] = ports::free()?;
    let address = localhost(port).to_string();
    let node = json!({ "member": { "cluster_id": 1, "leader": address, "identity": null } });
    let router = Router::new()
        .route(Vitals::PATH, get(async || Json(Vitals { release: OLD.to_string(), ..Vitals::default() })))
        .route("/pd/api/v1/node", get(move || async move { Json(node) }))
        .route_service("/pdpeerpb.Peer/{method}", PeerServer::new(OldMember));
    let listener = tokio::net::TcpListener::bind(&address).await?;
    let serve = rutile_net::serve(listener, router, AccessPolicy::OPEN, std::future::pending(), drop);
    Ok((address, tokio::spawn(serve)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_role_refuses_an_old_pd_member() -> Result<()> {
    let shell = Shell::new()?;
    let (old, _server) = imitate_old_process().await?;
    let dir = shell.dir().display();
    let [a, b, c, d] = ports::free()?;
    let addresses = format!("--addr 127.0.0.1:{a} --status-addr 127.0.0.1:{b} --pd {old}");
    let members = format!("new=http://127.0.0.1:{b},old=http://{old},down=http://127.0.0.1:{c}");
    for line in [
        format!("kv --data-dir {dir}/kv {addresses}"),
        format!("sql {addresses}"),
        format!(
            "pd --name new --data-dir {dir}/pd --client-addr 127.0.0.1:{a} --peer-addr 127.0.0.1:{b} \
             --initial-cluster {members}"
        ),
        format!(
            "start --data-dir {dir}/node --pd-port {a} --kv-port {b} --sql-port {c} --status-port {d} --join {old}"
        ),
    ] {
        block_in_place(|| expect_refusal(&process(&shell, &line)))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pd_refuses_an_old_store_until_it_has_stopped() -> Result<()> {
    let mut cluster = Cluster::start()?;
    let (address, server) = imitate_old_process().await?;
    let endpoints = cluster.pd_endpoints();
    let cluster_id = Client::connect(&endpoints).await?.cluster_id().get();
    let peers = vec![metapb::Peer { id: 3, store_id: 1, ..Default::default() }];
    let request = BootstrapRequest {
        header: Some(RequestHeader { cluster_id, ..Default::default() }),
        store: Some(metapb::Store { id: 1, address, version: OLD.store_version(), ..Default::default() }),
        region: Some(metapb::Region {
            id: 2,
            region_epoch: Some(Default::default()),
            peers,
            ..Default::default()
        }),
    };
    PdClient::connect(rutile_net::endpoint(&endpoints[0])?).await?.bootstrap(request).await?;
    cluster.pds[0].kill();
    block_in_place(|| expect_refusal(&cluster.pds[0]))?;

    server.abort();
    ensure!(server.await.is_err());
    cluster.pds[0].restart()
}

#[test]
fn requests_of_old_processes_are_refused() -> Result<()> {
    let db = Playground::start()?;
    let shell = Shell::new()?;
    let old = "tonic/0.14.9";
    let new = "rutile/0.5.0 tonic/0.14.9";
    for (port, method, agent, is_refused) in [
        (db.ports.kv, "tikvpb.Tikv/BatchCommands", old, true),
        (db.ports.kv, "tikvpb.Tikv/BatchRaft", old, true),
        (db.ports.kv, "tikvpb.Tikv/Snapshot", old, true),
        (db.ports.pd, "pdpb.PD/StoreHeartbeat", old, true),
        (db.ports.pd, "pdpeerpb.Peer/Messages", old, true),
        (db.ports.kv, "tikvpb.Tikv/BatchRaft", new, false),
        (db.ports.kv, "tikvpb.Tikv/BatchCommands", new, false),
        // TiKV's clients, of which the one for Rust may have the same gRPC library.
        (db.ports.kv, "tikvpb.Tikv/BatchCommands", "grpc-go/1.63.2", false),
        (db.ports.kv, "tikvpb.Tikv/KvPrewrite", old, false),
        (db.ports.pd, "pdpb.PD/GetRegion", old, false),
    ] {
        let response =
            shell.run(&format!("curl -si -X POST -A '{agent}' http://127.0.0.1:{port}/{method}"))?;
        ensure!(response.contains("grpc-status: 9") == is_refused, "{method} from {agent}: {response}");
    }
    Ok(())
}

async fn put(client: &Client, key: &[u8], value: serde_json::Value) -> Result<()> {
    let txn = client.begin(TxnOptions::default()).await?;
    txn.put(key.to_vec(), value.to_string().into_bytes())?;
    txn.commit().await?;
    Ok(())
}

/// TiKV serves an old SQL server, so here the catalog alone must keep the releases apart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_server_refuses_an_old_one_and_excludes_it_once_it_has_stopped() -> Result<()> {
    let db = Playground::start()?;
    let shell = Shell::new()?;
    // The catalog exists once the server answers.
    db.connect("").await?.disconnect().await?;
    let client = Client::connect(&[localhost(db.ports.pd).to_string()]).await?;
    let version = async || -> Result<serde_json::Value> {
        Ok(serde_json::from_slice(
            &client.snapshot(Timestamp::MAX).get(b"m/v").await?.context("no version")?,
        )?)
    };
    let current = version().await?;
    let number = current.as_str().and_then(|text| text.split(' ').next()?.parse::<i64>().ok());
    let number = number.context("the version has the old form")?;
    put(&client, b"m/v", json!(number)).await?;
    let renew = async |lease_ms: u64| -> Result<()> {
        let mut key = b"m/s".to_vec();
        codec::encode_i64(&mut key, i64::MAX);
        let until_ms = client.timestamp().await?.physical_ms() + lease_ms;
        put(&client, &key, json!({ "version": number, "until_ms": until_ms, "release": OLD.to_string() }))
            .await
    };
    // The lease is long, so that it cannot expire on a slow machine.
    renew(600_000).await?;

    let server = process(
        &shell,
        &format!("sql --addr 127.0.0.1:0 --status-addr 127.0.0.1:0 --pd 127.0.0.1:{}", db.ports.pd),
    );
    let refused = tokio::task::spawn_blocking(move || expect_refusal(&server));
    while !refused.is_finished() {
        renew(600_000).await?;
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    refused.await??;
    ensure!(version().await? == json!(number), "the refused server has locked the old one out");

    // The old server is killed, and leaves a valid lease behind.
    renew(2_000).await?;
    let _server = block_in_place(|| SqlServer::start(&db))?;
    rutile_tests::wait::until_async("the version has the new form", async || Ok(version().await? == current))
        .await
}

fn old_executable() -> Result<PathBuf> {
    std::env::var_os("RUTILE_OLD_BIN").map(PathBuf::from).context("RUTILE_OLD_BIN is not set")
}

/// Writes a row, and prepares two transactions that write others.
fn write_before_upgrade(port: u16) -> Result<()> {
    wait_until("the cluster serves", || sql(port, "DO 1").map(|_| true))?;
    let statements = "USE test; CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1);
        XA START 'x'; INSERT INTO t VALUES (2); XA END 'x'; XA PREPARE 'x'";
    sql(port, statements)?;
    sql(port, "XA START 'z'; INSERT INTO test.t VALUES (16); XA END 'z'; XA PREPARE 'z'").map(drop)
}

fn check_after_upgrade(port: u16) -> Result<()> {
    wait_until("the cluster serves", || sql(port, "DO 1").map(|_| true))?;
    ensure!(sql(port, "XA RECOVER")?.lines().count() == 2);
    ensure!(sql(port, "TABLE test.t")? == "1");
    let statements =
        "USE test; XA COMMIT 'x'; XA ROLLBACK 'z'; XA START 'y'; INSERT INTO t VALUES (4); XA END 'y'; XA PREPARE 'y';
        XA COMMIT 'y'; ALTER TABLE t ADD COLUMN v INT; SELECT SUM(id) FROM t";
    ensure!(sql(port, statements)? == "7");
    Ok(())
}

/// Returns the ID of the job that adds an index to `bank.ledger`, if it meets a condition.
fn ledger_job(port: u16, condition: &str) -> Result<Option<String>> {
    let filter = format!("TABLE_NAME = 'ledger' AND JOB_TYPE = 'add index' AND {condition}");
    let row = sql(port, &format!("ADMIN SHOW DDL JOBS WHERE {filter}"))?;
    Ok(row.split_once('\t').map(|(id, _)| id.to_owned()))
}

/// Starts that job with a low rate limit, and waits until it has indexed some rows. Returns its ID and its client.
fn start_slow_job(shell: &Shell, port: u16) -> Result<(String, BackgroundCommand)> {
    let spawn = |statements: &str| {
        shell.spawn(&format!("mysql --no-defaults -h127.0.0.1 -P{port} -uroot -e '{statements}' &>/dev/null"))
    };
    // The job waits for this transaction, so that it gets its limit before the backfill.
    let _holder = spawn("BEGIN; SELECT 1 FROM bank.ledger LIMIT 1; DO SLEEP(600)")?;
    let holder = || sql(port, "SELECT id FROM information_schema.processlist WHERE info = 'DO SLEEP(600)'");
    wait_until("the transaction is open", || Ok(!holder()?.is_empty()))?;
    let client = spawn("ALTER TABLE bank.ledger ADD INDEX by_amount (amount)")?;
    wait_until("the job exists", || Ok(ledger_job(port, "TRUE")?.is_some()))?;
    let id = ledger_job(port, "TRUE")?.context("the job is gone")?;
    sql(port, &format!("ADMIN ALTER DDL JOBS {id} MAX_ROWS_PER_SECOND = 200; KILL {}", holder()?))?;
    wait_until("the backfill has begun", || Ok(ledger_job(port, "ROW_COUNT > 0")?.is_some()))?;
    Ok((id, client))
}

/// Waits until a MySQL replica has applied the whole binary log, and compares its tables with the source's.
fn check_replica(port: u16, replica: u16) -> Result<()> {
    let errors = "SELECT last_error_message FROM performance_schema.replication_applier_status_by_worker
        WHERE last_error_number <> 0";
    let executed = sql(port, "SELECT @@gtid_executed")?;
    wait_until("the replica catches up or stops", || {
        let is_done = sql(replica, &format!("SELECT GTID_SUBSET('{executed}', @@gtid_executed)"))? == "1";
        Ok(is_done || !sql(replica, errors)?.is_empty())
    })?;
    let errors = sql(replica, errors)?;
    ensure!(errors.is_empty(), "{errors}");
    for query in [
        "SELECT * FROM test.t ORDER BY id",
        "SELECT * FROM bank.account ORDER BY id",
        "SELECT id, payer, payee FROM bank.transfer ORDER BY id",
        "SELECT COUNT(*), SUM(id * amount) FROM bank.ledger FORCE INDEX (by_amount) WHERE amount >= 0",
    ] {
        ensure!(sql(port, query)? == sql(replica, query)?, "the replica differs: {query}");
    }
    Ok(())
}

/// Kills three nodes under load, with prepared XA transactions, a running schema job and a replica of the binary log.
#[test]
#[ignore = "needs RUTILE_OLD_BIN"]
fn nodes_are_upgraded_only_after_all_have_stopped() -> Result<()> {
    let old = old_executable()?;
    let mut cluster = Cluster::of_nodes(3, "")?;
    let shell = Shell::new()?;
    let ports: Vec<u16> = cluster.sql_addresses().iter().map(|address| address.port()).collect();
    let port = ports[1];
    for node in &mut cluster.nodes {
        node.executable = Some(old.clone());
        node.spawn()?;
    }
    wait_until("the binary log is on", || sql(port, "SET GLOBAL rutile_binlog = ON").map(|_| true))?;
    write_before_upgrade(port)?;
    wait_until("the nodes are voters and have all regions", || {
        let is_replicated = cluster.regions()?.iter().all(|region| region.stores.len() == 3);
        Ok(is_replicated && !(cluster.ctl(&["regions"])? + &cluster.ctl(&["nodes"])?).contains("learner"))
    })?;

    // A refused node can return with the old release.
    cluster.nodes[1].stop()?;
    cluster.nodes[1].executable = None;
    expect_refusal(&cluster.nodes[1])?;
    cluster.nodes[1].executable = Some(old.clone());
    cluster.nodes[1].spawn()?;
    wait_until("the node serves", || sql(port, "TABLE test.t").map(|_| true))?;

    let mysql = MySql::start(&shell, "--gtid-mode=ON --enforce-gtid-consistency=ON")?;
    let follow = format!(
        "CREATE DATABASE test; CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port},
           SOURCE_USER = 'root', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1; START REPLICA"
    );
    sql(mysql.port, &follow)?;
    bank::create(port)?;
    let ledger = "USE bank; CREATE TABLE ledger (id INT PRIMARY KEY, amount INT)";
    sql(port, &format!("{ledger}; INSERT INTO ledger SELECT id, id % 97 FROM {}", numbers(LEDGER_ROWS)))?;
    bank::under_load(&ports, |clients| {
        wait_until("the replica follows", || {
            Ok(sql(mysql.port, "SELECT COUNT(*) FROM bank.transfer")? != "0")
        })?;
        let (job, _client) = start_slow_job(&shell, port)?;
        bank::wait_for_progress(clients)?;
        ensure!(ledger_job(port, "STATE = 'running'")?.is_some(), "the job has ended too early");
        clients.iter().for_each(|client| client.set_disconnected(true));
        cluster.nodes.iter().try_for_each(|node| node.signal(Signal::SIGKILL))?;
        cluster.nodes.iter().for_each(ServerProcess::kill);

        // A majority is enough, although the third node is still recorded with the old release.
        for node in cluster.nodes[1..].iter_mut().rev() {
            node.executable = None;
            node.spawn()?;
        }
        check_after_upgrade(port)?;
        if ledger_job(port, "STATE <> 'synced'")?.is_some() {
            sql(port, &format!("ADMIN ALTER DDL JOBS {job} MAX_ROWS_PER_SECOND = 0"))?;
        }
        wait_until("the job finishes", || Ok(ledger_job(port, "STATE = 'synced'")?.is_some()))?;
        expect_refusal(&cluster.nodes[0])?;
        cluster.nodes[0].executable = None;
        cluster.nodes[0].spawn()?;
        bank::wait_for_progress(clients)
    })?;
    sql(port, "ADMIN CHECK TABLE bank.ledger, test.t")?;
    expect_contains(
        &cluster.ctl(&["upgrade", "status"])?,
        &format!("Release {} is enabled", Release::OLDEST_COMPATIBLE),
    )?;

    // The replica continues where the old release left it, and then replays the log from its start.
    sql(mysql.port, "STOP REPLICA; START REPLICA")?;
    check_replica(port, mysql.port)?;
    let reset =
        "STOP REPLICA; DROP DATABASE bank; DROP TABLE test.t; RESET BINARY LOGS AND GTIDS; RESET REPLICA";
    sql(mysql.port, &format!("{reset}; START REPLICA"))?;
    check_replica(port, mysql.port)?;

    cluster.nodes[2].kill();
    wait_until("the last node serves", || sql(ports[0], "REPLACE INTO test.t VALUES (8, 8)").map(|_| true))
}

#[test]
#[ignore = "needs RUTILE_OLD_BIN"]
fn separate_roles_are_upgraded_only_after_all_have_stopped() -> Result<()> {
    let old = old_executable()?;
    let mut cluster = TlsCluster::start_release(3, Some(&old))?;
    let port = cluster.sql[0].port;
    write_before_upgrade(port)?;
    for process in [&mut cluster.sql[0], &mut cluster.kv[0], &mut cluster.pd[0]] {
        process.stop()?;
        process.executable = None;
        expect_refusal(process)?;
    }
    cluster.pd.iter().for_each(ServerProcess::kill);
    expect_refusal(&cluster.pd[0])?;

    // The third SQL server is overlooked.
    cluster.kv.iter().chain(&cluster.sql[..2]).for_each(ServerProcess::kill);
    for processes in [&mut cluster.sql, &mut cluster.kv, &mut cluster.pd] {
        for process in &mut processes[..2] {
            process.executable = None;
            process.spawn()?;
        }
    }
    check_after_upgrade(port)?;
    wait_until("the old SQL server is refused", || Ok(cluster.sql[2].log().contains(REFUSAL)))?;
    expect_refusal(&cluster.pd[2])?;
    expect_refusal(&cluster.kv[2])
}
