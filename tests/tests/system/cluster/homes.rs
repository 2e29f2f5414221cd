//! Each database lives together on its home node, which follows the clients, with its AUTO_INCREMENT counters.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{ChangeUserOpts, Conn, Row};
use rutile_tests::cluster::{Cluster, Role};
use rutile_tests::process::{ServerProcess, connect};
use rutile_tests::proxy::Proxy;
use rutile_tests::tools;
use rutile_tests::wait::{until_async, wait_until};
use tokio::task::JoinHandle;

use super::load::leaders;
use super::nodes::{query, wait_for_replicas, wait_for_voters};
use crate::operations::readiness::http_status;

const DATABASES: [&str; 3] = ["red", "green", "blue"];

async fn start() -> Result<Cluster> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    for database in DATABASES {
        query(&cluster, 0, &format!("CREATE DATABASE {database}")).await?;
    }
    // The tables of the databases alternate in the key space.
    for table in ["t", "u"] {
        for database in DATABASES {
            let create = format!("CREATE TABLE {database}.{table} (id BIGINT PRIMARY KEY AUTO_INCREMENT)");
            query(&cluster, 0, &create).await?;
        }
    }
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    Ok(cluster)
}

async fn connect_to(cluster: &Cluster, node: usize, database: &str) -> Result<Conn> {
    connect(cluster.sql_addresses()[node].port(), database).await
}

/// Returns the nodes that call themselves the home of a database.
fn claimants(cluster: &Cluster, database: &str) -> Vec<usize> {
    let claims = |(index, node)| {
        let status =
            http_status(cluster.status_address(node).port(), &format!("/preferred?database={database}"));
        status.is_ok_and(|status| status == 200).then_some(index)
    };
    cluster.with_role(Role::Sql).enumerate().filter_map(claims).collect()
}

/// Waits until a database follows its clients on `node`, which then leads its regions.
async fn wait_for_home(cluster: &Cluster, database: &str, node: usize) -> Result<()> {
    let mut conn = connect_to(cluster, node, "").await?;
    let home = format!(
        "SELECT store_id FROM information_schema.rutile_database_homes \
         WHERE schema_name = '{database}' AND reason = 'clients' AND sql_address LIKE CONCAT('%:', @@port)"
    );
    until_async("the database is at home", async || {
        let Some(store) = conn.query_first::<String, _>(&home).await? else { return Ok(false) };
        let mut stores = BTreeSet::from_iter(leaders(cluster, &format!("{database}.t"))?);
        stores.extend(leaders(cluster, &format!("{database}.u"))?);
        Ok(stores == BTreeSet::from([store]) && claimants(cluster, database) == [node])
    })
    .await
}

/// Inserts rows through one node, and checks that each id exceeds all that were acknowledged before.
async fn start_client(
    cluster: &Cluster,
    node: usize,
    database: &str,
    last_id: &Arc<AtomicU64>,
) -> Result<JoinHandle<Result<()>>> {
    let mut conn = connect_to(cluster, node, database).await?;
    let last_id = Arc::clone(last_id);
    Ok(tokio::spawn(async move {
        loop {
            let before = last_id.load(Ordering::SeqCst);
            conn.query_drop("INSERT INTO t VALUES (NULL)").await?;
            let id = conn.last_insert_id().context("no id")?;
            ensure!(id > before, "id {id} follows {before}");
            last_id.fetch_max(id, Ordering::SeqCst);
            conn.query_drop("SELECT * FROM u WHERE id = 1").await?;
        }
    }))
}

async fn stop_client(client: JoinHandle<Result<()>>) -> Result<()> {
    ensure!(!client.is_finished(), "a client failed: {:?}", client.await);
    client.abort();
    Ok(())
}

/// Returns how often a node has called another node's counter.
fn remote_batches(cluster: &Cluster, node: usize) -> Result<u64> {
    let address = cluster.status_address(cluster.with_role(Role::Sql).nth(node).context("no node")?);
    let metrics = tools::run(Command::new("curl").args([
        "-sS",
        "--noproxy",
        "*",
        &format!("http://{address}/metrics"),
    ]))?;
    let count = metrics.lines().find_map(|line| line.strip_prefix("rutile_sql_auto_increment_calls_total "));
    Ok(count.context("no such metric")?.parse()?)
}

