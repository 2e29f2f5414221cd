//! The output formats of `rutile ctl`, and connection profiles.

use anyhow::{Context, Result, ensure};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, Ports};
use rutile_tests::wait::wait_until;
use serde_json::Value;

use super::machines::{Shell, expect_contains, expect_failure, sql, start};

/// Runs a command with a pseudo-terminal as its standard output and standard error.
const ON_TERMINAL: &str =
    "python -c 'import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))'";

#[test]
fn tables_are_aligned_on_a_terminal_and_have_tabs_in_a_pipe() -> Result<()> {
    let playground = Playground::start()?;
    let shell = Shell::new()?;
    let command = format!("rutile ctl --pd 127.0.0.1:{} stores", playground.ports.pd);
    let address = format!("127.0.0.1:{}", playground.ports.kv);
    let piped = shell.run(&command)?;
    ensure!(
        piped.starts_with("ID\tADDRESS\tSTATE\t") && piped.contains(&format!("\t{address}\t")),
        "{piped}"
    );

    let aligned = shell.run(&format!("{ON_TERMINAL} {command}"))?;
    let (heading, row) = aligned.split_once("\r\n").context(aligned.clone())?;
    ensure!(!aligned.contains('\t'), "{aligned}");
    ensure!(heading.find("ADDRESS") == row.find(&address), "{aligned}");
    ensure!(heading.find("STATE") == row.find(&address).map(|start| start + address.len() + 2), "{aligned}");

    let json = shell.run(&format!("{ON_TERMINAL} {command} --json"))?;
    ensure!(serde_json::from_str::<Value>(&json)?["stores"][0]["store"]["address"] == address, "{json}");
    Ok(())
}

#[test]
fn ctl_commands_print_json() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let shell = Shell::new()?;
    let ports = Ports::free()?;
    let line = format!("start --data-dir {} {}", shell.path("data"), ports.args().join(" "));
    let _node = start(&shell, "node", ports.sql, &line)?;
    wait_until("the table exists", || {
        sql(ports.sql, "CREATE DATABASE IF NOT EXISTS d; CREATE TABLE IF NOT EXISTS d.t (a INT)")
            .map(|_| true)
    })?;
    // Returns a field of the last line, once the command has it. Every line must be an object.
    let field = |command: &str, pointer: &str| -> Result<Value> {
        let mut found = Value::Null;
        wait_until(&format!("{command} prints {pointer}"), || {
            let output = shell.run(&format!("rutile ctl --json --pd 127.0.0.1:{} {command}", ports.pd))?;
            let lines = output.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>();
            let lines = lines.context(output.clone())?;
            ensure!(lines.iter().all(Value::is_object), "{output}");
            found = lines.last().and_then(|last| last.pointer(pointer)).context(output)?.clone();
            Ok(true)
        })?;
        Ok(found)
    };
    let node = field("nodes", "/nodes/0/id")?;
    let store = field("stores", "/stores/0/store/id")?;
    let region = field("region key xa", "/id")?;
    ensure!(field(&format!("node can-stop {node} 2>/dev/null || true"), "/can_stop")? == false);
    ensure!(field("node preferred", "/id")? == node);
    ensure!(field("members", "/members/0/role")? == "leader");
    ensure!(field(&format!("store show {store}"), "/store/id")? == store);
    ensure!(field(&format!("store progress {store}"), "/store_id")? == store);
    ensure!(field(&format!("region id {region}"), "/id")? == region);
    ensure!(field("mvcc xa", "/store_id")? == store);
    ensure!(field("verify", "/ok")? == true);
    ensure!(field("upgrade status", "/can_finalize")? == false);
    // A timestamp has more digits than a double.
    field("tso", "/timestamp")?.as_str().context("not a string")?.parse::<u64>()?;
    for (command, pointer) in [
        ("regions --limit 1", "/regions/0/start_key"),
        ("region table d.t", "/regions/0/id"),
        ("gc", "/holds"),
        ("upgrade finalize", "/enabled"),
        ("config", "/replication/max-replicas"),
        ("config set max-replicas 3", "/message"),
        ("scheduler off merge-checker", "/message"),
        ("scheduler list", "/schedulers/0"),
        (&format!("store forget-damage {store}"), "/message"),
        (&format!("operators add split {region} xm"), "/message"),
        (&format!("operators show {region}"), "/status"),
        ("operators", "/operators"),
        ("operators history", "/operators/0"),
    ] {
        field(command, pointer)?;
    }
    Ok(())
}

#[test]
fn profile_names_the_cluster_and_its_credentials() -> Result<()> {
    let playground = Playground::start()?;
    let Ports { pd, sql: sql_port, .. } = playground.ports;
    sql(sql_port, "CREATE DATABASE d; CREATE USER ops IDENTIFIED BY 'right'; GRANT ALL ON *.* TO ops")?;
    let shell = Shell::new()?;
    shell.run("mkdir rutile; echo right >rutile/password; echo 'CREATE TABLE d.t (a INT);' >dump.sql")?;
    let profiles = format!(
        "[test]\npd = ['127.0.0.1:{pd}']\nserver = '127.0.0.1:{sql_port}'\nuser = 'ops'\npassword-file = 'password'"
    );
    std::fs::write(shell.path("rutile/profiles.toml"), profiles)?;
    let run = |line: &str| shell.run(&format!("export XDG_CONFIG_HOME=$PWD; {line}"));

    expect_contains(&run("rutile ctl members --profile test")?, &format!("127.0.0.1:{pd}"))?;
    expect_failure(run("RUTILE_PASSWORD=wrong rutile import dump.sql --profile test"), "Access denied")?;
    run("RUTILE_PROFILE=test rutile import dump.sql")?;
    ensure!(sql(sql_port, "SHOW TABLES FROM d")? == "t");

    let notice = format!("Using 127.0.0.1:{pd} from the profile \"test\".");
    expect_contains(&run(&format!("RUTILE_PROFILE=test {ON_TERMINAL} rutile ctl tso"))?, &notice)?;
    ensure!(run("RUTILE_PROFILE=test rutile ctl tso 2>&1")?.lines().count() == 1);
    expect_failure(run("RUTILE_PD=elsewhere:1 rutile ctl tso --profile test"), "RUTILE_PD would replace")
}
