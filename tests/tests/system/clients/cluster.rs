//! Runs the [selected](rutile_tests::deployment::selection) client tests again, on three nodes behind a load
//! balancer.

use std::process::Command;

use anyhow::{Result, ensure};
use rutile_tests::deployment::ON_CLUSTER;
use rutile_tests::deployment::selection::{CLIENT_TESTS, select_for_cluster};
use rutile_tests::limiter::{Permit, TEST_RUNNER, Weight};
use rutile_tests::tools::run;

#[test]
fn clients_work_on_three_nodes() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let this_binary = std::env::current_exe()?;
    let list = run(Command::new(&this_binary).args(["--list", "clients::", "--skip", "clients::cluster::"]))?;
    let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
    let names: Vec<&str> = names.filter(|name| name.starts_with("clients::")).collect();
    ensure!(!names.is_empty(), "no client tests in:\n{list}");
    let names = select_for_cluster(names, CLIENT_TESTS, |name, listed| *name == listed)?;

    let mut tests = Command::new(this_binary);
    // The runner follows the tests of this process only.
    tests.env(ON_CLUSTER, "1").env_remove(TEST_RUNNER);
    println!("{}", run(tests.args(["--test-threads", "1", "--exact"]).args(names))?);
    Ok(())
}
