//! The upgrade from a release before 0.5, whose processes must never run beside the current ones.
//!
//! The ignored tests need the executable of such a release as `RUTILE_OLD_BIN`. The others imitate it.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use axum::routing::get;
use axum::{Json, Router};
use rutile_client::{Client, Timestamp, TxnOptions};
use rutile_net::{AccessPolicy, Vitals};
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

use super::machines::{Shell, TlsCluster, expect_contains, sql};

const OLD: Release = Release(0, 4, 0);
const REFUSAL: &str = "runs a release before 0.5.0";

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
    let (shell, (old, _server)) = (Shell::new()?, imitate_old_process().await?);
    let (dir, [a, b, c, d]) = (shell.dir().display(), ports::free()?);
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
    let (mut cluster, (address, server)) = (Cluster::start()?, imitate_old_process().await?);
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
    let (db, shell) = (Playground::start()?, Shell::new()?);
    let (old, new) = ("tonic/0.14.9", "rutile/0.5.0 tonic/0.14.9");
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
    let (db, shell) = (Playground::start()?, Shell::new()?);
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

/// Writes a row, and prepares a transaction that writes another.
fn write_before_upgrade(port: u16) -> Result<()> {
    wait_until("the cluster serves", || sql(port, "DO 1").map(|_| true))?;
    let statements = "USE test; CREATE TABLE t (id INT PRIMARY KEY); INSERT INTO t VALUES (1);
        XA START 'x'; INSERT INTO t VALUES (2); XA END 'x'; XA PREPARE 'x'";
    sql(port, statements).map(drop)
}

fn check_after_upgrade(port: u16) -> Result<()> {
    wait_until("the cluster serves", || sql(port, "DO 1").map(|_| true))?;
    let statements =
        "USE test; XA COMMIT 'x'; XA START 'y'; INSERT INTO t VALUES (4); XA END 'y'; XA PREPARE 'y';
        XA COMMIT 'y'; ALTER TABLE t ADD COLUMN v INT; SELECT SUM(id) FROM t";
    ensure!(sql(port, statements)? == "7");
    Ok(())
}

#[test]
#[ignore = "needs RUTILE_OLD_BIN"]
fn nodes_are_upgraded_only_after_all_have_stopped() -> Result<()> {
    let (old, mut cluster) = (old_executable()?, Cluster::of_nodes(3, "")?);
    let port = cluster.sql_addresses()[1].port();
    for node in &mut cluster.nodes {
        node.executable = Some(old.clone());
        node.spawn()?;
    }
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

    // A majority is enough, although the third node is still recorded with the old release.
    cluster.nodes.iter().for_each(ServerProcess::kill);
    for node in cluster.nodes[1..].iter_mut().rev() {
        node.executable = None;
        node.spawn()?;
    }
    check_after_upgrade(port)?;
    expect_refusal(&cluster.nodes[0])?;
    cluster.nodes[0].executable = None;
    cluster.nodes[0].spawn()?;
    cluster.nodes[2].kill();
    let port = cluster.sql_addresses()[0].port();
    wait_until("the last node serves", || sql(port, "REPLACE INTO test.t VALUES (8, 8)").map(|_| true))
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
