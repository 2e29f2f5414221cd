//! Locks that must protect a commit until it takes effect, while a proxy holds that commit.

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_proto::reserved::TABLES;
use rutile_tests::cluster::Cluster;
use rutile_tests::commit_gate::CommitGate;
use rutile_tests::ports;
use rutile_tests::process::connect;
use rutile_tests::wait::TIMEOUT;

/// Every catalog change writes this key.
const SCHEMA_VERSION_KEY: &[u8] = b"m/v";
/// The number of rows of a bulk load, which begins after 16,384.
const LOADED_ROWS: u64 = 20_000;

/// Starts a store behind a gate, and two SQL servers.
fn start() -> Result<(Cluster, CommitGate)> {
    let [gate_port] = ports::free()?;
    let mut cluster = Cluster::start()?;
    cluster.add_store(|_| gate_port)?;
    let gate = CommitGate::spawn(gate_port, cluster.stores[0].port)?;
    cluster.add_sql()?;
    cluster.add_sql()?;
    Ok((cluster, gate))
}

async fn number(conn: &mut Conn, query: &str) -> Result<u64> {
    conn.query_first(query).await?.context("no row")
}

fn error_code(result: &mysql_async::Result<()>) -> Option<u16> {
    match result {
        Err(mysql_async::Error::Server(error)) => Some(error.code),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_holder_commits_nothing_after_its_lock_is_released() -> Result<()> {
    const READ: &str = "SELECT v FROM t WHERE id = 1";
    let (cluster, gate) = start()?;
    let mut holder = connect(cluster.sql[0].port, "test").await?;
    holder
        .query_drop("CREATE TABLE t (id INT PRIMARY KEY, v INT); CREATE TABLE log (id INT PRIMARY KEY)")
        .await?;
    holder.query_drop("INSERT INTO t VALUES (1, 0)").await?;
    cluster.split_tables(&["test.t", "test.log"]);
    let mut successor = connect(cluster.sql[1].port, "test").await?;
    let mut reader = connect(cluster.sql[1].port, "test").await?;

    // So many keys in two regions need a two-phase commit, whose primary key is the row of `t`.
    let rows: Vec<String> = (0..300).map(|id| format!("({id})")).collect();
    holder.query_drop("DO GET_LOCK('job', 0); BEGIN; UPDATE t SET v = 1 WHERE id = 1").await?;
    holder.query_drop(format!("INSERT INTO log VALUES {}", rows.join(","))).await?;
    let mut commits = gate.hold_second_phase(|key| key.starts_with(TABLES));
    let committing = tokio::spawn(async move { holder.query_drop("COMMIT").await });
    let held = tokio::time::timeout(TIMEOUT, commits.next()).await?;
    drop(commits);
    cluster.sql[0].signal(Signal::SIGSTOP)?;

    ensure!(number(&mut successor, "SELECT GET_LOCK('job', 100)").await? == 1);
    // This session holds no lock, so its read takes no timestamp until it meets the primary lock.
    ensure!(number(&mut reader, READ).await? == 0);
    drop(held);
    cluster.sql[0].signal(Signal::SIGCONT)?;
    ensure!(committing.await?.is_err(), "the former holder has committed");
    ensure!(number(&mut successor, READ).await? == 0);
    ensure!(number(&mut successor, "SELECT COUNT(*) FROM log").await? == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_load_keeps_its_parents_until_it_is_published() -> Result<()> {
    let (cluster, gate) = start()?;
    let mut conn = connect(cluster.sql[0].port, "test").await?;
    conn.query_drop("CREATE TABLE parent (id INT PRIMARY KEY); INSERT INTO parent VALUES (7)").await?;
    // Only the row with the id `child` has a parent.
    let values = |child: u64| {
        let row = |id: u64| if id == child { format!("({id}, 7)") } else { format!("({id}, NULL)") };
        (0..LOADED_ROWS).map(row).collect::<Vec<_>>().join(",")
    };
    conn.query_drop(format!(
        "CREATE TABLE source (id INT, parent INT); INSERT INTO source VALUES {}",
        values(0)
    ))
    .await?;
    let mut deleter = connect(cluster.sql[1].port, "test").await?;
    deleter.query_drop("SET innodb_lock_wait_timeout = 1, lock_wait_timeout = 1").await?;
    // A bulk load changes the catalog when it begins, and again when it publishes its rows. The last column
    // is the first of these changes at which the load has inserted the child.
    let cases = [
        ("first row", format!("INSERT INTO child VALUES {}", values(0)), 1),
        ("last row", format!("INSERT INTO child VALUES {}", values(LOADED_ROWS - 1)), 2),
        ("IGNORE", format!("INSERT IGNORE INTO child VALUES {}", values(0)), 1),
        ("query", "INSERT INTO child SELECT * FROM source".to_owned(), 1),
    ];
    for (name, insert, first_change) in cases {
        conn.query_drop("CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id))")
            .await?;
        let mut loader = connect(cluster.sql[0].port, "test").await?;
        let mut changes = gate.hold(|key| key == SCHEMA_VERSION_KEY);
        let mut loading = tokio::spawn(async move { loader.query_drop(insert).await });
        let mut change_count = 0;
        let loaded = loop {
            let _held = tokio::select! {
                loaded = &mut loading => break loaded?,
                held = changes.next() => held,
            };
            change_count += 1;
            if change_count >= first_change {
                let deleted = deleter.query_drop("DELETE FROM parent WHERE id = 7").await;
                // After the publication, the child itself protects the parent.
                ensure!(
                    matches!(error_code(&deleted), Some(1205 | 1451)),
                    "{name}, change {change_count}: {deleted:?}"
                );
            }
        };
        drop(changes);
        loaded.context(name)?;
        ensure!(change_count >= 2, "{name}: the statement was no bulk load");
        ensure!(number(&mut conn, "SELECT COUNT(*) FROM child").await? == LOADED_ROWS);
        ensure!(
            number(&mut conn, "SELECT COUNT(*) FROM child JOIN parent ON parent = parent.id").await? == 1
        );
        conn.query_drop("DROP TABLE child").await?;
    }
    Ok(())
}
