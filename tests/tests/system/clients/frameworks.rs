//! Realistic applications built on ORM frameworks. Each migrates, writes, queries, alters its tables and
//! migrates back.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use rutile_tests::deployment::Deployment;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::tools::{build_go, build_java, clients_dir, python, run};

/// Runs a program with the server's port as its last argument. Uses the port in `MYSQL_PEER` instead if that
/// is set.
fn run_application(program: impl Into<PathBuf>, args: &[String]) -> Result<()> {
    let mut command = Command::new(program.into());
    command.args(args);
    if let Ok(peer) = std::env::var("MYSQL_PEER") {
        let port = peer.rsplit(':').next().unwrap_or(&peer).to_owned();
        return run(command.arg(port)).map(drop);
    }
    let mut db = Deployment::start()?;
    run(command.arg(db.ports.sql.to_string()))?;
    db.stop()
}

#[test]
fn django() -> Result<()> {
    ensure!(python().exists(), "{} is missing: run `make setup`", python().display());
    run_application(python(), &[clients_dir().join("python/django_work.py").display().to_string()])
}

#[test]
fn active_record() -> Result<()> {
    run_application("ruby", &[clients_dir().join("ruby/shop.rb").display().to_string()])
}

#[test]
#[cfg_attr(lacks = "go", ignore = "needs Go")]
fn gorm() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let target = tempfile::tempdir()?;
    run_application(build_go("go/gorm", target.path())?, &[])
}

#[test]
fn hibernate() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let target = tempfile::tempdir()?;
    let class_path = build_java("hibernate", "Shop.java", target.path())?;
    run_application("java", &["-cp".to_owned(), class_path, "rutile.Shop".to_owned()])
}
