//! Checks the dashboard and alerts in `deploy/`. `scripts/check-chart.sh` checks the Helm chart.

use anyhow::{Result, ensure};

use super::machines::{Shell, TlsCluster, expect_contains, source, sql};

#[test]
fn dashboard_and_alerts_use_existing_metrics() -> Result<()> {
    let cluster = TlsCluster::start(1)?;
    sql(cluster.sql[0].port, "CREATE DATABASE d")?;
    let ports = [cluster.pd[0].port, cluster.other_ports[0][1], cluster.other_ports[0][2]]
        .map(|port| port.to_string())
        .join(",");
    let served = cluster
        .shell
        .run(&format!("curl -fsS --cacert authority/ca.crt https://127.0.0.1:{{{ports}}}/metrics"))?;
    serde_json::from_slice::<serde_json::Value>(&std::fs::read(source("deploy/grafana.json"))?)?;
    let named = cluster.shell.run(&format!(
        "cd {}; grep -oh 'rutile_[a-z_]*' grafana.json alerts.yaml",
        source("deploy").display()
    ))?;
    let missing: Vec<&str> = named.lines().filter(|name| !served.contains(name)).collect();
    ensure!(missing.is_empty(), "{missing:?}");
    Ok(())
}

#[test]
fn alert_rules_pass_promtool() -> Result<()> {
    let checks = "promtool check rules alerts.yaml; promtool check config --syntax-only prometheus.yaml";
    let line = format!("cd {}; {checks}; promtool test rules alerts.test.yaml", source("deploy").display());
    Shell::new()?.run(&line).map(drop)
}

/// `scripts/check-dist.sh` runs the unit under systemd.
#[test]
fn the_unit_accepts_every_setting_of_its_configuration_file() -> Result<()> {
    let shell = Shell::new()?;
    let template = source("deploy/rutile.toml");
    shell.run(&format!(r"sed 's/^#\([a-z]\)/\1/' {} >rutile.toml", template.display()))?;
    let unit = std::fs::read_to_string(source("deploy/rutile.service"))?;
    let command: String =
        unit.lines().filter_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/")).collect();
    let command = command.replace("/etc/rutile/", "").replace("$RUTILE_OPTIONS", "--print-config");
    let printed = shell.run(&command)?;
    expect_contains(&printed, "data-dir = \"/var/lib/rutile\"")?;
    expect_contains(&printed, "10.42.0.3")
}
