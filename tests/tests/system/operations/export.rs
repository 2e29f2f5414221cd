//! Parquet exports, read with DuckDB. The checks are in `tests/clients/python/export.py`.

use anyhow::Result;
use rutile_tests::ports;
use rutile_tests::process::Playground;

use super::machines::{Shell, source};

fn check(shell: &Shell, arguments: &str) -> Result<()> {
    let script = source("tests/clients/python/export.py");
    shell.run(&format!("python -B {} {arguments}", script.display())).map(drop)
}

#[test]
#[cfg_attr(lacks = "duckdb", ignore = "needs the DuckDB of `make setup`")]
fn export_converts_all_types_and_refuses_bad_requests() -> Result<()> {
    let shell = Shell::new()?;
    let mut db = Playground::start()?;
    check(&shell, &format!("values {}", db.ports.sql))?;
    db.stop()
}

#[test]
#[cfg_attr(lacks = "duckdb", ignore = "needs the DuckDB of `make setup`")]
fn export_is_one_snapshot_beside_a_writer() -> Result<()> {
    let small_regions =
        "[kv.raft]\nregion-size-max = '256KiB'\nregion-split-size = '128KiB'\nsplit-check-diff = '32KiB'";
    let shell = Shell::new()?;
    let mut db = Playground::start_configured(small_regions)?;
    let [s3_port] = ports::free()?;
    let _s3 = shell.spawn(&format!("moto_server -p {s3_port} >s3.log 2>&1"))?;
    shell.wait(&format!("curl -fsS -X PUT http://127.0.0.1:{s3_port}/exports"))?;
    check(&shell, &format!("snapshot {} {s3_port}", db.ports.sql))?;
    db.stop()
}

#[test]
#[cfg_attr(lacks = "duckdb", ignore = "needs the DuckDB of `make setup`")]
fn export_holds_back_gc_and_shows_an_interruption() -> Result<()> {
    let settings = "sql.gc-life-time = '1s'\nkv.gc.poll-interval = '100ms'";
    let shell = Shell::new()?;
    let mut db = Playground::start_configured(settings)?;
    check(&shell, &format!("interruptions {} {}", db.ports.sql, db.ports.pd))?;
    db.stop()
}
