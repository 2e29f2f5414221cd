//! Rolling upgrades under load, the way back, and the step that ends it.
//!
//! The test build imitates a later release if `RUTILE_TEST_RELEASE` names one. Once that is enabled, it
//! writes rows that it cannot read without the variable. The tests named `previous_release_…` start from the
//! executable that `RUTILE_PREVIOUS_BIN` names instead.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use rutile_client::ScanOptions;
use rutile_proto::key::KeyRange;
use rutile_proto::release::Release;
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::{Playground, ServerProcess, binary};
use rutile_tests::wait::wait_until;

use super::bank::{self, Client, wait_for_progress};
use super::machines::{
    BackgroundCommand, Shell, TlsCluster, expect_contains, expect_failure, private_hosts, source, sql,
};
use super::readiness::wait_for_haproxy;

const VARIABLE: &str = "RUTILE_TEST_RELEASE";
/// The first byte of a row in this release, and in the imitated one.
const OWN_FORMAT: u8 = 1;
const LATER_FORMAT: u8 = 0xFF;

fn later() -> Release {
    let Release(major, minor, _) = Release::current();
    Release(major, minor + 1, 0)
}

fn set_release(process: &mut ServerProcess, release: Release) {
    process.environment.retain(|(name, _)| name != VARIABLE);
    process.environment.push((VARIABLE.to_owned(), release.to_string()));
}

/// Restarts a node with a release, unless it has that already, and waits until all clients make progress.
fn switch(node: &mut ServerProcess, release: Release, clients: &[Client]) -> Result<()> {
    if node.is_running() && node.environment.contains(&(VARIABLE.to_owned(), release.to_string())) {
        return Ok(());
    }
    clients.iter().for_each(|client| client.set_disconnected(true));
    if node.is_running() {
        node.stop_with(Signal::SIGINT)?;
    }
    set_release(node, release);
    node.spawn()?;
    wait_for_progress(clients).with_context(|| format!("{} with {release}: {}", node.name, node.log()))?;
    clients.iter().for_each(|client| client.set_disconnected(false));
    Ok(())
}

fn kill(node: &ServerProcess, clients: &[Client]) {
    clients.iter().for_each(|client| client.set_disconnected(true));
    node.kill();
}

/// Returns the first bytes of the stored rows.
fn row_formats(cluster: &Cluster) -> Result<BTreeSet<u8>> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = rutile_client::Client::connect(&cluster.pd_endpoints()).await?;
        let snapshot = client.snapshot(client.timestamp().await?);
        let pairs = snapshot.scan(KeyRange::prefix(b"t"), ScanOptions::default()).collect().await?;
        let rows = pairs.iter().filter(|pair| pair.key.get(9..11) == Some(&b"_r"[..]));
        anyhow::Ok(rows.map(|pair| pair.value[0]).collect::<BTreeSet<u8>>())
    })
}

/// Starts a process, and checks that it exits with status 1 because its release is before the `enabled` one.
fn expect_outdated(process: &ServerProcess, enabled: Release) -> Result<()> {
    let before = process.log().len();
    process.spawn()?;
    wait_until("the process exits", || Ok(process.unexpected_exit().is_some()))?;
    expect_contains(&process.unexpected_exit().unwrap_or_default(), "exit status: 1")?;
    process.kill();
    let printed = process.log().split_off(before);
    let line = printed.lines().last().unwrap_or_default();
    ensure!(line.starts_with("rutile: "), "{printed}");
    expect_contains(line, &format!("start this process with {enabled} or later"))
}

