//! `rutile migrate`: tables that are bulk-loaded in ranges, and published once.

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;
use serde_json::Value;

use super::machines::{Shell, expect_failure, sql};
use super::migrate::{create_mover, migrate, start_arguments, start_mariadb, wait_until_equal};
use super::migrate_repair::expect_equal;

const TABLES: [&str; 3] = ["item", "part", "unclustered"];
const SCHEMA: &str = "CREATE DATABASE d; USE d;
    CREATE TABLE item (id INT AUTO_INCREMENT PRIMARY KEY, code INT UNIQUE, v INT, name VARCHAR(30), KEY (v), FULLTEXT (name));
    CREATE TABLE part (id INT PRIMARY KEY, v INT, UNIQUE (v, id)) PARTITION BY HASH (id) PARTITIONS 3;
    CREATE TABLE unclustered (name VARCHAR(10) NOT NULL UNIQUE, code INT UNIQUE);
    INSERT INTO item SELECT seq, NULLIF(seq, seq DIV 9 * 9), seq % 7, CONCAT('word', seq % 100) FROM seq_1_to_20000;
    INSERT INTO part SELECT seq, seq % 5 FROM seq_1_to_500;
    INSERT INTO unclustered SELECT seq, seq FROM seq_1_to_500";
/// Changes rows on both sides of the boundary. An entry of an unfinished range then belongs to no row.
const CHANGES: &str = "UPDATE d.item SET v = v + 1, code = -code WHERE id < 4000;
    DELETE FROM d.item WHERE (id + v) % 11 = 0 AND id < 4000";

fn copied_rows(shell: &Shell, port: u16) -> Result<u64> {
    let status: Value = serde_json::from_str(&migrate(shell, port, "status --json")?)?;
    Ok(status["report"]["copied_rows"].as_u64().unwrap_or_default())
}

/// Stops a copy until that has interrupted a range between its first file and its last.
fn interrupt_a_range(shell: &Shell, from: u16, db: &Playground) -> Result<()> {
    let to = db.ports.sql;
    wait_until("an unfinished range is rolled back", || {
        let before = copied_rows(shell, to)?;
        wait_until("the copy goes on", || Ok(copied_rows(shell, to)? > before))?;
        sql(to, "STOP REPLICA")?;
        let has_rolled_back = db.log().contains("rolled back unfinished ranges");
        if !has_rolled_back {
            sql(from, CHANGES)?;
            sql(to, "START REPLICA")?;
        }
        Ok(has_rolled_back)
    })?;
    sql(from, CHANGES).map(drop)
}

