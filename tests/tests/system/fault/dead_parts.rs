//! Processes in which a thread or task fails.

use std::path::Path;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_health::checks;
use rutile_net::{Vitals, http};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Ports, ServerProcess, connect, localhost, words};
use rutile_tests::wait::{until_async, wait_until};

/// Starts a playground whose fail points are armed.
fn start_playground(dir: &Path, ports: Ports) -> Result<ServerProcess> {
    let command = words(&["playground", "--data-dir", &dir.join("data").display().to_string()]);
    let mut process =
        ServerProcess::new(dir, "playground", localhost(ports.sql), [command, ports.args()].concat());
    process.arm_faults();
    process.restart()?;
    Ok(process)
}

/// Waits until the process has exited with status 1, and has printed `reason`.
fn expect_failure(process: &ServerProcess, reason: &str) -> Result<()> {
    wait_until(&format!("the process exits with: {reason}"), || Ok(process.unexpected_exit().is_some()))?;
    let exit = process.unexpected_exit().unwrap_or_default();
    let log = process.log();
    let has_reason = log.lines().any(|line| line.starts_with("rutile: ") && line.contains(reason));
    ensure!(exit.ends_with("exit status: 1") && has_reason, "{exit}, expected {reason}:\n{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_of_a_part_ends_the_process() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let dir = tempfile::tempdir()?;
    let mut process = start_playground(dir.path(), Ports::free()?)?;
    let mut conn = connect(process.port, "test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY)").await?;
    conn.query_drop("INSERT INTO t VALUES (1)").await?;
    conn.disconnect().await?;

    // The renewals of the SQL server's lease keep the two threads from being idle.
    for part in ["pd-raft", "store-apply", "log-gc", "rutile-lease", "sql-listener"] {
        wait_until(&format!("{part} has started"), || Ok(process.parts().contains(part)))?;
        process.inject(&format!("panic:{part}"))?;
        expect_failure(&process, &format!("{part} panicked"))?;
        process.inject("")?;
        process.restart()?;
        let mut conn = connect(process.port, "test").await?;
        ensure!(conn.query_first("SELECT COUNT(*) FROM t").await? == Some(1_u64));
        conn.disconnect().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pd_waits_for_space_and_resumes() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let dir = tempfile::tempdir()?;
    let ports = Ports::free()?;
    let process = start_playground(dir.path(), ports)?;
    let pd = localhost(ports.pd).to_string();
    let is_reported = async || -> Result<bool> {
        let vitals = http::call(&pd, "GET", Vitals::PATH, None).await?;
        Ok(vitals["findings"].to_string().contains(checks::DISK_FULL.name))
    };
    let mut conn = connect(process.port, "test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY)").await?;

    // PD writes whenever the SQL server's lease renewals have used up its window of timestamps.
    process.inject("pd-disk-full")?;
    until_async("PD reports its disk", async || Ok(is_reported().await.unwrap_or(false))).await?;
    process.inject("")?;
    until_async("PD has resumed", async || Ok(!is_reported().await.unwrap_or(true))).await?;
    until_async("a write succeeds", async || Ok(conn.query_drop("REPLACE INTO t VALUES (1)").await.is_ok()))
        .await?;
    ensure!(process.unexpected_exit().is_none(), "{}", process.log());
    Ok(())
}