#[test]
#[cfg_attr(any(not(test_build), lacks = "imitation"), ignore = "needs the executable of the test build")]
fn nodes_can_go_back_until_the_upgrade_is_finalized() -> Result<()> {
    let shell = Shell::new()?;
    let own = Release::current();
    let version = shell.run(&format!("{VARIABLE}={} '{}' --version", later(), binary()?.display()))?;
    ensure!(version.ends_with(&later().to_string()), "the executable cannot imitate a release: {version}");
    let mut cluster = Cluster::of_nodes(3, "")?;
    let ports: Vec<u16> = cluster.sql_addresses().iter().map(|address| address.port()).collect();
    let pd = cluster.pd_endpoints();
    // The first address creates the cluster, which still admits the older founders.
    let mut order = [0, 1, 2];
    order.sort_by_key(|n: &usize| pd[*n].clone());
    let [first, second, last] = order;
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        set_release(node, if n == first { later() } else { own });
        node.spawn()?;
    }
    for port in &ports {
        wait_until("the node serves", || sql(*port, "DO 1").map(|_| true))?;
    }
    wait_until("the nodes are voters and have all regions", || {
        let is_replicated = cluster.regions()?.iter().all(|region| region.stores.len() == 3);
        Ok(is_replicated && !(cluster.ctl(&["regions"])? + &cluster.ctl(&["nodes"])?).contains("learner"))
    })?;
    let port = ports[first];
    bank::create(port)?;
    let doctor = || shell.run(&format!("rutile doctor --pd {} || true", pd.join(",")));

    bank::under_load(&ports, |clients| {
        switch(&mut cluster.nodes[second], later(), clients)?;
        expect_failure(sql(port, "ADMIN FINALIZE UPGRADE"), "SQL server at")?;
        kill(&cluster.nodes[last], clients);
        wait_until("the node that is down prevents the step", || {
            let refusal = cluster.ctl(&["upgrade", "finalize"]).err().map(|error| error.to_string());
            let refusal = refusal.unwrap_or_default();
            expect_contains(&refusal, &format!("placement driver {} ({own})", pd[last]))?;
            expect_contains(&refusal, "store ").map(|()| true)
        })?;
        switch(&mut cluster.nodes[last], later(), clients)?;
        wait_until("doctor reminds of the step", || Ok(doctor()?.contains("rutile ctl upgrade finalize")))?;
        sql(port, "ALTER TABLE bank.transfer ADD INDEX (payer, payee)")?;
        ensure!(row_formats(&cluster)? == BTreeSet::from([OWN_FORMAT]));

        for release in [own, later()] {
            for n in order {
                switch(&mut cluster.nodes[n], release, clients)?;
            }
            let status = cluster.ctl(&["upgrade", "status"])?;
            expect_contains(&status, &format!("Release {} is enabled", own.series()))?;
        }

        sql(port, "CREATE USER visitor")?;
        for (statement, privilege) in [("ADMIN SHOW UPGRADE", "PROCESS"), ("ADMIN FINALIZE UPGRADE", "SUPER")]
        {
            let command = format!("mysql --no-defaults -h127.0.0.1 -P{port} -uvisitor -e '{statement}'");
            expect_failure(shell.run(&command), privilege)?;
        }
        // The entry of a killed SQL server counts until its lease has expired.
        wait_until("the upgrade is finalized", || sql(port, "ADMIN FINALIZE UPGRADE").map(|_| true))?;
        wait_for_progress(clients)?;
        ensure!(row_formats(&cluster)?.contains(&LATER_FORMAT));
        expect_contains(&cluster.ctl(&["upgrade", "finalize"])?, &format!("Release {} is enabled", later()))?;
        ensure!(!doctor()?.contains("rutile ctl upgrade finalize"));

        let dir = cluster.dir().join(&cluster.nodes[last].name);
        wait_until("the directory has its stamp", || {
            Ok(std::fs::read_to_string(dir.join("RELEASE"))?.trim() == later().to_string())
        })?;
        let node = &mut cluster.nodes[last];
        kill(node, clients);
        set_release(node, own);
        let files = || shell.run(&format!("find '{}' -printf '%p %s %T@\\n' | sort", dir.display()));
        let before = files()?;
        expect_outdated(node, later())?;
        ensure!(files()? == before, "the refused release has changed the directory");
        // A node that was down during the step has no stamp, and is refused by the others.
        std::fs::remove_file(dir.join("RELEASE"))?;
        expect_outdated(node, later())?;
        switch(node, later(), clients)
    })?;

    let line = format!("sql --addr 127.0.0.1:0 --status-addr 127.0.0.1:0 --pd {}", pd.join(","));
    let args = line.split_whitespace().map(str::to_owned).collect();
    expect_outdated(&ServerProcess::new(shell.dir(), "sql", ([127, 0, 0, 1], 0).into(), args), later())
}

#[test]
fn without_an_upgrade_there_is_nothing_to_finalize() -> Result<()> {
    let db = Playground::start()?;
    let rows = sql(db.ports.sql, "ADMIN FINALIZE UPGRADE")?;
    let releases = format!("\t{}\t{}", Release::current(), Release::current().series());
    ensure!(rows.lines().count() == 3 && rows.lines().all(|row| row.ends_with(&releases)), "{rows}");
    ensure!(sql(db.ports.sql, "ADMIN SHOW UPGRADE")? == rows);
    Ok(())
}

fn previous_executable() -> Result<PathBuf> {
    std::env::var_os("RUTILE_PREVIOUS_BIN").map(PathBuf::from).context("RUTILE_PREVIOUS_BIN is not set")
}

/// Replaces one process after the other, and changes the schema through old and new SQL servers in between.
fn replace(
    cluster: &mut TlsCluster,
    executable: Option<&PathBuf>,
    round: usize,
    clients: &[Client],
) -> Result<()> {
    let ports: Vec<u16> = cluster.sql.iter().map(|server| server.port).collect();
    for (n, client) in clients.iter().enumerate() {
        for process in [&mut cluster.pd[n], &mut cluster.kv[n], &mut cluster.sql[n]] {
            wait_for_progress(clients).with_context(|| format!("before replacing {}", process.name))?;
            client.set_disconnected(process.port == ports[n]);
            process.stop()?;
            process.executable = executable.cloned();
            process.restart()?;
        }
        wait_until("the SQL server answers", || sql(ports[n], "DO 1").map(|_| true))?;
        client.set_disconnected(false);
        for (server, port) in [("first", ports[0]), ("last", ports[2])] {
            sql(port, &format!("ALTER TABLE bank.transfer ADD INDEX {server}{round}{n} (payer, payee)"))?;
        }
    }
    wait_for_progress(clients)
}

