//! Runs each mutating `rutile ctl` command against a multi-process cluster.

use anyhow::{Context, Result, ensure};
use rutile_tests::cluster::Cluster;
use rutile_tests::wait::wait_until;

const SCHEDULERS: [&str; 6] = [
    "balance-leader",
    "balance-region",
    "balance-hot-region",
    "leader-affinity",
    "merge-checker",
    "replica-checker",
];

fn ctl_error(cluster: &Cluster, args: &[&str]) -> Result<String> {
    match cluster.ctl(args) {
        Ok(text) => anyhow::bail!("{args:?} was not rejected: {text}"),
        Err(error) => Ok(error.to_string()),
    }
}

/// Adds an operator and waits until it has succeeded.
fn run_operator(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let region = args[1];
    let command: Vec<&str> = ["operators", "add"].iter().chain(args).copied().collect();
    // A region that has just changed may be busy for a moment.
    wait_until(&format!("{args:?} is accepted"), || cluster.ctl(&command).map(|_| true))?;
    wait_until(&format!("{args:?} has ended"), || {
        let output = cluster.ctl(&["operators", "show", region])?;
        ensure!(!output.contains("timeout") && !output.contains("cancel"), "{output}");
        Ok(output.to_lowercase().starts_with("success"))
    })
}

#[test]
fn operators_schedulers_config_and_decommission() -> Result<()> {
    let mut cluster = Cluster::with_stores(3)?;
    let stores = cluster.ctl(&["stores"])?;
    ensure!(stores.lines().filter(|line| line.contains("\tUp\t")).count() == 3, "{stores}");

    let (status, stderr) = cluster.ctl_with_closed_stdout(&["stores"])?;
    ensure!(status.success() && stderr.is_empty(), "{status}: {stderr}");

    // Disable the schedulers, so that only this test moves regions.
    let enabled = cluster.ctl(&["scheduler", "list"])?;
    ensure!(enabled.lines().eq(SCHEDULERS), "{enabled}");
    for name in enabled.lines() {
        cluster.ctl(&["scheduler", "off", name])?;
    }
    ensure!(cluster.ctl(&["scheduler", "list"])? == "all schedulers are off");
    ensure!(ctl_error(&cluster, &["scheduler", "on", "nonsense"])?.contains("there is no scheduler"));

    // Settings.
    cluster.ctl(&["config", "set", "max-replicas", "3"])?;
    let config = cluster.ctl(&["config"])?;
    ensure!(config.contains("\"max-replicas\": 3"), "{config}");
    ensure!(!ctl_error(&cluster, &["config", "set", "nonsense", "1"])?.is_empty());
    ensure!(!ctl_error(&cluster, &["config", "set", "max-replicas", "many"])?.is_empty());

    operators(&cluster)?;
    cancel_stuck_operator(&mut cluster)?;
    for name in enabled.lines() {
        cluster.ctl(&["scheduler", "on", name])?;
    }
    ensure!(cluster.ctl(&["scheduler", "list"])? == enabled);
    decommission_store(&mut cluster)
}

/// Tests the split, leader transfer, peer, merge and scatter operators.
fn operators(cluster: &Cluster) -> Result<()> {
    let original = cluster.region_of("xkey")?;
    run_operator(cluster, &["split", &original.id.to_string(), "xm", "xt"])?;
    wait_until("there are three regions", || {
        let ids = ["xa", "xm", "xt"].map(|key| cluster.region_of(key).map(|region| region.id).ok());
        Ok(ids[0].is_some() && ids[0] != ids[1] && ids[1] != ids[2])
    })?;
    let region = cluster.region_of("xm")?;
    ensure!(region.start == "\"xm\"", "{region:?}");
    let id = region.id.to_string();
    let leader = region.leader.context("no leader")?;
    let followers: Vec<u64> = region.stores.iter().copied().filter(|store| *store != leader).collect();

    run_operator(cluster, &["transfer-leader", &id, &followers[0].to_string()])?;
    ensure!(cluster.region(region.id)?.leader == Some(followers[0]));
    let removed = followers[1].to_string();
    run_operator(cluster, &["remove-peer", &id, &removed])?;
    ensure!(cluster.region(region.id)?.stores.len() == 2);
    ensure!(ctl_error(cluster, &["operators", "add", "remove-peer", &id, &removed])?.contains("has no peer"));
    run_operator(cluster, &["add-peer", &id, &removed])?;
    wait_until("the new peer is there", || Ok(cluster.region(region.id)?.stores.len() == 3))?;
    ensure!(
        ctl_error(cluster, &["operators", "add", "add-peer", &id, "4711"])?.contains("there is no store")
    );

    let target = cluster.region_of("xt")?.id.to_string();
    run_operator(cluster, &["merge", &id, &target])?;
    wait_until("the regions are merged", || Ok(cluster.region_of("xm")?.id.to_string() == target))?;
    let regions: Vec<String> = cluster.regions()?.iter().map(|region| region.id.to_string()).collect();
    let scatter: Vec<&str> =
        ["operators", "add", "scatter"].into_iter().chain(regions.iter().map(String::as_str)).collect();
    wait_until("all regions are scattered", || cluster.ctl(&scatter).map(|_| true))?;
    wait_until("no operator is running", || Ok(cluster.ctl(&["operators"])? == "no running operators"))?;
    let history = cluster.ctl(&["operators", "history"])?;
    for name in ["admin-split-region", "admin-transfer-leader", "admin-merge-region"] {
        ensure!(history.lines().any(|line| line.contains(name)), "no {name} in: {history}");
    }
    Ok(())
}

