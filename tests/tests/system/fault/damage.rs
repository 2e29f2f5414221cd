//! Flipped bits in the data files of two nodes, and of a playground.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_health::checks;
use rutile_tests::cluster::{Cluster, ClusterSpec, sql};
use rutile_tests::process::{Playground, binary, localhost};
use rutile_tests::wait::{eventually, wait_until};

const ROWS: u64 = 200;
const TABLES: [&str; 2] = ["a", "b"];

fn create(table: &str) -> String {
    format!("CREATE TABLE test.{table} (id INT PRIMARY KEY, v VARBINARY(1100))")
}

/// The rows fill about two dozen blocks, which are stored uncompressed because they are mostly random.
fn insert(table: &str) -> String {
    let row = |id: u64| format!("({id}, CONCAT(RANDOM_BYTES(1000), 'row-{id}-of-{table}'))");
    format!("INSERT INTO test.{table} VALUES {}", (0..ROWS).map(row).collect::<Vec<_>>().join(", "))
}

fn count_intact(table: &str) -> String {
    format!("SELECT COUNT(*) FROM test.{table} WHERE SUBSTRING(v, 1001) = CONCAT('row-', id, '-of-{table}')")
}

/// Flips a bit of a table's middle row in each SST file of a data directory that has it.
fn damage_row(data_dir: &Path, table: &str) {
    let marker = format!("row-{}-of-{table}", ROWS / 2);
    let paths =
        std::fs::read_dir(data_dir.join("kv-1/db")).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst")) {
        // A running store may have deleted the file.
        let Ok(file) = File::options().write(true).open(&path) else { continue };
        let data = std::fs::read(&path).unwrap_or_default();
        if let Some(offset) = data.windows(marker.len()).rposition(|bytes| bytes == marker.as_bytes()) {
            file.write_all_at(&[data[offset] ^ 1], offset as u64).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_on_two_nodes_is_found_and_repaired() {
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, ..ClusterSpec::default() }).await;
    for table in TABLES {
        cluster.query(&create(table)).await;
    }
    cluster.split_tables(&["test.a", "test.b"]);
    for table in TABLES {
        cluster.query(&insert(table)).await;
    }
    let data_dir = |node: usize| cluster.dir().join(&cluster.nodes[node].name);
    let has_salvaged = |node: usize| cluster.nodes[node].log().contains("salvaged the store's damaged files");
    // A pass flushes the rows, and the next one finds the damage.
    eventually("both nodes have salvaged their files", || async {
        for (node, table) in TABLES.into_iter().enumerate().filter(|(node, _)| !has_salvaged(*node)) {
            damage_row(&data_dir(node), table);
        }
        cluster.ctl(&["verify"]).ok();
        has_salvaged(0) && has_salvaged(1)
    })
    .await;
    eventually("the cluster has healed", || async {
        assert_eq!(cluster.unexpected_exit(), None);
        cluster.doctor().await.iter().all(|(check, _)| check == checks::DISK_SLOW.name)
    })
    .await;
    assert!((0..2).all(|node| !data_dir(node).join("kv-1/damaged").exists()));

    // Only the repaired replicas are left.
    cluster.nodes[2].kill();
    for table in TABLES {
        eventually("all rows can be read", || async {
            let Ok(mut conn) = sql::connect(cluster.sql_addresses()[0], "").await else { return false };
            let Ok(count) = conn.query_first::<u64, _>(count_intact(table)).await else { return false };
            assert_eq!(count, Some(ROWS));
            true
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_names_the_damaged_table_and_serves_the_other() -> Result<()> {
    let mut playground = Playground::start()?;
    let pd = localhost(playground.ports.pd).to_string();
    // Returns whether the command has succeeded, and its output.
    let rutile = |command: &str, args: &[&str]| -> Result<(bool, String)> {
        let output = Command::new(binary()?).args([command, "--pd", pd.as_str()]).args(args).output()?;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    };
    let mut conn = playground.connect("test").await?;
    for table in TABLES {
        conn.query_drop(create(table)).await?;
        conn.query_drop(insert(table)).await?;
    }
    conn.disconnect().await?;
    playground.stop()?;
    damage_row(playground.data_dir(), "a");
    playground.spawn()?;

    let mut report = String::new();
    wait_until("doctor says how to restore the table", || {
        report = rutile("doctor", &[])?.1;
        Ok(report.contains("Drop these tables"))
    })?;
    ensure!(report.contains("belong to test.a\n"), "{report}");
    let mut conn = playground.connect("test").await?;
    ensure!(conn.query_first(count_intact("b")).await? == Some(ROWS));
    let result = conn.query_drop(count_intact("a")).await;
    ensure!(result.as_ref().is_err_and(|error| error.to_string().contains("damaged file")), "{result:?}");

    conn.query_drop("DROP TABLE test.a").await?;
    let store =
        report.split("forget-damage ").nth(1).and_then(|rest| rest.split('.').next()).unwrap_or_default();
    let (is_forgotten, output) = rutile("ctl", &["store", "forget-damage", store])?;
    ensure!(is_forgotten, "{output}");
    wait_until("the finding has ended", || {
        let (_, output) = rutile("doctor", &["--verify"])?;
        Ok(output.contains("verified") && output.contains("processes checked") && !output.contains("damaged"))
    })
}
