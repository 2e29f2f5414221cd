//! Generates `docs/reference/metrics.md` from the metrics that the processes of a cluster serve.
//!
//! Some metrics appear only after an event. The test causes those events, and scrapes until it has seen every
//! metric that the source code names, so the page does not depend on timing. `UPDATE_GOLDENFILES=1` rewrites
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rutile_tests::proxy::Proxy;
use rutile_tests::wait::wait_until;

use super::machines::{TlsCluster, source, sql};

/// The directories of the product's source code.
const SOURCES: [&str; 8] = ["common", "console", "kv", "pd", "proxy", "rutile", "sql", "tools"];
/// The ends of the names of the functions that define a metric, and take its name without the prefix.
const CONSTRUCTORS: [&str; 5] = ["by_node(", "counter(", "family(", "gauge(", "opts("];
/// The prefixes of the status variables that MySQL lacks.
const OWN_STATUS_PREFIXES: [&str; 3] = ["Ddl_", "Rutile_", "Xa_"];

const INTRODUCTION: &str = "\
# Metrics reference

<!-- Generated. To update:
UPDATE_GOLDENFILES=1 scripts/test.sh -p rutile-tests --test system metrics_reference -->

Every process serves its metrics at `/metrics`, in the Prometheus text format. A node or a playground serves
those of its SQL server, its store and its PD member together.
[Monitoring](../operating/monitoring.md#metrics) lists the addresses and the alerts.

Counters start from zero when their process restarts. A histogram has the usual series `_bucket`, `_sum` and
`_count`. A metric with labels may be absent until it has a first value.
";

/// The prefix of each section's metrics, and its heading and introduction. A metric is in the first section
/// that matches.
const SECTIONS: [(&str, &str); 6] = [
    (
        "rutile_sql_",
        "SQL server

The metrics of [garbage collection](../guides/tuning.md#garbage-collection) and of
[backups](../operating/backup.md) are absent while the cluster does not respond within a second.",
    ),
    ("rutile_kv_", "Store\n\nThe label `store` is the id of the store."),
    (
        "rutile_pd_",
        "Placement driver

Only the leader of the placement driver (PD) keeps the metrics of regions, stores and operators current. It
has `rutile_pd_raft{name=\"leads\"}` equal to 1. The label `store` is the address of the store.",
    ),
    ("rutile_proxy_", "Proxy\n\nA [proxy](../operating/proxy.md) serves only these metrics."),
    (
        "rutile_health_",
        "Health checks

The label `check` names a [runbook](../operating/runbooks.md), and `severity` is `warning` or `problem`. A
separate store or PD member serves only `rutile_health_findings`, with its own findings.",
    ),
    (
        "rutile_",
        "Process

Nodes, SQL servers, stores and PD members serve these. The CPU metrics show how the process divides its cores
between [short and long statements](../guides/tuning.md#reports-beside-transactions).",
    ),
];

const STATUS_INTRODUCTION: &str = "
## Status variables

`SHOW GLOBAL STATUS` reports these variables for one SQL server. Each is also a metric, whose name is
`rutile_sql_` and the variable's name in lower case, such as `rutile_sql_questions` or
`rutile_sql_rutile_deadlocks`. Their type is gauge, even for those that count events.

### Rutile's status variables

| Variable | Meaning |
|---|---|
";

#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    labels: BTreeSet<String>,
}

type Metrics = BTreeMap<String, Metric>;

/// Adds the metrics of a page in the Prometheus text format.
fn add_served(text: &str, metrics: &mut Metrics) -> Result<()> {
    let mut current = "";
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').context("no help text")?;
            metrics.entry(name.to_owned()).or_default().help = help.to_owned();
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').context("no type")?;
            metrics.entry(name.to_owned()).or_default().kind = kind.to_owned();
            current = name;
        } else {
            let metric = metrics.get_mut(current).filter(|_| line.starts_with(current));
            let metric = metric.with_context(|| format!("a sample has no type: {line}"))?;
            let pairs = line.split_once('{').into_iter().flat_map(|(_, pairs)| pairs.split("\","));
            let labels = pairs.filter_map(|pair| pair.split_once('=')).map(|(label, _)| label);
            metric.labels.extend(labels.filter(|label| *label != "le").map(str::to_owned));
        }
    }
    Ok(())
}

