//! The default status port, and the former one that a cluster from release 0.5 keeps.

use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Result, ensure};
use rutile_proto::release::Release;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::ServerProcess;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, expect_contains, private_hosts, source, sql, start};

const DEFAULT: u16 = 10780;
const FORMER: u16 = 10080;

/// Checks that a server answers on the `expected` ones of the two default ports, and does not listen on the
/// others.
fn expect_ports(shell: &Shell, host: Ipv4Addr, expected: &[u16]) -> Result<()> {
    for port in expected {
        shell.wait(&format!("curl -fsS --noproxy '*' http://{host}:{port}/ready"))?;
    }
    for port in [DEFAULT, FORMER].into_iter().filter(|port| !expected.contains(port)) {
        ensure!(TcpStream::connect((host, port)).is_err(), "{host}:{port} is open");
    }
    Ok(())
}

/// Starts a playground on the directory `data`, and waits until it serves on the SQL port `port`.
fn start_playground(shell: &Shell, host: Ipv4Addr, port: u16, flags: &str) -> Result<ServerProcess> {
    let data = shell.path("data");
    let line =
        format!("playground --data-dir {data} --host {host} --sql-host 127.0.0.1 --sql-port {port} {flags}");
    let playground = start(shell, "playground", port, &line)?;
    sql(port, "DO 1")?;
    Ok(playground)
}

#[test]
fn new_directory_has_only_the_default_port() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let shell = Shell::new()?;
    let [host] = private_hosts()?;
    let [port] = ports::free()?;
    let mut playground = start_playground(&shell, host, port, "")?;
    expect_ports(&shell, host, &[DEFAULT])?;
    playground.restart()?;
    expect_ports(&shell, host, &[DEFAULT])
}

#[test]
fn old_directory_keeps_the_former_port_unless_one_is_configured() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let shell = Shell::new()?;
    let [host] = private_hosts()?;
    let [port] = ports::free()?;
    shell.run(&format!("tar xf {}", source("tests/releases/0.5.0.tar.xz").display()))?;
    let mut playground = start_playground(&shell, host, port, "")?;
    expect_ports(&shell, host, &[DEFAULT, FORMER])?;
    shell.wait(&format!("grep 'Console  http://{host}:{DEFAULT}/' playground.log"))?;
    let state = sql(port, "ADMIN SHOW UPGRADE")?;
    expect_contains(&state, &format!("SQL server at {host}:{FORMER}\t{}\t0.5.0", Release::current()))?;
    ensure!(!shell.dir().join("data/RELEASE").exists(), "release 0.5.0 could not open the directory");

    wait_until("the upgrade is finalized", || sql(port, "ADMIN FINALIZE UPGRADE").map(|_| true))?;
    shell.wait(&format!("grep -Fx {} data/RELEASE", Release::current().series()))?;
    playground.restart()?;
    expect_ports(&shell, host, &[DEFAULT, FORMER])?;
    playground.stop()?;

    std::fs::write(shell.path("port.toml"), format!("status-port = {DEFAULT}"))?;
    for flags in [format!("--status-port {DEFAULT}"), format!("--config {}", shell.path("port.toml"))] {
        let mut playground = start_playground(&shell, host, port, &flags)?;
        expect_ports(&shell, host, &[DEFAULT])?;
        playground.stop()?;
    }

    // Another process on the machine may have either port.
    for (taken, free) in [(FORMER, DEFAULT), (DEFAULT, FORMER)] {
        let _other = TcpListener::bind((host, taken))?;
        let mut playground = start_playground(&shell, host, port, "")?;
        shell.wait(&format!("curl -fsS --noproxy '*' http://{host}:{free}/ready"))?;
        playground.stop()?;
    }
    Ok(())
}

#[test]
#[cfg_attr(any(not(test_build), lacks = "imitation"), ignore = "needs the executable of the test build")]
fn new_node_has_the_former_port_only_in_an_old_cluster() -> Result<()> {
    let _permit = Permit::acquire(Weight::Cluster);
    let own = Release::current();
    for (founder_release, expected) in [(own, &[DEFAULT][..]), (Release(0, 5, 0), &[DEFAULT, FORMER][..])] {
        let shell = Shell::new()?;
        let [first, second] = private_hosts()?;
        let define = |host: Ipv4Addr, flags: &str| {
            let line = format!("start --data-dir {} --host {host} {flags}", shell.path(&host.to_string()));
            let args = line.split_whitespace().map(str::to_owned).collect();
            ServerProcess::new(shell.dir(), &host.to_string(), (host, 4000).into(), args)
        };
        let mut founder = define(first, "");
        founder.environment.push(("RUTILE_TEST_RELEASE".to_owned(), founder_release.to_string()));
        founder.spawn()?;
        expect_ports(&shell, first, expected)?;
        founder.stop()?;
        founder.environment.clear();
        founder.restart()?;
        shell.wait(&format!("rutile ctl --pd {first}:2379 upgrade finalize"))?;

        let joiner = define(second, &format!("--join {first}"));
        joiner.spawn()?;
        expect_ports(&shell, second, expected)?;
        let state = shell.run(&format!("rutile ctl --pd {first}:2379 upgrade status"))?;
        expect_contains(&state, &format!("SQL server at {second}:{}", expected[expected.len() - 1]))?;
    }
    Ok(())
}
