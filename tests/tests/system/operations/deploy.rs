//! Checks the manifests, dashboard and alerts in `deploy/`.

use anyhow::{Result, ensure};

use super::machines::{Shell, TlsCluster, expect_contains, expect_failure, source, sql};

#[test]
fn kubernetes_manifests_are_valid() -> Result<()> {
    let shell = Shell::new()?;
    let file = source("deploy/kubernetes.yaml");
    let validate = |edit: &str| {
        shell
            .run(&format!("sed '{edit}' {} >all.yaml; kubernetes-validate --strict all.yaml", file.display()))
    };
    expect_failure(validate("s/readinessProbe/readyProbe/"), "readyProbe")?;
    expect_contains(&validate("")?, "poddisruptionbudget")?;
    shell.run(&format!("kubernetes-validate --strict {}", source("deploy/kubernetes-app.yaml").display()))?;
    let print = |value: &str, kind: &str| {
        let objects = "yaml.safe_load_all(open('all.yaml'))";
        shell.run(&format!(
            "python -c \"import yaml; [print({value}) for d in {objects} if d['kind'] == '{kind}']\""
        ))
    };
    std::fs::write(shell.path("rutile.toml"), print("d['data']['rutile.toml']", "ConfigMap")?)?;
    let mut line = print("*d['spec']['template']['spec']['containers'][0]['args']", "StatefulSet")?;
    ensure!(line.starts_with("start "), "{line}");
    for (from, to) in [("/etc/rutile-config/", ""), ("$(POD)", "node-0"), ("$(ZONE)", "a"), ("$(HOST)", "h")]
    {
        line = line.replace(from, to);
    }
    let printed = shell.run(&format!("rutile {line} --print-config"))?;
    expect_contains(&printed, "zone = \"a\"")?;
    expect_contains(&printed, "graceful-shutdown = \"20s\"")
}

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

#[test]
fn archive_has_the_executable_guides_a_unit_and_completions() -> Result<()> {
    let shell = Shell::new()?;
    shell.run(&format!(
        "tar -xf $(GZIP_LEVEL=1 {} $(which rutile) .)",
        source("scripts/package.sh").display()
    ))?;
    shell.run(r"(cd rutile-*/ && ls deploy/haproxy.cfg $(grep -oP '\]\(\K[^):#]+(?=[)#])' README.md))")?;
    let unit_arguments = "$(sed -n 's|^ExecStart=/usr/local/bin/rutile \\(.*\\)$RUTILE_OPTIONS|\\1|p' */systemd/rutile.service)";
    expect_contains(
        &shell.run(&format!("*/bin/rutile {unit_arguments} --print-config"))?,
        "/var/lib/rutile",
    )?;
    let complete = "COMP_WORDS=(rutile start --jo) COMP_CWORD=2; _rutile rutile --jo start; echo $COMPREPLY";
    expect_contains(&shell.run(&format!("source */completions/rutile.bash; {complete}"))?, "--join")
}
