//! Metadata written by earlier releases stays readable. `scripts/release-data.sh` creates the archives.

use anyhow::{Result, ensure};
use rutile_tests::ports;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, source, sql, start};

/// Returns the comma-separated ids of the DDL jobs that match `condition`.
fn job_ids(port: u16, condition: &str) -> Result<String> {
    let jobs = sql(port, &format!("ADMIN SHOW DDL JOBS WHERE {condition}"))?;
    Ok(jobs.lines().filter_map(|job| job.split('\t').next()).collect::<Vec<_>>().join(","))
}

#[test]
fn paused_jobs_statistics_bindings_and_backups_of_past_releases_work() -> Result<()> {
    let releases = source("tests/releases").display().to_string();
    for archive in Shell::new()?.run(&format!("ls {releases}/*-metadata.tar.xz"))?.lines() {
        let (shell, [port]) = (Shell::new()?, ports::free()?);
        shell.run(&format!("tar xf {archive}"))?;
        let ports = format!("--sql-port {port} --pd-port 0 --kv-port 0 --status-port 0");
        let _db =
            start(&shell, "db", port, &format!("playground --data-dir {} {ports}", shell.path("data")))?;
        let mysql = format!("mysql --no-defaults -h127.0.0.1 -P{port} -N");
        let compare =
            |script: &str, expected: &str| format!("{mysql} -uroot <{releases}/{script} | diff - {expected}");

        // Statistics are loaded in the background.
        shell.wait(&compare("depot-metadata.sql", "metadata.txt"))?;
        ensure!(
            shell.run(&format!("{mysql} -uporter -pporter -e 'SELECT COUNT(*) FROM depot.event'"))? == "5000"
        );

        wait_until("the table rebuild is paused", || {
            Ok(!job_ids(port, "TABLE_NAME = 'rebuilt' AND STATE = 'paused'")?.is_empty())
        })?;
        wait_until("the resumed jobs are done", || {
            let paused = job_ids(port, "STATE = 'paused'")?;
            if !paused.is_empty() {
                // This fails if a job has ended since it was listed.
                drop(sql(port, &format!("ADMIN RESUME DDL JOBS {paused}")));
            }
            Ok(job_ids(port, "STATE <> 'synced'")?.is_empty())
        })?;
        shell.run(&compare("depot-schema.sql", "resumed.txt"))?;
        sql(port, "USE depot; ADMIN CHECK TABLE event, indexed, rebuilt, child")?;

        let backup = shell.path("backup");
        sql(port, &format!("DROP DATABASE depot; RESTORE DATABASE depot FROM 'file://{backup}'"))?;
        shell.run(&compare("depot-schema.sql", "backup.txt"))?;
    }
    Ok(())
}
