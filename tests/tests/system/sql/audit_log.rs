//! The contents and the bounds of the audit log.

use std::fs;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::process::Playground;
use serde_json::Value;

use super::accounts::connect_as;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrative_changes_are_audited_in_bounded_events() -> Result<()> {
    let db = Playground::start()?;
    let mut root = db.connect("test").await?;
    let padding = "x".repeat(100_000);
    let padded = format!("/* {padding} */ CREATE USER eve COMMENT '{padding}' /* {padding} */");
    let repeated = format!("GRANT {} SELECT ON a.* TO eve", "SELECT, ".repeat(10_000));
    for (statement, expected) in [
        (padded.as_str(), "CREATE USER eve"),
        (repeated.as_str(), "ON a.* TO eve"),
        ("SET @n = 777; SET @a = 1, GLOBAL max_connections = @n", "SET GLOBAL max_connections = 777"),
        ("CREATE PROCEDURE p(n INT) SET PERSIST wait_timeout = n; CALL p(888)", "wait_timeout = 888"),
        ("SET GLOBAL TRANSACTION ISOLATION LEVEL READ COMMITTED", "READ COMMITTED"),
        ("RESET PERSIST", "RESET PERSIST"),
        ("SET sql_log_bin = 0", "sql_log_bin"),
        ("TRUNCATE mysql.slow_log", "slow_log"),
        ("DELETE FROM mysql.db", "REVOKE SELECT ON `a`.* FROM `eve`@`%`"),
        (
            "INSERT IGNORE INTO mysql.user (host, user, plugin, super_priv)
             VALUES ('%', 'mal', 'caching_sha2_password', 'Y'); FLUSH PRIVILEGES",
            "GRANT SUPER ON *.* TO `mal`@`%`",
        ),
    ] {
        root.query_drop(statement).await?;
        root.ping().await?;
        let log = fs::read_to_string(db.data_dir().join("audit.log"))?;
        ensure!(log.contains(expected) && log.len() < 20_000, "no {expected} in {log}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_are_counted_and_full_audit_logs_are_kept() -> Result<()> {
    const ATTEMPTS: u64 = 500;
    let mut db = Playground::start()?;
    let path = db.data_dir().join("audit.log");
    let mut root = db.connect("").await?;
    for statement in ["CREATE USER eve", "GRANT SELECT ON a.* TO eve WITH GRANT OPTION"] {
        fs::File::options().create(true).append(true).open(&path)?.set_len(256 << 20)?;
        root.query_drop(statement).await?;
    }
    ensure!(path.with_added_extension("1").exists() && path.with_added_extension("2").exists());

    let mut eve = connect_as(db.ports.sql, "eve").await?;
    for attempt in 0..ATTEMPTS {
        ensure!(eve.query_drop("FLUSH LOGS").await.is_err());
        ensure!(connect_as(db.ports.sql, &format!("unknown{attempt}")).await.is_err());
    }
    eve.query_drop("REVOKE SELECT ON a.* FROM eve").await?;
    eve.disconnect().await?;
    root.disconnect().await?;
    db.stop()?;

    let log = fs::read_to_string(&path)?;
    ensure!(log.contains("REVOKE SELECT"));
    let events: Vec<Value> = log.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    for (kind, error) in [("statement", 1227), ("login", 1045)] {
        let written = events.iter().filter(|event| event["error"] == error).count() as u64;
        let counts = events.iter().filter(|event| event["kind"] == kind);
        let counted: u64 = counts.filter_map(|event| event["count"].as_u64()).sum();
        ensure!(counted > 0 && written + counted == ATTEMPTS, "{kind}: {written} and {counted}");
    }
    Ok(())
}
