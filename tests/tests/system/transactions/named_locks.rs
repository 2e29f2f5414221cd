//! `GET_LOCK()` across SQL servers and failures.

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{Playground, SqlServer, connect};
use rutile_tests::wait::until_async;
use tokio::task::JoinHandle;

async fn value(conn: &mut Conn, expr: &str) -> Result<Option<u64>> {
    conn.query_first::<Option<u64>, _>(format!("SELECT {expr}")).await?.context("no row")
}

/// Starts to wait for a lock, and returns once `observer`, which is on the same server, sees the wait.
async fn start_waiting(
    mut conn: Conn,
    name: &str,
    observer: &mut Conn,
) -> Result<JoinHandle<(Conn, Result<Option<u64>>)>> {
    let id = conn.id();
    let expr = format!("GET_LOCK('{name}', 100)");
    let task = tokio::spawn(async move {
        let result = value(&mut conn, &expr).await;
        (conn, result)
    });
    let waits =
        format!("COUNT(*) FROM information_schema.processlist WHERE id = {id} AND state = 'User lock'");
    until_async("the session waits", async || Ok(value(observer, &waits).await? == Some(1))).await?;
    Ok(task)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn named_lock_survives_the_loss_of_its_leader() -> Result<()> {
    let mut cluster = Cluster::with_stores(3)?;
    cluster.add_sql()?;
    cluster.add_sql()?;
    let mut a = connect(cluster.sql[0].port, "").await?;
    let mut b = connect(cluster.sql[1].port, "").await?;
    let mut observer = connect(cluster.sql[1].port, "").await?;
    ensure!(value(&mut a, "GET_LOCK('cron', 0)").await? == Some(1));
    ensure!(value(&mut b, "GET_LOCK('other', 0)").await? == Some(1));

    let leader = cluster.region_of("mlockqcron")?.leader.context("no leader")?;
    cluster[cluster.store_process(leader).await.context("no such store")?].kill();
    ensure!(value(&mut b, "GET_LOCK('cron', 0)").await? == Some(0), "the lock has two holders");
    ensure!(value(&mut b, "IS_USED_LOCK('cron')").await? == Some(u64::from(a.id())));

    // Exactly one of two sessions that wait for each other fails, and the other gets its lock afterwards.
    let second = start_waiting(b, "cron", &mut observer).await?;
    let first = tokio::spawn(async move {
        let result = value(&mut a, "GET_LOCK('other', 100)").await;
        (a, result)
    });
    let (ended, _, others) = futures::future::select_all([first, second]).await;
    let (victim, result) = ended?;
    ensure!(format!("{result:?}").contains("3058"), "{result:?}");
    victim.disconnect().await?;
    let (mut survivor, result) = others.into_iter().next().context("no survivor")?.await?;
    ensure!(result? == Some(1));
    ensure!(value(&mut survivor, "RELEASE_ALL_LOCKS()").await? == Some(2));
    ensure!(value(&mut observer, "IS_FREE_LOCK('cron') + IS_FREE_LOCK('other')").await? == Some(2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_server_loses_its_named_locks_and_their_sessions() -> Result<()> {
    let db = Playground::start()?;
    let server = SqlServer::start(&db)?;
    let mut holder = connect(server.port, "").await?;
    let mut bystander = connect(server.port, "").await?;
    let mut other = db.connect("").await?;
    let mut observer = db.connect("").await?;
    ensure!(value(&mut holder, "GET_LOCK('job', 0)").await? == Some(1));

    // A waiter that is killed leaves the queue.
    let killed = db.connect("").await?;
    let id = killed.id();
    let killed = start_waiting(killed, "job", &mut observer).await?;
    observer.query_drop(format!("KILL QUERY {id}")).await?;
    let (_killed, result) = killed.await?;
    ensure!(result?.is_none());

    server.signal(Signal::SIGSTOP)?;
    let granted = value(&mut other, "GET_LOCK('job', 100)").await;
    server.signal(Signal::SIGCONT)?;
    ensure!(granted? == Some(1));
    ensure!(holder.query_drop("SELECT 1").await.is_err(), "the former holder is still connected");
    ensure!(value(&mut bystander, "GET_LOCK('job', 0)").await? == Some(0));
    other.disconnect().await?;
    ensure!(value(&mut bystander, "GET_LOCK('job', 100)").await? == Some(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_holder_changes_no_schema() -> Result<()> {
    const TABLES: &str = "COUNT(*) FROM information_schema.tables WHERE table_schema = 'd'";
    let db = Playground::start()?;
    let server = SqlServer::start(&db)?;
    let mut holder = connect(server.port, "").await?;
    let mut other = db.connect("").await?;
    holder.query_drop("CREATE DATABASE d; DO GET_LOCK('migration', 0)").await?;
    let migration = tokio::spawn(async move {
        for table in 0.. {
            if holder.query_drop(format!("CREATE TABLE d.t{table} (a INT)")).await.is_err() {
                break;
            }
        }
    });
    until_async("the migration runs", async || Ok(value(&mut other, TABLES).await? > Some(2))).await?;

    server.signal(Signal::SIGSTOP)?;
    // A server's own schema change brings its view of the schema up to date.
    let takeover = other.query_drop("DO GET_LOCK('migration', 100); CREATE DATABASE earlier").await;
    let before = value(&mut other, TABLES).await;
    server.signal(Signal::SIGCONT)?;
    takeover?;
    migration.await?;
    other.query_drop("CREATE DATABASE later").await?;
    ensure!(value(&mut other, TABLES).await? == before?, "the former holder created a table");
    Ok(())
}
