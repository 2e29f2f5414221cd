//! XA transactions across SQL servers, crashes and deadlocks. The SQL cases cover the states of one session.

use anyhow::{Context, Result, bail, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_client::{Client, TxnOptions};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{Playground, ServerProcess, SqlServer, connect};
use rutile_tests::wait::until_async;

const SETUP: &str = "CREATE DATABASE x; USE x; CREATE TABLE t (id INT PRIMARY KEY, v INT, KEY (v));
    INSERT INTO t VALUES (1, 0), (2, 0), (3, 0)";

/// Returns a statement's error number, or 0 if it succeeds.
async fn code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(mysql_async::Error::Server(error)) => Ok(error.code),
        Err(error) => bail!("{sql}: {error}"),
    }
}

async fn prepare(conn: &mut Conn, xid: &str, work: &str) -> Result<()> {
    for statement in
        [&format!("XA START '{xid}'"), work, &format!("XA END '{xid}'"), &format!("XA PREPARE '{xid}'")]
    {
        conn.query_drop(statement).await?;
    }
    Ok(())
}

async fn recover(conn: &mut Conn) -> Result<Vec<String>> {
    Ok(conn.query_map("XA RECOVER", |(_, _, _, xid): (i64, i64, i64, String)| xid).await?)
}

async fn values(conn: &mut Conn) -> Result<Vec<i64>> {
    Ok(conn.query("SELECT v FROM t ORDER BY id").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prepared_transactions_survive_a_restart_of_every_process() -> Result<()> {
    let mut cluster = Cluster::with_stores(1)?;
    cluster.add_sql()?;
    let mut conn = connect(cluster.sql[0].port, "").await?;
    conn.query_drop(SETUP).await?;
    conn.query_drop("CREATE TABLE big (id INT PRIMARY KEY, pad LONGTEXT)").await?;
    let work = "UPDATE t SET v = 1 WHERE id = 1; SELECT * FROM t WHERE id = 3 FOR SHARE;
        INSERT INTO big VALUES (1, REPEAT('a', 1500000)), (2, REPEAT('b', 1500000)), (3, '')";
    prepare(&mut conn, "commit", work).await?;
    prepare(&mut conn, "undo", "DELETE FROM t WHERE id = 2").await?;

    cluster.processes().for_each(ServerProcess::kill);
    cluster.pds[0].restart()?;
    cluster.stores[0].restart()?;
    cluster.sql[0].restart()?;
    let mut conn = connect(cluster.sql[0].port, "x").await?;
    ensure!(recover(&mut conn).await? == ["commit", "undo"]);
    ensure!(values(&mut conn).await? == [0, 0, 0]);
    for id in 1..=3 {
        ensure!(
            code(&mut conn, &format!("SELECT * FROM t WHERE id = {id} FOR UPDATE NOWAIT")).await? == 3572
        );
    }
    conn.query_drop("SET lock_wait_timeout = 1").await?;
    ensure!(code(&mut conn, "TRUNCATE TABLE big").await? == 1205);
    conn.query_drop("XA COMMIT 'commit'; XA ROLLBACK 'undo'; SELECT * FROM t FOR UPDATE NOWAIT").await?;
    ensure!(values(&mut conn).await? == [1, 0, 0] && recover(&mut conn).await?.is_empty());
    ensure!(conn.query_first::<u64, _>("SELECT SUM(LENGTH(pad)) FROM big").await? == Some(3_000_000));
    conn.query_drop("ADMIN CHECK TABLE t").await?;

    // A branch whose lock was lost cannot be prepared.
    conn.query_drop("XA START 'lost'; UPDATE t SET v = v + 1 WHERE id = 1; XA END 'lost'").await?;
    cluster.stores[0].restart()?;
    connect(cluster.sql[0].port, "x").await?.query_drop("UPDATE t SET v = v + 10 WHERE id = 1").await?;
    ensure!(code(&mut conn, "XA PREPARE 'lost'").await? == 1402);
    ensure!(values(&mut conn).await? == [11, 0, 0] && recover(&mut conn).await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_agree_on_the_outcome_of_a_branch() -> Result<()> {
    let db = Playground::start()?;
    let server = SqlServer::start(&db)?;
    let mut a = db.connect("").await?;
    a.query_drop(SETUP).await?;
    let mut b = connect(server.port, "x").await?;
    let mut commits = 0;
    for round in 0..10 {
        prepare(&mut a, "race", "UPDATE t SET v = v + 1").await?;
        let rival = if round % 2 == 0 { "XA COMMIT 'race'" } else { "XA ROLLBACK 'race'" };
        let codes = tokio::try_join!(code(&mut a, "XA COMMIT 'race'"), code(&mut b, rival))?;
        ensure!(codes == (0, 1397) || codes == (1397, 0), "{codes:?}");
        commits += i64::from(codes.0 == 0 || round % 2 == 0);
        ensure!(values(&mut b).await? == [commits; 3]);
    }

    // An XID belongs to one session in the cluster.
    b.query_drop("XA START 'twice'").await?;
    ensure!(code(&mut a, "XA START 'twice'").await? == 1440);
    b.query_drop("XA END 'twice'; XA ROLLBACK 'twice'").await?;
    prepare(&mut a, "twice", "UPDATE t SET v = 100 WHERE id = 1").await?;
    ensure!(code(&mut b, "XA START 'twice'").await? == 1440);

    // An index that is built meanwhile waits for the branch, and so includes its change.
    let mut observer = connect(server.port, "x").await?;
    let alter = tokio::spawn(async move { b.query_drop("CREATE INDEX late ON t (v, id)").await });
    let waits = "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%prepared XA%'";
    until_async("CREATE INDEX waits", async || Ok(observer.query_first::<i64, _>(waits).await?.is_some()))
        .await?;
    a.query_drop("XA COMMIT 'twice'").await?;
    alter.await??;
    observer.query_drop("ADMIN CHECK TABLE t").await?;
    ensure!(values(&mut observer).await? == [100, commits, commits]);
    Ok(())
}

/// Rewrites a branch's record as a server that died in `state` would have left it.
async fn abandon_in_state(client: &Client, xid: &str, state: serde_json::Value) -> Result<()> {
    let key = [&b"m/x"[..], &[u8::try_from(xid.len())?], xid.as_bytes()].concat();
    let txn = client.begin(TxnOptions::default()).await?;
    let mut record: serde_json::Value = serde_json::from_slice(&txn.get(&key).await?.context("no record")?)?;
    record["state"] = state;
    record["server"] = 0.into();
    txn.put(key, serde_json::to_vec(&record)?)?;
    txn.commit().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_of_a_dead_server_are_finished() -> Result<()> {
    let db = Playground::start()?;
    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let mut conn = db.connect("").await?;
    conn.query_drop(SETUP).await?;
    for id in 1..=3 {
        prepare(&mut conn, &id.to_string(), &format!("UPDATE t SET v = 7 WHERE id = {id}")).await?;
    }
    let gauge = "SHOW GLOBAL STATUS LIKE 'Xa_prepared'";
    until_async("the branches are counted", async || {
        Ok(conn.query_first::<(String, u64), _>(gauge).await?.is_some_and(|(_, count)| count == 3))
    })
    .await?;
    abandon_in_state(&client, "1", "Preparing".into()).await?;
    abandon_in_state(&client, "2", serde_json::json!({ "Committing": client.timestamp().await?.0 })).await?;
    abandon_in_state(&client, "3", "RollingBack".into()).await?;
    ensure!(conn.query::<i64, _>("SELECT v FROM t ORDER BY id FOR UPDATE").await? == [0, 7, 0]);
    ensure!(recover(&mut conn).await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlock_victim_can_only_be_rolled_back() -> Result<()> {
    let db = Playground::start()?;
    let mut a = db.connect("").await?;
    a.query_drop(SETUP).await?;
    let mut b = db.connect("x").await?;
    a.query_drop("XA START 'a'; UPDATE t SET v = 1 WHERE id = 1").await?;
    b.query_drop("XA START 'b'; UPDATE t SET v = 1 WHERE id = 2").await?;
    let codes = tokio::try_join!(
        code(&mut a, "UPDATE t SET v = 1 WHERE id = 2"),
        code(&mut b, "UPDATE t SET v = 1 WHERE id = 1")
    )?;
    let ((mut victim, lost), (mut survivor, won)) = match codes {
        (1213, 0) => ((a, "a"), (b, "b")),
        (0, 1213) => ((b, "b"), (a, "a")),
        _ => bail!("{codes:?}"),
    };
    for (statement, expected) in [
        ("INSERT INTO t VALUES (9, 9)".to_owned(), 1614),
        ("COMMIT".to_owned(), 1399),
        (format!("XA END '{lost}'"), 1614),
        (format!("XA PREPARE '{lost}'"), 1399),
        (format!("XA ROLLBACK '{lost}'"), 0),
    ] {
        ensure!(code(&mut victim, &statement).await? == expected, "{statement}");
    }

    // A disconnect detaches a prepared branch.
    survivor
        .query_drop(format!("XA END '{won}'; XA COMMIT '{won}' ONE PHASE; SET xa_detach_on_prepare = OFF"))
        .await?;
    prepare(&mut survivor, "attached", "UPDATE t SET v = 1 WHERE id = 3").await?;
    ensure!(code(&mut victim, "XA COMMIT 'attached'").await? == 1397);
    survivor.disconnect().await?;
    until_async("the branch is detached", async || Ok(code(&mut victim, "XA COMMIT 'attached'").await? == 0))
        .await?;
    ensure!(values(&mut victim).await? == [1, 1, 1]);
    Ok(())
}
