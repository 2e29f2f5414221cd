//! The round trips of statements on three nodes, as the statement summary counts them.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, connect};
use rutile_tests::wait::{eventually, until_async, wait_until};

/// A cold cache, an expired lease or a lagging replica only adds round trips, so the best try counts.
const TRIES: usize = 20;
const SCHEMA: &str = "CREATE TABLE shop_account (id INT PRIMARY KEY, email INT UNIQUE, balance INT); \
    CREATE TABLE shop_purchase (id INT PRIMARY KEY, code INT UNIQUE, account INT, \
    FOREIGN KEY (account) REFERENCES shop_account (id)); \
    INSERT INTO shop_account VALUES (0, 0, 0), (1, 1, 0), (2, 2, 0), (3, 3, 0), (4, 4, 0), (5, 5, 0), (6, 6, 0), (7, 7, 0)";
const TABLES: [&str; 2] = ["test.shop_account", "test.shop_purchase"];
const BY_UNIQUE_KEY: &str = "SELECT * FROM shop_account WHERE email = 3";

/// Returns the round trips of all statements so far that name one of the tables.
async fn total(conn: &mut Conn) -> Result<u64> {
    let sum = "SELECT CAST(IFNULL(SUM(sum_round_trips), 0) AS UNSIGNED) \
               FROM performance_schema.events_statements_summary_by_digest WHERE digest_text LIKE '%shop%'";
    conn.query_first(sum).await?.context("no sum")
}

/// Returns the fewest round trips that the statements take together.
async fn fewest(conn: &mut Conn, statements: &str) -> Result<u64> {
    let mut fewest = u64::MAX;
    for _ in 0..TRIES {
        let before = total(conn).await?;
        for statement in statements.split(';') {
            conn.query_drop(statement).await?;
        }
        fewest = fewest.min(total(conn).await? - before);
    }
    Ok(fewest)
}

/// Returns the index and the store of the node that leads PD.
fn pd_leader(cluster: &Cluster) -> Result<(usize, u64)> {
    let nodes = cluster.ctl(&["nodes"])?;
    let line = nodes.lines().skip(1).find(|line| line.split('\t').nth(4) == Some("leader"));
    let line = line.context("PD has no leader")?;
    let index = cluster.nodes.iter().position(|node| line.contains(&format!("\t{}\t", node.address)));
    Ok((index.context("unknown node")?, line.split('\t').nth(3).context("no store")?.parse()?))
}

