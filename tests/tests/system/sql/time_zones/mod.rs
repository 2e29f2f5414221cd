//! The cluster's `SYSTEM` time zone, and the independence of stored values from the settings of sessions and
//! processes.

mod generator;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::{Ports, ServerProcess, connect, localhost, words};
use rutile_tests::wait::wait_until;

use crate::operations::machines::{Shell, expect_contains, expect_failure, sql};

const BERLIN_RULE: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
/// Makes the test build report release 0.5.0, so that a new cluster is as if it had been upgraded from that.
const OLD_RELEASE: (&str, &str) = ("RUTILE_TEST_RELEASE", "0.5.0");

/// A playground and a second SQL server, each with its own environment variables.
struct Servers {
    playground: ServerProcess,
    second: ServerProcess,
    pd: String,
    shell: Shell,
    _permit: Permit,
}

impl Servers {
    /// Defines the processes without starting them.
    fn new() -> Result<Servers> {
        let permit = Permit::acquire(Weight::Cluster);
        let shell = Shell::new()?;
        let first = Ports::free()?;
        let args = [words(&["playground", "--data-dir", &shell.path("data")]), first.args()].concat();
        let playground = ServerProcess::new(shell.dir(), "playground", localhost(first.sql), args);
        let [port, status] = ports::free()?;
        let [addr, status, pd] = [port, status, first.pd].map(|port| localhost(port).to_string());
        let args = words(&["sql", "--addr", &addr, "--status-addr", &status, "--pd", &pd]);
        let second = ServerProcess::new(shell.dir(), "second", localhost(port), args);
        Ok(Servers { playground, second, pd, shell, _permit: permit })
    }

    fn doctor(&self) -> Result<String> {
        self.shell.run(&format!("rutile doctor --pd {} || true", self.pd))
    }

    fn finalize(&self) -> Result<String> {
        self.shell.run(&format!("rutile ctl --pd {} upgrade finalize", self.pd))
    }
}

/// Starts or restarts a process with these environment variables, and waits until it serves.
fn start(process: &mut ServerProcess, environment: &[(&str, &str)]) -> Result<()> {
    if process.is_running() {
        process.stop()?;
    }
    process.environment =
        environment.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    process.restart()?;
    wait_until("the server answers", || sql(process.port, "DO 1").map(|_| true))
}

/// Checks that a server shows `name` as the system zone, and that everything which converts times takes 10:00
/// UTC on 2020-06-01 for `local`.
fn expect_zone(port: u16, name: &str, local: &str) -> Result<()> {
    let time = format!("2020-06-01 {local}:00");
    let printed = sql(
        port,
        &format!(
            "USE test; CREATE TABLE t (id INT PRIMARY KEY, at TIMESTAMP);
             INSERT INTO t VALUES (1, '2020-06-01 10:00:00+00:00');
             SELECT @@system_time_zone, @@time_zone, at FROM t WHERE at = '{time}' AND HOUR(at) = HOUR('{time}');
             SET time_zone = '+00:00';
             SELECT COUNT(*) FROM t WHERE CONVERT_TZ(at, '+00:00', 'SYSTEM') = '{time}';
             SET time_zone = SYSTEM;
             ALTER TABLE t MODIFY at DATETIME; SELECT at FROM t; DROP TABLE t;
             CREATE EVENT e ON SCHEDULE AT FROM_UNIXTIME(1906538400) DO DO 1;
             SELECT execute_at FROM information_schema.events; DROP EVENT e"
        ),
    )?;
    ensure!(printed == format!("{name}\tSYSTEM\t{time}\n1\n{time}\n2030-06-01 {local}:00"), "{printed}");
    Ok(())
}

