//! Tests the console in a real browser. `CONSOLE_PICTURES=dir` saves screenshots after `CONSOLE_SECONDS` of
//! load.

use anyhow::Result;
use rutile_tests::limiter::{Permit, Weight};

use super::machines::{TlsCluster, source};

#[test]
fn console_shows_activity_of_all_servers() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut cluster = TlsCluster::start(3)?;
    let (script, sql, console) =
        (source("tests/clients/python/console.py"), cluster.sql[0].port, cluster.other_ports[1][2]);
    println!("{}", cluster.shell.run(&format!("python -B {} work {sql} {console}", script.display()))?);
    cluster.sql.iter_mut().try_for_each(|server| server.restart())?;
    cluster.kv[2].kill();
    cluster.shell.run(&format!("python -B {} afterwards {sql} {console}", script.display())).map(drop)
}
