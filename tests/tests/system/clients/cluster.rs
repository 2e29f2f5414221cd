//! Runs the other client tests again, on three nodes behind a load balancer.

use std::process::Command;

use anyhow::{Result, ensure};
use rutile_tests::deployment::{ON_CLUSTER, Share};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::tools::run;

/// Number of shares into which the tests are dealt.
const SHARES: usize = 16;

#[test]
fn clients_work_on_three_nodes() -> Result<()> {
    if std::env::var_os(ON_CLUSTER).is_some() {
        return Ok(());
    }
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let this_binary = std::env::current_exe()?;
    let list = run(Command::new(&this_binary).args(["--list", "clients::", "--skip", "clients::cluster::"]))?;
    let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
    let names = Share::current().select(names.filter(|name| name.starts_with("clients::")).collect(), SHARES);
    ensure!(!names.is_empty(), "no client tests in:\n{list}");
    let mut tests = Command::new(this_binary);
    println!("{}", run(tests.env(ON_CLUSTER, "1").args(["--test-threads", "1", "--exact"]).args(names))?);
    Ok(())
}