#[test]
fn first_server_takes_the_zone_from_any_form_of_tz() -> Result<()> {
    for (variable, name, local) in [
        ("Europe/Berlin", "Europe/Berlin", "12:00"),
        (":/usr/share/zoneinfo/Asia/Kolkata", "Asia/Kolkata", "15:30"),
        (BERLIN_RULE, BERLIN_RULE, "12:00"),
        ("<-03>3", "-03:00", "07:00"),
        ("", "UTC", "10:00"),
    ] {
        let mut servers = Servers::new()?;
        start(&mut servers.playground, &[("TZ", variable)])?;
        expect_zone(servers.playground.port, name, local).with_context(|| format!("TZ={variable}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_is_the_same_everywhere_until_an_administrator_changes_it() -> Result<()> {
    let mut servers = Servers::new()?;
    start(&mut servers.playground, &[("TZ", "Europe/Berlin")])?;
    ensure!(!servers.doctor()?.contains("#time-zone"));
    start(&mut servers.playground, &[("TZ", "America/New_York")])?;
    start(&mut servers.second, &[("TZ", "Asia/Tokyo")])?;
    let ports = [servers.playground.port, servers.second.port];
    for port in ports {
        expect_zone(port, "Europe/Berlin", "12:00")?;
    }
    let difference = "its time zone is Asia/Tokyo, but the cluster's system_time_zone is Europe/Berlin";
    wait_until("doctor reports the server", || {
        expect_contains(&servers.doctor()?, difference).map(|()| true)
    })?;

    let mut open = connect(ports[1], "test").await?;
    let statement = open
        .prep("SELECT HOUR(FROM_UNIXTIME(0)), HOUR(CONVERT_TZ('2020-01-01', '+00:00', 'SYSTEM'))")
        .await?;
    for _ in 0..3 {
        assert_eq!(open.exec_first(&statement, ()).await?, Some((1, 1)));
    }
    sql(ports[0], "SET GLOBAL system_time_zone = '+03:00'; RESET PERSIST")?;
    assert_eq!(open.exec_first(&statement, ()).await?, Some((3, 3)));
    expect_zone(ports[1], "+03:00", "13:00")?;

    sql(ports[0], "CREATE USER visitor")?;
    let mut visitor = super::accounts::connect_as(ports[0], "visitor").await?;
    assert_eq!(super::accounts::error_code(&mut visitor, "SET GLOBAL system_time_zone = 'UTC'").await?, 1227);
    expect_failure(sql(ports[0], "SET GLOBAL system_time_zone = 'SYSTEM'"), "1298")?;
    expect_failure(sql(ports[0], "SET PERSIST_ONLY system_time_zone = 'UTC'"), "1235")?;
    sql(ports[1], "SET GLOBAL system_time_zone = DEFAULT")?;
    expect_zone(ports[0], "Asia/Tokyo", "19:00")
}

#[test]
#[cfg_attr(any(not(test_build), lacks = "imitation"), ignore = "needs the executable of the test build")]
fn upgrade_keeps_the_zone_on_which_the_servers_agree() -> Result<()> {
    let mut servers = Servers::new()?;
    let (variable, release) = OLD_RELEASE;
    let version = servers.shell.run(&format!("{variable}={release} rutile --version"))?;
    ensure!(version.ends_with(release), "the executable cannot imitate a release: {version}");
    start(&mut servers.playground, &[("TZ", "Europe/Berlin"), OLD_RELEASE])?;
    start(&mut servers.playground, &[("TZ", "Europe/Berlin")])?;
    start(&mut servers.second, &[("TZ", "Asia/Tokyo")])?;
    let ports = [servers.playground.port, servers.second.port];
    expect_zone(ports[0], "Europe/Berlin", "12:00")?;
    expect_zone(ports[1], "Asia/Tokyo", "19:00")?;
    expect_failure(sql(ports[0], "SET GLOBAL system_time_zone = 'UTC'"), "before the upgrade is finalized")?;
    let refuses = || expect_failure(servers.finalize(), "different time zones").map(|()| true);
    wait_until("the step is refused because of the zones", refuses)?;
    wait_until("doctor reports the zones", || Ok(servers.doctor()?.contains("different time zones")))?;
    expect_contains(&sql(ports[0], "ADMIN SHOW UPGRADE")?, release)?;

    start(&mut servers.second, &[("TZ", ":Europe/Berlin")])?;
    wait_until("the upgrade is finalized", || servers.finalize().map(|_| true))?;
    servers.second.kill();
    servers.playground.kill();
    start(&mut servers.playground, &[("TZ", "UTC")])?;
    expect_zone(ports[0], "Europe/Berlin", "12:00")
}