/// Adds the metric names, with or without their prefix, that are string literals in the code below `path`.
fn add_defined(path: &Path, names: &mut BTreeSet<String>) -> Result<()> {
    if path.is_dir() && !path.ends_with("tests") {
        return path.read_dir()?.try_for_each(|entry| add_defined(&entry?.path(), names));
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Ok(());
    }
    let code = std::fs::read_to_string(path)?;
    if !code.contains("prometheus::") && !code.contains("# TYPE ") {
        return Ok(());
    }
    let is_name = |text: &str| text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    let pieces: Vec<&str> = code.split('"').collect();
    for [before, literal] in pieces.array_windows() {
        let before = before.trim_end();
        let is_full_name = literal.starts_with("rutile_") && !before.ends_with("namespace(");
        if is_name(literal) && (is_full_name || CONSTRUCTORS.iter().any(|name| before.ends_with(name))) {
            names.insert((*literal).to_owned());
        }
    }
    Ok(())
}

/// Starts a process of each role, and returns their metrics.
fn served_metrics() -> Result<Metrics> {
    let mut defined = BTreeSet::new();
    for directory in SOURCES {
        add_defined(&source(directory), &mut defined)?;
    }
    let cluster = TlsCluster::start(1)?;
    cluster.shell.run("rutile cert proxy proxy")?;
    let proxy = Proxy::start(&[cluster.sql[0].address], &["--certs", &cluster.shell.path("proxy")])?;
    // The events after which the remaining metrics appear.
    sql(
        cluster.sql[0].port,
        "CREATE DATABASE d; CREATE TABLE d.t (id INT PRIMARY KEY);
         CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_USER = 'reader'",
    )?;
    cluster.admin("ctl verify")?;
    wait_until("PD has created an operator", || {
        let regions = sql(cluster.sql[0].port, "SHOW TABLE d.t REGIONS")?;
        let (region_id, _) = regions.split_once('\t').context("no region")?;
        cluster.admin(&format!("ctl operators add split {region_id}")).map(|_| true)
    })?;

    let [_, store_port, sql_port] = cluster.other_ports[0];
    let mut metrics = Metrics::new();
    wait_until("every metric is served; cause the event that a new one needs", || {
        for port in [cluster.pd[0].port, store_port, sql_port, proxy.status_port()] {
            let curl = format!("curl -fsS --cacert authority/ca.crt https://127.0.0.1:{port}/metrics");
            add_served(&cluster.shell.run(&curl)?, &mut metrics)?;
        }
        let is_served = |name: &str| {
            ["", "rutile_sql_", "rutile_proxy_"]
                .iter()
                .any(|prefix| metrics.contains_key(&format!("{prefix}{name}")))
        };
        let missing: Vec<_> = defined.iter().filter(|name| !is_served(name)).collect();
        ensure!(missing.is_empty(), "missing: {missing:?}");
        Ok(true)
    })?;
    Ok(metrics)
}

/// Returns the section on status variables, from the help texts of their metrics without the common
/// beginning.
fn status_section<'a>(helps: impl Iterator<Item = &'a str>) -> Result<String> {
    let mut section = STATUS_INTRODUCTION.to_owned();
    let mut of_mysql = Vec::new();
    for help in helps {
        if let Some((name, description)) = help.split_once(": ") {
            writeln!(section, "| `{name}` | {description} |")?;
        } else {
            let is_own = OWN_STATUS_PREFIXES.iter().any(|prefix| help.starts_with(prefix));
            ensure!(!is_own, "describe {help} in sql/engine/src/instance/status.rs");
            of_mysql.push(format!("`{help}`"));
        }
    }
    section += "\n### MySQL's status variables\n\n\
                The MySQL manual explains these. `SHOW STATUS` lists further ones that are not metrics, \
                such as those for parts of MySQL that Rutile does not have.\n\n";
    Ok(section + &of_mysql.join(", ") + "\n")
}

#[test]
fn reference_is_up_to_date() -> Result<()> {
    let metrics = served_metrics()?;
    let mut tables = SECTIONS.map(|_| String::new());
    let mut status_helps = Vec::new();
    for (name, Metric { kind, help, labels }) in &metrics {
        ensure!(!help.is_empty(), "{name} has no help text");
        if let Some(help) = help.strip_prefix("Status variable ") {
            status_helps.push(help);
            continue;
        }
        let section = SECTIONS.iter().position(|(prefix, _)| name.starts_with(prefix));
        let table = &mut tables[section.with_context(|| format!("{name} lacks the prefix rutile_"))?];
        let labels: Vec<_> = labels.iter().map(|label| format!("`{label}`")).collect();
        writeln!(table, "| `{name}` | {kind} | {} | {help} |", labels.join(", "))?;
    }
    let mut page = INTRODUCTION.to_owned();
    for ((_, text), table) in SECTIONS.iter().zip(tables) {
        write!(page, "\n## {text}\n\n| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n{table}")?;
    }
    page += &status_section(status_helps.into_iter())?;
    let mut mint = goldenfile::Mint::new(source("docs/reference"));
    Ok(std::fs::write(mint.new_goldenpath("metrics.md")?, page)?)
}
