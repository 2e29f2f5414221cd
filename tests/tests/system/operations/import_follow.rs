//! Live migration from a running MariaDB, from another Rutile, and from MySQL.

use anyhow::{Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;
use rutile_tests::wait::wait_until;

use super::machines::{
    BackgroundCommand, MariaDb, MySql, Shell, expect_contains, expect_failure, source, sql,
};

fn migrate_from(shell: &Shell, from: u16) -> Result<()> {
    let mut db = Playground::start()?;
    let (to, script) = (db.ports.sql, std::fs::read_to_string(source("tests/clients/sql/moving.sql"))?);
    let [tables, rows, changes] = script.split("-- part\n").collect::<Vec<_>>()[..] else {
        anyhow::bail!("three parts")
    };
    sql(from, &format!("{tables}{rows}"))?;
    let sysbench = format!(
        "sysbench oltp_write_only --mysql-host=127.0.0.1 --mysql-port={from} --mysql-user=root --mysql-db=moving --table-size=2000"
    );
    shell.run(&format!("{sysbench} prepare"))?;
    let load = shell.spawn(&format!("{sysbench} --threads=2 --rate=10 --time=600 run >/dev/null"))?;
    let follow = |until: &str| -> Result<BackgroundCommand> {
        shell.run("rm -f follow.log")?;
        let following = shell.spawn(&format!(
            "rutile import --follow mysql://root@127.0.0.1:{from}/moving --server 127.0.0.1:{to} 2>follow.log"
        ))?;
        shell.wait("grep -E 'checksums|^rutile: ' follow.log || ! cat follow.log")?;
        expect_contains(&shell.run("cat follow.log")?, until).map(|()| following)
    };
    let cut_over = |mut following: BackgroundCommand| -> Result<(bool, String)> {
        shell.run(&format!("kill -INT {}", following.0.id()))?;
        Ok((following.0.wait()?.success(), shell.run("cat follow.log")?))
    };
    drop(follow("checksums agree")?);
    sql(from, &format!("{rows}{changes}"))?;
    let following = follow("checksums agree")?;
    db.stop()?;
    db.spawn()?;
    sql(from, "INSERT INTO moving.parent VALUES (99)")?;
    wait_until("replication resumes", || Ok(sql(to, "SELECT MAX(id) FROM moving.parent")? == "99"))?;
    let enabled_events = "SELECT COUNT(*) FROM information_schema.events WHERE status = 'ENABLED'";
    ensure!(sql(to, enabled_events)? == "0");
    drop(load);
    let (succeeded, log) = cut_over(following)?;
    ensure!(succeeded && log.contains("applications can now use"), "{log}");
    ensure!(sql(to, enabled_events)? == "2", "{log}");
    let programs = "USE moving; CALL notes(); SELECT trigger_name FROM information_schema.triggers \
                    WHERE trigger_schema = 'moving' ORDER BY 1";
    ensure!(sql(from, programs)? == sql(to, programs)?);
    let select_all =
        "USE moving; SELECT * FROM sbtest1 ORDER BY id; SELECT * FROM child ORDER BY 1; SELECT * FROM seen";
    ensure!(sql(from, select_all)? == sql(to, select_all)?);

    sql(to, "UPDATE moving.sbtest1 SET k = k + 1 LIMIT 1")?;
    ensure!(!cut_over(follow("DIFFER: moving.sbtest1")?)?.0);

    if sql(from, "SELECT @@lower_case_table_names")? == "0" {
        sql(from, "DROP TABLE IF EXISTS moving.SEEN")?;
        let command = format!(
            "timeout 120 rutile import --follow mysql://root@127.0.0.1:{from}/moving --server 127.0.0.1:{to}"
        );
        expect_failure(shell.run(&command), "differ only in letter case")?;
        // A rerun skips the DROP, but never the CREATE.
        sql(from, "CREATE TABLE IF NOT EXISTS moving.Seen (id INT PRIMARY KEY)")?;
        for _ in 0..2 {
            expect_failure(shell.run(&command), "moving.Seen and moving.seen differ")?;
        }
        sql(to, "SELECT * FROM moving.seen")?;
    }
    sql(from, "DROP DATABASE moving").map(drop)
}

#[test]
fn from_mariadb() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MariaDb::start(&shell, "--log-bin=log --binlog-format=ROW")?;
    migrate_from(&shell, server.port)
}

#[test]
fn from_rutile() -> Result<()> {
    let source = Playground::start()?;
    sql(source.ports.sql, "SET GLOBAL rutile_binlog = ON")?;
    migrate_from(&Shell::new()?, source.ports.sql)
}

#[test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
fn from_mysql() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let server = MySql::start(&shell, "")?;
    migrate_from(&shell, server.port)
}
