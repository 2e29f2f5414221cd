//! The data and the processes of releases before 0.5.0 are refused.

use anyhow::{Context, Result, ensure};
use axum::routing::get;
use axum::{Json, Router};
use rutile_client::{Client, ScanOptions, TxnOptions};
use rutile_net::{AccessPolicy, Vitals};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::pdpeerpb::peer_server::{Peer, PeerServer};
use rutile_proto::pdpeerpb::{Chunk, Done, Introduction};
use rutile_proto::release::Release;
use rutile_tests::ports;
use rutile_tests::process::{Playground, ServerProcess, SqlServer, localhost};
use rutile_tests::wait::wait_until;
use serde_json::json;
use tokio::task::{JoinHandle, block_in_place};
use tonic::{Request, Response, Status, Streaming};

use super::machines::{Shell, expect_contains, expect_failure, source, sql};

const OLD: Release = Release(0, 4, 0);
/// A data directory and a backup of that release.
const ARCHIVE: &str = "tests/releases/refused/0.4.0.tar.xz";
const OLD_PROCESS: &str = "runs a release before 0.5.0";
const OLD_DATA: &str =
    "comes from a release before 0.5.0, whose data is not supported; dump it with Rutile 0.5.0";

/// Starts a process, and checks that it exits with status 1 and a last line that contains `reason`.
fn expect_refusal(process: &ServerProcess, reason: &str) -> Result<()> {
    process.spawn()?;
    let exited = wait_until("the process exits", || Ok(process.unexpected_exit().is_some()));
    exited.with_context(|| process.log())?;
    expect_contains(&process.unexpected_exit().unwrap_or_default(), "exit status: 1")?;
    process.kill();
    let log = process.log();
    let line = log.lines().last().unwrap_or_default();
    ensure!(line.starts_with("rutile: ") && line.contains(reason), "{}: {log}", process.name);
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
        block_in_place(|| expect_refusal(&process(&shell, &line), OLD_PROCESS))?;
    }
    Ok(())
}

#[test]
fn old_directory_is_refused_and_stays_unchanged() -> Result<()> {
    let shell = Shell::new()?;
    shell.run(&format!("tar xf {} && cp -a data original", source(ARCHIVE).display()))?;
    let data = shell.path("data");
    let [a, b, c, d] = ports::free()?;
    let ports = format!("--pd-port {a} --kv-port {b} --sql-port {c} --status-port {d}");
    for line in [
        format!("playground --data-dir {data} {ports}"),
        format!("start --data-dir {data} {ports}"),
        format!("pd --data-dir {data}/pd --client-addr 127.0.0.1:{a}"),
    ] {
        expect_refusal(&process(&shell, &line), OLD_DATA)?;
    }
    expect_failure(shell.run("rutile recover --data-dir data"), OLD_DATA)?;
    shell.run("diff -r original data").map(drop)
}

#[test]
fn old_backup_is_refused_and_stays_unchanged() -> Result<()> {
    let db = Playground::start()?;
    let shell = Shell::new()?;
    shell.run(&format!("tar xf {} && cp -a backup original", source(ARCHIVE).display()))?;
    let url = format!("file://{}", shell.path("backup"));
    expect_failure(sql(db.ports.sql, &format!("RESTORE DATABASE bank FROM '{url}'")), OLD_DATA)?;
    expect_failure(sql(db.ports.sql, &format!("BACKUP DATABASE test TO '{url}'")), OLD_DATA)?;
    shell.run("diff -r original backup").map(drop)
}

/// Replaces or deletes a record of the catalog.
async fn write_record(client: &Client, key: &[u8], value: Option<&[u8]>) -> Result<()> {
    let txn = client.begin(TxnOptions::default()).await?;
    match value {
        Some(value) => txn.put(key.to_vec(), value.to_vec())?,
        None => txn.delete(key.to_vec())?,
    }
    txn.commit().await?;
    Ok(())
}

/// On TiKV, and in a cluster that 0.5.0 has upgraded, only the catalog shows where the data comes from.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_server_refuses_an_old_catalog_or_table() -> Result<()> {
    let db = Playground::start()?;
    let shell = Shell::new()?;
    block_in_place(|| sql(db.ports.sql, "CREATE TABLE test.lowered (s VARCHAR(9), KEY ((LOWER(s))))"))?;
    let client = Client::connect(&[localhost(db.ports.pd).to_string()]).await?;
    let snapshot = client.snapshot(Timestamp::MAX);
    let line = format!("sql --addr 127.0.0.1:0 --status-addr 127.0.0.1:0 --pd 127.0.0.1:{}", db.ports.pd);
    let expect_refused = |subject: &str| {
        block_in_place(|| expect_refusal(&process(&shell, &line), &format!("{subject} {OLD_DATA}")))
    };

    // A cluster that an old release has created has no record of `lower_case_table_names`.
    let name_case = snapshot.get(b"m/L").await?.context("no lower_case_table_names")?;
    write_record(&client, b"m/L", None).await?;
    expect_refused("This cluster")?;
    write_record(&client, b"m/L", Some(&name_case[..])).await?;

    // This is how 0.5.0 stores a table that it has restored from an old backup.
    let tables = snapshot.scan(KeyRange::prefix(b"m/t"), ScanOptions::default()).collect().await?;
    let table = tables.iter().find(|pair| String::from_utf8_lossy(&pair.value).contains("lowered"));
    let table = table.context("no record of the table")?;
    let mut old_form: serde_json::Value = serde_json::from_slice(&table.value)?;
    old_form["has_old_letter_case"] = json!(true);
    write_record(&client, &table.key, Some(old_form.to_string().as_bytes())).await?;
    expect_refused("Table 'test.lowered'")?;

    write_record(&client, &table.key, Some(&table.value[..])).await?;
    block_in_place(|| SqlServer::start(&db)).map(drop)
}
