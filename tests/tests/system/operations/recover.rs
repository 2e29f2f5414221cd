//! `rutile recover` starts a new timeline for the binary log and for backups.

use anyhow::{Result, ensure};
use rutile_client::Client;
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, expect_contains, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_neither_reuses_gtids_nor_hides_backed_up_writes() -> Result<()> {
    let shell = Shell::new()?;
    let mut db = Playground::start()?;
    let ports = db.ports;
    let data = db.data_dir().display().to_string();
    let url = format!("file://{}", shell.path("backup"));
    let run = |statements: &str| sql(ports.sql, statements);
    let back_up = format!("BACKUP DATABASE d TO '{url}' CONTINUOUS");
    let restored = |name: &str, options: &str| {
        run(&format!("RESTORE DATABASE d AS {name} FROM '{url}' {options}"))?;
        run(&format!("SELECT v FROM {name}.t"))
    };
    run(
        "CREATE DATABASE d; CREATE TABLE d.t (v INT); SET GLOBAL rutile_binlog = ON; INSERT INTO d.t VALUES (1)",
    )?;
    run(&back_up)?;
    db.kill()?;
    shell.run(&format!("cp -a {data} survivor"))?;

    // The survivor misses this write, but the binary log's consumers and the backup have it.
    db.spawn()?;
    run("UPDATE d.t SET v = 5; SHOW BINARY LOG STATUS")?;
    let consumed = run("SELECT @@gtid_executed")?;
    let written = Client::connect(&[format!("127.0.0.1:{}", ports.pd)]).await?.timestamp().await?;
    wait_until("the backup has the write", || {
        let newest = shell.run("sleep 0.1; ls backup/segments | grep -e '-log$' | tail -1 | cut -d- -f1")?;
        Ok(newest.parse::<u64>()? > written.0)
    })?;
    let as_of = format!("AS OF TIMESTAMP '{}'", run("SELECT NOW(6)")?);
    db.kill()?;
    shell.run(&format!("rm -r {data}; mv survivor {data}"))?;

    let checksums = || shell.run(&format!("find {data} -type f | sort | xargs cksum"));
    let before = checksums()?;
    let summary = shell.run(&format!("rutile recover --data-dir {data} --dry-run"))?;
    // Nothing tells a sole voter that it is a copy.
    expect_contains(&summary, "show no sign that a table has lost data")?;
    expect_contains(&summary, "older copy cannot always be detected")?;
    expect_contains(&summary, "The newest commit")?;
    ensure!(checksums()? == before, "the dry run has changed files");
    shell.run(&format!("rutile recover --data-dir {data}"))?;

    db.spawn()?;
    ensure!(run("SELECT v FROM d.t")? == "1");
    expect_contains(&run("UPDATE d.t SET v = 7; SHOW BINARY LOG STATUS")?, "binlog.100001")?;
    ensure!(run(&format!("SELECT GTID_SUBSET(@@gtid_executed, '{consumed}')"))? == "0");
    expect_contains(&run("SHOW BINLOG EVENTS")?, "Incident")?;
    expect_contains(&run("SHOW BINLOG EVENTS IN 'binlog.100001'")?, "Update_rows")?;
    expect_contains(&run("SHOW BACKUPS")?, "the cluster was recovered")?;
    ensure!(restored("lost", "")? == "5");
    expect_contains(&run(&back_up)?, "Taking a full backup")?;
    ensure!(restored("latest", "")? == "7");
    ensure!(restored("earlier", &as_of)? == "5");
    Ok(())
}