/// Adds a peer on a store that has just died. The stuck operator is listed and then cancelled.
fn cancel_stuck_operator(cluster: &mut Cluster) -> Result<()> {
    cluster.add_store(|port| port)?;
    let last = |cluster: &Cluster| -> Result<u64> {
        let stores = cluster.ctl(&["stores"])?;
        let port = format!("127.0.0.1:{}", cluster.stores[3].port);
        let line = stores.lines().find(|line| line.contains(&port)).context("no fourth store")?;
        Ok(line.split('\t').next().context("no id")?.parse()?)
    };
    let mut store = 0;
    wait_until("the fourth store is known", || {
        store = last(cluster)?;
        Ok(true)
    })?;
    cluster.stores[3].kill();
    let region = cluster.region_of("xa")?.id.to_string();
    cluster.ctl(&["operators", "add", "add-peer", &region, &store.to_string()])?;
    wait_until("the operator is running", || Ok(cluster.ctl(&["operators"])?.contains("admin-add-peer")))?;
    let output = cluster.ctl(&["operators", "show", &region])?;
    ensure!(output.to_lowercase().starts_with("running"), "{output}");
    cluster.ctl(&["operators", "cancel", &region])?;
    ensure!(ctl_error(cluster, &["operators", "cancel", &region])?.contains("no running operator"));
    wait_until("no operator is running", || Ok(cluster.ctl(&["operators"])? == "no running operators"))?;
    // Remove the peer if it was added. The store then holds nothing and becomes a tombstone.
    let peers = cluster.region(region.parse()?)?.stores;
    if peers.contains(&store) {
        run_operator(cluster, &["remove-peer", &region, &store.to_string()])?;
    }
    cluster.ctl(&["store", "decommission", &store.to_string()])?;
    wait_until("the dead store is a tombstone", || {
        Ok(cluster.ctl(&["store", "progress", &store.to_string()])?.contains("Tombstone"))
    })
}

fn decommission_store(cluster: &mut Cluster) -> Result<()> {
    let store_id = cluster.regions()?[0].stores[0];
    let leaving = store_id.to_string();
    let error = ctl_error(cluster, &["store", "decommission", &leaving])?;
    ensure!(error.contains("cannot leave"), "{error}");
    cluster.add_store(|port| port)?;
    wait_until("another store can take its replicas", || {
        cluster.ctl(&["store", "decommission", &leaving]).map(|_| true)
    })?;
    // Cancel the decommissioning, then start it again.
    cluster.ctl(&["store", "keep", &leaving])?;
    ensure!(cluster.ctl(&["store", "show", &leaving])?.contains("\tUp\t"));
    cluster.ctl(&["store", "decommission", &leaving])?;
    let progress = cluster.ctl(&["store", "progress", &leaving])?;
    ensure!(progress.starts_with(&format!("store {leaving} ")), "{progress}");
    wait_until("the store is empty and is now a tombstone", || {
        Ok(cluster.ctl(&["store", "progress", &leaving])?.contains("Tombstone: 0 regions"))
    })?;
    for region in cluster.regions()? {
        ensure!(region.stores.len() == 3 && !region.stores.contains(&store_id), "{region:?}");
    }
    Ok(())
}
