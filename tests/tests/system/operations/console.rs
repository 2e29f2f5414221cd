//! Tests the console in a real browser. `CONSOLE_PICTURES=dir` saves screenshots after `CONSOLE_SECONDS` of
//! load.

use anyhow::{Context, Result};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, TlsCluster, private_hosts, source, start};

/// Browsers refuse some ports, so the address that a new user is given must be tried in one.
#[test]
fn console_opens_on_the_default_port() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let shell = Shell::new()?;
    let [host] = private_hosts()?;
    let [port] = ports::free()?;
    let data = shell.path("data");
    let line = format!("playground --data-dir {data} --host {host} --sql-host 127.0.0.1 --sql-port {port}");
    let playground = start(&shell, "playground", port, &line)?;
    wait_until("the banner is printed", || Ok(playground.log().contains("Ctrl-C")))?;
    let banner = playground.log();
    let url = banner.lines().find_map(|line| line.trim().strip_prefix("Console")).context("no console")?;
    let script = source("tests/clients/python/console.py");
    shell.run(&format!("python -B {} first-visit {port} {}", script.display(), url.trim())).map(drop)
}

#[test]
fn console_shows_activity_of_all_servers() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut cluster = TlsCluster::start(3)?;
    let script = source("tests/clients/python/console.py");
    let sql = cluster.sql[0].port;
    let console = format!("https://127.0.0.1:{}/", cluster.other_ports[1][2]);
    println!("{}", cluster.shell.run(&format!("python -B {} work {sql} {console}", script.display()))?);
    cluster.sql.iter_mut().try_for_each(|server| server.restart())?;
    cluster.kv[2].kill();
    cluster.shell.run(&format!("python -B {} afterwards {sql} {console}", script.display())).map(drop)
}
