//! Scheduling by load: regions split, spread and merge again, and `rutile doctor` names what cannot be
//! spread.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, binary, connect};
use rutile_tests::wait::wait_until;
use tokio::task::JoinHandle;

use super::nodes::{query, wait_for_replicas, wait_for_voters};

const CLIENTS: u64 = 4;

/// Starts clients that take turns on all nodes. `statement` gets a number that no other call gets.
async fn start_clients(
    cluster: &Cluster,
    statement: fn(u64) -> String,
) -> Result<Vec<JoinHandle<Result<()>>>> {
    let mut clients = Vec::new();
    for client in 0..CLIENTS {
        let mut conns = Vec::new();
        for address in cluster.sql_addresses() {
            conns.push(connect(address.port(), "test").await?);
        }
        clients.push(tokio::spawn(async move {
            for round in 0..u64::MAX {
                conns[round as usize % 3].query_drop(statement(round * CLIENTS + client)).await?;
            }
            anyhow::Ok(())
        }));
    }
    Ok(clients)
}

async fn stop_clients(clients: Vec<JoinHandle<Result<()>>>) -> Result<()> {
    for client in clients {
        ensure!(!client.is_finished(), "a statement failed: {:?}", client.await);
        client.abort();
    }
    Ok(())
}

/// Returns the store of the leader of each of a table's regions.
pub(super) fn leaders(cluster: &Cluster, table: &str) -> Result<Vec<String>> {
    let regions = cluster.ctl(&["region", "table", table])?;
    let stores = regions.lines().skip(1).filter_map(|line| line.split('\t').nth(4)?.rsplit('@').next());
    Ok(stores.map(str::to_owned).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_table_is_spread_and_merged_and_ascending_keys_are_named() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "[load-split]\nkeys-per-second = 100\nwindow = '3s'\n")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    query(&cluster, 0, "CREATE TABLE test.t (id INT PRIMARY KEY, n INT)").await?;
    query(&cluster, 0, "CREATE TABLE test.log (id BIGINT PRIMARY KEY AUTO_INCREMENT, n INT)").await?;
    let rows =
        "WITH RECURSIVE r AS (SELECT 0 n UNION ALL SELECT n + 1 FROM r WHERE n < 999) SELECT n, 0 FROM r";
    query(&cluster, 0, &format!("INSERT INTO test.t {rows}")).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    for (name, value) in [("hot-load-min", "100"), ("split-merge-interval", "1s")] {
        wait_until("the setting is changed", || cluster.ctl(&["config", "set", name, value]).map(|_| true))?;
    }

    // No two clients update the same block of rows.
    let update =
        |n: u64| format!("UPDATE t SET n = n + 1 WHERE id BETWEEN {0} AND {0} + 9", n * 37 % 100 * 10);
    let clients = start_clients(&cluster, update).await?;
    wait_until("several stores lead the table", || {
        Ok(BTreeSet::from_iter(leaders(&cluster, "test.t")?).len() > 1)
    })?;
    stop_clients(clients).await?;
    wait_until("the table is merged", || Ok(leaders(&cluster, "test.t")?.len() == 1))?;

    let clients =
        start_clients(&cluster, |_| format!("INSERT INTO log (n) VALUES {}", ["(1)"; 20].join(","))).await?;
    wait_until("doctor names the table and the remedy", || {
        let mut doctor = Command::new(binary()?);
        let output = doctor.args(["doctor", "--pd", &cluster.pd_endpoints().join(",")]).output()?;
        let report = String::from_utf8(output.stdout)?;
        Ok(report.lines().any(|line| line.contains("test.log is hot") && line.contains("AUTO_RANDOM")))
    })?;
    ensure!(leaders(&cluster, "test.log")?.len() == 1);
    stop_clients(clients).await
}