#[test]
fn interrupted_ranges_reach_readers_the_binlog_and_backups_at_once() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let db = Playground::start()?;
    let standby = Playground::start()?;
    let (from, to) = (server.port, db.ports.sql);
    let url = format!("file://{}", shell.path("log"));
    sql(to, &format!("SET GLOBAL rutile_binlog = ON; BACKUP DATABASE * TO '{url}' CONTINUOUS"))?;
    create_mover(from)?;
    create_mover(to)?;
    migrate(
        &shell,
        standby.ports.sql,
        &format!("start --source mysql://mover@127.0.0.1:{to} --no-accounts"),
    )?;
    sql(from, SCHEMA)?;

    // With ranges this small, the copy spends nearly all its time on ingestion.
    let start = format!("start --source mysql://mover@127.0.0.1:{from}/d --ignore-lower-case-table-names");
    migrate(&shell, to, &format!("{start} --range-rows 2 --detach"))?;
    interrupt_a_range(&shell, from, &db)?;
    let during = sql(to, "SELECT NOW(3)")?;
    for statement in
        ["SELECT * FROM d.item WHERE id = 1", "ALTER TABLE d.item ADD c INT", "RENAME TABLE d.item TO d.t"]
    {
        let result = sql(to, &format!("ADMIN ALLOW REPLICA WRITES; {statement}"));
        expect_failure(result, "until its copy is complete")?;
    }
    expect_failure(sql(to, "ADMIN PUBLISH REPLICA TABLE d.item"), "only the replication job")?;

    let runtime = tokio::runtime::Runtime::new()?;
    let mut early = runtime.block_on(db.connect(""))?;
    runtime.block_on(early.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT"))?;
    migrate(&shell, to, "start --range-rows 3000")?;
    let count = runtime.block_on(early.query_drop("SELECT COUNT(*) FROM d.item"));
    ensure!(
        count.is_err_and(|error| error.to_string().contains("1412")),
        "the snapshot has a part of the rows"
    );
    runtime.block_on(early.disconnect())?;
    expect_equal(from, to, &TABLES)?;
    expect_failure(sql(to, &format!("SELECT * FROM d.item AS OF TIMESTAMP '{during}'")), "ERROR 1146")?;
    sql(from, "INSERT INTO d.item (name) VALUES ('last')")?;
    wait_until_equal(from, standby.ports.sql, "SELECT id FROM d.item WHERE name = 'last'")?;
    expect_equal(from, standby.ports.sql, &TABLES)?;

    let after = sql(to, "SELECT NOW(3)")?;
    let passed = format!("SHOW BACKUPS WHERE State = 'continuous' AND Until_UTC > '{after}'");
    wait_until("the backup has caught up", || Ok(!sql(to, &passed)?.is_empty()))?;
    sql(to, &format!("RESTORE DATABASE d AS early FROM '{url}' AS OF TIMESTAMP '{during}'"))?;
    expect_failure(sql(to, "SELECT * FROM early.item"), "'early.item' doesn't exist")?;
    sql(to, &format!("RESTORE DATABASE d AS restored FROM '{url}' AS OF TIMESTAMP '{after}'"))?;
    for table in TABLES {
        let restored = sql(to, &format!("SELECT * FROM restored.{table} ORDER BY 1, 2"))?;
        ensure!(restored == sql(from, &format!("SELECT * FROM d.{table} ORDER BY 1, 2"))?, "{table} differs");
        sql(to, &format!("ADMIN CHECK TABLE d.{table}; ADMIN CHECK TABLE restored.{table}"))?;
    }
    migrate(&shell, to, "discard")?;
    let id: u64 = sql(to, "INSERT INTO d.item () VALUES (); SELECT LAST_INSERT_ID()")?.parse()?;
    ensure!(id > 20_001, "{id}");
    Ok(())
}

/// Each range adds a file to every secondary index, so small ones cost many compactions.
#[test]
fn bulk_loads_have_larger_ranges_than_transactions() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let db = Playground::start()?;
    let (from, to) = (server.port, db.ports.sql);
    create_mover(from)?;
    // By these statistics a row has 1 MiB, so transactions would take 40 ranges. Renaming loads them.
    sql(
        from,
        "CREATE DATABASE d; USE d; CREATE TABLE u (id INT PRIMARY KEY, v INT) STATS_AUTO_RECALC = 0;
         INSERT INTO u SELECT seq, seq FROM seq_1_to_640;
         UPDATE mysql.innodb_table_stats SET n_rows = 640, clustered_index_size = 640 * 64 WHERE table_name = 'u';
         RENAME TABLE u TO t",
    )?;
    let start = format!("start --source mysql://mover@127.0.0.1:{from}/d --ignore-lower-case-table-names");
    migrate(&shell, to, &start)?;
    let ranges = "SELECT variable_value FROM information_schema.global_status \
        WHERE variable_name = 'Com_rollback_to_savepoint'";
    let ranges: u64 = sql(from, ranges)?.parse()?;
    ensure!((2..20).contains(&ranges), "{ranges} ranges");
    expect_equal(from, to, &["t"])
}

#[test]
fn unique_keys_hold_across_ranges() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = start_mariadb(&shell)?;
    let db = Playground::start()?;
    let (from, to) = (server.port, db.ports.sql);
    create_mover(from)?;
    // Neither byte is a character of cp1250, so the copy stores both as a question mark.
    sql(
        from,
        "CREATE DATABASE d; USE d; CREATE TABLE t (id INT PRIMARY KEY, name VARCHAR(9) COLLATE cp1250_bin UNIQUE);
         INSERT INTO t SELECT seq, seq FROM seq_1_to_1000; INSERT INTO t VALUES (0, X'81'), (1001, X'83')",
    )?;
    let start = format!("{} --accept-changed-text", start_arguments(from, "d"));
    expect_failure(migrate(&shell, to, &start), "Duplicate entry '?' for key 't.name'")?;
    expect_failure(sql(to, "SELECT * FROM d.t"), "ERROR 1146")?;
    sql(from, "DELETE FROM d.t WHERE id IN (0, 1001)")?;
    migrate(&shell, to, "start")?;
    expect_equal(from, to, &["t"])?;
    sql(to, "ADMIN CHECK TABLE d.t").map(drop)
}