#[test]
#[ignore = "needs RUTILE_PREVIOUS_BIN"]
fn previous_release_upgrades_with_separate_roles() -> Result<()> {
    let old = previous_executable()?;
    let mut cluster = TlsCluster::start_release(3, Some(&old))?;
    let ports: Vec<u16> = cluster.sql.iter().map(|server| server.port).collect();
    bank::create(ports[0])?;
    bank::under_load(&ports, |clients| {
        for (round, executable) in [None, Some(&old), None].into_iter().enumerate() {
            replace(&mut cluster, executable, round, clients)?;
        }
        cluster.admin("ctl upgrade finalize")?;
        wait_for_progress(clients)
    })
}

/// Three nodes on their default ports, behind the `haproxy.cfg` that release 0.5.0 shipped.
struct BalancedNodes {
    nodes: Vec<ServerProcess>,
    hosts: [Ipv4Addr; 3],
    /// The port of the load balancer.
    port: u16,
    _haproxy: BackgroundCommand,
    shell: Shell,
}

impl BalancedNodes {
    fn start(executable: &Path) -> Result<BalancedNodes> {
        let shell = Shell::new()?;
        let hosts: [Ipv4Addr; 3] = private_hosts()?;
        let [port] = ports::free()?;
        let join = hosts.map(|host| host.to_string()).join(",");
        let mut config = std::fs::read_to_string(source("tests/releases/0.5.0-haproxy.cfg"))?;
        let mut nodes = Vec::new();
        for (number, host) in (1..).zip(hosts) {
            config = config.replace(&format!("10.42.0.{number}:"), &format!("{host}:"));
            let name = format!("node{number}");
            let line = format!("start --data-dir {} --host {host} --join {join}", shell.path(&name));
            let args = line.split_whitespace().map(str::to_owned).collect();
            let mut node = ServerProcess::new(shell.dir(), &name, (host, 4000).into(), args);
            node.executable = Some(executable.to_owned());
            node.spawn()?;
            nodes.push(node);
        }
        let statistics = "listen admin\n  bind unix@admin\n  mode http\n  stats uri /\n";
        std::fs::write(
            shell.path("haproxy.cfg"),
            config.replace(":3306", &format!("127.0.0.1:{port}")) + statistics,
        )?;
        let haproxy = shell.spawn("haproxy -db -f haproxy.cfg >haproxy.log 2>&1")?;
        wait_for_haproxy(&shell)?;
        Ok(BalancedNodes { nodes, hosts, port, _haproxy: haproxy, shell })
    }

    fn ctl(&self, command: &str) -> Result<String> {
        let pd = self.hosts.map(|host| format!("{host}:2379")).join(",");
        self.shell.run(&format!("rutile ctl --pd {pd} {command}"))
    }

    /// Restarts one node after the other as the manual says. After each, every node changes the schema.
    fn roll(&mut self, executable: Option<&PathBuf>, clients: &[Client]) -> Result<()> {
        for n in 0..self.nodes.len() {
            let can_stop = format!("node can-stop {}", self.hosts[n]);
            wait_until("the node can be stopped", || self.ctl(&can_stop).map(|_| true))?;
            let node = &mut self.nodes[n];
            node.stop()?;
            node.executable = executable.cloned();
            node.restart()?;
            wait_for_haproxy(&self.shell).with_context(|| node.log())?;
            let changes = ["ADD INDEX pair (payer, payee)", "ALTER INDEX pair INVISIBLE", "DROP INDEX pair"];
            for (host, change) in self.hosts.iter().zip(changes) {
                let statements =
                    format!("ALTER TABLE bank.transfer {change}; ADMIN CHECK TABLE bank.transfer");
                self.shell.run(&format!("mysql --no-defaults -h{host} -P4000 -uroot -e '{statements}'"))?;
            }
            wait_for_progress(clients)?;
        }
        Ok(())
    }
}

/// The clients connect only through the load balancer, and none of them may see an error.
#[test]
#[ignore = "needs RUTILE_PREVIOUS_BIN"]
fn previous_release_upgrades_behind_its_haproxy() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let old = previous_executable()?;
    let mut cluster = BalancedNodes::start(&old)?;
    bank::create(cluster.port)?;
    bank::under_load(&[cluster.port; 3], |clients| {
        for executable in [None, Some(&old), None] {
            cluster.roll(executable, clients)?;
            expect_contains(&cluster.ctl("upgrade status")?, "Release 0.5.0 is enabled")?;
        }
        let enabled = format!("Release {} is enabled", Release::current().series());
        expect_contains(&cluster.ctl("upgrade finalize")?, &enabled)?;
        // The load balancer must still find the nodes after their next restart.
        cluster.roll(None, clients)
    })?;

    let node = &mut cluster.nodes[0];
    node.stop()?;
    node.executable = Some(old);
    expect_outdated(node, Release::current().series())
}