/// Waits until a node's client inserts a hundred rows without calling another node for its ids.
async fn wait_for_counter(cluster: &Cluster, node: usize, last_id: &AtomicU64) -> Result<()> {
    until_async("the counter is at home", async || {
        let calls = remote_batches(cluster, node)?;
        let first = last_id.load(Ordering::SeqCst);
        wait_until("the client inserts", || Ok(last_id.load(Ordering::SeqCst) > first + 100))?;
        Ok(remote_batches(cluster, node)? == calls)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_and_their_counters_follow_their_clients() -> Result<()> {
    let cluster = start().await?;
    let last_ids = DATABASES.map(|_| Arc::new(AtomicU64::new(0)));
    let mut clients = Vec::new();
    for (node, database) in DATABASES.into_iter().enumerate() {
        clients.push(start_client(&cluster, node, database, &last_ids[node]).await?);
    }
    for (node, database) in DATABASES.into_iter().enumerate() {
        wait_for_home(&cluster, database, node).await?;
        wait_for_counter(&cluster, node, &last_ids[node]).await?;
    }
    let gaps = "SELECT (SELECT MAX(id) - COUNT(*) FROM red.t) + (SELECT MAX(id) - COUNT(*) FROM green.t) \
                + (SELECT MAX(id) - COUNT(*) FROM blue.t)";
    let mut conn = connect_to(&cluster, 0, "").await?;
    ensure!(conn.query_first(gaps).await? == Some(0), "a transfer has skipped ids");

    // The answers neither tell which databases exist, nor count as a load balancer's request for one node.
    ensure!(claimants(&cluster, "missing").len() == 1);
    ensure!(cluster.ctl(&["node", "preferred"])?.contains("not gathered"));
    conn.query_drop("CREATE USER guest; GRANT SELECT ON green.* TO guest").await?;
    conn.change_user(ChangeUserOpts::new().with_user(Some("guest".into()))).await?;
    let visible: Vec<String> =
        conn.query("SELECT schema_name FROM information_schema.rutile_database_homes").await?;
    ensure!(visible == ["green"], "{visible:?}");

    // The home of a database fails, and its clients go to another node.
    stop_client(clients.remove(2)).await?;
    cluster.nodes[2].kill();
    let names = ["blue", "missing", "absent", "unknown"];
    wait_until("every name has a home", || {
        Ok(names.iter().all(|name| claimants(&cluster, name).len() == 1))
    })?;
    clients.push(start_client(&cluster, 1, "blue", &last_ids[2]).await?);
    wait_for_home(&cluster, "blue", 1).await?;
    wait_for_counter(&cluster, 1, &last_ids[2]).await?;
    for client in clients {
        stop_client(client).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equally_numbered_partitions_follow_their_clients() -> Result<()> {
    let cluster = start().await?;
    for table in ["x", "y"] {
        let create =
            format!("CREATE TABLE red.{table} (id INT PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 3");
        query(&cluster, 0, &create).await?;
    }
    // Each node uses its partitions in another way.
    let statements = [
        "SELECT * FROM x WHERE id = 0; SELECT * FROM y WHERE id IN (0, 3)",
        "SELECT * FROM x PARTITION (p1); DELETE FROM y WHERE id = 1",
        "BEGIN; INSERT INTO x VALUES (2); INSERT INTO y VALUES (2); ROLLBACK",
    ];
    let mut clients = Vec::new();
    for (node, statements) in statements.into_iter().enumerate() {
        let mut conn = connect_to(&cluster, node, "red").await?;
        clients.push(tokio::spawn(async move {
            loop {
                conn.query_drop(statements).await?;
            }
        }));
    }
    let mut conn = connect_to(&cluster, 0, "red").await?;
    let mut leaders_of = async |table: &str| {
        let regions: Vec<Row> = conn.query(format!("SHOW TABLE {table} REGIONS")).await?;
        anyhow::Ok(Vec::from_iter(regions.iter().filter_map(|row| row.get::<u64, _>("LEADER_STORE_ID"))))
    };
    until_async("each node leads one partition of both tables", async || {
        let stores = leaders_of("x").await?;
        Ok(BTreeSet::from_iter(&stores).len() == 3 && stores == leaders_of("y").await?)
    })
    .await?;
    for client in clients {
        stop_client(client).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxied_session_follows_the_home_of_its_database() -> Result<()> {
    let cluster = start().await?;
    let proxy = Proxy::start(&cluster.sql_addresses()[..1], &[])?;
    query(&cluster, 0, "SET GLOBAL rutile_proxy_routing = home").await?;
    let mut conn = connect(proxy.port(), "red").await?;
    let last_id = Arc::new(AtomicU64::new(0));
    for node in [1, 2] {
        let client = start_client(&cluster, node, "red", &last_id).await?;
        wait_for_home(&cluster, "red", node).await?;
        let home = cluster.sql_addresses()[node];
        // The proxy counts a session on its target as soon as a move begins, and a move can time out.
        until_async("the idle session has moved", async || {
            Ok(proxy.ready_nodes()?.contains(&(home.to_string(), 1))
                && conn.query_first("SELECT @@port").await? == Some(home.port()))
        })
        .await?;
        stop_client(client).await?;
    }
    proxy.check()
}
