//! Checks that every finding has a runbook, and runs the commands of the runbooks.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use rutile_health::checks;
use rutile_tests::cluster::{Cluster, Role};
use rutile_tests::process::ServerProcess;
use rutile_tests::wait::TIMEOUT;

use super::machines::{Shell, expect_contains, source, sql};

const RUNBOOKS: &str = "docs/operating/runbooks.md";
const SETTINGS: &str = "\n[sql]\nbackup-dir = '/'\nshutdown-delay = '100ms'\n";

#[test]
fn every_check_and_alert_has_a_runbook() -> Result<()> {
    let alerts = std::fs::read_to_string(source("deploy/alerts.yaml"))?;
    let links = alerts.lines().filter_map(|line| line.trim().strip_prefix("runbook: "));
    let mut links: Vec<(&str, &str)> =
        links.filter_map(|link| link.trim_matches('"').split_once('#')).collect();
    ensure!(links.len() == alerts.matches("- alert: ").count(), "an alert has no runbook");
    links.retain(|(_, anchor)| !anchor.starts_with("{{"));
    links.extend(checks::ALL.iter().map(|check| (RUNBOOKS, check.name)));
    for (page, anchor) in links {
        let text = std::fs::read_to_string(source(page))?;
        let mut headings = text.lines().filter_map(|line| line.strip_prefix("## "));
        ensure!(
            headings.any(|heading| heading.to_lowercase().replace(' ', "-") == anchor),
            "{page} lacks {anchor}"
        );
    }
    Ok(())
}

/// Checks that a node's status port has the metrics of all its parts, and none of them twice.
fn check_metrics(shell: &Shell, status: &str) -> Result<()> {
    let served = shell.run(&format!("curl -fsS {status}/metrics"))?;
    let mut families = BTreeSet::new();
    for family in served.lines().filter(|line| line.starts_with("# TYPE ")) {
        ensure!(families.insert(family), "{family} is repeated");
    }
    ["rutile_sql_questions", "rutile_kv_", "rutile_pd_raft", "rutile_health_findings"]
        .into_iter()
        .try_for_each(|name| expect_contains(&served, name))
}

/// Each line of the page's `sh` blocks is one command. The affected node is the third.
#[test]
fn runbook_commands_work() -> Result<()> {
    let mut cluster = Cluster::of_nodes(3, "")?;
    let shell = Shell::new()?;
    let settings = cluster.dir().join("node.toml");
    std::fs::write(&settings, std::fs::read_to_string(&settings)? + SETTINGS)?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    let pd = cluster.pd_endpoints().join(",");
    let nodes = Vec::from_iter(cluster.with_role(Role::Sql));
    for node in &nodes {
        shell.wait(&format!("curl -fsS http://{}/ready", cluster.status_address(*node)))?;
    }
    for node in &cluster.nodes {
        shell.wait(&format!("rutile ctl --pd {pd} node can-stop {}", node.address))?;
    }
    let [first_port, last_port] = [0, 2].map(|index| cluster.address(nodes[index]).port());
    let status = format!("http://{}", cluster.status_address(nodes[2]));
    check_metrics(&shell, &status)?;
    sql(
        first_port,
        "CREATE DATABASE shop; CREATE TABLE shop.t (id INT PRIMARY KEY); SET GLOBAL rutile_binlog = ON;
         INSERT INTO shop.t VALUES (1), (2)",
    )?;
    let variables = format!(
        "PD={pd}; SQL='--no-defaults -h 127.0.0.1 -P {first_port} -u root'; BACKUP=file://{}; NODE={}; STATUS={status}; \
         DATA_DIR={}",
        shell.path("backup"),
        cluster.nodes[2].address,
        cluster.data_dir(nodes[2]).display()
    );

    let page = std::fs::read_to_string(source(RUNBOOKS))?;
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    for command in blocks.flat_map(str::lines) {
        let result = match command {
            "systemctl stop rutile" => cluster.nodes[2].stop(),
            "systemctl start rutile" => cluster.nodes[2].spawn(),
            _ => shell.run(&format!("{variables}; timeout {} {command}", TIMEOUT.as_secs())).map(drop),
        };
        result.with_context(|| command.to_owned())?;
    }
    ensure!(sql(last_port, "SELECT COUNT(*) FROM shop.t")? == "2");
    Ok(())
}
