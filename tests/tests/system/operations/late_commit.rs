//! A commit below a resolved timestamp stops the binary log and continuous backup, until an operator restarts
//! them.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::StreamExt;
use mysql_async::{BinlogStream, BinlogStreamRequest};
use rutile_client::{Client, ScanOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{CommitRequest, Mutation, Op, PrewriteRequest};
use rutile_proto::reserved::TABLES;
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_tests::process::Playground;
use rutile_tests::wait::{TIMEOUT, wait_until};

use super::machines::{Shell, expect_contains, expect_failure, sql};

const MISSING: &str = "is missing from the change feed";
const MARKER: &[u8] = b"deleted in the past";

/// Deletes the row that contains `MARKER`, as a client does that takes its commit timestamp before the
/// prewrite.
async fn delete_row(
    db: &Playground,
    client: &Client,
    start_ts: Timestamp,
    commit_ts: Timestamp,
) -> Result<()> {
    let pairs =
        client.snapshot(start_ts).scan(KeyRange::prefix(TABLES), ScanOptions::default()).collect().await?;
    let row = pairs.iter().find(|pair| pair.value.windows(MARKER.len()).any(|bytes| bytes == MARKER));
    let key: Bytes = row.context("the row does not exist")?.key.clone();
    let context = Some(client.regions(&KeyRange::point(&key)).await?[0].0.context());
    let mut store = TikvClient::connect(format!("http://127.0.0.1:{}", db.ports.kv)).await?;
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: vec![Mutation { op: Op::Del as i32, key: key.clone(), ..Default::default() }],
        primary_lock: key.clone(),
        start_version: start_ts.0,
        // With a `min_commit_ts` of zero, the feeds cannot push the lock.
        lock_ttl: 600_000,
        ..Default::default()
    };
    let response = store.kv_prewrite(prewrite).await?.into_inner();
    ensure!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
    let commit = CommitRequest {
        context,
        start_version: start_ts.0,
        keys: vec![key],
        commit_version: commit_ts.0,
        ..Default::default()
    };
    let response = store.kv_commit(commit).await?.into_inner();
    ensure!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    Ok(())
}

async fn subscribe(db: &Playground) -> Result<BinlogStream> {
    Ok(db.connect("").await?.get_binlog_stream(BinlogStreamRequest::new(7).with_pos(4)).await?)
}

/// Reads a stream to its end, which must be the error about the late commit.
async fn expect_stopped(mut stream: BinlogStream) -> Result<()> {
    loop {
        if let Err(error) =
            tokio::time::timeout(TIMEOUT, stream.next()).await?.context("the stream has ended")?
        {
            expect_contains(&error.to_string(), "1236")?;
            return expect_contains(&error.to_string(), MISSING);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_commit_stops_the_binary_log_and_the_backup() -> Result<()> {
    let shell = Shell::new()?;
    let mut db = Playground::start()?;
    let ports = db.ports;
    let url = format!("file://{}", shell.path("backup"));
    let run = |statements: &str| sql(ports.sql, statements);
    let doctor = || shell.run(&format!("rutile doctor --pd 127.0.0.1:{} || true", ports.pd));
    let metrics = || shell.run(&format!("curl -fsS http://127.0.0.1:{}/metrics", ports.status));
    let back_up = format!("BACKUP DATABASE d TO '{url}' CONTINUOUS");
    run("CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY, v TEXT); SET GLOBAL rutile_binlog = ON;
         INSERT INTO d.t VALUES (1, 'deleted in the past'), (2, 'kept')")?;
    let client = Client::connect(&[format!("127.0.0.1:{}", ports.pd)]).await?;
    let start_ts = client.timestamp().await?;
    let commit_ts = client.timestamp().await?;
    run(&back_up)?;
    // The log and the backup both pass `commit_ts`.
    let replica = subscribe(&db).await?;
    run("SHOW BINARY LOG STATUS")?;
    shell.wait("ls backup/segments/*-log")?;

    delete_row(&db, &client, start_ts, commit_ts).await?;
    expect_stopped(replica).await?;
    wait_until("the backup stops", || Ok(run("SHOW BACKUPS")?.contains(MISSING)))?;
    expect_contains(&metrics()?, "rutile_kv_late_commits_total 1\n")?;
    wait_until("the store logs an error", || {
        Ok(db.log().lines().any(|line| line.contains("ERROR") && line.contains("below a resolved timestamp")))
    })?;

    // The store forgets the commit, but its consumers do not.
    db.kill()?;
    db.spawn()?;
    run("INSERT INTO d.t VALUES (3, 'after the gap')")?;
    expect_failure(run("SHOW BINARY LOG STATUS"), MISSING)?;
    // The list of files does not depend on the log making progress.
    expect_contains(&run("SHOW BINARY LOGS")?, "binlog.000001")?;
    expect_failure(run("SET GLOBAL rutile_binlog = ON"), MISSING)?;
    expect_stopped(subscribe(&db).await?).await?;
    expect_contains(&run("SHOW BACKUPS")?, MISSING)?;
    for stopped in ["PROBLEM  binlog: the binary log has stopped", "PROBLEM  backups: the backup of"] {
        expect_contains(&doctor()?, stopped)?;
    }
    for stopped in ["rutile_sql_binlog_stopped 1\n", "rutile_sql_backups_stopped 1\n"] {
        expect_contains(&metrics()?, stopped)?;
    }
    expect_contains(
        &run(&format!("RESTORE DATABASE d AS incomplete FROM '{url}'"))?,
        "may lack a transaction",
    )?;

    run("SET GLOBAL rutile_binlog = OFF; SET GLOBAL rutile_binlog = ON")?;
    expect_contains(&run("SHOW BINLOG EVENTS")?, "Incident")?;
    // The location remembers the gap without the task.
    run(&format!("BACKUP STOP '{url}'"))?;
    wait_until("the stopped backup has an age and no lag", || {
        let served = metrics()?;
        Ok(served.contains("rutile_sql_backup_lag_seconds NaN\n")
            && !served.contains("rutile_sql_last_backup_age_seconds NaN\n"))
    })?;
    expect_contains(&run(&back_up)?, "Taking a full backup")?;
    let restored = run(&format!("RESTORE DATABASE d AS complete FROM '{url}'"))?;
    ensure!(!restored.contains("may lack"), "{restored}");
    ensure!(run("SELECT GROUP_CONCAT(id ORDER BY id) FROM complete.t")? == "2,3");
    ensure!(!doctor()?.contains("has stopped"));
    Ok(())
}