/// Starts three nodes, one of which leads PD and both tables. Returns a connection to that node and one to
/// another.
async fn start() -> Result<(Cluster, Conn, Conn)> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    let addresses = cluster.sql_addresses();
    wait_until("every node has all replicas", || {
        let has_learners = (cluster.ctl(&["nodes"])? + &cluster.ctl(&["regions"])?).contains("learner");
        Ok(!has_learners && cluster.regions()?.iter().all(|region| region.stores.len() == 3))
    })?;
    for scheduler in ["balance-leader", "leader-affinity"] {
        cluster.ctl(&["scheduler", "off", scheduler])?;
    }
    for address in &addresses {
        let port = address.port();
        eventually("the node serves SQL", || async move { connect(port, "test").await.is_ok() }).await;
    }
    cluster.connect("test").await?.query_drop(SCHEMA).await?;
    cluster.split_tables(&TABLES);
    let (index, store) = pd_leader(&cluster)?;
    for table in TABLES {
        cluster.transfer_leader(cluster.region_of_table(table)?.id, store)?;
    }
    let mut leader = connect(addresses[index].port(), "test").await?;
    let mut other = connect(addresses[(index + 1) % 3].port(), "test").await?;
    for conn in [&mut leader, &mut other] {
        conn.query_drop("SET rutile_local_monitoring = ON").await?;
    }
    Ok((cluster, leader, other))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_take_few_round_trips() -> Result<()> {
    let (_cluster, mut leader, mut other) = start().await?;
    let reads: Vec<String> = (0..8).map(|id| format!("SELECT * FROM shop_account WHERE id = {id}")).collect();
    let reads = format!("BEGIN;{};COMMIT", reads.join(";"));
    let insert = "BEGIN;INSERT INTO shop_purchase VALUES (1, 1, 1);ROLLBACK";
    // Each may need a timestamp and one request. Later reads may overtake the read index once.
    for (statements, count_max) in [(BY_UNIQUE_KEY, 2), (reads.as_str(), 3), (insert, 2)] {
        let count = fewest(&mut other, statements).await?;
        ensure!((1..=count_max).contains(&count), "{count} round trips: {statements}");
    }
    // The coprocessor's requests come from tasks of their own.
    let scan = "SELECT SUM(balance) FROM shop_account";
    ensure!(fewest(&mut other, scan).await? >= 2);
    for statements in [BY_UNIQUE_KEY, reads.as_str(), scan] {
        let count = fewest(&mut leader, statements).await?;
        ensure!(count == 0, "{count} round trips on the leader: {statements}");
    }
    other.query_drop("SET rutile_replica_read = 'leader'").await?;
    ensure!(fewest(&mut other, &reads).await? >= 8);

    let plan: Vec<Row> = other.query(format!("EXPLAIN ANALYZE FORMAT=ROW {BY_UNIQUE_KEY}")).await?;
    let cells: Vec<String> = (0..plan[0].len()).filter_map(|at| plan[0].get::<String, _>(at)).collect();
    let root = cells.join("|");
    ensure!(root.contains("round trips:") && !root.contains("round trips:0"), "{root}");

    other.query_drop("SET GLOBAL log_output = 'TABLE', GLOBAL slow_query_log = ON").await?;
    other.query_drop("SET long_query_time = 0").await?;
    until_async("the slow log has the round trips", async || {
        other.query_drop(BY_UNIQUE_KEY).await?;
        let logged =
            "SELECT COUNT(*) FROM information_schema.slow_query WHERE Round_trips > 0 AND Query LIKE '%= 3'";
        Ok(other.query_first::<u64, _>(logged).await? > Some(0))
    })
    .await
}

/// Prints the figures of "Gains of the lock shortcuts" in `docs/internals/transactions.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_lock_shortcut_saves_a_tenth_of_the_round_trips() -> Result<()> {
    let (_cluster, _, mut conn) = start().await?;
    let by_key = "UPDATE shop_account SET balance = balance + 1 WHERE id = 3";
    let by_range = "UPDATE shop_account SET balance = balance + 1 WHERE id < 8";
    let in_transaction = |statement: &str| format!("BEGIN;{statement};ROLLBACK");
    let rows: Vec<String> = (0..8).map(|id| format!("({id}, {id}, {id})")).collect();
    let work = [
        ("optimistic_writes", by_key.to_owned()),
        ("early_reads", by_key.to_owned()),
        ("deferred_locks", by_range.to_owned()),
        ("tentative_writes", in_transaction(by_range)),
        (
            "speculative_locks",
            in_transaction(&format!("INSERT INTO shop_purchase VALUES {}", rows.join(","))),
        ),
        ("predicted_locks", in_transaction("UPDATE shop_account SET email = 30 WHERE email = 3")),
    ];
    for (switch, statements) in work {
        conn.query_drop(format!("SET rutile_fast_paths = '{switch}=off'")).await?;
        let without = fewest(&mut conn, &statements).await?;
        conn.query_drop(format!("SET rutile_fast_paths = '{switch}=on'")).await?;
        let with = fewest(&mut conn, &statements).await?;
        println!("{switch}: {without} round trips without it, {with} with it");
        ensure!(
            with * 10 <= without * 9 && with > 0,
            "{switch}: {without} round trips without it, {with} with it"
        );
    }
    Ok(())
}
