//! Metadata and locks that earlier releases have left behind stay usable. `scripts/release-data.sh` creates
//! the archives.

use anyhow::{Context, Result, ensure};
use rutile_tests::ports;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, expect_failure, source, sql, start};

/// Returns the comma-separated ids of the DDL jobs that match `condition`.
fn job_ids(port: u16, condition: &str) -> Result<String> {
    let jobs = sql(port, &format!("ADMIN SHOW DDL JOBS WHERE {condition}"))?;
    Ok(jobs.lines().filter_map(|job| job.split('\t').next()).collect::<Vec<_>>().join(","))
}

#[test]
fn paused_jobs_statistics_bindings_and_backups_of_past_releases_work() -> Result<()> {
    let releases = source("tests/releases").display().to_string();
    for archive in Shell::new()?.run(&format!("ls {releases}/*-metadata.tar.xz"))?.lines() {
        let shell = Shell::new()?;
        let [port] = ports::free()?;
        shell.run(&format!("tar xf {archive}"))?;
        let ports = format!("--sql-port {port} --pd-port 0 --kv-port 0 --status-port 0");
        let _db =
            start(&shell, "db", port, &format!("playground --data-dir {} {ports}", shell.path("data")))?;
        let mysql = format!("mysql --no-defaults -h127.0.0.1 -P{port} -N");
        let compare =
            |script: &str, expected: &str| format!("{mysql} -uroot <{releases}/{script} | diff - {expected}");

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

#[test]
fn locks_prepared_transactions_and_binlogs_of_past_releases_work() -> Result<()> {
    let releases = source("tests/releases").display().to_string();
    for archive in Shell::new()?.run(&format!("ls {releases}/*-locks.tar.xz"))?.lines() {
        let shell = Shell::new()?;
        let [port] = ports::free()?;
        shell.run(&format!("tar xf {archive}"))?;
        let ports = format!("--sql-port {port} --pd-port 0 --kv-port 0 --status-port 0");
        let _db =
            start(&shell, "db", port, &format!("playground --data-dir {} {ports}", shell.path("data")))?;
        let bank = |statements: &str| sql(port, &format!("USE bank; {statements}"));

        // Each interrupted transfer is completed or undone as a whole.
        let unbalanced = "SELECT id % 8 AS pair FROM account GROUP BY pair HAVING SUM(balance) <> 0";
        ensure!(bank(&format!("{unbalanced}; DELETE FROM account; ADMIN CHECK TABLE account"))?.is_empty());

        ensure!(bank("XA RECOVER")?.lines().count() == 2);
        expect_failure(bank("SELECT * FROM loan WHERE id = 1 FOR UPDATE NOWAIT"), "3572")?;
        bank("XA COMMIT 'loan1'; XA ROLLBACK 'loan2'; ADMIN CHECK TABLE loan")?;
        ensure!(bank("SELECT GROUP_CONCAT(id, state ORDER BY id) FROM loan FOR UPDATE")? == "1paid,2open");

        // The named lock and the table lock have ended with their server.
        ensure!(bank("SELECT GET_LOCK('cashier', 100)")? == "1");
        let insert = "INSERT INTO vault VALUES (1, 21); SELECT amount FROM vault";
        ensure!(bank(&format!("SET lock_wait_timeout = 100; {insert}"))? == "42");

        // The binary log keeps its events, and continues without a gap.
        let old_events = std::fs::read_to_string(shell.path("binlog.txt"))?;
        let mut events = String::new();
        wait_until("the binary log has the last insert", || {
            let files = sql(port, "SHOW BINARY LOGS")?;
            let show =
                |file: &str| format!("SHOW BINLOG EVENTS IN '{}';", file.split('\t').next().unwrap_or(file));
            events = sql(port, &files.lines().map(show).collect::<String>())?;
            Ok(events.contains("(bank.vault)"))
        })?;
        let new_events = events.strip_prefix(&old_events).context("the old events have changed")?;
        ensure!(new_events.contains("(bank.loan)") && !events.contains("Incident"), "{new_events}");

        let search = "SELECT ST_X(place) FROM branch WHERE MATCH (name) AGAINST ('harbour')";
        ensure!(bank(search)? == "3");
        let restore = format!("RESTORE DATABASE bank FROM 'file://{}'", shell.path("backup"));
        sql(port, &format!("SET GLOBAL rutile_binlog = OFF; DROP DATABASE bank; {restore}"))?;
        ensure!(bank(&format!("{search}; {insert}"))? == "3\n42");
    }
    Ok(())
}
