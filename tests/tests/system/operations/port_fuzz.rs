//! Fuzzes every port, checking for crashes, leaks and unauthorized logins. `PORT_FUZZ_SECONDS` sets the
//! duration.

use anyhow::{Context, Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::wait::wait_until;

use super::machines::{TlsCluster, source, sql};

/// Allows for what an idle cluster adds to its memtables in an hour.
const GROWTH_KB_MAX: u64 = 64 << 10;
const MORE_FILES_MAX: u64 = 30;

/// Returns a process's anonymous memory in KB and its number of open files.
fn size(pid: u32) -> Result<(u64, u64)> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kb = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.trim_end_matches("kB").trim().parse().ok());
    Ok((kb.context("the process has exited")?, std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64))
}

#[test]
fn fuzzing_every_port_does_no_harm() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let seconds: u64 = std::env::var("PORT_FUZZ_SECONDS").map_or(Ok(20), |seconds| seconds.parse())?;
    let cluster = TlsCluster::start(3)?;
    let mysql = cluster.sql[0].port;
    let [peer, status, console] = cluster.other_ports[0];
    sql(
        mysql,
        "CREATE DATABASE kept; CREATE TABLE kept.t AS SELECT 42 AS n; ALTER USER root IDENTIFIED BY 'not guessed'",
    )?;
    cluster.shell.run("rutile cert ca other; rutile cert node foreign 127.0.0.1 --ca other")?;
    let script = source("tests/clients/python/strangers.py");
    let ports = format!("{mysql} {} {peer} {} {status} {console}", cluster.pd[0].port, cluster.kv[0].port);
    let fuzz = |seconds| cluster.shell.run(&format!("python -B {} {seconds} {ports}", script.display()));
    println!("{}", fuzz(seconds / 10)?);
    let targets = [&cluster.pd[0], &cluster.kv[0], &cluster.sql[0]];
    let before = targets.map(|process| size(process.pid()));
    println!("{}", fuzz(seconds - seconds / 10)?);
    for (process, before) in targets.into_iter().zip(before) {
        let (kb, files) = before?;
        println!("{}: KB and files {:?}, then {:?}", process.name, (kb, files), size(process.pid())?);
        wait_until("memory and open files are back within bounds", || {
            size(process.pid()).map(|now| now.0 < kb + GROWTH_KB_MAX && now.1 < files + MORE_FILES_MAX)
        })?;
        ensure!(!process.log().contains("panicked"), "{}", cluster.shell.run("grep -A3 -m3 panicked *.log")?);
    }
    ensure!(
        cluster.sql[0]
            .log()
            .lines()
            .filter(|line| line.contains("login") && line.contains("\"error\":0"))
            .count()
            == 1,
        "the fuzzer logged in"
    );
    ensure!(
        cluster.shell.run(&format!(
            "mysql --no-defaults -h127.0.0.1 -P{mysql} -uroot -p'not guessed' -Ne 'TABLE kept.t'"
        ))? == "42"
    );
    cluster.wait_for_replicas()
}
